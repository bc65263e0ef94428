//! Links: outgoing connections to one node that reconnect automatically.
//!
//! ```text
//!             attempt (5 s)             lost, rejected
//!   backoff ---------------> connected ----------------> backoff: 100 ms, doubled up to 5 s, jittered
//!                            on_up, on_frame, on_down
//!
//!   `set_address`, `retry_now` and `on_inbound_session` end the backoff immediately.
//! ```
//!
//! A connection to a killed process appears healthy until the idle timeout, unless the new process sends a stateless
//! reset, which it cannot do after a disk replacement. However, the new process also connects to this node.
//! [`Link::on_inbound_session`] then closes the session with the old process and reconnects immediately.
//!
//! The owner needs no timer to detect a lost connection. `on_down` is called synchronously when the link goes down,
//! after the last `on_frame`, and the owner fails its requests in flight there. That includes frames accepted between
//! the loss of the connection and `on_down`. While the link is down, `send` fails immediately.
//!
//! Before a session reaches the end of its lifetime (`session_lifetime`), and soon after either end has changed its
//! certificate, the link opens a replacement. New frames use the replacement while the old session drains,
//! transparently to the owner.
//!
//! Every attempt resolves the address again. An established session is kept when the address changes, so that a second
//! process with the peer's node ID cannot divert the link from a process that is still running.
//!
//! A link keeps retrying until [`Link::stop`] is called.

use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{FusedFuture as _, FutureExt as _};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::{Mutex, MutexGuard};
use quorate_pki::CredentialsWatch;
use quorate_protocol::latency::{LinkEvent, LinkStats};
use quorate_protocol::types::{HostPort, NodeId};
use quorate_protocol::wire::{Frame, Hello, ProcessId};
use rustls_pki_types::CertificateDer;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::backoff::{BACKOFF_MAX, Backoff};
use crate::backpressure::ReadGate;
use crate::client_session::{ClientSession, ReplyHandler, SessionSenders};
use crate::dial::{ATTEMPT_STAGGER, LOOKUP_TIMEOUT, resolve, try_each};
use crate::frame_stream::{SendError, StreamClass};
use crate::handshake::connect;
use crate::memory_budget::ClientQuota;
use crate::session::{Peer, SessionOptions};
use crate::session_error::SessionError;
use crate::stats::{TransportEvent, TransportStats};

/// The endpoint, TLS configuration and handshake frame for one attempt to open a QUIC connection to a node. They are
/// requested again for each attempt, to pick up new certificates and partition layouts.
#[derive(Debug, Clone)]
pub struct ConnectOptions {
    /// The local QUIC endpoint to connect from.
    pub endpoint: quinn::Endpoint,
    /// The QUIC and TLS configuration, including the certificate and trusted CAs.
    pub config: quinn::ClientConfig,
    /// The `Hello` frame to send in the handshake.
    pub hello: Hello,
}

/// The callbacks through which a reconnecting QUIC connection reports state changes and replies to its user. They run
/// on the background task of the [`Link`] and must not block.
pub trait LinkOwner {
    /// Returns the parameters for the next connection attempt.
    fn connect_options(&self) -> ConnectOptions;
    /// Decides whether to use a session that has completed its handshake. An error fails the attempt.
    fn authorize(&self, _peer: &Peer) -> Result<(), String> {
        Ok(())
    }
    /// Called each time the connection to the node is established and ready to send frames.
    fn on_up(&self, peer: &Peer);
    /// Called for each reply frame.
    fn on_frame(&self, frame: Frame);
    /// Called when the connection to the node goes down. Requests in flight will never receive a reply.
    fn on_down(&self, reason: &str);
    /// Called for each QUIC datagram received. Only connections for gossip and administration carry datagrams.
    fn on_datagram(&self, _datagram: Bytes) {}
    /// Called when the connection makes progress with frames that wait for the link.
    fn on_link_event(&self, _event: LinkEvent) {}
    /// Returns the quota for the small requests that wait for the link, if it shares one with other links.
    fn queue_quota(&self) -> Option<ClientQuota> {
        None
    }
    /// Returns a watch that signals reloads of the local TLS credentials, or `None` if they never change.
    fn reloads(&self) -> Option<CredentialsWatch> {
        None
    }
}

