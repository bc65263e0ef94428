//! Reads of the `hints` column family, which stores the hints for all targets and partitions in key order.
//!
//! It also holds the replica configurations, mostly in one block. A node that lost them could trust none of its
//! partitions, so each is written to `meta` too, under the same key. Only a rebuild of `hints` reads that backup.

use bytes::Bytes;
use quorate_protocol::replica::{HintKind, HintPage, HintRange, ItemKey, KeyKind, Mutation, ReadError, hint_prefix};
use quorate_protocol::types::PartitionId;
use rocksdb::{AsColumnFamilyRef, PrefixRange, ReadOptions, WriteBatch, WriteOptions};

use crate::cf_writer::CfWriter;
use crate::column_family::CfName;
use crate::database::Database;
use crate::rebuild::RebuildError;
use crate::salvage::reader::{RowLookup, SalvageReader};

/// Backs up the replica configurations whose backup a rebuild of `meta` has lost, and deletes the backups of those that
/// no longer exist. Nothing else may write a configuration meanwhile.
pub(crate) fn refresh_config_backup(database: &Database) -> Result<(), RebuildError> {
    let backup = SalvageReader::new(database, CfName::Meta)?;
    let hints = SalvageReader::new(database, CfName::Hints)?;
    let meta = CfWriter::resolve(database, CfName::Meta).ok_or(RebuildError::Canceled)?;
    let mut batch = WriteBatch::default();
    for (key, _) in backup.rows(KeyKind::ReplicaConfig)?.0 {
        if hints.get(&key)? == RowLookup::Absent {
            batch.delete_cf(&meta.handle, key);
        }
    }
    for (key, config) in hints.rows(KeyKind::ReplicaConfig)?.0 {
        if backup.get(&key)? != RowLookup::Found(config.to_vec()) {
            batch.put_cf(&meta.handle, key, config);
        }
    }
    if !batch.is_empty() {
        database.write(batch, &WriteOptions::default())?;
        meta.family.mark_dirty(database.tick());
    }
    Ok(())
}

/// Returns the replica configurations that have a backup, from `hints` if they are readable there.
pub(crate) fn backed_up_configs(database: &Database, hints: &SalvageReader<'_>) -> Result<Vec<Mutation>, RebuildError> {
    let mut configs = Vec::new();
    for (key, backup) in SalvageReader::new(database, CfName::Meta)?.rows(KeyKind::ReplicaConfig)?.0 {
        let Some(partition) = key.last_chunk().map(|id| PartitionId::new(u16::from_be_bytes(*id))) else { continue };
        let value = match hints.get(&key)? {
            RowLookup::Found(config) => Some(config.into()),
            RowLookup::Corrupt => Some(backup),
            RowLookup::Absent => None,
        };
        configs.push(Mutation { partition, key, value });
    }
    Ok(configs)
}

/// Calls `visit` with the key and the record size in bytes of every hint and key hint.
pub(crate) fn visit_hints(
    database: &Database,
    handle: &impl AsColumnFamilyRef,
    visit: &mut dyn FnMut(&ItemKey, usize),
) -> Result<(), ReadError> {
    for kind in [HintKind::Record, HintKind::Key] {
        let mut iter = database.iter_total_order(handle, read_options(&[kind as u8]));
        iter.seek([kind as u8]);
        while let Some((key, record)) = iter.item() {
            visit(&parse_hint_key(key)?, record.len());
            iter.next();
        }
        iter.status().map_err(|error| database.read_error(CfName::Hints, error))?;
    }
    Ok(())
}

/// Reads a limited number of stored hints for hinted handoff, and may block on the disk. A corrupt block ends the read
/// early, and is an error only if no hint precedes it.
pub(crate) fn read_hint_page(database: &Database, range: &HintRange) -> Result<HintPage, ReadError> {
    let missing_cf = || ReadError("the hints column family is missing".to_owned());
    let handle = database.cf_handle(CfName::Hints).ok_or_else(missing_cf)?;
    let prefix = hint_prefix(range.kind, range.target, range.partition);
    let mut iter = database.iter_total_order(&handle, read_options(&prefix));
    match &range.after {
        None => iter.seek(&prefix),
        Some(after) => {
            iter.seek(after.as_bytes());
            if iter.key() == Some(after.as_bytes().as_ref()) {
                iter.next();
            }
        }
    }
    let mut page = HintPage::default();
    let mut bytes = 0;
    while let Some((key, record)) = iter.item() {
        if page.hints.len() >= range.limit || (bytes > 0 && bytes + record.len() > range.bytes) {
            page.more = true;
            break;
        }
        bytes += record.len();
        page.hints.push((parse_hint_key(key)?, Bytes::copy_from_slice(record)));
        iter.next();
    }
    // A corrupt block invalidates the iterator just like the end of the range, so check the status.
    if let Err(error) = iter.status() {
        let error = database.read_error(CfName::Hints, error);
        if page.hints.is_empty() {
            return Err(error);
        }
        page.more = true;
    }
    Ok(page)
}

/// Returns the options for reading the rows with `prefix`. The bounds keep an iterator from passing over the deleted
/// hints of other partitions. The block cache is not filled, because hints are read once and would evict hot blocks.
fn read_options(prefix: &[u8]) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    options.set_iterate_range(PrefixRange(prefix));
    options
}

fn parse_hint_key(key: &[u8]) -> Result<ItemKey, ReadError> {
    let malformed = || ReadError(format!("malformed hint key of length {}", key.len()));
    ItemKey::from_hint_row(Bytes::copy_from_slice(key)).ok_or_else(malformed)
}
