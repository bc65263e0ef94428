//! Tests that a new disk is restored by partition transfer even if pages are delayed or lost. Repairing it item by item
//! would take hours.

use super::*;

/// The number of test items. They share one key and fill nine transfer pages.
const ITEMS: u64 = 240;

/// Restarts node 2 with an empty disk and delays the nth non-empty transfer page by `delay(n)` tenths of a second.
/// Returns the numbers of items restored by partition transfer and by anti-entropy.
fn restore(delay: impl Fn(u32) -> u32) -> (u64, u64) {
    let mut cluster = three_nodes();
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
    let repaired = (0..2).map(|at| shard(&cluster, at).counters().exchange_items_sent).sum();
    (shard(&cluster, 2).counters().transfer_received_items, repaired)
}

#[test]
fn anti_entropy_sends_no_items_during_partition_transfer() {
    assert_eq!(restore(|_| 10), (ITEMS, 0));
}

#[test]
fn page_arriving_after_its_retry_does_not_end_transfer() {
    assert_eq!(restore(|page| if page == 2 { 45 } else { 10 }).0, ITEMS);
}

/// Regression test: on a slow link, every page was given up after three seconds and requested again.
#[test]
fn i36_transfer_waits_longer_for_pages_after_a_slow_one() {
    assert_eq!(restore(|_| 50).0, ITEMS);
}

#[test]
fn occasional_page_losses_do_not_abort_transfer() {
    assert_eq!(restore(|page| if page % 2 == 0 { 1_000 } else { 1 }).0, ITEMS);
}

#[test]
fn transfer_from_unreachable_owner_does_not_block_other_partitions() {
    let mut cluster = TestCluster::new(3, 2, Durability::Os);
    let items: Vec<Address> = (0..200).map(|key| address(&format!("k{key}"))).collect();
    for (id, item) in (1..).zip(&items) {
        cluster.put(0, &put_request(item, id, "v", &Bytes::new())).unwrap_put();
    }
    let shared = items.iter().filter(|item| cluster.stored_item(1, item).is_empty()).count() as u64;
    assert!(shared > 0);
    cluster.crash(1);
    cluster.swap_disk(2, TestDisk::bootstrapped(&cluster.views[2]));
    cluster.run_steps(100, Duration::from_millis(100));
    assert_eq!(shard(&cluster, 2).counters().transfer_received_items, shared);
}
