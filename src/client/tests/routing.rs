//! Tests of failover to other nodes when owners are unreachable.

use quorate_protocol::types::NodeId;
use tokio::time::Instant;

use super::*;

/// Returns a five-node cluster and a client that is connected to all of its nodes.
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

/// Otherwise a client could not write keys whose owners are all on the other side of a network partition.
#[tokio::test]
async fn non_owner_is_used_when_no_owner_is_reachable() {
    let (cluster, client) = five_nodes().await;
    let item = address("item");
    cluster.owners(&item).iter().for_each(|owner| owner.stop());
    client.put(item.clone(), "x").send().await.unwrap();
    let others: Vec<NodeId> = cluster.non_owners(&item).iter().map(|node| node.id).collect();
    let contacted: Vec<NodeId> =
        contacted_nodes(&cluster, Kind::Put).into_iter().filter(|node| others.contains(node)).collect();
    assert_eq!(contacted.len(), 1, "exactly one of {others:?} should receive the write");
    assert_eq!(client.get(item).send().await.unwrap().single().unwrap().bytes, "x");
}

/// A new client does not know yet which nodes are up.
#[tokio::test]
async fn new_client_finds_a_running_node_when_all_owners_are_down() {
    let cluster = FakeCluster::start_with_nodes(5).await;
    let item = address("item");
    cluster.owners(&item).iter().for_each(|owner| owner.stop());
    let mut options = cluster.options();
    options.nodes = cluster.non_owners(&item).iter().map(|node| cluster.addresses()[node.index()].into()).collect();
    let client = within("a view", Client::connect(options)).await.unwrap();
    client.put(item.clone(), "x").send().await.unwrap();
    assert_eq!(client.get(item).send().await.unwrap().single().unwrap().bytes, "x");
}

