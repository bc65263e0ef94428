//! The choice of the partition count. It is fixed at creation, so it must suit the cluster's largest future size.
//!
//! A partition cannot be split between nodes. With 30 nodes, 64 partitions and three replicas, some nodes own 7
//! partitions and some own 6. The fullest has 9% more than its share, so sizing all nodes for it wastes that much
//! capacity.

use crate::types::limits::PARTITIONS_MAX;

/// Target number of partition replicas per node at the cluster's maximum size. The fullest node then holds at most 1/16
/// more than its weight calls for. More partitions would cost memory on every node.
const TARGET_REPLICAS_PER_NODE: usize = 16;
/// Minimum number of partition replicas per node for an even distribution of data. With fewer, the fullest node may
/// hold a quarter more than its weight calls for.
const MIN_REPLICAS_PER_NODE: usize = 4;

/// Returns the partition count for a new cluster that may grow to `nodes` nodes.
#[must_use]
pub fn partitions_for(nodes: usize, replicas: u8) -> u32 {
    let wanted =
        nodes.saturating_mul(TARGET_REPLICAS_PER_NODE).div_ceil(usize::from(replicas).max(1)).min(PARTITIONS_MAX);
    u32::try_from(wanted.next_power_of_two()).expect("there are at most 65,536 partitions")
}

/// Returns whether there are too few partitions to distribute the load over `nodes` nodes according to their weights.
#[must_use]
pub fn is_too_coarse(partitions: u32, replicas: u8, nodes: usize) -> bool {
    let copies = partitions as usize * usize::from(replicas).min(nodes);
    copies < nodes * MIN_REPLICAS_PER_NODE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partition_count_scales_with_the_maximum_cluster_size() {
        let wanted = [(1, 3, 8), (3, 3, 16), (10, 3, 64), (12, 3, 64), (13, 3, 128), (100, 3, 1024), (4096, 1, 65_536)];
        for (nodes, replicas, partitions) in wanted {
            assert_eq!(partitions_for(nodes, replicas), partitions, "{nodes} nodes");
            assert!(!is_too_coarse(partitions, replicas, nodes));
        }
    }

    #[test]
    fn a_cluster_that_outgrew_its_partitions_is_too_coarse() {
        assert!(!is_too_coarse(64, 3, 48));
        assert!(is_too_coarse(64, 3, 49));
        assert!(!is_too_coarse(4, 3, 1));
    }
}
