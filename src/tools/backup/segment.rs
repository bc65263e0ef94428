//! The formats in which the items of a partition are stored. All are postcard, and independent of the nodes' formats.
//!
//! ```text
//!   .partition   PartitionManifest: the segments, each with a bitmap of its obsolete entries
//!   .index       IndexEntry*        addresses and record hashes, in scan order
//!   .data        EntryData*         the values, in the same order
//!   .blob        up to 8 MiB of one large object
//! ```
//!
//! Files never change. When an item changes or is deleted, the next backup sets its bit, as with the deletion vectors
//! of Lucene and Delta Lake. Each item thus has one current entry, and segments can be restored in any order.
//!
//! A versioned object has several entries with the same address, which differ in their [`EntryRole`].

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::{Buf as _, Bytes};
use quorate_model::objects::{ObjectLabels, ObjectSnapshot, VersionId, object_at};
use quorate_protocol::types::{Address, Hlc, WallTime};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::error::{BackupError, Result};
use crate::manifest::ItemCounts;
use crate::repository::{BackupId, FileRef, PartitionDirectory};

/// The size of every blob of an object except the last.
pub(crate) const BLOB_BYTES: usize = 8 << 20;
/// The size up to which an object is stored in a data file. A file of its own would cost more than its bytes.
pub(crate) const INLINE_OBJECT_BYTES_MAX: u64 = 256 << 10;

/// The state of one partition in a backup, or a checkpoint on the way to it.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct PartitionManifest {
    /// The parent of the backup that wrote this file.
    pub(crate) parent: Option<BackupId>,
    /// The segments that one backup wrote are adjacent and in scan order. They form a *sorted run*.
    pub(crate) segments: Vec<Segment>,
}

/// An index file and its data file, with the entries that no longer count.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Segment {
    pub(crate) index: FileRef,
    pub(crate) data: FileRef,
    /// The names of the first and the last table.
    pub(crate) tables: [Bytes; 2],
    pub(crate) has_blobs: bool,
    pub(crate) entries: u32,
    /// The sum of [`IndexEntry::inline_bytes`] over all entries, and over those that are current.
    pub(crate) bytes: u64,
    pub(crate) current_bytes: u64,
    /// One bit per entry. Bits beyond the end are clear.
    pub(crate) obsolete: Vec<u8>,
}

impl Segment {
    fn is_current(&self, ordinal: usize) -> bool {
        self.obsolete.get(ordinal / 8).is_none_or(|bits| bits & (1 << (ordinal % 8)) == 0)
    }

    pub(crate) fn mark_obsolete(&mut self, ordinal: usize, inline_bytes: u64) {
        self.obsolete.resize(self.obsolete.len().max(ordinal / 8 + 1), 0);
        self.obsolete[ordinal / 8] |= 1 << (ordinal % 8);
        self.current_bytes = self.current_bytes.saturating_sub(inline_bytes);
    }

    pub(crate) async fn read_index<'a>(
        &self,
        directory: &'a PartitionDirectory<'a>,
    ) -> Result<Entries<'a, IndexEntry>> {
        self.read(directory, self.index).await
    }

    pub(crate) async fn read_data<'a>(&self, directory: &'a PartitionDirectory<'a>) -> Result<Entries<'a, EntryData>> {
        self.read(directory, self.data).await
    }

    async fn read<'a, T>(&self, directory: &'a PartitionDirectory<'a>, file: FileRef) -> Result<Entries<'a, T>> {
        let rest = directory.read(&file).await?;
        let ordinals = 0..self.entries as usize;
        Ok(Entries { directory, file, segment: self.clone(), rest, ordinals, entry: std::marker::PhantomData })
    }
}

/// An iterator that decodes the current entries of an index or data file, each with its ordinal.
#[derive(Clone)]
pub(crate) struct Entries<'a, T> {
    directory: &'a PartitionDirectory<'a>,
    file: FileRef,
    segment: Segment,
    rest: Bytes,
    ordinals: std::ops::Range<usize>,
    entry: std::marker::PhantomData<T>,
}

impl<T: DeserializeOwned> Iterator for Entries<'_, T> {
    type Item = Result<(usize, T)>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let ordinal = self.ordinals.next()?;
            let Ok((entry, rest)) = postcard::take_from_bytes(&self.rest) else {
                self.ordinals = 0..0;
                return Some(Err(self.directory.corrupt(&self.file)));
            };
            self.rest.advance(self.rest.len() - rest.len());
            if self.segment.is_current(ordinal) {
                return Some(Ok((ordinal, entry)));
            }
        }
    }
}

/// The description of one item, object or version, which is all that the next backup reads about it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredIndexEntry", into = "StoredIndexEntry")]
pub(crate) struct IndexEntry {
    /// The address of the item, or of the object's manifest.
    pub(crate) address: Address,
    pub(crate) role: EntryRole,
    /// The hash that the owners agreed on before the item was read, or a hash of its siblings if it has several. `None`
    /// makes the next backup upload it again. A noncurrent version has a hash of its own record.
    pub(crate) hash: Option<[u8; 8]>,
    /// The number of values. It is 1 for an object, a version or a marker, and 0 for a deleted linearizable item.
    pub(crate) values: u64,
    /// The size of the values or of the object in bytes.
    pub(crate) size: u64,
    pub(crate) blobs: Option<Blobs>,
}

/// The part of an item or object that an entry holds. The entries of one address are sorted by it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum EntryRole {
    /// An item, or an object that has had no versioned write.
    Whole,
    /// The current version or marker.
    Current(VersionId),
    /// An older version or marker.
    Noncurrent(Reverse<VersionId>),
    /// The proof that the head with this entry's hash has this many versions. It is absent if any was unreadable.
    End { versions: u64 },
}

