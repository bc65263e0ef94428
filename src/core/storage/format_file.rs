//! The file that gives a database's storage format before RocksDB opens it.
//!
//! The format records of the column families can be read only after RocksDB has replayed the write-ahead log and
//! rewritten its manifest. With the files of a newer RocksDB, that could discard log records or report corruption.
//!
//! The number in the file rises with the cluster's format level, which keeps older releases out of the directory. The
//! format records stay as they are while the layout of keys does.
//!
//! A flipped bit can turn the number into that of another release. The file therefore has a copy, which is used if the
//! file differs from it in one bit, and is unacceptable or higher. The copy is raised first, so it hides no real newer
//! format. If the flipped bit is the copy's, the cluster metadata raises both again before the node serves.

use std::fs::{self, File};
use std::path::Path;

use quorate_protocol::formats::FormatLevel;

use crate::bit_errors::{differ_in_one_bit, replace_file};
use crate::live_files::if_found;
use crate::open::OpenError;

const FORMAT_FILE: &str = "FORMAT";
const COPY_FILE: &str = "FORMAT.copy";
/// The lowest storage format that this build opens.
pub(crate) const FORMAT_MIN: u16 = storage_format(FormatLevel::OLDEST);

/// Returns the number in the file of a node that is prepared for `level`. Each level adds one.
const fn storage_format(level: FormatLevel) -> u16 {
    8 + level.number() as u16
}

/// Returns the format in the file, if the file exists. Fails if that format is retired or above `supported`.
pub(crate) fn check(database: &Path, supported: FormatLevel) -> Result<Option<u16>, OpenError> {
    let path = database.join(FORMAT_FILE);
    let Some(bytes) = if_found(fs::read(&path)).map_err(|source| OpenError::File { path, source })? else {
        return Ok(None);
    };
    let found = parse(database, &bytes, supported);
    if let Ok(copy) = fs::read(database.join(COPY_FILE))
        && differ_in_one_bit(&copy, &bytes)
        && let Ok(format) = parse(database, &copy, supported)
        && !found.as_ref().is_ok_and(|found| *found < format)
    {
        tracing::error!(format, "the {FORMAT_FILE} file or its copy has a flipped bit; check the disk");
        return Ok(Some(format));
    }
    found.map(Some)
}

fn parse(database: &Path, bytes: &[u8], supported: FormatLevel) -> Result<u16, OpenError> {
    let path = database.to_owned();
    let max = storage_format(supported);
    match String::from_utf8_lossy(bytes).trim().parse() {
        Ok(found) if found < FORMAT_MIN => Err(OpenError::FormatOutdated { path, found }),
        Ok(found) if found > max => Err(OpenError::FormatNewer { path, found, max }),
        Ok(found) => Ok(found),
        Err(_) => Err(OpenError::Corrupt { path, message: format!("the {FORMAT_FILE} file does not hold a number") }),
    }
}

/// Atomically and durably raises the file to at least the format of `level`, or creates it. The caller must have
/// checked the formats of the column families.
pub(crate) fn raise(database: &Path, level: FormatLevel, supported: FormatLevel) -> Result<(), OpenError> {
    let failed = |source| OpenError::File { path: database.join(FORMAT_FILE), source };
    let text = format!("{}\n", check(database, supported)?.unwrap_or_default().max(storage_format(level)));
    for path in [COPY_FILE, FORMAT_FILE].map(|name| database.join(name)) {
        if !fs::read(&path).is_ok_and(|bytes| bytes == text.as_bytes()) {
            replace_file(&path, text.as_bytes()).map_err(failed)?;
        }
    }
    // Even a file with the right number may come from a process that crashed before this fsync.
    File::open(database).and_then(|directory| directory.sync_all()).map_err(failed)
}
