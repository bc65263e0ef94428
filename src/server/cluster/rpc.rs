//! The control port: RPC handlers for administration and status, and the control links between members.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use quorate_frontend::{RetryPolicy, ShardClient, spawn, spawn_transient};
use quorate_http::{MemberQuery, TableLister};
use quorate_pki::tls::quic_client_config;
use quorate_pki::verifier::ExpectedNode;
use quorate_pki::{CredentialsWatch, ReloadableCredentials, Role};
use quorate_protocol::access::AccessPolicy;
use quorate_protocol::formats::FormatPhase;
use quorate_protocol::purge::PurgeGossip;
use quorate_protocol::ring::{ClusterMetadata, LayoutId, Tables};
use quorate_protocol::settings::SettingsChange;
use quorate_protocol::types::{NodeId, TableOwner};
use quorate_protocol::view::{PeerIndex, View};
use quorate_protocol::wire::{
    CompactRequest, EpochCheck, EpochCheckReply, Failure, FailureCode, Frame, Header, Hello, JoinRequest, Kind,
    LOST_ITEMS_PAGE_MAX, LayoutChange, NodeState, RekeyRequest, TABLE_LIST_TIMEOUT, TableAdminCheck, TableChange,
    ViewWithLayout, decode_control, encode_control,
};
use quorate_transport::client_quota::within_fair_share;
use quorate_transport::{
    CloseCode, ConnectOptions, ConnectionPurpose, FrameSender, Link, LinkOptions, LinkOwner, Peer, ReadGate,
    RequestHandler, Session, SessionError, SessionOptions, client_config,
};
use serde::Serialize;
use tokio::sync::{mpsc, oneshot};

use super::peer_clocks::PeerClocks;
use super::quarantine::{Confirmation, Source, Sources};
use crate::audit::{self, AuditOutcome, PendingActions};
use crate::limits::accept::{AcceptPolicy, SessionHandler};
use crate::limits::control_rate::RateLimiter;
use crate::metrics::activity;
use crate::node::bootstrap::Bootstrap;
use crate::requests::queries;
use crate::shard::driver::send_reply;
use crate::shard::inbox::ShardInput;
use crate::shard::thread::ShardSessionHandler;
use crate::state::NodeShared;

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
/// The retry delay suggested when the control command queue is full. Most commands take an fsync.
const COMMAND_RETRY_AFTER: Duration = Duration::from_secs(1);
/// The number of a client's unanswered requests beyond which it cannot list tables.
const LISTS_PER_CLIENT_MAX: usize = 8;

/// The state shared by a node's incoming and outgoing control connections, which carry gossip and administration.
#[derive(Debug, Clone)]
pub(crate) struct ControlContext {
    pub(crate) shared: Arc<NodeShared>,
    pub(crate) endpoint: quinn::Endpoint,
    pub(crate) credentials: ReloadableCredentials,
    pub(crate) accept_policy: AcceptPolicy,
    /// Rate limits for control requests from clients and administrators.
    pub(crate) rate_limiter: RateLimiter,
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

    /// Enforces the access policy in a member's metadata at once. The command that merges the metadata waits for the
    /// disk, and a node whose disk hangs still serves clients through the other owners.
    pub(crate) fn enforce_policy_of(&self, theirs: &ClusterMetadata) {
        let Some(ours) = self.shared.metadata() else { return };
        if theirs.layout().parameters().is_same_ring(ours.layout().parameters()) && theirs.access() != ours.access() {
            crate::node::revocation::enforce(theirs.access(), &self.credentials);
            self.shared.access.merge_policy(theirs.access());
        }
    }
}

impl SessionHandler for ControlContext {
    fn hello(&self) -> Hello {
        self.shared.hello()
    }

