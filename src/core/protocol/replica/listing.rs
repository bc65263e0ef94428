//! Iteration over the items of a table, one partition at a time, and the cursor for paginated key listings.
//!
//! All nodes list a partition in the same order: by table, key hash, key and sort key. [`Listing`] does no I/O. It
//! returns scan requests, which the Rust client or the HTTP API executes. The shard decides which owners must reply
//! (`shard/replica/scan.rs`).
//!
//! A request covers one partition, so a small table would cost a round trip for each. While its pages are short, a
//! listing therefore also requests the first keys of the next partitions: see [`Listing::with_read_ahead`].
//! It also skips the partitions that are known to be empty: see [`PartitionFilter`].

use core::fmt;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;

use super::{ItemKey, address_at_position, stripe_position};
use crate::merkle::index_order;
use crate::ring::{KeyHash, Layout, partition_of};
use crate::types::limits::{KEY_BYTES_MAX, SORT_KEY_BYTES_MAX};
use crate::types::{Address, PartitionId, TableName};
use crate::wire::{CursorError, ScanReply, ScanRequest, ScannedItem};

/// The number of keys per scan request. A reply takes about 45 KiB with short keys and never more than 5 MiB.
const PAGE_KEYS: u16 = 1_024;
/// The maximum number of partitions that a listing reads ahead. With the current one, it has 16 requests in flight.
const READ_AHEAD_PARTITIONS_MAX: usize = 15;
/// The number of keys per request that reads ahead. Together, those replies are smaller than one full page.
const READ_AHEAD_KEYS: u16 = 64;

/// Returns the number of owners that a scan of ordinary tables needs, given the cluster's N, R and W. They overlap
/// every write quorum and every majority.
#[must_use]
pub fn scan_quorum(n: u8, r: u8, w: u8) -> u8 {
    r.max(n.saturating_sub(w.min(n / 2 + 1)).saturating_add(1))
}

/// Returns the R at which a read overlaps every write quorum and every scan, given the cluster's N, R and W.
///
/// A read that missed the owners of a scan could return an older state than the one whose hash the scan reported.
#[must_use]
pub fn overlapping_read_quorum(n: u8, r: u8, w: u8) -> u8 {
    scan_quorum(n, r, w).max(n / 2 + 1)
}

/// An item that a scan found on at least one owner. See I20 (scans hide no writes).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScanEntry {
    /// The address of the item.
    pub address: Address,
    /// The hash of the record, or `None` if the owners disagree, one lacks the item, or a copy is waiting for an fsync.
    ///
    /// An earlier hash can return if a sibling was added, deleted and purged in between.
    pub hash: Option<u64>,
    /// The length of the largest record in bytes.
    pub bytes: u32,
    /// Whether any owner has a value, which may have expired.
    ///
    /// In a `.cas` table, `false` does not prove that the item is absent, because the delete may never be chosen.
    pub live: bool,
}

/// The parameters of a cluster that determine the order in which a scan lists items.
#[derive(Debug, Clone, Copy)]
pub struct ScanOrder {
    /// The seed of the key hash.
    pub hash_seed: u64,
    /// The number of partitions, a power of two.
    pub partitions: u32,
}

impl ScanOrder {
    /// Returns the order of the cluster that has `layout`.
    #[must_use]
    pub fn of(layout: &Layout) -> Self {
        Self { hash_seed: layout.parameters().hash_seed, partitions: layout.parameters().partitions }
    }

    /// Returns the position of an item within its partition.
    #[must_use]
    pub fn position(&self, address: &Address) -> ScanPosition {
        ScanPosition(ItemKey::new(address, KeyHash::of(address, self.hash_seed)))
    }

    /// Returns the partition of an item.
    #[must_use]
    pub fn partition(&self, address: &Address) -> PartitionId {
        partition_of(KeyHash::of(address, self.hash_seed), self.partitions.trailing_zeros())
    }
}

/// A value that sorts the items of one partition in the order of a scan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScanPosition(ItemKey);

