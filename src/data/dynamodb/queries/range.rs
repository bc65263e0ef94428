//! The stored keys that a query has yet to read.

use std::ops::Range;

use bytes::Bytes;
use quorate_model::item_store::read_page;
use quorate_protocol::types::limits::SORT_KEY_BYTES_MAX;
use quorate_protocol::types::{Address, Consistency, TableName, end_of_prefix};
use quorate_protocol::wire::{GetReply, RANGE_BYTES_MAX, RANGE_ITEMS_MAX, RangeRequest};

use super::rows::Scope;
use crate::key::EncodedKey;
use crate::{Error, ErrorKind, Store};

/// The size that a range read may have beyond the rest of the page. Records are larger than their items.
const RANGE_SPARE_BYTES: usize = 256 * 1024;

/// A place in the order of stored sort keys.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Position {
    At(Bytes),
    /// The place after the greatest possible key.
    End,
}

impl Position {
    pub(super) const START: Self = Self::At(Bytes::new());

    /// Returns the place of the next possible key after `key`.
    pub(super) fn after(key: &[u8]) -> Self {
        if key.len() < SORT_KEY_BYTES_MAX { Self::At([key, &[0]].concat().into()) } else { Self::after_prefix(key) }
    }

    /// Returns the place after all keys that start with `prefix`.
    pub(super) fn after_prefix(prefix: &[u8]) -> Self {
        Some(end_of_prefix(prefix)).filter(|end| !end.is_empty()).map_or(Self::End, Self::At)
    }
}

/// A range of the sort keys under one stored partition key.
#[derive(Debug)]
pub(super) struct KeyRange {
    partition: Bytes,
    sort: Range<Position>,
    reverse: bool,
    /// The number of items that a read asks for beyond those that the page needs. Deleted items count toward its limit
    /// if they need a get, and dead index entries always do, so every further read asks for more.
    spare_items: usize,
}

impl KeyRange {
    /// Creates a range. `scan_index_forward` is the parameter of the request.
    pub(super) fn new(partition: Bytes, sort: Range<Position>, scan_index_forward: Option<bool>) -> Self {
        Self { partition, sort, reverse: scan_index_forward == Some(false), spare_items: 0 }
    }

    pub(super) const fn is_reverse(&self) -> bool {
        self.reverse
    }

    pub(super) fn scope(&self) -> Scope {
        Scope::Query { partition: self.partition.clone(), sort: self.sort.clone(), is_reverse: self.reverse }
    }

    /// Continues after an `ExclusiveStartKey`, which must be in the range.
    pub(super) fn resume(&mut self, key: EncodedKey) -> Result<(), Error> {
        check_start(&self.sort, &key.sort)?;
        if key.partition != self.partition {
            let message = "The provided starting key is outside query boundaries based on provided conditions";
            return Err(Error::validation(message));
        }
        self.skip_through(key.sort);
        Ok(())
    }

    /// Continues after a read that has ended at `last` without filling the page.
    pub(super) fn advance(&mut self, last: Bytes) {
        self.skip_through(last);
        self.spare_items = (2 * self.spare_items + 1).min(RANGE_ITEMS_MAX.into());
    }

    /// Removes `sort` and the keys that precede it in the direction of the query.
    fn skip_through(&mut self, sort: Bytes) {
        match self.reverse {
            true => self.sort.end = Position::At(sort),
            false => self.sort.start = Position::after(&sort),
        }
    }

    /// Returns the request for about that many items and bytes, or `None` if the range is empty.
    pub(super) fn request(&self, table: &TableName, items: usize, bytes: usize) -> Option<RangeRequest> {
        let (first, until) = match (&self.sort.start, &self.sort.end) {
            (Position::At(first), Position::End) => (first, Bytes::new()),
            (Position::At(first), Position::At(until)) if first < until => (first, until.clone()),
            _ => return None,
        };
        let first = EncodedKey { partition: self.partition.clone(), sort: first.clone() };
        Some(RangeRequest {
            until,
            reverse: self.reverse,
            limit: u16::try_from(items.saturating_add(self.spare_items)).unwrap_or(u16::MAX).min(RANGE_ITEMS_MAX),
            bytes: u32::try_from(bytes + RANGE_SPARE_BYTES).unwrap_or(RANGE_BYTES_MAX),
            consistency: Consistency::strict(0),
            ..RangeRequest::from(first.address(table))
        })
    }
}

/// The result of [`read_range`].
pub(super) struct RangeItems {
    pub(super) items: Vec<(Address, GetReply)>,
    /// The last sort key that the read covers, or `None` at the end of the range.
    pub(super) last_key: Option<Bytes>,
}

pub(super) async fn read_range<S: Store>(store: &S, request: RangeRequest) -> Result<RangeItems, Error> {
    let found = read_page(store, request.clone()).await.map_err(|error| Error::from_store::<S>(&error))?;
    let items = found.items.into_iter().map(|(sort, reply)| Some((request.address_of(sort)?, reply)));
    Ok(RangeItems { items: items.collect::<Option<_>>().ok_or_else(invalid_sort_key)?, last_key: found.last_key })
}

/// Refuses an `ExclusiveStartKey` whose sort key is not in `range`.
pub(super) fn check_start(range: &Range<Position>, sort: &Bytes) -> Result<(), Error> {
    match range.contains(&Position::At(sort.clone())) {
        true => Ok(()),
        false => Err(Error::validation("The provided starting key does not match the range key predicate")),
    }
}

fn invalid_sort_key() -> Error {
    Error::new(ErrorKind::InternalServerError, "failed to decode a stored sort key")
}
