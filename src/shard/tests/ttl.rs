//! Values that are over some time: what readers see, and what becomes of them.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::membership::ClockSkew;
use quorate_protocol::types::limits::{HLC_AHEAD_MAX, TTL_MAX};
use quorate_protocol::types::{Address, Durability, Expiry, NodeId, WallTime};
use quorate_protocol::version::CausalContext;
use quorate_protocol::wire::{
    Body, Failure, FailureCode, Frame, GetRequest, Header, Kind, PutRequest, WireError, WriteMode, encode_control,
};

use super::anti_entropy::{
    assert_converged, drop_merges_to, heal_network, locate, put, run_exchanges, shard, three_nodes,
};
use super::cluster::{Packet, TestCluster, address, put_request, table_address, values};
use super::reaping::{counters, find_packet};
use crate::Now;

const MINUTE: Duration = Duration::from_secs(60);

/// A value that is over after a time.
fn put_with_ttl(cluster: &TestCluster, address: &Address, id: u128, value: &str, ttl: Duration) -> PutRequest {
    let expires_at = Expiry::after(ttl, cluster.now.wall_time).unwrap();
    PutRequest { expires_at, w: 3, ..put_request(address, id, value, &Bytes::new()) }
}

/// Lets time pass without the work of each moment.
fn jump_time(cluster: &mut TestCluster, time: Duration) {
    cluster.advance(time);
    cluster.deliver_all();
}

fn read_values(cluster: &mut TestCluster, at: usize, address: &Address) -> Vec<String> {
    values(&cluster.get(at, address, 2).unwrap_get())
}

/// How often owners have made tombstones of what was over.
fn expired_count(cluster: &TestCluster) -> u64 {
    (0..cluster.nodes.len())
        .filter(|at| cluster.nodes[*at].shard.is_some())
        .map(|at| counters(cluster, at).values_expired)
        .sum()
}

/// The owners of an item, in the order in which they sweep it.
fn ranked_owners(cluster: &TestCluster, address: &Address) -> Vec<usize> {
    cluster.owners(locate(cluster, address).0).into_iter().map(usize::from).collect()
}

/// A read of something that was there hands out what its client has seen, so that a write with it replaces that and
/// nothing that came meanwhile.
#[test]
fn value_is_shown_until_its_end_and_its_context_after_it() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("session");
    let put = put_with_ttl(&cluster, &k, 1, "alice", MINUTE);
    assert_eq!(cluster.put(0, &put).unwrap_put().versions, 1);
    jump_time(&mut cluster, Duration::from_millis(59_999));
    let visible = cluster.get(1, &k, 2).unwrap_get();
    assert_eq!((values(&visible), visible.versions[0].expires_at), (vec!["alice".to_owned()], put.expires_at));
    jump_time(&mut cluster, Duration::from_millis(1));
    let over = cluster.get(1, &k, 2).unwrap_get();
    assert!(over.versions.is_empty() && !CausalContext::is_empty_token(&over.token));
    cluster.put(2, &put_request(&k, 2, "bob", &over.token)).unwrap_put();
    assert_eq!(cluster.stored_item(2, &k).versions().len(), 1, "it replaces what is over");
    assert_eq!(read_values(&mut cluster, 0, &k), ["bob"]);
}

#[test]
fn what_is_over_by_every_clock_becomes_one_tombstone_and_is_reaped() {
    let mut cluster = three_nodes(Durability::Sync);
    let k = address("k");
    let put = put_with_ttl(&cluster, &k, 1, "v", MINUTE);
    let dot = cluster.put(0, &put).unwrap_put().dot;
    jump_time(&mut cluster, Duration::from_secs(59) + HLC_AHEAD_MAX);
    assert_eq!(
        (read_values(&mut cluster, 0, &k).len(), expired_count(&cluster)),
        (0, 0),
        "some clock may still show it"
    );
    jump_time(&mut cluster, Duration::from_secs(2));
    let ends: Vec<_> = (0..3).map(|at| cluster.stored_item(at, &k).versions()[0].ends()).collect();
    assert_eq!(ends, [Some(dot); 3]);
    run_exchanges(&mut cluster);
    run_exchanges(&mut cluster);
    assert_eq!(expired_count(&cluster), 1, "one owner is enough");
    let location = locate(&cluster, &k);
    assert!((0..3).all(|at| !cluster.nodes[at].disk.items.contains_key(&location)), "it is reaped like any other");
    assert!((0..3).all(|at| shard(&cluster, at).expiring() == 0));
}

