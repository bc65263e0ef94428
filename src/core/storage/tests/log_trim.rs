//! Tests of batched recent-writes log trimming with a real [`RecentWrites`], checking the rows that a restart would
//! load.

use std::ops::RangeInclusive;

use quorate_protocol::replica::{RecentWrites, Storage, log_entry_sequence};
use quorate_protocol::types::WallTime;

use super::*;
use crate::cf_writer::LOG_TRIM_INTERVAL_BYTES;
use crate::column_family::CfName;
use crate::flusher;

const ZERO: PartitionId = PartitionId::new(0);
/// The size limit of the recent-writes log in these tests.
const LOG_BYTES: usize = 20_000;

/// Writes per turn, so that a log entry has a little more than a thousand bytes.
const TURN_WRITES: u64 = 22;

fn key(write: u64) -> ItemKey {
    item_key("t", write, b"")
}

/// Simulates one process with a turn per write. Returns the peak size in bytes of the trimmed entries left on disk.
fn run_process(temp_dir: &Path, writes: RangeInclusive<u64>) -> usize {
    let store = open(temp_dir, Durability::Os);
    let shard_handle = store.shard_handle(callbacks().0);
    let mut storage = shard_handle.storage();
    let mut log = RecentWrites::load(&storage.load(ZERO).unwrap().log, LOG_BYTES).unwrap();
    let mut max_bytes = 0;
    for write in writes {
        let record = record_of(&key(write), write, 10);
        let item = Siblings::decode(&record).unwrap();
        (0..TURN_WRITES).for_each(|n| log.record(&key(write + (n << 32)), &item.versions()[0]));
        let mut turn = batch(vec![put(0, &key(write), &record)]);
        log.flush_into(ZERO, WallTime::default(), &mut turn);
        storage.commit(&turn).unwrap();
        // Flush occasionally, so that range tombstones cover rows in both memtables and table files.
        if write % 70 == 0 {
            flusher::flush(&store.database, &store.database.family(CfName::Partition(ZERO)).unwrap(), true);
        }

        let image = storage.load(ZERO).unwrap();
        let found: Vec<u64> = image.log.iter().map(|(sequence, _)| *sequence).collect();
        assert_eq!(found, (found[0]..=write).collect::<Vec<_>>());
        let is_logged = |write: u64| log.uses_of(WriteId::new(write.into()), &key(write)).next().is_some();
        assert!(is_logged(write) && !is_logged(found[0] - 1), "an untrimmed entry was deleted");
        assert_eq!(RecentWrites::load(&image.log, LOG_BYTES).unwrap().last(), log.last());
        let trimmed = image.log.iter().filter(|(sequence, _)| *sequence <= log.last_trimmed());
        max_bytes = max_bytes.max(trimmed.map(|(_, entry)| entry.len()).sum());
    }
    max_bytes
}

#[test]
fn disk_keeps_the_full_log_and_bounded_trimmed_entries() {
    let temp_dir = tempfile::tempdir().unwrap();
    let max_bytes = run_process(temp_dir.path(), 1..=500);
    assert!((LOG_TRIM_INTERVAL_BYTES * 9 / 10..=LOG_TRIM_INTERVAL_BYTES).contains(&max_bytes), "{max_bytes} bytes");

    let store = open(temp_dir.path(), Durability::Os);
    let handle = store.database.cf_handle(CfName::Partition(ZERO)).unwrap();
    store.database.db().compact_range_cf(&handle, None::<&[u8]>, None::<&[u8]>);
    assert!((1..=500).all(|write| store.database.db().get_cf(&handle, key(write).as_bytes()).unwrap().is_some()));
}

/// Each process trims its predecessor's leftovers, oldest first. A range tombstone at the first trim alone would delete
/// only one row.
#[test]
fn short_lived_processes_do_not_accumulate_trimmed_entries() {
    let temp_dir = tempfile::tempdir().unwrap();
    for first in (1..200).step_by(20) {
        let max_bytes = run_process(temp_dir.path(), first..=first + 19);
        assert!(max_bytes < LOG_BYTES, "{max_bytes} bytes from write {first} on");
    }
}

#[test]
fn only_keys_of_the_log_have_a_sequence() {
    assert_eq!(log_entry_sequence(&log_entry_key(u64::MAX)), Some(u64::MAX));
    let others = [&b""[..], b"\x03", b"\x031234567", b"\x03123456789", b"\x0112345678"];
    assert_eq!(others.map(log_entry_sequence), [None; 5]);
}
