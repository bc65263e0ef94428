//! Counts the acknowledgments of a quorum write and tracks which nodes store the copies.

use quorate_protocol::types::Strictness;

use super::{JointQuorum, QuorumStatus, Slot, SlotSet};

/// The reply of an owner or a fallback to a replicated write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplicaAck {
    /// The node stored the item.
    Stored {
        /// Whether the copy has been fsynced and survives a power loss.
        fsynced: bool,
    },
    /// The node did not reply or returned an error. It may still have stored the item.
    Unknown,
}

/// The role of a node that acknowledged a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CopyHolder {
    /// The partition owner for which the copy is intended, as opposed to a fallback.
    Owner,
    /// An owner whose acknowledgment counts toward W for a replica set to which it does not belong. This can happen
    /// while a partition moves between replica sets. A read quorum of that set may miss this copy.
    Lent,
    /// A fallback that stores the write as a hint, identified by its peer index.
    Fallback(u16),
}

/// A copy of a write that an owner or a fallback has acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AckedCopy {
    /// The owner for which this copy is intended, as an index into the partition's owner list. The copy is stored
    /// either by that owner or by a fallback node on its behalf.
    pub(crate) slot: Slot,
    /// The role of the node that stores the copy.
    pub(crate) holder: CopyHolder,
    /// Whether the copy has been fsynced and survives a power loss.
    pub(crate) fsynced: bool,
}

/// The outcome of a quorum write, to be reported to the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PutResponse {
    /// The write quorum is met.
    Reply {
        /// The copies, in order of acknowledgment.
        copies: Vec<AckedCopy>,
    },
    /// Fewer than W copies have been acknowledged.
    Fail {
        /// The acknowledged copies, through which the failed write may still become visible.
        copies: Vec<AckedCopy>,
    },
}

/// The state machine that counts the acknowledgments of one write toward W (Dynamo 4.6).
///
/// Each owner of the partition counts once, through its own acknowledgment or, for a sloppy request, through that of
/// its fallback. While the partition moves, an owner counts in every replica set that contains it.
#[derive(Debug, Clone)]
pub(crate) struct WriteQuorum {
    quorums: JointQuorum,
    strictness: Strictness,
    /// Owners that hold the item.
    stored: SlotSet,
    /// Owners that did not reply or returned an error.
    unknown: SlotSet,
    /// The owners for which a fallback node has stored the write as a hint.
    on_fallback: SlotSet,
    /// The owners for which no fallback node is left to try.
    exhausted: SlotSet,
    /// The fallbacks that have been sent a hint and have not replied.
    pending_fallbacks: Vec<(Slot, u16)>,
    copies: Vec<AckedCopy>,
}

impl WriteQuorum {
    /// Creates the state of a write that needs a quorum in each replica set of a partition.
    #[must_use]
    pub(crate) fn new(quorums: JointQuorum, strictness: Strictness) -> Self {
        let none = SlotSet::default();
        let copies = Vec::with_capacity(quorums.slots().count());
        let stored = none;
        let unknown = none;
        let on_fallback = none;
        let exhausted = none;
        Self { quorums, strictness, stored, unknown, on_fallback, exhausted, pending_fallbacks: Vec::new(), copies }
    }

    /// Records an owner's reply to the write. A late acknowledgment counts even if the owner had already timed out or
    /// returned an error.
    pub(crate) fn add_result(&mut self, slot: Slot, result: ReplicaAck) {
        match result {
            _ if self.stored.contains(slot) => {}
            ReplicaAck::Unknown => self.unknown.insert(slot),
            ReplicaAck::Stored { fsynced } => {
                self.unknown.remove(slot);
                self.stored.insert(slot);
                self.copies.push(AckedCopy { slot, holder: CopyHolder::Owner, fsynced });
            }
        }
    }

    /// Stops counting an owner's acknowledgment toward W, because the owner became unreachable before the coordinator
    /// replied to the client. The owner might come back without its data.
    pub(crate) fn revoke_ack(&mut self, slot: Slot) {
        if self.stored.contains(slot) {
            self.stored.remove(slot);
            self.copies.retain(|copy| copy.slot != slot || copy.holder != CopyHolder::Owner);
        }
    }

    /// Stops counting the acknowledgment of a fallback that became unreachable, and treats its hint as outstanding
    /// again.
    pub(crate) fn revoke_fallback_ack(&mut self, fallback: u16) {
        let is_on_fallback = |copy: &&AckedCopy| copy.holder == CopyHolder::Fallback(fallback);
        let Some(slot) = self.copies.iter().find(is_on_fallback).map(|copy| copy.slot) else { return };
        self.copies.retain(|copy| copy.holder != CopyHolder::Fallback(fallback));
        self.assign_fallback(slot, fallback);
    }

    /// Records that the write was sent to the node `fallback` as a hint for the given owner.
    pub(crate) fn assign_fallback(&mut self, slot: Slot, fallback: u16) {
        self.clear_fallback(slot);
        self.pending_fallbacks.push((slot, fallback));
    }

