//! Failure detection by SWIM with the Lifeguard extensions (Dynamo 4.8.3 describes the need).
//!
//! The protocol follows Das, Gupta and Motivala, "SWIM", DSN 2002, and Dadgar, Phillips and Currey, "Lifeguard",
//! DSN 2018. Parameters and formulas follow `HashiCorp`'s memberlist.
//!
//! In each interval, a node pings the next member of a shuffled round. If the member does not respond, the node pings
//! it indirectly through three other members. If that also fails, the member becomes suspect, and the suspicion is
//! broadcast. A suspect that does not refute in time becomes unreachable. Updates are piggybacked on pings and sent in
//! gossip rounds.
//!
//! ```text
//!            no direct or indirect response              not refuted in time
//!     Alive ----------------------------------> Suspect ---------------------> Unreachable
//!       ^                                          |                                |
//!       +---- update with a newer MemberVersion ---+--------------------------------+
//! ```
//!
//! A [`MemberVersion`] is a pair of boot generation and incarnation. A restart therefore supersedes all updates about
//! the previous process. A node that learns of an accusation against its current version increments its incarnation.
//!
//! # Differences from SWIM
//!
//! - The roster defines membership. This state machine only reports which members respond, and it retries unreachable
//!   members indefinitely.
//! - Every message carries the sender's version and digests of the roster, the layout and the member table. A node
//!   uses them to detect updates that gossip missed, and fetches those over a stream.
//! - Every message to an accused member carries the accusation, so that the member can refute it immediately.
//! - A link that is not yet established does not count as a failed probe.
//! - A late tick extends every suspicion by the delay, because it was this node that stalled.
//! - A member whose table marks most of the cluster unreachable is assumed to have been cut off. The accusations in
//!   that table are not adopted.
//!
//! # Measurements
//!
//! These results use virtual time and 1% datagram loss, so they depend on the seeds and not on the machine. They are
//! from the scenarios that `tests/sim/tests/detector.rs` asserts, on 2026-11-25. `quorate sim --detector` also runs one
//! with 5,000 nodes.
//!
//! ```text
//!   100 nodes, 4 overloaded: times that a healthy member marks another
//!     healthy one unreachable in 600 s; seeds 1, 2, 3                       0, 0, 0
//!   100 nodes: time until all know of a crash, median of 30                 9.4 s
//!   1,000 nodes: time until all know of a crash                             13.9, 15.3, 13.2 s
//!   1,000 nodes: time until an update reaches 99%                           0.4, 0.4, 0.4 s
//!   bytes per node and second, 10 / 30 / 100 / 300 / 1,000 nodes            96, 100, 100, 99, 99
//! ```
//!
//! # Limitations
//!
//! A [`MemberState`] is advice for routing and never affects ownership. Any holder of a member's certificate is
//! trusted. It can accuse other members, which costs them one refutation per accusation, but it cannot impersonate
//! another member.
//!
//! # Modules
//!
//! | Module | Contents |
//! |---|---|
//! | `config` | Intervals and limits |
//! | `table` | The record of each member, and the digest of all records |
//! | `message` | Encoding of datagrams and of the table |
//! | `dissemination` | The queue of updates to broadcast |
//! | `suspicion` | The time that a suspect has to refute |
//! | `health` | Lifeguard's local health score |
//! | `probe`, `retry` | Selection and tracking of probes, and retries of unreachable members |
//! | `tick` | Timer-driven work: probes, gossip rounds and timeouts |
//! | `inbound` | Handling of received datagrams and tables |
//! | `counters` | Counters for metrics and tests |
//! | `clock_skew` | Comparison of this node's wall clock with the majority, independent of SWIM |

mod clock_skew;
mod config;
mod counters;
mod dissemination;
mod health;
mod inbound;
mod message;
mod probe;
mod retry;
mod suspicion;
mod table;
mod tick;

pub use clock_skew::{ClockBounds, ClockReading, ClockSkew};
pub use config::{DATAGRAM_BYTES_MAX, MEMBERS_MAX, MembershipConfig};
pub use counters::GossipCounters;
pub use message::RECORD_BYTES_MAX;
pub use table::{MemberIds, MemberState, MemberVersion};

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use rand_core::SeedableRng;
use rand_xoshiro::Xoshiro256PlusPlus;

use self::dissemination::BroadcastQueue;
use self::health::LocalHealth;
use self::message::{DatagramBuilder, GossipDigests, MemberUpdate, MessageKind};
use self::probe::{Probe, ProbeOrder, RelayedProbes};
use self::retry::{RetrySchedule, jittered};
use self::suspicion::{SuspicionTimeout, Suspicions};
use self::table::{MemberIndex, MemberTable};
use crate::ring::ClusterMetadata;
use crate::types::{BootGeneration, Instant, NodeId};

