//! TLS handshake tests: in memory for each rejection, and over loopback QUIC for the behavior of quinn.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Mutex;
use std::time::Duration;

use quorate_protocol::types::{ClusterId, NodeId};
use rcgen::ExtendedKeyUsagePurpose;
use rustls::client::{ClientSessionStore, Tls12ClientSessionValue, Tls13ClientSessionValue};
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::kx_group::{SECP256R1, SECP384R1, X25519, X25519MLKEM768};
use rustls::{ClientConnection, HandshakeKind, NamedGroup, ServerConnection};
use rustls_pki_types::ServerName;

use super::*;
use crate::authority::{Authority, Leaf};
use crate::time::CertTime;

const CLUSTER: ClusterId = ClusterId::new(7);
const OTHER: ClusterId = ClusterId::new(8);
const N1: NodeId = NodeId::new(1);
const N2: NodeId = NodeId::new(2);
const HOUR: Duration = Duration::from_secs(3600);
/// Time after which a waiting test fails.
const DEADLINE: Duration = Duration::from_secs(10);

fn authority(cluster: ClusterId) -> Authority {
    Authority::generate(cluster, 10 * HOUR, CertTime::now()).unwrap()
}

fn credentials(authority: &Authority, role: Role) -> Credentials {
    let leaf = authority.issue("x", role, HOUR, CertTime::now()).unwrap();
    Credentials::from_leaf(authority, &leaf, CertTime::now()).unwrap()
}

fn node(authority: &Authority, id: NodeId) -> Credentials {
    credentials(authority, Role::Node(id))
}

fn client(authority: &Authority) -> Credentials {
    credentials(authority, Role::client("app").unwrap())
}

/// Returns credentials whose certificate was valid when loaded but expired an hour ago.
fn expired(authority: &Authority, role: Role) -> Credentials {
    let then = CertTime::now().before(2 * HOUR);
    let leaf = authority.issue("x", role, HOUR, then).unwrap();
    Credentials::from_leaf(authority, &leaf, then).unwrap()
}

/// Returns a server configuration that presents an arbitrary certificate, as an attacker could.
fn rogue_server(trusting: &Credentials, leaf: &Leaf) -> ServerConfig {
    let key = crate::provider::certified_key(vec![leaf.certificate().clone()], leaf.key());
    let Ok(key) = key else { panic!("the certificate does not match its key") };
    let mut config = server_config(trusting, ALPN_QUIC).unwrap();
    config.cert_resolver = Arc::new(SingleCertAndKey::from(key));
    config
}

/// The side that rejected a handshake, with its error message.
#[derive(Debug, PartialEq)]
enum HandshakeFailure {
    ByClient(String),
    ByServer(String),
}

/// Runs a handshake in memory and returns whether it was full or resumed.
fn handshake(client: ClientConfig, server: ServerConfig) -> Result<HandshakeKind, HandshakeFailure> {
    handshake_shared(&Arc::new(client), &Arc::new(server))
}

/// Runs a handshake in memory and returns both ends of the connection.
fn connect(
    client: &Arc<ClientConfig>,
    server: &Arc<ServerConfig>,
) -> Result<(ClientConnection, ServerConnection), HandshakeFailure> {
    let name = ServerName::try_from(SERVER_NAME).unwrap();
    let mut client = ClientConnection::new(client.clone(), name).unwrap();
    let mut server = ServerConnection::new(server.clone()).unwrap();
    while client.wants_write() || server.wants_write() {
        transfer(|to| client.write_tls(to), |from| server.read_tls(from));
        server.process_new_packets().map_err(|e| HandshakeFailure::ByServer(e.to_string()))?;
        transfer(|to| server.write_tls(to), |from| client.read_tls(from));
        client.process_new_packets().map_err(|e| HandshakeFailure::ByClient(e.to_string()))?;
    }
    assert!(!client.is_handshaking() && !server.is_handshaking());
    Ok((client, server))
}

