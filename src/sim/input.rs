//! What a shard is handed for its next turn, and by whom.

use std::sync::Arc;

use quorate_protocol::purge::PurgeState;
use quorate_protocol::replica::{HintPage, ItemPage, RangePage, ReadError, ReadId, ScanPage};
use quorate_protocol::types::{Instant, PartitionId};
use quorate_protocol::view::View;
use quorate_protocol::wire::Frame;

/// Which shard of which node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SimShardId {
    pub(crate) node: u16,
    pub(crate) shard: u16,
}

/// Who asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Requester {
    /// A client's operation, and which attempt of it.
    Client { operation: u64, attempt: u32 },
    /// A shard of a peer, in one epoch of its link.
    Peer { node: u16, shard: u16, epoch: u32 },
}

/// Something for a shard's next turn.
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
        page: ScanPage,
    },
    Hints {
        id: ReadId,
        page: HintPage,
    },
    Items {
        id: ReadId,
        page: ItemPage,
    },
    Range {
        id: ReadId,
        page: RangePage,
    },
    Durable(u64),
    Link {
        peer: u16,
        up: bool,
    },
    Reachability {
        peer: u16,
        reachable: bool,
    },
    Unverified(bool),
    Purge(Option<PurgeState>),
    /// There is a place for a partition now.
    Created(PartitionId),
    /// Another layout is wanted.
    View(Arc<View>),
}
