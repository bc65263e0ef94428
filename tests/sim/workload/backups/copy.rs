//! The reading of one snapshot, with the production reader and in the order of a real backup.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use quorate_dynamodb::CommittedTransactions;
use quorate_dynamodb::tables::list_definitions;
use quorate_model::item_store::{ItemStore as _, ScanStore as _};
use quorate_model::objects::{ObjectError, ObjectStore, object_at};
use quorate_model::snapshot::{PinnedItem, SnapshotReader};
use quorate_protocol::replica::ItemKey;
use quorate_protocol::types::{Address, PartitionId, TableName};
use quorate_protocol::wire::{ScanRequest, ScannedItem};

use crate::bugs::SimBug;
use crate::workload::item_store::{RequestFailed, SimItemStore};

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
        let objects = ObjectStore::new(self.store.clone());
        for (bucket, name) in backup.items.keys().filter_map(object_at) {
            let read = async { objects.open(&bucket, &name).await?.read(0..u64::MAX).try_collect::<Vec<_>>().await };
            match read.await {
                Ok(_) => backup.objects += 1,
                Err(ObjectError::Store(error)) => return Err(format!("object {name}: {error}")),
                // Another quorum has found another outcome of an undecided write.
                Err(ObjectError::NoSuchObject(..) | ObjectError::NoSuchBucket(_)) => {}
                Err(error) => backup.broken_object = Some(format!("object {name} cannot be read: {error}")),
            }
        }
        Ok(backup)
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
            let after = items.last().map(|item| item.key.clone()).unwrap_or_default();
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
