//! The ground that everything in a shard stands on: who owns what, who can be reached, what is to be said, and counts.
//!
//! Nothing here knows an item. What a node holds is in `copies`, which stands on this.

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

pub(super) use correlation::{Correlation, RELAY};
pub use counters::{Counters, PlainCount};
pub use deadline::EXPIRING;
pub(super) use deadline::{BUDGET_MS_DEFAULT, RETRY_AFTER, deadline_of, remaining_ms};
pub use injected_bugs::Broken;
pub(super) use output::Weight;
pub use output::{Now, Output, Source, SourceId};
pub(super) use owners::Owners;
pub(super) use throttle::Throttle;
pub(super) use tickets::{Questions, Ticket};

use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_protocol::anti_entropy::Pair;
use quorate_protocol::coordinator::Quorums;
use quorate_protocol::ring::{Holding, KeyHash, LayoutId, Part, partition_of};
use quorate_protocol::types::{Address, ConflictPolicy, Durability, NodeId, PartitionId, Quorum, TableName};
use quorate_protocol::view::{PeerIndex, View};
use quorate_protocol::wire::{Body, Failure, FailureCode, Frame, Header, HeldReply, Kind, WireError, encode_control};
use rand_core::SeedableRng;
use rand_xoshiro::Xoshiro256PlusPlus;

use self::deadline::{budget_of, name_of};
use self::owners::Ring;
use self::peers::Peers;

/// Another owner that is asked something in the background answers within this time, or not at all.
const ANSWERED_WITHIN: Duration = Duration::from_secs(10);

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
    /// The node may have lost acknowledged writes: its answers do not count toward R (rule 4).
    pub unverified: bool,
    /// The operator has said that what nobody can give back may be lost.
    pub accept_loss: bool,
    /// Bytes of hints that this shard keeps for one home node at most.
    pub hint_bytes_max: u64,
    /// Bytes of the change log of one partition, about. [`quorate_protocol::replica::LOG_BYTES_MAX`], but for the
    /// simulated world.
    pub log_bytes_max: usize,
    /// How long a deleted item is left alone before it may be reaped. [`crate::SETTLING`], but for the
    /// simulated world: nothing rests on it.
    pub settling: Duration,
    /// How long a move waits for an owner that it can do without. [`crate::ABSENT_AFTER`], but for the
    /// simulated world: nothing rests on it.
    pub absent_after: Duration,
    /// How far the members' wall clocks may be apart, or jump. [`HLC_AHEAD_MAX`], but for the simulated world.
    ///
    /// [`HLC_AHEAD_MAX`]: quorate_protocol::types::limits::HLC_AHEAD_MAX
    pub skew_max: Duration,
}

impl ShardConfig {
    /// How far below this node's wall clock the stamp of a request that waited may be, given how far clocks may be
    /// apart: reaping takes both into account.
    pub(crate) fn waited_max(&self) -> Duration {
        self.skew_max / 2
    }
}

/// What everything in a shard stands on.
#[derive(Debug)]
pub(crate) struct Ground {
    pub(crate) config: ShardConfig,
    pub(crate) view: Arc<View>,
    pub(crate) rng: Xoshiro256PlusPlus,
    pub(crate) peers: Peers,
    ring: Ring,
    /// What this turn has to say, once it is committed.
    pub(crate) said: Vec<Output>,
    pub(crate) counters: Counters,
    pub(crate) throttle: Throttle,
    #[cfg(any(test, feature = "fault-injection"))]
    pub(crate) broken: Option<Broken>,
    /// No client's request is begun any more.
    pub(crate) stopping: bool,
    /// The last number that a question to another owner has, or an exchange.
    pub(crate) questions: u64,
}

impl Ground {
    pub(crate) fn new(
        config: ShardConfig,
        view: Arc<View>,
        seed: [u8; 32],
        holdings: BTreeMap<PartitionId, Holding>,
    ) -> Self {
        assert!(config.shard < config.shards, "a shard's number is below the number of shards");
        let ring = Ring::new(&view, (config.shard, config.shards), holdings);
        Self {
            config,
            rng: Xoshiro256PlusPlus::from_seed(seed),
            peers: Peers::new(view.numbered().len()),
            view,
            ring,
            said: Vec::new(),
            counters: Counters::default(),
            throttle: Throttle::default(),
            #[cfg(any(test, feature = "fault-injection"))]
            broken: None,
            stopping: false,
            questions: 0,
        }
    }

    pub(crate) fn adopt_view(&mut self, view: Arc<View>) {
        self.peers.grow(view.numbered().len());
        self.ring.forget_fallbacks();
        self.view = view;
    }

