//! Checker 14: the Paxos invariants of linearizable items, checked on the disks.
//!
//! The checker sees every committed proposal. It knows that one is *chosen* when a reply names it or, unless partitions
//! move, when a majority of the owners have it fsynced and at rest. Every proposal with a higher ID must then include
//! its revision and its receipts. That fails long before a client happens to read the lost write.
//!
//! Register records also get the checks of checkers 4 (deletes), 7 (owners) and 10 (durability) here.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_protocol::register::{CallerReceipt, CallerReceipts, Change, Outcome, ProposalId, Revision};
use quorate_protocol::replica::{Mutation, decode_verified};
use quorate_protocol::types::{Hlc, WriteId};
use quorate_protocol::version::{Dot, Siblings, Version};
use quorate_protocol::wire::{Decision, Frame, Kind, PrepareRequest, UpdateRequest};

use super::deletes::is_fenced;
use super::register_reads::{self, ReadOracle};
use super::violation::Checker;
use crate::cluster::{RunPhase, SimCluster};
use crate::event::MS;
use crate::options::Fault;

/// The time by which a write may be proposed after its deadline. The data models allow for this much.
const DEADLINE_ERROR_NS: u64 = 1_100 * MS;

/// Returns whether the run has so far stayed within the faults that linearizable items tolerate. The nemesis itself
/// ensures that only a minority loses data, and that no register record vanishes without an error.
pub(crate) const fn is_within_tolerance(sim: &SimCluster) -> bool {
    sim.stats.clones == 0 && sim.stats.accepted_losses == 0
}

/// The proposals of all linearizable items, by item index.
#[derive(Debug, Default)]
pub(crate) struct ProposalOracle {
    items: BTreeMap<usize, Proposals>,
    /// The items whose highest proposal is not known to be chosen.
    undecided: BTreeSet<usize>,
    /// The latest deadline of the attempts of a write that have reached a node.
    attempt_deadlines: BTreeMap<(WriteId, u16), u64>,
    /// The latest deadline of the attempts of a write that have come directly from its client.
    client_deadlines: BTreeMap<WriteId, u64>,
    /// The last time at which a node proposed a write before the deadline of an attempt that it had received.
    proposed_at: BTreeMap<WriteId, u64>,
    pub(crate) reads: ReadOracle,
}

impl ProposalOracle {
    /// Records that a request with the given deadline has reached a node.
    pub(crate) fn record_request(&mut self, node_idx: u16, frame: &Frame, deadline: u64) {
        if frame.kind() == Some(Kind::Update)
            && let Ok(update) = UpdateRequest::decode(frame.body.clone())
            && update.change != Change::Resolve
        {
            let latest = self.attempt_deadlines.entry((update.write_id, node_idx)).or_default();
            *latest = deadline.max(*latest);
            if !frame.header.forwarded() {
                let latest = self.client_deadlines.entry(update.write_id).or_default();
                *latest = deadline.max(*latest);
            }
        }
    }

    /// Returns whether a node has received an attempt of a write whose deadline has not passed at `now`.
    pub(super) fn has_attempt_at(&self, write_id: WriteId, now: u64) -> bool {
        self.attempt_deadlines.range((write_id, 0)..=(write_id, u16::MAX)).any(|(_, deadline)| now <= *deadline)
    }

    /// Returns the last time at which an attempt of a write was proposed, or 0 if none was.
    pub(crate) fn proposed_at(&self, write_id: WriteId) -> u64 {
        self.proposed_at.get(&write_id).copied().unwrap_or_default()
    }

    /// Returns whether a committed proposal of an item has `version`. A read in the middle of a proposal's batch of
    /// writes returns a version that leaves only its receipt.
    pub(crate) fn has_version(&self, item: usize, version: &Version) -> bool {
        let is_receipt = |receipt: &CallerReceipt| {
            receipt.write_id == version.origin.write_id && receipt.revision.as_u64() == version.hlc.to_bits()
        };
        self.records(item).any(|record| match record.hlc() == version.hlc {
            true => record.versions()[0].value == version.value,
            false => receipts(record).entries().iter().any(is_receipt),
        })
    }

    /// Returns the proposals of an item that any node has committed, in ascending order.
    pub(super) fn records(&self, item: usize) -> impl DoubleEndedIterator<Item = &Siblings> {
        self.items.get(&item).into_iter().flat_map(|item| item.records.values())
    }

