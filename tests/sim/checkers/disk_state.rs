//! Checks that read the simulated disks directly, to verify that nodes store what they acknowledged or reported.

use std::collections::BTreeMap;

use quorate_protocol::replica::{ItemKey, KeyKind, Mutation, decode_verified};
use quorate_protocol::ring::{ReplicaConfig, ReplicaRole};
use quorate_protocol::types::{NodeId, PartitionId, WriteId};
use quorate_protocol::version::{Dot, VersionVector};
use quorate_protocol::wire::{Frame, Kind, PutReply, PutRequest};

use super::history::ItemHistory;
use super::violation::{Checker, Violation};
use crate::cluster::SimCluster;
use crate::event::MS;
use crate::network::NOTICE_NS_MAX;
use crate::node::{SimNode, shard_of};
use crate::options::Fault;
use crate::workload::sessions::OperationKind;

/// The time after which even the slowest shard has processed the notification that a peer's process has exited.
const EXIT_NOTICED_NS: u64 = NOTICE_NS_MAX + 100 * MS;

/// Checks that all nodes have the same layout and that every partition has N distinct owners (checker 7).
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
        let message = format!(
            "invalid layout: differs between nodes: {differs}; partition without N distinct owners: \
                 {underreplicated:?}"
        );
        sim.violation = Some(Violation::new(Checker::Owners, message));
    }
}

/// Marks a partition as one whose reads may miss writes. This happens when the partition has moved, but enough owners
/// still use the old replica configuration to form a quorum.
///
/// Under H5 (new owners sync with a quorum), fewer than half of a replica set can miss a move. If R or W is also less
/// than half, those owners can keep serving requests and cannot know that their configuration is outdated
/// (`src/docs/internals/rebalancing.md`, seed 9310036233). The check for lost writes still applies.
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

/// Checks on the disks that every acknowledged write is known to at least one owner (checker 1), and to each owner that
/// acknowledged it and has not lost data since (checker 10).
pub(crate) fn check_acked_writes(sim: &mut SimCluster) {
    for (at, item) in sim.oracle.items.iter().enumerate() {
        let mut joined = VersionVector::new();
        for owner in &item.owners {
            let node = &sim.nodes[usize::from(*owner)];
            joined.join(&item.vector_of(node.disk.stored(item.partition, item.key.as_bytes())).unwrap_or_default());
        }
        let lost_data = |node: u16| sim.nodes[usize::from(node)].is_degraded();
        if let Some((write, dot)) = sim.oracle.find_lost_write(at, &joined, usize::from(sim.options.w), &lost_data) {
            let message = format!(
                "acknowledged write {write} (dot {dot}) of {:?} is on no owner and was never replaced; owners \
                 (0-based) {:?}, acknowledged by {:?}, degraded nodes {:?}",
                item.address,
                item.owners,
                sim.oracle.writes.get(&write).map(|write| &write.acked),
                sim.nodes
                    .iter()
                    .enumerate()
                    .filter(|(_, node)| node.is_degraded())
                    .map(|(at, _)| at)
                    .collect::<Vec<_>>()
            );
            sim.report_violation(Checker::AckedWrites, message);
            return;
        }
    }
    for (write_id, item, dot, copies) in sim.oracle.acknowledged() {
        for (node_idx, fsynced) in copies {
            // A fallback has handed off its hint by now.
            if !item.owners.contains(node_idx) {
                continue;
            }
            let node = &sim.nodes[usize::from(*node_idx)];
            let record = node.disk.stored(item.partition, item.key.as_bytes());
            let decoded = record.and_then(|record| decode_verified(&item.address, record).ok());
            if node.is_degraded()
                || item.is_forgotten(dot)
                || decoded.is_some_and(|stored| stored.context().covers(dot))
            {
                continue;
            }
            let message = format!(
                "n{} acknowledged write {write_id} (dot {dot}, fsynced: {fsynced}) of {:?} but has no record of \
                 it, although no fault destroyed its data",
                node_idx + 1,
                item.address
            );
            sim.violation.get_or_insert(Violation::new(Checker::Durability, message));
            return;
        }
    }
}

