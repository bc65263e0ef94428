//! Tests of nodes that become owners: they must have all data before they count toward quorums, and must not
//! reintroduce deleted values.

use quorate_protocol::ring::TableSettings;
use quorate_protocol::version::ConflictPolicy;

use super::*;

/// Regression test: an item that did not fit on the disk was treated as corrupt, and after 15 s the exchange counted as
/// complete.
#[test]
fn node_with_full_disk_does_not_become_owner() {
    let mut cluster = three_owners_of(4);
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, &"v".repeat(5_000), &Bytes::new())).unwrap_put();
    cluster.shard_mut(3).set_disk_level(DiskLevel::Emergency, DiskSpace::default());
    change_layout(&mut cluster, &[0, 1, 3]);
    (0..4).for_each(|_| run_handoff(&mut cluster));
    assert_eq!(owners(&cluster, 0, locate(&cluster, &k).0), [0, 1, 2]);
    cluster.shard_mut(3).set_disk_level(DiskLevel::Normal, DiskSpace::default());
    finish_rebalance(&mut cluster);
    assert!(!cluster.stored_item(3, &k).is_empty());
}

/// Runs the rebalance to completion and returns its duration.
fn time_to_rebalance(cluster: &mut TestCluster) -> Duration {
    let started = cluster.now.instant;
    finish_rebalance(cluster);
    cluster.now.instant.since(started)
}

/// Regression test for seed 9310022851. An exchange with an unverified owner does not count, and the next exchange used
/// to start up to 30 s later.
#[test]
fn move_resumes_soon_after_owner_is_verified() {
    let mut cluster = three_owners_of(4);
    cluster.drop_filter = Box::new(|packet| (packet.from, packet.to) == (0, 1));
    cluster.crash(0);
    cluster.boot(0, true);
    change_layout(&mut cluster, &[0, 1, 3]);
    run_handoff(&mut cluster);
    assert!(shard(&cluster, 0).is_unverified());
    cluster.drop_filter = Box::new(|_| false);
    cluster.set_peer_up(0, 1, false);
    cluster.set_peer_up(0, 1, true);
    let elapsed = time_to_rebalance(&mut cluster);
    assert!(elapsed < Duration::from_secs(8), "{elapsed:?}");
}

#[test]
fn pause_stops_partition_transfer_and_resume_continues_it() {
    let mut cluster = three_owners_of(4);
    let keys: Vec<_> = (0..40).map(|at| address(&format!("k{at}"))).collect();
    for (id, key) in (1..).zip(&keys) {
        cluster.put(0, &put_request(key, id, "v", &Bytes::new())).unwrap_put();
    }
    change_layout(&mut cluster, &[0, 1, 3]);
    for (paused, transferred) in [(true, 0), (false, 40)] {
        let layout = cluster.views[0].layout.with_pause(paused, "ann").unwrap();
        (0..4).for_each(|at| apply_layout(&mut cluster, at, &layout));
        run_handoff(&mut cluster);
        assert_eq!(shard(&cluster, 3).counters().transfer_received_items, transferred);
    }
}

/// Regression test for H9 (old owners hand over first): an exchange that a node had completed as a learner, before or
/// after the fsync, was counted as its final exchange as a leaving node.
#[test]
fn canceled_learner_runs_new_exchange_before_dropping_its_copy() {
    for hold_fsync in [false, true] {
        let (mut cluster, k) = (TestCluster::new(4, 3, Durability::Sync), address("k"));
        rebalance_to(&mut cluster, &[0, 1, 2]);
        cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
        let before = cluster.views[0].layout.clone();
        cluster.nodes[3].hold_fsync = hold_fsync;
        cluster.drop_filter = Box::new(|packet| packet.frame.kind() == Some(Kind::ReplicaConfig));
        change_layout(&mut cluster, &[0, 1, 3]);
        run_handoff(&mut cluster);
        cluster.drop_filter = Box::new(|packet| packet.from == 3);
        let undone = cluster.views[0].layout.revert_to(&before, "ann").unwrap();
        (0..4).for_each(|at| apply_layout(&mut cluster, at, &undone));
        cluster.nodes[3].hold_fsync = false;
        cluster.fsync(3);
        run_handoff(&mut cluster);
        assert!(!cluster.stored_item(3, &k).is_empty(), "fsync held: {hold_fsync}");
        cluster.drop_filter = Box::new(|_| false);
        finish_rebalance(&mut cluster);
        assert!(cluster.nodes[3].disk.partitions.is_empty());
    }
}

