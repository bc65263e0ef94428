//! Divides `s3.transfer_memory` and the reads of object chunks among S3 transfers.
//!
//! Memory is charged to principals under the [client quota](quorate_transport::client_quota) rule, and all anonymous
//! requests count as one principal. As the budget fills, transfers first lose their concurrency, then new uploads wait,
//! and only then do downloads wait ([`BufferUse`]).

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorate_frontend::{ClientIdentity, HttpMemoryBudget, MemoryCharge, Priority};
use quorate_transport::client_quota::ClientUsage;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};

/// The time that a new request waits for memory before it fails with `SlowDown`, which SDKs retry.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The time that a download waits for the memory of a chunk. It is longer because a response in progress can only be
/// cut off.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval at which a waiting transfer retries its reservation.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The size up to which a body has the highest priority, so that large transfers do not hold up small requests.
const SMALL_BODY_BYTES: usize = 256 * 1024;
/// The concurrent chunk reads for the fast downloads of one principal. They fill 10 Gbit/s at a latency of 25 ms.
const FAST_READS_MAX: usize = 32;
/// The concurrent chunk reads for the slow downloads of one principal, or for all anonymous ones. Other requests queue
/// behind these reads in the shards.
const SLOW_READS_MAX: usize = 4;
/// The concurrent uploads with one presigned URL or form. A page can upload several files with one form.
pub(crate) const PRESIGNED_UPLOADS_MAX: usize = 16;

/// The purpose of a buffer, which determines how much of the budget is open to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BufferUse {
    /// A chunk that is read ahead or written concurrently. The transfer can continue without it.
    Concurrency,
    /// A request body or a response document, which stays in memory for as long as the client takes.
    Body,
    /// A body of a presigned request. Its sender need not be trusted, so it leaves memory for the key's owner.
    PresignedBody,
    /// The next chunk of a download, which is released soon even if the client is slow.
    NextChunk,
}

/// The speed of a download's client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pace {
    /// The client takes data as it arrives.
    Fast,
    /// The download has recently had to wait for the client.
    Slow,
}

/// The memory budget and the read queues of a node's S3 transfers. Clones share their state.
#[derive(Debug, Clone)]
pub(crate) struct TransferBudget {
    memory: HttpMemoryBudget,
    queues: ClientUsage<ReadQueues, ClientIdentity>,
    /// The uploads in progress, by the hash of their presigned URL or form.
    presigned: ClientUsage<(), u128>,
    /// The number of [`DownloadQuota`]s.
    downloads: Arc<AtomicUsize>,
}

/// The FIFO queues for one principal's chunk reads. There are two so that slow downloads do not delay fast ones.
#[derive(Debug)]
struct ReadQueues {
    fast: Arc<Semaphore>,
    slow: Arc<Semaphore>,
}

impl Default for ReadQueues {
    fn default() -> Self {
        Self { fast: Semaphore::new(FAST_READS_MAX).into(), slow: Semaphore::new(SLOW_READS_MAX).into() }
    }
}

impl TransferBudget {
    /// Creates a budget that charges its buffers to `memory`.
    pub(crate) fn new(memory: HttpMemoryBudget) -> Self {
        Self { memory, queues: ClientUsage::default(), presigned: ClientUsage::default(), downloads: Arc::default() }
    }

    /// Returns the number of bytes charged to all principals.
    pub(crate) fn used(&self) -> usize {
        self.memory.used()
    }

    /// Charges `bytes` to `client` if they are available now.
    pub(crate) fn try_reserve(
        &self,
        client: &ClientIdentity,
        bytes: usize,
        purpose: BufferUse,
    ) -> Option<MemoryCharge> {
        let priority = match purpose {
            BufferUse::Concurrency => Priority::Concurrency,
            BufferUse::PresignedBody if bytes > SMALL_BODY_BYTES => Priority::Delegated,
            BufferUse::PresignedBody => Priority::Bulk,
            BufferUse::Body if bytes > SMALL_BODY_BYTES => Priority::LargeBody,
            BufferUse::NextChunk => Priority::InProgress,
            BufferUse::Body => Priority::Normal,
        };
        self.memory.try_charge_at(client, bytes, priority)
    }

