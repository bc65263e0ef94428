//! Chooses and sends the requests of simulated clients, and reports them to the oracle.

use bytes::Bytes;
use quorate_model::item_store::Attempt;
use quorate_protocol::merkle::index_order;
use quorate_protocol::purge::{PurgeEpoch, QUIET_EPOCHS};
use quorate_protocol::ring::{KeyHash, partition_of};
use quorate_protocol::types::{
    Address, Consistency, Expiry, Grouping, Instant, PartitionId, Strictness, WallTime, WriteId,
};
use quorate_protocol::version::{CausalContext, ConflictPolicy, VersionVector, checksum};
use quorate_protocol::wire::{Body, Frame, GetRequest, Header, Kind, PutRequest, RangeRequest, ScanRequest, WriteMode};

use super::http::{BURST_WRITES, FOLLOW_UP_CHANCE};
use super::registers::attempts::random_member;
use super::sessions::{ExpectedItem, LWW_TABLE, Operation, OperationKind, RMW_TABLE, SessionKind, WRITES_PER_KEY_MAX};
use super::touches::{new_restore_id, new_touch};
use crate::bugs::SimBug;
use crate::checkers::black_box;
use crate::checkers::history::ItemHistory;
use crate::checkers::oracle::{SentWrite, WriteHistory};
use crate::cluster::{RunPhase, SimCluster};
use crate::event::{MS, SimEvent};
use crate::input::{Requester, ShardInput, SimShardId};
use crate::network::{CLIENT_LATENCY_NS_MAX, parse_frame};
use crate::rng::SimRng;
use crate::trace;

/// The time that a client keeps waiting for a response after the request's time budget has run out.
pub(crate) const TIMEOUT_SLACK_NS: u64 = 200 * MS;
/// The maximum delay before a simulated client resends an already completed write to test deduplication, in
/// milliseconds.
const LATE_RETRY_MS_MAX: u64 = 5_000;
/// The age, in purge epochs, at which the simulator stops delivering a client request. This models the rule that
/// clients stop retrying within the tombstone grace period, `purge_after`. The limit is two epochs short of that
/// period, so that the last attempt has time to execute.
const RETRY_EPOCHS_MAX: u32 = QUIET_EPOCHS - 2;
/// The special attempt number of a write that a simulated client resends after the write has completed or been
/// abandoned. The client ignores the response.
pub(super) const LATE_ATTEMPT: u32 = u32::MAX;

/// Starts a simulated client's next operation or batch of operations, unless the client is busy or the workload has
/// ended.
pub(crate) fn step_session(sim: &mut SimCluster, session_idx: usize) {
    if sim.workload.sessions[session_idx].busy {
        return;
    }
    if sim.workload.sessions[session_idx].kind == SessionKind::Auditor {
        return next_audit(sim, session_idx);
    }
    if sim.phase != RunPhase::Load {
        return;
    }
    if let Some((item, count)) = sim.workload.sessions[session_idx].follow_ups.take() {
        return follow_up(sim, session_idx, item, count);
    }
    if sim.workload.has_started(sim.options.load.operations) {
        return;
    }
    let op_kind = match sim.workload.sessions[session_idx].next_write.take() {
        Some((item, mode)) => new_put(sim, session_idx, item, mode),
        None => next_operation(sim, session_idx, sim.workload.sessions[session_idx].kind),
    };
    let node = choose_node(sim, session_idx);
    let is_batch = matches!(sim.workload.sessions[session_idx].kind, SessionKind::Reader | SessionKind::BlindWriter);
    start_operation(sim, session_idx, op_kind, node);
    if is_batch && sim.options.load.batch_max > 1 {
        fill_batch(sim, session_idx, node);
    }
}

