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
//! It is a value without clock, disk or network. [`Ownership::actions`] says what there is to do as things stand; its
//! caller does that, tells what came of it, and asks again, at least once a second: what was said is said again until
//! the holding has another name, for a frame may be lost. What is agreed under one name proves nothing under the next,
//! so that each [`Ownership::adopt`] begins anew.
//!
//! Why nothing is lost: an answer counts under exactly one name ([`ReplicaConfig::id`]), and needs a quorum of every
//! live crew. A crew settles when its newcomers were compared with so many owners of each live crew that those who are
//! left make no quorum under an earlier name. The checker in `tests/model.rs` runs these very values through every
//! order of events, of small clusters.
//!
//! A crew without a new owner, such as the same ones in another order, waits until one of them was compared in this
//! way. H6 as it was designed let it settle at once. But only those comparisons prove that the holding is not an old
//! one: an owner that had missed a move took the way back for no move at all, settled it alone, and reads went to nodes
//! that had given the partition away (seed 9200000887).
//!
//! *Caveats.* What becomes of deletes, hints and requests under way is not decided here.

use std::collections::BTreeSet;

use super::{MemberRegistry, RemovedBy, ReplicaConfig, ReplicaSet};
use crate::types::NodeId;

/// Owners of all live crews together, at most: an operation has a slot for each (`coordinator::SLOTS_MAX`).
const OWNERS_MAX: usize = 32;

/// What a node is to a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ReplicaRole {
    /// It has what the others have, and coordinates.
    Owner,
    /// It counts in its own crew, and passes requests on to settled owners.
    Joining,
    /// It copies, and counts nowhere.
    Learner,
    /// It has a copy that it does not own any more: it gives away what only it has.
    Leaving,
    /// It has nothing to do with it.
    NotOwner,
}

/// What a node tells others about itself, under the name of its holding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum CatchUpStatus {
    /// As a guest: it has agreed with the settled owners once.
    Warm,
    /// As a newcomer: it has what was ever confirmed under an earlier name.
    Ready,
}

/// Something to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Write this holding down, and call [`Ownership::adopt`] when that is fsynced. Then tell it to all its owners.
    Adopt(ReplicaConfig),
    /// Complete an exchange with this node, begun from now on and with the same name on both sides; fsync,
    /// and call [`Ownership::handle_compared`].
    Compare(NodeId),
    /// Tell these nodes.
    Announce(CatchUpStatus, Vec<NodeId>),
    /// Everybody has what this node has: drop the copy, and call [`Ownership::handle_dropped`].
    DropReplica,
}

/// What is known of the other members.
#[derive(Debug, Clone, Copy)]
pub struct PeerView<'a> {
    /// Who is gone, and by whose word.
    pub registry: &'a MemberRegistry,
    /// Who has not answered for a minute, and is not waited for where others are enough.
    pub absent: &'a BTreeSet<NodeId>,
    /// All of them have told who owns the partition, as far as they know; while a crew is open, that they go by this
    /// very holding.
    pub all_reported: bool,
}

