//! What a process leaves on its disk beside the data: by that the next one judges whether anything is missing.

use crate::protocol::lives::Records;
use crate::protocol::types::Durability;

/// What lies on a disk beside the data. Each change of it is fsynced.
#[expect(clippy::struct_excessive_bools, reason = "things that happened to a disk, each by itself")]
#[derive(Debug, Clone, Default)]
pub(super) struct Papers {
    pub(super) records: Records,
    /// How many records were written.
    pub(super) kept: u64,
    /// The node was made a member on this disk.
    pub(super) created: bool,
    /// The last process closed the store.
    pub(super) clean: bool,
    /// An fsync failed under it.
    pub(super) unsynced: bool,
    /// A clock or a change log rotted. Whoever opens the store next rebuilds the partition without them, and notes that
    /// the disk is not whole (`server::node::note_rebuilt`).
    pub(super) lacks_state: bool,
    /// Which files these are: a copy has others.
    pub(super) place: u32,
    pub(super) traces: Option<Traces>,
}

/// What a process leaves for the next one to judge by.
#[derive(Debug, Clone, Copy)]
pub(super) struct Traces {
    pub(super) kernel: u32,
    pub(super) durability: Durability,
    pub(super) place: u32,
}

impl Papers {
    /// A copy of these is put where others were.
    pub(super) fn copied_over(self, before: &Self) -> Self {
        Self { place: self.place.max(before.place) + 1, ..self }
    }
}
