//! Outages that last until a node has reached a chosen [`OutageStage`], up to its write-off and beyond.
//!
//! Some have a second node, which fails together with the first one or when that returns. In some, the purge trackers
//! may excuse the nodes although healing has not marked them, because safety must not depend on the marks.
//!
//! With [`Fault::LoseMajorityAfterWriteOff`], a majority of a partition's owners loses its disks before a written-off
//! node returns. That node may then have the last copy of some items, and must keep its data.

use quorate_protocol::purge::{PurgeBug, WRITE_OFF_EPOCHS};
use quorate_protocol::types::{Durability, Hlc};

use crate::cluster::SimCluster;
use crate::disk::DiskImage;
use crate::event::{FaultRevert, MS, SimEvent};
use crate::node::{node_id, owners_of};
use crate::options::{Fault, SimOptions};
use crate::rng::SimRng;
use crate::scenarios::with_faults;
use crate::{links, lost_votes, nemesis, process, write_offs};

/// The time after which an outage ends at any stage, because a guard or another fault may hold it up.
const OUTAGE_NS_MAX: u64 = 20_000 * MS;
/// The longest time until the last link of a returning node is restored.
const RECONNECT_NS_MAX: u64 = 500 * MS;

/// The progress that a cluster has made without a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum OutageStage {
    /// The node is still in the layout.
    Owner,
    /// It is out, and its copies are being rebuilt.
    Out,
    /// The layout lets purge epochs end without it.
    Marked,
    /// An epoch has ended without it.
    Excused,
    /// It is written off within two epochs.
    AlmostWrittenOff,
    /// It is written off.
    WrittenOff,
    /// The horizon has passed the deletes that it missed before it was excused.
    Purged,
}

impl OutageStage {
    /// All stages, in order.
    pub const ALL: [Self; 7] =
        [Self::Owner, Self::Out, Self::Marked, Self::Excused, Self::AlmostWrittenOff, Self::WrittenOff, Self::Purged];
}

/// The way in which the nodes of an outage fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OutageKind {
    /// The process is killed. It may return with an empty or a restored disk.
    Crash,
    /// The node is cut off from its peers, but not from clients.
    Isolation,
    /// Only the messages that it sends are lost.
    OneWayCut,
    /// The process is suspended with its requests in flight, and its connections stay open.
    Pause,
    /// The process is suspended, and its connections time out.
    Freeze,
    /// Only the purge gossip that it sends is lost.
    LostReports,
}

/// The state of [`Fault::LongOutage`].
#[derive(Debug)]
pub(crate) struct LongOutage {
    kind: OutageKind,
    /// The failed nodes. The outage ends when the first one has reached `last_stage`, or at `deadline`.
    nodes: Vec<u16>,
    last_stage: OutageStage,
    deadline: u64,
    /// Whether the nodes are excusable regardless of the layout.
    has_wrong_marks: bool,
    cuts: Vec<(u16, u16)>,
    /// The cut of the last epoch that did not excuse the first node.
    last_cut: Hlc,
    /// Whether a majority loses its disks once the first node is written off.
    loses_majority: bool,
}

/// Turns the outages of some runs into long ones, and lets their purge epochs pass quickly.
pub(crate) fn adjust_options(options: &mut SimOptions) {
    if options.has_healing() && SimRng::new(options.seed, "long outages").chance(600_000) {
        // Most other faults hold up the epochs, so they must be rare enough for a write-off.
        let kinds = &mut options.nemesis.kinds;
        kinds.retain(|kind| *kind != Fault::Outage);
        kinds.extend([Fault::LongOutage].repeat(1 + 2 * kinds.len()));
        hasten_epochs(options);
    }
}

/// Shortens the waits that precede a write-off, and spreads the load over many purge epochs.
fn hasten_epochs(options: &mut SimOptions) {
    options.purge_under_load();
    options.absent_ms = options.absent_ms.min(500);
    options.gossip.speed = 5;
    options.nemesis.interval_ms = 600;
}

/// Replaces the cluster, the load and the faults of a run with those that expose `bug`.
pub(crate) fn expose(options: &mut SimOptions, bug: PurgeBug) {
    options.disable_faults();
    // Two nodes are out at once only among eight.
    options.nodes = if bug == PurgeBug::ExcuseSeveral { 8 } else { 6 };
    options.initial_nodes = options.nodes;
    options.shards = vec![1; options.nodes.into()];
    let loss = (bug == PurgeBug::ExcuseAfterLoss).then_some(Fault::LoseDisk);
    let kinds: Vec<_> = [Fault::LongOutage].into_iter().chain(loss).collect();
    with_faults(options, &kinds, Durability::Os);
    hasten_epochs(options);
    options.nemesis.clock_skew_ms_max = 0;
    options.load.operations = 800;
}

