//! The per-node state machine that moves the ownership of one partition. See `src/docs/internals/rebalancing.md`.
//!
//! ```text
//!   learner   in the newest layout, but in no replica set: copies, runs exchanges, announces Warm
//!   joining   in a pending set: runs exchanges with the owners of all sets, announces Ready
//!   owner     in the current set, or ready
//!   leaving   has a copy, but is in no set: runs a final exchange with every owner, drops the copy
//! ```
//!
//! ```text
//!   all learners warm      a current owner adds the pending set       {a b c}  ->  {a b c} + {a b m}
//!   all new owners ready   any node that learns it promotes the set            ->  {a b m}
//! ```
//!
//! [`Ownership`] has no access to a clock, a disk or the network. The caller performs the [`Ownership::actions`],
//! reports the results and polls again, at least once per second. Announcements repeat until the replica configuration
//! changes, because a frame may be lost. Progress under one configuration proves nothing under the next, so
//! [`Ownership::adopt`] resets it.
//!
//! # Correctness
//!
//! A reply counts under exactly one [`ReplicaConfig::id`], and an operation needs a quorum in every replica set. A set
//! is promoted once its new owners have completed exchanges with so many owners of each set that the rest cannot form a
//! quorum under an earlier configuration. The model checker in `tests/model.rs` explores the interleavings of this code
//! in small clusters.
//!
//! A pending set without a new owner, such as a reordering of the same nodes, still waits until one of its nodes has
//! completed these exchanges: H6 (promotion needs ready owners). Only the exchanges prove that the configuration is not
//! outdated. Without them, an owner that had missed a move mistook its reversal for a reordering and promoted it alone,
//! and reads went to nodes that had dropped the partition (seed 9200000887).
//!
//! # Limitations
//!
//! This module does not handle deletes, hints or requests in flight.

use std::collections::BTreeSet;

use super::replica_config::PENDING_MAX;
use super::{MemberRegistry, RemovedBy, ReplicaConfig, ReplicaSet};
use crate::types::NodeId;

/// Maximum number of distinct owners across all replica sets of a partition. A coordinator can track the replies of
/// that many replicas per request (`SLOTS_MAX` in `quorate-shard`).
const OWNERS_MAX: usize = 32;

/// A node's role in one partition: owner, not an owner, or an intermediate stage of rebalancing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ReplicaRole {
    /// The node has a complete copy of the partition and coordinates requests.
    Owner,
    /// The node is becoming an owner of the partition. It counts toward the quorum of the new replica set, but forwards
    /// requests to the current owners.
    Joining,
    /// The node is copying the partition and counts toward no quorum.
    Learner,
    /// The node no longer owns the partition, and is handing its copy over to the owners.
    Leaving,
    /// The node neither owns nor stores the partition.
    NotOwner,
}

/// The progress that a node announces while it takes over a partition. It is valid for one replica configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum CatchUpStatus {
    /// The node is copying the partition without counting toward a quorum, and has completed anti-entropy with the
    /// current owners.
    Warm,
    /// The partition's new owner has every write that was acknowledged under an earlier configuration of its replica
    /// sets.
    Ready,
}

/// A step of a partition move that the [`Ownership`] state machine requests from its caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Persist the partition's new replica configuration and call [`Ownership::adopt`] once it is fsynced. Then send it
    /// to all owners that it lists.
    Adopt(ReplicaConfig),
    /// Run a new anti-entropy round with the given node, under the same replica configuration ID on both sides. Then
    /// fsync and call [`Ownership::handle_compared`].
    Compare(NodeId),
    /// Tell the listed nodes how far this node has caught up on the partition that it is taking over.
    Announce(CatchUpStatus, Vec<NodeId>),
    /// Drop the local copy, whose data all owners now have, and call [`Ownership::handle_dropped`].
    DropReplica,
}

/// The information about other members that a partition move depends on, such as which are removed or unreachable.
#[derive(Debug, Clone, Copy)]
pub struct PeerView<'a> {
    /// The member registry, which records the removed nodes and who removed them.
    pub registry: &'a MemberRegistry,
    /// The nodes that have been unreachable for a minute, or are out. A partition move does not wait for them if enough
    /// other owners take part.
    pub absent: &'a BTreeSet<NodeId>,
    /// Whether every member has reported which replica sets it has on record for the partition. While a new replica set
    /// is taking over, every report must also match this node's replica sets.
    pub all_reported: bool,
}

