//! The commands that other tasks send to the control thread.

use std::sync::Arc;

use quorate_pki::Role;
use quorate_protocol::access::AccessPolicy;
use quorate_protocol::control::{Bootstrap, Control, HealingDecision, PollRound, SeedState, Source, Sources};
use quorate_protocol::formats::FormatPhase;
use quorate_protocol::purge::PurgeGossip;
use quorate_protocol::ring::{ClusterMetadata, LayoutId, Tables};
use quorate_protocol::settings::SettingsChange;
use quorate_protocol::types::{NodeId, Now};
use quorate_protocol::wire::{
    EpochCheck, EpochCheckReply, Failure, NodeState, RejoinReply, RekeyRequest, ReplicaHealth, TableChange,
};
use tokio::sync::oneshot;

/// A command that a connection task sends to the node's control thread, which handles administration and cluster
/// membership.
#[derive(Debug)]
pub(crate) enum ControlCommand {
    /// Create or join a cluster. The reply is the node's resulting state.
    Create(Box<Bootstrap>, oneshot::Sender<Result<NodeState, Failure>>),
    /// Rejoin the cluster with the answers of one attempt.
    Rejoin(Vec<SeedState>, oneshot::Sender<Result<(), Failure>>),
    /// Return the state with which a member can rejoin. The sources are those of its quarantine.
    AnswerRejoin(Source, Sources, oneshot::Sender<Result<RejoinReply, Failure>>),
    /// Check the sources of this quarantined node against a member's answer.
    ConfirmSources(Box<SeedState>),
    /// Accept the losses that the shards have reported.
    AcceptLoss(ReplicaHealth, oneshot::Sender<Result<(), Failure>>),
    /// Change the keys that authenticate context tokens.
    Rekey(Box<RekeyRequest>, oneshot::Sender<Result<NodeState, Failure>>),
    /// Return the node's identity and, if it has joined a cluster, that cluster's definition.
    State(oneshot::Sender<NodeState>),
    /// Check whether a peer's disk was rolled back, by comparing the write progress that the peer reports now with what
    /// it reported earlier.
    EpochCheck(NodeId, EpochCheck, oneshot::Sender<Result<EpochCheckReply, Failure>>),
    /// Handle a peer's reply on whether this node's disk has been rolled back.
    EpochCheckReply(NodeId, EpochCheckReply),
    /// Check, merge and persist a change of the cluster metadata.
    Change(MetadataChange, oneshot::Sender<Result<(), Failure>>),
    /// Change a table's settings on behalf of a principal. The reply has the settings of all tables.
    ChangeTable(Role, TableChange, oneshot::Sender<Result<Tables, Failure>>),
    /// Merge and persist a member's cluster metadata. The optional reply is the merged metadata.
    Metadata(Box<ClusterMetadata>, Option<oneshot::Sender<Result<Arc<ClusterMetadata>, Failure>>>),
    /// Merge and persist the cluster metadata with which a member replied to this node's.
    MetadataReply(NodeId, Box<ClusterMetadata>),
    /// Record the purge progress that another member announced.
    PurgeGossip(NodeId, PurgeGossip),
    /// Send this node's purge state to a member whose gossip connection has come up.
    LinkUp(NodeId),
    /// Recheck the gossip connections to other members, because one went up or down.
    LinksChanged,
    /// Decide on healing after a round of polling.
    Poll(PollRound),
    /// Commit that decision.
    CommitHealing(Box<HealingDecision>),
    /// Give that decision up, because its computation has panicked.
    AbandonHealing,
}

/// A change of the cluster metadata that begins at this node.
#[derive(Debug)]
pub(crate) enum MetadataChange {
    /// New members or a new layout, provided that the current layout has the given ID.
    Layout(LayoutId, Box<ClusterMetadata>),
    Access(AccessPolicy),
    Settings(SettingsChange),
    /// One phase of raising the format level.
    Formats(FormatPhase),
    /// Entries of tables that need no further check.
    Tables(Tables),
}

impl MetadataChange {
    pub(crate) fn apply(self, control: &mut Control, now: Now) -> Result<(), Failure> {
        match self {
            Self::Layout(expected, metadata) => control.change_layout(now, expected, &metadata),
            Self::Access(change) => control.change_access(now, change),
            Self::Settings(change) => control.change_settings(now, &change),
            Self::Formats(phase) => control.enable_formats(now, phase),
            Self::Tables(change) => control.change_tables(now, change),
        }
    }
}

/// Capacity of the control command queue: enough for one command per member and a few from administrators.
pub(crate) const COMMAND_QUEUE_MAX: usize = 1_024;
