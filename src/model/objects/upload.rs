//! Uploads under way, and the parts of those that come in parts.
//!
//! ```text
//!   quorate.objects        bucket    00 | name, 1,006 bytes of it | 00 | upload    an upload; names have no zero byte
//!   quorate.object-parts   upload    number u16 | piece                            a part, each attempt of it
//!                                    0 u16 | its hash                              a list of those that were chosen
//! ```
//!
//! A record says how many chunks may exist before the first of them is written, so whoever cleans up behind a writer
//! that is gone knows which. It lies beside the manifests, in their partition, and has to: see
//! [`gc_record`](super::gc_record).

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_protocol::types::Address;
use quorate_protocol::types::limits::SORT_KEY_BYTES_MAX;
use serde::{Deserialize, Serialize};

use super::extent::Extent;
use super::manifest::{ObjectLabels, PARTS_MAX};
use super::names::{BucketName, ObjectName};
use super::record::{self, FormatError};

/// The table of the manifests and the uploads under way.
pub(super) const OBJECTS_TABLE: &str = "quorate.objects";
/// The table of the parts.
pub(super) const PARTS_TABLE: &str = "quorate.object-parts";
/// Before and behind the name in an upload's sort key.
const ZERO: u8 = 0;
/// The first sort key that a manifest may have.
pub(super) const FIRST_NAME: &[u8] = &[ZERO + 1];
/// The first sort key that a part may have.
pub(super) const FIRST_PART: &[u8] = &[0, 1];
/// Bytes of a name that an upload's sort key has room for. The record has all of it.
const NAME_BYTES: usize = SORT_KEY_BYTES_MAX - 2 - size_of::<u128>();

/// An upload under way.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upload {
    /// The object that it is to be.
    pub name: String,
    /// Its random number.
    pub id: u128,
    /// When it began, milliseconds since 1970.
    pub created: u64,
    /// When its writer last said that it is there.
    pub touched: u64,
    /// Chunks that may exist of its own piece.
    pub reserved: u32,
    /// What is said of the object, when it comes in parts.
    pub multipart: Option<ObjectLabels>,
    /// Whatever whoever began it knows it by again.
    pub resume_key: String,
}

/// A part of an upload, or an attempt of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PartRecord {
    /// Chunks that may exist of its piece.
    pub(super) reserved: u32,
    /// When its writer last said that it is there.
    pub(super) touched: u64,
    /// What it is, once it is whole.
    pub(super) completed: Option<UploadedPart>,
    /// The checksums that it came with, by their headers.
    pub(super) checksums: BTreeMap<String, String>,
}

/// A part that has arrived.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadedPart {
    /// The size of the part, bytes.
    pub size: u64,
    /// A name for its content.
    pub etag: String,
}

/// A part as it is listed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedPart {
    /// Its place, 1 to 10,000.
    pub number: u16,
    /// Its bytes are there.
    pub extent: Extent,
    /// A name for its content.
    pub etag: String,
    /// When it was whole, milliseconds since 1970.
    pub modified: u64,
    /// The checksums that it came with, by their headers.
    pub checksums: BTreeMap<String, String>,
}

/// Where a bucket's manifests begin: all of them have the same owners.
#[must_use]
pub fn first_manifest_address(bucket: &BucketName) -> Address {
    Address::new(OBJECTS_TABLE.into(), bucket.to_key(), Bytes::from_static(FIRST_NAME))
        .expect("a bucket's name is a key")
}

/// Where an upload's record lies.
pub(super) fn upload_address(bucket: &BucketName, name: &ObjectName, id: u128) -> Address {
    let name = name.as_str().as_bytes();
    let name = name.get(..NAME_BYTES).unwrap_or(name);
    let sort = [&[ZERO], name, &[ZERO], id.to_be_bytes().as_slice()].concat();
    Address::new(OBJECTS_TABLE.into(), bucket.to_key(), sort.into())
        .expect("the name was cut to what there is room for")
}

/// Where an attempt of a part lies.
pub(super) fn part_address(upload: u128, number: u16, extent: u128) -> Address {
    let sort = [number.to_be_bytes().as_slice(), extent.to_be_bytes().as_slice()].concat();
    parts_table_address(upload, sort.into())
}

/// Where a list of parts lies, by its hash: before all parts.
pub(super) fn part_list_address(upload: u128, hash: u128) -> Address {
    part_address(upload, 0, hash)
}

pub(super) fn parts_table_address(upload: u128, sort: Bytes) -> Address {
    let key = Bytes::copy_from_slice(&upload.to_be_bytes());
    Address::new(PARTS_TABLE.into(), key, sort).expect("a key and a sort key of a few bytes")
}

/// Number and piece of a part, by its sort key. None of the list.
pub(super) fn parse_part_key(sort: &[u8]) -> Option<(u16, u128)> {
    let (number, extent) = sort.split_first_chunk()?;
    let number = u16::from_be_bytes(*number);
    Some((number, u128::from_be_bytes(extent.try_into().ok()?))).filter(|_| (1..=PARTS_MAX).contains(&number))
}

impl Upload {
    pub(super) fn encode(&self) -> Bytes {
        record::encode(self)
    }

    pub(super) fn decode(value: &[u8]) -> Result<Self, FormatError> {
        record::decode("record of an upload", value)
    }
}

impl PartRecord {
    pub(super) fn encode(&self) -> Bytes {
        record::encode(self)
    }

    pub(super) fn decode(value: &[u8]) -> Result<Self, FormatError> {
        record::decode("record of a part", value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upload_lies_before_all_manifests_and_by_its_objects_name() {
        let bucket = BucketName::new("photos").unwrap();
        let sort_key = |name: &str, id| upload_address(&bucket, &ObjectName::new(name).unwrap(), id).sort().clone();
        let long = "x".repeat(SORT_KEY_BYTES_MAX);
        assert!(sort_key("a", u128::MAX) < sort_key("a!", 0), "the shorter name first, whatever the numbers");
        assert!(sort_key("a!", 9) < sort_key(&long, 1) && sort_key(&long, 1) < sort_key(&long, 2));
        assert!(sort_key(&long, u128::MAX).as_ref() < FIRST_NAME);
    }

    #[test]
    fn part_is_known_by_its_sort_key() {
        assert_eq!(parse_part_key(part_address(7, 10_000, u128::MAX).sort()), Some((10_000, u128::MAX)));
        assert_eq!(parse_part_key(part_list_address(7, 1).sort()), None);
        assert_eq!(parse_part_key(part_address(7, 0, 1).sort()), None, "parts count from one");
    }
}
