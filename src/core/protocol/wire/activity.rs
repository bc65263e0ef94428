//! A node's recent client requests and its used disk space, for the web console.
//!
//! A request is counted once, by the node and the interface that received it from the client. The requests that it
//! causes inside the cluster are not counted. Samples have a position instead of a timestamp, so those of different
//! nodes line up to within one [`SAMPLE_INTERVAL`] even if their clocks are wrong.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::FailureCode;
use crate::types::{Scale as _, Seconds};

/// The time that one [`RequestSample`] normally covers.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// The number of samples that a node keeps, which cover 15 minutes.
pub const SAMPLES_MAX: usize = 180;
/// The number of latency buckets: those of [`Seconds`], and one for longer times.
const BUCKETS: usize = Seconds::BOUNDS.len() + 1;

named_enum! {
    /// The interface through which a client sent a request.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum ClientInterface {
        /// The native protocol of the Rust client and the command line.
        Quic = "quic",
        /// The HTTP API.
        Http = "http",
        /// The S3 API.
        S3 = "s3",
        /// The DynamoDB API.
        DynamoDb = "dynamodb",
    }
}

/// The result of a client request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestOutcome {
    /// The request was served after this time. The answer may be that an item is absent or that a condition is false.
    Served(Duration),
    /// The cluster could not serve the request, or rejected it because of overload, a quota or a full disk.
    Failed,
    /// The request was invalid or not authorized.
    Invalid,
}

impl From<FailureCode> for RequestOutcome {
    fn from(code: FailureCode) -> Self {
        if code.is_retryable() || code.may_have_applied() { Self::Failed } else { Self::Invalid }
    }
}

/// Counts of finished client requests. Unlike rates and percentiles, those of several nodes can be added.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RequestCounts {
    /// The number of requests per [`ClientInterface`], including errors.
    requests: [u64; 4],
    failed: u64,
    invalid: u64,
    /// The number of served requests per latency bucket.
    latencies: [u64; BUCKETS],
}

impl RequestCounts {
    /// Counts one request.
    pub fn record(&mut self, interface: ClientInterface, outcome: RequestOutcome) {
        self.requests[interface as usize] += 1;
        match outcome {
            RequestOutcome::Served(latency) => {
                let nanos = u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX);
                self.latencies[Seconds::BOUNDS.partition_point(|bound| *bound < nanos)] += 1;
            }
            RequestOutcome::Failed => self.failed += 1,
            RequestOutcome::Invalid => self.invalid += 1,
        }
    }

    /// Adds the requests of `other`.
    pub fn merge(&mut self, other: &Self) {
        self.combine(other, u64::saturating_add);
    }

    /// Returns the requests that were counted after `earlier`.
    #[must_use]
    pub fn since(mut self, earlier: &Self) -> Self {
        self.combine(earlier, u64::saturating_sub);
        self
    }

    fn combine(&mut self, other: &Self, operation: impl Fn(u64, u64) -> u64) {
        let requests = self.requests.iter_mut().zip(&other.requests);
        for (count, other) in requests.chain(self.latencies.iter_mut().zip(&other.latencies)) {
            *count = operation(*count, *other);
        }
        self.failed = operation(self.failed, other.failed);
        self.invalid = operation(self.invalid, other.invalid);
    }

    /// Returns the number of requests through `interface`, including errors.
    #[must_use]
    pub const fn requests(&self, interface: ClientInterface) -> u64 {
        self.requests[interface as usize]
    }

    /// Returns the number of requests with the outcome [`RequestOutcome::Failed`].
    #[must_use]
    pub const fn failed(&self) -> u64 {
        self.failed
    }

    /// Returns the number of requests with the outcome [`RequestOutcome::Invalid`].
    #[must_use]
    pub const fn invalid(&self) -> u64 {
        self.invalid
    }

    /// Estimates a latency percentile of the served requests by linear interpolation within its bucket, as Prometheus
    /// does. The result is at most the highest bound of [`Seconds`]. Returns `None` if no request was served.
    #[must_use]
    pub fn percentile(&self, percent: u8) -> Option<Duration> {
        let total: u128 = self.latencies.iter().map(|count| u128::from(*count)).sum();
        // Ranks are in hundredths of a request.
        let mut rank = total * u128::from(percent);
        if rank == 0 {
            return None;
        }
        let mut lower = 0;
        for (upper, count) in Seconds::BOUNDS.iter().zip(self.latencies) {
            let width = 100 * u128::from(count);
            if rank <= width {
                let offset = u64::try_from(u128::from(upper - lower) * rank / width).ok()?;
                return Some(Duration::from_nanos(lower + offset));
            }
            rank -= width;
            lower = *upper;
        }
        Some(Duration::from_nanos(lower))
    }
}

/// Counts of the transactions and stream reads of the DynamoDB API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DynamoDbCounts {
    /// The transactions that committed.
    pub commits: u64,
    /// The transactions that were canceled because another one held an item.
    pub conflicts: u64,
    /// The replies to `GetRecords` that had records.
    pub stream_reads: u64,
    /// The sum over those replies of the age of the first record, in milliseconds.
    pub stream_lag_millis: u64,
}

impl DynamoDbCounts {
    /// Applies `operation` to each pair of counts.
    #[must_use]
    pub fn combine(self, other: Self, operation: fn(u64, u64) -> u64) -> Self {
        Self {
            commits: operation(self.commits, other.commits),
            conflicts: operation(self.conflicts, other.conflicts),
            stream_reads: operation(self.stream_reads, other.stream_reads),
            stream_lag_millis: operation(self.stream_lag_millis, other.stream_lag_millis),
        }
    }
}

/// The client requests that a node finished in one interval.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RequestSample {
    /// The actual length of the interval in milliseconds, or 0 if the node was paused and took no sample.
    pub duration_ms: u32,
    /// The requests.
    pub counts: RequestCounts,
    /// The details of the DynamoDB requests among them.
    pub dynamodb: DynamoDbCounts,
}

/// The reply to an `Activity` request.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeActivity {
    /// One sample per [`SAMPLE_INTERVAL`] since the process started, newest first. Readers use the first
    /// [`SAMPLES_MAX`].
    pub samples: Vec<RequestSample>,
    /// The used bytes of the data directory's file system, if known.
    pub disk_used: Option<u64>,
    /// An ID that is equal on nodes that share this file system, if known.
    pub file_system: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn served(count: usize, latency: Duration) -> RequestCounts {
        let mut counts = RequestCounts::default();
        (0..count).for_each(|_| counts.record(ClientInterface::Quic, RequestOutcome::Served(latency)));
        counts
    }

    #[test]
    fn percentiles_of_merged_counts_weigh_each_request_equally() {
        let fast = served(1_000, Duration::from_millis(1));
        let mut all = served(1_000, Duration::MAX);
        all.merge(&fast);
        assert_eq!(all.percentile(25), Some(Duration::from_micros(750)));
        assert_eq!(all.percentile(50), Some(Duration::from_millis(1)));
        assert_eq!(all.percentile(99), Some(Duration::from_secs(10)));
        assert_eq!(all.since(&fast), served(1_000, Duration::MAX));
        assert_eq!(RequestCounts::default().percentile(50), None);
    }

    #[test]
    fn largest_counts_do_not_overflow() {
        let mut counts = RequestCounts { latencies: [u64::MAX; BUCKETS], ..RequestCounts::default() };
        counts.merge(&served(1, Duration::ZERO));
        assert_eq!(counts.percentile(50), Some(Duration::from_millis(10)));
    }
}
