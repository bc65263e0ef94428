//! Tests of range reads on hash memtables, where RocksDB can omit rows without reporting an error.

use std::time::Instant;

use quorate_protocol::replica::{KeyRange, RANGE_ROWS_MAX, RangePage, ReadId, Storage};
use quorate_protocol::version::{CausalContext, ConflictPolicy, Dot, Siblings, Version, checksum};

use super::*;
use crate::column_family::CfName;
use crate::{ShardStorage, flusher};

const ZERO: PartitionId = PartitionId::new(0);
const HASH: u64 = 7;

fn address_of(sort: &str) -> Address {
    Address::new("t".into(), "key".into(), Bytes::copy_from_slice(sort.as_bytes())).unwrap()
}

fn key(sort: &str) -> ItemKey {
    ItemKey::new(&address_of(sort), KeyHash::from_bits(HASH))
}

/// Returns an item record with `value`, or a tombstone if `value` is `None`.
fn record(sort: &str, value: Option<&str>) -> Bytes {
    let (write_id, bytes) = (quorate_protocol::types::WriteId::new(1), Bytes::from(value.unwrap_or("").to_owned()));
    let version = Version {
        dot: Dot::new(quorate_protocol::types::ActorId::new(1), 1),
        hlc: quorate_protocol::types::Hlc::ZERO,
        write_id,
        tombstone: value.is_none(),
        expires_at: quorate_protocol::types::Expiry::NEVER,
        context_hash: 0,
        policy_flipped: false,
        replaceable: false,
        preserved_time: None,
        checksum: checksum(&address_of(sort), write_id, value.is_none(), &bytes),
        value: bytes,
    };
    let mut item = Siblings::default();
    item.put(&CausalContext::default(), version, ConflictPolicy::Siblings);
    item.to_record()
}

fn full_range() -> KeyRange {
    let until = ItemKey::upper_bound(&address_of(""), KeyHash::from_bits(HASH));
    let (limit, bytes) = (usize::MAX, usize::MAX);
    KeyRange {
        partition: ZERO,
        from: key("").as_bytes().clone(),
        until,
        reverse: false,
        limit,
        bytes,
        only_hashes: false,
        now: quorate_protocol::types::WallTime::default(),
    }
}

fn read(storage: &mut ShardStorage<'_>, events: &Receiver<Event>, range: &KeyRange) -> RangePage {
    storage.read_range(ReadId::new(3), range.clone());
    match next_event(events) {
        Event::Completed(ReadCompletion::Range { result, .. }) => result.unwrap(),
        other => unreachable!("expected a range completion, got {other:?}"),
    }
}

/// Returns writes to keys just before and after the test key, including one that has it as a prefix.
fn neighbor_keys() -> Vec<Mutation> {
    let other = |key: &'static str, hash| {
        let address = Address::new("t".into(), key.into(), "x".into()).unwrap();
        put(0, &ItemKey::new(&address, KeyHash::from_bits(hash)), b"not ours")
    };
    vec![other("key", HASH - 1), other("key", HASH + 1), other("key\0", HASH), other("ke", HASH), other("kez", HASH)]
}

/// A prefix iterator that moves backward silently misses the memtable's rows.
#[test]
fn reverse_range_equals_the_reversed_forward_range() {
    let temp_dir = tempfile::tempdir().unwrap();
    let store = open(temp_dir.path(), Durability::Os);
    let (callbacks, events) = callbacks();
    let shard_handle = store.shard_handle(callbacks);
    let mut storage = shard_handle.storage();
    storage.commit(&batch(neighbor_keys())).unwrap();
    // Grow the range beyond the limit for in-memory reversal, with rows in both table files and the memtable.
    let mut expected = Vec::new();
    for (part, flushes) in [(0..100, false), (100..2_000, true), (2_000..RANGE_ROWS_MAX + 500, false)] {
        let sorts: Vec<String> = part.map(|number| format!("{number:05}")).collect();
        let puts = sorts.iter().map(|sort| put(0, &key(sort), &record(sort, Some("value"))));
        storage.commit(&batch(puts.collect())).unwrap();
        expected.extend(sorts.iter().map(|sort| key(sort).as_bytes().clone()));
        if flushes {
            let database = &store.database;
            flusher::flush(database, &database.family(CfName::Partition(ZERO)).unwrap(), true);
        }
        for limit in [7, 1_000] {
            let all = |storage: &mut ShardStorage<'_>, reverse: bool| {
                let (mut range, mut keys) = (KeyRange { reverse, limit, ..full_range() }, Vec::new());
                loop {
                    let page = read(storage, &events, &range);
                    assert!(page.len() <= limit);
                    keys.extend(page.rows().map(|row| Bytes::copy_from_slice(row.key)));
                    let last = keys.last().expect("range is not empty").clone();
                    match (page.more, reverse) {
                        (false, _) => return keys,
                        (true, true) => range.until = last,
                        (true, false) => range.from = [last.as_ref(), &[0]].concat().into(),
                    }
                }
            };
            // Use small pages only for the small range.
            if limit == 7 && expected.len() > 100 {
                continue;
            }
            assert_eq!(all(&mut storage, false), expected);
            let mut reversed = all(&mut storage, true);
            reversed.reverse();
            assert_eq!(reversed, expected);
        }
    }
}

