//! Streams an object to an S3 client, with buffers that adapt to the client's speed.
//!
//! ```text
//!   chunk reads (1 MiB each) -> buffers, charged to the principal -> one piece -> connection
//! ```
//!
//! A download whose client keeps up reads ahead while memory is plentiful and [`Object::may_fetch`] allows it. One that
//! has to wait for its client keeps only its [share](DownloadQuota::share) of the budget, and reads the rest again
//! later. Slow clients therefore cannot exhaust the budget. The price is that a chunk is read several times once the
//! share is less than a chunk.
//!
//! Each download is a task, because it must release memory and renew its read lease while the connection does not poll.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, FuturesOrdered};
use futures_util::{StreamExt as _, TryStreamExt as _};
use quorate_frontend::{MemoryCharge, NodeItemStore};
use quorate_model::objects::{CHUNK_BYTES, Object};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, sleep_until};

use crate::auth::S3Caller;
use crate::error::{S3Result, s3_error, to_s3_error};
use crate::transfer::budget::{DownloadQuota, Pace};
use crate::transfer::slow_down;

/// The size of the copy that a connection holds. It is not charged, because the connection limit bounds it.
const PIECE_BYTES: usize = 64 * 1024;
/// The share of the budget from which a download may hand whole buffers to its connection.
const WHOLE_BUFFER_SHARE_MIN: usize = 4 * CHUNK_BYTES;
/// The most reads that one piece starts. A read counts for [`Object::may_fetch`] only once it has its turn, so
/// downloads that start together would otherwise each fill the whole window.
const READS_PER_PIECE_MAX: usize = 2;
/// The time per [`PIECE_BYTES`] above which a client counts as slow. It corresponds to 1.3 MB/s.
const SLOW_PIECE_TIME: Duration = Duration::from_millis(50);
/// The interval at which a waiting download checks its share and its read lease.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Streams a byte range of `object` on behalf of `caller`. The consumer must drop each piece to get the next one.
pub(super) fn stream(
    caller: &S3Caller,
    object: Object<NodeItemStore>,
    range: Range<u64>,
) -> BoxStream<'static, S3Result<Bytes>> {
    if object.info().size <= PIECE_BYTES as u64 {
        return object.read(range).map_err(to_s3_error).boxed();
    }
    let (pieces_tx, mut pieces) = mpsc::channel(1);
    let end = range.end.min(object.info().size);
    let download = Download {
        object,
        quota: Arc::new(caller.start_download()),
        position: range.start,
        unread: range.start..end,
        reads: FuturesOrdered::new(),
        buffers: VecDeque::new(),
        pace: Pace::Fast,
        fast_bytes: 0,
    };
    tokio::spawn(async move {
        let last = tokio::select! {
            result = download.run(&pieces_tx) => result.map(|()| None),
            () = pieces_tx.closed() => return,
        };
        drop(pieces_tx.send(last).await);
    });
    // The end is explicit, so that a copy cannot mistake a canceled task for the end of its source.
    let canceled = || Err(s3_error!(InternalError, "the download was canceled"));
    stream::poll_fn(move |cx| pieces.poll_recv(cx).map(|piece| piece.unwrap_or_else(canceled).transpose()))
        .fuse()
        .boxed()
}

/// The state of a download's task. From `position` on, the range consists of `buffers`, `reads` and `unread`.
struct Download {
    object: Object<NodeItemStore>,
    quota: Arc<DownloadQuota>,
    /// The offset of the next piece in the object.
    position: u64,
    buffers: VecDeque<Buffer>,
    reads: FuturesOrdered<BoxFuture<'static, S3Result<Buffer>>>,
    unread: Range<u64>,
    pace: Pace,
    /// The number of bytes sent since the client was last slow.
    fast_bytes: usize,
}

/// The unsent bytes of a chunk, with the charge for the whole allocation that they keep alive.
struct Buffer {
    bytes: Bytes,
    charge: MemoryCharge,
}

/// The bytes that the consumer holds. Dropping them frees the slot for the next piece.
struct Piece {
    bytes: Bytes,
    _slot: OwnedSemaphorePermit,
    /// Keeps the download counted until its last piece is sent.
    _quota: Arc<DownloadQuota>,
}

