//! Checkers that look into disks, and ask no node: what is said to be there, or to be known, is.

use std::collections::BTreeMap;

use quorate_protocol::replica::{ItemKey, KeyKind, Mutation, decode_verified};
use quorate_protocol::ring::{ReplicaConfig, ReplicaRole};
use quorate_protocol::types::{NodeId, PartitionId, WriteId};
use quorate_protocol::version::{Dot, VersionVector};
use quorate_protocol::wire::{Frame, Kind, PutReply};

use super::history::ItemHistory;
use super::violation::{Checker, Violation};
use crate::cluster::SimCluster;
use crate::event::MS;
use crate::network::NOTICE_NS_MAX;
use crate::node::{SimNode, shard_of};
use crate::options::Fault;
use crate::workload::sessions::OperationKind;

/// After so long a shard has had its turn with the news that a peer's process has ended, however slow it is.
const EXIT_NOTICED_NS: u64 = NOTICE_NS_MAX + 100 * MS;

/// Checker 7: N distinct owners, and all nodes have one layout.
pub(crate) fn check_owners(sim: &mut SimCluster) {
    let first = &sim.nodes[0].view.layout;
    let differs = sim.nodes.iter().any(|node| node.view.layout != *first);
    let underreplicated = first.partitions().find(|partition| {
        let mut owners = first.owner_indices(*partition).to_vec();
        owners.sort_unstable();
        owners.dedup();
        owners.len() != usize::from(sim.options.n)
    });
    if differs || underreplicated.is_some() {
        let message =
            format!("the nodes' layouts differ ({differs}) or {underreplicated:?} has fewer than N distinct owners");
        sim.violation = Some(Violation::new(Checker::Owners, message));
    }
}

/// A node writes down who owns a partition: perhaps that a crew has settled without owners that were away.
///
/// H5 leaves fewer than half of a crew behind, who make no majority. But R or W may be as few: those answer alone,
/// under the old name, and nothing that they know could tell them not to. What such requests promise ends there
/// (`deploy/README.md`, seed 9310036233). That no write is lost is checked all the same.
pub(crate) fn record_unsafe_partition(
    sim: &mut SimCluster,
    node_idx: u16,
    Mutation { partition, key, value }: &Mutation,
) {
    let min_quorum = usize::from(sim.options.r.min(sim.options.w));
    if 2 * min_quorum >= usize::from(sim.options.n) || key.first() != Some(&(KeyKind::ReplicaConfig as u8)) {
        return;
    }
    let stored_config = |node: &SimNode| ReplicaConfig::from_record(node.disk.stored_durably(*partition, key)?).ok();
    let after = value.as_ref().and_then(|record| ReplicaConfig::from_record(record).ok());
    let (Some(before), Some(after)) = (stored_config(&sim.nodes[usize::from(node_idx)]), after) else { return };
    let is_behind = |node: &&SimNode| {
        let is_old = |config: ReplicaConfig| {
            config.owners().contains(&node.view.me) && config.clone().join(before.clone()) != config
        };
        !node.removed && stored_config(node).is_some_and(is_old)
    };
    if before.current() != after.current() && sim.nodes.iter().filter(is_behind).count() >= min_quorum {
        sim.oracle.unsafe_partitions.insert(*partition);
    }
}

