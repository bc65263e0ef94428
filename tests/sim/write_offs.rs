//! The discard of a written-off node's data, and the part of checker 38 for I45 (write-offs are safe).
//!
//! The checks compare the epochs that the nodes have really entered. A discard does not make a node degraded, so all
//! other checkers apply in full, except to the writes that [`give_up_last_copies`] names.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::epoch::Verification;
use quorate_protocol::purge::{PurgeEpoch, PurgeState, WRITE_OFF_EPOCHS};
use quorate_protocol::ring::Layout;
use quorate_protocol::types::{Hlc, NodeId};
use quorate_protocol::version::Dot;
use quorate_shard::VoteState;

use crate::checkers::convergence::CONVERGENCE_NS_MAX;
use crate::checkers::history::ItemHistory;
use crate::checkers::violation::Checker;
use crate::cluster::SimCluster;
use crate::control::polls;
use crate::event::{MS, SimEvent};
use crate::node::{SimNode, node_id};
use crate::{healing, process};

/// The least distance between the last epoch of a written-off node and the cluster's. The node may have entered one
/// more epoch than the others know, with their reports.
const WRITE_OFF_LAG: u32 = WRITE_OFF_EPOCHS - 1;

/// The facts from which the checker decides whether a node may be written off.
#[derive(Debug, Default)]
pub(crate) struct WriteOffHistory {
    /// The highest epoch that each node has entered, with any disk.
    last_epochs: BTreeMap<u16, PurgeEpoch>,
    /// The time at which each node last entered an epoch after it had been left behind.
    returned_at: BTreeMap<u16, u64>,
    /// The nodes that have learned of the loss of their previous disk.
    lost_disks: BTreeMap<u16, LostDisk>,
    /// The epoch in which each node last returned after a write-off.
    refilled_in: BTreeMap<u16, PurgeEpoch>,
    /// The out nodes that a layout has shown as written off, each with the time at which it went out.
    written_off: BTreeSet<(NodeId, u64)>,
    /// The time since which each node has had a majority loss whenever it reported its purge progress.
    majority_losses: BTreeMap<u16, u64>,
    /// The cut that the horizon must pass while a node stays dead, and the deadline for that.
    pub(crate) purge_goal: Option<(Hlc, u64)>,
}

/// The moment at which a node learned that it had lost its previous disk.
#[derive(Debug, Clone, Copy)]
struct LostDisk {
    at: u64,
    /// The node's epoch, or `PurgeEpoch::NONE` until it is admitted.
    epoch: PurgeEpoch,
}

/// Records whether a node knows that it has lost its disk.
pub(crate) fn record_verification(sim: &mut SimCluster, node_idx: u16, verification: Verification) {
    if verification.has_lost_writes() {
        let epoch = sim.nodes[usize::from(node_idx)].purge_epoch;
        sim.write_offs.lost_disks.insert(node_idx, LostDisk { at: sim.now, epoch });
    }
}

/// Records whether a node has a majority loss while it reports its purge progress.
pub(crate) fn record_majority_loss(sim: &mut SimCluster, node_idx: u16) {
    if has_majority_loss(&sim.nodes[usize::from(node_idx)]) {
        sim.write_offs.majority_losses.entry(node_idx).or_insert(sim.now);
    } else {
        sim.write_offs.majority_losses.remove(&node_idx);
    }
}

fn has_majority_loss(node: &SimNode) -> bool {
    let mut shards = node.shards.iter().flat_map(|state| &state.shard);
    shards.any(|shard| shard.partitions_in(VoteState::MajorityLost).next().is_some())
}

/// Returns the members that have reported a majority loss since before the time `until`, and still have it.
pub(crate) fn members_with_majority_loss(sim: &SimCluster, until: u64) -> Vec<u16> {
    let reported = sim.write_offs.majority_losses.iter().filter(|(_, since)| **since <= until).map(|(at, _)| *at);
    reported.filter(|at| sim.nodes.get(usize::from(*at)).is_some_and(has_majority_loss)).collect()
}

/// Returns the number of epochs by which a node has stayed behind `epoch`.
fn lag(sim: &SimCluster, node_idx: u16, epoch: PurgeEpoch) -> u32 {
    let last_epoch = sim.write_offs.last_epochs.get(&node_idx).copied().unwrap_or_default();
    epoch.as_u32().saturating_sub(last_epoch.as_u32())
}

/// Returns whether the frame fence has rejected a node at any time from `since`, because it was excused.
pub(crate) fn was_left_behind(sim: &SimCluster, node_idx: u16, since: u64) -> bool {
    let has_returned = sim.write_offs.returned_at.get(&node_idx).is_some_and(|at| *at >= since);
    sim.options.has_healing() && (has_returned || lag(sim, node_idx, sim.purge.epoch) > 1)
}

