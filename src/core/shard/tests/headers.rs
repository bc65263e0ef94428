//! Tests of item headers sent in place of large items: the bytes transferred, the fetching of missing values, and the
//! conditions for sending a header.

use quorate_protocol::merkle::item_hash;
use quorate_protocol::wire::{MergeReplies, MergeReply};

use super::*;

const LARGE: usize = 10_000;
/// The first byte of a `ReadReply` that carries an item header. `RESULT_PARTIAL` marks a reply with selected versions.
const RESULT_HEADER: u8 = 3;
const RESULT_PARTIAL: u8 = 4;

fn large(letter: &str) -> String {
    letter.repeat(LARGE)
}

/// Returns a three-node cluster and an address at which every node stores a large value.
fn three_nodes_with_value() -> (TestCluster, Address) {
    let mut cluster = three_nodes();
    let k = address("k");
    put(&mut cluster, 0, &k, 1, &large("a"));
    (cluster, k)
}

/// Starts recording the result tag and body length of every `ReadReply`.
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

/// Writes a value through n2 and drops its replication to n1.
fn put_missing_n1(cluster: &mut TestCluster, address: &Address, id: u128, value: &str) {
    cluster.drop_filter = Box::new(|packet: &Packet| packet.to == 0 && packet.frame.kind() == Some(Kind::Merge));
    put(cluster, 1, address, id, value);
    cluster.drop_filter = Box::new(|_| false);
}

#[test]
fn large_value_is_not_transferred_if_coordinator_has_it() {
    let (mut cluster, k) = three_nodes_with_value();
    let seen = record_read_replies(&mut cluster);
    assert_eq!(values(&cluster.get(0, &k, 3).unwrap_get()), [large("a")]);
    assert_eq!(seen.borrow().len(), 2);
    assert!(seen.borrow().iter().all(|(result, bytes)| *result == RESULT_HEADER && *bytes < 200), "{seen:?}");
    assert_eq!(counters(&cluster, 1).header_replies + counters(&cluster, 2).header_replies, 2);
    assert_eq!(counters(&cluster, 0).values_fetched, 0);
}

#[test]
fn header_replaces_value_only_above_256_bytes() {
    for (bytes, result) in [(256, 0), (257, RESULT_HEADER)] {
        let mut cluster = three_nodes();
        put(&mut cluster, 0, &address("k"), 1, &"x".repeat(bytes));
        let seen = record_read_replies(&mut cluster);
        assert_eq!(values(&cluster.get(0, &address("k"), 2).unwrap_get())[0].len(), bytes);
        assert_eq!(seen.borrow()[0].0, result, "{bytes} bytes");
    }
}

#[test]
fn strict_read_fetches_only_missing_version_and_writes_back() {
    let (mut cluster, k) = three_nodes_with_value();
    put_missing_n1(&mut cluster, &k, 2, &large("b"));
    let seen = record_read_replies(&mut cluster);
    assert_eq!(values(&cluster.get(0, &k, 2).unwrap_get()), [large("a"), large("b")]);
    let seen = seen.borrow();
    assert_eq!(seen.iter().map(|(result, _)| *result).collect::<Vec<_>>(), [RESULT_HEADER, RESULT_PARTIAL]);
    assert!(seen[1].1 < LARGE + 200, "only the missing value must be sent: {seen:?}");
    assert_eq!(counters(&cluster, 0).values_fetched, 1);
    assert_eq!(cluster.stored_item(0, &k), cluster.stored_item(1, &k), "I9: the result must be written back");
}

/// A sloppy read replies first. It then sends the merged item to every stale replica, including the coordinator's own.
#[test]
fn sloppy_read_with_headers_repairs_every_stale_replica() {
    let (mut cluster, k) = three_nodes_with_value();
    cluster.drop_filter = Box::new(|packet: &Packet| packet.to != 1 && packet.frame.kind() == Some(Kind::Merge));
    // The write fails and is stored only on n2.
    let id = cluster.send_put(1, &put_request(&k, 2, &large("b"), &Bytes::new()));
    cluster.finish(id).unwrap_failure();
    cluster.drop_filter = Box::new(|_| false);
    assert_eq!((cluster.stored_item(0, &k).versions().len(), cluster.stored_item(2, &k).versions().len()), (1, 1));
    let get = GetRequest { address: k.clone(), consistency: Consistency::sloppy(3) };
    let id = cluster.send_request(0, Kind::Get, get.to_body().into());
    assert_eq!(values(&cluster.finish(id).unwrap_get()), [large("a"), large("b")]);
    cluster.deliver_all();
    assert_eq!(counters(&cluster, 0).read_repairs, 2, "n1 and n3 must be repaired");
    for at in [0, 2] {
        assert_eq!(cluster.stored_item(at, &k), cluster.stored_item(1, &k), "n{}", at + 1);
    }
}

