//! Where a data directory lies, as its file system tells: a copy of it lies elsewhere, whatever it is called.
//!
//! A copy is made of new files. They may get the numbers (inodes) of files that were removed, but each has the time of
//! its own birth, which no copying tool can set. Two are looked at, which nobody makes anew while a node uses a
//! directory: the lock, and RocksDB's directory; so it does not matter which of the two a backup leaves out.
//!
//! *Caveats.* A snapshot of a volume that is put back has the very same files. A file system that tells no birth times
//! (few do not: ext4, XFS, Btrfs, ZFS and tmpfs tell them) leaves the numbers alone.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::time::UNIX_EPOCH;

use crate::directory::DataDirectory;

/// The place of a directory, to be compared with what was kept in it.
pub(crate) fn dir_identity(directory: &DataDirectory) -> io::Result<Vec<u8>> {
    let identities = [fs::metadata(directory.lock_path())?, fs::metadata(directory.database_path())?]
        .map(|file| file_identity(&file));
    Ok(identities.join(" ").into_bytes())
}

fn file_identity(file: &Metadata) -> String {
    let birth_time = file.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
    format!("{}@{}", file.ino(), birth_time.as_nanos())
}
