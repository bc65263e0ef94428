//! Counts the unacknowledged bytes of a stream. quinn does not report them, but drops a chunk once it is acknowledged.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use tokio::sync::Notify;

use super::wait_or_closed;
use crate::session_error::SessionError;

/// The bytes of a stream that QUIC has accepted and the peer has not acknowledged.
#[derive(Debug, Default)]
pub(super) struct UnackedBytes {
    bytes: AtomicUsize,
    released: Notify,
}

impl UnackedBytes {
    pub(super) fn get(&self) -> usize {
        self.bytes.load(Ordering::Acquire)
    }

    /// Returns `chunk`, and counts `bytes` until QUIC drops it.
    pub(super) fn track(self: &Arc<Self>, chunk: Bytes, bytes: usize) -> Bytes {
        self.bytes.fetch_add(bytes, Ordering::AcqRel);
        Bytes::from_owner(TrackedChunk { chunk, bytes, unacked: self.clone() })
    }

    /// Waits until the count may have fallen. Fails if `connection` is closed.
    pub(super) async fn wait_released(&self, connection: &quinn::Connection) -> Result<(), SessionError> {
        wait_or_closed(self.released.notified(), connection).await
    }
}

/// A chunk that counts toward [`UnackedBytes`] until it is dropped.
struct TrackedChunk {
    chunk: Bytes,
    bytes: usize,
    unacked: Arc<UnackedBytes>,
}

impl AsRef<[u8]> for TrackedChunk {
    fn as_ref(&self) -> &[u8] {
        &self.chunk
    }
}

impl Drop for TrackedChunk {
    fn drop(&mut self) {
        self.unacked.bytes.fetch_sub(self.bytes, Ordering::AcqRel);
        self.unacked.released.notify_one();
    }
}
