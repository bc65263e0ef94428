//! `quorate cluster change`, `pause`, `resume` and `undo`: membership and layout changes.
//!
//! ```text
//!   arguments -> plan with a layout ID -> same arguments with --commit ID -> change is applied
//! ```
//!
//! The change is committed on an existing member before any joining node receives it, so no node ever stores an
//! uncommitted plan. Repeating the command completes an interrupted change, and succeeds if nothing is left to do.

use std::fmt::Write as _;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use futures_util::future::join_all;
use quorate_client::{AdminClient, ClientError, ClientOptions};
use quorate_pki::{Credentials, Role};
use quorate_protocol::ring::{ClusterMetadata, LayoutId};
use quorate_protocol::types::HostPort;
use quorate_protocol::wire::{NodeState, encode_control};
use quorate_report::findings::{Observation, Placement};
use quorate_report::member_status::MemberStatus;
use quorate_report::progress::settled_partitions;
use xxhash_rust::xxh3::xxh3_128;

use super::super::connection::{Connector, block_on};
use super::super::exit_code::CommandOutcome;
use super::super::output;
use super::admin::{MemberArgs, dial_any};
use super::desired::DesiredChange;
use super::diff::describe_latest_change;
use super::members::{Members, propagation_summary};
use super::name_value::NameValue;
use super::plan::{newly_dead, render_findings, render_plan};
use super::{data_loss, desired, reachability, settings};

/// Add, remove or reweight nodes, or change the replication factor, while the cluster is running.
///
/// Without --commit, prints the plan and changes nothing. After a commit, partitions move incrementally, and an old
/// replica is deleted only when the new owners have its data. Follow the rebalance with `quorate cluster progress`. The
/// command is safe to repeat. The exit code is 5 if a node has not answered, so that the outcome is unknown.
///
/// Nothing is changed unless the nodes can reach each other. Members that are down, out or being removed are not
/// checked, and --dead is checked only together with --add.
#[derive(Debug, Args)]
pub(crate) struct ChangeArgs {
    #[command(flatten)]
    desired: DesiredChange,
    /// Apply the plan if it still produces this layout ID.
    #[arg(long, value_name = "LAYOUT")]
    commit: Option<LayoutIdArg>,
    #[command(flatten)]
    member: MemberArgs,
}

/// Pause rebalancing and healing.
///
/// No new partition moves start. Ownership changes that have already started are completed, which takes seconds.
#[derive(Debug, Args)]
pub(crate) struct PauseArgs {
    #[command(flatten)]
    member: MemberArgs,
}

/// Resume a paused rebalance.
#[derive(Debug, Args)]
pub(crate) struct ResumeArgs {
    #[command(flatten)]
    member: MemberArgs,
}

/// Revert the last layout change.
///
/// Partitions return to their previous owners, and the replication factor to its previous value. Nodes that the change
/// added remain members without partitions. A change cannot be undone after a pause, resume, address change or
/// automatic layout, or once a previous owner has been removed.
#[derive(Debug, Args)]
pub(crate) struct UndoArgs {
    #[command(flatten)]
    member: MemberArgs,
}

/// The ID of a planned assignment of partitions to nodes, which an administrator passes to `--commit` to approve it. An
/// example is `2-9f3c01aa5b2d7e10`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct LayoutIdArg(String);

impl FromStr for LayoutIdArg {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_name = text.split_once('-').is_some_and(|(number, hash)| {
            number.splitn(2, '.').all(|part| part.parse::<u32>().is_ok())
                && hash.len() == 16
                && hash.bytes().all(|byte| byte.is_ascii_hexdigit())
        });
        if is_name {
            Ok(Self(text.to_owned()))
        } else {
            Err("expected the layout ID from the last line of the plan, such as 2-9f3c01aa5b2d7e10")
        }
    }
}

impl LayoutIdArg {
    /// Returns the sequence number of the partition assignment, which is the part of its ID before the hyphen.
    fn number(&self) -> u32 {
        self.0.split_once('-').and_then(|(number, _)| number.parse().ok()).unwrap_or_default()
    }
}

impl PauseArgs {
    pub(super) fn run(self, connector: &Connector) -> anyhow::Result<CommandOutcome> {
        apply_change(&self.member, connector, "rebalancing paused", |current, author| {
            desired::set_paused(current, true, author)
        })
    }
}

