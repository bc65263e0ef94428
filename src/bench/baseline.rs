//! The baseline: the CPU cost of an operation if only transport and storage had a cost.
//!
//! Two components are measured on the same machine as the runs that they are compared with, right after those runs:
//!
//! - **Echo**: two threads exchange frames over one QUIC connection, with a node's endpoint, streams and settings.
//!   Requests and replies have their real sizes, but their bodies are not decoded.
//! - **Storage**: a node's store, with its column families, options and batches, and records of the real size.
//!
//! The cost of an operation follows from counting its messages, assuming that the coordinator is a replica:
//!
//! ```text
//!   put   client -> coordinator -> N - 1 others and back   2 N messages = N round trips, N read-modify-writes
//!   get   client -> coordinator -> R - 1 others and back   2 R messages = R round trips, R reads
//!
//!   operation_us = messages / 2 x echo_us + accesses x storage_us        N=3: put 3 + 3, get 2 + 2
//! ```
//!
//! All costs are microseconds of CPU time, summed over both ends and all threads. With `q` requests in flight, each
//! node coordinates `q / nodes`, which is used as the number of frames in flight per stream and of puts per batch. A
//! node that combines frames from several streams in one turn gets larger batches, but the difference is less than 10%
//! of the baseline.
//!
//! # Limitations
//!
//! The baseline excludes replication logic, versioning, checksums and the client. It shows how much CPU time QUIC and
//! RocksDB cost, and thus how much could be saved without replacing them. It also bypasses the item cache
//! (`storage/item_cache.rs`), so a cluster whose reads all hit that cache spends less on storage than its baseline.

use std::sync::atomic::AtomicBool;

use error::check_not_stopped;
use frames::SampleMessages;
use plan::{check, mean_in_flight, mean_value_bytes};

use crate::cluster::ScratchDir;
use crate::operations::OpMix;
use crate::report::{Baseline, BaselineStep, RunReport};

pub use error::BaselineError;
pub use plan::{BaselineOp, BaselinePlan};

mod disk;
mod echo;
mod error;
mod frames;
mod plan;

/// Measures the CPU cost of QUIC and RocksDB alone, as a baseline for benchmark results. Each combination of operation,
/// value size and concurrency in `plan` is one step, and `on_step` receives the result of each step.
///
/// A step measures QUIC round trips and storage accesses, which take 1.5 times `plan.time` each. The process must be
/// otherwise idle, because all of its CPU time is attributed to the step. Setting `stop` cancels between measurements.
pub fn measure(
    plan: &BaselinePlan,
    stop: &AtomicBool,
    mut on_step: impl FnMut(&BaselineStep),
) -> Result<Baseline, BaselineError> {
    check(plan)?;
    let quorums = (plan.replicas, plan.read_quorum);
    let mut steps = Vec::new();
    for &value_bytes in &plan.value_bytes {
        let messages = SampleMessages::new(value_bytes)?;
        let dir = ScratchDir::create(plan.dir.as_deref())?;
        // Share one store among all steps of a size: opening 64 column families takes longer than measuring.
        let disk = disk::measure(plan, &messages, &dir.path().join("baseline"), stop)?;
        for (operation, &in_flight) in
            operations().flat_map(|operation| plan.in_flight.iter().map(move |q| (operation, q)))
        {
            check_not_stopped(stop)?;
            let stream_frames = in_flight.div_ceil(plan.nodes);
            let echo = echo::measure(&messages.round_trips(operation, quorums), stream_frames, plan.time)?;
            let batch = if operation == BaselineOp::Put { stream_frames } else { 1 };
            let storage_us = disk.cost_us(operation, batch);
            let measured = BaselineStep {
                operation: operation.name().to_owned(),
                value_bytes,
                in_flight,
                stream_frames,
                echo_us: echo.cpu_us,
                echo_rate: echo.rate,
                storage_us,
                batch,
                operation_us: operation.min_cpu_us(quorums, echo.cpu_us, storage_us),
            };
            on_step(&measured);
            steps.push(measured);
        }
    }
    Ok(Baseline { steps })
}

fn operations() -> impl Iterator<Item = BaselineOp> {
    [BaselineOp::Put, BaselineOp::Get].into_iter()
}

impl Baseline {
    /// Returns the measured CPU cost of QUIC and RocksDB alone for exactly this operation, value size and concurrency,
    /// if there is one.
    #[must_use]
    pub fn step(&self, operation: &str, value_bytes: usize, in_flight: usize) -> Option<&BaselineStep> {
        let fits = |step: &&BaselineStep| {
            step.operation == operation && step.value_bytes == value_bytes && step.in_flight == in_flight
        };
        self.steps.iter().find(fits)
    }