#[test]
fn lww_read_fetches_newer_version_but_not_older() {
    let mut cluster = three_nodes().without_offers();
    let k = table_address("latest", "k");
    put(&mut cluster, 0, &k, 1, &large("a"));
    cluster.advance(Duration::from_millis(5));
    put_missing_n1(&mut cluster, &k, 2, &large("b"));
    assert_eq!(values(&cluster.get(0, &k, 2).unwrap_get()), [large("b")]);
    assert_eq!(counters(&cluster, 0).values_fetched, 1);
    // If the coordinator has the newer version, the header of the older one is enough.
    put_missing_n1(&mut cluster, &k, 3, &large("c"));
    let seen = record_read_replies(&mut cluster);
    assert_eq!(values(&cluster.get(1, &k, 3).unwrap_get()), [large("c")]);
    assert!(seen.borrow().iter().all(|(_, bytes)| *bytes < 200), "{seen:?}");
    assert_eq!(counters(&cluster, 1).values_fetched, 0);
}

/// If a replica sent the header of a corrupt value, the read quorum would count a copy that cannot be read.
#[test]
fn i4_replica_with_corrupt_value_sends_no_header() {
    let (mut cluster, k) = three_nodes_with_value();
    let key = cluster.item_key(&k);
    for ((_, at), record) in &mut cluster.nodes[1].disk.items {
        if *at == key {
            let mut corrupt = record.to_vec();
            // Corrupt the last byte of the value and leave the header intact.
            *corrupt.last_mut().unwrap() ^= 1;
            *record = corrupt.into();
        }
    }
    cluster.crash(2);
    let failed = cluster.get(0, &k, 2).unwrap_failure();
    assert!(failed.message.contains("n2, n3: unreachable, unreadable or unverified"), "{}", failed.message);
    assert_eq!(counters(&cluster, 1).header_replies, 0);
}

/// Delivers all frames, corrupting the last byte of each large read reply sent by a node in `from`.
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
fn i5_value_corrupted_in_transit_is_neither_returned_nor_stored() {
    let (mut cluster, k) = three_nodes_with_value();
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
    assert!(failed.message.contains("1 of 2 replies"), "{}", failed.message);
    assert_eq!(cluster.stored_item(0, &k), before);
    // If only one peer's reply is corrupt, the other peer supplies the value.
    let first = cluster.send_get(0, &k, 2);
    let peer = cluster.network.front().unwrap().to;
    deliver_all_corrupting(&mut cluster, &[peer]);
    assert_eq!(values(&cluster.wait_response(first).unwrap_get()), [large("a"), large("b")]);
}

/// Drops all further frames from `node` that carry a large value. Its item headers are still delivered.
fn drop_values_from(cluster: &mut TestCluster, node: usize) {
    cluster.drop_filter = Box::new(move |packet: &Packet| packet.from == node && packet.frame.body.len() > LARGE);
}

#[test]
fn lost_value_fetch_is_hedged_to_another_replica() {
    let (mut cluster, k) = three_nodes_with_value();
    put_missing_n1(&mut cluster, &k, 2, &large("b"));
    let id = cluster.send_get(0, &k, 2);
    let peer = cluster.network.front().unwrap().to;
    drop_values_from(&mut cluster, peer);
    cluster.deliver_all();
    assert!(cluster.responses.is_empty(), "a header without its value must not complete the read");
    cluster.step(Duration::from_millis(15));
    assert_eq!(
        values(&cluster.responses.remove(&id).expect("the hedge must complete the read early").unwrap_get()),
        [large("a"), large("b")]
    );
    assert_eq!(counters(&cluster, 0).hedges, 1);
}

#[test]
fn header_stops_counting_if_sender_fails_before_sending_value() {
    let (mut cluster, k) = three_nodes_with_value();
    put_missing_n1(&mut cluster, &k, 2, &large("b"));
    let id = cluster.send_get(0, &k, 2);
    let peer = cluster.network.front().unwrap().to;
    drop_values_from(&mut cluster, peer);
    cluster.deliver_all();
    cluster.set_peer_up(0, peer, false);
    cluster.deliver_all();
    assert_eq!(
        values(&cluster.wait_response(id).unwrap_get()),
        [large("a"), large("b")],
        "the third owner must supply the value"
    );
}

#[test]
fn read_returns_replacement_of_version_overwritten_before_fetch() {
    let (mut cluster, k) = three_nodes_with_value();
    put_missing_n1(&mut cluster, &k, 2, &large("b"));
    let id = cluster.send_get(0, &k, 2);
    let peer = cluster.network.front().unwrap().to;
    // Deliver frames until the request for the value is next.
    while cluster
        .network
        .front()
        .is_none_or(|packet| packet.frame.kind() != Some(Kind::Read) || is_initial_read(packet))
    {
        let packet = cluster.network.pop_front().expect("the header must trigger a fetch");
        cluster.deliver(packet);
    }
    let request = cluster.network.pop_front().unwrap();
    let token = cluster.get(peer, &k, 1).unwrap_get().token;
    cluster.put(peer, &put_request(&k, 3, &large("c"), &token)).unwrap_put();
    cluster.deliver(request);
    assert_eq!(values(&cluster.finish(id).unwrap_get()), [large("c")]);
    let others: Vec<_> = (0..3).map(|at| cluster.stored_item(at, &k)).collect();
    assert!(others.windows(2).all(|pair| pair[0] == pair[1]));
}

