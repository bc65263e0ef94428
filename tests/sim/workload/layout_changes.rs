//! Simulated administrators, who submit layout changes at any node and at any time.
//!
//! A node adopts any layout that is greater than its own. Each member receives a change after a random delay, so two
//! administrators can derive conflicting layouts from the same parent. After all faults are healed, every node has the
//! greatest layout.
//!
//! Table settings propagate in the same way, so they change while nodes with the old settings are still writing.
//!
//! In some runs, members are decommissioned, or destroyed and removed as dead: H11 (removal needs a drain or consent).
//! They never return.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_protocol::ring::{ClusterMetadata, Layout, LayoutNode, MemberRegistry, Removal, RemovedBy, TableSettings};
use quorate_protocol::types::limits::REPLICAS_MAX;
use quorate_protocol::types::{Durability, NodeId, TableName};
use quorate_shard::InjectedBug;

use super::sessions::LWW_TABLE;
use crate::bugs::SimBug;
use crate::cluster::SimCluster;
use crate::control::{MetadataKind, operator};
use crate::event::{MS, SimEvent};
use crate::node::{node_id, owners_of};
use crate::options::{Fault, SimOptions};
use crate::rng::SimRng;
use crate::{degraded, healing, process};

/// The maximum delay before a member receives a change of the cluster metadata.
pub(crate) const PROPAGATION_MS_MAX: u64 = 3_000;

/// The state of the simulated administrators, who change layouts, members and table settings.
#[derive(Debug)]
pub(crate) struct AdminWorkload {
    layout_rng: SimRng,
    table_rng: SimRng,
    /// The RNG for pausing, resuming and reverting rebalances. `None` disables these actions in half of the runs.
    pause_rng: Option<SimRng>,
    /// The RNG for removing members. `None` disables removals in half of the runs.
    removal_rng: Option<SimRng>,
    /// The members that have been decommissioned or removed as dead.
    removed: BTreeSet<u16>,
    /// The layout before the last change.
    previous_layout: Option<Layout>,
}

impl AdminWorkload {
    pub(crate) fn new(options: &SimOptions) -> Self {
        let seed = options.seed;
        Self {
            layout_rng: SimRng::new(seed, "layouts"),
            table_rng: SimRng::new(seed, "tables"),
            pause_rng: SimRng::new(seed, "hesitating").chance(500_000).then(|| SimRng::new(seed, "doubts")),
            removal_rng: (options.bug == Some(SimBug::Shard(InjectedBug::LeaveWithoutDrain))
                || SimRng::new(seed, "partly").chance(500_000))
            .then(|| SimRng::new(seed, "partings")),
            removed: BTreeSet::new(),
            previous_layout: None,
        }
    }

    /// Applies a random administrative change to a node's cluster metadata and returns the result, or `None` if the
    /// change is not possible.
    fn next_metadata(&mut self, sim: &mut SimCluster, node_idx: u16) -> Option<ClusterMetadata> {
        let (metadata, author) = (sim.nodes[usize::from(node_idx)].metadata.clone(), format!("n{}", node_idx + 1));
        let layout = metadata.layout();
        let is_removed = |node: NodeId| metadata.registry().removal(node).is_some();
        let pause_roll = self.pause_rng.as_mut().map_or(0, |rng| rng.below(10));
        let amended = match (pause_roll, &self.previous_layout) {
            (8, _) => Some(layout.with_pause(!layout.is_paused(), &author)),
            (9, Some(before)) if before.nodes().iter().any(|node| is_removed(*node)) => return None,
            (9, Some(before)) => Some(layout.revert_to(before, &author)),
            _ => None,
        };
        if let Some(amended) = amended {
            return metadata.next(MemberRegistry::default(), healing::numbered(sim, layout, amended.ok()?)).ok();
        }
        let mut leaving: Vec<NodeId> = layout.leaving().iter().copied().filter(|node| !is_removed(*node)).collect();
        let (mut layout_nodes, mut others) = (Vec::new(), Vec::new());
        for member in metadata.registry().members().filter(|member| !leaving.contains(&member.id)) {
            if self.layout_rng.chance(700_000) {
                let weight = u32::try_from(self.layout_rng.between(1, 4)).expect("a weight is at most 4");
                layout_nodes.push(LayoutNode { node: member.id, zone: member.zone.clone(), weight });
            } else {
                others.push(member.id);
            }
        }
        // Fewer than N nodes would lower the replication factor.
        if layout_nodes.len() < usize::from(sim.options.n) {
            return None;
        }
        let mut registry = MemberRegistry::default();
        if let Some((node, is_dead)) = self.pick_node_to_remove(sim, &others) {
            if is_dead {
                let removal = Removal { by: RemovedBy::Admin(author.clone()), accept_loss: false };
                registry = registry.with_removal(node, removal);
            } else {
                leaving.push(node);
            }
        }
        metadata.next(registry, healing::numbered(sim, layout, layout.next(layout_nodes, leaving, &author).ok()?)).ok()
    }

