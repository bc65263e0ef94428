//! What a process leaves on its disk beside the data: by that the next one judges whether anything is missing.

use quorate_protocol::epoch::EpochRecords;
use quorate_protocol::types::Durability;

/// What lies on a disk beside the data. Each change of it is fsynced.
#[expect(clippy::struct_excessive_bools, reason = "things that happened to a disk, each by itself")]
#[derive(Debug, Clone, Default)]
pub(crate) struct BootRecord {
    pub(crate) records: EpochRecords,
    /// How many records were written.
    pub(crate) records_written: u64,
    /// The node was made a member on this disk.
    pub(crate) created: bool,
    /// The last process closed the store.
    pub(crate) clean: bool,
    /// An fsync failed under it.
    pub(crate) unsynced: bool,
    /// A clock or a change log rotted. Whoever opens the store next rebuilds the partition without them, and notes that
    /// the disk is not whole (`server::node::note_rebuilt`).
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
