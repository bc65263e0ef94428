//! The manifest of a backup, which is stored as JSON.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::Sum;
use std::ops::AddAssign;

use quorate_model::objects::{BucketConfig, BucketName, Versioning, object_at};
use quorate_protocol::formats::FormatLevel;
use quorate_protocol::ring::TableSettings;
use quorate_protocol::types::{ConflictPolicy, Strictness, TableOwner, WallTime};
use quorate_protocol::wire::BackupQuality;
use serde::{Deserialize, Serialize};

use crate::access::AccessSnapshot;
use crate::dynamodb::DynamoDbTables;
use crate::error::{BackupError, Defects, Result};
use crate::repository::{BackupId, FileRef, Repository};
use crate::restore::{Collection, Selection};
use crate::segment::IndexEntry;
use crate::verify::invalid_manifest;

/// The highest format of manifests that this version reads and writes. Format 2 added DynamoDB tables and ordered
/// tables. Format 3 added snapshots, missing items, the quorums of tables and further cluster settings. Format 4 added
/// public access blocks and the tags of lifecycle rules, which an older reader must not ignore. Format 5 added object
/// versions. Format 6 added the access policy, the settings and the bucket policies of format level 5.
pub(crate) const MANIFEST_FORMAT: u64 = 6;
/// The highest format that the releases of [`FormatLevel::OLDEST`] read.
const OLDEST_LEVEL_FORMAT: u64 = 5;

/// The number of tables from which a manifest lists only those with settings. Any client can create tables, and they
/// must not make the manifest exceed the size of a file.
const LISTED_TABLES_MAX: usize = 1 << 16;
/// The maximum number of buckets that a manifest lists, for the same reason.
const LISTED_BUCKETS_MAX: usize = 1 << 16;
/// The maximum total size of the bucket configurations in a manifest.
const CONFIG_BYTES_MAX: usize = 32 << 20;

/// The description of a finished backup. A backup exists once this file has been uploaded.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupManifest {
    /// `None` for format 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) format: Option<u64>,
    /// The ID of the backup.
    pub id: BackupId,
    /// The ID of the cluster that was backed up.
    pub cluster: String,
    /// The time at which the backup began, by the cluster's clock.
    pub started: WallTime,
    /// The time at which the backup was committed.
    pub finished: WallTime,
    /// `None` if the backup was read from live data, so that its items are from different times.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<SnapshotSummary>,
    /// The items and objects that the cluster could not read.
    #[serde(default, skip_serializing_if = "MissingItems::is_empty")]
    pub missing: MissingItems,
    /// The number of writes that fallback nodes held as hints at the start. The backup may lack them.
    pub pending_hints: u64,
    /// The number of items and objects that were new or changed since the previous backup.
    pub changed: u64,
    /// The number of items and objects that had been deleted since the previous backup.
    pub deleted: u64,
    /// The size of the partition files that this backup wrote, after compression.
    pub uploaded_bytes: u64,
    pub(crate) tables: BTreeMap<String, TableSummary>,
    /// The entries for which `tables` or `buckets` had no room. Only the indexes have the names of those.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) unlisted: Option<ItemCounts>,
    pub(crate) buckets: BTreeMap<String, BucketSummary>,
    #[serde(default, skip_serializing_if = "DynamoDbTables::is_empty")]
    pub(crate) dynamodb_tables: DynamoDbTables,
    /// `None` if the backup was made without an administrator certificate.
    pub(crate) access: Option<AccessSnapshot>,
    /// A hash of the cluster's ID, hash seed and partition count. Only backups with the same source share files.
    pub(crate) source: u64,
    /// The manifest of each partition, or `None` if the partition is empty.
    pub(crate) partitions: Vec<Option<FileRef>>,
}

/// The snapshot from which a backup was read.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SnapshotSummary {
    /// A time shortly after the instant of the snapshot, by the cluster's clock.
    pub instant: WallTime,
    /// The longest time for which a shard was silent, in microseconds.
    pub pause_us: u64,
    /// The names of the members that took no part.
    pub absent: Vec<String>,
}