fn handshake_shared(client: &Arc<ClientConfig>, server: &Arc<ServerConfig>) -> Result<HandshakeKind, HandshakeFailure> {
    let (client, server) = connect(client, server)?;
    assert_eq!(client.protocol_version(), Some(rustls::ProtocolVersion::TLSv1_3));
    let suite = client.negotiated_cipher_suite().unwrap().suite();
    assert_eq!(suite, rustls::CipherSuite::TLS13_AES_128_GCM_SHA256);
    assert_eq!(server.server_name(), None, "a server name was sent");
    assert!(chain_identity(server.peer_certificates()).is_ok());
    assert!(matches!(chain_identity(client.peer_certificates()), Ok(Identity { role: Role::Node(_), .. })));
    Ok(client.handshake_kind().unwrap())
}

/// Moves all pending TLS bytes from one side to the other.
fn transfer(
    mut write: impl FnMut(&mut dyn io::Write) -> io::Result<usize>,
    mut read: impl FnMut(&mut dyn io::Read) -> io::Result<usize>,
) {
    let mut wire = Vec::new();
    while write(&mut wire).unwrap() > 0 {}
    let mut rest = wire.as_slice();
    while !rest.is_empty() {
        read(&mut rest).unwrap();
    }
}

#[track_caller]
fn assert_client_rejects(client: &Credentials, expected: ExpectedNode, server: ServerConfig, message: &str) {
    let client = client_config(client, ALPN_QUIC, expected).unwrap();
    match handshake(client, server) {
        Err(HandshakeFailure::ByClient(text)) => assert!(text.contains(message), "{text}"),
        other => panic!("{other:?}"),
    }
}

#[track_caller]
fn assert_server_rejects(client: ClientConfig, server: &Credentials, message: &str) {
    match handshake(client, server_config(server, ALPN_QUIC).unwrap()) {
        Err(HandshakeFailure::ByServer(text)) => assert!(text.contains(message), "{text}"),
        other => panic!("{other:?}"),
    }
}

#[test]
fn handshake_with_the_expected_node_succeeds_for_every_role() {
    let authority = authority(CLUSTER);
    let server = node(&authority, N1);
    for role in [Role::Node(N2), Role::client("app").unwrap(), Role::admin("ops").unwrap()] {
        let client = credentials(&authority, role);
        for expected in [ExpectedNode::Node(N1), ExpectedNode::AnyNode] {
            let client = client_config(&client, ALPN_QUIC, expected).unwrap();
            assert_eq!(handshake(client, server_config(&server, ALPN_QUIC).unwrap()), Ok(HandshakeKind::Full));
        }
    }
}

/// Returns the configuration of each kind of listener, with the ALPN name that it expects.
fn listener_configs(node: &Credentials) -> [(Arc<ServerConfig>, &'static [u8]); 3] {
    [
        (Arc::new(server_config(node, ALPN_QUIC).unwrap()), ALPN_QUIC),
        (Arc::new(optional_client_auth_server_config(node).unwrap()), ALPN_HTTP),
        (Arc::new(no_client_auth_server_config(node).unwrap()), ALPN_HTTP),
    ]
}

fn negotiated_group(connection: &ClientConnection) -> NamedGroup {
    connection.negotiated_key_exchange_group().unwrap().name()
}

#[test]
fn every_listener_negotiates_the_hybrid_key_exchange_in_one_round_trip() {
    let authority = authority(CLUSTER);
    for (server, alpn) in listener_configs(&node(&authority, N1)) {
        let client = client_config(&client(&authority), alpn, ExpectedNode::Node(N1)).unwrap();
        let (connection, _) = connect(&Arc::new(client), &server).unwrap();
        assert_eq!(negotiated_group(&connection), NamedGroup::X25519MLKEM768);
        assert_eq!(connection.handshake_kind(), Some(HandshakeKind::Full));
    }
}

#[test]
fn every_listener_picks_a_classical_key_exchange_only_if_it_must() {
    let authority = authority(CLUSTER);
    let credentials = client(&authority);
    let offers = [vec![X25519], vec![SECP256R1], vec![SECP384R1], vec![X25519, X25519MLKEM768]];
    for (server, alpn) in listener_configs(&node(&authority, N1)) {
        for kx_groups in offers.clone() {
            let expected = kx_groups.last().unwrap().name();
            let provider = CryptoProvider { kx_groups, ..Arc::unwrap_or_clone(provider()) };
            let verifier = NodeVerifier { trust: credentials.trust(), expected: ExpectedNode::Node(N1) };
            let mut client = ClientConfig::builder_with_provider(Arc::new(provider))
                .with_protocol_versions(&[&rustls::version::TLS13])
                .unwrap()
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(verifier))
                .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(credentials.key().clone())));
            client.alpn_protocols = vec![alpn.to_vec()];
            let (connection, _) = connect(&Arc::new(client), &server).unwrap();
            assert_eq!(negotiated_group(&connection), expected);
        }
    }
}

