//! Computes new cluster metadata from the arguments of `cluster change`, without contacting any node.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use quorate_protocol::ring::{
    ClusterMetadata, DEFAULT_WEIGHT, Layout, LayoutError, LayoutNode, Member, MemberRegistry, Removal, RemovedBy,
    Roster,
};
use quorate_protocol::types::{HostPort, NodeId};
use quorate_protocol::wire::NodeState;

use super::super::exit_code::UsageError;
use super::data_loss;
use super::label::{label_of, matches_name};
use super::name_value::NameValue;

/// A requested membership change: nodes to add or remove, and new weights, zones or addresses.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct DesiredChange {
    /// Add an uninitialized node, by name and control address. Its default weight is the median weight of the members.
    /// A node that is out takes its share back. May be repeated.
    #[arg(long = "add", value_name = "NAME=ADDR")]
    pub(super) add: Vec<NameValue<HostPort>>,
    /// Drain and remove a member. May be repeated.
    #[arg(long = "remove", value_name = "NAME")]
    pub(super) remove: Vec<String>,
    /// Set a member's relative share of the data. May be repeated.
    #[arg(long = "weight", value_name = "NAME=N")]
    pub(super) weights: Vec<NameValue<u32>>,
    /// Set a member's failure zone, such as a rack or site. NAME= removes the zone. May be repeated.
    #[arg(long = "zone", value_name = "NAME=ZONE", value_parser = super::name_value::parse_zone)]
    pub(super) zones: Vec<NameValue<String>>,
    /// Set a member's control address to the one that it advertises. Needed only if it has moved and reaches neither
    /// a member nor a seed. No data moves. May be repeated.
    #[arg(long = "address", value_name = "NAME=ADDR")]
    pub(super) addresses: Vec<NameValue<HostPort>>,
    /// Set the replication factor: the number of copies of each item.
    #[arg(long, value_name = "N", value_parser = crate::request::replica_count_parser())]
    pub(super) replicas: Option<u8>,
    /// Allow a lower replication factor, which survives fewer failures.
    #[arg(long, requires = "replicas")]
    pub(super) allow_fewer_copies: bool,
    /// Treat the removed members as permanently lost, and do not wait for them to drain.
    #[arg(long, requires = "remove")]
    pub(super) dead: bool,
    /// Accept the loss of writes that only dead members stored, including members that were removed earlier. Required
    /// if half or more of a partition's owners are dead or unverified. Can also be given later, with the same names.
    #[arg(long, requires = "dead")]
    pub(super) accept_loss: bool,
}

/// A working copy of the cluster's members and their placement settings, which a membership change edits to build new
/// cluster metadata.
struct MetadataDraft {
    members: BTreeMap<NodeId, Member>,
    nodes: BTreeMap<NodeId, LayoutNode>,
    leaving: BTreeSet<NodeId>,
    registry: MemberRegistry,
    replicas: u8,
}

impl DesiredChange {
    /// Creates a membership change that adds one node to the cluster.
    pub(crate) fn add_node(name: String, value: HostPort) -> Self {
        Self { add: vec![NameValue { name, value }], ..Self::default() }
    }

    /// Creates a membership change that moves all data off one member and then removes it.
    pub(crate) fn remove_node(name: String) -> Self {
        Self { remove: vec![name], ..Self::default() }
    }

    /// Returns the cluster metadata that results from this membership change, or `None` if the change has no effect.
    /// `new_nodes` holds the bootstrap state of each node being added, in the order of `self.add`.
    pub(super) fn apply(
        &self,
        current: &ClusterMetadata,
        new_nodes: &[NodeState],
        author: &str,
    ) -> anyhow::Result<Option<ClusterMetadata>> {
        let mut draft = MetadataDraft::new(current);
        for (requested, state) in self.add.iter().zip(new_nodes) {
            draft.add(current, requested, state)?;
        }
        for NameValue { name, value } in &self.addresses {
            let node = draft.find(name)?;
            draft.members.entry(node).and_modify(|member| member.address.clone_from(value));
            if draft.registry.member(node).is_some_and(|member| member.address != *value) {
                draft.registry = draft.registry.with_address(node, value.clone());
            }
        }
        for NameValue { name, value } in &self.weights {
            let node = draft.find(name)?;
            draft.members.entry(node).and_modify(|member| member.weight = *value);
            draft.nodes.entry(node).and_modify(|layout_node| layout_node.weight = *value);
        }
        for NameValue { name, value } in &self.zones {
            let node = draft.find(name)?;
            draft.members.entry(node).and_modify(|member| member.zone.clone_from(value));
            draft.nodes.entry(node).and_modify(|layout_node| layout_node.zone.clone_from(value));
        }
        for name in &self.remove {
            // If it were repeated, such a command would remove the node that it added.
            ensure!(
                self.add.iter().all(|added| added.name != *name),
                UsageError(format!("cannot both add and remove {name}; choose another name for the new node"))
            );
            let is_removed =
                |member: &Member| matches_name(member, name) && current.registry().removal(member.id).is_some();
            if draft.find(name).is_err() && current.registry().all_members().any(is_removed) {
                continue;
            }
            let node = draft.find(name)?;
            draft.nodes.remove(&node);
            if self.dead {
                let removal = Removal { by: RemovedBy::Admin(author.to_owned()), accept_loss: false };
                // Free the address for a replacement node.
                draft.members.remove(&node);
                draft.leaving.remove(&node);
                draft.registry = std::mem::take(&mut draft.registry).with_removal(node, removal);
            } else {
                draft.leaving.insert(node);
            }
        }
        for NameValue { value, .. } in self.add.iter().chain(&self.addresses) {
            let users = draft.members.values().filter(|member| member.address == *value).count();
            ensure!(users <= 1, "duplicate node address {value}; give each node its own address");
        }
        ensure!(!draft.nodes.is_empty(), UsageError("cannot remove all nodes of the cluster".to_owned()));
        if self.accept_loss {
            draft.registry = data_loss::accept_all(draft.registry);
        }
        if let Some(replicas) = self.replicas.filter(|replicas| *replicas != draft.replicas) {
            ensure!(
                replicas > draft.replicas || self.allow_fewer_copies,
                "{replicas} instead of {} replicas survive fewer failures; nothing was changed; pass \
                 --allow-fewer-copies to accept that",
                draft.replicas
            );
            ensure!(
                replicas < draft.replicas || usize::from(replicas) <= draft.nodes.len(),
                "{replicas} replicas need {replicas} nodes, but the layout would have {}; nothing was changed; add \
                 nodes with --add",
                draft.nodes.len()
            );
            draft.replicas = replicas;
        }
        draft.build(current, author)
    }
}

