//! Tests of request limits, forwarding, slow disks, slow peers and invalid frames.

use proptest::prelude::*;
use quorate_protocol::ring::LayoutId;
use quorate_protocol::types::limits::VERSIONS_MAX;

use super::*;

#[test]
fn sixty_fifth_sibling_is_rejected_with_remedy() {
    let mut cluster = three_nodes();
    let k = address("k");
    for n in 0..VERSIONS_MAX {
        cluster.put(n % 3, &put_request(&k, n as u128 + 1, &n.to_string(), &Bytes::new())).unwrap_put();
    }
    let failure = cluster.put(0, &put_request(&k, 1000, "one more", &Bytes::new())).unwrap_failure();
    assert_eq!(failure.code, FailureCode::TooManySiblings);
    assert!(failure.message.contains("64") && failure.message.contains("with the context"), "{failure}");
    let seen = cluster.get(0, &k, 2).unwrap_get();
    assert_eq!(seen.versions.len(), VERSIONS_MAX, "all stored siblings must remain");
    cluster.put(0, &put_request(&k, 1001, "merged", &seen.token)).unwrap_put();
    assert_eq!(values(&cluster.get(1, &k, 2).unwrap_get()), ["merged"]);
}

#[test]
fn oversized_value_is_rejected_and_error_names_limit() {
    let mut cluster = three_nodes();
    let failure = cluster.put(0, &put_request(&address("k"), 1, &"x".repeat(10_001), &Bytes::new())).unwrap_failure();
    assert_eq!(failure.code, FailureCode::TooLarge);
    assert!(failure.message.contains("10001 bytes") && failure.message.contains("is 10000"), "{failure}");
}

#[test]
fn out_of_range_quorums_are_rejected() {
    let mut cluster = three_nodes();
    let k = address("k");
    let failure = cluster.put(0, &put_request(&k, 1, "v", &Bytes::new()).strict(4)).unwrap_failure();
    assert_eq!((failure.code, failure.message.as_str()), {
        (FailureCode::BadInput, "write quorum w = 4 is out of range; use 1 to n = 3, the replication factor")
    });
    assert_eq!(cluster.get(0, &k, 9).unwrap_failure().code, FailureCode::BadInput);
}

#[test]
fn forged_and_foreign_contexts_are_rejected() {
    let mut cluster = three_nodes();
    let (k, l) = (address("k"), address("l"));
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    let token = cluster.get(0, &k, 2).unwrap_get().token;
    let failure = cluster.put(0, &put_request(&l, 2, "v", &token)).unwrap_failure();
    assert!(failure.message.contains("belongs to another table, key or sort key"), "{failure}");
    let mut forged = token.to_vec();
    *forged.last_mut().unwrap() ^= 1;
    assert_eq!(cluster.put(0, &put_request(&k, 3, "v", &forged.into())).unwrap_failure().code, FailureCode::BadInput);
    assert_eq!(
        cluster.put(0, &put_request(&k, 4, "v", &token.slice(..20))).unwrap_failure().code,
        FailureCode::BadInput
    );
}

#[test]
fn any_node_accepts_requests_for_any_key() {
    let mut cluster = TestCluster::new(5, 3, Durability::Os);
    for n in 0..40_u16 {
        let k = address(&n.to_string());
        let at = usize::from(n % 5);
        cluster.put(at, &put_request(&k, u128::from(n) + 1, "v", &Bytes::new())).unwrap_put();
        assert_eq!(values(&cluster.get((at + 2) % 5, &k, 2).unwrap_get()), ["v"]);
    }
    let forwarded: u64 =
        cluster.nodes.iter().map(|node| node.shard.as_ref().unwrap().counters().forwarded_to_owner).sum();
    assert!(forwarded > 0);
}

