//! One test per rule, named after what a user would lose.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::membership::{WallBounds, Walls};
use quorate_protocol::types::{Address, Durability, NodeId, WallTime, WriteId};
use quorate_protocol::version::checksum;
use quorate_protocol::wire::{Body, FailureCode, Kind, PutRequest, Want};

use super::cluster::{Cluster, Disk, address, put_of, table_address, values};

fn three() -> Cluster {
    Cluster::new(3, 3, Durability::Os)
}

fn none() -> Bytes {
    Bytes::new()
}

fn delete_of(address: &Address, id: u128, want: Want, token: &Bytes) -> PutRequest {
    let checksum = checksum(address, WriteId::new(id), true, b"");
    PutRequest { want, checksum, value: none(), ..put_of(address, id, "", token) }
}

#[test]
fn value_put_at_one_node_is_read_at_every_other() {
    let mut cluster = three();
    let k = address("k");
    let reply = cluster.put(0, &put_of(&k, 1, "v", &none())).put();
    assert!(reply.stored.primaries() >= 2);
    assert_eq!(reply.stored.fallbacks(), 0);
    assert_eq!(reply.stored.fsynced(), 0, "nothing was fsynced and nothing is said to be");
    for at in 0..3 {
        assert_eq!(values(&cluster.get(at, &k, 2).got()), ["v"]);
    }
}

#[test]
fn two_writers_with_one_context_leave_two_siblings_and_a_third_resolves_them() {
    let mut cluster = three();
    let k = address("k");
    cluster.put(0, &put_of(&k, 1, "old", &none())).put();
    let seen = cluster.get(1, &k, 2).got().token;
    cluster.put(0, &put_of(&k, 2, "a", &seen)).put();
    cluster.put(1, &put_of(&k, 3, "b", &seen)).put();
    let both = cluster.get(2, &k, 2).got();
    assert_eq!(values(&both), ["a", "b"]);
    cluster.put(2, &put_of(&k, 4, "c", &both.token)).put();
    for at in 0..3 {
        assert_eq!(values(&cluster.get(at, &k, 2).got()), ["c"]);
    }
}

#[test]
fn delete_without_context_deletes_what_a_quorum_shows() {
    let mut cluster = three();
    let k = address("k");
    // n1 misses the write: its own copy alone would not do.
    cluster.lose = Box::new(|flight| flight.to == 0 && flight.frame.kind() == Some(Kind::Merge));
    cluster.put(1, &put_of(&k, 1, "v", &none())).put();
    cluster.lose = Box::new(|_| false);
    let reply = cluster.put(0, &delete_of(&k, 2, Want::DeleteSeen, &none())).put();
    assert_eq!(reply.versions, 0);
    for at in 0..3 {
        let got = cluster.get(at, &k, 2).got();
        assert!(got.versions.is_empty(), "{got:?}");
        assert!(!got.token.is_empty(), "a tombstone is known, so there is a context");
    }
}

/// Rule 1: a node that lost its disk must not mint the dots it minted before, or its new writes are swallowed.
#[test]
fn rule_1_a_lost_disk_does_not_repeat_dots() {
    let mut cluster = three();
    let k = address("k");
    let first = cluster.put(0, &put_of(&k, 1, "before", &none())).put();
    cluster.swap_disk(0, Disk::default());
    let second = cluster.put(0, &put_of(&k, 2, "after", &none())).put();
    assert_ne!(first.dot.actor(), second.dot.actor());
    assert_eq!(values(&cluster.get(1, &k, 2).got()), ["after", "before"]);
}

/// Rule 3: the answer was lost, the client asks again, here and elsewhere: one write.
#[test]
fn rule_3_a_retry_is_the_same_write() {
    let mut cluster = three();
    let k = address("k");
    let put = put_of(&k, 1, "v", &none());
    let first = cluster.put(0, &put).put();
    let again = cluster.put(0, &put).put();
    let elsewhere = cluster.put(1, &put).put();
    assert_eq!(first.dot, again.dot);
    assert_eq!(first.dot, elsewhere.dot);
    assert_eq!(values(&cluster.get(2, &k, 3).got()), ["v"]);
    assert_eq!(cluster.copy(2, &k).versions().len(), 1);
}

