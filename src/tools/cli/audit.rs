//! `quorate audit`: prints the audit log.

use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use quorate_client::Client;
use quorate_protocol::types::WallTime;
use quorate_report::audit::{AuditEntry, AuditLine, OpenLines, first_address};

use super::cluster::MemberArgs;
use super::connection::{Connector, block_on, with_client};
use super::exit_code::CommandOutcome;
use super::{output, timestamp};

/// Print the log of administrative actions.
///
/// Each line has the time, the principal, its address, the nodes that received the request, the action, its target
/// and the outcome. The oldest action comes first. Entries are kept for 400 days.
///
/// Requires an administrator certificate.
#[derive(Debug, Args)]
pub(crate) struct AuditArgs {
    /// Start this long ago, such as 7d, or at a time, such as 2027-01-04T09:00:00Z or 2027-01-04T10:00:00+01:00.
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    since: Option<Since>,
    /// Print only the actions of this principal.
    #[arg(long, value_name = "NAME")]
    principal: Option<String>,
    /// Print one JSON object per line.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    member: MemberArgs,
}

/// The start of the listing.
#[derive(Debug, Clone, Copy)]
enum Since {
    Ago(Duration),
    At(WallTime),
}

impl Since {
    fn resolve(self, now: WallTime) -> WallTime {
        match self {
            Self::Ago(ago) => {
                let ago = u64::try_from(ago.as_millis()).unwrap_or(u64::MAX);
                WallTime::from_millis(now.as_millis().saturating_sub(ago))
            }
            Self::At(time) => time,
        }
    }
}

fn parse_since(text: &str) -> Result<Since, String> {
    if let Ok(ago) = quorate_config::parse_duration(text) {
        return Ok(Since::Ago(ago));
    }
    timestamp::parse_wall_time(text).map(Since::At).map_err(|error| format!("{error}, or a duration such as 7d"))
}

/// Runs `quorate audit`.
pub(crate) fn run(args: &AuditArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let options = args.member.resolve(connector)?;
    let print = |line: &AuditLine| output::print(if args.json { line.to_json() } else { line.to_text() }.as_bytes());
    block_on(with_client(options, async |client| {
        let mut open = OpenLines::default();
        let since = args.since.map_or_default(|since| since.resolve(client.now()));
        let result = read_entries(client, since, |entry| {
            if args.principal.as_ref().is_some_and(|name| *name != entry.event.principal) {
                return Ok(());
            }
            open.add(entry).as_ref().map_or(Ok(()), print)
        })
        .await;
        open.lines().try_for_each(print)?;
        result.map(|()| CommandOutcome::Success)
    }))
}

/// Passes the entries from `since` on to `handle` in time order, reading one page at a time.
async fn read_entries(
    client: &Client,
    since: WallTime,
    mut handle: impl FnMut(AuditEntry) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut range = client.range(first_address(since));
    loop {
        let page = range.send().await.context("cannot read the audit table; each node's log has its own entries")?;
        // Siblings come from retries, and are identical.
        for version in page.items.iter().filter_map(|item| item.versions.values.first()) {
            handle(serde_json::from_slice(&version.bytes).context("cannot decode an audit entry; upgrade quorate")?)?;
        }
        let Some(cursor) = page.next else { return Ok(()) };
        range = client.range(first_address(since)).after(&cursor);
    }
}
