//! Bigtable-style rows: columns in families, each with its newest versions.
//!
//! A row is a key, and each sort key of a cell is a separate item. Cells sort by family, then by column, newest first:
//!
//! ```text
//!   sort key                                         used by
//!   family 00 | column 00 00                         a family that keeps one version
//!   family 00 | column 00 00 | !microseconds u64     a family that keeps several versions
//!                              (a zero byte within a column name is escaped as 00 FF)
//! ```
//!
//! A cell without a timestamp in its sort key has the time of its write.
//!
//! The writer specifies how many versions a family keeps, and the reader how many to return. A family can therefore
//! change from one version to several without losing its old cells.
//!
//! In a family with several versions, a cell without a supplied timestamp has the time in its write ID. All attempts
//! of a write therefore go to the same item, which recognizes them. If a first attempt finds a cell that is not older,
//! it writes nothing, and its sender starts again with a later ID. A write that adds a cell then deletes the excess
//! versions.
//!
//! Concurrent writes can choose the same microsecond. A write without a supplied timestamp therefore replaces nothing,
//! and every sibling of an item with a timestamp in its sort key is a cell.
//!
//! # Limitations
//!
//! - Writes are atomic per cell, not per row. Use a record to change several values atomically.
//! - Concurrent writes to a column can leave extra versions until a later write. Readers do not see them unless they
//!   request more versions than the family keeps.
//! - A last-writer-wins table has no siblings, so it keeps one of the cells that share a microsecond.
//! - A repeat keeps the time of its ID, so it can be older than an earlier cell from a faster clock.
//! - If the ID has no time, each attempt chooses one. A retry is then recognized only if it can read its cell.
//! - Items under the same key that are not cells are skipped.

use core::cmp::Reverse;
use core::fmt;
use std::str::FromStr;
use std::time::{Duration, UNIX_EPOCH};

use bytes::{BufMut, Bytes};
use quorate_protocol::types::{WallTime, WriteId};
use quorate_protocol::types::{excerpt, limits::SORT_KEY_BYTES_MAX};
use quorate_protocol::wire::{Failure, FailureCode, RANGE_ITEMS_MAX};
use serde_json::{Value, json};

use crate::expiry::Ttl;
use crate::json;
use crate::timestamp::StampedValue;

/// The maximum length of a column family name in bytes.
pub const FAMILY_BYTES_MAX: usize = 64;
/// The maximum number of versions per column. It is limited because a write lists the whole column.
pub const VERSIONS_MAX: u16 = RANGE_ITEMS_MAX;

/// The size in bytes at which a paginated read of a wide-column row stops adding columns to a page. The first column
/// always fits.
const PAGE_BYTES: usize = 4 * 1024 * 1024;

/// An invalid argument to a row or cell operation. Nothing was written.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CellError {
    /// The column family name is empty, too long or contains invalid characters.
    #[error("invalid column family name {0:?}; use 1 to {FAMILY_BYTES_MAX} characters from a-z, 0-9, _ and -")]
    InvalidFamily(String),
    /// The number of versions to keep is out of range.
    #[error("invalid number of versions {0}; a column family keeps 1 to {VERSIONS_MAX} versions per column")]
    InvalidVersions(u16),
    /// The family and column names together do not fit in a sort key.
    #[error(
        "family and column need {0} bytes in the sort key; the limit is {SORT_KEY_BYTES_MAX}; use a shorter column \
         name"
    )]
    KeyTooLong(usize),
    /// A timestamp was supplied for a cell whose family keeps only one version.
    #[error("cannot set a timestamp in a column family that keeps one version; omit the time or keep more versions")]
    TimestampNotAllowed,
    /// The text cannot be parsed as a timestamp.
    #[error("invalid timestamp {0:?}; use microseconds since 1970, or a time such as 2026-11-25T10:00:04Z")]
    InvalidTimestamp(String),
}

impl From<CellError> for Failure {
    fn from(error: CellError) -> Self {
        let code = match error {
            CellError::KeyTooLong(_) => FailureCode::TooLarge,
            CellError::InvalidFamily(_)
            | CellError::InvalidVersions(_)
            | CellError::TimestampNotAllowed
            | CellError::InvalidTimestamp(_) => FailureCode::BadInput,
        };
        Self::new(code, error.to_string())
    }
}

/// The timestamp of a cell in microseconds since the Unix epoch, as in Bigtable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp(u64);

/// A named group of columns, with the number of versions to keep and an optional TTL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ColumnFamily {
    name: String,
    versions: u16,
    ttl: Option<Ttl>,
}

/// A column of a row, identified by family and name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Column {
    /// The name of the column family.
    pub family: String,
    /// The name of the column within its family, as arbitrary bytes.
    pub name: Bytes,
}

