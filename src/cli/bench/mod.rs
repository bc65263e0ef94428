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

use super::connection::Contact;
use super::exit_code::Outcome;

/// Measure a cluster under load.
///
/// The generator shares nothing with the cluster but the machine: in a local run every figure stands beside the CPU
/// that each process used for it.
#[derive(Debug, Args)]
pub(crate) struct BenchArgs {
    #[command(subcommand)]
    what: BenchWhat,
}

#[derive(Debug, Subcommand)]
enum BenchWhat {
    Run(Box<run::RunArgs>),
    Search(Box<search::SearchArgs>),
    Timeline(Box<timeline::TimelineArgs>),
    Suite(suite::SuiteArgs),
    Floor(baseline::FloorArgs),
    Versus(versus::VersusArgs),
    Compare(compare::CompareArgs),
    Page(html::PageArgs),
    Assist(worker::AssistArgs),
}

/// Runs the subcommand.
///
/// # Errors
/// No usable profile, a cluster that does not answer, settings that no run can be made of.
pub(crate) fn run(args: &BenchArgs, contact: &Contact) -> anyhow::Result<Outcome> {
    match &args.what {
        BenchWhat::Run(args) => run::run(args, contact),
        BenchWhat::Search(args) => search::run(args, contact),
        BenchWhat::Timeline(args) => timeline::run(args),
        BenchWhat::Suite(args) => suite::run(args),
        BenchWhat::Floor(args) => baseline::run(args),
        BenchWhat::Versus(args) => versus::run(args),
        BenchWhat::Compare(args) => compare::run(args),
        BenchWhat::Page(args) => html::run(args),
        BenchWhat::Assist(args) => worker::run(args, contact),
    }
}
