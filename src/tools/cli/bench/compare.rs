//! `quorate bench compare`: statistical comparison of two reports or two builds.

use std::fmt::Write as _;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use quorate_bench::cluster::LocalClusterOptions;
use quorate_bench::compare::{Comparison, Measurement, Metric, MetricComparison, RunComparison, Verdict};
use quorate_bench::compare_builds::{put_settings, run_interleaved};
use quorate_bench::report::{Report, RunReport};
use quorate_bench::store::Store;
use quorate_client::REQUEST_TIMEOUT;
use quorate_protocol::types::plural;
use quorate_report::escape::escape_line;

use super::super::connection::block_on;
use super::super::exit_code::{CommandOutcome, UsageError};
use super::super::output;
use super::super::output::{TextStyle, paint};
use super::table::grid;
use super::target::{connect, query_cluster, start, until_interrupted};

/// Compare two reports or two builds and show significant differences.
///
/// Given two reports, this command compares runs with the same name. Repeated runs (--repeat) give the best estimate of
/// the noise. Given two executables, it starts a local cluster for each and alternates two-second runs between them.
/// Each run is compared with its partner, which cancels out changes in the speed of a shared machine.
///
/// A difference is reported only if it is statistically significant (Welch's t-test, with a 0.1% probability of any
/// false positive), it is large enough to matter, and the machine was otherwise idle.
///
/// Exits with code 1 if any metric is worse in AFTER.
#[derive(Debug, Args)]
pub(crate) struct CompareArgs {
    /// The reference: a report written with --out, or a quorate executable.
    #[arg(value_name = "BEFORE")]
    before: PathBuf,
    /// The report or executable to compare with BEFORE.
    #[arg(value_name = "AFTER")]
    after: PathBuf,
    /// Number of runs per workload when comparing executables [default: 10].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(2..=1000))]
    rounds: Option<u32>,
    /// Value sizes in bytes when comparing executables [default: 128,1024].
    #[arg(long, value_name = "BYTES", value_delimiter = ',')]
    value_size: Vec<usize>,
    /// Number of concurrent requests when comparing executables. Low values show the cost without batching [default:
    /// 64].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1024))]
    in_flight: Option<u16>,
    /// Number of distinct keys when comparing executables [default: 100000].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(2000..))]
    keys: Option<u64>,
    /// Durability mode of the nodes when comparing executables [default: sync].
    #[arg(long, value_name = "MODE", value_parser = ["os", "interval", "sync"])]
    durability: Option<String>,
}

/// Runs `quorate bench compare`.
pub(super) fn run(args: &CompareArgs) -> anyhow::Result<CommandOutcome> {
    let comparison = match (is_executable(&args.before), is_executable(&args.after)) {
        (true, true) => Comparison::from_pairs(&block_on(until_interrupted(args.run_interleaved()))?),
        (false, false) => {
            args.reject_build_flags()?;
            Comparison::from_reports(&Report::read(&args.before)?, &Report::read(&args.after)?)
        }
        (before_is_executable, _) => {
            let (program, other) =
                if before_is_executable { (&args.before, &args.after) } else { (&args.after, &args.before) };
            let text = format!(
                "{} is an executable but {} is not; pass two executables or two reports",
                program.display(),
                other.display()
            );
            return Err(UsageError(text).into());
        }
    };
    output::print(render(&comparison).as_bytes())?;
    Ok(if comparison.count(Verdict::Worse) > 0 { CommandOutcome::Failed } else { CommandOutcome::Success })
}

/// Returns whether `path` is an executable file. Reports are written without the execute permission.
fn is_executable(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
}

impl CompareArgs {
    /// Rejects flags that apply only when comparing executables.
    fn reject_build_flags(&self) -> Result<(), UsageError> {
        let flags = [
            ("--rounds", self.rounds.is_some()),
            ("--value-size", !self.value_size.is_empty()),
            ("--in-flight", self.in_flight.is_some()),
            ("--keys", self.keys.is_some()),
            ("--durability", self.durability.is_some()),
        ];
        match flags.iter().find(|(_, is_set)| *is_set) {
            Some((argument, _)) => Err(UsageError::for_argument(
                argument,
                &format!("this flag applies only to executables, and {} is not one", self.before.display()),
            )),
            None => Ok(()),
        }
    }

    /// Starts a local cluster for each executable and alternates benchmark runs between them.
    async fn run_interleaved(&self) -> anyhow::Result<Vec<[RunReport; 2]>> {
        let sizes = if self.value_size.is_empty() { &[128, 1024][..] } else { &self.value_size };
        let rounds = self.rounds.unwrap_or(10);
        let keys = self.keys.unwrap_or(100_000);
        let in_flight = self.in_flight.unwrap_or(64).into();
        let workloads: Vec<_> = sizes.iter().map(|size| put_settings(*size, keys, in_flight)).collect();
        for puts in &workloads {
            // A settings error starts with the name of the flag.
            puts.check().map_err(|error| UsageError(format!("--{error}")))?;
        }
        let options = |server: &Path| LocalClusterOptions {
            server: Some(server.to_owned()),
            durability: self.durability.clone().unwrap_or_else(|| "sync".to_owned()),
            ..LocalClusterOptions::default()
        };
        let mut before = start(&options(&self.before)).await?;
        let mut after = start(&options(&self.after)).await?;
        let clients = [connect(&before, REQUEST_TIMEOUT).await?, connect(&after, REQUEST_TIMEOUT).await?];
        for client in &clients {
            query_cluster(client).await;
        }
        let servers = [before.monitored_processes(), after.monitored_processes()];
        let mut pairs = Vec::new();
        for puts in &workloads {
            output::print_stderr(&format!("{} B: loading both clusters", puts.value.max()));
            let stores = clients.each_ref().map(Store::native);
            let clusters = [(&stores[0], &servers[0][..]), (&stores[1], &servers[1][..])];
            let on_progress = |round| output::print_stderr(&format!("  {round} of {rounds} rounds"));
            let result = run_interleaved(puts, rounds, clusters, on_progress).await;
            // Report a crashed server first, since it explains any other error.
            before.check_alive()?;
            after.check_alive()?;
            pairs.extend(result?);
        }
        for client in clients {
            client.close().await;
        }
        Ok(pairs)
    }
}

