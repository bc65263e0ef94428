//! The cluster under test: either an existing cluster or a temporary local one.
//!
//! A local cluster is removed when the command finishes, fails, or receives SIGINT, SIGTERM or SIGHUP.

use std::path::PathBuf;
use std::sync::Once;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use quorate_bench::cluster::{LocalCluster, LocalClusterOptions};
use quorate_bench::environment::LocalServers;
use quorate_bench::multi_process::{WorkerCommand, run_multi_process};
use quorate_bench::observer::{MonitoredProcess, RunObserver};
use quorate_bench::report::{ClusterInfo, RunReport};
use quorate_bench::run::Preparation;
use quorate_bench::settings::RunSettings;
use quorate_client::Client;
use tokio::signal::unix::{SignalKind, signal};

use super::super::build_info::{self, BUILD};
use super::super::connection::{Connector, block_on};
use super::super::exit_code::UsageError;
use super::super::output;

/// Command-line arguments that configure a temporary local benchmark cluster.
#[derive(Debug, Clone, Default, Args)]
pub(super) struct LocalClusterArgs {
    /// Durability mode of the local cluster: os (no fsync), interval (periodic fsync) or sync (fsync before each
    /// acknowledgment) [default: os].
    #[arg(long, value_name = "MODE", value_parser = ["os", "interval", "sync"])]
    pub(super) durability: Option<String>,
    /// Server executable for the local cluster, such as an older build [default: this executable].
    #[arg(long, value_name = "PATH")]
    pub(super) server: Option<PathBuf>,
    /// Directory for the local cluster's temporary data, which selects the disk under test [default: the system's
    /// temporary directory].
    #[arg(long, value_name = "DIR")]
    pub(super) dir: Option<PathBuf>,
}

impl LocalClusterArgs {
    /// Converts the arguments to options for starting a local cluster.
    pub(super) fn options(&self) -> LocalClusterOptions {
        let default = LocalClusterOptions::default();
        LocalClusterOptions {
            dir: self.dir.clone(),
            server: self.server.clone(),
            durability: self.durability.clone().unwrap_or(default.durability),
            ..default
        }
    }

    /// Rejects any flag that configures a local cluster. Called when `--local` is absent.
    pub(super) fn reject_if_set(&self) -> Result<(), UsageError> {
        let Self { durability, server, dir } = self;
        let flags = [("--durability", durability.is_some()), ("--server", server.is_some()), ("--dir", dir.is_some())];
        match flags.iter().find(|(_, is_set)| *is_set) {
            Some((argument, _)) => {
                Err(UsageError::for_argument(argument, &"this flag needs a local cluster; add --local"))
            }
            None => Ok(()),
        }
    }
}

/// A connected cluster against which benchmarks can run.
pub(super) struct BenchTarget<'a> {
    pub(super) client: &'a Client,
    /// The cluster's size and settings, for the report.
    pub(super) cluster: ClusterInfo,
    /// The server processes whose CPU and memory usage is measured.
    pub(super) monitored: Vec<MonitoredProcess>,
    /// Warnings that apply to every run on this cluster.
    warnings: Vec<String>,
    worker_command: WorkerCommand,
}

impl BenchTarget<'_> {
    /// Prepares the keys and executes one benchmark run.
    pub(super) async fn run(
        &self,
        settings: &RunSettings,
        preparation: Preparation,
        observer: &mut dyn RunObserver,
    ) -> anyhow::Result<RunReport> {
        let Self { client, worker_command, monitored, warnings, .. } = self;
        let mut run = run_multi_process(client, settings, preparation, worker_command, monitored, observer).await?;
        run.warnings.extend(warnings.iter().cloned());
        Ok(run)
    }
}

