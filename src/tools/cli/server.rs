//! `quorate server`: runs one node in the foreground, under systemd or in a container.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use quorate_config::server::LoadedConfig;
use quorate_config::{ConfigError, ServerConfig};
use quorate_protocol::types::plural;
use quorate_server::BuildInfo;
use quorate_server::node::reload::ConfigReloader;
use quorate_server::node::run::Signals;
use quorate_server::node::{Node, NodeError, NodeMode, NodeOptions};
use quorate_server::startup_phase::PhaseReporter;

use super::build_info::{self, BUILD};
use super::config::source_name;
use super::exit_code::{PermanentError, exit_code_for};
use super::log::{self, LogHandle};
use super::output;

/// The pause between lookups of a `listen` name that does not resolve.
const LOOKUP_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Run a node until SIGTERM or Ctrl-C.
#[derive(Debug, Args)]
pub(crate) struct ServerArgs {
    /// Configuration file of the node, in TOML. Environment variables such as `QUORATE_LISTEN` override it, or
    /// replace it if it is omitted.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Trust the data directory without verification, for this start only. The node counts toward read quorums even if
    /// it has lost acknowledged writes (after a power loss without `sync` durability, or on a new disk). It also joins
    /// replication regardless of the directory's age, which can undo deletes on all nodes, and ends the quarantine
    /// after an earlier rejoin. A chunk directory is used even if it is empty or incomplete.
    #[arg(long)]
    accept_loss: bool,
    /// Exit with 78 instead of 1 after an error that a restart cannot fix, such as an invalid configuration or another
    /// node's data directory. The systemd units use this.
    #[arg(long)]
    detailed_exit_codes: bool,
}

/// Runs `quorate server`.
pub(crate) fn run(args: &ServerArgs) -> anyhow::Result<()> {
    let signals = Signals::install().context("cannot install the signal handlers")?;
    log::start_queues()?;
    match run_node(args, signals) {
        Ok(()) => output::print_queued("stopped\n"),
        Err(error) if matches!(error.downcast_ref(), Some(NodeError::WrittenOff)) => {
            return Err(error.context(format!("failed to restart: {}", restart())));
        }
        Err(error) if args.detailed_exit_codes && exit_code_for(&error) == 1 && is_permanent(&error) => {
            return Err(error.context(PermanentError));
        }
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Replaces this process with a new one that has the same ID, so that no supervisor is needed. That ends every request
/// and connection from before a write-off. Returns only if it fails.
fn restart() -> io::Error {
    tracing::warn!("this node was written off while it was out; restarting to discard its outdated data");
    quorate_server::log_queue::flush();
    // The operator has accepted a loss for the first start only.
    let args = std::env::args_os().skip(1).filter(|arg| arg != "--accept-loss");
    // The link also works after an upgrade has replaced the file, but the process is then named `exe`.
    let binary = std::env::current_exe().ok().filter(|path| path.exists());
    Command::new(binary.unwrap_or_else(|| "/proc/self/exe".into())).args(args).exec()
}

/// Returns whether every start fails with this error until an operator acts.
fn is_permanent(error: &anyhow::Error) -> bool {
    match error.downcast_ref() {
        Some(ConfigError::Missing(_) | ConfigError::Unreadable { .. }) => false,
        Some(_) => true,
        None => error.downcast_ref().is_some_and(NodeError::is_permanent),
    }
}

fn run_node(args: &ServerArgs, mut signals: Signals) -> anyhow::Result<()> {
    let Some(LoadedConfig { config, overridden }) = load_when_resolved(args.config.as_deref(), &mut signals)? else {
        return Ok(quorate_server::node::run::cancel_start()?);
    };
    let log = log::init(Some(&config.name), config.log.level.as_str(), config.log.format);
    if args.config.is_some() && !overridden.is_empty() {
        tracing::info!(variables = overridden.join(", "), "environment variables override the configuration file");
    }
    // The version of a debug build already shows in its status.
    if !build_info::is_debug(BUILD.version)
        && let Some(warning) = build_info::deployment_warning()
    {
        tracing::warn!("{warning}");
    }
    let name = config.name.clone();
    let listen = config.listen;
    let http = config.http.listen;
    quorate_storage::set_private_umask();
    let reloads = config_reloader(args.config.clone(), config.clone(), log);
    let accept_loss = args.accept_loss;
    let phases = PhaseReporter::default();
    let build = BuildInfo { format_level: build_info::format_level(), ..BUILD };
    let options =
        NodeOptions { config, mode: NodeMode::Production, accept_loss, phase_reporter: phases, nodes: 1, build };
    let ready = |node: &Node| {
        let state = node.membership();
        let shards = plural(node.shards(), "shard");
        let ports = format!("UDP ports {} to {}", listen.port(), listen.port() + node.shards());
        output::print_queued(&format!(
            "{name} ({}) listening on {listen}/udp ({shards}, {ports}), http on {http}: {state}\n",
            node.id()
        ));
    };
    quorate_server::node::run::run(options, signals, reloads, ready)
        .with_context(|| format!("cannot run the node configured in {}", source_name(args.config.as_deref())))
}

/// Loads the configuration, and waits for the names in its `listen` settings to resolve. Returns `None` if a stop
/// signal ends the wait.
fn load_when_resolved(path: Option<&Path>, signals: &mut Signals) -> Result<Option<LoadedConfig>, ConfigError> {
    let mut reported = String::new();
    loop {
        let reason = match ServerConfig::load(path, std::env::vars_os()) {
            Err(ConfigError::Unresolved(error)) => error.to_string(),
            result => return result.map(Some),
        };
        if reason != reported {
            // There is no log yet, because the configuration sets its format.
            output::print_stderr(&format!("waiting: {reason}"));
            reported = reason;
        }
        if signals.wait_for_stop(LOOKUP_RETRY_INTERVAL) {
            return Ok(None);
        }
    }
}

/// Returns a reloader that rereads the configuration on SIGHUP and applies a changed log level.
fn config_reloader(path: Option<PathBuf>, config: ServerConfig, log: LogHandle) -> ConfigReloader {
    let mut level = config.log.level;
    let read = move || ServerConfig::load(path.as_deref(), std::env::vars_os()).map(|loaded| loaded.config);
    let mut reloads = ConfigReloader::new(config, read);
    reloads.subscribe("log level", &["log.level"], move |config| {
        let new_level = config.log.level;
        if new_level == level {
            return Ok(None);
        }
        log.set_level(new_level.as_str())?;
        let old = std::mem::replace(&mut level, new_level);
        Ok(Some(format!("{} instead of {}", new_level.as_str(), old.as_str())))
    });
    reloads
}
