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
//! The file has the number three times, so it survives a flipped bit.
//!
//! RocksDB also takes damage near the end of its manifest for a torn write. It would return to an earlier set of table
//! files, and delete the newer ones. The watermark therefore describes the fsynced part of the manifest too, and the
//! database is not opened if that part has changed: I38 (repair does no harm).
//!
//! # Limitations
//!
//! The watermark is written after each fsync of the log, but is itself fsynced only about once per second. It is exact
//! after a process crash. After a power loss, corruption in the last second of the log can be mistaken for a torn tail.
//! After any crash, the same goes for the last second of the manifest.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use xxhash_rust::xxh3::Xxh3Default;

use crate::live_files::{CURRENT_FILE, if_found};

/// The name of the file that records how much of the write-ahead log is fsynced. It is in RocksDB's directory so that
/// every copy of the database includes it.
pub(crate) const WATERMARK_FILE: &str = "SYNCED";

/// The XOR masks of the three copies of the sequence number. They keep a file of equal bytes from being valid.
const MASKS: [u64; 3] = [0, u64::MAX, 0x5555_5555_5555_5555];

/// The number of words that describe the manifest: its number, length and hash, and the complement of their XOR.
const MANIFEST_WORDS: usize = 4;

/// The hash of the first bytes of a manifest.
#[derive(Default)]
struct ManifestPrefix {
    number: u64,
    length: u64,
    hasher: Xxh3Default,
}

impl ManifestPrefix {
    /// Extends the prefix to `length` bytes, or to the end of `manifest`.
    fn extend(&mut self, manifest: &File, length: u64) -> io::Result<()> {
        let added = length.min(manifest.metadata()?.len()).saturating_sub(self.length);
        let mut bytes = vec![0; usize::try_from(added).map_err(io::Error::other)?];
        manifest.read_exact_at(&mut bytes, self.length)?;
        self.hasher.update(&bytes);
        self.length += added;
        Ok(())
    }

    fn to_words(&self) -> [u64; MANIFEST_WORDS] {
        let hash = self.hasher.digest();
        [self.number, self.length, hash, !(self.number ^ self.length ^ hash)]
    }
}

/// Opens the manifest that `CURRENT` names, and returns it with its number.
fn open_manifest(directory: &Path) -> io::Result<Option<(u64, File)>> {
    let Some(current) = if_found(fs::read(directory.join(CURRENT_FILE)))? else { return Ok(None) };
    let current = String::from_utf8_lossy(&current);
    let name = current.trim_end();
    let Some(number) = name.strip_prefix("MANIFEST-").and_then(|number| number.parse().ok()) else { return Ok(None) };
    Ok(if_found(File::open(directory.join(name)))?.map(|file| (number, file)))
}

/// The watermark that the previous process has left. A part that is missing or corrupt is `None`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StoredWatermark {
    pub(crate) sequence: Option<u64>,
    manifest: Option<[u64; MANIFEST_WORDS]>,
}

impl StoredWatermark {
    pub(crate) fn read(directory: &Path) -> io::Result<Self> {
        let mut bytes = Vec::new();
        if let Some(file) = if_found(File::open(directory.join(WATERMARK_FILE)))? {
            file.take(8 * (MASKS.len() + MANIFEST_WORDS) as u64).read_to_end(&mut bytes)?;
        }
        let words: Vec<_> = bytes.as_chunks().0.iter().map(|word| u64::from_be_bytes(*word)).collect();
        let copies: Vec<_> = words.iter().zip(MASKS).map(|(word, mask)| word ^ mask).collect();
        let sequence = match copies[..] {
            [first, second, third] if first == second || first == third => Some(first),
            [_, second, third] if second == third => Some(second),
            _ => None,
        };
        let manifest = words.get(MASKS.len()..).and_then(<[u64]>::first_chunk).copied();
        let manifest = manifest.filter(|[number, length, hash, check]| number ^ length ^ hash == !check);
        Ok(Self { sequence, manifest })
    }

    /// Returns whether the current manifest is an older one, or has lost or changed any fsynced bytes.
    pub(crate) fn is_manifest_corrupt(&self, directory: &Path) -> io::Result<bool> {
        let Some(stored @ [number, length, ..]) = self.manifest else { return Ok(false) };
        let Some((current, file)) = open_manifest(directory)? else { return Ok(false) };
        if current != number {
            return Ok(current < number);
        }
        let mut prefix = ManifestPrefix { number, ..ManifestPrefix::default() };
        prefix.extend(&file, length)?;
        Ok(prefix.to_words() != stored)
    }
}

/// A file that records how much of the write-ahead log is fsynced, so that a restart can detect lost writes. It holds a
/// RocksDB sequence number as a `u64`, once for each of the `MASKS`, and then the `MANIFEST_WORDS`.
pub(crate) struct SyncWatermark {
    file: File,
    /// The fsynced RocksDB sequence number that this process last wrote to the watermark file.
    written: Mutex<Option<u64>>,
    manifest: Mutex<ManifestPrefix>,
    needs_fsync: AtomicBool,
}

impl SyncWatermark {
    /// Opens or creates the file.
    pub(crate) fn open(directory: &Path) -> io::Result<Self> {
        let path = directory.join(WATERMARK_FILE);
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        File::open(directory)?.sync_all()?;
        Ok(Self { file, written: Mutex::default(), manifest: Mutex::default(), needs_fsync: AtomicBool::new(false) })
    }

    /// Fsyncs and records the manifest, if it has grown or been replaced since the last call.
    pub(crate) fn advance_manifest(&self, directory: &Path) -> io::Result<()> {
        let mut prefix = self.manifest.lock();
        let Some((number, file)) = open_manifest(directory)? else { return Ok(()) };
        if number != prefix.number {
            // A power loss must not bring back the previous `CURRENT`.
            File::open(directory)?.sync_all()?;
            *prefix = ManifestPrefix { number, ..ManifestPrefix::default() };
        }
        let length = file.metadata()?.len();
        if length > prefix.length {
            // RocksDB may be between a write and its own fsync.
            file.sync_data()?;
            prefix.extend(&file, length)?;
            let words = prefix.to_words().map(u64::to_be_bytes);
            self.file.write_all_at(words.as_flattened(), size_of_val(&MASKS) as u64)?;
            self.needs_fsync.store(true, Ordering::Release);
        }
        Ok(())
    }

    /// Records that the log is fsynced up to `sequence`. The first call replaces the stored value, even a higher one.
    pub(crate) fn advance(&self, sequence: u64) -> io::Result<()> {
        let mut written = self.written.lock();
        if Some(sequence) > *written {
            let words = MASKS.map(|mask| (sequence ^ mask).to_be_bytes());
            self.file.write_all_at(words.as_flattened(), 0)?;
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
