//! `quorate cluster enable-formats`: raises the cluster to the highest format level of this build.
//!
//! ```text
//!   check all members -> prepare all -> confirm all -> enable all
//! ```
//!
//! Each member is reached over one session throughout, so all of its replies come from one process. The confirmation
//! thus proves that no member was added, rolled back or restored before the last one was prepared. From then on, the
//! members themselves refuse such a node (see [`quorate_protocol::formats`]).

use anyhow::{Context as _, ensure};
use clap::Args;
use futures_util::future::join_all;
use quorate_client::{AdminClient, ClientOptions};
use quorate_protocol::formats::{FormatLevel, FormatPhase};
use quorate_protocol::ring::{ClusterMetadata, Member};
use quorate_protocol::types::plural;
use serde::Serialize;

use super::admin::MemberArgs;
use super::members::{ALL_MEMBERS_REMEDY, Members};
use crate::build_info;
use crate::connection::{Connector, block_on};
use crate::exit_code::{CommandOutcome, UnknownOutcome, is_unknown_outcome};
use crate::output;

/// Enable the formats of this release, after every node has been upgraded.
///
/// Features with new formats are refused until then. This cannot be undone: nodes of the previous release can no longer
/// open the data directories or join the cluster.
///
/// Nothing is changed unless every member is running and upgraded. Requests are not interrupted. The command is safe to
/// repeat, and completes an interrupted run.
#[derive(Debug, Args)]
pub(crate) struct EnableFormatsArgs {
    /// Print JSON.
    #[arg(long)]
    json: bool,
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
}

/// Runs `quorate cluster enable-formats`.
pub(super) fn run(args: &EnableFormatsArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let options = args.member.resolve(connector)?;
    let level = build_info::format_level();
    let summary = block_on(enable(level, &options))?;
    if args.json {
        output::print_json(&serde_json::json!(summary))?;
    } else {
        let verb = if summary.changed { "is now" } else { "was already" };
        let members = plural(summary.members.len(), "member");
        output::print(format!("format level {level} {verb} enabled on {members}\n").as_bytes())?;
    }
    Ok(CommandOutcome::Success)
}

async fn enable(level: FormatLevel, options: &ClientOptions) -> anyhow::Result<Summary> {
    let (all, first) = Members::discover(options).await?;
    let cluster = &all.metadata;
    first.close().await;
    // Such a node returns like one with a restored disk: it is refused until it is upgraded, and gossip prepares it.
    let is_gone = |node| cluster.layout().is_written_off(node) && all.out.absent().contains(&node);
    let mut members: Vec<_> = cluster.registry().members().filter(|member| !is_gone(member.id)).collect();
    members.sort_by_key(|member| &member.name);

    let checks = members.iter().map(async |member| {
        let session = all.connect_for_change(member).await?;
        session.check_supported(level)?;
        let enabled = check_members(&session, cluster).await?.formats().enabled();
        Ok((session, enabled))
    });
    let refusal = || format!("cannot enable format level {level}; nothing was changed");
    let checked = require_all(&members, join_all(checks).await).with_context(refusal)?;
    ensure!(
        checked.iter().any(|(session, _)| session.hello().supported_level() == level),
        "all members support a later format level than {level}; nothing was changed; upgrade this command"
    );
    let changed = checked.iter().any(|(_, enabled)| *enabled < level);
    let sessions: Vec<_> = checked.into_iter().map(|(session, _)| session).collect();
    if changed {
        raise(level, &members, &sessions, cluster).await.with_context(|| {
            format!("enabling format level {level} was interrupted; do not roll back a node, and run the command again")
        })?;
    }
    join_all(sessions.into_iter().map(AdminClient::close)).await;
    let members = members.iter().map(|member| member.name.clone()).collect();
    Ok(Summary { format_level: level, changed, members })
}

async fn raise(
    level: FormatLevel,
    members: &[&Member],
    sessions: &[AdminClient],
    cluster: &ClusterMetadata,
) -> anyhow::Result<()> {
    let send =
        |phase| join_all(sessions.iter().map(move |session| async move { Ok(session.enable_formats(phase).await?) }));
    require_all(members, send(FormatPhase::Prepare(level)).await)?;
    require_all(members, join_all(sessions.iter().map(|session| check_members(session, cluster))).await)?;
    require_all(members, send(FormatPhase::Enable(level)).await).map(drop)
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
    ensure!(
        failures.is_empty(),
        "every member must be running and upgraded:\n  {}\n{ALL_MEMBERS_REMEDY}",
        failures.join("\n  ")
    );
    results.into_iter().collect()
}
