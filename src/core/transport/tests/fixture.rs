//! Test fixtures: a CA, servers and clients.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use quorate_pki::tls::{quic_client_config, quic_server_config};
use quorate_pki::{Authority, CertTime, Credentials, ExpectedNode, Identity, Role};
use quorate_protocol::ring::LayoutId;
use quorate_protocol::types::{BootGeneration, ClusterId, DiskId, NodeId};
use quorate_protocol::wire::{Frame, Header, Hello, Kind};

use crate::client_session::ReplyHandler;
use crate::*;

pub(super) const CLUSTER: ClusterId = ClusterId::new(7);
pub(super) const SERVER: NodeId = NodeId::new(1);
pub(super) const PEER: NodeId = NodeId::new(2);
pub(super) const HOUR: Duration = Duration::from_secs(3600);
/// Time after which a waiting test fails.
pub(super) const DEADLINE: Duration = Duration::from_secs(30);

/// Awaits `future`, and panics with the description `what` if it exceeds the test deadline.
pub(super) async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    let output = tokio::time::timeout(DEADLINE, future).await;
    output.unwrap_or_else(|_| panic!("timed out after {DEADLINE:?} waiting for: {what}"))
}

/// Polls `condition` every millisecond until it holds.
pub(super) async fn wait_until(what: &str, condition: impl Fn() -> bool) {
    within(what, async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await;
}

/// Returns a `Hello` for the given node, or for a client.
pub(super) fn hello(node: Option<NodeId>) -> Hello {
    Hello { node, generation: BootGeneration::new(1), disk: DiskId::new(1), ..Hello::of_client(CLUSTER) }
}

/// Encodes a frame with an arbitrary body.
pub(super) fn frame(kind: Kind, correlation: u64, body: impl Into<Bytes>) -> Bytes {
    Frame::new(Header::new(kind, correlation, 60_000, LayoutId::default()), body.into()).to_bytes()
}

/// Replies to each request with the request's body.
pub(super) fn echo(_peer: &Peer, sender: &FrameSender, request: Frame) {
    let header = Header::new(Kind::GetReply, request.header.correlation, 0, LayoutId::default());
    // Like a real node, drop the reply if the queue is full.
    sender.try_send(Frame::new(header, request.body).to_bytes()).ok();
}

#[expect(clippy::unnecessary_wraps, reason = "`AuthPolicy` requires this signature")]
pub(super) fn allow_all(_: &Identity) -> Result<(), String> {
    Ok(())
}

/// A factory for test servers and clients that share one CA.
pub(super) struct Fixture {
    pub(super) authority: Authority,
    /// Optional memory budgets for the servers' sessions.
    pub(super) budgets: Option<SessionBudgets>,
}

impl Fixture {
    pub(super) fn new() -> Self {
        Self { authority: Authority::generate(CLUSTER, 10 * HOUR, CertTime::now()).unwrap(), budgets: None }
    }

    pub(super) fn credentials(&self, role: Role) -> Credentials {
        self.credentials_valid_for(role, HOUR)
    }

    pub(super) fn credentials_valid_for(&self, role: Role, lifetime: Duration) -> Credentials {
        let leaf = self.authority.issue("x", role, lifetime, CertTime::now()).unwrap();
        Credentials::from_leaf(&self.authority, &leaf, CertTime::now()).unwrap()
    }

    pub(super) fn server_config(&self, purpose: ConnectionPurpose) -> quinn::ServerConfig {
        let crypto = quic_server_config(&self.credentials(Role::Node(SERVER))).unwrap();
        server_config(crypto, purpose)
    }

    pub(super) fn client_config(&self, role: Role, purpose: ConnectionPurpose) -> quinn::ClientConfig {
        let crypto = quic_client_config(&self.credentials(role), ExpectedNode::AnyNode).unwrap();
        client_config(crypto, purpose)
    }

    /// Serves on a free port until the test ends.
    pub(super) fn serve<H: RequestHandler + Clone + Send + Sync + 'static>(&self, handler: H) -> TestServer {
        self.serve_with(SessionOptions::new(ConnectionPurpose::Data), hello(Some(SERVER)), allow_all, handler)
    }

    pub(super) fn serve_with<H, P>(&self, options: SessionOptions, hello: Hello, policy: P, handler: H) -> TestServer
    where
        H: RequestHandler + Clone + Send + Sync + 'static,
        P: AuthPolicy + Clone + Send + Sync + 'static,
    {
        let endpoint = bind(loopback(), Some(self.server_config(options.purpose)), None).unwrap();
        let server = TestServer::new(&endpoint);
        let (shared, budgets) = (server.clone(), self.budgets.clone());
        tokio::spawn(async move {
            while let Some(incoming) = endpoint.accept().await {
                let (server, hello, policy, handler) = (shared.clone(), hello.clone(), policy.clone(), handler.clone());
                let budgets = budgets.clone();
                tokio::spawn(async move {
                    let error = match accept(incoming, &hello, &policy, options, &server.stats).await {
                        Ok(session) => {
                            let session = budgets.iter().fold(session, Session::with_budgets);
                            session.serve(Some(server.gate), server.stats.clone(), handler).await
                        }
                        Err(error) => error,
                    };
                    server.close_reasons.lock().unwrap().push(error.to_string());
                });
            }
        });
        server
    }

    /// Opens a session to `server` from a new endpoint.
    pub(super) async fn connect(&self, role: Role, server: &TestServer) -> Result<Session, SessionError> {
        let hello = hello(match role {
            Role::Node(node) => Some(node),
            Role::Client(_) | Role::Admin(_) => None,
        });
        self.connect_with_hello(role, server, &hello).await
    }

    pub(super) async fn connect_with_hello(
        &self,
        role: Role,
        server: &TestServer,
        hello: &Hello,
    ) -> Result<Session, SessionError> {
        let endpoint = bind(loopback(), None, None).unwrap();
        let config = self.client_config(role, ConnectionPurpose::Data);
        connect(&endpoint, config, server.address, Some(SERVER), hello, SessionOptions::new(ConnectionPurpose::Data))
            .await
    }

    pub(super) async fn open_client(&self, role: Role, server: &TestServer) -> TestClient {
        TestClient::start(self.connect(role, server).await.unwrap()).await
    }
}

