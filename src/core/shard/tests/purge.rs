//! Tests of I8 (deletes are permanent). The tests of the disk fence, admission and the quiet period are in `backups`.

use quorate_protocol::purge::PurgeBlocker;

use super::merkle::checkpoint_key;
use super::*;

pub(super) fn is_stored(cluster: &TestCluster, at: usize, address: &Address) -> bool {
    cluster.nodes[at].disk.items.contains_key(&locate(cluster, address))
}

/// Returns the address of another item in the same partition as `of`.
fn key_in_same_partition(cluster: &TestCluster, of: &Address) -> Address {
    let shares_partition = |other: &Address| locate(cluster, other).0 == locate(cluster, of).0;
    (0..1_000)
        .map(|at| address(&format!("other-{at}")))
        .find(shares_partition)
        .expect("one of 1,000 keys must share the partition")
}

/// Writes to all owners through node 0, and returns a copy of the frame to node 2.
pub(super) fn write_and_capture(cluster: &mut TestCluster, request: &PutRequest) -> Packet {
    let request_id = cluster.send_put(0, request);
    let late = run_until_packet(cluster, Kind::Merge, 2);
    cluster.finish(request_id).unwrap_put();
    late
}

/// Notifies a node that all its peer links are up, or that all are down.
fn set_links(cluster: &mut TestCluster, at: usize, up: bool) {
    (0..cluster.nodes.len()).filter(|peer| *peer != at).for_each(|peer| cluster.set_peer_up(at, peer, up));
}

/// Removes a record, its index row and the tree checkpoint, and restarts the node, which then has no trace of the loss.
pub(super) fn lose_record(cluster: &mut TestCluster, at: usize, address: &Address) {
    let location = locate(cluster, address);
    cluster.nodes[at].disk.items.remove(&location).unwrap();
    let row = super::scrub::locate_row(cluster, address);
    cluster.nodes[at].disk.items.remove(&row).unwrap();
    cluster.nodes[at].disk.items.remove(&checkpoint_key(location.0));
    cluster.restart(at);
}

/// Heals the network, lets the replicas converge and returns whether a deleted item has a value again.
pub(super) fn is_resurrected(cluster: &mut TestCluster, address: &Address) -> bool {
    heal_network(cluster);
    run_exchanges(cluster);
    !cluster.get(0, address, 2).unwrap_get().versions.is_empty()
}

/// Returns three nodes that all have a value, and a copy of the frame that took it to node 2.
pub(super) fn with_value() -> (TestCluster, Address, Packet) {
    let mut cluster = three_synced_nodes(Durability::Sync);
    let k = address("k");
    let late = write_and_capture(&mut cluster, &put_request(&k, 1, "old", &Bytes::new()));
    (cluster, k, late)
}

/// Returns five nodes with a deleted item, whose value the first fallback has in a hint that it cannot list.
fn with_stuck_hint() -> KeyFixture {
    let mut fixture = five_nodes();
    let KeyFixture { cluster, k, owners, fallbacks } = &mut fixture;
    cluster.crash(owners[0]);
    cluster.put(owners[1], &sloppy_put(k, 1, "old", &Bytes::new())).unwrap_put();
    cluster.nodes[fallbacks[0]].disk.hold_hint_reads = true;
    cluster.boot(owners[0], false);
    delete(cluster, owners[1], k, 2);
    assert_eq!(hint_count(cluster), 1);
    fixture
}

/// Drops the hint deliveries of a node that `is_dropped` selects.
fn drop_deliveries(cluster: &mut TestCluster, from: usize, is_dropped: impl Fn(&Siblings) -> bool + 'static) {
    cluster.drop_filter = Box::new(move |packet| {
        let item = || Siblings::decode(&MergeRequest::decode(packet.frame.body.clone()).unwrap().record).unwrap();
        packet.from == from && packet.frame.kind() == Some(Kind::Merge) && is_dropped(&item())
    });
}

#[test]
fn deleted_item_is_purged_by_all_owners_even_after_a_restart() {
    for restarts in [false, true] {
        let (mut cluster, k, _) = with_value();
        delete(&mut cluster, 1, &k, 2);
        if restarts {
            (0..3).for_each(|at| cluster.restart(at));
        }
        cluster.purge();
        assert_nothing_stored(&cluster);
        assert!((0..3).all(|at| counters(&cluster, at).tombstones_purged == 1));
        assert_converged(&cluster, &[k]);
    }
}

