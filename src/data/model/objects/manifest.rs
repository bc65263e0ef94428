//! Manifests, which describe an object and locate its bytes.
//!
//! The manifest of the current version is in the item whose key is the bucket name and whose sort key is the object
//! name. Replacing that item, the object's [head](super::versions), replaces the object atomically.
//!
//! A small object is stored inline in its manifest. The part list of a multipart object is a separate item, because it
//! can reach 700 KiB and listing a bucket reads every manifest.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_protocol::types::limits::VALUE_BYTES_MAX_DEFAULT;
use serde::{Deserialize, Serialize};

use super::buckets::config::BucketGeneration;
use super::extent::{Extent, OBJECT_BYTES_MAX};
use super::record::{self, FormatError};
use super::tags::{TAG_BYTES_MAX, TagError, validate_tags};

/// The maximum size of a manifest in bytes. Only unusually large headers and tags come near it.
pub(super) const MANIFEST_BYTES_MAX: usize = 24 << 10;
/// The manifest size in bytes up to which a put stores the object inline: 8 KiB of content, with the usual labels.
/// A higher limit would slow down listings, which read every manifest, and fill the one partition of the bucket.
pub(super) const INLINE_BYTES_MAX: usize = 9 << 10;
/// The maximum total size of the names and values of an object's user metadata in bytes, as in Amazon S3.
pub const METADATA_BYTES_MAX: usize = 2048;
/// The maximum total size of the names and values of an object's standard HTTP headers in bytes. Amazon S3 has this
/// limit for all headers of a request.
pub const HEADER_BYTES_MAX: usize = 8192;
/// The maximum length of an ETag: 32 hexadecimal digits, a hyphen and the number of parts.
const ETAG_BYTES_MAX: usize = 40;
/// The maximum number of parts of a multipart object, as in Amazon S3.
pub const PARTS_MAX: u16 = 10_000;

/// The maximum encoded size of an `ObjectDigest` in bytes, including header names and length prefixes.
pub(super) const DIGEST_BYTES_MAX: usize = ETAG_BYTES_MAX + 256;
/// The maximum number of headers and metadata entries together. No more fit in the request headers of Amazon S3.
const ENTRIES_MAX: usize = 512;
/// Asserts that every manifest has room for any valid tags. An entry has up to four bytes of length prefixes, and 128
/// bytes cover the other fields.
const _: () = {
    let untagged = METADATA_BYTES_MAX + HEADER_BYTES_MAX + 4 * ENTRIES_MAX + DIGEST_BYTES_MAX + 128;
    assert!(INLINE_BYTES_MAX <= untagged && untagged + TAG_BYTES_MAX <= MANIFEST_BYTES_MAX);
};

/// The error for invalid object headers, metadata or tags. Nothing changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LabelError {
    /// The user metadata exceeds [`METADATA_BYTES_MAX`].
    #[error("the object's metadata has {0} bytes of names and values; the limit is {METADATA_BYTES_MAX}")]
    Metadata(usize),
    /// The standard headers exceed [`HEADER_BYTES_MAX`].
    #[error("the object's headers have {0} bytes of names and values; the limit is {HEADER_BYTES_MAX}")]
    Headers(usize),
    /// The object has too many headers and metadata entries in total.
    #[error("the object has {0} headers and metadata entries; the limit is {ENTRIES_MAX}")]
    Entries(usize),
    /// The tags are invalid.
    #[error(transparent)]
    Tags(TagError),
}

/// The HTTP headers, user metadata and tags stored with an object. Header and metadata names are lower case.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ObjectLabels {
    /// Standard HTTP headers that are returned with the object, such as `content-type`.
    pub headers: BTreeMap<String, String>,
    /// User-defined name-value pairs.
    pub metadata: BTreeMap<String, String>,
    /// User-defined name-value pairs that can change without replacing the object.
    pub tags: BTreeMap<String, String>,
}

/// The stored description of an S3-style object: its size, ETag, HTTP headers, user metadata and the location of its
/// bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Manifest {
    /// The size of the object in bytes.
    pub(super) size: u64,
    /// The entity tag, which changes whenever the content does.
    pub(super) etag: String,
    /// The object's HTTP headers, user metadata and tags.
    pub(super) labels: ObjectLabels,
    /// The location of the object's bytes.
    pub(super) content: ManifestContent,
    /// Whether the write of this manifest had no condition, and so did not depend on the previous object.
    pub(super) is_unconditional: bool,
    /// The bucket that the put found before it wrote this manifest. The completion of a multipart upload reads none.
    pub(super) generation: Option<BucketGeneration>,
}

/// The properties of an object that a listing shows. They are the first fields of its manifest.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct ObjectSummary {
    /// The size of the object in bytes.
    pub size: u64,
    /// The entity tag, which changes whenever the content does.
    pub etag: String,
    /// The object's HTTP headers, user metadata and tags.
    pub labels: ObjectLabels,
}