    async fn serve(self, session: Session) -> SessionError {
        if session.purpose() == ConnectionPurpose::Data {
            if let Some(handler) = self.data_handler.get() {
                return handler.clone().serve(session).await;
            }
            session.peer().close(CloseCode::Done, "this node has not started its shards yet; retry later");
            return SessionError::Done;
        }
        if let Err(mismatch) = self.shared.format_gate.admit(session.peer(), ConnectionPurpose::Control) {
            return mismatch.into();
        }
        self.accept_policy.authorizer.register_session(session.peer());
        self.shared.on_peer_connected(session.peer());
        let stats = self.accept_policy.stats.clone();
        let renewals = self.credentials.subscribe();
        let gate = ReadGate::default();
        let handler =
            self.rate_limiter.clone().wrap(ControlHandler(self), gate.clone(), &session.peer().identity().role);
        session.reverify_on(renewals).serve(Some(gate), stats, handler).await
    }
}

/// The handler of the administration, status and gossip requests that arrive on one connection to a node's control
/// port.
struct ControlHandler(ControlContext);

impl RequestHandler for ControlHandler {
    fn on_datagram(&self, peer: &Peer, datagram: Bytes) {
        if let (Some(gossip), Some(node)) = (self.0.shared.gossip(), peer.node())
            && datagram != super::authorize::LIVENESS_PROBE
            && self.0.shared.quarantine.check(Some(node)).is_ok()
        {
            gossip.handle_datagram(node, &datagram);
        }
    }

    fn on_denied(&self, peer: &Peer, frame: &Frame) {
        audit::frames::record_denied(&self.0.shared, peer, frame);
    }

    fn on_frame(&self, peer: &Peer, sender: &FrameSender, frame: Frame) {
        let shared = &self.0.shared;
        let role = &peer.identity().role;
        let client = (!matches!(role, Role::Node(_))).then(|| shared.control_requests.get_or_create(role));
        let correlation = frame.header.correlation;
        let mut responder = Responder { sender: sender.clone(), correlation, audit: None, client };
        if let Err(failure) = shared.access.authorize_frame(&peer.identity().role, &frame) {
            self.on_denied(peer, &frame);
            return responder.send(shared, Err(failure));
        }
        responder.audit = audit::frames::start(shared, peer, &frame);
        if let Some(reply) = self.handle(peer, &frame, &mut responder).transpose() {
            responder.send(shared, reply);
        }
    }
}

/// The sender of the reply to one control request. It first records the outcome of an administrative action.
struct Responder {
    sender: FrameSender,
    correlation: u64,
    audit: Option<PendingActions>,
    /// The reference count is the number of the client's unanswered requests. Members have no quota.
    client: Option<Arc<()>>,
}

impl Responder {
    /// Returns the responder for a task that replies later.
    fn defer(&mut self) -> Self {
        Self {
            sender: self.sender.clone(),
            correlation: self.correlation,
            audit: self.audit.take(),
            client: self.client.take(),
        }
    }

    fn send(self, shared: &NodeShared, reply: Result<(Kind, Bytes), Failure>) {
        match (self.audit, &reply) {
            (None, _) => {}
            (Some(pending), Ok(_)) => pending.finish(AuditOutcome::Ok, None),
            (Some(pending), Err(failure)) => pending.fail(failure),
        }
        let (kind, body) = reply.unwrap_or_else(|failure| (Kind::Error, encode_control(&failure)));
        let layout = shared.layout_id();
        send_reply(&self.sender, Frame::new(Header::new(kind, self.correlation, 0, layout), body).to_bytes());
    }
}

