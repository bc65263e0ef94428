//! The retry loop, which sends one request to the owners of its key until it succeeds or times out.
//!
//! ```text
//!   pick a connected, untried owner, or any other node if no owner is reachable
//!     success .............................. return the reply
//!     non-retryable rejection .............. return the error
//!     stale view ........................... refresh the view and start over
//!     quorum not met, corrupt reply ........ try the next owner, and one other node if most owners are unreachable
//!     not supported by this node ........... the same, because another owner may run a newer release
//!     connection lost, overloaded, stopping  try the next node; after the last, back off and start over
//!     no packets at all .................... also try the next node; the first reply wins (`attempts`)
//!     no replies, while others answer ...... also try an owner that answers, because the node has paused
//!     a read waits for a slow node ......... also try an owner with a better rank, within the hedge budget
//!     an update waits for a slow node ...... also try an owner with a better rank
//! ```
//!
//! All attempts of a write carry the same write ID, so a retry after a lost reply is not applied twice. While other
//! nodes remain to be tried, an attempt gets half of the remaining time, so that a coordinator that is reachable but
//! never replies cannot use up the timeout. It gets more while large frames keep its links busy.
//!
//! Every attempt of a write but the first is marked as a repeat. From then on only a reply with the repeat flag is an
//! acknowledgment, because only a receipt keeps the other attempts from being applied later.
//!
//! A write to a linearizable item continues after every owner has missed its quorum, because a later attempt can still
//! learn the outcome. If it fails, `OpenAttempts` determines whether it may have been applied.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_model::item_store::Attempt;
use quorate_model::registers::{OpenAttempts, WriteError};
use quorate_protocol::formats::GatedFix;
use quorate_protocol::latency::PeerRank;
use quorate_protocol::types::limits::BULK_FRAME_BYTES;
use quorate_protocol::types::{Address, PartitionId, WallTime, WriteId, backoff};
use quorate_protocol::version::Dot;
use quorate_protocol::wire::{Body, FailureCode, Kind, UpdateReply, UpdateRequest, WireError};
use quorate_transport::CallError;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::admin::request_name;
use crate::attempts::{Attempts, FinishedAttempt, LIVENESS_CHECK_INTERVAL};
use crate::cluster_map::{Candidate, ClusterMap, NodeChoice, NodeScope, TriedNodes};
use crate::connection::{RequestKind, random_seed, reply_body};
use crate::error::ClientError;
use crate::node::CONNECT_GRACE;
use crate::shared::ClientInner;

/// Delay after the first failed retry round, before jitter.
const BACKOFF_MIN: Duration = Duration::from_millis(10);
/// Maximum delay between retry rounds.
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// Cap on a node's retry-after delay. A longer delay is assumed to be a mistake.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(10);
/// A write to a linearizable item is not retried in the last fifth of its timeout, which leaves time for a reply.
const UPDATE_RESERVE_DIVISOR: u32 = 5;
/// The time by which a correct node's clock can be ahead of the client's estimate of the cluster's time.
const CLUSTER_TIME_ERROR: Duration = Duration::from_millis(600);

/// A malformed or corrupt reply, after which the request is retried at another owner.
pub(crate) enum RetryableFailure {
    Malformed(WireError),
    Corrupt(Dot),
}

impl From<WireError> for RetryableFailure {
    fn from(error: WireError) -> Self {
        Self::Malformed(error)
    }
}

/// Drives one client request through retries on different nodes until it succeeds, fails permanently or times out.
pub(crate) struct RetryingRequest<'a> {
    shared: &'a Arc<ClientInner>,
    partition: PartitionId,
    request_kind: RequestKind,
    write_id: Option<WriteId>,
    timeout: Duration,
    deadline: Instant,
    /// The request, if it is a write that must not be proposed after `deadline`.
    timed_update: Option<&'a UpdateRequest>,
    /// The nodes to which the request has been sent in the current round of retries.
    tried: TriedNodes,
    in_flight: Attempts,
    /// The time at which the request is next considered for a hedge.
    hedge_at: Option<Instant>,
    attempts: u32,
    rounds: u32,
    open_attempts: OpenAttempts,
    /// A description of the most recent failed attempt.
    last_failure: Option<String>,
    /// An error from a node, returned in preference to the less informative `NoResponse`.
    best_error: Option<ClientError>,
    /// The number of owners of the partition that have replied with an error. If there is one, the request fails once
    /// all nodes in its [scope](Self::scope) have been tried.
    failed_owners: usize,
    /// The first owner that has missed its quorum. It gets a second attempt before a node that is less likely to help.
    ///
    /// At the start of an outage, a sloppy request waits for probes, and its share of the timeout can end first. The
    /// second attempt finds their results.
    repeatable_owner: Option<Candidate>,
    has_repeated_owner: bool,
    /// The shortest retry-after delay that an overloaded node returned in the current round of retries.
    retry_after: Option<Duration>,
}

