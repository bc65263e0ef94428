//! Tests of orphaned hints, which cannot be delivered to their target. They must neither lose writes nor block purging.

use quorate_protocol::replica::HintId;
use quorate_protocol::wire::ReplicaConfigRequest;

use super::*;
use crate::OrphanReason;

/// Flips one bit in every hint that a node stores and returns the number of hints.
fn corrupt_hints(cluster: &mut TestCluster, at: usize) -> usize {
    let mut corrupt = 0;
    for ((_, key), record) in &mut cluster.nodes[at].disk.items {
        if key.first() == Some(&(KeyKind::Hint as u8)) {
            let mut bytes = record.to_vec();
            *bytes.last_mut().unwrap() ^= 1;
            *record = bytes.into();
            corrupt += 1;
        }
    }
    corrupt
}

/// Returns the number of corrupt hints that a node has quarantined.
fn quarantined_count(cluster: &TestCluster, at: usize) -> usize {
    let lost = KeyKind::QuarantinedHint as u8;
    cluster.nodes[at].disk.items.keys().filter(|(_, key)| key.first() == Some(&lost)).count()
}

fn is_purged(cluster: &TestCluster, owners: &[usize], address: &Address) -> bool {
    let key = cluster.item_key(address);
    owners.iter().all(|at| cluster.nodes[*at].disk.items.keys().all(|(_, stored)| *stored != key))
}

/// Regression test: hints that the storage had discarded were counted, and blocked purging, until a restart.
#[test]
fn hint_that_the_storage_has_discarded_does_not_block_purging() {
    let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
    cluster.crash(owners[2]);
    cluster.put(owners[0], &sloppy_put(&k, 1, "old", &Bytes::new())).unwrap_put();
    cluster.nodes[fallbacks[0]].disk.items.retain(|(_, key), _| key.first() != Some(&(KeyKind::Hint as u8)));
    cluster.boot(owners[2], false);
    (0..2).for_each(|_| run_exchanges(&mut cluster));
    assert_eq!(counters(&cluster, fallbacks[0]).hints_corrupt, 1);
    delete(&mut cluster, owners[0], &k, 2);
    cluster.purge();
    assert!(is_purged(&cluster, &owners, &k));
}

/// Regression test: a corrupt hint kept the tombstones of its partition on all disks forever.
#[test]
fn i8_corrupt_hint_is_quarantined_and_does_not_block_purging() {
    let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
    cluster.crash(owners[2]);
    cluster.put(owners[0], &sloppy_put(&k, 1, "old", &Bytes::new())).unwrap_put();
    let fallback = fallbacks[0];
    assert_eq!(corrupt_hints(&mut cluster, fallback), 1);
    cluster.boot(owners[2], false);
    (0..2).for_each(|_| run_exchanges(&mut cluster));
    assert_eq!(
        values(&cluster.get(owners[2], &k, 3).unwrap_get()),
        ["old"],
        "the other owners must repair the hint target"
    );
    assert_eq!((hint_count(&cluster), quarantined_count(&cluster, fallback)), (0, 1));
    assert_eq!(counters(&cluster, fallback).hints_corrupt, 1);
    let response = cluster.shard_mut(fallback).take_orphan_hints();
    let target = cluster.views[0].layout.nodes()[owners[2]];
    assert_eq!(
        response.iter().map(|orphan| (orphan.target, orphan.reason)).collect::<Vec<_>>(),
        [(target, OrphanReason::Corrupt)]
    );

    delete(&mut cluster, owners[0], &k, 2);
    cluster.purge();
    assert!(is_purged(&cluster, &owners, &k));
    assert_eq!(shard(&cluster, fallback).hint_usage(), (0, 0));
    // The quarantined hint is not counted after a restart either.
    cluster.restart(fallback);
    assert_eq!(shard(&cluster, fallback).hint_usage().0, 0);
}

