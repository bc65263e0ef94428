//! Faults that take votes from linearizable items beyond what Paxos tolerates, and the operator who accepts the loss.
//!
//! Each fault first cuts off the owners that it spares, so that they miss the votes that the others then lose. The
//! checkers stay on until a loss is accepted, which happens only after the load.
//!
//! # Limitations
//!
//! Ordinary tables do lose writes together with a majority, so only runs without their clients have that fault. A run
//! in which partitions move, a node is cloned or the cluster is upgraded has neither fault.

use quorate_shard::VoteState;

use crate::checkers::violation::Checker;
use crate::cluster::{RunPhase, SimCluster};
use crate::control::{self, ControlInput};
use crate::disk::DiskImage;
use crate::event::{FaultRevert, MS, SimEvent};
use crate::node::SimNode;
use crate::options::{Fault, Overrides, SimOptions};
use crate::rng::SimRng;
use crate::{nemesis, process};

/// The share of the suitable seeds that get one of the faults, in parts per million.
const SHARE: u32 = 300_000;
/// The same for the seeds with ordinary tables. It is small, because a short rollback replaces their other faults.
const ORDINARY_SHARE: u32 = 30_000;
/// The longest isolation before a short rollback. The failure detectors must agree again soon after the restart.
const ISOLATION_NS_MAX: u64 = 300 * MS;

/// Returns whether all clients of a run use the linearizable table.
pub(crate) fn has_only_registers(options: &SimOptions) -> bool {
    let load = &options.load;
    load.operations == 0
        && load.object_clients == 0
        && load.versions.clients == 0
        && load.models.models.is_empty()
        && load.dynamodb.duration_ms == 0
}

/// Returns whether the checkers of a run can tell a correct outcome of `fault` from a wrong one.
pub(crate) fn is_suitable(options: &SimOptions, fault: Fault) -> bool {
    let has_clones = options.nemesis.kinds.contains(&Fault::CloneNode);
    let has_copies = has_only_registers(options) || fault == Fault::ShortRollback && options.has_majorities();
    has_copies && options.n >= 3 && !options.has_rebalancing() && !options.has_upgrade() && !has_clones
}

/// Adds the faults to some seeds.
pub(crate) fn adjust_options(options: &mut SimOptions, overrides: &Overrides) {
    let mut rng = SimRng::new(options.seed, "lost votes");
    if overrides.faults.is_none() && options.bug.is_none() {
        if is_suitable(options, Fault::LoseMajority) {
            if rng.chance(SHARE) {
                options.nemesis.kinds.push(rng.pick(&[Fault::LoseMajority, Fault::ShortRollback]));
            }
        } else if is_suitable(options, Fault::ShortRollback) && rng.chance(ORDINARY_SHARE) {
            options.nemesis.kinds.push(Fault::ShortRollback);
        }
    }
    // A short rollback is repaired only from the owners that are reachable.
    if options.nemesis.kinds.contains(&Fault::ShortRollback) {
        options.disable_faults();
        options.nemesis.kinds.push(Fault::ShortRollback);
    }
}

/// Starts the loss of a majority of the owners of a random item. It happens at most once per run.
pub(crate) fn start_majority_loss(sim: &mut SimCluster, duration_ns: u64) {
    if sim.stats.majority_losses > 0 {
        return;
    }
    let Some(victims) = isolate_majority(sim, Fault::LoseMajority, duration_ns) else { return };
    sim.stats.majority_losses += 1;
    for victim in &victims {
        let node = &mut sim.nodes[usize::from(*victim)];
        node.degraded_at = Some(sim.now + duration_ns);
        node.disk.backup = Some(node.disk.image());
    }
    sim.events.push(sim.now + duration_ns, SimEvent::RevertFault(FaultRevert::LoseMajority(victims)));
}

/// Starts the short rollback of one owner of a random item.
pub(crate) fn start_short_rollback(sim: &mut SimCluster, duration_ns: u64) {
    let duration_ns = duration_ns.min(ISOLATION_NS_MAX);
    let Some(voters) = isolate_majority(sim, Fault::ShortRollback, duration_ns) else { return };
    let victim = sim.nemesis_rng.pick(&voters);
    sim.nodes[usize::from(victim)].degraded_at = Some(sim.now + duration_ns);
    sim.events.push(sim.now + duration_ns, SimEvent::RevertFault(FaultRevert::ShortRollback(victim)));
}