/// Injects [`Fault::LongOutage`], unless one is in progress. The load phase does not end during one.
pub(crate) fn start(sim: &mut SimCluster, node_idx: u16, other: u16) {
    use OutageKind::{Crash, Freeze, Isolation, LostReports, OneWayCut, Pause};
    if sim.long_outage.is_some() {
        return;
    }
    let rng = &mut sim.nemesis_rng;
    let kind = rng.pick(&[Crash, Crash, Isolation, Isolation, OneWayCut, Pause, Freeze, LostReports]);
    // The later stages are chosen more often, because many outages end before they reach them.
    let last_stage = OutageStage::ALL[rng.index(OutageStage::ALL.len()).max(rng.index(OutageStage::ALL.len()))];
    let nodes = if other != node_idx && rng.chance(150_000) { vec![node_idx, other] } else { vec![node_idx] };
    let wants_wrong_marks = kind == LostReports || rng.chance(if nodes.len() > 1 { 700_000 } else { 200_000 });
    // No exchange waits for a sole owner, so a wrong mark would write it off with the only copy (seed 1799071237231).
    let has_wrong_marks = wants_wrong_marks && !sim.options.nemesis.kinds.contains(&Fault::ShrinkCluster);
    // Healing leaves a node with lost reports in the layout, where it holds up the next epoch.
    let deadline = sim.now + if kind == LostReports { OUTAGE_NS_MAX / 8 } else { OUTAGE_NS_MAX };
    let mut cuts = cuts_around(sim, &nodes);
    cuts.retain(|(from, _)| matches!(kind, Isolation | Freeze) || kind == OneWayCut && nodes.contains(from));
    for (from, to) in &cuts {
        links::cut(sim, *from, *to, true);
    }
    for node in &mut sim.nodes {
        node.disk.backup = node.disk.backup.take().or_else(|| Some(node.disk.image()));
    }
    if kind == Crash {
        for node_idx in &nodes {
            process::stop(sim, *node_idx, "killed for a long time");
        }
    }
    sim.log(|| format!("{kind:?} of {nodes:?} (0-based) until {last_stage:?}; wrong marks: {has_wrong_marks}"));
    let last_cut = sim.purge.cut;
    sim.long_outage =
        Some(LongOutage { kind, nodes, last_stage, deadline, has_wrong_marks, cuts, last_cut, loses_majority: false });
    poll(sim);
}

/// Replaces the cluster, the load and the faults of a run with those of a majority loss after a write-off.
pub(crate) fn expose_majority_loss(options: &mut SimOptions) {
    expose(options, PurgeBug::DiscardBeforeWriteOff);
    options.nemesis.kinds = vec![Fault::LoseMajorityAfterWriteOff];
    // Ordinary tables lose writes together with a majority.
    crate::workload::registers::options::add_clients(options);
    options.load.registers.duration_ms_max = 5_000;
    options.remove_ordinary_clients();
}

/// Injects [`Fault::LoseMajorityAfterWriteOff`], at most once per run, and only without clients of ordinary tables.
pub(crate) fn start_with_majority_loss(sim: &mut SimCluster, node_idx: u16) {
    if sim.long_outage.is_some() || sim.stats.majority_losses > 0 || !lost_votes::has_only_registers(&sim.options) {
        return;
    }
    process::stop(sim, node_idx, "killed until it is written off");
    sim.long_outage = Some(LongOutage {
        kind: OutageKind::Crash,
        nodes: vec![node_idx],
        last_stage: OutageStage::WrittenOff,
        deadline: sim.now + OUTAGE_NS_MAX,
        has_wrong_marks: false,
        cuts: Vec::new(),
        last_cut: sim.purge.cut,
        loses_majority: true,
    });
}

/// Empties the disks of a majority once the node of `outage` is written off, and ends the outage once they report that.
fn poll_majority_loss(sim: &mut SimCluster, outage: LongOutage) {
    let is_reported = write_offs::members_with_majority_loss(sim, sim.now).len() > 1;
    if is_reported || sim.now >= outage.deadline {
        sim.stats.returns_during_majority_loss += u64::from(is_reported);
        return end(sim, &outage);
    }
    if sim.stats.majority_losses == 0 && stage_of(sim, &outage) >= outage.last_stage {
        sim.stats.majority_losses += 1;
        let partitions: Vec<_> = sim.newest_metadata.layout().partitions().collect();
        let owners = owners_of(sim.newest_metadata.layout(), sim.nemesis_rng.pick(&partitions));
        for owner in &owners[..=owners.len() / 2] {
            process::replace_disk(sim, *owner, DiskImage::default(), "a majority loses its disks");
        }
    }
    sim.long_outage = Some(outage);
}

/// Returns the paths between `nodes` and all other nodes, in both directions.
fn cuts_around(sim: &SimCluster, nodes: &[u16]) -> Vec<(u16, u16)> {
    let others = (0..sim.options.nodes).filter(|other| !nodes.contains(other));
    others.flat_map(|other| nodes.iter().flat_map(move |node| [(other, *node), (*node, other)])).collect()
}

/// Returns whether an outage keeps the process of a node from starting.
pub(crate) fn keeps_down(sim: &SimCluster, node_idx: u16) -> bool {
    sim.long_outage.iter().any(|outage| outage.kind == OutageKind::Crash && outage.nodes.contains(&node_idx))
}

