//! Refuses the further connections of clients that keep a listener full.
//!
//! Eviction makes room for a new connection, which works only if some connection is not needed. If the clients use them
//! all, each evicted one returns and evicts another. Requests are then lost in closed sockets, and the node spends its
//! time on handshakes. Connections that are *in use* may therefore hold only seven eighths of the permits. The rest
//! serves to read the first request of a new connection, and to refuse it with an error that SDKs retry with backoff.
//!
//! Only the client with the most connections is refused. The connection of any other one takes the place of one of
//! those, whose next request is then refused.
//!
//! # Limitations
//!
//! While connections are being refused, anonymous ones that send nothing can hold the rest of the permits. They then
//! delay all new connections, because eviction pauses after each refusal.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The time after its last I/O for which a connection counts as in use. A busy pool reuses its connections sooner.
pub(super) const IN_USE_PERIOD: Duration = Duration::from_secs(1);
/// The time for which a count of the connections is used. Counting them for each refusal would take quadratic time.
const COUNT_LIFETIME: Duration = Duration::from_millis(100);
/// The time by which each refusal delays the next connection. A client without backoff connects again at once, so
/// refusals would otherwise take all CPU time. At this rate, a full backlog of the kernel takes 1.6 seconds.
const REFUSAL_INTERVAL: Duration = Duration::from_micros(400);

/// The decision about a new connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum QuotaDecision {
    Admitted,
    /// The connection takes the place of one of the client with this hash.
    Displaces(u64),
    Refused,
}

/// The connections of one listener that are in use, by the hash of their client.
#[derive(Debug)]
pub(super) struct ConnectionQuota {
    /// The number of connections that may be in use.
    quota: usize,
    counts: BTreeMap<u64, usize>,
    counted_at: Option<Instant>,
    next_accept: Option<Instant>,
}

impl ConnectionQuota {
    /// Creates the quota of a listener that has `permits` in total.
    pub(super) const fn new(permits: usize) -> Self {
        Self { quota: permits - permits / 8, counts: BTreeMap::new(), counted_at: None, next_accept: None }
    }

    /// Decides whether a new connection of `client` may stay. The listener has `open` connections with that one, and
    /// `in_use` has the client of each other one that is in use.
    pub(super) fn admit(
        &mut self,
        client: u64,
        open: usize,
        in_use: impl Iterator<Item = u64>,
        now: Instant,
    ) -> QuotaDecision {
        if open <= self.quota {
            self.add(client);
            return QuotaDecision::Admitted;
        }
        if self.counted_at.is_none_or(|counted_at| now >= counted_at + COUNT_LIFETIME) {
            self.counts.clear();
            self.counted_at = Some(now);
            in_use.for_each(|client| self.add(client));
        }
        let mut decision = QuotaDecision::Admitted;
        if self.counts.values().sum::<usize>() >= self.quota
            && let Some((&largest, &most)) = self.counts.iter().max_by_key(|(_, count)| **count)
        {
            // A client without any connection always gets one.
            if self.counts.get(&client).is_some_and(|count| count + 1 >= most) {
                self.next_accept = Some(self.next_accept.map_or(now, |next| next.max(now)) + REFUSAL_INTERVAL);
                return QuotaDecision::Refused;
            }
            self.release(largest);
            decision = QuotaDecision::Displaces(largest);
        }
        self.add(client);
        decision
    }

    fn add(&mut self, client: u64) {
        *self.counts.entry(client).or_default() += 1;
    }

    /// Records that an admitted connection has closed. If that one was not in use, the count is briefly too low.
    pub(super) fn release(&mut self, client: u64) {
        if let Some(count @ 2..) = self.counts.remove(&client) {
            self.counts.insert(client, count - 1);
        }
    }

    /// Returns the earliest time of the next connection, if any was ever refused.
    pub(super) const fn next_accept(&self) -> Option<Instant> {
        self.next_accept
    }
}

#[cfg(test)]
mod tests {
    use std::iter::{empty, repeat_n};

    use super::QuotaDecision::{Admitted, Displaces, Refused};
    use super::*;

    #[test]
    fn burst_is_admitted_up_to_the_quota_with_one_count() {
        let mut quota = ConnectionQuota::new(64);
        let now = Instant::now();
        assert_eq!(quota.admit(1, 64, repeat_n(1, 50), now), Admitted);
        let admitted = (0..10).filter(|_| quota.admit(1, 64, empty(), now) == Admitted).count();
        assert_eq!(admitted, 5);
        assert_eq!(quota.next_accept(), Some(now + 5 * REFUSAL_INTERVAL));
    }

    #[test]
    fn smaller_clients_displace_the_largest_until_they_are_equal() {
        let mut quota = ConnectionQuota::new(64);
        let now = Instant::now();
        let in_use = || repeat_n(1, 29).chain(repeat_n(2, 25)).chain([3, 4]);
        let decisions = [1, 5, 2, 2, 1].map(|client| quota.admit(client, 60, in_use(), now));
        assert_eq!(decisions, [Refused, Displaces(1), Displaces(1), Refused, Refused]);
    }

    #[test]
    fn refusals_end_when_a_connection_closes_or_becomes_idle() {
        let mut quota = ConnectionQuota::new(64);
        let now = Instant::now();
        assert_eq!(quota.admit(1, 64, repeat_n(1, 56), now), Refused);
        quota.release(1);
        assert_eq!([(); 2].map(|()| quota.admit(1, 64, empty(), now)), [Admitted, Refused]);
        assert_eq!(quota.admit(1, 64, repeat_n(1, 55), now + COUNT_LIFETIME), Admitted);
    }
}
