//! The node model: a disk, clocks, and the shards and failure detector of the running process.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::control::ControlSnapshot;
use quorate_protocol::epoch::Verification;
use quorate_protocol::formats::FormatLevel;
use quorate_protocol::membership::Membership;
use quorate_protocol::purge::{PurgeEpoch, PurgeStatus};
use quorate_protocol::ring::{ClusterMetadata, Layout, RemovedBy};
use quorate_protocol::types::{Instant, NodeId, PartitionId, WallTime};
use quorate_protocol::view::View;
use quorate_shard::{Now, Shard};

use crate::control::ControlProcess;
use crate::disk::SimDisk;
use crate::event_queue::TurnTimer;
use crate::input::{Requester, ShardInput};
use crate::network::ControlMessage;
use crate::restore_loop::RestoreLoop;
use crate::rng::SimRng;

/// A shard of a simulated node, with its inbox and the requests that await its reply.
#[derive(Debug, Default)]
pub(crate) struct SimShard {
    pub(crate) shard: Option<Shard>,
    pub(crate) inbox: VecDeque<ShardInput>,
    pub(crate) timer: TurnTimer,
    /// The requester and deadline of each request that the shard has not answered yet, by source ID. Replica reads and
    /// writes from peers wait for the disk indefinitely, so their deadline is `u64::MAX`.
    pub(crate) waiting: BTreeMap<u64, (Requester, u64)>,
    pub(crate) deadlines: BTreeSet<(u64, u64)>,
    pub(crate) last_source_id: u64,
}

/// A simulated node's failure detector, with its inbox and timer.
#[derive(Debug)]
pub(crate) struct GossipState {
    pub(crate) membership: Membership,
    /// The time since which each member has been suspect or unreachable.
    pub(crate) down_since: BTreeMap<NodeId, u64>,
    pub(crate) inbox: VecDeque<GossipInput>,
    pub(crate) timer: TurnTimer,
    /// The number of consecutive times that the failure detector has asked to run again immediately. Used to detect a
    /// busy loop.
    pub(crate) immediate_turns: u32,
}

/// An input queued for a simulated failure detector: a connection going up or down, a datagram or a control frame.
#[derive(Debug)]
pub(crate) enum GossipInput {
    Link { peer: u16, up: bool },
    Datagram { from: NodeId, bytes: Bytes },
    Frame { control_msg: ControlMessage },
}

/// A simulated node: its disk, its clocks and the state of its process.
#[expect(clippy::struct_excessive_bools, reason = "independent facts about a process and its disk")]
#[derive(Debug)]
pub(crate) struct SimNode {
    /// A counter that increases at every process start and stop. Events for an earlier value are discarded.
    pub(crate) incarnation: u32,
    /// The control thread, while the node has a process.
    pub(crate) process: Option<ControlProcess>,
    /// Whether that process has started its shards.
    pub(crate) running: bool,
    pub(crate) shards: Vec<SimShard>,
    /// The failure detector, while a process is running.
    pub(crate) gossip: Option<GossipState>,
    pub(crate) disk: SimDisk,
    /// The time at which the node's last process stopped.
    pub(crate) stopped_at: u64,
    pub(crate) paused_until: u64,
    /// The time until which the requests of clients wait in TCP. Their timeouts start only when they arrive.
    pub(crate) requests_held_until: u64,
    /// The duration of the isolation that `Fault::StrandWrite` has yet to begin.
    pub(crate) pending_isolation_ns: Option<u64>,
    /// The time at which the latest response from a peer arrived.
    pub(crate) last_response_at: u64,
    /// The factor by which the node's event-loop turns are slowed down.
    pub(crate) slowdown: u64,
    pub(crate) wall_offset_ms: i64,
    pub(crate) drift_ppm: i64,
    /// The time until which the node takes no sample of another node's clock.
    pub(crate) clock_samples_lost_until: u64,
    /// The number of power losses so far, which serves as the kernel's boot ID.
    pub(crate) kernel_boot: u32,
    /// The time of the node's latest possible loss of data, until that loss is repaired (see `degraded`).
    pub(crate) degraded_at: Option<u64>,
    /// The node's current purge epoch. After a start it is `PurgeEpoch::NONE`, and the node does not replicate, until
    /// the node has established that its disk is too recent to resurrect deleted data.
    pub(crate) purge_epoch: PurgeEpoch,
    /// The time until which purge gossip is dropped on its way to this node.
    pub(crate) purge_gossip_lost_until: u64,
    pub(crate) restore_loop: Option<RestoreLoop>,
    /// Whether corruption was injected into the node's disk, or into the disk that it was copied from.
    pub(crate) corrupt: bool,
    /// Whether two processes have run as this node, so that a copy it acknowledged may be on either of two disks.
    pub(crate) cloned: bool,
    /// Whether the node has left the cluster or was declared dead. A removed node never starts again.
    pub(crate) removed: bool,
    /// Whether the node's processes start without a feed log.
    pub(crate) is_feed_log_off: bool,
    /// The total number of shards that the node had before changes of its shard count. Their hints are kept.
    pub(crate) former_shards: usize,
    /// Whether any disk of the node has belonged to the cluster.
    pub(crate) has_joined: bool,
    /// The administrators' changes that wait for the node to run.
    pub(crate) pending_change: Option<Arc<ClusterMetadata>>,
    /// The latest view of the node's shards, which stays when they stop. Only checkers and clients read it.
    pub(crate) view: Arc<View>,
    /// The cluster metadata that the node's latest process has stored or found, which stays when the disk is replaced.
    pub(crate) metadata: Arc<ClusterMetadata>,
    /// The highest format level of the release that is installed on the node.
    pub(crate) supported_level: FormatLevel,
}

