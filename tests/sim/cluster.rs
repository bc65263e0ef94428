//! The state of a simulation: virtual time, nodes, the network and the observed history.
//!
//! The other modules act on this state, and it calls none of them. They defer work to each other through events and
//! inboxes.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::formats::{ClusterFormats, FormatLevel};
use quorate_protocol::membership;
use quorate_protocol::purge::PurgeState;
use quorate_protocol::replica::replica_config_key;
use quorate_protocol::ring::{
    ClusterMetadata, Layout, Member, MemberRegistry, ReplicaConfig, RingParameters, Roster, Scatter,
};
use quorate_protocol::settings::{ClusterSettings, Setting, SettingValues};
use quorate_protocol::types::{ClusterId, Hlc, Instant, NodeId, QuorumSize, WallTime};
use quorate_protocol::version::{ConflictPolicy, TokenKey, TokenKeys};
use quorate_protocol::view::View;
use quorate_protocol::wire::{ClusterSpec, Frame, Header, Kind, PutRequest, TableRecord};

use crate::addresses::{NodeAddress, nth_address};
use crate::bugs::SimBug;
use crate::checkers::black_box::ClientHistory;
use crate::checkers::feed::FeedHistory;
use crate::checkers::history::{ClockRange, ItemHistory};
use crate::checkers::oracle::Oracle;
use crate::checkers::registers::ProposalOracle;
use crate::checkers::snapshots::RegisterWrites;
use crate::checkers::versions::VersionHistories;
use crate::checkers::violation::{Checker, Violation};
use crate::crash_points::CrashPoint;
use crate::event::SimEvent;
use crate::event_queue::EventQueue;
use crate::healing::Healing;
use crate::input::{ShardInput, SimShardId};
use crate::long_outages::LongOutage;
use crate::network::{ControlMessage, Delivery, LinkId, SimNetwork};
use crate::node::{GossipInput, SimNode, WALL_START_MS, node_id, shard_of};
use crate::options::{Fault, SimOptions};
use crate::removed_seed::RemovedSeed;
use crate::report::SimStats;
use crate::rng::SimRng;
use crate::sites::client::CHUNK_BYTES;
use crate::sites::wan::Wan;
use crate::upgrades::Upgrade;
use crate::workload::feed::requests::FeedRequests;
use crate::workload::registers::attempts::RegisterRequests;
use crate::workload::sessions::{VALUE_BYTES_LIMIT, Workload};
use crate::write_offs::WriteOffHistory;

/// The maximum drift of a wall clock, in microseconds per second. It adds to the clock's offset.
const DRIFT_US: u64 = 200;
/// The capacity of a failure detector's inbox. When it is full, the oldest datagram is dropped. The value corresponds
/// to the transport's 256 KiB buffer filled with the smallest datagrams.
const INBOX_MAX: usize = 4_096;
/// The number of recent log lines kept for a failure report.
const LOG_LINES_MAX: usize = 60;

/// The keys that authenticate context tokens.
pub(crate) const TOKEN_KEYS: TokenKeys = TokenKeys { current: TokenKey::new(1, [7; 16]), previous: None };

/// The current phase of a simulation run, from client load to the final check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RunPhase {
    Load,
    Heal,
    Cooldown,
    Quiet,
    PowerLoss,
    Check,
    Probe,
    Death,
    Done,
}

