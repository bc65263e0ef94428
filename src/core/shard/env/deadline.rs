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
//! # Limitations
//!
//! Time that a frame spends in QUIC's buffers while this node's readers are stalled is not counted.

use core::time::Duration;

use quorate_protocol::types::Instant;
use quorate_protocol::types::limits::BUDGET_MS_MAX;
use quorate_protocol::wire::{Header, Kind};

use super::output::{Now, Source};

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
        Kind::Merge | Kind::Prepare | Kind::Accept => "merge",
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
