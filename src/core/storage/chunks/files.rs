//! Writing, reading, listing and removal of chunk files.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read};
use std::ops::RangeInclusive;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use quorate_protocol::replica::{ChunkDir, ChunkFile, FileName, ReadError, UnreadableCopy};
use quorate_protocol::types::alignment::{DIRECT_ALIGNMENT, DIRECT_BYTES_MIN, aligned_buffer, is_aligned};
use quorate_protocol::types::{Histogram, PartitionId, Seconds};
use rustix::fs::{Mode, OFlags};

use super::identity::{ChunkDirError, ChunkDirectory, Origin, is_full, random};
use super::{codec, completeness};
use crate::column_family::CfName;
use crate::database::Database;
use crate::directory::DIRECTORY_MODE;
use crate::meta::{self, MetaStore};
use crate::options::StoreOptions;
use crate::stats::StorageStats;

/// The start of the name of a dropped partition's directory.
const DROPPED_PREFIX: &str = "dropped-";
/// The start of the name of a partition's directory that a restored database does not know. The node never removes it.
pub(super) const QUARANTINE_PREFIX: &str = "quarantine-";
/// The number of I/O errors that are all logged. Later ones are logged ever more rarely.
const LOGGED_ERRORS_MAX: u64 = 16;

/// The chunk files of a node, shared by the threads that access them.
#[derive(Debug)]
pub(crate) struct ChunkStore {
    directory: ChunkDirectory,
    database: Arc<Database>,
    partitions: Mutex<BTreeMap<PartitionId, Arc<PartitionDir>>>,
    /// The directories of dropped partitions that remain to be emptied.
    dropped: Mutex<Vec<PathBuf>>,
    health: Mutex<DiskHealth>,
}

/// The speed and the errors of the directory's disk.
#[derive(Debug, Default)]
struct DiskHealth {
    write_times: Histogram<Seconds>,
    /// Reads and writes are watched separately, because either can hang while the other works.
    reads: Activity,
    writes: Activity,
    io_errors: u64,
    corrupt_reads: u64,
    last_error_at: Option<Instant>,
}

/// The running operations of one kind.
#[derive(Debug, Default)]
struct Activity {
    running: usize,
    /// The time since which some have been running without one ending.
    busy_since: Option<Instant>,
}

impl Activity {
    fn start(&mut self) {
        self.running += 1;
        self.busy_since.get_or_insert_with(Instant::now);
    }

    fn finish(&mut self) {
        self.running -= 1;
        self.busy_since = (self.running > 0).then(Instant::now);
    }
}

/// The state of one partition's directory.
#[derive(Debug)]
struct PartitionDir {
    path: PathBuf,
    /// Whether this process has fsynced the directory's entry in its parent. The previous one may not have.
    is_durable: AtomicBool,
    /// The state of each subdirectory in use. Its lock is held while its entries change or are counted.
    subdirs: Mutex<BTreeMap<u8, Arc<Mutex<Subdir>>>>,
    /// The sums over `subdirs`, which can be read while the disk is busy.
    files: AtomicU64,
    bytes: AtomicU64,
}

/// The state of one subdirectory. The counts are too low until it has been scanned.
#[derive(Debug, Default)]
struct Subdir {
    is_durable: bool,
    files: u64,
    bytes: u64,
}

impl PartitionDir {
    fn subdir(&self, number: u8) -> Arc<Mutex<Subdir>> {
        Arc::clone(self.subdirs.lock().entry(number).or_default())
    }

    fn set_usage(&self, subdir: &mut Subdir, files: u64, bytes: u64) {
        self.files.fetch_add(files.wrapping_sub(std::mem::replace(&mut subdir.files, files)), Ordering::Relaxed);
        self.bytes.fetch_add(bytes.wrapping_sub(std::mem::replace(&mut subdir.bytes, bytes)), Ordering::Relaxed);
    }
}

