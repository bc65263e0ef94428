//! Tests with corrupt table and blob files: RocksDB's behavior, detection and rebuilds.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use quorate_protocol::purge::PurgeEpoch;
use quorate_protocol::replica::{
    ChunkFile, DueIndex, FileName, FileRow, HintId, ItemRange, Lookup, PartitionImage, ReadId, ScrubRange, Storage,
};
use quorate_protocol::types::{Expiry, Hlc};
use rocksdb::properties::BACKGROUND_ERRORS;
use rocksdb::{DB, FlushOptions, Options};

use super::*;
use crate::MetaStore;
use crate::blob_file::BlobFile;
use crate::column_family::CfName;
use crate::corruption_monitor::CorruptionMonitor;
use crate::database::sync_wal;
use crate::meta::CORRUPT_FAMILIES;
use crate::open::open_database;
use crate::rebuild::{RebuildReport, Rebuilder};
use crate::tuning::{BLOB_BYTES_MIN, Tuning};

const ZERO: PartitionId = PartitionId::new(0);
const ITEMS: u64 = 3000;
/// The sequence number of the last entry trimmed from the recent-writes log.
const TRIMMED: u64 = 0x0102_0304_0506_0700;

/// The bytes with which tests overwrite part of a file.
const GARBAGE: [u8; 100] = [0xA5; 100];

/// Returns the key of item `n`, with a uniformly distributed hash.
fn key(n: u64) -> ItemKey {
    item_key("t", xxhash_rust::xxh3::xxh3_64(&n.to_be_bytes()), b"")
}

fn value(n: u64, generation: u64) -> Vec<u8> {
    [&generation.to_be_bytes()[..], &random_bytes(n * 1000 + generation, 500)].concat()
}

fn generation_of(value: &[u8]) -> u64 {
    u64::from_be_bytes(value.get(..8).unwrap().try_into().unwrap())
}

/// Writes items and flushes them into a new table file.
fn write(store: &Store, partition: u16, items: impl Iterator<Item = u64>, generation: u64) {
    let shard_handle = store.shard_handle(callbacks().0);
    let puts = items.map(|n| put(partition, &key(n), &value(n, generation))).collect();
    shard_handle.storage().commit(&batch(puts)).unwrap();
    flush(store, partition);
}

fn flush(store: &Store, partition: u16) {
    flush_family(store, CfName::Partition(PartitionId::new(partition)));
}

fn flush_family(store: &Store, name: CfName) {
    let handle = store.database.cf_handle(name).unwrap();
    let mut options = FlushOptions::default();
    options.set_wait(true);
    store.database.db().flush_cf_opt(&handle, &options).unwrap();
}

/// Returns the path of a column family's newest table file.
fn newest_table(store: &Store, family: &str) -> PathBuf {
    let files = store.database.db().live_files().unwrap();
    let mut files: Vec<_> = files.into_iter().filter(|file| file.column_family_name == family).collect();
    files.sort_by(|a, b| a.name.cmp(&b.name));
    store.database.db().path().join(files.last().unwrap().name.trim_start_matches('/'))
}

fn corrupt_file(file: &Path, at: usize) {
    let mut bytes = fs::read(file).unwrap();
    bytes.get_mut(at..at + GARBAGE.len()).unwrap().copy_from_slice(&GARBAGE);
    fs::write(file, bytes).unwrap();
}

/// Creates a closed store and returns the newest table file of partition 0.
///
/// That file holds generation 2 of the even items, a recent-writes log entry and a range tombstone for older entries.
/// The bottom level holds generation 1 of all items. Partition 1 has data too.
fn two_generations(temp_dir: &Path) -> PathBuf {
    let store = open(temp_dir, Durability::Os);
    write(&store, 0, 0..ITEMS, 1);
    write(&store, 1, 0..100, 1);
    let handle = store.database.cf_handle(CfName::Partition(ZERO)).unwrap();
    store.database.db().compact_range_cf(&handle, None::<&[u8]>, None::<&[u8]>);
    drop(handle);
    let shard_handle = store.shard_handle(callbacks().0);
    let log = [log_mutation(TRIMMED + 1, Some(b"r".to_vec())), log_mutation(TRIMMED, None)];
    shard_handle.storage().commit(&batch(log.into())).unwrap();
    drop(shard_handle);
    write(&store, 0, (0..ITEMS).step_by(2), 2);
    let file = newest_table(&store, "p0000");
    store.close().unwrap();
    file
}

