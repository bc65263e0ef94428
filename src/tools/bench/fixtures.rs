//! Realistic benchmark runs and reports with fixed numbers, for tests.

use std::collections::BTreeMap;

use crate::report::{
    ALL_OPERATIONS, ClusterInfo, FaultEvent, LatencyDistribution, MachineInfo, OpStats, ProcessStats, REPORT_FORMAT,
    Report, RunReport, ScheduleStats, SecondStats, VersionStats,
};
use crate::rng::truncate_to_u64;
use crate::settings::{Pacing, RunSettings};

/// Builds sample benchmark results with the given throughput and p99 latency in each second.
#[must_use]
pub fn run(name: &str, rates: &[f64], p99s_us: &[f64]) -> RunReport {
    let timeline: Vec<SecondStats> = (0..)
        .zip(rates.iter().zip(p99s_us))
        .map(|(at, (rate, p99))| SecondStats {
            at,
            operations: round_to_u64(*rate),
            errors: 0,
            p50_us: round_to_u64(p99 / 3.0),
            p99_us: round_to_u64(*p99),
            max_us: round_to_u64(p99 * 2.0),
        })
        .collect();
    let count = timeline.iter().map(|second| second.operations).sum::<u64>();
    let p99 = p99s_us.iter().sum::<f64>() / p99s_us.len().max(1) as f64;
    let latency = distribution(count, p99);
    let operations =
        OpStats { count, errors: BTreeMap::new(), failed_conditions: 0, latency: latency.clone(), service: latency };
    let process = |name: &str, cpu_us: u64| ProcessStats {
        name: name.to_owned(),
        is_server: name != "client",
        cpu_us,
        written_bytes: Some(count * 500),
        memory_bytes: 60 << 20,
        memory_peak_bytes: 70 << 20,
    };
    RunReport {
        name: name.to_owned(),
        settings: RunSettings::default(),
        seconds: rates.len() as f64,
        operations: [("put".to_owned(), operations.clone()), (ALL_OPERATIONS.to_owned(), operations)].into(),
        processes: vec![
            process("client", count * 9),
            process("n1", count * 12),
            process("n2", count * 11),
            process("n3", count * 10),
        ],
        timeline,
        events: Vec::new(),
        versions: VersionStats::default(),
        verification: None,
        schedule: None,
        invalid: Vec::new(),
        warnings: Vec::new(),
        background_load: Some(0.01),
    }
}

/// Builds sample results of a ten-second open-loop benchmark in which no request was sent late.
#[must_use]
pub fn open_run(rate: f64, p99_us: f64) -> RunReport {
    let mut run = run("open", &[rate; 10], &[p99_us; 10]);
    run.settings.pace = Pacing::Poisson(rate);
    run.schedule = Some(ScheduleStats { offered: rate, late: 0, late_max_us: 200, unsent: 0 });
    run
}

/// Builds sample results of a benchmark in which a node is killed and restarted, with errors in between.
#[must_use]
pub fn run_with_faults() -> RunReport {
    let mut run = open_run(1000.0, 3000.0);
    "timeline".clone_into(&mut run.name);
    for second in run.timeline.iter_mut().filter(|second| (3..6).contains(&second.at)) {
        second.errors = 120;
        second.p99_us = 900_000;
    }
    run.events = vec![
        FaultEvent { at: 3.0, description: "kill n2".to_owned() },
        FaultEvent { at: 6.02, description: "restart n2".to_owned() },
    ];
    if let Some(all) = run.operations.get_mut(ALL_OPERATIONS) {
        all.errors.insert("timeout".to_owned(), 360);
    }
    run
}

/// Wraps `runs` in a sample benchmark report for tests.
#[must_use]
pub fn report(runs: Vec<RunReport>) -> Report {
    Report {
        format: REPORT_FORMAT,
        created_at: "2026-11-28T12:00:00Z".to_owned(),
        command: ["quorate", "bench", "run", "--local"].map(str::to_owned).to_vec(),
        program: "quorate 0.1.0 (0123456)".to_owned(),
        machine: MachineInfo {
            cpu: "A processor".to_owned(),
            cores: 2,
            memory_bytes: 8 << 30,
            kernel: "Linux 6.18".to_owned(),
        },
        cluster: ClusterInfo {
            nodes: 3,
            partitions: 64,
            replicas: 3,
            read_quorum: 2,
            write_quorum: 2,
            durability: vec!["os".to_owned()],
            versions: vec!["0.1.0".to_owned()],
        },
        runs,
    }
}

/// Returns `count` latencies with the given p99 and a median of one third of it.
fn distribution(count: u64, p99_us: f64) -> LatencyDistribution {
    let share = |part: f64| round_to_u64(count as f64 * part);
    let low = share(0.5);
    let middle = share(0.985).saturating_sub(low);
    let slow = share(0.995).saturating_sub(low + middle);
    let rest = count.saturating_sub(low + middle + slow);
    let counts = [(p99_us / 3.0, low), (p99_us / 2.0, middle), (p99_us, slow), (p99_us * 2.0, rest)];
    LatencyDistribution(
        counts.into_iter().filter(|(_, count)| *count > 0).map(|(us, count)| (round_to_u64(us), count)).collect(),
    )
}

fn round_to_u64(value: f64) -> u64 {
    truncate_to_u64(value.round())
}
