//! Tests of clock skew with last-writer-wins tables, TTLs and signatures.

use std::process::Command;
use std::time::{Duration, SystemTime};

use crate::support::s3::S3Client;
use crate::support::{ClusterOptions, TestCluster, item_path, path_string};
use crate::wait_for;

const TABLE: &str = "latest";
/// A clock skew in seconds that is far beyond the five minutes that nodes tolerate.
const SKEW_SECS: i64 = 3_600;

/// Builds the `LD_PRELOAD` library that skews a wall clock, and returns its path.
pub(crate) fn clock_shim(cluster: &TestCluster) -> String {
    let shim = cluster.path("wall_clock.so");
    if !shim.exists() {
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/wall_clock.c");
        let built = Command::new("cc").args(["-shared", "-fPIC", "-o", &path_string(&shim), source, "-ldl"]).output();
        let built = built.unwrap_or_else(|error| panic!("failed to run cc to build the clock shim: {error}"));
        assert!(built.status.success(), "{built:?}");
    }
    path_string(&shim)
}

/// Sets a node's wall clock `ahead` seconds ahead, effective from its next start.
pub(crate) fn set_clock(cluster: &mut TestCluster, node: usize, ahead: i64) {
    let shim = clock_shim(cluster);
    cluster.nodes[node].set_env("LD_PRELOAD", shim);
    cluster.nodes[node].set_env("WALL_CLOCK_AHEAD", ahead.to_string());
}

/// Starts all nodes with their clocks ahead by `seconds`.
pub(crate) fn start_later(cluster: &mut TestCluster, seconds: i64) {
    for node in 0..cluster.nodes.len() {
        set_clock(cluster, node, seconds);
        cluster.start_node(node);
    }
    cluster.wait_all_ready();
}

/// Restarts one node after the other with its clock `ahead` seconds ahead, and waits until all are ready.
pub(crate) fn restart_with_clocks(cluster: &mut TestCluster, ahead: i64) {
    for node in 0..cluster.nodes.len() {
        set_clock(cluster, node, ahead);
        cluster.kill_and_restart(node);
    }
    cluster.wait_all_ready();
}

/// Starts a cluster with a last-writer-wins table and the given clock offsets in seconds.
fn with_clocks(ahead: [i64; 3]) -> TestCluster {
    start_with_clocks(TestCluster::prepare(ClusterOptions::SMALL), ahead)
}

fn start_with_clocks(mut cluster: TestCluster, ahead: [i64; 3]) -> TestCluster {
    for (node, ahead) in ahead.into_iter().enumerate() {
        set_clock(&mut cluster, node, ahead);
        cluster.start_node(node);
    }
    cluster.create_with(&["--table", &format!("{TABLE}=lww")]).expect_code(0);
    // A node with a wrong clock never becomes ready.
    cluster.wait_all_writable();
    wait_for("all nodes are verified", || {
        let unverified = (0..3).map(|node| cluster.status(node)).find(|status| status["node"]["unverified"] != false);
        unverified.map_or(Ok(()), |status| Err(status.to_string()))
    });
    cluster
}

/// Returns the clock skew that each node reports for itself, in seconds.
fn clock_skews(cluster: &TestCluster) -> [i64; 3] {
    [0, 1, 2].map(|node| {
        let status = cluster.status(node);
        let error = status["node"]["clock_skew_ms"].as_i64();
        error.unwrap_or_else(|| panic!("no clock_skew_ms in {status}")) / 1_000
    })
}

/// Waits until each node reports its `expected` clock skew, with a tolerance of 30 seconds.
fn wait_for_skew(cluster: &TestCluster, expected: [i64; 3]) {
    wait_for("each node has measured its clock skew", || {
        let found = clock_skews(cluster);
        let near = found.iter().zip(expected).all(|(found, expected)| (found - expected).abs() < 30);
        if near { Ok(()) } else { Err(format!("{found:?}, not {expected:?}")) }
    });
}

/// Two of three clocks are an hour ahead, so the majority is wrong and the cluster accepts its timestamps. Regression
/// test: after the clocks were corrected, overwrites and deletes of those items failed with 409 for an hour.
#[test]
fn item_with_a_future_timestamp_stays_writable_and_deletable() {
    let mut cluster = with_clocks([SKEW_SECS, SKEW_SECS, 0]);
    let keys: Vec<String> = (0..12).map(|key| format!("key {key}")).collect();
    for key in &keys {
        cluster.http(0).put(&format!("{}?w=3", item_path(TABLE, key)), None, b"of the future").expect(200);
    }
    restart_with_clocks(&mut cluster, 0);
    wait_for_skew(&cluster, [0, 0, 0]);
    let assert_value = |key: &str, value: &[u8]| {
        for http in cluster.http_clients() {
            let response = http.get(&item_path(TABLE, key)).expect(200);
            assert_eq!(response.text(), String::from_utf8_lossy(value), "{key}: {response}");
        }
    };
    for (at, key) in keys.iter().enumerate() {
        // With W = 3, all replicas have each write before the next one starts.
        let target = format!("{}?w=3", item_path(TABLE, key));
        let read = item_path(TABLE, key);
        assert_value(key, b"of the future");
        // The later write wins through any node, with or without a context.
        let context = cluster.http(at % 3).get(&read).context();
        cluster.http((at + 1) % 3).put(&target, Some(&context), b"seen").expect(200);
        assert_value(key, b"seen");
        cluster.http((at + 2) % 3).put(&target, None, b"unseen").expect(200);
        assert_value(key, b"unseen");
        let row = [key.as_str(), "--table", TABLE];
        cluster.quorate().args(["put", key, "by hand", "--table", TABLE, "-w", "3"]).run().expect_code(0);
        assert_value(key, b"by hand");
        cluster.quorate().args(["delete"]).args(row).run().expect_code(0);
        cluster.quorate().args(["get"]).args(row).run().expect_code(4);
        cluster.http(at % 3).put(&target, None, b"again").expect(200);
        assert_value(key, b"again");
        cluster.http(at % 3).request("DELETE", &target, &[], &[]).expect(200);
        cluster.http((at + 1) % 3).get(&read).expect(404);
    }
}

