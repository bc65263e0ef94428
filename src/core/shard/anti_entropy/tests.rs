//! Tests of exchanges between two in-memory maps, and of the exchange schedule.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::{BufMut, Bytes};
use proptest::prelude::*;
use quorate_protocol::latency::Distance;
use quorate_protocol::merkle::{FANOUT, ListedItem, MerkleTree};
use quorate_protocol::replica::{DigestCodec, DigestRange, ItemPage, MapCursor};
use quorate_protocol::types::{Instant, PartitionId};
use quorate_protocol::wire::{Body, DiffReply};

use super::exchange::{ExchangeOutcome, ExchangeStep};
use super::*;

const PARTITION: PartitionId = PartitionId::new(0);

type Map = BTreeMap<Bytes, u64>;

fn key(at: u64) -> Bytes {
    let mut out = vec![1];
    // Groups of four share a key hash, like items that differ only in their sort key.
    out.put_u64((at / 4) << 50);
    out.put_slice(if at.is_multiple_of(3) { b"a\0" } else { b"b\0" });
    out.put_u64(at);
    out.into()
}

fn listed(map: &Map) -> Vec<ListedItem> {
    map.iter().map(|(key, value)| ListedItem::of(key.clone(), &value.to_be_bytes())).collect()
}

fn tree(map: &Map) -> MerkleTree {
    let mut tree = MerkleTree::new();
    tree.start_page([]).unwrap();
    let page = listed(map);
    tree.finish_page(page, false, 0);
    tree
}

fn index(map: &Map) -> BTreeMap<Bytes, Bytes> {
    let mut codec = DigestCodec::default();
    listed(map).iter().map(|item| codec.encode(PARTITION, item)).map(|row| (row.key, row.value.unwrap())).collect()
}

/// Runs an exchange to completion, syncing an item by copying the greater value to both maps. Returns the outcome, the
/// synced keys and the bytes of each `Diff` round trip.
fn run(ours: &mut Map, theirs: &mut Map, limit: usize) -> (ExchangeOutcome, Vec<Bytes>, Vec<usize>) {
    let mut exchange = Exchange::new(PARTITION, 0);
    let (mut synced, mut round_trips) = (Vec::new(), Vec::new());
    let (our_index, their_index, our_tree, their_tree) = (index(ours), index(theirs), tree(ours), tree(theirs));
    let read = |range: DigestRange, index| {
        DigestRange { limit: limit.min(range.limit), ..range }.read(&mut MapCursor::new(index))
    };
    for _ in 0..100_000 {
        match exchange.next_step().expect("an unfinished exchange has a next step") {
            ExchangeStep::Compare(inner) => {
                let theirs = &their_tree;
                let sums = match inner.is_empty() {
                    true if theirs.root() == our_tree.root() => Vec::new(),
                    true => theirs.inner(),
                    false => inner.iter().flat_map(|at| theirs.leaves(usize::from(*at)).to_vec()).collect(),
                };
                exchange.handle_sums(&our_tree, &sums);
            }
            ExchangeStep::Pause => exchange.handle_pause(),
            ExchangeStep::ListLocal(range) => exchange.handle_page(read(range, &our_index)),
            ExchangeStep::Diff(request) => {
                let reply = diff_reply(&request, read(diff_range(&request, 0), &their_index));
                round_trips.push(request.to_body().len() + reply.to_body().len());
                exchange.handle_diff(reply);
            }
            ExchangeStep::Sync(key) => {
                let value = ours.get(&key).max(theirs.get(&key)).copied().unwrap();
                ours.insert(key.clone(), value);
                theirs.insert(key.clone(), value);
                exchange.handle_synced(&key, SyncResult::Synced);
                synced.push(key);
            }
            ExchangeStep::Done(outcome) => return (outcome, synced, round_trips),
        }
    }
    panic!("the exchange did not terminate");
}

fn maps() -> impl Strategy<Value = (Map, Map)> {
    let map = || prop::collection::btree_map((0_u64..60).prop_map(key), 1_u64..4, 0..50);
    (map(), map())
}

