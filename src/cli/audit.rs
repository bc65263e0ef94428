//! `quorate audit`: prints the audit log.
//!
//! Every node records the requests that it receives, so a command that was sent to all members has several entries.
//! They are combined here by their content, because an ID that the client chose could be used to hide an action.

use std::collections::VecDeque;
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use clap::Args;
use quorate_client::{Client, ClientOptions};
use quorate_protocol::types::WallTime;
use quorate_server::audit::{AuditEntry, AuditEvent, first_address};
use serde_json::json;

use super::cluster::MemberArgs;
use super::connection::{Connector, block_on};
use super::escape::escape_bytes;
use super::exit_code::CommandOutcome;
use super::output;

/// The longest time between the entries of one command. It allows for the timeouts of members that are down.
const COMMAND_MILLIS_MAX: u64 = 60_000;
/// Maximum number of lines that are held back for further entries of their command.
const OPEN_LINES_MAX: usize = 1_024;

/// Print the log of administrative actions.
///
/// Each line has the time, the principal, its address, the nodes that received the request, the action, its target
/// and the outcome. The oldest action comes first. Entries are kept for 400 days.
///
/// Requires an administrator certificate.
#[derive(Debug, Args)]
pub(crate) struct AuditArgs {
    /// Start this long ago, such as 7d, or at a UTC time, such as 2027-01-04T09:00:00Z.
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    since: Option<WallTime>,
    /// Print only the actions of this principal.
    #[arg(long, value_name = "NAME")]
    principal: Option<String>,
    /// Print one JSON object per line.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    member: MemberArgs,
}

fn parse_since(text: &str) -> Result<WallTime, &'static str> {
    let (time, ago) = match (humantime::parse_duration(text), humantime::parse_rfc3339(text)) {
        (Ok(ago), _) => (SystemTime::now(), ago),
        (_, Ok(time)) => (time, Duration::ZERO),
        _ => return Err("expected a duration such as 7d, or a UTC time such as 2027-01-04T09:00:00Z"),
    };
    let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().saturating_sub(ago);
    Ok(WallTime::from_millis(u64::try_from(since.as_millis()).unwrap_or(u64::MAX)))
}

/// Runs `quorate audit`.
///
/// # Errors
/// Fails without an administrator certificate, or if the audit table cannot be read.
pub(crate) fn run(args: AuditArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let (nodes, credentials, timeout) = args.member.resolve(connector)?;
    let mut options = ClientOptions::new(nodes, credentials);
    options.timeouts.request = timeout;
    let print = |line: &AuditLine| output::print(if args.json { line.to_json() } else { line.to_text() }.as_bytes());
    block_on(async {
        let client = Client::connect(options).await?;
        let mut open = OpenLines::default();
        let result = read_entries(&client, args.since.unwrap_or_default(), |entry| {
            if args.principal.as_ref().is_some_and(|name| *name != entry.event.principal) {
                return Ok(());
            }
            open.add(entry).as_ref().map_or(Ok(()), print)
        })
        .await;
        client.close().await;
        open.0.iter().try_for_each(print)?;
        result.map(|()| CommandOutcome::Success)
    })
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

/// One action with all the nodes that recorded it.
#[derive(Debug)]
struct AuditLine {
    time: WallTime,
    nodes: Vec<String>,
    event: AuditEvent,
}

impl AuditLine {
    fn to_text(&self) -> String {
        let AuditEvent { principal, source, action, target, outcome, reason, .. } = &self.event;
        let (time, nodes, outcome) = (output::format_time(self.time), self.nodes.join(","), outcome.as_str());
        let reason = reason.as_ref().map(|reason| format!(" ({reason})")).unwrap_or_default();
        let line = format!("{time}  {principal}  {source}  {nodes}  {action}  {target}  {outcome}{reason}");
        escape_bytes(line.as_bytes()) + "\n"
    }

    fn to_json(&self) -> String {
        let AuditEvent { principal, role, source, action, target, outcome, reason } = &self.event;
        let line = json!({
            "timestamp": output::format_time(self.time),
            "principal": principal,
            "role": role,
            "source": source,
            "nodes": self.nodes,
            "action": action,
            "target": target,
            "outcome": outcome,
            "reason": reason,
        });
        format!("{line}\n")
    }
}

/// The latest lines, to which entries of further nodes can still be added.
#[derive(Debug, Default)]
struct OpenLines(VecDeque<AuditLine>);

impl OpenLines {
    /// Adds the next entry in time order. Returns the oldest line if it has to make room.
    fn add(&mut self, AuditEntry { time, node, event }: AuditEntry) -> Option<AuditLine> {
        // An entry never moves past another one of its node, so a repeated command keeps its own line and position.
        let mut candidates = self.0.iter_mut().rev().take_while(|line| {
            time.as_millis().saturating_sub(line.time.as_millis()) <= COMMAND_MILLIS_MAX && !line.nodes.contains(&node)
        });
        if let Some(line) = candidates.find(|line| line.event == event) {
            line.nodes.push(node);
            line.nodes.sort();
        } else {
            self.0.push_back(AuditLine { time, nodes: vec![node], event });
        }
        if self.0.len() > OPEN_LINES_MAX { self.0.pop_front() } else { None }
    }
}

#[cfg(test)]
mod tests {
    use quorate_server::audit::{AuditOutcome, AuditRole};

    use super::*;

    fn entry(seconds: u64, node: &str, action: &str) -> AuditEntry {
        let [node, principal, source, action, target] = [node, "ops", "::1", action, ""].map(str::to_owned);
        let (role, outcome) = (AuditRole::Admin, AuditOutcome::Ok);
        let event = AuditEvent { principal, role, source, action, target, outcome, reason: None };
        AuditEntry { time: WallTime::from_millis(seconds * 1_000), node, event }
    }

    #[test]
    fn one_command_is_combined_but_a_repeated_or_later_one_is_not() {
        let mut open = OpenLines::default();
        let first = [(0, "b", "grant"), (0, "b", "revoke"), (1, "a", "grant"), (1, "c", "revoke")];
        for (seconds, node, action) in first.into_iter().chain([(2, "c", "grant"), (99, "a", "grant")]) {
            open.add(entry(seconds, node, action));
        }
        let lines: Vec<_> =
            open.0.iter().map(|line| format!("{} {}", line.event.action, line.nodes.concat())).collect();
        assert_eq!(lines, ["grant ab", "revoke bc", "grant c", "grant a"]);
    }

    #[test]
    fn oldest_lines_are_released_at_the_limit() {
        let mut open = OpenLines::default();
        let released = (0..).take(OPEN_LINES_MAX + 2).filter_map(|seconds| open.add(entry(seconds, "a", "grant")));
        assert_eq!(released.map(|line| line.time.as_millis()).collect::<Vec<_>>(), [0, 1_000]);
    }
}
