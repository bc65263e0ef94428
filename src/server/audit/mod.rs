//! The audit log of administrative actions.
//!
//! ```text
//!   request -> actions -> PendingActions -> outcome -+-> log queue -> one JSON line on standard error
//!                                                    +-> bounded queue -> writer -> table quorate.audit
//! ```
//!
//! An action never waits for the table, because an administrator must be able to repair a cluster that has no quorum.
//! The line bypasses `tracing`, so that no log level, filter or format applies to it. A node of `quorate dev` writes an
//! ordinary log event instead, to keep the terminal quiet.
//!
//! # Limitations
//!
//! The queue is in memory. A crash loses its entries from the table, and loses an action in progress altogether.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use quorate_frontend::AuditSink;
use quorate_model::json::format_time;
use quorate_protocol::types::WallTime;
use quorate_report::escape::escape_output;
use quorate_transport::client_quota::within_fair_share;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::log_queue::{self, LinePriority};
use crate::peers::Peers;
use crate::state::cluster::ClusterState;
use crate::state::local::{LocalNode, NodeMode};

mod describe;
pub(crate) mod frames;
#[cfg(test)]
mod tests;
pub(crate) mod writer;

pub(crate) use describe::table as table_action;
pub(crate) use quorate_frontend::audit::{Action, PendingActions};
pub use quorate_report::audit::{AuditEntry, AuditEvent, AuditOutcome, AuditRole};

/// Maximum number of entries that wait for the table. Clients may fill half of the queue and their refused attempts a
/// quarter, so that neither can displace an administrator's entries. Each client gets a fair share of its part.
const QUEUE_MAX: usize = 4_096;
/// The period to which the limits on the entries of clients apply.
const PERIOD: Duration = Duration::from_mins(10);
/// Maximum number of entries per client and period that go to the table, where they take about 200 KiB.
const CLIENT_ENTRIES_MAX: u32 = 500;
/// Maximum number of refused attempts recorded per client and period. A person makes fewer mistakes than that.
const CLIENT_REFUSALS_MAX: u32 = 20;
/// Maximum number of clients whose refused attempts are recorded per period, which bounds the growth of the table.
const REFUSED_CLIENTS_MAX: usize = 16;
/// Maximum length of an administrator's target, enough to list a few hundred members.
const ADMIN_TARGET_BYTES_MAX: usize = 16 * 1024;
/// Maximum length of a client's target. It fits a table name with its settings.
const CLIENT_TARGET_BYTES_MAX: usize = 256;
/// Maximum length of the target of a client's DynamoDB action. It fits the longest table name and an operation.
const DYNAMODB_TARGET_BYTES_MAX: usize = 320;

/// The handle through which the parts of a node record administrative actions.
#[derive(Debug)]
pub(crate) struct Auditor {
    local: Arc<LocalNode>,
    cluster: Arc<ClusterState>,
    peers: Arc<Peers>,
    pub(crate) log: AuditLog,
}

impl Auditor {
    pub(crate) fn new(local: Arc<LocalNode>, cluster: Arc<ClusterState>, peers: Arc<Peers>) -> Self {
        Self { local, cluster, peers, log: AuditLog::default() }
    }

    /// Records an action of the node itself, or of an operator on its machine through a file, a flag or a signal.
    pub(crate) fn record_local(self: &Arc<Self>, action: Action, outcome: AuditOutcome) {
        PendingActions::local(self.clone(), vec![action]).finish(outcome, None);
    }
}

impl AuditSink for Auditor {
    fn audit_time(&self) -> WallTime {
        self.peers.corrected_time()
    }

    /// Records an action that was requested at `time`, with its target escaped and abridged.
    fn audit(&self, time: WallTime, event: AuditEvent) {
        let target_max = match event.role.is_operator() {
            true => ADMIN_TARGET_BYTES_MAX,
            false if event.action.starts_with("dynamodb.") => DYNAMODB_TARGET_BYTES_MAX,
            false => CLIENT_TARGET_BYTES_MAX,
        };
        let target = printable(&event.target, target_max);
        // Harmless rules at the start of a bucket's configuration must not hide the others.
        let may_have_applied = matches!(event.outcome, AuditOutcome::Ok | AuditOutcome::Unknown);
        if target.len() > target_max && may_have_applied && event.action.starts_with("bucket.") {
            let full_target = event.target.escape_default();
            tracing::warn!(
                principal = event.principal, action = event.action, %full_target, "an audit entry is abridged"
            );
        }
        let entry = AuditEntry { time, node: self.local.config.name.clone(), event: AuditEvent { target, ..event } };
        self.log.record(entry, self.local.mode);
    }
}