/// Makes n4 a learner and lets it finish the partition transfers, but drops its exchange requests.
fn transfer_to_learner(cluster: &mut TestCluster) {
    cluster.drop_filter = Box::new(|packet| packet.from == 3 && packet.frame.kind() == Some(Kind::Compare));
    change_layout(cluster, &[0, 1, 3]);
    run_handoff(cluster);
}

/// Deletes an item after the learner has copied it: H12 (moves hold back the horizon).
pub(super) fn delete_without_learner(cluster: &mut TestCluster, k: &Address) {
    transfer_to_learner(cluster);
    delete(cluster, 0, k, 99);
    assert!(!cluster.try_purge());
    assert!((0..3).all(|at| !cluster.stored_item(at, k).is_empty()) && !cluster.stored_item(3, k).is_deleted());
}

#[test]
fn move_holds_back_the_horizon_until_the_learner_has_the_delete() {
    let (mut cluster, k) = (three_owners_of(4), address("k"));
    cluster.put(0, &put_request(&k, 1, "deleted", &Bytes::new())).unwrap_put();
    delete_without_learner(&mut cluster, &k);
    cluster.drop_filter = Box::new(|_| false);
    cluster.nodes[3].disk.failing_keys = vec![cluster.item_key(&k)];
    assert!(!cluster.try_purge(), "the new owner cannot read its copy");
    cluster.nodes[3].disk.failing_keys.clear();
    finish_rebalance(&mut cluster);
    cluster.purge();
    assert!((0..4).all(|at| cluster.stored_item(at, &k).is_empty()));
}

#[test]
fn lww_write_deleted_under_siblings_policy_does_not_beat_later_write() {
    let (mut cluster, k) = (three_owners_of(4), table_address("latest", "k"));
    let set_policy = |cluster: &mut TestCluster, conflicts| {
        let (view, settings) = (cluster.views[0].clone(), TableSettings { conflicts, ..TableSettings::default() });
        let tables = view.tables().change(k.table(), Some(settings), "ann", cluster.now.wall_time).unwrap();
        let metadata = ClusterMetadata::new(view.registry.clone(), view.layout.clone()).unwrap().with_tables(tables);
        for at in 0..4 {
            cluster.views[at] = Arc::new(cluster.views[at].with_metadata(&metadata));
            apply_layout(cluster, at, &view.layout);
        }
    };
    cluster.put(0, &put_request(&k, 1, "deleted", &Bytes::new())).unwrap_put();
    transfer_to_learner(&mut cluster);
    set_policy(&mut cluster, ConflictPolicy::Siblings);
    delete(&mut cluster, 0, &k, 2);
    run_handoff(&mut cluster);
    set_policy(&mut cluster, ConflictPolicy::LastWriterWins);
    shift_sampled_clocks(&mut cluster, -4);
    cluster.put(1, &put_request(&k, 3, "new", &Bytes::new())).unwrap_put();
    cluster.drop_filter = Box::new(|_| false);
    finish_rebalance(&mut cluster);
    assert_eq!(values(&cluster.get(0, &k, 3).unwrap_get()), ["new"]);
}

