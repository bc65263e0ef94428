//! Corrects a flipped bit in the files without which RocksDB cannot open the database: `CURRENT` and the manifest.
//!
//! A manifest consists of blocks of records, each with a CRC32C. At these sizes, two valid records of the same length
//! differ in at least four bits, so a search finds exactly the flipped one. RocksDB itself would refuse the manifest.
//! If the bit is in a record's length, it would instead see a torn write, ignore the rest, and delete the files that
//! the rest lists.
//!
//! # Limitations
//!
//! Larger damage is left to RocksDB.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use crate::blob_file::masked_crc;
use crate::live_files::{CURRENT_FILE, if_found};

/// The size of a block of the manifest. No record crosses its end.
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

/// Corrects one flipped bit in `CURRENT`, and in each record of the manifest. Changes nothing else.
pub(crate) fn correct_manifest(database: &Path) -> io::Result<()> {
    let current_path = database.join(CURRENT_FILE);
    let Some(current) = if_found(fs::read(&current_path))? else { return Ok(()) };
    let mut names = Vec::new();
    for entry in fs::read_dir(database)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name.strip_prefix("MANIFEST-").is_some_and(|number| number.parse::<u64>().is_ok()) {
            names.push(name);
        }
    }
    let line = |name: &str| format!("{name}\n").into_bytes();
    let name = match (names.iter().find(|name| line(name) == current), names.as_slice()) {
        (Some(name), _) => name,
        (None, [only]) if differ_in_one_bit(&line(only), &current) => {
            write_corrected(&current_path, &line(only))?;
            only
        }
        (None, _) => return Ok(()),
    };
    let path = database.join(name);
    let mut manifest = fs::read(&path)?;
    if correct_records(&mut manifest) { write_corrected(&path, &manifest) } else { Ok(()) }
}

fn write_corrected(path: &Path, contents: &[u8]) -> io::Result<()> {
    tracing::error!(path = %path.display(), "correcting a flipped bit; check the disk");
    replace_file(path, contents)
}

/// Corrects the records up to the first one that is torn or beyond repair. Returns whether it has changed any.
fn correct_records(manifest: &mut [u8]) -> bool {
    let mut is_changed = false;
    for mut rest in manifest.chunks_mut(BLOCK_BYTES) {
        while rest.len() >= HEADER_BYTES {
            let valid = valid_length(rest);
            let Some(length) = valid.or_else(|| correct_record(rest)) else { return is_changed };
            is_changed |= valid.is_none();
            rest = &mut rest[length..];
        }
    }
    is_changed
}

/// Flips the bit that makes the first record of `bytes` valid, if there is one, and returns the record's length.
fn correct_record(bytes: &mut [u8]) -> Option<usize> {
    (0..bytes.len() * 8).find_map(|bit| {
        bytes[bit / 8] ^= 1 << (bit % 8);
        let length = valid_length(bytes);
        if length.is_none() {
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
        length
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
            assert!(correct_records(&mut corrupt) && corrupt == manifest, "bit {bit}");
        }
        for length in BLOCK_BYTES..=manifest.len() {
            assert!(!correct_records(&mut manifest[..length].to_vec()), "length {length}");
        }
    }
}
