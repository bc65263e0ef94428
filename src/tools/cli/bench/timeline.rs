//! `quorate bench timeline`: the effect of node crashes, pauses and restarts on clients.

use clap::Args;
use quorate_bench::cluster::NodeAction;
use quorate_bench::fault_script::{FaultInjector, FaultScript, FaultTrigger, ScriptedFault};
use quorate_bench::observer::{MonitoredProcess, RunObserver, RunProgress};
use quorate_bench::report::Report;
use quorate_bench::run::Preparation;
use quorate_bench::settings::RunSettings;

use super::super::build_info::BUILD;
use super::super::connection::block_on;
use super::super::exit_code::{CommandOutcome, UsageError};
use super::load::LoadArgs;
use super::progress::ProgressDisplay;
use super::report_output::OutputArgs;
use super::table;
use super::target::{LocalClusterArgs, connect, local_target, start, until_interrupted};

/// Benchmark a local cluster while killing, pausing and restarting nodes, and show the results per second.
///
/// The command starts a temporary cluster with the nodes n1, n2 and n3. Fault times are relative to the start of the
/// measurement. The load is an open loop, by default at 2000 requests per second, so a stall affects every request that
/// was due during it.
#[derive(Debug, Args)]
#[command(mut_arg("duration", |arg| arg.default_value("60s")), mut_arg("rate", |arg| arg.default_value("2000")))]
pub(crate) struct TimelineArgs {
    /// Kill a node with SIGKILL at the given time, such as n2@20s. Each fault flag can be repeated.
    #[arg(long, value_name = "NODE@TIME")]
    kill: Vec<FaultTrigger>,
    /// Restart a killed node with its existing data.
    #[arg(long, value_name = "NODE@TIME")]
    restart: Vec<FaultTrigger>,
    /// Pause a node with SIGSTOP. Its connections stay open, but it does not respond.
    #[arg(long, value_name = "NODE@TIME")]
    stop: Vec<FaultTrigger>,
    /// Resume a paused node with SIGCONT.
    #[arg(long, value_name = "NODE@TIME")]
    cont: Vec<FaultTrigger>,
    #[command(flatten)]
    load: LoadArgs,
    #[command(flatten)]
    cluster: LocalClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Runs `quorate bench timeline`.
pub(super) fn run(args: &TimelineArgs) -> anyhow::Result<CommandOutcome> {
    let settings = args.load.to_settings()?;
    let options = args.cluster.options(settings.api);
    let names: Vec<String> = (1..=options.nodes).map(|number| format!("n{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let script =
        FaultScript::new(args.faults(), &names, settings.duration).map_err(|error| UsageError(error.to_string()))?;
    args.output.check_writable()?;
    let report = block_on(until_interrupted(args.run_script(&settings, script)))?;
    args.output.publish(&report, table::render_timeline)
}

impl TimelineArgs {
    fn faults(&self) -> Vec<ScriptedFault> {
        let actions = [
            (NodeAction::Kill, &self.kill),
            (NodeAction::Restart, &self.restart),
            (NodeAction::Stop, &self.stop),
            (NodeAction::Continue, &self.cont),
        ];
        let faults = actions.into_iter().flat_map(|(action, triggers)| {
            triggers.iter().map(move |trigger| ScriptedFault { action, trigger: trigger.clone() })
        });
        faults.collect()
    }

    async fn run_script(&self, settings: &RunSettings, script: FaultScript) -> anyhow::Result<Report> {
        let local = start(&self.cluster.options(settings.api)).await?;
        let client = connect(&local, settings.timeout).await?;
        let target = local_target(&client, &local, settings.api, settings.timeout).await?;
        target.store.create_table(&settings.table).await?;
        let mut observer =
            TimelineObserver { display: ProgressDisplay::default(), injector: FaultInjector::spawn(local, script)? };
        let run = target.run(settings, Preparation::Load, &mut observer).await;
        let TimelineObserver { display, injector } = observer;
        drop(display);
        let cluster = target.cluster;
        client.close().await;
        // Report a fault injector error first, since it explains a failed run.
        let (_local, events) = injector.finish()?;
        let mut run = run?;
        run.events = events;
        Ok(Report::new(cluster, vec![run], BUILD.commit))
    }
}

/// A benchmark observer that displays progress and starts fault injection when the measurement begins.
struct TimelineObserver {
    display: ProgressDisplay,
    injector: FaultInjector,
}

impl RunObserver for TimelineObserver {
    fn on_start(&mut self, at: std::time::Instant) {
        self.display.on_start(at);
        self.injector.start(at);
    }

    fn on_progress(&mut self, progress: &RunProgress) {
        self.display.on_progress(progress);
    }

    fn take_new_processes(&mut self) -> Vec<MonitoredProcess> {
        self.injector.take_new_processes()
    }
}
