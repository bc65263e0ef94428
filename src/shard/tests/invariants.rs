//! One test per rule, named after what a user would lose.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::membership::{ClockBounds, ClockSkew};
use quorate_protocol::types::{Address, Durability, NodeId, WallTime, WriteId};
use quorate_protocol::version::checksum;
use quorate_protocol::wire::{Body, FailureCode, Kind, PutRequest, WriteMode};

use super::cluster::{TestCluster, TestDisk, address, put_request, table_address, values};

fn three_nodes() -> TestCluster {
    TestCluster::new(3, 3, Durability::Os)
}

fn no_context() -> Bytes {
    Bytes::new()
}

fn delete_request(address: &Address, id: u128, want: WriteMode, token: &Bytes) -> PutRequest {
    let checksum = checksum(address, WriteId::new(id), true, b"");
    PutRequest { mode: want, checksum, value: no_context(), ..put_request(address, id, "", token) }
}

#[test]
fn value_put_at_one_node_is_read_at_every_other() {
    let mut cluster = three_nodes();
    let k = address("k");
    let reply = cluster.put(0, &put_request(&k, 1, "v", &no_context())).unwrap_put();
    assert!(reply.stored.primaries() >= 2);
    assert_eq!(reply.stored.fallbacks(), 0);
    assert_eq!(reply.stored.fsynced(), 0, "nothing was fsynced and nothing is said to be");
    for at in 0..3 {
        assert_eq!(values(&cluster.get(at, &k, 2).unwrap_get()), ["v"]);
    }
}

#[test]
fn two_writers_with_one_context_leave_two_siblings_and_a_third_resolves_them() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "old", &no_context())).unwrap_put();
    let seen = cluster.get(1, &k, 2).unwrap_get().token;
    cluster.put(0, &put_request(&k, 2, "a", &seen)).unwrap_put();
    cluster.put(1, &put_request(&k, 3, "b", &seen)).unwrap_put();
    let both = cluster.get(2, &k, 2).unwrap_get();
    assert_eq!(values(&both), ["a", "b"]);
    cluster.put(2, &put_request(&k, 4, "c", &both.token)).unwrap_put();
    for at in 0..3 {
        assert_eq!(values(&cluster.get(at, &k, 2).unwrap_get()), ["c"]);
    }
}

#[test]
fn delete_without_context_deletes_what_a_quorum_shows() {
    let mut cluster = three_nodes();
    let k = address("k");
    // n1 misses the write: its own copy alone would not do.
    cluster.drop_filter = Box::new(|packet| packet.to == 0 && packet.frame.kind() == Some(Kind::Merge));
    cluster.put(1, &put_request(&k, 1, "v", &no_context())).unwrap_put();
    cluster.drop_filter = Box::new(|_| false);
    let reply = cluster.put(0, &delete_request(&k, 2, WriteMode::DeleteCurrent, &no_context())).unwrap_put();
    assert_eq!(reply.versions, 0);
    for at in 0..3 {
        let got = cluster.get(at, &k, 2).unwrap_get();
        assert!(got.versions.is_empty(), "{got:?}");
        assert!(!got.token.is_empty(), "a tombstone is known, so there is a context");
    }
}

/// I1: a node that lost its disk must not mint the dots it minted before, or its new writes are swallowed.
#[test]
fn rule_1_a_lost_disk_does_not_repeat_dots() {
    let mut cluster = three_nodes();
    let k = address("k");
    let first = cluster.put(0, &put_request(&k, 1, "before", &no_context())).unwrap_put();
    cluster.swap_disk(0, TestDisk::default());
    let second = cluster.put(0, &put_request(&k, 2, "after", &no_context())).unwrap_put();
    assert_ne!(first.dot.actor(), second.dot.actor());
    assert_eq!(values(&cluster.get(1, &k, 2).unwrap_get()), ["after", "before"]);
}

