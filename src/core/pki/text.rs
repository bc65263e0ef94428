//! Decoding of the text files that users write.
//!
//! Windows programs start a file with a byte order mark, and some write UTF-16. Text without a mark is UTF-8.

use std::borrow::Cow;

use encoding_rs::UTF_8;

/// The error for bytes that are not valid in their encoding. It quotes nothing, because they may be a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the content is not UTF-8 text; check the path, or save the file as UTF-8")]
pub struct EncodingError;

/// Returns the text of a file without its byte order mark.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, EncodingError> {
    let (text, _, has_errors) = UTF_8.decode(bytes);
    if has_errors { Err(EncodingError) } else { Ok(text) }
}

/// Like [`decode`], but replaces invalid bytes. It suits PEM files, whose comments may have any encoding.
#[must_use]
pub fn decode_lossy(bytes: &[u8]) -> Cow<'_, str> {
    UTF_8.decode(bytes).0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_order_mark_selects_the_encoding_and_latin_1_is_refused() {
        for bytes in [&b"a\xc3\xa9"[..], b"\xef\xbb\xbfa\xc3\xa9", b"\xff\xfea\0\xe9\0", b"\xfe\xff\0a\0\xe9"] {
            assert_eq!(decode(bytes).unwrap(), "a\u{e9}");
        }
        assert_eq!(decode(b"a\xe9"), Err(EncodingError));
    }
}
