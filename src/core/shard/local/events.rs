//! The events through which a shard's state machines notify each other without depending on each other.

use std::time::Duration;

use quorate_protocol::replica::ItemKey;
use quorate_protocol::ring::LayoutId;
use quorate_protocol::types::{NodeId, PartitionId};
use quorate_protocol::wire::{Failure, Request};

use crate::anti_entropy::ExchangePair;
use crate::env::Source;

/// A notification from one of a shard's state machines to the others, delivered by the dispatcher.
#[derive(Debug)]
pub(crate) enum ShardEvent {
    /// Two replicas should be compared soon, for example because one may have missed a write.
    ExchangeNeeded(ExchangePair),
    /// Another owner may have missed a write to the item with this key, and no fallback holds a hint for it.
    WriteMissed(ExchangePair, ItemKey),
    /// The given node has acknowledged the delivery of a hint or key hint.
    HintDelivered(NodeId),
    /// A completed anti-entropy exchange now counts toward moving a partition under the given replica configuration.
    /// The replicas that this node synced with have lost no data in the meantime.
    ExchangeConfirmed(ExchangePair, LayoutId),
    /// An earlier anti-entropy exchange no longer counts toward a partition move, because the other replica may have
    /// lost data since.
    ExchangeVoided(ExchangePair),
    /// This node cannot execute a request and must forward it to an owner.
    ForwardToOwner { source: Source, frame: Request, partition: PartitionId },
    /// This node has failed to coordinate a request, and must forward it to the other owners.
    CoordinationFailed { source: Source, frame: Request, partition: PartitionId, failure: Failure },
    /// The other owners have no space for a linearizable write that this owner has forwarded, so it must try itself.
    OtherOwnersFull { source: Source, frame: Request },
    /// The partition's replica configuration or this node's role changed, or its local storage was created or dropped.
    OwnershipChanged(PartitionId),
    /// A peer that had an outdated replica configuration for the partition has adopted the current one.
    PeerConfigUpdated(PartitionId),
    /// The value of a linearizable item has expired, and has needed a round to delete it for the time `overdue`.
    RegisterExpired { partition: PartitionId, key: ItemKey, overdue: Duration },
    /// A linearizable item of the partition is corrupt here. The other owners' repairs cannot learn the votes that this
    /// node has collected for it, so its round must not use them.
    RegisterCorrupt(PartitionId),
    /// A partition's old tombstones have been removed, so anti-entropy can resume for it.
    Purged,
}
