//! `quorate config`: writes the files for a cluster's hosts, prints the configuration reference and validates
//! configuration files.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use clap::Subcommand;
use quorate_config::ServerConfig;
use quorate_config::server::LoadedConfig;
use quorate_pki::{CertTime, Credentials, Role};
use quorate_protocol::types::plural;

use super::output;

mod extra_hosts;
mod init;

/// Create or check node configurations, or print the reference.
#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    Init(init::InitArgs),
    /// Print a configuration with the description, limits and default of every field.
    Reference,
    /// Check a configuration file without starting the node.
    ///
    /// Environment variables apply as they do for the server: `QUORATE_SHARDS` overrides `shards`. So do those in the
    /// file that the systemd units read: quorate.env for quorate.toml, or NAME.env for NAME.toml. An error shows the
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
pub(crate) fn run(command: ConfigCommand) -> anyhow::Result<()> {
    match command {
        ConfigCommand::Init(args) => output::print(args.run(Path::new(""), CertTime::now())?.as_bytes()),
        ConfigCommand::Reference => output::print(ServerConfig::reference().as_bytes()),
        ConfigCommand::Check { file, tls, show } => {
            let env_file = file.as_ref().map(|file| file.with_extension("env")).filter(|path| path.exists());
            let mut variables: BTreeMap<_, _> = std::env::vars_os().collect();
            let mut source = source_name(file.as_deref());
            if let Some(path) = &env_file {
                let text = fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
                variables.extend(parse_env_file(&text).with_context(|| format!("invalid {}", path.display()))?);
                write!(source, " with {}", path.display())?;
            }
            let loaded = ServerConfig::load(file.as_deref(), variables)?;
            let plan = loaded.config.memory_plan();
            if let Some(warning) = plan.warning() {
                output::print_stderr(&format!("warning: {warning}"));
            }
            let identity = if tls { Some(describe_identity(&loaded.config)?) } else { None };
            let mut report = summary(&loaded, identity.as_deref());
            if show {
                for (field, value) in quorate_server::node::with_thread_caps(&loaded.config)?.effective() {
                    writeln!(report, "{field} = {value}")?;
                }
                for line in plan.to_string().lines() {
                    writeln!(report, "# {line}")?;
                }
            }
            output::print(format!("{source} is valid\n{report}").as_bytes())
        }
    }
}

/// Parses the assignments of a systemd `EnvironmentFile`. Escapes and continued lines are refused.
fn parse_env_file(text: &str) -> anyhow::Result<Vec<(OsString, OsString)>> {
    let lines = (1..).zip(text.lines().map(str::trim)).filter(|(_, line)| !line.starts_with(['#', ';']));
    let parse = |(number, line): (u32, &str)| {
        ensure!(!line.starts_with('\u{feff}'), "systemd may misread line {number}; remove its byte order mark");
        let (name, value) = line.split_once('=').with_context(|| format!("line {number} is not NAME=VALUE"))?;
        ensure!(!name.trim().contains(' '), "systemd ignores line {number}; write NAME=VALUE, without `export`");
        let value = value.trim();
        let value =
            ['"', '\''].iter().find_map(|quote| value.strip_prefix(*quote)?.strip_suffix(*quote)).unwrap_or(value);
        ensure!(
            !value.contains(['\\', '"', '\'']),
            "line {number} has escapes or inner quotes, which cannot be checked"
        );
        Ok((name.trim().into(), value.into()))
    };
    lines.filter(|(_, line)| !line.is_empty()).map(parse).collect()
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
