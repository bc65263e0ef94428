//! The file row: the stored form of an item that keeps values in chunk files (`src/docs/internals/chunk-files.md`).
//!
//! ```text
//!   the header of the item record, with format 4 in place of 2
//!   item hash u64 | record length u32                               of the full record
//!   per version:   00 | value
//!              or  01 | codec u8 | file length u32 | position u64 | writer u64 | counter u64
//!   checksum u64                                                    the item hash of the key and all bytes above
//! ```
//!
//! A file row is stored under the item's key, in place of its record, and never leaves the node. It has everything that
//! the digest index and the Merkle tree need, so only readers of values open files.

use core::fmt;

use bytes::{Buf, BufMut, Bytes};

use super::RecordDigest;
use crate::merkle::item_hash;
use crate::version::{FORMAT, ItemHeader, Siblings, Version};

const FORMAT_FILE_ROW: u8 = 4;
const PLACE_INLINE: u8 = 0;
const PLACE_FILE: u8 = 1;

/// The name of a chunk file within its partition. No name is used twice.
///
/// It is displayed as three hexadecimal numbers of 16 digits, joined by `-`, so names sort like their text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct FileName {
    /// The item's key hash, shifted left by the bits that select the partition. Files thus sort like their rows.
    pub position: u64,
    /// The random ID of the shard and process that wrote the file.
    pub writer: u64,
    /// The number of files that the writer had named before.
    pub counter: u64,
}

impl FileName {
    /// Returns the number of the partition's subdirectory that holds the files at `position`.
    #[must_use]
    pub const fn subdirectory(position: u64) -> u8 {
        position.to_be_bytes()[0]
    }

    /// Parses a displayed name. Returns `None` for any other text.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.split('-').map(|digits| u64::from_str_radix(digits, 16).ok());
        let name = Self { position: numbers.next()??, writer: numbers.next()??, counter: numbers.next()?? };
        (name.to_string() == text).then_some(name)
    }
}

impl fmt::Display for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{:016x}-{:016x}", self.position, self.writer, self.counter)
    }
}

/// A durable chunk file, which holds one value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChunkFile {
    /// The name of the file.
    pub name: FileName,
    /// The encoding of the value: 0 for none. The [`ChunkDir`](super::ChunkDir) defines the others.
    pub codec: u8,
    /// The length of the file in bytes.
    pub length: u32,
}

/// The place of one version's value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ValuePlace {
    Inline(Bytes),
    File { file: ChunkFile, value_bytes: usize },
}

/// A decoded file row whose checksum has been verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileRow {
    header: Bytes,
    digest: RecordDigest,
    pub(super) places: Vec<ValuePlace>,
}

impl FileRow {
    /// Returns whether the stored value of an item claims to be a file row and not a record.
    #[must_use]
    pub fn is_row(stored: &[u8]) -> bool {
        stored.first() == Some(&FORMAT_FILE_ROW)
    }

    /// Encodes the row of `item`, which has the given `record`. `file_of` is called once per version, in order, and
    /// returns its file, if it has one. Returns `None` if no version has a file, so that the record must be stored.
    ///
    /// # Panics
    /// Panics if `record` is malformed, or if a linearizable item has a file.
    pub fn encode(
        key: &[u8],
        item: &Siblings,
        record: &Bytes,
        file_of: impl FnMut(&Version) -> Option<ChunkFile>,
    ) -> Option<Bytes> {
        let files: Vec<Option<ChunkFile>> = item.versions().iter().map(file_of).collect();
        files.iter().flatten().next()?;
        let mut row = ItemHeader::extract(record).expect("the record is valid").to_vec();
        assert_eq!(std::mem::replace(&mut row[0], FORMAT_FILE_ROW), FORMAT, "a linearizable item has no files");
        row.put_u64(item_hash(key, record));
        row.put_u32(u32::try_from(record.len()).expect("decoding limits keep an item below 4 GiB"));
        for (version, file) in item.versions().iter().zip(files) {
            let Some(ChunkFile { name, codec, length }) = file else {
                row.put_u8(PLACE_INLINE);
                row.put_slice(&version.value);
                continue;
            };
            row.put_slice(&[PLACE_FILE, codec]);
            row.put_u32(length);
            for number in [name.position, name.writer, name.counter] {
                row.put_u64(number);
            }
        }
        row.put_u64(item_hash(key, &row));
        Some(row.into())
    }

    /// Decodes the value that is stored under the item key `key`. Returns `None` if it is a record or is corrupt.
    #[must_use]
    pub fn decode(key: &[u8], stored: &[u8]) -> Option<Self> {
        if !Self::is_row(stored) {
            return None;
        }
        let (row, checksum) = stored.split_last_chunk()?;
        let mut rest = Bytes::from([&[FORMAT], row.get(1..)?].concat());
        let header = rest.split_to(ItemHeader::extract(&rest).ok()?.len());
        let hash = rest.try_get_u64().ok()?;
        let bytes = usize::try_from(rest.try_get_u32().ok()?).ok()?;
        let lengths = ItemHeader::value_lengths(&header).ok()?;
        let places = lengths.iter().map(|length| decode_place(&mut rest, *length)).collect::<Option<_>>()?;
        let is_valid = rest.is_empty()
            && bytes == header.len() + lengths.iter().sum::<usize>()
            && item_hash(key, row) == u64::from_be_bytes(*checksum);
        is_valid.then_some(Self { header, digest: RecordDigest { hash, bytes }, places })
    }

