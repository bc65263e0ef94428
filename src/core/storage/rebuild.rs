//! Replaces a corrupt column family with the copy that `salvage` has staged in `<data>/rebuild/p0007.part/`.
//!
//! ```text
//!   1 commit   fsync the write-ahead log and the copy, and rename the copy to p0007/
//!   2 swap     drop and recreate the column family, and ingest hard links to the staged files
//!   3 retire   rename p0007/ back to p0007.part/, fsync, and remove it
//! ```
//!
//! A crash before the first rename leaves the corrupt column family unchanged. After it, the next open resumes at
//! step 2. This can be repeated safely, because nothing else writes to the column family before the second rename.
//!
//! Corrupt `hints` and `feed` that the running node has not replaced are replaced here when the database is opened,
//! because the shards read them as they start.
//!
//! `meta` needs no staged copy; see `meta_backup`.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rocksdb::{WriteBatch, WriteOptions};

use crate::column_family::CfName;
use crate::database::{Database, DiskFailure};
use crate::hints::refresh_config_backup;
use crate::meta;
use crate::meta::{MetaError, MetaStore};
use crate::salvage::bad_sectors::read_at_startup;
use crate::salvage::reader::SalvageReader;
use crate::salvage::stage::{CopyMode, StagedCopy};
use crate::space::{SpaceChange, write_with_replaced};

/// An error from rebuilding a corrupt column family.
///
/// Either the column family is unchanged or its readable data has been copied completely, so the rebuild resumes when
/// the database is next opened.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum RebuildError {
    /// A file in the staging or quarantine directory could not be accessed.
    #[error("cannot access {}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    /// A RocksDB operation failed.
    #[error("RocksDB error: {0}")]
    RocksDb(String),
    /// The list of corrupt column families could not be read or written.
    #[error(transparent)]
    Meta(#[from] MetaError),
    /// The copy does not fit on the disk.
    #[error("the copy needs {needed} bytes of free disk space, but only {free} are available; free some space")]
    NoSpace { needed: u64, free: u64 },
    /// The copy would lack rows that were readable when it was planned.
    #[error("more data has become unreadable during the copy")]
    NewDamage,
    /// The store is closing, or the column family or its copy is no longer needed.
    #[error("the column family is no longer in use")]
    Canceled,
}

impl From<DiskFailure> for RebuildError {
    fn from(DiskFailure(message): DiskFailure) -> Self {
        Self::RocksDb(message)
    }
}

impl From<rocksdb::Error> for RebuildError {
    fn from(error: rocksdb::Error) -> Self {
        Self::RocksDb(error.into_string())
    }
}

/// The crash-safe replacement of column families with their staged copies.
pub(crate) struct Rebuilder<'a> {
    database: &'a Database,
    data_dir: &'a Path,
}

impl<'a> Rebuilder<'a> {
    pub(crate) fn new(database: &'a Database) -> Self {
        let path = database.db().path();
        Self { database, data_dir: path.parent().unwrap_or(path) }
    }

    /// Finishes interrupted swaps, restores the marks of corrupt column families, and rebuilds `hints` and `feed` if
    /// they are corrupt. This must run before any shard uses the database.
    pub(crate) fn run(&self) -> Result<(), RebuildError> {
        let database = self.database;
        self.staged_families()?.into_iter().try_for_each(|name| self.resume(name))?;
        let meta = MetaStore::new(database);
        let mut recorded = parse_names(meta.record(meta::CORRUPT_FAMILIES)?.as_deref().unwrap_or_default());
        if recorded.remove(&CfName::Feed) || database.is_corrupt(CfName::Feed) {
            database.drop_family(CfName::Feed)?;
            database.create_family(CfName::Feed)?;
            meta.apply(&[(meta::CORRUPT_FAMILIES, Some(encode_names(&recorded)))])?;
            tracing::error!("discarded the feed logs because they were corrupt; watches use those of the other nodes");
        }
        for name in recorded {
            database.record_corruption(name, "the previous process found the corruption");
        }
        if read_at_startup(database, || self.stage_hints())? {
            self.commit(CfName::Hints)?;
            self.resume(CfName::Hints)?;
        }
        read_at_startup(database, || refresh_config_backup(database))
    }

    /// Swaps in the committed copy of `hints`, and returns whether there is one. [`Self::run`] still resumes that swap.
    pub(crate) fn restore_staged_hints(&self) -> Result<bool, RebuildError> {
        if !self.staged_families()?.contains(&CfName::Hints) {
            return Ok(false);
        }
        self.swap(CfName::Hints).map(|()| true)
    }

    /// Reads all hints, as the shards are about to. Returns whether they are corrupt and have been staged.
    fn stage_hints(&self) -> Result<bool, RebuildError> {
        let reader = SalvageReader::new(self.database, CfName::Hints)?;
        let gaps = reader.find_gaps()?;
        if self.database.is_corrupt(CfName::Hints) && gaps.spans().is_empty() && reader.is_intact()? {
            // The previous process stopped before it could record its salvage, or the damage has passed.
            self.database.forget_corruption(CfName::Hints);
        }
        if !self.database.is_corrupt(CfName::Hints) {
            return Ok(false);
        }
        let mut copy = StagedCopy::create(&reader, &gaps, CopyMode::Discard, 0)?;
        copy.complete(&reader)?;
        tracing::error!(kept = copy.kept, gaps = gaps.spans().len(), "giving up the unreadable hints");
        Ok(true)
    }

    /// Replaces a column family of the running node with its complete copy. An error after the commit stops the node,
    /// because the next open would undo any further writes.
    pub(crate) fn replace(&self, name: CfName) -> Result<(), RebuildError> {
        let replaced = self.commit(name).and_then(|()| self.swap(name)).and_then(|()| self.retire_staged(name));
        replaced
            .inspect_err(|error| drop(self.database.fail(format!("failed to replace column family {name}: {error}"))))
    }

