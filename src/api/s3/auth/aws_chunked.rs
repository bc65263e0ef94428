//! Limits the chunk size of `aws-chunked` request bodies, because `s3s` buffers each chunk completely.
//!
//! ```text
//!   hex length [; chunk-signature=..] CRLF | bytes | CRLF     repeated; trailers follow a chunk of length 0
//! ```
//!
//! Some SDKs, such as the AWS SDK for Go v2, send an entire file as one chunk. Unsigned chunks are split as their bytes
//! arrive. Signed chunks cannot be split, so their size is limited.

use std::collections::VecDeque;

use axum::body::Body;
use axum::http::HeaderMap;
use bytes::{Buf as _, Bytes};
use futures_util::{TryStreamExt as _, stream};
use s3s::StdError;

use super::signature::CONTENT_SHA256;
use crate::request::header_text;

/// Maximum size of a signed chunk in bytes. SDKs use 64 KiB to 1 MiB.
const SIGNED_CHUNK_BYTES_MAX: u64 = 2 << 20;

/// Returns the most bytes that `s3s` buffers to verify the body of a request with these headers.
pub(crate) fn decoder_bytes_max(headers: &HeaderMap) -> u64 {
    let hash = header_text(headers, CONTENT_SHA256).unwrap_or_default();
    if hash.starts_with("STREAMING-AWS4") { SIGNED_CHUNK_BYTES_MAX } else { 0 }
}

/// Converts a request body for `s3s`. Limits its chunks if `content_sha256` declares the `aws-chunked` encoding.
pub(super) fn limit_chunks(content_sha256: &str, body: Body) -> s3s::Body {
    if !content_sha256.starts_with("STREAMING") {
        return s3s::Body::http_body_unsync(body);
    }
    let decoder = AwsChunkedDecoder::new(!content_sha256.starts_with("STREAMING-UNSIGNED"));
    let chunks = stream::try_unfold((body.into_data_stream(), decoder), |(mut body, mut decoder)| async move {
        loop {
            if let Some(chunk) = decoder.next() {
                return Ok::<_, StdError>(Some((chunk, (body, decoder))));
            }
            let Some(received) = body.try_next().await? else { return Ok(None) };
            decoder.push(received)?;
        }
    });
    s3s::Body::http_body_unsync(Body::from_stream(chunks))
}

/// A client error in the framing of an `aws-chunked` request body.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum AwsChunkedError {
    /// A signed chunk exceeds the size limit. The client can retry with smaller chunks.
    #[error("a signed chunk of the request body has {0} bytes; the limit is {SIGNED_CHUNK_BYTES_MAX}")]
    ChunkTooLong(u64),
    /// The body does not follow the `aws-chunked` syntax.
    #[error("the request body has invalid aws-chunked encoding")]
    Malformed,
}

/// The position of the parser within an `aws-chunked` body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DecoderState {
    /// Reading a chunk's hexadecimal length. Holds the value of the digits so far.
    Length(Option<u64>),
    /// Skipping the rest of a chunk's header line. Holds the chunk length.
    Extension(u64),
    /// Reading a chunk's data. Holds the number of remaining bytes.
    Data(u64),
    /// Reading the CRLF after a chunk's data. Holds the number of CRLF bytes read so far.
    DataEnd(usize),
    /// Passing through the trailers after the last chunk.
    Trailers,
}

/// A streaming filter for `aws-chunked` bodies that splits unsigned chunks and limits the size of signed ones.
#[derive(Debug)]
struct AwsChunkedDecoder {
    is_signed: bool,
    state: DecoderState,
    output: VecDeque<Bytes>,
}

const LINE_END: &[u8; 2] = b"\r\n";

impl AwsChunkedDecoder {
    const fn new(is_signed: bool) -> Self {
        Self { is_signed, state: DecoderState::Length(None), output: VecDeque::new() }
    }

    /// Returns the next output buffer to pass to `s3s`, if any.
    fn next(&mut self) -> Option<Bytes> {
        self.output.pop_front()
    }

