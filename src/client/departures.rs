//! The times at which a connection's large requests have left its send queue.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Time after its departure for which a large request may still be in QUIC's buffers or at the node's disk.
const REPLY_WAIT: Duration = Duration::from_secs(1);

/// The large requests of one connection that have not left yet, by correlation ID.
#[derive(Debug, Default)]
pub(crate) struct Departures(Mutex<BTreeMap<u64, Weak<OnceLock<Instant>>>>);

/// The time at which one large request has left, once it has.
#[derive(Debug)]
pub(crate) struct Departure(Arc<OnceLock<Instant>>);

impl Departures {
    /// Registers a request before it is queued.
    pub(crate) fn register(&self, correlation: u64) -> Departure {
        let time = Arc::default();
        let mut queued = self.0.lock();
        // The requests of a lost connection never leave.
        queued.retain(|_, time| time.strong_count() > 0);
        queued.insert(correlation, Arc::downgrade(&time));
        Departure(time)
    }

    pub(crate) fn record_sent(&self, correlation: u64, now: Instant) {
        if let Some(time) = self.0.lock().remove(&correlation).and_then(|time| time.upgrade()) {
            time.get_or_init(|| now);
        }
    }
}

impl Departure {
    /// Returns whether the request is still queued or has only just left. Otherwise a busy link does not explain a
    /// missing reply: a node with a stuck disk still takes further requests.
    pub(crate) fn is_in_transit(&self, now: Instant) -> bool {
        self.0.get().is_none_or(|left_at| now < *left_at + REPLY_WAIT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_for_a_reply_starts_when_the_request_has_left() {
        let departures = Departures::default();
        let sent = departures.register(1);
        let queued = departures.register(2);
        let now = Instant::now() + 10 * REPLY_WAIT;
        departures.record_sent(1, now);
        assert!(sent.is_in_transit(now));
        assert!(!sent.is_in_transit(now + REPLY_WAIT));
        assert!(queued.is_in_transit(now + REPLY_WAIT));
    }
}
