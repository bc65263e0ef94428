//! Two reports side by side, and whether one is better.
//!
//! Runs are matched by name. Several runs of one name in a report are repetitions of it. A difference is called one
//! only when three things hold:
//!
//! 1. it is improbable between equals: Welch's t-test (`statistics`) at a chance of one in a thousand that *any* of all
//!    the metrics of all the runs compared raises a false alarm (Holm). One in a hundred looks strict and is not: who
//!    compares twice a day would be sent to look for nothing twice a year;
//! 2. it is large enough to matter: [`MIN_EFFECT_REPEATED`], or [`MIN_EFFECT_SINGLE_RUN`] when one of the sides is a
//!    single run, for nothing inside a run tells how much whole runs differ from each other;
//! 3. the machine was theirs: when other processes took more than [`BACKGROUND_LOAD_MAX`] of it in some run, nothing is
//!    said.
//!
//! The noise of a side comes from its repetitions, or else from its seconds. A single run has one figure for its CPU,
//! so that is judged between repetitions only. Where repetitions lie within 2 % of each other, three a side find a
//! difference of 25 %, five one of 10 %, ten one of 5 %.

use std::collections::{BTreeMap, BTreeSet};

use crate::report::{ClusterInfo, Report, RunReport};
use crate::settings::RunSettings;
use crate::statistics::{Estimate, holm, mean};

/// The chance that a comparison of equal reports calls anything different.
pub const SIGNIFICANCE_LEVEL: f64 = 0.001;
/// The smallest relative difference between repeated runs that counts.
pub const MIN_EFFECT_REPEATED: f64 = 0.03;
/// The smallest relative difference that counts when a side is one run.
pub const MIN_EFFECT_SINGLE_RUN: f64 = 0.10;
/// The smallest difference between shares of failed operations that counts: a tenth of a per cent, as a search does.
pub const MIN_EFFECT_ERRORS: f64 = 0.001;
/// The most of the machine that other processes may have used.
pub const BACKGROUND_LOAD_MAX: f64 = 0.10;

/// What is compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Metric {
    /// Operations per second, without errors.
    Rate,
    /// Median latency, microseconds.
    Median,
    /// 99th percentile.
    P99,
    /// 99.9th percentile.
    P999,
    /// Servers' CPU per operation, microseconds.
    ServerCpu,
    /// Generators' CPU per operation, microseconds.
    ClientCpu,
    /// Share of the operations that failed.
    Errors,
}

/// Better or worse, said of the second report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The second is better.
    Better,
    /// The second is worse.
    Worse,
    /// No difference beyond noise.
    Same,
    /// Nothing can be said, and why.
    Inconclusive(&'static str),
}

/// One side of one line.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Measurement {
    /// Mean over the repetitions.
    pub mean: f64,
    /// Standard error of the mean, when it is known.
    pub std_error: Option<f64>,
}

/// One metric of one run.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct MetricComparison {
    /// What was measured.
    pub metric: Metric,
    /// The first report's.
    pub before: Measurement,
    /// The second report's.
    pub after: Measurement,
    /// How much larger the second is, relative to the first; infinite from zero.
    pub change: f64,
    /// The chance of such a difference between equals, raised for the number of lines.
    pub p_value: Option<f64>,
    /// What that says.
    pub verdict: Verdict,
}

/// One run, in both reports.
#[derive(Debug, Clone, PartialEq)]
pub struct RunComparison {
    /// The runs' name.
    pub name: String,
    /// Repetitions in the first and in the second report.
    pub repetitions: (usize, usize),
    /// A line for each metric that both reports have.
    pub metrics: Vec<MetricComparison>,
    /// What a reader has to know.
    pub warnings: Vec<String>,
}

/// What two reports have to say about each other.
#[derive(Debug, Clone, PartialEq)]
pub struct Comparison {
    /// Runs that both have, in the order of the first.
    pub cases: Vec<RunComparison>,
    /// What a reader has to know: runs that only one of them has, different machines.
    pub warnings: Vec<String>,
}

