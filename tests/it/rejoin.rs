//! Tests of members that start with an empty data directory and rejoin through their seeds, and of removed nodes that
//! try to return.

use std::fs;

use quorate_client::AdminClient;
use quorate_protocol::access::AccessPolicy;
use quorate_protocol::control::ControlRecord;
use quorate_protocol::formats::FormatLevel;
use quorate_protocol::ring::{Removal, RemovedBy, RingParameters, Roster};
use quorate_protocol::types::Durability;
use quorate_protocol::wire::ClusterSpec;

use crate::disk_restore::open_store;
use crate::formats::{call, member};
use crate::readiness::wait_for_readyz;
use crate::rebalance::change;
use crate::support::{ClusterOptions, RawConnection, TestCluster, runtime};
use crate::{DEADLINE, poll, wait_for};

const QUARANTINE_ENDED: &str = "the quarantine after the rejoin has ended";

/// Starts `nodes` empty nodes, of which the first `seeds` are the seeds of all.
fn start_with_seeds(nodes: usize, seeds: usize) -> TestCluster {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes, ..ClusterOptions::SMALL });
    cluster.set_seeds(seeds);
    (0..nodes).for_each(|node| cluster.start_node(node));
    cluster
}

/// Sends only `node` the request to create a cluster, which has four partitions and a fixed hash seed.
pub(crate) fn create_on(cluster: &TestCluster, node: usize, members: &[usize], replicas: u8) {
    create_with_ring(cluster, node, members, RingParameters { partitions: 4, replicas, hash_seed: 1 });
}

const OTHER_RING: RingParameters = RingParameters { partitions: 8, replicas: 3, hash_seed: 1 };

fn create_with_ring(cluster: &TestCluster, node: usize, members: &[usize], parameters: RingParameters) {
    let id = cluster.credentials("ops").cluster();
    let roster = Roster::new(members.iter().map(|node| member(cluster, *node)).collect()).expect("the members differ");
    let spec = ClusterSpec::initial(id, roster, parameters, [7; 16]).expect("the parameters are valid");
    call(cluster, node, async |admin| admin.create(&spec, FormatLevel::LATEST).await).expect("the node accepts it");
}

pub(crate) fn restart_empty(cluster: &mut TestCluster, node: usize) {
    cluster.kill_and_wipe(node);
    cluster.start_node(node);
}

/// The writes reach only n1 and n3. While n3 is down, a quorum of n2 and the emptied n1 would report them as absent.
#[test]
#[ignore = "system"]
fn lost_disk_rejoins_while_another_node_is_down() {
    const ITEMS: [&str; 2] = ["/v1/kv/t/k?quorum=strict", "/v1/kv/t.cas/k"];
    let mut cluster = start_with_seeds(3, 3);
    cluster.create().expect_code(0);
    cluster.wait_all_ready();
    cluster.nodes[1].terminate();
    for item in ITEMS {
        cluster.http(0).put(item, None, b"kept").expect(200);
    }
    cluster.nodes[2].kill();
    restart_empty(&mut cluster, 0);
    cluster.start_node(1);

    let assert_unverified = |cluster: &TestCluster| {
        wait_for_readyz(&cluster.http(0), "may have lost acknowledged writes").expect(503);
        cluster.wait_connected(&[0, 1]);
        poll("n1 stores writes", || cluster.http(0).put("/v1/kv/t/new?timeout_ms=300", None, b"v"))
            .until(|response| response.status == 200);
        for item in ["/v1/kv/t/k?quorum=strict&timeout_ms=300", "/v1/kv/t.cas/k?timeout_ms=300"] {
            let response = cluster.http(1).get(item);
            assert!(response.status >= 500, "{response}");
        }
    };
    assert_unverified(&cluster);
    cluster.kill_and_restart(0);
    assert_unverified(&cluster);

    cluster.start_node(2);
    cluster.wait_all_ready();
    assert_eq!(cluster.create().expect_code(0).text().matches("already a member").count(), 3);
    cluster.nodes[2].terminate();
    for item in ITEMS {
        assert_eq!(cluster.http(0).get(item).expect(200).body, b"kept");
    }
}

