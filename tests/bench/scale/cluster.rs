//! A local cluster with a connected client, and the resource usage of its servers (Linux only).

use std::io::{self, ErrorKind};
use std::ops::Sub;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use procfs::process::Process;
use quorate_bench::cluster::{LocalCluster, LocalClusterOptions};
use quorate_client::Client;

use crate::{KIB, Options};

/// The longest wait for any condition.
const WAIT_MAX: Duration = Duration::from_secs(300);
/// Servers count as idle if they read and write fewer than `IDLE_BYTES` during this period.
const IDLE_PERIOD: Duration = Duration::from_secs(3);
const IDLE_BYTES: usize = 1024 * KIB;

/// Running server processes and a client that is connected to them.
pub(crate) struct Cluster {
    pub client: Client,
    pub nodes: LocalCluster,
}

/// A group of server processes under test.
pub(crate) trait Servers {
    /// Returns the total usage of the running servers.
    fn usage(&self) -> Result<Usage>;
}

impl Servers for Cluster {
    fn usage(&self) -> Result<Usage> {
        Usage::of(self.nodes.monitored_processes().iter().map(|server| server.pid))
    }
}

/// The resources that processes have used since they started.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Usage {
    pub cpu_us: f64,
    /// Bytes read from files, whether or not the page cache held them.
    pub read: f64,
    /// Bytes sent to the block layer.
    pub written: f64,
}

impl Sub for Usage {
    type Output = Self;

    fn sub(self, earlier: Self) -> Self {
        Self {
            cpu_us: self.cpu_us - earlier.cpu_us,
            read: self.read - earlier.read,
            written: self.written - earlier.written,
        }
    }
}

impl Usage {
    pub(crate) fn of(pids: impl IntoIterator<Item = u32>) -> Result<Self> {
        let mut total = Self::default();
        for pid in pids {
            let process = Process::new(pid.try_into()?).context("a server has exited")?;
            let (stat, io) = (process.stat()?, process.io()?);
            total.cpu_us += (stat.utime + stat.stime) as f64 * 1e6 / procfs::ticks_per_second() as f64;
            total.read += io.rchar as f64;
            total.written += io.write_bytes as f64;
        }
        Ok(total)
    }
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

    /// Returns the total size of a node's table files and blob files.
    pub(crate) fn stored_bytes(&self, node: &str) -> Result<f64> {
        let is_data = |path: &Path| path.extension().is_some_and(|suffix| suffix == "sst" || suffix == "blob");
        Ok(file_bytes(&self.nodes.data_dir(node), &is_data)? as f64)
    }

    /// Waits until flushes, compactions and repairs have ended.
    pub(crate) async fn wait_until_idle(&self) -> Result<()> {
        wait_for("the servers to become idle", async || {
            let before = self.usage()?;
            tokio::time::sleep(IDLE_PERIOD).await;
            let used = self.usage()? - before;
            ensure!(used.read + used.written < IDLE_BYTES as f64, "they used {used:?}");
            Ok(())
        })
        .await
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

/// Returns the total size of the files below `path` that `is_counted` selects.
fn file_bytes(path: &Path, is_counted: &impl Fn(&Path) -> bool) -> io::Result<u64> {
    let bytes = if path.is_dir() {
        path.read_dir().and_then(|entries| entries.map(|entry| file_bytes(&entry?.path(), is_counted)).sum())
    } else if is_counted(path) {
        path.metadata().map(|metadata| metadata.len())
    } else {
        Ok(0)
    };
    match bytes {
        // The server has just removed it.
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(0),
        bytes => bytes,
    }
}
