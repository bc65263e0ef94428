//! A stream of bytes as it comes, cut into chunks.

use std::io;

use bytes::{Bytes, BytesMut};
use futures_util::stream::Fuse;
use futures_util::{Stream, StreamExt as _};

use super::extent::CHUNK_BYTES;

/// Bytes that somebody sends.
pub trait ByteSource: Stream<Item = io::Result<Bytes>> + Send + Unpin {}

impl<S: Stream<Item = io::Result<Bytes>> + Send + Unpin> ByteSource for S {}

/// Cuts a source into chunks. Holds one of them, and what came last.
pub(super) struct Chunker<S> {
    /// Some panic when they are asked again after their end.
    source: Fuse<S>,
    pending: Bytes,
    chunk: BytesMut,
}

/// From here on a chunk gets its whole room at once.
const PREALLOCATE_THRESHOLD: usize = 64 * 1024;

impl<S: ByteSource> Chunker<S> {
    pub(super) fn new(source: S) -> Self {
        Self { source: source.fuse(), pending: Bytes::new(), chunk: BytesMut::new() }
    }

    /// The next chunk; only the last one is shorter than the others. None at the end. May be given up and begun again:
    /// nothing that came is lost.
    pub(super) async fn next(&mut self) -> io::Result<Option<Bytes>> {
        while self.chunk.len() < CHUNK_BYTES {
            if self.pending.is_empty() {
                match self.source.next().await {
                    Some(received) => self.pending = received?,
                    None => break,
                }
                continue;
            }
            if self.chunk.is_empty() && self.pending.len() >= CHUNK_BYTES {
                return Ok(Some(self.pending.split_to(CHUNK_BYTES)));
            }
            let taken = self.pending.split_to(self.pending.len().min(CHUNK_BYTES - self.chunk.len()));
            if self.chunk.len() + taken.len() > PREALLOCATE_THRESHOLD {
                self.chunk.reserve(CHUNK_BYTES - self.chunk.len());
            }
            self.chunk.extend_from_slice(&taken);
        }
        let chunk = std::mem::take(&mut self.chunk).freeze();
        Ok((!chunk.is_empty()).then_some(chunk))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt as _, stream};
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn source_is_not_asked_again_after_its_end() {
        let source = stream::unfold(Some(Bytes::from_static(b"hello")), async |left| Some((Ok(left?), None)));
        let mut chunks = Chunker::new(Box::pin(source));
        let mut next = || chunks.next().now_or_never().unwrap().unwrap();
        assert_eq!((next().as_deref(), next(), next()), (Some(&b"hello"[..]), None, None));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        /// However the bytes come, the chunks are the same.
        #[test]
        fn chunks_do_not_depend_on_how_the_bytes_came(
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
            prop_assert!(actual.iter().map(AsRef::as_ref).eq(expected));
        }
    }
}
