//! The timers of the control threads, and the pace of purge epochs.
//!
//! Every epoch costs an exchange per pair of replicas. After the load, nodes therefore report only for as long as
//! something is left to purge or a node is an epoch behind, which also lets the final check see an idle cluster.

use quorate_protocol::epoch::Verification;

use super::{ControlInput, operator, seeds, submit};
use crate::cluster::{RunPhase, SimCluster};
use crate::event::{MS, SimEvent};
use crate::node::SimNode;
use crate::{long_outages, restore_loop};

/// The interval between two ticks of a control thread, as in the server.
const TICK_NS: u64 = 100 * MS;
/// The number of ticks between two attempts to rejoin, or to have the sources of a rejoin confirmed.
const TICKS_PER_ATTEMPT: usize = 3;
/// The interval at which simulated nodes poll their purge progress after the client workload has ended.
const HEAL_TICK_NS: u64 = 100 * MS;

pub(super) fn schedule(sim: &mut SimCluster, node_idx: u16) {
    let incarnation = sim.nodes[usize::from(node_idx)].incarnation;
    sim.events.push(sim.now + TICK_NS, SimEvent::ControlTick { node: node_idx, incarnation });
}

/// Runs the timers of a node's control thread, and schedules its next tick.
pub(crate) fn tick(sim: &mut SimCluster, node_idx: u16) {
    schedule(sim, node_idx);
    super::run(sim, node_idx);
    if !is_idle(sim, node_idx) {
        return;
    }
    let process = super::process_of(sim, node_idx);
    let ticks = process.ticks;
    process.ticks += 1;
    if ticks.is_multiple_of(TICKS_PER_ATTEMPT) {
        seeds::poll(sim, node_idx, ticks / TICKS_PER_ATTEMPT);
    }
    submit(sim, node_idx, ControlInput::Tick);
    operator::poll(sim, node_idx);
}

/// Returns whether a node's control thread would handle an input now.
pub(super) fn is_idle(sim: &SimCluster, node_idx: u16) -> bool {
    let node = &sim.nodes[usize::from(node_idx)];
    node.paused_until <= sim.now && node.process.as_ref().is_some_and(|process| process.stalled_write.is_none())
}

/// Ticks a control thread as soon as its shards are verified. That is the worst moment for a premature report.
pub(crate) fn tick_if_verified(sim: &mut SimCluster, node_idx: u16) {
    let node = &sim.nodes[usize::from(node_idx)];
    let is_waiting = node.process.as_ref().is_some_and(|process| {
        !matches!(process.snapshot.verification, Verification::Verified | Verification::Resumed)
            && process.reports.is_none()
    });
    let mut shards = node.shards.iter().flat_map(|state| &state.shard);
    if is_waiting && shards.all(|shard| !shard.is_unverified()) && is_idle(sim, node_idx) {
        submit(sim, node_idx, ControlInput::Tick);
    }
}

/// Lets every node that is not paused report its progress in the current purge epoch, and schedules the next such poll.
pub(crate) fn purge_tick(sim: &mut SimCluster) {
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
        restore_loop::poll(sim, node_idx);
        if is_idle(sim, node_idx) {
            submit(sim, node_idx, ControlInput::PurgeTick);
        }
    }
}
