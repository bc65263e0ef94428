//! The interface through which front ends reach their node.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use quorate_model::item_store::Attempt;
use quorate_model::jobs::JobOwners;
use quorate_model::objects::BucketName;
use quorate_pki::Role;
use quorate_protocol::access::{AccessLevel, AccessSecret, Resource};
use quorate_protocol::register::ReceiptKey;
use quorate_protocol::types::{Instant, NodeId, WallTime};
use quorate_protocol::view::View;
use quorate_protocol::wire::{Failure, FailureCode, Frame, Kind};
use tokio::sync::oneshot;

use crate::audit::AuditEvent;
use crate::{BufferKind, ClientIdentity, HttpCounters, HttpMemoryBudget, NodeMemory, StorageMeter};

/// Extra time to wait for a shard after a request's deadline. Shards enforce deadlines themselves, so this only matters
/// if a shard is stuck.
const TIMEOUT_SLACK: Duration = Duration::from_secs(1);

/// A node's shards, view, clock, access policy and audit log.
///
/// The methods that consult the access policy count their denials and fail with `NotAllowed`. If the node's policy may
/// be outdated, they fail with a retryable code instead.
pub trait Backend: Debug + Send + Sync {
    /// Admits a request and queues it for the responsible shard. Does not check grants.
    ///
    /// # Errors
    /// Fails without effect if the node is overloaded or has no cluster, or if a write exceeds its table's quota.
    fn submit(&self, request: &ShardRequest<'_>) -> Result<PendingReply, Failure>;

    /// Like [`Self::submit`], but waits in the client's admission queue while the node is overloaded.
    fn submit_queued<'a>(&'a self, request: &'a ShardRequest<'_>) -> BoxFuture<'a, Result<PendingReply, Failure>>;

    /// Returns the node's ID.
    fn node(&self) -> NodeId;

    /// Returns the node's view, or `None` if it does not belong to a cluster yet.
    fn view(&self) -> Option<Arc<View>>;

    /// Returns the maximum size of an application's value, in bytes.
    fn value_bytes_max(&self) -> usize;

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

    /// Reads the monotonic clock.
    fn instant(&self) -> Instant;

    /// Returns the principal of a bearer token.
    fn authenticate(&self, token: &str) -> Result<Role, Failure>;

    /// Returns the principal and the secret of an access key.
    fn access_key(&self, id: &str) -> Result<(Role, AccessSecret), Failure>;

    /// Checks that the access policy is in effect, for a client that needs no token or access key.
    fn require_policy(&self) -> Result<(), Failure>;

    /// Checks that `principal` has at least `level` on `resource`. The failure names the missing grant.
    fn authorize(&self, principal: &Role, resource: Resource<'_>, level: AccessLevel) -> Result<(), Failure>;

    /// Returns whether `principal` may read `resource`, without counting a denial.
    fn may_read(&self, principal: &Role, resource: Resource<'_>) -> bool;

    /// Counts one API request toward the rate quota of `principal`. Fails with `Overloaded` if that is used up.
    fn admit_request(&self, principal: &Role) -> Result<(), Failure>;

    /// Returns the meter of a bucket that has a storage quota. Requests to shards do not name their bucket.
    fn bucket_meter(&self, bucket: &str) -> Option<Arc<StorageMeter>>;

    /// Returns the meter of a DynamoDB table that has a storage quota. Requests to shards name only its ID.
    fn dynamodb_meter(&self, table: &str) -> Option<Arc<StorageMeter>>;

    /// Returns the buckets that have a storage quota.
    fn bucket_quotas(&self) -> Vec<BucketName>;

    /// Returns this node's [`JobOwners::rank`] among the members that are alive and connected to it.
    fn job_rank(&self, owners: JobOwners) -> Option<usize>;

    /// Sets the metric of the latest success for some kinds of background jobs.
    fn record_job_ages(&self, ages: BTreeMap<&'static str, Duration>);

    /// Records an action that was requested at `time`. Front ends use [`crate::audit::PendingActions`].
    fn audit(&self, time: WallTime, event: AuditEvent);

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
    /// The encoded request.
    pub body: Bytes,
    /// Whether the write ID may have been sent before.
    pub attempt: Attempt,
    /// The receipt key of an `Update`.
    pub receipt_key: ReceiptKey,
    /// The time that the request may take.
    pub timeout: Duration,
}

impl<'a> ShardRequest<'a> {
    /// Creates a first attempt.
    pub const fn new(client: &'a ClientIdentity, kind: Kind, body: Bytes, timeout: Duration) -> Self {
        Self { client, kind, body, attempt: Attempt::First, receipt_key: ReceiptKey::WriteId, timeout }
    }
}

/// A reply on its way from a shard to a front end.
#[derive(Debug)]
pub struct ShardReply {
    /// The reply.
    pub frame: Frame,
    /// The guard that counts a large reply toward the node's memory until the front end receives it.
    pub charge: Option<Box<dyn Debug + Send + Sync>>,
}

impl From<Frame> for ShardReply {
    fn from(frame: Frame) -> Self {
        Self { frame, charge: None }
    }
}

/// The reply to a request that is in a shard's inbox. Unlike a boxed future, it costs no allocation.
#[derive(Debug)]
pub struct PendingReply {
    kind: Kind,
    timeout: Duration,
    receiver: oneshot::Receiver<ShardReply>,
    wakeup: Option<WakeOnDrop>,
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
        Self { kind: request.kind, timeout: request.timeout, receiver, wakeup: shard.map(WakeOnDrop) }
    }

    /// Waits for the reply, which can be of kind [`Kind::Error`].
    ///
    /// # Errors
    /// Fails if the shard stops or is stuck.
    pub async fn receive(self) -> Result<Frame, Failure> {
        // Let the other ready tasks queue their requests first. Waking the shard for each one would cost a context
        // switch, a turn and a packet to a replica per request instead of per batch.
        if let Some(_wakeup) = self.wakeup {
            tokio::task::yield_now().await;
        }
        match tokio::time::timeout(self.timeout + TIMEOUT_SLACK, self.receiver).await {
            Ok(Ok(reply)) => Ok(reply.frame),
            Ok(Err(_)) if self.kind == Kind::Update => {
                Err(Failure::new(FailureCode::OutcomeUnknown, "this node shut down while the write was in progress"))
            }
            Ok(Err(_)) => Err(Failure::new(FailureCode::Stopping, "this node is shutting down; retry on another node")),
            Err(_) => {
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
