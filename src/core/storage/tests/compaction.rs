//! Tests of the compactor: the space that it frees, and the work that it avoids.

use std::collections::BTreeMap;
use std::os::unix::fs::FileExt as _;

use super::*;
use crate::CompactionControl;
use crate::column_family::{CfName, ColumnFamily};
use crate::compactor::{CompactError, Compactor, TINY_BLOB_FILES_MAX, Trigger, next_step};
use crate::space::{BlobUsage, SpaceUsage, blob_usage};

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
            batch.mutations.push(put(0, &item_key("t", key, b""), &value(key)));
            batch.replaced.extend(self.values.insert(key, value(key)).map(|old| (PartitionId::new(0), old.len())));
        }
        self.commit(&Batch { replaced: batch.replaced, ..indexed_batch(batch.mutations) });
    }

    fn commit(&self, batch: &Batch) {
        self.store.shard_handle(callbacks().0).storage().commit(batch).unwrap();
    }

    fn delete(&mut self, keys: impl Iterator<Item = u64>) {
        self.write(keys, |_| b"tombstone".to_vec());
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
fn values_that_a_pin_keeps_are_merged_once_and_reclaimed_after_it() {
    for (count, bytes) in [(16, LARGE), (1_000, 1_000)] {
        let mut fixture = Fixture::new(2, count, bytes);
        let before = fixture.usage().files();
        let pin = crate::pin::Pin::new(&fixture.store.database);
        fixture.delete(0..2 * count);
        let mut compactor = fixture.compactor(u64::MAX);
        let mut pass = || {
            compactor.automatic_pass();
            fixture.store.database.db().live_files().unwrap().into_iter().map(|file| file.name).collect::<Vec<_>>()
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

    let replaced = vec![(PartitionId::new(0), usize::MAX)];
    fixture.commit(&Batch { replaced, ..batch(vec![put(0, &item_key("u", 0, b""), b"")]) });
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
    let replaced = vec![(PartitionId::new(0), usize::MAX)];
    fixture.commit(&Batch { replaced, ..batch(vec![put(0, &item_key("u", 0, b""), b"")]) });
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
    assert_eq!(fixture.usage().replaced, MIB, "the next process must repeat the compaction");
}
