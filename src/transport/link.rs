//! A link: the asking side to one node, which comes back by itself.
//!
//! ```text
//!            attempt (5 s)           lost, refused
//!   waiting -------------> greeted ----------------> waiting: 100 ms, doubled up to 5 s, jittered
//!      ^                     |  on_up, frames, on_down
//!      +---- new address, `retry_now`, `greeted`: at once
//! ```
//!
//! A connection to a process that was killed looks whole until its idle timeout, unless its successor can disown it,
//! and a successor on another disk cannot. But it greets this node as well: `greeted` ends a session with another
//! process than that one, and the next attempt is made at once.
//!
//! Everything is synchronous for the owner: while the link is down, `send` fails at once, and `on_down` is called in
//! the same step in which the link goes down, after the last `on_frame`. So the owner fails its requests in flight
//! there and needs no timer to learn that a node is gone. Between the death of a connection and `on_down`, frames may
//! still be taken; they are lost, and `on_down` is what says so.
//!
//! A session ends with its tenure (`session_lifetime`). Before that, and soon after this process's credentials were
//! renewed, the link greets a successor: new frames take it, and the old session is seen out, so the owner notices
//! nothing.
//!
//! A link retries for ever: that a node is unreachable is no reason to forget it. To end it say `stop`.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use quorate_pki::CredentialsWatch;
use quorate_protocol::types::NodeId;
use quorate_protocol::wire::{Frame, Hello, ProcessId};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::backoff::{BACKOFF_MAX, Backoff};
use crate::backpressure::ReadGate;
use crate::client_session::{ClientSession, ReplyHandler, SessionSenders};
use crate::frame_stream::{SendError, StreamClass};
use crate::handshake::connect;
use crate::session::{Peer, SessionOptions};
use crate::session_error::SessionError;
use crate::stats::{TransportEvent, TransportStats};

/// What an attempt connects with. Asked for anew each time, so that renewed certificates and layouts are used.
#[derive(Debug, Clone)]
pub struct ConnectOptions {
    /// The UDP port that it leaves by.
    pub endpoint: quinn::Endpoint,
    /// With which certificate, believing whom.
    pub config: quinn::ClientConfig,
    /// What to say first.
    pub hello: Hello,
}

/// Who uses a link. Called on the link's task; must not block.
pub trait LinkOwner {
    /// For the next attempt.
    fn connect_options(&self) -> ConnectOptions;
    /// The link is up, and takes frames.
    fn on_up(&self, hello: &Hello);
    /// An answer has come.
    fn on_frame(&self, frame: Frame);
    /// The link is down: what was sent and not answered never will be.
    fn on_down(&self, reason: &str);
    /// A datagram, on control connections.
    fn on_datagram(&self, datagram: Bytes) {
        drop(datagram);
    }
    /// Renewals of the credentials that the outfit is made of, if there can be any.
    fn reloads(&self) -> Option<CredentialsWatch> {
        None
    }
}

/// What a link is made with.
#[derive(Debug, Clone)]
pub struct LinkOptions {
    /// Where the peer listens.
    pub address: SocketAddr,
    /// Who must be there.
    pub node: NodeId,
    /// Frame limits and the deadline of an attempt.
    pub session: SessionOptions,
    /// For the jitter.
    pub seed: u64,
    /// Back-pressure on answers, if any.
    pub gate: Option<ReadGate>,
    /// Where to count.
    pub stats: Arc<TransportStats>,
}

/// What a status page shows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkStatus {
    /// Where the node is looked for.
    pub address: SocketAddr,
    /// Who it must be.
    pub node: NodeId,
    /// Whether frames are taken.
    pub up: bool,
    /// Why it is down, or was the last time.
    pub last_error: Option<String>,
}

/// A link. Clones are the same one.
#[derive(Debug, Clone)]
pub struct Link(Arc<LinkShared>);

#[derive(Debug)]
struct LinkShared {
    node: NodeId,
    state: Mutex<LinkState>,
    /// Something in the state has changed that the link's task has to look at.
    notify: Notify,
}

#[derive(Debug)]
struct LinkState {
    address: SocketAddr,
    /// While it is up.
    up: Option<(SessionSenders, Peer)>,
    last_error: Option<String>,
    /// Who has greeted this node from there since the link's task last looked.
    inbound_process: Option<ProcessId>,
    stopped: bool,
}

