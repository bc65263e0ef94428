//! The manifest: all that is known of an object, and where its bytes are.
//!
//! It is the item whose sort key is the object's name, under the bucket's name as key. Whoever puts a manifest in the
//! place of another has changed the object, as a whole and at once.
//!
//! A small object is in its manifest. The list of the parts of a large one is an item of its own: it may have 240 KiB,
//! and manifests are what is read to list a bucket.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::extent::{Extent, OBJECT_BYTES_MAX};
use super::record::{self, FormatError};

/// Largest manifest, bytes: a thousand of them are a page of a listing.
pub(super) const MANIFEST_BYTES_MAX: usize = 4096;
/// Names and values of what its owner says of an object, bytes, as at Amazon.
pub const METADATA_BYTES_MAX: usize = 2048;
/// Names and values of its standard headers, bytes.
pub const HEADER_BYTES_MAX: usize = 1024;
/// Longest ETag: 32 hexadecimal digits, a hyphen, and a number of parts.
const ETAG_BYTES_MAX: usize = 40;
/// Parts of an object at most, as at Amazon.
pub const PARTS_MAX: u16 = 10_000;

/// A seal's ETag and checksums, with names and lengths, bytes.
pub(super) const DIGEST_BYTES_MAX: usize = ETAG_BYTES_MAX + 256;
/// A manifest without content has room, whatever its headers: names and lengths take the rest.
const _: () = assert!(METADATA_BYTES_MAX + HEADER_BYTES_MAX + DIGEST_BYTES_MAX + 512 <= MANIFEST_BYTES_MAX);
/// Headers and entries of metadata at most, so that their lengths fit, too.
const ENTRIES_MAX: usize = 64;

/// An object is described by too much. Whose fault: the caller's. Nothing changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LabelError {
    /// Metadata over the limit.
    #[error("the object's metadata has {0} bytes of names and values; the limit is {METADATA_BYTES_MAX}")]
    Metadata(usize),
    /// Standard headers over the limit.
    #[error("the object's headers have {0} bytes of names and values; the limit is {HEADER_BYTES_MAX}")]
    Headers(usize),
    /// Too many of both.
    #[error("the object has {0} headers and entries of metadata; the limit is {ENTRIES_MAX}")]
    Entries(usize),
}

/// What is said of an object beside its bytes. Names are lower case.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ObjectLabels {
    /// Standard headers of HTTP that are given back with the object, such as `content-type`.
    pub headers: BTreeMap<String, String>,
    /// Whatever its owner wants to note.
    pub metadata: BTreeMap<String, String>,
}

/// An object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Manifest {
    /// The size of the object, bytes.
    pub(super) size: u64,
    /// A name for its content: another content has another one.
    pub(super) etag: String,
    /// What is said of it.
    pub(super) labels: ObjectLabels,
    /// Where its bytes are.
    pub(super) content: ManifestContent,
}

/// Where an object's bytes are.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ManifestContent {
    /// The bytes lie in the manifest itself.
    Inline(Vec<u8>),
    /// In the chunks of one piece, which has the upload's number.
    Extent(u128),
    /// In the pieces of the upload's list with this hash: two who finish an upload at once may choose different parts.
    Multipart { upload: u128, list_hash: u128 },
}

/// What is known of an object's bytes when all have come.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObjectDigest {
    /// A name for its content: another content has another one.
    pub etag: String,
    /// Headers that say more of them: checksums, one or two.
    pub headers: BTreeMap<String, String>,
}

impl From<String> for ObjectDigest {
    fn from(etag: String) -> Self {
        Self { etag, headers: BTreeMap::new() }
    }
}

impl ObjectLabels {
    /// Only a content type.
    #[must_use]
    pub fn with_content_type(content_type: &str) -> Self {
        Self { headers: [("content-type".to_owned(), content_type.to_owned())].into(), metadata: BTreeMap::new() }
    }

    /// Checks the limits.
    ///
    /// # Errors
    /// Which limit is passed, and by what.
    pub fn validate(&self) -> Result<(), LabelError> {
        let bytes = |map: &BTreeMap<String, String>| map.iter().map(|(name, value)| name.len() + value.len()).sum();
        let (headers, metadata): (usize, usize) = (bytes(&self.headers), bytes(&self.metadata));
        match self.headers.len() + self.metadata.len() {
            _ if metadata > METADATA_BYTES_MAX => Err(LabelError::Metadata(metadata)),
            _ if headers > HEADER_BYTES_MAX => Err(LabelError::Headers(headers)),
            entries if entries > ENTRIES_MAX => Err(LabelError::Entries(entries)),
            _ => Ok(()),
        }
    }
}

impl Manifest {
    /// As the value of its item.
    pub(super) fn encode(&self) -> Bytes {
        record::encode(self)
    }

