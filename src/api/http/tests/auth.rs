//! Tests of access control (Host, Origin, bearer token, Unix socket) and of bind errors.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

use axum::body::Body;
use axum::http::Request;
use quorate_frontend::fake_node::TOKEN;
use quorate_frontend::{BindError, HttpPeer};

use super::client::{call, connect, exchange, get, put};
use super::{ANY_PORT, TestServer, bind, open_config};
use crate::ListenerConfig;

fn with_socket(socket: &Path) -> ListenerConfig {
    ListenerConfig { socket: Some(socket.to_owned()), ..open_config() }
}

#[test]
fn host_header_must_be_a_configured_name_or_an_address() {
    let server = TestServer::with(&ListenerConfig { hosts: vec!["kv1.example.org".to_owned()], ..open_config() });
    let port = server.address.port();
    let own = ["localhost", "LocalHost:1", "10.1.2.3", "[fd00::1]", "[::1]:80", "kv1.example.org", "KV1.example.org:9"];
    for host in own.iter().map(|host| (*host).to_owned()).chain([format!("127.0.0.1:{port}")]) {
        server.send(&get("/healthz").header("Host", host)).assert_status(200);
    }
    for host in [
        "evil.example.org",
        "localhost.evil.org",
        "10.0.0.1.evil.org",
        "[evil]",
        "localhost.",
        "example.org:80",
        "a@localhost",
    ] {
        for target in ["/healthz", "/v1/kv/t/k", "/nowhere"] {
            let reply = server.send(&get(target).header("Host", host));
            reply.assert_error(403, "not_allowed", &["not a name of this node", "kv1.example.org", "http.hosts"]);
        }
    }
    for host in ["", "localhost:x", "[::1", "localhost:123456"] {
        server.send(&get("/healthz").header("Host", host)).assert_bad_input(&["invalid Host"]);
    }
    let twice = get("/healthz").header("Host", "localhost").header("Host", "localhost");
    server.send(&twice).assert_bad_input(&["more than once"]);
    let rebound = get("http://evil.example.org/healthz");
    server.send(&rebound).assert_error(403, "not_allowed", &["evil.example.org"]);
    server.send(&get("http://localhost/healthz")).assert_status(200);
    assert_eq!(server.backend.request_count(), 0);
}

#[test]
fn missing_host_is_rejected_except_in_http_1_0() {
    let server = TestServer::open();
    let bare = b"GET /healthz HTTP/1.1\r\nConnection: close\r\n\r\n";
    exchange(connect(server.address), bare).assert_bad_input(&["missing Host", "Host: localhost"]);
    exchange(connect(server.address), b"GET /healthz HTTP/1.0\r\n\r\n").assert_status(200);
}

#[test]
fn cross_origin_requests_are_rejected() {
    let server = TestServer::open();
    let host = format!("localhost:{}", server.address.port());
    let own = format!("http://{host}");
    let send = |header: &str, value: &str| server.send(&get("/v1/kv/t/k").header("Host", &host).header(header, value));
    send("Origin", &own).assert_status(404);
    for origin in
        ["null", "http://evil.example.org", "http://localhost", &format!("https://{host}"), "http://localhost:1"]
    {
        send("Origin", origin).assert_error(403, "not_allowed", &["cross-origin"]);
    }
    send("Sec-Fetch-Site", "same-origin").assert_status(404);
    send("Sec-Fetch-Site", "none").assert_status(404);
    for site in ["cross-site", "same-site", "whatever"] {
        send("Sec-Fetch-Site", site).assert_error(403, "not_allowed", &["Sec-Fetch-Site"]);
    }
    let form = call("POST", "/healthz").header("Origin", "http://evil.example.org");
    server.send(&form).assert_error(403, "not_allowed", &[]);
}

#[test]
fn loopback_data_needs_a_token() {
    let server = TestServer::with(&ListenerConfig { default_principal: None, ..open_config() });
    let none = server.send(&put("/v1/kv/t/k", "x"));
    none.assert_error(401, "not_authenticated", &["Authorization: Bearer", "quorate access token add"]);
    assert_eq!(none.header("www-authenticate"), Some("Bearer realm=\"quorate\""));
    for wrong in
        ["Bearer nonsense", "Bearer", "Basic abc", &format!("Bearer {TOKEN}0"), &format!("Token {TOKEN}"), TOKEN]
    {
        let reply = server.send(&get("/v1/kv/t/k").header("Authorization", wrong));
        reply.assert_error(401, "not_authenticated", &[]);
        assert!(reply.header("www-authenticate").unwrap().contains("invalid_token"));
        assert!(!reply.text().contains(TOKEN));
    }
    let right = format!("Bearer {TOKEN}");
    let twice = get("/v1/kv/t/k").header("Authorization", &right).header("Authorization", &right);
    server.send(&twice).assert_error(401, "not_authenticated", &[]);
    assert_eq!(server.backend.request_count(), 0);
    server.send(&put("/v1/kv/t/k", "x").header("Authorization", &right)).assert_status(200);
    server.send(&get("/v1/kv/t/k").header("Authorization", format!("bearer {TOKEN}"))).assert_status(200);
    server.send(&get("/metrics")).assert_status(200);
}

