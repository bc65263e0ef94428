//! Runs each node's `PurgeTracker`. The counterpart of `server::node::purge`.
//!
//! Every epoch costs an exchange per pair of replicas. After the load, nodes therefore report only for as long as
//! something is left to purge or a node is an epoch behind, which also lets the final check see an idle cluster.

use std::time::Duration;

use quorate_protocol::purge::{
    DiskOrigin, PurgeConfig, PurgeEpoch, PurgeOutput, PurgeTracker, QUIET_EPOCHS, StaleDisk,
};
use quorate_protocol::types::{Instant, NodeId};
use quorate_protocol::wire::{Kind, encode_control};

use crate::bugs::SimBug;
use crate::checkers::deletes;
use crate::checkers::violation::Checker;
use crate::cluster::{RunPhase, SimCluster};
use crate::disk::DiskImage;
use crate::event::{MS, SimEvent};
use crate::input::ShardInput;
use crate::node::{SimNode, node_id};
use crate::{degraded, long_outages, process, write_offs};

/// The interval at which simulated nodes poll their purge progress after the client workload has ended.
const HEAL_TICK_NS: u64 = 100 * MS;

/// The state of `Fault::RestoreLoop`, which repeatedly restores a node from a backup to test that purging waits for
/// enough epochs without data loss.
///
/// The node is restored in every purge epoch, and the next backup is taken as soon as it may replicate again, before it
/// is repaired. Old data thus survives any number of epochs without the disk being rejected as too old.
#[derive(Debug)]
pub(crate) struct RestoreLoop {
    backup: DiskImage,
    /// The cluster's purge epoch when the node was last restored from a backup.
    restored_in: PurgeEpoch,
    restores_left: u32,
}

/// Starts a fault that restores a node from the same backup in every purge epoch. Does nothing if the node is already
/// in such a [`RestoreLoop`], or if the cluster cannot tolerate losing the node's data.
pub(crate) fn start_restore_loop(sim: &mut SimCluster, node_idx: u16) {
    if sim.nodes[usize::from(node_idx)].restore_loop.is_none() && degraded::try_degrade(sim, node_idx) {
        let node = &mut sim.nodes[usize::from(node_idx)];
        let (backup, restores_left) = (node.disk.image(), 2 * QUIET_EPOCHS);
        node.restore_loop = Some(RestoreLoop { backup, restored_in: sim.purge.epoch, restores_left });
    }
}

fn continue_restore_loop(sim: &mut SimCluster, node_idx: u16) {
    let at = usize::from(node_idx);
    let Some(mut state) = sim.nodes[at].restore_loop.take_if(|state| state.restored_in < sim.purge.epoch) else {
        return;
    };
    if state.restores_left == 0 || sim.phase != RunPhase::Load {
        return;
    }
    let purge_record = sim.nodes[at].disk.boot_record.purge_record.clone();
    replace_disk(sim, node_idx, state.backup.clone(), "it is restored from the previous epoch's backup");
    // A node is in the current epoch by now, and is admitted in the same one.
    state.backup.boot_record.purge_record = purge_record;
    (state.restored_in, state.restores_left) = (sim.purge.epoch, state.restores_left - 1);
    sim.nodes[at].restore_loop = Some(state);
}

/// Creates the `PurgeTracker` of a simulated process that is starting.
pub(crate) fn start(sim: &mut SimCluster, node_idx: u16, origin: DiskOrigin) {
    let (now, node) = (Instant::from_nanos(sim.now), &mut sim.nodes[usize::from(node_idx)]);
    // The ticks set the pace, so the tracker's own minimum only has to be shorter than a tick.
    let purge_after = Duration::from_millis(1) * QUIET_EPOCHS;
    let config = PurgeConfig { me: node.view.me, purge_after, accept_loss: false };
    let stored = node.disk.boot_record.purge_record.as_deref();
    let mut tracker = PurgeTracker::new(now, config, (origin, stored), peers_of(node)).expect("a valid purge record");
    if let Some(SimBug::Purge(bug)) = sim.options.bug {
        tracker.inject_bug(bug);
    }
    node.purge_tracker = Some(tracker);
    write_offs::report_lost_disk(sim, node_idx);
    drain_outputs(sim, node_idx);
}

/// Returns the IDs of the other nodes in `node`'s member list, excluding removed members.
pub(crate) fn peers_of(node: &SimNode) -> Vec<NodeId> {
    node.metadata.registry().members().map(|member| member.id).filter(|id| *id != node.view.me).collect()
}

