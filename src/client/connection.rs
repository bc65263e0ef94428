//! A connection to one port of a node, with its pending calls.
//!
//! The underlying link reconnects automatically, so a connection lives as long as its node is in the cluster map. While
//! it is down, calls fail immediately without being sent. A call in flight when it goes down has an unknown outcome,
//! which is why every write carries an ID.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_model::item_store::Attempt;
use quorate_pki::{CredentialsWatch, ExpectedNode};
use quorate_protocol::latency::{Congestion, Distance, LinkEvent, PING_CORRELATION, PeerRank, WaitingRequest};
use quorate_protocol::register::ReceiptKey;
use quorate_protocol::ring::LayoutId;
use quorate_protocol::types::limits::BUDGET_MS_MAX;
use quorate_protocol::types::{HostPort, NodeId, PartitionId};
use quorate_protocol::wire::{Body, ChangesRequest, Frame, Header, Hello, Kind, WireError};
use quorate_transport::{
    CallError, ConnectOptions, ConnectionPurpose, Link, LinkOptions, LinkOwner, Peer, PendingCall, PendingCalls,
    SessionOptions, StreamClass,
};
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

use crate::departures::{Departure, Departures};
use crate::dialer::Dialer;
use crate::error::ClientError;
use crate::latency::{NodePort, SharedLatency};
use crate::liveness::Liveness;
use crate::node_clock::NodeClock;

/// Time for which a node is tried last after a call to it timed out.
const SUSPECT_DURATION: Duration = Duration::from_secs(2);

/// Number of round-trip times to wait for a packet before a node counts as unresponsive. Allows for one round trip plus
/// QUIC's acknowledgment delay of up to 25 ms.
const LIVENESS_RTT_FACTOR: u32 = 3;

/// The most time that the client subtracts from a request's timeout before sending that timeout to a node. The margin
/// lets the node's reply arrive before the client gives up.
const GRACE: Duration = Duration::from_millis(50);

/// Maximum number of long polls on one connection. It leaves three quarters of the calls to other requests.
pub(crate) const LONG_POLLS_MAX: usize = 4_096;

/// A callback that receives the node's handshake message whenever a connection is established.
pub(crate) type OnUp = Box<dyn Fn(&Hello) + Send + Sync>;

/// The target node and the callbacks of a client's reconnecting connection.
pub(crate) struct ConnectionOptions {
    pub(crate) node: NodeId,
    pub(crate) address: HostPort,
    pub(crate) purpose: ConnectionPurpose,
    /// Notified whenever the connection is established.
    pub(crate) changed: Arc<Notify>,
    pub(crate) on_up: OnUp,
}

/// The result of checking whether a node has sent any packet since a request was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LivenessStatus {
    /// The node appears to be down: the connection is closed, or no packet has arrived on it during the liveness check.
    Unresponsive,
    /// The node is running, because packets have arrived from it. Holds the number of packets received on the
    /// connection.
    Alive(u32),
}

/// The type of a client request and the flags to set in its message header, such as whether it is a retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RequestKind {
    pub(crate) kind: Kind,
    pub(crate) attempt: Attempt,
    pub(crate) receipt_key: ReceiptKey,
    /// Whether a scan lists all tombstones.
    pub(crate) needs_tombstones: bool,
    /// Whether a put keeps the expiry that its client has read.
    pub(crate) keeps_expiry: bool,
}

impl From<Kind> for RequestKind {
    fn from(kind: Kind) -> Self {
        Self {
            kind,
            attempt: Attempt::First,
            receipt_key: ReceiptKey::WriteId,
            needs_tombstones: false,
            keeps_expiry: false,
        }
    }
}

/// An automatically reconnecting connection to one port of a node, with its pending calls.
pub(crate) struct NodeConnection {
    link: Link,
    calls: Arc<PendingCalls>,
    departures: Arc<Departures>,
    long_polls: Semaphore,
    opened_at: Instant,
    /// The client tries a node last for a while after a request to it times out. This is the end of that period, in
    /// milliseconds after `opened_at`, or 0 if there is none.
    suspect_until: AtomicU64,
    liveness: Liveness,
    pub(crate) clock: Arc<NodeClock>,
    port: NodePort,
    latency: Arc<SharedLatency>,
    background_reads: bool,
}

/// A request that awaits its reply, with the state needed to detect an unresponsive node.
pub(crate) struct PendingRequest {
    pub(crate) call: PendingCall,
    /// The time at which the call times out.
    pub(crate) deadline: Instant,
    /// The time that remained until `deadline` when the request was sent.
    pub(crate) budget: Duration,
    /// The number of packets received on the connection when the request was sent.
    pub(crate) packets_received: u32,
    /// The size of the request's frame.
    bytes: usize,
    /// The time at which the request has left the send queue, or `None` for a small request.
    departure: Option<Departure>,
}