#[test]
fn floor_keeps_a_tombstone_from_a_slow_clock_above_the_horizon() {
    for bug in [None, Some(InjectedBug::StampBelowCut)] {
        let (mut cluster, k, _) = with_value();
        cluster.purge();
        cluster.inject_bug(bug);
        shift_sampled_clocks(&mut cluster, -4);
        drop_merges_to(&mut cluster, 2);
        delete(&mut cluster, 0, &k, 2);
        assert_eq!(is_resurrected(&mut cluster, &k), bug.is_some());
    }
}

#[test]
fn repair_rule_waits_for_an_owner_that_missed_the_delete() {
    for bug in [None, Some(InjectedBug::ReportUnrepaired)] {
        let (mut cluster, k, _) = with_value();
        cluster.inject_bug(bug);
        isolate(&mut cluster, 2);
        delete(&mut cluster, 0, &k, 2);
        assert_eq!(cluster.try_purge(), bug.is_some());
        assert_eq!(is_resurrected(&mut cluster, &k), bug.is_some());
    }
}

#[test]
fn drain_rule_waits_for_a_hint_with_the_deleted_value() {
    for bug in [None, Some(InjectedBug::ReportUndrained)] {
        let KeyFixture { mut cluster, k, fallbacks, .. } = with_stuck_hint();
        cluster.inject_bug(bug);
        assert_eq!(cluster.try_purge(), bug.is_some());
        assert_eq!(shard(&cluster, fallbacks[0]).purge_progress().blocker == Some(PurgeBlocker::Hints), bug.is_none());
        cluster.nodes[fallbacks[0]].disk.hold_hint_reads = false;
        assert_eq!(is_resurrected(&mut cluster, &k), bug.is_some());
        cluster.purge();
    }
}

/// In every epoch, a retry at the fallback rewrites the hinted value, and only the previous copy is delivered.
#[test]
fn hint_age_is_kept_when_a_hint_is_copied() {
    for bug in [None, Some(InjectedBug::ResetHintEpoch)] {
        let KeyFixture { mut cluster, k, owners, fallbacks } = with_stuck_hint();
        let fallback = fallbacks[0];
        cluster.inject_bug(bug);
        let deleted_at = cluster.stored_item(owners[0], &k).hlc();
        while cluster.next_epoch() && cluster.purge_state().horizon <= deleted_at {
            let now = Hlc::at(cluster.now.wall_time);
            set_links(&mut cluster, fallback, false);
            cluster.repeat(fallback, &put_request(&k, 1, "old", &Bytes::new()).sloppy(1)).unwrap_put();
            drop_deliveries(&mut cluster, fallback, move |item| {
                item.receipts().entries().iter().any(|receipt| receipt.stamp >= now)
            });
            cluster.nodes[fallback].disk.hold_hint_reads = false;
            set_links(&mut cluster, fallback, true);
        }
        cluster.jump_time(Duration::ZERO);
        assert_eq!(is_resurrected(&mut cluster, &k), bug.is_some());
    }
}

#[test]
fn frame_fence_rejects_a_deleted_value_that_arrives_after_the_purge() {
    for bug in [None, Some(InjectedBug::AcceptOldFrames)] {
        let (mut cluster, k, late) = with_value();
        cluster.inject_bug(bug);
        delete(&mut cluster, 0, &k, 2);
        cluster.purge();
        cluster.deliver(late);
        assert_eq!(counters(&cluster, 2).frames_fenced, u64::from(bug.is_none()));
        assert_eq!(is_resurrected(&mut cluster, &k), bug.is_some());
    }
}

#[test]
fn epoch_is_not_reported_before_an_fsync() {
    for durability in [Durability::Sync, Durability::Os] {
        let mut cluster = three_synced_nodes(durability);
        assert!(cluster.next_epoch());
        cluster.nodes[2].hold_fsync = true;
        assert!(!cluster.next_epoch());
        cluster.fsync(2);
        assert!(cluster.next_epoch());
    }
}

/// The fallback always has an undelivered hint for the key, but never an old one for long.
#[test]
fn hints_for_a_hot_key_do_not_stop_the_epochs() {
    let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
    for id in 1..5 {
        drop_deliveries(&mut cluster, fallbacks[0], move |item| item.versions_of(WriteId::new(id)).next().is_some());
        cluster.set_peer_up(owners[0], owners[2], false);
        cluster.put(owners[0], &sloppy_put(&k, id, "v", &Bytes::new())).unwrap_put();
        cluster.set_peer_up(owners[0], owners[2], true);
        assert!(cluster.next_epoch());
        assert_eq!(hint_count(&cluster), 1);
    }
}

