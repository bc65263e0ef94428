//! What a process leaves on its disk beside the data: by that the next one judges whether anything is missing.

use bytes::Bytes;
use quorate_protocol::epoch::EpochRecords;
use quorate_protocol::types::Durability;

/// What lies on a disk beside the data. Each change of it is fsynced.
#[expect(clippy::struct_excessive_bools, reason = "things that happened to a disk, each by itself")]
#[derive(Debug, Clone, Default)]
pub(crate) struct BootRecord {
    pub(crate) records: EpochRecords,
    /// The latest `PurgeOutput::Persist`.
    pub(crate) purge_record: Option<Bytes>,
    /// Recovery will find that the write-ahead log has lost fsynced batches.
    pub(crate) log_damaged: bool,
    /// How many records were written.
    pub(crate) records_written: u64,
    /// The node was made a member on this disk.
    pub(crate) created: bool,
    /// The last process closed the store.
    pub(crate) clean: bool,
    /// An fsync failed under it.
    pub(crate) unsynced: bool,
    /// A change log is corrupt. The next process rebuilds the partition without it, and starts unverified.
    pub(crate) lacks_state: bool,
    /// Which files these are: a copy has others.
    pub(crate) dir_identity: u32,
    pub(crate) boot_state: Option<BootState>,
}

/// What a process leaves for the next one to judge by.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BootState {
    pub(crate) kernel_boot: u32,
    pub(crate) durability: Durability,
    pub(crate) dir_identity: u32,
}

impl BootRecord {
    /// A copy of these is put where others were.
    pub(crate) fn copied_over(self, before: &Self) -> Self {
        Self { dir_identity: self.dir_identity.max(before.dir_identity) + 1, ..self }
    }
}
