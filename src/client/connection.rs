//! A line: a link to one port of a node, and the calls over it.
//!
//! The link comes back by itself, so a line lives as long as its node is in the map. A call on a line that is down
//! fails at once and has not been sent; a call that was in flight when the line went down is lost, and nobody knows
//! whether the node has carried it out: that is why every write has an id.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_model::item_store::Attempt;
use quorate_pki::ExpectedNode;
use quorate_protocol::ring::LayoutId;
use quorate_protocol::types::NodeId;
use quorate_protocol::types::limits::{BUDGET_MS_MAX, BULK_FRAME_BYTES};
use quorate_protocol::wire::{Body, Frame, Header, Hello, Kind};
use quorate_transport::{
    CallError, ConnectOptions, ConnectionPurpose, Link, LinkOptions, LinkOwner, PendingCall, PendingCalls,
    SessionOptions, StreamClass,
};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::dialer::Dialer;
use crate::error::ClientError;
use crate::liveness::Liveness;

/// How long a node is not the first choice after it left a call unanswered although it was heard.
const SUSPECT_DURATION: Duration = Duration::from_secs(2);

/// A packet is missing after so many round trips: one, and the 25 ms by which acknowledgements may be late.
const LIVENESS_RTT_FACTOR: u32 = 3;

/// How much longer this end waits than it tells the node.
const GRACE: Duration = Duration::from_millis(50);

/// What is called when a line comes up.
pub(crate) type OnUp = Box<dyn Fn(&Hello) + Send + Sync>;

/// Where a line goes, and who is told when it is up.
pub(crate) struct ConnectionOptions {
    pub(crate) node: NodeId,
    pub(crate) address: SocketAddr,
    pub(crate) purpose: ConnectionPurpose,
    /// Told of every line that comes up.
    pub(crate) changed: Arc<Notify>,
    pub(crate) on_up: OnUp,
}

/// What came back on a line since a request left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LivenessStatus {
    /// Not one packet.
    Unresponsive,
    /// So many packets had come by then.
    Alive(u32),
}

/// The correlation of no call.
const PROBE_CORRELATION: u64 = u64::MAX;

/// What a request is, as far as its header says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RequestKind {
    pub(crate) kind: Kind,
    /// A data model writes, in tables of its own.
    pub(crate) by_model: bool,
    pub(crate) attempt: Attempt,
}

impl From<Kind> for RequestKind {
    fn from(kind: Kind) -> Self {
        Self { kind, by_model: false, attempt: Attempt::First }
    }
}

/// A link to one port of a node, and the calls over it.
pub(crate) struct NodeConnection {
    link: Link,
    calls: Arc<PendingCalls>,
    opened_at: Instant,
    /// Milliseconds after `opened_at` until which the node is suspect; 0 for never.
    suspect_until: AtomicU64,
    liveness: Liveness,
}

/// A call on its way, and what is needed to tell whether the node is there at all.
pub(crate) struct PendingRequest {
    pub(crate) call: PendingCall,
    /// When it is given up.
    pub(crate) deadline: Instant,
    /// How long that was when it was sent.
    pub(crate) budget: Duration,
    /// Packets that had come when it was sent.
    pub(crate) packets_received: u32,
}

impl Drop for NodeConnection {
    fn drop(&mut self) {
        self.link.stop();
    }
}

impl NodeConnection {
    /// A line that connects by itself from now on.
    pub(crate) fn open(dialer: &Dialer, options: ConnectionOptions) -> Result<Self, ClientError> {
        let calls = Arc::new(PendingCalls::default());
        let connect_options = ConnectOptions {
            endpoint: dialer.endpoint(options.address)?,
            config: dialer.config(ExpectedNode::Node(options.node), options.purpose)?,
            hello: dialer.hello(),
        };
        let link_options = LinkOptions {
            address: options.address,
            node: options.node,
            session: SessionOptions::new(options.purpose),
            seed: random_seed(),
            gate: None,
            stats: dialer.stats.clone(),
        };
        let handler =
            LinkHandler { connect_options, calls: calls.clone(), changed: options.changed, on_up: options.on_up };
        let (link, driver) = Link::new(link_options, handler);
        dialer.runtime().spawn(driver);
        Ok(Self {
            link,
            calls,
            opened_at: Instant::now(),
            suspect_until: AtomicU64::new(0),
            liveness: Liveness::default(),
        })
    }

    pub(crate) fn is_up(&self) -> bool {
        self.link.is_up()
    }

