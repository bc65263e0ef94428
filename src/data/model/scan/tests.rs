//! Tests of scans against a sorted map.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use futures_util::FutureExt as _;
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use proptest::sample::select;
use quorate_protocol::replica::{ItemKey, Listing, ListingStep, RANGE_ROWS_MAX, ScanOrder, stripe_position};
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::{ActorId, Hlc, Instant, WallTime, WriteId};
use quorate_protocol::version::{Dot, Version};
use quorate_protocol::wire::{
    GetRequest, PutReply, PutRequest, RangeReply, RangeRequest, ScanReply, ScanRequest, ScannedItem,
};

use super::merge::READ_BYTES_MAX;
use super::*;
use crate::item_store::ItemStore;
use crate::row::{Column, ColumnFamily, Timestamp};

const ORDER: ScanOrder = ScanOrder { hash_seed: 7, partitions: 4 };

/// A stored item. It has no value if it is deleted.
#[derive(Debug, Clone)]
struct Stored {
    value: Option<Bytes>,
    older_sibling: Option<Bytes>,
    is_disputed: bool,
}

#[derive(Debug, Default, Clone, Copy)]
struct Costs {
    ranges: u32,
    gets: u32,
    listings: u32,
    rows: usize,
}

/// A store whose ranges and listings end after `rows_max` rows. Each request takes a second.
#[derive(Clone)]
struct FakeStore {
    rows: Arc<BTreeMap<Bytes, (Address, Stored)>>,
    rows_max: usize,
    costs: Arc<Mutex<Costs>>,
}

fn storage_key(address: &Address) -> Bytes {
    ItemKey::new(address, KeyHash::of(address, ORDER.hash_seed)).as_bytes().clone()
}

fn reply_of(stored: &Stored) -> GetReply {
    let sample = Version::sample(Dot::new(ActorId::new(1), 1), WriteId::new(1));
    let values = stored.value.iter().chain(&stored.older_sibling);
    let version =
        |(value, time): (&Bytes, u64)| Version { value: value.clone(), hlc: Hlc::from_bits(time), ..sample.clone() };
    let versions = values.zip([2, 1]).map(version).collect();
    GetReply { token: Bytes::new(), versions, horizon: Hlc::ZERO }
}

impl FakeStore {
    fn new(table: &TableName, items: impl IntoIterator<Item = ((Bytes, Bytes), Stored)>, rows_max: usize) -> Self {
        let row = |((key, sort), stored)| {
            let address = Address::new(table.as_bytes().clone(), key, sort).unwrap();
            (storage_key(&address), (address, stored))
        };
        Self { rows: Arc::new(items.into_iter().map(row).collect()), rows_max, costs: Arc::default() }
    }

    fn take_costs(&self) -> Costs {
        std::mem::take(&mut self.costs.lock().unwrap())
    }
}

impl ItemStore for FakeStore {
    type Error = Failure;

    async fn get(&self, request: GetRequest) -> Result<GetReply, Failure> {
        self.costs.lock().unwrap().gets += 1;
        Ok(reply_of(&self.rows[&storage_key(&request.address)].1))
    }

