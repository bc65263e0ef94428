//! Rejoins through a removed seed, and checker 40 for I52 (removed seeds reach no member).
//!
//! The last node of the run is removed. One or two nodes then lose their disks, and have that node as their seed. The
//! holder of its key answers them with the metadata from before its removal, or with a forged list of members. A node
//! that has adopted either is *misled*, and must stay quarantined until the operator empties its disk again.
//!
//! # Limitations
//!
//! The removed node only answers `Rejoin` requests. The misled nodes own no partitions, because two lost disks would
//! exceed what the cluster tolerates.

use std::collections::BTreeSet;

use quorate_protocol::control::Quarantine;
use quorate_protocol::ring::{ClusterMetadata, LayoutNode, MemberRegistry, Removal, RemovedBy};
use quorate_protocol::types::{Durability, HostPort};
use quorate_protocol::wire::RejoinReply;

use crate::checkers::violation::Checker;
use crate::cluster::SimCluster;
use crate::disk::DiskImage;
use crate::event::{FaultRevert, MS, SimEvent};
use crate::node::node_id;
use crate::options::{Fault, SimOptions};
use crate::process;
use crate::scenarios::with_faults;
use crate::workload::layout_changes::AdminWorkload;

/// The number of nodes without partitions that the fault needs: the seed and two victims.
const SPARE_NODES: u16 = 3;
/// The time for which a removed seed answers, which suffices for several attempts.
const DURATION_NS: u64 = 2_000 * MS;

/// The state of [`Fault::RemovedSeed`].
#[derive(Debug)]
pub(crate) struct RemovedSeed {
    /// The nodes that have the removed one as a seed.
    victims: BTreeSet<u16>,
    /// Whether they have a real member as a seed too.
    has_real_seed: bool,
    /// The metadata with which the removed node answers.
    metadata: ClusterMetadata,
    /// The victims that have adopted it.
    misled: BTreeSet<u16>,
}

/// Replaces the cluster and the faults of a run with those of this scenario.
pub(crate) fn expose(options: &mut SimOptions) {
    options.disable_faults();
    options.initial_nodes = 3 + u16::from(options.seed.is_multiple_of(3));
    options.nodes = options.initial_nodes + SPARE_NODES;
    options.shards = vec![1; options.nodes.into()];
    with_faults(options, &[Fault::RemovedSeed, Fault::RemovedSeed, Fault::Isolate], Durability::Os);
    options.partitions = 8;
    options.nemesis.interval_ms = 400;
    options.nemesis.duration_ms_max = 1_000;
    // The victims must store no hints.
    options.load.sloppy = 0;
    options.load.operations = 400;
    options.load.batch_max = 1;
    options.load.think_us_max = 600_000;
}

fn seed_index(sim: &SimCluster) -> u16 {
    sim.options.nodes - 1
}

/// Injects [`Fault::RemovedSeed`]. The first time, it only removes the seed.
pub(crate) fn start(sim: &mut SimCluster, admins: &mut AdminWorkload) {
    let seed = seed_index(sim);
    if sim.options.nodes < sim.options.initial_nodes + SPARE_NODES || sim.removed_seed.is_some() {
        return;
    }
    if !sim.nodes[usize::from(seed)].removed {
        return admins.remove_dead(sim, seed, 0);
    }
    // A member that has yet to learn of the removal would take the same from the seed directly.
    if sim.nodes.iter().any(|node| !node.removed && node.metadata.registry().is_member(node_id(seed))) {
        return;
    }
    let victims: BTreeSet<u16> = (seed - sim.nemesis_rng.pick(&[1, 2])..seed).collect();
    let outdated = ClusterMetadata::clone(&sim.nodes[usize::from(seed)].metadata);
    let metadata = if sim.nemesis_rng.chance(300_000) { outdated } else { forge(sim, &outdated, &victims) };
    for victim in &victims {
        empty_disk(sim, *victim, "it loses its disk, and has a removed seed");
    }
    let has_real_seed = sim.nemesis_rng.chance(200_000);
    sim.removed_seed = Some(RemovedSeed { victims, has_real_seed, metadata, misled: BTreeSet::new() });
    sim.events.push(sim.now + DURATION_NS, SimEvent::RevertFault(FaultRevert::RemovedSeed));
}

