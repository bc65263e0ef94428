//! Iteration over the items of a table, in the order of their key hashes.
//!
//! A walk lists keys from a majority of each partition's owners, and then gets every listed item. The listing omits
//! agreed tombstones. The walk gets the other deleted items too, because their deletes may never be chosen. Each item
//! is thus read linearizably, at some time during the walk. An item that exists throughout is returned exactly once.
//!
//! The walk reads little ahead of its caller. Listings start short and grow with the number of keys passed, and several
//! partitions are listed at a time only while they turn out to have few keys. Empty ones are skipped.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use futures_util::{StreamExt as _, stream};
use quorate_model::item_store::{ScanStore, TimedItemStore};
use quorate_protocol::replica::{ItemKey, PartitionFilter, ScanOrder};
use quorate_protocol::ring::{KeyHash, partition_of};
use quorate_protocol::types::limits::{KEY_BYTES_MAX, SORT_KEY_BYTES_MAX};
use quorate_protocol::types::{Address, Consistency, PartitionId, TableName};
use quorate_protocol::wire::{GetReply, GetRequest, ScanReply, ScanRequest};

use crate::Error;

/// Maximum number of concurrent gets.
const BATCH_ITEMS_MAX: usize = 32;
/// The listed size at which a batch takes no more items: one page of a scan.
const BATCH_BYTES: usize = super::page::PAGE_BYTES;
/// The number of keys in the first listing. A narrow segment needs no more.
const FIRST_KEYS: usize = 64;
/// Maximum number of keys in all concurrent listings together. They take up to 4 MiB.
const KEYS_MAX: u16 = 1_024;
/// Maximum number of partitions that are listed at a time.
const PARTITIONS_MAX: u16 = 16;

/// A cursor over the items of one internal table.
#[derive(Debug)]
pub struct TableWalk<S> {
    store: S,
    queue: KeyQueue,
}

impl<S: ScanStore + TimedItemStore> TableWalk<S> {
    /// Starts a walk over all of `table`.
    pub fn new(store: &S, table: &TableName) -> Self {
        Self { store: store.clone(), queue: KeyQueue::new(table.clone()) }
    }

    /// Restricts a new walk to the keys with one of `hashes`.
    #[must_use]
    pub(super) fn within(mut self, hashes: &RangeInclusive<u64>) -> Self {
        let queue = &mut self.queue;
        queue.next = Some(ListingStart { hash: *hashes.start(), after: key_before(&queue.table, *hashes.start()) });
        queue.last_hash = *hashes.end();
        self
    }

    /// Lets a new walk start after `address`, whether or not that item exists.
    #[must_use]
    pub(crate) fn after(mut self, address: &Address, hash: KeyHash) -> Self {
        let after = ItemKey::new(address, hash).as_bytes().clone();
        self.queue.next = Some(ListingStart { hash: hash.to_bits(), after });
        self
    }

    /// Avoids reading more than about `count` items ahead. The walk can still continue beyond them.
    #[must_use]
    pub(crate) const fn expecting(mut self, count: usize) -> Self {
        self.queue.wanted = count;
        self
    }

    /// Records that the caller had no use for `count` of the items so far, so that the walk reads further ahead.
    pub(super) const fn discount(&mut self, count: usize) {
        self.queue.found -= count;
        self.queue.absent += count;
    }

    /// Returns the last item that a batch has covered, which may be a deleted one.
    pub(crate) const fn position(&self) -> Option<&Address> {
        self.queue.position.as_ref()
    }

    /// Returns whether the walk is known to have no more items.
    pub(crate) fn is_finished(&self) -> bool {
        self.queue.keys.is_empty() && self.queue.next.is_none()
    }

    /// Returns the next items that have a value, or `None` at the end. A batch of deleted items is empty.
    ///
    /// # Errors
    /// Fails if a partition has no majority. The call can then be repeated.
    pub async fn next_batch(&mut self) -> Result<Option<Vec<(Address, GetReply)>>, Error> {
        let Some(requests) = self.next_gets().await? else { return Ok(None) };
        let gets: Vec<_> = requests.into_iter().map(|request| self.store.get(request)).collect();
        let replies = try_join_all(gets).await.map_err(|error| Error::from_store::<S>(&error))?;
        Ok(Some(self.queue.take_batch(replies.into_iter().map(Some))))
    }