impl ChunkStore {
    /// Opens the chunk directory of `database`, and checks that the two belong together. `data_identity` is the file
    /// system identity of the data directory.
    pub(crate) fn open(
        database: &Arc<Database>,
        options: &StoreOptions,
        data_identity: Vec<u8>,
    ) -> Result<Self, ChunkDirError> {
        let mut is_restored =
            MetaStore::new(database).record(meta::DIR_IDENTITY)?.as_deref() == Some(meta::ROLLED_BACK);
        let find_missing = |path: &Path, origin: Origin| {
            is_restored |= origin != Origin::Resumed;
            completeness::find_missing(database, path, origin)
        };
        let store = Self {
            directory: ChunkDirectory::open(options, data_identity, MetaStore::new(database), find_missing)?,
            database: Arc::clone(database),
            partitions: Mutex::default(),
            dropped: Mutex::default(),
            health: Mutex::default(),
        };
        let partitions = database.partitions();
        let unusable = |source| ChunkDirError::Unusable { path: store.root().to_owned(), source };
        // A crash may have interrupted the drop of a partition at either step.
        for entry in fs::read_dir(store.root()).map_err(unusable)?.collect::<io::Result<Vec<_>>>().map_err(unusable)? {
            let name = entry.file_name().to_string_lossy().into_owned();
            match CfName::parse(&name) {
                Some(CfName::Partition(partition)) if !partitions.contains(&partition) => {
                    if is_restored {
                        store.quarantine_partition(partition).map_err(unusable)?;
                    } else {
                        store.drop_partition(partition);
                    }
                }
                None if is_dropped_name(&name) => store.dropped.lock().push(entry.path()),
                _ => {}
            }
        }
        for partition in partitions {
            store.create_partition(partition);
        }
        Ok(store)
    }

    pub(super) fn root(&self) -> &Path {
        self.directory.path()
    }

    /// Marks the present state of both directories as belonging together. A failure only makes the next start slower.
    pub(crate) fn renew_stamp(&self) {
        if let Err(error) = self.directory.renew_stamp(MetaStore::new(&self.database)) {
            tracing::warn!(%error, "failed to stamp the chunk directory");
        }
    }

    /// Creates a partition's directory, whose absence would make the next start check all rows. If this fails, the
    /// first write tries again.
    pub(crate) fn create_partition(&self, partition: PartitionId) {
        let path = partition_path(self.root(), partition);
        if let Err(error) = self.check_present().and_then(|()| create_dir(&path)) {
            self.report(&path, &error);
        }
    }

