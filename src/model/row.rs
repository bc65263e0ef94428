//! A row of cells: columns in families, each with its newest versions.
//!
//! A row is a key, and each cell is an item of its own. They come by family, then by column, the newest first:
//!
//! ```text
//!   sort key                                         cells of a column
//!   family 00 | column 00 00                         the one of a family that keeps one version
//!   family 00 | column 00 00 | !microseconds u64     each of a family that keeps more
//!                              (a zero byte within a column's name is 00 FF)
//! ```
//!
//! The time of a cell that names none is that of its write.
//!
//! How many versions a family keeps is said by who writes; who reads says how many it wants to see. So a family that
//! kept one version may keep three from tomorrow on, and its old cells are still there.
//!
//! A cell that is written to a family of more than one version is newer than all that its writer could read of the
//! column, whatever the clocks say, unless the writer names the time. What is beyond the newest n is deleted then.
//!
//! *Caveats.* Cells are written one by one, not a row at once: who needs that has a record. Two who write one column at
//! the same moment may leave a version more than the family keeps, until the next write; readers do not see it. What is
//! no cell under the same key is passed over.

use core::cmp::Reverse;
use core::fmt;
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::{BufMut, Bytes};
use quorate_protocol::types::WallTime;
use quorate_protocol::types::limits::SORT_KEY_BYTES_MAX;
use quorate_protocol::wire::RANGE_ITEMS_MAX;
use serde_json::{Value, json};

use crate::json;
use crate::timestamp::StampedValue;

/// Bytes of a family's name.
pub const FAMILY_BYTES_MAX: usize = 64;
/// Versions that a family keeps at most: a column is read whole.
pub const VERSIONS_MAX: u16 = RANGE_ITEMS_MAX;

/// Bytes of a page of cells from which on no other column is taken; the first always fits.
const PAGE_BYTES: usize = 4 * 1024 * 1024;

/// Why something cannot be a cell's. Nothing was done. Whose fault: the caller's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CellError {
    /// Not the name of a family.
    #[error("{0:?} is no name of a family; use 1 to {FAMILY_BYTES_MAX} of a-z, 0-9, _ and -")]
    InvalidFamily(String),
    /// Not a number of versions.
    #[error("a family keeps 1 to {VERSIONS_MAX} versions of a column, not {0}")]
    InvalidVersions(u16),
    /// Family and column together are longer than a sort key.
    #[error("family and column need {0} bytes in the sort key; the limit is {SORT_KEY_BYTES_MAX}: shorten the column")]
    KeyTooLong(usize),
    /// A time for a cell that has none of its own.
    #[error("the family keeps one version, whose time is that of its write; leave the time out, or keep more versions")]
    TimestampNotAllowed,
    /// Not a time.
    #[error("{0:?} is no time; write microseconds since 1970, or a time such as 2026-11-25T10:00:04Z")]
    InvalidTimestamp(String),
}

/// Microseconds since 1970, as Bigtable has them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp(u64);

/// A family of columns, and how much of them it keeps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ColumnFamily {
    name: String,
    versions: u16,
    ttl: Option<Duration>,
}

/// A column of a row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Column {
    /// The family's name.
    pub family: String,
    /// Its own name: any bytes.
    pub name: Bytes,
}

/// Which cells of a row.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum CellSelection {
    /// All of them.
    #[default]
    Row,
    /// Those of a family.
    Family(String),
    /// Those of one column.
    Column(Column),
    /// Those of the family's columns whose names begin so.
    Columns(Column),
}

/// A version of a column.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cell {
    /// The column that the cell is a version of.
    pub column: Column,
    /// When it was written, or what its writer said.
    pub time: Timestamp,
    /// When it is over, if ever.
    pub expires_at: Option<WallTime>,
    /// What is in it.
    pub value: Bytes,
    /// The sort key of its item.
    pub sort: Bytes,
}

impl CellSelection {
    /// What the sort keys of these cells begin with, and no others.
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
    /// This many microseconds after 1970.
    #[must_use]
    pub const fn from_micros(micros: u64) -> Self {
        Self(micros)
    }

    /// Microseconds since 1970.
    #[must_use]
    pub const fn as_micros(self) -> u64 {
        self.0
    }
}

/// What a clock says. One before 1970 makes every cell as old as can be.
impl From<SystemTime> for Timestamp {
    fn from(now: SystemTime) -> Self {
        let since = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        Self(u64::try_from(since.as_micros()).unwrap_or(u64::MAX))
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The last microsecond of the year 9999: what stands in four digits.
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
        micros.map(Self).ok_or_else(|| CellError::InvalidTimestamp(text.chars().take(64).collect()))
    }
}

impl ColumnFamily {
    /// A family that keeps the newest so many versions of each column.
    pub fn new(name: &str, versions: u16) -> Result<Self, CellError> {
        let name = validate_family(name)?.to_owned();
        match versions {
            1..=VERSIONS_MAX => Ok(Self { name, versions, ttl: None }),
            _ => Err(CellError::InvalidVersions(versions)),
        }
    }

    /// Its cells are over so long after they were written. Without it they live as their table says.
    #[must_use]
    pub const fn with_ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// How long its cells live, where it says so.
    #[must_use]
    pub const fn ttl(&self) -> Option<Duration> {
        self.ttl
    }

    /// Its name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// How many versions of a column it keeps.
    #[must_use]
    pub const fn versions(&self) -> u16 {
        self.versions
    }