/// Checks that each node's hint count, on which purging relies, matches its disk, and that the hints for each target
/// stay within the configured size limit (checker 9).
pub(crate) fn check_hint_usage(sim: &mut SimCluster) {
    for (node, node_idx) in sim.nodes.iter().zip(1..) {
        // A shard notices discarded hints only when it lists them. `undelivered_hints` checks that it does.
        let is_explained = |counted, stored| (stored..=stored + node.disk.discarded_hints).contains(&counted);
        let sizes = node.disk.stored_hints().map(|(_, record)| record.len() as u64);
        let (stored, bytes) = sizes.fold((0, 0), |(count, bytes), size| (count + 1, bytes + size));
        let counted: u64 =
            node.shards.iter().filter_map(|sim_shard| Some(sim_shard.shard.as_ref()?.hint_usage().0)).sum();
        if node.running && !is_explained(counted, stored) {
            let message = format!("n{node_idx} reports a hint count of {counted}, but its disk has {stored}");
            sim.report_violation(Checker::Bounds, message);
            return;
        }
        let stored = node.disk.stored_key_hints().count() as u64;
        let counted: u64 = node.shards.iter().filter_map(|state| Some(state.shard.as_ref()?.key_hint_count())).sum();
        if node.running && !is_explained(counted, stored) {
            let message = format!("n{node_idx} reports a key hint count of {counted}, but its disk has {stored}");
            sim.report_violation(Checker::Bounds, message);
            return;
        }
        // The limit of a simulated shard is fixed, whereas a server divides one limit among its shards.
        let limit = sim.options.hint_bytes_max * (node.shards.len() + node.former_shards) as u64;
        // Hints for former owners are redirected to the new owners, regardless of the limit.
        let limit = if sim.options.has_rebalancing() { limit * u64::from(sim.options.nodes) } else { limit };
        // The total is usually within the per-target limit, which avoids parsing the keys.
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
            let message = format!("n{node_idx} stores {bytes} bytes of hints for {target}; the limit is {limit}");
            sim.report_violation(Checker::Bounds, message);
            return;
        }
    }
}

/// Checks a node that has just rejoined read quorums after possible data loss (checker 10). Every write that the node
/// ever reported as fsynced must be durable on its disk, because a power loss now would not exclude the node from read
/// quorums again.
pub(crate) fn check_verified_node(sim: &mut SimCluster, node_idx: u16) {
    let node = &sim.nodes[usize::from(node_idx)];
    // An exchange partner supplies only the items that it can read, and only for partitions that it owns.
    if sim.options.has_rebalancing() || sim.options.nemesis.kinds.contains(&Fault::ReadErrors) || node.cloned {
        return;
    }
    let is_missing = |(_, item, dot, copies): &(WriteId, &ItemHistory, Dot, &Vec<(u16, bool)>)| {
        let is_intact_owner =
            |(other, _): &(u16, bool)| item.owners.contains(other) && !sim.nodes[usize::from(*other)].is_degraded();
        let is_owed =
            item.owners.contains(&node_idx) && copies.contains(&(node_idx, true)) && copies.iter().any(is_intact_owner);
        let stored = || item.vector_of(node.disk.stored_durably(item.partition, item.key.as_bytes()));
        is_owed
            && !item.is_forgotten(*dot)
            && stored().is_some_and(|stored| !stored.covers(*dot))
            && !item.vanished_on.contains(&node_idx)
    };
    let Some((_, item, dot, _)) = sim.oracle.acknowledged().find(is_missing) else { return };
    let message = format!(
        "n{} counts toward read quorums again, but {dot} of {:?}, which it reported as fsynced, is not durable",
        node_idx + 1,
        item.address
    );
    sim.report_violation(Checker::Durability, message);
}

