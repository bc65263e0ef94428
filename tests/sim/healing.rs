//! Healing and changes of the replication factor, with checker 38.
//!
//! In a run with [`Fault::Outage`], the nodes run rounds of polling, and `Control` decides on their results.
//! Some decisions are committed seconds late. Once the faults have ended, every out node must return. After
//! the final check, one node dies for good: every partition must then get N live copies, or a guard must say why not.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_protocol::ring::{ClusterMetadata, DownCause, Layout, LayoutId, MemberRegistry, replan};
use quorate_protocol::types::Durability;
use quorate_shard::InjectedBug;

use crate::bugs::SimBug;
use crate::checkers::convergence::CONVERGENCE_NS_MAX;
use crate::checkers::violation::Checker;
use crate::cluster::{RunPhase, SimCluster};
use crate::control::polls;
use crate::event::{MS, SimEvent};
use crate::network::{LinkId, LinkKind};
use crate::node::{owners_of, shard_of};
use crate::options::{Fault, Overrides, SimOptions};
use crate::rng::SimRng;
use crate::scenarios::with_faults;
use crate::workload::layout_changes::AdminWorkload;
use crate::{links, nemesis, process};

/// The pause between two polls.
const POLL_NS: u64 = 250 * MS;
/// The time for which healing waits for a node without shard links, however short `heal_after` is.
const LINK_WAIT_NS: u64 = 15_000 * MS;

/// The injected bugs that [`expose`] has a scenario for.
pub(crate) const BUGS: [SimBug; 5] = [
    SimBug::Shard(InjectedBug::MajorityOfReplicationFactor),
    SimBug::Shard(InjectedBug::ShrinkWithoutCatchUp),
    SimBug::Shard(InjectedBug::OutMeansDead),
    SimBug::MergeOutNodes,
    SimBug::NumberLayoutsAlike,
];

/// The state of the outages and of the checker.
#[derive(Debug, Default)]
pub(crate) struct Healing {
    /// The number of administrators' changes that each layout includes.
    changes: BTreeMap<LayoutId, u32>,
    /// The time until which the latest outage lasts.
    outage_until: u64,
    /// The time until which the shard ports of each node are blocked.
    blocked_until: BTreeMap<u16, u64>,
    /// The node that has died last, with the time of its death.
    death: Option<(u16, u64)>,
    /// The nodes that have sent a page of a partition since then.
    pub(crate) senders: BTreeSet<u16>,
}

/// Returns whether a run heals, changes N, or both.
pub(crate) fn is_enabled(seed: u64, overrides: &Overrides) -> bool {
    let has_no_overrides = *overrides == Overrides { trace: overrides.trace, ..Overrides::default() };
    // These residues include no older regression seed, so those runs are unchanged.
    overrides.healing || matches!(seed % 47, 7 | 18 | 28 | 35 | 41) && has_no_overrides
}

/// Adds the faults to a run, and slows its load so that it outlasts them.
pub(crate) fn add_faults(options: &mut SimOptions) {
    let choices: [&[Fault]; 3] = [&[Fault::Outage], &[Fault::ChangeReplicas], &[Fault::Outage, Fault::ChangeReplicas]];
    let mut rng = SimRng::new(options.seed, "healing");
    let kinds = &mut options.nemesis.kinds;
    kinds.extend(rng.pick(&choices).repeat(1 + kinds.len() / 8));
    options.nemesis.interval_ms = options.nemesis.interval_ms.max(rng.pick(&[200, 600]));
    options.partitions = options.partitions.min(16);
    options.load.think_us_max = 300_000;
}

/// Starts a run that has these faults at N = 3. The checkers take R and W as lower bounds.
pub(crate) fn adjust_options(options: &mut SimOptions) {
    if options.has_healing() || options.changes_replicas() {
        let kinds = options.nemesis.kinds.clone();
        with_faults(options, &kinds, options.durability);
    }
}

/// Replaces the cluster, the load and the faults of a run with those that expose `bug`.
pub(crate) fn expose(options: &mut SimOptions, bug: SimBug) {
    let kinds: &[Fault] = match bug {
        SimBug::NumberLayoutsAlike => &[Fault::Outage, Fault::Outage, Fault::ChangeLayout],
        SimBug::MergeOutNodes => &[Fault::Outage],
        SimBug::Shard(InjectedBug::OutMeansDead) => &[Fault::Outage, Fault::Partition, Fault::Isolate],
        _ => &[Fault::ChangeReplicas, Fault::Partition],
    };
    options.disable_faults();
    options.nodes = if kinds.contains(&Fault::Outage) { 5 } else { 7 };
    options.initial_nodes = options.nodes;
    options.shards = vec![1; options.nodes.into()];
    with_faults(options, kinds, Durability::Os);
    options.partitions = 8;
    options.absent_ms = 0;
    options.nemesis.interval_ms = 1_000;
    options.nemesis.duration_ms_max = 4_000;
    options.load.operations = 1_500;
    options.load.keys = 20;
    options.load.sloppy = 0;
    options.load.batch_max = 1;
    options.load.think_us_max = 300_000;
}

