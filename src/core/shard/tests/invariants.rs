//! Tests of basic reads and writes and of the core invariants. A prefix such as `i3_` names the invariant in
//! `src/docs/internals/invariants.md` that a test checks.

use super::*;

#[test]
fn value_put_at_one_node_is_read_at_every_other() {
    let mut cluster = three_nodes();
    let k = address("k");
    let reply = cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    assert!(reply.stored.primaries() >= 2);
    assert_eq!(reply.stored.fallbacks(), 0);
    assert_eq!(reply.stored.fsynced(), 0, "no copy may be reported as fsynced with durability `os`");
    assert_all_read(&mut cluster, &k, 2, &["v"]);
}

#[test]
fn concurrent_puts_create_siblings_that_a_later_put_resolves() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "old", &Bytes::new())).unwrap_put();
    let seen = cluster.get(1, &k, 2).unwrap_get().token;
    cluster.put(0, &put_request(&k, 2, "a", &seen)).unwrap_put();
    cluster.put(1, &put_request(&k, 3, "b", &seen)).unwrap_put();
    let both = cluster.get(2, &k, 2).unwrap_get();
    assert_eq!(values(&both), ["a", "b"]);
    cluster.put(2, &put_request(&k, 4, "c", &both.token)).unwrap_put();
    assert_all_read(&mut cluster, &k, 2, &["c"]);
}

#[test]
fn delete_without_context_deletes_what_a_quorum_shows() {
    let mut cluster = three_nodes();
    let k = address("k");
    // n1 misses the write, so its local copy is not enough to find the versions to delete.
    cluster.drop_filter = Box::new(|packet| packet.to == 0 && packet.frame.kind() == Some(Kind::Merge));
    cluster.put(1, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    cluster.drop_filter = Box::new(|_| false);
    let reply = cluster.put(0, &blind_delete_request(&k, 2)).unwrap_put();
    assert_eq!(reply.versions, 0);
    for at in 0..3 {
        let got = cluster.get(at, &k, 2).unwrap_get();
        assert!(got.versions.is_empty(), "{got:?}");
        assert!(!got.token.is_empty(), "a read of a tombstone must return a context");
    }
}

/// I1 (dots are unique): if a node that lost its disk reused a dot, the other replicas would discard the new write.
#[test]
fn i1_lost_disk_does_not_reuse_dots() {
    let mut cluster = three_nodes();
    let k = address("k");
    let first = cluster.put(0, &put_request(&k, 1, "before", &Bytes::new())).unwrap_put();
    cluster.swap_disk(0, TestDisk::default());
    let second = cluster.put(0, &put_request(&k, 2, "after", &Bytes::new())).unwrap_put();
    assert_ne!(first.dot.actor(), second.dot.actor());
    assert_eq!(values(&cluster.get(1, &k, 2).unwrap_get()), ["after", "before"]);
}

/// I3 (retries are idempotent): after a lost response, a retry at the same or another coordinator creates no second
/// version.
#[test]
fn i3_retry_at_any_owner_returns_original_dot() {
    let mut cluster = three_nodes();
    let k = address("k");
    let put = put_request(&k, 1, "v", &Bytes::new());
    let first = cluster.put(0, &put).unwrap_put();
    let again = cluster.put(0, &put).unwrap_put();
    let elsewhere = cluster.put(1, &put).unwrap_put();
    assert_eq!(first.dot, again.dot);
    assert_eq!(first.dot, elsewhere.dot);
    assert_eq!(values(&cluster.get(2, &k, 3).unwrap_get()), ["v"]);
    assert_eq!(cluster.stored_item(2, &k).versions().len(), 1);
}

/// I3 (retries are idempotent): the write is replaced before its retry arrives. A new dot would resurrect the old
/// value.
#[test]
fn i3_late_retry_does_not_resurrect_replaced_value() {
    let mut cluster = three_nodes();
    let k = address("k");
    let put = put_request(&k, 1, "old", &Bytes::new());
    let first = cluster.put(0, &put).unwrap_put();
    let seen = cluster.get(0, &k, 2).unwrap_get().token;
    cluster.put(0, &put_request(&k, 2, "new", &seen)).unwrap_put();
    for at in 0..3 {
        assert_eq!(
            cluster.put(at, &put).unwrap_put().dot,
            first.dot,
            "n{} must find the write in its recent-writes log",
            at + 1
        );
    }
    cluster.restart(0);
    assert_eq!(cluster.put(0, &put).unwrap_put().dot, first.dot, "the recent-writes log must survive a restart");
    assert_eq!(values(&cluster.get(2, &k, 3).unwrap_get()), ["new"]);
}

/// Regression test for I3 (retries are idempotent): an item that was imported, deleted and imported again was reported
/// as already stored, but was absent.
#[test]
fn i3_write_id_reused_after_delete_is_rejected() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    let seen = cluster.get(0, &k, 2).unwrap_get().token;
    cluster.put(0, &delete_request(&k, 2, &seen)).unwrap_put();
    let seen = cluster.get(0, &k, 2).unwrap_get().token;
    for at in 0..3 {
        let failure = cluster.put(at, &put_request(&k, 1, "v", &seen)).unwrap_failure();
        assert_eq!(failure.code, FailureCode::Conflict);
        assert!(failure.message.contains("the request's context includes"), "{failure}");
    }
    cluster.put(0, &put_request(&k, 3, "v", &seen)).unwrap_put();
    assert_eq!(values(&cluster.get(1, &k, 3).unwrap_get()), ["v"]);
}

