//! Reads, writes and deletes the cells of a row through an item store.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_protocol::types::{Address, Expiry, ExpiryError, WallTime, WriteId};
use quorate_protocol::version::Version;
use quorate_protocol::wire::{Cursor, CursorError, GetReply, PutReply, RANGE_ITEMS_MAX, RangeRequest, WriteMode};

use super::{Cell, CellError, CellSelection, ColumnFamily, RowBuilder, Timestamp, column_len};
use crate::expiry::request_expiry;
use crate::item_store::{Attempt, ItemsPage, QuorumOptions, TimedItemStore, read_page};

/// The number of cells that are deleted concurrently.
const DELETE_CONCURRENCY: usize = 32;
/// The number of items that the first range of a read has beyond the wanted cells. They show whether the page is the
/// last, and cover a few older versions.
const SPARE_ITEMS: usize = 16;
/// The factor by which each further range of a read grows, so that many older versions take few rounds.
const RANGE_GROWTH: u16 = 4;

/// A handle for reading and writing one Bigtable-style row, whose cells are stored as separate items in an
/// [`ItemStore`](crate::item_store::ItemStore).
#[derive(Debug, Clone)]
pub struct RowStore<I> {
    /// The item store that holds the cells.
    pub items: I,
    /// The row's key, with an empty sort key.
    pub row: Address,
    /// The quorum options of every read and write.
    pub quorum: QuorumOptions,
}

/// A cell to write.
#[derive(Debug, Clone)]
pub struct CellWrite<'a> {
    /// The family, which determines the number of versions to keep and the TTL.
    pub family: &'a ColumnFamily,
    /// The name of the column.
    pub column: Bytes,
    /// The timestamp, whose cells the write replaces. By default, the write adds a cell at the time in its ID.
    pub time: Option<Timestamp>,
    /// The value.
    pub value: Bytes,
}

/// The refusal of a first attempt whose cell would not be the newest of its column. Nothing was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewerCell {
    /// The time that the new cell must exceed.
    pub time: Timestamp,
    /// An ID with a later time.
    pub next_write_id: WriteId,
}

/// An item's sort key and its versions.
type KeyedReply = (Bytes, GetReply);

fn parse_cells((sort, reply): &KeyedReply) -> Vec<Cell> {
    Cell::read(sort, &reply.versions)
}

/// Returns the sort key of the cell that an earlier attempt has written. Its ID may have had no time then.
fn earlier_attempt(existing: &[KeyedReply], write_id: WriteId) -> Option<&Bytes> {
    let is_own = |version: &Version| version.origin.write_id == write_id;
    existing.iter().find(|(_, item)| item.versions.iter().any(is_own)).map(|(sort, _)| sort)
}