impl<'a> RetryingRequest<'a> {
    pub(crate) fn new(
        shared: &'a Arc<ClientInner>,
        address: &Address,
        request_kind: impl Into<RequestKind>,
        write_id: Option<WriteId>,
        timeout: Duration,
    ) -> Self {
        Self {
            write_id,
            ..Self::for_partition(shared, shared.map().partition_of(address), request_kind.into(), timeout)
        }
    }

    /// Creates the retry state for a request that addresses a partition instead of an item.
    pub(crate) fn for_partition(
        shared: &'a Arc<ClientInner>,
        partition: PartitionId,
        request_kind: RequestKind,
        timeout: Duration,
    ) -> Self {
        Self {
            shared,
            partition,
            request_kind,
            write_id: None,
            timeout,
            deadline: Instant::now() + timeout,
            timed_update: None,
            tried: TriedNodes::default(),
            in_flight: Attempts::default(),
            hedge_at: None,
            attempts: 0,
            open_attempts: OpenAttempts::new(request_kind.attempt),
            rounds: 0,
            last_failure: None,
            best_error: None,
            failed_owners: 0,
            repeatable_owner: None,
            has_repeated_owner: false,
            retry_after: None,
        }
    }

    /// Sends and retries a write to a linearizable item, and determines whether a failed one may have been applied.
    pub(crate) async fn run_update(
        mut self,
        request: &'a UpdateRequest,
    ) -> Result<UpdateReply, WriteError<ClientError>> {
        self.timed_update = request.deadline.map(|_| request);
        let decode = |body| Ok(UpdateReply::decode_for(request, body)?);
        let reply = self.run(request, Kind::UpdateReply, decode).await;
        reply.map_err(|error| self.open_attempts.classify(request.write_id, error.code(), error))
    }

    /// Sends and retries the request until it succeeds, fails permanently or times out.
    pub(crate) async fn run<T>(
        &mut self,
        body: &impl Body,
        reply_kind: Kind,
        decode: impl Fn(Bytes) -> Result<T, RetryableFailure>,
    ) -> Result<T, ClientError> {
        loop {
            let now = Instant::now();
            if now >= self.deadline || self.is_too_late_to_retry(now) {
                return Err(self.take_error());
            }
            if !self.in_flight.any_responsive() {
                let map = self.shared.map();
                let partition = self.partition;
                match map.pick(partition, &self.tried, self.scope(&map)) {
                    NodeChoice::Ready(candidate) => {
                        let is_doubtful = candidate.slot.is_none() || candidate.connection.is_suspect();
                        let repeated = self.repeatable_owner.take_if(|_| is_doubtful);
                        // That owner counts again if it fails again.
                        self.failed_owners -= usize::from(repeated.is_some());
                        self.has_repeated_owner |= repeated.is_some();
                        let candidate = repeated.unwrap_or(candidate);
                        self.start_attempt(&map, candidate, body).await?;
                        continue;
                    }
                    // No node has replied, so the members may have moved, or only another seed may be reachable.
                    NodeChoice::Exhausted if self.best_error.is_none() || self.tried.is_empty() => {
                        self.shared.spawn_refresh();
                    }
                    NodeChoice::Exhausted | NodeChoice::Connecting => {}
                }
                if self.in_flight.is_empty() {
                    self.wait_for_candidate(&map, partition).await?;
                    continue;
                }
            } else if self.hedge_at.take_if(|at| *at <= now).is_some() {
                let map = self.shared.map();
                if let Some(candidate) = self.pick_hedge(&map, now) {
                    self.start_attempt(&map, candidate, body).await?;
                }
            }
            let Some(FinishedAttempt { candidate, result }) = self.next_finished().await else { continue };
            let frame = match result {
                Ok(frame) => frame,
                Err(error) => {
                    self.handle_call_error(&candidate, error).await?;
                    continue;
                }
            };
            if self.shared.map().is_stale(&frame.header) {
                self.shared.spawn_refresh();
            }
            if frame.header.forwarded()
                && let Some(slot) = candidate.slot
            {
                self.shared.map().record_forwarded(self.partition, slot);
            }
            let needs_receipt = self.request_kind.attempt == Attempt::Repeat;
            if needs_receipt && frame.kind().is_some_and(Kind::is_write_reply) && !frame.header.is_repeat() {
                // The node is responsive again, and may be the only one that can take the repeat.
                self.tried.remove(&candidate);
                self.last_failure = Some(format!("{}: replied after the write was retried", candidate.node.name));
                continue;
            }
            match reply_body(frame, reply_kind).map_err(RetryableFailure::from).and_then(&decode) {
                Ok(reply) => return Ok(reply),
                Err(failure) => self.record_bad_reply(&candidate, failure),
            }
        }
    }

