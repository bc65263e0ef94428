//! Tests that `/readyz` is enough to steer a load balancer and a rolling restart.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, RwLock};
use std::thread;

use crate::support::fault_proxy::{FaultProxy, NodePorts};
use crate::support::{CliCommand, ClusterOptions, HttpClient, HttpResponse, Signal, TestCluster, address, runtime};
use crate::wait_for;

/// Waits until the body of `/readyz` contains `text`.
pub(crate) fn wait_for_readyz(http: &HttpClient, text: &str) -> HttpResponse {
    wait_for(&format!("/readyz says {text:?}"), || {
        let response = http.try_request("GET", "/readyz", &[], &[])?;
        if response.text().contains(text) { Ok(response) } else { Err(response.to_string()) }
    })
}

/// Regression test: a single node served requests, but waited for a quorum of two to become ready.
#[test]
fn single_node_is_ready_until_it_drains() {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 1, ..ClusterOptions::SMALL });
    cluster.nodes[0].set_env("QUORATE_DRAIN_TIME", "1m");
    cluster.launch();
    let http = cluster.http(0);
    http.get("/readyz").expect(200);
    let address = http.address.to_string();
    let probe = |flags: &[&str]| CliCommand::new().args(["probe", &address]).args(flags.iter().copied()).run();
    assert_eq!(probe(&[]).expect_code(0).text(), "ready\n");
    assert_eq!(http.put("/v1/kv/t/k", None, b"v").expect(200).header("connection"), None);

    cluster.nodes[0].signal(Signal::TERM);
    wait_for_readyz(&http, "shutting down").expect(503);
    assert_eq!(http.get("/v1/kv/t/k").expect(200).header("connection"), Some("close"));
    probe(&[]).expect_code(1).expect_stderr(&["503", "shutting down"]);
    assert_eq!(probe(&["--live"]).expect_code(0).text(), "live\n");
    cluster.nodes[0].stop_cleanly();
    probe(&[]).expect_code(1).expect_stderr(&["cannot get", "check that the node is running"]);
}

/// n3 reaches the others and could serve, but their requests would fail if the rollout went on to stop one of them.
#[test]
#[ignore = "system"]
fn node_is_not_ready_until_its_peers_have_connected_to_it() {
    let mut cluster = TestCluster::prepare(ClusterOptions { proxy_port_offset: 5, ..ClusterOptions::SMALL });
    let forward = |cluster: &TestCluster, node, offset: u16| {
        let [real, advertised] = [cluster.ports.control(node), cluster.address(node)]
            .map(|address| (address.ip(), address.port() + offset).into());
        FaultProxy::start(&[NodePorts { real, advertised, ports: 1 }])
    };
    let _others = [(0, 0), (0, 1), (1, 0), (1, 1), (2, 0)].map(|(node, offset)| forward(&cluster, node, offset));
    let shard_port = forward(&cluster, 2, 1);
    cluster.launch();
    cluster.nodes[2].kill();
    drop(shard_port);
    cluster.start_node(2);
    wait_for("n3 is verified and reaches all members", || {
        let status = cluster.status(2);
        let is_connected = (0..3).all(|node| status["nodes"][node]["connected"] == true);
        if is_connected && status["node"]["unverified"] == false { Ok(()) } else { Err(status.to_string()) }
    });
    wait_for_readyz(&cluster.http(2), "waiting for the connections").expect_error(503, "not_ready", &["n1", "n2"]);
    let _shard_port = forward(&cluster, 2, 1);
    wait_for_readyz(&cluster.http(2), "ready\n").expect(200);
}

/// HTTP requests are never retried, and go to every node that was ready when it was last probed.
/// Regression test: two nodes counted as a quorum, although they share no partition.
#[test]
#[ignore = "system"]
fn zone_that_is_cut_off_is_not_ready() {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 4, partitions: 4, ..ClusterOptions::SMALL });
    cluster.launch_with(&["--zone=n1=a", "--zone=n2=a", "--zone=n3=b", "--zone=n4=c"]);
    (2..4).for_each(|node| cluster.nodes[node].kill());
    wait_for_readyz(&cluster.http(0), "no partition has a quorum of 2").expect(503);
    cluster.start_node(2);
    wait_for_readyz(&cluster.http(0), "ready\n").expect(200);
}