/// Lets an HTTP client decide whether it replaces the item of a write that was acknowledged on a retry.
pub(super) fn plan_follow_ups(sim: &mut SimCluster, operation: &Operation, item: usize) {
    let node = sim.identity(operation.node);
    sim.stats.http_retries +=
        u64::from(operation.attempt > 1 && sim.workload.sessions[operation.session].http.is_some());
    let workload = &mut sim.workload;
    let session = &mut workload.sessions[operation.session];
    // Overwrites would void the bound on the number of siblings.
    let may_overwrite = session.http.is_some() && sim.oracle.items[item].rmw_sessions.is_none();
    if operation.attempt > 1
        && may_overwrite
        && session.follow_ups.is_none()
        && node < sim.options.nodes
        && workload.rng.chance(FOLLOW_UP_CHANCE)
    {
        let is_burst = workload.bursts_left > 0 && workload.rng.chance(300_000);
        workload.bursts_left -= u32::from(is_burst);
        session.follow_ups = Some((item, if is_burst { BURST_WRITES } else { 1 }));
        session.preferred_node = node;
        workload.retired_items.extend(workload.rng.chance(500_000).then_some(item));
    }
}

/// Starts the first of `count` overwrites of an item. The last one may be a delete.
fn follow_up(sim: &mut SimCluster, session_idx: usize, item: usize, count: usize) {
    let is_delete = count == 1 && sim.workload.rng.chance(500_000);
    let op_kind =
        new_put(sim, session_idx, item, if is_delete { WriteMode::DeleteCurrent } else { WriteMode::Replace });
    let session = &mut sim.workload.sessions[session_idx];
    session.follow_ups = (count > 1).then_some((item, count - 1));
    let node = session.preferred_node;
    start_operation(sim, session_idx, op_kind, node);
}

/// Adds random reads and writes to the request batch that a simulated client has just started. Several requests may
/// address the same item.
///
/// Half of the batches use a single coordinator, like an HTTP batch. The others choose a node per request, like the
/// Rust client.
fn fill_batch(sim: &mut SimCluster, session_idx: usize, coordinator: u16) {
    let same_coordinator = sim.workload.rng.chance(500_000);
    let more = sim.workload.rng.below(sim.options.load.batch_max);
    sim.stats.batches += u64::from(more > 0);
    for _ in 0..more {
        let session_kind = sim.workload.rng.pick(&[SessionKind::Reader, SessionKind::BlindWriter]);
        let op_kind = next_operation(sim, session_idx, session_kind);
        let node = if same_coordinator { coordinator } else { choose_node(sim, session_idx) };
        start_operation(sim, session_idx, op_kind, node);
    }
}

pub(crate) fn choose_node(sim: &mut SimCluster, session_idx: usize) -> u16 {
    let preferred_node = sim.workload.sessions[session_idx].preferred_node;
    if sim.workload.sessions[session_idx].kind == SessionKind::Gateway || sim.workload.rng.chance(700_000) {
        return preferred_node;
    }
    random_node(sim)
}

/// Returns any node, but in the final audit only a member, because a removed node can never answer.
pub(super) fn random_node(sim: &mut SimCluster) -> u16 {
    if sim.phase == RunPhase::Check {
        return random_member(sim);
    }
    u16::try_from(sim.workload.rng.below(u64::from(sim.options.nodes))).expect("a simulation has at most 50 nodes")
}

