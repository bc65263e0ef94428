//! `quorate server`: one node, as systemd runs it.

use std::io::Write;
use std::path::PathBuf;

use anyhow::Context;
use clap::Args;
use quorate_config::ServerConfig;
use quorate_config::server::Loaded;
use quorate_server::node::reload::Reloads;
use quorate_server::node::startup_phase::Phases;
use quorate_server::node::{Node, NodeOptions};

use super::log::{self, Log};

/// Runs one node until SIGTERM or Ctrl-C.
#[derive(Debug, Args)]
pub(crate) struct ServerArgs {
    /// The node's configuration, TOML.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Let this node's answers count although it may have lost acknowledged writes (after a power loss without `sync`
    /// durability, or on a new disk). The other nodes' copies are not touched.
    #[arg(long)]
    accept_loss: bool,
}

/// Carries the command out.
pub(crate) fn run(args: &ServerArgs) -> anyhow::Result<()> {
    let Loaded { config, overridden, ignored } = ServerConfig::load(&args.config, std::env::vars_os())?;
    let log = log::start(Some(&config.name), config.log.level.as_str(), config.log.format);
    if !overridden.is_empty() {
        tracing::info!(variables = overridden.join(", "), "the environment overrides the configuration");
    }
    if !ignored.is_empty() {
        tracing::warn!(variables = ignored.join(", "), "these environment variables mean nothing here");
    }
    let (name, listen, http) = (config.name.clone(), config.listen, config.http.listen);
    quorate_storage::keep_files_private();
    let reloads = reloads(args.config.clone(), config.clone(), log);
    let (accept_loss, phases) = (args.accept_loss, Phases::default());
    let options = NodeOptions { config, open_http: false, accept_loss, phases, nodes: 1, commit: crate::COMMIT };
    let ready = |node: &Node| {
        let state =
            if node.is_member() { "member" } else { "waits for `quorate cluster create` with an admin certificate" };
        say(&format!("{name} ({}) listens on {listen}/udp, http on {http}: {state}", node.id()));
    };
    quorate_server::node::run::run(options, reloads, ready)
        .with_context(|| format!("node of {}", args.config.display()))?;
    say("stopped");
    Ok(())
}

/// A line for whoever reads the terminal or the journal; nobody doing so is no error.
fn say(line: &str) {
    let mut out = std::io::stdout().lock();
    if writeln!(out, "{line}").and_then(|()| out.flush()).is_err() {
        tracing::debug!("nobody reads standard output");
    }
}

/// What SIGHUP takes: the level of the log.
fn reloads(path: PathBuf, config: ServerConfig, log: Log) -> Reloads {
    let mut level = config.log.level;
    let read = move || ServerConfig::load(&path, std::env::vars_os()).map(|loaded| loaded.config);
    let mut reloads = Reloads::new(config, read);
    reloads.subscribe("log level", &["log.level"], move |config| {
        let wanted = config.log.level;
        if wanted == level {
            return Ok(None);
        }
        log.set_level(wanted.as_str())?;
        let old = std::mem::replace(&mut level, wanted);
        Ok(Some(format!("{} instead of {}", wanted.as_str(), old.as_str())))
    });
    reloads
}
