//! `quorate bench compare`: two reports side by side, or two builds in turn.

use std::fmt::Write as _;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use quorate_bench::cluster::LocalOptions;
use quorate_bench::compare::{Case, Comparison, Line, Metric, Side, Verdict};
use quorate_bench::compare_builds::take_turns;
use quorate_bench::report::{Report, Run};
use quorate_bench::versus::Contest;
use quorate_client::REQUEST_TIMEOUT;

use super::super::connection::block_on;
use super::super::exit_code::{Outcome, UsageError};
use super::super::output;
use super::super::output::{Paint, paint};
use super::table::grid;
use super::target::{connect, start, until_interrupted};

/// Compare two reports or two builds, and say what is better or worse beyond the noise.
///
/// Of two reports, runs of the same name are compared; several runs of one name in a report are its repetitions
/// (--repeat), and the best way to know the noise. Of two programs, each serves a local cluster; both stay up, and are
/// asked for the same in turn, for two seconds each: what is compared then is each run with the one beside it, for
/// shared machines change under a measurement.
///
/// A difference is called one only when it is improbable between equals (Welch's t-test, at a chance of one in a
/// thousand that anything at all is called different), large enough to matter, and nothing else used the machine.
///
/// Exit code 1 when something is worse in the second.
#[derive(Debug, Args)]
pub(super) struct CompareArgs {
    /// What is compared with: a report, as --out of the other commands writes it, or a program.
    #[arg(value_name = "BEFORE")]
    before: PathBuf,
    /// What is judged, of the same kind.
    #[arg(value_name = "AFTER")]
    after: PathBuf,
    /// How often each program is asked for each line [default: 10].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(2..=1000))]
    rounds: Option<u32>,
    /// Sizes of the values that programs are given, bytes [default: 128,1024].
    #[arg(long, value_name = "BYTES", value_delimiter = ',')]
    value_size: Vec<usize>,
    /// Requests that programs have in flight; with few, what a turn costs by itself shows [default: 64].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1024))]
    in_flight: Option<u16>,
    /// Different keys that programs are given [default: 100000].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(2000..))]
    keys: Option<u64>,
    /// When the programs take a write for safe [default: os].
    #[arg(long, value_name = "WHEN", value_parser = ["os", "interval", "sync"])]
    durability: Option<String>,
}

/// How long a slice is: as `quorate bench versus` has it.
const SLICE: Duration = Duration::from_secs(2);

/// Runs the subcommand.
///
/// # Errors
/// A file that is neither a report nor a program, one of each, or a program that does not serve.
pub(super) fn run(args: &CompareArgs) -> anyhow::Result<Outcome> {
    let compared = match (is_program(&args.before), is_program(&args.after)) {
        (true, true) => Comparison::of_pairs(&block_on(until_interrupted(args.take_turns()))?),
        (false, false) => {
            args.check_reports()?;
            Comparison::of(&Report::read(&args.before)?, &Report::read(&args.after)?)
        }
        (first, _) => {
            let (program, other) = if first { (&args.before, &args.after) } else { (&args.after, &args.before) };
            let text = format!(
                "{} is a program and {} is none; give two programs, or two reports",
                program.display(),
                other.display()
            );
            return Err(UsageError(text).into());
        }
    };
    output::print(render(&compared).as_bytes())?;
    Ok(if compared.count(Verdict::Worse) > 0 { Outcome::Failed } else { Outcome::Done })
}

/// Reports are written without the right to be run.
fn is_program(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
}

impl CompareArgs {
    /// Refuses what is said of programs when there are none.
    fn check_reports(&self) -> Result<(), UsageError> {
        let said = [
            ("--rounds", self.rounds.is_some()),
            ("--value-size", !self.value_size.is_empty()),
            ("--in-flight", self.in_flight.is_some()),
            ("--keys", self.keys.is_some()),
            ("--durability", self.durability.is_some()),
        ];
        match said.iter().find(|(_, is_said)| *is_said) {
            Some((argument, _)) => {
                Err(UsageError::of(argument, &format!("it is for programs, and {} is none", self.before.display())))
            }
            None => Ok(()),
        }
    }

    /// Has a cluster of each program, and asks them in turn.
    async fn take_turns(&self) -> anyhow::Result<Vec<[Run; 2]>> {
        let sizes = if self.value_size.is_empty() { &[128, 1024][..] } else { &self.value_size };
        let contests: Vec<Contest> = sizes.iter().map(|size| self.contest(*size)).collect();
        for contest in &contests {
            // Fields of settings have the names of their arguments.
            contest.check().map_err(|error| UsageError(format!("--{error}")))?;
        }
        let options = |server: &Path| LocalOptions {
            server: Some(server.to_owned()),
            durability: self.durability.clone().unwrap_or_else(|| "os".to_owned()),
            ..LocalOptions::default()
        };
        let (mut before, mut after) = (start(&options(&self.before)).await?, start(&options(&self.after)).await?);
        let clients = [connect(&before, REQUEST_TIMEOUT).await?, connect(&after, REQUEST_TIMEOUT).await?];
        let servers = [before.watched(), after.watched()];
        let mut pairs = Vec::new();
        for contest in &contests {
            output::note(&format!("{} B: both are loaded", contest.value_bytes));
            let clusters = [(&clients[0], &servers[0][..]), (&clients[1], &servers[1][..])];
            let tell = |round| output::note(&format!("  {round} of {} rounds", contest.rounds));
            let taken = take_turns(contest, clusters, tell).await;
            // A server that has ended by itself is the reason of whatever else went wrong.
            before.check()?;
            after.check()?;
            pairs.extend(taken?);
        }
        for client in clients {
            client.close().await;
        }
        Ok(pairs)
    }

