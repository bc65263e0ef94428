//! I8: deletes stay deleted, and tombstones go, whatever comes late.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::merkle::item_hash;
use quorate_protocol::types::{ActorId, Address, Durability, Expiry, Hlc, Strictness, WallTime, WriteId};
use quorate_protocol::version::{Dot, Siblings, Version, VersionVector, checksum};
use quorate_protocol::wire::{
    Body, Frame, Header, Kind, MergeRequest, PutReply, PutRequest, ReapRequest, Reaped, WriteMode,
};

use super::anti_entropy::{
    assert_converged, clock, corrupt_record, drop_merges_to, heal_network, locate, put, run_exchanges, shard,
    three_nodes,
};
use super::cluster::{Packet, TestCluster, address, put_request, table_address, values};
use super::known_bugs::shift_clocks;
use crate::{Counters, InjectedBug};

pub(super) fn delete_request(address: &Address, id: u128, token: &Bytes) -> PutRequest {
    let checksum = checksum(address, WriteId::new(id), true, &[]);
    PutRequest { mode: WriteMode::Delete, checksum, ..put_request(address, id, "", token) }
}

/// Deletes what a read shows.
pub(super) fn delete(cluster: &mut TestCluster, at: usize, address: &Address, id: u128) -> PutReply {
    let token = cluster.get(at, address, 2).unwrap_get().token;
    cluster.put(at, &delete_request(address, id, &token)).unwrap_put()
}

pub(super) fn is_stored(cluster: &TestCluster, at: usize, address: &Address) -> bool {
    cluster.nodes[at].disk.items.contains_key(&locate(cluster, address))
}

pub(super) fn counters(cluster: &TestCluster, at: usize) -> &Counters {
    shard(cluster, at).counters()
}

pub(super) fn blocked_count(cluster: &TestCluster, at: usize, why: &str) -> u64 {
    counters(cluster, at).reaping_blocked.get(why).copied().unwrap_or(0)
}

/// The first frame of a kind on its way to a node.
pub(super) fn find_packet(cluster: &TestCluster, kind: Kind, to: usize) -> Packet {
    let fits = |packet: &&Packet| packet.to == to && packet.frame.kind() == Some(kind);
    cluster.network.iter().find(fits).expect("such a frame is on its way").clone()
}

/// The owners of an item, in the order in which they begin to reap it.
pub(super) fn ranked_owners(cluster: &TestCluster, address: &Address) -> Vec<usize> {
    let partition = locate(cluster, address).0;
    cluster.owners(partition).into_iter().map(usize::from).collect()
}

/// Another item of the same partition.
fn key_in_same_partition(cluster: &TestCluster, of: &Address) -> Address {
    let beside = |other: &Address| locate(cluster, other).0 == locate(cluster, of).0;
    (0..1_000).map(|at| address(&format!("beside-{at}"))).find(beside).expect("there are few partitions")
}

/// Long enough for whatever was backing off.
pub(super) fn run_exchanges_long(cluster: &mut TestCluster) {
    (0..3).for_each(|_| run_exchanges(cluster));
}

/// Lets time pass until a frame of a kind is on its way to a node.
pub(super) fn run_until_packet(cluster: &mut TestCluster, kind: Kind, to: usize) -> Packet {
    for _ in 0..2_000 {
        let is_in_flight = |packet: &Packet| packet.to == to && packet.frame.kind() == Some(kind);
        if cluster.network.iter().any(is_in_flight) {
            return find_packet(cluster, kind, to);
        }
        match cluster.network.pop_front() {
            Some(packet) => cluster.deliver(packet),
            None => cluster.advance(Duration::from_millis(50)),
        }
    }
    panic!("no {kind:?} was sent to node {to}");
}

/// A value that was written to all, and the frame that took it to node 2.
fn write_and_capture(cluster: &mut TestCluster, address: &Address, id: u128, value: &str) -> (Dot, Packet) {
    let request_id = cluster.send_put(0, &put_request(address, id, value, &Bytes::new()));
    let late = find_packet(cluster, Kind::Merge, 2);
    cluster.deliver_all();
    (cluster.wait_response(request_id).unwrap_put().dot, late)
}

