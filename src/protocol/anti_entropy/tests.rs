//! Tests of exchanges between two in-memory maps, and of the exchange schedule.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::{BufMut, Bytes};
use proptest::prelude::*;

use super::*;
use crate::merkle::{FANOUT, ListedItem, MerkleTree, item_hash, leaf_of, running_hash};
use crate::types::{Instant, PartitionId};

type Map = BTreeMap<Bytes, u64>;

fn key(at: u64) -> Bytes {
    let mut out = vec![1];
    // Groups of four share a key hash, like items that differ only in their sort key.
    out.put_u64((at / 4) << 50);
    out.put_u64(at);
    out.into()
}

fn hash(key: &Bytes, value: u64) -> u64 {
    item_hash(key, &value.to_be_bytes())
}

fn tree(map: &Map) -> MerkleTree {
    let mut tree = MerkleTree::new();
    tree.start_page([]).unwrap();
    let page = map.iter().map(|(key, value)| ListedItem::of(key.clone(), &value.to_be_bytes())).collect();
    tree.finish_page(page, false, 0);
    tree
}

fn page(map: &Map, leaf: u16, after: &Bytes, until: &Bytes, limit: usize) -> (Vec<(Bytes, u64)>, bool) {
    let within = |key: &Bytes| key > after && (until.is_empty() || key <= until);
    let of = |(key, _): &(&Bytes, &u64)| leaf_of(key, 0) == usize::from(leaf) && within(key);
    let all: Vec<_> = map.iter().filter(of).map(|(key, value)| (key.clone(), hash(key, *value))).collect();
    let more = all.len() > limit;
    (all.into_iter().take(limit).collect(), more)
}

