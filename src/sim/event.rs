//! Everything that can happen at a time.

use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::ring::ClusterMetadata;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::disk::PendingRead;
use crate::input::SimShardId;
use crate::network::{ControlMessage, InFlightFrame, LinkId};

/// A millisecond; the time of the world is in nanoseconds.
pub(crate) const MS: u64 = 1_000_000;

/// Something that happens at a time.
#[derive(Debug)]
pub(crate) enum SimEvent {
    /// A shard's turn.
    Turn { shard_id: SimShardId, incarnation: u32 },
    /// A frame arrives.
    Deliver(InFlightFrame),
    /// A lookup or a scan is over.
    ReadDone { shard_id: SimShardId, incarnation: u32, read: Box<PendingRead> },
    /// An fsync is over.
    Synced { node: u16, incarnation: u32, to: u64, fails: bool },
    /// The interval between two fsyncs is over.
    SyncTick { node: u16, incarnation: u32 },
    /// An asker notices that its connection broke.
    LinkDown { route: LinkId, epoch: u32 },
    /// An asker reaches out.
    Dial { route: LinkId },
    /// A connection has been silent for as long as it may be.
    LinkIdle { route: LinkId, epoch: u32 },
    /// A datagram or a frame arrives on a control connection.
    Control(ControlMessage),
    /// A detector's turn.
    Gossip { node: u16, incarnation: u32 },
    /// The purge trackers of all nodes poll their shards.
    PurgeTick,
    /// A session does its next thing.
    SessionStep { session: usize },
    /// A client's request arrives.
    Request { node: u16, operation: u64, attempt: u32, bytes: Bytes },
    /// An answer arrives at its client.
    Response { operation: u64, attempt: u32, bytes: Bytes },
    /// A client has waited long enough.
    Timeout { operation: u64, attempt: u32 },
    /// The nemesis breaks something.
    InjectFault,
    /// Something is mended.
    RevertFault(FaultRevert),
    /// A process starts.
    Start { node: u16 },
    /// A member hears what another one knows of the cluster.
    Metadata { from: u16, node: u16, metadata: Arc<ClusterMetadata> },
    /// The next phase may begin.
    NextPhase,
}

/// How a fault is mended.
#[derive(Debug, Clone)]
pub(crate) enum FaultRevert {
    /// These directions are cut no longer.
    Cuts(Vec<(u16, u16)>),
    Clog(u16, u16),
    Slow(u16),
    ReadErrors(u16),
    DiskFull(u16),
    SlowDisk(u16),
    /// One of two processes of a node ends; with `keep_clone` the one that was there first.
    ClonedNode {
        keep_clone: bool,
    },
}

impl SimEvent {
    /// The hash of a run with this event, which happens now.
    pub(crate) fn mix_into_hash(&self, now: u64, hash: u64) -> u64 {
        let (kind, a, b, bytes): (u8, u64, u64, &[u8]) = match self {
            Self::Turn { shard_id, incarnation } => {
                (1, u64::from(shard_id.node) << 16 | u64::from(shard_id.shard), u64::from(*incarnation), &[])
            }
            Self::Deliver(in_flight) => {
                (2, u64::from(in_flight.from) << 16 | u64::from(in_flight.to), 0, &in_flight.bytes)
            }
            Self::ReadDone { shard_id, .. } => (3, u64::from(shard_id.node), u64::from(shard_id.shard), &[]),
            Self::Synced { node, to, .. } => (4, u64::from(*node), *to, &[]),
            Self::SyncTick { node, .. } => (5, u64::from(*node), 0, &[]),
            Self::LinkDown { route, .. } => (6, u64::from(route.requester), u64::from(route.responder), &[]),
            Self::Dial { route } => (7, u64::from(route.requester), u64::from(route.responder), &[]),
            Self::LinkIdle { route, .. } => (8, u64::from(route.requester), u64::from(route.responder), &[]),
            Self::SessionStep { session } => (9, *session as u64, 0, &[]),
            Self::Request { node, operation, bytes, .. } => (10, u64::from(*node), *operation, bytes),
            Self::Response { operation, bytes, .. } => (11, *operation, 0, bytes),
            Self::Timeout { operation, attempt } => (12, *operation, u64::from(*attempt), &[]),
            Self::InjectFault => (13, 0, 0, &[]),
            Self::RevertFault(_) => (14, 0, 0, &[]),
            Self::Start { node } => (15, u64::from(*node), 0, &[]),
            Self::PurgeTick => (20, 0, 0, &[]),
            Self::NextPhase => (16, 0, 0, &[]),
            Self::Control(control_msg) => {
                (17, u64::from(control_msg.from), u64::from(control_msg.to), &control_msg.bytes)
            }
            Self::Gossip { node, .. } => (18, u64::from(*node), 0, &[]),
            Self::Metadata { node, metadata, .. } => (19, u64::from(*node), metadata.layout().id().hash_prefix(), &[]),
        };
        let mut header = [0_u8; 25];
        header[..8].copy_from_slice(&now.to_be_bytes());
        header[8] = kind;
        header[9..17].copy_from_slice(&a.to_be_bytes());
        header[17..].copy_from_slice(&b.to_be_bytes());
        // Not with a seed: over long inputs that costs a secret of its own each time.
        xxh3_64_with_seed(&header, hash ^ xxh3_64(bytes))
    }
}
