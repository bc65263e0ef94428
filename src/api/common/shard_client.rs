//! Requests to the node's own shards: retries, and the verification of replies.
//!
//! This is one end of I5 (checksums are end to end): no version that fails its checksum is returned.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use quorate_model::item_store::{Attempt, drop_corrupt_items};
use quorate_model::registers::{OpenAttempts, RegisterSession, WriteError};
use quorate_protocol::merkle::PartitionUsage;
use quorate_protocol::replica::ScanOrder;
use quorate_protocol::timeline::Timeline;
use quorate_protocol::types::{self, Address, Consistency, PartitionId, TableName, TableOwner, backoff};
use quorate_protocol::wire::{
    Body as _, ChangesReply, ChangesRequest, Failure, FailureCause, FailureCode, GetReply, GetRequest, ITEM_WAIT_MAX,
    Kind, PutReply, PutRequest, RangeReply, RangeRequest, Reply, RequestBody, ScanReply, ScanRequest, Step,
    UpdateReply, UpdateRequest, UsageRequest, WaitRequest, WireError, decode_control, decode_usage_reply,
};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

use crate::request_record::{self, RequestRecorder};
use crate::{Backend, ClientIdentity, PendingReply, ShardRequest, body};

/// The delay before the first retry under [`RetryPolicy::FailFast`]: about the duration of one Paxos round.
const FAST_DELAY_MIN: Duration = Duration::from_millis(10);
/// The cap on the delay between such retries. It allows several retries within the default timeout.
const FAST_DELAY_MAX: Duration = Duration::from_millis(200);
/// Time limit of one attempt under [`RetryPolicy::UnlessOverloaded`]: the default timeout of a native request.
const SHORT_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum delay before a retry under [`RetryPolicy::Persistent`]. The shard can ask for a longer one.
const PERSISTENT_DELAY_MIN: Duration = Duration::from_millis(50);
/// Maximum delay before such a retry, even if the shard asks for a longer one.
const PERSISTENT_DELAY_MAX: Duration = Duration::from_secs(2);
/// Time limit of one such attempt, so that a request to a failed owner can be retried on the other owners.
const PERSISTENT_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// Persistent requests above this size, mainly object chunks, queue for admission instead of being rejected under load.
const SMALL_REQUEST_BYTES: usize = 64 * 1024;
/// Maximum number of requests in flight for all anonymous clients. Their client quota alone would let them queue
/// thousands of requests ahead of signed ones.
const ANONYMOUS_REQUESTS_MAX: usize = 32;
/// Maximum number of cleanups in the background. Further requests wait for theirs, so that slow ones cannot pile up.
const CLEANUPS_MAX: usize = 256;
/// The time that an anonymous request waits for its turn.
const ANONYMOUS_QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

/// The rule by which a [`ShardClient`] retries a request within its timeout. Retries of a write keep its write ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryPolicy {
    /// Leaves retries to the client, which can choose another node. Only linearizable writes are retried, mainly to
    /// learn their outcome, and even those fail at once on a full disk or an overloaded node.
    FailFast,
    /// Also retries reads, and in short attempts, so that the failure of another node costs time but causes no error.
    /// An overloaded node or a full disk still fails a request at once.
    UnlessOverloaded,
    /// Retries every failure that may pass, for operations that consist of many requests and are costly to start again.
    Persistent,
}

impl RetryPolicy {
    /// Returns the time limit of the attempt that follows `retries` earlier ones.
    fn attempt_timeout(self, kind: Kind, retries: u32, remaining: Duration) -> Duration {
        match self {
            // If the first attempt times out, there is time left for a repeat to learn its outcome.
            Self::FailFast if kind == Kind::Update && retries == 0 => remaining / 2,
            Self::FailFast => remaining,
            Self::UnlessOverloaded => remaining.min(SHORT_ATTEMPT_TIMEOUT),
            Self::Persistent => remaining.min(PERSISTENT_ATTEMPT_TIMEOUT),
        }
    }

    fn should_retry(self, kind: Kind, code: FailureCode, attempts: Option<&OpenAttempts>) -> bool {
        match (self, code) {
            // A full disk stays full for longer than any timeout, and the shard has already tried the other owners.
            (_, FailureCode::Stopping | FailureCode::DiskFull)
            | (Self::FailFast | Self::UnlessOverloaded, FailureCode::Uninitialized) => false,
            (Self::FailFast, _) if kind != Kind::Update => false,
            // An overloaded node sheds a write, unless that would leave its outcome unknown.
            (Self::FailFast | Self::UnlessOverloaded, FailureCode::Overloaded) => {
                attempts.is_some_and(|attempts| attempts.may_apply())
            }
            _ => code.is_retryable(),
        }
    }

