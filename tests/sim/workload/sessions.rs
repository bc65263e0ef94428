//! The simulated client sessions, their operations, and the choice of keys and values.
//!
//! A session runs one operation or batch at a time. A write keeps its ID across retries, which go to random nodes. An
//! unacknowledged write is *indeterminate*: it may or may not take effect. Like a real client that has timed out, a
//! session ignores late responses to earlier attempts.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use quorate_model::item_store::Attempt;
use quorate_protocol::purge::PurgeEpoch;
use quorate_protocol::types::limits::BULK_FRAME_BYTES;
use quorate_protocol::types::{Expiry, PartitionId, Strictness, WriteId};
use quorate_protocol::version::VersionVector;
use quorate_protocol::wire::{RangeRequest, WriteMode};

use super::coverage::RequestCoverage;
use super::http::HttpClient;
use super::item_store::{ItemResponse, StoreRequest};
use crate::checkers::history::ClockRange;
use crate::options::LoadOptions;
use crate::rng::SimRng;

/// The access pattern of a simulated client session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SessionKind {
    /// A simulated client that reads single items.
    Reader,
    /// A simulated client that writes without a causal context, either overwriting the current versions or adding a
    /// sibling.
    BlindWriter,
    /// A simulated client that writes with the causal context returned by its own previous write of the item.
    ChainWriter,
    /// A simulated client that reads an item, then writes it with the causal context of that read.
    ReadModifyWriter,
    /// A simulated client that deletes items. It either reads the item first to find the versions to delete, or lets
    /// the coordinator find them with a quorum read.
    Deleter,
    /// A simulated client that changes the expiry of items.
    Toucher,
    /// A simulated client that reads an item, and then sends a restoring put that replaces no value.
    Restorer,
    /// A simulated client that lists the item keys of partitions.
    Scanner,
    /// A simulated client that reads ranges of the items under one key.
    RangeReader,
    /// A simulated client that puts, reads and deletes S3-style objects.
    ObjectClient,
    /// A simulated client that garbage-collects the chunks of replaced objects and abandoned uploads.
    ObjectGc,
    /// One of the sessions that carry the requests for versioned buckets.
    VersionClient,
    /// A simulated client of records, sets, rows, updates or locks.
    ModelClient,
    /// A node's HTTP or S3 API, which runs one attempt of a call and sends all its requests to that node.
    Gateway,
    /// A simulated client that reads every item through several nodes as the simulation's final check.
    Auditor,
}

/// A simulated client that generates requests in one access pattern and remembers the causal contexts that it receives.
#[derive(Debug)]
pub(crate) struct WorkloadSession {
    pub(crate) kind: SessionKind,
    /// The node that receives most of the simulated client's first attempts. The clients that perform the final check
    /// store their attempt count here instead.
    pub(crate) preferred_node: u16,
    /// The latest causal context token that the simulated client received for each item, by item index.
    pub(crate) tokens: BTreeMap<usize, Bytes>,
    /// The target item and write mode of the simulated client's next write, which is waiting for a read to return the
    /// causal context.
    pub(crate) next_write: Option<(usize, WriteMode)>,
    /// The target item and write ID of the simulated client's latest write.
    pub(crate) last_write: Option<(usize, WriteId)>,
    /// The client's ID style and clock, if it uses HTTP.
    pub(crate) http: Option<HttpClient>,
    /// An item whose write the client has retried, and the number of times that it is going to replace that item.
    pub(crate) follow_ups: Option<(usize, usize)>,
    /// The request in flight, if a task has sent it through its item store.
    pub(crate) store_request: Option<StoreRequest>,
    pub(crate) busy: bool,
}

impl SessionKind {
    /// Returns whether this kind of simulated client uses the S3-style object store.
    pub(crate) const fn uses_objects(self) -> bool {
        matches!(self, Self::ObjectClient | Self::ObjectGc | Self::VersionClient)
    }

    /// Returns whether the model workload runs sessions of this kind.
    pub(crate) const fn uses_models(self) -> bool {
        matches!(self, Self::ModelClient | Self::Gateway)
    }
}

impl WorkloadSession {
    fn new(kind: SessionKind, preferred_node: u16) -> Self {
        Self {
            kind,
            preferred_node,
            tokens: BTreeMap::new(),
            next_write: None,
            last_write: None,
            http: None,
            follow_ups: None,
            store_request: None,
            busy: false,
        }
    }
}

/// An item within the bounds of a range read or scan, with the writes that the result must reflect.
#[derive(Debug, Clone)]
pub(crate) struct ExpectedItem {
    pub(crate) item: usize,
    pub(crate) required: VersionVector,
}

