//! I8 where a clock has a gap: a write that no owner has seen may still come, so its tombstone stays.

use std::time::Duration;

use quorate_protocol::types::{ActorId, Address, Durability};
use quorate_protocol::version::{Dot, Siblings, VersionVector};
use quorate_protocol::wire::Kind;

use super::anti_entropy::{locate, put, run_exchanges, shard, three_nodes};
use super::cluster::{Packet, TestCluster, address};
use super::hinted_handoff::{KeyFixture, five_nodes};
use super::reaping::{
    REMOTE_ACTOR, blocked_count, counters, delete, is_stored, merge_packet, ranked_owners, remote_version,
    run_exchanges_long, run_until_packet,
};
use crate::InjectedBug;

/// A clock with a gap says that its node missed something: what follows the gap may be what it missed, too.
#[test]
fn rule_8_what_follows_a_gap_in_the_clock_is_not_obsolete() {
    for broken in [false, true] {
        let mut cluster = three_nodes(Durability::Os);
        let k = address("k");
        let item = Siblings::from_parts(VersionVector::new(), vec![remote_version(&k, 2, false)]).unwrap();
        let packet = merge_packet(&cluster, 2, &k, &item);
        cluster.deliver(packet.clone());
        cluster.crash(2);
        let location = locate(&cluster, &k);
        assert!(cluster.nodes[2].disk.items.remove(&location).is_some(), "it was stored, and is lost without a word");
        cluster.boot(2, false);
        if broken {
            cluster.nodes[2].shard.as_mut().unwrap().inject_bug(InjectedBug::ObsoleteOverGaps);
        }
        cluster.deliver(packet);
        assert_eq!(is_stored(&cluster, 2, &k), !broken);
    }
}

/// An item of which a dot never arrived anywhere: it could still come.
#[test]
fn rule_8_a_gap_in_the_clock_keeps_the_tombstone() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    let vector = VersionVector::from_sorted(vec![(REMOTE_ACTOR, 2)]).unwrap();
    let deleted = Siblings::from_parts(vector, vec![remote_version(&k, 3, true)]).unwrap();
    for to in 0..3 {
        let packet = merge_packet(&cluster, to, &k, &deleted);
        cluster.deliver(packet);
    }
    run_exchanges(&mut cluster);
    assert!((0..3).all(|at| is_stored(&cluster, at, &k)), "dot 1 of the actor is nowhere yet");
    assert!(blocked_count(&cluster, 0, "gap") > 0);
    assert_eq!((0..3).map(|at| counters(&cluster, at).reaped).sum::<u64>(), 0);
    let late = Siblings::from_parts(VersionVector::new(), vec![remote_version(&k, 1, false)]).unwrap();
    let packet = merge_packet(&cluster, 2, &k, &late);
    cluster.deliver(packet);
    run_exchanges(&mut cluster);
    assert!(cluster.get(2, &k, 3).unwrap_get().versions.is_empty(), "the tombstone was there to meet it");
}

/// What a copy makes of a write that it knows as replaced when that comes. The write before it never comes.
fn vector_only_item() -> Siblings {
    Siblings::from_parts(VersionVector::from_sorted(vec![(REMOTE_ACTOR, 2)]).unwrap(), Vec::new()).unwrap()
}

/// Deletes an item, which so many of its owners do not get to reap. Returns these.
fn half_reap(cluster: &mut TestCluster, k: &Address, count: usize) -> Vec<usize> {
    put(cluster, 0, k, 1, "v");
    delete(cluster, 1, k, 2);
    let owners = ranked_owners(cluster, k);
    let left = owners[3 - count..].to_vec();
    let deaf = left.clone();
    cluster.drop_filter = Box::new(move |Packet { from, to, frame }| match frame.kind() {
        Some(Kind::Reap) => deaf.contains(to),
        kind => kind == Some(Kind::Confirm) && deaf.contains(from),
    });
    run_exchanges_long(cluster);
    assert!(owners.iter().all(|at| is_stored(cluster, *at, k) == left.contains(at)), "it is half reaped");
    left
}

#[test]
fn rule_8_a_tombstone_that_comes_to_a_gap_after_others_have_reaped_it_goes_too() {
    for (count, broken) in [(1, None), (2, None), (1, Some(InjectedBug::AskByWholePast))] {
        let mut cluster = three_nodes(Durability::Os);
        cluster.inject_bug(broken);
        let k = address("k");
        for at in half_reap(&mut cluster, &k, count) {
            cluster.deliver(merge_packet(&cluster, at, &k, &vector_only_item()));
        }
        cluster.drop_filter = Box::new(|_| false);
        (0..2).for_each(|_| run_exchanges_long(&mut cluster));
        assert_eq!((0..3).any(|at| is_stored(&cluster, at, &k)), broken.is_some(), "{count} had it left");
    }
}

