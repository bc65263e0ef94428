//! Measures the speed of partition transfers and their effect on request latency: to a new node, to a replaced disk,
//! during healing, and from three replicas to five.
//!
//! The figures are not asserted. `make bench SUITE=moves` prints them, and `src/docs/reference/benchmarks.md`
//! has the results for one machine.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quorate_client::Client;
use rand_core::{Rng, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;

use crate::rebalance::{ITEMS, REBALANCE_TIMEOUT, TABLE, VALUE_BYTES, change, cluster_command, for_each_key};
use crate::support::{ClusterOptions, TestCluster, address, runtime};

/// Interval between requests, which alternate between reads and writes.
const REQUEST_INTERVAL: Duration = Duration::from_millis(2);
/// Interval between metric scrapes. Polling without a pause would take CPU time from the measured nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Duration of the latency measurement without a rebalance.
const BASELINE_DURATION: Duration = Duration::from_secs(15);
/// Number of requests from which the full load is determined.
const FULL_LOAD_REQUESTS: u32 = 40_000;

/// Returns an incompressible value that is determined by `key`.
fn noise(key: &str) -> Vec<u8> {
    let mut value = vec![0; VALUE_BYTES];
    Xoshiro256PlusPlus::seed_from_u64(xxhash_rust::xxh3::xxh3_64(key.as_bytes())).fill_bytes(&mut value);
    value
}

/// Waits until `node` has received its partitions and counts toward quorums, then prints the transfer rate.
fn measure_transfer(what: &str, cluster: &TestCluster, node: usize) {
    let (started, http) = (Instant::now(), cluster.http(node));
    let (mut bytes, mut first, mut last) = (0.0, started, started);
    loop {
        assert!(started.elapsed() < REBALANCE_TIMEOUT, "{what}: {}", cluster.status(node));
        std::thread::sleep(POLL_INTERVAL);
        let received = http.metric("quorate_transfer_received_bytes_total");
        if received < 1.0 {
            first = Instant::now();
        } else if received > bytes {
            (bytes, last) = (received, Instant::now());
        } else if http.metric("quorate_partitions_moving") < 1.0 && cluster.status(node)["node"]["unverified"] == false
        {
            break;
        }
    }
    let (mib, transfer_time) = (bytes / f64::from(1 << 20), last - first);
    let rate = mib / transfer_time.as_secs_f64();
    eprintln!(
        "{what}: {mib:.0} MiB in {transfer_time:.1?}, {rate:.0} MiB/s; counts toward quorums after {:.1?}",
        started.elapsed()
    );
}

/// Runs `action`, waits until the first `nodes` nodes have `copies` settled copies, and returns the bytes moved.
fn bytes_moved(cluster: &mut TestCluster, nodes: usize, copies: f64, action: impl FnOnce(&mut TestCluster)) -> f64 {
    let before = total(cluster, nodes, "quorate_transfer_received_bytes_total");
    let started = Instant::now();
    action(cluster);
    while (total(cluster, nodes, "quorate_partitions") - copies).abs() > 0.5
        || total(cluster, nodes, "quorate_partitions_moving") > 0.0
    {
        assert!(started.elapsed() < REBALANCE_TIMEOUT, "{}", cluster.status(0));
        std::thread::sleep(10 * POLL_INTERVAL);
    }
    total(cluster, nodes, "quorate_transfer_received_bytes_total") - before
}

fn total(cluster: &TestCluster, nodes: usize, metric: &str) -> f64 {
    (0..nodes).map(|node| cluster.http(node).metric(metric)).sum()
}

/// Sends a read or a write, depending on `number`, and returns whether it has succeeded.
async fn send_request(client: &Client, number: usize) -> bool {
    let key = format!("item {}", number * 7_919 % ITEMS);
    match number % 2 {
        0 => client.get(address(TABLE, &key)).send().await.is_ok(),
        _ => client.put(address(TABLE, &key), noise(&key)).send().await.is_ok(),
    }
}

/// Sends requests at a fixed rate without waiting for replies. Latency is measured from each request's scheduled time.
async fn send_requests(client: Client, interval: Duration, times: Arc<Mutex<Vec<Option<Duration>>>>) {
    let mut ticker = tokio::time::interval(interval);
    for number in 0..usize::MAX {
        let (due, client, times) = (ticker.tick().await, client.clone(), times.clone());
        tokio::spawn(async move {
            let is_done = send_request(&client, number).await;
            times.lock().expect("not poisoned").push(is_done.then(|| due.elapsed()));
        });
    }
}

#[test]
#[ignore = "bench-moves"]
fn measure_transfer_rate_and_request_latency() {
    let mut cluster = TestCluster::prepare(ClusterOptions { durability: "os", ..ClusterOptions::FIVE_NODES });
    (0..5).for_each(|node| cluster.start_node(node));
    cluster.create_with_nodes(3, &[]).expect_code(0);
    cluster.wait_ready(&[0, 1, 2]);
    let runtime = runtime();
    let client = cluster.client(&runtime);
    let keys: Vec<_> = (0..ITEMS).map(|at| format!("item {at}")).collect();
    for_each_key(&runtime, &keys, async |key: &str| {
        client.put(address(TABLE, key), noise(key)).sibling().send().await.expect("the write succeeds");
    });

    cluster.kill_and_wipe(2);
    cluster.start_node(2);
    cluster.create_with_nodes(3, &[]).expect_code(0);
    measure_transfer("a lost disk", &cluster, 2);
    change(&cluster, &["--add", &format!("n4={}", cluster.address(3))]);
    measure_transfer("a fourth node", &cluster, 3);

    let times = Arc::new(Mutex::new(Vec::new()));
    let load = runtime.spawn(send_requests(client.clone(), REQUEST_INTERVAL, times.clone()));
    let report = |what: &str| {
        let all = std::mem::take(&mut *times.lock().expect("not poisoned"));
        let mut all: Vec<Duration> = all.into_iter().collect::<Option<_>>().expect("no request fails");
        all.sort();
        eprintln!(
            "{what}: {} requests, p50 {:.1?}, p99 {:.1?}",
            all.len(),
            all[all.len() / 2],
            all[all.len() * 99 / 100]
        );
    };
    for what in ["warming up", "baseline"] {
        std::thread::sleep(BASELINE_DURATION);
        report(what);
    }
    change(&cluster, &["--add", &format!("n5={}", cluster.address(4))]);
    measure_transfer("a fifth node, under load", &cluster, 4);
    report("during the rebalance");
    load.abort();

    let numbers: Vec<_> = (0..FULL_LOAD_REQUESTS).map(|number| number.to_string()).collect();
    let started = Instant::now();
    for_each_key(&runtime, &numbers, async |number: &str| {
        assert!(send_request(&client, number.parse().expect("it is a number")).await);
    });
    let interval = 3 * started.elapsed() / FULL_LOAD_REQUESTS;
    runtime.spawn(send_requests(client, interval, times.clone()));
    let report_at_rest = |what: &str| {
        std::thread::sleep(BASELINE_DURATION);
        report(what);
    };
    cluster_command(&cluster, &["set", "heal_after=5s"]).expect_code(0);
    report_at_rest(&format!("a third of full load, one request in {interval:.0?}"));
    let missing = cluster.http(4).metric("quorate_live_bytes");
    let moved = bytes_moved(&mut cluster, 4, 64.0 * 3.0, |cluster| cluster.nodes[4].kill());
    report(&format!("during healing, with {:.2} bytes per missing byte", moved / missing));

    cluster.start_node(4);
    cluster.nodes[4].wait_for_log("3.2-");
    bytes_moved(&mut cluster, 5, 64.0 * 3.0, |_| std::thread::sleep(BASELINE_DURATION));
    report("during its return");
    report_at_rest("with three replicas");
    let missing = total(&cluster, 5, "quorate_live_bytes") * 2.0 / 3.0;
    let moved = bytes_moved(&mut cluster, 5, 64.0 * 5.0, |cluster| change(cluster, &["--replicas", "5"]));
    report(&format!("from three to five, with {:.2} bytes per missing byte", moved / missing));
    report_at_rest("with five replicas");
}
