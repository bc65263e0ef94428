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
//! # Limitations
//!
//! The watermark is written after each fsync of the log, but is itself fsynced only about once per second. It is exact
//! after a process crash. After a power loss, corruption in the last second of the log can be mistaken for a torn tail.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

/// The name of the file that records how much of the write-ahead log is fsynced. It is in RocksDB's directory so that
/// every copy of the database includes it.
pub(crate) const WATERMARK_FILE: &str = "SYNCED";

/// A file that records how much of the write-ahead log is fsynced, so that a restart can detect lost writes. It holds a
/// RocksDB sequence number as a `u64`, followed by its complement.
#[derive(Debug)]
pub(crate) struct SyncWatermark {
    file: File,
    /// The fsynced RocksDB sequence number that this process last wrote to the watermark file.
    written: Mutex<Option<u64>>,
    needs_fsync: AtomicBool,
}

impl SyncWatermark {
    /// Opens or creates the file that records how much of the write-ahead log is fsynced, and returns it with the
    /// stored sequence number. The number is `None` if it is missing or corrupt.
    pub(crate) fn open(directory: &Path) -> io::Result<(Self, Option<u64>)> {
        let path = directory.join(WATERMARK_FILE);
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        File::open(directory)?.sync_all()?;
        let mut words = [[0; 8]; 2];
        let stored = match file.read_exact_at(words.as_flattened_mut(), 0) {
            Ok(()) => Some(words.map(u64::from_be_bytes)),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => None,
            Err(error) => return Err(error),
        };
        let stored = stored.and_then(|[sequence, complement]| (sequence == !complement).then_some(sequence));
        Ok((Self { file, written: Mutex::default(), needs_fsync: AtomicBool::new(false) }, stored))
    }

    /// Records that the log is fsynced up to `sequence`. The first call replaces the stored value, even a higher one.
    pub(crate) fn advance(&self, sequence: u64) -> io::Result<()> {
        let mut written = self.written.lock().unwrap_or_else(PoisonError::into_inner);
        if Some(sequence) > *written {
            self.file.write_all_at([sequence, !sequence].map(u64::to_be_bytes).as_flattened(), 0)?;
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
