//! Tests the failure detector against its targets.
//!
//! All scenarios run at full size, except the one with 5,000 nodes, which `quorate sim --detector` runs.

use std::time::Duration;

use quorate_sim::detector::{DetectorScenario, TargetResult, measure_detection, measure_large_cluster};

const SECOND: Duration = Duration::from_secs(1);

fn assert_targets_met(results: &[TargetResult]) {
    for result in results {
        println!("{}: {}", result.target, result.measured);
    }
    let missed: Vec<_> = results.iter().filter(|result| !result.met).collect();
    assert!(missed.is_empty(), "{missed:#?}");
}

#[test]
#[ignore = "check"]
fn overloaded_members_do_not_mark_healthy_members_unreachable() {
    for seed in 1..=3 {
        assert_targets_met(&DetectorScenario::FalsePositives.measure(seed));
    }
}

#[test]
#[ignore = "check"]
fn thousand_members_meet_detection_dissemination_and_traffic_targets() {
    assert_targets_met(&DetectorScenario::Dissemination.measure(1));
}

#[test]
#[ignore = "check"]
fn simulation_of_300_members_is_deterministic_and_meets_its_target() {
    let result = measure_large_cluster(7, 300, 120 * SECOND);
    assert_targets_met(std::slice::from_ref(&result));
    assert_eq!(measure_large_cluster(7, 300, 120 * SECOND), result, "the simulation is not deterministic");
}

/// Checks the median, because the detection time of a single failure depends on the probe order.
#[test]
#[ignore = "check"]
fn hundred_members_detect_a_failure_within_ten_seconds() {
    let mut times: Vec<_> = (1..=3).flat_map(|seed| measure_detection(seed, 100, 10).times).collect();
    assert_eq!(times.len(), 30, "a failure was not detected by all members");
    times.sort_unstable();
    assert!(times[times.len() / 2] <= 10 * SECOND, "{times:?}");
}
