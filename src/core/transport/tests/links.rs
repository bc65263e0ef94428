//! Tests of link reconnection.

use std::cell::RefCell;
use std::net::{SocketAddr, UdpSocket};
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use bytes::Bytes;
use quorate_pki::Role;
use quorate_protocol::types::DiskId;
use quorate_protocol::wire::{Frame, Hello, Kind};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::fixture::*;
use crate::ConnectionPurpose::{Control, Data};
use crate::*;

const SHORT_TIMEOUT: Duration = Duration::from_millis(500);

/// A recorded `LinkOwner` callback.
#[derive(Debug, Clone, PartialEq, Eq)]
enum LinkEvent {
    Up,
    Frame(u64),
    Down(String),
    Datagram(Bytes),
}

#[derive(Clone)]
struct RecordingOwner {
    connect_options: ConnectOptions,
    attempts: Arc<AtomicUsize>,
    events: Arc<Mutex<Vec<LinkEvent>>>,
}

impl RecordingOwner {
    fn new(fixture: &Fixture, purpose: ConnectionPurpose) -> Self {
        let connect_options = ConnectOptions {
            endpoint: bind(loopback(), None, None).unwrap(),
            config: fixture.client_config(Role::Node(PEER), purpose),
            hello: hello(Some(PEER)),
        };
        Self { connect_options, attempts: Arc::default(), events: Arc::default() }
    }

    fn attempts(&self) -> usize {
        self.attempts.load(Ordering::Relaxed)
    }

    fn record(&self, event: LinkEvent) {
        self.events.lock().unwrap().push(event);
    }

    fn events(&self) -> Vec<LinkEvent> {
        self.events.lock().unwrap().clone()
    }

    /// Returns the reasons passed to `on_down`.
    fn down_reasons(&self) -> Vec<String> {
        let reason = |events| if let LinkEvent::Down(reason) = events { Some(reason) } else { None };
        self.events().into_iter().filter_map(reason).collect()
    }
}

impl LinkOwner for RecordingOwner {
    fn connect_options(&self) -> ConnectOptions {
        self.attempts.fetch_add(1, Ordering::Relaxed);
        self.connect_options.clone()
    }
    fn on_up(&self, _: &Peer) {
        self.record(LinkEvent::Up);
    }
    fn on_frame(&self, frame: Frame) {
        self.record(LinkEvent::Frame(frame.header.correlation));
    }
    fn on_down(&self, reason: &str) {
        self.record(LinkEvent::Down(reason.to_owned()));
    }
    fn on_datagram(&self, datagram: Bytes) {
        self.record(LinkEvent::Datagram(datagram));
    }
}

/// Starts a link, and returns it with its recording owner and its task.
fn start_link(fixture: &Fixture, options: LinkOptions) -> (Link, RecordingOwner, JoinHandle<()>) {
    let owner = RecordingOwner::new(fixture, options.session.purpose);
    let (link, driver) = Link::new(options, owner.clone());
    (link, owner, tokio::spawn(driver))
}

/// Starts a data link and waits until it is up.
async fn connected_link(fixture: &Fixture, address: SocketAddr) -> (Link, RecordingOwner, JoinHandle<()>) {
    let (link, owner, task) = start_link(fixture, link_options(address, Data, SHORT_TIMEOUT));
    wait_until("the link", || link.is_up()).await;
    (link, owner, task)
}

/// A server on its own runtime that can stop without notifying its peers, like a killed process.
struct Process {
    address: SocketAddr,
    kill: oneshot::Sender<()>,
    thread: std::thread::JoinHandle<()>,
}

impl Process {
    fn start(fixture: &Arc<Fixture>, address: SocketAddr) -> Self {
        Self::start_with(fixture, address, NodeSecret::new([7; 32]), hello(Some(SERVER)))
    }

