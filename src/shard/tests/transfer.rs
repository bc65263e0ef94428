//! A new disk is filled in pages, whatever comes in between: item by item it would take hours.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::types::{Address, Durability};
use quorate_protocol::wire::Kind;

use super::cluster::{Packet, TestCluster, TestDisk, address, put_request};
use crate::Shard;

/// Of one key: nine pages.
const ITEMS: u64 = 240;

fn shard(cluster: &TestCluster, at: usize) -> &Shard {
    cluster.nodes[at].shard.as_ref().unwrap()
}

/// Node 2 comes back with nothing. Pages with items take as many tenths of a second as `delay` says by their number.
/// How many items came in pages, and how many were given one by one.
fn restore(delay: impl Fn(u32) -> u32) -> (u64, u64) {
    let mut cluster = TestCluster::new(3, 3, Durability::Os);
    for sort in 0..ITEMS {
        let item = Address::new("items".into(), "k".into(), format!("{sort:03}").into()).unwrap();
        cluster.put(0, &put_request(&item, 1 + u128::from(sort), &"v".repeat(9_000), &Bytes::new())).unwrap_put();
    }
    cluster.swap_disk(2, TestDisk::bootstrapped(&cluster.views[2]));
    let (mut pages, mut late) = (0, Vec::<(u32, Packet)>::new());
    for now in 0..600 {
        cluster.advance(Duration::from_millis(100));
        late.extract_if(.., |(due, _)| *due <= now).for_each(|(_, packet)| cluster.deliver(packet));
        while let Some(packet) = cluster.network.pop_front() {
            if packet.frame.kind() == Some(Kind::PageReply) && packet.frame.body.len() > 9_000 {
                pages += 1;
                late.push((now + delay(pages), packet));
            } else {
                cluster.deliver(packet);
            }
        }
    }
    assert!(!shard(&cluster, 2).is_unverified());
    let given = (0..2).map(|at| shard(&cluster, at).counters().exchange_items_sent).sum();
    (shard(&cluster, 2).counters().transfer_received_items, given)
}

#[test]
fn owners_do_not_give_item_by_item_what_is_coming_in_pages() {
    assert_eq!(restore(|_| 10), (ITEMS, 0));
}

#[test]
fn page_that_comes_after_it_was_asked_for_again_is_not_the_end() {
    assert_eq!(restore(|page| if page == 2 { 35 } else { 10 }).0, ITEMS);
}

#[test]
fn pages_that_are_lost_now_and_then_do_not_add_up() {
    assert_eq!(restore(|page| if page % 2 == 0 { 1_000 } else { 1 }).0, ITEMS);
}

#[test]
fn partitions_whose_owners_are_away_hold_up_no_others() {
    let mut cluster = TestCluster::new(3, 2, Durability::Os);
    let items: Vec<Address> = (0..200).map(|key| address(&format!("k{key}"))).collect();
    for (id, item) in (1..).zip(&items) {
        cluster.put(0, &put_request(item, id, "v", &Bytes::new())).unwrap_put();
    }
    let shared = items.iter().filter(|item| cluster.stored_item(1, item).is_empty()).count() as u64;
    assert!(shared > 0);
    cluster.crash(1);
    cluster.swap_disk(2, TestDisk::bootstrapped(&cluster.views[2]));
    for _ in 0..100 {
        cluster.advance(Duration::from_millis(100));
        cluster.deliver_all();
    }
    assert_eq!(shard(&cluster, 2).counters().transfer_received_items, shared);
}