/// Cuts off a majority of the owners of a random item from all other nodes, and returns them. Returns `None` if the run
/// is unsuitable or has another loss of data.
fn isolate_majority(sim: &mut SimCluster, fault: Fault, duration_ns: u64) -> Option<Vec<u16>> {
    let has_loss = sim.nodes.iter().any(SimNode::is_degraded) || crate::bad_blocks::has_damage(sim);
    if !is_suitable(&sim.options, fault) || sim.oracle.items.is_empty() || has_loss {
        return None;
    }
    let mut voters = sim.oracle.items[sim.nemesis_rng.index(sim.oracle.items.len())].owners.clone();
    while voters.len() > usize::from(sim.options.n / 2 + 1) {
        voters.remove(sim.nemesis_rng.index(voters.len()));
    }
    let others = (0..sim.options.nodes).filter(|node| !voters.contains(node));
    let cuts = others.flat_map(|other| voters.iter().flat_map(move |voter| [(other, *voter), (*voter, other)]));
    nemesis::cut_for(sim, cuts.collect(), duration_ns);
    Some(voters)
}

/// Kills a node and silently reverts its latest batches.
pub(crate) fn roll_back(sim: &mut SimCluster, victim: u16) {
    if sim.phase != RunPhase::Load {
        return;
    }
    process::stop(sim, victim, "its disk is rolled back a little");
    sim.nodes[usize::from(victim)].disk.roll_back_silently();
    sim.stats.short_rollbacks += 1;
    sim.events.push(sim.now + MS, SimEvent::Start { node: victim });
}

/// Wipes, restores or corrupts the disk of each victim.
pub(crate) fn lose_majority(sim: &mut SimCluster, victims: &[u16]) {
    if sim.phase != RunPhase::Load {
        return;
    }
    for &victim in victims {
        process::stop(sim, victim, "a majority loses data");
        let node = &mut sim.nodes[usize::from(victim)];
        let backup = node.disk.backup.take().unwrap_or_default();
        match sim.nemesis_rng.below(4) {
            0 => drop(node.disk.replace(DiskImage::default())),
            1 => drop(node.disk.replace(backup)),
            2 => node.disk.corrupt_wal(&mut sim.disk_rng),
            _ => {
                node.disk.corrupt_all_items(&mut sim.disk_rng);
                node.corrupt = true;
            }
        }
        sim.events.push(sim.now + sim.nemesis_rng.between(1, 300) * MS, SimEvent::Start { node: victim });
    }
}

/// Checks that more than one node has lost data, since a node reports the majority loss of `what`.
pub(crate) fn check_reported_loss(sim: &mut SimCluster, node_idx: u16, what: &str) {
    let losses = sim.stats.repaired_nodes + sim.nodes.iter().filter(|node| node.is_degraded()).count() as u64;
    if losses < 2 {
        let message = format!("n{} reports a majority loss that has not happened: {what}", node_idx + 1);
        sim.report_violation(Checker::Convergence, message);
    }
}

/// Accepts the losses that nodes report, as an operator who follows `quorate status` would.
pub(crate) fn accept_majority_losses(sim: &mut SimCluster) {
    for node_idx in 0..sim.options.nodes {
        let mut shards = sim.nodes[usize::from(node_idx)].shards.iter().flat_map(|state| &state.shard);
        let Some(loss) = shards.find_map(|shard| {
            let partition =
                shard.partitions_in(VoteState::MajorityLost).chain(shard.replica_health().lost_partitions).next();
            partition
                .map(|partition| partition.to_string())
                .or_else(|| Some(format!("{:?}", shard.lost_items().next()?.parts())))
        }) else {
            continue;
        };
        check_reported_loss(sim, node_idx, &loss);
        sim.log(|| format!("the operator accepts the majority loss on n{}", node_idx + 1));
        // A node that learns late of an old rollback can cause a report too. No write is lost then.
        sim.stats.accepted_losses += sim.stats.majority_losses;
        control::submit(sim, node_idx, ControlInput::AcceptLoss);
    }
}
