//! Values that are over some time: what readers see, and what becomes of them.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::membership::Walls;
use quorate_protocol::types::limits::{HLC_AHEAD_MAX, TTL_MAX};
use quorate_protocol::types::{Address, Durability, Expiry, NodeId, WallTime};
use quorate_protocol::version::Context;
use quorate_protocol::wire::{
    Body, Failure, FailureCode, Frame, GetRequest, Header, Kind, PutRequest, Want, WireError, encode_control,
};

use super::anti_entropy::{assert_equal, exchange, lose_nothing, no_merge_to, place, put, shard, three};
use super::cluster::{Cluster, Flight, address, put_of, table_address, values};
use super::reaping::{caught, counters};
use crate::Now;

const MINUTE: Duration = Duration::from_secs(60);

/// A value that is over after a time.
fn ending(cluster: &Cluster, address: &Address, id: u128, value: &str, ttl: Duration) -> PutRequest {
    let expires_at = Expiry::after(ttl, cluster.now.wall).unwrap();
    PutRequest { expires_at, w: 3, ..put_of(address, id, value, &Bytes::new()) }
}

/// Lets time pass without the work of each moment.
fn leap(cluster: &mut Cluster, time: Duration) {
    cluster.pass(time);
    cluster.settle();
}

fn seen(cluster: &mut Cluster, at: usize, address: &Address) -> Vec<String> {
    values(&cluster.get(at, address, 2).got())
}

/// How often owners have made tombstones of what was over.
fn swept(cluster: &Cluster) -> u64 {
    (0..cluster.nodes.len()).filter(|at| cluster.nodes[*at].shard.is_some()).map(|at| counters(cluster, at).swept).sum()
}

/// The owners of an item, in the order in which they sweep it.
fn ranks(cluster: &Cluster, address: &Address) -> Vec<usize> {
    cluster.owners(place(cluster, address).0).into_iter().map(usize::from).collect()
}

/// A read of something that was there hands out what its client has seen, so that a write with it replaces that and
/// nothing that came meanwhile.
#[test]
fn value_is_shown_until_its_end_and_its_context_after_it() {
    let mut cluster = three(Durability::Os);
    let k = address("session");
    let put = ending(&cluster, &k, 1, "alice", MINUTE);
    assert_eq!(cluster.put(0, &put).put().versions, 1);
    leap(&mut cluster, Duration::from_millis(59_999));
    let shown = cluster.get(1, &k, 2).got();
    assert_eq!((values(&shown), shown.versions[0].expires_at), (vec!["alice".to_owned()], put.expires_at));
    leap(&mut cluster, Duration::from_millis(1));
    let over = cluster.get(1, &k, 2).got();
    assert!(over.versions.is_empty() && !Context::is_token_of_nothing(&over.token));
    cluster.put(2, &put_of(&k, 2, "bob", &over.token)).put();
    assert_eq!(cluster.copy(2, &k).versions().len(), 1, "it replaces what is over");
    assert_eq!(seen(&mut cluster, 0, &k), ["bob"]);
}

#[test]
fn what_is_over_by_every_clock_becomes_one_tombstone_and_is_reaped() {
    let mut cluster = three(Durability::Sync);
    let k = address("k");
    let put = ending(&cluster, &k, 1, "v", MINUTE);
    let dot = cluster.put(0, &put).put().dot;
    leap(&mut cluster, Duration::from_secs(59) + HLC_AHEAD_MAX);
    assert_eq!((seen(&mut cluster, 0, &k).len(), swept(&cluster)), (0, 0), "some clock may still show it");
    leap(&mut cluster, Duration::from_secs(2));
    let ends: Vec<_> = (0..3).map(|at| cluster.copy(at, &k).versions()[0].ends()).collect();
    assert_eq!(ends, [Some(dot); 3]);
    exchange(&mut cluster);
    exchange(&mut cluster);
    assert_eq!(swept(&cluster), 1, "one owner is enough");
    let place = place(&cluster, &k);
    assert!((0..3).all(|at| !cluster.nodes[at].disk.items.contains_key(&place)), "it is reaped like any other");
    assert!((0..3).all(|at| shard(&cluster, at).expiring() == 0));
}

