//! A sample of one node's wall clock, by which the deadline of a write includes its time on the network: I51 (late
//! writes are not proposed).
//!
//! ```text
//!   Ping   time of sending u64, in nanoseconds on the client's monotonic clock
//!   Pong   the same u64 | the node's wall clock u64, in Unix milliseconds
//! ```
//!
//! A node that does not accept deadlines yet replies with an empty `Pong`. No request waits for a sample. The reads
//! that precede a write with a deadline usually fetch one.

use std::time::Duration;

use bytes::{Buf as _, Bytes};
use parking_lot::Mutex;
use quorate_protocol::membership::{ClockReading, ClockSkew};
use quorate_protocol::types::{self, NodeId, WallTime};
use quorate_protocol::wire::{Frame, Kind};
use tokio::time::Instant;

/// The interval at which a connection that is in use renews its sample.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);

/// The clock of the node at the other end of one connection.
pub(crate) struct NodeClock {
    node: NodeId,
    origin: Instant,
    state: Mutex<SampleState>,
}

#[derive(Default)]
struct SampleState {
    samples: ClockSkew,
    /// The time from which the next request sends a ping.
    renew_at: types::Instant,
}

impl NodeClock {
    pub(crate) fn new(node: NodeId) -> Self {
        Self { node, origin: Instant::now(), state: Mutex::default() }
    }

    pub(crate) fn needs_ping(&self) -> bool {
        self.state.lock().renew_at <= self.instant(Instant::now())
    }

    /// Returns the body of a ping that is about to be sent.
    pub(crate) fn start_ping(&self) -> Bytes {
        let now = self.instant(Instant::now());
        self.state.lock().renew_at = now.after(SAMPLE_INTERVAL);
        Bytes::copy_from_slice(&now.as_nanos().to_be_bytes())
    }

    /// Takes the sample from a `Pong`. The refusal of a late write makes it due, because the clock may have jumped.
    pub(crate) fn record_reply(&self, frame: &Frame) {
        let mut body = &frame.body[..];
        if frame.header.reports_late_arrival() {
            self.state.lock().renew_at = types::Instant::default();
        } else if frame.kind() == Some(Kind::Pong)
            && let Ok(sent_at) = body.try_get_u64().map(types::Instant::from_nanos)
            && let Ok(reported) = body.try_get_u64().map(WallTime::from_millis)
        {
            let received_at = self.instant(Instant::now());
            let reading = ClockReading { reported, sent_at, received_at, own_time: reported };
            self.state.lock().samples.record_sample(self.node, reading);
        }
    }

    /// Forgets the sample, because the node may return with another clock.
    pub(crate) fn reset(&self) {
        *self.state.lock() = SampleState::default();
    }

    /// Converts `deadline` to the node's wall clock, if that has been sampled.
    pub(crate) fn convert(&self, deadline: Instant) -> Option<WallTime> {
        self.state.lock().samples.member_time(self.node, self.instant(deadline))
    }

    fn instant(&self, time: Instant) -> types::Instant {
        types::Instant::default().after(time.saturating_duration_since(self.origin))
    }
}
