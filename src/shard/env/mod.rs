//! The ground that everything in a shard stands on: who owns what, who can be reached, what is to be said, and counts.
//!
//! Nothing here knows an item. What a node holds is in `local`, which stands on this.

mod correlation;
mod counters;
mod deadline;
mod injected_bugs;
mod latency_window;
mod output;
mod owners;
mod peers;
mod throttle;
mod tickets;
mod transfer_rate;

pub(super) use correlation::{Correlation, FORWARD_BIT};
pub use counters::{CounterMetric, Counters};
pub use deadline::REQUEST_KIND_LABELS;
pub(super) use deadline::{BUDGET_MS_DEFAULT, RETRY_AFTER, deadline_of, remaining_ms};
pub use injected_bugs::InjectedBug;
pub(super) use output::TurnSize;
pub use output::{Now, Output, Source, SourceId};
pub(super) use owners::Owners;
pub(super) use throttle::Throttle;
pub(super) use tickets::{Ticket, TicketTable};

use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_protocol::anti_entropy::ExchangePair;
use quorate_protocol::coordinator::JointQuorum;
use quorate_protocol::membership::ClockBounds;
use quorate_protocol::purge::{PurgeEpoch, PurgeState};
use quorate_protocol::ring::{KeyHash, LayoutId, ReplicaConfig, ReplicaRole, partition_of};
use quorate_protocol::types::{
    Address, ConflictPolicy, Durability, Instant, NodeId, PartitionId, Quorum, TableName, WallTime,
};
use quorate_protocol::view::{PeerIndex, View};
use quorate_protocol::wire::{
    Body, Failure, FailureCode, Frame, Header, Kind, ReplicaConfigReply, SenderRole, WireError, encode_control,
};
use rand_core::SeedableRng;
use rand_xoshiro::Xoshiro256PlusPlus;

use self::deadline::{budget_of, kind_label};
use self::owners::PartitionTable;
use self::peers::Peers;

/// Another owner that is asked something in the background answers within this time, or not at all.
const RPC_TIMEOUT: Duration = Duration::from_secs(10);
/// Bounds of the delay before a condition of the purge report is tried again. Between them, the delay is half the time
/// that the epoch has lasted.
const PURGE_RETRY_DELAY: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(2));

/// What a shard is told once.
#[derive(Debug, Clone)]
pub struct ShardConfig {
    /// Which shard of its node this is: it has the partitions `p` with `p mod shards == shard`.
    pub shard: u16,
    /// How many shards the node has.
    pub shards: u16,
    /// When a write counts as safe here.
    pub durability: Durability,
    /// Largest value that a client may put, bytes.
    pub value_bytes_max: usize,
    /// The node may have lost acknowledged writes: its answers do not count toward R (I4).
    pub unverified: bool,
    /// The operator has said that what nobody can give back may be lost.
    pub accept_loss: bool,
    /// Bytes of hints that this shard keeps for one home node at most.
    pub hint_bytes_max: u64,
    /// Bytes of the change log of one partition, about. [`quorate_protocol::replica::LOG_BYTES_MAX`], but for the
    /// simulated world.
    pub log_bytes_max: usize,
    /// How long a move waits for an owner that it can do without. [`crate::ABSENT_AFTER`], but for the
    /// simulated world: nothing rests on it.
    pub absent_after: Duration,
    /// How far the members' wall clocks may be apart, or jump. [`HLC_AHEAD_MAX`], but for the simulated world.
    ///
    /// [`HLC_AHEAD_MAX`]: quorate_protocol::types::limits::HLC_AHEAD_MAX
    pub skew_max: Duration,
}

/// What everything in a shard stands on.
#[derive(Debug)]
pub(crate) struct ShardEnv {
    pub(crate) config: ShardConfig,
    pub(crate) view: Arc<View>,
    pub(crate) rng: Xoshiro256PlusPlus,
    pub(crate) peers: Peers,
    partition_table: PartitionTable,
    /// What this turn has to say, once it is committed.
    pub(crate) outbox: Vec<Output>,
    pub(crate) counters: Counters,
    pub(crate) throttle: Throttle,
    #[cfg(any(test, feature = "fault-injection"))]
    pub(crate) injected_bug: Option<InjectedBug>,
    /// No client's request is begun any more.
    pub(crate) stopping: bool,
    /// The last number that a question to another owner has, or an exchange.
    pub(crate) last_rpc_id: u64,
    pub(crate) purge: PurgeState,
    pub(crate) purge_epoch_entered_at: Instant,
    /// Whether `purge` is valid. Until then, the shard takes no part in replication.
    pub(crate) admitted: bool,
    /// The range in which this node's wall clock agrees with those of most members.
    pub(crate) clock_bounds: ClockBounds,
}