/// The type and arguments of a simulated client request.
#[derive(Debug, Clone)]
pub(crate) enum OperationKind {
    Get {
        item: usize,
        r: u8,
    },
    Put {
        item: usize,
        mode: WriteMode,
        write_id: WriteId,
        token: Bytes,
        value: Bytes,
        checksum: u64,
        expires_at: Expiry,
        keeps_expiry: bool,
        changes_hash: Option<u64>,
    },
    Scan {
        partition: PartitionId,
        after: Bytes,
        expected: Vec<ExpectedItem>,
    },
    Range {
        request: RangeRequest,
        expected: Vec<ExpectedItem>,
    },
}

/// A simulated client request in progress, tracked across all of its attempts.
#[derive(Debug)]
pub(crate) struct Operation {
    pub(crate) session: usize,
    pub(crate) kind: OperationKind,
    pub(crate) attempt: u32,
    pub(crate) node: u16,
    pub(crate) budget_ms: u32,
    /// The guarantees that the checkers expect of the request.
    pub(crate) strictness: Strictness,
    /// The strictness that the client asks for. With one impaired node, a sloppy request is checked as a strict one.
    pub(crate) requested: Strictness,
    /// The writes that the reply to a strict get must reflect, captured when the operation started.
    pub(crate) required: VersionVector,
    /// The time of the first attempt.
    pub(crate) started_at: u64,
    /// The time of the latest attempt.
    pub(crate) sent_at: u64,
    /// The kind of the first attempt, which is a repeat if the caller may have sent the write ID before.
    pub(crate) first_attempt: Attempt,
    /// Whether the caller sends the write again after it has completed or been abandoned.
    pub(crate) is_resent: bool,
    /// The range of the nodes' wall clocks when the operation started.
    pub(crate) clock_range: ClockRange,
}

/// The simulated client sessions of a run and their operations in flight.
#[derive(Debug)]
pub(crate) struct Workload {
    pub(crate) sessions: Vec<WorkloadSession>,
    pub(crate) operations: BTreeMap<u64, Operation>,
    pub(crate) started: u64,
    pub(crate) coverage: RequestCoverage,
    /// The purge epoch in which each operation began.
    pub(crate) start_epochs: BTreeMap<u64, PurgeEpoch>,
    /// The number of operations sent through item stores, which also count toward `started`.
    pub(crate) started_by_stores: u64,
    /// The remaining reads of the final audit, as `(item, node, failed attempts)`.
    pub(crate) audits: VecDeque<(usize, u16, u32)>,
    /// The items that clients leave alone after their follow-ups, so that no write hides the effect of a late attempt.
    /// Runs with watchers also retire items after other writes.
    pub(crate) retired_items: BTreeSet<usize>,
    /// The number of bursts of overwrites that HTTP clients may still start.
    pub(crate) bursts_left: u32,
    /// The number of times that the workload has replaced each key with a fresh one to keep item histories short, by
    /// table index and key index.
    generations: BTreeMap<(u8, u64), u64>,
    pub(crate) rng: SimRng,
}

/// The index in `SimOptions::tables` of the table that only simulated read-modify-write clients update.
pub(crate) const RMW_TABLE: usize = 1;
/// The index in `SimOptions::tables` of the last-writer-wins table.
pub(crate) const LWW_TABLE: usize = 2;
/// The number of writes to one key after which the simulated workload switches to a new key. This keeps the checks
/// fast, because their cost is linear in the number of writes to an item.
pub(crate) const WRITES_PER_KEY_MAX: usize = 250;
/// A value size just large enough that replicas may send only the item's version metadata instead of the full item.
const LARGE_BYTES: u64 = 4_097;
/// The largest value that simulated nodes accept, in bytes.
pub(crate) const VALUE_BYTES_LIMIT: usize = 128 * 1024;
const VALUE_BYTES_MAX: u64 = VALUE_BYTES_LIMIT as u64;
const BULK_BYTES: u64 = BULK_FRAME_BYTES as u64;
/// The number of concurrent simulated clients that read back all items as the simulation's final check.
const AUDITORS: usize = 16;