fn next_operation(sim: &mut SimCluster, session_idx: usize, session_kind: SessionKind) -> OperationKind {
    if session_kind == SessionKind::Scanner {
        let partition = sim.workload.rng.below(u64::from(sim.options.partitions));
        let partition = PartitionId::new(u16::try_from(partition).expect("a simulation has at most 64 partitions"));
        return new_scan(sim, partition, Bytes::new());
    }
    if session_kind == SessionKind::RangeReader {
        return random_range(sim);
    }
    let item = choose_item(sim, session_kind);
    match session_kind {
        SessionKind::BlindWriter => {
            sim.workload.sessions[session_idx].tokens.remove(&item);
            let overwrites = sim.workload.rng.chance(sim.options.load.overwrite);
            new_put(sim, session_idx, item, if overwrites { WriteMode::Replace } else { WriteMode::Put })
        }
        SessionKind::ChainWriter => new_put(sim, session_idx, item, WriteMode::Put),
        SessionKind::Deleter if sim.workload.rng.chance(400_000) => {
            new_put(sim, session_idx, item, WriteMode::DeleteCurrent)
        }
        SessionKind::Deleter => {
            sim.workload.sessions[session_idx].next_write = Some((item, WriteMode::Delete));
            OperationKind::Get { item, r: 0 }
        }
        SessionKind::Toucher => new_touch(sim, session_idx, item),
        SessionKind::ReadModifyWriter | SessionKind::Restorer => {
            sim.workload.sessions[session_idx].next_write = Some((item, WriteMode::Put));
            OperationKind::Get { item, r: 0 }
        }
        SessionKind::Reader
        | SessionKind::Scanner
        | SessionKind::RangeReader
        | SessionKind::Auditor
        | SessionKind::ModelClient
        | SessionKind::VersionClient
        | SessionKind::Gateway
        | SessionKind::ObjectClient
        | SessionKind::ObjectGc => OperationKind::Get { item, r: 0 },
    }
}

fn choose_item(sim: &mut SimCluster, session_kind: SessionKind) -> usize {
    let (table, key_idx) = sim.workload.choose_key(session_kind, &sim.options.load);
    let name = sim.workload.key_name(table, key_idx);
    let bytes = |message: &str| Bytes::copy_from_slice(message.as_bytes());
    // In runs with range reads, the items of the first table share two keys and differ by sort key.
    let (key, sort) = match sim.options.load.range_readers > 0 && table == 0 {
        true => (format!("shelf-{}", key_idx % 2), name),
        false => (name, String::new()),
    };
    let address = Address::new(bytes(sim.options.tables()[table]), bytes(&key), bytes(&sort))
        .expect("the generated key is valid");
    let policy = if table == LWW_TABLE { ConflictPolicy::LastWriterWins } else { ConflictPolicy::Siblings };
    let layout = sim.newest_metadata.layout();
    let item = sim.oracle.get_or_insert_item(&address, layout, policy);
    if sim.workload.retired_items.remove(&item) {
        sim.workload.rotate_key(table, key_idx);
        return choose_item(sim, session_kind);
    }
    // A write based on a stale read creates a sibling, so the sibling count is bounded only if R + W > N.
    let bounded = sim.options.reads_see_writes() && sim.options.load.sloppy == 0;
    if table == RMW_TABLE && bounded && sim.stats.clones == 0 {
        sim.oracle.items[item].rmw_sessions = Some(sim.workload.rmw_sessions());
    }
    if sim.oracle.items[item].write_count() > WRITES_PER_KEY_MAX {
        sim.workload.rotate_key(table, key_idx);
    }
    item
}

fn new_put(sim: &mut SimCluster, session_idx: usize, item: usize, mode: WriteMode) -> OperationKind {
    let is_restore = sim.workload.sessions[session_idx].kind == SessionKind::Restorer && mode == WriteMode::Put;
    let write_id = if is_restore { new_restore_id(sim) } else { choose_write_id(sim, session_idx, item) };
    let value = match mode {
        WriteMode::Put | WriteMode::Patch | WriteMode::Replace => {
            sim.workload.unique_value(sim.workload.started, &sim.options.load)
        }
        WriteMode::Delete | WriteMode::DeleteCurrent | WriteMode::Touch => Bytes::new(),
    };
    let token = match mode {
        WriteMode::DeleteCurrent | WriteMode::Replace | WriteMode::Touch => Bytes::new(),
        WriteMode::Put | WriteMode::Patch | WriteMode::Delete => {
            sim.workload.sessions[session_idx].tokens.get(&item).cloned().unwrap_or_default()
        }
    };
    let expires_at = if mode.is_delete() { Expiry::NEVER } else { random_expiry(sim) };
    new_write(sim, item, mode, write_id, token, value, expires_at)
}