/// Escapes everything but printable ASCII, and marks the end if the result has to be cut at `bytes_max`.
fn printable(text: &str, bytes_max: usize) -> String {
    let mut escaped = text.escape_default();
    let start: String = escaped.by_ref().take(bytes_max).collect();
    if escaped.next().is_some() { start + "..." } else { start }
}

/// The counters of a node's audit log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AuditStats {
    /// The number of entries that wait to be written to the table.
    pub queued: u64,
    /// The number of entries that were logged, but will not reach the table.
    pub dropped: u64,
    /// The number of refused attempts that exceeded the rate limit, and were neither logged nor stored.
    pub suppressed: u64,
}

/// A node's audit log.
#[derive(Debug, Default)]
pub(crate) struct AuditLog {
    state: Mutex<AuditState>,
    /// Wakes the writer.
    appended: Notify,
}

/// The queue, rate limit and counters of an [`AuditLog`].
#[derive(Debug, Default)]
struct AuditState {
    /// The entries that are not in the table yet, oldest first.
    queue: VecDeque<AuditEntry>,
    /// The number of refused attempts of each client in the current period.
    refusals: BTreeMap<String, u32>,
    /// The number of entries that each client has queued in the current period.
    stored: BTreeMap<String, u32>,
    period_ends: Option<Instant>,
    dropped: u64,
    suppressed: u64,
}

impl AuditLog {
    fn record(&self, entry: AuditEntry, mode: NodeMode) {
        if !self.lock().admit(&entry.event, Instant::now()) {
            return;
        }
        if mode.is_development() {
            let AuditEvent { principal, action, target, outcome, .. } = &entry.event;
            tracing::info!(node = entry.node, principal, action, target, ?outcome, "audit");
        } else {
            let priority = if entry.event.role.is_operator() { LinePriority::High } else { LinePriority::Normal };
            log_queue::write_stderr(escape_output(log_line(&entry).as_bytes()).as_bytes(), priority);
        }
        self.lock().enqueue(entry);
        self.appended.notify_one();
    }

    pub(crate) fn stats(&self) -> AuditStats {
        let state = self.lock();
        AuditStats { queued: state.queue.len() as u64, dropped: state.dropped, suppressed: state.suppressed }
    }

    fn lock(&self) -> MutexGuard<'_, AuditState> {
        // No code panics while holding this lock.
        self.state.lock()
    }
}

impl AuditState {
    /// Returns whether to record `event`. Only the refused attempts of clients are limited.
    fn admit(&mut self, event: &AuditEvent, now: Instant) -> bool {
        if self.period_ends.is_none_or(|end| end <= now) {
            self.period_ends = Some(now + PERIOD);
            self.refusals.clear();
            self.stored.clear();
        }
        if event.role.is_operator() || !event.outcome.is_refusal() {
            return true;
        }
        let has_room = self.refusals.len() < REFUSED_CLIENTS_MAX;
        let is_admitted = self.refusals.get(&event.principal).map_or(has_room, |count| *count < CLIENT_REFUSALS_MAX);
        match is_admitted {
            true => *self.refusals.entry(event.principal.clone()).or_default() += 1,
            false => self.suppressed += 1,
        }
        is_admitted
    }

    fn enqueue(&mut self, entry: AuditEntry) {
        let limit = match (entry.event.role.is_operator(), entry.event.outcome.is_refusal()) {
            (true, _) => QUEUE_MAX,
            (false, false) => QUEUE_MAX / 2,
            (false, true) => QUEUE_MAX / 4,
        };
        let is_own = |queued: &&AuditEntry| queued.event.principal == entry.event.principal;
        let own = if entry.event.role.is_operator() { 0 } else { self.queue.iter().filter(is_own).count() };
        let stored = self.stored.entry(entry.event.principal.clone()).or_default();
        let has_budget = entry.event.role.is_operator() || *stored < CLIENT_ENTRIES_MAX;
        if has_budget && within_fair_share(own, self.queue.len(), limit) {
            *stored += 1;
            self.queue.push_back(entry);
        } else {
            self.dropped += 1;
        }
    }
}

/// Formats an entry with the standard fields of the JSON log format, so that log collectors can parse it.
fn log_line(entry: &AuditEntry) -> String {
    #[derive(serde::Serialize)]
    struct Line<'a> {
        timestamp: String,
        level: &'a str,
        node: &'a str,
        message: &'a str,
        audit: bool,
        #[serde(flatten)]
        event: &'a AuditEvent,
    }
    let AuditEntry { time, node, event } = entry;
    let line = Line { timestamp: format_time(*time), level: "INFO", node, message: "audit", audit: true, event };
    serde_json::to_string(&line).expect("an audit entry is serializable") + "\n"
}
