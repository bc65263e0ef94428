//! Tests of the compactor: the space that it frees, and the work that it avoids.

use std::os::unix::fs::FileExt as _;

use quorate_protocol::replica::{KeyRange, ReplacedRecord, ScanRange};

use super::*;
use crate::CompactionControl;
use crate::column_family::ColumnFamily;
use crate::compactor::{CompactError, Compactor, TINY_BLOB_FILES_MAX, Trigger, next_step};
use crate::deleted_spans::{DELETIONS_MIN, DeletionCounter};
use crate::digest_index::read_scan_page;
use crate::range::read_range_page;
use crate::space::{BlobUsage, SpaceUsage, blob_usage};
use crate::tuning::LEVEL_0_FILES;

const PARTITION: CfName = CfName::Partition(PartitionId::new(0));
const LARGE: usize = 64 * 1024;
const MIB: u64 = 1 << 20;

/// A store, and the expected contents of its first partition.
struct Fixture {
    store: Store,
    values: BTreeMap<u64, Vec<u8>>,
    dir: tempfile::TempDir,
}

impl Fixture {
    /// Creates a partition with `files` flushes of `per_file` incompressible values, numbered from 0.
    fn new(files: u64, per_file: u64, bytes: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut fixture = Self { store: open(dir.path(), Durability::Os), values: BTreeMap::new(), dir };
        for file in 0..files {
            fixture.write(file * per_file..(file + 1) * per_file, |key| random_bytes(key, bytes));
            fixture.flush(PARTITION);
        }
        fixture
    }

    fn write(&mut self, keys: impl Iterator<Item = u64>, value: impl Fn(u64) -> Vec<u8>) {
        let mut batch = Batch::default();
        for key in keys {
            let item = item_key("t", key, b"");
            if let Some(old) = self.values.insert(key, value(key)) {
                // Each item follows its row of the digest index.
                let mutation = 2 * batch.mutations.len() + 1;
                batch.replaced.push(ReplacedRecord { mutation, bytes: item.as_bytes().len() + old.len() });
            }
            batch.mutations.push(put(0, &item, &value(key)));
        }
        self.commit(&Batch { replaced: batch.replaced, ..indexed_batch(batch.mutations) });
    }

    fn commit(&self, batch: &Batch) {
        self.store.shard_handle(callbacks().0).storage().commit(batch).unwrap();
    }

    fn delete(&mut self, keys: impl Iterator<Item = u64>) {
        self.write(keys, |_| b"tombstone".to_vec());
    }

    /// Makes the estimate of the obsolete bytes as high as it can be.
    fn exaggerate_replaced(&self) {
        let replaced = vec![ReplacedRecord { mutation: 0, bytes: usize::MAX }];
        self.commit(&Batch { replaced, ..batch(vec![put(0, &item_key("u", 0, b""), b"")]) });
    }

    fn table_files(&self) -> Vec<String> {
        let files = self.store.database.db().live_files().unwrap().into_iter();
        files.filter(|file| file.column_family_name == PARTITION.to_string()).map(|file| file.name).collect()
    }

    fn flush(&self, name: CfName) {
        crate::flusher::flush(&self.store.database, &self.store.database.family(name).unwrap(), true);
    }

    fn crash(self) -> Self {
        drop(self.store);
        Self { store: open(self.dir.path(), Durability::Os), ..self }
    }

    fn family(&self) -> Arc<ColumnFamily> {
        self.store.database.family(PARTITION).unwrap()
    }

    fn usage(&self) -> SpaceUsage {
        SpaceUsage::measure(&self.store.database, &self.family())
    }

    fn blob_numbers(&self) -> Vec<u64> {
        blob_usage(&self.store.database, PARTITION).iter().map(|file| file.number).collect()
    }

    /// Returns a compactor for a disk with `free` bytes available and a reserve of 16 MiB.
    fn compactor(&self, free: u64) -> Compactor<impl Fn() -> u64 + use<>> {
        let control = Arc::<CompactionControl>::default();
        control.set_disk_reserve(16 * MIB);
        Compactor::new(Arc::clone(&self.store.database), control, move || free)
    }

