//! The uses of [`RequestRecord`]s, which all front ends and the shards' drivers hand to [`RequestLog::record`].
//!
//! ```text
//!   record --+--> table_counts   the metrics of the busiest tables and buckets
//!            +--> access_log     one line per request, if enabled
//!            +--> retained       `quorate trace`; also limits the log of slow, failed and refused requests
//! ```
//!
//! `trace` replaces the IDs in a record with names, and `hot_keys` samples the keys of requests.

mod access_log;
pub(crate) mod hot_keys;

mod retained;
mod table_counts;
mod trace;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use quorate_frontend::request_record::{Outcome, RequestRecord, ResourceAccess, plain_name};
use quorate_protocol::wire::{ClientInterface, RequestTrace, TraceQuery};

use self::access_log::AccessLog;
use self::hot_keys::KeySampler;
use self::retained::{RecordClass, RetainedRecords};
use self::table_counts::TableCounts;
use crate::peers::Peers;
use crate::state::cluster::ClusterState;
use crate::state::local::LocalNode;

pub(crate) use self::table_counts::{OperationTotals, TableTotals};

/// The latency from which a request is kept as a slow one, even if `log.slow_requests` is higher.
const SLOW_TRACE: Duration = Duration::from_millis(100);
/// The time that each byte of a request or a response may take before it counts as slow. That makes 50 MB/s.
const NANOS_PER_BYTE: u64 = 20;

/// The node's records of its users' requests.
#[derive(Debug)]
pub(crate) struct RequestLog {
    local: Arc<LocalNode>,
    cluster: Arc<ClusterState>,
    peers: Arc<Peers>,
    /// The value of `log.slow_requests` in nanoseconds, or `u64::MAX` if it is off.
    slow_nanos: AtomicU64,
    state: Mutex<State>,
    access_log: Option<AccessLog>,
    pub(crate) keys: KeySampler,
}

#[derive(Debug, Default)]
struct State {
    tables: TableCounts,
    retained: RetainedRecords,
}

/// A QUIC request that was served quickly, which needs no record. A shard passes on those of a turn together.
#[derive(Debug)]
pub(crate) struct ServedRequest {
    pub(crate) table: Bytes,
    pub(crate) is_write: bool,
    pub(crate) bytes: u64,
    pub(crate) elapsed: Duration,
}

impl RequestLog {
    pub(crate) fn new(local: &Arc<LocalNode>, cluster: Arc<ClusterState>, peers: Arc<Peers>) -> Self {
        let config = &local.config;
        let log = Self {
            local: local.clone(),
            cluster,
            peers,
            slow_nanos: AtomicU64::default(),
            state: Mutex::default(),
            access_log: config.log.access_file.clone().map(|path| AccessLog::start(path, &config.name)),
            keys: KeySampler::default(),
        };
        log.set_slow_threshold(config.log.slow_requests);
        log
    }

    /// Sets the latency from which a request is logged. `None` logs none.
    pub(crate) fn set_slow_threshold(&self, threshold: Option<Duration>) {
        let nanos = threshold.and_then(|threshold| u64::try_from(threshold.as_nanos()).ok());
        self.slow_nanos.store(nanos.unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    fn slow_threshold(&self) -> Duration {
        Duration::from_nanos(self.slow_nanos.load(Ordering::Relaxed))
    }

    /// Returns whether a QUIC request that was served after `elapsed` needs a record.
    pub(crate) fn needs_record(&self, elapsed: Duration) -> bool {
        self.access_log.is_some() || elapsed >= self.slow_threshold().min(SLOW_TRACE)
    }

    pub(crate) fn count_served(&self, requests: &mut Vec<ServedRequest>) {
        if requests.is_empty() {
            return;
        }
        let tables = &mut self.lock().tables;
        for ServedRequest { table, is_write, bytes, elapsed } in requests.drain(..) {
            let totals = OperationTotals { requests: 1, errors: 0, bytes, time: elapsed };
            if let Some(name) = plain_name(&table) {
                tables.add(ClientInterface::Quic, name, ResourceAccess::Authorized, is_write, totals);
            }
        }
    }

    pub(crate) fn table_totals(&self) -> Vec<TableTotals> {
        self.lock().tables.totals()
    }

    /// Counts, logs and keeps the record of a finished request.
    pub(crate) fn record(&self, record: RequestRecord) {
        if let Some(access_log) = &self.access_log {
            access_log.write(&record, self.local.clock.now().wall_time);
        }
        let bytes = record.bytes_in.saturating_add(record.bytes_out);
        let transfer_time = record.client_time + Duration::from_nanos(bytes.saturating_mul(NANOS_PER_BYTE));
        let latency = if record.is_long_poll { Duration::ZERO } else { record.elapsed.saturating_sub(transfer_time) };
        let threshold = self.slow_threshold();
        let is_error = record.outcome != Outcome::Served;
        let is_authorized = record.checked_resources().all(|(_, access)| access == ResourceAccess::Authorized);
        let class = match record.outcome {
            // A client without a grant must not cause warnings about a table, for example by closing its connection.
            _ if is_error && !is_authorized => RecordClass::Refused,
            _ if latency >= threshold => RecordClass::Slow,
            _ if latency >= SLOW_TRACE && !is_error => RecordClass::Slow,
            Outcome::Served => RecordClass::Ordinary,
            Outcome::Invalid | Outcome::Denied => RecordClass::Refused,
            Outcome::Failed | Outcome::OverQuota => RecordClass::Failed,
        };
        let mut totals = OperationTotals { requests: 1, errors: is_error.into(), bytes, time: record.elapsed };

        let mut state = self.lock();
        for (name, access) in record.checked_resources() {
            state.tables.add(record.interface, name, access, record.is_write, totals);
            totals.bytes = 0;
        }
        let history = state.retained.history(&record.client, class);
        let is_logged = is_error || latency >= threshold;
        let line = if is_logged { history.admit_line(record.started.after(record.elapsed)) } else { None };
        let line = line.map(|suppressed| (record.clone(), suppressed));
        let evicted = state.retained.insert(class, record);
        drop(state);
        drop(evicted);
        if let Some((record, suppressed)) = line {
            trace::log(&trace::describe(self, &record), record.session.as_deref(), class, suppressed);
        }
    }

    /// Returns this node's records that match `query`.
    pub(crate) fn traces(&self, query: TraceQuery) -> Vec<RequestTrace> {
        let records = self.lock().retained.find(query);
        records.iter().map(|record| trace::describe(self, record)).collect()
    }

    /// Waits until the access log is written, but at most a few seconds.
    pub(crate) fn flush(&self) {
        self.access_log.iter().for_each(AccessLog::flush);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}
