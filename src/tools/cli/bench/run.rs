//! `quorate bench run`: one workload, optionally repeated.

use clap::Args;
use quorate_bench::report::{ClusterInfo, Report, RunReport};
use quorate_bench::run::Preparation;
use quorate_bench::settings::RunSettings;

use super::super::build_info::BUILD;
use super::super::connection::Connector;
use super::super::exit_code::CommandOutcome;
use super::load::LoadArgs;
use super::progress::ProgressDisplay;
use super::report_output::OutputArgs;
use super::table;
use super::target::{BenchTarget, TargetArgs};

/// Run a workload and measure throughput, latency and resource usage.
///
/// The target is the cluster in the client profile, the servers at --endpoint or, with --local, a temporary three-node
/// cluster. All keys are written first. CPU time, memory and disk writes are measured for nodes on this machine.
///
/// With --rate, latency is measured from each request's intended send time, so a stall affects every request that was
/// due during it. Without --rate, a fixed number of requests is kept in flight, and the latencies do not reflect a
/// lightly loaded cluster.
///
/// Exits with code 1 if the run is invalid: --verify found a wrong, stale or lost value, no request succeeded, or items
/// had too many siblings without --blind.
#[derive(Debug, Args)]
pub(crate) struct RunArgs {
    #[command(flatten)]
    load: LoadArgs,
    #[command(flatten)]
    target: TargetArgs,
    /// Reuse the keys of an earlier run: read them first instead of writing them.
    #[arg(long, visible_alias = "skip-load", conflicts_with = "local")]
    keep: bool,
    /// Number of repetitions, from which `quorate bench compare` estimates the variation between runs.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=1000))]
    repeat: u64,
    #[command(flatten)]
    output: OutputArgs,
}

/// Runs `quorate bench run`.
pub(super) fn run(args: &RunArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let settings = args.load.to_settings()?;
    args.target.check(settings.api)?;
    args.output.check_writable()?;
    let (cluster, runs) =
        args.target.with_target(connector, settings, args.load.timeout, async |target, settings| {
            args.run_repetitions(target, settings).await
        })?;
    let report = Report::new(cluster, runs, BUILD.commit);
    args.output.publish(&report, table::render)
}

impl RunArgs {
    /// Runs the workload `--repeat` times, each time with a different seed.
    async fn run_repetitions(
        &self,
        target: &BenchTarget,
        settings: &RunSettings,
    ) -> anyhow::Result<(ClusterInfo, Vec<RunReport>)> {
        let mut runs = Vec::new();
        for repetition in 0..self.repeat {
            let settings = RunSettings { seed: settings.seed.wrapping_add(repetition), ..settings.clone() };
            // Blind writes leave siblings that would distort the next run. Reloading replaces them.
            let is_loaded = self.keep || (repetition > 0 && !settings.blind);
            let preparation = if is_loaded { Preparation::Keep } else { Preparation::Load };
            runs.push(target.run(&settings, preparation, &mut ProgressDisplay::default()).await?);
        }
        Ok((target.cluster.clone(), runs))
    }
}
