//! The receiving half of a stream, which leaves no backlog in quinn.
//!
//! quinn keeps unread data as one chunk per packet. Beyond 2,048 chunks it merges the small ones, and closes the
//! connection with "too many gaps in stream buffer" if more than 1,024 remain (`assembler.rs` of quinn-proto 0.11.19).
//! Packets of mixed sizes reach that limit without any gap, after a few hundred kilobytes. A window that prevents it
//! would be too small for any link.
//!
//! A backlog arises while the reader pauses, and behind a lost packet. [`StreamReader`] therefore reads in both cases,
//! without regard to order, and copies what it cannot return yet into a buffer. The [`ReceiveWindow`] bounds that
//! buffer. Data that arrives in order at a ready reader is not copied.
//!
//! # Limitations
//!
//! The limit still applies if quinn processes over 1,024 packets of a stream before the reader's task is polled.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use quinn::Chunk;

use super::{ReceiveWindow, read_error};
use crate::session_error::SessionError;

/// Maximum size of a chunk that is read from quinn, and of a piece of the buffer.
const PIECE_BYTES_MAX: usize = 16 * 1024;
/// The size from which a read returns no further chunks.
const BATCH_BYTES: usize = 192 * 1024;
/// The bytes of the window that allow one piece. That suffices if every other full packet is lost, and keeps a peer
/// from filling the buffer with pieces that are mostly overhead.
const WINDOW_BYTES_PER_PIECE: usize = 1024;
/// The number of pieces that any window allows.
const PIECES_MIN: usize = 1024;

/// Buffered data by offset. quinn returns no byte twice, so pieces never overlap.
type Pieces = BTreeMap<u64, Vec<u8>>;

/// The reader of one QUIC stream. All its methods are cancel safe.
#[derive(Debug)]
pub(crate) struct StreamReader<'a> {
    stream: quinn::RecvStream,
    window: &'a ReceiveWindow,
    /// The offset of the next byte to return.
    offset: u64,
    pieces: Pieces,
    /// Whether quinn may still have duplicates of the bytes before `offset`, which only ordered reads discard.
    is_ordered: bool,
    /// The outcome of the stream, which is reported after the buffered data.
    end: Option<Result<(), SessionError>>,
}

impl<'a> StreamReader<'a> {
    /// Wraps a stream of which `offset` bytes have been read.
    pub(crate) const fn new(stream: quinn::RecvStream, offset: u64, window: &'a ReceiveWindow) -> Self {
        Self { stream, window, offset, pieces: BTreeMap::new(), is_ordered: true, end: None }
    }

    /// Reads the next bytes into `chunks`. Returns the number of chunks filled, or `None` at the end of the stream.
    pub(super) async fn read(&mut self, chunks: &mut [Bytes]) -> Result<Option<usize>, SessionError> {
        poll_fn(|cx| {
            let mut count = 0;
            let mut bytes = 0;
            while count < chunks.len()
                && bytes < BATCH_BYTES
                && let Poll::Ready(Some(chunk)) = self.poll_in_order(cx)
            {
                self.offset += chunk.len() as u64;
                bytes += chunk.len();
                chunks[count] = chunk;
                count += 1;
            }
            match &self.end {
                _ if count > 0 => Poll::Ready(Ok(Some(count))),
                Some(end) => Poll::Ready(end.clone().map(|()| None)),
                None => Poll::Pending,
            }
        })
        .await
    }

    /// Waits for `future`, and buffers the data that arrives meanwhile. The owner must await nothing else but `read`.
    pub(super) async fn buffer_during<T>(&mut self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        poll_fn(|cx| {
            let output = future.as_mut().poll(cx);
            while output.is_pending()
                && let Poll::Ready(Some(chunk)) = self.poll_any(cx)
            {
                self.buffer(&chunk);
            }
            output
        })
        .await
    }

    /// Returns the data at `offset`.
    fn poll_in_order(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        if let Some(piece) = self.pieces.remove(&self.offset) {
            self.window.release(piece.len());
            return Poll::Ready(Some(piece.into()));
        }
        while let Some(chunk) = ready!(self.poll_any(cx)) {
            if chunk.offset == self.offset {
                return Poll::Ready(Some(chunk.bytes));
            }
            self.buffer(&chunk);
        }
        Poll::Ready(None)
    }

