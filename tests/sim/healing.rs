//! Healing and changes of the replication factor, with checker 38.
//!
//! In a run with [`Fault::Outage`], every node that reaches no lower one polls the others and runs the server's
//! decision. Some decisions are committed seconds late. Once the faults have ended, every out node must return. After
//! the final check, one node dies for good: every partition must then get N live copies, or a guard must say why not.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_protocol::ring::{
    ClusterMetadata, DiskUsage, HealingInput, HealingReport, Layout, LayoutId, MemberRegistry, PollHistory,
    ReplicaRole, replan,
};
use quorate_protocol::types::{Durability, Instant};
use quorate_shard::{DiskLevel, InjectedBug, Shard};

use crate::bugs::SimBug;
use crate::checkers::convergence::CONVERGENCE_NS_MAX;
use crate::checkers::violation::Checker;
use crate::cluster::{RunPhase, SimCluster};
use crate::event::{MS, SimEvent};
use crate::network::{LinkId, LinkKind};
use crate::node::{node_id, owners_of, shard_of};
use crate::options::{Fault, Overrides, SimOptions};
use crate::rng::SimRng;
use crate::scenarios::with_faults;
use crate::workload::layout_changes::AdminWorkload;
use crate::{links, nemesis, process};

/// The pause between two polls.
const POLL_NS: u64 = 250 * MS;
/// The setting `heal_after`, which is so short that many faults exceed it.
const HEAL_AFTER: Duration = Duration::from_millis(500);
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

