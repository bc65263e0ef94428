//! Tests of the session handshake and its error messages.

use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_pki::tls::{ALPN_HTTP, SERVER_NAME, client_config as tls_client_config};
use quorate_pki::{CertTime, Credentials, ExpectedNode, Identity, Role};
use quorate_protocol::ring::LayoutId;
use quorate_protocol::types::{ClusterId, DiskId, NodeId};
use quorate_protocol::wire::{Frame, Header, Hello, Kind, encode_control};

use super::fixture::*;
use crate::*;

/// Asserts that the handshake failed and that both sides report `expected`.
async fn assert_both_report(server: &TestServer, result: Result<Session, SessionError>, expected: &str) {
    let error = result.expect_err("the handshake should fail").to_string();
    assert!(error.contains(expected), "{error}");
    server.assert_closed_with(expected).await;
}

#[tokio::test]
async fn handshake_identifies_the_server_for_every_role() {
    let (fixture, server) = serve(echo);
    for role in [Role::Node(PEER), client(), Role::admin("ops").unwrap()] {
        let session = fixture.connect(role, &server).await.unwrap();
        assert_eq!(session.peer().node(), Some(SERVER));
        assert_eq!(session.peer().hello(), &hello(Some(SERVER)));
        assert_eq!(session.peer().version(), quorate_protocol::wire::PROTOCOL_VERSION);
    }
    assert_eq!(server.stats.snapshot().sessions, 3);
}

#[tokio::test]
async fn peer_from_another_cluster_is_rejected() {
    let (fixture, server) = serve(echo);
    let wrong = Hello { cluster: Some(ClusterId::new(99)), ..hello(Some(PEER)) };
    let result = fixture.connect_with_hello(Role::Node(PEER), &server, &wrong).await;
    let expected = format!("the peer belongs to cluster {}, this process to {CLUSTER}", ClusterId::new(99));
    assert_both_report(&server, result, &expected).await;
    assert_eq!(server.stats.snapshot().sessions_rejected, 1);
}

#[tokio::test]
async fn client_validates_the_hello_of_the_server() {
    let fixture = Fixture::new();
    // Only the connecting side can detect this mismatch.
    let wrong = hello(Some(NodeId::new(5)));
    let server = fixture.serve_with(SessionOptions::new(ConnectionPurpose::Data), wrong, allow_all, echo);
    let result = fixture.connect(Role::Node(PEER), &server).await;
    let expected =
        format!("the peer identifies as node {}, but its certificate belongs to node {SERVER}", NodeId::new(5));
    assert_both_report(&server, result, &expected).await;
}

#[tokio::test]
async fn node_without_a_cluster_completes_the_handshake() {
    let (fixture, server) = serve(echo);
    let no_cluster = Hello { cluster: None, ..hello(Some(PEER)) };
    fixture.connect_with_hello(Role::Node(PEER), &server, &no_cluster).await.unwrap();
}

#[tokio::test]
async fn hello_that_contradicts_the_certificate_is_rejected() {
    let (fixture, server) = serve(echo);
    for (role, node, expected) in [
        (
            Role::Node(PEER),
            Some(SERVER),
            format!("identifies as node {SERVER}, but its certificate belongs to node {PEER}"),
        ),
        (Role::Node(PEER), None, format!("identifies as a client, but its certificate belongs to node {PEER}")),
        (client(), Some(PEER), format!("identifies as node {PEER}, but its certificate belongs to client app")),
    ] {
        let result = fixture.connect_with_hello(role, &server, &hello(node)).await;
        assert_both_report(&server, result, &expected).await;
    }
}

#[tokio::test]
async fn disjoint_version_ranges_are_rejected() {
    let (fixture, server) = serve(echo);
    let newer = Hello { version_min: 12, version_max: 13, ..hello(Some(PEER)) };
    let result = fixture.connect_with_hello(Role::Node(PEER), &server, &newer).await;
    assert_both_report(
        &server,
        result,
        "no common protocol version: the peer supports 12 to 13, this process 10 to 11",
    )
    .await;
}

/// The first frames of a node and of the command line of quorate 0.4.0, captured from its binary.
const HELLOS_OF_0_4_0: [&str; 2] = [
    "0000006e0701000000000000000000000000000000000000000000000000000000000000080901dcfe92dfb38287dae2e6a9fbda93f08d\
     bad2010191ccc1d09a9691f296dbea8bf4efb1ecd5e10301b79aeccf94bddaf6f3afb5e6c392dfcad323b1cd84a9b292fab28e010189d6\
     01000000",
    "0000003e0701000000000000000000000000000000000000000000000000000000000000080901dcfe92dfb38287dae2e6a9fbda93f08d\
     bad2010000000000000000",
];
const REMEDY: &str = "the peer supports 8 to 9, this process 10 to 11; upgrade the older one, as \"Versions and \
                      upgrades\" in the manual describes";

