//! Recording of latencies and errors during a benchmark run, by operation type and by second.

use std::collections::BTreeMap;
use std::time::Instant;

use hdrhistogram::Histogram;

use crate::operations::OpKind;
use crate::report::{LATENCY_MAX_US, LatencyDistribution, OpStats, SecondStats, VersionStats};
use crate::schedule::SendSlot;

/// The number of distinct error names per operation type, which a server could otherwise raise without limit.
const ERROR_NAMES_MAX: usize = 64;

/// The way a benchmark paces its requests: a closed loop sends after each reply, and an open loop sends on a schedule.
///
/// Only an open loop records service time separately, because its actual and intended send times can differ.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LoopKind {
    Closed,
    Open,
}

/// The level of detail at which a benchmark records each second's latencies: only percentiles, or full histograms that
/// can be merged across processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LatencyDetail {
    Percentiles,
    Distributions,
}

/// The timing and outcome of a completed benchmark operation.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CompletedOp<'a> {
    pub(crate) kind: OpKind,
    pub(crate) slot: SendSlot,
    /// The time at which the request was actually sent.
    pub(crate) sent: Instant,
    pub(crate) completed: Instant,
    pub(crate) outcome: OpOutcome<'a>,
}

/// The outcome of a completed benchmark operation.
#[derive(Debug, Clone, Copy)]
pub(crate) enum OpOutcome<'a> {
    Success,
    /// The cluster served a conditional write and did not apply it, which is not an error.
    ConditionFailed,
    /// The operation failed with the named error.
    Error(&'a str),
}

/// A collector of the latencies and errors of one load generator process.
#[derive(Debug)]
pub(crate) struct Recorder {
    loop_kind: LoopKind,
    /// Histograms per operation type, indexed by [`OpKind::index`].
    kinds: [Option<OpHistograms>; OpKind::ALL.len()],
    warmup: TimelineRecorder,
    measured: TimelineRecorder,
    pub(crate) versions: VersionStats,
}

/// The latency histograms and error counts of one operation type.
#[derive(Debug)]
struct OpHistograms {
    latency: Histogram<u64>,
    service: Histogram<u64>,
    errors: BTreeMap<String, u64>,
    failed_conditions: u64,
}

impl Recorder {
    /// Creates a recorder of benchmark latencies and errors. The warmup begins at `started_at`. The measurement begins
    /// at `measured_from` and lasts for `seconds`.
    pub(crate) fn new(
        loop_kind: LoopKind,
        detail: LatencyDetail,
        started_at: Instant,
        measured_from: Instant,
        seconds: u64,
    ) -> Self {
        Self {
            loop_kind,
            kinds: [const { None }; OpKind::ALL.len()],
            warmup: TimelineRecorder::new(started_at, u64::MAX, LatencyDetail::Percentiles),
            measured: TimelineRecorder::new(measured_from, seconds, detail),
            versions: VersionStats::default(),
        }
    }

    /// Records the latency and outcome of a completed operation.
    pub(crate) fn record(&mut self, op: CompletedOp<'_>) {
        let CompletedOp { kind, slot, sent, completed, outcome } = op;
        let is_error = matches!(outcome, OpOutcome::Error(_));
        let latency = micros(slot.intended, completed);
        if !slot.is_measured {
            return self.warmup.record(completed, latency, is_error);
        }
        self.measured.record(completed, latency, is_error);
        let counts = self.kinds.get_mut(kind.index()).expect("the array has an entry for every operation type");
        let counts = counts.get_or_insert_with(|| OpHistograms {
            latency: histogram(),
            service: histogram(),
            errors: BTreeMap::new(),
            failed_conditions: 0,
        });
        counts.latency.saturating_record(latency);
        if self.loop_kind == LoopKind::Open {
            counts.service.saturating_record(micros(sent, completed));
        }
        match outcome {
            OpOutcome::Success => {}
            OpOutcome::ConditionFailed => counts.failed_conditions += 1,
            OpOutcome::Error(name) => {
                let has_room = counts.errors.len() < ERROR_NAMES_MAX || counts.errors.contains_key(name);
                *counts.errors.entry(if has_room { name } else { "other" }.to_owned()).or_default() += 1;
            }
        }
    }