    /// Returns the bug that was injected into this shard, if any.
    #[cfg(any(test, feature = "fault-injection"))]
    pub(crate) const fn injected_bug(&self) -> Option<Broken> {
        self.broken
    }

    /// Always returns `None`, so that the compiler removes every injected bug from the server.
    #[cfg(not(any(test, feature = "fault-injection")))]
    #[expect(clippy::unused_self, reason = "same signature as with the feature")]
    pub(crate) const fn injected_bug(&self) -> Option<Broken> {
        None
    }

    /// Returns whether `rule` is the injected bug. Constant `false` without the feature `fault-injection`.
    #[inline]
    pub(crate) fn breaks(&self, rule: Broken) -> bool {
        self.injected_bug() == Some(rule)
    }

    /// What a table did with concurrent versions on the cluster's first day: by that the versions of its items are
    /// joined.
    pub(crate) fn first_policy(&self, table: &TableName) -> ConflictPolicy {
        match self.breaks(Broken::JoinByNewPolicy) {
            true => self.view.policy(table),
            false => self.view.first_policy(table),
        }
    }

    /// Why a request is not begun, when its time is over.
    pub(crate) fn refuse_expired(&mut self, now: Now, source: Source, header: &Header) -> Result<(), Failure> {
        if now.instant < deadline_of(source, header) {
            return Ok(());
        }
        let kind = Kind::from_u8(header.kind).map_or("other", name_of);
        *self.counters.expired.entry(kind).or_default() += 1;
        let (waited, budget) = (now.instant.since(source.arrived).as_millis(), budget_of(header).as_millis());
        let text = format!(
            "the request waited {waited} ms of its {budget} ms in this node and was not begun; nothing was applied; \
             ask again, slower, or give it more time"
        );
        Err(Failure::new(FailureCode::TimedOut, text))
    }

    /// The header of a question to another owner, or to a stand-in. It names who owns the partition as far as this node
    /// knows; a replica that knows it otherwise applies nothing.
    pub(crate) fn question(&self, kind: Kind, correlation: u64, budget: u32, partition: PartitionId) -> Header {
        Header::new(kind, correlation, budget, self.ring.name(partition))
    }

    /// The header of an answer. It names the layout that this node has.
    pub(crate) fn answer(&self, kind: Kind, correlation: u64) -> Header {
        Header::new(kind, correlation, 0, self.view.layout.id())
    }

    /// A replica applies nothing for a peer that knows other owners: it tells it those that it knows. Whether it did.
    pub(crate) fn refuse_stale(&mut self, source: Source, header: &Header, partition: PartitionId) -> bool {
        let is_stale = !header.names(self.ring.name(partition)) && !self.breaks(Broken::AnswerUnderAnyName);
        if is_stale {
            self.tell_holding(source, header.correlation, partition);
        }
        is_stale
    }

    /// Answers with who owns a partition as far as this node knows.
    pub(crate) fn tell_holding(&mut self, source: Source, correlation: u64, partition: PartitionId) {
        self.counters.holdings_told += 1;
        let reply = HeldReply { partition, holding: self.ring.holding(partition).clone() };
        let bytes = Frame::of(self.answer(Kind::Held, correlation), &reply);
        self.reply(source, bytes);
    }

    /// Whether a member has left for ever, or was given up.
    pub(crate) fn is_gone(&self, peer: PeerIndex) -> bool {
        self.view.node_of(peer).is_some_and(|node| self.view.register.gone(node).is_some())
    }

