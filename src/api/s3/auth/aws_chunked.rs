//! Decoding of `aws-chunked` request bodies.
//!
//! ```text
//!   hex length [;chunk-signature=..] CRLF | bytes | CRLF     repeated; trailers follow a chunk of length 0
//! ```
//!
//! Some SDKs, such as the AWS SDK for Go v2, send an entire file as one chunk. The bytes of unsigned chunks are passed
//! on as they arrive. A signed chunk is held back until it is verified, so its size is limited.

use std::io;
use std::sync::{Arc, OnceLock};

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_frontend::sigv4::ChunkVerifier;

use super::payload::CONTENT_SHA256;
use crate::error::{S3Error, S3Result, body_error, s3_error};
use crate::request::{BodyStream, header_text};

/// Maximum size of a signed chunk in bytes. SDKs use 64 KiB to 1 MiB.
const SIGNED_CHUNK_BYTES_MAX: u64 = 2 << 20;
/// Maximum size of the line before a chunk in bytes. A length and a signature need about 90.
const LINE_BYTES_MAX: usize = 1024;
/// Maximum size of all trailers in bytes. A checksum and a signature need about 160.
const TRAILER_BYTES_MAX: usize = 16 << 10;

/// The trailers of a body, which are available once it has been read and verified.
pub(crate) type Trailers = Arc<OnceLock<HeaderMap>>;

/// Returns the most bytes that are buffered to verify the body of a request with these headers.
pub(crate) fn decoder_bytes_max(headers: &HeaderMap) -> u64 {
    let hash = header_text(headers, CONTENT_SHA256).unwrap_or_default();
    if hash.starts_with("STREAMING-AWS4") { SIGNED_CHUNK_BYTES_MAX } else { 0 }
}

/// Decodes a body whose data has `length` bytes. Without a `verifier`, its chunks and trailers are unsigned.
pub(super) fn decode(body: BodyStream, length: u64, verifier: Option<ChunkVerifier>) -> (BodyStream, Trailers) {
    let trailers = Trailers::default();
    let decoder = AwsChunkedDecoder {
        body: body.fuse(),
        received: Bytes::new(),
        verifier,
        chunk_left: None,
        trailers: trailers.clone(),
    };
    let data = stream::try_unfold((decoder, 0), move |(mut decoder, total)| async move {
        match decoder.next().await? {
            Some(data) => {
                let total = total + data.len() as u64;
                if total > length {
                    return Err(s3_error!(IncompleteBody, "the request body exceeds its declared length of {length}"));
                }
                Ok(Some((data, (decoder, total))))
            }
            // The length is signed, so it also protects a body whose final chunk is missing.
            None if total == length => Ok(None),
            None => Err(s3_error!(
                IncompleteBody,
                "the request declared a body length of {length}, but the actual length is {total}"
            )),
        }
    });
    (Box::pin(data.map_err(io::Error::other)), trailers)
}

fn malformed(reason: &str) -> S3Error {
    s3_error!(IncompleteBody, "the request body has invalid aws-chunked encoding: {reason}")
}

/// A parser that reads a body only as far as the next piece of data.
struct AwsChunkedDecoder {
    body: stream::Fuse<BodyStream>,
    /// The bytes that have been taken from `body`, but not yet parsed.
    received: Bytes,
    verifier: Option<ChunkVerifier>,
    /// The number of unread bytes of the current chunk, or `None` between chunks.
    chunk_left: Option<u64>,
    trailers: Trailers,
}

impl AwsChunkedDecoder {
    /// Returns the next piece of data, or `None` at the end of the body.
    async fn next(&mut self) -> S3Result<Option<Bytes>> {
        if let Some(data) = self.read_data().await? {
            return Ok(Some(data));
        }
        let line = self.read_line().await?;
        // A body may end before or within the line of its final chunk. `decode` checks that no data is missing.
        if line.is_empty() || (line.starts_with(b"0") && !line.ends_with(b"\n")) {
            return Ok(None);
        }
        let (length, extension) = parse_line(&line).ok_or_else(|| malformed("a chunk must start with its length"))?;
        self.chunk_left = (length > 0).then_some(length);
        let data = match self.verifier {
            Some(_) => Some(self.read_signed_chunk(length, extension).await?),
            None => self.read_data().await?,
        };
        if length == 0 {
            return self.read_trailers().await.map(|()| None);
        }
        Ok(data)
    }

