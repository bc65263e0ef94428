//! The manifest of a backup, which is stored as JSON.

use std::collections::BTreeMap;
use std::iter::Sum;
use std::ops::AddAssign;

use quorate_model::objects::BucketConfig;
use quorate_protocol::ring::TableSettings;
use quorate_protocol::types::{TableOwner, WallTime};
use serde::{Deserialize, Serialize};

use crate::access::AccessSnapshot;
use crate::error::{BackupError, Result};
use crate::repository::{BackupId, FileRef};

/// The description of a finished backup. A backup exists once this file has been uploaded.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupManifest {
    /// The ID of the backup.
    pub id: BackupId,
    /// The ID of the cluster that was backed up.
    pub cluster: String,
    /// The time at which the backup began, by the clock of the machine that made it.
    pub started: WallTime,
    /// The time at which the backup was committed.
    pub finished: WallTime,
    /// The number of writes that fallback nodes held as hints at the start. The backup may lack them.
    pub pending_hints: u64,
    /// The number of items and objects that were new or changed since the previous backup.
    pub changed: u64,
    /// The number of items and objects that had been deleted since the previous backup.
    pub deleted: u64,
    /// The size of the partition files that this backup wrote, after compression.
    pub uploaded_bytes: u64,
    pub(crate) tables: BTreeMap<String, TableSummary>,
    pub(crate) buckets: BTreeMap<String, BucketSummary>,
    /// `None` if the backup was made without an administrator certificate.
    pub(crate) access: Option<AccessSnapshot>,
    /// A hash of the cluster's ID, hash seed and partition count. Only backups with the same source share files.
    pub(crate) source: u64,
    /// The manifest of each partition, or `None` if the partition is empty.
    pub(crate) partitions: Vec<Option<FileRef>>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct TableSummary {
    /// `None` if the table was never configured.
    pub(crate) settings: Option<TableSettings>,
    pub(crate) counts: ItemCounts,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct BucketSummary {
    pub(crate) created: WallTime,
    /// `None` if the bucket has the default configuration.
    pub(crate) config: Option<BucketConfig>,
    pub(crate) counts: ItemCounts,
}

/// The number and size of a group of items or objects.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ItemCounts {
    /// The number of objects, or of items that have a value.
    pub items: u64,
    /// The number of values, which exceeds `items` if there are siblings.
    pub values: u64,
    /// The size of the keys and values before compression.
    pub bytes: u64,
}

impl AddAssign for ItemCounts {
    fn add_assign(&mut self, other: Self) {
        self.items = self.items.saturating_add(other.items);
        self.values = self.values.saturating_add(other.values);
        self.bytes = self.bytes.saturating_add(other.bytes);
    }
}

impl Sum for ItemCounts {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        let mut sum = Self::default();
        all.for_each(|counts| sum += counts);
        sum
    }
}

impl BackupManifest {
    /// Checks that the backup lists only the tables of applications.
    pub(crate) fn require_supported(&self) -> Result<()> {
        match self.tables.keys().find(|name| TableOwner::of(name.as_bytes()) != TableOwner::Application) {
            Some(table) => Err(BackupError::UnsupportedTable { backup: self.id, table: table.clone() }),
            None => Ok(()),
        }
    }

    /// Iterates over the tables that have items or settings.
    #[must_use]
    pub fn tables(&self) -> impl ExactSizeIterator<Item = ItemCounts> {
        self.tables.values().map(|table| table.counts)
    }

    /// Iterates over the buckets.
    #[must_use]
    pub fn buckets(&self) -> impl ExactSizeIterator<Item = ItemCounts> {
        self.buckets.values().map(|bucket| bucket.counts)
    }

    /// Returns the sum over all tables and buckets.
    #[must_use]
    pub fn total(&self) -> ItemCounts {
        self.tables().chain(self.buckets()).sum()
    }

    /// Returns the manifest of a partition, unless it is empty or belongs to another source.
    pub(crate) fn partition(&self, source: u64, partition: usize) -> Option<FileRef> {
        self.partitions.get(partition).copied().flatten().filter(|_| self.source == source)
    }
}