#[derive(Debug)]
/// The state of a simulated cluster: virtual time, pending events, nodes, network, clients and checkers.
pub(crate) struct SimCluster {
    pub(crate) options: SimOptions,
    pub(crate) now: u64,
    pub(crate) events: EventQueue<SimEvent>,
    pub(crate) nodes: Vec<SimNode>,
    /// The network address of each node. A clone has no entry.
    pub(crate) addresses: Vec<NodeAddress>,
    /// The definition with which the cluster was created.
    pub(crate) spec: ClusterSpec,
    /// The merge of all metadata that an administrator has submitted or a member has stored.
    pub(crate) newest_metadata: Arc<ClusterMetadata>,
    pub(crate) crash_points: Vec<CrashPoint>,
    pub(crate) removed_seed: Option<RemovedSeed>,
    /// The time at which all faults were healed.
    pub(crate) healed_at: u64,
    pub(crate) upgrade: Upgrade,
    pub(crate) healing: Healing,
    pub(crate) long_outage: Option<LongOutage>,
    pub(crate) write_offs: WriteOffHistory,
    pub(crate) network: SimNetwork,
    pub(crate) workload: Workload,
    pub(crate) register_requests: RegisterRequests,
    pub(crate) feed_requests: FeedRequests,
    pub(crate) feed_history: FeedHistory,
    pub(crate) oracle: Oracle,
    pub(crate) proposals: ProposalOracle,
    pub(crate) violation: Option<Violation>,
    pub(crate) client_history: ClientHistory,
    pub(crate) register_writes: RegisterWrites,
    pub(crate) version_histories: VersionHistories,
    pub(crate) stats: SimStats,
    pub(crate) phase: RunPhase,
    pub(crate) recent_events: VecDeque<(u64, String)>,
    /// Whether to log every frame and write, and to keep all lines instead of only the recent ones.
    pub(crate) trace_enabled: bool,
    pub(crate) boot_rng: SimRng,
    pub(crate) disk_rng: SimRng,
    pub(crate) file_rng: SimRng,
    pub(crate) turn_rng: SimRng,
    pub(crate) nemesis_rng: SimRng,
    pub(crate) bug_rng: SimRng,
    pub(crate) address_rng: SimRng,
    /// The random stream for the expiry times of values.
    pub(crate) ttl_rng: SimRng,
    /// The node that an administrator has declared dead.
    pub(crate) declared_dead: Option<u16>,
    /// The last time that any node received new cluster metadata.
    pub(crate) metadata_changed_at: u64,
    /// The time at which the latest suspension of moves and repairs ends.
    pub(crate) moves_resume_at: u64,
    /// The random stream that decides whether a process shuts down cleanly or is killed.
    pub(crate) clean_stop_rng: SimRng,
    pub(crate) gossip_rng: SimRng,
    /// The node that is currently running as two processes, the second on a copy of its disk.
    pub(crate) cloned_node: Option<u16>,
    /// The incarnation number for the next process that starts on a copy of a node's disk. It exceeds the numbers of
    /// all earlier such processes, so that their pending events are discarded.
    pub(crate) clone_incarnation: u32,
    /// The highest purge epoch, cut and horizon that any node has reached.
    pub(crate) purge: PurgeState,
    /// The timestamp below which everything must have been purged after the injected faults have ended.
    pub(crate) required_horizon: Hlc,
    /// The smallest replica set of any layout so far. R and W are capped at this size.
    pub(crate) replicas_min: usize,
}

