//! Statistical comparison of two benchmark reports.
//!
//! Runs are matched by name, and runs with the same name in one report are treated as repetitions. A difference is
//! reported only if three conditions hold:
//!
//! 1. It is significant by Welch's t-test (`statistics`), with Holm's correction for a 0.1% probability of *any* false
//!    positive across all metrics and runs. At 1%, two comparisons a day would raise several false alarms a year.
//! 2. It is at least [`MIN_EFFECT_REPEATED`], or [`MIN_EFFECT_SINGLE_RUN`] if either side has only one run. A single
//!    run does not show how much runs vary.
//! 3. Other processes used at most [`BACKGROUND_LOAD_MAX`] of the machine in every repetition. Otherwise the result is
//!    inconclusive.
//!
//! The variance of each side is estimated from its repetitions or, for a single run, from its per-second samples. CPU
//! time and bytes written are measured once per run, so comparing them requires repetitions. If repetitions vary by 2%,
//! three per side detect a difference of 25%, five detect 10%, and ten detect 5%.

use std::collections::BTreeSet;

use quorate_protocol::types::plural;

use crate::report::{ClusterInfo, Report, RunReport};
use crate::settings::RunSettings;
use crate::statistics::{Estimate, holm, mean};

/// Accepted probability that a comparison of two equivalent benchmark reports finds any difference.
pub const SIGNIFICANCE_LEVEL: f64 = 0.001;
/// Smallest relative change in a metric that counts as better or worse when both benchmark reports have repeated runs.
pub const MIN_EFFECT_REPEATED: f64 = 0.03;
/// Smallest relative change in a metric that counts as better or worse when either benchmark report has only one run of
/// the workload.
pub const MIN_EFFECT_SINGLE_RUN: f64 = 0.10;
/// Smallest absolute change in the error rate between two benchmark reports that counts as better or worse. The search
/// for the highest sustainable request rate also tolerates 0.1% errors.
pub const MIN_EFFECT_ERRORS: f64 = 0.001;
/// Fraction of the machine's CPU that other processes may use before a comparison becomes inconclusive.
pub const BACKGROUND_LOAD_MAX: f64 = 0.10;
/// Fewest bytes written per operation that are compared. A run of reads has only the noise of background writes.
const WRITTEN_BYTES_MIN: f64 = 20.0;

/// A quantity by which benchmark runs are compared, such as throughput or p99 latency.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Metric {
    /// Successful operations per second.
    Rate,
    /// Median latency in microseconds.
    Median,
    /// 99th percentile latency in microseconds.
    P99,
    /// 99.9th percentile latency in microseconds.
    P999,
    /// Server CPU time per operation in microseconds.
    ServerCpu,
    /// Load generator CPU time per operation in microseconds.
    ClientCpu,
    /// Bytes that the servers wrote to disk per operation.
    Written,
    /// Fraction of operations that failed.
    Errors,
}

/// The result of comparing one metric of two benchmark reports: better, worse, unchanged or inconclusive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The second report is significantly better than the first.
    Better,
    /// The second report is significantly worse than the first.
    Worse,
    /// The difference between the reports is within the noise or too small to matter.
    Same,
    /// The difference between two benchmark reports cannot be tested for statistical significance, for the given
    /// reason.
    Inconclusive(&'static str),
}

/// The mean and standard error of one metric in one benchmark report.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Measurement {
    /// Mean of the metric over all repetitions of the run.
    pub mean: f64,
    /// Standard error of the mean, if there are enough samples to estimate it.
    pub std_error: Option<f64>,
}

/// A before-and-after comparison of one metric of a benchmark run.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct MetricComparison {
    /// The metric being compared.
    pub metric: Metric,
    /// The metric's value in the first report.
    pub before: Measurement,
    /// The metric's value in the second report.
    pub after: Measurement,
    /// Relative change from `before` to `after`, where 0.05 means +5%. Infinite for an increase from zero.
    pub change: f64,
    /// The p-value of the difference, adjusted for multiple comparisons. `None` if no test was possible.
    pub p_value: Option<f64>,
    /// The conclusion drawn from the p-value and the size of the change.
    pub verdict: Verdict,
}

/// A comparison of all metrics of a benchmark run that appears in two reports.
#[derive(Debug, Clone, PartialEq)]
pub struct RunComparison {
    /// The name that the benchmark run has in both compared reports.
    pub name: String,
    /// Number of repetitions of the run in the first and in the second report.
    pub repetitions: (usize, usize),
    /// One comparison for each metric that both reports contain.
    pub metrics: Vec<MetricComparison>,
    /// Caveats about the compared runs, such as different settings or a busy machine.
    pub warnings: Vec<String>,
}