impl ObjectSummary {
    pub(super) fn is_valid(&self) -> bool {
        is_within_limits(self.size, &self.etag)
    }
}

const fn is_within_limits(size: u64, etag: &str) -> bool {
    size <= OBJECT_BYTES_MAX && etag.len() <= ETAG_BYTES_MAX
}

/// The location of an object's bytes: inline with its metadata, in one sequence of chunks, or in the parts of a
/// multipart upload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ManifestContent {
    /// The object is small enough that its bytes are stored with its metadata.
    Inline(Bytes),
    /// The object's bytes are in one sequence of chunks, stored under the ID of the upload.
    Extent(u128),
    /// The object's bytes are in the parts of a multipart upload. The list of those parts is stored separately and
    /// identified by its hash, because concurrent requests to complete one upload can select different parts.
    Multipart { upload: u128, list_hash: u128 },
}

/// The ETag and checksums of an object's content, known once all of it has been received.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObjectDigest {
    /// The entity tag, which changes whenever the content does.
    pub etag: String,
    /// The content's checksums (typically one or two), keyed by HTTP header name.
    pub headers: BTreeMap<String, String>,
    /// The checksum of each part if the object has a composite checksum, and otherwise empty.
    pub part_checksums: Vec<String>,
}

impl From<String> for ObjectDigest {
    fn from(etag: String) -> Self {
        Self { etag, ..Self::default() }
    }
}

impl ObjectLabels {
    /// The header with an object's storage class, which has no effect. It is absent for `STANDARD`.
    pub const STORAGE_CLASS: &str = "x-amz-storage-class";

    /// Returns the storage class with which the object was written.
    #[must_use]
    pub fn storage_class(&self) -> &str {
        self.headers.get(Self::STORAGE_CLASS).map_or("STANDARD", String::as_str)
    }

    /// Creates object metadata that consists only of a `content-type` header.
    #[cfg(test)]
    pub(super) fn with_content_type(content_type: &str) -> Self {
        Self { headers: [("content-type".to_owned(), content_type.to_owned())].into(), ..Self::default() }
    }

    /// Estimates the memory that the labels occupy.
    pub(super) fn memory_bytes(&self) -> usize {
        let entries = self.headers.iter().chain(&self.metadata).chain(&self.tags);
        entries.map(|(name, value)| size_of::<[String; 2]>() + name.len() + value.len()).sum()
    }

    /// Checks the size and number of the headers and metadata entries, and validates the tags.
    ///
    /// # Errors
    /// Returns a [`LabelError`] for the first limit that is exceeded.
    pub fn validate(&self) -> Result<(), LabelError> {
        let bytes = |map: &BTreeMap<String, String>| map.iter().map(|(name, value)| name.len() + value.len()).sum();
        let headers: usize = bytes(&self.headers);
        let metadata: usize = bytes(&self.metadata);
        match self.headers.len() + self.metadata.len() {
            _ if metadata > METADATA_BYTES_MAX => Err(LabelError::Metadata(metadata)),
            _ if headers > HEADER_BYTES_MAX => Err(LabelError::Headers(headers)),
            entries if entries > ENTRIES_MAX => Err(LabelError::Entries(entries)),
            _ => validate_tags(&self.tags).map_err(LabelError::Tags),
        }
    }
}

impl Manifest {
    /// Returns whether the size and the ETag of a decoded manifest are possible.
    pub(super) fn is_valid(&self) -> bool {
        match &self.content {
            ManifestContent::Inline(bytes) if bytes.len() as u64 != self.size => false,
            _ => is_within_limits(self.size, &self.etag),
        }
    }

    /// Returns the ID of the upload of a multipart object.
    pub(super) fn multipart_upload(&self) -> Option<u128> {
        self.upload().filter(|_| self.is_multipart())
    }

    pub(super) const fn is_multipart(&self) -> bool {
        matches!(self.content, ManifestContent::Multipart { .. })
    }

    /// Returns the ID of the upload that wrote the object's chunks, or `None` for an inline object.
    pub(super) const fn upload(&self) -> Option<u128> {
        match self.content {
            ManifestContent::Inline(_) => None,
            ManifestContent::Extent(upload) | ManifestContent::Multipart { upload, .. } => Some(upload),
        }
    }
}

/// The parts of a multipart object, in order.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PartList {
    pub(super) extents: Vec<Extent>,
    /// See [`ObjectDigest::part_checksums`].
    pub(super) checksums: Vec<String>,
}

impl PartList {
    pub(super) fn encode(&self) -> Bytes {
        record::encode(self)
    }

