//! Checker 21: I23 (a healthy majority serves).
//!
//! The faults of the load end by themselves, and its clients change nodes, so a request that always fails through one
//! node goes unnoticed there. At the end of a run, this module impairs a minority of the nodes for good, and waits
//! until the others can have noticed. It then sends every kind of request through every node that reaches a healthy
//! owner. Like a client of the HTTP API, a probe stays with its node.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_protocol::register::{Change, Condition};
use quorate_protocol::types::{Address, Consistency, Expiry, Hlc, WallTime, WriteId};
use quorate_protocol::version::ConflictPolicy;
use quorate_protocol::wire::{
    Body, Failure, Frame, GetReply, GetRequest, Header, Kind, PutRequest, RangeRequest, ScanRequest, UpdateReply,
    UpdateRequest, UsageRequest, WriteMode, decode_control,
};
use quorate_shard::DiskLevel;

use super::requests::{TIMEOUT_SLACK_NS, new_write};
use crate::checkers::registers::is_within_tolerance;
use crate::checkers::violation::Checker;
use crate::cluster::SimCluster;
use crate::event::{MS, SimEvent};
use crate::network::parse_frame;
use crate::node::owners_of;
use crate::options::Fault;
use crate::rng::SimRng;
use crate::{bad_blocks, links, nemesis, process};

/// The lowest operation ID of a probe, which is above those of the load.
pub(crate) const FIRST_ID: u64 = 1 << 40;
/// The size of the largest cluster that is probed. In a larger one, few items have an impaired owner.
const NODES_MAX: u16 = 7;
/// The time after which every cut connection has reached its idle timeout.
const NOTICE_NS: u64 = 4_000 * MS;
const BUDGET_MS: u32 = 5_000;
/// The longest fsync of a healthy disk. The scenario of one injected bug has slower ones, which end like other faults.
const HEALTHY_SYNC_US_MAX: u64 = 100_000;
/// The number of attempts of one request. An impaired node can make the others suspect a healthy one for a moment.
const ATTEMPTS_MAX: u32 = 3;
const RETRY_NS: u64 = 1_000 * MS;
/// The number of items in each table that are probed through each node.
const ITEMS_PER_TABLE: usize = 2;

/// A request of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    PutExpired,
    /// A get, which must not return the expired value.
    Get,
    Put,
    Range,
    Scan,
    Usage,
    Delete,
}

const STEPS: [Step; 7] = [Step::PutExpired, Step::Get, Step::Put, Step::Range, Step::Scan, Step::Usage, Step::Delete];

/// A client that runs all [`STEPS`] on a new item through one node.
#[derive(Debug)]
struct Probe {
    node: u16,
    item: usize,
    step: usize,
    /// The number of requests so far, which identifies the one in flight.
    sent: u32,
    /// The number of attempts of the current step.
    attempts: u32,
    last_error: String,
    /// The sequence number of the latest write ID.
    sequence: Hlc,
}

/// The unfinished probes of a run, by operation ID.
#[derive(Debug, Default)]
pub(crate) struct LivenessProbes(BTreeMap<u64, Probe>);