#[test]
fn next_owner_sweeps_where_the_first_is_away() {
    let mut cluster = three(Durability::Os);
    let k = address("k");
    let put = ending(&cluster, &k, 1, "v", MINUTE);
    cluster.put(0, &put).put();
    let ranks = ranks(&cluster, &k);
    cluster.crash(ranks[0]);
    leap(&mut cluster, MINUTE + HLC_AHEAD_MAX + Duration::from_secs(1));
    assert_eq!(swept(&cluster), 0, "the first one had time for it");
    leap(&mut cluster, Duration::from_secs(3));
    assert_eq!(counters(&cluster, ranks[1]).swept, 1);
    cluster.boot(ranks[0], false);
    exchange(&mut cluster);
    assert_equal(&cluster, &[k]);
}

#[test]
fn siblings_end_one_by_one_and_others_stay() {
    let mut cluster = three(Durability::Os);
    let k = address("k");
    for (id, value, ttl) in [(1, "short", MINUTE), (2, "long", 20 * MINUTE)] {
        let put = ending(&cluster, &k, id, value, ttl);
        cluster.put(0, &put).put();
    }
    put(&mut cluster, 1, &k, 3, "for ever");
    leap(&mut cluster, MINUTE);
    assert_eq!(seen(&mut cluster, 0, &k), ["for ever", "long"]);
    leap(&mut cluster, HLC_AHEAD_MAX + Duration::from_secs(1));
    assert_eq!((swept(&cluster), cluster.copy(0, &k).versions().len()), (1, 3), "a tombstone in its place");
    leap(&mut cluster, 19 * MINUTE);
    assert_eq!((swept(&cluster), seen(&mut cluster, 2, &k)), (2, vec!["for ever".to_owned()]));
}

#[test]
fn value_written_without_an_end_has_none_whatever_the_one_before_had() {
    let mut cluster = three(Durability::Os);
    let k = address("k");
    let put = ending(&cluster, &k, 1, "short", MINUTE);
    let token = cluster.put(0, &put).put().token;
    cluster.put(0, &put_of(&k, 2, "stays", &token)).put();
    leap(&mut cluster, 60 * MINUTE);
    assert_eq!((swept(&cluster), seen(&mut cluster, 1, &k)), (0, vec!["stays".to_owned()]));
}

/// The door of a node counts a ttl from its own clock, so a retry comes with a later end.
#[test]
fn retry_does_not_prolong_the_first_attempt() {
    let mut cluster = three(Durability::Os);
    let k = address("k");
    let first = ending(&cluster, &k, 1, "v", MINUTE);
    let dot = cluster.put(0, &first).put().dot;
    leap(&mut cluster, MINUTE / 2);
    let again = ending(&cluster, &k, 1, "v", MINUTE);
    assert_eq!(cluster.put(1, &again).put().dot, dot);
    assert_eq!(cluster.get(2, &k, 2).got().versions[0].expires_at, first.expires_at);
}

#[test]
fn value_that_comes_after_its_item_was_swept_and_reaped_is_refused() {
    let mut cluster = three(Durability::Os);
    let k = address("k");
    let old = cluster.ask_put(0, &put_of(&k, 1, "without end", &Bytes::new()));
    let late = caught(&cluster, Kind::Merge, 2);
    cluster.settle();
    let token = cluster.told_now(old).put().token;
    let put = PutRequest { token, ..ending(&cluster, &k, 2, "with one", MINUTE) };
    let written = cluster.ask_put(0, &put);
    let later = caught(&cluster, Kind::Merge, 2);
    cluster.settle();
    cluster.told_now(written).put();
    leap(&mut cluster, MINUTE + HLC_AHEAD_MAX + Duration::from_secs(1));
    exchange(&mut cluster);
    exchange(&mut cluster);
    let place = place(&cluster, &k);
    assert!((0..3).all(|at| !cluster.nodes[at].disk.items.contains_key(&place)));
    // What it had replaced does not come back in its place, nor does it itself.
    for flight in [late, later] {
        cluster.deliver(flight);
        cluster.settle();
        assert!(!cluster.nodes[2].disk.items.contains_key(&place));
    }
}

