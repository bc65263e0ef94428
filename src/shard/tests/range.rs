//! Ranges: what a page shows, where it ends, and what it leaves to be read by itself.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::types::{Address, Durability, WriteId};
use quorate_protocol::version::checksum;
use quorate_protocol::wire::{Body, Cursor, FailureCode, Kind, PutRequest, RangeReply, RangeRequest, WriteMode};

use super::cluster::{Response, TestCluster, TestDisk, put_request, values};
use super::hinted_handoff::{KeyFixture, five_nodes};

fn address_at(sort: &str) -> Address {
    Address::new("t".into(), "k".into(), Bytes::copy_from_slice(sort.as_bytes())).unwrap()
}

fn three_nodes() -> TestCluster {
    TestCluster::new(3, 3, Durability::Os)
}

fn put(cluster: &mut TestCluster, node: usize, sort: &str, id: u128) {
    cluster
        .put(node, &PutRequest { mode: WriteMode::Replace, ..put_request(&address_at(sort), id, sort, &Bytes::new()) })
        .unwrap_put();
}

fn delete(cluster: &mut TestCluster, node: usize, sort: &str, id: u128) {
    let address = address_at(sort);
    let checksum = checksum(&address, WriteId::new(id), true, b"");
    let delete = PutRequest { mode: WriteMode::Delete, checksum, ..put_request(&address, id, "", &Bytes::new()) };
    cluster.put(node, &delete).unwrap_put();
}

fn request_range(cluster: &mut TestCluster, node: usize, range: &RangeRequest) -> Response {
    let mut body = Vec::new();
    range.encode(&mut body);
    let id = cluster.send_request(node, Kind::Range, body);
    cluster.deliver_all();
    cluster.wait_response(id)
}

fn page(cluster: &mut TestCluster, node: usize, range: &RangeRequest) -> RangeReply {
    match request_range(cluster, node, range) {
        Response::Range(reply) => reply,
        other => panic!("expected a page, got {other:?}"),
    }
}

/// Sort keys of all pages, as a client goes through them: what is to be asked for is read by itself.
fn all_sort_keys(cluster: &mut TestCluster, node: usize, range: &RangeRequest) -> Vec<String> {
    let (mut range, mut found) = (range.clone(), Vec::new());
    loop {
        let page = page(cluster, node, &range);
        assert!(page.items.len() <= usize::from(range.limit));
        for (sort, got) in page.items {
            let sort = String::from_utf8(sort.to_vec()).unwrap();
            let got = got.unwrap_or_else(|| cluster.get(node, &address_at(&sort), 2).unwrap_get());
            if !got.versions.is_empty() {
                assert_eq!(values(&got), [sort.as_str()]);
                found.push(sort);
            }
        }
        if page.end {
            return found;
        }
        range = range.after(&Cursor::after(page.last_sort_key)).expect("a page's own end");
    }
}

fn range_from(sort: &str) -> RangeRequest {
    RangeRequest::from(address_at(sort))
}

#[test]
fn range_shows_the_items_between_its_bounds_in_order_and_none_twice() {
    let mut cluster = three_nodes();
    for (id, sort) in (1..).zip(["", "a", "b", "b\0", "bb", "c", "\u{ff}"]) {
        put(&mut cluster, usize::try_from(id).unwrap() % 3, sort, id);
    }
    for limit in [1, 2, 100] {
        let all_of = |cluster: &mut TestCluster, range: RangeRequest| {
            all_sort_keys(cluster, 1, &RangeRequest { limit, ..range })
        };
        let full = all_of(&mut cluster, range_from(""));
        assert_eq!(full, ["", "a", "b", "b\0", "bb", "c", "\u{ff}"]);
        let mut turned = all_of(&mut cluster, RangeRequest { reverse: true, ..range_from("") });
        turned.reverse();
        assert_eq!(turned, full);
        assert_eq!(all_of(&mut cluster, range_from("b").within_prefix()), ["b", "b\0", "bb"]);
        assert_eq!(all_of(&mut cluster, RangeRequest { until: "bb".into(), ..range_from("a") }), ["a", "b", "b\0"]);
    }
    let settled = page(&mut cluster, 0, &range_from(""));
    assert!(settled.items.iter().all(|(_, got)| got.is_some()), "owners agree: nothing is read twice");
    let without_values = page(&mut cluster, 0, &RangeRequest { without_values: true, ..range_from("") });
    assert!(
        without_values.items.iter().flat_map(|(_, got)| &got.as_ref().unwrap().versions).all(|v| v.value.is_empty())
    );
}