/// Checks that a put reply does not list a replica that has stopped and lost the write: checker 10, I7 (acknowledgments
/// are accurate). Such a replica is tolerated if the coordinator may not have noticed the exit yet.
///
/// This check runs when the reply is sent. A separate check runs when the client receives the reply, but skips nodes
/// that may have lost data.
pub(crate) fn check_reported_copies(sim: &mut SimCluster, node_idx: u16, operation: u64, response: &Frame) {
    // With rebalancing, a node may also lack its copy because it has handed over the partition.
    if response.kind() != Some(Kind::PutReply) || sim.options.has_rebalancing() {
        return;
    }
    let op_kind = sim.workload.operations.get(&operation).map(|operation| &operation.kind);
    let Some(OperationKind::Put { item, write_id, .. }) = op_kind else { return };
    let (item, coordinator) = (&sim.oracle.items[*item], &sim.nodes[usize::from(node_idx)]);
    let Ok(PutReply { dot, stored, .. }) = PutReply::decode(response.body.clone()) else { return };
    // If another node also received the request, this node may be relaying a much older reply from it.
    let is_coordinator = sim.oracle.writes.get(write_id).is_some_and(|write| write.coordinators == [node_idx]);
    if !is_coordinator || item.is_forgotten(dot) {
        return;
    }
    let is_reported = |node: &&SimNode| stored.copies.iter().any(|copy| copy.primary && copy.node == node.view.me);
    let is_known_to_have_ended =
        |node: &&SimNode| node.stopped_at.max(coordinator.paused_until) + EXIT_NOTICED_NS < sim.now;
    let lacks = |node: &&SimNode| {
        let stored_vector = || item.vector_of(node.disk.stored(item.partition, item.key.as_bytes()));
        node.is_degraded()
            && !node.corrupt
            && !node.cloned
            && stored_vector().is_some_and(|stored_vector| !stored_vector.covers(dot))
    };
    let Some(node) = sim.nodes.iter().filter(is_reported).filter(is_known_to_have_ended).find(lacks) else { return };
    let message = format!(
        "n{} reported to operation {operation} that {dot} of {:?} is stored on n{}, which lost it at {} ms",
        node_idx + 1,
        item.address,
        sim.index_of(node.view.me) + 1,
        node.stopped_at / MS
    );
    sim.report_violation(Checker::Durability, message);
}

/// Records for [`check_coordinator`] that node `from` forwards `frame` to node `to`, if the frame is a sloppy put.
pub(crate) fn record_forward(sim: &mut SimCluster, from: u16, to: u16, frame: Frame) {
    if frame.kind() == Some(Kind::Put)
        && let Ok(put) = PutRequest::decode(frame.body)
        && put.consistency.is_sloppy()
        && !sim.nodes[0].view.table_defaults.is_strict
    {
        sim.oracle.sloppy_forwards.insert((put.write_id, from, to));
    }
}

/// Checks that a node that has just coordinated a write to `partition` is not a new owner that is still catching up,
/// unless the write is sloppy and the node first sent it to every current owner: checker 7, H7 (joining owners defer).
///
/// A node skips owners that it considers down, so the rule is checked only in simulation runs without failures.
pub(crate) fn check_coordinator(sim: &mut SimCluster, node_idx: u16, partition: PartitionId) {
    let has_failures = sim.options.nemesis.kinds != [Fault::ChangeLayout]
        || sim.options.network.garbage > 0
        || sim.stats.unreachable_verdicts > 0
        || sim.nodes.iter().any(|node| node.has_left() || node.is_degraded());
    let Some(shard) = shard_of(&sim.nodes[usize::from(node_idx)], partition).filter(|_| !has_failures) else { return };
    let write = sim.oracle.newest_write.expect("the node has just coordinated a write");
    let was_tried = |owner: &NodeId| sim.oracle.sloppy_forwards.contains(&(write, node_idx, sim.index_of(*owner)));
    if shard.moves().iter().any(|status| status.partition == partition && status.role == ReplicaRole::Joining)
        && !shard.replica_config(partition).current().owners().iter().all(was_tried)
    {
        sim.report_violation(
            Checker::Owners,
            format!("n{} coordinated a write while joining {partition}", node_idx + 1),
        );
    }
}
