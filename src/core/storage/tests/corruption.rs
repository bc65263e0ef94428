//! Tests with corrupt table and blob files: RocksDB's behavior, detection and salvage.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_protocol::purge::PurgeEpoch;
use quorate_protocol::replica::{
    ChunkFile, Damage, DueIndex, FileName, FileRow, HintId, ItemRange, KeyKind, Placeholder, ScrubRange,
    TRANSFER_COMPLETE, TRANSFER_UNVERIFIED, replica_config_key,
};
use quorate_protocol::types::Expiry;
use quorate_protocol::version::Lifetime;
use rocksdb::properties::BACKGROUND_ERRORS;
use rocksdb::{DB, FlushOptions, Options};

use super::*;
use crate::MetaStore;
use crate::blob_file::BlobFile;
use crate::corruption_monitor::CorruptionMonitor;
use crate::database::sync_wal;
use crate::meta::CORRUPT_FAMILIES;
use crate::open::open_database;
use crate::read_pool::lookup;
use crate::rebuild::{RebuildError, Rebuilder};
use crate::salvage::bad_sectors::CONFIRM_AFTER;
use crate::salvage::reader::{Gaps, SalvageReader};
use crate::salvage::stage::{CopyMode, StagedCopy};
use crate::tuning::{BLOB_BYTES_MIN, LEVEL_0_FILES, Tuning};

const FAMILY: CfName = CfName::Partition(ZERO);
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

/// Writes items and flushes them into a new table file.
fn write(store: &Store, partition: u16, items: impl Iterator<Item = u64>, generation: u64) {
    let shard_handle = store.shard_handle(callbacks().0);
    let puts = items.map(|n| put(partition, &key(n), &value(n, generation))).collect();
    shard_handle.storage().commit(&indexed_batch(puts)).unwrap();
    flush(store, partition);
}

fn flush(store: &Store, partition: u16) {
    flush_family(store, CfName::Partition(PartitionId::new(partition)));
}

pub(super) fn flush_family(store: &Store, name: CfName) {
    let handle = store.database.cf_handle(name).unwrap();
    let mut options = FlushOptions::default();
    options.set_wait(true);
    store.database.db().flush_cf_opt(&handle, &options).unwrap();
}

/// Returns the path of a column family's newest table file.
pub(super) fn newest_table(store: &Store, family: &str) -> PathBuf {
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
    compact(&store, FAMILY);
    let log = [log_mutation(TRIMMED + 1, Some(b"r".to_vec())), log_mutation(TRIMMED, None)];
    commit_batch(&store, &batch(log.into()));
    write(&store, 0, (0..ITEMS).step_by(2), 2);
    let file = newest_table(&store, "p0000");
    store.close().unwrap();
    file
}

pub(super) fn flip_bit(file: &Path, at: u64) {
    let file = fs::File::options().read(true).write(true).open(file).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 4], at).unwrap();
}

/// The rows that partition 0 must have.
type Rows = BTreeMap<Bytes, Bytes>;

fn rows_of(store: &Store, kind: KeyKind) -> Rows {
    let handle = store.database.cf_handle(FAMILY).unwrap();
    crate::scan::rows_of_kind(&store.database, FAMILY, &handle, kind).unwrap().into_iter().collect()
}

fn stored_items(temp_dir: &Path) -> Rows {
    rows_of(&open(temp_dir, Durability::Os), KeyKind::Item)
}

fn row(key: &[u8], value: &[u8]) -> Mutation {
    Mutation { partition: ZERO, key: Bytes::copy_from_slice(key), value: Some(Bytes::copy_from_slice(value)) }
}

/// Returns the items that read as placeholders, and asserts that all others are current.
fn unreadable_items(store: &Store, items: &Rows) -> Vec<Bytes> {
    let is_unreadable = |(key, record): &(&Bytes, &Bytes)| {
        let found = lookup(&store.database, ZERO, &ItemKey::from_bytes((*key).clone()).unwrap()).unwrap().unwrap();
        let Some(Placeholder { hash, .. }) = Placeholder::decode(key, &found) else {
            assert!(found == *record, "{key:?} is outdated");
            return false;
        };
        assert!(hash.is_none_or(|hash| hash == ListedItem::of((*key).clone(), record).hash));
        true
    };
    items.iter().filter(is_unreadable).map(|(key, _)| key.clone()).collect()
}