impl LinkShared {
    fn lock(&self) -> MutexGuard<'_, LinkState> {
        // Every change of the state is one assignment, so it is whole even if a holder panicked.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Link {
    /// A link and the future that keeps it; spawn that where the owner lives. Dropped, it takes the link down silently.
    pub fn new<O: LinkOwner>(options: LinkOptions, owner: O) -> (Self, impl Future<Output = ()> + use<O>) {
        let state =
            LinkState { address: options.address, up: None, last_error: None, inbound_process: None, stopped: false };
        let link = Self(Arc::new(LinkShared { node: options.node, state: Mutex::new(state), notify: Notify::new() }));
        let driver = LinkDriver { link: link.clone(), backoff: Backoff::new(options.seed), options, owner };
        (link, driver.run())
    }

    /// Queues a frame. Never waits; [`SendError::Closed`] while the link is down.
    pub fn send(&self, class: StreamClass, frame: Bytes) -> Result<(), SendError> {
        match &self.0.lock().up {
            Some((senders, _)) => senders.send(class, frame),
            None => Err(SendError::Closed),
        }
    }

    /// Sends a datagram of at most [`crate::session::DATAGRAM_BYTES_MAX`]; it may be lost. Only on control links.
    pub fn send_datagram(&self, datagram: Bytes) -> Result<(), SendError> {
        self.peer().ok_or(SendError::Closed)?.send_datagram(datagram)
    }

    /// Who is at the other end, while the link is up.
    #[must_use]
    pub fn peer(&self) -> Option<Peer> {
        self.0.lock().up.as_ref().map(|(_, peer)| peer.clone())
    }

    /// Whether frames are taken.
    #[must_use]
    pub fn is_up(&self) -> bool {
        self.0.lock().up.is_some()
    }

    /// For status pages.
    #[must_use]
    pub fn status(&self) -> LinkStatus {
        let state = self.0.lock();
        LinkStatus {
            address: state.address,
            node: self.0.node,
            up: state.up.is_some(),
            last_error: state.last_error.clone(),
        }
    }

    /// The node is somewhere else now: a session with the old address ends, and the new one is tried at once.
    pub fn set_address(&self, address: SocketAddr) {
        self.0.lock().address = address;
        self.0.notify.notify_one();
    }

    /// Does not wait for the back-off: the node was heard of.
    pub fn retry_now(&self) {
        self.0.notify.notify_one();
    }

    /// The node has greeted this one, as this process. A session with an earlier one is dead, whatever it looks like,
    /// and a new one can be had now.
    pub fn on_inbound_session(&self, process: ProcessId) {
        self.0.lock().inbound_process = Some(process);
        self.0.notify.notify_one();
    }

    /// Takes the link down for good; `on_down` is called if it was up, and the future ends.
    pub fn stop(&self) {
        self.0.lock().stopped = true;
        self.0.notify.notify_one();
    }

    fn set_down(&self, reason: &str) {
        let mut state = self.0.lock();
        state.up = None;
        state.last_error = Some(reason.to_owned());
    }

    /// Returns why a session or an attempt at this address has to be given up, once it has. Who greeted this node from
    /// there decides too. Only one part of the link's task may wait here: a nudge wakes one.
    async fn wait_interrupted(&self, address: SocketAddr, is_outdated_by: impl Fn(ProcessId) -> bool) -> Interruption {
        loop {
            {
                let mut state = self.0.lock();
                if state.stopped {
                    return Interruption::Stopped;
                }
                if state.address != address {
                    return Interruption::AddressChanged;
                }
                if state.inbound_process.take().is_some_and(&is_outdated_by) {
                    return Interruption::PeerRestarted;
                }
            }
            self.0.notify.notified().await;
        }
    }
}

/// Why what went on was ended from here. The next attempt is made at once.
#[derive(Debug, Clone, Copy)]
enum Interruption {
    Stopped,
    AddressChanged,
    PeerRestarted,
}

/// The task of a link.
struct LinkDriver<O> {
    link: Link,
    options: LinkOptions,
    backoff: Backoff,
    owner: O,
}