#[tokio::test]
async fn non_owners_are_not_used_while_an_owner_is_reachable() {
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

/// A non-owner would only forward the request to the same owners.
#[tokio::test]
async fn non_owners_are_not_tried_after_an_owner_has_replied() {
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

/// The only owner that the client reaches may be the one that is cut off from the majority.
#[tokio::test]
async fn non_owner_is_tried_while_most_owners_have_not_replied() {
    let (cluster, client) = five_nodes().await;
    let item = address("item");
    let owners = cluster.owners(&item);
    owners[0].set_behavior(Behavior::Rejects(FailureCode::QuorumNotMet));
    owners[1..].iter().for_each(|owner| owner.stop());
    client.put(item.clone(), "x").send().await.unwrap();
    client.get(item).send().await.unwrap();
}

/// Regression test: at the start of a network partition, the only reachable owner ran out of its share of the timeout
/// while it probed the others. The rest was spent by a non-owner, which waited for those owners too.
#[tokio::test]
async fn only_reachable_owner_gets_a_second_attempt_before_a_non_owner() {
    let (cluster, client) = five_nodes().await;
    let item = address("item");
    let owners = cluster.owners(&item);
    owners[0].set_behavior(Behavior::RejectsNext(FailureCode::QuorumNotMet));
    owners[1..].iter().for_each(|owner| owner.stop());
    cluster.non_owners(&item).iter().for_each(|other| other.set_behavior(Behavior::Rejects(FailureCode::BadInput)));
    client.put(item, "x").send().await.unwrap();
    assert_eq!(contacted_nodes(&cluster, Kind::Put), [owners[0].id; 2]);
}

/// Another non-owner may be able to reach more replicas, so only an owner's error is final.
#[tokio::test]
async fn next_node_is_tried_after_a_non_owner_fails() {
    let (cluster, client) = five_nodes().await;
    let item = address("item");
    cluster.owners(&item).iter().for_each(|owner| owner.stop());
    let others = cluster.non_owners(&item);
    for other in &others {
        other.set_behavior(Behavior::RejectsNext(FailureCode::QuorumNotMet));
    }
    client.put(item.clone(), "x").send().await.unwrap();
    let contacted: std::collections::BTreeSet<NodeId> = contacted_nodes(&cluster, Kind::Put).into_iter().collect();
    assert!(others.iter().all(|other| contacted.contains(&other.id)), "{contacted:?}");
}

#[tokio::test]
async fn restarted_owner_is_preferred_again() {
    let (cluster, client) = five_nodes().await;
    let item = address("item");
    let owners = cluster.owners(&item);
    for owner in &owners {
        owner.stop();
    }
    client.put(item.clone(), "x").send().await.unwrap();
    cluster.run(&owners[1], 2).await;
    let is_only_contacted = |requests: &[LoggedRequest]| matches!(requests, [only] if only.node == owners[1].id);
    within("the owner", get_until(&cluster, &client, &item, is_only_contacted)).await;
}

/// A stopped or partitioned node acknowledges no packets. A request must wait neither for the 12 s idle timeout nor for
/// half of its own timeout.
#[tokio::test]
async fn paused_node_is_detected_quickly_and_avoided_until_it_resumes() {
    let cluster = FakeCluster::start_with_nodes(5).await;
    let item = address("item");
    let owner = cluster.owners(&item)[0].clone();
    let pause = cluster.run_on_own_thread(&owner).await;
    let client = cluster.client().await;
    let is_only_contacted = |requests: &[LoggedRequest]| matches!(requests, [only] if only.node == owner.id);
    let first_is_contacted = || get_until(&cluster, &client, &item, is_only_contacted);
    within("a connection to the first owner", first_is_contacted()).await;

    pause.pause();
    cluster.log.lock().unwrap().clear();
    let (timeout, began) = (Duration::from_secs(20), Instant::now());
    let written = client.put(item.clone(), "x").timeout(timeout).send().await.unwrap();
    assert!(began.elapsed() < timeout / 4, "contacted {:?}; half of the timeout is {:?}", began.elapsed(), timeout / 2);
    assert_ne!(contacted_nodes(&cluster, Kind::Put), [owner.id]);
    for _ in 0..20 {
        client.get(item.clone()).send().await.unwrap();
    }
    assert!(!contacted_nodes(&cluster, Kind::Get).contains(&owner.id), "the paused node should be avoided");

    pause.resume();
    within("the first owner again", first_is_contacted()).await;
    // The resumed node has now executed the first attempt, which has the same write ID.
    let read = client.get(item).send().await.unwrap();
    assert_eq!((read.values.len(), read.values[0].write_id), (1, written.write_id));
}

/// The owner still acknowledges packets, so only its latency gives it away.
#[tokio::test]
async fn slow_owner_is_hedged_for_reads_and_avoided_until_it_recovers() {
    let (cluster, client) = five_nodes().await;
    let item = address("item");
    let owner = cluster.owners(&item)[0].clone();
    let put_reaches_owner = async || {
        client.put(item.clone(), "x").send().await.unwrap();
        contacted_nodes(&cluster, Kind::Put).contains(&owner.id)
    };
    within("a write to the first owner", async { while !put_reaches_owner().await {} }).await;
    owner.set_behavior(Behavior::Unresponsive);
    within("the hedge", client.get(item.clone()).timeout(Duration::from_secs(3_600)).send()).await.unwrap();
    assert!(!put_reaches_owner().await);
    owner.set_behavior(Behavior::Healthy);
    within("the first owner again", async { while !put_reaches_owner().await {} }).await;
}

/// Regression test: a new client returned the error of a node that was cut off, unless it connected to another owner
/// within `CONNECT_GRACE`.
#[tokio::test]
async fn error_of_one_owner_waits_for_the_handshakes_with_the_others() {
    let cluster = FakeCluster::start().await;
    let item = address("item");
    let owners = cluster.owners(&item);
    owners[0].set_behavior(Behavior::Rejects(FailureCode::QuorumNotMet));
    let pauses = [cluster.run_on_own_thread(&owners[1]).await, cluster.run_on_own_thread(&owners[2]).await];
    let client = cluster.client().await;
    pauses.iter().for_each(PauseHandle::pause);
    let resume = async {
        wait_until("the first attempt", || !cluster.take_requests(Kind::Get).is_empty()).await;
        tokio::time::sleep(4 * crate::node::CONNECT_GRACE).await;
        pauses.iter().for_each(PauseHandle::resume);
    };
    let (found, ()) = tokio::join!(client.get(item).send(), resume);
    found.unwrap();
}

/// Pausing all owners simulates a network partition.
#[tokio::test]
async fn one_request_fails_over_past_all_unresponsive_owners() {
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

#[tokio::test]
async fn fault_of_one_owner_does_not_fail_the_request() {
    use FailureCode::{DiskFull, Overloaded, Stopping, Uninitialized, Unreadable, Unsupported};
    let (cluster, client) = five_nodes().await;
    let item = address("item");
    let owners = cluster.owners(&item);
    for code in [DiskFull, Overloaded, Stopping, Uninitialized, Unreadable, Unsupported] {
        owners[..2].iter().for_each(|owner| owner.set_behavior(Behavior::Rejects(code)));
        client.put(item.clone(), "x").send().await.unwrap();
        client.get(item.clone()).send().await.unwrap();
    }
    cluster.set_behavior(&Behavior::Rejects(Unsupported));
    let refused = within("the refusal", client.get(item).timeout(Duration::from_secs(3_600)).send()).await;
    assert_eq!(refused.map(drop).unwrap_err().code(), Some(Unsupported));
}
