//! Findings about healing: whether it could happen, its stages, and the guard that blocks it.
//!
//! They follow from the same [`HealingInput`] as the decision, so a node that is down is critical unless it is healed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_model::json::format_time;
use quorate_protocol::purge::WRITE_OFF_EPOCHS;
use quorate_protocol::ring::{HealingGuard, HealingInput, OutNode, OutStage, Roster};
use quorate_protocol::types::{NodeId, PartitionId, WallTime, plural};
use quorate_protocol::wire::{NodeMoves, NodeStatus};

use super::{Finding, FindingKind, Observation, Severity};
use crate::member_status::down_for;
use crate::units;

/// The time after which an out node is critical if only a person can let purging continue without it.
const BLOCKED_TIME_MAX: Duration = Duration::from_hours(1);
/// The time after which any out node that is not written off is critical. It outlasts a weekend.
const OUT_TIME_MAX: Duration = Duration::from_hours(3 * 24);
/// The time for a few polls. A decision can also wait another `heal_after` for a second node that is down.
const DECISION_TIME_MAX: Duration = Duration::from_mins(2);
/// The time without progress on any node after which a rebuild counts as blocked. It exceeds the timeouts of a move.
const IDLE_TIME_MAX: Duration = Duration::from_secs(30);
/// Maximum number of nodes that a summary names.
const NAMES_MAX: usize = 4;

/// Returns the input of the decision on healing, or `None` if no member has reported.
#[must_use]
pub fn healing_input(observation: &Observation<'_>) -> Option<HealingInput> {
    let (roster, placement) = observation.cluster?;
    let statuses: Vec<_> = reporting(observation).collect();
    HealingInput::from_statuses(roster, placement.layout, placement.write_quorum, &statuses)
}

/// Returns the reports of the members that have answered.
fn reporting<'a>(observation: &Observation<'a>) -> impl Iterator<Item = (&'a NodeStatus, &'a NodeMoves)> {
    let members = observation.members.iter().filter(|member| !observation.is_outsider(member));
    members.filter_map(|member| {
        Some((observation.serving(member)?, observation.reports.get(&member.node?)?.moves.as_ref()?))
    })
}

/// Adds the findings about healing, and lowers those in `found` about the nodes that need no immediate action.
pub(super) fn check(observation: &Observation<'_>, found: &mut Vec<Finding>) {
    let Some(((roster, _), input)) = observation.cluster.zip(healing_input(observation)) else { return };
    let down = input.down();
    let statuses = || reporting(observation).map(|(status, _)| status);
    let downtime =
        |node| input.reports.get(&node).map_or_else(|| down_for(statuses(), node), |own| own.disk_failed_for);
    // An observer whose disk hangs never adopts the decision.
    let is_outdated = input.reports.values().any(|report| report.layout > input.layout.id());
    if !down.is_empty() {
        match input.check_down().and(input.wait()) {
            // The decider may see another cluster than this observer does, or fail to commit.
            Ok(wait)
                if down.iter().any(|node| downtime(*node) > Some(2 * wait + DECISION_TIME_MAX)) && !is_outdated =>
            {
                let summary = format!(
                    "the decision to rebuild the copies of {} is overdue, unless other nodes have returned within {}",
                    names(roster, &down),
                    units::age(wait)
                );
                found.push(Finding::new(FindingKind::HealingBlocked, summary));
            }
            Ok(wait) => {
                let effect = format!(
                    "its partitions have one replica less; they are rebuilt once it has been down for {}",
                    units::age(wait)
                );
                for node in &down {
                    lower(observation, found, *node, &[FindingKind::NodeDown], &effect);
                }
            }
            Err(guard) => {
                let summary = format!(
                    "the copies of {} are not rebuilt: {}",
                    names(roster, &down),
                    describe(&input, roster, &guard)
                );
                found.push(Finding::new(FindingKind::HealingBlocked, summary));
            }
        }
    } else if observation.planned.is_none() && input.layout.nodes().iter().all(|node| input.reports.contains_key(node))
        // The ends of a broken link lack a report, and all observers must agree.
        && found.iter().all(|finding| finding.kind != FindingKind::LinkDown)
    {
        found.extend(forecast(&input, roster));
    }
    for member in observation.members.iter().filter(|member| !observation.is_outsider(member)) {
        let Some((&node, out)) = member.node.and_then(|node| input.layout.healing().out.get_key_value(&node)) else {
            continue;
        };
        let kinds = [FindingKind::NodeDown, FindingKind::NodeUnhealthy, FindingKind::NodeIsolated];
        lower(observation, found, node, &kinds, "it is out, so its partitions are assigned to the other nodes");
        if input.down_cause(node).is_some() {
            // These follow from the cause for which it is out, and their remedies would blame the other nodes.
            let consequences = [FindingKind::NodeNotAdmitted, FindingKind::LinkDown];
            found.retain(|finding| finding.node != member.name || !consequences.contains(&finding.kind));
        }
        let effect = "it serves nothing until it is reinstated; see src/docs/operate/runbook.md#write-off";
        lower(observation, found, node, &[FindingKind::NodeNotAdmitted], effect);
        found.extend(
            about_out_node(observation, &input, roster, node, *out).into_iter().map(|finding| finding.about(member)),
        );
    }
}