    /// Returns the delay before the next attempt, or `None` if too little time remains.
    fn delay(self, failure: &Failure, retries: u32, remaining: Duration) -> Option<Duration> {
        match self {
            Self::FailFast | Self::UnlessOverloaded => {
                let delay = backoff(FAST_DELAY_MIN, retries, FAST_DELAY_MAX);
                // The next attempt gets at least as much time as the delay.
                (2 * delay < remaining).then_some(delay)
            }
            Self::Persistent => {
                let suggested = Duration::from_millis(failure.retry_after_ms.into());
                let delay = suggested.clamp(PERSISTENT_DELAY_MIN, PERSISTENT_DELAY_MAX);
                (delay < remaining).then_some(delay)
            }
        }
    }
}

/// Sends the requests of a front end or a background task to the node's shards. The caller must have checked grants.
///
/// The data models use it through a [`NodeItemStore`](crate::NodeItemStore). A handler that sends a single request can
/// call it directly, which saves a copy of the client identity.
#[derive(Debug)]
pub struct ShardClient {
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) session: RegisterSession,
    retries: RetryPolicy,
    owner: TableOwner,
    anonymous_slots: Semaphore,
    /// The permits of the cleanups that run in the background.
    pub(crate) cleanup_slots: Arc<Semaphore>,
}

impl ShardClient {
    /// Creates a client that may read every table, and write those of `owner`.
    pub fn new(backend: Arc<dyn Backend>, retries: RetryPolicy, owner: TableOwner) -> Arc<Self> {
        let anonymous_slots = Semaphore::new(ANONYMOUS_REQUESTS_MAX);
        let cleanup_slots = Arc::new(Semaphore::new(CLEANUPS_MAX));
        Arc::new(Self { backend, session: RegisterSession::default(), retries, owner, anonymous_slots, cleanup_slots })
    }

    /// Reads an item. Fails with `Unreadable` if any version does not match its checksum.
    pub async fn get(
        &self,
        client: &ClientIdentity,
        request: &GetRequest,
        timeout: Duration,
    ) -> Result<GetReply, Failure> {
        let message = ShardRequest::new(client, Kind::Get, RequestBody::Get(request.clone()), timeout);
        self.call(message, None, |reply| verified_item(&request.address, reply)).await
    }

    /// Writes or deletes an item.
    pub async fn put(
        &self,
        client: &ClientIdentity,
        request: PutRequest,
        attempt: Attempt,
        timeout: Duration,
    ) -> Result<PutReply, Failure> {
        self.check_writable(request.address.table())?;
        let limit = self.backend.value_bytes_max();
        if self.owner == TableOwner::Application && request.value.len() > limit {
            return Err(body::too_large(&format!("{} bytes", request.value.len()), limit));
        }
        let message = ShardRequest::new(client, Kind::Put, RequestBody::Put(request), timeout);
        let unpack = |reply| match reply {
            Reply::Put(frame) => Ok(frame.body),
            other => decode(other, Kind::PutReply, PutReply::decode),
        };
        self.call(message, Some(&mut OpenAttempts::new(attempt)), unpack).await
    }

    /// Writes a linearizable item.
    pub(crate) async fn update(
        &self,
        client: &ClientIdentity,
        request: &UpdateRequest,
        attempt: Attempt,
        timeout: Duration,
    ) -> Result<UpdateReply, WriteError<Failure>> {
        self.check_writable(request.address.table()).map_err(WriteError::NotApplied)?;
        let message = ShardRequest::new(client, Kind::Update, RequestBody::Update(request.clone()), timeout);
        let mut attempts = OpenAttempts::new(attempt);
        let unpack = |reply| match reply {
            Reply::Update(frame) => frame.body.verify(request).map_err(malformed_reply),
            other => decode(other, Kind::UpdateReply, |body| UpdateReply::decode_for(request, body)),
        };
        let reply = self.call(message, Some(&mut attempts), unpack).await;
        reply.map_err(|failure| attempts.classify(request.write_id, Some(failure.code), failure))
    }

    /// Reads a page of the items of one key.
    pub(crate) async fn range(
        &self,
        client: &ClientIdentity,
        request: &RangeRequest,
        timeout: Duration,
    ) -> Result<RangeReply, Failure> {
        let message = ShardRequest::new(client, Kind::Range, RequestBody::Range(request.clone()), timeout);
        let mut reply = self.call(message, None, |reply| decode(reply, Kind::RangeReply, RangeReply::decode)).await?;
        drop_corrupt_items(request, &mut reply);
        Ok(reply)
    }

