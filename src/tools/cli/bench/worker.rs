//! `quorate bench worker`: an additional load generator process, started by the parent benchmark process.

use std::time::Duration;

use clap::Args;
use quorate_bench::multi_process;

use super::super::connection::{Connector, block_on};
use super::super::exit_code::CommandOutcome;
use super::super::request::parse_timeout;

/// Generate load for a parent benchmark process, which sends instructions on standard input.
#[derive(Debug, Args)]
#[command(hide = true)]
pub(crate) struct WorkerArgs {
    /// Timeout of each request, as set by the parent process.
    #[arg(long, value_name = "TIME", value_parser = parse_timeout)]
    timeout: Option<Duration>,
    /// The parent process sends the endpoints of an API over HTTP, so no client profile is needed.
    #[arg(long)]
    web: bool,
}

/// Runs `quorate bench worker`.
pub(super) fn run(args: &WorkerArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    if args.web {
        block_on(async { Ok(multi_process::run_worker(None).await?) })?;
    } else {
        connector.with_client(args.timeout, async |client| Ok(multi_process::run_worker(Some(client)).await?))?;
    }
    Ok(CommandOutcome::Success)
}
