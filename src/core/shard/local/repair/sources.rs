//! The rule that decides whether the other owners can replace an unreadable copy.
//!
//! Every acknowledged write is on a quorum of the current replica set. If the owners that contribute nothing could not
//! form a quorum, the join of the others has all of those writes. Every remaining owner must still reply, because one
//! of them may be coordinating a write that counts the unreadable copy: I17 (votes are durable).

use core::time::Duration;
use std::collections::BTreeMap;

use quorate_protocol::ring::RemovedBy;
use quorate_protocol::types::{Instant, PartitionId, QuorumSize};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Body, CompareReply, CompareRequest, Frame, Kind, ReplicaVotes};

use crate::anti_entropy::ExchangePair;
use crate::env::{Now, ShardEnv};
use crate::local::ShardContext;

/// Time after which the owners that have not replied are asked again.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// The value of one owner's copy for a repair.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SourceState {
    /// The copy has every write that its owner has fsynced.
    Intact,
    /// The copy cannot be read now, but may be intact.
    Unavailable,
    /// The copy is corrupt, or its owner has lost fsynced data or is dead.
    Missing,
}

impl SourceState {
    /// Returns the state of a replica's readable copies. One that is unverified after a mere power loss is intact. It
    /// could not be verified before the repair, and has lost only what its durability setting allows.
    pub(super) const fn of_replica(reply: &CompareReply) -> Self {
        match reply.votes {
            ReplicaVotes::Lost => Self::Missing,
            ReplicaVotes::Kept if reply.ready => Self::Intact,
            ReplicaVotes::Kept | ReplicaVotes::Unconfirmed => Self::Unavailable,
        }
    }
}

pub(super) fn compare_reply(frame: Option<&Frame>) -> Option<CompareReply> {
    CompareReply::decode(frame.filter(|frame| frame.kind() == Some(Kind::CompareReply))?.body.clone()).ok()
}

/// The conclusion from the states of all owners' copies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The intact copies have every acknowledged write.
    Sufficient,
    /// The result depends on the unavailable copies.
    Undecided,
    /// An acknowledged write may have been on missing copies only.
    Irreparable,
}

impl Verdict {
    /// Returns the verdict on a replica set in which a write needed `quorum` copies.
    pub(super) fn of(states: &[SourceState], quorum: usize) -> Self {
        let is_quorum = |least| states.iter().filter(|state| **state >= least).count() >= quorum.min(states.len());
        if is_quorum(SourceState::Missing) {
            Self::Irreparable
        } else if is_quorum(SourceState::Unavailable) {
            Self::Undecided
        } else {
            Self::Sufficient
        }
    }
}

/// The replies of a partition's other owners to one request.
#[derive(Debug)]
pub(super) struct Sources {
    pub(super) partition: PartitionId,
    /// The peer of each outstanding request, by RPC ID.
    waiting: BTreeMap<u64, u16>,
    states: BTreeMap<u16, SourceState>,
    pub(super) deadline: Instant,
}

impl Sources {
    /// Sends a request to the other owners that are up.
    pub(super) fn query(cx: &mut ShardContext<'_>, partition: PartitionId, kind: Kind, request: &impl Body) -> Self {
        let mut waiting = BTreeMap::new();
        for peer in cx.env.remaining_owners(partition).collect::<Vec<_>>() {
            if cx.env.peers.is_up(PeerIndex::new(peer)) {
                waiting.insert(cx.send_rpc(ExchangePair { partition, peer }, kind, request), peer);
            }
        }
        Self { partition, waiting, states: BTreeMap::new(), deadline: cx.now.instant.after(REPLY_TIMEOUT) }
    }

    pub(super) fn awaits(&self, rpc_id: u64) -> bool {
        self.waiting.contains_key(&rpc_id)
    }

    pub(super) fn is_finished(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Records a reply. `state` is `None` if the request failed.
    pub(super) fn record(&mut self, rpc_id: u64, state: Option<SourceState>) {
        self.states.extend(self.waiting.remove(&rpc_id).zip(state));
    }

    /// Asks the sender of a reply for the state of its replica, in place of recording that reply.
    pub(super) fn query_replica(&mut self, now: Now, env: &mut ShardEnv, rpc_id: u64) {
        let Some(peer) = self.waiting.remove(&rpc_id) else { return };
        let partition = self.partition;
        let request = CompareRequest { partition, root: 0, inner: Vec::new() };
        self.waiting.insert(env.send_rpc(now, ExchangePair { partition, peer }, Kind::Compare, &request), peer);
    }

    pub(super) fn has_unavailable(&self) -> bool {
        self.states.values().any(|state| *state == SourceState::Unavailable)
    }

    /// Returns the verdict without this node's copy, or `None` if a remaining owner has not replied. No owner that was
    /// removed is awaited, because the move that replaces it may be waiting for the repair.
    pub(super) fn verdict(&self, env: &ShardEnv, quorum: QuorumSize) -> Option<Verdict> {
        let config = env.replica_config(self.partition);
        if !config.is_known() || !env.remaining_owners(self.partition).all(|peer| self.states.contains_key(&peer)) {
            return None;
        }
        let state_of = |node: &_| {
            // A member that left gave its data to owners that this node has yet to learn of.
            if env.view.registry.removal(*node).is_some_and(|removal| removal.by == RemovedBy::Itself) {
                return SourceState::Unavailable;
            }
            let reply = env.view.peer_of(*node).and_then(|peer| self.states.get(&peer.as_u16()));
            reply.copied().unwrap_or(SourceState::Missing)
        };
        let states: Vec<_> = config.current().owners().iter().map(state_of).collect();
        Some(Verdict::of(&states, quorum.of(states.len())))
    }
}