    /// Records the attempts in a committed record, unless it is a copy of an earlier proposal.
    fn record_attempts(&mut self, now: u64, node_idx: u16, at: usize, record: &Siblings) {
        if self.items.get(&at).is_some_and(|item| item.records.contains_key(&record.proposal_id())) {
            return;
        }
        for write_id in receipts(record).entries().iter().map(|receipt| receipt.write_id) {
            if self.attempt_deadlines.get(&(write_id, node_idx)).is_some_and(|deadline| now <= *deadline) {
                self.proposed_at.insert(write_id, now);
            }
        }
    }
}

#[derive(Debug, Default)]
struct Proposals {
    records: BTreeMap<ProposalId, Siblings>,
    ids: BTreeMap<Dot, ProposalId>,
    chosen: BTreeSet<ProposalId>,
    /// The highest tombstone that any owner has purged.
    purged: Option<ProposalId>,
    /// For each write that was decided or chosen, its outcome and revision if it was applied.
    results: BTreeMap<WriteId, Option<(Outcome, Revision)>>,
    /// The writes that any proposal has applied.
    proposed: BTreeSet<WriteId>,
    /// The writes of which every attempt was refused.
    refused: BTreeSet<WriteId>,
}

pub(super) fn receipts(record: &Siblings) -> &CallerReceipts {
    record.register().expect("a proposal has a register header").receipts()
}

impl Proposals {
    fn observe(&mut self, record: &Siblings) -> Result<(), String> {
        let id = record.proposal_id();
        if let Some(known) = self.records.get(&id) {
            let is_same = known.versions() == record.versions() && receipts(known) == receipts(record);
            return if is_same { Ok(()) } else { Err(format!("two proposals have the ID {}", id.dot())) };
        }
        self.records.insert(id, record.clone());
        self.ids.insert(id.dot(), id);
        for receipt in receipts(record).entries().iter().filter(|receipt| receipt.outcome.is_applied()) {
            self.proposed.insert(receipt.write_id);
            self.check_refusal(receipt.write_id)?;
        }
        self.chosen.range(..id).next_back().map_or(Ok(()), |chosen| check_descent(&self.records[chosen], record))
    }

    fn choose(&mut self, id: ProposalId) -> Result<(), String> {
        let Some(chosen) = self.records.get(&id).filter(|_| self.chosen.insert(id)).cloned() else { return Ok(()) };
        self.records.range(id..).skip(1).try_for_each(|(_, later)| check_descent(&chosen, later))?;
        receipts(&chosen)
            .entries()
            .iter()
            .try_for_each(|receipt| self.record_result(receipt.write_id, receipt.outcome, receipt.revision))
    }

    fn record_result(&mut self, write_id: WriteId, outcome: Outcome, revision: Revision) -> Result<(), String> {
        let result = outcome.is_applied().then_some((outcome, revision));
        match *self.results.entry(write_id).or_insert(result) {
            first if first == result => Ok(()),
            first => Err(format!("write {write_id} has two effects: {first:?} and {result:?}")),
        }
    }

    fn check_refusal(&self, write_id: WriteId) -> Result<(), String> {
        match self.refused.contains(&write_id) && self.proposed.contains(&write_id) {
            true => Err(format!("write {write_id} was reported as not applied, but a proposal applies it")),
            false => Ok(()),
        }
    }
}

/// Checks that `later` can have been derived from `chosen`.
fn check_descent(chosen: &Siblings, later: &Siblings) -> Result<(), String> {
    let (old, new) = (receipts(chosen), receipts(later));
    let is_kept = |old: &CallerReceipt| {
        let supersedes = |id: WriteId| id.caller() == old.write_id.caller() && id > old.write_id;
        old.write_id.sequence() <= new.horizon()
            || new.entries().iter().any(|receipt| receipt == old || supersedes(receipt.write_id))
    };
    let is_same_value = later.versions()[0].origin.checksum == chosen.versions()[0].origin.checksum;
    let lacks = if later.hlc() < chosen.hlc() || later.hlc() == chosen.hlc() && !is_same_value {
        format!("revision {}", chosen.hlc().to_bits())
    } else if let Some(receipt) = old.entries().iter().find(|receipt| !is_kept(receipt)) {
        format!("the receipt of write {}", receipt.write_id)
    } else if new.horizon() < old.horizon() {
        "the receipt horizon".to_owned()
    } else {
        return Ok(());
    };
    let [later, chosen] = [later, chosen].map(|record| record.proposal_id().dot());
    Err(format!("proposal {later} skips the chosen proposal {chosen}: it lacks {lacks}"))
}

pub(super) fn report(sim: &mut SimCluster, checker: Checker, item: usize, message: &str) {
    sim.report_violation(checker, format!("{:?}: {message}", sim.oracle.items[item].address));
}

