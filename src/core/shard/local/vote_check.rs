//! The exchanges that follow an unclean start, for I4 (unknown is not absent) and I17 (votes are durable).
//!
//! Disk epochs advance only every few seconds, so they do not reveal a shorter rollback. Any write or vote that such a
//! rollback removed is also on another owner, and an exchange brings it back. Until then, the copy is *unchecked*: the
//! replica does not vote, and a strict read counts the copy only together with those of all other owners.
//!
//! Unlike a verification, the check skips the owners that are down or cannot complete an exchange. Otherwise a cluster
//! that restarts without one of its nodes would never vote again. Votes also do not wait for an owner that has no
//! linearizable items, whose other items may take minutes to compare. Like the recovery in `vote_states`, the check
//! takes two passes.
//!
//! # Limitations
//!
//! A write or vote stays lost while its only other copies are on owners that are skipped or were rolled back too.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::types::{Instant, PartitionId, QuorumSize};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Header, Kind};

use super::{ShardContext, VoteState};
use crate::anti_entropy::ExchangePair;
use crate::env::InjectedBug;

/// Time for which an owner must be down, or its exchanges must fail, before it is skipped. The check of the disk epochs
/// waits as long for a peer to connect.
const SKIP_AFTER: Duration = Duration::from_secs(2);
/// The same for an owner that answers, but is not ready to compare. It may be rebuilding a large Merkle tree, and have
/// the only copy of a vote. It may also be unable to read its disk, so the wait must end.
const SKIP_UNREADY_AFTER: Duration = Duration::from_mins(2);

/// The result of the check with one peer, from least to most conclusive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CheckResult {
    /// The peer has no votes to return, but its ordinary items differ.
    NoRegisters,
    /// This node has all items of the peer.
    Compared,
    /// The peer is down, or its exchanges keep failing.
    Skipped,
}

/// The progress of the unchecked copies.
#[derive(Debug, Default)]
pub(super) struct VoteCheck {
    /// The partitions whose copies are unchecked. They include all that are [`VoteState::Unchecked`].
    pub(super) partitions: BTreeSet<PartitionId>,
    results: BTreeMap<ExchangePair, CheckResult>,
    /// The time of each pair's first failed exchange since its last result, separately for each of the two limits.
    failing_since: BTreeMap<(ExchangePair, Duration), Instant>,
    down_since: BTreeMap<u16, Instant>,
    /// The peers that have been up since the start.
    connected: BTreeSet<u16>,
}

impl VoteCheck {
    fn is_long_down(&self, now: Instant, peer: u16) -> bool {
        self.down_since.get(&peer).is_some_and(|since| now.since(*since) >= SKIP_AFTER)
    }
}

