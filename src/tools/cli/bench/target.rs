//! The cluster under test: an existing cluster, the endpoints of an API, or a temporary local cluster.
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
use quorate_bench::store::{AccessKey, Api, Authentication, ClientCertificate, Endpoints, Store};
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
    /// acknowledgment) [default: sync].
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
    /// Converts the arguments to options for starting a local cluster that serves `api`.
    pub(super) fn options(&self, api: Api) -> LocalClusterOptions {
        let default = LocalClusterOptions::default();
        LocalClusterOptions {
            dir: self.dir.clone(),
            server: self.server.clone(),
            durability: self.durability.clone().unwrap_or(default.durability),
            s3: api == Api::S3,
            dynamodb: api == Api::DynamoDb,
            ..default
        }
    }

    /// Rejects any flag that configures a local cluster. Called when `--local` is absent.
    fn reject_if_set(&self) -> Result<(), UsageError> {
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

/// Command-line arguments that select the system under test.
#[derive(Debug, Args)]
pub(super) struct TargetArgs {
    /// Run against a temporary three-node cluster on this machine.
    #[arg(long, conflicts_with_all = ["endpoint", "ca", "region", "use_existing"])]
    local: bool,
    #[command(flatten)]
    cluster: LocalClusterArgs,
    /// URLs of the servers for --api, separated by commas. Any compatible server works. The credentials are taken from
    /// QUORATE_TOKEN, or from AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN [default for http: the
    /// URLs and the certificate in the client profile].
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    #[expect(clippy::doc_markdown, reason = "this is help text")]
    endpoint: Vec<String>,
    /// PEM file of the CA that signed the certificates of https endpoints [default: the system's].
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Region in the signatures of the AWS APIs [default: from the environment, or us-east-1].
    #[arg(long, value_name = "NAME")]
    region: Option<String>,
    /// Write to the table or bucket even if a benchmark did not create it. Its items named like key-000000000042 are
    /// overwritten.
    #[arg(long)]
    use_existing: bool,
}

impl TargetArgs {
    /// Rejects flags that do not apply to the target or to `api`.
    pub(super) fn check(&self, api: Api) -> Result<(), UsageError> {
        if api == Api::Native && (!self.endpoint.is_empty() || self.ca.is_some() || self.region.is_some()) {
            return Err(UsageError::for_argument("--api", &"--endpoint, --ca and --region need http, dynamodb or s3"));
        }
        if api == Api::Http && self.region.is_some() {
            return Err(UsageError::for_argument("--region", &"this flag needs --api dynamodb or s3"));
        }
        if self.local { Ok(()) } else { self.cluster.reject_if_set() }
    }

    /// Connects to the system under test, creates the table, and runs `work`.
    ///
    /// Without a `timeout`, the settings get that of the client profile if the native API uses one.
    pub(super) fn with_target<T>(
        &self,
        connector: &Connector,
        mut settings: RunSettings,
        timeout: Option<Duration>,
        work: impl AsyncFnOnce(&BenchTarget, &RunSettings) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let endpoints = if self.local { None } else { self.endpoints(connector, settings.api)? };
        if !self.local && endpoints.is_none() {
            settings.timeout = connector.options(timeout)?.timeouts.request;
        }
        let work = async |target: &BenchTarget| {
            let is_own = target.store.create_table(&settings.table).await?;
            anyhow::ensure!(
                is_own || self.use_existing,
                "{} exists and was not created by a benchmark; choose another name with --table, or add --use-existing",
                settings.table
            );
            work(target, &settings).await
        };
        if self.local {
            return with_local_cluster(&self.cluster, settings.api, settings.timeout, work);
        }
        let worker_command = build_worker_command(connector, settings.api, timeout)?;
        let Some(endpoints) = endpoints else {
            return connector.with_client(timeout, async |client| {
                let cluster = query_cluster(client).await;
                let LocalServers { monitored, warnings } = LocalServers::discover(&client.view().roster);
                work(&BenchTarget { store: Store::native(client), cluster, monitored, warnings, worker_command }).await
            });
        };
        let addresses = endpoints.addresses().map_err(|error| UsageError(format!("--{error}")))?;
        let LocalServers { monitored, warnings } = LocalServers::discover_listeners(&addresses);
        let store = Store::web(&endpoints)?;
        block_on(work(&BenchTarget { store, cluster: ClusterInfo::default(), monitored, warnings, worker_command }))
    }

    /// Returns the servers and credentials for `api`, or `None` for the native API.
    fn endpoints(&self, connector: &Connector, api: Api) -> anyhow::Result<Option<Endpoints>> {
        let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let access_key = || {
            let required =
                |name| variable(name).ok_or_else(|| UsageError(format!("--api {api} needs {name} in the environment")));
            let region =
                self.region.clone().or_else(|| variable("AWS_REGION")).or_else(|| variable("AWS_DEFAULT_REGION"));
            Ok::<_, UsageError>(AccessKey {
                id: required("AWS_ACCESS_KEY_ID")?,
                secret: required("AWS_SECRET_ACCESS_KEY")?,
                session_token: variable("AWS_SESSION_TOKEN"),
                region: region.unwrap_or_else(|| "us-east-1".to_owned()),
            })
        };
        // Without a token, the requests would be anonymous or have the identity of the profile.
        let token = std::env::var_os("QUORATE_TOKEN").map(|token| token.to_string_lossy().into_owned());
        if api == Api::Http && token.as_ref().is_some_and(String::is_empty) {
            return Err(UsageError("QUORATE_TOKEN is empty; set it to a token, or unset it".to_owned()).into());
        }
        let mut ca = self.ca.clone();
        let mut client_certificate = None;
        let urls = match api {
            Api::Native => return Ok(None),
            Api::Http if self.endpoint.is_empty() => {
                let profile = connector.profile()?;
                ca.get_or_insert(profile.tls.ca);
                if token.is_none() {
                    client_certificate =
                        Some(ClientCertificate { certificate: profile.tls.certificate, key: profile.tls.key });
                }
                profile.http
            }
            Api::Http | Api::DynamoDb | Api::S3 => self.endpoint.clone(),
        };
        if urls.is_empty() {
            return Err(UsageError(format!("--api {api} needs the URL of a server in --endpoint, or --local")).into());
        }
        let authentication = match api {
            Api::Native | Api::Http => Authentication::Http(token),
            Api::DynamoDb => Authentication::DynamoDb(access_key()?),
            Api::S3 => Authentication::S3(access_key()?),
        };
        Ok(Some(Endpoints { urls, ca, client_certificate, authentication }))
    }
}

/// A system against which benchmarks can run.
pub(super) struct BenchTarget {
    pub(super) store: Store,
    /// The cluster's size and settings, for the report.
    pub(super) cluster: ClusterInfo,
    /// The server processes whose CPU and memory usage is measured.
    pub(super) monitored: Vec<MonitoredProcess>,
    /// Warnings that apply to every run on this cluster.
    warnings: Vec<String>,
    worker_command: WorkerCommand,
}

impl BenchTarget {
    /// Prepares the keys and executes one benchmark run.
    pub(super) async fn run(
        &self,
        settings: &RunSettings,
        preparation: Preparation,
        observer: &mut dyn RunObserver,
    ) -> anyhow::Result<RunReport> {
        let Self { store, worker_command, monitored, warnings, .. } = self;
        let mut run = run_multi_process(store, settings, preparation, worker_command, monitored, observer).await?;
        run.warnings.extend(warnings.iter().cloned());
        Ok(run)
    }
}

/// Starts a local cluster, runs `work` against it, and removes the cluster.
pub(super) fn with_local_cluster<T>(
    args: &LocalClusterArgs,
    api: Api,
    timeout: Duration,
    work: impl AsyncFnOnce(&BenchTarget) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    block_on(until_interrupted(async {
        let mut local = start(&args.options(api)).await?;
        let client = connect(&local, timeout).await?;
        let result = work(&local_target(&client, &local, api, timeout).await?).await;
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
pub(super) async fn local_target(
    client: &Client,
    local: &LocalCluster,
    api: Api,
    timeout: Duration,
) -> anyhow::Result<BenchTarget> {
    let worker_command = build_worker_command(&Connector::new(Some(local.profile())), api, Some(timeout))?;
    let cluster = query_cluster(client).await;
    let store = match local.endpoints(api).await? {
        Some(endpoints) => Store::web(&endpoints)?,
        None => Store::native(client),
    };
    Ok(BenchTarget { store, cluster, monitored: local.monitored_processes(), warnings: Vec::new(), worker_command })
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
fn build_worker_command(connector: &Connector, api: Api, timeout: Option<Duration>) -> anyhow::Result<WorkerCommand> {
    let program = std::env::current_exe().context("cannot find the current executable to start worker processes")?;
    let mut arguments = connector.arguments();
    arguments.extend(["bench", "worker"].map(Into::into));
    if api != Api::Native {
        arguments.push("--web".into());
    }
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
