//! Tests of anti-entropy: missed writes reach every replica, unverified replicas are verified, and corrupt copies are
//! repaired.

use quorate_protocol::types::ActorId;
use quorate_protocol::types::limits::MERGED_VERSIONS_MAX;
use quorate_protocol::version::{Version, VersionVector, WriteOrigin};
use quorate_protocol::wire::HEADER_BYTES;

use super::*;

#[test]
fn exchange_repairs_missed_writes_in_both_directions() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let (a, b, both) = (address("a"), address("b"), address("both"));
    drop_merges_to(&mut cluster, 2);
    put(&mut cluster, 0, &a, 1, "1");
    put(&mut cluster, 1, &both, 2, "2");
    drop_merges_to(&mut cluster, 0);
    put(&mut cluster, 2, &b, 3, "3");
    put(&mut cluster, 2, &both, 4, "4");
    heal_network(&mut cluster);
    assert!(cluster.stored_item(2, &a).is_empty() && cluster.stored_item(0, &b).is_empty());
    run_exchanges(&mut cluster);
    assert_converged(&cluster, &[a, b, both.clone()]);
    assert_eq!(cluster.stored_item(0, &both).versions().len(), 2, "the siblings from both sides must be kept");
    let counters: Vec<_> = (0..3).map(|at| shard(&cluster, at).counters().clone()).collect();
    assert!(counters.iter().map(|c| c.exchange_items_sent + c.exchange_items_fetched).sum::<u64>() >= 3);
    assert_eq!(counters.iter().map(|c| c.corruptions_detected + c.corrupt_items_repaired).sum::<u64>(), 0);
}

#[test]
fn exchange_between_equal_replicas_sends_one_small_request() {
    let mut cluster = three_synced_nodes(Durability::Os);
    put(&mut cluster, 0, &address("a"), 1, "1");
    run_exchanges(&mut cluster);
    let bytes = |cluster: &TestCluster| -> u64 { (0..3).map(|at| shard(cluster, at).counters().exchange_bytes).sum() };
    let started =
        |cluster: &TestCluster| -> u64 { (0..3).map(|at| shard(cluster, at).counters().exchanges_started).sum() };
    let before = (bytes(&cluster), started(&cluster));
    run_exchanges(&mut cluster);
    let (sent, compared) = (bytes(&cluster) - before.0, started(&cluster) - before.1);
    assert!(compared >= 8 * 6, "only {compared} of 48 expected exchanges started in 40 s");
    assert_eq!(sent / compared, HEADER_BYTES as u64 + 11, "expected one small request per exchange");
}

#[test]
fn i4_replaced_disk_is_unverified_until_synced_with_all_owners() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let keys: Vec<Address> = (0..20).map(|at| address(&format!("k{at}"))).collect();
    for (id, key) in (1..).zip(&keys) {
        put(&mut cluster, 0, key, id, "v");
    }
    cluster.crash(2);
    cluster.crash(1);
    cluster.nodes[2].disk = TestDisk::default();
    cluster.boot(2, true);
    run_exchanges(&mut cluster);
    assert!(
        keys.iter().all(|key| cluster.stored_item(2, key) == cluster.stored_item(0, key)),
        "n3 must have received every item from n1"
    );
    assert!(shard(&cluster, 2).is_unverified(), "n3 must stay unverified until it has synced with n2");
    assert_eq!(shard(&cluster, 2).partition_in_sync_since(locate(&cluster, &keys[0]).0), None);
    let failed = cluster.get(0, &keys[0], 2).unwrap_failure();
    assert!(failed.message.contains("unverified"), "{}", failed.message);
    cluster.boot(1, false);
    run_exchanges(&mut cluster);
    assert!(!shard(&cluster, 2).is_unverified());
    assert!(shard(&cluster, 2).partition_in_sync_since(locate(&cluster, &keys[0]).0).is_some());
    assert_converged(&cluster, &keys);
    cluster.crash(1);
    assert_eq!(values(&cluster.get(0, &keys[0], 2).unwrap_get()), ["v"], "n3 must count toward R again");
}