impl SimCluster {
    pub(crate) fn new(options: SimOptions) -> Self {
        let seed = options.seed;
        let mut clock_rng = SimRng::new(seed, "clocks");
        let (spec, layout) = cluster_spec(&options);
        let metadata = Arc::new(initial_metadata(&options, &spec, &layout));
        let nodes: Vec<SimNode> = (0..options.nodes)
            .zip(&options.shards)
            .map(|(node_idx, shards)| {
                let view = Arc::new(View::new(node_id(node_idx), &spec, &metadata));
                let skew_ms = options.nemesis.clock_skew_ms_of(node_idx);
                SimNode::new((view, metadata.clone()), *shards, &mut clock_rng, skew_ms)
            })
            .collect();
        let is_in_order = |node: &SimNode| node.view.nodes().iter().copied().eq((0..options.nodes).map(node_id));
        assert!(nodes.iter().all(is_in_order), "peer indices must equal node indices");
        let process_slots = options.nodes + u16::from(options.nemesis.kinds.contains(&Fault::CloneNode));
        let wan = Wan::new(&options.sites);
        let rebalancing = options.has_rebalancing();
        let remembered_quorum = options.quorums_remember_writes().then_some(usize::from(options.w));
        Self {
            now: 0,
            events: EventQueue::new(),
            addresses: (0..).zip(&nodes).map(|(at, node)| NodeAddress::new(at, &node.metadata)).collect(),
            nodes,
            spec,
            newest_metadata: metadata,
            crash_points: Vec::new(),
            removed_seed: None,
            healed_at: 0,
            upgrade: Upgrade::new(seed),
            healing: Healing::default(),
            long_outage: None,
            write_offs: WriteOffHistory::default(),
            network: SimNetwork::new(process_slots, options.network.clone(), options.gossip.clone(), wan, seed)
                .with_impaired_node(options.impaired_node),
            workload: Workload::new(&options.load, options.nodes, seed),
            oracle: Oracle::new(remembered_quorum, rebalancing, options.has_table_changes()),
            register_requests: RegisterRequests::default(),
            feed_requests: FeedRequests::default(),
            feed_history: FeedHistory::new(&options),
            proposals: ProposalOracle::default(),
            violation: None,
            client_history: ClientHistory::default(),
            register_writes: RegisterWrites::default(),
            version_histories: VersionHistories::default(),
            stats: SimStats::default(),
            phase: RunPhase::Load,
            recent_events: VecDeque::new(),
            trace_enabled: false,
            boot_rng: SimRng::new(seed, "boot"),
            disk_rng: SimRng::new(seed, "disks"),
            file_rng: SimRng::new(seed, "chunk files"),
            turn_rng: SimRng::new(seed, "turns"),
            nemesis_rng: SimRng::new(seed, "nemesis"),
            bug_rng: SimRng::new(seed, "mutants"),
            address_rng: SimRng::new(seed, "addresses"),
            ttl_rng: SimRng::new(seed, "ends"),
            declared_dead: None,
            metadata_changed_at: 0,
            moves_resume_at: 0,
            clean_stop_rng: SimRng::new(seed, "clean stops"),
            gossip_rng: SimRng::new(seed, "gossip"),
            cloned_node: None,
            clone_incarnation: 0,
            purge: PurgeState::default(),
            required_horizon: Hlc::ZERO,
            replicas_min: layout.replica_set_size(),
            options,
        }
    }

    /// Records a log line only if tracing is enabled.
    pub(crate) fn trace(&mut self, line: impl FnOnce() -> Option<String>) {
        if self.trace_enabled {
            self.recent_events.extend(line().map(|line| (self.now, line)));
        }
    }

    /// Records a log line for the failure report.
    pub(crate) fn log(&mut self, line: impl FnOnce() -> String) {
        if self.recent_events.len() == LOG_LINES_MAX && !self.trace_enabled {
            self.recent_events.pop_front();
        }
        let now = self.now;
        self.recent_events.push_back((now, line()));
    }

    /// Records a violation. Only the first one is kept, and it ends the run.
    pub(crate) fn report_violation(&mut self, checker: Checker, message: String) {
        self.violation.get_or_insert(Violation::new(checker, message));
    }

    /// Merges `metadata` into `newest_metadata`.
    pub(crate) fn record_metadata(&mut self, metadata: &ClusterMetadata) {
        if *metadata != *self.newest_metadata {
            self.newest_metadata = Arc::new(ClusterMetadata::clone(&self.newest_metadata).join(metadata.clone()));
        }
    }

    /// Queues an input for every shard of a node.
    pub(crate) fn push_input_all(&mut self, node: u16, input: impl Fn() -> ShardInput) {
        for shard in (0..).take(self.nodes[usize::from(node)].shards.len()) {
            self.push_input(SimShardId { node, shard }, input());
        }
    }