/// I1 (dots are unique): a corrupt hint loses the record of the dots that the fallback issued, and those dots must not
/// be issued again.
#[test]
fn i1_fallback_with_corrupt_hint_does_not_reuse_dots() {
    let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
    cluster.crash_all(&owners);
    let first = cluster.put(fallbacks[0], &sloppy_put(&k, 1, "first", &Bytes::new())).unwrap_put();
    corrupt_hints(&mut cluster, fallbacks[0]);
    // The request that detects the corruption is rejected or forwarded. A later attempt finds no hint.
    let second = (0..3).find_map(|_| match cluster.put(fallbacks[0], &sloppy_put(&k, 2, "second", &Bytes::new())) {
        Response::Put(reply) => Some(reply),
        _ => None,
    });
    assert_ne!(first.dot.actor(), second.expect("the fallback must accept writes again").dot.actor());
    for at in &owners {
        cluster.boot(*at, false);
    }
    (0..3).for_each(|_| run_exchanges(&mut cluster));
    assert_eq!(
        values(&cluster.get(owners[0], &k, 3).unwrap_get()),
        ["first", "second"],
        "the other fallback must deliver the first write"
    );
}

/// I1 (dots are unique): a new version must not supersede a lost one that its hint no longer has.
#[test]
fn i1_fallback_rotates_its_actor_after_the_storage_has_discarded_hints() {
    let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
    cluster.crash_all(&owners);
    let put = |cluster: &mut TestCluster, id| {
        cluster.put(fallbacks[0], &sloppy_put(&k, id, "value", &Bytes::new())).unwrap_put().dot.actor()
    };
    let first = put(&mut cluster, 1);
    let with_first = cluster.nodes[fallbacks[0]].disk.items.clone();
    assert_eq!(put(&mut cluster, 2), first);
    // The hint is lost, and another node brings back only the first version.
    let disk = &mut cluster.nodes[fallbacks[0]].disk;
    disk.items = with_first;
    disk.has_lost_hints = true;
    assert_ne!(put(&mut cluster, 3), first);
}

/// Regression test for seed 4100001763. The hint target was not an owner when the read of orphaned hints started, but
/// was an owner again when it completed. The hint was redirected to its own target and then removed.
#[test]
fn hint_is_kept_if_target_becomes_owner_again() {
    let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
    let (target, fallback) = (owners[2], fallbacks[0]);
    cluster.crash(target);
    cluster.put(owners[0], &sloppy_put(&k, 1, "kept", &Bytes::new())).unwrap_put();
    assert_eq!(hint_count(&cluster), 1);
    cluster.drop_filter = Box::new(move |packet| {
        packet.frame.kind() == Some(Kind::Merge) && (packet.from, packet.to) == (fallback, target)
    });
    cluster.boot(target, false);
    let first = cluster.views[0].layout.clone();
    let others: Vec<u16> = (0..5).filter(|at| usize::from(*at) != target).collect();
    // Delay the read of the page of orphaned hints.
    cluster.nodes[fallback].disk.hold_hint_reads = true;
    rebalance_to(&mut cluster, &others);
    let back = cluster.views[0].layout.revert_to(&first, "ann").unwrap();
    (0..5).for_each(|at| apply_layout(&mut cluster, at, &back));
    finish_rebalance(&mut cluster);
    assert!(cluster.owners(locate(&cluster, &k).0).contains(&u16::try_from(target).unwrap()));
    cluster.nodes[fallback].disk.hold_hint_reads = false;
    cluster.run_turn(fallback);
    assert_eq!(hint_count(&cluster), 1, "the hint must be kept for its target");
}

