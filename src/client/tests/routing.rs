//! Who is asked when owners cannot be reached, and how soon: any node takes any request.

use std::sync::Arc;
use std::time::Duration;

use quorate_protocol::types::NodeId;
use quorate_protocol::wire::{FailureCode, Kind};
use tokio::time::Instant;

use crate::test_util::*;
use crate::*;

/// Five nodes, and a client that is connected to all of them.
async fn five_nodes() -> (Arc<FakeCluster>, Client) {
    let cluster = FakeCluster::start_with_nodes(5).await;
    let client = cluster.client().await;
    for n in 0..40 {
        client.put(address(&format!("warm {n}")), "x").send().await.unwrap();
    }
    cluster.log.lock().unwrap().clear();
    (cluster, client)
}

fn contacted_nodes(cluster: &FakeCluster, kind: Kind) -> Vec<NodeId> {
    cluster.take_requests(kind).iter().map(|contacted| contacted.node).collect()
}

/// A user on the smaller side of a cut could write nothing whose owners are all on the other side.
#[tokio::test]
async fn another_node_is_asked_when_no_owner_can_be_reached() {
    let (cluster, client) = five_nodes().await;
    let item = address("item");
    cluster.owners(&item).iter().for_each(|owner| owner.stop());
    client.put(item.clone(), "x").send().await.unwrap();
    let others: Vec<NodeId> = cluster.non_owners(&item).iter().map(|node| node.id).collect();
    let took: Vec<NodeId> =
        contacted_nodes(&cluster, Kind::Put).into_iter().filter(|node| others.contains(node)).collect();
    assert_eq!(took.len(), 1, "one of {others:?} took the write, and was asked once");
    assert_eq!(client.get(item).send().await.unwrap().single().unwrap().bytes, "x");
}

/// A client that has just begun knows no node to be up: it must find those that are.
#[tokio::test]
async fn fresh_client_finds_the_nodes_that_run_whoever_owns_the_item() {
    let cluster = FakeCluster::start_with_nodes(5).await;
    let item = address("item");
    cluster.owners(&item).iter().for_each(|owner| owner.stop());
    let mut options = cluster.options();
    options.nodes = cluster.non_owners(&item).iter().map(|node| cluster.addresses()[node.index()]).collect();
    let client = within("a view", Client::connect(options)).await.unwrap();
    client.put(item.clone(), "x").send().await.unwrap();
    assert_eq!(client.get(item).send().await.unwrap().single().unwrap().bytes, "x");
}

#[tokio::test]
async fn others_are_not_asked_while_an_owner_can_be_reached() {
    let (cluster, client) = five_nodes().await;
    let item = address("item");
    let owners = cluster.owners(&item);
    owners[0].stop();
    owners[1].stop();
    for _ in 0..20 {
        client.put(item.clone(), "x").send().await.unwrap();
    }
    let contacted = contacted_nodes(&cluster, Kind::Put);
    assert!(contacted.iter().all(|node| owners.iter().any(|owner| owner.id == *node)), "{contacted:?}");
}

/// An owner's account is worth more than that of a node which could only ask the owner again.
#[tokio::test]
async fn others_are_not_asked_after_an_owner_has_answered() {
    let (cluster, client) = five_nodes().await;
    let item = address("item");
    let owners = cluster.owners(&item);
    owners[0].stop();
    owners[1..].iter().for_each(|owner| owner.set_behavior(Behavior::Rejects(FailureCode::QuorumNotMet)));
    let error = client.put(item.clone(), "x").send().await.unwrap_err();
    assert!(error.is_quorum_not_met(), "{error}");
    let contacted = contacted_nodes(&cluster, Kind::Put);
    assert!(contacted.iter().all(|node| owners.iter().any(|owner| owner.id == *node)), "{contacted:?}");
}

