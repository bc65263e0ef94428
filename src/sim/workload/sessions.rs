//! The crowd: client sessions, what they ask for next, and what they make of the answers.
//!
//! A session does one thing, or one batch, after the other. A write keeps its id through its retries, which go to other
//! nodes; one that no answer confirmed is *indeterminate*: it may surface, and nothing may be concluded from it. Late
//! answers to an earlier attempt are ignored, as a client that gave up ignores them.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use quorate_protocol::purge::PurgeEpoch;
use quorate_protocol::types::limits::BULK_FRAME_BYTES;
use quorate_protocol::types::{Address, Expiry, PartitionId, Strictness, WriteId};
use quorate_protocol::version::VersionVector;
use quorate_protocol::wire::WriteMode;

use crate::checkers::history::ClockRange;
use crate::options::LoadOptions;
use crate::rng::SimRng;

/// What a session does all day.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SessionKind {
    /// Reads.
    Reader,
    /// Writes without context: over what a quorum shows, or beside it.
    BlindWriter,
    /// Writes with the context of its own last write.
    ChainWriter,
    /// Reads, then writes with what it read.
    ReadModifyWriter,
    /// Deletes, with the context of a read or with what its coordinator sees.
    Deleter,
    /// Lists keys.
    Scanner,
    /// Reads the items of one key.
    RangeReader,
    /// Puts, reads and deletes objects.
    ObjectClient,
    /// Collects what objects have left.
    ObjectGc,
    /// Reads every item through several nodes when all is over.
    Auditor,
}

/// A session.
#[derive(Debug)]
pub(crate) struct WorkloadSession {
    pub(crate) kind: SessionKind,
    /// Where it asks first.
    pub(crate) preferred_node: u16,
    /// What it knows of items.
    pub(crate) tokens: BTreeMap<usize, Bytes>,
    /// It writes this next, with what it just read.
    pub(crate) next_write: Option<(usize, WriteMode)>,
    /// The item and the id of its last write.
    pub(crate) last_write: Option<(usize, WriteId)>,
    pub(crate) busy: bool,
}

impl SessionKind {
    /// Whether it has to do with objects.
    pub(crate) const fn uses_objects(self) -> bool {
        matches!(self, Self::ObjectClient | Self::ObjectGc)
    }
}

impl WorkloadSession {
    fn new(kind: SessionKind, preferred_node: u16) -> Self {
        Self { kind, preferred_node, tokens: BTreeMap::new(), next_write: None, last_write: None, busy: false }
    }
}

/// What a range must know of an item.
#[derive(Debug, Clone)]
pub(crate) struct ExpectedItem {
    pub(crate) item: usize,
    pub(crate) required: VersionVector,
}

/// What is asked.
#[derive(Debug, Clone)]
pub(crate) enum OperationKind {
    Get {
        item: usize,
        r: u8,
    },
    Put {
        item: usize,
        want: WriteMode,
        write_id: WriteId,
        token: Bytes,
        value: Bytes,
        checksum: u64,
        expires_at: Expiry,
    },
    Scan {
        partition: PartitionId,
        after: Bytes,
        expected: Vec<ExpectedItem>,
    },
    Range {
        first: Address,
        until: Bytes,
        reverse: bool,
        limit: u16,
        expected: Vec<ExpectedItem>,
    },
}

/// A request of a session, through all its attempts.
#[derive(Debug)]
pub(crate) struct Operation {
    pub(crate) session: usize,
    pub(crate) kind: OperationKind,
    pub(crate) attempt: u32,
    pub(crate) node: u16,
    pub(crate) budget_ms: u32,
    /// Whether stand-ins may help.
    pub(crate) strictness: Strictness,
    /// What a read that begins when this began must know.
    pub(crate) required: VersionVector,
    /// The time of the first attempt.
    pub(crate) started_at: u64,
    /// Whether the caller supplied the write ID, and will send it again later. Every attempt is then a repeat.
    pub(crate) has_supplied_id: bool,
    /// What the nodes' clocks said by then.
    pub(crate) clock_range: ClockRange,
}

/// All sessions.
#[derive(Debug)]
pub(crate) struct Workload {
    pub(crate) sessions: Vec<WorkloadSession>,
    pub(crate) operations: BTreeMap<u64, Operation>,
    pub(crate) started: u64,
    /// The purge epoch in which each operation began.
    pub(crate) start_epochs: BTreeMap<u64, PurgeEpoch>,
    /// Those among them that have to do with objects.
    pub(crate) started_for_objects: u64,
    /// Items and nodes still to be read at the end, and how often each was tried.
    pub(crate) audits: VecDeque<(usize, u16, u32)>,
    /// How often each key was given up for a new one.
    generations: BTreeMap<(u8, u64), u64>,
    pub(crate) rng: SimRng,
}

