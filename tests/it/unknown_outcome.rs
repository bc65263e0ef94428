//! Tests of a `cluster change` whose new node is paused between the commit and the join.

use std::net::UdpSocket;
use std::time::{Duration, Instant};

use crate::support::{CliCommand, ClusterOptions, Process, Signal, TestCluster};
use crate::{DEADLINE, wait_for};

/// The time after which a command that still dials the dead member has finished its checks of the running nodes.
const CHECKS_DONE_AFTER: Duration = Duration::from_millis(700);

/// Replaces n3 with n4, which is paused after the checks. Returns once the change is committed, with the running
/// command and the means to repeat it.
fn commit_with_the_new_node_paused() -> (TestCluster, Process, CliCommand) {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 4, ..ClusterOptions::SMALL });
    (0..4).for_each(|node| cluster.start_node(node));
    cluster.create_with_nodes(3, &[]).expect_code(0);
    cluster.wait_ready(&[0, 1, 2]);
    cluster.nodes[2].kill();
    let change =
        cluster.admin(&format!("cluster change --remove n3 --dead --add n4={} --timeout 3s", cluster.address(3)));
    let plan = change.clone().run().expect_code(0).text();
    let layout = plan.split("--commit ").nth(1).expect("a plan ends with its ID").trim();
    let commit = change.args(["--commit", layout]);

    // The command waits for n3 before it commits, and its retransmissions show how far it is.
    let dead = UdpSocket::bind(cluster.address(2)).expect("the port of n3 is free");
    dead.set_read_timeout(Some(DEADLINE)).expect("failed to set the timeout");
    let running = commit.clone().spawn();
    let members = cluster.addresses();
    let mut first = None;
    loop {
        let (_, sender) = dead.recv_from(&mut [0; 2_048]).expect("the command dials n3");
        if !members.contains(&sender) && first.get_or_insert_with(Instant::now).elapsed() > CHECKS_DONE_AFTER {
            break;
        }
    }
    cluster.nodes[3].signal(Signal::STOP);
    wait_for("the change is committed", || {
        let status = cluster.status(0).to_string();
        if status.contains(layout) { Ok(()) } else { Err(format!("{status}\n{}", running.log())) }
    });
    (cluster, running, commit)
}

/// Regression test: the command reported "failed to join" with exit code 1, and the node then joined.
#[test]
#[ignore = "system"]
fn unanswered_join_is_an_unknown_outcome() {
    let (mut cluster, mut running, commit) = commit_with_the_new_node_paused();
    let code = running.wait().code();
    let output = running.log();
    assert_eq!(code, Some(5), "{output}");
    for text in ["the change is committed", "is unknown", "`quorate status` shows the result"] {
        assert!(output.contains(text) && !output.contains("failed"), "{output}");
    }
    cluster.nodes[3].signal(Signal::CONT);
    commit.run().expect_code(0);
    cluster.wait_connected(&[0, 1, 3]);
}

#[test]
#[ignore = "system"]
fn join_is_sent_again_after_the_node_restarts() {
    let (mut cluster, mut running, _) = commit_with_the_new_node_paused();
    cluster.kill_and_restart(3);
    let code = running.wait().code();
    assert!(code == Some(0) && running.log().contains("n4 joined the cluster"), "{}", running.log());
    cluster.wait_connected(&[0, 1, 3]);
}