/// The result of comparing two benchmark reports run by run.
#[derive(Debug, Clone, PartialEq)]
pub struct Comparison {
    /// Comparisons of the runs that appear in both reports, in the order of the first report.
    pub cases: Vec<RunComparison>,
    /// Caveats about the two reports, such as unmatched runs or different machines.
    pub warnings: Vec<String>,
}

impl Comparison {
    /// Compares benchmark report `b` against `a`, matching runs by name and skipping invalid ones.
    #[must_use]
    pub fn from_reports(a: &Report, b: &Report) -> Self {
        let mut warnings = environment_differences(a, b);
        let a = valid_runs_by_name(a, "first", &mut warnings);
        let b = valid_runs_by_name(b, "second", &mut warnings);
        for (runs, other_runs, which) in [(&a, &b, "first"), (&b, &a, "second")] {
            let unmatched = runs.iter().filter(|(name, _)| !other_runs.iter().any(|(other, _)| other == name));
            warnings.extend(unmatched.map(|(name, _)| format!("only the {which} report has {name:?}")));
        }
        let both = a.iter().filter_map(|(name, ours)| {
            let (_, theirs) = b.iter().find(|(other, _)| other == name)?;
            Some(RunComparison::new(name, ours, theirs))
        });
        let mut cases: Vec<RunComparison> = both.collect();
        assign_verdicts(&mut cases);
        Self { cases, warnings }
    }

    /// Compares benchmark runs that were executed back to back in pairs. Using the ratio within each pair cancels out
    /// changes in the machine's speed.
    #[must_use]
    pub fn from_pairs(pairs: &[[RunReport; 2]]) -> Self {
        let mut named = Vec::<(&str, Vec<&[RunReport; 2]>)>::new();
        let mut warnings = Vec::new();
        for pair in pairs {
            let name = &pair[0].name;
            if let Some(reason) = pair.iter().find_map(|run| run.invalid.first()) {
                warnings.push(format!("skipped a pair of runs named {name:?} because one is invalid: {reason}"));
            } else if let Some((_, others)) = named.iter_mut().find(|(other, _)| other == name) {
                others.push(pair);
            } else {
                named.push((name, vec![pair]));
            }
        }
        let mut cases: Vec<RunComparison> =
            named.iter().map(|(name, pairs)| RunComparison::from_pairs(name, pairs)).collect();
        assign_verdicts(&mut cases);
        Self { cases, warnings }
    }

    /// Returns the number of compared metrics, across all runs, that have the given verdict.
    #[must_use]
    pub fn count(&self, verdict: Verdict) -> usize {
        self.cases.iter().flat_map(|case| &case.metrics).filter(|line| line.verdict == verdict).count()
    }
}

impl RunComparison {
    fn new(name: &str, a: &[&RunReport], b: &[&RunReport]) -> Self {
        let mut warnings = BTreeSet::new();
        // Ignore the seed, which differs between repetitions.
        let settings = |run: &&RunReport| RunSettings { seed: 0, ..run.settings.clone() };
        let first = a.first().map(settings);
        if a.iter().chain(b).any(|run| Some(settings(run)) != first) {
            warnings.insert("the settings differ".to_owned());
        }
        let background_load = a.iter().chain(b).filter_map(|run| run.background_load).fold(0.0, f64::max);
        let busy = background_load > BACKGROUND_LOAD_MAX;
        if busy {
            warnings.insert(format!(
                "other processes used up to {:.0} % of the machine; repeat the runs on an idle machine",
                background_load * 100.0
            ));
        }
        for warning in a.iter().chain(b).flat_map(|run| &run.warnings) {
            warnings.insert(warning.clone());
        }
        let lines = Metric::ALL.iter().filter_map(|metric| MetricComparison::new(*metric, a, b, busy)).collect();
        Self {
            name: name.to_owned(),
            repetitions: (a.len(), b.len()),
            metrics: lines,
            warnings: warnings.into_iter().collect(),
        }
    }