/// Connects to the cluster in the client profile and runs `work` against it.
pub(super) fn with_running_cluster<T>(
    connector: &Connector,
    timeout: Option<Duration>,
    work: impl AsyncFnOnce(&BenchTarget<'_>) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let worker_command = build_worker_command(connector, timeout)?;
    connector.with_client(timeout, async |client| {
        let cluster = query_cluster(client).await;
        let LocalServers { monitored, warnings } = LocalServers::discover(&client.view().roster);
        work(&BenchTarget { client, cluster, monitored, warnings, worker_command }).await
    })
}

/// Starts a local cluster, runs `work` against it, and removes the cluster.
pub(super) fn with_local_cluster<T>(
    options: &LocalClusterOptions,
    timeout: Duration,
    work: impl AsyncFnOnce(&BenchTarget<'_>) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    block_on(until_interrupted(async {
        let mut local = start(options).await?;
        let client = connect(&local, timeout).await?;
        let result = work(&local_target(&client, &local, timeout).await?).await;
        client.close().await;
        // Report a crashed node first, since it explains any other error.
        local.check_alive()?;
        result
    }))
}

/// Starts a temporary cluster of server processes on this machine for a benchmark.
pub(super) async fn start(options: &LocalClusterOptions) -> anyhow::Result<LocalCluster> {
    let LocalClusterOptions { nodes, durability, .. } = options;
    output::print_stderr(&format!("starting a local cluster: {nodes} server processes, durability {durability}"));
    Ok(LocalCluster::start(options).await?)
}

/// Connects a client to a local cluster, with the given request timeout.
pub(super) async fn connect(local: &LocalCluster, timeout: Duration) -> anyhow::Result<Client> {
    let mut options = local.client_options();
    options.timeouts.request = timeout;
    Ok(Client::connect(options).await?)
}

/// Bundles a local cluster's client, settings and server processes so that benchmarks can run against it.
pub(super) async fn local_target<'a>(
    client: &'a Client,
    local: &LocalCluster,
    timeout: Duration,
) -> anyhow::Result<BenchTarget<'a>> {
    let worker_command = build_worker_command(&Connector::new(Some(local.profile())), Some(timeout))?;
    let cluster = query_cluster(client).await;
    Ok(BenchTarget { client, cluster, monitored: local.monitored_processes(), warnings: Vec::new(), worker_command })
}

/// Returns the cluster's size and settings. Warns, once per command, if a debug build distorts the measurement.
pub(super) async fn query_cluster(client: &Client) -> ClusterInfo {
    static WARNED: Once = Once::new();
    let cluster = ClusterInfo::query(client).await;
    if let Some(warning) = build_info::benchmark_warning(BUILD.version, &cluster.versions) {
        WARNED.call_once(|| output::print_stderr(&warning));
    }
    cluster
}

/// Returns the command line that starts an additional load generator process.
fn build_worker_command(connector: &Connector, timeout: Option<Duration>) -> anyhow::Result<WorkerCommand> {
    let program = std::env::current_exe().context("cannot find the current executable to start worker processes")?;
    let mut arguments = connector.arguments();
    arguments.extend(["bench", "worker"].map(Into::into));
    if let Some(timeout) = timeout {
        arguments.extend(["--timeout".into(), humantime::format_duration(timeout).to_string().into()]);
    }
    Ok(WorkerCommand { program, arguments })
}

/// Runs `work` until it completes or SIGINT, SIGTERM or SIGHUP arrives. A signal drops `work` and its resources.
pub(super) async fn until_interrupted<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let signals = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()].map(signal);
    let [Ok(mut interrupt), Ok(mut terminate), Ok(mut hangup)] = signals else {
        anyhow::bail!("cannot install the signal handlers that stop the benchmark's child processes");
    };
    let signal_name = tokio::select! {
        result = work => return result,
        _ = interrupt.recv() => "Ctrl-C",
        _ = terminate.recv() => "SIGTERM",
        _ = hangup.recv() => "SIGHUP",
    };
    anyhow::bail!("interrupted by {signal_name}; temporary processes and files are removed, and no report is written")
}