/// While a page of orphaned hints is being read, the hint target temporarily owns the partition again, and a second
/// write is merged into the hint.
#[test]
fn stale_page_of_orphaned_hints_does_not_remove_newer_hint() {
    let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
    let (target, fallback, partition) = (owners[2], fallbacks[0], locate(&cluster, &k).0);
    let move_to = |cluster: &mut TestCluster, third: usize| {
        let mut nodes = [owners[0], owners[1], third].map(|at| u16::try_from(at).unwrap());
        nodes.sort_unstable();
        rebalance_to(cluster, &nodes);
        let config = shard(cluster, owners[0]).replica_config(partition).clone();
        let header = Header::new(Kind::ReplicaConfig, 1, 1_000, config.id());
        let request = ReplicaConfigRequest { partition, from: cluster.views[owners[0]].me, catch_up: None, config };
        cluster.deliver(Packet { from: owners[0], to: fallback, frame: Frame::new(header, request.to_body()) });
        run_handoff(cluster);
    };
    let write = |cluster: &mut TestCluster, id| {
        for at in [target, fallbacks[1]] {
            cluster.crash(at);
        }
        cluster.put(owners[0], &put_request(&k, id, "v", &Bytes::new()).sloppy(3)).unwrap_put();
        for at in [target, fallbacks[1]] {
            cluster.boot(at, false);
        }
    };
    cluster.nodes[fallback].disk.hold_hint_reads = true;
    write(&mut cluster, 1);
    move_to(&mut cluster, fallbacks[1]);
    let (id, range) = cluster.nodes[fallback].disk.hint_reads.pop().unwrap();
    let page = cluster.nodes[fallback].disk.hint_page(&range);
    move_to(&mut cluster, target);
    write(&mut cluster, 2);
    move_to(&mut cluster, fallbacks[1]);
    let (now, node) = (cluster.now, &mut cluster.nodes[fallback]);
    let newer = node.disk.hints().remove(0);
    node.shard.as_mut().unwrap().handle_hints(now, id, Ok(page), &mut node.disk);
    cluster.run_turn(fallback);
    assert!(cluster.nodes[fallback].disk.hints().contains(&newer));
    cluster.nodes[fallback].disk.hold_hint_reads = false;
    (0..2).for_each(|_| run_handoff(&mut cluster));
    assert_eq!((hint_count(&cluster), shard(&cluster, fallback).hint_usage()), (0, (0, 0)));
}

/// Regression test: a hint for a node that is in no roster, for example from a copied data directory, blocked purging
/// in the entire cluster, and its write was lost.
#[test]
fn i8_hint_for_non_member_is_redirected_to_owners() {
    for with_owner in [false, true] {
        let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
        cluster.crash_all(&owners);
        cluster.put(fallbacks[0], &sloppy_put(&k, 1, "kept", &Bytes::new())).unwrap_put();
        let (key, record) = cluster.nodes[fallbacks[0]].disk.hints().remove(0);
        let (hint, item) = key.hint_parts().unwrap();
        cluster.crash_all(&fallbacks);
        for node in &mut cluster.nodes {
            node.disk.items.retain(|(_, key), _| ItemKey::from_hint_bytes(key.clone()).is_none());
        }
        let fallback = if with_owner { owners[1] } else { fallbacks[0] };
        let orphan = item.hint_key(HintId { target: NodeId::new(999), ..hint }).as_bytes().clone();
        cluster.nodes[fallback].disk.items.insert((hint.partition, orphan), record);
        (0..5).for_each(|at| cluster.boot(at, false));
        (0..3).for_each(|_| run_exchanges(&mut cluster));
        assert_eq!(hint_count(&cluster), 0);
        assert_eq!(counters(&cluster, fallback).hints_redirected, 1);
        assert_eq!(values(&cluster.get(owners[0], &k, 3).unwrap_get()), ["kept"]);
        delete(&mut cluster, owners[0], &k, 2);
        cluster.purge();
        assert!(is_purged(&cluster, &owners, &k), "hint stored on an owner: {with_owner}");
    }
}

