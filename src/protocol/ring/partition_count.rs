//! How many partitions a cluster needs. Their number is chosen once, so it is for the nodes that there may be one day.
//!
//! A node owns whole partitions. With 30 nodes and 64 partitions of three copies, some have 7 and some 6: the fullest
//! has 9 % more than its share, and who is sized for it leaves that much of all others unused.

use crate::types::limits::PARTITIONS_MAX;

/// Copies that a node should have at least when the cluster is as large as it may get: the fullest then has at most a
/// sixteenth more than its share. More would cost every node memory for each.
const TARGET_REPLICAS_PER_NODE: usize = 16;
/// Copies below which the cluster is too coarse: the fullest node may have a quarter more than its share.
const MIN_REPLICAS_PER_NODE: usize = 4;

/// The number of partitions for a new cluster that may grow to so many nodes.
#[must_use]
pub fn partitions_for(nodes: usize, replicas: u8) -> u32 {
    let wanted =
        nodes.saturating_mul(TARGET_REPLICAS_PER_NODE).div_ceil(usize::from(replicas).max(1)).min(PARTITIONS_MAX);
    u32::try_from(wanted.next_power_of_two()).expect("there are at most 65,536 partitions")
}

/// Whether so many nodes are too many for the partitions: the load can no longer follow their weights.
#[must_use]
pub fn is_too_coarse(partitions: u32, replicas: u8, nodes: usize) -> bool {
    let copies = partitions as usize * usize::from(replicas).min(nodes);
    copies < nodes * MIN_REPLICAS_PER_NODE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_are_for_the_nodes_that_there_may_be() {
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