    /// The partitions of this shard, its own and others'.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = PartitionId> + use<> {
        self.ring.partitions()
    }

    /// By what this node goes in a partition.
    pub(crate) fn holding(&self, partition: PartitionId) -> &Holding {
        self.ring.holding(partition)
    }

    /// What frames call the holding of a partition by.
    pub(crate) fn holding_name(&self, partition: PartitionId) -> LayoutId {
        self.ring.name(partition)
    }

    /// Goes by another holding, which is written down.
    pub(crate) fn adopt_holding(&mut self, partition: PartitionId, holding: Holding) {
        self.ring.adopt(partition, holding, &self.view);
    }

    /// What this node is to a partition.
    pub(crate) fn part(&self, partition: PartitionId) -> Part {
        self.ring.part(partition)
    }

    pub(crate) fn set_part(&mut self, partition: PartitionId, part: Part) {
        self.ring.set_part(partition, part);
    }

    /// Whether this node owns a partition of this shard.
    pub(crate) fn owns(&self, partition: PartitionId) -> bool {
        self.owners(partition).slot_of(self.view.my_number()).is_some()
    }

    /// The number of a hint's home, when that is an owner of the partition.
    pub(crate) fn home_of(&self, home: NodeId, partition: PartitionId) -> Option<PeerIndex> {
        self.view.peer_of(home).filter(|home| self.owners(partition).slot_of(*home).is_some())
    }

    /// The owners of a partition of this shard.
    pub(crate) fn owners(&self, partition: PartitionId) -> &Owners {
        self.ring.owners(partition)
    }

    /// The same as nodes.
    pub(crate) fn owning_nodes(&self, partition: PartitionId) -> impl Iterator<Item = NodeId> + '_ {
        self.owners(partition).peers().filter_map(|peer| self.view.node_of(peer))
    }

    pub(crate) fn not_an_owner(&self, partition: PartitionId) -> Failure {
        let text = format!("this node is no owner of partition {partition} in layout {}", self.view.layout.id());
        Failure::new(FailureCode::Stale, text)
    }

    pub(crate) fn other_shard(&self, partition: PartitionId) -> Option<u16> {
        let shard = partition.as_u16() % self.config.shards;
        (shard != self.config.shard).then_some(shard)
    }

    /// Where a request for an address belongs. One for another shard of this node is on its way when this returns.
    pub(crate) fn place(&mut self, source: Source, address: &Address, frame: Frame) -> Result<Destination, Failure> {
        let hash = KeyHash::of(address, self.view.layout.parameters().hash_seed);
        let partition = partition_of(hash, self.view.layout.partition_bits());
        // Also of what this node does not own: a stand-in's hints are its partition's shard's.
        if let Some(shard) = self.other_shard(partition) {
            self.counters.forwarded_to_shard += 1;
            self.said.push(Output::Forward { shard, source, frame });
            return Ok(Destination::Done);
        }
        if !self.owns(partition) {
            return Ok(Destination::OtherNode(partition, frame));
        }
        if self.stopping && matches!(frame.kind(), Some(Kind::Get | Kind::Put)) {
            return Err(Failure::new(FailureCode::Stopping, "this node is stopping; ask another one"));
        }
        Ok(Destination::Here(partition, hash, frame.header))
    }

    /// Where a peer's question about an item belongs. Refuses one from a peer that knows other owners.
    pub(crate) fn place_question(
        &mut self,
        source: Source,
        address: &Address,
        frame: Frame,
    ) -> Result<Destination, Failure> {
        let header = frame.header;
        let destination = self.place(source, address, frame)?;
        match &destination {
            Destination::Here(partition, ..) | Destination::OtherNode(partition, _)
                if self.refuse_stale(source, &header, *partition) =>
            {
                Ok(Destination::Done)
            }
            _ => Ok(destination),
        }
    }

    /// Whether a frame about a partition is for this shard; `None` when it is on its way to another one.
    pub(crate) fn place_here(
        &mut self,
        source: Source,
        partition: PartitionId,
        frame: Frame,
    ) -> Result<Option<Frame>, Failure> {
        let count = self.view.layout.parameters().partitions;
        if partition.as_index() >= count as usize {
            let text = format!("there is no partition {partition}; the cluster has {count}");
            return Err(Failure::new(FailureCode::BadInput, text));
        }
        let Some(shard) = self.other_shard(partition) else { return Ok(Some(frame)) };
        self.said.push(Output::Forward { shard, source, frame });
        Ok(None)
    }

    /// Whether a request for a partition belongs here; `None` when it is on its way to another shard.
    pub(crate) fn place_partition(
        &mut self,
        source: Source,
        partition: PartitionId,
        frame: Frame,
    ) -> Result<Option<Header>, Failure> {
        match self.place_here(source, partition, frame)? {
            None => Ok(None),
            Some(_) if !self.owns(partition) => Err(self.not_an_owner(partition)),
            Some(frame) => Ok(Some(frame.header)),
        }
    }

    /// The same of a peer's question; `None`, too, when the peer knows other owners and was told.
    pub(crate) fn place_partition_question(
        &mut self,
        source: Source,
        partition: PartitionId,
        frame: Frame,
    ) -> Result<Option<Header>, Failure> {
        let Some(frame) = self.place_here(source, partition, frame)? else { return Ok(None) };
        if self.refuse_stale(source, &frame.header, partition) {
            return Ok(None);
        }
        self.place_partition(source, partition, frame)
    }

    pub(crate) fn reply(&mut self, source: Source, bytes: bytes::Bytes) {
        self.said.push(Output::Reply { source, bytes });
    }

    pub(crate) fn reply_failure(&mut self, source: Source, correlation: u64, failure: &Failure) {
        self.counters.failed(failure.code);
        let header = self.answer(Kind::Error, correlation);
        let bytes = Frame::new(header, encode_control(failure)).to_bytes();
        self.reply(source, bytes);
    }

    /// Asks another owner of a partition. Returns the number by which its answer is known.
    pub(crate) fn ask(&mut self, now: Now, pair: Pair, kind: Kind, body: &impl Body) -> u64 {
        self.questions += 1;
        let number = self.questions;
        let correlation = Correlation::question(number);
        let budget = u32::try_from(ANSWERED_WITHIN.as_millis()).unwrap_or(u32::MAX);
        let bytes = Frame::of(self.question(kind, correlation, budget, pair.partition), body);
        let (peer, partition) = (PeerIndex::new(pair.peer), pair.partition);
        self.counters.exchange_bytes += bytes.len() as u64;
        self.peers.asked(peer, now.instant);
        self.said.push(Output::Send { peer, partition, correlation, bytes });
        number
    }

    pub(crate) fn other_owners(&self, partition: PartitionId) -> Vec<u16> {
        let me = self.view.my_number();
        self.owners(partition).peers().filter(|peer| *peer != me).map(PeerIndex::as_u16).collect()
    }

    /// The other owners who can tell whether something is missing here: those that are gone never will.
    pub(crate) fn witnesses(&self, partition: PartitionId) -> impl Iterator<Item = u16> {
        self.other_owners(partition).into_iter().filter(|peer| !self.is_gone(PeerIndex::new(*peer)))
    }

    /// Why nobody can be asked about a partition for now.
    pub(crate) fn refuse_crowd(&self, partition: PartitionId) -> Result<(), Failure> {
        if !self.owners(partition).is_crowded() {
            return Ok(());
        }
        let count = self.holding(partition).owners().len();
        let text = format!(
            "partition {partition} is being taken over by {count} nodes at once, for its layout was changed several \
             times; it settles by itself; ask again"
        );
        Err(Failure::overloaded(text, RETRY_AFTER))
    }

    /// The others who may coordinate requests for a partition: those who have all data.
    pub(crate) fn coordinators(&self, partition: PartitionId) -> impl Iterator<Item = PeerIndex> + use<> {
        let (owners, me) = (*self.owners(partition), self.view.my_number());
        owners.settled().iter().map(move |slot| owners.peer(slot)).filter(move |peer| *peer != me)
    }

    /// Whether this node owns a partition and does not know yet all that its owners of before know.
    pub(crate) fn has_to_catch_up(&self, partition: PartitionId) -> bool {
        self.part(partition) == Part::Joining && !self.breaks(Broken::JoinerJudges)
    }

    /// Where an operation needs its quorum; `rule` is the one that says so.
    pub(crate) fn quorums(&self, owners: &Owners, wanted: u8, rule: Broken) -> Quorums {
        if self.breaks(rule) { Quorums::of_each(wanted, owners.settled(), Vec::new()) } else { owners.quorums(wanted) }
    }

    /// Whether this node has not caught up yet and another owner has, who can be reached. While none can it does what
    /// it can.
    pub(crate) fn yields(&self, partition: PartitionId) -> bool {
        self.has_to_catch_up(partition) && self.coordinators(partition).any(|peer| self.peers.is_up(peer))
    }

    /// The fallbacks of a partition, in preference-list order.
    pub(crate) fn fallbacks(&mut self, partition: PartitionId) -> Arc<[u16]> {
        self.ring.fallbacks(partition, &self.view)
    }

    /// The quorum that a request asks for, with the defaults in place of zeros.
    pub(crate) fn quorum(&self, r: u8, w: u8) -> Result<Quorum, Failure> {
        let or = |asked: u8, default: u8| if asked == 0 { default } else { asked };
        let n = self.view.layout.parameters().replicas;
        Quorum::new(n, or(r, self.view.read_quorum), or(w, self.view.write_quorum))
            .map_err(|error| Failure::new(FailureCode::BadInput, error.to_string()))
    }
}

/// Where a request belongs.
pub(crate) enum Destination {
    Here(PartitionId, KeyHash, Header),
    OtherNode(PartitionId, Frame),
    /// Another shard has it, or its asker was told who owns the partition.
    Done,
}

/// What a sender of a bad body is told.
pub(crate) fn refusal(error: &WireError) -> Failure {
    use quorate_protocol::types::AddressError;
    let code = match error {
        WireError::Oversized { .. }
        | WireError::Address(AddressError::KeyLong(_) | AddressError::SortKeyLong(_) | AddressError::TableLong(_)) => {
            FailureCode::TooLarge
        }
        _ => FailureCode::BadInput,
    };
    Failure::new(code, error.to_string())
}