/// An owner may have the deleted value, and any other member may have it in a hint.
#[test]
fn unreachable_member_blocks_purging_indefinitely() {
    for is_owner in [true, false] {
        let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
        let absent = if is_owner { owners[2] } else { fallbacks[0] };
        put(&mut cluster, owners[0], &k, 1, "v");
        cluster.crash(absent);
        delete(&mut cluster, owners[0], &k, 2);
        cluster.jump_time(Duration::from_secs(30 * 24 * 3_600));
        assert!(!cluster.try_purge() && is_stored(&cluster, owners[0], &k));
        cluster.boot(absent, false);
        cluster.purge();
        assert_nothing_stored(&cluster);
    }
}

#[test]
fn unverified_owner_blocks_purging() {
    let (mut cluster, k, _) = with_value();
    cluster.drop_filter = Box::new(|packet| packet.from == 2 && packet.frame.kind() == Some(Kind::Compare));
    cluster.swap_disk(2, cluster.nodes[2].disk.clone());
    delete(&mut cluster, 0, &k, 2);
    assert!(!cluster.try_purge());
    assert_eq!(shard(&cluster, 2).purge_progress().blocker, Some(PurgeBlocker::Unverified));
    heal_network(&mut cluster);
    cluster.purge();
    assert_nothing_stored(&cluster);
}

/// One write is lost with its coordinator's record, so no owner ever sees its dot. The tombstones fill more than one
/// page of the index.
#[test]
fn purging_catches_up_after_an_outage_with_many_deletes() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    isolate(&mut cluster, 0);
    cluster.put(0, &put_request(&k, 1, "lost", &Bytes::new())).unwrap_failure();
    heal_network(&mut cluster);
    cluster.crash(2);
    for id in 0..1_100 {
        let item = Address::new("t".into(), "k".into(), id.to_string().into()).unwrap();
        let token = cluster.put(0, &put_request(&item, 2 * id, "v", &Bytes::new())).unwrap_put().token;
        cluster.put(0, &delete_request(&item, 2 * id + 1, &token)).unwrap_put();
    }
    lose_record(&mut cluster, 0, &k);
    cluster.boot(2, false);
    cluster.purge();
    assert_nothing_stored(&cluster);
}

#[test]
fn unreadable_tombstone_does_not_block_repair_and_is_purged_later() {
    let (mut cluster, k, _) = with_value();
    delete(&mut cluster, 1, &k, 2);
    cluster.nodes[2].disk.failing_keys = vec![cluster.item_key(&k)];
    cluster.purge();
    let other = key_in_same_partition(&cluster, &k);
    drop_merges_to(&mut cluster, 2);
    put(&mut cluster, 0, &other, 3, "missed");
    run_exchanges(&mut cluster);
    assert!(is_stored(&cluster, 2, &k) && is_stored(&cluster, 2, &other));
    cluster.nodes[2].disk.failing_keys.clear();
    run_exchanges(&mut cluster);
    assert!(!is_stored(&cluster, 2, &k));
    assert_converged(&cluster, &[k]);
}

/// One owner has not purged the tombstone yet, a copy of it is in transit, and the clocks have been set back.
#[test]
fn leftover_tombstone_does_not_delete_a_value_written_after_the_purge() {
    for (table, with_context) in [("t", false), ("t", true), ("latest", false), ("latest", true)] {
        let mut cluster = three_synced_nodes(Durability::Os).without_offers();
        let k = table_address(table, "k");
        let token = cluster.put(0, &put_request(&k, 1, "old", &Bytes::new())).unwrap_put().token;
        let late = write_and_capture(&mut cluster, &delete_request(&k, 2, &token));
        let token = if with_context { cluster.get(0, &k, 2).unwrap_get().token } else { Bytes::new() };
        cluster.nodes[2].disk.failing_keys = vec![cluster.item_key(&k)];
        cluster.purge();
        cluster.nodes[2].disk.failing_keys.clear();
        assert!(!is_stored(&cluster, 0, &k) && is_stored(&cluster, 2, &k));
        shift_sampled_clocks(&mut cluster, -4);
        cluster.put(0, &put_request(&k, 3, "new", &token)).unwrap_put();
        assert_eq!(counters(&cluster, 0).fetches, 0);
        cluster.deliver(late);
        run_exchanges(&mut cluster);
        assert_values(&mut cluster, &k, &["new"]);
        assert_converged(&cluster, &[k]);
    }
}