/// Creates a simulated client's write, and records it in the history against which results are checked.
pub(crate) fn new_write(
    sim: &mut SimCluster,
    item: usize,
    mode: WriteMode,
    write_id: WriteId,
    token: Bytes,
    value: Bytes,
    expires_at: Expiry,
) -> OperationKind {
    if mode == WriteMode::Touch {
        sim.oracle.items[item].requested_expiries.insert(super::touches::stored_expiry(expires_at));
    }
    let address = &sim.oracle.items[item].address;
    let sum = checksum(address, write_id, mode.is_delete(), &value);
    let context = decode_token(sim, item, &token);
    let clock_range = sim.clock_range();
    let write =
        || WriteHistory { item, sent: Vec::new(), coordinators: Vec::new(), acked: Vec::new(), acked_after: (0, 0) };
    let write = sim.oracle.writes.entry(write_id).or_insert_with(write);
    write.set_item(item);
    write.sent.push(SentWrite {
        item,
        mode,
        checksum: sum,
        expires_at,
        context,
        sent_at: sim.now,
        clock_range,
        visible: sim.oracle.items[item].required.clone(),
        is_strict_overwrite: false,
    });
    OperationKind::Put {
        item,
        mode,
        write_id,
        token,
        value,
        checksum: sum,
        expires_at,
        keeps_expiry: false,
        changes_hash: None,
    }
}

/// Chooses the deduplication ID for a simulated client's write. The ID is normally new. If the client's previous write
/// was to the same item, that write's ID is sometimes reused to simulate a faulty client.
fn choose_write_id(sim: &mut SimCluster, session_idx: usize, item: usize) -> WriteId {
    let last = sim.workload.sessions[session_idx].last_write.filter(|(of, _)| *of == item);
    let reused = last.filter(|_| sim.workload.rng.chance(sim.options.load.reused_ids));
    let write_id = reused.map_or_else(|| new_write_id(sim, session_idx), |(_, write_id)| write_id);
    sim.workload.sessions[session_idx].last_write = Some((item, write_id));
    write_id
}

/// Returns an unused write ID. Coordinators treat IDs with and without a time differently, so runs in which no caller
/// supplies an ID use the generated form.
pub(super) fn new_write_id(sim: &mut SimCluster, session_idx: usize) -> WriteId {
    let session = &sim.workload.sessions[session_idx];
    if let Some(client) = session.http {
        let node_time = sim.nodes[usize::from(session.preferred_node)].clocks(sim.now).wall_time;
        let write_id = client.new_write_id(WallTime::from_millis(sim.wall_clock()), &mut sim.workload.rng);
        return write_id.unwrap_or_else(|| WriteId::generate(node_time, sim.workload.rng.next_u64()));
    }
    let (high, low) = (sim.workload.rng.next_u64(), sim.workload.rng.next_u64());
    match sim.options.load.late_retries {
        0 => WriteId::generate(WallTime::from_millis(sim.wall_clock()), low),
        _ => WriteId::new(u128::from(high) << 64 | u128::from(low)),
    }
}

pub(crate) fn decode_token(sim: &SimCluster, item: usize, token: &Bytes) -> CausalContext {
    if token.is_empty() {
        return CausalContext::default();
    }
    let view = &sim.nodes[0].view;
    CausalContext::from_token(token, &sim.oracle.items[item].address, &view.token_keys)
        .expect("a node issued this context token for this item")
}