/// A state machine that tracks this node's role in one partition and decides the next steps of moving it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Ownership {
    me: NodeId,
    /// The partition's current and incoming replica sets, as persisted and in effect on this node.
    config: ReplicaConfig,
    /// The newest known replica sets of the partition, which may not be persisted or in effect yet. This is `config`
    /// merged with every configuration received since.
    latest_config: ReplicaConfig,
    desired: ReplicaSet,
    /// Whether this node stores any data of the partition.
    has_copy: bool,
    /// Whether this node may have lost writes of the partition.
    unverified: bool,
    /// Whether rebalancing is paused, so that no new move starts.
    paused: bool,
    /// The owners in `desired` that are down, if it is smaller than the current set.
    down_in_smaller_set: Vec<NodeId>,
    // Progress under `config`, which is reset when the configuration changes.
    compared: BTreeSet<NodeId>,
    warm: BTreeSet<NodeId>,
    ready: BTreeSet<NodeId>,
}

impl Ownership {
    /// Creates the state machine that tracks the role of node `me` in a partition whose replica sets are `config`.
    #[must_use]
    pub fn new(me: NodeId, config: ReplicaConfig, has_copy: bool) -> Self {
        let desired = config.replica_sets().last().unwrap_or(config.current()).clone();
        Self {
            me,
            latest_config: config.clone(),
            config,
            desired,
            has_copy,
            unverified: false,
            paused: false,
            down_in_smaller_set: Vec::new(),
            compared: BTreeSet::new(),
            warm: BTreeSet::new(),
            ready: BTreeSet::new(),
        }
    }

    /// Returns the replica configuration in effect on this node.
    #[must_use]
    pub const fn config(&self) -> &ReplicaConfig {
        &self.config
    }

    /// Returns this node's current role in the partition.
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

    /// Sets the replica set that the newest layout assigns to the partition. A set from an older layout is ignored.
    ///
    /// If this node switches from acquiring the partition to giving it up, or the reverse, earlier anti-entropy rounds
    /// no longer count: in one role it must receive everything, and in the other it must hand everything over.
    pub fn handle_layout(&mut self, desired: ReplicaSet) {
        let before = self.role();
        if desired > self.desired {
            self.desired = desired;
        }
        if self.role() != before {
            self.compared.clear();
        }
    }

    /// Merges a replica configuration received from a peer. Returns `true` if the peer's is outdated, in which case the
    /// caller should send this node's configuration back.
    pub fn handle_config(&mut self, theirs: &ReplicaConfig) -> bool {
        self.latest_config = self.latest_config.clone().join(theirs.clone());
        self.latest_config != *theirs
    }

    /// Records the progress that node `from` has announced in catching up on a partition that it is taking over. The
    /// caller must ignore announcements whose replica configuration ID differs from this node's.
    pub fn handle_catch_up(&mut self, from: NodeId, status: CatchUpStatus) {
        match status {
            CatchUpStatus::Warm => self.warm.insert(from),
            CatchUpStatus::Ready => self.ready.insert(from),
        };
    }

    /// Records a completed anti-entropy round with `peer`. The round must have started under the present replica
    /// configuration, its results must be fsynced, and `peer` must be known to hold all writes that it acknowledged.
    pub fn handle_compared(&mut self, peer: NodeId) {
        self.has_copy = true;
        self.compared.insert(peer);
    }

    /// Forgets the catch-up progress that `node` announced and the anti-entropy rounds completed with it, because it
    /// may have lost data.
    pub fn handle_loss(&mut self, node: NodeId) {
        if node == self.me {
            self.compared.clear();
            self.unverified = true;
        }
        for nodes in [&mut self.compared, &mut self.warm, &mut self.ready] {
            nodes.remove(&node);
        }
    }

    /// Sets whether this node may have lost writes of the partition and has yet to catch up with all other owners.
    pub fn set_unverified(&mut self, unverified: bool) {
        self.unverified = unverified;
    }

    /// Pauses or resumes rebalancing. A partition move whose new replica set already takes part in quorums continues,
    /// because every operation depends on that set.
    pub fn set_paused(&mut self, paused: bool) {
        self.paused = paused;
    }

