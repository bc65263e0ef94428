//! Metadata that a process leaves on its disk so that the next process can detect data loss.

use bytes::Bytes;
use quorate_protocol::control::{ControlRecord, ControlRecords};
use quorate_protocol::formats::FormatLevel;
use quorate_protocol::ring::ClusterMetadata;
use quorate_protocol::types::Durability;

/// The metadata on a simulated disk from which a starting process detects data loss. Every change is fsynced.
#[expect(clippy::struct_excessive_bools, reason = "independent facts about the history of a disk")]
#[derive(Debug, Clone, Default)]
pub(crate) struct BootRecord {
    /// The records of the control thread.
    pub(crate) records: ControlRecords,
    /// The level in the `FORMAT` file.
    pub(crate) format_level: FormatLevel,
    /// Recovery will find that the write-ahead log has lost fsynced batches.
    pub(crate) wal_corrupt: bool,
    /// The number of records that the control thread has written to this disk.
    pub(crate) records_written: u64,
    /// Whether the last process closed the store cleanly.
    pub(crate) clean: bool,
    /// Whether an fsync failed in the last process.
    pub(crate) fsync_failed: bool,
    /// Whether a partition's recent-writes log is corrupt. The next process rebuilds the partition without that log,
    /// and does not count toward read quorums until anti-entropy has repaired it.
    pub(crate) recent_writes_lost: bool,
    /// The file system identity of the data directory. A copy of the directory has a different one.
    pub(crate) dir_identity: u32,
    pub(crate) boot_state: Option<BootState>,
}

/// The conditions under which a process ran, stored so that the next one can detect a reboot or a copied directory.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BootState {
    pub(crate) kernel_boot: u32,
    pub(crate) durability: Durability,
    pub(crate) dir_identity: u32,
}

impl BootRecord {
    pub(crate) fn purge_record(&self) -> Option<&Bytes> {
        self.records.get(&ControlRecord::Purge)
    }

    pub(crate) fn set_purge_record(&mut self, record: Option<Bytes>) {
        self.records.remove(&ControlRecord::Purge);
        self.records.extend(record.map(|record| (ControlRecord::Purge, record)));
    }

    /// Replaces the stored cluster metadata, if there is any, as a partial restore of the disk would.
    pub(crate) fn edit_metadata(&mut self, edit: impl FnOnce(ClusterMetadata) -> ClusterMetadata) {
        if let Some(record) = self.records.get_mut(&ControlRecord::Metadata) {
            *record = edit(ClusterMetadata::from_record(record).expect("the record is valid")).to_record().into();
        }
    }

    /// Returns a simulated disk's boot metadata after its data directory is restored from a copy. `self` describes the
    /// copy, and `before` describes the overwritten directory. The result has a new file system identity, so the node
    /// can detect the restore.
    pub(crate) fn copied_over(self, before: &Self) -> Self {
        Self { dir_identity: self.dir_identity.max(before.dir_identity) + 1, ..self }
    }
}
