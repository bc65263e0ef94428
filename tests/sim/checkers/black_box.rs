//! Passes the requests and replies of the simulated clients to the black-box checker, `quorate_history`.
//!
//! Only [`is_within_tolerance`], [`was_forwarded`] and the [excuses](super::excuses) inspect the cluster. Context
//! tokens are treated as opaque. In a violation message, a value is identified by the operation that wrote it, and
//! times are virtual microseconds.

use std::collections::BTreeMap;
use std::fmt::Display;

use bytes::Bytes;
use quorate_history::{
    Anomaly, Context, Exception, ItemHistory, Policy, Quorum, Read, TouchHandle, TouchOutcome, Write, WriteHandle,
};
use quorate_model::item_store::Attempt;
use quorate_protocol::types::{Address, Strictness, WallTime};
use quorate_protocol::version::{Version, checksum};
use quorate_protocol::wire::{
    Failure, FailureCode, Frame, GetReply, Kind, PutReply, RangeReply, WriteMode, decode_control,
};

use super::excuses::{ClientWrite, Excuse, WriteKind, was_forwarded};
use super::violation::Checker;
use crate::cluster::SimCluster;
use crate::options::SimOptions;
use crate::workload::models::MODEL_TABLE;
use crate::workload::range::is_skipped;
use crate::workload::requests::with_sort_key;
use crate::workload::sessions::{LWW_TABLE, Operation, OperationKind};
use crate::workload::touches::stored_expiry;

/// Returns whether the simulation has so far met all the conditions that the strict-quorum guarantees require:
///
/// - R + W > N.
/// - If partitions move, R and W are majorities: H5 (new owners sync with a quorum).
/// - No node has run as two processes at once, on copies of its disk. Two quorums that overlap in that node could
///   otherwise use different disks.
/// - No administrator has accepted a loss of data.
///
/// The fault injector itself ensures that fewer than W copies are lost.
pub(crate) fn is_within_tolerance(sim: &SimCluster) -> bool {
    let options = &sim.options;
    let has_majorities = 2 * options.r.min(options.w) > options.n;
    options.reads_see_writes()
        && (has_majorities || !options.has_rebalancing())
        && sim.stats.clones == 0
        && sim.stats.accepted_losses == 0
}

/// Returns whether a reply lists enough owners for every later strict read to see the write.
pub(crate) fn lists_majority(options: &SimOptions, reply: &PutReply) -> bool {
    // A moving partition has several replica sets, so W owners in total need not be a quorum in each set.
    reply.stored.primaries() >= usize::from(options.w) && (reply.stored.fallbacks() == 0 || !options.has_rebalancing())
}

/// Returns the conflict policy against which an item's client-visible history is checked. Returns `None` for the items
/// of the data models, whose checkers see whole calls instead of the requests of single attempts, and for those of a
/// script, whose writes are not recorded here.
fn item_policy(options: &SimOptions, address: &Address) -> Option<Policy> {
    match options.tables().iter().position(|table| *table == address.table().as_str()) {
        _ if options.sites.is_scripted() => None,
        Some(0 | LWW_TABLE) if options.has_table_changes() => Some(Policy::Changing),
        Some(LWW_TABLE) => Some(Policy::LastWriterWins),
        _ => (address.table().as_str() != MODEL_TABLE).then_some(Policy::Siblings),
    }
}

/// The requests and replies of all simulated clients, recorded to check consistency without inspecting the nodes.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClientHistory {
    items: BTreeMap<Address, TrackedItem>,
}

/// The client-visible history of one item, with indexes that map values and context tokens to its entries.
#[derive(Debug, Clone)]
struct TrackedItem {
    policy: Policy,
    history: ItemHistory,
    /// The writes, by operation.
    writes: BTreeMap<u64, (WriteHandle, ClientWrite)>,
    /// The touches, by operation.
    touches: BTreeMap<u64, (TouchHandle, ClientWrite)>,
    /// The operation that first sent each write, by the checksum of its write ID and value.
    operations: BTreeMap<u64, u64>,
    /// The history checker's model of each causal context token, keyed by client session and token. If a client
    /// receives the same token again, the latest reply applies.
    contexts: BTreeMap<(usize, Bytes), Context>,
}

