//! The assembly of a page from items that arrive in order.

use bytes::Bytes;
use quorate_protocol::replica::KeysCursor;
use quorate_protocol::types::{Address, TableName, end_of_prefix};
use quorate_protocol::wire::GetReply;

use super::{After, Position, ScanError, ScanItem, ScanRow, TableScan};
use crate::row::{Cell, Timestamp, column_len};

/// The kind of entries that a page has.
#[derive(Debug)]
pub(super) enum Content {
    Keys,
    Items,
    Rows { sort_prefix: Bytes, versions: u16 },
}

/// A page under construction, and the position up to which it is complete.
#[derive(Debug)]
pub(super) struct Collector {
    pub(super) content: Content,
    /// The items, or the first item of each key.
    pub(super) items: Vec<ScanItem>,
    pub(super) rows: Vec<ScanRow>,
    /// The position of the next page, or `None` at the start of the scan.
    pub(super) position: Option<Position>,
    start: Option<Position>,
    limit: usize,
    bytes_left: usize,
    /// The position before the last row.
    row_start: Option<Position>,
    /// The column of the last cell.
    column: Option<OpenColumn>,
    /// The column in which the previous page ended.
    resumed_column: Option<OpenColumn>,
}

/// A column that may have more versions.
#[derive(Debug, Clone)]
struct OpenColumn {
    key: Bytes,
    /// The sort key of its cells without their timestamps.
    sort_prefix: Bytes,
    /// The number of its cells on earlier pages.
    earlier: u16,
    /// The number of its cells on earlier pages, plus those on this one that have a timestamp in their sort key.
    seen: u16,
    /// The index of its first cell in the last row.
    first_cell: usize,
}

/// A cell without a timestamp in the column at which a page ends. The later pages cannot see it, so this one must find
/// out whether it is among the newest versions.
#[derive(Debug)]
pub(super) struct UnrankedCell {
    pub(super) key: Bytes,
    /// The sort key after which the rest of the column starts.
    pub(super) after: Bytes,
    /// The exclusive upper bound of the column's sort keys.
    pub(super) until: Bytes,
    pub(super) time: Timestamp,
    /// The number of newer cells in the rest of the column that displace the cell.
    pub(super) room: u16,
}

/// Returns the total size of the values of `item`.
pub(super) fn value_bytes(item: &GetReply) -> usize {
    item.versions.iter().map(|version| version.value.len()).sum()
}

impl Collector {
    pub(super) fn new(scan: &TableScan, content: Content) -> Self {
        let start = scan.after.as_ref().map(|cursor| match cursor.versions_returned() {
            Some(_) => Position::after_item(cursor.last()),
            None => Position::after_key(cursor.last().key()),
        });
        let column = scan.after.as_ref().and_then(|cursor| {
            let earlier = cursor.versions_returned()?;
            let sort = cursor.last().sort();
            let sort_prefix = sort.slice(..column_len(sort)?);
            Some(OpenColumn { key: cursor.last().key().clone(), sort_prefix, earlier, seen: earlier, first_cell: 0 })
        });
        Self {
            content,
            items: Vec::new(),
            rows: Vec::new(),
            position: start.clone(),
            start,
            limit: scan.limit.into(),
            bytes_left: scan.bytes as usize,
            row_start: None,
            resumed_column: column.clone(),
            column,
        }
    }

    /// Returns whether the page may end, because the next one would start later than this one.
    pub(super) fn has_advanced(&self) -> bool {
        self.position != self.start
    }

    /// Returns the number of entries that can still be added.
    pub(super) const fn room(&self) -> usize {
        self.limit - self.items.len() - self.rows.len()
    }

    /// Returns whether items of this total size would probably fill the page.
    pub(super) const fn is_filled_by(&self, bytes: usize) -> bool {
        !matches!(self.content, Content::Keys) && bytes >= self.bytes_left
    }

    pub(super) fn is_full(&self) -> bool {
        (self.room() == 0 || self.bytes_left == 0) && !self.is_in_last_row()
    }

    fn is_in_last_row(&self) -> bool {
        let last = self.rows.last().zip(self.position.as_ref());
        last.is_some_and(|(row, position)| row.key == position.key && position.after != After::Key)
    }

    /// Returns the bytes with which the sort keys of the wanted items start.
    pub(super) fn sort_prefix(&self) -> &[u8] {
        match &self.content {
            Content::Rows { sort_prefix, .. } => sort_prefix,
            Content::Keys | Content::Items => &[],
        }
    }

    /// Adds the next item, and advances the position past all that is not needed after it. `item` is `None` if it has
    /// no value or lacks the sort prefix. Returns `false` if the page must end before the item.
    #[must_use]
    pub(super) fn push(&mut self, address: Address, item: Option<GetReply>) -> bool {
        if let Some(row) = self.rows.last().filter(|row| self.is_in_last_row() && row.key != address.key()) {
            self.position = Some(Position::after_key(&row.key));
            if self.is_full() {
                return false;
            }
        }
        let Some(item) = item else {
            self.skip(&address);
            return true;
        };
        self.position = Some(match self.content {
            Content::Keys => Position::after_key(address.key()),
            Content::Items => Position::after_item(&address),
            Content::Rows { versions, .. } => return self.push_cell(&address, &item, versions),
        });
        let bytes = address.key().len() + address.sort().len() + value_bytes(&item);
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        self.items.push(ScanItem { address, item });
        true
    }