/// Takes the link down when the task is dropped, whatever it was doing.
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
            let address = self.link.0.lock().address;
            let interruption = match self.try_connect(address).await {
                Ok((senders, client_session)) => self.run_connected(address, senders, client_session).await,
                Err(AttemptError::Error(error)) => {
                    self.options.stats.record(TransportEvent::Rejected);
                    self.link.set_down(&error.to_string());
                    tracing::debug!(peer = %self.options.node, %address, %error, "no link");
                    None
                }
                Err(AttemptError::Interrupted(interruption)) => Some(interruption),
            };
            match interruption {
                Some(Interruption::Stopped) => return,
                Some(Interruption::AddressChanged | Interruption::PeerRestarted) => {}
                None => self.wait_backoff(address).await,
            }
        }
    }

    /// One attempt, or until it is of no use any more.
    async fn try_connect(&self, address: SocketAddr) -> Result<(SessionSenders, ClientSession), AttemptError> {
        let started = Instant::now();
        // Whoever greeted before this attempt is who it will find.
        self.link.0.lock().inbound_process = None;
        tokio::select! {
            biased;
            interruption = self.link.wait_interrupted(address, |_| started.elapsed() >= SLOW_ATTEMPT_THRESHOLD) => {
                Err(AttemptError::Interrupted(interruption))
            }
            opened = self.open_session(address) => opened.map_err(AttemptError::Error),
        }
    }

    /// A session with the node, within its deadline.
    async fn open_session(&self, address: SocketAddr) -> Result<(SessionSenders, ClientSession), SessionError> {
        let ConnectOptions { endpoint, config, hello } = self.owner.connect_options();
        let options = self.options.session;
        let mut session = connect(&endpoint, config, address, Some(self.options.node), &hello, options).await?;
        if let Some(reloads) = self.owner.reloads() {
            session = session.reverify_on(reloads);
        }
        let senders = tokio::time::timeout(options.handshake_timeout, session.into_client()).await;
        senders.unwrap_or(Err(SessionError::Unreachable(options.handshake_timeout)))
    }

    /// From `on_up` to `on_down`.
    async fn run_connected(
        &mut self,
        address: SocketAddr,
        senders: SessionSenders,
        client_session: ClientSession,
    ) -> Option<Interruption> {
        let peer = client_session.peer().clone();
        let started = Instant::now();
        let jitter = self.backoff.jitter();
        self.options.stats.record(TransportEvent::Session);
        self.link.0.lock().up = Some((senders, peer.clone()));
        tracing::info!(peer = %self.options.node, %address, "link up");
        self.owner.on_up(peer.hello());
        let (reason, interruption) = self.run_sessions(address, client_session, jitter).await;
        self.link.set_down(&reason);
        tracing::info!(peer = %self.options.node, %address, reason, "link down");
        self.owner.on_down(&reason);
        // A session that ends right after its greeting counts as a failure, or two nodes that refuse each other's
        // frames would greet ten times a second.
        if started.elapsed() >= BACKOFF_MAX {
            self.backoff.reset();
        }
        interruption
    }

    /// Runs a session and its successors, until one of them ends before it has a successor.
    async fn run_sessions(
        &self,
        address: SocketAddr,
        client_session: ClientSession,
        jitter: u64,
    ) -> (String, Option<Interruption>) {
        let run = |client_session: ClientSession| {
            client_session.run(self.options.gate.clone(), self.options.stats.clone(), self)
        };
        let mut reloads = self.owner.reloads();
        let (mut peer, mut renew_at) = (client_session.peer().clone(), client_session.renew_at(jitter));
        let mut current = Box::pin(run(client_session));
        let mut successor = no_attempt(|| self.open_session(address));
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
                        tracing::debug!(peer = %self.options.node, %address, "the link goes on over a new session");
                        renew_at = client_session.renew_at(jitter);
                        let old = std::mem::replace(&mut current, Box::pin(run(client_session)));
                        let old_peer = std::mem::replace(&mut peer, new_peer);
                        let deadline = Instant::now() + DRAIN_TIMEOUT;
                        draining =
                            Some(DrainingSession { session: old, peer: old_peer, _senders: old_senders, deadline });
                    }
                    // What was on its way to the old process is lost: as if the old session had ended first.
                    Ok((_, client_session)) => {
                        SessionError::Done.close_connection(client_session.peer().connection());
                        return Self::close_interrupted(&peer, Interruption::PeerRestarted);
                    }
                    Err(error) => {
                        tracing::warn!(peer = %self.options.node, %address, %error, "no successor for a session");
                        renew_at = Instant::now() + RENEW_RETRY_DELAY;
                    }
                },
                () = tokio::time::sleep_until(renew_at), if successor.is_none() && draining.is_none() => {
                    successor = Some(Box::pin(self.open_session(address)));
                }
                () = wait_reloaded(&mut reloads) => {
                    let spread = u64::try_from(RELOAD_JITTER_MAX.as_millis()).expect("a few seconds");
                    renew_at = renew_at.min(Instant::now() + Duration::from_millis(jitter % spread));
                }
            }
        }
    }

    fn close_interrupted(peer: &Peer, interruption: Interruption) -> (String, Option<Interruption>) {
        let reason = match interruption {
            Interruption::Stopped => "the link was stopped",
            Interruption::AddressChanged => "the node's address has changed",
            Interruption::PeerRestarted => "the node has restarted",
        };
        SessionError::Done.close_connection(peer.connection());
        (reason.to_owned(), Some(interruption))
    }

    /// Until the next attempt is due or was asked for.
    async fn wait_backoff(&mut self, address: SocketAddr) {
        let wait: Duration = self.backoff.next();
        tracing::trace!(peer = %self.options.node, %address, ?wait, "link waits");
        // Elapsed or nudged: the next attempt finds out what has changed.
        if tokio::time::timeout(wait, self.link.0.notify.notified()).await.is_ok() {
            tracing::trace!(peer = %self.options.node, "link was nudged");
        }
    }
}