    fn contest(&self, value_bytes: usize) -> Contest {
        let (rounds, keys) = (self.rounds.unwrap_or(10), self.keys.unwrap_or(100_000));
        let in_flight = self.in_flight.unwrap_or(64).into();
        Contest { value_bytes, in_flight, keys, rounds, duration: SLICE, seed: 1 }
    }
}

fn render(compared: &Comparison) -> String {
    let mut out = String::new();
    for case in &compared.cases {
        out.push_str(&render_case(case));
        out.push('\n');
    }
    let mut line = |text: String| writeln!(out, "{text}").expect("a String takes all that is written to it");
    for remark in &compared.remarks {
        line(format!("note: {remark}"));
    }
    let count = |verdict| compared.count(verdict);
    let (better, worse, same) = (count(Verdict::Better), count(Verdict::Worse), count(Verdict::Same));
    let unclear = compared.cases.iter().map(|case| case.lines.len()).sum::<usize>() - better - worse - same;
    line(format!("{better} better, {worse} worse, {same} without a difference, {unclear} without a verdict"));
    out
}

fn render_case(case: &Case) -> String {
    let Case { name, repetitions: (first, second), lines, remarks } = case;
    let runs = |count: &usize| if *count == 1 { "1 run".to_owned() } else { format!("{count} runs") };
    let mut out = paint(Paint::Bold, &format!("{name} ({} and {})", runs(first), runs(second)));
    out.push('\n');
    let head = ["", "", "before", "after", "change", ""].map(str::to_owned).to_vec();
    let rows: Vec<Vec<String>> = std::iter::once(head).chain(lines.iter().map(row)).collect();
    for (line, text) in std::iter::once(None).chain(lines.iter().map(Some)).zip(grid(&rows)) {
        let verdict = line.map_or_else(String::new, |line| format!("  {}", told(line)));
        out.push_str(format!("{text}{verdict}").trim_end());
        out.push('\n');
    }
    for remark in remarks {
        writeln!(out, "  note: {remark}").expect("a String takes all that is written to it");
    }
    out
}

fn row(line: &Line) -> Vec<String> {
    let Line { metric, a, b, change, .. } = line;
    let change = match metric {
        Metric::Errors => format!("{:+.3} %", (b.mean - a.mean) * 100.0),
        _ if change.is_finite() => format!("{:+.1} %", change * 100.0),
        _ => "from zero".to_owned(),
    };
    vec![metric.name().to_owned(), String::new(), side(*metric, a), side(*metric, b), change]
}

/// `21000 +- 90`: the mean and its standard error.
fn side(metric: Metric, side: &Side) -> String {
    match side.error {
        Some(error) => format!("{} +- {}", metric.shown(side.mean), metric.shown(error)),
        None => metric.shown(side.mean),
    }
}

fn told(line: &Line) -> String {
    let chance = line.chance.map_or_else(String::new, |chance| format!(" (by chance: {})", percent(chance)));
    match line.verdict {
        Verdict::Better => paint(Paint::Good, &format!("better{chance}")),
        Verdict::Worse => paint(Paint::Bad, &format!("worse{chance}")),
        Verdict::Same => "no difference".to_owned(),
        Verdict::Unclear(why) => format!("no verdict: {why}"),
    }
}

fn percent(chance: f64) -> String {
    if chance < 0.0001 { "below 0.01 %".to_owned() } else { format!("{:.2} %", chance * 100.0) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdicts_stand_beside_means_and_errors() {
        let side = |mean: f64, error| Side { mean, error };
        let line = |metric, a, b, chance, verdict| Line { metric, a, b, change: 0.05, chance, verdict };
        let case = Case {
            name: "put 128 B, 64 in flight".to_owned(),
            repetitions: (3, 1),
            lines: vec![
                line(
                    Metric::Rate,
                    side(20_000.0, Some(120.0)),
                    side(21_000.0, Some(90.0)),
                    Some(0.002),
                    Verdict::Better,
                ),
                line(Metric::P99, side(4000.0, Some(100.0)), side(4200.0, Some(90.0)), Some(0.00001), Verdict::Worse),
                line(Metric::ServerCpu, side(40.0, None), side(42.0, None), None, Verdict::Unclear("repeat the runs")),
                line(Metric::Errors, side(0.0, Some(0.0)), side(0.002, Some(0.0)), Some(1.0), Verdict::Same),
            ],
            remarks: vec!["the settings differ".to_owned()],
        };
        let text = render(&Comparison { cases: vec![case], remarks: vec!["the machines differ".to_owned()] });
        let expected = "\
put 128 B, 64 in flight (3 runs and 1 run)
                            before         after    change
  operations/s         20000 +- 120   21000 +- 90    +5.0 %  better (by chance: 0.20 %)
  p99, ms              4.00 +- 0.10  4.20 +- 0.09    +5.0 %  worse (by chance: below 0.01 %)
  server CPU/op, us            40.0          42.0    +5.0 %  no verdict: repeat the runs
  errors, %            0.000 +- 0.000  0.200 +- 0.000  +0.200 %  no difference
  note: the settings differ

note: the machines differ
1 better, 1 worse, 1 without a difference, 1 without a verdict
";
        let plain = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        assert_eq!(plain(&text), plain(expected), "\n{text}");
    }
}
