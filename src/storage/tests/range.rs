//! Ranges within a key, on memtables that are hash tables: what RocksDB says nothing about.

use std::time::Instant;

use quorate_protocol::replica::{KeyRange, RANGE_ROWS_MAX, RangePage, ReadId, Storage};
use quorate_protocol::version::{ConflictPolicy, Context, Dot, Siblings, Version, checksum};

use super::*;
use crate::column_family::FamilyName;
use crate::{ShardStorage, flusher};

const ZERO: PartitionId = PartitionId::new(0);
const HASH: u64 = 7;

fn at(sort: &str) -> Address {
    Address::new("t".into(), "key".into(), Bytes::copy_from_slice(sort.as_bytes())).unwrap()
}

fn key(sort: &str) -> ItemKey {
    ItemKey::new(&at(sort), KeyHash::from_bits(HASH))
}

/// A stored item, or its tombstone.
fn record(sort: &str, value: Option<&str>) -> Bytes {
    let (write_id, bytes) = (quorate_protocol::types::WriteId::new(1), Bytes::from(value.unwrap_or("").to_owned()));
    let version = Version {
        dot: Dot::new(quorate_protocol::types::ActorId::new(1), 1),
        hlc: quorate_protocol::types::Hlc::ZERO,
        write_id,
        tombstone: value.is_none(),
        expires_at: quorate_protocol::types::Expiry::NEVER,
        seen: 0,
        turned: false,
        checksum: checksum(&at(sort), write_id, value.is_none(), &bytes),
        value: bytes,
    };
    let mut item = Siblings::default();
    item.put(&Context::default(), version, ConflictPolicy::Siblings);
    item.to_record()
}

fn whole() -> KeyRange {
    let until = ItemKey::end_of(&at(""), KeyHash::from_bits(HASH));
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
    storage.range(ReadId::new(3), range.clone());
    match next(events) {
        Event::Completed(ReadCompletion::Range { result, .. }) => result.unwrap(),
        other => unreachable!("{other:?} for a range"),
    }
}

/// Other keys around ours: before, behind, and one that ours is the beginning of.
fn strangers() -> Vec<Mutation> {
    let other = |key: &'static str, hash| {
        let address = Address::new("t".into(), key.into(), "x".into()).unwrap();
        put(0, &ItemKey::new(&address, KeyHash::from_bits(hash)), b"not ours")
    };
    vec![other("key", HASH - 1), other("key", HASH + 1), other("key\0", HASH), other("ke", HASH), other("kez", HASH)]
}

/// An iterator that stays within a key loses the memtable's rows backwards, and says that all is well.
#[test]
fn reverse_range_equals_the_forward_one_turned_round() {
    let home = tempfile::tempdir().unwrap();
    let store = open(home.path(), Durability::Os);
    let (callbacks, events) = callbacks();
    let seat = store.shard_seat(callbacks);
    let mut storage = seat.storage();
    storage.commit(&batch(strangers())).unwrap();
    // Beyond what is turned round in memory, and with a part in table files, and the rest in the memtable.
    let mut expected = Vec::new();
    for (part, flushes) in [(0..100, false), (100..2_000, true), (2_000..RANGE_ROWS_MAX + 500, false)] {
        let sorts: Vec<String> = part.map(|number| format!("{number:05}")).collect();
        let puts = sorts.iter().map(|sort| put(0, &key(sort), &record(sort, Some("value"))));
        storage.commit(&batch(puts.collect())).unwrap();
        expected.extend(sorts.iter().map(|sort| key(sort).as_bytes().clone()));
        if flushes {
            let database = &store.database;
            flusher::flush(database, &database.family(FamilyName::Partition(ZERO)).unwrap(), true);
        }
        for limit in [7, 1_000] {
            let all = |storage: &mut ShardStorage<'_>, reverse: bool| {
                let (mut range, mut keys) = (KeyRange { reverse, limit, ..whole() }, Vec::new());
                loop {
                    let page = read(storage, &events, &range);
                    assert!(page.len() <= limit);
                    keys.extend(page.rows().map(|row| Bytes::copy_from_slice(row.key)));
                    let last = keys.last().expect("there are some").clone();
                    match (page.more, reverse) {
                        (false, _) => return keys,
                        (true, true) => range.until = last,
                        (true, false) => range.from = [last.as_ref(), &[0]].concat().into(),
                    }
                }
            };
            // The small pages only where there are few.
            if limit == 7 && expected.len() > 100 {
                continue;
            }
            assert_eq!(all(&mut storage, false), expected);
            let mut turned = all(&mut storage, true);
            turned.reverse();
            assert_eq!(turned, expected);
        }
    }
}

#[test]
fn deleted_rows_are_read_and_not_counted_and_the_first_item_always_fits() {
    let home = tempfile::tempdir().unwrap();
    let store = open(home.path(), Durability::Os);
    let (callbacks, events) = callbacks();
    let seat = store.shard_seat(callbacks);
    let mut storage = seat.storage();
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
    assert_eq!(sorts(KeyRange { limit: 1, ..whole() }), ("ab".to_owned(), true));
    assert_eq!(sorts(KeyRange { limit: 1, reverse: true, ..whole() }), ("fe".to_owned(), true));
    assert_eq!(sorts(KeyRange { bytes: 1, ..whole() }), ("a".to_owned(), true));
    assert_eq!(sorts(KeyRange { bytes: 1, reverse: true, ..whole() }), ("f".to_owned(), true));
    assert_eq!(sorts(whole()), ("abcdef".to_owned(), false));
    assert_eq!(sorts(KeyRange { until: whole().from, ..whole() }), (String::new(), false));
}

/// What a page of 100 items costs beside a memtable full of others, against the order of all keys.
#[test]
#[ignore = "a measurement"]
fn cost_of_a_range() {
    for (others, sorts) in [(1_500_u64, 100), (20_000, 100), (50_000, 100), (20_000, 5_000)] {
        let home = tempfile::tempdir().unwrap();
        let store = open(home.path(), Durability::Os);
        let (callbacks, events) = callbacks();
        let seat = store.shard_seat(callbacks);
        let mut storage = seat.storage();
        let value = "v".repeat(100);
        for turn in 0..others / 500 {
            let foreign = (0..500).map(|n| put(0, &item_key("t", (turn * 500 + n + 9) << 20, b""), &[7; 200]));
            storage.commit(&batch(foreign.collect())).unwrap();
        }
        let ours = (0..sorts).map(|n| format!("{n:05}")).map(|sort| put(0, &key(&sort), &record(&sort, Some(&value))));
        storage.commit(&batch(ours.collect())).unwrap();
        let mut took = |range: &KeyRange| {
            let mut times: Vec<_> = (0..21)
                .map(|_| {
                    let began = Instant::now();
                    assert_eq!(read(&mut storage, &events, range).len(), 100);
                    began.elapsed()
                })
                .collect();
            times.sort_unstable();
            times[10]
        };
        let (forwards, backwards) =
            (took(&KeyRange { limit: 100, ..whole() }), took(&KeyRange { limit: 100, reverse: true, ..whole() }));
        let database = &store.database;
        let began = Instant::now();
        let handle = database.handle(FamilyName::Partition(ZERO)).unwrap();
        let mut rows = database.rows(&handle, rocksdb::ReadOptions::default());
        rows.seek(whole().from);
        for _ in 0..100 {
            rows.next();
        }
        println!(
            "{others} other items, {sorts} of the key: {forwards:?} forwards, {backwards:?} backwards, {:?} in total \
             order",
            began.elapsed()
        );
    }
}
