//! `quorate dev`: a cluster in one process, to try things out.

use std::fmt::Write as _;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use quorate_config::server::{LogFormat, validate_purge_after};
use quorate_server::node::dev;
use quorate_server::node::dev::{DevCluster, DevOptions, NODES_MAX};

use super::cluster::{self, DesiredChange};
use super::connection::Connector;

/// Runs a cluster of three nodes on this machine until Ctrl-C.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct DevArgs {
    #[command(subcommand)]
    command: Option<DevCommand>,
    /// Where certificates, data and the client's profile are kept between runs.
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DIR)]
    dir: PathBuf,
    /// Nodes of a new cluster; one that was kept has those that it had.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = node_count_parser())]
    nodes: u16,
    /// Keep nothing: a fresh cluster in a temporary directory, removed at the end.
    #[arg(long, conflicts_with = "dir")]
    ephemeral: bool,
    /// The first node's control port (UDP). The others follow in steps of 10; HTTP is at 80 above it.
    #[arg(long, value_name = "PORT", default_value_t = 7400)]
    base_port: u16,
    /// Shards, one thread each, of every node.
    #[arg(long, value_name = "N", default_value_t = 1)]
    shards: u16,
    /// When a write counts as safe: sync, interval or os.
    #[arg(long, value_name = "WHEN", default_value = "sync", value_parser = ["sync", "interval", "os"])]
    durability: String,
    /// The minimum time for which tombstones are kept, 1s to 30days.
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = parse_purge_after)]
    purge_after: Duration,
    /// How much to log on standard error: error, warn, info or debug.
    #[arg(long, value_name = "LEVEL", default_value = "error", value_parser = ["error", "warn", "info", "debug"])]
    log: String,
}

/// What to do with a cluster that runs in another terminal.
#[derive(Debug, Subcommand)]
enum DevCommand {
    /// Start one more node, and give it its share.
    Add {
        /// The directory of the cluster.
        #[arg(long, value_name = "DIR", default_value = DEFAULT_DIR)]
        dir: PathBuf,
    },
    /// Have a node give away what it holds, and end.
    Remove {
        /// Which one, such as n4.
        name: String,
        /// The directory of the cluster.
        #[arg(long, value_name = "DIR", default_value = DEFAULT_DIR)]
        dir: PathBuf,
    },
}

fn parse_purge_after(text: &str) -> Result<Duration, String> {
    validate_purge_after(humantime::parse_duration(text).map_err(|error| error.to_string())?)
}

fn node_count_parser() -> clap::builder::RangedI64ValueParser<u16> {
    clap::value_parser!(u16).range(1..=i64::from(NODES_MAX))
}

/// Where a cluster is kept when nothing else is said.
const DEFAULT_DIR: &str = ".quorate";
/// A node that was added starts within so long.
const NODE_START_TIMEOUT: Duration = Duration::from_secs(20);

/// Carries the command out.
pub(crate) fn run(args: DevArgs) -> anyhow::Result<()> {
    match args.command {
        Some(DevCommand::Add { dir }) => return add(&dir),
        Some(DevCommand::Remove { name, dir }) => {
            return cluster::change_unconfirmed(&DesiredChange::remove_node(name), &admin_connector(&dir)?);
        }
        None => {}
    }
    super::log::init(None, &args.log, LogFormat::Text);
    quorate_storage::set_private_umask();
    let temporary = args.ephemeral.then(EphemeralDir::new).transpose()?;
    let dir = temporary.as_ref().map_or(args.dir, |temporary| temporary.0.clone());
    let DevArgs { nodes, base_port, shards, durability, purge_after, .. } = args;
    let options =
        DevOptions { dir: dir.clone(), nodes, base_port, shards, durability, purge_after, commit: crate::COMMIT };
    print(&format!("starting a cluster in {} ..\n", dir.display()));
    let ephemeral = temporary.is_some();
    dev::run(&options, |cluster| print(&banner(cluster, &dir, ephemeral)))?;
    print("stopped; everything that was acknowledged is on the disk\n");
    Ok(())
}

/// The administrator of a cluster that runs here.
fn admin_connector(dir: &Path) -> anyhow::Result<Connector> {
    let profile = dir.join("admin.toml");
    anyhow::ensure!(
        profile.exists(),
        "no cluster is kept in {}: start one with `quorate dev`, or name its directory with --dir",
        dir.display()
    );
    Ok(Connector::new(Some(profile)))
}