    fn start_with(fixture: &Arc<Fixture>, address: SocketAddr, secret: NodeSecret, hello: Hello) -> Self {
        let (kill, killed) = oneshot::channel();
        let (bound, address_of) = mpsc::channel();
        let fixture = fixture.clone();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                let endpoint = bind(address, Some(fixture.server_config(Data)), Some(&secret)).unwrap();
                bound.send(endpoint.local_addr().unwrap()).unwrap();
                tokio::spawn(run_server(endpoint, hello));
                killed.await.ok();
            });
            // Dropping the runtime cancels its tasks without sending anything.
            drop(runtime);
        });
        Self { address: address_of.recv().unwrap(), kill, thread }
    }

    fn kill(self) -> SocketAddr {
        self.kill.send(()).unwrap();
        self.thread.join().unwrap();
        self.address
    }
}

async fn run_server(endpoint: quinn::Endpoint, ours: Hello) {
    let stats = Arc::new(TransportStats::default());
    while let Some(incoming) = endpoint.accept().await {
        let (stats, ours) = (stats.clone(), ours.clone());
        tokio::spawn(async move {
            let options = SessionOptions::new(Data);
            let session = accept(incoming, &ours, &allow_all, options, &stats).await.unwrap();
            session.serve(None, stats, echo).await;
        });
    }
}

#[tokio::test]
async fn link_detects_a_restarted_peer_immediately_and_reconnects() {
    let fixture = Arc::new(Fixture::new());
    let process = Process::start(&fixture, loopback());
    let (link, owner, _) = connected_link(&fixture, process.address).await;
    link.send(StreamClass::Normal, frame(Kind::Get, 1, &b""[..])).unwrap();
    wait_until("a reply", || owner.events().len() == 2).await;

    let process = Process::start(&fixture, process.kill());
    // Send a frame to trigger the stateless reset before the next keep-alive.
    link.send(StreamClass::Normal, frame(Kind::Get, 2, &b""[..])).unwrap();
    wait_until("the end of the old connection", || !owner.down_reasons().is_empty()).await;
    assert_eq!(owner.down_reasons(), ["connection reset: the peer has restarted"]);
    wait_until("the link", || link.is_up()).await;
    link.send(StreamClass::Normal, frame(Kind::Get, 3, &b""[..])).unwrap();
    wait_until("a reply", || owner.events().last() == Some(&LinkEvent::Frame(3))).await;
    process.kill();
}

/// A node with a replaced disk has lost the secret for stateless resets. Its peers used to send requests over the dead
/// connections for 12 s, and reads that needed the node failed.
#[tokio::test]
async fn link_reconnects_on_inbound_session_from_node_with_new_disk() {
    let fixture = Arc::new(Fixture::new());
    let process = Process::start(&fixture, loopback());
    let (link, owner, _) = connected_link(&fixture, process.address).await;

    let new = Hello { disk: DiskId::new(2), ..hello(Some(SERVER)) };
    let process = Process::start_with(&fixture, process.kill(), NodeSecret::new([8; 32]), new.clone());
    link.on_inbound_session(hello(Some(SERVER)).process_id());
    link.send(StreamClass::Normal, frame(Kind::Get, 1, &b""[..])).unwrap();
    link.on_inbound_session(new.process_id());
    wait_until("the link to the new process", || owner.events().len() == 3).await;
    let restarted = LinkEvent::Down("the node has restarted".to_owned());
    assert_eq!(
        owner.events(),
        [LinkEvent::Up, restarted, LinkEvent::Up],
        "an inbound session from the same process must not close the link"
    );
    link.on_inbound_session(new.process_id());
    link.send(StreamClass::Normal, frame(Kind::Get, 2, &b""[..])).unwrap();
    wait_until("a reply", || owner.events().last() == Some(&LinkEvent::Frame(2))).await;
    process.kill();
}

/// Because of QUIC's retransmission backoff, an attempt that began before the node started could take seconds to
/// succeed.
#[tokio::test]
async fn slow_attempt_is_repeated_on_an_inbound_session() {
    let fixture = Fixture::new();
    let unresponsive = UdpSocket::bind(loopback()).unwrap();
    let (link, owner, _) = start_link(&fixture, link_options(unresponsive.local_addr().unwrap(), Data, DEADLINE * 2));
    wait_until("the first attempt", || owner.attempts() == 1).await;
    wait_until("another attempt", || {
        link.on_inbound_session(hello(Some(SERVER)).process_id());
        owner.attempts() > 1
    })
    .await;
    assert_eq!(link.status().last_error, None, "the second attempt should not wait for the first to fail");
}

