//! A node: its disk, its clocks, and the shards and the detector of the process that runs on it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::epoch::{Lives, Verification};
use quorate_protocol::membership::Membership;
use quorate_protocol::ring::{Charter, Layout};
use quorate_protocol::types::{Instant, NodeId, PartitionId, WallTime};
use quorate_protocol::view::View;
use quorate_shard::{Now, Shard};

use crate::disk::Disk;
use crate::event_queue::Alarm;
use crate::input::{Asker, Input};
use crate::network::Letter;
use crate::rng::Draw;

/// A shard, its inbox, and who waits for it.
#[derive(Debug)]
pub(crate) struct Seat {
    pub(crate) shard: Option<Shard>,
    pub(crate) inbox: VecDeque<Input>,
    pub(crate) alarm: Alarm,
    /// Who waits, and when the answer is due; `u64::MAX` for a peer's lookups and merges, which wait for the disk.
    pub(crate) waiting: BTreeMap<u64, (Asker, u64)>,
    pub(crate) due: BTreeSet<(u64, u64)>,
    pub(crate) sources: u64,
    /// How often its shard had joined a clock by its last commit.
    pub(crate) clocks_joined: u64,
}

/// A node's detector, and what waits for its turn.
#[derive(Debug)]
pub(crate) struct Gossip {
    pub(crate) machine: Membership,
    pub(crate) inbox: VecDeque<News>,
    pub(crate) alarm: Alarm,
    /// Turns in a row that ended with the wish for one at once.
    pub(crate) restless: u32,
}

/// Something for a detector's next turn.
#[derive(Debug)]
pub(crate) enum News {
    Link { peer: u16, up: bool },
    Datagram { from: NodeId, bytes: Bytes },
    Frame { letter: Letter },
}

/// A node.
#[expect(clippy::struct_excessive_bools, reason = "facts about a process and its disk that do not exclude each other")]
#[derive(Debug)]
pub(crate) struct Node {
    /// Which process it is; what was meant for an earlier one is lost.
    pub(crate) life: u32,
    pub(crate) running: bool,
    pub(crate) seats: Vec<Seat>,
    /// Which members answer, as this process sees it.
    pub(crate) gossip: Option<Gossip>,
    pub(crate) disk: Disk,
    /// When its last process ended.
    pub(crate) ended_at: u64,
    pub(crate) paused_until: u64,
    /// Turns take so many times as long.
    pub(crate) slowness: u64,
    pub(crate) wall_offset_ms: i64,
    pub(crate) drift_ppm: i64,
    /// Whether its answers count; while a process runs.
    pub(crate) lives: Option<Lives>,
    /// How often its machine has lost its power.
    pub(crate) kernel: u32,
    /// It lost, or may have lost, something that it held.
    pub(crate) damaged: bool,
    /// Bytes of its disk changed without a write, on this disk or on the one that it was copied from.
    pub(crate) rotten: bool,
    /// It has forgotten what a clock covered.
    pub(crate) forgetful: bool,
    /// Two processes ran under its name: a copy that it confirmed is on one of two disks.
    pub(crate) split: bool,
    /// It has left the cluster, or was given up: no process of it ever runs again.
    pub(crate) gone: bool,
    pub(crate) view: Arc<View>,
    /// What it knows of the cluster.
    pub(crate) charter: Charter,
}

/// The wall clock at the start of every run, milliseconds.
pub(crate) const WALL_START_MS: i64 = 1_700_000_000_000;

impl Node {
    pub(crate) fn new((view, charter): (Arc<View>, Charter), shards: u16, draw: &mut Draw, wall_ms_max: u64) -> Self {
        let seat = |_| Seat {
            shard: None,
            inbox: VecDeque::new(),
            alarm: Alarm::default(),
            waiting: BTreeMap::new(),
            due: BTreeSet::new(),
            sources: 0,
            clocks_joined: 0,
        };
        let half = i64::try_from(wall_ms_max / 2).unwrap_or_default();
        let offset = i64::try_from(draw.between(0, wall_ms_max)).unwrap_or_default() - half;
        let drift_ppm = i64::try_from(draw.between(0, 400)).unwrap_or_default() - 200;
        Self {
            life: 0,
            running: false,
            seats: (0..shards).map(seat).collect(),
            gossip: None,
            disk: Disk::new(),
            ended_at: 0,
            paused_until: 0,
            slowness: 1,
            wall_offset_ms: offset,
            drift_ppm: if wall_ms_max == 0 { 0 } else { drift_ppm },
            lives: None,
            kernel: 0,
            damaged: false,
            rotten: false,
            forgetful: false,
            split: false,
            gone: false,
            view,
            charter,
        }
    }

    /// Whether its answers do not count toward R. A process that has ended answers nothing.
    pub(crate) fn is_unverified(&self) -> bool {
        self.lives.as_ref().is_none_or(|lives| lives.verification() != Verification::Verified)
    }

    /// Whether it goes by a holding in which it has all that there is of a partition.
    pub(crate) fn is_settled(&self, partition: PartitionId) -> bool {
        shard_of(self, partition)
            .is_some_and(|shard| shard.holding(partition).settled().owners().contains(&self.view.me))
    }

    /// The node's clocks at a moment of the world.
    pub(crate) fn clocks(&self, now: u64) -> Now {
        let ms = i64::try_from(now / 1_000_000).unwrap_or_default();
        let wall = WALL_START_MS + ms + self.wall_offset_ms + ms * self.drift_ppm / 1_000_000;
        Now { instant: Instant::from_nanos(now), wall: WallTime::from_millis(u64::try_from(wall).unwrap_or_default()) }
    }
}

/// The shard of a running node that has a partition.
pub(crate) fn shard_of(node: &Node, partition: PartitionId) -> Option<&Shard> {
    node.seats.get(partition.as_index() % node.seats.len())?.shard.as_ref()
}

pub(crate) fn id_of(number: u16) -> NodeId {
    NodeId::new(u128::from(number) + 1)
}

/// The owners of a partition, by the numbers that nodes have here.
pub(crate) fn owners_of(layout: &Layout, partition: PartitionId) -> Vec<u16> {
    let number = |node: NodeId| u16::try_from(node.as_u128() - 1).expect("at most 50 nodes");
    layout.owners(partition).map(number).collect()
}