/// Rule 3: the write was replaced before its retry came; minting it again would bring the old value back.
#[test]
fn rule_3_a_late_retry_does_not_bring_a_replaced_value_back() {
    let mut cluster = three();
    let k = address("k");
    let put = put_of(&k, 1, "old", &none());
    let first = cluster.put(0, &put).put();
    let seen = cluster.get(0, &k, 2).got().token;
    cluster.put(0, &put_of(&k, 2, "new", &seen)).put();
    for at in 0..3 {
        assert_eq!(cluster.put(at, &put).put().dot, first.dot, "found in the change log of n{}", at + 1);
    }
    cluster.crash(0);
    cluster.boot(0, false);
    assert_eq!(cluster.put(0, &put).put().dot, first.dot, "the log outlives the process");
    assert_eq!(values(&cluster.get(2, &k, 3).got()), ["new"]);
}

/// Rule 3: what was imported, deleted and imported again was "stored by an earlier run", and absent.
#[test]
fn rule_3_an_id_used_again_over_its_deleted_write_is_refused_and_not_called_stored() {
    let mut cluster = three();
    let k = address("k");
    cluster.put(0, &put_of(&k, 1, "v", &none())).put();
    let seen = cluster.get(0, &k, 2).got().token;
    cluster.put(0, &delete_of(&k, 2, Want::Delete, &seen)).put();
    let seen = cluster.get(0, &k, 2).got().token;
    for at in 0..3 {
        let failure = cluster.put(at, &put_of(&k, 1, "v", &seen)).failed();
        assert_eq!(failure.code, FailureCode::Conflict);
        assert!(failure.message.contains("the context has seen"), "{failure}");
    }
    cluster.put(0, &put_of(&k, 3, "v", &seen)).put();
    assert_eq!(values(&cluster.get(1, &k, 3).got()), ["v"]);
}

/// Rule 3: the new value was never stored, and its client was told that it is.
#[test]
fn rule_3_an_id_used_for_another_value_is_refused_after_its_write_was_replaced_too() {
    let mut cluster = three();
    let k = address("k");
    let first = cluster.put(0, &put_of(&k, 1, "old", &none())).put();
    cluster.put(0, &put_of(&k, 2, "new", &first.token)).put();
    let again = |cluster: &mut Cluster| {
        let failure = cluster.put(0, &put_of(&k, 1, "newest", &none())).failed();
        assert_eq!(failure.code, FailureCode::Conflict);
        assert!(failure.message.contains("another value"), "{failure}");
    };
    again(&mut cluster);
    cluster.crash(0);
    cluster.boot(0, false);
    again(&mut cluster);
}

/// Rule 3: n2 has never stored the first write, so it takes the id for a new one. The others know that write as
/// replaced and took the new one for its twin: acknowledged, and gone.
#[test]
fn rule_3_an_id_used_again_where_its_first_write_is_unknown_loses_nothing() {
    let mut cluster = three();
    let k = address("k");
    cluster.lose = Box::new(|flight| flight.to == 1);
    cluster.put(0, &put_of(&k, 1, "v", &none())).put();
    let seen = cluster.get(0, &k, 2).got().token;
    cluster.lose = Box::new(|_| false);
    cluster.put(0, &delete_of(&k, 2, Want::Delete, &seen)).put();
    let seen = cluster.get(0, &k, 2).got().token;
    let put = put_of(&k, 1, "v", &seen);
    let stored = cluster.put(1, &put).put();
    assert_eq!(values(&cluster.get(0, &k, 3).got()), ["v"]);
    for at in 0..3 {
        assert_eq!(cluster.copy(at, &k).versions().len(), 1, "n{}", at + 1);
        assert_eq!(cluster.put(at, &put).put().dot, stored.dot, "its own retry finds it at n{}", at + 1);
    }
}

/// Rule 3: what the coordinator reads for a delete has the first attempt in it, and the value that came since. The
/// retry must neither be refused nor delete that one.
#[test]
fn rule_3_a_late_retry_of_a_delete_without_context_deletes_nothing_more() {
    let mut cluster = three();
    let k = address("k");
    cluster.put(0, &put_of(&k, 1, "old", &none())).put();
    let delete = delete_of(&k, 2, Want::DeleteSeen, &none());
    let first = cluster.put(0, &delete).put();
    let seen = cluster.get(0, &k, 2).got().token;
    cluster.put(0, &put_of(&k, 3, "new", &seen)).put();
    for at in 0..3 {
        assert_eq!(cluster.put(at, &delete).put().dot, first.dot, "asked at n{}", at + 1);
    }
    assert_eq!(values(&cluster.get(1, &k, 3).got()), ["new"]);
}

