//! Deadlines that frames carry: what comes too late to be of use is not begun.
//!
//! ```text
//!   asker: budget 500 ms --frame--> arrived --inbox, other shards, a turn, the disk--> here
//!                                      +-- 500 ms over: answered "timed out, not begun", counted, nothing applied
//! ```
//!
//! The budget counts from the moment that the frame was read from its lane. The way there is not known, so the asker
//! has always given up before: serving it would be work for nobody, and a node that is behind would stay behind, for
//! every request that it serves late makes the next one late. What is passed on, to other shards, owners and
//! fallbacks, goes with what is left of the time. The answer is one small frame, and true: nothing was applied.
//!
//! **A peer's `Merge` is dropped like everything else.** To apply it late would spare an exchange that one item: but
//! its coordinator has counted this copy as unknown already, has asked a stand-in or has the pair compared soon, and a
//! replica that works off a backlog of late merges first confirms nothing in time until it has. An exchange moves what
//! was dropped when there is room for it, throttled; foreground work comes first.
//!
//! *Caveat.* Time that a frame spends unread in QUIC's buffers, because this node's readers stand still, is not seen.

use core::time::Duration;

use quorate_protocol::types::Instant;
use quorate_protocol::types::limits::BUDGET_MS_MAX;
use quorate_protocol::wire::{Header, Kind};

use super::output::{Now, Source};

/// Budget of a request that names none, milliseconds.
pub(crate) const BUDGET_MS_DEFAULT: u32 = 2_000;

/// A backlog of this many requests is worked off in a tenth of a second, or else the next answer says so again.
pub(crate) const RETRY_AFTER: Duration = Duration::from_millis(100);

/// Every kind of request that can come too late, as metrics name it.
pub const REQUEST_KIND_LABELS: [&str; 8] = ["get", "put", "scan", "read", "merge", "hint", "exchange", "other"];

/// A kind of request, for a metric's label.
pub(crate) const fn kind_label(kind: Kind) -> &'static str {
    match kind {
        Kind::Get => "get",
        Kind::Put => "put",
        Kind::Scan | Kind::Range => "scan",
        Kind::Read | Kind::PreRead | Kind::RangeDigest => "read",
        Kind::Merge => "merge",
        Kind::Hint => "hint",
        Kind::Compare | Kind::Keys => "exchange",
        _ => "other",
    }
}

/// What is left of a request's time, for those who are asked on its behalf.
pub(crate) fn remaining_ms(now: Now, deadline: Instant) -> u32 {
    u32::try_from(deadline.since(now.instant).as_millis()).unwrap_or(BUDGET_MS_MAX).max(1)
}

/// How long a request may take, from its arrival.
pub(super) fn budget_of(header: &Header) -> std::time::Duration {
    let ms = if header.budget_ms == 0 { BUDGET_MS_DEFAULT } else { header.budget_ms.min(BUDGET_MS_MAX) };
    std::time::Duration::from_millis(u64::from(ms))
}

/// When a request is over.
pub(crate) fn deadline_of(source: Source, header: &Header) -> Instant {
    source.arrived.after(budget_of(header))
}