fn assert_complete(store: &Store, items: &Rows) {
    let found = rows_of(store, KeyKind::Item);
    assert!(found == *items, "found {} items, expected {}", found.len(), items.len());
    let all = ScrubRange { partition: ZERO, after: Bytes::new(), bytes: u64::MAX };
    assert_eq!(crate::digest_index::read_scrub_page(&store.database, &all).unwrap().mismatches, []);
}

/// Commits writes and deletes of items, and applies them to `items`.
fn apply(storage: &mut ShardStorage<'_>, items: &mut Rows, mutations: Vec<Mutation>) {
    for Mutation { key, value, .. } in mutations.clone() {
        match value {
            Some(value) => items.insert(key, value),
            None => items.remove(&key),
        };
    }
    storage.commit(&indexed_batch(mutations)).unwrap();
}

/// Acts as a busy shard until the damage is gone, and asserts that exactly the unreadable items were discarded, if any.
/// Returns their number, or `None` if the salvage was lossless.
fn salvage(store: &Store, items: &mut Rows) -> Option<usize> {
    let shard_handle = store.shard_handle(callbacks().0);
    let mut storage = shard_handle.storage();
    let mut sequence = storage.load(ZERO).unwrap().log.last().map_or(0, |(sequence, _)| *sequence);
    let mut unreadable = unreadable_items(store, items);
    // This finds what a scrub would.
    SalvageReader::new(&store.database, FAMILY).unwrap().find_gaps().unwrap();
    let deadline = Instant::now() + DEADLINE;
    let mut discarded = None;
    while store.corrupt_family_count() > 0 {
        let damage = storage.damage(ZERO);
        assert!(Instant::now() < deadline, "the damage remains: {damage:?}");
        if let Some(Damage::Items(keys)) = damage {
            assert!(keys.len() <= 1024);
            let repairs = keys.iter().filter_map(|key| Some(put(0, key, items.get(key.as_bytes())?))).collect();
            apply(&mut storage, items, repairs);
        } else if damage.is_some() && storage.discard_damage(ZERO, &[row(&[KeyKind::VoteState as u8], b"lost")]) {
            discarded = Some(unreadable.iter().filter_map(|key| items.remove(key)).count());
        }
        sequence += 1;
        let deleted = Mutation { value: None, ..put(0, &key((sequence + 7) % 20), b"") };
        let writes = vec![put(0, &key(sequence % 20), &sequence.to_be_bytes()), deleted];
        unreadable.retain(|key| writes.iter().all(|write| write.key != key));
        apply(&mut storage, items, writes);
        let log = vec![log_mutation(sequence, Some(vec![1])), log_mutation(sequence.saturating_sub(5), None)];
        storage.commit(&batch(log)).unwrap();
        std::thread::sleep(Duration::from_millis(3));
    }
    let files = store.database.db().live_files().unwrap();
    assert!(files.iter().filter(|file| file.level == 0 && file.column_family_name == "p0000").count() < 16);
    let image = storage.load(ZERO).unwrap();
    assert!(image.log.is_sorted_by(|a, b| a.0 + 1 == b.0));
    if discarded.is_some() {
        assert_eq!((image.tree, image.vote_state), (None, Some("lost".into())));
    }
    assert_complete(store, items);
    assert_eq!(store.stats().snapshot().corrupt, 0);
    discarded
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
fn corrupt_block_stays_across_restarts_until_its_items_are_overwritten() {
    let temp_dir = tempfile::tempdir().unwrap();
    let file = two_generations(temp_dir.path());
    let mut items = stored_items(temp_dir.path());
    corrupt_file(&file, 300_000);
    let store = open(temp_dir.path(), Durability::Os);
    let unreadable = unreadable_items(&store, &items);
    assert!((1..20).contains(&unreadable.len()));
    wait_for("the corruption is recorded", || store.meta().record(CORRUPT_FAMILIES).unwrap().is_some());
    drop(store);

    let store = open(temp_dir.path(), Durability::Os);
    let named = Some(Damage::Items(unreadable.into_iter().filter_map(ItemKey::from_bytes).collect()));
    wait_for("the items are named", || store.shard_handle(callbacks().0).storage().damage(ZERO) == named);
    let other_shard = store.shard_handle(callbacks().0);
    let _other_storage = other_shard.storage();
    assert_eq!(salvage(&store, &mut items), None);
    assert!(!rows_of(&store, KeyKind::LogEntry).is_empty());
    assert!(temp_dir.path().join("quarantine/p0000.repaired").join(file.file_name().unwrap()).exists());
    wait_for("the space is freed", || !file.exists() && !temp_dir.path().join("rebuild/p0000.part").exists());
}

/// Regression test: the shard's thread ran the swap, so all of its partitions waited for a second or more.
#[test]
fn swap_delays_only_the_requests_of_its_partition() {
    for mode in [CopyMode::Lossless, CopyMode::Discard] {
        let temp_dir = tempfile::tempdir().unwrap();
        let file = two_generations(temp_dir.path());
        let mut items = stored_items(temp_dir.path());
        match mode {
            CopyMode::Lossless => corrupt_file(&file, 300_000),
            CopyMode::Discard => fs::remove_file(&file).unwrap(),
        }
        // An fsync in the middle of the swap lasts until the test ends it.
        let is_held = Arc::new(AtomicBool::new(false));
        let held = Arc::clone(&is_held);
        let is_first = AtomicBool::new(true);
        let committed = temp_dir.path().join("rebuild/p0000");
        let sync = move |db: &DB| {
            if std::thread::current().name() != Some("flusher")
                && committed.exists()
                && is_first.swap(false, Ordering::SeqCst)
            {
                held.store(true, Ordering::SeqCst);
                wait_for("the shard has served another partition", || !held.load(Ordering::SeqCst));
            }
            sync_wal(db)
        };
        let store = Store::open_with(options(temp_dir.path(), Durability::Os), Arc::new(sync)).unwrap();
        SalvageReader::new(&store.database, FAMILY).unwrap().find_gaps().unwrap();
        let (shard_handle, events) = shard_with_events(&store);
        let storage = RefCell::new(shard_handle.storage());
        wait_for("the swap has begun", || {
            let mut storage = storage.borrow_mut();
            match storage.damage(ZERO) {
                Some(Damage::Items(keys)) => {
                    let repairs = keys.iter().map(|key| put(0, key, &items[key.as_bytes()])).collect();
                    storage.commit(&indexed_batch(repairs)).unwrap();
                }
                Some(Damage::Unnamed) => drop(storage.discard_damage(ZERO, &[])),
                None => {}
            }
            is_held.load(Ordering::SeqCst)
        });

        let mut storage = storage.into_inner();
        let read = |id, record| Event::Completed(ReadCompletion::Read { id: ReadId::new(id), result: Ok(record) });
        assert!(matches!(storage.read(ReadId::new(1), ZERO, &key(0)), Lookup::Pending));
        storage.commit(&indexed_batch(vec![put(1, &key(0), b"other")])).unwrap();
        assert!(matches!(storage.read(ReadId::new(2), PartitionId::new(1), &key(1)), Lookup::Pending));
        assert_eq!(next_event(&events), read(2, Some(value(1, 1).into())));
        is_held.store(false, Ordering::SeqCst);
        assert_eq!(next_event(&events), read(1, (mode == CopyMode::Lossless).then(|| value(0, 2).into())));
        apply(&mut storage, &mut items, vec![put(0, &key(0), b"later")]);
        assert_eq!(lookup(&store.database, ZERO, &key(0)), Ok(Some("later".into())));
    }
}

/// Regression test: the first write waited forever for a compaction, which failed on the corrupt block.
#[test]
fn store_opens_after_level_zero_of_a_corrupt_partition_has_filled() {
    let temp_dir = tempfile::tempdir().unwrap();
    corrupt_file(&two_generations(temp_dir.path()), 300_000);
    let store = open(temp_dir.path(), Durability::Os);
    SalvageReader::new(&store.database, FAMILY).unwrap().find_gaps().unwrap();
    wait_for("the corruption is recorded", || store.meta().record(CORRUPT_FAMILIES).unwrap().is_some());
    // RocksDB stops writes at 36 files.
    (3..43).for_each(|generation| write(&store, 0, 0..10, generation));
    store.close().unwrap();

    let path = temp_dir.path().to_owned();
    let opener = std::thread::spawn(move || open(&path, Durability::Os).corrupt_family_count());
    wait_for("the store opens", || opener.is_finished());
    assert_eq!(opener.join().unwrap(), 1);
}

/// Flips one bit at each of `offsets` places of a small table file, a large one and a blob file.
fn check_flipped_bits(offsets: u64) {
    for (new_items, padding) in [(2, 0), (100, 0), (20, BLOB_BYTES_MIN)] {
        let (temp_dir, mut store) = temp_store();
        for step in 0..offsets {
            // From the second step on, some items are only in the files of the previous salvage.
            write(&store, 0, if step == 0 { 0..300 } else { 0..200 }, step);
            let new = (50..50 + new_items).map(|n| put(0, &key(n), &[value(n, step + 1), vec![0; padding]].concat()));
            commit_batch(&store, &indexed_batch(new.collect()));
            flush(&store, 0);
            let mut items = rows_of(&store, KeyKind::Item);
            store.database.db().cancel_all_background_work(true);
            let blob = BlobFile::list(&store.database, FAMILY).pop();
            let file = blob.map_or_else(|| newest_table(&store, "p0000"), |blob| blob.path);
            drop(store);
            let at = 40 + (fs::metadata(&file).unwrap().len() - 41) * step / (offsets - 1);
            flip_bit(&file, at);
            store = open(temp_dir.path(), Durability::Os);
            let discarded = salvage(&store, &mut items);
            println!("{new_items} items, offset {at}: {discarded:?} discarded");
            assert!(step > 0 || discarded.unwrap_or(0) < 20, "a data block must cost only its own items");
            drop(store);
            store = open(temp_dir.path(), Durability::Os);
            assert_complete(&store, &items);
        }
    }
}

#[test]
fn flipped_bit_never_costs_a_readable_item_or_a_concurrent_write() {
    check_flipped_bits(3);
}

#[test]
#[ignore = "check"]
fn flipped_bits_at_many_offsets_never_cost_a_readable_item() {
    check_flipped_bits(16);
}

#[test]
fn damage_that_passes_is_forgotten_without_a_copy() {
    let temp_dir = tempfile::tempdir().unwrap();
    let file = two_generations(temp_dir.path());
    let items = stored_items(temp_dir.path());
    flip_bit(&file, 300_000);
    let store = open(temp_dir.path(), Durability::Os);
    assert!(!unreadable_items(&store, &items).is_empty());
    wait_for("the corruption is recorded", || store.meta().record(CORRUPT_FAMILIES).unwrap().is_some());
    flip_bit(&file, 300_000);
    wait_for("the damage is forgotten", || store.corrupt_family_count() == 0);
    assert_complete(&store, &items);
    (0..LEVEL_0_FILES.into()).for_each(|generation| write(&store, 0, 0..10, generation));
    wait_for("compactions have resumed", || !file.exists());
    assert!(!temp_dir.path().join("quarantine").exists());
}

#[test]
fn io_error_is_damage_only_if_it_lasts_while_other_files_are_readable() {
    let temp_dir = tempfile::tempdir().unwrap();
    let file = two_generations(temp_dir.path());
    let path = temp_dir.path().join("rocksdb");
    let tuning = Tuning::new(&options(temp_dir.path(), Durability::Os));
    let database = open_database(&path, FormatLevel::LATEST, &tuning, &[], Arc::new(sync_wal), Arc::default()).unwrap();
    let message = format!("IO error: While pread offset 0 len 9: {}: {}", file.display(), rustix::io::Errno::IO);
    let is_damage_after = |time| {
        database.bad_sectors.record(FAMILY, &message);
        database.bad_sectors.poll(&database, Instant::now() + time);
        database.bad_sectors.record(FAMILY, &message)
    };
    let make_unreadable = |file: &Path| fs::remove_file(file).and_then(|()| std::os::unix::fs::symlink(file, file));
    assert!(!is_damage_after(CONFIRM_AFTER), "the error has passed");
    make_unreadable(&file).unwrap();
    assert!(!is_damage_after(Duration::ZERO) && !database.is_corrupt(FAMILY));
    assert!(is_damage_after(CONFIRM_AFTER) && database.is_corrupt(FAMILY));
    for table in database.db().live_files().unwrap() {
        make_unreadable(&path.join(table.name.trim_start_matches('/'))).unwrap();
    }
    assert!(!is_damage_after(CONFIRM_AFTER), "the whole disk fails");
}

/// Regression test: such an error made the start discard the rows of the file.
#[test]
fn passing_io_error_fails_the_start_and_changes_nothing() {
    let (temp_dir, store) = temp_store();
    write(&store, 0, 0..100, 1);
    let file = newest_table(&store, "p0000");
    store.close().unwrap();
    let items = stored_items(temp_dir.path());
    let moved = temp_dir.path().join("moved");
    fs::rename(&file, &moved).unwrap();
    std::os::unix::fs::symlink(&file, &file).unwrap();
    Store::open(options(temp_dir.path(), Durability::Os)).unwrap_err();
    fs::rename(&moved, &file).unwrap();
    assert_complete(&open(temp_dir.path(), Durability::Os), &items);
}

#[test]
fn rows_that_a_corrupt_block_hides_are_derived_or_looked_up() {
    let temp_dir = tempfile::tempdir().unwrap();
    let [key, with_file] = ["t", "u"].map(|table| item_key(table, 0, b""));
    let version = |write| Siblings::decode(&record_of(&key, write, 0)).unwrap().versions()[0].clone();
    let expiring = Version { lifetime: Lifetime::until(Expiry::from_millis(7).unwrap()), ..version(1) };
    let tombstone = Version { tombstone: true, hlc: Hlc::from_bits(7), ..version(2) };
    let item = Siblings::from_parts(VersionVector::new(), vec![expiring, tombstone]).unwrap();
    let record = item.to_record();
    let chunk = ChunkFile { name: FileName { position: 0, writer: 0, counter: 0 }, codec: 0, length: 0 };
    let file_row =
        FileRow::encode(with_file.as_bytes(), &item, &record, |version| (!version.tombstone).then_some(chunk)).unwrap();
    let store = open(temp_dir.path(), Durability::Os);
    let commit = |batch| store.shard_handle(callbacks().0).storage().commit(&batch).unwrap();
    commit(indexed_batch(vec![put(0, &key, &record), put(0, &with_file, &file_row)]));
    let lost = [&[KeyKind::LostItem as u8][..], key.as_bytes()].concat();
    commit(batch(vec![row(&key.quarantine_key(), b"kept"), row(&lost, b"")]));
    flush(&store, 0);
    // The log fills the first blocks, so that the last one hides no items.
    let mut rows: Vec<_> = (1..50).map(|at| log_mutation(at, Some(random_bytes(at, 200)))).collect();
    rows.extend([row(&[KeyKind::TransferProgress as u8], TRANSFER_COMPLETE), row(&[KeyKind::LostItem as u8, 2], b"")]);
    commit(batch(rows));
    flush(&store, 0);
    let file = newest_table(&store, "p0000");
    let mut items = rows_of(&store, KeyKind::Item);
    store.close().unwrap();
    flip_bit(&file, 10_000);

    let store = open(temp_dir.path(), Durability::Os);
    let image = store.shard_handle(callbacks().0).storage().load(ZERO).unwrap();
    assert_eq!((image.log, image.transfer_progress), (vec![], Some(TRANSFER_UNVERIFIED.into())));
    assert_eq!(salvage(&store, &mut items), None);
    assert_eq!([KeyKind::Quarantine, KeyKind::LostItem].map(|kind| rows_of(&store, kind).len()), [1, 1]);
    for index in DueIndex::ALL {
        let (from, until) = (index.row_key(0, &[]), Some(index.row_key(u64::MAX, &[])));
        let range = ItemRange { partition: ZERO, from, after: Bytes::new(), until, limit: 10, record_bytes: 0 };
        let page = crate::scan::read_item_page(&store.database, &range).unwrap();
        let rows: Vec<_> = page.items.iter().map(|row| DueIndex::parse_row(&row.key)).collect();
        assert_eq!(rows, [Some((7, key.clone())), Some((7, with_file.clone()))], "{index:?}");
    }
}

#[test]
fn replica_configs_and_older_hints_survive_a_corrupt_block_of_hints() {
    let (temp_dir, store) = temp_store();
    let commit = |row| store.shard_handle(callbacks().0).storage().commit(&batch(vec![row])).unwrap();
    let hint = key(0).hint_key(HintId { target: NodeId::new(7), partition: ZERO, epoch: PurgeEpoch::FIRST });
    commit(put(0, &hint, b"hint"));
    flush_family(&store, CfName::Hints);
    store.put_replica_configs([0, 1].map(|id| (PartitionId::new(id), b"first".to_vec()))).unwrap();
    commit(row(&replica_config_key(ZERO), b"second"));
    flush_family(&store, CfName::Hints);
    let file = newest_table(&store, "hints");
    store.close().unwrap();
    flip_bit(&file, 10);

    let store = open(temp_dir.path(), Durability::Os);
    let mut configs = Vec::new();
    let shard_handle = store.shard_handle(callbacks().0);
    shard_handle.storage().load_replica_configs(&mut |_, config| configs.push(config.clone())).unwrap();
    assert_eq!(configs, ["second", "first"]);
    assert_eq!(lookup(&store.database, ZERO, &hint), Ok(Some("hint".into())));
}

/// Regression test: a shard counts all hints at startup, so corrupt hints made every start fail.
#[test]
fn corrupt_hints_trigger_a_rebuild_at_the_first_open() {
    const HINTS: u64 = 500;
    let (temp_dir, store) = temp_store();
    let id = HintId { target: NodeId::new(7), partition: ZERO, epoch: PurgeEpoch::FIRST };
    let hint = |n: u64| put(0, &key(n).hint_key(id), &value(n, 1));
    commit_batch(&store, &batch((0..HINTS).map(hint).collect()));
    flush_family(&store, CfName::Hints);
    let file = newest_table(&store, "hints");
    store.close().unwrap();
    corrupt_file(&file, 100_000);

    let store = open(temp_dir.path(), Durability::Os);
    let mut left = 0_u64;
    let shard_handle = store.shard_handle(callbacks().0);
    shard_handle.storage().load_hints(&mut |_, _| left += 1).unwrap();
    assert!(left > HINTS / 2 && left < HINTS, "{left} of {HINTS} are left");
    assert_eq!(store.corrupt_family_count(), 0);
    assert!(temp_dir.path().join("quarantine/hints").join(file.file_name().unwrap()).exists());
}

/// Regression test: only a restart removed a corrupt block of hints.
#[test]
fn corrupt_hints_are_salvaged_while_two_shards_write() {
    let id = HintId { target: NodeId::new(7), partition: ZERO, epoch: PurgeEpoch::FIRST };
    let hint = |n: u64| put(0, &key(n).hint_key(id), &value(n, 1));
    // The first block also hides rows of other kinds in the older file.
    for offset in [10, 100_000] {
        let (temp_dir, store) = temp_store();
        let unknown_rows: [&[u8]; 5] = [&[0, b'x'], &[1, 1], &[13, 1], b"name", &[255, 1]];
        let handle = store.database.cf_handle(CfName::Hints).unwrap();
        for key in unknown_rows {
            store.database.db().put_cf(&handle, key, b"unknown").unwrap();
        }
        drop(handle);
        flush_family(&store, CfName::Hints);
        let shard_handles = [0, 1].map(|_| store.shard_handle(callbacks().0));
        let mut shards = shard_handles.each_ref().map(ShardHandle::storage);
        store.database.write_formats(&[CfName::Hints]).unwrap();
        store.put_replica_configs([(ZERO, b"config".to_vec())]).unwrap();
        shards[0].commit(&batch((0..500).map(hint).collect())).unwrap();
        flush_family(&store, CfName::Hints);
        let file = newest_table(&store, "hints");
        flip_bit(&file, offset);
        let is_readable = |n: &u64| lookup(&store.database, ZERO, &key(*n).hint_key(id)).is_ok();
        let mut hints: BTreeSet<u64> = (0..500).filter(is_readable).collect();
        assert!((480..500).contains(&hints.len()));

        let deadline = Instant::now() + DEADLINE;
        for n in 500.. {
            let is_salvaged = store.corrupt_family_count() == 0;
            assert!(Instant::now() < deadline, "the damage remains");
            let delivered = hints.pop_last().unwrap();
            shards[0].commit(&batch(vec![Mutation { value: None, ..hint(delivered) }])).unwrap();
            shards[1].commit(&batch(vec![hint(2 * n), hint(2 * n + 1)])).unwrap();
            hints.extend([2 * n, 2 * n + 1]);
            if is_salvaged {
                break;
            }
            std::thread::sleep(Duration::from_millis(3));
        }
        assert!(temp_dir.path().join("quarantine/hints").join(file.file_name().unwrap()).exists());
        assert!(shards.iter_mut().all(|shard| shard.take_hint_loss() && !shard.take_hint_loss()));
        drop(shards);
        drop(shard_handles);
        drop(store);

        let store = open(temp_dir.path(), Durability::Os);
        let shard_handle = store.shard_handle(callbacks().0);
        let mut found = BTreeSet::new();
        shard_handle.storage().load_hints(&mut |key, _| found.extend([key.clone()])).unwrap();
        let expected: BTreeSet<_> = hints.iter().map(|n| key(*n).hint_key(id)).collect();
        assert_eq!(&found ^ &expected, BTreeSet::new(), "found {} of {}", found.len(), expected.len());
        let handle = store.database.cf_handle(CfName::Hints).unwrap();
        let stored = |key: &[u8]| store.database.db().get_cf(&handle, key).unwrap().unwrap();
        assert_eq!(stored(&replica_config_key(ZERO)), b"config");
        assert_eq!(unknown_rows.map(stored), [b"unknown"; 5]);
    }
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
        let mut items = stored_items(temp_dir.path());
        match offset(&fs::read(&file).unwrap()) {
            Some(at) => corrupt_file(&file, at),
            None => fs::remove_file(&file).unwrap(),
        }
        println!("{what}: {:?} discarded", salvage(&open(temp_dir.path(), Durability::Os), &mut items));
    }
}

