//! The `feed` column family, which holds the feed logs of all shards.
//!
//! It is created when the node joins a cluster. Trimming writes range tombstones, and counts the rows
//! as deleted, so that the compactor frees their space.
//!
//! # Corruption
//!
//! A log that has silently lost its newest rows would look complete, so the column family is never salvaged, but
//! replaced with an empty one. The shards continue their logs in it, as if the earlier rows had been trimmed. Rows that
//! are committed meanwhile are dropped, which is safe because after a crash the next open would replace it again.

use bytes::Bytes;
use quorate_protocol::replica::{FeedRange, FeedRowId, FeedSeek, FeedWrites, ReadError, StoredFeedRow};
use rocksdb::{DBRawIterator, ReadOptions, WriteBatch};

use crate::cf_writer::CfWriter;
use crate::column_family::CfName;
use crate::database::{Database, DiskFailure, is_corruption};

/// Adds the changes of the feed logs to `batch`.
pub(crate) fn write_feed(writer: &mut CfWriter<'_>, changes: &FeedWrites, batch: &mut WriteBatch) {
    for range in &changes.deleted {
        batch.delete_range_cf(&writer.handle, range.start.to_key(), range.end.to_key());
    }
    for (id, record) in &changes.rows {
        batch.put_cf(&writer.handle, id.to_key(), record);
    }
    writer.add_deleted(usize::try_from(changes.deleted_bytes).unwrap_or(usize::MAX));
}

/// Replaces the column family with an empty one if it is corrupt. That must have been recorded durably.
pub(crate) fn discard_corrupt_feed(database: &Database) -> Result<(), DiskFailure> {
    let _swap = database.swap_gate.begin_swap(CfName::Feed);
    if !database.is_corrupt(CfName::Feed) {
        return Ok(());
    }
    let replaced = database.replace_family(CfName::Feed, Vec::new());
    replaced.map_err(|DiskFailure(message)| database.fail(format!("failed to replace the feed logs: {message}")))?;
    tracing::error!("discarded the feed logs because they were corrupt; watches use those of the other nodes");
    database.write_formats(&[CfName::Feed])
}

/// Finds one row. May block on the disk.
pub(crate) fn load_feed_row(database: &Database, seek: FeedSeek) -> Result<Option<StoredFeedRow>, ReadError> {
    let Some(handle) = database.cf_handle(CfName::Feed) else { return Ok(None) };
    let mut iter = database.iter_total_order(&handle, read_options());
    match seek {
        FeedSeek::AtOrAfter(id) => iter.seek(id.to_key()),
        FeedSeek::AtOrBefore(id) => iter.seek_for_prev(id.to_key()),
    }
    iter.status().map_err(|error| database.read_error(CfName::Feed, error))?;
    Ok(current_row(&iter))
}

/// Reads one page of a log, and may block on the disk. A corrupt block ends the page, because its rows are gone.
pub(crate) fn read_feed_page(database: &Database, range: &FeedRange) -> Result<Vec<StoredFeedRow>, ReadError> {
    let Some(handle) = database.cf_handle(CfName::Feed) else { return Ok(Vec::new()) };
    let mut options = read_options();
    options.set_iterate_upper_bound(range.rows.end.to_key());
    let mut iter = database.iter_total_order(&handle, options);
    iter.seek(range.rows.start.to_key());
    let page = range.page_of(std::iter::from_fn(|| current_row(&iter).inspect(|_| iter.next())));
    if let Err(error) = iter.status() {
        let is_corrupt = is_corruption(&error);
        let error = database.read_error(CfName::Feed, error);
        if !is_corrupt {
            return Err(error);
        }
    }
    Ok(page)
}

fn current_row(iter: &DBRawIterator<'_>) -> Option<StoredFeedRow> {
    let (key, record) = iter.item()?;
    Some((FeedRowId::from_key(key)?, Bytes::copy_from_slice(record)))
}

/// Returns options that keep a watch that is catching up from evicting the blocks of items.
fn read_options() -> ReadOptions {
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    options
}
