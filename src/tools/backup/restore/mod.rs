//! Restores a backup with ordinary writes.
//!
//! [`RestorePlan::new`] examines the backup and the cluster without changing anything. [`RestorePlan::execute`] then
//! writes the settings, the items and objects, and then the grants, so that applications get access to complete data.
//!
//! Unless it replaces, a restore loses to the writes and deletes that applications make meanwhile ([`RestoreRun`]).
//!
//! The entries of versioned objects are restored in several passes, which `object` explains.
//!
//! A restore keeps no state. To resume, it compares each entry with what the cluster has. A saved position would be
//! faster, but it would be wrong if the cluster had lost data in the meantime.

use std::cell::RefCell;
use std::collections::BTreeMap;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::{RestoreRun, ScanEntry};
use quorate_model::objects::{BucketConfig, ObjectError, Versioning};
use quorate_protocol::access::AccessPolicy;
use quorate_protocol::ring::TableSettings;
use quorate_protocol::settings::SettingValues;
use quorate_protocol::types::{Address, TableName, WallTime};
use serde::Serialize;
use tokio::sync::Mutex;

use crate::PARTITION_CONCURRENCY;
use crate::cluster::{Cluster, REQUEST_CONCURRENCY};
use crate::error::{BackupError, Defects, Result};
use crate::manifest::{BackupManifest, ItemCounts, MissingItem};
use crate::memory::RecordSizes;
use crate::repository::{PartitionDirectory, Repository};
use crate::segment::{IndexEntry, Segment};

mod bucket_config;
mod delete;
mod dynamodb;
mod object;
mod plan;
mod quotas;
mod selection;
mod settings;
mod write;

use dynamodb::DynamoDbRestore;
use object::RestorePass;
pub use quotas::TightQuota;
pub use selection::{Collection, DynamoDbName, Selection};
use settings::SettingsPlan;
use write::EntryWriter;

/// The treatment of items and objects that the cluster already has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExistingPolicy {
    /// Restore only into tables and buckets that are empty.
    Refuse,
    /// Keep what the cluster has, and complete the items that an interrupted restore has begun.
    Skip,
    /// Replace what the cluster has.
    Replace,
    /// Like `Replace`, but assume that an object is intact if all of its properties match the backup.
    ReplaceDifferent,
}

impl ExistingPolicy {
    /// Returns whether existing data is overwritten.
    #[must_use]
    pub const fn replaces(self) -> bool {
        matches!(self, Self::Replace | Self::ReplaceDifferent)
    }
}

/// The scope of a restore.
#[derive(Debug, Clone)]
pub struct RestoreOptions {
    /// One table or bucket, or `None` for everything, including grants and credentials.
    pub selection: Option<Selection>,
    /// The treatment of existing data.
    pub existing: ExistingPolicy,
    /// Whether to delete the items and objects of the restored tables and buckets that the backup does not have.
    pub delete_others: bool,
    /// Whether to restore the intact part of a backup that is known to be incomplete.
    pub partial: bool,
    /// Whether to restore the configuration that can publish or delete data, or weaken a guarantee: that of buckets,
    /// the TTL and the streams of DynamoDB tables, and all cluster settings.
    pub exact_bucket_config: bool,
}

/// The plan for one table or bucket of the cluster.
#[derive(Debug, Default)]
pub struct RestoreTarget {
    /// The selected content of the backup.
    pub counts: ItemCounts,
    /// The number of selected items or objects that the cluster has.
    pub existing: u64,
    /// The settings that the table gets, unless it keeps its own.
    pub new_settings: Option<TableSettings>,
    /// The settings that the table had at the time of the plan.
    old_settings: Option<TableSettings>,
    /// The configuration that the bucket gets, unless it keeps its own.
    pub new_config: Option<BucketConfig>,
    /// Whether the restore enables the versioning of the bucket.
    pub enables_versioning: bool,
    /// Whether the bucket is versioned in the backup.
    saved_versioning: Versioning,
    /// Whether the bucket is versioned while its objects are restored.
    versioning: Versioning,
    /// The creation time of a bucket.
    created: WallTime,
    /// Whether the cluster has any record, including tombstones. If not, writes need no causal context.
    has_records: bool,
}

