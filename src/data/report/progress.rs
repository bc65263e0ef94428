//! Computes the progress of a rebalance from the members' reports.
//!
//! - A partition is *settled* when an owner on the newest layout reports that it is not moving. All owners then have
//!   their copies, including those that do not respond.
//! - A replica is *pending* until its new owner has it.
//! - A member is *leaving* until it has drained and recorded its own removal.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_protocol::ring::{ClusterMetadata, Layout, RemovedBy, ReplicaSet};
use quorate_protocol::types::{NodeId, PartitionId};
use quorate_protocol::wire::{CopyRole, PartitionCopy};
use serde_json::{Value as Json, json};

use crate::data_loss;
use crate::member_report::{MemberReport, is_alive_to_peers};
use crate::member_status::down_for;

mod text;

/// A partition replica that has not finished moving to its new owner.
#[derive(Debug, PartialEq, Eq)]
pub struct PendingTransfer {
    /// The partition that moves.
    pub partition: PartitionId,
    /// The new owner.
    pub to: NodeId,
    /// Whether the new owner has started to copy the partition.
    started: bool,
    waits_for: BTreeSet<NodeId>,
    /// The nodes in `waits_for` whose copies are unverified, so that an exchange with them does not count.
    unverified: BTreeSet<NodeId>,
}

/// A member that is handing off its data before it leaves the cluster, with the number of partition replicas and hints
/// that it still stores.
#[derive(Debug, PartialEq, Eq)]
struct LeavingMember {
    node: NodeId,
    copies: usize,
    hints: u64,
}

/// The reason why a reachable node on the cluster's member list is not acting as a member: its data directory is empty,
/// or it belongs to another cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NonMemberReason {
    /// The node's data directory is empty: it never joined, or it lost its disk.
    NotJoined,
    /// The node belongs to another cluster.
    OtherCluster,
    /// The node or the member that supplied the layout has forged ring parameters.
    ConflictingParameters,
}

/// The cluster-wide progress of a rebalance.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ChangeProgress {
    /// The total number of partition replicas to transfer in a rebalance, including finished transfers. A replica that
    /// is missing from its assigned node counts even if the assignment did not change.
    pub copies: usize,
    /// The unfinished transfers, in partition order.
    pub pending: Vec<PendingTransfer>,
    bytes: u64,
    /// The bytes that have reached their new owners.
    pub bytes_transferred: u64,
    /// The number of partitions whose data is fully transferred, but which no replica has yet reported as finished
    /// rebalancing.
    unsettled: usize,
    /// The number of partitions that are blocked until an administrator passes `--accept-loss`.
    awaiting_loss_approval: usize,
    /// The number of partition replicas that remain on nodes to which the partition is no longer assigned.
    draining: usize,
    /// The number of those that are kept only for a backup.
    pinned: usize,
    leaving: Vec<LeavingMember>,
    /// The members that the latest membership change removes and that have finished handing off their data.
    left: Vec<NodeId>,
    /// The members that sent no report.
    pub unresponsive: Vec<NodeId>,
    /// The members without which the rebalance cannot finish.
    required: BTreeSet<NodeId>,
    /// The unresponsive members that other members still reach.
    alive_to_peers: Vec<NodeId>,
    /// The time for which each unresponsive member has been down, if the others know it.
    down_for: BTreeMap<NodeId, Duration>,
    non_members: Vec<(NodeId, NonMemberReason)>,
}