impl MetadataDraft {
    fn new(current: &ClusterMetadata) -> Self {
        // Exclude removed members. A layout that was planned concurrently with a removal may still list them.
        let is_member = |node: &&NodeId| current.registry().removal(**node).is_none();
        let roster = current.roster();
        let members = roster.members().iter().filter(|member| is_member(&&member.id));
        let layout_nodes = current.layout().layout_nodes().iter().filter(|layout_node| is_member(&&layout_node.node));
        Self {
            members: members.map(|member| (member.id, member.clone())).collect(),
            nodes: layout_nodes.map(|layout_node| (layout_node.node, layout_node.clone())).collect(),
            leaving: current.layout().leaving().iter().filter(is_member).copied().collect(),
            registry: current.registry().clone(),
            replicas: current.layout().parameters().replicas,
        }
    }

    fn find(&self, name: &str) -> anyhow::Result<NodeId> {
        let found = self.members.values().find(|member| matches_name(member, name));
        let names = || {
            let names: BTreeSet<&str> = self.members.values().map(|member| member.name.as_str()).collect();
            names.into_iter().collect::<Vec<_>>().join(", ")
        };
        found
            .map(|member| member.id)
            .ok_or_else(|| UsageError(format!("unknown member {name}; the members are {}", names())).into())
    }

    fn add(
        &mut self,
        current: &ClusterMetadata,
        requested: &NameValue<HostPort>,
        state: &NodeState,
    ) -> anyhow::Result<()> {
        let NameValue { name, value: address } = requested;
        let node = state.node;
        if let Some(removal) = current.registry().removal(node) {
            bail!(
                "the node at {address} is a former member ({}) and its data is stale; to rejoin, it needs a new \
                 certificate and an empty data directory",
                removal.by
            );
        }
        // Several clusters may share a CA by mistake. Their random hash seeds distinguish them.
        if let Some(spec) =
            state.spec.as_ref().filter(|spec| !spec.parameters.is_same_ring(current.layout().parameters()))
        {
            bail!(
                "the node at {address} belongs to another cluster with layout {}; nothing was changed; if its data \
                 is not needed, which `quorate cluster can-stop` checks in that cluster, stop it, \
                 empty its data directory and restart it",
                spec.layout
            );
        }
        if let Some(member) = self.members.get(&node) {
            ensure!(member.name == *name, "the node at {address} is already a member named {}", member.name);
            ensure!(
                member.address == *address,
                "{name} is already a member at {}; if it has moved, use --address {name}={address}",
                member.address
            );
        } else {
            let taken = self.members.values().find(|member| member.name == *name);
            ensure!(taken.is_none(), "a member named {name} already exists; choose another name");
        }
        // Weights are relative, so use the median. It is `DEFAULT_WEIGHT` unless weights were set explicitly.
        let mut weights: Vec<u32> = self.nodes.values().map(|layout_node| layout_node.weight).collect();
        weights.sort_unstable();
        let weight = weights.get(weights.len() / 2).copied().unwrap_or(DEFAULT_WEIGHT);
        let member = self.members.entry(node).or_insert_with(|| Member {
            id: node,
            name: name.clone(),
            zone: String::new(),
            weight,
            address: address.clone(),
        });
        // A member that is added back keeps its previous zone and weight.
        self.nodes.entry(node).or_insert_with(|| LayoutNode { node, zone: member.zone.clone(), weight: member.weight });
        self.leaving.remove(&node);
        Ok(())
    }