    fn assert_intact(&self) {
        let handle = self.store.database.cf_handle(PARTITION).unwrap();
        for (key, value) in &self.values {
            let found = self.store.database.db().get_cf(&handle, item_key("t", *key, b"").as_bytes()).unwrap();
            assert!(found.as_ref() == Some(value), "key {key}");
        }
    }
}

#[test]
fn deleted_values_are_reclaimed_once_even_across_crashes() {
    for (count, bytes) in [(16, LARGE), (1_000, 1_000)] {
        let mut fixture = Fixture::new(2, count, bytes);
        let before = fixture.usage().files();
        fixture.delete(0..2 * count);
        let fixture = fixture.crash();
        assert!(fixture.usage().obsolete() > before * 9 / 10, "{:?}", fixture.usage());
        fixture.compactor(u64::MAX).automatic_pass();
        assert!(fixture.usage().files() < before / 10, "{:?}", fixture.usage());
        fixture.assert_intact();
        assert_eq!(fixture.crash().usage().obsolete(), 0);
    }
}

#[test]
fn overwritten_values_are_reclaimed() {
    for (count, bytes) in [(16, LARGE), (1_000, 1_000)] {
        let mut fixture = Fixture::new(2, count, bytes);
        let mut compactor = fixture.compactor(u64::MAX);
        let before = fixture.usage().files();
        for round in 1..3 {
            compactor.automatic_pass();
            fixture.write(0..2 * count, |key| random_bytes(round << 32 | key, bytes));
            compactor.automatic_pass();
            assert!(fixture.usage().stored() < before * 5 / 4, "{:?}", fixture.usage());
        }
        fixture.assert_intact();
    }
}

/// Regression test: overwrites of ten keys made the compactor rewrite all cold data of their partition.
#[test]
fn records_replaced_in_the_memtable_cause_no_merge() {
    let mut fixture = Fixture::new(1, 1_000, 1_000);
    let files = fixture.table_files();
    let mut compactor = fixture.compactor(u64::MAX);
    for round in 0..30 {
        fixture.write(0..10, |key| random_bytes(round + key, 3_000));
        // Jobs that are deleted soon after they were written.
        let jobs = 1_000 + 10 * round..1_010 + 10 * round;
        fixture.write(jobs.clone(), |key| random_bytes(key, 2_000));
        fixture.delete(jobs);
    }
    (0..3).for_each(|_| compactor.automatic_pass());
    assert!(fixture.table_files().contains(&files[0]), "{:?}", fixture.usage());
}

/// A linearizable delete first stores its promise with the old value.
#[test]
fn values_that_were_rewritten_just_before_their_delete_are_reclaimed() {
    let mut fixture = Fixture::new(2, 16, LARGE);
    let mut compactor = fixture.compactor(u64::MAX);
    compactor.automatic_pass();
    fixture.write(0..32, |key| random_bytes(key, LARGE));
    fixture.delete(0..32);
    fixture.flush(PARTITION);
    compactor.automatic_pass();
    assert!(fixture.usage().files() < LARGE as u64, "{:?}", fixture.usage());
}

#[test]
fn overwrites_that_automatic_compactions_remove_cause_no_merge() {
    let mut fixture = Fixture::new(1, 3_000, 1_000);
    let mut compactor = fixture.compactor(u64::MAX);
    compactor.compact(&fixture.family(), Trigger::Manual).unwrap();
    let cold = fixture.table_files();
    let database = Arc::clone(&fixture.store.database);
    // The last level is then too large to be the base level.
    database
        .db()
        .set_options_cf(&database.cf_handle(PARTITION).unwrap(), &[("max_bytes_for_level_base", "1000000")])
        .unwrap();
    for round in 0..5 * u64::from(LEVEL_0_FILES) {
        fixture.write((0..3_000).step_by(100), |key| random_bytes(round + key, 1_000));
        fixture.flush(PARTITION);
        database.db().wait_for_compact(&rocksdb::WaitForCompactOptions::default()).unwrap();
        compactor.automatic_pass();
    }
    assert!(fixture.table_files().contains(&cold[0]), "{:?}", fixture.usage());
}