/// Injects [`Fault::Outage`]. Most outages follow each other, because the guards allow few at once.
pub(crate) fn start_outage(sim: &mut SimCluster, admins: &mut AdminWorkload, node_idx: u16) {
    if sim.now >= sim.healing.outage_until || sim.nemesis_rng.chance(100_000) {
        let duration_ns = sim.nemesis_rng.between(2_000, 8_000) * MS;
        let kind = sim.nemesis_rng.pick(&[Fault::Crash, Fault::Isolate]);
        if (duration_ns / MS).is_multiple_of(5) && sim.options.bug.is_none() {
            return block_shard_ports(sim, node_idx, LINK_WAIT_NS + duration_ns);
        }
        let kind = if duration_ns / MS % 5 == 1 && sim.options.bug.is_none() { Fault::HangDisk } else { kind };
        sim.healing.outage_until = sim.now + duration_ns;
        nemesis::inject_fault(sim, admins, kind, node_idx, duration_ns);
    }
}

/// Cuts the data connections of a node, which keeps answering gossip and polls.
fn block_shard_ports(sim: &mut SimCluster, node_idx: u16, duration_ns: u64) {
    sim.log(|| format!("the shard ports of n{} are blocked for {} ms", node_idx + 1, duration_ns / MS));
    let until = sim.now + duration_ns;
    sim.healing.outage_until = until;
    sim.healing.blocked_until.insert(node_idx, until);
    for peer in (0..sim.options.nodes).filter(|peer| *peer != node_idx) {
        for route in [LinkId::data(node_idx, peer), LinkId::data(peer, node_idx)] {
            links::break_link(sim, route, MS);
            sim.events.push(until, SimEvent::Dial { route });
        }
    }
}

/// Returns whether a blocked shard port prevents this connection.
pub(crate) fn is_blocked(sim: &SimCluster, route: LinkId) -> bool {
    let is_blocked = |node| sim.healing.blocked_until.get(&node).is_some_and(|until| sim.now < *until);
    route.kind == LinkKind::Data
        && sim.phase == RunPhase::Load
        && (is_blocked(route.requester) || is_blocked(route.responder))
}

/// Gives an administrator's successor of `parent` its number.
pub(crate) fn numbered(sim: &mut SimCluster, parent: &Layout, layout: Layout) -> Layout {
    // Without automatic layouts, consecutive numbers have the same order.
    let is_ahead = sim.options.has_healing() && sim.options.bug != Some(SimBug::NumberLayoutsAlike);
    let layout = if is_ahead { layout } else { layout.with_consecutive_number() };
    sim.healing.changes.insert(layout.id(), changes_in(sim, parent) + 1);
    layout
}

fn changes_in(sim: &SimCluster, layout: &Layout) -> u32 {
    sim.healing.changes.get(&layout.id()).copied().unwrap_or_default()
}

/// Lets every node run a round of polling, and schedules the next one.
pub(crate) fn tick(sim: &mut SimCluster) {
    sim.events.push(sim.now + POLL_NS, SimEvent::HealingTick);
    if sim.phase != RunPhase::Load {
        update_owners(sim);
    }
    // A restart of all nodes must not move partitions during the final check.
    if matches!(sim.phase, RunPhase::Load | RunPhase::Heal | RunPhase::Death) {
        (0..sim.options.nodes).for_each(|node_idx| polls::run_round(sim, node_idx));
    }
}

/// Checks the layout on which a node has decided, if any. Returns the time that the planning takes.
pub(crate) fn record_decision(sim: &mut SimCluster, node_idx: u16, layout: Option<&Layout>) -> u64 {
    let Some(layout) = layout else { return 0 };
    let view = sim.nodes[usize::from(node_idx)].view.clone();
    if layout.replica_set_size() < view.layout.replica_set_size() {
        sim.report_violation(Checker::Healing, format!("automatic layout {} shrinks the replica sets", layout.id()));
    }
    sim.healing.changes.insert(layout.id(), changes_in(sim, &view.layout));
    let is_late = sim.phase == RunPhase::Load && sim.nemesis_rng.chance(200_000);
    if is_late { sim.nemesis_rng.between(0, 10_000) * MS } else { 0 }
}

/// Counts the layout that a node has just committed.
pub(crate) fn record_commit(sim: &mut SimCluster, node_idx: u16) {
    let out = &sim.nodes[usize::from(node_idx)].view.layout.healing().out;
    sim.stats.layouts_without_failed_disk += u64::from(out.values().any(|out| out.cause == DownCause::Disk));
    sim.stats.layouts += 1;
    sim.stats.automatic_layouts += 1;
}

