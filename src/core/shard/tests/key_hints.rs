//! Tests of key hints, and of the exchanges that wait for a bulk repair.

use super::*;
use crate::anti_entropy::DEFERRAL_MAX;

fn with_key_hints() -> TestCluster {
    let mut cluster = TestCluster::new(3, 3, Durability::Sync);
    run_exchanges(&mut cluster);
    cluster
}

fn run_for(cluster: &mut TestCluster, time: Duration) {
    (0..time.as_millis() / 100).for_each(|_| cluster.jump_time(Duration::from_millis(100)));
}

/// Returns the number of key hints on n1, after checking it against the disk.
#[track_caller]
fn pending(cluster: &TestCluster) -> usize {
    let rows = cluster.nodes[0].disk.hint_rows().iter().filter(|(row, _)| !row.is_hint()).count();
    assert_eq!(shard(cluster, 0).key_hint_count(), rows as u64);
    rows
}

fn total(cluster: &TestCluster, counter: fn(&Counters) -> u64) -> u64 {
    (0..3).map(|at| counter(shard(cluster, at).counters())).sum()
}

/// Crashes n3, and writes `count` sort keys of one key through n1.
fn miss_writes(cluster: &mut TestCluster, count: u128) -> Vec<Address> {
    cluster.crash(2);
    let write = |id: u128| {
        let address = Address::new("t".into(), "wide".into(), id.to_string().into()).unwrap();
        put(cluster, 0, &address, id, "value");
        address
    };
    (1..=count).map(write).collect()
}

/// Runs the cluster for `steps` of 100 ms. In each, only `per_step` frames of the given kinds are delivered.
fn run_slowly(cluster: &mut TestCluster, kinds: &[Kind], per_step: usize, steps: usize) {
    for _ in 0..steps {
        cluster.advance(Duration::from_millis(100));
        let (mut held, mut seen) = (Vec::new(), 0);
        while let Some(packet) = cluster.network.pop_front() {
            let is_slow = kinds.contains(&packet.frame.kind().unwrap());
            seen += usize::from(is_slow);
            if is_slow && seen > per_step { held.push(packet) } else { cluster.deliver(packet) }
        }
        cluster.network.extend(held);
    }
}

#[test]
fn every_way_of_missing_a_write_is_repaired_without_an_exchange() {
    for way in ["down", "send failed", "link lost", "timeout", "refused", "not missed"] {
        let (mut cluster, key) = (with_key_hints(), address("k"));
        let set_level = |cluster: &mut TestCluster, level| {
            cluster.shard_mut(2).set_disk_level(level, DiskSpace::default());
        };
        match way {
            "down" => cluster.set_peer_up(0, 2, false),
            "refused" => set_level(&mut cluster, DiskLevel::Emergency),
            _ => {}
        }
        let is_lost = !matches!(way, "refused" | "not missed");
        cluster.drop_filter =
            Box::new(move |packet| is_lost && packet.to == 2 || packet.frame.kind() == Some(Kind::Compare));
        let id = cluster.send_put(0, &put_request(&key, 1, &"v".repeat(1_000), &Bytes::new()));
        let merge =
            cluster.network.iter().find(|packet| packet.frame.kind() == Some(Kind::Merge)).unwrap().frame.header;
        cluster.wait_response(id).unwrap_put();
        match way {
            "send failed" => {
                let node = &mut cluster.nodes[0];
                let shard = node.shard.as_mut().unwrap();
                shard.handle_send_failed(cluster.now, PeerIndex::new(2), merge.correlation, &mut node.disk);
            }
            "link lost" => cluster.set_peer_up(0, 2, false),
            _ => {}
        }
        run_for(&mut cluster, Duration::from_secs(10));
        let missed = way != "not missed";
        assert_eq!((pending(&cluster), cluster.stored_item(2, &key).is_empty()), (missed.into(), missed), "{way}");

        cluster.drop_filter = Box::new(|packet| packet.frame.kind() == Some(Kind::Compare));
        set_level(&mut cluster, DiskLevel::Normal);
        cluster.set_peer_up(0, 2, true);
        run_exchanges(&mut cluster);
        assert_converged(&cluster, &[key]);
        assert_eq!(
            (pending(&cluster), total(&cluster, |counters| counters.key_hints_stored)),
            (0, missed.into()),
            "{way}"
        );
    }
}

