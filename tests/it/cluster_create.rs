//! Tests of a `cluster create` that is delayed or interrupted.

use std::process::Command;
use std::{fs, thread};

use crate::rejoin::{create_on, restart_empty};
use crate::support::cluster::NAMES;
use crate::support::{CliCommand, ClusterOptions, TestCluster};
use crate::wait_for;

/// The first file that n1 opens when it joins, if it has to rewrite its `FORMAT` file or the copy.
const STAGED_FORMAT: &str = "n1/rocksdb/FORMAT.new";

fn start_nodes(shards: u16) -> TestCluster {
    let mut cluster = TestCluster::prepare(ClusterOptions { partitions: 4, shards, ..ClusterOptions::DURABLE });
    (0..3).for_each(|node| cluster.start_node(node));
    cluster
}

/// Makes n1 hang when it joins, and returns the command that creates the cluster.
fn create_with_hanging_node(cluster: &TestCluster, timeout: &str) -> CliCommand {
    cluster.write("n1/rocksdb/FORMAT.copy", "");
    assert!(Command::new("mkfifo").arg(cluster.path(STAGED_FORMAT)).status().expect("mkfifo is installed").success());
    let nodes = (0..3).map(|node| format!("{}={}", NAMES[node], cluster.address(node)));
    cluster.admin("cluster create --admin ops --partitions 4 --timeout").arg(timeout).args(nodes)
}

fn wait_until_usable(cluster: &TestCluster) {
    cluster.wait_all_ready();
    wait_for("a linearizable write to succeed", || {
        assert!(!has_majority_loss(cluster));
        cluster.http(0).put("/v1/kv/t.cas/k", None, b"v").check_status(200)
    });
}

fn has_majority_loss(cluster: &TestCluster) -> bool {
    cluster.http(1).metric("quorate_majority_loss_partitions") > 0.0
}

#[test]
#[ignore = "system"]
fn timeout_ends_the_command_and_names_the_hanging_node() {
    let cluster = start_nodes(1);
    let text = create_with_hanging_node(&cluster, "10s").run().expect_code(5).text();
    assert!(text.contains("--timeout expired while waiting for n1 to store"), "{text}");
}

/// Regression test: the command polled a closed connection for six times `--timeout`, although the cluster was ready.
#[test]
#[ignore = "system"]
fn create_succeeds_after_losing_a_connection() {
    let mut cluster = start_nodes(1);
    let mut running = create_with_hanging_node(&cluster, "60s").spawn();
    running.wait_for_log("waiting for n1 to store");
    cluster.nodes[0].kill();
    fs::remove_file(cluster.path(STAGED_FORMAT)).unwrap();
    cluster.start_node(0);
    assert!(running.wait().success(), "{}", running.log());
}

/// Regression test: the remaining nodes joined as if they had lost their disks, which blocked all `.cas` tables.
#[test]
#[ignore = "system"]
fn repeating_an_interrupted_create_causes_no_majority_loss() {
    let cluster = start_nodes(1);
    create_on(&cluster, 0, &[0, 1, 2], 3);
    cluster.create().expect_code(0);
    wait_until_usable(&cluster);
}

#[test]
#[ignore = "system"]
fn repeating_create_does_not_hide_lost_disks_of_a_new_cluster() {
    let mut cluster = start_nodes(1);
    cluster.create_without_grants(3, &[]).expect_code(0);
    (1..3).for_each(|node| restart_empty(&mut cluster, node));
    cluster.create().expect_code(0);
    wait_for("a majority loss", || has_majority_loss(&cluster).then_some(()).ok_or_else(|| "none".to_owned()));
}

/// Creates 200 clusters, four at a time, so that they load the machine for each other. A third resume a creation.
#[test]
#[ignore = "soak"]
fn many_clusters_created_under_load_all_become_usable() {
    let create_clusters = || {
        for round in 0..50 {
            let cluster = start_nodes(1 + round % 2);
            if round % 3 == 0 {
                create_on(&cluster, 0, &[0, 1, 2], 3);
            }
            cluster.create().expect_code(0);
            wait_until_usable(&cluster);
        }
    };
    thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(create_clusters);
        }
    });
}

#[test]
#[ignore = "system"]
fn grow_to_that_the_nodes_cannot_hold_is_refused_with_its_cost() {
    let cluster = start_nodes(1);
    let create = |size: &str| {
        let nodes = (0..3).map(|node| format!("{}={}", NAMES[node], cluster.address(node)));
        cluster.admin("cluster create --admin ops --timeout 60s --grow-to").arg(size).args(nodes).run()
    };
    create("100").expect_code(1).expect_stderr(&["n1 cannot hold", "1024 partitions take about 256 MiB", "is 64 MiB"]);
    create("6").expect_code(0);
}

#[test]
#[ignore = "system"]
fn default_partition_count_follows_the_smallest_write_buffers() {
    let mut cluster = TestCluster::prepare(ClusterOptions::SMALL);
    for (node, buffers) in ["1 GiB", "300 MiB", "1 GiB"].into_iter().enumerate() {
        cluster.nodes[node].set_env("QUORATE_STORAGE_WRITE_BUFFERS", buffers);
        cluster.start_node(node);
    }
    let nodes = (0..3).map(|node| format!("{}={}", NAMES[node], cluster.address(node)));
    cluster.admin("cluster create --admin ops --timeout 60s").args(nodes).run().expect_code(0);
    cluster.as_app("status").expect_stdout(&["128 partitions"]);
}
