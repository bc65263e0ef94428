//! The order of probe targets, the probe in progress, and the probes relayed for other members.

use std::collections::{BTreeMap, VecDeque};

use rand_core::Rng;

use super::table::MemberIndex;
use crate::types::Instant;

/// Maximum number of concurrent probes relayed for other members.
///
/// With three indirect probes per failed direct probe, each node relays about three per second even if all direct
/// probes in the cluster fail, so the limit covers more than a minute of them. The requester counts a rejected request
/// as a missing nack.
pub(super) const RELAYS_MAX: usize = 256;

/// The round-robin order in which members are probed. Every round is reshuffled, and a failed member is probed within
/// two rounds (SWIM, section 4.3).
#[derive(Debug, Clone, Default)]
pub(super) struct ProbeOrder {
    order: Vec<MemberIndex>,
    next: usize,
}

impl ProbeOrder {
    pub(super) fn new(members: usize) -> Self {
        Self { order: (0..members).map(MemberIndex::new).collect(), next: members }
    }

    /// Returns the next member in the round-robin probe order, which may be this node.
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

/// Returns a random number in `0..bound`. `bound` must be at least 1.
pub(super) fn random_below(rng: &mut impl Rng, bound: usize) -> usize {
    let wide = u128::from(rng.next_u64()) * bound as u128;
    usize::try_from(wide >> 64).expect("result is below a usize bound")
}

/// The stage of a SWIM probe: waiting for a direct ack or for an indirect one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProbeStage {
    /// Waiting for the target's own ack.
    Direct {
        /// The time at which indirect probing starts.
        deadline: Instant,
    },
    /// Waiting for an ack relayed by another member.
    Indirect {
        /// The number of members that were asked to probe the target on this node's behalf.
        requested: u32,
        /// The number of nacks received from the relaying members.
        nacks: u32,
    },
}

/// A failure detector probe of one member that is in progress.
#[derive(Debug, Clone)]
pub(super) struct Probe {
    pub(super) target: MemberIndex,
    pub(super) sequence: u32,
    pub(super) stage: ProbeStage,
    /// The time at which the probe fails if no ack has arrived.
    pub(super) deadline: Instant,
}

/// A ping that this node sent on behalf of another member, as a SWIM indirect probe.
#[derive(Debug, Clone, Copy)]
pub(super) struct RelayedProbe {
    pub(super) requester: MemberIndex,
    pub(super) requester_sequence: u32,
    pub(super) target: MemberIndex,
}

/// The outstanding pings sent on behalf of other members, indexed by sequence number and by nack deadline.
#[derive(Debug, Clone, Default)]
pub(super) struct RelayedProbes {
    pending: BTreeMap<u32, RelayedProbe>,
    due: VecDeque<(Instant, u32)>,
}

impl RelayedProbes {
    pub(super) fn is_full(&self) -> bool {
        self.due.len() >= RELAYS_MAX
    }

    /// Adds a relayed probe. All have the same timeout, so insertion order is deadline order.
    pub(super) fn insert(&mut self, sequence: u32, relay: RelayedProbe, nack_at: Instant) {
        assert!(!self.is_full(), "caller must check is_full before inserting");
        self.pending.insert(sequence, relay);
        self.due.push_back((nack_at, sequence));
    }

    /// Removes and returns the relayed probe that an ack from `target` with this `sequence` completes.
    pub(super) fn complete(&mut self, sequence: u32, target: MemberIndex) -> Option<RelayedProbe> {
        self.pending.get(&sequence).filter(|relay| relay.target == target)?;
        self.pending.remove(&sequence)
    }

    /// Removes and returns a relayed probe whose nack is due. Also discards the deadlines of completed probes.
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
