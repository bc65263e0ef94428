//! Corrects a flipped bit in the files that all partitions share: `CURRENT`, the manifest and the write-ahead log.
//!
//! The last two are *logs*: blocks of records, each with a CRC32C. At these sizes, two valid records of the same length
//! differ in at least four bits, so a search finds exactly the flipped one. RocksDB itself would refuse the log, or
//! take the record for a torn write and ignore the rest.
//!
//! # Limitations
//!
//! Larger damage is only detected (see `sync_watermark`). The search mistakes it for one bit with a chance of one in
//! 500,000 per KiB of the record. It therefore leaves the unsynced end of the write-ahead log alone, which any power
//! loss can tear.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::Path;

use bytes::Buf;

use crate::blob_file::masked_crc;
use crate::live_files::{CURRENT_FILE, if_found};

/// The types of the records that begin a write batch, whose first fields are its sequence number and row count.
const BATCH_START_TYPES: [u8; 2] = [1, 2];
/// The types of the records that end one.
const BATCH_END_TYPES: [u8; 2] = [1, 4];
/// The name of a corrected log until it is complete.
const STAGED_FILE: &str = "corrected.new";
/// The size of a block of a log. No record crosses its end.
const BLOCK_BYTES: usize = 32 * 1024;
/// The size of a record's checksum, length and type.
const HEADER_BYTES: usize = 4 + 2 + 1;

/// Returns whether `a` and `b` have the same length and differ in exactly one bit.
pub(crate) fn differ_in_one_bit(a: &[u8], b: &[u8]) -> bool {
    a.len() == b.len() && a.iter().zip(b).map(|(a, b)| (a ^ b).count_ones()).sum::<u32>() == 1
}

/// Atomically replaces or creates a file. The caller must fsync the directory if the change must be durable.
pub(crate) fn replace_file(path: &Path, contents: &[u8]) -> io::Result<()> {
    let staged = path.with_extension("new");
    let mut file = File::create(&staged)?;
    file.write_all(contents)?;
    file.sync_all()?;
    fs::rename(&staged, path)
}

/// Corrects one flipped bit in `CURRENT`, in each record of the manifest, and in each record of the write-ahead log up
/// to the sequence number `synced`. Changes nothing else.
pub(crate) fn correct_shared_files(database: &Path, synced: u64) -> io::Result<()> {
    let current_path = database.join(CURRENT_FILE);
    let Some(current) = if_found(fs::read(&current_path))? else { return Ok(()) };
    let mut names = Vec::new();
    for entry in fs::read_dir(database)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name.strip_prefix("MANIFEST-").is_some_and(|number| number.parse::<u64>().is_ok()) {
            names.push(name);
        } else if name.strip_suffix(".log").is_some_and(|number| number.parse::<u64>().is_ok()) {
            correct_log(&database.join(name), Some(synced))?;
        }
    }
    let line = |name: &str| format!("{name}\n").into_bytes();
    let name = match (names.iter().find(|name| line(name) == current), names.as_slice()) {
        (Some(name), _) => name,
        (None, [only]) if differ_in_one_bit(&line(only), &current) => {
            log_correction(&current_path);
            replace_file(&current_path, &line(only))?;
            only
        }
        (None, _) => return Ok(()),
    };
    correct_log(&database.join(name), None)
}

fn log_correction(path: &Path) {
    tracing::error!(path = %path.display(), "correcting a flipped bit; check the disk");
}

/// Returns the sequence number of the last row of the write batch that begins with this record.
fn last_sequence(record: &[u8]) -> Option<u64> {
    let ([.., kind], mut payload) = record.split_first_chunk::<HEADER_BYTES>()?;
    let end = payload.try_get_u64_le().ok()?.saturating_add(payload.try_get_u32_le().ok()?.into());
    BATCH_START_TYPES.contains(kind).then_some(end.saturating_sub(1))
}