    /// The manifest that a value is.
    ///
    /// # Errors
    /// It is none, or one of a newer program.
    pub(super) fn decode(value: &[u8]) -> Result<Self, FormatError> {
        let malformed = Err(FormatError::Malformed { what: MANIFEST });
        if value.len() > MANIFEST_BYTES_MAX {
            return malformed;
        }
        let manifest: Self = record::decode(MANIFEST, value)?;
        match &manifest.content {
            _ if manifest.size > OBJECT_BYTES_MAX || manifest.etag.len() > ETAG_BYTES_MAX => malformed,
            ManifestContent::Inline(bytes) if bytes.len() as u64 != manifest.size => malformed,
            _ => Ok(manifest),
        }
    }

    /// The upload that its bytes came with, when they are in chunks.
    pub(super) const fn upload(&self) -> Option<u128> {
        match self.content {
            ManifestContent::Inline(_) => None,
            ManifestContent::Extent(upload) | ManifestContent::Multipart { upload, .. } => Some(upload),
        }
    }
}

/// The pieces of an object, in order, as the value of an item.
pub(super) fn encode_extents(extents: &[Extent]) -> Bytes {
    record::encode(&extents)
}

/// The pieces that an item lists for an object of this size.
pub(super) fn decode_extents(value: &[u8], size: u64) -> Result<Vec<Extent>, FormatError> {
    let extents: Vec<Extent> = record::decode(EXTENT_LIST, value)?;
    let total = extents.iter().try_fold(0_u64, |sum, extent| sum.checked_add(extent.size));
    if total != Some(size) || extents.len() > usize::from(PARTS_MAX) {
        return Err(FormatError::Malformed { what: EXTENT_LIST });
    }
    Ok(extents)
}

const MANIFEST: &str = "object's manifest";
const EXTENT_LIST: &str = "object's list of parts";

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest(content: ManifestContent) -> Manifest {
        let etag = format!("{}-10000", "f".repeat(32));
        Manifest { size: 3, etag, labels: ObjectLabels::with_content_type("text/plain"), content }
    }

    #[test]
    fn manifest_comes_back_and_nothing_else_is_taken_for_one() {
        for content in [
            ManifestContent::Inline(b"abc".to_vec()),
            ManifestContent::Extent(u128::MAX),
            ManifestContent::Multipart { upload: 7, list_hash: 8 },
        ] {
            let manifest = manifest(content);
            let value = manifest.encode();
            assert_eq!(Manifest::decode(&value), Ok(manifest));
            for end in 0..value.len() {
                assert!(Manifest::decode(&value[..end]).is_err(), "torn at {end}");
            }
        }
        let short = manifest(ManifestContent::Inline(b"ab".to_vec()));
        assert!(Manifest::decode(&short.encode()).is_err(), "it says three bytes and has two");
        let huge = Manifest { size: OBJECT_BYTES_MAX + 1, ..manifest(ManifestContent::Extent(7)) };
        assert!(Manifest::decode(&huge.encode()).is_err());
    }

    #[test]
    fn fullest_labels_leave_the_manifest_within_its_bound() {
        let fill = |count: usize, bytes: usize| -> BTreeMap<String, String> {
            (0..count).map(|n| (format!("{n:02}"), "x".repeat(bytes / count - 2))).collect()
        };
        let labels = ObjectLabels { headers: fill(32, HEADER_BYTES_MAX), metadata: fill(32, METADATA_BYTES_MAX) };
        assert_eq!(labels.validate(), Ok(()));
        let manifest = Manifest {
            labels: labels.clone(),
            size: OBJECT_BYTES_MAX,
            ..manifest(ManifestContent::Multipart { upload: u128::MAX, list_hash: u128::MAX })
        };
        let bytes = manifest.encode().len();
        assert!(bytes <= MANIFEST_BYTES_MAX);
        // And every checksum that there is, in base64.
        let checksums = [("crc32", 8), ("crc32c", 8), ("crc64nvme", 12), ("sha1", 28), ("sha256", 44)];
        let mut with_checksums = manifest;
        with_checksums
            .labels
            .headers
            .extend(checksums.map(|(name, bytes)| (format!("x-amz-checksum-{name}"), "x".repeat(bytes))));
        let digest_bytes = with_checksums.encode().len() - bytes;
        assert!(
            digest_bytes <= DIGEST_BYTES_MAX - ETAG_BYTES_MAX && with_checksums.encode().len() <= MANIFEST_BYTES_MAX
        );
        let mut more = labels;
        more.metadata.insert("more".to_owned(), String::new());
        assert_eq!(more.validate(), Err(LabelError::Metadata(METADATA_BYTES_MAX + 4)));
    }

    #[test]
    fn longest_list_of_parts_is_a_value() {
        let extents = vec![Extent { id: u128::MAX, size: 5 << 30 }; usize::from(PARTS_MAX)];
        let value = encode_extents(&extents);
        assert!(value.len() <= quorate_protocol::types::limits::VALUE_BYTES_MAX_DEFAULT, "{}", value.len());
        let size = extents.iter().map(|extent| extent.size).sum();
        assert_eq!(decode_extents(&value, size), Ok(extents));
        assert!(decode_extents(&value, size - 1).is_err());
    }
}
