//! What a floor is measured for: operations, sizes of values, requests in flight.

use std::path::PathBuf;
use std::time::Duration;

use super::error::BaselineError;
use crate::report::{ClusterInfo, Report, RunReport};
use crate::settings::{Pacing, ValueSize};

/// More frames than a lane holds: at the largest value they would wait for each other, not for the echo.
const IN_FLIGHT_MAX: usize = 4096;

/// Larger values take the bulk lane in pieces, and their operations have other messages than these.
const VALUE_BYTES_MAX: usize = 64 * 1024;

/// What is measured.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BaselinePlan {
    /// Sizes of values, bytes.
    pub value_bytes: Vec<usize>,
    /// Requests in flight, of the whole cluster.
    pub in_flight: Vec<usize>,
    /// Nodes that share them.
    pub nodes: usize,
    /// Copies of an item.
    pub replicas: u8,
    /// Answers that a read waits for.
    pub read_quorum: u8,
    /// Partitions, a column family each.
    pub partitions: u16,
    /// Different keys in the store.
    pub keys: usize,
    /// Time for each of the parts of a step; half as long before it is not counted.
    pub time: Duration,
    /// Where the store's own directory is made. Default: the system's temporary directory.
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
    /// What stands beside these runs: their sizes of values and their requests in flight; none when the floor knows
    /// nothing of any.
    #[must_use]
    pub fn for_report(report: &Report) -> Option<Self> {
        let supported = report.runs.iter().filter(|run| {
            run.settings.mix.scan == 0
                && mean_value_bytes(run) <= VALUE_BYTES_MAX as f64
                && mean_in_flight(run).is_some()
        });
        // Open loops stand beside the nearest closed one, where there are any.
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
        // Deeper first, as the table of a suite has it.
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
        return reject("a floor needs at least one size of values and one number of requests in flight");
    }
    if plan.in_flight.contains(&0) || plan.in_flight.iter().any(|count| *count > IN_FLIGHT_MAX) {
        return Err(BaselineError::Plan(format!("requests in flight: from 1 to {IN_FLIGHT_MAX}")));
    }
    if plan.value_bytes.iter().any(|bytes| *bytes > VALUE_BYTES_MAX) {
        return Err(BaselineError::Plan(format!("values of a floor have at most {VALUE_BYTES_MAX} bytes")));
    }
    if plan.nodes == 0 || plan.partitions == 0 || plan.keys == 0 || plan.time.is_zero() {
        return reject("nodes, partitions, keys and time of a floor must be at least one");
    }
    if plan.replicas == 0 || plan.read_quorum == 0 || plan.read_quorum > plan.replicas {
        return reject("a floor needs at least one copy, and reads from at most as many as there are");
    }
    Ok(())
}

/// Bytes of a run's values, on average.
pub(super) fn mean_value_bytes(run: &RunReport) -> f64 {
    match run.settings.value {
        ValueSize::Fixed(bytes) => bytes as f64,
        ValueSize::Uniform { min, max } => f64::midpoint(min as f64, max as f64),
    }
}

/// Requests of a run that are under way at once; none of a run that has no sum.
pub(super) fn mean_in_flight(run: &RunReport) -> Option<f64> {
    match run.settings.pace {
        Pacing::Closed => Some(run.settings.in_flight as f64),
        // Little's law: as many are under way as come while one is.
        Pacing::Constant(rate) | Pacing::Poisson(rate) => Some(rate * run.all().ok()?.service.mean() / 1e6),
    }
}

/// A size or a number in flight as a whole number.
fn round_to_usize(value: f64) -> usize {
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "between its bounds it has neither")]
    let rounded = value.clamp(0.0, VALUE_BYTES_MAX as f64).round() as usize;
    rounded
}

/// What an operation is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BaselineOp {
    /// A write of one item with the context of its last.
    Put,
    /// A read of one item.
    Get,
}

impl BaselineOp {
    /// As reports have it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Get => "get",
        }
    }

    /// Messages of one operation, there and back.
    #[must_use]
    pub fn messages(self, replicas: u8, read_quorum: u8) -> u32 {
        2 * self.accesses(replicas, read_quorum)
    }

    /// Read-modify-writes, or reads, of one operation.
    #[must_use]
    pub fn accesses(self, replicas: u8, read_quorum: u8) -> u32 {
        match self {
            Self::Put => replicas.into(),
            Self::Get => read_quorum.into(),
        }
    }

    /// CPU that one operation needs at least, microseconds: the formula at the head of `baseline.rs`.
    #[must_use]
    pub fn min_cpu_us(self, (replicas, read_quorum): (u8, u8), echo_us: f64, storage_us: f64) -> f64 {
        let round_trips = f64::from(self.messages(replicas, read_quorum)) / 2.0;
        round_trips * echo_us + f64::from(self.accesses(replicas, read_quorum)) * storage_us
    }
}
