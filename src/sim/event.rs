//! Everything that can happen at a time.

use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::ring::Charter;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::disk::Asked;
use crate::input::SeatId;
use crate::network::{Flight, Letter, Route};

/// A millisecond; the time of the world is in nanoseconds.
pub(crate) const MS: u64 = 1_000_000;

/// Something that happens at a time.
#[derive(Debug)]
pub(crate) enum Event {
    /// A shard's turn.
    Turn { seat: SeatId, life: u32 },
    /// A frame arrives.
    Deliver(Flight),
    /// A lookup or a scan is over.
    Looked { seat: SeatId, life: u32, ask: Box<Asked> },
    /// An fsync is over.
    Synced { node: u16, life: u32, to: u64, fails: bool },
    /// The interval between two fsyncs is over.
    SyncTick { node: u16, life: u32 },
    /// An asker notices that its connection broke.
    LinkDown { route: Route, epoch: u32 },
    /// An asker reaches out.
    LinkTry { route: Route },
    /// A connection has been silent for as long as it may be.
    LinkIdle { route: Route, epoch: u32 },
    /// A datagram or a frame arrives on a control connection.
    Letter(Letter),
    /// A detector's turn.
    Gossip { node: u16, life: u32 },
    /// A session does its next thing.
    Act { session: usize },
    /// A client's request arrives.
    Request { node: u16, operation: u64, attempt: u32, bytes: Bytes },
    /// An answer arrives at its client.
    Answer { operation: u64, attempt: u32, bytes: Bytes },
    /// A client has waited long enough.
    GiveUp { operation: u64, attempt: u32 },
    /// The nemesis breaks something.
    Strike,
    /// Something is mended.
    Undo(Undo),
    /// A process starts.
    Start { node: u16 },
    /// A member hears what another one knows of the cluster.
    Charter { from: u16, node: u16, charter: Arc<Charter> },
    /// The next phase may begin.
    Phase,
}

/// How a fault is mended.
#[derive(Debug, Clone)]
pub(crate) enum Undo {
    /// These directions are cut no longer.
    Cuts(Vec<(u16, u16)>),
    Clog(u16, u16),
    Slow(u16),
    ReadErrors(u16),
    DiskFull(u16),
    SlowDisk(u16),
    /// One of two processes of a node ends; with `keep` the one that was there first.
    Twin {
        keep: bool,
    },
}

impl Event {
    /// The hash of a run with this event, which happens now.
    pub(crate) fn hashed(&self, now: u64, hash: u64) -> u64 {
        let (kind, a, b, bytes): (u8, u64, u64, &[u8]) = match self {
            Self::Turn { seat, life } => (1, u64::from(seat.node) << 16 | u64::from(seat.shard), u64::from(*life), &[]),
            Self::Deliver(flight) => (2, u64::from(flight.from) << 16 | u64::from(flight.to), 0, &flight.bytes),
            Self::Looked { seat, .. } => (3, u64::from(seat.node), u64::from(seat.shard), &[]),
            Self::Synced { node, to, .. } => (4, u64::from(*node), *to, &[]),
            Self::SyncTick { node, .. } => (5, u64::from(*node), 0, &[]),
            Self::LinkDown { route, .. } => (6, u64::from(route.asker), u64::from(route.answerer), &[]),
            Self::LinkTry { route } => (7, u64::from(route.asker), u64::from(route.answerer), &[]),
            Self::LinkIdle { route, .. } => (8, u64::from(route.asker), u64::from(route.answerer), &[]),
            Self::Act { session } => (9, *session as u64, 0, &[]),
            Self::Request { node, operation, bytes, .. } => (10, u64::from(*node), *operation, bytes),
            Self::Answer { operation, bytes, .. } => (11, *operation, 0, bytes),
            Self::GiveUp { operation, attempt } => (12, *operation, u64::from(*attempt), &[]),
            Self::Strike => (13, 0, 0, &[]),
            Self::Undo(_) => (14, 0, 0, &[]),
            Self::Start { node } => (15, u64::from(*node), 0, &[]),
            Self::Phase => (16, 0, 0, &[]),
            Self::Letter(letter) => (17, u64::from(letter.from), u64::from(letter.to), &letter.bytes),
            Self::Gossip { node, .. } => (18, u64::from(*node), 0, &[]),
            Self::Charter { node, charter, .. } => (19, u64::from(*node), charter.layout().id().hash_prefix(), &[]),
        };
        let mut head = [0_u8; 25];
        head[..8].copy_from_slice(&now.to_be_bytes());
        head[8] = kind;
        head[9..17].copy_from_slice(&a.to_be_bytes());
        head[17..].copy_from_slice(&b.to_be_bytes());
        // Not with a seed: over long inputs that costs a secret of its own each time.
        xxh3_64_with_seed(&head, hash ^ xxh3_64(bytes))
    }
}
