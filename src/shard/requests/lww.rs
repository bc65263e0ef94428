//! Stamps: which of two writes of a last-writer-wins table is the later one.
//!
//! A write is stamped above everything that its coordinator holds of the item and that its client has seen, and not
//! below what the coordinator's own wall clock said when the request came. That it waited makes it no later: its client
//! may have asked another owner beside this one, may have been told that its write is stored, and have written again.
//!
//! One wrong clock in a cluster does two kinds of harm, and each has its rule:
//!
//! ```text
//!   a stamp of next year lies on the item        the next write goes one above it: it is later, whoever makes it
//!   this node's clock is off from most members'  it stamps nothing: another owner coordinates the write
//! ```
//!
//! Refusing to go above a far stamp, as we did, made the item unwritable and undeletable until that date, on all nodes.
//! Going above it is right because it was seen. The item keeps stamps of the future from then on; deleted, it is reaped
//! only when the clocks are past them (`reaping`).
//!
//! *Caveats.* A coordinator that lacks the version with the far stamp, because the write has missed it, stamps by its
//! own clock, and the older write wins until an exchange has brought it. In tables of siblings stamps order nothing:
//! there a wrong clock is only shown, and not carried on, unless the table may have been another kind before: a last
//! write that is replaced must never be above what replaced it. Time that a request spends unread in the sockets of a
//! process that is stopped is not seen, and no clock of a client is believed: such a request is known by the owners
//! that have its first attempt, which are asked before anything is stamped (`replacing`).

use core::time::Duration;

use quorate_protocol::membership::ClockBounds;
use quorate_protocol::types::limits::{BUDGET_MS_MAX, HLC_AHEAD_MAX};
use quorate_protocol::types::{Hlc, Instant, WallTime};
use quorate_protocol::version::ConflictPolicy;
use quorate_protocol::wire::{Failure, FailureCode};

use crate::env::Now;
use crate::local::ShardContext;

const _: () = assert!(HLC_AHEAD_MAX.as_millis() / 2 >= BUDGET_MS_MAX as u128, "no request waits for longer");

/// Why this node must not stamp a write, if it must not. `clock_bounds` is where its clock has to be.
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
        "the clock of {name} is {seconds} s {direction} those of most members; the limit is {limit} s, and the table keeps \
         the last write by its time: correct the clock of {name}"
    ))
}

/// The clocks by which a request is stamped that came at a moment.
pub(super) fn arrival_time(now: Now, arrived: Instant, max_wait: Duration) -> Now {
    let max_wait_ms = u64::try_from(max_wait.as_millis()).unwrap_or(u64::MAX);
    let earliest = WallTime::from_millis(now.wall_time.as_millis().saturating_sub(max_wait_ms));
    Now { wall_time: now.wall_time_at(arrived).max(earliest), ..now }
}

/// The stamp of a new version over what is known of the item. `may_have_lww_versions` says whether that may be a last write.
pub(crate) fn next_timestamp(
    now: Now,
    latest: Hlc,
    policy: ConflictPolicy,
    may_have_lww_versions: bool,
) -> Result<Hlc, Failure> {
    let is_far_ahead = || latest.ahead_of(now.wall_time) > HLC_AHEAD_MAX;
    match policy {
        // Siblings are never ordered by stamps, so nobody's broken clock need be carried on.
        ConflictPolicy::Siblings if latest == Hlc::MAX || !may_have_lww_versions && is_far_ahead() => {
            Ok(Hlc::ZERO.tick(now.wall_time))
        }
        ConflictPolicy::LastWriterWins if latest == Hlc::MAX => {
            let message = "the item has the last stamp that there is, which no clock gives, so no write can be later: a \
                        member has made it up; write under another key";
            Err(Failure::new(FailureCode::Conflict, message))
        }
        ConflictPolicy::Siblings | ConflictPolicy::LastWriterWins => Ok(latest.tick(now.wall_time)),
    }
}
