//! Tests of the clocks that expiry relies on, and of the rate at which expired values are dropped.

use super::*;

const TTL: Duration = Duration::from_secs(60);
const HOUR_MS: i64 = 3_600_000;

fn expiring_put(id: u64) -> PutRequest {
    let put = put_request(&address(&id.to_string()), id.into(), "v", &Bytes::new());
    PutRequest { expires_at: Expiry::relative(TTL).unwrap(), consistency: Consistency::strict(1), ..put }
}

/// Gives the first node one clock sample per peer, each ahead of its own clock by the given number of milliseconds.
fn set_peer_clocks(cluster: &mut TestCluster, offsets_ms: &[i64]) {
    let (mut skew, now) = (ClockSkew::default(), cluster.now);
    for (node, offset) in (2..).zip(offsets_ms) {
        let reading = WallTime::from_millis(now.wall_time.as_millis().saturating_add_signed(*offset));
        skew.record_sample(NodeId::new(node), reading, now.instant, now.instant);
    }
    cluster.shard_mut(0).set_clock_bounds(skew.bounds());
}

#[test]
fn node_with_a_wrong_clock_leaves_expiry_times_to_other_owners() {
    let mut cluster = three_nodes();
    let put = expiring_put(1);
    set_peer_clocks(&mut cluster, &[HOUR_MS, HOUR_MS]);
    let expected = Expiry::after(TTL, cluster.now.wall_time).unwrap();
    cluster.put(0, &put).unwrap_put();
    assert_eq!(cluster.get(0, &put.address, 3).unwrap_get().versions[0].lifetime.expires_at, expected);
    (1..3).for_each(|at| cluster.crash(at));
    for response in [cluster.get(0, &put.address, 1), cluster.put(0, &expiring_put(2))] {
        let message = response.unwrap_failure().message;
        assert!(message.contains("correct the clock of n1"), "{message}");
    }
}

#[test]
fn node_whose_clock_differs_from_only_peer_does_not_evaluate_expiry() {
    let mut cluster = three_nodes();
    let put = expiring_put(1);
    cluster.crash(2);
    set_peer_clocks(&mut cluster, &[-HOUR_MS]);
    cluster.put(0, &put).unwrap_put();
    assert_eq!(cluster.get(0, &put.address, 2).unwrap_get().versions.len(), 1);
    assert_eq!(shard(&cluster, 0).counters().forwarded_to_owner, 2);
}

#[test]
fn expired_value_is_dropped_only_if_another_member_confirms_the_clock() {
    let cases: [(u8, &[i64], u64); 6] =
        [(2, &[], 0), (2, &[-HOUR_MS], 0), (2, &[0], 1), (3, &[], 0), (3, &[0], 1), (3, &[-HOUR_MS, -HOUR_MS], 0)];
    for (nodes, offsets, expected) in cases {
        let mut cluster = TestCluster::new(nodes.into(), nodes, Durability::Os);
        cluster.put(0, &expiring_put(1)).unwrap_put();
        (1..nodes).for_each(|at| cluster.crash(at.into()));
        set_peer_clocks(&mut cluster, offsets);
        cluster.advance(2 * TTL + HLC_AHEAD_MAX);
        run_handoff(&mut cluster);
        assert_eq!(shard(&cluster, 0).counters().values_expired, expected, "{nodes} nodes, offsets {offsets:?}");
    }
}

/// Each turn takes a millisecond here, so this is a rate of at least 50,000 values per second.
#[test]
fn backlog_of_5000_expired_values_is_dropped_in_100_milliseconds() {
    const VALUES: u64 = 5_000;
    let mut cluster = TestCluster::new(1, 1, Durability::Os);
    for id in 1..=VALUES {
        cluster.put(0, &expiring_put(id)).unwrap_put();
    }
    cluster.advance(2 * TTL + HLC_AHEAD_MAX);
    (0..100).for_each(|_| cluster.advance(Duration::from_millis(1)));
    assert_eq!(shard(&cluster, 0).counters().values_expired, VALUES);
}