/// Regression test for I3 (retries are idempotent): a new value with a reused write ID was acknowledged but never
/// stored.
#[test]
fn i3_id_of_replaced_write_is_rejected_for_different_value() {
    let mut cluster = three_nodes();
    let k = address("k");
    let first = cluster.put(0, &put_request(&k, 1, "old", &Bytes::new())).unwrap_put();
    cluster.put(0, &put_request(&k, 2, "new", &first.token)).unwrap_put();
    let again = |cluster: &mut TestCluster| {
        let failure = cluster.put(0, &put_request(&k, 1, "newest", &Bytes::new())).unwrap_failure();
        assert_eq!(failure.code, FailureCode::Conflict);
        assert!(failure.message.contains("a different value"), "{failure}");
    };
    again(&mut cluster);
    cluster.restart(0);
    again(&mut cluster);
}

/// Regression test for I3 (retries are idempotent). n2 never stored the first write, so it treats the reused write ID
/// as new. The other owners mistook the new write for a duplicate of the replaced one, so it was acknowledged and then
/// lost.
#[test]
fn i3_write_id_reused_at_unaware_coordinator_loses_nothing() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.drop_filter = Box::new(|packet| packet.to == 1);
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    let seen = cluster.get(0, &k, 2).unwrap_get().token;
    cluster.drop_filter = Box::new(|_| false);
    cluster.put(0, &delete_request(&k, 2, &seen)).unwrap_put();
    let seen = cluster.get(0, &k, 2).unwrap_get().token;
    let put = put_request(&k, 1, "v", &seen);
    let stored = cluster.put(1, &put).unwrap_put();
    assert_eq!(values(&cluster.get(0, &k, 3).unwrap_get()), ["v"]);
    for at in 0..3 {
        assert_eq!(cluster.stored_item(at, &k).versions().len(), 1, "n{}", at + 1);
        assert_eq!(
            cluster.put(at, &put).unwrap_put().dot,
            stored.dot,
            "n{} must recognize a retry of the new write",
            at + 1
        );
    }
}

