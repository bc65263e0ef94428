//! The messages with which a cluster takes a snapshot, and with which a client reads it.
//!
//! ```text
//!   client         coordinator                       every shard
//!     |-- Take ------>|-- Survey, Hold, Release ---------->|     Kind::Hold, Kind::HoldReply
//!     |<- snapshot ---|                                    |
//!     |-- Pin ------------------- (any node relays) ------>|     Kind::Snapshot
//! ```
//!
//! All are encoded with postcard. `src/docs/internals/snapshots.md` has the protocol.

use core::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Body, Sink, encode_control};
use crate::ring::LayoutId;
use crate::types::{ConflictPolicy, NodeId, PartitionId};

/// The maximum number of keys in a [`PinAction::Read`]. They are looked up in turn, by one thread of the read pool.
pub const PIN_READ_KEYS_MAX: usize = 64;
/// The time after its last renewal at which a pin ends.
pub const PIN_LEASE: Duration = Duration::from_mins(1);

/// The secret that identifies one pin. Only the members and the creator of the snapshot learn it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinToken(pub u64);

/// The group of principals whose limits a snapshot counts toward.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotClass {
    /// Any principal that may read all data.
    Reader,
    /// Administrators.
    Admin,
}

/// A client's request about a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotRequest {
    /// Makes one attempt to take a snapshot. The reply is a [`ClusterSnapshot`].
    Take(SnapshotClass),
    /// Uses a pin. It fails with `Conflict` if the pin has ended, or has lost the partition.
    Pin {
        /// The pin, whose lease the request renews.
        pin: PinAddress,
        /// The use.
        action: PinAction,
    },
}

/// The location and the token of a pin.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinAddress {
    /// The node that has the pin.
    pub node: NodeId,
    /// The partition to read, or any partition of the shard that has the pin.
    pub partition: PartitionId,
    /// The token of the pin.
    pub token: PinToken,
}

/// A use of a pin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PinAction {
    /// Lists keys, with the fields of a [`super::ScanRequest`]. The reply is a [`super::ScanReply`].
    Scan {
        /// The table to list, or empty for all tables.
        table: Bytes,
        /// The item key after which to resume, or empty for the first page.
        after: Bytes,
        /// The maximum number of keys.
        limit: u16,
    },
    /// Reads the items with these item keys. The reply has a [`PinnedRecord`] for each of the first few.
    Read(Vec<Bytes>),
    /// Only renews the lease. The reply is empty.
    Renew,
    /// Ends the pin. The reply is empty.
    Drop,
}

/// One holder's copy of an item.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinnedRecord {
    /// The record, which the client must verify, or `None` if the holder had none.
    pub record: Option<Bytes>,
    /// The policy by which the copies are joined.
    pub initial_policy: ConflictPolicy,
}

/// The pins that together hold all partitions at one instant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSnapshot {
    /// The pins of all holders.
    pub pins: Vec<PinAddress>,
    /// The replica sets of each partition. A read needs a quorum in each: H2 (quorums are joint).
    pub partitions: Vec<Vec<HolderSet>>,
    /// The longest time for which a holder was silent.
    pub pause: Duration,
    /// The names of the members of which some shard is no holder.
    pub absent: Vec<String>,
}

/// The holders in one replica set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HolderSet {
    /// The size of a quorum.
    pub required: u8,
    /// The indexes of the holders in [`ClusterSnapshot::pins`], those nearest to the coordinator first.
    pub pins: Vec<usize>,
}

/// A coordinator's request to one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HoldRequest {
    /// The random ID of the attempt.
    pub attempt: u64,
    /// The shard that is to take the step. The coordinator may have a link only to another one.
    pub shard: u16,
    /// The step of the attempt.
    pub step: HoldStep,
}

/// A step of an attempt to take a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum HoldStep {
    /// Asks whether the shard could hold, and changes nothing.
    Survey(SnapshotClass),
    /// Makes the shard pin its data and fall silent.
    Hold(SnapshotClass),
    /// Ends the silence. The shard becomes a holder if it is still holding under this token.
    Release(PinToken),
    /// Ends the silence and the pin of the attempt.
    Cancel,
    /// Suspends moves and repairs for a while, so that the next attempt finds the links free.
    Suspend,
}

/// A shard's reply to a [`HoldRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HoldReply {
    /// The number of shards on the sender's node.
    pub shards: u16,
    /// The result of the step.
    pub outcome: HoldOutcome,
}

/// The result of a [`HoldStep`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HoldOutcome {
    /// The shard could hold these copies.
    Available(Vec<HeldCopy>),
    /// The shard has pinned these copies, and is silent.
    Held(PinToken, Vec<HeldCopy>),
    /// The shard is a holder, and was silent for this time.
    Released(Duration),
    /// The shard is no holder, for this reason.
    Refused(String),
}

/// A copy of a partition that could have answered a strict scan, with its replica configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldCopy {
    /// The partition.
    pub partition: PartitionId,
    /// The ID of the configuration.
    pub config: LayoutId,
    /// The owners in each of its replica sets.
    pub sets: Vec<Vec<NodeId>>,
}

impl Body for SnapshotRequest {
    fn encode(&self, out: &mut impl Sink) {
        out.put_slice(&encode_control(self));
    }
}