impl Ord for ScanPosition {
    fn cmp(&self, other: &Self) -> Ordering {
        index_order(self.0.as_bytes()).cmp(&index_order(other.0.as_bytes()))
    }
}

impl PartialOrd for ScanPosition {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// The partitions that a listing skips, because they had no item of its table at some time since its start.
///
/// Finding them takes a request to every shard, so a listing does that once, when it has met empty ones in a row.
#[derive(Debug, Default)]
pub struct PartitionFilter {
    empty_pages: usize,
    empty: Option<BTreeSet<PartitionId>>,
}

impl PartitionFilter {
    /// The number of consecutive empty pages before the search. One can end a partition of any size.
    const EMPTY_PAGES_MIN: usize = 2;

    /// Records a page that the listing has received.
    pub const fn record(&mut self, page: &ScanReply) {
        self.empty_pages = if page.items.is_empty() { self.empty_pages + 1 } else { 0 };
    }

    /// Returns the request for the empty partitions of `table`, if it is due. Its result goes to [`Self::set_empty`].
    #[must_use]
    pub fn request(&self, table: &Bytes) -> Option<ScanRequest> {
        let is_due = self.empty.is_none() && self.empty_pages >= Self::EMPTY_PAGES_MIN && !table.is_empty();
        is_due.then(|| ScanRequest::for_empty_partitions(table.clone()))
    }

    /// Sets the partitions to skip.
    pub fn set_empty(&mut self, partitions: BTreeSet<PartitionId>) {
        self.empty = Some(partitions);
    }

    /// Returns whether the listing must scan `partition`.
    #[must_use]
    pub fn includes(&self, partition: PartitionId) -> bool {
        self.empty.as_ref().is_none_or(|empty| !empty.contains(&partition))
    }
}

/// A state machine that lists the items of one table, or of all tables, in the order of the digest index.
#[derive(Debug)]
pub struct Listing {
    table: Bytes,
    /// The bytes with which the listed keys start.
    prefix: Bytes,
    /// An address in each stripe, if the table is ordered.
    stripes: Vec<Address>,
    order: ScanOrder,
    /// The partitions that have not been fully listed.
    partitions: VecDeque<PartitionId>,
    /// The items of the current partition that have been received but not yet returned.
    items: VecDeque<ScannedItem>,
    more: bool,
    /// The item key after which the listing continues.
    cursor: Bytes,
    /// The first pages of the partitions that were read ahead.
    ahead: BTreeMap<PartitionId, ScanReply>,
    /// The number of consecutive pages that ended their partition within [`READ_AHEAD_KEYS`].
    short_pages: usize,
    filter: PartitionFilter,
}

/// The next step in listing a table: an item, a page to fetch, or the end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListingStep {
    /// An item that at least one owner stores. It may be a tombstone, although most of those are omitted.
    Item(ScanEntry),
    /// The caller must send this request and pass the reply to [`Listing::add_page`], or use
    /// [`Listing::with_read_ahead`].
    Fetch(ScanRequest),
    /// The listing is complete.
    End,
}

impl Listing {
    /// Starts a listing of `table`, or of all tables if it is `None`. For an ordered table, it covers only the
    /// partitions that have a stripe.
    #[must_use]
    pub fn new(layout: &Layout, table: Option<&TableName>) -> Self {
        Self::of_partitions(ScanOrder::of(layout), layout.partitions().collect(), table)
    }

    /// Starts a listing like [`Self::new`] that covers only `partition`.
    #[must_use]
    pub fn of_partition(layout: &Layout, partition: PartitionId, table: Option<&TableName>) -> Self {
        Self::of_partitions(ScanOrder::of(layout), [partition].into(), table)
    }