/// The target node and settings for creating a [`Link`], a QUIC connection that reconnects automatically.
#[derive(Debug, Clone)]
pub struct LinkOptions {
    /// The peer's network address.
    pub address: HostPort,
    /// The node ID that the peer must have.
    pub node: NodeId,
    /// The frame size limits and the handshake timeout.
    pub session: SessionOptions,
    /// The random seed for backoff jitter.
    pub seed: u64,
    /// An optional backpressure signal that pauses the reading of replies.
    pub gate: Option<ReadGate>,
    /// The counters in which the connection's events and traffic are recorded.
    pub stats: Arc<TransportStats>,
}

/// A snapshot of the state of a reconnecting QUIC connection to one node, for status reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkStatus {
    /// The network address at which the remote node is contacted.
    pub address: HostPort,
    /// The node ID that the peer must have.
    pub node: NodeId,
    /// Whether the connection to the node is currently established.
    pub up: bool,
    /// The reason for the most recent disconnect or failed attempt.
    pub last_error: Option<String>,
}

/// A cloneable handle to an outgoing connection to one node that reconnects automatically.
#[derive(Debug, Clone)]
pub struct Link(Arc<LinkShared>);

/// The state that the handles to a reconnecting QUIC connection share with the background task that keeps it connected.
#[derive(Debug)]
struct LinkShared {
    node: NodeId,
    state: Mutex<LinkState>,
    /// Wakes the task that maintains the connection after a change of `state` or a request to reconnect.
    notify: Notify,
    /// The certificate chain that the peer presented when it last connected to this node.
    inbound_chain: watch::Sender<Vec<CertificateDer<'static>>>,
}

/// The mutable state of a reconnecting QUIC connection: its target address, its frame senders while connected, and its
/// last error.
#[derive(Debug)]
struct LinkState {
    address: HostPort,
    /// The IP address from which the peer has connected to this node since the last attempt began.
    inbound_ip: Option<IpAddr>,
    /// The frame senders and the authenticated peer of the current QUIC connection, or `None` while disconnected.
    up: Option<(SessionSenders, Peer)>,
    last_error: Option<String>,
    /// The peer process that has connected to this node since the reconnect task last checked. It is used to detect a
    /// restart of the peer.
    inbound_process: Option<ProcessId>,
    stopped: bool,
}

impl LinkShared {
    fn lock(&self) -> MutexGuard<'_, LinkState> {
        // Every update is a single assignment, so the state is consistent even if the lock is poisoned.
        self.state.lock()
    }
}

impl Link {
    /// Creates a QUIC connection that reconnects automatically, and the future that drives it. `owner` receives the
    /// connection's events, and the future should be spawned on the thread of `owner`.
    ///
    /// Dropping the future disconnects without calling the `on_down` callback.
    pub fn new<O: LinkOwner>(options: LinkOptions, owner: O) -> (Self, impl Future<Output = ()> + use<O>) {
        let state = LinkState {
            address: options.address.clone(),
            inbound_ip: None,
            up: None,
            last_error: None,
            inbound_process: None,
            stopped: false,
        };
        let link = Self(Arc::new(LinkShared {
            node: options.node,
            state: Mutex::new(state),
            notify: Notify::new(),
            inbound_chain: watch::Sender::default(),
        }));
        let driver = LinkDriver { link: link.clone(), backoff: Backoff::new(options.seed), options, owner };
        (link, driver.run())
    }

    /// Queues a frame for the remote node without blocking. Returns [`SendError::Closed`] while disconnected.
    pub fn send(&self, class: StreamClass, frame: Bytes) -> Result<(), SendError> {
        match &self.0.lock().up {
            Some((senders, _)) => senders.send(class, frame),
            None => Err(SendError::Closed),
        }
    }

    /// Sends an unreliable datagram of at most [`crate::session::DATAGRAM_BYTES_MAX`] bytes. Only connections for
    /// gossip and administration support datagrams.
    pub fn send_datagram(&self, datagram: Bytes) -> Result<(), SendError> {
        self.peer().ok_or(SendError::Closed)?.send_datagram(datagram)
    }

    /// Returns the authenticated remote side of the connection, or `None` while disconnected.
    #[must_use]
    pub fn peer(&self) -> Option<Peer> {
        self.0.lock().up.as_ref().map(|(_, peer)| peer.clone())
    }

    /// Returns the measurements of the current connection, or `None` while disconnected.
    #[must_use]
    pub fn link_stats(&self) -> Option<LinkStats> {
        self.0.lock().up.as_ref().map(|(_, peer)| peer.link_stats())
    }