impl ShardEnv {
    pub(crate) fn new(
        config: ShardConfig,
        view: Arc<View>,
        seed: [u8; 32],
        configs: BTreeMap<PartitionId, ReplicaConfig>,
    ) -> Self {
        assert!(config.shard < config.shards, "a shard's number is below the number of shards");
        let partition_table = PartitionTable::new(&view, (config.shard, config.shards), configs);
        Self {
            config,
            rng: Xoshiro256PlusPlus::from_seed(seed),
            peers: Peers::new(view.nodes().len()),
            view,
            partition_table,
            outbox: Vec::new(),
            counters: Counters::default(),
            throttle: Throttle::default(),
            #[cfg(any(test, feature = "fault-injection"))]
            injected_bug: None,
            stopping: false,
            last_rpc_id: 0,
            purge: PurgeState::default(),
            purge_epoch_entered_at: Instant::default(),
            admitted: false,
            clock_bounds: ClockBounds::NONE,
        }
    }

    pub(crate) fn set_view(&mut self, view: Arc<View>) {
        self.peers.grow(view.nodes().len());
        self.partition_table.clear_fallbacks();
        self.view = view;
    }

    /// Returns the bug that was injected into this shard, if any.
    #[cfg(any(test, feature = "fault-injection"))]
    pub(crate) const fn injected_bug(&self) -> Option<InjectedBug> {
        self.injected_bug
    }

    /// Always returns `None`, so that the compiler removes every injected bug from the server.
    #[cfg(not(any(test, feature = "fault-injection")))]
    #[expect(clippy::unused_self, reason = "same signature as with the feature")]
    pub(crate) const fn injected_bug(&self) -> Option<InjectedBug> {
        None
    }

    /// Returns whether `bug` is the injected bug. Constant `false` without the feature `fault-injection`.
    #[inline]
    pub(crate) fn has_bug(&self, bug: InjectedBug) -> bool {
        self.injected_bug() == Some(bug)
    }

    /// What a table did with concurrent versions on the cluster's first day: by that the versions of its items are
    /// joined.
    pub(crate) fn initial_policy(&self, table: &TableName) -> ConflictPolicy {
        match self.has_bug(InjectedBug::JoinByNewPolicy) {
            true => self.view.policy(table),
            false => self.view.initial_policy(table),
        }
    }

    /// Returns whether data from the purge epoch `label` may be used: the frame fence of I8 (deletes are permanent).
    pub(crate) fn accepts_epoch(&self, label: PurgeEpoch) -> bool {
        self.admitted && (self.purge.epoch.accepts(label) || self.has_bug(InjectedBug::AcceptOldFrames))
    }

    /// Rejects a request while the shard is not admitted, and a request of another member if its purge epoch is too
    /// old.
    pub(crate) fn check_purge_epoch(&mut self, header: &Header) -> Result<(), Failure> {
        let kind = Kind::from_u8(header.kind);
        if !self.admitted && !matches!(kind, Some(Kind::Ping | Kind::Inspect)) {
            let message = "this node has an empty or restored data directory and has not yet learned the purge epoch \
                           from another member; retry, use another node, or start an only member with --accept-loss";
            return Err(Failure::new(FailureCode::Unreadable, message));
        }
        let is_from_member = header.forwarded() || kind.is_some_and(|kind| !kind.is_allowed_from(SenderRole::Client));
        if !is_from_member || self.accepts_epoch(header.purge_epoch) {
            return Ok(());
        }
        self.counters.frames_fenced += 1;
        let (theirs, ours) = (header.purge_epoch, self.purge.epoch);
        let message =
            format!("the request is from purge epoch {theirs}, and this node is in {ours}; nothing was applied");
        Err(Failure::new(FailureCode::Stale, message))
    }

    /// Returns the time at which to retry something that the purge report is waiting for.
    pub(crate) fn purge_retry_at(&self, now: Instant) -> Instant {
        now.after((now.since(self.purge_epoch_entered_at) / 2).clamp(PURGE_RETRY_DELAY.0, PURGE_RETRY_DELAY.1))
    }