/// Checkers 1 and 10, without asking the nodes: what was acknowledged is known to the owners together, and each
/// owner that was named and lost nothing still has it.
pub(crate) fn check_acked_writes(sim: &mut SimCluster) {
    for (at, item) in sim.oracle.items.iter().enumerate() {
        let mut joined = VersionVector::new();
        for owner in &item.owners {
            let node = &sim.nodes[usize::from(*owner)];
            joined.join(&item.vector_of(node.disk.stored(item.partition, item.key.as_bytes())).unwrap_or_default());
        }
        let lost_data = |node: u16| sim.nodes[usize::from(node)].is_damaged();
        if let Some((write, dot)) = sim.oracle.find_lost_write(at, &joined, usize::from(sim.options.w), &lost_data) {
            let message = format!(
                "acknowledged write {write} (dot {dot}) of {:?} is on no owner any more, and nothing replaced it; \
                 owners (counted from 0) {:?}, confirmed by {:?}, lost something {:?}",
                item.address,
                item.owners,
                sim.oracle.writes.get(&write).map(|write| &write.acked),
                sim.nodes
                    .iter()
                    .enumerate()
                    .filter(|(_, node)| node.is_damaged())
                    .map(|(at, _)| at)
                    .collect::<Vec<_>>()
            );
            sim.report_violation(Checker::AckedWrites, message);
            return;
        }
    }
    for (write_id, item, dot, copies) in sim.oracle.acknowledged() {
        for (node_idx, fsynced) in copies {
            // What a stand-in kept went home.
            if !item.owners.contains(node_idx) {
                continue;
            }
            let node = &sim.nodes[usize::from(*node_idx)];
            let record = node.disk.stored(item.partition, item.key.as_bytes());
            let decoded = record.and_then(|record| decode_verified(&item.address, record).ok());
            if node.is_damaged() || item.is_forgotten(dot) || decoded.is_some_and(|stored| stored.context().covers(dot))
            {
                continue;
            }
            let message = format!(
                "n{} confirmed write {write_id} (dot {dot}, fsynced: {fsynced}) of {:?}, lost nothing since, and \
                 does not know it",
                node_idx + 1,
                item.address
            );
            sim.violation.get_or_insert(Violation::new(Checker::Durability, message));
            return;
        }
    }
}

/// Checker 9: what a node counts of its hints is what lies on its disk: purging goes by that. And it keeps no more
/// bytes of them for one node than it was told to.
pub(crate) fn check_hint_usage(sim: &mut SimCluster) {
    for (node, node_idx) in sim.nodes.iter().zip(1..) {
        let sizes = node.disk.stored_hints().map(|(_, record)| record.len() as u64);
        let (stored, bytes) = sizes.fold((0, 0), |(count, bytes), size| (count + 1, bytes + size));
        let counted: u64 =
            node.shards.iter().filter_map(|sim_shard| Some(sim_shard.shard.as_ref()?.hint_usage().0)).sum();
        if node.running && counted != stored {
            let message = format!("n{node_idx} counts {counted} hints, and has {stored}");
            sim.report_violation(Checker::Bounds, message);
            return;
        }
        let limit = sim.options.hint_bytes_max * node.shards.len() as u64;
        // What was kept for nodes that own a partition no more is kept for those who do, and never refused.
        let limit = if sim.options.has_rebalancing() { limit * u64::from(sim.options.nodes) } else { limit };
        // Mostly all of them together are within it, and no key has to be taken apart.
        if bytes <= limit {
            continue;
        }
        let mut targets: BTreeMap<NodeId, u64> = BTreeMap::new();
        for (key, record) in node.disk.stored_hints() {
            let parts = ItemKey::from_hint_bytes(key.clone()).and_then(|key| key.hint_parts());
            let Some((hint, _)) = parts else { continue };
            *targets.entry(hint.target).or_default() += record.len() as u64;
        }
        if let Some((target, bytes)) = targets.into_iter().find(|(_, bytes)| *bytes > limit) {
            let message = format!("n{node_idx} keeps {bytes} bytes of hints for {target}; {limit} are the limit");
            sim.report_violation(Checker::Bounds, message);
            return;
        }
    }
}

