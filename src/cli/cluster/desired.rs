//! What an administrator wants to be different, and the charter that says so. Nothing is contacted here.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use quorate_protocol::ring::{
    ClusterMetadata, Layout, LayoutError, LayoutNode, Member, MemberRegistry, Removal, RemovedBy, Roster,
};
use quorate_protocol::types::NodeId;
use quorate_protocol::wire::NodeState;

use super::super::exit_code::UsageError;
use super::data_loss;
use super::label::{label_of, matches_name};
use super::name_value::NameValue;

/// What is to be different.
#[derive(Debug, Clone, Default, Args)]
pub(in crate::cli) struct DesiredChange {
    /// A node that waits, and is to take its share: a label and its control address. May be repeated, as all of these.
    #[arg(long = "add", value_name = "NAME=ADDR")]
    pub(super) add: Vec<NameValue<SocketAddr>>,
    /// A member that is to give away what it holds, and go.
    #[arg(long = "remove", value_name = "NAME")]
    pub(super) remove: Vec<String>,
    /// Another share for a member, relative to the others.
    #[arg(long = "weight", value_name = "NAME=N")]
    pub(super) weights: Vec<NameValue<u32>>,
    /// Another failure zone for a member (rack, site).
    #[arg(long = "zone", value_name = "NAME=ZONE")]
    pub(super) zones: Vec<NameValue<String>>,
    /// A member's machine has another address now. No data moves.
    #[arg(long = "address", value_name = "NAME=ADDR")]
    pub(super) addresses: Vec<NameValue<SocketAddr>>,
    /// Those that are removed never come back: nobody waits for them.
    #[arg(long, requires = "remove")]
    pub(super) dead: bool,
    /// What only dead members had is lost, and that is accepted: of these, and of all who were given up before. May be
    /// said later, with the same names. Needed when half or more of the owners of a partition are dead or unverified.
    #[arg(long, requires = "dead")]
    pub(super) accept_loss: bool,
}

/// Members and their seats, while they are being changed.
struct MetadataDraft {
    members: BTreeMap<NodeId, Member>,
    nodes: BTreeMap<NodeId, LayoutNode>,
    leaving: BTreeSet<NodeId>,
    registry: MemberRegistry,
}

impl DesiredChange {
    /// One more node.
    pub(in crate::cli) fn add_node(name: String, value: SocketAddr) -> Self {
        Self { add: vec![NameValue { name, value }], ..Self::default() }
    }

    /// One less.
    pub(in crate::cli) fn remove_node(name: String) -> Self {
        Self { remove: vec![name], ..Self::default() }
    }

    /// The charter after the change; none when the cluster is like that already. `new_nodes` are the nodes at the
    /// addresses of `add`, in their order.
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
            draft.members.entry(node).and_modify(|member| member.address = *value);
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
            // Typed again, such a command would remove the node that it has added.
            ensure!(
                self.add.iter().all(|added| added.name != *name),
                UsageError(format!("{name} is to be added and removed; choose another label for the new node"))
            );
            let is_gone =
                |member: &Member| matches_name(member, name) && current.registry().removal(member.id).is_some();
            if draft.find(name).is_err() && current.registry().all_members().any(is_gone) {
                continue;
            }
            let node = draft.find(name)?;
            draft.nodes.remove(&node);
            if self.dead {
                let gone = Removal { by: RemovedBy::Admin(author.to_owned()), accept_loss: false };
                // Another node may get its address.
                draft.members.remove(&node);
                draft.leaving.remove(&node);
                draft.registry = std::mem::take(&mut draft.registry).with_removal(node, gone);
            } else {
                draft.leaving.insert(node);
            }
        }
        ensure!(!draft.nodes.is_empty(), UsageError("nobody would be left to own anything".to_owned()));
        if self.accept_loss {
            draft.registry = data_loss::accept_all(draft.registry);
        }
        draft.build(current, author)
    }
}

impl MetadataDraft {
    fn new(current: &ClusterMetadata) -> Self {
        // Who is gone owns nothing any more, whatever an administrator wanted who did not know that.
        let is_member = |node: &&NodeId| current.registry().removal(**node).is_none();
        let roster = current.roster();
        let members = roster.members().iter().filter(|member| is_member(&&member.id));
        let layout_nodes = current.layout().layout_nodes().iter().filter(|layout_node| is_member(&&layout_node.node));
        Self {
            members: members.map(|member| (member.id, member.clone())).collect(),
            nodes: layout_nodes.map(|layout_node| (layout_node.node, layout_node.clone())).collect(),
            leaving: current.layout().leaving().iter().filter(is_member).copied().collect(),
            registry: current.registry().clone(),
        }
    }

    fn find(&self, name: &str) -> anyhow::Result<NodeId> {
        let found = self.members.values().find(|member| matches_name(member, name));
        let names = || {
            let names: BTreeSet<&str> = self.members.values().map(|member| member.name.as_str()).collect();
            names.into_iter().collect::<Vec<_>>().join(" ")
        };
        found
            .map(|member| member.id)
            .ok_or_else(|| UsageError(format!("there is no member {name}; the members are {}", names())).into())
    }

