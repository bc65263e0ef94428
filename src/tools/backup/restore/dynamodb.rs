//! Restores the tables of the DynamoDB API.
//!
//! Each table is created with a new ID and the status `CREATING`, in which it serves no items. It becomes active only
//! after all of its entries were written. Its definition records the backup and the table that it comes from, so that a
//! resumed restore continues this table and no other.
//!
//! Nothing in the backup is trusted: an image is written only if it is a valid item whose key is that of its entry.

use std::cell::{Cell, OnceCell};
use std::time::Duration;

use bytes::Bytes;
use quorate_client::RegisterOutcome;
use quorate_dynamodb::envelope::Envelope;
use quorate_dynamodb::indexes::IndexStatus;
use quorate_dynamodb::streams::StreamStatus;
use quorate_dynamodb::tables::{
    TableDefinition, TableStatus, abort_restore, begin_restore, finish_restore, read_definition, restore_ttl_and_stream,
};
use quorate_dynamodb::value::Image;
use quorate_dynamodb::{Error, ErrorKind};
use quorate_protocol::types::{Address, DYNAMODB_CATALOG_TABLE, TableName};
use tokio::time::{Instant, sleep};

use super::quotas::record_bytes;
use super::{Collection, DynamoDbName, ExistingPolicy, RestorePlan};
use crate::error::{BackupError, Result};
use crate::repository::PartitionDirectory;
use crate::segment::{EntryData, IndexEntry, Segment};
use crate::verify::invalid_manifest;

/// The time after which a restore checks again that its table exists. The purge of a deleted table goes on for a
/// minute, so it also finds the items that were written until the check.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The approximate size of an index entry's content, and of what it adds to the envelope of its item.
const INDEX_ENTRY_BYTES: u64 = 100;
/// The time between two reads of a table whose indexes are being rebuilt.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The restore of one table.
pub(super) struct DynamoDbRestore {
    saved: TableDefinition,
    /// The name in the cluster.
    name: DynamoDbName,
    /// The backup and the ID of the table in it.
    origin: String,
    action: TableAction,
    /// The new table, once it is being written.
    table: OnceCell<TableDefinition>,
    checked_at: Cell<Instant>,
    /// Whether a client has deleted the new table, which wins over the restore.
    is_deleted: Cell<bool>,
    expected_items: u64,
    handled_items: Cell<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TableAction {
    /// Create the table, or continue an interrupted restore of it.
    Write,
    /// The cluster has an active table of this name, which stays as it is.
    Keep,
}

impl DynamoDbRestore {
    fn is_origin_of(&self, table: &TableDefinition) -> bool {
        table.restored_from.as_ref() == Some(&self.origin)
    }

    pub(super) fn collection(&self) -> Collection {
        Collection::DynamoDb(self.name.clone())
    }

    /// Estimates the bytes that an entry adds to the usage of its table.
    pub(super) fn usage_of(&self, entry: &IndexEntry, data: EntryData) -> u64 {
        let Some(image) = saved_image(data).filter(|_| self.action == TableAction::Write) else { return 0 };
        let key_bytes = entry.address.key().len() + entry.address.sort().len();
        let record = record_bytes(self.saved.storage()) + key_bytes as u64;
        let index_keys = self.saved.indexes.iter().filter_map(|index| index.key_bytes(&image));
        record + image.size() as u64 + index_keys.map(|key| record + INDEX_ENTRY_BYTES + key as u64).sum::<u64>()
    }

    /// Describes what the restored table lacks, compared with the saved one.
    fn differences(&self) -> impl Iterator<Item = String> {
        let Self { saved, name, .. } = self;
        let differences = [
            (!saved.indexes.is_empty()).then_some(
                "is rebuilding its indexes; they can be read once DescribeTable shows them and the table as ACTIVE",
            ),
            saved
                .ttl_attribute
                .as_ref()
                .map(|_| "has no TTL, unlike the saved table; --exact-bucket-config enables it"),
            saved.open_stream().map(|_| "has no stream, unlike the saved table; --exact-bucket-config enables one"),
        ];
        differences.into_iter().flatten().map(move |difference| format!("DynamoDB table {name} {difference}"))
    }

    /// Returns the address and the value that an entry gets in `table`, or `None` if the entry is invalid.
    fn convert(table: &TableDefinition, entry: &IndexEntry, data: EntryData) -> Option<(Address, Bytes)> {
        let image = saved_image(data)?;
        let address = table.key_schema.encode_item_key(&image).ok()?.address(table.storage());
        let is_valid =
            entry.values == 1 && address.key() == entry.address.key() && address.sort() == entry.address.sort();
        is_valid.then(|| (address, Envelope::of_image(table.version, image).encode()))
    }
}

impl RestorePlan<'_> {
    /// Returns the name that the saved table `name` gets in the cluster, if it is selected.
    fn dynamodb_target<'a>(&'a self, name: &'a DynamoDbName) -> Option<&'a DynamoDbName> {
        match self.options.selection.as_ref().map(|only| (&only.source, &only.target)) {
            None => Some(name),
            Some((Collection::DynamoDb(source), Collection::DynamoDb(target))) if source == name => Some(target),
            Some(_) => None,
        }
    }