impl ControlHandler {
    /// Handles an authorized request. Returns the reply, or `None` if it is sent asynchronously or none is needed.
    fn handle(&self, peer: &Peer, frame: &Frame, responder: &mut Responder) -> Result<Option<(Kind, Bytes)>, Failure> {
        let shared = &self.0.shared;
        let role = &peer.identity().role;
        // Two quarantined nodes must be able to read each other's registry.
        if frame.kind() != Some(Kind::Rejoin) {
            shared.quarantine.check(peer.node()).map_err(|text| Failure::new(FailureCode::Unreadable, text))?;
        }
        require_policy_level(shared, peer, frame)?;
        match frame.kind() {
            Some(Kind::Ping) => Ok(Some((Kind::Pong, PeerClocks::encode_pong(shared.clock.now())))),
            Some(Kind::Status) => Ok(Some((Kind::StatusReply, shared.status_for(Some(role)).encode()))),
            Some(Kind::Activity) => Ok(Some((Kind::ActivityReply, encode_control(&activity::report(shared))))),
            Some(Kind::Stats) => Ok(Some((Kind::StatsReply, encode_control(&shared.counts())))),
            Some(Kind::Moves) => Ok(Some((Kind::MovesReply, encode_control(&shared.moves())))),
            Some(Kind::Details) => Ok(Some((Kind::DetailsReply, encode_control(&shared.details())))),
            Some(Kind::Findings) => Ok(Some((Kind::FindingsReply, crate::findings::reply(shared)?))),
            Some(Kind::QuotaUsage) => Ok(Some((Kind::QuotaUsageReply, encode_control(&shared.quotas.status())))),
            Some(Kind::ChangeQuotas) => self.handle_change_quotas(frame, responder).map(|()| None),
            Some(Kind::ChangeSettings) => self.handle_change_settings(frame, responder).map(|()| None),
            Some(Kind::Inspect) => self.handle_inspect(peer, frame, responder).map(|()| None),
            Some(Kind::Metadata) if peer.node().is_some() && !frame.body.is_empty() => {
                let metadata = ClusterMetadata::from_record(&frame.body).map_err(bad_input)?;
                self.0.enforce_policy_of(&metadata);
                let command = |reply_tx| ControlCommand::Metadata(Box::new(metadata), Some(reply_tx));
                self.submit(responder, command, |metadata| Ok((Kind::MetadataReply, metadata)));
                Ok(None)
            }
            Some(Kind::Metadata) => metadata_reply(shared).map(Some),
            Some(Kind::Change) => {
                let LayoutChange { expected, metadata } = decode_control(&frame.body, "change").map_err(bad_input)?;
                let metadata = decode_admin_metadata(&metadata)?;
                let command = |reply_tx| ControlCommand::ChangeLayout(expected, Box::new(metadata), reply_tx);
                self.submit_change(responder, command);
                Ok(None)
            }
            Some(Kind::Tables) => {
                let view = shared.require_view()?;
                Ok(Some((Kind::TablesReply, shared.access.visible_tables(peer, view.tables()))))
            }
            Some(Kind::ChangeTable) => self.handle_change_table(peer, frame, responder).map(|()| None),
            Some(Kind::View) => {
                let view = shared.require_view()?;
                let revoked =
                    crate::node::revocation::revoked_nodes(&view, &shared.access.policy(), &self.0.credentials);
                let reply = ViewWithLayout { view: view.to_reply(), layout: view.layout.to_record(), revoked };
                Ok(Some((Kind::ViewReply, encode_control(&reply))))
            }
            Some(Kind::State) => {
                self.submit(responder, ControlCommand::State, |state| Ok((Kind::StateReply, encode_control(&state))));
                Ok(None)
            }
            Some(Kind::Create | Kind::Join) => {
                let bootstrap = decode_bootstrap(frame)?;
                let command = |reply_tx| ControlCommand::Create(Box::new(bootstrap), reply_tx);
                self.submit(responder, command, |state| Ok((Kind::Created, encode_control(&state?))));
                Ok(None)
            }
            Some(Kind::Rekey) => {
                let rekey: RekeyRequest = decode_control(&frame.body, "rekey").map_err(bad_input)?;
                let command = |reply_tx| ControlCommand::Rekey(Box::new(rekey), reply_tx);
                self.submit(responder, command, |state| Ok((Kind::StateReply, encode_control(&state?))));
                Ok(None)
            }
            Some(Kind::CheckTableAdmin) => {
                decode_control::<TableAdminCheck>(&frame.body, "table check").map_err(bad_input)?;
                Ok(Some((Kind::Pong, Bytes::new())))
            }
            Some(Kind::ChangeAccess) => {
                let change = AccessPolicy::from_record(&frame.body).map_err(bad_input)?;
                crate::node::revocation::validate(&change, peer)?;
                self.submit_change(responder, |reply_tx| ControlCommand::ChangeAccess(change, reply_tx));
                Ok(None)
            }
            Some(Kind::EnableFormats) => {
                let phase = decode_control(&frame.body, "format phase").map_err(bad_input)?;
                self.submit_change(responder, |reply_tx| ControlCommand::EnableFormats(phase, reply_tx));
                Ok(None)
            }
            Some(Kind::AcceptLoss) => self.handle_accept_loss(responder).map(|()| None),
            Some(Kind::LostItems) => lost_items_reply(shared, &frame.body).map(Some),
            Some(Kind::Traces) => self.handle_traces(peer, frame, responder),
            Some(Kind::HotKeys) => Ok(self.handle_hot_keys(peer, responder)),
            Some(Kind::TableList) => self.handle_table_list(role, responder).map(|()| None),
            Some(Kind::Members) => {
                let gossip = shared.gossip().ok_or_else(Failure::uninitialized)?;
                Ok(Some((Kind::MembersReply, gossip.table_record())))
            }
            Some(Kind::Compact) => self.handle_compact(frame).map(|reply| Some((Kind::CompactReply, reply))),
            Some(Kind::Reach) => self.handle_reach(frame, responder).map(|()| None),
            Some(Kind::RecordBackup) => self.handle_record_backup(frame, responder).map(|()| None),
            Some(Kind::Rejoin) => self.handle_rejoin(peer, &frame.body, responder).map(|()| None),
            Some(Kind::PurgeGossip) => self.handle_purge_gossip(peer, frame).map(|()| None),
            Some(Kind::EpochCheck) => self.handle_epoch_check(peer, frame, responder).map(|()| None),
            _ => Err(Failure::new(
                FailureCode::Unsupported,
                format!(
                    "frame kind {} is not supported on the control port; send it to a shard port",
                    frame.header.kind
                ),
            )),
        }
    }