    fn add(
        &mut self,
        current: &ClusterMetadata,
        requested: &NameValue<SocketAddr>,
        state: &NodeState,
    ) -> anyhow::Result<()> {
        let NameValue { name, value: address } = requested;
        let node = state.node;
        if let Some(gone) = current.registry().removal(node) {
            bail!(
                "the node at {address} was a member once: {}; what is on its disk is of the past, so it needs a new \
                 certificate and an empty data directory",
                gone.by
            );
        }
        // One authority may have several clusters, by mistake. Each has drawn a hash seed of its own.
        if let Some(spec) = state.spec.as_ref().filter(|it| it.parameters != current.layout().parameters()) {
            bail!(
                "nothing was changed: the node at {address} belongs to another cluster, with layout {}; if nobody \
                 needs what it holds, stop it, empty its data directory, and start it again",
                spec.layout
            );
        }
        if let Some(member) = self.members.get(&node) {
            ensure!(member.name == *name, "the node at {address} is {} already", member.name);
            ensure!(
                member.address == *address,
                "{name} is a member at {}; if it has moved: --address {name}={address}",
                member.address
            );
        } else {
            let taken = self.members.values().find(|member| member.name == *name);
            ensure!(taken.is_none(), "there is another member {name} already; choose another label");
        }
        // As much as most have: weights only say how nodes compare.
        let mut weights: Vec<u32> = self.nodes.values().map(|layout_node| layout_node.weight).collect();
        weights.sort_unstable();
        let weight = weights.get(weights.len() / 2).copied().unwrap_or(1);
        let member = self.members.entry(node).or_insert_with(|| Member {
            id: node,
            name: name.clone(),
            zone: String::new(),
            weight,
            address: *address,
        });
        // One that comes again has the zone and the weight that it had.
        self.nodes.entry(node).or_insert_with(|| LayoutNode { node, zone: member.zone.clone(), weight: member.weight });
        self.leaving.remove(&node);
        Ok(())
    }

    fn build(self, current: &ClusterMetadata, author: &str) -> anyhow::Result<Option<ClusterMetadata>> {
        let (layout, current_roster) = (current.layout(), current.roster());
        let roster = Roster::new(self.members.into_values().collect())?;
        let (layout_nodes, leaving): (Vec<LayoutNode>, Vec<NodeId>) =
            (self.nodes.into_values().collect(), self.leaving.into_iter().collect());
        let layout_unchanged =
            layout_nodes == layout.layout_nodes() && leaving.iter().all(|node| layout.leaving().contains(node));
        let is_known = |member: &Member| current_roster.member(member.id) == Some(member);
        if layout_unchanged && roster.members().iter().all(is_known) {
            // Who is gone, and with what loss, is the register's to say. A layout of its own would only hide the one
            // before it.
            let registry_changed = self.registry != *current.registry();
            let same = || ClusterMetadata::new(self.registry, layout.clone());
            return Ok(registry_changed.then(same).transpose()?.map(|same| current.clone().join(same)));
        }
        let next = match layout_unchanged {
            true => layout.with_pause(layout.is_paused(), author),
            false => {
                layout.next(layout_nodes, leaving, author).and_then(|next| keep_pause_state(layout, &next, author))
            }
        };
        let next = next.context("no layout can be made of these nodes")?;
        let registry = self.registry.with_roster(next.id(), &roster);
        Ok(Some(current.next(registry, next)?))
    }
}

/// What another layout says, in one that follows on this, and is paused as this is: only `resume` ends a pause.
fn keep_pause_state(layout: &Layout, other: &Layout, author: &str) -> Result<Layout, LayoutError> {
    layout.revert_to(&other.with_pause(layout.is_paused(), author)?, author)
}

/// The same owners, paused or not.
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

/// The owners of before the last change, with the weights and zones of then.
pub(super) fn undo(current: &ClusterMetadata, author: &str) -> anyhow::Result<ClusterMetadata> {
    let layout = current.layout();
    let before =
        current.previous_layout().context("there is nothing to undo: the layout before this one is not known")?;
    let is_same = |partition| before.owners(partition).eq(layout.owners(partition));
    // Going back to it would end a pause, and undo nothing.
    ensure!(
        before.layout_nodes() != layout.layout_nodes()
            || before.leaving() != layout.leaving()
            || !layout.partitions().all(is_same),
        "nothing was changed: layout {} has the owners of the one before it, for it is a pause, the end of one, or \
         another address; what was before that is not known any more: say what is to be different with `quorate \
         cluster change`",
        layout.id()
    );
    if let Some(gone) = before.nodes().iter().find(|node| current.registry().removal(**node).is_some()) {
        let name = label_of(current.registry(), *gone);
        bail!("{name} had partitions in layout {} and is gone; plan a new change instead", before.id());
    }
    let next = keep_pause_state(layout, before, author)?;
    let as_before = |member: &Member| match next.layout_nodes().iter().find(|layout_node| layout_node.node == member.id)
    {
        Some(LayoutNode { zone, weight, .. }) => Member { zone: zone.clone(), weight: *weight, ..member.clone() },
        None => member.clone(),
    };
    let roster = Roster::new(current.roster().members().iter().map(as_before).collect())?;
    let registry = current.registry().clone().with_roster(next.id(), &roster);
    Ok(current.next(registry, next)?)
}

#[cfg(test)]
mod tests;