#[test]
fn forwarder_tries_next_owner_when_first_goes_down() {
    let mut cluster = TestCluster::new(4, 3, Durability::Os);
    for n in 0..20_u16 {
        let k = address(&n.to_string());
        let hash = quorate_protocol::ring::KeyHash::of(&k, 3);
        let partition = quorate_protocol::ring::partition_of(hash, 3);
        let owners = cluster.owners(partition);
        let non_owner = (0..4_u16).find(|at| !owners.contains(at)).unwrap();
        let id = cluster.send_put(usize::from(non_owner), &put_request(&k, 1, "v", &Bytes::new()));
        let owner = cluster.network.front().unwrap().to;
        cluster.crash(owner);
        cluster.finish(id).unwrap_put();
        cluster.boot(owner, false);
    }
}

#[test]
fn operations_waiting_on_one_disk_read_resume_in_order() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "old", &Bytes::new())).unwrap_put();
    let seen = cluster.get(0, &k, 2).unwrap_get().token;
    cluster.nodes[0].disk.slow = true;
    let first = cluster.send_put(0, &put_request(&k, 2, "a", &seen));
    let second = cluster.send_put(0, &put_request(&k, 3, "b", &seen));
    let read = cluster.send_get(0, &k, 1);
    cluster.deliver_all();
    assert_eq!(cluster.nodes[0].disk.pending_reads.len(), 1, "the operations must share one disk read");
    assert!(cluster.responses.is_empty());
    cluster.complete_disk_reads(0);
    cluster.finish(first).unwrap_put();
    cluster.wait_response(second).unwrap_put();
    assert_eq!(values(&cluster.wait_response(read).unwrap_get()), ["a", "b"]);
    cluster.nodes[0].disk.slow = false;
    assert_eq!(values(&cluster.get(1, &k, 3).unwrap_get()), ["a", "b"]);
}

#[test]
fn unresponsive_peer_is_hedged_and_then_avoided() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    cluster.get(0, &k, 2).unwrap_get();
    // The peer that n1 queries first stops responding while its link stays up.
    let id = cluster.send_get(0, &k, 2);
    let unresponsive = cluster.network.front().unwrap().to;
    cluster.drop_filter = Box::new(move |packet: &Packet| packet.to == unresponsive);
    cluster.deliver_all();
    assert!(cluster.responses.is_empty());
    cluster.step(Duration::from_millis(11));
    assert_eq!(values(&cluster.wait_response(id).unwrap_get()), ["v"]);
    let hedges = |cluster: &TestCluster| counters(cluster, 0).hedges;
    assert_eq!(hedges(&cluster), 1);
    for _ in 0..50 {
        let id = cluster.send_get(0, &k, 2);
        assert_ne!(cluster.network.front().unwrap().to, unresponsive, "a slow peer must not be queried first");
        cluster.finish(id).unwrap_get();
    }
    assert_eq!(hedges(&cluster), 1);
}

#[test]
fn frame_with_mismatched_config_is_not_applied() {
    let mut cluster = three_nodes();
    let k = address("k");
    let record = {
        cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
        cluster.stored_item(0, &k).to_record()
    };
    let l = address("l");
    let mut body = Vec::new();
    quorate_protocol::wire::MergeRequest { address: l.clone(), record }.encode(&mut body);
    let header = Header::new(Kind::Merge, 5, 500, LayoutId::new(7, 7));
    cluster.deliver(Packet { from: 1, to: 0, frame: Frame::new(header, body.into()) });
    let reply = cluster.network.pop_front().unwrap();
    assert_eq!(reply.frame.kind(), Some(Kind::ReplicaConfigReply), "the sender must receive the current configuration");
    assert!(cluster.stored_item(0, &l).is_empty());
}

#[test]
fn late_duplicate_and_unsolicited_replies_are_ignored() {
    let mut cluster = three_nodes();
    let k = address("k");
    let id = cluster.send_put(0, &put_request(&k, 1, "v", &Bytes::new()));
    let mut replies = Vec::new();
    while let Some(packet) = cluster.network.pop_front() {
        if packet.to == 0 {
            replies.push(packet.clone());
        }
        cluster.deliver(packet);
    }
    cluster.wait_response(id).unwrap_put();
    for reply in replies {
        cluster.deliver(reply.clone());
        cluster.deliver(Packet { from: 2, ..reply });
    }
    assert!(cluster.responses.is_empty());
    assert_eq!(values(&cluster.get(0, &k, 2).unwrap_get()), ["v"]);
}

