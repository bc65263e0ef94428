//! What this node believes of the members: the membership machine behind its lock. `gossip` carries out what it wants.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::membership::{
    GossipCounters, GossipOutput, MemberIds, MemberState, Membership, MembershipConfig,
};
use quorate_protocol::ring::ClusterMetadata;
use quorate_protocol::types::{BootGeneration, NodeId};
use tokio::sync::Notify;

use crate::clock::Clock;
use crate::metrics::MemberCounts;

/// The machine, shared by the tasks of the control thread. Clones are the same one.
#[derive(Debug, Clone)]
pub(crate) struct Gossip(Arc<GossipInner>);

impl Gossip {
    pub(crate) fn new((me, metadata): (NodeId, &ClusterMetadata), generation: BootGeneration, clock: Clock) -> Self {
        let (config, seed, now) = (MembershipConfig::default(), crate::entropy::random(), clock.now().instant);
        let mut membership = Membership::new(config, me, generation, member_ids(metadata), seed, now);
        let (roster, layout) = metadata.digests();
        membership.set_digests(roster, layout);
        Self(Arc::new(GossipInner { clock, membership: Mutex::new(membership), notify: Notify::new() }))
    }

    /// The cluster has changed: others are members, or another layout is wanted.
    pub(crate) fn update_metadata(&self, metadata: &ClusterMetadata) {
        let (now, (roster, layout)) = (self.0.clock.now().instant, metadata.digests());
        let mut membership = self.lock();
        let members = member_ids(metadata);
        if membership.members().map(|(node, _)| node).ne(members.ids().iter().copied()) {
            membership.set_roster(now, members);
        }
        membership.set_digests(roster, layout);
        drop(membership);
        self.0.notify.notify_one();
    }

    /// A member's link came up or broke.
    pub(crate) fn handle_link(&self, node: NodeId, up: bool) {
        let now = self.0.clock.now().instant;
        self.lock().handle_link(now, node, up);
        self.0.notify.notify_one();
    }

    /// A member sent a datagram.
    pub(crate) fn handle_datagram(&self, from: NodeId, bytes: &Bytes) {
        let now = self.0.clock.now().instant;
        self.lock().handle_datagram(now, from, bytes);
        self.0.notify.notify_one();
    }

    /// A member sent the table that it was asked for.
    pub(crate) fn handle_table(&self, from: NodeId, record: &Bytes) {
        let now = self.0.clock.now().instant;
        self.lock().handle_table(now, from, record);
        self.0.notify.notify_one();
    }

    /// This node's table, for a member that asks.
    pub(crate) fn table_record(&self) -> Bytes {
        self.lock().table_record()
    }

    /// What is believed of a member.
    pub(crate) fn member_state(&self, node: NodeId) -> Option<MemberState> {
        self.lock().state(node)
    }

    /// What a member has that this node has not, in words; none while both have the same roster and layout.
    pub(crate) fn describe_mismatch(&self, node: NodeId) -> Option<String> {
        let membership = self.lock();
        let (_, theirs) = membership.differing().find(|(member, _)| *member == node)?;
        let ours = membership.metadata_digests();
        let mut mismatches = Vec::new();
        for (what, theirs, ours) in [("roster", theirs.roster, ours.roster), ("layout", theirs.layout, ours.layout)] {
            if theirs != ours {
                mismatches.push(format!("{what} {theirs:016x}, not {ours:016x} as here"));
            }
        }
        Some(format!("it has {}", mismatches.join(" and ")))
    }

    /// How many members are believed to be what.
    pub(crate) fn member_counts(&self) -> MemberCounts {
        let mut count = MemberCounts::default();
        for (_, state) in self.lock().members() {
            match state {
                MemberState::Alive => count.alive += 1,
                MemberState::Suspect => count.suspect += 1,
                MemberState::Unreachable => count.unreachable += 1,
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
        let mut membership = self.lock();
        membership.handle_tick(now);
        (membership.drain().collect(), membership.next_deadline().since(now))
    }

    /// Waits until something has come in.
    pub(crate) async fn notified(&self) {
        self.0.notify.notified().await;
    }

    fn lock(&self) -> MutexGuard<'_, Membership> {
        // The machine is whole between two inputs, and an input that panicked is a defect that the tests of the machine
        // look for; going on is better than a node without a detector.
        self.0.membership.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug)]
struct GossipInner {
    clock: Clock,
    membership: Mutex<Membership>,
    /// Something came in: there may be something to send, or something due earlier.
    notify: Notify,
}

fn member_ids(metadata: &ClusterMetadata) -> MemberIds {
    MemberIds::new(metadata.roster().members().iter().map(|member| member.id))
}

/// A standing as people and scripts see it.
pub(crate) const fn state_name(state: MemberState) -> &'static str {
    match state {
        MemberState::Alive => "alive",
        MemberState::Suspect => "suspect",
        MemberState::Unreachable => "unreachable",
    }
}