    /// Records the number of versions of an item in a reply. Absent items are ignored.
    pub(crate) fn record_versions(&mut self, slot: SendSlot, versions: usize) {
        if slot.is_measured && versions > 0 {
            let versions = u64::try_from(versions).unwrap_or(u64::MAX);
            self.versions.samples += 1;
            self.versions.sum += versions;
            self.versions.max = self.versions.max.max(versions);
        }
    }

    /// Returns the statistics of the last complete second of the measurement or, if `is_measured` is false, the warmup.
    pub(crate) fn last_second(&mut self, is_measured: bool, now: Instant) -> SecondStats {
        if is_measured { self.measured.last(now) } else { self.warmup.last(now) }
    }

    /// Ends the recording of a benchmark run. Returns the statistics per operation type, the statistics per second and,
    /// if they were requested, the latency histograms of each second.
    pub(crate) fn finish(self) -> (BTreeMap<String, OpStats>, Vec<SecondStats>, Vec<LatencyDistribution>) {
        let operations = OpKind::ALL.into_iter().zip(self.kinds).filter_map(|(kind, counts)| {
            let OpHistograms { latency, service, errors, failed_conditions } = counts?;
            let latency = LatencyDistribution::from_histogram(&latency);
            let service = match self.loop_kind {
                LoopKind::Closed => latency.clone(),
                LoopKind::Open => LatencyDistribution::from_histogram(&service),
            };
            Some((
                kind.name().to_owned(),
                OpStats { count: latency.count(), errors, failed_conditions, latency, service },
            ))
        });
        let operations = operations.collect();
        let (seconds, distributions) = self.measured.finish();
        (operations, seconds, distributions)
    }
}

/// A collector of throughput and latency statistics for each second of a benchmark.
///
/// Replies that arrive after the benchmark ends count toward its last second. Their requests belong to the measurement,
/// and an extra entry for a few milliseconds would appear as a drop in throughput.
#[derive(Debug)]
struct TimelineRecorder {
    started_at: Instant,
    limit: u64,
    current: u64,
    latency: Histogram<u64>,
    errors: u64,
    done: Vec<SecondStats>,
    detail: LatencyDetail,
    distributions: Vec<LatencyDistribution>,
}

impl TimelineRecorder {
    fn new(started_at: Instant, limit: u64, detail: LatencyDetail) -> Self {
        let latency = histogram();
        let limit = limit.max(1);
        Self { started_at, limit, current: 0, latency, errors: 0, done: Vec::new(), detail, distributions: Vec::new() }
    }

    fn record(&mut self, completed: Instant, latency: u64, is_error: bool) {
        self.advance(completed);
        self.latency.saturating_record(latency);
        self.errors += u64::from(is_error);
    }

    /// Finalizes the statistics of every second that ended before `now`.
    fn advance(&mut self, now: Instant) {
        let second = now.saturating_duration_since(self.started_at).as_secs().min(self.limit - 1);
        while self.current < second {
            self.close();
        }
    }

    fn close(&mut self) {
        let Self { latency, errors, .. } = self;
        self.done.push(SecondStats {
            at: self.current,
            operations: latency.len(),
            errors: std::mem::take(errors),
            p50_us: latency.value_at_quantile(0.5),
            p99_us: latency.value_at_quantile(0.99),
            max_us: latency.max(),
        });
        if self.detail == LatencyDetail::Distributions {
            self.distributions.push(LatencyDistribution::from_histogram(latency));
        }
        latency.reset();
        self.current += 1;
    }

    fn last(&mut self, now: Instant) -> SecondStats {
        self.advance(now);
        self.done.last().cloned().unwrap_or_default()
    }

    fn finish(mut self) -> (Vec<SecondStats>, Vec<LatencyDistribution>) {
        while self.current < self.limit {
            self.close();
        }
        (self.done, self.distributions)
    }
}