    /// Returns whether the connection to the node is currently established.
    #[must_use]
    pub fn is_up(&self) -> bool {
        self.0.lock().up.is_some()
    }

    /// Returns the connection's target, whether it is up and its last error, for status reports.
    #[must_use]
    pub fn status(&self) -> LinkStatus {
        let state = self.0.lock();
        LinkStatus {
            address: state.address.clone(),
            node: self.0.node,
            up: state.up.is_some(),
            last_error: state.last_error.clone(),
        }
    }

    /// Changes the peer's address. Unless the link is up, it connects to the new address immediately.
    pub fn set_address(&self, address: HostPort) {
        self.0.lock().address = address;
        self.0.notify.notify_one();
    }

    /// Ends the current backoff delay, for example because the node is known to be reachable again.
    pub fn retry_now(&self) {
        self.0.notify.notify_one();
    }

    /// Reports that `process` on the peer has connected to this node.
    ///
    /// If the outgoing connection leads to a different process, the peer has restarted, so that connection is replaced
    /// immediately.
    pub fn on_inbound_session(&self, process: ProcessId) {
        self.0.lock().inbound_process = Some(process);
        self.0.notify.notify_one();
    }

    /// Reports the IP address from which the peer has connected to this node.
    ///
    /// If the link's address is a host name, the next attempt also tries `ip`. DNS caches can return the previous IP
    /// address of a restarted peer long after that peer has reported itself ready.
    pub fn on_inbound_ip(&self, ip: IpAddr) {
        self.0.lock().inbound_ip = Some(ip);
    }

    /// Reports the certificate with which the peer has connected to this node.
    ///
    /// If the outgoing connection was opened with a different certificate of the peer, it is replaced without
    /// interruption. Otherwise it would be cut when the old certificate is revoked or its CA is retired.
    pub fn on_inbound_certificate(&self, inbound: &Peer) {
        self.0.inbound_chain.send_replace(inbound.chain().to_vec());
    }

    /// Closes the connection and permanently stops reconnecting. If the connection was up, the background task calls
    /// the `on_down` callback before it exits.
    pub fn stop(&self) {
        self.0.lock().stopped = true;
        self.0.notify.notify_one();
    }

    fn set_down(&self, reason: &str) {
        let mut state = self.0.lock();
        state.up = None;
        state.last_error = Some(reason.to_owned());
    }

    /// Waits for a reason to abandon the connection or connection attempt to `address`, and returns that reason. The
    /// reason is a stop request, a restart of the peer or, during an attempt, a change of the peer's address.
    ///
    /// When the peer connects to this node, `is_outdated_by` is called with the ID of the peer's process. A result of
    /// `true` is treated as a restart.
    ///
    /// Only one call may wait at a time, because each notification wakes a single waiter.
    async fn wait_interrupted(&self, address: &HostPort, is_outdated_by: impl Fn(ProcessId) -> bool) -> Interruption {
        loop {
            {
                let mut state = self.0.lock();
                if state.stopped {
                    return Interruption::Stopped;
                }
                if state.up.is_none() && state.address != *address {
                    return Interruption::AddressChanged;
                }
                if let Some(process) = state.inbound_process.take().filter(|process| is_outdated_by(*process)) {
                    return Interruption::PeerRestarted(process);
                }
            }
            self.0.notify.notified().await;
        }
    }
}

/// The reason for deliberately abandoning a QUIC connection to a node, or an attempt to open one. Unless the reason is
/// a stop request, a new attempt follows without backoff.
#[derive(Debug, Clone, Copy)]
enum Interruption {
    Stopped,
    AddressChanged,
    PeerRestarted(ProcessId),
}

/// The background task that keeps a QUIC connection to one node open. It performs the I/O, reconnects after failures
/// and replaces the connection before it expires.
struct LinkDriver<O> {
    link: Link,
    options: LinkOptions,
    backoff: Backoff,
    owner: O,
}

/// A guard that marks a reconnecting QUIC connection as down when the task that drives it is dropped.
struct DownOnDrop(Link);

impl Drop for DownOnDrop {
    fn drop(&mut self) {
        self.0.0.lock().up = None;
    }
}