/// The items and objects that a backup lacks, because no replica had an intact copy.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct MissingItems {
    /// Their number.
    pub count: u64,
    /// The first [`MissingItems::LISTED_MAX`] of them.
    pub listed: Vec<MissingItem>,
    /// The last backups that have them, which `prune` keeps.
    pub kept: BTreeSet<BackupId>,
}

impl MissingItems {
    /// The maximum number of items that a manifest names.
    pub const LISTED_MAX: usize = 1_000;

    /// Returns whether the backup lacks nothing.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.count == 0
    }
}

/// An item, an object or a DynamoDB table that a backup lacks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingItem {
    /// Its table or bucket, such as `bucket photos`.
    pub collection: String,
    /// Its key, escaped for printing.
    pub name: String,
    /// The cause of the failure.
    pub reason: String,
    /// The last backup that has it, if any does.
    pub last_backup: Option<BackupId>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct TableSummary {
    /// `None` if the table was never configured.
    settings: Option<SavedSettings>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    quorum: Option<Strictness>,
    pub(crate) counts: ItemCounts,
}

/// The settings of a table except its quorum, which is a separate field of the manifest.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct SavedSettings {
    conflicts: ConflictPolicy,
    ttl_ms: Option<u64>,
    versions: Option<u16>,
}

impl TableSummary {
    pub(crate) fn settings(&self) -> Option<TableSettings> {
        let SavedSettings { conflicts, ttl_ms, versions } = self.settings?;
        Some(TableSettings { conflicts, ttl_ms, versions, quorum: self.quorum })
    }

