//! The data directory, its permissions and the lock that restricts it to one process.
//!
//! Two processes would corrupt a RocksDB database. RocksDB has its own lock, but its error names neither the holder nor
//! a remedy, and it is released when the database is reopened to create partitions. This module uses flock(2) on
//! `<path>/lock`. The kernel releases that lock however the process exits, so it cannot become stale.
//!
//! The directory has mode 0700, because it contains all stored values and the keys for context tokens, and RocksDB
//! creates world-readable files. The exception is the root of a volume that Kubernetes shares with a pod through
//! `fsGroup`: it belongs to root and has the setgid bit. A node cannot change its mode, and restricts the database's
//! subdirectory instead.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions, TryLockError};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::Mode;

/// An error from creating or locking the data directory. Its contents are unchanged.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum DirectoryError {
    /// The directory cannot be created, read or locked.
    #[error("cannot use the data directory {}: {source}", path.display())]
    Unusable { path: PathBuf, source: std::io::Error },
    /// Other users can access the directory, and it either contains unrelated files or its mode cannot be changed.
    #[error(
        "the data directory {} is accessible to other users (mode {mode:04o}), which would expose stored values \
         and secret keys; use a dedicated directory, such as a new subdirectory, or run: {chown}chmod 700 {}",
        path.display(), path.display()
    )]
    InsecurePermissions { path: PathBuf, mode: u32, chown: String },
    /// Another process holds the directory's lock. A retry is safe once that process has exited.
    #[error(
        "the data directory {} is in use by {holder}; stop that quorate process (`fuser {}/lock` finds it) or \
         configure a different directory", path.display(), path.display()
    )]
    InUse { path: PathBuf, holder: String },
}

/// A data directory that this process has locked for exclusive use.
#[derive(Debug)]
pub(crate) struct DataDirectory {
    path: PathBuf,
    lock: File,
}

impl Drop for DataDirectory {
    fn drop(&mut self) {
        // A child process that is being spawned shares the descriptor, so closing it might not release the lock.
        drop(self.lock.unlock());
    }
}

impl DataDirectory {
    /// Creates the directory if needed, restricts it to its owner and locks it.
    pub(crate) fn open(path: &Path) -> Result<Self, DirectoryError> {
        let failed = |source| DirectoryError::Unusable { path: path.to_owned(), source };
        let created = !path.exists();
        DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(path).map_err(failed)?;
        restrict_permissions(path)?;
        let mut lock = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(path.join(LOCK_FILE))
            .map_err(failed)?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(DirectoryError::InUse { path: path.to_owned(), holder: lock_holder(&mut lock) });
            }
            Err(TryLockError::Error(source)) => return Err(failed(source)),
        }
        write_pid(&mut lock).map_err(failed)?;
        if created {
            sync_dir_entry(path).map_err(failed)?;
        }
        Ok(Self { path: path.to_owned(), lock })
    }

    /// Returns the path of the data directory.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the path of the lock file, which is created once and never replaced.
    pub(crate) fn lock_path(&self) -> PathBuf {
        self.path.join(LOCK_FILE)
    }

    /// Returns whether an fsync failed in this directory and the possible data loss has not been recorded yet.
    pub(crate) fn is_unsynced(&self) -> bool {
        self.path.join(UNSYNCED_FILE).exists()
    }

    /// Durably removes the marker of a failed fsync, once the possible data loss has been recorded.
    pub(crate) fn clear_unsynced(&self) -> io::Result<()> {
        match fs::remove_file(self.path.join(UNSYNCED_FILE)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Ok(()) | Err(_) => File::open(&self.path)?.sync_all(),
        }
    }

    /// Returns the path of the RocksDB subdirectory.
    pub(crate) fn database_path(&self) -> PathBuf {
        self.path.join(DATABASE_DIRECTORY)
    }
}

/// Sets the umask so that only this process's user can access the files that it creates from now on.
pub fn set_private_umask() {
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
}

/// Removes group and other permissions from the data directory. Fails instead if it contains unrelated files, because
/// it may then be a shared directory.
fn restrict_permissions(path: &Path) -> Result<(), DirectoryError> {
    let failed = |source| DirectoryError::Unusable { path: path.to_owned(), source };
    let metadata = fs::metadata(path).map_err(failed)?;
    let mode = metadata.mode() & 0o777;
    if mode & !DIRECTORY_MODE == 0 {
        return Ok(());
    }
    let user = rustix::process::geteuid().as_raw();
    // Only the owner can change the mode, and mode 0700 under another owner would lock this node out.
    let chown = if metadata.uid() == user { String::new() } else { format!("chown {user} {} && ", path.display()) };
    let insecure = || DirectoryError::InsecurePermissions { path: path.to_owned(), mode, chown: chown.clone() };
    if !path.join(LOCK_FILE).exists() && !is_empty(path).map_err(failed)? {
        return Err(insecure());
    }
    if metadata.uid() == 0 && user != 0 && Mode::from_raw_mode(metadata.mode()).contains(Mode::SGID) {
        // This fails if another user has created the subdirectory. A new one is protected by the umask.
        return match fs::set_permissions(path.join(DATABASE_DIRECTORY), Permissions::from_mode(DIRECTORY_MODE)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(insecure()),
            Ok(()) | Err(_) => Ok(()),
        };
    }
    fs::set_permissions(path, Permissions::from_mode(mode & DIRECTORY_MODE)).map_err(|_| insecure())?;
    let previous_mode = format!("{mode:04o}");
    tracing::warn!(
        path = %path.display(),
        previous_mode,
        "the data directory was accessible to other users; restricted it to its owner"
    );
    Ok(())
}

/// Returns whether a directory is empty, ignoring the `lost+found` that `mkfs` creates.
pub(crate) fn is_empty(path: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(path)? {
        if entry?.file_name() != "lost+found" {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Creates a marker file that tells the next process that an fsync failed. A file is needed because the database
/// accepts no more writes. Failure to create the file is only logged, because such a disk will soon fail other checks.
pub(crate) fn mark_unsynced(path: &Path) {
    if let Err(error) = File::create(path.join(UNSYNCED_FILE)).and_then(|file| file.sync_all()) {
        tracing::error!(%error, "failed to create the marker file that records an fsync failure");
    }
}

/// Writes this process's ID into the lock file, for the error message of a competing process.
fn write_pid(lock: &mut File) -> io::Result<()> {
    lock.set_len(0)?;
    writeln!(lock, "{}", std::process::id())
}

/// Returns a description of the process that holds the lock, based on the lock file.
fn lock_holder(lock: &mut File) -> String {
    let mut text = String::new();
    let read = lock.take(HOLDER_BYTES_MAX).read_to_string(&mut text);
    match (read, text.trim().parse::<u32>()) {
        (Ok(_), Ok(pid)) => format!("process {pid}"),
        _ => "another process".to_owned(),
    }
}

/// Fsyncs a new directory and its parent, because an fsync of a file does not persist directory entries.
pub(crate) fn sync_dir_entry(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()?;
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => File::open(parent)?.sync_all(),
        Some(_) | None => Ok(()),
    }
}

/// Permissions of the data directory: full access for the owner only.
pub(crate) const DIRECTORY_MODE: u32 = 0o700;
pub(crate) const DATABASE_DIRECTORY: &str = "rocksdb";
const LOCK_FILE: &str = "lock";
const UNSYNCED_FILE: &str = "unsynced";
/// Maximum number of bytes read from the lock file. A process ID has at most ten digits.
const HOLDER_BYTES_MAX: u64 = 16;