#[test]
fn rule_8_a_deleted_item_is_reaped_with_all_owners_and_its_dots_stay_covered() {
    let mut cluster = three_nodes(Durability::Sync);
    let k = address("k");
    let dot = put(&mut cluster, 0, &k, 1, "v");
    let deleted = delete(&mut cluster, 1, &k, 2).dot;
    run_exchanges(&mut cluster);
    for at in 0..3 {
        assert!(!is_stored(&cluster, at, &k), "n{} still has it", at + 1);
        assert!([dot, deleted].iter().all(|dot| clock(&cluster, at, &k).covers_up_to(*dot)));
        assert_eq!((counters(&cluster, at).reaped, shard(&cluster, at).reapable()), (1, 0));
    }
    assert_converged(&cluster, &[k]);
}

/// A disk that fails a lookup once is no reason to keep a tombstone for ever.
#[test]
fn rule_8_a_tombstone_that_cannot_be_read_for_a_while_is_reaped_afterwards() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    put(&mut cluster, 0, &k, 1, "v");
    delete(&mut cluster, 1, &k, 2);
    let key = locate(&cluster, &k).1;
    for node in &mut cluster.nodes {
        node.disk.failing_keys.push(key.clone());
    }
    run_exchanges(&mut cluster);
    for at in 0..3 {
        assert!(is_stored(&cluster, at, &k));
        assert!(blocked_count(&cluster, at, "unreadable") > 0, "n{} has tried", at + 1);
        assert!(!shard(&cluster, at).is_reaping(locate(&cluster, &k).0), "it asks nobody");
        cluster.nodes[at].disk.failing_keys.clear();
    }
    run_exchanges_long(&mut cluster);
    for at in 0..3 {
        assert!(!is_stored(&cluster, at, &k), "n{} still has it", at + 1);
        assert_eq!(shard(&cluster, at).reapable(), 0);
    }
    assert_converged(&cluster, &[k]);
}

/// `riak_kv` #1094, the doomstone: delete, reap, create again, then a late frame with the old value.
#[test]
fn rule_8_a_late_frame_does_not_bring_a_reaped_item_back() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    let (_, late) = write_and_capture(&mut cluster, &k, 1, "old");
    delete(&mut cluster, 0, &k, 2);
    run_exchanges(&mut cluster);
    assert!(!is_stored(&cluster, 2, &k));
    let refused = counters(&cluster, 2).refused_as_obsolete;
    cluster.deliver(late.clone());
    cluster.deliver_all();
    assert!(!is_stored(&cluster, 2, &k));
    assert_eq!(counters(&cluster, 2).refused_as_obsolete, refused + 1);
    assert!(cluster.get(2, &k, 3).unwrap_get().versions.is_empty());
    put(&mut cluster, 1, &k, 3, "new");
    cluster.deliver(late);
    run_exchanges(&mut cluster);
    for at in 0..3 {
        assert_eq!(values(&cluster.get(at, &k, 3).unwrap_get()), ["new"]);
    }
    assert_converged(&cluster, &[k]);
}

/// With the damaged record of one item the clock is forgotten, which is all that is left of another one.
#[test]
fn rule_8_a_late_frame_does_not_bring_a_reaped_item_back_beside_a_record_that_has_rotted() {
    let broken = Some(InjectedBug::ForgetWholeClock);
    for (broken, is_read) in [(None, true), (broken, true), (None, false), (broken, false)] {
        let mut cluster = three_nodes(Durability::Os);
        cluster.inject_bug(broken);
        let k = address("k");
        let other = key_in_same_partition(&cluster, &k);
        let (_, late) = write_and_capture(&mut cluster, &k, 1, "old");
        delete(&mut cluster, 0, &k, 2);
        put(&mut cluster, 0, &other, 3, "rots");
        run_exchanges(&mut cluster);
        corrupt_record(&mut cluster, 2, &other);
        cluster.drop_filter = Box::new(|packet: &Packet| packet.frame.kind() == Some(Kind::Compare));
        if is_read {
            cluster.get(2, &other, 2).unwrap_get();
        } else {
            let now = cluster.now;
            cluster.nodes[2].shard.as_mut().unwrap().scrub(now);
            run_exchanges(&mut cluster);
        }
        assert_eq!(counters(&cluster, 2).clocks_reset, 1);
        cluster.deliver(late);
        cluster.deliver_all();
        assert_eq!(is_stored(&cluster, 2, &k), broken.is_some());
    }
}

