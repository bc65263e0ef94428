//! Paged scans of the keys, items or rows of a table.
//!
//! An *ordered table* is read with one range per stripe, and the results are merged in key order (`merge`). Any other
//! table is listed in hash order, and each listed key is read with a range of its own (`listed`). In both cases an item
//! has the guarantees of a get, and `collect` builds the page.
//!
//! # Invariants
//!
//! I34 (ordered scans are sorted): an item is returned only when every stripe has been read up to its position.
//!
//! # Limitations
//!
//! A page is no snapshot. The work for a page is limited, so it may be short or empty without being the last.

mod collect;
mod listed;
mod merge;
#[cfg(test)]
mod tests;

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::replica::KeysCursor;
use quorate_protocol::types::limits::KEY_BYTES_MAX;
use quorate_protocol::types::{Address, Consistency, TableKindError, TableName, end_of_prefix};
use quorate_protocol::wire::{Failure, FailureCode, GetReply, RANGE_BYTES_MAX, RANGE_ITEMS_MAX, RangeRequest};

use self::collect::{Collector, Content, UnrankedCell};
pub use self::listed::fetch_pages;
use self::merge::PageReader;
use crate::item_store::{ScanStore, read_page};
use crate::row::{Cell, CellError, CellSelection, VERSIONS_MAX};

/// The maximum number of keys, items or rows in a page.
pub const SCAN_LIMIT_MAX: u16 = RANGE_ITEMS_MAX;
/// The maximum of [`TableScan::bytes`].
pub const SCAN_BYTES_MAX: u32 = RANGE_BYTES_MAX;

/// A request for one page of a table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableScan {
    /// The table to read.
    pub table: TableName,
    /// The bytes with which the keys start. Unless the table is ordered, all of its keys are listed to find them.
    pub prefix: Bytes,
    /// The inclusive lower bound of the keys. Needs an ordered table, and may be combined with a prefix.
    pub from: Option<Bytes>,
    /// The exclusive upper bound of the keys. Needs an ordered table, and may be combined with a prefix.
    pub until: Option<Bytes>,
    /// The cursor of the previous page.
    pub after: Option<KeysCursor>,
    /// The maximum number of keys, items or rows, from 1 to [`SCAN_LIMIT_MAX`].
    pub limit: u16,
    /// The size of the keys and values at which the page ends, from 1 to [`SCAN_BYTES_MAX`]. The last item may exceed
    /// it.
    pub bytes: u32,
    /// The read quorum. Its strictness applies only to items on which the replicas differ.
    pub consistency: Consistency,
    /// The time after which the page ends early. Requests in flight still have the timeout of the store.
    pub time_limit: Option<Duration>,
}

/// One page of a scan. It may be short or empty without being the last.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScanPage<T> {
    /// The results: in byte order of their keys if the table is ordered, and otherwise in hash order.
    pub entries: Vec<T>,
    /// The cursor of the next page, or `None` if this is the last.
    pub next: Option<KeysCursor>,
}

/// An item that a scan has read. The items of a key are in sort key order, and may span pages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScanItem {
    /// The address of the item.
    pub address: Address,
    /// At least one version, and the context or revision, as a get would return them.
    pub item: GetReply,
}

/// A row that a scan has read. A row that is too large for a page of its own continues in the next, under the same key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScanRow {
    /// The key of the row.
    pub key: Bytes,
    /// At least one cell. The cells are sorted by family and column, with the newest version first.
    pub cells: Vec<Cell>,
}