impl ChangeProgress {
    /// Computes the progress toward the newest layout in `metadata`.
    #[must_use]
    pub fn new(metadata: &ClusterMetadata, reports: &BTreeMap<NodeId, MemberReport>) -> Self {
        let layout = metadata.layout();
        let settled = settled_partitions(metadata.layout(), reports);
        let mut progress = Self::default();
        // The layout may still list a removed member. That needs a new layout, not a response from the member.
        for (node, reports) in reports.iter().filter(|(node, _)| metadata.registry().removal(**node).is_none()) {
            match (&reports.moves, reports.parameters) {
                (None, _) => progress.unresponsive.push(*node),
                (Some(_), None) => progress.non_members.push((*node, NonMemberReason::NotJoined)),
                (Some(_), Some(_)) if reports.has_conflicting_parameters(layout) => {
                    progress.non_members.push((*node, NonMemberReason::ConflictingParameters));
                }
                (Some(_), Some(_)) if !reports.is_same_cluster(layout) => {
                    progress.non_members.push((*node, NonMemberReason::OtherCluster));
                }
                (Some(_), Some(_)) => {}
            }
        }
        progress.alive_to_peers =
            progress.unresponsive.iter().copied().filter(|node| is_alive_to_peers(reports, *node)).collect();
        let statuses = || reports.values().filter_map(|report| report.status.as_ref());
        progress.down_for =
            progress.unresponsive.iter().filter_map(|node| Some((*node, down_for(statuses(), *node)?))).collect();
        // A node that only tracks a partition's owners stores none of its data.
        let same_cluster = reports.iter().filter(|(_, reports)| reports.is_same_cluster(layout));
        let copies: BTreeMap<(PartitionId, NodeId), &PartitionCopy> = same_cluster
            .filter_map(|(node, reports)| Some((node, reports.moves.as_ref()?)))
            .flat_map(|(node, moves)| moves.copies.iter().map(|copy| ((copy.partition, *node), copy)))
            .filter(|(_, copy)| copy.role != CopyRole::NotOwner)
            .collect();
        for partition in layout.partitions() {
            let replicas = copies.range((partition, NodeId::new(0))..=(partition, NodeId::new(u128::MAX)));
            let replicas: BTreeMap<NodeId, &PartitionCopy> = replicas.map(|((_, node), copy)| (*node, *copy)).collect();
            let pending = progress.pending.len();
            let is_settled = settled.contains(&partition);
            progress.add_partition(metadata, partition, &replicas, is_settled);
            if !is_settled {
                progress.unsettled += usize::from(progress.pending.len() == pending);
                progress.awaiting_loss_approval +=
                    usize::from(progress.needs_loss_approval(metadata, partition, &replicas));
            }
        }
        for node in layout.leaving() {
            match metadata.registry().removal(*node).map(|removal| &removal.by) {
                Some(RemovedBy::Itself) => progress.left.push(*node),
                Some(RemovedBy::Admin(_)) => {}
                None => progress.leaving.push(LeavingMember {
                    node: *node,
                    copies: copies.keys().filter(|(_, holder)| holder == node).count(),
                    hints: reports
                        .get(node)
                        .and_then(|reports| reports.status.as_ref())
                        .map_or(0, |status| status.hints),
                }),
            }
        }
        progress.required.extend(progress.leaving.iter().map(|leaving| leaving.node));
        progress
    }

    /// Adds one partition to the rebalance progress totals. `replicas` holds the state that each member reported for
    /// its replica of the partition.
    fn add_partition(
        &mut self,
        metadata: &ClusterMetadata,
        partition: PartitionId,
        replicas: &BTreeMap<NodeId, &PartitionCopy>,
        is_settled: bool,
    ) {
        let size = replicas.values().map(|copy| copy.bytes).max().unwrap_or_default();
        let moving_owners = || replicas.values().filter(|copy| copy.is_moving && copy.role == CopyRole::Owner);
        self.required.extend(replicas.values().flat_map(|copy| &copy.waits_for));
        for to in metadata.layout().owners(partition) {
            let is_new = metadata.previous_layout().is_some_and(|before| !before.is_owner(partition, to));
            let copy = replicas.get(&to);
            let is_transferred = match copy {
                // A continuing owner takes part in the move but already has the data.
                Some(copy) => copy.role == CopyRole::Owner && !(is_new && copy.is_moving),
                None => self.unresponsive.contains(&to) && (is_settled || !is_new),
            };
            if is_new || !is_transferred {
                self.copies += 1;
                self.bytes += size;
                self.bytes_transferred +=
                    if is_transferred { size } else { copy.map_or(0, |copy| copy.bytes.min(size)) };
            }
            if is_transferred {
                continue;
            }
            let mut waits_for: BTreeSet<NodeId> = copy.into_iter().flat_map(|copy| copy.waits_for.clone()).collect();
            if waits_for.is_empty() {
                waits_for.extend(moving_owners().flat_map(|copy| &copy.waits_for));
            }
            // A new copy that waits for no particular node is giving an absent owner time to return.
            if waits_for.remove(&to) && copy.is_some() {
                let was_owner = |node: &&NodeId| {
                    metadata.previous_layout().is_some_and(|previous| previous.is_owner(partition, **node))
                };
                waits_for.extend(self.unresponsive.iter().filter(was_owner));
            }
            let is_unverified = |node: &NodeId| *node != to && replicas.get(node).is_some_and(|copy| copy.unverified);
            let unverified: BTreeSet<NodeId> = waits_for.iter().copied().filter(is_unverified).collect();
            self.required.insert(to);
            // An unverified owner in turn waits for all the others.
            if !unverified.is_empty() {
                let owners_in = metadata.previous_layout().unwrap_or(metadata.layout());
                self.required.extend(owners_in.owners(partition));
            }
            self.pending.push(PendingTransfer { partition, to, started: copy.is_some(), waits_for, unverified });
        }
        // An out node may be unable to delete its copies, and no move depends on that.
        let holders = replicas.keys().filter(|node| !metadata.layout().is_out(**node));
        self.draining += holders.filter(|node| !metadata.layout().is_owner(partition, **node)).count();
        self.pinned += replicas.values().filter(|copy| copy.role == CopyRole::Pinned).count();
    }