fn from_hex(text: &str) -> Bytes {
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect()
}

#[tokio::test]
async fn hello_of_0_4_0_is_refused_and_both_sides_get_the_remedy() {
    for captured in HELLOS_OF_0_4_0.map(from_hex) {
        let fixture = Fixture::new();
        let server = fixture.serve(echo);
        let connection = connect_without_hello(&fixture, &server).await;
        let (mut send, _receive) = connection.open_bi().await.unwrap();
        send.write_chunk(captured).await.unwrap();
        let reason = describe_close(&within("the refusal", connection.closed()).await);
        assert!(reason.contains("no common protocol version") && reason.ends_with(REMEDY), "{reason}");
        server.assert_closed_with(REMEDY).await;
    }
}

/// Quorate 0.4.0 can log the versions of a later release only if it can decode that release's `Hello`.
#[test]
fn hello_is_still_encoded_as_by_0_4_0() {
    for captured in HELLOS_OF_0_4_0.map(from_hex) {
        let hello = Hello::decode(&captured[quorate_protocol::wire::HEADER_BYTES..]).unwrap();
        let header = Header::new(Kind::Hello, 0, 0, LayoutId::default());
        assert_eq!(Frame::new(header, encode_control(&hello)).to_bytes(), captured);
    }
}

#[tokio::test]
async fn highest_common_version_is_negotiated() {
    let fixture = Fixture::new();
    let wide = Hello { version_min: 10, version_max: 14, ..hello(Some(SERVER)) };
    let server = fixture.serve_with(SessionOptions::new(ConnectionPurpose::Data), wide, allow_all, echo);
    let wide = Hello { version_min: 10, version_max: 13, ..hello(Some(PEER)) };
    let session = fixture.connect_with_hello(Role::Node(PEER), &server, &wide).await.unwrap();
    assert_eq!(session.peer().version(), 13);
}

#[tokio::test]
async fn unauthorized_peer_receives_the_reason() {
    let fixture = Fixture::new();
    let policy = |identity: &Identity| Err(format!("{} is not on the roster", identity.role));
    let server = fixture.serve_with(SessionOptions::new(ConnectionPurpose::Data), hello(Some(SERVER)), policy, echo);
    let result = fixture.connect(Role::Node(PEER), &server).await;
    assert_both_report(&server, result, &format!("node {PEER} is not on the roster")).await;
}

#[derive(Clone)]
struct OneDisk;

impl AuthPolicy for OneDisk {
    fn authorize(&self, _: &Identity) -> Result<(), String> {
        Ok(())
    }

    fn authorize_hello(&self, identity: &Identity, hello: &Hello, _: SocketAddr) -> Result<(), String> {
        if hello.disk == DiskId::new(1) { Ok(()) } else { Err(format!("{} runs twice", identity.role)) }
    }
}

#[tokio::test]
async fn policy_can_reject_a_peer_based_on_its_hello() {
    let fixture = Fixture::new();
    let server = fixture.serve_with(SessionOptions::new(ConnectionPurpose::Data), hello(Some(SERVER)), OneDisk, echo);
    fixture.connect(Role::Node(PEER), &server).await.unwrap();
    let copied = Hello { disk: DiskId::new(2), ..hello(Some(PEER)) };
    let result = fixture.connect_with_hello(Role::Node(PEER), &server, &copied).await;
    assert_both_report(&server, result, &format!("node {PEER} runs twice")).await;
}

#[tokio::test]
async fn unexpected_node_is_rejected() {
    let (fixture, server) = serve(echo);
    let endpoint = bind(loopback(), None, None).unwrap();
    let config = fixture.client_config(client(), ConnectionPurpose::Client);
    let options = SessionOptions::new(ConnectionPurpose::Client);
    let result = connect(&endpoint, config, server.address, Some(PEER), &hello(None), options).await;
    assert_both_report(&server, result, &format!("the peer is node {SERVER} but node {PEER} was expected")).await;
}

/// Returns a connection that has completed TLS but sent no `Hello`.
async fn connect_without_hello(fixture: &Fixture, server: &TestServer) -> quinn::Connection {
    let endpoint = bind(loopback(), None, None).unwrap();
    let config = fixture.client_config(client(), ConnectionPurpose::Client);
    endpoint.connect_with(config, server.address, SERVER_NAME).unwrap().await.unwrap()
}

#[tokio::test]
async fn hello_of_a_later_version_with_more_fields_is_accepted() {
    let (fixture, server) = serve(echo);
    let later = encode_control(&(Hello { version_max: u8::MAX, ..hello(None) }, "a new field"));
    let connection = connect_without_hello(&fixture, &server).await;
    let (mut send, mut receive) = connection.open_bi().await.unwrap();
    send.write_chunk(frame(Kind::Hello, 0, later)).await.unwrap();
    let expected = encode_control(&hello(Some(SERVER)));
    let mut reply = vec![0; quorate_protocol::wire::HEADER_BYTES + expected.len()];
    within("the reply", receive.read_exact(&mut reply)).await.unwrap();
    assert!(reply.ends_with(&expected));
}

