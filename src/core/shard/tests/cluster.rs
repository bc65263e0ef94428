//! A test cluster of shards that uses a frame queue as the network, ordered maps as disks, and a virtual clock.
//!
//! Every node runs a [`PurgeTracker`], whose gossip is delivered immediately. The trackers are ticked only by
//! [`TestCluster::next_epoch`], so a test stays in one purge epoch unless it advances the epoch explicitly.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::epoch::Verification;
use quorate_protocol::formats::{ClusterFormats, FormatLevel};
use quorate_protocol::latency::LinkEvent;
use quorate_protocol::membership::{ClockReading, ClockSkew};
use quorate_protocol::purge::{
    DiskOrigin, PurgeBug, PurgeConfig, PurgeOutput, PurgeState, PurgeTracker, QUIET_EPOCHS, StaleDisk,
};
use quorate_protocol::replica::ItemKey;
use quorate_protocol::ring::{KeyHash, Member, RingParameters, Roster, partition_of};
use quorate_protocol::types::limits::{BULK_FRAME_BYTES, HLC_AHEAD_MAX};
use quorate_protocol::types::{
    Address, ClusterId, Consistency, Durability, Instant, NodeId, PartitionId, WallTime, WriteId,
};
use quorate_protocol::version::{ConflictPolicy, Siblings};
use quorate_protocol::view::{PeerIndex, View};
use quorate_protocol::wire::{
    Body, ChangesReply, ClusterSpec, Failure, Frame, FrameDecoder, GetReply, GetRequest, Header, InspectReply,
    InspectRequest, Kind, PutReply, PutRequest, RangeReply, ScanReply, TableRecord, UpdateReply, WriteMode,
    decode_control,
};
use rand_core::{Rng, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;

pub(super) use super::disk::TestDisk;
use crate::{
    ABSENT_AFTER, ChunkFileConfig, FeedConfig, FileTables, InjectedBug, Now, Output, Shard, ShardConfig, Source,
    SourceId,
};

/// A test node with one shard, a purge tracker and a disk. Only the disk survives a crash.
#[derive(Default)]
pub(super) struct TestNode {
    pub(super) tracker: Option<PurgeTracker>,
    /// Whether purge gossip to this node is lost.
    pub(super) drops_gossip: bool,
    /// Set when the tracker has stopped the node.
    pub(super) stale_disk: Option<StaleDisk>,
    pub(super) shard: Option<Shard>,
    pub(super) disk: TestDisk,
    sequence: u64,
    /// Whether commits become durable only when the test calls [`TestCluster::fsync`], rather than immediately.
    pub(super) hold_fsync: bool,
    /// Whether large requests stay in `large_frames` until the test sends them.
    pub(super) hold_large_frames: bool,
    pub(super) large_frames: VecDeque<(PeerIndex, Bytes)>,
}

/// A frame in transit between two test nodes.
#[derive(Debug, Clone)]
pub(super) struct Packet {
    pub(super) from: usize,
    pub(super) to: usize,
    pub(super) frame: Frame,
}

/// A decoded response to a client request.
#[derive(Debug, Clone)]
pub(super) enum Response {
    Get(GetReply),
    Put(PutReply),
    Update(UpdateReply),
    Inspect(InspectReply),
    Range(RangeReply),
    Scan(ScanReply),
    EmptyPartitions(Vec<PartitionId>),
    Changes(ChangesReply),
    Snapshot(Bytes),
    Failed(Failure),
    Other(Kind),
}

/// A single-threaded cluster of shards in which the test controls time and frame delivery. Node 0 is named n1.
pub(crate) struct TestCluster {
    pub(super) nodes: Vec<TestNode>,
    pub(crate) views: Vec<Arc<View>>,
    pub(super) network: VecDeque<Packet>,
    pub(super) responses: BTreeMap<u64, Response>,
    pub(super) now: Now,
    /// A predicate that selects the frames to drop instead of delivering them.
    pub(super) drop_filter: Box<dyn Fn(&Packet) -> bool>,
    /// The time budget of each client request, in milliseconds.
    pub(super) budget_ms: u32,
    /// The `accept_loss` setting for nodes that start from now on.
    pub(super) accept_loss: bool,
    /// The `unclean_start` setting for nodes that start from now on.
    pub(super) unclean_start: bool,
    /// The `hint_bytes_max` setting for nodes that start from now on.
    pub(super) hint_bytes_max: u64,
    pub(super) log_bytes_max: usize,
    /// The bug that new purge trackers are started with.
    pub(super) purge_bug: Option<PurgeBug>,
    /// The settings of the feed log for nodes that start from now on.
    pub(super) feed: FeedConfig,
    durability: Durability,
    next_request: u64,
    boots: u16,
}

/// The initial wall-clock time. It is so early that the small write IDs of the tests count as having a time.
const START_TIME: WallTime = WallTime::from_millis(12 * 3_600_000);
const CLIENT_ID_BASE: u64 = 1 << 32;
/// The value size limit of test shards. It exceeds the size up to which replicas always send a full item instead of its
/// header.
pub(super) const VALUE_BYTES_MAX: usize = 10_000;
/// The limit on hint bytes per hint target, which is enough for only a few hints.
pub(super) const HINT_BYTES_MAX: u64 = 4_000;

/// The settings of the chunk files, with which a shard writes one value at a time.
const CHUNK_FILES: ChunkFileConfig =
    ChunkFileConfig { tables: FileTables::Chunks, value_bytes_min: 1_000, staged_bytes_max: 1 };

impl TestCluster {
    pub(crate) fn new(nodes: u16, replicas: u8, durability: Durability) -> Self {
        let member = |at: u16| Member {
            id: NodeId::new(u128::from(at) + 1),
            name: format!("n{}", at + 1),
            zone: String::new(),
            weight: 1,
            address: ([127, 0, 0, 1], 7000 + at).into(),
        };
        let roster = Roster::new((0..nodes).map(member).collect()).unwrap();
        let parameters = RingParameters { partitions: 8, replicas, hash_seed: 3 };
        let tables = vec![TableRecord { name: "latest".to_owned(), policy: ConflictPolicy::LastWriterWins }];
        let first = ClusterSpec::initial(ClusterId::new(9), roster, parameters, [5; 16]).unwrap();
        let spec = ClusterSpec { tables, ..first };
        let view = |at: u16| {
            let mut view = View::from_spec(NodeId::new(u128::from(at) + 1), &spec, 2, 2).unwrap();
            view.formats = ClusterFormats::at(FormatLevel::LATEST);
            view.value_bytes_max = VALUE_BYTES_MAX;
            Arc::new(view)
        };
        let mut cluster = Self {
            nodes: Vec::new(),
            views: (0..nodes).map(view).collect(),
            network: VecDeque::new(),
            responses: BTreeMap::new(),
            now: Now { instant: Instant::from_nanos(1), wall_time: START_TIME },
            drop_filter: Box::new(|_| false),
            budget_ms: 500,
            accept_loss: false,
            unclean_start: false,
            hint_bytes_max: HINT_BYTES_MAX,
            purge_bug: None,
            feed: FeedConfig { retention: Duration::from_hours(24), bytes_max: 1 << 30, is_new_disk: true },
            durability,
            log_bytes_max: 16 << 20,
            next_request: 0,
            boots: 0,
        };
        for at in 0..usize::from(nodes) {
            let disk = TestDisk::bootstrapped(&cluster.views[at]);
            let node = TestNode { disk, ..TestNode::default() };
            cluster.nodes.push(node);
            cluster.start(at, Verification::Verified, DiskOrigin::Bootstrap);
        }
        cluster.feed.is_new_disk = false;
        cluster
    }

    /// Returns the owners of a partition, in the order in which they are tried as coordinator.
    pub(super) fn owners(&self, partition: PartitionId) -> Vec<u16> {
        let view = &self.views[0];
        view.layout.owners(partition).filter_map(|node| view.peer_of(node)).map(PeerIndex::as_u16).collect()
    }

    pub(super) fn shard_mut(&mut self, at: usize) -> &mut Shard {
        self.nodes[at].shard.as_mut().unwrap()
    }

    pub(super) fn boot(&mut self, at: usize, unverified: bool) {
        self.start(at, if unverified { Verification::Lost } else { Verification::Verified }, DiskOrigin::Resumed);
    }

    pub(super) fn set_verification(&mut self, at: usize, verification: Verification) {
        self.nodes[at].shard.as_mut().unwrap().set_verification(self.now, verification);
    }

    pub(super) fn start(&mut self, at: usize, verification: Verification, origin: DiskOrigin) {
        self.boots += 1;
        let durability = self.durability;
        let config = ShardConfig {
            shard: 0,
            shards: 1,
            request_bytes_max: 128 << 20,
            durability,
            verification,
            hint_bytes_max: self.hint_bytes_max,
            log_bytes_max: self.log_bytes_max,
            absent_after: ABSENT_AFTER,
            accept_loss: self.accept_loss,
            unclean_start: self.unclean_start,
            skew_max: HLC_AHEAD_MAX,
            receipt_window: HLC_AHEAD_MAX,
            pin_lease: quorate_protocol::wire::PIN_LEASE,
            feed: self.feed,
            chunk_files: CHUNK_FILES,
        };
        let node = &mut self.nodes[at];
        let mut seed = [0; 32];
        Xoshiro256PlusPlus::seed_from_u64(u64::from(self.boots)).fill_bytes(&mut seed);
        let shard = Shard::new(config, self.views[at].clone(), seed, &mut node.disk).unwrap();
        let (now, view) = (self.now.instant, &self.views[at]);
        let config = PurgeConfig { me: view.me, purge_after: Duration::ZERO, accept_loss: self.accept_loss };
        let stored = node.disk.purge_record.as_deref();
        let mut tracker = PurgeTracker::new(now, config, (origin, stored), other_members(view)).unwrap();
        if let Some(bug) = self.purge_bug {
            tracker.inject_bug(bug);
        }
        (node.shard, node.tracker, node.stale_disk) = (Some(shard), Some(tracker), None);
        self.sample_clocks(at);
        self.run_tracker(at);
        for peer in (0..self.nodes.len()).filter(|peer| *peer != at) {
            // A starting process gets no link event for a peer that is down.
            if self.nodes[peer].shard.is_some() {
                self.set_peer_up(at, peer, true);
                self.set_peer_up(peer, at, true);
            }
        }
    }

    /// Gives a node clock samples in which all other members have the cluster's wall time.
    pub(super) fn sample_clocks(&mut self, at: usize) {
        self.set_peer_clocks(at, &vec![0; other_members(&self.views[at]).count()]);
    }

    /// Gives a node samples of the first other members, whose clocks are ahead of its own by these milliseconds.
    pub(super) fn set_peer_clocks(&mut self, at: usize, leads_ms: &[i64]) {
        let Now { instant, wall_time } = self.now;
        let mut clock_skew = ClockSkew::default();
        for (node, lead) in other_members(&self.views[at]).zip(leads_ms) {
            let reported = WallTime::from_millis(wall_time.as_millis().saturating_add_signed(*lead));
            clock_skew.record_sample(node, ClockReading::immediate(reported, instant, wall_time));
        }
        self.shard_mut(at).set_clock_samples(clock_skew.into());
    }

    /// Executes the outputs of a node's purge tracker.
    fn run_tracker(&mut self, at: usize) {
        let now = self.now;
        let mut senders = VecDeque::from([at]);
        while let Some(at) = senders.pop_front() {
            let outputs: Vec<_> = self.nodes[at].tracker.iter_mut().flat_map(PurgeTracker::drain).collect();
            for output in outputs {
                let node = &mut self.nodes[at];
                match output {
                    PurgeOutput::Persist(record) => node.disk.purge_record = Some(record),
                    PurgeOutput::Apply(state) => {
                        node.shard.as_mut().unwrap().set_purge_state(now, state, &mut node.disk);
                        self.run_turn(at);
                    }
                    PurgeOutput::Stop(stale) => {
                        node.stale_disk = Some(stale);
                        self.crash(at);
                    }
                    PurgeOutput::Discard => panic!("no member is excusable"),
                    PurgeOutput::Send(to, gossip) => {
                        let to = usize::try_from(to.as_u128() - 1).unwrap();
                        if let Some(TestNode { tracker: Some(tracker), drops_gossip: false, .. }) =
                            self.nodes.get_mut(to)
                        {
                            tracker.handle_gossip(now.instant, self.views[at].me, gossip);
                            senders.push_back(to);
                        }
                    }
                }
            }
        }
    }

    /// Returns the newest purge state of any running node.
    pub(super) fn purge_state(&self) -> PurgeState {
        let states = self.nodes.iter().filter_map(|node| Some(node.shard.as_ref()?.env.purge));
        states.max_by_key(|state| state.epoch).unwrap()
    }

    /// Runs the cluster until it has just entered the next purge epoch. Returns `false` if a minute is not enough.
    #[must_use]
    pub(super) fn next_epoch(&mut self) -> bool {
        self.next_epoch_within(Duration::from_secs(60))
    }

    #[must_use]
    pub(super) fn next_epoch_within(&mut self, time: Duration) -> bool {
        let (epoch, deadline) = (self.purge_state().epoch, self.now.instant.after(time));
        while self.now.instant < deadline {
            self.jump_time(Duration::from_millis(500));
            for at in 0..self.nodes.len() {
                let TestNode { shard: Some(shard), tracker: Some(tracker), .. } = &mut self.nodes[at] else { continue };
                let Now { instant, wall_time } = self.now;
                tracker.set_peers(instant, other_members(&self.views[at]));
                tracker.handle_tick(instant, wall_time, &[shard.purge_progress()], !shard.is_unverified());
                self.run_tracker(at);
            }
            if self.purge_state().epoch > epoch {
                return true;
            }
        }
        false
    }

    /// Runs the cluster until the horizon has passed all writes so far. Returns `false` if something holds it back.
    #[must_use]
    pub(super) fn try_purge(&mut self) -> bool {
        let cut = self.next_epoch().then(|| self.purge_state().cut);
        for _ in 0..2 * QUIET_EPOCHS {
            if cut.is_none() || !self.next_epoch() {
                break;
            }
            if Some(self.purge_state().horizon) >= cut {
                self.jump_time(Duration::ZERO);
                return true;
            }
        }
        false
    }

    /// Like [`Self::try_purge`], but panics if the horizon is held back.
    #[track_caller]
    pub(super) fn purge(&mut self) {
        let purged = self.try_purge();
        let tracker = self.nodes.iter().find_map(|node| node.tracker.as_ref()).unwrap();
        assert!(purged, "the horizon is stuck: {:?}", tracker.status(self.now.instant));
    }

    /// Advances the clock in one step, and then runs the cluster until no timer is due and no frame is in transit.
    pub(super) fn jump_time(&mut self, mut time: Duration) {
        for _ in 0..1_000 {
            self.step(std::mem::take(&mut time));
            let mut deadlines = self.nodes.iter_mut().filter_map(|node| node.shard.as_mut()?.next_deadline());
            if deadlines.all(|deadline| deadline > self.now.instant) {
                return;
            }
        }
        panic!("a timer is always due");
    }

    /// Makes the running nodes take the path of the pre-read, as they do when an offer is not possible.
    pub(super) fn without_offers(mut self) -> Self {
        self.nodes.iter_mut().filter_map(|node| node.shard.as_mut()).for_each(Shard::disable_offers);
        self
    }

    /// Sets or clears the injected bug on all running nodes.
    pub(super) fn inject_bug(&mut self, bug: Option<InjectedBug>) {
        for shard in self.nodes.iter_mut().filter_map(|node| node.shard.as_mut()) {
            shard.env.injected_bug = bug;
        }
    }

    pub(super) fn crash(&mut self, at: usize) {
        (self.nodes[at].shard, self.nodes[at].tracker) = (None, None);
        self.network.retain(|packet| packet.from != at && packet.to != at);
        for other in (0..self.nodes.len()).filter(|other| *other != at) {
            self.set_peer_up(other, at, false);
        }
    }

    pub(super) fn crash_all(&mut self, nodes: &[usize]) {
        for at in nodes {
            self.crash(*at);
        }
    }

    pub(super) fn restart(&mut self, at: usize) {
        self.crash(at);
        self.boot(at, false);
    }

    /// Restarts a node on an old or empty disk. The node knows that its disk was replaced and starts unverified.
    pub(super) fn swap_disk(&mut self, at: usize, disk: TestDisk) {
        self.crash(at);
        self.nodes[at].disk = disk;
        self.start(at, Verification::Lost, DiskOrigin::Replaced);
    }

    pub(super) fn set_peer_up(&mut self, at: usize, peer: usize, up: bool) {
        let now = self.now;
        let node = &mut self.nodes[at];
        if let Some(shard) = &mut node.shard {
            shard.handle_peer(now, PeerIndex::new(u16::try_from(peer).unwrap()), up, &mut node.disk);
            self.run_turn(at);
        }
        if up && let Some(tracker) = &mut self.nodes[at].tracker {
            tracker.handle_link_up(self.views[peer].me);
            self.run_tracker(at);
        }
    }

    /// Commits a node's pending writes, completes its page reads and executes its outputs, until it has no more work.
    pub(super) fn run_turn(&mut self, at: usize) {
        let now = self.now;
        loop {
            let node = &mut self.nodes[at];
            let Some(shard) = &mut node.shard else { return };
            if shard.has_turn() {
                let batch = shard.take_turn(now);
                node.disk.commit(&batch);
                node.sequence += 1;
                shard.handle_committed(now, node.sequence, &mut node.disk);
                if !node.hold_fsync {
                    shard.handle_durable(now, node.sequence, &mut node.disk);
                }
            }
            let outputs: Vec<Output> = shard.drain().collect();
            let pages = if node.disk.hold_hint_reads { Vec::new() } else { std::mem::take(&mut node.disk.hint_reads) };
            for (id, range) in pages {
                let page = node.disk.hint_page(&range);
                shard.handle_hints(now, id, Ok(page), &mut node.disk);
            }
            for (id, range) in std::mem::take(&mut node.disk.item_reads) {
                let page = node.disk.item_page(&range);
                shard.handle_items(now, id, Ok(page), &mut node.disk);
            }
            for (id, range) in std::mem::take(&mut node.disk.range_reads) {
                let page = node.disk.range_page(&range);
                shard.handle_range(now, id, Ok(page), &mut node.disk);
            }
            for (id, page) in std::mem::take(&mut node.disk.digest_pages) {
                shard.handle_items(now, id, Ok(page), &mut node.disk);
            }
            while let Some((id, page)) = node.disk.scrub_pages.pop_if(|_| !node.disk.hold_scrub_pages) {
                shard.handle_scrub(now, id, Ok(page), &mut node.disk);
            }
            while let Some((id, page)) = node.disk.scans.pop_if(|_| !node.disk.hold_scans) {
                shard.handle_scan(now, id, Ok(page), &mut node.disk);
            }
            while let Some((id, range)) = node.disk.feed_reads.pop_if(|_| !node.disk.hold_feed_reads) {
                let rows = node.disk.feed_page(&range);
                shard.handle_feed_rows(now, id, Ok(rows), &mut node.disk);
            }
            while let Some((id, job)) = node.disk.file_jobs.pop_front_if(|_| !node.disk.hold_file_jobs) {
                let outcome = job.run(&mut node.disk.files);
                shard.handle_file_job(now, id, outcome, &mut node.disk);
            }
            let more = shard.has_turn();
            for output in outputs {
                self.handle_output(at, output);
            }
            if !more {
                return;
            }
        }
    }

    pub(super) fn fsync(&mut self, at: usize) {
        let now = self.now;
        let node = &mut self.nodes[at];
        if let Some(shard) = &mut node.shard {
            shard.handle_durable(now, node.sequence, &mut node.disk);
        }
        self.run_turn(at);
    }

    pub(super) fn complete_disk_reads(&mut self, at: usize) {
        let now = self.now;
        let node = &mut self.nodes[at];
        for (id, partition, key) in std::mem::take(&mut node.disk.pending_reads) {
            let result = node.disk.lookup(partition, &key);
            if let Some(shard) = &mut node.shard {
                shard.handle_read(now, id, result, &mut node.disk);
            }
        }
        self.run_turn(at);
    }

    fn handle_output(&mut self, at: usize, output: Output) {
        match output {
            Output::Send { peer, bytes, .. } if bytes.len() > BULK_FRAME_BYTES => {
                self.nodes[at].large_frames.push_back((peer, bytes));
                if !self.nodes[at].hold_large_frames {
                    self.send_large_frame(at);
                }
            }
            Output::Send { peer, bytes, .. } => self.enqueue(at, peer.as_index(), &bytes),
            Output::Create(partition) => {
                let (now, node) = (self.now, &mut self.nodes[at]);
                node.disk.partitions.insert(partition);
                node.shard.as_mut().unwrap().handle_created(now, partition, &mut node.disk).unwrap();
            }
            Output::Drop(partition) => self.nodes[at].disk.drop_partition(partition),
            Output::Reply { source, reply } if source.id.as_u64() >= CLIENT_ID_BASE => {
                let frame = decode(&reply.into_bytes());
                let response = match frame.kind() {
                    Some(Kind::GetReply) => Response::Get(GetReply::decode(frame.body.clone()).unwrap()),
                    Some(Kind::PutReply) => Response::Put(PutReply::decode(frame.body.clone()).unwrap()),
                    Some(Kind::UpdateReply) => Response::Update(UpdateReply::decode(frame.body.clone()).unwrap()),
                    Some(Kind::InspectReply) => Response::Inspect(InspectReply::decode(frame.body.clone()).unwrap()),
                    Some(Kind::RangeReply) => Response::Range(RangeReply::decode(frame.body.clone()).unwrap()),
                    Some(Kind::ScanReply) => Response::Scan(ScanReply::decode(frame.body.clone()).unwrap()),
                    Some(Kind::ChangesReply) => Response::Changes(ChangesReply::decode(frame.body.clone()).unwrap()),
                    Some(Kind::EmptyPartitionsReply) => {
                        Response::EmptyPartitions(decode_control(&frame.body, "").unwrap())
                    }
                    Some(Kind::SnapshotReply) => Response::Snapshot(frame.body.clone()),
                    Some(Kind::Error) => Response::Failed(decode_control(&frame.body, "error").unwrap()),
                    kind => Response::Other(kind.unwrap()),
                };
                let before = self.responses.insert(frame.header.correlation, response);
                assert!(before.is_none(), "received a second response to one request");
            }
            Output::Reply { source, reply } => {
                self.enqueue(at, usize::try_from(source.id.as_u64()).unwrap(), &reply.into_bytes());
            }
            Output::Forward { .. } => panic!("unexpected forward to another shard: test nodes have only one"),
        }
    }

    /// Lets the oldest large frame leave the transport of a node.
    pub(super) fn send_large_frame(&mut self, at: usize) {
        let (peer, bytes) = self.nodes[at].large_frames.pop_front().unwrap();
        self.enqueue(at, peer.as_index(), &bytes);
        self.report_link_event(at, peer, LinkEvent::Sent(decode(&bytes).header.correlation));
    }

    pub(super) fn report_link_event(&mut self, at: usize, peer: PeerIndex, event: LinkEvent) {
        let shard = self.nodes[at].shard.as_mut().unwrap();
        shard.handle_link_event(self.now, peer, event);
        for output in shard.drain().collect::<Vec<_>>() {
            self.handle_output(at, output);
        }
    }

    fn enqueue(&mut self, from: usize, to: usize, bytes: &Bytes) {
        self.network.push_back(Packet { from, to, frame: decode(bytes) });
    }

    /// Delivers one frame, unless the drop filter matches it or the recipient is down.
    pub(super) fn deliver(&mut self, packet: Packet) {
        let now = self.now;
        if (self.drop_filter)(&packet) {
            return;
        }
        let node = &mut self.nodes[packet.to];
        let Some(shard) = &mut node.shard else { return };
        let from = u16::try_from(packet.from).unwrap();
        if packet.frame.kind().unwrap().is_reply() {
            shard.handle_response(now, PeerIndex::new(from), packet.frame, &mut node.disk);
        } else {
            let source = Source::new(SourceId::new(u64::from(from)), now.instant);
            shard.handle_request(now, source, packet.frame.into(), &mut node.disk);
        }
        self.run_turn(packet.to);
    }

    /// Delivers frames until the network queue is empty.
    pub(super) fn deliver_all(&mut self) {
        while let Some(packet) = self.network.pop_front() {
            self.deliver(packet);
        }
    }

    pub(super) fn advance(&mut self, time: Duration) {
        self.now.instant = self.now.instant.after(time);
        let millis = self.now.wall_time.as_millis() + u64::try_from(time.as_millis()).unwrap();
        self.now.wall_time = WallTime::from_millis(millis);
        for at in 0..self.nodes.len() {
            let now = self.now;
            let node = &mut self.nodes[at];
            if let Some(shard) = &mut node.shard {
                shard.handle_tick(now, &mut node.disk);
            }
            self.run_turn(at);
        }
    }

    /// Advances the clock, and then delivers all frames.
    pub(super) fn step(&mut self, time: Duration) {
        self.advance(time);
        self.deliver_all();
    }

    pub(super) fn run_steps(&mut self, steps: usize, time: Duration) {
        (0..steps).for_each(|_| self.step(time));
    }

    pub(super) fn send_request(&mut self, at: usize, kind: Kind, body: Vec<u8>) -> u64 {
        self.send_late_request(at, self.now.instant, kind, body)
    }

    /// Sends a request as if it had been queued in the node's inbox since `arrived`.
    pub(super) fn send_late_request(&mut self, at: usize, arrived: Instant, kind: Kind, body: Vec<u8>) -> u64 {
        self.submit(at, arrived, kind, body, |header| header)
    }

    /// Sends a request whose frame header is first modified by `edit_header`.
    pub(super) fn send_with_header(
        &mut self,
        at: usize,
        kind: Kind,
        body: Vec<u8>,
        edit_header: fn(Header) -> Header,
    ) -> u64 {
        self.submit(at, self.now.instant, kind, body, edit_header)
    }

    fn submit(
        &mut self,
        at: usize,
        arrived: Instant,
        kind: Kind,
        body: Vec<u8>,
        edit_header: fn(Header) -> Header,
    ) -> u64 {
        self.next_request += 1;
        let id = CLIENT_ID_BASE + self.next_request;
        let now = self.now;
        let header = edit_header(Header::new(kind, id, self.budget_ms, self.views[at].layout.id()));
        let node = &mut self.nodes[at];
        if let Some(shard) = &mut node.shard {
            let source = Source::new(SourceId::new(id), arrived);
            shard.handle_request(now, source, Frame::new(header, body.into()).into(), &mut node.disk);
        }
        self.run_turn(at);
        id
    }

    pub(super) fn send_put(&mut self, at: usize, put: &PutRequest) -> u64 {
        self.send_request(at, Kind::Put, put.to_body().into())
    }

    pub(super) fn send_get(&mut self, at: usize, address: &Address, r: u8) -> u64 {
        let get = GetRequest { address: address.clone(), consistency: Consistency::strict(r) };
        self.send_request(at, Kind::Get, get.to_body().into())
    }

    pub(super) fn send_inspect(&mut self, at: usize, address: &Address) -> u64 {
        self.send_request(at, Kind::Inspect, InspectRequest { address: address.clone() }.to_body().into())
    }

    pub(super) fn put(&mut self, at: usize, put: &PutRequest) -> Response {
        let id = self.send_put(at, put);
        self.finish(id)
    }

    /// Sends a put that is marked as a repeat, like a client's retry or a write with a caller's ID.
    pub(super) fn send_repeat(&mut self, at: usize, put: &PutRequest) -> u64 {
        self.send_with_header(at, Kind::Put, put.to_body().into(), Header::as_repeat)
    }

    pub(super) fn repeat(&mut self, at: usize, put: &PutRequest) -> Response {
        let id = self.send_repeat(at, put);
        self.finish(id)
    }

    pub(super) fn get(&mut self, at: usize, address: &Address, r: u8) -> Response {
        let id = self.send_get(at, address, r);
        self.finish(id)
    }

    /// Delivers all frames, and then waits for the response to request `id`.
    pub(super) fn finish(&mut self, id: u64) -> Response {
        self.deliver_all();
        self.wait_response(id)
    }

    /// Returns the response to request `id`, running the cluster until it arrives or its budget has long run out.
    pub(super) fn wait_response(&mut self, id: u64) -> Response {
        for _ in 0..self.budget_ms.max(500) / 10 + 10 {
            if let Some(response) = self.responses.remove(&id) {
                return response;
            }
            self.step(Duration::from_millis(10));
        }
        panic!("the request received no response");
    }

    /// Returns a node's stored copy of an item, or an empty item if the node has none.
    pub(super) fn stored_item(&self, at: usize, address: &Address) -> Siblings {
        let layout = &self.views[at].layout;
        let hash = KeyHash::of(address, layout.parameters().hash_seed);
        let key = ItemKey::new(address, hash);
        let partition = partition_of(hash, layout.partition_bits());
        let record = self.nodes[at].disk.items.get(&(partition, key.as_bytes().clone()));
        record.map_or_default(|record| Siblings::decode(record).unwrap())
    }

    pub(super) fn item_key(&self, address: &Address) -> Bytes {
        let hash = KeyHash::of(address, self.views[0].layout.parameters().hash_seed);
        ItemKey::new(address, hash).as_bytes().clone()
    }
}

fn other_members(view: &View) -> impl Iterator<Item = NodeId> {
    view.others().filter_map(|peer| view.node_of(peer))
}

fn decode(bytes: &Bytes) -> Frame {
    let mut decoder = FrameDecoder::new(usize::MAX);
    decoder.extend(bytes);
    let frame = decoder.next_frame().unwrap().unwrap();
    assert!(!decoder.is_mid_frame());
    frame
}

pub(crate) fn address(key: &str) -> Address {
    table_address("t", key)
}

pub(super) fn table_address(table: &str, key: &str) -> Address {
    let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    Address::new(bytes(table), bytes(key), Bytes::new()).unwrap()
}

pub(crate) fn put_request(address: &Address, id: u128, value: &str, token: &Bytes) -> PutRequest {
    let write_id = WriteId::new(id);
    let value = Bytes::copy_from_slice(value.as_bytes());
    let request = PutRequest::new(address.clone(), write_id, WriteMode::Put, Consistency::strict(0), value);
    PutRequest { token: token.clone(), ..request }
}

impl Response {
    pub(super) fn unwrap_put(self) -> PutReply {
        match self {
            Self::Put(reply) => reply,
            other => panic!("expected a put reply, got {other:?}"),
        }
    }

    pub(super) fn unwrap_get(self) -> GetReply {
        match self {
            Self::Get(reply) => reply,
            other => panic!("expected a get reply, got {other:?}"),
        }
    }

    pub(super) fn unwrap_inspect(self) -> InspectReply {
        match self {
            Self::Inspect(reply) => reply,
            other => panic!("expected an inspect reply, got {other:?}"),
        }
    }

    pub(super) fn unwrap_failure(self) -> Failure {
        match self {
            Self::Failed(failure) => failure,
            other => panic!("expected a failure, got {other:?}"),
        }
    }
}

pub(super) fn values(reply: &GetReply) -> Vec<String> {
    let mut values: Vec<_> =
        reply.versions.iter().map(|version| String::from_utf8(version.value.to_vec()).unwrap()).collect();
    values.sort();
    values
}