    /// Returns whether a partition's move is blocked until an administrator accepts that writes stored on dead members
    /// may be lost.
    fn needs_loss_approval(
        &self,
        metadata: &ClusterMetadata,
        partition: PartitionId,
        replicas: &BTreeMap<NodeId, &PartitionCopy>,
    ) -> bool {
        let registry = metadata.registry();
        if data_loss::awaiting_loss_approval(registry).next().is_none() {
            return false;
        }
        // After a pause, the previous layout no longer lists the old owners, so count those that report as owners.
        let surviving = replicas.values().filter(|copy| copy.role == CopyRole::Owner).count() + self.unresponsive.len();
        let before = metadata.previous_layout();
        let copies = before.map_or(0, Layout::replica_set_size).max(metadata.layout().replica_set_size());
        let dead = copies.saturating_sub(surviving).min(data_loss::dead_members(registry).count());
        let unverified = replicas.values().filter(|copy| copy.role == CopyRole::Owner && copy.unverified).count();
        let is_unverified = |node| replicas.get(&node).is_some_and(|copy| copy.unverified);
        dead > 0 && (dead + unverified) * 2 >= copies
            || before.is_some_and(|before| {
                !data_loss::unapproved_missing_owners(registry, &ReplicaSet::of(before, partition), is_unverified)
                    .is_empty()
            })
    }

    /// Returns whether the rebalance is complete.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.pending.is_empty() && self.unsettled == 0 && self.draining == 0 && self.leaving.is_empty()
    }

    /// Returns the number of replicas that have reached their new owners.
    #[must_use]
    pub fn moved(&self) -> usize {
        self.copies - self.pending.len()
    }

    /// Builds the output of `cluster progress --json`.
    #[must_use]
    pub fn to_json(&self, metadata: &ClusterMetadata) -> Json {
        let roster = metadata.roster();
        let names =
            |nodes: &mut dyn Iterator<Item = NodeId>| nodes.map(|node| roster.name_of(node)).collect::<Vec<_>>();
        let pending = self.pending.iter().map(|pending| {
            json!({
                "partition": pending.partition.as_u16(),
                "to": roster.name_of(pending.to),
                "started": pending.started,
                "waits_for": names(&mut pending.waits_for.iter().copied()),
            })
        });
        let members = metadata.registry().members().map(|member| member.id);
        json!({
            "layout": metadata.layout().id().to_string(),
            "author": metadata.layout().author(),
            "paused": metadata.layout().is_paused(),
            "out": names(&mut members.filter(|node| metadata.layout().is_out(*node))),
            "done": self.is_done(),
            "copies": self.copies,
            "moved": self.moved(),
            "bytes": self.bytes,
            "bytes_transferred": self.bytes_transferred,
            "pending": pending.collect::<Vec<_>>(),
            "unsettled": self.unsettled,
            "awaiting_loss_approval": self.awaiting_loss_approval,
            "draining": self.draining,
            "kept_for_backup": self.pinned,
            "leaving": names(&mut self.leaving.iter().map(|leaving| leaving.node)),
            "unresponsive": names(&mut self.unresponsive.iter().copied()),
            "non_members": names(&mut self.non_members.iter().map(|(node, _)| *node)),
        })
    }
}

/// Returns the partitions that have finished moving to the nodes that `layout` assigns them to. A report from one
/// replica is enough, provided that its node already uses `layout`.
#[must_use]
pub fn settled_partitions(layout: &Layout, reports: &BTreeMap<NodeId, MemberReport>) -> BTreeSet<PartitionId> {
    let moves =
        reports.values().filter(|reports| reports.is_same_cluster(layout)).filter_map(|reports| reports.moves.as_ref());
    let copies = moves.filter(|moves| moves.layout == layout.id()).flat_map(|moves| &moves.copies);
    copies.filter(|copy| copy.role == CopyRole::Owner && !copy.is_moving).map(|copy| copy.partition).collect()
}

/// Returns the out nodes whose copies are known to be rebuilt: each partition is settled, or moves between other nodes.
#[must_use]
pub fn rebuilt_nodes(layout: &Layout, reports: &BTreeMap<NodeId, MemberReport>) -> BTreeSet<NodeId> {
    let settled = settled_partitions(layout, reports);
    let mut rebuilt: BTreeSet<_> = layout.healing().out.keys().copied().collect();
    for partition in layout.partitions().filter(|partition| !settled.contains(partition)) {
        let statuses = reports.values().filter_map(|report| report.status.as_ref());
        let sets = statuses.filter_map(|status| status.health.replicas.moving_sets.get(&partition));
        let owners: BTreeSet<_> = sets.flatten().flatten().collect();
        rebuilt.retain(|node| !owners.is_empty() && !owners.contains(node));
    }
    rebuilt
}

#[cfg(test)]
mod tests;
