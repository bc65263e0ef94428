//! The frames of bodies that come in chunks, so that none is long: `s3s` keeps a chunk until it has all of it.
//!
//! ```text
//!   hex length [; chunk-signature=..] CRLF | bytes | CRLF     and so on; after length 0 come trailers
//! ```
//!
//! Some SDKs (Go's second) send a whole file as one chunk. Where chunks are not signed, each is cut into as many as it
//! comes in pieces; a signed one has to be short.

use std::collections::VecDeque;

use bytes::{Buf as _, Bytes};

/// Longest signed chunk, bytes. SDKs send 64 KiB to 1 MiB.
const SIGNED_CHUNK_BYTES_MAX: u64 = 2 << 20;

/// Whose fault: the sender's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum AwsChunkedError {
    /// Send shorter ones.
    #[error("a signed chunk of the body has {0} bytes; the limit is {SIGNED_CHUNK_BYTES_MAX}")]
    ChunkTooLong(u64),
    /// This is no chunk.
    #[error("the body is not in chunks as its headers say")]
    Malformed,
}

/// Where in its frames a body is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DecoderState {
    /// In the length of a chunk, which is so far.
    Length(Option<u64>),
    /// Behind the length, before the end of the line.
    Extension(u64),
    /// So many bytes of the chunk to go.
    Data(u64),
    /// Behind them; so many bytes of the line's end have come.
    DataEnd(usize),
    /// Behind the last chunk.
    Trailers,
}

/// A body in chunks, while it comes.
#[derive(Debug)]
pub(super) struct AwsChunkedDecoder {
    is_signed: bool,
    state: DecoderState,
    output: VecDeque<Bytes>,
}

/// The end of a line.
const LINE_END: &[u8; 2] = b"\r\n";

impl AwsChunkedDecoder {
    pub(super) const fn new(is_signed: bool) -> Self {
        Self { is_signed, state: DecoderState::Length(None), output: VecDeque::new() }
    }

    /// The next bytes to hand on.
    pub(super) fn next(&mut self) -> Option<Bytes> {
        self.output.pop_front()
    }

    /// Takes what came.
    pub(super) fn push(&mut self, mut received: Bytes) -> Result<(), AwsChunkedError> {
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

    /// Goes one byte on between two chunks.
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

    /// Signed chunks are handed on as they came.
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
    fn long_chunk_is_cut_into_those_that_come_and_trailers_stay() {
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
    fn signed_chunks_stay_as_they_are_and_must_be_short() {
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
    fn what_is_no_chunk_is_refused() {
        for body in ["hello", "\r\n", "5\r\nhello!", "5\r\nhello\r5", "fffffffffffffffff\r\n", ";\r\n"] {
            assert_eq!(read(false, body.as_bytes(), 3), Err(AwsChunkedError::Malformed), "{body:?}");
        }
    }
}
