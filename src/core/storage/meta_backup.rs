//! The meta backup, with which a node survives a corrupt file of the `meta` column family.
//!
//! The records are loaded when the database is opened, and are then read from memory. Each write also stores all of
//! them as one row of `hints`, in the same batch. That row is thus either complete or missing. If `meta` is unreadable
//! at startup, the records come from the backup. A corrupt `meta` is rebuilt from memory, also while the node runs:
//!
//! ```text
//!   1 back up   write the backup, fsync it, and quarantine the files
//!   2 replace   drop and recreate the column family, and write all of its rows in one batch
//! ```
//!
//! After a crash in step 2, `meta` has no format record, and the next open treats it as corrupt.
//!
//! # Invariants
//!
//! An outdated backup is never read, because old epochs or revocations would be worse than none. Release 0.3 writes
//! `meta` without the backup, which the sync watermark reveals.
//!
//! # Limitations
//!
//! Without a current backup, a `meta` that is unreadable at startup stays as it is. Reads then go to RocksDB, and fail
//! for the affected records.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use bytes::Bytes;
use quorate_protocol::replica::KeyKind;
use quorate_protocol::wire::{decode_control, encode_control};
use rocksdb::{WriteBatch, WriteOptions};

use crate::cf_writer::CfWriter;
use crate::column_family::{CfName, ColumnFamily, FORMAT, FORMAT_KEY};
use crate::database::{Database, DiskFailure};
use crate::hints::refresh_config_backup;
use crate::meta::{MISSING_CF_MESSAGE, MetaChange};
use crate::rebuild::RebuildError;
use crate::salvage::quarantine;
use crate::salvage::reader::{RowLookup, SalvageReader};
use crate::salvage::stage::CopyMode;

/// The key of the backup in `hints`.
const BACKUP_KEY: &[u8] = &[0, 0xff];

type Records = BTreeMap<Vec<u8>, Vec<u8>>;

/// The records of `meta` in memory, and the state of their backup.
#[derive(Debug, Default)]
pub(crate) struct MetaCache {
    /// All records, or `None` if some are unknown.
    records: Mutex<Option<Arc<Records>>>,
    /// The `hints` column family to which this process last wrote the backup.
    backed_up_to: Mutex<Weak<ColumnFamily>>,
}

impl MetaCache {
    /// Returns all records, unless some were unreadable at startup.
    pub(crate) fn records(&self) -> Option<Arc<Records>> {
        lock(&self.records).clone()
    }
}

/// Loads the records from `meta`, or from the backup if that is necessary and safe. Writes nothing.
pub(crate) fn load(database: &Database) -> Result<(), RebuildError> {
    let meta = SalvageReader::new(database, CfName::Meta)?;
    let mut records = Records::new();
    let gaps = meta.scan(&(vec![b'a']..vec![b'z' + 1]), |name, value| {
        records.insert(name.to_vec(), value.to_vec());
        Ok(())
    })?;
    let is_readable = gaps.spans().is_empty();
    let is_formatted = meta.get(FORMAT_KEY)? != RowLookup::Absent;
    let backup = match SalvageReader::new(database, CfName::Hints)?.get(BACKUP_KEY)? {
        RowLookup::Found(row) if database.watermark().has_current_backups() => decode_control(&row, "meta backup").ok(),
        RowLookup::Found(_) | RowLookup::Absent | RowLookup::Corrupt => None,
    };
    let records = if is_readable && (is_formatted || backup.is_none()) {
        Some(records)
    } else if backup.is_some() {
        database.record_corruption(CfName::Meta, "its last rebuild was interrupted");
        tracing::warn!("read the node's metadata from its backup");
        backup
    } else {
        tracing::error!("the node's metadata is corrupt, and its backup is missing, corrupt or may be outdated");
        None
    };
    *lock(&database.meta_cache().records) = records.map(Arc::new);
    Ok(())
}

/// Writes `changes` together with the backup. The caller must exclude swaps and other commits. An error is fatal.
pub(crate) fn write(database: &Database, changes: &[MetaChange]) -> Result<(), String> {
    let cache = database.meta_cache();
    let meta = CfWriter::resolve(database, CfName::Meta).ok_or(MISSING_CF_MESSAGE)?;
    let mut records = cache.records().map(Arc::unwrap_or_clone);
    let mut batch = WriteBatch::default();
    for (name, value) in changes {
        match value {
            Some(value) => batch.put_cf(&meta.handle, name, value),
            None => batch.delete_cf(&meta.handle, name),
        }
        let Some(records) = &mut records else { continue };
        match value {
            Some(value) => records.insert(name.as_bytes().to_vec(), value.clone()),
            None => records.remove(name.as_bytes()),
        };
    }
    let hints = CfWriter::resolve(database, CfName::Hints).ok_or("the hints column family is missing")?;
    match &records {
        Some(records) => batch.put_cf(&hints.handle, BACKUP_KEY, encode_control(records)),
        None => batch.delete_cf(&hints.handle, BACKUP_KEY),
    }
    database.db().write(batch).map_err(rocksdb::Error::into_string)?;
    *lock(&cache.records) = records.map(Arc::new);
    if !changes.is_empty() {
        meta.family.mark_dirty(database.tick());
    }
    hints.family.mark_dirty(database.tick());
    *lock(&cache.backed_up_to) = Arc::downgrade(&hints.family);
    Ok(())
}

/// Writes the backup, unless this process has already written it to the current `hints` column family.
pub(crate) fn refresh(database: &Database) -> Result<(), DiskFailure> {
    let cache = database.meta_cache();
    let backed_up_to = lock(&cache.backed_up_to).clone();
    if database.family(CfName::Hints).is_some_and(|hints| !backed_up_to.ptr_eq(&Arc::downgrade(&hints))) {
        let _gate = database.swap_gate().begin_backed_up_write();
        database.commit(|| write(database, &[]))?;
    }
    Ok(())
}

/// Rebuilds `meta` if it is corrupt and all of its records are known. An error during the replacement stops the node.
pub(crate) fn rebuild_if_corrupt(database: &Database) -> Result<(), RebuildError> {
    if !database.is_corrupt(CfName::Meta) {
        return Ok(());
    }
    let _swap = database.swap_gate().begin_swap(CfName::Meta);
    let Some(records) = database.meta_cache().records() else { return Ok(()) };
    let reader = SalvageReader::new(database, CfName::Meta)?;
    // `hints` may be corrupt too, and need these.
    let (configs, _) = reader.rows(KeyKind::ReplicaConfig)?;
    quarantine::add_files(&reader, CopyMode::Discard)?;
    database.commit(|| write(database, &[]))?;
    database.sync()?;
    database.sync_watermark()?;
    replace(database, &records, &configs).map_err(|error| database.fail(format!("failed to rebuild meta: {error}")))?;
    tracing::warn!("rebuilt the corrupt column family of the node's metadata; no record was lost");
    refresh_config_backup(database)
}

fn replace(database: &Database, records: &Records, configs: &[(Bytes, Bytes)]) -> Result<(), RebuildError> {
    let family = database.replace_family(CfName::Meta, Vec::new())?;
    let handle = database.cf_handle(CfName::Meta).ok_or(RebuildError::Canceled)?;
    let mut batch = WriteBatch::default();
    batch.put_cf(&handle, FORMAT_KEY, FORMAT.to_be_bytes());
    for (name, value) in records {
        batch.put_cf(&handle, name, value);
    }
    for (key, config) in configs {
        batch.put_cf(&handle, key, config);
    }
    database.write(batch, &WriteOptions::default())?;
    family.mark_dirty(database.tick());
    database.sync()?;
    Ok(())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