/// Returns a cluster whose node 0 is about to find four pages of orphaned hints, of one hint each.
fn with_orphan_pages() -> TestCluster {
    let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
    cluster.crash(owners[2]);
    cluster.put(owners[0], &sloppy_put(&k, 1, "kept", &Bytes::new())).unwrap_put();
    cluster.deliver_all();
    let (key, record) = cluster.nodes[fallbacks[0]].disk.hints().remove(0);
    let (hint, item) = key.hint_parts().unwrap();
    (0..5).for_each(|at| cluster.crash(at));
    cluster.nodes[0].disk.items.remove(&(hint.partition, key.as_bytes().clone()));
    for target in (900..904).map(NodeId::new) {
        let orphan = item.hint_key(HintId { target, ..hint }).as_bytes().clone();
        cluster.nodes[0].disk.items.insert((hint.partition, orphan), record.clone());
    }
    cluster.nodes[0].disk.hold_hint_reads = true;
    cluster.boot(0, false);
    cluster.advance(Duration::ZERO);
    cluster
}

/// Returns the number of pages of hints that node 0 reads in the next `millis`.
fn pages_read(cluster: &mut TestCluster, millis: u32) -> usize {
    let mut pages = 0;
    for _ in 0..millis {
        pages += cluster.nodes[0].disk.hint_reads.len();
        cluster.nodes[0].disk.hold_hint_reads = false;
        cluster.run_turn(0);
        cluster.nodes[0].disk.hold_hint_reads = true;
        cluster.advance(Duration::from_millis(1));
    }
    pages
}

#[test]
fn orphan_scan_pauses_only_after_a_page_without_progress() {
    let mut cluster = with_orphan_pages();
    assert_eq!(pages_read(&mut cluster, 10), 4);
    assert_eq!(counters(&cluster, 0).hints_redirected, 4);

    let redirected = cluster.nodes[0].disk.hints().remove(0).0;
    let mut cluster = with_orphan_pages();
    cluster.nodes[0].disk.failing_keys.push(redirected.as_bytes().clone());
    assert_eq!(pages_read(&mut cluster, 400), 1);
}

#[test]
fn orphan_scan_obeys_the_throttle() {
    let mut cluster = with_orphan_pages();
    for _ in 0..5 {
        let started_at = cluster.now.instant;
        cluster.advance(Duration::from_secs(1));
        let throttle = &mut cluster.nodes[0].shard.as_mut().unwrap().env.throttle;
        (0..100).for_each(|_| throttle.observe(cluster.now.instant, started_at));
    }
    assert_eq!(pages_read(&mut cluster, 40), 2);
}

#[test]
fn orphan_scan_waits_until_its_last_page_is_done() {
    let mut cluster = with_orphan_pages();
    cluster.nodes[0].disk.slow = true;
    assert_eq!(pages_read(&mut cluster, 600), 1);
    cluster.nodes[0].disk.slow = false;
    cluster.complete_disk_reads(0);
    assert_eq!(pages_read(&mut cluster, 10), 3);
}

#[test]
fn tombstone_is_not_purged_while_an_older_hint_for_another_item_is_pending() {
    let mut cluster = three_owners_of(4);
    let at = |sort: &'static str| Address::new("quorate.object-garbage".into(), "bucket".into(), sort.into()).unwrap();
    let put = |cluster: &mut TestCluster, put: PutRequest| {
        let id = cluster.send_put(0, &put);
        cluster.wait_response(id).unwrap_put()
    };
    cluster.crash(2);
    put(&mut cluster, put_request(&at("other"), 1, "v", &Bytes::new()).sloppy(3));
    cluster.drop_filter = Box::new(|packet| packet.from == 3 && packet.frame.kind() == Some(Kind::Merge));
    cluster.boot(2, false);
    let record = put(&mut cluster, sloppy_put(&at("record"), 2, "v", &Bytes::new()));
    put(&mut cluster, delete_request(&at("record"), 3, &record.token));
    assert!(!cluster.try_purge() && !cluster.stored_item(0, &at("record")).is_empty());
    cluster.drop_filter = Box::new(|_| false);
    cluster.purge();
    assert!(cluster.stored_item(0, &at("record")).is_empty());
}