/// Turns the findings of these `kinds` about `node` into warnings.
fn lower(observation: &Observation<'_>, found: &mut [Finding], node: NodeId, kinds: &[FindingKind], effect: &str) {
    let Some(member) = observation.members.iter().find(|member| member.node == Some(node)) else { return };
    for finding in found.iter_mut().filter(|finding| kinds.contains(&finding.kind) && finding.node == member.name) {
        finding.severity = Severity::Warning;
        effect.clone_into(&mut finding.effect);
        finding.stop = None;
    }
}

/// Says for each node whether its copies would be rebuilt.
fn forecast(input: &HealingInput, roster: &Roster) -> Vec<Finding> {
    let mut blocked = BTreeMap::<_, BTreeSet<_>>::new();
    for &node in input.layout.nodes() {
        if let Err(guard) = input.forecast(&[node].into()) {
            blocked.entry(describe(input, roster, &guard)).or_default().insert(node);
        }
    }
    if let Some(wait) = input.heal_after
        && blocked.is_empty()
    {
        let summary = format!("the copies of a node that is down for {} are rebuilt on the others", units::age(wait));
        return vec![Finding::new(FindingKind::HealingReady, summary)];
    }
    let finding = |(reason, nodes): (String, BTreeSet<_>)| {
        let nodes =
            if nodes.len() == input.layout.nodes().len() { "a dead node".to_owned() } else { names(roster, &nodes) };
        Finding::new(FindingKind::HealingUnavailable, format!("the copies of {nodes} would not be rebuilt: {reason}"))
    };
    blocked.into_iter().map(finding).collect()
}

