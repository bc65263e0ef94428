//! Tests of opening, locking, booting and closing a store.

use std::os::unix::fs::PermissionsExt;

use quorate_protocol::types::BootGeneration;
use rocksdb::WriteBatch;

use super::*;
use crate::column_family::FORMAT_KEY;
use crate::format_file::FORMAT_MIN;
use crate::{BootError, CloseError, CommitError, DirectoryError, DiskIdentity};

#[test]
fn new_directory_is_accessible_only_to_its_owner() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("a/b");
    let store = open(&path, Durability::Os);
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o700);
    assert_eq!(store.partitions(), [0, 1, 2, 3].map(PartitionId::new));
}

#[test]
fn second_open_of_a_directory_fails_and_names_the_holder() {
    let (temp_dir, store) = temp_store();
    let error = Store::open(options(temp_dir.path(), Durability::Os)).unwrap_err();
    assert!(matches!(error, OpenError::Directory(DirectoryError::InUse { .. })), "{error}");
    let text = error.to_string();
    assert!(text.contains(&temp_dir.path().display().to_string()), "{text}");
    assert!(text.contains(&format!("process {}", std::process::id())), "{text}");
    drop(store);
    drop(Store::open(options(temp_dir.path(), Durability::Os)).unwrap());
}

#[test]
fn directory_stays_locked_while_partitions_are_created() {
    let (temp_dir, store) = temp_store();
    let store = store.create_partitions(&[PartitionId::new(9)]).unwrap();
    assert!(matches!(
        Store::open(options(temp_dir.path(), Durability::Os)),
        Err(OpenError::Directory(DirectoryError::InUse { .. }))
    ));
    assert_eq!(store.partitions(), [0, 1, 2, 3, 9].map(PartitionId::new));
    // Creating an existing partition does nothing.
    let store = store.create_partitions(&[PartitionId::new(9)]).unwrap();
    assert_eq!(store.partitions().len(), 5);
}

#[test]
fn each_boot_increments_the_generation_and_keeps_the_disk_id() {
    let temp_dir = tempfile::tempdir().unwrap();
    for generation in 1..=4 {
        let mut store = open(temp_dir.path(), Durability::Os);
        let boot = store.start_boot(NodeId::new(1), ClusterId::new(2), DiskId::new(100 + generation)).unwrap();
        store.finish_boot().unwrap();
        assert_eq!(boot.generation, BootGeneration::new(u64::try_from(generation).unwrap()));
        assert_eq!(boot.disk, DiskId::new(101), "the ID is assigned at the first boot");
        assert_eq!(boot.same_kernel_boot, generation > 1);
        let identity = DiskIdentity { disk: DiskId::new(101), node: NodeId::new(1), cluster: ClusterId::new(2) };
        assert_eq!(store.meta().identity().unwrap(), Some(identity));
        if generation % 2 == 0 {
            store.close().unwrap();
        }
    }
}

#[test]
fn boot_reports_whether_the_previous_shutdown_was_clean() {
    let (temp_dir, mut store) = temp_store();
    assert!(boot_store(&mut store).clean, "a fresh directory counts as clean");
    drop(store);

    let mut store = open(temp_dir.path(), Durability::Os);
    assert!(!boot_store(&mut store).clean, "dropped, not closed");
    store.close().unwrap();

    let mut store = open(temp_dir.path(), Durability::Os);
    assert!(boot_store(&mut store).clean);
    // The marker must not survive a later crash.
    drop(store);
    let mut store = open(temp_dir.path(), Durability::Os);
    assert!(!boot_store(&mut store).clean);
}

/// Regression test: after a power loss, a process with `sync` durability assumed that its predecessor had used it too,
/// and so overlooked the loss of acknowledged writes.
#[test]
fn boot_reports_the_durability_of_the_previous_process() {
    let temp_dir = tempfile::tempdir().unwrap();
    let boot = |durability| boot_store(&mut open(temp_dir.path(), durability));
    assert_eq!(
        boot(Durability::Interval).previous_durability,
        Durability::Os,
        "an unknown durability defaults to the weakest"
    );
    assert_eq!(boot(Durability::Sync).previous_durability, Durability::Interval);
    assert_eq!(boot(Durability::Os).previous_durability, Durability::Sync);
    // A process that crashes before `finish_boot` leaves the evidence for the next one.
    let mut store = open(temp_dir.path(), Durability::Sync);
    let found = store.start_boot(NodeId::new(1), ClusterId::new(2), DiskId::new(3)).unwrap();
    assert_eq!(found.previous_durability, Durability::Os);
    drop(store);
    assert_eq!(boot(Durability::Sync).previous_durability, Durability::Os);
}