    fn from_pairs(name: &str, pairs: &[&[RunReport; 2]]) -> Self {
        let [a, b] = [0, 1].map(|side| pairs.iter().map(|pair| &pair[side]).collect::<Vec<&RunReport>>());
        let mut case = Self::new(name, &a, &b);
        for line in case.metrics.iter_mut().filter(|line| line.p_value.is_some()) {
            let ratio = |[before, after]: &&[RunReport; 2]| {
                let before = line.metric.value(before)?;
                let after = line.metric.value(after)?;
                (before > 0.0).then(|| after / before)
            };
            let ratios: Option<Vec<f64>> = pairs.iter().map(ratio).collect();
            // Error rates are usually zero and then have no ratio, so they keep the unpaired result.
            if let Some(ratios) = ratios.as_deref().and_then(Estimate::from_repetitions) {
                line.change = ratios.mean - 1.0;
                line.p_value = Some(ratios.p_value(&Estimate::EQUAL));
            }
        }
        case
    }

    /// Returns the smallest difference in the metric that is reported as better or worse.
    fn min_effect(&self, line: &MetricComparison) -> f64 {
        match line.metric {
            Metric::Errors => MIN_EFFECT_ERRORS,
            _ if self.repetitions.0 >= 2 && self.repetitions.1 >= 2 => MIN_EFFECT_REPEATED,
            _ => MIN_EFFECT_SINGLE_RUN,
        }
    }
}

impl MetricComparison {
    fn new(metric: Metric, a: &[&RunReport], b: &[&RunReport], busy: bool) -> Option<Self> {
        let values = |runs: &[&RunReport]| runs.iter().map(|run| metric.value(run)).collect::<Option<Vec<f64>>>();
        let ours = values(a)?;
        let theirs = values(b)?;
        let estimates = (estimate(metric, a, &ours), estimate(metric, b, &theirs));
        let side = |values: &[f64], estimate: Option<Estimate>| Measurement {
            mean: mean(values),
            std_error: estimate.map(|estimate| estimate.std_error),
        };
        let first = side(&ours, estimates.0);
        let second = side(&theirs, estimates.1);
        let change = match (first.mean, second.mean) {
            (before, after) if before > 0.0 => after / before - 1.0,
            (_, after) if after > 0.0 => f64::INFINITY,
            _ => 0.0,
        };
        let p_value = match (busy, estimates) {
            (false, (Some(ours), Some(theirs))) => Some(ours.p_value(&theirs)),
            _ => None,
        };
        let verdict = match (busy, p_value) {
            (true, _) => Verdict::Inconclusive("the machine was busy"),
            (false, None) => Verdict::Inconclusive("repeat the runs"),
            (false, Some(_)) => Verdict::Same,
        };
        Some(Self { metric, before: first, after: second, change, p_value, verdict })
    }

    /// Returns the effect size: the absolute difference for error rates, and the relative change for other metrics.
    fn difference(&self) -> f64 {
        match self.metric {
            Metric::Errors => self.after.mean - self.before.mean,
            _ => self.change,
        }
    }
}

impl Metric {
    /// All metrics, in display order.
    pub const ALL: [Self; 8] = [
        Self::Rate,
        Self::Median,
        Self::P99,
        Self::P999,
        Self::ServerCpu,
        Self::ClientCpu,
        Self::Written,
        Self::Errors,
    ];

    /// Returns the metric's display name, including its unit.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Rate => "operations/s",
            Self::Median => "p50, ms",
            Self::P99 => "p99, ms",
            Self::P999 => "p99.9, ms",
            Self::ServerCpu => "server CPU/op, us",
            Self::ClientCpu => "client CPU/op, us",
            Self::Written => "written/op, B",
            Self::Errors => "errors, %",
        }
    }

    /// Formats a value of this metric in the unit given by [`Self::name`].
    #[must_use]
    pub fn format(self, value: f64) -> String {
        match self {
            Self::Rate | Self::Written => format!("{value:.0}"),
            Self::Median | Self::P99 | Self::P999 => format!("{:.2}", value / 1000.0),
            Self::ServerCpu | Self::ClientCpu => format!("{value:.1}"),
            Self::Errors => format!("{:.3}", value * 100.0),
        }
    }

    /// Returns whether a higher value of this metric is an improvement.
    #[must_use]
    pub const fn higher_is_better(self) -> bool {
        matches!(self, Self::Rate)
    }

    /// Returns this metric's value for the entire run, or `None` if it was not measured.
    fn value(self, run: &RunReport) -> Option<f64> {
        let all = run.all().filter(|all| all.count > 0)?;
        let measured = |servers: bool| {
            let is_known = run.processes.iter().any(|process| process.is_server == servers && process.cpu_us > 0);
            is_known.then(|| run.cpu_us(servers))
        };
        match self {
            Self::Rate => Some(run.rate()),
            Self::Median => Some(all.latency.quantile(0.5) as f64),
            Self::P99 => Some(all.latency.quantile(0.99) as f64),
            Self::P999 => Some(all.latency.quantile(0.999) as f64),
            Self::ServerCpu => measured(true),
            Self::ClientCpu => measured(false),
            Self::Written => run.written_bytes().filter(|bytes| *bytes >= WRITTEN_BYTES_MIN),
            Self::Errors => Some(all.errors.values().sum::<u64>() as f64 / all.count as f64),
        }
    }

    /// Returns this metric's value for each complete second of the run, or `None` if it is not sampled per second.
    fn by_second(self, run: &RunReport) -> Option<Vec<f64>> {
        // The last second may be incomplete.
        let full_seconds = run.timeline.iter().filter(|second| (second.at + 1) as f64 <= run.seconds + 0.01);
        let values = full_seconds.map(|second| match self {
            Self::Rate => Some(second.operations.saturating_sub(second.errors) as f64),
            Self::Median => Some(second.p50_us as f64),
            Self::P99 => Some(second.p99_us as f64),
            Self::Errors => Some(second.errors as f64 / (second.operations as f64).max(1.0)),
            Self::P999 | Self::ServerCpu | Self::ClientCpu | Self::Written => None,
        });
        values.collect()
    }
}