pub(crate) fn start_operation(sim: &mut SimCluster, session_idx: usize, op_kind: OperationKind, node: u16) {
    let session_kind = sim.workload.sessions[session_idx].kind;
    sim.workload.started += 1;
    sim.workload.sessions[session_idx].busy = true;
    let store_request = sim.workload.sessions[session_idx].store_request.as_ref();
    sim.workload.started_by_stores += u64::from(store_request.is_some());
    let load = &sim.options.load;
    let budget = match session_kind {
        SessionKind::Auditor => 2_000,
        SessionKind::ModelClient | SessionKind::VersionClient if sim.phase == RunPhase::Check => 2_000,
        _ => sim.workload.rng.between(load.budget_ms_min, load.budget_ms_max),
    };
    let required = match &op_kind {
        OperationKind::Get { item, .. } => sim.oracle.items[*item].required.clone(),
        OperationKind::Put { .. } | OperationKind::Scan { .. } | OperationKind::Range { .. } => VersionVector::new(),
    };
    let budget_ms = u32::try_from(budget).expect("a time budget is at most a few seconds");
    let id = sim.workload.started;
    let is_touch_or_restore = matches!(op_kind, OperationKind::Put { mode, write_id, .. }
        if mode == WriteMode::Touch || write_id.restore_start().is_some());
    let sloppy = match store_request {
        Some(request) => request.strictness == Strictness::Sloppy && !session_kind.uses_objects(),
        None if is_touch_or_restore => false,
        None if sim.options.impaired_node.is_some() => sim.phase == RunPhase::Load,
        None => sim.phase == RunPhase::Load && sim.workload.rng.chance(sim.options.load.sloppy),
    };
    let requested = if sloppy { Strictness::Sloppy } else { Strictness::Strict };
    let sloppy = sloppy && sim.options.impaired_node.is_none();
    let strictness = if sloppy { Strictness::Sloppy } else { Strictness::Strict };
    let required = if sloppy { VersionVector::new() } else { required };
    if let OperationKind::Put { item, mode, write_id, .. } = &op_kind
        && (mode.reads_first() || sim.oracle.items[*item].is_always_lww())
        && !sloppy
        && !is_touch_or_restore
    {
        sim.oracle.record_overwrite(*write_id);
    }
    let is_put = matches!(op_kind, OperationKind::Put { .. });
    let is_resent = is_put && store_request.is_none() && sim.workload.rng.chance(sim.options.load.late_retries);
    let first_attempt = match (store_request, sim.workload.sessions[session_idx].http) {
        (Some(request), _) => request.attempt,
        (None, _) if is_resent && !sim.options.load.retries_need_log => Attempt::Repeat,
        (None, Some(client)) if is_put => client.first_attempt(),
        (None, _) => Attempt::First,
    };
    sim.workload
        .start_epochs
        .insert(id, store_request.and_then(|request| request.call_epoch).unwrap_or(sim.purge.epoch));
    let operation = Operation {
        session: session_idx,
        kind: op_kind,
        attempt: 0,
        node,
        budget_ms,
        strictness,
        requested,
        required,
        started_at: sim.now,
        sent_at: sim.now,
        first_attempt,
        is_resent,
        clock_range: sim.clock_range(),
    };
    sim.workload.operations.insert(id, operation);
    black_box::record_request(sim, id);
    send_attempt(sim, id, node);
}