    async fn put(&self, _: PutRequest) -> Result<PutReply, Failure> {
        unreachable!("a scan does not write")
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeReply, Failure> {
        assert!((1..=RANGE_ITEMS_MAX).contains(&request.limit) && request.bytes <= RANGE_BYTES_MAX);
        assert!(request.until.is_empty() || *request.lower_bound() <= request.until);
        let first = &request.first;
        let stripe = ItemKey::stripe_prefix(first.table(), KeyHash::of(first, ORDER.hash_seed));
        let from = request.stripe_from.clone().unwrap_or_else(|| stripe_position(first.key(), first.sort()));
        let mut costs = self.costs.lock().unwrap();
        costs.ranges += 1;
        let mut reply = RangeReply { end: true, last_sort_key: Bytes::new(), items: Vec::new() };
        let mut rows = 0;
        let mut returned_key = None;
        for (key, (address, stored)) in self.rows.range(Bytes::from([&stripe[..], &from].concat())..) {
            let name = match key.strip_prefix(&stripe[..]) {
                Some(position) if request.stripe_from.is_some() => key.slice_ref(position),
                _ if request.stripe_from.is_none() && address.key() == first.key() => address.sort().clone(),
                _ => break,
            };
            if !request.until.is_empty() && name >= request.until {
                break;
            }
            if request.after_first && address == first || returned_key == Some(address.key()) {
                continue;
            }
            if rows == self.rows_max || reply.items.len() == usize::from(request.limit) {
                reply.end = false;
                break;
            }
            rows += 1;
            reply.last_sort_key = name.clone();
            if stored.is_disputed || stored.value.is_some() {
                reply.items.push((name, (!stored.is_disputed).then(|| reply_of(stored))));
                returned_key = request.grouping.as_ref().map(|_| address.key());
            }
        }
        costs.rows += rows;
        Ok(reply)
    }

    fn now(&self) -> WallTime {
        WallTime::from_millis(0)
    }

    fn instant(&self) -> Instant {
        let costs = self.costs.lock().unwrap();
        Instant::default().after(Duration::from_secs((costs.ranges + costs.gets + costs.listings).into()))
    }

    async fn sleep(&self, _: Duration) {}

    fn random_id(&self) -> u128 {
        0
    }
}

impl ScanStore for FakeStore {
    fn scan_order(&self) -> Result<ScanOrder, Failure> {
        Ok(ORDER)
    }