    /// Returns by how many milliseconds this node's clock is ahead of most members' (negative if behind), if that is
    /// more than `ShardConfig::skew_max`.
    ///
    /// While only one of several members has answered, its clock stands for them all. In a cluster of two, no third
    /// member could ever settle the dispute, so each node keeps to its own clock.
    pub(crate) fn clock_error_ms(&self, now: Now) -> Option<i64> {
        let error = self.clock_bounds.disagreement(now.instant, now.wall_time);
        (Duration::from_millis(error.unsigned_abs()) > self.config.skew_max && self.view.others().nth(1).is_some())
            .then_some(error)
    }

    /// Returns the wall time, or that of most members if this node's clock is known to be wrong.
    pub(crate) fn corrected_wall_time(&self, now: Now) -> WallTime {
        let error = self.clock_error_ms(now).map_or(0, |_| self.clock_bounds.error(now.instant, now.wall_time));
        WallTime::from_millis(now.wall_time.as_millis().saturating_sub_signed(error))
    }

    /// Returns whether other members confirm this node's clock, or there are no other members.
    pub(crate) fn is_clock_trusted(&self, now: Now) -> bool {
        self.clock_bounds.confirms(now.instant, now.wall_time, self.config.skew_max)
            || self.view.others().next().is_none()
    }

    /// Why a request is not begun, when its time is over.
    pub(crate) fn check_deadline(&mut self, now: Now, source: Source, header: &Header) -> Result<(), Failure> {
        if now.instant < deadline_of(source, header) {
            return Ok(());
        }
        let kind = Kind::from_u8(header.kind).map_or("other", kind_label);
        *self.counters.expired.entry(kind).or_default() += 1;
        let (waited, budget) = (now.instant.since(source.arrived).as_millis(), budget_of(header).as_millis());
        let message = format!(
            "the request waited {waited} ms of its {budget} ms in this node and was not begun; nothing was applied; \
             ask again, slower, or give it more time"
        );
        Err(Failure::new(FailureCode::TimedOut, message))
    }

    /// The header of a question to another owner, or to a stand-in. It names who owns the partition as far as this node
    /// knows; a replica that knows it otherwise applies nothing.
    pub(crate) fn request_header(&self, kind: Kind, correlation: u64, budget: u32, partition: PartitionId) -> Header {
        Header::new(kind, correlation, budget, self.partition_table.config_id(partition))
            .with_purge_epoch(self.purge.epoch)
    }

    /// The header of an answer. It names the layout that this node has.
    pub(crate) fn response_header(&self, kind: Kind, correlation: u64) -> Header {
        Header::new(kind, correlation, 0, self.view.layout.id()).with_purge_epoch(self.purge.epoch)
    }

    /// A replica applies nothing for a peer that knows other owners: it tells it those that it knows. Whether it did.
    pub(crate) fn reject_if_stale(&mut self, source: Source, header: &Header, partition: PartitionId) -> bool {
        let is_stale = !header.has_layout(self.partition_table.config_id(partition))
            && !self.has_bug(InjectedBug::AnswerUnderAnyName);
        if is_stale {
            self.reply_with_config(source, header.correlation, partition);
        }
        is_stale
    }

    /// Answers with who owns a partition as far as this node knows.
    pub(crate) fn reply_with_config(&mut self, source: Source, correlation: u64, partition: PartitionId) {
        self.counters.replica_configs_sent += 1;
        let reply = ReplicaConfigReply { partition, config: self.partition_table.replica_config(partition).clone() };
        let bytes = Frame::encode(self.response_header(Kind::ReplicaConfigReply, correlation), &reply);
        self.reply(source, bytes);
    }

    /// Whether a member has left for ever, or was given up.
    pub(crate) fn is_gone(&self, peer: PeerIndex) -> bool {
        self.view.node_of(peer).is_some_and(|node| self.view.registry.removal(node).is_some())
    }

