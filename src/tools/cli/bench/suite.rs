//! `quorate bench suite`: the standard runs by which versions are compared.

use std::path::PathBuf;

use clap::Args;
use quorate_bench::report::{ClusterInfo, Report, RunReport};
use quorate_bench::run::{Preparation, prepare, run as load};
use quorate_bench::settings::RunSettings;
use quorate_bench::store::Api;
use quorate_bench::suite::Suite;

use super::super::build_info::BUILD;
use super::super::exit_code::CommandOutcome;
use super::super::output;
use super::progress::ProgressDisplay;
use super::target::{BenchTarget, LocalClusterArgs, with_local_cluster};
use super::{report_output, table};

/// Run the standard three-minute benchmark of puts and gets on a local cluster.
///
/// The suite starts three nodes with durability os. It measures values of 128 B and 1 KiB at 256, 64 and 1 requests in
/// flight, and an open loop at half the highest rate, which shows the latency that users would see. It then measures
/// puts with durability sync.
///
/// The results are printed as a table and written as JSON and HTML. The load generator and the servers share this
/// machine, which should be otherwise idle.
#[derive(Debug, Args)]
pub(super) struct SuiteArgs {
    /// Run a 30-second smoke test, which is too short for meaningful measurements.
    #[arg(long)]
    quick: bool,
    /// Number of repetitions, from which `quorate bench compare` estimates the variation between runs.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=1000))]
    repeat: u64,
    /// Directory for report.json and report.html.
    #[arg(long, value_name = "DIR", default_value = "target/bench")]
    out_dir: PathBuf,
    /// Server executable for the nodes, such as an older build [default: this executable].
    #[arg(long, value_name = "PATH")]
    server: Option<PathBuf>,
    /// Directory for temporary data, which selects the disk under test [default: the system's temporary directory].
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

/// Runs `quorate bench suite`.
///
/// # Errors
/// Fails if the local cluster cannot be started or a file cannot be written.
pub(super) fn run(args: &SuiteArgs) -> anyhow::Result<CommandOutcome> {
    let suite = if args.quick { Suite::quick() } else { Suite::full() };
    let mut counter = RunCounter { done: 0, total: suite.count() * usize::try_from(args.repeat).unwrap_or(1) };
    let mut cluster = None::<ClusterInfo>;
    let mut runs = Vec::new();
    for repetition in 0..args.repeat {
        for durability in ["os", "sync"] {
            let (info, new_runs) = args.run_on_cluster(&suite, durability, repetition, &mut counter)?;
            let merged = cluster.get_or_insert_with(|| info.clone());
            merged.durability.extend(info.durability);
            runs.extend(new_runs);
        }
    }
    let Some(mut cluster) = cluster else { return Ok(CommandOutcome::Failed) };
    cluster.durability.sort();
    cluster.durability.dedup();
    let report = Report::new(cluster, runs, BUILD.commit);
    let json = args.out_dir.join("report.json");
    let html = args.out_dir.join("report.html");
    report_output::write(&report, Some(&json), Some(&html))?;
    output::print(table::render_suite(&report).as_bytes())?;
    output::print_stderr(&format!("wrote {} and {}", json.display(), html.display()));
    Ok(report_output::outcome(&report))
}

impl SuiteArgs {
    /// Starts a local cluster with the given durability mode and executes the suite's runs for that mode.
    fn run_on_cluster(
        &self,
        suite: &Suite,
        durability: &str,
        repetition: u64,
        counter: &mut RunCounter,
    ) -> anyhow::Result<(ClusterInfo, Vec<RunReport>)> {
        let local = LocalClusterArgs {
            durability: Some(durability.to_owned()),
            server: self.server.clone(),
            dir: self.dir.clone(),
        };
        let last = suite.sizes.last().copied().unwrap_or_default();
        with_local_cluster(&local, Api::Native, quorate_client::REQUEST_TIMEOUT, async |target| {
            let mut runs = Vec::new();
            if durability == "sync" {
                runs.extend(run_series(target, vec![suite.sync_run(last)], repetition, counter).await?);
                return Ok((target.cluster.clone(), runs));
            }
            for size in &suite.sizes {
                let closed = suite.closed_loop_runs(*size).into_iter().map(|settings| (settings.name(), settings));
                runs.extend(run_series(target, closed.collect(), repetition, counter).await?);
            }
            let open = suite.open_loop_runs(last, &runs);
            runs.extend(run_series(target, open, repetition, counter).await?);
            Ok((target.cluster.clone(), runs))
        })
    }
}

/// Executes a series of benchmark runs on the same table, writing the initial values only before the first run.
async fn run_series(
    target: &BenchTarget,
    cases: Vec<(String, RunSettings)>,
    repetition: u64,
    counter: &mut RunCounter,
) -> anyhow::Result<Vec<RunReport>> {
    let mut runs = Vec::new();
    let mut display = ProgressDisplay::default();
    let mut items = None;
    for (name, settings) in cases {
        let settings = RunSettings { seed: settings.seed.wrapping_add(repetition), ..settings };
        display.finish();
        counter.announce(&name);
        if items.is_none() {
            items = Some(prepare(&target.store, &settings, Preparation::Load, &mut display).await?);
        }
        if let Some(items) = &mut items {
            let run = load(&target.store, &settings, items, &target.monitored, &mut display).await?;
            runs.push(RunReport { name, ..run });
        }
    }
    display.finish();
    Ok(runs)
}

/// A counter that prints the position and name of each run as the benchmark suite starts it.
struct RunCounter {
    done: usize,
    total: usize,
}

impl RunCounter {
    fn announce(&mut self, name: &str) {
        self.done += 1;
        output::print_stderr(&format!("{} of {}: {name}", self.done, self.total));
    }
}