    /// Parses received body bytes and queues the resulting output.
    fn push(&mut self, mut received: Bytes) -> Result<(), AwsChunkedError> {
        if self.is_signed {
            self.output.push_back(received.clone());
        }
        while let Some(byte) = received.first().copied() {
            self.state = match self.state {
                DecoderState::Data(left) => {
                    let data = received.split_to(usize::try_from(left).unwrap_or(usize::MAX).min(received.len()));
                    let left = left - data.len() as u64;
                    self.emit(&[format!("{:x}\r\n", data.len()).into(), data, Bytes::from_static(LINE_END)]);
                    if left == 0 { DecoderState::DataEnd(0) } else { DecoderState::Data(left) }
                }
                DecoderState::Trailers => {
                    self.emit(&[received]);
                    return Ok(());
                }
                state => {
                    received.advance(1);
                    self.advance(state, byte)?
                }
            };
        }
        Ok(())
    }

    /// Consumes one byte of chunk framing and returns the next parser state.
    fn advance(&mut self, state: DecoderState, byte: u8) -> Result<DecoderState, AwsChunkedError> {
        match (state, byte) {
            (DecoderState::Length(Some(length)), b';' | b'\r') => Ok(DecoderState::Extension(length)),
            (DecoderState::Length(so_far), _) => {
                let digit = char::from(byte).to_digit(16).ok_or(AwsChunkedError::Malformed)?;
                let length = so_far.unwrap_or(0).checked_mul(16).ok_or(AwsChunkedError::Malformed)?;
                Ok(DecoderState::Length(Some(length | u64::from(digit))))
            }
            (DecoderState::Extension(0), b'\n') => {
                self.emit(&[Bytes::from_static(b"0\r\n")]);
                Ok(DecoderState::Trailers)
            }
            (DecoderState::Extension(length), b'\n') if self.is_signed && length > SIGNED_CHUNK_BYTES_MAX => {
                Err(AwsChunkedError::ChunkTooLong(length))
            }
            (DecoderState::Extension(length), b'\n') => Ok(DecoderState::Data(length)),
            (DecoderState::DataEnd(0), b'\r') => Ok(DecoderState::DataEnd(1)),
            (DecoderState::DataEnd(1), b'\n') => Ok(DecoderState::Length(None)),
            (DecoderState::Extension(_), _) => Ok(state),
            _ => Err(AwsChunkedError::Malformed),
        }
    }

    /// Queues re-chunked bytes of an unsigned `aws-chunked` body as output. Does nothing for signed bodies, which pass
    /// through unchanged.
    fn emit(&mut self, parts: &[Bytes]) {
        if !self.is_signed {
            self.output.extend(parts.iter().cloned());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(is_signed: bool, body: &[u8], size: usize) -> Result<Vec<u8>, AwsChunkedError> {
        let mut decoder = AwsChunkedDecoder::new(is_signed);
        body.chunks(size).try_for_each(|bytes| decoder.push(Bytes::copy_from_slice(bytes)))?;
        Ok(std::iter::from_fn(|| decoder.next()).flatten().collect())
    }

    #[test]
    fn unsigned_chunks_are_split_and_trailers_preserved() {
        let body = b"b\r\nhello world\r\n2\r\n!!\r\n0\r\nx-amz-checksum-crc32:ffff\r\n\r\n";
        assert_eq!(read(false, body, body.len()).unwrap(), body);
        let end = "2\r\n!!\r\n0\r\nx-amz-checksum-crc32:ffff\r\n\r\n";
        assert_eq!(read(false, body, 9).unwrap(), format!("6\r\nhello \r\n5\r\nworld\r\n{end}").into_bytes());
        let letters =
            "hello world!!".chars().flat_map(|letter| ['1', '\r', '\n', letter, '\r', '\n']).collect::<String>();
        let trailers = end.strip_prefix("2\r\n!!\r\n").unwrap();
        assert_eq!(read(false, body, 1).unwrap(), (letters + trailers).into_bytes());
    }

    #[test]
    fn signed_chunks_pass_through_unless_too_large() {
        let body = b"5;chunk-signature=ab\r\nhello\r\n0;chunk-signature=cd\r\n\r\n";
        for size in 1..=body.len() {
            assert_eq!(read(true, body, size).unwrap(), body);
            assert_eq!(
                read(true, b"200001;chunk-signature=ab\r\n", size),
                Err(AwsChunkedError::ChunkTooLong(0x0020_0001))
            );
        }
    }

    #[test]
    fn malformed_chunk_framing_is_rejected() {
        for body in ["hello", "\r\n", "5\r\nhello!", "5\r\nhello\r5", "fffffffffffffffff\r\n", ";\r\n"] {
            assert_eq!(read(false, body.as_bytes(), 3), Err(AwsChunkedError::Malformed), "{body:?}");
        }
    }
}
