//! Notes: what one machine of a shard has to tell another, which it does not know.

use quorate_protocol::anti_entropy::{ExchangeOutcome, ExchangePair};
use quorate_protocol::types::PartitionId;
use quorate_protocol::wire::Frame;

use crate::env::Source;

/// What one part of a shard has to tell another.
#[derive(Debug)]
pub(crate) enum ShardEvent {
    /// A write may have missed an owner: an exchange compares the two soon.
    ExchangeNeeded(ExchangePair),
    /// A request that this node cannot carry out itself, for another owner.
    ForwardToOwner { source: Source, frame: Frame, partition: PartitionId },
    /// This node goes by another holding of a partition, or has a place for it, or none any more.
    OwnershipChanged(PartitionId),
    /// A member that knew other owners of a partition knows the present ones now.
    PeerConfigUpdated(PartitionId),
    /// An exchange has made both sides equal, as far as that can be: where reaping knows of nothing that another owner
    /// refused, it counts.
    ExchangeCompleted {
        /// The partition and the other owner.
        pair: ExchangePair,
        /// How it ended.
        outcome: ExchangeOutcome,
        /// The other owner may lack acknowledged writes itself.
        peer_unverified: bool,
    },
}