    /// Sets the nodes that this node does not reach. A smaller set waits for all of its owners: it could not be
    /// promoted without them, and might lack the quorum that the current set still has.
    pub fn set_down(&mut self, is_down: impl Fn(NodeId) -> bool) {
        self.down_in_smaller_set.clear();
        if self.config.replica_sets().any(|set| self.desired.owners().len() < set.owners().len()) {
            self.down_in_smaller_set.extend(self.desired.owners().iter().filter(|node| is_down(**node)));
        }
    }

    /// Records that local storage for the partition was created, so this node may hold data from now on.
    pub fn handle_created(&mut self) {
        self.has_copy = true;
    }

    /// Records that the local copy of the partition was dropped.
    pub fn handle_dropped(&mut self) {
        self.has_copy = false;
        self.compared.clear();
    }

    /// Switches to a replica configuration that has been persisted. A changed configuration resets the progress of the
    /// move.
    pub fn adopt(&mut self, config: ReplicaConfig) {
        self.latest_config = self.latest_config.clone().join(config.clone());
        if self.config != config {
            self.config = config;
            for nodes in [&mut self.compared, &mut self.warm, &mut self.ready] {
                nodes.clear();
            }
        }
    }

    /// Returns whether this node has nothing to do for the partition until a new layout or configuration arrives.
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

