//! Tests of disk reads, scans and reads of corrupt data.

use std::sync::Mutex;

use quorate_protocol::replica::{
    DueIndex, ItemRange, PartitionImage, Placeholder, ReadError, ScanPage, ScanRange, ScrubRange,
};
use rocksdb::properties::{NUM_ENTRIES_ACTIVE_MEM_TABLE, NUM_IMMUTABLE_MEM_TABLE};

use super::*;
use crate::flusher;
use crate::read_pool::JOBS_MAX;
use crate::scan::{SORTED_ENTRIES_MAX, SORTED_ENTRIES_PER_TICK};

/// A number of items whose rows are too many to be sorted twice in a row.
const MANY_ITEMS: u64 = SORTED_ENTRIES_MAX / 2;

/// Reads an item, waiting for the read pool if necessary.
fn read(storage: &mut ShardStorage<'_>, events: &Receiver<Event>, key: &ItemKey) -> Result<Option<Bytes>, ReadError> {
    match storage.read(ReadId::new(77), ZERO, key) {
        Lookup::Ready(result) => result,
        Lookup::Pending => match next_event(events) {
            Event::Completed(ReadCompletion::Read { id, result }) => {
                assert_eq!(id, ReadId::new(77));
                result
            }
            other => unreachable!("expected a read completion, got {other:?}"),
        },
    }
}

fn keys_of(page: &ScanPage) -> Vec<Bytes> {
    page.items.iter().map(|item| item.key.clone()).collect()
}

fn scan(storage: &mut ShardStorage<'_>, events: &Receiver<Event>, range: ScanRange) -> ScanPage {
    storage.scan(ReadId::new(5), ZERO, range);
    match next_event(events) {
        Event::Completed(ReadCompletion::Scan { id, result }) => {
            assert_eq!(id, ReadId::new(5));
            result.unwrap()
        }
        other => unreachable!("expected a scan completion, got {other:?}"),
    }
}

#[test]
fn read_after_commit_completes_immediately() {
    let (_temp_dir, store) = temp_store();
    let shard_handle = store.shard_handle(callbacks().0);
    let mut storage = shard_handle.storage();
    let key = item_key("t", 1, b"");
    assert_eq!(storage.read(ReadId::new(1), ZERO, &key), Lookup::Ready(Ok(None)));
    storage.commit(&batch(vec![put(0, &key, b"v")])).unwrap();
    assert_eq!(storage.read(ReadId::new(2), ZERO, &key), Lookup::Ready(Ok(Some(Bytes::from_static(b"v")))));
}

/// Without invalidation, a cached item would hide the corruption of its record on disk until it is evicted.
#[test]
fn reads_after_cache_invalidation_see_the_stored_record() {
    let temp_dir = tempfile::tempdir().unwrap();
    let key = close_with_200_items(temp_dir.path()).pop().unwrap();
    let store = open(temp_dir.path(), Durability::Os);
    let (shard_handle, events) = shard_with_events(&store);
    let mut storage = shard_handle.storage();
    storage.commit(&batch(vec![put(0, &key, b"newer")])).unwrap();
    assert_eq!(read(&mut storage, &events, &key).unwrap().as_deref(), Some(&b"newer"[..]));
    // Simulate corruption by writing directly to RocksDB.
    let handle = store.database.cf_handle(CfName::Partition(ZERO)).unwrap();
    store.database.db().put_cf(&handle, key.as_bytes(), b"corrupt").unwrap();
    assert_eq!(read(&mut storage, &events, &key).unwrap().as_deref(), Some(&b"newer"[..]));
    storage.invalidate_cache();
    assert_eq!(storage.item_cache_stats().bytes, 0);
    assert_eq!(read(&mut storage, &events, &key).unwrap().as_deref(), Some(&b"corrupt"[..]));
}

