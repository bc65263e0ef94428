//! One flipped bit in each kind of file of a data directory, and the backup of `meta`.

use quorate_protocol::purge::PurgeEpoch;
use quorate_protocol::replica::{HintId, replica_config_key};
use quorate_protocol::types::BootGeneration;

use super::corruption::{flip_bit, newest_table};
use super::*;
use crate::format_file::FORMAT_MIN;
use crate::read_pool::lookup;
use crate::rebuild::Rebuilder;
use crate::salvage::reader::{Gaps, SalvageReader};
use crate::salvage::stage::{CopyMode, StagedCopy};

/// A function that chooses an offset in the contents of a file.
type Offset = fn(&[u8]) -> usize;

/// Returns the rows of `written_store`, each with its column family and partition. The last one is only in the log.
fn rows() -> [(&'static str, u16, ItemKey); 4] {
    let key = item_key("t", 1, b"");
    let hint = key.hint_key(HintId { target: NodeId::new(7), partition: ZERO, epoch: PurgeEpoch::FIRST });
    [("hints", 0, hint), ("p0000", 0, key.clone()), ("p0001", 1, key), ("p0001", 1, item_key("t", 2, b""))]
}

fn commit(store: &Store, mutation: Mutation) {
    commit_batch(store, &batch(vec![mutation]));
}

/// Returns a booted store with one table file in each column family.
fn written_store(path: &Path) -> Store {
    let mut store = open(path, Durability::Os);
    boot_store(&mut store);
    store.meta().put_record("epoch", b"current").unwrap();
    store.put_replica_configs([(ZERO, b"config".to_vec())]).unwrap();
    let [flushed @ .., logged] = rows().map(|(_, partition, key)| put(partition, &key, b"value"));
    for mutation in flushed {
        commit(&store, mutation);
    }
    for family in store.database.families() {
        compact(&store, family.name());
    }
    commit(&store, logged);
    store.database.sync().unwrap();
    store
}

/// Asserts that the second boot finds all that `written_store` wrote, except for the rows of the `corrupt` file.
fn assert_survives(path: &Path, corrupt: &str) {
    let mut store = Store::open(options(path, Durability::Os)).unwrap();
    let boot = boot_store(&mut store);
    assert_eq!((boot.generation, boot.moved), (BootGeneration::new(2), false));
    assert_eq!(store.meta().record("epoch").unwrap().unwrap(), "current");
    let mut configs = Vec::new();
    let shard_handle = store.shard_handle(callbacks().0);
    shard_handle.storage().load_replica_configs(&mut |_, config| configs.push(config.clone())).unwrap();
    assert_eq!(configs, ["config"]);
    for (_, partition, key) in rows().into_iter().filter(|(family, ..)| *family != corrupt) {
        assert_eq!(lookup(&store.database, PartitionId::new(partition), &key), Ok(Some("value".into())));
    }
    // A partition needs its shard and its peers.
    assert_eq!(store.corrupt_family_count(), usize::from(corrupt == "p0000"));
    assert_eq!(fs::read_to_string(path.join("rocksdb/FORMAT")).unwrap(), format!("{FORMAT_MIN}\n"));
}

/// Returns the last file whose path in the data directory starts with `prefix`.
fn find_file(path: &Path, prefix: &str) -> PathBuf {
    let prefix = path.join(prefix);
    let files = fs::read_dir(prefix.parent().unwrap()).unwrap().map(|entry| entry.unwrap().path());
    let is_match = |file: &PathBuf| file.to_str().unwrap().starts_with(prefix.to_str().unwrap());
    if prefix.exists() { prefix } else { files.filter(is_match).max().unwrap() }
}

/// Crashes a store, flips a bit of a file or of a column family's table file, and opens the store again.
fn check_flipped_bit(target: &str, offset: Offset) {
    let dir = tempfile::tempdir().unwrap();
    let store = written_store(dir.path());
    let table = CfName::parse(target).map(|_| newest_table(&store, target));
    drop(store);
    let file = table.unwrap_or_else(|| find_file(dir.path(), target));
    let at = offset(&fs::read(&file).unwrap());
    println!("{target}, offset {at}");
    flip_bit(&file, at as u64);
    assert_survives(dir.path(), target);
}

#[test]
fn store_survives_a_flipped_bit_in_a_table_file_of_any_column_family() {
    let data_block: Offset = |_| 5;
    // The index precedes the properties.
    let index: Offset = |file| file.windows(8).position(|bytes| bytes == b"rocksdb.").unwrap() - 10;
    let footer: Offset = |file| file.len() - 1;
    for family in ["meta", "hints", "feed", "p0000"] {
        for offset in [data_block, index, footer] {
            check_flipped_bit(family, offset);
        }
    }
}

#[test]
fn store_survives_a_flipped_bit_in_any_other_file() {
    let cases: [(&str, Offset); 15] = [
        ("rocksdb/OPTIONS", |file| file.len() / 2),
        ("rocksdb/IDENTITY", |_| 0),
        ("rocksdb/SYNCED", |_| 0),
        ("rocksdb/SYNCED", |_| 15),
        ("rocksdb/SYNCED", |_| 23),
        ("rocksdb/SYNCED", |file| file.len() - 1),
        // The first flip yields the number of the next format, which would prevent a rollback.
        ("rocksdb/FORMAT", |_| 1),
        ("rocksdb/FORMAT", |_| 2),
        ("rocksdb/CURRENT", |_| 0),
        ("rocksdb/CURRENT", |file| file.len() - 2),
        ("rocksdb/MANIFEST", |_| 0),
        ("rocksdb/MANIFEST", |file| file.len() / 2),
        // RocksDB takes a record whose length exceeds the file for a torn write, and silently drops it.
        ("rocksdb/MANIFEST", |file| last_record(file) + 5),
        ("chunks/identity", |_| 0),
        ("chunks/identity", |_| 20),
    ];
    for (file, offset) in cases {
        check_flipped_bit(file, offset);
    }
}

/// Returns the offset of the last record of a manifest that has one block.
fn last_record(file: &[u8]) -> usize {
    let next = |at: &usize| Some(at + 7 + usize::from(u16::from_le_bytes([*file.get(at + 4)?, file[at + 5]])));
    std::iter::successors(Some(0), next).filter(|at| *at < file.len()).last().unwrap()
}

#[test]
fn larger_damage_to_the_manifest_is_refused_without_changing_a_file() {
    type Damage = fn(&mut Vec<u8>);
    // RocksDB takes the last three for a torn write, and deletes the files that the lost records list.
    let cases: [(&str, Damage); 5] = [
        ("rocksdb/CURRENT", |file| file[10] ^= 3),
        ("rocksdb/MANIFEST", |file| file[10] ^= 3),
        ("rocksdb/MANIFEST", |file| {
            let length = last_record(file) + 5;
            file[length] ^= 3;
        }),
        ("rocksdb/MANIFEST", |file| file.truncate(last_record(file))),
        ("rocksdb/MANIFEST", |file| file.truncate(file.len() / 2)),
    ];
    for (target, damage) in cases {
        let dir = tempfile::tempdir().unwrap();
        written_store(dir.path()).close().unwrap();
        let file = find_file(dir.path(), target);
        let mut contents = fs::read(&file).unwrap();
        damage(&mut contents);
        fs::write(file, contents).unwrap();
        let files = || -> BTreeMap<_, _> {
            let paths = fs::read_dir(dir.path().join("rocksdb")).unwrap().map(|entry| entry.unwrap().path());
            paths.map(|path| (path.clone(), fs::read(path).unwrap())).collect()
        };
        let before = files();
        let error = Store::open(options(dir.path(), Durability::Os)).unwrap_err();
        assert!(matches!(error, OpenError::Corrupt { .. }) && error.to_string().contains("can-stop"), "{error}");
        assert!(files() == before, "the damage to {target} changed the files");
    }
}

#[test]
fn manifest_of_an_earlier_process_is_refused_but_an_unreadable_obsolete_log_is_not() {
    let dir = tempfile::tempdir().unwrap();
    drop(written_store(dir.path()));
    let files = ["rocksdb/CURRENT", "rocksdb/MANIFEST"].map(|prefix| find_file(dir.path(), prefix));
    let earlier = files.map(|file| (fs::read(&file).unwrap(), file));
    std::os::unix::fs::symlink("/proc/self/mem", dir.path().join("rocksdb/000001.log")).unwrap();
    let table = newest_table(&open(dir.path(), Durability::Os), "p0001");
    for (contents, file) in earlier {
        fs::write(file, contents).unwrap();
    }
    let error = Store::open(options(dir.path(), Durability::Os)).unwrap_err();
    assert!(matches!(error, OpenError::Corrupt { .. }) && table.exists(), "{error}");
}

#[test]
fn meta_that_fails_a_compaction_is_rebuilt_while_a_shard_writes() {
    let dir = tempfile::tempdir().unwrap();
    let store = written_store(dir.path());
    let file = newest_table(&store, "meta");
    flip_bit(&file, 5);
    store.meta().put_record("epoch", b"current").unwrap();
    compact(&store, CfName::Meta);
    wait_for("the corrupt file is removed", || {
        commit(&store, Mutation { partition: ZERO, key: replica_config_key(ZERO), value: Some("config".into()) });
        assert!(store.meta().identity().unwrap().is_some());
        !file.exists()
    });
    assert!(dir.path().join("quarantine/meta").join(file.file_name().unwrap()).exists());
    drop(store);
    assert_survives(dir.path(), "meta");
}

#[test]
fn crash_during_a_rebuild_of_meta_loses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    written_store(dir.path()).database.drop_family(CfName::Meta).unwrap();
    assert_survives(dir.path(), "meta");
}

