//! `quorate dev`: runs a development cluster in a single process.

use std::fs::Permissions;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use quorate_config::server::LogFormat;
use quorate_model::objects::BucketName;
use quorate_pki::files::{self, FileAccess};
use quorate_protocol::access::{AccessKey, AccessSecret};
use quorate_protocol::settings::Setting;
use quorate_server::node::dev;
use quorate_server::node::dev::{DevBucket, DevCluster, DevOptions, NODES_MAX};
use tempfile::TempDir;

use super::access::read_secret;
use super::build_info::{self, BUILD, USE_RELEASE_BUILD};
use super::cluster::{self, DesiredChange};
use super::connection::Connector;
use super::exit_code::{CommandOutcome, UnknownOutcome, UsageError};
use super::output::print_queued;

/// Run a local development cluster until Ctrl-C.
///
/// Creates certificates and a client profile, and prints the addresses of the web console and of the APIs.
/// Other commands find the profile in `./.quorate` without any flags. HTTP requests need no credentials, and every
/// client may use all data, so use `quorate server` in production. See src/docs/guide/development.md.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct DevArgs {
    #[command(subcommand)]
    command: Option<DevCommand>,
    /// Directory that keeps the certificates, data and client profile between runs.
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DIR)]
    dir: PathBuf,
    /// Number of nodes in a new cluster. An existing cluster keeps its nodes.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = node_count_parser())]
    nodes: u16,
    /// Use a temporary directory that is removed on exit.
    #[arg(long, conflicts_with = "dir")]
    ephemeral: bool,
    /// IP address to listen on, such as 0.0.0.0 in a container. Every host that can reach it can read and write all
    /// data over HTTP, without authentication.
    #[arg(long, value_name = "IP", default_value = "127.0.0.1")]
    listen: IpAddr,
    /// DNS name at which HTTP clients reach the nodes, such as the name of the container; may be repeated.
    #[arg(long = "host", value_name = "NAME")]
    hosts: Vec<String>,
    /// Control port (UDP) of the first node. Each further node adds 10. HTTP ports start 80 higher, S3 is 90 higher and
    /// DynamoDB 91.
    #[arg(long, value_name = "PORT", default_value_t = 7400)]
    base_port: u16,
    /// Number of shards per node. Each shard runs on its own thread.
    #[arg(long, value_name = "N", default_value_t = 1)]
    shards: u16,
    /// Durability mode. sync acknowledges a write after its fsync; interval and os do not wait for the fsync.
    #[arg(long, value_name = "MODE", default_value = "sync", value_parser = ["sync", "interval", "os"])]
    durability: String,
    /// Minimum time to keep tombstones, 1s to 30days. The cluster keeps it for later runs. Default: 1h.
    #[arg(long, value_name = "TIME", value_parser = parse_purge_after)]
    purge_after: Option<u64>,
    /// Access key for S3 and DynamoDB, however short; may be repeated. Default: a random one.
    #[arg(long = "access-key", value_name = "ID[:SECRET]")]
    access_keys: Vec<String>,
    /// File with the secret of each --access-key that lacks one, or - for standard input.
    #[arg(long, value_name = "FILE", requires = "access_keys")]
    secret_file: Option<PathBuf>,
    /// Bucket to create unless it exists; may be repeated. With :public, anyone may list and download its objects.
    #[arg(long = "bucket", value_name = "NAME[:public]", value_parser = parse_bucket)]
    buckets: Vec<DevBucket>,
    /// Accept and report S3's server-side encryption with AES256, but encrypt nothing.
    #[arg(long)]
    accept_aes256: bool,
    /// Level of the log on standard error.
    #[arg(long, value_name = "LEVEL", default_value = "error", value_parser = ["error", "warn", "info", "debug"])]
    log: String,
}

/// Subcommands that change a running development cluster.
#[derive(Debug, Subcommand)]
enum DevCommand {
    /// Add a node to the running development cluster and rebalance.
    Add {
        /// Directory of the development cluster.
        #[arg(long, value_name = "DIR", default_value = DEFAULT_DIR)]
        dir: PathBuf,
    },
    /// Drain a node of the running development cluster and stop it.
    Remove {
        /// Name of the node, such as n4.
        name: String,
        /// Directory of the development cluster.
        #[arg(long, value_name = "DIR", default_value = DEFAULT_DIR)]
        dir: PathBuf,
    },
}

