//! Cluster changes that are paused, undone, rejected or blocked: the messages and the recovery steps.

use std::fs;

use crate::rebalance::{REBALANCE_TIMEOUT, change, cluster_command, progress, wait_until_done};
use crate::support::{ClusterOptions, TestCluster, item_path};
use crate::{wait_for, wait_for_within};

/// Prepares five nodes, and starts a cluster of the first three.
fn three_of_five() -> TestCluster {
    let mut cluster = TestCluster::prepare(ClusterOptions { durability: "os", ..ClusterOptions::FIVE_NODES });
    cluster.launch_first(3, &[]);
    cluster
}

/// Returns the `NAME=ADDRESS` value of `--add` for `node`.
fn add_argument(cluster: &TestCluster, node: usize) -> String {
    format!("n{}={}", node + 1, cluster.address(node))
}

/// `cluster undo` does not resume a paused change, and a removal is not done until the node has left.
#[test]
#[ignore = "system"]
fn paused_change_resumes_and_removal_waits_for_the_drain() {
    let mut cluster = three_of_five();
    cluster.start_node(3);
    change(&cluster, &["--add", &add_argument(&cluster, 3)]);
    cluster_command(&cluster, &["pause"]).expect_code(0).expect_stdout(&["rebalancing paused"]);
    cluster_command(&cluster, &["undo"]).expect_code(1).expect_stderr(&["nothing was changed"]);
    assert_eq!(progress(&cluster)["paused"], true);
    cluster_command(&cluster, &["resume"]).expect_code(0).expect_stdout(&["rebalancing resumed"]);
    wait_until_done(&cluster);
    change(&cluster, &["--remove", "n4"]);
    wait_until_done(&cluster);
    let output = cluster_command(&cluster, &["progress"]).expect_code(0).text();
    assert!(output.contains("n4 has drained and left the cluster; it exits automatically"), "{output}");
}

/// Regression test: after a mistaken `cluster create` on a new node, `--add` succeeded, but the node never joined and
/// no error explained why.
#[test]
fn node_of_another_cluster_is_added_after_its_disk_was_emptied() {
    let mut cluster = three_of_five();
    cluster.start_node(3);
    let fourth = add_argument(&cluster, 3);
    let create = ["cluster", "create", &fourth, "--admin-dir", "certs", "--admin", "ops", "--timeout", "30s"];
    cluster.without_profile().args(create).run().expect_code(0);
    let rejected = cluster_command(&cluster, &["change", "--add", &fourth]).expect_code(1);
    rejected.expect_stderr(&["nothing was changed", "belongs to another cluster", "empty its data directory"]);
    assert!(progress(&cluster)["layout"].as_str().is_some_and(|layout| layout.starts_with("1-")));
    cluster.kill_and_wipe(3);
    cluster.start_node(3);
    change(&cluster, &["--add", &fourth]);
    wait_until_done(&cluster);
}

/// Regression test: two of three nodes fail permanently, the second before the first is replaced. The rebalance used to
/// stall forever, because `--accept-loss` only covered the nodes that the same command removed.
#[test]
#[ignore = "system"]
fn data_loss_can_be_accepted_after_removing_two_dead_owners() {
    let mut cluster = three_of_five();
    let key = |at: u8| item_path("default", &format!("key {at}"));
    for at in 0..20 {
        cluster.http(0).put(&format!("{}?quorum=strict&w=3", key(at)), None, b"kept").expect(200);
    }
    // Pause, so that the second node fails before any partition moves, even on a fast machine.
    cluster_command(&cluster, &["pause"]).expect_code(0).expect_stdout(&["rebalancing paused"]);
    cluster.nodes[1].kill();
    cluster.start_node(3);
    change(&cluster, &["--remove", "n2", "--dead", "--add", &add_argument(&cluster, 3)]);
    // Add more layouts, while the current owners still come from the first one.
    change(&cluster, &["--weight", "n1=2"]);
    change(&cluster, &["--weight", "n1=1"]);
    cluster.nodes[2].kill();
    cluster.start_node(4);
    let refused =
        cluster_command(&cluster, &["change", "--remove", "n3", "--dead", "--add", &add_argument(&cluster, 4)]);
    refused.expect_code(1).expect_stderr(&["(n2 and n3) held 2 of 3", "--accept-loss"]);
    change(&cluster, &["--remove", "n3", "--dead", "--add", &add_argument(&cluster, 4), "--accept-loss"]);
    cluster_command(&cluster, &["resume"]).expect_code(0).expect_stdout(&["rebalancing resumed"]);
    wait_until_done(&cluster);
    for at in 0..20 {
        wait_for("a quorum of the new owners has the item", || {
            let response = cluster.http(0).try_request("GET", &format!("{}?quorum=strict", key(at)), &[], &[])?;
            if response.status == 200 && response.body == b"kept" { Ok(()) } else { Err(response.to_string()) }
        });
    }
}

/// After a disk is lost, a deployment job repeats the original `cluster create`, although the layout has changed.
#[test]
#[ignore = "system"]
fn replaced_disk_receives_the_current_layout_after_an_undo() {
    let mut cluster = three_of_five();
    let key = item_path("default", "key");
    cluster.http(0).put(&format!("{key}?quorum=strict&w=3"), None, b"kept").expect(200);
    cluster.start_node(3);
    change(&cluster, &["--add", &add_argument(&cluster, 3)]);
    wait_until_done(&cluster);
    cluster_command(&cluster, &["undo"]).expect_code(0);
    wait_until_done(&cluster);
    cluster.kill_and_wipe(2);
    cluster.start_node(2);
    let output = cluster.create_with_nodes(3, &[]).expect_code(0).text();
    assert!(output.contains("layout 3-") && !output.contains("cert client"), "{output}");
    wait_for_within(REBALANCE_TIMEOUT, "n3 has all partitions and n4 has none", || {
        let partitions = [2, 3].map(|node| cluster.http(node).metric("quorate_partitions"));
        let read = cluster.http(2).try_request("GET", &format!("{key}?quorum=strict&r=3"), &[], &[])?;
        if partitions[0] > 63.5 && partitions[1] < 0.5 && read.body == b"kept" {
            Ok(())
        } else {
            Err(format!("{partitions:?} {read}"))
        }
    });
}

/// A node without seeds is brought back by the command that `cluster progress` prints.
#[test]
#[ignore = "system"]
fn emptied_node_rejoins_with_add_while_another_member_is_down() {
    let mut cluster = three_of_five();
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    fs::remove_dir_all(cluster.path("n2")).expect("remove the data directory");
    cluster.start_node(1);
    cluster.create_with_nodes(2, &[]).expect_code(1).expect_stderr(&["differs in members"]);
    let output = cluster_command(&cluster, &["progress", "--timeout", "2s"]).text();
    let remedy = output.split('`').find(|part| part.contains("--add n2=")).unwrap_or_else(|| panic!("{output}"));
    let arguments: Vec<&str> = remedy.split(' ').skip(2).chain(["--timeout", "2s"]).collect();
    cluster_command(&cluster, &arguments).expect_code(0).expect_stdout(&["n2 joined the cluster"]);
}