/// If a replica became verified before the fsync, a power loss could discard repaired items from a replica that already
/// counts toward R.
#[test]
fn i4_replica_is_unverified_until_repaired_items_are_fsynced() {
    let mut cluster = three_synced_nodes(Durability::Sync);
    let k = address("k");
    put(&mut cluster, 0, &k, 1, "v");
    cluster.crash(2);
    cluster.nodes[2].disk = TestDisk::bootstrapped(&cluster.views[2]);
    cluster.nodes[2].hold_fsync = true;
    cluster.boot(2, true);
    run_exchanges(&mut cluster);
    assert_eq!(cluster.stored_item(2, &k), cluster.stored_item(0, &k));
    assert!(shard(&cluster, 2).is_unverified(), "n3 must stay unverified until the fsync");
    cluster.nodes[2].hold_fsync = false;
    cluster.fsync(2);
    run_exchanges(&mut cluster);
    assert!(!shard(&cluster, 2).is_unverified());
}

#[test]
fn corrupt_copy_is_repaired_and_quarantined_and_actor_rotates() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    let before = put(&mut cluster, 1, &k, 1, "v");
    let corrupt = corrupt_record(&mut cluster, 1, &k);
    assert_eq!(values(&cluster.get(1, &k, 2).unwrap_get()), ["v"], "the other owners must supply the value");
    cluster.deliver_all();
    let (partition, key) = locate(&cluster, &k);
    let quarantine_key = ItemKey::from_bytes(key).unwrap().quarantine_key();
    assert_eq!(cluster.nodes[1].disk.items.get(&(partition, quarantine_key)), Some(&corrupt));
    assert_eq!(shard(&cluster, 1).counters().corrupt_items_repaired, 1);
    let after = put(&mut cluster, 1, &k, 2, "w");
    assert_ne!(
        after.actor(),
        before.actor(),
        "I1: the actor must rotate, because its dots may be lost with the record"
    );
    run_exchanges(&mut cluster);
    assert_converged(&cluster, &[k]);
}

#[test]
fn scrub_detects_corruption_in_unread_item() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    put(&mut cluster, 1, &k, 1, "v");
    run_exchanges(&mut cluster);
    corrupt_record(&mut cluster, 1, &k);
    run_exchanges(&mut cluster);
    assert!(
        counters(&cluster, 1).corruptions_detected == 0,
        "an incrementally updated Merkle tree cannot detect the corruption"
    );
    let now = cluster.now;
    cluster.shard_mut(1).scrub(now);
    run_exchanges(&mut cluster);
    assert_eq!(shard(&cluster, 1).counters().corruptions_detected, 1);
    assert_converged(&cluster, &[k]);
}

/// Replies from two of three owners are not enough for a repair: both may lack a write that the third owner
/// acknowledged.
#[test]
fn i5_repair_waits_while_an_owner_is_down_or_unverified() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    put(&mut cluster, 1, &k, 1, "v");
    cluster.crash(0);
    let corrupt = corrupt_record(&mut cluster, 1, &k);
    cluster.get(1, &k, 2).unwrap_failure();
    run_exchanges(&mut cluster);
    let location = locate(&cluster, &k);
    assert_eq!(cluster.nodes[1].disk.items.get(&location), Some(&corrupt), "the repair must wait while n1 is down");
    // n1 restarts unverified. Its reply can add versions, but does not prove that no other versions exist.
    cluster.boot(0, true);
    cluster.get(1, &k, 2).unwrap_failure();
    assert_eq!(
        cluster.nodes[1].disk.items.get(&location),
        Some(&corrupt),
        "the repair must wait while n1 is unverified"
    );
    run_exchanges(&mut cluster);
    cluster.get(1, &k, 2).unwrap_get();
    run_exchanges(&mut cluster);
    assert_converged(&cluster, &[k]);
}

