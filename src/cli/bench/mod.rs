//! `quorate bench`: what a cluster does under load, and what that costs.

mod baseline;
mod compare;
mod html;
mod load;
mod progress;
mod report_output;
mod run;
mod search;
mod suite;
mod table;
mod target;
mod timeline;
mod versus;
mod worker;

use clap::{Args, Subcommand};

use super::connection::Connector;
use super::exit_code::CommandOutcome;

/// Measure a cluster under load.
///
/// The generator shares nothing with the cluster but the machine: in a local run every figure stands beside the CPU
/// that each process used for it.
#[derive(Debug, Args)]
pub(crate) struct BenchArgs {
    #[command(subcommand)]
    command: BenchCommand,
}

#[derive(Debug, Subcommand)]
enum BenchCommand {
    Run(Box<run::RunArgs>),
    Search(Box<search::SearchArgs>),
    Timeline(Box<timeline::TimelineArgs>),
    Suite(suite::SuiteArgs),
    Floor(baseline::BaselineArgs),
    Versus(versus::VersusArgs),
    Compare(compare::CompareArgs),
    Page(html::HtmlArgs),
    Assist(worker::WorkerArgs),
}

/// Runs the subcommand.
///
/// # Errors
/// No usable profile, a cluster that does not answer, settings that no run can be made of.
pub(crate) fn run(args: &BenchArgs, contact: &Connector) -> anyhow::Result<CommandOutcome> {
    match &args.command {
        BenchCommand::Run(args) => run::run(args, contact),
        BenchCommand::Search(args) => search::run(args, contact),
        BenchCommand::Timeline(args) => timeline::run(args),
        BenchCommand::Suite(args) => suite::run(args),
        BenchCommand::Floor(args) => baseline::run(args),
        BenchCommand::Versus(args) => versus::run(args),
        BenchCommand::Compare(args) => compare::run(args),
        BenchCommand::Page(args) => html::run(args),
        BenchCommand::Assist(args) => worker::run(args, contact),
    }
}
