//! The format of the audit table.
//!
//! All entries are JSON values under one key. Their sort keys start with the time, so a range read returns them in
//! time order. Administrative actions are rare enough for a single partition.

use quorate_protocol::types::{AUDIT_TABLE, Address, WallTime};
use serde::{Deserialize, Serialize};

const KEY: &str = "log";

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
    pub(super) const fn is_operator(self) -> bool {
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

    pub(super) const fn is_refusal(self) -> bool {
        matches!(self, Self::Denied | Self::Failed)
    }
}

/// Returns the address at which a range read of the entries from `since` on starts.
#[must_use]
pub fn first_address(since: WallTime) -> Address {
    address(since, 0, 0)
}

/// Returns the address of an entry. `process` and `sequence` make it unique, and keep one node's entries in order.
pub(super) fn address(time: WallTime, process: u64, sequence: u64) -> Address {
    let sort = [time.as_millis(), process, sequence].map(u64::to_be_bytes).concat();
    Address::new(AUDIT_TABLE.into(), KEY.into(), sort.into()).expect("the audit address is valid")
}
