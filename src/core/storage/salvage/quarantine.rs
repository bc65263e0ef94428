//! The directory `quarantine/`, which keeps the files that a salvage has removed from the database.
//!
//! `p0007.repaired/` has the corrupt files of a lossless salvage. Each of their live rows has a replacement, so they
//! are kept only for inspection, and removed by age and size.
//!
//! `p0007/` and `hints/` have all files of a column family whose unreadable rows were given up. They may be the only
//! trace of those rows, so only an operator removes them: I38 (repair does no harm).

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use super::reader::SalvageReader;
use super::stage::CopyMode;
use crate::blob_file::BlobFile;
use crate::rebuild::{RebuildError, io_error, sync};

/// The time for which repaired files are kept, which lets an operator inspect them after a vacation.
const REPAIRED_AGE_MAX: Duration = Duration::from_hours(14 * 24);
/// Maximum total size of the repaired files, which is about 30 files.
const REPAIRED_BYTES_MAX: u64 = 1 << 30;
const REPAIRED_SUFFIX: &str = ".repaired";

/// Returns the quarantine directory of the RocksDB directory `database`.
pub(super) fn root(database: &Path) -> PathBuf {
    database.with_file_name("quarantine")
}

/// Hard-links the corrupt files into `quarantine/`, or all files if the copy lacks some of their data.
pub(crate) fn add_files(reader: &SalvageReader<'_>, mode: CopyMode) -> Result<(), RebuildError> {
    let database = reader.database.db().path();
    let mut tables = reader.tables()?;
    let errors = reader.errors.borrow();
    let blobs = match mode {
        CopyMode::Discard => BlobFile::list(reader.database, reader.family.name()),
        CopyMode::Lossless => {
            tables.retain(|file| errors.contains_key(&file.name));
            reader.corrupt_blobs()?
        }
    };
    let root = root(database);
    let suffix = if mode == CopyMode::Lossless { REPAIRED_SUFFIX } else { "" };
    let dir = root.join(format!("{}{suffix}", reader.family.as_str()));
    fs::create_dir_all(&dir).map_err(io_error(&dir))?;
    for file in tables.iter().map(|file| database.join(&file.name)).chain(blobs.into_iter().map(|file| file.path)) {
        match fs::hard_link(&file, dir.join(file.file_name().unwrap_or_default())) {
            // Either an earlier attempt linked the file, or the missing file is the corruption.
            Err(error) if matches!(error.kind(), io::ErrorKind::AlreadyExists | io::ErrorKind::NotFound) => {}
            linked => linked.map_err(io_error(&file))?,
        }
    }
    let lines: String = errors.values().flat_map(|error| [error.as_str(), "\n"]).collect();
    fs::write(dir.join("reasons.txt"), lines).map_err(io_error(&dir))?;
    sync(&dir).and_then(|()| sync(&root))
}

/// Removes the repaired files that are too old or too many, or all of them if `needs_space`. Returns the size of the
/// remaining files of both kinds.
pub(super) fn prune(root: &Path, needs_space: bool) -> io::Result<u64> {
    let entries = match fs::read_dir(root) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
        entries => entries?,
    };
    let mut dirs = Vec::new();
    for entry in entries {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            dirs.push((entry.metadata()?.modified()?, entry.path()));
        }
    }
    dirs.sort();
    let mut allowed_bytes = if needs_space { 0 } else { REPAIRED_BYTES_MAX };
    let mut total = 0;
    for (modified, dir) in dirs.into_iter().rev() {
        let bytes = fs::read_dir(&dir)?.map(|file| Ok(file?.metadata()?.len())).sum::<io::Result<u64>>()?;
        if dir.to_string_lossy().ends_with(REPAIRED_SUFFIX) {
            if bytes > allowed_bytes || modified + REPAIRED_AGE_MAX < SystemTime::now() {
                fs::remove_dir_all(&dir)?;
                tracing::info!(path = %dir.display(), bytes, "removed quarantined files whose data has been repaired");
                continue;
            }
            allowed_bytes -= bytes;
        }
        total += bytes;
    }
    Ok(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repaired_files_are_removed_for_their_size_or_for_space() {
        let root = tempfile::tempdir().unwrap();
        let bytes = REPAIRED_BYTES_MAX / 2;
        let dirs = ["p0001.repaired", "p0002.repaired", "p0003.repaired", "p0003"].map(|name| root.path().join(name));
        for (hours, dir) in (1..).zip(&dirs) {
            fs::create_dir(dir).unwrap();
            fs::File::create(dir.join("000007.sst")).unwrap().set_len(bytes).unwrap();
            fs::File::open(dir).unwrap().set_modified(SystemTime::now() - Duration::from_hours(hours)).unwrap();
        }
        assert_eq!(prune(root.path(), false).unwrap(), 3 * bytes);
        assert_eq!(dirs.each_ref().map(|dir| dir.exists()), [true, true, false, true]);
        assert_eq!(prune(root.path(), true).unwrap(), bytes);
        assert_eq!(dirs.each_ref().map(|dir| dir.exists()), [false, false, false, true]);
    }
}
