//! Tests that comparisons detect real differences and ignore noise.

use super::*;
use crate::fixtures;
use crate::statistics::tests::Noise;

/// Returns a report of runs with autocorrelated noise, at the relative `speed`.
fn noisy_report(noise: &mut Noise, repetitions: usize, seconds: usize, speed: f64, spread: f64) -> Report {
    let runs = (0..repetitions).map(|_| {
        // Repetitions also vary from run to run.
        let own = if repetitions > 1 { 1.0 + spread * noise.normal() } else { 1.0 };
        let rates = noise.series(seconds, 20_000.0 * speed * own, spread, 0.5);
        let p99s = noise.series(seconds, 4000.0 / (speed * own), spread, 0.5);
        fixtures::run("put 128 B, 64 in flight", &rates, &p99s)
    });
    fixtures::report(runs.collect())
}

/// Runs `count` comparisons. Returns how many found any difference and how many found a better throughput.
fn run_trials(count: u32, repetitions: usize, seconds: usize, speed: f64, spread: f64) -> (u32, u32) {
    let mut noise = Noise(2026 + u64::from(count) + seconds as u64);
    let (mut different, mut better) = (0, 0);
    for _ in 0..count {
        let a = noisy_report(&mut noise, repetitions, seconds, 1.0, spread);
        let b = noisy_report(&mut noise, repetitions, seconds, speed, spread);
        let comparison = Comparison::from_reports(&a, &b);
        different += u32::from(comparison.count(Verdict::Better) + comparison.count(Verdict::Worse) > 0);
        let rate = comparison.cases[0].metrics.iter().find(|line| line.metric == Metric::Rate).unwrap();
        better += u32::from(rate.verdict == Verdict::Better);
    }
    (different, better)
}

#[test]
fn equivalent_runs_rarely_give_false_positives() {
    // Single runs of varying length and noise, then repeated runs.
    for (repetitions, seconds, spread) in [(1, 5, 0.05), (1, 10, 0.1), (1, 30, 0.2), (3, 10, 0.03), (5, 10, 0.1)] {
        let (false_positives, _) = run_trials(2000, repetitions, seconds, 1.0, spread);
        println!("{repetitions} runs of {seconds} s, spread {spread}: {false_positives} of 2000 called different");
        assert!(
            false_positives <= 2,
            "{repetitions} runs of {seconds} s, spread {spread}: {false_positives} of 2000, the bound is 2"
        );
    }
}

#[test]
fn fifteen_percent_improvement_is_detected() {
    for (repetitions, seconds, spread, min) in [(1, 30, 0.05, 100), (1, 60, 0.1, 85), (5, 10, 0.02, 170)] {
        let (_, found) = run_trials(200, repetitions, seconds, 1.15, spread);
        println!("{repetitions} runs of {seconds} s, spread {spread}: 15 % found in {found} of 200");
        assert!(found >= min, "{repetitions} runs of {seconds} s, spread {spread}: {found} of 200, wanted {min}");
    }
}

#[test]
fn lower_throughput_and_higher_latency_are_worse() {
    let of = |speed: f64| noisy_report(&mut Noise(3), 1, 30, speed, 0.01);
    let comparison = Comparison::from_reports(&of(1.0), &of(0.7));
    for line in &comparison.cases[0].metrics {
        let wanted = match line.metric {
            Metric::Rate | Metric::Median | Metric::P99 => Verdict::Worse,
            Metric::Errors => Verdict::Same,
            Metric::P999 | Metric::ServerCpu | Metric::ClientCpu | Metric::Written => {
                Verdict::Inconclusive("repeat the runs")
            }
        };
        assert_eq!(line.verdict, wanted, "{line:?}");
    }
    let better = Comparison::from_reports(&of(0.7), &of(1.0));
    assert_eq!(better.count(Verdict::Better), 3);
    assert_eq!(better.count(Verdict::Worse), 0);
}

#[test]
fn significant_difference_below_minimum_effect_is_ignored() {
    let constant = |rate: f64| fixtures::report(vec![fixtures::run("a", &[rate; 10], &[3000.0; 10]); 40]);
    let comparison = Comparison::from_reports(&constant(10_000.0), &constant(10_250.0));
    let rate = comparison.cases[0].metrics[0];
    assert_eq!((rate.metric, rate.verdict), (Metric::Rate, Verdict::Same), "2.5 % is below the minimum: {rate:?}");
    assert!(rate.p_value.is_some_and(|p_value| p_value < SIGNIFICANCE_LEVEL), "should be significant: {rate:?}");
    let comparison = Comparison::from_reports(&constant(10_000.0), &constant(10_400.0));
    assert_eq!(comparison.cases[0].metrics[0].verdict, Verdict::Better, "4 %");
}