#[test]
fn value_deleted_during_transfer_stays_deleted_with_old_owner_down() {
    let mut cluster = three_owners_of(4);
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "deleted", &Bytes::new())).unwrap_put();
    delete_without_learner(&mut cluster, &k);
    cluster.crash(2);
    cluster.drop_filter = Box::new(|_| false);
    finish_rebalance(&mut cluster);
    assert_eq!(owners(&cluster, 0, locate(&cluster, &k).0), [0, 1, 3]);
    assert!((0..4).all(|at| cluster.stored_item(at, &k).is_deleted()), "{:?}", cluster.stored_item(3, &k));
}

/// A client retries a write that was replaced long ago, at a node that was not an owner at the time.
#[test]
fn new_owner_recognizes_late_retry_of_replaced_or_deleted_write() {
    let latest = table_address("latest", "k");
    for (k, left) in
        [(address("k"), &["second"][..]), (latest.clone(), &["second"]), (address("k"), &[]), (latest, &[])]
    {
        let mut cluster = three_owners_of(4);
        let first = put_request(&k, 1, "first", &Bytes::new());
        let written = cluster.repeat(0, &first).unwrap_put();
        let next = left
            .first()
            .map_or(delete_request(&k, 2, &written.token), |value| put_request(&k, 2, value, &written.token));
        cluster.put(0, &next).unwrap_put();
        rebalance_to(&mut cluster, &[3, 1, 2]);
        assert_eq!(
            cluster.put(3, &first).unwrap_put().dot,
            written.dot,
            "the retry must return the original dot for {k:?}"
        );
        assert_eq!(values(&cluster.get(3, &k, 2).unwrap_get()), left);
    }
}

/// Each side of the network partition has exactly half of every replica set (N = 2 and N = 4). If half were enough,
/// each side would promote its own replica set.
#[test]
fn conflicting_layouts_in_evenly_split_cluster_lose_nothing() {
    for replicas in [2_u8, 4] {
        let (nodes, k) = (2 * u16::from(replicas), address("k"));
        let mut cluster = TestCluster::new(nodes, replicas, Durability::Os);
        rebalance_to(&mut cluster, &(0..nodes / 2).collect::<Vec<_>>());
        cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
        let all = 0..usize::from(nodes);
        let link = |cluster: &mut TestCluster, up| {
            for (a, b) in all.clone().flat_map(|a| all.clone().map(move |b| (a, b))).filter(|(a, b)| a % 2 != b % 2) {
                cluster.set_peer_up(a, b, up);
            }
        };
        link(&mut cluster, false);
        let layout_node =
            |at: u16| LayoutNode { node: NodeId::new(u128::from(at) + 1), zone: String::new(), weight: 1 };
        let of =
            |side| cluster.views[0].layout.next((side..nodes).step_by(2).map(layout_node).collect(), Vec::new(), "ann");
        let layouts = [of(0).unwrap(), of(1).unwrap()];
        all.clone().for_each(|at| apply_layout(&mut cluster, at, &layouts[at % 2]));
        (0..4).for_each(|_| run_handoff(&mut cluster));
        let partition = locate(&cluster, &k).0;
        assert_eq!(
            shard(&cluster, 0).replica_config(partition).current(),
            shard(&cluster, 1).replica_config(partition).current()
        );
        link(&mut cluster, true);
        let newest = layouts.iter().max_by_key(|layout| layout.id()).unwrap();
        all.clone().for_each(|at| apply_layout(&mut cluster, at, newest));
        finish_rebalance(&mut cluster);
        all.for_each(|at| assert_eq!(values(&cluster.get(at, &k, 2).unwrap_get()), ["v"], "at n{}", at + 1));
    }
}

