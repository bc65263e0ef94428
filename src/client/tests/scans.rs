//! Scans go on from page to page, whichever node answers.

use std::collections::BTreeSet;

use quorate_protocol::types::{Address, TableName};
use quorate_protocol::wire::FailureCode;

use crate::test_util::*;
use crate::*;

async fn all(client: &Client, table: Option<&'static str>) -> Vec<Address> {
    let mut scan = client.scan(table.map(|table| TableName::new(table.into()).unwrap()).as_ref());
    let mut found = Vec::new();
    while let Some(address) = within("the next address", scan.next()).await.unwrap() {
        found.push(address);
    }
    assert_eq!(scan.partitions_left(), 0);
    assert!(scan.next().await.unwrap().is_none());
    found
}

async fn fifty() -> (std::sync::Arc<Fake>, Client, BTreeSet<Address>) {
    let fake = Fake::start().await;
    let client = fake.client().await;
    let mut items = BTreeSet::new();
    for n in 0..50_usize {
        let address = address(&format!("item {n}"));
        client.put(address.clone(), "x").send().await.unwrap();
        items.insert(address);
    }
    (fake, client, items)
}

#[tokio::test]
async fn items_are_found_once_and_in_order() {
    let (_fake, client, items) = fifty().await;
    let found = all(&client, None).await;
    assert_eq!(found.len(), items.len());
    assert_eq!(found.iter().cloned().collect::<BTreeSet<_>>(), items);
    assert!(found.windows(2).all(|pair| item_key(&pair[0]) < item_key(&pair[1])));
    assert_eq!(all(&client, None).await, found);
}

#[tokio::test]
async fn every_item_is_found_while_a_node_is_down() {
    let (fake, client, items) = fifty().await;
    fake.nodes[1].stop();
    assert_eq!(all(&client, None).await.into_iter().collect::<BTreeSet<_>>(), items);
}

#[tokio::test]
async fn node_that_stops_in_the_middle_is_replaced() {
    let (fake, client, items) = fifty().await;
    let mut scan = client.scan(None);
    let mut found = BTreeSet::new();
    for n in 0.. {
        if n == 10 {
            fake.nodes[0].stop();
        }
        let Some(address) = within("the next address", scan.next()).await.unwrap() else { break };
        assert!(found.insert(address), "an address came twice");
    }
    assert_eq!(found, items);
}

#[tokio::test]
async fn only_the_asked_table_is_listed() {
    let fake = Fake::start().await;
    let client = fake.client().await;
    let other = Address::new("other".into(), "k".into(), "s".into()).unwrap();
    client.put(address("mine"), "x").send().await.unwrap();
    client.put(other.clone(), "x").send().await.unwrap();
    assert_eq!(all(&client, Some("other")).await, [other]);
}

#[tokio::test]
async fn quorum_that_is_missed_for_a_moment_does_not_end_a_scan() {
    let (fake, client, items) = fifty().await;
    fake.nodes.iter().for_each(|node| node.feel(Mood::RefusesOne(FailureCode::QuorumNotMet)));
    assert_eq!(all(&client, None).await.len(), items.len());
}