#[tokio::test]
async fn connection_without_a_hello_is_closed_at_the_deadline() {
    let fixture = Fixture::new();
    let options = SessionOptions {
        handshake_timeout: Duration::from_millis(300),
        ..SessionOptions::new(ConnectionPurpose::Data)
    };
    let server = fixture.serve_with(options, hello(Some(SERVER)), allow_all, echo);
    let started = Instant::now();
    let connection = connect_without_hello(&fixture, &server).await;
    let error = describe_close(&within("the close", connection.closed()).await);
    assert!(error.contains("no hello frame within 300 ms"), "{error}");
    assert!(started.elapsed() >= options.handshake_timeout);
    server.assert_closed_with("no hello frame within 300 ms").await;
}

#[tokio::test]
async fn invalid_first_frame_closes_the_connection() {
    let (fixture, server) = serve(echo);
    let cut = frame(Kind::Hello, 0, vec![0; 100]).slice(..60);
    for (bytes, expected) in [
        (frame(Kind::Get, 1, &b"hm"[..]), "the first frame must be a hello, but its kind is 32"),
        (frame(Kind::Hello, 0, &b"\xff\xff"[..]), "malformed frame: the hello message is malformed"),
        (cut, "malformed frame: the frame is truncated in its hello field"),
        (frame(Kind::Hello, 0, vec![0; 70_000]), "exceeds the limit of 65536 bytes"),
        (Bytes::from_static(&[0, 0, 0, 3, 1, 1, 1, 1]), "malformed frame: the frame has an invalid length: 3"),
    ] {
        let connection = connect_without_hello(&fixture, &server).await;
        let (mut send, _receive) = connection.open_bi().await.unwrap();
        send.write_chunk(bytes).await.unwrap();
        send.finish().unwrap();
        let error = describe_close(&within(expected, connection.closed()).await);
        assert!(error.contains(expected), "{error}");
    }
    assert_eq!(server.stats.snapshot().frames_malformed, 5);
    fixture.connect(Role::Node(PEER), &server).await.unwrap();
}

#[tokio::test]
async fn connecting_to_an_unresponsive_address_times_out() {
    let fixture = Fixture::new();
    let unresponsive = UdpSocket::bind(loopback()).unwrap();
    let endpoint = bind(loopback(), None, None).unwrap();
    let options = SessionOptions {
        handshake_timeout: Duration::from_millis(200),
        ..SessionOptions::new(ConnectionPurpose::Client)
    };
    let config = fixture.client_config(client(), ConnectionPurpose::Client);
    let result = connect(&endpoint, config, unresponsive.local_addr().unwrap(), None, &hello(None), options).await;
    assert_eq!(result.unwrap_err(), SessionError::Unreachable(options.handshake_timeout));
}

#[tokio::test]
async fn certificate_from_another_ca_is_rejected_with_a_reason() {
    let (fixture, other_ca) = (Fixture::new(), Fixture::new());
    let server = fixture.serve(echo);
    // The connecting side rejects first and sends the reason to the accepting side.
    let error = other_ca.connect(client(), &server).await.unwrap_err().to_string();
    assert!(error.contains("is not signed by a trusted CA; both ends need the same ca.crt"), "{error}");
    server.assert_closed_with("both ends need the same ca.crt").await;
}

#[tokio::test]
async fn expired_client_certificate_is_rejected_with_a_reason() {
    let (fixture, server) = serve(echo);
    let then = CertTime::now().before(2 * HOUR);
    let leaf = fixture.authority.issue("x", client(), HOUR, then).unwrap();
    let expired = Credentials::from_leaf(&fixture.authority, &leaf, then).unwrap();
    let crypto = quorate_pki::tls::quic_client_config(&expired, ExpectedNode::AnyNode).unwrap();
    let config = client_config(crypto, ConnectionPurpose::Client);
    let error = dial(config, server.address).await.unwrap_err().to_string();
    assert!(error.contains("rejected by the peer:"), "{error}");
    assert!(error.contains("expired at"), "{error}");
}

#[tokio::test]
async fn wrong_alpn_protocol_is_rejected_with_a_reason() {
    let (fixture, server) = serve(echo);
    let tls = tls_client_config(&fixture.credentials(client()), ALPN_HTTP, ExpectedNode::AnyNode).unwrap();
    let config = client_config(tls.try_into().unwrap(), ConnectionPurpose::Client);
    let error = dial(config, server.address).await.unwrap_err().to_string();
    assert!(error.contains("rejected by the peer: incompatible application protocol"), "{error}");
    server.assert_closed_with("rejected the peer: incompatible application protocol").await;
}
