//! What a coordinator asks of the replicas.
//!
//! ```text
//!   Read        address | (count u16 | dot u128 per version whose value is wanted), left out for the whole item
//!   ReadReply   result u8 (0 found, 1 absent, 2 unreadable, 3 head, 4 part, 5 corrupt)
//!               | flags u8 (1 unverified) | record
//!   Merge       address | record
//!   MergeReply  flags u8 (1 fsynced)
//!               | correlation u64 per further merge that has this answer, for an asker who says that it reads them
//!   Hint        home node u128 | address | record
//!   HintReply   the flags of a MergeReply
//! ```
//!
//! A merge carries the sender's whole item, and the record in it is byte for byte what the disk gets.
//!
//! A read whose header has the flag *head if large* may be answered with a head: the record up to its first value. A
//! replica that answers so has verified the values' checksums, as for a whole answer. Values that turn out to be
//! missing are asked for by dot; the answer has these versions only, a part, or the whole item when the replica holds
//! just these, or lacks one of them by now.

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

/// Asks a replica for its copy of an item.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadRequest {
    /// Which item.
    pub address: Address,
    /// Only these versions; none for the whole item.
    pub dots: Vec<Dot>,
}

/// What a replica found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadResult {
    /// Its record.
    Found(Bytes),
    /// It holds nothing of the item.
    Absent,
    /// It cannot read its copy: unknown, which is never "not found".
    Unreadable,
    /// Like `Unreadable`, but permanent: the copy does not match its checksums.
    Corrupt,
    /// The head of its record, whose values were verified.
    Header(Bytes),
    /// A record of the versions that were asked for, without a past.
    Partial(Bytes),
}

/// A replica's copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadReply {
    /// What it found.
    pub result: ReadResult,
    /// It may have lost acknowledged writes: its answer adds data but does not count toward R.
    pub unverified: bool,
}

/// Gives a replica an item to join.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MergeRequest {
    /// Which item.
    pub address: Address,
    /// The sender's whole item.
    pub record: Bytes,
}

/// Gives a stand-in an item to keep for its owner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HintRequest {
    /// The owner that could not be reached.
    pub target: NodeId,
    /// Which item.
    pub address: Address,
    /// The sender's whole item.
    pub record: Bytes,
}

/// The item is joined and stored, or kept for its owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MergeReply {
    /// It survives a power loss.
    pub fsynced: bool,
}

/// One answer to several merges: that of the header, and these.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MergeReplies {
    /// What became of each.
    pub reply: MergeReply,
    /// Their correlations.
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
    /// Reads the body.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let mut out = Self { address: reader.address()?, dots: Vec::new() };
        if reader.is_at_end() {
            return Ok(out);
        }
        let count = reader.count(DOT_BYTES, "versions")?;
        if count == 0 || count > MERGED_VERSIONS_MAX {
            return Err(WireError::Field { what: "number of versions", found: count as u64 });
        }
        for _ in 0..count {
            out.dots.push(reader.dot()?);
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
        });
        out.put_u8(u8::from(self.unverified) * FLAG_UNVERIFIED);
        match &self.result {
            ReadResult::Found(record) | ReadResult::Header(record) | ReadResult::Partial(record) => {
                out.put_slice(record);
            }
            ReadResult::Absent | ReadResult::Unreadable | ReadResult::Corrupt => {}
        }
    }
}

impl ReadReply {
    /// Reads the body.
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
    /// The whole frame for an item, its record encoded straight into it, as its end.
    #[must_use]
    pub fn encode_frame(header: Header, address: &Address, item: &Siblings) -> Bytes {
        Frame::build(header, address.body_bytes() + item.record_bytes(), |out| {
            address.encode(out);
            item.encode(out);
        })
    }

    /// Reads the body; the record is still to be decoded.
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
    /// Reads the body; the record is still to be decoded.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let target = NodeId::new(reader.u128("home node")?);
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
    /// Reads the body.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let flags = reader.u8("flags")?;
        reader.finish()?;
        Ok(Self { fsynced: flags & FLAG_FSYNCED != 0 })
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
    /// Reads the body, also that of a plain [`MergeReply`].
    pub fn decode(mut body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body.split_off(body.len().min(1)));
        let mut replies = Self { reply: MergeReply::decode(body)?, other_correlations: Vec::new() };
        while !reader.is_at_end() {
            replies.other_correlations.push(reader.u64("correlation")?);
        }
        Ok(replies)
    }
}
