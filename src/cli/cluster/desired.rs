//! What an administrator wants to be different, and the charter that says so. Nothing is contacted here.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use quorate_protocol::ring::{Charter, Gone, Layout, LayoutError, Member, Register, Roster, Seat, Word};
use quorate_protocol::types::NodeId;
use quorate_protocol::wire::NodeState;

use super::super::exit_code::UsageError;
use super::data_loss;
use super::label::{is_called, label_of};
use super::name_value::Named;

/// What is to be different.
#[derive(Debug, Clone, Default, Args)]
pub(in crate::cli) struct Wish {
    /// A node that waits, and is to take its share: a label and its control address. May be repeated, as all of these.
    #[arg(long = "add", value_name = "NAME=ADDR")]
    pub(super) add: Vec<Named<SocketAddr>>,
    /// A member that is to give away what it holds, and go.
    #[arg(long = "remove", value_name = "NAME")]
    pub(super) remove: Vec<String>,
    /// Another share for a member, relative to the others.
    #[arg(long = "weight", value_name = "NAME=N")]
    pub(super) weights: Vec<Named<u32>>,
    /// Another failure zone for a member (rack, site).
    #[arg(long = "zone", value_name = "NAME=ZONE")]
    pub(super) zones: Vec<Named<String>>,
    /// A member's machine has another address now. No data moves.
    #[arg(long = "address", value_name = "NAME=ADDR")]
    pub(super) addresses: Vec<Named<SocketAddr>>,
    /// Those that are removed never come back: nobody waits for them.
    #[arg(long, requires = "remove")]
    pub(super) dead: bool,
    /// What only dead members had is lost, and that is accepted: of these, and of all who were given up before. May be
    /// said later, with the same names.
    #[arg(long, requires = "dead")]
    pub(super) accept_loss: bool,
}

/// Members and their seats, while they are being changed.
struct Draft {
    members: BTreeMap<NodeId, Member>,
    seats: BTreeMap<NodeId, Seat>,
    leaving: BTreeSet<NodeId>,
    register: Register,
}

impl Wish {
    /// One more node.
    pub(in crate::cli) fn to_add(name: String, value: SocketAddr) -> Self {
        Self { add: vec![Named { name, value }], ..Self::default() }
    }

    /// One less.
    pub(in crate::cli) fn to_remove(name: String) -> Self {
        Self { remove: vec![name], ..Self::default() }
    }

    /// The charter after the change; none when the cluster is like that already. `newcomers` are the nodes at the
    /// addresses of `add`, in their order.
    pub(super) fn follow(
        &self,
        now: &Charter,
        newcomers: &[NodeState],
        author: &str,
    ) -> anyhow::Result<Option<Charter>> {
        let mut draft = Draft::of(now);
        for (wanted, state) in self.add.iter().zip(newcomers) {
            draft.add(now, wanted, state)?;
        }
        for Named { name, value } in &self.addresses {
            let node = draft.find(name)?;
            draft.members.entry(node).and_modify(|member| member.address = *value);
        }
        for Named { name, value } in &self.weights {
            let node = draft.find(name)?;
            draft.members.entry(node).and_modify(|member| member.weight = *value);
            draft.seats.entry(node).and_modify(|seat| seat.weight = *value);
        }
        for Named { name, value } in &self.zones {
            let node = draft.find(name)?;
            draft.members.entry(node).and_modify(|member| member.zone.clone_from(value));
            draft.seats.entry(node).and_modify(|seat| seat.zone.clone_from(value));
        }
        for name in &self.remove {
            // Typed again, such a command would remove the node that it has added.
            ensure!(
                self.add.iter().all(|added| added.name != *name),
                UsageError(format!("{name} is to be added and removed; choose another label for the new node"))
            );
            let is_gone = |member: &Member| is_called(member, name) && now.register().gone(member.id).is_some();
            if draft.find(name).is_err() && now.register().everybody().any(is_gone) {
                continue;
            }
            let node = draft.find(name)?;
            draft.seats.remove(&node);
            if self.dead {
                let gone = Gone { word: Word::Admin(author.to_owned()), accept_loss: false };
                // Another node may get its address.
                draft.members.remove(&node);
                draft.leaving.remove(&node);
                draft.register = std::mem::take(&mut draft.register).without(node, gone);
            } else {
                draft.leaving.insert(node);
            }
        }
        ensure!(!draft.seats.is_empty(), UsageError("nobody would be left to own anything".to_owned()));
        if self.accept_loss {
            draft.register = data_loss::accept(draft.register);
        }
        draft.charter(now, author)
    }
}

impl Draft {
    fn of(now: &Charter) -> Self {
        // Who is gone owns nothing any more, whatever an administrator wanted who did not know that.
        let is_here = |node: &&NodeId| now.register().gone(**node).is_none();
        let roster = now.roster();
        let members = roster.members().iter().filter(|member| is_here(&&member.id));
        let seats = now.layout().seats().iter().filter(|seat| is_here(&&seat.node));
        Self {
            members: members.map(|member| (member.id, member.clone())).collect(),
            seats: seats.map(|seat| (seat.node, seat.clone())).collect(),
            leaving: now.layout().leaving().iter().filter(is_here).copied().collect(),
            register: now.register().clone(),
        }
    }