/// Reads every item of partition 0, and returns its generation or its read error.
fn read_all(store: &Store) -> BTreeMap<u64, Result<Option<u64>, String>> {
    let (callbacks, events) = callbacks();
    let shard_handle = store.shard_handle(callbacks);
    let mut storage = shard_handle.storage();
    let mut read = |n| match storage.read(ReadId::new(n), ZERO, &key(n)) {
        Lookup::Ready(result) => result,
        Lookup::Pending => match next_event(&events) {
            Event::Completed(ReadCompletion::Read { result, .. }) => result,
            other => unreachable!("expected a read completion, got {other:?}"),
        },
    };
    let generation = |found: Option<Bytes>| found.map(|value| generation_of(&value));
    (0..ITEMS).map(|n| (n, read(n).map(generation).map_err(|error| error.to_string()))).collect()
}

fn newest_generation(n: u64) -> u64 {
    if n.is_multiple_of(2) { 2 } else { 1 }
}

/// Opens the store, reads all items so that the corruption is recorded, and closes it. Returns the number of unreadable
/// items.
fn detect_corruption(temp_dir: &Path) -> usize {
    let store = open(temp_dir, Durability::Os);
    let found = read_all(&store);
    let mut unreadable = 0;
    for (n, found) in &found {
        match found {
            Ok(found) => assert_eq!(*found, Some(newest_generation(*n)), "item {n}"),
            Err(_) => unreadable += 1,
        }
    }
    assert!(unreadable > 0, "no read hit the corruption");
    assert_eq!(store.corrupt_family_count(), 1);
    wait_for("the corruption is recorded", || store.meta().record(CORRUPT_FAMILIES).unwrap().is_some());
    // Both the corrupt partition and the others still accept writes.
    write(&store, 0, ITEMS..ITEMS + 10, 1);
    write(&store, 1, 0..10, 2);
    store.close().unwrap();
    unreadable
}

/// Asserts that each item is either current or absent after a rebuild, and returns the number of absent items.
fn count_lost_items(store: &Store) -> usize {
    let mut lost = 0;
    for (n, found) in read_all(store) {
        match found {
            Ok(None) => lost += 1,
            Ok(Some(generation)) => assert_eq!(generation, newest_generation(n), "item {n} is outdated"),
            Err(error) => unreachable!("item {n} is unreadable after a rebuild: {error}"),
        }
    }
    lost
}

#[test]
fn paranoid_checks_stop_writes_after_a_compaction_hits_corruption() {
    // This default behavior of RocksDB is the reason why the store disables paranoid checks.
    for paranoid in [true, false] {
        let temp_dir = tempfile::tempdir().unwrap();
        let mut options = Options::default();
        options.create_if_missing(true);
        options.set_paranoid_checks(paranoid);
        options.set_disable_auto_compactions(true);
        let db = DB::open(&options, temp_dir.path()).unwrap();
        for generation in 0..2_u64 {
            for n in 0..500 {
                db.put(key(n).as_bytes(), value(n, generation)).unwrap();
            }
            db.flush().unwrap();
        }
        let file = db.live_files().unwrap().remove(0);
        corrupt_file(&temp_dir.path().join(file.name.trim_start_matches('/')), 20_000);
        db.compact_range(None::<&[u8]>, None::<&[u8]>);
        let errors = db.property_int_value(BACKGROUND_ERRORS).unwrap().unwrap();
        let write = db.put(b"another", b"write");
        println!("paranoid {paranoid}: {errors} background errors; the next write: {write:?}");
        assert_eq!(write.is_err(), paranoid, "{write:?}");
    }
}