/// When the node greets this one, an attempt that has lasted this long begins anew: its packets went to a port that
/// nobody had, and QUIC repeats them ever more rarely. The next packet of a younger one is due sooner than this.
const SLOW_ATTEMPT_THRESHOLD: Duration = Duration::from_millis(100);
/// How long an old session may go on beside its successor: longer than a request takes.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// After a successor could not be greeted.
const RENEW_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Within this long after new credentials all links use them.
const RELOAD_JITTER_MAX: Duration = Duration::from_secs(5);

/// A session that has a successor. Its lanes are kept, for it ends when nobody could send any more.
struct DrainingSession<S> {
    session: Pin<Box<S>>,
    peer: Peer,
    _senders: Option<(SessionSenders, Peer)>,
    deadline: Instant,
}

/// Returns once the old session has ended, by itself or because its time is over. Never if there is none.
async fn drain<S: Future<Output = SessionError>>(draining: &mut Option<DrainingSession<S>>) {
    let Some(draining) = draining else { return std::future::pending().await };
    if tokio::time::timeout_at(draining.deadline, &mut draining.session).await.is_err() {
        SessionError::Done.close_connection(draining.peer.connection());
    }
}

/// No attempt, of the type that attempts have.
fn no_attempt<A>(_: impl FnOnce() -> A) -> Option<Pin<Box<A>>> {
    None
}

/// What became of an attempt, which is gone then. Never returns if there is none.
async fn await_attempt<A: Future>(attempt: &mut Option<Pin<Box<A>>>) -> A::Output {
    let Some(pending) = attempt else { return std::future::pending().await };
    let output = pending.await;
    *attempt = None;
    output
}

/// Returns when credentials were renewed. Never when they cannot be.
async fn wait_reloaded(reloads: &mut Option<CredentialsWatch>) {
    if let Some(receiver) = reloads {
        match receiver.changed().await {
            Ok(()) => return,
            Err(_) => *reloads = None,
        }
    }
    std::future::pending::<()>().await;
}

/// Why there is no conversation.
enum AttemptError {
    Error(SessionError),
    Interrupted(Interruption),
}

impl<O: LinkOwner> ReplyHandler for LinkDriver<O> {
    fn on_frame(&self, frame: Frame) {
        self.owner.on_frame(frame);
    }

    fn on_datagram(&self, datagram: Bytes) {
        self.owner.on_datagram(datagram);
    }
}