fn about_out_node(
    observation: &Observation<'_>,
    input: &HealingInput,
    roster: &Roster,
    node: NodeId,
    out: OutNode,
) -> Vec<Finding> {
    let name = roster.name_of(node);
    let since = format_time(WallTime::from_millis(out.since_ms)).replace('T', " ");
    let subject = format!("{name} is out since {since:.16} UTC, because {}", out.cause);
    let missing = missing_copies(observation, input, node);
    let presence = if input.reports.contains_key(&node) && input.down_cause(node).is_none() {
        returning(input, roster, node, &subject)
    } else {
        let rebuilt = out.copies.saturating_sub(missing.len() as u64);
        absent(input, roster, node, out, &format!("{subject}; {rebuilt} of {} rebuilt", plural(out.copies, "copy")))
    };
    if missing.is_empty() {
        return vec![presence];
    }
    let idle = reporting(observation).filter(|(status, _)| !input.layout.is_out(status.node));
    let idle_for = idle.map(|(status, _)| status.health.moves_idle_for).min().unwrap_or_default();
    let corrupt = reporting(observation).find_map(|(status, _)| {
        Some((&status.name, status.health.replicas.corrupt_partitions.intersection(&missing).next()?))
    });
    let copies = format!("{} of {name}", plural(missing.len(), "copy"));
    let stage = if input.layout.is_paused() {
        Finding::new(FindingKind::HealingBlocked, format!("cannot rebuild {copies}: rebalancing is paused"))
    } else if let stuck @ 1.. =
        missing.iter().filter(|partition| lacks_sources(observation, input, **partition)).count()
    {
        let summary = format!("cannot rebuild {stuck} of {copies}: another owner is down or unverified");
        Finding::new(FindingKind::HealingBlocked, summary).with_remedies(&[
            "start the nodes that are down with their old disks, which can have the only copies of writes",
        ])
    } else if let Some((owner, partition)) = corrupt {
        let summary = format!("cannot rebuild {partition}: an item on {owner} is corrupt, and its repair needs {name}");
        Finding::new(FindingKind::HealingBlocked, summary).with_remedies(&[
            &format!("start {name} with its old disk"),
            &format!(
                "only if that disk is gone, run `quorate cluster change --remove {name} --dead`; \
                 `quorate cluster losses` then names the item"
            ),
        ])
    } else if idle_for >= IDLE_TIME_MAX {
        let summary = format!("cannot rebuild {copies}: nothing has moved for {}", units::age(idle_for));
        Finding::new(FindingKind::HealingBlocked, summary).with_remedies(&[
            "resolve the findings about the other nodes; `quorate cluster progress` shows what the moves wait for",
        ])
    } else {
        Finding::new(FindingKind::Healing, format!("rebuilding {copies}; `quorate cluster progress` shows the moves"))
    };
    vec![presence, stage]
}

/// Describes an out node that is still down, and its part in purging.
fn absent(input: &HealingInput, roster: &Roster, node: NodeId, out: OutNode, subject: &str) -> Finding {
    let out_for = Duration::from_millis(input.now.as_millis().saturating_sub(out.since_ms));
    let mut removal = format!("quorate cluster change --remove {} --dead", roster.name_of(node));
    let (purging, is_critical) = match (out.stage, input.check_excusal(node)) {
        (OutStage::WrittenOff, _) => ("it is written off".to_owned(), false),
        (_, Err(guard)) => {
            if matches!(guard, HealingGuard::SecondAbsent(_)) {
                removal.push_str(" --accept-loss");
            }
            (format!("purging waits for it: {}", describe(input, roster, &guard)), out_for >= BLOCKED_TIME_MAX)
        }
        (OutStage::Awaited, Ok(())) => ("purging waits for it until nothing moves".to_owned(), out_for >= OUT_TIME_MAX),
        (OutStage::Excused, Ok(())) => {
            let missed = input.reports.values().map(|report| report.purge.excused.missed_by(node)).max();
            let epochs = plural(WRITE_OFF_EPOCHS.saturating_sub(missed.unwrap_or_default()), "more purge epoch");
            (format!("it is excused from purging, and can return with its data for {epochs}"), out_for >= OUT_TIME_MAX)
        }
    };
    let mut finding = Finding::new(FindingKind::NodeOut, format!("{subject}; {purging}"));
    if input.reports.contains_key(&node) {
        finding = finding.with_remedies(&["repair its disk or its shard ports; it takes its share back by itself"]);
    }
    if out.stage == OutStage::WrittenOff {
        "the cluster purges and heals without it; on its return, it discards its outdated data"
            .clone_into(&mut finding.effect);
    }
    if is_critical {
        finding.severity = Severity::Critical;
    }
    finding.with_stop(node, format!("only if it will never return, run `{removal}`"))
}

