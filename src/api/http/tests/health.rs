//! Tests of health, readiness, metrics, status and unknown paths.

use std::io::{BufRead as _, BufReader, Write as _};
use std::sync::mpsc;

use quorate_frontend::ListenerResources as _;
use quorate_frontend::fake_node::{FakeBackend, node};
use quorate_protocol::wire::FailureCode;
use serde_json::json;

use super::client::{call, connect, get, put, read_reply};
use super::{TestServer, WORKERS, open_config};

#[test]
fn unready_node_is_healthy_and_readyz_gives_the_reason() {
    let server = TestServer::open();
    assert_eq!(server.send(&get("/healthz")).assert_status(200).text(), "ok\n");
    assert_eq!(server.send(&get("/readyz")).assert_status(200).text(), "ready\n");
    server.monitor.not_ready.set("2 of 3 shards are opening".to_owned()).unwrap();
    server.send(&get("/readyz")).assert_error(503, "not_ready", &["2 of 3 shards are opening"]);
    assert_eq!(server.send(&get("/healthz")).assert_status(200).text(), "ok\n");
    assert!(server.send(&call("HEAD", "/healthz")).assert_status(200).body.is_empty());
}

#[test]
fn metrics_are_prometheus_text() {
    let server = TestServer::open();
    let reply = server.send(&get("/metrics"));
    assert!(reply.assert_status(200).text().contains("quorate_puts_total 1"));
    assert_eq!(reply.header("content-type"), Some("text/plain; version=0.0.4; charset=utf-8"));
}

#[test]
fn status_shows_nodes_partitions_and_layout() {
    let server = TestServer::open();
    let status = server.send(&get("/v1/cluster/status")).assert_status(200).json();
    assert_eq!(status["cluster"], "00000000000000000000000000000009");
    assert!(status["layout"].as_str().unwrap().starts_with("1-"));
    let numbers = ["partitions", "replicas", "read_quorum", "write_quorum"].map(|name| status[name].clone());
    assert_eq!(numbers, [8, 3, 2, 2]);
    assert_eq!(status["node"]["name"], "n1");
    assert_eq!(status["node"]["role"], "member");
    assert_eq!(status["node"]["generation"], 3);
    let figures = ["stored_bytes", "hints", "hint_bytes", "repair_age_ms", "unrepaired_partitions"];
    assert_eq!(figures.map(|name| status["node"][name].as_u64()), [3 << 20, 4, 5_000, 6_000, 0].map(Some));
    let nodes = status["nodes"].as_array().unwrap();
    assert_eq!(nodes.len(), 3);
    let sum = |name: &str| nodes.iter().map(|node| node[name].as_u64().unwrap()).sum::<u64>();
    assert_eq!((sum("partitions"), sum("primaries")), (24, 8));
    assert_eq!(nodes[1]["id"], node(2).to_string());
    assert_eq!(nodes[1]["address"], "127.0.0.1:7402");
    let links: Vec<_> = nodes.iter().map(|node| (node["connected"].clone(), node["error"].clone())).collect();
    assert_eq!(links[0], (json!(true), json!(null)));
    assert_eq!(links[1], (json!(true), json!(null)));
    assert_eq!(links[2], (json!(false), json!("connection refused")));
}

#[test]
fn node_without_cluster_reports_waiting_and_rejects_data() {
    let server = TestServer::with_backend(FakeBackend::uninitialized(), &open_config());
    let status = server.send(&get("/v1/cluster/status")).assert_status(200).json();
    assert_eq!((&status["cluster"], &status["layout"]), (&json!(null), &json!(null)));
    assert_eq!((&status["nodes"], &status["node"]["role"]), (&json!([]), &json!("waiting")));
    server.send(&get("/v1/kv/t/k")).assert_error(503, "uninitialized", &["/readyz"]);
    server.send(&put("/v1/kv/t/k", "x")).assert_error(503, "uninitialized", &[]);
}

#[test]
fn unknown_path_returns_404_with_valid_paths() {
    let server = TestServer::open();
    for path in ["/v2/kv/t/k", "/v1", "/v1/cluster", "/v1/cluster/create", "/healthz/", "/%2e%2e/etc"] {
        for method in ["GET", "POST"] {
            let reply = server.send(&call(method, path));
            reply.assert_error(404, "no_such_path", &["/v1/kv/{table}/{key}", "/v1/cluster/status", "/metrics"]);
        }
    }
}

#[test]
fn root_redirects_to_the_console() {
    let server = TestServer::open();
    let reply = get("/").send_to(server.address);
    assert!((300..400).contains(&reply.status) && reply.headers.iter().any(|(_, value)| value.ends_with("console")));
}

#[test]
fn arbitrary_paths_map_to_a_fixed_set_of_routes() {
    let server = TestServer::open();
    server.backend.fail(FailureCode::QuorumNotMet, "no quorum", Vec::new());
    for path in ["/v1/kv/t/k", "/v1/kv/t/k/s", "/v1/kv", "/v1/range/t/k", "/metrics", "/x", "/v1/kvx"] {
        get(path).send_to(server.address);
    }
    let stats = server.backend.counters().stats().0;
    assert_eq!(stats.keys().copied().collect::<Vec<_>>(), ["(other)", "/metrics", "/v1/kv", "/v1/range"]);
    assert_eq!(stats["/v1/kv"].responses, [0, 0, 0, 2, 1]);
    assert_eq!(stats["/v1/kv"].times.count(), 3);
}

/// Blocks the thread of `worker` until the returned sender is dropped.
fn block(worker: &quorate_frontend::Worker) -> mpsc::Sender<()> {
    let (blocked_tx, blocked) = mpsc::channel();
    let (release, released) = mpsc::channel();
    worker.runtime().spawn(async move {
        blocked_tx.send(()).unwrap();
        released.recv().unwrap_or_default();
    });
    blocked.recv().unwrap();
    release
}

#[test]
fn health_and_metrics_answer_while_every_worker_is_blocked() {
    let server = TestServer::open();
    let workers: [_; WORKERS] = std::array::from_fn(|_| server.threads.workers().least_loaded());
    let blocked = workers.each_ref().map(block);
    let mut data = connect(server.address);
    data.write_all(&put("/v1/kv/t/a", "x").to_bytes()).unwrap();
    // A health check must not get a later data request onto the listener's thread.
    let mut mixed = connect(server.address);
    mixed.write_all(&get("/healthz").header("Connection", "keep-alive").to_bytes()).unwrap();
    assert!(BufReader::new(&mixed).lines().any(|line| line.unwrap() == "ok"));
    mixed.write_all(&put("/v1/kv/t/b", "x").to_bytes()).unwrap();
    for path in ["/healthz", "/readyz?verbose", "/metrics", "/v1/cluster/status"] {
        get(path).send_to(server.address).assert_status(200);
    }
    assert_eq!(server.backend.request_count(), 0);
    drop(blocked);
    read_reply(&mut data).assert_status(200);
    read_reply(&mut mixed).assert_status(200);
}

#[test]
fn data_requests_use_another_worker_while_one_is_occupied() {
    let server = TestServer::open();
    let worker = server.threads.workers().least_loaded();
    let _blocked = block(&worker);
    server.send(&put("/v1/kv/t/k", "x")).assert_status(200);
}
