//! Tests of Merkle trees across restarts: they are loaded after a clean shutdown and rebuilt after a crash.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::merkle::{MerkleTree, TreeMetadata};
use quorate_protocol::replica::KeyKind;
use quorate_protocol::ring::{KeyHash, partition_of};
use quorate_protocol::types::{Address, Durability, PartitionId};

use super::cluster::{TestCluster, address, put_request};
use crate::Shard;

/// The number of partitions in a test cluster.
const PARTITIONS: u64 = 8;

fn three_nodes() -> TestCluster {
    let mut cluster = TestCluster::new(3, 3, Durability::Os);
    for (id, at) in (1..).zip(0..50) {
        put(&mut cluster, id, &address(&format!("k{at}")));
    }
    run_background_work(&mut cluster);
    cluster
}

fn put(cluster: &mut TestCluster, id: u128, address: &Address) {
    cluster.put(0, &put_request(address, id, "v", &Bytes::new())).unwrap_put();
}

fn run_background_work(cluster: &mut TestCluster) {
    for _ in 0..80 {
        cluster.advance(Duration::from_millis(250));
        cluster.deliver_all();
    }
}

fn shard(cluster: &TestCluster, at: usize) -> &Shard {
    cluster.nodes[at].shard.as_ref().unwrap()
}

fn trees(cluster: &TestCluster, at: usize) -> Vec<Option<MerkleTree>> {
    (0..u16::try_from(PARTITIONS).unwrap()).map(|of| shard(cluster, at).tree(PartitionId::new(of)).cloned()).collect()
}

fn stored_trees(cluster: &TestCluster, at: usize) -> Vec<PartitionId> {
    let tree = |(partition, key): &(PartitionId, Bytes)| (key[..] == [KeyKind::Tree as u8]).then_some(*partition);
    cluster.nodes[at].disk.items.keys().filter_map(tree).collect()
}

fn partition(cluster: &TestCluster, address: &Address) -> PartitionId {
    partition_of(KeyHash::of(address, 3), cluster.views[0].layout.partition_bits())
}

/// Returns the numbers of Merkle trees that a node has loaded and built since it last started.
fn loaded_and_built(cluster: &TestCluster, at: usize) -> (u64, u64) {
    let counters = shard(cluster, at).counters();
    (counters.merkle_trees_loaded, counters.merkle_trees_built)
}

#[test]
fn trees_are_loaded_after_clean_shutdown() {
    let mut cluster = three_nodes();
    let before = trees(&cluster, 1);
    assert!(before.iter().all(Option::is_some));
    cluster.stop(1);
    assert_eq!(stored_trees(&cluster, 1).len() as u64, PARTITIONS);
    cluster.boot(1, false);
    assert_eq!(trees(&cluster, 1), before, "the trees must be available immediately");
    run_background_work(&mut cluster);
    assert_eq!(loaded_and_built(&cluster, 1), (PARTITIONS, 0));
    assert_eq!(shard(&cluster, 1).counters().exchanges_failed, 0);
}

#[test]
fn tree_of_modified_partition_is_rebuilt_after_crash() {
    let mut cluster = three_nodes();
    cluster.stop(1);
    cluster.boot(1, false);
    let k = address("another");
    put(&mut cluster, 99, &k);
    let written = partition(&cluster, &k);
    assert!(!stored_trees(&cluster, 1).contains(&written), "a write must delete its partition's stored tree");
    assert_eq!(stored_trees(&cluster, 1).len() as u64, PARTITIONS - 1, "the other stored trees must remain");
    let before = trees(&cluster, 1);
    cluster.crash(1);
    cluster.boot(1, false);
    assert!(shard(&cluster, 1).tree(written).is_none());
    run_background_work(&mut cluster);
    assert_eq!(loaded_and_built(&cluster, 1), (PARTITIONS - 1, 1));
    assert_eq!(trees(&cluster, 1), before);
}

#[test]
fn all_trees_are_rebuilt_without_prior_clean_shutdown() {
    let mut cluster = three_nodes();
    cluster.crash(1);
    cluster.boot(1, false);
    run_background_work(&mut cluster);
    assert_eq!(loaded_and_built(&cluster, 1), (0, PARTITIONS));
}

/// A function that returns a corrupt or mismatched variant of a stored Merkle tree record.
type Corruption = Box<dyn Fn(&Bytes) -> Bytes>;

#[test]
fn corrupt_or_mismatched_stored_tree_is_rebuilt() {
    let cluster = three_nodes();
    let other = |change: fn(TreeMetadata) -> TreeMetadata| {
        move |record: &Bytes| {
            let (tree, stamp) = MerkleTree::from_record(record).unwrap();
            tree.to_record(change(stamp)).unwrap()
        }
    };
    let corruptions: [(&str, Corruption); 5] = [
        ("truncated", Box::new(|record| record.slice(..record.len() / 2))),
        (
            "flipped bit",
            Box::new(|record| {
                let mut record = record.to_vec();
                record[30] ^= 4;
                record.into()
            }),
        ),
        ("sequence", Box::new(other(|stamp| TreeMetadata { sequence: stamp.sequence + 1, ..stamp }))),
        ("partition", Box::new(other(|stamp| TreeMetadata { partition: stamp.partition ^ 1, ..stamp }))),
        ("bits", Box::new(other(|stamp| TreeMetadata { partition_bits: stamp.partition_bits + 1, ..stamp }))),
    ];
    let k0 = partition(&cluster, &address("k0"));
    drop(cluster);
    for (case, corruption) in corruptions {
        let mut cluster = three_nodes();
        let before = trees(&cluster, 1);
        cluster.stop(1);
        let record = cluster.nodes[1].disk.items.get_mut(&(k0, Bytes::from_static(&[KeyKind::Tree as u8]))).unwrap();
        *record = corruption(record);
        cluster.boot(1, false);
        run_background_work(&mut cluster);
        assert_eq!(loaded_and_built(&cluster, 1), (PARTITIONS - 1, 1), "{case}");
        assert_eq!(trees(&cluster, 1), before, "{case}");
        // The next clean shutdown replaces the invalid record.
        cluster.stop(1);
        cluster.boot(1, false);
        assert_eq!(loaded_and_built(&cluster, 1), (PARTITIONS, 0), "{case}");
    }
}

/// A node that restarts every hour must still be scrubbed once a day.
#[test]
fn last_scrub_time_survives_restart() {
    let mut cluster = three_nodes();
    for _ in 0..25 {
        assert_eq!(shard(&cluster, 1).counters().merkle_trees_scrubbed, 0);
        cluster.stop(1);
        cluster.boot(1, false);
        assert_eq!(loaded_and_built(&cluster, 1), (PARTITIONS, 0));
        if cluster.now.wall_time.as_millis() < 1_700_000_000_000 + 23 * 3_600_000 {
            cluster.advance(Duration::from_secs(3_600));
            cluster.deliver_all();
        }
    }
    cluster.advance(Duration::from_secs(3_600));
    run_background_work(&mut cluster);
    let counters = shard(&cluster, 1).counters();
    assert_eq!(
        (counters.merkle_trees_scrubbed, counters.corruptions_detected),
        (PARTITIONS, 0),
        "every tree must be scrubbed without finding corruption"
    );
    assert_eq!(cluster.nodes[1].disk.cache_invalidations, 0);
}