/// Rule 3: the answer to a delete is lost, somebody else writes, and the delete is asked for again. The token that it
/// was answered with had seen that write, so its client's next one replaced what nobody had shown it.
#[test]
fn rule_3_the_token_of_a_repeated_delete_has_not_seen_what_others_wrote_since() {
    let mut cluster = three();
    let k = address("k");
    cluster.put(0, &PutRequest { w: 3, ..put_of(&k, 1, "old", &none()) }).put();
    let delete = delete_of(&k, 2, Want::DeleteSeen, &none());
    cluster.put(0, &delete).put();
    cluster.put(1, &put_of(&k, 3, "of another client", &none())).put();
    let again = cluster.put(0, &delete).put();
    assert_eq!(again.versions, 1, "what the other client wrote is there");
    cluster.put(0, &put_of(&k, 4, "next", &again.token)).put();
    assert_eq!(values(&cluster.get(2, &k, 3).got()), ["next", "of another client"]);
}

/// Rule 3: a delete fails, its client reads the item again, and deletes what it sees now under the same id. It was told
/// that this is done, for the first attempt is there; and the value stayed.
#[test]
fn rule_3_a_delete_of_what_was_read_again_is_not_answered_with_its_failed_first_attempt() {
    for want in [Want::Delete, Want::DeleteSeen] {
        let mut cluster = three();
        let k = address("k");
        let first = cluster.put(0, &PutRequest { w: 3, ..put_of(&k, 1, "v1", &none()) }).put();
        let token = if want == Want::Delete { first.token.clone() } else { none() };
        cluster.lose =
            Box::new(|flight| (flight.to == 0 || flight.from == 0) && flight.frame.kind() == Some(Kind::Merge));
        cluster.put(0, &delete_of(&k, 2, want, &token)).failed();
        cluster.lose = Box::new(|flight| flight.to == 0 || flight.from == 0);
        cluster.put(1, &put_of(&k, 3, "v2", &first.token)).put();
        let seen = cluster.get(2, &k, 2).got();
        assert_eq!(values(&seen), ["v2"]);
        cluster.lose = Box::new(|_| false);
        let failure = cluster.put(0, &delete_of(&k, 2, Want::Delete, &seen.token)).failed();
        assert_eq!(failure.code, FailureCode::Conflict, "{failure}");
        cluster.put(0, &delete_of(&k, 4, Want::Delete, &seen.token)).put();
        assert!(cluster.get(2, &k, 3).got().versions.is_empty());
    }
}

/// Rule 3: a retry at a node that never saw the first attempt mints a second dot; a reader sees one value.
#[test]
fn rule_3_two_dots_of_one_write_are_shown_once() {
    let mut cluster = three();
    let k = address("k");
    let put = put_of(&k, 1, "v", &none());
    cluster.lose = Box::new(|flight| flight.frame.kind() == Some(Kind::Merge));
    let failure = cluster.put(0, &put).failed();
    assert_eq!(failure.code, FailureCode::QuorumNotMet);
    cluster.lose = Box::new(|_| false);
    cluster.put(1, &put).put();
    let got = cluster.get(0, &k, 3).got();
    assert_eq!(values(&got), ["v"]);
    cluster.put(0, &put_of(&k, 2, "w", &got.token)).put();
    assert_eq!(values(&cluster.get(2, &k, 3).got()), ["w"]);
}

#[test]
fn write_id_of_another_value_is_a_conflict() {
    let mut cluster = three();
    let k = address("k");
    cluster.put(0, &put_of(&k, 1, "v", &none())).put();
    let failure = cluster.put(0, &put_of(&k, 1, "other", &none())).failed();
    assert_eq!(failure.code, FailureCode::Conflict);
    assert!(failure.message.contains("mint a new one per write"), "{failure}");
}

