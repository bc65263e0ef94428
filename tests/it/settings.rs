//! Tests of the cluster settings, and of the shard count that a node derives.

use std::fs;
use std::net::UdpSocket;

use serde_json::{Value as Json, json};

use crate::formats::assert_prints;
use crate::support::backup::{Repository, Site, id, random_bytes};
use crate::support::{ClusterOptions, PROGRAM, TestCluster, item_path, shell};
use crate::wait_for_slowly;

const TINY: ClusterOptions = ClusterOptions { partitions: 2, ..ClusterOptions::SMALL };

/// Returns the source and the common value of a setting.
fn shown(cluster: &TestCluster, setting: &str) -> Json {
    let all = cluster.as_admin("cluster settings --json").expect_code(0).json();
    json!([all[setting]["source"], all[setting]["value"]])
}

/// Regression test: two of five owners acknowledged a strict write, which a strict read of two others then missed.
#[test]
#[ignore = "system"]
fn two_of_five_replicas_are_no_default_quorum() {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 5, ..TINY });
    (0..5).for_each(|node| cluster.start_node(node));
    let refused = cluster.create_with(&["--replicas", "5", "--set", "read_quorum=2", "--set", "write_quorum=2"]);
    refused.expect_code(1).expect_stderr(&["do not overlap among 5 replicas", "--allow-stale-reads"]);
    cluster.create_with(&["--replicas", "5"]).expect_code(0);
    cluster.wait_all_ready();
    let target = format!("{}?quorum=strict", item_path("carts", "alice"));
    (3..5).for_each(|node| cluster.nodes[node].kill());
    wait_for_slowly("three owners acknowledge a write", || {
        cluster.http(0).put(&target, None, b"three").check_status(200)
    });
    cluster.nodes[2].kill();
    for response in [cluster.http(0).put(&target, None, b"two"), cluster.http(1).get(&target)] {
        assert!(response.status >= 500, "{response}");
    }
}

#[test]
#[ignore = "system"]
fn change_applies_without_a_restart_and_reaches_a_returning_member() {
    let mut cluster = TestCluster::start(TINY);
    let path = item_path("carts", "large");
    let large = vec![7; (1 << 20) + 1];
    for (change, expected) in [
        ("write_quorum=1", "--allow-stale-reads"),
        ("write_quorum=4", "replication factor, which is 3"),
        ("value_bytes_max=1KiB", "--allow-oversized-values"),
        ("purge_after=1m", "--allow-repeated-writes"),
    ] {
        cluster.as_admin(&format!("cluster set {change}")).expect_code(1).expect_stderr(&[expected]);
    }
    cluster.as_admin("cluster set write_quorum=3 --admin app").expect_code(8);
    assert_eq!(shown(&cluster, "write_quorum"), json!(["default", "2"]));

    cluster.as_admin("cluster set value_bytes_max=2MiB").expect_code(0);
    cluster.http(1).put(&path, None, &large).expect(200);
    cluster.nodes[2].kill();
    let line = "cluster set write_quorum=3 purge_after=1s --allow-repeated-writes --timeout 2s";
    let unconfirmed = cluster.as_admin(line).expect_stderr(&["n3 has not confirmed"]);
    assert_ne!(unconfirmed.code, Some(0));
    assert!(cluster.http(1).put(&format!("{path}?quorum=strict"), None, b"two").status >= 500);

    cluster.start_node(2);
    wait_for_slowly("n3 applies the change, and purges within seconds", || {
        let status = cluster.status(2);
        let is_applied = status["write_quorum"] == 3 && status["node"]["purge"]["horizon_age_ms"].is_u64();
        if is_applied { Ok(()) } else { Err(status.to_string()) }
    });
    assert_prints(cluster.admin("audit"), "write_quorum=3 purge_after=1s allow-repeated-writes");
}

#[test]
#[ignore = "system"]
fn restore_raises_the_value_limit_and_a_low_limit_spares_objects() {
    let source = Site::small();
    let repository = Repository::local();
    let path = item_path("carts", "large");
    source.run("cluster set value_bytes_max=2MiB");
    source.cluster.http(0).put(&path, None, &random_bytes(1, (1 << 20) + 1)).expect(200);
    let backup = id(&source.create(&repository));

    let target = Site::small();
    target.restore(&repository, &backup);
    assert_eq!(shown(&target.cluster, "value_bytes_max"), json!(["cluster", "2MiB"]));
    target.run("cluster set value_bytes_max=1KiB --allow-oversized-values");
    target.cluster.http(0).get(&path).expect(200);
    target.cluster.http(0).put(&path, None, &[0; 1_025]).expect_error(413, "too_large", &["1024"]);
    target.put_object("photos/cat", &random_bytes(2, 3 << 19));
}

#[test]
#[ignore = "system"]
fn new_node_derives_its_shards_and_an_existing_one_keeps_them() {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 2, ..TINY });
    let derived = std::thread::available_parallelism().unwrap().get().min(8);
    let ports = |cluster: &TestCluster, node, shards: usize| {
        let first = usize::from(cluster.address(node).port());
        format!("UDP ports {first} to {}", first + shards)
    };
    for node in 0..2 {
        let config = cluster.config(node).replace("shards = 1\n", "") + "memory = \"64 GiB\"\n";
        cluster.write_config(node, config);
    }
    // n2 starts for the first time on one core.
    let pinned = format!(
        "cpu=$(taskset -cp $$ | grep -o '[0-9]*$'); \
         taskset -c $cpu {PROGRAM} server --config n2.toml >first.log 2>&1 & \
         until grep -q ' listening on ' first.log; do kill -0 $! || exit 1; sleep 0.05; done; kill $!; wait"
    );
    shell(&pinned, &cluster.path("")).expect_code(0);
    cluster.launch();
    for (node, shards) in [(0, derived), (1, 1)] {
        assert!(cluster.nodes[node].log().contains(&ports(&cluster, node, shards)), "{}", cluster.nodes[node].log());
        assert_prints(cluster.admin("status --verbose"), &ports(&cluster, node, shards));
    }
    let status = cluster.as_admin("status").text();
    let warning = format!("it would have {derived} and need {}", ports(&cluster, 1, derived));
    assert_eq!(status.contains(&warning), derived > 1, "{status}");

    let path = item_path("carts", "alice");
    cluster.http(0).put(&path, None, b"milk").expect(200);
    let unset = fs::read_to_string(cluster.path("n2.toml")).unwrap();
    for config in [format!("shards = 3\n{unset}"), unset] {
        cluster.nodes[1].kill();
        cluster.write_config(1, config);
        cluster.start_node(1);
        assert_eq!(cluster.status(1)["node"]["shards"], 3);
    }
    cluster.wait_all_ready();
    cluster.http(1).get(&path).expect(200);

    // Regression test: after the loss of its disk, a node failed to start if a neighbor had the next port.
    cluster.kill_and_wipe(1);
    let _neighbor = UdpSocket::bind((cluster.address(1).ip(), cluster.address(1).port() + 2)).unwrap();
    cluster.start_node(1);
    let log = cluster.nodes[1].log();
    assert_eq!(log.contains("using fewer shards"), derived > 1, "{log}");
    cluster.assert_running(&[1]);
}
