//! Tests of values with a TTL: their visibility to reads, their conversion to tombstones, and their purge.

use quorate_protocol::types::limits::TTL_MAX;
use quorate_protocol::version::CausalContext;

use super::*;

const MINUTE: Duration = Duration::from_secs(60);

/// Returns a put request with W = 3 for a value that expires after `ttl`.
fn put_with_ttl(cluster: &TestCluster, address: &Address, id: u128, value: &str, ttl: Duration) -> PutRequest {
    let expires_at = Expiry::after(ttl, cluster.now.wall_time).unwrap();
    PutRequest { expires_at, consistency: Consistency::strict(3), ..put_request(address, id, value, &Bytes::new()) }
}

fn read_values(cluster: &mut TestCluster, at: usize, address: &Address) -> Vec<String> {
    values(&cluster.get(at, address, 2).unwrap_get())
}

/// Returns the number of expired values that the running nodes have converted to tombstones.
fn expired_count(cluster: &TestCluster) -> u64 {
    (0..cluster.nodes.len())
        .filter(|at| cluster.nodes[*at].shard.is_some())
        .map(|at| counters(cluster, at).values_expired)
        .sum()
}

/// A read of an expired value still returns a context, so that the next write replaces the expired value but no
/// concurrent write.
#[test]
fn read_after_expiry_returns_context_but_no_value() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("session");
    let put = put_with_ttl(&cluster, &k, 1, "alice", MINUTE);
    assert_eq!(cluster.put(0, &put).unwrap_put().versions, 1);
    cluster.jump_time(Duration::from_millis(59_999));
    let visible = cluster.get(1, &k, 2).unwrap_get();
    assert_eq!((values(&visible), visible.versions[0].lifetime.expires_at), (vec!["alice".to_owned()], put.expires_at));
    cluster.jump_time(Duration::from_millis(1));
    let expired = cluster.get(1, &k, 2).unwrap_get();
    assert!(expired.versions.is_empty() && !CausalContext::is_empty_token(&expired.token));
    cluster.put(2, &put_request(&k, 2, "bob", &expired.token)).unwrap_put();
    assert_eq!(cluster.stored_item(2, &k).versions().len(), 1, "the put must replace the expired value");
    assert_eq!(read_values(&mut cluster, 0, &k), ["bob"]);
}

#[test]
fn expired_value_becomes_a_tombstone_and_is_purged() {
    let mut cluster = three_synced_nodes(Durability::Sync);
    let k = address("k");
    let put = put_with_ttl(&cluster, &k, 1, "v", MINUTE);
    let dot = cluster.put(0, &put).unwrap_put().dot;
    cluster.jump_time(Duration::from_secs(59) + HLC_AHEAD_MAX);
    assert_eq!(
        (read_values(&mut cluster, 0, &k).len(), expired_count(&cluster)),
        (0, 0),
        "the value must be hidden, but kept for nodes with slower clocks"
    );
    cluster.jump_time(MINUTE);
    assert!((0..3).all(|at| cluster.stored_item(at, &k).version(dot).unwrap().tombstone));
    cluster.purge();
    assert_eq!(expired_count(&cluster), 3, "once per owner");
    let location = locate(&cluster, &k);
    assert!((0..3).all(|at| !cluster.nodes[at].disk.items.contains_key(&location)), "the tombstone must be purged");
}

#[test]
fn siblings_expire_independently() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    for (id, value, ttl) in [(1, "short", MINUTE), (2, "long", 20 * MINUTE)] {
        let put = put_with_ttl(&cluster, &k, id, value, ttl);
        cluster.put(0, &put).unwrap_put();
    }
    put(&mut cluster, 1, &k, 3, "for ever");
    cluster.jump_time(MINUTE);
    assert_eq!(read_values(&mut cluster, 0, &k), ["for ever", "long"]);
    cluster.jump_time(HLC_AHEAD_MAX + Duration::from_secs(1));
    assert_eq!(
        (expired_count(&cluster), cluster.stored_item(0, &k).versions().len()),
        (3, 3),
        "a tombstone must replace the expired sibling"
    );
    cluster.jump_time(19 * MINUTE);
    assert_eq!((expired_count(&cluster), read_values(&mut cluster, 2, &k)), (6, vec!["for ever".to_owned()]));
}

