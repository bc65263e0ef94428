//! Detects live files that another program has removed, replaced or truncated.
//!
//! Writes and fsyncs to an unlinked file succeed, so RocksDB would not notice before the next start. A thread therefore
//! compares the directory with the files that it has seen there. It checks a file *first*, and *then* asks whether the
//! file is live. RocksDB deletes only obsolete files, which never become live again, so its deletions raise no alarm.
//! Neither does a file that was already missing at the start, or an I/O error other than "not found".
//!
//! After a loss, the thread fails the database, which stops the node, and saves the data (see [`rescue`]).
//!
//! The thread never writes to the database, so it also samples whether RocksDB is stalling writes.
//!
//! # Limitations
//!
//! A table or blob file that changes in place is corrupt, which is left to `corruption_monitor`. A truncation that
//! cuts only what a log has gained since the last check is left to `sync_watermark`.

mod rescue;

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirEntryExt, FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant, SystemTime};

use rocksdb::properties::MIN_LOG_NUMBER_TO_KEEP;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};

use crate::database::Database;
use crate::sampling::sample_write_stall;
use crate::space::blob_usage;
use crate::sync_watermark::WATERMARK_FILE;
use crate::threads::StorageThread;

/// The shortest pause between checks, while files come and go. A deleted file keeps its space until the next check.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// The interval at which new files are opened while RocksDB creates them. One that is removed sooner may be lost.
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The longest pause between checks.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The pause as a multiple of a check's duration, so that a large directory takes about 1% of a core.
const PAUSE_FACTOR: u32 = 100;
/// The number of bytes at the end of a log that the next check compares: one page.
const TAIL_BYTES: usize = 4096;
/// The length of a record header in a write-ahead log or manifest. No header consists of zeros.
const HEADER_BYTES: usize = 7;
pub(crate) const CURRENT_FILE: &str = "CURRENT";

/// A handle to the thread that watches the live files. Dropping it waits for a last check, and for any rescue.
#[derive(Debug)]
pub(crate) struct FileWatcher {
    pub(crate) held_max: usize,
    _thread: StorageThread,
}

impl FileWatcher {
    /// Starts the thread, which keeps up to `held_max` files open.
    pub(crate) fn spawn(database: Arc<Database>, lock_path: PathBuf, held_max: usize) -> io::Result<Self> {
        let path = fs::canonicalize(database.db().path())?;
        let events = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)
            .and_then(|fd| inotify::add_watch(&fd, &path, WatchFlags::CREATE | WatchFlags::DELETE).map(|_| fd))
            .inspect_err(|error| {
                tracing::warn!(%error, "cannot notice the removal of a new data file; raise the fs.inotify limits");
            });
        let mut files = LiveFiles {
            database,
            directory: File::open(&path)?,
            path,
            lock_inode: Inode::of(&fs::metadata(&lock_path)?),
            lock_path,
            events: events.ok(),
            files: BTreeMap::new(),
            held_max,
        };
        files.find_changes()?;
        Ok(Self { held_max, _thread: StorageThread::with_channel("file-watch", move |stopped| files.run(stopped))? })
    }
}

/// A file in RocksDB's directory that the next start needs while it is live.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum DataFile {
    Watermark,
    Manifest(u64),
    Wal(u64),
    Blob(u64),
    Table(u64),
}

impl DataFile {
    fn parse(name: &str) -> Option<Self> {
        let file = match name.split_once(['.', '-']) {
            Some(("MANIFEST", number)) => Self::Manifest(number.parse().ok()?),
            Some((number, "log")) => Self::Wal(number.parse().ok()?),
            Some((number, "blob")) => Self::Blob(number.parse().ok()?),
            Some((number, "sst")) => Self::Table(number.parse().ok()?),
            _ => Self::Watermark,
        };
        (file.name() == name).then_some(file)
    }

    fn name(self) -> String {
        match self {
            Self::Watermark => WATERMARK_FILE.to_owned(),
            Self::Manifest(number) => format!("MANIFEST-{number:06}"),
            Self::Wal(number) => format!("{number:06}.log"),
            Self::Blob(number) => format!("{number:06}.blob"),
            Self::Table(number) => format!("{number:06}.sst"),
        }
    }

    fn is_log(self) -> bool {
        matches!(self, Self::Manifest(_) | Self::Wal(_))
    }
}

/// The way in which a path has ceased to lead to its file's contents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum FileChange {
    #[error("removed or renamed")]
    Removed,
    #[error("replaced")]
    Replaced,
    #[error("truncated or overwritten")]
    Truncated,
}

