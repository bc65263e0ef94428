//! Tests of the rate search against model clusters of known capacity.

use super::*;
use crate::fixtures;

const P99_MAX: Duration = Duration::from_millis(5);

/// Searches a model cluster that passes up to `capacity`, except in steps for which `hiccup` is true. Returns the rate
/// found and the number of steps.
fn search(initial_rate: f64, capacity: f64, mut hiccup: impl FnMut(u32) -> bool) -> (Option<f64>, u32) {
    let mut search = RateSearch::new(initial_rate, 0.05);
    let mut steps = 0;
    while let Some(rate) = search.next() {
        steps += 1;
        let met = rate <= capacity && !hiccup(steps);
        search.record(rate, &if met { Ok(()) } else { Err("slow".to_owned()) });
        assert!(steps < 200, "the search does not terminate");
    }
    (search.best(), steps)
}

#[test]
fn capacity_is_found_within_the_precision_from_either_side() {
    for capacity in [1.0, 7.0, 333.0, 999.0, 1000.0, 1001.0, 47_311.0, 2_000_000.0] {
        for initial_rate in [10.0, 1000.0, 50_000.0] {
            let (best, steps) = search(initial_rate, capacity, |_| false);
            let best = best.expect("some rate is served");
            assert!(best <= capacity && best * 1.05 >= capacity, "{best} of {capacity}, from {initial_rate}");
            assert!(steps < 50, "{steps} steps to {capacity} from {initial_rate}");
        }
    }
}

#[test]
fn one_transient_failure_does_not_change_the_result() {
    let (undisturbed, steps) = search(1000.0, 30_000.0, |_| false);
    for at in 1..steps {
        let (best, longer) = search(1000.0, 30_000.0, |step| step == at);
        assert_eq!(best, undisturbed, "a hiccup at step {at}");
        assert!(longer <= steps + 1, "{longer} steps instead of {steps}");
    }
}

#[test]
fn search_terminates_at_zero_and_infinite_capacity() {
    let (best, steps) = search(1000.0, 0.0, |_| false);
    assert_eq!(best, None);
    assert!(steps <= STEPS_MAX);
    let (best, _) = search(1000.0, f64::INFINITY, |_| false);
    assert_eq!(best, Some(RATE_MAX), "the search stops at the maximum rate");
}

/// Models the cluster as an M/M/1 queue, whose p99 is `ln(100) / (capacity - rate)`.
#[test]
fn search_finds_rate_at_which_queue_reaches_latency_limit() {
    let capacity = 20_000.0_f64;
    let p99_us = |rate: f64| if rate < capacity { 4.605e6 / (capacity - rate) } else { 1e6 };
    let mut search = RateSearch::new(500.0, 0.02);
    while let Some(rate) = search.next() {
        let run = fixtures::open_run(rate, p99_us(rate));
        search.record(rate, &check_slo(&run, P99_MAX));
    }
    let truth = capacity - 4.605e6 / 5000.0;
    let best = search.best().expect("low rates are served");
    assert!((truth * 0.97..=truth * 1.01).contains(&best), "found {best}, the model predicts {truth}");
}

#[test]
fn slo_fails_on_late_unsent_failed_or_slow_requests() {
    let evaluate = |change: &dyn Fn(&mut RunReport)| {
        let mut run = fixtures::open_run(1000.0, 2000.0);
        change(&mut run);
        check_slo(&run, P99_MAX).err().unwrap_or_else(|| "met".to_owned())
    };
    assert_eq!(evaluate(&|_| ()), "met");
    let late = |run: &mut RunReport, by_us: u64| {
        let schedule = run.schedule.as_mut().unwrap();
        (schedule.late, schedule.late_max_us) = (500, by_us);
    };
    let expected = "5.0 % of the requests were sent late, by up to 60000.0 ms";
    assert_eq!(evaluate(&|run| late(run, 60_000_000)), expected);
    let unsent = "50.0 % of the requests were never sent";
    assert_eq!(evaluate(&|run| run.schedule.as_mut().unwrap().unsent = 10_000), unsent);
    assert_eq!(evaluate(&|run| run.schedule = None), "the run was not open-loop");
    assert_eq!(evaluate(&|run| run.invalid.push("the generator was busy".to_owned())), "the generator was busy");
    let fail = |run: &mut RunReport| {
        run.operations.get_mut(crate::report::ALL_OPERATIONS).unwrap().errors.insert("timeout".to_owned(), 30);
    };
    assert_eq!(evaluate(&fail), "0.30 % errors");
    assert_eq!(evaluate(&|run| run.operations.clear()), "the run has no operation totals");
    let slow = fixtures::open_run(1000.0, 9000.0);
    assert_eq!(check_slo(&slow, P99_MAX), Err("p99 of 9.00 ms".to_owned()));
}
