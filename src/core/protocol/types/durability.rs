//! The durability levels of acknowledged writes.

use serde::{Deserialize, Serialize};

named_enum! {
    /// The degree to which a node persists a write before acknowledging it.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "lowercase")]
    pub enum Durability {
        /// The write is fsynced and survives a power loss. One fsync covers all commits since the previous one.
        Sync = "sync",
        /// The write is handed to the operating system and fsynced within the configured interval.
        Interval = "interval",
        /// The write is handed to the operating system. It survives a process crash but not a power loss.
        Os = "os",
    }
}
