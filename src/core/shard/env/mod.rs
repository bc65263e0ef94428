//! The shard's environment: partition ownership, peer state, the outbox and counters.
//!
//! This module does not deal with items. Stored data is managed by `local`, which depends on it.

mod bulk_queue;
mod bulk_repairs;
mod contention;
mod correlation;
mod counters;
mod deadline;
mod injected_bugs;
mod link_mesh;
mod output;
mod owners;
mod peers;
mod probes;
mod request_stats;
mod table_rules;
mod throttle;
mod tickets;
mod timelines;
mod transfer_rate;
mod window;

pub(super) use bulk_repairs::ANNOUNCE_INTERVAL;
pub(super) use correlation::{Correlation, FORWARD_BIT};
pub use counters::{CounterMetric, Counters};
pub use deadline::REQUEST_KIND_LABELS;
pub use deadline::deadline_of;
pub(super) use deadline::{BUDGET_MS_DEFAULT, RETRY_AFTER, remaining_ms};
pub use injected_bugs::InjectedBug;
pub use link_mesh::LinkMesh;
pub(super) use output::TurnSize;
pub use output::{Output, Source, SourceId};
pub(super) use owners::Owners;
pub(super) use probes::OwnerStatus;
pub use quorate_protocol::types::Now;
pub use request_stats::{PEERS_MAX, RequestStats, Verb, VerbStats};
pub(super) use throttle::Throttle;
pub(super) use tickets::{Ticket, TicketTable};
pub(super) use window::Window;

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use quorate_protocol::epoch::Verification;
use quorate_protocol::latency::{Distance, PING_CORRELATION, PeerRank, WaitingRequest};
use quorate_protocol::membership::{ClockBounds, ClockSkew};
use quorate_protocol::purge::{PurgeEpoch, PurgeState};
use quorate_protocol::ring::{KeyHash, LayoutId, ReplicaConfig, ReplicaRole, partition_of};
use quorate_protocol::types::{
    Address, ConflictPolicy, Durability, Hlc, Instant, NodeId, PartitionId, QuorumSize, TableName, TtlClock, WallTime,
};
use quorate_protocol::view::{PeerIndex, View};
use quorate_protocol::wire::{
    Body, Failure, FailureCode, Frame, Header, Kind, ReplicaConfigReply, Reply, SenderRole, Step, WireError,
    encode_control,
};
use rand_core::SeedableRng;
use rand_xoshiro::Xoshiro256PlusPlus;

use self::bulk_queue::BulkQueues;
use self::bulk_repairs::BulkRepairs;
use self::contention::Contention;
use self::deadline::{budget_of, kind_label};
use self::owners::PartitionTable;
use self::peers::Peers;
use self::probes::OwnerProbes;
use self::request_stats::SentRequests;
use self::timelines::Timelines;
use crate::anti_entropy::ExchangePair;
use crate::local::FeedConfig;
use crate::quorum::{Slot, SlotSet};

/// Time budget of a background request to another owner.
const RPC_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum and maximum delay before a shard retries work that it must finish to complete a purge epoch. Within these
/// bounds, the delay is half the time since the shard entered the epoch.
const PURGE_RETRY_DELAY: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(2));

