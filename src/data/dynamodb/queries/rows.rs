//! The rows of a page, and the *rereads* that keep it from showing only the later items of a transaction.
//!
//! A page reads its rows at different times. It can pass a place before a transaction has stored an intent there, and
//! find a later item of the same transaction already installed. Nothing in that item shows the transaction. So the page
//! reads each partition key that has a [recent](RECENT_AGE) row again, in descending order, and takes the changes.
//!
//! A row is final once every higher one was known before its latest read began, because that read shows all that had
//! committed by then. After a change, only the rows below it are therefore read again.
//!
//! # Limitations
//!
//! A large partition can change faster than it is read. Its page ends after [`EXTRA_REREAD_ROWS_MAX`], and is then only
//! read committed, as at AWS.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use quorate_protocol::register::Revision;
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::{Address, Hlc, TableName, WallTime};
use quorate_protocol::wire::GetReply;

use super::page::PAGE_BYTES;
use super::range::{KeyRange, Position, read_range};
use crate::items::IntentReads;
use crate::tables::LeasedTable;
use crate::transactions::AttemptState;
use crate::value::Item;
use crate::value::stored::Reader;
use crate::{Error, InjectedBug, Store};

/// The age by the slowest node's clock up to which a row may have been written during the page. It allows for the error
/// of clock samples. Older rows cause no reread.
const RECENT_AGE: Duration = Duration::from_secs(2);
/// Maximum number of partition keys that are reread at a time.
const REREADS_MAX: usize = 16;
/// Maximum number of times that a page which has met an intent rereads the rows above a change too. It then usually
/// shows a transaction entirely or not at all.
const RESTARTS_MAX: usize = 4;
/// The number of rows above which a page does not restart. It would take too long, and rarely find all unchanged.
const RESTART_ROWS_MAX: usize = 1_000;
/// The number of rows, beyond those of the page, after whose reread a change causes no further one. Every page can thus
/// be reread twice, which is enough for a log that grows at its end.
const EXTRA_REREAD_ROWS_MAX: usize = (RESTARTS_MAX + 1) * RESTART_ROWS_MAX;

/// The addresses that a page may show, and their order.
pub(super) enum Scope {
    Query { partition: Bytes, sort: Range<Position>, is_reverse: bool },
    Scan { hash_seed: u64, hashes: RangeInclusive<u64>, after: Option<Address> },
}

impl Scope {
    fn compare_keys(&self, left: &Address, right: &Address) -> Ordering {
        match self {
            Self::Scan { hash_seed, .. } if left.key() != right.key() => {
                let hash = |address| KeyHash::of(address, *hash_seed).to_bits();
                hash(left).cmp(&hash(right)).then_with(|| left.key().cmp(right.key()))
            }
            _ => Ordering::Equal,
        }
    }

    fn compare(&self, left: &Address, right: &Address) -> Ordering {
        match self {
            Self::Query { is_reverse: true, .. } => right.sort().cmp(left.sort()),
            _ => self.compare_keys(left, right).then_with(|| left.sort().cmp(right.sort())),
        }
    }

    pub(super) fn contains(&self, address: &Address) -> bool {
        match self {
            Self::Query { partition, sort, .. } => {
                address.key() == partition && sort.contains(&Position::At(address.sort().clone()))
            }
            Self::Scan { hash_seed, hashes, after } => {
                hashes.contains(&KeyHash::of(address, *hash_seed).to_bits())
                    && after.as_ref().is_none_or(|after| self.compare(address, after).is_gt())
            }
        }
    }

    pub(super) const fn is_reverse(&self) -> bool {
        matches!(self, Self::Query { is_reverse: true, .. })
    }
}

/// An item that a page has evaluated.
pub(super) struct Row {
    /// The address of the item, or its place in the index.
    pub(super) address: Address,
    /// The revision that was read, unless the image also depends on a transaction.
    pub(super) revision: Option<Revision>,
    /// The stored form of the `LastEvaluatedKey` of a page that ends here.
    pub(super) key: Vec<u8>,
    /// The size that counts toward [`PAGE_BYTES`].
    pub(super) bytes: usize,
    /// The size of the attributes that the index projects.
    pub(super) index_bytes: usize,
    pub(super) passes_filter: bool,
    /// The result is kept as JSON, because a decoded item can take a hundred times its size.
    pub(super) json: Option<Vec<u8>>,
}

impl Row {
    fn json(&self) -> &[u8] {
        self.json.as_deref().unwrap_or_default()
    }
}

