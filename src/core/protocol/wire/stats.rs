//! Cumulative node stats for live monitoring. Rates and quantiles are computed from two consecutive snapshots.
//!
//! This is a control message, encoded with postcard. It takes less than 1 KiB per shard.

use serde::{Deserialize, Serialize};

use crate::types::{Histogram, Scale};

/// The cumulative request stats of all shards on a node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeStatsReply {
    /// The stats of each shard that has published any.
    pub shards: Vec<ShardStatsReply>,
}

/// One shard's request counters and histograms since it started.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ShardStatsReply {
    /// The index of the shard within its node.
    pub shard: u16,
    /// The time of the snapshot in nanoseconds on the process's monotonic clock. A decrease indicates a restart.
    pub at_ns: u64,
    /// The stats of client reads.
    pub gets: OperationCounts,
    /// The stats of client writes.
    pub puts: OperationCounts,
    /// The number of requests in progress.
    pub in_flight: u64,
    /// A histogram of the number of inputs that were waiting each time the shard polled its inbox.
    pub queued: Vec<HistogramBucket>,
}

/// The counters and latency histogram for one kind of client request.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct OperationCounts {
    /// The number of requests that this shard started to coordinate.
    pub started: u64,
    /// The number of requests that succeeded.
    pub succeeded: u64,
    /// The number of requests that failed.
    pub failed: u64,
    /// The latency histogram of successful requests, in nanoseconds.
    pub times: Vec<HistogramBucket>,
}

/// One non-cumulative bucket of a histogram.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistogramBucket {
    /// The inclusive upper bound, or `u64::MAX` for the overflow bucket.
    pub up_to: u64,
    /// The number of samples in the bucket.
    pub count: u64,
}

/// Returns all buckets of a histogram in their wire form, including empty ones.
#[must_use]
pub fn buckets_of<S: Scale>(histogram: &Histogram<S>) -> Vec<HistogramBucket> {
    histogram.buckets().map(|(up_to, count)| HistogramBucket { up_to, count }).collect()
}