/// The loss must be accepted if the corrupt copies may have been the only ones of an acknowledged write. That
/// includes writes to a majority if the default W is higher.
#[test]
fn two_corrupt_copies_are_repaired_from_the_remaining_owners() {
    for (nodes, write_quorum) in [(3, 2), (3, 3), (5, 3)] {
        let mut cluster = TestCluster::new(nodes.into(), nodes, Durability::Os);
        for at in 0..usize::from(nodes) {
            cluster.crash(at);
            Arc::make_mut(&mut cluster.views[at]).write_quorum = write_quorum;
            cluster.boot(at, false);
        }
        let k = address("k");
        put(&mut cluster, 0, &k, 1, "v");
        corrupt_record(&mut cluster, 0, &k);
        corrupt_record(&mut cluster, 1, &k);
        cluster.send_get(0, &k, 2);
        run_exchanges(&mut cluster);
        assert_eq!(shard(&cluster, 0).lost_items().count(), usize::from(nodes == 3));
        accept_losses(&mut cluster);
        let counters = [0, 1].map(|at| shard(&cluster, at).counters());
        assert_eq!(counters.map(|counters| counters.corrupt_items_repaired), [1, 1]);
        assert_eq!(counters.iter().any(|counters| counters.lossy_repairs > 0), nodes == 3);
        assert_eq!(values(&cluster.get(0, &k, nodes).unwrap_get()), ["v"]);
        assert_converged(&cluster, &[k]);
        cluster.purge();
    }
}

/// I3 (retries are idempotent) and I7 (acknowledgments are accurate): a recent-writes log entry outlives a corrupt item
/// record. If that record was the only copy of a write, a retry must store the write again. Otherwise it would
/// acknowledge copies that lack the write.
#[test]
fn i7_retry_stores_write_again_if_lost_to_corruption() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    put(&mut cluster, 0, &k, 1, "v");
    let lost = put_request(&k, 2, "w", &Bytes::new());
    cluster.drop_filter = Box::new(|packet: &Packet| packet.from == 1 || packet.to == 1);
    cluster.put(1, &lost).unwrap_failure();
    assert_eq!(cluster.stored_item(1, &k).versions().len(), 2, "the coordinator must have stored the failed write");
    corrupt_record(&mut cluster, 1, &k);
    heal_network(&mut cluster);
    assert_eq!(values(&cluster.get(1, &k, 2).unwrap_get()), ["v"]);
    cluster.deliver_all();
    assert_eq!(shard(&cluster, 1).counters().corrupt_items_repaired, 1);
    let dot = cluster.put(1, &lost).unwrap_put().dot;
    cluster.deliver_all();
    assert!((0..3).all(|at| cluster.stored_item(at, &k).knows(dot)), "every owner must have the acknowledged write");
    assert_eq!(values(&cluster.get(2, &k, 3).unwrap_get()).len(), 2);
    run_exchanges(&mut cluster);
    assert_converged(&cluster, &[k]);
}

/// One disk silently reverts an item to its state before the last write.
#[test]
fn write_lost_by_one_disk_survives_on_other_owners() {
    for scrubs in [false, true] {
        let mut cluster = three_synced_nodes(Durability::Os);
        let k = address("k");
        let first = cluster.put(0, &put_request(&k, 1, "v1", &Bytes::new()).strict(3)).unwrap_put();
        let location = locate(&cluster, &k);
        let before = cluster.nodes[2].disk.items[&location].clone();
        cluster.put(0, &put_request(&k, 2, "v2", &first.token).strict(3)).unwrap_put();
        run_exchanges(&mut cluster);
        cluster.nodes[2].disk.items.insert(location, before);
        if scrubs {
            let now = cluster.now;
            cluster.shard_mut(2).scrub(now);
            run_exchanges(&mut cluster);
        }
        for at in [2, 0, 1] {
            assert_eq!(values(&cluster.get(at, &k, 3).unwrap_get()), ["v2"], "at n{}, scrubs: {scrubs}", at + 1);
        }
        run_exchanges(&mut cluster);
        assert_converged(&cluster, &[k]);
    }
}

/// Two of three owners have a write, and one of them silently loses it.
#[test]
fn last_copy_survives_when_two_owners_lack_the_record() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    cluster.drop_filter = Box::new(|packet| packet.to == 1 || packet.from == 1);
    put(&mut cluster, 0, &k, 1, "v");
    let location = locate(&cluster, &k);
    assert!(cluster.nodes[2].disk.items.remove(&location).is_some());
    cluster.drop_filter = Box::new(|packet| packet.to == 0 || packet.from == 0);
    run_exchanges(&mut cluster);
    heal_network(&mut cluster);
    run_exchanges(&mut cluster);
    run_exchanges(&mut cluster);
    assert_eq!(values(&cluster.get(0, &k, 3).unwrap_get()), ["v"]);
}