#[test]
fn backup_of_meta_survives_a_crash_during_a_swap_of_hints() {
    let dir = tempfile::tempdir().unwrap();
    let store = written_store(dir.path());
    let reader = SalvageReader::new(&store.database, CfName::Hints).unwrap();
    let mut copy = StagedCopy::create(&reader, &Gaps::default(), CopyMode::Discard, 0).unwrap();
    copy.complete(&reader).unwrap();
    drop(reader);
    Rebuilder::new(&store.database).commit(CfName::Hints).unwrap();
    store.database.drop_family(CfName::Hints).unwrap();
    let file = newest_table(&store, "meta");
    drop(store);
    flip_bit(&file, 5);
    assert_survives(dir.path(), "meta");
}

#[test]
fn backup_of_meta_does_not_hide_a_lost_watermark() {
    let dir = tempfile::tempdir().unwrap();
    let file = newest_table(&written_store(dir.path()), "meta");
    flip_bit(&file, 5);
    fs::remove_file(dir.path().join("rocksdb/SYNCED")).unwrap();
    let mut store = open(dir.path(), Durability::Os);
    assert!(boot_store(&mut store).moved);
    assert_eq!(store.meta().record("epoch").unwrap().unwrap(), "current");
}

#[test]
fn small_write_to_meta_does_not_back_up_the_other_records_again() {
    let dir = tempfile::tempdir().unwrap();
    let store = written_store(dir.path());
    store.meta().put_record("metadata", &vec![7; 1 << 20]).unwrap();
    let log_bytes = || {
        let files = fs::read_dir(dir.path().join("rocksdb")).unwrap().map(|entry| entry.unwrap().path());
        let logs = files.filter(|file| file.extension().is_some_and(|extension| extension == "log"));
        logs.map(|file| file.metadata().map_or(0, |metadata| metadata.len())).sum::<u64>()
    };
    let before = log_bytes();
    (0..8).for_each(|_| store.meta().put_record("epoch", b"next").unwrap());
    assert!(log_bytes() < before + (1 << 20));
}

#[test]
fn meta_is_written_and_backed_up_while_hints_are_swapped() {
    let dir = tempfile::tempdir().unwrap();
    let store = written_store(dir.path());
    let file = newest_table(&store, "hints");
    flip_bit(&file, 5);
    store.meta().put_record("epoch", b"current").unwrap();
    compact(&store, CfName::Hints);
    wait_for("the corrupt file is removed", || {
        store.meta().put_record("epoch", b"current").unwrap();
        !file.exists()
    });
    compact(&store, CfName::Meta);
    let file = newest_table(&store, "meta");
    drop(store);
    flip_bit(&file, 5);
    assert_survives(dir.path(), "hints");
}
