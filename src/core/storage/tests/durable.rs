//! Tests of group commit, disk failures and background flushes.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use rocksdb::properties::{BACKGROUND_ERRORS, NUM_IMMUTABLE_MEM_TABLE, NUM_RUNNING_FLUSHES};

use super::*;
use crate::flush_retry::FlushRetrier;
use crate::flusher::FLUSH_AGE_TICKS;
use crate::tuning::{LEVEL_0_SLOWDOWN_FILES, MEMTABLES_MAX};
use crate::{CloseError, CommitError, MetaError};

fn single_put(n: u64) -> Batch {
    batch(vec![put(0, &item_key("t", n, b""), b"v")])
}

#[test]
fn fsync_covers_exactly_the_commits_before_it_started() {
    let temp_dir = tempfile::tempdir().unwrap();
    let (entered_tx, entered) = mpsc::channel();
    let (release, released) = mpsc::channel::<()>();
    let released = Mutex::new(released);
    let armed = Arc::new(AtomicBool::new(false));
    let slow = Arc::clone(&armed);
    let sync = move |db: &rocksdb::DB| {
        if slow.load(Ordering::SeqCst) {
            entered_tx.send(()).unwrap();
            released.lock().unwrap().recv().unwrap();
        }
        crate::database::sync_wal(db)
    };
    let store = Store::open_with(options(temp_dir.path(), Durability::Sync), Arc::new(sync)).unwrap();
    let store = store.create_partitions(&[PartitionId::new(0)]).unwrap();
    let (shard_handle, events) = shard_with_events(&store);
    let mut storage = shard_handle.storage();
    armed.store(true, Ordering::SeqCst);

    let first = storage.commit(&single_put(1)).unwrap();
    storage.request_sync(first);
    entered.recv_timeout(DEADLINE).unwrap();
    // Two commits arrive during the fsync, and share the next one.
    let second = storage.commit(&single_put(2)).unwrap();
    storage.request_sync(second);
    let third = storage.commit(&single_put(3)).unwrap();
    storage.request_sync(third);
    assert!(first < second && second < third);
    release.send(()).unwrap();
    assert_eq!(next_event(&events), Event::Durable(first));
    entered.recv_timeout(DEADLINE).unwrap();
    release.send(()).unwrap();
    assert_eq!(next_event(&events), Event::Durable(third));
    // A request for a durable commit causes no fsync.
    storage.request_sync(second);
    armed.store(false, Ordering::SeqCst);
    let fourth = storage.commit(&single_put(4)).unwrap();
    storage.request_sync(fourth);
    assert_eq!(next_event(&events), Event::Durable(fourth));
}

/// RocksDB keeps trying to write a memtable, which would block the node's shutdown forever.
#[test]
fn close_returns_when_table_files_cannot_be_written() {
    let (temp_dir, store) = temp_store();
    let value = vec![7; 1 << 20];
    let writes = (0..8).flat_map(|n| (0..4).map(move |partition| (partition, n)));
    commit_batch(&store, &batch(writes.map(|(at, n)| put(at, &item_key("t", n, b""), &value)).collect()));
    let tables = || {
        std::fs::read_dir(temp_dir.path().join("rocksdb"))
            .unwrap()
            .flatten()
            .filter(|file| is_sst_file(&file.path()))
            .count()
    };
    let before = tables();
    let closing = std::thread::spawn(|| store.close());
    // The first memtable is being flushed, and the others are queued.
    wait_for("a table file", || tables() > before);
    // RocksDB may create the next file while the directory is being emptied.
    wait_for("the directory is removed", || std::fs::remove_dir_all(temp_dir.path()).is_ok());
    closing.join().unwrap().unwrap();
}

fn is_sst_file(file: &Path) -> bool {
    file.extension().is_some_and(|ending| ending == "sst")
}

