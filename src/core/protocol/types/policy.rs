//! The policies for resolving concurrent writes.

use serde::{Deserialize, Serialize};

/// A table's rule for resolving concurrent versions of an item.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub enum ConflictPolicy {
    /// Keep all concurrent versions and return them to readers as siblings.
    #[default]
    Siblings,
    /// Keep only the version with the greatest (HLC, dot). The coordinator timestamps a write above all known versions
    /// of the item, so a write always wins over the versions that its client has read.
    LastWriterWins,
}

impl ConflictPolicy {
    /// Returns the policy's name as used on the command line and in output.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Siblings => "siblings",
            Self::LastWriterWins => "lww",
        }
    }

    /// Returns the opposite conflict policy.
    #[must_use]
    pub const fn other(self) -> Self {
        match self {
            Self::Siblings => Self::LastWriterWins,
            Self::LastWriterWins => Self::Siblings,
        }
    }
}
