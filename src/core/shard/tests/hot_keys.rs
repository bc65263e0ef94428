//! Tests of concurrent overwrites of one item: they replace each other, but no write that must be kept.

use quorate_protocol::types::limits::VERSIONS_MAX;

use super::*;

/// Completes the write `request_id`, which was just sent. Its pre-read reply is delayed until `meanwhile` has run.
fn overtake(cluster: &mut TestCluster, request_id: u64, meanwhile: impl FnOnce(&mut TestCluster)) {
    let request = cluster.network.pop_front().unwrap();
    assert_eq!(request.frame.kind(), Some(Kind::PreRead));
    cluster.deliver(request);
    let replies: Vec<Packet> = cluster.network.drain(..).collect();
    meanwhile(cluster);
    assert!(!cluster.responses.contains_key(&request_id), "the write must still be waiting");
    cluster.network.extend(replies);
    cluster.finish(request_id).unwrap_put();
}

#[test]
fn many_overwrites_leave_one_value_per_coordinator_with_one_pre_read_each() {
    const WRITERS: usize = 2 * VERSIONS_MAX;
    for (k, coordinators) in [(address("k"), 1), (address("k"), 3), (table_address("latest", "k"), 3)] {
        for send in [TestCluster::send_put, TestCluster::send_repeat] {
            let mut cluster = three_nodes().without_offers();
            let put = |writer| overwrite_request(&k, writer as u128 + 1, "value");
            let requests: Vec<u64> = (0..WRITERS).map(|at| send(&mut cluster, at % coordinators, &put(at))).collect();
            let mut pre_reads = 0;
            while let Some(packet) = cluster.network.pop_front() {
                pre_reads += usize::from(packet.frame.kind() == Some(Kind::PreRead));
                let to = packet.to;
                cluster.deliver(packet);
                assert!(cluster.stored_item(to, &k).versions().len() <= coordinators);
            }
            assert_eq!(pre_reads, WRITERS);
            for request in requests {
                assert_eq!(cluster.wait_response(request).unwrap_put().versions, 1);
            }
        }
    }
}

/// The kept writes have lower dots of the same actor than the replaced one, so the version vector covers them.
#[test]
fn overwrite_keeps_concurrent_writes_that_have_a_context() {
    let mut cluster = three_nodes().without_offers();
    let k = address("k");
    let token = cluster.put(0, &overwrite_request(&k, 1, "old")).unwrap_put().token;
    let last = cluster.send_put(0, &overwrite_request(&k, 2, "last"));
    overtake(&mut cluster, last, |cluster| {
        let replaced = cluster.send_put(0, &overwrite_request(&k, 3, "replaced"));
        overtake(cluster, replaced, |cluster| {
            cluster.repeat(0, &put_request(&k, 4, "modified", &token)).unwrap_put();
            cluster.put(0, &put_request(&k, 5, "sibling", &Bytes::new())).unwrap_put();
        });
    });
    assert_eq!(values(&cluster.get(1, &k, 3).unwrap_get()), ["last", "modified", "sibling"]);
    cluster.put(0, &put_request(&k, 6, "stale", &token)).unwrap_put();
    assert_eq!(values(&cluster.get(1, &k, 3).unwrap_get()), ["last", "modified", "sibling", "stale"]);
}

#[test]
fn delete_replaces_concurrent_deletes_but_no_concurrent_value() {
    let mut cluster = three_nodes().without_offers();
    let k = address("k");
    cluster.send_put(0, &overwrite_request(&k, 1, "added"));
    for id in 2..10 {
        cluster.send_put(0, &blind_delete_request(&k, id));
    }
    cluster.deliver_all();
    assert_eq!(values(&cluster.get(1, &k, 3).unwrap_get()), ["added"]);
    assert_eq!(cluster.stored_item(1, &k).versions().len(), 2);
}

/// n3 misses the attempt that overtakes its own, and then receives the overwrite of that attempt.
#[test]
fn overtaken_attempt_does_not_replace_a_later_overwrite() {
    for k in [address("k"), table_address("latest", "k")] {
        for is_repeat_slow in [false, true] {
            let mut cluster = three_nodes().without_offers();
            let first = generated_overwrite(&cluster, &k, "first");
            let slow = if is_repeat_slow { cluster.send_repeat(2, &first) } else { cluster.send_put(2, &first) };
            overtake(&mut cluster, slow, |cluster| {
                cluster.drop_filter = Box::new(|packet| packet.to == 2);
                cluster.repeat(0, &first).unwrap_put();
                cluster.drop_filter = Box::new(|_| false);
                cluster.put(0, &overwrite_request(&k, 2, "since")).unwrap_put();
            });
            assert_eq!(values(&cluster.get(1, &k, 3).unwrap_get()), ["since"], "{k:?}");
        }
    }
}

#[test]
fn replacing_a_concurrent_retry_also_replaces_its_stranded_attempt() {
    let mut cluster = three_nodes().without_offers();
    let k = address("k");
    let retried = generated_overwrite(&cluster, &k, "retried");
    cluster.drop_filter = Box::new(|packet| packet.frame.kind() == Some(Kind::Merge));
    cluster.send_put(2, &retried);
    cluster.deliver_all();
    cluster.drop_filter = Box::new(|_| false);
    cluster.set_peer_up(0, 2, false);
    let last = cluster.send_put(0, &overwrite_request(&k, 2, "last"));
    overtake(&mut cluster, last, |cluster| drop(cluster.repeat(0, &retried).unwrap_put()));
    assert_eq!(cluster.stored_item(2, &k).versions()[0].value, "retried");
    assert_eq!(values(&cluster.get(1, &k, 3).unwrap_get()), ["last"]);
}

#[test]
fn overwrite_without_a_read_quorum_is_not_replaceable() {
    for bug in [None, Some(InjectedBug::ReplaceableWithoutQuorum)] {
        let mut cluster = three_nodes().without_offers();
        let k = address("k");
        cluster.inject_bug(bug);
        cluster.drop_filter = Box::new(|packet| packet.frame.kind() == Some(Kind::PreRead));
        cluster.put(0, &overwrite_request(&k, 1, "v").sloppy(1)).unwrap_put();
        assert_eq!(cluster.stored_item(1, &k).versions()[0].conflicts.replaceable, bug.is_some());
    }
}