    /// Returns any chunk that quinn has, or `None` once `end` is set.
    fn poll_any(&mut self, cx: &mut Context<'_>) -> Poll<Option<Chunk>> {
        while self.end.is_none() {
            let polled = pin!(self.stream.read_chunk(PIECE_BYTES_MAX, self.is_ordered)).poll(cx);
            match polled {
                Poll::Ready(Ok(Some(chunk))) => return Poll::Ready(Some(chunk)),
                Poll::Ready(end) => self.end = Some(end.map(drop).map_err(read_error)),
                Poll::Pending if self.is_ordered => self.is_ordered = false,
                Poll::Pending => return Poll::Pending,
            }
        }
        Poll::Ready(None)
    }

    /// Copies `chunk`, which would otherwise keep all packets of one system call in memory.
    fn buffer(&mut self, Chunk { offset, bytes }: &Chunk) {
        self.window.withhold(bytes.len());
        if let Err(error) = insert_chunk(&mut self.pieces, *offset, bytes, self.window.size()) {
            self.end = Some(Err(error));
        }
    }
}

/// Adds `bytes` at `offset` to `pieces`. Fails if there are then more pieces than a window of `window_bytes` allows.
///
/// The chunk is joined with both of its neighbors, as far as their sizes permit. A gap that has been filled therefore
/// no longer counts toward the limit, however long the reader pauses.
fn insert_chunk(pieces: &mut Pieces, offset: u64, bytes: &[u8], window_bytes: usize) -> Result<(), SessionError> {
    let mut start = offset;
    let mut joined_bytes = bytes.len();
    if let Some((previous_start, previous)) = pieces.range_mut(..offset).next_back()
        && *previous_start + previous.len() as u64 == offset
    {
        if previous.len() + bytes.len() <= PIECE_BYTES_MAX {
            start = *previous_start;
            joined_bytes += previous.len();
        } else {
            previous.shrink_to_fit();
        }
    }
    let next = match pieces.entry(offset + bytes.len() as u64) {
        Entry::Occupied(next) if joined_bytes + next.get().len() <= PIECE_BYTES_MAX => next.remove(),
        _ => Vec::new(),
    };
    let piece = pieces.entry(start).or_default();
    piece.reserve(bytes.len() + next.len());
    piece.extend_from_slice(bytes);
    piece.extend_from_slice(&next);
    let limit = PIECES_MIN.max(window_bytes / WINDOW_BYTES_PER_PIECE);
    if pieces.len() > limit { Err(SessionError::TooManyGaps(limit)) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_gaps_than_the_window_allows_are_an_error() {
        for (window_bytes, limit) in [(128 * 1024, 1024), (4 * 1024 * 1024, 4096)] {
            let mut pieces = Pieces::new();
            let mut add_gap = |index: usize| insert_chunk(&mut pieces, 2 * index as u64 + 1, b"x", window_bytes);
            (0..limit).try_for_each(&mut add_gap).unwrap();
            assert!(matches!(add_gap(limit), Err(SessionError::TooManyGaps(found)) if found == limit));
        }
    }

    /// Regression test: each gap left a piece, so small packets with some loss ended the session of a paused reader.
    #[test]
    fn filled_gaps_do_not_count_toward_the_limit() {
        const PACKET_BYTES: usize = 32;
        let stream: Vec<u8> = (0..=250).cycle().take(128 * 1024).collect();
        let mut pieces = Pieces::new();
        // Every other packet arrives after its successor.
        for index in 0..stream.len() / PACKET_BYTES {
            let offset = (index ^ 1) * PACKET_BYTES;
            insert_chunk(&mut pieces, offset as u64, &stream[offset..offset + PACKET_BYTES], stream.len()).unwrap();
        }
        let expected = (0..).step_by(PIECE_BYTES_MAX).zip(stream.chunks(PIECE_BYTES_MAX).map(<[u8]>::to_vec));
        assert!(pieces == expected.collect::<Pieces>());
    }
}