#[test]
fn rebuild_skips_a_corrupt_block_without_exposing_older_records() {
    let temp_dir = tempfile::tempdir().unwrap();
    let file = two_generations(temp_dir.path());
    corrupt_file(&file, 300_000);
    let unreadable = detect_corruption(temp_dir.path());

    let store = open(temp_dir.path(), Durability::Os);
    let rebuilt = store.rebuild_reports().unwrap();
    let [RebuildReport { partition: Some(ZERO), kept, gaps }] = rebuilt.as_slice() else { unreachable!("{rebuilt:?}") };
    let lost = count_lost_items(&store);
    println!("{unreadable} of {ITEMS} items unreadable; {kept} kept, {gaps} gaps, {lost} lost in the rebuild");
    assert_eq!(u64::try_from(lost).unwrap() + kept, ITEMS + 10);
    // The corrupt block hides its own items, and the items of lower levels within its key range.
    assert!(lost >= unreadable && lost <= 4 * unreadable + 4, "{lost} lost, {unreadable} unreadable");
    assert!(*gaps >= 1);
    // The recent-writes log is discarded, because it lists writes whose items are lost.
    let shard_handle = store.shard_handle(callbacks().0);
    assert_eq!(shard_handle.storage().load(ZERO).unwrap(), PartitionImage::default());
    drop(shard_handle);
    let quarantined = temp_dir.path().join("quarantine/p0000").join(file.file_name().unwrap());
    assert!(quarantined.exists(), "{} must be quarantined", quarantined.display());
    assert!(temp_dir.path().join("quarantine/p0000/reasons.txt").exists());
    assert_eq!(store.corrupt_family_count(), 0);
    store.close().unwrap();

    // The report stays until it is cleared, and the rebuild is not repeated.
    let store = open(temp_dir.path(), Durability::Os);
    assert_eq!(store.rebuild_reports().unwrap(), rebuilt);
    store.clear_rebuild_reports().unwrap();
    drop(store);
    let store = open(temp_dir.path(), Durability::Os);
    assert_eq!(store.rebuild_reports().unwrap(), []);
    assert_eq!(count_lost_items(&store), lost);
    // Items that anti-entropy restores survive the next open.
    write(&store, 0, 0..ITEMS, 3);
    store.close().unwrap();
    let store = open(temp_dir.path(), Durability::Os);
    assert!(read_all(&store).values().all(|found| *found == Ok(Some(3))));
}

#[test]
fn rebuild_with_gaps_restores_the_expiry_and_purge_indexes() {
    let temp_dir = tempfile::tempdir().unwrap();
    let file = two_generations(temp_dir.path());
    let [key, with_file] = ["t", "u"].map(|table| item_key(table, 0, b""));
    let version = |write| Siblings::decode(&record_of(&key, write, 0)).unwrap().versions()[0].clone();
    let expiring = Version { expires_at: Expiry::from_millis(7).unwrap(), ..version(1) };
    let tombstone = Version { tombstone: true, hlc: Hlc::from_bits(7), ..version(2) };
    let item = Siblings::from_parts(VersionVector::new(), vec![expiring, tombstone]).unwrap();
    let record = item.to_record();
    let chunk = ChunkFile { name: FileName { position: 0, writer: 0, counter: 0 }, codec: 0, length: 0 };
    let row = FileRow::encode(with_file.as_bytes(), &item, &record, |it| (!it.tombstone).then_some(chunk)).unwrap();
    let store = open(temp_dir.path(), Durability::Os);
    store
        .shard_handle(callbacks().0)
        .storage()
        .commit(&batch(vec![put(0, &key, &record), put(0, &with_file, &row)]))
        .unwrap();
    store.close().unwrap();
    corrupt_file(&file, 300_000);
    detect_corruption(temp_dir.path());

    let store = open(temp_dir.path(), Durability::Os);
    for index in DueIndex::ALL {
        let (from, until) = (index.row_key(0, &[]), Some(index.row_key(u64::MAX, &[])));
        let range = ItemRange { partition: ZERO, from, after: Bytes::new(), until, limit: 10, record_bytes: 0 };
        let page = crate::scan::read_item_page(&store.database, &range).unwrap();
        let rows: Vec<_> = page.items.iter().map(|row| DueIndex::parse_row(&row.key)).collect();
        assert_eq!(rows, [Some((7, key.clone())), Some((7, with_file.clone()))], "{index:?}");
    }
    let all = ScrubRange { partition: ZERO, after: Bytes::new(), bytes: u64::MAX };
    let page = crate::digest_index::read_scrub_page(&store.database, &all).unwrap();
    assert!(page.bytes > 0 && page.mismatches.is_empty(), "{page:?}");
}

