//! Sends the requests of watchers, audits, ordered scans and backups, and the polls of lock waiters. Each has one
//! attempt, because its sender repeats it.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_protocol::wire::{
    Body, ChangesReply, Failure, FailureCode, FeedMembers, Frame, GetReply, Header, Kind, RangeReply, ScanReply,
    SnapshotRequest, decode_control,
};

use crate::cluster::{RunPhase, SimCluster};
use crate::event::{MS, SimEvent};
use crate::network::{CLIENT_LATENCY_NS_MAX, parse_frame};
use crate::workload::item_store::{ItemRequest, ItemResponse, RequestFailed, SimItemStore};
use crate::workload::requests::{TIMEOUT_SLACK_NS, choose_process};

/// The lowest operation ID of these requests, between those for linearizable items and those of probes.
pub(crate) const FIRST_ID: u64 = 1 << 39;
/// The time budget of a request after the faults have ended.
const HEALED_BUDGET_MS: u32 = 2_000;
/// The additional time for the rounds of a snapshot.
const TAKE_BUDGET_MS: u32 = 500;

/// The receiver of a response.
#[derive(Debug, Clone)]
pub(crate) enum Sender {
    /// A run of a watcher, with the ID that its store gave the request.
    Watcher { index: usize, run: u64, id: u64 },
    /// The audit of this item.
    Audit(usize),
    /// The waiter of a lock, with the ID that its store gave the request.
    LockWaiter { session: usize, store: SimItemStore, id: u64 },
    /// A page of an ordered scan, with the ID that its store gave the request.
    OrderedScan { store: SimItemStore, id: u64 },
    /// A backup client, with the ID that its store gave the request.
    Backup { store: SimItemStore, id: u64 },
}

/// A request in flight.
#[derive(Debug)]
pub(super) struct PendingRequest {
    pub(super) sender: Sender,
    /// The node that has received the request.
    pub(super) node: u16,
    /// The node and the shard whose log it polls, if any.
    pub(super) log: Option<(u16, u16)>,
    started_at: u64,
}

/// The requests of all watchers and audits.
#[derive(Debug, Default)]
pub(crate) struct FeedRequests {
    pending: BTreeMap<u64, PendingRequest>,
    pub(crate) started: u64,
}

impl FeedRequests {
    pub(crate) fn oldest_read_start(&self) -> Option<u64> {
        self.pending.values().find(|pending| pending.log.is_none()).map(|pending| pending.started_at)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }
}

/// Returns the members that `node` knows, without those that have yet to join.
pub(super) fn visible_members(sim: &SimCluster, node: u16) -> FeedMembers {
    let mut members = FeedMembers::of(sim.nodes[usize::from(node)].metadata.registry());
    members.active.retain(|member| !sim.feed_history.future_members.contains(member));
    members
}

/// Sends `request` to `node`.
pub(crate) fn send(sim: &mut SimCluster, sender: Sender, request: ItemRequest, node: u16) {
    let id = FIRST_ID + sim.feed_requests.started;
    sim.trace(|| Some(format!("operation {id} of {sender:?} at n{} is {request:?}", node + 1)));
    let mut budget_ms = match sim.phase {
        RunPhase::Load => u32::try_from(sim.options.load.budget_ms_max).expect("a budget is at most a few seconds"),
        _ => HEALED_BUDGET_MS,
    };
    let mut log = None;
    let (kind, body) = match request {
        ItemRequest::Get(get) => (Kind::Get, get.to_body()),
        ItemRequest::Range(range) => (Kind::Range, range.to_body()),
        ItemRequest::Scan(scan) => (Kind::Scan, scan.to_body()),
        ItemRequest::Changes(mut changes) => {
            let member = sim.index_of(changes.node);
            if changes.members_digest == visible_members(sim, member).digest() {
                changes.members_digest = FeedMembers::of(sim.nodes[usize::from(member)].metadata.registry()).digest();
            }
            log = Some((member, changes.shard));
            budget_ms += changes.wait_ms;
            (Kind::Changes, changes.to_body())
        }
        ItemRequest::Snapshot(request) => {
            if matches!(request, SnapshotRequest::Take(_)) {
                budget_ms += TAKE_BUDGET_MS;
            }
            (Kind::Snapshot, request.to_body())
        }
        other => unreachable!("a watch does not send {other:?}"),
    };
    sim.feed_requests.started += 1;
    sim.feed_requests.pending.insert(id, PendingRequest { sender, node, log, started_at: sim.now });
    let bytes = Frame::new(Header::new(kind, id, budget_ms, sim.layout().id()).without_tombstones(), body).to_bytes();
    let arrival = sim.now + sim.workload.rng.between(20_000, CLIENT_LATENCY_NS_MAX);
    let node = choose_process(sim, node);
    sim.events.push(arrival, SimEvent::Request { node, operation: id, attempt: 1, bytes });
    let deadline = arrival + u64::from(budget_ms) * MS + TIMEOUT_SLACK_NS;
    sim.events.push(deadline, SimEvent::Timeout { operation: id, attempt: 1 });
}

/// Ends the request `id` with a response, or with a timeout if there is none. Returns `None` if it has ended before.
pub(super) fn finish(sim: &mut SimCluster, id: u64, bytes: Option<&Bytes>) -> Option<(PendingRequest, ItemResponse)> {
    let pending = sim.feed_requests.pending.remove(&id)?;
    let Some(frame) = bytes.map(parse_frame) else {
        return Some((pending, ItemResponse::Failed(RequestFailed(FailureCode::TimedOut))));
    };
    let response = match frame.kind() {
        Some(Kind::GetReply) => GetReply::decode(frame.body).map(ItemResponse::Get),
        Some(Kind::RangeReply) => RangeReply::decode(frame.body).map(ItemResponse::Range),
        Some(Kind::ScanReply) => ScanReply::decode(frame.body).map(ItemResponse::Scan),
        Some(Kind::SnapshotReply) => Ok(ItemResponse::Snapshot(frame.body)),
        Some(Kind::ChangesReply) => ChangesReply::decode(frame.body).map(|mut reply| {
            if let Some(members) = &mut reply.members {
                members.active.retain(|member| !sim.feed_history.future_members.contains(member));
            }
            ItemResponse::Changes(reply)
        }),
        _ => decode_control::<Failure>(&frame.body, "error").map(|failure| {
            sim.trace(|| Some(format!("operation {id} fails: {failure}")));
            ItemResponse::Failed(RequestFailed(failure.code))
        }),
    };
    let response = response.expect("nodes send well-formed replies");
    sim.trace(|| Some(format!("operation {id} returns {response:?}")));
    Some((pending, response))
}
