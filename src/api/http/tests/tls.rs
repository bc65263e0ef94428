//! Tests of data access over TLS.

use std::io::{Read, Write};
use std::sync::Arc;
use std::time::Duration;

use quorate_frontend::ClientIdentity;
use quorate_frontend::fake_node::TOKEN;
use quorate_pki::tls::{ALPN_HTTP, SERVER_NAME, client_config};
use quorate_pki::{Authority, CertTime, Credentials, ExpectedNode, Role};
use quorate_protocol::types::{ClusterId, NodeId};
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use rustls_pki_types::ServerName;
use tokio::sync::watch;

use super::client::{TestRequest, TestResponse, connect, exchange, get, put};
use super::watch::Events;
use super::{ANY_PORT, TestServer, bind, open_config};
use crate::{ListenerConfig, tls_config};

const HOUR: Duration = Duration::from_secs(3600);
const NODE: NodeId = NodeId::new(1);

fn ca() -> Authority {
    Authority::generate(ClusterId::new(7), 10 * HOUR, CertTime::now()).unwrap()
}

fn credentials(ca: &Authority, role: Role) -> Credentials {
    let leaf = ca.issue("x", role, HOUR, CertTime::now()).unwrap();
    Credentials::from_leaf(ca, &leaf, CertTime::now()).unwrap()
}

fn server_tls() -> Arc<rustls::ServerConfig> {
    tls_config(&credentials(&ca(), Role::Node(NODE))).unwrap()
}

fn client(credentials: &Credentials) -> ClientConfig {
    client_config(credentials, ALPN_HTTP, ExpectedNode::Node(NODE)).unwrap()
}

fn tls_server(ca: &Authority) -> (TestServer, watch::Sender<Arc<rustls::ServerConfig>>) {
    let config = tls_config(&credentials(ca, Role::Node(NODE))).unwrap();
    let (reload, tls) = watch::channel(config);
    (TestServer::with(&ListenerConfig { tls: Some((ANY_PORT, tls)), ..open_config() }), reload)
}

fn send(server: &TestServer, client: ClientConfig, call: &TestRequest) -> TestResponse {
    exchange(stream(server, client), &call.to_bytes())
}

fn stream(server: &TestServer, client: ClientConfig) -> StreamOwned<ClientConnection, std::net::TcpStream> {
    let name = ServerName::try_from(SERVER_NAME).unwrap();
    let connection = ClientConnection::new(Arc::new(client), name).unwrap();
    StreamOwned::new(connection, connect(server.tls_address.unwrap()))
}

#[test]
fn client_and_admin_certificates_identify_a_principal() {
    let ca = ca();
    let (server, _reload) = tls_server(&ca);
    for role in [Role::client("app").unwrap(), Role::admin("ops").unwrap()] {
        let client = client(&credentials(&ca, role.clone()));
        send(&server, client.clone(), &put("/v1/kv/t/k", "x")).assert_status(200);
        assert_eq!(server.backend.last_client(), ClientIdentity::Principal(role));
        send(&server, client.clone(), &get("/healthz")).assert_status(200);
        let own = format!("https://{}", server.tls_address.unwrap());
        let host = server.tls_address.unwrap().to_string();
        let page = get("/v1/cluster/status").header("Host", &host).header("Origin", own);
        send(&server, client.clone(), &page).assert_status(200);
        send(&server, client, &get("/").header("Origin", "http://localhost")).assert_error(403, "not_allowed", &[]);
    }
}

#[test]
fn token_overrides_any_certificate_and_node_certificates_grant_nothing() {
    let ca = ca();
    let (server, _reload) = tls_server(&ca);
    let admin = client(&credentials(&ca, Role::admin("ops").unwrap()));
    let member = client(&credentials(&ca, Role::Node(NodeId::new(2))));
    let mut none = admin.clone();
    none.client_auth_cert_resolver = Arc::new(NoCertificate);
    for client in [&none, &member] {
        for target in ["/v1/kv/t/k", "/v1/cluster/status", "/metrics"] {
            send(&server, client.clone(), &get(target)).assert_error(401, "not_authenticated", &["Bearer"]);
        }
        send(&server, client.clone(), &get("/readyz")).assert_status(200);
    }
    let with_token = |token: &str| put("/v1/kv/t/k", "x").header("Authorization", format!("Bearer {token}"));
    for client in [none, member, admin] {
        send(&server, client.clone(), &with_token("wrong")).assert_error(401, "not_authenticated", &[]);
        send(&server, client, &with_token(TOKEN)).assert_status(200);
        assert_eq!(server.backend.last_client(), ClientIdentity::Principal(Role::client("shop").unwrap()));
    }
}