/// Has the process that runs the cluster start one more node, and gives that its share.
fn add(dir: &Path) -> anyhow::Result<()> {
    let connector = admin_connector(dir)?;
    // Nobody would start it.
    cluster::ensure_reachable(&connector)?;
    let before = connector.options(None)?.nodes;
    let name = dev::add_node(dir)?;
    let started = Instant::now();
    let address = loop {
        let nodes = connector.options(None)?.nodes;
        if let Some(address) = nodes.into_iter().find(|address| !before.contains(address)) {
            break address;
        }
        anyhow::ensure!(
            started.elapsed() < NODE_START_TIMEOUT,
            "{name} was not started within {} s; the terminal of `quorate dev` says why",
            NODE_START_TIMEOUT.as_secs()
        );
        std::thread::sleep(Duration::from_millis(50));
    };
    cluster::change_unconfirmed(&DesiredChange::add_node(name, address), &connector)
}

/// A directory that goes when the command ends.
struct EphemeralDir(PathBuf);

impl EphemeralDir {
    fn new() -> anyhow::Result<Self> {
        let mut name = [0; 8];
        getrandom::fill(&mut name).map_err(|error| anyhow::anyhow!("no entropy for a directory name: {error}"))?;
        let path = std::env::temp_dir().join(format!("quorate-dev-{:016x}", u64::from_be_bytes(name)));
        std::fs::create_dir(&path)?;
        Ok(Self(path))
    }
}

impl Drop for EphemeralDir {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.0) {
            tracing::warn!(path = %self.0.display(), %error, "the temporary directory was not removed");
        }
    }
}

fn banner(cluster: &DevCluster, dir: &Path, ephemeral: bool) -> String {
    let mut text = String::new();
    let kept = match (ephemeral, cluster.reused) {
        (true, _) => "removed at the end",
        (false, true) => "kept from an earlier run",
        (false, false) => "new",
    };
    let mut line = |line: String| writeln!(text, "{line}").expect("text is written to memory");
    let count = match cluster.names.len() {
        1 => "one node".to_owned(),
        3 => "three nodes".to_owned(),
        count => format!("{count} nodes"),
    };
    line(format!("\n  a cluster of {count} is running; data and certificates in {} ({kept})\n", dir.display()));
    for (name, (node, http)) in cluster.names.iter().zip(cluster.nodes.iter().zip(&cluster.http)) {
        line(format!("  {name:<4} quic {node}/udp   http http://{http}"));
    }
    if let Some((s3, id, secret)) = &cluster.s3 {
        line(format!("\n  s3   http://{s3}   access key {id}   secret key {secret}"));
        let keys = format!("AWS_ACCESS_KEY_ID={id} AWS_SECRET_ACCESS_KEY={secret} AWS_DEFAULT_REGION=us-east-1");
        line(format!("       {keys} aws --endpoint-url http://{s3} s3 mb s3://photos"));
    }
    // The profile in ./.quorate is found without being named.
    let profile = match dir == Path::new(".quorate") {
        true => String::new(),
        false => format!(" --profile {}", cluster.profile.display()),
    };
    let program = std::env::args().next().unwrap_or_else(|| "quorate".to_owned());
    let http = cluster.http.first().map(ToString::to_string).unwrap_or_default();
    line("\n  try, in another terminal:\n".to_owned());
    line(format!("    {program}{profile} put greeting 'hello, world'"));
    line(format!("    {program}{profile} get greeting"));
    line(format!("    {program}{profile} status"));
    line(format!("    curl -i http://{http}/v1/kv/default/greeting"));
    line(format!("    curl -X PUT --data-binary 'from curl' http://{http}/v1/kv/default/greeting"));
    let dir_option = if dir == Path::new(DEFAULT_DIR) { String::new() } else { format!(" --dir {}", dir.display()) };
    line(format!(
        "    {program} dev add{dir_option}            # a fourth node takes its share; `dev remove n4` undoes it"
    ));
    line("\n  Ctrl-C stops it".to_owned());
    text
}

/// Nobody reading the terminal is no error.
fn print(text: &str) {
    let mut out = std::io::stdout().lock();
    if write!(out, "{text}").and_then(|()| out.flush()).is_err() {
        tracing::debug!("nobody reads standard output");
    }
}
