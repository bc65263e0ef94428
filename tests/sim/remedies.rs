//! An operator who restarts nodes and replaces disks, but only if the stop check agrees, as every printed remedy says.
//!
//! The operator sees what `quorate cluster can-stop` sees: the reports of the shards. The checker compares each stop
//! that this allows with the disks. The other owners must have a readable majority of every item, and every write that
//! clients rely on.

use std::collections::BTreeSet;

use quorate_protocol::replica::decode_verified;
use quorate_protocol::ring::{ReplicaState, can_stop};
use quorate_protocol::types::{NodeId, PartitionId};
use quorate_protocol::wire::ReplicaHealth;

use crate::checkers::history::ItemHistory;
use crate::checkers::registers::is_within_tolerance;
use crate::checkers::violation::Checker;
use crate::cluster::SimCluster;
use crate::disk::DiskImage;
use crate::event::{MS, SimEvent};
use crate::node::{SimNode, node_id};
use crate::options::Fault;
use crate::{bad_blocks, nemesis, process};

/// The time within which a shard learns of the damage that its storage has found.
const NOTICE_NS: u64 = 2_000 * MS;

/// The current and pending replica sets of all partitions.
type ReplicaSets = BTreeSet<(PartitionId, Vec<NodeId>)>;

/// Runs the stop check for a node. If it agrees, replaces the node's disk or restarts it.
pub(crate) fn follow(sim: &mut SimCluster, node_idx: u16, duration_ns: u64) {
    if !sim.options.has_majorities() || !is_within_tolerance(sim) || sim.nodes[usize::from(node_idx)].removed {
        return;
    }
    let reports: Vec<_> = sim.nodes.iter().map(|node| report(sim, node)).collect();
    let layout = sim.layout();
    let mut sets: ReplicaSets = layout.partitions().map(|id| (id, layout.owners(id).collect())).collect();
    for (partition, moving) in reports.iter().flatten().flat_map(|report| &report.moving_sets) {
        sets.extend(moving.iter().map(|owners| (*partition, owners.clone())));
    }
    let stopping = node_id(node_idx);
    let quorum = usize::from(sim.options.r.max(sim.options.w));
    let is_allowed = sets.iter().all(|(partition, owners)| {
        let state_of = |node| match &reports[index_of(node)] {
            Some(report) if sim.nodes[index_of(node)].disk.has_partition(*partition) => report.state_of(*partition),
            _ => ReplicaState::Impaired,
        };
        can_stop(owners, quorum, &[stopping], state_of)
    });
    if !is_allowed {
        sim.stats.stops_refused += 1;
        return;
    }
    sim.stats.stops_allowed += 1;
    sim.log(|| format!("the stop check allows stopping n{}", node_idx + 1));
    if let Some(harm) = sim.oracle.items.iter().find_map(|item| find_harm(sim, &sets, stopping, item)) {
        sim.report_violation(Checker::Repairs, format!("the stop check allows stopping n{}, but {harm}", node_idx + 1));
    }
    if sim.options.nemesis.kinds.contains(&Fault::LoseDisk) && sim.nemesis_rng.chance(500_000) {
        bad_blocks::clear(&mut sim.nodes[usize::from(node_idx)]);
        nemesis::swap_disk(sim, node_idx, duration_ns, |disk| drop(disk.replace(DiskImage::default())));
    } else if sim.options.nemesis.kinds.contains(&Fault::Crash) {
        process::stop_cleanly(sim, node_idx);
        process::stop(sim, node_idx, "restarted by an operator");
        sim.events.push(sim.now + duration_ns, SimEvent::Start { node: node_idx });
    }
}

fn index_of(node: NodeId) -> usize {
    usize::try_from(node.as_u128() - 1).expect("at most 50 nodes")
}

/// Returns the state of a node's replicas, or `None` if it does not respond as a member.
fn report(sim: &SimCluster, node: &SimNode) -> Option<ReplicaHealth> {
    if !node.running || node.paused_until > sim.now.saturating_sub(NOTICE_NS) || !node.is_admitted() {
        return None;
    }
    let shards = node.shards.iter().flat_map(|state| &state.shard);
    Some(shards.fold(ReplicaHealth::default(), |health, shard| health.with_shard(&shard.replica_health())))
}

/// Describes what `item` would lack without the node `stopping`.
fn find_harm(sim: &SimCluster, sets: &ReplicaSets, stopping: NodeId, item: &ItemHistory) -> Option<String> {
    let key = item.key.as_bytes();
    let is_usable = |node: &SimNode| {
        let is_unreadable = sim.now >= NOTICE_NS && node.disk.bad_blocks.was_unreadable_at(key, sim.now - NOTICE_NS);
        node.running && node.view.me != stopping && !is_unreadable
    };
    let mut affected =
        sets.iter().filter(|(id, owners)| *id == item.partition && owners.contains(&stopping)).peekable();
    affected.peek()?;
    for (_, owners) in affected {
        if owners.iter().filter(|node| is_usable(&sim.nodes[index_of(**node)])).count() <= owners.len() / 2 {
            return Some(format!("no majority of {owners:?} could then read {:?}", item.address));
        }
    }
    // The stop check cannot know of corruption that no read has found yet.
    let records =
        sim.nodes.iter().filter(|node| is_usable(node)).filter_map(|node| node.disk.stored(item.partition, key));
    let copies: Vec<_> = records.map(|record| decode_verified(&item.address, record).ok()).collect::<Option<_>>()?;
    let is_missing = |dot: &_| !item.is_forgotten(*dot) && !copies.iter().any(|copy| copy.knows(*dot));
    let dot = item.required.iter().find(is_missing)?;
    Some(format!("no other node has {dot} of {:?}", item.address))
}