impl<O: LinkOwner> LinkDriver<O> {
    async fn run(mut self) {
        let _down = DownOnDrop(self.link.clone());
        loop {
            let address = self.link.0.lock().address.clone();
            let interruption = match self.try_connect(&address).await {
                Ok((senders, client_session)) => self.run_connected(&address, senders, client_session).await,
                Err(AttemptError::Failed) => None,
                Err(AttemptError::Interrupted(interruption)) => Some(interruption),
            };
            match interruption {
                Some(Interruption::Stopped) => return,
                Some(Interruption::AddressChanged | Interruption::PeerRestarted(_)) => {}
                None => self.wait_backoff(&address).await,
            }
        }
    }

    /// Tries to connect to the node. A stop request or an address change ends this early.
    ///
    /// If the peer connects to this node meanwhile, another attempt starts, because earlier ones may have missed it.
    /// Those continue: on a long link, two nodes would otherwise keep aborting each other's handshakes.
    async fn try_connect(&self, address: &HostPort) -> Result<(SessionSenders, ClientSession), AttemptError> {
        // Earlier inbound sessions came from the process that the first attempt will reach.
        self.link.0.lock().inbound_process = None;
        let is_name = address.ip().is_none();
        let mut latest_process = None;
        let mut attempts = FuturesUnordered::new();
        loop {
            let started = Instant::now();
            let inbound_ip = self.link.0.lock().inbound_ip.take().filter(|_| is_name);
            attempts.push(self.dial(address, inbound_ip));
            // An attempt that relies on DNS alone may be using the IP address of the previous process.
            let is_outdated_by = |_| (is_name && inbound_ip.is_none()) || started.elapsed() >= SLOW_ATTEMPT_THRESHOLD;
            loop {
                tokio::select! {
                    biased;
                    interruption = self.link.wait_interrupted(address, is_outdated_by) => match interruption {
                        Interruption::PeerRestarted(process) => {
                            latest_process = Some(process);
                            break;
                        }
                        _ => return Err(AttemptError::Interrupted(interruption)),
                    },
                    opened = attempts.next() => match opened.ok_or(AttemptError::Failed)? {
                        Ok(opened) => {
                            // An earlier attempt may have reached the previous process, which `run_sessions` detects.
                            let mut state = self.link.0.lock();
                            state.inbound_process = state.inbound_process.or(latest_process);
                            return Ok(opened);
                        }
                        Err(error) => self.record_failure(address, &error),
                    },
                }
            }
        }
    }

    fn record_failure(&self, address: &HostPort, error: &SessionError) {
        self.options.stats.record(TransportEvent::Rejected);
        self.link.set_down(&error.to_string());
        tracing::debug!(peer = %self.options.node, %address, %error, "failed to connect to the peer");
    }

    /// Opens a session at one of the IP addresses of `address`, or at the one reported by [`Link::on_inbound_ip`].
    async fn dial(
        &self,
        address: &HostPort,
        inbound_ip: Option<IpAddr>,
    ) -> Result<(SessionSenders, ClientSession), SessionError> {
        let by_name = async { try_each(resolve(address, LOOKUP_TIMEOUT).await?, |at| self.open_session(at)).await };
        let Some(ip) = inbound_ip else { return by_name.await };
        let mut by_ip = Box::pin(self.open_session(SocketAddr::new(ip, address.port())).fuse());
        match tokio::time::timeout(ATTEMPT_STAGGER, &mut by_ip).await {
            Ok(Ok(opened)) => Ok(opened),
            Ok(Err(_)) => by_name.await,
            Err(_) => tokio::select! {
                Ok(opened) = &mut by_ip => Ok(opened),
                opened = by_name => match opened {
                    Err(error) if !by_ip.is_terminated() => by_ip.await.or(Err(error)),
                    opened => opened,
                },
            },
        }
    }

    /// Opens an authenticated QUIC connection to the node, subject to the handshake timeout.
    async fn open_session(&self, address: SocketAddr) -> Result<(SessionSenders, ClientSession), SessionError> {
        let ConnectOptions { endpoint, config, hello } = self.owner.connect_options();
        let options = self.options.session;
        let mut session = connect(&endpoint, config, address, Some(self.options.node), &hello, options).await?;
        let authorized = self.owner.authorize(session.peer()).map_err(SessionError::Unauthorized);
        authorized.inspect_err(|error| error.close_connection(session.peer().connection()))?;
        if let Some(reloads) = self.owner.reloads() {
            session = session.reverify_on(reloads);
        }
        session.quotas.member_queue = self.owner.queue_quota();
        let senders = tokio::time::timeout(options.handshake_timeout, session.into_client()).await;
        senders.unwrap_or(Err(SessionError::Unreachable(options.handshake_timeout)))
    }

