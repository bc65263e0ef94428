//! Messages with which nodes exchange the replica configuration of a partition.
//!
//! ```text
//!   ReplicaConfig       partition u16 | from u128 | catch-up status u8 (0 none, 1 warm, 2 ready) | configuration
//!   ReplicaConfigReply  partition u16 | configuration
//! ```
//!
//! A node also sends `ReplicaConfigReply` to reject a request whose configuration differs from its own. Such a request
//! was not applied: H1 (configurations must match).

use bytes::Bytes;

use super::WireError;
use super::body::{Body, Sink};
use super::codec::Reader;
use crate::ring::{CatchUpStatus, ReplicaConfig};
use crate::types::{NodeId, PartitionId};

/// A message that announces the sender's view of a partition's current and pending owners.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaConfigRequest {
    /// The partition that the configuration describes.
    pub partition: PartitionId,
    /// The ID of the sending node.
    pub from: NodeId,
    /// The sender's progress in copying the partition under this configuration.
    pub catch_up: Option<CatchUpStatus>,
    /// The partition's current and pending replica sets, as the sender knows them.
    pub config: ReplicaConfig,
}

/// A reply with a node's view of a partition's current and pending owners.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaConfigReply {
    /// The partition that the configuration describes.
    pub partition: PartitionId,
    /// The partition's current and pending replica sets, as the replying node knows them.
    pub config: ReplicaConfig,
}

impl Body for ReplicaConfigRequest {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u16(self.partition.as_u16());
        out.put_u128(self.from.as_u128());
        out.put_u8(match self.catch_up {
            None => 0,
            Some(CatchUpStatus::Warm) => 1,
            Some(CatchUpStatus::Ready) => 2,
        });
        out.put_slice(&self.config.to_record());
    }
}

impl ReplicaConfigRequest {
    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let partition = reader.partition()?;
        let from = NodeId::new(reader.u128("node")?);
        let catch_up = match reader.u8("catch-up status")? {
            0 => None,
            1 => Some(CatchUpStatus::Warm),
            2 => Some(CatchUpStatus::Ready),
            other => return Err(WireError::Field { what: "catch-up status", found: other.into() }),
        };
        Ok(Self { partition, from, catch_up, config: ReplicaConfig::from_record(&reader.rest())? })
    }
}

impl Body for ReplicaConfigReply {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u16(self.partition.as_u16());
        out.put_slice(&self.config.to_record());
    }
}

impl ReplicaConfigReply {
    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        Ok(Self { partition: reader.partition()?, config: ReplicaConfig::from_record(&reader.rest())? })
    }
}