impl EntryRole {
    /// Returns the ID of the entry's version, which is `null` for an unversioned object.
    pub(crate) const fn version(self) -> VersionId {
        match self {
            Self::Current(id) | Self::Noncurrent(Reverse(id)) => id,
            Self::Whole | Self::End { .. } => VersionId::NULL,
        }
    }
}

/// The stored form of an [`IndexEntry`].
#[derive(Serialize, Deserialize)]
struct StoredIndexEntry {
    #[serde(with = "address_parts")]
    address: Address,
    hash: Option<[u8; 8]>,
    values: u64,
    size: u64,
    content: StoredContent,
}

/// The first two variants have the encoding of an `Option<Blobs>`, which formats 1 to 4 have in this place.
#[derive(Serialize, Deserialize)]
enum StoredContent {
    Inline,
    Blobs(Blobs),
    Versioned(EntryRole, Option<Blobs>),
}

impl From<IndexEntry> for StoredIndexEntry {
    fn from(IndexEntry { address, role, hash, values, size, blobs }: IndexEntry) -> Self {
        let content = match role {
            EntryRole::Whole => blobs.map_or(StoredContent::Inline, StoredContent::Blobs),
            role => StoredContent::Versioned(role, blobs),
        };
        Self { address, hash, values, size, content }
    }
}

impl From<StoredIndexEntry> for IndexEntry {
    fn from(StoredIndexEntry { address, hash, values, size, content }: StoredIndexEntry) -> Self {
        let (role, blobs) = match content {
            StoredContent::Inline => (EntryRole::Whole, None),
            StoredContent::Blobs(blobs) => (EntryRole::Whole, Some(blobs)),
            StoredContent::Versioned(role, blobs) => (role, blobs),
        };
        Self { address, role, hash, values, size, blobs }
    }
}

/// The files that hold the bytes of a large object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Blobs {
    /// The object store's ID of these bytes. While it stays the same, the files are reused.
    pub(crate) content_id: u128,
    pub(crate) files: Vec<FileRef>,
}

impl IndexEntry {
    /// Checks that this entry of `backup` is an application's item, a DynamoDB item or an object.
    pub(crate) fn require_supported(&self, backup: BackupId) -> Result<()> {
        let table = self.address.table();
        let must_be_object = self.role != EntryRole::Whole || table.is_model_table() && table.dynamodb_id().is_none();
        if must_be_object && object_at(&self.address).is_none() {
            return Err(BackupError::UnsupportedTable { backup, table: table.as_str().to_owned() });
        }
        Ok(())
    }

    pub(crate) fn counts(&self) -> ItemCounts {
        ItemCounts { items: self.values.min(1), values: self.values, bytes: self.size.saturating_add(self.key_bytes()) }
    }

    /// Returns the size of the keys and values in the segment itself. It is never 0, because a key is never empty.
    pub(crate) fn inline_bytes(&self) -> u64 {
        if self.blobs.is_some() { self.key_bytes() } else { self.counts().bytes }
    }

    pub(crate) fn blob_files(&self) -> &[FileRef] {
        self.blobs.as_ref().map_or(&[], |blobs| &blobs.files)
    }

    fn key_bytes(&self) -> u64 {
        (self.address.key().len() + self.address.sort().len()) as u64
    }
}

/// The content of one item or object.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum EntryData {
    /// The siblings of an ordinary item, oldest first.
    Siblings(Vec<StoredValue>),
    /// A linearizable item. The revision of a deleted item matters too, because it may have been a fencing token.
    Register { revision: u64, value: Option<StoredValue> },
    /// An object or a version. `inline` is empty if its bytes are in blobs.
    Object { properties: ObjectProperties, inline: Bytes },
    /// A delete marker.
    Marker { write_time: Hlc },
    /// The content of an [`EntryRole::End`].
    Empty,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StoredValue {
    pub(crate) bytes: Bytes,
    pub(crate) write_time: Hlc,
    pub(crate) expires_at: Option<WallTime>,
}

/// The stored form of an [`ObjectSnapshot`], which does not change when that type does.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ObjectProperties {
    size: u64,
    etag: String,
    write_time: Hlc,
    headers: BTreeMap<String, String>,
    metadata: BTreeMap<String, String>,
    tags: BTreeMap<String, String>,
    part_sizes: Vec<u64>,
    part_checksums: Vec<String>,
}

impl From<ObjectSnapshot> for ObjectProperties {
    fn from(ObjectSnapshot { size, etag, write_time, labels, part_sizes, part_checksums }: ObjectSnapshot) -> Self {
        let ObjectLabels { headers, metadata, tags } = labels;
        Self { size, etag, write_time, headers, metadata, tags, part_sizes, part_checksums }
    }
}

impl From<ObjectProperties> for ObjectSnapshot {
    fn from(stored: ObjectProperties) -> Self {
        let ObjectProperties { size, etag, write_time, headers, metadata, tags, part_sizes, part_checksums } = stored;
        Self { size, etag, write_time, labels: ObjectLabels { headers, metadata, tags }, part_sizes, part_checksums }
    }
}

/// Appends the encoding of `value` to a file.
pub(crate) fn append(file: &mut Vec<u8>, value: &impl Serialize) {
    postcard::to_extend(value, file).expect("postcard can write these types to memory");
}

mod address_parts {
    use serde::{Deserializer, Serializer, de};

    use super::{Address, Deserialize, Serialize as _};

    pub(super) fn serialize<S: Serializer>(address: &Address, serializer: S) -> Result<S::Ok, S::Error> {
        (address.table().as_bytes(), address.key(), address.sort()).serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Address, D::Error> {
        let (table, key, sort) = Deserialize::deserialize(deserializer)?;
        Address::new(table, key, sort).map_err(de::Error::custom)
    }
}
