//! Scans list every acknowledged item, whoever is asked and whoever owns it just now, or say that they cannot.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::replica::{Listable, Listing};
use quorate_protocol::types::{Address, Durability};
use quorate_protocol::wire::{Body, Failure, FailureCode, Kind, ScanRequest};

use super::cluster::{Cluster, Told, address, put_of};
use super::rebalance::{settle, three_of, want};

/// All items, as a client goes through them, in pages of two.
fn list(cluster: &mut Cluster, node: usize) -> Result<Vec<Address>, Failure> {
    let (mut listing, mut found) = (Listing::new(&cluster.view[0].layout, None), Vec::new());
    loop {
        match listing.take_next() {
            Listable::End => return Ok(found),
            Listable::Item(address) => found.push(address),
            Listable::Ask(request) => {
                let id = cluster.request(node, Kind::Scan, ScanRequest { limit: 2, ..request }.to_body().into());
                cluster.settle();
                match cluster.told_now(id) {
                    Told::Scanned(page) => listing.add_page(page),
                    other => return Err(other.failed()),
                }
            }
        }
    }
}

/// Forty items in the order of a scan, each of which one of the first three nodes has missed.
fn gappy(cluster: &mut Cluster) -> Vec<Address> {
    let mut items: Vec<_> = (0..40).map(|at| address(&format!("k{at}"))).collect();
    for (at, item) in items.iter().enumerate() {
        cluster.lose = Box::new(move |flight| flight.to == (at + 1) % 3);
        cluster.put(at % 3, &put_of(item, at as u128 + 1, "v", &Bytes::new())).put();
    }
    cluster.lose = Box::new(|_| false);
    items.sort_by_key(|item| cluster.item_key(item));
    items
}

#[test]
fn what_one_owner_lacks_is_listed_once_and_in_order() {
    let mut cluster = three_of(4);
    let items = gappy(&mut cluster);
    for node in 0..4 {
        assert_eq!(list(&mut cluster, node).unwrap(), items, "at n{}", node + 1);
    }
}

/// By the owners of the layout an export would fail for as long as the move takes, or list what one of them has.
#[test]
fn partition_on_the_move_is_listed_by_those_who_own_it_now() {
    for wanted in [&[3, 4, 5][..], &[0]] {
        let mut cluster = three_of(6);
        let items = gappy(&mut cluster);
        want(&mut cluster, wanted);
        for step in 0..12 {
            assert_eq!(list(&mut cluster, step % 6).unwrap(), items, "step {step} to {wanted:?}");
            cluster.pass(Duration::from_millis(250));
        }
        settle(&mut cluster);
        assert_eq!(list(&mut cluster, 1).unwrap(), items);
    }
}

/// Two of three lists are counted as having every acknowledged item among them: one that may lack some would hide them.
#[test]
fn too_few_owners_that_count_are_an_error_and_not_a_short_list() {
    let mut cluster = Cluster::new(3, 3, Durability::Os);
    cluster.nodes[2].shard.as_mut().unwrap().set_unverified(true);
    cluster.lose = Box::new(|flight| flight.to == 1 || flight.from == 1);
    for node in [0, 2] {
        let failure = list(&mut cluster, node).unwrap_err();
        assert_eq!(failure.code, FailureCode::QuorumNotMet);
        assert!(["2 owners", "n2", "n3"].iter().all(|word| failure.message.contains(word)), "{failure}");
        assert_eq!(cluster.nodes[node].shard.as_ref().unwrap().in_flight(), 0, "nothing is left behind");
    }
}
