//! Tests of disk reads, replicated copies and acknowledgments that are stale when they arrive. Mishandling them would
//! lose an acknowledged write or resurrect a deleted value.

use quorate_protocol::replica::ReadError;
use quorate_protocol::version::CausalContext;

use super::*;

/// Completes a node's oldest pending disk read with `stored`, which may be stale.
fn complete_lookup(cluster: &mut TestCluster, at: usize, stored: Result<Option<Bytes>, ReadError>) {
    let now = cluster.now;
    let node = &mut cluster.nodes[at];
    let (id, ..) = node.disk.pending_reads.remove(0);
    node.shard.as_mut().unwrap().handle_read(now, id, stored, &mut node.disk);
    cluster.run_turn(at);
}

/// Regression test. Two writes wait for the same disk read. The first then needs another read, whose result predates
/// the second write. The second write used to be acknowledged and then lost on all three nodes after the next exchange.
#[test]
fn stale_disk_read_does_not_overwrite_concurrent_write() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.drop_filter = Box::new(|packet| packet.to == 0 || packet.from == 0);
    cluster.put(1, &put_request(&k, 1, "old", &Bytes::new())).unwrap_put();
    let seen = cluster.get(1, &k, 2).unwrap_get().token;
    cluster.drop_filter = Box::new(|_| false);

    cluster.nodes[0].disk.slow = true;
    let overwrite = cluster.send_put(0, &put_request(&k, 2, "over the old one", &seen));
    let sibling = cluster.send_put(0, &put_request(&k, 3, "another", &Bytes::new()));
    complete_lookup(&mut cluster, 0, Ok(None));
    while !cluster.nodes[0].disk.pending_reads.is_empty() {
        cluster.deliver_all();
        complete_lookup(&mut cluster, 0, Ok(None));
    }
    cluster.nodes[0].disk.slow = false;
    cluster.finish(overwrite).unwrap_put();
    cluster.wait_response(sibling).unwrap_put();
    run_handoff(&mut cluster);
    assert_all_read(&mut cluster, &k, 2, &["another", "over the old one"]);
}

/// A strict read has an old copy, so the tombstone must not be purged before the read gets its other reply.
#[test]
fn slow_read_does_not_return_value_deleted_before_it_started() {
    for bug in [None, Some(InjectedBug::ReportUndrained)] {
        let mut cluster = three_nodes();
        cluster.inject_bug(bug);
        let k = address("k");
        cluster.put(0, &put_request(&k, 1, "deleted", &Bytes::new()).strict(3)).unwrap_put();
        cluster.drop_filter = Box::new(|packet| packet.to == 2 || packet.from == 2);
        cluster.put(0, &blind_delete_request(&k, 2)).unwrap_put();
        assert_eq!(cluster.stored_item(2, &k).versions().len(), 1, "n3 must have missed the delete");

        cluster.budget_ms = 60_000;
        cluster.drop_filter = Box::new(|_| false);
        let read = cluster.send_get(2, &k, 2);
        let reads: Vec<Packet> =
            cluster.network.drain(..).filter(|packet| packet.frame.kind() == Some(Kind::Read)).collect();
        let correlation = reads[0].frame.header.correlation;
        cluster.drop_filter = Box::new(move |packet| packet.frame.header.correlation == correlation);
        assert_eq!(cluster.next_epoch() && cluster.next_epoch_within(Duration::from_secs(5)), bug.is_some());
        if bug.is_some() {
            continue;
        }

        cluster.drop_filter = Box::new(|_| false);
        cluster.network.extend(reads);
        cluster.deliver_all();
        assert!(cluster.wait_response(read).unwrap_get().versions.is_empty());
    }
}