#[test]
fn write_that_races_with_the_purge_of_its_key_survives() {
    let (mut cluster, k, _) = with_value();
    delete(&mut cluster, 0, &k, 2);
    cluster.nodes[2].disk.slow = true;
    cluster.purge();
    assert!(!cluster.nodes[2].disk.pending_reads.is_empty(), "the purger is reading the tombstone");
    put(&mut cluster, 0, &k, 3, "new");
    cluster.nodes[2].disk.slow = false;
    cluster.complete_disk_reads(2);
    assert_eq!(values(&cluster.get(2, &k, 1).unwrap_get()), ["new"]);
}

#[test]
fn silently_lost_record_is_restored_and_not_treated_as_deleted() {
    for (nodes, scrubs) in [(2, false), (2, true), (3, false), (3, true)] {
        let (mut cluster, k) = (TestCluster::new(nodes.into(), nodes, Durability::Os), address("k"));
        put(&mut cluster, 0, &k, 1, "v");
        cluster.purge();
        if scrubs {
            let location = locate(&cluster, &k);
            cluster.nodes[0].disk.items.remove(&location);
            cluster.nodes[0].shard.as_mut().unwrap().scrub(cluster.now);
        } else {
            lose_record(&mut cluster, 0, &k);
        }
        run_exchanges(&mut cluster);
        assert_eq!(cluster.nodes[0].disk.cache_invalidations, u64::from(scrubs));
        assert!((0..nodes.into()).all(|at| is_stored(&cluster, at, &k)));
        assert_values(&mut cluster, &k, &["v"]);
    }
}

#[test]
fn write_over_an_older_copy_of_a_lost_record_does_not_cover_the_lost_value() {
    let (mut cluster, k, _) = with_value();
    drop_merges_to(&mut cluster, 2);
    put(&mut cluster, 0, &k, 2, "lost");
    let location = locate(&cluster, &k);
    cluster.nodes[0].disk.items.remove(&location);
    // A read repairs node 0 from the owner that missed the second write.
    isolate(&mut cluster, 1);
    assert_eq!(values(&cluster.get(0, &k, 2).unwrap_get()), ["old"]);
    heal_network(&mut cluster);
    let token = cluster.put(0, &put_request(&k, 3, "new", &Bytes::new())).unwrap_put().token;
    cluster.put(0, &delete_request(&k, 4, &token)).unwrap_put();
    assert_eq!(values(&cluster.get(1, &k, 3).unwrap_get()), ["lost", "old"]);
}

#[test]
fn write_time_that_the_cut_put_into_the_future_can_be_imported() {
    let (mut cluster, k, _) = with_value();
    shift_sampled_clocks(&mut cluster, 4);
    cluster.purge();
    shift_sampled_clocks(&mut cluster, -4);
    put(&mut cluster, 0, &k, 2, "new");
    let preserved_time = Some(cluster.stored_item(0, &k).hlc());
    cluster.put(0, &PutRequest { preserved_time, ..put_request(&k, 3, "imported", &Bytes::new()) }).unwrap_put();
}

#[test]
fn write_over_a_silently_lost_record_does_not_cover_the_lost_value() {
    let (mut cluster, k, _) = with_value();
    let location = locate(&cluster, &k);
    cluster.nodes[0].disk.items.remove(&location);
    let token = cluster.put(0, &put_request(&k, 2, "new", &Bytes::new())).unwrap_put().token;
    cluster.put(0, &delete_request(&k, 3, &token)).unwrap_put();
    assert_values(&mut cluster, &k, &["old"]);
}

#[test]
fn silently_lost_tombstone_is_restored_from_the_other_owners() {
    let (mut cluster, k, late) = with_value();
    delete(&mut cluster, 0, &k, 2);
    lose_record(&mut cluster, 2, &k);
    run_exchanges(&mut cluster);
    assert!((0..3).all(|at| is_stored(&cluster, at, &k)));
    cluster.deliver(late);
    assert!(!is_resurrected(&mut cluster, &k));
}