    /// Returns the next actions that this node must perform to move the partition to its new owners. Each action is
    /// returned again until its result is reported.
    #[must_use]
    pub fn actions(&mut self, peers: PeerView<'_>) -> Vec<Action> {
        let role = self.role();
        let partners = self.partners(peers);
        let uncompared = self.uncompared(&partners, peers);
        // Every reachable partner takes part, even if fewer would suffice, so that writes that only one of them has are
        // not left behind.
        let all_compared = uncompared.iter().all(|node| peers.absent.contains(node));
        let is_active = |node: &NodeId| peers.registry.removal(*node).is_none();
        let without_self = |nodes: &[NodeId]| nodes.iter().copied().filter(|node| *node != self.me).collect();
        let announcement = match role {
            // If all owners have been removed, this may be the last copy, so keep it.
            ReplicaRole::Leaving if uncompared.is_empty() && partners.iter().any(is_active) => {
                Some(Action::DropReplica)
            }
            ReplicaRole::Learner if !self.paused && all_compared && self.is_warm(peers) => {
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
        // `Adopt` comes first, because progress under this configuration is useless under the next.
        let next = self.next_config(peers).map(Action::Adopt);
        next.into_iter().chain(announcement).chain(uncompared.into_iter().map(Action::Compare)).collect()
    }

    /// Returns the nodes with which this node must complete anti-entropy, given its current role in the partition.
    fn partners(&self, peers: PeerView<'_>) -> Vec<NodeId> {
        match self.role() {
            ReplicaRole::Learner if self.paused => Vec::new(),
            ReplicaRole::Learner => self.config.current().owners().to_vec(),
            ReplicaRole::Leaving => self.config.owners(),
            ReplicaRole::Owner | ReplicaRole::Joining if self.new_owners(peers).contains(&self.me) => {
                self.config.owners()
            }
            ReplicaRole::Owner | ReplicaRole::Joining | ReplicaRole::NotOwner => Vec::new(),
        }
    }

    /// Returns the `partners` with which anti-entropy has yet to complete, excluding this node and removed nodes.
    fn uncompared(&self, partners: &[NodeId], peers: PeerView<'_>) -> Vec<NodeId> {
        let is_due = |node: &NodeId| {
            *node != self.me && !self.compared.contains(node) && peers.registry.removal(*node).is_none()
        };
        partners.iter().copied().filter(is_due).collect()
    }

    /// Returns the nodes that the partition's move is waiting for, as seen from this node: those with which
    /// anti-entropy has yet to complete, or those that have not announced that they caught up. The list is empty if the
    /// partition is not moving. An absent node is listed only if the move cannot continue without it.
    #[must_use]
    pub fn waits_for(&self, peers: PeerView<'_>) -> Vec<NodeId> {
        let mut uncompared = self.uncompared(&self.partners(peers), peers);
        let present: Vec<NodeId> = uncompared.iter().copied().filter(|node| !peers.absent.contains(node)).collect();
        if self.can_advance_with(&present, peers) {
            uncompared = present;
        }
        if !uncompared.is_empty() || self.role() != ReplicaRole::Owner {
            return uncompared;
        }
        let new_owners = self.new_owners(peers);
        let learners = self.desired.owners().iter().filter(|owner| !self.config.owners().contains(owner));
        match new_owners.is_empty() {
            true if self.paused => Vec::new(),
            true if !self.down_in_smaller_set.is_empty() => self.down_in_smaller_set.clone(),
            true => learners.copied().filter(|learner| !self.warm.contains(learner)).collect(),
            false => new_owners.into_iter().filter(|node| !self.ready.contains(node)).collect(),
        }
    }

    /// Returns whether further exchanges with `nodes` would be enough to end this node's stage of the move.
    fn can_advance_with(&self, nodes: &[NodeId], peers: PeerView<'_>) -> bool {
        let mut later = self.clone();
        later.compared.extend(nodes);
        match self.role() {
            ReplicaRole::Learner => later.is_warm(peers),
            ReplicaRole::Owner | ReplicaRole::Joining => later.is_ready(PeerView { all_reported: true, ..peers }),
            ReplicaRole::Leaving | ReplicaRole::NotOwner => false,
        }
    }

    /// Returns the partition's next replica configuration, if any: one learned from peers, one that makes an incoming
    /// replica set current, or one that adds an incoming set.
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
        // A layout that was planned concurrently with a removal can list the removed node. Moving to such a set would
        // give up a live replica for a dead one, so wait for the next layout.
        if self.desired.owners().iter().any(|owner| peers.registry.removal(*owner).is_some()) {
            return None;
        }
        let owners = self.config.owners();
        let mut learners = self.desired.owners().iter().filter(|owner| !owners.contains(owner));
        let next = if self.desired > *self.newest() && self.is_dead_end(peers) {
            ReplicaConfig::new(self.config.current().clone())
                .with_pending(self.desired.clone())?
                .join(self.config.clone())
        } else {
            self.config.with_pending(self.desired.clone())?
        };
        // An orphaned partition has no owner left that a learner could catch up with.
        let all_warm = is_orphan || learners.all(|learner| self.warm.contains(learner));
        (all_warm && self.down_in_smaller_set.is_empty() && next.owners().len() <= OWNERS_MAX).then_some(next)
    }

    /// Returns whether only the desired set can end the move, which exempts it from the limit on pending sets: the
    /// nodes of the newest set were all removed, or it waits for an absent node that the desired set replaces.
    fn is_dead_end(&self, peers: PeerView<'_>) -> bool {
        let awaited = self.new_owners(peers);
        let is_replaced = |node| peers.absent.contains(node) && !self.desired.owners().contains(node);
        // Requests tolerate one set beyond the limit.
        awaited.is_empty() || self.config.pending().len() == PENDING_MAX && awaited.iter().any(is_replaced)
    }

    /// Returns whether the partition has lost its owners, so that this node, as an intended owner, must start the
    /// takeover itself. That is the case when all nodes of both the current and the newest replica set have been
    /// removed from the cluster.
    ///
    /// This node may not know who owned the partition last, so an administrator must have accepted data loss for every
    /// dead member. A member that still has a copy hands it over to the new owners.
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

    /// Returns the incoming owners that must run anti-entropy with all of the partition's replica sets before the move
    /// can finish. These are the nodes of the newest pending set that may lack writes. If no node may lack writes, all
    /// nodes of that set are returned.
    fn new_owners(&self, peers: PeerView<'_>) -> Vec<NodeId> {
        let lagging: Vec<NodeId> = self.incoming_owners(peers).filter(|node| self.needs_catch_up(*node)).collect();
        if lagging.is_empty() { self.incoming_owners(peers).collect() } else { lagging }
    }

    /// Returns the nodes of the partition's newest incoming replica set that have not been removed from the cluster.
    fn incoming_owners(&self, peers: PeerView<'_>) -> impl Iterator<Item = NodeId> {
        let owners = self.config.pending().last().into_iter().flat_map(ReplicaSet::owners);
        owners.copied().filter(move |node| peers.registry.removal(*node).is_none())
    }

    /// Returns whether `node`, a member of the partition's newest replica set, may lack writes and must catch up. It
    /// must if it is missing from an older set. It also must if the newest set is smaller than an older one, because
    /// fewer nodes then form a quorum.
    fn needs_catch_up(&self, node: NodeId) -> bool {
        let size = self.newest().owners().len();
        self.config
            .replica_sets()
            .any(|replica_set| replica_set.owners().len() > size || !replica_set.owners().contains(&node))
    }

    /// Returns whether the partition's target replica set could form a quorum once this node, which is still copying
    /// the partition, joins it.
    ///
    /// This node does not count while it may have lost acknowledged writes. If too few other nodes count, the new set
    /// could neither serve requests nor become current until this node is known to hold those writes.
    fn can_count(&self, peers: PeerView<'_>) -> bool {
        !self.unverified || self.has_compared_enough(&self.desired, peers)
    }

    /// Returns whether this learner has caught up far enough to join a pending set.
    fn is_warm(&self, peers: PeerView<'_>) -> bool {
        self.has_compared_enough(self.config.current(), peers) && self.can_count(peers)
    }

    /// Returns whether this new owner has every write that was acknowledged under earlier configurations.
    fn is_ready(&self, peers: PeerView<'_>) -> bool {
        self.config.replica_sets().all(|replica_set| self.has_compared_enough(replica_set, peers))
            && (peers.all_reported || !self.needs_all_members(peers))
    }

    /// Returns whether this node, before it takes over the partition, needs every cluster member to report the same
    /// replica sets as its own.
    ///
    /// That is the case when too few nodes of a replica set remain to prove that this node's information is current.
    /// The removed nodes may have handed the partition over before they left.
    #[must_use]
    pub fn needs_all_members(&self, peers: PeerView<'_>) -> bool {
        let is_short = |replica_set: &ReplicaSet| {
            Self::required_comparisons(replica_set, peers).is_some_and(|needed| needed < replica_set.majority())
        };
        self.config.replica_sets().any(is_short) && self.new_owners(peers).contains(&self.me)
    }

    fn can_promote(&self, peers: PeerView<'_>) -> bool {
        let is_ready = |node: NodeId| self.ready.contains(&node);
        let has_survivors = |replica_set: &ReplicaSet| Self::required_comparisons(replica_set, peers).is_some();
        // At least one node must be ready even if none lacks writes; see the module documentation. This also prevents
        // the promotion of a set whose nodes were all removed, which the node that added the set may not have known.
        // The old owners would otherwise drop the data.
        self.incoming_owners(peers).any(is_ready)
            && self.incoming_owners(peers).filter(|node| self.needs_catch_up(*node)).all(is_ready)
            && self.config.replica_sets().all(has_survivors)
    }

    /// Returns whether this node has completed anti-entropy with so many owners of `replica_set` that the rest cannot
    /// form a quorum. This node counts itself unless it may have lost acknowledged writes.
    fn has_compared_enough(&self, replica_set: &ReplicaSet, peers: PeerView<'_>) -> bool {
        let has_all = |node: &NodeId| if *node == self.me { !self.unverified } else { self.compared.contains(node) };
        let was_compared = |node: &&NodeId| has_all(node) && peers.registry.removal(**node).is_none();
        let count = replica_set.owners().iter().filter(was_compared).count();
        Self::required_comparisons(replica_set, peers).is_some_and(|needed| count >= needed)
    }

    /// Returns the number of owners in `replica_set` with which a new owner must complete anti-entropy. Returns `None`
    /// if so many owners were declared dead that writes may be lost, and no administrator has accepted the loss.
    fn required_comparisons(replica_set: &ReplicaSet, peers: PeerView<'_>) -> Option<usize> {
        let remaining = replica_set.owners().iter().filter(|node| peers.registry.removal(**node).is_none()).count();
        // A node that removed itself owned nothing by then. Either an administrator who was unaware of that put it in
        // this set, where it never served a request, or this configuration is outdated, which `needs_all_members`
        // detects.
        let needed = replica_set.majority().min(remaining);
        // Unverified owners hold up the move anyway, because no exchange with them counts toward `needed`.
        (!replica_set.has_unaccepted_loss(peers.registry, |_| false)).then_some(needed)
    }
}

#[cfg(test)]
mod tests;
