//! A test cluster of failure detectors, with virtual time and links that can be blocked.

mod known_bugs;
mod properties;
mod state_machine;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use super::{GossipOutput, MemberIds, MemberState, Membership, MembershipConfig, SyncTopic};
use crate::types::{BootGeneration, Instant, NodeId};

/// One-way latency of every datagram.
const LATENCY: Duration = Duration::from_millis(1);

pub(super) fn id(number: u64) -> NodeId {
    NodeId::new(u128::from(number) << 64 | 7)
}

pub(super) fn seed(number: u64) -> [u8; 32] {
    let mut seed = [1; 32];
    seed[..8].copy_from_slice(&number.to_be_bytes());
    seed
}

pub(super) fn at(millis: u64) -> Instant {
    Instant::from_nanos(millis * 1_000_000)
}

/// Creates a failure detector for the roster `0..members`, with all links up.
pub(super) fn new_membership(me: u64, members: u64, now: Instant) -> Membership {
    let roster = MemberIds::new((0..members).map(id));
    let mut membership =
        Membership::new(MembershipConfig::default(), id(me), BootGeneration::new(1), roster, seed(me), now);
    for other in (0..members).filter(|other| *other != me) {
        membership.handle_link(now, id(other), true);
    }
    membership
}

/// Drains the outputs of `membership` and returns the datagrams among them.
pub(super) fn take_datagrams(membership: &mut Membership) -> Vec<(NodeId, Bytes)> {
    let outputs: Vec<_> = membership.drain().collect();
    let send = |output| match output {
        GossipOutput::Send { to, bytes } => Some((to, bytes)),
        GossipOutput::Changed { .. } | GossipOutput::Fetch { .. } => None,
    };
    outputs.into_iter().filter_map(send).collect()
}

/// A set of failure detectors connected by a simulated network.
pub(super) struct TestCluster {
    pub(super) now: Instant,
    pub(super) nodes: BTreeMap<u64, Membership>,
    members: u64,
    in_flight: BTreeMap<(Instant, u64), (u64, u64, Bytes)>,
    serial: u64,
    /// Directed links that drop all datagrams.
    pub(super) blocked_links: BTreeSet<(u64, u64)>,
    /// All state changes in order, as (observer, subject, new state).
    pub(super) changes: Vec<(u64, u64, MemberState)>,
    pub(super) datagrams: u64,
}

impl TestCluster {
    pub(super) fn new(members: u64) -> Self {
        let mut cluster = Self {
            now: at(0),
            nodes: BTreeMap::new(),
            members,
            in_flight: BTreeMap::new(),
            serial: 0,
            blocked_links: BTreeSet::new(),
            changes: Vec::new(),
            datagrams: 0,
        };
        for me in 0..members {
            cluster.start(me, 1);
        }
        cluster
    }

    /// Starts or restarts a member, with all links up.
    pub(super) fn start(&mut self, me: u64, generation: u64) {
        let roster = MemberIds::new((0..self.members).map(id));
        let generation_of = BootGeneration::new(generation);
        let seed = seed(me + generation * 1_000_003);
        let mut membership =
            Membership::new(MembershipConfig::default(), id(me), generation_of, roster, seed, self.now);
        for other in (0..self.members).filter(|other| *other != me) {
            membership.handle_link(self.now, id(other), true);
            if let Some(other) = self.nodes.get_mut(&other) {
                other.handle_link(self.now, id(me), false);
                other.handle_link(self.now, id(me), true);
            }
        }
        self.nodes.insert(me, membership);
    }

    pub(super) fn stop(&mut self, me: u64) {
        self.nodes.remove(&me);
    }

    /// Blocks or unblocks all links to and from the given members.
    pub(super) fn set_isolated(&mut self, members: impl IntoIterator<Item = u64>, cut: bool) {
        for me in members {
            if cut {
                let others = (0..self.members).filter(|other| *other != me);
                self.blocked_links.extend(others.flat_map(|other| [(me, other), (other, me)]));
            } else {
                self.blocked_links.retain(|(from, to)| *from != me && *to != me);
            }
        }
    }

    pub(super) fn number(node: NodeId) -> u64 {
        u64::try_from(node.as_u128() >> 64).expect("node ID was created by id()")
    }

    pub(super) fn run(&mut self, duration: Duration) {
        let end = self.now.after(duration);
        loop {
            let tick = self.nodes.iter().map(|(me, membership)| (membership.next_deadline(), *me)).min();
            let arrival = self.in_flight.keys().next().copied();
            let next = [tick.map(|(at, _)| at), arrival.map(|(at, _)| at)].into_iter().flatten().min();
            let Some(next) = next.filter(|next| *next <= end) else { break };
            self.now = self.now.max(next);
            let me = if let Some(key) = arrival.filter(|(at, _)| *at <= next) {
                let (from, to, bytes) = self.in_flight.remove(&key).expect("datagram is in flight");
                let Some(membership) = self.nodes.get_mut(&to) else { continue };
                membership.handle_datagram(self.now, id(from), &bytes);
                to
            } else {
                let (_, me) = tick.expect("next event is a tick");
                self.nodes.get_mut(&me).expect("node is running").handle_tick(self.now);
                me
            };
            self.apply_outputs(me);
        }
        self.now = end;
    }

    pub(super) fn apply_outputs(&mut self, me: u64) {
        let outputs: Vec<_> = self.nodes.get_mut(&me).map_or_default(|membership| membership.drain().collect());
        for output in outputs {
            match output {
                GossipOutput::Send { to, bytes } => {
                    assert!(bytes.len() <= super::DATAGRAM_BYTES_MAX);
                    self.datagrams += 1;
                    let to = Self::number(to);
                    if !self.blocked_links.contains(&(me, to)) {
                        self.serial += 1;
                        self.in_flight.insert((self.now.after(LATENCY), self.serial), (me, to, bytes));
                    }
                }
                GossipOutput::Changed { node, state } => self.changes.push((me, Self::number(node), state)),
                GossipOutput::Fetch { from, topic } => self.fetch(me, from, topic),
            }
        }
    }

    fn fetch(&mut self, me: u64, from: NodeId, topic: SyncTopic) {
        let other = Self::number(from);
        let open = !self.blocked_links.contains(&(me, other)) && !self.blocked_links.contains(&(other, me));
        if open
            && topic == SyncTopic::Table
            && let Some(record) = self.nodes.get(&other).map(Membership::table_record)
            && let Some(membership) = self.nodes.get_mut(&me)
        {
            membership.handle_table(self.now, from, &record);
            self.apply_outputs(me);
        }
    }

    /// Returns the state of member `of` as seen by each other running member.
    pub(super) fn states_of(&self, of: u64) -> Vec<MemberState> {
        let others = self.nodes.iter().filter(|(me, _)| **me != of);
        others.map(|(_, membership)| membership.state(id(of)).expect("node is on the roster")).collect()
    }

    pub(super) fn all_report(&self, of: u64, state: MemberState) -> bool {
        self.states_of(of).iter().all(|known_version| *known_version == state)
    }

    pub(super) fn all_alive(&self) -> bool {
        (0..self.members).all(|of| self.all_report(of, MemberState::Alive))
    }
}