    /// Drives an established connection to the node until it goes down, calling `on_up` before and `on_down` afterward.
    async fn run_connected(
        &mut self,
        address: &HostPort,
        senders: SessionSenders,
        client_session: ClientSession,
    ) -> Option<Interruption> {
        let peer = client_session.peer().clone();
        let started = Instant::now();
        let jitter = self.backoff.jitter();
        self.options.stats.record(TransportEvent::Session);
        self.link.0.lock().up = Some((senders, peer.clone()));
        tracing::info!(peer = %self.options.node, %address, "link up");
        self.owner.on_up(&peer);
        let (reason, interruption) = self.run_sessions(address, client_session, jitter).await;
        self.link.set_down(&reason);
        tracing::info!(peer = %self.options.node, %address, reason, "link down");
        self.owner.on_down(&reason);
        // A short-lived session counts as a failure. Otherwise two nodes that reject each other's frames would
        // reconnect ten times per second.
        if started.elapsed() >= BACKOFF_MAX {
            self.backoff.reset();
        }
        interruption
    }

    /// Drives the QUIC connection to a peer, and replaces each connection with a new one before it expires. Returns
    /// when a connection ends without a replacement.
    async fn run_sessions(
        &self,
        address: &HostPort,
        client_session: ClientSession,
        jitter: u64,
    ) -> (String, Option<Interruption>) {
        let run = |client_session: ClientSession| {
            client_session.run(self.options.gate.clone(), self.options.stats.clone(), self)
        };
        let mut reloads = self.owner.reloads();
        let mut inbound_chain = self.link.0.inbound_chain.subscribe();
        let mut peer = client_session.peer().clone();
        let mut renew_at = client_session.renew_at(jitter);
        let mut current = Box::pin(run(client_session));
        let mut successor = no_attempt(|| self.open_session(peer.address()));
        let mut draining = None;
        loop {
            let process = peer.hello().process_id();
            tokio::select! {
                biased;
                interruption = self.link.wait_interrupted(address, |inbound| inbound != process) => {
                    return Self::close_interrupted(&peer, interruption);
                }
                error = &mut current => return (error.to_string(), None),
                () = drain(&mut draining) => draining = None,
                opened = await_attempt(&mut successor) => match opened {
                    Ok((senders, client_session)) if client_session.peer().hello().process_id() == process => {
                        let new_peer = client_session.peer().clone();
                        let old_senders = self.link.0.lock().up.replace((senders, new_peer.clone()));
                        let peer_not_after = new_peer.not_after();
                        tracing::info!(peer = %self.options.node, %address, %peer_not_after, "link renewed");
                        renew_at = client_session.renew_at(jitter);
                        let old = std::mem::replace(&mut current, Box::pin(run(client_session)));
                        let old_peer = std::mem::replace(&mut peer, new_peer);
                        let deadline = Instant::now() + DRAIN_TIMEOUT;
                        draining =
                            Some(DrainingSession { session: old, peer: old_peer, _senders: old_senders, deadline });
                    }
                    // The peer has restarted, so requests in flight are lost. Report this like the end of the old
                    // session.
                    Ok((_, client_session)) => {
                        SessionError::Done.close_connection(client_session.peer().connection());
                        let process = client_session.peer().hello().process_id();
                        return Self::close_interrupted(&peer, Interruption::PeerRestarted(process));
                    }
                    Err(error) => {
                        tracing::warn!(peer = %self.options.node, %address, %error, "failed to renew a session");
                        renew_at = Instant::now() + RENEW_RETRY_DELAY;
                    }
                },
                () = tokio::time::sleep_until(renew_at), if successor.is_none() && draining.is_none() => {
                    // The replacement must reach the same process, so it needs no lookup.
                    successor = Some(Box::pin(self.open_session(peer.address())));
                }
                // An attempt in progress may use the previous certificates, so changes are handled after it.
                Ok(()) = inbound_chain.changed(), if successor.is_none() => {
                    if *inbound_chain.borrow_and_update() != peer.chain() {
                        renew_at = Instant::now();
                    }
                }
                () = wait_reloaded(&mut reloads), if successor.is_none() => {
                    let spread = u64::try_from(RELOAD_JITTER_MAX.as_millis()).expect("the jitter fits in a u64");
                    renew_at = renew_at.min(Instant::now() + Duration::from_millis(jitter % spread));
                }
            }
        }
    }