/// I3 (retries are idempotent): the pre-read of a retried delete finds both the first attempt and a newer value. The
/// retry must succeed without deleting the newer value.
#[test]
fn i3_late_retry_of_delete_without_context_keeps_newer_value() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "old", &Bytes::new())).unwrap_put();
    let delete = blind_delete_request(&k, 2);
    let first = cluster.put(0, &delete).unwrap_put();
    let seen = cluster.get(0, &k, 2).unwrap_get().token;
    cluster.put(0, &put_request(&k, 3, "new", &seen)).unwrap_put();
    for at in 0..3 {
        assert_eq!(cluster.put(at, &delete).unwrap_put().dot, first.dot, "at n{}", at + 1);
    }
    assert_eq!(values(&cluster.get(1, &k, 3).unwrap_get()), ["new"]);
}

/// Regression test for I3 (retries are idempotent). The response to a delete is lost, another client writes, and the
/// delete is retried. The retry's context token used to cover the other client's write, so the next put replaced a
/// value that its client had never seen.
#[test]
fn i3_token_of_retried_delete_excludes_later_writes() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "old", &Bytes::new()).strict(3)).unwrap_put();
    let delete = blind_delete_request(&k, 2);
    cluster.put(0, &delete).unwrap_put();
    cluster.put(1, &put_request(&k, 3, "of another client", &Bytes::new())).unwrap_put();
    let again = cluster.put(0, &delete).unwrap_put();
    assert_eq!(again.versions, 1, "the other client's value must remain");
    cluster.put(0, &put_request(&k, 4, "next", &again.token)).unwrap_put();
    assert_eq!(values(&cluster.get(2, &k, 3).unwrap_get()), ["next", "of another client"]);
}

/// Regression test for I3 (retries are idempotent). A delete fails, and the client reads the item again and deletes the
/// new value with the same write ID. The coordinator used to find the first attempt and report success without deleting
/// the new value.
#[test]
fn i3_id_of_failed_delete_is_rejected_with_new_context() {
    for mode in [WriteMode::Delete, WriteMode::DeleteCurrent] {
        let mut cluster = three_nodes().without_offers();
        let k = address("k");
        let first = cluster.put(0, &put_request(&k, 1, "v1", &Bytes::new()).strict(3)).unwrap_put();
        let token = if mode == WriteMode::Delete { first.token.clone() } else { Bytes::new() };
        cluster.drop_filter =
            Box::new(|packet| (packet.to == 0 || packet.from == 0) && packet.frame.kind() == Some(Kind::Merge));
        cluster.put(0, &PutRequest { mode, ..delete_request(&k, 2, &token) }).unwrap_failure();
        cluster.drop_filter = Box::new(|packet| packet.to == 0 || packet.from == 0);
        cluster.put(1, &put_request(&k, 3, "v2", &first.token)).unwrap_put();
        let seen = cluster.get(2, &k, 2).unwrap_get();
        assert_eq!(values(&seen), ["v2"]);
        cluster.drop_filter = Box::new(|_| false);
        let failure = cluster.put(0, &delete_request(&k, 2, &seen.token)).unwrap_failure();
        assert_eq!(failure.code, FailureCode::Conflict, "{failure}");
        cluster.put(0, &delete_request(&k, 4, &seen.token)).unwrap_put();
        assert!(cluster.get(2, &k, 3).unwrap_get().versions.is_empty());
    }
}

/// I3 (retries are idempotent): a retry at a node that never saw the first attempt gets a second dot, but reads return
/// one value.
#[test]
fn i3_write_with_duplicate_dots_is_returned_once() {
    let mut cluster = three_nodes();
    let k = address("k");
    let put = put_request(&k, 1, "v", &Bytes::new());
    cluster.drop_filter = Box::new(|packet| packet.frame.kind() == Some(Kind::Merge));
    let failure = cluster.put(0, &put).unwrap_failure();
    assert_eq!(failure.code, FailureCode::QuorumNotMet);
    cluster.drop_filter = Box::new(|_| false);
    cluster.put(1, &put).unwrap_put();
    let got = cluster.get(0, &k, 3).unwrap_get();
    assert_eq!(values(&got), ["v"]);
    cluster.put(0, &put_request(&k, 2, "w", &got.token)).unwrap_put();
    assert_eq!(values(&cluster.get(2, &k, 3).unwrap_get()), ["w"]);
}

