//! The control port: RPC handlers for administration, status and gossip.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_frontend::{RetryPolicy, ShardClient, spawn};
use quorate_http::{MemberQuery, TableLister};
use quorate_pki::Role;
use quorate_protocol::access::AccessPolicy;
use quorate_protocol::control::Bootstrap;
use quorate_protocol::ring::ClusterMetadata;
use quorate_protocol::types::TableOwner;
use quorate_protocol::wire::{
    CompactRequest, EpochCheck, Failure, FailureCode, Frame, Header, Hello, JoinRequest, Kind, LOST_ITEMS_PAGE_MAX,
    LayoutChange, RekeyRequest, TABLE_LIST_TIMEOUT, TableAdminCheck, ViewWithLayout, decode_control, encode_control,
};
use quorate_transport::client_quota::within_fair_share;
use quorate_transport::{
    CloseCode, ConnectionPurpose, FrameSender, Peer, ReadGate, RequestHandler, Session, SessionError,
};
use serde::Serialize;
use tokio::sync::{mpsc, oneshot};

use super::command::{COMMAND_QUEUE_MAX, ControlCommand, MetadataChange};
use super::context::ControlContext;
use super::revocation::source_of;
use crate::audit::{self, AuditOutcome, PendingActions};
use crate::limits::control_rate::RateLimiter;
use crate::peers::accept::SessionHandler;
use crate::peers::authorize::LIVENESS_PROBE;
use crate::peers::peer_clocks::PeerClocks;
use crate::reply::send_reply;
use crate::status::handles::NodeHandles;
use crate::status::queries;

/// The retry delay suggested when the control command queue is full. Most commands take an fsync.
const COMMAND_RETRY_AFTER: Duration = Duration::from_secs(1);
/// The number of a client's unanswered requests beyond which it cannot list tables.
const LISTS_PER_CLIENT_MAX: usize = 8;

/// The handler of the sessions on the control port. It reports on every part of the node.
#[derive(Debug, Clone)]
pub(crate) struct ControlPort {
    pub(crate) cx: ControlContext,
    pub(crate) handles: Arc<NodeHandles>,
    /// Rate limits for control requests from clients and administrators.
    pub(crate) rate_limiter: RateLimiter,
}

impl SessionHandler for ControlPort {
    fn hello(&self) -> Hello {
        self.cx.peers.hello()
    }

    async fn serve(self, session: Session) -> SessionError {
        if session.purpose() == ConnectionPurpose::Data {
            if let Some(handler) = self.cx.data_handler.get() {
                return handler.clone().serve(session).await;
            }
            session.peer().close(CloseCode::Done, "this node has not started its shards yet; retry later");
            return SessionError::Done;
        }
        if let Err(mismatch) = self.cx.cluster.format_gate.admit(session.peer(), ConnectionPurpose::Control) {
            return mismatch.into();
        }
        self.cx.accept_policy.authorizer.register_session(session.peer());
        self.cx.on_peer_connected(session.peer());
        let stats = self.cx.accept_policy.stats.clone();
        let renewals = self.cx.credentials.subscribe();
        let gate = ReadGate::default();
        let handler =
            self.rate_limiter.clone().wrap(ControlHandler(self), gate.clone(), &session.peer().identity().role);
        session.reverify_on(renewals).serve(Some(gate), stats, handler).await
    }
}

/// The handler of the administration, status and gossip requests that arrive on one connection to a node's control
/// port.
struct ControlHandler(ControlPort);

impl RequestHandler for ControlHandler {
    fn on_datagram(&self, peer: &Peer, datagram: Bytes) {
        if let (Some(gossip), Some(node)) = (self.0.handles.peers.gossip(), peer.node())
            && datagram != LIVENESS_PROBE
            && self.0.handles.cluster.snapshot().quarantine.check(Some(node)).is_ok()
        {
            gossip.handle_datagram(node, &datagram);
        }
    }

    fn on_denied(&self, peer: &Peer, frame: &Frame) {
        audit::frames::record_denied(&self.0.handles.auditor, peer, frame);
    }

