//! `quorate cert`: makes, renews, shows and revokes the certificates of a cluster.

mod files;
mod lifetime;
mod renew;
mod show;

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use clap::{Args, Subcommand};
use files::{load_authority, write_leaf};
use lifetime::ValidityArgs;
use quorate_pki::authority::{
    AUTHORITY_LIFETIME, Authority, CERTIFICATE_FILE, KEY_FILE, LEAF_LIFETIME, random_cluster, random_node,
};
use quorate_pki::{CertTime, Role};
use quorate_protocol::types::{ClusterId, NodeId};

/// Make the cluster's authority, and certificates for nodes, clients and administrators.
#[derive(Debug, Args)]
pub(crate) struct CertArgs {
    /// Directory of the authority and of what it issues; created when missing.
    #[arg(long, global = true, default_value = "./certs", value_name = "DIR")]
    dir: PathBuf,

    #[command(subcommand)]
    command: CertCommand,
}

#[derive(Debug, Subcommand)]
enum CertCommand {
    /// Make an authority: ca.crt for everyone, ca.key for nobody but you.
    Ca {
        /// Id of the cluster, 32 hexadecimal digits; random when not given. Give it when replacing an authority.
        #[arg(long, value_name = "ID")]
        cluster: Option<ClusterId>,
        #[command(flatten)]
        options: IssueArgs,
    },
    /// Issue a certificate for a node.
    Node {
        /// Label of the files, such as n1.
        name: String,
        /// Id of the node, 32 hexadecimal digits; random when not given, with --force that of the certificate there.
        #[arg(long, value_name = "HEX")]
        id: Option<NodeId>,
        /// A DNS name or IP address under which programs reach the node's HTTP door over TLS; may be repeated. The
        /// cluster itself does not look at it.
        #[arg(long = "host", value_name = "HOST")]
        hosts: Vec<String>,
        #[command(flatten)]
        options: IssueArgs,
    },
    /// Issue a certificate for a program that reads and writes items.
    Client {
        /// Name of the client, and of the files.
        name: String,
        #[command(flatten)]
        options: IssueArgs,
    },
    /// Issue a certificate for a person who changes the cluster.
    Admin {
        /// Name of the administrator, and of the files.
        name: String,
        #[command(flatten)]
        options: IssueArgs,
    },
    /// Issue a certificate of the same identity again, with a new key, in place of the one that is there.
    Renew {
        /// Name of the files.
        name: String,
        /// The certificate to take identity and hosts from; NAME.crt in the directory when not given.
        #[arg(long, value_name = "FILE")]
        from: Option<PathBuf>,
        #[command(flatten)]
        lifetime: ValidityArgs,
    },
    /// Show who certificates are of, who issued them and how long they last.
    Show {
        /// Certificates or revocation lists; all in the directory when not given.
        files: Vec<PathBuf>,
        /// Fail when one of them ends within this time, as in 30d.
        #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
        within: Option<Duration>,
    },
    /// Take a certificate back: put it on the authority's list, ca.crl.
    Revoke {
        /// The certificate.
        file: PathBuf,
    },
}

#[derive(Debug, Args)]
struct IssueArgs {
    #[command(flatten)]
    lifetime: ValidityArgs,
    /// Replace files that are there.
    #[arg(long)]
    force: bool,
}

/// Runs the subcommand and prints what it made.
///
/// # Errors
/// Whatever the authority refuses; no file was changed then.
pub(crate) fn run(args: CertArgs) -> anyhow::Result<()> {
    let report = execute(args, CertTime::now())?;
    match io::stdout().lock().write_all(report.as_bytes()) {
        // `quorate cert .. | head -1`: the reader has seen enough, and the files are made.
        Err(e) if e.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        written => written.context("the files are made, but the report cannot be printed"),
    }
}

/// Makes the files; the report is for people.
fn execute(args: CertArgs, now: CertTime) -> anyhow::Result<String> {
    let dir = args.dir;
    match args.command {
        CertCommand::Ca { cluster, options } => create_authority(&dir, cluster, &options, now),
        CertCommand::Node { name, id, hosts, options } => {
            let existing = if options.force { renew::existing_node_id(&dir, &name)? } else { None };
            let id = id.or(existing).map_or_else(random_node, Ok)?;
            let files = format!("{name}.crt, {name}.key and {CERTIFICATE_FILE}");
            let next = format!(
                "bring {files} to the node and name them under [tls] in its quorate.toml\n      \
                 to renew later: quorate cert renew {name}{}",
                dir_option(&dir),
            );
            let authority = load_authority(&dir)?;
            let lifetime = options.lifetime.duration_or(LEAF_LIFETIME);
            let leaf = authority.issue_for_hosts(&name, Role::Node(id), &hosts, lifetime, now)?;
            write_leaf(&leaf, &dir, &name, options.force, &next)
        }
        CertCommand::Client { name, options } => {
            let lifetime = options.lifetime.duration_or(LEAF_LIFETIME);
            let leaf = load_authority(&dir)?.issue(&name, Role::client(&name)?, lifetime, now)?;
            write_leaf(&leaf, &dir, &name, options.force, &profile_instructions(&name))
        }
        CertCommand::Admin { name, options } => {
            let lifetime = options.lifetime.duration_or(LEAF_LIFETIME);
            let leaf = load_authority(&dir)?.issue(&name, Role::admin(&name)?, lifetime, now)?;
            write_leaf(&leaf, &dir, &name, options.force, &profile_instructions(&name))
        }
        CertCommand::Renew { name, from, lifetime } => renew::renew(&dir, &name, from, &lifetime, now),
        CertCommand::Show { files, within } => show::show(&dir, files, within, now),
        CertCommand::Revoke { file } => renew::revoke(&dir, &file, now),
    }
}

fn create_authority(
    dir: &Path,
    cluster: Option<ClusterId>,
    options: &IssueArgs,
    now: CertTime,
) -> anyhow::Result<String> {
    let cluster = cluster.map_or_else(random_cluster, Ok)?;
    let authority = Authority::generate(cluster, options.lifetime.duration_or(AUTHORITY_LIFETIME), now)?;
    match options.force {
        true => authority.replace(dir)?,
        false => authority.write(dir)?,
    }
    Ok(format!(
        "made the authority of cluster {cluster}\n\
         \x20 certificate  {}  (for every node and client)\n\
         \x20 key          {}  (makes any identity: keep it off the nodes, and keep a copy)\n\
         \x20 valid until  {}\n\
         next: quorate cert node n1{}\n",
        dir.join(CERTIFICATE_FILE).display(),
        dir.join(KEY_FILE).display(),
        authority.validity().not_after,
        dir_option(dir),
    ))
}

fn profile_instructions(name: &str) -> String {
    format!("name {name}.crt, {name}.key and {CERTIFICATE_FILE} in a client.toml, and pass it as --profile")
}

/// The option that repeats a directory other than the default.
fn dir_option(dir: &Path) -> String {
    if dir == Path::new("./certs") { String::new() } else { format!(" --dir {}", dir.display()) }
}

#[cfg(test)]
mod tests;
