//! The commands that other tasks send to the control thread.

use bytes::Bytes;
use quorate_pki::Role;
use quorate_protocol::access::AccessPolicy;
use quorate_protocol::formats::FormatPhase;
use quorate_protocol::purge::PurgeGossip;
use quorate_protocol::ring::{ClusterMetadata, LayoutId, Tables};
use quorate_protocol::settings::SettingsChange;
use quorate_protocol::types::NodeId;
use quorate_protocol::wire::{EpochCheck, EpochCheckReply, Failure, NodeState, RekeyRequest, TableChange};
use tokio::sync::oneshot;

use super::bootstrap::Bootstrap;
use crate::state::quarantine::Confirmation;

/// A command that a connection task sends to the node's control thread, which handles administration and cluster
/// membership.
#[derive(Debug)]
pub(crate) enum ControlCommand {
    /// Create or join a cluster. The reply is the node's resulting state.
    Create(Box<Bootstrap>, oneshot::Sender<Result<NodeState, Failure>>),
    /// Return the encoded state with which the given member can rejoin, if this node belongs to a cluster.
    Rejoin(NodeId, oneshot::Sender<Option<Bytes>>),
    /// Check the sources of this quarantined node against a member's cluster metadata.
    ConfirmSources(Box<Confirmation>),
    /// End the quarantine, because an administrator has accepted a majority loss.
    EndQuarantine,
    /// Change the keys that authenticate context tokens.
    Rekey(Box<RekeyRequest>, oneshot::Sender<Result<NodeState, Failure>>),
    /// Return the node's identity and, if it has joined a cluster, that cluster's definition.
    State(oneshot::Sender<NodeState>),
    /// Check whether a peer's disk was rolled back, by comparing the write progress that the peer reports now with what
    /// it reported earlier.
    EpochCheck(NodeId, EpochCheck, oneshot::Sender<EpochCheckReply>),
    /// Handle a peer's reply on whether this node's disk has been rolled back.
    EpochCheckReply(NodeId, EpochCheckReply),
    /// Apply new members or a new layout, provided that the current layout has the given ID.
    ChangeLayout(LayoutId, Box<ClusterMetadata>, oneshot::Sender<Result<(), Failure>>),
    /// Change a table's settings on behalf of a principal. The reply has the settings of all tables.
    ChangeTable(Role, TableChange, oneshot::Sender<Result<Tables, Failure>>),
    /// Merge and persist a member's cluster metadata. The optional reply is the merged metadata.
    Metadata(Box<ClusterMetadata>, Option<oneshot::Sender<Bytes>>),
    /// Merge and persist the cluster metadata with which a member replied to this node's.
    MetadataReply(NodeId, Box<ClusterMetadata>),
    /// Merge and persist a change of the access policy.
    ChangeAccess(AccessPolicy, oneshot::Sender<Result<(), Failure>>),
    /// Check, merge and persist a change of the cluster settings.
    ChangeSettings(SettingsChange, oneshot::Sender<Result<(), Failure>>),
    /// Apply and persist one phase of raising the format level.
    EnableFormats(FormatPhase, oneshot::Sender<Result<(), Failure>>),
    /// Record the purge progress that another member announced.
    PurgeGossip(NodeId, PurgeGossip),
    /// Send this node's purge state to a member whose gossip connection has come up.
    LinkUp(NodeId),
    /// Recheck the gossip connections to other members, because one went up or down.
    LinksChanged,
}

/// Capacity of the control command queue: enough for one command per member and a few from administrators.
pub(crate) const COMMAND_QUEUE_MAX: usize = 1_024;
