//! Chaos tests with five real processes under load behind the fault proxy. The faults are a crash, a process pause, a
//! network partition, a one-way network partition and a restart of all nodes.
//!
//! The clients (`workload`) are on two sides: west with n1, n2 and n3, and east with n4 and n5. After each fault:
//!
//! - Within 30 s, all owners of each item hold the same copy (compared one by one in `audit`), and no hints remain.
//! - A strict read returns every acknowledged write exactly once.
//! - No read returns a value that no client tried to write.
//! - The black-box checker accepts every strict read of the shared keys (`strict_workload`), including reads during the
//!   fault.
//! - On each side, more than 99.9 % of the writes between the start of the fault and the end of the load succeeded.
//!   Each side always reaches at least two nodes, except during the restart of all nodes, which is exempt.
//!
//! The duration of a fault is the only fixed wait.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use quorate_client::Client;
use tokio::runtime::Runtime;

use crate::support::proxied_cluster::NAMES;
use crate::support::replica_audit::audit;
use crate::support::workload::{CARTS, EAST, SIDES, TABLE, WEST, Workload, WriteAttempt, WriteHistory, union};
use crate::support::{ProxiedCluster, ProxyPeer, Signal, StrictWorkload, address};

/// The time after a fault within which all replicas must converge and all hints must be delivered.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between convergence checks, each of which reads every copy of every item.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The percentage of successful writes that each side must exceed.
const AVAILABILITY: f64 = 99.9;
/// The duration of a fault that only requests notice. It is shorter than the 12 s idle timeout of a connection and than
/// the time that the failure detector needs to declare a member unreachable.
const SHORT_FAULT: Duration = Duration::from_secs(4);
/// The duration of a process pause.
const STOP_DURATION: Duration = Duration::from_secs(20);
/// The duration of a network partition that closes the connections and makes the failure detector declare members
/// unreachable.
const PARTITION_DURATION: Duration = Duration::from_secs(20);
/// The duration of a long network partition.
const LONG_PARTITION_DURATION: Duration = Duration::from_secs(60);

/// A fault and its duration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Kill(Duration),
    Pause(Duration),
    /// A network partition between west and east, which separates both nodes and clients.
    Cut(Duration),
    /// The loss of all packets from east nodes to west nodes. Clients still reach all nodes.
    OneWayCut(Duration),
    /// A crash and restart of all nodes. It is the only fault that may interrupt the service.
    RestartAll,
}

/// Injects a fault, and returns when it has ended.
fn inject(cluster: &mut ProxiedCluster, fault: Fault) {
    let [mut west, mut east] = [&WEST[..], &EAST[..]].map(ProxiedCluster::peers);
    match fault {
        Fault::Kill(time) => {
            cluster.nodes[1].kill();
            thread::sleep(time);
            cluster.start_node(1);
        }
        Fault::Pause(time) => {
            cluster.nodes[2].signal(Signal::STOP);
            thread::sleep(time);
            cluster.nodes[2].signal(Signal::CONT);
        }
        Fault::Cut(time) => {
            west.push(ProxyPeer::Clients(SIDES[0]));
            east.push(ProxyPeer::Clients(SIDES[1]));
            cluster.proxy.cut(&west, &east);
            thread::sleep(time);
        }
        Fault::OneWayCut(time) => {
            cluster.proxy.cut_one_way(&east, &west);
            thread::sleep(time);
        }
        Fault::RestartAll => {
            cluster.crash_all();
            (0..NAMES.len()).for_each(|node| cluster.start_node(node));
        }
    }
    cluster.proxy.heal();
}

/// Runs the faults in turn on a cluster whose `purge_after` is shorter than they are, but covers the retries of one
/// request.
fn run_faults(faults: &[Fault]) {
    let mut cluster = ProxiedCluster::start_with(|cluster| cluster.set_purge_after("2s"));
    // The faults must hit offers, and not only pre-reads.
    cluster.wait_for_offers("PUT", "/v1/kv/probe/offers", b"1");
    let strict = StrictWorkload::new();
    for fault in faults {
        run_fault(&mut cluster, &strict, *fault);
    }
}

/// Injects a fault under load and checks the guarantees listed in the module comment.
fn run_fault(cluster: &mut ProxiedCluster, strict: &Arc<StrictWorkload>, fault: Fault) {
    let name = format!("{fault:?}");
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.expect("failed to create the Tokio runtime");
    let workload = Workload::start(cluster, &runtime, &name, strict);
    let started = Instant::now();
    inject(cluster, fault);
    let healed = Instant::now();
    workload.wait_for_progress();
    let history = workload.stop(&runtime);
    cluster.assert_running(&[0, 1, 2, 3, 4]);
    eprintln!("{name}: the fault lasted {:.1?}", healed - started);
    wait_for_convergence(cluster, &runtime, healed);
    let client = cluster.client(&runtime, SIDES[0], &[0, 1, 2, 3, 4]);
    assert_no_lost_or_phantom_writes(cluster, &client, &runtime, &history);
    strict.check_all_keys(&client, &runtime);
    let purged = cluster.total("quorate_tombstones_purged_total");
    eprintln!("  {purged} tombstones purged by the running processes");
    let since = |attempt: &&WriteAttempt| attempt.started >= started;
    let is_available = check_availability(&history.attempts.iter().filter(since));
    eprintln!("  {} carts could not be read", history.failed_cart_reads);
    assert!(fault == Fault::RestartAll || is_available.is_ok(), "{name}: {is_available:?}\n{}", cluster.proxy.report());
}