/// Release 0.5.0 has these key exchanges.
#[test]
fn client_needs_no_further_round_trip_for_a_classical_server() {
    let authority = authority(CLUSTER);
    let provider = CryptoProvider { kx_groups: vec![SECP384R1, X25519, SECP256R1], ..Arc::unwrap_or_clone(provider()) };
    let server = ServerConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(node(&authority, N1).key().clone())));
    let client = client_config(&client(&authority), ALPN_HTTP, ExpectedNode::Node(N1)).unwrap();
    let (connection, _) = connect(&Arc::new(client), &Arc::new(server)).unwrap();
    assert_eq!(negotiated_group(&connection), NamedGroup::secp384r1);
    assert_eq!(connection.handshake_kind(), Some(HandshakeKind::Full));
}

#[test]
fn client_rejects_an_unexpected_node() {
    let authority = authority(CLUSTER);
    let server = server_config(&node(&authority, N2), ALPN_QUIC).unwrap();
    let message = format!("the peer is node {N2} but {N1} was expected at this address");
    assert_client_rejects(&client(&authority), ExpectedNode::Node(N1), server, &message);
}

#[test]
fn client_rejects_another_trust_domain() {
    let (ours, theirs) = (authority(CLUSTER), authority(OTHER));
    let server = server_config(&node(&theirs, N1), ALPN_QUIC).unwrap();
    let message = format!("the peer's certificate belongs to cluster {OTHER}, expected {CLUSTER}");
    assert_client_rejects(&client(&ours), ExpectedNode::AnyNode, server, &message);
}

#[test]
fn client_rejects_same_cluster_id_signed_by_another_ca() {
    let (ours, theirs) = (authority(CLUSTER), authority(CLUSTER));
    let server = server_config(&node(&theirs, N1), ALPN_QUIC).unwrap();
    assert_client_rejects(&client(&ours), ExpectedNode::Node(N1), server, "is not signed by a trusted CA");
}

#[test]
fn client_rejects_another_trust_domain_signed_by_its_ca() {
    let authority = authority(CLUSTER);
    let uri = Identity { cluster: OTHER, role: Role::Node(N1) }.to_string();
    let forged = authority.forge(&[&uri], &[ExtendedKeyUsagePurpose::ServerAuth]);
    let server = rogue_server(&node(&authority, N1), &forged);
    assert_client_rejects(&client(&authority), ExpectedNode::AnyNode, server, "belongs to cluster");
}

#[test]
fn client_rejects_an_expired_node_certificate() {
    let authority = authority(CLUSTER);
    let server = expired(&authority, Role::Node(N1));
    let message = format!("expired at {}", server.not_after());
    let server = server_config(&server, ALPN_QUIC).unwrap();
    assert_client_rejects(&client(&authority), ExpectedNode::Node(N1), server, &message);
}

#[test]
fn client_rejects_a_server_with_a_client_or_admin_certificate() {
    let authority = authority(CLUSTER);
    let honest = node(&authority, N1);
    for role in [Role::client("app").unwrap(), Role::admin("ops").unwrap()] {
        let message = format!("the peer is {role}, but only a node may accept connections");
        let leaf = authority.issue("x", role.clone(), HOUR, CertTime::now()).unwrap();
        assert_client_rejects(&client(&authority), ExpectedNode::AnyNode, rogue_server(&honest, &leaf), &message);
        // The role is rejected even if the certificate has `serverAuth`.
        let uri = Identity { cluster: CLUSTER, role }.to_string();
        let leaf = authority.forge(&[&uri], &[ExtendedKeyUsagePurpose::ServerAuth]);
        assert_client_rejects(&client(&authority), ExpectedNode::AnyNode, rogue_server(&honest, &leaf), &message);
    }
}