    /// Moves the files of a partition aside, to be removed in the background. If the partition returns to this node, it
    /// starts with an empty directory. Call this once the drop of the column family is durable.
    pub(crate) fn drop_partition(&self, partition: PartitionId) {
        let path = partition_path(self.root(), partition);
        let renamed = self.check_present().and_then(|()| random()).and_then(|suffix| {
            let target = self.root().join(format!("{DROPPED_PREFIX}{partition}-{suffix:016x}"));
            fs::rename(&path, &target).map(|()| self.dropped.lock().push(target))
        });
        // Even a rename can need space.
        match renamed.or_else(|error| if is_full(&error) { fs::remove_dir_all(&path) } else { Err(error) }) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => self.report(&path, &error),
            Ok(()) | Err(_) => {}
        }
        // This comes last, because a concurrent scan could count the old files again.
        self.partitions.lock().remove(&partition);
    }

    /// Moves the files of a partition aside and keeps them, because a newer copy of the database may name them.
    fn quarantine_partition(&self, partition: PartitionId) -> io::Result<()> {
        let path = partition_path(self.root(), partition);
        // This succeeds only if the directory is empty.
        if fs::remove_dir(&path).is_ok() {
            return Ok(());
        }
        let suffix = random()?;
        let target = self.root().join(format!("{QUARANTINE_PREFIX}{partition}-{suffix:016x}"));
        fs::rename(&path, &target)?;
        tracing::warn!(
            path = %target.display(),
            "kept the chunk files of a partition that the database lacks; delete them once the cluster is healthy"
        );
        File::open(self.root())?.sync_all()
    }

    /// Removes one subdirectory of a dropped partition. Returns `false` if there is nothing to remove.
    pub(super) fn remove_dropped(&self) -> bool {
        let Some(path) = self.dropped.lock().pop() else { return false };
        let removed = fs::read_dir(&path).and_then(|mut entries| match entries.next().transpose()? {
            Some(entry) if entry.file_type()?.is_dir() => {
                fs::remove_dir_all(entry.path()).map(|()| self.dropped.lock().push(path.clone()))
            }
            _ => fs::remove_dir_all(&path),
        });
        if let Err(error) = removed {
            self.report(&path, &error);
        }
        true
    }

    /// Fails, and stops the node, if the directory has been unmounted, removed or replaced.
    pub(super) fn check_present(&self) -> io::Result<()> {
        let Some(message) = self.directory.find_loss()? else { return Ok(()) };
        self.database.fail(message);
        Err(io::Error::other("the directory has disappeared"))
    }

    /// Adds the chunk files to a sample of the storage stats.
    pub(crate) fn add_to_sample(&self, stats: &mut StorageStats) {
        let partitions = self.partitions.lock();
        for (partition, size) in &mut stats.partitions {
            let Some(dir) = partitions.get(partition) else { continue };
            let bytes = dir.bytes.load(Ordering::Relaxed);
            *size += bytes;
            stats.chunks.bytes += bytes;
            stats.chunks.files += dir.files.load(Ordering::Relaxed);
        }
        let health = self.health.lock();
        stats.chunks.write_times = health.write_times;
        let busy_since = health.reads.busy_since.into_iter().chain(health.writes.busy_since).min();
        stats.chunks.stalled_for = busy_since.map_or_default(|since| since.elapsed());
        stats.chunks.io_errors = health.io_errors;
        stats.chunks.last_error_age = health.last_error_at.map(|at| at.elapsed());
    }

    /// Returns the name and length of each file in one subdirectory, and corrects its counts.
    pub(super) fn scan(&self, partition: PartitionId, number: u8) -> io::Result<Vec<(FileName, u64)>> {
        let dir = self.partition(partition);
        let path = subdir_path(&dir.path, number);
        let state = dir.subdir(number);
        let mut state = state.lock();
        let entries = match fs::read_dir(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            entries => entries.and_then(Iterator::collect),
        };
        let mut files = Vec::new();
        for entry in entries.inspect_err(|error| self.report(&path, error))? {
            let name = entry.file_name().to_str().and_then(FileName::parse);
            let Some(name) = name.filter(|name| FileName::subdirectory(name.position) == number) else { continue };
            match entry.metadata() {
                Ok(metadata) => files.push((name, metadata.len())),
                // The file appears lost, so the scrub reads it. One bad inode must not end the scrub.
                Err(error) => self.report(&entry.path(), &error),
            }
        }
        dir.set_usage(&mut state, files.len() as u64, files.iter().map(|(_, length)| length).sum());
        Ok(files)
    }

    fn partition(&self, partition: PartitionId) -> Arc<PartitionDir> {
        let new = || PartitionDir {
            path: partition_path(self.root(), partition),
            is_durable: AtomicBool::new(false),
            subdirs: Mutex::default(),
            files: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
        };
        Arc::clone(self.partitions.lock().entry(partition).or_insert_with(|| Arc::new(new())))
    }

    /// Creates a file, and makes it and the path to it durable.
    ///
    /// The fsyncs of the directories come last. A journaling file system has then committed their entries with the
    /// file, and shares that commit among concurrent writers.
    fn write_durably(&self, partition: PartitionId, name: FileName, contents: &[u8]) -> io::Result<()> {
        self.check_present()?;
        let dir = self.partition(partition);
        let number = FileName::subdirectory(name.position);
        let subdir_path = subdir_path(&dir.path, number);
        let subdir = dir.subdir(number);
        let mut state = subdir.lock();
        let path = subdir_path.join(name.to_string());
        let create = || File::options().write(true).create_new(true).mode(0o600).open(&path);
        let file = match create() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                if create_dir(&dir.path)? {
                    dir.is_durable.store(false, Ordering::Release);
                }
                state.is_durable = false;
                create_dir(&subdir_path).and_then(|_| create())?
            }
            created => created?,
        };
        if let Err(error) = write_contents(&file, contents) {
            // The partial file was not counted. If it stays, the scrub removes it.
            drop(fs::remove_file(&path));
            return Err(error);
        }
        let files = state.files + 1;
        let bytes = state.bytes + contents.len() as u64;
        dir.set_usage(&mut state, files, bytes);
        let is_subdir_durable = state.is_durable;
        drop(state);
        self.sync(file)?;
        self.sync(File::open(&subdir_path)?)?;
        if !is_subdir_durable {
            self.sync(File::open(&dir.path)?)?;
            if !dir.is_durable.load(Ordering::Acquire) {
                self.sync(File::open(self.root())?)?;
                dir.is_durable.store(true, Ordering::Release);
            }
            subdir.lock().is_durable = true;
        }
        self.check_present()
    }

    /// Fsyncs and closes a file or directory. A failure stops the node: I6 (fsync errors are fatal).
    fn sync(&self, file: File) -> io::Result<()> {
        let synced = file.sync_all();
        drop(file);
        synced.inspect_err(|error| {
            self.database.fail(format!("failed to fsync in the chunk directory {}: {error}", self.root().display()));
        })
    }

    /// Counts and logs an I/O error. A full disk is reported by the disk level instead.
    ///
    /// A file system that has become read-only stops the node, which would otherwise look healthy and store no chunk.
    pub(crate) fn report(&self, path: &Path, error: &io::Error) {
        if is_full(error) {
            return;
        }
        if error.kind() == io::ErrorKind::ReadOnlyFilesystem {
            let root = self.root().display();
            self.database.fail(format!("the chunk directory {root} has become read-only; check its disk"));
        }
        if let Some(errors) = self.count_error(|health| &mut health.io_errors) {
            tracing::error!(path = %path.display(), %error, errors, "an operation in the chunk directory failed");
        }
    }

    /// Counts and logs a read that has found a file missing or corrupt.
    pub(super) fn report_corrupt(&self, partition: PartitionId, file: Option<FileName>, error: &str) {
        let path = file.map_or_default(|name| file_path(self.root(), partition, name));
        if let Some(errors) = self.count_error(|health| &mut health.corrupt_reads) {
            tracing::error!(path = %path.display(), error, errors, "a chunk file is missing or corrupt");
        }
    }

    /// Increments a count of errors, and returns it if this one should be logged.
    fn count_error(&self, count: fn(&mut DiskHealth) -> &mut u64) -> Option<u64> {
        let mut health = self.health.lock();
        health.last_error_at = Some(Instant::now());
        let count = count(&mut health);
        *count += 1;
        Some(*count).filter(|count| *count <= LOGGED_ERRORS_MAX || count.is_power_of_two())
    }
}

