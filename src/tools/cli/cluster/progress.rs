//! `quorate cluster progress`: shows the progress of a rebalance and what blocks it.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use clap::Args;
use quorate_client::ClientOptions;
use quorate_pki::{CertTime, Credentials};
use quorate_protocol::ring::ClusterMetadata;
use quorate_report::progress::ChangeProgress;

use super::super::connection::{Connector, block_on};
use super::super::exit_code::CommandOutcome;
use super::super::output;
use super::admin::MemberArgs;
use super::members::Members;

/// Show the progress of a rebalance and what blocks it.
///
/// The exit code is 0 if the rebalance is complete, and 1 otherwise.
#[derive(Debug, Args)]
pub(crate) struct ProgressArgs {
    /// Refresh until the rebalance is complete.
    #[arg(long, conflicts_with = "json")]
    watch: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    member: MemberArgs,
}

/// The interval between polls with `--watch`.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The width of the progress bar in characters.
const BAR_WIDTH: usize = 30;

/// Runs `quorate cluster progress`.
pub(super) fn run(args: &ProgressArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let options = args.member.resolve(connector)?;
    block_on(async {
        let (metadata, progress) = fetch_progress(&options).await?;
        if args.json {
            output::print_json(&progress.to_json(&metadata))?;
        } else if args.watch {
            return watch(options, progress).await;
        } else {
            output::print(progress.to_text(&metadata, None).as_bytes())?;
        }
        Ok(if progress.is_done() { CommandOutcome::Success } else { CommandOutcome::Failed })
    })
}

async fn fetch_progress(options: &ClientOptions) -> anyhow::Result<(ClusterMetadata, ChangeProgress)> {
    let (members, control) = Members::discover(options).await?;
    let reports = members.query_all(&control).await;
    control.close().await;
    anyhow::ensure!(
        reports.values().any(|report| report.status.is_some()),
        "cannot reach any member at its advertised address; run this command from inside the cluster's network"
    );
    let progress = ChangeProgress::new(&members.metadata, &reports);
    Ok((members.metadata, progress))
}

/// Polls and redraws the progress until the rebalance is complete.
async fn watch(mut options: ClientOptions, first: ChangeProgress) -> anyhow::Result<CommandOutcome> {
    let started = Instant::now();
    let initial_bytes = first.bytes_transferred;
    loop {
        let mut fetched = fetch_progress(&options).await;
        // Retry once, because the contacted member may have just left the cluster, or the files may have been renewed.
        if fetched.is_err() {
            if let Some(files) = options.credentials.files() {
                options.credentials = Credentials::load_at(files, CertTime::now())?;
            }
            fetched = fetch_progress(&options).await;
        }
        let (metadata, progress) = fetched?;
        let throughput = (progress.bytes_transferred.saturating_sub(initial_bytes), started.elapsed());
        let mut text = String::new();
        if output::terminal_width().is_some() {
            // Clear the screen.
            text.extend(["H", "2J"].map(output::control_sequence));
        }
        if !progress.is_done() {
            let done = BAR_WIDTH * progress.moved() / progress.copies.max(1);
            writeln!(text, "[{}{}]", "#".repeat(done), ".".repeat(BAR_WIDTH - done))?;
        }
        text.push_str(&progress.to_text(&metadata, Some(throughput)));
        output::print(text.as_bytes())?;
        if progress.is_done() {
            return Ok(CommandOutcome::Success);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
