//! Opening the database: its log replayed, its damage repaired, its formats checked, all before anybody uses it.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_protocol::replica::KeyKind;
use quorate_protocol::types::PartitionId;
use rocksdb::{ColumnFamilyDescriptor, DB, ErrorKind, Options, ReadOptions};

use crate::column_family::{FORMAT, FORMAT_KEY, FamilyName, parse_format};
use crate::database::{Database, Failed, SyncFn, is_damage};
use crate::directory::DirectoryError;
use crate::meta::MetaError;
use crate::rebuild::{Rebuild, RebuildError};
use crate::stats::Published;
use crate::tuning::Tuning;

/// The data directory could not be opened. Nothing of the data changed; whose fault is in the text.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the text of an error says what its fields are")]
pub enum OpenError {
    /// The directory itself.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// Shards of this process still hold it. Programmer's fault.
    #[error("{seats} shards of this process still have {} open; end them first", path.display())]
    ShardsRunning { path: PathBuf, seats: usize },
    /// RocksDB refuses to open it.
    #[error("RocksDB cannot open {}: {message}", path.display())]
    RocksDb { path: PathBuf, message: String },
    /// Files that RocksDB cannot do without are damaged or gone. What was in them is on the other nodes.
    #[error("the files of RocksDB in {} are damaged: {message}; {}", path.display(), way_out(path))]
    Damaged { path: PathBuf, message: String },
    /// Written by a version that we do not understand.
    #[error(
        "column family {family} in {} has format {found}, and this quorate knows format {FORMAT}; a newer quorate \
         wrote it: use that version or a later one", path.display()
    )]
    FormatUnknown { path: PathBuf, family: String, found: u16 },
    /// There is data, and nothing says in which format.
    #[error(
        "column family {family} in {} has no valid format record, so it is damaged or not quorate's; {}",
        path.display(), way_out(path)
    )]
    FormatMissing { path: PathBuf, family: String },
    /// The disk is damaged where the format is written, so what the rest means is a guess.
    #[error(
        "the format record of column family {family} in {} cannot be read: {message}; {}",
        path.display(), way_out(path)
    )]
    FormatUnreadable { path: PathBuf, family: String, message: String },
    /// A column family that quorate does not make.
    #[error(
        "{} has a column family {family:?} that this quorate does not know; it is not quorate's, or a newer quorate \
         made it", path.display()
    )]
    FamilyUnknown { path: PathBuf, family: String },
    /// The marker of the last clean stop could not be read or taken away.
    #[error("the clean marker in {} is out of reach: {source}", path.display())]
    Meta { path: PathBuf, source: MetaError },
    /// A damaged column family could not be rebuilt. Nothing that could be read is lost; opening again goes on.
    #[error(
        "a damaged column family in {} cannot be rebuilt: {source}; see to the disk and start this node again", 
        path.display()
    )]
    Rebuild { path: PathBuf, source: RebuildError },
    /// A thread could not be started.
    #[error("no thread for the store in {}: {source}", path.display())]
    Thread { path: PathBuf, source: std::io::Error },
}

impl OpenError {
    /// Why RocksDB did not open its directory.
    fn of(path: &Path, error: rocksdb::Error) -> Self {
        let is_damage = is_damage(&error);
        let (path, message) = (path.to_owned(), error.into_string());
        match is_damage {
            true => Self::Damaged { path, message },
            false => Self::RocksDb { path, message },
        }
    }
}

/// What to type when a node's disk cannot be used any more: the way of a node that lost it.
fn way_out(database: &Path) -> String {
    let data = database.parent().unwrap_or(database).display();
    format!(
        "the other nodes have what was in it: move {data} away, start this node again, then type the `quorate \
         cluster create ..` that made the cluster once more; they restore its copies, and `quorate \
         status` says when it is whole"
    )
}

