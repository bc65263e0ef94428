//! A shard's thread, with its Tokio runtime, UDP port and event loop.
//!
//! The port is bound at startup, so that a conflict is detected before the node joins a cluster. Connections are
//! accepted only once the node is a member.

use std::net::SocketAddr;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;

use bytes::Bytes;
use quorate_frontend::request_record::ResourceAccess;
use quorate_frontend::{ClientIdentity, spawn_permanent, spawn_transient};
use quorate_pki::tls::quic_server_config;
use quorate_pki::{CredentialsWatch, ReloadableCredentials};
use quorate_protocol::replica::ReadError;
use quorate_protocol::view::View;
use quorate_protocol::wire::{Frame, Hello, Kind};
use quorate_shard::{Shard, ShardConfig};
use quorate_storage::ShardHandle;
use quorate_transport::{
    BindError, ConnectionPurpose, FrameSender, NodeSecret, Peer, Session, SessionError, TransportStats, bind,
    failure_frame, server_config,
};
use tokio::sync::oneshot;

use super::context::ShardHandles;
use super::driver::{ShardDriver, ShardExit};
use super::links::{LinkContext, ShardLinks};
use super::poll_guard::poll_guard;
use super::reporter::RequestSummary;
use crate::audit;
use crate::peers::accept::{AcceptPolicy, Acceptor, SessionHandler};
use crate::quota::QuotaAdmission;
use crate::state::inbox::{Inbox, Origin, QuicClient, ReplyTo, ShardInput};

/// The parameters for spawning a shard thread and binding its port.
#[derive(Debug)]
pub(crate) struct ShardThreadOptions {
    pub(crate) number: u16,
    pub(crate) credentials: ReloadableCredentials,
    pub(crate) secret: NodeSecret,
    pub(crate) stats: Arc<TransportStats>,
    pub(crate) handles: ShardHandles,
}

/// The message that activates a shard thread once the node is a cluster member.
#[derive(Debug)]
pub(crate) struct ShardStartup {
    pub(crate) view: Arc<View>,
    pub(crate) handle: ShardHandle,
    pub(crate) config: ShardConfig,
    pub(crate) accept_policy: AcceptPolicy,
    /// The channel on which the shard reports that it is serving or failed to load its state.
    pub(crate) ready: oneshot::Sender<Result<ShardSessionHandler, ReadError>>,
}

/// A handle to the operating system thread that runs one shard.
#[derive(Debug)]
pub(crate) struct ShardThread {
    thread: JoinHandle<ShardExit>,
    startup_tx: Option<oneshot::Sender<ShardStartup>>,
}

impl ShardThread {
    /// Spawns the shard thread and waits until it has bound its UDP port.
    pub(crate) fn start(options: ShardThreadOptions) -> Result<Self, BindError> {
        let (bound_tx, bound_rx) = mpsc::sync_channel(1);
        let (startup_tx, startup_rx) = oneshot::channel();
        let name = format!("shard-{}", options.number);
        let thread = std::thread::Builder::new()
            .name(name)
            .spawn(move || run(options, &bound_tx, startup_rx))
            .map_err(|source| BindError::Io { address: SocketAddr::from(([0, 0, 0, 0], 0)), source })?;
        match bound_rx.recv() {
            Ok(Ok(())) => Ok(Self { thread, startup_tx: Some(startup_tx) }),
            Ok(Err(error)) => Err(error),
            Err(_) => Err(BindError::NoRuntime(SocketAddr::from(([0, 0, 0, 0], 0)))),
        }
    }

    /// Makes the shard load its state and start serving. Calls after the first have no effect.
    pub(crate) fn activate(&mut self, startup: ShardStartup) {
        if let Some(startup_tx) = self.startup_tx.take() {
            // If the thread has already exited, `join` reports the reason.
            drop(startup_tx.send(startup));
        }
    }

    /// Waits for the shard thread to exit. A thread that was never activated exits immediately.
    pub(crate) fn join(mut self) -> ShardExit {
        drop(self.startup_tx.take());
        self.thread.join().unwrap_or(ShardExit::Panicked)
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.thread.is_finished()
    }
}