impl PendingRequest {
    /// Returns the time since the request was sent.
    pub(crate) fn waited(&self) -> Duration {
        (self.deadline - self.budget).elapsed()
    }
}

impl Drop for NodeConnection {
    fn drop(&mut self) {
        self.link.stop();
    }
}

impl NodeConnection {
    /// Creates a connection and spawns the task that connects and reconnects it.
    pub(crate) fn open(dialer: &Arc<Dialer>, options: ConnectionOptions) -> Result<Self, ClientError> {
        let calls = Arc::new(PendingCalls::default());
        let departures = Arc::new(Departures::default());
        let clock = Arc::new(NodeClock::new(options.node));
        let port = (options.node, options.address.port());
        let endpoint = dialer.endpoint(&options.address)?;
        let link_options = LinkOptions {
            address: options.address,
            node: options.node,
            session: SessionOptions::new(options.purpose),
            seed: random_seed(),
            gate: None,
            stats: dialer.stats.clone(),
        };
        let handler = LinkHandler {
            dialer: dialer.clone(),
            endpoint,
            purpose: options.purpose,
            calls: calls.clone(),
            departures: departures.clone(),
            clock: clock.clone(),
            changed: options.changed,
            on_up: options.on_up,
            port,
        };
        let (link, driver) = Link::new(link_options, handler);
        dialer.runtime().spawn(driver);
        Ok(Self {
            link,
            calls,
            departures,
            long_polls: Semaphore::new(LONG_POLLS_MAX),
            opened_at: Instant::now(),
            suspect_until: AtomicU64::new(0),
            liveness: Liveness::default(),
            clock,
            port,
            latency: dialer.latency.clone(),
            background_reads: dialer.background_reads,
        })
    }

    pub(crate) fn is_up(&self) -> bool {
        self.link.is_up()
    }

    /// Returns whether the connection is down for another reason than that its first attempt is still running.
    pub(crate) fn has_failed(&self) -> bool {
        let status = self.link.status();
        !status.up && status.last_error.is_some()
    }

    /// Returns whether the connection was created less than `window` ago.
    pub(crate) fn opened_within(&self, window: Duration) -> bool {
        self.opened_at.elapsed() < window
    }

    /// Returns whether a call to the node recently timed out or the node is still unresponsive.
    pub(crate) fn is_suspect(&self) -> bool {
        let until = self.suspect_until.load(Ordering::Relaxed);
        (until > 0 && self.elapsed_ms() < until) || self.liveness.is_unresponsive(|| self.packets())
    }

    /// Checks whether any packet has arrived from the node since `since`. Returns `None` if it is too early to decide.
    ///
    /// A running node acknowledges packets promptly, however long the request takes.
    pub(crate) fn check_liveness(&self, packets_received: u32, since: Instant) -> Option<LivenessStatus> {
        let Some(stats) = self.stats() else { return Some(LivenessStatus::Unresponsive) };
        if since.elapsed() < stats.path.rtt * LIVENESS_RTT_FACTOR {
            return None;
        }
        let packets = packet_count(&stats);
        if packets == packets_received {
            self.liveness.mark_unresponsive(packets);
        }
        match self.liveness.is_unresponsive(|| Some(packets)) {
            true => Some(LivenessStatus::Unresponsive),
            false => Some(LivenessStatus::Alive(packets)),
        }
    }

    /// Returns the key by which coordinators are chosen, after passing the link's measurements to the tracker.
    pub(crate) fn preference(&self) -> (PeerRank, Distance) {
        let link = self.link.link_stats().unwrap_or_default();
        self.latency.with(|tracker, now| {
            tracker.set_link(self.port, link);
            tracker.preference(self.port, now)
        })
    }

    pub(crate) fn rank(&self) -> PeerRank {
        self.latency.with(|tracker, now| tracker.rank(self.port, now))
    }

    /// Returns whether the node may have stopped.
    pub(crate) fn may_be_paused(&self) -> bool {
        self.latency.with(|tracker, now| tracker.may_be_paused(self.port, now))
    }

    /// Takes one hedge from the client's budget if a request that waits here should also be sent to `other`.
    pub(crate) fn try_hedge_to(
        &self,
        other: &Self,
        pending: &PendingRequest,
        kind: Kind,
        partition: PartitionId,
    ) -> bool {
        let request =
            WaitingRequest { peer: self.port, waited: pending.waited(), kind, bytes: pending.bytes, partition };
        self.latency.with(|tracker, now| tracker.try_hedge_to(other.port, request, now))
    }

