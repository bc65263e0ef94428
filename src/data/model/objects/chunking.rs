//! Splits a byte stream into fixed-size chunks.

use std::io;

use bytes::{Bytes, BytesMut};
use futures_util::stream::Fuse;
use futures_util::{Stream, StreamExt as _};
use quorate_protocol::types::alignment::aligned_buffer;
use quorate_protocol::types::limits::CHUNK_VALUE_BYTES_MAX;

use super::extent::CHUNK_BYTES;

/// A stream that supplies the contents of an object being uploaded.
pub trait ByteSource: Stream<Item = io::Result<Bytes>> + Send + Unpin {}

impl<S: Stream<Item = io::Result<Bytes>> + Send + Unpin> ByteSource for S {}

/// An adapter that splits a `ByteSource` into fixed-size chunks. It buffers one chunk and the latest input.
///
/// Each input is dropped before the next is requested, because the source of an S3 copy waits for that.
pub(super) struct Chunker<S> {
    /// The stream of bytes to split into chunks. It is fused because some streams panic if they are polled after their
    /// end.
    source: Fuse<S>,
    pending: Bytes,
    chunk: BytesMut,
    /// Whether the stream has exceeded [`SMALL_BYTES_MAX`].
    is_large: bool,
}

/// The size of a stream above which each chunk gets a buffer of the full size, which is aligned for direct I/O.
const SMALL_BYTES_MAX: usize = 64 * 1024;

impl<S: ByteSource> Chunker<S> {
    pub(super) fn new(source: S) -> Self {
        Self { source: source.fuse(), pending: Bytes::new(), chunk: BytesMut::new(), is_large: false }
    }

    /// Returns the next chunk, or `None` at the end of the stream. Only the last chunk can be short.
    ///
    /// This method is cancel safe: no received bytes are lost.
    pub(super) async fn next(&mut self) -> io::Result<Option<Bytes>> {
        while self.chunk.len() < CHUNK_BYTES {
            if self.pending.is_empty() {
                match self.source.next().await {
                    Some(received) => self.pending = received?,
                    None => break,
                }
                continue;
            }
            let taken = self.pending.split_to(self.pending.len().min(CHUNK_BYTES - self.chunk.len()));
            if self.chunk.capacity() < CHUNK_BYTES
                && (self.is_large || self.chunk.len() + taken.len() > SMALL_BYTES_MAX)
            {
                // The trailer of a shared upload must fit too.
                let start = std::mem::replace(&mut self.chunk, aligned_buffer(CHUNK_VALUE_BYTES_MAX, 0));
                self.chunk.extend_from_slice(&start);
                self.is_large = true;
            }
            self.chunk.extend_from_slice(&taken);
        }
        Ok((!self.chunk.is_empty()).then(|| std::mem::take(&mut self.chunk).freeze()))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt as _, stream};
    use proptest::prelude::*;
    use quorate_protocol::types::alignment::is_aligned;

    use super::*;

    #[test]
    fn source_is_not_polled_after_its_end() {
        let source = stream::unfold(Some(Bytes::from_static(b"hello")), async |left| Some((Ok(left?), None)));
        let mut chunks = Chunker::new(Box::pin(source));
        let mut next = || chunks.next().now_or_never().unwrap().unwrap().map(|chunk| chunk.to_vec());
        assert_eq!((next().as_deref(), next(), next()), (Some(&b"hello"[..]), None, None));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        #[test]
        fn chunks_are_independent_of_input_boundaries(
            sizes in prop::collection::vec(
                prop_oneof![0..5_usize, 60_000..70_000_usize, CHUNK_BYTES - 1..2 * CHUNK_BYTES],
                0..8,
            ),
        ) {
            let total: usize = sizes.iter().sum();
            let content: Bytes = (0..total).map(|at| u8::try_from(at % 251).unwrap()).collect::<Vec<_>>().into();
            let mut rest = content.clone();
            let received: Vec<io::Result<Bytes>> = sizes.iter().map(|size| Ok(rest.split_to(*size))).collect();
            let mut chunks = Chunker::new(stream::iter(received));
            let mut actual = Vec::new();
            while let Some(chunk) = chunks.next().now_or_never().unwrap().unwrap() {
                actual.push(chunk);
            }
            let expected: Vec<&[u8]> = content.chunks(CHUNK_BYTES).collect();
            prop_assert!(actual.iter().eq(expected));
            prop_assert!(total <= SMALL_BYTES_MAX || actual.iter().all(|chunk| is_aligned(chunk)));
        }
    }
}
