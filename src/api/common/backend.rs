//! The interfaces through which front ends reach their node.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::MutexGuard;
use quorate_model::item_store::Attempt;
use quorate_model::jobs::JobOwners;
use quorate_model::objects::{BucketName, BucketUsage};
use quorate_pki::Role;
use quorate_protocol::access::{AccessLevel, AccessPolicy, QuotaSubject, Resource, SigningCredential};
use quorate_protocol::timeline::Timeline;
use quorate_protocol::types::{Address, Instant, NodeId, WallTime};
use quorate_protocol::view::View;
use quorate_protocol::wire::{Body, Failure, FailureCode, Kind, Reply, RequestBody, Step, UpdateRequest};
use tokio::sync::oneshot::{self, error::RecvError};

use crate::access::SessionCache;
use crate::audit::AuditEvent;
use crate::request_record::{RequestRecord, RequestRecorder};
use crate::{BufferKind, ClientIdentity, HttpCounters, HttpMemoryBudget, NodeMemory, StorageMeter};

/// Extra time to wait for a shard after a request's deadline. Shards enforce deadlines themselves, so this only matters
/// if a shard is stuck.
const TIMEOUT_SLACK: Duration = Duration::from_secs(1);
/// The time for which the record of an abandoned request waits for the steps of its shard.
const ABANDONED_WAIT: Duration = Duration::from_secs(10);

/// A whole node, as a front end sees it. A part with a single job holds only the trait for that job.
pub trait Backend:
    RequestSubmitter
    + ClusterView
    + Authenticator
    + Authorizer
    + QuotaMeters
    + JobHost
    + AuditSink
    + RequestSink
    + ListenerResources
{
}

impl<T> Backend for T where
    T: RequestSubmitter
        + ClusterView
        + Authenticator
        + Authorizer
        + QuotaMeters
        + JobHost
        + AuditSink
        + RequestSink
        + ListenerResources
{
}

/// The way from a front end to the shards.
pub trait RequestSubmitter: Debug + Send + Sync {
    /// Admits a request and queues it for the responsible shard. Does not check grants.
    ///
    /// # Errors
    /// Fails without effect if the node is overloaded or has no cluster, or if a write exceeds its table's quota.
    fn submit(&self, request: &ShardRequest<'_>) -> Result<PendingReply, Failure>;

    /// Like [`Self::submit`], but waits in the client's admission queue while the node is overloaded.
    fn submit_queued<'a>(&'a self, request: &'a ShardRequest<'_>) -> BoxFuture<'a, Result<PendingReply, Failure>>;

    /// Returns the number of the node's shards.
    fn shard_count(&self) -> usize;

    /// Returns the round-trip time to the farthest peer, without the delays that load adds.
    fn round_trip_max(&self) -> Duration;
}

/// A node's ID and its view of the cluster.
pub trait ClusterView: Debug + Send + Sync {
    /// Returns the node's ID.
    fn node(&self) -> NodeId;

    /// Returns the node's view, or `None` if it does not belong to a cluster yet.
    fn view(&self) -> Option<Arc<View>>;

    /// Returns the maximum size of an application's value, in bytes.
    fn value_bytes_max(&self) -> usize;
}

/// A node's monotonic clock, and its wall clock as the other members correct it.
pub trait NodeClock: Debug + Send + Sync {
    /// Returns the wall-clock time. If the local clock is known to be wrong, it is corrected by the members' clocks.
    ///
    /// This is the only wall clock of a front end. It can be five minutes off, or more before the members' clocks are
    /// known. Deleting data by its age therefore also needs [`Self::is_clock_confirmed`] or [`Self::agreed_time`].
    fn now(&self) -> WallTime;

    /// Returns whether the other members' clocks are known to agree with the local one.
    fn is_clock_confirmed(&self) -> bool;

    /// Returns a time that no single wrong clock can have advanced, or `None` until another member's clock is known. In
    /// a cluster of one, it is the local time.
    fn agreed_time(&self) -> Option<WallTime>;

    /// Returns the time from which a lifetime counts. No single wrong clock makes it early, once another is known.
    fn start_time(&self) -> WallTime {
        self.now()
    }

    /// Returns the earliest time with which any member stamps a write now, as far as their clocks are known.
    fn earliest_time(&self) -> WallTime {
        self.now()
    }

    /// Reads the monotonic clock.
    fn instant(&self) -> Instant;
}

/// The credentials in the access policy, which expire by the [`NodeClock`]. Failures are as in [`Authorizer`].
pub trait Authenticator: NodeClock + ClusterView {
    /// Returns the principal of a bearer token.
    fn authenticate(&self, token: &str) -> Result<Role, Failure>;

    /// Returns an access key.
    fn access_key(&self, id: &str) -> Result<SigningCredential, Failure>;

    /// Returns the access key or the trust rule with this ID, if it can have sessions.
    fn session_parent(&self, id: &str) -> Result<SigningCredential, Failure>;

    /// Runs `lookup` on the access policy, unless that is not in effect. Its error is the reason for a denial.
    fn check_policy(&self, lookup: &mut dyn FnMut(&AccessPolicy) -> Result<(), String>) -> Result<(), Failure>;