#[test]
fn log_of_deleted_values_is_flushed_once_the_deletes_have_ended() {
    let mut fixture = Fixture::new(0, 0, 0);
    let mut compactor = fixture.compactor(u64::MAX);
    let database = Arc::clone(&fixture.store.database);
    let log_bytes = || crate::sampling::wal_bytes(&database);
    for round in 0..3 {
        fixture.write(16 * round..16 * (round + 1), |key| random_bytes(key, LARGE));
        fixture.delete(16 * round..16 * (round + 1));
        compactor.automatic_pass();
        assert!(log_bytes() > (round + 1) * MIB);
    }
    compactor.automatic_pass();
    wait_for("the log files are deleted", || log_bytes() < MIB / 10);
    assert!(fixture.usage().stored() < MIB / 10, "{:?}", fixture.usage());
}

/// Regression test: the log kept the space that the deletes had freed, and the node went on rejecting writes.
#[test]
fn full_disk_flushes_even_a_short_log_of_deleted_values() {
    for (free, is_flushed) in [(u64::MAX, false), (16 * MIB, true)] {
        let mut fixture = Fixture::new(0, 0, 0);
        let mut compactor = fixture.compactor(free);
        fixture.write(0..8, |key| random_bytes(key, LARGE));
        fixture.delete(0..8);
        (0..2).for_each(|_| compactor.automatic_pass());
        let log_bytes = || crate::sampling::wal_bytes(&fixture.store.database);
        if is_flushed {
            wait_for("the log files are deleted", || log_bytes() < MIB / 10);
        } else {
            assert!(log_bytes() > MIB / 2);
        }
    }
}

/// Regression test: a full disk lost more space to an almost empty log than the delete of a table had freed.
#[test]
fn log_takes_no_space_in_advance() {
    let mut fixture = Fixture::new(0, 0, 0);
    fixture.write(0..1, |key| random_bytes(key, LARGE));
    let files = std::fs::read_dir(fixture.store.database.db().path()).unwrap().map(Result::unwrap);
    let logs = files.filter(|file| file.path().extension().is_some_and(|extension| extension == "log"));
    let allocated: u64 = logs.map(|log| std::os::unix::fs::MetadataExt::blocks(&log.metadata().unwrap()) * 512).sum();
    assert!((1..MIB).contains(&allocated), "{allocated}");
}

#[test]
fn base_level_follows_the_number_of_partitions() {
    let fixture = Fixture::new(1, 3_000, 1_000);
    let mut compactor = fixture.compactor(u64::MAX);
    compactor.automatic_pass();
    assert_eq!(fixture.family().base_level() / MIB, 66);
    for partition in 4..12 {
        fixture.store.database.create_family(CfName::Partition(PartitionId::new(partition))).unwrap();
    }
    compactor.automatic_pass();
    assert_eq!(fixture.family().base_level() / MIB, 33, "17 flushes of 2 MiB");
}

/// Returns a partition with cold data, and a queue of which the jobs 0 to `purged` have been purged.
fn purged_queue(purged: u32) -> Fixture {
    let fixture = Fixture::new(1, 100, 1_000);
    let job = |number: u32| put(0, &item_key("jobs", 50, &number.to_be_bytes()), b"job");
    fixture.commit(&indexed_batch((0..purged + 3).map(job).collect()));
    fixture.compactor(u64::MAX).compact(&fixture.family(), Trigger::Manual).unwrap();
    fixture.commit(&indexed_batch((0..purged).map(|number| Mutation { value: None, ..job(number) }).collect()));
    fixture
}

/// Reads the first jobs of the queue with a range or a scan. Returns the deletions that the read has passed.
fn read_queue(fixture: &Fixture, read: &str) -> u64 {
    let database = &fixture.store.database;
    let from = item_key("jobs", 50, b"").as_bytes().clone();
    let until = item_key("jobs", 50, &[1]).as_bytes().clone();
    let range = KeyRange { from, until, limit: 1, ..super::range::full_range() };
    let scan = ScanRange::new("jobs".into(), None, 1);
    let deletions = DeletionCounter::start();
    let rows = match read {
        "forward" => read_range_page(database, &range).unwrap().len(),
        "reverse" => read_range_page(database, &KeyRange { reverse: true, limit: 9, ..range }).unwrap().len(),
        _ => read_scan_page(database, PartitionId::new(0), &scan, None).unwrap().items.len(),
    };
    assert!(rows > 0);
    deletions.count()
}