/// The settings with which a shard is created.
#[derive(Debug, Clone)]
pub struct ShardConfig {
    /// The shard's index within its node. It handles the partitions `p` with `p % shards == shard`.
    pub shard: u16,
    /// The number of shards on this node.
    pub shards: u16,
    /// The memory budget for this shard's requests in flight, in bytes: at least twice the largest value.
    pub request_bytes_max: usize,
    /// The setting that decides whether a write is acknowledged after the commit or after the fsync.
    pub durability: Durability,
    /// The state of the node's disk. Unless it is verified, the node's replies must not count toward read quorums. See
    /// I4 (unknown is not absent).
    pub verification: Verification,
    /// Whether the previous process did not shut down cleanly, so that the disk may lack its last few seconds.
    pub unclean_start: bool,
    /// Whether the operator accepts the loss of data that no other owner can restore (`--accept-loss`).
    pub accept_loss: bool,
    /// Maximum bytes of hints that this shard stores for one target node. The same limit applies separately to key
    /// hints, so that they never displace a hint that could count toward W.
    pub hint_bytes_max: u64,
    /// The memory of the recent-writes logs of all partitions of this shard, in bytes.
    pub log_bytes_max: usize,
    /// Time after which a partition move may proceed without an unreachable replica, provided that enough other
    /// replicas take part. Safety does not depend on this duration. Only the simulator uses a value other than
    /// [`crate::ABSENT_AFTER`].
    pub absent_after: Duration,
    /// Maximum tolerated skew between members' wall clocks, and maximum tolerated clock jump. Only the simulator uses a
    /// value other than [`HLC_AHEAD_MAX`].
    ///
    /// [`HLC_AHEAD_MAX`]: quorate_protocol::types::limits::HLC_AHEAD_MAX
    pub skew_max: Duration,
    /// Time for which a linearizable item keeps a receipt, and by which a write ID may be ahead. Only the simulator
    /// uses a value other than `skew_max`.
    pub receipt_window: Duration,
    /// Time after its last renewal at which a pin ends. The other time limits of pins are multiples of it. Only tests
    /// use a value other than [`quorate_protocol::wire::PIN_LEASE`].
    pub pin_lease: Duration,
    /// The settings of the feed log.
    pub feed: FeedConfig,
    /// The settings of the chunk files.
    pub chunk_files: crate::ChunkFileConfig,
}

/// The state that a shard's state machines share in order to route requests and communicate with other nodes: the
/// member list, partition owners, peer health, queued outputs and counters. It holds no stored items.
#[derive(Debug)]
pub(crate) struct ShardEnv {
    pub(crate) config: ShardConfig,
    pub(crate) view: Arc<View>,
    pub(crate) rng: Xoshiro256PlusPlus,
    pub(crate) peers: Peers,
    pub(crate) probes: OwnerProbes,
    partition_table: PartitionTable,
    /// The outgoing messages and storage commands of the current event loop iteration. They are held back until the
    /// iteration's writes are committed.
    pub(crate) outbox: Vec<Output>,
    /// The messages that take a snapshot. They depend on no write, and leave at once even during a hold.
    pub(crate) hold_outbox: Vec<Output>,
    /// The partitions that a pin needs.
    pub(crate) pinned: BTreeSet<PartitionId>,
    pub(crate) bulk: BulkQueues,
    pub(crate) counters: Counters,
    pub(crate) stats: RequestStats,
    pub(crate) sent: SentRequests,
    pub(crate) timelines: Timelines,
    pub(crate) throttle: Throttle,
    pub(crate) bulk_repairs: BulkRepairs,
    pub(crate) contention: Contention,
    /// The time before which the shard makes no offers.
    pub(crate) offers_paused_until: Instant,
    /// The latest item whose copies were too large to merge, until `Shard::take_oversized_item` returns it.
    pub(crate) oversized_item: Option<Address>,
    #[cfg(any(test, feature = "fault-injection"))]
    pub(crate) injected_bug: Option<InjectedBug>,
    /// Whether the shard is shutting down and rejects new client requests.
    pub(crate) stopping: bool,
    /// The last ID assigned to a background request to a peer or to an anti-entropy exchange.
    pub(crate) last_rpc_id: u64,
    pub(crate) purge: PurgeState,
    pub(crate) purge_epoch_entered_at: Instant,
    /// The cuts of the shard's latest purge epochs, oldest first. No member's purge horizon has passed any of them.
    pub(crate) recent_cuts: VecDeque<Hlc>,
    /// Whether the shard has learned the cluster's current purge epoch. Until then, `purge` is not valid and the shard
    /// takes no part in replication.
    pub(crate) admitted: bool,
    /// The range in which this node's wall clock agrees with those of most members.
    pub(crate) clock_bounds: ClockBounds,
    /// The samples that `clock_bounds` summarizes.
    pub(crate) clock_samples: Arc<ClockSkew>,
}