/// Estimates a metric's mean and standard error from repeated runs, or from the per-second samples of a single run.
fn estimate(metric: Metric, runs: &[&RunReport], values: &[f64]) -> Option<Estimate> {
    match runs {
        [run] => Estimate::from_series(&metric.by_second(run)?),
        _ => Estimate::from_repetitions(values),
    }
}

/// Applies Holm's correction across all metrics of all runs, then marks significant differences as better or worse.
fn assign_verdicts(cases: &mut [RunComparison]) {
    let p_values: Vec<f64> = cases.iter().flat_map(|case| &case.metrics).filter_map(|line| line.p_value).collect();
    let mut adjusted = holm(&p_values).into_iter();
    for case in cases {
        let mut lines = std::mem::take(&mut case.metrics);
        for line in lines.iter_mut().filter(|line| line.p_value.is_some()) {
            line.p_value = adjusted.next();
            let is_significant = line.p_value.is_some_and(|p_value| p_value < SIGNIFICANCE_LEVEL);
            let difference = line.difference();
            if is_significant && difference.abs() >= case.min_effect(line) {
                line.verdict = match (difference > 0.0) == line.metric.higher_is_better() {
                    true => Verdict::Better,
                    false => Verdict::Worse,
                };
            }
        }
        case.metrics = lines;
    }
}

/// Groups a report's valid runs by name, in order of first appearance. Adds a warning for each invalid run.
fn valid_runs_by_name<'a>(
    report: &'a Report,
    which: &str,
    warnings: &mut Vec<String>,
) -> Vec<(&'a str, Vec<&'a RunReport>)> {
    let mut named = Vec::<(&str, Vec<&RunReport>)>::new();
    for run in &report.runs {
        if let Some(reason) = run.invalid.first() {
            warnings.push(format!("skipped the invalid run {:?} of the {which} report: {reason}", run.name));
        } else if let Some((_, runs)) = named.iter_mut().find(|(name, _)| *name == run.name) {
            runs.push(run);
        } else {
            named.push((&run.name, vec![run]));
        }
    }
    named
}

/// Returns warnings if two reports come from different machines or cluster configurations.
fn environment_differences(a: &Report, b: &Report) -> Vec<String> {
    let mut warnings = Vec::new();
    if a.machine != b.machine {
        warnings.push(format!(
            "the machines differ: {} x {} with {}, and {} x {} with {}",
            a.machine.cores, a.machine.cpu, a.machine.kernel, b.machine.cores, b.machine.cpu, b.machine.kernel
        ));
    }
    let shape = |report: &Report| {
        let cluster = &report.cluster;
        let ClusterInfo { nodes, partitions, replicas, read_quorum, write_quorum, durability, versions: _ } = cluster;
        let nodes = plural(nodes, "node");
        let partitions = plural(partitions, "partition");
        format!(
            "{nodes}, {partitions}, N={replicas} R={read_quorum} W={write_quorum}, durability {}",
            durability.join(" and ")
        )
    };
    if shape(a) != shape(b) {
        warnings.push(format!("the clusters differ: {}, and {}", shape(a), shape(b)));
    }
    warnings
}

#[cfg(test)]
mod tests;