fn micros(from: Instant, to: Instant) -> u64 {
    u64::try_from(to.saturating_duration_since(from).as_micros()).unwrap_or(u64::MAX)
}

fn histogram() -> Histogram<u64> {
    // Three significant digits from 1 us to one minute need 17 x 1024 buckets.
    Histogram::new_with_bounds(1, LATENCY_MAX_US, 3).expect("the histogram bounds and precision are valid")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn completed_op(started_at: Instant, intended_ms: u64, sent_ms: u64, completed_ms: u64) -> CompletedOp<'static> {
        let at = |ms| started_at + Duration::from_millis(ms);
        let slot = SendSlot { intended: at(intended_ms), taken: at(sent_ms), is_measured: true };
        CompletedOp {
            kind: OpKind::Put,
            slot,
            sent: at(sent_ms),
            completed: at(completed_ms),
            outcome: OpOutcome::Success,
        }
    }

    #[test]
    fn latency_starts_at_intended_and_service_time_at_actual_send() {
        let started_at = Instant::now();
        let mut recorder = Recorder::new(LoopKind::Open, LatencyDetail::Percentiles, started_at, started_at, 10);
        recorder.record(completed_op(started_at, 100, 900, 950));
        let (operations, ..) = recorder.finish();
        let put = &operations["put"];
        assert!(put.latency.max().abs_diff(850_000) < 1000 && put.service.max().abs_diff(50_000) < 100, "{put:?}");
        let mut recorder = Recorder::new(LoopKind::Closed, LatencyDetail::Percentiles, started_at, started_at, 10);
        recorder.record(completed_op(started_at, 100, 100, 150));
        let (operations, ..) = recorder.finish();
        assert_eq!(operations["put"].latency, operations["put"].service);
    }

    #[test]
    fn errors_are_counted_by_name_and_included_in_latencies() {
        let started_at = Instant::now();
        let mut recorder = Recorder::new(LoopKind::Closed, LatencyDetail::Percentiles, started_at, started_at, 2);
        recorder
            .record(CompletedOp { outcome: OpOutcome::Error("no_response"), ..completed_op(started_at, 0, 0, 1500) });
        recorder.record(completed_op(started_at, 0, 0, 10));
        let (operations, seconds, _) = recorder.finish();
        let put = &operations["put"];
        assert_eq!((put.count, put.errors["no_response"]), (2, 1));
        assert!(put.latency.max() >= 1_500_000);
        assert_eq!(seconds.iter().map(|second| second.errors).sum::<u64>(), 1);
    }

    #[test]
    fn stall_yields_empty_seconds_and_late_replies_join_last_second() {
        let started_at = Instant::now();
        let mut recorder = Recorder::new(LoopKind::Closed, LatencyDetail::Distributions, started_at, started_at, 4);
        for completed in [10, 20, 3_100, 4_600] {
            recorder.record(completed_op(started_at, 0, 0, completed));
        }
        let (_, seconds, distributions) = recorder.finish();
        let counts: Vec<(u64, u64)> = seconds.iter().map(|second| (second.at, second.operations)).collect();
        assert_eq!(counts, [(0, 2), (1, 0), (2, 0), (3, 2)]);
        assert!(seconds.iter().zip(&distributions).all(|(second, all)| second.operations == all.count()));
        assert_eq!((seconds[1].max_us, seconds[3].max_us / 1_000_000), (0, 4));
    }

    #[test]
    fn warmup_appears_in_progress_but_not_in_results() {
        let started_at = Instant::now();
        let from = started_at + Duration::from_secs(2);
        let mut recorder = Recorder::new(LoopKind::Closed, LatencyDetail::Percentiles, started_at, from, 1);
        let mut early = completed_op(started_at, 0, 0, 300);
        early.slot.is_measured = false;
        recorder.record(early);
        recorder.record_versions(early.slot, 5);
        assert_eq!(recorder.last_second(false, started_at + Duration::from_millis(1001)).operations, 1);
        let (operations, seconds, _) = recorder.finish();
        assert!(operations.is_empty() && seconds.iter().all(|second| second.operations == 0));
    }
}