impl AsRef<[u8]> for Piece {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Download {
    async fn run(mut self, pieces: &mpsc::Sender<S3Result<Option<Bytes>>>) -> S3Result<()> {
        let slots = Arc::new(Semaphore::new(1));
        let mut slot = None;
        let mut check = std::pin::pin!(sleep_until(Instant::now() + CHECK_INTERVAL));
        while self.position < self.unread.end {
            tokio::select! {
                biased;
                Some(buffer) = self.reads.next() => {
                    self.buffers.push_back(buffer?);
                    self.object.retain_chunks().await;
                }
                free = slots.clone().acquire_owned(), if slot.is_none() => {
                    slot = free.ok();
                    self.start_reads();
                    check.as_mut().reset(Instant::now() + CHECK_INTERVAL);
                }
                () = &mut check => {
                    if slot.is_none() {
                        self.trim();
                    }
                    self.object.retain_chunks().await;
                    check.as_mut().reset(Instant::now() + CHECK_INTERVAL);
                }
            }
            if let Some(slot) = slot.take_if(|_| !self.buffers.is_empty()) {
                let piece =
                    Bytes::from_owner(Piece { bytes: self.take_piece(), _slot: slot, _quota: self.quota.clone() });
                let slow_after = SLOW_PIECE_TIME.mul_f64(piece.len().div_ceil(PIECE_BYTES) as f64);
                // The slot was free, so the channel is empty. The caller notices if it is closed.
                drop(pieces.try_send(Ok(Some(piece))));
                check.as_mut().reset(Instant::now() + slow_after);
            }
        }
        Ok(())
    }

    /// Fills the window. Beyond its share, the window grows with every chunk that the client takes without delay.
    fn start_reads(&mut self) {
        let window = (self.quota.share().max(self.fast_bytes * 2) / CHUNK_BYTES).max(1);
        for held in (self.buffers.len() + self.reads.len()..window).take(READS_PER_PIECE_MAX) {
            let Some(slice) = self.object.first_slice(self.unread.clone()) else { break };
            if !self.object.may_fetch(self.buffers.len(), self.reads.len()) {
                break;
            }
            // Reading ahead never waits for memory, and leaves some for the next chunks of other downloads.
            let ahead = (held > 0).then(|| self.quota.try_reserve_ahead(slice.chunk_len())).flatten();
            if held > 0 && ahead.is_none() {
                break;
            }
            self.unread.start += slice.size();
            let object = self.object.clone();
            let quota = self.quota.clone();
            let pace = self.pace;
            self.reads.push_back(Box::pin(async move {
                let permit = quota.read_permit(pace).await;
                let charge = match ahead {
                    Some(charge) => charge,
                    None => quota.reserve_next(slice.chunk_len()).await.ok_or_else(slow_down)?,
                };
                // The shard continues a canceled read, so the permit and the charge must outlive this future.
                let read = tokio::spawn(async move {
                    let bytes = object.fetch(slice).await.map_err(to_s3_error)?;
                    drop(permit);
                    Ok(Buffer { bytes, charge })
                });
                read.await.map_err(|_| s3_error!(InternalError, "the read of a chunk was canceled"))?
            }));
        }
    }

    /// Removes the next piece from the first buffer.
    ///
    /// A fast client gets the entire buffer, which saves a copy and many wakeups. That memory cannot be taken back if
    /// the client slows down, so this requires a share that only a few downloads can have.
    fn take_piece(&mut self) -> Bytes {
        let mut buffer = self.buffers.pop_front().expect("the caller has checked for a buffer");
        let piece = if self.fast_bytes >= CHUNK_BYTES && self.quota.share() >= WHOLE_BUFFER_SHARE_MIN {
            buffer.charge.attach(buffer.bytes)
        } else {
            let piece = Bytes::copy_from_slice(&buffer.bytes.split_to(buffer.bytes.len().min(PIECE_BYTES)));
            if !buffer.bytes.is_empty() {
                self.buffers.push_front(buffer);
            }
            piece
        };
        self.position += piece.len() as u64;
        self.fast_bytes += piece.len();
        if self.fast_bytes >= CHUNK_BYTES {
            self.pace = Pace::Fast;
        }
        piece
    }

    /// Marks the client as slow, and releases the data beyond the download's share.
    fn trim(&mut self) {
        (self.pace, self.fast_bytes) = (Pace::Slow, 0);
        let share = self.quota.share();
        let buffered: usize = self.buffers.iter().map(|buffer| buffer.charge.bytes()).sum();
        if buffered + self.reads.len() * CHUNK_BYTES <= share {
            return;
        }
        self.reads = FuturesOrdered::new();
        self.buffers.truncate((share / CHUNK_BYTES).max(1));
        if let Some(Buffer { bytes, charge }) = self.buffers.front_mut().filter(|first| first.charge.bytes() > share) {
            *bytes = Bytes::copy_from_slice(&bytes[..bytes.len().min(share)]);
            charge.shrink(bytes.len());
        }
        self.unread.start = self.position + self.buffers.iter().map(|buffer| buffer.bytes.len() as u64).sum::<u64>();
    }
}