/// The state of the deciders and of their checker.
#[derive(Debug, Default)]
pub(crate) struct Healing {
    history: BTreeMap<u16, PollHistory>,
    /// The decision that each decider has yet to commit, with the time at which it does.
    decisions: BTreeMap<u16, (u64, Layout)>,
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

/// Lets every decider poll and commit, and schedules the next round.
pub(crate) fn tick(sim: &mut SimCluster, admins: &mut AdminWorkload) {
    sim.events.push(sim.now + POLL_NS, SimEvent::HealingTick);
    if sim.phase != RunPhase::Load {
        sim.healing.decisions.clear();
        update_owners(sim);
    }
    // A restart of all nodes must not move partitions during the final check.
    if !matches!(sim.phase, RunPhase::Load | RunPhase::Heal | RunPhase::Death) {
        return;
    }
    for decider in 0..sim.options.nodes {
        if (0..=decider).find(|other| answers(sim, decider, *other)) != Some(decider) {
            sim.healing.history.entry(decider).or_default().interrupt();
        } else if !sim.healing.decisions.contains_key(&decider) {
            decide(sim, decider);
        }
    }
    let now = sim.now;
    for (decider, (_, layout)) in sim.healing.decisions.extract_if(.., |_, (at, _)| *at <= now).collect::<Vec<_>>() {
        sim.stats.layouts += 1;
        sim.stats.automatic_layouts += 1;
        sim.log(|| format!("n{} commits layout {}: {:?}", decider + 1, layout.id(), layout.healing()));
        let metadata = sim.nodes[usize::from(decider)].metadata.next(MemberRegistry::default(), layout);
        admins.broadcast_metadata(sim, decider, &Arc::new(metadata.expect("the layout contains only members")));
    }
}

fn decide(sim: &mut SimCluster, decider: u16) {
    let input = poll(sim, decider);
    let history = sim.healing.history.entry(decider).or_default();
    let Ok(Some(layout)) = input.decide(history, Instant::from_nanos(sim.now)) else { return };
    if layout.replica_set_size() < input.layout.replica_set_size() {
        sim.report_violation(Checker::Healing, format!("automatic layout {} shrinks the replica sets", layout.id()));
    }
    sim.healing.changes.insert(layout.id(), changes_in(sim, &input.layout));
    let is_late = sim.phase == RunPhase::Load && sim.nemesis_rng.chance(200_000);
    let delay = if is_late { sim.nemesis_rng.between(0, 10_000) * MS } else { 0 };
    sim.healing.decisions.insert(decider, (sim.now + delay, layout));
}

fn answers(sim: &SimCluster, decider: u16, other: u16) -> bool {
    let node = &sim.nodes[usize::from(other)];
    let is_member = |at: u16, of: u16| sim.nodes[usize::from(of)].view.registry.is_member(node_id(at));
    let is_linked =
        [(decider, other), (other, decider)].iter().all(|&(a, b)| sim.network.is_connected(a, b) && is_member(a, b));
    node.running && node.paused_until <= sim.now && is_linked
}

pub(crate) fn poll(sim: &SimCluster, decider: u16) -> HealingInput {
    let report = |at: u16| {
        let node = &sim.nodes[usize::from(at)];
        let shards = || node.shards.iter().flat_map(|state| &state.shard);
        let down_since = node.gossip.iter().flat_map(|gossip| &gossip.down_since);
        let unlinked = (0..sim.options.nodes).filter(|peer| *peer != at && is_blocked(sim, LinkId::data(at, *peer)));
        let moving_sets = shards().flat_map(|shard| shard.replica_health().moving_sets);
        let is_full = node.disk.full || shards().any(|shard| shard.disk_level() != DiskLevel::Normal);
        HealingReport {
            layout: node.view.layout.id(),
            down_for: down_since.map(|(peer, since)| (*peer, Duration::from_nanos(sim.now - since))).collect(),
            failed_shard_links: unlinked.map(node_id).collect(),
            disk_failed_for: None,
            serving_for: node.is_admitted().then_some(Duration::MAX),
            is_moving: shards().flat_map(Shard::moves).any(|status| status.role != ReplicaRole::NotOwner),
            current_sets: moving_sets.map(|(partition, sets)| (partition, sets[0].clone())).collect(),
            has_lost_data: shards().any(Shard::is_unverified),
            copies: node
                .view
                .layout
                .partitions()
                .filter(|partition| node.disk.has_partition(*partition))
                .map(|partition| (partition, 1))
                .collect(),
            disks: vec![DiskUsage { used: 0, free: if is_full { 0 } else { 1 << 30 }, reserve: 0, share_percent: 100 }],
            purge: node.purge_tracker.as_ref().map_or_default(|tracker| tracker.status(Instant::from_nanos(sim.now))),
        }
    };
    let answering = (0..sim.options.nodes).filter(|other| answers(sim, decider, *other));
    let node = &sim.nodes[usize::from(decider)];
    HealingInput {
        layout: node.view.layout.clone(),
        members: node.view.registry.members().cloned().collect(),
        reports: answering.map(|other| (node_id(other), report(other))).collect(),
        heal_after: Some(HEAL_AFTER),
        write_quorum: node.view.write_quorum,
        now: node.clocks(sim.now).wall_time,
    }
}

/// Merges received metadata. Checks that healing overrides no administrator, and has at most a quarter out.
pub(crate) fn merge(sim: &mut SimCluster, ours: &ClusterMetadata, theirs: &ClusterMetadata) -> ClusterMetadata {
    let mut merged = ours.clone().join(theirs.clone());
    if !sim.options.has_healing() {
        return merged;
    }
    let layouts = [ours.layout(), theirs.layout()];
    let are_rivals = layouts[0].id() != layouts[1].id() && layouts[0].id().number() == layouts[1].id().number();
    if sim.options.bug == Some(SimBug::MergeOutNodes) && are_rivals {
        let mut union = layouts[0].healing().clone();
        union.out.extend(&layouts[1].healing().out);
        let nodes =
            merged.layout().layout_nodes().iter().filter(|member| !union.out.contains_key(&member.node)).cloned();
        let nodes: Vec<_> = nodes.collect();
        let owners = replan(merged.layout(), &nodes);
        let layout = merged.layout().next_automatic(nodes, owners, union).expect("a node remains");
        merged = merged.next(MemberRegistry::default(), layout).expect("the layout contains only members");
    }
    let winner = merged.layout();
    if crate::write_offs::has_too_many_out(sim, winner) {
        sim.report_violation(Checker::Healing, format!("layout {} has over a quarter of the nodes out", winner.id()));
    }
    if let Some(lost) = layouts.iter().find(|layout| changes_in(sim, layout) > changes_in(sim, winner)) {
        let message = format!("layout {} has overridden an administrator's change in {}", winner.id(), lost.id());
        sim.report_violation(Checker::Healing, message);
    }
    merged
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
    let input = poll(sim, decider);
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
