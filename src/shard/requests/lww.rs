//! Timestamps, which order the writes to a last-writer-wins (LWW) table.
//!
//! Every version carries a hybrid logical clock (HLC) timestamp. The timestamp of a new version is greater than every
//! timestamp that the coordinator knows for the item and every timestamp that the client has seen. It is also no less
//! than the coordinator's wall clock at the time the request *arrived*.
//!
//! The arrival time is used so that waiting does not make a write newer. While one attempt waits, the client may retry
//! through another owner, receive an acknowledgment and write again. The waiting attempt must not win over that write.
//!
//! # Clock skew
//!
//! A wrong clock on one node causes two problems:
//!
//! - **The node would issue wrong timestamps.** A node whose clock differs from those of most members by more than
//!   `HLC_AHEAD_MAX` does not coordinate LWW writes. It forwards them to another owner ([`clock_skew_error`]).
//! - **An item may already have a timestamp far in the future.** The next write takes the timestamp just above it,
//!   whichever node coordinates ([`next_timestamp`]). This order is correct, because the coordinator has seen the
//!   earlier write. Rejecting the write instead would make the item impossible to update or delete until that date. The
//!   item keeps its future timestamps, and its tombstone is reaped only after the clocks pass them (see `reaping`).
//!
//! In a table that keeps siblings, timestamps do not order versions, so a new write does not inherit a far-future
//! timestamp. The exception is a table that may have been LWW earlier: an LWW version must never have a greater
//! timestamp than the version that replaced it.
//!
//! # Limitations
//!
//! - A coordinator that has not seen a far-future version uses its own clock. Its writes lose to the older version
//!   until that version reaches it, for example through anti-entropy.
//! - The arrival time does not include time that a request spent in the socket buffers of a paused process, and client
//!   clocks are not trusted. Such a delayed attempt is detected only by the pre-read, which asks other owners about the
//!   write ID before a timestamp is assigned (see `overwrite`).

use core::time::Duration;

use quorate_protocol::membership::ClockBounds;
use quorate_protocol::types::limits::{BUDGET_MS_MAX, HLC_AHEAD_MAX};
use quorate_protocol::types::{Hlc, Instant, WallTime};
use quorate_protocol::version::ConflictPolicy;
use quorate_protocol::wire::{Failure, FailureCode};

use crate::env::Now;
use crate::local::ShardContext;

// `arrival_time` backdates a write by at most half of `HLC_AHEAD_MAX`, which must cover the longest possible wait.
const _: () = assert!(HLC_AHEAD_MAX.as_millis() / 2 >= BUDGET_MS_MAX as u128, "BUDGET_MS_MAX is too large");

/// Returns an error message if this node's clock is too skewed to timestamp a write under `policy`.
///
/// `clock_bounds` is the range in which the clock agrees with those of most members. Skew matters only for LWW tables.
pub(super) fn clock_skew_error(
    cx: &ShardContext<'_>,
    clock_bounds: ClockBounds,
    policy: ConflictPolicy,
) -> Option<String> {
    let skew_ms = clock_bounds.error(cx.now.instant, cx.now.wall_time);
    let limit = HLC_AHEAD_MAX.as_secs();
    if policy == ConflictPolicy::Siblings || skew_ms.unsigned_abs() / 1_000 <= limit {
        return None;
    }
    let direction = if skew_ms > 0 { "ahead of" } else { "behind" };
    let (name, seconds) = (cx.env.view.roster.name_of(cx.env.view.me), skew_ms.unsigned_abs() / 1_000);
    Some(format!(
        "the clock of {name} is {seconds} s {direction} those of most members; the limit is {limit} s, and the table \
         keeps the last write by its time: correct the clock of {name}"
    ))
}

/// Returns `now` with its wall time set back to the instant `arrived`, but by no more than `max_wait`.
///
/// Reaping relies on this limit on how far a new timestamp can lag behind the wall clock.
pub(super) fn arrival_time(now: Now, arrived: Instant, max_wait: Duration) -> Now {
    let max_wait_ms = u64::try_from(max_wait.as_millis()).unwrap_or(u64::MAX);
    let earliest = WallTime::from_millis(now.wall_time.as_millis().saturating_sub(max_wait_ms));
    Now { wall_time: now.wall_time_at(arrived).max(earliest), ..now }
}

/// Returns the timestamp for a new version, given the `latest` timestamp in the item and the client's context.
///
/// `may_have_lww_versions` says whether the table may ever have been written under the LWW policy. Fails if the table
/// is LWW and `latest` is `Hlc::MAX`, because no write could win over that timestamp.
pub(crate) fn next_timestamp(
    now: Now,
    latest: Hlc,
    policy: ConflictPolicy,
    may_have_lww_versions: bool,
) -> Result<Hlc, Failure> {
    let is_far_ahead = || latest.ahead_of(now.wall_time) > HLC_AHEAD_MAX;
    match policy {
        // Siblings are not ordered by timestamp, so there is no need to propagate one that came from a wrong clock.
        ConflictPolicy::Siblings if latest == Hlc::MAX || !may_have_lww_versions && is_far_ahead() => {
            Ok(Hlc::ZERO.tick(now.wall_time))
        }
        ConflictPolicy::LastWriterWins if latest == Hlc::MAX => {
            let message = "the item has the last stamp that there is, which no clock gives, so no write can be later: \
                        a member has made it up; write under another key";
            Err(Failure::new(FailureCode::Conflict, message))
        }
        ConflictPolicy::Siblings | ConflictPolicy::LastWriterWins => Ok(latest.tick(now.wall_time)),
    }
}
