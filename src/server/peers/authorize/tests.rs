//! Tests of duplicate process detection, with real UDP sockets and abruptly killed peers.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use quorate_pki::tls::{quic_client_config, quic_server_config};
use quorate_pki::{Authority, CertTime, Credentials, ExpectedNode};
use quorate_protocol::ring::{LayoutId, Roster};
use quorate_protocol::types::{ClusterId, DiskId};
use quorate_transport::{
    ConnectionPurpose, NodeSecret, SessionError, SessionOptions, TransportStats, accept, bind, client_config, connect,
    server_config,
};

use super::*;

const CLUSTER: ClusterId = ClusterId::new(7);
const ME: NodeId = NodeId::new(1);
const MEMBER: NodeId = NodeId::new(2);
const HOUR: Duration = Duration::from_secs(3600);

/// Returns the `Hello` of a process with the given node and disk IDs.
fn hello(node: NodeId, disk: u128) -> Hello {
    Hello { node: Some(node), generation: BootGeneration::new(1), disk: DiskId::new(disk), ..Hello::of_client(CLUSTER) }
}

fn loopback() -> SocketAddr {
    (Ipv4Addr::LOCALHOST, 0).into()
}

fn credentials(ca: &Authority, node: NodeId) -> Credentials {
    let leaf = ca.issue("x", Role::Node(node), HOUR, CertTime::now()).unwrap();
    Credentials::from_leaf(ca, &leaf, CertTime::now()).unwrap()
}

/// A simulated member process with its own port and session. Dropping it sends no close frame, as with SIGKILL.
struct FakeProcess {
    runtime: tokio::runtime::Runtime,
    address: SocketAddr,
}

impl FakeProcess {
    /// Binds `from` and completes a handshake with the node at `to`.
    fn connect(ca: &Authority, from: SocketAddr, to: SocketAddr, disk: u128) -> Result<Self, SessionError> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let address = runtime.block_on(async {
            // Each disk has its own secret, so this process cannot reset the connections of its predecessor.
            let secret = NodeSecret::new([u8::try_from(disk).unwrap(); 32]);
            let endpoint = bind(from, None, Some(&secret)).unwrap();
            let crypto = quic_client_config(&credentials(ca, MEMBER), ExpectedNode::Node(ME)).unwrap();
            let config = client_config(crypto, ConnectionPurpose::Control);
            let options = SessionOptions::new(ConnectionPurpose::Control);
            let session = connect(&endpoint, config, to, Some(ME), &hello(MEMBER, disk), options).await?;
            // The task below keeps the session open.
            let address = endpoint.local_addr().unwrap();
            tokio::spawn(async move {
                std::future::pending::<()>().await;
                drop((endpoint, session));
            });
            Ok::<_, SessionError>(address)
        })?;
        Ok(Self { runtime, address })
    }

    fn kill(self) -> SocketAddr {
        // Dropping the runtime also drops the endpoint driver, so no more packets are sent.
        drop(self.runtime);
        self.address
    }
}

/// Accepts connections with `authorizer`, as the control port does.
async fn accept_all(endpoint: quinn::Endpoint, authorizer: RosterAuthorizer) {
    let mut sessions = Vec::new();
    while let Some(incoming) = endpoint.accept().await {
        let (ours, options) = (hello(ME, 1), SessionOptions::new(ConnectionPurpose::Control));
        if let Ok(session) = accept(incoming, &ours, &authorizer, options, &TransportStats::default()).await {
            authorizer.track_connection(session.peer());
            authorizer.register_session(session.peer());
            sessions.push(session);
        }
    }
}

fn authorizer() -> RosterAuthorizer {
    let authorizer = RosterAuthorizer::new(ME, hello(ME, 1).process_id(), Arc::default());
    let roster = Roster::sample([1, 2]);
    authorizer.set_members(MemberRegistry::default().with_roster(LayoutId::default(), &roster));
    authorizer
}

/// Starts a control port, and returns its address.
fn listen(runtime: &tokio::runtime::Runtime, ca: &Authority, authorizer: &RosterAuthorizer) -> SocketAddr {
    let _context = runtime.enter();
    let crypto = quic_server_config(&credentials(ca, ME)).unwrap();
    let endpoint = bind(loopback(), Some(server_config(crypto, ConnectionPurpose::Control)), None).unwrap();
    let address = endpoint.local_addr().unwrap();
    tokio::spawn(accept_all(endpoint, authorizer.clone()));
    address
}

fn node(id: NodeId) -> Identity {
    Identity { cluster: CLUSTER, role: Role::Node(id) }
}

fn recorded(authorizer: &RosterAuthorizer) -> Vec<SocketAddr> {
    authorizer.rejected.clones_of(MEMBER, Instant::now())
}