    fn build(self, current: &ClusterMetadata, author: &str) -> anyhow::Result<Option<ClusterMetadata>> {
        let layout = current.layout();
        let current_roster = current.roster();
        let roster = Roster::new(self.members.into_values().collect())?;
        let layout_nodes: Vec<LayoutNode> = self.nodes.into_values().collect();
        let leaving: Vec<NodeId> = self.leaving.into_iter().collect();
        let layout_unchanged = layout_nodes == layout.layout_nodes()
            && leaving.iter().all(|node| layout.leaving().contains(node))
            && self.replicas == layout.parameters().replicas;
        // Only a new layout beats an automatic one in which the node returns.
        let removes_out_node = current_roster
            .members()
            .iter()
            .any(|member| layout.is_out(member.id) && roster.member(member.id).is_none());
        let is_known = |member: &Member| current_roster.member(member.id) == Some(member);
        if layout_unchanged && !removes_out_node && roster.members().iter().all(is_known) {
            // Removals and accepted losses are recorded in the registry. A new layout would only displace the previous
            // one.
            let registry_changed = self.registry != *current.registry();
            let same = || ClusterMetadata::new(self.registry, layout.clone());
            return Ok(registry_changed.then(same).transpose()?.map(|same| current.clone().join(same)));
        }
        let next = match layout_unchanged {
            true => layout.with_pause(layout.is_paused(), author),
            false => layout
                .next_with_replicas(self.replicas, layout_nodes, leaving, author)
                .and_then(|next| keep_pause_state(layout, &next, author)),
        };
        let next = next.context("cannot compute a layout for the given nodes")?;
        commit(current, self.registry, &roster, next).map(Some)
    }
}

/// Returns the metadata with the layout `next` and its `roster`. The default quorums follow a new replication factor.
fn commit(
    current: &ClusterMetadata,
    registry: MemberRegistry,
    roster: &Roster,
    next: Layout,
) -> anyhow::Result<ClusterMetadata> {
    let next = current.next(registry.with_roster(next.id(), roster), next)?;
    let replicas = current.layout().parameters().replicas;
    if next.layout().parameters().replicas == replicas {
        return Ok(next);
    }
    Ok(next.with_settings(current.settings().majority_quorums(replicas)?))
}

/// Builds the next partition assignment after `layout`, with the replica placement copied from `other`. Rebalancing
/// stays paused or unpaused as in `layout`, because only `cluster resume` may end a pause.
fn keep_pause_state(layout: &Layout, other: &Layout, author: &str) -> Result<Layout, LayoutError> {
    layout.revert_to(&other.with_pause(layout.is_paused(), author)?, author)
}

/// Returns cluster metadata that pauses or resumes rebalancing without changing any partition's owners, or `None` if
/// rebalancing is already in that state.
pub(super) fn set_paused(
    current: &ClusterMetadata,
    paused: bool,
    author: &str,
) -> anyhow::Result<Option<ClusterMetadata>> {
    if current.layout().is_paused() == paused {
        return Ok(None);
    }
    let next = current.layout().with_pause(paused, author)?;
    Ok(Some(current.next(current.registry().clone(), next)?))
}

/// Returns cluster metadata that reverts to the previous partition assignment, including its node weights and zones.
pub(super) fn undo(current: &ClusterMetadata, author: &str) -> anyhow::Result<ClusterMetadata> {
    let layout = current.layout();
    ensure!(
        !layout.is_automatic(),
        "cannot undo layout {}: healing has committed it; nothing was changed; a node that is out returns by itself, \
         or at once with `quorate cluster change --add NAME=ADDR`",
        layout.id()
    );
    let before = current.previous_layout().context("nothing to undo: no previous layout is recorded")?;
    let is_same = |partition| before.owners(partition).eq(layout.owners(partition));
    // Reverting to a layout with the same owners would undo nothing.
    ensure!(
        before.layout_nodes() != layout.layout_nodes()
            || before.parameters() != layout.parameters()
            || before.leaving() != layout.leaving()
            || !layout.partitions().all(is_same),
        "cannot undo layout {}: it is only a pause, resume or address change, and earlier layouts are not kept; \
         nothing was changed; plan a new change with `quorate cluster change`",
        layout.id()
    );
    if let Some(removed) = before.nodes().iter().find(|node| current.registry().removal(**node).is_some()) {
        let name = label_of(current.registry(), *removed);
        bail!(
            "cannot undo: {name} owned partitions in layout {} and has been removed; plan a new change instead",
            before.id()
        );
    }
    let next = keep_pause_state(layout, before, author)?;
    let as_before = |member: &Member| match next.layout_nodes().iter().find(|layout_node| layout_node.node == member.id)
    {
        Some(LayoutNode { zone, weight, .. }) => Member { zone: zone.clone(), weight: *weight, ..member.clone() },
        None => member.clone(),
    };
    let roster = Roster::new(current.roster().members().iter().map(as_before).collect())?;
    commit(current, current.registry().clone(), &roster, next)
}

#[cfg(test)]
mod tests;