#[test]
fn next_owner_sweeps_where_the_first_is_away() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    let put = put_with_ttl(&cluster, &k, 1, "v", MINUTE);
    cluster.put(0, &put).unwrap_put();
    let ranks = ranked_owners(&cluster, &k);
    cluster.crash(ranks[0]);
    jump_time(&mut cluster, MINUTE + HLC_AHEAD_MAX + Duration::from_secs(1));
    assert_eq!(expired_count(&cluster), 0, "the first one had time for it");
    jump_time(&mut cluster, Duration::from_secs(3));
    assert_eq!(counters(&cluster, ranks[1]).values_expired, 1);
    cluster.boot(ranks[0], false);
    run_exchanges(&mut cluster);
    assert_converged(&cluster, &[k]);
}

#[test]
fn siblings_end_one_by_one_and_others_stay() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    for (id, value, ttl) in [(1, "short", MINUTE), (2, "long", 20 * MINUTE)] {
        let put = put_with_ttl(&cluster, &k, id, value, ttl);
        cluster.put(0, &put).unwrap_put();
    }
    put(&mut cluster, 1, &k, 3, "for ever");
    jump_time(&mut cluster, MINUTE);
    assert_eq!(read_values(&mut cluster, 0, &k), ["for ever", "long"]);
    jump_time(&mut cluster, HLC_AHEAD_MAX + Duration::from_secs(1));
    assert_eq!(
        (expired_count(&cluster), cluster.stored_item(0, &k).versions().len()),
        (1, 3),
        "a tombstone in its place"
    );
    jump_time(&mut cluster, 19 * MINUTE);
    assert_eq!((expired_count(&cluster), read_values(&mut cluster, 2, &k)), (2, vec!["for ever".to_owned()]));
}

#[test]
fn value_written_without_an_end_has_none_whatever_the_one_before_had() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    let put = put_with_ttl(&cluster, &k, 1, "short", MINUTE);
    let token = cluster.put(0, &put).unwrap_put().token;
    cluster.put(0, &put_request(&k, 2, "stays", &token)).unwrap_put();
    jump_time(&mut cluster, 60 * MINUTE);
    assert_eq!((expired_count(&cluster), read_values(&mut cluster, 1, &k)), (0, vec!["stays".to_owned()]));
}

/// The door of a node counts a ttl from its own clock, so a retry comes with a later end.
#[test]
fn retry_does_not_prolong_the_first_attempt() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    let first = put_with_ttl(&cluster, &k, 1, "v", MINUTE);
    let dot = cluster.put(0, &first).unwrap_put().dot;
    jump_time(&mut cluster, MINUTE / 2);
    let again = put_with_ttl(&cluster, &k, 1, "v", MINUTE);
    assert_eq!(cluster.put(1, &again).unwrap_put().dot, dot);
    assert_eq!(cluster.get(2, &k, 2).unwrap_get().versions[0].expires_at, first.expires_at);
}

#[test]
fn value_that_comes_after_its_item_was_swept_and_reaped_is_refused() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    let old = cluster.send_put(0, &put_request(&k, 1, "without end", &Bytes::new()));
    let late = find_packet(&cluster, Kind::Merge, 2);
    cluster.deliver_all();
    let token = cluster.wait_response(old).unwrap_put().token;
    let put = PutRequest { token, ..put_with_ttl(&cluster, &k, 2, "with one", MINUTE) };
    let written = cluster.send_put(0, &put);
    let later = find_packet(&cluster, Kind::Merge, 2);
    cluster.deliver_all();
    cluster.wait_response(written).unwrap_put();
    jump_time(&mut cluster, MINUTE + HLC_AHEAD_MAX + Duration::from_secs(1));
    run_exchanges(&mut cluster);
    run_exchanges(&mut cluster);
    let location = locate(&cluster, &k);
    assert!((0..3).all(|at| !cluster.nodes[at].disk.items.contains_key(&location)));
    // What it had replaced does not come back in its place, nor does it itself.
    for packet in [late, later] {
        cluster.deliver(packet);
        cluster.deliver_all();
        assert!(!cluster.nodes[2].disk.items.contains_key(&location));
    }
}