#[test]
fn every_shard_receives_increasing_durable_sequences() {
    let temp_dir = tempfile::tempdir().unwrap();
    let store = open(temp_dir.path(), Durability::Sync);
    let run = |partition: u16| {
        let (shard_handle, events) = shard_with_events(&store);
        std::thread::spawn(move || {
            let mut storage = shard_handle.storage();
            let (mut last, mut durable) = (0, 0);
            for n in 0..200 {
                let key = item_key("t", n, b"");
                let sequence = storage.commit(&batch(vec![put(partition, &key, b"v")])).unwrap();
                assert!(sequence > last);
                last = sequence;
                storage.request_sync(sequence);
            }
            while durable < last {
                let Event::Durable(sequence) = next_event(&events) else { unreachable!("expected a Durable event") };
                assert!(sequence > durable);
                durable = sequence;
            }
        })
    };
    let shards = [0, 1, 2].map(run);
    for shard in shards {
        shard.join().unwrap();
    }
    store.close().unwrap();
}

#[test]
fn interval_syncs_periodically_and_os_only_on_request() {
    for durability in [Durability::Interval, Durability::Os] {
        let temp_dir = tempfile::tempdir().unwrap();
        let syncs = Arc::new(AtomicU32::new(0));
        let count = Arc::clone(&syncs);
        let sync = move |_: &rocksdb::DB| {
            count.fetch_add(1, Ordering::SeqCst);
            Ok(())
        };
        let store = Store::open_with(options(temp_dir.path(), durability), Arc::new(sync)).unwrap();
        let store = store.create_partitions(&[PartitionId::new(0)]).unwrap();
        let (shard_handle, events) = shard_with_events(&store);
        let before = syncs.load(Ordering::SeqCst);
        let sequence = shard_handle.storage().commit(&single_put(1)).unwrap();
        if durability == Durability::Interval {
            // An fsync for the records written at open may come first.
            while next_event(&events) != Event::Durable(sequence) {}
        } else {
            assert!(events.recv_timeout(Duration::from_millis(100)).is_err());
            assert_eq!(syncs.load(Ordering::SeqCst), before);
            shard_handle.storage().request_sync(sequence);
            assert_eq!(next_event(&events), Event::Durable(sequence));
        }
    }
}

/// After a failed fsync, the kernel has dropped the dirty pages and a second fsync succeeds without them. A retry would
/// therefore acknowledge lost writes.
#[test]
fn fsync_error_is_final() {
    let temp_dir = tempfile::tempdir().unwrap();
    let broken = Arc::new(AtomicBool::new(false));
    let calls = Arc::new(AtomicU32::new(0));
    let (disk, count) = (Arc::clone(&broken), Arc::clone(&calls));
    let sync = move |db: &rocksdb::DB| {
        count.fetch_add(1, Ordering::SeqCst);
        if disk.load(Ordering::SeqCst) {
            return Err("input/output error".to_owned());
        }
        crate::database::sync_wal(db)
    };
    let store = Store::open_with(options(temp_dir.path(), Durability::Sync), Arc::new(sync)).unwrap();
    let mut store = store.create_partitions(&[PartitionId::new(0)]).unwrap();
    boot_store(&mut store);
    let (shard_handle, events) = shard_with_events(&store);
    let (other, other_events) = shard_with_events(&store);
    let mut storage = shard_handle.storage();
    let first = storage.commit(&single_put(1)).unwrap();
    storage.request_sync(first);
    assert_eq!(next_event(&events), Event::Durable(first));
    assert_eq!(next_event(&other_events), Event::Durable(first));

    broken.store(true, Ordering::SeqCst);
    let second = storage.commit(&single_put(2)).unwrap();
    storage.request_sync(second);
    assert_eq!(next_event(&events), Event::Failed("input/output error".to_owned()));
    assert_eq!(next_event(&other_events), Event::Failed("input/output error".to_owned()));

    // Even if the disk recovers, there must be no further commit, fsync or durability notification.
    broken.store(false, Ordering::SeqCst);
    let calls_before = calls.load(Ordering::SeqCst);
    let failed = Err(CommitError::Failed { message: "input/output error".to_owned() });
    assert_eq!(storage.commit(&single_put(3)), failed);
    assert_eq!(other.storage().commit(&single_put(3)), failed);
    storage.request_sync(second);
    assert!(matches!(store.meta().put_record("roster", b"x"), Err(MetaError::Failed { .. })));
    assert!(events.recv_timeout(Duration::from_millis(50)).is_err());
    drop(storage);
    drop((shard_handle, other));
    assert!(matches!(store.close(), Err(CloseError::Meta { .. })));
    assert_eq!(calls.load(Ordering::SeqCst), calls_before);
    // Only the next boot reports the failed fsync.
    let next = boot_store(&mut open(temp_dir.path(), Durability::Sync));
    assert!(!next.clean && next.unsynced);
    assert!(!boot_store(&mut open(temp_dir.path(), Durability::Sync)).unsynced);
}