proptest! {
    #[test]
    fn exchange_syncs_exactly_the_differing_items(
        (ours, theirs) in maps(),
        limit in 1_usize..9,
    ) {
        let (mut a, mut b) = (ours.clone(), theirs.clone());
        let (outcome, mut synced, _) = run(&mut a, &mut b, limit);
        let all: BTreeSet<&Bytes> = ours.keys().chain(theirs.keys()).collect();
        let expected: Vec<Bytes> = all.into_iter().filter(|key| ours.get(*key) != theirs.get(*key)).cloned().collect();
        synced.sort();
        prop_assert_eq!(
            outcome, ExchangeOutcome::Completed { synced: expected.len() as u64, unreadable: 0 }
        );
        prop_assert_eq!(synced, expected);
        prop_assert_eq!(a, b);
    }
}

fn wide(at: u64) -> Bytes {
    [&key(0)[..], &at.to_be_bytes()].concat().into()
}

#[test]
fn one_missed_item_of_a_wide_key_costs_little_traffic() {
    let all: Map = (0..50_000).map(|at| (wide(at), 1)).collect();
    let mut stale = all.clone();
    stale.remove(&wide(30_000));
    for (mut ours, mut theirs) in [(all.clone(), stale.clone()), (stale, all)] {
        let (_, synced, round_trips) = run(&mut ours, &mut theirs, usize::MAX);
        assert_eq!(synced, [wide(30_000)]);
        assert!(round_trips.len() <= 4 && round_trips.iter().sum::<usize>() < 13_000, "{round_trips:?}");
    }
}

#[test]
fn differences_beyond_the_size_of_a_reply_are_found() {
    let mut ours: Map = (0..10_000).filter(|at| at % 200 != 1).map(|at| (wide(at), 1)).collect();
    let mut theirs: Map = (0..10_000).map(|at| (wide(at), 1 + u64::from(at % 100 == 0))).collect();
    let (_, synced, round_trips) = run(&mut ours, &mut theirs, usize::MAX);
    assert!(round_trips.len() > 1 && ours == theirs);
    assert_eq!(synced.len(), 150);
}

#[test]
fn equal_roots_complete_the_exchange_in_one_request() {
    let map: Map = [(key(1), 1)].into();
    let mut exchange = Exchange::new(PARTITION, 0);
    assert_eq!(exchange.next_step(), Some(ExchangeStep::Compare(vec![])));
    exchange.handle_sums(&tree(&map), &[]);
    assert_eq!(exchange.next_step(), Some(ExchangeStep::Done(ExchangeOutcome::Completed { synced: 0, unreadable: 0 })));
}

#[test]
fn in_flight_write_is_not_synced() {
    let mut exchange = Exchange::new(PARTITION, 0);
    let ours: Map = [(key(1), 1)].into();
    assert_eq!(exchange.next_step(), Some(ExchangeStep::Compare(vec![])));
    exchange.handle_sums(&tree(&ours), &tree(&Map::new()).inner());
    let Some(ExchangeStep::Compare(inner)) = exchange.next_step() else { panic!("expected a request for leaves") };
    exchange.handle_sums(&tree(&ours), &[0; FANOUT]);
    assert_eq!(exchange.next_step(), Some(ExchangeStep::Pause));
    exchange.handle_pause();
    assert_eq!(exchange.next_step(), Some(ExchangeStep::Compare(inner.clone())));
    // The write arrived during the pause.
    exchange.handle_sums(&tree(&ours), tree(&ours).leaves(usize::from(inner[0])));
    assert_eq!(exchange.next_step(), Some(ExchangeStep::Done(ExchangeOutcome::Completed { synced: 0, unreadable: 0 })));
}

/// Returns 64 sums, of which only the first is not zero.
fn sums(first: u64) -> Vec<u64> {
    [[first].as_slice(), &[0; FANOUT - 1]].concat()
}

/// Returns an exchange that has listed `ours` and waits for the peer's items. The peer's first leaf has the sum 7.
fn awaiting_diff(ours: &Map, more: bool) -> Exchange {
    let mut exchange = Exchange::new(PARTITION, 0);
    for _ in 0..3 {
        exchange.handle_sums(&tree(ours), &sums(7));
        exchange.handle_pause();
    }
    exchange.handle_page(ItemPage { items: listed(ours), records: Vec::new(), more });
    exchange
}

