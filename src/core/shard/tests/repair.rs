//! Tests of I38 (repair does no harm) and I39 (damage stays local).

use super::anti_entropy::send_many_siblings;
use super::*;

fn damage(cluster: &mut TestCluster, nodes: &[usize], address: &Address) {
    for at in nodes {
        let location = locate(cluster, address);
        cluster.nodes[*at].disk.bad_blocks.insert(location);
    }
}

fn lost_counts(cluster: &TestCluster) -> Vec<usize> {
    (0..cluster.nodes.len()).map(|at| shard(cluster, at).lost_items().count()).collect()
}

#[test]
fn i38_files_that_no_owner_can_read_are_kept_and_reported_only_much_later() {
    let mut cluster = three_synced_nodes(Durability::Sync);
    let k = table_address(CHUNKS_TABLE, "k");
    let value = "v".repeat(2_000);
    put(&mut cluster, 0, &k, 1, &value);
    cluster.nodes.iter_mut().for_each(|node| node.disk.files.is_failing = true);
    cluster.get(0, &k, 2).unwrap_failure();
    run_exchanges(&mut cluster);
    assert_eq!(lost_counts(&cluster), [0; 3]);
    accept_losses(&mut cluster);
    cluster.jump_time(Duration::from_mins(15));
    run_exchanges(&mut cluster);
    assert_eq!(lost_counts(&cluster), [1; 3]);
    cluster.nodes.iter_mut().for_each(|node| node.disk.files.is_failing = false);
    run_exchanges(&mut cluster);
    assert_eq!(lost_counts(&cluster), [0; 3]);
    assert_eq!(values(&cluster.get(0, &k, 3).unwrap_get()), [value]);
}

#[test]
fn i38_lost_item_is_listed_across_restarts_until_accepted() {
    let mut cluster = three_synced_nodes(Durability::Sync);
    let k = address("k");
    put(&mut cluster, 0, &k, 1, "v");
    damage(&mut cluster, &[0, 1, 2], &k);
    run_exchanges(&mut cluster);
    (0..3).for_each(|at| cluster.restart(at));
    assert_eq!(lost_counts(&cluster), [1; 3]);
    cluster.get(0, &k, 1).unwrap_failure();
    accept_losses(&mut cluster);
    (0..3).for_each(|at| cluster.restart(at));
    assert_eq!(lost_counts(&cluster), [0; 3]);
    assert!(values(&cluster.get(0, &k, 3).unwrap_get()).is_empty());
}

#[test]
fn i38_unreadable_copy_is_kept_if_its_replacement_would_not_fit_a_record() {
    let mut cluster = three_synced_nodes(Durability::Sync);
    let k = address("k");
    put(&mut cluster, 0, &k, 1, "v");
    send_many_siblings(&mut cluster, 0, &k, 1);
    send_many_siblings(&mut cluster, 1, &k, 2);
    damage(&mut cluster, &[2], &k);
    run_exchanges(&mut cluster);
    assert_eq!(shard(&cluster, 2).counters().corrupt_items_repaired, 0);
    assert_eq!(cluster.stored_item(2, &k).versions().len(), 1);
}

#[test]
fn i39_two_owners_repair_each_other_while_the_third_is_down() {
    let mut cluster = three_synced_nodes(Durability::Sync);
    let items = ["a", "b"].map(|sort| Address::new("t".into(), "k".into(), Bytes::from(sort)).unwrap());
    for (at, item) in items.iter().enumerate() {
        put(&mut cluster, 0, item, at as u128 + 1, "v");
        damage(&mut cluster, &[at], item);
    }
    cluster.crash(2);
    run_exchanges(&mut cluster);
    for (at, item) in items.iter().enumerate() {
        assert_eq!(values(&cluster.get(0, item, 2).unwrap_get()), ["v"]);
        assert_eq!(shard(&cluster, at).partitions_without_vote(), 0);
        assert!(shard(&cluster, at).unreadable_partitions().is_empty());
    }
}

#[test]
fn i39_lost_item_stops_no_move_or_purge_and_is_never_absent() {
    for bug in [None, Some(InjectedBug::SkipLostItem)] {
        let mut cluster = three_owners_of(6);
        cluster.inject_bug(bug);
        let k = address("k");
        put(&mut cluster, 0, &k, 1, "v");
        damage(&mut cluster, &[0, 1, 2], &k);
        rebalance_to(&mut cluster, &[3, 4, 5]);
        cluster.purge();
        assert_eq!(matches!(cluster.get(3, &k, 2), Response::Get(_)), bug.is_some());
        assert_eq!(lost_counts(&cluster) == [0, 0, 0, 1, 1, 1], bug.is_none());
    }
}

#[test]
fn i39_stale_unreadable_copy_is_repaired_after_all_owners_lose_power() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    put(&mut cluster, 0, &k, 1, "v");
    drop_merges_to(&mut cluster, 2);
    put(&mut cluster, 0, &k, 2, "w");
    damage(&mut cluster, &[2], &k);
    (0..3).for_each(|at| cluster.set_verification(at, Verification::Unsynced));
    heal_network(&mut cluster);
    run_exchanges(&mut cluster);
    assert_eq!(lost_counts(&cluster), [0; 3]);
    assert_eq!(values(&cluster.get(2, &k, 3).unwrap_get()).len(), 2);
}

/// The write of "w" is only on the wiped disk and in the unreadable record.
#[test]
fn i39_wiped_owner_is_verified_around_a_lost_item_that_can_still_return() {
    let mut cluster = three_synced_nodes(Durability::Sync);
    let k = address("k");
    put(&mut cluster, 0, &k, 1, "v");
    drop_merges_to(&mut cluster, 2);
    put(&mut cluster, 0, &k, 2, "w");
    damage(&mut cluster, &[0], &k);
    cluster.swap_disk(1, TestDisk::default());
    heal_network(&mut cluster);
    (0..2).for_each(|_| run_exchanges(&mut cluster));
    assert!(!shard(&cluster, 1).is_unverified());
    cluster.get(2, &k, 2).unwrap_failure();
    cluster.nodes[0].disk.bad_blocks.clear();
    (0..2).for_each(|_| run_exchanges(&mut cluster));
    assert_eq!(values(&cluster.get(2, &k, 3).unwrap_get()).len(), 2);
    assert_eq!(lost_counts(&cluster), [0; 3]);
    assert_converged(&cluster, &[k]);
}