/// Regression test: a shard that hit corruption while loading its recent-writes log stopped the node, and only the
/// following start rebuilt the partition.
#[test]
fn corrupt_recent_writes_log_triggers_a_rebuild_at_the_first_open() {
    let temp_dir = tempfile::tempdir().unwrap();
    let store = open(temp_dir.path(), Durability::Os);
    write(&store, 0, 0..ITEMS, 1);
    let entry = |n: u64| {
        let (key, value) = ([&[3][..], &n.to_be_bytes()].concat(), random_bytes(n, 200));
        Mutation { partition: ZERO, key: key.into(), value: Some(value.into()) }
    };
    store.shard_handle(callbacks().0).storage().commit(&batch((1..500).map(entry).collect())).unwrap();
    flush(&store, 0);
    let file = newest_table(&store, "p0000");
    store.close().unwrap();
    corrupt_file(&file, 50_000);

    let store = open(temp_dir.path(), Durability::Os);
    let rebuilt = store.rebuild_reports().unwrap();
    assert!(
        matches!(rebuilt.as_slice(), [RebuildReport { partition: Some(ZERO), kept: ITEMS, gaps: 1.. }]),
        "{rebuilt:?}"
    );
    assert!(read_all(&store).values().all(|found| *found == Ok(Some(1))), "the items are in another file");
    let shard_handle = store.shard_handle(callbacks().0);
    assert_eq!(shard_handle.storage().load(ZERO).unwrap(), PartitionImage::default(), "only items are kept");
}

/// Regression test: a shard counts all hints at startup, so corrupt hints made every start fail.
#[test]
fn corrupt_hints_trigger_a_rebuild_at_the_first_open() {
    const HINTS: u64 = 500;
    let temp_dir = tempfile::tempdir().unwrap();
    let store = open(temp_dir.path(), Durability::Os);
    let id = HintId { target: NodeId::new(7), partition: ZERO, epoch: PurgeEpoch::FIRST };
    let hint = |n: u64| put(0, &key(n).hint_key(id), &value(n, 1));
    store.shard_handle(callbacks().0).storage().commit(&batch((0..HINTS).map(hint).collect())).unwrap();
    flush_family(&store, CfName::Hints);
    let file = newest_table(&store, "hints");
    store.close().unwrap();
    corrupt_file(&file, 100_000);

    let store = open(temp_dir.path(), Durability::Os);
    let mut left = 0_u64;
    let shard_handle = store.shard_handle(callbacks().0);
    shard_handle.storage().load_hints(&mut |_, _| left += 1).unwrap();
    assert!(left > HINTS / 2 && left < HINTS, "{left} of {HINTS} are left");
    let rebuilt = store.rebuild_reports().unwrap();
    assert!(
        matches!(rebuilt.as_slice(), [RebuildReport { partition: None, kept, gaps: 1.. }] if *kept == left),
        "{rebuilt:?}"
    );
}

/// A function that chooses the offset at which to corrupt a file, or `None` to delete the file.
type CorruptionOffset = fn(&[u8]) -> Option<usize>;

/// Returns the offset of the range tombstone in a table file. It contains its end key, and follows the data and index
/// blocks.
fn range_tombstones(file: &[u8]) -> usize {
    let until = log_entry_key(TRIMMED + 1);
    file.windows(until.len()).rposition(|bytes| bytes == until).unwrap()
}

#[test]
fn store_survives_corruption_in_any_part_of_a_table_file() {
    let offsets: [(&str, CorruptionOffset); 6] = [
        ("the first block", |_| Some(100)),
        ("the filter or the index", |file| Some(file.len() - 3_000)),
        ("the range tombstones", |file| Some(range_tombstones(file))),
        ("the properties", |file| Some(file.len() - 700)),
        ("the footer", |file| Some(file.len() - GARBAGE.len())),
        ("the entire file", |_| None),
    ];
    for (what, offset) in offsets {
        let temp_dir = tempfile::tempdir().unwrap();
        let file = two_generations(temp_dir.path());
        match offset(&fs::read(&file).unwrap()) {
            Some(at) => corrupt_file(&file, at),
            None => fs::remove_file(&file).unwrap(),
        }
        // The store opens, and each read either fails or returns the newest record.
        let store = open(temp_dir.path(), Durability::Os);
        let early = store.rebuild_reports().unwrap();
        if early.is_empty() {
            for (n, found) in read_all(&store) {
                assert!(matches!(found, Err(_) | Ok(Some(_))), "{what}: item {n}: {found:?}");
                assert!(found.is_err() || found == Ok(Some(newest_generation(n))), "{what}: item {n}: {found:?}");
            }
            if store.corrupt_family_count() > 0 {
                wait_for("the corruption is recorded", || store.meta().record(CORRUPT_FAMILIES).unwrap().is_some());
            }
        }
        store.close().unwrap();
        let store = open(temp_dir.path(), Durability::Os);
        let lost = count_lost_items(&store);
        println!(
            "{what}: {early:?} at the first open, then {:?}; {lost} of {ITEMS} lost",
            store.rebuild_reports().unwrap()
        );
        write(&store, 0, 0..ITEMS, 3);
        assert!(read_all(&store).values().all(|found| *found == Ok(Some(3))), "{what}");
    }
}