    /// Schedules an event-loop turn for a shard without new input, in case it has missed a timer.
    pub(crate) fn wake(&mut self, shard_id: SimShardId) {
        if self.nodes[usize::from(shard_id.node)].running {
            self.schedule_turn(shard_id, self.now + 1);
        }
    }

    /// If `frame` is a put, records for the checkers that `node` may coordinate that write and assign it a dot.
    pub(crate) fn record_coordinator(&mut self, node: u16, frame: &Frame) {
        if frame.kind() == Some(Kind::Put)
            && let Ok(put) = PutRequest::decode(frame.body.clone())
        {
            let node = self.identity(node);
            self.oracle.record_coordinator(put.write_id, node);
        }
    }

    /// Queues an input for a shard and schedules the shard's next event-loop turn.
    pub(crate) fn push_input(&mut self, shard_id: SimShardId, input: ShardInput) {
        let node = &mut self.nodes[usize::from(shard_id.node)];
        if !node.running {
            return;
        }
        let Some(sim_shard) = node.shards.get_mut(usize::from(shard_id.shard)) else { return };
        sim_shard.inbox.push_back(input);
        let at = self.now + self.turn_rng.between(5_000, 40_000) * node.slowdown;
        self.schedule_turn(shard_id, at);
    }

    pub(crate) fn schedule_turn(&mut self, shard_id: SimShardId, at: u64) {
        let node = &mut self.nodes[usize::from(shard_id.node)];
        let incarnation = node.incarnation;
        let sim_shard = &mut node.shards[usize::from(shard_id.shard)];
        if sim_shard.timer.arm(at) {
            self.events.push(at, SimEvent::Turn { shard_id, incarnation });
        }
    }

    /// Returns the owners of an item according to one node's current replica configuration.
    pub(crate) fn owners_known_to(&self, node_idx: u16, item: &ItemHistory) -> Vec<u16> {
        let node = self.nodes.get(usize::from(node_idx)).filter(|_| self.options.has_rebalancing());
        let running = node.and_then(|node| shard_of(node, item.partition));
        // If the process has stopped since it acted, use the configuration that it persisted (seed 9760002766).
        let stored_config =
            || ReplicaConfig::from_record(node?.disk.stored(item.partition, &replica_config_key(item.partition))?).ok();
        let owners = running
            .map(|shard| shard.replica_config(item.partition).owners())
            .or_else(|| Some(stored_config()?.owners()));
        let node_idx = |node: NodeId| u16::try_from(node.as_u128() - 1).expect("at most 50 nodes");
        owners.map_or_else(|| item.owners.clone(), |owners| owners.into_iter().map(node_idx).collect())
    }

    /// Returns the true wall-clock time, in milliseconds since the Unix epoch.
    pub(crate) fn wall_clock(&self) -> u64 {
        u64::try_from(WALL_START_MS).expect("the start time is after 1970") + self.now / 1_000_000
    }

    /// Returns the range of times that the nodes' wall clocks can currently show.
    pub(crate) fn clock_range(&self) -> ClockRange {
        let limit = self.options.nemesis.clock_skew_ms_max;
        let drift = if limit == 0 { 0 } else { 1 + self.now / 1_000_000_000 * DRIFT_US / 1_000 };
        let (off, wall_time) = (limit / 2 + drift, self.wall_clock());
        let [earliest, latest, known_earliest] =
            [wall_time - off, wall_time + off, wall_time + drift - limit / 2].map(WallTime::from_millis);
        // Beyond the cut, a value is too old to be touched. The cut is a node's clock if no other node takes part.
        let agreed = WallTime::from_millis(wall_time).max(self.purge.cut.wall_time()).min(latest);
        let latest_expiry = if self.options.nemesis.only_wrong_clock.is_some() { agreed } else { latest };
        ClockRange { earliest, latest, latest_expiry, known_earliest }
    }

