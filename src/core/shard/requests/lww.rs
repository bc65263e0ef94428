//! Timestamps, which order the writes to a last-writer-wins (LWW) table.
//!
//! Every version carries a hybrid logical clock (HLC) timestamp. `write_order` chooses its wall-clock time and the
//! timestamps that it must exceed. This module handles wrong clocks.
//!
//! # Clock skew
//!
//! A wrong clock on one node causes two problems:
//!
//! - **The node would issue wrong timestamps.** It therefore corrects its clock by those of most members. If it differs
//!   by more than `HLC_AHEAD_MAX`, the node does not coordinate LWW writes, nor requests that involve an expiry time.
//!   It forwards them to another owner ([`clock_skew_error`]).
//! - **An item may already have a timestamp far in the future.** The next write takes the timestamp just above it,
//!   whichever node coordinates ([`next_timestamp`]). This order is correct, because the coordinator has seen the
//!   earlier write. Rejecting the write instead would make the item impossible to update or delete until that date. The
//!   item keeps its future timestamps, and its tombstone is purged only after the clocks pass them.
//!
//! The same holds in a table that keeps siblings. There, timestamps order the attributes of a record, and decide which
//! duplicate of retried writes survives a cycle.
//!
//! # Limitations
//!
//! A put that cannot read a quorum of owners does not outrank a far-future version, unless its context covers it.

use quorate_protocol::types::{Expiry, Hlc, WallTime};
use quorate_protocol::version::ConflictPolicy;
use quorate_protocol::wire::{Failure, FailureCode, PutRequest, WriteMode};

use crate::local::ShardContext;

/// Returns whether a put needs a correct wall clock. It does if the value expires, the request is a touch or
/// supplies its own timestamp, or the table uses last-writer-wins.
pub(super) fn needs_clock(cx: &ShardContext<'_>, request: &PutRequest) -> bool {
    let settings = cx.env().view.settings(request.address.table());
    let expires = match request.expires_at {
        Expiry::NEVER => settings.ttl().is_some() && !request.mode.is_delete(),
        Expiry::EXPLICIT_NEVER => request.mode == WriteMode::Touch,
        _ => true,
    };
    expires || request.preserved_time.is_some() || settings.conflicts == ConflictPolicy::LastWriterWins
}

/// Returns an error message if this node's clock is known to be wrong, or has yet to be compared.
pub(crate) fn clock_skew_error(cx: &ShardContext<'_>) -> Option<String> {
    if cx.env().awaits_clock_sample() {
        return Some("its clock has not been compared with another member's yet; retry".to_owned());
    }
    let skew_ms = cx.env().clock_skew_ms(cx.now())?;
    let direction = if skew_ms > 0 { "ahead of" } else { "behind" };
    let name = cx.env().view.roster.name_of(cx.env().view.me);
    let seconds = skew_ms.unsigned_abs() / 1_000;
    let limit = cx.env().config.skew_max.as_secs();
    Some(format!(
        "the clock of {name} is {seconds} s {direction} those of most members; TTLs and last-writer-wins tables \
         allow at most {limit} s; correct the clock of {name}"
    ))
}

/// Returns the timestamp for a new version, given the `latest` timestamp that it must exceed.
///
/// Fails if the table is LWW and `latest` is `Hlc::MAX`, because no write could win over that timestamp.
pub(super) fn next_timestamp(now: WallTime, latest: Hlc, policy: ConflictPolicy) -> Result<Hlc, Failure> {
    match policy {
        ConflictPolicy::Siblings if latest == Hlc::MAX => Ok(Hlc::ZERO.tick(now)),
        ConflictPolicy::LastWriterWins if latest == Hlc::MAX => {
            let message = "cannot overwrite the item in a last-writer-wins table: a faulty node gave it the maximum \
                 timestamp; use a different key";
            Err(Failure::new(FailureCode::Conflict, message))
        }
        ConflictPolicy::Siblings | ConflictPolicy::LastWriterWins => Ok(latest.tick(now)),
    }
}