#[test]
fn cache_miss_uses_the_read_pool_and_fills_the_cache() {
    let temp_dir = tempfile::tempdir().unwrap();
    // Use the last key. The first shares a block with the format record, which was cached at open.
    let key = close_with_200_items(temp_dir.path()).pop().unwrap();
    let value = random_bytes(199, 1024);
    let store = open(temp_dir.path(), Durability::Os);
    let (shard_handle, events) = shard_with_events(&store);
    let mut storage = shard_handle.storage();
    assert_eq!(storage.read(ReadId::new(1), ZERO, &key), Lookup::Pending);
    let found = Event::Completed(ReadCompletion::Read { id: ReadId::new(1), result: Ok(Some(value.clone().into())) });
    assert_eq!(next_event(&events), found);
    assert_eq!(storage.read(ReadId::new(2), ZERO, &key), Lookup::Ready(Ok(Some(value.into()))));
}

/// If a replica reported an unreadable item as "not found", a read quorum could miss it.
#[test]
fn corrupt_table_file_is_an_error_and_never_absent() {
    let temp_dir = tempfile::tempdir().unwrap();
    let keys = close_with_200_items(temp_dir.path());
    corrupt_largest_table(temp_dir.path(), 100_000);

    let store = open(temp_dir.path(), Durability::Os);
    let (shard_handle, events) = shard_with_events(&store);
    let mut storage = shard_handle.storage();
    // Read twice, because the first pass must not cache anything that hides the corruption.
    for _ in 0..2 {
        let mut unreadable = 0;
        for (n, key) in (0..).zip(&keys) {
            let found = read(&mut storage, &events, key).unwrap().unwrap();
            match Placeholder::decode(key.as_bytes(), &found) {
                None => assert_eq!(found, random_bytes(n, 1024), "item {n}"),
                Some(_) => unreadable += 1,
            }
        }
        assert!((1..=16).contains(&unreadable), "{unreadable} unreadable; expected one or two blocks");
    }
    let all = ScanRange::new(Bytes::new(), None, 1000);
    assert_eq!(scan(&mut storage, &events, all).items.len(), 200, "a scan must not read records");
    // A scrub must fail instead of reporting the remaining records as lost.
    storage.scrub(ReadId::new(5), ScrubRange { partition: ZERO, after: Bytes::new(), bytes: u64::MAX });
    let Event::Completed(ReadCompletion::Scrub { result, .. }) = next_event(&events) else {
        unreachable!("expected a scrub completion")
    };
    assert!(result.is_err(), "{result:?}");
}

#[test]
fn corrupt_format_record_of_a_partition_does_not_prevent_opening() {
    let temp_dir = tempfile::tempdir().unwrap();
    close_with_200_items(temp_dir.path());
    // The format record is in the first block.
    corrupt_largest_table(temp_dir.path(), 1000);
    let store = Store::open(options(temp_dir.path(), Durability::Os)).unwrap();
    assert_eq!(store.corrupt_family_count(), 1);
    drop(store);
    Store::open(options(temp_dir.path(), Durability::Os)).unwrap();
}

/// Writes 200 items of 1 KiB to one table file of partition 0, closes the store and returns their keys.
fn close_with_200_items(temp_dir: &Path) -> Vec<ItemKey> {
    let keys: Vec<_> = (0..200).map(|n| item_key("t", n, b"")).collect();
    let store = open(temp_dir, Durability::Os);
    let puts = keys.iter().zip(0..).map(|(key, n)| put(0, key, &random_bytes(n, 1024))).collect();
    commit_batch(&store, &indexed_batch(puts));
    store.close().unwrap();
    keys
}

/// Flips bits in 100 bytes of the largest table file, starting at offset `at`.
fn corrupt_largest_table(temp_dir: &Path, at: usize) {
    let path = largest_table(temp_dir);
    let mut bytes = fs::read(&path).unwrap();
    for byte in &mut bytes[at..at + 100] {
        *byte ^= 0x55;
    }
    fs::write(&path, bytes).unwrap();
}

fn largest_table(temp_dir: &Path) -> PathBuf {
    let files = fs::read_dir(temp_dir.join("rocksdb")).unwrap().map(|entry| entry.unwrap().path());
    let tables = files.filter(|path| path.extension().is_some_and(|end| end == "sst"));
    tables.max_by_key(|path| fs::metadata(path).unwrap().len()).unwrap()
}