impl LivenessProbes {
    /// Impairs a minority and schedules the probes, if the run has majority quorums and tolerates faults.
    pub(crate) fn start(&mut self, sim: &mut SimCluster) {
        let options = &sim.options;
        let n = sim.layout().parameters().replicas;
        let has_replicas = n >= 3 && sim.layout().replica_set_size() == usize::from(n);
        let is_suitable = has_replicas && options.has_majorities() && options.nodes <= NODES_MAX;
        if !is_suitable || options.nemesis.kinds.is_empty() || !is_within_tolerance(sim) {
            return;
        }
        let members: Vec<u16> = (0..options.nodes).filter(|at| !sim.nodes[usize::from(*at)].removed).collect();
        sim.options.disk.sync_us_max = sim.options.disk.sync_us_max.min(HEALTHY_SYNC_US_MAX);
        let healthy = impair_minority(sim, &members);
        // I39 (damage stays local): the probes use other items.
        if sim.options.nemesis.kinds.contains(&Fault::BadBlocks) {
            bad_blocks::damage_different_items(sim, &healthy);
        }
        for &node in &members {
            for table in ["probes", "probes.cas"].repeat(ITEMS_PER_TABLE) {
                let id = FIRST_ID + sim.oracle.items.len() as u64;
                let address = Address::new(table.into(), id.to_string().into(), Bytes::new());
                let address = address.expect("the generated key is valid");
                let item =
                    sim.oracle.get_or_insert_item(&address, sim.newest_metadata.layout(), ConflictPolicy::Siblings);
                let owners = owners_of(sim.layout(), sim.oracle.items[item].partition);
                let is_usable = |owner: &u16| healthy.contains(owner) && sim.network.is_connected(node, *owner);
                if sim.nodes[usize::from(node)].running && owners.iter().any(is_usable) {
                    let last_error = String::new();
                    self.0.insert(
                        id,
                        Probe { node, item, step: 0, sent: 0, attempts: 0, last_error, sequence: Hlc::ZERO },
                    );
                    sim.events.push(sim.now + NOTICE_NS, SimEvent::Timeout { operation: id, attempt: 0 });
                }
            }
        }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.0.is_empty()
    }

    /// Sends the first or the next attempt of a step, or reports a violation if it has none left.
    pub(crate) fn handle_timeout(&mut self, sim: &mut SimCluster, id: u64, attempt: u32) {
        let Some(probe) = self.0.get_mut(&id).filter(|probe| probe.sent == attempt) else { return };
        if probe.attempts == ATTEMPTS_MAX {
            return probe.report(sim, &format!("fails {ATTEMPTS_MAX} times: {}", probe.last_error));
        }
        probe.send(sim, id);
    }

    pub(crate) fn handle_response(&mut self, sim: &mut SimCluster, id: u64, attempt: u32, bytes: &Bytes) {
        let Some(probe) = self.0.get_mut(&id).filter(|probe| probe.sent == attempt) else { return };
        let frame = parse_frame(bytes);
        match frame.kind() {
            Some(Kind::Error) => {
                let failure = decode_control::<Failure>(&frame.body, "error").expect("nodes send well-formed errors");
                probe.last_error = failure.message;
                return sim.events.push(sim.now + RETRY_NS, SimEvent::Timeout { operation: id, attempt });
            }
            Some(Kind::UpdateReply) => {
                if let Ok(UpdateReply::Renumber(sequence)) = UpdateReply::decode(frame.body) {
                    probe.sequence = sequence;
                    return self.handle_timeout(sim, id, attempt);
                }
            }
            Some(Kind::GetReply) if GetReply::decode(frame.body).is_ok_and(|reply| !reply.versions.is_empty()) => {
                return probe.report(sim, "returns an expired value");
            }
            _ => {}
        }
        sim.stats.liveness_probes += 1;
        (probe.step, probe.attempts) = (probe.step + 1, 0);
        match probe.step < STEPS.len() {
            true => probe.send(sim, id),
            false => drop(self.0.remove(&id)),
        }
    }
}

impl Probe {
    fn send(&mut self, sim: &mut SimCluster, id: u64) {
        self.sent += 1;
        self.attempts += 1;
        "no reply".clone_into(&mut self.last_error);
        let (kind, body) = self.encode(sim, id);
        let header = Header::new(kind, id, BUDGET_MS, sim.layout().id()).as_unrouted();
        let bytes = Frame::new(header, body).to_bytes();
        sim.events.push(sim.now, SimEvent::Request { node: self.node, operation: id, attempt: self.sent, bytes });
        let timeout = u64::from(BUDGET_MS) * MS + TIMEOUT_SLACK_NS;
        sim.events.push(sim.now + timeout, SimEvent::Timeout { operation: id, attempt: self.sent });
    }