/// I3: the answer was lost, the client asks again, here and elsewhere: one write.
#[test]
fn rule_3_a_retry_is_the_same_write() {
    let mut cluster = three_nodes();
    let k = address("k");
    let put = put_request(&k, 1, "v", &no_context());
    let first = cluster.put(0, &put).unwrap_put();
    let again = cluster.put(0, &put).unwrap_put();
    let elsewhere = cluster.put(1, &put).unwrap_put();
    assert_eq!(first.dot, again.dot);
    assert_eq!(first.dot, elsewhere.dot);
    assert_eq!(values(&cluster.get(2, &k, 3).unwrap_get()), ["v"]);
    assert_eq!(cluster.stored_item(2, &k).versions().len(), 1);
}

/// I3: the write was replaced before its retry came; minting it again would bring the old value back.
#[test]
fn rule_3_a_late_retry_does_not_bring_a_replaced_value_back() {
    let mut cluster = three_nodes();
    let k = address("k");
    let put = put_request(&k, 1, "old", &no_context());
    let first = cluster.put(0, &put).unwrap_put();
    let seen = cluster.get(0, &k, 2).unwrap_get().token;
    cluster.put(0, &put_request(&k, 2, "new", &seen)).unwrap_put();
    for at in 0..3 {
        assert_eq!(cluster.put(at, &put).unwrap_put().dot, first.dot, "found in the change log of n{}", at + 1);
    }
    cluster.crash(0);
    cluster.boot(0, false);
    assert_eq!(cluster.put(0, &put).unwrap_put().dot, first.dot, "the log outlives the process");
    assert_eq!(values(&cluster.get(2, &k, 3).unwrap_get()), ["new"]);
}

/// I3: what was imported, deleted and imported again was "stored by an earlier run", and absent.
#[test]
fn rule_3_an_id_used_again_over_its_deleted_write_is_refused_and_not_called_stored() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "v", &no_context())).unwrap_put();
    let seen = cluster.get(0, &k, 2).unwrap_get().token;
    cluster.put(0, &delete_request(&k, 2, WriteMode::Delete, &seen)).unwrap_put();
    let seen = cluster.get(0, &k, 2).unwrap_get().token;
    for at in 0..3 {
        let failure = cluster.put(at, &put_request(&k, 1, "v", &seen)).unwrap_failure();
        assert_eq!(failure.code, FailureCode::Conflict);
        assert!(failure.message.contains("the context has seen"), "{failure}");
    }
    cluster.put(0, &put_request(&k, 3, "v", &seen)).unwrap_put();
    assert_eq!(values(&cluster.get(1, &k, 3).unwrap_get()), ["v"]);
}

/// I3: the new value was never stored, and its client was told that it is.
#[test]
fn rule_3_an_id_used_for_another_value_is_refused_after_its_write_was_replaced_too() {
    let mut cluster = three_nodes();
    let k = address("k");
    let first = cluster.put(0, &put_request(&k, 1, "old", &no_context())).unwrap_put();
    cluster.put(0, &put_request(&k, 2, "new", &first.token)).unwrap_put();
    let again = |cluster: &mut TestCluster| {
        let failure = cluster.put(0, &put_request(&k, 1, "newest", &no_context())).unwrap_failure();
        assert_eq!(failure.code, FailureCode::Conflict);
        assert!(failure.message.contains("another value"), "{failure}");
    };
    again(&mut cluster);
    cluster.crash(0);
    cluster.boot(0, false);
    again(&mut cluster);
}

