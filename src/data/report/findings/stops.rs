//! The stop check, which is behind `quorate cluster can-stop` and every remedy that stops, empties or removes a node.
//!
//! It applies [`can_stop`] to the members' reports. A copy counts only if its owner has reported it as healthy, and the
//! other running members reach that owner. The check reserves nothing, so it holds only until the next stop or failure.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::ring::{ReplicaState, can_stop};
use quorate_protocol::types::{NodeId, PartitionId, plural};
use quorate_protocol::wire::{CopyRole, NodeStatus, PartitionCopy};

use super::nodes::own_problems;
use super::{Finding, FindingKind, Observation, Severity};
use crate::member_status::MemberStatus;

/// A remedy that stops, empties or removes a node, and has not passed the stop check yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StopRemedy {
    pub(super) node: NodeId,
    /// The place among the remedies of its finding.
    pub(super) position: usize,
    pub(super) text: String,
}

/// Adds each [`StopRemedy`] to the remedies of its finding, or a warning in its place. All that are added can be
/// followed at the same time, and earlier findings take precedence.
pub(super) fn resolve(observation: &Observation<'_>, found: &mut [Finding]) {
    let mut stopping = Vec::new();
    let mut verdicts = BTreeMap::new();
    for finding in found {
        let Some(StopRemedy { node, position, text }) = finding.stop.take() else { continue };
        let is_safe = *verdicts.entry(node).or_insert_with(|| {
            let is_safe = stop_obstacles(observation, &[&stopping[..], &[node]].concat()).is_empty();
            stopping.extend(is_safe.then_some(node));
            is_safe
        });
        let name = name_of(observation, node);
        let remedy = match is_safe {
            true => with_stop_check(&text, &name),
            false => format!(
                "do not take {name} or its disk away yet, which could cost a quorum; resolve the other findings \
                 first, or see src/docs/operate/runbook.md#stopping-nodes"
            ),
        };
        finding.remedies.insert(position, remedy);
    }
}

/// Appends the command that repeats the stop check, because a remedy may be read long after it was printed.
pub(crate) fn with_stop_check(remedy: &str, name: &str) -> String {
    format!("{remedy}; first confirm that `quorate cluster can-stop {name}` succeeds")
}

/// Returns the reasons why the nodes in `stopping` must not be down together. There are none if that is safe.
#[must_use]
pub fn stop_obstacles(observation: &Observation<'_>, stopping: &[NodeId]) -> Vec<String> {
    let Some((_, placement)) = observation.cluster else { return vec!["no member has responded".to_owned()] };
    let layout = placement.layout;
    let members = || observation.members.iter().filter(|member| !observation.is_outsider(member));
    let serving: Vec<_> = members().filter_map(|member| observation.serving(member)).collect();
    let mut obstacles = BTreeSet::new();
    let mut quorum = placement.read_quorum.max(placement.write_quorum);
    let mut sets: BTreeSet<(PartitionId, Vec<NodeId>)> =
        layout.partitions().map(|partition| (partition, layout.owners(partition).collect())).collect();
    let mut unreachable = BTreeMap::new();
    let moving_sets = serving.iter().flat_map(|status| status.health.replicas.moving_sets.values());
    let moving_owners: BTreeSet<_> = moving_sets.flatten().flatten().collect();
    // The broken links of an out node that is in no replica set say nothing about the owners.
    for status in serving.iter().filter(|status| !layout.is_out(status.node) || moving_owners.contains(&status.node)) {
        let name = &status.name;
        if let Some(settings) = status.settings.effective {
            quorum = quorum.max(settings.read_quorum()).max(settings.write_quorum());
        }
        for (partition, moving) in &status.health.replicas.moving_sets {
            sets.extend(moving.iter().map(|owners| (*partition, owners.clone())));
        }
        if status.layout > Some(layout.id()) {
            obstacles.insert(format!("the replica sets of {name} are changing; wait for `quorate cluster progress`"));
        }
        if !stopping.contains(&status.node) {
            let cut = status.peers.iter().filter(|peer| !peer.connected || peer.liveness != "alive");
            unreachable.extend(cut.map(|peer| (peer.node, format!("{name} cannot reach {}", peer.name))));
        } else if status.health.certificate_reload_failing {
            obstacles.insert(format!("{name} would not start again, because its certificate files are invalid"));
        }
    }
    let owners = members().filter_map(|member| Some((member.node?, Owner::new(observation, member, &unreachable))));
    let owners: BTreeMap<_, _> = owners.collect();
    let mut at_risk = BTreeSet::new();
    let mut causes = BTreeMap::new();
    for (partition, set) in &sets {
        let state_of = |node: NodeId| match owners.get(&node) {
            Some(Ok(owner)) => owner.copy_state(*partition),
            Some(Err(problem)) => (ReplicaState::Impaired, problem.as_str()),
            None => (ReplicaState::Impaired, "it was removed, and its partitions are still moving"),
        };
        if !can_stop(set, placement.required(quorum, set.len()), stopping, |node| state_of(node).0) {
            at_risk.insert(partition);
            let others = set.iter().filter(|node| !stopping.contains(node)).map(|node| (*node, state_of(*node)));
            causes.extend(others.filter(|(_, (state, _))| *state != ReplicaState::Healthy));
        }
    }
    for (node, (_, cause)) in causes {
        obstacles.insert(format!("{} does not count: {cause}", name_of(observation, node)));
    }
    let total = plural(layout.parameters().partitions, "partition");
    let summary = format!("{} of {total} would have too few healthy owners for a quorum", at_risk.len());
    (!at_risk.is_empty()).then_some(summary).into_iter().chain(obstacles).collect()
}