fn parse_purge_after(text: &str) -> anyhow::Result<u64> {
    cluster::parse_value(Setting::PurgeAfter, text)
}

fn parse_bucket(text: &str) -> anyhow::Result<DevBucket> {
    let public = text.strip_suffix(":public");
    let name = public.unwrap_or(text);
    anyhow::ensure!(!name.contains(':'), "expected NAME or NAME:public");
    Ok(DevBucket { name: BucketName::new(name)?, is_public: public.is_some() })
}

/// Returns the keys of `--access-key`. Errors do not repeat an argument, because it may hold a secret.
fn read_keys(args: &DevArgs) -> anyhow::Result<Vec<AccessKey>> {
    let from_file = args.secret_file.as_deref().map(read_secret).transpose()?;
    let keys = args.access_keys.iter().map(|text| match (text.split_once(':'), &from_file) {
        (Some((id, secret)), _) => Ok(AccessKey::new(id.to_owned(), AccessSecret::new(secret.to_owned()))?),
        (None, Some(secret)) => Ok(AccessKey::new(text.clone(), secret.clone())?),
        (None, None) => Err(UsageError("--access-key has no secret; use ID:SECRET or --secret-file".into()).into()),
    });
    keys.collect()
}

fn node_count_parser() -> clap::builder::RangedI64ValueParser<u16> {
    clap::value_parser!(u16).range(1..=i64::from(NODES_MAX))
}

/// The number of buckets that the startup text names, so that it fits on one screen.
const LISTED_BUCKETS_MAX: usize = 4;
/// The default directory of a development cluster.
const DEFAULT_DIR: &str = ".quorate";
/// The time that `dev add` waits for the new node to start.
const NODE_START_TIMEOUT: Duration = Duration::from_secs(20);

/// Runs `quorate dev`.
pub(crate) fn run(args: DevArgs) -> anyhow::Result<CommandOutcome> {
    match args.command {
        Some(DevCommand::Add { dir }) => return add(&dir),
        Some(DevCommand::Remove { name, dir }) => {
            return cluster::change_unconfirmed(&DesiredChange::remove_node(name), &admin_connector(&dir)?);
        }
        None => {}
    }
    super::log::start_queues()?;
    super::log::init(None, &args.log, LogFormat::Text);
    quorate_storage::set_private_umask();
    let keys = read_keys(&args)?;
    let temporary = args.ephemeral.then(create_private_dir).transpose()?;
    let dir = temporary.as_ref().map_or(args.dir, |temporary| temporary.path().to_owned());
    let DevArgs { nodes, listen, hosts, base_port, shards, durability, purge_after, buckets, .. } = args;
    let options = DevOptions {
        dir: dir.clone(),
        nodes,
        listen,
        hosts,
        base_port,
        shards,
        durability,
        purge_after_ms: purge_after,
        keys,
        buckets,
        accepts_aes256: args.accept_aes256,
        build: BUILD,
    };
    print_queued(&format!("starting a cluster in {} ...\n", dir.display()));
    if !listen.is_loopback() {
        print_queued(&format!(
            "warning: listening on {listen}; other hosts can read and write without authentication\n"
        ));
    }
    let ephemeral = temporary.is_some();
    let result = dev::run(&options, |cluster| print_queued(&banner(cluster, &options, ephemeral)));
    if let Some(Err(error)) = temporary.map(TempDir::close) {
        tracing::warn!(%error, "failed to remove the temporary directory");
    }
    result?;
    print_queued("stopped; all acknowledged writes are on disk\n");
    Ok(CommandOutcome::Success)
}

/// Returns the settings for connecting as an administrator to the development cluster in `dir`.
fn admin_connector(dir: &Path) -> anyhow::Result<Connector> {
    let profile = dir.join("admin.toml");
    anyhow::ensure!(
        profile.exists(),
        "no development cluster found in {}; start one with `quorate dev`, or pass its directory with --dir",
        dir.display()
    );
    Ok(Connector::new(Some(profile)))
}