/// H13 (moves rotate actors). The fallback's first write is in a hint for the former first owner, which the second
/// write does not read. With the same actor, the second dot would cover the first.
#[test]
fn fallback_write_after_move_does_not_cover_its_earlier_write() {
    let mut cluster = three_owners_of(7);
    let k = address("k");
    let alone = |cluster: &mut TestCluster, id, value| {
        (0..6).for_each(|other| cluster.set_peer_up(6, other, false));
        let written = cluster.put(6, &put_request(&k, id, value, &Bytes::new()).sloppy(1)).unwrap_put();
        (0..6).for_each(|other| cluster.set_peer_up(6, other, true));
        written
    };
    cluster.nodes[6].disk.hold_hint_reads = true;
    cluster.get(6, &k, 2).unwrap_get();
    let first = alone(&mut cluster, 1, "first");
    rebalance_to(&mut cluster, &[3, 4, 5]);
    // The fallback learns of the new owners when it forwards a request.
    let mut other_key = (0..99).map(|at| address(&format!("k{at}")));
    let other_key = other_key.find(|other| locate(&cluster, other).0 == locate(&cluster, &k).0).unwrap();
    cluster.get(6, &other_key, 2).unwrap_get();
    run_handoff(&mut cluster);
    assert_eq!(owners(&cluster, 6, locate(&cluster, &k).0), [3, 4, 5]);
    let second = alone(&mut cluster, 2, "second");
    assert_ne!(first.dot.actor(), second.dot.actor());
    cluster.put(3, &put_request(&k, 3, "third", &second.token)).unwrap_put();
    cluster.nodes[6].disk.hold_hint_reads = false;
    (0..2).for_each(|_| run_handoff(&mut cluster));
    assert_eq!(values(&cluster.get(3, &k, 2).unwrap_get()), ["first", "third"]);
}

#[test]
fn owner_uses_a_new_actor_after_a_move() {
    for bug in [None, Some(InjectedBug::KeepActorOnMove)] {
        let mut cluster = three_owners_of(4);
        let k = address("k");
        cluster.inject_bug(bug);
        let first = cluster.put(0, &put_request(&k, 1, "first", &Bytes::new())).unwrap_put();
        rebalance_to(&mut cluster, &[0, 1, 3]);
        let second = cluster.put(0, &put_request(&k, 2, "second", &first.token)).unwrap_put();
        assert_eq!(first.dot.actor() == second.dot.actor(), bug.is_some());
    }
}

/// A value that a strict read returns during a move must still exist after the pending replica set is promoted.
#[test]
fn strict_read_during_move_waits_for_write_back_to_pending_set() {
    for bug in [None, Some(InjectedBug::WriteBackCurrentSetOnly)] {
        let mut cluster = three_owners_of(6);
        let k = address("k");
        let stalls = joint_phase_exchanges(&cluster);
        cluster.drop_filter =
            Box::new(move |packet| stalls(packet) || packet.to > 2 && packet.frame.kind() == Some(Kind::Merge));
        change_layout(&mut cluster, &[3, 4, 5]);
        run_handoff(&mut cluster);
        assert_eq!(owners(&cluster, 0, locate(&cluster, &k).0), [0, 1, 2, 3, 4, 5]);
        cluster.inject_bug(bug);
        cluster.send_put(0, &put_request(&k, 1, "v", &Bytes::new()));
        cluster.deliver_all();
        let read = cluster.send_get(0, &k, 2);
        cluster.deliver_all();
        assert_eq!(
            cluster.responses.remove(&read).map(|response| values(&response.unwrap_get())).is_some(),
            bug.is_some()
        );
    }
}