/// The second write reaches only n1 and n2, which then both lose their disks.
#[test]
#[ignore = "system"]
fn majority_loss_is_reported_and_blocks_cas_items_until_accepted() {
    const ITEM: &str = "/v1/kv/t.cas/k?timeout_ms=500";
    let mut cluster = start_with_seeds(3, 3);
    cluster.create().expect_code(0);
    cluster.wait_all_ready();
    cluster.http(2).put(ITEM, None, b"old").expect(200);
    cluster.nodes[2].kill();
    let wait_for_ok = |cluster: &TestCluster, method: &str| {
        wait_for("the item to be available", || match cluster.http(0).request(method, ITEM, &[], b"") {
            response if response.status == 200 => Ok(response.body),
            response => Err(response.to_string()),
        })
    };
    wait_for_ok(&cluster, "PUT");
    for node in 0..2 {
        cluster.kill_and_wipe(node);
    }
    (0..3).for_each(|node| cluster.start_node(node));
    cluster.wait_all_ready();

    let status = cluster.as_admin("status").expect_code(1).text();
    assert!(status.contains("majority loss") && status.contains("`quorate cluster accept-loss`"), "{status}");
    cluster.kill_and_restart(0);
    cluster.wait_all_ready();
    assert!(cluster.http(0).metric("quorate_majority_loss_partitions") > 0.0);
    let shown = cluster.as_admin("cluster accept-loss").expect_code(1).expect_stderr(&["--yes"]).text();
    assert!(shown.contains(": majority loss (reported by n1"), "{shown}");
    for http in cluster.http_clients() {
        let response = http.get(ITEM);
        assert!(response.status >= 500, "{response}");
        http.get("/v1/kv/t/k?quorum=strict").expect(404);
    }

    // The two emptied nodes cannot confirm the survivor to each other.
    assert!(!cluster.nodes[1].log().contains(QUARANTINE_ENDED), "{}", cluster.nodes[1].log());
    cluster.as_admin("cluster accept-loss --yes").expect_code(0);
    cluster.nodes[1].wait_for_log(QUARANTINE_ENDED);
    assert_eq!(wait_for_ok(&cluster, "GET"), b"old");
    cluster.as_admin("status").expect_code(0);
}

/// With a replication factor of 1, a node that joined through its seed would stay unverified forever.
#[test]
#[ignore = "system"]
fn seed_does_not_preempt_a_slow_cluster_create() {
    let cluster = start_with_seeds(2, 2);
    let create = |node| create_on(&cluster, node, &[0, 1], 1);
    create(0);
    wait_for_readyz(&cluster.http(1), "no reachable member remembers an earlier disk");
    create(1);
    cluster.wait_all_ready();
}

#[test]
fn seed_admits_neither_a_new_node_nor_a_second_process_nor_a_removed_one() {
    let mut cluster = start_with_seeds(4, 1);
    cluster.create_with_nodes(3, &["--partitions", "4"]).expect_code(0);
    cluster.wait_ready(&[0, 1, 2]);
    wait_for_readyz(&cluster.http(3), "is not a cluster member");

    cluster.write_config(3, cluster.config(3).replace("certs/n4", "certs/n3"));
    restart_empty(&mut cluster, 3);
    wait_for_readyz(&cluster.http(3), "is already connected");

    change(&cluster, &["--remove", "n3", "--dead", "--timeout", "1s"]);
    wait_for_readyz(&cluster.http(3), "is no longer a member");
    assert_eq!(cluster.status(3)["node"]["role"], "waiting");
}