/// Returns the number of epochs that a node has missed, according to each other node whose frames are accepted.
pub(crate) fn epochs_missed(sim: &SimCluster, node_idx: u16) -> impl Iterator<Item = u32> {
    let id = node_id(node_idx);
    let others = sim.nodes.iter().filter(move |node| node.view.me != id && sim.purge.epoch.accepts(node.purge_epoch));
    others.filter_map(|node| node.purge_status(sim.now)).map(move |status| status.excused.missed_by(id))
}

/// Checks the purge state that a node is about to apply, and records its epoch.
pub(crate) fn check_purge_state(sim: &mut SimCluster, node_idx: u16, state: PurgeState) {
    if !sim.options.has_healing() {
        return;
    }
    if let Some(fault) = broken_rule(sim, node_idx, state) {
        sim.report_violation(Checker::Healing, format!("n{} enters epoch {}, but {fault}", node_idx + 1, state.epoch));
    }
    if let Some(lost) = sim.write_offs.lost_disks.get_mut(&node_idx).filter(|lost| lost.epoch == PurgeEpoch::NONE) {
        lost.epoch = state.epoch;
    }
    // The disk of a node that was written off held nothing that is needed.
    if lag(sim, node_idx, state.epoch) >= WRITE_OFF_LAG {
        sim.write_offs.refilled_in.insert(node_idx, state.epoch);
    }
    let identity = sim.identity(node_idx);
    if lag(sim, identity, sim.purge.epoch) > 1 {
        sim.write_offs.returned_at.insert(identity, sim.now);
    }
    let last_epoch = sim.write_offs.last_epochs.entry(identity).or_default();
    *last_epoch = state.epoch.max(*last_epoch);
}

fn broken_rule(sim: &SimCluster, node_idx: u16, state: PurgeState) -> Option<String> {
    let node = &sim.nodes[usize::from(node_idx)];
    let is_admission = node.purge_epoch == PurgeEpoch::NONE;
    // The two processes of a cloned node do not share their epochs.
    if node.cloned {
        return None;
    }
    let last_epoch = sim.write_offs.last_epochs.get(&node_idx).copied().unwrap_or_default();
    if is_admission && state.epoch.as_u32() + 2 < last_epoch.as_u32() {
        return Some(format!("it has been in epoch {last_epoch} before"));
    }
    if is_admission || state.epoch < sim.purge.epoch {
        return None;
    }
    if let Some(missed) = epochs_missed(sim, node_idx).min().filter(|missed| *missed >= WRITE_OFF_EPOCHS / 2) {
        return Some(format!("the others have excused it for {missed} epochs"));
    }
    let is_member = |at: &u16| !sim.nodes[usize::from(*at)].has_left() && sim.declared_dead != Some(*at);
    // A member that has reported the previous epoch lags by one.
    let may_return = |at: &u16| *at != node_idx && (2..=WRITE_OFF_LAG).contains(&lag(sim, *at, state.epoch));
    let excused: Vec<u16> = (0..sim.options.nodes).filter(is_member).filter(may_return).collect();
    if excused.len() > 1 && state.epoch > sim.purge.epoch {
        return Some(format!("the nodes {excused:?} (0-based) are both left behind and not written off"));
    }
    // A node may have reported the epoch of its loss before it learned of that, but not the next one.
    let has_reported_loss = |(at, lost): (&u16, &LostDisk)| {
        lost.epoch.as_u32() + 2 == state.epoch.as_u32()
            && lag(sim, *at, state.epoch) == 1
            && sim.write_offs.refilled_in.get(at).is_none_or(|epoch| epoch.as_u32() + 2 < lost.epoch.as_u32())
            && sim.nodes[usize::from(*at)].degraded_at <= Some(lost.at)
    };
    if let Some(needed) = excused.iter().find(|at| lag(sim, **at, state.epoch) <= 3)
        && state.epoch > sim.purge.epoch
        && sim.write_offs.lost_disks.iter().any(has_reported_loss)
    {
        return Some(format!("n{} is left behind although another node has just lost its disk", needed + 1));
    }
    (!excused.is_empty() && state.horizon > sim.purge.horizon)
        .then(|| format!("its horizon has advanced while {excused:?} (0-based) may return with its data"))
}