    /// Queues an input for a node's failure detector and schedules the detector's next event-loop turn.
    pub(crate) fn push_gossip_input(&mut self, node_idx: u16, input: GossipInput) {
        let Some(node) = self.nodes.get_mut(usize::from(node_idx)) else { return };
        let Some(gossip) = &mut node.gossip else { return };
        if gossip.inbox.len() >= INBOX_MAX
            && let Some(oldest) = gossip.inbox.iter().position(|input| matches!(input, GossipInput::Datagram { .. }))
        {
            gossip.inbox.remove(oldest);
        }
        gossip.inbox.push_back(input);
        let at = self.now + self.gossip_rng.between(5_000, 40_000) * node.slowdown;
        self.schedule_gossip(node_idx, at);
    }

    pub(crate) fn schedule_gossip(&mut self, node_idx: u16, at: u64) {
        let node = &mut self.nodes[usize::from(node_idx)];
        let incarnation = node.incarnation;
        let Some(gossip) = &mut node.gossip else { return };
        if gossip.timer.arm(at) {
            self.events.push(at, SimEvent::Gossip { node: node_idx, incarnation });
        }
    }

    pub(crate) fn send_control(&mut self, control_msg: &ControlMessage) {
        match self.network.control_delivery(self.now, control_msg) {
            Delivery::Lost => {}
            Delivery::Arrives(at) => self.events.push(at, SimEvent::Control(control_msg.clone())),
            Delivery::ArrivesTwice(at, again) => {
                self.events.push(at, SimEvent::Control(control_msg.clone()));
                self.events.push(again, SimEvent::Control(control_msg.clone()));
            }
        }
    }

    /// Sends a frame on the control connection from one node to another.
    pub(crate) fn send_control_request(&mut self, from: u16, to: NodeId, kind: Kind, body: Bytes) {
        let (to, layout) = (self.index_of(to), self.nodes[usize::from(from)].view.layout.id());
        let bytes = Frame::new(Header::new(kind, 1, 5_000, layout), body).to_bytes();
        let epoch = self.network.link(LinkId::control(from, to)).epoch;
        self.send_control(&ControlMessage { from, to, is_response: false, is_datagram: false, epoch, bytes });
    }

    /// Returns the index of a member in `nodes`.
    pub(crate) fn index_of(&self, node: NodeId) -> u16 {
        let peer = self.nodes[0].view.peer_of(node).expect("the node is in the roster");
        u16::try_from(peer.as_index()).expect("at most 50 nodes")
    }

    /// Updates the clock samples of all shards, as if every node had just sampled the wall clock of every peer.
    pub(crate) fn exchange_clocks(&mut self) {
        let now = Instant::from_nanos(self.now);
        let wall_times: Vec<(NodeId, WallTime)> =
            self.nodes.iter().map(|node| (node.view.me, node.clocks(self.now).wall_time)).collect();
        for node in self.nodes.iter_mut().filter(|node| node.clock_samples_lost_until <= self.now) {
            let mut skew = membership::ClockSkew::default();
            let others = wall_times.iter().filter(|(id, _)| *id != node.view.me);
            let own_time = node.clocks(self.now).wall_time;
            for (id, reported) in others {
                skew.record_sample(*id, membership::ClockReading::immediate(*reported, now, own_time));
            }
            let samples = Arc::new(skew);
            let shards = node.shards.iter_mut().filter_map(|sim_shard| sim_shard.shard.as_mut());
            shards.for_each(|shard| shard.set_clock_samples(samples.clone()));
        }
    }

    /// Returns the assignment of partitions to nodes, as known to the first member that has not been removed.
    pub(crate) fn layout(&self) -> &Layout {
        &self.nodes.iter().find(|node| !node.removed).expect("a member remains").view.layout
    }

    /// Returns the number of copies that every acknowledged write must have: H14 (quorums fit the replica set).
    pub(crate) fn write_quorum(&self) -> usize {
        QuorumSize::configured(self.options.w, self.options.n).of(self.replicas_min)
    }

