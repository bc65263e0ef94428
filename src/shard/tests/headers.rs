//! Heads in place of large copies: what goes over the wire, what is fetched, and who may send one.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::merkle::item_hash;
use quorate_protocol::types::{Address, Durability, Strictness};
use quorate_protocol::wire::{Body, GetRequest, Kind, MergeReplies, MergeReply, PutRequest};

use super::anti_entropy::{locate, run_exchanges};
use super::cluster::{Packet, Response, TestCluster, address, put_request, table_address, values};

const LARGE: usize = 10_000;
/// The result of a `ReadReply` that is a head, and of one that is a part.
const RESULT_HEADER: u8 = 3;
const RESULT_PARTIAL: u8 = 4;

fn large(letter: &str) -> String {
    letter.repeat(LARGE)
}

fn put(cluster: &mut TestCluster, at: usize, address: &Address, id: u128, value: &str) -> Bytes {
    cluster.put(at, &put_request(address, id, value, &Bytes::new())).unwrap_put().token
}

/// Three nodes that own everything; each holds a large value of `k`.
fn three_nodes() -> (TestCluster, Address) {
    let mut cluster = TestCluster::new(3, 3, Durability::Os);
    let k = address("k");
    put(&mut cluster, 0, &k, 1, &large("a"));
    (cluster, k)
}

/// Notes the result and the bytes of every answer to a read.
fn record_read_replies(cluster: &mut TestCluster) -> Rc<RefCell<Vec<(u8, usize)>>> {
    let seen = Rc::new(RefCell::new(Vec::new()));
    let recorded = seen.clone();
    cluster.drop_filter = Box::new(move |packet: &Packet| {
        if packet.frame.kind() == Some(Kind::ReadReply) {
            recorded.borrow_mut().push((packet.frame.body[0], packet.frame.body.len()));
        }
        false
    });
    seen
}

/// Another large version, of which n1 hears nothing.
fn put_missing_n1(cluster: &mut TestCluster, address: &Address, id: u128, value: &str) {
    cluster.drop_filter = Box::new(|packet: &Packet| packet.to == 0 && packet.frame.kind() == Some(Kind::Merge));
    put(cluster, 1, address, id, value);
    cluster.drop_filter = Box::new(|_| false);
}

fn counters(cluster: &TestCluster, at: usize) -> &crate::Counters {
    cluster.nodes[at].shard.as_ref().unwrap().counters()
}

#[test]
fn large_value_goes_over_the_wire_only_where_it_is_missing() {
    let (mut cluster, k) = three_nodes();
    let seen = record_read_replies(&mut cluster);
    assert_eq!(values(&cluster.get(0, &k, 3).unwrap_get()), [large("a")]);
    assert_eq!(seen.borrow().len(), 2);
    assert!(seen.borrow().iter().all(|(result, bytes)| *result == RESULT_HEADER && *bytes < 200), "{seen:?}");
    assert_eq!(counters(&cluster, 1).header_replies + counters(&cluster, 2).header_replies, 2);
    assert_eq!(counters(&cluster, 0).values_fetched, 0);
}

#[test]
fn value_of_256_bytes_is_sent_whole_and_one_byte_more_is_not() {
    for (bytes, result) in [(256, 0), (257, RESULT_HEADER)] {
        let mut cluster = TestCluster::new(3, 3, Durability::Os);
        put(&mut cluster, 0, &address("k"), 1, &"x".repeat(bytes));
        let seen = record_read_replies(&mut cluster);
        assert_eq!(values(&cluster.get(0, &address("k"), 2).unwrap_get())[0].len(), bytes);
        assert_eq!(seen.borrow()[0].0, result, "{bytes} bytes");
    }
}

#[test]
fn version_that_only_a_peer_has_is_fetched_alone_and_both_are_stored_before_the_answer() {
    let (mut cluster, k) = three_nodes();
    put_missing_n1(&mut cluster, &k, 2, &large("b"));
    let seen = record_read_replies(&mut cluster);
    assert_eq!(values(&cluster.get(0, &k, 2).unwrap_get()), [large("a"), large("b")]);
    let seen = seen.borrow();
    assert_eq!(seen.iter().map(|(result, _)| *result).collect::<Vec<_>>(), [RESULT_HEADER, RESULT_PARTIAL]);
    assert!(seen[1].1 < LARGE + 200, "one value, not both: {seen:?}");
    assert_eq!(counters(&cluster, 0).values_fetched, 1);
    assert_eq!(cluster.stored_item(0, &k), cluster.stored_item(1, &k), "rule 9");
}

