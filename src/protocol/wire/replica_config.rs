//! What nodes tell each other of who owns a partition.
//!
//! ```text
//!   Hold   partition u16 | from u128 | claim u8 | holding     one's own, and what one says of oneself under its name
//!   Held   partition u16 | holding                            the other's
//! ```
//!
//! `ReplicaConfigReply` is also the answer to any question about a partition that names another holding than the
//! answerer's: then nothing was applied.

use bytes::Bytes;

use super::WireError;
use super::body::{Body, Sink};
use super::codec::Reader;
use crate::ring::{CatchUpStatus, ReplicaConfig};
use crate::types::{NodeId, PartitionId};

/// Tells a member who owns a partition, as far as the sender knows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaConfigRequest {
    /// Which partition.
    pub partition: PartitionId,
    /// Who tells it.
    pub from: NodeId,
    /// What it says of itself under the holding's name.
    pub catch_up: Option<CatchUpStatus>,
    /// By what it goes.
    pub config: ReplicaConfig,
}

/// What the answerer knows of who owns a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaConfigReply {
    /// Which partition.
    pub partition: PartitionId,
    /// By what it goes.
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
    /// Reads the body.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let partition = PartitionId::new(reader.u16("partition")?);
        let from = NodeId::new(reader.u128("node")?);
        let catch_up = match reader.u8("claim")? {
            0 => None,
            1 => Some(CatchUpStatus::Warm),
            2 => Some(CatchUpStatus::Ready),
            other => return Err(WireError::Field { what: "claim", found: other.into() }),
        };
        Ok(Self { partition, from, catch_up, config: read_config(reader)? })
    }
}

impl Body for ReplicaConfigReply {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u16(self.partition.as_u16());
        out.put_slice(&self.config.to_record());
    }
}

impl ReplicaConfigReply {
    /// Reads the body.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        Ok(Self { partition: PartitionId::new(reader.u16("partition")?), config: read_config(reader)? })
    }
}

fn read_config(reader: Reader) -> Result<ReplicaConfig, WireError> {
    Ok(ReplicaConfig::from_record(&reader.rest())?)
}