    /// Decodes a part list and checks that the parts add up to `size` bytes.
    pub(super) fn decode(value: &[u8], size: u64) -> Result<Self, FormatError> {
        let list: Self = record::decode(PART_LIST, value, VALUE_BYTES_MAX_DEFAULT)?;
        let total = list.extents.iter().try_fold(0_u64, |sum, extent| sum.checked_add(extent.size));
        if total != Some(size) || list.extents.len().max(list.checksums.len()) > usize::from(PARTS_MAX) {
            return Err(FormatError::Malformed { what: PART_LIST });
        }
        Ok(list)
    }
}

pub(super) const MANIFEST: &str = "object manifest";
const PART_LIST: &str = "object part list";

#[cfg(test)]
mod tests {
    use quorate_protocol::types::{Hlc, WriteId};
    use quorate_protocol::version::{Version, WriteOrigin};

    use super::*;
    use crate::objects::versions::head::Head;

    fn decode(value: &[u8]) -> Result<Option<Manifest>, FormatError> {
        let dot = quorate_protocol::register::ProposalId::NONE.dot();
        let item = Version::new(dot, Hlc::ZERO, WriteOrigin::new(WriteId::new(0), 0), Bytes::copy_from_slice(value));
        Ok(Head::decode(&item)?.manifest().cloned())
    }

    fn manifest(content: ManifestContent) -> Manifest {
        let etag = format!("{}-10000", "f".repeat(32));
        Manifest {
            size: 3,
            etag,
            labels: ObjectLabels::with_content_type("text/plain"),
            content,
            is_unconditional: true,
            generation: None,
        }
    }

    #[test]
    fn manifest_round_trips_and_invalid_values_are_rejected() {
        for content in [
            ManifestContent::Inline("abc".into()),
            ManifestContent::Extent(u128::MAX),
            ManifestContent::Multipart { upload: 7, list_hash: 8 },
        ] {
            let manifest = manifest(content);
            let value = manifest.encode();
            assert_eq!(decode(&value), Ok(Some(manifest)));
            for end in 0..value.len() {
                assert!(decode(&value[..end]).is_err(), "truncated at {end}");
            }
        }
        let short = manifest(ManifestContent::Inline("ab".into()));
        assert!(decode(&short.encode()).is_err(), "the size must match the inline content");
        let huge = Manifest { size: OBJECT_BYTES_MAX + 1, ..manifest(ManifestContent::Extent(7)) };
        assert!(decode(&huge.encode()).is_err());
    }

    #[test]
    fn largest_labels_fit_in_a_manifest() {
        let fill = |count: usize, bytes: usize| -> BTreeMap<String, String> {
            (0..count).map(|n| (format!("{n:02x}"), "x".repeat(bytes / count - 2))).collect()
        };
        let labels = ObjectLabels {
            headers: fill(256, HEADER_BYTES_MAX),
            metadata: fill(256, METADATA_BYTES_MAX),
            tags: BTreeMap::new(),
        };
        assert_eq!(labels.validate(), Ok(()));
        let manifest = Manifest {
            labels: labels.clone(),
            size: OBJECT_BYTES_MAX,
            ..manifest(ManifestContent::Multipart { upload: u128::MAX, list_hash: u128::MAX })
        };
        let bytes = manifest.encode().len();
        assert!(bytes <= MANIFEST_BYTES_MAX);
        // Add every supported checksum, with its length in base64.
        let checksums = [("crc32", 8), ("crc32c", 8), ("crc64nvme", 12), ("sha1", 28), ("sha256", 44)];
        let mut with_checksums = manifest;
        with_checksums
            .labels
            .headers
            .extend(checksums.map(|(name, bytes)| (format!("x-amz-checksum-{name}"), "x".repeat(bytes))));
        let digest_bytes = with_checksums.encode().len() - bytes;
        assert!(
            digest_bytes <= DIGEST_BYTES_MAX - ETAG_BYTES_MAX
                && with_checksums.encode().len() + TAG_BYTES_MAX <= MANIFEST_BYTES_MAX
        );
        let mut more = labels;
        more.metadata.insert("more".to_owned(), String::new());
        assert_eq!(more.validate(), Err(LabelError::Metadata(METADATA_BYTES_MAX + 4)));
    }

    #[test]
    fn longest_part_list_fits_in_one_value() {
        let extents = vec![Extent { id: u128::MAX, size: 5 << 30 }; usize::from(PARTS_MAX)];
        let list = PartList { checksums: vec!["x".repeat(44); extents.len()], extents };
        let value = list.encode();
        assert!(value.len() <= VALUE_BYTES_MAX_DEFAULT, "{}", value.len());
        let size = list.extents.iter().map(|extent| extent.size).sum();
        assert_eq!(PartList::decode(&value, size), Ok(list));
        assert!(PartList::decode(&value, size - 1).is_err());
    }
}