/// The identity of a file for as long as it exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Inode {
    device: u64,
    number: u64,
}

impl Inode {
    fn of(metadata: &Metadata) -> Self {
        Self { device: metadata.dev(), number: metadata.ino() }
    }

    fn check(self, path: &Path) -> io::Result<Option<FileChange>> {
        let Some(metadata) = if_found(fs::metadata(path))? else { return Ok(Some(FileChange::Removed)) };
        Ok((Self::of(&metadata) != self).then_some(FileChange::Replaced))
    }
}

/// The state of a file at its last check.
#[derive(Debug, Default)]
struct FileState {
    inode: Option<Inode>,
    /// The open file, which keeps its contents readable after a removal.
    held: Option<File>,
    modified: Option<SystemTime>,
    length: u64,
    /// The last bytes of a log. The next append after a truncation restores the length, but leaves zeros here.
    tail: Vec<u8>,
}

impl FileState {
    fn check(&mut self, file: DataFile, path: &Path) -> io::Result<Option<FileChange>> {
        let Some(metadata) = if_found(fs::metadata(path))? else { return Ok(Some(FileChange::Removed)) };
        if *self.inode.get_or_insert(Inode::of(&metadata)) != Inode::of(&metadata) {
            return Ok(Some(FileChange::Replaced));
        }
        let length = metadata.len();
        let modified = metadata.modified().ok();
        if !file.is_log() || length == self.length && modified == self.modified {
            return Ok(None);
        }
        let log = File::open(path)?;
        let read_before = |end: u64| {
            let mut bytes = vec![0; usize::try_from(end).unwrap_or(usize::MAX).min(TAIL_BYTES)];
            let start = end - bytes.len() as u64;
            log.read_exact_at(&mut bytes, start).map(|()| bytes)
        };
        if length < self.length
            || read_before(self.length)? != self.tail
            || read_before(length.min(HEADER_BYTES as u64))? == [0; HEADER_BYTES]
        {
            return Ok(Some(FileChange::Truncated));
        }
        self.tail = read_before(length)?;
        self.length = length;
        self.modified = modified;
        Ok(None)
    }
}

/// The state of the thread that watches the live files.
struct LiveFiles {
    database: Arc<Database>,
    /// RocksDB's directory, wherever it is now.
    directory: File,
    /// The canonical path that `directory` had at the start.
    path: PathBuf,
    lock_path: PathBuf,
    lock_inode: Inode,
    /// An inotify instance, which also reports a file that is created and removed between two checks.
    events: Option<OwnedFd>,
    files: BTreeMap<DataFile, FileState>,
    held_max: usize,
}

impl LiveFiles {
    fn run(mut self, stopped: &Receiver<()>) {
        let mut pause = PAUSE_MIN;
        let mut checked_at = Instant::now();
        let mut changed_at = checked_at;
        let mut is_stopping = false;
        while !is_stopping {
            let interval = if changed_at.elapsed() < PAUSE_MAX { BUSY_POLL_INTERVAL } else { PAUSE_MIN };
            is_stopping = stopped.recv_timeout(interval) != Err(RecvTimeoutError::Timeout);
            if self.read_events() {
                changed_at = Instant::now();
            }
            let is_due = checked_at.elapsed() >= if changed_at > checked_at { pause } else { PAUSE_MAX };
            // A move or a mount causes no event.
            let has_moved = matches!(self.check_directory(), Ok(Some(_)));
            sample_write_stall(&self.database);
            if !(is_due || has_moved || is_stopping) {
                continue;
            }
            checked_at = Instant::now();
            match self.find_loss() {
                Ok(None) => {}
                Ok(Some((path, change))) => return self.rescue(&path, change),
                // The health check reports a failing disk.
                Err(error) => tracing::debug!(%error, "failed to check the live files; will retry"),
            }
            pause = (checked_at.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX);
        }
    }

    /// Tracks the files that were created or removed since the last call, and returns whether there were any.
    fn read_events(&mut self) -> bool {
        let Some(events) = &self.events else { return false };
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut reader = inotify::Reader::new(events, &mut buffer);
        let mut has_events = false;
        while let Ok(event) = reader.next() {
            has_events = true;
            if let Some(file) = event.file_name().and_then(|name| DataFile::parse(name.to_str().ok()?)) {
                let has_room = self.files.len() < self.held_max;
                self.files.entry(file).or_insert_with(|| {
                    let held = if has_room { File::open(self.path.join(file.name())).ok() } else { None };
                    let inode = held.as_ref().and_then(|held| Some(Inode::of(&held.metadata().ok()?)));
                    FileState { inode, held, ..FileState::default() }
                });
            }
        }
        has_events
    }