/// An owner that has missed the last write of an item sweeps what it has. By its time of today its tombstone would have
/// been the last write.
#[test]
fn end_of_a_value_is_no_later_than_what_replaced_it_where_the_last_write_wins() {
    let mut cluster = three(Durability::Os);
    let k = table_address("latest", "k");
    let put = ending(&cluster, &k, 1, "short", MINUTE);
    cluster.put(0, &put).put();
    let behind = ranks(&cluster, &k)[0];
    cluster.lose =
        Box::new(move |flight: &Flight| flight.to == behind && flight.frame.kind() != Some(Kind::MergeReply));
    let other = (behind + 1) % 3;
    cluster.put(other, &PutRequest { want: Want::Replace, ..put_of(&k, 2, "stays", &Bytes::new()) }).put();
    // It hears nothing, and does not ask either.
    cluster.lose = Box::new(move |flight: &Flight| flight.to == behind || flight.from == behind);
    leap(&mut cluster, MINUTE + HLC_AHEAD_MAX + Duration::from_secs(1));
    assert_eq!(counters(&cluster, behind).swept, 1);
    assert!(cluster.copy(behind, &k).is_dead());
    lose_nothing(&mut cluster);
    exchange(&mut cluster);
    exchange(&mut cluster);
    assert_equal(&cluster, std::slice::from_ref(&k));
    assert_eq!(seen(&mut cluster, behind, &k), ["stays"]);
}

/// Somebody sets a node's clock to next year: all sessions of the cluster would be gone.
#[test]
fn node_whose_clock_is_wrong_sweeps_nothing() {
    let mut cluster = three(Durability::Os);
    let k = address("k");
    let put = ending(&cluster, &k, 1, "v", 60 * MINUTE);
    cluster.put(0, &put).put();
    let (first, now) = (ranks(&cluster, &k)[0], cluster.now);
    let mut walls = Walls::default();
    (10..12).for_each(|id| walls.hear(NodeId::new(id), now.wall, now.instant, now.instant));
    let node = &mut cluster.nodes[first];
    let shard = node.shard.as_mut().unwrap();
    shard.set_wall_bounds(walls.bounds());
    let year = WallTime::from_millis(now.wall.as_millis() + 365 * 24 * 3_600_000);
    for minutes in 1..10 {
        let now = Now { instant: now.instant.after(MINUTE * minutes), wall: year };
        shard.handle_tick(now, &mut node.disk);
    }
    cluster.turn(first);
    assert_eq!(swept(&cluster), 0);
    let node = &mut cluster.nodes[first];
    let shard = node.shard.as_mut().unwrap();
    // Nor does one that has heard of nobody's since its start.
    shard.set_wall_bounds(Walls::default().bounds());
    shard.handle_tick(Now { instant: now.instant.after(MINUTE * 11), wall: year }, &mut node.disk);
    assert_eq!(swept(&cluster), 0);
    let (mut walls, later) = (Walls::default(), now.instant.after(MINUTE * 12));
    (10..12).for_each(|id| walls.hear(NodeId::new(id), year, later, later));
    let node = &mut cluster.nodes[first];
    let shard = node.shard.as_mut().unwrap();
    shard.set_wall_bounds(walls.bounds());
    shard.handle_tick(Now { instant: later, wall: year }, &mut node.disk);
    assert_eq!(swept(&cluster), 1, "it was the clock");
}

/// After a start nobody remembers what ends: the scan for what can be reaped finds it.
#[test]
fn what_ends_is_found_again_after_a_start() {
    let mut cluster = three(Durability::Os);
    let k = address("k");
    let put = ending(&cluster, &k, 1, "v", 60 * MINUTE);
    cluster.put(0, &put).put();
    for at in 0..3 {
        cluster.crash(at);
        cluster.boot(at, false);
        assert_eq!(shard(&cluster, at).expiring(), 0);
    }
    exchange(&mut cluster);
    assert!((0..3).all(|at| shard(&cluster, at).expiring() == 1));
    let end = put.expires_at.as_millis() - cluster.now.wall.as_millis();
    leap(&mut cluster, Duration::from_millis(end) + HLC_AHEAD_MAX);
    assert_eq!(swept(&cluster), 1);
}