    /// Starts a listing of the items in `table` whose keys start with `prefix`, and which follow `after`. In an
    /// ordered table it seeks to the prefix, but still lists one stripe after another.
    #[must_use]
    pub fn with_prefix(order: ScanOrder, table: &TableName, prefix: Bytes, after: Option<&Address>) -> Self {
        let first = after.map_or(0, |after| order.partition(after).as_u16());
        let partitions =
            (first..=u16::MAX).take_while(|partition| u32::from(*partition) < order.partitions).map(PartitionId::new);
        let cursor = after.map_or_else(Bytes::new, |after| order.position(after).0.as_bytes().clone());
        Self { prefix, cursor, ..Self::of_partitions(order, partitions.collect(), Some(table)) }
    }

    fn of_partitions(order: ScanOrder, mut partitions: VecDeque<PartitionId>, table: Option<&TableName>) -> Self {
        let stripes: Vec<Address> = table.into_iter().flat_map(TableName::stripe_addresses).collect();
        let used: Vec<PartitionId> = stripes.iter().map(|stripe| order.partition(stripe)).collect();
        partitions.retain(|partition| used.is_empty() || used.binary_search(partition).is_ok());
        Self {
            table: table.map_or_else(Bytes::new, |table| table.as_bytes().clone()),
            prefix: Bytes::new(),
            stripes,
            order,
            partitions,
            items: VecDeque::new(),
            more: true,
            cursor: Bytes::new(),
            ahead: BTreeMap::new(),
            short_pages: 0,
            filter: PartitionFilter::default(),
        }
    }

    /// Returns the number of partitions that have not been fully listed.
    #[must_use]
    pub fn partitions_left(&self) -> usize {
        self.partitions.len()
    }

    /// Returns the memory of the items that have been received but not yet returned.
    #[must_use]
    pub fn buffered_bytes(&self) -> usize {
        let ahead = self.ahead.values().flat_map(|page| &page.items);
        self.items.iter().chain(ahead).map(|item| size_of_val(item) + item.key.len()).sum()
    }

    /// Skips the rest of the current partition.
    pub fn skip_partition(&mut self) {
        self.partitions.pop_front();
        (self.items, self.more, self.cursor) = (VecDeque::new(), true, Bytes::new());
        if let Some(page) = self.partitions.front().and_then(|next| self.ahead.remove(next)) {
            self.add_page(page);
        }
    }

    /// Advances the listing past all items with the key of `address`, which must not precede the last returned item.
    pub fn skip_key(&mut self, address: &Address) {
        let partition = self.order.partition(address);
        while self.partitions.front().is_some_and(|first| *first < partition) {
            self.skip_partition();
        }
        self.cursor = last_item_key(address.table(), address.key().clone(), KeyHash::of(address, self.order.hash_seed));
        self.items.drain(..self.items.partition_point(|item| index_order(&item.key) <= index_order(&self.cursor)));
    }

    /// Returns the next item. If a page is needed first, keeps returning the same request until [`Self::add_page`] is
    /// called.
    pub fn take_next(&mut self) -> ListingStep {
        while let Some(partition) = self.partitions.front().copied() {
            if let Some(ScannedItem { key, hash, bytes, live }) = self.items.pop_front() {
                self.cursor = key;
                // Skip malformed keys, which no request could address.
                if let Some((_, address)) = ItemKey::parse(&self.cursor)
                    && address.key().starts_with(&self.prefix)
                {
                    return ListingStep::Item(ScanEntry { address, hash, bytes, live });
                }
            } else if self.more
                && self.filter.includes(partition)
                && let Some(request) = self.request(partition, &self.cursor, PAGE_KEYS)
            {
                return ListingStep::Fetch(request);
            } else {
                self.skip_partition();
            }
        }
        ListingStep::End
    }

    /// Returns the request of a [`ListingStep::Fetch`], followed by requests for the first keys of the next partitions.
    /// The caller sends them concurrently, and passes the replies to [`Self::add_pages`].
    ///
    /// The listing reads one partition ahead for each consecutive short page. The number of requests thus doubles with
    /// each round trip in a small table, and a caller that stops early has wasted at most half of them.
    #[must_use]
    pub fn with_read_ahead(&self, request: ScanRequest) -> Vec<ScanRequest> {
        let next = self.partitions.iter().skip(1).filter(|partition| self.filter.includes(**partition));
        let next = next.take(self.short_pages.min(READ_AHEAD_PARTITIONS_MAX));
        let missing = next.filter(|partition| !self.ahead.contains_key(*partition));
        let ahead = missing.filter_map(|partition| self.request(*partition, &Bytes::new(), READ_AHEAD_KEYS));
        std::iter::once(request).chain(ahead).collect()
    }

