//! `quorate bench search`: the highest request rate that a cluster sustains within a latency limit.

use std::time::Duration;

use clap::Args;
use quorate_bench::max_rate::{RateSearch, check_slo};
use quorate_bench::report::{ClusterInfo, Report, RunReport};
use quorate_bench::run::Preparation;
use quorate_bench::settings::{Pacing, RunSettings};

use super::super::build_info::BUILD;
use super::super::connection::Connector;
use super::super::exit_code::{CommandOutcome, UsageError};
use super::super::output;
use super::load::{LoadArgs, parse_duration};
use super::progress::ProgressDisplay;
use super::report_output::OutputArgs;
use super::table;
use super::target::{BenchTarget, TargetArgs};

/// Find the highest request rate at which p99 latency stays within a limit.
///
/// Requests are sent at random times, like those of independent users, and latency is measured from the intended send
/// time. The rate doubles until it fails and is then bisected until the passing and failing rates are within
/// --precision. A rate fails if p99 exceeds the limit, more than 0.1% of requests fail, or the load generator falls
/// behind. A failing rate is retried once.
///
/// Exits with code 1 if no rate passes.
#[derive(Debug, Args)]
#[command(
    mut_arg("duration", |arg| arg.default_value("5s")),
    mut_arg("warmup", |arg| arg.default_value("1s")),
    mut_arg("rate", |arg| arg.hide(true)),
    mut_arg("poisson", |arg| arg.hide(true))
)]
pub(crate) struct SearchArgs {
    /// Maximum acceptable 99th percentile latency.
    #[arg(long, value_name = "TIME", default_value = "5ms", value_parser = parse_duration)]
    p99: Duration,
    /// First rate to try, in requests per second.
    #[arg(long, value_name = "PER_SECOND", default_value_t = 1000.0)]
    start_rate: f64,
    /// Stop when the highest passing and lowest failing rates differ by at most this fraction.
    #[arg(long, value_name = "FRACTION", default_value_t = 0.05)]
    precision: f64,
    #[command(flatten)]
    load: LoadArgs,
    #[command(flatten)]
    target: TargetArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Runs `quorate bench search`.
pub(super) fn run(args: &SearchArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let settings = args.to_settings()?;
    args.target.check(settings.api)?;
    args.output.check_writable()?;
    let (cluster, runs, best) =
        args.target.with_target(connector, settings, args.load.timeout, async |target, settings| {
            args.search(target, settings).await
        })?;
    let report = Report::new(cluster, runs, BUILD.commit);
    let bound = humantime::format_duration(args.p99);
    args.output.publish(&report, |report| {
        let found = match best {
            Some(rate) => format!("\n  {rate:.0} operations/s with a p99 of at most {bound}\n\n"),
            None => format!("\n  no rate with a p99 of at most {bound}\n\n"),
        };
        format!("{}{found}{}", table::render_run_table(report), table::render_environment(report))
    })?;
    // An invalid run at one rate does not fail the search.
    Ok(if best.is_some() { CommandOutcome::Success } else { CommandOutcome::Failed })
}

impl SearchArgs {
    fn to_settings(&self) -> anyhow::Result<RunSettings> {
        if self.load.rate.is_some() {
            let reason = "the search chooses the rate; set the first one with --start-rate";
            return Err(UsageError::for_argument("--rate", &reason).into());
        }
        if self.p99.is_zero() {
            return Err(UsageError::for_argument("--p99", &"the latency limit must be positive, such as 5ms").into());
        }
        if !(0.001..=1.0).contains(&self.precision) {
            return Err(UsageError::for_argument("--precision", &"use a fraction from 0.001 to 1, such as 0.05").into());
        }
        let mut initial = self.load.clone();
        (initial.rate, initial.poisson) = (Some(self.start_rate), true);
        Ok(initial.to_settings().map_err(|error| UsageError(error.to_string().replace("--rate", "--start-rate")))?)
    }

    async fn search(
        &self,
        target: &BenchTarget,
        settings: &RunSettings,
    ) -> anyhow::Result<(ClusterInfo, Vec<RunReport>, Option<f64>)> {
        let mut search = RateSearch::new(self.start_rate, self.precision);
        let mut runs: Vec<RunReport> = Vec::new();
        while let Some(rate) = search.next() {
            let settings = RunSettings {
                pace: Pacing::Poisson(rate.round().max(1.0)),
                seed: settings.seed.wrapping_add(runs.len() as u64),
                ..settings.clone()
            };
            let preparation = if runs.is_empty() { Preparation::Load } else { Preparation::Keep };
            let run = target.run(&settings, preparation, &mut ProgressDisplay::default()).await?;
            let outcome = check_slo(&run, self.p99);
            search.record(rate, &outcome);
            let status = outcome.map_or_else(|reason| format!("not met: {reason}"), |()| "met".to_owned());
            output::print_stderr(&format!("{rate:.0}/s: {status}"));
            runs.push(run);
        }
        Ok((target.cluster.clone(), runs, search.best()))
    }
}