#[test]
fn reload_of_the_trusted_certificates_ends_a_watch() {
    let ca = ca();
    let (server, reload) = tls_server(&ca);
    let client = client(&credentials(&ca, Role::client("app").unwrap()));
    let mut events = Events::open(stream(&server, client), &get("/v1/watch/t"));
    reload.send(server_tls()).unwrap();
    events.assert_ends_with("stopping");
}

#[test]
fn metrics_omit_the_buckets_that_the_principal_cannot_read() {
    let ca = ca();
    let (server, _reload) = tls_server(&ca);
    let reply = send(&server, client(&credentials(&ca, Role::client("app").unwrap())), &get("/metrics"));
    assert_eq!(["photos", "payroll", "(other)"].map(|name| reply.text().contains(name)), [true, false, true]);
}

#[test]
fn certificate_of_another_ca_is_rejected() {
    let ca = ca();
    let (server, _reload) = tls_server(&ca);
    let other_ca = Authority::generate(ClusterId::new(7), 10 * HOUR, CertTime::now()).unwrap();
    let good = client(&credentials(&ca, Role::client("app").unwrap()));
    // The client trusts the server, but its own certificate is from another CA with the same cluster ID.
    let mut wrong = good.clone();
    let leaf = other_ca.issue("x", Role::client("app").unwrap(), HOUR, CertTime::now()).unwrap();
    let own = Credentials::from_leaf(&other_ca, &leaf, CertTime::now()).unwrap();
    wrong.client_auth_cert_resolver = Arc::new(rustls::sign::SingleCertAndKey::from(own.key().clone()));
    let mut stream = stream(&server, wrong);
    let mut response = Vec::new();
    let result = stream.write_all(&get("/healthz").to_bytes()).and_then(|()| stream.read_to_end(&mut response));
    assert!(result.is_err(), "{}", String::from_utf8_lossy(&response));
    assert!(response.is_empty());
    // Plain HTTP on the TLS port gets an explanation, regardless of the path.
    let mut plain = connect(server.tls_address.unwrap());
    plain.write_all(&get("/healthz").to_bytes()).unwrap();
    let mut response = String::new();
    plain.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 400 ") && response.contains("use https://"), "{response}");
    send(&server, good, &get("/healthz")).assert_status(200);
    assert_eq!(server.backend.request_count(), 0);
}

#[derive(Debug)]
struct NoCertificate;

impl rustls::client::ResolvesClientCert for NoCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[rustls::SignatureScheme]) -> Option<Arc<rustls::sign::CertifiedKey>> {
        None
    }

    fn has_certs(&self) -> bool {
        false
    }
}

#[test]
fn renewed_certificate_applies_to_new_connections() {
    let ca = ca();
    let (server, reload) = tls_server(&ca);
    let first = client(&credentials(&ca, Role::client("app").unwrap()));
    send(&server, first.clone(), &get("/healthz")).assert_status(200);
    let second = NodeId::new(5);
    reload.send(tls_config(&credentials(&ca, Role::Node(second))).unwrap()).unwrap();
    let expecting = credentials(&ca, Role::client("app").unwrap());
    let client = client_config(&expecting, ALPN_HTTP, ExpectedNode::Node(second)).unwrap();
    send(&server, client, &get("/healthz")).assert_status(200);
}

#[test]
fn tls_listener_needs_a_node_certificate_and_a_free_port() {
    let client = credentials(&ca(), Role::client("app").unwrap());
    assert!(tls_config(&client).unwrap_err().to_string().contains("needs a node certificate"));
    let (_, tls) = watch::channel(server_tls());
    let taken = std::net::TcpListener::bind(ANY_PORT).unwrap();
    let listen = taken.local_addr().unwrap();
    let error = bind(&ListenerConfig { tls: Some((listen, tls)), ..open_config() }).err().unwrap();
    assert!(error.to_string().contains("[http.data] listen"), "{error}");
}