#[test]
fn put_without_ttl_does_not_inherit_previous_expiry() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    let put = put_with_ttl(&cluster, &k, 1, "short", MINUTE);
    let token = cluster.put(0, &put).unwrap_put().token;
    cluster.put(0, &put_request(&k, 2, "stays", &token)).unwrap_put();
    cluster.jump_time(60 * MINUTE);
    assert_eq!((expired_count(&cluster), read_values(&mut cluster, 1, &k)), (0, vec!["stays".to_owned()]));
}

/// A node converts a TTL to an expiry time with its own clock, so a retry has a later expiry time than the first
/// attempt.
#[test]
fn retry_does_not_extend_expiry() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    let first = put_with_ttl(&cluster, &k, 1, "v", MINUTE);
    let dot = cluster.put(0, &first).unwrap_put().dot;
    cluster.jump_time(MINUTE / 2);
    let again = put_with_ttl(&cluster, &k, 1, "v", MINUTE);
    assert_eq!(cluster.put(1, &again).unwrap_put().dot, dot);
    assert_eq!(cluster.get(2, &k, 2).unwrap_get().versions[0].lifetime.expires_at, first.expires_at);
}

#[test]
fn late_frames_for_expired_and_purged_item_are_rejected() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    let old = cluster.send_put(0, &put_request(&k, 1, "without end", &Bytes::new()));
    let late = find_packet(&cluster, Kind::Merge, 2);
    let token = cluster.finish(old).unwrap_put().token;
    let put = PutRequest { token, ..put_with_ttl(&cluster, &k, 2, "with one", MINUTE) };
    let written = cluster.send_put(0, &put);
    let later = find_packet(&cluster, Kind::Merge, 2);
    cluster.finish(written).unwrap_put();
    cluster.jump_time(MINUTE + HLC_AHEAD_MAX + Duration::from_secs(1));
    cluster.purge();
    let location = locate(&cluster, &k);
    assert!((0..3).all(|at| !cluster.nodes[at].disk.items.contains_key(&location)));
    // Neither the expired value nor the value that it replaced may reappear.
    for packet in [late, later] {
        cluster.deliver(packet);
        cluster.deliver_all();
        assert!(!cluster.nodes[2].disk.items.contains_key(&location));
    }
}

/// An owner that missed the latest write to an LWW item expires its older value. If the tombstone had the current time
/// as its timestamp, it would win over the newer write.
#[test]
fn expiry_of_stale_lww_value_does_not_delete_newer_write() {
    let mut cluster = three_synced_nodes(Durability::Os);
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
    // Isolate the stale owner in both directions.
    cluster.drop_filter = Box::new(move |packet: &Packet| packet.to == behind || packet.from == behind);
    cluster.jump_time(MINUTE + HLC_AHEAD_MAX + Duration::from_secs(1));
    assert_eq!(counters(&cluster, behind).values_expired, 1);
    assert!(cluster.stored_item(behind, &k).is_deleted());
    heal_network(&mut cluster);
    run_exchanges(&mut cluster);
    run_exchanges(&mut cluster);
    assert_converged(&cluster, std::slice::from_ref(&k));
    assert_eq!(read_values(&mut cluster, behind, &k), ["stays"]);
}

#[test]
fn values_keep_their_bytes_until_other_members_confirm_the_clock() {
    let mut cluster = three_synced_nodes(Durability::Os);
    cluster.put(0, &put_with_ttl(&cluster, &address("k"), 1, "v", 60 * MINUTE)).unwrap_put();
    // Two nodes have samples that contradict their clocks, and one has no samples.
    shift_clocks(&mut cluster, 365 * 24 * 60);
    cluster.set_peer_clocks(0, &[]);
    cluster.jump_time(MINUTE);
    assert_eq!(expired_count(&cluster), 0);
    cluster.sample_clocks(0);
    cluster.jump_time(MINUTE);
    assert_eq!(expired_count(&cluster), 1);
}

