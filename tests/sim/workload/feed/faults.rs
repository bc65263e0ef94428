//! Faults that cost a node its feed logs, and the scripts that combine them with others in a fixed order.

use super::options::FeedScript;
use crate::cluster::{RunPhase, SimCluster};
use crate::event::{FaultRevert, MS, SimEvent};
use crate::node::{SimNode, SimShard, node_id};
use crate::workload::layout_changes::AdminWorkload;
use crate::{links, process};

const A: u16 = 0;
const B: u16 = 1;
/// The node through which the watchers of [`FeedScript::LateQuorum`] read items.
pub(super) const C: u16 = 2;
/// The same for [`FeedScript::WrittenOffOwners`].
pub(super) const D: u16 = 3;

/// The usual duration of a step, which is long enough for a move.
const STEP_NS: u64 = 8_000 * MS;
/// The time by which a script begins. The nodes have verified each other by then.
const BEGIN_NS: u64 = 1_000 * MS;

fn restart(sim: &mut SimCluster, node_idx: u16, reason: &str) {
    process::stop_cleanly(sim, node_idx);
    process::stop(sim, node_idx, reason);
    sim.events.push(sim.now + MS, SimEvent::Start { node: node_idx });
}

/// Restarts a node without a feed log.
fn turn_log_off(sim: &mut SimCluster, node_idx: u16) {
    restart(sim, node_idx, "its feed log is turned off");
    sim.nodes[usize::from(node_idx)].is_feed_log_off = true;
}

/// Injects `Fault::DisableFeedLog`.
pub(crate) fn disable_log(sim: &mut SimCluster, node_idx: u16, duration_ns: u64) {
    if !sim.nodes[usize::from(node_idx)].is_feed_log_off {
        turn_log_off(sim, node_idx);
        sim.events.push(sim.now + duration_ns, SimEvent::RevertFault(FaultRevert::FeedLogOff(node_idx)));
    }
}

/// Ends `Fault::DisableFeedLog`.
pub(crate) fn enable_log(sim: &mut SimCluster, node_idx: u16) {
    restart(sim, node_idx, "its feed log is turned on");
    sim.nodes[usize::from(node_idx)].is_feed_log_off = false;
}

/// Injects `Fault::ChangeShards`.
pub(crate) fn change_shards(sim: &mut SimCluster, node_idx: u16) {
    let count = 1 + sim.nemesis_rng.index(4);
    restart(sim, node_idx, &format!("it gets {count} shards"));
    let node = &mut sim.nodes[usize::from(node_idx)];
    node.former_shards += node.shards.len();
    node.shards.resize_with(count, SimShard::default);
    sim.feed_history.record_loss(node_idx, sim.now + MS);
}

/// Executes a step of `script`, and returns the time until the next one.
pub(super) fn step(sim: &mut SimCluster, admins: &mut AdminWorkload, script: FeedScript, step: u32) -> Option<u64> {
    match (script, step) {
        (FeedScript::Outage, 0) => return Some(sim.nemesis_rng.between(1, BEGIN_NS)),
        // A new cluster serves no reads until all of its nodes have confirmed each other's disks.
        (FeedScript::Outage, _) if sim.nodes.iter().any(SimNode::is_unverified) => return Some(MS),
        (FeedScript::Outage, _) => {
            let node_idx = u16::try_from(sim.nemesis_rng.below(sim.options.nodes.into())).expect("at most 50 nodes");
            process::stop(sim, node_idx, "killed");
            return None;
        }
        (FeedScript::LateQuorum | FeedScript::UnseenMember | FeedScript::WrittenOffOwners, 0) => return Some(BEGIN_NS),
        // A write at A is logged there at once, completes at B much later, and does not reach C.
        (FeedScript::LateQuorum, _) => {
            turn_log_off(sim, B);
            sim.network.set_extra_delay(A, B, 200 * MS);
            links::cut(sim, A, C, true);
            links::cut(sim, C, A, true);
            return None;
        }
        (FeedScript::UnseenMember, 1) => {
            turn_log_off(sim, A);
            admins.assign_to(sim, &[A, D]);
        }
        (FeedScript::UnseenMember, 2) => admins.assign_to(sim, &[B, C]),
        (FeedScript::UnseenMember, 3) => admins.remove_dead(sim, D, B),
        (FeedScript::UnseenMember, _) => return None,
        (FeedScript::WrittenOffOwners, 1) => turn_log_off(sim, A),
        (FeedScript::WrittenOffOwners, _) => {
            let is_due =
                |node_idx: &u16| sim.phase == RunPhase::Load && !sim.layout().is_written_off(node_id(*node_idx));
            let victim = [B, C].into_iter().find(is_due)?;
            process::stop(sim, victim, "dead until it is written off");
        }
    }
    Some(STEP_NS)
}

/// Ends `script` after the last write. Returns whether the watchers must now catch up while nodes are down.
pub(super) fn finish(sim: &mut SimCluster, script: FeedScript) -> bool {
    if script == FeedScript::LateQuorum {
        // Anti-entropy would otherwise repair C, which logs that.
        process::stop(sim, C, "killed");
    }
    script != FeedScript::UnseenMember
}

/// Returns whether `script` keeps the watchers from running at the time `now`.
pub(super) fn suspends_watchers(script: FeedScript, now: u64) -> bool {
    matches!(script, FeedScript::UnseenMember | FeedScript::WrittenOffOwners) && now >= BEGIN_NS
}
