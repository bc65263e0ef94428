//! The recovery of lost votes, for I17 (votes are durable).
//!
//! A replica that has lost fsynced data gets its votes back from the other owners. That works only if a minority has
//! lost them, because a chosen proposal may have been on no more than a majority. Each owner therefore reports its own
//! loss in every exchange, and counts the reports when its verification ends:
//!
//! ```text
//!                                     a minority reports a loss
//!   votes --loses fsynced data--> Lost --------------------------------------> votes
//!                                   | a majority does                            ^
//!                                   +----------------> MajorityLost --accepted---+
//! ```
//!
//! An owner reports its loss until it votes again. So if two owners lose votes, either one of them has copied the
//! other's data before the second loss, or each of them counts the other.
//!
//! A recovery exchanges with the other owners twice, and the *second pass* begins after the first has ended. A proposal
//! can be chosen before its proposer's fsync, so one pass could miss it everywhere:
//!
//! ```text
//!   b votes, loses its disk,      c votes, and a acknowledges      a loses power      b exchanges with a
//!   and exchanges with c
//! ```
//!
//! If the proposer no longer has the proposal in the first pass, its round has ended. Every vote that the round has
//! counted is then on a disk for the second pass. The same holds for the coordinator of an ordinary write.
//!
//! A disk can also lose its last few seconds without a trace, for example when a volume fails over. That looks like any
//! other crash, so after an unclean start all partitions are `Unchecked`; see `vote_check`.
//!
//! A state affects only linearizable tables. For all tables, a `Lost` partition is also unverified, and the copy of an
//! `Unchecked` one is also unchecked.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_protocol::epoch::Verification;
use quorate_protocol::replica::{ItemKey, KeyKind, Mutation};
use quorate_protocol::ring::ReplicaSet;
use quorate_protocol::types::{NodeId, PartitionId, TableName};
use quorate_protocol::wire::ReplicaVotes;

use super::{LocalState, ShardContext, ShardEvent, Waiter, pairs_of};
use crate::anti_entropy::ExchangePair;
use crate::env::{InjectedBug, ShardEnv};

/// The reason why a replica does not vote, from least to most severe. The numbers are part of the disk format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum VoteState {
    /// The node had an unclean start, and is waiting for an exchange with every reachable owner.
    Unchecked = 1,
    /// The replica may have lost votes, and is waiting for an exchange with every other owner.
    Lost = 2,
    /// The owners that lost votes could form a majority, and no administrator has accepted that.
    MajorityLost = 3,
}

impl VoteState {
    /// Decodes a stored state. An invalid record indicates a faulty disk, so it counts as `Lost`.
    fn from_record(record: &[u8]) -> Self {
        [Self::Unchecked, Self::MajorityLost].into_iter().find(|state| record == [*state as u8]).unwrap_or(Self::Lost)
    }
}

/// The vote states of a shard's partitions, and those that the other owners have reported.
#[derive(Debug, Default)]
pub(crate) struct VoteStates {
    states: BTreeMap<PartitionId, VoteState>,
    /// The report of each peer in its latest exchange that counts toward a verification.
    partners: BTreeMap<ExchangePair, ReplicaVotes>,
    /// The partitions whose second pass has begun, each with the peers that have completed it.
    pub(super) second_passes: BTreeMap<PartitionId, BTreeSet<u16>>,
}

impl VoteStates {
    pub(crate) fn get(&self, partition: PartitionId) -> Option<VoteState> {
        self.states.get(&partition).copied()
    }

    /// Returns the partitions that are in `state`.
    pub(crate) fn partitions(&self, state: VoteState) -> impl Iterator<Item = PartitionId> {
        self.states.iter().filter(move |(_, found)| **found == state).map(|(partition, _)| *partition)
    }

    pub(super) fn load(&mut self, partition: PartitionId, record: Option<&[u8]>) {
        self.states.extend(record.map(|record| (partition, VoteState::from_record(record))));
    }

    pub(super) fn remove_partition(&mut self, partition: PartitionId) {
        self.states.remove(&partition);
        self.second_passes.remove(&partition);
        self.partners.retain(|pair, _| pair.partition != partition);
    }

    /// Records a peer's report. Returns whether it differs from the previous one.
    pub(super) fn set_partner(&mut self, pair: ExchangePair, votes: ReplicaVotes) -> bool {
        self.partners.insert(pair, votes).is_some_and(|before| before != votes)
    }
}

impl LocalState {
    /// Records that this node may have lost votes in `partition`. The caller must also make the partition unverified.
    pub(crate) fn mark_votes_lost(&mut self, env: &ShardEnv, partition: PartitionId) {
        self.votes.second_passes.remove(&partition);
        if !env.config.accept_loss && self.votes.get(partition) < Some(VoteState::Lost) {
            self.set_vote_state(partition, Some(VoteState::Lost));
        }
    }

