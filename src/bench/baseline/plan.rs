//! Parameters of a baseline measurement: operations, value sizes and concurrency.

use std::path::PathBuf;
use std::time::Duration;

use super::error::BaselineError;
use crate::report::{ClusterInfo, Report, RunReport};
use crate::settings::{Pacing, ValueSize};

/// Maximum number of concurrent requests when benchmarking QUIC and RocksDB alone. Beyond it, frames with the largest
/// values would exceed a QUIC stream's capacity, and the result would measure queueing.
const IN_FLIGHT_MAX: usize = 4096;

/// Maximum value size when benchmarking QUIC and RocksDB alone. Nodes send larger values in different messages and on a
/// separate QUIC stream.
const VALUE_BYTES_MAX: usize = 64 * 1024;

/// Parameters for measuring the CPU cost of QUIC and RocksDB alone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BaselinePlan {
    /// The value sizes to measure, in bytes.
    pub value_bytes: Vec<usize>,
    /// The numbers of concurrent requests to measure, across the entire cluster.
    pub in_flight: Vec<usize>,
    /// Number of nodes among which the requests are divided.
    pub nodes: usize,
    /// Replication factor (N).
    pub replicas: u8,
    /// Number of replies that a read needs (R).
    pub read_quorum: u8,
    /// Number of partitions, each with its own column family.
    pub partitions: u16,
    /// Number of distinct keys in the store.
    pub keys: usize,
    /// Duration of each transport or storage measurement. A warmup of half this time precedes it.
    pub time: Duration,
    /// Parent of the store's temporary directory. Defaults to the system's temporary directory.
    pub dir: Option<PathBuf>,
}

impl Default for BaselinePlan {
    fn default() -> Self {
        Self {
            value_bytes: vec![128, 1024],
            in_flight: vec![256, 64, 1],
            nodes: 3,
            replicas: 3,
            read_quorum: 2,
            partitions: 64,
            keys: 20_000,
            time: Duration::from_secs(1),
            dir: None,
        }
    }
}

impl BaselinePlan {
    /// Returns a plan for measuring QUIC and RocksDB alone at the value sizes and concurrency levels in `report`, or
    /// `None` if none of its benchmark runs can be measured this way.
    #[must_use]
    pub fn for_report(report: &Report) -> Option<Self> {
        let supported = report.runs.iter().filter(|run| {
            run.settings.mix.scan == 0
                && mean_value_bytes(run) <= VALUE_BYTES_MAX as f64
                && mean_in_flight(run).is_some()
        });
        // If there are closed-loop runs, open-loop runs reuse the closest of their steps.
        let (closed, open): (Vec<&RunReport>, Vec<&RunReport>) =
            supported.partition(|run| run.settings.pace == Pacing::Closed);
        let mut value_bytes: Vec<usize> =
            closed.iter().chain(&open).map(|run| round_to_usize(mean_value_bytes(run))).collect();
        let runs = if closed.is_empty() { open } else { closed };
        let depths = runs.iter().filter_map(|run| mean_in_flight(run));
        let mut in_flight: Vec<usize> = depths.map(|depth| round_to_usize(depth).clamp(1, IN_FLIGHT_MAX)).collect();
        for values in [&mut value_bytes, &mut in_flight] {
            values.sort_unstable();
            values.dedup();
        }
        let ClusterInfo { nodes, partitions, replicas, read_quorum, .. } = report.cluster;
        // Highest concurrency first, as in the suite's table.
        in_flight.reverse();
        (!value_bytes.is_empty()).then(|| Self {
            value_bytes,
            in_flight,
            nodes,
            replicas,
            read_quorum,
            partitions: u16::try_from(partitions).unwrap_or(u16::MAX),
            ..Self::default()
        })
    }
}

pub(super) fn check(plan: &BaselinePlan) -> Result<(), BaselineError> {
    let reject = |reason: &str| Err(BaselineError::Plan(reason.to_owned()));
    if plan.value_bytes.is_empty() || plan.in_flight.is_empty() {
        return reject("a baseline needs at least one value size and one number of requests in flight");
    }
    if plan.in_flight.contains(&0) || plan.in_flight.iter().any(|count| *count > IN_FLIGHT_MAX) {
        return Err(BaselineError::Plan(format!("requests in flight must be from 1 to {IN_FLIGHT_MAX}")));
    }
    if plan.value_bytes.iter().any(|bytes| *bytes > VALUE_BYTES_MAX) {
        return Err(BaselineError::Plan(format!(
            "`bench baseline` supports values of at most {VALUE_BYTES_MAX} bytes"
        )));
    }
    if plan.nodes == 0 || plan.partitions == 0 || plan.keys == 0 || plan.time.is_zero() {
        return reject("the duration and the numbers of nodes, partitions and keys of a baseline must not be zero");
    }
    if plan.replicas == 0 || plan.read_quorum == 0 || plan.read_quorum > plan.replicas {
        return reject("the read quorum of a baseline must be between 1 and the replication factor");
    }
    Ok(())
}

/// Returns the mean size in bytes of the values in a benchmark run.
pub(super) fn mean_value_bytes(run: &RunReport) -> f64 {
    match run.settings.value {
        ValueSize::Fixed(bytes) => bytes as f64,
        ValueSize::Uniform { min, max } => f64::midpoint(min as f64, max as f64),
    }
}

/// Returns the mean number of concurrent requests in a benchmark run. For an open-loop run, the number is derived from
/// the mean service time, and is `None` if the report lacks that statistic.
pub(super) fn mean_in_flight(run: &RunReport) -> Option<f64> {
    match run.settings.pace {
        Pacing::Closed => Some(run.settings.in_flight as f64),
        // Little's law: concurrency is the arrival rate times the mean service time.
        Pacing::Constant(rate) | Pacing::Poisson(rate) => Some(rate * run.all().ok()?.service.mean() / 1e6),
    }
}

/// Rounds a value size or concurrency to an integer of at most `VALUE_BYTES_MAX`.
fn round_to_usize(value: f64) -> usize {
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the value is clamped first")]
    let rounded = value.clamp(0.0, VALUE_BYTES_MAX as f64).round() as usize;
    rounded
}

/// An operation type whose minimum CPU cost the baseline benchmark measures: put or get.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BaselineOp {
    /// A write of one item that carries the causal context returned by its previous write.
    Put,
    /// A read of one item.
    Get,
}

impl BaselineOp {
    /// Returns the operation's name in reports.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Get => "get",
        }
    }

    /// Returns the number of requests and replies that one operation needs.
    #[must_use]
    pub fn messages(self, replicas: u8, read_quorum: u8) -> u32 {
        2 * self.accesses(replicas, read_quorum)
    }

    /// Returns the number of storage accesses per operation: N read-modify-writes for a put, R reads for a get.
    #[must_use]
    pub fn accesses(self, replicas: u8, read_quorum: u8) -> u32 {
        match self {
            Self::Put => replicas.into(),
            Self::Get => read_quorum.into(),
        }
    }

    /// Returns an operation's minimum CPU time in microseconds, given the cost of a round trip and a storage access.
    #[must_use]
    pub fn min_cpu_us(self, (replicas, read_quorum): (u8, u8), echo_us: f64, storage_us: f64) -> f64 {
        let round_trips = f64::from(self.messages(replicas, read_quorum)) / 2.0;
        round_trips * echo_us + f64::from(self.accesses(replicas, read_quorum)) * storage_us
    }
}
