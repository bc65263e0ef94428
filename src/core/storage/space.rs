//! Estimates of the disk space that obsolete records occupy in a column family.
//!
//! RocksDB learns that a record is obsolete only when a compaction meets its replacement. The shard knows at once, and
//! reports the sizes of the replaced records with each batch. Their sum since the compactor last merged the column
//! family's table files is its *replaced bytes*. A merge removes the replaced records from the table files, and turns
//! those in blob files into *blob garbage*, which RocksDB counts exactly.
//!
//! A merge rewrites cold data too, so two kinds of replaced records must not cause one:
//!
//! - A record that is replaced in a memtable is dropped by its flush. The shard does not count it (see `cf_writer`).
//! - Automatic compactions soon remove the old records of keys that are written often. Files cannot hold more obsolete
//!   bytes than they have grown by, plus the *deleted bytes*, by which records have shrunk or vanished. The compactor
//!   lowers the replaced bytes to that bound.
//!
//! The replaced bytes are committed together with the writes, so they survive a crash. Their rows are in the `hints`
//! column family, because the compactor resets them, and a write to a partition that was just dropped would be fatal.
//!
//! # Limitations
//!
//! The estimate tends to be too high. It includes deleted records that automatic compactions have already removed, and
//! it ignores the compression of blobs and of large column families. That makes a merge start early, and the merge
//! corrects the estimate. It is too low if values are overwritten with others that are as long but compress better.

use parking_lot::{Mutex, MutexGuard};
use quorate_protocol::replica::{DigestCodec, DigestKey, KeyKind, ReadError};
use rocksdb::properties::{AGGREGATED_TABLE_PROPERTIES, CUR_SIZE_ALL_MEM_TABLES, LIVE_SST_FILES_SIZE, SSTABLES};
use rocksdb::{ReadOptions, WriteBatch, WriteOptions};

use crate::column_family::{CfName, ColumnFamily, FORMAT_KEY};
use crate::database::{Database, DiskFailure};
use crate::tuning::BLOB_BYTES_MIN;

/// The number of replaced bytes that a shard accumulates for a column family before it commits them. Most commits thus
/// need no extra row, and less than this is never worth a compaction.
pub(crate) const REPLACED_BYTES_MIN: u64 = 32 * 1024;
/// Size of a column family's table files above which their compression is not measured. RocksDB holds its global mutex
/// while it reads the properties of all files.
const MEASURED_TABLE_BYTES_MAX: u64 = 1 << 30;
/// Typical size of a row's lengths, sequence number and filter bits in a table file.
const ROW_OVERHEAD_BYTES: usize = 16;

/// The state from which one column family's obsolete bytes are estimated, shared by the storage threads.
#[derive(Debug, Default)]
pub(crate) struct SpaceTracker(Mutex<TrackerState>);

#[derive(Debug, Clone, Copy, Default)]
struct TrackerState {
    replaced: u64,
    /// The deleted bytes since the database was opened, including those of records in memtables.
    deleted: u64,
    /// The part of `deleted` that merges have freed.
    merged_deleted: u64,
    /// The size of the files from which their growth is measured: the most that was known to be live since a merge.
    baseline: u64,
    /// The replaced bytes that pins may have kept from the last merge.
    pinned: PinnedBytes,
    /// The size of the table files when their compression was last measured.
    measured_tables: u64,
    /// The uncompressed size of the table files at that time.
    measured_raw: u64,
}

impl SpaceTracker {
    fn lock(&self) -> MutexGuard<'_, TrackerState> {
        self.0.lock()
    }

    pub(crate) fn pinned(&self) -> PinnedBytes {
        self.lock().pinned
    }

    pub(crate) fn set_pinned(&self, pinned: PinnedBytes) {
        self.lock().pinned = pinned;
    }

    /// Records that a merge has freed the first `deleted` of the deleted bytes.
    pub(crate) fn finish_merge(&self, deleted: u64) {
        let mut state = self.lock();
        state.merged_deleted = deleted;
        state.baseline = 0;
    }

    /// Returns the part of the replaced bytes in `usage` that automatic compactions must have removed.
    pub(crate) fn overestimate(&self, usage: &SpaceUsage) -> u64 {
        let mut state = self.lock();
        let files = usage.files().saturating_sub(usage.blob_garbage);
        state.baseline = state.baseline.max(files.saturating_sub(usage.replaced));
        let growth = scale((files + usage.memtables).saturating_sub(state.baseline), usage.raw(), usage.stored());
        usage.replaced.saturating_sub(growth).saturating_sub(state.deleted - state.merged_deleted)
    }
}

