//! One node's part in who owns one partition: what it has to do so that ownership moves, and nothing else.
//!
//! ```text
//!   guest    wanted by the newest layout, in no live crew: copies, compares, says "warm"
//!   joining  in an open crew: compares with the owners of all live crews, says "ready"
//!   owner    in the settled crew, or ready
//!   leaving  holds a copy and is in no live crew: compares once more with all owners, and drops it
//! ```
//!
//! ```text
//!   all guests warm     a settled owner opens the newest layout's crew       {a b c}  ->  {a b c} + {a b m}
//!   all newcomers ready whoever hears it settles that crew                   ->  {a b m}
//! ```
//!
//! It is a value without clock, disk or network. [`Ownership::steps`] says what there is to do as things stand; its
//! caller does that, tells what came of it, and asks again, at least once a second: what was said is said again until
//! the holding has another name, for a frame may be lost. What is agreed under one name proves nothing under the next,
//! so that each [`Ownership::adopt`] begins anew.
//!
//! Why nothing is lost: an answer counts under exactly one name ([`Holding::name`]), and needs a quorum of every live
//! crew. A crew settles when its newcomers were compared with so many owners of each live crew that those who are left
//! make no quorum under an earlier name. The checker in `tests/model.rs` runs these very values through every order of
//! events, of small clusters.
//!
//! A crew without a new owner, such as the same ones in another order, waits until one of them was compared in this
//! way. H6 as it was designed let it settle at once. But only those comparisons prove that the holding is not an old
//! one: an owner that had missed a move took the way back for no move at all, settled it alone, and reads went to nodes
//! that had given the partition away (seed 9200000887).
//!
//! *Caveats.* What becomes of deletes, hints and requests under way is not decided here.

use std::collections::BTreeSet;

use super::{Crew, Gone, Holding, Register, Word};
use crate::types::NodeId;

/// Owners of all live crews together, at most: an operation has a slot for each (`coordinator::SLOTS_MAX`).
const OWNERS_MAX: usize = 32;

/// What a node is to a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Part {
    /// It has what the others have, and coordinates.
    Owner,
    /// It counts in its own crew, and passes requests on to settled owners.
    Joining,
    /// It copies, and counts nowhere.
    Guest,
    /// It has a copy that it does not own any more: it gives away what only it has.
    Leaving,
    /// It has nothing to do with it.
    Stranger,
}

/// What a node tells others about itself, under the name of its holding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Claim {
    /// As a guest: it has agreed with the settled owners once.
    Warm,
    /// As a newcomer: it has what was ever confirmed under an earlier name.
    Ready,
}

/// Something to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Duty {
    /// Write this holding down, and call [`Ownership::adopt`] when that is fsynced. Then tell it to all its owners.
    Adopt(Holding),
    /// Complete an exchange with this node, begun from now on and with the same name on both sides; take its clock and
    /// change log, fsync, and call [`Ownership::handle_compared`].
    Compare(NodeId),
    /// Tell these nodes.
    Tell(Claim, Vec<NodeId>),
    /// Everybody has what this node has: drop the copy, and call [`Ownership::handle_dropped`].
    Drop,
}

/// What is known of the other members.
#[derive(Debug, Clone, Copy)]
pub struct Others<'a> {
    /// Who is gone, and by whose word.
    pub register: &'a Register,
    /// Who has not answered for a minute, and is not waited for where others are enough.
    pub absent: &'a BTreeSet<NodeId>,
    /// All of them have told who owns the partition, as far as they know; while a crew is open, that they go by this
    /// very holding.
    pub have_told: bool,
}

/// A node's part in one partition.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Ownership {
    me: NodeId,
    /// Copies that a write needs, and a read, in calm times.
    quorum: u8,
    /// In force: written down.
    holding: Holding,
    /// In force, joined with all that was heard since.
    heard: Holding,
    wanted: Crew,
    /// This node stores something of the partition.
    has_copy: bool,
    /// It may have lost something of it.
    in_doubt: bool,
    /// Nothing is to begin to move for now.
    paused: bool,
    // Under the present name:
    compared: BTreeSet<NodeId>,
    warm: BTreeSet<NodeId>,
    ready: BTreeSet<NodeId>,
}

impl Ownership {
    /// The part of `me` in a partition of which it knows this holding. `quorum` is the layout's, not a request's.
    #[must_use]
    pub fn new(me: NodeId, quorum: u8, holding: Holding, has_copy: bool) -> Self {
        let wanted = holding.live().last().unwrap_or(holding.settled()).clone();
        Self {
            me,
            quorum,
            heard: holding.clone(),
            holding,
            wanted,
            has_copy,
            in_doubt: false,
            paused: false,
            compared: BTreeSet::new(),
            warm: BTreeSet::new(),
            ready: BTreeSet::new(),
        }
    }