    fn close_interrupted(peer: &Peer, interruption: Interruption) -> (String, Option<Interruption>) {
        let reason = match interruption {
            Interruption::Stopped => "the link was stopped",
            Interruption::AddressChanged => "the node's address has changed",
            Interruption::PeerRestarted(_) => "the node has restarted",
        };
        SessionError::Done.close_connection(peer.connection());
        (reason.to_owned(), Some(interruption))
    }

    /// Waits for the backoff delay, or until an immediate retry is requested.
    async fn wait_backoff(&mut self, address: &HostPort) {
        let wait: Duration = self.backoff.next();
        tracing::trace!(peer = %self.options.node, %address, ?wait, "waiting before reconnecting");
        // In either case, the next attempt reads the current state.
        if tokio::time::timeout(wait, self.link.0.notify.notified()).await.is_ok() {
            tracing::trace!(peer = %self.options.node, "reconnect backoff interrupted");
        }
    }
}

/// Time after which a pending outgoing connection attempt counts as slow. Another one then starts as soon as the
/// peer connects to this node. With the timeout of an attempt, this limits how many run at once.
///
/// A slow attempt may have sent its packets before the peer was listening, and QUIC retransmits them with exponential
/// backoff. A more recent attempt will retransmit within this time anyway.
const SLOW_ATTEMPT_THRESHOLD: Duration = Duration::from_millis(100);
/// Time for which a replaced QUIC connection stays open to receive outstanding replies. Longer than a typical request.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before retrying after a failed attempt to open the replacement for a QUIC connection that is due for renewal.
const RENEW_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Maximum random delay before an outgoing connection is reopened to use newly reloaded TLS credentials.
const RELOAD_JITTER_MAX: Duration = Duration::from_secs(5);

/// An old QUIC connection that is kept open after its replacement, to receive outstanding replies. Holds its frame
/// senders, because dropping them would close it.
struct DrainingSession<S> {
    session: Pin<Box<S>>,
    peer: Peer,
    _senders: Option<(SessionSenders, Peer)>,
    deadline: Instant,
}

/// Receives outstanding replies on a replaced QUIC connection until it ends or its deadline passes. Never completes if
/// there is no such connection.
async fn drain<S: Future<Output = SessionError>>(draining: &mut Option<DrainingSession<S>>) {
    let Some(draining) = draining else { return std::future::pending().await };
    if tokio::time::timeout_at(draining.deadline, &mut draining.session).await.is_err() {
        SessionError::Done.close_connection(draining.peer.connection());
    }
}

/// Returns `None` as the initial value of a variable that holds a pending connection attempt. The closure is never
/// called. It only lets the compiler infer the type of the attempt's future, which cannot be named.
fn no_attempt<A>(_: impl FnOnce() -> A) -> Option<Pin<Box<A>>> {
    None
}

/// Awaits and clears a pending connection attempt. Never completes if there is none.
async fn await_attempt<A: Future>(attempt: &mut Option<Pin<Box<A>>>) -> A::Output {
    let Some(pending) = attempt else { return std::future::pending().await };
    let output = pending.await;
    *attempt = None;
    output
}

/// Waits for a credential reload. Never completes if the credentials cannot be reloaded.
async fn wait_reloaded(reloads: &mut Option<CredentialsWatch>) {
    if let Some(receiver) = reloads {
        match receiver.changed().await {
            Ok(()) => return,
            Err(_) => *reloads = None,
        }
    }
    std::future::pending::<()>().await;
}

/// The reason that an attempt to open a QUIC connection to a node failed or was abandoned.
enum AttemptError {
    Failed,
    Interrupted(Interruption),
}

impl<O: LinkOwner> ReplyHandler for LinkDriver<O> {
    fn on_frame(&self, frame: Frame) {
        self.owner.on_frame(frame);
    }

    fn on_datagram(&self, datagram: Bytes) {
        self.owner.on_datagram(datagram);
    }

    fn on_link_event(&self, event: LinkEvent) {
        self.owner.on_link_event(event);
    }
}
