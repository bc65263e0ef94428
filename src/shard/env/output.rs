//! What goes into a shard beside frames, and what comes out.

use bytes::Bytes;
use quorate_protocol::replica::Mutation;
use quorate_protocol::types::{Instant, PartitionId, WallTime};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::Frame;

/// The time of an input, on both clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// The stopwatch: deadlines and hedges.
    pub instant: Instant,
    /// The wall: stamps.
    pub wall_time: WallTime,
}

impl Now {
    /// What the wall said at an earlier moment of the stopwatch, if it has not jumped since.
    pub(crate) fn wall_time_at(self, earlier: Instant) -> WallTime {
        let ago = u64::try_from(self.instant.since(earlier).as_millis()).unwrap_or(u64::MAX);
        WallTime::from_millis(self.wall_time.as_millis().saturating_sub(ago))
    }
}

/// The caller's name for a lane, or a local door, on which answers go back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SourceId(u64);

impl SourceId {
    /// The source with this number.
    #[must_use]
    pub const fn new(value: u64) -> Self {
        Self(value)
    }

    /// The source as a number.
    #[must_use]
    pub const fn as_u64(self) -> u64 {
        self.0
    }
}

/// Where a request came from, and when. Its role was checked before the frame came here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Source {
    /// Where the answer goes.
    pub id: SourceId,
    /// When the frame was read from its lane, before it waited anywhere: its budget counts from here.
    pub arrived: Instant,
}

/// Something for the caller to carry out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// A frame for the shard of a peer that has this partition.
    Send {
        /// Which peer.
        peer: PeerIndex,
        /// Which of its shards.
        partition: PartitionId,
        /// Named again in `handle_send_failed`, should the lane refuse it.
        correlation: u64,
        /// The whole frame.
        bytes: Bytes,
    },
    /// A frame for the one who asked.
    Reply {
        /// Who asked, and waits for the answer.
        source: Source,
        /// The whole frame.
        bytes: Bytes,
    },
    /// A request for another shard of this node; its answer goes to the same source.
    Forward {
        /// Which shard.
        shard: u16,
        /// Where its answer goes.
        source: Source,
        /// The request.
        frame: Frame,
    },
    /// A place on the disk for a partition that this node is going to own; `handle_created` when there is one.
    Create(PartitionId),
    /// Nobody needs this node's copy of a partition any more: its place on the disk is given back.
    Drop(PartitionId),
}

/// The bytes of a turn, added up as they come.
#[derive(Debug, Default)]
pub(crate) struct TurnSize {
    mutations: usize,
    outputs: usize,
    bytes: usize,
}

impl TurnSize {
    /// What is written and said so far.
    pub(crate) fn update(&mut self, mutations: &[Mutation], outputs: &[Output]) -> usize {
        let value = |mutation: &Mutation| mutation.value.as_ref().map_or(0, Bytes::len) + mutation.key.len();
        self.bytes += mutations.get(self.mutations..).unwrap_or_default().iter().map(value).sum::<usize>();
        let frame = |output: &Output| match output {
            Output::Send { bytes, .. } | Output::Reply { bytes, .. } => bytes.len(),
            Output::Forward { frame, .. } => frame.body.len(),
            Output::Create(_) | Output::Drop(_) => 0,
        };
        self.bytes += outputs.get(self.outputs..).unwrap_or_default().iter().map(frame).sum::<usize>();
        (self.mutations, self.outputs) = (mutations.len(), outputs.len());
        self.bytes
    }
}