#[test]
fn page_limit_ignores_tombstones_and_always_admits_one_row() {
    let temp_dir = tempfile::tempdir().unwrap();
    let store = open(temp_dir.path(), Durability::Os);
    let (callbacks, events) = callbacks();
    let shard_handle = store.shard_handle(callbacks);
    let mut storage = shard_handle.storage();
    let rows = [("a", None), ("b", Some("x")), ("c", None), ("d", Some("large")), ("e", Some("y")), ("f", None)];
    storage.commit(&batch(rows.map(|(sort, value)| put(0, &key(sort), &record(sort, value))).to_vec())).unwrap();
    let mut sorts = |range: KeyRange| {
        let page = read(&mut storage, &events, &range);
        let sort = |row: quorate_protocol::replica::RangeRow<'_>| {
            let (_, address) = ItemKey::from_bytes(Bytes::copy_from_slice(row.key)).unwrap().parts().unwrap();
            String::from_utf8(address.sort().to_vec()).unwrap()
        };
        (page.rows().map(sort).collect::<String>(), page.more)
    };
    assert_eq!(sorts(KeyRange { limit: 1, ..full_range() }), ("ab".to_owned(), true));
    assert_eq!(sorts(KeyRange { limit: 1, reverse: true, ..full_range() }), ("fe".to_owned(), true));
    assert_eq!(sorts(KeyRange { bytes: 1, ..full_range() }), ("a".to_owned(), true));
    assert_eq!(sorts(KeyRange { bytes: 1, reverse: true, ..full_range() }), ("f".to_owned(), true));
    assert_eq!(sorts(full_range()), ("abcdef".to_owned(), false));
    assert_eq!(sorts(KeyRange { until: full_range().from, ..full_range() }), (String::new(), false));
}

/// Measures a page of 100 items in a memtable full of other keys, compared with a total-order iterator.
#[test]
#[ignore = "benchmark; run it manually"]
fn cost_of_a_range() {
    for (others, sorts) in [(1_500_u64, 100), (20_000, 100), (50_000, 100), (20_000, 5_000)] {
        let temp_dir = tempfile::tempdir().unwrap();
        let store = open(temp_dir.path(), Durability::Os);
        let (callbacks, events) = callbacks();
        let shard_handle = store.shard_handle(callbacks);
        let mut storage = shard_handle.storage();
        let value = "v".repeat(100);
        for turn in 0..others / 500 {
            let foreign = (0..500).map(|n| put(0, &item_key("t", (turn * 500 + n + 9) << 20, b""), &[7; 200]));
            storage.commit(&batch(foreign.collect())).unwrap();
        }
        let ours = (0..sorts).map(|n| format!("{n:05}")).map(|sort| put(0, &key(&sort), &record(&sort, Some(&value))));
        storage.commit(&batch(ours.collect())).unwrap();
        let mut median_time = |range: &KeyRange| {
            let mut times: Vec<_> = (0..21)
                .map(|_| {
                    let start_time = Instant::now();
                    assert_eq!(read(&mut storage, &events, range).len(), 100);
                    start_time.elapsed()
                })
                .collect();
            times.sort_unstable();
            times[10]
        };
        let (forwards, backwards) = (
            median_time(&KeyRange { limit: 100, ..full_range() }),
            median_time(&KeyRange { limit: 100, reverse: true, ..full_range() }),
        );
        let database = &store.database;
        let start_time = Instant::now();
        let handle = database.cf_handle(CfName::Partition(ZERO)).unwrap();
        let mut iter = database.iter_total_order(&handle, rocksdb::ReadOptions::default());
        iter.seek(full_range().from);
        for _ in 0..100 {
            iter.next();
        }
        println!(
            "{others} other items, {sorts} of the key: {forwards:?} forwards, {backwards:?} backwards, {:?} in total \
             order",
            start_time.elapsed()
        );
    }
}