    fn on_frame(&self, peer: &Peer, sender: &FrameSender, frame: Frame) {
        let handles = &self.0.handles;
        let role = &peer.identity().role;
        let client = (!matches!(role, Role::Node(_))).then(|| handles.limits.control_requests.get_or_create(role));
        let correlation = frame.header.correlation;
        let mut responder = Responder { sender: sender.clone(), correlation, audit: None, client };
        if let Err(failure) = handles.access.authorize_frame(&peer.identity().role, &frame) {
            self.on_denied(peer, &frame);
            return responder.send(handles, Err(failure));
        }
        responder.audit = audit::frames::start(&handles.auditor, peer, &frame);
        if let Some(reply) = self.handle(peer, &frame, &mut responder).transpose() {
            responder.send(handles, reply);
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

    fn send(self, handles: &NodeHandles, reply: Result<(Kind, Bytes), Failure>) {
        match (self.audit, &reply) {
            (None, _) => {}
            (Some(pending), Ok(_)) => pending.finish(AuditOutcome::Ok, None),
            (Some(pending), Err(failure)) => pending.fail(failure),
        }
        let (kind, body) = reply.unwrap_or_else(|failure| (Kind::Error, encode_control(&failure)));
        let layout = handles.cluster.layout_id();
        send_reply(&self.sender, Frame::new(Header::new(kind, self.correlation, 0, layout), body).to_bytes());
    }
}

impl ControlHandler {
    /// Handles an authorized request. Returns the reply, or `None` if it is sent asynchronously or none is needed.
    fn handle(&self, peer: &Peer, frame: &Frame, responder: &mut Responder) -> Result<Option<(Kind, Bytes)>, Failure> {
        let handles = &self.0.handles;
        let role = &peer.identity().role;
        // Two quarantined nodes must be able to read each other's registry.
        if frame.kind() != Some(Kind::Rejoin) {
            handles
                .cluster
                .snapshot()
                .quarantine
                .check(peer.node())
                .map_err(|text| Failure::new(FailureCode::Unreadable, text))?;
        }
        require_policy_level(handles, peer, frame)?;
        match frame.kind() {
            Some(Kind::Ping) => Ok(Some((Kind::Pong, PeerClocks::encode_pong(handles.local.clock.now())))),
            Some(Kind::Status) => Ok(Some((Kind::StatusReply, handles.status_for(Some(role)).encode()))),
            Some(Kind::Activity) => {
                Ok(Some((Kind::ActivityReply, encode_control(&handles.measurements.activity.report(&handles.disks)))))
            }
            Some(Kind::Stats) => Ok(Some((Kind::StatsReply, encode_control(&handles.counts())))),
            Some(Kind::Moves) => Ok(Some((Kind::MovesReply, encode_control(&handles.moves())))),
            Some(Kind::Details) => Ok(Some((Kind::DetailsReply, encode_control(&handles.details())))),
            Some(Kind::Findings) => Ok(Some((Kind::FindingsReply, handles.findings.reply(&handles.health)?))),
            Some(Kind::QuotaUsage) => Ok(Some((Kind::QuotaUsageReply, encode_control(&handles.quotas.status())))),
            Some(Kind::ChangeQuotas) => self.handle_change_quotas(frame, responder).map(|()| None),
            Some(Kind::ChangeSettings) => self.handle_change_settings(frame, responder).map(|()| None),
            Some(Kind::Inspect) => self.handle_inspect(peer, frame, responder).map(|()| None),
            Some(Kind::Metadata) if peer.node().is_some() && !frame.body.is_empty() => {
                let metadata = ClusterMetadata::from_record(&frame.body).map_err(bad_input)?;
                self.0.cx.enforce_policy_of(&metadata);
                let command = |reply_tx| ControlCommand::Metadata(Box::new(metadata), Some(reply_tx));
                self.submit(responder, command, |merged| Ok((Kind::MetadataReply, merged?.to_record().into())));
                Ok(None)
            }
            Some(Kind::Metadata) => metadata_reply(handles).map(Some),
            Some(Kind::Change) => {
                let LayoutChange { expected, metadata } = decode_control(&frame.body, "change").map_err(bad_input)?;
                let metadata = decode_admin_metadata(&metadata)?;
                self.submit_change(responder, MetadataChange::Layout(expected, Box::new(metadata)));
                Ok(None)
            }
            Some(Kind::Tables) => {
                let view = handles.cluster.require_view()?;
                Ok(Some((Kind::TablesReply, handles.access.visible_tables(peer, view.tables()))))
            }
            Some(Kind::ChangeTable) => self.handle_change_table(peer, frame, responder).map(|()| None),
            Some(Kind::View) => view_reply(handles).map(Some),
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
                super::revocation::validate(&change, peer)?;
                self.submit_change(responder, MetadataChange::Access(change));
                Ok(None)
            }
            Some(Kind::EnableFormats) => {
                let phase = decode_control(&frame.body, "format phase").map_err(bad_input)?;
                self.submit_change(responder, MetadataChange::Formats(phase));
                Ok(None)
            }
            Some(Kind::AcceptLoss) => self.handle_accept_loss(responder).map(|()| None),
            Some(Kind::LostItems) => lost_items_reply(handles, &frame.body).map(Some),
            Some(Kind::Traces) => self.handle_traces(peer, frame, responder),
            Some(Kind::HotKeys) => Ok(self.handle_hot_keys(peer, responder)),
            Some(Kind::TableList) => self.handle_table_list(role, responder).map(|()| None),
            Some(Kind::Members) => {
                let gossip = handles.peers.gossip().ok_or_else(Failure::uninitialized)?;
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
        let handles = self.0.handles.clone();
        if peer.node().is_some() {
            return Some((Kind::HotKeysReply, encode_control(&queries::local_hot_keys(&handles))));
        }
        self.reply_later(responder, Kind::HotKeysReply, async move { queries::hot_keys(&handles).await });
        None
    }

    /// Replies with the result of `reply`, in a frame of this kind.
    fn reply_later<T: Serialize>(
        &self,
        responder: &mut Responder,
        kind: Kind,
        reply: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) {
        let handles = self.0.handles.clone();
        let responder = responder.defer();
        spawn(async move { responder.send(&handles, reply.await.map(|reply| (kind, encode_control(&reply)))) });
    }

    fn handle_traces(
        &self,
        peer: &Peer,
        frame: &Frame,
        responder: &mut Responder,
    ) -> Result<Option<(Kind, Bytes)>, Failure> {
        let query = decode_control(&frame.body, "trace query").map_err(bad_input)?;
        let node = self.0.handles.clone();
        if peer.node().is_some() {
            return Ok(Some((Kind::TracesReply, encode_control(&node.requests.traces(query)))));
        }
        self.reply_later(responder, Kind::TracesReply, async move { queries::traces(&node, query).await });
        Ok(None)
    }

    fn handle_table_list(&self, role: &Role, responder: &mut Responder) -> Result<(), Failure> {
        let node = self.0.handles.clone();
        // One list makes hundreds of requests, and can be megabytes long.
        if responder.client.as_ref().is_some_and(|client| Arc::strong_count(client) > LISTS_PER_CLIENT_MAX) {
            return Err(Failure::overloaded("too many unanswered requests of this client; retry", COMMAND_RETRY_AFTER));
        }
        let principal = role.clone();
        self.reply_later(responder, Kind::TableListReply, async move {
            let view = node.cluster.require_view()?;
            let shards = ShardClient::new(node.backend.clone(), RetryPolicy::UnlessOverloaded, TableOwner::Node);
            let deadline = tokio::time::Instant::now() + TABLE_LIST_TIMEOUT;
            let timeout = node.local.config.request_timeout;
            // The buckets of a member that does not reply are listed without a size.
            let details = queries::gather(&node, &view, MemberQuery::Details).await.result;
            TableLister { backend: &*node.backend, shards: &shards, principal: &principal, timeout, deadline }
                .all(&details)
                .await
        });
        Ok(())
    }

    fn handle_compact(&self, frame: &Frame) -> Result<Bytes, Failure> {
        let handles = &self.0.handles;
        handles.cluster.require_view()?;
        let request: CompactRequest = decode_control(&frame.body, "compact").map_err(bad_input)?;
        if request == CompactRequest::Start {
            handles.disks.compaction.start();
        }
        Ok(encode_control(&handles.disks.compaction.progress()))
    }

    fn handle_change_quotas(&self, frame: &Frame, responder: &mut Responder) -> Result<(), Failure> {
        let change = AccessPolicy::default().with_quotas(decode_control(&frame.body, "quotas").map_err(bad_input)?);
        self.submit_change(responder, MetadataChange::Access(change));
        Ok(())
    }

    fn handle_change_settings(&self, frame: &Frame, responder: &mut Responder) -> Result<(), Failure> {
        let change = decode_control(&frame.body, "settings").map_err(bad_input)?;
        self.submit_change(responder, MetadataChange::Settings(change));
        Ok(())
    }

    fn handle_accept_loss(&self, responder: &mut Responder) -> Result<(), Failure> {
        let handles = self.0.handles.clone();
        handles.cluster.require_view()?;
        let commands = self.0.cx.commands.clone();
        let responder = responder.defer();
        spawn(async move {
            let accepted = async {
                let stopping = || Failure::new(FailureCode::Stopping, "this node is shutting down");
                let (reply_tx, reply_rx) = oneshot::channel();
                let command = ControlCommand::AcceptLoss(handles.replica_health(), reply_tx);
                commands.send(command).await.map_err(|_| stopping())?;
                reply_rx.await.map_err(|_| stopping())??;
                // A shard handles its inputs in order, so its report confirms the acceptance.
                match handles.inboxes.reports().await.len() == handles.inboxes.len() {
                    true => Ok((Kind::Pong, Bytes::new())),
                    false => {
                        Err(Failure::new(FailureCode::TimedOut, "a shard did not respond; check `quorate status`"))
                    }
                }
            };
            responder.send(&handles, accepted.await);
        });
        Ok(())
    }

    fn handle_epoch_check(&self, peer: &Peer, frame: &Frame, responder: &mut Responder) -> Result<(), Failure> {
        let node = peer
            .node()
            .ok_or_else(|| Failure::new(FailureCode::NotAllowed, "only nodes can request a disk rollback check"))?;
        let request: EpochCheck = decode_control(&frame.body, "epoch check").map_err(bad_input)?;
        let command = |reply_tx| ControlCommand::EpochCheck(node, request, reply_tx);
        self.submit(responder, command, |check_reply| Ok((Kind::EpochCheckReply, encode_control(&check_reply?))));
        Ok(())
    }

    fn handle_inspect(&self, peer: &Peer, frame: &Frame, responder: &mut Responder) -> Result<(), Failure> {
        let text = "only nodes can inspect items on the control port; send the request to a shard port";
        let node = peer.node().ok_or_else(|| Failure::new(FailureCode::Unsupported, text))?;
        let handles = self.0.handles.clone();
        let responder = responder.defer();
        let body = frame.body.clone();
        spawn(async move {
            let reply = crate::status::member_queries::inspect(&handles, node, body).await;
            responder.send(&handles, reply.map(|frame| (frame.kind().unwrap_or(Kind::Error), frame.body)));
        });
        Ok(())
    }

    fn handle_reach(&self, frame: &Frame, responder: &mut Responder) -> Result<(), Failure> {
        let request = decode_control(&frame.body, "reachability check").map_err(bad_input)?;
        super::reach::validate(&request).map_err(bad_input)?;
        let cx = self.0.cx.clone();
        self.reply_later(responder, Kind::ReachReply, async move { Ok(super::reach::check(&cx, &request).await) });
        Ok(())
    }

    fn handle_record_backup(&self, frame: &Frame, responder: &mut Responder) -> Result<(), Failure> {
        let request = decode_control(&frame.body, "backup").map_err(bad_input)?;
        let handles = self.0.handles.clone();
        let responder = responder.defer();
        spawn(async move {
            let result = handles.backups.record(&handles.cluster, &handles.backend.item_store(), request).await;
            responder.send(&handles, result.map(|()| (Kind::Pong, Bytes::new())));
        });
        Ok(())
    }

    /// Handles a `Rejoin` request, whose body has the sources of the sender if it is quarantined.
    fn handle_rejoin(&self, peer: &Peer, body: &[u8], responder: &mut Responder) -> Result<(), Failure> {
        let member = source_of(peer).ok_or_else(|| Failure::new(FailureCode::NotAllowed, "only nodes can rejoin"))?;
        let sources = decode_control(body, "rejoin sources").map_err(bad_input)?;
        let command = |reply_tx| ControlCommand::AnswerRejoin(member, sources, reply_tx);
        self.submit(responder, command, |reply| Ok((Kind::RejoinReply, encode_control(&reply?))));
        Ok(())
    }

    fn handle_purge_gossip(&self, peer: &Peer, frame: &Frame) -> Result<(), Failure> {
        let node =
            peer.node().ok_or_else(|| Failure::new(FailureCode::NotAllowed, "only nodes can send purge gossip"))?;
        let gossip = decode_control(&frame.body, "purge gossip").map_err(bad_input)?;
        // Gossip is sent periodically, so a full queue only delays it.
        drop(self.0.cx.commands.try_send(ControlCommand::PurgeGossip(node, gossip)));
        Ok(())
    }

    /// Queues a change of the cluster metadata, and replies with the resulting metadata.
    fn submit_change(&self, responder: &mut Responder, change: MetadataChange) {
        let command = |reply_tx| ControlCommand::Change(change, reply_tx);
        let handles = self.0.handles.clone();
        self.submit(responder, command, move |result| result.and_then(|()| metadata_reply(&handles)));
    }

    fn handle_change_table(&self, peer: &Peer, frame: &Frame, responder: &mut Responder) -> Result<(), Failure> {
        let change = decode_control(&frame.body, "table change").map_err(bad_input)?;
        let role = peer.identity().role.clone();
        let command = |reply_tx| ControlCommand::ChangeTable(role, change, reply_tx);
        let access = self.0.handles.access.clone();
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
        let queued = COMMAND_QUEUE_MAX - self.0.cx.commands.capacity();
        let own = responder.client.as_ref().map_or(0, |client| Arc::strong_count(client) - 1);
        let sent = match within_fair_share(own, queued, COMMAND_QUEUE_MAX) {
            true => self.0.cx.commands.try_send(command(reply_tx)),
            false => Err(mpsc::error::TrySendError::Full(command(reply_tx))),
        };
        let handles = self.0.handles.clone();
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
            responder.send(&handles, reply);
        });
    }
}

/// Returns the page of this node's lost items that follows the item key `after`.
fn lost_items_reply(handles: &NodeHandles, after: &[u8]) -> Result<(Kind, Bytes), Failure> {
    let reports: Vec<_> = handles.inboxes.cached_reports().collect();
    if reports.len() < handles.inboxes.len() {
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

/// Returns whether the reply to a request has entries of the access policy, or the stored settings.
const fn is_answered_with_policy(kind: Kind) -> bool {
    matches!(
        kind,
        Kind::Metadata
            | Kind::Change
            | Kind::ChangeAccess
            | Kind::ChangeQuotas
            | Kind::ChangeSettings
            | Kind::EnableFormats
            | Kind::QuotaUsage
    )
}

/// Fails if an administrator's command cannot decode the access policy or the settings. Hiding an entry would misreport
/// who has access.
fn require_policy_level(handles: &NodeHandles, peer: &Peer, frame: &Frame) -> Result<(), Failure> {
    if peer.node().is_some() || !frame.kind().is_some_and(is_answered_with_policy) {
        return Ok(());
    }
    let Some(metadata) = handles.cluster.metadata() else { return Ok(()) };
    let level = metadata.access().format_level().max(metadata.settings().format_level());
    if peer.hello().supported_level() >= level {
        return Ok(());
    }
    let message = format!(
        "the cluster has a grant, credential, quota or setting of format level {level}; nothing was changed; upgrade \
         this command"
    );
    Err(Failure::new(FailureCode::Unsupported, message))
}

fn view_reply(handles: &NodeHandles) -> Result<(Kind, Bytes), Failure> {
    let view = handles.cluster.require_view()?;
    let revoked = super::revocation::revoked_nodes(&view, &handles.access.policy(), &handles.certificates.credentials);
    let reply = ViewWithLayout { view: view.to_reply(), layout: view.layout.to_record(), revoked };
    Ok((Kind::ViewReply, encode_control(&reply)))
}

fn metadata_reply(handles: &NodeHandles) -> Result<(Kind, Bytes), Failure> {
    let metadata = handles.cluster.metadata().ok_or_else(Failure::uninitialized)?;
    Ok((Kind::MetadataReply, metadata.to_record().into()))
}

fn bad_input(error: impl std::fmt::Display) -> Failure {
    Failure::new(FailureCode::BadInput, error.to_string())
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
/// which entries are new, so gossip would spread them without an audit entry. Its settings must fit its format level.
fn decode_admin_metadata(record: &[u8]) -> Result<ClusterMetadata, Failure> {
    let metadata = ClusterMetadata::from_record(record).map_err(bad_input)?;
    let level = metadata.settings().format_level();
    if level > metadata.formats().enabled() {
        return Err(bad_input(format!("the settings need format level {level}; nothing was changed")));
    }
    if metadata.access().is_empty() {
        return Ok(metadata);
    }
    let text = "a layout change or a join cannot contain an access policy; nothing was changed; use `quorate access`";
    Err(Failure::new(FailureCode::BadInput, text))
}