/// The result of one range read under a partition key that the page has already passed.
pub(super) struct Reread {
    /// An address with that key.
    first: Address,
    /// The sort keys that the read has covered.
    covered: Range<Position>,
    /// The items, in descending order.
    pub(super) items: Vec<(Address, GetReply)>,
}

/// The first rows in a [`Scope`], up to the one that fills the page. They can be added in any order.
pub(super) struct PageRows {
    pub(super) scope: Scope,
    began: WallTime,
    limit: usize,
    rows: Vec<Row>,
    /// The sums over `rows`.
    bytes: usize,
    json_bytes: usize,
    /// Whether the page ends at its last row. It stays full if a row shrinks, because later rows were dropped.
    is_full: bool,
    /// The reads for the intents that the page has met. Only a reread decides a pending attempt again.
    pub(super) intents: IntentReads,
    /// The partition keys to reread, each with the place below which its rows are not final.
    rereads: BTreeMap<Bytes, Position>,
    is_rereading: bool,
    /// The number of rows that the rereads have returned.
    reread_rows: usize,
    has_met_intent: bool,
    restarts: usize,
}

impl PageRows {
    /// Creates the rows of a page that has yet to [begin](Self::begin).
    pub(super) fn new(limit: usize) -> Self {
        Self {
            scope: Scope::Query { partition: Bytes::new(), sort: Position::End..Position::End, is_reverse: false },
            began: WallTime::from_millis(0),
            limit,
            rows: Vec::new(),
            bytes: 0,
            json_bytes: 0,
            is_full: false,
            intents: IntentReads::default(),
            rereads: BTreeMap::new(),
            is_rereading: false,
            reread_rows: 0,
            has_met_intent: false,
            restarts: 0,
        }
    }

    /// Sets the scope, before the first read. `now` is the time of the slowest node's clock.
    pub(super) fn begin(&mut self, scope: Scope, now: WallTime) {
        self.scope = scope;
        self.began = now;
    }

    /// Lowers the limit to the current number of rows, which must not be zero.
    pub(super) const fn end_here(&mut self) {
        self.limit = self.rows.len();
        self.is_full = true;
    }

    pub(super) const fn items_left(&self) -> usize {
        self.limit - self.rows.len()
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) const fn json_bytes(&self) -> usize {
        self.json_bytes
    }

    pub(super) const fn is_full(&self) -> bool {
        self.is_full
    }

    pub(super) const fn is_rereading(&self) -> bool {
        self.is_rereading
    }

    /// Returns whether `address` is not beyond the end of the page.
    pub(super) fn covers(&self, address: &Address) -> bool {
        !self.is_full || self.rows.last().is_some_and(|last| self.scope.compare(address, &last.address).is_le())
    }

    /// Returns the key of the last row.
    pub(super) fn last_key(&self) -> Option<Item> {
        let key = Bytes::copy_from_slice(&self.rows.last()?.key);
        Some(Reader::new(&key).image().expect("the key was encoded from an item"))
    }

    pub(super) fn as_slice(&self) -> &[Row] {
        &self.rows
    }

    pub(super) fn into_vec(self) -> Vec<Row> {
        self.rows
    }

    fn search(&self, address: &Address) -> Result<usize, usize> {
        // Nearly all rows are added in order.
        if self.rows.last().is_none_or(|last| self.scope.compare(&last.address, address).is_lt()) {
            return Err(self.rows.len());
        }
        self.rows.binary_search_by(|row| self.scope.compare(&row.address, address))
    }

    /// Returns whether the row at `address` is known to be that of `revision`.
    pub(super) fn has_revision(&self, address: &Address, revision: Revision) -> bool {
        self.search(address).is_ok_and(|place| self.rows[place].revision == Some(revision))
    }

    /// Adds or replaces a row, and drops those that then no longer fit.
    pub(super) fn insert(&mut self, row: Row) {
        if !self.covers(&row.address) {
            return;
        }
        let found = self.search(&row.address);
        let old = found.ok().map(|place| self.take(place));
        let is_change = old.is_none_or(|old| old.passes_filter != row.passes_filter || old.json() != row.json());
        let age = |revision: Revision| Hlc::at(self.began).ahead_of(Hlc::from_bits(revision.as_u64()).wall_time());
        if is_change && (self.is_rereading || row.revision.is_none_or(|revision| age(revision) < RECENT_AGE)) {
            self.note_change(&row.address);
        }
        self.bytes += row.bytes;
        self.json_bytes += row.json().len();
        self.rows.insert(found.unwrap_or_else(|place| place), row);
        let limit = self.limit;
        let fills = |count, bytes| count >= limit || bytes >= PAGE_BYTES;
        self.is_full |= fills(self.rows.len(), self.bytes);
        while let Some(last) = self.rows.last()
            && fills(self.rows.len() - 1, self.bytes - last.bytes)
        {
            self.take(self.rows.len() - 1);
        }
    }