/// Counting what was deleted toward the limit would hide what lies behind it.
#[test]
fn range_behind_5000_tombstones_shows_the_live_ones() {
    let mut cluster = three_nodes();
    for number in 0..5_000_u128 {
        delete(&mut cluster, 0, &format!("{number:05}"), number + 1);
    }
    put(&mut cluster, 0, "a", 6_000);
    put(&mut cluster, 0, "b", 6_001);
    let first = page(&mut cluster, 1, &RangeRequest { limit: 1, ..range_from("") });
    assert!(first.items.is_empty() && !first.end, "an empty page is not the end");
    assert_eq!(all_sort_keys(&mut cluster, 1, &RangeRequest { limit: 1, ..range_from("") }), ["a", "b"]);
}

/// An owner that missed a write must not hide it, and one that missed a delete must not show the value: both are read
/// by themselves.
#[test]
fn items_that_owners_differ_in_are_asked_for() {
    let mut cluster = three_nodes();
    for (id, sort) in [(1, "a"), (2, "gone"), (3, "z")] {
        put(&mut cluster, 0, sort, id);
    }
    cluster.drop_filter = Box::new(|packet| packet.to == 2 || packet.from == 2);
    put(&mut cluster, 0, "newest", 4);
    delete_seen(&mut cluster, "gone");
    cluster.drop_filter = Box::new(|_| false);
    let response = page(&mut cluster, 2, &range_from(""));
    let point_reads: Vec<&[u8]> =
        response.items.iter().filter(|(_, got)| got.is_none()).map(|(sort, _)| &sort[..]).collect();
    assert_eq!(point_reads, [&b"gone"[..], b"newest"]);
    for node in 0..3 {
        assert_eq!(all_sort_keys(&mut cluster, node, &range_from("")), ["a", "newest", "z"], "at n{}", node + 1);
        assert_eq!(
            all_sort_keys(&mut cluster, node, &RangeRequest { limit: 1, reverse: true, ..range_from("") }),
            ["z", "newest", "a"]
        );
    }
}

fn delete_seen(cluster: &mut TestCluster, sort: &str) {
    let address = address_at(sort);
    let checksum = checksum(&address, WriteId::new(99), true, b"");
    let delete =
        PutRequest { mode: WriteMode::DeleteCurrent, checksum, ..put_request(&address, 99, "", &Bytes::new()) };
    cluster.put(0, &delete).unwrap_put();
}

/// One owner is silent: another is asked. All are: the client is told who, and may try the same cursor again.
#[test]
fn range_without_a_quorum_fails_and_names_the_silent() {
    let mut cluster = three_nodes();
    put(&mut cluster, 0, "a", 1);
    cluster.drop_filter = Box::new(|packet| packet.to == 1);
    assert_eq!(all_sort_keys(&mut cluster, 0, &range_from("")), ["a"]);
    cluster.drop_filter = Box::new(|packet| packet.to != 0);
    let Response::Failed(failure) = request_range(&mut cluster, 0, &range_from("")) else {
        panic!("nobody else answers")
    };
    assert_eq!(failure.code, FailureCode::QuorumNotMet);
    assert!(["n2", "n3", "1 of 2", "same cursor"].iter().all(|word| failure.message.contains(word)), "{failure}");
    assert_eq!(all_sort_keys(&mut cluster, 0, &RangeRequest { r: 1, ..range_from("") }), ["a"]);
    cluster.advance(Duration::from_secs(1));
    assert_eq!(cluster.nodes[0].shard.as_ref().unwrap().in_flight(), 0, "nothing is left behind");
}

#[test]
fn range_that_cannot_be_is_refused() {
    let mut cluster = three_nodes();
    let wrong = [
        (RangeRequest { limit: 0, ..range_from("") }, "1 to 1000"),
        (RangeRequest { limit: 1_001, ..range_from("") }, "1 to 1000"),
        (RangeRequest { bytes: 5 << 20, ..range_from("") }, "limit is 4194304"),
        (RangeRequest { until: "a".into(), ..range_from("b") }, "ends before it begins"),
    ];
    for (range, words) in wrong {
        let Response::Failed(failure) = request_range(&mut cluster, 0, &range) else { panic!("{range:?} is no range") };
        assert_eq!(failure.code, FailureCode::BadInput);
        assert!(failure.message.contains(words), "{failure}");
    }
}

/// Another node has passed the range on to an owner that has lost its disk. It may not pass it on again; and what it
/// lacks would be gone from the range, if it agreed with one that never had it.
#[test]
fn range_that_comes_to_an_owner_in_doubt_shows_what_that_one_lacks() {
    let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
    let (lost, never) = (owners[0], owners[1]);
    cluster.drop_filter = Box::new(move |packet| packet.to == never);
    cluster.put(lost, &put_request(&k, 1, "", &Bytes::new())).unwrap_put();
    cluster.drop_filter = Box::new(|_| false);
    cluster.swap_disk(lost, TestDisk::default());
    assert_eq!(all_sort_keys(&mut cluster, fallbacks[0], &RangeRequest::from(k)), [""]);
}
