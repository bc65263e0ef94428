//! Detects when removing dead members may lose acknowledged writes (H11, removal needs a drain or consent).
//!
//! If half or more of a partition's replicas are dead or unverified, the partition does not move until an administrator
//! accepts the loss of the writes that only those replicas stored (`ring::Ownership`).
//!
//! Removal is permanent, so waiting recovers nothing. The loss can therefore be accepted later, for all dead members
//! together.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::ring::{ClusterMetadata, MemberRegistry, Removal, RemovedBy, ReplicaSet};
use quorate_protocol::types::{NodeId, PartitionId, plural};
use quorate_protocol::wire::CopyRole;

use crate::label::labels_of;
use crate::member_report::MemberReport;

/// The refusal of a removal that may lose acknowledged writes. Nothing was changed.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct DataLossError(String);

/// Returns the members that were removed with `--dead`. Members that drained and left are excluded.
pub fn dead_members(registry: &MemberRegistry) -> impl Iterator<Item = (NodeId, &Removal)> {
    let removed = registry.all_members().filter_map(|member| Some((member.id, registry.removal(member.id)?)));
    removed.filter(|(_, removal)| removal.by != RemovedBy::Itself)
}

/// Returns the members that were removed as dead without `--accept-loss`. With that flag, an administrator accepts
/// losing the writes that only dead members stored.
pub fn awaiting_loss_approval(registry: &MemberRegistry) -> impl Iterator<Item = NodeId> {
    dead_members(registry).filter(|(_, removal)| !removal.accept_loss).map(|(node, _)| node)
}

/// Records that the administrator accepts the possible data loss of every member that was removed as dead.
#[must_use]
pub fn accept_all(registry: MemberRegistry) -> MemberRegistry {
    let accepted = |(node, removal): (NodeId, &Removal)| (node, Removal { accept_loss: true, ..removal.clone() });
    let all: Vec<(NodeId, Removal)> = dead_members(&registry).map(accepted).collect();
    all.into_iter().fold(registry, |registry, (node, removal)| registry.with_removal(node, removal))
}

/// Returns the replica nodes that put a partition at risk of data loss, because they are dead or may have lost
/// acknowledged writes. The result is empty if enough intact replicas remain or an administrator has accepted the loss.
#[must_use]
pub fn unapproved_missing_owners(
    registry: &MemberRegistry,
    set: &ReplicaSet,
    is_unverified: impl Fn(NodeId) -> bool,
) -> Vec<NodeId> {
    if !set.has_unaccepted_loss(registry, &is_unverified) {
        return Vec::new();
    }
    let is_dead = |node: NodeId| dead_members(registry).any(|(dead, _)| dead == node);
    set.owners().iter().copied().filter(|node| is_dead(*node) || is_unverified(*node)).collect()
}

/// Fails if members that were removed as dead may hold the last copy of an acknowledged write, unless an administrator
/// has accepted the loss.
///
/// `settled` holds the partitions that have finished rebalancing. For all other partitions, the check also covers the
/// nodes that replicated them before the rebalance.
pub fn check_data_loss(
    current: &ClusterMetadata,
    registry: &MemberRegistry,
    settled: &BTreeSet<PartitionId>,
    reports: &BTreeMap<NodeId, MemberReport>,
) -> Result<(), DataLossError> {
    check_out_nodes(current, registry, reports)?;
    let missing_owners_of = |partition: PartitionId| {
        let before = current.previous_layout().filter(|_| !settled.contains(&partition));
        let is_unverified = |node: NodeId| {
            let Some(report) = reports.get(&node).filter(|report| report.moves.is_some()) else { return false };
            // A learner has acknowledged no writes, so it cannot have lost any.
            let copy = report.copy(partition).filter(|copy| before.is_none() || copy.role != CopyRole::Learner);
            !report.is_same_cluster(current.layout()) || copy.is_some_and(|copy| copy.unverified)
        };
        let planned = before.into_iter().chain([current.layout()]).map(|layout| ReplicaSet::of(layout, partition));
        // Only one previous layout is kept, and a pause or an automatic layout displaces it.
        let statuses = reports.values().filter_map(|report| report.status.as_ref());
        let mut moving: Vec<_> =
            statuses.filter_map(|status| status.health.replicas.moving_sets.get(&partition)).collect();
        if settled.contains(&partition) {
            moving.clear();
        }
        planned
            .chain(moving.into_iter().flatten().cloned().map(ReplicaSet::reported))
            .map(|set| (unapproved_missing_owners(registry, &set, is_unverified), set.owners().len()))
            .max_by_key(|(missing, _)| missing.len())
    };
    let affected: Vec<(Vec<NodeId>, usize)> = current
        .layout()
        .partitions()
        .filter_map(missing_owners_of)
        .filter(|(missing, _)| !missing.is_empty())
        .collect();
    let Some((worst, replicas)) = affected.iter().max_by_key(|(missing, _)| missing.len()) else { return Ok(()) };
    let (dead, unverified): (BTreeSet<NodeId>, BTreeSet<NodeId>) =
        affected.iter().flat_map(|(missing, _)| missing).partition(|node| registry.removal(**node).is_some());
    let unverified = match unverified.is_empty() {
        true => String::new(),
        false => format!(" and unverified or empty members ({})", labels_of(registry, unverified)),
    };
    Err(DataLossError(format!(
        "acknowledged writes may be lost in {partitions}: dead members ({}){unverified} held {} of {replicas}; \
         nothing was changed; bring back the members that are not removed yet and wait until all are \
         verified, or pass --accept-loss",
        labels_of(registry, dead),
        worst.len(),
        replicas = plural(replicas, "replica"),
        partitions = plural(affected.len(), "partition")
    )))
}

/// Fails if a member is declared dead while another is absent, and one of them is out. An out node owns nothing, but
/// the two can hold both copies of a sloppy write, unless one of them is written off.
fn check_out_nodes(
    current: &ClusterMetadata,
    registry: &MemberRegistry,
    reports: &BTreeMap<NodeId, MemberReport>,
) -> Result<(), DataLossError> {
    let responds = |node: &NodeId| reports.get(node).is_some_and(|report| report.is_same_cluster(current.layout()));
    // An excused node hands nothing over, even if it responds.
    let is_excused = |node: &NodeId| current.layout().excused().any(|excused| excused == *node);
    let members = current.registry().members().map(|member| member.id);
    let members = members.filter(|node| !current.layout().is_written_off(*node));
    let absent: Vec<_> =
        members.filter(|node| !responds(node) || is_excused(node) || registry.removal(*node).is_some()).collect();
    let has_out_node = absent.iter().any(|node| current.layout().is_out(*node));
    if absent.len() < 2 || !has_out_node || !awaiting_loss_approval(registry).any(|node| absent.contains(&node)) {
        return Ok(());
    }
    Err(DataLossError(format!(
        "acknowledged writes may be lost: the absent members ({}) can hold all copies of a sloppy write; nothing was \
         changed; bring back all but one, or pass --accept-loss",
        labels_of(registry, absent)
    )))
}