/// Regression test: the head of an emptied queue stayed slow, because its deletions took too little space.
#[test]
fn span_is_compacted_once_reads_have_passed_enough_deletions() {
    for read in ["forward", "reverse", "scan"] {
        let fixture = purged_queue(300);
        let mut compactor = fixture.compactor(u64::MAX);
        for _ in 0..=DELETIONS_MIN / 300 {
            assert_eq!(read_queue(&fixture, read), 300, "{read}");
            compactor.compact_next_span(Instant::now());
        }
        assert_eq!(read_queue(&fixture, read), 0, "{read}");
        fixture.assert_intact();
    }
}

/// A scan takes most unflushed rows from their copies, whose deletions RocksDB does not count.
#[test]
fn scan_of_a_purged_table_requests_a_compaction() {
    let fixture = Fixture::new(1, 2_000, 100);
    let purge = |key| Mutation { value: None, ..put(0, &item_key("t", key, b""), b"") };
    fixture.commit(&indexed_batch((0..2_000).map(purge).collect()));
    let database = &fixture.store.database;
    let scan = ScanRange::new("t".into(), None, 1);
    assert_eq!(read_scan_page(database, PartitionId::new(0), &scan, None).unwrap().items, []);
    fixture.compactor(u64::MAX).compact_next_span(Instant::now());
    wait_for("the purged rows are gone", || fixture.usage().tables < 10_000);
    let unflushed = fixture.family().written_rows.of_table(&scan.prefix()).unwrap();
    assert_eq!((unflushed.buckets.len(), unflushed.copies), (0, Some(Bytes::new())));
}

#[test]
fn span_that_a_pin_keeps_is_compacted_once_and_again_after_it() {
    let fixture = purged_queue(0);
    let job = |number: u32| put(0, &item_key("jobs", 50, &[&[0; 3][..], &number.to_be_bytes()].concat()), b"job");
    fixture.commit(&batch((0..2_000).map(job).collect()));
    let pin = crate::pin::Pin::new(&fixture.store.database);
    fixture.commit(&batch((0..2_000).map(|number| Mutation { value: None, ..job(number) }).collect()));
    let mut compactor = fixture.compactor(u64::MAX);
    let mut read_and_compact = || {
        let deletions = read_queue(&fixture, "forward");
        compactor.compact_next_span(Instant::now());
        (deletions, fixture.table_files())
    };
    let first = read_and_compact();
    assert_eq!((first.0, &read_and_compact()), (2_000, &first));
    drop(pin);
    read_and_compact();
    assert_eq!(read_and_compact().0, 0);
}

#[test]
fn span_is_not_compacted_without_room_or_budget() {
    let fixture = purged_queue(2_000);
    read_queue(&fixture, "forward");
    fixture.compactor(50_000).compact_next_span(Instant::now());
    let mut compactor = fixture.compactor(u64::MAX);
    compactor.span_debt = Duration::from_secs(13);
    // Few reads earn a hundredth of the time.
    for (seconds, deletions) in [(0, 2_000), (50, 2_000), (110, 2_000), (110, 0)] {
        assert_eq!(read_queue(&fixture, "forward"), deletions);
        compactor.compact_next_span(Instant::now() + Duration::from_secs(seconds));
    }
}

#[test]
fn values_that_a_pin_keeps_are_merged_once_and_reclaimed_after_it() {
    for (count, bytes) in [(16, LARGE), (1_000, 1_000)] {
        let mut fixture = Fixture::new(2, count, bytes);
        let before = fixture.usage().files();
        let pin = crate::pin::Pin::new(&fixture.store.database);
        fixture.delete(0..2 * count);
        let mut compactor = fixture.compactor(u64::MAX);
        let mut pass = || {
            compactor.automatic_pass();
            fixture.table_files()
        };
        assert_eq!(pass(), pass());
        let page = pin.read(PartitionId::new(0), &[item_key("t", 1, b"")]).unwrap();
        assert!(page.records == [random_bytes(1, bytes)]);
        // The next backup follows at once.
        let _next = crate::pin::Pin::new(&fixture.store.database);
        drop(pin);
        pass();
        assert_eq!(fixture.usage().replaced, 0);
        assert!(fixture.usage().files() < before / 10, "{:?}", fixture.usage());
    }
}

