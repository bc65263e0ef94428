//! The rate limit for the pages of partition transfers, backups and exports while the shard is serving clients.
//!
//! The rate is adjusted every second:
//!
//! | Last second | New rate |
//! |---|---|
//! | Too few client requests for a p99 | Unlimited; but if pages were sent under a limit, 25% higher |
//! | No pages sent | Halved, but at least `RATE_MIN`; the client p99 updates the baseline |
//! | Pages sent, and client p99 above twice the baseline | Half of the bytes sent |
//! | Otherwise | 25% higher, up to four times the bytes sent |
//!
//! The share of `Throttle` is not enough for transfers. It starts at its maximum and reacts only after a slow second,
//! which is already more than 1% of the duration of most moves. Transfers therefore use a slow start, as TCP does, and
//! reach 40 MiB/s after 14 good seconds.
//!
//! The sender sets the rate, because a new node has no clients whose latency it could measure. The receiver alternates
//! between owners, so each one sends for only part of a second. A rate capped at the bytes actually sent would never
//! rise.

use core::time::Duration;

/// Minimum transfer rate in bytes per second, regardless of client latency, so that a partition move always finishes.
pub(super) const RATE_MIN: u64 = 2 * 1024 * 1024;
/// The bytes that a read counts in addition to its reply, because small reads cost more CPU time per byte.
const READ_OVERHEAD_BYTES: u64 = 4 * 1024;

/// The controller that limits the rate of outgoing pages to protect client latency.
#[derive(Debug, Default)]
pub(crate) struct TransferRate {
    /// The limit in bytes per second, or `None` while there are no clients.
    rate: Option<u64>,
    /// Bytes of transfer pages sent in the current second.
    bytes_sent: u64,
    last_reply_bytes: u64,
    /// The normal 99th percentile client latency. It is a moving average over periods with little or no partition
    /// transfer traffic.
    baseline_p99: Option<Duration>,
}

impl TransferRate {
    /// Removes the rate limit after a second in which no client request finished.
    pub(super) fn remove_limit(&mut self) {
        (self.rate, self.bytes_sent) = (None, 0);
    }

    /// Adjusts the rate limit for partition transfers at the end of each second. `p99` is the client latency in that
    /// second, or `None` if there were too few requests.
    pub(super) fn adjust(&mut self, p99: Option<Duration>) {
        let bytes_sent = std::mem::take(&mut self.bytes_sent);
        let Some(p99) = p99 else {
            // Keep a limit while pages are being sent, because they may be the reason that so few requests finished.
            self.rate = if bytes_sent > 0 { self.rate.map(|rate| rate.saturating_add(rate / 4)) } else { None };
            return;
        };
        // Clients that arrive during a transfer have no baseline yet, so start at the minimum rate.
        let Some(rate) = self.rate else { return self.rate = Some(RATE_MIN) };
        let baseline = self.baseline_p99.get_or_insert(p99);
        let next = match p99 > *baseline * 2 {
            true => bytes_sent / 2,
            false => bytes_sent.saturating_mul(4).clamp(rate / 2, rate.saturating_add(rate / 4)),
        };
        // At the minimum rate the baseline adapts slowly, because latency that stays high then has another cause.
        let weight = if bytes_sent == 0 { Some(8) } else { (rate == RATE_MIN).then_some(64) };
        if let Some(weight) = weight {
            *baseline = (*baseline * (weight - 1) + p99) / weight;
        }
        self.rate = Some(next.max(RATE_MIN));
    }

    /// Returns the limit in bytes per second, or `None` while there are no clients.
    pub(super) const fn limit(&self) -> Option<u64> {
        self.rate
    }

    /// Returns the time that a read takes up at `rate`. Its size is not known before it ends, so the latest one counts.
    pub(super) const fn read_time(&self, rate: u64) -> Duration {
        Duration::from_nanos((self.last_reply_bytes + READ_OVERHEAD_BYTES) * 1_000_000_000 / rate)
    }

    /// Records that a background read was answered with `bytes`.
    pub(super) const fn record_sent(&mut self, bytes: usize) {
        self.last_reply_bytes = bytes as u64;
        self.bytes_sent += self.last_reply_bytes + READ_OVERHEAD_BYTES;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates one second of sending at the limit for each p99 (in ms), and returns the rate in MiB/s after each.
    fn run_seconds(limiter: &mut TransferRate, percentiles: &[u64]) -> Vec<u64> {
        let second = |p99: &u64| {
            limiter.record_sent(usize::try_from(limiter.rate.unwrap() - READ_OVERHEAD_BYTES).unwrap());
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
    fn rate_starts_low_grows_and_halves_under_high_latency() {
        let mut limiter = with_baseline(2);
        assert_eq!(run_seconds(&mut limiter, &[3; 14]), [2, 3, 3, 4, 6, 7, 9, 11, 14, 18, 23, 29, 36, 45]);
        assert_eq!(run_seconds(&mut limiter, &[5; 6]), [22, 11, 5, 2, 2, 2], "the rate never drops below the minimum");
        limiter.adjust(None);
        assert_eq!(limiter.limit(), None, "there is no limit without clients");
    }

    #[test]
    fn rate_grows_when_sender_uses_half_of_its_limit() {
        let mut limiter = with_baseline(2);
        for _ in 0..14 {
            limiter.record_sent(usize::try_from(limiter.rate.unwrap() / 2).unwrap());
            limiter.adjust(Some(Duration::from_millis(3)));
        }
        assert_eq!(limiter.rate.unwrap() >> 20, 45);
    }

    #[test]
    fn baseline_adapts_only_to_latency_not_caused_by_transfers() {
        let mut limiter = with_baseline(10);
        run_seconds(&mut limiter, &[19; 30]);
        assert!(limiter.baseline_p99 < Some(Duration::from_millis(11)), "{limiter:?}");
        assert!(run_seconds(&mut limiter, &[30; 50]).last() > Some(&2), "{limiter:?}");
    }
}