    /// Lists a page of the items of one partition.
    pub async fn scan(
        &self,
        client: &ClientIdentity,
        request: &ScanRequest,
        timeout: Duration,
    ) -> Result<ScanReply, Failure> {
        let message = ShardRequest::encoded(client, Kind::Scan, request, request.partition.as_index(), timeout);
        let unpack = |reply| decode(reply, Kind::ScanReply, |body| ScanReply::decode_for(request, body));
        self.call(message, None, unpack).await
    }

    /// Long-polls a feed log, in one attempt. The `timeout` starts after the wait of the request.
    pub(crate) async fn changes(
        &self,
        client: &ClientIdentity,
        request: &ChangesRequest,
        timeout: Duration,
    ) -> Result<ChangesReply, Failure> {
        let timeout = request.wait() + timeout;
        let message = ShardRequest::encoded(client, Kind::Changes, request, request.shard.into(), timeout);
        request_record::update(|record| record.is_long_poll = true);
        decode(self.backend.submit(&message)?.receive().await?, Kind::ChangesReply, ChangesReply::decode)
    }

    /// Waits for a linearizable item to change, in one attempt.
    pub(crate) async fn wait(&self, client: &ClientIdentity, request: &WaitRequest) -> Result<(), Failure> {
        let view = self.backend.view().ok_or_else(Failure::uninitialized)?;
        let partition = ScanOrder::of(&view.layout).partition(&request.address);
        let message = ShardRequest::encoded(client, Kind::Wait, request, partition.as_index(), 2 * ITEM_WAIT_MAX);
        decode(self.call_once(&message).await?, Kind::Pong, |_| Ok(()))
    }

    /// Returns this node's copy of an item, if it has one in its cache.
    pub(crate) async fn guess(
        &self,
        client: &ClientIdentity,
        address: &Address,
        timeout: Duration,
    ) -> Option<GetReply> {
        let view = self.backend.view()?;
        if !view.layout.is_owner(ScanOrder::of(&view.layout).partition(address), view.me) {
            return None;
        }
        let request = GetRequest { address: address.clone(), consistency: Consistency::strict(0) };
        let message =
            ShardRequest::new(client, Kind::Guess, RequestBody::Get(request), timeout.min(SHORT_ATTEMPT_TIMEOUT));
        // The shard answers with a `Pong` if it has no copy. After any error, the caller reads the item too.
        let reply = self.call_once(&message).await.ok().filter(|reply| reply.kind() == Some(Kind::GetReply))?;
        verified_item(address, reply).ok()
    }

    /// Returns partitions that have no item of a table, in one attempt.
    pub(crate) async fn empty_partitions(
        &self,
        client: &ClientIdentity,
        request: &ScanRequest,
        timeout: Duration,
    ) -> Result<BTreeSet<PartitionId>, Failure> {
        let reply = self.call_once(&ShardRequest::encoded(client, Kind::EmptyPartitions, request, 0, timeout)).await?;
        decode(reply, Kind::EmptyPartitionsReply, |body| decode_control(&body, "empty partitions"))
    }

    async fn call_once(&self, request: &ShardRequest<'_>) -> Result<Reply, Failure> {
        let start = self.backend.instant();
        receive(self.backend.submit(request), start).await
    }

    /// Returns the size of each table in one partition.
    pub async fn usage(
        &self,
        client: &ClientIdentity,
        request: &UsageRequest,
        timeout: Duration,
    ) -> Result<PartitionUsage, Failure> {
        let message = ShardRequest::encoded(client, Kind::Usage, request, request.partition.as_index(), timeout);
        self.call(message, None, |reply| decode(reply, Kind::UsageReply, |body| decode_usage_reply(&body))).await
    }

    fn check_writable(&self, table: &TableName) -> Result<(), Failure> {
        if TableOwner::of(table.as_bytes()) == self.owner {
            return Ok(());
        }
        // This error names the command to use instead.
        table.require_directly_writable()?;
        let text = format!("table {table:?} cannot be written through this API; use another table");
        Err(Failure::new(FailureCode::NotAllowed, text))
    }

