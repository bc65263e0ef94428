//! How a node stands toward its own disk (I4), and what a process can tell of it alone, at its start.

use core::fmt;

use crate::types::Durability;

/// How a node stands toward its own disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verification {
    /// Its disk holds what it acknowledged: its answers count toward R.
    Verified,
    /// It goes on where it ended, by all that can be seen here; who answers is heard first.
    Resumed,
    /// Its disk is new, and not all members have said yet that they know no other one of it.
    Fresh,
    /// It lost acknowledged writes, or may have: comparisons with the other owners have to bring them back.
    Lost,
}

impl Verification {
    /// As it is kept on the disk.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            // Each start finds out anew whether it goes on where the last one ended.
            Self::Verified | Self::Resumed => "verified",
            Self::Fresh => "fresh",
            Self::Lost => "lost",
        }
    }

    /// What was kept.
    #[must_use]
    pub fn from_record(record: Option<&[u8]>) -> Self {
        match record {
            None | Some(b"verified") => Self::Verified,
            Some(b"fresh") => Self::Fresh,
            // What cannot be read is not trusted.
            Some(_) => Self::Lost,
        }
    }
}

/// Why a node's copies may lack what it acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnverifiedReason {
    /// The directory was moved or restored, or its write-ahead log lost fsynced writes.
    Moved,
    /// The machine went down without a sync of all that was acknowledged.
    PowerLoss,
    /// The disk failed to keep what was acknowledged.
    DiskFailed,
    /// A member remembers a later state of the directory, or another one.
    RolledBack,
}

impl fmt::Display for UnverifiedReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Moved => {
                "this data directory was restored, moved or had a damaged log: this may be an older copy of it"
            }
            Self::PowerLoss => "the machine went down, and the node ran without `sync` durability then",
            Self::DiskFailed => "an fsync failed while the node ran without `sync` durability",
            Self::RolledBack => "this node had another disk before, or this is an older copy of it",
        })
    }
}

/// What a process finds out about its data directory before it says a word to anybody.
#[expect(clippy::struct_excessive_bools, reason = "things to see, each of which may be so or not")]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskStatus {
    /// Drawn by this process.
    pub process: u64,
    /// The process before it closed the store.
    pub clean_shutdown: bool,
    /// The operating system has been up since.
    pub same_kernel_boot: bool,
    /// An fsync has failed.
    pub fsync_failed: bool,
    /// The directory was moved or restored since the previous process, or its write-ahead log lost fsynced writes.
    pub moved: bool,
    /// What the process before it did before it acknowledged a write. This one's own configuration says nothing of
    /// that.
    pub durability: Durability,
    /// The operator takes into account that acknowledged writes may be missing.
    pub accept_loss: bool,
}

impl DiskStatus {
    /// Why the directory may lack acknowledged writes, as far as can be told from it alone.
    #[must_use]
    pub fn unverified_reason(&self) -> Option<UnverifiedReason> {
        let lost_power = !self.clean_shutdown && !self.same_kernel_boot;
        match self.durability {
            _ if self.moved => Some(UnverifiedReason::Moved),
            Durability::Interval | Durability::Os if lost_power => Some(UnverifiedReason::PowerLoss),
            Durability::Interval | Durability::Os if self.fsync_failed => Some(UnverifiedReason::DiskFailed),
            // What was acknowledged had been fsynced.
            Durability::Sync | Durability::Interval | Durability::Os => None,
        }
    }
}