    /// Waits until `received` is not empty. Returns `false` at the end of the body.
    async fn fill(&mut self) -> S3Result<bool> {
        while self.received.is_empty() {
            let Some(bytes) = self.body.try_next().await.map_err(body_error)? else { return Ok(false) };
            self.received = bytes;
        }
        Ok(true)
    }

    /// Returns the next line including its end, which is missing if the body ends first.
    async fn read_line(&mut self) -> S3Result<Vec<u8>> {
        let mut line = Vec::new();
        while !line.ends_with(b"\n") && self.fill().await? {
            let length = self.received.iter().position(|byte| *byte == b'\n').map_or(self.received.len(), |at| at + 1);
            if line.len() + length > LINE_BYTES_MAX {
                return Err(malformed(&format!("a line between chunks exceeds {LINE_BYTES_MAX} bytes")));
            }
            line.extend_from_slice(&self.received.split_to(length));
        }
        Ok(line)
    }

    /// Returns the next piece of the current chunk, or `None` after its end.
    async fn read_data(&mut self) -> S3Result<Option<Bytes>> {
        match self.chunk_left.take() {
            None => Ok(None),
            Some(0) => match self.read_line().await?.as_slice() {
                b"" | b"\r\n" => Ok(None),
                _ => Err(malformed("a chunk must end with CRLF")),
            },
            Some(left) => {
                if !self.fill().await? {
                    return Err(malformed("it ends within a chunk"));
                }
                let data = self.received.split_to(usize::try_from(left).unwrap_or(usize::MAX).min(self.received.len()));
                self.chunk_left = Some(left - data.len() as u64);
                Ok(Some(data))
            }
        }
    }

    async fn read_signed_chunk(&mut self, length: u64, extension: &[u8]) -> S3Result<Bytes> {
        if length > SIGNED_CHUNK_BYTES_MAX {
            return Err(s3_error!(
                IncompleteBody,
                "a signed chunk of the request body has {length} bytes; the limit is {SIGNED_CHUNK_BYTES_MAX}"
            ));
        }
        let signature = extension.strip_prefix(b";chunk-signature=").and_then(|rest| rest.strip_suffix(b"\r\n"));
        let signature = signature.filter(|signature| signature.len() == 64);
        let signature = signature.ok_or_else(|| malformed("each chunk needs a chunk-signature of 64 digits"))?;
        let data = self.read_whole_chunk().await?;
        let verifier = self.verifier.as_mut().expect("the body is signed");
        verifier.verify_chunk(&data, &String::from_utf8_lossy(signature))?;
        Ok(data)
    }

    /// Returns the rest of the current chunk, whose size the caller has checked. It is copied only if it spans pieces.
    async fn read_whole_chunk(&mut self) -> S3Result<Bytes> {
        let first = self.read_data().await?.unwrap_or_default();
        let left = self.chunk_left.and_then(|left| usize::try_from(left).ok()).unwrap_or(0);
        if left == 0 {
            // This checks the end of the chunk.
            return self.read_data().await.map(|_| first);
        }
        // A list of the pieces would take far more memory than their bytes if the sender made them tiny.
        let mut data = Vec::with_capacity(first.len() + left);
        data.extend_from_slice(&first);
        drop(first);
        while let Some(piece) = self.read_data().await? {
            data.extend_from_slice(&piece);
        }
        Ok(data.into())
    }

    async fn read_trailers(&mut self) -> S3Result<()> {
        let mut text = Vec::new();
        while self.fill().await? {
            if text.len() + self.received.len() > TRAILER_BYTES_MAX {
                return Err(malformed(&format!("the trailers exceed {TRAILER_BYTES_MAX} bytes")));
            }
            text.extend_from_slice(&std::mem::take(&mut self.received));
        }
        let mut trailers = parse_trailers(&text).ok_or_else(|| malformed("a trailer must have the form NAME:VALUE"))?;
        match (&mut self.verifier, trailers.remove("x-amz-trailer-signature")) {
            (Some(verifier), Some(hex)) => verifier.verify_trailers(&trailers, hex.to_str().unwrap_or_default())?,
            (Some(_), None) if !trailers.is_empty() => return Err(malformed("x-amz-trailer-signature is missing")),
            _ => {}
        }
        self.trailers.get_or_init(|| trailers);
        Ok(())
    }
}