impl TrackedItem {
    /// Returns the operation that first sent a version.
    fn writer(&self, address: &Address, version: &Version) -> Option<u64> {
        self.operations.get(&checksum(address, version.origin.write_id, false, &version.value)).copied()
    }

    /// Checks a read, with as many excuses as it needs. Returns its context and the last of those excuses.
    fn check_read(
        &mut self,
        sim: &SimCluster,
        read: &Read,
        expiries: &[Option<u64>],
    ) -> Result<(Context, Option<Excuse>), Anomaly> {
        let check = |history: &ItemHistory| {
            let context = history.check_read(read)?;
            history.check_expiries(read, expiries).map(|()| context)
        };
        for (handle, touch) in self.touches.values() {
            if touch.is_repeated || was_forwarded(sim, touch.write_id) {
                self.history.repeat_touch(*handle);
            }
        }
        let mut result = check(&self.history).map(|context| (context, None));
        for &excuse in Excuse::allowed(sim) {
            if result.is_ok() {
                break;
            }
            // The receipts of touches evict those of puts.
            let touches = self.touches.values().map(|(_, touch)| *touch);
            let all: Vec<_> = self.writes.values().map(|(_, write)| *write).chain(touches).collect();
            let exceptions = self.writes.values().flat_map(|(handle, write)| {
                excuse.exceptions(sim, write, &all).into_iter().map(|exception| (*handle, exception))
            });
            if self.history.allow(exceptions) {
                result = check(&self.history).map(|context| (context, Some(excuse)));
            }
        }
        result
    }
}

impl ClientHistory {
    pub(crate) fn addresses(&self) -> impl Iterator<Item = &Address> {
        self.items.keys()
    }

    /// Returns the time at which a client first sent a version, in microseconds.
    pub(crate) fn began(&self, address: &Address, version: &Version) -> Option<u64> {
        let item = self.items.get(address)?;
        Some(item.writes.get(&item.writer(address, version)?)?.1.began)
    }

    fn item(&mut self, options: &SimOptions, address: &Address) -> Option<&mut TrackedItem> {
        let policy = item_policy(options, address)?;
        Some(self.items.entry(address.clone()).or_insert_with(|| TrackedItem {
            policy,
            history: ItemHistory::new(policy),
            writes: BTreeMap::new(),
            touches: BTreeMap::new(),
            operations: BTreeMap::new(),
            contexts: BTreeMap::new(),
        }))
    }
}

fn quorum(options: &SimOptions, operation: &Operation) -> Quorum {
    let is_small = matches!(operation.kind, OperationKind::Get { r, .. } if r != 0 && r < options.r);
    if operation.strictness == Strictness::Strict && !is_small { Quorum::Strict } else { Quorum::Sloppy }
}