    /// Returns this node's hot keys to another node, or gathers those of the cluster for an administrator.
    fn handle_hot_keys(&self, peer: &Peer, responder: &mut Responder) -> Option<(Kind, Bytes)> {
        let shared = self.0.shared.clone();
        if peer.node().is_some() {
            return Some((Kind::HotKeysReply, encode_control(&queries::local_hot_keys(&shared))));
        }
        self.reply_later(responder, Kind::HotKeysReply, async move { queries::hot_keys(&shared).await });
        None
    }

    /// Replies with the result of `reply`, in a frame of this kind.
    fn reply_later<T: Serialize>(
        &self,
        responder: &mut Responder,
        kind: Kind,
        reply: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) {
        let shared = self.0.shared.clone();
        let responder = responder.defer();
        spawn(async move { responder.send(&shared, reply.await.map(|reply| (kind, encode_control(&reply)))) });
    }

    fn handle_traces(
        &self,
        peer: &Peer,
        frame: &Frame,
        responder: &mut Responder,
    ) -> Result<Option<(Kind, Bytes)>, Failure> {
        let query = decode_control(&frame.body, "trace query").map_err(bad_input)?;
        let node = self.0.shared.clone();
        if peer.node().is_some() {
            return Ok(Some((Kind::TracesReply, encode_control(&crate::requests::traces(&node, query)))));
        }
        self.reply_later(responder, Kind::TracesReply, async move { queries::traces(&node, query).await });
        Ok(None)
    }

