//! What dead members take with them. A partition of which they held half of the copies or more moves no further before
//! an administrator accepts that what only they had is lost (`ring::Ownership`).
//!
//! They are gone for ever, so this may also be said later, and of all of them at once: nothing comes back by waiting.

use std::collections::BTreeSet;

use anyhow::bail;
use quorate_protocol::ring::{ClusterMetadata, Layout, MemberRegistry, Removal, RemovedBy};
use quorate_protocol::types::{NodeId, PartitionId};

use super::label::labels_of;

/// Whom administrators gave up. Who has left by itself had given everything away.
pub(super) fn dead_members(registry: &MemberRegistry) -> impl Iterator<Item = (NodeId, &Removal)> {
    let gone = registry.all_members().filter_map(|member| Some((member.id, registry.removal(member.id)?)));
    gone.filter(|(_, gone)| gone.by != RemovedBy::Itself)
}

/// Those of them whose loss nobody has accepted.
pub(super) fn awaiting_loss_approval(registry: &MemberRegistry) -> impl Iterator<Item = NodeId> {
    dead_members(registry).filter(|(_, gone)| !gone.accept_loss).map(|(node, _)| node)
}

/// The same register, with the loss of all of them accepted.
pub(super) fn accept_all(registry: MemberRegistry) -> MemberRegistry {
    let accepted = |(node, gone): (NodeId, &Removal)| (node, Removal { accept_loss: true, ..gone.clone() });
    let all: Vec<(NodeId, Removal)> = dead_members(&registry).map(accepted).collect();
    all.into_iter().fold(registry, |registry, (node, gone)| registry.with_removal(node, gone))
}

/// The dead owners of a partition by this layout, where their loss has to be accepted first.
pub(super) fn unapproved_dead_owners(
    registry: &MemberRegistry,
    layout: &Layout,
    partition: PartitionId,
) -> Vec<NodeId> {
    let is_owner = |(node, _): &(NodeId, &Removal)| layout.is_owner(partition, *node);
    let dead: Vec<(NodeId, &Removal)> = dead_members(registry).filter(is_owner).collect();
    if dead.len() * 2 < layout.replica_set_size() || dead.iter().all(|(_, gone)| gone.accept_loss) {
        return Vec::new();
    }
    dead.into_iter().map(|(node, _)| node).collect()
}

/// Refuses a register by which dead members held so much of a partition that what they had need not be anywhere else.
/// `settled` are the partitions whose owners are those of the newest layout; the others have those of before.
pub(super) fn check_data_loss(
    current: &ClusterMetadata,
    registry: &MemberRegistry,
    settled: &BTreeSet<PartitionId>,
) -> anyhow::Result<()> {
    let dead_owners_of = |partition: PartitionId| {
        let before = current.previous_layout().filter(|_| !settled.contains(&partition));
        let layouts = before.into_iter().chain([current.layout()]);
        layouts
            .map(|layout| (unapproved_dead_owners(registry, layout, partition), layout.replica_set_size()))
            .max_by_key(|(dead, _)| dead.len())
    };
    let affected: Vec<(Vec<NodeId>, usize)> =
        current.layout().partitions().filter_map(dead_owners_of).filter(|(dead, _)| !dead.is_empty()).collect();
    let Some((worst, replicas)) = affected.iter().max_by_key(|(dead, _)| dead.len()) else { return Ok(()) };
    let dead: BTreeSet<NodeId> = affected.iter().flat_map(|(dead, _)| dead).copied().collect();
    bail!(
        "dead members ({}) held {} of the {replicas} copies of {} partitions: what only they had is lost, and nothing \
         moves there before that is accepted; nothing was changed: bring back whom nobody has given up yet, or add \
         --accept-loss",
        labels_of(registry, dead),
        worst.len(),
        affected.len()
    )
}