impl<I> RowStore<I>
where
    I: TimedItemStore<Error: From<CellError> + From<CursorError> + From<ExpiryError>>,
{
    /// Reads the selected cells until `page` is full. Returns them with the cursor of the next page, if any.
    pub async fn read(
        &self,
        selection: &CellSelection,
        mut page: RowBuilder,
        after: Option<&Cursor>,
    ) -> Result<(Vec<Cell>, Option<Cursor>), I::Error> {
        let columns = if matches!(selection, CellSelection::Column(_)) { 1 } else { page.columns_max };
        let wanted = columns.saturating_mul(page.versions).saturating_add(SPARE_ITEMS);
        let limit = u16::try_from(wanted).unwrap_or(u16::MAX).min(RANGE_ITEMS_MAX);
        let mut range = RangeRequest { limit, ..self.range(selection)? };
        if let Some(after) = after {
            range = range.after(after)?;
        }
        loop {
            let ItemsPage { items, last_key, .. } = read_page(&self.items, range.clone()).await?;
            let is_truncated = items.iter().flat_map(parse_cells).any(|cell| !page.push(cell));
            let position = last_key.filter(|_| !is_truncated).map(|last_key| page.skip_older_versions(last_key));
            let Some(position) = position.filter(|position| range.until.is_empty() || *position < range.until) else {
                let (cells, end) = page.finish(is_truncated);
                return Ok((cells, end.map(Cursor::after)));
            };
            range = range.after(&Cursor::after(position))?;
            range.limit = (range.limit * RANGE_GROWTH).min(RANGE_ITEMS_MAX);
        }
    }

    /// Writes a cell under an ID that the caller has just generated, and replaces that ID if the cell would not be the
    /// newest. If the family keeps several versions, reads the column first and deletes its excess versions afterward.
    pub async fn put(&self, cell: CellWrite<'_>, write_id: &mut WriteId) -> Result<PutReply, I::Error> {
        let existing = self.read_column(&cell).await?;
        if let Some(newer) = self.find_newer(&cell, &existing, *write_id) {
            *write_id = newer.next_write_id;
            // Each such write moves the column on by a millisecond, so faster ones would run away from the clock.
            if write_id.time() > self.items.now() {
                self.items.sleep(Duration::from_millis(1)).await;
            }
        }
        self.write(cell, existing, *write_id, Attempt::First).await
    }

    /// Like [`Self::put`], for an ID that a client has supplied. Only that client can replace it, because it may have
    /// sent other attempts.
    pub async fn put_attempt(
        &self,
        cell: CellWrite<'_>,
        write_id: WriteId,
        attempt: Attempt,
    ) -> Result<Result<PutReply, NewerCell>, I::Error> {
        let existing = self.read_column(&cell).await?;
        if attempt == Attempt::First
            && let Some(newer) = self.find_newer(&cell, &existing, write_id)
        {
            return Ok(Err(newer));
        }
        self.write(cell, existing, write_id, attempt).await.map(Ok)
    }

    /// Lists the cells of the column without their values, unless the family keeps only one version.
    async fn read_column(&self, cell: &CellWrite<'_>) -> Result<Vec<KeyedReply>, I::Error> {
        let mut existing = Vec::new();
        if cell.family.versions() > 1 {
            let mut next = Some(self.key_range(&CellSelection::Column(cell.family.column(cell.column.clone())))?);
            while let Some(range) = next.take() {
                let (found, rest) = self.read_key_page(range).await?;
                existing.extend(found);
                next = rest;
            }
        }
        Ok(existing)
    }

    /// Returns the newest cell, if the time in `write_id` would place `cell` at or before it.
    fn find_newer(&self, cell: &CellWrite<'_>, existing: &[KeyedReply], write_id: WriteId) -> Option<NewerCell> {
        let now = self.items.now();
        let own = Timestamp::of_write(write_id, now).filter(|_| cell.time.is_none())?;
        let time = existing.iter().flat_map(parse_cells).map(|cell| cell.time).max()?;
        (time >= own && earlier_attempt(existing, write_id).is_none()).then(|| NewerCell {
            time,
            next_write_id: WriteId::generate(
                now.max(WallTime::from_millis(time.as_micros() / 1_000 + 1)),
                self.items.new_write_id().caller(),
            ),
        })
    }

    async fn write(
        &self,
        CellWrite { family, column, time, value }: CellWrite<'_>,
        mut existing: Vec<KeyedReply>,
        write_id: WriteId,
        attempt: Attempt,
    ) -> Result<PutReply, I::Error> {
        let cells: Vec<Cell> = existing.iter().flat_map(parse_cells).collect();
        let sort_key = match earlier_attempt(&existing, write_id) {
            Some(sort_key) => sort_key.clone(),
            None => family.sort_key(column, time, &cells, self.items.now(), write_id)?,
        };
        let expires_at = request_expiry(family.ttl(), || self.items.now())?;
        let excess: Vec<Bytes> =
            family.excess_cells(&cells, &sort_key).into_iter().map(|cell| cell.sort.clone()).collect();
        let own = cells.iter().find(|cell| cell.sort == sort_key);
        let is_overtaken = own.is_some_and(|own| cells.iter().any(|cell| cell.time > own.time));
        let (mode, quorum) = if family.versions() > 1 && time.is_none() {
            // A concurrent write may have chosen the same sort key, and its cell must stay.
            (WriteMode::Put, self.quorum)
        } else {
            (WriteMode::Replace, self.quorum.for_timestamped(write_id, self.items.now()))
        };
        let request = quorum.put((self.address(sort_key)?, write_id), mode, (value, expires_at), Bytes::new());
        let written = self.items.put_attempt(request, attempt).await?;
        // A late attempt adds nothing if its cell has been followed by others or deleted, so it must not make room.
        if !is_overtaken && written.versions > 0 {
            existing.retain(|(sort, _)| excess.contains(sort));
            // The cell is already written, so ignore a failure. The next write deletes any leftover versions.
            drop(self.delete_all(existing).await);
        }
        Ok(written)
    }

    /// Deletes all versions of the selected cells and returns their number. Concurrently written cells survive.
    pub async fn delete(&self, selection: &CellSelection) -> Result<usize, I::Error> {
        let mut next = Some(self.key_range(selection)?);
        let mut deleted = 0;
        while let Some(range) = next.take() {
            let (found, rest) = self.read_key_page(range).await?;
            deleted += found.iter().flat_map(parse_cells).count();
            self.delete_all(found).await?;
            next = rest;
        }
        Ok(deleted)
    }

    /// Lists one page of a wide-column row's cells without their values. Also returns the request for the next page, if
    /// any.
    async fn read_key_page(&self, range: RangeRequest) -> Result<(Vec<KeyedReply>, Option<RangeRequest>), I::Error> {
        let ItemsPage { mut items, last_key, .. } = read_page(&self.items, range.clone()).await?;
        items.retain(|(sort, _)| column_len(sort).is_some());
        Ok((items, last_key.map(|last_key| range.after(&Cursor::after(last_key))).transpose()?))
    }

    /// Deletes exactly the versions in `found`, stopping at the first error.
    async fn delete_all(&self, found: Vec<KeyedReply>) -> Result<(), I::Error> {
        let delete = |(sort, reply): KeyedReply| async move {
            let at = (self.address(sort)?, self.items.new_write_id());
            let request = self.quorum.put(at, WriteMode::Delete, (Bytes::new(), Expiry::NEVER), reply.token);
            self.items.put(request).await.map(drop)
        };
        stream::iter(found).map(delete).buffer_unordered(DELETE_CONCURRENCY).try_collect().await
    }

    fn key_range(&self, selection: &CellSelection) -> Result<RangeRequest, I::Error> {
        Ok(RangeRequest { without_values: true, ..self.range(selection)? })
    }

    fn range(&self, selection: &CellSelection) -> Result<RangeRequest, I::Error> {
        let range = RangeRequest::from(self.address(selection.prefix()?)?).within_prefix();
        let consistency = self.quorum.read();
        Ok(RangeRequest { limit: RANGE_ITEMS_MAX, consistency, ..range })
    }

    fn address(&self, sort: Bytes) -> Result<Address, CellError> {
        let len = sort.len();
        let address = Address::new(self.row.table().as_bytes().clone(), self.row.key().clone(), sort);
        address.map_err(|_| CellError::KeyTooLong(len))
    }
}
