//! The durability levels of acknowledged writes.

use serde::{Deserialize, Serialize};

/// The degree to which a node persists a write before acknowledging it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Durability {
    /// The write is fsynced and survives a power loss. One fsync covers all commits since the previous one.
    Sync,
    /// The write is handed to the operating system and fsynced within the configured interval.
    Interval,
    /// The write is handed to the operating system. It survives a process crash but not a power loss.
    Os,
}

impl Durability {
    /// Returns the name used in configuration files and status output.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Sync => "sync",
            Self::Interval => "interval",
            Self::Os => "os",
        }
    }
}