    /// Estimates the minimum CPU time per operation of a benchmark run, in microseconds, from the most similar
    /// measurements of QUIC and RocksDB alone.
    ///
    /// Returns `None` if no measured value size is close enough, or if the run includes scans or range reads.
    #[must_use]
    pub fn cpu_us_for(&self, run: &RunReport) -> Option<f64> {
        let (bytes, in_flight) = (mean_value_bytes(run), mean_in_flight(run)?);
        let OpMix { get, put, delete, scan, range, read_modify_write, insert, add } = run.settings.mix;
        if scan + range + add > 0 {
            return None;
        }
        let (reads, writes) = (get + read_modify_write, put + delete + insert + read_modify_write);
        // A read-modify-write counts as one operation but sends two requests.
        let operations = f64::from(get + put + delete + insert + read_modify_write);
        let mut needed = 0.0;
        for (operation, share) in [(BaselineOp::Get, reads), (BaselineOp::Put, writes)] {
            if share > 0 {
                let step = self.nearest(operation, bytes, in_flight)?;
                needed += step.operation_us * f64::from(share) / operations.max(1.0);
            }
        }
        (needed > 0.0).then_some(needed)
    }

    /// Returns the measurement of QUIC and RocksDB alone that best matches a workload. The closest value size wins, and
    /// the closest concurrency breaks ties. Closeness is a ratio rather than a difference.
    fn nearest(&self, operation: BaselineOp, bytes: f64, in_flight: f64) -> Option<&BaselineStep> {
        let log_ratio = |measured: usize, wanted: f64| ((measured as f64).max(1.0) / wanted.max(1.0)).ln().abs();
        let distance = |step: &BaselineStep| (log_ratio(step.value_bytes, bytes), log_ratio(step.in_flight, in_flight));
        let same = self.steps.iter().filter(|step| step.operation == operation.name());
        let near = same.filter(|step| distance(step).0 <= BYTES_FACTOR_MAX.ln());
        near.min_by(|a, b| {
            let (a, b) = (distance(a), distance(b));
            a.0.total_cmp(&b.0).then(a.1.total_cmp(&b.1))
        })
    }
}