/// Sends an operation's next attempt to a node.
pub(crate) fn send_attempt(sim: &mut SimCluster, id: u64, node: u16) {
    let node = choose_process(sim, node);
    let Some(operation) = sim.workload.operations.get_mut(&id) else { return };
    operation.attempt += 1;
    operation.node = node;
    operation.sent_at = sim.now;
    let (attempt, budget, mut strictness) = (operation.attempt, operation.budget_ms, operation.requested);
    if sim.options.bug == Some(SimBug::CountHintsAsOwners) {
        strictness = Strictness::Sloppy;
    }
    let repeats_all = sim.options.bug == Some(SimBug::RepeatEveryWrite);
    let is_repeat = attempt > 1 || operation.first_attempt == Attempt::Repeat || repeats_all;
    let op_kind = operation.kind.clone();
    black_box::record_attempt(sim, id);
    sim.trace(|| trace::format_attempt(id, attempt, node, strictness, &op_kind));
    let (kind, body) = encode_request(sim, &op_kind, attempt, strictness);
    let header = Header::new(kind, id, budget, sim.nodes[0].view.layout.id());
    let header = if id.is_multiple_of(2) { header.without_tombstones() } else { header };
    let header = op_kind.mark(header);
    let header = if is_repeat { header.as_repeat() } else { header };
    let bytes = Frame::new(header, body.into()).to_bytes();
    let latency = sim.workload.rng.between(20_000, CLIENT_LATENCY_NS_MAX);
    let timeout = u64::from(budget) * MS + TIMEOUT_SLACK_NS;
    sim.events.push(sim.now + latency, SimEvent::Request { node, operation: id, attempt, bytes });
    sim.events.push(sim.now + latency + timeout, SimEvent::Timeout { operation: id, attempt });
}

impl OperationKind {
    /// Sets the flags that belong to the operation's request.
    const fn mark(&self, header: Header) -> Header {
        if matches!(self, Self::Put { keeps_expiry: true, .. }) { header.with_kept_expiry() } else { header }
    }
}

/// Encodes one attempt of an operation and returns the frame kind and body.
fn encode_request(sim: &SimCluster, op_kind: &OperationKind, attempt: u32, strictness: Strictness) -> (Kind, Vec<u8>) {
    let strictness = crate::strict_tables::sent_strictness(sim, op_kind, strictness);
    let mut body = Vec::new();
    let kind = match op_kind {
        OperationKind::Get { item, r } => {
            let address = sim.oracle.items[*item].address.clone();
            GetRequest { address, consistency: Consistency { required: *r, strictness } }.encode(&mut body);
            Kind::Get
        }
        OperationKind::Put {
            item,
            mode,
            write_id,
            token,
            value,
            checksum: sum,
            expires_at,
            keeps_expiry: _,
            changes_hash,
        } => {
            let address = sim.oracle.items[*item].address.clone();
            let (mut write_id, mut sum) = (*write_id, *sum);
            if attempt > 1 && sim.options.bug == Some(SimBug::NewIdOnRetry) {
                // Derive an ID that no client has generated.
                write_id = WriteId::new(write_id.as_u128() ^ u128::from(attempt));
                sum = checksum(&address, write_id, mode.is_delete(), value);
            }
            let (mode, token, value) = (*mode, token.clone(), value.clone());
            PutRequest {
                address,
                write_id,
                mode,
                consistency: Consistency { required: 0, strictness },
                token,
                checksum: sum,
                value,
                expires_at: *expires_at,
                preserved_time: None,
                keeps_expiry: false,
                changes_hash: *changes_hash,
            }
            .encode(&mut body);
            Kind::Put
        }
        OperationKind::Scan { partition, after, .. } => {
            let (partition, after) = (*partition, after.clone());
            ScanRequest { partition, limit: 5, table: Bytes::new(), after, use_quorum: true }.encode(&mut body);
            Kind::Scan
        }
        OperationKind::Range { request, .. } => {
            let consistency = Consistency { strictness, ..request.consistency };
            RangeRequest { consistency, ..request.clone() }.encode(&mut body);
            Kind::Range
        }
    };
    (kind, body)
}

/// Schedules a write to be sent again after it has completed or been abandoned, as a stalled job queue might do.
pub(crate) fn retry_late(sim: &mut SimCluster, id: u64, operation: &Operation) {
    if !operation.is_resent {
        return;
    }
    let (kind, body) = encode_request(sim, &operation.kind, 1, operation.requested);
    let header = Header::new(kind, id, operation.budget_ms, sim.nodes[0].view.layout.id()).as_repeat();
    let bytes = Frame::new(operation.kind.mark(header), body.into()).to_bytes();
    let node = random_node(sim);
    let after = sim.workload.rng.between(1, LATE_RETRY_MS_MAX) * MS;
    sim.events.push(sim.now + after, SimEvent::Request { node, operation: id, attempt: LATE_ATTEMPT, bytes });
}

