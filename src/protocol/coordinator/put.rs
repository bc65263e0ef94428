//! Whether a write has copies enough, and where they are.

use super::{Enough, Quorums, Slot, Slots};
use crate::types::Strictness;

/// One replica's answer to a merge, or a stand-in's to a hint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Copied {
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
pub enum Holder {
    /// The slot's owner.
    Owner,
    /// An owner too, which counts for one of another crew: a read quorum of that crew may do without it.
    Lent,
    /// A fallback that keeps it as a hint, by the caller's number for it.
    StandIn(u16),
}

/// A confirmed copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Copy {
    /// Whose copy it is, or whose it stands for.
    pub slot: Slot,
    /// Who holds it.
    pub holder: Holder,
    /// It survives a power loss of its holder.
    pub fsynced: bool,
}

/// What to tell the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PutResponse {
    /// W copies exist.
    Reply {
        /// In the order in which they were confirmed.
        copies: Vec<Copy>,
    },
    /// They do not, as far as is known.
    Fail {
        /// Copies that were confirmed all the same: from them the write may still surface.
        copies: Vec<Copy>,
    },
}

/// The decision of one write (Dynamo 4.6). A slot counts once, by its owner's copy or, when the request is sloppy, by
/// that of a stand-in; and it counts in every crew that has the slot's owner.
#[derive(Debug, Clone)]
pub struct Put {
    quorums: Quorums,
    strictness: Strictness,
    /// Owners that hold the item.
    stored: Slots,
    /// Owners that did not answer, or refused.
    unknown: Slots,
    /// Slots for which a stand-in holds it.
    stood_in: Slots,
    /// Slots for which nobody is left to ask.
    exhausted: Slots,
    /// Who was asked to stand in, and has not answered.
    asked: Vec<(Slot, u16)>,
    copies: Vec<Copy>,
}

impl Put {
    /// A write that needs `w` of `n` copies.
    #[must_use]
    pub fn new(n: u8, w: u8, strictness: Strictness) -> Self {
        Self::joint(Quorums::of_one(n, w), strictness)
    }

    /// A write to a partition that may be on the move.
    #[must_use]
    pub fn joint(quorums: Quorums, strictness: Strictness) -> Self {
        let none = Slots::default();
        let copies = Vec::with_capacity(quorums.slots().count());
        let (stored, unknown, stood_in, exhausted) = (none, none, none, none);
        Self { quorums, strictness, stored, unknown, stood_in, exhausted, asked: Vec::new(), copies }
    }

    /// Takes an owner's answer. A copy confirmed after an unknown counts: the owner was only late.
    pub fn add_result(&mut self, slot: Slot, result: Copied) {
        match result {
            _ if self.stored.has(slot) => {}
            Copied::Unknown => self.unknown.add(slot),
            Copied::Stored { fsynced } => {
                self.unknown.remove(slot);
                self.stored.add(slot);
                self.copies.push(Copy { slot, holder: Holder::Owner, fsynced });
            }
        }
    }

    /// An owner cannot be reached any more. What it confirmed is unknown again: the write is not acknowledged yet, and
    /// its holder may come back without its disk.
    pub fn take_back(&mut self, slot: Slot) {
        if self.stored.has(slot) {
            self.stored.remove(slot);
            self.copies.retain(|copy| copy.slot != slot || copy.holder != Holder::Owner);
        }
    }

    /// The same of a stand-in.
    pub fn take_back_stand_in(&mut self, by: u16) {
        let kept = |copy: &&Copy| copy.holder == Holder::StandIn(by);
        let Some(slot) = self.copies.iter().find(kept).map(|copy| copy.slot) else { return };
        self.copies.retain(|copy| copy.holder != Holder::StandIn(by));
        self.ask_stand_in(slot, by);
    }

    /// Notes who is asked to stand in for a slot's owner.
    pub fn ask_stand_in(&mut self, slot: Slot, by: u16) {
        self.forget_stand_in(slot);
        self.asked.push((slot, by));
    }