/// I3: n2 has never stored the first write, so it takes the id for a new one. The others know that write as
/// replaced and took the new one for its twin: acknowledged, and gone.
#[test]
fn rule_3_an_id_used_again_where_its_first_write_is_unknown_loses_nothing() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.drop_filter = Box::new(|packet| packet.to == 1);
    cluster.put(0, &put_request(&k, 1, "v", &no_context())).unwrap_put();
    let seen = cluster.get(0, &k, 2).unwrap_get().token;
    cluster.drop_filter = Box::new(|_| false);
    cluster.put(0, &delete_request(&k, 2, WriteMode::Delete, &seen)).unwrap_put();
    let seen = cluster.get(0, &k, 2).unwrap_get().token;
    let put = put_request(&k, 1, "v", &seen);
    let stored = cluster.put(1, &put).unwrap_put();
    assert_eq!(values(&cluster.get(0, &k, 3).unwrap_get()), ["v"]);
    for at in 0..3 {
        assert_eq!(cluster.stored_item(at, &k).versions().len(), 1, "n{}", at + 1);
        assert_eq!(cluster.put(at, &put).unwrap_put().dot, stored.dot, "its own retry finds it at n{}", at + 1);
    }
}

/// I3: what the coordinator reads for a delete has the first attempt in it, and the value that came since. The
/// retry must neither be refused nor delete that one.
#[test]
fn rule_3_a_late_retry_of_a_delete_without_context_deletes_nothing_more() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "old", &no_context())).unwrap_put();
    let delete = delete_request(&k, 2, WriteMode::DeleteCurrent, &no_context());
    let first = cluster.put(0, &delete).unwrap_put();
    let seen = cluster.get(0, &k, 2).unwrap_get().token;
    cluster.put(0, &put_request(&k, 3, "new", &seen)).unwrap_put();
    for at in 0..3 {
        assert_eq!(cluster.put(at, &delete).unwrap_put().dot, first.dot, "asked at n{}", at + 1);
    }
    assert_eq!(values(&cluster.get(1, &k, 3).unwrap_get()), ["new"]);
}

/// I3: the answer to a delete is lost, somebody else writes, and the delete is asked for again. The token that it
/// was answered with had seen that write, so its client's next one replaced what nobody had shown it.
#[test]
fn rule_3_the_token_of_a_repeated_delete_has_not_seen_what_others_wrote_since() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.put(0, &PutRequest { w: 3, ..put_request(&k, 1, "old", &no_context()) }).unwrap_put();
    let delete = delete_request(&k, 2, WriteMode::DeleteCurrent, &no_context());
    cluster.put(0, &delete).unwrap_put();
    cluster.put(1, &put_request(&k, 3, "of another client", &no_context())).unwrap_put();
    let again = cluster.put(0, &delete).unwrap_put();
    assert_eq!(again.versions, 1, "what the other client wrote is there");
    cluster.put(0, &put_request(&k, 4, "next", &again.token)).unwrap_put();
    assert_eq!(values(&cluster.get(2, &k, 3).unwrap_get()), ["next", "of another client"]);
}

/// I3: a delete fails, its client reads the item again, and deletes what it sees now under the same id. It was told
/// that this is done, for the first attempt is there; and the value stayed.
#[test]
fn rule_3_a_delete_of_what_was_read_again_is_not_answered_with_its_failed_first_attempt() {
    for want in [WriteMode::Delete, WriteMode::DeleteCurrent] {
        let mut cluster = three_nodes();
        let k = address("k");
        let first = cluster.put(0, &PutRequest { w: 3, ..put_request(&k, 1, "v1", &no_context()) }).unwrap_put();
        let token = if want == WriteMode::Delete { first.token.clone() } else { no_context() };
        cluster.drop_filter =
            Box::new(|packet| (packet.to == 0 || packet.from == 0) && packet.frame.kind() == Some(Kind::Merge));
        cluster.put(0, &delete_request(&k, 2, want, &token)).unwrap_failure();
        cluster.drop_filter = Box::new(|packet| packet.to == 0 || packet.from == 0);
        cluster.put(1, &put_request(&k, 3, "v2", &first.token)).unwrap_put();
        let seen = cluster.get(2, &k, 2).unwrap_get();
        assert_eq!(values(&seen), ["v2"]);
        cluster.drop_filter = Box::new(|_| false);
        let failure = cluster.put(0, &delete_request(&k, 2, WriteMode::Delete, &seen.token)).unwrap_failure();
        assert_eq!(failure.code, FailureCode::Conflict, "{failure}");
        cluster.put(0, &delete_request(&k, 4, WriteMode::Delete, &seen.token)).unwrap_put();
        assert!(cluster.get(2, &k, 3).unwrap_get().versions.is_empty());
    }
}

