//! A node's verification state for I4 (unknown is not absent), and the local checks that determine it at startup.

use core::fmt;

use crate::types::Durability;

/// The state that records whether a node's disk is known to hold every write that the node acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verification {
    /// The disk holds all acknowledged writes, so the node's replies count toward R.
    Verified,
    /// The local startup checks found no loss of fsynced writes, and the node is waiting for the reachable peers to
    /// confirm that its disk was not rolled back.
    Resumed,
    /// The disk is new, and not all members have confirmed yet that the node had no earlier disk.
    Fresh,
    /// The node may have lost acknowledged writes that were not fsynced, which anti-entropy with the other owners must
    /// restore. It still has all of its votes.
    Unsynced,
    /// Like `Unsynced`, but the node may also have lost fsynced writes, and thus votes.
    Lost,
}

impl Verification {
    /// Returns whether there is evidence that the disk has lost writes, rather than a lack of confirmation.
    #[must_use]
    pub const fn has_lost_writes(self) -> bool {
        matches!(self, Self::Unsynced | Self::Lost)
    }

    /// Returns the string under which this state is stored on disk.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            // `Resumed` is not stored, because each start derives it again.
            Self::Verified | Self::Resumed => "verified",
            Self::Fresh => "fresh",
            Self::Unsynced => "unsynced",
            Self::Lost => "lost",
        }
    }

    /// Decodes the stored verdict on whether this node's disk holds all acknowledged writes. If nothing was stored, the
    /// disk counts as complete (`Verified`). If the bytes are invalid, it may have lost writes (`Lost`).
    #[must_use]
    pub fn from_record(record: Option<&[u8]>) -> Self {
        match record {
            None | Some(b"verified") => Self::Verified,
            Some(b"fresh") => Self::Fresh,
            Some(b"unsynced") => Self::Unsynced,
            Some(_) => Self::Lost,
        }
    }
}

/// The reason why a node's disk may lack writes that the node acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnverifiedReason {
    /// The directory was moved or restored, or its write-ahead log lost fsynced writes.
    Moved,
    /// The machine went down while acknowledged writes may not have been fsynced.
    PowerLoss,
    /// An fsync failed, so writes that were acknowledged before it may be lost.
    DiskFailed,
    /// A peer remembers a later state of this data directory, or a different directory.
    RolledBack,
}

impl fmt::Display for UnverifiedReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Moved => {
                "the data directory may be an older copy: it was restored or moved, or its write-ahead log is corrupt"
            }
            Self::PowerLoss => "the machine went down while the node ran without `sync` durability",
            Self::DiskFailed => "an fsync failed while the node ran without `sync` durability",
            Self::RolledBack => "a peer reports that this node's disk was replaced or rolled back to an older copy",
        })
    }
}

/// The results of the startup checks of a data directory, which run before the node contacts any peer.
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskStatus {
    /// The random ID that identifies this process's use of the data directory, for rollback detection.
    pub process: u64,
    /// Whether the previous process closed the store cleanly.
    pub clean_shutdown: bool,
    /// Whether the operating system has kept running since the previous process started.
    pub same_kernel_boot: bool,
    /// Whether an fsync failed in the previous process.
    pub fsync_failed: bool,
    /// The directory was moved or restored since the previous process, or its write-ahead log lost fsynced writes.
    pub moved: bool,
    /// The durability setting of the previous process, which may differ from the current configuration.
    pub durability: Durability,
    /// Whether the operator has accepted that acknowledged writes may be missing.
    pub accept_loss: bool,
}

impl DiskStatus {
    /// Returns the reason why the directory may lack acknowledged writes, based on local evidence only.
    #[must_use]
    pub fn unverified_reason(&self) -> Option<UnverifiedReason> {
        let lost_power = !self.clean_shutdown && !self.same_kernel_boot;
        match self.durability {
            _ if self.moved => Some(UnverifiedReason::Moved),
            Durability::Interval | Durability::Os if lost_power => Some(UnverifiedReason::PowerLoss),
            Durability::Interval | Durability::Os if self.fsync_failed => Some(UnverifiedReason::DiskFailed),
            // Acknowledged writes were either fsynced or kept by the running kernel.
            Durability::Sync | Durability::Interval | Durability::Os => None,
        }
    }
}
