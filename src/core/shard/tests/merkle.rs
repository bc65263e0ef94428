//! Tests of Merkle trees across restarts: they are recovered from checkpoints, or rebuilt if that is not safe.

use std::collections::BTreeMap;

use quorate_protocol::merkle::{MerkleTree, TreeMetadata};
use quorate_protocol::replica::log_entry_key;

use super::*;

/// The number of partitions in a test cluster.
const PARTITIONS: u64 = 8;

fn three_nodes_with_items() -> TestCluster {
    let mut cluster = three_nodes();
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
    cluster.run_steps(80, Duration::from_millis(250));
}

fn trees(cluster: &TestCluster, at: usize) -> Vec<Option<MerkleTree>> {
    (0..u16::try_from(PARTITIONS).unwrap()).map(|of| shard(cluster, at).tree(PartitionId::new(of)).cloned()).collect()
}

pub(super) fn checkpoint_key(partition: PartitionId) -> (PartitionId, Bytes) {
    (partition, Bytes::from_static(&[KeyKind::Tree as u8]))
}

/// Returns the numbers of Merkle trees that a node has loaded and built since it last started.
fn loaded_and_built(cluster: &TestCluster, at: usize) -> (u64, u64) {
    let counters = shard(cluster, at).counters();
    (counters.merkle_trees_loaded, counters.merkle_trees_built)
}

/// The rows of a test disk.
type Rows = BTreeMap<(PartitionId, Bytes), Bytes>;

fn checkpoint_sequence(rows: &Rows, partition: PartitionId) -> u64 {
    MerkleTree::from_record(&rows[&checkpoint_key(partition)]).unwrap().1.sequence
}

#[test]
fn i15_trees_are_recovered_after_a_crash_while_the_log_is_trimmed() {
    let mut cluster = three_nodes_with_items();
    cluster.log_bytes_max = 2_000;
    // The writes to the second partition evict and trim the log of the first while that is idle.
    let keys = ["k0", "k1", "k2", "k3"].map(address);
    let other = keys.iter().find(|key| locate(&cluster, key).0 != locate(&cluster, &keys[0]).0).unwrap();
    let mut checkpoints = Vec::new();
    for id in 100..160 {
        cluster.advance(Duration::from_millis(10));
        put(&mut cluster, id, if id < 115 { &keys[0] } else { other });
        let before = trees(&cluster, 1);
        cluster.crash(1);
        checkpoints.push(checkpoint_sequence(&cluster.nodes[1].disk.items, locate(&cluster, &keys[0]).0));
        cluster.boot(1, false);
        assert_eq!(loaded_and_built(&cluster, 1), (PARTITIONS, 0));
        assert_eq!(trees(&cluster, 1), before);
    }
    assert_eq!(shard(&cluster, 1).usage().live_items, 50);
    assert!(checkpoints[14] < checkpoints[59], "expected a checkpoint of the idle partition: {checkpoints:?}");
    checkpoints.dedup();
    assert!(checkpoints.len() <= 5, "expected a checkpoint per length of the log: {checkpoints:?}");
}

fn flip_bit(record: &mut Bytes) {
    let mut bytes = record.to_vec();
    bytes[record.len() - 20] ^= 4;
    *record = bytes.into();
}

fn edit_metadata(rows: &mut Rows, partition: PartitionId, edit: fn(&mut TreeMetadata)) {
    let (tree, mut metadata) = MerkleTree::from_record(&rows[&checkpoint_key(partition)]).unwrap();
    edit(&mut metadata);
    rows.insert(checkpoint_key(partition), tree.to_record(metadata).unwrap());
}

#[test]
fn i15_unusable_checkpoint_or_log_causes_a_rebuild() {
    /// A change to the rows of a partition, given the sequence number of its checkpoint.
    type Fault = fn(&mut Rows, PartitionId, u64);
    let faults: [(&str, Fault); 10] = [
        ("lost checkpoint", |rows, of, _| drop(rows.remove(&checkpoint_key(of)))),
        ("corrupt checkpoint", |rows, of, _| flip_bit(rows.get_mut(&checkpoint_key(of)).unwrap())),
        ("ahead of the log", |rows, of, _| edit_metadata(rows, of, |metadata| metadata.sequence += 4)),
        ("other partition", |rows, of, _| edit_metadata(rows, of, |metadata| metadata.partition ^= 1)),
        ("other bits", |rows, of, _| edit_metadata(rows, of, |metadata| metadata.partition_bits += 1)),
        ("corrupt delta", |rows, of, at| flip_bit(rows.get_mut(&(of, log_entry_key(at + 2))).unwrap())),
        ("gap after", |rows, of, at| drop(rows.remove(&(of, log_entry_key(at + 2))))),
        ("gap before", |rows, of, at| drop(rows.remove(&(of, log_entry_key(at - 1))))),
        ("trimmed log", |rows, of, at| {
            (0..=at + 1).for_each(|sequence| drop(rows.remove(&(of, log_entry_key(sequence)))));
        }),
        ("lost log", |rows, of, _| {
            rows.retain(|(partition, key), _| *partition != of || key[0] != KeyKind::LogEntry as u8);
        }),
    ];
    for (case, fault) in faults {
        let mut cluster = three_nodes_with_items();
        let k = address("k0");
        (100..103).for_each(|id| put(&mut cluster, id, &k));
        let before = trees(&cluster, 1);
        let partition = locate(&cluster, &k).0;
        cluster.crash(1);
        let rows = &mut cluster.nodes[1].disk.items;
        let sequence = checkpoint_sequence(rows, partition);
        fault(rows, partition, sequence);
        cluster.boot(1, false);
        put(&mut cluster, 102, &k);
        assert!(!cluster.nodes[1].disk.items.contains_key(&checkpoint_key(partition)), "{case}");
        run_background_work(&mut cluster);
        assert_eq!(loaded_and_built(&cluster, 1), (PARTITIONS - 1, 1), "{case}");
        assert_eq!(trees(&cluster, 1), before, "{case}");
        assert!(cluster.nodes[1].disk.items.contains_key(&checkpoint_key(partition)), "{case}");
    }
}

#[test]
fn i15_checkpoint_is_deleted_in_the_turn_that_discards_its_tree() {
    let mut cluster = three_nodes_with_items();
    let node = &mut cluster.nodes[1];
    let shard = node.shard.as_mut().unwrap();
    shard.local.trees_mut().rebuild(PartitionId::new(0));
    assert!(shard.has_turn());
    shard.local.drop_partition(PartitionId::new(1));
    node.disk.commit(&shard.take_turn(cluster.now));
    cluster.restart(1);
    assert_eq!(loaded_and_built(&cluster, 1), (PARTITIONS - 2, 0));
}