    /// Returns the cache that all listeners share.
    fn sessions(&self) -> &SessionCache;

    /// Returns whether this is a node of `quorate dev`, which tolerates what test suites send to emulators.
    fn is_development(&self) -> bool {
        false
    }
}

/// The grants in the access policy.
///
/// The methods count their denials and fail with `NotAllowed`. If the node's policy may be outdated, they fail with a
/// retryable code instead.
pub trait Authorizer: Debug + Send + Sync {
    /// Checks that the access policy is in effect, for a client that needs no token or access key.
    fn require_policy(&self) -> Result<(), Failure>;

    /// Checks that `principal` has at least `level` on `resource`. The failure names the missing grant.
    fn authorize(&self, principal: &Role, resource: Resource<'_>, level: AccessLevel) -> Result<(), Failure>;

    /// Returns whether `principal` may read `resource`, without counting a denial.
    fn may_read(&self, principal: &Role, resource: Resource<'_>) -> bool;

    /// Counts and returns a denial that does not depend on the grants, and is therefore never retryable.
    fn deny(&self, reason: String) -> Failure;
}

/// The rate quotas and storage quotas.
pub trait QuotaMeters: Debug + Send + Sync {
    /// Counts one API request toward the rate quota of `principal`. Fails with `Overloaded` if that is used up.
    fn admit_request(&self, principal: &Role) -> Result<(), Failure>;

    /// Returns the meter of a bucket's own storage quota, or else that of the longest pattern that matches it. Requests
    /// to shards do not name their bucket.
    fn bucket_meter(&self, bucket: &str) -> Option<Arc<StorageMeter>>;

    /// Returns the meter of a DynamoDB table that has a storage quota. Requests to shards name only its ID.
    fn dynamodb_meter(&self, table: &str) -> Option<Arc<StorageMeter>>;

    /// Returns the meter of the storage quota that has exactly this subject.
    fn storage_meter(&self, subject: &QuotaSubject) -> Option<Arc<StorageMeter>>;

    /// Returns the buckets and the patterns of buckets that have a storage quota.
    fn bucket_quotas(&self) -> Vec<QuotaSubject>;
}

/// The assignment of background jobs to this node, and their results.
pub trait JobHost: Debug + Send + Sync {
    /// Returns this node's [`JobOwners::rank`] among the members that are alive and connected to it.
    fn job_rank(&self, owners: JobOwners) -> Option<usize>;

    /// Locks the latest usage of the buckets that this node measures.
    fn bucket_usage(&self) -> MutexGuard<'_, BTreeMap<BucketName, BucketUsage>>;

    /// Sets the metric of the latest success for some kinds of background jobs.
    fn record_job_ages(&self, ages: BTreeMap<&'static str, Duration>);
}

/// The audit log. Front ends use it through [`crate::audit::PendingActions`].
pub trait AuditSink: Debug + Send + Sync {
    /// Returns the time of an action that is requested now, which is that of [`NodeClock::now`].
    fn audit_time(&self) -> WallTime;

    /// Records an action that was requested at `time`.
    fn audit(&self, time: WallTime, event: AuditEvent);
}

/// The logs, traces and hot keys of requests.
pub trait RequestSink: Debug + Send + Sync {
    /// Takes the record of a finished request.
    fn record_request(&self, record: RequestRecord);

    /// Records that a write has found `ahead` others in the queue of its item, for the list of hot keys.
    fn record_write_queue(&self, _address: &Address, _ahead: usize) {}
}

/// The counters and the memory that all listeners share.
pub trait ListenerResources: Debug + Send + Sync {
    /// Returns the request counters of all listeners.
    fn counters(&self) -> &HttpCounters;

    /// Returns the node's memory plan and pools.
    fn memory(&self) -> &NodeMemory;

    /// Calls [`NodeMemory::budget`] for a front end.
    fn memory_budget(&self, kind: BufferKind) -> HttpMemoryBudget {
        self.memory().budget(kind, self.counters().rejected().clone())
    }
}

/// The message that a QUIC client would send to a shard.
#[derive(Debug)]
pub struct ShardRequest<'a> {
    /// The client toward whose quota the request counts.
    pub client: &'a ClientIdentity,
    /// The kind of the frame.
    pub kind: Kind,
    /// The request.
    pub body: RequestBody,
    /// The number of the partition or feed log that an encoded request is for. A wrong one only costs a detour.
    pub target: usize,
    /// Whether the write ID may have been sent before.
    pub attempt: Attempt,
    /// The time that the request may take.
    pub timeout: Duration,
}

impl<'a> ShardRequest<'a> {
    /// Creates a first attempt.
    pub const fn new(client: &'a ClientIdentity, kind: Kind, body: RequestBody, timeout: Duration) -> Self {
        Self { client, kind, body, target: 0, attempt: Attempt::First, timeout }
    }

    /// Creates a request of a kind that shards take only in its encoded form.
    pub fn encoded(client: &'a ClientIdentity, kind: Kind, body: &impl Body, target: usize, timeout: Duration) -> Self {
        Self { target, ..Self::new(client, kind, RequestBody::Encoded(body.to_body()), timeout) }
    }

    /// Returns the time that the request may take from `now`.
    ///
    /// # Errors
    /// Fails if it is a write whose deadline has passed.
    pub fn time_budget(&self, now: Instant) -> Result<Duration, Failure> {
        let RequestBody::Update(UpdateRequest { deadline: Some(deadline), .. }) = &self.body else {
            return Ok(self.timeout);
        };
        if now < *deadline {
            return Ok(self.timeout.min(deadline.since(now)));
        }
        Err(Failure::new(FailureCode::NotApplied, "the write could not be applied before its deadline; retry"))
    }
}

/// A reply on its way from a shard to a front end.
#[derive(Debug)]
pub struct ShardReply {
    /// The reply.
    pub reply: Reply,
    /// The guard that counts a large reply toward the node's memory until the front end receives it.
    pub charge: Option<Box<dyn Debug + Send + Sync>>,
    /// The steps of the request in the shard. There are none if it was fast.
    pub steps: Timeline,
}

impl From<Reply> for ShardReply {
    fn from(reply: Reply) -> Self {
        Self { reply, charge: None, steps: Timeline::default() }
    }
}

/// The reply to a request that is in a shard's inbox. Unlike a boxed future, it costs no allocation.
#[derive(Debug)]
pub struct PendingReply {
    kind: Kind,
    timeout: Duration,
    receiver: RecordingReceiver,
    wakeup: Option<WakeOnDrop>,
}

/// The receiver of a reply, which adds the span of the request to a record even if it is dropped.
#[derive(Debug)]
struct RecordingReceiver {
    receiver: Option<oneshot::Receiver<ShardReply>>,
    span: Option<(RequestRecorder, Step, Instant)>,
}

impl RecordingReceiver {
    /// Returns `None` after `timeout`.
    async fn receive(&mut self, timeout: Duration) -> Option<Result<ShardReply, RecvError>> {
        let reply = tokio::time::timeout(timeout, self.receiver.as_mut()?).await.ok();
        if let Some((recorder, step, start)) = self.span.take() {
            match &reply {
                Some(Ok(reply)) => recorder.add_span(step, start, &reply.steps),
                Some(Err(_)) | None => recorder.add_span(Step::SilentShard, start, &Timeline::default()),
            }
        }
        reply
    }
}

impl Drop for RecordingReceiver {
    fn drop(&mut self) {
        let Some((recorder, step, start)) = self.span.take() else { return };
        if let Some(receiver) = self.receiver.take()
            && tokio::runtime::Handle::try_current().is_ok()
        {
            crate::spawn(async move {
                let reply = tokio::time::timeout(ABANDONED_WAIT, receiver).await.ok().and_then(Result::ok);
                recorder.add_span(step, start, &reply.map_or_default(|reply| reply.steps));
            });
        }
    }
}

/// A guard that wakes a shard when it is dropped, so that a canceled task cannot leave its request unnoticed.
#[derive(Debug)]
struct WakeOnDrop(Waker);

impl Drop for WakeOnDrop {
    fn drop(&mut self) {
        self.0.wake_by_ref();
    }
}

impl PendingReply {
    /// Expects the reply to `request` from `receiver`. `shard` is present if the shard has yet to be woken.
    pub fn new(request: &ShardRequest<'_>, receiver: oneshot::Receiver<ShardReply>, shard: Option<Waker>) -> Self {
        let receiver = RecordingReceiver { receiver: Some(receiver), span: None };
        Self { kind: request.kind, timeout: request.timeout, receiver, wakeup: shard.map(WakeOnDrop) }
    }

    /// Makes the wait for the reply, which has begun at `start`, a span of a record.
    pub(crate) fn record_in(&mut self, recorder: RequestRecorder, start: Instant) {
        let step = if self.kind == Kind::Wait { Step::ItemQueue } else { Step::Request(self.kind.as_u8()) };
        self.receiver.span = Some((recorder, step, start));
    }

    /// Waits for the reply, which can be of kind [`Kind::Error`].
    ///
    /// # Errors
    /// Fails if the shard stops or is stuck.
    pub async fn receive(mut self) -> Result<Reply, Failure> {
        // Let the other ready tasks queue their requests first. Waking the shard for each one would cost a context
        // switch, a turn and a packet to a replica per request instead of per batch.
        if let Some(_wakeup) = self.wakeup {
            tokio::task::yield_now().await;
        }
        match self.receiver.receive(self.timeout + TIMEOUT_SLACK).await {
            Some(Ok(reply)) => Ok(reply.reply),
            Some(Err(_)) if self.kind == Kind::Update => {
                Err(Failure::new(FailureCode::OutcomeUnknown, "this node shut down while the write was in progress"))
            }
            Some(Err(_)) => {
                Err(Failure::new(FailureCode::Stopping, "this node is shutting down; retry on another node"))
            }
            None => {
                let text = format!(
                    "the shard did not reply within {} ms; a write may still take effect; retry it with the same \
                     write ID",
                    self.timeout.as_millis()
                );
                Err(Failure::new(FailureCode::TimedOut, text))
            }
        }
    }
}
