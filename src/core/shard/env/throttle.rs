//! Throttling of background work while client latency is high (Dynamo 6.5).
//!
//! Dynamo's admission controller monitors the trailing 99th percentile latency of foreground requests, and gives
//! background tasks fewer resource slices as it nears a threshold. This module adjusts a *share* instead:
//!
//! ```text
//!   every second: p99 of the client requests that finished in that second
//!     p99 > max(target, 2 * baseline)   share / 2, never below 1/16
//!     otherwise                         share + 1/8, up to 1
//! ```
//!
//! With a share of 1/4, units of work such as Merkle tree pages or exchanged items are spaced four times as far apart,
//! and a quarter as many exchanges and hint deliveries run concurrently.
//!
//! The *baseline* estimates the latency that clients see anyway, for example on slow disks or between distant sites. It
//! drops immediately to a lower p99 and rises slowly toward a higher one. Latency that throttling does not improve
//! therefore does not suppress background work forever.
//!
//! Moves, exchanges and hints can also be *suspended*, because a snapshot needs links without a queue. They then send
//! no further items.
//!
//! # Invariants
//!
//! - The share is between 1/16 and 1, so repair never starves.
//! - Suspensions take at most a minute at a time, and a quarter of the time in the long run.
//! - Without client requests, the share returns to 1 within eight seconds.
//! - The share is a deterministic function of the inputs.

use core::time::Duration;

use quorate_protocol::types::Instant;

use super::transfer_rate::{RATE_MIN, TransferRate};

/// The 99th percentile client latency above which background work is throttled. Dynamo's example is 50 ms for spinning
/// disks.
const TARGET_P99: Duration = Duration::from_millis(20);
/// Interval at which the allowed rate of background work is adjusted in response to client latency.
const WINDOW: Duration = Duration::from_secs(1);
/// Minimum number of client requests in a measurement window for its latency to affect throttling. With fewer, a single
/// outlier would dominate the percentile.
const SAMPLES_MIN: u32 = 50;
/// The rate of background work when it is not throttled. Rates are expressed in sixteenths of this full rate.
const SHARE_MAX: u32 = 16;
/// The amount by which background work speeds up after each interval with acceptable client latency, in sixteenths of
/// the full rate.
const SHARE_STEP: u32 = 2;
/// The lowest rate to which background work can be throttled, in sixteenths of the full rate.
const SHARE_MIN: u32 = 1;
/// Time that fully throttled background work takes to return to full speed while client latency is acceptable.
#[cfg(test)]
const RECOVERY: Duration = Duration::from_secs(8);
/// The duration of a suspension. It outlasts the time between two attempts of a backup, each of which renews it.
const SUSPENSION: Duration = Duration::from_secs(15);
/// The time that pays for one unit of suspended time.
const SUSPENSION_COST: u32 = 4;
/// The most unpaid time. It allows one minute without interruption.
const SUSPENSION_DEBT_MAX: Duration = Duration::from_secs(195);
/// Number of latency buckets: four per power of two, from 64 us to over a minute.
const BUCKETS: usize = 84;

/// The controller that slows down background work while client latency is high.
#[derive(Debug)]
pub(crate) struct Throttle {
    /// The rate at which background work may run, in sixteenths of its full rate.
    share: u32,
    /// The normal 99th percentile of client latency. It starts at half the target, so that a node that starts during an
    /// overload does not take that latency as normal.
    baseline_p99: Duration,
    window_end: Instant,
    counts: [u32; BUCKETS],
    samples: u32,
    suspended_until: Instant,
    /// The time at which all suspensions so far are paid for.
    paid_at: Instant,
    /// The rate limit for the reads of transfers, backups and exports, which is adjusted at the end of each window.
    pub(crate) transfer_rate: TransferRate,
}

impl Default for Throttle {
    fn default() -> Self {
        Self {
            share: SHARE_MAX,
            baseline_p99: TARGET_P99 / 2,
            window_end: Instant::from_nanos(0),
            counts: [0; BUCKETS],
            samples: 0,
            suspended_until: Instant::default(),
            paid_at: Instant::default(),
            transfer_rate: TransferRate::default(),
        }
    }
}

