//! The local side of Paxos votes: proposer IDs, and the wait for the fsync of a linearizable item.

use bytes::Bytes;
use quorate_protocol::latency::PeerRank;
use quorate_protocol::register::ProposalSummary;
use quorate_protocol::replica::{ItemKey, TRANSFER_UNVERIFIED};
use quorate_protocol::types::{ActorId, Hlc, PartitionId};
use quorate_protocol::version::Siblings;
use quorate_protocol::view::PeerIndex;
use rand_core::Rng;

use super::{ShardContext, Waiter, transfer_cursor_mutation};
use crate::env::{InjectedBug, Output, Source, Ticket};
use crate::quorum::SlotSet;

impl ShardContext<'_> {
    /// Returns the proposer ID for this node's ballots in `partition`.
    ///
    /// The ID lives in memory only, and changes when the node loses a record or the owners change. A local copy that
    /// is at rest on a ballot with this ID therefore holds the last proposal of that ballot.
    pub(crate) fn proposer(&mut self, partition: PartitionId) -> ActorId {
        *self.local.proposers.entry(partition).or_insert_with(|| ActorId::new(self.env.rng.next_u64()))
    }

    /// Returns the proposer ID that this node reports when it confirms a read, if it has one.
    pub(crate) fn reported_proposer(&self, partition: PartitionId) -> Option<ActorId> {
        self.local.proposers.get(&partition).copied()
    }

    /// Returns whether a read of `proposal` needs another owner to report its proposer's ID. `horizon` is the purge
    /// horizon from before the first copy was read.
    ///
    /// A proposer skips `Prepare` under its own ballot. Unless the proposal is final, only it knows that there is no
    /// later one, which could still be chosen: I24 (reads settle writes).
    pub(crate) fn needs_proposer(&self, partition: PartitionId, proposal: ProposalSummary, horizon: Hlc) -> bool {
        let is_foreign = || self.reported_proposer(partition) != Some(proposal.proposer);
        if self.env.has_bug(InjectedBug::ReadWithoutProposer) {
            return false;
        }
        if self.env.has_bug(InjectedBug::AlwaysAskProposer) {
            return is_foreign();
        }
        !proposal.is_final(horizon) && is_foreign()
    }

    /// Returns the other owners that may have the ID `proposer`, and are responsive enough to wait for.
    pub(crate) fn proposer_candidates(&self, partition: PartitionId, proposer: ActorId) -> SlotSet {
        let owners = self.env.owners(partition);
        let has_id = |peer| self.local.peer_proposers.get(&(partition, peer)) == Some(&proposer);
        let is_known = owners.peers().any(has_id);
        let is_candidate = |peer| {
            peer != self.env.view.my_index()
                && (has_id(peer) || !is_known)
                && self.env.peers.rank(peer, self.now.instant) < PeerRank::Slow
                && self.env.peers.latency.silence(peer, self.now.instant).is_none()
        };
        owners.slots().filter(|slot| is_candidate(owners.peer(*slot))).collect()
    }

    pub(crate) fn record_peer_proposer(&mut self, partition: PartitionId, peer: PeerIndex, proposer: ActorId) {
        self.local.peer_proposers.insert((partition, peer), proposer);
    }

    /// Replaces the proposer ID if `merged`, of which there is no local copy, has one of its ballots. The local copy
    /// was then lost, and may have held a later proposal under that ballot.
    pub(super) fn check_proposer(&mut self, partition: PartitionId, merged: &Siblings) {
        if self.local.proposers.get(&partition) == Some(&merged.proposal_id().ballot.proposer) {
            self.local.proposers.remove(&partition);
        }
    }

    /// Returns whether this node owns `partition` together with others. A sole owner would stay unverified for good.
    pub(super) fn can_restore(&self, partition: PartitionId) -> bool {
        self.env.owns(partition) && self.env.remaining_owners(partition).next().is_some()
    }

    /// Makes `partition` unverified, also after a restart, because the record of a linearizable item is lost.
    pub(crate) fn handle_lost_votes(&mut self, partition: PartitionId) {
        if self.can_restore(partition) {
            self.local.durability.cancel_exchanges(partition);
            self.write_metadata(transfer_cursor_mutation(partition, TRANSFER_UNVERIFIED.into()));
            self.mark_votes_lost(partition);
            self.mark_lost(partition);
        }
    }

    /// Returns whether the linearizable item at `key` is fsynced. If not, `ticket` is notified once it is.
    pub(crate) fn poll_vote(&mut self, key: &ItemKey, ticket: Ticket) -> bool {
        self.hold_vote(key, Waiter::Ticket(ticket)).is_some()
    }

    /// Sends a reply once the linearizable item at `key` is fsynced. It does not wait for other items.
    pub(crate) fn reply_with_vote(&mut self, source: Source, key: &ItemKey, bytes: Bytes) {
        if let Some(Waiter::Frame(output)) =
            self.hold_vote(key, Waiter::Frame(Output::Reply { source, reply: bytes.into() }))
        {
            self.env.outbox.push(output);
        }
    }

    /// Sends a reply once all writes so far are fsynced, regardless of the configured durability.
    pub(crate) fn reply_after_next_fsync(&mut self, source: Source, bytes: Bytes) {
        self.local.durability.await_next_fsync(Waiter::Frame(Output::Reply { source, reply: bytes.into() }));
    }

    /// Suspends `waiter` until the item is fsynced, or returns it if there is nothing to wait for.
    fn hold_vote(&mut self, key: &ItemKey, waiter: Waiter) -> Option<Waiter> {
        let durability = &mut self.local.durability;
        if self.env.has_bug(InjectedBug::VoteBeforeFsync) {
            return Some(waiter);
        }
        if self.env.has_bug(InjectedBug::VoteByDurability) && !durability.is_sync() {
            return Some(waiter);
        }
        if !self.local.items.is_written(key) {
            return durability.enqueue(key, false, waiter);
        }
        durability.await_next_fsync(waiter);
        None
    }
}
