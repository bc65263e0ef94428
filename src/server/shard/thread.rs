//! A shard's thread: its runtime, its UDP port, and the driver once the node is a member.
//!
//! The port is opened when the process starts, so that a port in use is found before anybody relies on the node; frames
//! are taken only when the node belongs to a cluster.

use std::net::SocketAddr;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;

use quorate_pki::tls::quic_server_config;
use quorate_pki::{CredentialsWatch, ReloadableCredentials};
use quorate_protocol::replica::ReadError;
use quorate_protocol::view::View;
use quorate_protocol::wire::{Frame, Hello};
use quorate_shard::{Shard, ShardConfig};
use quorate_storage::ShardHandle;
use quorate_transport::{
    BindError, ConnectionPurpose, FrameSender, NodeSecret, Peer, SegmentationOffload, Session, SessionError,
    TransportStats, bind, failure_frame, server_config,
};
use tokio::sync::oneshot;

use super::driver::{ShardDriver, ShardExit};
use super::inbox::{Inbox, ReplyTo, ShardInput};
use super::links::{LinkContext, ShardLinks};
use super::reachability::Reachability;
use crate::clock::Clock;
use crate::limits::accept::{AcceptPolicy, Acceptor, SessionHandler};
use crate::limits::admission::Admission;

/// What a shard's thread is started with.
#[derive(Debug)]
pub(crate) struct ShardThreadOptions {
    pub(crate) number: u16,
    pub(crate) address: SocketAddr,
    pub(crate) credentials: ReloadableCredentials,
    pub(crate) secret: NodeSecret,
    pub(crate) stats: Arc<TransportStats>,
    pub(crate) inboxes: Vec<Arc<Inbox>>,
    pub(crate) reachability: Arc<Reachability>,
    pub(crate) clock: Clock,
    pub(crate) admission: Admission,
}

/// What it needs once the node is a member.
#[derive(Debug)]
pub(crate) struct ShardStartup {
    pub(crate) view: Arc<View>,
    pub(crate) handle: ShardHandle,
    pub(crate) config: ShardConfig,
    pub(crate) hello: Hello,
    pub(crate) accept_policy: AcceptPolicy,
    /// Told once the shard takes frames, or why it does not.
    pub(crate) ready: oneshot::Sender<Result<(), ReadError>>,
}

/// A shard's thread.
#[derive(Debug)]
pub(crate) struct ShardThread {
    thread: JoinHandle<ShardExit>,
    startup_tx: Option<oneshot::Sender<ShardStartup>>,
}

impl ShardThread {
    /// Starts the thread and opens its port.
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

    /// The node is a member: serve. Only the first call counts.
    pub(crate) fn activate(&mut self, startup: ShardStartup) {
        if let Some(startup_tx) = self.startup_tx.take() {
            // A thread that is gone already says why when it is joined.
            drop(startup_tx.send(startup));
        }
    }

    /// Waits for the end of the thread. One that never began ends now.
    pub(crate) fn join(mut self) -> ShardExit {
        drop(self.startup_tx.take());
        self.thread.join().unwrap_or_else(|_| ShardExit::DiskFailed("the shard's thread panicked".to_owned()))
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.thread.is_finished()
    }
}

fn run(
    options: ShardThreadOptions,
    bound: &mpsc::SyncSender<Result<(), BindError>>,
    startup_rx: oneshot::Receiver<ShardStartup>,
) -> ShardExit {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        // Input is polled often: acknowledgements that wait behind a long queue of tasks look like a slow network.
        .event_interval(31)
        .build()
        .expect("a runtime needs an epoll descriptor, as the process has at its start");
    runtime.block_on(async {
        let renewals = options.credentials.subscribe();
        let crypto = quic_server_config(&options.credentials.current())
            .expect("the credentials made a server configuration when they were loaded");
        let config = server_config(crypto, ConnectionPurpose::Data, SegmentationOffload::On);
        let endpoint = match bind(options.address, Some(config), Some(&options.secret)) {
            Ok(endpoint) => endpoint,
            Err(error) => {
                drop(bound.send(Err(error)));
                return ShardExit::Stopped;
            }
        };
        drop(bound.send(Ok(())));
        tokio::spawn(reload_server_config(endpoint.clone(), renewals, ConnectionPurpose::Data));
        // Until the node is a member, connections wait unaccepted and are dropped when too many do.
        let Ok(startup) = startup_rx.await else { return ShardExit::Stopped };
        // A task, not this future: tokio would ask the kernel for events twice more in each turn, before and after it.
        let served = tokio::spawn(serve(options, endpoint.clone(), startup)).await;
        let exit = served.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
        endpoint.close(0_u32.into(), b"the node stops");
        // Says goodbye to the peers, so that they need not find out by a timeout.
        let drained = tokio::time::timeout(std::time::Duration::from_millis(200), endpoint.wait_idle()).await;
        tracing::trace!(complete = drained.is_ok(), "endpoint closed");
        exit
    })
}