/// The wall-clock time at the start of every run, in milliseconds since the Unix epoch.
pub(crate) const WALL_START_MS: i64 = 1_700_000_000_000;

impl SimNode {
    pub(crate) fn new(
        (view, metadata): (Arc<View>, Arc<ClusterMetadata>),
        shards: u16,
        rng: &mut SimRng,
        wall_ms_max: u64,
    ) -> Self {
        let half = i64::try_from(wall_ms_max / 2).unwrap_or_default();
        let offset = i64::try_from(rng.between(0, wall_ms_max)).unwrap_or_default() - half;
        let drift_ppm = i64::try_from(rng.between(0, 400)).unwrap_or_default() - 200;
        Self {
            incarnation: 0,
            running: false,
            shards: (0..shards).map(|_| SimShard::default()).collect(),
            gossip: None,
            disk: SimDisk::new(),
            stopped_at: 0,
            paused_until: 0,
            requests_held_until: 0,
            pending_isolation_ns: None,
            last_response_at: 0,
            slowdown: 1,
            wall_offset_ms: offset,
            drift_ppm: if wall_ms_max == 0 { 0 } else { drift_ppm },
            clock_samples_lost_until: 0,
            process: None,
            has_joined: false,
            pending_change: None,
            kernel_boot: 0,
            degraded_at: None,
            purge_gossip_lost_until: 0,
            restore_loop: None,
            purge_epoch: PurgeEpoch::NONE,
            corrupt: false,
            cloned: false,
            removed: false,
            is_feed_log_off: false,
            former_shards: 0,
            view,
            metadata,
            supported_level: FormatLevel::LATEST,
        }
    }

    /// Returns whether the running process votes in all of its partitions.
    pub(crate) fn has_all_votes(&self) -> bool {
        self.shards.iter().flat_map(|state| &state.shard).all(|shard| shard.partitions_without_vote() == 0)
    }

    pub(crate) const fn is_degraded(&self) -> bool {
        self.degraded_at.is_some()
    }

    /// Returns whether the node has stored its own removal. It can never return, but runs until a member confirms that.
    pub(crate) fn has_left(&self) -> bool {
        self.removed
            || self.metadata.registry().removal(self.view.me).is_some_and(|removal| removal.by == RemovedBy::Itself)
    }

    /// Returns the latest snapshot of the control thread, if the shards are running.
    pub(crate) fn snapshot(&self) -> Option<&ControlSnapshot> {
        self.process.as_ref().filter(|_| self.running).map(|process| &*process.snapshot)
    }

    /// Returns the present state of the purge tracker, if the shards are running.
    pub(crate) fn purge_status(&self, now: u64) -> Option<PurgeStatus> {
        self.process.as_ref().filter(|_| self.running)?.control.purge_status(Instant::from_nanos(now))
    }

    pub(crate) fn is_admitted(&self) -> bool {
        self.snapshot().is_some_and(ControlSnapshot::is_admitted)
    }

    /// Returns whether the node is excluded from read quorums, because it may have lost acknowledged writes or is
    /// stopped.
    pub(crate) fn is_unverified(&self) -> bool {
        self.snapshot().is_none_or(|snapshot| snapshot.verification != Verification::Verified)
    }

    /// Returns whether the node is in a partition's current replica set, according to its own replica configuration.
    pub(crate) fn is_current_owner(&self, partition: PartitionId) -> bool {
        shard_of(self, partition)
            .is_some_and(|shard| shard.replica_config(partition).current().owners().contains(&self.view.me))
    }

    /// Returns the node's monotonic and wall clocks at virtual time `now`.
    pub(crate) fn clocks(&self, now: u64) -> Now {
        let ms = i64::try_from(now / 1_000_000).unwrap_or_default();
        let wall_time = WALL_START_MS + ms + self.wall_offset_ms + ms * self.drift_ppm / 1_000_000;
        Now {
            instant: Instant::from_nanos(now),
            wall_time: WallTime::from_millis(u64::try_from(wall_time).unwrap_or_default()),
        }
    }
}

/// Returns the node's shard that serves a partition, or `None` if the node is stopped.
pub(crate) fn shard_of(node: &SimNode, partition: PartitionId) -> Option<&Shard> {
    node.shards.get(partition.as_index() % node.shards.len())?.shard.as_ref()
}

pub(crate) fn node_id(node_idx: u16) -> NodeId {
    NodeId::new(u128::from(node_idx) + 1)
}

/// Returns the node indices of a partition's owners.
pub(crate) fn owners_of(layout: &Layout, partition: PartitionId) -> Vec<u16> {
    let index_of = |node: NodeId| u16::try_from(node.as_u128() - 1).expect("at most 50 nodes");
    layout.owners(partition).map(index_of).collect()
}