/// Restarts a node that has asked to discard its data. Sometimes the next start is killed while it drops partitions.
pub(crate) fn restart(sim: &mut SimCluster, node_idx: u16) {
    let at = usize::from(node_idx);
    let missed = lag(sim, sim.identity(node_idx), sim.purge.epoch);
    // Only a degraded node can have an older copy of its disk.
    if missed < WRITE_OFF_LAG && !sim.nodes[at].is_degraded() {
        let message = format!("n{} discards an intact disk after missing only {missed} epochs", node_idx + 1);
        sim.report_violation(Checker::Healing, message);
    }
    // This process has heard from the members only since its start. It tolerates one that lacks data.
    let affected =
        members_with_majority_loss(sim, sim.nodes[at].process.as_ref().map_or(0, |process| process.started_at));
    if affected.len() > 1 {
        let message =
            format!("n{} discards its data although {affected:?} (0-based) have a majority loss", node_idx + 1);
        sim.report_violation(Checker::Healing, message);
    }
    sim.stats.discards += 1;
    give_up_last_copies(sim, node_idx);
    sim.nodes[at].restore_loop = None;
    let is_killed = sim.nemesis_rng.chance(300_000);
    if !is_killed {
        process::stop_cleanly(sim, node_idx);
    }
    process::stop(sim, node_idx, "it was written off");
    let node = &mut sim.nodes[at];
    for partition in node.view.layout.partitions().filter(|_| is_killed && sim.nemesis_rng.chance(500_000)) {
        node.disk.drop_partition(partition);
    }
    let delay = if is_killed { sim.nemesis_rng.between(1, 1_000) * MS } else { MS };
    sim.events.push(sim.now + delay, SimEvent::Start { node: node_idx });
}

/// Withdraws the acknowledgments that the documented limit of a write-off excludes: it is the loss of one disk. A write
/// may therefore go with the node only if W was 1, or if data on another disk was corrupted or lost without
/// notice.
fn give_up_last_copies(sim: &mut SimCluster, node_idx: u16) {
    let others = || (0..).zip(&sim.nodes).filter(|(at, _)| *at != node_idx).map(|(_, node)| node);
    let has_second_loss = (0..)
        .zip(&sim.nodes)
        .any(|(at, node)| at != node_idx && node.degraded_at > sim.write_offs.lost_disks.get(&at).map(|lost| lost.at));
    let mut lost = Vec::new();
    for (write, item, dot, copies) in sim.oracle.acknowledged() {
        if (copies.len() == 1 || has_second_loss)
            && !item.is_forgotten(dot)
            && has_write(&sim.nodes[usize::from(node_idx)], item, dot)
            && !others().any(|other| !other.has_left() && has_write(other, item, dot))
        {
            lost.push((write, dot));
        }
    }
    for (write, dot) in lost {
        sim.log(|| format!("write {write} (dot {dot}) is given up with n{}", node_idx + 1));
        sim.stats.written_off_writes += 1;
        sim.oracle.writes.get_mut(&write).expect("it was acknowledged").acked.retain(|(acked, _)| *acked != dot);
    }
}

/// Returns whether a record or hint on a node's disk includes the write with `dot`.
fn has_write(node: &SimNode, item: &ItemHistory, dot: Dot) -> bool {
    let keys = node.disk.hint_keys(item.partition, &item.key).chain([item.key.as_bytes()]);
    keys.filter_map(|key| item.vector_of(node.disk.stored(item.partition, key))).any(|vector| vector.covers(dot))
}

/// Returns whether over a quarter of the nodes are out, among those that were not written off. A node that returns
/// after its write-off is out for a while longer, which no guard can prevent.
pub(crate) fn has_too_many_out(sim: &mut SimCluster, layout: &Layout) -> bool {
    let out = || layout.healing().out.iter().map(|(node, out)| (*node, out.since_ms));
    let seen = &mut sim.write_offs.written_off;
    seen.extend(out().filter(|(node, _)| layout.is_written_off(*node)));
    let written_off = out().filter(|absence| seen.contains(absence)).count();
    4 * (out().count() - written_off) > usize::from(sim.options.nodes) - written_off
}

/// Returns whether the dead node is healed and the horizon has advanced without it, or a guard forbids that. Reports it
/// if neither happens. The purge ticks resume once the node is healed.
pub(crate) fn has_purged_without_dead(sim: &mut SimCluster) -> bool {
    let Some((cut, deadline)) = sim.write_offs.purge_goal else {
        if !healing::is_settled(sim) {
            return false;
        }
        let Some(decider) = (0..sim.options.nodes).find(|at| sim.nodes[usize::from(*at)].running) else { return true };
        let input = polls::observe(sim, decider);
        if !input.layout.healing().out.keys().any(|dead| input.check_excusal(*dead).is_ok()) {
            return true;
        }
        sim.write_offs.purge_goal = Some((sim.purge.cut, sim.now + CONVERGENCE_NS_MAX));
        sim.events.push(sim.now, SimEvent::PurgeTick);
        return false;
    };
    if sim.now > deadline {
        let status = sim.nodes.iter().find_map(|node| node.purge_status(sim.now));
        sim.report_violation(Checker::Healing, format!("a dead node stops purging, and no guard says why: {status:?}"));
    }
    sim.stats.purges_without_dead += u64::from(sim.purge.horizon > cut);
    sim.purge.horizon > cut
}