/// Deletes the list of corrupt column families and opens the store, so that nothing is rebuilt.
fn open_without_rebuild(temp_dir: &Path) -> Store {
    let database = temp_dir.join("rocksdb");
    let tuning = Tuning::new(&options(temp_dir, Durability::Os));
    let names = DB::list_cf(&tuning.db_options(), &database).unwrap();
    let all = tuning.cf_options();
    let of = |name: &String| CfName::parse(name).unwrap_or(CfName::Meta);
    let families = names.iter().map(|name| rocksdb::ColumnFamilyDescriptor::new(name, all.get(of(name)).clone()));
    let db = DB::open_cf_descriptors(&tuning.db_options(), &database, families).unwrap();
    let meta = db.cf_handle("meta").unwrap();
    db.delete_cf(&meta, CORRUPT_FAMILIES).unwrap();
    drop(meta);
    drop(db);
    open(temp_dir, Durability::Os)
}

#[test]
fn block_corrupted_during_staging_loses_only_its_own_range() {
    let temp_dir = tempfile::tempdir().unwrap();
    let file = two_generations(temp_dir.path());
    let store = open(temp_dir.path(), Durability::Os);
    let rebuild = Rebuilder::new(&store.database, temp_dir.path());
    let name = CfName::Partition(ZERO);
    let found = rebuild.find_readable(name).unwrap();
    corrupt_file(&file, 300_000);
    let staged = rebuild.stage_probed(name, found).unwrap();
    assert!(staged.gaps > 0 && staged.kept < ITEMS, "staging must hit the corruption: {staged:?}");
    rebuild.swap(name).unwrap();
    drop(store);
    let store = open(temp_dir.path(), Durability::Os);
    let lost = count_lost_items(&store);
    println!("{staged:?}; {lost} of {ITEMS} lost");
    // Only the key range of one block is lost, not the half of the partition that follows it.
    assert!(lost > 0 && lost < 200, "{lost} lost");
    let shard_handle = store.shard_handle(callbacks().0);
    assert_eq!(shard_handle.storage().load(ZERO).unwrap(), PartitionImage::default(), "only items are kept");
}

#[test]
fn interrupted_rebuild_resumes_at_the_next_open() {
    for steps in [1, 2] {
        let temp_dir = tempfile::tempdir().unwrap();
        let file = two_generations(temp_dir.path());
        corrupt_file(&file, 300_000);
        detect_corruption(temp_dir.path());
        // Run the first steps of a rebuild, and then crash.
        let store = open_without_rebuild(temp_dir.path());
        let rebuild = Rebuilder::new(&store.database, temp_dir.path());
        let name = CfName::Partition(ZERO);
        let staged = rebuild.stage(name).unwrap();
        if steps > 1 {
            rebuild.swap(name).unwrap();
        }
        drop(store);
        let store = open(temp_dir.path(), Durability::Os);
        assert_eq!(store.rebuild_reports().unwrap(), [staged], "after {steps} steps");
        let lost = count_lost_items(&store);
        assert_eq!(u64::try_from(lost).unwrap() + staged.kept, ITEMS + 10);
        assert!(!temp_dir.path().join("rebuild/p0000").exists());
    }
}

/// Regression test: a node that was killed while removing the staged copy either failed to start or mistook the
/// remaining files for the complete partition.
#[test]
fn crash_while_removing_the_staged_copy_loses_nothing() {
    // Files can be removed in any order. `None` means a crash before the rename.
    let cuts: [Option<&[&str]>; 5] =
        [None, Some(&[]), Some(&["report"]), Some(&["000000.sst"]), Some(&["report", "000000.sst"])];
    for lost in cuts {
        let temp_dir = tempfile::tempdir().unwrap();
        two_generations(temp_dir.path());
        let store = open(temp_dir.path(), Durability::Os);
        let rebuild = Rebuilder::new(&store.database, temp_dir.path());
        let name = CfName::Partition(ZERO);
        let report = rebuild.stage(name).unwrap();
        rebuild.swap(name).unwrap();
        rebuild.record_report(name, report).unwrap();
        if let Some(lost) = lost {
            let part = rebuild.retire_staged(name).unwrap();
            for file in lost {
                fs::remove_file(part.join(file)).unwrap();
            }
            // Writes after the rename must survive.
            write(&store, 0, ITEMS..ITEMS + 10, 1);
        }
        drop(store);
        let store = open(temp_dir.path(), Durability::Os);
        assert_eq!(store.rebuild_reports().unwrap(), [report], "without {lost:?}");
        assert_eq!(count_lost_items(&store), 0, "without {lost:?}");
        let handle = store.database.cf_handle(name).unwrap();
        let late = store.database.db().get_cf(&handle, key(ITEMS).as_bytes()).unwrap();
        assert_eq!(late.is_some(), lost.is_some(), "without {lost:?}");
        assert_eq!(fs::read_dir(temp_dir.path().join("rebuild")).unwrap().count(), 0, "without {lost:?}");
    }
}

