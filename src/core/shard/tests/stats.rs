//! Tests of request stats: latencies are measured with the caller's clock, and each request's outcome is counted once.

#![expect(clippy::disallowed_types, reason = "histograms report floating-point values")]

use quorate_protocol::types::{Histogram, Scale};

use super::*;
use crate::{RequestStats, VerbStats};

fn request_stats(cluster: &TestCluster) -> &RequestStats {
    cluster.nodes[0].shard.as_ref().unwrap().request_stats()
}

/// Returns the cumulative count of the histogram bucket whose upper bound, in exported units, is `bound`.
fn count_up_to<S: Scale>(histogram: &Histogram<S>, bound: f64) -> u64 {
    let found = histogram.cumulative().find(|(at, _)| (at - bound).abs() < 1e-9);
    found.unwrap_or_else(|| panic!("{bound} is not a bucket bound")).1
}

#[test]
fn put_records_latency_and_round_trip_per_replica() {
    let mut cluster = three_nodes();
    let id = cluster.send_put(0, &put_request(&address("k"), 1, "v", &Bytes::new()));
    cluster.step(Duration::from_millis(5));
    cluster.wait_response(id).unwrap_put();
    let puts = &request_stats(&cluster).puts;
    assert_eq!(puts.succeeded, 1);
    assert_eq!((count_up_to(&puts.latency, 0.0025), count_up_to(&puts.latency, 0.005)), (0, 1));
    assert_eq!((count_up_to(&puts.quorum_latency, 0.0025), count_up_to(&puts.quorum_latency, 0.005)), (0, 1));
    let replied: Vec<u64> = request_stats(&cluster).round_trips.iter().map(Histogram::count).collect();
    assert_eq!(replied, [0, 1, 1], "a reply that arrives after the quorum must be counted too");
    assert_eq!(request_stats(&cluster).gets, VerbStats::default());
}

#[test]
fn get_records_latency_and_version_count() {
    let mut cluster = three_nodes();
    let k = address("k");
    for (id, value) in [(1, "a"), (2, "b")] {
        cluster.put(0, &put_request(&k, id, value, &Bytes::new())).unwrap_put();
    }
    let id = cluster.send_get(0, &k, 2);
    cluster.step(Duration::from_millis(1));
    assert_eq!(cluster.wait_response(id).unwrap_get().versions.len(), 2);
    cluster.get(0, &address("nothing"), 2).unwrap_get();
    let stats = request_stats(&cluster);
    assert_eq!(stats.gets.succeeded, 2);
    assert_eq!((count_up_to(&stats.gets.latency, 0.0005), stats.gets.latency.count()), (1, 2));
    assert_eq!(stats.gets.quorum_latency.count(), 2);
    let versions = &stats.versions;
    assert_eq!((count_up_to(versions, 0.0), count_up_to(versions, 1.0), count_up_to(versions, 2.0)), (1, 1, 2));
}

#[test]
fn failed_request_is_counted_by_code_without_latency() {
    let mut cluster = three_nodes();
    cluster.drop_filter = Box::new(|_| true);
    let put = cluster.send_put(0, &put_request(&address("k"), 1, "v", &Bytes::new()));
    let get = cluster.send_get(0, &address("k"), 2);
    cluster.finish(put);
    cluster.wait_response(get);
    let stats = request_stats(&cluster);
    for verb in [&stats.gets, &stats.puts] {
        assert_eq!(verb.failed.iter().collect::<Vec<_>>(), [(&"quorum_not_met", &1)]);
        assert_eq!((verb.succeeded, verb.latency.count(), verb.quorum_latency.count()), (0, 0, 0));
    }
}

#[test]
fn votes_record_their_quorums_and_the_round_trips_of_late_owners() {
    let mut cluster = three_nodes();
    let k = table_address("t.cas", "k");
    let write_id = WriteId::generate(cluster.now.wall_time, 1);
    let update = UpdateRequest::new(k.clone(), write_id, Condition::None, Change::add(1));
    let id = cluster.send_request(0, Kind::Update, update.to_body().into());
    cluster.finish(id);
    cluster.get(0, &k, 2).unwrap_get();
    let stats = request_stats(&cluster);
    assert_eq!([stats.puts.quorum_latency.count(), stats.gets.quorum_latency.count()], [2, 1]);
    assert_eq!([count_up_to(&stats.versions, 0.0), stats.versions.count()], [0, 1]);
    assert!(stats.round_trips.len() == 3 && stats.round_trips[1..].iter().all(|peer| peer.count() > 0));
}