/// Returns whether the purge gossip that a node sends is lost.
pub(crate) fn loses_reports(sim: &SimCluster, node_idx: u16) -> bool {
    sim.long_outage.iter().any(|outage| outage.kind == OutageKind::LostReports && outage.nodes.contains(&node_idx))
}

/// Returns the nodes that are excusable regardless of the layout.
pub(crate) fn wrongly_marked(sim: &SimCluster) -> impl Iterator<Item = u16> {
    sim.long_outage.iter().filter(|outage| outage.has_wrong_marks).flat_map(|outage| &outage.nodes).copied()
}

fn stage_of(sim: &SimCluster, outage: &LongOutage) -> OutageStage {
    let node = node_id(outage.nodes[0]);
    let layouts = sim.nodes.iter().map(|node| &node.view.layout);
    let layout = layouts.max_by_key(|layout| layout.id()).expect("a cluster has nodes");
    match write_offs::epochs_missed(sim, outage.nodes[0]).max().unwrap_or_default() {
        WRITE_OFF_EPOCHS.. if sim.purge.horizon > outage.last_cut => OutageStage::Purged,
        WRITE_OFF_EPOCHS.. => OutageStage::WrittenOff,
        missed if missed + 2 >= WRITE_OFF_EPOCHS => OutageStage::AlmostWrittenOff,
        1.. => OutageStage::Excused,
        0 if layout.excused().any(|excused| excused == node) => OutageStage::Marked,
        0 if layout.is_out(node) => OutageStage::Out,
        0 => OutageStage::Owner,
    }
}

/// Continues the outage until the next purge tick, or ends it.
pub(crate) fn poll(sim: &mut SimCluster) {
    let Some(mut outage) = sim.long_outage.take() else { return };
    if outage.loses_majority {
        return poll_majority_loss(sim, outage);
    }
    let stage = stage_of(sim, &outage);
    if stage < OutageStage::Excused {
        outage.last_cut = sim.purge.cut;
    }
    let is_due = stage > outage.last_stage || stage == outage.last_stage && sim.nemesis_rng.chance(300_000);
    if is_due || sim.now >= outage.deadline {
        add_second_fault(sim, outage.nodes[0]);
        if outage.kind == OutageKind::Crash {
            replace_disk(sim, outage.nodes[0]);
        }
        return end(sim, &outage);
    }
    if matches!(outage.kind, OutageKind::Pause | OutageKind::Freeze) {
        for node_idx in &outage.nodes {
            let node = &mut sim.nodes[usize::from(*node_idx)];
            node.paused_until = node.paused_until.max(sim.now + (sim.options.purge_tick_ms + 1) * MS);
        }
    }
    sim.long_outage = Some(outage);
}

/// Ends the outage at whatever stage it has reached.
pub(crate) fn heal(sim: &mut SimCluster) {
    if let Some(outage) = sim.long_outage.take() {
        end(sim, &outage);
    }
}

fn end(sim: &mut SimCluster, outage: &LongOutage) {
    let stage = stage_of(sim, outage);
    sim.log(|| format!("the outage of n{} ends at {stage:?}", outage.nodes[0] + 1));
    sim.stats.outage_ends[stage as usize] += 1;
    for cut in &outage.cuts {
        let delay = sim.nemesis_rng.between(0, RECONNECT_NS_MAX) >> sim.nemesis_rng.below(6);
        sim.events.push(sim.now + delay, SimEvent::RevertFault(FaultRevert::Cuts(vec![*cut])));
    }
    for node in &outage.nodes {
        sim.events.push(sim.now + MS, SimEvent::Start { node: *node });
    }
}

/// Sometimes lets a returning node reach only a second one, which may lose its disk, or all nodes but that one.
fn add_second_fault(sim: &mut SimCluster, node_idx: u16) {
    let other = u16::try_from(sim.nemesis_rng.below(sim.options.nodes.into())).expect("at most 50 nodes");
    let duration_ns = sim.nemesis_rng.between(500, 5_000) * MS;
    if other == node_idx || sim.nemesis_rng.chance(500_000) {
        return;
    }
    if sim.nemesis_rng.chance(400_000) {
        sim.log(|| format!("n{} does not reach n{} for {} ms", node_idx + 1, other + 1, duration_ns / MS));
        return nemesis::cut_for(sim, vec![(node_idx, other), (other, node_idx)], duration_ns);
    }
    sim.log(|| format!("n{} and n{} are cut off for {} ms", node_idx + 1, other + 1, duration_ns / MS));
    let cuts = cuts_around(sim, &[node_idx, other]);
    nemesis::cut_for(sim, cuts, duration_ns);
    replace_disk(sim, other);
}

/// Sometimes restarts a node with an empty disk or from its backup, if the cluster tolerates that.
fn replace_disk(sim: &mut SimCluster, node_idx: u16) {
    let image = match sim.nemesis_rng.below(4) {
        0 => Some(DiskImage::default()),
        1 => sim.nodes[usize::from(node_idx)].disk.backup.take(),
        _ => None,
    };
    if let Some(image) = image {
        nemesis::swap_disk(sim, node_idx, MS, |disk| drop(disk.replace(image)));
    }
}
