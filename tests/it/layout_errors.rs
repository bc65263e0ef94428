//! Changes of a cluster that do not go as somebody thought: what is said then, and the way out.

use std::fs;
use std::time::Duration;

use crate::rebalance::{change, cluster_command, progress};
use crate::support::cluster::{ClusterOptions, TestCluster};
use crate::support::command::CliCommand;
use crate::support::http::item_path;
use crate::{wait_for, wait_for_within};

/// Nothing but empty partitions moves here, on a busy machine. Who does not answer is waited for a minute.
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(180);

/// Five nodes, of which three run and are a cluster.
fn three_of_five() -> TestCluster {
    let mut cluster = TestCluster::prepare(ClusterOptions { durability: "os", ..ClusterOptions::FIVE_NODES });
    (0..3).for_each(|node| cluster.start_node(node));
    cluster.create_with_nodes(3, &[]).expect_code(0);
    cluster.wait_ready(&[0, 1, 2]);
    cluster
}

/// `--add` of a node, as it is typed.
fn add_argument(cluster: &TestCluster, node: usize) -> String {
    format!("n{}={}", node + 1, cluster.address(node))
}

fn wait_until_done(cluster: &TestCluster) {
    wait_for_within(REBALANCE_TIMEOUT, "every copy is where it should be", || {
        let now = progress(cluster);
        if now["done"] == true { Ok(()) } else { Err(now.to_string().chars().take(900).collect()) }
    });
}

/// What was stopped is not let go on by an undo, and whoever is to go is waited for.
#[test]
fn change_is_stopped_goes_on_and_is_over_when_the_last_one_has_left() {
    let mut cluster = three_of_five();
    cluster.start_node(3);
    change(&cluster, &["--add", &add_argument(&cluster, 3)]);
    cluster_command(&cluster, &["pause"]).expect_code(0);
    cluster_command(&cluster, &["undo"]).expect_code(1).expect_stderr(&["nothing was changed"]);
    assert_eq!(progress(&cluster)["paused"], true);
    cluster_command(&cluster, &["resume"]).expect_code(0);
    wait_until_done(&cluster);
    change(&cluster, &["--remove", "n4"]);
    wait_until_done(&cluster);
    let output = cluster_command(&cluster, &["progress"]).expect_code(0).text();
    assert!(output.contains("n4 holds nothing any more and has left; stop it"), "{output}");
}

/// `cluster create n4=..`, typed by mistake on a machine that was to join: it was "added" and never came, and nobody
/// said why.
#[test]
fn node_of_another_cluster_is_added_after_its_disk_was_emptied() {
    let mut cluster = three_of_five();
    cluster.start_node(3);
    let fourth = add_argument(&cluster, 3);
    let create = ["cluster", "create", &fourth, "--admin-dir", "certs", "--admin", "ops", "--timeout", "30s"];
    CliCommand::new().current_dir(&cluster.path("")).args(create).run().expect_code(0);
    let rejected = cluster_command(&cluster, &["change", "--add", &fourth]).expect_code(1);
    rejected.expect_stderr(&["nothing was changed", "belongs to another cluster", "empty its data directory"]);
    assert!(progress(&cluster)["layout"].as_str().is_some_and(|layout| layout.starts_with("1-")));
    cluster.nodes[3].kill();
    fs::remove_dir_all(cluster.path("n4")).expect("the data directory of a dead node");
    cluster.start_node(3);
    change(&cluster, &["--add", &fourth]);
    wait_until_done(&cluster);
}

/// Two of three machines burned down, the second before the first was replaced. The cluster stood still for good, for
/// its loss could be accepted with the very command only that gave them up.
#[test]
fn loss_of_two_owners_is_accepted_after_both_were_given_up() {
    let mut cluster = three_of_five();
    let key = |at: u8| item_path("default", &format!("key {at}"));
    for at in 0..20 {
        cluster.http(0).put(&format!("{}?quorum=strict&w=3", key(at)), None, b"kept").expect(200);
    }
    // So that the second one dies before anything has moved, however fast this machine is.
    cluster_command(&cluster, &["pause"]).expect_code(0);
    for (dead, new) in [(1, 3), (2, 4)] {
        cluster.nodes[dead].kill();
        cluster.start_node(new);
        change(&cluster, &["--remove", &format!("n{}", dead + 1), "--dead", "--add", &add_argument(&cluster, new)]);
        // Layouts of which only the first knows who the owners are.
        change(&cluster, &["--weight", "n1=2"]);
        change(&cluster, &["--weight", "n1=1"]);
    }
    cluster_command(&cluster, &["resume"]).expect_code(0);
    let remedy = ["--remove", "n2", "--remove", "n3", "--dead", "--accept-loss"];
    wait_for("somebody is told what to type", || {
        let output = cluster_command(&cluster, &["progress"]).expect_code(1).text();
        if output.contains(&format!("`quorate cluster change {}`", remedy.join(" "))) { Ok(()) } else { Err(output) }
    });
    change(&cluster, &remedy);
    wait_until_done(&cluster);
    for at in 0..20 {
        wait_for("a quorum of the new owners has it", || {
            let response = cluster.http(0).try_request("GET", &format!("{}?quorum=strict", key(at)), &[], &[])?;
            if response.status == 200 && response.body == b"kept" { Ok(()) } else { Err(response.to_string()) }
        });
    }
}

/// `cluster create` is typed again for a lost disk, as on the first day.
#[test]
fn change_is_undone_and_a_new_disk_gets_the_cluster_as_it_is_now() {
    let mut cluster = three_of_five();
    let key = item_path("default", "key");
    cluster.http(0).put(&format!("{key}?quorum=strict&w=3"), None, b"kept").expect(200);
    cluster.start_node(3);
    change(&cluster, &["--add", &add_argument(&cluster, 3)]);
    wait_until_done(&cluster);
    cluster_command(&cluster, &["undo"]).expect_code(0);
    wait_until_done(&cluster);
    cluster.nodes[2].kill();
    fs::remove_dir_all(cluster.path("n3")).expect("the data directory of a dead node");
    cluster.start_node(2);
    assert!(cluster.create_with_nodes(3, &[]).expect_code(0).text().contains("layout 3-"));
    wait_for_within(REBALANCE_TIMEOUT, "the three have everything again, and the fourth nothing", || {
        let partitions = [2, 3].map(|node| cluster.http(node).metric("quorate_partitions"));
        let read = cluster.http(2).try_request("GET", &format!("{key}?quorum=strict&r=3"), &[], &[])?;
        if partitions[0] > 63.5 && partitions[1] < 0.5 && read.body == b"kept" {
            Ok(())
        } else {
            Err(format!("{partitions:?} {read}"))
        }
    });
}