/// The removed n4 is the only seed that answers the emptied n3, which is restarted before the members return.
#[test]
#[ignore = "system"]
fn rejoined_node_passes_on_nothing_from_a_removed_seed() {
    let mut cluster = start_with_seeds(4, 4);
    cluster.create().expect_code(0);
    cluster.wait_all_ready();
    cluster.nodes[3].kill();
    change(&cluster, &["--remove", "n4", "--dead", "--timeout", "1s"]);
    assert_eq!(cluster.access("cert list --json").json()["reason"], "removed");
    (0..3).for_each(|node| cluster.nodes[node].kill());
    cluster.start_node(3);
    // This stands for an edit of the removed node's disk.
    cluster.change_access(3, &AccessPolicy::full_access(&"eve".parse().unwrap()));
    fs::remove_dir_all(cluster.path("n3")).unwrap();
    cluster.start_node(2);
    cluster.nodes[2].wait_for_log("rejoined the cluster");
    (2..4).for_each(|node| cluster.nodes[node].kill());

    for node in [2, 0, 1] {
        cluster.start_node(node);
    }
    cluster.nodes[2].wait();
    assert!(cluster.nodes[2].log().contains("reports that it was removed"), "{}", cluster.nodes[2].log());
    fs::remove_dir_all(cluster.path("n3")).unwrap();
    cluster.start_node(2);
    cluster.wait_connected(&[0, 1, 2]);
    let grants = cluster.access("list").expect_code(0).text();
    assert!(grants.contains("app") && !grants.contains("eve"), "{grants}");
}

/// n3 is removed while the layout lists it, which is the result of a merge with any concurrent layout that wins.
#[test]
#[ignore = "system"]
fn concurrent_layout_does_not_readmit_a_removed_node() {
    let mut cluster = TestCluster::start(ClusterOptions { partitions: 4, ..ClusterOptions::SMALL });
    cluster.nodes[2].kill();
    let runtime = runtime();
    let removed = member(&cluster, 2);
    for node in 0..2 {
        runtime.block_on(async {
            let admin =
                AdminClient::connect(&cluster.credentials("ops"), cluster.address(node), DEADLINE).await.unwrap();
            let metadata = admin.metadata().await.unwrap();
            let removal = Removal { by: RemovedBy::Admin("ops".to_owned()), accept_loss: false };
            let registry = metadata.registry().clone().with_removal(removed.id, removal);
            let merged = metadata.next(registry, metadata.layout().clone()).unwrap();
            admin.change_metadata(metadata.layout().id(), &merged).await.unwrap();
        });
    }
    let control = cluster.address(0);
    for port in cluster.quic_ports(0) {
        let refusal = runtime.block_on(RawConnection::connect(&cluster.credentials("n3"), port)).err();
        assert!(refusal.as_ref().is_some_and(|message| message.contains("no longer a member")), "{refusal:?}");
    }

    cluster.start_node(2);
    cluster.change_access(2, &AccessPolicy::full_access(&"eve".parse().unwrap()));
    cluster.kill_and_restart(1);
    cluster.wait_ready(&[0, 1]);
    let status = cluster.status(1).to_string();
    assert!(status.contains("it was removed, but the layout still lists it"), "{status}");
    let grants = cluster.access(&format!("list --member {control}")).expect_code(0).text();
    assert!(grants.contains("app") && !grants.contains("eve"), "{grants}");

    cluster.nodes[2].kill();
    cluster.as_app("put --table t k v").expect_code(0);
    change(&cluster, &["--timeout", "2s"]);
    assert_eq!(cluster.status(0)["nodes"].as_array().unwrap().len(), 2);
}

/// The edit of n3's disk stands for a crash between the write of its removal and the messages that announce it.
#[test]
#[ignore = "system"]
fn node_that_crashed_after_its_own_removal_tells_the_members() {
    let mut cluster = TestCluster::start(ClusterOptions { partitions: 4, ..ClusterOptions::SMALL });
    let leaver = member(&cluster, 2).id;
    let metadata_of = |cluster: &TestCluster, node| call(cluster, node, async |admin| admin.metadata().await).unwrap();
    let metadata = metadata_of(&cluster, 2);
    cluster.nodes[2].stop_cleanly();
    let removal = Removal { by: RemovedBy::Itself, accept_loss: false };
    let registry = metadata.registry().clone().with_removal(leaver, removal);
    let removed = metadata.next(registry, metadata.layout().clone()).unwrap();
    let store = open_store(cluster.path("n3"), Durability::Sync);
    store.meta().put_record(ControlRecord::Metadata.as_str(), &removed.to_record()).unwrap();
    store.close().unwrap();

    cluster.nodes[2].start();
    assert!(!cluster.nodes[2].wait().success(), "{}", cluster.nodes[2].log());
    poll("n1 has the removal", || metadata_of(&cluster, 0).registry().is_member(leaver)).until(|is_member| !is_member);
}

