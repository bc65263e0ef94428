//! `quorate cert`: issues, renews, shows and revokes the TLS certificates of a cluster.

mod files;
mod init;
mod lifetime;
mod renew;
mod show;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use clap::{Args, Subcommand};
pub(super) use files::copy;
use files::{load_ca, write_leaf};
pub(super) use init::{WantedCertificate, create_missing, hosts_for_node};
use lifetime::ValidityArgs;
use quorate_pki::authority::{
    AUTHORITY_LIFETIME, Authority, CERTIFICATE_FILE, KEY_FILE, LEAF_LIFETIME, parse_host, random_cluster, random_node,
};
use quorate_pki::{CertTime, Role};
use quorate_protocol::types::{ClusterId, NodeId};
pub(super) use renew::add_hosts;

/// Manage the cluster's CA and TLS certificates.
#[derive(Debug, Args)]
pub(crate) struct CertArgs {
    /// Directory for the CA and the issued certificates; created if missing.
    #[arg(long, global = true, default_value = "./certs", value_name = "DIR")]
    dir: PathBuf,

    #[command(subcommand)]
    command: CertCommand,
}

/// The subcommands of `quorate cert`.
#[derive(Debug, Subcommand)]
enum CertCommand {
    Init(init::InitArgs),
    /// Create a certificate authority (CA): the public ca.crt and the secret ca.key.
    Ca {
        /// Cluster ID, 32 hexadecimal digits. Pass the existing ID when replacing a CA. Default: random.
        #[arg(long, value_name = "ID")]
        cluster: Option<ClusterId>,
        #[command(flatten)]
        options: IssueArgs,
    },
    /// Issue a certificate for a node.
    Node {
        /// Base name of the certificate and key files, such as n1.
        name: String,
        /// Node ID, 32 hexadecimal digits. Default: random or, with --force, the ID in the existing certificate.
        #[arg(long, value_name = "HEX")]
        id: Option<NodeId>,
        /// DNS name or IP address at which HTTPS clients reach the node; may be repeated. Connections within the
        /// cluster do not check it. For virtual-hosted S3 requests, also pass '*.DOMAIN'.
        #[arg(long = "host", value_name = "HOST", value_parser = parse_host)]
        hosts: Vec<String>,
        #[command(flatten)]
        options: IssueArgs,
    },
    /// Issue a certificate for an application that reads and writes items.
    Client {
        /// Client name, also used for the certificate and key files.
        name: String,
        #[command(flatten)]
        options: IssueArgs,
    },
    /// Issue a certificate for a cluster administrator.
    Admin {
        /// Administrator name, also used for the certificate and key files.
        name: String,
        #[command(flatten)]
        options: IssueArgs,
    },
    /// Replace a certificate with one that has the same identity and a new key.
    Renew {
        /// Base name of the certificate and key files.
        name: String,
        /// Certificate from which to copy the identity and hosts. Default: NAME.crt in --dir.
        #[arg(long, value_name = "FILE")]
        from: Option<PathBuf>,
        #[command(flatten)]
        lifetime: ValidityArgs,
    },
    /// Copy one certificate, its key, ca.crt and any ca.crl to another directory, replacing earlier copies.
    Copy {
        /// Base name of the certificate and key files.
        name: String,
        /// Directory for the copies; created if missing.
        #[arg(value_name = "DIR")]
        target: PathBuf,
    },
    /// Show the identity, issuer and expiry of certificates.
    Show {
        /// Certificates or revocation lists. Default: all in --dir.
        files: Vec<PathBuf>,
        /// Fail if any of the files expires within this time, such as 30d.
        #[arg(long, value_name = "DURATION", value_parser = quorate_config::parse_duration)]
        within: Option<Duration>,
    },
    /// Revoke a certificate and the earlier ones of its identity in the revocation list, ca.crl.
    ///
    /// This works offline. `quorate access cert revoke` needs no file on the nodes.
    Revoke {
        /// Certificate file to revoke.
        file: PathBuf,
    },
}

/// The arguments for issuing a certificate: its validity and whether to overwrite files.
#[derive(Debug, Args)]
struct IssueArgs {
    #[command(flatten)]
    lifetime: ValidityArgs,
    /// Overwrite existing files.
    #[arg(long)]
    force: bool,
}