/// An owner that has missed the last write of an item sweeps what it has. By its time of today its tombstone would have
/// been the last write.
#[test]
fn end_of_a_value_is_no_later_than_what_replaced_it_where_the_last_write_wins() {
    let mut cluster = three_nodes(Durability::Os);
    let k = table_address("latest", "k");
    let put = put_with_ttl(&cluster, &k, 1, "short", MINUTE);
    cluster.put(0, &put).unwrap_put();
    let behind = ranked_owners(&cluster, &k)[0];
    cluster.drop_filter =
        Box::new(move |packet: &Packet| packet.to == behind && packet.frame.kind() != Some(Kind::MergeReply));
    let other = (behind + 1) % 3;
    cluster
        .put(other, &PutRequest { mode: WriteMode::Replace, ..put_request(&k, 2, "stays", &Bytes::new()) })
        .unwrap_put();
    // It hears nothing, and does not ask either.
    cluster.drop_filter = Box::new(move |packet: &Packet| packet.to == behind || packet.from == behind);
    jump_time(&mut cluster, MINUTE + HLC_AHEAD_MAX + Duration::from_secs(1));
    assert_eq!(counters(&cluster, behind).values_expired, 1);
    assert!(cluster.stored_item(behind, &k).is_deleted());
    heal_network(&mut cluster);
    run_exchanges(&mut cluster);
    run_exchanges(&mut cluster);
    assert_converged(&cluster, std::slice::from_ref(&k));
    assert_eq!(read_values(&mut cluster, behind, &k), ["stays"]);
}

/// Somebody sets a node's clock to next year: all sessions of the cluster would be gone.
#[test]
fn node_whose_clock_is_wrong_sweeps_nothing() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    let put = put_with_ttl(&cluster, &k, 1, "v", 60 * MINUTE);
    cluster.put(0, &put).unwrap_put();
    let (first, now) = (ranked_owners(&cluster, &k)[0], cluster.now);
    let mut clock_skew = ClockSkew::default();
    (10..12).for_each(|id| clock_skew.record_sample(NodeId::new(id), now.wall_time, now.instant, now.instant));
    let node = &mut cluster.nodes[first];
    let shard = node.shard.as_mut().unwrap();
    shard.set_clock_bounds(clock_skew.bounds());
    let year = WallTime::from_millis(now.wall_time.as_millis() + 365 * 24 * 3_600_000);
    for minutes in 1..10 {
        let now = Now { instant: now.instant.after(MINUTE * minutes), wall_time: year };
        shard.handle_tick(now, &mut node.disk);
    }
    cluster.run_turn(first);
    assert_eq!(expired_count(&cluster), 0);
    let node = &mut cluster.nodes[first];
    let shard = node.shard.as_mut().unwrap();
    // Nor does one that has heard of nobody's since its start.
    shard.set_clock_bounds(ClockSkew::default().bounds());
    shard.handle_tick(Now { instant: now.instant.after(MINUTE * 11), wall_time: year }, &mut node.disk);
    assert_eq!(expired_count(&cluster), 0);
    let (mut clock_skew, later) = (ClockSkew::default(), now.instant.after(MINUTE * 12));
    (10..12).for_each(|id| clock_skew.record_sample(NodeId::new(id), year, later, later));
    let node = &mut cluster.nodes[first];
    let shard = node.shard.as_mut().unwrap();
    shard.set_clock_bounds(clock_skew.bounds());
    shard.handle_tick(Now { instant: later, wall_time: year }, &mut node.disk);
    assert_eq!(expired_count(&cluster), 1, "it was the clock");
}

/// After a start nobody remembers what ends: the scan for what can be reaped finds it.
#[test]
fn what_ends_is_found_again_after_a_start() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    let put = put_with_ttl(&cluster, &k, 1, "v", 60 * MINUTE);
    cluster.put(0, &put).unwrap_put();
    for at in 0..3 {
        cluster.crash(at);
        cluster.boot(at, false);
        assert_eq!(shard(&cluster, at).expiring(), 0);
    }
    run_exchanges(&mut cluster);
    assert!((0..3).all(|at| shard(&cluster, at).expiring() == 1));
    let end = put.expires_at.as_millis() - cluster.now.wall_time.as_millis();
    jump_time(&mut cluster, Duration::from_millis(end) + HLC_AHEAD_MAX);
    assert_eq!(expired_count(&cluster), 1);
}