#[test]
fn metrics_name_buckets_only_for_a_grant_or_on_an_open_listener() {
    let names = |config: &ListenerConfig, token: Option<&str>| {
        let request = token
            .iter()
            .fold(get("/metrics"), |request, token| request.header("Authorization", format!("Bearer {token}")));
        let page = TestServer::with(config).send(&request).assert_status(200).text();
        ["photos", "payroll"].map(|name| page.contains(name))
    };
    let closed = ListenerConfig { default_principal: None, ..open_config() };
    assert_eq!(names(&closed, None), [false, false]);
    assert_eq!(names(&closed, Some("nonsense")), [false, false]);
    assert_eq!(names(&closed, Some(TOKEN)), [true, false]);
    assert_eq!(names(&ListenerConfig { expose: true, ..closed }, None), [true, true]);
    assert_eq!(names(&open_config(), None), [true, true]);
}

#[tokio::test]
async fn plain_listener_refuses_tokens_from_other_machines() {
    let router = bind(&ListenerConfig { default_principal: None, ..open_config() }).unwrap().remove(0).router;
    for (ip, target, status) in [
        ("::ffff:127.0.0.1", "/v1/kv/t/k", 404),
        ("192.0.2.1", "/v1/kv/t/k", 403),
        ("192.0.2.1", "/metrics", 200),
        ("192.0.2.1", "/console", 200),
        ("192.0.2.1", "/console/login", 403),
        ("192.0.2.1", "/console/grants", 403),
        ("192.0.2.1", "/console/login?post", 403),
    ] {
        let peer = HttpPeer::from_ip(ip.parse().unwrap());
        let request = Request::get(target)
            .method(if target.ends_with("?post") { "POST" } else { "GET" })
            .header("origin", "http://localhost")
            .header("host", "localhost")
            .header("authorization", format!("Bearer {TOKEN}"));
        let form =
            Body::from(if target.ends_with("?post") { format!("token={TOKEN}&next=/console") } else { String::new() });
        let response = router.clone().route(peer.clone(), request.body(form).unwrap()).await;
        assert_eq!(response.status(), status, "{ip} {target}");
        assert_eq!(peer.is_authenticated(), status == 404);
    }
}

#[test]
fn unix_socket_has_mode_0660_serves_data_and_is_removed_on_stop() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("http.sock");
    // Leave a stale socket, as an unclean shutdown would.
    drop(UnixListener::bind(&socket).unwrap());
    let server = TestServer::with(&with_socket(&socket));
    let metadata = fs::symlink_metadata(&socket).unwrap();
    assert_eq!(metadata.permissions().mode() & 0o7777, 0o660);
    assert_eq!(fs::read_dir(&directory).unwrap().count(), 1, "the temporary name must be removed");
    let send = |call: &super::TestRequest| exchange(UnixStream::connect(&socket).unwrap(), &call.to_bytes());
    send(&put("/v1/kv/t/k", "x")).assert_error(401, "not_authenticated", &[]);
    let send = |call: &super::TestRequest| send(&call.clone().header("Authorization", format!("Bearer {TOKEN}")));
    send(&put("/v1/kv/t/k", "x")).assert_status(200);
    assert_eq!(send(&get("/v1/kv/t/k")).assert_status(200).text(), "x");
    send(&get("/v1/kv/t/k").header("Host", "evil.example.org")).assert_error(403, "not_allowed", &[]);
    assert_eq!(server.stop().0, 0);
    assert!(!socket.exists());
}

#[test]
fn unusable_socket_path_fails_bind_and_is_left_unchanged() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("http.sock");
    let unix = |socket: &Path| bind(&with_socket(socket)).map(drop);
    let listening = UnixListener::bind(&socket).unwrap();
    let error = unix(&socket).unwrap_err();
    assert!(matches!(error, BindError::SocketInUse { .. }), "{error}");
    UnixStream::connect(&socket).unwrap();
    drop(listening);
    fs::remove_file(&socket).unwrap();
    fs::write(&socket, "a file").unwrap();
    let error = unix(&socket).unwrap_err();
    assert!(matches!(error, BindError::NotASocket { .. }), "{error}");
    assert_eq!(fs::read(&socket).unwrap(), b"a file");
    let error = unix(&directory.path().join("missing/http.sock")).unwrap_err();
    assert!(error.to_string().contains("its directory must exist"), "{error}");
    let error = unix(&directory.path().join("x".repeat(100))).unwrap_err();
    assert!(matches!(error, BindError::SocketPathTooLong { .. }), "{error}");
}

#[test]
fn port_in_use_fails_bind() {
    let taken = TcpListener::bind(ANY_PORT).unwrap();
    let listen = taken.local_addr().unwrap();
    let error = bind(&ListenerConfig { listen, ..open_config() }).err().unwrap();
    let text = error.to_string();
    assert!(matches!(error, BindError::PortInUse { .. }), "{text}");
    for word in [&listen.to_string(), "[http] listen", "in use", "ss -ltnp", "another port"] {
        assert!(text.contains(word), "{text}");
    }
}