    /// Like [`Self::next_batch`], but passes over the items that cannot be read, and adds their errors to `unreadable`.
    pub(crate) async fn next_readable(
        &mut self,
        unreadable: &mut Vec<Error>,
    ) -> Result<Option<Vec<(Address, GetReply)>>, Error> {
        let Some(requests) = self.next_gets().await? else { return Ok(None) };
        let gets: Vec<_> = requests.into_iter().map(|request| self.store.get(request)).collect();
        let replies = join_all(gets).await;
        unreadable.extend(replies.iter().filter_map(|reply| reply.as_ref().err()).map(Error::from_store::<S>));
        Ok(Some(self.queue.take_batch(replies.into_iter().map(Result::ok))))
    }

    /// Returns the requests for the next batch, or `None` at the end.
    async fn next_gets(&mut self) -> Result<Option<Vec<GetRequest>>, Error> {
        while self.queue.keys.is_empty() {
            if self.is_finished() {
                return Ok(None);
            }
            self.list().await.map_err(|error| Error::from_store::<S>(&error))?;
        }
        Ok(Some(self.queue.gets()))
    }

    /// Lists the next keys from one or several partitions.
    async fn list(&mut self) -> Result<(), S::Error> {
        let Self { store, queue } = self;
        let order = store.scan_order()?;
        if let Some(search) = queue.filter.request(queue.table.as_bytes()) {
            queue.filter.set_empty(store.empty_partitions(search).await);
            queue.skip_empty(order);
        }
        let requests = queue.scans(order);
        let mut replies = stream::iter(requests).map(|request| store.scan(request)).buffered(PARTITIONS_MAX.into());
        while let Some(reply) = replies.next().await {
            if !queue.add_page(order, reply?) {
                return Ok(());
            }
        }
        queue.widen();
        Ok(())
    }
}

/// The state of a walk: the keys that are listed but not yet read, and the place of the next listing.
#[derive(Debug)]
struct KeyQueue {
    table: TableName,
    /// The addresses, each with the size of its record.
    keys: VecDeque<(Address, u32)>,
    /// The start of the next listing, or `None` if all keys have been listed.
    next: Option<ListingStart>,
    last_hash: u64,
    filter: PartitionFilter,
    /// The number of partitions to list at a time.
    width: u16,
    /// The number of items that the caller expects in all.
    wanted: usize,
    /// The number of items that were read and had a value.
    found: usize,
    /// The number of items that were read and had none, and an estimate of those that listings have omitted.
    absent: usize,
    position: Option<Address>,
}

/// The place at which a listing starts.
#[derive(Debug)]
struct ListingStart {
    /// A key hash in the partition to list.
    hash: u64,
    /// The item key after which to list, or empty for the whole partition.
    after: Bytes,
}

impl KeyQueue {
    fn new(table: TableName) -> Self {
        Self {
            table,
            keys: VecDeque::new(),
            next: Some(ListingStart { hash: 0, after: Bytes::new() }),
            last_hash: u64::MAX,
            filter: PartitionFilter::default(),
            width: 1,
            wanted: usize::MAX,
            found: 0,
            absent: 0,
            position: None,
        }
    }

    /// Returns the number of items worth reading next. It doubles while they turn out to be deleted.
    fn lookahead(&self) -> usize {
        self.wanted.saturating_sub(self.found).saturating_add(self.absent).max(1)
    }

    /// Returns the number of keys worth listing next.
    fn keys_wanted(&self) -> u16 {
        let keys = self.lookahead().min(FIRST_KEYS + self.found + self.absent);
        u16::try_from(keys).unwrap_or(KEYS_MAX).min(KEYS_MAX)
    }