/// A sloppy read answers first; then every replica that was behind gets the merge, itself included.
#[test]
fn sloppy_read_with_heads_repairs_every_replica_that_was_behind() {
    let (mut cluster, k) = three_nodes();
    cluster.drop_filter = Box::new(|packet: &Packet| packet.to != 1 && packet.frame.kind() == Some(Kind::Merge));
    // On n2 alone, and the write fails.
    let id = cluster.send_put(1, &put_request(&k, 2, &large("b"), &Bytes::new()));
    cluster.deliver_all();
    cluster.wait_response(id).unwrap_failure();
    cluster.drop_filter = Box::new(|_| false);
    assert_eq!((cluster.stored_item(0, &k).versions().len(), cluster.stored_item(2, &k).versions().len()), (1, 1));
    let mut body = Vec::new();
    GetRequest { address: k.clone(), r: 3, strictness: Strictness::Sloppy }.encode(&mut body);
    let id = cluster.send_request(0, Kind::Get, body);
    cluster.deliver_all();
    assert_eq!(values(&cluster.wait_response(id).unwrap_get()), [large("a"), large("b")]);
    cluster.deliver_all();
    assert_eq!(counters(&cluster, 0).read_repairs, 2, "n1 and n3");
    for at in [0, 2] {
        assert_eq!(cluster.stored_item(at, &k), cluster.stored_item(1, &k), "n{}", at + 1);
    }
}

#[test]
fn newer_version_of_a_last_writer_wins_table_is_fetched_and_the_older_one_is_not() {
    let mut cluster = TestCluster::new(3, 3, Durability::Os);
    let k = table_address("latest", "k");
    put(&mut cluster, 0, &k, 1, &large("a"));
    cluster.advance(Duration::from_millis(5));
    put_missing_n1(&mut cluster, &k, 2, &large("b"));
    assert_eq!(values(&cluster.get(0, &k, 2).unwrap_get()), [large("b")]);
    assert_eq!(counters(&cluster, 0).values_fetched, 1);
    // The other way round: what this node has is newer, and the head of the older one is enough.
    put_missing_n1(&mut cluster, &k, 3, &large("c"));
    let seen = record_read_replies(&mut cluster);
    assert_eq!(values(&cluster.get(1, &k, 3).unwrap_get()), [large("c")]);
    assert!(seen.borrow().iter().all(|(_, bytes)| *bytes < 200), "{seen:?}");
    assert_eq!(counters(&cluster, 1).values_fetched, 0);
}

/// A replica that vouched for a damaged value by its head would have a read counted that nobody could repeat.
#[test]
fn rule_4_a_replica_with_a_damaged_value_sends_no_head() {
    let (mut cluster, k) = three_nodes();
    let key = cluster.item_key(&k);
    for ((_, at), record) in &mut cluster.nodes[1].disk.items {
        if *at == key {
            let mut corrupt = record.to_vec();
            // The header is sound; the last byte of the value is not.
            *corrupt.last_mut().unwrap() ^= 1;
            *record = corrupt.into();
        }
    }
    cluster.crash(2);
    let failed = cluster.get(0, &k, 2).unwrap_failure();
    assert!(failed.message.contains("n2, n3: unreachable, unreadable or unverified"), "{}", failed.message);
    assert_eq!(counters(&cluster, 1).header_replies, 0);
}

/// Delivers everything, with the last byte of values on their way from these nodes changed.
fn deliver_all_corrupting(cluster: &mut TestCluster, from: &[usize]) {
    while let Some(mut packet) = cluster.network.pop_front() {
        if packet.frame.kind() == Some(Kind::ReadReply)
            && from.contains(&packet.from)
            && packet.frame.body.len() > LARGE
        {
            let mut body = packet.frame.body.to_vec();
            *body.last_mut().unwrap() ^= 1;
            packet.frame.body = body.into();
        }
        cluster.deliver(packet);
    }
}

#[test]
fn rule_5_a_value_damaged_on_its_way_is_neither_shown_nor_stored() {
    let (mut cluster, k) = three_nodes();
    put_missing_n1(&mut cluster, &k, 2, &large("b"));
    let before = cluster.stored_item(0, &k);
    let id = cluster.send_get(0, &k, 2);
    deliver_all_corrupting(&mut cluster, &[1, 2]);
    let failed = loop {
        match cluster.responses.remove(&id) {
            Some(response) => break response.unwrap_failure(),
            None => cluster.advance(Duration::from_millis(10)),
        }
        deliver_all_corrupting(&mut cluster, &[1, 2]);
    };
    assert!(failed.message.contains("1 of 2 answers"), "{}", failed.message);
    assert_eq!(cluster.stored_item(0, &k), before);
    // Damaged on the way from one peer only: the other one has it too.
    let first = cluster.send_get(0, &k, 2);
    let peer = cluster.network.front().unwrap().to;
    deliver_all_corrupting(&mut cluster, &[peer]);
    assert_eq!(values(&cluster.wait_response(first).unwrap_get()), [large("a"), large("b")]);
}