/// Regression test: the rebuilt partition was on disk, but the store did not list it.
#[test]
fn family_dropped_before_a_crash_is_restored_from_staging() {
    let temp_dir = tempfile::tempdir().unwrap();
    two_generations(temp_dir.path());
    let store = open(temp_dir.path(), Durability::Os);
    Rebuilder::new(&store.database, temp_dir.path()).stage(CfName::Partition(ZERO)).unwrap();
    store.database.db().drop_cf("p0000").unwrap();
    drop(store);
    // Avoid the `open` helper, which creates missing partitions.
    let store = Store::open(options(temp_dir.path(), Durability::Os)).unwrap();
    assert!(store.partitions().contains(&ZERO));
    assert_eq!(count_lost_items(&store), 0);
}

#[test]
fn corruption_hit_by_a_compaction_is_found_without_stopping_writes() {
    let temp_dir = tempfile::tempdir().unwrap();
    let file = two_generations(temp_dir.path());
    corrupt_file(&file, 300_000);
    let store = open(temp_dir.path(), Durability::Os);
    let handle = store.database.cf_handle(CfName::Partition(ZERO)).unwrap();
    store.database.db().compact_range_cf(&handle, None::<&[u8]>, None::<&[u8]>);
    drop(handle);
    write(&store, 1, 0..10, 2);
    wait_for("the corruption is detected", || store.corrupt_family_count() == 1);
    wait_for("the corruption is recorded", || store.meta().record(CORRUPT_FAMILIES).unwrap().is_some());
    assert_eq!(store.database.check_failure(), Ok(()), "corruption is not a disk failure");
    drop(store);
    let store = open(temp_dir.path(), Durability::Os);
    let rebuilt = store.rebuild_reports().unwrap();
    assert!(matches!(rebuilt.as_slice(), [RebuildReport { partition: Some(ZERO), gaps: 1.., .. }]), "{rebuilt:?}");
}

/// Undetected, this corruption would fail every compaction until RocksDB stopped writes because of too many files.
#[test]
fn corruption_under_a_range_tombstone_is_found_and_loses_nothing() {
    let temp_dir = tempfile::tempdir().unwrap();
    let store = open(temp_dir.path(), Durability::Os);
    write(&store, 0, 0..10, 1);
    let shard_handle = store.shard_handle(callbacks().0);
    shard_handle
        .storage()
        .commit(&batch((1..=1_000).map(|at| log_mutation(at, Some(random_bytes(at, 500)))).collect()))
        .unwrap();
    flush(&store, 0);
    let file = newest_table(&store, "p0000");
    shard_handle.storage().commit(&batch(vec![log_mutation(999, None)])).unwrap();
    drop(shard_handle);
    write(&store, 0, 0..10, 2);
    store.close().unwrap();
    corrupt_file(&file, 250_000);

    let log = |store: &Store| store.shard_handle(callbacks().0).storage().load(ZERO).unwrap().log.len();
    let store = open(temp_dir.path(), Durability::Os);
    assert_eq!(
        (log(&store), store.corrupt_family_count(), store.rebuild_reports().unwrap().len()),
        (1, 0, 0),
        "reads must skip the corrupt block"
    );
    let handle = store.database.cf_handle(CfName::Partition(ZERO)).unwrap();
    store.database.db().compact_range_cf(&handle, None::<&[u8]>, None::<&[u8]>);
    drop(handle);
    wait_for("the corruption is recorded", || store.meta().record(CORRUPT_FAMILIES).unwrap().is_some());
    drop(store);
    let store = open(temp_dir.path(), Durability::Os);
    assert_eq!(store.rebuild_reports().unwrap(), [RebuildReport { partition: Some(ZERO), kept: 10, gaps: 0 }]);
    assert_eq!(log(&store), 1);
}