impl ShardEnv {
    pub(crate) fn new(
        config: ShardConfig,
        view: Arc<View>,
        seed: [u8; 32],
        configs: BTreeMap<PartitionId, ReplicaConfig>,
    ) -> Self {
        assert!(config.shard < config.shards, "shard index must be less than the shard count");
        let partition_table = PartitionTable::new(&view, (config.shard, config.shards), configs);
        Self {
            bulk: BulkQueues::new(config.request_bytes_max),
            config,
            rng: Xoshiro256PlusPlus::from_seed(seed),
            peers: Peers::new(view.nodes().len()),
            probes: OwnerProbes::default(),
            view,
            partition_table,
            outbox: Vec::new(),
            hold_outbox: Vec::new(),
            pinned: BTreeSet::new(),
            counters: Counters::default(),
            stats: RequestStats::default(),
            sent: SentRequests::default(),
            timelines: Timelines::default(),
            throttle: Throttle::default(),
            bulk_repairs: BulkRepairs::default(),
            contention: Contention::default(),
            offers_paused_until: Instant::default(),
            oversized_item: None,
            #[cfg(any(test, feature = "fault-injection"))]
            injected_bug: None,
            stopping: false,
            last_rpc_id: 0,
            purge: PurgeState::default(),
            purge_epoch_entered_at: Instant::default(),
            recent_cuts: VecDeque::new(),
            admitted: false,
            clock_bounds: ClockBounds::NONE,
            clock_samples: Arc::default(),
        }
    }

    pub(crate) fn set_view(&mut self, view: Arc<View>) {
        self.peers.grow(view.nodes().len());
        self.partition_table.clear_fallbacks();
        self.view = view;
    }

    /// Returns whether `bug` was injected into this shard.
    #[cfg(any(test, feature = "fault-injection"))]
    pub(crate) fn has_bug(&self, bug: InjectedBug) -> bool {
        self.injected_bug == Some(bug)
    }

    /// Always returns `false`, so that the compiler removes every injected bug from the server.
    #[cfg(not(any(test, feature = "fault-injection")))]
    #[expect(clippy::unused_self, reason = "same signature as with the feature")]
    #[inline]
    pub(crate) const fn has_bug(&self, _: InjectedBug) -> bool {
        false
    }

    /// Returns the conflict policy that `table` had when the cluster was created. Merges use this policy so that all
    /// nodes get the same result, even during a policy change.
    pub(crate) fn initial_policy(&self, table: &TableName) -> ConflictPolicy {
        if self.has_bug(InjectedBug::MergeByCurrentPolicy) {
            return self.view.policy(table);
        }
        self.view.initial_policy(table)
    }

    /// Returns whether data sent in the purge epoch `label` is recent enough to use. Older data could resurrect deleted
    /// values: I8 (deletes are permanent).
    pub(crate) fn accepts_epoch(&self, label: PurgeEpoch) -> bool {
        if self.has_bug(InjectedBug::AcceptOldFrames) {
            return self.admitted;
        }
        self.admitted && self.purge.epoch.accepts(label)
    }

    /// Rejects a request if the shard has yet to learn the current purge epoch, or if another member sent the request
    /// in an epoch that is too old.
    pub(crate) fn check_purge_epoch(&mut self, header: &Header) -> Result<(), Failure> {
        let kind = Kind::from_u8(header.kind);
        if !self.admitted && !matches!(kind, Some(Kind::Ping | Kind::Inspect)) {
            let message = "cannot serve requests yet: this node has an empty, restored or outdated data directory and \
                 has not yet learned the cluster's current purge epoch from the other members; retry or use another \
                 node; in a single-node cluster, restart with --accept-loss";
            return Err(Failure::new(FailureCode::Unreadable, message));
        }
        let is_from_member = header.forwarded() || kind.is_some_and(|kind| !kind.is_allowed_from(SenderRole::Client));
        // A wait or a guess carries no data, and the front end that sends it knows no epoch.
        if !is_from_member || matches!(kind, Some(Kind::Wait | Kind::Guess)) || self.accepts_epoch(header.purge_epoch) {
            return Ok(());
        }
        self.counters.frames_fenced += 1;
        let theirs = header.purge_epoch;
        let ours = self.purge.epoch;
        let message = format!(
            "request is from outdated purge epoch {theirs} (current: {ours}), an epoch so far in the past that it \
             could undo deletes; nothing was applied"
        );
        Err(Failure::new(FailureCode::Stale, message))
    }

    /// Returns the time at which to retry a step that keeps this shard from completing the current purge epoch.
    pub(crate) fn purge_retry_at(&self, now: Instant) -> Instant {
        now.after((now.since(self.purge_epoch_entered_at) / 2).clamp(PURGE_RETRY_DELAY.0, PURGE_RETRY_DELAY.1))
    }

