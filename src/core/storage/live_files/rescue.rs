//! Saves the data of a database that has lost live files, before the process exits and their contents are freed.
//!
//! A removed file is copied back from a descriptor. Flushing all memtables makes a truncated write-ahead log obsolete.
//! RocksDB itself writes a new manifest when it closes, if the current one is missing or has the wrong size. A file
//! that is in the way gets the suffix `.replaced`. A directory that has taken the database's place is left alone.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use rocksdb::properties::{NUM_ENTRIES_ACTIVE_MEM_TABLE, NUM_IMMUTABLE_MEM_TABLE};

use super::{CURRENT_FILE, DataFile, FileChange, LiveFiles, if_found, liveness};
use crate::database::sync_wal;
use crate::dir_identity::identity_of;
use crate::directory::{DIRECTORY_MODE, is_empty, sync_dir_entry};
use crate::{flusher, meta, meta_backup};

/// The time that the other program gets to finish, so that it does not also remove the copies.
const SETTLE_TIME: Duration = Duration::from_millis(300);
/// The longest wait for the next flush to finish. On a failing disk, none does.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(20);
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(100);
const DESCRIPTORS: &str = "/proc/self/fd";

impl LiveFiles {
    /// Fails the database because of the loss of `path`, and saves its data.
    pub(super) fn rescue(mut self, path: &Path, change: FileChange) {
        let message = format!(
            "{} was {change} while in use; keep other programs, such as log cleanup jobs, out of the data directory, \
             undo any move or mount of it, and start the node again",
            path.display()
        );
        tracing::error!("{message}");
        self.database.fail(message);
        match self.save() {
            Ok(()) => tracing::warn!("saved the database"),
            Err(error) => tracing::error!(%error, "failed to save all of the database; it needs the other replicas"),
        }
    }

    fn save(&mut self) -> io::Result<()> {
        // If the process is killed from here on, the copy of the manifest must still find its files.
        self.database.db().disable_file_deletions().map_err(io::Error::other)?;
        thread::sleep(SETTLE_TIME);
        self.read_events();
        let recreated = self.recreate_directory();
        if recreated.is_err() || !matches!(self.check_directory(), Ok(None)) {
            // Closing the database would write a manifest into the directory that now has its path.
            std::mem::forget(Arc::clone(&self.database));
            self.database.db().cancel_all_background_work(true);
            return recreated.and_then(|()| self.save_moved());
        }
        // This waits for the last commit.
        drop(self.database.commit(|| Ok(())));
        let restored = self.restore_files();
        self.flush_memtables()?;
        // Without this record, a new lock file or directory would look like a restored backup. Flushing it also makes
        // all earlier write-ahead logs obsolete.
        File::options().append(true).create(true).open(&self.lock_path)?;
        let identity = identity_of(&self.lock_path, &self.path)?;
        let gate = self.database.swap_gate.begin_backed_up_write();
        meta_backup::write(&self.database, &[(meta::DIR_IDENTITY, Some(identity))]).map_err(io::Error::other)?;
        drop(gate);
        self.flush_memtables()?;
        sync_dir_entry(&self.path).and(restored)
    }

    /// Replaces RocksDB's directory, and the data directory, if they were deleted and no other files took their place.
    fn recreate_directory(&mut self) -> io::Result<()> {
        if self.directory.metadata()?.nlink() > 0 {
            return Ok(());
        }
        for path in self.path.parent().into_iter().chain([self.path.as_path()]) {
            if !path.try_exists()? {
                DirBuilder::new().mode(DIRECTORY_MODE).create(path)?;
                sync_dir_entry(path)?;
            }
        }
        if !is_empty(&self.path)? {
            return Err(io::Error::other("its directory was deleted, and other files are in its place"));
        }
        self.directory = File::open(&self.path)?;
        Ok(())
    }

    /// Completes a directory that was moved or mounted over with the files that RocksDB has since created at its path.
    fn save_moved(&mut self) -> io::Result<()> {
        sync_wal(self.database.db()).map_err(io::Error::other)?;
        let Some(path) = if_found(fs::canonicalize(self.database.db().path()))? else { return Ok(()) };
        self.path = path;
        let is_live = liveness(&self.database, None);
        let is_wal = |file: &DataFile| matches!(file, DataFile::Wal(_));
        let current_wal = self.open_files().into_keys().rfind(is_wal);
        for entry in fs::read_dir(&self.path)? {
            let entry = entry?;
            let Some(file) = entry.file_name().to_str().and_then(DataFile::parse) else { continue };
            let is_foreign = is_wal(&file) && Some(file) > current_wal;
            let target = descriptor_path(&self.directory).join(file.name());
            if is_live(file) && !is_foreign && !target.try_exists()? {
                install(File::open(entry.path())?, &target)?;
            }
        }
        self.directory.sync_all()
    }

