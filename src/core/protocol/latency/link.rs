//! The distance and rate of the network path to a peer.

use core::time::Duration;

/// The round-trip time below which a peer is nearby. It covers the zones of one region.
const NEARBY_RTT: Duration = Duration::from_millis(5);
/// The rate assumed for a link that has not carried enough data to be measured.
const BYTES_PER_SECOND_DEFAULT: u64 = 50_000_000;

/// The transport's measurements of a link. The default describes a nearby peer whose rate is unknown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LinkStats {
    /// The smallest recent round-trip time. Unlike the latency of requests, it excludes queues and the peer's load.
    pub min_rtt: Duration,
    /// The rate at which the link delivers data when it has enough to send, or 0 if that is unknown.
    pub bytes_per_second: u64,
}

impl LinkStats {
    /// Returns the class of the link's round-trip time.
    #[must_use]
    pub fn distance(self) -> Distance {
        let multiple = self.min_rtt.as_nanos() / NEARBY_RTT.as_nanos();
        Distance(multiple.checked_ilog2().map_or(0, |doublings| doublings + 1))
    }

    /// Returns the time that the link needs to send `bytes`, without the round trip.
    #[must_use]
    pub fn transfer_time(self, bytes: usize) -> Duration {
        let nanos = bytes as u128 * 1_000_000_000 / u128::from(self.rate());
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }

    /// Returns the bytes that the link sends in `time`.
    #[must_use]
    pub fn bytes_in(self, time: Duration) -> usize {
        usize::try_from(u128::from(self.rate()).saturating_mul(time.as_nanos()) / 1_000_000_000).unwrap_or(usize::MAX)
    }

    /// Returns the bytes that a sender should keep in flight, within `min..=max`.
    ///
    /// This is twice the rate times the round trip. A sender that the window limits therefore measures a rate that
    /// enlarges the window.
    #[must_use]
    pub fn window_bytes(self, min: usize, max: usize) -> usize {
        self.bytes_in(self.min_rtt.saturating_mul(2)).min(max).max(min)
    }

    const fn rate(self) -> u64 {
        if self.bytes_per_second == 0 { BYTES_PER_SECOND_DEFAULT } else { self.bytes_per_second }
    }
}

/// The time that a frame has spent in a queue, and the time until its deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueueTime {
    /// The time since the frame was queued.
    pub waited: Duration,
    /// The time until its requester gives up.
    pub remaining: Duration,
}

impl QueueTime {
    /// Returns whether the frame should be dropped, given the `bytes` that `link` must send to deliver it.
    ///
    /// An overloaded link would otherwise deliver every frame just after its deadline. A frame with most of its time
    /// left is always sent, because the rate may be underestimated.
    #[must_use]
    pub fn is_too_late(self, link: LinkStats, bytes: usize) -> bool {
        let needed = link.transfer_time(bytes).saturating_add(link.min_rtt).saturating_mul(2);
        self.remaining <= needed.min(self.waited)
    }

    /// Returns the budget to put into the frame's header, or `None` if the wait was too short to matter.
    #[must_use]
    pub fn new_budget_ms(self) -> Option<u32> {
        (self.waited > self.remaining / 16)
            .then(|| u32::try_from(self.remaining.as_millis()).unwrap_or(u32::MAX).max(1))
    }
}

/// A class of round-trip times: below 5 ms, and then one class per doubling. The smallest is the nearest.
///
/// The classes are coarse so that all senders in a site agree on the order of a key's owners.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Distance(u32);

impl Distance {
    /// The distance of this node, and of peers in the same region.
    pub const NEARBY: Self = Self(0);
}