/// A failure of a scan other than that of a request. Unless a variant says otherwise, a retry cannot succeed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ScanError {
    /// `from` or `until` was given for a table in hash order.
    #[error(
        "table {0:?} keeps its keys in hash order and does not support `from` or `until`; use a prefix, or an ordered \
         table, whose name has a number of stripes, such as {example}",
        example = .0.ordered_example()
    )]
    NotOrdered(TableName),
    /// `from` is greater than `until`.
    #[error("invalid range: `from` is greater than `until`; keys are scanned in ascending byte order")]
    ReversedBounds,
    /// The named bound has this many bytes, more than any key.
    #[error("`{0}` has {1} bytes; the limit is {KEY_BYTES_MAX}")]
    BoundTooLong(&'static str, usize),
    /// The limit is out of range.
    #[error("invalid page limit {0}; use 1 to {SCAN_LIMIT_MAX}")]
    InvalidLimit(u16),
    /// The size of the page is out of range.
    #[error("invalid page size {0}; use 1 to {SCAN_BYTES_MAX} bytes")]
    InvalidBytes(u32),
    /// The cursor belongs to the named table.
    #[error("the cursor belongs to another table ({0:?})")]
    CursorOfOtherTable(TableName),
    /// The cursor belongs to a scan with other bounds.
    #[error("the cursor is outside the requested range; use a cursor that was returned for the same range")]
    CursorOutside,
    /// Rows were requested from a `.cas` table.
    #[error(transparent)]
    TableKind(#[from] TableKindError),
    /// The selection of cells is invalid.
    #[error(transparent)]
    Cell(#[from] CellError),
    /// The time limit passed before any key was listed. A retry with a longer one may succeed.
    #[error("no key was found before the timeout; the table may have few keys; increase the timeout")]
    TimedOut,
    /// A node has returned keys that are malformed or out of order. A retry may reach another node.
    #[error("a node returned an invalid page of keys; retry, and check the logs of the nodes for corruption")]
    InvalidReply,
}

impl From<ScanError> for Failure {
    fn from(error: ScanError) -> Self {
        let code = match error {
            ScanError::Cell(error) => return error.into(),
            ScanError::BoundTooLong(..) => FailureCode::TooLarge,
            ScanError::TimedOut => FailureCode::TimedOut,
            ScanError::InvalidReply => FailureCode::Unreadable,
            _ => FailureCode::BadInput,
        };
        Self::new(code, error.to_string())
    }
}

impl TableScan {
    /// Creates a request for the first 100 entries or 1 MiB of `table`, with the cluster's default R.
    #[must_use]
    pub const fn new(table: TableName) -> Self {
        Self {
            table,
            prefix: Bytes::new(),
            from: None,
            until: None,
            after: None,
            limit: 100,
            bytes: 1024 * 1024,
            consistency: Consistency::sloppy(0),
            time_limit: None,
        }
    }

    /// Reads a page of the keys that have an item with a value.
    pub async fn keys<S>(&self, store: &S) -> Result<ScanPage<Bytes>, S::Error>
    where
        S: ScanStore<Error: From<ScanError>>,
    {
        let (page, next) = self.read(store, Content::Keys).await?;
        Ok(ScanPage { entries: page.items.into_iter().map(|found| found.address.key().clone()).collect(), next })
    }

    /// Reads a page of items with their values.
    pub async fn items<S>(&self, store: &S) -> Result<ScanPage<ScanItem>, S::Error>
    where
        S: ScanStore<Error: From<ScanError>>,
    {
        let (page, next) = self.read(store, Content::Items).await?;
        Ok(ScanPage { entries: page.items, next })
    }

    /// Reads a page of the rows that have a selected cell, with the newest `versions` cells of each selected column.
    pub async fn rows<S>(
        &self,
        store: &S,
        selection: &CellSelection,
        versions: u16,
    ) -> Result<ScanPage<ScanRow>, S::Error>
    where
        S: ScanStore<Error: From<ScanError>>,
    {
        self.table.require_ordinary("rows").map_err(ScanError::from)?;
        if !(1..=VERSIONS_MAX).contains(&versions) {
            return Err(ScanError::from(CellError::InvalidVersions(versions)).into());
        }
        let sort_prefix = selection.prefix().map_err(ScanError::from)?;
        let (page, next) = self.read(store, Content::Rows { sort_prefix, versions }).await?;
        Ok(ScanPage { entries: page.rows, next })
    }

    /// Checks the bounds, the limits and the cursor. Every read does this first.
    pub fn validate(&self) -> Result<(), ScanError> {
        let is_ordered = self.table.stripes().is_some();
        if !is_ordered && (self.from.is_some() || self.until.is_some()) {
            return Err(ScanError::NotOrdered(self.table.clone()));
        }
        let bounds = [("prefix", Some(&self.prefix)), ("from", self.from.as_ref()), ("until", self.until.as_ref())];
        for (name, bound) in bounds {
            if let Some(bound) = bound.filter(|bound| bound.len() > KEY_BYTES_MAX) {
                return Err(ScanError::BoundTooLong(name, bound.len()));
            }
        }
        if self.until.is_some() && self.from > self.until {
            return Err(ScanError::ReversedBounds);
        }
        if !(1..=SCAN_LIMIT_MAX).contains(&self.limit) {
            return Err(ScanError::InvalidLimit(self.limit));
        }
        if !(1..=SCAN_BYTES_MAX).contains(&self.bytes) {
            return Err(ScanError::InvalidBytes(self.bytes));
        }
        match self.after.as_ref().map(KeysCursor::last) {
            Some(last) if *last.table() != self.table => Err(ScanError::CursorOfOtherTable(last.table().clone())),
            // In hash order, a page can end at a key without the prefix.
            Some(last) if is_ordered && !self.contains(last.key()) => Err(ScanError::CursorOutside),
            _ => Ok(()),
        }
    }

    async fn read<S>(&self, store: &S, content: Content) -> Result<(Collector, Option<KeysCursor>), S::Error>
    where
        S: ScanStore<Error: From<ScanError>>,
    {
        self.validate()?;
        let mut reader = PageReader::new(store, self, Collector::new(self, content));
        let is_last = match self.table.stripes() {
            Some(stripes) => reader.read_stripes(stripes).await?,
            None => reader.read_listed().await?,
        };
        let mut page = reader.page;
        if is_last {
            return Ok((page, None));
        }
        if let Some(cell) = page.end() {
            page.rank(Box::pin(self.is_displaced(store, cell)).await?);
        }
        let next = page.take_cursor(&self.table)?;
        Ok((page, Some(next)))
    }

    /// Returns whether the rest of the column has enough newer cells to displace `cell`. Reads no values.
    async fn is_displaced<S>(&self, store: &S, cell: UnrankedCell) -> Result<bool, S::Error>
    where
        S: ScanStore<Error: From<ScanError>>,
    {
        let UnrankedCell { key, mut after, until, time, room } = cell;
        let mut newer = 0;
        loop {
            let first =
                Address::new(self.table.as_bytes().clone(), key.clone(), after).or(Err(ScanError::InvalidReply))?;
            let request = RangeRequest {
                after_first: true,
                until: until.clone(),
                without_values: true,
                limit: room.min(RANGE_ITEMS_MAX),
                consistency: self.consistency,
                ..RangeRequest::from(first)
            };
            let page = read_page(store, request).await?;
            for found in page.items.iter().flat_map(|(sort, item)| Cell::read(sort, &item.versions)) {
                newer += u16::from(found.time > time);
                if found.time <= time || newer == room {
                    return Ok(newer == room);
                }
            }
            let Some(last) = page.last_key else { return Ok(false) };
            after = last;
        }
    }

    /// Returns the smallest key that the prefix and `from` allow.
    fn first_key(&self) -> &Bytes {
        self.from.as_ref().map_or(&self.prefix, |from| from.max(&self.prefix))
    }

    /// Returns the exclusive upper bound that follows from the prefix and `until`.
    fn end_key(&self) -> Option<Bytes> {
        let prefix_end = Some(end_of_prefix(&self.prefix)).filter(|end| !end.is_empty());
        prefix_end.into_iter().chain(self.until.clone()).min()
    }

    fn contains(&self, key: &Bytes) -> bool {
        key.starts_with(&self.prefix) && key >= self.first_key() && self.until.as_ref().is_none_or(|until| key < until)
    }
}

/// A point in a table, directly after an item or a key. Its order is that of an ordered table.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    key: Bytes,
    after: After,
}

/// The part of a key that precedes a [`Position`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum After {
    /// The items up to this sort key.
    Item(Bytes),
    /// All items.
    Key,
}

impl Position {
    fn after_item(address: &Address) -> Self {
        Self { key: address.key().clone(), after: After::Item(address.sort().clone()) }
    }

    fn after_key(key: &Bytes) -> Self {
        Self { key: key.clone(), after: After::Key }
    }
}
