//! The clients of the scripted scenarios. Like a client of the HTTP API, each sends all requests to one node.

use bytes::Bytes;
use quorate_protocol::register::{Change, Condition};
use quorate_protocol::types::{Address, Consistency, Expiry, Hlc, WallTime, WriteId};
use quorate_protocol::version::ConflictPolicy;
use quorate_protocol::wire::{Body, Frame, GetRequest, Header, Kind, PutReply, PutRequest, UpdateRequest, WriteMode};

use crate::cluster::SimCluster;
use crate::event::{MS, SimEvent};
use crate::workload::requests::{TIMEOUT_SLACK_NS, new_write};

/// The lowest operation ID of these clients, which is above those of all other requests.
pub(crate) const FIRST_ID: u64 = 1 << 41;
/// The size of an object's chunk.
pub(crate) const CHUNK_BYTES: usize = 1024 * 1024;
/// The default time budget of a request.
const BUDGET_MS: u32 = 2_000;
/// The time budget of one attempt to write a chunk.
const CHUNK_BUDGET_MS: u32 = 10_000;

/// A kind of request. All are strict, and use majorities unless their name says otherwise.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Step {
    /// A put that needs no pre-read, with a value of this size.
    Insert(usize),
    PutWithoutContext,
    PutWithoutContextW1,
    /// A put with the context of the client's previous put.
    PutWithContext,
    Get,
    GetR1,
    CasCreate,
    CasRead,
    /// The write that follows the sealed proposal of the creation.
    CasSecondWrite,
    CasWrite,
    /// A write of the one linearizable item that the clients of all sites share.
    SharedCasWrite,
}

impl Step {
    pub(crate) const fn is_chunk(self) -> bool {
        matches!(self, Self::Insert(CHUNK_BYTES))
    }
}

/// A client that repeats a sequence of requests, each time on a new key.
#[derive(Debug)]
pub(crate) struct SiteClient {
    pub(crate) node: u16,
    steps: &'static [Step],
    /// The number of times that the client runs `steps`.
    rounds: usize,
    /// The number of requests that have succeeded or were given up.
    finished: usize,
    /// The number of attempts so far, which identifies the one in flight.
    pub(crate) sent: u32,
    /// The number of attempts of the current request.
    pub(crate) attempts: u32,
    pub(crate) started_at: u64,
    /// The current request, for its retries.
    request: (Kind, Bytes),
    token: Bytes,
    sequence: Hlc,
}

impl SiteClient {
    pub(crate) fn new(node: u16, steps: &'static [Step], rounds: usize) -> Self {
        Self {
            node,
            steps,
            rounds,
            finished: 0,
            sent: 0,
            attempts: 0,
            started_at: 0,
            request: (Kind::Get, Bytes::new()),
            token: Bytes::new(),
            sequence: Hlc::ZERO,
        }
    }

    /// Returns the current or next request.
    pub(crate) fn step(&self) -> Step {
        self.steps[self.finished % self.steps.len()]
    }

    pub(crate) const fn is_done(&self) -> bool {
        self.finished >= self.rounds * self.steps.len()
    }

    /// Makes the current round the last one.
    pub(crate) fn stop(&mut self) {
        self.rounds = self.rounds.min(self.finished / self.steps.len() + 1);
    }

    /// Ends the current request, with its reply if it is a put that has succeeded.
    pub(crate) fn finish(&mut self, reply: Option<PutReply>) {
        if let Some(reply) = reply {
            self.token = reply.token;
        }
        self.finished += 1;
        self.attempts = 0;
        // The timeout of the last attempt must not pass for the end of the next pause.
        self.sent += 1;
        if self.finished.is_multiple_of(self.steps.len()) {
            self.token = Bytes::new();
        }
    }

    /// Sends the next attempt of the current request.
    pub(crate) fn send(&mut self, sim: &mut SimCluster, id: u64) {
        if self.attempts == 0 {
            self.request = self.encode(sim, id);
            self.started_at = sim.now;
            sim.stats.sites.requests += 1;
        }
        self.sent += 1;
        self.attempts += 1;
        let budget_ms = if self.step().is_chunk() { CHUNK_BUDGET_MS } else { BUDGET_MS };
        let header = Header::new(self.request.0, id, budget_ms, sim.layout().id()).as_unrouted();
        let header = if self.attempts > 1 { header.as_repeat() } else { header };
        let bytes = Frame::new(header, self.request.1.clone()).to_bytes();
        sim.events.push(sim.now, SimEvent::Request { node: self.node, operation: id, attempt: self.sent, bytes });
        let timeout = u64::from(budget_ms) * MS + TIMEOUT_SLACK_NS;
        sim.events.push(sim.now + timeout, SimEvent::Timeout { operation: id, attempt: self.sent });
    }

    fn encode(&mut self, sim: &mut SimCluster, id: u64) -> (Kind, Bytes) {
        let step = self.step();
        let key = format!("{}-{}", id - FIRST_ID, self.finished / self.steps.len());
        let (table, key) = match step {
            Step::SharedCasWrite => ("sites.cas", "shared".to_owned()),
            Step::CasCreate | Step::CasSecondWrite | Step::CasRead | Step::CasWrite => ("sites.cas", key),
            _ => ("sites", key),
        };
        let address = Address::new(table.into(), key.into(), Bytes::new()).expect("the generated key is valid");
        let item = sim.oracle.get_or_insert_item(&address, sim.newest_metadata.layout(), ConflictPolicy::Siblings);
        let required = u8::from(matches!(step, Step::GetR1 | Step::PutWithoutContextW1));
        let consistency = Consistency::strict(required);
        self.sequence = self.sequence.tick(WallTime::from_millis(sim.wall_clock()));
        let write_id = WriteId::of_caller(id, self.sequence);
        let value = Bytes::from(vec![b'.'; if let Step::Insert(bytes) = step { bytes } else { 8 }]);
        let expires_at = Expiry::NEVER;
        let (mode, token) = match step {
            Step::Get | Step::GetR1 | Step::CasRead => {
                return (Kind::Get, GetRequest { address, consistency }.to_body());
            }
            Step::CasCreate | Step::CasSecondWrite | Step::CasWrite | Step::SharedCasWrite => {
                let condition = if step == Step::CasCreate { Condition::Absent } else { Condition::None };
                let change = Change::Put { value, expires_at, preserved_time: None };
                return (Kind::Update, UpdateRequest::new(address, write_id, condition, change).to_body());
            }
            Step::Insert(_) => (WriteMode::Put, Bytes::new()),
            Step::PutWithContext => (WriteMode::Put, self.token.clone()),
            Step::PutWithoutContext | Step::PutWithoutContextW1 => (WriteMode::Replace, Bytes::new()),
        };
        let write_id = WriteId::generate(WallTime::from_millis(sim.wall_clock()), sim.workload.rng.next_u64());
        new_write(sim, item, mode, write_id, token.clone(), value.clone(), expires_at);
        let put = PutRequest { token, ..PutRequest::new(address, write_id, mode, consistency, value) };
        (Kind::Put, put.to_body())
    }
}