#[test]
fn accidentally_low_variance_does_not_cause_false_positive() {
    // One-second runs of the same cluster on a shared machine, assigned alternately to the two sides.
    let of = |rates: [f64; 3]| {
        let runs = rates.map(|rate| fixtures::run("a", &[rate; 1], &[3000.0; 1]));
        fixtures::report(runs.to_vec())
    };
    let comparison = Comparison::from_reports(&of([10_166.0, 10_179.0, 10_192.0]), &of([9_063.0, 9_127.0, 9_191.0]));
    let rate = comparison.cases[0].metrics[0];
    assert_eq!((rate.metric, rate.verdict), (Metric::Rate, Verdict::Same), "{rate:?}");
}

#[test]
fn paired_comparison_cancels_changes_in_machine_speed() {
    // The machine runs at half speed every other minute. The second build is always 25% slower.
    let pair = |rate: f64| [rate, rate * 0.75].map(|rate| fixtures::run("a", &[rate; 2], &[3000.0; 2]));
    let mut pairs: Vec<[RunReport; 2]> =
        (0..10).map(|minute| pair(if minute % 2 == 0 { 8000.0 } else { 16_000.0 })).collect();
    let [before, after] = [0, 1].map(|side| fixtures::report(pairs.iter().map(|pair| pair[side].clone()).collect()));
    let rate = |comparison: &Comparison| comparison.cases[0].metrics[0];
    assert_eq!(
        rate(&Comparison::from_reports(&before, &after)).verdict,
        Verdict::Same,
        "hidden by the machine's noise"
    );
    let found = rate(&Comparison::from_pairs(&pairs));
    assert_eq!((found.metric, found.verdict), (Metric::Rate, Verdict::Worse), "{found:?}");
    assert!((found.change + 0.25).abs() < 1e-9, "{found:?}");
    let equal: Vec<[RunReport; 2]> = pairs.iter().map(|[before, _]| [before.clone(), before.clone()]).collect();
    assert_eq!(Comparison::from_pairs(&equal).count(Verdict::Worse), 0);
    pairs[3][1].invalid.push("the generator was busy".to_owned());
    let comparison = Comparison::from_pairs(&pairs);
    assert_eq!(comparison.cases[0].repetitions, (9, 9));
    assert!(comparison.warnings[0].contains("skipped a pair"), "{:?}", comparison.warnings);
}

#[test]
fn busy_machine_makes_comparison_inconclusive() {
    let mut slow = fixtures::report(vec![fixtures::run("a", &[5000.0; 10], &[9000.0; 10])]);
    let fast = fixtures::report(vec![fixtures::run("a", &[9000.0; 10], &[3000.0; 10])]);
    slow.runs[0].background_load = Some(0.4);
    let comparison = Comparison::from_reports(&slow, &fast);
    assert_eq!(comparison.count(Verdict::Better) + comparison.count(Verdict::Worse), 0);
    let warning = &comparison.cases[0].warnings[0];
    assert!(warning.starts_with("other processes used up to 40 % of the machine"), "{warning}");
}

#[test]
fn mismatched_runs_and_environments_produce_warnings() {
    let mut a = fixtures::report(vec![
        fixtures::run("both", &[9000.0; 6], &[3000.0; 6]),
        fixtures::run("mine", &[9000.0; 6], &[3000.0; 6]),
        fixtures::run("bad", &[9000.0; 6], &[3000.0; 6]),
    ]);
    a.runs[2].invalid.push("the generator was busy".to_owned());
    let mut b = fixtures::report(vec![fixtures::run("both", &[9000.0; 6], &[3000.0; 6]); 1]);
    b.runs[0].settings.seed = 99;
    b.machine.cores = 8;
    b.cluster.durability = vec!["sync".to_owned()];
    let comparison = Comparison::from_reports(&a, &b);
    let warnings = comparison.warnings.join("\n");
    for words in ["the machines differ", "the clusters differ", "only the first report has \"mine\"", "was busy"] {
        assert!(warnings.contains(words), "no {words:?} in {warnings}");
    }
    assert_eq!(comparison.cases.len(), 1);
    assert!(comparison.cases[0].warnings.is_empty(), "a different seed must not warn: {:?}", comparison.cases[0]);
    b.runs[0].settings.in_flight = 1;
    assert_eq!(Comparison::from_reports(&a, &b).cases[0].warnings, ["the settings differ"]);
}

#[test]
fn empty_reports_and_runs_yield_no_metrics() {
    let empty = fixtures::report(Vec::new());
    assert_eq!(Comparison::from_reports(&empty, &empty), Comparison { cases: Vec::new(), warnings: Vec::new() });
    let idle = fixtures::report(vec![fixtures::run("idle", &[], &[])]);
    let comparison = Comparison::from_reports(&idle, &idle);
    assert_eq!(comparison.cases[0].metrics, Vec::new());
}