    /// Copies the lost live files back. A failure does not keep it from trying the other files.
    fn restore_files(&mut self) -> io::Result<()> {
        let changes = self.find_changes()?;
        let named = self.current_manifest()?.ok();
        let manifest = named.or_else(|| self.files.keys().copied().rfind(|file| matches!(file, DataFile::Manifest(_))));
        let mut result = Ok(());
        if let (None, Some(manifest)) = (named, manifest) {
            result = install(format!("{}\n", manifest.name()).as_bytes(), &self.path.join(CURRENT_FILE));
        }
        let open_files = self.open_files();
        let is_live = liveness(&self.database, manifest);
        for (file, change) in changes.into_iter().filter(|(file, _)| is_live(*file)) {
            let path = self.path.join(file.name());
            let held = self.files.get_mut(&file).and_then(|state| state.held.take());
            let restored = match held.or_else(|| self.reopen(open_files.get(&file)?, file)) {
                Some(source) if change != FileChange::Truncated => install(source, &path),
                _ if matches!(file, DataFile::Manifest(_)) => set_aside(&path),
                _ if file.is_log() => Ok(()),
                _ => Err(io::Error::other("a lost file was not open")),
            };
            if let Err(error) = restored {
                tracing::error!(%error, path = %path.display(), "failed to restore a file");
                result = Err(error);
            }
        }
        self.directory.sync_all().and(result)
    }

    /// Returns the paths of this process's descriptors for the files that are, or were, at the database's path.
    fn open_files(&self) -> BTreeMap<DataFile, PathBuf> {
        let descriptors = fs::read_dir(DESCRIPTORS).into_iter().flatten().flatten().map(|entry| entry.path());
        descriptors.filter_map(|descriptor| Some((self.file_of(&descriptor)?, descriptor))).collect()
    }

    fn file_of(&self, descriptor: &Path) -> Option<DataFile> {
        let target = fs::read_link(descriptor).ok()?;
        DataFile::parse(target.strip_prefix(&self.path).ok()?.to_str()?.trim_end_matches(" (deleted)"))
    }

    /// Opens `file` through a descriptor of RocksDB, unless that has since been closed or reused.
    fn reopen(&self, descriptor: &Path, file: DataFile) -> Option<File> {
        File::open(descriptor).ok().filter(|opened| self.file_of(&descriptor_path(opened)) == Some(file))
    }

    fn flush_memtables(&self) -> io::Result<()> {
        let mut remaining = usize::MAX;
        let mut progress_at = Instant::now();
        while progress_at.elapsed() < FLUSH_TIMEOUT {
            let mut families = self.database.families();
            families.retain(|family| {
                let count = |property| self.database.int_property(family.name(), property);
                count(NUM_ENTRIES_ACTIVE_MEM_TABLE) + count(NUM_IMMUTABLE_MEM_TABLE) > 0
            });
            if families.is_empty() {
                return Ok(());
            }
            if families.len() < remaining {
                remaining = families.len();
                progress_at = Instant::now();
            }
            for family in &families {
                flusher::flush(&self.database, family, false);
            }
            thread::sleep(FLUSH_POLL_INTERVAL);
        }
        Err(io::Error::other("timed out flushing the memtables"))
    }
}

fn descriptor_path(file: &File) -> PathBuf {
    Path::new(DESCRIPTORS).join(file.as_raw_fd().to_string())
}

/// Writes a file that appears at `path` only once it is complete.
fn install(mut contents: impl Read, path: &Path) -> io::Result<()> {
    let staged = path.with_file_name("rescue.new");
    let mut file = File::create(&staged)?;
    if let Err(error) = io::copy(&mut contents, &mut file).and_then(|_| file.sync_all()) {
        // The flushes need the space.
        drop(fs::remove_file(&staged));
        return Err(error);
    }
    set_aside(path)?;
    fs::rename(staged, path)
}

fn set_aside(path: &Path) -> io::Result<()> {
    if_found(fs::rename(path, path.with_added_extension("replaced"))).map(drop)
}
