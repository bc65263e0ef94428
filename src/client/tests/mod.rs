//! Tests of the client against fake nodes with the real transport and in-memory storage.

mod registers;
mod repeats;
mod requests;
mod routing;
mod scans;
mod sessions;
mod watches;

use std::sync::Arc;
use std::time::Duration;

use quorate_protocol::wire::{FailureCode, Kind};

use crate::node::Reachability;
use crate::test_util::*;
use crate::*;

/// Starts a cluster of three nodes, and a client of it.
async fn start() -> (Arc<FakeCluster>, Client) {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    (cluster, client)
}

/// Returns a client that is connected to every owner of `item`.
async fn connected_client(cluster: &FakeCluster, item: &Address) -> Client {
    let client = cluster.client().await;
    wait_until("every owner is connected", || {
        let map = client.0.map();
        let partition = map.partition_of(item);
        map.owners(partition).all(|(_, node)| matches!(node.reachability(partition), Reachability::Up(_)))
    })
    .await;
    client
}

/// Reads `item` until the requests of one get satisfy `condition`, and returns those.
async fn get_until(
    cluster: &FakeCluster,
    client: &Client,
    item: &Address,
    condition: impl Fn(&[LoggedRequest]) -> bool,
) -> Vec<LoggedRequest> {
    loop {
        cluster.log.lock().unwrap().clear();
        client.get(item.clone()).send().await.unwrap();
        let requests = cluster.take_requests(Kind::Get);
        if condition(&requests) {
            return requests;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
