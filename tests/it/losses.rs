//! The commands that keep an operator from losing more: `cluster losses`, `accept-loss` and `can-stop`.

use std::fs;

use crate::chunk_files::chunk_files;
use crate::findings::{LOST_CHUNK, wait_for_agreement};
use crate::rebalance::{change, wait_until_done};
use crate::support::backup::random_bytes;
use crate::support::cluster::NAMES;
use crate::support::{ClusterOptions, TestCluster};
use crate::{poll_slowly, wait_for, wait_for_slowly};

fn wait_for_success(cluster: &TestCluster, line: &str) {
    poll_slowly(line, || cluster.as_admin(line)).until(|output| output.code == Some(0));
}

#[test]
#[ignore = "system"]
fn can_stop_agrees_only_while_the_other_owners_form_a_quorum() {
    let mut cluster = TestCluster::start(ClusterOptions { partitions: 4, ..ClusterOptions::DURABLE });
    wait_for_success(&cluster, "cluster can-stop n1");
    wait_for_success(&cluster, "cluster losses");
    cluster.as_admin("cluster can-stop n9").expect_code(2);
    let both = cluster.as_app("cluster can-stop n1 n2 --json").expect_code(1).json();
    assert_eq!(both["can_stop"], false);
    cluster.nodes[2].kill();
    let refusal = cluster.as_admin("cluster can-stop n1 --timeout 2s").expect_code(1).text();
    assert!(refusal.contains("4 of 4 partitions") && refusal.contains("n3 does not count"), "{refusal}");
    wait_for_success(&cluster, "cluster can-stop n3 --timeout 1s");
    cluster.start_node(2);
    wait_for_success(&cluster, "cluster can-stop n1");
    cluster.as_admin("cluster set write_quorum=3").expect_code(0);
    cluster.as_admin("cluster can-stop n1").expect_code(1);
}

#[test]
#[ignore = "system"]
fn object_without_an_intact_chunk_is_named_until_the_loss_is_accepted() {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 4, partitions: 4, ..ClusterOptions::DURABLE });
    cluster.launch_first(3, &[]);
    let content = random_bytes(1, 1 << 20);
    cluster.put_object("photos/cat", &content).unwrap();
    wait_for("every owner has the chunk", || {
        let has_chunk = |node| cluster.status(node)["node"]["live_bytes"].as_u64() >= Some(1 << 20);
        (0..3).all(has_chunk).then_some(()).ok_or_else(String::new)
    });
    for file in NAMES.iter().flat_map(|name| chunk_files(&cluster.path(name).join("chunks"))) {
        fs::write(file, vec![0; content.len()]).unwrap();
    }
    cluster.put_object("photos/dog", &content).unwrap();
    assert!(cluster.get_object("photos/cat").is_err());
    let wait_until_named = |cluster: &TestCluster| {
        wait_for_slowly("only the object is listed", || {
            let json = cluster.as_admin("cluster losses --json").json();
            match json["items"].as_array().map(Vec::as_slice) {
                Some([item]) if item["bucket"] == "photos" && item["object"] == "cat" => Ok(()),
                _ => Err(json.to_string()),
            }
        });
        cluster.as_admin("status --check").expect_code(1);
    };
    wait_until_named(&cluster);
    let status = wait_for_agreement(&cluster, "client.toml", &[0], LOST_CHUNK);
    assert!(!status.contains("photos") && !status.contains("restart n"), "{status}");
    assert!((0..3).any(|node| cluster.http(node).metric("quorate_lost_items") > 0.0));

    for node in &mut cluster.nodes[..3] {
        node.terminate();
    }
    (0..4).for_each(|node| cluster.start_node(node));
    cluster.wait_ready(&[0, 1, 2]);
    wait_until_named(&cluster);

    change(&cluster, &["--remove", "n3", "--add", &format!("n4={}", cluster.address(3))]);
    wait_until_done(&cluster);
    wait_until_named(&cluster);

    let shown = cluster.as_admin("cluster accept-loss").expect_code(1).expect_stderr(&["--yes"]).text();
    assert!(shown.contains("object \"photos/cat\""), "{shown}");
    wait_for_success(&cluster, "cluster accept-loss --yes");
    wait_for_success(&cluster, "cluster losses");
    wait_for_success(&cluster, "status --check");
    assert!(cluster.get_object("photos/dog").unwrap() == content);
}