    /// Schedules an attempt's first check for a hedge, and makes sure that the owners can be ranked.
    fn prepare_hedge(&mut self, map: &ClusterMap, now: Instant) {
        let mut tracker = self.shared.dialer.latency.lock();
        if self.attempts == 1 {
            tracker.add_hedge_token();
        }
        self.hedge_at = Some(now + tracker.hedge_check_delay(Duration::ZERO));
        if tracker.lacks_comparison() && map.replicas() > 1 {
            drop(tracker);
            map.ping_owners(self.partition);
        }
    }

    /// Returns whether a write to a linearizable item should end with the failures that it has. The reply to another
    /// attempt could miss the deadline, which would turn "not applied" into an unknown outcome.
    fn is_too_late_to_retry(&self, now: Instant) -> bool {
        let has_failed = self.request_kind.kind == Kind::Update && self.attempts > 0 && self.in_flight.is_empty();
        has_failed && now + self.timeout / UPDATE_RESERVE_DIVISOR >= self.deadline
    }

    /// Returns the owner to which a waiting request should also be sent, or else schedules the next check.
    fn pick_hedge(&mut self, map: &ClusterMap, now: Instant) -> Option<Candidate> {
        let (current, pending) = self.in_flight.newest()?;
        let kind = self.request_kind.kind;
        let waited = pending.waited();
        if current.may_be_paused()
            && let NodeChoice::Ready(other) = map.pick(self.partition, &self.tried, NodeScope::Owners)
        {
            // Once other requests have moved, their coordinator outbids the slow one in every round. An update that
            // stayed would only time out, so it moves regardless of the budget.
            let is_outbid = |rank| rank >= PeerRank::Slow && other.connection.rank() < rank;
            if kind == Kind::Update && waited >= LIVENESS_CHECK_INTERVAL && is_outbid(current.rank())
                || current.try_hedge_to(&other.connection, pending, kind, self.partition)
            {
                return Some(other);
            }
            other.connection.ping_if_due();
        }
        current.ping_if_due();
        self.hedge_at = Some(now + self.shared.dialer.latency.lock().hedge_check_delay(waited));
        None
    }

    /// Sends one attempt of the request to `candidate`.
    async fn start_attempt(
        &mut self,
        map: &ClusterMap,
        candidate: Candidate,
        body: &impl Body,
    ) -> Result<(), ClientError> {
        let is_write = self.request_kind.kind.is_write();
        if is_write {
            self.request_kind.attempt = self.open_attempts.start();
        }
        self.attempts += 1;
        let now = Instant::now();
        self.prepare_hedge(map, now);
        let remaining = self.deadline.saturating_duration_since(now);
        let until = if map.untried(&self.tried, self.scope(map)) <= 1 { self.deadline } else { now + remaining / 2 };
        self.tried.add(&candidate);
        // A repeat of a large request would queue for the same links. A small one may be stuck at the node while the
        // replies to others keep the link busy, so it leaves some time for another node.
        let is_large = body.body_bytes() > BULK_FRAME_BYTES;
        let granted = if is_large { self.deadline } else { until };
        let limit = granted.max(self.deadline - remaining / 4);
        let connection = &candidate.connection;
        let call = match self.timed_update {
            Some(update) => {
                let update =
                    UpdateRequest { receiver_deadline: self.receiver_deadline(map, &candidate), ..update.clone() };
                connection.start_call(self.request_kind, map.layout_id(), &update, granted)
            }
            None => connection.start_call(self.request_kind, map.layout_id(), body, granted),
        };
        match call {
            Ok(pending) => {
                self.in_flight.push(candidate, pending, until, limit);
                Ok(())
            }
            Err(error) => {
                self.record_failure(FailureCode::NotApplied);
                self.handle_call_error(&candidate, error).await
            }
        }
    }

