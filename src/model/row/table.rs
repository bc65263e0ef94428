//! The cells of a row over the items of its key.

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_protocol::types::{Address, Expiry, ExpiryError, WriteId};
use quorate_protocol::wire::{Cursor, CursorError, GetReply, PutReply, RANGE_ITEMS_MAX, RangeRequest, Want};

use super::{Cell, CellError, Family, Row, Selection, Timestamp};
use crate::item_store::{Items, ItemsPage, Terms, read_page};

/// Cells that are deleted at once.
const AT_ONCE: usize = 32;

/// The cells of one row, wherever its items are.
#[derive(Debug, Clone)]
pub struct Cells<I> {
    /// The items of the cluster.
    pub items: I,
    /// The row's key, with an empty sort key.
    pub row: Address,
    /// What each read and write is to reach.
    pub terms: Terms,
}

/// A sort key, and what lies there.
type Found = (Bytes, GetReply);

fn cell_of((sort, got): &Found) -> Option<Cell> {
    Cell::read(sort, &got.versions)
}

impl<I> Cells<I>
where
    I: Items<Error: From<CellError> + From<CursorError> + From<ExpiryError>>,
{
    /// Reads cells into a page, and says where the next one begins.
    pub async fn read(
        &self,
        selection: &Selection,
        mut page: Row,
        after: Option<&Cursor>,
    ) -> Result<(Vec<Cell>, Option<Cursor>), I::Error> {
        let mut range = self.range(selection)?;
        if let Some(after) = after {
            range = range.after(after)?;
        }
        loop {
            let ItemsPage { items, reach } = read_page(&self.items, range.clone()).await?;
            let is_cut = items.iter().filter_map(cell_of).any(|cell| !page.take(cell));
            let Some(reach) = reach.filter(|_| !is_cut) else {
                let (cells, end) = page.finish(is_cut);
                return Ok((cells, end.map(Cursor::behind)));
            };
            range = range.after(&Cursor::behind(reach))?;
        }
    }

    /// Writes a cell. In a family of more than one version the column is read before, and what is beyond its newest
    /// versions deleted behind. `now` is the cell's time when none is named.
    pub async fn put(
        &self,
        (family, column): (&Family, Bytes),
        (time, now): (Option<Timestamp>, Timestamp),
        value: Bytes,
        write_id: WriteId,
    ) -> Result<PutReply, I::Error> {
        let mut there = Vec::new();
        if family.versions() > 1 {
            let mut next = Some(self.places(&Selection::Column(family.column(column.clone())))?);
            while let Some(range) = next.take() {
                let (found, rest) = self.page_of_places(range).await?;
                there.extend(found);
                next = rest;
            }
        }
        let cells: Vec<Cell> = there.iter().filter_map(cell_of).collect();
        let place = family.place(column, time, &cells, now)?;
        let expires_at = match family.lifetime() {
            Some(ttl) => Expiry::after(ttl, self.items.now())?,
            None => Expiry::NEVER,
        };
        let beyond: Vec<Bytes> = family.beyond(&cells, &place).into_iter().map(|cell| cell.sort.clone()).collect();
        let request = self.terms.put((self.item(place)?, write_id), Want::Replace, (value, expires_at), Bytes::new());
        let written = self.items.put(request).await?;
        there.retain(|(sort, _)| beyond.contains(sort));
        // The cell is written. Readers do not see old ones that stay, and the next write deletes them.
        drop(self.delete_all(there).await);
        Ok(written)
    }

    /// Deletes cells, with all their versions, and says how many there were. Those that are written meanwhile stay.
    pub async fn delete(&self, selection: &Selection) -> Result<usize, I::Error> {
        let (mut next, mut deleted) = (Some(self.places(selection)?), 0);
        while let Some(range) = next.take() {
            let (found, rest) = self.page_of_places(range).await?;
            deleted += found.len();
            self.delete_all(found).await?;
            next = rest;
        }
        Ok(deleted)
    }

    /// A page of cells without their values, and the range behind it.
    async fn page_of_places(&self, range: RangeRequest) -> Result<(Vec<Found>, Option<RangeRequest>), I::Error> {
        let ItemsPage { mut items, reach } = read_page(&self.items, range.clone()).await?;
        items.retain(|item| cell_of(item).is_some());
        Ok((items, reach.map(|reach| range.after(&Cursor::behind(reach))).transpose()?))
    }

    /// Deletes exactly what was read, up to the first error.
    async fn delete_all(&self, found: Vec<Found>) -> Result<(), I::Error> {
        let delete = |(sort, got): Found| async move {
            let at = (self.item(sort)?, WriteId::new(self.items.draw()));
            let request = self.terms.put(at, Want::Delete, (Bytes::new(), Expiry::NEVER), got.token);
            self.items.put(request).await.map(drop)
        };
        stream::iter(found).map(delete).buffer_unordered(AT_ONCE).try_collect().await
    }

    fn places(&self, selection: &Selection) -> Result<RangeRequest, I::Error> {
        Ok(RangeRequest { without_values: true, ..self.range(selection)? })
    }

    fn range(&self, selection: &Selection) -> Result<RangeRequest, I::Error> {
        let range = RangeRequest::from(self.item(selection.prefix()?)?).within_prefix();
        let Terms { r, strictness, .. } = self.terms;
        Ok(RangeRequest { limit: RANGE_ITEMS_MAX, r, strictness, ..range })
    }

    fn item(&self, sort: Bytes) -> Result<Address, CellError> {
        let len = sort.len();
        let address = Address::new(self.row.table().as_bytes().clone(), self.row.key().clone(), sort);
        address.map_err(|_| CellError::Long(len))
    }
}