/// One of three clocks is an hour ahead. Writes still succeed, but none gets its timestamp from that clock. The log,
/// the status and the metrics identify the node.
#[test]
#[ignore = "system"]
fn skewed_node_timestamps_no_write_and_is_reported() {
    let mut cluster = with_clocks([0, SKEW_SECS, 0]);
    wait_for_skew(&cluster, [0, SKEW_SECS, 0]);
    cluster.nodes[1].wait_for_log("this node's clock differs from most members'");
    for key in 0..12 {
        let target = item_path(TABLE, &format!("key {key}"));
        // Write through the skewed node, regardless of which node is the item's first owner.
        cluster.http(1).put(&target, None, b"1").expect(200);
        let json = cluster.http(0).request("GET", &target, &[("accept", "application/json")], &[]).expect(200).json();
        let written = json["versions"][0]["written_at"].as_str().expect("written_at is a string");
        let stamp = humantime::parse_rfc3339(written).expect("written_at is in RFC 3339 format");
        let ahead = stamp.duration_since(SystemTime::now()).unwrap_or_default();
        assert!(ahead.as_secs() < 60, "key {key} was written at {written}, {ahead:?} from now");
    }
    let status = cluster.as_app("status").expect_code(0);
    // The measured skew can be up to half a round trip less than an hour.
    let named = |ahead: &str| format!("the clock of n2 is {ahead} ahead of most members");
    assert!(["59m", "1h"].iter().any(|ahead| status.text().contains(&named(ahead))), "{status}");
    assert!((cluster.http(1).metric("quorate_clock_skew_seconds") - SKEW_SECS as f64).abs() < 30.0);
    assert!(cluster.http(0).metric("quorate_clock_skew_seconds").abs() < 30.0);

    // With no other owner left, the skewed node reports its clock in the error. W = 1 rules out a quorum failure.
    cluster.nodes[0].kill();
    cluster.nodes[2].kill();
    let target = format!("{}?w=1&timeout_ms=2000", item_path(TABLE, "alone"));
    wait_for("n2 rejects the write because of its clock", || {
        let response = cluster.http(1).put(&target, None, b"1");
        let is_reported = response.status == 503 && response.json()["error"]["code"] == "unreadable";
        if is_reported {
            Ok(response.expect_error(503, "unreadable", &["clock of n2", "correct"]))
        } else {
            Err(response.to_string())
        }
    });
    // Tables that keep siblings do not order writes by the clock.
    cluster.http(1).put(&format!("{}?w=1", item_path("t", "alone")), None, b"1").expect(200);
}

#[test]
#[ignore = "system"]
fn wrong_clocks_neither_shorten_a_ttl_nor_hide_a_value_and_fail_readiness() {
    let clocks = [0, -SKEW_SECS, SKEW_SECS];
    // All clocks are shifted, because the certificates are not valid in the past.
    let cluster = with_clocks(clocks.map(|ahead| ahead + SKEW_SECS));
    wait_for_skew(&cluster, clocks);
    for (writer, http) in cluster.http_clients().iter().enumerate() {
        let target = item_path("t", &format!("by {writer}"));
        http.put(&format!("{target}?ttl_ms=600000&w=3"), None, b"v").expect(200);
        for reader in cluster.http_clients() {
            let read = reader.get(&format!("{target}?quorum=strict&r=3")).expect(200);
            let expiry = humantime::parse_rfc3339(read.header("quorate-expires").unwrap()).unwrap();
            let remaining = expiry.duration_since(SystemTime::now()).unwrap().as_secs() - SKEW_SECS.unsigned_abs();
            assert!((300..=600).contains(&remaining), "{remaining} s remain of a write through node {writer}");
        }
    }
    cluster.wait_ready(&[0]);
    for node in [1, 2] {
        cluster.http(node).get("/readyz").expect_error(503, "not_ready", &["correct the system clock"]);
    }
}

/// Regression test: a node whose clock was behind served expired URLs, and one that was ahead refused valid ones.
#[test]
#[ignore = "system"]
fn s3_signatures_expire_by_the_corrected_clock() {
    let cluster = TestCluster::prepare(ClusterOptions::SMALL);
    (0..3).for_each(|node| cluster.write_config(node, cluster.config(node) + &cluster.s3_section(node)));
    let clocks = [0, -SKEW_SECS, SKEW_SECS];
    // All clocks are shifted, because the certificates are not valid in the past.
    let cluster = start_with_clocks(cluster, clocks.map(|ahead| ahead + SKEW_SECS));
    wait_for_skew(&cluster, clocks);
    let key = cluster.as_admin("access key add app --json").expect_code(0).json();
    for node in 0..3 {
        let s3 = S3Client::new(cluster.s3_address(node), &key);
        let list_buckets = |ahead: i64| {
            let signed_at = SystemTime::now() + Duration::from_secs((ahead + SKEW_SECS).unsigned_abs());
            s3.http.get(&s3.presign_at(signed_at, "GET", "/", None))
        };
        wait_for("the node accepts a current URL", || list_buckets(0).check_status(200));
        for (ahead, error) in [(-SKEW_SECS, "Request has expired"), (SKEW_SECS, "RequestTimeTooSkewed")] {
            let response = list_buckets(ahead).expect(403);
            assert!(response.text().contains(error), "node {node}: {response}");
        }
    }
}