    /// Converts the deadline to the wall clock of `candidate`. Until that is sampled, uses the cluster's time.
    fn receiver_deadline(&self, map: &ClusterMap, candidate: &Candidate) -> Option<WallTime> {
        candidate.connection.clock.convert(self.deadline).or_else(|| {
            let remaining = self.deadline.saturating_duration_since(Instant::now()) + CLUSTER_TIME_ERROR;
            let millis = self.shared.clock.now().as_millis().checked_add(remaining.as_millis().try_into().ok()?)?;
            map.formats.enables(GatedFix::ForwardedDeadline).then_some(WallTime::from_millis(millis))
        })
    }

    /// Waits for one of the request's attempts in flight to finish. If all attempts went to unresponsive nodes, returns
    /// `None` early so that the caller can check for a newly connected node. It also does so at `hedge_at`.
    async fn next_finished(&mut self) -> Option<FinishedAttempt> {
        if self.in_flight.any_responsive() {
            return self.in_flight.next(self.hedge_at).await;
        }
        tokio::select! {
            biased;
            finished = self.in_flight.next(None) => finished,
            () = self.shared.changed.notified() => None,
            () = sleep_until(Instant::now() + CONNECT_GRACE) => None,
        }
    }

    /// Returns which nodes the request may be retried on.
    ///
    /// After an owner's error, another node would only forward the request to the same owners. It is still worth one
    /// attempt while a majority of the owners has not replied, because it may reach those that this client cannot.
    fn scope(&self, map: &ClusterMap) -> NodeScope {
        let is_majority_left = 2 * self.failed_owners < map.replicas();
        match self.failed_owners == 0 || is_majority_left && !self.tried.has_non_owner() {
            true => NodeScope::AnyNode,
            false => NodeScope::Owners,
        }
    }

    /// Records the failure of an attempt. Only for an `Update` does the code tell whether it may have been applied.
    fn record_failure(&mut self, code: FailureCode) {
        if self.request_kind.kind == Kind::Update {
            self.open_attempts.record_failure(code);
        }
    }

    fn record_bad_reply(&mut self, candidate: &Candidate, failure: RetryableFailure) {
        let node = candidate.node.name.clone();
        self.failed_owners += usize::from(candidate.slot.is_some());
        self.best_error = Some(match failure {
            RetryableFailure::Malformed(source) => ClientError::Malformed { node, source },
            RetryableFailure::Corrupt(dot) => ClientError::Corrupt { node, dot },
        });
    }

    /// Handles a failed attempt. Returns an error if the request must not be retried.
    async fn handle_call_error(&mut self, candidate: &Candidate, error: CallError) -> Result<(), ClientError> {
        let node = || candidate.node.name.clone();
        self.last_failure = Some(format!("{}: {error}", candidate.node.name));
        if let CallError::Rejected(failure) = &error {
            self.record_failure(failure.code);
        }
        match error {
            CallError::Rejected(failure)
                if !failure.code.is_retryable() && failure.code != FailureCode::Unsupported =>
            {
                return Err(ClientError::Rejected { node: node(), failure });
            }
            CallError::Rejected(failure) => {
                let code = failure.code;
                if failure.retry_after_ms > 0 {
                    let after = Duration::from_millis(u64::from(failure.retry_after_ms));
                    self.retry_after = Some(self.retry_after.map_or(after, |other| other.min(after)));
                }
                self.best_error = Some(ClientError::Rejected { node: node(), failure });
                let is_definitive =
                    matches!(code, FailureCode::QuorumNotMet | FailureCode::TimedOut | FailureCode::DiskFull);
                // Scans keep retrying until the timeout, because one failed page could abort an export that has run for
                // hours. So do writes to linearizable items, because a later attempt can still learn their outcome.
                let persists = self.request_kind.kind == Kind::Scan
                    || self.request_kind.kind == Kind::Update && code != FailureCode::DiskFull;
                let is_final = is_definitive && !persists || code == FailureCode::Unsupported;
                let is_owner_failed = is_final && candidate.slot.is_some();
                self.failed_owners += usize::from(is_owner_failed);
                if is_owner_failed && code == FailureCode::QuorumNotMet && !self.has_repeated_owner {
                    self.repeatable_owner.get_or_insert_with(|| candidate.clone());
                }
                if code == FailureCode::Stale && self.refresh_layout().await {
                    // The new layout may have different owners, or the same owners in different slots.
                    self.tried = TriedNodes::default();
                    self.repeatable_owner = None;
                }
            }
            CallError::Malformed(source) => self.record_bad_reply(candidate, RetryableFailure::Malformed(source)),
            CallError::TimedOut(_)
            | CallError::ConnectionLost(_)
            | CallError::NotConnected(_)
            | CallError::QueueFull(_)
            | CallError::TooManyInFlight => {}
        }
        Ok(())
    }