/// Regression test: an owner did not send its versions of an item if it had no space to merge the peer's copy. The move
/// that would have freed its disk then waited for free space.
#[test]
fn owner_with_full_disk_still_sends_its_unique_versions() {
    let mut cluster = three_owners_of(4);
    let (k, large) = (address("k"), "y".repeat(5_000));
    cluster.drop_filter = Box::new(|packet| packet.from == 2 || packet.to == 2);
    cluster.put(2, &put_request(&k, 1, "x", &Bytes::new()).strict(1)).unwrap_put();
    cluster.put(0, &put_request(&k, 2, &large, &Bytes::new())).unwrap_put();
    let disks: Vec<_> = cluster.nodes.iter().map(|node| node.disk.clone()).collect();
    for is_down in [true, false] {
        let mut cluster = three_owners_of(4);
        (0..4).for_each(|at| cluster.crash(at));
        cluster.nodes.iter_mut().zip(&disks).for_each(|(node, disk)| node.disk = disk.clone());
        for at in [0, 1, 3] {
            cluster.boot(at, false);
        }
        change_layout(&mut cluster, &[0, 1, 3]);
        if is_down {
            finish_rebalance(&mut cluster);
            run_handoff(&mut cluster);
        }
        cluster.boot(2, false);
        cluster.shard_mut(2).set_disk_level(DiskLevel::Emergency, DiskSpace::default());
        finish_rebalance(&mut cluster);
        assert_eq!(cluster.stored_item(3, &k).versions().len(), 2, "down during the move: {is_down}");
    }
}

/// The leaving node keeps an item until the owner with the full disk has space to store it.
#[test]
fn full_owner_delays_only_the_node_that_leaves() {
    let (mut cluster, k) = (three_owners_of(4), address("k"));
    cluster.shard_mut(1).set_disk_level(DiskLevel::Emergency, DiskSpace::default());
    let large = cluster.put(0, &put_request(&k, 1, &"v".repeat(5_000), &Bytes::new())).unwrap_put();
    let partition = locate(&cluster, &k).0;
    change_layout(&mut cluster, &[0, 1, 3]);
    (0..3).for_each(|_| run_handoff(&mut cluster));
    assert_eq!(owners(&cluster, 0, partition), [0, 1, 3]);
    assert!(!cluster.stored_item(1, &k).knows(large.dot) && !cluster.stored_item(2, &k).is_empty());
    cluster.shard_mut(1).set_disk_level(DiskLevel::Normal, DiskSpace::default());
    finish_rebalance(&mut cluster);
    assert_eq!(cluster.stored_item(1, &k), cluster.stored_item(0, &k));
}

/// The node's disk predates the move. The node first learns of its pending ownership from a peer that missed the
/// promotion, and only later of the promotion itself.
#[test]
fn i4_owner_promoted_without_catching_up_is_unverified() {
    let mut cluster = three_owners_of(4);
    let (k, backup) = (address("k"), cluster.nodes[3].disk.clone());
    let partition = locate(&cluster, &k).0;
    cluster.drop_filter = joint_phase_exchanges(&cluster);
    change_layout(&mut cluster, &[0, 1, 3]);
    run_handoff(&mut cluster);
    cluster.crash(2);
    cluster.drop_filter = Box::new(|_| false);
    finish_rebalance(&mut cluster);
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    cluster.crash(3);
    cluster.nodes[3].disk = backup;
    cluster.drop_filter = Box::new(|packet| (packet.from < 2) != (packet.to < 2));
    (2..4).for_each(|at| cluster.boot(at, false));
    run_handoff(&mut cluster);
    assert_eq!(owners(&cluster, 3, partition), [0, 1, 2, 3]);
    cluster.drop_filter = Box::new(|packet| matches!(packet.frame.kind(), Some(Kind::CompareReply | Kind::PageReply)));
    (0..2).for_each(|_| run_handoff(&mut cluster));
    assert_eq!(owners(&cluster, 3, partition), [0, 1, 3]);
    assert!(cluster.stored_item(3, &k).is_empty() && shard(&cluster, 3).is_unverified());
    cluster.drop_filter = Box::new(|_| false);
    (0..2).for_each(|_| run_handoff(&mut cluster));
    assert!(!cluster.stored_item(3, &k).is_empty() && !shard(&cluster, 3).is_unverified());
}

