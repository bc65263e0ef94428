//! The membership state machine behind a lock. The `gossip` module executes its outputs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use quorate_protocol::membership::{
    GossipCounters, GossipOutput, MemberIds, MemberState, Membership, MembershipConfig,
};
use quorate_protocol::ring::ClusterMetadata;
use quorate_protocol::types::{BootGeneration, Instant, NodeId};
use tokio::sync::Notify;

use crate::clock::Clock;

/// A shared handle to the SWIM failure detector.
#[derive(Debug, Clone)]
pub(crate) struct Gossip(Arc<GossipInner>);

impl Gossip {
    pub(crate) fn new((me, metadata): (NodeId, &ClusterMetadata), generation: BootGeneration, clock: Clock) -> Self {
        let config = MembershipConfig::default();
        let seed = crate::entropy::random();
        let now = clock.now().instant;
        let mut membership = Membership::new(config, me, generation, MemberIds::of(metadata), seed, now);
        membership.set_metadata(now, metadata);
        let membership = Mutex::new(membership);
        Self(Arc::new(GossipInner { clock, membership, down_since: Mutex::default(), notify: Notify::new() }))
    }

    /// Updates the failure detector's member list and metadata digests after a cluster change.
    pub(crate) fn update_metadata(&self, metadata: &ClusterMetadata) {
        let now = self.0.clock.now().instant;
        self.lock().set_metadata(now, metadata);
        self.0.notify.notify_one();
    }

    /// Tells the failure detector that the gossip connection to a member went up or down.
    pub(crate) fn handle_link(&self, node: NodeId, up: bool) {
        let now = self.0.clock.now().instant;
        self.lock().handle_link(now, node, up);
        self.0.notify.notify_one();
    }

    /// Handles a gossip datagram from a member.
    pub(crate) fn handle_datagram(&self, from: NodeId, bytes: &Bytes) {
        let now = self.0.clock.now().instant;
        self.lock().handle_datagram(now, from, bytes);
        self.0.notify.notify_one();
    }

    /// Merges the table of member states that a peer sent in reply to a sync request.
    pub(crate) fn handle_table(&self, from: NodeId, record: &Bytes) {
        let now = self.0.clock.now().instant;
        self.lock().handle_table(now, from, record);
        self.0.notify.notify_one();
    }

    /// Encodes this node's table of member states for a peer's sync request.
    pub(crate) fn table_record(&self) -> Bytes {
        self.lock().table_record()
    }

    /// Returns whether a member is alive, suspect or unreachable, or `None` for an unknown node.
    pub(crate) fn member_state(&self, node: NodeId) -> Option<MemberState> {
        self.lock().state(node)
    }

    /// Records when a member stopped being alive.
    pub(crate) fn record_state_change(&self, node: NodeId, state: MemberState) {
        let mut down_since = self.0.down_since.lock();
        if state == MemberState::Alive {
            down_since.remove(&node);
        } else {
            down_since.entry(node).or_insert(self.0.clock.instant());
        }
    }

    /// Returns the members that are suspect or unreachable, each with the time since it was alive.
    pub(crate) fn down_for(&self) -> Vec<(NodeId, Duration)> {
        let now = self.0.clock.instant();
        let mut down_since = self.0.down_since.lock();
        // The removal of a member is not a change of its state.
        down_since.retain(|node, _| self.member_state(*node).is_some());
        down_since.iter().map(|(node, since)| (*node, now.since(*since))).collect()
    }

    /// Describes how the digests of a peer's member list and partition layout differ from this node's. Returns `None`
    /// if they match.
    pub(crate) fn describe_mismatch(&self, node: NodeId) -> Option<String> {
        let membership = self.lock();
        let (_, theirs) = membership.differing().find(|(member, _)| *member == node)?;
        let ours = membership.metadata_digests();
        let mut mismatches = Vec::new();
        for (what, theirs, ours) in [("roster", theirs.roster, ours.roster), ("layout", theirs.layout, ours.layout)] {
            if theirs != ours {
                mismatches.push(format!("{what} {theirs:016x} (local: {ours:016x})"));
            }
        }
        Some(format!("metadata mismatch: the member has {}", mismatches.join(" and ")))
    }

    /// Returns the number of alive, suspect and unreachable members.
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

    /// Runs the failure detector's timers. Returns its pending outputs and the time until the next deadline.
    pub(crate) fn tick(&self) -> (Vec<GossipOutput>, Duration) {
        let now = self.0.clock.now().instant;
        let mut membership = self.lock();
        membership.handle_tick(now);
        (membership.drain().collect(), membership.next_deadline().since(now))
    }

    /// Waits until the failure detector has received new input.
    pub(crate) async fn notified(&self) {
        self.0.notify.notified().await;
    }

    fn lock(&self) -> MutexGuard<'_, Membership> {
        // The state machine is consistent between inputs, and its tests check for panics. If one happens anyway,
        // continuing is better than running without a failure detector.
        self.0.membership.lock()
    }
}

/// The failure detector state that all [`Gossip`] handles share.
#[derive(Debug)]
struct GossipInner {
    clock: Clock,
    membership: Mutex<Membership>,
    down_since: Mutex<BTreeMap<NodeId, Instant>>,
    /// Wakes the gossip task after an input, which may have produced output or an earlier deadline.
    notify: Notify,
}

/// Returns the name of a member state for status output.
pub(crate) const fn state_name(state: MemberState) -> &'static str {
    match state {
        MemberState::Alive => "alive",
        MemberState::Suspect => "suspect",
        MemberState::Unreachable => "unreachable",
    }
}

/// The number of members in each failure detector state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct MemberCounts {
    /// Members that reply to probes.
    pub(crate) alive: u64,
    /// Members that missed a probe but can still refute the suspicion.
    pub(crate) suspect: u64,
    /// Members that did not refute a suspicion in time.
    pub(crate) unreachable: u64,
}