/// The clock that is kept for other items would call it obsolete, and of two owners the other one would drop it.
#[test]
fn rule_8_a_record_that_is_gone_beside_one_that_has_rotted_is_restored() {
    let mut cluster = TestCluster::new(2, 2, Durability::Os);
    let k = address("k");
    let other = key_in_same_partition(&cluster, &k);
    put(&mut cluster, 0, &k, 1, "gone");
    put(&mut cluster, 0, &other, 2, "rots");
    run_exchanges(&mut cluster);
    let gone = locate(&cluster, &k);
    cluster.nodes[1].disk.items.remove(&gone);
    corrupt_record(&mut cluster, 1, &other);
    cluster.get(1, &other, 1).unwrap_get();
    run_exchanges(&mut cluster);
    assert_eq!((counters(&cluster, 1).corrupt_items_repaired, counters(&cluster, 1).corruptions_detected), (1, 1));
    assert_eq!(values(&cluster.get(1, &k, 1).unwrap_get()), ["gone"]);
}

/// What comes late is the tombstone, and it must not take the new value along.
#[test]
fn rule_8_a_late_tombstone_does_not_delete_what_was_created_after_it_was_reaped() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    put(&mut cluster, 0, &k, 1, "old");
    let token = cluster.get(0, &k, 2).unwrap_get().token;
    cluster.send_put(0, &delete_request(&k, 2, &token));
    let late = find_packet(&cluster, Kind::Merge, 2);
    run_exchanges(&mut cluster);
    assert!(!is_stored(&cluster, 2, &k));
    put(&mut cluster, 1, &k, 3, "new");
    cluster.deliver(late);
    run_exchanges(&mut cluster);
    for at in 0..3 {
        assert_eq!(values(&cluster.get(at, &k, 3).unwrap_get()), ["new"]);
    }
    assert_converged(&cluster, &[k]);
}

/// Cassandra's `gc_grace`: a node that was away for longer than tombstones live brings what was deleted meanwhile.
#[test]
fn rule_8_no_time_is_long_enough_to_reap_without_an_owner_that_is_away() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    put(&mut cluster, 0, &k, 1, "v");
    cluster.crash(2);
    delete(&mut cluster, 0, &k, 2);
    run_exchanges(&mut cluster);
    cluster.advance(Duration::from_secs(30 * 24 * 3_600));
    run_exchanges(&mut cluster);
    assert!(is_stored(&cluster, 0, &k) && is_stored(&cluster, 1, &k), "n3 has not confirmed it");
    assert!(blocked_count(&cluster, 0, "unreachable") > 0);
    cluster.boot(2, false);
    run_exchanges_long(&mut cluster);
    assert!((0..3).all(|at| !is_stored(&cluster, at, &k)));
    assert!(cluster.get(2, &k, 2).unwrap_get().versions.is_empty());
    assert_converged(&cluster, &[k]);
}

