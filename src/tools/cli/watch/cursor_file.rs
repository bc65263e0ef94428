//! The file in which `quorate watch` keeps its cursor, as one line of text.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use quorate_client::WatchCursor;
use quorate_pki::files::{self, FileAccess};
use quorate_pki::text;

use crate::exit_code::UsageError;
use crate::output;

/// Maximum number of bytes that are read from the file. It exceeds the length of any cursor.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// A cursor file that no other process uses.
pub(super) struct CursorFile {
    path: PathBuf,
    /// The cursor in the file, or `None` if the file does not exist yet.
    cursor: Option<WatchCursor>,
    /// The lock is on a separate file, because each save replaces the cursor file.
    _lock: File,
}

impl CursorFile {
    /// Locks and reads the file. Only a missing file starts a new watch, because that skips changes.
    pub(super) fn open(path: &Path) -> anyhow::Result<Self> {
        let lock_path = path.with_added_extension("lock");
        let lock = files::append(&lock_path).with_context(|| format!("cannot create {}", lock_path.display()))?;
        match lock.try_lock() {
            Err(std::fs::TryLockError::WouldBlock) => {
                bail!("another process uses the cursor file {}; give each watch its own file", path.display())
            }
            locked => locked.with_context(|| format!("cannot lock {}", lock_path.display()))?,
        }
        let mut bytes = Vec::new();
        let cursor = match File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)) {
            Ok(_) => Some(text::decode_lossy(&bytes).trim().parse::<WatchCursor>().map_err(|error| {
                UsageError(format!("cannot use {}: {error}; to start over, remove that file", path.display()))
            })?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
        };
        Ok(Self { path: path.to_owned(), cursor, _lock: lock })
    }

    pub(super) const fn cursor(&self) -> Option<&WatchCursor> {
        self.cursor.as_ref()
    }

    /// Replaces the cursor if it has changed. The caller must have flushed the changes that it covers.
    pub(super) fn save(&mut self, cursor: &WatchCursor) -> anyhow::Result<()> {
        if self.cursor() == Some(cursor) {
            return Ok(());
        }
        // Otherwise a power loss could keep the cursor and lose the lines before it.
        output::sync_stdout().context("cannot sync standard output")?;
        files::replace(&self.path, format!("{cursor}\n").as_bytes(), FileAccess::Private)
            .with_context(|| format!("cannot write the cursor file {}", self.path.display()))?;
        self.cursor = Some(cursor.clone());
        Ok(())
    }
}