#[test]
fn read_error_is_not_treated_as_corruption() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    put(&mut cluster, 1, &k, 1, "v");
    let key = cluster.item_key(&k);
    cluster.nodes[1].disk.failing_keys.push(key);
    cluster.get(1, &k, 2).unwrap_get();
    run_exchanges(&mut cluster);
    cluster.nodes[1].disk.failing_keys.clear();
    run_exchanges(&mut cluster);
    assert_eq!(shard(&cluster, 1).counters().corrupt_items_repaired, 0);
    assert_converged(&cluster, &[k]);
}

/// Each step of an exchange can complete synchronously and start the next one. Thousands of steps must not use
/// thousands of stack frames.
#[test]
fn exchange_with_many_corrupt_items_does_not_overflow_stack() {
    let mut cluster = three_synced_nodes(Durability::Os);
    for at in 0..4_000 {
        // The items share a key, so they are all in one Merkle tree leaf.
        let sort = Bytes::from(format!("{at}"));
        let wide = Address::new(Bytes::from_static(b"t"), Bytes::from_static(b"wide"), sort).unwrap();
        let location = locate(&cluster, &wide);
        cluster.nodes[0].disk.items.insert(location, Bytes::from_static(b"no record"));
    }
    let now = cluster.now;
    cluster.shard_mut(0).scrub(now);
    cluster.crash(2);
    cluster.run_steps(60, Duration::from_millis(250));
    assert!(shard(&cluster, 0).counters().unreadable > 2_000);
}

/// Sends node `at` so many siblings of `actor` that those of two actors do not fit a record. Returns their number.
pub(super) fn send_many_siblings(cluster: &mut TestCluster, at: usize, k: &Address, actor: u64) -> usize {
    let count = MERGED_VERSIONS_MAX / 2 + 1;
    let version = |counter| {
        let write_id = WriteId::new(u128::from(actor << 32 | counter));
        let origin = WriteOrigin::new(write_id, checksum(k, write_id, false, &[]));
        Version::new(Dot::new(ActorId::new(actor), counter), Hlc::ZERO, origin, Bytes::new())
    };
    let item = Siblings::from_parts(VersionVector::new(), (1..=count as u64).map(version).collect()).unwrap();
    let header = shard(cluster, 2).env.request_header(Kind::Merge, 0, 500, locate(cluster, k).0);
    cluster.deliver(Packet {
        from: 2,
        to: at,
        frame: Frame::from_trusted(MergeRequest::encode_frame(header, k, &item)),
    });
    count
}

#[test]
fn merge_beyond_the_record_limits_keeps_both_copies_and_stops_no_other_item() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    let count = send_many_siblings(&mut cluster, 0, &k, 1);
    send_many_siblings(&mut cluster, 1, &k, 2);
    send_many_siblings(&mut cluster, 0, &k, 2);
    drop_merges_to(&mut cluster, 2);
    let others: Vec<_> = (0..40).map(|key| address(&key.to_string())).collect();
    for (id, other) in (1..).zip(&others) {
        put(&mut cluster, 0, other, id, "v");
    }
    heal_network(&mut cluster);
    run_exchanges(&mut cluster);
    assert_eq!([0, 1].map(|at| cluster.stored_item(at, &k).versions().len()), [count; 2]);
    assert!(others.iter().all(|other| !cluster.stored_item(2, other).is_empty()));

    // The item is named, and the remedy works.
    assert_eq!(cluster.shard_mut(1).take_oversized_item(), Some(k.clone()));
    for at in 0..2 {
        cluster.put(at, &overwrite_request(&k, 100 + at as u128, "small")).unwrap_put();
    }
    run_exchanges(&mut cluster);
    assert_eq!([0, 1, 2].map(|at| cluster.stored_item(at, &k).versions().len()), [1; 3]);
}
