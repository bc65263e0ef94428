//! Tail latency while one node is paused for nine tenths of the time, or for one tenth.

use std::cell::RefCell;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use quorate_bench::cluster::LocalClusterOptions;
use rustix::process::{Pid, Signal, kill_process};
use tokio::sync::Semaphore;

use crate::cluster::{Cluster, default_nodes};
use crate::http::{HttpConnection, item_path};
use crate::load::{self, Keys, closed_loop, fill, get, open_loop, scatter, value};
use crate::{KIB, Options, ROUNDS, median, report};

const KEYS: Keys = Keys::Distinct("slow");
const KEY_COUNT: u64 = 20_000;
const REQUESTS_PER_SECOND: u64 = 2_000;
const ROUND_SECONDS: u64 = 5;
const PAUSED: Duration = Duration::from_millis(90);
const RUNNING: Duration = Duration::from_millis(10);
/// The index of the node that pauses.
const PAUSED_NODE: usize = 2;
/// The number of requests that an application with a pool of threads can have in flight.
const WORKERS: usize = 16;
/// The time that a node gets to catch up after a round with pauses.
const CATCH_UP: Duration = Duration::from_secs(1);

/// The way in which requests are started.
#[derive(Debug, Clone, Copy)]
enum Pacing {
    /// At a fixed rate.
    Open,
    /// At a fixed rate, by `WORKERS` workers. The wait for a worker counts toward the latency.
    Pooled,
    /// By `WORKERS` workers, each as soon as its previous request has ended.
    Closed,
}

pub(crate) async fn tail_latency(options: &Options) -> Result<()> {
    let cluster = start(options, 3).await?;
    compare(options, &cluster, "Rust client", async |number| get_or_put(options, &cluster, number).await).await?;
    let pools = RefCell::default();
    let over_http = async |number| get_or_put_over_http(options, &cluster, &pools, number).await;
    compare(options, &cluster, "HTTP to the other nodes", over_http).await
}

pub(crate) async fn pauses(options: &Options) -> Result<()> {
    let cluster = start(options, 3).await?;
    let client = &cluster.client;
    let mixed = async |number| get_or_put(options, &cluster, number).await;
    for pause_ms in [50, 200, 1_000] {
        for pacing in [Pacing::Open, Pacing::Pooled] {
            compare_pauses(options, &cluster, "gets and puts", &[pause_ms], pacing, &mixed).await?;
        }
    }
    compare_pauses(options, &cluster, "gets and puts", &[20, 300, 7, 120], Pacing::Pooled, &mixed).await?;
    compare_pauses(options, &cluster, "gets and puts", &[200], Pacing::Closed, &mixed).await?;
    let others = async |number| {
        let address = Keys::Distinct("others").address(scatter(number, KEY_COUNT));
        match number % 3 {
            0 => drop(client.range(address).send().await?),
            1 => drop(client.delete(address).send().await?),
            _ => {
                let read = client.get(address.clone()).send().await?;
                client.put(address, value(number, KIB)).context(&read.context).send().await?;
            }
        }
        anyhow::Ok(())
    };
    compare_pauses(options, &cluster, "ranges, deletes, puts with a context", &[200], Pacing::Pooled, &others).await?;
    let counters = async |number| {
        let address = Keys::Distinct("counters.cas").address(scatter(number, 1_000));
        match number % 2 {
            0 => drop(client.get(address).send().await?),
            _ => drop(client.add(address, 1).send().await?),
        }
        anyhow::Ok(())
    };
    compare_pauses(options, &cluster, ".cas reads and writes", &[200], Pacing::Pooled, &counters).await?;
    drop(cluster);

    let cluster = start(options, 5).await?;
    let pools = RefCell::default();
    let over_http = async |number| get_or_put_over_http(options, &cluster, &pools, number).await;
    compare_pauses(options, &cluster, "HTTP, five nodes", &[200], Pacing::Pooled, &over_http).await
}

async fn start(options: &Options, nodes: u16) -> Result<Cluster> {
    let cluster = Cluster::start(&LocalClusterOptions { nodes, ..default_nodes(options) }).await?;
    fill(&cluster.client, KEYS, 0..options.scaled(KEY_COUNT), KIB).await?;
    Ok(cluster)
}

async fn get_or_put(options: &Options, cluster: &Cluster, number: u64) -> Result<()> {
    let address = KEYS.address(scatter(number, options.scaled(KEY_COUNT)));
    match number % 2 {
        0 => get(&cluster.client, address).await,
        _ => Ok(cluster.client.put(address, value(number, KIB)).send().await.map(drop)?),
    }
}

/// Sends a request to one of the first two nodes. `pools` has their idle connections.
async fn get_or_put_over_http(
    options: &Options,
    cluster: &Cluster,
    pools: &RefCell<[Vec<HttpConnection>; 2]>,
    number: u64,
) -> Result<()> {
    if number == 0 {
        // The servers may have closed connections that were idle between rounds.
        pools.take();
    }
    let node = usize::from(number % 4 < 2);
    let idle = pools.borrow_mut()[node].pop();
    let mut connection = if let Some(connection) = idle { connection } else { cluster.http(node).await? };
    let (method, bytes) = if number.is_multiple_of(2) { ("GET", 0) } else { ("PUT", KIB) };
    let path = item_path(&KEYS.address(scatter(number, options.scaled(KEY_COUNT))));
    connection.request(method, &path, &value(number, bytes)).await?;
    pools.borrow_mut()[node].push(connection);
    Ok(())
}