    /// Returns the offset in milliseconds of this node's wall clock from the clocks of most members. A positive offset
    /// means that this node is ahead. Returns `None` if the offset is within `ShardConfig::skew_max`.
    ///
    /// If only one of several peers has reported its time, the offset is measured against that peer. In a cluster of
    /// two, no third member can break the tie, so each node trusts its own clock.
    pub(crate) fn clock_skew_ms(&self, now: Now) -> Option<i64> {
        let error = self.clock_bounds.disagreement(now.instant, now.wall_time);
        (Duration::from_millis(error.unsigned_abs()) > self.config.skew_max && self.view.others().nth(1).is_some())
            .then_some(error)
    }

    /// Returns the current wall-clock time, corrected to agree with most cluster members. Timestamps follow it, so that
    /// one wrong clock cannot let a late attempt outrank a later write.
    pub(crate) fn corrected_wall_time(&self, now: Now) -> WallTime {
        if self.has_bug(InjectedBug::StampByOwnClock) {
            return now.wall_time;
        }
        let error = self.clock_bounds.error(now.instant, now.wall_time);
        WallTime::from_millis(now.wall_time.as_millis().saturating_sub_signed(error))
    }

    /// Returns the times at which TTLs start and end now: I50 (one wrong clock shortens no lifetime).
    pub(crate) fn ttl_clock(&self, now: Now) -> TtlClock {
        let mut clock = self.clock_bounds.ttl_clock(now.instant, now.wall_time);
        if self.has_bug(InjectedBug::StartTtlByOwnClock) {
            clock.start = now.wall_time;
        }
        if self.has_bug(InjectedBug::EndTtlByOwnClock) {
            clock.end = now.wall_time;
        }
        clock
    }

    /// Returns whether this node has read no other clock yet, although a peer is up. A lone node uses its own.
    pub(crate) fn awaits_clock_sample(&self) -> bool {
        if self.has_bug(InjectedBug::TrustUnsampledClock) {
            return false;
        }
        self.clock_bounds == ClockBounds::NONE && self.view.others().any(|peer| self.peers.is_up(peer))
    }

    /// Returns whether further samples are due that may show this node's clock to be far off. It has none yet, or only
    /// one that disagrees.
    pub(crate) fn is_clock_undecided(&self, now: Now) -> bool {
        let is_disputed = self.clock_skew_ms(now).is_some() && self.clock_bounds.error(now.instant, now.wall_time) == 0;
        self.awaits_clock_sample()
            || is_disputed && self.view.others().filter(|peer| self.peers.is_up(*peer)).count() > 1
    }

    /// Returns whether this node's wall clock is known to agree with other members' clocks, within the tolerated skew.
    /// Always `true` in a single-node cluster.
    pub(crate) fn is_clock_trusted(&self, now: Now) -> bool {
        self.clock_bounds.confirms(now.instant, now.wall_time, self.config.skew_max)
            || self.view.others().next().is_none()
    }

    /// Fails with `TimedOut` if a request's deadline passed before the shard could start it.
    pub(crate) fn check_deadline(&mut self, now: Now, source: Source, header: &Header) -> Result<(), Failure> {
        if now.instant < deadline_of(source, header) {
            return Ok(());
        }
        let kind = Kind::from_u8(header.kind).map_or("other", kind_label);
        *self.counters.expired.entry(kind).or_default() += 1;
        let waited = now.instant.since(source.arrived).as_millis();
        let budget = budget_of(header).as_millis();
        let message = format!(
            "request timed out after {waited} ms in this node's queue (timeout: {budget} ms); nothing was applied; \
             retry at a lower rate or with a longer timeout"
        );
        Err(Failure::new(FailureCode::TimedOut, message))
    }

    /// Returns the header for a request to another owner or a fallback. It carries the ID of the partition's replica
    /// configuration, which the receiver checks for H1 (configurations must match).
    pub(crate) fn request_header(&self, kind: Kind, correlation: u64, budget: u32, partition: PartitionId) -> Header {
        Header::new(kind, correlation, budget, self.partition_table.config_id(partition))
            .with_purge_epoch(self.purge.epoch)
    }

