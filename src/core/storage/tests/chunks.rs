//! The chunk directory: its files, the drop of partitions, and its tie to the data directory.

use std::os::unix::fs::PermissionsExt;

use quorate_protocol::replica::{
    ChunkDir, ChunkFile, FileJob, FileName, FileOutcome, FileRow, FileTask, UnreadableCopy,
};
use quorate_protocol::types::CHUNKS_TABLE;
use tempfile::TempDir;

use super::*;
use crate::StorageStats;

const VALUE_BYTES: usize = 128 << 10;

/// A data directory `data`, with room for chunk directories next to it.
struct Disks(TempDir);

impl Disks {
    fn new() -> Self {
        let disks = Self(tempfile::tempdir().unwrap());
        disks.run("mkdir hdd other");
        disks
    }

    fn run(&self, line: &str) {
        let status = std::process::Command::new("sh").args(["-c", line]).current_dir(self.0.path()).status();
        assert!(status.unwrap().success(), "{line}");
    }

    fn options(&self, chunk_dir: Option<&str>) -> StoreOptions {
        let chunk_dir = chunk_dir.map(|name| self.0.path().join(name));
        StoreOptions { chunk_dir, ..options(&self.0.path().join("data"), Durability::Os) }
    }

    fn open(&self, chunk_dir: Option<&str>) -> Store {
        Store::open(self.options(chunk_dir)).unwrap().create_partitions(&[ZERO]).unwrap()
    }

    #[track_caller]
    fn assert_refused(&self, chunk_dir: Option<&str>, reason: &str) {
        let error = Store::open(self.options(chunk_dir)).unwrap_err().to_string();
        assert!(error.contains(reason) && error.contains(chunk_dir.unwrap_or("data/chunks")), "{error}");
    }

    fn path_of(&self, chunk_dir: &str, name: FileName) -> PathBuf {
        self.0.path().join(format!("{chunk_dir}/p0000/{:02x}/{name}", FileName::subdirectory(name.position)))
    }
}

const fn name(number: u64) -> FileName {
    FileName { position: number << 55, writer: 7, counter: number }
}

fn write(store: &Store, number: u64, value: &[u8]) -> ChunkFile {
    (&*store.chunks).write(ZERO, name(number), value).unwrap()
}

fn read(store: &Store, file: ChunkFile) -> Result<Vec<u8>, UnreadableCopy> {
    let mut out = Vec::with_capacity(VALUE_BYTES + 1);
    out.push(9);
    (&*store.chunks).read(ZERO, file, VALUE_BYTES, &mut out)?;
    assert_eq!(out.remove(0), 9, "the value must be appended");
    Ok(out)
}

/// Writes a file and commits the row that names it.
fn store_chunk(store: &Store, number: u64) {
    let key = item_key(CHUNKS_TABLE, number, b"");
    let record = record_of(&key, number + 1, VALUE_BYTES);
    let file_of = |version: &Version| Some(write(store, number, &version.value));
    let row = FileRow::encode(key.as_bytes(), &Siblings::decode(&record).unwrap(), &record, file_of).unwrap();
    commit_batch(store, &indexed_batch(vec![put(0, &key, &row)]));
}

/// Returns the number and size of the chunk files according to the stats.
fn usage(store: &Store) -> [u64; 2] {
    let mut stats = StorageStats { partitions: vec![(ZERO, 0)], ..StorageStats::default() };
    store.chunks.add_to_sample(&mut stats);
    assert_eq!(stats.partitions, [(ZERO, stats.chunks.bytes)]);
    [stats.chunks.files, stats.chunks.bytes]
}

#[test]
fn file_is_private_and_compressed_only_if_its_start_shrinks() {
    let disks = Disks::new();
    let store = disks.open(Some("hdd"));
    let noise = random_bytes(1, VALUE_BYTES);
    let text = b"the same line\n".repeat(VALUE_BYTES)[..VALUE_BYTES].to_vec();
    let mixed = [&noise[..16 << 10], &text[16 << 10..]].concat();
    for (number, value, is_compressed) in [(0, noise, false), (1, text, true), (2, mixed, false)] {
        let file = write(&store, number, &value);
        let path = disks.path_of("hdd", file.name);
        assert_eq!(fs::metadata(&path).unwrap().len(), u64::from(file.length));
        assert_eq!(usize::try_from(file.length).unwrap() < VALUE_BYTES, is_compressed);
        assert!(read(&store, file) == Ok(value));
        assert!(
            path.ancestors().take(4).all(|ancestor| fs::metadata(ancestor).unwrap().permissions().mode() % 0o100 == 0)
        );
    }
    (&*store.chunks).write(ZERO, name(0), b"another value").unwrap_err();
}

