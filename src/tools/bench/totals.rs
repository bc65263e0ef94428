//! Aggregation of per-process results into a run report, including its warnings and validity checks.

use std::collections::BTreeMap;

use quorate_protocol::types::plural;
use serde::{Deserialize, Serialize};

use crate::background_load;
use crate::report::{
    ALL_OPERATIONS, LatencyDistribution, OpStats, ProcessStats, RunReport, ScheduleStats, SecondStats,
    VerificationStats, VersionStats,
};
use crate::settings::{KeyDistribution, RunSettings};
use crate::worker::WriteCounters;

/// Mean number of versions per item above which a benchmark run is invalid because it measured sibling merging. It does
/// not apply with `--blind`, which creates siblings on purpose.
pub(crate) const VERSIONS_MEAN_MAX: f64 = 1.1;
/// Fraction of late requests above which the report warns that the load generator fell behind.
const LATE_FRACTION_MAX: f64 = 0.01;
/// Fraction of the machine's CPU above which the report warns that the load generator competes with the servers.
const CLIENT_CPU_FRACTION_MAX: f64 = 0.3;
/// Fraction of one core above which the report warns that a single-threaded load generator is the bottleneck.
const CORE_FRACTION_MAX: f64 = 0.9;
/// Fraction of writes that may deviate from the configured workload before the benchmark report shows a warning. A
/// write deviates if it switches keys to avoid a concurrent write, or if it needs an extra read to obtain a causal
/// context.
const WRITES_FRACTION_MAX: f64 = 0.01;

/// The raw benchmark results of one client process, which can be merged with those of other processes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct RunTotals {
    /// Results by operation type, without the overall total.
    pub(crate) operations: BTreeMap<String, OpStats>,
    pub(crate) seconds: Vec<SecondStats>,
    /// The latency histogram of each second. Kept only in runs with several client processes.
    pub(crate) distributions: Vec<LatencyDistribution>,
    pub(crate) versions: VersionStats,
    pub(crate) verification: Option<VerificationStats>,
    /// Descriptions of the first verification failures.
    pub(crate) violations: Vec<String>,
    pub(crate) schedule: Option<ScheduleStats>,
    /// Resource usage of this client process and of any servers that it monitors.
    pub(crate) processes: Vec<ProcessStats>,
    /// Busy CPU time of the machine during the measurement, in microseconds. With several load generator processes, the
    /// report uses only the value that the parent process measured.
    pub(crate) busy_us: Option<u64>,
    pub(crate) counters: WriteCounters,
    pub(crate) warnings: Vec<String>,
}

impl RunTotals {
    /// Adds the results of another client process.
    pub(crate) fn merge(&mut self, other: Self) {
        for (kind, operations) in &other.operations {
            self.operations.entry(kind.clone()).or_default().merge(operations);
        }
        self.merge_seconds(&other.distributions, &other.seconds);
        self.versions.samples += other.versions.samples;
        self.versions.sum += other.versions.sum;
        self.versions.max = self.versions.max.max(other.versions.max);
        merge_option(&mut self.verification, other.verification.as_ref(), VerificationStats::merge);
        merge_option(&mut self.schedule, other.schedule.as_ref(), ScheduleStats::merge);
        self.violations.extend(other.violations);
        self.processes.extend(other.processes);
        self.counters.writes += other.counters.writes;
        self.counters.resampled += other.counters.resampled;
        self.counters.read_first += other.counters.read_first;
        self.counters.unreadable += other.counters.unreadable;
        self.warnings.extend(other.warnings);
    }

    /// Merges another process's per-second histograms and recomputes the percentiles, which cannot be added directly.
    fn merge_seconds(&mut self, distributions: &[LatencyDistribution], seconds: &[SecondStats]) {
        for ((own, second), (other, from)) in
            self.distributions.iter_mut().zip(&mut self.seconds).zip(distributions.iter().zip(seconds))
        {
            own.merge(other);
            *second = SecondStats {
                at: second.at,
                operations: own.count(),
                errors: second.errors + from.errors,
                p50_us: own.quantile(0.5),
                p99_us: own.quantile(0.99),
                max_us: own.max(),
            };
        }
    }

    /// Converts the raw results into the report of one benchmark run. `cores` is the number of CPUs available on the
    /// machine.
    pub(crate) fn into_run(mut self, settings: &RunSettings, cores: usize) -> RunReport {
        let mut all = OpStats::default();
        self.operations.values().for_each(|operations| all.merge(operations));
        self.operations.insert(ALL_OPERATIONS.to_owned(), all);
        let mut run = RunReport {
            name: settings.name(),
            settings: settings.clone(),
            seconds: settings.duration.as_secs_f64(),
            operations: self.operations,
            background_load: background_load(self.busy_us, &self.processes, settings, cores),
            processes: self.processes,
            timeline: self.seconds,
            events: Vec::new(),
            versions: self.versions,
            verification: self.verification,
            schedule: self.schedule,
            invalid: Vec::new(),
            warnings: self.warnings,
        };
        run.invalid = invalid_reasons(&run, &self.violations, self.counters);
        run.warnings.extend(collect_warnings(&run, self.counters, cores));
        run
    }
}