#[test]
fn scan_of_a_small_table_does_not_sort_the_memtable() {
    let (_temp_dir, store) = temp_store();
    let (shard_handle, events) = shard_with_events(&store);
    let mut storage = shard_handle.storage();
    // The table has rows in two files and in the memtable, which also deletes a row of each file.
    let row = |hash| put(0, &item_key("rare", hash, b""), b"");
    for hashes in [[1, 4, 8], [2, 6, 7]] {
        storage.commit(&indexed_batch(hashes.map(row).into())).unwrap();
        flusher::flush(&store.database, &store.database.family(CfName::Partition(ZERO)).unwrap(), true);
    }
    storage.commit(&indexed_batch([0, 3, 6, 9].map(row).into())).unwrap();
    storage.commit(&indexed_batch([2, 8].map(|hash| Mutation { value: None, ..row(hash) }).into())).unwrap();
    storage.commit(&oversized_memtable_batch(0)).unwrap();
    let rare = [0, 1, 3, 4, 6, 7, 9].map(|hash| item_key("rare", hash, b""));

    for limit in [0, 1, 2, 3, 100] {
        let (mut found, mut after) = (Vec::new(), None);
        loop {
            let table = Bytes::from_static(b"rare");
            let page = scan(&mut storage, &events, ScanRange::new(table, after.clone(), limit));
            assert!(page.items.len() <= limit.max(1));
            assert!(!page.more || !page.items.is_empty(), "an empty page with `more` would loop forever");
            found.extend(keys_of(&page));
            after = found.last().map(|key| ItemKey::from_bytes(key.clone()).unwrap());
            if !page.more {
                break;
            }
        }
        let expected: Vec<_> = rare.iter().map(|key| key.as_bytes().clone()).collect();
        assert_eq!(found, expected, "limit {limit}");
    }
    let unflushed = store.database.int_property(CfName::Partition(ZERO), NUM_ENTRIES_ACTIVE_MEM_TABLE);
    assert!(unflushed > MANY_ITEMS, "scans that sort this memtable also flush it");
    let large = scan(&mut storage, &events, ScanRange::new("t".into(), None, usize::MAX));
    assert_eq!(large.items.len() as u64, MANY_ITEMS + 1);
    let none = scan(&mut storage, &events, ScanRange::new(Bytes::from_static(b"rar"), None, 9));
    assert_eq!(none, ScanPage::default(), "a prefix of a table's name is another table");
}

/// All items of a key share one memtable bucket, which turns from a list into a skip list as it grows.
#[test]
fn key_with_many_sort_keys_is_read_and_scanned_in_order() {
    let temp_dir = tempfile::tempdir().unwrap();
    let store = Store::open(StoreOptions { item_cache_bytes: 0, ..options(temp_dir.path(), Durability::Os) }).unwrap();
    let store = store.create_partitions(&[ZERO]).unwrap();
    let (shard_handle, events) = shard_with_events(&store);
    let mut storage = shard_handle.storage();
    let wide = |n: u64| item_key("t", 7, &(n * 7919 % 1000).to_be_bytes());
    let other = |n: u64| item_key("t", 1000 * n, b"");
    for generation in [b"1", b"2"] {
        for n in 0..1000 {
            storage.commit(&indexed_batch(vec![put(0, &wide(n), generation), put(0, &other(n), generation)])).unwrap();
        }
    }
    let mut expected: Vec<Bytes> = (0..1000).flat_map(|n| [wide(n), other(n)]).map(|k| k.as_bytes().clone()).collect();
    expected.sort_unstable();
    for location in ["the memtable", "a table file"] {
        for n in 0..1000 {
            for key in [wide(n), other(n)] {
                assert_eq!(read(&mut storage, &events, &key).unwrap().as_deref(), Some(&b"2"[..]), "in {location}");
            }
        }
        let all = scan(&mut storage, &events, ScanRange::new(Bytes::new(), None, usize::MAX));
        assert!(keys_of(&all) == expected, "wrong keys or order in {location}: found {}", all.items.len());
        let rest = ScanRange::new(Bytes::new(), ItemKey::from_bytes(expected[700].clone()), 500);
        assert_eq!(keys_of(&scan(&mut storage, &events, rest)), expected[701..1201], "in {location}");
        flusher::flush(&store.database, &store.database.family(CfName::Partition(ZERO)).unwrap(), true);
    }
}