fn run(
    options: ShardThreadOptions,
    bound: &mpsc::SyncSender<Result<(), BindError>>,
    mut startup_rx: oneshot::Receiver<ShardStartup>,
) -> ShardExit {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        // Poll for I/O often, because QUIC mistakes ACKs that wait behind other tasks for network delay.
        .event_interval(31)
        .build()
        .expect("failed to create the shard's Tokio runtime");
    runtime.block_on(async {
        let renewals = options.credentials.subscribe();
        let crypto = quic_server_config(&options.credentials.current())
            .expect("credentials are validated for TLS when they are loaded");
        let config = server_config(crypto, ConnectionPurpose::Data);
        let endpoint =
            match bind(options.handles.local.shard_address(options.number), Some(config), Some(&options.secret)) {
                Ok(endpoint) => endpoint,
                Err(error) => {
                    drop(bound.send(Err(error)));
                    return ShardExit::Stopped;
                }
            };
        drop(bound.send(Ok(())));
        spawn_transient(reload_server_config(endpoint.clone(), renewals, ConnectionPurpose::Data));
        let startup = loop {
            tokio::select! {
                biased;
                startup = &mut startup_rx => break startup,
                // The node is not a member yet. A refusal shows the reachability check that this port is open.
                Some(incoming) = endpoint.accept() => incoming.refuse(),
            }
        };
        let Ok(startup) = startup else { return ShardExit::Stopped };
        // Run as a spawned task. In the `block_on` future, Tokio would poll for I/O two extra times per turn.
        let served = tokio::spawn(serve(options, endpoint.clone(), startup)).await;
        let exit = served.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
        endpoint.close(0_u32.into(), b"node shutting down");
        // Let the close frames reach the peers, so that they need not wait for a timeout.
        let drained = tokio::time::timeout(std::time::Duration::from_millis(200), endpoint.wait_idle()).await;
        tracing::trace!(complete = drained.is_ok(), "endpoint closed");
        exit
    })
}

async fn serve(options: ShardThreadOptions, endpoint: quinn::Endpoint, startup: ShardStartup) -> ShardExit {
    let ShardStartup { view, handle, config, accept_policy, ready } = startup;
    let mut storage = handle.storage();
    let accept_loss = config.accept_loss;
    let mut shard = match Shard::new(config, view.clone(), crate::entropy::random(), &mut storage) {
        Ok(shard) => shard,
        Err(error) => {
            let reason = error.to_string();
            drop(ready.send(Err(error)));
            return ShardExit::DiskFailed(reason);
        }
    };
    // The chunk directory may lack files, and no exchange would notice.
    if accept_loss {
        shard.scrub(options.handles.local.clock.now());
    }
    let number = usize::from(options.number);
    let inbox = options.handles.inboxes.get(number).cloned().expect("a node has an inbox per shard");
    let cx = LinkContext {
        endpoint: endpoint.clone(),
        credentials: options.credentials.clone(),
        peers: options.handles.peers.clone(),
        cluster: options.handles.cluster.clone(),
        limits: options.handles.limits.clone(),
        stats: options.stats.clone(),
        inbox: inbox.clone(),
        shard: number,
    };
    let acceptor = Acceptor::new(endpoint, ConnectionPurpose::Data, accept_policy);
    let handler = ShardSessionHandler {
        inbox,
        stats: options.stats.clone(),
        handles: options.handles.clone(),
        credentials: options.credentials.clone(),
    };
    let accepting = spawn_permanent(acceptor.run(handler.clone()));
    let links = ShardLinks::new(cx, &view);
    let driver = ShardDriver::new(shard, storage, number, links, &options.handles);
    drop(ready.send(Ok(handler)));
    let exit = Box::pin(driver.run()).await;
    accepting.abort();
    exit
}

/// Updates an endpoint's server configuration whenever the credentials are reloaded.
pub(crate) async fn reload_server_config(
    endpoint: quinn::Endpoint,
    mut renewals: CredentialsWatch,
    purpose: ConnectionPurpose,
) {
    while renewals.changed().await.is_ok() {
        let credentials = renewals.borrow_and_update().clone();
        let crypto = quic_server_config(&credentials).expect("credentials are validated for TLS when they are loaded");
        endpoint.set_server_config(Some(server_config(crypto, purpose)));
    }
}

/// The handler that passes requests from incoming QUIC connections to a shard's input queue.
#[derive(Debug, Clone)]
pub(crate) struct ShardSessionHandler {
    inbox: Arc<Inbox>,
    stats: Arc<TransportStats>,
    handles: ShardHandles,
    credentials: ReloadableCredentials,
}