    /// Records that no fallback node is left that could store the write as a hint for the given owner.
    pub(crate) fn mark_fallbacks_exhausted(&mut self, slot: Slot) {
        self.clear_fallback(slot);
        self.exhausted.insert(slot);
    }

    fn clear_fallback(&mut self, slot: Slot) {
        self.on_fallback.remove(slot);
        self.exhausted.remove(slot);
        self.pending_fallbacks.retain(|(pending, _)| *pending != slot);
    }

    /// Records a fallback node's reply to a hinted write. If the fallback failed, returns the owner that now needs
    /// another one.
    pub(crate) fn add_fallback(&mut self, fallback: u16, result: ReplicaAck) -> Option<Slot> {
        let slot =
            self.pending_fallbacks.iter().filter(|(_, pending)| *pending == fallback).map(|(slot, _)| *slot).min()?;
        self.clear_fallback(slot);
        match result {
            ReplicaAck::Stored { fsynced } => {
                self.on_fallback.insert(slot);
                self.copies.push(AckedCopy { slot, holder: CopyHolder::Fallback(fallback), fsynced });
                None
            }
            ReplicaAck::Unknown => Some(slot),
        }
    }

    /// Returns whether the given owner has replied to the write or failed.
    #[must_use]
    pub(crate) const fn has_replied(&self, slot: Slot) -> bool {
        self.stored.union(self.unknown).contains(slot)
    }

    /// Returns whether the given owner has acknowledged the write.
    #[must_use]
    pub(crate) const fn is_stored(&self, slot: Slot) -> bool {
        self.stored.contains(slot)
    }

    /// Returns the owners that have acknowledged the write, and those that have failed it.
    #[must_use]
    pub(crate) const fn classify_owners(&self) -> (SlotSet, SlotSet) {
        (self.stored, self.unknown)
    }

    /// Returns whether a fallback has stored the write as a hint for the given owner.
    #[must_use]
    pub(crate) const fn is_hinted(&self, slot: Slot) -> bool {
        self.on_fallback.contains(slot)
    }

    /// Returns whether the write needs a fallback node for the given owner: no copy is stored for that owner, no hint
    /// is outstanding, and a fallback may still be tried.
    #[must_use]
    pub(crate) fn needs_fallback(&self, slot: Slot) -> bool {
        let is_pending = self.pending_fallbacks.iter().any(|(pending, _)| *pending == slot);
        !is_pending && !self.stored.union(self.on_fallback).union(self.exhausted).contains(slot)
    }

    /// Returns whether the write's outcome is final for every owner: either a copy is stored for that owner, or no node
    /// is left to try.
    ///
    /// The coordinator waits for this, or for the deadline, before it reports a failed write. The reported number of
    /// copies then includes those that were in flight.
    #[must_use]
    pub(crate) fn all_replied(&self) -> bool {
        // An owner that has no fallback but has not failed may still reply.
        let abandoned = self.unknown.intersection(self.exhausted);
        let all = self.quorums.slots();
        self.stored.union(self.on_fallback).union(abandoned).intersection(all) == all
    }

    /// Returns whether the write quorum is met, pending or failed.
    #[must_use]
    pub(crate) fn status(&self) -> QuorumStatus {
        match self.strictness {
            Strictness::Sloppy => {
                let failed_slots = self.unknown.intersection(self.exhausted).difference(self.counted_slots());
                self.quorums.status_with_lending(self.counted_slots(), failed_slots)
            }
            Strictness::Strict => self.quorums.status(self.counted_slots(), self.unknown),
        }
    }

    /// Returns the client's response, based on the acknowledgments so far.
    #[must_use]
    pub(crate) fn response(&self) -> PutResponse {
        let mut copies = self.copies.clone();
        match self.status() {
            QuorumStatus::Met => {
                let lent = self.quorums.lent(self.counted_slots());
                let is_lent = |copy: &&mut AckedCopy| copy.holder == CopyHolder::Owner && lent.contains(copy.slot);
                copies.iter_mut().filter(is_lent).for_each(|copy| copy.holder = CopyHolder::Lent);
                PutResponse::Reply { copies }
            }
            QuorumStatus::Pending | QuorumStatus::Failed => PutResponse::Fail { copies },
        }
    }

    /// Returns the number of copies that count toward W.
    #[must_use]
    pub(crate) fn counted(&self) -> usize {
        self.counted_slots().count()
    }

    fn counted_slots(&self) -> SlotSet {
        match self.strictness {
            Strictness::Sloppy => self.stored.union(self.on_fallback),
            Strictness::Strict => self.stored,
        }
    }

    /// Returns the owners that may have missed the write and have no fallback. The caller stores hints for them or
    /// leaves them to anti-entropy.
    #[must_use]
    pub(crate) fn final_action(&self) -> Vec<Slot> {
        self.quorums.slots().iter().filter(|slot| self.needs_fallback(*slot)).collect()
    }
}