#[test]
fn manual_compaction_reports_the_space_of_unflushed_values() {
    let mut fixture = Fixture::new(0, 0, 0);
    fixture.write(0..8, |key| random_bytes(key, LARGE));
    fixture.delete(0..8);
    let control = Arc::<CompactionControl>::default();
    Compactor::new(Arc::clone(&fixture.store.database), Arc::clone(&control), || u64::MAX).manual_pass();
    let reclaimed = control.progress().unwrap().reclaimed_bytes;
    assert!((7..10).contains(&(reclaimed / LARGE as u64)), "{reclaimed}");
}

#[test]
fn threshold_is_lower_when_idle_and_lowest_on_a_full_disk() {
    let mut fixture = Fixture::new(2, 32, LARGE);
    assert!(!Trigger::DiskFull.is_due(&fixture.usage()), "inserts leave nothing to free");
    let stored_values = |fixture: &Fixture| fixture.usage().blobs / LARGE as u64;
    let mut compactor = fixture.compactor(u64::MAX);
    fixture.delete((0..64).step_by(4));
    compactor.automatic_pass();
    assert_eq!(stored_values(&fixture), 64);
    compactor.automatic_pass();
    assert_eq!(stored_values(&fixture), 48);
    fixture.delete((1..64).step_by(16));
    (0..2).for_each(|_| compactor.automatic_pass());
    assert_eq!(stored_values(&fixture), 48);
    fixture.compactor(16 * MIB).automatic_pass();
    assert_eq!(stored_values(&fixture), 44);
    fixture.assert_intact();
}

#[test]
fn wrong_estimate_costs_one_merge_and_copies_no_blob() {
    let mut fixture = Fixture::new(2, 16, LARGE);
    let intact = fixture.blob_numbers()[1];
    fixture.delete(1..16);
    fixture.compactor(u64::MAX).automatic_pass();
    let files = fixture.blob_numbers();
    assert_eq!((files.len(), files[0]), (2, intact), "only the file with garbage is collected");

    fixture.exaggerate_replaced();
    assert!(Trigger::Busy.is_due(&fixture.usage()));
    fixture.compactor(u64::MAX).automatic_pass();
    assert!(!Trigger::DiskFull.is_due(&fixture.usage()));
    assert_eq!(fixture.blob_numbers(), files);
}

#[test]
fn estimate_accounts_for_the_compression_of_table_files() {
    let mut fixture = Fixture::new(0, 0, 0);
    fixture.write(0..2_000, |key| random_bytes(key, 100).repeat(10));
    fixture.flush(PARTITION);
    fixture.delete(0..200);
    let usage = fixture.usage();
    assert!((usage.stored() / 15..usage.stored() / 8).contains(&usage.obsolete()), "{usage:?}");
}

#[test]
fn blob_files_are_collected_in_steps_that_fit_the_free_space() {
    let mut fixture = Fixture::new(6, 16, LARGE);
    fixture.delete((0..96).step_by(2));
    let files = fixture.blob_numbers();
    let result = fixture.compactor(MIB / 2).compact(&fixture.family(), Trigger::DiskFull);
    assert!(matches!(result, Err(CompactError::NoSpace { .. })), "{result:?}");
    assert_eq!(fixture.blob_numbers(), files);

    fixture.compactor(5 * MIB / 2).automatic_pass();
    let usage = fixture.usage();
    assert_eq!((usage.blob_file_count, usage.obsolete()), (3, 0), "each step combines two half-empty files");
    fixture.assert_intact();
}

#[test]
fn one_surviving_value_per_blob_file_does_not_pin_the_files() {
    let mut fixture = Fixture::new(4, 16, LARGE);
    fixture.delete((0..64).filter(|key| key % 16 != 0));
    fixture.compactor(u64::MAX).automatic_pass();
    assert_eq!(fixture.usage().blobs / LARGE as u64, 4);
    fixture.assert_intact();
}

#[test]
fn merge_starts_only_if_the_live_rows_fit() {
    let mut fixture = Fixture::new(2, 1_000, 1_000);
    fixture.exaggerate_replaced();
    let compactor = fixture.compactor(3 * MIB / 2);
    let result = compactor.compact(&fixture.family(), Trigger::DiskFull);
    assert!(matches!(result, Err(CompactError::NoSpace { .. })), "{result:?}");
    fixture.delete(0..2_000);
    assert_eq!(compactor.compact(&fixture.family(), Trigger::DiskFull), Ok(()));
}