/// I3: a retry at a node that never saw the first attempt mints a second dot; a reader sees one value.
#[test]
fn rule_3_two_dots_of_one_write_are_shown_once() {
    let mut cluster = three_nodes();
    let k = address("k");
    let put = put_request(&k, 1, "v", &no_context());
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
fn write_id_of_another_value_is_a_conflict() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "v", &no_context())).unwrap_put();
    let failure = cluster.put(0, &put_request(&k, 1, "other", &no_context())).unwrap_failure();
    assert_eq!(failure.code, FailureCode::Conflict);
    assert!(failure.message.contains("mint a new one per write"), "{failure}");
}

/// I4: a copy that cannot be read is unknown: it does not count, is not joined to, and does not coordinate.
#[test]
fn rule_4_unreadable_is_never_absent() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "v", &no_context())).unwrap_put();
    let key = cluster.item_key(&k);
    cluster.nodes[0].disk.failing_keys.push(key.clone());
    assert_eq!(values(&cluster.get(0, &k, 2).unwrap_get()), ["v"], "the two others answer");
    let failure = cluster.get(0, &k, 3).unwrap_failure();
    assert_eq!(failure.code, FailureCode::QuorumNotMet);
    assert!(
        failure.message.contains("of 3 answers") && failure.message.contains("(n1: unreachable, unreadable"),
        "{failure}"
    );
    let seen = cluster.get(1, &k, 2).unwrap_get().token;
    let reply = cluster.put(0, &put_request(&k, 2, "w", &seen)).unwrap_put();
    assert!(reply.stored.copies.iter().all(|copy| copy.node != cluster.views[0].me), "n1 confirms nothing");
    assert_eq!(values(&cluster.get(1, &k, 2).unwrap_get()), ["w"]);
    cluster.nodes[1].disk.failing_keys.push(key.clone());
    cluster.nodes[2].disk.failing_keys.push(key);
    let failure = cluster.put(0, &put_request(&k, 3, "x", &no_context())).unwrap_failure();
    assert_eq!(failure.code, FailureCode::QuorumNotMet, "the last owner gets a repeat, whose pre-read fails");
    assert!(failure.message.contains("an earlier attempt may still take effect"), "{failure}");
    assert!((0..3).all(|at| cluster.stored_item(at, &k).versions().iter().all(|version| version.value != "x")));
}

/// I4: a node that may have lost acknowledged writes must not make an absent answer count.
#[test]
fn rule_4_an_unverified_node_does_not_count() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.drop_filter = Box::new(|packet| packet.to == 2 && packet.frame.kind() == Some(Kind::Merge));
    cluster.put(0, &put_request(&k, 1, "v", &no_context())).unwrap_put();
    cluster.drop_filter = Box::new(|_| false);
    cluster.swap_disk(0, TestDisk::default());
    // n1 lost the write and n3 never had it: asked alone, they would say "absent".
    for at in 0..3 {
        assert_eq!(values(&cluster.get(at, &k, 2).unwrap_get()), ["v"], "asked at n{}", at + 1);
    }
    cluster.crash(1);
    let failure = cluster.get(0, &address("other"), 2).unwrap_failure();
    assert_eq!(failure.code, FailureCode::QuorumNotMet, "one verified answer is not two");
}