    /// Returns whether a busy link explains why `pending` has no reply yet: I36 (congestion is not failure).
    pub(crate) fn waits_for_link(&self, pending: &PendingRequest) -> bool {
        self.latency.with(|tracker, now| {
            let is_congested = |congestion| tracker.is_congested(self.port, congestion, now);
            pending.departure.as_ref().map_or(is_congested(Congestion::Inbound), |departure| {
                departure.is_in_transit(Instant::now()) && is_congested(Congestion::Outbound)
                    || is_congested(Congestion::Onward)
            })
        })
    }

    /// Measures the node's latency, unless it was pinged recently.
    pub(crate) fn ping_if_due(&self) {
        if self.latency.with(|tracker, now| tracker.try_ping(self.port, now)) {
            self.send_ping();
        }
    }

    /// Sends a ping, which elicits a QUIC acknowledgment and a reply with the node's clock.
    pub(crate) fn send_ping(&self) {
        let header = Header::new(Kind::Ping, PING_CORRELATION, 0, LayoutId::default());
        if let Err(error) = self.link.send(StreamClass::Normal, Frame::new(header, self.clock.start_ping()).to_bytes())
        {
            tracing::trace!(%error, "skipped a ping because the connection is down or its queue is full");
        }
    }

    /// Makes the client try this node last for `SUSPECT_DURATION`, because a request to it timed out.
    pub(crate) fn mark_suspect(&self) {
        let until = self.elapsed_ms() + u64::try_from(SUSPECT_DURATION.as_millis()).unwrap_or(u64::MAX);
        self.suspect_until.store(until, Ordering::Relaxed);
    }

    fn stats(&self) -> Option<quinn::ConnectionStats> {
        self.link.peer().map(|peer| peer.connection().stats())
    }

    fn packets(&self) -> Option<u32> {
        self.stats().as_ref().map(packet_count)
    }

    /// Reconnects immediately instead of waiting for the backoff delay.
    pub(crate) fn retry_now(&self) {
        self.link.retry_now();
    }

    /// Returns the reason that the connection is down.
    pub(crate) fn down_reason(&self) -> String {
        self.link.status().last_error.unwrap_or_else(|| "still connecting".to_owned())
    }

    /// Sends a request whose reply is due by `deadline`, without waiting for the reply.
    pub(crate) fn start_call(
        &self,
        request_kind: RequestKind,
        layout: LayoutId,
        body: &impl Body,
        deadline: Instant,
    ) -> Result<PendingRequest, CallError> {
        let call = self.calls.register()?;
        let packets_received = self.liveness.packets(self.elapsed_ms(), || self.packets());
        let budget = deadline.saturating_duration_since(Instant::now());
        // Give the node slightly less time, so that its more informative error arrives before the client times out.
        let granted = budget.saturating_sub((budget / 10).min(GRACE));
        let header = Header::new(request_kind.kind, call.correlation(), budget_ms(granted), layout);
        let header = if request_kind.needs_tombstones { header } else { header.without_tombstones() };
        let header = if request_kind.keeps_expiry { header.with_kept_expiry() } else { header };
        let is_background = self.background_reads && matches!(request_kind.kind, Kind::Get | Kind::Range | Kind::Scan);
        let header = if is_background { header.as_background() } else { header };
        let frame = Frame::encode(request_kind.attempt.mark(header).with_receipt_key(request_kind.receipt_key), body);
        let class = StreamClass::for_size(frame.len());
        // Record the request first, because another thread may receive the reply at once.
        let needs_ping = self.latency.with(|tracker, now| {
            if request_kind.kind == Kind::Get {
                tracker.record_read(self.port, call.correlation(), now);
                return false;
            }
            tracker.record_transfer(self.port, frame.len(), now);
            tracker.try_ping(self.port, now)
        });
        if needs_ping || self.clock.needs_ping() {
            self.send_ping();
        }
        let bytes = frame.len();
        let departure = (class == StreamClass::Bulk).then(|| self.departures.register(call.correlation()));
        self.send(class, frame)?;
        Ok(PendingRequest { call, deadline, budget, packets_received, bytes, departure })
    }

    /// Sends a request and waits for the reply for `timeout`. The wait is renewed until `deadline` for as long as the
    /// connection receives packets, which may be those of the reply: I36 (congestion is not failure).
    pub(crate) async fn call(
        &self,
        kind: Kind,
        layout: LayoutId,
        body: &impl Body,
        timeout: Duration,
        deadline: Instant,
    ) -> Result<Frame, CallError> {
        let started = Instant::now();
        let PendingRequest { mut call, budget, .. } = self.start_call(kind.into(), layout, body, deadline)?;
        loop {
            let packets = self.packets();
            if let Ok(reply) = tokio::time::timeout_at(deadline.min(Instant::now() + timeout), &mut call).await {
                return reply;
            }
            if deadline <= Instant::now() || self.packets() == packets {
                self.mark_suspect();
                return Err(CallError::TimedOut(started.elapsed().min(budget)));
            }
        }
    }