/// Returns `theirs`, or with [`SimBug::MergeOutNodes`] a layout that has the out nodes of two rivals.
pub(crate) fn inject_merge_bug(
    sim: &SimCluster,
    ours: &ClusterMetadata,
    theirs: &Arc<ClusterMetadata>,
) -> Arc<ClusterMetadata> {
    let layouts = [ours.layout(), theirs.layout()];
    let are_rivals = layouts[0].id() != layouts[1].id() && layouts[0].id().number() == layouts[1].id().number();
    if sim.options.bug != Some(SimBug::MergeOutNodes) || !are_rivals {
        return theirs.clone();
    }
    let merged = ours.clone().join(ClusterMetadata::clone(theirs));
    let mut union = layouts[0].healing().clone();
    union.out.extend(&layouts[1].healing().out);
    let nodes = merged.layout().layout_nodes().iter().filter(|member| !union.out.contains_key(&member.node)).cloned();
    let nodes: Vec<_> = nodes.collect();
    let owners = replan(merged.layout(), &nodes);
    let layout = merged.layout().next_automatic(nodes, owners, union).expect("a node remains");
    Arc::new(merged.next(MemberRegistry::default(), layout).expect("the layout contains only members"))
}

/// Checks that healing has at most a quarter of the nodes out.
pub(crate) fn check_out_nodes(sim: &mut SimCluster, layout: &Layout) {
    if crate::write_offs::has_too_many_out(sim, layout) {
        sim.report_violation(Checker::Healing, format!("layout {} has over a quarter of the nodes out", layout.id()));
    }
}

/// Checks that a merge of `inputs` readmits no removed member, and that healing overrides no administrator.
pub(crate) fn check_merge(sim: &mut SimCluster, inputs: [&ClusterMetadata; 2], merged: &ClusterMetadata) {
    for member in merged.registry().members() {
        let is_removed = inputs.iter().any(|input| input.registry().removal(member.id).is_some());
        assert!(!is_removed, "I11 (removal is permanent): a merge has readmitted {}", member.name);
    }
    let winner = merged.layout();
    let is_lost = |layout: &&Layout| sim.options.has_healing() && changes_in(sim, layout) > changes_in(sim, winner);
    if let Some(lost) = inputs.map(ClusterMetadata::layout).into_iter().find(is_lost) {
        let message = format!("layout {} has overridden an administrator's change in {}", winner.id(), lost.id());
        sim.report_violation(Checker::Healing, message);
    }
}

fn update_owners(sim: &mut SimCluster) {
    let layout = sim.layout().clone();
    sim.oracle.items.iter_mut().for_each(|item| item.owners = owners_of(&layout, item.partition));
}

/// Describes a member that is still out.
pub(crate) fn out_member(sim: &SimCluster) -> Option<String> {
    let at = sim.nodes.iter().position(|node| !node.removed && sim.layout().is_out(node.view.me))?;
    Some(format!("n{} is still out", at + 1))
}

/// Stops an owner for good, without telling any node.
pub(crate) fn kill_owner(sim: &mut SimCluster) {
    let owners = owners_of(sim.layout(), sim.layout().partitions().next().expect("there is a partition"));
    let victim = sim.nemesis_rng.pick(&owners);
    process::stop(sim, victim, "dead for good");
    sim.phase = RunPhase::Death;
    sim.healing.death = Some((victim, sim.now));
    sim.healing.senders.clear();
}

/// Returns whether every partition has N live copies again, or a guard blocks that. Reports it if neither happens.
pub(crate) fn is_settled(sim: &mut SimCluster) -> bool {
    let (victim, died_at) = sim.healing.death.expect("a node has died");
    let Some(decider) = (0..sim.options.nodes).find(|at| sim.nodes[usize::from(*at)].running) else { return true };
    let input = polls::observe(sim, decider);
    let has_copies = |partition| {
        owners_of(&input.layout, partition).into_iter().all(|owner| {
            let config =
                shard_of(&sim.nodes[usize::from(owner)], partition).map(|shard| shard.replica_config(partition));
            config.is_some_and(|config| config.owners().into_iter().eq(input.layout.owners(partition)))
        })
    };
    if input.layout.partitions().all(has_copies) {
        sim.stats.healed_deaths += 1;
        sim.oracle.items.iter_mut().for_each(|item| item.owners = owners_of(&input.layout, item.partition));
        return true;
    }
    if sim.now > died_at + CONVERGENCE_NS_MAX {
        sim.report_violation(Checker::Healing, format!("n{} is not healed, and no guard says why", victim + 1));
    }
    !input.down().is_empty() && input.check_down().is_err()
}