/// The number of items and objects by the outcome of their restore.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct RestoreStats {
    /// Those that were written.
    pub restored: u64,
    /// Those that the cluster already had in the same state.
    pub unchanged: u64,
    /// Those that the cluster had in another state, which was kept.
    pub skipped: u64,
    /// Those whose values had all expired.
    pub expired: u64,
    /// Those that were deleted because the backup does not have them.
    pub deleted: u64,
    /// The skipped ones that were written or deleted between the start of the restore and its write.
    pub concurrent: u64,
    /// The number of locks that were neither replaced nor deleted, because they may be held.
    pub locks: u64,
    /// The number of write times that were in the future, and were replaced by the current time.
    pub adjusted_times: u64,
}

/// A restore that has been checked against the backup and the cluster.
pub struct RestorePlan<'a> {
    cluster: &'a Cluster<'a>,
    repository: &'a Repository,
    manifest: BackupManifest,
    options: RestoreOptions,
    run: RestoreRun,
    targets: BTreeMap<Collection, RestoreTarget>,
    /// The selected DynamoDB tables, by the names of their internal tables in the backup.
    dynamodb: BTreeMap<TableName, DynamoDbRestore>,
    access_additions: AccessPolicy,
    settings: SettingsPlan,
    tight_quotas: Vec<TightQuota>,
    /// The sizes of the selected records that the cluster had at the time of the plan.
    existing_sizes: RefCell<RecordSizes>,
    missing: Vec<MissingItem>,
    defects: RefCell<Defects>,
    stats: RefCell<RestoreStats>,
    /// Whether the restore has added a marker in place of a current version. Entries add them one at a time.
    has_substitute_markers: Mutex<bool>,
}