/// Splits the line before a chunk into the length and the rest.
fn parse_line(line: &[u8]) -> Option<(u64, &[u8])> {
    let (digits, rest) = line.split_at(line.iter().position(|byte| !byte.is_ascii_hexdigit())?);
    let length = u64::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()?;
    matches!(rest, [b';' | b'\r', ..]).then_some((length, rest))
}

/// Parses the lines after the last chunk. Clients differ in their line ends and empty lines.
fn parse_trailers(text: &[u8]) -> Option<HeaderMap> {
    let mut trailers = HeaderMap::new();
    for line in str::from_utf8(text).ok()?.split('\n').filter(|line| !matches!(*line, "" | "\r")) {
        let (name, value) = line.split_once(':')?;
        trailers.try_append(HeaderName::try_from(name).ok()?, HeaderValue::try_from(value.trim_ascii()).ok()?).ok()?;
    }
    Some(trailers)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Decodes an unsigned body that arrives in pieces of `size` bytes.
    async fn read(body: &str, length: u64, size: usize) -> io::Result<(Vec<Bytes>, Trailers)> {
        let pieces: Vec<_> = body.as_bytes().chunks(size).map(|piece| Ok(Bytes::copy_from_slice(piece))).collect();
        let (data, trailers) = decode(stream::iter(pieces).boxed(), length, None);
        Ok((data.try_collect().await?, trailers))
    }

    #[tokio::test]
    async fn unsigned_chunks_are_split_and_trailers_preserved() {
        let body = "b\r\nhello world\r\n2;a=b\r\n!!\r\n0\r\nX-Amz-Checksum-Crc32: ffff\n\r\n\r\n";
        for size in 1..=body.len() {
            let (pieces, trailers) = read(body, 13, size).await.unwrap();
            assert!(pieces.concat() == b"hello world!!" && pieces.iter().all(|piece| piece.len() <= size));
            assert_eq!(trailers.get().unwrap()["x-amz-checksum-crc32"], "ffff");
        }
    }

    #[tokio::test]
    async fn whole_chunk_is_copied_only_if_it_spans_pieces() {
        let body = Bytes::from("hello\r\n");
        for cut in 0..=body.len() {
            let mut decoder = AwsChunkedDecoder {
                body: stream::iter([Ok(body.slice(..cut)), Ok(body.slice(cut..))]).boxed().fuse(),
                received: Bytes::new(),
                verifier: None,
                chunk_left: Some(5),
                trailers: Trailers::default(),
            };
            let data = decoder.read_whole_chunk().await.unwrap();
            assert_eq!(data, "hello");
            assert_eq!(data.as_ptr() != body.as_ptr(), (1..5).contains(&cut), "cut at {cut}");
            assert!(!decoder.fill().await.unwrap(), "the end of the chunk is consumed");
        }
    }

    #[tokio::test]
    async fn no_data_beyond_the_signed_length_is_passed_on() {
        let (mut data, _) = decode(stream::iter([Ok(Bytes::from("ffff\r\nhello"))]).boxed(), 4, None);
        assert_eq!(body_error(data.try_next().await.unwrap_err()).code.as_str(), "IncompleteBody");
    }

    #[tokio::test]
    async fn malformed_chunk_framing_is_rejected() {
        let long_line = format!("5;{}\r\nhello\r\n0\r\n", "a".repeat(LINE_BYTES_MAX));
        let long_trailer = format!("5\r\nhello\r\n0\r\na:{}", "a".repeat(TRAILER_BYTES_MAX));
        let lengths = ["hello", "\r\n", ";\r\n", "+5\r\nhello\r\n", "fffffffffffffffff\r\n", &long_line];
        let ends = ["5\r\nhello!", "5\r\nhello\r5", "6\r\nhello", "4\r\nhell\r\n", "5\r\nhello\r\nx"];
        for body in lengths.into_iter().chain(ends).chain(["5\r\nhello\r\n0\r\na\r\n", &long_trailer]) {
            assert_eq!(body_error(read(body, 5, 3).await.expect_err(body)).code.as_str(), "IncompleteBody");
        }
    }
}
