//! Refuses the further connections of principals that keep a listener full.
//!
//! Eviction makes room for a new connection, which works only if some connection is not needed. If the clients use them
//! all, each evicted one returns and evicts another. Requests are then lost in closed sockets, and the node spends its
//! time on handshakes. Connections that are *in use* may therefore hold only seven eighths of the permits. The rest
//! serves to read the first request of a new connection, and to refuse it with an error that SDKs retry with backoff.
//!
//! A principal with fewer connections than the average is not refused. It displaces the others by eviction.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The time after its last I/O for which a connection counts as in use. A busy pool reuses its connections sooner.
pub(super) const IN_USE_PERIOD: Duration = Duration::from_secs(1);
/// The time for which a count of the connections is used. Counting them for each refusal would take quadratic time.
const COUNT_LIFETIME: Duration = Duration::from_millis(100);
/// The time by which each refusal delays the next connection. A client without backoff connects again at once, so
/// refusals would otherwise take all CPU time. At this rate, a full backlog of the kernel takes 1.6 seconds.
const REFUSAL_INTERVAL: Duration = Duration::from_micros(400);

/// The connections of one listener that are in use, by the hash of their principal.
#[derive(Debug)]
pub(super) struct ConnectionQuota {
    /// The number of connections that may be in use.
    quota: usize,
    counts: BTreeMap<u64, usize>,
    total: usize,
    counted_at: Option<Instant>,
    next_accept: Option<Instant>,
}

impl ConnectionQuota {
    /// Creates the quota of a listener that has `permits` in total.
    pub(super) const fn new(permits: usize) -> Self {
        Self { quota: permits - permits / 8, counts: BTreeMap::new(), total: 0, counted_at: None, next_accept: None }
    }

    /// Returns whether a new connection of `principal` may stay. The listener has `open` connections with that one, and
    /// `in_use` has the principal of each other one that is in use.
    pub(super) fn admit(
        &mut self,
        principal: u64,
        open: usize,
        in_use: impl Iterator<Item = u64>,
        now: Instant,
    ) -> bool {
        if open <= self.quota {
            self.counted_at = None;
            return true;
        }
        if self.counted_at.is_none_or(|counted_at| now >= counted_at + COUNT_LIFETIME) {
            self.counts.clear();
            self.total = 0;
            self.counted_at = Some(now);
            in_use.for_each(|principal| self.add(principal));
        }
        let count = self.counts.get(&principal).copied().unwrap_or(0);
        if self.total >= self.quota && count >= self.total / self.counts.len() {
            self.next_accept = Some(self.next_accept.map_or(now, |next| next.max(now)) + REFUSAL_INTERVAL);
            return false;
        }
        self.add(principal);
        true
    }

    fn add(&mut self, principal: u64) {
        *self.counts.entry(principal).or_default() += 1;
        self.total += 1;
    }

    /// Returns the earliest time of the next connection, if any was ever refused.
    pub(super) const fn next_accept(&self) -> Option<Instant> {
        self.next_accept
    }
}

#[cfg(test)]
mod tests {
    use std::iter::{empty, repeat_n};

    use super::*;

    #[test]
    fn burst_is_admitted_up_to_the_quota_with_one_count() {
        let mut quota = ConnectionQuota::new(64);
        let now = Instant::now();
        assert!(quota.admit(1, 64, repeat_n(1, 50), now));
        let admitted = (0..10).filter(|_| quota.admit(1, 64, empty(), now)).count();
        assert_eq!(admitted, 5);
        assert_eq!(quota.next_accept(), Some(now + 5 * REFUSAL_INTERVAL));
    }

    #[test]
    fn only_principals_with_at_least_the_average_are_refused() {
        let mut quota = ConnectionQuota::new(64);
        let now = Instant::now();
        let in_use = || repeat_n(1, 28).chain(repeat_n(2, 27)).chain([3]);
        assert_eq!([1, 2, 3, 4].map(|principal| quota.admit(principal, 60, in_use(), now)), [false, false, true, true]);
    }

    #[test]
    fn refusals_end_when_connections_close_or_become_idle() {
        let now = Instant::now();
        for (open, later) in [(56, now), (64, now + COUNT_LIFETIME)] {
            let mut quota = ConnectionQuota::new(64);
            assert!(!quota.admit(1, 64, repeat_n(1, 56), now));
            assert!(quota.admit(1, open, repeat_n(1, 55), later));
        }
    }
}
