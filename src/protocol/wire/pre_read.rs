//! What a coordinator asks of the replicas before it writes over what they show.
//!
//! ```text
//!   Consult     write id u128 | body of a Read
//!   Consulted   count u16 | (dot u128 | mark u64)* | body of a ReadReply
//!   Repeat      write id u128 | dot u128 | mark u64 | body of a Merge
//! ```
//!
//! A write without a context replaces what a quorum shows. Its retry must not: by then somebody may have read the first
//! attempt and written over it. The versions alone cannot tell, for the first attempt is in none of them any more. So
//! each replica says beside its copy what it knows the write's id from, out of its change log.
//!
//! That rests on every copy that an answer counts knowing the id. A retry whose write was replaced before it reached
//! the others is confirmed by copies that have no version of it: so they are told of it with the item, in a `Repeat`.
//!
//! *Caveats.* Stand-ins, and programs that refuse that kind, get the item alone, and count without knowing the id.

use bytes::Bytes;

use super::WireError;
use super::body::{Body, Sink};
use super::codec::Reader;
use super::frame::{Frame, Header};
use super::kind::Kind;
use super::replication::{MergeRequest, ReadReply, ReadRequest};
use crate::types::{Address, WriteId};
use crate::version::{Dot, RequestFingerprint, Siblings, Version};

/// Uses of one id that are told at most. A write has a dot for each owner that coordinated it, and there are 7 owners.
pub const USES_MAX: usize = 64;
const USE_BYTES: usize = 24;

/// Asks a replica for its copy of an item, on behalf of a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PreReadRequest {
    /// The write that is to replace what is read.
    pub write_id: WriteId,
    /// The question for the copy.
    pub read: ReadRequest,
}

/// The copy, and what is known of the write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PreReadReply {
    /// What the write id was used for at this item.
    pub uses: Vec<(Dot, RequestFingerprint)>,
    /// The body of a [`ReadReply`], still to be decoded.
    pub read: Bytes,
}

/// A write that copies confirm which have no version of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetriedWrite {
    /// Its client's name for it.
    pub write_id: WriteId,
    /// The dot that its client is told.
    pub dot: Dot,
    /// Of the request.
    pub fingerprint: RequestFingerprint,
}

impl RetriedWrite {
    /// The write that a version is.
    #[must_use]
    pub fn of(version: &Version) -> Self {
        Self { write_id: version.write_id, dot: version.dot, fingerprint: version.fingerprint() }
    }

    /// The whole frame for an item, with its record as its end.
    #[must_use]
    pub fn encode_frame(self, header: Header, address: &Address, item: &Siblings) -> Bytes {
        let header = Header { kind: Kind::Repeat.as_u8(), ..header };
        Frame::build(header, size_of::<u128>() + USE_BYTES + address.body_bytes() + item.record_bytes(), |out| {
            out.put_u128(self.write_id.as_u128());
            out.put_u128(self.dot.to_bits());
            out.put_u64(self.fingerprint.to_bits());
            address.encode(out);
            item.encode(out);
        })
    }

    /// Reads the body.
    pub fn decode(body: Bytes) -> Result<(Self, MergeRequest), WireError> {
        let mut reader = Reader::new(body);
        let (write_id, dot) = (WriteId::new(reader.u128("write id")?), reader.dot()?);
        let fingerprint = RequestFingerprint::from_bits(reader.u64("mark")?);
        Ok((Self { write_id, dot, fingerprint }, MergeRequest::decode(reader.rest())?))
    }
}

impl Body for PreReadRequest {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u128(self.write_id.as_u128());
        self.read.encode(out);
    }
}

impl PreReadRequest {
    /// Reads the body.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let write_id = WriteId::new(reader.u128("write id")?);
        Ok(Self { write_id, read: ReadRequest::decode(reader.rest())? })
    }
}

impl PreReadReply {
    /// The whole frame. Uses beyond [`USES_MAX`] are left out.
    #[must_use]
    pub fn encode_frame(header: Header, uses: &[(Dot, RequestFingerprint)], read: &ReadReply) -> Bytes {
        Frame::encode(header, &PreReadReplyRef { uses: uses.get(..USES_MAX).unwrap_or(uses), read })
    }

    /// Reads the body.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let count = reader.count(USE_BYTES, "uses of the write id")?;
        if count > USES_MAX {
            return Err(WireError::Field { what: "number of uses of a write id", found: count as u64 });
        }
        let mut uses = Vec::with_capacity(count);
        for _ in 0..count {
            let dot = reader.dot()?;
            uses.push((dot, RequestFingerprint::from_bits(reader.u64("mark")?)));
        }
        Ok(Self { uses, read: reader.rest() })
    }
}

/// A [`PreReadReply`] as its sender has it.
struct PreReadReplyRef<'a> {
    uses: &'a [(Dot, RequestFingerprint)],
    read: &'a ReadReply,
}

impl Body for PreReadReplyRef<'_> {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u16(u16::try_from(self.uses.len()).expect("at most 64"));
        for (dot, fingerprint) in self.uses {
            out.put_u128(dot.to_bits());
            out.put_u64(fingerprint.to_bits());
        }
        self.read.encode(out);
    }
}
