//! The file that gives a database's storage format before RocksDB opens it.
//!
//! The format records of the column families can be read only after RocksDB has replayed the write-ahead log and
//! rewritten its manifest. With the files of a newer RocksDB, that could discard log records or report corruption.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use crate::column_family::FORMAT;
use crate::open::OpenError;

const FORMAT_FILE: &str = "FORMAT";

/// Fails if the file exists and names any format but that of this build.
pub(crate) fn check(database: &Path) -> Result<(), OpenError> {
    let path = database.join(FORMAT_FILE);
    let bytes = match fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(source) => return Err(OpenError::File { path, source }),
    };
    let path = database.to_owned();
    match String::from_utf8_lossy(&bytes).trim().parse() {
        Ok(FORMAT) => Ok(()),
        Ok(found) if found < FORMAT => Err(OpenError::FormatOutdated { path, found }),
        Ok(found) => Err(OpenError::FormatNewer { path, found }),
        Err(_) => Err(OpenError::Corrupt { path, message: format!("the {FORMAT_FILE} file does not hold a number") }),
    }
}

/// Creates the file atomically, unless it exists. The caller must have checked the formats of the column families.
pub(crate) fn create(database: &Path) -> Result<(), OpenError> {
    let path = database.join(FORMAT_FILE);
    if path.exists() {
        return Ok(());
    }
    let staged = path.with_extension("new");
    // The directory needs no fsync, because the next open repeats a rename that was lost.
    File::create(&staged)
        .and_then(|mut file| writeln!(file, "{FORMAT}").and_then(|()| file.sync_all()))
        .and_then(|()| fs::rename(&staged, &path))
        .map_err(|source| OpenError::File { path, source })
}
