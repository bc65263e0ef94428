//! Distinguishes bad sectors from passing I/O errors.
//!
//! Both fail with the same error code. The failed read is therefore repeated about once a second. Its file counts as
//! corrupt once it has failed for [`CONFIRM_AFTER`] while other files were readable, and only as long as that holds.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::num::NonZeroU64;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::fs::Advice;
use rustix::io::Errno;

use super::POLL_INTERVAL;
use crate::column_family::CfName;
use crate::database::Database;
use crate::space::number_after;

/// The time for which a read must keep failing. It is the timeout after which Linux resets a disk.
pub(crate) const CONFIRM_AFTER: Duration = Duration::from_secs(30);
/// The number of other files that show whether the disk works.
const SAMPLE_FILES: usize = 5;

/// The first failed read of each table or blob file, by file name.
#[derive(Debug, Default)]
pub(crate) struct BadSectors(Mutex<BTreeMap<String, FailedRead>>);

#[derive(Debug, Clone)]
struct FailedRead {
    family: CfName,
    bytes: Range<u64>,
    since: Instant,
    is_confirmed: bool,
}

impl BadSectors {
    /// Records an I/O error, of which RocksDB provides only the text. Returns whether its file has a bad sector.
    pub(crate) fn record(&self, family: CfName, message: &str) -> bool {
        let has_code = |code: Errno| code.to_string().split(" (").next().is_some_and(|text| message.contains(text));
        if ![Errno::IO, Errno::BADMSG, Errno::UCLEAN].into_iter().any(has_code) {
            return false;
        }
        let Some(file) = file_in_error(message) else { return false };
        let offset = number_after(message, " offset ").unwrap_or(0);
        let end = offset.saturating_add(number_after(message, " len ").unwrap_or(u64::MAX));
        let read = FailedRead { family, bytes: offset..end, since: Instant::now(), is_confirmed: false };
        self.0.lock().entry(file.to_owned()).or_insert(read).is_confirmed
    }

    /// Repeats the failed reads. Returns whether one of them may be a bad sector that was not confirmed before.
    pub(crate) fn poll(&self, database: &Database, now: Instant) -> bool {
        let failed = self.0.lock().clone();
        if failed.is_empty() {
            return false;
        }
        let dir = database.db().path();
        let tables = database.db().live_files().unwrap_or_default();
        let names = tables.iter().map(|file| file.name.trim_start_matches('/'));
        let others: Vec<_> = names.filter(|name| !failed.contains_key(*name)).take(SAMPLE_FILES).collect();
        let readable = others.iter().filter(|name| read_uncached(&dir.join(name), &(0..4096)).is_ok()).count();
        let is_disk_readable = 2 * readable > others.len();
        let mut has_new = false;
        for (file, mut read) in failed {
            let error = read_uncached(&dir.join(&file), &read.bytes).err();
            let Some(error) = error.filter(|error| error.kind() != io::ErrorKind::NotFound) else {
                self.0.lock().remove(&file);
                continue;
            };
            if !is_disk_readable {
                read.since = now;
            }
            has_new |= is_disk_readable && !read.is_confirmed;
            let was_confirmed = read.is_confirmed;
            read.is_confirmed = now.saturating_duration_since(read.since) >= CONFIRM_AFTER;
            if read.is_confirmed && !was_confirmed {
                database.record_corruption(read.family, &format!("{file} has a bad sector: {error}"));
            }
            self.0.lock().insert(file, read);
        }
        let are_tables_unreadable = !is_disk_readable && !self.0.lock().is_empty();
        database.stats.io.are_tables_unreadable.store(are_tables_unreadable, Ordering::Relaxed);
        has_new
    }
}

/// Runs a read that tolerates damage and that the node needs to start. Repeats it while its error may yet prove to be
/// a bad sector, which would otherwise fail every start.
pub(crate) fn read_at_startup<T, E>(database: &Database, mut read: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    loop {
        match read() {
            Ok(found) => return Ok(found),
            Err(_) if database.bad_sectors.poll(database, Instant::now()) => std::thread::sleep(POLL_INTERVAL),
            // The salvage thread may just have confirmed it.
            Err(_) => return read(),
        }
    }
}

/// Returns the name of the table or blob file that an error message mentions.
pub(super) fn file_in_error(message: &str) -> Option<&str> {
    message.rsplit(['/', ':', ' ']).find(|word| matches!(word.split_once('.'), Some((_, "sst" | "blob"))))
}

/// Reads a part of a file from the disk. The page cache would work even without one.
pub(super) fn read_uncached(path: &Path, bytes: &Range<u64>) -> io::Result<()> {
    let mut file = File::open(path)?;
    let length = (bytes.end - bytes.start).min(file.metadata()?.len());
    rustix::fs::fadvise(&file, bytes.start, NonZeroU64::new(length), Advice::DontNeed)?;
    file.seek(SeekFrom::Start(bytes.start))?;
    io::copy(&mut file.take(length), &mut io::sink()).map(drop)
}