/// Regression test: every scan of a partition with large objects flushed a table file with a single chunk.
#[test]
fn scan_flushes_a_memtable_by_entry_count_not_by_size() {
    let (_temp_dir, store) = temp_store();
    let (shard_handle, events) = shard_with_events(&store);
    let mut storage = shard_handle.storage();
    let unflushed = || store.database.int_property(CfName::Partition(ZERO), NUM_ENTRIES_ACTIVE_MEM_TABLE);
    let all = || ScanRange::new(Bytes::new(), None, usize::MAX);
    storage
        .commit(&indexed_batch((0..2).map(|n| put(0, &item_key("t", n, b""), &random_bytes(n, 1 << 20))).collect()))
        .unwrap();
    assert_eq!(scan(&mut storage, &events, all()).items.len(), 2);
    let few = unflushed();
    assert!(few >= 2, "only {few} entries are unflushed");
    storage.commit(&oversized_memtable_batch(2)).unwrap();
    scan(&mut storage, &events, all());
    assert!(unflushed() > MANY_ITEMS, "one page must not cause a flush");
    wait_for("a flush", || {
        assert_eq!(scan(&mut storage, &events, all()).items.len() as u64, 3 + MANY_ITEMS, "a flush must not hide keys");
        unflushed() == 0
    });
}

/// Regression test: a newly transferred partition was sorted again for each Merkle leaf of its first exchanges, and a
/// background job that scanned a partition every few seconds flushed it every minute.
#[test]
fn memtable_is_flushed_by_a_burst_of_scans_but_not_by_occasional_ones() {
    let (_temp_dir, store) = temp_store();
    let (shard_handle, events) = shard_with_events(&store);
    let mut storage = shard_handle.storage();
    let unflushed = || store.database.int_property(CfName::Partition(ZERO), NUM_ENTRIES_ACTIVE_MEM_TABLE);
    storage.commit(&batch((0..1_000).map(|n| put(0, &item_key("t", n, b""), b"small")).collect())).unwrap();
    let entries = unflushed();
    for _ in 0..2 * SORTED_ENTRIES_MAX / entries {
        scan(&mut storage, &events, ScanRange::new(Bytes::new(), None, 1));
        for _ in 0..=entries / SORTED_ENTRIES_PER_TICK {
            flusher::flush_round(&store.database, 1, &mut 0);
        }
    }
    assert_eq!(unflushed(), entries);
    wait_for("a flush", || {
        scan(&mut storage, &events, ScanRange::new(Bytes::new(), None, 1));
        unflushed() == 0
    });
}

/// Regression test: each pass of the purger sorted the memtable, and every fourth flushed it.
#[test]
fn expiry_index_is_listed_in_order_without_a_flush() {
    let (_temp_dir, store) = temp_store();
    let shard_handle = store.shard_handle(callbacks().0);
    let mut storage = shard_handle.storage();
    let row_key = |time: u64| DueIndex::Expiry.row_key(time << 20, item_key("t", time, b"").as_bytes());
    let row = |time| Mutation { partition: ZERO, key: row_key(time), value: Some(Bytes::new()) };
    storage.commit(&batch((0..100).step_by(2).map(row).collect())).unwrap();
    crate::flusher::flush(&store.database, &store.database.family(CfName::Partition(ZERO)).unwrap(), true);
    storage.commit(&batch((1..100).step_by(2).map(row).collect())).unwrap();
    storage.commit(&oversized_memtable_batch(0)).unwrap();
    for first in 0..10 {
        let until = Some(row_key(100));
        let from = DueIndex::Expiry.row_key(first << 20, &[]);
        let range = ItemRange { partition: ZERO, from, after: Bytes::new(), until, limit: 100, record_bytes: 0 };
        let page = crate::scan::read_item_page(&store.database, &range).unwrap();
        assert!(page.items.into_iter().map(|row| row.key).eq((first..100).map(row_key)));
    }
    let unflushed = store.database.int_property(CfName::Partition(ZERO), NUM_ENTRIES_ACTIVE_MEM_TABLE);
    assert!(unflushed > MANY_ITEMS);
}