/// I5: a value damaged on a disk is neither shown nor spread by the write-back of a read.
#[test]
fn rule_5_a_damaged_copy_repairs_nobody() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "value", &no_context())).unwrap_put();
    let key = cluster.item_key(&k);
    for (at, value) in &mut cluster.nodes[0].disk.items {
        if at.1 == key {
            let mut corrupt = value.to_vec();
            *corrupt.last_mut().unwrap() ^= 1;
            *value = corrupt.into();
        }
    }
    for at in 0..3 {
        assert_eq!(values(&cluster.get(at, &k, 2).unwrap_get()), ["value"]);
    }
    assert_eq!(cluster.stored_item(1, &k), cluster.stored_item(2, &k));
    assert!(cluster.nodes[0].shard.as_ref().unwrap().counters().unreadable > 0);
}

#[test]
fn rule_5_a_request_damaged_on_its_way_is_refused() {
    let mut cluster = three_nodes();
    let k = address("k");
    let put = PutRequest { value: Bytes::from_static(b"w"), ..put_request(&k, 1, "v", &no_context()) };
    let failure = cluster.put(0, &put).unwrap_failure();
    assert_eq!(failure.code, FailureCode::BadInput);
    assert!(cluster.stored_item(0, &k).is_empty());
}

/// I6: a failed commit releases nothing, ever.
#[test]
fn rule_6_a_failed_commit_confirms_nothing() {
    let mut cluster = three_nodes();
    let k = address("k");
    let mut body = Vec::new();
    put_request(&k, 1, "v", &no_context()).encode(&mut body);
    let now = cluster.now;
    let header = quorate_protocol::wire::Header::new(Kind::Put, 7, 500, cluster.views[0].layout.id());
    let node = &mut cluster.nodes[0];
    let shard = node.shard.as_mut().unwrap();
    let source = crate::Source { id: crate::SourceId::new(1 << 40), arrived: now.instant };
    let frame = quorate_protocol::wire::Frame::new(header, body.into());
    shard.handle_request(now, source, frame, &mut node.disk);
    assert!(shard.has_turn());
    assert!(!shard.take_turn(now).mutations.is_empty());
    shard.handle_commit_failed();
    assert_eq!(shard.drain().count(), 0, "neither replication nor an answer leaves");
    assert!(!shard.has_turn());
}

/// I7: with `sync` nothing is confirmed, and nothing new is shown, before the fsync.
#[test]
fn rule_7_confirmations_wait_for_the_fsync() {
    let mut cluster = TestCluster::new(3, 3, Durability::Sync);
    let k = address("k");
    for node in &mut cluster.nodes {
        node.hold_fsync = true;
    }
    let put = cluster.send_put(0, &put_request(&k, 1, "v", &no_context()));
    cluster.deliver_all();
    let read = cluster.send_get(1, &k, 2);
    cluster.deliver_all();
    assert!(
        cluster.responses.is_empty(),
        "neither the write nor a read that shows it is answered: {:?}",
        cluster.responses
    );
    cluster.fsync(1);
    cluster.deliver_all();
    assert!(cluster.responses.is_empty(), "one fsynced copy is not two");
    cluster.fsync(2);
    cluster.deliver_all();
    let reply = cluster.wait_response(put).unwrap_put();
    assert_eq!(reply.stored.fsynced(), 2);
    assert_eq!(values(&cluster.wait_response(read).unwrap_get()), ["v"]);
}

/// I7: a failed quorum says how many copies exist, and where.
#[test]
fn rule_7_a_failed_write_says_what_exists() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.crash(2);
    let put = PutRequest { w: 3, ..put_request(&k, 1, "v", &no_context()) };
    let failure = cluster.put(0, &put).unwrap_failure();
    assert_eq!(failure.code, FailureCode::QuorumNotMet);
    assert!(failure.message.starts_with("write quorum not met: "), "{failure}");
    assert!(failure.message.contains("n3 did not confirm"), "{failure}");
    cluster.drop_filter = Box::new(|packet| packet.to == 1);
    let failure = cluster.put(0, &put_request(&k, 2, "w", &no_context())).unwrap_failure();
    assert!(failure.message.contains("1 of 2 copies in 5"), "{failure}");
    assert!(failure.message.contains("the write is stored on n1 and may still surface"), "{failure}");
    assert_eq!(failure.stored.len(), 1);
    assert_eq!(failure.stored[0].node, cluster.views[0].me);
}

