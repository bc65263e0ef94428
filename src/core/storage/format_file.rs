//! The file that gives a database's storage format before RocksDB opens it.
//!
//! The format records of the column families can be read only after RocksDB has replayed the write-ahead log and
//! rewritten its manifest. With the files of a newer RocksDB, that could discard log records or report corruption.
//!
//! The number in the file rises with the cluster's format level, which keeps older releases out of the directory. The
//! format records stay as they are while the layout of keys does.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use quorate_protocol::formats::FormatLevel;

use crate::column_family::FORMAT;
use crate::open::OpenError;

const FORMAT_FILE: &str = "FORMAT";
/// The highest storage format that this build opens.
pub(crate) const FORMAT_MAX: u16 = storage_format(FormatLevel::LATEST);

const fn storage_format(level: FormatLevel) -> u16 {
    match level {
        FormatLevel::V1 => FORMAT,
        FormatLevel::V2 => 10,
        FormatLevel::V3 => 11,
    }
}

/// Returns the format in the file, if the file exists. Fails if this build does not support that format.
pub(crate) fn check(database: &Path) -> Result<Option<u16>, OpenError> {
    let path = database.join(FORMAT_FILE);
    let bytes = match fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(OpenError::File { path, source }),
    };
    let path = database.to_owned();
    match String::from_utf8_lossy(&bytes).trim().parse() {
        Ok(found @ FORMAT..=FORMAT_MAX) => Ok(Some(found)),
        Ok(found) if found < FORMAT => Err(OpenError::FormatOutdated { path, found }),
        Ok(found) => Err(OpenError::FormatNewer { path, found }),
        Err(_) => Err(OpenError::Corrupt { path, message: format!("the {FORMAT_FILE} file does not hold a number") }),
    }
}

/// Atomically and durably raises the file to at least the format of `level`, or creates it. The caller must have
/// checked the formats of the column families.
pub(crate) fn raise(database: &Path, level: FormatLevel) -> Result<(), OpenError> {
    let path = database.join(FORMAT_FILE);
    let failed = |source| OpenError::File { path: path.clone(), source };
    let format = storage_format(level);
    if check(database)? < Some(format) {
        let staged = path.with_extension("new");
        File::create(&staged)
            .and_then(|mut file| writeln!(file, "{format}").and_then(|()| file.sync_all()))
            .and_then(|()| fs::rename(&staged, &path))
            .map_err(failed)?;
    }
    // Even a file with the right number may come from a process that crashed before this fsync.
    File::open(database).and_then(|directory| directory.sync_all()).map_err(failed)
}