/// Regression test: each attempt of two distant nodes made the other abandon its own just before it had succeeded.
#[tokio::test]
async fn inbound_sessions_do_not_abort_a_slow_handshake() {
    let fixture = Fixture::new();
    let endpoint = bind(loopback(), Some(fixture.server_config(Data)), None).unwrap();
    let options = link_options(endpoint.local_addr().unwrap(), Data, DEADLINE * 2);
    let session = options.session;
    let (link, owner, _) = start_link(&fixture, options);
    let first = within("the first attempt", endpoint.accept()).await.unwrap();
    wait_until("two more attempts", || {
        link.on_inbound_session(hello(Some(SERVER)).process_id());
        owner.attempts() > 2
    })
    .await;
    let _session = accept(first, &hello(Some(SERVER)), &allow_all, session, &TransportStats::default()).await.unwrap();
    wait_until("the link", || link.is_up()).await;
}

#[tokio::test]
async fn disconnected_link_fails_sends_immediately_and_reports_the_reason() {
    let fixture = Fixture::new();
    let unresponsive = UdpSocket::bind(loopback()).unwrap();
    let (link, owner, _) = start_link(&fixture, link_options(unresponsive.local_addr().unwrap(), Data, SHORT_TIMEOUT));
    assert_eq!(link.send(StreamClass::Normal, frame(Kind::Get, 1, &b""[..])), Err(SendError::Closed));
    wait_until("an error", || link.status().last_error.is_some()).await;
    let status = link.status();
    assert!(!status.up);
    assert!(status.last_error.unwrap().contains("no connection within 500 ms"));
    assert_eq!(owner.events(), []);
}

#[tokio::test]
async fn link_uses_a_new_address_only_after_its_session_ends() {
    let fixture = Fixture::new();
    let (old, new) = (fixture.serve(echo), fixture.serve(echo));
    let (link, owner, _) = connected_link(&fixture, old.address).await;
    link.set_address(format!("localhost:{}", new.address.port()).parse().unwrap());
    link.send(StreamClass::Normal, frame(Kind::Get, 1, &b""[..])).unwrap();
    wait_until("a reply", || owner.events().len() >= 2).await;
    assert_eq!(owner.events(), [LinkEvent::Up, LinkEvent::Frame(1)]);
    link.on_inbound_session(Hello { process: 9, ..hello(Some(SERVER)) }.process_id());
    wait_until("the new address", || link.peer().is_some_and(|peer| peer.address() == new.address)).await;
    old.assert_closed_with("no longer needed").await;
}

#[tokio::test]
async fn stopped_link_goes_down_and_stays_down() {
    let (fixture, server) = serve(echo);
    let (link, owner, task) = connected_link(&fixture, server.address).await;
    link.stop();
    within("the end of the task", task).await.unwrap();
    assert_eq!(owner.events(), [LinkEvent::Up, LinkEvent::Down("the link was stopped".to_owned())]);
    assert_eq!(link.send(StreamClass::Bulk, Bytes::new()), Err(SendError::Closed));
}

#[tokio::test]
async fn dropping_the_driver_takes_the_link_down() {
    let (fixture, server) = serve(echo);
    let (link, _, task) = connected_link(&fixture, server.address).await;
    task.abort();
    wait_until("the end of the link", || !link.is_up()).await;
}

#[tokio::test]
async fn rejected_link_records_the_reason_and_retries() {
    let fixture = Fixture::new();
    let rejections = Arc::new(Mutex::new(0));
    let counter = rejections.clone();
    let policy = move |_: &quorate_pki::Identity| {
        let mut rejections = counter.lock().unwrap();
        *rejections += 1;
        if *rejections <= 3 { Err("not on the roster yet".to_owned()) } else { Ok(()) }
    };
    let server = fixture.serve_with(SessionOptions::new(Data), hello(Some(SERVER)), policy, echo);
    let (link, ..) = start_link(&fixture, link_options(server.address, Data, SHORT_TIMEOUT));
    wait_until("an error", || link.status().last_error.is_some()).await;
    let error = link.status().last_error.unwrap();
    assert!(error.contains("not on the roster yet"), "{error}");
    // The link would reconnect anyway; `retry_now` only skips the backoff.
    wait_until("the link", || {
        link.retry_now();
        link.is_up()
    })
    .await;
    assert_eq!(*rejections.lock().unwrap(), 4);
}

