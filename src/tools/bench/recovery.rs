//! Measurement of the time that a cluster needs to recover from an injected fault.
//!
//! The reference is the median throughput and median p99 of the seconds before the first fault. A second is healthy if
//! it has no errors, at least `RATE_RATIO_MIN` times the reference throughput, and at most `P99_RATIO_MAX` times the
//! reference p99. The cluster has recovered at the first of two consecutive healthy seconds, since one may be luck.

use crate::report::{RunReport, SecondStats};

/// Fraction of the pre-fault throughput that a recovered cluster must reach.
const RATE_RATIO_MIN: f64 = 0.8;
/// Factor by which p99 latency may exceed its pre-fault value while the cluster still counts as recovered. It allows
/// for noise, because the p99 of one second is based on few samples.
const P99_RATIO_MAX: f64 = 3.0;
/// Number of consecutive healthy seconds after which a cluster counts as recovered.
const CONSECUTIVE_SECONDS: usize = 2;

/// The impact of one injected fault on a benchmark: recovery time, errors and maximum latency.
#[derive(Debug, Clone, PartialEq)]
pub struct Recovery {
    /// Description of the fault, such as `kill n2`.
    pub event: String,
    /// Time of the fault, in seconds since the start of the measurement.
    pub at: f64,
    /// Seconds from the fault to recovery, with one-second resolution. `None` if the cluster did not recover before the
    /// next fault or the end of the run.
    pub seconds: Option<f64>,
    /// Number of requests that failed between this fault and the next one or the end of the run.
    pub errors: u64,
    /// Maximum latency between this fault and the next one or the end of the run, in microseconds.
    pub max_us: u64,
}

/// Returns the impact of each fault in `run`. The result is empty if no complete second precedes the first fault.
#[must_use]
pub fn recoveries(run: &RunReport) -> Vec<Recovery> {
    let Some(first) = run.events.first().map(|event| event.at) else { return Vec::new() };
    let before: Vec<&SecondStats> = run.timeline.iter().filter(|second| (second.at + 1) as f64 <= first).collect();
    let (Some(rate), Some(p99)) = (median(&before, successes), median(&before, |second| second.p99_us)) else {
        return Vec::new();
    };
    let is_recovered = |second: &SecondStats| {
        let is_fast = second.p99_us as f64 <= P99_RATIO_MAX * p99 as f64;
        second.errors == 0 && successes(second) as f64 >= RATE_RATIO_MIN * rate as f64 && is_fast
    };
    let ends = run.events.iter().skip(1).map(|event| event.at).chain([f64::INFINITY]);
    let recovery = |(event, until): (&crate::report::FaultEvent, f64)| {
        // Include the second in which this fault occurred, but not the second of the next fault.
        let is_in_window = |second: &&SecondStats| {
            let from = second.at as f64;
            let to = (second.at + 1) as f64;
            to > event.at && (to <= until || from <= event.at)
        };
        let after: Vec<&SecondStats> = run.timeline.iter().filter(is_in_window).collect();
        let from = after.windows(CONSECUTIVE_SECONDS).find(|window| window.iter().all(|second| is_recovered(second)));
        Recovery {
            event: event.description.clone(),
            at: event.at,
            seconds: from.and_then(|window| window.first()).map(|second| (second.at as f64 - event.at).max(0.0)),
            errors: after.iter().map(|second| second.errors).sum(),
            max_us: after.iter().map(|second| second.max_us).max().unwrap_or(0),
        }
    };
    run.events.iter().zip(ends).map(recovery).collect()
}

fn successes(second: &SecondStats) -> u64 {
    second.operations.saturating_sub(second.errors)
}

fn median(seconds: &[&SecondStats], value: impl Fn(&SecondStats) -> u64) -> Option<u64> {
    let mut values: Vec<u64> = seconds.iter().map(|second| value(second)).collect();
    values.sort_unstable();
    values.get(values.len() / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures;
    use crate::report::FaultEvent;

    #[test]
    fn recovery_time_runs_from_fault_to_two_healthy_seconds() {
        let run = fixtures::run_with_faults();
        let found = recoveries(&run);
        assert_eq!(found.len(), 2);
        assert_eq!((&*found[0].event, found[0].seconds, found[0].errors), ("kill n2", None, 360));
        // No request fails after the restart at 6.02 s.
        assert_eq!((&*found[1].event, found[1].seconds, found[1].errors), ("restart n2", Some(0.0), 0));
        let mut run = run;
        run.events.pop();
        let alone = recoveries(&run);
        assert_eq!((alone[0].seconds, alone[0].max_us), (Some(3.0), 6000), "from 3 s to 6 s");
    }

    #[test]
    fn recovery_needs_two_healthy_seconds_and_a_reference_period() {
        let mut run = fixtures::run_with_faults();
        run.events.pop();
        for second in &mut run.timeline {
            second.errors = u64::from((3..9).contains(&second.at) && second.at != 5);
            second.p99_us = 3000;
        }
        assert_eq!(recoveries(&run)[0].seconds, None, "no two consecutive seconds are healthy: {run:?}");
        run.events = vec![FaultEvent { at: 0.4, description: "kill n1".to_owned() }];
        assert_eq!(recoveries(&run), []);
        assert_eq!(recoveries(&fixtures::open_run(100.0, 1000.0)), []);
    }
}
