//! The figures of the failure detector, at their full size but for the 5,000 nodes (`quorate sim --detector`), and the
//! crate foca in the same world beside it.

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
fn overloaded_members_make_no_healthy_one_unreachable() {
    for seed in 1..=3 {
        assert_targets_met(&DetectorScenario::FalsePositives.measure::<SwimDetector>(seed));
    }
}

#[test]
fn thousand_members_learn_of_deaths_and_updates_in_time_at_flat_cost() {
    assert_targets_met(&DetectorScenario::Dissemination.measure::<SwimDetector>(1));
}

#[test]
fn clusters_of_hundreds_are_simulated_to_the_same_end() {
    let result = measure_large_cluster::<SwimDetector>(7, 300, 120 * SECOND);
    assert_targets_met(std::slice::from_ref(&result));
    assert_eq!(measure_large_cluster::<SwimDetector>(7, 300, 120 * SECOND), result, "the world is not deterministic");
}

/// That foca slanders in it also proves that the world is hard enough to find a detector that does.
#[test]
fn fewer_healthy_members_are_slandered_than_with_foca() {
    let count =
        |measure: fn(u64) -> TargetResult| (1..=3).map(|seed| measure(seed).false_positives).collect::<Vec<_>>();
    let ours = count(|seed| measure_false_positives::<SwimDetector>(seed, 100, 4, 300 * SECOND));
    let theirs = count(|seed| measure_false_positives::<FocaDetector>(seed, 100, 4, 300 * SECOND));
    println!("false accusations at healthy members: ours {ours:?}, foca {theirs:?}");
    assert!(ours.iter().zip(&theirs).all(|(ours, theirs)| ours < theirs), "ours {ours:?}, foca {theirs:?}");
}

/// Medians of all deaths: a single one depends on who is probed when.
#[test]
fn deaths_are_known_no_later_than_with_foca() {
    let median = |measure: fn(u64) -> TargetResult| {
        let mut times: Vec<_> = (1..=3).flat_map(|seed| measure(seed).times).collect();
        assert_eq!(times.len(), 30, "a death was never known to all");
        times.sort_unstable();
        times[times.len() / 2]
    };
    let ours = median(|seed| measure_detection::<SwimDetector>(seed, 100, 10));
    let theirs = median(|seed| measure_detection::<FocaDetector>(seed, 100, 10));
    println!("a death is known to all of 100 nodes: ours {ours:?}, foca {theirs:?}, medians of 30");
    assert!(ours <= theirs, "ours {ours:?}, foca {theirs:?}");
}
