//! Incarnation numbers, with which a peer detects that a copy of a partition may have lost data since an exchange.

use std::collections::BTreeMap;

use quorate_protocol::types::PartitionId;

/// Per-partition numbers by which peers detect that this node's copy may have lost data since they last ran
/// anti-entropy with it. A number changes when the process restarts, the partition is created or a stored item is lost.
#[derive(Debug, Default)]
pub(crate) struct Incarnations {
    initial: u64,
    renewed: BTreeMap<PartitionId, u64>,
}

impl Incarnations {
    /// Starts every partition at the random number `initial`, so that peers notice the process restart and the possible
    /// loss of data.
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