#[test]
fn stopping_shard_rejects_clients_and_still_serves_peers() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.shard_mut(0).start_shutdown();
    assert_eq!(cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_failure().code, FailureCode::Stopping);
    cluster.put(1, &put_request(&k, 2, "v", &Bytes::new()).strict(3)).unwrap_put();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// I12 (input cannot crash a node): arbitrary frames from an authenticated peer neither crash a shard nor destroy
    /// its items.
    #[test]
    fn i12_arbitrary_peer_frames_do_not_crash_shard(
        frames in prop::collection::vec(
            (any::<u8>(), any::<u64>(), prop::collection::vec(any::<u8>(), 0..200), any::<bool>()),
            1..40,
        ),
    ) {
        let mut cluster = three_nodes();
        let k = address("k");
        cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
        let layout = cluster.views[0].layout.id();
        for (kind, correlation, body, shifted) in frames {
            let Some(kind) = Kind::from_u8(kind % 64) else { continue };
            let correlation = if shifted { (1 << 32) | (correlation % 4) } else { correlation };
            let frame = Frame::new(Header::new(kind, correlation, 1, layout), body.into());
            cluster.deliver(Packet { from: 1, to: 0, frame });
            cluster.network.clear();
        }
        prop_assert_eq!(values(&cluster.get(2, &k, 2).unwrap_get()), ["v"]);
    }

    /// Under random requests, frame loss and restarts, every request gets exactly one response. Every acknowledged
    /// write stays readable until it is replaced by a write whose context covers it.
    #[test]
    fn acknowledged_writes_survive_losses_and_restarts(
        steps in prop::collection::vec((0_u8..10, 0_usize..3, 0_u8..3, any::<bool>()), 1..120),
        slow in any::<bool>(),
    ) {
        let mut cluster = three_nodes();
        let mut tokens = vec![Bytes::new(); 3];
        let mut acknowledged: Vec<std::collections::BTreeSet<String>> = vec![std::collections::BTreeSet::default(); 3];
        let mut visible: Vec<std::collections::BTreeSet<String>> = vec![std::collections::BTreeSet::default(); 3];
        for (n, (step, at, key, flag)) in steps.into_iter().enumerate() {
            let k = address(&key.to_string());
            let key = usize::from(key);
            match step {
                0 => {
                    cluster.restart(at);
                }
                1 => cluster.drop_filter = Box::new(move |packet| packet.to == at && flag),
                2 => cluster.drop_filter = Box::new(|_| false),
                3 => cluster.nodes[at].disk.slow = slow && flag,
                4..=6 => {
                    let id = cluster.send_get(at, &k, 2);
                    cluster.deliver_all();
                    (0..3).for_each(|node| cluster.complete_disk_reads(node));
                    cluster.deliver_all();
                    if let Response::Get(reply) = cluster.wait_response(id) {
                        visible[key] = values(&reply).into_iter().collect();
                        for write in &acknowledged[key] {
                            prop_assert!(visible[key].contains(write), "acknowledged write {write} was lost");
                        }
                        tokens[key] = reply.token;
                    }
                }
                _ => {
                    let token = if flag { tokens[key].clone() } else { Bytes::new() };
                    let id = cluster.send_put(at, &put_request(&k, n as u128 + 1, &n.to_string(), &token));
                    cluster.deliver_all();
                    (0..3).for_each(|node| cluster.complete_disk_reads(node));
                    cluster.deliver_all();
                    let replaced: Vec<String> = if flag { visible[key].iter().cloned().collect() } else { Vec::new() };
                    // Even a failed put may be stored on some replica, so the values in its context may now be
                    // replaced.
                    acknowledged[key].retain(|write| !replaced.contains(write));
                    if let Response::Put(_) = cluster.wait_response(id) {
                        acknowledged[key].insert(n.to_string());
                    }
                }
            }
        }
    }
}
