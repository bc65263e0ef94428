//! `quorate compact`: frees the disk space of obsolete data without waiting for automatic compaction.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use futures_util::future::join_all;
use quorate_client::{AdminClient, ClientError};
use quorate_protocol::ring::Member;
use quorate_protocol::wire::{CompactRequest, CompactionProgress};
use serde_json::json;

use super::cluster::{MemberArgs, Members};
use super::connection::{Connector, block_on};
use super::exit_code::CommandOutcome;
use super::progress_bar::ProgressReporter;
use super::{output, units};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Free the disk space of deleted and overwritten data.
///
/// Nodes do this on their own once enough of a partition is obsolete. This command compacts every partition now, which
/// can rewrite all of a node's data. The nodes keep serving requests, and finish even if the command is interrupted.
///
/// Requires an administrator certificate. The exit code is 1 if any node fails or cannot be reached, and 5 if a node
/// stops responding, so that its outcome is unknown. An out node counts only if it is named.
#[derive(Debug, Args)]
pub(crate) struct CompactArgs {
    /// Name of the node to compact. Default: all nodes at the same time.
    #[arg(value_name = "NODE")]
    node: Option<String>,
    #[command(flatten)]
    member: MemberArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// The compaction of one node, as last reported by that node.
struct NodeCompaction<'a> {
    member: &'a Member,
    control: Option<AdminClient>,
    progress: CompactionProgress,
    /// The reason why the node's progress can no longer be followed.
    request_error: Option<String>,
    /// Whether the node has stopped responding after it was asked to start, and so may still be compacting.
    is_unknown: bool,
    /// Whether the node is out and was not named, so that its failure is only a warning.
    is_optional: bool,
}

impl NodeCompaction<'_> {
    fn is_running(&self) -> bool {
        !self.progress.finished && self.request_error.is_none()
    }

    fn percent(&self) -> u64 {
        if self.is_running() { self.progress.done.saturating_mul(100) / self.progress.total.max(1) } else { 100 }
    }

    fn error(&self) -> Option<String> {
        let CompactionProgress { failed, total, first_error, .. } = &self.progress;
        let describe = |error| format!("{failed} of {total} column families were not compacted; {error}");
        self.request_error.clone().or_else(|| first_error.as_ref().map(describe))
    }

    async fn update(&mut self, request: CompactRequest, all: &Members) {
        let reply = async {
            // A compaction can outlast a session, so reconnect before giving up.
            if let Some(control) = &self.control
                && let Ok(progress) = control.compact(request).await
            {
                return anyhow::Ok(progress);
            }
            let control = all.connect_for_change(self.member).await?;
            Ok(self.control.insert(control).compact(request).await?)
        };
        match reply.await.and_then(|progress| progress.context("the node restarted; run the command again")) {
            Ok(progress) => self.progress = progress,
            Err(error) => {
                let is_silent =
                    |cause: &ClientError| matches!(cause, ClientError::NoResponse { .. } | ClientError::Session { .. });
                self.is_unknown = self.control.is_some() && error.downcast_ref().is_some_and(is_silent);
                self.request_error = Some(output::error_text(&error));
            }
        }
    }
}

/// Runs `quorate compact`.
pub(crate) fn run(args: &CompactArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let options = args.member.resolve(connector)?;
    block_on(async {
        let (all, seed) = Members::discover(&options).await?;
        seed.close().await;
        let is_selected = |member: &&Member| args.node.as_ref().is_none_or(|name| *name == member.name);
        let mut members: Vec<_> = all.metadata.registry().members().filter(is_selected).collect();
        let name = args.node.as_deref().unwrap_or_default();
        ensure!(!members.is_empty(), "no member is named {name:?}; `quorate status` lists the members");
        members.sort_by_key(|member| &member.name);
        let new = |member| NodeCompaction {
            member,
            control: None,
            progress: CompactionProgress::default(),
            request_error: None,
            is_unknown: false,
            is_optional: args.node.is_none() && all.out.contains(member.id),
        };
        let mut nodes: Vec<_> = members.into_iter().map(new).collect();
        compact(&mut nodes, &all).await;
        print_results(&nodes, args.json)?;
        nodes.retain(|node| !node.is_optional);
        Ok(if nodes.iter().any(|node| node.error().is_some() && !node.is_unknown) {
            CommandOutcome::Failed
        } else if nodes.iter().any(|node| node.is_unknown) {
            CommandOutcome::Unconfirmed
        } else {
            CommandOutcome::Success
        })
    })
}

/// Starts a compaction on each of `nodes`, and shows the progress until all have ended.
async fn compact(nodes: &mut [NodeCompaction<'_>], all: &Members) {
    let mut reporter = ProgressReporter::new("compacted", "percent", 100, 0);
    join_all(nodes.iter_mut().map(|node| node.update(CompactRequest::Start, all))).await;
    while nodes.iter().any(NodeCompaction::is_running) {
        tokio::time::sleep(POLL_INTERVAL).await;
        let running = nodes.iter_mut().filter(|node| node.is_running());
        join_all(running.map(|node| node.update(CompactRequest::Progress, all))).await;
        let slowest = nodes.iter().map(NodeCompaction::percent).min().unwrap_or_default();
        reporter.update(slowest, || format!("{} reclaimed", units::bytes(reclaimed_bytes(nodes))));
    }
    reporter.finish();
    join_all(nodes.iter_mut().filter_map(|node| node.control.take()).map(AdminClient::close)).await;
}

fn reclaimed_bytes(nodes: &[NodeCompaction<'_>]) -> u64 {
    nodes.iter().map(|node| node.progress.reclaimed_bytes).fold(0, u64::saturating_add)
}

fn print_results(nodes: &[NodeCompaction<'_>], json: bool) -> anyhow::Result<()> {
    if json {
        let results = nodes.iter().map(|node| {
            json!({ "name": node.member.name, "reclaimed_bytes": node.progress.reclaimed_bytes, "error": node.error() })
        });
        let results: Vec<_> = results.collect();
        return output::print_json(&json!({ "reclaimed_bytes": reclaimed_bytes(nodes), "nodes": results }));
    }
    for node in nodes {
        let name = &node.member.name;
        let reclaimed = units::bytes(node.progress.reclaimed_bytes);
        if node.progress.finished {
            output::print(format!("{name}: reclaimed {reclaimed}\n").as_bytes())?;
        }
        if let Some(error) = node.error() {
            output::print_stderr(&match node.is_unknown {
                true => format!(
                    "warning: the outcome on {name} is unknown: {error}; see OBSOLETE in `quorate status --verbose`"
                ),
                false if node.is_optional => format!("warning: {name} was not compacted: {error}"),
                false => format!("error: failed to compact {name}: {error}"),
            });
        }
    }
    Ok(())
}