    /// Returns the header of the full record.
    #[must_use]
    pub const fn header(&self) -> &Bytes {
        &self.header
    }

    /// Returns the hash and length of the full record.
    #[must_use]
    pub const fn digest(&self) -> RecordDigest {
        self.digest
    }

    /// Returns the file of each version in order, or `None` for a version whose value is in the row.
    pub fn version_files(&self) -> impl Iterator<Item = Option<ChunkFile>> {
        self.places.iter().map(|place| match place {
            ValuePlace::Inline(_) => None,
            ValuePlace::File { file, .. } => Some(*file),
        })
    }

    /// Returns the files that the row names.
    pub fn files(&self) -> impl Iterator<Item = ChunkFile> {
        self.version_files().flatten()
    }
}

fn decode_place(rest: &mut Bytes, value_bytes: usize) -> Option<ValuePlace> {
    match rest.try_get_u8().ok()? {
        PLACE_INLINE => (rest.len() >= value_bytes).then(|| ValuePlace::Inline(rest.split_to(value_bytes))),
        PLACE_FILE => {
            let codec = rest.try_get_u8().ok()?;
            let length = rest.try_get_u32().ok()?;
            let mut number = || rest.try_get_u64().ok();
            let name = FileName { position: number()?, writer: number()?, counter: number()? };
            Some(ValuePlace::File { file: ChunkFile { name, codec, length }, value_bytes })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::merkle::ListedItem;
    use crate::replica::{ChunkDir, MemoryChunkDir};
    use crate::types::{ActorId, Hlc, PartitionId, WriteId};
    use crate::version::{Dot, VersionVector, WriteOrigin};

    const KEY: &[u8] = b"key";
    const NAME: FileName = FileName { position: 0xab << 56, writer: 2, counter: 3 };

    /// Returns the record and the row of an item with one value in a file and one inline.
    fn record_and_row(dir: &mut MemoryChunkDir) -> (Bytes, Bytes) {
        let origin = WriteOrigin::new(WriteId::new(4), 5);
        let version = |(counter, value)| {
            Version::new(Dot::new(ActorId::new(1), counter), Hlc::ZERO, origin, Bytes::from_static(value))
        };
        let versions = [(1, &b"in a file"[..]), (2, b"inline")].map(version);
        let item = Siblings::from_parts(VersionVector::new(), versions.into()).unwrap();
        let record = item.to_record();
        assert_eq!(FileRow::encode(KEY, &item, &record, |_| None), None);
        let mut file = dir.write(PartitionId::new(0), NAME, b"in a file").ok();
        let row = FileRow::encode(KEY, &item, &record, |_| file.take()).unwrap();
        (record, row)
    }

    #[test]
    fn row_stands_for_its_record() {
        let mut dir = MemoryChunkDir::default();
        let (record, row) = record_and_row(&mut dir);
        assert_eq!(FileRow::decode(KEY, &row).unwrap().read(&mut dir, PartitionId::new(0)), Ok(record.clone()));
        assert_eq!(ListedItem::of(KEY.into(), &row), ListedItem::of(KEY.into(), &record));
        assert_eq!(FileRow::decode(KEY, &record), None);
        assert!(Siblings::decode(&row).is_err());
    }

    #[test]
    fn row_has_the_documented_layout() {
        let (record, row) = record_and_row(&mut MemoryChunkDir::default());
        let header = ItemHeader::extract(&record).unwrap();
        let digest = [&item_hash(KEY, &record).to_be_bytes()[..], &[0, 0, 0, 154]].concat();
        let name = [NAME.position, 2, 3].map(u64::to_be_bytes).concat();
        let body = [&[4], &header[1..], &digest, &[1, 0, 0, 0, 0, 9], &name, b"\0inline"].concat();
        assert_eq!(row, [&body[..], &item_hash(KEY, &body).to_be_bytes()].concat());
    }

    #[test]
    fn truncated_changed_or_misplaced_row_is_rejected() {
        let (_, row) = record_and_row(&mut MemoryChunkDir::default());
        assert_eq!(FileRow::decode(b"other key", &row), None);
        for bit in 0..row.len() * 8 {
            let mut changed = row.to_vec();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(FileRow::decode(KEY, &changed), None, "bit {bit}");
            assert_eq!(FileRow::decode(KEY, &row[..bit / 8]), None);
        }
    }

    #[test]
    fn only_the_displayed_form_of_a_name_parses() {
        let text = "ab00000000000000-0000000000000002-0000000000000003";
        assert_eq!(FileName::parse(text), Some(NAME));
        assert_eq!(FileName::subdirectory(NAME.position), 0xab);
        for other in ["", "ab-2-3", &text.to_uppercase(), &format!("{text}-0"), &format!("{text}.tmp")] {
            assert_eq!(FileName::parse(other), None, "{other}");
        }
    }
}