impl RestorePlan<'_> {
    /// Returns the tables and buckets that the restore writes to. It touches no others.
    pub const fn targets(&self) -> &BTreeMap<Collection, RestoreTarget> {
        &self.targets
    }

    /// Returns the backup that is restored.
    pub const fn backup(&self) -> &BackupManifest {
        &self.manifest
    }

    /// Returns the items that the backup lists as missing from the selected tables and buckets.
    pub fn missing(&self) -> &[MissingItem] {
        &self.missing
    }

    /// Returns the grants and credentials that the restore adds.
    pub const fn access_additions(&self) -> &AccessPolicy {
        &self.access_additions
    }

    /// Returns the cluster settings that the restore stores, with their final values.
    pub fn new_cluster_settings(&self) -> SettingValues {
        self.settings.before_data.clone().into_iter().chain(self.settings.after_data.clone()).collect()
    }

    /// Returns the storage quotas that the restored data would exceed, or nearly so.
    pub fn tight_quotas(&self) -> &[TightQuota] {
        &self.tight_quotas
    }

    /// Restores everything that is intact. The restore is complete only if the returned report is empty.
    ///
    /// # Errors
    /// After an error, part of the data may have been written. Any [`ExistingPolicy`] but `Refuse` resumes it.
    pub async fn execute(self) -> Result<(RestoreStats, Defects)> {
        let expected: ItemCounts = self.targets.values().map(|target| target.counts).sum();
        self.cluster.progress.set_total(expected.bytes);
        self.restore_settings(&self.settings.before_data).await?;
        for (collection, target) in &self.targets {
            self.cluster.retry(async || self.prepare(collection, target).await).await?;
        }
        self.restore_tls_statements().await?;
        self.begin_dynamodb().await?;
        self.restore_entries(RestorePass::Current).await?;
        self.finish_dynamodb().await?;
        if self.targets.values().any(|target| target.saved_versioning == Versioning::Enabled) {
            self.restore_entries(RestorePass::Noncurrent).await?;
        }
        if *self.has_substitute_markers.lock().await {
            self.restore_entries(RestorePass::Markers).await?;
        }
        let RestoreStats { restored, unchanged, skipped, expired, .. } = *self.stats.borrow();
        let handled = restored + unchanged + skipped + expired;
        assert!(handled == expected.items || !self.is_intact(), "handled {handled} of {} entries", expected.items);
        if self.options.delete_others {
            self.delete_others(expected.items).await?;
        }
        self.restore_bucket_configs().await?;
        self.restore_settings(&self.settings.after_data).await?;
        self.restore_access().await?;
        if self.options.exact_bucket_config {
            self.await_dynamodb().await?;
        }
        Ok((self.stats.into_inner(), self.defects.into_inner()))
    }

    /// Checks that the decisions about table settings still hold. Planning and confirming can take any time.
    ///
    /// # Errors
    /// Fails if a table has got other settings, or data that new settings would affect. Nothing was changed.
    pub async fn revalidate(&self) -> Result<()> {
        let tables = self.cluster.retry(async || Ok(self.cluster.client.tables().all().await?)).await?;
        let refuse = |collection: &Collection, change: &str| {
            Err(BackupError::Refused(format!(
                "{collection} has got {change} since the plan was made; nothing was changed; repeat the command"
            )))
        };
        for (collection, target) in &self.targets {
            if let Collection::Table(table) = collection
                && tables.entry(table.as_str()).and_then(|entry| entry.settings) != target.old_settings
            {
                return refuse(collection, "other settings");
            }
        }
        let must_be_empty = |target: &RestoreTarget| {
            let is_changed = target.new_settings.is_some_and(|new| new != target.old_settings.unwrap_or_default());
            is_changed && !self.options.existing.replaces()
        };
        if !self.targets.values().any(must_be_empty) {
            return Ok(());
        }
        self.for_each_existing(async |entry| {
            let collection = Collection::of(&entry.address);
            match self.targets.get(&collection).is_some_and(must_be_empty) && self.cluster.exists(&entry).await? {
                true => refuse(&collection, "data"),
                false => Ok(()),
            }
        })
        .await
    }

    /// Creates a bucket, or applies the settings of a table.
    async fn prepare(&self, collection: &Collection, target: &RestoreTarget) -> Result<()> {
        let client = self.cluster.client;
        match collection {
            Collection::Bucket(bucket) => {
                if self.options.existing.replaces() || !self.was_deleted(&bucket.record_address()).await? {
                    client.objects().restore_bucket(bucket, target.created).await?;
                    if target.enables_versioning {
                        match client.objects().enable_versioning(bucket).await {
                            Err(ObjectError::NoSuchBucket(_)) if !self.options.existing.replaces() => {}
                            enabled => enabled?,
                        }
                    }
                } else {
                    self.cluster.progress.warn(format!("{collection} is not restored, because it was just deleted"));
                }
            }
            Collection::Table(table) if target.new_settings.is_some() => {
                let current = client.tables().all().await?;
                let entry = current.entry(table.as_str());
                let is_changed =
                    ![target.old_settings, target.new_settings].contains(&entry.and_then(|entry| entry.settings));
                if is_changed && !self.options.existing.replaces() {
                    self.cluster.progress.warn(format!("{collection} keeps the settings that it got after the plan"));
                    return Ok(());
                }
                let changed = client.tables().change(table, entry, target.new_settings).await?;
                if !changed.lagging.is_empty() {
                    let members = changed.lagging.join(", ");
                    self.cluster.progress.warn(format!("the settings of {collection} have not yet reached {members}"));
                }
            }
            Collection::Table(_) | Collection::DynamoDb(_) => {}
        }
        Ok(())
    }

    /// Returns whether a client has deleted a bucket's record or configuration during the restore.
    async fn was_deleted(&self, address: &Address) -> Result<bool> {
        let client = self.cluster.client;
        let Some(revision) = client.objects().recent_delete(address, self.run.deletes()).await? else {
            return Ok(false);
        };
        Ok(!client.is_purged(revision).await?)
    }

    async fn restore_entries(&self, pass: RestorePass) -> Result<()> {
        self.for_each_segment(async |directory, segment| self.restore_segment(directory, segment, pass).await).await
    }

    async fn restore_segment(
        &self,
        directory: &PartitionDirectory<'_>,
        segment: &Segment,
        pass: RestorePass,
    ) -> Result<()> {
        let _memory = self.cluster.copied_items.reserve(segment.bytes).await;
        let index = segment.read_index(directory).await?;
        if index.clone().flatten().all(|(_, entry)| !pass.includes(entry.role) || !self.is_selected(&entry)) {
            return Ok(());
        }
        let entries = index.zip(segment.read_data(directory).await?).map(|(entry, data)| Ok((entry?.1, data?.1)));
        let restore = async |(entry, data): (IndexEntry, _)| {
            if !pass.includes(entry.role) {
                return Ok(());
            }
            if let Some(restore) = self.dynamodb.get(entry.address.table()) {
                let write = Box::pin(self.write_dynamodb_item(restore, directory, segment, &entry, data));
                return self.absorb(write.await).map(drop);
            }
            let Some((address, target)) = self.destination(&entry) else { return Ok(()) };
            let writer = EntryWriter { plan: self, directory, target, address: &address, entry: &entry };
            let written = match pass {
                RestorePass::Current | RestorePass::Noncurrent => writer.write(data).await,
                RestorePass::Markers => Box::pin(writer.rewrite_marker(data)).await,
            };
            self.absorb(written.map_err(|error| error.for_item(&address))).map(drop)
        };
        stream::iter(entries).try_for_each_concurrent(REQUEST_CONCURRENCY, restore).await
    }

    async fn restore_access(&self) -> Result<()> {
        let Some(access) = self.manifest.access.as_ref().filter(|_| !self.access_additions.is_empty()) else {
            return Ok(());
        };
        let apply = async || {
            let mut session = self.cluster.client.policy_session().await?;
            let change = access.additions(session.policy(), session.now());
            if !change.is_empty() {
                session.apply(&change).await?;
            }
            Ok(())
        };
        self.cluster.retry(apply).await
    }

    fn is_selected(&self, entry: &IndexEntry) -> bool {
        self.dynamodb.contains_key(entry.address.table()) || self.destination(entry).is_some()
    }

    /// Returns the address to which an entry is restored, or `None` if it is not selected or is a DynamoDB item.
    fn destination(&self, IndexEntry { address, .. }: &IndexEntry) -> Option<(Address, &RestoreTarget)> {
        let source = Collection::of(address);
        match &self.options.selection {
            None => Some((address.clone(), self.targets.get(&source)?)),
            Some(only) if only.source == source && only.matches_key(address) => {
                Some((only.target.relocate(address)?, self.targets.get(&only.target)?))
            }
            Some(_) => None,
        }
    }

    fn is_intact(&self) -> bool {
        self.defects.borrow().is_empty()
    }

    fn absorb<T>(&self, result: Result<T>) -> Result<Option<T>> {
        self.defects.borrow_mut().absorb(self.manifest.id, result)
    }

    /// Visits the partitions of the backup concurrently, each with the segments that may have selected entries.
    async fn for_each_partition(
        &self,
        visit: impl AsyncFn(&PartitionDirectory<'_>, &[Segment]) -> Result<()>,
    ) -> Result<()> {
        let files = self.manifest.partitions.iter().enumerate().filter_map(|(at, file)| Some(Ok((at, (*file)?))));
        let selection = self.options.selection.as_ref();
        let only = selection.and_then(|only| only.source.table().or_else(|| self.dynamodb.keys().next().cloned()));
        let may_be_selected = |Segment { tables: [first, last], .. }: &Segment| {
            only.as_ref().is_none_or(|table| (first..=last).contains(&table.as_bytes()))
        };
        let visit = async |(partition, file)| {
            let directory = self.repository.partition(self.manifest.source, partition);
            let mut segments = self.absorb(directory.read_manifest(&file).await)?.unwrap_or_default().segments;
            segments.retain(may_be_selected);
            if segments.is_empty() { Ok(()) } else { visit(&directory, &segments).await }
        };
        stream::iter(files).try_for_each_concurrent(PARTITION_CONCURRENCY, visit).await
    }

    /// Visits the segments that may have selected entries. An unusable file is recorded and ends only its segment.
    async fn for_each_segment(
        &self,
        visit: impl AsyncFn(&PartitionDirectory<'_>, &Segment) -> Result<()>,
    ) -> Result<()> {
        self.for_each_partition(async |directory, segments| {
            for segment in segments {
                self.absorb(visit(directory, segment).await)?;
            }
            Ok(())
        })
        .await
    }

    /// Scans the cluster, and visits the selected records of the targets concurrently.
    async fn for_each_existing(&self, visit: impl AsyncFn(ScanEntry) -> Result<()>) -> Result<()> {
        let client = self.cluster.client;
        let selection = self.options.selection.as_ref();
        let table = match selection.map(|only| only.target.table()) {
            // A DynamoDB table is always new.
            Some(None) => return Ok(()),
            table => table.flatten(),
        };
        let only = selection.and_then(Selection::target_key).map(|key| client.scan_order().partition(&key));
        let is_selected = |address: &Address| {
            self.targets.contains_key(&Collection::of(address))
                && selection.is_none_or(|selection| selection.matches_key(address))
        };
        let scan = |partition| {
            let entries = stream::try_unfold(client.scan_partition(partition, table.as_ref()), async |mut scan| {
                Ok::<_, BackupError>(self.cluster.next_entry(&mut scan).await?.map(|entry| (entry, scan)))
            });
            let entries = entries.try_filter(|entry| std::future::ready(is_selected(&entry.address)));
            entries.try_for_each_concurrent(REQUEST_CONCURRENCY, |entry| visit(entry))
        };
        let partitions = self.cluster.partitions().filter(|partition| only.is_none_or(|only| only == *partition));
        stream::iter(partitions).map(Ok).try_for_each_concurrent(PARTITION_CONCURRENCY, scan).await
    }
}