#[test]
fn copied_directory_is_detected_despite_same_path_and_inodes() {
    let temp_dir = tempfile::tempdir().unwrap();
    let (here, aside) = (temp_dir.path().join("data"), temp_dir.path().join("aside"));
    let boot = |path: &Path| boot_store(&mut open(path, Durability::Os));
    assert!(!boot(&here).moved, "a new directory is not a copy");
    assert!(!boot(&here).moved);
    // A rename is not a copy.
    std::fs::rename(&here, &aside).unwrap();
    assert!(!boot(&aside).moved);
    copy_dir(&aside, &here);
    assert!(boot(&here).moved);
    assert!(!boot(&here).moved, "a copy is reported only once");
    // Removing the directory first lets the copy reuse its inodes.
    std::fs::remove_dir_all(&here).unwrap();
    copy_dir(&aside, &here);
    assert!(boot(&here).moved);
}

fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        let target = to.join(entry.file_name());
        match entry.file_type().unwrap().is_dir() {
            true => copy_dir(&entry.path(), &target),
            false => drop(std::fs::copy(entry.path(), target).unwrap()),
        }
    }
}

#[test]
fn open_without_boot_preserves_the_clean_shutdown_state() {
    let (temp_dir, mut store) = temp_store();
    boot_store(&mut store);
    drop(store);
    // Open and close without booting, first after a crash and then after a clean shutdown.
    open(temp_dir.path(), Durability::Os).close().unwrap();
    let mut store = open(temp_dir.path(), Durability::Os);
    assert!(!boot_store(&mut store).clean);
    store.close().unwrap();
    open(temp_dir.path(), Durability::Os).close().unwrap();
    let mut store = open(temp_dir.path(), Durability::Os);
    assert!(boot_store(&mut store).clean);
}

#[test]
fn unfinished_boot_preserves_the_clean_shutdown_state() {
    let (temp_dir, mut store) = temp_store();
    boot_store(&mut store);
    drop(store);
    for is_clean in [false, true] {
        let mut store = open(temp_dir.path(), Durability::Os);
        store.start_boot(NodeId::new(1), ClusterId::new(2), DiskId::new(3)).unwrap();
        store.close().unwrap();
        let mut store = open(temp_dir.path(), Durability::Os);
        assert_eq!(boot_store(&mut store).clean, is_clean);
        store.close().unwrap();
    }
}

#[test]
fn foreign_directory_is_rejected_with_both_ids() {
    let (temp_dir, mut store) = temp_store();
    boot_store(&mut store);
    store.close().unwrap();

    let mut store = open(temp_dir.path(), Durability::Os);
    let error = store.start_boot(NodeId::new(9), ClusterId::new(2), DiskId::new(3)).unwrap_err();
    assert!(matches!(error, BootError::ForeignNode { .. }), "{error}");
    let text = error.to_string();
    assert!(text.contains(&NodeId::new(9).to_string()) && text.contains(&NodeId::new(1).to_string()), "{text}");

    let error = store.start_boot(NodeId::new(1), ClusterId::new(8), DiskId::new(3)).unwrap_err();
    assert!(matches!(error, BootError::ForeignCluster { .. }), "{error}");
    let text = error.to_string();
    assert!(text.contains(&ClusterId::new(8).to_string()) && text.contains(&ClusterId::new(2).to_string()), "{text}");

    // Neither failed boot incremented the generation.
    assert_eq!(boot_store(&mut store).generation, BootGeneration::new(2));
}

#[test]
fn meta_records_survive_a_crash() {
    let (temp_dir, store) = temp_store();
    assert_eq!(store.meta().record("roster").unwrap(), None);
    store.meta().put_record("roster", b"all").unwrap();
    drop(store);
    let store = open(temp_dir.path(), Durability::Os);
    assert_eq!(store.meta().record("roster").unwrap(), Some(Bytes::from_static(b"all")));
}