/// The subset of a row's cells to read or delete.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum CellSelection {
    /// All cells of the row.
    #[default]
    Row,
    /// The cells of one column family.
    Family(String),
    /// The cells of one column.
    Column(Column),
    /// The cells of all columns in a family whose names start with the given name.
    Columns(Column),
}

/// One timestamped version of a column's value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cell {
    /// The column to which the cell belongs.
    pub column: Column,
    /// The time at which the cell was written, or the timestamp that its writer supplied.
    pub time: Timestamp,
    /// The time at which the cell expires, if it has a TTL.
    pub expires_at: Option<WallTime>,
    /// The cell's value.
    pub value: Bytes,
    /// The sort key of the item that stores the cell.
    pub sort: Bytes,
}

impl CellSelection {
    /// Returns the sort key prefix that matches exactly the selected cells. Fails if the family name is invalid or the
    /// prefix is too long.
    pub fn prefix(&self) -> Result<Bytes, CellError> {
        let (family, name, end) = match self {
            Self::Row => return Ok(Bytes::new()),
            Self::Family(family) => (family, &Bytes::new(), &[][..]),
            Self::Columns(Column { family, name }) => (family, name, &[][..]),
            Self::Column(Column { family, name }) => (family, name, &[0, 0][..]),
        };
        let mut key = column_prefix(validate_family(family)?, name);
        key.put_slice(end);
        if key.len() > SORT_KEY_BYTES_MAX { Err(CellError::KeyTooLong(key.len())) } else { Ok(key.into()) }
    }
}

impl Timestamp {
    /// Creates a timestamp from microseconds since the Unix epoch.
    #[must_use]
    pub const fn from_micros(micros: u64) -> Self {
        Self(micros)
    }

    /// Returns the number of microseconds since the Unix epoch.
    #[must_use]
    pub const fn as_micros(self) -> u64 {
        self.0
    }

    /// Returns the time in `write_id` if it is close to `now`. The last bits of the ID supply the microseconds.
    fn of_write(write_id: WriteId, now: WallTime) -> Option<Self> {
        write_id.recent_time(now).map(|time| Self::spread(time.as_millis() * 1_000, write_id))
    }

    /// Returns a time in the millisecond that starts at `micros`. Concurrent writers rarely get the same one.
    const fn spread(micros: u64, write_id: WriteId) -> Self {
        Self(micros.saturating_add(write_id.microsecond()))
    }
}

/// Converts a system time. Times before 1970 become the oldest possible timestamp.
#[expect(clippy::disallowed_types, reason = "the caller reads the clock")]
impl From<std::time::SystemTime> for Timestamp {
    fn from(now: std::time::SystemTime) -> Self {
        let since = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        Self(u64::try_from(since.as_micros()).unwrap_or(u64::MAX))
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Clamp to the end of the year 9999, because RFC 3339 has four-digit years.
        let micros = self.0.min(253_402_300_799_999_999);
        let time = UNIX_EPOCH + Duration::from_micros(micros);
        humantime::format_rfc3339_micros(time).fmt(f)
    }
}

impl FromStr for Timestamp {
    type Err = CellError;

    fn from_str(text: &str) -> Result<Self, CellError> {
        if let Ok(micros) = text.parse() {
            return Ok(Self(micros));
        }
        let since = humantime::parse_rfc3339_weak(text).ok().and_then(|t| t.duration_since(UNIX_EPOCH).ok());
        let micros = since.and_then(|since| u64::try_from(since.as_micros()).ok());
        micros.map(Self).ok_or_else(|| CellError::InvalidTimestamp(excerpt(text)))
    }
}

impl ColumnFamily {
    /// Creates a family that keeps the newest `versions` cells of each column. Fails if the name is invalid or
    /// `versions` is not from 1 to [`VERSIONS_MAX`].
    pub fn new(name: &str, versions: u16) -> Result<Self, CellError> {
        let name = validate_family(name)?.to_owned();
        match versions {
            1..=VERSIONS_MAX => Ok(Self { name, versions, ttl: None }),
            _ => Err(CellError::InvalidVersions(versions)),
        }
    }

    /// Sets the time to live of the family's cells. By default, the table's TTL applies.
    #[must_use]
    pub fn with_ttl(mut self, ttl: impl Into<Ttl>) -> Self {
        self.ttl = Some(ttl.into());
        self
    }

    /// Returns the time to live of the family's cells, if one is set.
    #[must_use]
    pub const fn ttl(&self) -> Option<Ttl> {
        self.ttl
    }

    /// Returns the family's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the number of versions that the family keeps per column.
    #[must_use]
    pub const fn versions(&self) -> u16 {
        self.versions
    }