/// Returns the options for a link to `SERVER` that gives up a handshake after `handshake_timeout`.
pub(super) fn link_options(
    address: SocketAddr,
    purpose: ConnectionPurpose,
    handshake_timeout: Duration,
) -> LinkOptions {
    let session = SessionOptions { handshake_timeout, ..SessionOptions::new(purpose) };
    LinkOptions { address: address.into(), node: SERVER, session, seed: 1, gate: None, stats: Arc::default() }
}

/// Starts a server under a new CA.
pub(super) fn serve<H: RequestHandler + Clone + Send + Sync + 'static>(handler: H) -> (Fixture, TestServer) {
    let fixture = Fixture::new();
    let server = fixture.serve(handler);
    (fixture, server)
}

/// Opens a session from a new endpoint, as a client with the given configuration.
pub(super) async fn dial(config: quinn::ClientConfig, address: SocketAddr) -> Result<Session, SessionError> {
    let endpoint = bind(loopback(), None, None).unwrap();
    connect(&endpoint, config, address, None, &hello(None), SessionOptions::new(ConnectionPurpose::Client)).await
}

pub(super) fn loopback() -> SocketAddr {
    (Ipv4Addr::LOCALHOST, 0).into()
}

pub(super) fn client() -> Role {
    Role::client("app").unwrap()
}

/// A handle to a test server, with the close reasons of its sessions.
#[derive(Clone)]
pub(super) struct TestServer {
    pub(super) address: SocketAddr,
    pub(super) gate: ReadGate,
    pub(super) stats: Arc<TransportStats>,
    pub(super) close_reasons: Arc<Mutex<Vec<String>>>,
}

impl TestServer {
    fn new(endpoint: &quinn::Endpoint) -> Self {
        let address = endpoint.local_addr().unwrap();
        Self { address, gate: ReadGate::default(), stats: Arc::default(), close_reasons: Arc::default() }
    }

    /// Waits until a session has closed, and asserts that a close reason contains `expected`.
    pub(super) async fn assert_closed_with(&self, expected: &str) {
        wait_until("the server's session to close", || !self.close_reasons.lock().unwrap().is_empty()).await;
        let close_reasons = self.close_reasons.lock().unwrap().clone();
        assert!(close_reasons.iter().any(|reason| reason.contains(expected)), "{close_reasons:?}");
    }
}

/// A handler that records a session's replies and close reason.
#[derive(Default)]
pub(super) struct ReplyRecorder {
    pub(super) frames: Mutex<Vec<Frame>>,
    pub(super) close_reason: Mutex<Option<String>>,
}

impl ReplyHandler for ReplyRecorder {
    fn on_frame(&self, frame: Frame) {
        self.frames.lock().unwrap().push(frame);
    }
}

impl ReplyRecorder {
    pub(super) fn len(&self) -> usize {
        self.frames.lock().unwrap().len()
    }

    pub(super) fn close_reason(&self) -> Option<String> {
        self.close_reason.lock().unwrap().clone()
    }
}

/// A test client that records all replies.
pub(super) struct TestClient {
    pub(super) senders: SessionSenders,
    pub(super) received: Arc<ReplyRecorder>,
}

impl TestClient {
    pub(super) async fn start(session: Session) -> Self {
        let (senders, client_session) = session.into_client().await.unwrap();
        let received = Arc::new(ReplyRecorder::default());
        let recorder = received.clone();
        tokio::spawn(async move {
            let error = client_session.run(None, Arc::default(), &*recorder).await;
            *recorder.close_reason.lock().unwrap() = Some(error.to_string());
        });
        Self { senders, received }
    }

    /// Queues a frame, waiting while the send queue is full.
    pub(super) async fn send(&self, class: StreamClass, frame: Bytes) {
        within("space in the send queue", async {
            while let Err(error) = self.senders.send(class, frame.clone()) {
                assert!(matches!(error, SendError::Full { .. }), "{error}; {:?}", self.received.close_reason());
                tokio::task::yield_now().await;
            }
        })
        .await;
    }

    /// Waits until `count` replies have arrived.
    pub(super) async fn wait_for_replies(&self, count: usize) {
        let received = &self.received;
        wait_until(&format!("{count} replies"), || received.len() >= count || received.close_reason().is_some()).await;
        assert!(received.len() >= count, "{} of {count} replies; {:?}", received.len(), received.close_reason());
    }

    /// Waits until the session has closed, and asserts that the reason contains `expected`.
    pub(super) async fn assert_closed_with(&self, expected: &str) {
        wait_until("the end of the session", || self.received.close_reason().is_some()).await;
        let reason = self.received.close_reason().unwrap();
        assert!(reason.contains(expected), "{reason}");
    }
}