    fn encode(&mut self, sim: &mut SimCluster, id: u64) -> (Kind, Bytes) {
        let address = sim.oracle.items[self.item].address.clone();
        let partition = sim.oracle.items[self.item].partition;
        let consistency = Consistency::strict(0);
        let (mode, value, expires_at) = match STEPS[self.step] {
            Step::Get => return (Kind::Get, GetRequest { address, consistency }.to_body()),
            Step::Range => return (Kind::Range, RangeRequest { consistency, ..RangeRequest::from(address) }.to_body()),
            Step::Scan => {
                let table = address.table().as_bytes().clone();
                let scan = ScanRequest { partition, limit: 100, table, after: Bytes::new(), use_quorum: true };
                return (Kind::Scan, scan.to_body());
            }
            Step::Usage => return (Kind::Usage, UsageRequest { partition }.to_body()),
            Step::PutExpired => {
                let now = Expiry::from_millis(sim.wall_clock()).expect("the time is in range");
                (WriteMode::Put, Bytes::from("1"), now)
            }
            Step::Put => (WriteMode::Replace, Bytes::from("2"), Expiry::NEVER),
            Step::Delete => (WriteMode::DeleteCurrent, Bytes::new(), Expiry::NEVER),
        };
        self.sequence = self.sequence.tick(WallTime::from_millis(sim.wall_clock()));
        let write_id = WriteId::of_caller(id, self.sequence);
        if address.table().is_linearizable() {
            let change =
                if mode.is_delete() { Change::Delete } else { Change::Put { value, expires_at, preserved_time: None } };
            return (Kind::Update, UpdateRequest::new(address, write_id, Condition::None, change).to_body());
        }
        new_write(sim, self.item, mode, write_id, Bytes::new(), value.clone(), expires_at);
        let put = PutRequest { expires_at, ..PutRequest::new(address, write_id, mode, consistency, value) };
        (Kind::Put, put.to_body())
    }

    fn report(&self, sim: &mut SimCluster, problem: &str) {
        let item = &sim.oracle.items[self.item];
        let owners: Vec<u16> = owners_of(sim.layout(), item.partition).iter().map(|owner| owner + 1).collect();
        let request = format!("{:?} of {:?}", STEPS[self.step], item.address);
        let message = format!("{request} (owners {owners:?}) through n{} {problem}", self.node + 1);
        sim.report_violation(Checker::Liveness, message);
    }
}

/// Corrects all clocks, impairs as many of `members` as every replica set tolerates, and returns the others.
fn impair_minority(sim: &mut SimCluster, members: &[u16]) -> Vec<u16> {
    let mut rng = SimRng::new(sim.options.seed, "impaired minority");
    let mut healthy = members.to_vec();
    for node in &mut sim.nodes {
        (node.wall_offset_ms, node.drift_ppm) = (0, 0);
    }
    for _ in 0..(sim.layout().replica_set_size() - 1) / 2 {
        let node = healthy.swap_remove(rng.index(healthy.len()));
        let cuts: Vec<u16> = match rng.chance(600_000) {
            true => members.iter().copied().filter(|other| *other != node && rng.chance(600_000)).collect(),
            false => Vec::new(),
        };
        for &other in &cuts {
            links::cut(sim, node, other, true);
            links::cut(sim, other, node, true);
        }
        let fault = match rng.below(8) {
            0 | 1 => {
                let error = sim.options.nemesis.clock_skew_ms_max.cast_signed() + 600_000;
                sim.nodes[usize::from(node)].wall_offset_ms = rng.pick(&[error, -error]);
                "has a wrong clock"
            }
            2 | 3 => {
                nemesis::set_disk_level(sim, node, DiskLevel::Emergency);
                "has a full disk"
            }
            4 => {
                sim.nodes[usize::from(node)].disk.read_errors = 1_000_000;
                "cannot read its disk"
            }
            5 => {
                process::stop(sim, node, "killed");
                "is down"
            }
            _ => "is intact",
        };
        sim.log(|| format!("n{} {fault}, and is cut off from the nodes {cuts:?} (0-based)", node + 1));
    }
    sim.exchange_clocks();
    healthy
}