#[test]
fn new_damage_or_a_full_disk_aborts_the_copy() {
    let temp_dir = tempfile::tempdir().unwrap();
    corrupt_file(&two_generations(temp_dir.path()), 300_000);
    let store = open(temp_dir.path(), Durability::Os);
    let reader = SalvageReader::new(&store.database, FAMILY).unwrap();
    for mode in [CopyMode::Lossless, CopyMode::Discard] {
        let stage = |reserve| StagedCopy::create(&reader, &Gaps::default(), mode, reserve);
        assert!(matches!(stage(0), Err(RebuildError::NewDamage)));
        assert!(matches!(stage(u64::MAX), Err(RebuildError::NoSpace { .. })));
    }
}

#[test]
fn crash_at_any_step_of_a_swap_loses_nothing() {
    for steps in 0..=4 {
        let (temp_dir, store) = temp_store();
        write(&store, 0, 0..100, 1);
        let mut items = rows_of(&store, KeyKind::Item);
        let reader = SalvageReader::new(&store.database, FAMILY).unwrap();
        StagedCopy::create(&reader, &Gaps::default(), CopyMode::Lossless, 0).unwrap();
        drop(reader);
        let rebuilder = Rebuilder::new(&store.database);
        for step in 0..steps {
            match step {
                0 => rebuilder.commit(FAMILY).unwrap(),
                1 => store.database.drop_family(FAMILY).unwrap(),
                2 => rebuilder.swap(FAMILY).unwrap(),
                _ => rebuilder.retire_staged(FAMILY).unwrap(),
            }
        }
        if matches!(steps, 0 | 4) {
            apply(&mut store.shard_handle(callbacks().0).storage(), &mut items, vec![put(0, &key(0), b"later")]);
        }
        drop(store);
        // Avoid the `open` helper, which creates missing partitions.
        let store = Store::open(options(temp_dir.path(), Durability::Os)).unwrap();
        assert_complete(&store, &items);
        assert_eq!(fs::read_dir(temp_dir.path().join("rebuild")).unwrap().count(), 0, "after {steps} steps");
    }
}

