//! `quorate cluster can-stop`: runs the stop check for some members.

use anyhow::Context as _;
use clap::Args;
use quorate_report::findings::{Observation, Placement, stop_obstacles};
use serde_json::json;

use super::admin::MemberArgs;
use super::label::matches_name;
use crate::connection::{Connector, block_on};
use crate::exit_code::{CommandOutcome, UsageError};
use crate::output;
use crate::status::query_cluster;

/// Check whether nodes can be stopped together without costing a quorum.
///
/// Each of their partitions must keep the default read and write quorums and a majority, also among the owners to which
/// it is moving. Owners do not count if they are down, cut off, unverified, catching up, full or have corrupt data. For
/// a node that is already down, the result says whether the cluster can do without its disk.
///
/// Nothing is changed or reserved, and any certificate suffices. The exit code is 0 if the nodes can be stopped, 1 if
/// they cannot or that is unknown, and 2 if one is not a member.
#[derive(Debug, Args)]
pub(crate) struct CanStopArgs {
    /// Names or IDs of the members.
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    member: MemberArgs,
}

/// Runs `quorate cluster can-stop`.
pub(super) fn run(args: &CanStopArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let options = args.member.resolve_any_role(connector)?;
    let survey = block_on(async { Ok(query_cluster(&options, options.timeouts.request).await) })?;
    let (view, layout) = survey.ring.as_ref().context("cannot reach any member; `quorate status` says why")?;
    let mut stopping = Vec::new();
    for name in &args.nodes {
        let member = view.roster.members().iter().find(|member| matches_name(member, name));
        let unknown = || UsageError(format!("{name} is not a member; `quorate status` lists the members"));
        stopping.push(member.ok_or_else(unknown)?.id);
    }
    let cluster = Some((&view.roster, Placement::of_reply(view, layout)));
    let obstacles =
        stop_obstacles(&Observation { cluster, ..Observation::new(&survey.rows, &survey.reports) }, &stopping);
    let names = args.nodes.join(", ");
    if args.json {
        output::print_json(&json!({ "can_stop": obstacles.is_empty(), "reasons": obstacles }))?;
    } else if obstacles.is_empty() {
        output::print(format!("{names} can be stopped\n").as_bytes())?;
    } else {
        let reasons = obstacles.join("\n  ");
        let runbook = "src/docs/operate/runbook.md#stopping-nodes";
        output::print(format!("do not stop {names}:\n  {reasons}\nsee {runbook}\n").as_bytes())?;
    }
    Ok(if obstacles.is_empty() { CommandOutcome::Success } else { CommandOutcome::Failed })
}
