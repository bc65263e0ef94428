//! Grows a cluster from three nodes to five and shrinks it back, under load, killing one node during each change. The
//! test checks that:
//!
//! - no write fails, because W = 2 and sloppy writes can use fallbacks;
//! - every acknowledged write is readable at the end, with exactly one version;
//! - the replicas are exactly where the newest layout assigns them;
//! - a removed node frees its disk space and exits.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use quorate_client::Client;
use serde_json::Value as Json;
use tokio::runtime::Runtime;

use crate::support::{ClusterOptions, CommandOutput, TestCluster, address};
use crate::{SLOW_POLL_INTERVAL, wait_for, wait_for_within};

/// Number of items written before the first cluster change.
pub(crate) const ITEMS: usize = 200_000;
/// Size of each value.
pub(crate) const VALUE_BYTES: usize = 1_024;
/// Number of concurrent requests while loading and verifying the items.
const CONCURRENCY: usize = 64;
/// Deadline for one cluster change, which moves 150 MB on a machine that also runs the load.
pub(crate) const REBALANCE_TIMEOUT: Duration = Duration::from_secs(240);
/// Total number of partition replicas in the cluster.
const COPIES: f64 = 64.0 * 3.0;
/// The table that holds all test items.
pub(crate) const TABLE: &str = "growing";

/// Returns the expected value for `key`.
pub(crate) fn value(key: &str) -> Vec<u8> {
    key.as_bytes().repeat(VALUE_BYTES.div_ceil(key.len()))[..VALUE_BYTES].to_vec()
}

/// Runs a `quorate cluster` subcommand as an administrator.
pub(crate) fn cluster_command(cluster: &TestCluster, arguments: &[&str]) -> CommandOutput {
    let member = cluster.address(0).to_string();
    let admin = ["--member", &member, "--admin-dir", "certs", "--admin", "ops"];
    cluster.without_profile().arg("cluster").args(arguments).args(admin).run()
}

/// Returns whether a commit failed because healing changed the layout, as either the command or the node has noticed.
fn is_overtaken_by_healing(error: &str) -> bool {
    error.contains("by automatic healing was committed first") || error.contains("(set by automatic healing)")
}

/// Plans a cluster change and commits that plan. Like an operator, plans again if healing has changed the layout.
pub(crate) fn change(cluster: &TestCluster, change_args: &[&str]) {
    let (plan, done) = wait_for("the plan is committed", || {
        let plan = cluster_command(cluster, &[&["change"], change_args].concat()).expect_code(0).text();
        let name = plan.split("--commit ").nth(1).unwrap_or_else(|| panic!("no --commit in {plan}")).trim();
        let done = cluster_command(cluster, &[&["change"], change_args, &["--commit", name]].concat());
        if is_overtaken_by_healing(&done.stderr) {
            return Err(done.stderr);
        }
        Ok((plan, done.expect_code(0).text()))
    });
    assert!(plan.contains("replicas to move: ") && plan.contains("nothing was changed"), "{plan}");
    assert!(done.contains("committed on") && done.contains("--admin-dir certs --admin ops`"), "{done}");
    assert_eq!(done.contains("was declared dead"), plan.contains("will be declared dead"), "{plan}{done}");
}

pub(crate) fn progress(cluster: &TestCluster) -> Json {
    cluster_command(cluster, &["progress", "--json"]).json()
}

/// Waits until `cluster progress` reports that all replicas are in place.
pub(crate) fn wait_until_done(cluster: &TestCluster) {
    wait_for_within(REBALANCE_TIMEOUT, "all replicas are in place", || {
        let now = progress(cluster);
        if now["done"] == true {
            return Ok(());
        }
        std::thread::sleep(SLOW_POLL_INTERVAL);
        Err(now.to_string().chars().take(900).collect())
    });
}

/// Waits until at least one partition move has started.
fn wait_for_transfer(cluster: &TestCluster) {
    wait_for("a partition move has started", || {
        let now = progress(cluster);
        let started = now["pending"].as_array().is_some_and(|all| all.iter().any(|one| one["started"] == true));
        if started { Ok(()) } else { Err(now.to_string()) }
    });
}

/// Waits until all replicas are in place and `nodes` hold no extra copies.
pub(crate) fn wait_for_rebalance(cluster: &TestCluster, nodes: &[usize]) {
    let started = Instant::now();
    wait_for_within(REBALANCE_TIMEOUT, "all replicas are in place", || {
        let now = progress(cluster);
        let all_responding = now["unresponsive"].as_array().is_some_and(Vec::is_empty);
        if now["done"] == true && all_responding { Ok(()) } else { Err(now.to_string().chars().take(900).collect()) }
    });
    wait_for("the nodes hold no extra copies", || {
        let partitions: Vec<f64> = nodes.iter().map(|node| cluster.http(*node).metric("quorate_partitions")).collect();
        if (partitions.iter().sum::<f64>() - COPIES).abs() < 0.5 { Ok(()) } else { Err(format!("{partitions:?}")) }
    });
    eprintln!("  rebalanced in {:.1?}", started.elapsed());
}

