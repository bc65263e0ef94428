//! Detects a recovery that dropped fsynced writes.
//!
//! RocksDB replays the write-ahead log up to its first corrupt record and reports success, because it cannot
//! distinguish corruption from the torn tail that a power loss leaves. The *sync watermark* is the sequence number up
//! to which the log is known to be fsynced, kept in a file of its own. A database that opens below it has lost fsynced
//! writes, whether its log was corrupted, truncated or deleted.
//!
//! Such a database has been rolled back, including its purge epoch and replica configurations. It is therefore treated
//! like a restored copy: I4 (unknown is not absent).
//!
//! The file has the number three times, so it survives a flipped bit. Release 0.3 writes only the first two. If the
//! third differs from them, that release may have left the backups outdated (see `meta_backup` and `hints`).
//!
//! # Limitations
//!
//! The watermark is written after each fsync of the log, but is itself fsynced only about once per second. It is exact
//! after a process crash. After a power loss, corruption in the last second of the log can be mistaken for a torn tail.

use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

/// The name of the file that records how much of the write-ahead log is fsynced. It is in RocksDB's directory so that
/// every copy of the database includes it.
pub(crate) const WATERMARK_FILE: &str = "SYNCED";

/// The XOR masks of the three copies of the sequence number. They keep a file of equal bytes from being valid.
const MASKS: [u64; 3] = [0, u64::MAX, 0x5555_5555_5555_5555];

/// A file that records how much of the write-ahead log is fsynced, so that a restart can detect lost writes. It holds a
/// RocksDB sequence number as a `u64`, once for each of the `MASKS`.
#[derive(Debug)]
pub(crate) struct SyncWatermark {
    file: File,
    /// The fsynced RocksDB sequence number that this process last wrote to the watermark file.
    written: Mutex<Option<u64>>,
    needs_fsync: AtomicBool,
    has_current_backups: AtomicBool,
}

impl SyncWatermark {
    /// Opens or creates the file that records how much of the write-ahead log is fsynced, and returns it with the
    /// stored sequence number. The number is `None` if it is missing or corrupt.
    pub(crate) fn open(directory: &Path) -> io::Result<(Self, Option<u64>)> {
        let path = directory.join(WATERMARK_FILE);
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        File::open(directory)?.sync_all()?;
        let mut bytes = Vec::new();
        (&file).take(size_of_val(&MASKS) as u64).read_to_end(&mut bytes)?;
        let (words, _) = bytes.as_chunks();
        let copies: Vec<_> = words.iter().zip(MASKS).map(|(word, mask)| u64::from_be_bytes(*word) ^ mask).collect();
        let (stored, has_current_backups) = match copies[..] {
            [first, second, third] if third == first || third == second => (Some(third), true),
            [first, second, ..] if first == second => (Some(first), false),
            _ => (None, false),
        };
        let has_current_backups = AtomicBool::new(has_current_backups);
        Ok((Self { file, written: Mutex::default(), needs_fsync: AtomicBool::new(false), has_current_backups }, stored))
    }

    /// Returns whether every write since the backups were last refreshed is known to have updated them.
    pub(crate) fn has_current_backups(&self) -> bool {
        self.has_current_backups.load(Ordering::Acquire)
    }

    /// Records that the backups have been refreshed. The next fsync stores this. None may be in progress.
    pub(crate) fn mark_backups_current(&self) {
        self.has_current_backups.store(true, Ordering::Release);
    }

    /// Records that the log is fsynced up to `sequence`. The first call replaces the stored value, even a higher one.
    pub(crate) fn advance(&self, sequence: u64) -> io::Result<()> {
        let mut written = self.written.lock().unwrap_or_else(PoisonError::into_inner);
        if Some(sequence) > *written {
            let mut words = MASKS.map(|mask| sequence ^ mask);
            if !self.has_current_backups() {
                words[2] = 0;
            }
            self.file.write_all_at(words.map(u64::to_be_bytes).as_flattened(), 0)?;
            *written = Some(sequence);
            self.needs_fsync.store(true, Ordering::Release);
        }
        Ok(())
    }

    /// Fsyncs the file that records the write-ahead log's durable position, if that position has changed.
    pub(crate) fn sync(&self) -> io::Result<()> {
        if self.needs_fsync.swap(false, Ordering::AcqRel) { self.file.sync_data() } else { Ok(()) }
    }
}
