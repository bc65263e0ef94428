//! The rules that let a read of a linearizable item do without its proposer, as part of checker 14.
//!
//! A client sees a broken rule only if a write is also lost at the right moment, so the rules are checked directly. The
//! final audit checks their purpose: a read of a final item writes nothing.

use std::collections::BTreeMap;

use quorate_protocol::register::ProposalId;
use quorate_protocol::types::{ActorId, Expiry, Hlc, PartitionId};
use quorate_protocol::version::Siblings;
use quorate_protocol::wire::{Frame, GetReply, Kind};

use super::deletes::is_fenced;
use super::registers::{is_within_tolerance, receipts, report};
use super::violation::Checker;
use crate::cluster::SimCluster;
use crate::node::owners_of;

/// The knowledge that the nodes can have had when they confirmed their reads.
#[derive(Debug, Default)]
pub(crate) struct ReadOracle {
    /// The purge horizon of each node.
    pub(crate) horizons: BTreeMap<u16, Hlc>,
    /// The highest horizon of a node that has asked for the confirmation of a read.
    read_horizons: BTreeMap<PartitionId, Hlc>,
    /// The node and the incarnation that have each proposer ID.
    processes: BTreeMap<ActorId, (u16, u32)>,
    /// The final item that the final audit is reading, and its proposal.
    audited: Option<(usize, ProposalId)>,
}

impl ReadOracle {
    pub(crate) fn record_sent(&mut self, node_idx: u16, partition: PartitionId, frame: &Frame) {
        if matches!(frame.kind(), Some(Kind::Peek | Kind::RangeDigest)) {
            let horizon = self.horizon(node_idx);
            let highest = self.read_horizons.entry(partition).or_default();
            *highest = horizon.max(*highest);
        }
    }

    fn horizon(&self, node_idx: u16) -> Hlc {
        self.horizons.get(&node_idx).copied().unwrap_or_default()
    }
}

/// Returns whether the process with the ID `proposer` is known to have ended before `time`.
fn has_ended(sim: &SimCluster, proposer: ActorId, time: u64) -> bool {
    sim.proposals.reads.processes.get(&proposer).is_some_and(|(node_idx, incarnation)| {
        let node = &sim.nodes[usize::from(*node_idx)];
        node.incarnation != *incarnation && node.stopped_at < time
    })
}

/// Checks that a new proposal follows no final one of its ballot, and counts it if it changes nothing.
pub(super) fn check_proposal(sim: &mut SimCluster, node_idx: u16, at: usize, record: &Siblings) {
    let id = record.proposal_id();
    let node = &sim.nodes[usize::from(node_idx)];
    sim.proposals.reads.processes.entry(id.ballot.proposer).or_insert((node_idx, node.incarnation));
    let previous = sim.proposals.records(at).rfind(|other| other.proposal_id() <= id);
    let Some(previous) = previous.filter(|other| other.proposal_id() != id && is_within_tolerance(sim)) else { return };
    sim.stats.register_rewrites += u64::from(previous.hlc() == record.hlc() && receipts(previous) == receipts(record));
    // The others ignore a node that the purge epochs have left behind.
    let horizon = if is_fenced(sim, node) { Hlc::ZERO } else { sim.purge.horizon };
    let is_final = previous.proposal_summary().is_some_and(|proposal| proposal.is_final(horizon));
    if is_final && previous.proposal_id().ballot == id.ballot {
        report(sim, Checker::Consensus, at, &format!("{} follows a final proposal of its ballot", id.dot()));
    }
}

/// Remembers an item that the final audit is about to read, if all owners have the same final value. A value that was
/// written only once must be final, whatever its proposer says.
pub(crate) fn begin_audit(sim: &mut SimCluster, at: usize) {
    let item = &sim.oracle.items[at];
    let Some(last) = sim.proposals.records(at).next_back() else { return };
    let proposal = last.proposal_summary().expect("the record has a proposal");
    let is_first = sim.proposals.records(at).count() == 1;
    let is_final_on = |owner: &u16| {
        let node = &sim.nodes[usize::from(*owner)];
        let copy =
            node.disk.stored(item.partition, item.key.as_bytes()).and_then(|record| Siblings::decode(record).ok());
        copy.is_some_and(|copy| copy.is_at_rest() && copy.proposal_id() == last.proposal_id())
            && (is_first || proposal.is_final(sim.proposals.reads.horizon(*owner)))
    };
    // The purge of a tombstone and the expiry of a value can fall into the read.
    let is_lasting =
        last.versions().iter().all(|version| !version.tombstone && version.lifetime.expires_at == Expiry::NEVER);
    // The retry of a write is proposed again, and a read can share its round.
    let has_attempt =
        receipts(last).entries().iter().any(|receipt| sim.proposals.has_attempt_at(receipt.write_id, sim.now));
    if is_lasting && !has_attempt && owners_of(sim.layout(), item.partition).iter().all(is_final_on) {
        sim.stats.final_reads += u64::from(has_ended(sim, proposal.proposer, sim.now));
        sim.proposals.reads.audited = Some((at, last.proposal_id()));
    }
}

/// Checks that a read which began at `began` has rewritten the item if it had to, and not if the item was final.
pub(crate) fn check_read(sim: &mut SimCluster, at: usize, began: u64, reply: &GetReply) {
    let audited = sim.proposals.reads.audited.take_if(|(item, _)| *item == at);
    let Some((last, version)) = sim.proposals.records(at).next_back().zip(reply.versions.first()) else { return };
    if !is_within_tolerance(sim) || last.hlc() != version.hlc {
        return;
    }
    if audited.is_some_and(|(_, id)| id != last.proposal_id()) {
        return report(sim, Checker::Bounds, at, "a read has rewritten a final item");
    }
    // A sole owner asks no other, so its horizon is unknown.
    if sim.options.n == 1 || sim.options.has_rebalancing() {
        return;
    }
    let horizon = sim.proposals.reads.read_horizons.get(&sim.oracle.items[at].partition).copied().unwrap_or_default();
    let matching = sim.proposals.records(at).filter(|record| record.hlc() == version.hlc);
    let is_confirmed = (matching.filter_map(Siblings::proposal_summary))
        .any(|proposal| proposal.is_final(horizon) || !has_ended(sim, proposal.proposer, began));
    if !is_confirmed {
        report(sim, Checker::Consensus, at, "a read has returned an open proposal without its proposer");
    }
}
