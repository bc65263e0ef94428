//! The types that accompany a shard's inputs, and the shard's outputs.

use bytes::Bytes;
use quorate_protocol::replica::Mutation;
use quorate_protocol::types::{Instant, PartitionId};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Frame, Reply};

/// A caller-assigned ID for the stream or local listener to which a request's reply is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SourceId(u64);

impl SourceId {
    /// Wraps a number that identifies the stream or listener on which a request arrived.
    #[must_use]
    pub const fn new(value: u64) -> Self {
        Self(value)
    }

    /// Returns the number that identifies the stream or listener on which a request arrived.
    #[must_use]
    pub const fn as_u64(self) -> u64 {
        self.0
    }
}

/// The origin and arrival time of a request. The caller has already checked that the sender's role permits the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Source {
    /// The stream or listener to which the reply is sent.
    pub id: SourceId,
    /// The time at which the frame was read from its stream, before any queueing. The request's time budget starts
    /// here.
    pub arrived: Instant,
    /// Whether the request has passed the `BackgroundQueue`. The throttle then counts its reply, and not its latency.
    pub(crate) is_background: bool,
}

impl Source {
    /// Creates the origin of a request that has arrived at `arrived`.
    #[must_use]
    pub const fn new(id: SourceId, arrived: Instant) -> Self {
        Self { id, arrived, is_background: false }
    }

    pub(crate) const fn as_background(self) -> Self {
        Self { is_background: true, ..self }
    }
}

/// An I/O action that a shard requests from its caller, such as sending a frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Send a request frame to the shard of a peer that handles `partition`.
    Send {
        /// The peer that receives the frame. For a frame of the kind `Hold`, it can be this node.
        peer: PeerIndex,
        /// The partition of the request, which selects the peer's shard.
        partition: PartitionId,
        /// The correlation ID to pass to `Shard::handle_send_failed` if the frame cannot be sent.
        correlation: u64,
        /// The encoded frame, including its header.
        bytes: Bytes,
    },
    /// Send a reply frame to the client or peer that sent a request.
    Reply {
        /// The origin of the request.
        source: Source,
        /// The frame.
        reply: Reply,
    },
    /// Pass a request to another shard of this node, which replies directly to the original source.
    Forward {
        /// The index of the destination shard.
        shard: u16,
        /// The origin of the request, which receives the reply.
        source: Source,
        /// The request frame.
        frame: Frame,
    },
    /// Create the storage for a partition that this node is going to own, then call `Shard::handle_created`.
    Create(PartitionId),
    /// Delete the storage of a partition whose local copy is no longer needed.
    Drop(PartitionId),
}

/// A running total of the bytes that one iteration of a shard's event loop writes and sends, used to end a large
/// iteration early.
#[derive(Debug, Default)]
pub(crate) struct TurnSize {
    mutations: usize,
    outputs: usize,
    bytes: usize,
}

impl TurnSize {
    /// Updates and returns the number of bytes that the current event loop iteration writes and sends. Only the entries
    /// appended to `mutations` and `outputs` since the last call are added to the total.
    pub(crate) fn update(&mut self, mutations: &[Mutation], outputs: &[Output]) -> usize {
        let value = |mutation: &Mutation| mutation.value.as_ref().map_or(0, Bytes::len) + mutation.key.len();
        self.bytes += mutations.get(self.mutations..).unwrap_or_default().iter().map(value).sum::<usize>();
        let frame = |output: &Output| match output {
            Output::Send { bytes, .. } => bytes.len(),
            Output::Reply { reply, .. } => reply.body_bytes(),
            Output::Forward { frame, .. } => frame.body.len(),
            Output::Create(_) | Output::Drop(_) => 0,
        };
        self.bytes += outputs.get(self.outputs..).unwrap_or_default().iter().map(frame).sum::<usize>();
        (self.mutations, self.outputs) = (mutations.len(), outputs.len());
        self.bytes
    }
}