/// One of them may keep a hint of that late write for another owner.
#[test]
fn rule_8_a_tombstone_that_is_left_over_waits_for_all_members() {
    let KeyFixture { mut cluster, k, fallbacks, .. } = five_nodes();
    let left = half_reap(&mut cluster, &k, 1)[0];
    cluster.deliver(merge_packet(&cluster, left, &k, &vector_only_item()));
    cluster.crash(fallbacks[0]);
    cluster.drop_filter = Box::new(|_| false);
    (0..2).for_each(|_| run_exchanges_long(&mut cluster));
    let rounds = counters(&cluster, left).reaping_rounds;
    for _ in 0..60 {
        cluster.advance(Duration::from_secs(1));
        cluster.deliver_all();
    }
    let rounds = counters(&cluster, left).reaping_rounds - rounds;
    assert!((1..=3).contains(&rounds), "it asks twice a minute by now, not {rounds} times");
    assert!(is_stored(&cluster, left, &k));
    cluster.boot(fallbacks[0], false);
    run_exchanges_long(&mut cluster);
    assert!(!is_stored(&cluster, left, &k));
}

/// Without a gap the other clocks are going to cover the late write, and keep it out from then on.
#[test]
fn rule_8_a_tombstone_that_has_met_a_late_write_stays_until_the_others_cover_that() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    let left = half_reap(&mut cluster, &k, 1)[0];
    let late = Siblings::from_parts(VersionVector::new(), vec![remote_version(&k, 1, false)]).unwrap();
    cluster.deliver(merge_packet(&cluster, left, &k, &Siblings::from_parts(late.context(), Vec::new()).unwrap()));
    cluster.drop_filter = Box::new(|packet| matches!(packet.frame.kind(), Some(Kind::Settle)));
    (0..2).for_each(|_| run_exchanges_long(&mut cluster));
    assert!(is_stored(&cluster, left, &k) && blocked_count(&cluster, left, "clock") > 0);
    cluster.drop_filter = Box::new(|_| false);
    run_exchanges_long(&mut cluster);
    (0..3).for_each(|to| cluster.deliver(merge_packet(&cluster, to, &k, &late)));
    assert!((0..3).all(|at| !is_stored(&cluster, at, &k)));
}

/// Nobody took it and nobody called it obsolete; after three rounds its holder counted again, and showed it.
#[test]
fn rule_8_a_deleted_value_on_an_old_disk_is_dropped_though_it_has_come_to_a_gap() {
    for broken in [None, Some(InjectedBug::AskByWholePast)] {
        let mut cluster = three_nodes(Durability::Os);
        let k = address("k");
        put(&mut cluster, 0, &k, 1, "deleted");
        let old = cluster.nodes[2].disk.clone();
        delete(&mut cluster, 1, &k, 2);
        run_exchanges_long(&mut cluster);
        assert!((0..3).all(|at| !is_stored(&cluster, at, &k)), "it is reaped");
        cluster.swap_disk(2, old);
        cluster.inject_bug(broken);
        cluster.deliver(merge_packet(&cluster, 2, &k, &vector_only_item()));
        run_exchanges_long(&mut cluster);
        assert_eq!(cluster.get(2, &k, 1).unwrap_get().versions.is_empty(), broken.is_none());
        assert_eq!(is_stored(&cluster, 2, &k), broken.is_some());
    }
}

/// A tombstone is refused, and its item is deleted anew before anybody was asked, by a client that knows of a write
/// behind a gap. That one was never reaped, so nobody may reap it; nor ask about it for ever.
#[test]
fn rule_8_a_refusal_of_an_earlier_tombstone_does_not_get_a_later_one_past_a_gap() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    let left = half_reap(&mut cluster, &k, 1)[0];
    // Between two of its rounds.
    run_until_packet(&mut cluster, Kind::Confirm, (left + 1) % 3);
    cluster.deliver_all();
    cluster.advance(Duration::from_secs(5));
    let mut vector = cluster.stored_item(left, &k).context();
    vector.add(Dot::new(ActorId::new(78), 2));
    let later = Siblings::from_parts(vector, vec![remote_version(&k, 1, true)]).unwrap();
    (0..3).for_each(|to| cluster.deliver(merge_packet(&cluster, to, &k, &later)));
    cluster.drop_filter = Box::new(|_| false);
    run_exchanges_long(&mut cluster);
    assert!((0..3).all(|at| is_stored(&cluster, at, &k)));
    assert!(blocked_count(&cluster, left, "contested") > 0, "it was asked about");
    assert!(!shard(&cluster, left).is_reaping(locate(&cluster, &k).0));
}