    /// Decides what happens to each selected table. One whose definition is in an unusable file is not restored.
    pub(super) async fn check_dynamodb(&mut self) -> Result<()> {
        let directory = self.repository.partition(self.manifest.source, self.manifest.definitions_directory());
        let mut definitions = Vec::new();
        for (file, tables) in self.manifest.dynamodb_tables.files() {
            if tables.names().any(|name| self.dynamodb_target(name).is_some()) {
                definitions.extend(self.absorb(tables.read(&directory, &file).await)?.unwrap_or_default());
            }
        }
        for (saved, counts) in definitions {
            let Some(name) = self.dynamodb_target(&saved.name) else { continue };
            if self.dynamodb.is_empty() {
                self.check_dynamodb_access().await?;
            }
            let mut restore = DynamoDbRestore {
                saved: saved.clone(),
                name: name.clone(),
                origin: format!("{}/{}", self.manifest.id, saved.id),
                action: TableAction::Write,
                table: OnceCell::new(),
                checked_at: Cell::new(Instant::now()),
                is_deleted: Cell::new(false),
                expected_items: counts.items,
                handled_items: Cell::new(0),
            };
            if let Some(current) = self.cluster.retry(async || self.read_definition(name).await).await? {
                restore.action = self.action_for_existing(&restore, &current)?;
            }
            self.dynamodb.insert(saved.storage().clone(), restore);
        }
        Ok(())
    }

    /// Checks that the client may write DynamoDB tables.
    async fn check_dynamodb_access(&self) -> Result<()> {
        let tables = self.cluster.client.tables();
        let catalog = TableName::new(DYNAMODB_CATALOG_TABLE.into()).expect("the catalog has a valid name");
        self.cluster.retry(async || Ok(tables.check_admin(&catalog).await?)).await
    }

    fn action_for_existing(&self, restore: &DynamoDbRestore, current: &TableDefinition) -> Result<TableAction> {
        let name = &restore.name;
        let may_resume = matches!(self.options.existing, ExistingPolicy::Skip | ExistingPolicy::ReplaceDifferent);
        let is_own = restore.is_origin_of(current);
        let may_keep = self.options.existing == ExistingPolicy::Skip
            && self.options.selection.is_none()
            && !self.options.delete_others;
        let reason = match (current.status, is_own) {
            (TableStatus::Restoring, true) if may_resume => return Ok(TableAction::Write),
            (TableStatus::Active, _) if may_keep || is_own && may_resume => {
                let state = if is_own { "was already restored" } else { "already exists" };
                self.cluster.progress.warn(format!("DynamoDB table {name} {state}, and stays as it is"));
                return Ok(TableAction::Keep);
            }
            (TableStatus::Restoring, true) => "is being restored; continue with --resume, or delete it",
            (TableStatus::Restoring, false) => "is being restored from another backup or table",
            (TableStatus::Active, _) => "already exists; delete it, or use --dynamodb-table with --as",
        };
        Err(BackupError::Refused(format!("nothing was changed, because DynamoDB table {name} {reason}")))
    }

    async fn read_definition(&self, name: &DynamoDbName) -> Result<Option<TableDefinition>> {
        Ok(read_definition(&self.cluster.client.model_store(), name).await?)
    }

    /// Creates the tables, or finds those of an interrupted restore.
    pub(super) async fn begin_dynamodb(&self) -> Result<()> {
        for restore in self.dynamodb.values().filter(|restore| restore.action == TableAction::Write) {
            let DynamoDbRestore { saved, name, origin, .. } = restore;
            let begin = async || match self.read_definition(name).await? {
                Some(table) if restore.is_origin_of(&table) && table.status == TableStatus::Restoring => Ok(table),
                _ => begin_restore(&self.cluster.client.model_store(), saved, name, origin).await.map_err(repeatable),
            };
            let table = self.cluster.retry(begin).await?;
            restore.table.set(table).expect("a plan is executed once");
        }
        Ok(())
    }

    /// Writes one item, unless the table already has it.
    pub(super) async fn write_dynamodb_item(
        &self,
        restore: &DynamoDbRestore,
        directory: &PartitionDirectory<'_>,
        segment: &Segment,
        entry: &IndexEntry,
        data: EntryData,
    ) -> Result<()> {
        let mut is_written = false;
        if let Some(table) = restore.table.get()
            && !restore.is_deleted.get()
        {
            let converted = DynamoDbRestore::convert(table, entry, data);
            let (address, value) = converted.ok_or_else(|| directory.corrupt(&segment.data))?;
            self.cluster.throttle(entry.inline_bytes()).await;
            let client = self.cluster.client;
            // Another run of this restore may activate the table, and this one must then lose to the applications.
            let write = async || {
                self.check_restoring(restore, table).await?;
                if restore.is_deleted.get() {
                    return Ok(false);
                }
                let put = || client.put(address.clone(), value.clone()).no_expiry().allow_model_table();
                Ok(matches!(self.run.create_register(client, &address, put).await?, RegisterOutcome::Written))
            };
            is_written = self.cluster.retry(write).await?;
        }
        let counts = entry.counts();
        self.cluster.progress.advance(counts.bytes);
        restore.handled_items.update(|items| items + counts.items);
        let stats = &mut *self.stats.borrow_mut();
        *match restore.action {
            TableAction::Write if is_written => &mut stats.restored,
            TableAction::Write if !restore.is_deleted.get() => &mut stats.unchanged,
            TableAction::Write | TableAction::Keep => &mut stats.skipped,
        } += counts.items;
        Ok(())
    }

