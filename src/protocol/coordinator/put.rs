//! Whether a write has copies enough, and where they are.

use super::{JointQuorum, QuorumStatus, Slot, SlotSet};
use crate::types::Strictness;

/// One replica's answer to a merge, or a stand-in's to a hint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicaAck {
    /// It holds the item.
    Stored {
        /// And it survives a power loss.
        fsynced: bool,
    },
    /// It did not answer, or refused. It may hold the item all the same.
    Unknown,
}

/// Who holds a copy in a slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyHolder {
    /// The slot's owner.
    Owner,
    /// An owner too, which counts for one of another crew: a read quorum of that crew may do without it.
    Lent,
    /// A fallback that keeps it as a hint, by the caller's number for it.
    Fallback(u16),
}

/// A confirmed copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AckedCopy {
    /// Whose copy it is, or whose it stands for.
    pub slot: Slot,
    /// Who holds it.
    pub holder: CopyHolder,
    /// It survives a power loss of its holder.
    pub fsynced: bool,
}

/// What to tell the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PutResponse {
    /// W copies exist.
    Reply {
        /// In the order in which they were confirmed.
        copies: Vec<AckedCopy>,
    },
    /// They do not, as far as is known.
    Fail {
        /// Copies that were confirmed all the same: from them the write may still surface.
        copies: Vec<AckedCopy>,
    },
}

/// The decision of one write (Dynamo 4.6). A slot counts once, by its owner's copy or, when the request is sloppy, by
/// that of a stand-in; and it counts in every crew that has the slot's owner.
#[derive(Debug, Clone)]
pub struct WriteQuorum {
    quorums: JointQuorum,
    strictness: Strictness,
    /// Owners that hold the item.
    stored: SlotSet,
    /// Owners that did not answer, or refused.
    unknown: SlotSet,
    /// Slots for which a stand-in holds it.
    on_fallback: SlotSet,
    /// Slots for which nobody is left to ask.
    exhausted: SlotSet,
    /// Who was asked to stand in, and has not answered.
    pending_fallbacks: Vec<(Slot, u16)>,
    copies: Vec<AckedCopy>,
}

impl WriteQuorum {
    /// A write that needs `w` of `n` copies.
    #[must_use]
    pub fn new(n: u8, w: u8, strictness: Strictness) -> Self {
        Self::joint(JointQuorum::single(n, w), strictness)
    }

    /// A write to a partition that may be on the move.
    #[must_use]
    pub fn joint(quorums: JointQuorum, strictness: Strictness) -> Self {
        let none = SlotSet::default();
        let copies = Vec::with_capacity(quorums.slots().count());
        let (stored, unknown, on_fallback, exhausted) = (none, none, none, none);
        Self { quorums, strictness, stored, unknown, on_fallback, exhausted, pending_fallbacks: Vec::new(), copies }
    }

    /// Takes an owner's answer. A copy confirmed after an unknown counts: the owner was only late.
    pub fn add_result(&mut self, slot: Slot, result: ReplicaAck) {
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

    /// An owner cannot be reached any more. What it confirmed is unknown again: the write is not acknowledged yet, and
    /// its holder may come back without its disk.
    pub fn revoke_ack(&mut self, slot: Slot) {
        if self.stored.contains(slot) {
            self.stored.remove(slot);
            self.copies.retain(|copy| copy.slot != slot || copy.holder != CopyHolder::Owner);
        }
    }

    /// The same of a stand-in.
    pub fn revoke_fallback_ack(&mut self, fallback: u16) {
        let is_on_fallback = |copy: &&AckedCopy| copy.holder == CopyHolder::Fallback(fallback);
        let Some(slot) = self.copies.iter().find(is_on_fallback).map(|copy| copy.slot) else { return };
        self.copies.retain(|copy| copy.holder != CopyHolder::Fallback(fallback));
        self.assign_fallback(slot, fallback);
    }

    /// Notes who is asked to stand in for a slot's owner.
    pub fn assign_fallback(&mut self, slot: Slot, fallback: u16) {
        self.clear_fallback(slot);
        self.pending_fallbacks.push((slot, fallback));
    }

    /// Notes that nobody is left to stand in for a slot's owner.
    pub fn mark_fallbacks_exhausted(&mut self, slot: Slot) {
        self.clear_fallback(slot);
        self.exhausted.insert(slot);
    }

    fn clear_fallback(&mut self, slot: Slot) {
        self.on_fallback.remove(slot);
        self.exhausted.remove(slot);
        self.pending_fallbacks.retain(|(pending, _)| *pending != slot);
    }

    /// Takes a stand-in's answer; the slot it stood in for, if it was asked for one and now somebody else has to be.
    pub fn add_fallback(&mut self, fallback: u16, result: ReplicaAck) -> Option<Slot> {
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

    /// Whether the slot's owner has answered, usefully or not.
    #[must_use]
    pub const fn has_replied(&self, slot: Slot) -> bool {
        self.stored.union(self.unknown).contains(slot)
    }

    /// Whether the slot's owner holds the item.
    #[must_use]
    pub const fn is_stored(&self, slot: Slot) -> bool {
        self.stored.contains(slot)
    }

    /// Whether the slot has neither its owner's copy nor somebody who stands in, or was asked to.
    #[must_use]
    pub fn needs_fallback(&self, slot: Slot) -> bool {
        let is_pending = self.pending_fallbacks.iter().any(|(pending, _)| *pending == slot);
        !is_pending && !self.stored.union(self.on_fallback).union(self.exhausted).contains(slot)
    }

    /// Whether nothing is being waited for: each slot has a copy, or nobody left who could make one. A failed write is
    /// reported only then, or when its time is over: "how many copies exist" must count those that are just being made.
    #[must_use]
    pub fn all_replied(&self) -> bool {
        // An owner whom nobody could stand in for may still be only late.
        let abandoned = self.unknown.intersection(self.exhausted);
        let all = self.quorums.slots();
        self.stored.union(self.on_fallback).union(abandoned).intersection(all) == all
    }

    /// Whether the quorum is met, can be, or cannot be.
    #[must_use]
    pub fn status(&self) -> QuorumStatus {
        match self.strictness {
            Strictness::Sloppy => {
                let failed_slots = self.unknown.intersection(self.exhausted).difference(self.counted_slots());
                self.quorums.status_with_lending(self.counted_slots(), failed_slots)
            }
            Strictness::Strict => self.quorums.status(self.counted_slots(), self.unknown),
        }
    }

    /// What to tell the client now: the truth so far.
    #[must_use]
    pub fn response(&self) -> PutResponse {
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

    /// Copies that count toward W.
    #[must_use]
    pub fn counted(&self) -> usize {
        self.counted_slots().count()
    }

    fn counted_slots(&self) -> SlotSet {
        match self.strictness {
            Strictness::Sloppy => self.stored.union(self.on_fallback),
            Strictness::Strict => self.stored,
        }
    }

    /// Slots whose owner may still lack the item, with nobody standing in: to be hinted or left to an exchange.
    #[must_use]
    pub fn final_action(&self) -> Vec<Slot> {
        self.quorums.slots().iter().filter(|slot| self.needs_fallback(*slot)).collect()
    }
}