#[test]
fn end_that_nobody_can_mean_is_refused() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    let at = |millis: u64| PutRequest {
        expires_at: Expiry::from_millis(millis).unwrap(),
        ..put_request(&k, 1, "v", &Bytes::new())
    };
    let now = cluster.now.wall_time.as_millis();
    let ten_years = u64::try_from((TTL_MAX + 2 * HLC_AHEAD_MAX).as_millis()).unwrap();
    for (put, words) in [(at(now + ten_years), "at most"), (at(now - 3_600_000), "was over 3600 s ago")] {
        let failure = cluster.put(0, &put).unwrap_failure();
        assert_eq!(failure.code, FailureCode::BadInput);
        assert!(failure.message.contains(words), "{failure}");
    }
}

/// Version 0.1 refuses a put with something behind its end, and reads an answer with it as damaged.
#[test]
fn nodes_and_clients_of_version_0_1_go_on_beside_values_that_end() {
    let mut cluster = TestCluster::new(5, 3, Durability::Os);
    run_exchanges(&mut cluster);
    let k = address("k");
    let owners = ranked_owners(&cluster, &k);
    let forwarder = (0..5).find(|at| !owners.contains(at)).unwrap();
    let put = put_with_ttl(&cluster, &k, 1, "v", MINUTE);
    let request_id = cluster.send_put(forwarder, &put);
    // The owner that is asked first is one of them.
    let relayed = cluster.network.pop_front().unwrap();
    let refused = Failure::new(FailureCode::BadInput, WireError::Trailing(8).to_string());
    let header = Header::new(Kind::Error, relayed.frame.header.correlation, 0, cluster.views[0].layout.id());
    let frame = Frame::new(header, encode_control(&refused));
    cluster.deliver(Packet { from: relayed.to, to: forwarder, frame });
    cluster.deliver_all();
    cluster.wait_response(request_id).unwrap_put();
    assert_eq!(
        cluster.stored_item(relayed.to, &k).versions()[0].expires_at,
        put.expires_at,
        "it keeps the end all the same"
    );
    // An old client says nothing of ends, also where its request is passed on.
    for at in [forwarder, owners[0]] {
        let mut body = Vec::new();
        GetRequest { address: k.clone(), r: 2, strictness: put.strictness }.encode(&mut body);
        let got = cluster.send_with_header(at, Kind::Get, body, Header::without_expiries);
        cluster.deliver_all();
        let got = cluster.wait_response(got).unwrap_get();
        assert_eq!((values(&got), got.versions[0].expires_at), (vec!["v".to_owned()], Expiry::NEVER));
    }
    // Where no owner knows them, the client hears why.
    let again = cluster.send_put(forwarder, &put_with_ttl(&cluster, &k, 2, "w", MINUTE));
    while let Some(packet) = cluster.network.pop_front() {
        if packet.from == forwarder && packet.frame.kind() == Some(Kind::Put) {
            let header = Header::new(Kind::Error, packet.frame.header.correlation, 0, cluster.views[0].layout.id());
            cluster.deliver(Packet {
                from: packet.to,
                to: forwarder,
                frame: Frame::new(header, encode_control(&refused)),
            });
        } else {
            cluster.deliver(packet);
        }
    }
    let failure = cluster.wait_response(again).unwrap_failure();
    assert_eq!(failure.code, FailureCode::Unsupported);
    assert!(failure.message.contains("upgrade"), "{failure}");
}

/// An owner that heard nothing of the tombstone learns of it by an exchange.
#[test]
fn lost_tombstone_is_brought_by_an_exchange() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    let put = put_with_ttl(&cluster, &k, 1, "v", MINUTE);
    cluster.put(0, &put).unwrap_put();
    let last = ranked_owners(&cluster, &k)[2];
    drop_merges_to(&mut cluster, last);
    jump_time(&mut cluster, MINUTE + HLC_AHEAD_MAX + Duration::from_secs(1));
    assert!(!cluster.stored_item(last, &k).is_deleted());
    heal_network(&mut cluster);
    run_exchanges(&mut cluster);
    run_exchanges(&mut cluster);
    assert_converged(&cluster, &[k]);
}