/// I9: once a read has shown a value, no later read of a quorum may miss it.
#[test]
fn rule_9_a_strict_read_is_monotonic() {
    let mut cluster = three_nodes();
    let k = address("k");
    // The write reaches n1 only and fails.
    cluster.drop_filter = Box::new(|packet| packet.frame.kind() == Some(Kind::Merge));
    cluster.put(0, &put_request(&k, 1, "v", &no_context())).unwrap_failure();
    cluster.drop_filter = Box::new(|_| false);
    let visible = cluster.get(0, &k, 2).unwrap_get();
    assert_eq!(values(&visible), ["v"]);
    cluster.crash(0);
    assert_eq!(values(&cluster.get(1, &k, 2).unwrap_get()), ["v"], "the reader before saw it");
}

#[test]
fn rule_9_a_read_that_cannot_store_its_merge_is_not_answered() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.drop_filter = Box::new(|packet| packet.frame.kind() == Some(Kind::Merge));
    cluster.put(0, &put_request(&k, 1, "v", &no_context())).unwrap_failure();
    let failure = cluster.get(0, &k, 2).unwrap_failure();
    assert_eq!(failure.code, FailureCode::QuorumNotMet);
    assert!(failure.message.contains("answers differ"), "{failure}");
}

#[test]
fn context_ahead_of_the_coordinator_makes_it_fetch() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.drop_filter = Box::new(|packet| packet.to == 2);
    cluster.put(0, &put_request(&k, 1, "a", &no_context())).unwrap_put();
    cluster.put(0, &put_request(&k, 2, "b", &no_context())).unwrap_put();
    let one = cluster.get(1, &k, 2).unwrap_get();
    assert_eq!(values(&one), ["a", "b"]);
    cluster.drop_filter = Box::new(|_| false);
    cluster.put(2, &put_request(&k, 3, "c", &one.token)).unwrap_put();
    assert_eq!(cluster.nodes[2].shard.as_ref().unwrap().counters().fetches, 1);
    for at in 0..3 {
        assert_eq!(values(&cluster.get(at, &k, 3).unwrap_get()), ["c"]);
    }
}

/// Found by the simulator, seed 17 of `sim: wire the command line`: Y's acknowledged write was dropped, and nobody had
/// seen it. X's context names its own last write only; replaced where nobody has it, its entry in the vector
/// covered Y's earlier dot of the same actor.
#[test]
fn own_write_that_is_found_nowhere_does_not_take_an_unseen_sibling_along() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.drop_filter = Box::new(|packet| packet.to == 2);
    cluster.put(0, &put_request(&k, 1, "of y", &no_context())).unwrap_put();
    let own = cluster.put(0, &put_request(&k, 2, "of x", &no_context())).unwrap_put().token;
    cluster.drop_filter = Box::new(|packet| packet.frame.kind() == Some(Kind::Read));
    let failure = cluster.put(2, &put_request(&k, 3, "of x again", &own)).unwrap_failure();
    assert_eq!(failure.code, FailureCode::QuorumNotMet);
    assert!(failure.message.contains("nothing was written"), "{failure}");
    cluster.drop_filter = Box::new(|_| false);
    cluster.put(2, &put_request(&k, 3, "of x again", &own)).unwrap_put();
    for at in 0..3 {
        assert_eq!(values(&cluster.get(at, &k, 3).unwrap_get()), ["of x again", "of y"]);
    }
}