    /// Notes that nobody is left to stand in for a slot's owner.
    pub fn exhaust_stand_ins(&mut self, slot: Slot) {
        self.forget_stand_in(slot);
        self.exhausted.add(slot);
    }

    fn forget_stand_in(&mut self, slot: Slot) {
        self.stood_in.remove(slot);
        self.exhausted.remove(slot);
        self.asked.retain(|(asked, _)| *asked != slot);
    }

    /// Takes a stand-in's answer; the slot it stood in for, if it was asked for one and now somebody else has to be.
    pub fn add_stand_in(&mut self, by: u16, result: Copied) -> Option<Slot> {
        let slot = self.asked.iter().filter(|(_, asked)| *asked == by).map(|(slot, _)| *slot).min()?;
        self.forget_stand_in(slot);
        match result {
            Copied::Stored { fsynced } => {
                self.stood_in.add(slot);
                self.copies.push(Copy { slot, holder: Holder::StandIn(by), fsynced });
                None
            }
            Copied::Unknown => Some(slot),
        }
    }

    /// Whether the slot's owner has answered, usefully or not.
    #[must_use]
    pub const fn has_answered(&self, slot: Slot) -> bool {
        self.stored.or(self.unknown).has(slot)
    }

    /// Whether the slot's owner holds the item.
    #[must_use]
    pub const fn is_stored(&self, slot: Slot) -> bool {
        self.stored.has(slot)
    }

    /// Whether the slot has neither its owner's copy nor somebody who stands in, or was asked to.
    #[must_use]
    pub fn lacks_stand_in(&self, slot: Slot) -> bool {
        let is_asked = self.asked.iter().any(|(asked, _)| *asked == slot);
        !is_asked && !self.stored.or(self.stood_in).or(self.exhausted).has(slot)
    }

    /// Whether nothing is being waited for: each slot has a copy, or nobody left who could make one. A failed write is
    /// reported only then, or when its time is over: "how many copies exist" must count those that are just being made.
    #[must_use]
    pub fn all_answered(&self) -> bool {
        // An owner whom nobody could stand in for may still be only late.
        let given_up = self.unknown.and(self.exhausted);
        let all = self.quorums.slots();
        self.stored.or(self.stood_in).or(given_up).and(all) == all
    }

    /// Whether the quorum is met, can be, or cannot be.
    #[must_use]
    pub fn enough(&self) -> Enough {
        match self.strictness {
            Strictness::Sloppy => {
                let hopeless = self.unknown.and(self.exhausted).without(self.counting());
                self.quorums.enough_with_lent(self.counting(), hopeless)
            }
            Strictness::Strict => self.quorums.enough(self.counting(), self.unknown),
        }
    }

    /// What to tell the client now: the truth so far.
    #[must_use]
    pub fn response(&self) -> PutResponse {
        let mut copies = self.copies.clone();
        match self.enough() {
            Enough::Met => {
                let lent = self.quorums.lent(self.counting());
                let stands_in = |copy: &&mut Copy| copy.holder == Holder::Owner && lent.has(copy.slot);
                copies.iter_mut().filter(stands_in).for_each(|copy| copy.holder = Holder::Lent);
                PutResponse::Reply { copies }
            }
            Enough::Wait | Enough::Failed => PutResponse::Fail { copies },
        }
    }

    /// Copies that count toward W.
    #[must_use]
    pub fn counted(&self) -> usize {
        self.counting().count()
    }

    fn counting(&self) -> Slots {
        match self.strictness {
            Strictness::Sloppy => self.stored.or(self.stood_in),
            Strictness::Strict => self.stored,
        }
    }

    /// Slots whose owner may still lack the item, with nobody standing in: to be hinted or left to an exchange.
    #[must_use]
    pub fn final_action(&self) -> Vec<Slot> {
        self.quorums.slots().iter().filter(|slot| self.lacks_stand_in(*slot)).collect()
    }
}