impl Throttle {
    /// Records the latency of a finished client request that arrived at `started_at`.
    pub(crate) fn observe(&mut self, now: Instant, started_at: Instant) {
        self.advance(now);
        let bucket = bucket_of(now.since(started_at));
        if let Some(count) = self.counts.get_mut(bucket) {
            *count = count.saturating_add(1);
            self.samples = self.samples.saturating_add(1);
        }
    }

    /// Adjusts the allowed rate of background work and starts a new latency measurement window, if the current window
    /// has ended.
    pub(crate) fn advance(&mut self, now: Instant) {
        if now < self.window_end {
            return;
        }
        let p99 = self.p99();
        if self.samples == 0 || now.since(self.window_end) >= WINDOW {
            self.transfer_rate.remove_limit();
        } else {
            self.transfer_rate.adjust(p99);
        }
        let limit = TARGET_P99.max(self.baseline_p99 * 2);
        self.share = match p99 {
            Some(p99) if p99 > limit => (self.share / 2).max(SHARE_MIN),
            _ => (self.share + SHARE_STEP).min(SHARE_MAX),
        };
        if let Some(p99) = p99 {
            // The baseline closes half the gap in about 45 seconds, at which point twice the baseline exceeds `p99`.
            self.baseline_p99 = if p99 < self.baseline_p99 {
                p99
            } else {
                self.baseline_p99 + p99.saturating_sub(self.baseline_p99) / 64
            };
        }
        // Idle seconds count as windows with acceptable latency.
        let idle = now.since(self.window_end).as_secs().min(u64::from(SHARE_MAX));
        self.share = (self.share + SHARE_STEP * u32::try_from(idle).unwrap_or(SHARE_MAX)).min(SHARE_MAX);
        self.window_end = now.after(WINDOW);
        (self.counts, self.samples) = ([0; BUCKETS], 0);
    }

    /// Returns the rate at which background work may run, in thousandths of its full rate (62 to 1,000).
    pub(crate) fn share_permille(&self) -> u32 {
        self.share * 1_000 / SHARE_MAX
    }

    /// Returns how long to pause between two units of background work. The pause is `interval` at full speed and grows
    /// as the work is throttled.
    pub(crate) fn pause(&self, interval: Duration) -> Duration {
        interval * SHARE_MAX / self.share
    }

    /// Returns the time between the starts of two reads of transfers, backups or exports.
    pub(crate) fn read_pause(&self) -> Duration {
        // Clients that have just arrived must not wait for the end of the window.
        let rate = self.transfer_rate.limit().or((self.samples >= SAMPLES_MIN).then_some(RATE_MIN));
        rate.map_or(Duration::ZERO, |rate| self.transfer_rate.read_time(rate))
    }

    /// Returns how many background tasks may run concurrently. The limit is `max` at full speed and shrinks as the work
    /// is throttled, but never below 1.
    pub(crate) fn concurrency(&self, max: usize) -> usize {
        let share = usize::try_from(self.share).unwrap_or(1);
        let share_max = usize::try_from(SHARE_MAX).unwrap_or(1);
        (max * share / share_max).max(1)
    }

    /// Returns whether background work is being slowed down to protect client latency.
    pub(crate) fn is_throttled(&self) -> bool {
        self.share < SHARE_MAX
    }

    /// Suspends moves and repairs for [`SUSPENSION`], unless that has happened too often.
    pub(crate) fn suspend(&mut self, now: Instant) {
        let until = now.after(SUSPENSION);
        let added = until.since(self.suspended_until.max(now));
        let paid_at = self.paid_at.max(now).after(added * SUSPENSION_COST);
        if paid_at.since(now) <= SUSPENSION_DEBT_MAX {
            self.suspended_until = until;
            self.paid_at = paid_at;
        }
    }

    /// Returns whether moves and repairs must send no further items.
    pub(crate) fn is_suspended(&self, now: Instant) -> bool {
        now < self.suspended_until
    }