/// Regression test: a scan of a table with many written keys sorted the whole memtable, which also flushed it.
#[test]
fn scan_of_a_table_merges_its_unflushed_rows_without_sorting_the_memtable() {
    let (_temp_dir, store) = temp_store();
    let (shard_handle, events) = shard_with_events(&store);
    let mut storage = shard_handle.storage();
    let unflushed = || store.database.int_property(CfName::Partition(ZERO), NUM_ENTRIES_ACTIVE_MEM_TABLE);
    let mut expected = std::collections::BTreeMap::new();
    for round in 0..6_u64 {
        for draw in random_bytes(round, 3_000).chunks(3) {
            let key = item_key("t", draw[0].into(), &[draw[1] % 4]);
            let value = (draw[2] % 3 > 0).then(|| Bytes::copy_from_slice(draw));
            let key = key.as_bytes().clone();
            expected.insert(key.clone(), value.as_ref().map(|value| ListedItem::of(key.clone(), value)));
            storage.commit(&indexed_batch(vec![Mutation { partition: ZERO, key, value }])).unwrap();
        }
        let entries = unflushed();
        let mut found: Vec<ListedItem> = Vec::new();
        loop {
            let after = found.last().and_then(|last| ItemKey::from_bytes(last.key.clone()));
            let page = scan(&mut storage, &events, ScanRange::new("t".into(), after, 20));
            found.extend(page.items);
            if !page.more {
                break;
            }
        }
        assert!(found.iter().eq(expected.values().flatten()), "round {round}");
        assert_eq!(unflushed(), entries, "round {round}");
        if round % 2 == 1 {
            flusher::flush(&store.database, &store.database.family(CfName::Partition(ZERO)).unwrap(), true);
        }
    }
}

/// The memtable options are a string, which the compiler cannot check.
#[test]
fn partition_memtables_are_hashed_and_log_no_histogram() {
    let temp_dir = tempfile::tempdir().unwrap();
    drop(open(temp_dir.path(), Durability::Os));
    let files = std::fs::read_dir(temp_dir.path().join("rocksdb")).unwrap().map(|entry| entry.unwrap().path());
    let newest = files.filter(|path| path.to_string_lossy().contains("/OPTIONS-")).max().unwrap();
    let settings = std::fs::read_to_string(newest).unwrap();
    let memtable = settings.lines().find(|line| line.contains("id=HashLinkListRepFactory")).unwrap();
    // RocksDB's default bucket count is 50,000.
    assert!(memtable.contains("log_when_flash=false") && !memtable.contains("bucket_count=50000"), "{memtable}");
}

/// If pages were read faster than the disk flushes, each would leave a small immutable memtable, and three of those
/// slow down writes.
#[test]
fn scan_starts_no_flush_while_one_is_pending() {
    let (temp_dir, store) = temp_store();
    let (shard_handle, events) = shard_with_events(&store);
    let mut storage = shard_handle.storage();
    let number = |property| store.database.int_property(CfName::Partition(ZERO), property);
    // Keep the first flush from finishing.
    block_sst_files(temp_dir.path());
    for unflushed in [0, 2 * (1 + MANY_ITEMS)] {
        storage.commit(&oversized_memtable_batch(0)).unwrap();
        for _ in 0..4 {
            scan(&mut storage, &events, ScanRange::new(Bytes::new(), None, 1));
        }
        assert_eq!(number(NUM_ENTRIES_ACTIVE_MEM_TABLE), unflushed);
        assert_eq!(number(NUM_IMMUTABLE_MEM_TABLE), 1);
    }
}

/// Returns a batch of `MANY_ITEMS + 1` small items, with hashes starting at `from`.
fn oversized_memtable_batch(from: u64) -> Batch {
    indexed_batch((from..=from + MANY_ITEMS).map(|n| put(0, &item_key("t", n, b""), b"small")).collect())
}