/// `riak_kv` #1777: a write that comes between the confirmation and the reaping stays.
#[test]
fn rule_8_a_write_between_confirmation_and_reaping_stays() {
    for with_context in [true, false] {
        let mut cluster = three_nodes(Durability::Os);
        let k = address("k");
        let ranks = ranked_owners(&cluster, &k);
        let (first, last) = (ranks[0], ranks[2]);
        put(&mut cluster, 0, &k, 1, "v");
        let token = delete(&mut cluster, 0, &k, 2).token;
        run_until_packet(&mut cluster, Kind::Reap, last);
        assert!(!is_stored(&cluster, first, &k), "the one that began has ended it");
        let delayed: Vec<Packet> = cluster.network.drain(..).collect();
        let token = if with_context { token } else { Bytes::new() };
        drop_merges_to(&mut cluster, first);
        cluster.put(last, &put_request(&k, 3, "new", &token)).unwrap_put();
        heal_network(&mut cluster);
        for packet in delayed {
            cluster.deliver(packet);
        }
        cluster.deliver_all();
        assert_eq!(values(&cluster.get(ranks[1], &k, 3).unwrap_get()), ["new"], "with context: {with_context}");
        run_exchanges(&mut cluster);
        assert_eq!(values(&cluster.get(first, &k, 1).unwrap_get()), ["new"], "with context: {with_context}");
        assert_converged(&cluster, &[k]);
    }
}

/// `riak_kv` #1336: a round that was lost on its way is begun again.
#[test]
fn rule_8_a_round_that_nobody_answered_is_begun_again() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    put(&mut cluster, 0, &k, 1, "v");
    delete(&mut cluster, 0, &k, 2);
    cluster.drop_filter = Box::new(|packet: &Packet| packet.frame.kind() == Some(Kind::ConfirmReply));
    run_exchanges(&mut cluster);
    assert!((0..3).all(|at| is_stored(&cluster, at, &k)));
    assert!((0..3).any(|at| blocked_count(&cluster, at, "silent") > 0));
    heal_network(&mut cluster);
    run_exchanges_long(&mut cluster);
    assert!((0..3).all(|at| !is_stored(&cluster, at, &k)));
}

/// `riak_kv` #311: one owner with an older copy blocks only until an exchange has brought it up to date.
#[test]
fn rule_8_an_owner_with_an_older_copy_is_brought_up_to_date_first() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    put(&mut cluster, 0, &k, 1, "v");
    cluster.drop_filter = Box::new(|packet: &Packet| match packet.frame.kind() {
        Some(Kind::Merge) => packet.to == 2,
        kind => kind == Some(Kind::Compare),
    });
    delete(&mut cluster, 0, &k, 2);
    run_until_packet(&mut cluster, Kind::ConfirmReply, 0);
    assert_eq!(cluster.stored_item(2, &k).versions().iter().filter(|delayed| !delayed.tombstone).count(), 1);
    heal_network(&mut cluster);
    run_exchanges_long(&mut cluster);
    assert!((0..3).all(|at| !is_stored(&cluster, at, &k)));
    assert_converged(&cluster, &[k]);
}

#[test]
fn rule_8_an_owner_that_missed_the_reaping_ends_its_tombstone_later() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    let last = ranked_owners(&cluster, &k)[2];
    put(&mut cluster, 0, &k, 1, "v");
    delete(&mut cluster, 0, &k, 2);
    cluster.drop_filter = Box::new(move |packet: &Packet| packet.to == last && packet.frame.kind() == Some(Kind::Reap));
    run_exchanges(&mut cluster);
    assert!((0..3).all(|at| !is_stored(&cluster, at, &k)));
    assert_eq!((counters(&cluster, last).reaped, counters(&cluster, last).dropped_obsolete), (0, 1));
    assert_converged(&cluster, &[k]);
}

