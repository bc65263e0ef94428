//! Tests of range reads on hash memtables, where RocksDB can omit rows without reporting an error.

use quorate_protocol::replica::{KeyRange, RANGE_ROWS_MAX, RangeContents, RangePage};
use quorate_protocol::types::Grouping;
use quorate_protocol::version::{CausalContext, ConflictPolicy};
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};

use super::*;
use crate::flusher;
use crate::range::read_range_page;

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
        tombstone: value.is_none(),
        origin: WriteOrigin::new(write_id, checksum(&address_of(sort), write_id, value.is_none(), &bytes)),
        value: bytes,
        ..Version::sample(Dot::new(quorate_protocol::types::ActorId::new(1), 1), write_id)
    };
    let mut item = Siblings::default();
    item.put(&CausalContext::default(), version, ConflictPolicy::Siblings);
    item.to_record()
}

pub(super) fn full_range() -> KeyRange {
    let until = ItemKey::upper_bound(&address_of(""), KeyHash::from_bits(HASH));
    let (limit, bytes) = (usize::MAX, usize::MAX);
    KeyRange {
        partition: ZERO,
        from: key("").as_bytes().clone(),
        until,
        reverse: false,
        limit,
        bytes,
        contents: RangeContents::Records,
        uses_index: false,
        grouping: None,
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

/// The callback refuses every page, so the read pool must deliver each one, and both results can be compared.
#[test]
fn only_short_ranges_in_memory_are_read_on_the_shard_thread() {
    for (reverse, value_bytes) in [(false, 500), (true, 500), (false, 5_000)] {
        let (_temp_dir, store) = temp_store();
        let (mut callbacks, events) = callbacks();
        let (offer, offered) = mpsc::channel();
        callbacks.try_complete = Arc::new(move |completion| {
            offer.send(completion).unwrap();
            false
        });
        let shard_handle = store.shard_handle(callbacks);
        let mut storage = shard_handle.storage();
        let value = "v".repeat(value_bytes);
        let sorts = (0..300).map(|number| format!("{number:05}"));
        storage.commit(&batch(sorts.map(|sort| put(0, &key(&sort), &record(&sort, Some(&value)))).collect())).unwrap();
        let mut is_inline = |limit| {
            let page = read(&mut storage, &events, &KeyRange { reverse, limit, ..full_range() });
            assert_eq!(page.len(), limit);
            let expected = ReadCompletion::Range { id: ReadId::new(3), result: Ok(page) };
            offered.try_recv().inspect(|inline| assert_eq!(*inline, expected)).is_ok()
        };
        // A reverse range first has to find its seek points.
        is_inline(10);
        assert!(is_inline(10), "in the memtable");
        flush(&store);
        assert!(!is_inline(1), "on the disk");
        assert!(!is_inline(30), "partly on the disk");
        assert!(is_inline(30), "in the block cache");
        assert!(!is_inline(200) && !is_inline(200), "too long");
    }
}

/// A prefix iterator that moves backward silently misses the memtable's rows.
#[test]
fn reverse_range_equals_the_reversed_forward_range() {
    let (_temp_dir, store) = temp_store();
    let (shard_handle, events) = shard_with_events(&store);
    let mut storage = shard_handle.storage();
    storage.commit(&batch(neighbor_keys())).unwrap();
    // Grow the range beyond the size of a window, with rows in both table files and the memtable.
    let mut expected = Vec::new();
    for (part, flushes) in [(0..100, false), (100..2_000, true), (2_000..RANGE_ROWS_MAX + 500, false)] {
        let sorts: Vec<String> = part.map(|number| format!("{number:05}")).collect();
        let puts = sorts.iter().map(|sort| put(0, &key(sort), &record(sort, Some("value"))));
        storage.commit(&batch(puts.collect())).unwrap();
        expected.extend(sorts.iter().map(|sort| key(sort).as_bytes().clone()));
        if flushes {
            flush(&store);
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
    let (_temp_dir, store) = temp_store();
    let (shard_handle, events) = shard_with_events(&store);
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
    assert_eq!(sorts(KeyRange { bytes: 1, ..full_range() }), ("ab".to_owned(), true));
    assert_eq!(sorts(KeyRange { bytes: 1, reverse: true, ..full_range() }), ("fe".to_owned(), true));
    assert_eq!(sorts(full_range()), ("abcdef".to_owned(), false));
    assert_eq!(sorts(KeyRange { until: full_range().from, ..full_range() }), (String::new(), false));
}

fn flush(store: &Store) {
    flusher::flush(&store.database, &store.database.family(CfName::Partition(ZERO)).unwrap(), true);
}

/// Returns a mutation that removes an item's row, as purging its tombstone does.
fn purge(key: &ItemKey) -> Mutation {
    Mutation { value: None, ..put(0, key, b"") }
}

/// Reads a page, and returns it with the number of key comparisons that RocksDB made, as a measure of its cost.
fn read_with_cost(store: &Store, range: &KeyRange) -> (RangePage, u64) {
    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut context = PerfContext::default();
    context.reset();
    let page = read_range_page(&store.database, range).unwrap();
    (page, context.metric(PerfMetric::UserKeyComparisonCount))
}

/// Compares each read with the one whose index has no outlines, and that therefore needs the records.
#[test]
fn index_replaces_unwanted_records_without_changing_the_page() {
    let large = "v".repeat(100_000);
    let rows = (0..3_000).map(|number| {
        let sort = format!("{}/{number:04}", number / 1_200);
        let value = match number % 1_000 {
            500 => Some("small"),
            501..510 => Some(large.as_str()),
            _ => None,
        };
        put(0, &key(&sort), &record(&sort, value))
    });
    let rows: Vec<Mutation> = rows.collect();
    let (_temp_dir, store) = temp_store();
    commit_batch(&store, &indexed_batch(rows.clone()));
    let plain_rows = rows.into_iter().flat_map(|row| {
        [DigestCodec::default().encode(ZERO, &ListedItem::of(row.key.clone(), row.value.as_ref().unwrap())), row]
    });
    let plain = plain_rows.map(|row| (row.key, row.value.unwrap())).collect();
    let all = [RangeContents::Records, RangeContents::Headers, RangeContents::Hashes];
    for (contents, is_flushed) in
        [false, true].into_iter().flat_map(|is_flushed| all.map(|contents| (contents, is_flushed)))
    {
        if is_flushed {
            flush(&store);
        }
        for (reverse, grouping) in [(false, None), (true, None), (false, Grouping::new(0, "/".into()))] {
            let range = KeyRange { reverse, contents, grouping, ..full_range() };
            let expected = KeyRange { contents: RangeContents::Records, ..range.clone() }.page_of(&plain);
            let page = read_with_cost(&store, &range).0;
            let read_bytes = PerfContext::default().metric(PerfMetric::IterReadBytes);
            assert_eq!(page.len(), expected.len(), "{range:?}");
            for (row, whole) in page.rows().zip(expected.rows()) {
                assert_eq!((row.key, row.hash, row.tombstone), (whole.key, whole.hash, whole.tombstone));
                assert!(row.record == whole.record || contents != all[0] && whole.record.starts_with(row.record));
                assert_eq!(row.record.is_empty(), whole.record.is_empty() || contents == all[2]);
            }
            if contents != all[0] && !reverse {
                assert!(read_bytes < 1_000_000, "{read_bytes} bytes of 3 MB for {range:?}");
            }
        }
    }
}

/// The rows change between the reads, so the cached seek points are often stale.
#[test]
fn reverse_pages_of_random_binary_keys_match_a_sorted_map() {
    let (_temp_dir, store) = temp_store();
    let shard_handle = store.shard_handle(callbacks().0);
    let mut storage = shard_handle.storage();
    storage.commit(&batch(neighbor_keys())).unwrap();
    let random_key = |seed: usize| {
        let letter = |byte: &u8| [0, 1, 0x7f, 0xff][usize::from(byte % 4)];
        item_key("t", HASH, &random_bytes(seed as u64, seed % 11).iter().map(letter).collect::<Vec<u8>>())
    };
    let mut is_live = std::collections::BTreeMap::new();
    for round in 0..400 {
        for seed in round * 20..round * 20 + 20 {
            let (key, live, purged) = (random_key(seed), seed % 3 > 0, random_key(seed / 2));
            storage.commit(&batch(vec![put(0, &key, &record("", live.then_some("v"))), purge(&purged)])).unwrap();
            is_live.insert(key.as_bytes().clone(), live);
            is_live.remove(purged.as_bytes());
        }
        if round % 90 == 50 {
            flush(&store);
        }
        let mut range = KeyRange { reverse: true, limit: 1 + round % 70, ..full_range() };
        if round % 4 > 1 {
            range.until = random_key(round).as_bytes().clone();
        }
        if round % 5 == 0 {
            range.from = random_key(round + 1).as_bytes().clone().min(range.until.clone());
        }
        let page = read_range_page(&store.database, &range).unwrap();
        let (mut expected, mut live_items) = (is_live.range(range.from..range.until).rev(), 0);
        for row in page.rows() {
            let (key, live) = expected.next().unwrap();
            assert!(row.key == key && live_items < range.limit, "round {round}");
            live_items += usize::from(*live);
        }
        assert_eq!(page.more, expected.next().is_some(), "round {round}");
        assert!(!page.more || live_items == range.limit, "round {round}");
    }
}

#[test]
fn reverse_range_searches_once_and_then_costs_like_a_forward_one() {
    const ROWS: u64 = 20_000;
    for is_flushed in [false, true] {
        let (_temp_dir, store) = temp_store();
        let shard_handle = store.shard_handle(callbacks().0);
        let mut storage = shard_handle.storage();
        let value = record("", Some("v"));
        let row = |n| put(0, &key(&format!("a long common prefix/{n:010}")), &value);
        storage.commit(&batch((0..ROWS).map(row).collect())).unwrap();
        if is_flushed {
            flush(&store);
        }
        storage.commit(&batch((100..5000).map(|hash| put(0, &item_key("t", hash, b""), b"")).collect())).unwrap();
        let latest = KeyRange { reverse: true, limit: 10, ..full_range() };
        let (_, first) = read_with_cost(&store, &latest);
        assert!(first < ROWS / 4, "{first} comparisons");
        let (mut forward, mut reverse) = (0, 0);
        for n in ROWS..ROWS + 20 {
            storage.commit(&batch(vec![row(n)])).unwrap();
            forward += read_with_cost(&store, &KeyRange { from: row(n - 10).key, limit: 10, ..full_range() }).1;
            let (page, cost) = read_with_cost(&store, &latest);
            reverse += cost;
            assert_eq!(page.rows().next().unwrap().key, row(n).key);
        }
        assert!(reverse > 0 && reverse <= 2 * forward, "{reverse} comparisons, and {forward} forward");
    }
}

#[test]
fn range_from_a_cursor_does_not_visit_earlier_tombstones() {
    const CONSUMED: u64 = 4000;
    let (_temp_dir, store) = temp_store();
    let shard_handle = store.shard_handle(callbacks().0);
    let mut storage = shard_handle.storage();
    let job = |n: u64| key(&format!("{n:05}"));
    storage.commit(&indexed_batch((0..=CONSUMED).map(|n| put(0, &job(n), &record("", Some("v")))).collect())).unwrap();
    let deletes = (0..CONSUMED).map(|n| put(0, &job(n), &record("", None))).collect();
    let purges = (0..CONSUMED).map(|n| purge(&job(n))).collect();
    for mutations in [deletes, purges] {
        storage.commit(&indexed_batch(mutations)).unwrap();
        for place in ["a memtable", "a file"] {
            let head = KeyRange { limit: 1, ..full_range() };
            let (_, from_start) = read_with_cost(&store, &head);
            let (page, cost) = read_with_cost(&store, &KeyRange { from: job(CONSUMED).as_bytes().clone(), ..head });
            assert_eq!(page.len(), 1);
            assert!(
                from_start >= CONSUMED && cost < 200,
                "in {place}: {cost} comparisons, {from_start} from the start"
            );
            flush(&store);
        }
    }
}

#[test]
fn grouped_range_seeks_past_the_first_value_of_each_group() {
    let (_temp_dir, store) = temp_store();
    let shard_handle = store.shard_handle(callbacks().0);
    let mut storage = shard_handle.storage();
    storage.commit(&batch(neighbor_keys())).unwrap();
    // The delimiter is escaped in storage keys, and "a\x01" is the first key after its group.
    let grouped = KeyRange { grouping: Grouping::new(0, "\0".into()), ..full_range() };
    let expected = ["a\x000", "a\x001", "a\x01", "b\x000", "b\x001"].map(|sort| key(sort).as_bytes().clone());
    for (size, flushes) in [(3, false), (1_000, false), (1_000, true), (3, false)] {
        let sorts = (0..size).flat_map(|n| [format!("a\0{n}"), format!("b\0{n}")]).chain(["a\x01".to_owned()]);
        let puts = sorts.map(|sort| put(0, &key(&sort), &record(&sort, (!sort.ends_with('0')).then_some("value"))));
        storage.commit(&batch(puts.collect())).unwrap();
        if flushes {
            flush(&store);
        }
        let (page, cost) = read_with_cost(&store, &grouped);
        assert_eq!(page.rows().map(|row| row.key).collect::<Vec<_>>(), expected);
        assert!(!page.more);
        assert!(size < 1_000 || cost < read_with_cost(&store, &full_range()).1 / 10, "cost {cost}");
    }
}