/// Regression test: the stored list still named a dropped partition instead of the corrupt one, which the next start
/// would not have rebuilt.
#[test]
fn corruption_is_recorded_after_another_corrupt_family_is_dropped() {
    let temp_dir = tempfile::tempdir().unwrap();
    let (tuning, partitions) = (Tuning::new(&options(temp_dir.path(), Durability::Os)), [0, 1].map(PartitionId::new));
    // Run without a flusher thread, whose monitor could tick between the steps.
    let path = temp_dir.path().join("rocksdb");
    let database = open_database(&path, &tuning, &partitions, Arc::new(sync_wal), Arc::default()).unwrap();
    let [zero, one] = partitions.map(CfName::Partition);
    let mut monitor = CorruptionMonitor::default();
    let recorded = || MetaStore::new(&database).record(CORRUPT_FAMILIES).unwrap();
    database.record_corruption(zero, "bad checksum");
    monitor.tick(&database, 1);
    assert_eq!(recorded().as_deref(), Some(&b"p0000\n"[..]));
    database.drop_family(zero).unwrap();
    database.record_corruption(one, "bad checksum");
    monitor.tick(&database, 2);
    assert_eq!(recorded().as_deref(), Some(&b"p0001\n"[..]));
}

#[test]
fn rebuild_of_an_intact_family_keeps_everything() {
    let temp_dir = tempfile::tempdir().unwrap();
    two_generations(temp_dir.path());
    let store = open(temp_dir.path(), Durability::Os);
    store.meta().put_record(CORRUPT_FAMILIES, b"p0000\n").unwrap();
    store.close().unwrap();
    let store = open(temp_dir.path(), Durability::Os);
    assert_eq!(store.rebuild_reports().unwrap(), [RebuildReport { partition: Some(ZERO), kept: ITEMS, gaps: 0 }]);
    assert_eq!(count_lost_items(&store), 0);
    let shard_handle = store.shard_handle(callbacks().0);
    let image = shard_handle.storage().load(ZERO).unwrap();
    assert_eq!(image.log.len(), 1, "nothing is missing, so the log is kept: {image:?}");
}

#[test]
fn corrupt_cached_hint_marks_the_hints_column_family() {
    let temp_dir = tempfile::tempdir().unwrap();
    let store = open(temp_dir.path(), Durability::Os);
    let hint = key(0).hint_key(HintId { target: NodeId::new(7), partition: ZERO, epoch: PurgeEpoch::FIRST });
    let (db, handle) = (store.database.db(), store.database.cf_handle(CfName::Hints).unwrap());
    let shard_handle = store.shard_handle(callbacks().0);
    let mut storage = shard_handle.storage();
    db.put_cf(&handle, hint.as_bytes(), random_bytes(1, 3000)).unwrap();
    flush_family(&store, CfName::Hints);
    corrupt_file(&newest_table(&store, "hints"), 0);
    // Skip the checksum, so that the corrupt block enters the block cache.
    let mut unverified = rocksdb::ReadOptions::default();
    unverified.set_verify_checksums(false);
    db.get_cf_opt(&handle, hint.as_bytes(), &unverified).unwrap_err();

    assert!(matches!(storage.read(ReadId::new(1), ZERO, &hint), Lookup::Ready(Err(_))));
    assert_eq!(store.database.corrupt_families(), [CfName::Hints].into());
}

/// Creates a closed store with generation 1 of all items in a table file and generation 2 of the even items in a blob
/// file, whose path it returns.
fn newest_generation_in_a_blob_file(temp_dir: &Path) -> PathBuf {
    let store = open(temp_dir, Durability::Os);
    write(&store, 0, 0..ITEMS, 1);
    let large = |n| put(0, &key(n), &[value(n, 2), vec![0; BLOB_BYTES_MIN]].concat());
    store.shard_handle(callbacks().0).storage().commit(&batch((0..ITEMS).step_by(2).map(large).collect())).unwrap();
    flush(&store, 0);
    let [file] = BlobFile::list(&store.database, CfName::Partition(ZERO)).try_into().unwrap();
    assert!(!file.is_corrupt(&store.database));
    assert_eq!(crate::sampling::sample(&store.database).blob_bytes, file.bytes as u64);
    store.close().unwrap();
    file.path
}

