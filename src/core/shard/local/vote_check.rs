//! The exchanges that precede a replica's first vote after an unclean start, for I17 (votes are durable).
//!
//! Disk epochs advance only every few seconds, so they do not reveal a shorter rollback. Any vote that such a rollback
//! removed is also in the record of its coordinator, and an exchange brings it back. Unlike a verification, the check
//! skips the owners that are down or cannot complete an exchange. Otherwise a cluster that restarts without one of its
//! nodes would never vote again.
//!
//! # Limitations
//!
//! A vote stays lost if its only other copies are on owners that are skipped or were rolled back too.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::types::{Instant, PartitionId};
use quorate_protocol::view::PeerIndex;

use super::{ShardContext, VoteState};
use crate::anti_entropy::ExchangePair;
use crate::env::InjectedBug;

/// Time for which an owner must be down, or its exchanges must fail, before it is skipped. The check of the disk epochs
/// waits as long for a peer to connect.
const SKIP_AFTER: Duration = Duration::from_secs(2);
/// The same for an owner that answers, but is not ready to compare. It may be rebuilding a large Merkle tree, and have
/// the only copy of a vote. It may also be unable to read its disk, so the wait must end.
const SKIP_UNREADY_AFTER: Duration = Duration::from_mins(2);

/// The progress of the partitions that are [`VoteState::Unchecked`].
#[derive(Debug, Default)]
pub(super) struct VoteCheck {
    /// The pairs that need no further exchange.
    finished: BTreeSet<ExchangePair>,
    /// The time of each pair's first failed exchange, separately for each of the two limits.
    failing_since: BTreeMap<(ExchangePair, Duration), Instant>,
    down_since: BTreeMap<u16, Instant>,
}

impl ShardContext<'_> {
    /// Returns whether this node needs an exchange with the given peer before it votes in the partition.
    pub(crate) fn vote_check_awaits(&self, pair: ExchangePair) -> bool {
        self.vote_state(pair.partition) == Some(VoteState::Unchecked) && !self.local.vote_check.finished.contains(&pair)
    }

    /// Records that this node has all the linearizable items of the given peer.
    pub(crate) fn pass_vote_check(&mut self, pair: ExchangePair) {
        self.local.vote_check.finished.insert(pair);
    }

    /// Records a failed exchange, and skips the peer if its exchanges keep failing.
    pub(crate) fn fail_vote_check(&mut self, pair: ExchangePair, is_peer_unready: bool) {
        let limit = if is_peer_unready { SKIP_UNREADY_AFTER } else { SKIP_AFTER };
        let now = self.now.instant;
        let check = &mut self.local.vote_check;
        if now.since(*check.failing_since.entry((pair, limit)).or_insert(now)) >= limit {
            check.finished.insert(pair);
        }
    }

    /// Lets this node vote in the partitions whose check is complete. Returns the time at which the next owner that is
    /// down will be skipped.
    pub(crate) fn poll_vote_check(&mut self) -> Option<Instant> {
        let now = self.now.instant;
        let unchecked: Vec<PartitionId> = self.local.votes.partitions(VoteState::Unchecked).collect();
        if unchecked.is_empty() {
            self.local.vote_check = VoteCheck::default();
        }
        self.local.vote_check.down_since.retain(|peer, _| !self.env.peers.is_up(PeerIndex::new(*peer)));
        for partition in unchecked {
            let check = &mut self.local.vote_check;
            let mut is_complete = true;
            for peer in self.env.remaining_owners(partition) {
                let is_skipped = !self.env.peers.is_up(PeerIndex::new(peer))
                    && now.since(*check.down_since.entry(peer).or_insert(now)) >= SKIP_AFTER;
                is_complete &= is_skipped || check.finished.contains(&ExchangePair { partition, peer });
            }
            if self.env.has_bug(InjectedBug::VoteAfterUncleanStart) {
                is_complete = true;
            }
            if is_complete {
                self.local.set_vote_state(partition, None);
            }
        }
        self.local.vote_check.down_since.values().map(|since| since.after(SKIP_AFTER)).filter(|at| *at > now).min()
    }
}
