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

use quorate_protocol::membership::WallBounds;
use quorate_protocol::types::limits::{BUDGET_MS_MAX, HLC_AHEAD_MAX};
use quorate_protocol::types::{Hlc, Instant, WallTime};
use quorate_protocol::version::ConflictPolicy;
use quorate_protocol::wire::{Failure, FailureCode};

use crate::env::Now;
use crate::local::Copies;

const _: () = assert!(HLC_AHEAD_MAX.as_millis() / 2 >= BUDGET_MS_MAX as u128, "no request waits for longer");

/// Why this node must not stamp a write, if it must not. `walls` is where its clock has to be.
pub(super) fn wrong_clock(copies: &Copies<'_>, walls: WallBounds, policy: ConflictPolicy) -> Option<String> {
    let error = walls.error(copies.now.instant, copies.now.wall);
    let limit = HLC_AHEAD_MAX.as_secs();
    if policy == ConflictPolicy::Siblings || error.unsigned_abs() / 1_000 <= limit {
        return None;
    }
    let way = if error > 0 { "ahead of" } else { "behind" };
    let (name, seconds) = (copies.ground.view.roster.name_of(copies.ground.view.me), error.unsigned_abs() / 1_000);
    Some(format!(
        "the clock of {name} is {seconds} s {way} those of most members; the limit is {limit} s, and the table keeps \
         the last write by its time: correct the clock of {name}"
    ))
}

/// The clocks by which a request is stamped that came at a moment.
pub(super) fn clocks_of(now: Now, arrived: Instant, waited_max: Duration) -> Now {
    let bound = u64::try_from(waited_max.as_millis()).unwrap_or(u64::MAX);
    let earliest = WallTime::from_millis(now.wall.as_millis().saturating_sub(bound));
    Now { wall: now.wall_at(arrived).max(earliest), ..now }
}

/// The stamp of a new version over what is known of the item. `carries` says whether that may be a last write.
pub(crate) fn stamp(now: Now, known: Hlc, policy: ConflictPolicy, carries: bool) -> Result<Hlc, Failure> {
    let is_far = || known.ahead_of(now.wall) > HLC_AHEAD_MAX;
    match policy {
        // Siblings are never ordered by stamps, so nobody's broken clock need be carried on.
        ConflictPolicy::Siblings if known == Hlc::LAST || !carries && is_far() => Ok(Hlc::ZERO.tick(now.wall)),
        ConflictPolicy::LastWriterWins if known == Hlc::LAST => {
            let text = "the item has the last stamp that there is, which no clock gives, so no write can be later: a \
                        member has made it up; write under another key";
            Err(Failure::new(FailureCode::Conflict, text))
        }
        ConflictPolicy::Siblings | ConflictPolicy::LastWriterWins => Ok(known.tick(now.wall)),
    }
}