    /// Notes a delete of the table, and fails if another command has finished it. Reads the catalog once per
    /// [`CHECK_INTERVAL`].
    async fn check_restoring(&self, restore: &DynamoDbRestore, table: &TableDefinition) -> Result<()> {
        if restore.checked_at.get().elapsed() < CHECK_INTERVAL {
            return Ok(());
        }
        let started = Instant::now();
        match self.read_definition(&table.name).await?.filter(|current| current.id == table.id) {
            Some(current) if current.status == TableStatus::Restoring => restore.checked_at.set(started),
            current => {
                // If this process was paused, it may have written items after the purge. This schedules another.
                abort_restore(&self.cluster.client.model_store(), table).await.map_err(repeatable)?;
                if current.is_some() {
                    return Err(BackupError::Refused(format!(
                        "DynamoDB table {} was finished by another restore",
                        table.name
                    )));
                }
                restore.is_deleted.set(true);
            }
        }
        Ok(())
    }

    /// Activates the complete tables. With `partial`, it also activates those whose files are not all intact.
    pub(super) async fn finish_dynamodb(&self) -> Result<()> {
        let is_complete = |restore: &DynamoDbRestore| restore.handled_items.get() == restore.expected_items;
        if self.is_intact() && !self.dynamodb.values().all(is_complete) {
            self.defects.borrow_mut().insert(self.manifest.id, invalid_manifest(self.manifest.id));
        }
        let store = self.cluster.client.model_store();
        for restore in self.dynamodb.values() {
            let is_usable = is_complete(restore) || self.options.partial;
            // This also covers a table that an earlier run has finished.
            if is_usable && self.options.exact_bucket_config {
                let DynamoDbRestore { saved, name, origin, .. } = restore;
                let enable = async || restore_ttl_and_stream(&store, saved, name, origin).await.map_err(repeatable);
                self.cluster.retry(enable).await?;
            }
            let Some(table) = restore.table.get() else { continue };
            if is_usable {
                match self.cluster.retry(async || finish_restore(&store, table).await.map_err(repeatable)).await {
                    Ok(()) if self.options.exact_bucket_config => {}
                    Ok(()) => restore.differences().for_each(|warning| self.cluster.progress.warn(warning)),
                    Err(BackupError::DynamoDb(error)) if error.kind == ErrorKind::ResourceNotFound => {
                        let name = &table.name;
                        self.cluster
                            .progress
                            .warn(format!("DynamoDB table {name} is not restored, because it was just deleted"));
                    }
                    Err(error) => return Err(error),
                }
            } else {
                self.cluster.progress.warn(format!(
                    "DynamoDB table {} lacks items and stays CREATING; delete it, or pass --resume --partial to use it",
                    table.name
                ));
            }
        }
        Ok(())
    }

    /// Waits until the indexes and the streams of the restored tables can be used. The nodes do that work.
    pub(super) async fn await_dynamodb(&self) -> Result<()> {
        let started = Instant::now();
        for restore in self.dynamodb.values() {
            let name = &restore.name;
            let is_pending = |table: TableDefinition| {
                let is_building = table.indexes.iter().any(|index| index.status == IndexStatus::Creating)
                    || table.open_stream().is_some_and(|stream| stream.status == StreamStatus::Enabling);
                is_building && restore.is_origin_of(&table) && table.status == TableStatus::Active
            };
            while self.cluster.retry(async || self.read_definition(name).await).await?.is_some_and(is_pending) {
                if started.elapsed() > CHECK_INTERVAL {
                    self.cluster.progress.warn(format!(
                        "waiting for the indexes of DynamoDB table {name}; all data is restored, and the nodes finish \
                         them even if you interrupt this command"
                    ));
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }
}

fn saved_image(data: EntryData) -> Option<Image> {
    let EntryData::Register { value: Some(value), .. } = data else { return None };
    Envelope::decode(&value.bytes).ok()?.into_image()
}

/// Converts the error of a catalog change that is safe to repeat, so that an unknown outcome is retried.
fn repeatable(error: Error) -> BackupError {
    match error.kind {
        ErrorKind::InternalServerError => Error { kind: ErrorKind::ServiceUnavailable, ..error }.into(),
        _ => error.into(),
    }
}