#[test]
#[ignore = "system"]
fn rolling_restart_that_waits_for_readyz_fails_no_request() {
    const KEYS: u64 = 16;
    let mut cluster = TestCluster::prepare(ClusterOptions { shards: 2, ..ClusterOptions::SMALL });
    cluster.nodes.iter_mut().for_each(|node| node.set_env("QUORATE_DRAIN_TIME", "1m"));
    cluster.launch();
    let runtime = runtime();
    let client = cluster.client(&runtime);
    let balancer: Vec<_> = cluster.http_clients().into_iter().map(|http| RwLock::new(Some(http))).collect();
    let added = AtomicU64::new(0);
    let over_http = |node: usize, key: &str| {
        let backend = balancer[node].read().unwrap();
        let Some(http) = &*backend else { return thread::sleep(crate::POLL_INTERVAL) };
        http.put(&format!("/v1/kv/t/{key}?quorum=strict"), None, b"v").expect(200);
        http.get(&format!("/v1/kv/t/{key}?quorum=strict")).expect(200);
        http.get(&format!("/v1/range/t/{key}?quorum=strict")).expect(200);
        http.request("POST", &format!("/v1/kv/t.cas/{key}?add=1"), &[], b"").expect(200);
        added.fetch_add(1, Ordering::Relaxed);
        http.get(&format!("/v1/kv/t.cas/{key}")).expect(200);
    };
    let over_quic = |key: &str| {
        runtime.block_on(client.put(address("t", key), "v").strict().send()).unwrap();
        runtime.block_on(client.get(address("t", key)).strict().send()).unwrap();
        runtime.block_on(client.add(address("t.cas", key), 1).send()).unwrap();
        added.fetch_add(1, Ordering::Relaxed);
    };
    thread::scope(|scope| {
        // The workers stop when this is dropped, even by a panic.
        let running = Arc::new(());
        for worker in 0..4 {
            let running = Arc::downgrade(&running);
            scope.spawn(move || {
                for key in (0..KEYS).cycle().take_while(|_| running.strong_count() > 0) {
                    let key = format!("{worker}-{key}");
                    if worker < 3 { over_http(worker, &key) } else { over_quic(&key) }
                }
            });
        }
        for (node, backend) in balancer.iter().enumerate() {
            cluster.nodes[node].signal(Signal::TERM);
            wait_for_readyz(&cluster.http(node), "shutting down");
            *backend.write().unwrap() = None;
            cluster.nodes[node].stop_cleanly();
            cluster.nodes[node].start();
            wait_for_readyz(&cluster.http(node), "ready\n").expect(200);
            *backend.write().unwrap() = Some(cluster.http(node));
            cluster.as_app("add 0-0 1 --table t.cas").expect_code(0);
            added.fetch_add(1, Ordering::Relaxed);
        }
    });
    let http = cluster.http(0);
    let counters = (0..4 * KEYS).map(|at| http.get(&format!("/v1/kv/t.cas/{}-{}", at / KEYS, at % KEYS)));
    let sum: u64 = counters.filter_map(|counter| counter.json().as_u64()).sum();
    assert!(sum > 0);
    assert_eq!(sum, added.into_inner());
}

#[test]
#[ignore = "system"]
fn only_shards_that_share_partitions_are_connected() {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 2, ..ClusterOptions::MULTI_SHARD });
    cluster.launch();
    for (shards, links) in [("2", 6.0), ("3", 3.0), ("1", 3.0), ("3", 3.0)] {
        cluster.nodes[1].kill();
        cluster.nodes[1].set_env("QUORATE_SHARDS", shards);
        cluster.start_node(1);
        cluster.wait_all_ready();
        cluster.http(0).wait_for_metric("quorate_quic_connections", |count| (count / 2.0 - links - 1.0).abs() < 0.1);
        for key in 0..20 {
            cluster.http(0).request("PUT", &format!("/v1/kv/t/{key}?quorum=strict"), &[], b"v").expect(200);
        }
    }
}
