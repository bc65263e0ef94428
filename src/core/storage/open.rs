//! Opens the database: replays the write-ahead log, finds corrupt column families and checks format versions.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_protocol::formats::FormatLevel;
use quorate_protocol::types::{PartitionId, plural};
use rocksdb::{ColumnFamilyDescriptor, DB, Options, ReadOptions};

use crate::bit_errors::correct_shared_files;
use crate::blob_file::BlobFile;
use crate::chunks::ChunkDirError;
use crate::column_family::{CfName, FORMAT, FORMAT_KEY, count_partitions, parse_format};
use crate::corruption_monitor::disable_recorded_compactions;
use crate::database::{Database, DiskFailure, SyncFn, is_corruption};
use crate::directory::{DATABASE_DIRECTORY, DirectoryError};
use crate::format_file::{self, FORMAT_MIN};
use crate::meta::{self, MetaError, MetaStore};
use crate::meta_backup;
use crate::options::StoreOptions;
use crate::rebuild::{RebuildError, Rebuilder};
use crate::salvage::bad_sectors::read_at_startup;
use crate::salvage::reader::SalvageReader;
use crate::space::load_replaced;
use crate::stats::SharedStats;
use crate::sync_watermark::{StoredWatermark, SyncWatermark, WATERMARK_FILE};
use crate::tuning::Tuning;

/// An error from opening the database in a data directory. The stored data is unchanged.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum OpenError {
    /// The data directory cannot be created or locked.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// The chunk directory cannot be used with this data directory.
    #[error(transparent)]
    ChunkDir(#[from] ChunkDirError),
    /// Shards of this process still hold the database, which is a bug in the caller.
    #[error("cannot reopen {}: it is in use by {}; stop all shards first", path.display(), plural(shards, "shard"))]
    ShardsRunning { path: PathBuf, shards: usize },
    /// RocksDB failed to open the database, for a reason other than corruption.
    #[error("RocksDB cannot open {}: {message}", path.display())]
    RocksDb { path: PathBuf, message: String },
    /// Essential RocksDB files are corrupt or missing. The data must be restored from the other replicas.
    #[error("the RocksDB files in {} are corrupt: {message}; {}", path.display(), recovery_advice(path))]
    Corrupt { path: PathBuf, message: String },
    /// The database has a newer format than this build supports. RocksDB has not opened it.
    #[error(
        "{} has storage format {found}, but this version supports at most {max}; a newer quorate wrote it, so \
         use that version or a later one; the data is unchanged", path.display()
    )]
    FormatNewer { path: PathBuf, found: u16, max: u16 },
    /// A column family has a newer format version than this build supports.
    #[error(
        "column family {family} in {} has format {found}, but this version supports only format {FORMAT}; a newer \
         quorate wrote it, so use that version or a later one", path.display()
    )]
    FormatUnknown { path: PathBuf, family: String, found: u16 },
    /// The directory has an older format, which is not converted.
    #[error(
        "{} has storage format {found}, but this version needs at least {FORMAT_MIN}; the data is unchanged; back up \
         the cluster with quorate 0.4.0, and restore the backup into a new cluster", path.display()
    )]
    FormatOutdated { path: PathBuf, found: u16 },
    /// A column family contains data but no valid format version record.
    #[error(
        "column family {family} in {} has no valid format record, so it is corrupt or was not created by quorate; {}",
        path.display(), recovery_advice(path)
    )]
    FormatMissing { path: PathBuf, family: String },
    /// The format version record is unreadable, so the column family's data cannot be interpreted.
    #[error(
        "cannot read the format record of column family {family} in {}: {message}; {}",
        path.display(), recovery_advice(path)
    )]
    FormatUnreadable { path: PathBuf, family: String, message: String },
    /// The database contains a column family that this version never creates.
    #[error(
        "{} has an unknown column family {family:?}; another program or a newer quorate created it", path.display()
    )]
    FamilyUnknown { path: PathBuf, family: String },
    /// The sync watermark, the format file or the lock file could not be read or created.
    #[error("failed to open {}: {source}; check the disk and start this node again", path.display())]
    File { path: PathBuf, source: std::io::Error },
    /// Fsynced writes were lost when an already booted node reopened its database. The next boot reports the loss.
    #[error("the write-ahead log in {} is corrupt; check the disk and restart this node", path.display())]
    RolledBack { path: PathBuf },
    /// The node metadata that shows how the previous process ended, such as the clean-shutdown marker, could not be
    /// read or written.
    #[error("cannot access the startup records in {}: {source}", path.display())]
    Meta { path: PathBuf, source: MetaError },
    /// A column family could not be read or rebuilt. No readable data is lost, and the next open resumes the rebuild.
    #[error(
        "cannot read or rebuild a column family in {}: {source}; check the disk and restart this node", 
        path.display()
    )]
    Rebuild { path: PathBuf, source: RebuildError },
    /// A storage thread could not be started.
    #[error("failed to start a storage thread for {}: {source}", path.display())]
    Thread { path: PathBuf, source: std::io::Error },
}

