//! The policies for resolving concurrent writes.

use serde::{Deserialize, Serialize};

named_enum! {
    /// A table's rule for resolving concurrent versions of an item.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
    pub enum ConflictPolicy {
        /// Keep all concurrent versions and return them to readers as siblings.
        #[default]
        Siblings = "siblings",
        /// Keep only the version with the greatest (HLC, dot). The coordinator timestamps a write above all known
        /// versions of the item, so a write always wins over the versions that its client has read.
        LastWriterWins = "lww",
    }
}

impl ConflictPolicy {
    /// Returns the opposite conflict policy.
    #[must_use]
    pub const fn other(self) -> Self {
        match self {
            Self::Siblings => Self::LastWriterWins,
            Self::LastWriterWins => Self::Siblings,
        }
    }
}