/// Loses what these nodes send after their heads.
fn drop_values_from(cluster: &mut TestCluster, node: usize) {
    cluster.drop_filter = Box::new(move |packet: &Packet| packet.from == node && packet.frame.body.len() > LARGE);
}

#[test]
fn value_that_does_not_come_is_asked_of_somebody_else() {
    let (mut cluster, k) = three_nodes();
    put_missing_n1(&mut cluster, &k, 2, &large("b"));
    let id = cluster.send_get(0, &k, 2);
    let peer = cluster.network.front().unwrap().to;
    drop_values_from(&mut cluster, peer);
    cluster.deliver_all();
    assert!(cluster.responses.is_empty(), "the head alone is no answer");
    cluster.advance(Duration::from_millis(15));
    cluster.deliver_all();
    assert_eq!(
        values(&cluster.responses.remove(&id).expect("long before the deadline").unwrap_get()),
        [large("a"), large("b")]
    );
    assert_eq!(counters(&cluster, 0).hedges, 1);
}

#[test]
fn head_whose_sender_goes_down_before_its_value_came_counts_no_more() {
    let (mut cluster, k) = three_nodes();
    put_missing_n1(&mut cluster, &k, 2, &large("b"));
    let id = cluster.send_get(0, &k, 2);
    let peer = cluster.network.front().unwrap().to;
    drop_values_from(&mut cluster, peer);
    cluster.deliver_all();
    cluster.set_peer_up(0, peer, false);
    cluster.deliver_all();
    assert_eq!(values(&cluster.wait_response(id).unwrap_get()), [large("a"), large("b")], "of the third");
}

#[test]
fn version_replaced_between_head_and_value_is_answered_with_what_took_its_place() {
    let (mut cluster, k) = three_nodes();
    put_missing_n1(&mut cluster, &k, 2, &large("b"));
    let id = cluster.send_get(0, &k, 2);
    let peer = cluster.network.front().unwrap().to;
    // Until the question for the value is on its way.
    while cluster
        .network
        .front()
        .is_none_or(|packet| packet.frame.kind() != Some(Kind::Read) || is_initial_read(packet))
    {
        let packet = cluster.network.pop_front().expect("the head leads to a question");
        cluster.deliver(packet);
    }
    let request = cluster.network.pop_front().unwrap();
    let token = cluster.get(peer, &k, 1).unwrap_get().token;
    cluster.put(peer, &put_request(&k, 3, &large("c"), &token)).unwrap_put();
    cluster.deliver(request);
    cluster.deliver_all();
    assert_eq!(values(&cluster.wait_response(id).unwrap_get()), [large("c")]);
    let others: Vec<_> = (0..3).map(|at| cluster.stored_item(at, &k)).collect();
    assert!(others.windows(2).all(|pair| pair[0] == pair[1]));
}

/// The first question for an item has no list of versions.
fn is_initial_read(packet: &Packet) -> bool {
    quorate_protocol::wire::ReadRequest::decode(packet.frame.body.clone()).unwrap().dots.is_empty()
}

/// A node that lost its disk has nothing to put beside heads: it passes the read on to an owner that has.
#[test]
fn node_in_doubt_of_its_copies_lets_another_owner_read_and_the_values_come_through() {
    let (mut cluster, k) = three_nodes();
    cluster.swap_disk(0, super::cluster::TestDisk::default());
    let before = counters(&cluster, 0).forwarded_to_owner;
    assert_eq!(values(&cluster.get(0, &k, 2).unwrap_get()), [large("a")]);
    assert_eq!(counters(&cluster, 0).forwarded_to_owner, before + 1);
}

#[test]
fn head_that_makes_no_sense_is_no_answer() {
    let (mut cluster, k) = three_nodes();
    for corruption in [
        vec![RESULT_HEADER, 0],
        vec![RESULT_HEADER, 0, 1, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0],
        vec![RESULT_PARTIAL, 0, 7],
    ] {
        let id = cluster.send_get(0, &k, 2);
        let peer = cluster.network.front().unwrap().to;
        while let Some(mut packet) = cluster.network.pop_front() {
            if packet.from == peer && packet.frame.kind() == Some(Kind::ReadReply) {
                packet.frame.body = corruption.clone().into();
            }
            cluster.deliver(packet);
        }
        assert!(
            matches!(cluster.wait_response(id), Response::Get(reply) if values(&reply) == [large("a")]),
            "{corruption:?}"
        );
    }
}