/// A change to the counts of a column family, in uncompressed bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SpaceChange {
    pub(crate) replaced: i64,
    pub(crate) deleted: u64,
}

/// Bytes that were replaced before a RocksDB sequence number. Only an older pin can still see them.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PinnedBytes {
    pub(crate) bytes: u64,
    pub(crate) before: u64,
}

impl PinnedBytes {
    /// Returns the bytes that a merge might not free, given the sequence number of the oldest pin.
    pub(crate) fn kept_by(self, oldest: Option<u64>) -> u64 {
        if oldest.is_some_and(|pin| pin < self.before) { self.bytes } else { 0 }
    }
}

/// Returns RocksDB's sequence number of the oldest pin, if there is any.
pub(crate) fn oldest_pin(database: &Database) -> Option<u64> {
    let sequence = database.db().property_int_value("rocksdb.oldest-snapshot-sequence").ok().flatten();
    sequence.filter(|sequence| *sequence > 0)
}

fn replaced_key(family: &ColumnFamily) -> Vec<u8> {
    [FORMAT_KEY, family.as_str().as_bytes()].concat()
}

/// Restores the replaced bytes of all column families after the database was opened.
pub(crate) fn load_replaced(database: &Database) {
    let Some(hints) = database.cf_handle(CfName::Hints) else { return };
    for family in database.families() {
        let bytes = match database.db().get_cf(&hints, replaced_key(&family)) {
            Ok(None) => continue,
            Ok(Some(row)) => row.try_into().map(u64::from_be_bytes).map_err(|_| "invalid length".to_owned()),
            Err(error) => Err(database.read_error(CfName::Hints, error).0),
        };
        match bytes {
            // Any of them may stem from deletes.
            Ok(bytes) => *family.space.lock() = TrackerState { replaced: bytes, deleted: bytes, ..Default::default() },
            Err(error) => {
                let family = family.as_str();
                tracing::warn!(family, error, "cannot read the size of the obsolete data; run `quorate compact`");
            }
        }
    }
}

/// Commits `batch` like [`Database::write`], and atomically applies each of `changes` to the counts of its column
/// family. A column family may be listed only once. With any `changes`, this writes to `hints`; see `salvage::gate`.
pub(crate) fn write_with_replaced(
    database: &Database,
    mut batch: WriteBatch,
    options: &WriteOptions,
    changes: &[(impl AsRef<ColumnFamily>, SpaceChange)],
) -> Result<u64, DiskFailure> {
    if changes.is_empty() {
        return database.write(batch, options);
    }
    let hints = database.resolve(CfName::Hints);
    let (hints, handle) = hints.ok_or_else(|| DiskFailure("the hints column family is missing".to_owned()))?;
    database.commit(|| {
        // The counts change only under the commit lock, so both loops compute the same totals.
        for (family, change) in changes {
            let total = family.as_ref().space.lock().replaced.saturating_add_signed(change.replaced);
            batch.put_cf(&handle, replaced_key(family.as_ref()), total.to_be_bytes());
        }
        database.db().write_opt(batch, options).map_err(rocksdb::Error::into_string)?;
        hints.mark_dirty(database.tick());
        // Publish after the write, or the compactor could reset bytes that its merge has not seen.
        for (family, change) in changes {
            let mut state = family.as_ref().space.lock();
            state.replaced = state.replaced.saturating_add_signed(change.replaced);
            state.deleted = state.deleted.saturating_add(change.deleted);
        }
        Ok(())
    })
}

/// A measurement of the space that a column family uses. All sizes are in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SpaceUsage {
    pub(crate) memtables: u64,
    pub(crate) tables: u64,
    /// The approximate uncompressed size of the table files.
    pub(crate) raw_tables: u64,
    pub(crate) blobs: u64,
    pub(crate) blob_garbage: u64,
    pub(crate) blob_file_count: u64,
    /// The uncompressed size of the records that were replaced since the last merge.
    pub(crate) replaced: u64,
    /// The uncompressed size by which records have shrunk or vanished since the database was opened.
    pub(crate) deleted: u64,
}