/// The tables: siblings for everybody, siblings written only after reading, last writer wins.
pub(crate) const TABLES: [&str; 3] = ["items", "carts", "latest"];
/// The table that only modifiers write.
pub(crate) const RMW_TABLE: usize = 1;
/// The last-writer-wins table.
pub(crate) const LWW_TABLE: usize = 2;
/// Writes after which a key is left for a new one: checking a state is linear in the writes of its item.
pub(crate) const WRITES_PER_KEY_MAX: usize = 250;
/// Above what replicas send whole whatever they are asked.
const LARGE_BYTES: u64 = 4_097;
/// Largest value that the simulated nodes take.
pub(crate) const VALUE_BYTES_LIMIT: usize = 128 * 1024;
const VALUE_BYTES_MAX: u64 = VALUE_BYTES_LIMIT as u64;
const BULK_BYTES: u64 = BULK_FRAME_BYTES as u64;
/// Sessions that read everything at the end.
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
            (SessionKind::Scanner, load.scanners),
            (SessionKind::RangeReader, load.range_readers),
            (SessionKind::ObjectClient, load.object_clients),
            // Two, for sweepers do not agree on whose turn it is.
            (SessionKind::ObjectGc, load.object_clients.min(2)),
        ];
        let mut sessions = Vec::new();
        for (kind, count) in kinds {
            for _ in 0..count {
                let preferred_node = u16::try_from(rng.below(u64::from(nodes))).expect("at most 50");
                sessions.push(WorkloadSession::new(kind, preferred_node));
            }
        }
        Self {
            sessions,
            operations: BTreeMap::new(),
            started: 0,
            start_epochs: BTreeMap::new(),
            started_for_objects: 0,
            audits: VecDeque::new(),
            generations: BTreeMap::new(),
            rng,
        }
    }

    /// Whether so many operations were begun, objects left aside.
    pub(crate) const fn has_started(&self, operations: u64) -> bool {
        self.started - self.started_for_objects >= operations
    }

    /// Adds a session that reads all objects at the end, and says which it is.
    pub(crate) fn add_object_auditor(&mut self) -> usize {
        self.sessions.push(WorkloadSession::new(SessionKind::ObjectClient, 0));
        self.sessions.len() - 1
    }

    /// Adds the sessions that read everything at the end, and says which they are.
    pub(crate) fn add_auditors(&mut self) -> std::ops::Range<usize> {
        let first = self.sessions.len();
        for _ in 0..AUDITORS {
            self.sessions.push(WorkloadSession::new(SessionKind::Auditor, 0));
        }
        first..self.sessions.len()
    }

    /// A table and a key for a session's next operation.
    pub(crate) fn choose_key(&mut self, kind: SessionKind, load: &LoadOptions) -> (usize, u64) {
        let table = match kind {
            SessionKind::ReadModifyWriter => self.rng.pick(&[RMW_TABLE, RMW_TABLE, 0, LWW_TABLE]),
            SessionKind::Reader => self.rng.pick(&[0, RMW_TABLE, LWW_TABLE]),
            _ => self.rng.pick(&[0, 0, LWW_TABLE]),
        };
        let key = if self.rng.chance(load.hot) { 0 } else { self.rng.below(load.keys) };
        (table, key)
    }

    /// The name of a key in its present generation.
    pub(crate) fn key_name(&self, table: usize, key: u64) -> String {
        let generation = self.generations.get(&(u8::try_from(table).unwrap_or(0), key)).copied().unwrap_or(0);
        format!("key-{key}-{generation}")
    }

    /// Leaves a key for a new one.
    pub(crate) fn rotate_key(&mut self, table: usize, key: u64) {
        *self.generations.entry((u8::try_from(table).unwrap_or(0), key)).or_default() += 1;
    }

    /// How many sessions write after reading.
    pub(crate) fn rmw_sessions(&self) -> usize {
        self.sessions.iter().filter(|session| session.kind == SessionKind::ReadModifyWriter).count()
    }

    pub(crate) fn next_write_id(&mut self) -> WriteId {
        WriteId::new(u128::from(self.rng.next_u64()) << 64 | u128::from(self.rng.next_u64()))
    }

    /// A value that no other write has.
    pub(crate) fn unique_value(&mut self, serial: u64, load: &LoadOptions) -> Bytes {
        let mut value = serial.to_be_bytes().to_vec();
        let length = self.rng.between(8, load.value_bytes_max.max(8));
        let mut length = match self.rng.chance(load.bulk) {
            // About where the bulk lane begins, and up to the largest value that is taken, and one byte more.
            true => self.rng.pick(&[BULK_BYTES - length, BULK_BYTES, 70_000, VALUE_BYTES_MAX, VALUE_BYTES_MAX + 1]),
            false => length,
        };
        if load.large > 0 && self.rng.chance(load.large) {
            length = (length + LARGE_BYTES).min(VALUE_BYTES_MAX + 1);
        }
        value.resize(usize::try_from(length).expect("below 200 KB"), b'.');
        value.into()
    }
}