    /// Returns the sort key for a new cell in `column`.
    ///
    /// A column family that keeps one version has a fixed sort key per column and rejects `time`. In other families,
    /// the sort key contains `time`, which defaults to the time in `write_id`. If that has none, the default is `now`,
    /// raised if necessary to be later than all `existing` cells of the column.
    pub fn sort_key(
        &self,
        column: Bytes,
        time: Option<Timestamp>,
        existing: &[Cell],
        now: WallTime,
        write_id: WriteId,
    ) -> Result<Bytes, CellError> {
        let prefix = CellSelection::Column(self.column(column)).prefix()?;
        if self.versions == 1 {
            return if time.is_some() { Err(CellError::TimestampNotAllowed) } else { Ok(prefix) };
        }
        let Timestamp(micros) = time.or(Timestamp::of_write(write_id, now)).unwrap_or_else(|| {
            let after_newest = existing.iter().map(|cell| cell.time.0.saturating_add(1)).max();
            let start = after_newest.unwrap_or(0).max(now.as_millis().saturating_mul(1_000));
            Timestamp::spread(start, write_id)
        });
        let sort_key = [prefix.as_ref(), &(!micros).to_be_bytes()].concat();
        if sort_key.len() > SORT_KEY_BYTES_MAX {
            Err(CellError::KeyTooLong(sort_key.len()))
        } else {
            Ok(sort_key.into())
        }
    }

    /// Returns the `existing` cells of a column that exceed the version limit once a cell is written at `sort_key`.
    /// The cells of one item are deleted together, so none of them is returned while one must be kept.
    #[must_use]
    pub fn excess_cells<'a>(&self, existing: &'a [Cell], sort_key: &Bytes) -> Vec<&'a Cell> {
        let Some((_, new)) = parse_sort_key(sort_key) else { return Vec::new() };
        let mut others: Vec<&Cell> = existing.iter().filter(|cell| cell.sort != *sort_key).collect();
        others.sort_by_key(|cell| Reverse(cell.time));
        let newer = others.iter().take_while(|cell| new.is_some_and(|new| cell.time > new)).count();
        // The new cell counts toward the limit, unless it is itself too old to be kept.
        let kept = usize::from(self.versions) - usize::from(newer < usize::from(self.versions));
        let oldest_kept = others.iter().take(kept).next_back().map(|cell| cell.sort.clone());
        others.into_iter().skip(kept).filter(|cell| oldest_kept.as_ref() != Some(&cell.sort)).collect()
    }

    /// Returns the column `name` of this family.
    #[must_use]
    pub fn column(&self, name: Bytes) -> Column {
        Column { family: self.name.clone(), name }
    }
}

impl Cell {
    /// Decodes the cells of an item from its sort key and its live versions, with the latest write first. Returns none
    /// if the item is not a cell, and only the latest in a family that keeps one version.
    #[must_use]
    pub fn read<'a>(sort: &Bytes, versions: impl IntoIterator<Item = impl Into<StampedValue<'a>>>) -> Vec<Self> {
        let Some((column, time)) = parse_sort_key(sort) else { return Vec::new() };
        let mut siblings: Vec<StampedValue<'_>> = versions.into_iter().map(Into::into).collect();
        // Equal values can differ in their expiry, which must not depend on the dots that a restore assigns.
        siblings
            .sort_by_key(|value| Reverse((value.stamp.hlc, value.stamp.value_hash, value.expires_at, value.stamp.dot)));
        if time.is_none() {
            siblings.truncate(1);
        }
        let to_cell = |StampedValue { stamp, expires_at, value, .. }: StampedValue<'_>| {
            let time = time.unwrap_or(Timestamp(stamp.hlc.wall_time().as_millis().saturating_mul(1_000)));
            Self { column: column.clone(), time, expires_at, value: value.clone(), sort: sort.clone() }
        };
        siblings.into_iter().map(to_cell).collect()
    }

    /// Returns the cell as JSON, with an additional `expires_at` if it has a TTL: `{"family": "depends", "column":
    /// "libc6", "time_micros": 1764000000000000, "value": ">= 2.36"}`.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let mut json = json!({
            "family": self.column.family,
            "column": json::to_json(&self.column.name),
            "time_micros": self.time.0,
            "value": json::to_json(&self.value),
        });
        if let Some(end) = self.expires_at {
            json["expires_at"] = json::format_time(end).into();
        }
        json
    }
}

/// Assembles one page of results for a read of a wide-column row, limiting the number of columns and of versions per
/// column.
#[derive(Debug)]
pub struct RowBuilder {
    versions: usize,
    columns_max: usize,
    columns: usize,
    cells: Vec<Cell>,
    /// The total size of the completed columns in bytes.
    bytes: usize,
    /// The index in `cells` at which the current, incomplete column starts.
    column_start: usize,
}

