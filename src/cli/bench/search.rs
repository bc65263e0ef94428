//! `quorate bench search`: the highest rate at which a cluster still answers in time.

use std::time::Duration;

use clap::Args;
use quorate_bench::max_rate::{RateSearch, SearchPlan, Slo, SloOutcome};
use quorate_bench::report::{ClusterInfo, Report, RunReport};
use quorate_bench::run::Preparation;
use quorate_bench::settings::{Pacing, RunSettings};

use super::super::connection::Connector;
use super::super::exit_code::{CommandOutcome, UsageError};
use super::super::output;
use super::load::{LoadArgs, parse_duration};
use super::progress::ProgressDisplay;
use super::report_output::OutputArgs;
use super::table;
use super::target::{BenchTarget, LocalClusterArgs, with_local_cluster, with_running_cluster};

/// Find the highest rate at which a cluster answers 99 of 100 requests within a time.
///
/// Requests come at random times, as independent users send them, and latencies count from the time at which each was
/// meant to be sent. The rate is doubled until one fails, and then halved in between until best and worst lie within
/// --precision. A rate fails with a p99 above the bound, with more than one error in a thousand, or when the generator
/// could not send it in time; it is tried once more before that counts.
///
/// Exit code 1 when no rate was served.
#[derive(Debug, Args)]
#[command(
    mut_arg("duration", |arg| arg.default_value("5s")),
    mut_arg("warmup", |arg| arg.default_value("1s")),
    mut_arg("rate", |arg| arg.hide(true)),
    mut_arg("poisson", |arg| arg.hide(true))
)]
pub(super) struct SearchArgs {
    /// The most that the 99th percentile may be.
    #[arg(long, value_name = "TIME", default_value = "5ms", value_parser = parse_duration)]
    p99: Duration,
    /// The first rate, per second.
    #[arg(long, value_name = "PER_SECOND", default_value_t = 1000.0)]
    begin: f64,
    /// The search ends when best and worst rate lie within this share of each other.
    #[arg(long, value_name = "SHARE", default_value_t = 0.05)]
    precision: f64,
    /// On a cluster of three server processes on this machine, which is started for the search and removed after it.
    #[arg(long)]
    local: bool,
    #[command(flatten)]
    load: LoadArgs,
    #[command(flatten)]
    cluster: LocalClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Runs the subcommand.
///
/// # Errors
/// Settings that no run can be made of (nothing is contacted then), a cluster that does not answer, or a file that
/// cannot be written.
pub(super) fn run(args: &SearchArgs, contact: &Connector) -> anyhow::Result<CommandOutcome> {
    let mut settings = args.to_settings()?;
    args.output.check_writable()?;
    let (cluster, runs, best) = if args.local {
        with_local_cluster(&args.cluster.options(), settings.timeout, async |target| {
            args.search(target, &settings).await
        })?
    } else {
        settings.timeout = contact.options(args.load.timeout)?.timeouts.request;
        with_running_cluster(contact, args.load.timeout, async |target| args.search(target, &settings).await)?
    };
    let report = Report::new(cluster, runs, crate::COMMIT);
    let bound = humantime::format_duration(args.p99);
    args.output.publish(&report, |report| {
        let found = match best {
            Some(rate) => format!("\n  {rate:.0} operations/s with a p99 of at most {bound}\n\n"),
            None => format!("\n  no rate with a p99 of at most {bound}\n\n"),
        };
        format!("{}{found}{}", table::render_run_table(report), table::render_environment(report))
    })?;
    // A step that says nothing is no failure of the search.
    Ok(if best.is_some() { CommandOutcome::Success } else { CommandOutcome::Failed })
}

impl SearchArgs {
    fn to_settings(&self) -> anyhow::Result<RunSettings> {
        if !self.local {
            self.cluster.reject_if_set()?;
        }
        if self.load.is_paced() {
            return Err(
                UsageError::for_argument("--rate", &"it is what is searched; say where to begin with --begin").into()
            );
        }
        if self.p99.is_zero() {
            return Err(UsageError::for_argument("--p99", &"no answer takes no time; use such as 5ms").into());
        }
        if !(0.001..=1.0).contains(&self.precision) {
            return Err(UsageError::for_argument("--precision", &"use 0.001 to 1, such as 0.05").into());
        }
        let mut initial = self.load.clone();
        (initial.rate, initial.poisson) = (Some(self.begin), true);
        initial
            .to_settings()
            .map_err(|error| anyhow::Error::from(UsageError(error.to_string().replace("--rate", "--begin"))))
    }

    async fn search(
        &self,
        target: &BenchTarget<'_>,
        settings: &RunSettings,
    ) -> anyhow::Result<(ClusterInfo, Vec<RunReport>, Option<f64>)> {
        let slo = Slo::new(self.p99);
        let mut search = RateSearch::new(SearchPlan { initial_rate: self.begin, precision: self.precision });
        let mut runs: Vec<RunReport> = Vec::new();
        while let Some(rate) = search.next() {
            let settings = RunSettings {
                pace: Pacing::Poisson(rate.round().max(1.0)),
                seed: settings.seed.wrapping_add(runs.len() as u64),
                ..settings.clone()
            };
            let preparation = if runs.is_empty() { Preparation::Load } else { Preparation::Keep };
            let mut display = ProgressDisplay::default();
            let run = target.run(&settings, preparation, &mut display).await;
            display.finish();
            let run = run?;
            let outcome = slo.evaluate(&run);
            search.record(rate, &outcome);
            let status = match &outcome {
                SloOutcome::Met => "met".to_owned(),
                SloOutcome::Failed(reason) => format!("not met: {reason}"),
            };
            output::print_stderr(&format!("{rate:.0}/s: {status}"));
            runs.push(run);
        }
        Ok((target.cluster.clone(), runs, search.best()))
    }
}