#[test]
fn failed_commit_is_final_for_every_shard() {
    let (_temp_dir, store) = temp_store();
    let (shard_handle, events) = shard_with_events(&store);
    let (other, other_events) = shard_with_events(&store);
    let (mut storage, mut other) = (shard_handle.storage(), other.storage());
    storage.commit(&single_put(0)).unwrap();
    // Simulate a disk failure: RocksDB rejects writes to a dropped column family.
    store.database.db().drop_cf("p0000").unwrap();
    let Err(CommitError::Failed { message }) = storage.commit(&single_put(1)) else {
        unreachable!("a commit to a dropped column family must fail")
    };
    assert_eq!(next_event(&events), Event::Failed(message.clone()));
    assert_eq!(next_event(&other_events), Event::Failed(message.clone()));
    let healthy = batch(vec![put(1, &item_key("t", 1, b""), b"v")]);
    assert_eq!(other.commit(&healthy), Err(CommitError::Failed { message }));
}

/// RocksDB keeps appending after a partially written record, but recovery stops there. A concurrent commit of another
/// shard would be acknowledged and then lost.
#[test]
fn commit_waits_for_a_concurrent_commit_and_shares_its_failure() {
    let (_temp_dir, store) = temp_store();
    let (entered_tx, entered) = mpsc::channel();
    let (fail, failing) = mpsc::channel::<()>();
    let database = Arc::clone(&store.database);
    let torn = move || {
        entered_tx.send(()).unwrap();
        failing.recv().unwrap();
        Err("no space left".to_owned())
    };
    let first = std::thread::spawn(move || database.commit(torn));
    entered.recv_timeout(DEADLINE).unwrap();
    let shard_handle = store.shard_handle(callbacks().0);
    let (answer_tx, answer) = mpsc::channel();
    let second = std::thread::spawn(move || answer_tx.send(shard_handle.storage().commit(&single_put(1))).unwrap());
    assert!(answer.recv_timeout(Duration::from_millis(50)).is_err(), "the second commit must wait for the first");
    fail.send(()).unwrap();
    let failed = CommitError::Failed { message: "no space left".to_owned() };
    assert_eq!(answer.recv_timeout(DEADLINE).unwrap(), Err(failed));
    assert!(first.join().unwrap().is_err());
    second.join().unwrap();
}

/// Simulates a power loss that truncates the write-ahead log in the middle of a record.
#[test]
fn torn_log_loses_only_its_tail() {
    let (temp_dir, store) = temp_store();
    let shard_handle = store.shard_handle(callbacks().0);
    let mut storage = shard_handle.storage();
    for n in 0..20 {
        // Each commit writes to two partitions, to check atomicity.
        let key = item_key("t", n, b"");
        storage.commit(&batch(vec![put(0, &key, b"v"), put(1, &key, b"v")])).unwrap();
    }
    drop(storage);
    drop(shard_handle);
    drop(store);
    let entries = std::fs::read_dir(temp_dir.path().join("rocksdb")).unwrap().map(|entry| entry.unwrap().path());
    let log = entries.filter(|path| path.extension().is_some_and(|end| end == "log")).max().unwrap();
    let file = std::fs::OpenOptions::new().write(true).open(log).unwrap();
    file.set_len(file.metadata().unwrap().len() - 10).unwrap();

    let store = open(temp_dir.path(), Durability::Os);
    let found = |partition: u16| {
        let handle = store.database.cf_handle(CfName::Partition(PartitionId::new(partition))).unwrap();
        let there = |n: &u64| store.database.db().get_cf(&handle, item_key("t", *n, b"").as_bytes()).unwrap().is_some();
        (0..20).filter(there).collect::<Vec<_>>()
    };
    assert_eq!(found(0), (0..19).collect::<Vec<_>>());
    assert_eq!(found(1), found(0));
}