/// Replaces a log with a corrected copy if it has flipped bits. A write in place could tear the intact records.
fn correct_log(path: &Path, synced: Option<u64>) -> io::Result<()> {
    // The log may be obsolete. Otherwise RocksDB reports the error.
    let corrections = File::open(path).and_then(|log| find_corrections(log, synced)).unwrap_or_else(|error| {
        tracing::warn!(path = %path.display(), %error, "failed to check a file for flipped bits");
        Vec::new()
    });
    if corrections.is_empty() {
        return Ok(());
    }
    log_correction(path);
    let staged = path.with_file_name(STAGED_FILE);
    write_corrected(path, &staged, corrections).inspect_err(|_| drop(fs::remove_file(&staged)))
}

fn write_corrected(path: &Path, staged: &Path, corrections: Vec<(usize, u8)>) -> io::Result<()> {
    fs::copy(path, staged)?;
    let mut file = File::options().write(true).open(staged)?;
    for (offset, byte) in corrections {
        file.seek(SeekFrom::Start(offset as u64))?;
        file.write_all(&[byte])?;
    }
    file.sync_all()?;
    fs::rename(staged, path)
}

/// Returns the offset and the correct value of each wrong byte, up to the first record that is torn or beyond repair.
/// In a write-ahead log, the search also ends after the sequence number `synced`.
fn find_corrections(mut log: impl Read, synced: Option<u64>) -> io::Result<Vec<(usize, u8)>> {
    let mut corrections = Vec::new();
    let mut sequence = 0;
    let mut block = Vec::with_capacity(BLOCK_BYTES);
    let mut block_end = 0;
    while log.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut block)? > 0 {
        block_end += block.len();
        let mut rest = block.as_mut_slice();
        while rest.len() >= HEADER_BYTES {
            let mut length = valid_length(rest);
            let mut corrected_at = None;
            if length.is_none() {
                corrected_at = correct_record(rest);
                length = valid_length(rest);
            }
            let Some(length) = length else { return Ok(corrections) };
            sequence = last_sequence(&rest[..length]).unwrap_or(sequence);
            if synced.is_some_and(|synced| sequence > synced) {
                return Ok(corrections);
            }
            corrections.extend(corrected_at.map(|at| (block_end - rest.len() + at, rest[at])));
            // The next record may be torn, and its search would delay the start by seconds.
            if synced == Some(sequence) && BATCH_END_TYPES.contains(&rest[HEADER_BYTES - 1]) {
                return Ok(corrections);
            }
            rest = &mut rest[length..];
        }
        block.clear();
    }
    Ok(corrections)
}

/// Flips the bit that makes the first record of `bytes` valid, if there is one, and returns the offset of its byte.
fn correct_record(bytes: &mut [u8]) -> Option<usize> {
    (0..bytes.len() * 8).find_map(|bit| {
        bytes[bit / 8] ^= 1 << (bit % 8);
        if valid_length(bytes).is_some() {
            return Some(bit / 8);
        }
        bytes[bit / 8] ^= 1 << (bit % 8);
        None
    })
}

/// Returns the length of the first record of `bytes`, including its header, if its checksum is correct.
fn valid_length(bytes: &[u8]) -> Option<usize> {
    let (crc, rest) = bytes.split_first_chunk()?;
    let (length, rest) = rest.split_first_chunk()?;
    let length = usize::from(u16::from_le_bytes(*length));
    // The checksum covers the type and the payload.
    (masked_crc(rest.get(..=length)?) == *crc).then_some(HEADER_BYTES + length)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(length: u16) -> Vec<u8> {
        let body = vec![1; usize::from(length) + 1];
        [&masked_crc(&body)[..], &length.to_le_bytes(), &body].concat()
    }

    #[test]
    fn every_flipped_bit_is_corrected_and_a_torn_record_is_kept() {
        let padded_block = [record(32_758), vec![0; 3]].concat();
        let manifest = [padded_block, record(20), record(9)].concat();
        for bit in BLOCK_BYTES * 8..manifest.len() * 8 {
            let mut corrupt = manifest.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(find_corrections(&corrupt[..], None).unwrap(), [(bit / 8, manifest[bit / 8])]);
        }
        for length in BLOCK_BYTES..=manifest.len() {
            assert_eq!(find_corrections(&manifest[..length], None).unwrap(), [], "length {length}");
        }
    }
}
