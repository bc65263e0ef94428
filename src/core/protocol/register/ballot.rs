//! Paxos ballots, and the order of the proposals that are made under them.

use crate::types::{ActorId, Hlc};
use crate::version::Dot;

/// A Paxos ballot. Ballots are ordered by number and then by proposer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ballot {
    /// A counter that starts no lower than the cut of the proposer's purge epoch. A new ballot is therefore above the
    /// ballot of every purged record. The number never depends on the proposer's own clock.
    pub number: Hlc,
    /// A random ID that one process uses for one partition, until it loses a record or the owners change.
    pub proposer: ActorId,
}

impl Ballot {
    /// The ballot of an item that has promised nothing. It is below every ballot that a proposer uses.
    pub const NONE: Self = Self::from_bits(0);

    /// Returns the wire and disk encoding, with the number in the upper 64 bits.
    #[must_use]
    pub const fn to_bits(self) -> u128 {
        (self.number.to_bits() as u128) << 64 | self.proposer.as_u64() as u128
    }

    /// Decodes the result of [`Ballot::to_bits`].
    #[expect(clippy::cast_possible_truncation, reason = "the casts extract the two 64-bit halves")]
    #[must_use]
    pub const fn from_bits(bits: u128) -> Self {
        Self { number: Hlc::from_bits((bits >> 64) as u64), proposer: ActorId::new(bits as u64) }
    }
}

/// The position of the [`ProposalKind`] in a counter.
const KIND_SHIFT: u32 = 62;

/// A proposer's commitment on further proposals under the same ballot, which would skip `Prepare`.
///
/// The kinds of one ballot's proposals never descend, so their counters rise.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProposalKind {
    /// The proposal can get a successor until the purge horizon comes near it.
    Open = 1,
    /// Like `Open`, for an item that was created again after a delete, such as a lock. Its tombstones stay open too.
    Recurring = 2,
    /// The proposal is the last of its ballot.
    Sealed = 3,
}

impl ProposalKind {
    /// Returns the kind of the proposal that has this dot.
    #[must_use]
    pub const fn of(dot: Dot) -> Self {
        match dot.counter() >> KIND_SHIFT {
            2 => Self::Recurring,
            3 => Self::Sealed,
            _ => Self::Open,
        }
    }
}

/// The facts about a stored proposal that decide whether a read needs its proposer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProposalSummary {
    /// The ID of the proposer.
    pub proposer: ActorId,
    /// The proposer's commitment.
    pub kind: ProposalKind,
    /// The timestamp by which the proposal ages. It is at least the cut of the epoch in which it was made.
    pub purge_at: Hlc,
}

impl ProposalSummary {
    /// Returns whether any quorum would show a successor under the same ballot that can still be chosen. `horizon` is
    /// the purge horizon from before the first copy was read.
    #[must_use]
    pub fn is_final(&self, horizon: Hlc) -> bool {
        match self.kind {
            ProposalKind::Open | ProposalKind::Recurring => self.purge_at < horizon,
            ProposalKind::Sealed => true,
        }
    }
}

/// The unique ID of a proposal. Of two proposals for one item, the one with the greater ID supersedes the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProposalId {
    /// The ballot under which the proposal was made.
    pub ballot: Ballot,
    /// The proposer's counter, which orders the proposals of one ballot. Its top two bits are the [`ProposalKind`].
    pub counter: u64,
}

impl ProposalId {
    /// The ID that stands for an item without a version. It is below the ID of every proposal.
    pub const NONE: Self = Self { ballot: Ballot::NONE, counter: 0 };

    /// Creates an ID from a `sequence` number of the proposer, which must be positive and below 2^62.
    #[must_use]
    pub const fn new(ballot: Ballot, kind: ProposalKind, sequence: u64) -> Self {
        Self { ballot, counter: (kind as u64) << KIND_SHIFT | sequence }
    }

    /// Returns the dot of the proposed version.
    #[must_use]
    pub const fn dot(self) -> Dot {
        Dot::new(self.ballot.proposer, self.counter)
    }
}
