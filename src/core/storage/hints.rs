//! Reads of the `hints` column family, which stores the hints for all targets and partitions in key order.

use bytes::Bytes;
use quorate_protocol::replica::{HintKind, HintPage, HintRange, ItemKey, ReadError, hint_prefix};
use rocksdb::{AsColumnFamilyRef, PrefixRange, ReadOptions};

use crate::column_family::CfName;
use crate::database::Database;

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
