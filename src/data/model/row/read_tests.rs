//! Tests of the number of rounds and items that a page of a row costs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use parking_lot::Mutex;
use quorate_protocol::types::{ActorId, Address, Hlc, Instant, WallTime, WriteId};
use quorate_protocol::version::{Dot, Version, WriteOrigin};
use quorate_protocol::wire::{
    Cursor, Failure, FailureCode, GetReply, GetRequest, PutReply, PutRequest, RangeReply, RangeRequest,
};

use super::{CellSelection, ColumnFamily, RowBuilder, RowStore, Timestamp};
use crate::item_store::{Attempt, ItemStore, QuorumOptions, TimedItemStore};

/// A read-only store with the items of one row.
#[derive(Clone, Default)]
struct CountingStore {
    items: BTreeMap<Bytes, GetReply>,
    /// The number of items in each reply.
    replies: Arc<Mutex<Vec<usize>>>,
}

impl ItemStore for CountingStore {
    type Error = Failure;

    async fn get(&self, _: GetRequest) -> Result<GetReply, Failure> {
        unreachable!("a range includes all of its items")
    }

    async fn put(&self, _: PutRequest) -> Result<PutReply, Failure> {
        unreachable!("the store is read-only")
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeReply, Failure> {
        let mut rest = self.items.iter().filter(|(sort, _)| {
            let is_after_start =
                *sort > request.first.sort() || (*sort == request.first.sort() && !request.after_first);
            is_after_start && (request.until.is_empty() || **sort < request.until)
        });
        let page = rest.by_ref().take(request.limit.into());
        let items: Vec<_> = page.map(|(sort, item)| (sort.clone(), Some(item.clone()))).collect();
        self.replies.lock().push(items.len());
        let last_sort_key = items.last().map_or_default(|(sort, _)| sort.clone());
        Ok(RangeReply { end: rest.next().is_none(), last_sort_key, items })
    }

    fn now(&self) -> WallTime {
        WallTime::default()
    }

    fn instant(&self) -> Instant {
        Instant::default()
    }

    async fn sleep(&self, _: Duration) {}

    fn random_id(&self) -> u128 {
        0
    }
}

impl TimedItemStore for CountingStore {
    fn with_timeout(&self, _: Duration) -> Self {
        self.clone()
    }

    async fn put_attempt(&self, request: PutRequest, _: Attempt) -> Result<PutReply, Failure> {
        self.put(request).await
    }

    fn failure_code(error: &Failure) -> Option<FailureCode> {
        Some(error.code)
    }

    fn is_unavailable(_: &Failure) -> bool {
        false
    }
}

/// Returns a row whose columns each have cells at the microseconds from 1 to `versions`.
fn row(columns: u16, versions: u64) -> RowStore<CountingStore> {
    let origin = WriteOrigin::new(WriteId::new(0), 0);
    let version = Version::new(Dot::new(ActorId::new(1), 1), Hlc::ZERO, origin, Bytes::new());
    let item = GetReply { token: Bytes::new(), versions: vec![version], horizon: Hlc::ZERO };
    let mut store = CountingStore::default();
    for column in 0..columns {
        for micros in 1..=versions {
            let time = Some(Timestamp::from_micros(micros));
            let sort_key = family().sort_key(name(column), time, &[], WallTime::default(), WriteId::new(0));
            store.items.insert(sort_key.unwrap(), item.clone());
        }
    }
    let address = Address::new("t".into(), "k".into(), Bytes::new()).unwrap();
    RowStore { items: store, row: address, quorum: QuorumOptions::MAJORITY }
}

fn family() -> ColumnFamily {
    ColumnFamily::new("f", 1_000).unwrap()
}

fn name(column: u16) -> Bytes {
    format!("{column:04}").into()
}

/// One page of a row, and its cost.
struct MeasuredPage {
    /// The column name and the microsecond of each cell.
    cells: Vec<(Bytes, u64)>,
    next: Option<Cursor>,
    /// The number of items that each round has read.
    rounds: Vec<usize>,
}

fn read(
    row: &RowStore<CountingStore>,
    selection: &CellSelection,
    page: RowBuilder,
    after: Option<&Cursor>,
) -> MeasuredPage {
    let (cells, next) = row.read(selection, page, after).now_or_never().unwrap().unwrap();
    let cells = cells.into_iter().map(|cell| (cell.column.name, cell.time.as_micros())).collect();
    MeasuredPage { cells, next, rounds: std::mem::take(&mut *row.items.replies.lock()) }
}

#[test]
fn small_page_of_a_wide_row_reads_few_items() {
    let page = read(&row(2_000, 1), &CellSelection::Row, RowBuilder::new(1, 10), None);
    assert_eq!((page.cells.len(), page.next.is_some()), (10, true));
    assert_eq!(page.rounds, [26]);
}

#[test]
fn newest_cell_of_a_column_is_read_without_all_its_versions() {
    let selection = CellSelection::Column(family().column(name(0)));
    let page = read(&row(2, 1_000), &selection, RowBuilder::new(1, 1_000), None);
    assert_eq!((page.cells, page.next), (vec![(name(0), 1_000)], None));
    assert_eq!(page.rounds, [17]);
}

#[test]
fn ranges_grow_while_older_versions_fill_them() {
    let page = read(&row(100, 50), &CellSelection::Row, RowBuilder::new(1, 20), None);
    assert_eq!(page.cells.len(), 20);
    assert_eq!(page.rounds, [36, 144, 576, 1_000]);
}

#[test]
fn pages_have_the_newest_versions_wherever_a_range_ends() {
    for stored in [1, 2, 6, 7, 17, 18, 19, 40] {
        let row = row(12, stored);
        for (versions, columns) in [(1_u16, 1), (2, 1), (3, 2), (2, 5), (30, 1)] {
            let newest = |column| (1..=stored).rev().take(usize::from(versions)).map(move |time| (name(column), time));
            let mut cells = Vec::new();
            let mut after = None;
            loop {
                let page = read(&row, &CellSelection::Row, RowBuilder::new(versions, columns), after.as_ref());
                cells.extend(page.cells);
                let Some(next) = page.next else { break };
                after = Some(next);
            }
            assert_eq!(cells, (0..12_u16).flat_map(newest).collect::<Vec<_>>(), "{versions} of {stored} versions");
        }
    }
}