fn name_of(observation: &Observation<'_>, node: NodeId) -> String {
    let member = observation.members.iter().find(|member| member.node == Some(node));
    member.map_or_else(|| node.to_string(), MemberStatus::label)
}

/// The reports of a member that has no fault as a whole.
struct Owner<'a> {
    status: &'a NodeStatus,
    /// The copies in partition order.
    copies: &'a [PartitionCopy],
}

impl<'a> Owner<'a> {
    /// Fails with the fault that impairs all copies of `member`. Any critical finding about a whole node is one.
    fn new(
        observation: &Observation<'a>,
        member: &'a MemberStatus,
        unreachable: &BTreeMap<NodeId, String>,
    ) -> Result<Self, String> {
        let status = observation.serving(member).ok_or("it does not respond as a member")?;
        let moves = observation.reports.get(&status.node).and_then(|report| report.moves.as_ref());
        let moves = moves.ok_or("it has not reported its partitions")?;
        if status.health.replicas.is_stopping {
            return Err("it is shutting down".to_owned());
        }
        let fault = own_problems(status).into_iter().find(|finding| match finding.kind {
            FindingKind::MajorityLoss | FindingKind::DataLoss | FindingKind::DatabaseCorrupt => false,
            FindingKind::ChunkDirFailing | FindingKind::DatabaseReadErrors => true,
            _ => finding.severity == Severity::Critical,
        });
        match fault.map(|finding| finding.summary).or_else(|| unreachable.get(&status.node).cloned()) {
            Some(fault) => Err(fault),
            None => Ok(Self { status, copies: &moves.copies }),
        }
    }

    /// Returns the state of one copy, with its explanation.
    fn copy_state(&self, partition: PartitionId) -> (ReplicaState, &'static str) {
        let replicas = &self.status.health.replicas;
        let index = self.copies.binary_search_by_key(&partition, |copy| copy.partition).ok();
        let copy = index.and_then(|index| self.copies.get(index));
        let Some(copy) =
            copy.filter(|copy| matches!(copy.role, CopyRole::Owner | CopyRole::Joining | CopyRole::Learner))
        else {
            return (ReplicaState::Impaired, "it does not serve all of its partitions yet");
        };
        let is_admitted = self.status.purge.as_ref().is_none_or(|purge| purge.admitted);
        let state = if is_admitted { replicas.state_of(partition) } else { ReplicaState::Impaired };
        match state {
            ReplicaState::Impaired if replicas.corrupt_partitions.contains(&partition) => {
                (state, "it has corrupt or unreadable data")
            }
            ReplicaState::Impaired => (state, "it is unverified, or catching up after a crash"),
            ReplicaState::MajorityLost => (state, "it is part of a majority loss"),
            // The copies come from a later request than the status.
            ReplicaState::Healthy if copy.unverified => (ReplicaState::Impaired, "it is unverified"),
            ReplicaState::Healthy => (state, "it is healthy"),
        }
    }
}