    /// Returns an upper bound for the 99th percentile latency of the current window, or `None` if there are too few
    /// samples.
    fn p99(&self) -> Option<Duration> {
        if self.samples < SAMPLES_MIN {
            return None;
        }
        let beyond = self.samples / 100;
        let mut above = 0;
        let slow = |(_, count): &(usize, &u32)| {
            above += **count;
            above > beyond
        };
        self.counts.iter().enumerate().rev().find(slow).map(|(bucket, _)| upper_bound(bucket))
    }
}

/// Returns the highest latency that `bucket` counts.
fn upper_bound(bucket: usize) -> Duration {
    BUCKET_BOUNDS.get(bucket).copied().unwrap_or(Duration::MAX)
}

/// Returns the index of the bucket that counts `latency`.
fn bucket_of(latency: Duration) -> usize {
    BUCKET_BOUNDS.partition_point(|edge| latency > *edge).min(BUCKETS - 1)
}

/// The inclusive upper bound of each latency bucket, starting at 64 us with four steps per power of two.
static BUCKET_BOUNDS: [Duration; BUCKETS] = {
    let mut edges = [Duration::ZERO; BUCKETS];
    let mut bucket = 0;
    while bucket < BUCKETS {
        edges[bucket] = Duration::from_micros((16 * (4 + bucket as u64 % 4)) << (bucket / 4));
        bucket += 1;
    }
    edges
};