impl ChunkDir for &ChunkStore {
    fn write(&mut self, partition: PartitionId, name: FileName, value: &[u8]) -> Result<ChunkFile, String> {
        let started = Instant::now();
        let (codec, contents) = codec::encode(value);
        let length = u32::try_from(contents.len()).expect("decoding limits keep a value below 4 GiB");
        self.health.lock().writes.start();
        let written = self.write_durably(partition, name, &contents);
        self.health.lock().writes.finish();
        written.map_err(|error| {
            self.report(&file_path(self.root(), partition, name), &error);
            format!("cannot write to the chunk directory: {error}")
        })?;
        self.health.lock().write_times.record_time(started.elapsed());
        Ok(ChunkFile { name, codec, length })
    }

    fn read(
        &mut self,
        partition: PartitionId,
        file: ChunkFile,
        _: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), UnreadableCopy> {
        let path = file_path(self.root(), partition, file.name);
        self.health.lock().reads.start();
        let read = read_file(&path, file, out);
        self.health.lock().reads.finish();
        let Err(error) = read else { return Ok(()) };
        // An I/O error says nothing about the contents, and may pass.
        let is_corrupt = matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidData);
        if !is_corrupt {
            self.report(&path, &error);
        }
        let message = format!("cannot read the chunk file {} of partition {partition}: {error}", file.name);
        Err(match self.check_present().is_ok() && is_corrupt {
            true => UnreadableCopy::Corrupt(message),
            false => UnreadableCopy::Unavailable(message),
        })
    }

    fn list(
        &mut self,
        partition: PartitionId,
        positions: RangeInclusive<u64>,
    ) -> Result<Vec<(FileName, u64)>, ReadError> {
        let failed = |error| ReadError(format!("cannot list the chunk directory: {error}"));
        let mut files = Vec::new();
        for number in FileName::subdirectory(*positions.start())..=FileName::subdirectory(*positions.end()) {
            let found = self.scan(partition, number).map_err(failed)?;
            files.extend(found.into_iter().filter(|(name, _)| positions.contains(&name.position)));
        }
        self.check_present().map(|()| files).map_err(failed)
    }

    fn remove(&mut self, partition: PartitionId, name: FileName) {
        if self.check_present().is_err() {
            return;
        }
        let dir = self.partition(partition);
        let number = FileName::subdirectory(name.position);
        let path = file_path(self.root(), partition, name);
        let subdir = dir.subdir(number);
        let mut state = subdir.lock();
        match fs::symlink_metadata(&path).and_then(|metadata| fs::remove_file(&path).map(|()| metadata.len())) {
            Ok(length) => {
                let files = state.files.saturating_sub(1);
                let bytes = state.bytes.saturating_sub(length);
                dir.set_usage(&mut state, files, bytes);
            }
            // The file may have been lost after it was counted. `scan` reports its own errors.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                drop(state);
                drop(self.scan(partition, number));
                state = subdir.lock();
            }
            Err(error) => self.report(&path, &error),
        }
        // An empty subdirectory takes a block and an inode. This fails if it has files that were not counted yet.
        if state.files == 0 {
            drop(fs::remove_dir(subdir_path(&dir.path, number)));
        }
    }
}