/// Returns whether a packet is the first read of an item, which lists no dots to fetch.
fn is_initial_read(packet: &Packet) -> bool {
    quorate_protocol::wire::ReadRequest::decode(packet.frame.body.clone()).unwrap().dots.is_empty()
}

/// A node that lost its disk has no local values to match against item headers, so it forwards the read to another
/// owner.
#[test]
fn unverified_node_forwards_read_of_large_value() {
    let (mut cluster, k) = three_nodes_with_value();
    cluster.swap_disk(0, TestDisk::default());
    let before = counters(&cluster, 0).forwarded_to_owner;
    assert_eq!(values(&cluster.get(0, &k, 2).unwrap_get()), [large("a")]);
    assert_eq!(counters(&cluster, 0).forwarded_to_owner, before + 1);
}

#[test]
fn malformed_header_reply_does_not_count() {
    let (mut cluster, k) = three_nodes_with_value();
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

/// Returns a three-node cluster, the address of a large value, and its context token. Every node has the item header
/// cached, and disk reads stay pending.
fn three_nodes_with_cached_headers() -> (TestCluster, Address, Bytes) {
    let (mut cluster, k) = three_nodes_with_value();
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
fn write_replacing_all_values_updates_trees_without_disk_read() {
    let (mut cluster, k, token) = three_nodes_with_cached_headers();
    cluster.put(0, &put_request(&k, 2, &large("b"), &token).strict(3)).unwrap_put();
    assert_eq!(pending_lookups(&cluster), [0, 0, 0]);
    let (partition, key) = locate(&cluster, &k);
    for node in &cluster.nodes {
        let stored = item_hash(&key, &node.disk.items[&(partition, key.clone())]);
        assert_eq!(node.shard.as_ref().unwrap().tree(partition).unwrap().root(), stored);
    }
    cluster.nodes[0].disk.slow = false;
    assert_eq!(values(&cluster.get(0, &k, 3).unwrap_get()), [large("b")]);
    assert_eq!(pending_lookups(&cluster), [0, 0, 0], "a cached header must be sent without a disk read");
}

#[test]
fn i5_write_that_keeps_a_sibling_reads_its_value() {
    let (mut cluster, k) = three_nodes_with_value();
    let token = cluster.get(0, &k, 3).unwrap_get().token;
    put(&mut cluster, 0, &k, 2, &large("b"));
    for node in &mut cluster.nodes {
        node.disk.caches_headers = true;
    }
    cluster.put(0, &put_request(&k, 3, &large("c"), &token).strict(3)).unwrap_put();
    for at in 0..3 {
        assert_eq!(values(&cluster.get(at, &k, 1).unwrap_get()), [large("b"), large("c")], "at n{}", at + 1);
    }
}

#[test]
fn i3_retry_reads_values_before_replicating_them() {
    let (mut cluster, k, token) = three_nodes_with_cached_headers();
    let first = put_request(&k, 2, &large("b"), &token).strict(3);
    let response = cluster.put(0, &first).unwrap_put();
    let retry = cluster.send_put(0, &first);
    assert_eq!(pending_lookups(&cluster), [1, 0, 0]);
    complete_all_disk_reads(&mut cluster);
    assert_eq!(cluster.wait_response(retry).unwrap_put().dot, response.dot);
}

#[test]
fn batched_ack_counts_for_each_merge() {
    let mut cluster = three_nodes();
    let request_ids =
        ["a", "b", "c"].map(|key| cluster.send_put(0, &put_request(&address(key), 1, "v", &Bytes::new())));
    let merges: Vec<Packet> = cluster.network.drain(..).filter(|packet| packet.to == 1).collect();
    assert!(merges.iter().all(|packet| packet.frame.header.accepts_batched_acks()));
    for packet in merges {
        cluster.deliver(packet);
    }
    let mut replies: Vec<Packet> = cluster.network.drain(..).collect();
    let reply = MergeReply::decode(replies[0].frame.body.clone()).unwrap();
    // Acknowledge the second merge twice, and add an unknown correlation ID.
    let second = replies[1].frame.header.correlation;
    replies[0].frame.body = MergeReplies { reply, other_correlations: vec![second, u64::MAX, second] }.to_body();
    cluster.deliver(replies.swap_remove(0));
    assert_eq!(request_ids.map(|id| cluster.responses.contains_key(&id)), [true, true, false]);
}