const _: () = assert!(SHARE_MIN > 0, "background work must never stop");
const _: () = assert!(SHARE_MAX.is_multiple_of(SHARE_STEP));

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Simulates one second of `count` requests for each latency (in ms), and returns the share after each second.
    fn run_seconds(throttle: &mut Throttle, from: u64, latencies: &[u64], count: u32) -> Vec<u32> {
        let mut shares = Vec::new();
        for (second, millis) in (from..).zip(latencies) {
            let now = Instant::from_nanos(second * 1_000_000_000 + 500_000_000);
            let started_at = Instant::from_nanos(now.as_nanos() - millis * 1_000_000);
            for _ in 0..count {
                throttle.observe(now, started_at);
            }
            throttle.advance(Instant::from_nanos(now.as_nanos() + 1_000_000_000));
            shares.push(throttle.share);
        }
        shares
    }

    #[test]
    fn share_halves_under_high_latency_and_recovers_gradually() {
        let mut throttle = Throttle::default();
        assert_eq!(run_seconds(&mut throttle, 1, &[2, 2], 100), [16, 16]);
        assert_eq!(run_seconds(&mut throttle, 10, &[100; 6], 100), [8, 4, 2, 1, 1, 1], "the share never reaches 0");
        assert_eq!(run_seconds(&mut throttle, 26, &[2; 3], 100), [16; 3], "the share recovers while idle");
        assert_eq!(run_seconds(&mut throttle, 30, &[100; 4], 100), [8, 4, 2, 1]);
        let mut now = Instant::from_nanos(34 * 1_000_000_000 + 600_000_000);
        let mut steps = Vec::new();
        while throttle.is_throttled() {
            now = now.after(Duration::from_millis(999));
            throttle.advance(now);
            now = now.after(Duration::from_millis(1));
            throttle.advance(now);
            steps.push(throttle.share);
        }
        assert!(steps.is_sorted() && steps.len() <= 8, "{steps:?}");
    }

    #[test]
    fn throttles_at_two_percent_slow_requests_but_not_one() {
        for (slow, share) in [(1, SHARE_MAX), (2, SHARE_MAX / 2)] {
            let mut throttle = Throttle::default();
            throttle.advance(Instant::from_nanos(1));
            let now = Instant::from_nanos(900_000_000);
            for at in 0..100 {
                let latency = if at < slow { 500_000_000 } else { 1_000_000 };
                throttle.observe(now, Instant::from_nanos(now.as_nanos() - latency));
            }
            throttle.advance(Instant::from_nanos(1_000_000_002));
            assert_eq!(throttle.share, share, "{slow}% slow requests");
        }
    }

    #[test]
    fn sustained_high_latency_becomes_the_baseline() {
        let mut throttle = Throttle::default();
        run_seconds(&mut throttle, 1, &[5, 5], 100);
        let shares = run_seconds(&mut throttle, 3, &[300; 60], 100);
        assert!(shares.contains(&SHARE_MIN), "background work is throttled at first: {shares:?}");
        assert_eq!(shares.last(), Some(&SHARE_MAX), "the share recovers as the baseline rises: {shares:?}");
        let shares = run_seconds(&mut throttle, 63, &[5, 5, 5, 100], 100);
        assert_eq!(shares.last(), Some(&(SHARE_MAX / 2)), "the baseline drops immediately: {shares:?}");
    }

    /// Regression test: idle nodes refilled a replaced disk at only 15 MiB/s because they had recently served clients.
    #[test]
    fn transfer_rate_limit_is_removed_when_clients_are_idle() {
        let mut throttle = Throttle::default();
        run_seconds(&mut throttle, 1, &[2], 100);
        assert!(throttle.read_pause() > Duration::ZERO);
        throttle.advance(Instant::from_nanos(4_000_000_000));
        assert_eq!(throttle.read_pause(), Duration::ZERO);
    }

    #[test]
    fn endless_suspensions_take_one_minute_and_then_a_quarter_of_the_time() {
        let mut throttle = Throttle::default();
        let suspend = |second: u64| {
            let now = Instant::from_nanos(second * 1_000_000_000);
            throttle.suspend(now);
            throttle.is_suspended(now)
        };
        let seconds: Vec<bool> = (0..3_660).map(suspend).collect();
        assert_eq!(seconds.iter().position(|is_suspended| !is_suspended), Some(60));
        let later = seconds[60..].iter().filter(|is_suspended| **is_suspended).count();
        assert!((885..=915).contains(&later), "{later}");
    }

    #[test]
    fn window_with_too_few_samples_does_not_throttle() {
        let mut throttle = Throttle::default();
        assert_eq!(run_seconds(&mut throttle, 1, &[900; 5], SAMPLES_MIN - 1), [SHARE_MAX; 5]);
    }

    #[test]
    fn buckets_cover_all_latencies_within_25_percent() {
        assert!(upper_bound(BUCKETS - 1) > Duration::from_mins(1));
        for bucket in 1..BUCKETS {
            let below = upper_bound(bucket - 1);
            let edge = upper_bound(bucket);
            assert!(below < edge && edge <= below * 5 / 4, "{below:?} {edge:?}");
            assert_eq!(bucket_of(edge), bucket);
            assert_eq!(bucket_of(below + Duration::from_nanos(1)), bucket);
        }
        assert_eq!(bucket_of(Duration::MAX), BUCKETS - 1);
    }

    proptest! {
        /// For any sequence of requests, the share stays positive, and it recovers fully once clients are idle.
        #[test]
        fn share_stays_in_bounds_and_recovers_when_idle(
            events in prop::collection::vec((0_u64..3_000, 0_u64..70_000, 1_u32..200), 0..100),
        ) {
            let mut throttle = Throttle::default();
            let mut now = Instant::from_nanos(100_000_000_000);
            for (passed, latency, count) in events {
                now = now.after(Duration::from_millis(passed));
                for _ in 0..count {
                    throttle.observe(now, Instant::from_nanos(now.as_nanos().saturating_sub(latency * 1_000_000)));
                }
                prop_assert!((SHARE_MIN..=SHARE_MAX).contains(&throttle.share));
                prop_assert!(throttle.concurrency(16) >= 1 && throttle.concurrency(64) <= 64);
                prop_assert!(throttle.pause(Duration::from_millis(10)) <= Duration::from_millis(160));
            }
            throttle.advance(now.after(WINDOW));
            throttle.advance(now.after(WINDOW + RECOVERY));
            prop_assert!(!throttle.is_throttled());
        }
    }
}
