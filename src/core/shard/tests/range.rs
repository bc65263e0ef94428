//! Tests of range reads: page contents, page boundaries, and items that the client must read with a separate get.

use quorate_protocol::replica::stripe_position;
use quorate_protocol::types::Grouping;
use quorate_protocol::wire::{Cursor, RangeReply};

use super::*;

fn address_at(sort: &str) -> Address {
    Address::new("t".into(), "k".into(), Bytes::copy_from_slice(sort.as_bytes())).unwrap()
}

fn put(cluster: &mut TestCluster, node: usize, sort: &str, id: u128) {
    cluster.put(node, &overwrite_request(&address_at(sort), id, sort)).unwrap_put();
}

fn delete(cluster: &mut TestCluster, node: usize, sort: &str, id: u128) {
    cluster.put(node, &delete_request(&address_at(sort), id, &Bytes::new())).unwrap_put();
}

fn request_range(cluster: &mut TestCluster, node: usize, range: &RangeRequest) -> Response {
    let id = cluster.send_request(node, Kind::Range, range.to_body().into());
    cluster.finish(id)
}

fn page(cluster: &mut TestCluster, node: usize, range: &RangeRequest) -> RangeReply {
    match request_range(cluster, node, range) {
        Response::Range(reply) => reply,
        other => panic!("expected a page, got {other:?}"),
    }
}

/// Pages through a range like a client and returns the sort keys of all live items. Items that a page leaves unresolved
/// are read with a get.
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
        range = range.after(&Cursor::after(page.last_sort_key)).expect("a page's last sort key is a valid cursor");
    }
}

fn range_from(sort: &str) -> RangeRequest {
    RangeRequest::from(address_at(sort))
}

#[test]
fn range_returns_items_within_bounds_once_and_in_order() {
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
        let mut reversed = all_of(&mut cluster, RangeRequest { reverse: true, ..range_from("") });
        reversed.reverse();
        assert_eq!(reversed, full);
        assert_eq!(all_of(&mut cluster, range_from("b").within_prefix()), ["b", "b\0", "bb"]);
        assert_eq!(all_of(&mut cluster, RangeRequest { until: "bb".into(), ..range_from("a") }), ["a", "b", "b\0"]);
    }
    let converged = page(&mut cluster, 0, &range_from(""));
    assert!(converged.items.iter().all(|(_, got)| got.is_some()), "equal replicas must need no separate get");
    let without_values = page(&mut cluster, 0, &RangeRequest { without_values: true, ..range_from("") });
    assert!(
        without_values.items.iter().flat_map(|(_, got)| &got.as_ref().unwrap().versions).all(|v| v.value.is_empty())
    );
}

#[test]
fn unwanted_bytes_are_not_sent_and_do_not_shorten_a_page_of_keys() {
    let mut cluster = three_nodes();
    for (id, kib) in (1..).zip([2, 8, 9, 9, 2, 9]) {
        let put = put_request(&address_at(&id.to_string()), id, &"v".repeat(kib << 10), &Bytes::new());
        cluster.put(0, &put).unwrap_put();
    }
    let whole = page(&mut cluster, 0, &range_from(""));
    let mut expected = whole.clone();
    expected.items.iter_mut().for_each(|(_, item)| item.as_mut().unwrap().versions[0].value.clear());
    assert_eq!(page(&mut cluster, 0, &RangeRequest { without_values: true, bytes: 1_000, ..range_from("") }), expected);
    let cut = page(&mut cluster, 0, &RangeRequest { value_prefix: Some(3), ..range_from("") });
    assert_eq!(cut.items.len(), whole.items.len());
    for (sort, item) in cut.items {
        let version = &item.unwrap().versions[0];
        assert!(version.value == "vvv" && version.has_valid_checksum(&address_at(str::from_utf8(&sort).unwrap())));
    }
}