/// Runs a check on an item's proposals, unless the run has exceeded the fault tolerance.
fn check(sim: &mut SimCluster, item: usize, check: impl FnOnce(&mut Proposals) -> Result<(), String>) {
    if is_within_tolerance(sim)
        && let Err(message) = check(sim.proposals.items.entry(item).or_default())
    {
        report(sim, Checker::Consensus, item, &message);
    }
}

/// Checks a committed change to a linearizable item. `before` is the record that it replaces.
pub(crate) fn check_commit(sim: &mut SimCluster, node_idx: u16, at: usize, write: &Mutation, before: Option<Bytes>) {
    let (item, node, horizon) = (&sim.oracle.items[at], node_idx + 1, sim.purge.horizon);
    let is_owner = sim.options.has_rebalancing() || item.owners.contains(&sim.identity(node_idx));
    if !is_owner || write.partition != item.partition || write.key != item.key.as_bytes() {
        return report(sim, Checker::Owners, at, &format!("n{node} stored a hint or a copy that it does not own"));
    }
    let before = before.and_then(|record| decode_verified(&item.address, &record).ok()).unwrap_or_default();
    let after = match write.value.as_ref().map(|record| decode_verified(&item.address, record)).transpose() {
        Ok(after) => after.unwrap_or_default(),
        Err(error) => return report(sim, Checker::Bounds, at, &format!("n{node} stored an invalid record: {error}")),
    };
    let (old, new) = (before.proposal_id(), after.proposal_id());
    let is_purge = new == ProposalId::NONE;
    if after.promised() < before.promised() && !(is_purge && before.promised().number < horizon)
        || new < old && !is_purge
    {
        return report(sim, Checker::Consensus, at, &format!("n{node} went back on a promise or a proposal"));
    }
    if !is_purge {
        sim.proposals.undecided.insert(at);
        sim.proposals.record_attempts(sim.now, node_idx, at, &after);
        register_reads::check_proposal(sim, node_idx, at, &after);
        check_deadlines(sim, node_idx, at, &after);
        check(sim, at, |proposals| proposals.observe(&after));
    }
    if is_within_tolerance(sim)
        && let Err(message) = check_purge(sim, node_idx, at, &before, &after)
    {
        report(sim, Checker::Deletes, at, &format!("n{node} {message}"));
    }
}

/// Checks I51 (late writes are not proposed) for the writes that `record` is the first to apply.
fn check_deadlines(sim: &mut SimCluster, node_idx: u16, at: usize, record: &Siblings) {
    // The hold of a snapshot delays the commit of a proposal.
    let has_holds = sim.options.load.backups.clients > 0;
    if sim.phase != RunPhase::Load || sim.options.has_upgrade() || has_holds || !is_within_tolerance(sim) {
        return;
    }
    // A clock that jumps back while a frame is delayed is a second fault.
    let nemesis = &sim.options.nemesis;
    let jump_ms = if nemesis.kinds.contains(&Fault::ClockJump) { nemesis.clock_skew_ms_max } else { 0 };
    let is_new = |write_id| sim.proposals.items.get(&at).is_none_or(|item| !item.proposed.contains(&write_id));
    let is_late = |write_id| {
        let deadline = sim.proposals.client_deadlines.get(&write_id);
        deadline.is_some_and(|deadline| sim.now > deadline + DEADLINE_ERROR_NS + jump_ms * MS)
    };
    let applied = receipts(record).entries().iter().filter(|receipt| receipt.outcome.is_applied());
    if let Some(write_id) = applied.map(|receipt| receipt.write_id).find(|id| is_new(*id) && is_late(*id)) {
        report(sim, Checker::Consensus, at, &format!("n{} proposes write {write_id} after its deadline", node_idx + 1));
    }
}

/// Checks that only a tombstone below the purge horizon is removed, and that no older value follows it.
fn check_purge(
    sim: &mut SimCluster,
    node_idx: u16,
    at: usize,
    before: &Siblings,
    after: &Siblings,
) -> Result<(), String> {
    let is_fenced = is_fenced(sim, &sim.nodes[usize::from(node_idx)]);
    let (proposals, horizon) = (sim.proposals.items.entry(at).or_default(), sim.purge.horizon);
    if after.versions().is_empty() && !before.versions().is_empty() {
        // One commit can replace a copy with a tombstone and purge that.
        let tombstone =
            proposals.records.range(before.proposal_id()..).find(|(_, record)| is_purgeable(record, horizon));
        let (id, _) = tombstone.ok_or("dropped a version that the purge horizon does not stand for")?;
        proposals.purged = proposals.purged.max(Some(*id));
        sim.stats.registers_purged_under_load += u64::from(sim.phase == RunPhase::Load);
    }
    match after.versions().iter().find(|version| !version.tombstone && Some(after.proposal_id()) < proposals.purged) {
        Some(version) if !is_fenced => Err(format!("stored {}, which is older than a purged tombstone", version.dot)),
        _ => Ok(()),
    }
}