impl Comparison {
    /// Compares two reports.
    #[must_use]
    pub fn from_reports(a: &Report, b: &Report) -> Self {
        let mut warnings = environment_differences(a, b);
        let (a, b) = (valid_runs_by_name(a, "first", &mut warnings), valid_runs_by_name(b, "second", &mut warnings));
        for (has, lacks, which) in [(&a, &b, "first"), (&b, &a, "second")] {
            let unmatched = has.iter().filter(|(name, _)| !lacks.iter().any(|(other, _)| other == name));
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

    /// Compares runs that were made in turn, pair by pair: what the machine did meanwhile, it did to both.
    #[must_use]
    pub fn from_pairs(pairs: &[[RunReport; 2]]) -> Self {
        let (mut named, mut warnings) = (Vec::<(&str, Vec<&[RunReport; 2]>)>::new(), Vec::new());
        for pair in pairs {
            let name = &pair[0].name;
            if let Some(reason) = pair.iter().find_map(|run| run.invalid.first()) {
                warnings.push(format!("a pair of {name:?} is left out, for it says nothing: {reason}"));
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

    /// Lines with this verdict.
    #[must_use]
    pub fn count(&self, verdict: Verdict) -> usize {
        self.cases.iter().flat_map(|case| &case.metrics).filter(|line| line.verdict == verdict).count()
    }
}

impl RunComparison {
    fn new(name: &str, a: &[&RunReport], b: &[&RunReport]) -> Self {
        let mut warnings = BTreeSet::new();
        // Repetitions differ in their random choices.
        let settings = |run: &&RunReport| RunSettings { seed: 0, ..run.settings.clone() };
        let first = a.first().map(settings);
        if a.iter().chain(b).any(|run| Some(settings(run)) != first) {
            warnings.insert("the settings differ".to_owned());
        }
        let background_load = a.iter().chain(b).filter_map(|run| run.background_load).fold(0.0, f64::max);
        let busy = background_load > BACKGROUND_LOAD_MAX;
        if busy {
            warnings.insert(format!(
                "other processes used up to {:.0} % of the machine: no verdict; repeat the runs on a quiet one",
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
                let (before, after) = (line.metric.value(before)?, line.metric.value(after)?);
                (before > 0.0).then(|| after / before)
            };
            let ratios: Option<Vec<f64>> = pairs.iter().map(ratio).collect();
            // Errors are none as a rule, and nothing is a multiple of none: they stay as they were compared.
            if let Some(ratios) = ratios.as_deref().and_then(Estimate::from_repetitions) {
                line.change = ratios.mean - 1.0;
                line.p_value = Some(ratios.p_value(&Estimate::EQUAL));
            }
        }
        case
    }

    /// The smallest difference that counts.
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
        let (ours, theirs) = (values(a)?, values(b)?);
        let estimates = (estimate(metric, a, &ours), estimate(metric, b, &theirs));
        let side = |values: &[f64], estimate: Option<Estimate>| Measurement {
            mean: mean(values),
            std_error: estimate.map(|estimate| estimate.std_error),
        };
        let (first, second) = (side(&ours, estimates.0), side(&theirs, estimates.1));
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

    /// How much the sides differ, in the metric's own way: errors by their share of all operations.
    fn difference(&self) -> f64 {
        match self.metric {
            Metric::Errors => self.after.mean - self.before.mean,
            _ => self.change,
        }
    }
}

impl Metric {
    /// In the order in which they are shown.
    pub const ALL: [Self; 7] =
        [Self::Rate, Self::Median, Self::P99, Self::P999, Self::ServerCpu, Self::ClientCpu, Self::Errors];

    /// What people call it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Rate => "operations/s",
            Self::Median => "p50, ms",
            Self::P99 => "p99, ms",
            Self::P999 => "p99.9, ms",
            Self::ServerCpu => "server CPU/op, us",
            Self::ClientCpu => "client CPU/op, us",
            Self::Errors => "errors, %",
        }
    }

    /// A value as people read it, in the unit of its name.
    #[must_use]
    pub fn format(self, value: f64) -> String {
        match self {
            Self::Rate => format!("{value:.0}"),
            Self::Median | Self::P99 | Self::P999 => format!("{:.2}", value / 1000.0),
            Self::ServerCpu | Self::ClientCpu => format!("{value:.1}"),
            Self::Errors => format!("{:.3}", value * 100.0),
        }
    }

    /// Whether more is better.
    #[must_use]
    pub const fn higher_is_better(self) -> bool {
        matches!(self, Self::Rate)
    }

    /// The figure of a whole run; `None` when it has none.
    fn value(self, run: &RunReport) -> Option<f64> {
        let all = run.all().ok().filter(|all| all.count > 0)?;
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
            Self::Errors => Some(all.errors.values().sum::<u64>() as f64 / all.count as f64),
        }
    }

    /// The figure of each whole second of a run, where seconds have one.
    fn by_second(self, run: &RunReport) -> Option<Vec<f64>> {
        // The last second may be a part of one.
        let full_seconds = run.timeline.iter().filter(|second| (second.at + 1) as f64 <= run.seconds + 0.01);
        let values = full_seconds.map(|second| match self {
            Self::Rate => Some(second.operations.saturating_sub(second.errors) as f64),
            Self::Median => Some(second.p50_us as f64),
            Self::P99 => Some(second.p99_us as f64),
            Self::Errors => Some(second.errors as f64 / (second.operations as f64).max(1.0)),
            Self::P999 | Self::ServerCpu | Self::ClientCpu => None,
        });
        values.collect()
    }
}

/// What a side knows of its noise.
fn estimate(metric: Metric, runs: &[&RunReport], values: &[f64]) -> Option<Estimate> {
    match runs {
        [run] => Estimate::from_series(&metric.by_second(run)?),
        _ => Estimate::from_repetitions(values),
    }
}

/// Turns chances into verdicts, all lines being one family.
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

/// The valid runs of a report by name, in the order in which the names come.
fn valid_runs_by_name<'a>(
    report: &'a Report,
    which: &str,
    warnings: &mut Vec<String>,
) -> Vec<(&'a str, Vec<&'a RunReport>)> {
    let mut order: Vec<&str> = Vec::new();
    let mut named: BTreeMap<&str, Vec<&RunReport>> = BTreeMap::new();
    for run in &report.runs {
        if let Some(reason) = run.invalid.first() {
            warnings
                .push(format!("a run {:?} of the {which} report is left out, for it says nothing: {reason}", run.name));
            continue;
        }
        let runs = named.entry(&run.name).or_default();
        if runs.is_empty() {
            order.push(&run.name);
        }
        runs.push(run);
    }
    order.into_iter().map(|name| (name, named.remove(name).unwrap_or_default())).collect()
}

/// What makes two reports hard to compare.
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
        format!(
            "{nodes} nodes, {partitions} partitions, N={replicas} R={read_quorum} W={write_quorum}, durability {}",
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
