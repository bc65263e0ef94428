//! Lists and verifies blob files, in which RocksDB stores large records apart from their keys.
//!
//! RocksDB verifies every blob that it reads, but that leaves three gaps. It does not notice a missing or truncated
//! blob file when it opens the database. Its errors do not name the corrupt file. And a compaction can fail on the blob
//! of an overwritten record, which no iterator reads. This module therefore checks the files directly.
//!
//! ```text
//!   header   magic u32 | version u32 | column family u32 | flags u8 | compression u8 | 16 zero bytes
//!   record   key length u64 | value length u64 | 8 zero bytes | their CRC u32 | CRC of the rest u32 | key | value
//!   footer   28 bytes | their CRC u32
//! ```
//!
//! Integers are little-endian; see `blob_log_format.h` in RocksDB. The column family in the header is not checked.

use std::path::PathBuf;
use std::{fs, io};

use crc_fast::CrcAlgorithm;
use rocksdb::DBCompressionType;

use crate::column_family::CfName;
use crate::database::Database;
use crate::space::{BlobUsage, blob_usage};

/// A blob file as recorded in RocksDB's manifest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BlobFile {
    family: CfName,
    pub(crate) path: PathBuf,
    /// The size that the file must have.
    pub(crate) bytes: usize,
}

impl BlobFile {
    /// Returns the current blob files of a column family.
    pub(crate) fn list(database: &Database, family: CfName) -> Vec<Self> {
        let file = |usage: BlobUsage| {
            let path = database.db().path().join(format!("{:06}.blob", usage.number));
            Some(Self { family, path, bytes: HEADER_BYTES + usize::try_from(usage.bytes).ok()? + FOOTER_BYTES })
        };
        blob_usage(database, family).into_iter().filter_map(file).collect()
    }

    /// Returns whether the file is missing or has the wrong size, without reading it.
    pub(crate) fn is_incomplete(&self, database: &Database) -> bool {
        self.has_failed(database, fs::metadata(&self.path).map(|found| found.len() == self.bytes as u64))
    }

    /// Reads the whole file, and returns whether it is incomplete or has a wrong checksum.
    pub(crate) fn is_corrupt(&self, database: &Database) -> bool {
        self.is_incomplete(database)
            || self.has_failed(database, fs::read(&self.path).map(|file| verify(&file).is_some()))
    }

    /// Returns whether the result of a check proves corruption.
    fn has_failed(&self, database: &Database, passed: io::Result<bool>) -> bool {
        match passed {
            Ok(passed) => !passed,
            // A compaction may have deleted the file since it was listed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Self::list(database, self.family).contains(self),
            Err(error) => {
                tracing::warn!(path = %self.path.display(), %error, "failed to check a blob file");
                database.bad_sectors.record(self.family, &format!("{}: {error}", self.path.display()))
            }
        }
    }
}

/// Checks the contents of a blob file. Returns `None` if they are corrupt.
fn verify(file: &[u8]) -> Option<()> {
    let (_family, rest) = file.strip_prefix(&MAGIC_AND_VERSION)?.split_first_chunk::<4>()?;
    let rest = rest.strip_prefix(&[0, BLOB_COMPRESSION as u8])?.strip_prefix(&[0; 16])?;
    let (mut records, footer) = rest.split_last_chunk::<FOOTER_BYTES>()?;
    while !records.is_empty() {
        let (lengths, rest) = records.split_first_chunk::<24>()?;
        let (crc, rest) = rest.strip_prefix(&masked_crc(lengths))?.split_first_chunk()?;
        let length = |at: usize| usize::try_from(u64::from_le_bytes(*lengths.get(at..)?.first_chunk()?)).ok();
        let (blob, rest) = rest.split_at_checked(length(0)?.checked_add(length(8)?)?)?;
        records = (masked_crc(blob) == *crc).then_some(rest)?;
    }
    let (fields, crc) = footer.split_last_chunk()?;
    (masked_crc(fields) == *crc).then_some(())
}

/// Returns the CRC-32C of `bytes` in the form that RocksDB stores.
pub(crate) fn masked_crc(bytes: &[u8]) -> [u8; 4] {
    let crc = u32::try_from(crc_fast::checksum(CrcAlgorithm::Crc32Iscsi, bytes)).expect("the CRC has 32 bits");
    crc.rotate_right(15).wrapping_add(0xa282_ead8).to_le_bytes()
}

/// The compression of all blob files. It is part of the storage format, because `verify` rejects any other.
pub(crate) const BLOB_COMPRESSION: DBCompressionType = DBCompressionType::Lz4;
const MAGIC_AND_VERSION: [u8; 8] = [0x37, 0x8f, 0x24, 0, 1, 0, 0, 0];
const HEADER_BYTES: usize = 30;
const FOOTER_BYTES: usize = 32;
