//! Reads, writes and deletes the cells of a row through an item store.

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_protocol::types::{Address, Expiry, ExpiryError, WriteId};
use quorate_protocol::wire::{Cursor, CursorError, GetReply, PutReply, RANGE_ITEMS_MAX, RangeRequest, WriteMode};

use super::{Cell, CellError, CellSelection, ColumnFamily, RowBuilder, Timestamp};
use crate::item_store::{ItemStore, ItemsPage, QuorumOptions, read_page};

/// The number of cells that are deleted concurrently.
const DELETE_CONCURRENCY: usize = 32;

/// A handle for reading and writing one Bigtable-style row, whose cells are stored as separate items in an
/// [`ItemStore`].
#[derive(Debug, Clone)]
pub struct RowStore<I> {
    /// The item store that holds the cells.
    pub items: I,
    /// The row's key, with an empty sort key.
    pub row: Address,
    /// The quorum options of every read and write.
    pub quorum: QuorumOptions,
}

/// An item's sort key and its versions.
type KeyedReply = (Bytes, GetReply);

fn parse_cell((sort, reply): &KeyedReply) -> Option<Cell> {
    Cell::read(sort, &reply.versions)
}

impl<I> RowStore<I>
where
    I: ItemStore<Error: From<CellError> + From<CursorError> + From<ExpiryError>>,
{
    /// Reads the selected cells until `page` is full. Returns them with the cursor of the next page, if any.
    pub async fn read(
        &self,
        selection: &CellSelection,
        mut page: RowBuilder,
        after: Option<&Cursor>,
    ) -> Result<(Vec<Cell>, Option<Cursor>), I::Error> {
        let mut range = self.range(selection)?;
        if let Some(after) = after {
            range = range.after(after)?;
        }
        loop {
            let ItemsPage { items, last_key } = read_page(&self.items, range.clone()).await?;
            let is_truncated = items.iter().filter_map(parse_cell).any(|cell| !page.push(cell));
            let Some(last_key) = last_key.filter(|_| !is_truncated) else {
                let (cells, end) = page.finish(is_truncated);
                return Ok((cells, end.map(Cursor::after)));
            };
            range = range.after(&Cursor::after(last_key))?;
        }
    }

    /// Writes a cell with the timestamp `time`, which defaults to `now`. If the family keeps several versions, reads
    /// the column first and deletes its excess versions afterward.
    pub async fn put(
        &self,
        (family, column): (&ColumnFamily, Bytes),
        (time, now): (Option<Timestamp>, Timestamp),
        value: Bytes,
        write_id: WriteId,
    ) -> Result<PutReply, I::Error> {
        let mut existing = Vec::new();
        if family.versions() > 1 {
            let mut next = Some(self.key_range(&CellSelection::Column(family.column(column.clone())))?);
            while let Some(range) = next.take() {
                let (found, rest) = self.read_key_page(range).await?;
                existing.extend(found);
                next = rest;
            }
        }
        let cells: Vec<Cell> = existing.iter().filter_map(parse_cell).collect();
        // A retry must write the item of its first attempt, because another timestamp would add another cell.
        let retried = existing.iter().find(|(_, item)| item.versions.iter().any(|it| it.write_id == write_id));
        let sort_key = match retried {
            Some((sort_key, _)) => sort_key.clone(),
            None => family.sort_key(column, time, &cells, now, write_id)?,
        };
        let expires_at = match family.ttl() {
            Some(ttl) => Expiry::relative(ttl)?,
            None => Expiry::NEVER,
        };
        let excess: Vec<Bytes> =
            family.excess_cells(&cells, &sort_key).into_iter().map(|cell| cell.sort.clone()).collect();
        let request =
            self.quorum.put((self.address(sort_key)?, write_id), WriteMode::Replace, (value, expires_at), Bytes::new());
        let written = self.items.put(request).await?;
        existing.retain(|(sort, _)| excess.contains(sort));
        // The cell is already written, so ignore a failure. The next write deletes any leftover versions.
        drop(self.delete_all(existing).await);
        Ok(written)
    }

    /// Deletes all versions of the selected cells and returns their number. Concurrently written cells survive.
    pub async fn delete(&self, selection: &CellSelection) -> Result<usize, I::Error> {
        let (mut next, mut deleted) = (Some(self.key_range(selection)?), 0);
        while let Some(range) = next.take() {
            let (found, rest) = self.read_key_page(range).await?;
            deleted += found.len();
            self.delete_all(found).await?;
            next = rest;
        }
        Ok(deleted)
    }

    /// Lists one page of a wide-column row's cells without their values. Also returns the request for the next page, if
    /// any.
    async fn read_key_page(&self, range: RangeRequest) -> Result<(Vec<KeyedReply>, Option<RangeRequest>), I::Error> {
        let ItemsPage { mut items, last_key } = read_page(&self.items, range.clone()).await?;
        items.retain(|item| parse_cell(item).is_some());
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