#[test]
fn key_hints_are_deduplicated_across_restarts_and_never_count_toward_w() {
    let mut cluster = with_key_hints();
    let keys = miss_writes(&mut cluster, 3);
    cluster.restart(0);
    cluster.put(0, &put_request(&keys[0], 9, "again", &Bytes::new()).strict(3)).unwrap_failure();
    assert_eq!((pending(&cluster), shard(&cluster, 0).hint_usage()), (3, (0, 0)));
    cluster.boot(2, false);
    run_exchanges(&mut cluster);
    assert_converged(&cluster, &keys);
    assert_eq!(
        (total(&cluster, |counters| counters.key_hints_delivered), total(&cluster, |counters| counters.differences)),
        (3, 0)
    );
}

#[test]
fn burst_of_missed_writes_does_not_flood_the_read_queue() {
    let mut cluster = with_key_hints();
    drop_merges_to(&mut cluster, 2);
    for id in 0..90 {
        put(&mut cluster, 0, &address(&(id / 2).to_string()), id + 1, "value");
    }
    cluster.nodes[0].disk.slow = true;
    cluster.crash(2);
    for reads in [32, 13, 0] {
        assert_eq!(cluster.nodes[0].disk.pending_reads.len(), reads);
        cluster.complete_disk_reads(0);
    }
    assert_eq!(pending(&cluster), 45);
}

#[test]
fn write_missed_during_a_delivery_keeps_its_key_hint() {
    let mut cluster = with_key_hints();
    let keys = miss_writes(&mut cluster, 1);
    cluster.boot(2, false);
    run_slowly(&mut cluster, &[Kind::MergeReply], 0, 2);
    let ack = cluster.network.pop_front().unwrap();
    cluster.shard_mut(2).set_disk_level(DiskLevel::Emergency, DiskSpace::default());
    put(&mut cluster, 0, &keys[0], 2, &"v".repeat(1_000));
    cluster.deliver(ack);
    assert_eq!(pending(&cluster), 1);
}

#[test]
fn anti_entropy_repairs_the_writes_beyond_the_hint_limit() {
    let mut cluster = with_key_hints();
    let keys = miss_writes(&mut cluster, 100);
    let kept = pending(&cluster);
    assert!((40..70).contains(&kept), "{kept}");
    assert_eq!(shard(&cluster, 0).counters().key_hints_dropped, 100 - kept as u64);
    cluster.boot(2, false);
    run_exchanges(&mut cluster);
    assert_converged(&cluster, &keys);
}

#[test]
fn key_hint_neither_delays_nor_undoes_a_purge() {
    let (mut cluster, key) = (with_key_hints(), address("k"));
    cluster.nodes[0].disk.hold_hint_reads = true;
    cluster.crash(2);
    let token = cluster.put(0, &put_request(&key, 1, "value", &Bytes::new())).unwrap_put().token;
    cluster.boot(2, false);
    cluster.put(1, &delete_request(&key, 2, &token)).unwrap_put();
    cluster.purge();
    assert_eq!(pending(&cluster), 1);
    cluster.nodes[0].disk.hold_hint_reads = false;
    run_exchanges(&mut cluster);
    assert_eq!(pending(&cluster), 0);
    assert!((0..3).all(|at| cluster.stored_item(at, &key).is_empty()));
}

