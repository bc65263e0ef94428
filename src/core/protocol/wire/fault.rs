//! The faults that a node's health check reports in its status.

use core::fmt;
use core::time::Duration;

use serde::{Deserialize, Serialize};

named_enum! {
    /// A part of a node that the health check watches.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
    pub enum NodeComponent {
        /// The disk of the data directory.
        DataDisk = "data_disk",
        /// The disk of the chunk directory.
        ChunkDisk = "chunk_disk",
        /// Single reads of the database. One bad sector is enough for a fault.
        DatabaseReads = "database_reads",
        /// The supply of file descriptors.
        Descriptors = "descriptors",
        /// The shard threads, the control thread and the HTTP threads.
        Threads = "threads",
        /// The flushes and compactions of the database. RocksDB stalls writes while they are behind.
        Compactions = "compactions",
    }
}

impl NodeComponent {
    /// Returns whether a fault makes the node unhealthy. Otherwise the node serves with the copies of other owners.
    #[must_use]
    pub const fn is_essential(self) -> bool {
        matches!(self, Self::DataDisk | Self::Descriptors | Self::Threads | Self::Compactions)
    }
}

/// A component of a node that hangs or fails.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFault {
    /// The affected component.
    pub component: NodeComponent,
    /// A clause that states the fault. It has no paths, because a status is public.
    pub description: String,
    /// The time for which the fault has lasted.
    pub duration: Duration,
}

impl fmt::Display for NodeFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} for {} s", self.description, self.duration.as_secs())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::NodeStatus;

    #[test]
    fn fault_is_encoded_in_the_status() {
        let mut status = NodeStatus::sample();
        let duration = Duration::from_secs(9);
        status.health.faults = vec![NodeFault { component: NodeComponent::Threads, description: "x".into(), duration }];
        let encoded = status.encode();
        assert!(encoded.windows(6).any(|bytes| bytes == b"\x01\x04\x01x\x09\x00"), "{encoded:?}");
        assert_eq!(NodeStatus::decode(&encoded).unwrap(), status);
    }
}
