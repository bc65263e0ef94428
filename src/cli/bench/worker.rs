//! `quorate bench assist`: another client process of a run, started by the first one.

use std::time::Duration;

use clap::Args;
use quorate_bench::multi_process;

use super::super::connection::Connector;
use super::super::exit_code::CommandOutcome;
use super::super::request::parse_timeout;

/// Take part in a run of another process, which says on standard input what to do.
#[derive(Debug, Args)]
#[command(hide = true)]
pub(super) struct WorkerArgs {
    /// Time for one request, as the first process has it.
    #[arg(long, value_name = "TIME", value_parser = parse_timeout)]
    timeout: Option<Duration>,
}

/// Runs the subcommand.
pub(super) fn run(args: &WorkerArgs, contact: &Connector) -> anyhow::Result<CommandOutcome> {
    contact.with_client(args.timeout, async |client| Ok(multi_process::run_worker(client).await?))?;
    Ok(CommandOutcome::Success)
}