/// Regression test: both the delivery and the redirection of a hint subtracted it from the hint count, so another hint
/// was overlooked.
#[test]
fn in_flight_hint_for_former_owner_is_counted_once() {
    let mut cluster = three_owners_of(4);
    let k = address("k");
    cluster.crash(2);
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new()).sloppy(3)).unwrap_put();
    cluster.boot(2, false);
    cluster.advance(Duration::from_millis(1));
    let mut delivered = None;
    while let Some(packet) = cluster.network.pop_front() {
        match packet.to == 3 && packet.frame.kind() == Some(Kind::MergeReply) {
            true => delivered = Some(packet),
            false => cluster.deliver(packet),
        }
    }
    cluster.nodes[3].disk.hold_hint_reads = true;
    change_layout(&mut cluster, &[0, 1, 3]);
    while owners(&cluster, 3, locate(&cluster, &k).0) != [0, 1, 3] {
        cluster.step(Duration::from_millis(50));
    }
    cluster.deliver(delivered.unwrap());
    assert_eq!(
        (hint_count(&cluster), shard(&cluster, 3).hint_usage().0),
        (1, 1),
        "the hint must still await redirection"
    );
    cluster.nodes[3].disk.hold_hint_reads = false;
    run_handoff(&mut cluster);
    assert_eq!((hint_count(&cluster), shard(&cluster, 3).hint_usage().0), (0, 0));
}

/// H7 (joining owners defer). A scan without a quorum reads a single copy, and the joining owner's copy lacks a write
/// that all current owners have.
#[test]
fn joining_owner_does_not_serve_clients_from_incomplete_copy() {
    for bug in [None, Some(InjectedBug::CoordinateWhileJoining)] {
        let (mut cluster, k) = (three_owners_of(4), address("k"));
        cluster.inject_bug(bug);
        let stalls = joint_phase_exchanges(&cluster);
        cluster.drop_filter = Box::new(|packet| packet.frame.kind() == Some(Kind::ReplicaConfig));
        change_layout(&mut cluster, &[0, 1, 3]);
        run_handoff(&mut cluster);
        cluster.put(0, &put_request(&k, 1, "v", &Bytes::new()).strict(3)).unwrap_put();
        cluster.drop_filter = Box::new(move |packet| stalls(packet) || packet.frame.kind() == Some(Kind::Diff));
        run_handoff(&mut cluster);
        let partition = locate(&cluster, &k).0;
        assert_eq!(owners(&cluster, 3, partition), [0, 1, 2, 3]);
        let scan = ScanRequest { partition, limit: 9, table: Bytes::new(), after: Bytes::new(), use_quorum: false };
        let scan = cluster.send_request(3, Kind::Scan, scan.to_body().into());
        assert_eq!(matches!(cluster.wait_response(scan), Response::Scan(page) if page.items.is_empty()), bug.is_some());
        assert_eq!(values(&cluster.get(3, &k, 2).unwrap_get()), ["v"]);
        assert_eq!(shard(&cluster, 3).counters().gets, u64::from(bug.is_some()));
    }
}

/// H7 (joining owners defer). The current owners are considered up, but no forwarded put reaches them.
#[test]
fn joining_owner_coordinates_only_sloppy_puts_when_owners_time_out() {
    let (mut cluster, k) = (three_owners_of(4), address("k"));
    let stalls = joint_phase_exchanges(&cluster);
    cluster.budget_ms = 2_000;
    cluster.drop_filter =
        Box::new(move |packet| stalls(packet) || matches!(packet.frame.kind(), Some(Kind::Put | Kind::Probe)));
    change_layout(&mut cluster, &[0, 1, 3]);
    run_handoff(&mut cluster);
    assert_eq!(owners(&cluster, 3, locate(&cluster, &k).0), [0, 1, 2, 3]);

    cluster.put(3, &put_request(&k, 1, "strict", &Bytes::new())).unwrap_failure();
    assert_eq!(shard(&cluster, 3).counters().puts, 0);
    cluster.put(3, &sloppy_put(&k, 2, "sloppy", &Bytes::new())).unwrap_put();
    assert_eq!(shard(&cluster, 3).counters().fallback_coordinations, 1);
    assert_eq!(values(&cluster.get(0, &k, 2).unwrap_get()), ["sloppy"]);
}