#[test]
fn end_that_nobody_can_mean_is_refused() {
    let mut cluster = three(Durability::Os);
    let k = address("k");
    let at = |millis: u64| PutRequest {
        expires_at: Expiry::from_millis(millis).unwrap(),
        ..put_of(&k, 1, "v", &Bytes::new())
    };
    let now = cluster.now.wall.as_millis();
    let ten_years = u64::try_from((TTL_MAX + 2 * HLC_AHEAD_MAX).as_millis()).unwrap();
    for (put, words) in [(at(now + ten_years), "at most"), (at(now - 3_600_000), "was over 3600 s ago")] {
        let failure = cluster.put(0, &put).failed();
        assert_eq!(failure.code, FailureCode::BadInput);
        assert!(failure.message.contains(words), "{failure}");
    }
}

/// Version 0.1 refuses a put with something behind its end, and reads an answer with it as damaged.
#[test]
fn nodes_and_clients_of_version_0_1_go_on_beside_values_that_end() {
    let mut cluster = Cluster::new(5, 3, Durability::Os);
    exchange(&mut cluster);
    let k = address("k");
    let owners = ranks(&cluster, &k);
    let door = (0..5).find(|at| !owners.contains(at)).unwrap();
    let put = ending(&cluster, &k, 1, "v", MINUTE);
    let asked = cluster.ask_put(door, &put);
    // The owner that is asked first is one of them.
    let relayed = cluster.flights.pop_front().unwrap();
    let refused = Failure::new(FailureCode::BadInput, WireError::Trailing(8).to_string());
    let header = Header::new(Kind::Error, relayed.frame.header.correlation, 0, cluster.view[0].layout.id());
    let frame = Frame::new(header, encode_control(&refused));
    cluster.deliver(Flight { from: relayed.to, to: door, frame });
    cluster.settle();
    cluster.told_now(asked).put();
    assert_eq!(cluster.copy(relayed.to, &k).versions()[0].expires_at, put.expires_at, "it keeps the end all the same");
    // An old client says nothing of ends, also where its request is passed on.
    for at in [door, owners[0]] {
        let mut body = Vec::new();
        GetRequest { address: k.clone(), r: 2, strictness: put.strictness }.encode(&mut body);
        let got = cluster.request_of(at, Kind::Get, body, Header::without_expiries);
        cluster.settle();
        let got = cluster.told_now(got).got();
        assert_eq!((values(&got), got.versions[0].expires_at), (vec!["v".to_owned()], Expiry::NEVER));
    }
    // Where no owner knows them, the client hears why.
    let again = cluster.ask_put(door, &ending(&cluster, &k, 2, "w", MINUTE));
    while let Some(flight) = cluster.flights.pop_front() {
        if flight.from == door && flight.frame.kind() == Some(Kind::Put) {
            let header = Header::new(Kind::Error, flight.frame.header.correlation, 0, cluster.view[0].layout.id());
            cluster.deliver(Flight { from: flight.to, to: door, frame: Frame::new(header, encode_control(&refused)) });
        } else {
            cluster.deliver(flight);
        }
    }
    let failure = cluster.told_now(again).failed();
    assert_eq!(failure.code, FailureCode::Unsupported);
    assert!(failure.message.contains("upgrade"), "{failure}");
}

/// An owner that heard nothing of the tombstone learns of it by an exchange.
#[test]
fn lost_tombstone_is_brought_by_an_exchange() {
    let mut cluster = three(Durability::Os);
    let k = address("k");
    let put = ending(&cluster, &k, 1, "v", MINUTE);
    cluster.put(0, &put).put();
    let last = ranks(&cluster, &k)[2];
    no_merge_to(&mut cluster, last);
    leap(&mut cluster, MINUTE + HLC_AHEAD_MAX + Duration::from_secs(1));
    assert!(!cluster.copy(last, &k).is_dead());
    lose_nothing(&mut cluster);
    exchange(&mut cluster);
    exchange(&mut cluster);
    assert_equal(&cluster, &[k]);
}