/// Waits until all replicas are equal and no hints remain. The timeout starts at `healed`, the end of the fault.
fn wait_for_convergence(cluster: &ProxiedCluster, runtime: &Runtime, healed: Instant) {
    loop {
        let result = check_no_hints(cluster).and_then(|()| audit(cluster, runtime)?.check_converged());
        // Check again, because the first check can miss a hint that was in transit between two nodes.
        let result = result.and_then(|items| check_no_hints(cluster).map(|()| items));
        let after = healed.elapsed();
        let state = result.as_ref().map_or_else(String::as_str, |_| "converged too late");
        assert!(after <= CONVERGENCE_TIMEOUT, "{after:?} after the fault: {state}\n{}", cluster.proxy.report());
        if let Ok(items) = result {
            return eprintln!("  {items} items converged with no hints left, {after:.1?} after the fault");
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Returns an error if any node has pending hints.
fn check_no_hints(cluster: &ProxiedCluster) -> Result<(), String> {
    let pending: Vec<f64> = (0..NAMES.len()).map(|node| cluster.http(node).metric("quorate_hints_pending")).collect();
    if pending.iter().all(|pending| *pending == 0.0) { Ok(()) } else { Err(format!("hints pending: {pending:?}")) }
}

/// Asserts that strict reads return every acknowledged write exactly once, and only values that a client tried to
/// write.
fn assert_no_lost_or_phantom_writes(
    cluster: &ProxiedCluster,
    client: &Client,
    runtime: &Runtime,
    history: &WriteHistory,
) {
    let mismatches = runtime.block_on(async {
        let mut mismatches = find_mismatches(client, history).await;
        for (cart, tried) in &history.attempted_carts {
            let found = union(&read(client, CARTS, cart).await);
            let acknowledged = history.acked_carts.get(cart).cloned().unwrap_or_default();
            mismatches.extend(acknowledged.difference(&found).map(|element| format!("{cart}: {element} is lost")));
            mismatches.extend(found.difference(tried).map(|element| format!("{cart}: {element} was never written")));
        }
        mismatches
    });
    let elements: usize = history.acked_carts.values().map(std::collections::BTreeSet::len).sum();
    assert!(
        mismatches.is_empty(),
        "{} of {} acknowledged writes and {elements} elements are wrong:\n{}\n{}",
        mismatches.len(),
        history.acked_items.len(),
        mismatches.iter().take(20).cloned().collect::<Vec<_>>().join("\n"),
        cluster.proxy.report()
    );
    eprintln!("  nothing lost of {} acknowledged items and {elements} cart elements", history.acked_items.len());
}

async fn find_mismatches(client: &Client, history: &WriteHistory) -> Vec<String> {
    let check = async |(key, value): (&String, &String)| {
        let acknowledged = history.acked_items.contains_key(key);
        let values = read(client, TABLE, key).await;
        let is_right = match values.as_slice() {
            [] => !acknowledged,
            [found] => *found == value.as_bytes(),
            _ => false,
        };
        (!is_right).then(|| format!("{key}: acknowledged {acknowledged}, found {values:?}"))
    };
    let results: Vec<_> = stream::iter(&history.attempted_items).map(check).buffer_unordered(64).collect().await;
    results.into_iter().flatten().collect()
}

/// Returns an item's values from a strict read, which is retried up to eight times.
async fn read(client: &Client, table: &str, key: &str) -> Vec<Bytes> {
    let mut tries = 0;
    loop {
        match client.get(address(table, key)).strict().timeout(Duration::from_secs(5)).send().await {
            Ok(versions) => return versions.values.into_iter().map(|value| value.bytes).collect(),
            // Reads can fail while connections are being reestablished after a network partition.
            Err(error) if tries >= 8 => panic!("{table} {key}: {error}"),
            Err(_) => tries += 1,
        }
    }
}

/// Prints each side's percentage of successful writes, and returns an error unless both exceed [`AVAILABILITY`].
fn check_availability<'a>(attempts: &(impl Iterator<Item = &'a WriteAttempt> + Clone)) -> Result<(), String> {
    let mut text = String::new();
    let mut is_available = true;
    for side in SIDES {
        let (mut all, mut failed, mut errors) = (0_usize, 0_usize, BTreeMap::<&str, usize>::new());
        for attempt in attempts.clone().filter(|attempt| attempt.side == side) {
            all += 1;
            if let Some(error) = &attempt.error {
                failed += 1;
                *errors.entry(error.as_str()).or_default() += 1;
            }
        }
        let percent = 100.0 * (all - failed) as f64 / all.max(1) as f64;
        is_available &= all > 0 && percent > AVAILABILITY;
        writeln!(text, "  side {side}: {percent:.3} % of {all} writes succeeded")
            .expect("writing to a String cannot fail");
        for (error, count) in errors.iter().take(5) {
            writeln!(text, "    {count} x {error}").expect("writing to a String cannot fail");
        }
    }
    eprint!("{text}");
    if is_available { Ok(()) } else { Err(format!("availability must be above {AVAILABILITY} %:\n{text}")) }
}

#[test]
#[ignore = "system"]
fn cluster_converges_after_crash_pause_and_full_restart() {
    run_faults(&[Fault::Kill(SHORT_FAULT), Fault::Pause(STOP_DURATION), Fault::RestartAll]);
}

#[test]
#[ignore = "long"]
fn network_partition_keeps_both_sides_available_and_converges() {
    run_faults(&[Fault::Cut(SHORT_FAULT), Fault::Cut(PARTITION_DURATION)]);
}

#[test]
#[ignore = "soak"]
fn long_partition_keeps_both_sides_available_and_converges() {
    run_faults(&[Fault::Cut(LONG_PARTITION_DURATION)]);
}

#[test]
#[ignore = "soak"]
fn network_partition_in_one_direction_keeps_availability_and_converges() {
    run_faults(&[Fault::OneWayCut(SHORT_FAULT), Fault::OneWayCut(LONG_PARTITION_DURATION)]);
}
