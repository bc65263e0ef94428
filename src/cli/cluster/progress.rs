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
use quorate_protocol::ring::Charter;
use quorate_protocol::types::NodeId;
use state::ChangeProgress;
pub(super) use state::settled_by;
use text::Trend;

use super::super::connection::{Contact, block_on};
use super::super::exit_code::Outcome;
use super::super::output;
use super::admin::{MemberArgs, charter_of, dial_any};
use super::members::ask_all;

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
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Columns of the bar.
const BAR: usize = 30;

/// Runs the subcommand.
pub(super) fn run(args: ProgressArgs, contact: &Contact) -> anyhow::Result<Outcome> {
    let (nodes, credentials, timeout) = args.member.resolve(contact)?;
    block_on(async {
        let (charter, progress) = look(&nodes, &credentials, timeout).await?;
        if args.json {
            output::print_json(&progress.to_json(&charter))?;
        } else if args.watch {
            return watch((nodes, credentials, timeout), progress).await;
        } else {
            output::print(progress.to_text(&charter, &Trend::default()).as_bytes())?;
        }
        Ok(if progress.is_done() { Outcome::Done } else { Outcome::Failed })
    })
}

async fn look(
    nodes: &[SocketAddr],
    credentials: &Credentials,
    timeout: Duration,
) -> anyhow::Result<(Charter, ChangeProgress)> {
    let control = dial_any(nodes, credentials, timeout).await?;
    let charter = charter_of(&control).await?;
    control.close().await;
    let told = ask_all(charter.roster().members().iter(), credentials, timeout).await;
    let progress = ChangeProgress::of(&charter, &told);
    Ok((charter, progress))
}

/// Shows it again and again, in place, until all is done.
async fn watch(
    (nodes, credentials, timeout): (Vec<SocketAddr>, Credentials, Duration),
    first: ChangeProgress,
) -> anyhow::Result<Outcome> {
    let (began, there) = (Instant::now(), first.bytes_there);
    let mut silent: BTreeMap<NodeId, Instant> = BTreeMap::new();
    loop {
        let looked = match look(&nodes, &credentials, timeout).await {
            Ok(looked) => looked,
            // The member that was asked may have left just then.
            Err(_) => look(&nodes, &credentials, timeout).await?,
        };
        let (charter, progress) = looked;
        silent = progress.silent.iter().map(|node| (*node, *silent.get(node).unwrap_or(&Instant::now()))).collect();
        let trend = Trend {
            pace: Some((progress.bytes_there.saturating_sub(there), began.elapsed())),
            silent: silent.iter().map(|(node, since)| (*node, since.elapsed())).collect(),
        };
        let mut text = String::new();
        if output::width().is_some() {
            // The last picture goes.
            text.push_str("\x1b[H\x1b[2J");
        }
        if !progress.is_done() {
            let done = BAR * progress.moved() / progress.copies.max(1);
            writeln!(text, "[{}{}]", "#".repeat(done), ".".repeat(BAR - done))?;
        }
        text.push_str(&progress.to_text(&charter, &trend));
        let mut out = std::io::stdout().lock();
        out.write_all(text.as_bytes())?;
        out.flush()?;
        drop(out);
        if progress.is_done() {
            return Ok(Outcome::Done);
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

#[cfg(test)]
mod tests;