    /// Returns the frame header for a response, which identifies this node's partition layout and purge epoch.
    pub(crate) fn response_header(&self, kind: Kind, correlation: u64) -> Header {
        Header::new(kind, correlation, 0, self.view.layout.id()).with_purge_epoch(self.purge.epoch)
    }

    /// Rejects a peer's request if its replica configuration differs, by replying with the local one. Returns whether
    /// the request was rejected.
    pub(crate) fn reject_if_stale(&mut self, source: Source, header: &Header, partition: PartitionId) -> bool {
        if self.has_bug(InjectedBug::IgnoreConfigMismatch) {
            return false;
        }
        let is_stale = !header.has_layout(self.partition_table.config_id(partition));
        if is_stale {
            self.reply_with_config(source, header.correlation, partition);
        }
        is_stale
    }

    /// Replies to a request with this node's replica configuration for `partition`.
    pub(crate) fn reply_with_config(&mut self, source: Source, correlation: u64, partition: PartitionId) {
        let reply = ReplicaConfigReply { partition, config: self.partition_table.replica_config(partition).clone() };
        let bytes = Frame::encode(self.response_header(Kind::ReplicaConfigReply, correlation), &reply);
        self.reply(source, bytes);
    }

    /// Returns whether `peer` has been permanently removed from the cluster.
    pub(crate) fn is_removed(&self, peer: PeerIndex) -> bool {
        self.view.node_of(peer).is_some_and(|node| self.view.registry.removal(node).is_some())
    }

