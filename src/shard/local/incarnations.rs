//! Incarnation numbers, with which a peer detects that a copy of a partition may have lost data since an exchange.

use std::collections::BTreeMap;

use quorate_protocol::types::PartitionId;

/// A number per partition that changes when the process restarts, the partition is created or a record is lost.
#[derive(Debug, Default)]
pub(crate) struct Incarnations {
    initial: u64,
    renewed: BTreeMap<PartitionId, u64>,
}

impl Incarnations {
    /// Creates the incarnations (per-partition numbers that change on possible data loss) of a process from a random
    /// number.
    pub(super) const fn new(initial: u64) -> Self {
        Self { initial, renewed: BTreeMap::new() }
    }

    pub(super) fn renew(&mut self, partition: PartitionId) {
        self.renewed.insert(partition, self.get(partition).wrapping_add(1));
    }

    pub(crate) fn get(&self, partition: PartitionId) -> u64 {
        self.renewed.get(&partition).copied().unwrap_or(self.initial)
    }
}
