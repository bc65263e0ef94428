//! Merkle trees are recovered from their checkpoints and the recent-writes logs after a crash.

use crate::support::{ClusterOptions, TestCluster, item_path};
use crate::wait_for;

/// Number of items to write, enough to reach all 64 partitions.
const ITEMS: usize = 1_500;
const PARTITIONS: f64 = 64.0;

fn approx_eq(found: f64, expected: f64) -> bool {
    found.to_bits() == expected.to_bits()
}

/// Waits until all Merkle trees of `node` are ready. Returns how many were loaded and how many were built.
fn wait_for_trees(cluster: &TestCluster, node: usize) -> (f64, f64) {
    wait_for("all Merkle trees are ready", || {
        let http = cluster.http(node);
        let (loaded, built) =
            (http.metric("quorate_merkle_trees_loaded_total"), http.metric("quorate_merkle_trees_built_total"));
        if approx_eq(loaded + built, PARTITIONS) {
            Ok((loaded, built))
        } else {
            Err(format!("{loaded} loaded, {built} built"))
        }
    })
}

fn write(cluster: &TestCluster, what: &str) {
    for key in 0..ITEMS {
        cluster
            .http(key % 3)
            .put(&format!("{}?w=3", item_path("trees", &format!("{what} {key}"))), None, what.as_bytes())
            .expect(200);
    }
}

#[test]
#[ignore = "system"]
fn trees_are_recovered_after_a_crash() {
    let mut cluster = TestCluster::start(ClusterOptions::DEFAULT_RING);
    let (loaded, built) = wait_for_trees(&cluster, 1);
    assert!(approx_eq(loaded, 0.0) && approx_eq(built, PARTITIONS), "{loaded} loaded, {built} built by a new node");

    write(&cluster, "first");
    cluster.kill_and_restart(1);
    cluster.wait_all_ready();
    let (loaded, built) = wait_for_trees(&cluster, 1);
    assert!(approx_eq(loaded, PARTITIONS) && approx_eq(built, 0.0), "{loaded} loaded, {built} built after a crash");
    // The loaded trees are correct: anti-entropy compares every partition and finds no differences.
    wait_for("every partition was compared", || {
        let text = cluster.http(1).get("/metrics").text();
        let known = text.lines().filter(|line| line.starts_with("quorate_partition_repair_age_seconds{")).count();
        if known == 64 { Ok(()) } else { Err(format!("{known} of 64")) }
    });
    assert!(approx_eq(cluster.http(1).metric("quorate_exchange_differences_total"), 0.0));
    // A wrong tree over equal items would start a scrub.
    for metric in ["quorate_merkle_trees_scrubbed_total", "quorate_corruptions_detected_total"] {
        assert!(approx_eq(cluster.http(1).metric(metric), 0.0), "{metric}");
    }
}
