//! A local cluster with a connected client, and the CPU time of its servers (Linux only).

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use procfs::process::Process;
use quorate_bench::cluster::{LocalCluster, LocalClusterOptions};
use quorate_client::Client;

use crate::Options;

/// The longest wait for any condition.
const WAIT_MAX: Duration = Duration::from_secs(300);

/// Running server processes and a client that is connected to them.
pub(crate) struct Cluster {
    pub client: Client,
    pub nodes: LocalCluster,
}

/// A group of server processes under test.
pub(crate) trait Servers {
    /// Returns the IDs of the running servers.
    fn pids(&self) -> Vec<u32>;

    /// Returns the total CPU time of the running servers, in microseconds.
    fn cpu_us(&self) -> Result<f64> {
        let mut ticks = 0;
        for pid in self.pids() {
            let stat = Process::new(pid.try_into()?).context("a server has exited")?.stat()?;
            ticks += stat.utime + stat.stime;
        }
        Ok(ticks_to_us(ticks))
    }
}

impl Servers for Cluster {
    fn pids(&self) -> Vec<u32> {
        self.nodes.monitored_processes().iter().map(|server| server.pid).collect()
    }
}

pub(crate) fn ticks_to_us(ticks: u64) -> f64 {
    ticks as f64 * 1e6 / procfs::ticks_per_second() as f64
}

/// Returns the options for three nodes with the server's default settings.
pub(crate) fn default_nodes(options: &Options) -> LocalClusterOptions {
    LocalClusterOptions {
        server: Some(options.server.clone()),
        dir: Some(options.dir.clone()),
        ..LocalClusterOptions::default()
    }
}

impl Cluster {
    pub(crate) async fn start(options: &LocalClusterOptions) -> Result<Self> {
        let nodes = LocalCluster::start(options).await?;
        Ok(Self { client: Client::connect(nodes.client_options()).await?, nodes })
    }
}

/// Repeats `check` until it succeeds. Returns its last error after [`WAIT_MAX`].
pub(crate) async fn wait_for(what: &str, mut check: impl AsyncFnMut() -> Result<()>) -> Result<()> {
    let started = Instant::now();
    while let Err(error) = check().await {
        ensure!(started.elapsed() < WAIT_MAX, "timed out waiting for {what}: {error:#}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}
