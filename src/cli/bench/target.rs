//! The cluster that is loaded: one that runs already, or a local one that is made for the occasion.
//!
//! A local one is removed however the command ends: at its end, on an error, and on the signals by which people and
//! supervisors end commands.

use std::path::PathBuf;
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

use super::super::connection::{Connector, block_on};
use super::super::exit_code::UsageError;
use super::super::output;

/// How a local cluster is made.
#[derive(Debug, Clone, Default, Args)]
pub(super) struct LocalClusterArgs {
    /// When the local cluster's nodes take a write for safe: os (the operating system has it), interval or sync
    /// [default: os].
    #[arg(long, value_name = "WHEN", value_parser = ["os", "interval", "sync"])]
    pub(super) durability: Option<String>,
    /// The program that the local cluster's nodes run, such as an older one to compare with [default: this one].
    #[arg(long, value_name = "PATH")]
    pub(super) server: Option<PathBuf>,
    /// Where the local cluster's own directory is made, and removed afterwards: the disk that is measured [default: the
    /// system's temporary directory].
    #[arg(long, value_name = "DIR")]
    pub(super) dir: Option<PathBuf>,
}

impl LocalClusterArgs {
    /// What the cluster is made with.
    pub(super) fn options(&self) -> LocalClusterOptions {
        let default = LocalClusterOptions::default();
        LocalClusterOptions {
            dir: self.dir.clone(),
            server: self.server.clone(),
            durability: self.durability.clone().unwrap_or(default.durability),
            ..default
        }
    }

    /// Refuses what is said of a local cluster when there is none.
    pub(super) fn reject_if_set(&self) -> Result<(), UsageError> {
        let Self { durability, server, dir } = self;
        let flags = [("--durability", durability.is_some()), ("--server", server.is_some()), ("--dir", dir.is_some())];
        match flags.iter().find(|(_, is_set)| *is_set) {
            Some((argument, _)) => Err(UsageError::for_argument(argument, &"it is the local cluster's; add --local")),
            None => Ok(()),
        }
    }
}

/// A cluster that can be loaded.
pub(super) struct BenchTarget<'a> {
    pub(super) client: &'a Client,
    /// How it is set.
    pub(super) cluster: ClusterInfo,
    /// The processes that are charged.
    pub(super) monitored: Vec<MonitoredProcess>,
    /// What a reader of any of its runs has to know.
    warnings: Vec<String>,
    worker_command: WorkerCommand,
}

impl BenchTarget<'_> {
    /// Prepares and makes one run.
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

/// Does something with the cluster of the profile.
pub(super) fn with_running_cluster<T>(
    contact: &Connector,
    timeout: Option<Duration>,
    work: impl AsyncFnOnce(&BenchTarget<'_>) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let worker_command = build_worker_command(contact, timeout)?;
    contact.with_client(timeout, async |client| {
        let cluster = ClusterInfo::query(client).await;
        let LocalServers { monitored, warnings } = LocalServers::discover(&client.view().roster);
        work(&BenchTarget { client, cluster, monitored, warnings, worker_command }).await
    })
}

/// Does something with a local cluster, which is removed then.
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
        // A node that has ended by itself is the reason of whatever else went wrong.
        local.check_alive()?;
        result
    }))
}

/// Starts a local cluster.
pub(super) async fn start(options: &LocalClusterOptions) -> anyhow::Result<LocalCluster> {
    let LocalClusterOptions { nodes, durability, .. } = options;
    output::print_stderr(&format!("starting a local cluster: {nodes} server processes, durability {durability}"));
    Ok(LocalCluster::start(options).await?)
}

/// A client of a local cluster.
pub(super) async fn connect(local: &LocalCluster, timeout: Duration) -> anyhow::Result<Client> {
    let mut options = local.client_options();
    options.timeouts.request = timeout;
    Ok(Client::connect(options).await?)
}

/// A local cluster, ready to be loaded.
pub(super) async fn local_target<'a>(
    client: &'a Client,
    local: &LocalCluster,
    timeout: Duration,
) -> anyhow::Result<BenchTarget<'a>> {
    let worker_command = build_worker_command(&Connector::new(Some(local.profile())), Some(timeout))?;
    let cluster = ClusterInfo::query(client).await;
    Ok(BenchTarget { client, cluster, monitored: local.monitored_processes(), warnings: Vec::new(), worker_command })
}

/// How other client processes are started.
fn build_worker_command(contact: &Connector, timeout: Option<Duration>) -> anyhow::Result<WorkerCommand> {
    let program = std::env::current_exe().context("cannot tell where this program is, to start another of it")?;
    let mut arguments = contact.arguments();
    arguments.extend(["bench", "assist"].map(Into::into));
    if let Some(timeout) = timeout {
        arguments.extend(["--timeout".into(), humantime::format_duration(timeout).to_string().into()]);
    }
    Ok(WorkerCommand { program, arguments })
}

/// Works until a signal says that nobody waits for it any more; what was begun is dropped then, with all that it has.
pub(super) async fn until_interrupted<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let signals = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()].map(signal);
    let [Ok(mut interrupt), Ok(mut terminate), Ok(mut hangup)] = signals else {
        anyhow::bail!("this program cannot hear signals, and would leave processes behind");
    };
    let signal_name = tokio::select! {
        result = work => return result,
        _ = interrupt.recv() => "Ctrl-C",
        _ = terminate.recv() => "SIGTERM",
        _ = hangup.recv() => "SIGHUP",
    };
    anyhow::bail!("interrupted by {signal_name}; what was started is removed, and nothing is reported")
}