impl SpaceUsage {
    /// Measures `family`. This can block, so do not call it on a shard thread.
    pub(crate) fn measure(database: &Database, family: &ColumnFamily) -> Self {
        let Some(handle) = database.cf_handle(family.name()) else { return Self::default() };
        let db = database.db();
        let number = |name: &str| db.property_int_value_cf(&handle, name).ok().flatten().unwrap_or_default();
        // In this order, a concurrent write or flush cannot make the files seem to lack the replaced records.
        let mut state = *family.space.lock();
        let memtables = number(CUR_SIZE_ALL_MEM_TABLES.as_str());
        let tables = number(LIVE_SST_FILES_SIZE.as_str());
        // This property visits every table file, so read it again only after a substantial change.
        if tables > MEASURED_TABLE_BYTES_MAX {
            state.measured_raw = 0;
        } else if state.replaced > 0 && tables.abs_diff(state.measured_tables) > tables / 8 {
            let text = db.property_value_cf(&handle, AGGREGATED_TABLE_PROPERTIES).ok().flatten().unwrap_or_default();
            let raw = ["raw key size=", "raw value size="].iter().filter_map(|label| number_after(&text, label)).sum();
            for state in [&mut state, &mut *family.space.lock()] {
                state.measured_tables = tables;
                state.measured_raw = raw;
            }
        }
        Self {
            memtables,
            tables,
            raw_tables: scale(tables, state.measured_raw, state.measured_tables).max(tables),
            blobs: number("rocksdb.live-blob-file-size"),
            blob_garbage: number("rocksdb.live-blob-file-garbage-size"),
            blob_file_count: number("rocksdb.num-blob-files"),
            replaced: state.replaced,
            deleted: state.deleted,
        }
    }

    /// Returns the size of the table and blob files.
    pub(crate) fn files(&self) -> u64 {
        self.tables + self.blobs
    }

    /// Returns the size of the files and memtables.
    pub(crate) fn stored(&self) -> u64 {
        self.files() + self.memtables
    }

    /// Returns the approximate uncompressed size of the files and memtables.
    fn raw(&self) -> u64 {
        self.raw_tables + self.blobs + self.memtables
    }

    /// Returns the estimated part of [`Self::stored`] that compaction would free.
    pub(crate) fn obsolete(&self) -> u64 {
        let replaced = scale(self.replaced, self.stored(), self.raw());
        replaced.saturating_add(self.blob_garbage).min(self.stored())
    }
}

/// Returns the uncompressed size of the rows that a merge of the column family `name` would write, but at most `limit`.
///
/// The replaced bytes cannot tell this, since they may be too high. Items are counted through the digest index, because
/// iterating over their rows would read the blob files.
pub(crate) fn live_table_bytes(database: &Database, name: CfName, limit: u64) -> Result<u64, ReadError> {
    let Some(handle) = database.cf_handle(name) else { return Ok(0) };
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    let mut iter = database.iter_total_order(&handle, options);
    let row_bytes = |key: usize, value: usize| (ROW_OVERHEAD_BYTES + key + value) as u64;
    let mut codec = DigestCodec::default();
    let mut total = 0;
    iter.seek([KeyKind::Item as u8 + 1]);
    while let Some((key, value)) = iter.item().filter(|_| total < limit) {
        total += row_bytes(key.len(), value.len());
        if let Some(item) = DigestKey::parse(key).map(|key| codec.decode(key, value)) {
            let inline = usize::try_from(item.bytes).ok().filter(|bytes| *bytes < BLOB_BYTES_MIN);
            total += row_bytes(item.key.len(), inline.unwrap_or_default());
        }
        iter.next();
    }
    iter.status().map(|()| total.min(limit)).map_err(|error| database.read_error(name, error))
}

/// Returns `value * numerator / denominator` without overflow, or 0 if `denominator` is 0.
pub(crate) fn scale(value: u64, numerator: u64, denominator: u64) -> u64 {
    let scaled = (u128::from(value) * u128::from(numerator)).checked_div(denominator.into());
    scaled.map_or(0, |scaled| u64::try_from(scaled).unwrap_or(u64::MAX))
}

/// The size of a blob file, and the bytes in it that no table file references.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BlobUsage {
    pub(crate) number: u64,
    pub(crate) bytes: u64,
    pub(crate) garbage: u64,
}

/// Lists the blob files of a column family, oldest first. RocksDB's C API provides them only as text.
pub(crate) fn blob_usage(database: &Database, name: CfName) -> Vec<BlobUsage> {
    let text = database.cf_handle(name).and_then(|handle| database.db().property_value_cf(&handle, SSTABLES).ok()?);
    let parse = |line| {
        Some(BlobUsage {
            number: number_after(line, "blob_file_number: ")?,
            bytes: number_after(line, "total_blob_bytes: ")?,
            garbage: number_after(line, "garbage_blob_bytes: ")?,
        })
    };
    text.iter().flat_map(|text| text.lines()).filter_map(parse).collect()
}

/// Parses the number that follows `label` in the text of a RocksDB property.
pub(crate) fn number_after(text: &str, label: &str) -> Option<u64> {
    text.split_once(label)?.1.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}
