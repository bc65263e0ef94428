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

/// The unique ID of a proposal. Of two proposals for one item, the one with the greater ID supersedes the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProposalId {
    /// The ballot under which the proposal was made.
    pub ballot: Ballot,
    /// The proposer's counter, which orders the proposals of one ballot. It starts at 1.
    pub counter: u64,
}

impl ProposalId {
    /// The ID that stands for an item without a version. It is below the ID of every proposal.
    pub const NONE: Self = Self { ballot: Ballot::NONE, counter: 0 };

    /// Returns the dot of the proposed version.
    #[must_use]
    pub const fn dot(self) -> Dot {
        Dot::new(self.ballot.proposer, self.counter)
    }
}