#[test]
fn missing_resized_and_undecodable_files_are_corrupt() {
    let disks = Disks::new();
    let store = disks.open(Some("hdd"));
    let fifo = "replace() { rm $1 && mkfifo $1; }; replace";
    let damages = ["rm", "truncate -s -1", "truncate -s +1", "printf junk 1<>", fifo];
    for (number, damage) in (0..).zip(damages) {
        let file = write(&store, number, &vec![1; VALUE_BYTES]);
        disks.run(&format!("{damage} {}", disks.path_of("hdd", file.name).display()));
        assert!(matches!(read(&store, file), Err(UnreadableCopy::Corrupt(_))), "{damage}");
    }
    let oversized = write(&store, 9, &vec![1; 100 * VALUE_BYTES]);
    assert!(matches!(read(&store, oversized), Err(UnreadableCopy::Corrupt(_))), "the output must be bounded");
}

#[test]
fn files_are_listed_by_position_and_counted_across_restarts() {
    let disks = Disks::new();
    let store = disks.open(Some("hdd"));
    for number in 0..6 {
        write(&store, number, b"value");
    }
    disks.run("touch hdd/p0000/01/unrelated");
    let mut listed = (&*store.chunks).list(ZERO, name(1).position..=name(4).position).unwrap();
    listed.sort_unstable();
    assert_eq!(listed, [1, 2, 3, 4].map(|number| (name(number), 5)));
    fs::remove_file(disks.path_of("hdd", name(0))).unwrap();
    for number in [0, 1] {
        (&*store.chunks).remove(ZERO, name(number));
    }
    assert_eq!(usage(&store), [4, 20]);
    disks.run("test ! -e hdd/p0000/00");
    drop(store);
    let store = disks.open(Some("hdd"));
    wait_for("the files are counted", || usage(&store) == [4, 20]);
    write(&store, 0, b"value");
    assert_eq!(usage(&store), [5, 25]);
}

#[test]
fn dropped_partition_returns_without_its_files_even_after_a_crash() {
    let disks = Disks::new();
    let entries = || fs::read_dir(disks.0.path().join("hdd")).unwrap().count();
    let store = disks.open(Some("hdd"));
    (0..4).for_each(|number| store_chunk(&store, number));
    let (callbacks, events) = callbacks();
    let handle = store.shard_handle(callbacks);
    let mut storage = handle.storage();
    storage.drop_partition(ZERO);
    storage.create_partition(ZERO);
    assert_eq!(next_event(&events), Event::Completed(ReadCompletion::PartitionCreated(ZERO)));
    let task = FileTask::Write(vec![(name(1), Bytes::from_static(b"new"))], None);
    storage.start_file_job(ReadId::new(1), FileJob { partition: ZERO, task });
    let outcome = FileOutcome::Written(Ok(vec![ChunkFile { name: name(1), codec: 0, length: 3 }]));
    let Event::Completed(ReadCompletion::File { id, outcome: found, .. }) = next_event(&events) else {
        panic!("expected the outcome of the job")
    };
    assert_eq!((id, found), (ReadId::new(1), outcome));
    wait_for("only the identity and the partition are left", || entries() == 2);
    assert_eq!((&*store.chunks).list(ZERO, 0..=u64::MAX).unwrap(), [(name(1), 3)]);
    drop(storage);
    drop((handle, store));

    disks.run("cp -a hdd/p0000 hdd/p0001 && cp -a hdd/p0000 hdd/dropped-p0002-0");
    let store = disks.open(Some("hdd"));
    wait_for("the interrupted drops are finished", || entries() == 2 && usage(&store) == [1, 3]);
}

#[test]
fn partition_that_a_restored_database_lacks_keeps_its_files() {
    let disks = Disks::new();
    let store = disks.open(Some("hdd"));
    store_chunk(&store, 0);
    store.close().unwrap();
    disks.run("cp -a hdd/p0000 hdd/p0001 && mv data/lock old-lock");
    for _ in 0..2 {
        disks.open(Some("hdd")).close().unwrap();
        disks.run("test -f hdd/quarantine-p0001-*/00/*");
    }
}

#[test]
fn missing_empty_foreign_and_shared_directories_are_refused() {
    let disks = Disks::new();
    disks.assert_refused(Some("absent"), "does not exist");
    disks.run("touch other/letter && mkdir hdd/lost+found");
    disks.assert_refused(Some("other"), "is not empty");
    disks.open(Some("hdd")).close().unwrap();
    disks.run("mv hdd unmounted && mkdir hdd");
    disks.assert_refused(Some("hdd"), "is empty");
    disks.run("rmdir hdd && mv unmounted hdd && cp -a data clone");
    let store = disks.open(Some("hdd"));
    let clone = Store::open(StoreOptions { path: disks.0.path().join("clone"), ..disks.options(Some("hdd")) });
    assert!(clone.unwrap_err().to_string().contains("is in use"));
    drop(store);
    disks.run("rm -r data");
    disks.assert_refused(Some("hdd"), "belongs to another data directory");
    disks.run("rm -r hdd/*");
    disks.open(Some("hdd"));
}