    /// Durably makes the staged copy the authoritative one.
    pub(crate) fn commit(&self, name: CfName) -> Result<(), RebuildError> {
        sync(&self.partial_dir(name))?;
        sync(self.data_dir)?;
        // Otherwise a power loss could keep a batch in the copy, but lose its rows in other column families.
        self.database.sync()?;
        let dir = self.data_dir.join(REBUILD_DIR);
        fs::rename(self.partial_dir(name), dir.join(name.to_string())).map_err(io_error(&dir))?;
        sync(&dir)
    }

    /// Swaps in a committed copy while the database is being opened.
    fn resume(&self, name: CfName) -> Result<(), RebuildError> {
        self.swap(name)?;
        let meta = MetaStore::new(self.database);
        let mut corrupt = parse_names(meta.record(meta::CORRUPT_FAMILIES)?.as_deref().unwrap_or_default());
        corrupt.remove(&name);
        meta.apply(&[(meta::CORRUPT_FAMILIES, Some(encode_names(&corrupt)))])?;
        self.retire_staged(name)?;
        tracing::error!(family = %name, "rebuilt a corrupt column family from its readable data; see quarantine/");
        remove_dir(&self.partial_dir(name))
    }

    /// Returns the column families for which an interrupted rebuild left a complete copy of the readable data. Removes
    /// partial copies left by a crash.
    fn staged_families(&self) -> Result<Vec<CfName>, RebuildError> {
        let dir = self.data_dir.join(REBUILD_DIR);
        let entries = match fs::read_dir(&dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(io_error(&dir))?,
        };
        let mut names = Vec::new();
        for entry in entries {
            let entry = entry.map_err(|source| RebuildError::Io { path: dir.clone(), source })?;
            let path = entry.path();
            match entry.file_name().to_str().and_then(CfName::parse) {
                Some(name) => names.push(name),
                _ if path.is_dir() => fs::remove_dir_all(&path).map_err(|source| RebuildError::Io { path, source })?,
                _ => {}
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    /// Replaces a column family with its committed copy. Idempotent.
    pub(crate) fn swap(&self, name: CfName) -> Result<(), RebuildError> {
        let dir = self.data_dir.join(REBUILD_DIR).join(name.to_string());
        // RocksDB unlinks the files that it ingests, but a retry after a crash needs them.
        let links = dir.join("links");
        recreate_dir(&links)?;
        let mut files = Vec::new();
        for entry in fs::read_dir(&dir).map_err(io_error(&dir))? {
            let entry = entry.map_err(io_error(&dir))?;
            let link = links.join(entry.file_name());
            if link.extension().is_some_and(|extension| extension == "sst") {
                fs::hard_link(entry.path(), &link).map_err(io_error(&link))?;
                files.push(link);
            }
        }
        files.sort();
        let family = self.database.replace_family(name, files)?;
        // This resets the stored count of replaced bytes.
        let change = (family, SpaceChange::default());
        write_with_replaced(self.database, WriteBatch::default(), &WriteOptions::default(), &[change])?;
        Ok(())
    }

    /// Durably marks a staged copy as obsolete. Otherwise a restart would swap it in again and lose newer writes.
    pub(crate) fn retire_staged(&self, name: CfName) -> Result<(), RebuildError> {
        let dir = self.data_dir.join(REBUILD_DIR);
        fs::rename(dir.join(name.to_string()), self.partial_dir(name)).map_err(io_error(&dir))?;
        sync(&dir)
    }

    /// Returns the directory that holds the data salvaged from a corrupt column family while that copy is incomplete or
    /// no longer needed.
    pub(crate) fn partial_dir(&self, name: CfName) -> PathBuf {
        self.data_dir.join(REBUILD_DIR).join(format!("{name}.part"))
    }
}

/// Parses a list of column family names, one per line. Skips unknown names.
pub(crate) fn parse_names(record: &[u8]) -> BTreeSet<CfName> {
    String::from_utf8_lossy(record).lines().filter_map(CfName::parse).collect()
}

/// Encodes a list of column family names, one per line.
pub(crate) fn encode_names(names: &BTreeSet<CfName>) -> Vec<u8> {
    names.iter().flat_map(|name| [name.to_string(), "\n".to_owned()]).collect::<String>().into_bytes()
}

pub(crate) fn io_error(path: &Path) -> impl FnOnce(io::Error) -> RebuildError {
    move |source| RebuildError::Io { path: path.to_owned(), source }
}

pub(crate) fn sync(path: &Path) -> Result<(), RebuildError> {
    File::open(path).and_then(|file| file.sync_all()).map_err(io_error(path))
}

/// Removes a directory with its contents, if it exists.
pub(crate) fn remove_dir(path: &Path) -> Result<(), RebuildError> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(io_error(path)),
    }
}

pub(crate) fn recreate_dir(path: &Path) -> Result<(), RebuildError> {
    remove_dir(path).and_then(|()| fs::create_dir_all(path).map_err(io_error(path)))
}

/// The subdirectory of the data directory that temporarily holds the data salvaged from corrupt column families.
const REBUILD_DIR: &str = "rebuild";

#[cfg(test)]
mod tests {
    use quorate_protocol::types::PartitionId;

    use super::*;

    #[test]
    fn name_records_parse_and_skip_invalid_lines() {
        let names = BTreeSet::from([CfName::Hints, CfName::Partition(PartitionId::new(7))]);
        assert_eq!(parse_names(&encode_names(&names)), names);
        assert_eq!(parse_names(b"p0007\nwhat is this\n"), BTreeSet::from([CfName::Partition(PartitionId::new(7))]));
    }
}