/// Every flush of a busy partition starts a new log file. An idle partition with an unflushed write would pin them all
/// and fill the disk.
#[test]
fn few_writes_are_flushed_only_after_an_hour() {
    let (_temp_dir, store) = temp_store();
    let shard_handle = store.shard_handle(callbacks().0);
    shard_handle.storage().commit(&single_put(1)).unwrap();
    let database = &store.database;
    let unflushed = || {
        let handle = database.cf_handle(CfName::Partition(PartitionId::new(0))).unwrap();
        database.db().property_int_value_cf(&handle, "rocksdb.num-entries-active-mem-table").unwrap()
    };
    for ticks in [FLUSH_AGE_TICKS / 10 * 9, FLUSH_AGE_TICKS / 10] {
        assert!(unflushed() > Some(0));
        for _ in 0..ticks {
            database.advance_tick();
        }
        // The column families take turns, and round 0 is one.
        for _ in database.families() {
            crate::flusher::flush_round(database, 0, &mut 0);
        }
    }
    wait_for("a flush", || unflushed() == Some(0));
    let family = database.family(CfName::Partition(PartitionId::new(0))).unwrap();
    assert_eq!(family.unflushed_since(), None);
}

/// Regression test: neither RocksDB nor the flusher retried a failed flush until the partition's next write, so it
/// pinned the log.
#[test]
fn failed_flush_is_retried() {
    let (temp_dir, store) = temp_store();
    let shard_handle = store.shard_handle(callbacks().0);
    shard_handle.storage().commit(&single_put(1)).unwrap();
    let (database, name) = (&store.database, CfName::Partition(PartitionId::new(0)));
    let blockers = block_sst_files(temp_dir.path());
    crate::flusher::flush(database, &database.family(name).unwrap(), false);
    wait_for("the failure", || database.db().property_int_value(BACKGROUND_ERRORS).unwrap() > Some(0));
    for table in blockers {
        std::fs::remove_dir(table).unwrap();
    }
    let waiting = || database.int_property(name, NUM_IMMUTABLE_MEM_TABLE);
    assert_eq!(waiting(), 1);
    wait_for("a second attempt", || waiting() == 0);
}

/// Regression test: after two failed flushes, a partition was not flushed again, and log files piled up until a
/// restart. After three, writes also stayed stalled.
#[test]
fn flush_is_retried_however_many_have_failed() {
    let (temp_dir, store) = temp_store();
    let shard_handle = store.shard_handle(callbacks().0);
    let database = &store.database;
    let name = CfName::Partition(PartitionId::new(0));
    let waiting = || database.int_property(name, NUM_IMMUTABLE_MEM_TABLE);
    let is_stalled = || {
        crate::sampling::sample_write_stall(database);
        database.stats.io.write_limit() == Some(0)
    };
    let mut retrier = FlushRetrier::default();
    let blockers = block_sst_files(temp_dir.path());
    shard_handle.storage().commit(&single_put(0)).unwrap();
    crate::flusher::flush(database, &database.family(name).unwrap(), false);
    // RocksDB would block these commits if the retries left no room for an active memtable.
    for count in 1..=u64::from(MEMTABLES_MAX) {
        shard_handle.storage().commit(&single_put(count)).unwrap();
        wait_for("a further attempt", || {
            retrier.run_round(database);
            waiting() > count
        });
    }
    shard_handle.storage().commit(&single_put(0)).unwrap();
    wait_for("the last attempt", || database.db().property_int_value(NUM_RUNNING_FLUSHES).unwrap() == Some(0));
    assert!(is_stalled(), "writes between the attempts would fill the memory");

    for table in blockers {
        std::fs::remove_dir(table).unwrap();
    }
    wait_for("the end of the stall", || {
        retrier.run_round(database);
        waiting() == 0 && !is_stalled()
    });
}

