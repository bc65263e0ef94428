//! Tests of merging per-process results, and of a run's warnings and validity checks.

use std::time::Duration;

use super::*;
use crate::settings::{KeyDistribution, Pacing, ValueSize};

fn settings() -> RunSettings {
    let duration = Duration::from_secs(2);
    RunSettings { value: ValueSize::Fixed(1024), in_flight: 256, duration, processes: 2, ..RunSettings::default() }
}

fn counts(values: &[u64]) -> LatencyDistribution {
    let mut sum = LatencyDistribution::default();
    for value in values {
        sum.merge(&LatencyDistribution(vec![(*value, 1)]));
    }
    sum
}

fn sample_totals(latencies: [&[u64]; 2], errors: u64) -> RunTotals {
    let second = |at: u64, latencies: &[u64]| SecondStats {
        at,
        operations: u64::try_from(latencies.len()).unwrap(),
        errors: if at == 0 { errors } else { 0 },
        p50_us: counts(latencies).quantile(0.5),
        p99_us: counts(latencies).quantile(0.99),
        max_us: counts(latencies).max(),
    };
    let latency = counts(&latencies.concat());
    let named = (errors > 0).then(|| ("no_response".to_owned(), errors));
    let operations = OpStats {
        count: latency.count(),
        errors: named.into_iter().collect(),
        failed_conditions: 0,
        service: latency.clone(),
        latency,
    };
    RunTotals {
        operations: BTreeMap::from([("put".to_owned(), operations)]),
        seconds: vec![second(0, latencies[0]), second(1, latencies[1])],
        distributions: latencies.map(counts).to_vec(),
        versions: VersionStats { samples: 10, sum: 10, max: 1 },
        processes: vec![ProcessStats {
            name: "client".to_owned(),
            is_server: false,
            cpu_us: 300_000,
            written_bytes: None,
            memory_bytes: 1,
            memory_peak_bytes: 1,
        }],
        ..RunTotals::default()
    }
}

#[test]
fn merged_totals_equal_those_of_a_single_process() {
    let mut sum = sample_totals([&[100, 200, 900], &[50]], 1);
    sum.merge(sample_totals([&[100, 5000], &[]], 0));
    let combined = sample_totals([&[100, 200, 900, 100, 5000], &[50]], 1);
    assert_eq!(sum.operations, combined.operations);
    assert_eq!((&sum.seconds, &sum.distributions), (&combined.seconds, &combined.distributions));
    assert_eq!(sum.versions, VersionStats { samples: 20, sum: 20, max: 1 });
    let run = sum.into_run(&settings(), 2);
    assert_eq!((run.all().unwrap().count, run.processes.len()), (6, 2));
    assert_eq!(run.name, "put 1024 B, 256 in flight");
    assert!((run.rate() - 2.5).abs() < 1e-9, "five successful operations in two seconds");
    assert!(run.invalid.is_empty() && run.warnings.is_empty(), "{run:?}");
}

#[test]
fn siblings_failures_and_stale_reads_invalidate_a_run() {
    let reasons = |change: &dyn Fn(&mut RunTotals)| {
        let mut totals = sample_totals([&[1], &[2]], 0);
        change(&mut totals);
        totals.into_run(&settings(), 2).invalid.join("\n")
    };
    assert_eq!(reasons(&|_| {}), "");
    assert!(reasons(&|t| t.versions.sum = 12).contains("1.20 versions"));
    assert!(reasons(&|t| t.operations.clear()).contains("no request succeeded"));
    assert!(reasons(&|t| t.counters.unreadable = 3).contains("3 keys could not be read"));
    let stale = |t: &mut RunTotals| {
        t.verification = Some(VerificationStats { checked: 9, stale: 2, ..VerificationStats::default() });
        t.violations = vec!["stale: key 5".to_owned()];
    };
    let message = reasons(&stale);
    assert!(message.contains("0 wrong, 2 stale, 0 lost") && message.contains("key 5"), "{message}");
    let mut blind = sample_totals([&[1], &[2]], 0);
    blind.versions.sum = 100;
    assert!(blind.into_run(&RunSettings { blind: true, ..settings() }, 2).invalid.is_empty());
}

#[test]
fn generator_overload_and_workload_deviations_produce_warnings() {
    let warnings = |change: &dyn Fn(&mut RunTotals)| {
        let mut totals = sample_totals([&[1], &[2]], 0);
        change(&mut totals);
        totals.into_run(&settings(), 2).warnings.join("\n")
    };
    let schedule = ScheduleStats { offered: 1000.0, late: 1, late_max_us: 90_000, unsent: 0 };
    assert!(warnings(&|t| t.schedule = Some(schedule)).contains("50.0 % of the requests (by up to 90 ms"));
    let set_cpu = |t: &mut RunTotals, cpu_us| t.processes[0].cpu_us = cpu_us;
    assert_eq!(warnings(&|t| set_cpu(t, 1_100_000)), "");
    assert!(warnings(&|t| set_cpu(t, 1_300_000)).contains("32 % of all CPU"));
    assert!(warnings(&|t| set_cpu(t, 1_900_000)).contains("95 % of one core"));
    assert_eq!(warnings(&|t| (t.counters.writes, t.counters.resampled) = (100, 20)), "", "the keys are uniform");
    let mut resampled = sample_totals([&[1], &[2]], 0);
    (resampled.counters.writes, resampled.counters.resampled) = (100, 20);
    let message =
        resampled.into_run(&RunSettings { keys: KeyDistribution::Zipfian(0.99), ..settings() }, 2).warnings.join("\n");
    assert!(message.contains("20.0 % of the writes used another"), "{message}");
    assert!(
        warnings(&|t| (t.counters.writes, t.counters.read_first) = (100, 50)).contains("50.0 % of the writes had to")
    );
}

#[test]
fn run_name_reflects_the_settings() {
    let named = |change: &dyn Fn(&mut RunSettings)| {
        let mut settings = settings();
        change(&mut settings);
        settings.name()
    };
    assert_eq!(named(&|s| s.keys = KeyDistribution::Zipfian(0.99)), "put 1024 B zipfian 0.99, 256 in flight");
    assert_eq!(named(&|s| s.pace = Pacing::Poisson(2000.0)), "put 1024 B, 2000/s poisson");
    assert_eq!(named(&|s| s.blind = true), "put 1024 B blind, 256 in flight");
    assert_eq!(named(&|s| s.mix = "get=95,put=5".parse().unwrap()), "get=95,put=5 1024 B, 256 in flight");
}