    /// Returns all partitions that map to this shard, whether or not this node owns them.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = PartitionId> + use<> {
        self.partition_table.partitions()
    }

    /// Returns the replica configuration that this node uses for `partition`.
    pub(crate) fn replica_config(&self, partition: PartitionId) -> &ReplicaConfig {
        self.partition_table.replica_config(partition)
    }

    /// Returns the ID of the replica configuration of `partition`, as carried in frame headers.
    pub(crate) fn config_id(&self, partition: PartitionId) -> LayoutId {
        self.partition_table.config_id(partition)
    }

    /// Adopts a new replica configuration for `partition`. The caller must have persisted it.
    pub(crate) fn set_replica_config(&mut self, partition: PartitionId, config: ReplicaConfig) {
        self.partition_table.set_replica_config(partition, config, &self.view);
    }

    /// Returns this node's role in `partition`.
    pub(crate) fn role(&self, partition: PartitionId) -> ReplicaRole {
        self.partition_table.role(partition)
    }

    pub(crate) fn set_role(&mut self, partition: PartitionId, role: ReplicaRole) {
        self.partition_table.set_role(partition, role);
    }

    /// Returns whether this node owns `partition`, which must map to this shard.
    pub(crate) fn owns(&self, partition: PartitionId) -> bool {
        self.owners(partition).slot_of(self.view.my_index()).is_some()
    }

    /// Returns whether this node is the only owner of any partition of this shard.
    pub(crate) const fn is_sole_owner(&self) -> bool {
        self.partition_table.is_sole_owner()
    }

    /// Returns the peer index of a hint's target, or `None` if the target does not own `partition`.
    pub(crate) fn hint_target(&self, target: NodeId, partition: PartitionId) -> Option<PeerIndex> {
        self.view.peer_of(target).filter(|target| self.owners(partition).slot_of(*target).is_some())
    }

    /// Returns the owners of `partition`, which must map to this shard.
    pub(crate) fn owners(&self, partition: PartitionId) -> &Owners {
        self.partition_table.owners(partition)
    }

    /// Returns the node IDs of the owners of `partition`.
    pub(crate) fn owner_nodes(&self, partition: PartitionId) -> impl Iterator<Item = NodeId> + '_ {
        self.owners(partition).peers().filter_map(|peer| self.view.node_of(peer))
    }

    pub(crate) fn not_an_owner(&self, partition: PartitionId) -> Failure {
        let message = format!("this node does not own partition {partition} in layout {}", self.view.layout.id());
        Failure::new(FailureCode::Stale, message)
    }

    pub(crate) fn other_shard(&self, partition: PartitionId) -> Option<u16> {
        let shard = partition.as_u16() % self.config.shards;
        (shard != self.config.shard).then_some(shard)
    }

    /// Decides where a request for `address` is handled. If it belongs to another shard of this node, forwards it
    /// there.
    pub(crate) fn route(
        &mut self,
        source: Source,
        address: &Address,
        frame: &Frame<impl Body>,
    ) -> Result<Destination, Failure> {
        let hash = self.key_hash(address);
        let partition = partition_of(hash, self.view.layout.partition_bits());
        if let Some(timeline) = self.timelines.get(source) {
            timeline.key = Some(hash);
        }
        // This also applies to partitions that the node does not own, because hints belong to their partition's shard.
        if let Some(shard) = self.other_shard(partition) {
            self.outbox.push(Output::Forward { shard, source, frame: Frame::new(frame.header, frame.body.to_body()) });
            return Ok(Destination::Handled);
        }
        if !self.owns(partition) {
            return Ok(Destination::Remote(partition));
        }
        if self.stopping && matches!(frame.kind(), Some(Kind::Get | Kind::Put | Kind::Update)) {
            return Err(Failure::new(FailureCode::Stopping, "this node is shutting down; retry on another node"));
        }
        Ok(Destination::Local(partition, hash))
    }

    pub(crate) fn key_hash(&self, address: &Address) -> KeyHash {
        KeyHash::of(address, self.view.layout.parameters().hash_seed)
    }

    /// Routes a peer's request for an item, and rejects it if the peer uses a different replica configuration.
    pub(crate) fn route_peer_request(
        &mut self,
        source: Source,
        address: &Address,
        frame: &Frame,
    ) -> Result<Destination, Failure> {
        let destination = self.route(source, address, frame)?;
        match &destination {
            Destination::Local(partition, ..) | Destination::Remote(partition)
                if self.reject_if_stale(source, &frame.header, *partition) =>
            {
                Ok(Destination::Handled)
            }
            _ => Ok(destination),
        }
    }

    /// Returns `frame` if `partition` maps to this shard. Otherwise forwards it to the right shard and returns `None`.
    pub(crate) fn route_to_shard(
        &mut self,
        source: Source,
        partition: PartitionId,
        frame: Frame,
    ) -> Result<Option<Frame>, Failure> {
        let count = self.view.layout.parameters().partitions;
        if partition.as_index() >= count as usize {
            let message = format!("partition {partition} does not exist; it must be less than {count}");
            return Err(Failure::new(FailureCode::BadInput, message));
        }
        let Some(shard) = self.other_shard(partition) else { return Ok(Some(frame)) };
        self.outbox.push(Output::Forward { shard, source, frame });
        Ok(None)
    }

    /// Returns the header of a request for a partition that this shard owns, or `None` if the request was forwarded to
    /// another shard. Fails if this node is not an owner.
    pub(crate) fn route_partition(
        &mut self,
        source: Source,
        partition: PartitionId,
        frame: Frame,
    ) -> Result<Option<Header>, Failure> {
        match self.route_to_shard(source, partition, frame)? {
            None => Ok(None),
            Some(_) if !self.owns(partition) => Err(self.not_an_owner(partition)),
            Some(frame) => Ok(Some(frame.header)),
        }
    }

    /// Routes a peer's request for a partition. Returns `None` if the request was forwarded to another shard or
    /// rejected because the peer uses a different replica configuration.
    pub(crate) fn route_peer_partition(
        &mut self,
        source: Source,
        partition: PartitionId,
        frame: Frame,
    ) -> Result<Option<Header>, Failure> {
        let Some(frame) = self.route_to_shard(source, partition, frame)? else { return Ok(None) };
        if self.reject_if_stale(source, &frame.header, partition) {
            return Ok(None);
        }
        self.route_partition(source, partition, frame)
    }

    /// Records that the request from `source` waits for exactly the owners in `slots`. This node is at the step
    /// `local`.
    pub(crate) fn record_waits(&mut self, source: Source, owners: &Owners, slots: SlotSet, local: Step, now: Instant) {
        let me = self.view.my_index();
        let peers =
            (0..owners.count()).map(Slot::new).filter(|slot| slots.contains(*slot)).map(|slot| owners.peer(slot));
        let components = peers.map(|peer| if peer == me { (local, None) } else { (Step::Replica, Some(peer)) });
        self.timelines.wait_for(source, components, now);
    }

    pub(crate) fn reply(&mut self, source: Source, reply: impl Into<Reply>) {
        let reply = reply.into();
        if source.is_background {
            self.throttle.transfer_rate.record_sent(reply.body_bytes());
        }
        self.outbox.push(Output::Reply { source, reply });
    }

    /// Reports a request that ends `now` to the throttle, unless it is background work itself.
    pub(crate) fn observe_latency(&mut self, now: Instant, source: Source) {
        if !source.is_background {
            self.throttle.observe(now, source.arrived);
        }
    }

    pub(crate) fn reply_failure(&mut self, source: Source, correlation: u64, failure: &Failure) {
        self.counters.record_failure(failure.code);
        self.reply_uncounted_failure(source, correlation, failure);
    }

    /// Replies with a failure that no metric counts, because no user sees it.
    pub(crate) fn reply_uncounted_failure(&mut self, source: Source, correlation: u64, failure: &Failure) {
        let header = self.response_header(Kind::Error, correlation);
        let bytes = Frame::new(header, encode_control(failure)).to_bytes();
        self.reply(source, bytes);
    }

    /// Sends a background request to another owner of a partition, and returns the ID that identifies its response.
    pub(crate) fn send_rpc(&mut self, now: Now, pair: ExchangePair, kind: Kind, body: &impl Body) -> u64 {
        self.last_rpc_id += 1;
        let rpc_id = self.last_rpc_id;
        let correlation = Correlation::rpc(rpc_id);
        let budget = u32::try_from(RPC_TIMEOUT.as_millis()).unwrap_or(u32::MAX);
        let bytes = Frame::encode(self.request_header(kind, correlation, budget, pair.partition), body);
        let peer = PeerIndex::new(pair.peer);
        let partition = pair.partition;
        self.counters.exchange_bytes += bytes.len() as u64;
        self.peers.record_request(peer, now.instant);
        self.outbox.push(Output::Send { peer, partition, correlation, bytes });
        rpc_id
    }

    /// Measures the latency of the shard of `peer` that handles `partition`, unless the peer was pinged recently.
    pub(crate) fn ping(&mut self, peer: PeerIndex, partition: PartitionId, now: Instant) {
        if self.peers.is_up(peer) && self.peers.latency.try_ping(peer, now) {
            let header = self.request_header(Kind::Ping, PING_CORRELATION, BUDGET_MS_DEFAULT, partition);
            let bytes = Frame::new(header, bytes::Bytes::new()).to_bytes();
            self.outbox.push(Output::Send { peer, partition, correlation: PING_CORRELATION, bytes });
        }
    }

    /// Returns the best of `others` if `request` should be hedged to it. Otherwise sends the pings that the next check
    /// needs.
    pub(crate) fn choose_hedge(
        &mut self,
        request: WaitingRequest<PeerIndex>,
        others: impl Iterator<Item = PeerIndex>,
        now: Instant,
    ) -> Option<PeerIndex> {
        let others = others.filter(|peer| *peer != request.peer && self.peers.is_up(*peer));
        let other = others.min_by_key(|peer| self.peers.preference(*peer, now))?;
        if self.try_hedge_to(other, request, now) {
            return Some(other);
        }
        if self.peers.latency.may_be_paused(request.peer, now) {
            self.ping(other, request.partition, now);
        }
        self.ping(request.peer, request.partition, now);
        None
    }

    fn try_hedge_to(&mut self, other: PeerIndex, request: WaitingRequest<PeerIndex>, now: Instant) -> bool {
        if self.has_bug(InjectedBug::WriteWaitsForPause) && request.kind.is_write() {
            return false;
        }
        self.peers.latency.try_hedge_to(other, request, now)
    }

    /// Credits a read or forwarded request for `partition` to the hedge budget. If an owner is being avoided
    /// because it seems slow or far, also pings the owners to detect a change.
    pub(crate) fn track_request(&mut self, partition: PartitionId, now: Instant) {
        self.peers.latency.add_hedge_token();
        let owners = *self.owners(partition);
        if owners.peers().any(|peer| self.peers.latency.preference(peer, now) != (PeerRank::Normal, Distance::NEARBY)) {
            owners.peers().for_each(|peer| self.ping(peer, partition, now));
        }
    }

    pub(crate) fn other_owners(&self, partition: PartitionId) -> Vec<u16> {
        let me = self.view.my_index();
        self.owners(partition).peers().filter(|peer| *peer != me).map(PeerIndex::as_u16).collect()
    }

    /// Returns the other owners of `partition` that are still cluster members. Removed nodes are excluded because
    /// anti-entropy can never run with them again.
    pub(crate) fn remaining_owners(&self, partition: PartitionId) -> impl Iterator<Item = u16> {
        self.other_owners(partition).into_iter().filter(|peer| !self.is_removed(PeerIndex::new(*peer)))
    }

    /// Fails as overloaded if `partition` temporarily has more owners or pending replica sets than a request can track.
    pub(crate) fn check_owner_limit(&self, partition: PartitionId) -> Result<(), Failure> {
        if !self.owners(partition).is_over_limit() {
            return Ok(());
        }
        let count = self.replica_config(partition).owners().len();
        let message = format!(
            "partition {partition} temporarily has too many owners ({count}) because several layout changes \
             overlap; retry later"
        );
        Err(Failure::overloaded(message, RETRY_AFTER))
    }

    /// Returns the other nodes that can coordinate requests for `partition`: its current owners, which have all its
    /// data.
    pub(crate) fn coordinators(&self, partition: PartitionId) -> impl Iterator<Item = PeerIndex> + use<> {
        let owners = *self.owners(partition);
        let me = self.view.my_index();
        owners.current().iter().map(move |slot| owners.peer(slot)).filter(move |peer| *peer != me)
    }

    /// Returns whether this node is a joining owner of `partition` that has not caught up with the previous owners.
    pub(crate) fn is_catching_up(&self, partition: PartitionId) -> bool {
        if self.has_bug(InjectedBug::CoordinateWhileJoining) {
            return false;
        }
        self.role(partition) == ReplicaRole::Joining
    }

    /// Returns whether to forward requests for `partition` because this node is catching up and a current owner is
    /// reachable. If none is, this node coordinates them itself.
    pub(crate) fn should_forward(&self, partition: PartitionId) -> bool {
        self.is_catching_up(partition) && self.coordinators(partition).any(|peer| self.peers.is_up(peer))
    }

    /// Returns the fallbacks of `partition`, in preference-list order.
    pub(crate) fn fallbacks(&mut self, partition: PartitionId) -> Arc<[u16]> {
        self.partition_table.fallbacks(partition, &self.view)
    }

    /// Returns the number of copies whose loss can lose an acknowledged write. A W above a majority does not count,
    /// because objects, and the writes from before W was raised, had only a majority.
    pub(crate) fn lowest_write_quorum(&self) -> QuorumSize {
        let n = self.view.replicas();
        QuorumSize::configured(self.view.write_quorum.min(n / 2 + 1), n)
    }

    /// Returns whether a recovery of `partition` may proceed although no owner may have some of the votes.
    /// An operator allows that with `--accept-loss`, either on this node or when removing one of the owners.
    pub(crate) fn accepts_lost_votes(&self, partition: PartitionId) -> bool {
        let is_accepted = |node| self.view.registry.removal(node).is_some_and(|removal| removal.accept_loss);
        self.config.accept_loss || self.owner_nodes(partition).any(is_accepted)
    }
}

/// The result of routing a request: handle it locally, send it to an owner, or do nothing more.
pub(crate) enum Destination {
    Local(PartitionId, KeyHash),
    Remote(PartitionId),
    /// The caller has nothing left to do. The request was either forwarded to another shard, or rejected because the
    /// sender disagrees about the partition's replica sets.
    Handled,
}

/// Converts an error in decoding a request body into the failure that is returned to the sender.
pub(crate) fn decode_failure(error: &WireError) -> Failure {
    use quorate_protocol::types::AddressError;
    let code = match error {
        WireError::Oversized { .. }
        | WireError::Address(
            AddressError::KeyTooLong(_) | AddressError::SortKeyTooLong(_) | AddressError::TableTooLong(_),
        ) => FailureCode::TooLarge,
        _ => FailureCode::BadInput,
    };
    Failure::new(code, error.to_string())
}