/// Two owners missed the reaping, and by their clocks it is too early for it, or has become so with a change of the
/// table (seed 9420004767). They keep the tombstone until it is not: a new value has to be stamped above it.
#[test]
fn rule_8_a_tombstone_that_one_owner_has_reaped_waits_for_the_clocks_of_two_others_and_no_longer() {
    let mut cluster = three_nodes(Durability::Os);
    let k = table_address("latest", "k");
    let reaper = ranked_owners(&cluster, &k)[0];
    put(&mut cluster, 0, &k, 1, "v");
    cluster.drop_filter = Box::new(move |packet: &Packet| match packet.frame.kind() {
        Some(Kind::Reap | Kind::Compare) => true,
        Some(Kind::Confirm) => packet.from != reaper,
        _ => false,
    });
    delete(&mut cluster, 0, &k, 2);
    shift_clocks(&mut cluster, 11);
    run_exchanges(&mut cluster);
    assert!((0..3).all(|at| is_stored(&cluster, at, &k) == (at != reaper)));
    shift_clocks(&mut cluster, -11);
    heal_network(&mut cluster);
    run_exchanges(&mut cluster);
    assert!((0..3).all(|at| is_stored(&cluster, at, &k) == (at != reaper)));
    shift_clocks(&mut cluster, 11);
    run_exchanges_long(&mut cluster);
    assert!((0..3).all(|at| !is_stored(&cluster, at, &k)), "it is over with all of them");
}

/// Each of the two would wait for the other to know the past again, and both refuse to learn it while they differ from
/// the owner that has reaped the item.
#[test]
fn rule_8_a_tombstone_that_two_owners_kept_when_they_lost_their_clocks_is_reaped() {
    let mut cluster = three_nodes(Durability::Os);
    let (k, other) = (address("k"), key_in_same_partition(&cluster, &address("k")));
    put(&mut cluster, 0, &k, 1, "v");
    put(&mut cluster, 0, &other, 2, "w");
    run_exchanges(&mut cluster);
    let reaper = ranked_owners(&cluster, &k)[0];
    let late: Vec<usize> = (0..3).filter(|at| *at != reaper).collect();
    cluster.drop_filter = Box::new(move |packet: &Packet| match packet.frame.kind() {
        Some(Kind::Reap | Kind::Compare) => true,
        Some(Kind::Confirm) => packet.from != reaper,
        _ => false,
    });
    delete(&mut cluster, 0, &k, 3);
    run_exchanges(&mut cluster);
    assert_eq!((0..3).filter(|at| is_stored(&cluster, *at, &k)).collect::<Vec<_>>(), late);
    for at in late {
        corrupt_record(&mut cluster, at, &other);
        assert_eq!(values(&cluster.get(at, &other, 2).unwrap_get()), ["w"]);
        cluster.deliver_all();
        assert_eq!(counters(&cluster, at).corrupt_items_repaired, 1);
    }
    heal_network(&mut cluster);
    run_exchanges_long(&mut cluster);
    assert!((0..3).all(|at| !is_stored(&cluster, at, &k)), "it is over with all of them");
    assert_converged(&cluster, &[k, other]);
}

/// A restart loses the queue; a scan finds what was in it.
#[test]
fn rule_8_tombstones_are_reaped_after_a_restart_of_all() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    put(&mut cluster, 0, &k, 1, "v");
    delete(&mut cluster, 0, &k, 2);
    (0..3).for_each(|at| cluster.crash(at));
    (0..3).for_each(|at| cluster.boot(at, false));
    run_exchanges(&mut cluster);
    assert!((0..3).all(|at| !is_stored(&cluster, at, &k)));
    assert_converged(&cluster, &[k]);
}

/// CORDS: a replica that lost a record without noticing calls it obsolete. Two that have it know better.
#[test]
fn rule_8_a_replica_that_lost_a_record_silently_does_not_make_others_drop_it() {
    for notices in [false, true] {
        let mut cluster = three_nodes(Durability::Os);
        let k = address("k");
        put(&mut cluster, 0, &k, 1, "v");
        run_exchanges(&mut cluster);
        let location = locate(&cluster, &k);
        cluster.nodes[2].disk.items.remove(&location);
        if notices {
            let now = cluster.now;
            cluster.nodes[2].shard.as_mut().unwrap().scrub(now);
        } else {
            // Its next process has no sums of what was there.
            cluster.crash(2);
            cluster.boot(2, false);
        }
        run_exchanges(&mut cluster);
        let distrusted = cluster.nodes.iter().map(|node| node.disk.cache_invalidations).collect::<Vec<_>>();
        let Counters {
            corruptions_detected: corruptions, refused_as_obsolete, reap_repairs_received: taken_back, ..
        } = counters(&cluster, 2);
        if notices {
            assert_eq!((*corruptions, *refused_as_obsolete), (1, 0), "it forgets what its clock was of");
            assert_eq!(distrusted, [0, 0, 1], "what it keeps in memory would hide the damage from reads");
        } else {
            assert!(*refused_as_obsolete > 0 && *taken_back > 0, "it believed its clock");
        }
        assert_eq!(cluster.stored_item(2, &k), cluster.stored_item(0, &k));
        assert!((0..3).all(|at| counters(&cluster, at).dropped_obsolete + counters(&cluster, at).reaped == 0));
        assert_converged(&cluster, &[k]);
    }
}