    /// The holding by which this node goes.
    #[must_use]
    pub const fn holding(&self) -> &Holding {
        &self.holding
    }

    /// What this node is to the partition now.
    #[must_use]
    pub fn part(&self) -> Part {
        let is_in = |crew: &Crew| crew.owners().contains(&self.me);
        if is_in(self.holding.settled()) || self.ready.contains(&self.me) {
            Part::Owner
        } else if self.holding.open().iter().any(is_in) {
            Part::Joining
        } else if is_in(&self.wanted) && self.wanted > *self.newest() {
            Part::Guest
        } else if self.has_copy {
            Part::Leaving
        } else {
            Part::Stranger
        }
    }

    /// The newest layout that this node knows gives the partition to this crew. One that is older changes nothing.
    /// Where a guest becomes one that leaves, or the reverse, no exchange counts that was begun before: the one has to
    /// take everything, the other to give it.
    pub fn handle_layout(&mut self, wanted: Crew) {
        let before = self.part();
        if wanted > self.wanted {
            self.wanted = wanted;
        }
        if self.part() != before {
            self.compared.clear();
        }
    }

    /// Somebody has told its holding. Whether that one lacks something: then this node's own is to be told back.
    pub fn handle_holding(&mut self, theirs: &Holding) -> bool {
        self.heard = self.heard.clone().join(theirs.clone());
        self.heard != *theirs
    }

    /// A node has said this of itself, under the name of this node's own holding. Under any other name it says nothing.
    pub fn handle_mark(&mut self, from: NodeId, mark: Claim) {
        match mark {
            Claim::Warm => self.warm.insert(from),
            Claim::Ready => self.ready.insert(from),
        };
    }

    /// An exchange with a node is complete that was begun under the present name, and all that it brought is fsynced.
    /// One with a node that doubts its own disk is none.
    pub fn handle_compared(&mut self, with: NodeId) {
        self.has_copy = true;
        self.compared.insert(with);
    }

    /// A node may have lost what it had: what it said of itself, and what was compared with it, proves nothing.
    pub fn handle_loss(&mut self, node: NodeId) {
        if node == self.me {
            self.compared.clear();
            self.in_doubt = true;
        }
        for nodes in [&mut self.compared, &mut self.warm, &mut self.ready] {
            nodes.remove(&node);
        }
    }

    /// Whether this node may have lost something, and was not compared with all others since.
    pub fn set_doubt(&mut self, in_doubt: bool) {
        self.in_doubt = in_doubt;
    }

    /// Whether an administrator wants nothing to begin to move. What is taken over already goes on: an open crew is
    /// needed by every operation.
    pub fn set_pause(&mut self, paused: bool) {
        self.paused = paused;
    }

    /// There is a place for the partition here: it may hold something from now on.
    pub fn handle_created(&mut self) {
        self.has_copy = true;
    }

    /// The copy is dropped.
    pub fn handle_dropped(&mut self) {
        self.has_copy = false;
        self.compared.clear();
    }

    /// Goes by a holding that is written down.
    pub fn adopt(&mut self, holding: Holding) {
        self.heard = self.heard.clone().join(holding.clone());
        if self.holding != holding {
            self.holding = holding;
            for nodes in [&mut self.compared, &mut self.warm, &mut self.ready] {
                nodes.clear();
            }
        }
    }

    /// Whether nothing is going to change before somebody says something new.
    #[must_use]
    pub fn rests(&self) -> bool {
        self.heard == self.holding
            && match self.part() {
                Part::Stranger => true,
                Part::Owner => self.holding.open().is_empty() && self.wanted.owners() == self.newest().owners(),
                Part::Joining | Part::Guest | Part::Leaving => false,
            }
    }