#[test]
fn write_id_reused_for_different_value_is_a_conflict() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    let failure = cluster.put(0, &put_request(&k, 1, "other", &Bytes::new())).unwrap_failure();
    assert_eq!(failure.code, FailureCode::Conflict);
    assert!(failure.message.contains("use a new ID for each write"), "{failure}");
}

/// I4 (unknown is not absent): a replica with an unreadable copy does not count toward a quorum, merge into that copy
/// or coordinate a write.
#[test]
fn i4_unreadable_is_never_absent() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    let key = cluster.item_key(&k);
    cluster.nodes[0].disk.failing_keys.push(key.clone());
    assert_eq!(values(&cluster.get(0, &k, 2).unwrap_get()), ["v"], "the two other owners must form the quorum");
    let failure = cluster.get(0, &k, 3).unwrap_failure();
    assert_eq!(failure.code, FailureCode::QuorumNotMet);
    assert!(
        failure.message.contains("of 3 replies") && failure.message.contains("(n1: unreachable, unreadable"),
        "{failure}"
    );
    let seen = cluster.get(1, &k, 2).unwrap_get().token;
    let reply = cluster.put(0, &put_request(&k, 2, "w", &seen)).unwrap_put();
    assert!(reply.stored.copies.iter().all(|copy| copy.node != cluster.views[0].me), "n1 must not acknowledge");
    assert_eq!(values(&cluster.get(1, &k, 2).unwrap_get()), ["w"]);
    cluster.nodes[1].disk.failing_keys.push(key.clone());
    cluster.nodes[2].disk.failing_keys.push(key);
    let failure = cluster.put(0, &put_request(&k, 3, "x", &Bytes::new())).unwrap_failure();
    assert_eq!(failure.code, FailureCode::QuorumNotMet, "the last owner gets a repeat, whose pre-read fails");
    assert!(failure.message.contains("an earlier attempt may still take effect"), "{failure}");
    assert!((0..3).all(|at| cluster.stored_item(at, &k).versions().iter().all(|version| version.value != "x")));
}

/// I4 (unknown is not absent): an "absent" reply from a node that may have lost acknowledged writes must not count
/// toward R.
#[test]
fn i4_unverified_node_does_not_count_toward_read_quorum() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.drop_filter = Box::new(|packet| packet.to == 2 && packet.frame.kind() == Some(Kind::Merge));
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    cluster.drop_filter = Box::new(|_| false);
    cluster.swap_disk(0, TestDisk::default());
    // n1 lost the write and n3 never had it, so a quorum of these two would report the item as absent.
    assert_all_read(&mut cluster, &k, 2, &["v"]);
    cluster.crash(1);
    let failure = cluster.get(0, &address("other"), 2).unwrap_failure();
    assert_eq!(failure.code, FailureCode::QuorumNotMet, "one verified reply must not satisfy R = 2");
}

/// I5 (checksums are end to end): a value that is corrupt on disk is neither returned nor spread by a read's
/// write-back.
#[test]
fn i5_corrupt_copy_is_neither_returned_nor_replicated() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "value", &Bytes::new())).unwrap_put();
    let key = cluster.item_key(&k);
    for (at, value) in &mut cluster.nodes[0].disk.items {
        if at.1 == key {
            let mut corrupt = value.to_vec();
            *corrupt.last_mut().unwrap() ^= 1;
            *value = corrupt.into();
        }
    }
    assert_all_read(&mut cluster, &k, 2, &["value"]);
    assert_eq!(cluster.stored_item(1, &k), cluster.stored_item(2, &k));
    assert!(counters(&cluster, 0).unreadable > 0);
}

