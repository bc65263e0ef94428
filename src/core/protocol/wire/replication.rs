//! Messages between a coordinator and the replicas.
//!
//! ```text
//!   Read        address | optional: count u16 | dot u128 per version whose value is requested
//!   ReadReply   result u8 (0 found, 1 absent, 2 unreadable, 3 header, 4 partial, 5 corrupt)
//!               | flags u8 (1 unverified) | record
//!   Merge       address | record
//!   MergeReply  flags u8 (1 fsynced) | correlation u64 per additional merge, if the sender accepts batched acks
//!   Hint        target node u128 | address | record
//!   HintReply   the flags of a MergeReply
//! ```
//!
//! A merge carries the sender's entire item, in the same encoding as on disk.
//!
//! If a read has the header-only flag, the replica may return just the header of a large item, with the same checksum
//! verification as for a full reply. The coordinator then fetches missing values by dot. The reply to a fetch is a
//! partial record with those versions, or the full item if the replica has no other versions or no longer has all of
//! them.

use bytes::Bytes;

use super::WireError;
use super::body::{Body, Sink};
use super::codec::Reader;
use super::frame::{Frame, Header};
use crate::types::limits::MERGED_VERSIONS_MAX;
use crate::types::{Address, NodeId};
use crate::version::{Dot, Siblings};

const FLAG_UNVERIFIED: u8 = 1;
const FLAG_FSYNCED: u8 = 1;
const DOT_BYTES: usize = 16;

/// A coordinator's request for a replica's copy of an item.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadRequest {
    /// The address of the item to read.
    pub address: Address,
    /// The versions to return, or empty for the entire item.
    pub dots: Vec<Dot>,
}

/// The outcome of reading an item on one replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadResult {
    /// The replica's complete copy of the item, still encoded.
    Found(Bytes),
    /// The replica has no copy of the item.
    Absent,
    /// The replica cannot read its copy. This must never be treated as "not found".
    Unreadable,
    /// The replica's copy of the item does not match its checksums, so it is permanently unreadable. This must never be
    /// treated as "not found".
    Corrupt,
    /// Like `Corrupt`, and too few copies remain for a repair. It has the hash of the lost record, if that is known.
    Lost(Option<u64>),
    /// The item's causal metadata without its values. The replica has checked the omitted values against their
    /// checksums.
    Header(Bytes),
    /// An encoded item with only the requested versions and no version vector.
    Partial(Bytes),
}

/// A replica's reply to a coordinator's read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadReply {
    /// The replica's copy, or the reason why there is none.
    pub result: ReadResult,
    /// Whether the replica may have lost acknowledged writes. If so, its data is merged but does not count toward R.
    pub unverified: bool,
}

/// A request that a replica merge an item into its own copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MergeRequest {
    /// The address of the item.
    pub address: Address,
    /// The sender's full item record.
    pub record: Bytes,
}

/// A request that a fallback node store an item for an unreachable owner (hinted handoff).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HintRequest {
    /// The owner that could not be reached.
    pub target: NodeId,
    /// The address of the item.
    pub address: Address,
    /// The sender's full item record.
    pub record: Bytes,
}

/// The acknowledgment that a replicated item or a hint has been stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MergeReply {
    /// Whether the item has been fsynced and survives a power loss.
    pub fsynced: bool,
}

/// A replica's acknowledgment of several replicated writes in a single message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MergeReplies {
    /// The acknowledgment shared by all the replicated writes that this reply covers.
    pub reply: MergeReply,
    /// The correlation IDs acknowledged in addition to the one in the frame header.
    pub other_correlations: Vec<u64>,
}

impl Body for ReadRequest {
    fn encode(&self, out: &mut impl Sink) {
        self.address.encode(out);
        if self.dots.is_empty() {
            return;
        }
        out.put_u16(u16::try_from(self.dots.len()).expect("an item has 4,096 versions at most"));
        for dot in &self.dots {
            out.put_u128(dot.to_bits());
        }
    }
}