/// What lost its clock with a damaged record says nothing about what is obsolete.
#[test]
fn rule_8_a_replica_that_forgot_its_clock_claims_nothing() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    put(&mut cluster, 0, &k, 1, "v");
    run_exchanges(&mut cluster);
    corrupt_record(&mut cluster, 1, &k);
    cluster.get(1, &k, 2).unwrap_get();
    cluster.deliver_all();
    assert_eq!(counters(&cluster, 1).corrupt_items_repaired, 1);
    assert_eq!(
        cluster.stored_item(1, &k),
        cluster.stored_item(0, &k),
        "the others' copies are taken, though the clock knew them"
    );
    assert_eq!(counters(&cluster, 1).refused_as_obsolete, 0);
    delete(&mut cluster, 0, &k, 2);
    run_exchanges(&mut cluster);
    assert!((0..3).all(|at| !is_stored(&cluster, at, &k)));
    assert_converged(&cluster, &[k]);
}

#[test]
fn rule_8_a_put_with_a_context_from_before_the_reaping_replaces_what_it_saw() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    let (_, late) = write_and_capture(&mut cluster, &k, 1, "old");
    let token = delete(&mut cluster, 0, &k, 2).token;
    run_exchanges(&mut cluster);
    cluster.put(0, &put_request(&k, 3, "new", &token)).unwrap_put();
    assert_eq!(counters(&cluster, 0).fetches, 0, "the clock knows all of that context");
    cluster.deliver(late);
    run_exchanges(&mut cluster);
    assert_eq!(values(&cluster.get(2, &k, 3).unwrap_get()), ["new"]);
    assert_converged(&cluster, &[k]);
}

/// I3 and I8: a retry of a write that was deleted and reaped since is that write, not a new one.
#[test]
fn rule_8_a_late_retry_does_not_write_again_what_was_deleted() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    let dot = put(&mut cluster, 0, &k, 1, "v");
    delete(&mut cluster, 0, &k, 2);
    run_exchanges(&mut cluster);
    for at in 0..3 {
        let again = cluster.put(at, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
        assert_eq!((again.dot, again.versions), (dot, 0));
    }
    run_exchanges(&mut cluster);
    assert!((0..3).all(|at| !is_stored(&cluster, at, &k)));
}

/// The actor of writes that some other node coordinated.
pub(super) const REMOTE_ACTOR: ActorId = ActorId::new(77);

pub(super) fn remote_version(address: &Address, counter: u64, tombstone: bool) -> Version {
    let write_id = WriteId::new(u128::from(counter));
    let value = if tombstone { Bytes::new() } else { Bytes::from_static(b"old") };
    let checksum = checksum(address, write_id, tombstone, &value);
    let dot = Dot::new(REMOTE_ACTOR, counter);
    Version {
        dot,
        hlc: Hlc::ZERO,
        write_id,
        tombstone,
        expires_at: Expiry::NEVER,
        context_hash: 0,
        policy_flipped: false,
        preserved_time: None,
        checksum,
        value,
    }
}

pub(super) fn merge_packet(cluster: &TestCluster, to: usize, address: &Address, item: &Siblings) -> Packet {
    let header = Header::new(Kind::Merge, 5, 500, cluster.views[0].layout.id());
    let request = MergeRequest { address: address.clone(), record: item.to_record() };
    let mut body = Vec::new();
    request.encode(&mut body);
    Packet { from: (to + 1) % 3, to, frame: Frame::new(header, body.into()) }
}