/// Returns whether the attempts of a write that began in the purge epoch `start` must no longer be delivered.
pub(super) fn is_too_old(sim: &SimCluster, start: PurgeEpoch) -> bool {
    sim.purge.epoch.as_u32() - start.as_u32() >= RETRY_EPOCHS_MAX
}

/// Delivers a client request to one of a node's shards, unless the request is too old or the node is down.
pub(crate) fn deliver_request(sim: &mut SimCluster, node: u16, operation: u64, attempt: u32, bytes: &Bytes) {
    // A request for a linearizable item has no start epoch, because it is safe at any age.
    let start = sim.workload.start_epochs.get(&operation);
    if start.is_some_and(|start| is_too_old(sim, *start)) || attempt == LATE_ATTEMPT && sim.phase != RunPhase::Load {
        return;
    }
    let held_until = sim.nodes.get(usize::from(node)).map_or(0, |node| node.requests_held_until);
    if sim.now < held_until {
        return sim.events.push(held_until, SimEvent::Request { node, operation, attempt, bytes: bytes.clone() });
    }
    if !sim.nodes.get(usize::from(node)).is_some_and(|node| node.running) {
        // The connection is refused, so the client sees the failure after one round trip.
        sim.events.push(sim.now + MS, SimEvent::Timeout { operation, attempt });
        return;
    }
    let frame = parse_frame(bytes);
    sim.record_coordinator(node, &frame);
    sim.workload.coverage.record(&frame);
    let shards = sim.nodes[usize::from(node)].shards.len();
    let is_shard_aware = sim.workload.rng.chance(900_000);
    let shard = if is_shard_aware { shard_for(sim, operation, shards) } else { sim.workload.rng.index(shards) };
    let shard = u16::try_from(shard).expect("a simulated node has at most 4 shards");
    let (requester, arrived) = (Requester::Client { operation, attempt }, Instant::from_nanos(sim.now));
    sim.push_input(SimShardId { node, shard }, ShardInput::Request { requester, frame, arrived });
}

fn shard_for(sim: &SimCluster, operation: u64, shards: usize) -> usize {
    let layout = &sim.nodes[0].view.layout;
    match sim.workload.operations.get(&operation).map(|operation| &operation.kind) {
        Some(OperationKind::Get { item, .. } | OperationKind::Put { item, .. }) => {
            let hash = KeyHash::of(&sim.oracle.items[*item].address, layout.parameters().hash_seed);
            partition_of(hash, layout.partition_bits()).as_index() % shards
        }
        Some(OperationKind::Range { request, .. }) => {
            let hash = KeyHash::of(&request.first, layout.parameters().hash_seed);
            partition_of(hash, layout.partition_bits()).as_index() % shards
        }
        Some(OperationKind::Scan { partition, .. }) => partition.as_index() % shards,
        None => 0,
    }
}

/// Schedules a simulated client's next operation after a random think time, once all of its concurrent requests have
/// completed.
pub(crate) fn schedule_next_step(sim: &mut SimCluster, session_idx: usize) {
    if sim.workload.operations.values().any(|operation| operation.session == session_idx) {
        return;
    }
    sim.workload.sessions[session_idx].busy = false;
    let limit = match sim.workload.sessions[session_idx].kind {
        kind if kind == SessionKind::Auditor || kind.uses_objects() => 1,
        kind if kind.uses_models() || sim.workload.sessions[session_idx].follow_ups.is_some() => 1,
        _ => sim.options.load.think_us_max,
    };
    let pause = sim.workload.rng.between(1, limit.max(1)) * 1_000;
    sim.events.push(sim.now + pause, SimEvent::SessionStep { session: session_idx });
}

