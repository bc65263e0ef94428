//! A node: its disk, its clocks, and the shards and the detector of the process that runs on it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::epoch::{EpochTracker, Verification};
use quorate_protocol::membership::Membership;
use quorate_protocol::purge::{PurgeEpoch, PurgeTracker};
use quorate_protocol::ring::{ClusterMetadata, Layout};
use quorate_protocol::types::{Instant, NodeId, PartitionId, WallTime};
use quorate_protocol::view::View;
use quorate_shard::{Now, Shard};

use crate::disk::SimDisk;
use crate::event_queue::TurnTimer;
use crate::input::{Requester, ShardInput};
use crate::network::ControlMessage;
use crate::purge::RestoreLoop;
use crate::rng::SimRng;

/// A shard, its inbox, and who waits for it.
#[derive(Debug)]
pub(crate) struct SimShard {
    pub(crate) shard: Option<Shard>,
    pub(crate) inbox: VecDeque<ShardInput>,
    pub(crate) timer: TurnTimer,
    /// Who waits, and when the answer is due; `u64::MAX` for a peer's lookups and merges, which wait for the disk.
    pub(crate) waiting: BTreeMap<u64, (Requester, u64)>,
    pub(crate) deadlines: BTreeSet<(u64, u64)>,
    pub(crate) last_source_id: u64,
}

/// A node's detector, and what waits for its turn.
#[derive(Debug)]
pub(crate) struct GossipState {
    pub(crate) membership: Membership,
    pub(crate) inbox: VecDeque<GossipInput>,
    pub(crate) timer: TurnTimer,
    /// Turns in a row that ended with the wish for one at once.
    pub(crate) immediate_turns: u32,
}

/// Something for a detector's next turn.
#[derive(Debug)]
pub(crate) enum GossipInput {
    Link { peer: u16, up: bool },
    Datagram { from: NodeId, bytes: Bytes },
    Frame { control_msg: ControlMessage },
}

/// A node.
#[expect(clippy::struct_excessive_bools, reason = "facts about a process and its disk that do not exclude each other")]
#[derive(Debug)]
pub(crate) struct SimNode {
    /// Which process it is; what was meant for an earlier one is lost.
    pub(crate) incarnation: u32,
    pub(crate) running: bool,
    pub(crate) shards: Vec<SimShard>,
    /// Which members answer, as this process sees it.
    pub(crate) gossip: Option<GossipState>,
    pub(crate) disk: SimDisk,
    /// When its last process ended.
    pub(crate) stopped_at: u64,
    pub(crate) paused_until: u64,
    /// Turns take so many times as long.
    pub(crate) slowdown: u64,
    pub(crate) wall_offset_ms: i64,
    pub(crate) drift_ppm: i64,
    /// Whether its answers count; while a process runs.
    pub(crate) epoch_tracker: Option<EpochTracker>,
    /// How often its machine has lost its power.
    pub(crate) kernel_boot: u32,
    /// The time of the node's latest possible loss of data, until that loss is repaired (see `damage`).
    pub(crate) damaged_at: Option<u64>,
    pub(crate) purge_tracker: Option<PurgeTracker>,
    /// The epoch that the running process has been admitted in, or `PurgeEpoch::NONE`.
    pub(crate) purge_epoch: PurgeEpoch,
    /// The time until which purge gossip to this node is lost.
    pub(crate) purge_gossip_lost_until: u64,
    pub(crate) restore_loop: Option<RestoreLoop>,
    /// Bytes of its disk changed without a write, on this disk or on the one that it was copied from.
    pub(crate) corrupt: bool,
    /// Two processes ran under its name: a copy that it confirmed is on one of two disks.
    pub(crate) cloned: bool,
    /// It has left the cluster, or was given up: no process of it ever runs again.
    pub(crate) removed: bool,
    pub(crate) view: Arc<View>,
    /// What it knows of the cluster.
    pub(crate) metadata: ClusterMetadata,
}

/// The wall clock at the start of every run, milliseconds.
pub(crate) const WALL_START_MS: i64 = 1_700_000_000_000;

impl SimNode {
    pub(crate) fn new(
        (view, metadata): (Arc<View>, ClusterMetadata),
        shards: u16,
        rng: &mut SimRng,
        wall_ms_max: u64,
    ) -> Self {
        let new_shard = |_| SimShard {
            shard: None,
            inbox: VecDeque::new(),
            timer: TurnTimer::default(),
            waiting: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            last_source_id: 0,
        };
        let half = i64::try_from(wall_ms_max / 2).unwrap_or_default();
        let offset = i64::try_from(rng.between(0, wall_ms_max)).unwrap_or_default() - half;
        let drift_ppm = i64::try_from(rng.between(0, 400)).unwrap_or_default() - 200;
        Self {
            incarnation: 0,
            running: false,
            shards: (0..shards).map(new_shard).collect(),
            gossip: None,
            disk: SimDisk::new(),
            stopped_at: 0,
            paused_until: 0,
            slowdown: 1,
            wall_offset_ms: offset,
            drift_ppm: if wall_ms_max == 0 { 0 } else { drift_ppm },
            epoch_tracker: None,
            kernel_boot: 0,
            damaged_at: None,
            purge_tracker: None,
            purge_gossip_lost_until: 0,
            restore_loop: None,
            purge_epoch: PurgeEpoch::NONE,
            corrupt: false,
            cloned: false,
            removed: false,
            view,
            metadata,
        }
    }

    pub(crate) const fn is_damaged(&self) -> bool {
        self.damaged_at.is_some()
    }

    pub(crate) fn is_admitted(&self) -> bool {
        self.purge_tracker.as_ref().is_some_and(PurgeTracker::is_admitted)
    }

    /// Whether its answers do not count toward R. A process that has ended answers nothing.
    pub(crate) fn is_unverified(&self) -> bool {
        self.epoch_tracker.as_ref().is_none_or(|epoch_tracker| epoch_tracker.verification() != Verification::Verified)
    }

    /// Whether it goes by a holding in which it has all that there is of a partition.
    pub(crate) fn is_current_owner(&self, partition: PartitionId) -> bool {
        shard_of(self, partition)
            .is_some_and(|shard| shard.replica_config(partition).current().owners().contains(&self.view.me))
    }

    /// The node's clocks at a moment of the world.
    pub(crate) fn clocks(&self, now: u64) -> Now {
        let ms = i64::try_from(now / 1_000_000).unwrap_or_default();
        let wall_time = WALL_START_MS + ms + self.wall_offset_ms + ms * self.drift_ppm / 1_000_000;
        Now {
            instant: Instant::from_nanos(now),
            wall_time: WallTime::from_millis(u64::try_from(wall_time).unwrap_or_default()),
        }
    }
}

/// The shard of a running node that has a partition.
pub(crate) fn shard_of(node: &SimNode, partition: PartitionId) -> Option<&Shard> {
    node.shards.get(partition.as_index() % node.shards.len())?.shard.as_ref()
}

pub(crate) fn node_id(node_idx: u16) -> NodeId {
    NodeId::new(u128::from(node_idx) + 1)
}

/// The owners of a partition, by the numbers that nodes have here.
pub(crate) fn owners_of(layout: &Layout, partition: PartitionId) -> Vec<u16> {
    let index_of = |node: NodeId| u16::try_from(node.as_u128() - 1).expect("at most 50 nodes");
    layout.owners(partition).map(index_of).collect()
}