    /// Returns the requests for the next partitions, in order.
    fn scans(&self, order: ScanOrder) -> Vec<ScanRequest> {
        let Some(next) = &self.next else { return Vec::new() };
        let partition = |hash| partition_of(KeyHash::from_bits(hash), order.partitions.trailing_zeros()).as_u16();
        let first = partition(next.hash);
        let request = |number| ScanRequest {
            partition: PartitionId::new(number),
            limit: self.keys_wanted().min(KEYS_MAX / self.width),
            table: self.table.as_bytes().clone(),
            after: if number == first { next.after.clone() } else { Bytes::new() },
            use_quorum: true,
        };
        let numbers =
            (first..=partition(self.last_hash)).filter(|number| self.filter.includes(PartitionId::new(*number)));
        numbers.take(self.width.into()).map(request).collect()
    }

    /// Adds the reply to the next of [`Self::scans`]. Returns whether the reply after it is needed too.
    fn add_page(&mut self, order: ScanOrder, page: ScanReply) -> bool {
        let Some(mut next) = self.next.take() else { return false };
        self.filter.record(&page);
        if page.more && page.items.last().is_some_and(|last| !last.live) {
            self.absent += usize::from(self.keys_wanted()).saturating_sub(page.items.len());
        }
        for item in page.items {
            // Skip malformed keys, which no request could address.
            if let Some((hash, address)) = ItemKey::parse(&item.key) {
                if hash.to_bits() > self.last_hash {
                    return false;
                }
                self.keys.push_back((address, item.bytes));
            }
            next.after = item.key;
        }
        if page.more {
            self.next = Some(next);
            self.width = self.width.div_ceil(2);
            return false;
        }
        self.end_partition(order, next.hash);
        self.skip_empty(order);
        self.keys.len() < self.keys_wanted().into()
    }

    /// Lets the next listing start after the partition of `hash`.
    fn end_partition(&mut self, order: ScanOrder, hash: u64) {
        let end = hash | u64::MAX >> order.partitions.trailing_zeros();
        self.next = (end < self.last_hash).then(|| ListingStart { hash: end + 1, after: Bytes::new() });
    }

    fn skip_empty(&mut self, order: ScanOrder) {
        while let Some(ListingStart { hash, .. }) = self.next
            && !self.filter.includes(partition_of(KeyHash::from_bits(hash), order.partitions.trailing_zeros()))
        {
            self.end_partition(order, hash);
        }
    }

    /// Lists twice as many partitions next time, if the last ones had so few keys that all of those should fit.
    fn widen(&mut self) {
        if self.keys.len() * 4 <= self.keys_wanted().into() {
            self.width = (self.width * 2).min(PARTITIONS_MAX);
        }
    }

    /// Returns the requests for the next batch.
    fn gets(&self) -> Vec<GetRequest> {
        let mut requests = Vec::new();
        let mut bytes = 0;
        for (address, size) in self.keys.iter().take(self.lookahead().min(BATCH_ITEMS_MAX)) {
            requests.push(GetRequest { address: address.clone(), consistency: Consistency::strict(0) });
            bytes += *size as usize;
            if bytes >= BATCH_BYTES {
                break;
            }
        }
        requests
    }

    /// Advances past the items of [`Self::gets`], and returns those that have a value.
    fn take_batch(&mut self, replies: impl ExactSizeIterator<Item = Option<GetReply>>) -> Vec<(Address, GetReply)> {
        let count = replies.len();
        self.position = self.keys.range(..count).next_back().map(|(address, _)| address.clone());
        let items = self.keys.drain(..count).zip(replies);
        let mut batch: Vec<_> = items.filter_map(|((address, _), reply)| Some((address, reply?))).collect();
        batch.retain(|(_, reply)| !reply.versions.is_empty());
        self.found += batch.len();
        self.absent += count - batch.len();
        batch
    }
}

/// Returns the greatest possible item key of `table` whose hash is below `hash`, or an empty key if there is none.
fn key_before(table: &TableName, hash: u64) -> Bytes {
    let Some(hash) = hash.checked_sub(1) else { return Bytes::new() };
    let key = Bytes::from_static(&[u8::MAX; KEY_BYTES_MAX]);
    let sort = Bytes::from_static(&[u8::MAX; SORT_KEY_BYTES_MAX]);
    let last = Address::new(table.as_bytes().clone(), key, sort).expect("both keys have the maximum length");
    ItemKey::new(&last, KeyHash::from_bits(hash)).as_bytes().clone()
}
