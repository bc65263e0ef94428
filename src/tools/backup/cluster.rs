//! Requests to the cluster on behalf of a long operation, which must outlast outages and leave room for other clients.

use std::cell::Cell;
use std::num::NonZeroU64;
use std::time::Duration;

use quorate_client::{Address, Client, ClientError, Scan, ScanEntry, Versions};
use quorate_dynamodb::ErrorKind;
use quorate_model::objects::ObjectError;
use quorate_protocol::types::{Consistency, PartitionId, backoff};
use quorate_protocol::wire::FailureCode;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, sleep_until};

use crate::error::{BackupError, Result};
use crate::manifest::BackupManifest;
use crate::memory::MemoryBudget;
use crate::progress::Progress;
use crate::repository::Repository;

/// The number of concurrent item requests per partition or segment.
pub(crate) const REQUEST_CONCURRENCY: usize = 32;
/// The number of large objects that are copied at a time. Each needs about 32 MiB of buffers.
const OBJECT_CONCURRENCY: usize = 3;
/// The number of bytes that a request counts at least toward the rate limit.
const REQUEST_COST_MIN: u64 = 1024;
/// The number of bytes that a listed key counts toward the rate limit.
const SCAN_ENTRY_COST: u64 = 32;
/// The unused time for which the rate limit gives credit. It makes up for the resolution of timers.
const BURST: Duration = Duration::from_millis(2);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);
/// The minimum time between two warnings about retries.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// The cluster that is backed up or restored, with the limits on the requests to it.
pub struct Cluster<'a> {
    pub(crate) client: &'a Client,
    pub(crate) progress: &'a Progress,
    pub(crate) retry_for: Duration,
    next_warning: Cell<Instant>,
    bytes_per_second: Option<NonZeroU64>,
    /// The time at which the rate limit admits the next request.
    next_request: Cell<Instant>,
    /// The budget for the items on their way into or out of a backup.
    pub(crate) copied_items: MemoryBudget,
    /// The budget for the items that a restore finds in the cluster. They can be far larger than those in the backup.
    pub(crate) existing_items: MemoryBudget,
    objects: Semaphore,
}

impl<'a> Cluster<'a> {
    /// Wraps a client. A request that finds too few nodes is retried for `retry_for`.
    pub fn new(
        client: &'a Client,
        progress: &'a Progress,
        bytes_per_second: Option<NonZeroU64>,
        retry_for: Duration,
    ) -> Self {
        Self {
            client,
            progress,
            retry_for,
            next_warning: Cell::new(Instant::now()),
            bytes_per_second,
            next_request: Cell::new(Instant::now()),
            copied_items: MemoryBudget::new(),
            existing_items: MemoryBudget::new(),
            objects: Semaphore::new(OBJECT_CONCURRENCY),
        }
    }

    /// Reports a verified backup, so that the cluster's status and metrics show its age.
    pub async fn record_backup(&self, repository: &Repository, backup: &BackupManifest) -> Result<()> {
        let location = repository.location().to_string();
        let id = backup.id.to_string();
        // The backup has every write from before this time.
        let time = backup.snapshot.as_ref().map_or(backup.started, |snapshot| snapshot.instant);
        let age = || Duration::from_millis(self.client.now().as_millis().saturating_sub(time.as_millis()));
        self.retry(async || Ok(self.client.record_backup(&location, &id, backup.quality(), age()).await?)).await
    }

    pub(crate) fn partitions(&self) -> impl Iterator<Item = PartitionId> + use<> {
        (0..=u16::MAX).take(self.client.scan_order().partitions as usize).map(PartitionId::new)
    }

    /// Runs `attempt` until it succeeds, fails permanently, or has been failing for the retry period.
    pub(crate) async fn retry<T>(&self, mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
        let mut failures = 0;
        let mut first_failure = None;
        loop {
            let error = match attempt().await {
                Err(error) if is_transient(&error) => error,
                result => return result,
            };
            let now = Instant::now();
            if now - *first_failure.get_or_insert(now) >= self.retry_for {
                return Err(BackupError::Unavailable { waited: self.retry_for, source: Box::new(error) });
            }
            if failures > 0 && now >= self.next_warning.get() {
                self.next_warning.set(now + WARNING_INTERVAL);
                self.progress
                    .warn(format!("retrying for up to {}: {error}", humantime::format_duration(self.retry_for)));
            }
            sleep(backoff(RETRY_DELAY_MIN, failures, RETRY_DELAY_MAX)).await;
            failures += 1;
        }
    }

    /// Waits until the rate limit admits a request that transfers `bytes`.
    pub(crate) async fn throttle(&self, bytes: u64) {
        self.charge(bytes.max(REQUEST_COST_MIN)).await;
    }

    async fn charge(&self, bytes: u64) {
        let Some(rate) = self.bytes_per_second else { return };
        let now = Instant::now();
        let start = self.next_request.get().max(now - BURST);
        self.next_request.set(start + Duration::from_secs_f64(bytes as f64 / rate.get() as f64));
        if start > now {
            sleep_until(start).await;
        }
    }

    /// Waits until another large object may be copied.
    pub(crate) async fn reserve_object(&self) -> SemaphorePermit<'_> {
        self.objects.acquire().await.expect("the semaphore is never closed")
    }

    /// Waits until the rate limit admits the listing of a key.
    pub(crate) async fn throttle_listing(&self) {
        self.charge(SCAN_ENTRY_COST).await;
    }

    pub(crate) async fn next_entry(&self, scan: &mut Scan) -> Result<Option<ScanEntry>> {
        self.throttle_listing().await;
        self.retry(async || Ok(scan.next_entry().await?)).await
    }

    /// Returns whether a listed item has a value.
    pub(crate) async fn exists(&self, entry: &ScanEntry) -> Result<bool> {
        // One owner may have missed a delete, and the delete of a linearizable item may never be chosen.
        let is_certain = if entry.live { entry.hash.is_some() } else { !entry.address.table().is_linearizable() };
        if is_certain {
            return Ok(entry.live);
        }
        self.throttle(entry.bytes.into()).await;
        let _memory = self.existing_items.reserve(entry.bytes.into()).await;
        Ok(!Box::pin(self.read(&entry.address)).await?.is_absent())
    }

    /// Reads an item from enough owners to see every write that a write quorum of owners has.
    pub(crate) async fn read(&self, address: &Address) -> Result<Versions> {
        self.retry(async || {
            let get = self.client.get(address.clone()).strict();
            Ok(if address.table().is_linearizable() { get } else { get.r(Consistency::OVERLAPPING) }.send().await?)
        })
        .await
    }
}

/// Returns whether waiting can help.
pub(crate) fn is_transient(error: &BackupError) -> bool {
    match error {
        BackupError::Client(error) => match &**error {
            ClientError::NoResponse { .. }
            | ClientError::Session { .. }
            | ClientError::Unreachable { .. }
            | ClientError::OutcomeUnknown { .. } => true,
            other => other.is_quorum_not_met() || other.code().is_some_and(FailureCode::is_retryable),
        },
        BackupError::DynamoDb(error) => matches!(error.kind, ErrorKind::Throttling | ErrorKind::ServiceUnavailable),
        BackupError::Object(error) => {
            matches!(error, ObjectError::Contended | ObjectError::OutcomeUnknown(_))
        }
        _ => false,
    }
}
