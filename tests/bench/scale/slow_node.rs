//! Tail latency while one of three nodes is paused for 90 ms in every 100.

use std::cell::RefCell;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result};
use rustix::process::{Pid, Signal, kill_process};

use crate::cluster::{Cluster, default_nodes};
use crate::http::item_path;
use crate::load::{self, Keys, fill, get, open_loop, scatter, value};
use crate::{KIB, Options, ROUNDS, median, report};

const KEYS: Keys = Keys::Distinct("slow");
const KEY_COUNT: u64 = 20_000;
const REQUESTS_PER_SECOND: u64 = 2_000;
const ROUND_SECONDS: u64 = 5;
const PAUSED: Duration = Duration::from_millis(90);
const RUNNING: Duration = Duration::from_millis(10);

pub(crate) async fn tail_latency(options: &Options) -> Result<()> {
    let cluster = Cluster::start(&default_nodes(options)).await?;
    let count = options.scaled(KEY_COUNT);
    fill(&cluster.client, KEYS, 0..count, KIB).await?;
    let address = |number| KEYS.address(scatter(number, count));

    compare(options, &cluster, "Rust client", async |number| match number % 2 {
        0 => get(&cluster.client, address(number)).await,
        _ => Ok(cluster.client.put(address(number), value(number, KIB)).send().await.map(drop)?),
    })
    .await?;

    let pools = RefCell::new([Vec::new(), Vec::new()]);
    compare(options, &cluster, "HTTP to the other nodes", async |number| {
        if number == 0 {
            // The servers may have closed connections that were idle between rounds.
            pools.take();
        }
        let node = usize::from(number % 4 < 2);
        let idle = pools.borrow_mut()[node].pop();
        let mut connection = if let Some(connection) = idle { connection } else { cluster.http(node).await? };
        let (method, bytes) = if number % 2 == 0 { ("GET", 0) } else { ("PUT", KIB) };
        connection.request(method, &item_path(&address(number)), &value(number, bytes)).await?;
        pools.borrow_mut()[node].push(connection);
        Ok(())
    })
    .await
}

/// Alternates between healthy and slow rounds. A slow round includes the moment at which the node becomes slow.
async fn compare(
    options: &Options,
    cluster: &Cluster,
    via: &str,
    request: impl AsyncFn(u64) -> Result<()>,
) -> Result<()> {
    let pid = Pid::from_raw(cluster.nodes.monitored_processes()[2].pid.try_into()?).context("invalid process ID")?;
    let (mut healthy, mut slow) = (Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        cluster.wait_until_idle().await?;
        healthy.push(p99_ms(options, &request).await?);
        let (stop, stopped) = mpsc::channel();
        let pauses = tokio::task::spawn_blocking(move || pause_repeatedly(pid, &stopped));
        slow.push(p99_ms(options, &request).await?);
        drop(stop);
        pauses.await??;
    }
    let worst = slow.iter().copied().fold(0.0, f64::max);
    let (healthy, slow) = (median(healthy), median(slow));
    let measurements = format!("{slow:.1} ms (worst round {worst:.1}), {healthy:.1} ms");
    report(format!("p99 with a slow node / healthy, {via}"), slow / healthy, 3.0, measurements);
    Ok(())
}

fn pause_repeatedly(pid: Pid, stopped: &mpsc::Receiver<()>) -> Result<()> {
    while stopped.recv_timeout(RUNNING) == Err(RecvTimeoutError::Timeout) {
        kill_process(pid, Signal::STOP)?;
        thread::sleep(PAUSED);
        kill_process(pid, Signal::CONT)?;
    }
    Ok(())
}

/// Runs one round of open-loop load, and returns its p99 latency in milliseconds.
pub(crate) async fn p99_ms(options: &Options, request: &impl AsyncFn(u64) -> Result<()>) -> Result<f64> {
    open_loop(options.scaled(REQUESTS_PER_SECOND), ROUND_SECONDS, request).await.map(load::p99_ms)
}
