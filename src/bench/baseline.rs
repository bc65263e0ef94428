//! The floor: what this machine could do if nothing but transport and storage cost anything.
//!
//! Two parts are measured on the same machine in the same minutes as the runs that they stand beside:
//!
//! ```text
//!   echo      two threads, one QUIC connection, our own endpoint, lanes and settings: real requests of the size that
//!             the operation's messages have; each is answered by a frame of its answer's size, unread
//!   storage   our own store: column families, options and batches, records of the size that nodes keep
//! ```
//!
//! and an operation is made of them by counting its messages (a coordinator that is a replica; N copies, R answers):
//!
//! ```text
//!   put   client -> coordinator -> N - 1 others and back   2 N messages = N round trips, N read-modify-writes
//!   get   client -> coordinator -> R - 1 others and back   2 R messages = R round trips, R reads
//!
//!   operation_us = messages / 2 x echo_us + accesses x storage_us        N=3: put 3 + 3, get 2 + 2
//! ```
//!
//! All in microseconds of CPU, of both ends and of all threads. With `q` requests in flight each of the nodes
//! coordinates `q / nodes` of them, and so many frames are on a lane at once and so many puts in a batch: what can be
//! batched at that load. (A node that gathered the frames of several lanes in one turn would batch its writes more; the
//! difference is below a tenth of the floor.)
//!
//! *Caveats.* The floor has no rules, no versions, no checksums, no client. It says what part of an operation's CPU is
//! the price of QUIC and RocksDB, and so what is left to be gained without replacing them. Nodes find recent items in
//! memory in front of RocksDB (`storage/item_cache.rs`); the floor does not, so that it stays what RocksDB costs: a
//! cluster whose reads are all found there pays less for storage than its floor says.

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

/// Measures a floor; `on_step` hears each step when it is done. Takes two parts of `time` and a half for each step, and
/// must run while this process does nothing else: all of its CPU is charged to the step. `stop` ends it within one
/// part.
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
        // One store for all steps of a size: opening 64 column families takes longer than measuring.
        let disk = disk::measure(plan, &messages, &dir.path().join("floor"), stop)?;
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
    /// The step for an operation, as it was measured; none for a size or a number in flight that was not.
    #[must_use]
    pub fn step(&self, operation: &str, value_bytes: usize, in_flight: usize) -> Option<&BaselineStep> {
        let fits = |step: &&BaselineStep| {
            step.operation == operation && step.value_bytes == value_bytes && step.in_flight == in_flight
        };
        self.steps.iter().find(fits)
    }

    /// CPU that an operation of this run needs at least, microseconds, from the nearest steps; none when nothing near
    /// enough was measured, or for scans and ranges, of which the floor knows nothing.
    #[must_use]
    pub fn cpu_us_for(&self, run: &RunReport) -> Option<f64> {
        let (bytes, in_flight) = (mean_value_bytes(run), mean_in_flight(run)?);
        let OpMix { get, put, delete, scan, range, read_modify_write, insert } = run.settings.mix;
        if scan + range > 0 {
            return None;
        }
        let (reads, writes) = (get + read_modify_write, put + delete + insert + read_modify_write);
        // A read-modify-write is two operations of the cluster's, and one of the run's.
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

    /// The step that is nearest by size and then by number in flight, each as a factor.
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

/// Values more than twice as large or as small as the measured ones have another floor.
const BYTES_FACTOR_MAX: f64 = 2.0;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::settings::{Pacing, ValueSize};

    #[test]
    fn operation_is_the_sum_of_its_messages_and_accesses() {
        let of = |operation: BaselineOp, quorums| operation.min_cpu_us(quorums, 4.0, 1.5);
        // The design's: a put has six messages and three read-modify-writes, a get four and two reads.
        assert_eq!((BaselineOp::Put.messages(3, 2), BaselineOp::Get.messages(3, 2)), (6, 4));
        assert!((of(BaselineOp::Put, (3, 2)) - (3.0 * 4.0 + 3.0 * 1.5)).abs() < 1e-12);
        assert!((of(BaselineOp::Get, (3, 2)) - (2.0 * 4.0 + 2.0 * 1.5)).abs() < 1e-12);
        // One copy: the client's round trip and one access.
        assert!((of(BaselineOp::Put, (1, 1)) - 5.5).abs() < 1e-12);
        assert!((of(BaselineOp::Get, (5, 3)) - 16.5).abs() < 1e-12);
    }

    #[test]
    fn plan_that_measures_nothing_is_refused() {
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
    fn plan_beside_runs_has_their_sizes_and_depths_once() {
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
        let plan = plan.expect("sizes that it knows");
        assert_eq!((plan.value_bytes.as_slice(), plan.in_flight.as_slice()), (&[128, 1024][..], &[256, 64][..]));
        assert_eq!(check(&plan).map_err(|error| error.to_string()), Ok(()));
        let open = plan_for(vec![run(128, Pacing::Poisson(20_000.0), 1024)]).expect("a size that it knows");
        assert!((20..60).contains(&open.in_flight[0]), "20000/s of some 1.5 ms: {:?}", open.in_flight);
        assert_eq!(plan_for(vec![closed(1 << 20, 64)]), None);
        assert_eq!(plan_for(Vec::new()), None);
    }

    #[test]
    fn floor_of_a_tiny_plan_is_positive_and_adds_up() {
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
    fn run_finds_its_floor_by_mix_size_and_load() {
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
        assert_eq!(baseline.cpu_us_for(&run), Some(16.0), "64 in flight are nearer to 256 than to 1");
        run.settings.in_flight = 2;
        assert_eq!(baseline.cpu_us_for(&run), Some(60.0));
        run.settings.pace = Pacing::Constant(100.0);
        assert_eq!(baseline.cpu_us_for(&run), Some(60.0), "a slow open loop has hardly ever one under way");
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
