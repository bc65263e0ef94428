//! Computes request rates and latency quantiles from two stats snapshots of a node.

use std::time::Duration;

use quorate_protocol::wire::{HistogramBucket, NodeStatsReply, OperationCounts, ShardStatsReply};

/// The maximum age of a busy shard's stats snapshot when it is requested (`server/state/shard_report.rs`). An idle
/// shard's snapshot can be much older.
const SNAPSHOT_AGE_MAX: Duration = Duration::from_millis(250);

/// A node's request rates, latencies and queue depth over one polling interval.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct NodeRates {
    pub(super) gets: OperationRates,
    pub(super) puts: OperationRates,
    /// The number of requests in flight at the end of the interval.
    pub(super) in_flight: u64,
    /// The 99th percentile of the number of inputs queued per iteration of a shard's event loop, or `None` if no
    /// iteration ran.
    pub(super) queued: Option<u64>,
}

/// The rates and latencies of one request type (get or put) over one polling interval.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct OperationRates {
    /// The requests started per second.
    pub(super) started: f64,
    /// The requests failed per second.
    pub(super) failed: f64,
    /// The median latency, or `None` if no request succeeded.
    pub(super) p50: Option<Duration>,
    pub(super) p99: Option<Duration>,
}

impl NodeRates {
    /// Returns the combined gets and puts per second.
    pub(super) fn requests(&self) -> f64 {
        self.gets.started + self.puts.started
    }

    /// Returns the combined failed gets and puts per second.
    pub(super) fn failures(&self) -> f64 {
        self.gets.failed + self.puts.failed
    }

    /// Returns the higher of the p99 latencies of gets and puts.
    pub(super) fn p99(&self) -> Option<Duration> {
        self.gets.p99.max(self.puts.p99)
    }

    /// Computes a node's request rates from two stats snapshots that were requested `interval` apart. A shard whose
    /// clock went backward has restarted and is skipped.
    pub(super) fn between(before: &NodeStatsReply, after: &NodeStatsReply, interval: Duration) -> Self {
        let mut rates = Self::default();
        let mut gets = LatencyHistogram::default();
        let mut puts = LatencyHistogram::default();
        let mut queued = LatencyHistogram::default();
        for now in &after.shards {
            rates.in_flight += now.in_flight;
            let earlier = before.shards.iter().find(|earlier| earlier.shard == now.shard);
            let Some(earlier) = earlier.filter(|earlier| earlier.at_ns <= now.at_ns) else { continue };
            let seconds = elapsed(earlier, now, interval).as_secs_f64();
            rates.gets.add(&earlier.gets, &now.gets, seconds);
            rates.puts.add(&earlier.puts, &now.puts, seconds);
            gets.add(&earlier.gets.times, &now.gets.times);
            puts.add(&earlier.puts.times, &now.puts.times);
            queued.add(&earlier.queued, &now.queued);
        }
        let time = |buckets: &LatencyHistogram, percent| buckets.quantile(percent).map(Duration::from_nanos);
        (rates.gets.p50, rates.gets.p99) = (time(&gets, 50), time(&gets, 99));
        (rates.puts.p50, rates.puts.p99) = (time(&puts, 50), time(&puts, 99));
        rates.queued = queued.quantile(99);
        rates
    }
}

impl OperationRates {
    fn add(&mut self, before: &OperationCounts, after: &OperationCounts, seconds: f64) {
        if seconds > 0.0 {
            self.started += after.started.saturating_sub(before.started) as f64 / seconds;
            self.failed += after.failed.saturating_sub(before.failed) as f64 / seconds;
        }
    }
}

/// Returns the time over which a shard's counters grew between two snapshots. An idle shard's first snapshot may be
/// very old, so the result is capped at slightly more than the polling interval.
fn elapsed(before: &ShardStatsReply, after: &ShardStatsReply, interval: Duration) -> Duration {
    Duration::from_nanos(after.at_ns.saturating_sub(before.at_ns)).min(interval + SNAPSHOT_AGE_MAX)
}

/// A histogram from which `quorate top` estimates a node's percentiles for one polling interval. The buckets are merged
/// across shards and sorted by upper bound.
#[derive(Debug, Default)]
struct LatencyHistogram(Vec<HistogramBucket>);

impl LatencyHistogram {
    fn add(&mut self, before: &[HistogramBucket], after: &[HistogramBucket]) {
        for bucket in after {
            let earlier = before.iter().find(|earlier| earlier.up_to == bucket.up_to).map_or(0, |bucket| bucket.count);
            let count = bucket.count.saturating_sub(earlier);
            match self.0.binary_search_by_key(&bucket.up_to, |existing| existing.up_to) {
                Ok(at) => {
                    if let Some(existing) = self.0.get_mut(at) {
                        existing.count += count;
                    }
                }
                Err(at) => self.0.insert(at, HistogramBucket { up_to: bucket.up_to, count }),
            }
        }
    }