    /// Returns the request for the table's empty partitions if it is due, and the filter that takes the result.
    pub fn due_search(&mut self) -> Option<(ScanRequest, &mut PartitionFilter)> {
        Some((self.filter.request(&self.table)?, &mut self.filter))
    }

    /// Returns the request for the keys of `partition` that follow `after`, unless none of them can have the prefix.
    fn request(&self, partition: PartitionId, after: &Bytes, limit: u16) -> Option<ScanRequest> {
        let after = self.seek_prefix(partition, after)?;
        Some(ScanRequest { partition, limit, table: self.table.clone(), after, use_quorum: true })
    }

    /// Returns the next place in `partition`, from `after` on, where keys with the prefix can be. Only an ordered table
    /// allows skipping any keys.
    fn seek_prefix(&self, partition: PartitionId, after: &Bytes) -> Option<Bytes> {
        if self.stripes.is_empty() {
            return Some(after.clone());
        }
        let Some((last_byte, start)) = self.prefix.split_last() else { return Some(after.clone()) };
        let cursor = ItemKey::parse(after);
        let is_past_prefix = |key: &Bytes| *key > self.prefix && !key.starts_with(&self.prefix);
        let stripes = self.stripes.iter().filter(|stripe| self.order.partition(stripe) == partition);
        let next =
            stripes.map(|stripe| (stripe.table(), KeyHash::of(stripe, self.order.hash_seed))).find(|(_, hash)| {
                cursor.as_ref().is_none_or(|(at, address)| at < hash || at == hash && !is_past_prefix(address.key()))
            });
        let (table, hash) = next?;
        // A scan request starts after a valid item key, so find the greatest one before the prefix.
        let mut key = start.to_vec();
        if let Some(lower) = last_byte.checked_sub(1) {
            key.push(lower);
            key.resize(KEY_BYTES_MAX, u8::MAX);
        }
        key.truncate(KEY_BYTES_MAX);
        let before = match (key.is_empty(), hash.to_bits().checked_sub(1)) {
            (false, _) => last_item_key(table, key.into(), hash),
            (true, Some(lower)) => last_item_key(table, self.prefix.clone(), KeyHash::from_bits(lower)),
            (true, None) => return Some(after.clone()),
        };
        Some(if index_order(&before) > index_order(after) { before } else { after.clone() })
    }

    /// Adds a page of item keys to the listing, received in reply to a [`ListingStep::Fetch`].
    pub fn add_page(&mut self, page: ScanReply) {
        self.filter.record(&page);
        let is_short = !page.more && page.items.len() <= usize::from(READ_AHEAD_KEYS);
        self.short_pages = if is_short { self.short_pages + 1 } else { 0 };
        self.more = page.more;
        self.items = page.items.into();
    }

    /// Adds the replies to the requests of [`Self::with_read_ahead`]. A missing page is requested again.
    pub fn add_pages(&mut self, pages: Vec<(PartitionId, ScanReply)>) {
        for (partition, page) in pages {
            if self.partitions.front() == Some(&partition) {
                self.add_page(page);
            } else {
                self.ahead.insert(partition, page);
            }
        }
    }
}

/// Returns the greatest possible item key with this table and key, which must be valid.
fn last_item_key(table: &TableName, key: Bytes, hash: KeyHash) -> Bytes {
    let sort = Bytes::from_static(&[u8::MAX; SORT_KEY_BYTES_MAX]);
    let last = Address::new(table.as_bytes().clone(), key, sort).expect("the key is valid");
    ItemKey::new(&last, hash).as_bytes().clone()
}