/// Checker 10: a node that counts again because it was compared has on its platter all that it once called fsynced. A
/// power loss in this moment would not be held against it.
pub(crate) fn check_verified_node(sim: &mut SimCluster, node_idx: u16) {
    let node = &sim.nodes[usize::from(node_idx)];
    // Whoever is compared gives what it can read of a partition that it owns.
    if sim.options.has_rebalancing() || sim.options.nemesis.kinds.contains(&Fault::ReadErrors) || node.cloned {
        return;
    }
    let is_missing = |(_, item, dot, copies): &(WriteId, &ItemHistory, Dot, &Vec<(u16, bool)>)| {
        let is_intact_owner =
            |(other, _): &(u16, bool)| item.owners.contains(other) && !sim.nodes[usize::from(*other)].is_damaged();
        let is_owed =
            item.owners.contains(&node_idx) && copies.contains(&(node_idx, true)) && copies.iter().any(is_intact_owner);
        let stored = || item.vector_of(node.disk.stored_durably(item.partition, item.key.as_bytes()));
        is_owed
            && !item.is_forgotten(*dot)
            && stored().is_some_and(|stored| !stored.covers(*dot))
            && !item.vanished_on.contains(&node_idx)
    };
    let Some((_, item, dot, _)) = sim.oracle.acknowledged().find(is_missing) else { return };
    let message =
        format!("n{} counts again, and {dot} of {:?}, which it called fsynced, is not", node_idx + 1, item.address);
    sim.report_violation(Checker::Durability, message);
}

/// Checker 10: a coordinator names no copy that went with a disk so long ago that it must have noticed
/// the end of that process (I7). When the answer arrives nothing is asked of damaged nodes any more.
pub(crate) fn check_reported_copies(sim: &mut SimCluster, node_idx: u16, operation: u64, response: &Frame) {
    // Who has given a partition away has no copy either.
    if response.kind() != Some(Kind::PutReply) || sim.options.has_rebalancing() {
        return;
    }
    let op_kind = sim.workload.operations.get(&operation).map(|operation| &operation.kind);
    let Some(OperationKind::Put { item, write_id, .. }) = op_kind else { return };
    let (item, coordinator) = (&sim.oracle.items[*item], &sim.nodes[usize::from(node_idx)]);
    let Ok(PutReply { dot, stored, .. }) = PutReply::decode(response.body.clone()) else { return };
    // Where another node was asked too, this one may pass on what that has said long before.
    let is_coordinator = sim.oracle.writes.get(write_id).is_some_and(|write| write.coordinators == [node_idx]);
    if !is_coordinator || item.is_forgotten(dot) {
        return;
    }
    let is_reported = |node: &&SimNode| stored.copies.iter().any(|copy| copy.primary && copy.node == node.view.me);
    let is_known_to_have_ended =
        |node: &&SimNode| node.stopped_at.max(coordinator.paused_until) + EXIT_NOTICED_NS < sim.now;
    let lacks = |node: &&SimNode| {
        let stored_vector = || item.vector_of(node.disk.stored(item.partition, item.key.as_bytes()));
        node.is_damaged()
            && !node.corrupt
            && !node.cloned
            && stored_vector().is_some_and(|stored_vector| !stored_vector.covers(dot))
    };
    let Some(node) = sim.nodes.iter().filter(is_reported).filter(is_known_to_have_ended).find(lacks) else { return };
    let message = format!(
        "n{} tells operation {operation} that {dot} of {:?} is on n{}, which lost it at {} ms",
        node_idx + 1,
        item.address,
        sim.index_of(node.view.me) + 1,
        node.stopped_at / MS
    );
    sim.report_violation(Checker::Durability, message);
}

/// Checker 7: H7 (joining owners defer). A node that has just issued a dot for `partition` must not be joining it.
///
/// The rule applies only while a current owner is reachable, which is known here if nothing ever fails.
pub(crate) fn check_coordinator(sim: &mut SimCluster, node_idx: u16, partition: PartitionId) {
    let has_failures = sim.options.nemesis.kinds != [Fault::Change]
        || sim.options.network.garbage > 0
        || sim.stats.unreachable_verdicts > 0
        || sim.nodes.iter().any(|node| node.removed || node.is_damaged());
    let Some(shard) = shard_of(&sim.nodes[usize::from(node_idx)], partition).filter(|_| !has_failures) else { return };
    if shard.moves().iter().any(|status| status.partition == partition && status.role == ReplicaRole::Joining) {
        sim.report_violation(
            Checker::Owners,
            format!("n{} coordinated a write while joining {partition}", node_idx + 1),
        );
    }
}
