//! `quorate cluster progress`: how far a change is, and whom it waits for.
//!
//! ```text
//!   settled   an owner by the newest layout says that nothing moves there: all owners have their copies, also those
//!             that do not answer
//!   pending   a copy that is not where it should be
//!   leaving   members that are to go, until they have said that they are gone
//! ```

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::Write as _;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use clap::Args;
use quorate_pki::Credentials;
use quorate_protocol::ring::ClusterMetadata;
use quorate_protocol::types::NodeId;
use state::ChangeProgress;
pub(super) use state::settled_partitions;
use text::ProgressTrend;

use super::super::connection::{Connector, block_on};
use super::super::exit_code::CommandOutcome;
use super::super::output;
use super::admin::{MemberArgs, dial_any};
use super::members::query_all;

mod state;
mod text;

/// Show how far a change of the cluster is, and whom it waits for.
///
/// Exit code 0 when all is done, 1 while something moves or waits.
#[derive(Debug, Args)]
pub(super) struct ProgressArgs {
    /// Go on until all is done.
    #[arg(long, conflicts_with = "json")]
    watch: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    member: MemberArgs,
}

/// Between two looks.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Columns of the bar.
const BAR_WIDTH: usize = 30;

/// Runs the subcommand.
pub(super) fn run(args: ProgressArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let (nodes, credentials, timeout) = args.member.resolve(connector)?;
    block_on(async {
        let (metadata, progress) = fetch_progress(&nodes, &credentials, timeout).await?;
        if args.json {
            output::print_json(&progress.to_json(&metadata))?;
        } else if args.watch {
            return watch((nodes, credentials, timeout), progress).await;
        } else {
            output::print(progress.to_text(&metadata, &ProgressTrend::default()).as_bytes())?;
        }
        Ok(if progress.is_done() { CommandOutcome::Success } else { CommandOutcome::Failed })
    })
}

async fn fetch_progress(
    nodes: &[SocketAddr],
    credentials: &Credentials,
    timeout: Duration,
) -> anyhow::Result<(ClusterMetadata, ChangeProgress)> {
    let control = dial_any(nodes, credentials, timeout).await?;
    let metadata = control.metadata().await?;
    control.close().await;
    let reports = query_all(metadata.roster().members().iter(), credentials, timeout).await;
    let progress = ChangeProgress::new(&metadata, &reports);
    Ok((metadata, progress))
}

/// Shows it again and again, in place, until all is done.
async fn watch(
    (nodes, credentials, timeout): (Vec<SocketAddr>, Credentials, Duration),
    first: ChangeProgress,
) -> anyhow::Result<CommandOutcome> {
    let (started, initial_bytes) = (Instant::now(), first.bytes_transferred);
    let mut unresponsive: BTreeMap<NodeId, Instant> = BTreeMap::new();
    loop {
        let fetched = match fetch_progress(&nodes, &credentials, timeout).await {
            Ok(fetched) => fetched,
            // The member that was asked may have left just then.
            Err(_) => fetch_progress(&nodes, &credentials, timeout).await?,
        };
        let (metadata, progress) = fetched;
        unresponsive = progress
            .unresponsive
            .iter()
            .map(|node| (*node, *unresponsive.get(node).unwrap_or(&Instant::now())))
            .collect();
        let trend = ProgressTrend {
            throughput: Some((progress.bytes_transferred.saturating_sub(initial_bytes), started.elapsed())),
            unresponsive: unresponsive.iter().map(|(node, since)| (*node, since.elapsed())).collect(),
        };
        let mut text = String::new();
        if output::terminal_width().is_some() {
            // The last picture goes.
            text.push_str("\x1b[H\x1b[2J");
        }
        if !progress.is_done() {
            let done = BAR_WIDTH * progress.moved() / progress.copies.max(1);
            writeln!(text, "[{}{}]", "#".repeat(done), ".".repeat(BAR_WIDTH - done))?;
        }
        text.push_str(&progress.to_text(&metadata, &trend));
        let mut out = std::io::stdout().lock();
        out.write_all(text.as_bytes())?;
        out.flush()?;
        drop(out);
        if progress.is_done() {
            return Ok(CommandOutcome::Success);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests;