#[test]
fn rejected_process_is_a_clone_only_if_the_accepted_one_keeps_running() {
    let ca = Authority::generate(CLUSTER, 10 * HOUR, CertTime::now()).unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let authorizer = authorizer();
    let first = FakeProcess::connect(&ca, loopback(), listen(&runtime, &ca, &authorizer), 1).unwrap();
    let started = Instant::now();
    while !authorizer.is_connected(MEMBER, hello(MEMBER, 1).process_id()) {
        assert!(started.elapsed() < Duration::from_secs(60), "the session should be registered");
        std::thread::yield_now();
    }
    let accepted = authorizer.lock().processes[&MEMBER].clone();
    let [clone, moved] = [2, 3].map(|host| SocketAddr::from(([10, 0, 0, host], 1)));
    runtime.block_on(authorizer.clone().record_if_clone(MEMBER, clone, accepted.clone()));
    first.kill();
    runtime.block_on(authorizer.clone().record_if_clone(MEMBER, moved, accepted));
    assert_eq!(recorded(&authorizer), [clone]);
}

/// Regression test: a clone took the member's place as soon as the member restarted.
#[test]
fn member_with_a_clone_is_accepted_only_at_its_previous_or_listed_address() {
    let authorizer = authorizer();
    let [member, clone, other] = [7001, 7002, 7003].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
    let attempt = |disk, from| authorizer.authorize_hello(&node(MEMBER), &hello(MEMBER, disk), from);
    attempt(1, member).unwrap();
    authorizer.record(MEMBER, RejectionReason::Clone, clone);
    for from in [clone, other] {
        assert!(attempt(2, from).unwrap_err().contains("stop both"));
    }
    assert_eq!(recorded(&authorizer), [clone], "a member that has moved must not keep itself out");
    attempt(3, member).unwrap();
    authorizer.authorize_process(MEMBER, &hello(MEMBER, 4), other, Contact::Listed).unwrap();
    attempt(4, other).unwrap();
}

#[test]
fn first_process_at_an_unlisted_address_waits_for_the_dial() {
    let authorizer = authorizer();
    let attempt = || authorizer.authorize_hello(&node(MEMBER), &hello(MEMBER, 1), ([10, 0, 0, 1], 1).into());
    assert!(attempt().unwrap_err().contains("listed address"));
    *authorizer.lock().first_attempts.get_mut(&MEMBER).unwrap() -= DIAL_HEAD_START;
    attempt().unwrap();
}

#[test]
fn own_certificate_is_a_clone_only_in_another_process() {
    let authorizer = authorizer();
    for (disk, clones) in [(1, 0), (2, 1)] {
        authorizer.authorize_hello(&node(ME), &hello(ME, disk), loopback()).unwrap_err();
        assert_eq!(authorizer.rejected.clones_of(ME, Instant::now()).len(), clones);
    }
}

#[test]
fn peer_cannot_forge_a_revocation_in_its_close_reason() {
    let text = PeerError::Revoked(node(MEMBER)).to_string();
    assert_eq!(revoked_role(&SessionError::ConnectionLost(format!("rejected by the peer: {text}"))), None);
    assert_eq!(revoked_role(&SessionError::ConnectionLost(text)), Some(Role::Node(MEMBER)));
}

/// Regression test: after a disk replacement, the new process was rejected for 12 s as a duplicate of the dead one.
#[test]
fn second_process_is_accepted_only_after_the_first_has_exited() {
    let ca = Authority::generate(CLUSTER, 10 * HOUR, CertTime::now()).unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let authorizer = authorizer();
    let address = listen(&runtime, &ca, &authorizer);
    let connect_from = |from, disk| FakeProcess::connect(&ca, from, address, disk);

    let first = connect_from(loopback(), 1).unwrap();
    let error = connect_from(loopback(), 2).map(|_| ()).unwrap_err().to_string();
    assert!(error.contains("another process of node"), "{error}");
    let port = first.kill();
    let error = connect_from(loopback(), 2).map(|_| ()).unwrap_err().to_string();
    assert!(error.contains("another process of node"), "the killed process should still appear connected: {error}");

    let second = connect_from(port, 2).unwrap();
    let sessions = authorizer.lock().processes[&MEMBER].connections.len();
    assert_eq!(sessions, 1, "the killed process's session should be forgotten");
    let error = connect_from(loopback(), 1).map(|_| ()).unwrap_err().to_string();
    assert!(error.contains("another process of node"), "{error}");

    let expire_probe =
        || authorizer.lock().processes.get_mut(&MEMBER).unwrap().probe.as_mut().unwrap().0 -= PROBE_TIMEOUT;
    let is_acknowledged = || {
        let process = &authorizer.lock().processes[&MEMBER];
        process.connections[0].stats().frame_rx.acks > process.probe.unwrap().1
    };
    let started = Instant::now();
    while !is_acknowledged() {
        assert!(started.elapsed() < Duration::from_secs(60), "the running process should acknowledge the probe");
        std::thread::yield_now();
    }
    expire_probe();
    assert!(connect_from(loopback(), 1).is_err(), "a process that acknowledges probes is never replaced");
    second.kill();
    // A last acknowledgment may still be in flight, which restarts the probe.
    let is_accepted = |_| {
        expire_probe();
        // On a slow machine, the earlier attempts have been recorded as those of a clone.
        for clone in recorded(&authorizer) {
            authorizer.rejected.forget(MEMBER, clone, Instant::now());
        }
        connect_from(loopback(), 1).is_ok()
    };
    assert!((0..3).any(is_accepted), "a killed process should be replaced before its idle timeout");
}
