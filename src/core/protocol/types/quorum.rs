//! The replication factor N and the read and write quorums R and W.

use serde::{Deserialize, Serialize};

use super::limits::REPLICAS_MAX;

/// A read quorum (`r`) and a write quorum (`w`), each between 1 and the replication factor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quorum {
    r: u8,
    w: u8,
}

/// An out-of-range replication factor or quorum. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum QuorumError {
    /// The replication factor is zero or exceeds [`REPLICAS_MAX`].
    #[error("replication factor n = {0} is out of range; use 1 to {REPLICAS_MAX}")]
    ReplicaCount(u8),
    /// The read quorum is zero or exceeds N.
    #[error("read quorum r = {r} is out of range; use 1 to n = {n}, the replication factor")]
    Read {
        /// The requested read quorum.
        r: u8,
        /// The replication factor.
        n: u8,
    },
    /// The write quorum is zero or exceeds N.
    #[error("write quorum w = {w} is out of range; use 1 to n = {n}, the replication factor")]
    Write {
        /// The requested write quorum.
        w: u8,
        /// The replication factor.
        n: u8,
    },
}

impl Quorum {
    /// Validates N, R and W.
    ///
    /// # Errors
    /// Fails unless `n` is between 1 and [`REPLICAS_MAX`], and `r` and `w` are between 1 and `n`.
    pub fn new(n: u8, r: u8, w: u8) -> Result<Self, QuorumError> {
        if n == 0 || usize::from(n) > REPLICAS_MAX {
            return Err(QuorumError::ReplicaCount(n));
        }
        if r == 0 || r > n {
            return Err(QuorumError::Read { r, n });
        }
        if w == 0 || w > n {
            return Err(QuorumError::Write { w, n });
        }
        Ok(Self { r, w })
    }

    /// Returns the number of replies that a read needs.
    #[must_use]
    pub const fn r(self) -> u8 {
        self.r
    }

    /// Returns the number of acknowledgments that a write needs.
    #[must_use]
    pub const fn w(self) -> u8 {
        self.w
    }
}

/// The choice between a strict quorum and a sloppy quorum, in which fallback nodes also count (Dynamo 4.6).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Strictness {
    /// Only the partition's owners count toward the quorum.
    Strict,
    /// Hints stored on fallback nodes count toward the quorum, in addition to the partition's owners. The reply says
    /// which nodes were fallbacks.
    Sloppy,
}

impl Strictness {
    /// Returns the name in commands and in JSON.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Strict => "strict",
            Self::Sloppy => "sloppy",
        }
    }
}

/// The quorum that one read or write needs, like a consistency level in Cassandra.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Consistency {
    /// R for a read, and W for a write. In a request, 0 selects the node's default.
    pub required: u8,
    /// Whether fallbacks count toward `required`.
    pub strictness: Strictness,
}

impl Consistency {
    /// Requires this number of owners.
    #[must_use]
    pub const fn strict(required: u8) -> Self {
        Self { required, strictness: Strictness::Strict }
    }

    /// Requires this number of owners or fallbacks.
    #[must_use]
    pub const fn sloppy(required: u8) -> Self {
        Self { required, strictness: Strictness::Sloppy }
    }

    /// Returns whether fallbacks count.
    #[must_use]
    pub const fn is_sloppy(self) -> bool {
        matches!(self.strictness, Strictness::Sloppy)
    }
}
