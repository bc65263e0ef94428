//! The meta backup, with which a node survives a corrupt file of the `meta` column family.
//!
//! The records are loaded when the database is opened, and are then read from memory. Each write also stores its
//! records in `hints`, in the same batch, with a list of all names that shows whether the backup is complete. If `meta`
//! is unreadable at startup, the records come from there. A corrupt `meta` is rebuilt from memory, also while the node
//! runs:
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
//! The backup is as current as `meta`, because one batch writes both. A write that cannot update it invalidates it.
//!
//! # Limitations
//!
//! Without a complete backup, a `meta` that is unreadable at startup stays as it is. Reads then go to RocksDB, and fail
//! for the affected records.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_protocol::replica::KeyKind;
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

/// The key in `hints` of the list of names, and the prefix of the records.
const BACKUP_KEY: &[u8] = &[0, 0xff];

type Records = BTreeMap<Bytes, Bytes>;

/// The records of `meta` in memory, and the state of their backup.
#[derive(Debug, Default)]
pub(crate) struct MetaCache {
    /// All records, or `None` if some are unknown.
    records: Mutex<Option<Arc<Records>>>,
    /// The `hints` column family to which this process has written all records.
    backed_up_to: Mutex<Weak<ColumnFamily>>,
}

impl MetaCache {
    /// Returns all records, unless some were unreadable at startup.
    pub(crate) fn records(&self) -> Option<Arc<Records>> {
        self.records.lock().clone()
    }

    fn is_backed_up_to(&self, hints: &Arc<ColumnFamily>) -> bool {
        self.backed_up_to.lock().ptr_eq(&Arc::downgrade(hints))
    }
}

/// Loads the records from `meta`, or from the backup if that is necessary and safe. Writes nothing.
pub(crate) fn load(database: &Database) -> Result<(), RebuildError> {
    let meta = SalvageReader::new(database, CfName::Meta)?;
    let mut records = Records::new();
    let gaps = meta.scan(&(vec![b'a']..vec![b'z' + 1]), |name, value| {
        records.insert(Bytes::copy_from_slice(name), Bytes::copy_from_slice(value));
        Ok(())
    })?;
    let is_readable = gaps.spans().is_empty();
    let is_formatted = meta.get(FORMAT_KEY)? != RowLookup::Absent;
    let backup = read_backup(database)?;
    let records = if is_readable && (is_formatted || backup.is_none()) {
        Some(records)
    } else if backup.is_some() {
        database.record_corruption(CfName::Meta, "its last rebuild was interrupted");
        tracing::warn!("read the node's metadata from its backup");
        backup
    } else {
        tracing::error!("the node's metadata is corrupt, and its backup is missing or corrupt");
        None
    };
    *database.meta_cache.records.lock() = records.map(Arc::new);
    Ok(())
}

/// Returns the backup if it is complete.
fn read_backup(database: &Database) -> Result<Option<Records>, RebuildError> {
    let hints = SalvageReader::new(database, CfName::Hints)?;
    let RowLookup::Found(names) = hints.get(BACKUP_KEY)? else { return Ok(None) };
    let mut records = Records::new();
    for name in names.split(|byte| *byte == b'\n').filter(|name| !name.is_empty()) {
        let RowLookup::Found(value) = hints.get(&[BACKUP_KEY, name].concat())? else { return Ok(None) };
        records.insert(Bytes::copy_from_slice(name), value.into());
    }
    Ok(Some(records))
}

/// Writes `changes` together with their backup. The caller must exclude swaps and other commits. An error is fatal.
pub(crate) fn write(database: &Database, changes: &[MetaChange]) -> Result<(), String> {
    let cache = &database.meta_cache;
    let meta = CfWriter::resolve(database, CfName::Meta).ok_or(MISSING_CF_MESSAGE)?;
    let hints = CfWriter::resolve(database, CfName::Hints).ok_or("the hints column family is missing")?;
    let mut records = cache.records().map(Arc::unwrap_or_clone);
    let mut batch = WriteBatch::default();
    for (name, value) in changes {
        match value {
            Some(value) => batch.put_cf(&meta.handle, name, value),
            None => batch.delete_cf(&meta.handle, name),
        }
        let Some(records) = &mut records else { continue };
        match value {
            Some(value) => records.insert(Bytes::from_static(name.as_bytes()), Bytes::copy_from_slice(value)),
            None => records.remove(name.as_bytes()),
        };
    }
    if let Some(records) = &records {
        // Disk epochs are written every few seconds, and the cluster metadata can have megabytes.
        let is_backed_up = cache.is_backed_up_to(&hints.family);
        let is_changed = |name: &[u8]| changes.iter().any(|(changed, _)| changed.as_bytes() == name);
        for (name, value) in records.iter().filter(|(name, _)| !is_backed_up || is_changed(name)) {
            batch.put_cf(&hints.handle, [BACKUP_KEY, name].concat(), value);
        }
        batch.put_cf(&hints.handle, BACKUP_KEY, records.keys().map(|name| &name[..]).collect::<Vec<_>>().join(&b'\n'));
    } else {
        batch.delete_cf(&hints.handle, BACKUP_KEY);
    }
    database.db().write(batch).map_err(rocksdb::Error::into_string)?;
    *cache.records.lock() = records.map(Arc::new);
    if !changes.is_empty() {
        meta.family.mark_dirty(database.tick());
    }
    hints.family.mark_dirty(database.tick());
    *cache.backed_up_to.lock() = Arc::downgrade(&hints.family);
    Ok(())
}

/// Writes the whole backup, unless this process has already written it to the current `hints` column family.
pub(crate) fn refresh(database: &Database) -> Result<(), DiskFailure> {
    if database.family(CfName::Hints).is_some_and(|hints| !database.meta_cache.is_backed_up_to(&hints)) {
        let _gate = database.swap_gate.begin_backed_up_write();
        database.commit(|| write(database, &[]))?;
    }
    Ok(())
}

/// Rebuilds `meta` if it is corrupt and all of its records are known. An error during the replacement stops the node.
pub(crate) fn rebuild_if_corrupt(database: &Database) -> Result<(), RebuildError> {
    if !database.is_corrupt(CfName::Meta) {
        return Ok(());
    }
    let _swap = database.swap_gate.begin_swap(CfName::Meta);
    let Some(records) = database.meta_cache.records() else { return Ok(()) };
    let reader = SalvageReader::new(database, CfName::Meta)?;
    // `hints` may be corrupt too, and need these.
    let (configs, _) = reader.rows(KeyKind::ReplicaConfig)?;
    quarantine::add_files(&reader, CopyMode::Discard)?;
    // The earlier backup may be in a corrupt block too.
    *database.meta_cache.backed_up_to.lock() = Weak::new();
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
