//! Tests of scans. Through any node, and also during a move, a scan either lists every acknowledged item or fails.

use quorate_protocol::replica::{DigestKey, Listing, ListingStep, ScanEntry, ScanOrder};
use quorate_protocol::wire::Failure;

use super::*;

fn list(cluster: &mut TestCluster, node: usize) -> Result<Vec<Address>, Failure> {
    Ok(entries(cluster, node)?.into_iter().map(|entry| entry.address).collect())
}

/// Lists all items through `node` like a client, in pages of two.
fn entries(cluster: &mut TestCluster, node: usize) -> Result<Vec<ScanEntry>, Failure> {
    let (mut listing, mut found) = (Listing::new(&cluster.views[0].layout, None), Vec::new());
    loop {
        match listing.take_next() {
            ListingStep::End => return Ok(found),
            ListingStep::Item(entry) => found.push(entry),
            ListingStep::Fetch(request) => {
                let id = cluster.send_request(node, Kind::Scan, ScanRequest { limit: 2, ..request }.to_body().into());
                match cluster.finish(id) {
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
    let mut cluster = three_nodes();
    cluster.set_verification(2, Verification::Lost);
    cluster.drop_filter = Box::new(|packet| packet.to == 1 || packet.from == 1);
    for node in [0, 2] {
        let failure = list(&mut cluster, node).unwrap_err();
        assert_eq!(failure.code, FailureCode::QuorumNotMet);
        assert!(["needs 2 of the owners", "n2", "n3"].iter().all(|word| failure.message.contains(word)), "{failure}");
        assert_eq!(cluster.nodes[node].shard.as_ref().unwrap().in_flight(), 0, "no request may remain in flight");
    }
}

/// Every item is written, and two thirds are then deleted. Each of these requests misses one owner.
#[test]
fn i20_entries_combine_the_records_of_the_owners_across_pages() {
    let mut cluster = three_nodes();
    let mut items: Vec<_> = (0..108).map(|at| table_address(["t", "tt"][at % 2], &format!("k{at}"))).collect();
    for (at, item) in items.iter().enumerate() {
        isolate(&mut cluster, at % 3);
        let put = cluster.put((at + 1) % 3, &put_request(item, at as u128 + 1, "v", &Bytes::new())).unwrap_put();
        if at / 9 % 3 > 0 {
            isolate(&mut cluster, at / 3 % 3);
            let empty = put_request(item, at as u128 + 1_000, "", &put.token);
            let checksum = checksum(item, empty.write_id, true, &[]);
            cluster.put((at / 3 + 1) % 3, &PutRequest { mode: WriteMode::Delete, checksum, ..empty }).unwrap_put();
        }
    }
    let order = ScanOrder::of(&cluster.views[0].layout);
    items.sort_by_key(|item| (order.partition(item), order.position(item)));
    let entry = |address: Address| {
        let row = (order.partition(&address), cluster.item_key(&address));
        let [a, b] = [0, 1].map(|at| match cluster.nodes[at].disk.items.get(&row) {
            Some(record) => ListedItem::of(row.1.clone(), record),
            None => ListedItem::absent(row.1.clone()),
        });
        ScanEntry { address, hash: (a == b).then_some(a.hash), bytes: a.bytes.max(b.bytes), live: a.live || b.live }
    };
    let expected: Vec<_> = items.into_iter().map(entry).collect();
    for case in [(false, false), (false, true), (true, false), (true, true)] {
        assert!(expected.iter().any(|entry| (entry.hash.is_some(), entry.live) == case), "no item has {case:?}");
    }
    isolate(&mut cluster, 2);
    for node in [0, 1] {
        assert_eq!(entries(&mut cluster, node).unwrap(), expected);
    }
}

#[test]
fn i20_record_has_no_hash_until_it_is_fsynced() {
    let mut cluster = TestCluster::new(3, 3, Durability::Sync);
    cluster.nodes[1].hold_fsync = true;
    cluster.put(0, &put_request(&address("k"), 1, "v", &Bytes::new())).unwrap_put();
    isolate(&mut cluster, 2);
    assert_eq!(entries(&mut cluster, 0).unwrap()[0].hash, None);
    cluster.fsync(1);
    assert!(entries(&mut cluster, 0).unwrap()[0].hash.is_some());
}

#[test]
fn i20_corruption_does_not_make_an_item_look_deleted() {
    let mut cluster = three_nodes();
    let item = address("k");
    cluster.put(0, &put_request(&item, 1, "v", &Bytes::new())).unwrap_put();
    let record = cluster.stored_item(0, &item).to_record();
    for bit in 0..record.len() * 8 {
        let mut corrupt = record.to_vec();
        corrupt[bit / 8] ^= 1 << (bit % 8);
        assert!(ListedItem::of(cluster.item_key(&item), &corrupt).live, "bit {bit}");
    }
    let rows = cluster.nodes.iter_mut().flat_map(|node| &mut node.disk.items);
    rows.filter(|((_, key), _)| DigestKey::parse(key).is_some()).for_each(|(_, row)| row.truncate(1));
    assert_eq!(entries(&mut cluster, 0).unwrap(), [ScanEntry { address: item, hash: None, bytes: 0, live: true }]);
}

#[test]
fn i20_owner_that_becomes_unverified_during_its_read_does_not_count() {
    for node in [0, 1] {
        let mut cluster = three_nodes();
        isolate(&mut cluster, 2);
        cluster.nodes[node].disk.hold_scans = true;
        let ListingStep::Fetch(request) = Listing::new(&cluster.views[0].layout, None).take_next() else {
            panic!("a listing starts with a request");
        };
        let id = cluster.send_request(0, Kind::Scan, request.to_body().into());
        cluster.deliver_all();
        cluster.set_verification(node, Verification::Lost);
        cluster.nodes[node].disk.hold_scans = false;
        cluster.run_turn(node);
        assert_eq!(cluster.finish(id).unwrap_failure().code, FailureCode::QuorumNotMet);
    }
}

/// Returns whether a search through `node` finds the partition of `item` empty.
fn is_empty(cluster: &mut TestCluster, node: usize, item: &Address) -> bool {
    let request = ScanRequest::for_empty_partitions(item.table().as_bytes().clone());
    let id = cluster.send_request(node, Kind::EmptyPartitions, request.to_body().into());
    let Response::EmptyPartitions(empty) = cluster.finish(id) else { panic!("the search has failed") };
    empty.contains(&ScanOrder::of(&cluster.views[0].layout).partition(item))
}

/// Tries every choice of the owner that misses the write, the one that loses its disk, and the one that is cut off.
#[test]
fn i20_partition_is_empty_only_for_a_quorum_of_verified_owners() {
    let item = address("k");
    for case in 0..27 {
        let [missed, lost, cut_off] = [case % 3, case / 3 % 3, case / 9];
        let mut cluster = three_owners_of(4);
        cluster.advance(Duration::from_secs(1));
        isolate(&mut cluster, cut_off);
        let before = cluster.now.instant;
        assert!(is_empty(&mut cluster, 3, &item));
        assert_eq!(cluster.now.instant, before, "one silent node causes no delay");

        isolate(&mut cluster, missed);
        cluster.put((missed + 1) % 3, &put_request(&item, 1, "v", &Bytes::new())).unwrap_put();
        cluster.drop_filter = Box::new(move |packet| packet.to == cut_off || packet.from != 3 && packet.to != 3);
        cluster.crash(lost);
        cluster.nodes[lost].disk.items.clear();
        cluster.boot(lost, true);
        cluster.advance(Duration::from_millis(100));
        assert!(!is_empty(&mut cluster, 3, &item), "case {case}");
    }
}

#[test]
fn i20_partition_with_an_item_is_never_empty_during_a_move() {
    let mut cluster = three_owners_of(6);
    let item = address("k");
    cluster.put(0, &put_request(&item, 1, "v", &Bytes::new())).unwrap_put();
    change_layout(&mut cluster, &[3, 4, 5]);
    for step in 0..60 {
        assert!(!is_empty(&mut cluster, step % 6, &item), "step {step}");
        cluster.advance(Duration::from_millis(50));
    }
    finish_rebalance(&mut cluster);
    assert!(is_empty(&mut cluster, 0, &table_address("other", "k")));
}
