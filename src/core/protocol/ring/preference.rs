//! The preference list of a partition (Dynamo, section 4.3): its N owners, followed by the fallbacks.

use super::Layout;
use crate::types::{NodeId, PartitionId};

/// The distinct nodes that can store a partition's writes: its owners, followed by the fallbacks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PreferenceList {
    /// The owners, in layout order.
    pub primaries: Vec<NodeId>,
    /// The other nodes, in the order in which they appear as owners of the following partitions.
    pub fallbacks: Vec<NodeId>,
}

impl PreferenceList {
    /// Builds the preference list of `partition` by walking the ring from it and taking each node once.
    #[must_use]
    pub fn of(layout: &Layout, partition: PartitionId) -> Self {
        let primaries: Vec<NodeId> = layout.owners(partition).collect();
        let mut fallbacks = Vec::new();
        let count = layout.parameters().partitions;
        for step in 1..count {
            let next = (u32::from(partition.as_u16()) + step) % count;
            let next = PartitionId::new(u16::try_from(next).unwrap_or(u16::MAX));
            for node in layout.owners(next) {
                if !primaries.contains(&node) && !fallbacks.contains(&node) {
                    fallbacks.push(node);
                }
            }
            if primaries.len() + fallbacks.len() == layout.nodes().len() {
                break;
            }
        }
        Self { primaries, fallbacks }
    }
}
