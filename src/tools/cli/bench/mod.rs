//! `quorate bench`: measurement of a cluster's throughput, latency and resource usage.

mod compare;
mod load;
mod progress;
mod report_output;
mod run;
mod search;
mod table;
mod target;
mod timeline;
mod worker;

use clap::Subcommand;

use super::connection::Connector;
use super::exit_code::CommandOutcome;

/// Benchmark a cluster.
///
/// When the servers run on this machine, they compete with the load generator for CPU, so the results include the CPU
/// time of each process.
#[derive(Debug, Subcommand)]
pub(crate) enum BenchCommand {
    Run(Box<run::RunArgs>),
    Search(Box<search::SearchArgs>),
    Timeline(Box<timeline::TimelineArgs>),
    Compare(compare::CompareArgs),
    Worker(worker::WorkerArgs),
}

/// Runs a `quorate bench` subcommand.
pub(crate) fn run(command: &BenchCommand, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    match command {
        BenchCommand::Run(args) => run::run(args, connector),
        BenchCommand::Search(args) => search::run(args, connector),
        BenchCommand::Timeline(args) => timeline::run(args),
        BenchCommand::Compare(args) => compare::run(args),
        BenchCommand::Worker(args) => worker::run(args, connector),
    }
}