impl Workload {
    pub(crate) fn new(load: &LoadOptions, nodes: u16, seed: u64) -> Self {
        let mut rng = SimRng::new(seed, "load");
        let kinds = [
            (SessionKind::Reader, load.readers),
            (SessionKind::BlindWriter, load.blind_writers),
            (SessionKind::ChainWriter, load.chain_writers),
            (SessionKind::ReadModifyWriter, load.rmw_writers),
            (SessionKind::Deleter, load.deleters),
            (SessionKind::Toucher, load.touchers),
            (SessionKind::Restorer, load.restorers),
            (SessionKind::Scanner, load.scanners),
            (SessionKind::RangeReader, load.range_readers),
            (SessionKind::ObjectClient, load.object_clients),
            // Run two collectors, because collectors do not coordinate and can overlap.
            (SessionKind::ObjectGc, load.object_clients.min(2)),
        ];
        let mut sessions = Vec::new();
        for (kind, count) in kinds {
            for _ in 0..count {
                let preferred_node =
                    u16::try_from(rng.below(u64::from(nodes))).expect("a simulation has at most 50 nodes");
                let http = load.http.as_ref().filter(|_| !kind.uses_objects());
                let http = http.map(|http| HttpClient::new(http, &mut rng));
                sessions.push(WorkloadSession { http, ..WorkloadSession::new(kind, preferred_node) });
            }
        }
        Self {
            sessions,
            operations: BTreeMap::new(),
            started: 0,
            coverage: RequestCoverage::default(),
            start_epochs: BTreeMap::new(),
            started_by_stores: 0,
            audits: VecDeque::new(),
            retired_items: BTreeSet::new(),
            bursts_left: load.http.as_ref().map_or(0, |http| http.bursts),
            generations: BTreeMap::new(),
            rng,
        }
    }

    /// Returns whether at least `operations` operations have started, not counting those of item stores.
    pub(crate) const fn has_started(&self, operations: u64) -> bool {
        self.started - self.started_by_stores >= operations
    }

    /// Passes a response to the task that has sent the session's request, if there is one.
    pub(crate) fn deliver_response(&mut self, session: usize, response: ItemResponse) {
        if let Some(request) = self.sessions[session].store_request.take() {
            request.complete(response);
        }
    }

    /// Returns the ID under which a session's context tokens are kept. The sessions for versioned buckets share one.
    pub(crate) fn token_holder(&self, session: usize) -> usize {
        if self.sessions[session].kind == SessionKind::VersionClient { usize::MAX } else { session }
    }

    /// Adds a session and returns its index.
    pub(crate) fn add_session(&mut self, kind: SessionKind, preferred_node: u16) -> usize {
        self.sessions.push(WorkloadSession::new(kind, preferred_node));
        self.sessions.len() - 1
    }

    /// Adds the simulated clients that read back all items as a final check, and returns the clients' indices.
    pub(crate) fn add_auditors(&mut self) -> std::ops::Range<usize> {
        let first = self.sessions.len();
        for _ in 0..AUDITORS {
            self.sessions.push(WorkloadSession::new(SessionKind::Auditor, 0));
        }
        first..self.sessions.len()
    }

    /// Returns a random table index and key index for a simulated client's next operation.
    pub(crate) fn choose_key(&mut self, kind: SessionKind, load: &LoadOptions) -> (usize, u64) {
        let table = match kind {
            SessionKind::ReadModifyWriter => self.rng.pick(&[RMW_TABLE, RMW_TABLE, 0, LWW_TABLE]),
            SessionKind::Reader => self.rng.pick(&[0, RMW_TABLE, LWW_TABLE]),
            _ => self.rng.pick(&[0, 0, LWW_TABLE]),
        };
        let key = if self.rng.chance(load.hot) { 0 } else { self.rng.below(load.keys) };
        (table, key)
    }

    /// Returns the key that the workload currently uses for a key index. It is replaced periodically to keep each
    /// item's history short.
    pub(crate) fn key_name(&self, table: usize, key: u64) -> String {
        let generation = self.generations.get(&(u8::try_from(table).unwrap_or(0), key)).copied().unwrap_or(0);
        format!("key-{key}-{generation}")
    }

    /// Replaces the simulated workload's key number `key` in `table` with a fresh key, so that later operations use an
    /// item with no history.
    pub(crate) fn rotate_key(&mut self, table: usize, key: u64) {
        *self.generations.entry((u8::try_from(table).unwrap_or(0), key)).or_default() += 1;
    }

    /// Returns the number of simulated read-modify-write clients.
    pub(crate) fn rmw_sessions(&self) -> usize {
        self.sessions.iter().filter(|session| session.kind == SessionKind::ReadModifyWriter).count()
    }

    /// Returns a value of random length that starts with `serial`, which makes it unique.
    pub(crate) fn unique_value(&mut self, serial: u64, load: &LoadOptions) -> Bytes {
        let mut value = serial.to_be_bytes().to_vec();
        let length = self.rng.between(8, load.value_bytes_max.max(8));
        let mut length = match self.rng.chance(load.bulk) {
            // Test the boundaries: the bulk stream threshold, the value size limit, and one byte above the limit.
            true => self.rng.pick(&[BULK_BYTES - length, BULK_BYTES, 70_000, VALUE_BYTES_MAX, VALUE_BYTES_MAX + 1]),
            false => length,
        };
        if load.large > 0 && self.rng.chance(load.large) {
            length = (length + LARGE_BYTES).min(VALUE_BYTES_MAX + 1);
        }
        value.resize(usize::try_from(length).expect("a generated value is smaller than 200 KB"), b'.');
        value.into()
    }
}
