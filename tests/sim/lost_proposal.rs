//! A fixed sequence of faults for the second pass of a vote recovery: I17 (votes are durable).
//!
//! The proposer's fsync is slow, and its `Accept` reaches the late voter only after the early voter has lost its vote
//! and compared their copies. The proposer acknowledges the write and loses power. Only the late voter has the proposal
//! then, so it is isolated as soon as the early voter votes again. The ordinary checkers find a lost write.
//!
//! # Limitations
//!
//! The sequence runs once, and only on three nodes that have no clients but those of linearizable items.

use quorate_protocol::version::Siblings;

use crate::cluster::{RunPhase, SimCluster};
use crate::event::{FaultRevert, MS, SimEvent};
use crate::options::Fault;
use crate::{lost_votes, nemesis, process};

const PROPOSER: u16 = 0;
const EARLY_VOTER: u16 = 1;
const LATE_VOTER: u16 = 2;

/// The longest delay of the `Accept`. After two seconds, the early voter would skip the proposer while its round runs.
const DELAY_NS_MAX: u64 = 1_500 * MS;
/// The time from the rollback to the power loss, by which the proposer has acknowledged the write.
const POWER_LOSS_NS: u64 = DELAY_NS_MAX + 100 * MS;
/// The factor that makes the fastest fsync outlast [`POWER_LOSS_NS`].
const DISK_SLOWDOWN: u64 = 20_000;
/// The interval at which the votes are compared. It is long, so that a vote has usually reached the proposer.
const VOTE_POLL_NS: u64 = 20 * MS;
/// The isolation of the late voter, which is long enough for the clients to return to the item.
const ISOLATION_NS: u64 = 12_000 * MS;

/// A step of `Fault::LoseProposal`.
#[derive(Debug, Clone, Copy)]
pub(crate) enum LossStep {
    /// Rolls back the early voter, once it has a proposal that the late voter lacks.
    RollBack,
    /// Cuts the power of the proposer.
    PowerLoss,
    /// Isolates the late voter and starts the proposer, once the early voter votes again.
    Isolate,
}

/// Starts the sequence with an `Accept` that is delayed by `delay_ns`, unless it has started before.
pub(crate) fn start(sim: &mut SimCluster, delay_ns: u64) {
    let is_suitable = sim.options.nodes == 3 && lost_votes::is_suitable(&sim.options, Fault::LoseProposal);
    let is_healthy =
        sim.nodes.iter().all(|node| !node.is_unverified() && !node.is_degraded() && node.disk.slowdown == 1);
    if is_suitable && is_healthy && sim.stats.short_rollbacks == 0 {
        sim.nodes[usize::from(PROPOSER)].disk.slowdown = DISK_SLOWDOWN;
        sim.network.set_extra_delay(PROPOSER, LATE_VOTER, delay_ns.min(DELAY_NS_MAX));
        schedule(sim, VOTE_POLL_NS, LossStep::RollBack);
    }
}

/// Executes a step, or schedules it again if it is not due yet.
pub(crate) fn step(sim: &mut SimCluster, step: LossStep) {
    if sim.phase != RunPhase::Load {
        return;
    }
    match step {
        LossStep::RollBack if is_late_voter_behind(sim) => {
            nemesis::cut_for(sim, vec![(PROPOSER, EARLY_VOTER), (EARLY_VOTER, PROPOSER)], POWER_LOSS_NS + MS);
            sim.nodes[usize::from(EARLY_VOTER)].degraded_at = Some(sim.now + POWER_LOSS_NS);
            lost_votes::roll_back(sim, EARLY_VOTER);
            schedule(sim, POWER_LOSS_NS, LossStep::PowerLoss);
        }
        LossStep::RollBack => schedule(sim, VOTE_POLL_NS, step),
        LossStep::PowerLoss => {
            process::stop(sim, PROPOSER, "power loss");
            sim.network.set_extra_delay(PROPOSER, LATE_VOTER, 0);
            let node = &mut sim.nodes[usize::from(PROPOSER)];
            node.kernel_boot += 1;
            node.disk.lose_power(0);
            node.disk.slowdown = 1;
            schedule(sim, MS, LossStep::Isolate);
        }
        LossStep::Isolate if sim.nodes[usize::from(EARLY_VOTER)].has_all_votes() => {
            nemesis::isolate(sim, LATE_VOTER, ISOLATION_NS);
            process::start(sim, PROPOSER);
        }
        LossStep::Isolate => schedule(sim, MS, step),
    }
}

fn schedule(sim: &mut SimCluster, after: u64, step: LossStep) {
    sim.events.push(sim.now + after, SimEvent::RevertFault(FaultRevert::LoseProposal(step)));
}

fn is_late_voter_behind(sim: &SimCluster) -> bool {
    sim.oracle.items.iter().any(|item| {
        let proposal_of = |node_idx: u16| {
            let record = sim.nodes[usize::from(node_idx)].disk.stored(item.partition, item.key.as_bytes());
            record.and_then(|record| Siblings::decode(record).ok()).unwrap_or_default().proposal_id()
        };
        proposal_of(EARLY_VOTER) > proposal_of(LATE_VOTER)
    })
}
