//! The format of the audit table.
//!
//! All entries are JSON values under one key. Their sort keys start with the time, so a range read returns them in
//! time order. Administrative actions are rare enough for a single partition.
//!
//! Every node records the requests that it receives, so a command that was sent to all members has several entries.
//! They are combined here by their content, because an ID that the client chose could be used to hide an action.

use std::collections::VecDeque;

use quorate_model::json::format_time;
use quorate_protocol::types::{AUDIT_TABLE, Address, WallTime};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::escape::escape_line;

const KEY: &str = "log";
/// The longest time between the entries of one command. It allows for the timeouts of members that are down.
const COMMAND_MILLIS_MAX: u64 = 60_000;
/// Maximum number of lines that are held back for further entries of their command.
const OPEN_LINES_MAX: usize = 1_024;

/// One node's record of an administrative action.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEntry {
    /// The time at which the request arrived.
    pub time: WallTime,
    /// The name of the node that received the request.
    pub node: String,
    /// The action, its requester and its outcome.
    #[serde(flatten)]
    pub event: AuditEvent,
}

/// The part of an audit entry that is equal on all nodes that receive the same command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEvent {
    /// The requester's name.
    pub principal: String,
    /// The kind of requester. An administrator and a client can have the same name.
    pub role: AuditRole,
    /// The requester's IP address.
    pub source: String,
    /// The name of the action, such as `table.drop`.
    pub action: String,
    /// The object and the arguments of the action.
    pub target: String,
    /// The result of the action.
    pub outcome: AuditOutcome,
    /// The error code of an action that failed or timed out.
    pub reason: Option<String>,
}

/// The kind of requester in an audit entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AuditRole {
    /// The holder of an administrator certificate.
    Admin,
    /// The holder of a client certificate, a bearer token or an S3 access key.
    Client,
    /// The holder of a node certificate.
    Node,
    /// An operator with access to the node's files or process.
    Local,
}

impl AuditRole {
    /// Returns whether the requester administers the cluster or the node.
    #[must_use]
    pub const fn is_operator(self) -> bool {
        matches!(self, Self::Admin | Self::Local)
    }
}

/// The result of an administrative action.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AuditOutcome {
    /// The action succeeded.
    Ok,
    /// The requester lacks the right.
    Denied,
    /// The action was permitted, but ended with an error.
    Failed,
    /// The request timed out or was abandoned, and may have taken effect.
    Unknown,
}

impl AuditOutcome {
    /// Returns the outcome's name as it appears in JSON.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Denied => "denied",
            Self::Failed => "failed",
            Self::Unknown => "unknown",
        }
    }

    /// Returns whether the action was denied or failed.
    #[must_use]
    pub const fn is_refusal(self) -> bool {
        matches!(self, Self::Denied | Self::Failed)
    }
}

/// Returns the address at which a range read of the entries from `since` on starts.
#[must_use]
pub fn first_address(since: WallTime) -> Address {
    address(since, 0, 0)
}

/// Returns the address of an entry. `process` and `sequence` make it unique, and keep one node's entries in order.
#[must_use]
pub fn address(time: WallTime, process: u64, sequence: u64) -> Address {
    let sort = [time.as_millis(), process, sequence].map(u64::to_be_bytes).concat();
    Address::new(AUDIT_TABLE.into(), KEY.into(), sort.into()).expect("the audit address is valid")
}

/// One action with all the nodes that recorded it.
#[derive(Debug)]
pub struct AuditLine {
    /// The time of the first entry.
    pub time: WallTime,
    /// The names of the nodes, in sorted order.
    pub nodes: Vec<String>,
    /// The action, its requester and its outcome.
    pub event: AuditEvent,
}

impl AuditLine {
    /// Formats the action as one line of text.
    #[must_use]
    pub fn to_text(&self) -> String {
        let AuditEvent { principal, source, action, target, outcome, reason, .. } = &self.event;
        let time = format_time(self.time);
        let nodes = self.nodes.join(",");
        let outcome = outcome.as_str();
        let reason = reason.as_ref().map_or_default(|reason| format!(" ({reason})"));
        let line = format!("{time}  {principal}  {source}  {nodes}  {action}  {target}  {outcome}{reason}");
        escape_line(line.as_bytes()) + "\n"
    }

    /// Formats the action as one line of JSON.
    #[must_use]
    pub fn to_json(&self) -> String {
        let AuditEvent { principal, role, source, action, target, outcome, reason } = &self.event;
        let line = json!({
            "timestamp": format_time(self.time),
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
pub struct OpenLines(VecDeque<AuditLine>);

impl OpenLines {
    /// Returns the lines in time order.
    pub fn lines(&self) -> impl DoubleEndedIterator<Item = &AuditLine> {
        self.0.iter()
    }

    /// Adds the next entry in time order. Returns the oldest line if it has to make room.
    pub fn add(&mut self, AuditEntry { time, node, event }: AuditEntry) -> Option<AuditLine> {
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
    use super::*;

    fn entry(seconds: u64, node: &str, action: &str) -> AuditEntry {
        let [node, principal, source, action, target] = [node, "ops", "::1", action, ""].map(str::to_owned);
        let role = AuditRole::Admin;
        let outcome = AuditOutcome::Ok;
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