    /// Sends `request` until `unpack` accepts a reply, or the retry policy gives up. The timeout of `request` covers
    /// all attempts, which are tracked in `attempts` if it is a write.
    async fn call<T>(
        &self,
        mut request: ShardRequest<'_>,
        mut attempts: Option<&mut OpenAttempts>,
        unpack: impl Fn(Reply) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let ShardRequest { client, kind, timeout, .. } = request;
        let _slot = self.anonymous_slot(client).await?;
        let mut deadline = Instant::now() + timeout;
        let mut remaining = timeout;
        let mut retries = 0;
        let mut cause = None;
        loop {
            request.attempt = attempts.as_deref_mut().map_or(Attempt::First, OpenAttempts::start);
            request.timeout = self.retries.attempt_timeout(kind, retries, remaining);
            let mut start = self.backend.instant();
            let submitted = match self.retries {
                RetryPolicy::Persistent if retries == 0 && request.body.body_bytes() > SMALL_REQUEST_BYTES => {
                    // Time in the admission queue does not count against the deadline.
                    let submitted = self.backend.submit_queued(&request).await;
                    start = self.backend.instant();
                    submitted.inspect(|_| deadline = Instant::now() + timeout)
                }
                _ => self.backend.submit(&request),
            };
            let was_sent = submitted.is_ok();
            let mut failure = match receive(submitted, start).await.and_then(&unpack) {
                Ok(reply) => return Ok(reply),
                Err(failure) => failure,
            };
            // Once a write is sent, only a valid reply to a linearizable one can rule out that it applies.
            if let Some(attempts) = &mut attempts
                && (!was_sent || kind == Kind::Update && failure.cause != FailureCause::MalformedReply)
            {
                attempts.record_failure(failure.code);
            }
            let time_left = match request.time_budget(self.backend.instant()) {
                Ok(_) => deadline.saturating_duration_since(Instant::now()),
                Err(_) => Duration::ZERO,
            };
            match self.retries.delay(&failure, retries, time_left) {
                Some(delay) if self.retries.should_retry(kind, failure.code, attempts.as_deref()) => {
                    let start = self.backend.instant();
                    tokio::time::sleep(delay).await;
                    if let Some(recorder) = RequestRecorder::current() {
                        recorder.add_span(Step::RetryDelay, start, &Timeline::default());
                    }
                }
                _ => {
                    // The last attempt has little time, so its timeout says less than an earlier error.
                    if let Some(cause) = cause.filter(|_| failure.code == FailureCode::TimedOut) {
                        failure.message = format!("{}; before that: {cause}", failure.message);
                    }
                    return Err(failure);
                }
            }
            cause = (failure.code != FailureCode::TimedOut).then_some(failure.message).or(cause);
            remaining = deadline.saturating_duration_since(Instant::now());
            retries += 1;
        }
    }

    /// Waits for the turn of an anonymous request. Returns `None` at once for every other client.
    async fn anonymous_slot(&self, client: &ClientIdentity) -> Result<Option<SemaphorePermit<'_>>, Failure> {
        if *client != ClientIdentity::Anonymous {
            return Ok(None);
        }
        let slot = tokio::time::timeout(ANONYMOUS_QUEUE_TIMEOUT, self.anonymous_slots.acquire()).await;
        slot.map(Result::ok).map_err(|_| {
            self.backend.counters().rejected().fetch_add(1, Ordering::Relaxed);
            let text = "too many anonymous requests; retry with backoff, or sign the request";
            Failure::new(FailureCode::Overloaded, text)
        })
    }
}

/// Waits for a reply, and makes that a span of the current request, if there is one.
async fn receive(submitted: Result<PendingReply, Failure>, start: types::Instant) -> Result<Reply, Failure> {
    let mut pending = submitted?;
    if let Some(recorder) = RequestRecorder::current() {
        pending.record_in(recorder, start);
    }
    pending.receive().await
}

/// Decodes a reply of the `expected` kind, or returns the error that it holds instead.
fn decode<T>(reply: Reply, expected: Kind, decode: impl FnOnce(Bytes) -> Result<T, WireError>) -> Result<T, Failure> {
    let frame = reply.into_frame();
    match frame.kind() {
        Some(kind) if kind == expected => decode(frame.body).map_err(malformed_reply),
        Some(Kind::Error) => Err(decode_control(&frame.body, "error").unwrap_or_else(malformed_reply)),
        _ => Err(malformed_reply(format_args!("frame kind {} instead of {expected:?}", frame.header.kind))),
    }
}

fn verified_item(address: &Address, reply: Reply) -> Result<GetReply, Failure> {
    let reply = match reply {
        Reply::Get(frame) => frame.body,
        other => decode(other, Kind::GetReply, GetReply::decode)?,
    };
    if let Some(corrupt) = reply.versions.iter().find(|version| !version.has_valid_checksum(address)) {
        let dot = corrupt.dot;
        tracing::error!(?address, %dot, "rejected a version that fails its end-to-end checksum");
        let text = format!(
            "version {dot} does not match its checksum: it was corrupted in transit; retry on this or another node"
        );
        return Err(Failure::new(FailureCode::Unreadable, text));
    }
    Ok(reply)
}

/// Logs a relayed reply that cannot be decoded. The failure is retryable, because another owner's may be intact.
fn malformed_reply(error: impl Display) -> Failure {
    tracing::error!(%error, "received a malformed reply from a local shard");
    let message = format!("the node's reply is malformed ({error}); please report this bug");
    Failure { cause: FailureCause::MalformedReply, ..Failure::new(FailureCode::Unreadable, message) }
}

#[cfg(test)]
mod tests;