    /// Whether the line was opened so lately that it may still come up.
    pub(crate) fn opened_within(&self, window: Duration) -> bool {
        self.opened_at.elapsed() < window
    }

    /// Whether the node has left a call unanswered lately, or nothing was heard of it since it was found deaf.
    pub(crate) fn is_suspect(&self) -> bool {
        let until = self.suspect_until.load(Ordering::Relaxed);
        (until > 0 && self.elapsed_ms() < until) || self.liveness.is_unresponsive(|| self.packets())
    }

    /// Looks whether the node is there: a packet comes back for every packet, however long an answer takes. None while
    /// it is too early to tell.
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

    /// Sends something that has to be acknowledged. Whatever is answered is nobody's answer.
    pub(crate) fn send_probe(&self) {
        let header = Header::new(Kind::Ping, PROBE_CORRELATION, 0, LayoutId::default());
        if let Err(error) = self.link.send(StreamClass::Normal, Frame::new(header, Bytes::new()).to_bytes()) {
            tracing::trace!(%error, "a line is down, or so full that it needs no prodding");
        }
    }

    /// The node did not answer in time.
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

    /// Does not wait for the back-off.
    pub(crate) fn retry_now(&self) {
        self.link.retry_now();
    }

    /// Why the line is down.
    pub(crate) fn down_reason(&self) -> String {
        self.link.status().last_error.unwrap_or_else(|| "it is being connected".to_owned())
    }

    /// Asks, to be answered until then.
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
        // The node's own account of what was missing comes a moment before this end stops waiting.
        let granted = budget.saturating_sub((budget / 10).min(GRACE));
        let header = Header::new(request_kind.kind, call.correlation(), budget_ms(granted), layout);
        let header = if request_kind.by_model { header.as_model_write() } else { header };
        let frame = Frame::encode(request_kind.attempt.mark(header), body);
        let class = if frame.len() > BULK_FRAME_BYTES { StreamClass::Bulk } else { StreamClass::Normal };
        self.send(class, frame)?;
        Ok(PendingRequest { call, deadline, budget, packets_received })
    }

    /// Asks, and waits for the answer until then.
    pub(crate) async fn call(
        &self,
        kind: Kind,
        layout: LayoutId,
        body: &impl Body,
        deadline: Instant,
    ) -> Result<Frame, CallError> {
        let PendingRequest { call, budget, .. } = self.start_call(kind.into(), layout, body, deadline)?;
        if let Ok(reply) = tokio::time::timeout_at(deadline, call).await {
            return reply;
        }
        self.mark_suspect();
        Err(CallError::TimedOut(budget))
    }

    fn send(&self, class: StreamClass, frame: Bytes) -> Result<(), CallError> {
        self.link.send(class, frame).map_err(|error| CallError::from_send_error(error, || self.down_reason()))
    }

    fn elapsed_ms(&self) -> u64 {
        u64::try_from(self.opened_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

/// Packets that have come on a connection. Only whether it changes is looked at, so it may wrap.
fn packet_count(stats: &quinn::ConnectionStats) -> u32 {
    u32::try_from(stats.udp_rx.datagrams & u64::from(u32::MAX)).expect("a masked number")
}

/// What the link tells about itself.
struct LinkHandler {
    connect_options: ConnectOptions,
    calls: Arc<PendingCalls>,
    changed: Arc<Notify>,
    on_up: OnUp,
}

impl LinkOwner for LinkHandler {
    fn connect_options(&self) -> ConnectOptions {
        self.connect_options.clone()
    }

    fn on_up(&self, hello: &Hello) {
        (self.on_up)(hello);
        self.changed.notify_waiters();
    }

    fn on_frame(&self, frame: Frame) {
        self.calls.complete(frame);
    }

    fn on_down(&self, reason: &str) {
        self.calls.fail_all(reason);
    }
}

impl Drop for LinkHandler {
    /// The link's task may be dropped with its runtime; nobody may wait for it then.
    fn drop(&mut self) {
        self.calls.fail_all("the client's runtime has stopped");
    }
}

/// A budget as frames carry it: at least a millisecond, at most what nodes grant.
pub(crate) fn budget_ms(budget: Duration) -> u32 {
    u32::try_from(budget.as_millis()).unwrap_or(u32::MAX).clamp(1, BUDGET_MS_MAX)
}

/// A seed for jitter. Without entropy lines come back in step, which is no reason to fail.
pub(crate) fn random_seed() -> u64 {
    let mut bytes = [0; 8];
    match getrandom::fill(&mut bytes) {
        Ok(()) => u64::from_be_bytes(bytes),
        Err(_) => 0,
    }
}