/// Opens what is there, with `meta`, `hints` and `partitions` added when they are missing, rebuilds what is damaged,
/// and checks the format of every column family.
pub(crate) fn open_database(
    path: &Path,
    tuning: &Tuning,
    partitions: &[PartitionId],
    sync: SyncFn,
    published: Arc<Published>,
) -> Result<Database, OpenError> {
    let options = tuning.database();
    let mut names = existing(&options, path)?;
    names.extend([FamilyName::Meta, FamilyName::Hints]);
    names.extend(partitions.iter().copied().map(FamilyName::Partition));
    names.sort_unstable();
    names.dedup();

    // In bulk: one by one RocksDB rewrites and re-parses the options of all of them for each (rocksdb #5117).
    replay_strictly(tuning, path, &names)?;
    let family_options = tuning.families();
    let described = |name: &FamilyName| ColumnFamilyDescriptor::new(name.to_string(), family_options.of(*name).clone());
    let descriptors: Vec<_> = names.iter().map(described).collect();
    let db = DB::open_cf_descriptors(&options, path, descriptors).map_err(|error| OpenError::of(path, error))?;
    let database = Database::new(db, names, family_options, sync, published);
    rebuild(&database)?;
    check_formats(&database)?;
    Ok(database)
}

/// Rebuilds what needs it, now that nobody uses anything yet.
fn rebuild(database: &Database) -> Result<(), OpenError> {
    let path = database.db().path();
    // Another format has other keys: nothing is rebuilt of a database that this version does not understand.
    let format = format_record(database, FamilyName::Meta).ok().and_then(|(record, _)| parse_format(&record?));
    if format != Some(FORMAT) {
        return Ok(());
    }
    let names: Vec<FamilyName> = database.families().iter().map(|family| family.name()).collect();
    let unreadable = |name: &FamilyName| format_record(database, *name).is_err() || !is_ready(database, *name);
    let unreadable: Vec<FamilyName> = names.into_iter().filter(unreadable).collect();
    let data = path.parent().unwrap_or(path);
    let rebuild = Rebuild::new(database, data);
    rebuild.run(&unreadable).map_err(|source| OpenError::Rebuild { path: data.to_owned(), source })
}

/// Whether everything can be read that a shard wants to know of a family before it serves: a partition's clock and
/// change log, and all hints. It is read twice at a start for this, the second time from memory; a shard that met
/// the damage itself could only end the node.
fn is_ready(database: &Database, name: FamilyName) -> bool {
    let (from, until) = match name {
        FamilyName::Meta => return true,
        FamilyName::Hints => (KeyKind::Hint as u8, KeyKind::Hint as u8 + 1),
        FamilyName::Partition(_) => (KeyKind::Clock as u8, KeyKind::Change as u8 + 1),
    };
    let Some(handle) = database.handle(name) else { return true };
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    options.set_iterate_upper_bound([until]);
    let mut rows = database.rows(&handle, options);
    rows.seek([from]);
    while rows.valid() {
        rows.next();
    }
    let damage = rows.status().err().filter(is_damage);
    if let Some(error) = &damage {
        tracing::error!(family = %name, %error, "a file is damaged where a shard reads before it serves");
    }
    damage.is_none()
}

fn check_formats(database: &Database) -> Result<(), OpenError> {
    let mut unmarked = Vec::new();
    for family in database.families() {
        if !check_format(database, family.name())? {
            unmarked.push(family.name());
        }
    }
    if unmarked.is_empty() {
        return Ok(());
    }
    let path = database.db().path();
    let failed = |failed: Failed| OpenError::RocksDb { path: path.to_owned(), message: failed.0 };
    database.write_formats(&unmarked).map_err(failed)?;
    database.sync().map(|_| ()).map_err(failed)
}

