//! The read and write quorums R and W.

use serde::{Deserialize, Serialize};

/// The number of replicas that a request needs in each replica set of its partition.
///
/// A majority is that of the set, never of N. While N changes, a partition has sets of both sizes, and the nodes
/// disagree on N: H14 (quorums fit the replica set).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QuorumSize {
    /// This number of replicas.
    Count(u8),
    /// More than half of the set.
    Majority {
        /// The number of replicas that is needed even if fewer are a majority.
        at_least: u8,
    },
}

impl QuorumSize {
    /// The smallest majority.
    pub const MAJORITY: Self = Self::Majority { at_least: 1 };

    /// Interprets the number in a request. A majority of `n` stays one in a larger set, which a lower N leaves behind.
    #[must_use]
    pub const fn requested(count: u8, n: u8) -> Self {
        if count > n / 2 { Self::Majority { at_least: count } } else { Self::Count(count) }
    }

    /// Interprets a number that follows from the cluster settings. The smallest majority of `n` is that of any set.
    #[must_use]
    pub const fn configured(count: u8, n: u8) -> Self {
        if count == n / 2 + 1 { Self::MAJORITY } else { Self::requested(count, n) }
    }

    /// Returns the number of replicas that a set with this many `owners` needs. It never exceeds them.
    #[must_use]
    pub fn of(self, owners: usize) -> usize {
        let count = match self {
            Self::Count(count) => count.into(),
            Self::Majority { at_least } => (owners / 2 + 1).max(at_least.into()),
        };
        count.min(owners)
    }
}

named_enum! {
    /// The choice between a strict quorum and a sloppy quorum, in which fallback nodes also count (Dynamo 4.6).
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    #[serde(rename_all = "lowercase")]
    pub enum Strictness {
        /// Only the partition's owners count toward the quorum.
        Strict = "strict",
        /// Hints stored on fallback nodes count toward the quorum, in addition to the partition's owners. The reply
        /// says which nodes were fallbacks.
        Sloppy = "sloppy",
    }
}

/// The quorum that one read or write needs, like a consistency level in Cassandra.
///
/// A request carries a byte, which its coordinator turns into a [`QuorumSize`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Consistency<Size = u8> {
    /// R for a read, and W for a write. In a request, 0 selects the node's default.
    pub required: Size,
    /// Whether fallbacks count toward `required`.
    pub strictness: Strictness,
}

impl Consistency {
    /// The value of `required` that names a majority.
    pub const MAJORITY: u8 = 128;
    /// The value of `required` that names the [`overlapping_read_quorum`](crate::replica::overlapping_read_quorum).
    pub const OVERLAPPING: u8 = 129;
}

impl<Size: Copy> Consistency<Size> {
    /// Returns the same strictness with another quorum.
    #[must_use]
    pub const fn with_required<Other>(self, required: Other) -> Consistency<Other> {
        Consistency { required, strictness: self.strictness }
    }

    /// Requires this number of owners.
    #[must_use]
    pub const fn strict(required: Size) -> Self {
        Self { required, strictness: Strictness::Strict }
    }

    /// Requires this number of owners or fallbacks.
    #[must_use]
    pub const fn sloppy(required: Size) -> Self {
        Self { required, strictness: Strictness::Sloppy }
    }

    /// Returns whether fallbacks count.
    #[must_use]
    pub const fn is_sloppy(self) -> bool {
        matches!(self.strictness, Strictness::Sloppy)
    }
}
