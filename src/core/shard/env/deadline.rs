//! Request deadlines. A request whose time budget has run out is rejected without being started.
//!
//! ```text
//!   sender: budget 500 ms --frame--> arrival --inbox, other shards, current turn, disk--> deadline check
//!                                    more than 500 ms since arrival: `TimedOut`, counted, nothing applied
//! ```
//!
//! The budget counts from the moment the frame was read from its stream. Network time is not included, so the sender
//! has already given up when the deadline passes. Serving the request would waste work and keep an overloaded node
//! behind, because every late request delays the next one. Requests passed to other shards, owners and fallbacks carry
//! the remaining budget. The rejection is one small frame and guarantees that nothing was applied.
//!
//! A peer's late `Merge` is rejected too. Applying it would save anti-entropy one item, but the coordinator has already
//! counted the copy as unknown and has used a fallback or scheduled an exchange. A replica that first worked through a
//! backlog of late merges could acknowledge nothing in time. Anti-entropy copies the rejected items later, throttled in
//! favor of client requests.
//!
//! # Forwarded writes to linearizable items
//!
//! The data models wait out the deadlines of these writes when a table or a bucket changes, so the time on the network
//! must count too: I51 (late writes are not proposed). The forwarding node adds its deadline, converted to the
//! receiver's wall clock with its latest sample of that clock. The receiver shortens the budget accordingly.
//!
//! The Rust client does the same for the writes that have a deadline. It samples the clock with its pings.
//!
//! # Limitations
//!
//! For any other request, the time on the network and in QUIC's buffers is not counted.

use core::time::Duration;

use bytes::Bytes;
use quorate_protocol::formats::GatedFix;
use quorate_protocol::types::limits::BUDGET_MS_MAX;
use quorate_protocol::types::{Instant, WallTime};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Failure, FailureCode, Frame, Header, Kind, Request, RequestBody, encode_control};

use super::{InjectedBug, ShardEnv};
use super::{Now, Source};

/// Time budget of a request that does not specify one, in milliseconds.
pub(crate) const BUDGET_MS_DEFAULT: u32 = 2_000;

/// Retry delay suggested to a client whose request was rejected as overloaded. A full backlog normally clears in this
/// time.
pub(crate) const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The request kinds by which metrics label requests whose deadline passed before they were started.
pub const REQUEST_KIND_LABELS: [&str; 8] = ["get", "put", "scan", "read", "merge", "hint", "exchange", "other"];

/// Returns the metric label for a kind of request.
pub(crate) const fn kind_label(kind: Kind) -> &'static str {
    match kind {
        Kind::Get => "get",
        Kind::Put | Kind::Update => "put",
        Kind::Scan | Kind::Range => "scan",
        Kind::Read | Kind::PreRead | Kind::RangeDigest | Kind::Peek => "read",
        Kind::Merge | Kind::Offer | Kind::Prepare | Kind::Accept => "merge",
        Kind::Hint => "hint",
        Kind::Compare | Kind::Diff => "exchange",
        _ => "other",
    }
}

/// Returns the milliseconds left until `deadline`, at least 1, as the time budget for requests to peers.
pub(crate) fn remaining_ms(now: Now, deadline: Instant) -> u32 {
    u32::try_from(deadline.since(now.instant).as_millis()).unwrap_or(BUDGET_MS_MAX).max(1)
}

/// Returns a request's time budget, measured from its arrival, with the default and the maximum applied.
pub(super) fn budget_of(header: &Header) -> std::time::Duration {
    let ms = if header.budget_ms == 0 { BUDGET_MS_DEFAULT } else { header.budget_ms.min(BUDGET_MS_MAX) };
    std::time::Duration::from_millis(u64::from(ms))
}

/// Returns the time at which a request's time budget runs out.
#[must_use]
pub fn deadline_of(source: Source, header: &Header) -> Instant {
    source.arrived.after(budget_of(header))
}

impl ShardEnv {
    /// Returns the `receiver_deadline` of a write that is forwarded to `peer`, if there can be one.
    pub(crate) fn receiver_deadline(&self, peer: PeerIndex, deadline: Instant) -> Option<WallTime> {
        if self.has_bug(InjectedBug::ForwardWithoutDeadline) {
            return None;
        }
        if !self.view.formats.enables(GatedFix::ForwardedDeadline) {
            return None;
        }
        self.clock_samples.member_time(self.view.node_of(peer)?, deadline)
    }

    /// Returns the body of the reply to a ping. A client's ping has the time at which it was sent. The reply repeats
    /// that and adds the wall clock, but only if the node accepts a `receiver_deadline`.
    pub(crate) fn pong_body(&self, now: Now, ping: &[u8]) -> Bytes {
        if ping.len() != size_of::<u64>() || !self.view.formats.enables(GatedFix::ForwardedDeadline) {
            return Bytes::new();
        }
        [ping, &now.wall_time.as_millis().to_be_bytes()].concat().into()
    }

    /// Moves the `receiver_deadline` of a request into its time budget. Refuses the request and returns `None` if that
    /// time has passed.
    pub(crate) fn apply_receiver_deadline(&mut self, now: Now, source: Source, mut frame: Request) -> Option<Request> {
        let RequestBody::Update(update) = &mut frame.body else { return Some(frame) };
        let Some(deadline) = update.receiver_deadline.take() else { return Some(frame) };
        if now.wall_time < deadline {
            let remaining = Duration::from_millis(deadline.as_millis() - now.wall_time.as_millis());
            let budget = budget_of(&frame.header).min(now.instant.since(source.arrived).saturating_add(remaining));
            frame.header.budget_ms = u32::try_from(budget.as_millis()).unwrap_or(BUDGET_MS_MAX);
            return Some(frame);
        }
        *self.counters.expired.entry(kind_label(Kind::Update)).or_default() += 1;
        let message = "the write reached its coordinator after its deadline; this attempt was not applied; retry";
        let failure = Failure::new(FailureCode::NotApplied, message);
        self.counters.record_failure(failure.code);
        let header = self.response_header(Kind::Error, frame.header.correlation).with_late_arrival();
        self.reply(source, Frame::new(header, encode_control(&failure)).to_bytes());
        None
    }
}