    /// Randomly picks at most one of `nodes` to remove. The returned flag is true if the node is declared dead, and
    /// false if it is to be decommissioned.
    fn pick_node_to_remove(&mut self, sim: &mut SimCluster, nodes: &[NodeId]) -> Option<(NodeId, bool)> {
        // At least N nodes must remain, even with concurrent removals by other administrators.
        let enough_remain = self.removed.len() + usize::from(sim.options.n) < usize::from(sim.options.nodes);
        let rng = self.removal_rng.as_mut().filter(|_| enough_remain && !nodes.is_empty())?;
        let (removes, node, dies) = (rng.chance(400_000), nodes[rng.index(nodes.len())], rng.chance(300_000));
        let node_idx = u16::try_from(node.as_u128() - 1).expect("a simulation has at most 50 nodes");
        if !removes || sim.cloned_node == Some(node_idx) {
            return None;
        }
        // A dead owner and one that is unverified after a power loss would wait for an operator to accept the loss.
        let may_die = sim.options.durability == Durability::Sync || !sim.options.tolerates_power_loss();
        let may_die = may_die && sim.options.impaired_node.is_none_or(|impaired| impaired == node_idx);
        let is_dead = dies && may_die && sim.declared_dead.is_none() && degraded::try_degrade(sim, node_idx);
        self.removed.insert(node_idx);
        if is_dead {
            sim.declared_dead = Some(node_idx);
            // In the other half of the cases, the node keeps running but the administrator cannot reach it.
            if self.removal_rng.as_mut().is_some_and(|rng| rng.chance(500_000)) {
                process::retire(sim, node_idx, "destroyed");
            }
        }
        Some((node, is_dead))
    }

    /// Submits a random layout change at a node, or pauses, resumes or reverts a rebalance.
    pub(crate) fn change_layout(&mut self, sim: &mut SimCluster, node_idx: u16) {
        let Some(metadata) = self.next_metadata(sim, node_idx) else { return };
        self.previous_layout = Some(sim.nodes[usize::from(node_idx)].metadata.layout().clone());
        sim.stats.layouts += 1;
        sim.log(|| format!("an administrator at n{} commits layout {}", node_idx + 1, metadata.layout().id()));
        self.broadcast_metadata(sim, node_idx, &Arc::new(metadata));
    }

    /// Commits a layout with another replication factor. It is below the first one only if no fault destroys data.
    pub(crate) fn change_replicas(&mut self, sim: &mut SimCluster, node_idx: u16) {
        let metadata = sim.nodes[usize::from(node_idx)].metadata.clone();
        let layout = metadata.layout();
        let least = if sim.options.nemesis.kinds.contains(&Fault::ShrinkCluster) { 1 } else { sim.options.n };
        let most = layout.nodes().len().clamp(least.into(), REPLICAS_MAX) as u64;
        let replicas = u8::try_from(self.layout_rng.between(least.into(), most)).expect("there are few replicas");
        let next =
            layout.next_with_replicas(replicas, layout.layout_nodes().to_vec(), layout.leaving().to_vec(), "ann");
        let next = healing::numbered(sim, layout, next.expect("only the replication factor changes"));
        self.previous_layout = Some(layout.clone());
        sim.replicas_min = sim.replicas_min.min(replicas.into());
        sim.stats.layouts += 1;
        sim.stats.replica_changes += u64::from(replicas != layout.parameters().replicas);
        sim.log(|| format!("an administrator at n{} commits layout {} with N = {replicas}", node_idx + 1, next.id()));
        let metadata = metadata.next(MemberRegistry::default(), next).expect("the layout contains only members");
        self.broadcast_metadata(sim, node_idx, &Arc::new(metadata));
    }

    /// Commits a layout with fewer than N nodes. The next `Fault::ChangeLayout` raises the replication factor again.
    pub(crate) fn shrink_layout(&mut self, sim: &mut SimCluster, node_idx: u16) {
        let metadata = sim.nodes[usize::from(node_idx)].metadata.clone();
        let mut remaining = self.remaining_nodes(sim);
        let count = 1 + self.layout_rng.index(usize::from(sim.options.n.max(2)) - 1);
        while remaining.len() > count {
            remaining.remove(self.layout_rng.index(remaining.len()));
        }
        sim.replicas_min = sim.replicas_min.min(count);
        self.commit_layout(sim, node_idx, &metadata, MemberRegistry::default(), remaining);
    }