/// Returns metadata in which only the seed and the victims are members, with any replication factor.
fn forge(sim: &mut SimCluster, outdated: &ClusterMetadata, victims: &BTreeSet<u16>) -> ClusterMetadata {
    let is_kept = |node: &u16| victims.contains(node) || *node == seed_index(sim);
    let (kept, others): (Vec<u16>, Vec<u16>) = (0..sim.options.nodes).partition(is_kept);
    let removal = Removal { by: RemovedBy::Admin("eve".to_owned()), accept_loss: true };
    let remove = |registry: MemberRegistry, node| registry.with_removal(node_id(node), removal.clone());
    let nodes = kept.into_iter().map(|node| LayoutNode { node: node_id(node), zone: String::new(), weight: 1 });
    let layout =
        outdated.layout().next_with_replicas(sim.nemesis_rng.pick(&[1, 2, 3]), nodes.collect(), Vec::new(), "eve");
    let registry = others.into_iter().fold(MemberRegistry::default(), remove);
    outdated.next(registry, layout.expect("the layout has nodes")).expect("the layout contains only members")
}

/// Restarts a node that owns nothing with an empty disk.
fn empty_disk(sim: &mut SimCluster, node_idx: u16, reason: &str) {
    process::replace_disk(sim, node_idx, DiskImage::default(), reason);
    sim.nodes[usize::from(node_idx)].metadata = sim.newest_metadata.clone();
}

/// Ends the fault: the operator corrects the seeds, and empties the disks of the misled nodes.
pub(crate) fn end(sim: &mut SimCluster) {
    let Some(RemovedSeed { victims, misled, .. }) = sim.removed_seed.take() else { return };
    for node_idx in victims {
        // The answer of the removed seed may be on its way to a node that has not rejoined.
        if misled.contains(&node_idx) || !sim.nodes[usize::from(node_idx)].running {
            empty_disk(sim, node_idx, "it may have been misled, and is emptied");
        }
    }
}

/// Corrects the seeds of a node that has rejected a source, and whose disk is about to be emptied.
pub(crate) fn correct_seeds(sim: &mut SimCluster, node_idx: u16) {
    if let Some(state) = &mut sim.removed_seed {
        state.victims.remove(&node_idx);
        state.misled.remove(&node_idx);
        sim.nodes[usize::from(node_idx)].metadata = sim.newest_metadata.clone();
    }
}

/// Returns the seeds of a node if they include the removed one.
pub(crate) fn seeds_of(sim: &SimCluster, node_idx: u16) -> Option<Vec<HostPort>> {
    let state = sim.removed_seed.as_ref().filter(|state| state.victims.contains(&node_idx))?;
    let seeds = [seed_index(sim)].into_iter().chain(state.has_real_seed.then_some(0));
    Some(seeds.map(|seed| sim.addresses[usize::from(seed)].current.clone()).collect())
}

/// Returns the answer of the removed seed, if `from` is a victim and `to` is that seed.
pub(crate) fn reply(sim: &SimCluster, from: u16, to: u16) -> Option<RejoinReply> {
    let state = sim.removed_seed.as_ref().filter(|state| state.victims.contains(&from) && to == seed_index(sim))?;
    Some(RejoinReply { spec: sim.spec.clone(), remembers_disk: true, metadata: state.metadata.to_record() })
}

/// Records whether a node has just rejoined with the metadata of the removed seed.
pub(crate) fn record_rejoin(sim: &mut SimCluster, node_idx: u16) {
    let seed = node_id(seed_index(sim));
    let metadata = sim.nodes[usize::from(node_idx)].process.as_ref().and_then(|process| process.control.metadata());
    if let Some(state) = &mut sim.removed_seed
        && metadata.is_some_and(|metadata| metadata.registry().is_member(seed))
    {
        state.misled.insert(node_idx);
        sim.stats.misled_rejoins += 1;
    }
}

pub(crate) fn is_misled(sim: &SimCluster, node_idx: u16) -> bool {
    sim.removed_seed.as_ref().is_some_and(|state| state.misled.contains(&node_idx))
}

/// Checks that a misled node may exchange state with no real member.
pub(crate) fn check_quarantine(sim: &mut SimCluster, node_idx: u16, quarantine: &Quarantine) {
    let is_exposed = |member: &u16| quarantine.check(Some(node_id(*member))).is_ok();
    if is_misled(sim, node_idx)
        && let Some(member) = (0..sim.options.initial_nodes).find(is_exposed)
    {
        let message = format!("n{} has the state of a removed seed, and may pass it to n{}", node_idx + 1, member + 1);
        sim.report_violation(Checker::Quarantine, message);
    }
}
