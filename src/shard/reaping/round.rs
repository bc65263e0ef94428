//! A round of reaping: its items, what the other owners are asked about them, and what their answers come to.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::replica::ItemKey;
use quorate_protocol::types::{ActorId, Instant, PartitionId};
use quorate_protocol::version::{Siblings, VersionVector};
use quorate_protocol::wire::{Confirmed, Reapable};

use crate::local::Candidate;

/// An item of a round.
#[derive(Debug)]
pub(super) struct Weighed {
    pub(super) candidate: Candidate,
    pub(super) hash: u64,
    pub(super) item: Siblings,
    /// Some clock may still give a stamp that is not above its own: nobody may reap it yet.
    pub(super) is_near: bool,
    /// Its versions were refused, and it knows more than this node's clock covers.
    pub(super) is_left_over: bool,
    pub(super) answers: BTreeMap<u16, Confirmed>,
}

impl Weighed {
    /// What the others' clocks have to cover.
    fn past(&self) -> VersionVector {
        if !self.is_left_over {
            return self.item.context();
        }
        let mut dots = VersionVector::new();
        self.item.versions().iter().for_each(|version| dots.add(version.dot));
        dots
    }

    /// What the answers of the other owners come to, at a settled owner. It `is_unverified` its own copies; the crews
    /// are `whole` if nobody in them was given up; the owners that are not `current` are taking over.
    pub(super) fn ruling(&self, is_unverified: bool, is_whole: bool, current: &[u16]) -> Ruling {
        let all = |fits: &[Confirmed]| self.answers.values().all(|answer| fits.contains(answer));
        let is_obsolete = |answer: &Confirmed| *answer == Confirmed::Obsolete;
        let (is_dead, is_refused) = (self.item.is_deleted(), self.candidate.refused);
        let witnessed = self.answers.values().any(is_obsolete);
        // An owner in doubt is no witness. What this node has is in doubt too, and all who count call it obsolete.
        let is_uncontested = is_refused && witnessed && all(&[Confirmed::Obsolete, Confirmed::Unsure]);
        // Nor is one that is taking over. It may wait for this very value, so it is for the settled ones to say. It
        // never waits for a delete: that stays until it is sure.
        let mut by_settled = self.answers.iter().filter(|(peer, _)| current.contains(peer)).map(|(_, is)| is);
        let is_settled = !is_dead && by_settled.next().is_some_and(is_obsolete) && by_settled.all(is_obsolete);
        let is_alone = witnessed && all(&[Confirmed::Obsolete]);
        let minds_hints = self.is_left_over && is_dead;
        if is_uncontested && (is_unverified || is_settled) || is_alone && !minds_hints {
            return Ruling::Drop;
        }
        // Of what is left over `Same` does not speak for the past: that is enough only where it was reaped before.
        let is_proven = witnessed || !self.is_left_over;
        let confirmed = match is_dead {
            true => is_alone || !self.is_near && is_proven && all(&[Confirmed::Same, Confirmed::Obsolete]),
            false => !is_refused && all(&[Confirmed::Same]),
        };
        if confirmed && !is_unverified && (is_whole || is_refused && witnessed) {
            Ruling::AskMembers
        } else {
            Ruling::Blocked
        }
    }
}

/// What becomes of an item when the other owners have answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ruling {
    /// It was reaped everywhere else.
    Drop,
    /// It may end, unless a member keeps a hint for it.
    AskMembers,
    /// The owners do not agree.
    Blocked,
}

/// How far a round is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RoundStage {
    Reading,
    Safe,
    Owners,
    Members,
}

/// A round under way.
#[derive(Debug)]
pub(super) struct ReapingRound {
    pub(super) number: u64,
    pub(super) partition: PartitionId,
    pub(super) stage: RoundStage,
    /// Copies that are being read.
    pub(super) reading: usize,
    pub(super) items: BTreeMap<ItemKey, Weighed>,
    pub(super) waiting: BTreeSet<u16>,
    /// Who mints for the partition in some running process.
    pub(super) actors: BTreeSet<ActorId>,
    /// An owner keeps hints: what is obsolete is dropped all the same, and nothing is reaped.
    pub(super) is_hinted: bool,
    pub(super) deadline: Instant,
}

impl ReapingRound {
    /// Whether another owner refused one of its items.
    pub(super) fn has_refused(&self) -> bool {
        self.items.values().any(|weighed| weighed.candidate.refused)
    }

    /// What the others are asked about.
    pub(super) fn reapable(&self) -> Vec<Reapable> {
        let reapable = |(key, weighed): (&ItemKey, &Weighed)| Reapable {
            key: key.as_bytes().clone(),
            hash: weighed.hash,
            past: weighed.past(),
        };
        self.items.iter().map(reapable).collect()
    }
}
