//! The receipts that have left their envelopes.
//!
//! The archive is an internal table with one key for each item. A *row* holds the [`Receipts`] that the envelope had at
//! one revision, which is its sort key, and expires by a native TTL. Every writer of a row therefore writes the same
//! true receipts, whether or not its compare-and-set then succeeds, and nodes can cache rows for as long as they like.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_model::item_store::read_page;
use quorate_model::registers::{self, WriteError};
use quorate_protocol::register::{Change, Condition, Revision};
use quorate_protocol::types::{Address, Consistency, Expiry, Hlc, TableName, WallTime};
use quorate_protocol::wire::RangeRequest;

use super::{Invocation, Link, Receipts, WINDOW, digest, window_start};
use crate::tables::LeasedTable;
use crate::value::stored::Reader;
use crate::{Database, Error, ErrorKind, InjectedBug, Store};

/// The ID of the archive's table. Those of other tables are random.
const TABLE_ID: u128 = 0;
const FORMAT: u8 = 1;
/// The number of batches whose receipts are archived together, so that this write adds little to their cost.
const BATCHES_PER_ROW: usize = 64;
/// The size from which receipts are archived sooner, because every read and write of the item carries them.
const ENVELOPE_BYTES_MAX: usize = 4 << 10;
/// The size of new receipts after which a batch takes no more writes. They fit next to two of the largest images.
const BATCH_BYTES_MAX: usize = 128 << 10;
/// The size of the rows of one item that an attempt searches. It bounds the time for which a retry delays its item.
const SEARCH_BYTES_MAX: usize = 8 << 20;
/// The total size of the searches of a batch, which bounds the time for which it occupies its thread.
const BATCH_SEARCH_BYTES_MAX: usize = 32 * SEARCH_BYTES_MAX;
/// The size of the rows that a node caches.
const CACHE_BYTES_MAX: usize = 4 * SEARCH_BYTES_MAX;
/// The size that a row counts as in addition to its receipts, which bounds the number of rows.
const ROW_BYTES: usize = 1 << 10;
/// The least number of rows that are read at a time. The newest ones may belong to writes that are never chosen.
const PAGE_ROWS_MIN: u16 = 4;
/// The largest such number. A search reads as many rows as it has passed, because most need only the newest.
const PAGE_ROWS_MAX: u16 = 512;

/// The key of an item's rows.
type ItemKey = [u8; 16];

fn item_key(item: &Address) -> ItemKey {
    digest(&[&item.table().as_bytes()[..], &item.key()[..], &item.sort()[..]])
}

fn row_address(key: &ItemKey, sort: Bytes) -> Address {
    let table = TableName::of_dynamodb(TABLE_ID);
    Address::new(table.as_bytes().clone(), Bytes::copy_from_slice(key), sort).expect("the keys are short")
}

#[derive(Debug, Default)]
struct CachedRows {
    rows: BTreeMap<(ItemKey, Revision), Arc<Receipts>>,
    /// The keys of `rows` in the order of their eviction.
    order: VecDeque<(ItemKey, Revision)>,
    bytes: usize,
}

/// The rows that a node has read or written most recently.
#[derive(Debug, Default)]
pub(crate) struct ArchiveCache(Mutex<CachedRows>);

impl ArchiveCache {
    fn insert(&self, key: (ItemKey, Revision), row: Arc<Receipts>) {
        let CachedRows { rows, order, bytes } = &mut *self.0.lock();
        let added = ROW_BYTES + row.bytes();
        if let Entry::Vacant(entry) = rows.entry(key) {
            entry.insert(row);
            order.push_back(key);
            *bytes += added;
        }
        while *bytes > CACHE_BYTES_MAX
            && let Some(evicted) = order.pop_front().and_then(|key| rows.remove(&key))
        {
            *bytes -= ROW_BYTES + evicted.bytes();
        }
    }
}