/// Records that a client is about to send the first attempt of operation `id`.
pub(crate) fn record_request(sim: &mut SimCluster, id: u64) {
    if !is_within_tolerance(sim) {
        return;
    }
    let (operation, began) = (&sim.workload.operations[&id], sim.now / 1_000);
    let OperationKind::Put { item, mode, write_id, token, checksum, expires_at, .. } = &operation.kind else {
        return;
    };
    let Some(item) = sim.client_history.item(&sim.options, &sim.oracle.items[*item].address) else { return };
    let context = (!mode.reads_first()).then(|| match token.is_empty() {
        true => Context::default(),
        false => item
            .contexts
            .get(&(sim.workload.token_holder(operation.session), token.clone()))
            .expect("every context token comes from an earlier reply")
            .clone(),
    });
    let is_reused = sim.oracle.writes[write_id].sent.len() > 1;
    if is_reused {
        item.writes.values_mut().for_each(|(_, write)| write.is_reused |= write.write_id == *write_id);
    }
    let write = ClientWrite {
        write_id: *write_id,
        strictness: operation.strictness,
        kind: if item.policy == Policy::Siblings { WriteKind::Replacement } else { WriteKind::LastWriterWins },
        began,
        acked: None,
        is_repeated: false,
        is_reused,
    };
    let expires_at = stored_expiry(*expires_at).time().map(WallTime::as_millis);
    if *mode == WriteMode::Touch {
        item.touches.insert(id, (item.history.begin_touch(began, expires_at), write));
        return;
    }
    item.operations.entry(*checksum).or_insert(id);
    let value = (!mode.is_delete()).then_some(id);
    let handle =
        item.history.begin_write(Write { began, quorum: quorum(&sim.options, operation), value, expires_at, context });
    if write_id.restore_start().is_some() && item.policy == Policy::LastWriterWins {
        // A restoring put asks to be ordered before the writes that it has not seen.
        item.history.allow([(handle, Exception::OrderedFrom(0))]);
    }
    item.writes.insert(id, (handle, write));
}

/// Records that a client is about to send an attempt of operation `id`.
pub(crate) fn record_attempt(sim: &mut SimCluster, id: u64) {
    let operation = &sim.workload.operations[&id];
    if let OperationKind::Put { item, .. } = operation.kind
        && let Some(item) = sim.client_history.items.get_mut(&sim.oracle.items[item].address)
        && let touch = item.touches.get_mut(&id).map(|(_, touch)| touch)
        && let Some(write) = item.writes.get_mut(&id).map(|(_, write)| write).or(touch)
    {
        write.is_repeated = operation.attempt > 1 || operation.first_attempt == Attempt::Repeat;
    }
}

/// Records and checks the reply that a client accepts for operation `id`.
pub(crate) fn check_reply(sim: &mut SimCluster, id: u64, frame: &Frame) {
    if !is_within_tolerance(sim) {
        return;
    }
    let (operation, body) = (&sim.workload.operations[&id], frame.body.clone());
    match (&operation.kind, frame.kind()) {
        (&OperationKind::Put { item, mode: WriteMode::Touch, .. }, kind) => {
            let is_conflict =
                || decode_control::<Failure>(&body, "error").is_ok_and(|failure| failure.code == FailureCode::Conflict);
            match kind {
                Some(Kind::PutReply) => end_touch(sim, id, item, TouchOutcome::Acknowledged),
                Some(Kind::Error) if is_conflict() => end_touch(sim, id, item, TouchOutcome::Absent),
                _ => {}
            }
        }
        (OperationKind::Put { item, .. }, Some(Kind::PutReply)) => {
            let reply = PutReply::decode(body).expect("nodes send well-formed replies");
            if let Some(item) = sim.client_history.items.get_mut(&sim.oracle.items[*item].address)
                && let Some((handle, write)) = item.writes.get_mut(&id)
            {
                if operation.strictness == Strictness::Strict || lists_majority(&sim.options, &reply) {
                    write.acked = Some(sim.now / 1_000);
                    item.history.acknowledge(*handle, sim.now / 1_000);
                }
                item.contexts.insert((sim.workload.token_holder(operation.session), reply.token), handle.context());
            }
        }
        (OperationKind::Get { item, .. }, Some(Kind::GetReply)) => {
            let reply = GetReply::decode(body).expect("nodes send well-formed replies");
            let address = sim.oracle.items[*item].address.clone();
            check_read(sim, id, &address, Some(&reply));
        }
        (OperationKind::Range { request, expected }, Some(Kind::RangeReply)) => {
            let reply = RangeReply::decode(body).expect("nodes send well-formed replies");
            let is_omitted = |address: &&Address| {
                let (sort, last) = (address.sort(), &reply.last_sort_key);
                let is_passed = reply.end || if request.reverse { sort >= last } else { sort <= last };
                is_passed
                    && !is_skipped(request.grouping.as_ref(), &reply, sort)
                    && reply.items.iter().all(|(listed, _)| listed != sort)
            };
            let in_range = expected.iter().map(|expected| &sim.oracle.items[expected.item].address);
            let mut reads: Vec<_> = in_range.filter(is_omitted).map(|address| (address.clone(), None)).collect();
            // An item that is listed without a reply has to be read separately.
            let shown = reply.items.iter().filter(|(_, item)| item.is_some());
            reads.extend(shown.map(|(sort, item)| (with_sort_key(&request.first, sort.clone()), item.as_ref())));
            for (address, item) in reads {
                check_read(sim, id, &address, item);
            }
        }
        _ => {}
    }
}