    /// Sends a long poll and waits for its reply. The wait says nothing about the node, so it affects neither the
    /// node's rank nor its liveness.
    pub(crate) async fn long_poll(
        &self,
        layout: LayoutId,
        request: &ChangesRequest,
        timeout: Duration,
    ) -> Result<Frame, CallError> {
        let poll = async {
            let _permit = self.long_polls.acquire().await.expect("the semaphore is never closed");
            let call = self.calls.register()?;
            let header =
                Header::new(Kind::Changes, call.correlation(), budget_ms(timeout.saturating_sub(GRACE)), layout);
            self.send(StreamClass::Normal, Frame::encode(header, request))?;
            call.await
        };
        tokio::time::timeout(timeout, poll).await.unwrap_or(Err(CallError::TimedOut(timeout)))
    }

    fn send(&self, class: StreamClass, frame: Bytes) -> Result<(), CallError> {
        self.link.send(class, frame).map_err(|error| CallError::from_send_error(error, || self.down_reason()))
    }

    fn elapsed_ms(&self) -> u64 {
        u64::try_from(self.opened_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

/// Returns the number of packets received on a connection. The count may wrap, since callers only check for a change.
fn packet_count(stats: &quinn::ConnectionStats) -> u32 {
    u32::try_from(stats.udp_rx.datagrams & u64::from(u32::MAX)).expect("the value is masked to 32 bits")
}

/// The event handler of a client's connection to one node, which completes or fails the pending calls.
struct LinkHandler {
    dialer: Arc<Dialer>,
    endpoint: quinn::Endpoint,
    purpose: ConnectionPurpose,
    calls: Arc<PendingCalls>,
    departures: Arc<Departures>,
    clock: Arc<NodeClock>,
    changed: Arc<Notify>,
    on_up: OnUp,
    port: NodePort,
}

impl LinkOwner for LinkHandler {
    fn connect_options(&self) -> ConnectOptions {
        let (node, _) = self.port;
        let config = self.dialer.config(ExpectedNode::Node(node), self.purpose);
        let config = config.expect("credentials are validated for TLS when they are loaded");
        ConnectOptions { endpoint: self.endpoint.clone(), config, hello: self.dialer.hello() }
    }

    fn reloads(&self) -> Option<CredentialsWatch> {
        Some(self.dialer.credentials.subscribe())
    }

    fn on_up(&self, peer: &Peer) {
        self.clock.reset();
        (self.on_up)(peer.hello());
        self.changed.notify_waiters();
    }

    fn on_frame(&self, frame: Frame) {
        self.dialer.latency.with(|tracker, now| {
            tracker.record_reply(self.port, frame.header.correlation, frame.body.len(), now);
            tracker.record_backlog(self.port, &frame.header, now);
        });
        self.clock.record_reply(&frame);
        self.calls.complete(frame);
    }

    fn on_link_event(&self, event: LinkEvent) {
        if let LinkEvent::Sent(correlation) = event {
            self.departures.record_sent(correlation, Instant::now());
        }
        self.dialer.latency.with(|tracker, now| tracker.record_link_event(self.port, event, now));
    }

    fn on_down(&self, reason: &str) {
        self.dialer.latency.lock().forget(self.port);
        self.calls.fail_all(reason);
    }
}

impl Drop for LinkHandler {
    /// Fails all pending requests, so that callers do not hang if the runtime drops the task that drives the
    /// connection.
    fn drop(&mut self) {
        self.dialer.latency.lock().forget(self.port);
        self.calls.fail_all("the client's runtime has stopped");
    }
}

/// Returns the body of a reply, provided that it has the `expected` kind.
pub(crate) fn reply_body(frame: Frame, expected: Kind) -> Result<Bytes, WireError> {
    if frame.kind() != Some(expected) {
        return Err(WireError::Field { what: "reply kind", found: frame.header.kind.into() });
    }
    Ok(frame.body)
}

/// Converts a time budget to milliseconds for a frame header, clamped to `1..=BUDGET_MS_MAX`.
pub(crate) fn budget_ms(budget: Duration) -> u32 {
    u32::try_from(budget.as_millis()).unwrap_or(u32::MAX).clamp(1, BUDGET_MS_MAX)
}

/// Returns a random seed for backoff jitter, or 0 if the OS has no entropy, which only makes reconnects coincide.
pub(crate) fn random_seed() -> u64 {
    getrandom::u64().unwrap_or(0)
}