#[test]
fn unknown_format_is_rejected_with_both_versions() {
    let (temp_dir, store) = temp_store();
    rewrite_format(&store, Some(&99_u16.to_be_bytes()));
    drop(store);
    let error = Store::open(options(temp_dir.path(), Durability::Os)).unwrap_err();
    assert!(matches!(error, OpenError::FormatUnknown { found: 99, .. }), "{error}");
    let text = error.to_string();
    for word in ["p0002", "format 99", "only format 12;", "newer quorate"] {
        assert!(text.contains(word), "{word} in {text}");
    }
}

#[test]
fn older_format_is_rejected_with_advice_to_back_up() {
    let temp_dir = tempfile::tempdir().unwrap();
    rewrite_format(&open(temp_dir.path(), Durability::Os), Some(&9_u16.to_be_bytes()));
    let error = Store::open(options(temp_dir.path(), Durability::Os)).unwrap_err().to_string();
    assert!(error.contains("storage format 9") && error.contains("back up"), "{error}");
}

#[test]
fn database_of_another_format_is_rejected_without_changing_a_file() {
    let temp_dir = tempfile::tempdir().unwrap();
    boot_store(&mut open(temp_dir.path(), Durability::Os));
    let database = temp_dir.path().join("rocksdb");
    let files = || {
        let paths = std::fs::read_dir(&database).unwrap().map(|entry| entry.unwrap().path());
        paths.map(|path| (std::fs::read(&path).unwrap(), path)).collect::<std::collections::BTreeSet<_>>()
    };
    assert_eq!(std::fs::read_to_string(database.join("FORMAT")).unwrap(), format!("{FORMAT_MIN}\n"));
    for (format, expected) in [("999\n", "a newer quorate"), ("7\n", "storage format 7"), ("", "not hold a number")] {
        std::fs::write(database.join("FORMAT"), format).unwrap();
        let before = files();
        let error = Store::open(options(temp_dir.path(), Durability::Os)).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
        assert!(files() == before, "format {format:?} changed the files");
    }
}

#[test]
fn format_file_rises_after_an_interrupted_attempt_and_never_falls() {
    let temp_dir = tempfile::tempdir().unwrap();
    let file = temp_dir.path().join("rocksdb/FORMAT");
    let steps = [(FormatLevel::OLDEST, FORMAT_MIN), (FormatLevel::LATEST, 13), (FormatLevel::OLDEST, 13)];
    for (level, expected) in steps {
        let store = Store::open(options(temp_dir.path(), Durability::Os)).unwrap();
        std::fs::write(file.with_extension("new"), "a torn write").unwrap();
        store.meta_writer().raise_format(level).unwrap();
        assert_eq!(std::fs::read_to_string(&file).unwrap(), format!("{expected}\n"));
    }
    let older = StoreOptions { supported_level: FormatLevel::OLDEST, ..options(temp_dir.path(), Durability::Os) };
    let error = Store::open(older).unwrap_err();
    assert!(matches!(error, OpenError::FormatNewer { found: 13, max: 12, .. }), "{error}");
}

#[test]
fn data_without_a_format_record_is_rejected() {
    for record in [None, Some(&b"junk"[..])] {
        let (temp_dir, store) = temp_store();
        commit_batch(&store, &batch(vec![put(2, &item_key("t", 1, b""), b"v")]));
        rewrite_format(&store, record);
        drop(store);
        let error = Store::open(options(temp_dir.path(), Durability::Os)).unwrap_err();
        assert!(matches!(error, OpenError::FormatMissing { .. }), "{error}");
    }
}

/// Replaces or deletes the format record of partition 2.
fn rewrite_format(store: &Store, record: Option<&[u8]>) {
    let handle = store.database.cf_handle(CfName::Partition(PartitionId::new(2))).unwrap();
    let mut writes = WriteBatch::default();
    match record {
        Some(record) => writes.put_cf(&handle, FORMAT_KEY, record),
        None => writes.delete_cf(&handle, FORMAT_KEY),
    }
    store.database.db().write(writes).unwrap();
}

#[test]
fn unknown_column_family_is_rejected() {
    let (temp_dir, store) = temp_store();
    store.database.db().create_cf("p12", &rocksdb::Options::default()).unwrap();
    drop(store);
    let error = Store::open(options(temp_dir.path(), Durability::Os)).unwrap_err();
    assert!(matches!(error, OpenError::FamilyUnknown { .. }), "{error}");
}