/// An action that the failure detector requests from its caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GossipOutput {
    /// Send a gossip datagram. If the recipient is not connected, the caller drops the datagram and tries to connect.
    Send {
        /// The recipient.
        to: NodeId,
        /// The encoded datagram, at most [`DATAGRAM_BYTES_MAX`] bytes.
        bytes: Bytes,
    },
    /// A member became alive, suspect or unreachable.
    Changed {
        /// The member whose state changed.
        node: NodeId,
        /// The member's new state.
        state: MemberState,
    },
    /// A member's digest of some cluster state differs from this node's. Fetch that state from the member over a stream
    /// and merge it.
    Fetch {
        /// The member from which to fetch the differing cluster state.
        from: NodeId,
        /// The kind of cluster state to fetch.
        topic: SyncTopic,
    },
}

/// A kind of cluster state that members compare by digest and fetch when it differs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SyncTopic {
    /// The list of members, which the caller stores.
    Roster,
    /// The partition layout, which the caller stores.
    Layout,
    /// The table of member states. Pass the peer's [`Membership::table_record`] to [`Membership::handle_table`].
    Table,
}

/// The digests of a node's member list and partition layout, which gossip compares to detect outdated cluster metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MetadataDigests {
    /// The digest of the cluster's member list.
    pub roster: u64,
    /// The digest of the assignment of partitions to nodes.
    pub layout: u64,
}

/// The SWIM failure detector: a state machine that tracks which members are alive, suspect or unreachable.
#[derive(Debug, Clone)]
pub struct Membership {
    config: MembershipConfig,
    me: NodeId,
    /// This node's index in the member list. While it is `None`, the node is not a member and sends nothing.
    local_index: Option<MemberIndex>,
    version: MemberVersion,
    metadata_digests: MetadataDigests,
    /// The members whose last gossip message showed a member list or partition layout different from this node's, with
    /// the digests that they sent.
    differing: BTreeMap<MemberIndex, MetadataDigests>,
    table: MemberTable,
    suspicion_timeout: SuspicionTimeout,
    transmit_limit: u32,
    rng: Xoshiro256PlusPlus,
    sequence: u32,
    health: LocalHealth,
    probe_order: ProbeOrder,
    probe: Option<Probe>,
    probe_at: Instant,
    relays: RelayedProbes,
    suspicions: Suspicions,
    retries: RetrySchedule,
    /// The earliest time for the next ping to an unreachable member.
    retry_at: Instant,
    broadcasts: BroadcastQueue,
    gossip_at: Instant,
    compare_at: Instant,
    /// The time at which the connection to each disconnected member went down.
    down_since: BTreeMap<MemberIndex, Instant>,
    /// The time at which a gossip update was last queued or the member list last changed.
    changed_at: Instant,
    fetched_at: BTreeMap<SyncTopic, Instant>,
    /// The remaining allowance of messages that tell a member that it is considered suspect or unreachable. It is
    /// refilled in every gossip round.
    reminder_budget: u32,
    outputs: Vec<GossipOutput>,
    counters: GossipCounters,
}

impl MemberIds {
    /// Returns the members that a failure detector monitors under this cluster metadata.
    #[must_use]
    pub fn of(metadata: &ClusterMetadata) -> Self {
        Self::new(metadata.roster().members().iter().map(|member| member.id))
    }
}

impl Membership {
    /// Adopts the members and the digests of the cluster metadata.
    pub fn set_metadata(&mut self, now: Instant, metadata: &ClusterMetadata) {
        let members = MemberIds::of(metadata);
        if self.members().map(|(node, _)| node).ne(members.ids().iter().copied()) {
            self.set_roster(now, members);
        }
        let (roster, layout) = metadata.digests();
        self.set_digests(roster, layout);
        self.set_counted_members(metadata.registry().counted_members(metadata.layout()).count());
    }

    /// Creates a failure detector that considers all members alive but not yet connected. The caller must persist
    /// `generation` and increment it at every start.
    ///
    /// # Panics
    /// Panics if the values in `config` are inconsistent.
    #[must_use]
    pub fn new(
        config: MembershipConfig,
        me: NodeId,
        generation: BootGeneration,
        roster: MemberIds,
        seed: [u8; 32],
        now: Instant,
    ) -> Self {
        config.validate();
        let mut rng = Xoshiro256PlusPlus::from_seed(seed);
        let mut first = |interval: Duration| now.after(jittered(interval, &mut rng).saturating_sub(interval / 2));
        let probe_at = first(config.probe_interval * 2);
        let compare_at = first(config.compare_interval * 2);
        let mut membership = Self {
            me,
            local_index: None,
            version: MemberVersion::new(generation, 0),
            metadata_digests: MetadataDigests::default(),
            differing: BTreeMap::new(),
            table: MemberTable::new(MemberIds::default()),
            suspicion_timeout: SuspicionTimeout::new(&config, 0),
            transmit_limit: 1,
            rng,
            sequence: 0,
            health: LocalHealth::new(config.health_max),
            probe_order: ProbeOrder::default(),
            probe: None,
            probe_at,
            relays: RelayedProbes::default(),
            suspicions: Suspicions::default(),
            retries: RetrySchedule::default(),
            retry_at: now,
            broadcasts: BroadcastQueue::default(),
            gossip_at: now,
            compare_at,
            down_since: BTreeMap::new(),
            changed_at: now,
            fetched_at: BTreeMap::new(),
            reminder_budget: 0,
            outputs: Vec::new(),
            counters: GossipCounters::default(),
            config,
        };
        membership.set_roster(now, roster);
        membership
    }