    /// The sort key that a new cell has. A family of one version has one place for each column. One of more is to be
    /// given the cells that the column has, and what the clock says.
    pub fn sort_key(
        &self,
        column: Bytes,
        time: Option<Timestamp>,
        existing: &[Cell],
        now: Timestamp,
    ) -> Result<Bytes, CellError> {
        let prefix = CellSelection::Column(self.column(column)).prefix()?;
        if self.versions == 1 {
            return if time.is_some() { Err(CellError::TimestampNotAllowed) } else { Ok(prefix) };
        }
        let newest = existing.iter().map(|cell| cell.time.0.saturating_add(1)).max();
        let Timestamp(micros) = time.unwrap_or(Timestamp(newest.map_or(now.0, |newest| newest.max(now.0))));
        let sort_key = [prefix.as_ref(), &(!micros).to_be_bytes()].concat();
        if sort_key.len() > SORT_KEY_BYTES_MAX {
            Err(CellError::KeyTooLong(sort_key.len()))
        } else {
            Ok(sort_key.into())
        }
    }

    /// Which cells of a column are beyond the newest n, once there is one at this place.
    #[must_use]
    pub fn excess_cells<'a>(&self, existing: &'a [Cell], sort_key: &Bytes) -> Vec<&'a Cell> {
        let Some((_, new)) = parse_sort_key(sort_key) else { return Vec::new() };
        let mut others: Vec<&Cell> = existing.iter().filter(|cell| cell.sort != *sort_key).collect();
        others.sort_by_key(|cell| Reverse(cell.time));
        let newer = others.iter().take_while(|cell| new.is_some_and(|new| cell.time > new)).count();
        // The new one takes the place behind those that are newer, and may itself be too old to be kept.
        let kept = usize::from(self.versions) - usize::from(newer < usize::from(self.versions));
        others.into_iter().skip(kept).collect()
    }

    /// A column of the family.
    #[must_use]
    pub fn column(&self, name: Bytes) -> Column {
        Column { family: self.name.clone(), name }
    }
}

impl Cell {
    /// The cell that an item is, by its sort key and its versions, of which the latest counts. None when it is no
    /// cell's.
    #[must_use]
    pub fn read<'a>(sort: &Bytes, versions: impl IntoIterator<Item = impl Into<StampedValue<'a>>>) -> Option<Self> {
        let (column, time) = parse_sort_key(sort)?;
        let latest = versions.into_iter().map(Into::into).max_by_key(|entry| entry.stamp);
        let StampedValue { stamp, expires_at, value, .. } = latest?;
        let time = time.unwrap_or(Timestamp(stamp.hlc.wall_time().as_millis().saturating_mul(1_000)));
        Some(Self { column, time, expires_at, value: value.clone(), sort: sort.clone() })
    }

    /// `{"family": "depends", "column": "libc6", "time_micros": 1764000000000000, "value": ">= 2.36"}`, and
    /// `expires_at` for one that ever is over.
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

/// A row that is put together from pages of its items.
#[derive(Debug)]
pub struct RowBuilder {
    versions: usize,
    columns_max: usize,
    columns: usize,
    cells: Vec<Cell>,
    /// Bytes of the complete columns.
    bytes: usize,
    /// Where the column begins that is not complete.
    column_start: usize,
}

impl RowBuilder {
    /// Takes the newest so many versions of each column, and at most so many columns; fewer when they are large.
    #[must_use]
    pub const fn new(versions: u16, columns_max: usize) -> Self {
        Self { versions: versions as usize, columns_max, columns: 0, cells: Vec::new(), bytes: 0, column_start: 0 }
    }

    /// Takes the next item's cell. False when the row has all that it may have, and this cell is of another column.
    pub fn push(&mut self, cell: Cell) -> bool {
        if self.cells.get(self.column_start).is_some_and(|first| first.column != cell.column) {
            self.finish_column();
        }
        let is_full = self.columns == self.columns_max || self.bytes >= PAGE_BYTES;
        if is_full && self.column_start == self.cells.len() {
            return false;
        }
        self.cells.push(cell);
        if self.cells.len() - self.column_start > self.versions {
            self.keep_newest();
        }
        true
    }

    /// The cells, and if the row was cut the sort key behind which the next column begins.
    #[must_use]
    pub fn finish(mut self, is_truncated: bool) -> (Vec<Cell>, Option<Bytes>) {
        self.finish_column();
        let end = self.cells.last().filter(|_| is_truncated).map(|last| last.column.end());
        (self.cells, end)
    }

    fn finish_column(&mut self) {
        if self.column_start < self.cells.len() {
            self.keep_newest();
            self.bytes +=
                self.cells.iter().skip(self.column_start).map(|cell| cell.sort.len() + cell.value.len()).sum::<usize>();
            self.column_start = self.cells.len();
            self.columns += 1;
        }
    }

    /// One from when the family kept one version comes first, and may be the oldest.
    fn keep_newest(&mut self) {
        let column = self.cells.get_mut(self.column_start..).unwrap_or_default();
        column.sort_by_key(|cell| Reverse(cell.time));
        self.cells.truncate(self.column_start + self.versions);
    }
}

impl Column {
    /// Behind the sort keys of all its cells, and before those of any other column.
    fn end(&self) -> Bytes {
        let mut key = column_prefix(&self.family, &self.name);
        key.put_slice(&[0, 1]);
        key.into()
    }
}

/// What the sort keys of all columns of a family begin with whose name begins so.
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

/// Column and time of a sort key; none when it is no cell's.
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
    let truncated = || name.chars().take(FAMILY_BYTES_MAX).collect();
    if is_valid_family(name) { Ok(name) } else { Err(CellError::InvalidFamily(truncated())) }
}

fn is_valid_family(name: &str) -> bool {
    let is_valid = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-');
    (1..=FAMILY_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_valid)
}

mod table;
pub use table::RowStore;

#[cfg(test)]
mod tests;