impl ReadRequest {
    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let mut out = Self { address: reader.address()?, dots: Vec::new() };
        if reader.is_at_end() {
            return Ok(out);
        }
        out.dots = reader.list(DOT_BYTES, "versions", Reader::dot)?;
        let count = out.dots.len();
        if count == 0 || count > MERGED_VERSIONS_MAX {
            return Err(WireError::Field { what: "number of versions", found: count as u64 });
        }
        reader.finish()?;
        Ok(out)
    }
}

impl Body for ReadReply {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u8(match self.result {
            ReadResult::Found(_) => 0,
            ReadResult::Absent => 1,
            ReadResult::Unreadable => 2,
            ReadResult::Header(_) => 3,
            ReadResult::Partial(_) => 4,
            ReadResult::Corrupt => 5,
            ReadResult::Lost(_) => 6,
        });
        out.put_u8(u8::from(self.unverified) * FLAG_UNVERIFIED);
        match &self.result {
            ReadResult::Found(record) | ReadResult::Header(record) | ReadResult::Partial(record) => {
                out.put_slice(record);
            }
            ReadResult::Lost(hash) => out.put_u64(hash.unwrap_or(0)),
            ReadResult::Absent | ReadResult::Unreadable | ReadResult::Corrupt => {}
        }
    }
}

impl ReadReply {
    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let result = reader.u8("result")?;
        let unverified = reader.u8("flags")? & FLAG_UNVERIFIED != 0;
        let result = match result {
            0 => return Ok(Self { result: ReadResult::Found(reader.rest()), unverified }),
            1 => ReadResult::Absent,
            2 => ReadResult::Unreadable,
            3 => return Ok(Self { result: ReadResult::Header(reader.rest()), unverified }),
            4 => return Ok(Self { result: ReadResult::Partial(reader.rest()), unverified }),
            5 => ReadResult::Corrupt,
            6 => ReadResult::Lost(Some(reader.u64("hash")?).filter(|hash| *hash != 0)),
            other => return Err(WireError::Field { what: "result", found: u64::from(other) }),
        };
        reader.finish()?;
        Ok(Self { result, unverified })
    }
}

impl Body for MergeRequest {
    fn encode(&self, out: &mut impl Sink) {
        self.address.encode(out);
        out.put_slice(&self.record);
    }
}

impl MergeRequest {
    /// Encodes a complete merge frame without an intermediate copy. The item record forms the end of the frame.
    #[must_use]
    pub fn encode_frame(header: Header, address: &Address, item: &Siblings) -> Bytes {
        Frame::build(header, address.body_bytes() + item.record_bytes(), |out| {
            address.encode(out);
            item.encode(out);
        })
    }

    /// Decodes the message from a frame body, leaving the item record encoded.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let address = reader.address()?;
        Ok(Self { address, record: reader.rest() })
    }
}

impl Body for HintRequest {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u128(self.target.as_u128());
        self.address.encode(out);
        out.put_slice(&self.record);
    }
}

impl HintRequest {
    /// Decodes the message from a frame body, leaving the item record encoded.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let target = NodeId::new(reader.u128("hint target")?);
        let address = reader.address()?;
        Ok(Self { target, address, record: reader.rest() })
    }
}

impl Body for MergeReply {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u8(u8::from(self.fsynced) * FLAG_FSYNCED);
    }
}

impl MergeReply {
    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        Reader::read_all(body, |reader| Ok(Self { fsynced: reader.u8("flags")? & FLAG_FSYNCED != 0 }))
    }
}

impl Body for MergeReplies {
    fn encode(&self, out: &mut impl Sink) {
        self.reply.encode(out);
        for correlation in &self.other_correlations {
            out.put_u64(*correlation);
        }
    }
}

impl MergeReplies {
    /// Decodes a frame body that acknowledges either several replicated writes or, as a plain [`MergeReply`], a single
    /// one.
    pub fn decode(mut body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body.split_off(body.len().min(1)));
        let mut replies = Self { reply: MergeReply::decode(body)?, other_correlations: Vec::new() };
        while !reader.is_at_end() {
            replies.other_correlations.push(reader.u64("correlation")?);
        }
        Ok(replies)
    }
}