    /// Commits a layout that assigns all partitions to the nodes in `owners`. The change is submitted at the first node
    /// of that list.
    pub(crate) fn assign_to(&mut self, sim: &mut SimCluster, owners: &[u16]) {
        let metadata = sim.nodes[usize::from(owners[0])].metadata.clone();
        let mut nodes = self.remaining_nodes(sim);
        nodes.retain(|member| owners.contains(&sim.index_of(member.node)));
        self.commit_layout(sim, owners[0], &metadata, MemberRegistry::default(), nodes);
    }

    /// Destroys a node that owns no partitions, and submits its removal at `submitter`.
    pub(crate) fn remove_dead(&mut self, sim: &mut SimCluster, node_idx: u16, submitter: u16) {
        process::retire(sim, node_idx, "destroyed");
        self.removed.insert(node_idx);
        let removal = Removal { accept_loss: false, ..accepted_removal() };
        let removal = MemberRegistry::default().with_removal(node_id(node_idx), removal);
        let metadata = &sim.nodes[usize::from(submitter)].metadata;
        let metadata = metadata.next(removal, metadata.layout().clone()).expect("the layout contains only members");
        self.broadcast_metadata(sim, submitter, &Arc::new(metadata));
    }

    /// Destroys up to N nodes simultaneously, and removes them as an administrator would with `--dead --accept-loss`.
    ///
    /// Earlier writes may be lost. The cluster must still converge and preserve causality. It must not resurrect an
    /// item whose tombstone was purged.
    pub(crate) fn accept_loss(&mut self, sim: &mut SimCluster, node_idx: u16) {
        let (n, remaining) = (usize::from(sim.options.n), self.remaining_nodes(sim));
        let others = remaining.iter().map(|member| sim.index_of(member.node)).filter(|other| *other != node_idx);
        let victims: Vec<u16> = others.take(remaining.len().saturating_sub(n).min(n)).collect();
        if victims.is_empty() || sim.cloned_node.is_some() || self.removed.contains(&node_idx) {
            return;
        }
        let metadata = sim.nodes[usize::from(node_idx)].metadata.clone();
        let mut registry = MemberRegistry::default();
        for item in &mut sim.oracle.items {
            let (partition, key) = (item.partition, item.key.as_bytes());
            let nodes = || (0..).zip(&sim.nodes).filter(|(_, node)| !node.removed);
            let exists = nodes().any(|(_, node)| node.disk.stored(partition, key).is_some());
            let survives = nodes()
                .any(|(idx, node)| !victims.contains(&idx) && node.disk.stored_durably(partition, key).is_some());
            item.destroyed |= exists && !survives;
        }
        for victim in victims {
            process::retire(sim, victim, "destroyed, with data loss accepted");
            sim.nodes[usize::from(victim)].degraded_at = Some(sim.now);
            self.removed.insert(victim);
            registry = registry.with_removal(node_id(victim), accepted_removal());
        }
        sim.stats.accepted_losses += 1;
        sim.oracle.unsafe_partitions.extend(metadata.layout().partitions());
        sim.oracle.writes.values_mut().for_each(|write| write.acked.clear());
        self.commit_layout(sim, node_idx, &metadata, registry, self.remaining_nodes(sim));
    }

    /// Returns the nodes that no administrator has removed or decommissioned.
    fn remaining_nodes(&self, sim: &SimCluster) -> Vec<LayoutNode> {
        let remaining = (0..sim.options.nodes).filter(|node_idx| !self.removed.contains(node_idx));
        remaining
            .map(|node_idx| LayoutNode {
                node: node_id(node_idx),
                zone: sim.options.sites.zone_of(node_idx),
                weight: 1,
            })
            .collect()
    }

    fn commit_layout(
        &mut self,
        sim: &mut SimCluster,
        node_idx: u16,
        metadata: &ClusterMetadata,
        removals: MemberRegistry,
        nodes: Vec<LayoutNode>,
    ) {
        let leaving =
            metadata.layout().leaving().iter().copied().filter(|node| metadata.registry().removal(*node).is_none());
        let layout = metadata.layout().next(nodes, leaving.collect(), "ann").expect("at least one node remains");
        let layout = healing::numbered(sim, metadata.layout(), layout);
        sim.stats.layouts += 1;
        sim.log(|| format!("an administrator at n{} commits layout {}", node_idx + 1, layout.id()));
        let metadata = metadata.next(removals, layout).expect("the layout contains only members");
        self.broadcast_metadata(sim, node_idx, &Arc::new(metadata));
    }