impl ResumeArgs {
    pub(super) fn run(self, connector: &Connector) -> anyhow::Result<CommandOutcome> {
        apply_change(&self.member, connector, "rebalancing resumed", |current, author| {
            desired::set_paused(current, false, author)
        })
    }
}

impl UndoArgs {
    pub(super) fn run(self, connector: &Connector) -> anyhow::Result<CommandOutcome> {
        apply_change(&self.member, connector, "last change reverted", |current, author| {
            desired::undo(current, author).map(Some)
        })
    }
}

/// Commits and broadcasts a cluster metadata change that needs no `--commit` flag: pausing, resuming or undoing a
/// rebalance.
fn apply_change(
    member: &MemberArgs,
    connector: &Connector,
    summary: &str,
    next: impl FnOnce(&ClusterMetadata, &str) -> anyhow::Result<Option<ClusterMetadata>>,
) -> anyhow::Result<CommandOutcome> {
    let progress = member.progress_command(connector);
    let options = member.resolve(connector)?;
    block_on(async {
        let (members, control) = Members::discover(&options).await?;
        let current = &members.metadata;
        let text = match next(current, admin_name(&options.credentials)?)? {
            None => format!("layout {} is already in the requested state\n", current.layout().id()),
            Some(next) => {
                let committed = control.change_metadata(current.layout().id(), &next).await?;
                let propagation = propagation_summary(&committed, &members.broadcast(&committed).await)?;
                let replicas = match [current, &next].map(|metadata| metadata.layout().parameters().replicas) {
                    [before, after] if before != after => format!(", from {before} replicas to {after}"),
                    _ => String::new(),
                };
                let layout = committed.layout().id();
                format!("{summary}{replicas}: layout {layout} is {propagation}; follow it with `{progress}`\n")
            }
        };
        control.close().await;
        output::print(text.as_bytes())?;
        Ok(CommandOutcome::Success)
    })
}

fn admin_name(credentials: &Credentials) -> anyhow::Result<&str> {
    match &credentials.identity().role {
        Role::Admin(name) => Ok(name),
        other => {
            bail!("changing the cluster requires an administrator certificate, but the certificate belongs to {other}")
        }
    }
}

/// Runs `quorate cluster change`.
pub(super) fn run(args: ChangeArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let progress = args.member.progress_command(connector);
    let options = args.member.resolve(connector)?;
    let confirmation = args.commit.map_or(Confirmation::None, Confirmation::Layout);
    block_on(change(&args.desired, &confirmation, &progress, &options))
}

/// Applies a membership change without requiring `--commit`, and prints its plan.
pub(crate) fn change_unconfirmed(desired: &DesiredChange, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let options = connector.options(None)?;
    block_on(change(desired, &Confirmation::Any, &super::admin::progress_command(connector), &options))
}

/// Fails unless at least one node in the profile responds.
pub(crate) fn ensure_reachable(connector: &Connector) -> anyhow::Result<()> {
    let options = connector.options(None)?;
    block_on(async {
        dial_any(&options).await?.close().await;
        Ok(())
    })
}

/// The approval that an administrator has given for a membership change, which decides whether the change is applied or
/// only previewed.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Confirmation {
    /// The membership change is not approved, so it is only previewed.
    None,
    /// The membership change is approved only if it produces the partition assignment with this ID.
    Layout(LayoutIdArg),
    /// The membership change is approved regardless of the partition assignment that it produces.
    Any,
}

