//! The trailer of a first chunk, from which object GC learns the object to which an extent belongs.
//!
//! ```text
//!   data, up to 1 MiB | the upload record of the put | the length of that record u16
//! ```
//!
//! The data keeps its offsets, so a manifest does not say whether its extent has a trailer.

use bytes::{Bytes, BytesMut};

use crate::objects::record::FormatError;
use crate::objects::upload::Upload;

const MALFORMED: FormatError = FormatError::Malformed { what: "chunk trailer" };

/// Returns the trailer of the first chunk of a single-part upload.
pub(in crate::objects) fn encode(upload: &Upload) -> Bytes {
    let record = upload.encode();
    let length = u16::try_from(record.len()).expect("a record without labels is little longer than its name");
    [record.as_ref(), &length.to_be_bytes()].concat().into()
}

/// Returns `data` followed by `trailer`. It stays in its buffer if that is not shared and has room.
pub(in crate::objects) fn append(data: Bytes, trailer: &[u8]) -> Bytes {
    let mut chunk = BytesMut::from(data);
    chunk.extend_from_slice(trailer);
    chunk.freeze()
}

/// Splits the first chunk of `extent` into its data and the upload record of its put.
pub(in crate::objects) fn split(chunk: &[u8], extent: u128) -> Result<(&[u8], Upload), FormatError> {
    let (rest, length) = chunk.split_last_chunk().ok_or(MALFORMED)?;
    let data_bytes = rest.len().checked_sub(u16::from_be_bytes(*length).into()).ok_or(MALFORMED)?;
    let (data, record) = rest.split_at(data_bytes);
    let upload = Upload::decode(record)?;
    if upload.id == extent { Ok((data, upload)) } else { Err(MALFORMED) }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::types::limits::{CHUNK_VALUE_BYTES_MAX, SORT_KEY_BYTES_MAX};

    use super::*;
    use crate::objects::CHUNK_BYTES;
    use crate::objects::shared_uploads::extent_id;

    #[test]
    fn longest_trailer_fits_a_full_chunk_and_belongs_to_one_extent() {
        let upload = Upload {
            name: "x".repeat(SORT_KEY_BYTES_MAX),
            id: u128::MAX,
            created: u64::MAX,
            touched: u64::MAX,
            reserved: 16,
            multipart: None,
            checksum: None,
            version_floor: "ffffffffffffffff".parse().unwrap(),
        };
        let data = Bytes::from(vec![7; CHUNK_BYTES]);
        let chunk = append(data.clone(), &encode(&upload));
        assert!(chunk.len() <= CHUNK_VALUE_BYTES_MAX);
        assert!(split(&chunk, u128::MAX) == Ok((&data[..], upload)));
        for invalid in [&[][..], &[0], &[0, 0], &[0, 1], &data, &chunk[..chunk.len() - 1]] {
            assert!(split(invalid, u128::MAX).is_err(), "{} bytes", invalid.len());
        }
        assert!(split(&chunk, 1).is_err());
    }

    #[test]
    fn stored_format_is_unchanged() {
        let chunk = b"data\x01\x03cat\x07\x08\x09\x02\x00\x00\x05\x00\x0c";
        let (data, upload) = split(chunk, 7).unwrap();
        assert_eq!((data, upload.name.as_str(), upload.reserved), (&b"data"[..], "cat", 2));
        assert_eq!(encode(&upload), chunk[4..]);
        assert_eq!(extent_id(7, 1), 0xfe35_785f_ce40_4d77_1c14_7059_9d3c_da2b);
    }
}