/// Runs an exchange to completion, syncing an item by copying the greater value to both maps. Returns the outcome, the
/// synced keys and the number of items that the peer listed.
fn run(ours: &mut Map, theirs: &mut Map, limit: usize) -> (ExchangeOutcome, Vec<Bytes>, usize) {
    let mut exchange = Exchange::new();
    let mut synced = Vec::new();
    let mut listed = 0;
    for _ in 0..100_000 {
        match exchange.next_step().expect("an unfinished exchange has a next step") {
            ExchangeStep::Compare(inner) => {
                let theirs = tree(theirs);
                let sums = match inner.is_empty() {
                    true if theirs.root() == tree(ours).root() => Vec::new(),
                    true => theirs.inner(),
                    false => inner.iter().flat_map(|at| theirs.leaves(usize::from(*at)).to_vec()).collect(),
                };
                exchange.handle_sums(&tree(ours), &sums);
            }
            ExchangeStep::Pause => exchange.handle_pause(),
            ExchangeStep::ListLocal(leaf, after) => {
                let (items, more) = page(ours, leaf, &after, &Bytes::new(), limit);
                exchange.handle_items(ExchangeSide::Local, items, more);
            }
            ExchangeStep::MatchRemote(LeafRange { leaf, after, until, hash }) => {
                let (items, more) = page(theirs, leaf, &after, &until, limit);
                if !more && running_hash(items.iter().map(|(key, hash)| (key, *hash))) == hash {
                    exchange.handle_match();
                } else {
                    listed += items.len();
                    exchange.handle_items(ExchangeSide::Remote, items, more);
                }
            }
            ExchangeStep::Sync(difference) => {
                let value = ours.get(&difference.key).max(theirs.get(&difference.key)).copied().unwrap();
                ours.insert(difference.key.clone(), value);
                theirs.insert(difference.key.clone(), value);
                synced.push(difference.key);
                exchange.handle_synced(SyncResult::Synced);
            }
            ExchangeStep::Done(outcome) => return (outcome, synced, listed),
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

/// One of 100,000 items under a single key differs. The peer must list only the page that contains it.
#[test]
fn only_the_page_that_differs_is_listed() {
    let wide = |at: u64| {
        let mut out = vec![1];
        out.put_u64(7 << 50);
        out.put_u64(at);
        Bytes::from(out)
    };
    let mut ours: Map = (0..100_000).map(|at| (wide(at), 1)).collect();
    for (what, other) in [("changed", Some(2)), ("missing", None)] {
        let mut theirs = ours.clone();
        match other {
            Some(value) => drop(theirs.insert(wide(70_000), value)),
            None => drop(theirs.remove(&wide(70_000))),
        }
        let (outcome, synced, listed) = run(&mut ours, &mut theirs, 1_024);
        assert_eq!(outcome, ExchangeOutcome::Completed { synced: 1, unreadable: 0 });
        assert_eq!(synced, [wide(70_000)]);
        assert!(listed <= 1_024, "{listed} items were listed for one that is {what}");
    }
    let mut theirs = ours.clone();
    theirs.insert(wide(200_000), 1);
    let (_, synced, listed) = run(&mut ours, &mut theirs, 1_024);
    assert_eq!(synced, [wide(200_000)]);
    assert!(listed <= 1_024, "{listed} items were listed for one appended item");
}

#[test]
fn equal_roots_complete_the_exchange_in_one_request() {
    let map: Map = [(key(1), 1)].into();
    let mut exchange = Exchange::new();
    assert_eq!(exchange.next_step(), Some(ExchangeStep::Compare(vec![])));
    exchange.handle_sums(&tree(&map), &[]);
    assert_eq!(exchange.next_step(), Some(ExchangeStep::Done(ExchangeOutcome::Completed { synced: 0, unreadable: 0 })));
}

#[test]
fn in_flight_write_is_not_synced() {
    let mut exchange = Exchange::new();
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

/// A silently lost record is in the Merkle tree but not in the listing, and the replicas must not count as repaired. A
/// write between the sums and the listings looks similar, except that it changes the sums.
#[test]
fn idle_differing_leaf_with_equal_listings_is_corruption() {
    for (sums, unreadable) in [([7, 7], 1), ([7, 8], 0)] {
        let ours: Map = [(key(1), 1)].into();
        let mut exchange = Exchange::new();
        exchange.handle_sums(&tree(&ours), &[[7].as_slice(), &[0; FANOUT - 1]].concat());
        for sum in sums {
            exchange.handle_sums(&tree(&ours), &[[sum].as_slice(), &[0; FANOUT - 1]].concat());
            exchange.handle_pause();
        }
        exchange.handle_items(ExchangeSide::Local, vec![(key(1), 1)], false);
        exchange.handle_match();
        let last = std::iter::from_fn(|| exchange.next_step()).last();
        assert_eq!(last, Some(ExchangeStep::Done(ExchangeOutcome::Completed { synced: 0, unreadable })), "{sums:?}");
    }
}

#[test]
fn wrong_sum_count_or_unready_tree_fails_the_exchange() {
    for sums in [vec![1; 1], vec![1; FANOUT - 1], vec![1; FANOUT + 1]] {
        let mut exchange = Exchange::new();
        exchange.next_step();
        exchange.handle_sums(&tree(&Map::new()), &sums);
        assert_eq!(exchange.next_step(), Some(ExchangeStep::Done(ExchangeOutcome::Failed)), "{} sums", sums.len());
    }
    let mut exchange = Exchange::new();
    exchange.next_step();
    exchange.handle_sums(&MerkleTree::new(), &[0; FANOUT]);
    assert_eq!(exchange.next_step(), Some(ExchangeStep::Done(ExchangeOutcome::Failed)), "local tree is not ready");
}

#[test]
fn unsorted_listing_fails_the_exchange() {
    let ours: Map = [(key(1), 1)].into();
    let mut exchange = Exchange::new();
    exchange.handle_sums(&tree(&ours), &tree(&Map::new()).inner());
    exchange.handle_sums(&tree(&ours), &[0; FANOUT]);
    exchange.handle_pause();
    exchange.handle_sums(&tree(&ours), &[0; FANOUT]);
    exchange.handle_items(ExchangeSide::Local, vec![(key(1), 1)], false);
    exchange.handle_items(ExchangeSide::Remote, vec![(key(3), 1), (key(2), 1)], true);
    let steps: Vec<ExchangeStep> = std::iter::from_fn(|| exchange.next_step()).collect();
    assert_eq!(steps.last(), Some(&ExchangeStep::Done(ExchangeOutcome::Failed)));
}

#[test]
fn listing_beyond_its_range_fails_the_exchange() {
    let ours: Map = [(key(1), 1), (key(2), 1)].into();
    let mut exchange = Exchange::new();
    exchange.handle_sums(&tree(&ours), &tree(&Map::new()).inner());
    exchange.handle_sums(&tree(&ours), &[0; FANOUT]);
    exchange.handle_pause();
    exchange.handle_sums(&tree(&ours), &[0; FANOUT]);
    exchange.handle_items(ExchangeSide::Local, vec![(key(1), 1)], true);
    let range = std::iter::from_fn(|| exchange.next_step()).last();
    assert!(matches!(range, Some(ExchangeStep::MatchRemote(LeafRange { until, .. })) if until == key(1)));
    exchange.handle_items(ExchangeSide::Remote, vec![(key(2), 1)], false);
    assert_eq!(exchange.next_step(), Some(ExchangeStep::Done(ExchangeOutcome::Failed)));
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
        assert_eq!(schedule.start_next(now, |_| true, |_| false), Some(expected));
        schedule.finish(expected, true, now, 512);
    }
    assert_eq!(schedule.start_next(now, |_| true, |_| false), None, "all pairs are in sync");
    now = now.after(Duration::from_secs(1));
    schedule.mark_peer_dirty(2, now);
    assert_eq!(schedule.start_next(now, |_| true, |_| false), Some(pair(0, 2)));
    assert_eq!(schedule.start_next(now, |pair| pair.peer != 2, |_| false), None, "unreachable peers are skipped");
    schedule.finish(pair(0, 2), false, now, 0);
    assert_eq!(schedule.start_next(now, |_| true, |_| false), Some(pair(1, 2)));
    let due = schedule.next_due(|_| true).unwrap();
    assert!(due > now && due <= now.after(Duration::from_secs(1)), "a failed exchange is retried soon");
    assert!(schedule.partition_synced_at(PartitionId::new(0)).is_some());
}

#[test]
fn pair_marked_dirty_while_running_reruns_immediately() {
    let mut schedule = ExchangeSchedule::default();
    let now = Instant::from_nanos(5);
    schedule.add(pair(0, 1), now, false);
    schedule.start_next(now, |_| true, |_| false).unwrap();
    schedule.mark_dirty(pair(0, 1), now);
    schedule.finish(pair(0, 1), true, now, 0);
    assert_eq!(schedule.start_next(now, |_| true, |_| false), Some(pair(0, 1)));
}

/// Regression test (seed 3445, with debug assertions): each partition that moved away during an exchange leaked one of
/// the 16 concurrency slots, until anti-entropy stopped entirely.
#[test]
fn removing_partition_during_exchange_releases_its_slot() {
    let mut schedule = ExchangeSchedule::default();
    let now = Instant::from_nanos(5);
    schedule.add(pair(0, 1), now, false);
    schedule.start_next(now, |_| true, |_| false).unwrap();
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
    assert_eq!(schedule.start_next(now, |_| true, unverified), Some(pair(1, 1)), "partition 2 is not due yet");
    assert_eq!(schedule.start_next(now, |_| true, unverified), Some(pair(0, 1)));
    assert_eq!(schedule.start_next(now, |_| true, unverified), None);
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
    assert_eq!(schedule.start_next(now, |_| true, |_| false), Some(pair(1, 1)), "as after an unclean start");
    schedule.finish(pair(1, 1), true, now, 0);
    schedule.mark_dirty(pair(2, 1), now);
    assert_eq!(schedule.start_next(now, |_| true, |_| false), Some(pair(2, 1)), "pair 2 overtakes pair 0");
    schedule.finish(pair(2, 1), true, now, 0);
    now = now.after(Duration::from_secs(30));
    schedule.mark_dirty(pair(1, 1), now);
    assert_eq!(schedule.start_next(now, |_| true, |_| false), Some(pair(0, 1)), "pair 0 is overdue");
}