async fn change(
    desired: &DesiredChange,
    confirmation: &Confirmation,
    progress: &str,
    options: &ClientOptions,
) -> anyhow::Result<CommandOutcome> {
    let (members, control) = Members::discover(options).await?;
    let current = &members.metadata;
    let new_nodes = connect_new_nodes(&desired.add, &members, options.timeouts.request).await?;
    for JoiningNode { name, control, .. } in &new_nodes {
        let refusal = || format!("cannot add {name}; nothing was changed");
        control.check_supported(current.formats().prepared()).with_context(refusal)?;
    }
    let states: Vec<NodeState> = new_nodes.iter().map(|new_node| new_node.state.clone()).collect();
    let next = desired.apply(current, &states, admin_name(&options.credentials)?)?;
    if let (Some(next), Confirmation::Layout(name)) = (&next, confirmation) {
        check_commit_id(name, current, next)?;
    }
    let mut text = match &next {
        Some(next) => {
            let (text, reachable) = tokio::join!(
                preview(&control, desired, &members, next, &options.credentials),
                reachability::check_change(desired, next, &members)
            );
            text.and_then(|text| reachable.map(|()| text))?
        }
        None => format!("layout {} is already in the requested state\n", current.layout().id()),
    };
    let joining: Vec<&JoiningNode> = new_nodes.iter().filter(|new_node| new_node.state.spec.is_none()).collect();
    if *confirmation == Confirmation::None {
        if next.is_some() || !joining.is_empty() {
            let wanted = plan_id(current, next.as_ref().unwrap_or(current));
            writeln!(text, "nothing was changed; to apply this plan, repeat the command with --commit {wanted}")?;
        }
        output::print(text.as_bytes())?;
        return Ok(CommandOutcome::Success);
    }
    if next.is_some() && *confirmation != Confirmation::Any {
        // The plan was already printed by the run that produced the layout ID.
        text.clear();
    }
    // Nothing after the commit may depend on the contacted member.
    let spec = control.state().await?.spec.context("the contacted node no longer belongs to a cluster")?;
    let committed = match &next {
        Some(next) => control.change_metadata(current.layout().id(), next).await?,
        None => current.clone(),
    };
    for name in newly_dead(current, &committed) {
        writeln!(text, "{name} was declared dead and permanently removed")?;
    }
    let joins = join_all(joining.iter().map(|new_node| new_node.control.join(&spec, &committed))).await;
    let mut outcome = CommandOutcome::Success;
    let mut errors = Vec::new();
    for (JoiningNode { name, .. }, joined) in joining.into_iter().zip(joins) {
        match joined {
            Ok(_) => writeln!(text, "{name} joined the cluster")?,
            Err(error @ ClientError::Rejected { .. }) => {
                outcome = CommandOutcome::Failed;
                errors.push(format!("error: the change is committed, but {name} refused to join: {error}"));
            }
            Err(error) => {
                if outcome == CommandOutcome::Success {
                    outcome = CommandOutcome::Unconfirmed;
                }
                errors
                    .push(format!("warning: the change is committed, but {name} has not confirmed its join: {error}"));
            }
        }
    }
    let propagation = propagation_summary(&committed, &members.broadcast(&committed).await)?;
    writeln!(text, "layout {} is {propagation}; follow it with `{progress}`", committed.layout().id())?;
    for new_node in new_nodes {
        new_node.control.close().await;
    }
    control.close().await;
    output::print(text.as_bytes())?;
    for error in errors {
        output::print_stderr(&error);
    }
    Ok(outcome)
}

/// Describes the effects of a membership change before it is applied. Fails if a node lacks the disk space, or if data
/// may be lost or read stale without the flag that accepts that.
async fn preview(
    control: &AdminClient,
    desired: &DesiredChange,
    members: &Members,
    next: &ClusterMetadata,
    credentials: &Credentials,
) -> anyhow::Result<String> {
    let current = &members.metadata;
    let before = current.roster();
    let after = next.roster();
    // Members that are declared dead may still be running, so query them too.
    let dead = before.members().iter().filter(|member| after.member(member.id).is_none());
    let reports = members.query(control, after.members().iter().chain(dead)).await;
    if desired.dead {
        data_loss::check_data_loss(
            current,
            next.registry(),
            &settled_partitions(current.layout(), &reports),
            &reports,
        )?;
    }
    let view = control.view().await?;
    let added = after.members().iter().filter(|member| before.member(member.id).is_none());
    let members = before.members().iter().chain(added).map(|member| {
        let status = reports.get(&member.id).and_then(|report| report.status.clone());
        MemberStatus::of_member(member, status.ok_or_else(|| "no reply".to_owned()))
    });
    let mut members: Vec<_> = members.collect();
    settings::plan_joins(&mut members, current.effective_settings());
    let mut planned = Placement::of_reply(&view, next.layout());
    if next.layout().parameters() != current.layout().parameters() {
        planned.read_quorum = next.effective_settings().read_quorum();
        planned.write_quorum = next.effective_settings().write_quorum();
    }
    let observation = Observation {
        cluster: Some((&before, Placement::of_reply(&view, current.layout()))),
        planned: Some(planned),
        ..Observation::new(&members, &reports)
    };
    render_plan(current, next, &reports, &render_findings(observation, credentials))
}