/// Describes an out node that is no longer down.
fn returning(input: &HealingInput, roster: &Roster, node: NodeId, subject: &str) -> Finding {
    match input.check_return(node).and(input.return_wait(node)) {
        Ok(wait) => {
            let when = match input.cancels_rebuild(node) {
                true => "as soon as it is ready".to_owned(),
                false => format!("once it has been ready for {} and nothing moves", units::age(wait)),
            };
            Finding::new(FindingKind::NodeReturning, format!("{subject}; it takes its share back {when}"))
        }
        Err(guard) => {
            let summary = format!("{subject}; it cannot take its share back: {}", describe(input, roster, &guard));
            Finding { severity: Severity::Warning, ..Finding::new(FindingKind::NodeReturning, summary) }
                .with_remedies(&["end that cause, or run `quorate cluster change --add NAME=ADDR`"])
        }
    }
}

/// Returns the partitions that still count on `node`, and those whose new owners have not even begun to copy them.
fn missing_copies(observation: &Observation<'_>, input: &HealingInput, node: NodeId) -> BTreeSet<PartitionId> {
    let mut missing = BTreeSet::new();
    for (status, _) in reporting(observation) {
        let stored = &input.reports[&status.node].copies;
        let sets = &status.health.replicas.moving_sets;
        let names_node =
            |partition: &_| sets.get(partition).is_some_and(|sets| sets.iter().flatten().any(|owner| *owner == node));
        missing.extend(input.layout.owned_by(status.node).filter(|partition| {
            input.layout.is_automatic() && !stored.contains_key(partition) || names_node(partition)
        }));
    }
    missing
}

/// Returns whether the verified owners that are not down are no majority of a moving partition's current replica set.
fn lacks_sources(observation: &Observation<'_>, input: &HealingInput, partition: PartitionId) -> bool {
    let statuses =
        || reporting(observation).map(|(status, _)| status).filter(|status| status.health.disk_failed_for.is_none());
    let is_source = |node: &&NodeId| {
        input.down_cause(**node).is_none()
            && statuses().any(|status| {
                status.node == **node && !status.health.replicas.recovering_partitions.contains(&partition)
            })
    };
    statuses().any(|status| {
        let current = status.health.replicas.moving_sets.get(&partition).and_then(|sets| sets.first());
        current.is_some_and(|set| set.contains(&status.node) && 2 * set.iter().filter(is_source).count() <= set.len())
    })
}

fn names(roster: &Roster, nodes: &BTreeSet<NodeId>) -> String {
    let mut names: Vec<_> = nodes.iter().map(|node| roster.name_of(*node)).collect();
    names.sort_unstable();
    if names.len() > NAMES_MAX {
        names.splice(NAMES_MAX.., [format!("and {} more", nodes.len() - NAMES_MAX)]);
    }
    names.join(", ")
}

fn describe(input: &HealingInput, roster: &Roster, guard: &HealingGuard) -> String {
    match guard {
        HealingGuard::TurnedOff => "heal_after is never".to_owned(),
        HealingGuard::Paused => "rebalancing is paused".to_owned(),
        HealingGuard::TooFewReplicas => "that needs at least 3 replicas".to_owned(),
        HealingGuard::TooFewNodes => format!("fewer than {} nodes would remain", input.layout.parameters().replicas),
        HealingGuard::TooManyAbsent(absent) => {
            format!(
                "{absent} of {} members would be down or out, which is over a quarter",
                input.counted_members().count()
            )
        }
        HealingGuard::Zones => "partitions would be in fewer zones, or have more copies in one".to_owned(),
        HealingGuard::DiskSpace(node) => {
            format!("a disk of {} would be over 80% full or within its reserve", roster.name_of(*node))
        }
        HealingGuard::UnknownDisk(node) => format!("{} is not ready to receive copies", roster.name_of(*node)),
        HealingGuard::UnknownSize(partition) => format!("no owner of {partition} responds"),
        HealingGuard::SingleCopyWrites => "the default write quorum is 1".to_owned(),
        HealingGuard::SecondAbsent(node) => {
            format!("{} is absent too, and the two can have the only copies of writes", roster.name_of(*node))
        }
        HealingGuard::LostDisk(node) => {
            format!("{} has lost its disk, which can have had the only other copy of writes", roster.name_of(*node))
        }
        HealingGuard::Layout(error) => error.to_string(),
    }
}