/// Alternates between healthy and slow rounds. A slow round includes the moment at which the node becomes slow.
async fn compare(
    options: &Options,
    cluster: &Cluster,
    via: &str,
    request: impl AsyncFn(u64) -> Result<()>,
) -> Result<()> {
    let mut healthy = Vec::new();
    let mut slow = Vec::new();
    for _ in 0..ROUNDS {
        cluster.wait_until_idle().await?;
        healthy.push(p99_ms(options, &request).await?);
        let cycles = vec![Cycle { running: RUNNING, paused: PAUSED }];
        slow.push(while_pausing(cluster, cycles, p99_ms(options, &request)).await?);
    }
    let worst = slow.iter().copied().fold(0.0, f64::max);
    let (healthy, slow) = (median(healthy), median(slow));
    let measurements = format!("{slow:.1} ms (worst round {worst:.1}), {healthy:.1} ms");
    report(format!("p99 with a slow node / healthy, {via}"), slow / healthy, 3.0, measurements);
    Ok(())
}

/// Alternates between healthy rounds and rounds in which the pauses of `pauses_ms` take a tenth of the time.
async fn compare_pauses(
    options: &Options,
    cluster: &Cluster,
    load: &str,
    pauses_ms: &[u64],
    pacing: Pacing,
    request: &impl AsyncFn(u64) -> Result<()>,
) -> Result<()> {
    let lengths = pauses_ms.iter().map(|ms| Duration::from_millis(*ms));
    let cycles: Vec<_> = lengths.map(|paused| Cycle { running: paused * 9, paused }).collect();
    // A round has at least one of each pause.
    let seconds = pauses_ms.iter().sum::<u64>().div_ceil(100).max(options.scaled(4));
    let mut healthy = Vec::new();
    let mut paused = Vec::new();
    let mut longest = Duration::ZERO;
    for _ in 0..options.scaled(3) {
        // The paused node has hints to receive, which must not count toward the healthy round.
        tokio::time::sleep(CATCH_UP).await;
        healthy.push(load::p99_ms(latencies(options, cluster, pacing, options.scaled(4), request).await?));
        let round =
            while_pausing(cluster, cycles.clone(), latencies(options, cluster, pacing, seconds, request)).await?;
        longest = round.iter().copied().fold(longest, Duration::max);
        paused.push(load::p99_ms(round));
    }
    let healthy = median(healthy);
    let paused = median(paused);
    let measurements = format!("{paused:.1} ms (slowest request {} ms), {healthy:.1} ms", longest.as_millis());
    report(
        format!("p99 with pauses of {pauses_ms:?} ms / healthy, {load}, {pacing:?}"),
        paused / healthy,
        4.0,
        measurements,
    );
    Ok(())
}

async fn latencies(
    options: &Options,
    cluster: &Cluster,
    pacing: Pacing,
    seconds: u64,
    request: &impl AsyncFn(u64) -> Result<()>,
) -> Result<Vec<Duration>> {
    let rate = options.scaled(REQUESTS_PER_SECOND);
    match pacing {
        Pacing::Open => open_loop(rate, seconds, request).await,
        Pacing::Pooled => {
            let workers = Semaphore::new(WORKERS);
            let pooled = async |number| {
                let _worker = workers.acquire().await?;
                request(number).await
            };
            open_loop(rate, seconds, &pooled).await
        }
        Pacing::Closed => {
            let mut workers = vec![Vec::new(); WORKERS];
            let timed = async |latencies: &mut Vec<Duration>, number| {
                let started = Instant::now();
                request(number).await.map(|()| latencies.push(started.elapsed()))
            };
            closed_loop(cluster, Duration::from_secs(seconds), &mut workers, timed).await?;
            Ok(workers.concat())
        }
    }
}

/// One pause, and the time for which the node runs around it.
#[derive(Debug, Clone, Copy)]
struct Cycle {
    running: Duration,
    paused: Duration,
}

/// Runs `work` while `PAUSED_NODE` goes through `cycles` again and again.
async fn while_pausing<T>(cluster: &Cluster, cycles: Vec<Cycle>, work: impl Future<Output = Result<T>>) -> Result<T> {
    let pid = cluster.nodes.monitored_processes()[PAUSED_NODE].pid;
    let pid = Pid::from_raw(pid.try_into()?).context("invalid process ID")?;
    let (stop, stopped) = mpsc::channel::<()>();
    let pauses = tokio::task::spawn_blocking(move || {
        let runs_for = |time| stopped.recv_timeout(time) == Err(RecvTimeoutError::Timeout);
        for cycle in cycles.iter().cycle().take_while(|cycle| runs_for(cycle.running / 2)) {
            kill_process(pid, Signal::STOP)?;
            thread::sleep(cycle.paused);
            kill_process(pid, Signal::CONT)?;
            runs_for(cycle.running / 2);
        }
        anyhow::Ok(())
    });
    let result = work.await;
    drop(stop);
    pauses.await??;
    result
}

/// Runs one round of open-loop load, and returns its p99 latency in milliseconds.
pub(crate) async fn p99_ms(options: &Options, request: &impl AsyncFn(u64) -> Result<()>) -> Result<f64> {
    open_loop(options.scaled(REQUESTS_PER_SECOND), ROUND_SECONDS, request).await.map(load::p99_ms)
}