impl RowBuilder {
    /// Creates a builder for one page of a wide-column row. The page holds up to `columns_max` columns, or fewer if
    /// they are large, with the newest `versions` cells of each.
    #[must_use]
    pub const fn new(versions: u16, columns_max: usize) -> Self {
        Self { versions: versions as usize, columns_max, columns: 0, cells: Vec::new(), bytes: 0, column_start: 0 }
    }

    /// Adds the next cell, which is one timestamped version of a column. Returns `false` if the page is full. The
    /// versions of one column are never split across pages.
    pub fn push(&mut self, cell: Cell) -> bool {
        if self.cells.get(self.column_start).is_some_and(|first| first.column != cell.column) {
            self.finish_column();
        }
        let is_full = self.columns == self.columns_max || self.bytes >= PAGE_BYTES;
        if is_full && self.column_start == self.cells.len() {
            return false;
        }
        // Sort key order is not enough: a cell written while the column family kept only one version always comes
        // first, even if it is the oldest.
        let column = self.cells.get(self.column_start..).unwrap_or_default();
        let position = self.column_start + column.partition_point(|kept| kept.time >= cell.time);
        self.cells.insert(position, cell);
        self.cells.truncate(self.column_start + self.versions);
        true
    }

    /// Returns the collected cells and, if `is_truncated`, the sort key after which the next column starts.
    #[must_use]
    pub fn finish(mut self, is_truncated: bool) -> (Vec<Cell>, Option<Bytes>) {
        self.finish_column();
        let end = self.cells.last().filter(|_| is_truncated).map(|last| last.column.end());
        (self.cells, end)
    }

    /// Returns the sort key after which a read continues once it has added all cells up to `last_key`. That is the end
    /// of the current column if its remaining cells are too old for the page.
    fn skip_older_versions(&self, last_key: Bytes) -> Bytes {
        let kept = self.cells.get(self.column_start..).unwrap_or_default();
        let oldest = kept.last().filter(|_| kept.len() == self.versions);
        match (oldest, parse_sort_key(&last_key)) {
            (Some(oldest), Some((column, Some(time)))) if column == oldest.column && time <= oldest.time => {
                column.end()
            }
            _ => last_key,
        }
    }

    fn finish_column(&mut self) {
        if self.column_start < self.cells.len() {
            self.bytes +=
                self.cells.iter().skip(self.column_start).map(|cell| cell.sort.len() + cell.value.len()).sum::<usize>();
            self.column_start = self.cells.len();
            self.columns += 1;
        }
    }
}

impl Column {
    /// Returns a sort key above all cells of this column and below those of every later column.
    fn end(&self) -> Bytes {
        let mut key = column_prefix(&self.family, &self.name);
        key.put_slice(&[0, 1]);
        key.into()
    }
}

/// Returns the sort key prefix of all columns in `family` whose names start with `prefix`.
fn column_prefix(family: &str, prefix: &[u8]) -> Vec<u8> {
    let mut key = Vec::with_capacity(family.len() + prefix.len() + 11);
    key.put_slice(family.as_bytes());
    key.put_u8(0);
    for byte in prefix {
        key.put_u8(*byte);
        if *byte == 0 {
            key.put_u8(u8::MAX);
        }
    }
    key
}

/// Returns the length of a cell's sort key without its timestamp, or `None` if the sort key does not belong to a cell.
pub(crate) fn column_len(sort: &[u8]) -> Option<usize> {
    parse_sort_key(sort).map(|(_, time)| sort.len() - time.map_or(0, |_| size_of::<u64>()))
}

/// Parses the column and timestamp from a sort key, or returns `None` if it does not belong to a cell.
fn parse_sort_key(sort: &[u8]) -> Option<(Column, Option<Timestamp>)> {
    let (family, mut rest) = sort.split_at_checked(sort.iter().position(|byte| *byte == 0)?)?;
    rest = rest.get(1..)?;
    let mut name = Vec::new();
    let time = loop {
        match rest {
            [0, 0, time @ ..] => break time,
            [0, u8::MAX, more @ ..] => {
                name.push(0);
                rest = more;
            }
            [0, ..] | [] => return None,
            [byte, more @ ..] => {
                name.push(*byte);
                rest = more;
            }
        }
    };
    let time = match time {
        [] => None,
        time => Some(Timestamp(!u64::from_be_bytes(time.try_into().ok()?))),
    };
    let family = String::from_utf8(family.to_vec()).ok().filter(|family| is_valid_family(family))?;
    Some((Column { family, name: name.into() }, time))
}

fn validate_family(name: &str) -> Result<&str, CellError> {
    if is_valid_family(name) { Ok(name) } else { Err(CellError::InvalidFamily(excerpt(name))) }
}

fn is_valid_family(name: &str) -> bool {
    let is_valid = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-');
    (1..=FAMILY_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_valid)
}

mod table;
pub use table::{CellWrite, NewerCell, RowStore};

#[cfg(test)]
mod read_tests;
#[cfg(test)]
mod tests;