#[test]
fn client_rejects_a_node_certificate_without_server_auth() {
    let authority = authority(CLUSTER);
    let uri = Identity { cluster: CLUSTER, role: Role::Node(N1) }.to_string();
    let leaf = authority.forge(&[&uri], &[ExtendedKeyUsagePurpose::ClientAuth]);
    let server = rogue_server(&node(&authority, N1), &leaf);
    assert_client_rejects(&client(&authority), ExpectedNode::Node(N1), server, "server authentication");
}

#[test]
fn client_rejects_a_certificate_without_identity() {
    let authority = authority(CLUSTER);
    let leaf = authority.forge(&[], &[ExtendedKeyUsagePurpose::ServerAuth]);
    let server = rogue_server(&node(&authority, N1), &leaf);
    assert_client_rejects(&client(&authority), ExpectedNode::AnyNode, server, "has no usable identity");
}

#[test]
fn server_rejects_foreign_and_expired_certificates() {
    let (ours, theirs, forged) = (authority(CLUSTER), authority(OTHER), authority(CLUSTER));
    let server = node(&ours, N1);
    // Each client trusts the server's CA, so that the rejection comes from the server.
    let trusting = |presented: &Credentials| {
        let mut config = client_config(&client(&ours), ALPN_QUIC, ExpectedNode::AnyNode).unwrap();
        config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(presented.key().clone()));
        config
    };
    assert_server_rejects(trusting(&client(&theirs)), &server, "belongs to cluster");
    assert_server_rejects(trusting(&client(&forged)), &server, "is not signed by a trusted CA");
    assert_server_rejects(trusting(&expired(&ours, Role::Node(N2))), &server, "expired at");
}

#[test]
fn server_rejects_a_client_without_certificate() {
    let authority = authority(CLUSTER);
    let verifier = Arc::new(NodeVerifier { trust: client(&authority).trust(), expected: ExpectedNode::AnyNode });
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    config.alpn_protocols = vec![ALPN_QUIC.to_vec()];
    config.enable_sni = false;
    assert_server_rejects(config, &node(&authority, N1), "no certificates");
}

#[test]
fn unknown_alpn_protocol_is_rejected() {
    let authority = authority(CLUSTER);
    let client = client_config(&client(&authority), b"quorate/2", ExpectedNode::AnyNode).unwrap();
    assert_server_rejects(client, &node(&authority, N1), "support any known protocol");
}

#[test]
fn only_a_node_gets_a_server_configuration() {
    let authority = authority(CLUSTER);
    let error = server_config(&client(&authority), ALPN_HTTP).unwrap_err().to_string();
    assert!(error.contains("a server needs a node certificate, but this one belongs to client app"), "{error}");
}

#[test]
fn early_data_tickets_and_key_log_are_off() {
    let authority = authority(CLUSTER);
    let server = server_config(&node(&authority, N1), ALPN_QUIC).unwrap();
    assert_eq!(server.max_early_data_size, 0);
    assert_eq!(server.send_tls13_tickets, 0);
    assert!(!server.session_storage.can_cache());
    assert!(!server.ticketer.enabled());
    assert!(!server.key_log.will_log("CLIENT_RANDOM"));
    let client = client_config(&client(&authority), ALPN_QUIC, ExpectedNode::AnyNode).unwrap();
    assert!(!client.enable_early_data);
    assert!(!client.enable_sni);
    assert!(!client.key_log.will_log("CLIENT_RANDOM"));
}

/// A client session store that keeps every resumption ticket.
#[derive(Debug, Default)]
struct Tickets(Mutex<Vec<Tls13ClientSessionValue>>);