    fn handle_table_list(&self, role: &Role, responder: &mut Responder) -> Result<(), Failure> {
        let node = self.0.shared.clone();
        // One list makes hundreds of requests, and can be megabytes long.
        if responder.client.as_ref().is_some_and(|client| Arc::strong_count(client) > LISTS_PER_CLIENT_MAX) {
            return Err(Failure::overloaded("too many unanswered requests of this client; retry", COMMAND_RETRY_AFTER));
        }
        let principal = role.clone();
        self.reply_later(responder, Kind::TableListReply, async move {
            let view = node.require_view()?;
            let shards = ShardClient::new(node.clone(), RetryPolicy::UnlessOverloaded, TableOwner::Node);
            let deadline = tokio::time::Instant::now() + TABLE_LIST_TIMEOUT;
            let timeout = node.config.request_timeout;
            // The buckets of a member that does not reply are listed without a size.
            let details = queries::gather(&node, &view, MemberQuery::Details).await.result;
            TableLister { backend: &*node, shards: &shards, principal: &principal, timeout, deadline }
                .all(&details)
                .await
        });
        Ok(())
    }

    fn handle_compact(&self, frame: &Frame) -> Result<Bytes, Failure> {
        let shared = &self.0.shared;
        shared.require_view()?;
        let request: CompactRequest = decode_control(&frame.body, "compact").map_err(bad_input)?;
        if request == CompactRequest::Start {
            shared.compaction.start();
        }
        Ok(encode_control(&shared.compaction.progress()))
    }

    fn handle_change_quotas(&self, frame: &Frame, responder: &mut Responder) -> Result<(), Failure> {
        let change = AccessPolicy::default().with_quotas(decode_control(&frame.body, "quotas").map_err(bad_input)?);
        self.submit_change(responder, |reply_tx| ControlCommand::ChangeAccess(change, reply_tx));
        Ok(())
    }

    fn handle_change_settings(&self, frame: &Frame, responder: &mut Responder) -> Result<(), Failure> {
        let change = decode_control(&frame.body, "settings").map_err(bad_input)?;
        self.submit_change(responder, |reply_tx| ControlCommand::ChangeSettings(change, reply_tx));
        Ok(())
    }

    fn handle_accept_loss(&self, responder: &mut Responder) -> Result<(), Failure> {
        let shared = self.0.shared.clone();
        shared.require_view()?;
        let health = shared.replica_health();
        // An administrator who gives up single items has not confirmed the sources of a quarantine.
        let ends_quarantine = !health.has_lost_items() || !health.majority_losses.is_empty();
        shared.notify_shards(|| ShardInput::AcceptLoss);
        let responder = responder.defer();
        let commands = self.0.commands.clone();
        spawn(async move {
            if ends_quarantine && shared.quarantine.is_active() {
                // The queue closes only when the node stops.
                drop(commands.send(ControlCommand::EndQuarantine).await);
            }
            // A shard handles its inputs in order, so its report confirms the acceptance.
            let reply = match shared.reports().await.len() == shared.inboxes.len() {
                true => Ok((Kind::Pong, Bytes::new())),
                false => Err(Failure::new(FailureCode::TimedOut, "a shard did not respond; check `quorate status`")),
            };
            responder.send(&shared, reply);
        });
        Ok(())
    }

    fn handle_epoch_check(&self, peer: &Peer, frame: &Frame, responder: &mut Responder) -> Result<(), Failure> {
        let node = peer
            .node()
            .ok_or_else(|| Failure::new(FailureCode::NotAllowed, "only nodes can request a disk rollback check"))?;
        let request: EpochCheck = decode_control(&frame.body, "epoch check").map_err(bad_input)?;
        let command = |reply_tx| ControlCommand::EpochCheck(node, request, reply_tx);
        self.submit(responder, command, |check_reply| Ok((Kind::EpochCheckReply, encode_control(&check_reply))));
        Ok(())
    }