    /// Removes the row of an item that has turned out to be absent, unless that would leave a short page.
    pub(super) fn remove(&mut self, address: &Address) {
        if !self.is_full
            && let Ok(place) = self.search(address)
        {
            self.take(place);
            self.note_change(address);
        }
    }

    /// Removes the rows of a table that `reread` has not found.
    pub(super) fn remove_missing(&mut self, reread: &Reread) {
        let Reread { first, covered, items } = reread;
        let start = self.rows.partition_point(|row| self.scope.compare_keys(&row.address, first).is_lt());
        let known =
            self.rows[start..].iter().map(|row| &row.address).take_while(|address| address.key() == first.key());
        let is_missing = |address: &&Address| {
            covered.contains(&Position::At(address.sort().clone()))
                && items.binary_search_by(|(found, _)| address.sort().cmp(found.sort())).is_err()
        };
        let missing: Vec<_> = known.filter(is_missing).cloned().collect();
        for address in missing {
            self.remove(&address);
        }
    }

    fn take(&mut self, place: usize) -> Row {
        let row = self.rows.remove(place);
        self.bytes -= row.bytes;
        self.json_bytes -= row.json().len();
        row
    }

    /// Returns whether the page has met an intent, and may still read all of its rows again.
    pub(super) fn may_restart(&self) -> bool {
        let has_met_intent = self.has_met_intent || !self.intents.outcomes.is_empty();
        has_met_intent && self.restarts < RESTARTS_MAX && self.rows.len() <= RESTART_ROWS_MAX
    }

    /// Schedules the reread that a change at `address` requires.
    pub(super) fn note_change(&mut self, address: &Address) {
        if self.reread_rows > self.rows.len() + EXTRA_REREAD_ROWS_MAX {
            return;
        }
        let may_restart = self.may_restart();
        let end = if !self.is_rereading || may_restart { Position::End } else { Position::At(address.sort().clone()) };
        let scheduled = self.rereads.entry(address.key().clone()).or_insert(Position::START);
        if end > *scheduled {
            self.restarts += usize::from(self.is_rereading && may_restart);
            *scheduled = end;
        }
    }

    /// Returns the sort keys under `partition` and below `end` that are part of the page.
    fn part_below(&self, partition: &Bytes, end: Position) -> Range<Position> {
        let mut part = match &self.scope {
            Scope::Query { sort, .. } => sort.start.clone()..end.min(sort.end.clone()),
            Scope::Scan { after: Some(after), .. } if after.key() == partition => Position::after(after.sort())..end,
            Scope::Scan { .. } => Position::START..end,
        };
        match self.rows.last().map(|last| &last.address) {
            Some(last) if self.is_full && self.scope.is_reverse() => part.start = Position::At(last.sort().clone()),
            Some(last) if self.is_full && last.key() == partition => {
                part.end = part.end.min(Position::after(last.sort()));
            }
            _ => {}
        }
        part
    }

    /// Makes the next rereads in `storage`, whose items the caller must add. Returns `None` once all rows are final.
    pub(super) async fn reread<S: Store>(
        &mut self,
        table: &LeasedTable<S>,
        storage: &TableName,
    ) -> Result<Option<Vec<Reread>>, Error> {
        if table.has_bug(InjectedBug::NoPageReread) {
            return Ok(None);
        }
        self.is_rereading = true;
        self.has_met_intent |= !self.intents.outcomes.is_empty();
        self.intents.outcomes.retain(|_, state| *state != AttemptState::Pending);
        let mut parts = Vec::new();
        let mut reads = Vec::new();
        while reads.len() < REREADS_MAX
            && let Some((partition, end)) = self.rereads.pop_last()
        {
            let part = self.part_below(&partition, end);
            let range = KeyRange::new(partition, part.clone(), Some(false));
            if let Some(request) = range.request(storage, usize::MAX, PAGE_BYTES)
                && self.covers(&request.first)
            {
                parts.push((request.first.clone(), part));
                reads.push(read_range(&table.store, request));
            }
        }
        let mut rereads = Vec::new();
        for ((first, mut covered), found) in parts.into_iter().zip(try_join_all(reads).await?) {
            if let Some(last) = found.last_key {
                covered.start = Position::At(last);
                self.rereads.insert(first.key().clone(), covered.start.clone());
            }
            self.reread_rows += found.items.len();
            rereads.push(Reread { first, covered, items: found.items });
        }
        Ok((!rereads.is_empty()).then_some(rereads))
    }
}