#[test]
fn full_disk_merges_for_a_small_share_of_the_blobs() {
    let usage = SpaceUsage { tables: MIB, blobs: 10_000 * MIB, replaced: 10 * MIB, ..SpaceUsage::default() };
    assert!(Trigger::DiskFull.is_due(&usage) && !Trigger::Prompt.is_due(&usage));
}

#[test]
fn step_over_tiny_blob_files_cannot_spill_into_large_ones() {
    let file = |number| BlobUsage { number, bytes: if number < 300 { 1 } else { 32 * MIB }, garbage: 0 };
    assert_eq!(next_step(&(0..400).map(file).collect::<Vec<_>>(), 299, MIB), (201, 201));
}

#[test]
fn tiny_blob_files_are_combined() {
    let fixture = Fixture::new(TINY_BLOB_FILES_MAX + 8, 1, 5_000);
    fixture.compactor(u64::MAX).automatic_pass();
    assert_eq!(fixture.usage().blob_file_count, 1);
    fixture.assert_intact();
}

#[test]
fn full_disk_shrinks_the_hints_and_the_write_ahead_log() {
    let mut fixture = Fixture::new(0, 0, 0);
    let key = Bytes::from_static(&[quorate_protocol::replica::KeyKind::Hint as u8, 1]);
    let hint = |value| batch(vec![Mutation { partition: PartitionId::new(0), key: key.clone(), value }]);
    fixture.commit(&hint(Some(random_bytes(0, 1 << 20).into())));
    fixture.flush(CfName::Hints);
    fixture.commit(&Batch { replaced_hint_bytes: 1 << 20, ..hint(None) });
    fixture.write(0..40, |key| random_bytes(key, LARGE));
    fixture.compactor(16 * MIB).automatic_pass();
    let database = &fixture.store.database;
    assert!(SpaceUsage::measure(database, &database.family(CfName::Hints).unwrap()).files() < MIB / 10);
    wait_for("the log files are deleted", || crate::sampling::wal_bytes(database) < MIB / 10);
}

#[test]
fn failed_compaction_is_reported_and_not_repeated_at_once() {
    let mut fixture = Fixture::new(1, 1_000, 1_000);
    fixture.delete(0..1_000);
    let db = fixture.store.database.db();
    let table = db.live_files().unwrap().into_iter().max_by_key(|file| file.size).unwrap();
    let path = db.path().join(table.name.trim_start_matches('/'));
    std::fs::File::options().write(true).open(path).unwrap().write_all_at(b"corrupt", MIB / 2).unwrap();
    let mut compactor = fixture.compactor(u64::MAX);
    (0..3).for_each(|_| compactor.automatic_pass());
    assert_eq!(db.property_int_value(rocksdb::properties::BACKGROUND_ERRORS).unwrap(), Some(1));
    assert!(fixture.usage().obsolete() > MIB / 2);

    wait_for("the corruption is located", || fixture.store.corrupt_family_count() == 1);
    let control = fixture.store.compaction();
    control.start();
    wait_for("the compaction ends", || control.progress().unwrap().finished);
    let progress = control.progress().unwrap();
    assert_eq!((progress.done, progress.failed), (progress.total, 1));
    assert_eq!(progress.first_error, Some(format!("p0000: {}", CompactError::Corrupt)));
}

#[test]
fn shutdown_aborts_a_compaction_that_cannot_finish() {
    let mut fixture = Fixture::new(1, 16, LARGE);
    fixture.delete(0..16);
    // The compaction waits for a flush, which fails.
    let blocked = block_sst_files(fixture.dir.path());
    fixture.store.compaction().start();
    let errors = || fixture.store.database.db().property_int_value(rocksdb::properties::BACKGROUND_ERRORS).unwrap();
    wait_for("the flush fails", || errors() > Some(0));
    drop(fixture.store);
    for path in blocked {
        std::fs::remove_dir(path).unwrap();
    }
    fixture.store = open(fixture.dir.path(), Durability::Os);
    assert_eq!(fixture.usage().replaced / LARGE as u64, 16, "the next process must repeat the compaction");
}