/// Otherwise one absent member would fill every disk, and a full disk would block the horizon forever.
#[test]
fn expired_bytes_are_dropped_while_the_horizon_is_stuck_and_disks_are_full() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    cluster.put(0, &put_with_ttl(&cluster, &k, 1, &"v".repeat(5_000), MINUTE)).unwrap_put();
    cluster.crash(2);
    cluster.shard_mut(0).set_disk_level(DiskLevel::Emergency, DiskSpace::default());
    cluster.jump_time(MINUTE + HLC_AHEAD_MAX);
    assert!(!cluster.try_purge());
    let item = cluster.stored_item(0, &k);
    assert_eq!((item.versions().len(), item.value_bytes()), (1, 0));
    cluster.boot(2, false);
    cluster.purge();
    assert!((0..3).all(|at| cluster.stored_item(at, &k).is_empty()));
}

/// The cut never falls, so the horizon stays ahead of the corrected clocks and of the value's expiry time.
#[test]
fn horizon_in_the_future_purges_tombstones_but_no_live_value() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let live = address("live");
    let deleted = address("deleted");
    cluster.put(0, &put_with_ttl(&cluster, &live, 1, "v", 60 * MINUTE)).unwrap_put();
    shift_clocks(&mut cluster, 5_000_000);
    assert!(cluster.next_epoch());
    shift_clocks(&mut cluster, -5_000_000);
    cluster.purge();
    assert!(cluster.purge_state().horizon.ahead_of(cluster.now.wall_time) > 60 * MINUTE);
    put(&mut cluster, 0, &deleted, 2, "v");
    delete(&mut cluster, 0, &deleted, 3);
    assert!(cluster.stored_item(0, &deleted).hlc() >= cluster.purge_state().cut);
    cluster.purge();
    assert!(cluster.stored_item(0, &deleted).is_empty());
    assert_eq!(read_values(&mut cluster, 0, &live), ["v"]);
}

/// The expiry index is on disk.
#[test]
fn values_expire_after_restart() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    let put = put_with_ttl(&cluster, &k, 1, "v", 60 * MINUTE);
    cluster.put(0, &put).unwrap_put();
    for at in 0..3 {
        cluster.restart(at);
    }
    run_exchanges(&mut cluster);
    let end = put.expires_at.as_millis() - cluster.now.wall_time.as_millis();
    cluster.jump_time(Duration::from_millis(end) + HLC_AHEAD_MAX);
    assert_eq!(expired_count(&cluster), 3);
}

#[test]
fn expiry_in_past_or_beyond_limit_is_rejected() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    let at = |millis: u64| PutRequest {
        expires_at: Expiry::from_millis(millis).unwrap(),
        ..put_request(&k, 1, "v", &Bytes::new())
    };
    let now = cluster.now.wall_time.as_millis();
    let ten_years = u64::try_from((TTL_MAX + 2 * HLC_AHEAD_MAX).as_millis()).unwrap();
    for (put, words) in [(at(now + ten_years), "exceeds the limit"), (at(now - 3_600_000), "is 3600 s in the past")] {
        let failure = cluster.put(0, &put).unwrap_failure();
        assert_eq!(failure.code, FailureCode::BadInput);
        assert!(failure.message.contains(words), "{failure}");
    }
}

#[test]
fn expired_value_is_reported_for_compaction_while_a_node_is_down() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let put = put_with_ttl(&cluster, &address("k"), 1, &"v".repeat(10_000), MINUTE);
    cluster.put(0, &put).unwrap_put();
    assert_eq!(cluster.nodes[0].disk.replaced_bytes, 0);
    cluster.crash(2);
    cluster.jump_time(2 * MINUTE + HLC_AHEAD_MAX);
    for node in &cluster.nodes[..2] {
        assert!((10_000..11_000).contains(&node.disk.replaced_bytes), "{}", node.disk.replaced_bytes);
    }
}