    fn handle_inspect(&self, peer: &Peer, frame: &Frame, responder: &mut Responder) -> Result<(), Failure> {
        let text = "only nodes can inspect items on the control port; send the request to a shard port";
        let node = peer.node().ok_or_else(|| Failure::new(FailureCode::Unsupported, text))?;
        let shared = self.0.shared.clone();
        let responder = responder.defer();
        let body = frame.body.clone();
        spawn(async move {
            let reply = super::member_queries::inspect(&shared, node, body).await;
            responder.send(&shared, reply.map(|frame| (frame.kind().unwrap_or(Kind::Error), frame.body)));
        });
        Ok(())
    }

    fn handle_reach(&self, frame: &Frame, responder: &mut Responder) -> Result<(), Failure> {
        let request = decode_control(&frame.body, "reachability check").map_err(bad_input)?;
        super::reach::validate(&request).map_err(bad_input)?;
        let cx = self.0.clone();
        self.reply_later(responder, Kind::ReachReply, async move { Ok(super::reach::check(&cx, &request).await) });
        Ok(())
    }

    fn handle_record_backup(&self, frame: &Frame, responder: &mut Responder) -> Result<(), Failure> {
        let request = decode_control(&frame.body, "backup").map_err(bad_input)?;
        let shared = self.0.shared.clone();
        let responder = responder.defer();
        spawn(async move {
            let result = crate::backups::record(&shared, request).await;
            responder.send(&shared, result.map(|()| (Kind::Pong, Bytes::new())));
        });
        Ok(())
    }

    /// Handles a `Rejoin` request, whose body has the sources of the sender if it is quarantined.
    fn handle_rejoin(&self, peer: &Peer, body: &[u8], responder: &mut Responder) -> Result<(), Failure> {
        let Source { node, issued } =
            Source::of(peer).ok_or_else(|| Failure::new(FailureCode::NotAllowed, "only nodes can rejoin"))?;
        let mut sources: Sources = decode_control(body, "rejoin sources").map_err(bad_input)?;
        sources.insert(node, issued);
        if !self.0.shared.quarantine.is_covered_by(&sources) {
            let message = "this node has itself rejoined, and the members have not confirmed its sources yet";
            return Err(Failure::new(FailureCode::Unreadable, message));
        }
        let command = |reply_tx| ControlCommand::Rejoin(node, reply_tx);
        self.submit(responder, command, |reply| Ok((Kind::RejoinReply, reply.ok_or_else(Failure::uninitialized)?)));
        Ok(())
    }

    fn handle_purge_gossip(&self, peer: &Peer, frame: &Frame) -> Result<(), Failure> {
        let node =
            peer.node().ok_or_else(|| Failure::new(FailureCode::NotAllowed, "only nodes can send purge gossip"))?;
        let gossip = decode_control(&frame.body, "purge gossip").map_err(bad_input)?;
        // Gossip is sent periodically, so a full queue only delays it.
        drop(self.0.commands.try_send(ControlCommand::PurgeGossip(node, gossip)));
        Ok(())
    }

    /// Queues a change of the cluster metadata, and replies with the resulting metadata.
    fn submit_change(
        &self,
        responder: &mut Responder,
        command: impl FnOnce(oneshot::Sender<Result<(), Failure>>) -> ControlCommand,
    ) {
        let shared = self.0.shared.clone();
        self.submit(responder, command, move |result| result.and_then(|()| metadata_reply(&shared)));
    }

    fn handle_change_table(&self, peer: &Peer, frame: &Frame, responder: &mut Responder) -> Result<(), Failure> {
        let change = decode_control(&frame.body, "table change").map_err(bad_input)?;
        let role = peer.identity().role.clone();
        let command = |reply_tx| ControlCommand::ChangeTable(role, change, reply_tx);
        let access = self.0.shared.access.clone();
        let peer = peer.clone();
        self.submit(responder, command, move |tables| Ok((Kind::TablesReply, access.visible_tables(&peer, &tables?))));
        Ok(())
    }

