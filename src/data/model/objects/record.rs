//! The encoding of manifests and other object records as item values: a format byte followed by postcard.

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The format version byte at the start of stored object metadata, unless a record needs a later one.
pub(super) const FORMAT: u8 = 1;

/// The size limit of a record that has only numbers, an object name or checksums.
pub(super) const SMALL_RECORD_BYTES_MAX: usize = 2048;

/// An error in decoding the stored metadata of an object, bucket or upload. Nothing changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    /// The object store's metadata has an unknown format, because a newer version of Quorate wrote it.
    #[error("the {what} has format {found}, which is not supported; it was written by a newer version of Quorate")]
    UnsupportedFormat {
        /// The kind of metadata that could not be decoded, such as `object manifest`.
        what: &'static str,
        /// The unsupported format version of the stored metadata.
        found: u8,
    },
    /// The object store's metadata is invalid. Its checksum matched, so it was written that way rather than corrupted.
    #[error("the stored {what} is malformed; it was not written by Quorate's object store")]
    Malformed {
        /// The kind of metadata that is malformed, such as `object manifest`.
        what: &'static str,
    },
}

/// Encodes the metadata of an object, bucket or upload for storage in an item.
pub(super) fn encode(record: &impl Serialize) -> Bytes {
    encode_as(FORMAT, record)
}

/// Like [`encode`], with the given format byte.
pub(super) fn encode_as(format: u8, record: &impl Serialize) -> Bytes {
    postcard::to_vec(&(format, record)).expect("postcard can serialize every object store record").into()
}

/// Decodes the metadata of an object, bucket or upload from an item's value. `what` names the kind of metadata in
/// errors. `bytes_max` is the most that its writer stores, and bounds the memory of the result.
pub(super) fn decode<T: DeserializeOwned>(
    what: &'static str,
    value: &[u8],
    bytes_max: usize,
) -> Result<T, FormatError> {
    decode_as(FORMAT, what, value, bytes_max)
}

/// Like [`decode`], for a value that must have the given format byte.
pub(super) fn decode_as<T: DeserializeOwned>(
    format: u8,
    what: &'static str,
    value: &[u8],
    bytes_max: usize,
) -> Result<T, FormatError> {
    match value.split_first() {
        Some((&found, _)) if found != format => Err(FormatError::UnsupportedFormat { what, found }),
        Some(_) if value.len() > bytes_max => Err(FormatError::Malformed { what }),
        Some((_, record)) => postcard::from_bytes_exact(record).map_err(|_| FormatError::Malformed { what }),
        None => Err(FormatError::Malformed { what }),
    }
}

/// Decodes the first fields of a record from the start of its value. Returns `None` if they are malformed or cut off.
pub(super) fn decode_start<T: DeserializeOwned>(format: u8, start: &[u8]) -> Option<T> {
    postcard::take_from_bytes(start.strip_prefix(&[format])?).ok().map(|(fields, _)| fields)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_values_and_unknown_formats_have_distinct_errors() {
        let value = encode(&(7_u64, "seven"));
        assert_eq!(decode::<(u64, String)>("pair", &value, 8), Ok((7, "seven".to_owned())));
        assert_eq!(decode::<(u64, String)>("pair", &value, 7), Err(FormatError::Malformed { what: "pair" }));
        for torn in [&value[..value.len() - 1], &[&value[..], &[0]].concat(), &[]] {
            assert_eq!(decode::<(u64, String)>("pair", torn, 9), Err(FormatError::Malformed { what: "pair" }));
        }
        assert_eq!(
            decode::<u64>("number", &[9, 1], 2),
            Err(FormatError::UnsupportedFormat { what: "number", found: 9 })
        );
    }
}
