//! The choice of the shards of a peer to which a shard connects.

use quorate_protocol::types::PartitionId;

/// The links from the shards of one node to those of a peer.
///
/// Partition `p` belongs to shard `p % shards`. Two shards thus share a partition only if their numbers are equal
/// modulo the greatest common divisor of the two counts, and only those are linked. With equal counts, each shard has
/// one link. A request for another shard, such as a poll of its feed log, is forwarded within the peer.
#[derive(Debug, Clone, Copy)]
pub struct LinkMesh {
    peer_shards: usize,
    stride: usize,
}

impl LinkMesh {
    /// Returns the links between nodes with these numbers of shards. `shards` must not be 0.
    #[must_use]
    pub fn new(shards: usize, peer_shards: usize) -> Self {
        let divides_both = |divisor: &usize| shards.is_multiple_of(*divisor) && peer_shards.is_multiple_of(*divisor);
        Self { peer_shards, stride: (1..=shards).rev().find(divides_both).expect("a node has a shard") }
    }

    /// Returns the links from each shard to every shard of the peer.
    #[must_use]
    pub const fn full(peer_shards: usize) -> Self {
        Self { peer_shards, stride: 1 }
    }

    /// Returns the shards of the peer to which `shard` connects.
    pub fn targets(self, shard: usize) -> impl Iterator<Item = usize> {
        (shard % self.stride..self.peer_shards).step_by(self.stride)
    }

    /// Returns the target to which `shard` sends a request for `partition`, unless the peer has no shards.
    #[must_use]
    pub fn route(self, shard: usize, partition: PartitionId) -> Option<usize> {
        let owner = partition.as_index().checked_rem(self.peer_shards)?;
        Some(owner - owner % self.stride + shard % self.stride)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn shards_are_linked_exactly_if_they_share_a_partition() {
        for (shards, peer_shards) in (1..=12).flat_map(|ours| (1..=12).map(move |theirs| (ours, theirs))) {
            let mesh = LinkMesh::new(shards, peer_shards);
            for shard in 0..shards {
                let mut shared = BTreeSet::new();
                for partition in (0..256).map(PartitionId::new) {
                    let target = mesh.route(shard, partition).unwrap();
                    assert!(mesh.targets(shard).any(|linked| linked == target));
                    if partition.as_index() % shards == shard {
                        assert_eq!(target, partition.as_index() % peer_shards);
                        shared.insert(target);
                    }
                }
                assert!(mesh.targets(shard).eq(shared));
            }
        }
    }
}
