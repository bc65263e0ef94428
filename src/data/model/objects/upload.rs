//! The records of uploads in progress and of their parts.
//!
//! ```text
//!   table                      key      sort key                                      value
//!   quorate.objects.cas        bucket   00 | name (first 1,006 bytes) | 00 | upload   an upload record
//!                              bucket   00 | 00 | upload                              that of a shared upload
//!   quorate.object-parts.cas   upload   number u16 | extent                           one attempt of a part
//!                                       0 u16 | hash of the list                      a list of selected parts
//! ```
//!
//! Object names contain no zero byte, so upload records cannot collide with manifests.
//!
//! A record reserves a number of chunks before they are written, so the collector knows which chunks an abandoned
//! upload may have left. An upload record that was deleted is never written again; see
//! [`gc_record`](super::gc_record).

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_protocol::types::limits::SORT_KEY_BYTES_MAX;
use quorate_protocol::types::{Address, OBJECTS_TABLE, PARTS_TABLE};
use quorate_protocol::wire::GetReply;
use serde::{Deserialize, Serialize};

use super::extent::Extent;
use super::manifest::{ObjectLabels, PARTS_MAX};
use super::names::{BucketName, ObjectPath};
use super::record::{self, FormatError};
use super::versions::VersionId;
use super::write::RESERVED_MAX;

/// The separator byte that surrounds the object name in the sort key of an upload's in-progress marker.
const ZERO: u8 = 0;
/// The lowest sort key under which a bucket can store an object's metadata. Uploads in progress sort before it.
pub(super) const FIRST_NAME: &[u8] = &[ZERO + 1];
/// The lowest sort key under which the metadata of a multipart upload's part can be stored.
pub(super) const FIRST_PART: &[u8] = &[0, 1];
/// The number of bytes of an object name that fit in the sort key of an upload's in-progress marker. The marker's value
/// holds the full name.
pub(super) const NAME_BYTES: usize = SORT_KEY_BYTES_MAX - 2 - size_of::<u128>();
/// The size limit of an upload record. Its labels fit a manifest, which leaves 40 KiB for the name.
const UPLOAD_BYTES_MAX: usize = 64 << 10;

/// The stored marker of an object upload in progress, which lets garbage collection find the chunks if the upload is
/// abandoned.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upload {
    /// The name of the object being uploaded. A shared upload has none.
    pub name: String,
    /// The upload's random ID.
    pub id: u128,
    /// The start time of the upload, in milliseconds since the Unix epoch.
    pub created: u64,
    /// The time of the writer's last recorded activity, in milliseconds since the Unix epoch.
    pub touched: u64,
    /// An upper bound on the number of chunks that the object upload has written. Chunks that belong to the parts of a
    /// multipart upload are not included. For a shared upload, this is the number of its extents.
    pub reserved: u32,
    /// The HTTP headers and user metadata of the object that a multipart upload will create, or `None` for a
    /// single-part upload.
    pub multipart: Option<ObjectLabels>,
    /// The kind of checksum that the client requested for a multipart object.
    pub checksum: Option<ChecksumMode>,
    /// The object's current version at the start of the upload, or `null`. A version that the upload adds has no lower
    /// ID, unless that is `null`.
    pub version_floor: VersionId,
}

/// The algorithm and type of a multipart object's checksum. The object store records them for the caller, which
/// computes the checksums.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChecksumMode {
    /// The name of the algorithm in lower case, such as `crc32`.
    pub algorithm: String,
    /// The input of the algorithm.
    pub checksum_type: ChecksumType,
}

/// The data over which an object's checksum is computed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChecksumType {
    /// The checksums of its parts.
    Composite,
    /// Its bytes.
    FullObject,
}

/// The stored progress of one attempt to send a part of a multipart upload, used to complete the upload or clean up
/// after it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PartRecord {
    /// An upper bound on the number of chunks written for this part of a multipart upload.
    pub(super) reserved: u32,
    /// The time of the writer's last recorded activity, in milliseconds since the Unix epoch.
    pub(super) touched: u64,
    /// The size and ETag of the part, once all of its bytes are stored.
    pub(super) completed: Option<UploadedPart>,
    /// The part's checksums, keyed by HTTP header name.
    pub(super) checksums: BTreeMap<String, String>,
}

/// The size and ETag of a completely stored part of a multipart upload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct UploadedPart {
    /// The size of the part in bytes.
    pub(super) size: u64,
    /// The entity tag that identifies the part's content.
    pub(super) etag: String,
}

/// A completed part in the listing of a multipart upload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedPart {
    /// The part number, from 1 to 10,000.
    pub number: u16,
    /// The location of the chunks that store the uploaded part's bytes.
    pub extent: Extent,
    /// The entity tag that identifies the part's content.
    pub etag: String,
    /// The time at which the part was completed, in milliseconds since the Unix epoch.
    pub modified: u64,
    /// The part's checksums, keyed by HTTP header name.
    pub checksums: BTreeMap<String, String>,
}

/// Returns the lowest address at which a bucket can store an object's metadata. The metadata of all its objects is on
/// the same replicas.
#[must_use]
pub fn first_manifest_address(bucket: &BucketName) -> Address {
    Address::new(OBJECTS_TABLE.into(), bucket.to_key(), Bytes::from_static(FIRST_NAME))
        .expect("a bucket name is a valid key")
}

/// Returns the common start of the sort keys of all uploads whose name starts with `prefix`.
pub(super) fn upload_key_prefix(prefix: &str) -> Vec<u8> {
    std::iter::once(ZERO).chain(prefix.bytes().take(NAME_BYTES)).collect()
}

