//! How fast a shard gives whole partitions away while it has clients.
//!
//! ```text
//!   a second without clients                     no limit
//!   no page was given in it                      half as fast, never below the least; its p99 says what is calm
//!   pages were, and p99 > twice the calm one     half of what was given
//!   otherwise                                    a quarter faster, up to four times what was given
//! ```
//!
//! The share of the throttle does not do for pages. It begins whole and gives way after a bad second, and one bad
//! second is more than the slowest hundredth of most moves. So pages begin slowly, as TCP does, and are at 40 MiB/s
//! after 14 good seconds. Who gives sets the pace: a new node has no clients by whom it could tell. It is
//! asked in turn with the other owners, for a part of each second only: a pace that followed what it gave would never
//! rise.

use core::time::Duration;

/// Bytes a second that are given whatever clients notice: a move always ends.
const RATE_MIN: u64 = 2 * 1024 * 1024;

/// The controller.
#[derive(Debug, Default)]
pub(crate) struct TransferRate {
    /// Bytes a second; none without clients.
    rate: Option<u64>,
    /// Bytes of pages in this second.
    bytes_sent: u64,
    /// The clients' 99th percentile when pages are not to blame for it, a moving average.
    baseline_p99: Option<Duration>,
}

impl TransferRate {
    /// A second is over in which no request has ended.
    pub(super) fn remove_limit(&mut self) {
        (self.rate, self.bytes_sent) = (None, 0);
    }

    /// A second is over, with this 99th percentile if there were enough requests to have one.
    pub(super) fn adjust(&mut self, p99: Option<Duration>) {
        let bytes_sent = std::mem::take(&mut self.bytes_sent);
        let Some(p99) = p99 else {
            // Pages may be why so few requests have ended.
            return self.rate = self.rate.filter(|_| bytes_sent > 0).map(|rate| rate.saturating_add(rate / 4));
        };
        // Clients that come in the middle of a move have not shown yet what they are used to.
        let Some(rate) = self.rate else { return self.rate = Some(RATE_MIN) };
        let baseline = self.baseline_p99.get_or_insert(p99);
        let next = match p99 > *baseline * 2 {
            true => bytes_sent / 2,
            false => bytes_sent.saturating_mul(4).clamp(rate / 2, rate.saturating_add(rate / 4)),
        };
        // Slowly while the least is given: clients that suffer all the same do so of something else.
        let weight = if bytes_sent == 0 { Some(8) } else { (rate == RATE_MIN).then_some(64) };
        if let Some(weight) = weight {
            *baseline = (*baseline * (weight - 1) + p99) / weight;
        }
        self.rate = Some(next.max(RATE_MIN));
    }

    /// Whether pages have to wait for each other.
    pub(crate) fn is_limited(&self) -> bool {
        self.rate.is_some()
    }

    /// A page was given: the time that it may take, from when it was begun to when the next one is.
    pub(crate) fn record_sent(&mut self, bytes: usize) -> Duration {
        self.bytes_sent += bytes as u64;
        self.rate.map_or(Duration::ZERO, |rate| Duration::from_micros(bytes as u64 * 1_000_000 / rate))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Seconds in which all is given that may be, with these percentiles in milliseconds; MiB a second after each.
    fn run_seconds(limiter: &mut TransferRate, percentiles: &[u64]) -> Vec<u64> {
        let second = |p99: &u64| {
            limiter.record_sent(usize::try_from(limiter.rate.unwrap()).unwrap());
            limiter.adjust(Some(Duration::from_millis(*p99)));
            limiter.rate.unwrap() >> 20
        };
        percentiles.iter().map(second).collect()
    }

    fn with_baseline(millis: u64) -> TransferRate {
        let mut limiter = TransferRate::default();
        (0..10).for_each(|_| limiter.adjust(Some(Duration::from_millis(millis))));
        limiter
    }

    #[test]
    fn pages_begin_slowly_speed_up_and_give_way() {
        let mut limiter = with_baseline(2);
        assert_eq!(run_seconds(&mut limiter, &[3; 14]), [2, 3, 3, 4, 6, 7, 9, 11, 14, 18, 23, 29, 36, 45]);
        assert_eq!(run_seconds(&mut limiter, &[5; 6]), [22, 11, 5, 2, 2, 2], "never to nothing");
        limiter.adjust(None);
        assert_eq!(limiter.record_sent(1 << 30), Duration::ZERO, "nobody is left who could notice");
    }

    #[test]
    fn owner_that_is_asked_for_a_part_of_each_second_speeds_up_too() {
        let mut limiter = with_baseline(2);
        for _ in 0..14 {
            limiter.record_sent(usize::try_from(limiter.rate.unwrap() / 2).unwrap());
            limiter.adjust(Some(Duration::from_millis(3)));
        }
        assert_eq!(limiter.rate.unwrap() >> 20, 45);
    }

    #[test]
    fn what_pages_do_to_clients_never_becomes_calm_and_what_else_does_will() {
        let mut limiter = with_baseline(10);
        run_seconds(&mut limiter, &[19; 30]);
        assert!(limiter.baseline_p99 < Some(Duration::from_millis(11)), "{limiter:?}");
        assert!(run_seconds(&mut limiter, &[30; 50]).last() > Some(&2), "{limiter:?}");
    }
}