    pub(crate) const fn set_settings(&mut self, settings: TableSettings) {
        let TableSettings { conflicts, ttl_ms, versions, quorum } = settings;
        self.settings = Some(SavedSettings { conflicts, ttl_ms, versions });
        self.quorum = quorum;
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct BucketSummary {
    pub(crate) created: WallTime,
    #[serde(default)]
    pub(crate) versioning: Versioning,
    /// `None` if the bucket has the default configuration.
    pub(crate) config: Option<BucketConfig>,
    pub(crate) counts: ItemCounts,
}

/// The number and size of a group of items or objects.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ItemCounts {
    /// The number of objects, or of items that have a value. Each version and marker counts as an object.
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
    /// Returns the lowest format that has all of the content. The previous release refuses a whole repository for one
    /// newer manifest, and must be able to use it as long as the cluster can be rolled back.
    pub(crate) fn lowest_format(&self) -> u64 {
        let configs = self.buckets.values().filter_map(|bucket| bucket.config.as_ref()).map(BucketConfig::format_level);
        let mut levels = configs.chain(self.access.as_ref().map(AccessSnapshot::format_level));
        if levels.any(|level| level > FormatLevel::OLDEST) { MANIFEST_FORMAT } else { OLDEST_LEVEL_FORMAT }
    }

    /// Returns a time from which on no write is in the backup: the instant of a snapshot, or else the backup's end.
    #[must_use]
    pub fn recovery_point(&self) -> WallTime {
        self.snapshot.as_ref().map_or(self.finished, |snapshot| snapshot.instant)
    }

    /// Returns the properties that the cluster's status shows.
    #[must_use]
    pub const fn quality(&self) -> BackupQuality {
        BackupQuality {
            is_snapshot: self.snapshot.is_some(),
            is_incomplete: !self.missing.is_empty(),
            is_corrupt: false,
        }
    }

    /// Checks that the backup lists only the tables of applications, and each DynamoDB table once.
    pub(crate) fn require_supported(&self) -> Result<()> {
        if !self.dynamodb_tables.is_consistent() {
            return Err(invalid_manifest(self.id).into());
        }
        match self.tables.keys().find(|name| TableOwner::of(name.as_bytes()) != TableOwner::Application) {
            Some(table) => Err(BackupError::UnsupportedTable { backup: self.id, table: table.clone() }),
            None => Ok(()),
        }
    }

    /// Adds an entry to the counts of its table or bucket.
    pub(crate) fn count(&mut self, entry: &IndexEntry) {
        let table = entry.address.table().as_str();
        if let Some(summary) = self.tables.get_mut(table) {
            summary.counts += entry.counts();
        } else if let Some(summary) = self.dynamodb_tables.0.get_mut(table) {
            summary.counts += entry.counts();
        } else if let Some((bucket, _)) = object_at(&entry.address) {
            if self.buckets.len() < LISTED_BUCKETS_MAX || self.buckets.contains_key(bucket.as_str()) {
                self.bucket(&bucket).counts += entry.counts();
            } else {
                *self.unlisted.get_or_insert_default() += entry.counts();
            }
        } else if self.tables.len() < LISTED_TABLES_MAX {
            self.tables.insert(table.to_owned(), TableSummary { counts: entry.counts(), ..TableSummary::default() });
        } else {
            *self.unlisted.get_or_insert_default() += entry.counts();
        }
    }

    fn bucket(&mut self, name: &BucketName) -> &mut BucketSummary {
        let unknown = BucketSummary { created: self.started, ..BucketSummary::default() };
        self.buckets.entry(name.to_string()).or_insert(unknown)
    }

    /// Adds buckets with their creation times and configurations, as far as they fit. Configured buckets come first,
    /// the smallest configuration first. Returns the buckets that are saved only with their objects.
    pub(crate) fn add_buckets(&mut self, buckets: Vec<(BucketName, BucketSummary)>) -> Vec<BucketName> {
        let size = |config| serde_json::to_vec(config).expect("a bucket configuration is serializable").len();
        let sizes: Vec<_> = buckets.iter().map(|(_, summary)| summary.config.as_ref().map(size)).collect();
        let mut buckets: Vec<_> = sizes.into_iter().zip(buckets).collect();
        buckets.sort_by_key(|(size, _)| size.unwrap_or(usize::MAX));
        self.buckets.values_mut().for_each(|bucket| bucket.config = None);
        let mut room = CONFIG_BYTES_MAX;
        let mut omitted = Vec::new();
        for (size, (name, summary)) in buckets {
            let has_slot = self.buckets.len() < LISTED_BUCKETS_MAX || self.buckets.contains_key(name.as_str());
            match room.checked_sub(size.unwrap_or_default()).filter(|_| has_slot) {
                Some(rest) => {
                    room = rest;
                    let listed = self.bucket(&name);
                    *listed = BucketSummary { counts: listed.counts, ..summary };
                }
                None => omitted.push(name),
            }
        }
        omitted
    }

    /// Lists the selected tables and buckets with their counts. If some are unlisted, this reads all indexes.
    pub(crate) async fn list_all(mut self, repository: &Repository, selection: Option<&Selection>) -> Result<Self> {
        if self.unlisted.take().is_none() {
            return Ok(self);
        }
        // A table that got its settings during the backup is listed with only a part of its items.
        self.tables.values_mut().for_each(|table| table.counts = ItemCounts::default());
        self.buckets.values_mut().for_each(|bucket| bucket.counts = ItemCounts::default());
        // The plan of the restore reads the same files, and reports their defects.
        let mut defects = Defects::default();
        for (partition, file) in self.partitions.clone().iter().enumerate() {
            let Some(file) = file else { continue };
            let directory = repository.partition(self.source, partition);
            for segment in defects.absorb(self.id, directory.read_manifest(file).await)?.unwrap_or_default().segments {
                let index = defects.absorb(self.id, segment.read_index(&directory).await)?;
                for (_, entry) in index.into_iter().flatten().flatten() {
                    let source = Collection::of(&entry.address);
                    if selection.is_some_and(|only| only.source != source) {
                        continue;
                    }
                    entry.require_supported(self.id)?;
                    *match &source {
                        // All DynamoDB tables are listed.
                        Collection::DynamoDb(_) => continue,
                        Collection::Table(table) if table.dynamodb_id().is_some() => continue,
                        Collection::Table(table) => {
                            &mut self.tables.entry(table.as_str().to_owned()).or_default().counts
                        }
                        Collection::Bucket(bucket) => &mut self.bucket(bucket).counts,
                    } += entry.counts();
                }
            }
        }
        Ok(self)
    }

    /// Iterates over the tables that have items or settings. All unlisted tables and buckets count as one table.
    pub fn tables(&self) -> impl Iterator<Item = ItemCounts> {
        self.tables.values().map(|table| table.counts).chain(self.unlisted)
    }

    /// Iterates over the buckets.
    pub fn buckets(&self) -> impl ExactSizeIterator<Item = ItemCounts> {
        self.buckets.values().map(|bucket| bucket.counts)
    }

    /// Iterates over the DynamoDB tables.
    pub fn dynamodb_tables(&self) -> impl Iterator<Item = ItemCounts> {
        self.dynamodb_tables.saved().map(|(_, counts)| counts)
    }

    /// Returns the sum over all entries, including those of DynamoDB tables that were deleted during the backup.
    #[must_use]
    pub fn total(&self) -> ItemCounts {
        self.tables().chain(self.buckets()).chain(self.dynamodb_tables.0.values().map(|table| table.counts)).sum()
    }

    /// Returns the number of the directory that holds the DynamoDB definitions. It follows those of the partitions.
    pub(crate) const fn definitions_directory(&self) -> usize {
        self.partitions.len()
    }

    /// Returns the manifest of a partition, unless it is empty or belongs to another source.
    pub(crate) fn partition(&self, source: u64, partition: usize) -> Option<FileRef> {
        self.partitions.get(partition).copied().flatten().filter(|_| self.source == source)
    }
}

#[cfg(test)]
mod tests {
    use quorate_model::objects::{CorsRule, PublicReadPolicy};
    use serde_json::json;