    /// What there is to do as things stand. The same is said again until it is done.
    #[must_use]
    pub fn steps(&mut self, others: Others<'_>) -> Vec<Duty> {
        let part = self.part();
        let with = self.partners(others);
        let due = self.due(&with, others);
        // Whoever answers takes part, also where fewer would do: what only it has is not left behind.
        let all_took_part = due.iter().all(|node| others.absent.contains(node));
        let is_here = |node: &NodeId| others.register.gone(*node).is_none();
        let elsewhere = |nodes: &[NodeId]| nodes.iter().copied().filter(|node| *node != self.me).collect();
        let told = match part {
            // Where all owners are gone this may be the last copy.
            Part::Leaving if due.is_empty() && with.iter().any(is_here) => Some(Duty::Drop),
            Part::Guest
                if !self.paused
                    && all_took_part
                    && self.has_enough_of(self.holding.settled(), others)
                    && self.may_count(others) =>
            {
                Some(Duty::Tell(Claim::Warm, elsewhere(&with)))
            }
            Part::Owner | Part::Joining if !with.is_empty() && all_took_part && self.is_ready(others) => {
                self.ready.insert(self.me);
                Some(Duty::Tell(Claim::Ready, elsewhere(&with)))
            }
            _ => None,
        };
        // First: what is agreed under this name is of no use under the next.
        let next = self.next_holding(others).map(Duty::Adopt);
        next.into_iter().chain(told).chain(due.into_iter().map(Duty::Compare)).collect()
    }

    /// Whom this node has to be compared with.
    fn partners(&self, others: Others<'_>) -> Vec<NodeId> {
        match self.part() {
            Part::Guest if self.paused => Vec::new(),
            Part::Guest => self.holding.settled().owners().to_vec(),
            Part::Leaving => self.holding.owners(),
            Part::Owner | Part::Joining if self.newcomers(others).contains(&self.me) => self.holding.owners(),
            Part::Owner | Part::Joining | Part::Stranger => Vec::new(),
        }
    }

    /// Those of them with whom it was not yet.
    fn due(&self, with: &[NodeId], others: Others<'_>) -> Vec<NodeId> {
        let is_due =
            |node: &NodeId| *node != self.me && !self.compared.contains(node) && others.register.gone(*node).is_none();
        with.iter().copied().filter(is_due).collect()
    }

    /// Whom the move of the partition waits for, as far as this node sees: to be compared with it, or to say that they
    /// have caught up. Nobody, when it rests.
    #[must_use]
    pub fn waits_for(&self, others: Others<'_>) -> Vec<NodeId> {
        let due = self.due(&self.partners(others), others);
        if !due.is_empty() || self.part() != Part::Owner {
            return due;
        }
        let newcomers = self.newcomers(others);
        let guests = self.wanted.owners().iter().filter(|owner| !self.holding.owners().contains(owner));
        match newcomers.is_empty() {
            true if self.paused => Vec::new(),
            true => guests.copied().filter(|guest| !self.warm.contains(guest)).collect(),
            false => newcomers.into_iter().filter(|node| !self.ready.contains(node)).collect(),
        }
    }

    /// What the holding becomes, by what was heard or by what this node may decide.
    fn next_holding(&self, others: Others<'_>) -> Option<Holding> {
        if self.heard != self.holding {
            return Some(self.heard.clone());
        }
        if !self.holding.open().is_empty() && self.may_settle(others) {
            return self.holding.with_newest_settled();
        }
        let is_settled = self.holding.settled().owners().contains(&self.me);
        let is_orphan = self.is_orphan(others);
        if !is_settled && !is_orphan || self.paused || self.wanted.owners() == self.newest().owners() {
            return None;
        }
        // Too many of those who are wanted are gone: their layout is to be planned anew.
        let here = self.wanted.owners().iter().filter(|owner| others.register.gone(**owner).is_none()).count();
        if here < usize::from(self.quorum).min(self.wanted.owners().len()) {
            return None;
        }
        let owners = self.holding.owners();
        let guests = self.wanted.owners().iter().filter(|owner| !owners.contains(owner));
        let mut guests = guests.filter(|guest| others.register.gone(**guest).is_none());
        let next = match self.heirs(others).next() {
            // Of a newest crew that is all gone none will ever make room for another.
            None if self.wanted > *self.newest() => {
                Holding::new(self.holding.settled().clone()).with_open(self.wanted.clone())?.join(self.holding.clone())
            }
            _ => self.holding.with_open(self.wanted.clone())?,
        };
        // Nobody is left with whom a guest could agree.
        let all_warm = is_orphan || guests.all(|guest| self.warm.contains(guest));
        (all_warm && next.owners().len() <= OWNERS_MAX).then_some(next)
    }

    /// Whether all who had the partition are gone, and an administrator has said that what they had may be lost. Who is
    /// to own it begins anew then, for there is no settled owner who could. The last owners may be others than those
    /// that this node ever heard of: so no loss may be left that nobody has accepted. A member that still has a copy
    /// gives it to the new owners; until then they do without.
    fn is_orphan(&self, others: Others<'_>) -> bool {
        let is_gone = |node: &NodeId| others.register.gone(*node).is_some();
        others.have_told
            && self.wanted.owners().contains(&self.me)
            && self.holding.owners().iter().all(is_gone)
            && others.register.all_gone().all(|gone| gone.word == Word::Itself || gone.accept_loss)
    }