impl ClientSessionStore for Tickets {
    fn set_kx_hint(&self, _: ServerName<'static>, _: NamedGroup) {}
    fn kx_hint(&self, _: &ServerName<'_>) -> Option<NamedGroup> {
        None
    }
    fn set_tls12_session(&self, _: ServerName<'static>, _: Tls12ClientSessionValue) {}
    fn tls12_session(&self, _: &ServerName<'_>) -> Option<Tls12ClientSessionValue> {
        None
    }
    fn remove_tls12_session(&self, _: &ServerName<'static>) {}
    fn insert_tls13_ticket(&self, _: ServerName<'static>, ticket: Tls13ClientSessionValue) {
        self.0.lock().unwrap().push(ticket);
    }
    fn take_tls13_ticket(&self, _: &ServerName<'static>) -> Option<Tls13ClientSessionValue> {
        self.0.lock().unwrap().pop()
    }
}

/// A resumed session inherits its identity without a certificate check, so a removed or expired client would keep
/// access.
#[test]
fn server_issues_no_tickets_and_never_resumes_a_session() {
    let authority = authority(CLUSTER);
    let tickets = Arc::new(Tickets::default());
    let mut eager = client_config(&client(&authority), ALPN_QUIC, ExpectedNode::Node(N1)).unwrap();
    eager.resumption = Resumption::store(tickets.clone());
    let eager = Arc::new(eager);

    // Control case: this client does resume with the server defaults of rustls, so the test can detect resumption.
    let mut lax = server_config(&node(&authority, N1), ALPN_QUIC).unwrap();
    lax.session_storage = rustls::server::ServerSessionMemoryCache::new(16);
    lax.send_tls13_tickets = 2;
    let lax = Arc::new(lax);
    assert_eq!(handshake_shared(&eager, &lax), Ok(HandshakeKind::Full));
    assert_eq!(handshake_shared(&eager, &lax), Ok(HandshakeKind::Resumed));
    tickets.0.lock().unwrap().clear();

    let ours = Arc::new(server_config(&node(&authority, N1), ALPN_QUIC).unwrap());
    for _ in 0..3 {
        assert_eq!(handshake_shared(&eager, &ours), Ok(HandshakeKind::Full));
        assert_eq!(tickets.0.lock().unwrap().len(), 0);
    }
}

#[test]
fn client_never_resumes_even_when_offered_tickets() {
    let authority = authority(CLUSTER);
    let mut lax = server_config(&node(&authority, N1), ALPN_QUIC).unwrap();
    lax.session_storage = rustls::server::ServerSessionMemoryCache::new(16);
    lax.send_tls13_tickets = 2;
    let lax = Arc::new(lax);
    let ours = Arc::new(client_config(&client(&authority), ALPN_QUIC, ExpectedNode::Node(N1)).unwrap());
    for _ in 0..3 {
        assert_eq!(handshake_shared(&ours, &lax), Ok(HandshakeKind::Full));
    }
}

/// Binds a server endpoint to a free loopback port.
fn listen(credentials: &Credentials) -> (quinn::Endpoint, SocketAddr) {
    let config = quinn::ServerConfig::with_crypto(Arc::new(quic_server_config(credentials).unwrap()));
    let endpoint = quinn::Endpoint::server(config, (Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    let address = endpoint.local_addr().unwrap();
    (endpoint, address)
}

/// Creates a client endpoint and starts a connection from it.
fn dial(
    credentials: &Credentials,
    expected: ExpectedNode,
    address: SocketAddr,
) -> (quinn::Endpoint, quinn::Connecting) {
    let endpoint = quinn::Endpoint::client((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    let config = quinn::ClientConfig::new(Arc::new(quic_client_config(credentials, expected).unwrap()));
    let connecting = endpoint.connect_with(config, address, SERVER_NAME).unwrap();
    (endpoint, connecting)
}

async fn within<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(DEADLINE, future).await.expect("timed out")
}

fn peer_identity(connection: &quinn::Connection) -> Identity {
    chain_identity(Some(&peer_chain(connection).unwrap())).unwrap()
}

#[tokio::test]
async fn mutual_tls_over_quic_identifies_both_peers() {
    let authority = authority(CLUSTER);
    let (server, client) = (node(&authority, N1), client(&authority));
    let (endpoint, address) = listen(&server);
    let echo = tokio::spawn(async move {
        let connection = endpoint.accept().await.unwrap().await.unwrap();
        let (mut tx, mut rx) = connection.accept_bi().await.unwrap();
        let text = rx.read_to_end(64).await.unwrap();
        tx.write_all(&text).await.unwrap();
        tx.finish().unwrap();
        let peer = peer_identity(&connection);
        connection.closed().await;
        peer
    });
    let (_endpoint, connecting) = dial(&client, ExpectedNode::Node(N1), address);
    let connection = within(connecting).await.unwrap();
    let (mut tx, mut rx) = connection.open_bi().await.unwrap();
    tx.write_all(b"hello").await.unwrap();
    tx.finish().unwrap();
    assert_eq!(within(rx.read_to_end(64)).await.unwrap(), b"hello");
    assert_eq!(peer_identity(&connection), *server.identity());
    connection.close(0u32.into(), b"done");
    assert_eq!(within(echo).await.unwrap(), *client.identity());
}

#[tokio::test]
async fn rejection_by_the_client_is_described_on_both_sides() {
    let authority = authority(CLUSTER);
    let (endpoint, address) = listen(&node(&authority, N2));
    let accepted = tokio::spawn(async move { endpoint.accept().await.unwrap().await.map(|_| ()) });
    let (_endpoint, connecting) = dial(&client(&authority), ExpectedNode::Node(N1), address);
    let error = within(connecting).await.unwrap_err();
    let message = format!("the peer is node {N2} but {N1} was expected at this address; check the members' addresses");
    assert_eq!(describe_close(&error), message);
    let error = within(accepted).await.unwrap().unwrap_err();
    assert_eq!(describe_close(&error), format!("rejected by the peer: {message}"));
}

#[tokio::test]
async fn rejection_by_the_server_is_described_on_both_sides() {
    let (ours, theirs) = (authority(CLUSTER), authority(OTHER));
    let (endpoint, address) = listen(&node(&ours, N1));
    let accepted = tokio::spawn(async move { endpoint.accept().await.unwrap().await.map(|_| ()) });
    let mut config = client_config(&client(&ours), ALPN_QUIC, ExpectedNode::AnyNode).unwrap();
    config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(client(&theirs).key().clone()));
    let config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(config).unwrap()));
    let endpoint = quinn::Endpoint::client((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    // The client's handshake can complete before the server checks and rejects its certificate.
    let error = match within(endpoint.connect_with(config, address, SERVER_NAME).unwrap()).await {
        Ok(connection) => within(connection.closed()).await,
        Err(error) => error,
    };
    let message = describe_close(&within(accepted).await.unwrap().unwrap_err());
    assert!(message.contains(&format!("belongs to cluster {OTHER}, expected {CLUSTER}")), "{message}");
    assert_eq!(describe_close(&error), format!("rejected by the peer: {message}"));
}

#[tokio::test]
async fn early_data_is_not_possible() {
    let authority = authority(CLUSTER);
    let (endpoint, address) = listen(&node(&authority, N1));
    let server = tokio::spawn(async move {
        let mut connections = Vec::new();
        for _ in 0..2 {
            connections.push(endpoint.accept().await.unwrap().await.unwrap());
        }
        for connection in connections {
            connection.closed().await;
        }
    });
    let endpoint = quinn::Endpoint::client((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    let crypto = Arc::new(quic_client_config(&client(&authority), ExpectedNode::Node(N1)).unwrap());
    for _ in 0..2 {
        let config = quinn::ClientConfig::new(crypto.clone());
        let connecting = endpoint.connect_with(config, address, SERVER_NAME).unwrap();
        let connecting = connecting.into_0rtt().err().expect("data could be sent before the handshake");
        within(connecting).await.unwrap().close(0u32.into(), b"done");
    }
    within(server).await.unwrap();
}

#[test]
fn node_with_the_hosts_of_another_cannot_answer_for_it() {
    let authority = authority(CLUSTER);
    let hosts = ["s3.example.org", "*.example.org", SERVER_NAME].map(String::from);
    let [first, second] = [N1, N2].map(|id| {
        let leaf = authority.issue_for_hosts("x", Role::Node(id), &hosts, HOUR, CertTime::now()).unwrap();
        Credentials::from_leaf(&authority, &leaf, CertTime::now()).unwrap()
    });
    let peer = client(&authority);
    let reach_first = |server: &Credentials| {
        let config = client_config(&peer, ALPN_QUIC, ExpectedNode::Node(N1)).unwrap();
        handshake(config, server_config(server, ALPN_QUIC).unwrap())
    };
    reach_first(&first).unwrap();
    let Err(HandshakeFailure::ByClient(message)) = reach_first(&second) else { panic!("the client accepted it") };
    assert!(message.contains("was expected at this address"), "{message}");
}