/// Starts the next queued read of the final audit, which reads every item through several nodes.
fn next_audit(sim: &mut SimCluster, session_idx: usize) {
    let Some((item, node, attempts)) = sim.workload.audits.pop_front() else { return };
    sim.workload.sessions[session_idx].next_write = Some((item, WriteMode::Put));
    sim.workload.sessions[session_idx].preferred_node = u16::try_from(attempts).unwrap_or(u16::MAX);
    start_operation(sim, session_idx, OperationKind::Get { item, r: 0 }, node);
}

/// Returns a random expiry for a new value. Most values never expire.
fn random_expiry(sim: &mut SimCluster) -> Expiry {
    let load = &sim.options.load;
    if load.expiring == 0 || !sim.ttl_rng.chance(load.expiring) {
        return Expiry::NEVER;
    }
    let end = sim.wall_clock() + sim.ttl_rng.between(1, load.ttl_ms_max);
    Expiry::from_millis(end).expect("the expiry time is in range")
}

/// Creates a range read with a random direction, limit and grouping, over a key that the workload writes.
fn random_range(sim: &mut SimCluster) -> OperationKind {
    let item = choose_item(sim, SessionKind::RangeReader);
    let (reverse, limit) = (sim.workload.rng.chance(300_000), sim.workload.rng.pick(&[1, 3, 100]));
    let first = with_sort_key(&sim.oracle.items[item].address, Bytes::new());
    let grouping = choose_grouping(sim).filter(|_| !reverse);
    new_range(sim, RangeRequest { reverse, limit, grouping, ..RangeRequest::from(first) })
}

/// Chooses no grouping, one that puts all generated sort keys in one group, or one that groups only some of them.
pub(super) fn choose_grouping(sim: &SimCluster) -> Option<Grouping> {
    Grouping::new(0, SimRng::new(sim.now, "grouping").pick(&["", "", "-", "1"]).into())
}

/// Creates a range read for one page of a key's items.
pub(crate) fn new_range(sim: &SimCluster, request: RangeRequest) -> OperationKind {
    let RangeRequest { first, after_first, until, .. } = &request;
    let in_range = |other: &Address| {
        let follows = if *after_first { other.sort() > first.sort() } else { other.sort() >= first.sort() };
        let within = follows && (until.is_empty() || other.sort() < until);
        within && other.table() == first.table() && other.key() == first.key()
    };
    let expected = expected_items(sim, |item| in_range(&item.address));
    OperationKind::Range { request, expected }
}

/// Creates a scan for the page of a partition's item keys that follows `after`.
pub(crate) fn new_scan(sim: &SimCluster, partition: PartitionId, after: Bytes) -> OperationKind {
    let expected = expected_items(sim, |item| {
        item.partition == partition && index_order(item.key.as_bytes()) > index_order(&after)
    });
    OperationKind::Scan { partition, after, expected }
}

/// Returns the items against which a scan or range read is checked, as selected by the predicate `in_page`. Each item
/// comes with the writes that a read starting now must reflect.
fn expected_items(sim: &SimCluster, in_page: impl Fn(&ItemHistory) -> bool) -> Vec<ExpectedItem> {
    let items = sim.oracle.items.iter().enumerate().filter(|(_, history)| in_page(history));
    items.map(|(item, history)| ExpectedItem { item, required: history.required.clone() }).collect()
}

/// Returns the process that receives a request for `node`. If the node has been cloned, this can be either of its two
/// processes.
pub(super) fn choose_process(sim: &mut SimCluster, node: u16) -> u16 {
    match sim.cloned_node {
        Some(of) if of == node && sim.workload.rng.chance(400_000) => sim.clone_index(),
        _ => node,
    }
}

/// Returns the address with the same table and key as `of`, and the sort key `sort`.
pub(crate) fn with_sort_key(of: &Address, sort: Bytes) -> Address {
    Address::new(of.table().as_bytes().clone(), of.key().clone(), sort).expect("the sort key is within the size limit")
}