/// Runs `quorate cert` and prints its report.
///
/// # Errors
/// Fails without changing any file if the CA rejects the operation.
pub(crate) fn run(args: CertArgs) -> anyhow::Result<()> {
    let report = execute(args, CertTime::now())?;
    match super::output::print(report.as_bytes()) {
        // The files are written, so a closed pipe (`quorate cert ... | head -1`) is not a failure.
        Err(error) if super::exit_code::is_broken_pipe(&error) => Ok(()),
        written => written.context("the files were written, but printing the report failed"),
    }
}

/// Executes a `cert` subcommand and returns a human-readable report.
fn execute(args: CertArgs, now: CertTime) -> anyhow::Result<String> {
    let dir = args.dir;
    match args.command {
        CertCommand::Init(args) => args.run(&dir, now),
        CertCommand::Ca { cluster, options } => create_ca(&dir, cluster, &options, now),
        CertCommand::Node { name, id, hosts, options } => {
            let existing = if options.force { renew::existing_node_id(&dir, &name)? } else { None };
            let id = id.or(existing).map_or_else(random_node, Ok)?;
            let files = format!("{name}.crt, {name}.key and {CERTIFICATE_FILE}");
            let next = format!(
                "copy {files} to the node and set their paths under [tls] in its quorate.toml\n      to renew \
                 later: quorate cert renew {name}{}",
                dir_option(&dir),
            );
            let authority = load_ca(&dir)?;
            let lifetime = options.lifetime.duration_or(LEAF_LIFETIME);
            let leaf = authority.issue_for_hosts(&name, Role::Node(id), &hosts, lifetime, now)?;
            write_leaf(&leaf, &dir, &name, options.force, &next)
        }
        CertCommand::Client { name, options } => {
            let lifetime = options.lifetime.duration_or(LEAF_LIFETIME);
            let leaf = load_ca(&dir)?.issue(&name, Role::client(&name)?, lifetime, now)?;
            write_leaf(&leaf, &dir, &name, options.force, &profile_instructions(&name))
        }
        CertCommand::Admin { name, options } => {
            let lifetime = options.lifetime.duration_or(LEAF_LIFETIME);
            let leaf = load_ca(&dir)?.issue(&name, Role::admin(&name)?, lifetime, now)?;
            write_leaf(&leaf, &dir, &name, options.force, &profile_instructions(&name))
        }
        CertCommand::Renew { name, from, lifetime } => renew::renew(&dir, &name, from, &lifetime, now),
        CertCommand::Copy { name, target } => copy(&dir, &name, &target, &name, now),
        CertCommand::Show { files, within } => show::show(&dir, files, within, now),
        CertCommand::Revoke { file } => renew::revoke(&dir, &file, now),
    }
}

fn create_ca(dir: &Path, cluster: Option<ClusterId>, options: &IssueArgs, now: CertTime) -> anyhow::Result<String> {
    let cluster = cluster.map_or_else(random_cluster, Ok)?;
    let authority = Authority::generate(cluster, options.lifetime.duration_or(AUTHORITY_LIFETIME), now)?;
    match options.force {
        true => authority.replace(dir)?,
        false => authority.write(dir)?,
    }
    Ok(format!(
        "created the CA of cluster {cluster}\n\x20 certificate  {}  (copy to every node and client)\n\x20 \
         key          {}  (can issue any identity: back it up and keep it off the nodes)\n\x20 valid until  \
         {}\nnext: quorate cert node n1{}\n",
        dir.join(CERTIFICATE_FILE).display(),
        dir.join(KEY_FILE).display(),
        authority.validity().not_after,
        dir_option(dir),
    ))
}

fn profile_instructions(name: &str) -> String {
    format!("list {name}.crt, {name}.key and {CERTIFICATE_FILE} in a client.toml, and pass that file as --profile")
}

/// Returns the `--dir` option for a suggested command, or an empty string for the default directory.
fn dir_option(dir: &Path) -> String {
    if dir == Path::new("./certs") { String::new() } else { format!(" --dir {}", dir.display()) }
}

#[cfg(test)]
mod tests;
