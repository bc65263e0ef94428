//! Tests of scan pagination and failover.

use std::collections::BTreeSet;
use std::time::Instant;

use quorate_protocol::types::PartitionId;
use quorate_protocol::wire::{PinAction, PinAddress, PinToken, SnapshotRequest};

use super::*;

async fn scan_all(client: &Client, table: Option<&'static str>) -> Vec<Address> {
    let mut scan = client.scan(table.map(|table| TableName::new(table.into()).unwrap()).as_ref());
    let mut found = Vec::new();
    while let Some(address) = within("the next address", scan.next()).await.unwrap() {
        found.push(address);
    }
    assert_eq!(scan.partitions_left(), 0);
    assert!(scan.next().await.unwrap().is_none());
    found
}

async fn fifty_items() -> (Arc<FakeCluster>, Client, BTreeSet<Address>) {
    let (cluster, client) = start().await;
    let mut items = BTreeSet::new();
    for n in 0..50_usize {
        let address = address(&format!("item {n}"));
        client.put(address.clone(), "x").send().await.unwrap();
        items.insert(address);
    }
    (cluster, client, items)
}

#[tokio::test]
async fn items_are_found_once_and_in_order() {
    let (_cluster, client, items) = fifty_items().await;
    let found = scan_all(&client, None).await;
    assert_eq!(found.len(), items.len());
    assert_eq!(found.iter().cloned().collect::<BTreeSet<_>>(), items);
    assert!(found.windows(2).all(|pair| item_key(&pair[0]) < item_key(&pair[1])));
    assert_eq!(scan_all(&client, None).await, found);
}

#[tokio::test]
async fn every_item_is_found_while_a_node_is_down() {
    let (cluster, client, items) = fifty_items().await;
    cluster.nodes[1].stop();
    assert_eq!(scan_all(&client, None).await.into_iter().collect::<BTreeSet<_>>(), items);
}

#[tokio::test]
async fn scan_continues_when_a_node_stops() {
    let (cluster, client, items) = fifty_items().await;
    let mut scan = client.scan(None);
    let mut found = BTreeSet::new();
    for n in 0.. {
        if n == 10 {
            cluster.nodes[0].stop();
        }
        let Some(address) = within("the next address", scan.next()).await.unwrap() else { break };
        assert!(found.insert(address), "an address was listed twice");
    }
    assert_eq!(found, items);
}

#[tokio::test]
async fn scan_lists_only_the_requested_table() {
    let (_cluster, client) = start().await;
    let other = Address::new("other".into(), "k".into(), "s".into()).unwrap();
    client.put(address("mine"), "x").send().await.unwrap();
    client.put(other.clone(), "x").send().await.unwrap();
    assert_eq!(scan_all(&client, Some("other")).await, [other]);
}

#[tokio::test]
async fn transient_quorum_failure_does_not_abort_a_scan() {
    let (cluster, client, items) = fifty_items().await;
    cluster.set_behavior(&Behavior::RejectsNext(FailureCode::QuorumNotMet));
    assert_eq!(scan_all(&client, None).await.len(), items.len());
}

#[tokio::test]
async fn partition_scan_lists_the_entries_of_that_partition_in_scan_order() {
    let (_cluster, client, items) = fifty_items().await;
    let order = client.scan_order();
    let partition = order.partition(&address("item 7"));
    let mut expected: Vec<_> = items.into_iter().filter(|item| order.partition(item) == partition).collect();
    expected.sort_by_key(|item| order.position(item));
    let mut scan = client.scan_partition(partition, None);
    for address in expected {
        let entry = scan.next_entry().await.unwrap().unwrap();
        assert!(entry.address == address && entry.hash.is_some() && entry.bytes > 0 && entry.live, "{entry:?}");
    }
    assert_eq!(scan.next_entry().await.unwrap(), None);
}

/// Regression test: on a slow link, a backup repeated its reads while their replies were still arriving. Here, the only
/// packets are the acknowledgment of the request and the keep-alives.
#[tokio::test]
async fn i36_read_of_a_pin_waits_until_its_connection_is_silent() {
    let cluster = FakeCluster::start().await;
    let timeout = Duration::from_secs(1);
    let mut options = cluster.options();
    options.timeouts.request = timeout;
    let client = within("a view", Client::connect(options)).await.unwrap();
    let pin = PinAddress { node: cluster.nodes[1].id, partition: PartitionId::new(1), token: PinToken(1) };
    let connection = || client.0.map().node(pin.node).unwrap().connection(pin.partition);
    wait_until("the shard is connected", || connection().is_some_and(|connection| connection.is_up())).await;
    cluster.nodes[1].set_behavior(Behavior::Unresponsive);
    let request = SnapshotRequest::Pin { pin, action: PinAction::Read(Vec::new()) };
    let started = Instant::now();
    let reply = within("the timeout", crate::snapshot::call(&client.0, pin.node, pin.partition, &request)).await;
    assert!(matches!(reply, Err(ClientError::NoResponse { .. })), "{reply:?}");
    assert!(started.elapsed() >= 2 * timeout);
}