/// An owner that takes itself for one that has lost a write forgets its clock, and with it all that is reaped. A past
/// that has one of its versions is no reason, where no write has put it there.
#[test]
fn rule_8_a_past_that_no_write_has_made_does_not_bring_a_reaped_value_back() {
    let k = address("k");
    // Versions by their counter and their stamp; 1 is a value that 2 deletes.
    let version = |(counter, ms): (u64, u64), tombstone| Version {
        hlc: Hlc::ZERO.tick(WallTime::from_millis(ms)),
        ..remote_version(&k, counter, tombstone)
    };
    let (value, delete) = (|at| version(at, false), |at| version(at, true));
    let item = |vector: u64, versions| {
        Siblings::from_parts(VersionVector::from_sorted(vec![(REMOTE_ACTOR, vector)]).unwrap_or_default(), versions)
            .unwrap()
    };
    let cases = [
        (
            "a tombstone that another owner has reaped, stamped by a clock that is behind",
            item(0, vec![delete((3, 5)), value((4, 40))]),
            item(3, vec![value((1, 10)), value((4, 40))]),
        ),
        ("a twin beside a reaped tombstone", item(0, vec![value((3, 5))]), item(3, vec![delete((2, 20))])),
        ("a twin beside a reaped value", item(0, vec![value((3, 30))]), item(3, vec![value((1, 10))])),
    ];
    for (case, here, late) in cases {
        let mut cluster = three_nodes(Durability::Os);
        for item in [item(0, vec![value((1, 10))]), item(1, vec![delete((2, 20))])] {
            (0..3).for_each(|to| cluster.deliver(merge_packet(&cluster, to, &k, &item)));
        }
        run_exchanges_long(&mut cluster);
        assert!(!is_stored(&cluster, 2, &k), "it is reaped");
        for item in [&here, &late] {
            cluster.deliver(merge_packet(&cluster, 2, &k, item));
        }
        assert_eq!(counters(&cluster, 2).clocks_reset, 0, "{case}");
        assert!(cluster.stored_item(2, &k).versions().iter().all(|version| version.dot.counter() > 2), "{case}");
    }
}

/// Whatever a peer says, a value is removed by nobody but its holder.
#[test]
fn rule_8_nobody_reaps_a_value_for_a_peer() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    put(&mut cluster, 0, &k, 1, "v");
    let (partition, key) = locate(&cluster, &k);
    let hash = item_hash(&key, &cluster.nodes[2].disk.items[&(partition, key.clone())]);
    let request = ReapRequest { partition, items: vec![Reaped { key, hash, stripped: VersionVector::new() }] };
    let mut body = Vec::new();
    request.encode(&mut body);
    let header = Header::new(Kind::Reap, 5, 500, cluster.views[0].layout.id());
    cluster.deliver(Packet { from: 0, to: 2, frame: Frame::new(header, body.into()) });
    cluster.deliver_all();
    assert!(is_stored(&cluster, 2, &k));
}

/// Five nodes, three owners of `k`: what members that own nothing have to say.
fn five_nodes() -> (TestCluster, Address, Vec<usize>, Vec<usize>) {
    let mut cluster = TestCluster::new(5, 3, Durability::Os);
    run_exchanges(&mut cluster);
    let k = address("k");
    let owners = ranked_owners(&cluster, &k);
    let others = (0..5).filter(|at| !owners.contains(at)).collect();
    (cluster, k, owners, others)
}

#[test]
fn rule_8_an_unreachable_member_blocks_reaping() {
    let (mut cluster, k, owners, others) = five_nodes();
    put(&mut cluster, owners[0], &k, 1, "v");
    cluster.crash(others[0]);
    delete(&mut cluster, owners[0], &k, 2);
    run_exchanges(&mut cluster);
    assert!(owners.iter().all(|at| is_stored(&cluster, *at, &k)), "it may keep a hint with the old value");
    assert!(owners.iter().any(|at| blocked_count(&cluster, *at, "unreachable") > 0));
    cluster.boot(others[0], false);
    run_exchanges_long(&mut cluster);
    assert!(owners.iter().all(|at| !is_stored(&cluster, *at, &k)));
}