    /// Returns the default W under the newest layout.
    pub(crate) fn current_write_quorum(&self) -> usize {
        QuorumSize::configured(self.options.w, self.options.n).of(self.layout().replica_set_size())
    }

    /// Returns the index in `nodes` for a duplicate process that runs on a copy of a node's disk. The duplicate comes
    /// after all regular nodes.
    pub(crate) fn clone_index(&self) -> u16 {
        self.options.nodes
    }

    /// Returns the index of the node that a simulated process identifies as. A process on a copied disk maps to the
    /// original node, and any other index is unchanged.
    pub(crate) fn identity(&self, node_idx: u16) -> u16 {
        self.cloned_node.filter(|_| node_idx == self.clone_index()).unwrap_or(node_idx)
    }

    /// Returns whether an owner of the item has run as two processes on copies of its disk. A write that this owner
    /// acknowledged may be on either disk.
    pub(crate) fn has_cloned_owner(&self, item: usize) -> bool {
        self.oracle.items[item].owners.iter().any(|owner| self.nodes[usize::from(*owner)].cloned)
    }
}

fn initial_metadata(options: &SimOptions, spec: &ClusterSpec, layout: &Layout) -> ClusterMetadata {
    let registry = MemberRegistry::default().with_roster(layout.id(), &spec.roster);
    let is_colocated = options.bug == Some(SimBug::ColocateReplicas);
    let layout = if is_colocated { layout.clone().with_two_copies_on_one_node() } else { layout.clone() };
    let value_bytes_max = if options.sites.is_scripted() { CHUNK_BYTES } else { VALUE_BYTES_LIMIT };
    let mut values = SettingValues::from([
        (Setting::ValueBytesMax, value_bytes_max as u64),
        (Setting::TableQuorum, crate::strict_tables::are_enabled(options).into()),
    ]);
    // Only the default quorums follow a change of the replication factor.
    if !options.changes_replicas() {
        values.extend([(Setting::ReadQuorum, options.r.into()), (Setting::WriteQuorum, options.w.into())]);
    }
    let settings = ClusterSettings::default().change(&values, WallTime::default()).expect("the settings are valid");
    let level = if options.has_upgrade() { FormatLevel::OLDEST } else { FormatLevel::LATEST };
    let metadata = ClusterMetadata::new(registry, layout).expect("the layout contains only members");
    metadata.with_settings(settings).with_formats(ClusterFormats::at(level))
}

fn cluster_spec(options: &SimOptions) -> (ClusterSpec, Layout) {
    let member = |node_idx: u16| Member {
        id: NodeId::new(u128::from(node_idx) + 1),
        name: format!("n{}", node_idx + 1),
        zone: options.sites.zone_of(node_idx),
        weight: 1,
        address: nth_address(node_idx),
    };
    let roster = Roster::new((0..options.nodes).map(member).collect()).expect("IDs and names are unique");
    let parameters = RingParameters { partitions: options.partitions, replicas: options.n, hash_seed: options.seed };
    let initial_nodes =
        Roster::new((0..options.initial_nodes).map(member).collect()).expect("a subset of a valid roster is valid");
    // Small clusters have disjoint replica sets, on which pinned seeds depend.
    let scatter = if options.initial_nodes <= 12 && !options.has_healing() { Scatter::Narrow } else { Scatter::Wide };
    let layout =
        Layout::initial_with(&initial_nodes, parameters, scatter).expect("the generated ring parameters are valid");
    let lww_table = TableRecord {
        name: options.tables()[crate::workload::sessions::LWW_TABLE].to_owned(),
        policy: ConflictPolicy::LastWriterWins,
    };
    let spec = ClusterSpec {
        cluster: ClusterId::new(u128::from(options.seed)),
        layout: layout.id(),
        roster,
        parameters,
        token_keys: TOKEN_KEYS,
        tables: vec![lww_table],
    };
    (spec, layout)
}
