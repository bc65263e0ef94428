//! Tests of the clocks that expiry relies on, and of the rate at which expired values are dropped.

use quorate_protocol::types::OBJECTS_TABLE;

use super::*;

const TTL: Duration = Duration::from_secs(60);
const HOUR_MS: i64 = 3_600_000;

fn expiring_put(id: u64) -> PutRequest {
    let put = put_request(&address(&id.to_string()), id.into(), "v", &Bytes::new());
    PutRequest { expires_at: Expiry::relative(TTL).unwrap(), consistency: Consistency::strict(1), ..put }
}

/// Returns the number of values that a get and a range through the first node find at `address`.
fn visible_counts(cluster: &mut TestCluster, address: &Address) -> [usize; 2] {
    let id = cluster.send_request(0, Kind::Range, RangeRequest::from(address.clone()).to_body().into());
    let Response::Range(page) = cluster.finish(id) else { panic!("the range has failed") };
    let listed = page.items.iter().filter(|(_, item)| item.as_ref().is_none_or(|item| !item.versions.is_empty()));
    [cluster.get(0, address, 2).unwrap_get().versions.len(), listed.count()]
}

/// Writes a value with [`TTL`] through the first node, and returns its stored expiry.
fn write_with_ttl(cluster: &mut TestCluster, address: &Address) -> Expiry {
    let expires_at = Expiry::relative(TTL).unwrap();
    if address.table().is_linearizable() {
        let change = Change::Put { value: "v".into(), expires_at, preserved_time: None };
        let write_id = WriteId::generate(cluster.now.wall_time, 1);
        let update = UpdateRequest::new(address.clone(), write_id, Condition::None, change);
        let id = cluster.send_request(0, Kind::Update, update.to_body().into());
        cluster.finish(id);
    } else {
        cluster.put(0, &PutRequest { expires_at, ..put_request(address, 1, "v", &Bytes::new()) }).unwrap_put();
    }
    cluster.deliver_all();
    cluster.stored_item(1, address).versions()[0].lifetime.expires_at
}

#[test]
fn i50_clock_that_is_minutes_ahead_hides_and_deletes_no_value() {
    for (table, leads) in [("t", &[-120_000; 2][..]), ("t", &[-120_000]), ("t.cas", &[-120_000; 2])] {
        for bug in [None, Some(InjectedBug::EndTtlByOwnClock)] {
            let mut cluster = three_synced_nodes(Durability::Os);
            let k = table_address(table, "k");
            cluster.inject_bug(bug);
            write_with_ttl(&mut cluster, &k);
            shift_clocks(&mut cluster, 2);
            cluster.set_peer_clocks(0, leads);
            assert_eq!(visible_counts(&mut cluster, &k) == [1, 1], bug.is_none(), "{table}");
            cluster.jump_time(TTL);
            assert_eq!(cluster.get(0, &k, 2).unwrap_get().versions.len(), 0, "{table}");
        }
    }
}

#[test]
fn i50_clock_that_is_minutes_behind_starts_no_ttl_early() {
    for (table, leads) in [("t", &[120_000; 2][..]), ("t", &[120_000]), ("t.cas", &[120_000; 2])] {
        for bug in [None, Some(InjectedBug::StartTtlByOwnClock)] {
            let mut cluster = three_synced_nodes(Durability::Os);
            cluster.inject_bug(bug);
            let right = Expiry::after(TTL, cluster.now.wall_time).unwrap();
            shift_clocks(&mut cluster, -2);
            cluster.set_peer_clocks(0, leads);
            assert_eq!(write_with_ttl(&mut cluster, &table_address(table, "k")) >= right, bug.is_none(), "{table}");
        }
    }
}

#[test]
fn i50_node_without_a_clock_sample_leaves_ttls_to_other_owners() {
    for table in ["t", "t.cas"] {
        for bug in [None, Some(InjectedBug::TrustUnsampledClock)] {
            let mut cluster = three_synced_nodes(Durability::Os);
            cluster.inject_bug(bug);
            let right = Expiry::after(TTL, cluster.now.wall_time).unwrap();
            shift_clocks(&mut cluster, -2);
            cluster.set_peer_clocks(0, &[]);
            assert_eq!(write_with_ttl(&mut cluster, &table_address(table, "k")) >= right, bug.is_none(), "{table}");
        }
    }
}

/// Lifecycle rules count the age of an object from its revision.
#[test]
fn node_that_cannot_check_its_clock_yet_leaves_objects_to_other_owners() {
    for leads in [&[][..], &[HOUR_MS]] {
        let mut cluster = three_synced_nodes(Durability::Os);
        let k = table_address(OBJECTS_TABLE, "k");
        let present = cluster.now.wall_time;
        shift_clocks(&mut cluster, -60);
        cluster.set_peer_clocks(0, leads);
        let update = UpdateRequest::new(k.clone(), WriteId::generate(present, 1), Condition::None, Change::put("v"));
        let id = cluster.send_request(0, Kind::Update, update.to_body().into());
        cluster.finish(id);
        assert!(cluster.stored_item(1, &k).hlc().wall_time() >= present, "{leads:?}");
    }
}

#[test]
fn lone_survivor_without_a_clock_sample_serves_ttls() {
    let mut cluster = three_nodes();
    cluster.crash_all(&[1, 2]);
    cluster.set_peer_clocks(0, &[]);
    let put = expiring_put(1);
    cluster.put(0, &put).unwrap_put();
    assert_eq!(cluster.get(0, &put.address, 1).unwrap_get().versions.len(), 1);
}

#[test]
fn node_with_a_wrong_clock_leaves_expiry_times_to_other_owners() {
    let mut cluster = three_nodes();
    let put = expiring_put(1);
    cluster.set_peer_clocks(0, &[HOUR_MS, HOUR_MS]);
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
    cluster.set_peer_clocks(0, &[-HOUR_MS]);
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
        cluster.set_peer_clocks(0, offsets);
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