#[test]
fn rule_8_a_hint_with_any_member_blocks_reaping() {
    let (mut cluster, k, owners, others) = five_nodes();
    cluster.crash(owners[2]);
    let old = PutRequest { strictness: Strictness::Sloppy, ..put_request(&k, 1, "old", &Bytes::new()) };
    cluster.put(owners[0], &old).unwrap_put();
    assert_eq!(others.iter().map(|at| cluster.nodes[*at].disk.hints().len()).sum::<usize>(), 1);
    // What is fsynced on behalf of a hint is lost on its way; all else gets through.
    cluster.drop_filter =
        Box::new(|packet: &Packet| packet.frame.kind() == Some(Kind::Merge) && packet.frame.header.wants_fsync());
    cluster.boot(owners[2], false);
    run_exchanges(&mut cluster);
    delete(&mut cluster, owners[0], &k, 2);
    run_exchanges(&mut cluster);
    assert!(owners.iter().all(|at| is_stored(&cluster, *at, &k)));
    assert!(owners.iter().any(|at| blocked_count(&cluster, *at, "hints") > 0));
    heal_network(&mut cluster);
    run_exchanges_long(&mut cluster);
    assert!(owners.iter().all(|at| !is_stored(&cluster, *at, &k)));
    assert!(cluster.nodes.iter().all(|node| node.disk.hints().is_empty()));
}

#[test]
fn rule_8_an_owner_that_does_not_count_blocks_reaping() {
    let (mut cluster, k, owners, _) = five_nodes();
    put(&mut cluster, owners[0], &k, 1, "v");
    let unverified_node = owners[2];
    cluster.crash(unverified_node);
    // It cannot be compared with anybody, so it stays in doubt.
    cluster.drop_filter = Box::new(|packet: &Packet| packet.frame.kind() == Some(Kind::Compare));
    cluster.boot(unverified_node, true);
    delete(&mut cluster, owners[0], &k, 2);
    run_exchanges(&mut cluster);
    assert!(owners.iter().all(|at| is_stored(&cluster, *at, &k)));
    assert!(owners.iter().any(|at| blocked_count(&cluster, *at, "unsure") > 0));
    heal_network(&mut cluster);
    run_exchanges_long(&mut cluster);
    assert!(owners.iter().all(|at| !is_stored(&cluster, *at, &k)));
}

/// A hint for an item that was reaped is settled at its home node, which has known better for long.
#[test]
fn rule_8_a_hint_that_is_obsolete_at_home_is_settled_there() {
    let (mut cluster, k, owners, others) = five_nodes();
    cluster.crash(owners[2]);
    let old = PutRequest { strictness: Strictness::Sloppy, ..put_request(&k, 1, "old", &Bytes::new()) };
    cluster.put(owners[0], &old).unwrap_put();
    let fallback = *others.iter().find(|at| !cluster.nodes[**at].disk.hints().is_empty()).unwrap();
    let with_hint = cluster.nodes[fallback].disk.clone();
    cluster.boot(owners[2], false);
    run_exchanges(&mut cluster);
    delete(&mut cluster, owners[0], &k, 2);
    run_exchanges(&mut cluster);
    assert!(owners.iter().all(|at| !is_stored(&cluster, *at, &k)));
    // The keeper comes back from a backup that still has the hint.
    cluster.swap_disk(fallback, with_hint);
    run_exchanges(&mut cluster);
    assert!(cluster.nodes[fallback].disk.hints().is_empty(), "it is delivered, and is nothing");
    assert!(owners.iter().all(|at| !is_stored(&cluster, *at, &k)));
    assert_eq!(counters(&cluster, owners[2]).refused_as_obsolete, 1);
}