fn render(comparison: &Comparison) -> String {
    let mut out = String::new();
    for case in &comparison.cases {
        out.push_str(&render_case(case));
        out.push('\n');
    }
    let mut line = |text: String| writeln!(out, "{text}").expect("writing to a String cannot fail");
    for warning in &comparison.warnings {
        line(format!("note: {}", escape_line(warning.as_bytes())));
    }
    let count = |verdict| comparison.count(verdict);
    let better = count(Verdict::Better);
    let worse = count(Verdict::Worse);
    let same = count(Verdict::Same);
    let inconclusive = comparison.cases.iter().map(|case| case.metrics.len()).sum::<usize>() - better - worse - same;
    line(format!("{better} better, {worse} worse, {same} unchanged, {inconclusive} inconclusive"));
    out
}

fn render_case(case: &RunComparison) -> String {
    let RunComparison { name, repetitions: (first, second), metrics: lines, warnings } = case;
    let name = escape_line(name.as_bytes());
    let mut out = paint(TextStyle::Bold, &format!("{name} ({} and {})", plural(first, "run"), plural(second, "run")));
    out.push('\n');
    let header = ["", "", "before", "after", "change", ""].map(str::to_owned).to_vec();
    let rows: Vec<Vec<String>> = std::iter::once(header).chain(lines.iter().map(row)).collect();
    for (line, text) in std::iter::once(None).chain(lines.iter().map(Some)).zip(grid(&rows)) {
        let verdict = line.map_or_else(String::new, |line| format!("  {}", format_verdict(line)));
        out.push_str(format!("{text}{verdict}").trim_end());
        out.push('\n');
    }
    for warning in warnings {
        writeln!(out, "  note: {}", escape_line(warning.as_bytes())).expect("writing to a String cannot fail");
    }
    out
}

fn row(line: &MetricComparison) -> Vec<String> {
    let MetricComparison { metric, before: a, after: b, change, .. } = line;
    let change = match metric {
        Metric::Errors => format!("{:+.3} %", (b.mean - a.mean) * 100.0),
        _ if change.is_finite() => format!("{:+.1} %", change * 100.0),
        _ => "from zero".to_owned(),
    };
    vec![
        metric.name().to_owned(),
        String::new(),
        format_measurement(*metric, a),
        format_measurement(*metric, b),
        change,
    ]
}

/// Formats a mean and its standard error, such as `21000 +- 90`.
fn format_measurement(metric: Metric, measurement: &Measurement) -> String {
    match measurement.std_error {
        Some(error) => format!("{} +- {}", metric.format(measurement.mean), metric.format(error)),
        None => metric.format(measurement.mean),
    }
}

fn format_verdict(line: &MetricComparison) -> String {
    let p_value = line.p_value.map_or_else(String::new, |p_value| format!(" (p-value {})", format_p_value(p_value)));
    match line.verdict {
        Verdict::Better => paint(TextStyle::Good, &format!("better{p_value}")),
        Verdict::Worse => paint(TextStyle::Bad, &format!("worse{p_value}")),
        Verdict::Same => "no difference".to_owned(),
        Verdict::Inconclusive(reason) => format!("inconclusive: {reason}"),
    }
}

fn format_p_value(p_value: f64) -> String {
    if p_value < 0.0001 { "< 0.0001".to_owned() } else { format!("{p_value:.4}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_shows_means_standard_errors_and_verdicts() {
        let line = |metric, before: (f64, Option<f64>), after: (f64, Option<f64>), p_value, verdict| {
            let [before, after] = [before, after].map(|(mean, std_error)| Measurement { mean, std_error });
            MetricComparison { metric, before, after, change: 0.05, p_value, verdict }
        };
        let case = RunComparison {
            name: "put 128 B, 64 in flight".to_owned(),
            repetitions: (3, 1),
            metrics: vec![
                line(Metric::Rate, (20_000.0, Some(120.0)), (21_000.0, Some(90.0)), Some(0.002), Verdict::Better),
                line(Metric::P99, (4000.0, Some(100.0)), (4200.0, Some(90.0)), Some(0.00001), Verdict::Worse),
                line(Metric::ServerCpu, (40.0, None), (42.0, None), None, Verdict::Inconclusive("repeat the runs")),
                line(Metric::Errors, (0.0, Some(0.0)), (0.002, Some(0.0)), Some(1.0), Verdict::Same),
            ],
            warnings: vec!["the settings differ".to_owned()],
        };
        let text = render(&Comparison { cases: vec![case], warnings: vec!["the machines differ".to_owned()] });
        let expected = "\
put 128 B, 64 in flight (3 runs and 1 run)
                            before         after    change
  operations/s         20000 +- 120   21000 +- 90    +5.0 %  better (p-value 0.0020)
  p99, ms              4.00 +- 0.10  4.20 +- 0.09    +5.0 %  worse (p-value < 0.0001)
  server CPU/op, us            40.0          42.0    +5.0 %  inconclusive: repeat the runs
  errors, %            0.000 +- 0.000  0.200 +- 0.000  +0.200 %  no difference
  note: the settings differ

note: the machines differ
1 better, 1 worse, 1 unchanged, 1 inconclusive
";
        let plain = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        assert_eq!(plain(&text), plain(expected), "\n{text}");
    }
}