    /// Queues a command for the control loop and sends its result to the peer when it completes.
    fn submit<T: Send + 'static>(
        &self,
        responder: &mut Responder,
        command: impl FnOnce(oneshot::Sender<T>) -> ControlCommand,
        encode_reply: impl FnOnce(T) -> Result<(Kind, Bytes), Failure> + Send + 'static,
    ) {
        let (reply_tx, reply_rx) = oneshot::channel();
        let queued = COMMAND_QUEUE_MAX - self.0.commands.capacity();
        let own = responder.client.as_ref().map_or(0, |client| Arc::strong_count(client) - 1);
        let sent = match within_fair_share(own, queued, COMMAND_QUEUE_MAX) {
            true => self.0.commands.try_send(command(reply_tx)),
            false => Err(mpsc::error::TrySendError::Full(command(reply_tx))),
        };
        let shared = self.0.shared.clone();
        let responder = responder.defer();
        spawn(async move {
            let stopping = || Failure::new(FailureCode::Stopping, "this node is shutting down");
            let reply = match sent {
                Err(mpsc::error::TrySendError::Full(_)) => {
                    let text = format!(
                        "the node's control queue is full ({COMMAND_QUEUE_MAX} commands, of which a client may use \
                         at most as many as remain free); retry later"
                    );
                    Err(Failure::overloaded(text, COMMAND_RETRY_AFTER))
                }
                Err(mpsc::error::TrySendError::Closed(_)) => Err(stopping()),
                Ok(()) => reply_rx.await.map_err(|_| stopping()).and_then(encode_reply),
            };
            responder.send(&shared, reply);
        });
    }
}

/// Returns the page of this node's lost items that follows the item key `after`.
fn lost_items_reply(shared: &NodeShared, after: &[u8]) -> Result<(Kind, Bytes), Failure> {
    let reports: Vec<_> = shared.cached_reports().collect();
    if reports.len() < shared.inboxes.len() {
        return Err(Failure::new(FailureCode::Unreadable, "this node has not started all of its shards; retry later"));
    }
    let mut keys = Vec::new();
    for (_, report) in &reports {
        let own = report.lost_items.iter().map(|key| &key.as_bytes()[..]);
        keys.extend(own.filter(|key| *key > after).take(LOST_ITEMS_PAGE_MAX));
    }
    keys.sort_unstable();
    keys.truncate(LOST_ITEMS_PAGE_MAX);
    Ok((Kind::LostItemsReply, encode_control(&keys)))
}

const fn is_answered_with_metadata(kind: Kind) -> bool {
    matches!(
        kind,
        Kind::Metadata
            | Kind::Change
            | Kind::ChangeAccess
            | Kind::ChangeQuotas
            | Kind::ChangeSettings
            | Kind::EnableFormats
    )
}

/// Fails if an administrator's command cannot decode the access policy. Hiding a grant would misreport who has access.
fn require_policy_level(shared: &NodeShared, peer: &Peer, frame: &Frame) -> Result<(), Failure> {
    if peer.node().is_some() || !frame.kind().is_some_and(is_answered_with_metadata) {
        return Ok(());
    }
    let level = shared.access.policy().format_level();
    if peer.hello().supported_level() >= level {
        return Ok(());
    }
    let message =
        format!("the access policy has a grant of format level {level}; nothing was changed; upgrade this command");
    Err(Failure::new(FailureCode::Unsupported, message))
}

fn metadata_reply(shared: &NodeShared) -> Result<(Kind, Bytes), Failure> {
    let metadata = shared.metadata().ok_or_else(Failure::uninitialized)?;
    Ok((Kind::MetadataReply, metadata.to_record().into()))
}

fn bad_input(error: impl std::fmt::Display) -> Failure {
    Failure::new(FailureCode::BadInput, error.to_string())
}