async fn serve(options: ShardThreadOptions, endpoint: quinn::Endpoint, startup: ShardStartup) -> ShardExit {
    let ShardStartup { view, handle, config, hello, accept_policy, ready } = startup;
    let mut storage = handle.storage();
    let shard = match Shard::new(config, view.clone(), crate::entropy::random(), &mut storage) {
        Ok(shard) => shard,
        Err(error) => {
            let reason = error.to_string();
            drop(ready.send(Err(error)));
            return ShardExit::DiskFailed(reason);
        }
    };
    let number = usize::from(options.number);
    let inbox = options.inboxes.get(number).cloned().expect("a node has an inbox per shard");
    let cx = LinkContext {
        endpoint: endpoint.clone(),
        credentials: options.credentials.clone(),
        hello: hello.clone(),
        stats: options.stats.clone(),
        inbox: inbox.clone(),
        shard: number,
        reachability: options.reachability.clone(),
    };
    let acceptor = Acceptor::new(endpoint, ConnectionPurpose::Data, accept_policy);
    let handler = ShardSessionHandler {
        inbox,
        hello,
        stats: options.stats.clone(),
        admission: options.admission.clone(),
        clock: options.clock,
        credentials: options.credentials.clone(),
    };
    let accepting = tokio::spawn(acceptor.run(handler));
    let links = ShardLinks::new(cx, &view);
    let driver = ShardDriver::new(shard, storage, number, options.inboxes.clone(), links, options.clock);
    drop(ready.send(Ok(())));
    let exit = driver.run().await;
    accepting.abort();
    exit
}

/// Has an endpoint accept with the newest credentials, for as long as there can be newer ones.
pub(crate) async fn reload_server_config(
    endpoint: quinn::Endpoint,
    mut renewals: CredentialsWatch,
    purpose: ConnectionPurpose,
) {
    while renewals.changed().await.is_ok() {
        let credentials = renewals.borrow_and_update().clone();
        let crypto = quic_server_config(&credentials)
            .expect("the credentials made a server configuration when they were loaded");
        endpoint.set_server_config(Some(server_config(crypto, purpose, SegmentationOffload::On)));
    }
}

/// What sessions are served with.
#[derive(Debug, Clone)]
struct ShardSessionHandler {
    inbox: Arc<Inbox>,
    hello: Hello,
    stats: Arc<TransportStats>,
    admission: Admission,
    clock: Clock,
    credentials: ReloadableCredentials,
}

impl SessionHandler for ShardSessionHandler {
    fn hello(&self) -> Hello {
        self.hello.clone()
    }

    /// A request is admitted, or answered that it is not, before it waits anywhere.
    async fn serve(self, session: Session) -> SessionError {
        let admission = self.admission.for_role(&session.peer().identity().role);
        let Self { inbox, stats, clock, credentials, .. } = self;
        let gate = Some(inbox.gate());
        let on_frame = move |_: &Peer, sender: &FrameSender, frame: Frame| match admission.admit(frame.body.len()) {
            Ok(permit) => {
                let (reply_to, arrived) = (ReplyTo::Stream(sender.clone(), permit), clock.instant());
                inbox.push(ShardInput::Request { reply_to, frame, arrived });
            }
            // Who leaves no room for the answer reads none.
            Err(failure) => drop(sender.try_send(failure_frame(frame.header.correlation, &failure))),
        };
        session.reverify_on(credentials.subscribe()).serve(gate, stats, on_frame).await
    }
}