    /// Estimates a percentile by linear interpolation within its bucket. Values in the overflow bucket are reported as
    /// the highest finite bound.
    fn quantile(&self, percent: u64) -> Option<u64> {
        let total: u64 = self.0.iter().map(|bucket| bucket.count).sum();
        if total == 0 {
            return None;
        }
        let rank = (u128::from(total) * u128::from(percent)).div_ceil(100).max(1);
        let mut below = 0_u128;
        let mut bound = 0;
        for bucket in &self.0 {
            let count = u128::from(bucket.count);
            if below + count >= rank {
                if bucket.up_to == u64::MAX {
                    return Some(bound);
                }
                let offset = u128::from(bucket.up_to - bound) * (rank - below) / count.max(1);
                return Some(bound + u64::try_from(offset).unwrap_or(0));
            }
            below += count;
            bound = bucket.up_to;
        }
        Some(bound)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn buckets(counts: [u64; 3]) -> Vec<HistogramBucket> {
        [1_000_000, 2_000_000, u64::MAX]
            .into_iter()
            .zip(counts)
            .map(|(up_to, count)| HistogramBucket { up_to, count })
            .collect()
    }

    fn shard(shard: u16, at_ms: u64, started: u64, times: [u64; 3]) -> ShardStatsReply {
        let gets = OperationCounts { started, succeeded: started, failed: started / 10, times: buckets(times) };
        let puts = OperationCounts::default();
        ShardStatsReply { shard, at_ns: at_ms * 1_000_000, gets, puts, in_flight: 3, queued: buckets([started, 0, 0]) }
    }

    fn node(shards: Vec<ShardStatsReply>) -> NodeStatsReply {
        NodeStatsReply { shards }
    }

    #[test]
    fn rates_sum_all_shards_using_their_own_clocks() {
        let before = node(vec![shard(0, 1_000, 100, [100, 0, 0]), shard(1, 900, 0, [0, 0, 0])]);
        let after = node(vec![shard(0, 2_000, 600, [500, 100, 0]), shard(1, 1_400, 250, [250, 0, 0])]);
        let rates = NodeRates::between(&before, &after, SECOND);
        assert!((rates.gets.started - 1_000.0).abs() < 1e-6, "expected 500 in 1 s plus 250 in 0.5 s: {rates:?}");
        assert!((rates.failures() - 100.0).abs() < 1e-6, "{rates:?}");
        assert_eq!((rates.in_flight, rates.puts.p99), (6, None));
        assert!(rates.gets.p50.is_some_and(|p50| p50 < Duration::from_millis(1)), "{rates:?}");
        assert!(rates.gets.p99.is_some_and(|p99| (1_900..=2_000).contains(&p99.as_micros())), "{rates:?}");
        assert!(rates.queued.is_some());
    }

    /// A shard that was idle for a minute has a minute-old snapshot, but its new requests arrived in the last second.
    #[test]
    fn idle_time_does_not_dilute_the_rate() {
        let before = node(vec![shard(0, 1_000, 0, [0, 0, 0])]);
        let after = node(vec![shard(0, 61_000, 125, [125, 0, 0])]);
        let rates = NodeRates::between(&before, &after, SECOND);
        assert!((rates.gets.started - 100.0).abs() < 1e-6, "{rates:?}");
    }

    #[test]
    fn idle_restarted_and_new_shards_have_zero_rates() {
        let idle = node(vec![shard(0, 1_000, 100, [100, 0, 0])]);
        let rates = NodeRates::between(&idle, &idle, SECOND);
        assert_eq!((rates.requests(), rates.p99(), rates.queued), (0.0, None, None));
        let restarted = node(vec![shard(0, 500, 7, [7, 0, 0])]);
        assert_eq!(NodeRates::between(&idle, &restarted, SECOND).gets, OperationRates::default());
        let new = node(vec![shard(1, 2_000, 7, [7, 0, 0])]);
        assert_eq!(NodeRates::between(&idle, &new, SECOND).gets, OperationRates::default());
    }

    #[test]
    fn quantile_interpolates_and_clamps_the_overflow_bucket() {
        let mut times = LatencyHistogram::default();
        times.add(&[], &buckets([50, 50, 0]));
        assert_eq!((times.quantile(50), times.quantile(75)), (Some(1_000_000), Some(1_500_000)));
        times.add(&[], &buckets([0, 0, 900]));
        assert_eq!(times.quantile(99), Some(2_000_000), "the overflow bucket reports its lower bound");
        assert_eq!(LatencyHistogram::default().quantile(99), None);
    }
}