impl SessionHandler for ShardSessionHandler {
    fn hello(&self) -> Hello {
        self.handles.peers.hello()
    }

    /// Serves an incoming QUIC connection, applying access control and admission control to each request before it is
    /// queued for the shard.
    async fn serve(self, session: Session) -> SessionError {
        if let Err(error) =
            self.handles.cluster.snapshot().quarantine.check(session.peer().node()).map_err(SessionError::Unauthorized)
        {
            session.peer().close(quorate_transport::CloseCode::Unauthorized, &error.to_string());
            return error;
        }
        if let Err(mismatch) = self.handles.cluster.format_gate.admit(session.peer(), ConnectionPurpose::Data) {
            return mismatch.into();
        }
        let admission = self.handles.limits.admission.for_role(&session.peer().identity().role);
        let Self { inbox, stats, credentials, handles } = self;
        let clock = handles.local.clock;
        let gate = Some(inbox.gate());
        let identity = ClientIdentity::Principal(session.peer().identity().role.clone());
        let client = Arc::new(QuicClient { identity, address: session.peer().connection().remote_address().ip() });
        let on_frame = move |peer: &Peer, sender: &FrameSender, mut frame: Frame| {
            let origin = match peer.node() {
                _ if !frame.kind().is_some_and(Kind::is_item_request) => Origin::Other,
                None => Origin::Client(client.clone()),
                Some(_) if frame.header.forwarded() => Origin::Forwarder,
                Some(_) => Origin::Other,
            };
            let authorized = handles.access.authorize_frame(&peer.identity().role, &frame);
            let authorized = authorized.inspect_err(|_| audit::frames::record_denied(&handles.auditor, peer, &frame));
            let access = ResourceAccess::of(&authorized);
            let admitted = authorized
                .and_then(|()| handles.cluster.format_gate.check_request(peer.hello().supported_level(), &frame))
                .and_then(|()| handles.quotas.admit_frame(&peer.identity().role, &frame));
            match admitted.and_then(|quota| Ok((quota, admission.admit_kind(frame.kind(), frame.body.len())?))) {
                Ok((quota, permit)) => {
                    if frame.kind() == Some(Kind::Changes) {
                        // Otherwise, a waiting poll would hold on to the read buffer of its stream.
                        frame.body = Bytes::copy_from_slice(&frame.body);
                    }
                    let reply_to = match frame.kind() {
                        Some(Kind::Usage) => ReplyTo::Local(handles.access.usage_filter(peer, sender), permit),
                        Some(Kind::Scan | Kind::Snapshot)
                            if handles.access.needs_scan_guard(&peer.identity().role, &frame) =>
                        {
                            ReplyTo::Local(handles.access.scan_guard(peer, sender), permit)
                        }
                        Some(Kind::Changes) if peer.node().is_none() => {
                            ReplyTo::Local(poll_guard(&handles, peer, sender, &frame), permit)
                        }
                        Some(Kind::Update) => match audit::frames::start(&handles.auditor, peer, &frame) {
                            Some(pending) => ReplyTo::Local(audit::frames::update_recorder(pending, sender), permit),
                            None => ReplyTo::Stream(sender.clone(), permit),
                        },
                        _ => ReplyTo::Stream(sender.clone(), permit),
                    };
                    let input = ShardInput::Request { reply_to, frame: frame.into(), arrived: clock.instant(), origin };
                    match quota {
                        QuotaAdmission::Immediate => inbox.push(input),
                        QuotaAdmission::AfterRead(meter) => {
                            handles.quotas.held_deletes.push(meter, inbox.clone(), input);
                        }
                    }
                }
                Err(failure) => {
                    if let Origin::Client(_) = origin {
                        handles.measurements.activity.record_rejected(failure.code);
                        let summary = RequestSummary::new(origin, &frame.clone().into());
                        handles.requests.record(summary.to_record(&client, access, clock.instant(), Some(&failure)));
                    }
                    // If the error does not fit, the peer is not reading replies anyway.
                    sender.try_send(failure_frame(frame.header.correlation, &failure)).unwrap_or_default();
                }
            }
        };
        session.reverify_on(credentials.subscribe()).serve(gate, stats, on_frame).await
    }
}