#[test]
fn corruption_hit_by_a_compaction_is_found_without_stopping_writes() {
    let temp_dir = tempfile::tempdir().unwrap();
    let file = two_generations(temp_dir.path());
    corrupt_file(&file, 300_000);
    let store = open(temp_dir.path(), Durability::Os);
    compact(&store, FAMILY);
    write(&store, 1, 0..10, 2);
    wait_for("the corruption is detected", || store.corrupt_family_count() == 1);
    wait_for("the corruption is recorded", || store.meta().record(CORRUPT_FAMILIES).unwrap().is_some());
    assert_eq!(store.database.check_failure(), Ok(()), "corruption is not a disk failure");
}

/// Undetected, this corruption would fail every compaction until RocksDB stopped writes because of too many files.
#[test]
fn corruption_under_a_range_tombstone_is_found_and_loses_nothing() {
    let (temp_dir, store) = temp_store();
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
    assert_eq!((log(&store), store.corrupt_family_count()), (1, 0), "reads must skip the corrupt block");
    compact(&store, FAMILY);
    wait_for("the corruption is recorded", || store.meta().record(CORRUPT_FAMILIES).unwrap().is_some());
    assert_eq!(salvage(&store, &mut rows_of(&store, KeyKind::Item)), None);
    wait_for("the file is removed", || !file.exists());
}

