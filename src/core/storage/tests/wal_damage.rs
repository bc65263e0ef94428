//! Recovery from a write-ahead log that was corrupted while the node was down.

use super::*;
use crate::sync_watermark::WATERMARK_FILE;

fn commit(store: &Store, partition: u16, value: &str) {
    let mutation = put(partition, &item_key("t", 0, value.as_bytes()), value.as_bytes());
    commit_batch(store, &batch(vec![mutation]));
}

/// Returns a booted store with two fsynced commits and an unsynced one.
fn written_store(path: &Path) -> Store {
    let mut store = open(path, Durability::Os);
    boot_store(&mut store);
    for value in ["first synced", "last synced"] {
        commit(&store, 0, value);
        store.database.sync().unwrap();
    }
    commit(&store, 0, "torn tail");
    store
}

/// Returns the log file that contains `value`, its bytes and the offset of the value.
fn find_in_log(path: &Path, value: &str) -> (PathBuf, Vec<u8>, usize) {
    let files = fs::read_dir(path.join("rocksdb")).unwrap().map(|entry| entry.unwrap().path());
    let search = |file: PathBuf| {
        let bytes = fs::read(&file).unwrap();
        let offset = bytes.windows(value.len()).position(|window| window == value.as_bytes())?;
        Some((file, bytes, offset))
    };
    files.filter(|file| file.extension().is_some_and(|extension| extension == "log")).find_map(search).unwrap()
}

fn invert_byte(path: &Path, value: &str) {
    let (file, mut bytes, offset) = find_in_log(path, value);
    bytes[offset] ^= u8::MAX;
    fs::write(file, bytes).unwrap();
}

fn truncate(path: &Path, value: &str) {
    let (file, bytes, offset) = find_in_log(path, value);
    fs::write(file, &bytes[..offset]).unwrap();
}

fn delete_log(path: &Path, value: &str) {
    fs::remove_file(find_in_log(path, value).0).unwrap();
}

/// Returns whether the next boot treats the directory as a restored copy.
fn boots_as_restored(path: &Path) -> bool {
    boot_store(&mut open(path, Durability::Os)).moved
}

#[test]
fn loss_of_fsynced_writes_is_reported_until_a_boot_finishes() {
    for corrupt in [invert_byte, truncate, delete_log] {
        for value in ["first synced", "last synced"] {
            let dir = tempfile::tempdir().unwrap();
            // This moves the node's identity out of the log.
            boot_store(&mut open(dir.path(), Durability::Os));
            drop(written_store(dir.path()));
            corrupt(dir.path(), value);
            // A process that crashes before it has recorded the loss must leave the evidence.
            drop(open(dir.path(), Durability::Os));
            assert!(boots_as_restored(dir.path()), "{value}");
            assert!(!boots_as_restored(dir.path()), "{value}");
        }
    }
}

/// A torn record has many wrong bits, so one that seems to correct it may be a coincidence.
#[test]
fn flipped_bits_are_corrected_only_in_fsynced_records() {
    let dir = tempfile::tempdir().unwrap();
    drop(written_store(dir.path()));
    let values = ["first synced", "last synced", "torn tail"];
    for value in values {
        let (file, _, offset) = find_in_log(dir.path(), value);
        corruption::flip_bit(&file, offset as u64);
    }
    let mut store = open(dir.path(), Durability::Os);
    let keys = values.map(|value| item_key("t", 0, value.as_bytes()));
    let found = keys.map(|key| crate::read_pool::lookup(&store.database, PartitionId::new(0), &key).unwrap());
    assert_eq!(found, [Some(values[0].into()), Some(values[1].into()), None]);
    assert!(!boot_store(&mut store).moved);
}

#[test]
fn corruption_of_the_unsynced_tail_is_not_reported() {
    for corrupt in [invert_byte, truncate] {
        let dir = tempfile::tempdir().unwrap();
        drop(written_store(dir.path()));
        corrupt(dir.path(), "torn tail");
        assert!(!boots_as_restored(dir.path()));
    }
}

#[test]
fn missing_or_corrupt_watermark_is_reported() {
    for content in [&[][..], &[0; 16]] {
        let dir = tempfile::tempdir().unwrap();
        drop(written_store(dir.path()));
        fs::write(dir.path().join("rocksdb").join(WATERMARK_FILE), content).unwrap();
        assert!(boots_as_restored(dir.path()));
    }
}

#[test]
fn crash_after_dropping_the_last_written_partition_is_not_reported() {
    let dir = tempfile::tempdir().unwrap();
    let store = written_store(dir.path());
    store.database.drop_family(CfName::Partition(PartitionId::new(0))).unwrap();
    drop(store);
    assert!(!boots_as_restored(dir.path()));
}

/// A later flush of another partition keeps the sequence number high, so the watermark alone would miss this.
#[test]
fn corruption_before_a_flush_of_another_partition_fails_every_open() {
    for corrupt in [invert_byte, truncate, delete_log] {
        let dir = tempfile::tempdir().unwrap();
        let store = written_store(dir.path());
        commit(&store, 1, "flushed");
        let family = store.database.family(CfName::Partition(PartitionId::new(1))).unwrap();
        crate::flusher::flush(&store.database, &family, true);
        drop(store);
        corrupt(dir.path(), "first synced");
        for _ in 0..2 {
            let error = Store::open(options(dir.path(), Durability::Os)).unwrap_err();
            assert!(matches!(error, OpenError::Corrupt { .. }), "{error}");
        }
    }
}

/// Regression test: the table file failed the strict replay. The next replay skipped the corrupt record and applied
/// later ones, which also hid the loss from the watermark.
#[test]
fn replay_stops_at_a_corrupt_record_even_if_a_table_file_cannot_be_opened() {
    let dir = tempfile::tempdir().unwrap();
    boot_store(&mut open(dir.path(), Durability::Os));
    let store = written_store(dir.path());
    // RocksDB resumes at the next block of 32 KiB.
    let padding = put(0, &item_key("t", 1, b""), &vec![0; 40_000]);
    commit_batch(&store, &batch(vec![padding]));
    commit(&store, 0, "later");
    store.database.sync().unwrap();
    let table = corruption::newest_table(&store, "p0001");
    drop(store);
    corruption::flip_bit(&table, fs::metadata(&table).unwrap().len() - 1);
    invert_byte(dir.path(), "first synced");

    let mut store = open(dir.path(), Durability::Os);
    assert_eq!(crate::read_pool::lookup(&store.database, PartitionId::new(0), &item_key("t", 0, b"later")), Ok(None));
    assert!(boot_store(&mut store).moved);
}
