//! Probes: whom to ask next, what is being waited for, and what is being asked on behalf of others.

use std::collections::{BTreeMap, VecDeque};

use rand_core::Rng;

use super::table::MemberIndex;
use crate::types::Instant;

/// Probes made at once for others: with k = 3 helpers each node serves 3 a second of a whole cluster in trouble, so
/// this is a minute and more of the worst; the asker of one that is refused takes it for a missing nack.
pub(super) const RELAYS_MAX: usize = 256;

/// The order in which members are probed: each once in a round, every round shuffled anew, so that a dead member is
/// found within two rounds at the latest (SWIM 4.3).
#[derive(Debug, Clone, Default)]
pub(super) struct ProbeOrder {
    order: Vec<MemberIndex>,
    next: usize,
}

impl ProbeOrder {
    pub(super) fn new(members: usize) -> Self {
        Self { order: (0..members).map(MemberIndex::new).collect(), next: members }
    }

    /// The next member, this node included.
    pub(super) fn next(&mut self, rng: &mut impl Rng) -> Option<MemberIndex> {
        if self.next >= self.order.len() {
            for last in (1..self.order.len()).rev() {
                self.order.swap(last, random_below(rng, last + 1));
            }
            self.next = 0;
        }
        let member = self.order.get(self.next).copied();
        self.next += 1;
        member
    }
}

/// A number below `bound`, which is at least 1.
pub(super) fn random_below(rng: &mut impl Rng, bound: usize) -> usize {
    let wide = u128::from(rng.next_u64()) * bound as u128;
    usize::try_from(wide >> 64).expect("below a usize")
}

/// What the prober waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProbeStage {
    /// The member's own answer.
    Direct {
        /// When the helpers are asked.
        deadline: Instant,
    },
    /// An answer by way of the helpers.
    Indirect {
        /// Helpers asked.
        requested: u32,
        /// Helpers that said in time that they got no answer.
        nacks: u32,
    },
}

/// The probe that is under way.
#[derive(Debug, Clone)]
pub(super) struct Probe {
    pub(super) target: MemberIndex,
    pub(super) sequence: u32,
    pub(super) stage: ProbeStage,
    pub(super) started_at: Instant,
    /// When silence has become a failure.
    pub(super) deadline: Instant,
}

/// A ping sent for somebody else.
#[derive(Debug, Clone, Copy)]
pub(super) struct RelayedProbe {
    pub(super) requester: MemberIndex,
    pub(super) requester_sequence: u32,
    pub(super) target: MemberIndex,
}

/// The pings sent for others, by their sequence and in the order in which nacks are due.
#[derive(Debug, Clone, Default)]
pub(super) struct RelayedProbes {
    pending: BTreeMap<u32, RelayedProbe>,
    due: VecDeque<(Instant, u32)>,
}

impl RelayedProbes {
    pub(super) fn is_full(&self) -> bool {
        self.due.len() >= RELAYS_MAX
    }

    /// Opens one; all wait equally long, so the last opened is the last due.
    pub(super) fn insert(&mut self, sequence: u32, relay: RelayedProbe, nack_at: Instant) {
        assert!(!self.is_full(), "the caller refuses what is beyond the bound");
        self.pending.insert(sequence, relay);
        self.due.push_back((nack_at, sequence));
    }

    /// The target answered.
    pub(super) fn complete(&mut self, sequence: u32, target: MemberIndex) -> Option<RelayedProbe> {
        self.pending.get(&sequence).filter(|relay| relay.target == target)?;
        self.pending.remove(&sequence)
    }

    /// Takes one whose target has not answered in time. Those that were answered fall out of the queue here.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<RelayedProbe> {
        while self.due.front().is_some_and(|(due, _)| *due <= now) {
            let Some((_, sequence)) = self.due.pop_front() else { break };
            if let Some(relay) = self.pending.remove(&sequence) {
                return Some(relay);
            }
        }
        None
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.due.front().map(|(due, _)| *due)
    }

    pub(super) fn clear(&mut self) {
        self.pending.clear();
        self.due.clear();
    }
}
