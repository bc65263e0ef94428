//! The inputs of a simulated shard, and the senders of its requests.

use quorate_protocol::control::{ReportRound, ShardUpdate};
use quorate_protocol::latency::{LinkEvent, LinkStats};
use quorate_protocol::replica::{
    FileOutcome, HintPage, ItemPage, RangePage, ReadError, ReadId, ScanPage, ScrubPage, StoredFeedRow,
};
use quorate_protocol::types::{Instant, PartitionId};
use quorate_protocol::wire::Frame;

/// Identifies a shard by its node index and its index within that node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SimShardId {
    pub(crate) node: u16,
    pub(crate) shard: u16,
}

/// The client or peer that sent a request and awaits the reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Requester {
    /// One attempt of a client operation.
    Client { operation: u64, attempt: u32 },
    /// A shard of another node. `epoch` distinguishes successive connections from that node.
    Peer { node: u16, shard: u16, epoch: u32 },
    /// A shard of the same node, which coordinates a snapshot.
    Shard(u16),
}

/// An entry in a simulated shard's inbox: a frame, a disk completion or a state change.
#[derive(Debug)]
pub(crate) enum ShardInput {
    Request {
        requester: Requester,
        frame: Frame,
        arrived: Instant,
    },
    Response {
        peer: u16,
        frame: Frame,
    },
    Read {
        id: ReadId,
        result: Result<Option<bytes::Bytes>, ReadError>,
    },
    Scan {
        id: ReadId,
        page: Result<ScanPage, ReadError>,
    },
    Hints {
        id: ReadId,
        page: HintPage,
    },
    Items {
        id: ReadId,
        page: Result<ItemPage, ReadError>,
    },
    Scrub {
        id: ReadId,
        page: Result<ScrubPage, ReadError>,
    },
    Range {
        id: ReadId,
        page: Result<RangePage, ReadError>,
    },
    FeedRows {
        id: ReadId,
        rows: Result<Vec<StoredFeedRow>, ReadError>,
    },
    File {
        id: ReadId,
        outcome: FileOutcome,
    },
    Durable(u64),
    Link {
        peer: u16,
        up: bool,
    },
    LinkEvent {
        peer: u16,
        event: LinkEvent,
    },
    LinkStats {
        peer: u16,
        stats: LinkStats,
    },
    Reachability {
        peer: u16,
        reachable: bool,
    },
    /// An update from the control thread.
    Update(ShardUpdate),
    /// The control thread asks for a report.
    Report(ReportRound),
    /// Storage for a partition has been created.
    Created(PartitionId),
}
