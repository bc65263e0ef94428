//! `quorate config`: writes the files for a cluster's hosts, prints the configuration reference and validates
//! configuration files.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use quorate_config::ServerConfig;
use quorate_config::server::LoadedConfig;
use quorate_pki::{CertTime, Credentials, Role};
use quorate_protocol::types::plural;

use super::output;

mod init;

/// Create or check node configurations, or print the reference.
#[derive(Debug, Args)]
pub(crate) struct ConfigArgs {
    #[command(subcommand)]
    command: ConfigCommand,
}

/// The subcommands of `quorate config`.
#[derive(Debug, Subcommand)]
enum ConfigCommand {
    Init(init::InitArgs),
    /// Print a configuration with the description, limits and default of every field.
    Reference,
    /// Check a configuration file without starting the node.
    ///
    /// Environment variables apply as they do for the server: `QUORATE_SHARDS` overrides `shards`. An error shows the
    /// file, line, field, limit and closest valid name, and the exit code is 1.
    Check {
        /// Configuration file, in TOML. If it is omitted, all settings come from the environment.
        #[arg(value_name = "FILE")]
        file: Option<PathBuf>,
        /// Also load the certificate, key and CA, as the server does at startup.
        #[arg(long)]
        tls: bool,
        /// Also print the effective value of every field, and the memory plan.
        #[arg(long)]
        show: bool,
    },
}

/// Runs `quorate config`.
///
/// # Errors
/// Returns the first error in the configuration.
pub(crate) fn run(args: ConfigArgs) -> anyhow::Result<()> {
    match args.command {
        ConfigCommand::Init(args) => output::print(args.run(Path::new(""), CertTime::now())?.as_bytes()),
        ConfigCommand::Reference => output::print(ServerConfig::reference().as_bytes()),
        ConfigCommand::Check { file, tls, show } => {
            let loaded = ServerConfig::load(file.as_deref(), std::env::vars_os())?;
            let plan = loaded.config.memory_plan();
            for warning in loaded.config.warnings().into_iter().chain(plan.warning()) {
                output::print_stderr(&format!("warning: {warning}"));
            }
            let identity = if tls { Some(describe_identity(&loaded.config)?) } else { None };
            let mut report = summary(&loaded, identity.as_deref());
            if show {
                for (field, value) in loaded.config.effective() {
                    writeln!(report, "{field} = {value}")?;
                }
                for line in plan.to_string().lines() {
                    writeln!(report, "# {line}")?;
                }
            }
            output::print(format!("{} is valid\n{report}", source_name(file.as_deref())).as_bytes())
        }
    }
}

/// Names the source of a node's configuration for use in a message.
pub(super) fn source_name(file: Option<&Path>) -> String {
    file.map_or_else(|| "the environment".to_owned(), |file| file.display().to_string())
}

fn summary(loaded: &LoadedConfig, identity: Option<&str>) -> String {
    let LoadedConfig { config, overridden } = loaded;
    let last = config.listen.port() + config.shard_count();
    let mut lines = vec![format!(
        "  node {}, data in {}, ports {} to {last}/udp on {}, http on {}",
        config.name,
        config.data_dir.display(),
        config.listen.port(),
        config.listen.ip(),
        config.http.listen
    )];
    if config.shards.is_none() {
        let shards = plural(config.shard_count(), "shard");
        lines.push(format!("  a new node would have {shards} here; an existing node keeps its count and ports"));
    }
    lines.extend(identity.map(|identity| format!("  {identity}")));
    if !overridden.is_empty() {
        lines.push(format!("  overridden by {}", overridden.join(", ")));
    }
    lines.join("\n") + "\n"
}

/// Validates the configured certificate, key and CA, and describes the node that they identify.
fn describe_identity(config: &ServerConfig) -> anyhow::Result<String> {
    let credentials = Credentials::load_at(&config.tls, CertTime::now()).context("[tls]")?;
    let role = &credentials.identity().role;
    if !matches!(role, Role::Node(_)) {
        bail!(
            "[tls]: {} is the certificate of {role}, not of a node; issue one with `quorate cert node`",
            config.tls.certificate.display()
        );
    }
    Ok(format!("certificate of {role} in cluster {}", credentials.cluster()))
}
