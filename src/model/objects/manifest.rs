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

use super::extent::{OBJECT_BYTES_MAX, Piece};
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
pub(super) const SEAL_ROOM: usize = ETAG_BYTES_MAX + 256;
/// A manifest without content has room, whatever its headers: names and lengths take the rest.
const _: () = assert!(METADATA_BYTES_MAX + HEADER_BYTES_MAX + SEAL_ROOM + 512 <= MANIFEST_BYTES_MAX);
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
pub struct Labels {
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
    pub(super) labels: Labels,
    /// Where its bytes are.
    pub(super) content: Content,
}

/// Where an object's bytes are.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Content {
    /// The bytes lie in the manifest itself.
    Inline(Vec<u8>),
    /// In the chunks of one piece, which has the upload's number.
    Piece(u128),
    /// In the pieces of the only list of the upload with this number. Read, and not written any more.
    Parts(u128),
    /// In the pieces of the upload's list with this hash: two who finish an upload at once may choose different parts.
    Listed { upload: u128, list: u128 },
}

/// What is known of an object's bytes when all have come.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Seal {
    /// A name for its content: another content has another one.
    pub etag: String,
    /// Headers that say more of them: checksums, one or two.
    pub headers: BTreeMap<String, String>,
}

impl From<String> for Seal {
    fn from(etag: String) -> Self {
        Self { etag, headers: BTreeMap::new() }
    }
}

impl Labels {
    /// Only a content type.
    #[must_use]
    pub fn of_type(content_type: &str) -> Self {
        Self { headers: [("content-type".to_owned(), content_type.to_owned())].into(), metadata: BTreeMap::new() }
    }

    /// Checks the limits.
    ///
    /// # Errors
    /// Which limit is passed, and by what.
    pub fn check(&self) -> Result<(), LabelError> {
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
        let senseless = Err(FormatError::Senseless { what: MANIFEST });
        if value.len() > MANIFEST_BYTES_MAX {
            return senseless;
        }
        let manifest: Self = record::decode(MANIFEST, value)?;
        match &manifest.content {
            _ if manifest.size > OBJECT_BYTES_MAX || manifest.etag.len() > ETAG_BYTES_MAX => senseless,
            Content::Inline(bytes) if bytes.len() as u64 != manifest.size => senseless,
            _ => Ok(manifest),
        }
    }

    /// The upload that its bytes came with, when they are in chunks.
    pub(super) const fn upload(&self) -> Option<u128> {
        match self.content {
            Content::Inline(_) => None,
            Content::Piece(upload) | Content::Parts(upload) | Content::Listed { upload, .. } => Some(upload),
        }
    }

    /// The hash of its list of pieces.
    pub(super) const fn list(&self) -> Option<u128> {
        if let Content::Listed { list, .. } = self.content { Some(list) } else { None }
    }
}

/// The pieces of an object, in order, as the value of an item.
pub(super) fn encode_pieces(pieces: &[Piece]) -> Bytes {
    record::encode(&pieces)
}

/// The pieces that an item lists for an object of this size.
pub(super) fn decode_pieces(value: &[u8], size: u64) -> Result<Vec<Piece>, FormatError> {
    let pieces: Vec<Piece> = record::decode(PIECES, value)?;
    let total = pieces.iter().try_fold(0_u64, |sum, piece| sum.checked_add(piece.size));
    if total != Some(size) || pieces.len() > usize::from(PARTS_MAX) {
        return Err(FormatError::Senseless { what: PIECES });
    }
    Ok(pieces)
}

const MANIFEST: &str = "object's manifest";
const PIECES: &str = "object's list of parts";

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest(content: Content) -> Manifest {
        let etag = format!("{}-10000", "f".repeat(32));
        Manifest { size: 3, etag, labels: Labels::of_type("text/plain"), content }
    }

    #[test]
    fn manifest_comes_back_and_nothing_else_is_taken_for_one() {
        for content in [Content::Inline(b"abc".to_vec()), Content::Piece(u128::MAX), Content::Parts(7)] {
            let manifest = manifest(content);
            let value = manifest.encode();
            assert_eq!(Manifest::decode(&value), Ok(manifest));
            for end in 0..value.len() {
                assert!(Manifest::decode(&value[..end]).is_err(), "torn at {end}");
            }
        }
        let short = manifest(Content::Inline(b"ab".to_vec()));
        assert!(Manifest::decode(&short.encode()).is_err(), "it says three bytes and has two");
        let huge = Manifest { size: OBJECT_BYTES_MAX + 1, ..manifest(Content::Piece(7)) };
        assert!(Manifest::decode(&huge.encode()).is_err());
    }

    #[test]
    fn fullest_labels_leave_the_manifest_within_its_bound() {
        let fill = |count: usize, bytes: usize| -> BTreeMap<String, String> {
            (0..count).map(|n| (format!("{n:02}"), "x".repeat(bytes / count - 2))).collect()
        };
        let labels = Labels { headers: fill(32, HEADER_BYTES_MAX), metadata: fill(32, METADATA_BYTES_MAX) };
        assert_eq!(labels.check(), Ok(()));
        let manifest = Manifest {
            labels: labels.clone(),
            size: OBJECT_BYTES_MAX,
            ..manifest(Content::Listed { upload: u128::MAX, list: u128::MAX })
        };
        let bytes = manifest.encode().len();
        assert!(bytes <= MANIFEST_BYTES_MAX);
        // And every checksum that there is, in base64.
        let sums = [("crc32", 8), ("crc32c", 8), ("crc64nvme", 12), ("sha1", 28), ("sha256", 44)];
        let mut sealed = manifest;
        sealed.labels.headers.extend(sums.map(|(name, bytes)| (format!("x-amz-checksum-{name}"), "x".repeat(bytes))));
        let bytes_of_seal = sealed.encode().len() - bytes;
        assert!(bytes_of_seal <= SEAL_ROOM - ETAG_BYTES_MAX && sealed.encode().len() <= MANIFEST_BYTES_MAX);
        let mut more = labels;
        more.metadata.insert("more".to_owned(), String::new());
        assert_eq!(more.check(), Err(LabelError::Metadata(METADATA_BYTES_MAX + 4)));
    }

    #[test]
    fn longest_list_of_parts_is_a_value() {
        let pieces = vec![Piece { id: u128::MAX, size: 5 << 30 }; usize::from(PARTS_MAX)];
        let value = encode_pieces(&pieces);
        assert!(value.len() <= quorate_protocol::types::limits::VALUE_BYTES_MAX_DEFAULT, "{}", value.len());
        let size = pieces.iter().map(|piece| piece.size).sum();
        assert_eq!(decode_pieces(&value, size), Ok(pieces));
        assert!(decode_pieces(&value, size - 1).is_err());
    }
}