/// Returns the fraction of the machine's CPU used by processes outside the benchmark.
///
/// Returns `None` if no local server was found, because undetected servers would be counted as background load.
fn background_load(
    busy_us: Option<u64>,
    processes: &[ProcessStats],
    settings: &RunSettings,
    cores: usize,
) -> Option<f64> {
    let has_servers = processes.iter().any(|process| process.is_server);
    let own = processes.iter().map(|process| process.cpu_us).sum();
    busy_us
        .filter(|_| has_servers)
        .map(|busy| background_load::background_fraction(busy, own, settings.duration.as_secs_f64(), cores))
}

fn merge_option<T: Clone>(own: &mut Option<T>, other: Option<&T>, add: impl Fn(&mut T, &T)) {
    match (own, other) {
        (Some(own), Some(other)) => add(own, other),
        (own @ None, Some(other)) => *own = Some(other.clone()),
        (_, None) => {}
    }
}

/// Returns the reasons why a run's results are invalid, if any.
fn invalid_reasons(run: &RunReport, violations: &[String], counters: WriteCounters) -> Vec<String> {
    let mut reasons = Vec::new();
    let all = run.operations.get(ALL_OPERATIONS).cloned().unwrap_or_default();
    if all.count == all.errors.values().sum::<u64>() {
        let first = all.errors.keys().next().map_or("none completed", String::as_str);
        reasons.push(format!("no request succeeded ({first})"));
    }
    let mean = run.versions.mean();
    if !run.settings.blind && mean > VERSIONS_MEAN_MAX {
        reasons.push(format!(
            "items had {mean:.2} versions on average (the limit is {VERSIONS_MEAN_MAX}), so the run measured \
             sibling merging; other clients wrote the same keys, or unacknowledged writes took effect"
        ));
    }
    if let Some(VerificationStats { wrong, stale, lost, .. }) = run.verification.filter(|stats| !stats.is_clean()) {
        reasons.push(format!("reads did not match the acknowledged writes: {wrong} wrong, {stale} stale, {lost} lost"));
        reasons.extend(violations.iter().cloned());
    }
    if counters.unreadable > 0 {
        reasons.push(format!("{} could not be read for the final verification", plural(counters.unreadable, "key")));
    }
    reasons
}

/// Returns warnings about conditions that may have distorted a run, such as an overloaded load generator.
fn collect_warnings(run: &RunReport, counters: WriteCounters, cores: usize) -> Vec<String> {
    let mut warnings = Vec::new();
    if let Some(ScheduleStats { offered, late, late_max_us, unsent }) = run.schedule {
        let intended = run.operations.get(ALL_OPERATIONS).map_or(0, |all| all.count) + unsent;
        let behind = (late + unsent) as f64 / (intended as f64).max(1.0);
        if behind > LATE_FRACTION_MAX {
            let longest = late_max_us as f64 / 1000.0;
            warnings.push(format!(
                "the load generator was behind its schedule of {offered:.0}/s for {:.1} % of the requests (by up \
                 to {longest:.0} ms, {unsent} never sent): it lacked CPU time, or had reached --in-flight; the \
                 latencies include the delay",
                behind * 100.0
            ));
        }
    }
    let seconds = run.seconds.max(0.001);
    let own = || run.processes.iter().filter(|process| !process.is_server);
    let used = own().map(|process| process.cpu_us).sum::<u64>() as f64 / 1e6;
    let share = used / (seconds * cores.max(1) as f64);
    if share > CLIENT_CPU_FRACTION_MAX {
        warnings.push(format!(
            "the load generator used {:.0} % of all CPU on this machine, leaving less for local servers; run it on \
             another machine to measure their full capacity",
            share * 100.0
        ));
    }
    for process in own().filter(|process| process.cpu_us as f64 / 1e6 > CORE_FRACTION_MAX * seconds) {
        let percent = process.cpu_us as f64 / 1e4 / seconds;
        warnings.push(format!(
            "{} is single-threaded and used {percent:.0} % of one core; increase --processes",
            process.name
        ));
    }
    let writes = (counters.writes as f64).max(1.0);
    let resampled = counters.resampled as f64 / writes;
    // Resampling does not distort a uniform distribution.
    if resampled > WRITES_FRACTION_MAX && run.settings.keys != KeyDistribution::Uniform {
        warnings.push(format!(
            "{:.1} % of the writes used another key because theirs had a write in flight, so popular keys got \
             fewer writes than the distribution specifies",
            resampled * 100.0
        ));
    }
    if counters.read_first > 0 && counters.read_first as f64 / writes > WRITES_FRACTION_MAX {
        warnings.push(format!(
            "{:.1} % of the writes had to read their context first, which adds to their latency; the keys exceed \
             the context cache, or earlier writes failed",
            counters.read_first as f64 * 100.0 / writes
        ));
    }
    warnings
}

impl OpStats {
    fn merge(&mut self, other: &Self) {
        self.count += other.count;
        self.failed_conditions += other.failed_conditions;
        for (name, count) in &other.errors {
            *self.errors.entry(name.clone()).or_default() += count;
        }
        self.latency.merge(&other.latency);
        self.service.merge(&other.service);
    }
}

impl VersionStats {
    /// Returns the mean number of versions per item, or 0 if no item was observed.
    #[must_use]
    pub fn mean(&self) -> f64 {
        self.sum as f64 / (self.samples as f64).max(1.0)
    }
}

#[cfg(test)]
mod tests;
