//! The messages with which a client asks an owner for the number and size of a partition's items.

use bytes::Bytes;

use super::body::{Body, Sink};
use super::codec::{Reader, WireError};
use crate::merkle::PartitionUsage;
use crate::types::PartitionId;

/// A request for the usage of one node's copy of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UsageRequest {
    /// The partition, which the node must own.
    pub partition: PartitionId,
}

impl Body for UsageRequest {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u16(self.partition.as_u16());
    }
}

impl UsageRequest {
    /// Decodes the request from a frame body.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let partition = PartitionId::new(reader.u16("partition")?);
        reader.finish().map(|()| Self { partition })
    }
}

/// Decodes the body of a [`Kind::UsageReply`](super::Kind::UsageReply).
pub fn decode_usage_reply(body: &[u8]) -> Result<PartitionUsage, WireError> {
    PartitionUsage::from_record(body).ok_or(WireError::Control("usage"))
}