/// Records the reply to the touch `id`. One that has found no value is checked like a read.
fn end_touch(sim: &mut SimCluster, id: u64, item: usize, outcome: TouchOutcome) {
    let address = sim.oracle.items[item].address.clone();
    let wall_clock = sim.clock_range().latest.as_millis();
    let Some(item) = sim.client_history.items.get_mut(&address) else { return };
    item.history.end_touch(item.touches[&id].0, outcome, sim.now / 1_000, wall_clock);
    if outcome == TouchOutcome::Absent {
        check_read(sim, id, &address, None);
    }
}

/// Checks the result of operation `id` for one item. `reply` is `None` if a range omitted the item.
fn check_read(sim: &mut SimCluster, id: u64, address: &Address, reply: Option<&GetReply>) {
    let operation = &sim.workload.operations[&id];
    let began = operation.started_at / 1_000;
    let wall_clocks = operation.clock_range.earliest.as_millis()..=sim.clock_range().latest_expiry.as_millis();
    let read = Read { began, quorum: quorum(&sim.options, operation), values: Vec::new(), wall_clocks };
    let holder = sim.workload.token_holder(operation.session);
    check_item(sim, &format_args!("operation {id}"), address, reply, read, Some(holder));
}

/// Checks `read` with the values of `reply`, and remembers its context if it goes to a session.
pub(crate) fn check_item(
    sim: &mut SimCluster,
    reader: &dyn Display,
    address: &Address,
    reply: Option<&GetReply>,
    read: Read,
    session: Option<usize>,
) {
    let began = read.began;
    if let Err(error) = verify_item(sim, address, reply, read, session) {
        sim.report_violation(Checker::BlackBox, format!("{reader} (began at {began}) {error}"));
    }
}

/// Like [`check_item`], but returns the description of an anomaly.
pub(crate) fn verify_item(
    sim: &mut SimCluster,
    address: &Address,
    reply: Option<&GetReply>,
    read: Read,
    session: Option<usize>,
) -> Result<(), String> {
    let quorum = read.quorum;
    let mut result = Ok(());
    let mut history = std::mem::take(&mut sim.client_history);
    if let Some(item) = history.item(&sim.options, address) {
        // Operations are numbered from one, so zero is reported as a value that was never written.
        let writer = |version: &Version| item.writer(address, version).unwrap_or(0);
        let values = reply.iter().flat_map(|reply| &reply.versions).map(writer).collect();
        let read = Read { values, ..read };
        sim.stats.black_box_reads += u64::from(quorum == Quorum::Strict);
        let expiry = |version: &Version| version.lifetime.expires_at.time().map(WallTime::as_millis);
        let expiries: Vec<_> = reply.iter().flat_map(|reply| &reply.versions).map(expiry).collect();
        match item.check_read(sim, &read, &expiries) {
            Ok((context, excuse)) => {
                if let Some(excuse) = excuse {
                    sim.stats.excuses[excuse as usize] += 1;
                }
                item.contexts
                    .extend(session.zip(reply).map(|(session, reply)| ((session, reply.token.clone()), context)));
            }
            Err(anomaly) => result = Err(format!("read {:?} from {address:?}: {anomaly}", read.values)),
        }
    }
    sim.client_history = history;
    result
}
