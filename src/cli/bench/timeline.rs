//! `quorate bench timeline`: what users notice when nodes of a cluster die, stand still and come back.

use clap::Args;
use quorate_bench::cluster::NodeAction;
use quorate_bench::fault_script::{FaultInjector, FaultScript, FaultTrigger, ScriptedFault};
use quorate_bench::observer::{MonitoredProcess, RunObserver, RunProgress};
use quorate_bench::report::Report;
use quorate_bench::run::Preparation;
use quorate_bench::settings::RunSettings;

use super::super::connection::block_on;
use super::super::exit_code::{CommandOutcome, UsageError};
use super::load::LoadArgs;
use super::progress::ProgressDisplay;
use super::report_output::OutputArgs;
use super::table;
use super::target::{LocalClusterArgs, connect, local_target, start, until_interrupted};

/// Load a local cluster while nodes are killed, stopped and started again, and show it second by second.
///
/// Three server processes, n1 to n3, are started for it and removed after it. Times count from the beginning of the
/// measured time. Without --rate 2000 requests a second are sent, whatever the answers do, so that a standstill is
/// charged to all that would have been asked in it.
#[derive(Debug, Args)]
#[command(mut_arg("duration", |arg| arg.default_value("60s")), mut_arg("rate", |arg| arg.default_value("2000")))]
pub(super) struct TimelineArgs {
    /// End a node with kill -9, such as n2@20s. May be given several times, like the others.
    #[arg(long, value_name = "NODE@TIME")]
    kill: Vec<FaultTrigger>,
    /// Start a killed node again, with the data it had.
    #[arg(long, value_name = "NODE@TIME")]
    restart: Vec<FaultTrigger>,
    /// Let a node stand still (SIGSTOP): its connections stay, and nothing is answered.
    #[arg(long, value_name = "NODE@TIME")]
    stop: Vec<FaultTrigger>,
    /// Let it go on (SIGCONT).
    #[arg(long, value_name = "NODE@TIME")]
    cont: Vec<FaultTrigger>,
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
/// A script that makes no sense (nothing is started then), no local cluster, or a file that cannot be written.
pub(super) fn run(args: &TimelineArgs) -> anyhow::Result<CommandOutcome> {
    let settings = args.load.to_settings()?;
    let options = args.cluster.options();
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
        let local = start(&self.cluster.options()).await?;
        let client = connect(&local, settings.timeout).await?;
        let target = local_target(&client, &local, settings.timeout).await?;
        let mut observer =
            TimelineObserver { display: ProgressDisplay::default(), injector: FaultInjector::spawn(local, script)? };
        let run = target.run(settings, Preparation::Load, &mut observer).await;
        let TimelineObserver { mut display, injector } = observer;
        display.finish();
        let cluster = target.cluster;
        client.close().await;
        // What went wrong on the stage is why the run went wrong, when both did.
        let (_local, events) = injector.finish()?;
        let mut run = run?;
        run.events = events;
        Ok(Report::new(cluster, vec![run], crate::COMMIT))
    }
}

/// Sees the run, and tells the stage when it begins.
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
