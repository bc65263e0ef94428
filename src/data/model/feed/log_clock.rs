//! The translation of a feed log's clock into that of the watch, from which a checkpoint gets its lag.
//!
//! A reply may have been delayed on its way, so the watch knows only that it was made after its poll was sent. A log's
//! clock stops while its node is down, so a difference of two readings is only a lower bound of the time between them.

use std::time::Duration;

use quorate_protocol::types::Instant;
use quorate_protocol::wire::{ChangesReply, LogTime};

/// The resolution of a [`LogTime`].
const TICK: Duration = Duration::from_millis(1);

/// A watch's knowledge of the clock of one log.
#[derive(Debug, Default)]
pub(super) struct LogClock {
    /// The time at which a poll was sent, and the reading in its reply. No row from before the poll has a later one.
    sample: Option<(Instant, LogTime)>,
}

impl LogClock {
    /// Returns a time before which no row that follows `reply` was logged, or `None` if the reply proves no new one.
    pub(super) fn handle_reply(&mut self, sent_at: Instant, reply: &ChangesReply) -> Option<Instant> {
        let (sampled_at, reading) = *self.sample.get_or_insert((sent_at, reply.now));
        // A log that may yet be reset reports zero.
        let complete_at = if reply.complete_until >= reply.now.max(LogTime::from_millis(1)) {
            Some(sent_at)
        } else if reply.complete_until > reading {
            Some(sampled_at.after(reply.complete_until.since(reading)).min(sent_at))
        } else {
            None
        };
        // The sample stays until the watch has read beyond it, unless a restart has set the clock back.
        if complete_at.is_some() || reply.now < reading {
            self.sample = Some((sent_at, reply.now));
        }
        let origin = Instant::default();
        complete_at.map(|at| origin.after(at.since(origin).saturating_sub(TICK)))
    }
}