/// Reads the newest rows below the revision `end` into the cache, and returns the first of them.
async fn read_rows<S: Store>(
    table: &LeasedTable<S>,
    item: &Address,
    end: Revision,
    limit: u16,
) -> Result<Option<(Revision, Arc<Receipts>)>, Error> {
    let key = item_key(item);
    let request = RangeRequest {
        until: end.to_token(),
        reverse: true,
        limit,
        consistency: Consistency::strict(0),
        ..RangeRequest::from(row_address(&key, Bytes::new()))
    };
    // The rows serve every writer of the item, so they count toward no requester's memory.
    let page = read_page(&table.for_node().store, request).await.map_err(|error| Error::from_store::<S>(&error))?;
    let mut newest = None;
    for (sort, reply) in &page.items {
        let Some(version) = reply.versions.last() else { continue };
        let mut reader = Reader::new(&version.value);
        let row = if reader.byte() == Some(FORMAT) { Receipts::read(&mut reader) } else { None };
        let (Some(revision), Some(row), true) = (Revision::from_token(sort), row, reader.is_at_end()) else {
            return Err(corrupt());
        };
        let row = Arc::new(row);
        table.database.archive.insert((key, revision), row.clone());
        newest.get_or_insert((revision, row));
    }
    Ok(newest)
}

fn corrupt() -> Error {
    let message = "cannot decode the receipts of an item: they are corrupt, or were written by a newer release";
    Error::new(ErrorKind::InternalServerError, message)
}

/// Archives the receipts that the item has at `revision`, and returns the link that replaces them.
///
/// The error never leaves the outcome of a write open. A full disk drops the receipts, so that it stops no delete.
pub(crate) async fn archive<S: Store>(
    table: &LeasedTable<S>,
    item: &Address,
    revision: Revision,
    receipts: &Receipts,
) -> Result<Receipts, Error> {
    let key = item_key(item);
    let mut value = vec![FORMAT];
    receipts.write(&mut value);
    let expires_at = Expiry::relative(WINDOW).expect("the TTL is valid");
    let put = Change::Put { value: value.into(), expires_at, preserved_time: None };
    let error = match registers::write(&table.store, row_address(&key, revision.to_token()), Condition::None, put).await
    {
        Ok(_) => {
            table.database.archive.insert((key, revision), Arc::new(receipts.clone()));
            return Ok(receipts.linked(revision));
        }
        Err(WriteError::NotApplied(cause)) => Error::from_store::<S>(&cause),
        Err(unknown) => Error::new(ErrorKind::ServiceUnavailable, format!("failed to archive receipts: {unknown}")),
    };
    if error.kind != ErrorKind::InsufficientStorage {
        return Err(error);
    }
    table.database.stats.unprotected_writes.add(receipts.digests.len() as u64);
    Ok(Receipts { earlier: receipts.earlier, ..Receipts::default() })
}

/// Returns the link to the receipts of an item that is absent at `revision`.
///
/// That revision is the time of the delete, or the purge horizon, which is no earlier. Most absent items need no read.
pub(crate) async fn find_archived<S: Store>(
    table: &LeasedTable<S>,
    item: &Address,
    revision: Revision,
) -> Result<Receipts, Error> {
    let age = Hlc::at(table.store.now()).ahead_of(Hlc::from_bits(revision.as_u64()).wall_time());
    if age > WINDOW || table.has_bug(InjectedBug::DeleteDropsReceipts) {
        return Ok(Receipts::default());
    }
    let newest = Box::pin(read_rows(table, item, revision, PAGE_ROWS_MIN)).await?;
    Ok(newest.map_or_default(|(revision, row)| row.linked(revision)))
}

/// The receipts of an item, as far as a batch of writes needs them, and those that the batch adds.
#[derive(Default)]
pub(crate) struct BatchReceipts {
    /// The receipts in the envelope.
    stored: Receipts,
    added: Receipts,
    /// The newest rows of the archive, without a gap.
    rows: Vec<Arc<Receipts>>,
    row_bytes: usize,
    /// The row that follows `rows`.
    next: Option<Link>,
    window_start: u64,
}

impl BatchReceipts {
    pub(crate) fn new(stored: &Receipts, now: WallTime) -> Self {
        let stored = stored.unexpired(now);
        Self { next: stored.earlier, stored, window_start: window_start(now), ..Self::default() }
    }

    /// Returns the earliest signature that another attempt of the request can have.
    fn earliest(&self, invocation: Invocation) -> u64 {
        if invocation.is_repeat() { self.window_start } else { invocation.signed }
    }

    /// Returns the next row, if it may have the receipt of `invocation`.
    fn unsearched(&self, invocation: Invocation) -> Option<Link> {
        self.next.filter(|link| link.signed >= self.earliest(invocation))
    }

    fn missing(&self, invocation: Invocation) -> Option<Link> {
        if self.row_bytes < SEARCH_BYTES_MAX { self.unsearched(invocation) } else { None }
    }

    fn push_row(&mut self, row: Arc<Receipts>) {
        self.next = row.earlier;
        self.row_bytes += ROW_BYTES + row.bytes();
        self.rows.push(row);
    }