/// Opens, updates and closes outgoing gossip connections so that there is one to the current address of every other
/// member.
pub(crate) fn sync_member_links(cx: &ControlContext, view: &View) {
    cx.shared.retain_links(|node| view.registry.is_member(node));
    let links = cx.shared.links();
    for member in view.registry.members().filter(|member| member.id != cx.shared.node) {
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
        cx.shared.add_link(member.id, link);
        spawn_transient(task);
    }
}

/// Decodes a `Create` or a `Join`.
fn decode_bootstrap(frame: &Frame) -> Result<Bootstrap, Failure> {
    if frame.kind() == Some(Kind::Create) {
        let request = decode_control(&frame.body, "create").map_err(bad_input)?;
        return Bootstrap::new(request).map_err(bad_input);
    }
    let JoinRequest { spec, metadata } = decode_control(&frame.body, "join").map_err(bad_input)?;
    Ok(Bootstrap::joining(&spec, decode_admin_metadata(&metadata)?))
}

/// Decodes the metadata of a `Change` or a `Join`, which must have no access policy. A joining node could not tell
/// which entries are new, so gossip would spread them without an audit entry.
fn decode_admin_metadata(record: &[u8]) -> Result<ClusterMetadata, Failure> {
    let metadata = ClusterMetadata::from_record(record).map_err(bad_input)?;
    if metadata.access().is_empty() {
        return Ok(metadata);
    }
    let text = "a layout change or a join cannot contain an access policy; nothing was changed; use `quorate access`";
    Err(Failure::new(FailureCode::BadInput, text))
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
        ConnectOptions { endpoint: self.cx.endpoint.clone(), config, hello: self.cx.shared.hello() }
    }

    fn authorize(&self, remote: &Peer) -> Result<(), String> {
        self.cx.shared.quarantine.check(remote.node())?;
        self.cx.accept_policy.authorizer.authorize_link(self.node, remote)?;
        self.cx.shared.format_gate.admit(remote, ConnectionPurpose::Control).map_err(|mismatch| mismatch.to_string())
    }

    fn on_up(&self, remote: &Peer) {
        let hello = remote.hello();
        let ip = remote.address().ip();
        if let Some(gossip) = self.cx.shared.gossip() {
            gossip.handle_link(self.node, true);
        }
        let mesh = crate::shard::links::mesh_to(&self.cx.shared, remote);
        for inbox in &self.cx.shared.inboxes {
            let ports = hello.shard_ports.iter().map(|port| (ip, *port).into()).collect();
            inbox.push(ShardInput::Ports { peer: self.peer, ports, mesh, process: hello.process_id() });
        }
        super::seeds::send_address_unless_connected(&self.cx, remote);
        super::clock_skew::send_ping(&self.cx.shared, self.node);
        drop(self.cx.commands.try_send(ControlCommand::LinkUp(self.node)));
        self.links_changed();
    }

    fn on_datagram(&self, datagram: Bytes) {
        if let Some(gossip) = self.cx.shared.gossip().filter(|_| datagram != super::authorize::LIVENESS_PROBE) {
            gossip.handle_datagram(self.node, &datagram);
        }
    }

    fn on_frame(&self, frame: Frame) {
        if frame.kind() == Some(Kind::MembersReply)
            && let Some(gossip) = self.cx.shared.gossip()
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
            super::clock_skew::handle_pong(&self.cx.shared, self.node, &frame);
        }
        if frame.kind() == Some(Kind::EpochCheckReply)
            && let Ok(check_reply) = decode_control::<EpochCheckReply>(&frame.body, "epoch check reply")
        {
            // A closed queue means that the node is stopping. A full queue is harmless, because unanswered checks are
            // resent.
            drop(self.cx.commands.try_send(ControlCommand::EpochCheckReply(self.node, check_reply)));
        }
        self.cx.shared.member_queries.handle_reply(self.node, frame);
    }

    fn on_down(&self, reason: &str) {
        if let Some(gossip) = self.cx.shared.gossip() {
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