    /// Sets the number of members that are not written off, until the next [`Self::set_roster`]. A suspicion would
    /// otherwise wait for the confirmations of members that are gone.
    pub fn set_counted_members(&mut self, count: usize) {
        self.suspicion_timeout = SuspicionTimeout::new(&self.config, count);
    }

    /// Replaces the set of members, keeping the state of those that remain.
    pub fn set_roster(&mut self, now: Instant, roster: MemberIds) {
        let mut table = MemberTable::new(roster);
        self.suspicion_timeout = SuspicionTimeout::new(&self.config, table.len());
        self.transmit_limit = self.config.transmit_limit(table.len());
        std::mem::swap(&mut self.table, &mut table);
        let before = table;
        let ids = before.roster().ids();
        let remap = |member: MemberIndex| ids.get(member.as_index()).and_then(|id| self.table.find(*id));
        self.differing =
            self.differing.iter().filter_map(|(member, digests)| Some((remap(*member)?, *digests))).collect();
        self.suspicions.remap(remap);
        self.retries.remap(remap);
        self.broadcasts.remap(remap);
        let ids = self.table.roster().ids().iter().enumerate();
        // A new member's link starts as down. The indices are ascending, so the map is built in one pass.
        let since = |id| before.find(id).map_or(Some(now), |member| self.down_since.get(&member).copied());
        self.down_since = ids.filter_map(|(index, id)| Some((MemberIndex::new(index), since(*id)?))).collect();
        for (id, version, state) in before.iter() {
            if let Some(member) = self.table.find(id) {
                self.table.set(member, version, state);
            }
        }
        // Outstanding probes refer to indices of the old roster. Cancel them so that no reply is attributed to the
        // wrong member.
        self.relays.clear();
        self.probe = None;
        self.probe_order = ProbeOrder::new(self.table.len());
        self.local_index = self.table.find(self.me);
        self.changed_at = now;
        if let Some(local_index) = self.local_index {
            self.down_since.remove(&local_index);
            self.announce(now, local_index);
        }
    }

    /// Sets the digests of this node's member list and partition layout, which gossip compares with every member's.
    /// Both are initially zero.
    pub fn set_digests(&mut self, roster: u64, layout: u64) {
        self.metadata_digests = MetadataDigests { roster, layout };
        let own = self.metadata_digests;
        self.differing.retain(|_, theirs| *theirs != own);
    }

    /// Returns the digests of this node's member list and partition layout.
    #[must_use]
    pub fn metadata_digests(&self) -> MetadataDigests {
        self.metadata_digests
    }

    /// Returns the members whose last gossip message showed a different member list or partition layout, with their
    /// digests, in ID order.
    pub fn differing(&self) -> impl Iterator<Item = (NodeId, MetadataDigests)> {
        self.differing.iter().map(|(member, digests)| (self.table.id(*member), *digests))
    }

    /// Records that the connection to `node` came up or went down. A disconnected member is not probed until
    /// `link_timeout` has passed.
    pub fn handle_link(&mut self, now: Instant, node: NodeId, up: bool) {
        let Some(member) = self.table.find(node).filter(|member| self.local_index != Some(*member)) else { return };
        if !up {
            self.down_since.entry(member).or_insert(now);
            // Cancel the probe: it would only measure the link, which has its own timeout.
            if self.probe.as_ref().is_some_and(|probe| probe.target == member) {
                self.probe = None;
                self.probe_at = self.probe_at.min(now.after(self.config.probe_interval));
            }
        } else if self.down_since.remove(&member).is_some() && self.table.state(member) != MemberState::Alive {
            self.restart_suspicion(now, member);
        }
    }

    /// Gives a suspect or unreachable member a full suspicion timeout after a connection to it has been established.
    ///
    /// The handshake shows that the member responds. Without a connection, the member could not learn that it was
    /// suspected, so a ping now tells it. Requests are routed to the member in the meantime. Nothing is broadcast,
    /// because the other members have their own connections.
    fn restart_suspicion(&mut self, now: Instant, member: MemberIndex) {
        self.retries.cancel(member);
        self.suspicions.start(member, self.local_index.unwrap_or(member), &self.suspicion_timeout, now);
        self.set_state(member, self.table.version(member), MemberState::Suspect);
        let sequence = self.next_sequence();
        self.send(member, MessageKind::Ping, sequence);
    }