    /// Returns a live file or directory that is no longer in place.
    fn find_loss(&mut self) -> io::Result<Option<(PathBuf, FileChange)>> {
        if let Some(change) = self.check_directory()? {
            return Ok(Some((self.path.clone(), change)));
        }
        if let Some(change) = self.lock_inode.check(&self.lock_path)? {
            return Ok(Some((self.lock_path.clone(), change)));
        }
        let changes = self.find_changes()?;
        let manifest = match self.current_manifest()? {
            Ok(manifest) => manifest,
            Err(change) => return Ok(Some((self.path.join(CURRENT_FILE), change))),
        };
        let is_live = liveness(&self.database, Some(manifest));
        for (file, change) in changes {
            if is_live(file) {
                return Ok(Some((self.path.join(file.name()), change)));
            }
            self.files.remove(&file);
        }
        Ok(None)
    }

    fn check_directory(&self) -> io::Result<Option<FileChange>> {
        Inode::of(&self.directory.metadata()?).check(self.database.db().path())
    }

    /// Tracks new files, and returns those that have changed, whether they are live or not.
    fn find_changes(&mut self) -> io::Result<Vec<(DataFile, FileChange)>> {
        let mut listed = BTreeMap::new();
        for entry in fs::read_dir(&self.path)? {
            let entry = entry?;
            if let Some(file) = entry.file_name().to_str().and_then(DataFile::parse) {
                self.files.entry(file).or_default();
                listed.insert(file, entry.ino());
            }
        }
        let mut held = self.files.values().filter(|state| state.held.is_some()).count();
        let mut changes = Vec::new();
        for (file, state) in &mut self.files {
            if !file.is_log() && state.inode.is_some_and(|inode| listed.get(file) == Some(&inode.number)) {
                continue;
            }
            let path = self.path.join(file.name());
            match state.check(*file, &path) {
                Ok(Some(change)) => changes.push((*file, change)),
                Ok(None) if state.held.is_none() && held < self.held_max => {
                    state.held = File::open(&path).ok();
                    held += 1;
                }
                Ok(None) => {}
                Err(error) => tracing::debug!(%error, path = %path.display(), "failed to check a file; will retry"),
            }
        }
        Ok(changes)
    }

    /// Returns the manifest that the `CURRENT` file names, or what has happened to that file.
    fn current_manifest(&self) -> io::Result<Result<DataFile, FileChange>> {
        let Some(text) = if_found(fs::read(self.path.join(CURRENT_FILE)))? else { return Ok(Err(FileChange::Removed)) };
        let named = String::from_utf8_lossy(&text).strip_suffix('\n').and_then(DataFile::parse);
        let Some(file @ DataFile::Manifest(_)) = named else { return Ok(Err(FileChange::Truncated)) };
        let is_known = self.files.contains_key(&file) || self.path.join(file.name()).try_exists()?;
        Ok(if is_known { Ok(file) } else { Err(FileChange::Replaced) })
    }
}

/// Returns a function that decides whether a file is live. It lists the table and blob files once, when first needed.
fn liveness(database: &Database, manifest: Option<DataFile>) -> impl Fn(DataFile) -> bool {
    let tables = LazyCell::new(move || -> BTreeSet<_> {
        let files = database.db().live_files().unwrap_or_default();
        files.iter().filter_map(|file| DataFile::parse(file.name.trim_start_matches('/'))).collect()
    });
    let blobs = LazyCell::new(move || -> BTreeSet<_> {
        let families = database.families();
        families.iter().flat_map(|family| blob_usage(database, family.name())).map(|blob| blob.number).collect()
    });
    move |file| match file {
        DataFile::Watermark => true,
        DataFile::Manifest(_) => Some(file) == manifest,
        DataFile::Wal(number) => {
            matches!(database.db().property_int_value(MIN_LOG_NUMBER_TO_KEEP), Ok(Some(oldest)) if number >= oldest)
        }
        DataFile::Blob(number) => blobs.contains(&number),
        DataFile::Table(_) => tables.contains(&file),
    }
}

/// Converts an error that proves the absence of a file to `None`.
pub(crate) fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
        result => result.map(Some),
    }
}