/// Regression test. A node acknowledges a write and restarts with an empty disk before the write reaches its quorum.
/// The response used to report three copies, although one of them was lost.
#[test]
fn copy_lost_before_write_reaches_quorum_is_not_counted() {
    for bug in [None, Some(InjectedBug::CountDisconnectedAcks)] {
        let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
        cluster.inject_bug(bug);
        cluster.budget_ms = 10_000;
        let (lost, late, fallback) = (owners[1], owners[2], fallbacks[0]);
        // No owner receives the forwarded put, so a fallback coordinates it. Its merge request to one owner is delayed.
        cluster.drop_filter = Box::new(move |packet| {
            let merge_to_lost = packet.frame.kind() == Some(Kind::Merge) && packet.to == lost;
            let is_request = matches!(packet.frame.kind(), Some(Kind::Put | Kind::Merge | Kind::Probe));
            packet.frame.kind() == Some(Kind::Hint) || packet.from == fallback && is_request && !merge_to_lost
        });
        let written = cluster.send_put(fallback, &put_request(&k, 1, "v", &Bytes::new()).sloppy(3));
        let merge = run_until_packet(&mut cluster, Kind::Merge, late);
        cluster.deliver_all();
        assert_eq!(cluster.stored_item(lost, &k).versions().len(), 1, "one owner must have stored the write");

        cluster.swap_disk(lost, TestDisk::default());
        cluster.drop_filter = Box::new(|packet| packet.frame.kind() == Some(Kind::Hint));
        cluster.deliver(merge);
        cluster.deliver_all();
        if bug.is_some() {
            assert_eq!(cluster.wait_response(written).unwrap_put().stored.copies.len(), 3);
            continue;
        }
        cluster.jump_time(Duration::from_secs(10));
        let response = cluster.wait_response(written).unwrap_failure();
        assert_eq!(response.code, FailureCode::QuorumNotMet);
        assert!(response.message.contains("2 of 3"), "{response}");
    }
}

/// Regression test. Two owners coordinate the same delete without a context, and the second one's pre-read finds the
/// first one's tombstone. A read that found both tombstones used to discard them along with the version vector. An
/// overwrite without a context would have lost its value in the same way.
#[test]
fn delete_coordinated_by_two_owners_in_turn_gets_one_dot() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new()).strict(3)).unwrap_put();
    let delete = blind_delete_request(&k, 2);
    // The first owner's tombstone reaches only the third owner, and the acknowledgment is lost.
    cluster.drop_filter = Box::new(|packet| packet.to == 1 || packet.frame.kind() == Some(Kind::MergeReply));
    assert_eq!(cluster.put(0, &delete).unwrap_failure().code, FailureCode::QuorumNotMet);
    cluster.drop_filter = Box::new(|packet| packet.from == 0 || packet.to == 0);
    let retried = cluster.put(1, &delete).unwrap_put();
    cluster.drop_filter = Box::new(|_| false);
    for at in 0..3 {
        let read = cluster.get(at, &k, 2).unwrap_get();
        assert!(read.versions.is_empty());
        let seen = CausalContext::from_token(&read.token, &k, &cluster.views[0].token_keys)
            .expect("a read of a deleted item returns a valid token");
        assert!(seen.covers(retried.dot), "the context from n{} must cover the delete", at + 1);
    }
    let dots = |at: usize| cluster.stored_item(at, &k).versions().iter().map(|version| version.dot).collect::<Vec<_>>();
    assert!((0..3).all(|at| dots(at) == [retried.dot]), "the delete must have exactly one dot");
}

/// Regression test. One owner has lost its disk, and the only other owner with the write gets read errors for a few
/// seconds. An exchange between them used to verify the empty replica, so a quorum of that replica and the third owner
/// reported the item as absent.
#[test]
fn empty_replica_stays_unverified_during_peers_transient_read_error() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.drop_filter = Box::new(|packet| packet.to == 0 || packet.from == 0);
    cluster.put(1, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    cluster.crash(2);
    cluster.nodes[2].disk = TestDisk::default();
    let key = cluster.item_key(&k);
    cluster.nodes[1].disk.failing_keys.push(key);
    cluster.drop_filter = Box::new(|_| false);
    cluster.boot(2, true);
    cluster.run_steps(24, Duration::from_millis(500));
    assert_eq!(
        cluster.get(0, &k, 2).unwrap_failure().code,
        FailureCode::QuorumNotMet,
        "only one replica is verified and readable"
    );
    cluster.nodes[1].disk.failing_keys.clear();
    run_handoff(&mut cluster);
    run_handoff(&mut cluster);
    assert_all_read(&mut cluster, &k, 2, &["v"]);
}

