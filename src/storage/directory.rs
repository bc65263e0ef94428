//! The data directory, and the lock that keeps it to one process.
//!
//! Two processes on one RocksDB destroy it. RocksDB has a lock of its own, but its message names neither the owner nor
//! the way out, and it lets go while partitions are created (the database is closed and opened again). Ours is a
//! flock(2) on `<path>/lock`: the kernel drops it when the process dies, however it dies, so there is no stale lock.
//!
//! The directory is its owner's alone, mode 0700: the keys of context tokens and everybody's values are in it, and
//! RocksDB makes files that all may read.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions, TryLockError};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::Mode;

/// The data directory is not this process's to use. Nothing in it changed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the text of an error says what its fields are")]
pub enum DirectoryError {
    /// The directory cannot be made, read or locked.
    #[error("the data directory {} cannot be used: {source}", path.display())]
    Unusable { path: PathBuf, source: std::io::Error },
    /// Others may look into it, and it has things in it that are not a node's.
    #[error(
        "the data directory {} is open to others (mode {mode:04o}), and holds everybody's values and keys; give this \
         node a directory of its own, or close this one: {chown}chmod 700 {}", path.display(), path.display()
    )]
    OpenToOthers { path: PathBuf, mode: u32, chown: String },
    /// Another process has it. Retry when that one has ended.
    #[error(
        "the data directory {} is in use by {holder}, another quorate; stop that one (`fuser {}/lock` finds it) or \
         give this one a directory of its own", path.display(), path.display()
    )]
    InUse { path: PathBuf, holder: String },
}

/// A data directory that this process has to itself.
#[derive(Debug)]
pub(crate) struct DataDirectory {
    path: PathBuf,
    /// Dropping it unlocks; a field for that only.
    _lock: File,
}

impl DataDirectory {
    /// Creates the directory when there is none, readable by its owner only (token keys are in it), and locks it.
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
        Ok(Self { path: path.to_owned(), _lock: lock })
    }

    /// The data directory.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The file that is locked. It is made with the directory, and never again.
    pub(crate) fn lock_path(&self) -> PathBuf {
        self.path.join(LOCK_FILE)
    }

    /// Whether an fsync failed here, and nobody has taken note of what that may have cost.
    pub(crate) fn is_unsynced(&self) -> bool {
        self.path.join(UNSYNCED_FILE).exists()
    }

    /// Somebody has taken note.
    pub(crate) fn clear_unsynced(&self) -> io::Result<()> {
        match fs::remove_file(self.path.join(UNSYNCED_FILE)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Ok(()) | Err(_) => File::open(&self.path)?.sync_all(),
        }
    }

    /// RocksDB's directory inside it.
    pub(crate) fn database_path(&self) -> PathBuf {
        self.path.join("rocksdb")
    }
}

/// Files that this process makes from now on are its user's alone, whatever mode they are asked for with.
pub fn set_private_umask() {
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
}

/// Takes a directory that others may look into from them. Not one with other things in it: it may be everybody's.
fn restrict_permissions(path: &Path) -> Result<(), DirectoryError> {
    let failed = |source| DirectoryError::Unusable { path: path.to_owned(), source };
    let metadata = fs::metadata(path).map_err(failed)?;
    let mode = metadata.mode() & 0o777;
    if mode & !DIRECTORY_MODE == 0 {
        return Ok(());
    }
    let user = rustix::process::geteuid().as_raw();
    // Who is not its owner cannot close it, and `chmod` by its owner would close it to this node.
    let chown = if metadata.uid() == user { String::new() } else { format!("chown {user} {} && ", path.display()) };
    let open_to_others = || DirectoryError::OpenToOthers { path: path.to_owned(), mode, chown: chown.clone() };
    if !path.join(LOCK_FILE).exists() && !is_empty(path).map_err(failed)? {
        return Err(open_to_others());
    }
    fs::set_permissions(path, Permissions::from_mode(mode & DIRECTORY_MODE)).map_err(|_| open_to_others())?;
    let was = format!("{mode:04o}");
    tracing::warn!(path = %path.display(), was, "the data directory was open to others; it is not now");
    Ok(())
}

/// Whether nothing is in a directory but what `mkfs` puts into a new volume.
fn is_empty(path: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(path)? {
        if entry?.file_name() != "lost+found" {
            return Ok(false);
        }
    }
    Ok(true)
}

/// An fsync failed in the data directory. A file beside the database says so, for the database takes nothing more; a
/// disk that does not take this either is doubted for other reasons soon.
pub(crate) fn mark_unsynced(path: &Path) {
    if let Err(error) = File::create(path.join(UNSYNCED_FILE)).and_then(|file| file.sync_all()) {
        tracing::error!(%error, "it could not be noted that an fsync failed");
    }
}

/// Writes our process id into the lock file, for whoever meets the lock.
fn write_pid(lock: &mut File) -> io::Result<()> {
    lock.set_len(0)?;
    writeln!(lock, "{}", std::process::id())
}

/// Who has the lock, as far as the lock file tells.
fn lock_holder(lock: &mut File) -> String {
    let mut text = String::new();
    let read = lock.take(HOLDER_BYTES_MAX).read_to_string(&mut text);
    match (read, text.trim().parse::<u32>()) {
        (Ok(_), Ok(pid)) => format!("process {pid}"),
        _ => "another process".to_owned(),
    }
}

/// Makes a new directory's own entry durable: an fsync of a file does not cover the name of its directory.
fn sync_dir_entry(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()?;
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => File::open(parent)?.sync_all(),
        Some(_) | None => Ok(()),
    }
}

/// Its owner may do everything, nobody else anything.
const DIRECTORY_MODE: u32 = 0o700;
const LOCK_FILE: &str = "lock";
const UNSYNCED_FILE: &str = "unsynced";
/// A process id has at most ten digits; whatever else is in the file is not ours.
const HOLDER_BYTES_MAX: u64 = 16;