/// Three nodes that have a large value of `k`, with its head in memory. Lookups are never answered.
fn three_nodes_with_cached_headers() -> (TestCluster, Address, Bytes) {
    let (mut cluster, k) = three_nodes();
    let token = cluster.get(0, &k, 3).unwrap_get().token;
    run_exchanges(&mut cluster);
    for node in &mut cluster.nodes {
        (node.disk.caches_headers, node.disk.slow) = (true, true);
    }
    (cluster, k, token)
}

fn pending_lookups(cluster: &TestCluster) -> Vec<usize> {
    cluster.nodes.iter().map(|node| node.disk.pending_reads.len()).collect()
}

fn complete_all_disk_reads(cluster: &mut TestCluster) {
    for at in 0..3 {
        cluster.nodes[at].disk.slow = false;
        cluster.complete_disk_reads(at);
    }
    cluster.deliver_all();
}

#[test]
fn write_that_replaces_all_values_reads_none_and_leaves_the_trees_right() {
    let (mut cluster, k, token) = three_nodes_with_cached_headers();
    cluster.put(0, &PutRequest { w: 3, ..put_request(&k, 2, &large("b"), &token) }).unwrap_put();
    assert_eq!(pending_lookups(&cluster), [0, 0, 0]);
    let (partition, key) = locate(&cluster, &k);
    for node in &cluster.nodes {
        let stored = item_hash(&key, &node.disk.items[&(partition, key.clone())]);
        assert_eq!(node.shard.as_ref().unwrap().tree(partition).unwrap().root(), stored);
    }
    cluster.nodes[0].disk.slow = false;
    assert_eq!(values(&cluster.get(0, &k, 3).unwrap_get()), [large("b")]);
    assert_eq!(pending_lookups(&cluster), [0, 0, 0], "who is asked for a head reads nothing either");
}

#[test]
fn rule_5_a_write_that_keeps_a_sibling_reads_its_value() {
    let (mut cluster, k) = three_nodes();
    let token = cluster.get(0, &k, 3).unwrap_get().token;
    put(&mut cluster, 0, &k, 2, &large("b"));
    for node in &mut cluster.nodes {
        node.disk.caches_headers = true;
    }
    cluster.put(0, &PutRequest { w: 3, ..put_request(&k, 3, &large("c"), &token) }).unwrap_put();
    for at in 0..3 {
        assert_eq!(values(&cluster.get(at, &k, 1).unwrap_get()), [large("b"), large("c")], "at n{}", at + 1);
    }
}

#[test]
fn rule_3_a_retry_reads_the_values_that_it_sends() {
    let (mut cluster, k, token) = three_nodes_with_cached_headers();
    let first = PutRequest { w: 3, ..put_request(&k, 2, &large("b"), &token) };
    let response = cluster.put(0, &first).unwrap_put();
    let retry = cluster.send_put(0, &first);
    assert_eq!(pending_lookups(&cluster), [1, 0, 0]);
    complete_all_disk_reads(&mut cluster);
    assert_eq!(cluster.wait_response(retry).unwrap_put().dot, response.dot);
}

#[test]
fn one_answer_to_several_merges_counts_for_each() {
    let mut cluster = TestCluster::new(3, 3, Durability::Os);
    let asked = ["a", "b", "c"].map(|key| cluster.send_put(0, &put_request(&address(key), 1, "v", &Bytes::new())));
    let merges: Vec<Packet> = cluster.network.drain(..).filter(|packet| packet.to == 1).collect();
    assert!(merges.iter().all(|packet| packet.frame.header.accepts_batched_acks()));
    for packet in merges {
        cluster.deliver(packet);
    }
    let mut answers: Vec<Packet> = cluster.network.drain(..).collect();
    let reply = MergeReply::decode(answers[0].frame.body.clone()).unwrap();
    // One of them twice, and one that nobody has asked.
    let second = answers[1].frame.header.correlation;
    answers[0].frame.body = MergeReplies { reply, other_correlations: vec![second, u64::MAX, second] }.to_body();
    cluster.deliver(answers.swap_remove(0));
    assert_eq!(asked.map(|id| cluster.responses.contains_key(&id)), [true, true, false]);
}