/// A stateless cursor for the pages of a table. It is displayed as base64url and parsed with [`str::parse`].
///
/// ```text
///   after a key     02 | table 00 | key
///   within a key    03 | table 00 | versions returned u16 | stripe position
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct KeysCursor {
    last: Address,
    versions_returned: Option<u16>,
}

const AFTER_KEY_FORMAT: u8 = 2;
const WITHIN_KEY_FORMAT: u8 = 3;

impl KeysCursor {
    /// Creates a cursor that resumes after all items with the key of `last`.
    #[must_use]
    pub const fn after(last: Address) -> Self {
        Self { last, versions_returned: None }
    }

    /// Creates a cursor that resumes directly after the item `last`. If that is a cell, `versions_returned` is the
    /// number of cells of its column that the scan has returned.
    #[must_use]
    pub const fn within_key(last: Address, versions_returned: u16) -> Self {
        Self { last, versions_returned: Some(versions_returned) }
    }

    /// Returns the address after whose key, or after which, the scan resumes.
    #[must_use]
    pub const fn last(&self) -> &Address {
        &self.last
    }

    /// Returns the argument of [`Self::within_key`], or `None` if the cursor follows a whole key.
    #[must_use]
    pub const fn versions_returned(&self) -> Option<u16> {
        self.versions_returned
    }

    fn decode(bytes: &Bytes) -> Option<Self> {
        let (format, rest) = bytes.split_first()?;
        let mut parts = rest.splitn(2, |byte| *byte == 0);
        let table = bytes.slice_ref(parts.next()?);
        match (*format, parts.next()?) {
            (AFTER_KEY_FORMAT, key) => Address::new(table, bytes.slice_ref(key), Bytes::new()).ok().map(Self::after),
            (WITHIN_KEY_FORMAT, [high, low, position @ ..]) => {
                let last = address_at_position(&TableName::new(table).ok()?, &bytes.slice_ref(position))?;
                Some(Self::within_key(last, u16::from_be_bytes([*high, *low])))
            }
            _ => None,
        }
    }
}