impl ShardContext<'_> {
    /// Returns whether this node's copy of `partition` is unchecked, and the other owners can form a read quorum. If
    /// they cannot, a quorum already includes every owner that the check would compare.
    pub(crate) fn is_unchecked(&self, partition: PartitionId) -> bool {
        if self.env.has_bug(InjectedBug::CountUncheckedCopy) {
            return false;
        }
        let check = &self.local.vote_check;
        if !check.partitions.contains(&partition) {
            return false;
        }
        // A wrong suspicion of the failure detector must not make the copy count.
        let may_reply = |peer: &u16| {
            self.env.peers.is_connected(PeerIndex::new(*peer))
                || !check.connected.contains(peer) && !check.is_long_down(self.now.instant, *peer)
        };
        let owners = self.env.owners(partition);
        let quorum = owners.required(QuorumSize::MAJORITY).min(self.env.view.read_quorum.into());
        self.env.remaining_owners(partition).filter(may_reply).count() >= quorum
    }

    /// Returns the header of a reply with data from this node's copy. `is_unchecked` is the state of that copy when the
    /// read began.
    pub(crate) fn copy_header(&self, kind: Kind, correlation: u64, is_unchecked: bool) -> Header {
        let header = self.env.response_header(kind, correlation);
        if is_unchecked { header.as_from_unchecked_copy() } else { header }
    }

    /// Returns whether this node needs an exchange with the given peer before it votes in the partition.
    pub(crate) fn vote_check_awaits(&self, pair: ExchangePair) -> bool {
        self.vote_state(pair.partition) == Some(VoteState::Unchecked)
            && !self.local.vote_check.results.contains_key(&pair)
    }

    /// Returns whether this node's copy stays unchecked until an exchange with the given peer has completed.
    pub(crate) fn copy_check_awaits(&self, pair: ExchangePair) -> bool {
        let check = &self.local.vote_check;
        check.partitions.contains(&pair.partition) && check.results.get(&pair) < Some(&CheckResult::Compared)
    }

    /// Records the result of an exchange, if the copy is unchecked.
    pub(crate) fn record_check(&mut self, pair: ExchangePair, result: CheckResult) {
        let check = &mut self.local.vote_check;
        if check.partitions.contains(&pair.partition) {
            check.results.insert(pair, result);
            check.failing_since.remove(&(pair, SKIP_AFTER));
            check.failing_since.remove(&(pair, SKIP_UNREADY_AFTER));
        }
    }

    /// Records a failed exchange, and skips the peer if its exchanges keep failing.
    pub(crate) fn fail_vote_check(&mut self, pair: ExchangePair, is_peer_unready: bool) {
        let limit = if is_peer_unready { SKIP_UNREADY_AFTER } else { SKIP_AFTER };
        let now = self.now.instant;
        let check = &mut self.local.vote_check;
        if check.partitions.contains(&pair.partition)
            && now.since(*check.failing_since.entry((pair, limit)).or_insert(now)) >= limit
        {
            check.results.insert(pair, CheckResult::Skipped);
        }
    }

    /// Ends the checks that are complete. Returns the time at which the next owner that is down will be skipped.
    pub(crate) fn poll_vote_check(&mut self) -> Option<Instant> {
        let now = self.now.instant;
        let check = &mut self.local.vote_check;
        if check.partitions.is_empty() {
            *check = VoteCheck::default();
            return None;
        }
        for peer in self.env.view.others() {
            if self.env.peers.is_up(peer) {
                check.connected.insert(peer.as_u16());
                check.down_since.remove(&peer.as_u16());
            } else {
                check.down_since.entry(peer.as_u16()).or_insert(now);
            }
        }
        for partition in check.partitions.clone() {
            self.advance_check(partition);
        }
        self.local.vote_check.down_since.values().map(|since| since.after(SKIP_AFTER)).filter(|at| *at > now).min()
    }

    /// Returns the least conclusive result of all other owners, or `None` if one of them has none.
    fn least_check_result(&self, partition: PartitionId) -> Option<CheckResult> {
        if self.env.has_bug(InjectedBug::VoteAfterUncleanStart) {
            return Some(CheckResult::Skipped);
        }
        let check = &self.local.vote_check;
        let result_of = |peer| match check.is_long_down(self.now.instant, peer) {
            true => Some(CheckResult::Skipped),
            false => check.results.get(&ExchangePair { partition, peer }).copied(),
        };
        self.env.remaining_owners(partition).map(result_of).min().unwrap_or(Some(CheckResult::Skipped))
    }

    fn advance_check(&mut self, partition: PartitionId) {
        let Some(least) = self.least_check_result(partition) else { return };
        let is_voting = self.vote_state(partition).is_none();
        if !is_voting && least < CheckResult::Skipped && self.local.begin_second_pass(self.env, partition) {
            let results = &mut self.local.vote_check.results;
            return results.retain(|pair, result| pair.partition != partition || *result == CheckResult::Skipped);
        }
        if least >= CheckResult::Compared {
            self.local.vote_check.partitions.remove(&partition);
        } else if is_voting {
            return;
        }
        self.local.set_vote_state(partition, None);
    }
}