/// Regression test: while flushes failed and compactions were behind, a scan could block, and the node could not stop.
#[test]
fn compaction_backlog_blocks_neither_a_flush_request_nor_the_shutdown() {
    let (temp_dir, store) = temp_store();
    let shard_handle = store.shard_handle(callbacks().0);
    let database = Arc::clone(&store.database);
    let name = CfName::Partition(PartitionId::new(0));
    let family = database.family(name).unwrap();
    let no_compaction = [("level0_file_num_compaction_trigger", "100")];
    database.db().set_options_cf(&database.cf_handle(name).unwrap(), &no_compaction).unwrap();
    for n in 1..LEVEL_0_SLOWDOWN_FILES {
        shard_handle.storage().commit(&single_put(n.into())).unwrap();
        crate::flusher::flush(&database, &family, true);
    }
    block_sst_files(temp_dir.path());
    shard_handle.storage().commit(&single_put(0)).unwrap();
    crate::flusher::request_flush(&database, &family, false);
    wait_for("a retry", || database.stats.io.is_retrying_flushes.load(Ordering::Relaxed));
    shard_handle.storage().commit(&single_put(0)).unwrap();

    let flushing = std::thread::spawn(move || crate::flusher::flush(&database, &family, false));
    let closing = std::thread::spawn(move || {
        flushing.join().unwrap();
        drop((shard_handle, store));
    });
    wait_for("the shutdown", || closing.is_finished());
    closing.join().unwrap();
}

/// A corrupt partition is not compacted, so its level 0 keeps growing. Unless it is flushed, it pins the log.
#[test]
fn corrupt_partition_is_flushed_however_many_files_it_has() {
    let (_temp_dir, store) = temp_store();
    let shard_handle = store.shard_handle(callbacks().0);
    let database = &store.database;
    let name = CfName::Partition(PartitionId::new(0));
    let family = database.family(name).unwrap();
    crate::corruption_monitor::switch_compactions(database, name, &[name].into());
    for files in 1..=u64::from(LEVEL_0_SLOWDOWN_FILES) + 1 {
        shard_handle.storage().commit(&single_put(files)).unwrap();
        crate::flusher::flush(database, &family, false);
        wait_for("a flush", || crate::sampling::level_0_files(database, name) >= files);
    }
}

#[test]
fn log_files_do_not_pile_up() {
    let (_temp_dir, store) = temp_store();
    let shard_handle = store.shard_handle(callbacks().0);
    let mut storage = shard_handle.storage();
    // Partition 1 is written once; partition 0 is flushed again and again.
    storage.commit(&batch(vec![put(1, &item_key("t", 1, b""), b"v")])).unwrap();
    let busy = store.database.family(CfName::Partition(PartitionId::new(0))).unwrap();
    for n in 0..60 {
        storage.commit(&single_put(n)).unwrap();
        crate::flusher::flush(&store.database, &busy, true);
    }
    wait_for("fewer log files", || crate::sampling::wal_file_sizes(&store.database).len() < 32);
}

/// RocksDB's own limit is twice the write buffers.
#[test]
fn idle_partition_is_flushed_when_it_pins_too_much_of_the_log() {
    let (_temp_dir, store) = temp_store();
    let shard_handle = store.shard_handle(callbacks().0);
    let mut storage = shard_handle.storage();
    storage.commit(&batch(vec![put(1, &item_key("t", 1, b""), b"v")])).unwrap();
    let budget = store.database.tuning.write_buffer_bytes();
    let hot = batch(vec![put(0, &item_key("t", 0, b""), &vec![0; 1 << 20])]);
    for _ in 0..(budget >> 20) * 7 / 4 {
        storage.commit(&hot).unwrap();
    }
    wait_for("a shorter log", || crate::sampling::wal_bytes(&store.database) < budget);
}

#[test]
fn only_canonical_family_names_parse() {
    let partition = CfName::Partition(PartitionId::new(12));
    assert_eq!(CfName::parse("p0012"), Some(partition));
    assert_eq!(CfName::parse("p65535"), Some(CfName::Partition(PartitionId::new(65_535))));
    for name in ["p12", "p00012", "p+012", "p", "q0012", "p65536", "p-001", "default", ""] {
        assert_eq!(CfName::parse(name), None, "{name}");
    }
}