#[test]
fn i5_request_corrupted_in_transit_is_rejected() {
    let mut cluster = three_nodes();
    let k = address("k");
    let put = PutRequest { value: Bytes::from_static(b"w"), ..put_request(&k, 1, "v", &Bytes::new()) };
    let failure = cluster.put(0, &put).unwrap_failure();
    assert_eq!(failure.code, FailureCode::BadInput);
    assert!(cluster.stored_item(0, &k).is_empty());
}

/// I6 (fsync errors are fatal): the outputs of a turn whose commit failed are never released.
#[test]
fn i6_failed_commit_acknowledges_nothing() {
    let mut cluster = three_nodes();
    let k = address("k");
    let mut body = Vec::new();
    put_request(&k, 1, "v", &Bytes::new()).encode(&mut body);
    let now = cluster.now;
    let header = quorate_protocol::wire::Header::new(Kind::Put, 7, 500, cluster.views[0].layout.id());
    let node = &mut cluster.nodes[0];
    let shard = node.shard.as_mut().unwrap();
    let source = crate::Source::new(crate::SourceId::new(1 << 40), now.instant);
    let frame = quorate_protocol::wire::Frame::new(header, body.into());
    shard.handle_request(now, source, frame.into(), &mut node.disk);
    assert!(shard.has_turn());
    assert!(!shard.take_turn(now).mutations.is_empty());
    shard.handle_commit_failed();
    assert_eq!(shard.drain().count(), 0, "a failed commit must release no merge request or reply");
    assert!(!shard.has_turn());
}

/// I7 (acknowledgments are accurate): with durability `sync`, a write is neither acknowledged nor visible to reads
/// before it is fsynced.
#[test]
fn i7_acks_wait_for_fsync() {
    let mut cluster = TestCluster::new(3, 3, Durability::Sync);
    let k = address("k");
    for node in &mut cluster.nodes {
        node.hold_fsync = true;
    }
    let put = cluster.send_put(0, &put_request(&k, 1, "v", &Bytes::new()));
    cluster.deliver_all();
    let read = cluster.send_get(1, &k, 2);
    cluster.deliver_all();
    assert!(
        cluster.responses.is_empty(),
        "neither the write nor the read may complete before the fsync: {:?}",
        cluster.responses
    );
    cluster.fsync(1);
    cluster.deliver_all();
    assert!(cluster.responses.is_empty(), "one fsynced copy must not satisfy a quorum of 2");
    cluster.fsync(2);
    let reply = cluster.finish(put).unwrap_put();
    assert_eq!(reply.stored.fsynced(), 2);
    assert_eq!(values(&cluster.wait_response(read).unwrap_get()), ["v"]);
}

/// I7 (acknowledgments are accurate): a write that misses its quorum reports how many copies were stored, and on which
/// nodes.
#[test]
fn i7_failed_write_reports_stored_copies() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.crash(2);
    let put = put_request(&k, 1, "v", &Bytes::new()).strict(3);
    let failure = cluster.put(0, &put).unwrap_failure();
    assert_eq!(failure.code, FailureCode::QuorumNotMet);
    assert!(failure.message.starts_with("write quorum not met: "), "{failure}");
    assert!(failure.message.contains("n3 did not acknowledge"), "{failure}");
    cluster.drop_filter = Box::new(|packet| packet.to == 1);
    let failure = cluster.put(0, &put_request(&k, 2, "w", &Bytes::new())).unwrap_failure();
    assert!(failure.message.contains("1 of 2 copies in 5"), "{failure}");
    assert!(failure.message.contains("the write is stored on n1 and may still take effect"), "{failure}");
    assert_eq!(failure.stored.len(), 1);
    assert_eq!(failure.stored[0].node, cluster.views[0].me);
}

