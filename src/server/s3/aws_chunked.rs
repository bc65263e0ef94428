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
pub(super) enum FramingError {
    /// Send shorter ones.
    #[error("a signed chunk of the body has {0} bytes; the limit is {SIGNED_CHUNK_BYTES_MAX}")]
    Long(u64),
    /// This is no chunk.
    #[error("the body is not in chunks as its headers say")]
    Malformed,
}

/// Where in its frames a body is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Place {
    /// In the length of a chunk, which is so far.
    Length(Option<u64>),
    /// Behind the length, before the end of the line.
    Rest(u64),
    /// So many bytes of the chunk to go.
    Data(u64),
    /// Behind them; so many bytes of the line's end have come.
    End(usize),
    /// Behind the last chunk.
    Trailers,
}

/// A body in chunks, while it comes.
#[derive(Debug)]
pub(super) struct Framing {
    is_signed: bool,
    place: Place,
    cut: VecDeque<Bytes>,
}

/// The end of a line.
const LINE_END: &[u8; 2] = b"\r\n";

impl Framing {
    pub(super) const fn new(is_signed: bool) -> Self {
        Self { is_signed, place: Place::Length(None), cut: VecDeque::new() }
    }

    /// The next bytes to hand on.
    pub(super) fn next(&mut self) -> Option<Bytes> {
        self.cut.pop_front()
    }

    /// Takes what came.
    pub(super) fn take(&mut self, mut came: Bytes) -> Result<(), FramingError> {
        if self.is_signed {
            self.cut.push_back(came.clone());
        }
        while let Some(byte) = came.first().copied() {
            self.place = match self.place {
                Place::Data(left) => {
                    let data = came.split_to(usize::try_from(left).unwrap_or(usize::MAX).min(came.len()));
                    let left = left - data.len() as u64;
                    self.hand_on(&[format!("{:x}\r\n", data.len()).into(), data, Bytes::from_static(LINE_END)]);
                    if left == 0 { Place::End(0) } else { Place::Data(left) }
                }
                Place::Trailers => {
                    self.hand_on(&[came]);
                    return Ok(());
                }
                head => {
                    came.advance(1);
                    self.read(head, byte)?
                }
            };
        }
        Ok(())
    }

    /// Goes one byte on between two chunks.
    fn read(&mut self, place: Place, byte: u8) -> Result<Place, FramingError> {
        match (place, byte) {
            (Place::Length(Some(length)), b';' | b'\r') => Ok(Place::Rest(length)),
            (Place::Length(so_far), _) => {
                let digit = char::from(byte).to_digit(16).ok_or(FramingError::Malformed)?;
                let length = so_far.unwrap_or(0).checked_mul(16).ok_or(FramingError::Malformed)?;
                Ok(Place::Length(Some(length | u64::from(digit))))
            }
            (Place::Rest(0), b'\n') => {
                self.hand_on(&[Bytes::from_static(b"0\r\n")]);
                Ok(Place::Trailers)
            }
            (Place::Rest(length), b'\n') if self.is_signed && length > SIGNED_CHUNK_BYTES_MAX => {
                Err(FramingError::Long(length))
            }
            (Place::Rest(length), b'\n') => Ok(Place::Data(length)),
            (Place::End(0), b'\r') => Ok(Place::End(1)),
            (Place::End(1), b'\n') => Ok(Place::Length(None)),
            (Place::Rest(_), _) => Ok(place),
            _ => Err(FramingError::Malformed),
        }
    }

    /// Signed chunks are handed on as they came.
    fn hand_on(&mut self, cut: &[Bytes]) {
        if !self.is_signed {
            self.cut.extend(cut.iter().cloned());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(is_signed: bool, body: &[u8], size: usize) -> Result<Vec<u8>, FramingError> {
        let mut framing = Framing::new(is_signed);
        body.chunks(size).try_for_each(|piece| framing.take(Bytes::copy_from_slice(piece)))?;
        Ok(std::iter::from_fn(|| framing.next()).flatten().collect())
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
            assert_eq!(read(true, b"200001;chunk-signature=ab\r\n", size), Err(FramingError::Long(0x0020_0001)));
        }
    }

    #[test]
    fn what_is_no_chunk_is_refused() {
        for body in ["hello", "\r\n", "5\r\nhello!", "5\r\nhello\r5", "fffffffffffffffff\r\n", ";\r\n"] {
            assert_eq!(read(false, body.as_bytes(), 3), Err(FramingError::Malformed), "{body:?}");
        }
    }
}
