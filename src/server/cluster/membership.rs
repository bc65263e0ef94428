//! What this node believes of the members: the membership machine behind its lock. `gossip` carries out what it wants.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::membership::{Config, GossipCounters, GossipOutput, MemberIds, Membership, Standing};
use quorate_protocol::ring::Charter;
use quorate_protocol::types::{BootGeneration, NodeId};
use tokio::sync::Notify;

use crate::clock::Clock;
use crate::metrics::Standings;

/// The machine, shared by the tasks of the control thread. Clones are the same one.
#[derive(Debug, Clone)]
pub(crate) struct Gossip(Arc<Inner>);

impl Gossip {
    pub(crate) fn new((me, charter): (NodeId, &Charter), generation: BootGeneration, clock: Clock) -> Self {
        let (config, seed, now) = (Config::default(), crate::entropy::random(), clock.now().instant);
        let mut machine = Membership::new(config, me, generation, members_of(charter), seed, now);
        let (roster, layout) = charter.digests();
        machine.set_digests(roster, layout);
        Self(Arc::new(Inner { clock, machine: Mutex::new(machine), nudged: Notify::new() }))
    }

    /// The cluster has changed: others are members, or another layout is wanted.
    pub(crate) fn follow(&self, charter: &Charter) {
        let (now, (roster, layout)) = (self.0.clock.now().instant, charter.digests());
        let mut machine = self.lock();
        let members = members_of(charter);
        if machine.members().map(|(node, _)| node).ne(members.ids().iter().copied()) {
            machine.set_roster(now, members);
        }
        machine.set_digests(roster, layout);
        drop(machine);
        self.0.nudged.notify_one();
    }

    /// A member's link came up or broke.
    pub(crate) fn link(&self, node: NodeId, up: bool) {
        let now = self.0.clock.now().instant;
        self.lock().handle_link(now, node, up);
        self.0.nudged.notify_one();
    }

    /// A member sent a datagram.
    pub(crate) fn datagram(&self, from: NodeId, bytes: &Bytes) {
        let now = self.0.clock.now().instant;
        self.lock().handle_datagram(now, from, bytes);
        self.0.nudged.notify_one();
    }

    /// A member sent the table that it was asked for.
    pub(crate) fn table(&self, from: NodeId, record: &Bytes) {
        let now = self.0.clock.now().instant;
        self.lock().handle_table(now, from, record);
        self.0.nudged.notify_one();
    }

    /// This node's table, for a member that asks.
    pub(crate) fn record(&self) -> Bytes {
        self.lock().table_record()
    }

    /// What is believed of a member.
    pub(crate) fn standing(&self, node: NodeId) -> Option<Standing> {
        self.lock().standing(node)
    }

    /// What a member has that this node has not, in words; none while both have the same roster and layout.
    pub(crate) fn difference(&self, node: NodeId) -> Option<String> {
        let machine = self.lock();
        let (_, theirs) = machine.differing().find(|(member, _)| *member == node)?;
        let ours = machine.records();
        let mut words = Vec::new();
        for (what, theirs, ours) in [("roster", theirs.roster, ours.roster), ("layout", theirs.layout, ours.layout)] {
            if theirs != ours {
                words.push(format!("{what} {theirs:016x}, not {ours:016x} as here"));
            }
        }
        Some(format!("it has {}", words.join(" and ")))
    }

    /// How many members are believed to be what.
    pub(crate) fn standings(&self) -> Standings {
        let mut count = Standings::default();
        for (_, standing) in self.lock().members() {
            match standing {
                Standing::Alive => count.alive += 1,
                Standing::Suspect => count.suspect += 1,
                Standing::Unreachable => count.unreachable += 1,
            }
        }
        count
    }

    pub(crate) fn counters(&self) -> GossipCounters {
        self.lock().counters()
    }

    /// Does what is due: what is to be carried out, and how long it is until more is due.
    pub(crate) fn tick(&self) -> (Vec<GossipOutput>, Duration) {
        let now = self.0.clock.now().instant;
        let mut machine = self.lock();
        machine.handle_tick(now);
        (machine.drain().collect(), machine.next_deadline().since(now))
    }

    /// Waits until something has come in.
    pub(crate) async fn nudged(&self) {
        self.0.nudged.notified().await;
    }

    fn lock(&self) -> MutexGuard<'_, Membership> {
        // The machine is whole between two inputs, and an input that panicked is a defect that the tests of the machine
        // look for; going on is better than a node without a detector.
        self.0.machine.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug)]
struct Inner {
    clock: Clock,
    machine: Mutex<Membership>,
    /// Something came in: there may be something to send, or something due earlier.
    nudged: Notify,
}

fn members_of(charter: &Charter) -> MemberIds {
    MemberIds::new(charter.roster().members().iter().map(|member| member.id))
}

/// A standing as people and scripts see it.
pub(crate) const fn name_of(standing: Standing) -> &'static str {
    match standing {
        Standing::Alive => "alive",
        Standing::Suspect => "suspect",
        Standing::Unreachable => "unreachable",
    }
}
