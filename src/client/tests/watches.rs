//! Tests of the routing of long polls, and of their isolation from other requests.

use bytes::Bytes;
use quorate_model::item_store::TimedItemStore as _;
use quorate_protocol::latency::PeerRank;
use quorate_protocol::types::{Consistency, NodeId, PartitionId};
use quorate_protocol::wire::{ChangesRequest, GetRequest, LogStart};
use quorate_transport::CallError;
use tokio::time::Instant;

use super::*;
use crate::connection::LONG_POLLS_MAX;
use crate::watch::poll_log;

const TIMEOUT: Duration = Duration::from_secs(30);

async fn failing_poll(client: Client, node: NodeId, timeout: Duration) -> ClientError {
    let table = address("k").table().clone();
    let request = ChangesRequest {
        table,
        prefix: Bytes::new(),
        node,
        shard: 1,
        start: LogStart::End,
        wait_ms: 0,
        members_digest: 0,
    };
    poll_log(&client.0, &request, timeout).await.unwrap_err()
}

#[tokio::test]
async fn unanswered_polls_are_limited_and_do_not_count_against_their_node() {
    let (cluster, client) = start().await;
    let node = &cluster.nodes[1];
    let connection = || client.0.map().node(node.id).unwrap().connection(PartitionId::new(1));
    wait_until("the shard is connected", || connection().is_some_and(|connection| connection.is_up())).await;
    node.set_behavior(Behavior::Unresponsive);
    assert!(ClientItemStore::is_unavailable(&failing_poll(client.clone(), node.id, Duration::from_millis(300)).await));
    let connection = connection().unwrap();
    assert!(!connection.is_suspect() && connection.rank() == PeerRank::Normal);

    for _ in 0..2 * LONG_POLLS_MAX {
        tokio::spawn(failing_poll(client.clone(), node.id, TIMEOUT));
    }
    wait_until("the polls arrive", || cluster.log.lock().unwrap().len() > LONG_POLLS_MAX).await;
    // This call has the same stream, so it follows every poll that was sent.
    node.set_behavior(Behavior::Rejects(FailureCode::BadInput));
    let request = GetRequest { address: address("k"), consistency: Consistency::strict(1) };
    let reply = connection.call(Kind::Get, cluster.layout().id(), &request, TIMEOUT, Instant::now() + TIMEOUT).await;
    assert!(matches!(reply, Err(CallError::Rejected(_))), "{reply:?}");
    let polls = cluster.take_requests(Kind::Changes);
    assert_eq!(polls.len(), 1 + LONG_POLLS_MAX);
    assert!(polls.iter().all(|poll| poll.node == node.id && poll.shard == 1));
}

#[tokio::test]
async fn poll_of_an_unknown_or_unreachable_member_is_forwarded() {
    let (cluster, client) = start().await;
    cluster.set_behavior(&Behavior::Rejects(FailureCode::Overloaded));
    let map = client.0.map();
    let error = failing_poll(client.clone(), NodeId::new(99), TIMEOUT).await;
    assert!(error.code() == Some(FailureCode::Overloaded) && ClientItemStore::is_unavailable(&error), "{error}");
    wait_until("the client refreshes its map", || !Arc::ptr_eq(&map, &client.0.map())).await;

    let stopped = &cluster.nodes[2];
    stopped.stop();
    wait_until("the client notices the stop", || {
        map.node(stopped.id).unwrap().connection(PartitionId::new(1)).is_none_or(|connection| !connection.is_up())
    })
    .await;
    assert_eq!(failing_poll(client, stopped.id, TIMEOUT).await.code(), Some(FailureCode::Overloaded));
}