/// Makes the running `quorate dev` process start another node, and then adds that node to the cluster so that it
/// receives partitions.
fn add(dir: &Path) -> anyhow::Result<CommandOutcome> {
    let connector = admin_connector(dir)?;
    // Only a running `quorate dev` process can start the node.
    cluster::ensure_reachable(&connector)?;
    let before = connector.options(None)?.nodes;
    let name = dev::add_node(dir)?;
    let started = Instant::now();
    let address = loop {
        let nodes = connector.options(None)?.nodes;
        if let Some(address) = nodes.into_iter().find(|address| !before.contains(address)) {
            break address;
        }
        if started.elapsed() >= NODE_START_TIMEOUT {
            let text = format!(
                "node {name} has not started within {} s, and may still do so; check the output of `quorate dev`, and \
                 `quorate status`, which says how to add it",
                NODE_START_TIMEOUT.as_secs()
            );
            return Err(UnknownOutcome(text).into());
        }
        std::thread::sleep(Duration::from_millis(50));
    };
    cluster::change_unconfirmed(&DesiredChange::add_node(name, address), &connector)
}

/// Creates a temporary directory that only this user can access.
fn create_private_dir() -> std::io::Result<TempDir> {
    files::create_directories(&std::env::temp_dir(), FileAccess::Private)?;
    tempfile::Builder::new().prefix("quorate-dev-").permissions(Permissions::from_mode(0o700)).tempdir()
}

/// Returns the startup text. Together with the lines before it, it fits a terminal of 24 lines.
fn banner(cluster: &DevCluster, options: &DevOptions, ephemeral: bool) -> String {
    let kept = match (ephemeral, cluster.reused) {
        (true, _) => "removed on exit",
        (false, true) => "reused from an earlier run",
        (false, false) => "new",
    };
    let count = match cluster.http.len() {
        1 => "one node".to_owned(),
        3 => "three nodes".to_owned(),
        count => format!("{count} nodes"),
    };
    let http = cluster.http.first().map_or_default(ToString::to_string);
    // A chosen secret must not end up in the log of a container.
    let secret = if options.keys.is_empty() { cluster.key.secret().expose() } else { "(as given)" };
    let mut lines = vec![
        format!("a cluster of {count} is running ({kept})\n"),
        format!("  s3          http://{}", cluster.s3),
        format!("  dynamodb    http://{}", cluster.dynamodb),
        format!("  console     http://{http}/console"),
        format!("  access key  {}", cluster.key.id()),
        format!("  secret key  {secret}"),
    ];
    match options.buckets.as_slice() {
        [] => {}
        buckets if buckets.len() > LISTED_BUCKETS_MAX => lines.push(format!("  buckets     {}", buckets.len())),
        buckets => {
            let describe = |bucket: &DevBucket| match bucket.is_public {
                true => format!("{} (public)", bucket.name),
                false => bucket.name.to_string(),
            };
            lines.push(format!("  buckets     {}", buckets.iter().map(describe).collect::<Vec<_>>().join(", ")));
        }
    }
    if options.accepts_aes256 {
        lines.push("  AES256 is accepted and reported, but nothing is encrypted".to_owned());
    }
    // Commands find the default directory without an option.
    let dir = options.dir.display();
    let is_default = options.dir == Path::new(DEFAULT_DIR);
    let profile = if is_default { String::new() } else { format!(" --profile {}", cluster.profile.display()) };
    let dir_option = if is_default { String::new() } else { format!(" --dir {dir}") };
    let program = std::env::args_os().next().unwrap_or_else(|| "quorate".into());
    let program = program.display();
    lines.extend([
        "\ntry these in another terminal:".to_owned(),
        format!("  . {dir}/aws.env && aws s3 ls"),
        format!("  curl -X PUT -d hello http://{http}/v1/kv/default/greeting"),
        format!("  {program}{profile} get greeting"),
        format!("  {program} dev add{dir_option}   # add a node\n"),
    ]);
    if build_info::is_debug(BUILD.version) {
        lines.push(format!("this is not the optimized build; {USE_RELEASE_BUILD}"));
    } else {
        lines.extend(build_info::deployment_warning());
    }
    lines.join("\n") + "\npress Ctrl-C to stop\n"
}