#[test]
fn last_writer_wins_table_keeps_one_version() {
    let mut cluster = three_nodes();
    let k = table_address("latest", "k");
    cluster.put(0, &put_request(&k, 1, "a", &no_context())).unwrap_put();
    cluster.advance(Duration::from_millis(5));
    cluster.put(1, &put_request(&k, 2, "b", &no_context())).unwrap_put();
    for at in 0..3 {
        assert_eq!(values(&cluster.get(at, &k, 3).unwrap_get()), ["b"]);
        assert_eq!(cluster.stored_item(at, &k).versions().len(), 1);
    }
}

/// Ahead of the clocks by a year, as one wrong clock has left it: nobody could write the item, nor delete it, before
/// then.
#[test]
fn last_writer_wins_item_of_the_far_future_stays_writable_and_deletable() {
    let mut cluster = three_nodes();
    let k = table_address("latest", "k");
    // None has heard of another's clock.
    cluster.nodes.iter_mut().for_each(|node| node.shard.as_mut().unwrap().set_clock_bounds(ClockBounds::NONE));
    let wall_time = cluster.now.wall_time;
    cluster.now.wall_time = WallTime::from_millis(wall_time.as_millis() + 365 * 24 * 3_600_000);
    cluster.put(0, &put_request(&k, 1, "future", &no_context())).unwrap_put();
    cluster.now.wall_time = wall_time;
    for at in 0..3 {
        let id = 10 * (at as u128 + 1);
        cluster.put(at, &put_request(&k, id, "blind", &no_context())).unwrap_put();
        let seen = cluster.get((at + 1) % 3, &k, 3).unwrap_get();
        assert_eq!(values(&seen), ["blind"]);
        cluster.put(at, &put_request(&k, id + 1, "seen", &seen.token)).unwrap_put();
        assert_eq!(values(&cluster.get((at + 1) % 3, &k, 3).unwrap_get()), ["seen"]);
        cluster.put(at, &delete_request(&k, id + 2, WriteMode::DeleteCurrent, &no_context())).unwrap_put();
        assert!(cluster.get((at + 2) % 3, &k, 3).unwrap_get().versions.is_empty());
    }
}

/// The clock of n1 is a day ahead, and the others know better.
#[test]
fn node_with_a_wrong_clock_leaves_last_writer_wins_writes_to_other_owners() {
    let mut cluster = three_nodes();
    let k = table_address("latest", "k");
    let right = cluster.now;
    let mut clock_skew = ClockSkew::default();
    for id in [2, 3] {
        clock_skew.record_sample(NodeId::new(id), right.wall_time, right.instant, right.instant);
    }
    cluster.nodes[0].shard.as_mut().unwrap().set_clock_bounds(clock_skew.bounds());
    // Only what n1 does is done by its clock.
    let request_first = |cluster: &mut TestCluster, put: &PutRequest| {
        cluster.now.wall_time = WallTime::from_millis(right.wall_time.as_millis() + 24 * 3_600_000);
        let request_id = cluster.send_put(0, put);
        cluster.now.wall_time = right.wall_time;
        cluster.deliver_all();
        cluster.wait_response(request_id)
    };
    request_first(&mut cluster, &put_request(&k, 1, "v", &no_context())).unwrap_put();
    let stamp = cluster.stored_item(1, &k).hlc();
    assert!(stamp.ahead_of(right.wall_time) < Duration::from_secs(1), "another owner has stamped it: {stamp:?}");
    // Siblings are ordered by nothing: there it coordinates as ever.
    let dot = request_first(&mut cluster, &put_request(&address("k"), 2, "v", &no_context())).unwrap_put().dot;
    assert_eq!(cluster.nodes[0].shard.as_ref().unwrap().counters().forwarded_to_owner, 1, "{dot} was not passed on");
    cluster.crash(1);
    cluster.crash(2);
    let failure =
        request_first(&mut cluster, &PutRequest { w: 1, ..put_request(&k, 3, "w", &no_context()) }).unwrap_failure();
    assert_eq!(failure.code, FailureCode::Unreadable);
    assert!(failure.message.contains("clock of n1 is 86400 s ahead of those of most members"), "{failure}");
}