    use super::*;

    fn manifest() -> BackupManifest {
        let id = BackupId::generate(WallTime::default(), None);
        let json = json!({
            "id": id, "cluster": "", "started": 0, "finished": 0, "pending_hints": 0, "changed": 0, "deleted": 0,
            "uploaded_bytes": 0, "tables": {}, "buckets": {}, "access": null, "source": 0, "partitions": [],
        });
        serde_json::from_value(json).unwrap()
    }

    fn bucket(number: usize, config_bytes: Option<usize>) -> (BucketName, BucketSummary) {
        let rule = |bytes| CorsRule { origins: vec!["o".repeat(bytes)], ..CorsRule::default() };
        let config = config_bytes.map(|bytes| BucketConfig { cors: vec![rule(bytes)], ..BucketConfig::default() });
        let summary = BucketSummary { config, ..BucketSummary::default() };
        (BucketName::new(&format!("bucket-{number}")).unwrap(), summary)
    }

    #[test]
    fn manifest_has_the_latest_format_only_if_its_content_needs_it() {
        let mut manifest = manifest();
        manifest.add_buckets(vec![bucket(0, Some(1))]);
        for (resource, format) in [("bucket:lake", 5), ("bucket:lake/raw/*", 6)] {
            let access = json!({ "grants": [["etl", resource, "Read"]], "credentials": {}, "omitted_credentials": 0 });
            manifest.access = serde_json::from_value(access).unwrap();
            assert_eq!(manifest.lowest_format(), format);
        }
        manifest.access = None;
        let document = json!({ "Statement": { "Effect": "Deny" } }).to_string();
        let policy = Some(PublicReadPolicy { document, ..PublicReadPolicy::default() });
        manifest.buckets.get_mut("bucket-0").unwrap().config = Some(BucketConfig { policy, ..BucketConfig::default() });
        assert_eq!(manifest.lowest_format(), 6);
    }

    #[test]
    fn many_or_large_buckets_displace_no_small_configuration() {
        for (count, config_bytes) in [(LISTED_BUCKETS_MAX, None), (32, Some(CONFIG_BYTES_MAX / 32))] {
            let mut manifest = manifest();
            let buckets = (1..=count).map(|number| bucket(number, config_bytes)).chain([bucket(0, Some(1))]);
            assert_eq!(manifest.add_buckets(buckets.collect()), [bucket(count, None).0]);
            assert!(manifest.buckets["bucket-0"].config.is_some());
        }
    }
}
