//! `quorate cluster enable-formats`: raises the cluster to the highest format level of this build.
//!
//! ```text
//!   check all members -> prepare all -> confirm all -> enable all
//! ```
//!
//! Each member is reached over one session throughout, so all of its replies come from one process. The confirmation
//! thus proves that no member was added, rolled back or restored before the last one was prepared. From then on, the
//! members themselves refuse such a node (see [`quorate_protocol::formats`]).

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use futures_util::future::join_all;
use quorate_client::AdminClient;
use quorate_pki::Credentials;
use quorate_protocol::access::{AccessLevel, AccessPolicy, GrantIndex, Principal, Resource};
use quorate_protocol::formats::{FormatLevel, FormatPhase};
use quorate_protocol::ring::{ClusterMetadata, Member};
use quorate_protocol::settings::Consequence;
use quorate_protocol::types::{HostPort, plural};
use serde::Serialize;

use super::admin::{MemberArgs, dial_any};
use super::settings::{Assignment, ConsequenceArgs, InitialSettings, ensure_tables_stay_writable};
use crate::connection::{Connector, block_on};
use crate::exit_code::{CommandOutcome, UnknownOutcome, is_unknown_outcome};
use crate::output;

const LEVEL: FormatLevel = FormatLevel::LATEST;

/// Enable the formats of this release, after every node has been upgraded.
///
/// Features with new formats are refused until then. This cannot be undone: nodes of the previous release can no longer
/// open the data directories or join the cluster, and its clients can no longer scan all tables, as backups do.
/// The command names the principals whose backups need a grant on `dynamodb:*` once a DynamoDB table exists.
///
/// Nothing is changed unless every member is running and upgraded. Requests are not interrupted. The command is safe to
/// repeat, and completes an interrupted run.
#[derive(Debug, Args)]
pub(super) struct EnableFormatsArgs {
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Cluster setting to store if the cluster has no value for it, as for `quorate cluster set`. May be repeated.
    #[arg(long = "set", value_name = "NAME=VALUE")]
    settings: Vec<Assignment>,
    #[command(flatten)]
    consequences: ConsequenceArgs,
    #[command(flatten)]
    member: MemberArgs,
}

/// The result of the command.
#[derive(Debug, Serialize)]
struct Summary {
    format_level: FormatLevel,
    /// Whether any member had not enabled the level yet.
    changed: bool,
    members: Vec<String>,
    /// The principals that can make backups only while there is no DynamoDB table.
    need_dynamodb_grant: Vec<Principal>,
}

/// Runs `quorate cluster enable-formats`.
pub(super) fn run(args: EnableFormatsArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    ensure_tables_stay_writable(&args.settings, &args.member, connector)?;
    let (nodes, credentials, timeout) = args.member.resolve(connector)?;
    let summary = block_on(enable(&nodes, &credentials, timeout, &args.settings, &args.consequences.allowed()))?;
    if args.json {
        output::print_json(&serde_json::json!(summary))?;
    } else {
        let verb = if summary.changed { "is now" } else { "was already" };
        let members = plural(summary.members.len(), "member");
        output::print(format!("format level {LEVEL} {verb} enabled on {members}\n").as_bytes())?;
        if summary.changed {
            output::print_stderr(
                "note: healing begins now: the copies of a node that is down for heal_after (15m by default) are \
                 rebuilt on the others; `quorate cluster set heal_after=never` turns that off",
            );
        }
        for principal in &summary.need_dynamodb_grant {
            output::print_stderr(&format!(
                "note: once a DynamoDB table exists, backups and exports of all tables by {principal} fail until you \
                 run: quorate access grant '{principal}' read 'dynamodb:*'"
            ));
        }
    }
    Ok(CommandOutcome::Success)
}

/// Returns the principals that may scan all tables, except those of the DynamoDB API.
fn lacking_dynamodb_grant(policy: &AccessPolicy) -> Vec<Principal> {
    let index = GrantIndex::new(policy);
    let may_read = |principal: &Principal, resource| index.allowed(principal.as_str(), resource, AccessLevel::Read);
    let principals: BTreeSet<_> = policy.grants().map(|(principal, ..)| principal).collect();
    let is_lacking = |it: &&Principal| may_read(it, Resource::Everything) && !may_read(it, Resource::ALL_DYNAMODB);
    principals.into_iter().filter(is_lacking).cloned().collect()
}