#[test]
fn close_and_reopen_fail_while_a_shard_is_running() {
    let (temp_dir, mut store) = temp_store();
    boot_store(&mut store);
    let shard_handle = store.shard_handle(callbacks().0);
    assert!(matches!(store.close(), Err(CloseError::ShardsRunning { shards: 1, .. })));
    drop(shard_handle);
    let store = open(temp_dir.path(), Durability::Os);
    let shard_handle = store.shard_handle(callbacks().0);
    let more = store.create_partitions(&[PartitionId::new(7)]);
    assert!(matches!(more, Err(OpenError::ShardsRunning { shards: 1, .. })));
    drop(shard_handle);
    assert!(!boot_store(&mut open(temp_dir.path(), Durability::Os)).clean);
}

/// Creates partition 7, waits for the completion and activates it.
fn create_partition_7(storage: &mut ShardStorage<'_>, events: &Receiver<Event>) {
    let seven = PartitionId::new(7);
    storage.create_partition(seven);
    assert_eq!(next_event(events), Event::Completed(ReadCompletion::PartitionCreated(seven)));
    storage.activate_partition(seven);
}

#[test]
fn partition_is_created_while_a_shard_runs() {
    let (temp_dir, store) = temp_store();
    let (shard_handle, events) = shard_with_events(&store);
    let mut storage = shard_handle.storage();
    let (seven, key) = (PartitionId::new(7), item_key("t", 1, b""));
    let missing = storage.commit(&batch(vec![put(0, &key, b"v"), put(7, &key, b"v")]));
    assert_eq!(missing, Err(CommitError::PartitionMissing(seven)));
    assert!(matches!(storage.read(ReadId::new(1), seven, &key), Lookup::Ready(Err(_))), "expected a read error");
    assert!(storage.load(seven).is_err() && !storage.has_partition(seven));
    create_partition_7(&mut storage, &events);
    create_partition_7(&mut storage, &events);
    storage.commit(&batch(vec![put(7, &key, b"v")])).unwrap();
    assert_eq!(storage.read(ReadId::new(2), seven, &key), Lookup::Ready(Ok(Some(Bytes::from_static(b"v")))));
    let zero = storage.read(ReadId::new(3), PartitionId::new(0), &key);
    assert_eq!(zero, Lookup::Ready(Ok(None)), "a rejected batch must write nothing");
    drop(storage);
    drop(shard_handle);
    drop(store);
    assert!(open(temp_dir.path(), Durability::Os).partitions().contains(&seven));
}

/// Handles, cached items and files must all belong to the new column family. An item from the old one could undo a
/// later delete.
#[test]
fn dropped_and_recreated_partition_is_empty() {
    let (temp_dir, store) = temp_store();
    let (shard_handle, events) = shard_with_events(&store);
    let mut storage = shard_handle.storage();
    let (seven, key) = (PartitionId::new(7), item_key("t", 1, b""));
    for round in 0..3 {
        create_partition_7(&mut storage, &events);
        assert_eq!(storage.read(ReadId::new(round), seven, &key), Lookup::Ready(Ok(None)), "round {round}");
        assert!(storage.load(seven).unwrap().log.is_empty());
        storage.commit(&batch(vec![put(7, &key, b"v")])).unwrap();
        storage.drop_partition(seven);
        assert!(!storage.has_partition(seven), "the old column family must not be used, even if it still exists");
        assert_eq!(storage.commit(&batch(vec![put(7, &key, b"v")])), Err(CommitError::PartitionMissing(seven)));
    }
    drop(storage);
    drop(shard_handle);
    wait_for("the column family is dropped", || !store.partitions().contains(&seven));
    store.close().unwrap();
    assert!(!open(temp_dir.path(), Durability::Os).partitions().contains(&seven));
}

#[test]
fn stored_replica_configs_are_loaded_after_a_crash() {
    let (temp_dir, store) = temp_store();
    store.put_replica_configs([(PartitionId::new(300), b"a".to_vec()), (PartitionId::new(2), b"b".to_vec())]).unwrap();
    drop(store);
    let store = open(temp_dir.path(), Durability::Os);
    let shard_handle = store.shard_handle(callbacks().0);
    let mut found = Vec::new();
    shard_handle
        .storage()
        .load_replica_configs(&mut |partition, record| found.push((partition.as_u16(), record.to_vec())))
        .unwrap();
    assert_eq!(found, [(2, b"b".to_vec()), (300, b"a".to_vec())]);
}