impl OpenError {
    /// Classifies an error from opening RocksDB as corruption or as another failure.
    fn from_rocksdb(path: &Path, error: rocksdb::Error) -> Self {
        let is_corrupt = is_corruption(&error);
        let path = path.to_owned();
        let message = error.into_string();
        match is_corrupt {
            true => Self::Corrupt { path, message },
            false => Self::RocksDb { path, message },
        }
    }
}

/// Returns the instructions for replacing an unusable data directory, for use in error messages.
pub(crate) fn recovery_advice(database: &Path) -> String {
    let data_dir = database.parent().unwrap_or(database).display();
    format!(
        "to restore this node from the other replicas, confirm that `quorate cluster can-stop` succeeds for it, \
         move {data_dir} away, empty storage.chunk_dir if it is set, and restart the node, which rejoins through its \
         `seeds`; `quorate status` shows when the restore is complete"
    )
}

/// Refuses a data directory of another storage format before the lock file or the permissions are changed. Any other
/// error is left to the later steps, which describe it better.
pub(crate) fn reject_other_format(options: &StoreOptions) -> Result<(), OpenError> {
    match format_file::check(&options.path.join(DATABASE_DIRECTORY), options.supported_level) {
        Err(error @ (OpenError::FormatOutdated { .. } | OpenError::FormatNewer { .. })) => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Opens the database, creating `meta`, `hints`, `feed` and `partitions` if they are missing. Handles corrupt column
/// families and checks all format versions.
pub(crate) fn open_database(
    path: &Path,
    supported: FormatLevel,
    tuning: &Tuning,
    partitions: &[PartitionId],
    sync: SyncFn,
    stats: Arc<SharedStats>,
) -> Result<Database, OpenError> {
    format_file::check(path, supported)?;
    let synced = check_shared_files(path)?.sequence;
    let options = tuning.db_options();
    let mut names = existing_families(&options, path)?;
    names.extend([CfName::Meta, CfName::Hints, CfName::Feed]);
    names.extend(partitions.iter().copied().map(CfName::Partition));
    names.sort_unstable();
    names.dedup();

    // Create missing column families in bulk at open. Creating them one by one makes RocksDB rewrite and reparse the
    // options of all of them each time (rocksdb #5117).
    replay_wal_strictly(tuning, path, &names)?;
    let family_options = tuning.cf_options(count_partitions(&names));
    let descriptor = |name: &CfName| ColumnFamilyDescriptor::new(name.to_string(), family_options.get(*name).clone());
    let descriptors: Vec<_> = names.iter().map(descriptor).collect();
    let db =
        DB::open_cf_descriptors(&options, path, descriptors).map_err(|error| OpenError::from_rocksdb(path, error))?;
    let watermark =
        SyncWatermark::open(path).map_err(|source| OpenError::File { path: path.join(WATERMARK_FILE), source })?;
    let database = Database::new(db, names, tuning, family_options, sync, watermark, stats);
    let failed = |source| OpenError::Rebuild { path: path.parent().unwrap_or(path).to_owned(), source };
    read_at_startup(&database, || meta_backup::load(&database)).map_err(failed)?;
    // After a crash in a swap of `hints`, the backup is in the staged copy. Writes must not hide a rollback, however.
    if database.meta_cache.records().is_none()
        && synced.is_some_and(|synced| synced <= database.db().latest_sequence_number())
        && Rebuilder::new(&database).restore_staged_hints().map_err(failed)?
    {
        read_at_startup(&database, || meta_backup::load(&database)).map_err(failed)?;
    }
    disable_recorded_compactions(&database);
    check_watermark(&database, synced)?;
    // Another format has different keys, so never rebuild a database that this version does not understand.
    if check_format(&database, CfName::Meta)? {
        handle_corrupt_families(&database).map_err(failed)?;
    }
    check_formats(&database)?;
    meta_backup::refresh(&database).map_err(|error| failed(error.into()))?;
    read_at_startup(&database, || meta_backup::rebuild_if_corrupt(&database)).map_err(failed)?;
    // Only the cluster's level may keep an earlier release out, and that level is not known here.
    format_file::raise(path, FormatLevel::OLDEST, supported)?;
    load_replaced(&database);
    database.sync_watermark().map_err(|error| failed(error.into()))?;
    Ok(database)
}

/// Corrects and verifies the files that RocksDB reads first, before it can draw conclusions from their damage.
fn check_shared_files(path: &Path) -> Result<StoredWatermark, OpenError> {
    let failed = |source| OpenError::File { path: path.to_owned(), source };
    let stored = StoredWatermark::read(path).map_err(failed)?;
    correct_shared_files(path, stored.sequence.unwrap_or(0)).map_err(failed)?;
    if stored.is_manifest_corrupt(path).map_err(failed)? {
        let message = "fsynced records of the MANIFEST file are corrupt or missing".to_owned();
        return Err(OpenError::Corrupt { path: path.to_owned(), message });
    }
    Ok(stored)
}

/// Detects lost writes: marks the data directory as rolled back unless RocksDB recovered up to `synced`, the last
/// sequence number known to be fsynced. This must precede all other writes and fsyncs, which would destroy the
/// evidence.
fn check_watermark(database: &Database, synced: Option<u64>) -> Result<(), OpenError> {
    let path = database.db().path();
    let recovered = database.db().latest_sequence_number();
    if synced.is_some_and(|synced| synced <= recovered) {
        return Ok(());
    }
    let meta = MetaStore::new(database);
    let meta_error = |source| OpenError::Meta { path: path.to_owned(), source };
    // A directory without an identity is treated as an empty one anyway.
    if check_format(database, CfName::Meta)? && meta.identity().map_err(meta_error)?.is_some() {
        let problem = match synced {
            Some(_) => "the write-ahead log is corrupt or incomplete, and fsynced writes are lost",
            None => "the sync watermark is missing or corrupt, so fsynced writes may be lost",
        };
        tracing::error!(path = %path.display(), synced, recovered, "{problem}; check the disk");
        meta.apply(&[(meta::DIR_IDENTITY, Some(meta::ROLLED_BACK.to_vec()))]).map_err(meta_error)?;
    }
    let reset = database.sync().and_then(|_| database.sync_watermark());
    reset.map_err(|DiskFailure(message)| OpenError::RocksDb { path: path.to_owned(), message })
}

/// Marks the column families with obvious damage, and runs the rebuilds that must precede the start of the shards.
fn handle_corrupt_families(database: &Database) -> Result<(), RebuildError> {
    for name in database.families().iter().map(|family| family.name()) {
        read_at_startup(database, || SalvageReader::new(database, name)?.get(FORMAT_KEY))?;
        if let Some(file) = BlobFile::list(database, name).iter().find(|file| file.is_incomplete(database)) {
            database.record_corruption(name, &format!("{} is missing or truncated", file.path.display()));
        }
    }
    Rebuilder::new(database).run()
}

fn check_formats(database: &Database) -> Result<(), OpenError> {
    let mut unformatted = Vec::new();
    for family in database.families() {
        if !check_format(database, family.name())? {
            unformatted.push(family.name());
        }
    }
    if unformatted.is_empty() {
        return Ok(());
    }
    let path = database.db().path();
    let failed = |failed: DiskFailure| OpenError::RocksDb { path: path.to_owned(), message: failed.0 };
    database.write_formats(&unformatted).map_err(failed)?;
    database.sync().map(|_| ()).map_err(failed)
}

/// Returns `true` if the column family has the supported format version, and `false` if it is new and empty. Anything
/// else is an error.
fn check_format(database: &Database, name: CfName) -> Result<bool, OpenError> {
    if name == CfName::Meta && database.is_corrupt(name) && database.meta_cache.records().is_some() {
        // The rebuild writes the record again. The `FORMAT` file has already been checked.
        return Ok(true);
    }
    let path = database.db().path().to_owned();
    let family = name.to_string();
    let (record, empty) = match format_record(database, name) {
        Ok(found) => found,
        // The error may pass, so it must not come with the advice to replace the directory.
        Err(error) if !database.detect_damage(name, &error) => return Err(OpenError::from_rocksdb(&path, error)),
        // All column families have the format of `meta`.
        Err(_) if name != CfName::Meta => return Ok(true),
        Err(error) => return Err(OpenError::FormatUnreadable { path, family, message: error.into_string() }),
    };
    match record.as_deref().map(parse_format) {
        Some(Some(FORMAT)) => Ok(true),
        Some(Some(found)) if found < FORMAT => Err(OpenError::FormatOutdated { path, found }),
        Some(Some(found)) => Err(OpenError::FormatUnknown { path, family, found }),
        None if empty => Ok(false),
        None | Some(None) => Err(OpenError::FormatMissing { path, family }),
    }
}

/// Returns a column family's stored format version record, and whether the column family is completely empty.
fn format_record(database: &Database, name: CfName) -> Result<(Option<Vec<u8>>, bool), rocksdb::Error> {
    let handle = database.cf_handle(name).expect("no column family is dropped during the checks");
    let record = database.db().get_cf(&handle, FORMAT_KEY)?;
    if record.is_some() {
        return Ok((record, false));
    }
    let mut iter = database.iter_total_order(&handle, ReadOptions::default());
    iter.seek_to_first();
    iter.status()?;
    Ok((None, !iter.valid()))
}

/// Lists the column families on disk. The list is empty if no database exists yet.
fn existing_families(options: &Options, path: &Path) -> Result<Vec<CfName>, OpenError> {
    if !path.join("CURRENT").try_exists().map_err(|source| OpenError::File { path: path.to_owned(), source })? {
        // Without `CURRENT`, RocksDB would treat the directory as new and delete the table and blob files.
        return match has_files(path, "sst")? || has_files(path, "blob")? {
            true => {
                Err(OpenError::Corrupt { path: path.to_owned(), message: "the CURRENT file is missing".to_owned() })
            }
            false => Ok(Vec::new()),
        };
    }
    let names = DB::list_cf(options, path).map_err(|error| OpenError::from_rocksdb(path, error))?;
    let ours = names.into_iter().filter(|name| name != rocksdb::DEFAULT_COLUMN_FAMILY_NAME);
    ours.map(|family| {
        let name = CfName::parse(&family);
        name.ok_or_else(|| OpenError::FamilyUnknown { path: path.to_owned(), family })
    })
    .collect()
}

/// Replays the write-ahead log into table files after a crash, stopping at the first corrupt record.
///
/// The database normally runs without `paranoid_checks`, so that a compaction that hits a corrupt block does not stop
/// all writes (see `tuning`). In that mode, however, RocksDB skips corrupt log records and continues, so it could
/// recover a write without an earlier one that it depends on. This function therefore opens the database once with
/// `paranoid_checks`, which leaves no log for the regular open.
fn replay_wal_strictly(tuning: &Tuning, path: &Path, names: &[CfName]) -> Result<(), OpenError> {
    if !has_files(path, "log")? {
        return Ok(());
    }
    let family_options = tuning.cf_options(count_partitions(names));
    let descriptors = names.iter().map(|name| {
        let mut family = family_options.get(*name).clone();
        family.set_disable_auto_compactions(true);
        ColumnFamilyDescriptor::new(name.to_string(), family)
    });
    let replayed = DB::open_cf_descriptors(&tuning.replay_options(), path, descriptors);
    replayed.map(drop).map_err(|error| OpenError::from_rocksdb(path, error))
}

/// Returns whether `path` contains a non-empty file with the given extension.
fn has_files(path: &Path, extension: &str) -> Result<bool, OpenError> {
    let entries: Vec<_> = match std::fs::read_dir(path).and_then(Iterator::collect) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(false),
        entries => entries.map_err(|source| OpenError::File { path: path.to_owned(), source })?,
    };
    let mut files = entries.iter().filter(|entry| entry.path().extension().is_some_and(|found| found == extension));
    Ok(files.any(|file| !file.metadata().is_ok_and(|metadata| metadata.len() == 0)))
}
