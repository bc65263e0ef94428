//! Frames that wait for their link, and the rule for those that have waited too long.
//!
//! A request that is too late for its deadline is dropped, because its sender gives up anyway. Such a reply is replaced
//! by an error. A request that is still in time gets its remaining time as its budget.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use quorate_protocol::latency::{LinkStats, QueueTime};
use quorate_protocol::wire::{Failure, FailureCode, Frame, HEADER_BYTES, Header, Kind};
use tokio::time::Instant;

use super::failure_frame;

/// Size up to which a late reply is sent anyway, because the error would not be much shorter.
const SHORT_REPLY_BYTES: usize = 512;

/// An encoded frame in a send queue.
#[derive(Debug)]
pub(super) struct QueuedFrame {
    pub(super) bytes: Bytes,
    pub(super) queued_at: Instant,
    /// The time for which the frame is of use. For a request, it defaults to the budget in its header.
    pub(super) timeout: Option<Duration>,
}

impl QueuedFrame {
    /// Returns the chunks to send now, when `link` has `ahead` bytes to send first. Either or both may be empty, and
    /// together they are never longer than the frame.
    pub(super) fn to_chunks(&self, link: LinkStats, ahead: usize, now: Instant) -> [Bytes; 2] {
        let Frame { header, body } = Frame::from_trusted(self.bytes.clone());
        let is_reply = Kind::from_u8(header.kind).is_some_and(Kind::is_reply);
        let timeout = match is_reply {
            true => self.timeout.filter(|_| self.bytes.len() > SHORT_REPLY_BYTES),
            false => self.timeout.or((header.budget_ms > 0).then(|| Duration::from_millis(header.budget_ms.into()))),
        };
        let waited = now - self.queued_at;
        let time = timeout.map(|timeout| QueueTime { waited, remaining: timeout.saturating_sub(waited) });
        if time.is_some_and(|time| time.is_too_late(link, ahead + self.bytes.len())) {
            return [if is_reply { late_reply_failure(&header) } else { Bytes::new() }, Bytes::new()];
        }
        let Some(budget_ms) = time.filter(|_| !is_reply).and_then(QueueTime::new_budget_ms) else {
            return [self.bytes.clone(), Bytes::new()];
        };
        let mut encoded = BytesMut::with_capacity(HEADER_BYTES);
        Header { budget_ms, ..header }.encode(body.len(), &mut encoded);
        [encoded.freeze(), body]
    }
}

/// Returns the error that replaces a reply. Its code does not rule out that the request took effect.
fn late_reply_failure(reply: &Header) -> Bytes {
    let text = "the reply was dropped because the link could not deliver it within the request's timeout; request less \
        data at once, or use a longer timeout";
    failure_frame(reply.correlation, &Failure::new(FailureCode::TimedOut, text))
}
