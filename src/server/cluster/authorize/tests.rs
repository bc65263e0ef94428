//! Tests of `server::cluster::authorize`: who is let in beside whom. A member's port is a real one, and so is its
//! sudden end.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use quorate_pki::tls::{quic_client_config, quic_server_config};
use quorate_pki::{Authority, CertTime, Credentials, ExpectedNode};
use quorate_protocol::ring::Member;
use quorate_protocol::types::{ClusterId, DiskId};
use quorate_protocol::wire::PROTOCOL_VERSION;
use quorate_transport::{
    ConnectionPurpose, NodeSecret, SegmentationOffload, SessionError, SessionOptions, TransportStats, accept, bind,
    client_config, connect, server_config,
};

use super::*;

const CLUSTER: ClusterId = ClusterId::new(7);
const ME: NodeId = NodeId::new(1);
const MEMBER: NodeId = NodeId::new(2);
const HOUR: Duration = Duration::from_secs(3600);

/// What the member's process on this disk says first.
fn hello(node: NodeId, disk: u128) -> Hello {
    Hello {
        version_min: PROTOCOL_VERSION,
        version_max: PROTOCOL_VERSION,
        cluster: Some(CLUSTER),
        node: Some(node),
        generation: BootGeneration::new(1),
        disk: DiskId::new(disk),
        process: 0,
        shard_ports: Vec::new(),
        layouts: Vec::new(),
    }
}

fn loopback() -> SocketAddr {
    (Ipv4Addr::LOCALHOST, 0).into()
}

fn credentials(authority: &Authority, node: NodeId) -> Credentials {
    let leaf = authority.issue("x", Role::Node(node), HOUR, CertTime::now()).unwrap();
    Credentials::from_leaf(authority, &leaf, CertTime::now()).unwrap()
}

/// A process of the member: its port, and a session with this node. Dropped, it is gone without a word, as one that was
/// killed.
struct FakeProcess {
    runtime: tokio::runtime::Runtime,
    address: SocketAddr,
}

impl FakeProcess {
    /// Greets this node from a port.
    fn connect(authority: &Authority, from: SocketAddr, to: SocketAddr, disk: u128) -> Result<Self, SessionError> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let address = runtime.block_on(async {
            // Of another disk, so it cannot disown what another process began.
            let secret = NodeSecret::new([u8::try_from(disk).unwrap(); 32]);
            let endpoint = bind(from, None, Some(&secret)).unwrap();
            let crypto = quic_client_config(&credentials(authority, MEMBER), ExpectedNode::Node(ME)).unwrap();
            let config = client_config(crypto, ConnectionPurpose::Control, SegmentationOffload::On);
            let options = SessionOptions::new(ConnectionPurpose::Control);
            let session = connect(&endpoint, config, to, Some(ME), &hello(MEMBER, disk), options).await?;
            // The session lasts as long as somebody has it.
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
        // Its tasks are dropped where they stand; the endpoint's driver with them, so nothing is sent any more.
        drop(self.runtime);
        self.address
    }
}

/// Accepts with the policy under test, as the control endpoint does.
async fn accept_all(endpoint: quinn::Endpoint, authorizer: RosterAuthorizer) {
    let mut sessions = Vec::new();
    while let Some(incoming) = endpoint.accept().await {
        let (ours, options) = (hello(ME, 1), SessionOptions::new(ConnectionPurpose::Control));
        if let Ok(session) = accept(incoming, &ours, &authorizer, options, &TransportStats::default()).await {
            authorizer.register_session(session.peer());
            sessions.push(session);
        }
    }
}

fn authorizer() -> RosterAuthorizer {
    let member = |(id, port): (NodeId, u16)| Member {
        id,
        name: format!("n{port}"),
        zone: String::new(),
        weight: 1,
        address: ([127, 0, 0, 1], port).into(),
    };
    let authorizer = RosterAuthorizer::new(ME);
    authorizer.set_roster(Roster::new([(ME, 1), (MEMBER, 2)].map(member).to_vec()).unwrap(), MemberRegistry::default());
    authorizer
}

/// Whoever replaced a node's disk had the new process refused for 12 s, as the double of one that was gone.
#[test]
fn successor_on_the_same_port_is_let_in_at_once_and_a_double_elsewhere_is_not() {
    let authority = Authority::generate(CLUSTER, 10 * HOUR, CertTime::now()).unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let authorizer = authorizer();
    let address = runtime.block_on(async {
        let crypto = quic_server_config(&credentials(&authority, ME)).unwrap();
        let endpoint =
            bind(loopback(), Some(server_config(crypto, ConnectionPurpose::Control, SegmentationOffload::On)), None)
                .unwrap();
        let address = endpoint.local_addr().unwrap();
        tokio::spawn(accept_all(endpoint, authorizer.clone()));
        address
    });
    let connect_from = |from, disk| FakeProcess::connect(&authority, from, address, disk);

    let first = connect_from(loopback(), 1).unwrap();
    let error = connect_from(loopback(), 2).map(|_| ()).unwrap_err().to_string();
    assert!(error.contains("another process of node"), "{error}");
    let port = first.kill();
    let error = connect_from(loopback(), 2).map(|_| ()).unwrap_err().to_string();
    assert!(error.contains("another process of node"), "nobody knows yet that the first is gone: {error}");

    let second = connect_from(port, 2).unwrap();
    let sessions = authorizer.lock().processes[&MEMBER].connections.len();
    assert_eq!(sessions, 1, "that of the process that is gone is not counted any more");
    let error = connect_from(loopback(), 1).map(|_| ()).unwrap_err().to_string();
    assert!(error.contains("another process of node"), "{error}");
    second.kill();
}