/// A node that passes requests on may reach less than another one: only an owner's account ends the search.
#[tokio::test]
async fn next_node_is_asked_after_one_that_could_not_pass_the_request_on() {
    let (cluster, client) = five_nodes().await;
    let item = address("item");
    cluster.owners(&item).iter().for_each(|owner| owner.stop());
    let others = cluster.non_owners(&item);
    for other in &others {
        other.set_behavior(Behavior::RejectsNext(FailureCode::QuorumNotMet));
    }
    client.put(item.clone(), "x").send().await.unwrap();
    let took: std::collections::BTreeSet<NodeId> = contacted_nodes(&cluster, Kind::Put).into_iter().collect();
    assert!(others.iter().all(|other| took.contains(&other.id)), "{took:?}");
}

#[tokio::test]
async fn owner_that_comes_back_is_asked_first_again() {
    let (cluster, client) = five_nodes().await;
    let item = address("item");
    let owners = cluster.owners(&item);
    for owner in &owners {
        owner.stop();
    }
    client.put(item.clone(), "x").send().await.unwrap();
    cluster.run(&owners[1], 2).await;
    within("the owner", async {
        loop {
            cluster.log.lock().unwrap().clear();
            client.get(item.clone()).send().await.unwrap();
            if contacted_nodes(&cluster, Kind::Get) == [owners[1].id] {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

/// A node that is stopped or cut off acknowledges nothing. Its connection ends after 12 s; a request must not wait so
/// long, nor for half of its time.
#[tokio::test]
async fn node_that_sends_nothing_at_all_costs_a_moment_and_is_avoided_until_it_is_heard() {
    let cluster = FakeCluster::start_with_nodes(5).await;
    let item = address("item");
    let owner = cluster.owners(&item)[0].clone();
    let pause = cluster.run_on_own_thread(&owner).await;
    let client = cluster.client().await;
    let first_is_contacted = async || {
        loop {
            cluster.log.lock().unwrap().clear();
            client.get(item.clone()).send().await.unwrap();
            if contacted_nodes(&cluster, Kind::Get) == [owner.id] {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    within("the first owner's line", first_is_contacted()).await;

    pause.pause();
    cluster.log.lock().unwrap().clear();
    let (timeout, began) = (Duration::from_secs(20), Instant::now());
    let written = client.put(item.clone(), "x").timeout(timeout).send().await.unwrap();
    assert!(began.elapsed() < timeout / 4, "{:?}: half of the time would be {:?}", began.elapsed(), timeout / 2);
    assert_ne!(contacted_nodes(&cluster, Kind::Put), [owner.id]);
    for _ in 0..20 {
        client.get(item.clone()).send().await.unwrap();
    }
    assert!(!contacted_nodes(&cluster, Kind::Get).contains(&owner.id), "it is not asked meanwhile");

    pause.resume();
    within("the first owner again", first_is_contacted()).await;
    // It has carried out now what it was asked first, with the same write id.
    let read = client.get(item).send().await.unwrap();
    assert_eq!((read.values.len(), read.values[0].write_id), (1, written.write_id));
}

/// All owners stand still, as behind a cut: the others are asked, each after a moment, within one request.
#[tokio::test]
async fn silent_owners_are_left_one_after_the_other_within_a_request() {
    let cluster = FakeCluster::start_with_nodes(5).await;
    let item = address("item");
    let mut pauses = Vec::new();
    for owner in cluster.owners(&item) {
        pauses.push(cluster.run_on_own_thread(&owner).await);
    }
    let client = cluster.client().await;
    for n in 0..40 {
        client.put(address(&format!("warm {n}")), "x").send().await.unwrap();
    }
    pauses.iter().for_each(PauseHandle::pause);
    let others: Vec<NodeId> = cluster.non_owners(&item).iter().map(|node| node.id).collect();
    cluster.log.lock().unwrap().clear();
    client.put(item.clone(), "x").send().await.unwrap();
    assert!(contacted_nodes(&cluster, Kind::Put).iter().any(|node| others.contains(node)));
}