/// A handler that echoes frames and datagrams.
#[derive(Clone)]
struct DatagramEcho;

impl RequestHandler for DatagramEcho {
    fn on_frame(&self, peer: &Peer, sender: &FrameSender, frame: Frame) {
        echo(peer, sender, frame);
    }
    fn on_datagram(&self, peer: &Peer, datagram: Bytes) {
        peer.send_datagram(datagram).unwrap();
    }
}

#[tokio::test]
async fn datagrams_travel_both_ways_on_control_links() {
    let fixture = Fixture::new();
    let server = fixture.serve_with(SessionOptions::new(Control), hello(Some(SERVER)), allow_all, DatagramEcho);
    let (link, owner, _) = start_link(&fixture, link_options(server.address, Control, SHORT_TIMEOUT));
    wait_until("the link", || link.is_up()).await;
    let ping = Bytes::from(vec![0x11; session::DATAGRAM_BYTES_MAX]);
    // Datagrams can be lost, so resend until one is echoed.
    wait_until("a datagram", || {
        link.send_datagram(ping.clone()).unwrap();
        owner.events().contains(&LinkEvent::Datagram(ping.clone()))
    })
    .await;
}

/// A link owner that is not `Send`.
struct LocalOwner {
    connect_options: ConnectOptions,
    events: Rc<RefCell<Vec<LinkEvent>>>,
}

impl LinkOwner for LocalOwner {
    fn connect_options(&self) -> ConnectOptions {
        self.connect_options.clone()
    }
    fn on_up(&self, _: &Peer) {
        self.events.borrow_mut().push(LinkEvent::Up);
    }
    fn on_frame(&self, frame: Frame) {
        self.events.borrow_mut().push(LinkEvent::Frame(frame.header.correlation));
    }
    fn on_down(&self, reason: &str) {
        self.events.borrow_mut().push(LinkEvent::Down(reason.to_owned()));
    }
}

#[tokio::test]
async fn link_owner_does_not_need_to_be_send() {
    let (fixture, server) = serve(echo);
    let connect_options = RecordingOwner::new(&fixture, Data).connect_options;
    let events = Rc::new(RefCell::new(Vec::new()));
    let owner = LocalOwner { connect_options, events: events.clone() };
    let (link, driver) = Link::new(link_options(server.address, Data, SHORT_TIMEOUT), owner);
    let local = tokio::task::LocalSet::new();
    local.spawn_local(driver);
    local
        .run_until(async {
            wait_until("the link", || link.is_up()).await;
            link.send(StreamClass::Normal, frame(Kind::Get, 4, &b""[..])).unwrap();
            wait_until("a reply", || events.borrow().last() == Some(&LinkEvent::Frame(4))).await;
        })
        .await;
}

#[test]
fn backoff_grows_up_to_the_cap_and_depends_on_the_seed() {
    use crate::backoff::{BACKOFF_MAX, BACKOFF_MIN, Backoff};
    let mut backoff = Backoff::new(5);
    let waits: Vec<Duration> = (0..12).map(|_| backoff.next()).collect();
    for (n, wait) in (0..).zip(&waits) {
        let full = (BACKOFF_MIN * 2_u32.pow(n)).min(BACKOFF_MAX);
        assert!((full / 2..=full).contains(wait), "wait {n} was {wait:?}");
    }
    backoff.reset();
    assert!(backoff.next() <= BACKOFF_MIN);
    assert_ne!(Backoff::new(5).next(), Backoff::new(6).next());
    assert_eq!(Backoff::new(5).next(), waits[0]);
}
