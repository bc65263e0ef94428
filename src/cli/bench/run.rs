//! `quorate bench run`: one load, once or several times.

use clap::Args;
use quorate_bench::report::{ClusterInfo, Report, RunReport};
use quorate_bench::run::Preparation;
use quorate_bench::settings::RunSettings;

use super::super::connection::Connector;
use super::super::exit_code::CommandOutcome;
use super::load::LoadArgs;
use super::progress::ProgressDisplay;
use super::report_output::OutputArgs;
use super::target::{BenchTarget, LocalClusterArgs, with_local_cluster, with_running_cluster};
use super::{baseline, table};

/// Load a cluster, and measure rate, latencies and cost.
///
/// The cluster is the profile's, or with --local three server processes that are started for it and removed. All keys
/// are written first. With --rate latencies count from the time at which each request was to be sent, so a standstill
/// is charged to all that would have been asked in it; without, so many requests are kept in flight, and the latencies
/// say nothing about a cluster at rest. CPU and memory of nodes are counted when they run on this machine.
///
/// Exit code 1 when the run is invalid: values are not what was acknowledged (--verify), no request succeeded, or the
/// items have several versions without --blind.
#[derive(Debug, Args)]
pub(super) struct RunArgs {
    #[command(flatten)]
    load: LoadArgs,
    /// On a cluster of three server processes on this machine, which is started for the run and removed after it.
    #[arg(long)]
    local: bool,
    #[command(flatten)]
    cluster: LocalClusterArgs,
    /// Do not write the keys first: they are there from an earlier run, and are read instead.
    #[arg(long, visible_alias = "skip-load", conflicts_with = "local")]
    keep: bool,
    /// Make the run so many times: a comparison then knows how much runs differ from each other.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=1000))]
    repeat: u64,
    /// Measure afterwards what QUIC and RocksDB alone need on this machine [default: with --local].
    #[arg(long, value_name = "yes|no", num_args = 0..=1, require_equals = true, default_missing_value = "yes",
          value_parser = clap::builder::BoolishValueParser::new())]
    floor: Option<bool>,
    #[command(flatten)]
    output: OutputArgs,
}

/// Runs the subcommand.
///
/// # Errors
/// Settings that no run can be made of (nothing is contacted then), a cluster that does not answer, or a file that
/// cannot be written.
pub(super) fn run(args: &RunArgs, contact: &Connector) -> anyhow::Result<CommandOutcome> {
    let mut settings = args.load.to_settings()?;
    if !args.local {
        args.cluster.reject_if_set()?;
    }
    args.output.check_writable()?;
    let (cluster, runs) = if args.local {
        with_local_cluster(&args.cluster.options(), settings.timeout, async |target| {
            args.run_repetitions(target, &settings).await
        })?
    } else {
        settings.timeout = contact.options(args.load.timeout)?.timeouts.request;
        with_running_cluster(contact, args.load.timeout, async |target| args.run_repetitions(target, &settings).await)?
    };
    let mut report = Report::new(cluster, runs, crate::COMMIT);
    if args.floor.unwrap_or(args.local) {
        report.baseline =
            baseline::measure_for_report(&report, args.cluster.dir.as_deref(), baseline::DEFAULT_STEP_TIME)?;
    }
    args.output.publish(&report, table::render)
}

impl RunArgs {
    /// The repetitions. Each draws other numbers.
    async fn run_repetitions(
        &self,
        target: &BenchTarget<'_>,
        settings: &RunSettings,
    ) -> anyhow::Result<(ClusterInfo, Vec<RunReport>)> {
        let mut runs = Vec::new();
        for repetition in 0..self.repeat {
            let settings = RunSettings { seed: settings.seed.wrapping_add(repetition), ..settings.clone() };
            // Blind writes leave siblings, which a run after them would measure; loading merges them.
            let is_loaded = self.keep || (repetition > 0 && !settings.blind);
            let preparation = if is_loaded { Preparation::Keep } else { Preparation::Load };
            let mut display = ProgressDisplay::default();
            let run = target.run(&settings, preparation, &mut display).await;
            display.finish();
            runs.push(run?);
        }
        Ok((target.cluster.clone(), runs))
    }
}