    /// The partitions of this shard, its own and others'.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = PartitionId> + use<> {
        self.partition_table.partitions()
    }

    /// By what this node goes in a partition.
    pub(crate) fn replica_config(&self, partition: PartitionId) -> &ReplicaConfig {
        self.partition_table.replica_config(partition)
    }

    /// What frames call the holding of a partition by.
    pub(crate) fn config_id(&self, partition: PartitionId) -> LayoutId {
        self.partition_table.config_id(partition)
    }

    /// Goes by another holding, which is written down.
    pub(crate) fn set_replica_config(&mut self, partition: PartitionId, config: ReplicaConfig) {
        self.partition_table.set_replica_config(partition, config, &self.view);
    }

    /// What this node is to a partition.
    pub(crate) fn role(&self, partition: PartitionId) -> ReplicaRole {
        self.partition_table.role(partition)
    }

    pub(crate) fn set_role(&mut self, partition: PartitionId, role: ReplicaRole) {
        self.partition_table.set_role(partition, role);
    }

    /// Whether this node owns a partition of this shard.
    pub(crate) fn owns(&self, partition: PartitionId) -> bool {
        self.owners(partition).slot_of(self.view.my_index()).is_some()
    }

    /// The number of a hint's home, when that is an owner of the partition.
    pub(crate) fn hint_target(&self, target: NodeId, partition: PartitionId) -> Option<PeerIndex> {
        self.view.peer_of(target).filter(|target| self.owners(partition).slot_of(*target).is_some())
    }

    /// The owners of a partition of this shard.
    pub(crate) fn owners(&self, partition: PartitionId) -> &Owners {
        self.partition_table.owners(partition)
    }

    /// The same as nodes.
    pub(crate) fn owner_nodes(&self, partition: PartitionId) -> impl Iterator<Item = NodeId> + '_ {
        self.owners(partition).peers().filter_map(|peer| self.view.node_of(peer))
    }

    pub(crate) fn not_an_owner(&self, partition: PartitionId) -> Failure {
        let message = format!("this node is no owner of partition {partition} in layout {}", self.view.layout.id());
        Failure::new(FailureCode::Stale, message)
    }

    pub(crate) fn other_shard(&self, partition: PartitionId) -> Option<u16> {
        let shard = partition.as_u16() % self.config.shards;
        (shard != self.config.shard).then_some(shard)
    }

    /// Where a request for an address belongs. One for another shard of this node is on its way when this returns.
    pub(crate) fn route(&mut self, source: Source, address: &Address, frame: Frame) -> Result<Destination, Failure> {
        let hash = KeyHash::of(address, self.view.layout.parameters().hash_seed);
        let partition = partition_of(hash, self.view.layout.partition_bits());
        // Also of what this node does not own: a stand-in's hints are its partition's shard's.
        if let Some(shard) = self.other_shard(partition) {
            self.counters.forwarded_to_shard += 1;
            self.outbox.push(Output::Forward { shard, source, frame });
            return Ok(Destination::Handled);
        }
        if !self.owns(partition) {
            return Ok(Destination::Remote(partition, frame));
        }
        if self.stopping && matches!(frame.kind(), Some(Kind::Get | Kind::Put)) {
            return Err(Failure::new(FailureCode::Stopping, "this node is stopping; ask another one"));
        }
        Ok(Destination::Local(partition, hash, frame.header))
    }

    /// Where a peer's question about an item belongs. Refuses one from a peer that knows other owners.
    pub(crate) fn route_peer_request(
        &mut self,
        source: Source,
        address: &Address,
        frame: Frame,
    ) -> Result<Destination, Failure> {
        let header = frame.header;
        let destination = self.route(source, address, frame)?;
        match &destination {
            Destination::Local(partition, ..) | Destination::Remote(partition, _)
                if self.reject_if_stale(source, &header, *partition) =>
            {
                Ok(Destination::Handled)
            }
            _ => Ok(destination),
        }
    }

    /// Whether a frame about a partition is for this shard; `None` when it is on its way to another one.
    pub(crate) fn route_to_shard(
        &mut self,
        source: Source,
        partition: PartitionId,
        frame: Frame,
    ) -> Result<Option<Frame>, Failure> {
        let count = self.view.layout.parameters().partitions;
        if partition.as_index() >= count as usize {
            let message = format!("there is no partition {partition}; the cluster has {count}");
            return Err(Failure::new(FailureCode::BadInput, message));
        }
        let Some(shard) = self.other_shard(partition) else { return Ok(Some(frame)) };
        self.outbox.push(Output::Forward { shard, source, frame });
        Ok(None)
    }

    /// Whether a request for a partition belongs here; `None` when it is on its way to another shard.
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

    /// The same of a peer's question; `None`, too, when the peer knows other owners and was told.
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

    pub(crate) fn reply(&mut self, source: Source, bytes: bytes::Bytes) {
        self.outbox.push(Output::Reply { source, bytes });
    }

    pub(crate) fn reply_failure(&mut self, source: Source, correlation: u64, failure: &Failure) {
        self.counters.record_failure(failure.code);
        let header = self.response_header(Kind::Error, correlation);
        let bytes = Frame::new(header, encode_control(failure)).to_bytes();
        self.reply(source, bytes);
    }

    /// Asks another owner of a partition. Returns the number by which its answer is known.
    pub(crate) fn send_rpc(&mut self, now: Now, pair: ExchangePair, kind: Kind, body: &impl Body) -> u64 {
        self.last_rpc_id += 1;
        let rpc_id = self.last_rpc_id;
        let correlation = Correlation::rpc(rpc_id);
        let budget = u32::try_from(RPC_TIMEOUT.as_millis()).unwrap_or(u32::MAX);
        let bytes = Frame::encode(self.request_header(kind, correlation, budget, pair.partition), body);
        let (peer, partition) = (PeerIndex::new(pair.peer), pair.partition);
        self.counters.exchange_bytes += bytes.len() as u64;
        self.peers.record_request(peer, now.instant);
        self.outbox.push(Output::Send { peer, partition, correlation, bytes });
        rpc_id
    }

    pub(crate) fn other_owners(&self, partition: PartitionId) -> Vec<u16> {
        let me = self.view.my_index();
        self.owners(partition).peers().filter(|peer| *peer != me).map(PeerIndex::as_u16).collect()
    }

    /// The other owners who can tell whether something is missing here: those that are gone never will.
    pub(crate) fn remaining_owners(&self, partition: PartitionId) -> impl Iterator<Item = u16> {
        self.other_owners(partition).into_iter().filter(|peer| !self.is_gone(PeerIndex::new(*peer)))
    }

    /// Why nobody can be asked about a partition for now.
    pub(crate) fn check_owner_limit(&self, partition: PartitionId) -> Result<(), Failure> {
        if !self.owners(partition).is_over_limit() {
            return Ok(());
        }
        let count = self.replica_config(partition).owners().len();
        let message = format!(
            "partition {partition} is being taken over by {count} nodes at once, for its layout was changed several \
             times; it settles by itself; ask again"
        );
        Err(Failure::overloaded(message, RETRY_AFTER))
    }

    /// The others who may coordinate requests for a partition: those who have all data.
    pub(crate) fn coordinators(&self, partition: PartitionId) -> impl Iterator<Item = PeerIndex> + use<> {
        let (owners, me) = (*self.owners(partition), self.view.my_index());
        owners.current().iter().map(move |slot| owners.peer(slot)).filter(move |peer| *peer != me)
    }

    /// Whether this node owns a partition and does not know yet all that its owners of before know.
    pub(crate) fn is_catching_up(&self, partition: PartitionId) -> bool {
        self.role(partition) == ReplicaRole::Joining && !self.has_bug(InjectedBug::JoinerJudges)
    }

    /// Where an operation needs its quorum; `bug` is the one that says so.
    pub(crate) fn quorums(&self, owners: &Owners, required: u8, bug: InjectedBug) -> JointQuorum {
        if self.has_bug(bug) {
            JointQuorum::joint(required, owners.current(), Vec::new())
        } else {
            owners.quorums(required)
        }
    }

    /// Whether this node has not caught up yet and another owner has, who can be reached. While none can it does what
    /// it can.
    pub(crate) fn should_forward(&self, partition: PartitionId) -> bool {
        self.is_catching_up(partition) && self.coordinators(partition).any(|peer| self.peers.is_up(peer))
    }

    /// The fallbacks of a partition, in preference-list order.
    pub(crate) fn fallbacks(&mut self, partition: PartitionId) -> Arc<[u16]> {
        self.partition_table.fallbacks(partition, &self.view)
    }

    /// The quorum that a request asks for, with the defaults in place of zeros.
    pub(crate) fn quorum(&self, r: u8, w: u8) -> Result<Quorum, Failure> {
        let or = |requested: u8, default: u8| if requested == 0 { default } else { requested };
        let n = self.view.layout.parameters().replicas;
        Quorum::new(n, or(r, self.view.read_quorum), or(w, self.view.write_quorum))
            .map_err(|error| Failure::new(FailureCode::BadInput, error.to_string()))
    }
}

/// Where a request belongs.
pub(crate) enum Destination {
    Local(PartitionId, KeyHash, Header),
    Remote(PartitionId, Frame),
    /// Another shard has it, or its asker was told who owns the partition.
    Handled,
}

/// What a sender of a bad body is told.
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
