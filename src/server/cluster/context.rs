//! The handles that the control connections share.

use std::sync::{Arc, OnceLock};

use quorate_pki::ReloadableCredentials;
use quorate_pki::tls::quic_client_config;
use quorate_pki::verifier::ExpectedNode;
use quorate_protocol::ring::ClusterMetadata;
use quorate_transport::{ConnectionPurpose, Peer, client_config};
use tokio::sync::mpsc;

use super::command::ControlCommand;
use crate::access::AccessControl;
use crate::peers::Peers;
use crate::peers::accept::AcceptPolicy;
use crate::shard::thread::ShardSessionHandler;
use crate::state::cluster::ClusterState;
use crate::state::inbox::ShardInput;
use crate::state::inboxes::ShardInboxes;
use crate::state::local::LocalNode;

/// The state shared by a node's incoming and outgoing control connections, which carry gossip and administration.
#[derive(Debug, Clone)]
pub(crate) struct ControlContext {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) cluster: Arc<ClusterState>,
    pub(crate) inboxes: ShardInboxes,
    pub(crate) peers: Arc<Peers>,
    pub(crate) access: Arc<AccessControl>,
    pub(crate) endpoint: quinn::Endpoint,
    pub(crate) credentials: ReloadableCredentials,
    pub(crate) accept_policy: AcceptPolicy,

    /// The first shard's handler, which serves the data sessions of clients that cannot reach the shard ports. That
    /// shard passes each request on to the right one.
    pub(crate) data_handler: Arc<OnceLock<ShardSessionHandler>>,
    pub(crate) commands: mpsc::Sender<ControlCommand>,
}

impl ControlContext {
    /// Returns the configuration of an outgoing control connection, with the current credentials.
    pub(crate) fn client_config(&self, expected: ExpectedNode) -> quinn::ClientConfig {
        let crypto = quic_client_config(&self.credentials.current(), expected)
            .expect("credentials are validated for TLS when they are loaded");
        client_config(crypto, ConnectionPurpose::Control)
    }

    /// Reports a member's incoming connection to the task that maintains the outgoing one. The task can then skip its
    /// reconnect backoff, or replace a connection to the member's previous process or certificate.
    pub(crate) fn on_peer_connected(&self, peer: &Peer) {
        let link = peer.node().and_then(|node| self.peers.links().get(&node).cloned());
        if let Some(link) = link {
            link.on_inbound_ip(peer.address().ip());
            link.on_inbound_session(peer.hello().process_id());
            link.on_inbound_certificate(peer);
            self.inboxes.notify(|| ShardInput::PeerConnected(peer.clone()));
        }
    }

    /// Enforces the access policy in a member's metadata at once. The command that merges the metadata waits for the
    /// disk, and a node whose disk hangs still serves clients through the other owners.
    pub(crate) fn enforce_policy_of(&self, theirs: &ClusterMetadata) {
        let Some(ours) = self.cluster.metadata() else { return };
        if theirs.layout().parameters().is_same_ring(ours.layout().parameters()) && theirs.access() != ours.access() {
            super::revocation::enforce(theirs.access(), &self.credentials);
            self.access.merge_policy(theirs.access());
        }
    }
}
