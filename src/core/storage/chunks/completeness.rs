//! The check at startup that every row has its files.

use std::fs;
use std::io;
use std::path::Path;

use quorate_protocol::replica::{FileRow, ItemKey, ReadError, ScanRange};
use quorate_protocol::types::{CHUNKS_TABLE, PartitionId};

use super::files::{file_path, partition_path};
use super::identity::{MissingFiles, Origin};
use crate::column_family::CfName;
use crate::database::Database;
use crate::digest_index::read_scan_page;
use crate::read_pool::lookup;
use crate::salvage::bad_sectors::read_at_startup;

/// The number of index rows that are read at a time.
const PAGE_ROWS: usize = 4096;

/// Returns the files that rows name, but that are missing from `root` or have another length.
///
/// In the directory that the previous process left, only partitions without a directory are checked. The scrub finds
/// the loss of single files.
pub(super) fn find_missing(database: &Database, root: &Path, origin: Origin) -> io::Result<MissingFiles> {
    let mut missing = MissingFiles::default();
    if origin == Origin::New {
        return Ok(missing);
    }
    if origin == Origin::Replaced {
        tracing::info!(path = %root.display(), "a directory was copied or restored; checking all chunk files");
    }
    for partition in database.partitions() {
        if origin == Origin::Replaced || !partition_path(root, partition).try_exists()? {
            check_partition(database, root, partition, &mut missing)?;
        }
    }
    Ok(missing)
}

/// Corrupt rows are skipped, because their repair writes new files. The files of the rows that follow a corrupt page of
/// the index are left to the scrub. An error that may pass fails the check.
fn check_partition(
    database: &Database,
    root: &Path,
    partition: PartitionId,
    missing: &mut MissingFiles,
) -> io::Result<()> {
    let mut range = ScanRange::new(CHUNKS_TABLE.into(), None, PAGE_ROWS);
    let read_page = |range: &ScanRange| match read_scan_page(database, partition, range, None) {
        Err(ReadError(error)) if database.is_corrupt(CfName::Partition(partition)) => {
            tracing::warn!(%partition, error, "cannot check all chunk files; the next scrub checks the rest");
            Ok(None)
        }
        page => page.map(Some),
    };
    while let Some(page) = read_at_startup(database, || read_page(&range)).map_err(io::Error::other)? {
        for key in page.items.into_iter().filter_map(|item| ItemKey::from_bytes(item.key)) {
            let stored = read_at_startup(database, || lookup(database, partition, &key)).map_err(io::Error::other)?;
            let row = stored.and_then(|stored| FileRow::decode(key.as_bytes(), &stored));
            for file in row.iter().flat_map(FileRow::files) {
                let path = file_path(root, partition, file.name);
                match fs::metadata(&path) {
                    Ok(metadata) if metadata.len() == u64::from(file.length) => continue,
                    Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                    Ok(_) | Err(_) => missing.count += 1,
                }
                missing.example.get_or_insert(path);
            }
            range.after = Some(key);
        }
        if !page.more {
            break;
        }
    }
    Ok(())
}