    /// Takes the rows that `invocation` needs from the cache. Returns whether it had all of them.
    pub(crate) fn load_cached(&mut self, database: &Database, item: &Address, invocation: Invocation) -> bool {
        if self.missing(invocation).is_none() {
            return true;
        }
        let key = item_key(item);
        let cache = database.archive.0.lock();
        while let Some(link) = self.missing(invocation) {
            let Some(row) = cache.rows.get(&(key, link.revision)) else { return false };
            self.push_row(row.clone());
        }
        true
    }

    /// Loads the rows that `invocation` needs.
    pub(crate) async fn load<S: Store>(
        &mut self,
        table: &LeasedTable<S>,
        item: &Address,
        invocation: Invocation,
    ) -> Result<(), Error> {
        while !self.load_cached(&table.database, item, invocation)
            && let Some(link) = self.next
        {
            let limit = u16::try_from(self.rows.len()).unwrap_or(u16::MAX).clamp(PAGE_ROWS_MIN, PAGE_ROWS_MAX);
            let end = Revision::new(link.revision.as_u64().saturating_add(1));
            match Box::pin(read_rows(table, item, end, limit)).await? {
                Some((revision, row)) if revision == link.revision => self.push_row(row),
                // The row has expired, and so have all earlier ones.
                _ => self.next = None,
            }
        }
        Ok(())
    }

    /// Returns the answer that another attempt of the request has got. The rows for `invocation` must be loaded.
    pub(crate) fn find(&self, invocation: Invocation) -> Option<Result<Bytes, Error>> {
        let earliest = self.earliest(invocation);
        let rows = self.rows.iter().map(|row| &**row).filter(|row| row.signed >= earliest);
        let found = [&self.added, &self.stored].into_iter().chain(rows).find_map(|receipts| receipts.find(invocation));
        found.map(|answer| answer.ok_or_else(corrupt))
    }

    /// Admits an attempt for which [`Self::find`] has found nothing. Refuses a first attempt if the receipt of a repeat
    /// may lie beyond the search. A client that still waits then sends a repeat, which is always admitted.
    pub(crate) fn admit(&self, database: &Database, invocation: Invocation) -> Result<(), Error> {
        let Some(link) = self.unsearched(invocation) else { return Ok(()) };
        if invocation.is_repeat() {
            database.stats.unprotected_writes.add(1);
            return Ok(());
        }
        // The signatures in the row can be those of another client, whose clock is ahead.
        let written = Hlc::from_bits(link.revision.as_u64()).wall_time().as_millis() / 1_000;
        if invocation.is_only_attempt || written < invocation.signed {
            return Ok(());
        }
        let message = "the item has had too many writes since the request was signed to rule out a duplicate; retry \
                       the request, and check the client's clock if this recurs";
        Err(Error::new(ErrorKind::ServiceUnavailable, message))
    }

    pub(crate) fn add(&mut self, invocation: Invocation, answer: &[u8]) {
        self.added.push(invocation, answer);
    }

    pub(crate) fn is_changed(&self) -> bool {
        !self.added.is_empty()
    }

    /// Returns whether the batch has added or searched so much that other writes must wait for the next one.
    pub(crate) fn is_full(&self) -> bool {
        self.added.bytes() >= BATCH_BYTES_MAX || self.added.digests.len() * self.row_bytes >= BATCH_SEARCH_BYTES_MAX
    }

    /// Returns whether [`Self::merge`] would archive the stored receipts.
    pub(crate) fn are_due(&self, is_vacant: bool) -> bool {
        let Self { stored, added, .. } = self;
        match added.digests.len() {
            0 => is_vacant && !stored.is_empty(),
            count => stored.digests.len() >= BATCHES_PER_ROW * count || stored.bytes() >= ENVELOPE_BYTES_MAX,
        }
    }

    /// Returns the receipts for the envelope that replaces the one at `revision`. Archives the stored ones if they are
    /// due, or if the new envelope `is_vacant` and could then be a tombstone.
    pub(crate) async fn merge<S: Store>(
        &self,
        table: &LeasedTable<S>,
        item: &Address,
        revision: Revision,
        is_vacant: bool,
    ) -> Result<Receipts, Error> {
        let Self { stored, added, .. } = self;
        let mut receipts = if self.are_due(is_vacant) {
            Box::pin(archive(table, item, revision, stored)).await?
        } else {
            stored.clone()
        };
        receipts.append(added);
        Ok(receipts)
    }
}