/// Writes a new file, with direct I/O if it is large and its file system supports that.
///
/// Filling new pages of the page cache would take a third of an upload's CPU time, and evict the database's pages.
fn write_contents(file: &File, contents: &[u8]) -> io::Result<()> {
    let mut written = 0;
    if contents.len() >= DIRECT_BYTES_MIN && rustix::fs::fcntl_setfl(file, OFlags::DIRECT).is_ok() {
        let blocks = &contents[..contents.len() - contents.len() % DIRECT_ALIGNMENT];
        let copy = (!is_aligned(blocks)).then(|| {
            let mut buffer = aligned_buffer(blocks.len(), 0);
            buffer.extend_from_slice(blocks);
            buffer
        });
        match file.write_all_at(copy.as_deref().unwrap_or(blocks), 0) {
            Ok(()) => written = blocks.len(),
            // The file system needs another alignment.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {}
            Err(error) => return Err(error),
        }
        rustix::fs::fcntl_setfl(file, OFlags::empty())?;
    }
    file.write_all_at(&contents[written..], written as u64)
}

/// Appends the value in a file to `out`. Wrong contents are an error of the kind `InvalidData`.
fn read_file(path: &Path, ChunkFile { codec, length, .. }: ChunkFile, out: &mut Vec<u8>) -> io::Result<()> {
    let invalid = |message: String| io::Error::new(io::ErrorKind::InvalidData, message);
    // Without `NONBLOCK`, a FIFO in place of the file would block this thread, and so the node's shutdown.
    let file = File::from(rustix::fs::open(path, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?);
    let found = file.metadata()?.len();
    if found != u64::from(length) {
        return Err(invalid(format!("it has {found} bytes instead of {length}")));
    }
    let mut file = file.take(found);
    if codec == codec::RAW {
        return file.read_to_end(out).map(drop);
    }
    let mut contents = Vec::with_capacity(usize::try_from(length).unwrap_or_default());
    file.read_to_end(&mut contents)?;
    codec::decompress(codec, &contents, out).map_err(|error| invalid(error.to_string()))
}

/// Creates a private directory, but not its parents. Returns `false` if it already exists.
fn create_dir(path: &Path) -> io::Result<bool> {
    match DirBuilder::new().mode(DIRECTORY_MODE).create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
        created => created.map(|()| true),
    }
}

/// Returns whether `name` is that of a dropped partition's directory.
pub(super) fn is_dropped_name(name: &str) -> bool {
    let parts = name.strip_prefix(DROPPED_PREFIX).and_then(|rest| rest.split_once('-'));
    parts.is_some_and(|(partition, _)| matches!(CfName::parse(partition), Some(CfName::Partition(_))))
}

pub(super) fn partition_path(root: &Path, partition: PartitionId) -> PathBuf {
    root.join(partition.to_string())
}

fn subdir_path(partition: &Path, number: u8) -> PathBuf {
    partition.join(format!("{number:02x}"))
}

pub(super) fn file_path(root: &Path, partition: PartitionId, name: FileName) -> PathBuf {
    subdir_path(&partition_path(root, partition), FileName::subdirectory(name.position)).join(name.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Memory-backed file systems refuse direct I/O, or only pretend to support it.
    #[test]
    fn contents_of_any_length_and_alignment_are_written_with_or_without_direct_io() {
        let mut buffer = aligned_buffer(3 * DIRECT_BYTES_MIN, 0);
        buffer.extend((0..251_u8).cycle().take(3 * DIRECT_BYTES_MIN));
        for directory in [tempfile::tempdir().unwrap(), tempfile::tempdir_in("/dev/shm").unwrap()] {
            for length in [DIRECT_BYTES_MIN - 1, DIRECT_BYTES_MIN, DIRECT_BYTES_MIN + 1, 2 * DIRECT_BYTES_MIN + 250] {
                for start in [0, 1] {
                    let path = directory.path().join(format!("{start}-{length}"));
                    let contents = &buffer[start..start + length];
                    write_contents(&File::create_new(&path).unwrap(), contents).unwrap();
                    assert!(fs::read(&path).unwrap() == contents, "{}", path.display());
                }
            }
        }
    }
}