#[test]
fn load_returns_the_untrimmed_recent_writes_log_in_sequence_order() {
    let (_temp_dir, store) = temp_store();
    let shard_handle = store.shard_handle(callbacks().0);
    let mut storage = shard_handle.storage();
    assert_eq!(storage.load(ZERO), Ok(PartitionImage::default()));
    let record = |key: Vec<u8>, value: &'static [u8]| Mutation {
        partition: ZERO,
        key: key.into(),
        value: Some(Bytes::from_static(value)),
    };
    let entry = |sequence: u64, value| record([&[3][..], &sequence.to_be_bytes()].concat(), value);
    let mutations = vec![entry(256, b"c"), entry(1, b"a"), entry(255, b"b")];
    storage.commit(&batch(mutations)).unwrap();
    storage.commit(&batch(vec![put(0, &item_key("t", 1, b""), b"v"), record(vec![4, 0], b"tree")])).unwrap();
    let image = storage.load(ZERO).unwrap();
    let log = [(1, &b"a"[..]), (255, b"b"), (256, b"c")].map(|(n, entry)| (n, Bytes::from_static(entry)));
    assert_eq!(image.log, log);
    storage.commit(&batch(vec![log_mutation(255, None)])).unwrap();
    assert_eq!(storage.load(ZERO), Ok(PartitionImage { log: log[2..].to_vec(), ..image }));
    storage.commit(&batch(vec![record(vec![3, 1], b"short")])).unwrap();
    assert!(storage.load(ZERO).is_err(), "a malformed recent-writes log key must be an error");
}

#[test]
fn full_read_queue_fails_reads_without_blocking() {
    let temp_dir = tempfile::tempdir().unwrap();
    let key = close_with_200_items(temp_dir.path()).pop().unwrap();
    let store = Store::open(StoreOptions { read_threads: 1, ..options(temp_dir.path(), Durability::Os) }).unwrap();
    let (callbacks, events) = callbacks();
    // The only thread of the pool waits in the callback until the test has filled the queue.
    let (entered_tx, entered) = mpsc::channel();
    let (release, released) = mpsc::channel::<()>();
    let (released, forward) = (Mutex::new(released), Arc::clone(&callbacks.completed));
    let completed = move |completion: ReadCompletion| {
        if matches!(completion, ReadCompletion::Scan { id, .. } if id == ReadId::new(0)) {
            entered_tx.send(()).unwrap();
            // `recv` fails only if the test has already failed.
            released.lock().unwrap().recv().unwrap_or_default();
        }
        forward(completion);
    };
    let shard_handle = store.shard_handle(ShardCallbacks {
        try_complete: Arc::new(|_| false),
        completed: Arc::new(completed),
        ..callbacks
    });
    let mut storage = shard_handle.storage();
    let range = ScanRange::new(Bytes::new(), None, 1);
    storage.scan(ReadId::new(0), ZERO, range.clone());
    entered.recv_timeout(DEADLINE).unwrap();
    for n in 1..=u64::try_from(JOBS_MAX).unwrap() {
        assert_eq!(storage.read(ReadId::new(n), ZERO, &key), Lookup::Pending);
    }
    let Lookup::Ready(Err(error)) = storage.read(ReadId::new(u64::MAX), ZERO, &key) else {
        unreachable!("the queue is full")
    };
    assert!(error.0.contains(&format!("{JOBS_MAX} jobs wait")), "{error}");
    storage.scan(ReadId::new(u64::MAX), ZERO, range);
    let rejected = next_event(&events);
    assert!(matches!(&rejected, Event::Completed(ReadCompletion::Scan { result: Err(_), .. })), "{rejected:?}");
    release.send(()).unwrap();
    for _ in 0..=JOBS_MAX {
        assert!(matches!(
            next_event(&events),
            Event::Completed(
                ReadCompletion::Read { result: Ok(Some(_)), .. } | ReadCompletion::Scan { result: Ok(_), .. }
            )
        ));
    }
}
