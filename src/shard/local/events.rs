//! Notes: what one machine of a shard has to tell another, which it does not know.

use quorate_protocol::anti_entropy::ExchangePair;
use quorate_protocol::ring::LayoutId;
use quorate_protocol::types::PartitionId;
use quorate_protocol::wire::Frame;

use crate::env::Source;

/// What one part of a shard has to tell another.
#[derive(Debug)]
pub(crate) enum ShardEvent {
    /// A write may have missed an owner: an exchange compares the two soon.
    ExchangeNeeded(ExchangePair),
    /// A completed exchange counts, under this replica configuration: its partners have been rechecked.
    ExchangeConfirmed(ExchangePair, LayoutId),
    /// An earlier exchange no longer counts toward a move, because the partner may have lost data since.
    ExchangeVoided(ExchangePair),
    /// A request that this node cannot carry out itself, for another owner.
    ForwardToOwner { source: Source, frame: Frame, partition: PartitionId },
    /// This node goes by another holding of a partition, or has a place for it, or none any more.
    OwnershipChanged(PartitionId),
    /// A member that knew other owners of a partition knows the present ones now.
    PeerConfigUpdated(PartitionId),
    /// A partition has been purged to the horizon, so its exchanges can start.
    Purged,
}