/// Rule 4: a copy that cannot be read is unknown: it does not count, is not joined to, and does not coordinate.
#[test]
fn rule_4_unreadable_is_never_absent() {
    let mut cluster = three();
    let k = address("k");
    cluster.put(0, &put_of(&k, 1, "v", &none())).put();
    let key = cluster.item_key(&k);
    cluster.nodes[0].disk.broken.push(key.clone());
    assert_eq!(values(&cluster.get(0, &k, 2).got()), ["v"], "the two others answer");
    let failure = cluster.get(0, &k, 3).failed();
    assert_eq!(failure.code, FailureCode::QuorumNotMet);
    assert!(
        failure.message.contains("of 3 answers") && failure.message.contains("(n1: unreachable, unreadable"),
        "{failure}"
    );
    let seen = cluster.get(1, &k, 2).got().token;
    let reply = cluster.put(0, &put_of(&k, 2, "w", &seen)).put();
    assert!(reply.stored.copies.iter().all(|copy| copy.node != cluster.view[0].me), "n1 confirms nothing");
    assert_eq!(values(&cluster.get(1, &k, 2).got()), ["w"]);
    cluster.nodes[1].disk.broken.push(key.clone());
    cluster.nodes[2].disk.broken.push(key);
    let failure = cluster.put(0, &put_of(&k, 3, "x", &none())).failed();
    assert_eq!(failure.code, FailureCode::Unreadable);
}

/// Rule 4: a node that may have lost acknowledged writes must not make an absent answer count.
#[test]
fn rule_4_an_unverified_node_does_not_count() {
    let mut cluster = three();
    let k = address("k");
    cluster.lose = Box::new(|flight| flight.to == 2 && flight.frame.kind() == Some(Kind::Merge));
    cluster.put(0, &put_of(&k, 1, "v", &none())).put();
    cluster.lose = Box::new(|_| false);
    cluster.swap_disk(0, Disk::default());
    // n1 lost the write and n3 never had it: asked alone, they would say "absent".
    for at in 0..3 {
        assert_eq!(values(&cluster.get(at, &k, 2).got()), ["v"], "asked at n{}", at + 1);
    }
    cluster.crash(1);
    let failure = cluster.get(0, &address("other"), 2).failed();
    assert_eq!(failure.code, FailureCode::QuorumNotMet, "one verified answer is not two");
}

/// Rule 5: a value damaged on a disk is neither shown nor spread by the write-back of a read.
#[test]
fn rule_5_a_damaged_copy_repairs_nobody() {
    let mut cluster = three();
    let k = address("k");
    cluster.put(0, &put_of(&k, 1, "value", &none())).put();
    let key = cluster.item_key(&k);
    for (at, value) in &mut cluster.nodes[0].disk.items {
        if at.1 == key {
            let mut damaged = value.to_vec();
            *damaged.last_mut().unwrap() ^= 1;
            *value = damaged.into();
        }
    }
    for at in 0..3 {
        assert_eq!(values(&cluster.get(at, &k, 2).got()), ["value"]);
    }
    assert_eq!(cluster.copy(1, &k), cluster.copy(2, &k));
    assert!(cluster.nodes[0].shard.as_ref().unwrap().counters().unreadable > 0);
}

#[test]
fn rule_5_a_request_damaged_on_its_way_is_refused() {
    let mut cluster = three();
    let k = address("k");
    let put = PutRequest { value: Bytes::from_static(b"w"), ..put_of(&k, 1, "v", &none()) };
    let failure = cluster.put(0, &put).failed();
    assert_eq!(failure.code, FailureCode::BadInput);
    assert!(cluster.copy(0, &k).is_empty());
}

