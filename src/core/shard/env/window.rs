//! The windows of background work that sends single items: hints, key hints and exchanges.
//!
//! Toward a nearby peer, the disks set the pace, so each kind of work has a fixed window. Toward a distant one, a
//! window is twice the rate times the round trip. A smaller one would leave the link idle. A larger one would only fill
//! its queue, in which small items share a stream with client requests.

use quorate_protocol::latency::{Distance, LinkStats};

/// The smallest window on a long link. It keeps a link of 20 Mbit/s busy for the duration of a slow fsync.
const BYTES_MIN: usize = 128 * 1024;
/// The largest window on a long link: half of a stream's send queue.
const BYTES_MAX: usize = 2 * 1024 * 1024;
/// The maximum number of items in flight on a long link, however small they are. The peer may read each from its disk.
const ITEMS_MAX: usize = 1_024;

/// The limits on the items that are in flight to or from one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Window {
    pub(crate) bytes: usize,
    pub(crate) items: usize,
}

impl Window {
    /// Returns the window for `link`, or `None` if it leads to a nearby peer.
    pub(crate) fn of_long_link(link: LinkStats) -> Option<Self> {
        (link.distance() > Distance::NEARBY)
            .then(|| Self { bytes: link.window_bytes(BYTES_MIN, BYTES_MAX), items: ITEMS_MAX })
    }

    /// Returns the number of items of the given size that fit. An item that exceeds the window is sent alone.
    pub(crate) fn items_of(self, item_bytes: usize) -> usize {
        (self.bytes / item_bytes.max(1)).clamp(1, self.items)
    }
}
