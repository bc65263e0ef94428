//! Tests of scans. Through any node, and also during a move, a scan either lists every acknowledged item or fails.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::replica::{Listing, ListingStep};
use quorate_protocol::types::{Address, Durability};
use quorate_protocol::wire::{Body, Failure, FailureCode, Kind, ScanRequest};

use super::cluster::{Response, TestCluster, address, put_request};
use super::rebalance::{change_layout, finish_rebalance, three_owners_of};

/// Lists all items through `node` like a client, in pages of two.
fn list(cluster: &mut TestCluster, node: usize) -> Result<Vec<Address>, Failure> {
    let (mut listing, mut found) = (Listing::new(&cluster.views[0].layout, None), Vec::new());
    loop {
        match listing.take_next() {
            ListingStep::End => return Ok(found),
            ListingStep::Item(address) => found.push(address),
            ListingStep::Fetch(request) => {
                let id = cluster.send_request(node, Kind::Scan, ScanRequest { limit: 2, ..request }.to_body().into());
                cluster.deliver_all();
                match cluster.wait_response(id) {
                    Response::Scan(page) => listing.add_page(page),
                    other => return Err(other.unwrap_failure()),
                }
            }
        }
    }
}

/// Writes forty items, each of which is missed by one of the first three nodes, and returns their addresses in scan
/// order.
fn write_with_gaps(cluster: &mut TestCluster) -> Vec<Address> {
    let mut items: Vec<_> = (0..40).map(|at| address(&format!("k{at}"))).collect();
    for (at, item) in items.iter().enumerate() {
        cluster.drop_filter = Box::new(move |packet| packet.to == (at + 1) % 3);
        cluster.put(at % 3, &put_request(item, at as u128 + 1, "v", &Bytes::new())).unwrap_put();
    }
    cluster.drop_filter = Box::new(|_| false);
    items.sort_by_key(|item| cluster.item_key(item));
    items
}

#[test]
fn items_missing_on_one_owner_are_listed_once_and_in_order() {
    let mut cluster = three_owners_of(4);
    let items = write_with_gaps(&mut cluster);
    for node in 0..4 {
        assert_eq!(list(&mut cluster, node).unwrap(), items, "at n{}", node + 1);
    }
}

/// If a scan used the layout's owners instead of the current ones, an export would fail during the entire move or list
/// only one owner's items.
#[test]
fn scan_during_move_uses_current_owners() {
    for wanted in [&[3, 4, 5][..], &[0]] {
        let mut cluster = three_owners_of(6);
        let items = write_with_gaps(&mut cluster);
        change_layout(&mut cluster, wanted);
        for step in 0..12 {
            assert_eq!(list(&mut cluster, step % 6).unwrap(), items, "step {step} to {wanted:?}");
            cluster.advance(Duration::from_millis(250));
        }
        finish_rebalance(&mut cluster);
        assert_eq!(list(&mut cluster, 1).unwrap(), items);
    }
}

/// A scan relies on any two of three owners together having every acknowledged item. Counting an unverified owner could
/// hide items.
#[test]
fn scan_fails_without_quorum_of_verified_owners() {
    let mut cluster = TestCluster::new(3, 3, Durability::Os);
    cluster.nodes[2].shard.as_mut().unwrap().set_unverified(true);
    cluster.drop_filter = Box::new(|packet| packet.to == 1 || packet.from == 1);
    for node in [0, 2] {
        let failure = list(&mut cluster, node).unwrap_err();
        assert_eq!(failure.code, FailureCode::QuorumNotMet);
        assert!(["needs 2 of the owners", "n2", "n3"].iter().all(|word| failure.message.contains(word)), "{failure}");
        assert_eq!(cluster.nodes[node].shard.as_ref().unwrap().in_flight(), 0, "no request may remain in flight");
    }
}