/// Counting tombstones toward the limit would hide the live items that follow them.
#[test]
fn range_returns_live_items_after_5000_tombstones() {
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

/// An owner that missed a write must not hide the item, and an owner that missed a delete must not return the old
/// value. The client reads both items with a separate get.
#[test]
fn items_that_differ_between_owners_need_separate_get() {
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
    cluster.put(0, &blind_delete_request(&address_at(sort), 99)).unwrap_put();
}

/// If one peer is unresponsive, the coordinator queries another. If all are, the error names them, and the client can
/// retry with the same cursor.
#[test]
fn range_without_quorum_fails_and_names_unresponsive_owners() {
    let mut cluster = three_nodes();
    put(&mut cluster, 0, "a", 1);
    cluster.drop_filter = Box::new(|packet| packet.to == 1);
    assert_eq!(all_sort_keys(&mut cluster, 0, &range_from("")), ["a"]);
    cluster.drop_filter = Box::new(|packet| packet.to != 0);
    let Response::Failed(failure) = request_range(&mut cluster, 0, &range_from("")) else {
        panic!("the range must fail when no peer replies")
    };
    assert_eq!(failure.code, FailureCode::QuorumNotMet);
    assert!(["n2", "n3", "1 of 2", "same cursor"].iter().all(|word| failure.message.contains(word)), "{failure}");
    assert_eq!(
        all_sort_keys(&mut cluster, 0, &RangeRequest { consistency: Consistency::sloppy(1), ..range_from("") }),
        ["a"]
    );
    cluster.advance(Duration::from_secs(1));
    assert_eq!(cluster.nodes[0].shard.as_ref().unwrap().in_flight(), 0, "no request may remain in flight");
}

#[test]
fn invalid_range_is_rejected() {
    let mut cluster = three_nodes();
    let wrong = [
        (RangeRequest { reverse: true, ..grouped_range() }, "read in ascending order"),
        (RangeRequest { grouping: Some(Grouping::BY_KEY), ..range_from("") }, "invalid grouping"),
        (RangeRequest { grouping: Grouping::new(0, "/".into()), ..stripe_range() }, "invalid grouping"),
        (RangeRequest { first: address_at(""), ..stripe_range() }, "invalid stripe range"),
        (RangeRequest { reverse: true, ..stripe_range() }, "invalid stripe range"),
        (RangeRequest { until: vec![1; 65_535].into(), ..stripe_range() }, "too long"),
        (RangeRequest { limit: 0, ..range_from("") }, "1 to 1000"),
        (RangeRequest { limit: 1_001, ..range_from("") }, "1 to 1000"),
        (RangeRequest { bytes: 5 << 20, ..range_from("") }, "limit is 4194304"),
        (RangeRequest { until: "a".into(), ..range_from("b") }, "the lower bound is greater than the upper bound"),
    ];
    for (range, words) in wrong {
        let Response::Failed(failure) = request_range(&mut cluster, 0, &range) else {
            panic!("{range:?} must be rejected")
        };
        assert_eq!(failure.code, FailureCode::BadInput);
        assert!(failure.message.contains(words), "{failure}");
    }
}

/// A range is forwarded to an owner that has lost its disk and cannot forward it again. If that owner formed a quorum
/// with one that never had an item, the item would be missing from the result.
#[test]
fn range_at_unverified_owner_includes_items_it_lacks() {
    let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
    let (lost, never) = (owners[0], owners[1]);
    cluster.drop_filter = Box::new(move |packet| packet.to == never);
    cluster.put(lost, &put_request(&k, 1, "", &Bytes::new())).unwrap_put();
    cluster.drop_filter = Box::new(|_| false);
    cluster.swap_disk(lost, TestDisk::default());
    assert_eq!(all_sort_keys(&mut cluster, fallbacks[0], &RangeRequest::from(k)), [""]);
}

fn grouped_range() -> RangeRequest {
    RangeRequest { grouping: Grouping::new(0, "/".into()), ..range_from("") }
}

/// Returns the sort keys of a grouped range, with a question mark after those that need a get.
fn grouped_keys(cluster: &mut TestCluster, node: usize) -> Vec<String> {
    let items = page(cluster, node, &grouped_range()).items.into_iter();
    items.map(|(sort, got)| format!("{}{}", sort.escape_ascii(), got.map_or("?", |_| ""))).collect()
}

#[test]
fn grouped_range_returns_the_first_item_that_may_be_live() {
    let mut cluster = three_nodes();
    for (id, sort) in (1..).zip(["a/1", "a/2", "b", "c/1", "c/2", "d/1", "f/2"]) {
        put(&mut cluster, 0, sort, id);
    }
    delete_seen(&mut cluster, "c/1");
    delete_seen(&mut cluster, "d/1");
    assert_eq!(grouped_keys(&mut cluster, 0), ["a/1", "b", "c/2", "f/2"]);
    cluster.drop_filter = Box::new(|packet| packet.to == 2 || packet.from == 2);
    delete_seen(&mut cluster, "a/1");
    for (id, sort) in (10..).zip(["c/3", "d/2", "e/1", "f/1"]) {
        put(&mut cluster, 0, sort, id);
    }
    cluster.drop_filter = Box::new(|packet| packet.to == 1);
    for node in [2, 0] {
        cluster.set_peer_up(node, 1, false);
        assert_eq!(grouped_keys(&mut cluster, node), ["a/1?", "b", "c/2", "d/2?", "e/1?", "f/1?"], "at node {node}");
    }
}

#[test]
fn expired_value_does_not_hide_its_group() {
    let mut cluster = three_nodes();
    let expires_at = Expiry::relative(Duration::from_millis(20)).unwrap();
    cluster.put(0, &PutRequest { expires_at, ..put_request(&address_at("a/1"), 1, "", &Bytes::new()) }).unwrap_put();
    put(&mut cluster, 0, "a/2", 2);
    cluster.advance(Duration::from_millis(30));
    assert_eq!(grouped_keys(&mut cluster, 0), ["a/1?"]);
}

fn stripe_item(key: &'static str, sort: &'static str) -> Address {
    Address::new("t~1".into(), key.into(), sort.into()).unwrap()
}

fn stripe_range() -> RangeRequest {
    RangeRequest { stripe_from: Some(Bytes::new()), ..RangeRequest::from(stripe_item("any", "")) }
}

#[test]
fn stripe_range_spans_keys_and_returns_items_as_gets_do() {
    let mut cluster = three_nodes();
    let items = [("a", ""), ("a", "1"), ("a\0", ""), ("b", "1"), ("b", "2")].map(|(key, sort)| stripe_item(key, sort));
    for (id, address) in (1..).zip(&items) {
        cluster.put(0, &put_request(address, id, "value", &Bytes::new())).unwrap_put();
    }
    // A sibling takes the general path of the encoding.
    cluster.put(0, &put_request(&items[3], 9, "sibling", &Bytes::new())).unwrap_put();
    let mut read = |range: RangeRequest| -> Vec<_> {
        let found = page(&mut cluster, 1, &range).items;
        found.into_iter().map(|(name, item)| (range.address_of(name).unwrap(), item.map(|item| item.token))).collect()
    };
    let all = read(stripe_range());
    let [from, until] = ["a\0", "b"].map(|key| stripe_position(key.as_bytes(), b""));
    assert_eq!(read(RangeRequest { stripe_from: Some(from), until, ..stripe_range() }), all[2..3]);
    let by_key = read(RangeRequest { grouping: Some(Grouping::BY_KEY), limit: 3, ..stripe_range() });
    assert_eq!(by_key, [0, 2, 3].map(|index| all[index].clone()));
    assert_eq!(read(RangeRequest { bytes: 1, ..stripe_range() }), [(items[0].clone(), None)]);
    assert_eq!(all, items.map(|address| (address.clone(), Some(cluster.get(0, &address, 2).unwrap_get().token))));
}