    /// Like [`Self::try_reserve`], but waits for a limited time.
    pub(crate) async fn reserve(
        &self,
        client: &ClientIdentity,
        bytes: usize,
        purpose: BufferUse,
    ) -> Option<MemoryCharge> {
        let deadline = Instant::now() + if purpose == BufferUse::NextChunk { CHUNK_TIMEOUT } else { REQUEST_TIMEOUT };
        loop {
            if let Some(charge) = self.try_reserve(client, bytes, purpose) {
                return Some(charge);
            }
            if Instant::now() >= deadline {
                self.memory.record_rejected();
                return None;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Registers an upload with a presigned URL or form until the result is dropped. Returns `None` if
    /// [`PRESIGNED_UPLOADS_MAX`] are in progress.
    pub(crate) fn start_presigned_upload(&self, signature_hash: u128) -> Option<Arc<()>> {
        Some(self.presigned.get_or_create(&signature_hash))
            .filter(|uses| Arc::strong_count(uses) <= PRESIGNED_UPLOADS_MAX)
    }

    /// Registers a download of `client`.
    pub(crate) fn start_download(&self, client: ClientIdentity) -> DownloadQuota {
        self.downloads.fetch_add(1, Ordering::Relaxed);
        DownloadQuota { budget: self.clone(), queues: self.queues.get_or_create(&client), client }
    }
}

/// One download's access to the [`TransferBudget`].
#[derive(Debug)]
pub(crate) struct DownloadQuota {
    budget: TransferBudget,
    client: ClientIdentity,
    queues: Arc<ReadQueues>,
}

impl DownloadQuota {
    /// Returns the bytes that the download may keep while it waits for its client: an equal part of a quarter of the
    /// budget. The result changes only when the number of downloads doubles or halves.
    pub(crate) fn share(&self) -> usize {
        self.budget.memory.capacity() / 4 / self.budget.downloads.load(Ordering::Relaxed).next_power_of_two()
    }

    /// Reserves memory for reading ahead, if there is plenty.
    pub(crate) fn try_reserve_ahead(&self, bytes: usize) -> Option<MemoryCharge> {
        self.budget.try_reserve(&self.client, bytes, BufferUse::Concurrency)
    }

    /// Waits for the memory of the chunk that the client needs next.
    pub(crate) async fn reserve_next(&self, bytes: usize) -> Option<MemoryCharge> {
        self.budget.reserve(&self.client, bytes, BufferUse::NextChunk).await
    }

    /// Waits until the download may read a chunk.
    pub(crate) async fn read_permit(&self, pace: Pace) -> OwnedSemaphorePermit {
        let is_fast = pace == Pace::Fast && self.client != ClientIdentity::Anonymous;
        let queue = if is_fast { &self.queues.fast } else { &self.queues.slow };
        queue.clone().acquire_owned().await.expect("the semaphore is never closed")
    }
}

impl Drop for DownloadQuota {
    fn drop(&mut self) {
        self.budget.downloads.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use quorate_pki::Role;

    use super::*;

    #[test]
    fn exhausted_quota_leaves_memory_for_higher_priorities_and_other_principals() {
        const MIB: usize = 1 << 20;
        let budget = TransferBudget::new(HttpMemoryBudget::new(64 * MIB, Arc::default()));
        let mut held = Vec::new();
        for (bytes, purpose) in [
            (MIB, BufferUse::Concurrency),
            (MIB, BufferUse::PresignedBody),
            (1000, BufferUse::PresignedBody),
            (MIB, BufferUse::Body),
            (MIB, BufferUse::NextChunk),
            (1000, BufferUse::Body),
        ] {
            let before = held.len();
            held.extend(std::iter::from_fn(|| budget.try_reserve(&ClientIdentity::Anonymous, bytes, purpose)));
            assert!(held.len() > before, "{purpose:?}");
        }
        let signed = ClientIdentity::Principal(Role::client("app").unwrap());
        assert!(budget.try_reserve(&signed, MIB, BufferUse::Concurrency).is_some());
    }
}