    fn find(&self, name: &str) -> anyhow::Result<NodeId> {
        let found = self.members.values().find(|member| is_called(member, name));
        let names = || {
            let names: BTreeSet<&str> = self.members.values().map(|member| member.name.as_str()).collect();
            names.into_iter().collect::<Vec<_>>().join(" ")
        };
        found
            .map(|member| member.id)
            .ok_or_else(|| UsageError(format!("there is no member {name}; the members are {}", names())).into())
    }

    fn add(&mut self, now: &Charter, wanted: &Named<SocketAddr>, state: &NodeState) -> anyhow::Result<()> {
        let Named { name, value: address } = wanted;
        let node = state.node;
        if let Some(gone) = now.register().gone(node) {
            bail!(
                "the node at {address} was a member once: {}; what is on its disk is of the past, so it needs a new \
                 certificate and an empty data directory",
                gone.word
            );
        }
        // One authority may have several clusters, by mistake. Each has drawn a hash seed of its own.
        if let Some(creation) = state.creation.as_ref().filter(|it| it.parameters != now.layout().parameters()) {
            bail!(
                "nothing was changed: the node at {address} belongs to another cluster, with layout {}; if nobody \
                 needs what it holds, stop it, empty its data directory, and start it again",
                creation.layout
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
        let mut weights: Vec<u32> = self.seats.values().map(|seat| seat.weight).collect();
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
        self.seats.entry(node).or_insert_with(|| Seat { node, zone: member.zone.clone(), weight: member.weight });
        self.leaving.remove(&node);
        Ok(())
    }

    fn charter(self, now: &Charter, author: &str) -> anyhow::Result<Option<Charter>> {
        let (layout, known) = (now.layout(), now.roster());
        let roster = Roster::new(self.members.into_values().collect())?;
        let (seats, leaving): (Vec<Seat>, Vec<NodeId>) =
            (self.seats.into_values().collect(), self.leaving.into_iter().collect());
        let stays = seats == layout.seats() && leaving.iter().all(|node| layout.leaving().contains(node));
        let is_known = |member: &Member| known.member(member.id) == Some(member);
        if stays && roster.members().iter().all(is_known) {
            // Who is gone, and with what loss, is the register's to say. A layout of its own would only hide the one
            // before it.
            let is_news = self.register != *now.register();
            let same = || Charter::new(self.register, layout.clone());
            return Ok(is_news.then(same).transpose()?.map(|same| now.clone().join(same)));
        }
        let next = match stays {
            true => layout.with_pause(layout.is_paused(), author),
            false => layout.next(seats, leaving, author).and_then(|next| as_paused(layout, &next, author)),
        };
        let next = next.context("no layout can be made of these nodes")?;
        let register = self.register.with(next.id(), &roster);
        Ok(Some(now.next(register, next)?))
    }
}

/// What another layout says, in one that follows on this, and is paused as this is: only `resume` ends a pause.
fn as_paused(layout: &Layout, other: &Layout, author: &str) -> Result<Layout, LayoutError> {
    layout.back_to(&other.with_pause(layout.is_paused(), author)?, author)
}

/// The same owners, paused or not.
pub(super) fn paused(now: &Charter, paused: bool, author: &str) -> anyhow::Result<Option<Charter>> {
    if now.layout().is_paused() == paused {
        return Ok(None);
    }
    let next = now.layout().with_pause(paused, author)?;
    Ok(Some(now.next(now.register().clone(), next)?))
}

/// The owners of before the last change, with the weights and zones of then.
pub(super) fn undone(now: &Charter, author: &str) -> anyhow::Result<Charter> {
    let layout = now.layout();
    let before = now.before().context("there is nothing to undo: the layout before this one is not known")?;
    let is_same = |partition| before.owners(partition).eq(layout.owners(partition));
    // Going back to it would end a pause, and undo nothing.
    ensure!(
        before.seats() != layout.seats() || before.leaving() != layout.leaving() || !layout.partitions().all(is_same),
        "nothing was changed: layout {} has the owners of the one before it, for it is a pause, the end of one, or \
         another address; what was before that is not known any more: say what is to be different with `quorate \
         cluster change`",
        layout.id()
    );
    if let Some(gone) = before.nodes().iter().find(|node| now.register().gone(**node).is_some()) {
        let name = label_of(now.register(), *gone);
        bail!("{name} had partitions in layout {} and is gone; plan a new change instead", before.id());
    }
    let next = as_paused(layout, before, author)?;
    let as_before = |member: &Member| match next.seats().iter().find(|seat| seat.node == member.id) {
        Some(Seat { zone, weight, .. }) => Member { zone: zone.clone(), weight: *weight, ..member.clone() },
        None => member.clone(),
    };
    let roster = Roster::new(now.roster().members().iter().map(as_before).collect())?;
    let register = now.register().clone().with(next.id(), &roster);
    Ok(now.next(register, next)?)
}

#[cfg(test)]
mod tests;