/// Runs `work` for every key, with up to [`CONCURRENCY`] calls in flight.
pub(crate) fn for_each_key(runtime: &Runtime, keys: &[String], work: impl AsyncFn(&str)) {
    runtime.block_on(async move { stream::iter(keys).for_each_concurrent(CONCURRENCY, |key| work(key)).await });
}

/// Writes a new key every 10 ms until `stop` is set, and returns those keys. Panics if a write fails.
async fn write_until(stop: Arc<AtomicBool>, client: Client, writer: usize) -> Vec<String> {
    let mut ticker = tokio::time::interval(Duration::from_millis(10));
    let mut keys = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        ticker.tick().await;
        let key = format!("live {writer} {}", keys.len());
        let written = client.put(address(TABLE, &key), value(&key)).w(2).send().await;
        written.unwrap_or_else(|error| panic!("failed to write {key}: {error}"));
        keys.push(key);
    }
    keys
}

/// Returns the total size of the RocksDB table files in a data directory, in bytes.
fn table_bytes(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory.join("rocksdb")).expect("list the database directory").filter_map(Result::ok);
    let tables = entries.filter(|entry| entry.path().extension().is_some_and(|end| end == "sst" || end == "blob"));
    tables.filter_map(|entry| entry.metadata().ok()).map(|metadata| metadata.len()).sum()
}

#[test]
#[ignore = "long"]
fn cluster_grows_and_shrinks_under_load_despite_crashes() {
    grow_and_shrink(ITEMS / 4);
}

#[test]
#[ignore = "soak"]
fn cluster_with_more_data_grows_and_shrinks_despite_crashes() {
    grow_and_shrink(ITEMS);
}

fn grow_and_shrink(items: usize) {
    let mut cluster = TestCluster::prepare(ClusterOptions { durability: "os", ..ClusterOptions::FIVE_NODES });
    cluster.launch_first(3, &[]);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.expect("create a runtime");
    let client = cluster.client(&runtime);
    let mut keys: Vec<String> = (0..items).map(|at| format!("item {at}")).collect();
    for_each_key(&runtime, &keys, async |key: &str| {
        client.put(address(TABLE, key), value(key)).send().await.expect("the write succeeds");
    });
    let stop = Arc::new(AtomicBool::new(false));
    let writers = [0, 1, 2, 3].map(|writer| runtime.spawn(write_until(stop.clone(), client.clone(), writer)));

    // The four changes kill a sending node, the new node, and then two nodes that stay during a removal. Every node
    // takes part in some moves of a change, but with five nodes not in all of them.
    let add = |cluster: &TestCluster, node: usize| {
        change(cluster, &["--add", &format!("n{}={}", node + 1, cluster.address(node))]);
    };
    for (added, killed) in [(3, 1), (4, 4)] {
        cluster.start_node(added);
        add(&cluster, added);
        wait_for_transfer(&cluster);
        cluster.kill_and_restart(killed);
        let members: Vec<_> = (0..=added).collect();
        wait_for_rebalance(&cluster, &members);
        cluster.wait_ready(&members);
    }
    let full = table_bytes(&cluster.path("n4"));
    for (removed, killed, left) in [(3, 2, &[0, 1, 2, 4][..]), (4, 1, &[0, 1, 2])] {
        change(&cluster, &["--remove", &format!("n{}", removed + 1)]);
        wait_for_transfer(&cluster);
        cluster.kill_and_restart(killed);
        wait_for_rebalance(&cluster, left);
        cluster.wait_ready(left);
        assert_eq!(cluster.nodes[removed].wait().code(), Some(0), "{}", cluster.nodes[removed].log());
        let output = cluster_command(&cluster, &["progress"]).expect_code(0).text();
        assert!(output.contains(&format!("n{} has drained and left the cluster", removed + 1)), "{output}");
    }
    let empty = table_bytes(&cluster.path("n4"));
    assert!(empty * 10 < full, "n4 has left, but still stores {empty} of {full} bytes");

    stop.store(true, Ordering::Relaxed);
    keys.extend(writers.into_iter().flat_map(|writer| runtime.block_on(writer).expect("a write has failed")));
    eprintln!("  {} items, {} written during the changes", keys.len(), keys.len() - items);
    let wrong = std::cell::RefCell::new(Vec::new());
    for_each_key(&runtime, &keys, async |key: &str| {
        let read = client.get(address(TABLE, key)).strict().timeout(Duration::from_secs(10)).send().await;
        let values: Result<Vec<_>, _> = read.map(|read| read.values.into_iter().map(|value| value.bytes).collect());
        if !matches!(&values, Ok(values) if values.len() == 1 && *values[0] == *value(key)) {
            wrong.borrow_mut().push(format!("{key}: {values:?}").chars().take(200).collect::<String>());
        }
    });
    let wrong = wrong.borrow();
    assert!(wrong.is_empty(), "{} items are wrong: {:#?}", wrong.len(), &wrong[..wrong.len().min(5)]);
}