    /// Fetches the cluster's routing information again and returns whether the partition layout changed.
    async fn refresh_layout(&mut self) -> bool {
        let before = self.shared.map().layout_id();
        match timeout_at(self.deadline, self.shared.refresh()).await {
            Ok(Ok(())) => self.shared.map().layout_id() != before,
            Ok(Err(error)) => {
                self.last_failure = Some(error.to_string());
                false
            }
            Err(_) => false,
        }
    }

    /// Waits for a connection to come up, or for the next retry round, when no node can be tried right now.
    async fn wait_for_candidate(&mut self, map: &ClusterMap, partition: PartitionId) -> Result<(), ClientError> {
        let mut changed = pin!(self.shared.changed.notified());
        changed.as_mut().enable();
        let now = Instant::now();
        // Check again, since a connection may have come up before the notification was registered.
        let until = match map.pick(partition, &self.tried, self.scope(map)) {
            NodeChoice::Ready(_) => return Ok(()),
            NodeChoice::Connecting => now + CONNECT_GRACE,
            NodeChoice::Exhausted if self.tried.is_empty() => {
                // A request is waiting, so reconnect without waiting for the backoff.
                map.nodes().iter().for_each(|node| node.retry_now());
                now + BACKOFF_MAX
            }
            // The owner that has failed may be cut off, while a new client is still connecting to the healthy ones.
            NodeChoice::Exhausted
                if self.failed_owners > 0 && map.awaits_node(partition, &self.tried, self.scope(map)) =>
            {
                now + CONNECT_GRACE
            }
            NodeChoice::Exhausted => {
                if self.failed_owners > 0 {
                    return Err(self.take_error());
                }
                self.tried = TriedNodes::default();
                self.rounds += 1;
                let wait = retry_delay(self.rounds, self.retry_after.take().unwrap_or_default());
                sleep_until((now + wait).min(self.deadline)).await;
                return self.check_deadline(map, partition);
            }
        };
        // The caller checks the connections again whether or not this timed out.
        timeout_at(until.min(self.deadline), changed).await.unwrap_or_default();
        self.check_deadline(map, partition)
    }

    fn check_deadline(&mut self, map: &ClusterMap, partition: PartitionId) -> Result<(), ClientError> {
        if Instant::now() < self.deadline {
            return Ok(());
        }
        if self.last_failure.is_none() {
            let reasons: Vec<String> = map.owners(partition).map(|(_, node)| node.down_reason(partition)).collect();
            self.last_failure = Some(reasons.join("; "));
        }
        Err(self.take_error())
    }

    fn take_error(&mut self) -> ClientError {
        self.best_error.take().unwrap_or_else(|| ClientError::NoResponse {
            what: request_name(self.request_kind.kind),
            timeout: self.timeout,
            attempts: self.attempts,
            last: self.last_failure.take().unwrap_or_else(|| "no node was contacted".to_owned()),
            write_id: self.write_id,
        })
    }
}

/// Returns the delay before the next retry round.
///
/// The backoff starts at 10 ms and doubles up to 500 ms. A random 50% to 100% of it is used, so that the clients of an
/// overloaded node do not retry in lockstep. If a node requested a longer `retry_after`, the delay is 100% to 150% of
/// that.
pub(crate) fn retry_delay(rounds: u32, retry_after: Duration) -> Duration {
    let full_delay = backoff(BACKOFF_MIN, rounds.saturating_sub(1), BACKOFF_MAX);
    let retry_after = retry_after.min(RETRY_AFTER_MAX);
    let min_delay = (full_delay / 2).max(retry_after);
    let span =
        u64::try_from((full_delay / 2).max(retry_after / 2).as_nanos()).expect("the jitter range is at most 5 s");
    min_delay + Duration::from_nanos(Xoshiro256PlusPlus::seed_from_u64(random_seed()).next_u64() % (span + 1))
}