/// Returns the address of the item that tracks an object upload in progress.
pub(super) fn upload_address(path: ObjectPath<'_>, id: u128) -> Address {
    record_address(path.bucket, path.name.as_str(), id)
}

/// Returns the address of the record of a [shared upload](super::shared_uploads).
pub(super) fn shared_upload_address(bucket: &BucketName, id: u128) -> Address {
    record_address(bucket, "", id)
}

fn record_address(bucket: &BucketName, name: &str, id: u128) -> Address {
    let sort = [upload_key_prefix(name).as_slice(), &[ZERO], &id.to_be_bytes()].concat();
    Address::new(OBJECTS_TABLE.into(), bucket.to_key(), sort.into())
        .expect("the name was truncated to fit the sort key")
}

/// Returns whether `sort` has the form of the sort key in an [`upload_address`] or a [`shared_upload_address`].
pub(super) fn is_upload_key(sort: &[u8]) -> bool {
    let without_id = sort.split_last_chunk::<{ size_of::<u128>() }>();
    matches!(without_id, Some(([ZERO, name @ .., ZERO], _)) if !name.contains(&ZERO))
}

/// Returns whether `sort` has the form of the sort key in a [`shared_upload_address`].
pub(super) const fn is_shared_upload_key(sort: &[u8]) -> bool {
    matches!(sort.split_last_chunk::<{ size_of::<u128>() }>(), Some(([ZERO, ZERO], _)))
}

/// Returns the address of the item that tracks one attempt to send a part of a multipart upload.
pub(super) fn part_address(upload: u128, number: u16, extent: u128) -> Address {
    let sort = [number.to_be_bytes().as_slice(), extent.to_be_bytes().as_slice()].concat();
    parts_table_address(upload, sort.into())
}

/// Returns the address of the list of parts selected to complete a multipart upload, given the list's hash. Such lists
/// sort before all parts.
pub(super) fn part_list_address(upload: u128, hash: u128) -> Address {
    part_address(upload, 0, hash)
}

pub(super) fn parts_table_address(upload: u128, sort: Bytes) -> Address {
    let key = Bytes::copy_from_slice(&upload.to_be_bytes());
    Address::new(PARTS_TABLE.into(), key, sort).expect("the key and sort key are within their limits")
}

/// Parses the sort key of a multipart upload's part into the part number and the ID under which its chunks are stored.
/// Returns `None` if the key is invalid or belongs to a list of selected parts.
pub(super) fn parse_part_key(sort: &[u8]) -> Option<(u16, u128)> {
    let (number, extent) = sort.split_first_chunk()?;
    let number = u16::from_be_bytes(*number);
    let extent = u128::from_be_bytes(extent.try_into().ok()?);
    (1..=PARTS_MAX).contains(&number).then_some((number, extent))
}

impl Upload {
    /// Returns whether this is a multipart upload to `path`. Long names with the same start share their addresses.
    pub(super) fn is_multipart_of(&self, path: ObjectPath<'_>) -> bool {
        self.multipart.is_some() && self.name == path.name.as_str()
    }

    /// Returns whether this is the record of a [shared upload](super::shared_uploads).
    pub(super) const fn is_shared(&self) -> bool {
        self.name.is_empty()
    }

    pub(super) fn encode(&self) -> Bytes {
        record::encode(self)
    }

    /// Decodes the upload record that a read has found, if it exists.
    pub(super) fn of(found: &GetReply) -> Result<Option<Self>, FormatError> {
        let Some(version) = found.versions.first() else { return Ok(None) };
        // Use the node's timestamp. If the writer's clock were days behind, the upload would seem abandoned.
        let touched = version.hlc.wall_time().as_millis();
        Ok(Some(Self { touched, ..Self::decode(&version.value)? }))
    }

    pub(super) fn decode(value: &[u8]) -> Result<Self, FormatError> {
        let what = "upload record";
        let upload: Self = record::decode(what, value, UPLOAD_BYTES_MAX)?;
        if upload.reserved <= RESERVED_MAX { Ok(upload) } else { Err(FormatError::Malformed { what }) }
    }
}

impl PartRecord {
    pub(super) fn encode(&self) -> Bytes {
        record::encode(self)
    }

    pub(super) fn decode(value: &[u8]) -> Result<Self, FormatError> {
        let what = "upload part record";
        let part: Self = record::decode(what, value, record::SMALL_RECORD_BYTES_MAX)?;
        if part.reserved <= RESERVED_MAX { Ok(part) } else { Err(FormatError::Malformed { what }) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::names::ObjectName;

    #[test]
    fn upload_records_sort_by_name_and_before_manifests() {
        let bucket = BucketName::new("photos").unwrap();
        let sort_key = |name: &str, id| {
            upload_address(ObjectPath::new(&bucket, &ObjectName::new(name).unwrap()), id).sort().clone()
        };
        let long = "x".repeat(SORT_KEY_BYTES_MAX);
        assert!(sort_key("a", u128::MAX) < sort_key("a!", 0), "the shorter name sorts first, regardless of ID");
        assert!(sort_key("a!", 9) < sort_key(&long, 1) && sort_key(&long, 1) < sort_key(&long, 2));
        assert!(sort_key(&long, u128::MAX).as_ref() < FIRST_NAME);
    }

    #[test]
    fn part_key_round_trips_and_excludes_part_lists() {
        assert_eq!(parse_part_key(part_address(7, 10_000, u128::MAX).sort()), Some((10_000, u128::MAX)));
        assert_eq!(parse_part_key(part_list_address(7, 1).sort()), None);
        assert_eq!(parse_part_key(part_address(7, 0, 1).sort()), None, "part numbers start at 1");
    }
}
