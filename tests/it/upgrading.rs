//! What version 0.1 left behind: a store that it wrote, and nodes that still run it.
//!
//! `tests/data/store-0.1.tar.gz` is the data directory of a node that commit 6655903 ran and that was killed: one copy
//! of everything, 8 partitions, 45 items. Its certificates end, so its identity is given to new ones.

use std::fs;
use std::process::Command;
use std::time::Duration;

use quorate_pki::authority::{AUTHORITY_LIFETIME, LEAF_LIFETIME, random_node};
use quorate_pki::{Authority, CertTime, Role};
use quorate_protocol::types::{ClusterId, NodeId};

use crate::rebalance::{TABLE, Writers, change, cluster_command, progress, value};
use crate::support::cluster::{ClusterOptions, TestCluster, path_string, runtime};
use crate::support::http::item_path;
use crate::support::workload::address;
use crate::{wait_for, wait_for_within};

/// Who the store belongs to.
const CLUSTER: ClusterId = ClusterId::new(0x24e5_afb6_a954_4eea_35c2_bc1d_787f_23b2);
const NODE: NodeId = NodeId::new(0x38c6_ce8e_1d3e_a6b6_38bd_3cb8_2274_64c3);
/// The program of version 0.1: `make soak-upgrade` builds it.
const OLD: &str = "OLD_QUORATE";

fn is_done(cluster: &TestCluster) {
    wait_for_within(Duration::from_secs(240), "every copy is where it should be", || {
        let now = progress(cluster);
        if now["done"] == true { Ok(()) } else { Err(now.to_string().chars().take(900).collect()) }
    });
}

/// All that the store has is read, as it was written.
fn read(cluster: &TestCluster, what: &str) {
    let text = |arguments: &[&str]| cluster.quorate().arg("get").args(arguments).run();
    for at in 1..=40 {
        assert_eq!(text(&[&format!("key {at}")]).expect_code(0).text(), format!("value {at}"), "{what}");
    }
    let both = text(&["siblings"]).expect_code(3).text();
    assert!(both.contains("one") && both.contains("two"), "{what}: {both}");
    assert_eq!(text(&["latest", "--table", "latest"]).expect_code(0).text(), "last", "{what}");
    assert_eq!(text(&["log", "--table", "log", "--sort", "2026-01-01"]).expect_code(0).text(), "a row", "{what}");
    text(&["deleted"]).expect_code(4);
}

#[test]
fn store_of_version_0_1_opens_and_grows() {
    let mut cluster = TestCluster::prepare(ClusterOptions::SMALL);
    let certs = cluster.path("certs");
    fs::remove_dir_all(&certs).expect("certificates that were just made");
    fs::create_dir(&certs).expect("a directory of our own");
    let authority = Authority::create(&certs, CLUSTER, AUTHORITY_LIFETIME, CertTime::now()).expect("an authority");
    let issue = |name: &str, role: Role| {
        let leaf = authority.issue(name, role, LEAF_LIFETIME, CertTime::now()).expect("a certificate");
        leaf.write(&certs, name).expect("files of our own");
    };
    issue("n1", Role::Node(NODE));
    issue("n2", Role::Node(random_node().expect("entropy")));
    issue("n3", Role::Node(random_node().expect("entropy")));
    issue("app", Role::client("app").expect("a name"));
    issue("ops", Role::Admin("ops".to_owned()));
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/store-0.1.tar.gz");
    let unpacked = Command::new("tar").args(["-xzf", archive, "-C", &path_string(&cluster.path(""))]).status();
    assert!(unpacked.expect("tar").success());
    fs::rename(cluster.path("store"), cluster.path("n1")).expect("a directory of our own");

    // No machine that runs this is still the one on which the node was killed, and nobody else has a copy.
    cluster.nodes[0].add_argument("--accept-loss");
    cluster.start_node(0);
    // It was at another address then.
    change(&cluster, &["--address", &format!("n1={}", cluster.address(0))]);
    read(&cluster, "as it was");
    for node in 1..3 {
        cluster.start_node(node);
        change(&cluster, &["--add", &format!("n{}={}", node + 1, cluster.address(node))]);
        is_done(&cluster);
    }
    read(&cluster, "spread over three nodes");
    change(&cluster, &["--remove", "n1"]);
    assert_eq!(cluster.nodes[0].wait().code(), Some(0));
    let left = cluster.address(1).to_string();
    let shown = cluster.quorate().args(["get", "key 7"]).run().expect_code(0).text();
    assert_eq!(shown, "value 7", "asked at {left}");
}

/// Minutes, and another program: `make soak-upgrade`.
#[test]
#[ignore = "needs the program of version 0.1: make soak-upgrade"]
fn nodes_of_version_0_1_are_replaced_one_by_one_under_load() {
    let old = std::env::var(OLD).unwrap_or_else(|_| panic!("{OLD} names the program of version 0.1"));
    let mut cluster = TestCluster::prepare(ClusterOptions { durability: "os", ..ClusterOptions::FIVE_NODES });
    for node in 0..3 {
        cluster.nodes[node].set_program(&old);
        cluster.start_node(node);
    }
    cluster.create_with_nodes(3, &[]).expect_code(0);
    cluster.wait_ready(&[0, 1, 2]);
    let runtime = runtime();
    let client = cluster.client(&runtime);
    // Clients are upgraded last.
    let writers = Writers::start_legacy(&client, &runtime);
    cluster.start_node(3);
    for node in 0..3 {
        // Whoever is asked first: an old member cannot plan, and a new one changes nothing while there is an old one.
        let add = format!("n4={}", cluster.address(3));
        let plan = cluster_command(&cluster, &["change", "--add", &add]);
        let rejected = match plan.code {
            Some(0) => {
                let text = plan.text();
                let name = text.split("--commit ").nth(1).expect("a plan has a name").trim();
                cluster_command(&cluster, &["change", "--add", &add, "--commit", name])
            }
            _ => plan,
        };
        rejected.expect_stderr(&["upgrade every member first"]);
        cluster.nodes[node].signal(crate::support::process::Signal::TERM);
        assert_eq!(cluster.nodes[node].wait().code(), Some(0));
        cluster.nodes[node].set_program(crate::support::process::PROGRAM);
        cluster.start_node(node);
        cluster.wait_ready(&[0, 1, 2]);
        // An owner that runs version 0.1 does not know writes that replace what is there.
        for key in 0..30 {
            let target = format!("{}?quorum=strict", item_path("default", &format!("{node} {key}")));
            cluster.http(node).put(&target, None, b"through a new node").expect(200);
        }
    }
    wait_for("a node can be added now", || {
        let plan = cluster_command(&cluster, &["change", "--add", &format!("n4={}", cluster.address(3))]);
        if plan.code == Some(0) { Ok(()) } else { Err(plan.to_string()) }
    });
    change(&cluster, &["--add", &format!("n4={}", cluster.address(3))]);
    is_done(&cluster);
    let keys = writers.stop(&runtime);
    eprintln!("  {} writes, none failed", keys.len());
    runtime.block_on(async {
        for key in &keys {
            let read = client.get(address(TABLE, key)).strict().send().await.expect("every owner is there");
            assert!(matches!(&read.values[..], [one] if *one.bytes == *value(key)), "{key}: {:?}", read.values);
        }
    });
}
