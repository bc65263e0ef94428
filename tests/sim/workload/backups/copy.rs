//! The reading of one snapshot, with the production reader and in the order of a real backup.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use quorate_dynamodb::CommittedTransactions;
use quorate_dynamodb::tables::list_definitions;
use quorate_model::item_store::{ItemStore as _, ScanStore as _};
use quorate_model::objects::{ObjectError, ObjectPath, ObjectStore, object_at};
use quorate_model::snapshot::{PinnedItem, SnapshotReader};
use quorate_protocol::replica::ItemKey;
use quorate_protocol::types::{Address, PartitionId, TableName};
use quorate_protocol::version::Version;
use quorate_protocol::wire::{ScanRequest, ScannedItem};

use crate::bugs::SimBug;
use crate::checkers::versions::{SavedVersions, SeenVersion};
use crate::workload::item_store::{RequestFailed, SimItemStore};
use crate::workload::versions::read_content;

/// The items of a backup.
pub(crate) type SavedItems = BTreeMap<Address, PinnedItem>;

/// The result of a backup.
#[derive(Debug, Default)]
pub(crate) struct Backup {
    /// The items. Those of DynamoDB tables are reduced to their images, and have an empty value if they have none.
    pub(crate) items: SavedItems,
    /// The tables that store the items of DynamoDB tables.
    pub(crate) dynamodb_tables: Vec<TableName>,
    /// The number of items that were taken from the previous backup.
    pub(crate) reused_items: u64,
    /// The number of objects whose bytes were read.
    pub(crate) objects: u64,
    /// The versions of those objects, in runs with versioned buckets.
    pub(crate) versions: SavedVersions,
    /// The error of an object that lacks bytes.
    pub(crate) broken_object: Option<String>,
}

/// The state of a backup while it reads its snapshot.
pub(super) struct SnapshotCopy {
    /// A store that reads from `reader`.
    pub(super) store: SimItemStore,
    pub(super) reader: Arc<SnapshotReader>,
    pub(super) parent: Arc<SavedItems>,
    pub(super) page_keys: u16,
    /// The partition before which the backup stalls.
    pub(super) stall_before: PartitionId,
    pub(super) stall: Duration,
    pub(super) has_dynamodb: bool,
    pub(super) has_versions: bool,
    pub(super) bug: Option<SimBug>,
}

impl SnapshotCopy {
    /// Reads all items and objects. Fails with a description of the read that faults have prevented.
    pub(super) async fn run(&self) -> Result<Backup, String> {
        let mut backup = Backup::default();
        let mut committed = CommittedTransactions::default();
        if self.has_dynamodb {
            let tables = list_definitions(&self.store).await.map_err(|error| error.to_string())?;
            backup.dynamodb_tables = tables.iter().map(|table| table.storage().clone()).collect();
            if self.bug != Some(SimBug::DropAllIntents) {
                committed = CommittedTransactions::read(&self.store).await.map_err(|error| error.to_string())?;
            }
        }
        for partition in (0..).take(self.reader.snapshot().partitions.len()).map(PartitionId::new) {
            if partition == self.stall_before {
                self.store.sleep(self.stall).await;
            }
            let copied = self.copy_partition(partition, &committed, &mut backup).await;
            copied.map_err(|error| format!("{partition}: {error}"))?;
        }
        for (address, item) in &backup.items {
            let Some((path, head)) = object_at(address).zip(item.reply.versions.first()) else { continue };
            let name = path.1.clone();
            match self.read_versions(ObjectPath::new(&path.0, &path.1), head).await {
                Ok(versions) => {
                    backup.objects += 1;
                    backup.versions.insert(path, versions);
                }
                Err(ObjectError::Store(error)) => return Err(format!("object {name}: {error}")),
                Err(error) => backup.broken_object = Some(format!("object {name} cannot be read: {error}")),
            }
        }
        Ok(backup)
    }

    /// Reads the bytes of all versions of an object. Returns the versions in runs with versioned buckets.
    async fn read_versions(
        &self,
        path: ObjectPath<'_>,
        head: &Version,
    ) -> Result<Vec<SeenVersion>, ObjectError<RequestFailed>> {
        let objects = ObjectStore::new(self.store.clone());
        let mut reader = objects.versions_of(path, head)?;
        let mut versions = Vec::new();
        while let Some(version) = reader.next().await? {
            let id = version.id();
            match objects.open_found(path, version).await {
                Err(ObjectError::DeleteMarker { .. }) => versions.push(SeenVersion { id, content: None }),
                object if self.has_versions => {
                    versions.push(SeenVersion { id, content: Some(read_content(object?).await?) });
                }
                object => drop(object?.read(0..u64::MAX).try_collect::<Vec<_>>().await?),
            }
        }
        Ok(versions)
    }

    async fn copy_partition(
        &self,
        partition: PartitionId,
        committed: &CommittedTransactions,
        backup: &mut Backup,
    ) -> Result<(), RequestFailed> {
        let is_listed = |address: &Address| committed.lists(address) && self.bug != Some(SimBug::ReuseListedItems);
        let mut changed = Vec::new();
        for ScannedItem { key, hash, .. } in self.list(partition).await? {
            let (_, address) = ItemKey::parse(&key).expect("holders list valid keys");
            match self.parent.get(&address).filter(|old| hash.is_some() && old.hash == hash && !is_listed(&address)) {
                Some(old) => {
                    let mut item = old.clone();
                    item.reply.versions.retain(|version| version.is_live(self.reader.instant()));
                    backup.items.insert(address, item);
                    backup.reused_items += 1;
                }
                None => changed.push((address, hash)),
            }
        }
        let reads: Vec<_> = changed.iter().map(|(address, hash)| (address, *hash)).collect();
        let items = self.store.retry_pinned(|| self.reader.read(&self.store, &reads)).await?;
        for ((address, _), mut item) in changed.into_iter().zip(items) {
            if is_listed(&address) {
                item.hash = None;
            }
            if backup.dynamodb_tables.contains(address.table())
                && let Some(version) = item.reply.versions.first_mut()
                && !committed.keep_image(&mut version.value)
            {
                version.value = Bytes::new();
            }
            backup.items.insert(address, item);
        }
        Ok(())
    }

    /// Lists the items of a partition that may have a value.
    async fn list(&self, partition: PartitionId) -> Result<Vec<ScannedItem>, RequestFailed> {
        let mut items: Vec<ScannedItem> = Vec::new();
        loop {
            let after = items.last().map_or_default(|item| item.key.clone());
            let request =
                ScanRequest { partition, limit: self.page_keys, table: Bytes::new(), after, use_quorum: true };
            let page = self.store.scan(request).await?;
            items.extend(page.items);
            if !page.more {
                items.retain(|item| item.live);
                return Ok(items);
            }
        }
    }
}