#[test]
fn key_hints_for_a_former_owner_are_discarded() {
    let mut cluster = three_owners_of(4);
    cluster.crash(3);
    let keys = miss_writes(&mut cluster, 3);
    assert_eq!(pending(&cluster), 3);
    cluster.boot(2, false);
    cluster.boot(3, false);
    cluster.nodes[0].disk.hold_hint_reads = true;
    rebalance_to(&mut cluster, &[0, 1, 3]);
    cluster.nodes[0].disk.hold_hint_reads = false;
    run_exchanges(&mut cluster);
    assert_eq!((pending(&cluster), shard(&cluster, 0).counters().key_hints_dropped), (0, 3));
    assert!(keys.iter().all(|key| !cluster.stored_item(3, key).is_empty()));
}

/// n2 has no key hints, and reaches n3 a second before n1 does.
#[test]
fn no_exchange_repeats_the_work_of_a_slow_delivery() {
    let mut cluster = with_key_hints();
    cluster.nodes[0].shard.as_mut().unwrap().env.config.hint_bytes_max = u64::MAX;
    let keys = miss_writes(&mut cluster, 1_500);
    cluster.boot(2, false);
    cluster.set_peer_up(0, 2, false);
    run_for(&mut cluster, Duration::from_secs(1));
    cluster.set_peer_up(0, 2, true);
    run_slowly(&mut cluster, &[Kind::Merge], 20, 100);
    assert_converged(&cluster, &keys);
    assert_eq!(
        (total(&cluster, |counters| counters.key_hints_delivered), total(&cluster, |counters| counters.differences)),
        (1_500, 0)
    );
    assert!(shard(&cluster, 1).counters().exchanges_deferred > 0);
}

#[test]
fn large_exchange_defers_the_other_exchanges_of_its_partition() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let keys = miss_writes(&mut cluster, 1_000);
    cluster.boot(2, false);
    cluster.set_peer_up(1, 2, false);
    while total(&cluster, |counters| counters.differences) < 300 {
        run_slowly(&mut cluster, &[Kind::Merge, Kind::Read], 10, 1);
    }
    cluster.set_peer_up(1, 2, true);
    run_slowly(&mut cluster, &[Kind::Merge, Kind::Read], 10, 400);
    assert_converged(&cluster, &keys);
    assert_eq!(shard(&cluster, 1).counters().differences, 0);
}

#[test]
fn endless_bulk_repair_delays_exchanges_for_a_bounded_time_and_verification_not_at_all() {
    for unverified in [false, true] {
        let mut cluster = three_synced_nodes(Durability::Os);
        let key = address("k");
        put(&mut cluster, 0, &key, 1, "old");
        drop_merges_to(&mut cluster, 2);
        put(&mut cluster, 0, &key, 2, "new");
        cluster.crash(2);
        heal_network(&mut cluster);
        cluster.boot(2, unverified);
        let (partition, start) = (locate(&cluster, &key).0, cluster.now.instant);
        let expected = if unverified { Duration::ZERO } else { DEFERRAL_MAX };
        while cluster.stored_item(2, &key) != cluster.stored_item(0, &key) {
            assert!(cluster.now.instant.since(start) < expected + Duration::from_secs(5));
            cluster.nodes[2].shard.as_mut().unwrap().env.bulk_repairs.mark_active(cluster.now.instant, partition);
            cluster.jump_time(Duration::from_millis(250));
        }
        assert!(cluster.now.instant.since(start) >= expected);
    }
}

#[test]
fn key_hints_that_the_storage_has_discarded_are_no_longer_counted() {
    let mut cluster = with_key_hints();
    miss_writes(&mut cluster, 3);
    run_for(&mut cluster, Duration::from_secs(5));
    assert_eq!(pending(&cluster), 3);
    let (row, _) = cluster.nodes[0].disk.hint_rows().remove(1);
    cluster.nodes[0].disk.items.retain(|(_, key), _| key != row.as_bytes());
    cluster.boot(2, false);
    run_for(&mut cluster, Duration::from_secs(10));
    assert_eq!(pending(&cluster), 0);
}