/// Regression test: the stored list still named a dropped partition instead of the corrupt one, which the next start
/// would not have rebuilt.
#[test]
fn corruption_is_recorded_after_another_corrupt_family_is_dropped() {
    let temp_dir = tempfile::tempdir().unwrap();
    let (tuning, partitions) = (Tuning::new(&options(temp_dir.path(), Durability::Os)), [0, 1].map(PartitionId::new));
    // Run without a flusher thread, whose monitor could tick between the steps.
    let path = temp_dir.path().join("rocksdb");
    let database =
        open_database(&path, FormatLevel::LATEST, &tuning, &partitions, Arc::new(sync_wal), Arc::default()).unwrap();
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
fn corrupt_cached_hint_marks_the_hints_column_family() {
    let (_temp_dir, store) = temp_store();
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
    commit_batch(&store, &indexed_batch((0..ITEMS).step_by(2).map(large).collect()));
    flush(&store, 0);
    let [file] = BlobFile::list(&store.database, CfName::Partition(ZERO)).try_into().unwrap();
    assert!(!file.is_corrupt(&store.database));
    assert_eq!(crate::sampling::sample(&store.database).blob_bytes, file.bytes as u64);
    store.close().unwrap();
    file.path
}

#[test]
fn missing_or_truncated_blob_file_is_found_at_open_and_its_items_are_named() {
    for length in [None, Some(300_000)] {
        let temp_dir = tempfile::tempdir().unwrap();
        let file = newest_generation_in_a_blob_file(temp_dir.path());
        let mut items = stored_items(temp_dir.path());
        match length {
            Some(length) => fs::File::options().write(true).open(&file).unwrap().set_len(length).unwrap(),
            None => fs::remove_file(&file).unwrap(),
        }
        let store = open(temp_dir.path(), Durability::Os);
        assert_eq!(store.corrupt_family_count(), 1);
        let named = RefCell::new(BTreeSet::new());
        wait_for("the reports have rotated through all items", || {
            if let Some(Damage::Items(keys)) = store.shard_handle(callbacks().0).storage().damage(ZERO) {
                named.borrow_mut().extend(keys);
            }
            named.borrow().len() == items.len() / 2
        });
        assert_eq!(salvage(&store, &mut items), None);
        assert_eq!(
            temp_dir.path().join("quarantine/p0000.repaired").join(file.file_name().unwrap()).exists(),
            length.is_some()
        );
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
    assert_eq!(salvage(&store, &mut rows_of(&store, KeyKind::Item)), None);
}

/// Regression test: quarantined files stayed forever.
#[test]
fn old_quarantined_files_are_removed_unless_data_was_given_up() {
    let temp_dir = tempfile::tempdir().unwrap();
    drop(open(temp_dir.path(), Durability::Os));
    let dirs = ["p0000", "p0000.repaired"].map(|name| temp_dir.path().join("quarantine").join(name));
    for dir in &dirs {
        fs::create_dir_all(dir).unwrap();
        fs::write(dir.join("000007.sst"), GARBAGE).unwrap();
        fs::File::open(dir).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    }
    let store = open(temp_dir.path(), Durability::Os);
    wait_for("the repaired files are removed", || !dirs[1].exists());
    wait_for("the others are measured", || store.stats().snapshot().quarantine_bytes == GARBAGE.len() as u64);
    assert!(dirs[0].join("000007.sst").exists());
}