#[test]
fn corrupt_blob_loses_only_its_item_and_is_quarantined() {
    let temp_dir = tempfile::tempdir().unwrap();
    let file = newest_generation_in_a_blob_file(temp_dir.path());
    corrupt_file(&file, 300_000);
    let unreadable = detect_corruption(temp_dir.path());
    assert_eq!(count_lost_items(&open(temp_dir.path(), Durability::Os)), unreadable);
    let quarantine = temp_dir.path().join("quarantine/p0000");
    assert!(quarantine.join(file.file_name().unwrap()).exists());
    assert_eq!(fs::read_dir(quarantine).unwrap().count(), 2, "only the blob file and the reasons");
}

#[test]
fn missing_or_truncated_blob_file_is_rebuilt_at_the_first_open() {
    for length in [None, Some(300_000)] {
        let temp_dir = tempfile::tempdir().unwrap();
        let file = newest_generation_in_a_blob_file(temp_dir.path());
        match length {
            Some(length) => fs::File::options().write(true).open(file).unwrap().set_len(length).unwrap(),
            None => fs::remove_file(file).unwrap(),
        }
        let store = open(temp_dir.path(), Durability::Os);
        assert!(matches!(store.rebuild_reports().unwrap()[..], [RebuildReport { gaps: 1.., .. }]));
        let lost = count_lost_items(&store) as u64;
        assert!((ITEMS / 2..ITEMS / 2 + ITEMS / 100).contains(&lost), "{lost} lost with length {length:?}");
    }
}

#[test]
fn scan_of_item_records_reports_a_corrupt_blob() {
    let temp_dir = tempfile::tempdir().unwrap();
    corrupt_file(&newest_generation_in_a_blob_file(temp_dir.path()), 1000);
    let store = open(temp_dir.path(), Durability::Os);
    let from = Bytes::from_static(&[1]);
    let range = ItemRange { partition: ZERO, from, after: Bytes::new(), until: None, limit: 100, record_bytes: 0 };
    crate::scan::read_item_page(&store.database, &range).unwrap_err();
    assert_eq!(store.corrupt_family_count(), 1);
}

/// No read reaches such a blob, but every compaction that moves it fails.
#[test]
fn corrupt_blob_of_an_overwritten_record_is_found_after_a_failed_compaction() {
    let temp_dir = tempfile::tempdir().unwrap();
    corrupt_file(&newest_generation_in_a_blob_file(temp_dir.path()), 300_000);
    let store = open(temp_dir.path(), Durability::Os);
    let (db, handle) = (store.database.db(), store.database.cf_handle(CfName::Partition(ZERO)).unwrap());
    // The snapshot makes the compaction keep the old records, as it does when the new ones are in a higher level.
    let snapshot = db.snapshot();
    write(&store, 0, (0..ITEMS).step_by(2), 2);
    let collect_all = [("enable_blob_garbage_collection", "true"), ("blob_garbage_collection_age_cutoff", "1")];
    db.set_options_cf(&handle, &collect_all).unwrap();
    db.compact_range_cf(&handle, None::<&[u8]>, None::<&[u8]>);
    drop((snapshot, handle));
    wait_for("the corruption is recorded", || store.meta().record(CORRUPT_FAMILIES).unwrap().is_some());
    drop(store);
    let store = open(temp_dir.path(), Durability::Os);
    assert_eq!(store.rebuild_reports().unwrap(), [RebuildReport { partition: Some(ZERO), kept: ITEMS, gaps: 0 }]);
}

#[test]
fn lost_blob_file_spares_the_other_items_of_wide_keys() {
    const KEYS: u64 = 60;
    let temp_dir = tempfile::tempdir().unwrap();
    let store = open(temp_dir.path(), Durability::Os);
    // Each key has ten items. Two of them are blobs, including its first or its last item.
    let row = |n: u64| {
        let (number, sort) = (n / 10, n % 10);
        let hash = xxhash_rust::xxh3::xxh3_64(&number.to_be_bytes());
        let bytes = if sort == 5 || sort == number % 2 * 9 { BLOB_BYTES_MIN } else { 1 };
        put(0, &item_key("t", hash, format!("a long common prefix/{sort}").as_bytes()), &vec![0; bytes])
    };
    store.shard_handle(callbacks().0).storage().commit(&batch((0..10 * KEYS).map(row).collect())).unwrap();
    flush(&store, 0);
    let [file] = BlobFile::list(&store.database, CfName::Partition(ZERO)).try_into().unwrap();
    store.close().unwrap();
    fs::remove_file(file.path).unwrap();
    assert_eq!(open(temp_dir.path(), Durability::Os).rebuild_reports().unwrap()[0].kept, 8 * KEYS);
}