/// After a silent loss, trees or index rows differ although the records do not, and the replicas must not count as
/// repaired. A concurrent repair looks similar, except that it changes the sums.
#[test]
fn i14_unchanged_differing_leaf_with_equal_records_is_corruption() {
    for (rows_differ, last_sum, unreadable) in [(false, 7, 1), (true, 7, 1), (false, 8, 0), (true, 8, 0)] {
        let ours: Map = [(key(1), 1)].into();
        let mut exchange = awaiting_diff(&ours, false);
        exchange.handle_diff(DiffReply { more: false, groups: vec![0; rows_differ.into()], items: Vec::new() });
        if rows_differ {
            exchange.handle_synced(&key(1), SyncResult::Identical);
        }
        exchange.handle_sums(&tree(&ours), &sums(last_sum));
        assert_eq!(
            exchange.next_step(),
            Some(ExchangeStep::Done(ExchangeOutcome::Completed { synced: 0, unreadable }))
        );
        assert_eq!(exchange.found_corruption(), unreadable > 0);
    }
}

#[test]
fn wrong_sum_count_or_unready_tree_fails_the_exchange() {
    for sums in [vec![1; 1], vec![1; FANOUT - 1], vec![1; FANOUT + 1]] {
        let mut exchange = Exchange::new(PARTITION, 0);
        exchange.next_step();
        exchange.handle_sums(&tree(&Map::new()), &sums);
        assert_eq!(exchange.next_step(), Some(ExchangeStep::Done(ExchangeOutcome::Failed)), "{} sums", sums.len());
    }
    let mut exchange = Exchange::new(PARTITION, 0);
    exchange.next_step();
    exchange.handle_sums(&MerkleTree::new(), &[0; FANOUT]);
    assert_eq!(exchange.next_step(), Some(ExchangeStep::Done(ExchangeOutcome::Failed)), "local tree is not ready");
}

#[test]
fn reply_that_does_not_fit_the_request_fails_the_exchange() {
    for (case, more, group, keys) in [
        ("unsorted", false, 0, vec![2, 1]),
        ("beyond the range", false, 0, vec![4]),
        ("no progress", true, 0, vec![]),
        ("unknown group", false, 1, vec![]),
    ] {
        let mut exchange = awaiting_diff(&[(key(2), 1)].into(), true);
        let items = keys.into_iter().map(|at| (key(at), 1)).collect();
        exchange.handle_diff(DiffReply { more, groups: vec![group], items });
        assert_eq!(exchange.next_step(), Some(ExchangeStep::Done(ExchangeOutcome::Failed)), "{case}");
    }
}

fn nearby(_: ExchangePair) -> Distance {
    Distance::NEARBY
}

fn pair(partition: u16, peer: u16) -> ExchangePair {
    ExchangePair { partition: PartitionId::new(partition), peer }
}

#[test]
fn every_pair_runs_and_dirty_pairs_run_early() {
    let mut schedule = ExchangeSchedule::default();
    let mut now = Instant::from_nanos(0);
    let all = [pair(0, 1), pair(0, 2), pair(1, 1), pair(1, 2)];
    for pair in all {
        schedule.add(pair, now, false);
    }
    for expected in all {
        assert_eq!(schedule.start_next(now, |_| true, |_| false, nearby), Some(expected));
        schedule.finish(expected, true, now, 512);
    }
    assert_eq!(schedule.start_next(now, |_| true, |_| false, nearby), None, "all pairs are in sync");
    now = now.after(Duration::from_secs(1));
    schedule.mark_peer_dirty(2, now);
    assert_eq!(schedule.start_next(now, |_| true, |_| false, nearby), Some(pair(0, 2)));
    assert_eq!(
        schedule.start_next(now, |pair| pair.peer != 2, |_| false, nearby),
        None,
        "unreachable peers are skipped"
    );
    schedule.finish(pair(0, 2), false, now, 0);
    assert_eq!(schedule.start_next(now, |_| true, |_| false, nearby), Some(pair(1, 2)));
    let due = schedule.next_due(|_| true).unwrap();
    assert!(due > now && due <= now.after(Duration::from_secs(1)), "a failed exchange is retried soon");
    assert!(schedule.partition_synced_at(PartitionId::new(0)).is_some());
}

#[test]
fn periodic_exchanges_of_many_partitions_share_few_wakeups() {
    let mut schedule = ExchangeSchedule::default();
    let start = Instant::from_nanos(5);
    for partition in 0..1_024 {
        schedule.add(pair(partition, 1), start, false);
        schedule.start_next(start, |_| true, |_| false, nearby).unwrap();
        schedule.finish(pair(partition, 1), true, start, partition.into());
    }
    let mut wakeups = 0;
    while let Some(now) = schedule.next_due(|_| true) {
        wakeups += 1;
        while let Some(due) = schedule.start_next(now, |_| true, |_| false, nearby) {
            schedule.remove(due.partition);
        }
    }
    assert_eq!(wakeups, 20);
}

