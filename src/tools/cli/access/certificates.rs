//! `quorate access cert`: revokes certificates in the access policy, and lists the revocations.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context as _, ensure};
use clap::{Args, Subcommand};
use quorate_pki::time::{format_issue_time, to_issue_time};
use quorate_pki::{Identity, Issuance, Role, pem};
use quorate_protocol::access::{AccessPolicy, IssueTime};
use quorate_protocol::ring::MemberRegistry;
use quorate_protocol::types::ClusterId;
use serde_json::json;

use super::{print_rows, session};
use crate::cluster::MemberArgs;
use crate::connection::Connector;
use crate::exit_code::CommandOutcome;
use crate::output;

/// The subcommands of `quorate access cert`.
#[derive(Debug, Subcommand)]
pub(crate) enum CertCommand {
    /// Revoke all certificates that were issued to an identity until now, and close their connections.
    ///
    /// This cannot be undone, but certificates that are issued later are valid. The command refuses to revoke the
    /// certificate that it runs with. Exits with 5 if a member that is not out has not confirmed the revocation.
    Revoke(RevokeArgs),
    /// List the identities with revoked certificates, including removed nodes.
    List {
        /// Print one JSON line per entry.
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        member: MemberArgs,
    },
}

/// The arguments of `quorate access cert revoke`.
#[derive(Debug, Args)]
pub(crate) struct RevokeArgs {
    /// Identity, as client/NAME, admin/NAME, node/NAME or node/ID.
    identity: String,
    /// Revoke only the certificates that were issued before the one in this file, such as after a renewal.
    #[arg(long, value_name = "FILE")]
    keep: Option<PathBuf>,
    #[command(flatten)]
    member: MemberArgs,
}

pub(super) fn run(command: CertCommand, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    match command {
        CertCommand::Revoke(args) => revoke(args, connector),
        CertCommand::List { json, member } => list(json, &member, connector),
    }
}

fn revoke(RevokeArgs { identity, keep, member }: RevokeArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    session::run_in_cluster(&member, connector, async |session, cluster| {
        let identity = resolve(&identity, cluster, session.registry())?;
        let cutoff = match &keep {
            Some(file) => issue_time(file, &identity)?,
            // A slow clock on this machine must not spare the latest certificates.
            None => to_issue_time(session.member_time().await?.max(SystemTime::now())),
        };
        session.apply(&AccessPolicy::certificate_revocation(identity.to_string(), cutoff)).await?;
        let line =
            format!("revoked the certificates of {} issued before {}\n", identity.role, format_issue_time(cutoff));
        output::print(line.as_bytes())?;
        Ok(session::confirmed_outcome(session))
    })
}

/// Parses an identity, which may also be a whole SPIFFE URI as `quorate cert show` prints it.
fn resolve(text: &str, cluster: ClusterId, registry: &MemberRegistry) -> anyhow::Result<Identity> {
    let prefix = format!("spiffe://{cluster}/");
    let path = text.strip_prefix(&prefix).unwrap_or(text);
    let named: Vec<_> =
        registry.members().filter(|member| Some(member.name.as_str()) == path.strip_prefix("node/")).collect();
    if let [member] = named.as_slice() {
        return Ok(Identity { cluster, role: Role::Node(member.id) });
    }
    (prefix + path).parse().ok().with_context(|| {
        format!("invalid identity {text:?}; use client/NAME, admin/NAME, node/ID, or node/NAME for a member")
    })
}

fn issue_time(file: &Path, expected: &Identity) -> anyhow::Result<IssueTime> {
    let certificates = pem::read_certificates(file)?;
    let Issuance { identity, issued, .. } =
        Issuance::from_certificate(certificates.first().context("the file contains no certificate")?)?;
    ensure!(identity == *expected, "{} is a certificate of {identity}, not of {expected}", file.display());
    Ok(issued)
}

fn list(json: bool, member: &MemberArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let rows = session::run_in_cluster(member, connector, async |session, cluster| {
        let revoked = session.policy().revoked_certificates().iter().map(|(identity, cutoff)| {
            let before = format_issue_time(cutoff);
            json!({ "identity": identity, "reason": "revoked", "before": before })
        });
        let registry = session.registry();
        let removed = registry.all_members().filter(|member| registry.removal(member.id).is_some()).map(|member| {
            let identity = Identity { cluster, role: Role::Node(member.id) };
            json!({ "identity": identity.to_string(), "reason": "removed", "before": null })
        });
        Ok(revoked.chain(removed).collect::<Vec<_>>())
    })?;
    print_rows(&rows, &["IDENTITY", "REASON", "BEFORE"], json)
}
