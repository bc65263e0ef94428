//! The pre-read of a put, which returns an owner's copy of the item and the logged uses of the put's write ID.
//!
//! ```text
//!   PreRead        write id u128 | body of a Read
//!   PreReadReply   count u16 | (dot u128 | fingerprint u64)* | body of a ReadReply
//! ```

use bytes::Bytes;

use super::WireError;
use super::body::{Body, Sink};
use super::codec::Reader;
use super::frame::{Frame, Header};
use super::replication::{ReadReply, ReadRequest};
use crate::types::WriteId;
use crate::version::{Dot, RequestFingerprint};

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