#[test]
fn long_pass_postpones_the_next_unless_a_write_was_missed() {
    let now = Instant::from_nanos(0);
    for (rows, is_dirty, seconds) in
        [(1_000, false, 20), (500_000, false, 100), (1 << 40, false, 300), (1 << 40, true, 0)]
    {
        let mut schedule = ExchangeSchedule::default();
        schedule.add(pair(0, 1), now, false);
        schedule.start_next(now, |_| true, |_| false, nearby).unwrap();
        if is_dirty {
            schedule.mark_dirty(pair(0, 1), now);
        }
        schedule.finish(pair(0, 1), true, now, 512);
        schedule.postpone(pair(0, 1), rows, now);
        assert_eq!(schedule.next_due(|_| true), Some(now.after(Duration::from_secs(seconds))), "{rows} rows");
        schedule.mark_dirty(pair(0, 1), now);
        assert_eq!(schedule.next_due(|_| true), Some(now));
    }
}

#[test]
fn pair_marked_dirty_while_running_reruns_immediately() {
    let mut schedule = ExchangeSchedule::default();
    let now = Instant::from_nanos(5);
    schedule.add(pair(0, 1), now, false);
    schedule.start_next(now, |_| true, |_| false, nearby).unwrap();
    schedule.mark_dirty(pair(0, 1), now);
    schedule.finish(pair(0, 1), true, now, 0);
    assert_eq!(schedule.start_next(now, |_| true, |_| false, nearby), Some(pair(0, 1)));
}

/// Regression test (seed 3445, with debug assertions): each partition that moved away during an exchange leaked one of
/// the 16 concurrency slots, until anti-entropy stopped entirely.
#[test]
fn removing_partition_during_exchange_releases_its_slot() {
    let mut schedule = ExchangeSchedule::default();
    let now = Instant::from_nanos(5);
    schedule.add(pair(0, 1), now, false);
    schedule.start_next(now, |_| true, |_| false, nearby).unwrap();
    schedule.remove(PartitionId::new(0));
    assert_eq!(schedule.running(), 0);
    schedule.finish(pair(0, 1), false, now, 0);
    assert_eq!(schedule.running(), 0, "a late finish is ignored");
}

#[test]
fn unverified_partitions_run_first_among_due_pairs() {
    let mut schedule = ExchangeSchedule::default();
    let now = Instant::from_nanos(9);
    schedule.add(pair(0, 1), Instant::from_nanos(1), false);
    schedule.add(pair(1, 1), Instant::from_nanos(2), false);
    schedule.add(pair(2, 1), Instant::from_nanos(10), false);
    let unverified = |pair: ExchangePair| pair.partition.as_u16() > 0;
    assert_eq!(schedule.start_next(now, |_| true, unverified, nearby), Some(pair(1, 1)), "partition 2 is not due yet");
    assert_eq!(schedule.start_next(now, |_| true, unverified, nearby), Some(pair(0, 1)));
    assert_eq!(schedule.start_next(now, |_| true, unverified, nearby), None);
    schedule.finish(pair(1, 1), true, now, 0);
    assert_eq!(schedule.partition_synced_at(PartitionId::new(1)), Some(now));
    assert_eq!(schedule.partition_synced_at(PartitionId::new(0)), None);
}

#[test]
fn dirty_pairs_run_first_without_starving_others() {
    let mut schedule = ExchangeSchedule::default();
    let start = Instant::from_nanos(0);
    schedule.add(pair(0, 1), start, false);
    schedule.add(pair(1, 1), start, true);
    schedule.add(pair(2, 1), start, false);
    let mut now = start.after(Duration::from_secs(1));
    assert_eq!(schedule.start_next(now, |_| true, |_| false, nearby), Some(pair(1, 1)), "as after an unclean start");
    schedule.finish(pair(1, 1), true, now, 0);
    schedule.mark_dirty(pair(2, 1), now);
    assert_eq!(schedule.start_next(now, |_| true, |_| false, nearby), Some(pair(2, 1)), "pair 2 overtakes pair 0");
    schedule.finish(pair(2, 1), true, now, 0);
    now = now.after(Duration::from_secs(30));
    schedule.mark_dirty(pair(1, 1), now);
    assert_eq!(schedule.start_next(now, |_| true, |_| false, nearby), Some(pair(0, 1)), "pair 0 is overdue");
}