/// Rule 6: a failed commit releases nothing, ever.
#[test]
fn rule_6_a_failed_commit_confirms_nothing() {
    let mut cluster = three();
    let k = address("k");
    let mut body = Vec::new();
    put_of(&k, 1, "v", &none()).encode(&mut body);
    let now = cluster.now;
    let header = quorate_protocol::wire::Header::new(Kind::Put, 7, 500, cluster.view[0].layout.id());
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

/// Rule 7: with `sync` nothing is confirmed, and nothing new is shown, before the fsync.
#[test]
fn rule_7_confirmations_wait_for_the_fsync() {
    let mut cluster = Cluster::new(3, 3, Durability::Sync);
    let k = address("k");
    for node in &mut cluster.nodes {
        node.hold_fsync = true;
    }
    let put = cluster.ask_put(0, &put_of(&k, 1, "v", &none()));
    cluster.settle();
    let read = cluster.ask_get(1, &k, 2);
    cluster.settle();
    assert!(cluster.told.is_empty(), "neither the write nor a read that shows it is answered: {:?}", cluster.told);
    cluster.fsync(1);
    cluster.settle();
    assert!(cluster.told.is_empty(), "one fsynced copy is not two");
    cluster.fsync(2);
    cluster.settle();
    let reply = cluster.told_now(put).put();
    assert_eq!(reply.stored.fsynced(), 2);
    assert_eq!(values(&cluster.told_now(read).got()), ["v"]);
}

/// Rule 7: a failed quorum says how many copies exist, and where.
#[test]
fn rule_7_a_failed_write_says_what_exists() {
    let mut cluster = three();
    let k = address("k");
    cluster.crash(2);
    let put = PutRequest { w: 3, ..put_of(&k, 1, "v", &none()) };
    let failure = cluster.put(0, &put).failed();
    assert_eq!(failure.code, FailureCode::QuorumNotMet);
    assert!(failure.message.starts_with("write quorum not met: "), "{failure}");
    assert!(failure.message.contains("n3 did not confirm"), "{failure}");
    cluster.lose = Box::new(|flight| flight.to == 1);
    let failure = cluster.put(0, &put_of(&k, 2, "w", &none())).failed();
    assert!(failure.message.contains("1 of 2 copies in 5"), "{failure}");
    assert!(failure.message.contains("the write is stored on n1 and may still surface"), "{failure}");
    assert_eq!(failure.stored.len(), 1);
    assert_eq!(failure.stored[0].node, cluster.view[0].me);
}

/// Rule 9: once a read has shown a value, no later read of a quorum may miss it.
#[test]
fn rule_9_a_strict_read_is_monotonic() {
    let mut cluster = three();
    let k = address("k");
    // The write reaches n1 only and fails.
    cluster.lose = Box::new(|flight| flight.frame.kind() == Some(Kind::Merge));
    cluster.put(0, &put_of(&k, 1, "v", &none())).failed();
    cluster.lose = Box::new(|_| false);
    let shown = cluster.get(0, &k, 2).got();
    assert_eq!(values(&shown), ["v"]);
    cluster.crash(0);
    assert_eq!(values(&cluster.get(1, &k, 2).got()), ["v"], "the reader before saw it");
}

#[test]
fn rule_9_a_read_that_cannot_store_its_merge_is_not_answered() {
    let mut cluster = three();
    let k = address("k");
    cluster.lose = Box::new(|flight| flight.frame.kind() == Some(Kind::Merge));
    cluster.put(0, &put_of(&k, 1, "v", &none())).failed();
    let failure = cluster.get(0, &k, 2).failed();
    assert_eq!(failure.code, FailureCode::QuorumNotMet);
    assert!(failure.message.contains("answers differ"), "{failure}");
}

#[test]
fn context_ahead_of_the_coordinator_makes_it_fetch() {
    let mut cluster = three();
    let k = address("k");
    cluster.lose = Box::new(|flight| flight.to == 2);
    cluster.put(0, &put_of(&k, 1, "a", &none())).put();
    cluster.put(0, &put_of(&k, 2, "b", &none())).put();
    let one = cluster.get(1, &k, 2).got();
    assert_eq!(values(&one), ["a", "b"]);
    cluster.lose = Box::new(|_| false);
    cluster.put(2, &put_of(&k, 3, "c", &one.token)).put();
    assert_eq!(cluster.nodes[2].shard.as_ref().unwrap().counters().fetches, 1);
    for at in 0..3 {
        assert_eq!(values(&cluster.get(at, &k, 3).got()), ["c"]);
    }
}

/// Found by the simulator, seed 17 of `sim: wire the command line`: Y's acknowledged write was dropped, and nobody had
/// seen it. X's context names its own last write only; replaced where nobody has it, its entry in the vector
/// covered Y's earlier dot of the same actor.
#[test]
fn own_write_that_is_found_nowhere_does_not_take_an_unseen_sibling_along() {
    let mut cluster = three();
    let k = address("k");
    cluster.lose = Box::new(|flight| flight.to == 2);
    cluster.put(0, &put_of(&k, 1, "of y", &none())).put();
    let own = cluster.put(0, &put_of(&k, 2, "of x", &none())).put().token;
    cluster.lose = Box::new(|flight| flight.frame.kind() == Some(Kind::Read));
    let failure = cluster.put(2, &put_of(&k, 3, "of x again", &own)).failed();
    assert_eq!(failure.code, FailureCode::QuorumNotMet);
    assert!(failure.message.contains("nothing was written"), "{failure}");
    cluster.lose = Box::new(|_| false);
    cluster.put(2, &put_of(&k, 3, "of x again", &own)).put();
    for at in 0..3 {
        assert_eq!(values(&cluster.get(at, &k, 3).got()), ["of x again", "of y"]);
    }
}

#[test]
fn last_writer_wins_table_keeps_one_version() {
    let mut cluster = three();
    let k = table_address("latest", "k");
    cluster.put(0, &put_of(&k, 1, "a", &none())).put();
    cluster.pass(Duration::from_millis(5));
    cluster.put(1, &put_of(&k, 2, "b", &none())).put();
    for at in 0..3 {
        assert_eq!(values(&cluster.get(at, &k, 3).got()), ["b"]);
        assert_eq!(cluster.copy(at, &k).versions().len(), 1);
    }
}

/// Ahead of the clocks by a year, as one wrong clock has left it: nobody could write the item, nor delete it, before
/// then.
#[test]
fn last_writer_wins_item_of_the_far_future_stays_writable_and_deletable() {
    let mut cluster = three();
    let k = table_address("latest", "k");
    // None has heard of another's clock.
    cluster.nodes.iter_mut().for_each(|node| node.shard.as_mut().unwrap().set_wall_bounds(WallBounds::NONE));
    let wall = cluster.now.wall;
    cluster.now.wall = WallTime::from_millis(wall.as_millis() + 365 * 24 * 3_600_000);
    cluster.put(0, &put_of(&k, 1, "future", &none())).put();
    cluster.now.wall = wall;
    for at in 0..3 {
        let id = 10 * (at as u128 + 1);
        cluster.put(at, &put_of(&k, id, "blind", &none())).put();
        let seen = cluster.get((at + 1) % 3, &k, 3).got();
        assert_eq!(values(&seen), ["blind"]);
        cluster.put(at, &put_of(&k, id + 1, "seen", &seen.token)).put();
        assert_eq!(values(&cluster.get((at + 1) % 3, &k, 3).got()), ["seen"]);
        cluster.put(at, &delete_of(&k, id + 2, Want::DeleteSeen, &none())).put();
        assert!(cluster.get((at + 2) % 3, &k, 3).got().versions.is_empty());
    }
}

/// The clock of n1 is a day ahead, and the others know better.
#[test]
fn node_with_a_wrong_clock_leaves_last_writer_wins_writes_to_other_owners() {
    let mut cluster = three();
    let k = table_address("latest", "k");
    let right = cluster.now;
    let mut walls = Walls::default();
    for id in [2, 3] {
        walls.hear(NodeId::new(id), right.wall, right.instant, right.instant);
    }
    cluster.nodes[0].shard.as_mut().unwrap().set_wall_bounds(walls.bounds());
    // Only what n1 does is done by its clock.
    let ask_first = |cluster: &mut Cluster, put: &PutRequest| {
        cluster.now.wall = WallTime::from_millis(right.wall.as_millis() + 24 * 3_600_000);
        let asked = cluster.ask_put(0, put);
        cluster.now.wall = right.wall;
        cluster.settle();
        cluster.told_now(asked)
    };
    ask_first(&mut cluster, &put_of(&k, 1, "v", &none())).put();
    let stamp = cluster.copy(1, &k).hlc();
    assert!(stamp.ahead_of(right.wall) < Duration::from_secs(1), "another owner has stamped it: {stamp:?}");
    // Siblings are ordered by nothing: there it coordinates as ever.
    let dot = ask_first(&mut cluster, &put_of(&address("k"), 2, "v", &none())).put().dot;
    assert_eq!(cluster.nodes[0].shard.as_ref().unwrap().counters().relayed, 1, "{dot} was not passed on");
    cluster.crash(1);
    cluster.crash(2);
    let failure = ask_first(&mut cluster, &PutRequest { w: 1, ..put_of(&k, 3, "w", &none()) }).failed();
    assert_eq!(failure.code, FailureCode::Unreadable);
    assert!(failure.message.contains("clock of n1 is 86400 s ahead of those of most members"), "{failure}");
}