    fn skip(&mut self, address: &Address) {
        let prefix = self.sort_prefix();
        let sort = address.sort();
        let after = match prefix.split_last() {
            Some(_) if **sort > *prefix && !sort.starts_with(prefix) => After::Key,
            Some((_, before)) if **sort < *before => After::Item(Bytes::copy_from_slice(before)),
            _ => After::Item(sort.clone()),
        };
        self.position = Some(Position { key: address.key().clone(), after });
    }

    fn push_cell(&mut self, address: &Address, item: &GetReply, versions: u16) -> bool {
        let key = address.key();
        let sort = address.sort();
        let cells = Cell::read(sort, &item.versions);
        let Some(length) = column_len(sort).filter(|_| !cells.is_empty()) else {
            self.skip(address);
            return true;
        };
        let sort_prefix = sort.slice(..length);
        let open = self.column.clone().filter(|open| open.key == key && open.sort_prefix == sort_prefix);
        // A cell without a timestamp comes first even if it is the oldest, so it waits for the next of its column.
        if self.bytes_left == 0 && open.as_ref().is_none_or(|open| open.seen > 0) {
            return false;
        }
        let first_cell = self.rows.last().filter(|row| row.key == key).map_or(0, |row| row.cells.len());
        let mut column = open.unwrap_or(OpenColumn { key: key.clone(), sort_prefix, earlier: 0, seen: 0, first_cell });
        // A cursor cannot point into an item, so its cells are on one page.
        for cell in cells.into_iter().take(versions.saturating_sub(column.seen).into()) {
            column.seen += u16::from(length < sort.len());
            self.insert_cell(cell, &column, versions);
        }
        let last = if column.seen < versions { sort.clone() } else { end_of_prefix(&column.sort_prefix) };
        self.position = Some(Position { key: key.clone(), after: After::Item(last) });
        self.column = Some(column);
        true
    }

    fn insert_cell(&mut self, cell: Cell, column: &OpenColumn, versions: u16) {
        if self.rows.last().is_none_or(|row| row.key != column.key) {
            self.row_start.clone_from(&self.position);
            self.rows.push(ScanRow { key: column.key.clone(), cells: Vec::new() });
        }
        self.bytes_left = self.bytes_left.saturating_sub(column.key.len() + cell.sort.len() + cell.value.len());
        let cells = &mut self.rows.last_mut().expect("the row was just added").cells;
        let newer = cells[column.first_cell..].partition_point(|kept| kept.time >= cell.time);
        cells.insert(column.first_cell + newer, cell);
        cells.truncate(column.first_cell + usize::from(versions - column.earlier));
    }

    /// Ends a page that is not the last. Leaves an incomplete row to the next page, unless this page began with it.
    /// Returns the cell that the caller must [rank](Self::rank), if there is one.
    pub(super) fn end(&mut self) -> Option<UnrankedCell> {
        if self.is_in_last_row() && self.row_start != self.start {
            self.rows.pop();
            self.position = self.row_start.take();
            self.column = self.resumed_column.take();
        }
        let Content::Rows { versions, .. } = self.content else { return None };
        let Position { key, after: After::Item(after) } = self.position.clone()? else { return None };
        let column = self.column.as_ref().filter(|open| open.key == key && after.starts_with(&open.sort_prefix))?;
        let cells = &self.rows.last().filter(|row| row.key == key)?.cells;
        let time = cells.iter().rfind(|cell| cell.sort == column.sort_prefix)?.time;
        let room = versions.checked_sub(column.seen).filter(|room| *room > 0)?;
        Some(UnrankedCell { key, after, until: end_of_prefix(&column.sort_prefix), time, room })
    }

    /// Removes the [`UnrankedCell`] if it is displaced, and otherwise counts it as one of its column's versions.
    pub(super) fn rank(&mut self, is_displaced: bool) {
        let column = self.column.as_mut().expect("the cell is in the open column");
        if is_displaced {
            self.rows
                .last_mut()
                .expect("the cell is in the last row")
                .cells
                .retain(|cell| cell.sort != column.sort_prefix);
            self.rows.pop_if(|row| row.cells.is_empty());
        } else {
            column.seen += 1;
        }
    }

    /// Returns the cursor of a page that has [ended](Self::end).
    pub(super) fn take_cursor(&mut self, table: &TableName) -> Result<KeysCursor, ScanError> {
        let Position { key, after } = self.position.take().expect("a page ends only after it has advanced");
        let address = |sort| Address::new(table.as_bytes().clone(), key.clone(), sort).or(Err(ScanError::InvalidReply));
        let After::Item(sort) = after else { return address(Bytes::new()).map(KeysCursor::after) };
        let column = self.column.as_ref().filter(|open| open.key == key && sort.starts_with(&open.sort_prefix));
        Ok(KeysCursor::within_key(address(sort)?, column.map_or(0, |open| open.seen)))
    }
}