/// Regression test. A client's first node is busy, so the client also sends its write to a second node, receives an
/// acknowledgment, and then overwrites or deletes the item. The busy node later handles the original request without
/// having seen the other attempt. It used to assign a fresh timestamp, so the old write permanently won over the newer
/// one even with synchronized clocks.
///
/// The test also covers a paused node, which cannot know how long the request has been in its socket buffer.
#[test]
fn delayed_duplicate_lww_write_does_not_beat_later_write() {
    for (deletes, stopped) in [(false, false), (true, false), (false, true), (true, true)] {
        let mut cluster = three_nodes();
        let k = table_address("latest", "k");
        let first = put_request(&k, 1, "first", &Bytes::new());
        let arrived = cluster.now.instant;
        let inbox = Rc::new(RefCell::new(Vec::new()));
        let waiting = inbox.clone();
        cluster.drop_filter = Box::new(move |packet| {
            waiting.borrow_mut().extend((packet.to == 2).then(|| packet.clone()));
            packet.to == 2
        });
        let response = cluster.put(0, &first).unwrap_put();
        cluster.advance(Duration::from_millis(20));
        let second = match deletes {
            true => PutRequest { token: response.token, mode: WriteMode::Delete, ..blind_delete_request(&k, 2) },
            false => put_request(&k, 2, "second", &response.token),
        };
        cluster.put(0, &second).unwrap_put();
        cluster.advance(Duration::from_millis(20));
        cluster.drop_filter = Box::new(|_| false);

        let arrived = if stopped { cluster.now.instant } else { arrived };
        cluster.send_late_request(2, arrived, Kind::Put, first.to_body().into());
        cluster.network.extend(inbox.borrow_mut().drain(..));
        cluster.deliver_all();
        run_handoff(&mut cluster);
        let expected: &[&str] = if deletes { &[] } else { &["second"] };
        for at in 0..3 {
            assert_eq!(values(&cluster.get(at, &k, 3).unwrap_get()), expected, "at n{}, deletes: {deletes}", at + 1);
        }
    }
}

/// Regression test. A node that missed all replication handles a delayed duplicate of a delete without a context. It
/// used to delete a value that was written after the delete had been acknowledged.
#[test]
fn delayed_duplicate_delete_without_context_keeps_later_write() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "old", &Bytes::new()).strict(3)).unwrap_put();
    cluster.drop_filter = Box::new(|packet| packet.to == 2);
    let delete = blind_delete_request(&k, 2);
    let response = cluster.put(0, &delete).unwrap_put();
    cluster.put(0, &put_request(&k, 3, "new", &response.token)).unwrap_put();
    cluster.drop_filter = Box::new(|_| false);
    cluster.send_put(2, &delete);
    cluster.deliver_all();
    run_handoff(&mut cluster);
    assert_all_read(&mut cluster, &k, 3, &["new"]);
}

/// An owner that cannot read its own copy would otherwise return the hinted value.
#[test]
fn hint_that_arrives_after_the_purge_is_rejected() {
    for owners_down in [1, 2] {
        let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
        cluster.crash(owners[2]);
        let written = cluster.send_put(owners[0], &sloppy_put(&k, 1, "deleted", &Bytes::new()));
        let late = find_packet(&cluster, Kind::Hint, fallbacks[0]);
        cluster.finish(written).unwrap_put();
        cluster.boot(owners[2], false);
        run_handoff(&mut cluster);
        cluster.put(owners[0], &blind_delete_request(&k, 2)).unwrap_put();
        cluster.purge();
        assert!((0..5).all(|at| cluster.stored_item(at, &k).is_empty()), "the item must be purged");

        owners[3 - owners_down..].iter().for_each(|at| cluster.crash(*at));
        for to in fallbacks {
            cluster.deliver(Packet { to, ..late.clone() });
        }
        let key = cluster.item_key(&k);
        cluster.nodes[owners[0]].disk.failing_keys.push(key);
        assert_eq!(hint_count(&cluster), 0);
        sloppy_get(&mut cluster, owners[0], &k).unwrap_failure();
    }
}
