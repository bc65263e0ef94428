//! The events that drive a simulation.

use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::ring::ClusterMetadata;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::control::{ControlInput, MetadataKind};
use crate::disk::PendingRead;
use crate::input::SimShardId;
use crate::lost_proposal::LossStep;
use crate::network::{ControlMessage, InFlightFrame, LinkId};

/// One millisecond in nanoseconds, the unit of virtual time.
pub(crate) const MS: u64 = 1_000_000;

/// A simulation event, scheduled for a point in virtual time.
#[derive(Debug)]
pub(crate) enum SimEvent {
    /// A shard processes its inbox and timers.
    Turn { shard_id: SimShardId, incarnation: u32 },
    /// A frame arrives on a data connection.
    Deliver(InFlightFrame),
    /// A link between two sites has sent a burst of bytes.
    BurstSent { pipe: usize },
    /// An asynchronous disk read completes.
    ReadDone { shard_id: SimShardId, incarnation: u32, read: Box<PendingRead> },
    /// An fsync completes or fails.
    Synced { node: u16, incarnation: u32, to: u64, fails: bool },
    /// The periodic fsync of `Durability::Interval` is due.
    SyncTick { node: u16, incarnation: u32 },
    /// A node notices that one of its outgoing connections broke.
    LinkDown { route: LinkId, epoch: u32 },
    /// A node tries to connect to a peer.
    Dial { route: LinkId },
    /// The idle timeout of a connection expires.
    LinkIdle { route: LinkId, epoch: u32 },
    /// A datagram or a frame arrives on a control connection.
    Control(ControlMessage),
    /// A node's failure detector processes its inbox and timers.
    Gossip { node: u16, incarnation: u32 },
    /// A node's control thread runs its timers.
    ControlTick { node: u16, incarnation: u32 },
    /// A delayed input arrives at a node's control thread.
    ControlInput { node: u16, incarnation: u32, input: Box<ControlInput> },
    /// A member closes the connection of a node that has left.
    EndDeparture { route: LinkId },
    /// All nodes poll their shards for progress in the current purge epoch.
    PurgeTick,
    /// All nodes look for members that have moved.
    AddressTick,
    /// All nodes run a round of polling.
    HealingTick,
    /// The administrator takes the next step of an upgrade.
    UpgradeTick,
    /// A client session starts its next operation.
    SessionStep { session: usize },
    /// A client of the linearizable table sends its next request.
    RegisterStep { client: usize },
    /// The clients and the front ends of the DynamoDB API continue.
    DynamoDbStep,
    /// A watcher of the change feed continues.
    WatcherStep { watcher: usize },
    /// The next step of a `FeedScript` is due.
    FeedScriptStep,
    /// The client that scans ordered tables continues.
    OrderedScanStep,
    /// The backup clients continue.
    BackupStep,
    /// A client's request arrives.
    Request { node: u16, operation: u64, attempt: u32, bytes: Bytes },
    /// A response arrives at a client.
    Response { operation: u64, attempt: u32, bytes: Bytes },
    /// A client's request attempt times out.
    Timeout { operation: u64, attempt: u32 },
    /// The nemesis injects a fault.
    InjectFault,
    /// A stuttering process is suspended for most of the next `period`, unless the time `until` has passed.
    Stutter { node: u16, period: u64, until: u64 },
    /// A temporary fault ends.
    RevertFault(FaultRevert),
    /// A process starts.
    Start { node: u16 },
    /// A member receives another member's cluster metadata.
    Metadata { from: u16, node: u16, kind: MetadataKind, metadata: Arc<ClusterMetadata> },
    /// The run advances to the next phase if the current one is complete.
    NextPhase,
}

/// The action that ends a temporary fault.
#[derive(Debug, Clone)]
pub(crate) enum FaultRevert {
    /// Restores the network paths with these `(from, to)` node indices.
    Cuts(Vec<(u16, u16)>),
    Delay(u16, u16),
    Slow(u16),
    ReadErrors(u16),
    BadBlocks,
    DiskFull(u16),
    SlowDisk(u16),
    FeedLogOff(u16),
    /// Destroys data on these nodes, after they have voted without the others.
    LoseMajority(Vec<u16>),
    /// Rolls back the disk of this node, after it has voted in a bare majority.
    ShortRollback(u16),
    /// Corrects the verdicts about these nodes.
    WrongVerdicts([u16; 2]),
    /// Lets a restarted node sample the other clocks.
    DelayClockSamples,
    /// Corrects the seeds of the nodes that have a removed one.
    RemovedSeed,
    /// Continues `Fault::LoseProposal` with this step.
    LoseProposal(LossStep),
    /// Stops the second process that runs on a copy of a node's disk. With `keep_clone`, the node continues on that
    /// copy.
    ClonedNode {
        keep_clone: bool,
    },
}

impl SimEvent {
    /// Returns the simulation's running event hash, updated with this event and its time, `now`. The hash is used to
    /// check determinism.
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
            Self::RegisterStep { client } => (22, *client as u64, 0, &[]),
            Self::DynamoDbStep => (26, 0, 0, &[]),
            Self::WatcherStep { watcher } => (27, *watcher as u64, 0, &[]),
            Self::FeedScriptStep => (28, 0, 0, &[]),
            Self::OrderedScanStep => (29, 0, 0, &[]),
            Self::BackupStep => (30, 0, 0, &[]),
            Self::BurstSent { pipe } => (40, *pipe as u64, 0, &[]),
            Self::InjectFault => (13, 0, 0, &[]),
            Self::RevertFault(_) => (14, 0, 0, &[]),
            Self::Start { node } => (15, u64::from(*node), 0, &[]),
            Self::Stutter { node, .. } => (21, u64::from(*node), 0, &[]),
            Self::AddressTick => (23, 0, 0, &[]),
            Self::HealingTick => (40, 0, 0, &[]),
            Self::UpgradeTick => (25, 0, 0, &[]),
            Self::PurgeTick => (20, 0, 0, &[]),
            Self::ControlTick { node, .. } => (41, u64::from(*node), 0, &[]),
            Self::ControlInput { node, .. } => (42, u64::from(*node), 0, &[]),
            Self::EndDeparture { route } => (43, u64::from(route.requester), u64::from(route.responder), &[]),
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
        // Hash the payload without a seed, because seeded XXH3 derives a new secret for every long input.
        xxh3_64_with_seed(&header, hash ^ xxh3_64(bytes))
    }
}