impl fmt::Display for KeysCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let table: &[u8] = self.last.table().as_bytes();
        let bytes = match self.versions_returned {
            None => [&[AFTER_KEY_FORMAT], table, &[0], self.last.key()].concat(),
            Some(versions) => {
                let position = stripe_position(self.last.key(), self.last.sort());
                [&[WITHIN_KEY_FORMAT], table, &[0], &versions.to_be_bytes(), &position].concat()
            }
        };
        f.write_str(&URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for KeysCursor {
    type Err = CursorError;

    fn from_str(text: &str) -> Result<Self, CursorError> {
        let bytes = URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).map_err(|_| CursorError::Text)?;
        Self::decode(&bytes.into()).ok_or(CursorError::Text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{Body, ShortScanReply};

    /// Lists a table of `keys` items, and checks the result. Reading ahead fails for the partition `failing`. Returns
    /// the number of requests in each round trip.
    fn round_trips(partitions: u32, keys: u32, failing: Option<PartitionId>) -> Vec<usize> {
        let order = ScanOrder { hash_seed: 1, partitions };
        let address = |key: u32| Address::new("t".into(), key.to_string().into(), Bytes::new()).unwrap();
        let stored: BTreeMap<_, _> =
            (0..keys).map(address).map(|at| ((order.partition(&at), order.position(&at)), at)).collect();
        let serve = |request: &ScanRequest| {
            let mut rest = stored
                .keys()
                .filter(|(partition, _)| *partition == request.partition)
                .map(|(_, position)| position.0.as_bytes().clone())
                .filter(|key| request.after.is_empty() || index_order(key) > index_order(&request.after))
                .map(|key| ScannedItem { key, hash: None, bytes: 1, live: true });
            let items = rest.by_ref().take(usize::from(request.limit)).collect();
            (request.partition, ScanReply { items, more: rest.next().is_some() })
        };
        let mut listing = Listing::with_prefix(order, &TableName::new("t".into()).unwrap(), Bytes::new(), None);
        let mut listed = Vec::new();
        let mut rounds = Vec::new();
        loop {
            match listing.take_next() {
                ListingStep::Item(entry) => listed.push(entry.address),
                ListingStep::Fetch(request) => {
                    let mut requests = listing.with_read_ahead(request);
                    rounds.push(requests.len());
                    requests.retain(|request| request.limit == PAGE_KEYS || Some(request.partition) != failing);
                    listing.add_pages(requests.iter().map(serve).collect());
                }
                ListingStep::End => break,
            }
        }
        assert!(listed.iter().eq(stored.values()));
        rounds
    }

    #[test]
    fn small_table_is_listed_in_order_in_few_round_trips() {
        assert_eq!(round_trips(64, 200, None), [1, 2, 4, 8, 16, 16, 16, 1]);
    }

    #[test]
    fn large_table_is_not_read_ahead() {
        assert_eq!(round_trips(4, 6_000, None), [1; 8]);
    }

    #[test]
    fn partitions_around_the_size_of_a_short_page_are_listed_completely() {
        assert!(round_trips(64, 64 * u32::from(READ_AHEAD_KEYS), None).iter().any(|requests| *requests > 1));
    }

    #[test]
    fn failed_read_ahead_repeats_only_the_failed_request() {
        assert_eq!(round_trips(64, 200, Some(PartitionId::new(20))).iter().sum::<usize>(), 65);
    }

    #[test]
    fn scans_overlap_writes_and_the_reads_that_follow_them() {
        for n in 1..=7 {
            for (r, w) in (1..=n).flat_map(|r| (1..=n).map(move |w| (r, w))) {
                let scan = scan_quorum(n, r, w);
                let read = overlapping_read_quorum(n, r, w);
                assert!(scan + w > n && scan + read > n && (scan..=n).contains(&read), "N={n} R={r} W={w}");
            }
        }
        assert_eq!((scan_quorum(3, 2, 2), overlapping_read_quorum(3, 2, 2)), (2, 2));
    }

    #[test]
    fn empty_page_that_announces_more_items_is_rejected() {
        let table = Bytes::new();
        let after = Bytes::new();
        let request = ScanRequest { partition: PartitionId::new(0), limit: 1, table, after, use_quorum: true };
        for more in [false, true] {
            assert_eq!(ScanReply::decode_for(&request, ScanReply { more, items: Vec::new() }.to_body()).is_err(), more);
        }
    }

    #[test]
    fn short_scan_reply_has_its_golden_encoding() {
        let partition = PartitionId::new(0);
        let request = ScanRequest { partition, limit: 1, table: Bytes::new(), after: Bytes::new(), use_quorum: false };
        let page = ScanReply { more: false, items: Vec::new() };
        let reply = ShortScanReply { digest: 7, proposer: Some(crate::types::ActorId::new(9)), page };
        let body = Bytes::from_static(b"\0\0\0\0\0\0\0\x07\x01\0\0\0\0\0\0\0\x09\0\0\0");
        assert_eq!(reply.to_body(), body);
        assert!((0..body.len()).all(|end| ShortScanReply::decode_for(&request, body.slice(..end)).is_err()));
        assert_eq!(ShortScanReply::decode_for(&request, body).unwrap(), reply);
    }

    #[test]
    fn keys_cursor_round_trips_and_rejects_invalid_text() {
        let of = |key: &'static [u8]| KeysCursor::after(Address::new("t".into(), key.into(), Bytes::new()).unwrap());
        let within = KeysCursor::within_key(Address::new("t~2".into(), "\0k".into(), "s\0".into()).unwrap(), 258);
        for cursor in [within, of(b"key"), of(b"\x00\xff"), of(&[7; 1_024])] {
            assert_eq!(cursor.to_string().parse::<KeysCursor>().unwrap(), cursor);
        }
        for text in ["", "x", "AWE", "AnQ", "AnQA", "Av8A_w", "A3QAAABr"] {
            assert!(text.parse::<KeysCursor>().is_err(), "{text:?}");
        }
    }
}