#[test]
fn corruption_of_another_item_does_not_let_a_late_frame_undo_a_delete() {
    for (corrupt, purges) in [(2..3, false), (2..3, true), (1..3, false), (1..3, true)] {
        let (mut cluster, k, late) = with_value();
        let other = key_in_same_partition(&cluster, &k);
        delete(&mut cluster, 0, &k, 2);
        put(&mut cluster, 0, &other, 3, "v");
        if purges {
            cluster.purge();
        }
        for at in corrupt.clone() {
            corrupt_record(&mut cluster, at, &other);
        }
        cluster.get(2, &other, 2);
        if corrupt.len() > 1 {
            run_exchanges(&mut cluster);
            accept_losses(&mut cluster);
        }
        for to in corrupt {
            assert_eq!(counters(&cluster, to).corrupt_items_repaired, 1);
            cluster.deliver(Packet { to, ..late.clone() });
        }
        assert!(sloppy_get(&mut cluster, 2, &k).unwrap_get().versions.is_empty());
        assert!(!is_resurrected(&mut cluster, &k));
    }
}

/// The repaired record has the actor's first write and lacks its second, which is still in transit to another owner.
#[test]
fn write_after_a_repair_does_not_cover_a_sibling_that_the_corrupt_record_had() {
    for bug in [None, Some(InjectedBug::KeepActorAfterRecordLoss)] {
        let (mut cluster, k, _) = with_value();
        cluster.inject_bug(bug);
        cluster.send_put(0, &put_request(&k, 2, "unseen", &Bytes::new()));
        let late = std::mem::take(&mut cluster.network);
        corrupt_record(&mut cluster, 0, &k);
        let token = cluster.get(0, &k, 2).unwrap_get().token;
        let token = cluster.put(0, &put_request(&k, 3, "new", &token)).unwrap_put().token;
        cluster.network.extend(late);
        cluster.put(0, &delete_request(&k, 4, &token)).unwrap_put();
        assert_values(&mut cluster, &k, if bug.is_some() { &[] } else { &["unseen"] });
    }
}

/// The context names the second of two siblings from one actor. Its vector entry would also cover the first.
#[test]
fn fallback_rejects_an_old_context_that_it_cannot_check() {
    let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
    put(&mut cluster, owners[0], &k, 1, "unseen");
    let token = cluster.put(owners[0], &put_request(&k, 2, "mine", &Bytes::new())).unwrap_put().token;
    cluster.purge();
    let request = put_request(&k, 3, "new", &token).sloppy(1);
    set_links(&mut cluster, fallbacks[0], false);
    assert_eq!(cluster.put(fallbacks[0], &request).unwrap_failure().code, FailureCode::QuorumNotMet);
    set_links(&mut cluster, fallbacks[0], true);
    cluster.put(fallbacks[0], &request).unwrap_put();
    run_handoff(&mut cluster);
    assert_values(&mut cluster, &k, &["new", "unseen"]);
}

/// The coordinator does not know the client's previous write, either because it was purged or because the record is
/// lost.
#[test]
fn old_context_replaces_its_own_write_on_an_owner_without_the_record() {
    for is_lost in [false, true] {
        let (mut cluster, k, _) = with_value();
        let token = cluster.put(0, &put_request(&k, 2, "mine", &Bytes::new())).unwrap_put().token;
        if !is_lost {
            delete(&mut cluster, 0, &k, 3);
        }
        cluster.purge();
        if is_lost {
            lose_record(&mut cluster, 0, &k);
        }
        cluster.put(0, &put_request(&k, 4, "new", &token)).unwrap_put();
        assert_values(&mut cluster, &k, if is_lost { &["new", "old"] } else { &["new"] });
    }
}

#[test]
fn i15_recovered_tree_includes_purges() {
    let (mut cluster, k, _) = with_value();
    delete(&mut cluster, 0, &k, 2);
    run_exchanges(&mut cluster);
    cluster.restart(2);
    let usage = shard(&cluster, 2).usage();
    assert_eq!((usage.items, usage.live_items), (1, 0));
    cluster.purge();
    cluster.restart(2);
    let tree = shard(&cluster, 2).tree(locate(&cluster, &k).0).unwrap();
    assert_eq!((tree.root(), tree.usage().tables().len()), (0, 0));
    run_exchanges(&mut cluster);
    assert!((0..3).all(|at| counters(&cluster, at).corruptions_detected == 0));
    assert_converged(&cluster, &[k]);
}
