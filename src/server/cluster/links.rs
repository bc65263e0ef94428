//! The outgoing control link to each other member.

use bytes::Bytes;
use quorate_frontend::spawn_transient;
use quorate_pki::CredentialsWatch;
use quorate_pki::verifier::ExpectedNode;
use quorate_protocol::ring::ClusterMetadata;
use quorate_protocol::types::NodeId;
use quorate_protocol::view::{PeerIndex, View};
use quorate_protocol::wire::{EpochCheckReply, Frame, Kind, decode_control};
use quorate_transport::{ConnectOptions, ConnectionPurpose, Link, LinkOptions, LinkOwner, Peer, SessionOptions};

use super::command::ControlCommand;
use super::context::ControlContext;
use crate::peers::authorize::LIVENESS_PROBE;
use crate::state::inbox::ShardInput;

/// Opens, updates and closes outgoing gossip connections so that there is one to the current address of every other
/// member.
pub(crate) fn sync_member_links(cx: &ControlContext, view: &View) {
    cx.peers.retain_links(|node| view.registry.is_member(node));
    let links = cx.peers.links();
    for member in view.registry.members().filter(|member| member.id != cx.local.id) {
        if let Some(link) = links.get(&member.id) {
            if link.status().address != member.address {
                link.set_address(member.address.clone());
                tracing::info!(member = %member.id, address = %member.address, "member has a new address");
            }
            continue;
        }
        let Some(peer) = view.peer_of(member.id) else { continue };
        let options = LinkOptions {
            address: member.address.clone(),
            node: member.id,
            session: SessionOptions::new(ConnectionPurpose::Control),
            seed: crate::entropy::seed_u64(),
            gate: None,
            stats: cx.accept_policy.stats.clone(),
        };
        let owner = ControlLink { cx: cx.clone(), node: member.id, peer };
        let (link, task) = Link::new(options, owner);
        cx.peers.add_link(member.id, link);
        spawn_transient(task);
    }
}

/// The event handler for this node's outgoing gossip connection to one member.
struct ControlLink {
    cx: ControlContext,
    node: NodeId,
    peer: PeerIndex,
}

impl LinkOwner for ControlLink {
    fn connect_options(&self) -> ConnectOptions {
        let config = self.cx.client_config(ExpectedNode::Node(self.node));
        ConnectOptions { endpoint: self.cx.endpoint.clone(), config, hello: self.cx.peers.hello() }
    }

    fn authorize(&self, remote: &Peer) -> Result<(), String> {
        self.cx.cluster.snapshot().quarantine.check(remote.node())?;
        self.cx.accept_policy.authorizer.authorize_link(self.node, remote)?;
        self.cx.cluster.format_gate.admit(remote, ConnectionPurpose::Control).map_err(|mismatch| mismatch.to_string())
    }

    fn on_up(&self, remote: &Peer) {
        let hello = remote.hello();
        let ip = remote.address().ip();
        if let Some(gossip) = self.cx.peers.gossip() {
            gossip.handle_link(self.node, true);
        }
        let mesh = self.cx.peers.mesh_to(remote);
        for inbox in self.cx.inboxes.iter() {
            let ports = hello.shard_ports.iter().map(|port| (ip, *port).into()).collect();
            inbox.push(ShardInput::Ports { peer: self.peer, ports, mesh, process: hello.process_id() });
        }
        super::seeds::send_address_unless_connected(&self.cx, remote);
        self.cx.peers.send_ping(self.node);
        drop(self.cx.commands.try_send(ControlCommand::LinkUp(self.node)));
        self.links_changed();
    }

    fn on_datagram(&self, datagram: Bytes) {
        if let Some(gossip) = self.cx.peers.gossip().filter(|_| datagram != LIVENESS_PROBE) {
            gossip.handle_datagram(self.node, &datagram);
        }
    }

    fn on_frame(&self, frame: Frame) {
        if frame.kind() == Some(Kind::MembersReply)
            && let Some(gossip) = self.cx.peers.gossip()
        {
            gossip.handle_table(self.node, &frame.body);
        }
        if frame.kind() == Some(Kind::MetadataReply) {
            match ClusterMetadata::from_record(&frame.body) {
                // Dropping the command on a full queue is safe, because gossip detects the mismatch again.
                Ok(metadata) => {
                    self.cx.enforce_policy_of(&metadata);
                    drop(self.cx.commands.try_send(ControlCommand::MetadataReply(self.node, Box::new(metadata))));
                }
                Err(error) => tracing::warn!(member = %self.node, %error, "received invalid cluster metadata"),
            }
        }
        if frame.kind() == Some(Kind::Pong) {
            super::clock_skew::handle_pong(&self.cx, self.node, &frame);
        }
        if frame.kind() == Some(Kind::EpochCheckReply)
            && let Ok(check_reply) = decode_control::<EpochCheckReply>(&frame.body, "epoch check reply")
        {
            // A closed queue means that the node is stopping. A full queue is harmless, because unanswered checks are
            // resent.
            drop(self.cx.commands.try_send(ControlCommand::EpochCheckReply(self.node, check_reply)));
        }
        self.cx.peers.queries.handle_reply(self.node, frame);
    }

    fn on_down(&self, reason: &str) {
        if let Some(gossip) = self.cx.peers.gossip() {
            gossip.handle_link(self.node, false);
        }
        self.links_changed();
        tracing::info!(member = %self.node, reason, "control link to a member is down");
    }

    fn reloads(&self) -> Option<CredentialsWatch> {
        Some(self.cx.credentials.subscribe())
    }
}

impl ControlLink {
    /// Notifies the control thread that a gossip connection went up or down. If the thread's queue is full, it notices
    /// the change on its next tick.
    fn links_changed(&self) {
        drop(self.cx.commands.try_send(ControlCommand::LinksChanged));
    }
}