/// Lets every node that is not paused report its progress in the current purge epoch, and schedules the next such poll.
pub(crate) fn tick(sim: &mut SimCluster) {
    long_outages::poll(sim);
    // A node that missed the start of an epoch cannot complete an exchange until a peer's tick repeats the gossip.
    let lags = |node: &SimNode| {
        node.shards.iter().flat_map(|state| &state.shard).any(|shard| shard.purge_progress().epoch < sim.purge.epoch)
    };
    let has_work = |node: &SimNode| {
        !node.removed && (!node.is_admitted() || lags(node) || node.disk.has_purge_rows_below(sim.required_horizon))
    };
    let (is_active, interval) = match sim.phase {
        RunPhase::Load => (true, sim.options.purge_tick_ms * MS),
        RunPhase::Heal => (sim.nodes.iter().any(has_work), HEAL_TICK_NS),
        RunPhase::Death if sim.write_offs.purge_goal.is_some() => (true, HEAL_TICK_NS),
        _ => return,
    };
    sim.events.push(sim.now + interval, SimEvent::PurgeTick);
    for node_idx in (0_u16..).take(if is_active { sim.nodes.len() } else { 0 }) {
        continue_restore_loop(sim, node_idx);
        let node = &mut sim.nodes[usize::from(node_idx)];
        let progress: Vec<_> =
            node.shards.iter().filter_map(|state| Some(state.shard.as_ref()?.purge_progress())).collect();
        let (now, verified) = (node.clocks(sim.now), !node.is_unverified());
        if let Some(tracker) = node.purge_tracker.as_mut().filter(|_| node.paused_until <= sim.now) {
            tracker.handle_tick(now.instant, now.wall_time, &progress, verified);
            drain_outputs(sim, node_idx);
        }
    }
}

/// Passes the excusable members to a simulated node's `PurgeTracker`, and executes the actions that it has requested.
pub(crate) fn drain_outputs(sim: &mut SimCluster, node_idx: u16) {
    let at = usize::from(node_idx);
    let wrongly_marked = long_outages::wrongly_marked(sim).map(node_id);
    let excusable: Vec<_> = sim.nodes[at].view.layout.excused().chain(wrongly_marked).collect();
    let Some(tracker) = &mut sim.nodes[at].purge_tracker else { return };
    tracker.set_excusable(excusable);
    for output in tracker.drain().collect::<Vec<_>>() {
        match output {
            PurgeOutput::Persist(record) => sim.nodes[at].disk.boot_record.purge_record = Some(record),
            PurgeOutput::Apply(state) => {
                sim.trace(|| Some(format!("n{} applies {state:?}", node_idx + 1)));
                match state {
                    Some(state) => write_offs::check_purge_state(sim, node_idx, state),
                    None => sim.stats.withdrawals += 1,
                }
                sim.push_input_all(node_idx, || ShardInput::Purge(state));
                sim.proposals.reads.horizons.insert(node_idx, state.unwrap_or_default().horizon);
                deletes::handle_purge_state(sim, node_idx, state.unwrap_or_default());
            }
            PurgeOutput::Send(..) if long_outages::loses_reports(sim, node_idx) => {}
            PurgeOutput::Send(to, gossip) => {
                sim.send_control_request(node_idx, to, Kind::PurgeGossip, encode_control(&gossip));
            }
            PurgeOutput::Stop(stale) => return empty_stale_disk(sim, node_idx, &stale),
            PurgeOutput::Discard => return write_offs::restart(sim, node_idx),
        }
    }
}

/// Empties a node's data directory and restarts the node. This simulates what an operator must do when the directory is
/// rejected for being too many purge epochs behind.
fn empty_stale_disk(sim: &mut SimCluster, node_idx: u16, stale: &StaleDisk) {
    if !sim.nodes[usize::from(node_idx)].is_degraded() {
        sim.report_violation(
            Checker::Durability,
            format!("n{} is fenced with an intact disk: {stale:?}", node_idx + 1),
        );
    }
    sim.stats.fenced_disks += 1;
    sim.nodes[usize::from(node_idx)].restore_loop = None;
    replace_disk(sim, node_idx, DiskImage::default(), "its data directory is too old, and is emptied");
}

fn replace_disk(sim: &mut SimCluster, node_idx: u16, image: DiskImage, reason: &str) {
    process::stop(sim, node_idx, reason);
    let node = &mut sim.nodes[usize::from(node_idx)];
    node.degraded_at = Some(sim.now);
    drop(node.disk.replace(image));
    sim.events.push(sim.now + MS, SimEvent::Start { node: node_idx });
}
