//! The file system identity of a data directory, which distinguishes it from any copy, regardless of its path.
//!
//! A copy consists of new files. They may reuse the inode numbers of deleted files, but each has its own birth time,
//! which no copy tool can set. The identity covers two entries that are never recreated while a node uses the
//! directory: the lock file and RocksDB's directory. A restore is thus detected even if the backup omits one of them.
//!
//! # Limitations
//!
//! A restored volume snapshot has the same identity. On a file system without birth times, only the inode numbers are
//! compared; ext4, XFS, Btrfs, ZFS and tmpfs all provide birth times.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::UNIX_EPOCH;

use crate::directory::DataDirectory;

/// Returns the inode numbers and birth times that identify `directory`, for comparison with the stored identity.
pub(crate) fn dir_identity(directory: &DataDirectory) -> io::Result<Vec<u8>> {
    identity_of(&directory.lock_path(), &directory.database_path())
}

/// Returns the identity of the data directory with this lock file and RocksDB directory.
pub(crate) fn identity_of(lock: &Path, database: &Path) -> io::Result<Vec<u8>> {
    let identities = [fs::metadata(lock)?, fs::metadata(database)?].map(|file| file_identity(&file));
    Ok(identities.join(" ").into_bytes())
}

/// Returns the inode number and birth time of one file.
pub(crate) fn file_identity(file: &Metadata) -> String {
    let birth_time = file.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
    format!("{}@{}", file.ino(), birth_time.as_nanos())
}