/// A node's part in one partition.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Ownership {
    me: NodeId,
    /// Copies that a write needs, and a read, in calm times.
    quorum: u8,
    /// In force: written down.
    config: ReplicaConfig,
    /// In force, joined with all that was heard since.
    latest_config: ReplicaConfig,
    desired: ReplicaSet,
    /// This node stores something of the partition.
    has_copy: bool,
    /// It may have lost something of it.
    unverified: bool,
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
    pub fn new(me: NodeId, quorum: u8, config: ReplicaConfig, has_copy: bool) -> Self {
        let desired = config.replica_sets().last().unwrap_or(config.current()).clone();
        Self {
            me,
            quorum,
            latest_config: config.clone(),
            config,
            desired,
            has_copy,
            unverified: false,
            paused: false,
            compared: BTreeSet::new(),
            warm: BTreeSet::new(),
            ready: BTreeSet::new(),
        }
    }

    /// The holding by which this node goes.
    #[must_use]
    pub const fn config(&self) -> &ReplicaConfig {
        &self.config
    }

    /// What this node is to the partition now.
    #[must_use]
    pub fn role(&self) -> ReplicaRole {
        let is_in = |replica_set: &ReplicaSet| replica_set.owners().contains(&self.me);
        if is_in(self.config.current()) || self.ready.contains(&self.me) {
            ReplicaRole::Owner
        } else if self.config.pending().iter().any(is_in) {
            ReplicaRole::Joining
        } else if is_in(&self.desired) && self.desired > *self.newest() {
            ReplicaRole::Learner
        } else if self.has_copy {
            ReplicaRole::Leaving
        } else {
            ReplicaRole::NotOwner
        }
    }

    /// The newest layout that this node knows gives the partition to this crew. One that is older changes nothing.
    /// Where a guest becomes one that leaves, or the reverse, no exchange counts that was begun before: the one has to
    /// take everything, the other to give it.
    pub fn handle_layout(&mut self, desired: ReplicaSet) {
        let before = self.role();
        if desired > self.desired {
            self.desired = desired;
        }
        if self.role() != before {
            self.compared.clear();
        }
    }

    /// Somebody has told its holding. Whether that one lacks something: then this node's own is to be told back.
    pub fn handle_config(&mut self, theirs: &ReplicaConfig) -> bool {
        self.latest_config = self.latest_config.clone().join(theirs.clone());
        self.latest_config != *theirs
    }

    /// A node has said this of itself, under the name of this node's own holding. Under any other name it says nothing.
    pub fn handle_catch_up(&mut self, from: NodeId, status: CatchUpStatus) {
        match status {
            CatchUpStatus::Warm => self.warm.insert(from),
            CatchUpStatus::Ready => self.ready.insert(from),
        };
    }

    /// An exchange with a node is complete that was begun under the present name, and all that it brought is fsynced.
    /// One with a node that doubts its own disk is none.
    pub fn handle_compared(&mut self, peer: NodeId) {
        self.has_copy = true;
        self.compared.insert(peer);
    }

    /// A node may have lost what it had: what it said of itself, and what was compared with it, proves nothing.
    pub fn handle_loss(&mut self, node: NodeId) {
        if node == self.me {
            self.compared.clear();
            self.unverified = true;
        }
        for nodes in [&mut self.compared, &mut self.warm, &mut self.ready] {
            nodes.remove(&node);
        }
    }

    /// Whether this node may have lost something, and was not compared with all others since.
    pub fn set_unverified(&mut self, unverified: bool) {
        self.unverified = unverified;
    }

    /// Whether an administrator wants nothing to begin to move. What is taken over already goes on: an open crew is
    /// needed by every operation.
    pub fn set_paused(&mut self, paused: bool) {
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
    pub fn adopt(&mut self, config: ReplicaConfig) {
        self.latest_config = self.latest_config.clone().join(config.clone());
        if self.config != config {
            self.config = config;
            for nodes in [&mut self.compared, &mut self.warm, &mut self.ready] {
                nodes.clear();
            }
        }
    }

    /// Whether nothing is going to change before somebody says something new.
    #[must_use]
    pub fn is_stable(&self) -> bool {
        self.latest_config == self.config
            && match self.role() {
                ReplicaRole::NotOwner => true,
                ReplicaRole::Owner => {
                    self.config.pending().is_empty() && self.desired.owners() == self.newest().owners()
                }
                ReplicaRole::Joining | ReplicaRole::Learner | ReplicaRole::Leaving => false,
            }
    }

    /// What there is to do as things stand. The same is said again until it is done.
    #[must_use]
    pub fn actions(&mut self, peers: PeerView<'_>) -> Vec<Action> {
        let role = self.role();
        let partners = self.partners(peers);
        let uncompared = self.uncompared(&partners, peers);
        // Whoever answers takes part, also where fewer would do: what only it has is not left behind.
        let all_compared = uncompared.iter().all(|node| peers.absent.contains(node));
        let is_active = |node: &NodeId| peers.registry.removal(*node).is_none();
        let without_self = |nodes: &[NodeId]| nodes.iter().copied().filter(|node| *node != self.me).collect();
        let announcement = match role {
            // Where all owners are gone this may be the last copy.
            ReplicaRole::Leaving if uncompared.is_empty() && partners.iter().any(is_active) => {
                Some(Action::DropReplica)
            }
            ReplicaRole::Learner
                if !self.paused
                    && all_compared
                    && self.has_compared_enough(self.config.current(), peers)
                    && self.can_count(peers) =>
            {
                Some(Action::Announce(CatchUpStatus::Warm, without_self(&partners)))
            }
            ReplicaRole::Owner | ReplicaRole::Joining
                if !partners.is_empty() && all_compared && self.is_ready(peers) =>
            {
                self.ready.insert(self.me);
                Some(Action::Announce(CatchUpStatus::Ready, without_self(&partners)))
            }
            _ => None,
        };
        // First: what is agreed under this name is of no use under the next.
        let next = self.next_config(peers).map(Action::Adopt);
        next.into_iter().chain(announcement).chain(uncompared.into_iter().map(Action::Compare)).collect()
    }

    /// Whom this node has to be compared with.
    fn partners(&self, peers: PeerView<'_>) -> Vec<NodeId> {
        match self.role() {
            ReplicaRole::Learner if self.paused => Vec::new(),
            ReplicaRole::Learner => self.config.current().owners().to_vec(),
            ReplicaRole::Leaving => self.config.owners(),
            ReplicaRole::Owner | ReplicaRole::Joining if self.newcomers(peers).contains(&self.me) => {
                self.config.owners()
            }
            ReplicaRole::Owner | ReplicaRole::Joining | ReplicaRole::NotOwner => Vec::new(),
        }
    }

    /// Those of them with whom it was not yet.
    fn uncompared(&self, partners: &[NodeId], peers: PeerView<'_>) -> Vec<NodeId> {
        let is_due = |node: &NodeId| {
            *node != self.me && !self.compared.contains(node) && peers.registry.removal(*node).is_none()
        };
        partners.iter().copied().filter(is_due).collect()
    }

    /// Whom the move of the partition waits for, as far as this node sees: to be compared with it, or to say that they
    /// have caught up. Nobody, when it rests.
    #[must_use]
    pub fn waits_for(&self, peers: PeerView<'_>) -> Vec<NodeId> {
        let uncompared = self.uncompared(&self.partners(peers), peers);
        if !uncompared.is_empty() || self.role() != ReplicaRole::Owner {
            return uncompared;
        }
        let newcomers = self.newcomers(peers);
        let learners = self.desired.owners().iter().filter(|owner| !self.config.owners().contains(owner));
        match newcomers.is_empty() {
            true if self.paused => Vec::new(),
            true => learners.copied().filter(|learner| !self.warm.contains(learner)).collect(),
            false => newcomers.into_iter().filter(|node| !self.ready.contains(node)).collect(),
        }
    }

    /// What the holding becomes, by what was heard or by what this node may decide.
    fn next_config(&self, peers: PeerView<'_>) -> Option<ReplicaConfig> {
        if self.latest_config != self.config {
            return Some(self.latest_config.clone());
        }
        if !self.config.pending().is_empty() && self.can_promote(peers) {
            return self.config.with_newest_promoted();
        }
        let is_current = self.config.current().owners().contains(&self.me);
        let is_orphan = self.is_orphaned(peers);
        if !is_current && !is_orphan || self.paused || self.desired.owners() == self.newest().owners() {
            return None;
        }
        // Too many of those who are wanted are gone: their layout is to be planned anew.
        let active = self.desired.owners().iter().filter(|owner| peers.registry.removal(**owner).is_none()).count();
        if active < usize::from(self.quorum).min(self.desired.owners().len()) {
            return None;
        }
        let owners = self.config.owners();
        let learners = self.desired.owners().iter().filter(|owner| !owners.contains(owner));
        let mut learners = learners.filter(|learner| peers.registry.removal(**learner).is_none());
        let next = match self.incoming_owners(peers).next() {
            // Of a newest crew that is all gone none will ever make room for another.
            None if self.desired > *self.newest() => ReplicaConfig::new(self.config.current().clone())
                .with_pending(self.desired.clone())?
                .join(self.config.clone()),
            _ => self.config.with_pending(self.desired.clone())?,
        };
        // Nobody is left with whom a guest could agree.
        let all_warm = is_orphan || learners.all(|learner| self.warm.contains(learner));
        (all_warm && next.owners().len() <= OWNERS_MAX).then_some(next)
    }

    /// Returns whether this node has to add the desired replica set itself, because no current owner is left to add one
    /// and no owner of the newest set is left to be promoted.
    ///
    /// The last owners may be nodes that this one has never heard of, so the loss of every dead member must have been
    /// accepted. A member that still has a copy gives it to the new owners.
    fn is_orphaned(&self, peers: PeerView<'_>) -> bool {
        let is_removed = |node: &NodeId| peers.registry.removal(*node).is_some();
        peers.all_reported
            && self.desired.owners().contains(&self.me)
            && self.config.current().owners().iter().chain(self.newest().owners()).all(is_removed)
            && peers.registry.removals().all(|removal| removal.by == RemovedBy::Itself || removal.accept_loss)
    }

    fn newest(&self) -> &ReplicaSet {
        self.config.pending().last().unwrap_or(self.config.current())
    }

    /// Who of the newest open crew is compared with all live ones: those who may lack something, or else all of it.
    fn newcomers(&self, peers: PeerView<'_>) -> Vec<NodeId> {
        let lagging: Vec<NodeId> = self.incoming_owners(peers).filter(|node| self.needs_catch_up(*node)).collect();
        if lagging.is_empty() { self.incoming_owners(peers).collect() } else { lagging }
    }

    /// Those of the newest open crew who are not gone.
    fn incoming_owners(&self, peers: PeerView<'_>) -> impl Iterator<Item = NodeId> {
        let owners = self.config.pending().last().into_iter().flat_map(ReplicaSet::owners);
        owners.copied().filter(move |node| peers.registry.removal(*node).is_none())
    }

    /// Whether one of them has to catch up: whoever is not in every live crew. All of a crew that is smaller than
    /// another: fewer of them make a quorum.
    fn needs_catch_up(&self, node: NodeId) -> bool {
        let size = self.newest().owners().len();
        self.config
            .replica_sets()
            .any(|replica_set| replica_set.owners().len() > size || !replica_set.owners().contains(&node))
    }

    /// Whether this guest can be one of its crew once that is open. In doubt it does not count there: where too few
    /// others do, the crew would not settle before the doubt ends, and answer nobody until then.
    fn can_count(&self, peers: PeerView<'_>) -> bool {
        !self.unverified || self.has_compared_enough(&self.desired, peers)
    }

    /// Whether this newcomer has all that was confirmed under earlier names.
    fn is_ready(&self, peers: PeerView<'_>) -> bool {
        self.config.replica_sets().all(|replica_set| self.has_compared_enough(replica_set, peers))
            && (peers.all_reported || !self.needs_all_members(peers))
    }

    /// Whether this newcomer has to hear from every member that it goes by the same holding. So many of a crew are gone
    /// that those who are left prove nothing: the others may have given the partition away before they went.
    #[must_use]
    pub fn needs_all_members(&self, peers: PeerView<'_>) -> bool {
        let is_short = |replica_set: &ReplicaSet| {
            self.required_comparisons(replica_set, peers)
                .is_some_and(|needed| needed < self.blocking_quorum(replica_set))
        };
        self.config.replica_sets().any(is_short) && self.newcomers(peers).contains(&self.me)
    }

    fn can_promote(&self, peers: PeerView<'_>) -> bool {
        let is_ready = |node: NodeId| self.ready.contains(&node);
        let has_survivors = |replica_set: &ReplicaSet| self.required_comparisons(replica_set, peers).is_some();
        // Also where nobody lacks anything: see the head. Nor does a crew settle of which all are gone, as its opener
        // may not have known: whoever has the data would drop it.
        self.incoming_owners(peers).any(is_ready)
            && self.incoming_owners(peers).filter(|node| self.needs_catch_up(*node)).all(is_ready)
            && self.config.replica_sets().all(has_survivors)
    }

    /// Whether so many of a crew took part, this node among them unless it is in doubt, that the others make no quorum.
    fn has_compared_enough(&self, replica_set: &ReplicaSet, peers: PeerView<'_>) -> bool {
        let has_all = |node: &NodeId| if *node == self.me { !self.unverified } else { self.compared.contains(node) };
        let was_compared = |node: &&NodeId| has_all(node) && peers.registry.removal(**node).is_none();
        let count = replica_set.owners().iter().filter(was_compared).count();
        self.required_comparisons(replica_set, peers).is_some_and(|needed| count >= needed)
    }

    /// So many owners of a crew that the rest make neither a quorum nor a majority.
    fn blocking_quorum(&self, replica_set: &ReplicaSet) -> usize {
        let size = replica_set.owners().len();
        (size - usize::from(self.quorum).min(size) + 1).max(size / 2 + 1)
    }

    /// How many owners of a crew have to take part. None when too many of them were given up: what only they have is
    /// lost, and an administrator has to say that it may be.
    fn required_comparisons(&self, replica_set: &ReplicaSet, peers: PeerView<'_>) -> Option<usize> {
        let remaining = replica_set.owners().iter().filter(|node| peers.registry.removal(**node).is_none()).count();
        // Who has left by itself owned nothing by then. Either it is in a crew of an administrator who did not know
        // that, and has never answered there; or this holding is an old one, which `needs_all_members` finds out.
        let needed = self.blocking_quorum(replica_set).min(remaining);
        // Unverified owners hold up the move anyway, because no exchange with them counts toward `needed`.
        (!replica_set.has_unaccepted_loss(self.quorum, peers.registry, |_| false)).then_some(needed)
    }
}

#[cfg(test)]
mod tests;
