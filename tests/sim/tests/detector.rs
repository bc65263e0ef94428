//! Tests the failure detector against its targets, and compares it with the `foca` crate in the same simulation.
//!
//! All scenarios run at full size, except the one with 5,000 nodes, which `quorate sim --detector` runs.

use std::time::Duration;

use quorate_sim::detector::{
    DetectorScenario, SwimDetector, TargetResult, measure_detection, measure_false_positives, measure_large_cluster,
};

use crate::foca::FocaDetector;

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
        assert_targets_met(&DetectorScenario::FalsePositives.measure::<SwimDetector>(seed));
    }
}

#[test]
#[ignore = "check"]
fn thousand_members_meet_detection_dissemination_and_traffic_targets() {
    assert_targets_met(&DetectorScenario::Dissemination.measure::<SwimDetector>(1));
}

#[test]
#[ignore = "check"]
fn simulation_of_300_members_is_deterministic_and_meets_its_target() {
    let result = measure_large_cluster::<SwimDetector>(7, 300, 120 * SECOND);
    assert_targets_met(std::slice::from_ref(&result));
    assert_eq!(
        measure_large_cluster::<SwimDetector>(7, 300, 120 * SECOND),
        result,
        "the simulation is not deterministic"
    );
}

/// The false positives of foca also prove that the scenario is harsh enough to provoke some.
#[test]
#[ignore = "check"]
fn detector_has_fewer_false_positives_than_foca() {
    let count =
        |measure: fn(u64) -> TargetResult| (1..=3).map(|seed| measure(seed).false_positives).collect::<Vec<_>>();
    let ours = count(|seed| measure_false_positives::<SwimDetector>(seed, 100, 4, 300 * SECOND));
    let theirs = count(|seed| measure_false_positives::<FocaDetector>(seed, 100, 4, 300 * SECOND));
    println!("false positives at healthy members: ours {ours:?}, foca {theirs:?}");
    assert!(ours.iter().zip(&theirs).all(|(ours, theirs)| ours < theirs), "ours {ours:?}, foca {theirs:?}");
}

/// Compares medians, because the detection time of a single failure depends on the probe order.
#[test]
#[ignore = "check"]
fn failures_are_detected_no_later_than_with_foca() {
    let median = |measure: fn(u64) -> TargetResult| {
        let mut times: Vec<_> = (1..=3).flat_map(|seed| measure(seed).times).collect();
        assert_eq!(times.len(), 30, "a failure was not detected by all members");
        times.sort_unstable();
        times[times.len() / 2]
    };
    let ours = median(|seed| measure_detection::<SwimDetector>(seed, 100, 10));
    let theirs = median(|seed| measure_detection::<FocaDetector>(seed, 100, 10));
    println!("time until all 100 nodes detect a failure (median of 30): ours {ours:?}, foca {theirs:?}");
    assert!(ours <= theirs, "ours {ours:?}, foca {theirs:?}");
}