/// I9 (strict reads are monotonic): once a strict read has returned a value, no later quorum read may miss it.
#[test]
fn i9_strict_read_is_monotonic() {
    let mut cluster = three_nodes();
    let k = address("k");
    // The write reaches n1 only and fails.
    cluster.drop_filter = Box::new(|packet| packet.frame.kind() == Some(Kind::Merge));
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_failure();
    cluster.drop_filter = Box::new(|_| false);
    let visible = cluster.get(0, &k, 2).unwrap_get();
    assert_eq!(values(&visible), ["v"]);
    cluster.crash(0);
    assert_eq!(values(&cluster.get(1, &k, 2).unwrap_get()), ["v"], "an earlier read returned this value");
}

#[test]
fn i9_strict_read_fails_if_write_back_fails() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.drop_filter = Box::new(|packet| packet.frame.kind() == Some(Kind::Merge));
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_failure();
    let failure = cluster.get(0, &k, 2).unwrap_failure();
    assert_eq!(failure.code, FailureCode::QuorumNotMet);
    assert!(failure.message.contains("the replicas differ"), "{failure}");
}

#[test]
fn context_ahead_of_the_coordinator_makes_it_fetch() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.drop_filter = Box::new(|packet| packet.to == 2);
    cluster.put(0, &put_request(&k, 1, "a", &Bytes::new())).unwrap_put();
    cluster.put(0, &put_request(&k, 2, "b", &Bytes::new())).unwrap_put();
    let one = cluster.get(1, &k, 2).unwrap_get();
    assert_eq!(values(&one), ["a", "b"]);
    cluster.drop_filter = Box::new(|_| false);
    cluster.put(2, &put_request(&k, 3, "c", &one.token)).unwrap_put();
    assert_eq!(counters(&cluster, 2).fetches, 1);
    assert_all_read(&mut cluster, &k, 3, &["c"]);
}

/// Regression test for a lost write that the simulator found (seed 17 at commit `sim: wire the command line`). Client
/// X's context contains only X's last write. When the coordinator could not find that write on any replica, it added
/// the dot to the version vector anyway. The entry then covered client Y's earlier dot from the same actor, and Y's
/// acknowledged write was dropped although no client had read it.
#[test]
fn context_with_unfetchable_dot_does_not_drop_unseen_sibling() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.drop_filter = Box::new(|packet| packet.to == 2);
    cluster.put(0, &put_request(&k, 1, "of y", &Bytes::new())).unwrap_put();
    let own = cluster.put(0, &put_request(&k, 2, "of x", &Bytes::new())).unwrap_put().token;
    cluster.drop_filter = Box::new(|packet| packet.frame.kind() == Some(Kind::Read));
    let failure = cluster.put(2, &put_request(&k, 3, "of x again", &own)).unwrap_failure();
    assert_eq!(failure.code, FailureCode::QuorumNotMet);
    assert!(failure.message.contains("nothing was written"), "{failure}");
    cluster.drop_filter = Box::new(|_| false);
    cluster.put(2, &put_request(&k, 3, "of x again", &own)).unwrap_put();
    assert_all_read(&mut cluster, &k, 3, &["of x again", "of y"]);
}

#[test]
fn last_writer_wins_table_keeps_one_version() {
    let mut cluster = three_nodes();
    let k = table_address("latest", "k");
    cluster.put(0, &put_request(&k, 1, "a", &Bytes::new())).unwrap_put();
    cluster.advance(Duration::from_millis(5));
    cluster.put(1, &put_request(&k, 2, "b", &Bytes::new())).unwrap_put();
    for at in 0..3 {
        assert_eq!(values(&cluster.get(at, &k, 3).unwrap_get()), ["b"]);
        assert_eq!(cluster.stored_item(at, &k).versions().len(), 1);
    }
}

