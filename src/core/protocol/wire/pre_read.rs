//! The pre-read of a put, which returns an owner's copy of the item and the logged uses of the put's write ID, and the
//! offer, which combines a pre-read with a merge.
//!
//! ```text
//!   PreRead        write id u128 | body of a Read
//!   PreReadReply   count u16 | (dot u128 | fingerprint u64)* | body of a ReadReply
//!   Offer          address | write id u128 | dot u128 | basis len u32 | item header of the basis | record
//! ```

use bytes::Bytes;

use super::WireError;
use super::body::{Body, Sink, put_bytes_u32};
use super::codec::Reader;
use super::frame::{Frame, Header};
use super::replication::{ReadReply, ReadRequest};
use crate::types::{Address, WriteId};
use crate::version::{Dot, RequestFingerprint, Siblings};

/// The maximum number of earlier attempts that a replica reports when a coordinator checks whether a write was already
/// executed. Each owner that coordinated the write created one version, and a partition has at most 7 owners.
pub const USES_MAX: usize = 64;
const USE_BYTES: usize = 24;

/// A request, sent before a write, for a replica's copy of the item and any earlier attempts of that write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PreReadRequest {
    /// The ID of the write that will replace the item's versions.
    pub write_id: WriteId,
    /// The request for the replica's copy.
    pub read: ReadRequest,
}

/// A replica's reply to the read that precedes a write. It has the replica's copy of the item and any earlier writes
/// with the same ID, so that the coordinator can recognize a retry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PreReadReply {
    /// The earlier writes to the item that the replica has logged under the requested write ID. Each entry has the
    /// version's dot and a request fingerprint, which distinguishes a retry from a reuse of the ID.
    pub uses: Vec<(Dot, RequestFingerprint)>,
    /// The replica's answer to the item read, as a still encoded [`ReadReply`] body.
    pub read: Bytes,
}

/// A request that a replica store an item, unless its copy would have changed the result of a pre-read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OfferRequest {
    /// The address of the item.
    pub address: Address,
    /// The state from which the coordinator has built `record`.
    pub basis: OfferBasis,
    /// The full item record with the new version.
    pub record: Bytes,
}

/// The coordinator's copy of an item before an offered write, and the identity of that write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OfferBasis {
    /// The ID of the offered write.
    pub write_id: WriteId,
    /// The dot of the offered version.
    pub dot: Dot,
    /// The encoded item header of the copy, or empty if the coordinator has none.
    pub header: Bytes,
}

impl Body for OfferBasis {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u128(self.write_id.as_u128());
        out.put_u128(self.dot.to_bits());
        put_bytes_u32(out, &self.header);
    }
}

impl Body for OfferRequest {
    fn encode(&self, out: &mut impl Sink) {
        self.address.encode(out);
        self.basis.encode(out);
        out.put_slice(&self.record);
    }
}

impl OfferRequest {
    /// Encodes a complete offer frame without an intermediate copy. The item record forms the end of the frame.
    #[must_use]
    pub fn encode_frame(header: Header, address: &Address, basis: &OfferBasis, item: &Siblings) -> Bytes {
        Frame::build(header, address.body_bytes() + basis.body_bytes() + item.record_bytes(), |out| {
            address.encode(out);
            basis.encode(out);
            item.encode(out);
        })
    }

    /// Decodes the message from a frame body, leaving the item header and the record encoded.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let address = reader.address()?;
        let write_id = WriteId::new(reader.u128("write ID")?);
        let basis = OfferBasis { write_id, dot: reader.dot()?, header: reader.bytes_u32("basis")? };
        Ok(Self { address, basis, record: reader.rest() })
    }
}

impl Body for PreReadRequest {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u128(self.write_id.as_u128());
        self.read.encode(out);
    }
}

impl PreReadRequest {
    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let write_id = WriteId::new(reader.u128("write ID")?);
        Ok(Self { write_id, read: ReadRequest::decode(reader.rest())? })
    }
}

impl PreReadReply {
    /// Encodes a replica's complete reply frame for the read that a coordinator performs before a write. The reply
    /// lists at most [`USES_MAX`] earlier writes with the same write ID.
    #[must_use]
    pub fn encode_frame(header: Header, uses: &[(Dot, RequestFingerprint)], read: &ReadReply) -> Bytes {
        let uses = uses.get(..USES_MAX).unwrap_or(uses);
        Frame::build(header, size_of::<u16>() + uses.len() * USE_BYTES + read.body_bytes(), |out| {
            out.put_u16(u16::try_from(uses.len()).expect("there are at most USES_MAX uses"));
            for (dot, fingerprint) in uses {
                out.put_u128(dot.to_bits());
                out.put_u64(fingerprint.to_bits());
            }
            read.encode(out);
        })
    }

    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let read_use =
            |reader: &mut Reader| Ok((reader.dot()?, RequestFingerprint::from_bits(reader.u64("fingerprint")?)));
        let uses = reader.list(USE_BYTES, "write ID uses", read_use)?;
        if uses.len() > USES_MAX {
            return Err(WireError::Field { what: "number of write ID uses", found: uses.len() as u64 });
        }
        Ok(Self { uses, read: reader.rest() })
    }
}