/// Largest factor by which the value sizes of a benchmark run and a baseline CPU measurement may differ for the two to
/// be comparable.
const BYTES_FACTOR_MAX: f64 = 2.0;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::settings::{Pacing, ValueSize};

    #[test]
    fn operation_cost_is_sum_of_round_trips_and_storage_accesses() {
        let of = |operation: BaselineOp, quorums| operation.min_cpu_us(quorums, 4.0, 1.5);
        // A put has six messages and three read-modify-writes. A get has four messages and two reads.
        assert_eq!((BaselineOp::Put.messages(3, 2), BaselineOp::Get.messages(3, 2)), (6, 4));
        assert!((of(BaselineOp::Put, (3, 2)) - (3.0 * 4.0 + 3.0 * 1.5)).abs() < 1e-12);
        assert!((of(BaselineOp::Get, (3, 2)) - (2.0 * 4.0 + 2.0 * 1.5)).abs() < 1e-12);
        // With N = 1, only the client's round trip and one storage access remain.
        assert!((of(BaselineOp::Put, (1, 1)) - 5.5).abs() < 1e-12);
        assert!((of(BaselineOp::Get, (5, 3)) - 16.5).abs() < 1e-12);
    }

    #[test]
    fn empty_or_out_of_range_plan_is_rejected() {
        let is_rejected = |change: fn(&mut BaselinePlan)| {
            let mut plan = BaselinePlan::default();
            change(&mut plan);
            check(&plan).is_err()
        };
        assert!(!is_rejected(|_| ()));
        assert!(is_rejected(|plan| plan.value_bytes.clear()));
        assert!(is_rejected(|plan| plan.in_flight.push(0)));
        assert!(is_rejected(|plan| plan.in_flight.push(100_000)));
        assert!(is_rejected(|plan| plan.value_bytes.push(1 << 20)));
        assert!(is_rejected(|plan| plan.time = Duration::ZERO));
        assert!(is_rejected(|plan| plan.read_quorum = 4));
    }

    #[test]
    fn plan_for_report_lists_each_size_and_concurrency_once() {
        let run = |bytes, pace, in_flight| {
            let mut run = crate::fixtures::run("a", &[1000.0; 5], &[3000.0; 5]);
            (run.settings.value, run.settings.pace, run.settings.in_flight) =
                (ValueSize::Fixed(bytes), pace, in_flight);
            run
        };
        let plan_for = |runs: Vec<RunReport>| BaselinePlan::for_report(&crate::fixtures::report(runs));
        let closed = |bytes, in_flight| run(bytes, Pacing::Closed, in_flight);
        let plan =
            plan_for(vec![closed(1024, 64), closed(128, 256), closed(1024, 256), run(128, Pacing::Poisson(9.0), 7)]);
        let plan = plan.expect("the value sizes are supported");
        assert_eq!((plan.value_bytes.as_slice(), plan.in_flight.as_slice()), (&[128, 1024][..], &[256, 64][..]));
        assert_eq!(check(&plan).map_err(|error| error.to_string()), Ok(()));
        let open = plan_for(vec![run(128, Pacing::Poisson(20_000.0), 1024)]).expect("the value size is supported");
        assert!((20..60).contains(&open.in_flight[0]), "20000/s at about 1.5 ms each: {:?}", open.in_flight);
        assert_eq!(plan_for(vec![closed(1 << 20, 64)]), None);
        assert_eq!(plan_for(Vec::new()), None);
    }

    #[test]
    fn small_plan_yields_positive_costs_that_add_up() {
        let plan = BaselinePlan {
            value_bytes: vec![100],
            in_flight: vec![1, 12],
            partitions: 4,
            keys: 100,
            time: Duration::from_millis(60),
            ..BaselinePlan::default()
        };
        let mut reported = 0;
        let baseline = measure(&plan, &AtomicBool::new(false), |_| reported += 1).unwrap();
        assert_eq!((baseline.steps.len(), reported), (4, 4));
        for step in &baseline.steps {
            assert!(step.echo_us > 0.0 && step.echo_rate > 0.0 && step.storage_us > 0.0, "{step:?}");
            let times = if step.operation == "put" { 3.0 } else { 2.0 };
            let sum = times * (step.echo_us + step.storage_us);
            assert!((step.operation_us - sum).abs() < 1e-9, "{step:?}");
        }
        assert_eq!(baseline.step("put", 100, 12).map(|step| (step.stream_frames, step.batch)), Some((4, 4)));
        assert_eq!(baseline.step("put", 100, 13), None);
        let stopped = measure(&plan, &AtomicBool::new(true), |_| ()).unwrap_err();
        assert!(matches!(stopped, BaselineError::Stopped), "{stopped}");
    }

    #[test]
    fn baseline_is_selected_by_mix_size_and_concurrency() {
        let step = |operation: &str, in_flight, operation_us| BaselineStep {
            operation: operation.to_owned(),
            value_bytes: 128,
            in_flight,
            stream_frames: 1,
            echo_us: 1.0,
            echo_rate: 1.0,
            storage_us: 1.0,
            batch: 1,
            operation_us,
        };
        let steps = vec![step("put", 256, 16.0), step("put", 1, 60.0), step("get", 256, 8.0)];
        let baseline = Baseline { steps };
        let mut run = crate::fixtures::run("a", &[1000.0; 5], &[1000.0; 5]);
        assert_eq!(baseline.cpu_us_for(&run), Some(16.0), "by ratio, 64 is closer to 256 than to 1");
        run.settings.in_flight = 2;
        assert_eq!(baseline.cpu_us_for(&run), Some(60.0));
        run.settings.pace = Pacing::Constant(100.0);
        assert_eq!(baseline.cpu_us_for(&run), Some(60.0), "a slow open loop is closest to 1 in flight");
        run.settings.mix = OpMix { get: 3, put: 1, ..OpMix::default() };
        run.settings.pace = Pacing::Closed;
        run.settings.in_flight = 256;
        assert_eq!(baseline.cpu_us_for(&run), Some(10.0));
        run.settings.mix = OpMix { read_modify_write: 1, ..OpMix::default() };
        assert_eq!(baseline.cpu_us_for(&run), Some(24.0), "a get and a put");
        run.settings.value = ValueSize::Fixed(100_000);
        assert_eq!(baseline.cpu_us_for(&run), None);
        run.settings.value = ValueSize::Fixed(128);
        run.settings.mix.scan = 1;
        assert_eq!(baseline.cpu_us_for(&run), None);
    }
}