/// Regression test: after a wrong clock had timestamped an item a year ahead, no client could overwrite or delete the
/// item until that time.
#[test]
fn lww_item_with_future_timestamp_stays_writable_and_deletable() {
    let mut cluster = three_nodes();
    let k = table_address("latest", "k");
    let wall_time = cluster.now.wall_time;
    cluster.now.wall_time = WallTime::from_millis(wall_time.as_millis() + 365 * 24 * 3_600_000);
    cluster.sample_clocks(0);
    cluster.put(0, &put_request(&k, 1, "future", &Bytes::new())).unwrap_put();
    cluster.now.wall_time = wall_time;
    cluster.sample_clocks(0);
    for at in 0..3 {
        let id = 10 * (at as u128 + 1);
        cluster.put(at, &put_request(&k, id, "blind", &Bytes::new())).unwrap_put();
        let seen = cluster.get((at + 1) % 3, &k, 3).unwrap_get();
        assert_eq!(values(&seen), ["blind"]);
        cluster.put(at, &put_request(&k, id + 1, "seen", &seen.token)).unwrap_put();
        assert_eq!(values(&cluster.get((at + 1) % 3, &k, 3).unwrap_get()), ["seen"]);
        cluster.put(at, &blind_delete_request(&k, id + 2)).unwrap_put();
        assert!(cluster.get((at + 2) % 3, &k, 3).unwrap_get().versions.is_empty());
    }
}

/// Regression test for seed 1798547956991. Timestamps order the attributes of a record, so a replacement with a lower
/// timestamp lost against the old attributes in a concurrent update.
#[test]
fn future_timestamp_passes_to_every_later_write() {
    let mut cluster = three_nodes();
    let k = address("k");
    let wall_time = cluster.now.wall_time;
    cluster.now.wall_time = WallTime::from_millis(wall_time.as_millis() + 365 * 24 * 3_600_000);
    cluster.sample_clocks(0);
    cluster.put(0, &put_request(&k, 1, "future", &Bytes::new())).unwrap_put();
    let future = cluster.stored_item(0, &k).hlc();
    cluster.now.wall_time = wall_time;
    cluster.sample_clocks(0);
    cluster.put(1, &PutRequest { mode: WriteMode::Replace, ..put_request(&k, 2, "next", &Bytes::new()) }).unwrap_put();
    let next = cluster.stored_item(1, &k).hlc();
    assert!(next > future);
    cluster.put(2, &blind_delete_request(&k, 3)).unwrap_put();
    assert!(cluster.stored_item(2, &k).hlc() > next);
}

/// The clock of n1 is a day ahead of the clocks of the other members.
#[test]
fn node_with_wrong_clock_forwards_lww_writes() {
    let mut cluster = three_nodes();
    let k = table_address("latest", "k");
    let right = cluster.now;
    // Set the shared wall clock ahead only while n1 handles the request.
    let request_first = |cluster: &mut TestCluster, put: &PutRequest| {
        cluster.now.wall_time = WallTime::from_millis(right.wall_time.as_millis() + 24 * 3_600_000);
        let request_id = cluster.send_put(0, put);
        cluster.now.wall_time = right.wall_time;
        cluster.finish(request_id)
    };
    request_first(&mut cluster, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    let stamp = cluster.stored_item(1, &k).hlc();
    assert!(
        stamp.ahead_of(right.wall_time) < Duration::from_secs(1),
        "another owner must assign the timestamp: {stamp:?}"
    );
    // Timestamps do not order siblings, so n1 still coordinates writes to a siblings table.
    let dot = request_first(&mut cluster, &put_request(&address("k"), 2, "v", &Bytes::new())).unwrap_put().dot;
    assert_eq!(counters(&cluster, 0).forwarded_to_owner, 1, "{dot} must not be forwarded");
    cluster.crash(1);
    cluster.crash(2);
    let failure = request_first(&mut cluster, &put_request(&k, 3, "w", &Bytes::new()).strict(1)).unwrap_failure();
    assert_eq!(failure.code, FailureCode::Unreadable);
    assert!(failure.message.contains("clock of n1 is 86400 s ahead of those of most members"), "{failure}");
}