    /// Returns whether `node` is alive, suspect or unreachable, or `None` if it is not a member.
    #[must_use]
    pub fn state(&self, node: NodeId) -> Option<MemberState> {
        self.table.find(node).map(|member| self.table.state(member))
    }

    /// Returns the newest known boot generation and SWIM incarnation of `node`, or `None` if it is not a member.
    #[must_use]
    pub fn version(&self, node: NodeId) -> Option<MemberVersion> {
        self.table.find(node).map(|member| self.table.version(member))
    }

    /// Returns every member with its state, including this node, in ID order.
    pub fn members(&self) -> impl Iterator<Item = (NodeId, MemberState)> {
        self.table.iter().map(|(id, _, state)| (id, state))
    }

    /// Returns the digest of the member table, which is equal on nodes that agree on all members.
    #[must_use]
    pub fn table_digest(&self) -> u64 {
        self.table.digest()
    }

    /// Encodes the member table for a peer that fetches it. The result has at most [`RECORD_BYTES_MAX`] bytes.
    #[must_use]
    pub fn table_record(&self) -> Bytes {
        message::to_record(&self.table).into()
    }

    /// Removes and returns the pending outputs, in order.
    pub fn drain(&mut self) -> impl Iterator<Item = GossipOutput> {
        self.outputs.drain(..)
    }

    /// Returns a snapshot of the gossip counters and gauges.
    #[must_use]
    pub fn counters(&self) -> GossipCounters {
        GossipCounters {
            suspected_now: self.table.suspect() as u64,
            unreachable_now: self.table.unreachable() as u64,
            broadcasts_now: self.broadcasts.len() as u64,
            differing_now: self.differing.len() as u64,
            health_now: self.health.score(),
            ..self.counters
        }
    }

    /// Ends the current probe as successful and improves the local health score.
    fn complete_probe(&mut self) {
        self.probe = None;
        self.health.improve();
    }

    /// Broadcasts that this node is alive, with its current version.
    fn announce(&mut self, now: Instant, local_index: MemberIndex) {
        self.table.set(local_index, self.version, MemberState::Alive);
        self.broadcast(now, local_index, local_index);
    }

    /// Queues an update about `subject` for gossip.
    fn broadcast(&mut self, now: Instant, subject: MemberIndex, accuser: MemberIndex) {
        if self.broadcasts.is_empty() {
            self.gossip_at = self.gossip_at.max(now);
        }
        self.changed_at = now;
        self.broadcasts.push(subject, accuser);
    }

    fn set_state(&mut self, member: MemberIndex, version: MemberVersion, state: MemberState) {
        let before = self.table.state(member);
        self.table.set(member, version, state);
        if before != state {
            self.outputs.push(GossipOutput::Changed { node: self.table.id(member), state });
        }
    }

    fn update_for(&self, member: MemberIndex, accuser: MemberIndex) -> MemberUpdate {
        MemberUpdate {
            node: self.table.id(member),
            version: self.table.version(member),
            state: self.table.state(member),
            accuser: self.table.id(accuser),
        }
    }

    fn digests(&self) -> GossipDigests {
        GossipDigests {
            roster: self.metadata_digests.roster,
            layout: self.metadata_digests.layout,
            table: self.table.digest(),
        }
    }

    fn next_sequence(&mut self) -> u32 {
        self.sequence = self.sequence.wrapping_add(1);
        self.sequence
    }

    /// Sends a gossip message with as many piggybacked member updates as fit. If the recipient is considered suspect or
    /// unreachable, that update comes first, so that the recipient can refute it.
    fn send(&mut self, to: MemberIndex, kind: MessageKind, sequence: u32) {
        let Some(local_index) = self.local_index else { return };
        let mut builder = DatagramBuilder::new(kind, sequence, self.version, self.digests());
        if self.table.state(to) != MemberState::Alive {
            // A broadcast names the original accuser. For the accused member, naming the sender is enough.
            builder.add(&self.update_for(to, local_index));
        }
        // Updates sent to an unreachable member are probably lost, but would count toward their transmit limit.
        if self.table.state(to) != MemberState::Unreachable {
            let mut broadcasts = std::mem::take(&mut self.broadcasts);
            broadcasts
                .transmit(self.transmit_limit, |subject, accuser| builder.add(&self.update_for(subject, accuser)));
            self.broadcasts = broadcasts;
        }
        let bytes = Bytes::from(builder.finish());
        self.outputs.push(GossipOutput::Send { to: self.table.id(to), bytes });
    }
}

#[cfg(test)]
mod tests;