    /// Switches a table's conflict policy, starting from the settings that the given node knows. Sometimes drops the
    /// table's settings instead, which resets it to keeping siblings.
    pub(crate) fn change_table(&mut self, sim: &mut SimCluster, node_idx: u16) {
        let tables = sim.options.tables();
        let name = self.table_rng.pick(&[tables[0], tables[LWW_TABLE]]);
        let node = &sim.nodes[usize::from(node_idx)];
        let (view, table) = (node.view.clone(), TableName::new(name.into()).expect("the table name is valid"));
        let settings = TableSettings { conflicts: view.policy(&table).other(), ..TableSettings::default() };
        let settings = self.table_rng.chance(800_000).then_some(settings);
        let wall_time = node.clocks(sim.now).wall_time;
        let change = view.tables().change(&table, settings, "ann", wall_time).expect("the table settings are valid");
        sim.stats.tables += 1;
        sim.log(|| format!("an administrator at n{} sets table {name} to {settings:?}", node_idx + 1));
        let metadata = ClusterMetadata::clone(&sim.nodes[usize::from(node_idx)].metadata).with_tables(change);
        self.broadcast_metadata(sim, node_idx, &Arc::new(metadata));
    }

    /// Applies new cluster metadata at one node, and delivers it to each other node after a random delay.
    pub(crate) fn broadcast_metadata(&mut self, sim: &mut SimCluster, node_idx: u16, metadata: &Arc<ClusterMetadata>) {
        operator::submit_change(sim, node_idx, metadata);
        // Members do not contact a node that was declared dead.
        for other in (0..sim.options.nodes).filter(|other| *other != node_idx && sim.declared_dead != Some(*other)) {
            let after = self.layout_rng.between(0, PROPAGATION_MS_MAX) * MS;
            sim.events.push(
                sim.now + after,
                SimEvent::Metadata {
                    from: node_idx,
                    node: other,
                    kind: MetadataKind::Notice,
                    metadata: metadata.clone(),
                },
            );
        }
    }
}

fn accepted_removal() -> Removal {
    Removal { by: RemovedBy::Admin("ann".to_owned()), accept_loss: true }
}

/// Merges the cluster metadata of all simulated nodes and gives the result to each node. Also replaces the partition
/// layout if it contains a removed node, and resumes a paused rebalance.
pub(crate) fn converge_metadata(sim: &mut SimCluster) {
    if let Some(node_idx) = sim.declared_dead {
        process::retire(sim, node_idx, "shut down after being declared dead");
    }
    let mut metadata = ClusterMetadata::clone(&sim.newest_metadata);
    // A partition without owners starts anew only once the loss of every dead node is accepted.
    if let Some(node_idx) = sim.declared_dead.filter(|_| sim.stats.accepted_losses > 0) {
        let removal = MemberRegistry::default().with_removal(node_id(node_idx), accepted_removal());
        metadata = metadata.next(removal, metadata.layout().clone()).expect("the layout is unchanged");
    }
    let (layout, registry) = (metadata.layout(), metadata.registry());
    let is_member = |node: NodeId| registry.removal(node).is_none();
    let next = if layout.nodes().iter().any(|node| !is_member(*node)) {
        let mut layout_nodes: Vec<LayoutNode> =
            layout.layout_nodes().iter().filter(|layout_node| is_member(layout_node.node)).cloned().collect();
        let free = registry.members().filter(|member| !layout.nodes().contains(&member.id));
        let free = free.map(|member| LayoutNode { node: member.id, zone: member.zone.clone(), weight: 1 });
        let missing = usize::from(sim.options.n).saturating_sub(layout_nodes.len());
        layout_nodes.extend(free.take(missing));
        let is_leaving =
            |node: &&NodeId| is_member(**node) && layout_nodes.iter().all(|layout_node| layout_node.node != **node);
        let leaving = layout.leaving().iter().filter(is_leaving).copied().collect();
        Some(layout.next(layout_nodes, leaving, "n1").expect("enough nodes remain for all replicas"))
    } else {
        layout.is_paused().then(|| layout.with_pause(false, "n1").expect("resuming a valid layout keeps it valid"))
    };
    if let Some(next) = next {
        let next = healing::numbered(sim, layout, next);
        metadata = metadata.next(MemberRegistry::default(), next).expect("the layout contains only members");
    }
    let metadata = Arc::new(metadata);
    (0..sim.options.nodes).for_each(|node_idx| operator::submit_change(sim, node_idx, &metadata));
    for item in &mut sim.oracle.items {
        item.owners = owners_of(metadata.layout(), item.partition);
    }
}