    /// Returns the partitions whose copies have not been compared with the other owners since an unclean start.
    pub(crate) fn unchecked_partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.vote_check.partitions.iter().copied()
    }

    /// Lets this node vote again in all partitions that are in `state`.
    pub(crate) fn clear_vote_state(&mut self, state: VoteState) {
        for partition in self.votes.partitions(state).collect::<Vec<_>>() {
            self.set_vote_state(partition, None);
        }
    }

    /// Begins the second pass in `partition`, whose first pass has ended. Returns `false` if it has begun before.
    pub(super) fn begin_second_pass(&mut self, env: &ShardEnv, partition: PartitionId) -> bool {
        if env.has_bug(InjectedBug::RecoverInOnePass) {
            return false;
        }
        if env.has_bug(InjectedBug::RecoverFromOneOwner) {
            return false;
        }
        if self.votes.second_passes.contains_key(&partition) {
            return false;
        }
        self.votes.second_passes.insert(partition, BTreeSet::new());
        self.events.extend(pairs_of(env, partition).map(ShardEvent::ExchangeNeeded));
        true
    }

    /// Records a completed exchange of the second pass.
    pub(crate) fn record_second_pass(&mut self, pair: ExchangePair) {
        if self.votes.second_passes.get_mut(&pair.partition).is_some_and(|peers| peers.insert(pair.peer)) {
            // It counts once its items are durable.
            self.readiness.void_comparison(pair);
        }
    }

    /// Ends the recovery of the votes in `partition`, which has been compared with all other owners. Returns `false` if
    /// that must wait for the second pass, or because it is not known yet whether one of them has lost votes too.
    pub(super) fn finish_vote_recovery(&mut self, env: &ShardEnv, partition: PartitionId) -> bool {
        if self.votes.get(partition) != Some(VoteState::Lost) || self.readiness.is_loss_pending(partition) {
            return true;
        }
        self.begin_second_pass(env, partition);
        let is_unfinished = |peers: &BTreeSet<u16>| env.remaining_owners(partition).any(|peer| !peers.contains(&peer));
        if self.votes.second_passes.get(&partition).is_some_and(is_unfinished) {
            return false;
        }
        let view = &env.view;
        let report_of = |node: NodeId| {
            if view.registry.removal(node).is_some() {
                return None;
            }
            let peer = view.peer_of(node)?;
            let report = self.votes.partners.get(&ExchangePair { partition, peer: peer.as_u16() });
            if node == view.me { Some(ReplicaVotes::Lost) } else { report.copied() }
        };
        let has_majority = |least: ReplicaVotes| {
            if env.has_bug(InjectedBug::IgnoreMajorityLoss) {
                return false;
            }
            if env.has_bug(InjectedBug::TrustUnconfirmedOwner) && least == ReplicaVotes::Unconfirmed {
                return false;
            }
            let is_majority = |set: &ReplicaSet| {
                let count = set.owners().iter().filter(|node| report_of(**node) >= Some(least)).count();
                set.owners().contains(&view.me) && count >= set.majority()
            };
            !env.accepts_lost_votes(partition) && env.replica_config(partition).replica_sets().any(is_majority)
        };
        let is_lost = has_majority(ReplicaVotes::Lost);
        if !is_lost && has_majority(ReplicaVotes::Unconfirmed) {
            return false;
        }
        self.set_vote_state(partition, is_lost.then_some(VoteState::MajorityLost));
        true
    }

    pub(super) fn set_vote_state(&mut self, partition: PartitionId, state: Option<VoteState>) {
        let before = match state {
            Some(state) => self.votes.states.insert(partition, state),
            None => self.votes.states.remove(&partition),
        };
        if before != state {
            self.votes.second_passes.remove(&partition);
        }
        let unchecked = &mut self.vote_check.partitions;
        match state {
            Some(VoteState::Unchecked) => drop(unchecked.insert(partition)),
            // The verification includes the check.
            Some(VoteState::Lost | VoteState::MajorityLost) => drop(unchecked.remove(&partition)),
            None => {}
        }
        // A restart must not end the check of a copy whose replica already votes.
        let stored = state.or(unchecked.contains(&partition).then_some(VoteState::Unchecked));
        let key = Bytes::from_static(&[KeyKind::VoteState as u8]);
        let value = stored.map(|state| Bytes::from(vec![state as u8]));
        self.batch.mutations.push(Mutation { partition, key, value });
        // A later power loss must not bring back a loss that was repaired or accepted.
        if before >= Some(VoteState::Lost) {
            self.durability.await_next_fsync(Waiter::Fsync);
        }
    }
}

impl ShardContext<'_> {
    /// Returns the reason why this node does not vote in `partition`, apart from being unverified.
    pub(crate) fn vote_state(&self, partition: PartitionId) -> Option<VoteState> {
        self.local.votes.get(partition)
    }

    /// Returns whether an exchange that starts now belongs to the second pass of a recovery.
    pub(crate) fn is_second_pass(&self, partition: PartitionId) -> bool {
        self.local.votes.second_passes.contains_key(&partition)
    }

    /// Returns whether this node's copy of `table` may lack acknowledged writes. An empty name stands for all tables.
    pub(crate) fn is_table_unverified(&self, partition: PartitionId, table: &[u8]) -> bool {
        let is_ordinary = || TableName::new(Bytes::copy_from_slice(table)).is_ok_and(|table| !table.is_linearizable());
        self.is_unverified(partition) || self.vote_state(partition).is_some() && !is_ordinary()
    }

    /// Like [`Self::is_table_unverified`], for the table in an item key or in the bound of a range.
    pub(crate) fn is_key_unverified(&self, partition: PartitionId, key: &[u8]) -> bool {
        self.is_table_unverified(partition, ItemKey::table_of(key))
    }

    /// Returns whether a move must not rely on this node's copy. A new owner would otherwise hide a majority loss.
    pub(crate) fn is_unverified_source(&self, partition: PartitionId) -> bool {
        self.is_unverified(partition) || self.vote_state(partition) == Some(VoteState::MajorityLost)
    }

    /// Returns this node's report on its votes in `partition`.
    pub(crate) fn replica_votes(&self, partition: PartitionId) -> ReplicaVotes {
        let awaits_peers = matches!(self.env.config.verification, Verification::Resumed | Verification::Fresh);
        if self.vote_state(partition) >= Some(VoteState::Lost) {
            ReplicaVotes::Lost
        } else if awaits_peers && self.is_unverified(partition) {
            ReplicaVotes::Unconfirmed
        } else {
            ReplicaVotes::Kept
        }
    }
}