async fn enable(
    nodes: &[HostPort],
    credentials: &Credentials,
    timeout: Duration,
    given: &[Assignment],
    allowed: &[Consequence],
) -> anyhow::Result<Summary> {
    let first = dial_any(nodes, credentials, timeout).await?;
    let cluster = first.metadata().await?;
    first.close().await;
    cluster.formats().check_runnable()?;
    let mut members: Vec<_> = cluster.registry().members().collect();
    members.sort_by_key(|member| &member.name);

    let checks = members.iter().map(async |member| {
        let session = AdminClient::connect_member(credentials, member, timeout).await?;
        session.check_supported(LEVEL)?;
        let level = check_members(&session, &cluster).await?.formats().enabled();
        Ok((session, level))
    });
    let refusal = || format!("cannot enable format level {LEVEL}; nothing was changed");
    let checked = require_all(&members, join_all(checks).await).with_context(refusal)?;
    let changed = checked.iter().any(|(_, level)| *level < LEVEL);
    let sessions: Vec<_> = checked.into_iter().map(|(session, _)| session).collect();
    let settings = InitialSettings::for_upgrade(&cluster, given, allowed).with_context(refusal)?;
    if changed {
        raise(&members, &sessions, &cluster).await.with_context(|| {
            format!("enabling format level {LEVEL} was interrupted; do not roll back a node, and run the command again")
        })?;
    }
    let stored = settings.store(&sessions.iter().collect::<Vec<_>>()).await?;
    output::write_stderr(&stored)?;
    join_all(sessions.into_iter().map(AdminClient::close)).await;
    let members = members.iter().map(|member| member.name.clone()).collect();
    Ok(Summary { format_level: LEVEL, changed, members, need_dynamodb_grant: lacking_dynamodb_grant(cluster.access()) })
}

async fn raise(members: &[&Member], sessions: &[AdminClient], cluster: &ClusterMetadata) -> anyhow::Result<()> {
    let send =
        |phase| join_all(sessions.iter().map(move |session| async move { Ok(session.enable_formats(phase).await?) }));
    require_all(members, send(FormatPhase::Prepare(LEVEL)).await)?;
    require_all(members, join_all(sessions.iter().map(|session| check_members(session, cluster))).await)?;
    require_all(members, send(FormatPhase::Enable(LEVEL)).await).map(drop)
}

/// Returns a node's metadata. Fails if the node knows of a member that `cluster` lacks, and that is thus unchecked.
async fn check_members(session: &AdminClient, cluster: &ClusterMetadata) -> anyhow::Result<ClusterMetadata> {
    let theirs = session.metadata().await?;
    ensure!(
        theirs.layout().parameters().is_same_ring(cluster.layout().parameters()),
        "the node belongs to another cluster"
    );
    let ours = cluster.registry();
    for Member { id, name, .. } in theirs.registry().members() {
        let is_checked = ours.member(*id).is_some() && ours.removal(*id).is_none();
        ensure!(is_checked, "{name} is being added or removed; retry when all members know of the change");
    }
    Ok(theirs)
}

/// Returns the result of each member, or an error that names every member that failed.
fn require_all<T>(members: &[&Member], results: Vec<anyhow::Result<T>>) -> anyhow::Result<Vec<T>> {
    let failures: Vec<_> = std::iter::zip(members, &results)
        .filter_map(|(member, result)| Some(format!("{}: {}", member.name, output::error_text(result.as_ref().err()?))))
        .collect();
    if results.iter().any(|result| result.as_ref().is_err_and(is_unknown_outcome)) {
        return Err(UnknownOutcome(format!("not every member has confirmed:\n  {}", failures.join("\n  "))).into());
    }
    ensure!(failures.is_empty(), "every member must be running and upgraded:\n  {}", failures.join("\n  "));
    results.into_iter().collect()
}