/// Returns the ID for `--commit`. It is that of the planned layout, unless the plan changes a member without
/// partitions, such as an out node, about which the layout says too little.
fn plan_id(current: &ClusterMetadata, next: &ClusterMetadata) -> LayoutId {
    let layout = next.layout().id();
    let idle = current.registry().members().filter(|member| !current.layout().nodes().contains(&member.id));
    let planned = |node| next.registry().members().find(|member| member.id == node);
    let changes: Vec<_> = idle
        .filter(|member| planned(member.id) != Some(member))
        .map(|member| (member.id, planned(member.id)))
        .collect();
    if changes.is_empty() {
        layout
    } else {
        LayoutId::new(layout.number(), xxh3_128(&encode_control(&(layout, changes))))
    }
}

/// Checks that a membership change still produces the partition assignment whose ID the administrator passed to
/// `--commit`.
fn check_commit_id(confirmed: &LayoutIdArg, current: &ClusterMetadata, next: &ClusterMetadata) -> anyhow::Result<()> {
    let wanted = plan_id(current, next);
    let reason = match confirmed.number() <= current.layout().id().major() {
        true => format!("layout {} was committed first", describe_latest_change(current)),
        false if current.layout().is_automatic() => {
            format!("the arguments differ, or layout {} was committed first", describe_latest_change(current))
        }
        false => format!("{} was planned with different arguments", confirmed.0),
    };
    ensure!(
        wanted.to_string() == confirmed.0,
        "--commit does not match the current plan {wanted}: {reason}; nothing was changed; review the plan again \
         without --commit"
    );
    Ok(())
}

/// A node that is being added to the cluster, with its reported state and an administrative connection to it.
struct JoiningNode {
    name: String,
    state: NodeState,
    control: AdminClient,
}

/// Connects to each node that is being added and reads its state.
async fn connect_new_nodes(
    nodes: &[NameValue<HostPort>],
    members: &Members,
    timeout: Duration,
) -> anyhow::Result<Vec<JoiningNode>> {
    let mut new_nodes = Vec::new();
    for NameValue { name, value } in nodes {
        let connect = AdminClient::connect(&members.credentials, value, timeout);
        let known =
            members.metadata.registry().members().find(|member| member.address == *value && member.name == *name);
        let control = match known {
            Some(member) => members.out.dial(member.id, connect).await,
            None => connect.await,
        };
        let control = control.with_context(|| format!("cannot reach the new node {name}; nothing was changed"))?;
        let control = members.out.require_healthy(control).await;
        let control = control.with_context(|| format!("cannot add {name}; nothing was changed"))?;
        let state = control.state().await?;
        new_nodes.push(JoiningNode { name: name.clone(), state, control });
    }
    Ok(new_nodes)
}

#[cfg(test)]
mod tests {
    use quorate_report::test_util;

    use super::*;
    use crate::cluster::tests::with_weight;

    #[test]
    fn stale_commit_id_error_describes_the_intervening_change() {
        let first = test_util::metadata();
        let name = |plan: &ClusterMetadata| LayoutIdArg(plan.layout().id().to_string());
        let planned = with_weight(&first, 2, "ann");
        check_commit_id(&name(&planned), &first, &planned).unwrap();
        let bobs = with_weight(&first, 3, "bob");
        let error = check_commit_id(&name(&planned), &bobs, &with_weight(&bobs, 2, "ann")).unwrap_err().to_string();
        assert!(
            error.contains(&format!("{} by bob (n1 with weight 3) was committed first", bobs.layout().id())),
            "{error}"
        );
        let error = check_commit_id(&name(&planned), &first, &with_weight(&first, 9, "ann")).unwrap_err().to_string();
        assert!(error.contains("different arguments") && error.contains("nothing was changed"), "{error}");
    }
}