fn is_purgeable(record: &Siblings, horizon: Hlc) -> bool {
    let sequences = receipts(record).entries().iter().map(|receipt| receipt.write_id.sequence());
    let others = [record.hlc(), record.proposal_id().ballot.number, receipts(record).horizon()];
    record.is_deleted() && sequences.chain(others).all(|stamp| stamp < horizon)
}

/// Returns a node's fsynced copy of an item, or `None` if a fault may have changed it.
fn durable_copy(sim: &SimCluster, node_idx: u16, at: usize) -> Option<Siblings> {
    let (node, item) = (&sim.nodes[usize::from(node_idx)], &sim.oracle.items[at]);
    let record = node.disk.stored_durably(item.partition, item.key.as_bytes());
    record.map_or(Some(Siblings::default()), |record| Siblings::decode(record).ok()).filter(|_| !node.is_degraded())
}

/// Finds the proposals that an fsync has made chosen, whether or not any node knows that.
pub(crate) fn handle_synced(sim: &mut SimCluster) {
    if sim.options.has_rebalancing() || !is_within_tolerance(sim) {
        return;
    }
    for at in sim.proposals.undecided.clone() {
        let copies = sim.oracle.items[at].owners.iter().filter_map(|owner| durable_copy(sim, *owner, at));
        let votes: Vec<_> = copies.filter(Siblings::is_at_rest).map(|copy| copy.proposal_id()).collect();
        let has_majority = |id: &&ProposalId| 2 * votes.iter().filter(|vote| vote == id).count() > sim.options.n.into();
        let Some(&id) = votes.iter().find(has_majority) else { continue };
        check(sim, at, |proposals| proposals.choose(id));
        if sim.proposals.items[&at].records.keys().next_back() == Some(&id) {
            sim.proposals.undecided.remove(&at);
        }
    }
}

/// Checks a decision against the chosen proposals and the disks of its voters.
pub(crate) fn check_decision(sim: &mut SimCluster, at: usize, decision: &Decision) {
    check(sim, at, |proposals| proposals.record_result(decision.write_id, decision.outcome, decision.revision));
    let Some(proposals) = sim.proposals.items.get(&at).filter(|_| is_within_tolerance(sim)) else { return };
    let Some(&id) = proposals.ids.get(&decision.dot) else { return };
    // A former owner may already have handed over its copy.
    let is_kept = !sim.options.has_rebalancing() && proposals.purged < Some(id);
    let lacks_vote = |voter: &u16| is_kept && durable_copy(sim, *voter, at).is_some_and(|copy| copy.proposal_id() < id);
    if let Some(voter) = decision.voters.iter().map(|voter| sim.index_of(*voter)).find(lacks_vote) {
        report(sim, Checker::Durability, at, &format!("n{} has not fsynced its vote for {}", voter + 1, id.dot()));
    }
    check(sim, at, |proposals| proposals.choose(id));
}

/// Checks, now and at every later commit, that no proposal applies a write of which every attempt was refused.
pub(crate) fn check_not_applied(sim: &mut SimCluster, at: usize, write_id: WriteId) {
    check(sim, at, |proposals| {
        proposals.refused.insert(write_id);
        proposals.check_refusal(write_id)
    });
}

/// Checks that a coordinator has committed its own promise when it sends a `Prepare`: I17 (votes are durable).
pub(crate) fn check_sent(sim: &mut SimCluster, node_idx: u16, frame: Frame) {
    let node = &sim.nodes[usize::from(node_idx)];
    if frame.kind() != Some(Kind::Prepare) || node.corrupt {
        return;
    }
    let request = PrepareRequest::decode(frame.body).expect("nodes send well-formed requests");
    let at = sim.oracle.register_index(&request.address, &node.view.layout);
    let record = node.disk.stored(sim.oracle.items[at].partition, sim.oracle.items[at].key.as_bytes());
    if record.and_then(|record| Siblings::decode(record).ok()).is_none_or(|copy| copy.promised() < request.ballot) {
        report(sim, Checker::Durability, at, &format!("n{} asks for a promise that it has not stored", node_idx + 1));
    }
}