/// n1 cannot tell this cluster from one that a removed n2 has made up. n3 stands for a member of the real one.
#[test]
#[ignore = "system"]
fn only_an_administrator_ends_a_quarantine_with_one_source() {
    let mut cluster = start_with_seeds(3, 2);
    (0..2).for_each(|node| create_on(&cluster, node, &[0, 1], 1));
    cluster.grant_app(2);
    cluster.wait_ready(&[0, 1]);
    restart_empty(&mut cluster, 0);
    cluster.nodes[0].wait_for_log("quarantined until");
    create_on(&cluster, 2, &[0, 2], 3);
    let refused = cluster.as_admin("cluster accept-loss");
    assert!(!refused.stderr.contains("ends the quarantine"), "{refused}");
    assert!(!cluster.nodes[0].log().contains(QUARANTINE_ENDED));
    assert_eq!(cluster.status(2)["replicas"], 3, "the forged layout has spread");

    cluster.as_admin(&format!("cluster accept-loss --yes --member {}", cluster.address(1)));
    cluster.nodes[0].wait_for_log(QUARANTINE_ENDED);
}

#[test]
#[ignore = "system"]
fn two_members_survive_successive_lost_disks_with_accept_loss() {
    let mut cluster = start_with_seeds(2, 2);
    cluster.create_with(&["--partitions", "4", "--replicas", "2"]).expect_code(0);
    cluster.wait_all_ready();
    cluster.http(0).put("/v1/kv/t/k", None, b"kept").expect(200);
    for node in 0..2 {
        restart_empty(&mut cluster, node);
        cluster.wait_all_ready();
        cluster.as_admin("cluster accept-loss").expect_code(1).expect_stderr(&["ends the quarantine", "--yes"]);
        cluster.as_admin("cluster accept-loss --yes").expect_code(0);
        cluster.nodes[node].wait_for_log(QUARANTINE_ENDED);
    }
    assert_eq!(cluster.http(0).get("/v1/kv/t/k").expect(200).body, b"kept");
}

#[test]
#[ignore = "system"]
fn member_with_another_partition_count_gets_no_session() {
    let cluster = start_with_seeds(2, 1);
    create_with_ring(&cluster, 0, &[0, 1], OTHER_RING);
    create_on(&cluster, 1, &[0, 1], 1);
    cluster.grant_app(2);
    for node in 0..2 {
        cluster.wait_for_status(node, "the handshake to fail", |status| {
            status.to_string().contains("those of one are forged")
        });
    }
}

/// Regression test: the hints spoke of separately created clusters, and advised emptying the unwanted one.
#[test]
#[ignore = "system"]
fn status_names_the_node_that_rejoined_with_forged_ring_parameters() {
    // n2 claims that there are four partitions, and n3 is a member of the real cluster.
    let mut cluster = start_with_seeds(3, 2);
    (0..2).for_each(|node| create_on(&cluster, node, &[0, 1], 1));
    cluster.grant_app(2);
    cluster.wait_ready(&[0, 1]);
    restart_empty(&mut cluster, 0);
    cluster.nodes[0].wait_for_log("quarantined until");
    cluster.nodes[1].kill();
    create_with_ring(&cluster, 2, &[0, 2], OTHER_RING);
    let cause = format!("has rejoined through node {}, whose ring parameters are forged", member(&cluster, 1).id);
    let status = cluster.as_admin("status --json").json()["findings"].to_string();
    assert!(status.contains(&cause), "{status}");
    assert!(status.contains("keep the data of all others") && !status.contains("belongs to"), "{status}");
}