/// Whether the family has a format record, which is ours. One without is new: it must be empty.
fn check_format(database: &Database, name: FamilyName) -> Result<bool, OpenError> {
    let (path, family) = (database.db().path().to_owned(), name.to_string());
    let (record, empty) = match format_record(database, name) {
        Ok(found) => found,
        Err(message) => return Err(OpenError::FormatUnreadable { path, family, message }),
    };
    match record.as_deref().map(parse_format) {
        Some(Some(FORMAT)) => Ok(true),
        Some(Some(found)) => Err(OpenError::FormatUnknown { path, family, found }),
        None if empty => Ok(false),
        None | Some(None) => Err(OpenError::FormatMissing { path, family }),
    }
}

/// A family's format record, and whether there is nothing at all in the family.
fn format_record(database: &Database, name: FamilyName) -> Result<(Option<Vec<u8>>, bool), String> {
    let handle = database.handle(name).ok_or("it is gone")?;
    let record = database.db().get_cf(&handle, FORMAT_KEY).map_err(rocksdb::Error::into_string)?;
    if record.is_some() {
        return Ok((record, false));
    }
    let mut rows = database.rows(&handle, ReadOptions::default());
    rows.seek_to_first();
    rows.status().map_err(rocksdb::Error::into_string)?;
    Ok((None, !rows.valid()))
}

/// The column families on the disk; none when there is no database yet.
fn existing(options: &Options, path: &Path) -> Result<Vec<FamilyName>, OpenError> {
    if !path.join("CURRENT").exists() {
        // RocksDB would begin anew and remove them: it has no other way to tell a new directory.
        return match has_files(path, "sst") {
            true => Err(OpenError::Damaged { path: path.to_owned(), message: "its file CURRENT is gone".to_owned() }),
            false => Ok(Vec::new()),
        };
    }
    let names = DB::list_cf(options, path).map_err(|error| OpenError::of(path, error))?;
    let ours = names.into_iter().filter(|name| name != rocksdb::DEFAULT_COLUMN_FAMILY_NAME);
    ours.map(|family| {
        let name = FamilyName::parse(&family);
        name.ok_or_else(|| OpenError::FamilyUnknown { path: path.to_owned(), family })
    })
    .collect()
}

/// Replays the log of an unclean stop, up to its first damaged record, into table files.
///
/// The database that is opened after this one runs without `paranoid_checks`, so that a compaction which meets a
/// damaged block fails alone instead of stopping all writes (see `tuning`). But without them RocksDB also skips damaged
/// records of the log and goes on behind them, and what it finds there could lack a write that it builds on. So the log
/// is replayed by a database that has them, and the other one finds none.
fn replay_strictly(tuning: &Tuning, path: &Path, names: &[FamilyName]) -> Result<(), OpenError> {
    if !has_files(path, "log") {
        return Ok(());
    }
    let mut options = tuning.database();
    options.set_paranoid_checks(true);
    let family_options = tuning.families();
    let descriptors = names.iter().map(|name| {
        let mut family = family_options.of(*name).clone();
        family.set_disable_auto_compactions(true);
        ColumnFamilyDescriptor::new(name.to_string(), family)
    });
    match DB::open_cf_descriptors(&options, path, descriptors) {
        Ok(db) => {
            drop(db);
            Ok(())
        }
        // A table file whose end is damaged cannot even be opened, and strictly that is the end. The other database
        // opens without it, and it is then rebuilt.
        Err(error) if error.kind() == ErrorKind::Corruption && error.to_string().contains(".sst") => {
            tracing::error!(error = error.into_string(), "a table file cannot be opened");
            Ok(())
        }
        Err(error) => Err(OpenError::of(path, error)),
    }
}

/// Whether there are files of this kind with something in them.
fn has_files(path: &Path, extension: &str) -> bool {
    let entries = std::fs::read_dir(path).into_iter().flatten().filter_map(Result::ok);
    let mut files = entries.filter(|entry| entry.path().extension().is_some_and(|found| found == extension));
    files.any(|file| file.metadata().is_ok_and(|metadata| metadata.len() > 0))
}