    fn newest(&self) -> &Crew {
        self.holding.open().last().unwrap_or(self.holding.settled())
    }

    /// Who of the newest open crew is compared with all live ones: those who may lack something, or else all of it.
    fn newcomers(&self, others: Others<'_>) -> Vec<NodeId> {
        let lacking: Vec<NodeId> = self.heirs(others).filter(|node| self.may_lack(*node)).collect();
        if lacking.is_empty() { self.heirs(others).collect() } else { lacking }
    }

    /// Those of the newest open crew who are not gone.
    fn heirs(&self, others: Others<'_>) -> impl Iterator<Item = NodeId> {
        let owners = self.holding.open().last().into_iter().flat_map(Crew::owners);
        owners.copied().filter(move |node| others.register.gone(*node).is_none())
    }

    /// Whether one of them has to catch up: whoever is not in every live crew. All of a crew that is smaller than
    /// another: fewer of them make a quorum.
    fn may_lack(&self, node: NodeId) -> bool {
        let size = self.newest().owners().len();
        self.holding.live().any(|crew| crew.owners().len() > size || !crew.owners().contains(&node))
    }

    /// Whether this guest can be one of its crew once that is open. In doubt it does not count there: where too few
    /// others do, the crew would not settle before the doubt ends, and answer nobody until then.
    fn may_count(&self, others: Others<'_>) -> bool {
        !self.in_doubt || self.has_enough_of(&self.wanted, others)
    }

    /// Whether this newcomer has all that was confirmed under earlier names.
    fn is_ready(&self, others: Others<'_>) -> bool {
        self.holding.live().all(|crew| self.has_enough_of(crew, others))
            && (others.have_told || !self.needs_all_members(others))
    }

    /// Whether this newcomer has to hear from every member that it goes by the same holding. So many of a crew are gone
    /// that those who are left prove nothing: the others may have given the partition away before they went.
    #[must_use]
    pub fn needs_all_members(&self, others: Others<'_>) -> bool {
        let is_short = |crew: &Crew| self.needed_of(crew, others).is_some_and(|needed| needed < self.enough_of(crew));
        self.holding.live().any(is_short) && self.newcomers(others).contains(&self.me)
    }

    fn may_settle(&self, others: Others<'_>) -> bool {
        let has_said = |node: NodeId| self.ready.contains(&node);
        let is_left = |crew: &Crew| self.needed_of(crew, others).is_some();
        // Also where nobody lacks anything: see the head. Nor does a crew settle of which all are gone, as its opener
        // may not have known: whoever has the data would drop it.
        self.heirs(others).any(has_said)
            && self.heirs(others).filter(|node| self.may_lack(*node)).all(has_said)
            && self.holding.live().all(is_left)
    }

    /// Whether so many of a crew took part, this node among them unless it is in doubt, that the others make no quorum.
    fn has_enough_of(&self, crew: &Crew, others: Others<'_>) -> bool {
        let has_all = |node: &NodeId| if *node == self.me { !self.in_doubt } else { self.compared.contains(node) };
        let took_part = |node: &&NodeId| has_all(node) && others.register.gone(**node).is_none();
        let count = crew.owners().iter().filter(took_part).count();
        self.needed_of(crew, others).is_some_and(|needed| count >= needed)
    }

    /// So many owners of a crew that the rest make neither a quorum nor a majority.
    fn enough_of(&self, crew: &Crew) -> usize {
        let size = crew.owners().len();
        (size - usize::from(self.quorum).min(size) + 1).max(size / 2 + 1)
    }

    /// How many owners of a crew have to take part. None when too many of them were given up: what only they have is
    /// lost, and an administrator has to say that it may be.
    fn needed_of(&self, crew: &Crew, others: Others<'_>) -> Option<usize> {
        let size = crew.owners().len();
        let quorum = usize::from(self.quorum).min(size);
        let gone: Vec<&Gone> = crew.owners().iter().filter_map(|node| others.register.gone(*node)).collect();
        let given_up = || gone.iter().filter(|gone| gone.word != Word::Itself);
        let lost = given_up().count();
        // Who has left by itself owned nothing by then. Either it is in a crew of an administrator who did not know
        // that, and has never answered there; or this holding is an old one, which `needs_all_members` finds out.
        let needed = self.enough_of(crew).min(size - gone.len());
        (lost * 2 < size && lost < quorum || given_up().all(|gone| gone.accept_loss)).then_some(needed)
    }
}

#[cfg(test)]
mod tests;