#[test]
fn directory_changes_freely_without_files_and_otherwise_only_with_them() {
    let disks = Disks::new();
    disks.open(None).close().unwrap();
    disks.run("rm -r data/chunks");
    disks.open(None).close().unwrap();
    let store = disks.open(Some("hdd"));
    (0..3).for_each(|number| store_chunk(&store, number));
    store.close().unwrap();
    disks.assert_refused(None, "lacks 3 files");
    disks.assert_refused(Some("other"), "has kept its chunk files in");
    disks.run(&format!("cp -a hdd/. other && truncate -s 1 {}", disks.path_of("other", name(1)).display()));
    disks.assert_refused(Some("other"), "lacks 1 file");
    disks.run("cp -a hdd/. other");
    disks.open(Some("other"));
}

#[test]
fn emptied_or_rolled_back_directory_opens_only_if_the_loss_is_accepted() {
    for damage in ["rm -r hdd/p0000", "cat snapshot > hdd/identity && rm -r hdd/p0000/*", "rm -r hdd/*"] {
        let disks = Disks::new();
        let store = disks.open(Some("hdd"));
        disks.run("cp hdd/identity snapshot");
        store_chunk(&store, 0);
        store.close().unwrap();
        disks.run(damage);
        disks.assert_refused(Some("hdd"), "empty both");
        drop(Store::open(StoreOptions { accept_lost_chunks: true, ..disks.options(Some("hdd")) }).unwrap());
        store_chunk(&disks.open(Some("hdd")), 1);
    }
}

/// Snapshots of a running node have the same stamp, and the operator marks their rollback by deleting `lock`.
#[test]
fn restored_data_directory_needs_all_of_its_files() {
    for restore in ["mv data/lock old-lock", "mv data old && cp -a old data && rm data/rocksdb/FORMAT"] {
        let disks = Disks::new();
        let store = disks.open(Some("hdd"));
        store_chunk(&store, 0);
        store.close().unwrap();
        disks.run(&format!("rm -r hdd/p0000/* && {restore}"));
        disks.assert_refused(Some("hdd"), "lacks 1 file");
    }
}

#[test]
fn interrupted_change_of_the_stamp_leaves_a_lost_file_to_the_scrub() {
    let disks = Disks::new();
    let store = disks.open(Some("hdd"));
    store_chunk(&store, 0);
    store.database.sync().unwrap();
    store.database.fail("the disk has failed".to_owned());
    store.chunks.renew_stamp();
    drop(store);
    disks.run("rm -r hdd/p0000/*");
    disks.open(Some("hdd"));
}

#[test]
fn identity_of_zeros_from_a_crash_is_written_again() {
    let disks = Disks::new();
    disks.run("truncate -s 33 hdd/identity");
    disks.open(Some("hdd")).close().unwrap();
    disks.open(Some("hdd"));
}

#[test]
fn accepted_loss_does_not_claim_an_unrelated_directory() {
    let disks = Disks::new();
    disks.open(Some("hdd")).close().unwrap();
    disks.run("mkdir other/dropped-calls && rm hdd/identity");
    let open = |name| Store::open(StoreOptions { accept_lost_chunks: true, ..disks.options(Some(name)) });
    assert!(open("other").unwrap_err().to_string().contains("is not empty"));
    open("hdd").unwrap();
}

#[test]
fn file_system_that_becomes_read_only_stops_the_node() {
    let disks = Disks::new();
    let store = disks.open(Some("hdd"));
    store.chunks.report(disks.0.path(), &rustix::io::Errno::ROFS.into());
    assert!(store.database.check_failure().is_err_and(|failure| failure.0.contains("hdd has become read-only")));
}

#[test]
fn directory_that_disappears_stops_the_node_and_never_appears_empty() {
    let disks = Disks::new();
    let store = disks.open(Some("hdd"));
    let file = write(&store, 0, b"value");
    let (callbacks, events) = callbacks();
    let _handle = store.shard_handle(callbacks);
    disks.run("mv hdd unmounted && mkdir hdd");
    assert!(matches!(next_event(&events), Event::Failed(reason) if reason.contains("hdd has disappeared")));
    assert!(matches!(read(&store, file), Err(UnreadableCopy::Unavailable(_))));
    (&*store.chunks).list(ZERO, 0..=u64::MAX).unwrap_err();
    (&*store.chunks).write(ZERO, name(1), b"value").unwrap_err();
    disks.run("rmdir hdd");
}