    async fn scan(&self, request: ScanRequest) -> Result<ScanReply, Failure> {
        assert!(request.after.is_empty() || ItemKey::parse(&request.after).is_some());
        let rows = self.rows.range(request.after.clone()..).filter(|(key, _)| **key != request.after);
        let mut rows = rows
            .skip_while(|(_, (address, _))| ORDER.partition(address) < request.partition)
            .take_while(|(_, (address, _))| ORDER.partition(address) == request.partition);
        let item = |(key, (_, stored)): (&Bytes, &(Address, Stored))| ScannedItem {
            key: key.clone(),
            hash: None,
            bytes: stored.value.as_ref().map_or(0, |value| u32::try_from(value.len()).unwrap()),
            live: stored.is_disputed || stored.value.is_some(),
        };
        let items: Vec<_> = rows.by_ref().take(self.rows_max.min(request.limit.into())).map(item).collect();
        let mut costs = self.costs.lock().unwrap();
        costs.listings += 1;
        costs.rows += items.len();
        Ok(ScanReply { more: rows.next().is_some(), items })
    }
}

fn table(name: &'static str) -> TableName {
    TableName::new(name.into()).unwrap()
}

fn run<T>(future: impl Future<Output = Result<T, Failure>>) -> T {
    future.now_or_never().expect("the fake store never waits").unwrap()
}

/// Reads all pages, and passes each cursor through its text form.
fn read_all<T>(mut scan: TableScan, mut read: impl FnMut(&TableScan) -> ScanPage<T>) -> Vec<T> {
    let mut entries = Vec::new();
    let mut cursors = BTreeSet::new();
    loop {
        let page = read(&scan);
        assert!(page.entries.len() <= usize::from(scan.limit));
        entries.extend(page.entries);
        let Some(next) = page.next else { return entries };
        assert!(cursors.insert(next.to_string()), "the scan makes no progress at {next:?}");
        scan.after = Some(next.to_string().parse().unwrap());
    }
}

/// Returns the items with a value that `scan` covers, in its order.
fn expected_items(store: &FakeStore, scan: &TableScan) -> Vec<(Address, Bytes)> {
    let is_covered = |key: &Bytes| {
        key.starts_with(&scan.prefix)
            && scan.from.iter().all(|from| key >= from)
            && scan.until.iter().all(|until| key < until)
    };
    let live = store.rows.values().filter_map(|(address, stored)| Some((address.clone(), stored.value.clone()?)));
    let mut items: Vec<_> = live.filter(|(address, _)| is_covered(address.key())).collect();
    if scan.table.stripes().is_some() {
        items.sort();
    }
    items
}

fn any_bytes(length: std::ops::Range<usize>) -> impl Strategy<Value = Bytes> {
    vec(select(&[0, 1, b'a', 0xff][..]), length).prop_map(Bytes::from)
}

fn any_stored() -> impl Strategy<Value = Stored> {
    let value = |probability| proptest::option::weighted(probability, any_bytes(0..9));
    (value(0.6), value(0.2), proptest::bool::weighted(0.2)).prop_map(|(value, sibling, is_disputed)| Stored {
        older_sibling: sibling.filter(|_| value.is_some()),
        value,
        is_disputed,
    })
}

fn any_scan() -> impl Strategy<Value = TableScan> {
    let bound = || proptest::option::weighted(0.3, any_bytes(0..3));
    let limits = (select(&[1, 2, 7, 1_000][..]), select(&[1, 40, SCAN_BYTES_MAX][..]), any::<bool>());
    (select(&["t", "t~1", "t~2", "t~16"][..]), bound(), bound(), bound(), limits).prop_map(
        |(name, prefix, from, until, (limit, bytes, is_hurried))| {
            let (from, until) = match name {
                "t" => (None, None),
                _ if until.is_some() && from > until => (until, from),
                _ => (from, until),
            };
            // In hash order, a page fails if it finds no key in time.
            let time_limit = is_hurried.then_some(Duration::from_secs(if name == "t" { 5 } else { 0 }));
            let prefix = prefix.unwrap_or_default();
            TableScan { prefix, from, until, limit, bytes, time_limit, ..TableScan::new(table(name)) }
        },
    )
}

/// Returns the sort key of a cell, which has a timestamp unless `time` is 0.
fn cell_sort(family: &str, column: Bytes, time: u64) -> Bytes {
    let family = ColumnFamily::new(family, if time == 0 { 1 } else { 9 }).unwrap();
    let time = (time > 0).then_some(Timestamp::from_micros(time));
    family.sort_key(column, time, &[], WallTime::from_millis(0), WriteId::new(1)).unwrap()
}

/// Columns of the family `a` have one cell without a timestamp, and those of `b` and `c` have versions.
fn any_cell_sort() -> impl Strategy<Value = Bytes> {
    let cell = (select(&["a", "b", "c"][..]), select(&["", "x", "x\0"][..]), 1..6_u64);
    let cell =
        cell.prop_map(|(family, column, time)| cell_sort(family, column.into(), time * u64::from(family != "a")));
    prop_oneof![9 => cell, 1 => any_bytes(0..2)]
}

fn any_selection() -> impl Strategy<Value = CellSelection> {
    let column = |family: &str| Column { family: family.to_owned(), name: "x".into() };
    select(vec![
        CellSelection::Row,
        CellSelection::Family("b".to_owned()),
        CellSelection::Column(column("a")),
        CellSelection::Columns(column("b")),
    ])
}

proptest! {
    #[test]
    fn i34_keys_and_items_equal_a_sorted_map(
        scan in any_scan(),
        items in btree_map((any_bytes(1..4), any_bytes(0..3)), any_stored(), 0..80),
        rows_max in select(&[1, 3, RANGE_ROWS_MAX][..]),
    ) {
        let store = FakeStore::new(&scan.table, items, rows_max);
        let expected = expected_items(&store, &scan);
        let found = read_all(scan.clone(), |scan| run(scan.items(&store)));
        let found: Vec<_> =
            found.into_iter().map(|entry| (entry.address, entry.item.versions[0].value.clone())).collect();
        prop_assert_eq!(&found, &expected);
        let mut keys: Vec<_> = expected.iter().map(|(address, _)| address.key().clone()).collect();
        keys.dedup();
        prop_assert_eq!(read_all(scan, |scan| run(scan.keys(&store))), keys);
    }

    #[test]
    fn i34_rows_have_the_newest_selected_cells_of_a_sorted_map(
        scan in any_scan(),
        items in btree_map((any_bytes(1..3), any_cell_sort()), any_stored(), 0..150),
        rows_max in select(&[1, 3, RANGE_ROWS_MAX][..]),
        selection in any_selection(),
        versions in 1..4_u16,
    ) {
        let store = FakeStore::new(&scan.table, items, rows_max);
        let prefix = selection.prefix().unwrap();
        let mut counts = BTreeMap::new();
        let mut expected = Vec::new();
        for (address, value) in expected_items(&store, &scan) {
            let has_timestamp = crate::row::column_len(address.sort()) != Some(address.sort().len());
            let sibling = store.rows[&storage_key(&address)].1.older_sibling.clone().filter(|_| has_timestamp);
            expected.extend([value].into_iter().chain(sibling).map(|value| (address.clone(), value)));
        }
        expected.retain(|(address, _)| {
            let Some(length) = crate::row::column_len(address.sort()) else { return false };
            let count = counts.entry((address.key().clone(), address.sort().slice(..length))).or_insert(0);
            *count += 1;
            *count <= versions && address.sort().starts_with(&prefix)
        });
        let expected = expected.into_iter().map(|(at, value)| (at.key().clone(), at.sort().clone(), value));
        let rows = read_all(scan.clone(), |scan| run(scan.rows(&store, &selection, versions)));
        prop_assert!(rows.iter().all(|row| !row.cells.is_empty()));
        if scan.bytes == SCAN_BYTES_MAX && scan.time_limit.is_none() && rows_max == RANGE_ROWS_MAX {
            prop_assert!(rows.windows(2).all(|pair| pair[0].key != pair[1].key), "a small row was split");
        }
        let cells = |ScanRow { key, cells }| cells.into_iter().map(move |cell| (key.clone(), cell.sort, cell.value));
        prop_assert_eq!(rows.into_iter().flat_map(cells).collect::<Vec<_>>(), expected.collect::<Vec<_>>());
    }

    #[test]
    fn listing_with_a_prefix_finds_every_item_from_any_position(
        name in select(&["t", "t~1", "t~16"][..]),
        items in btree_map((any_bytes(1..4), any_bytes(0..2)), any_stored(), 0..80),
        prefix in any_bytes(0..3),
        skipped in 0..4_usize,
    ) {
        let store = FakeStore::new(&table(name), items, 2);
        let addresses = store.rows.values().map(|(address, _)| address.clone());
        let expected: Vec<_> = addresses.filter(|address| address.key().starts_with(&prefix)).collect();
        let (before, expected) = expected.split_at(skipped.min(expected.len()));
        prop_assert_eq!(list(&store, Listing::with_prefix(ORDER, &table(name), prefix, before.last())), expected);
    }
}

fn list(store: &FakeStore, mut listing: Listing) -> Vec<Address> {
    let mut found = Vec::new();
    loop {
        match listing.take_next() {
            ListingStep::Item(entry) => found.push(entry.address),
            ListingStep::Fetch(request) => listing.add_page(run(store.scan(request))),
            ListingStep::End => return found,
        }
    }
}

fn live(value: &'static str) -> Stored {
    Stored { value: Some(value.into()), older_sibling: None, is_disputed: false }
}

fn number(number: usize) -> Bytes {
    format!("{number:06}").into()
}

fn numbered_keys(name: &'static str, keys: usize, sort_keys: usize) -> FakeStore {
    let items = (0..keys * sort_keys).map(|at| ((number(at / sort_keys), number(at % sort_keys)), live("v")));
    FakeStore::new(&table(name), items, RANGE_ROWS_MAX)
}

#[test]
fn page_of_16_stripes_takes_at_most_20_small_ranges_and_no_gets() {
    let check = |store: &FakeStore, page_len: usize| {
        let costs = store.take_costs();
        assert!(costs.ranges <= 20 && costs.rows <= 300 && costs.gets + costs.listings == 0, "{costs:?}");
        page_len
    };
    let scan = TableScan::new(table("t~16"));
    let store = numbered_keys("t~16", 10_000, 1);
    let items = read_all(scan.clone(), |scan| {
        let page = run(scan.items(&store));
        assert_eq!(check(&store, page.entries.len()), 100);
        page
    });
    assert_eq!(items.len(), 10_000);
    let wide = numbered_keys("t~16", 500, 20);
    assert_eq!(check(&wide, run(scan.keys(&wide)).entries.len()), 100);

    let page = run(TableScan { prefix: "00420".into(), ..scan }.items(&store));
    assert_eq!((page.entries.len(), page.next, store.take_costs().rows), (10, None, 10));
}

#[test]
fn listing_of_an_ordered_table_seeks_to_its_stripes_and_the_prefix() {
    let store = numbered_keys("t~2", 10_000, 1);
    let listing = Listing::with_prefix(ORDER, &table("t~2"), "00420".into(), None);
    assert_eq!(listing.partitions_left(), 2);
    assert_eq!((list(&store, listing).len(), store.take_costs().listings), (10, 2));
}

/// Each short range counts as a full page of rows, so ranges of two rows stand for 400,000 tombstones.
#[test]
fn page_over_many_tombstones_ends_with_a_cursor() {
    let deleted = Stored { value: None, older_sibling: None, is_disputed: false };
    let items = (0..200).map(|at| (("k".into(), number(at)), deleted.clone()));
    let store = FakeStore::new(&table("t~1"), items.chain([(("k".into(), "z".into()), live("v"))]), 2);
    let scan = TableScan::new(table("t~1"));
    let page = run(scan.keys(&store));
    assert!(page.entries.is_empty() && page.next.is_some() && store.take_costs().ranges <= 33);
    assert_eq!(read_all(scan, |scan| run(scan.keys(&store))), ["k"]);
}

const LARGE_BYTES: usize = 1024 * 1024;

fn large(is_disputed: bool) -> Stored {
    Stored { value: Some(vec![0; LARGE_BYTES].into()), older_sibling: None, is_disputed }
}

#[test]
fn large_items_in_hash_order_are_read_once() {
    let item = large(false);
    let store = FakeStore::new(&table("t"), (0..40).map(|at| ((number(at), Bytes::new()), item.clone())), 100);
    assert_eq!(read_all(TableScan::new(table("t")), |scan| run(scan.items(&store))).len(), 40);
    assert!(store.take_costs().ranges <= 40);
}

/// Each row has a small cell, which the page keeps, and a large older version, which it discards.
#[test]
fn discarded_values_end_a_page() {
    let old = large(false);
    let row = |at| {
        let cell = |time, stored| ((number(at), cell_sort("f", "c".into(), time)), stored);
        [cell(2, live("new")), cell(1, old.clone())]
    };
    for name in ["t", "t~1"] {
        let store = FakeStore::new(&table(name), (0..100).flat_map(row), 16);
        let rows = read_all(TableScan::new(table(name)), |scan| {
            let page = run(scan.rows(&store, &CellSelection::Row, 1));
            assert!(page.entries.len() <= 2 * READ_BYTES_MAX / LARGE_BYTES, "{name}: {}", page.entries.len());
            page
        });
        assert!(rows.len() == 100 && rows.iter().all(|row| row.cells.len() == 1 && row.cells[0].value == "new"));
    }
}

#[test]
fn page_gets_large_items_one_at_a_time() {
    let item = large(true);
    let store = FakeStore::new(&table("t~1"), (0..40).map(|at| ((number(at), Bytes::new()), item.clone())), 100);
    let page = run(TableScan::new(table("t~1")).items(&store));
    assert_eq!((page.entries.len(), store.take_costs().gets), (1, 1));
}

#[test]
fn row_that_does_not_fit_moves_to_the_next_page() {
    let cell =
        |key: &'static str, column: &'static str| ((key.into(), cell_sort("f", column.into(), 0)), live("12345"));
    for name in ["t", "t~4"] {
        let store = FakeStore::new(&table(name), [cell("a", "x"), cell("a", "y"), cell("b", "x"), cell("b", "y")], 9);
        let scan = TableScan { bytes: 30, ..TableScan::new(table(name)) };
        let rows = read_all(scan, |scan| {
            let page = run(scan.rows(&store, &CellSelection::Row, 1));
            assert_eq!(page.entries.len(), 1);
            page
        });
        assert_eq!(rows.iter().map(|row| row.cells.len()).collect::<Vec<_>>(), [2, 2]);
    }
}

#[test]
fn old_cell_without_a_timestamp_does_not_hide_a_newer_one() {
    let cell = |time, value| (("k".into(), cell_sort("f", "x".into(), time)), live(value));
    let store = FakeStore::new(&table("t~1"), [cell(0, "old"), cell(5, "new")], 9);
    let scan = TableScan { bytes: 1, ..TableScan::new(table("t~1")) };
    let rows = read_all(scan, |scan| run(scan.rows(&store, &CellSelection::Row, 1)));
    assert_eq!(rows.iter().flat_map(|row| &row.cells).map(|cell| &cell.value).collect::<Vec<_>>(), ["new"]);
}

/// The cell without a timestamp is the oldest, and the column is split after each of its cells.
#[test]
fn cell_without_a_timestamp_counts_as_a_version_across_pages() {
    let cell = |time, value| (("k".into(), cell_sort("f", "x".into(), time)), live(value));
    let cells = [cell(0, "0"), cell(5, "5"), cell(4, "4"), cell(3, "3")];
    for (name, rows_max) in [("t~1", 1), ("t~1", 9), ("t", 9)] {
        let store = FakeStore::new(&table(name), cells.clone(), rows_max);
        for versions in 1..=5 {
            let scan = TableScan { bytes: 1, ..TableScan::new(table(name)) };
            let rows = read_all(scan, |scan| run(scan.rows(&store, &CellSelection::Row, versions)));
            let found: BTreeSet<_> = rows.into_iter().flat_map(|row| row.cells).map(|cell| cell.value).collect();
            let newest = ["5", "4", "3", "0"].into_iter().take(versions.into()).map(Bytes::from);
            assert_eq!(found, newest.collect(), "{name} {rows_max} {versions}");
        }
    }
}

#[test]
fn invalid_bounds_limits_and_cursors_are_refused() {
    let ordered = || TableScan::new(table("t~4"));
    let cursor = |table: &'static str| Address::new(table.into(), "k".into(), Bytes::new()).ok().map(KeysCursor::after);
    let cases = [
        (TableScan { until: Some("k".into()), ..TableScan::new(table("t.cas")) }, "ordered table"),
        (TableScan { from: Some("k".into()), ..TableScan::new(table("t.cas")) }, "such as t~16.cas"),
        (TableScan { from: Some("b".into()), until: Some("a".into()), ..ordered() }, "`from` is greater"),
        (TableScan { prefix: vec![0; 1_025].into(), ..ordered() }, "`prefix` has 1025 bytes"),
        (TableScan { limit: 0, ..ordered() }, "use 1 to 1000"),
        (TableScan { bytes: SCAN_BYTES_MAX + 1, ..ordered() }, "invalid page size"),
        (TableScan { after: cursor("t~8"), ..ordered() }, "another table (t~8)"),
        (TableScan { after: cursor("t~4"), prefix: "j".into(), ..ordered() }, "outside the requested range"),
    ];
    let store = numbered_keys("t~4", 1, 1);
    for (scan, text) in cases {
        let failure = scan.keys(&store).now_or_never().unwrap().unwrap_err();
        assert!(failure.message.contains(text), "{failure}");
    }
}
