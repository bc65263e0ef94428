//! Tests of writes without a context: the versions that they replace, the versions that remain as siblings, and the
//! later writes that their retries must not replace.

use super::*;

#[test]
fn write_without_a_context_replaces_what_a_quorum_shows() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.drop_filter = Box::new(|packet| packet.to == 2 || packet.from == 2);
    cluster.put(0, &overwrite_request(&k, 1, "a")).unwrap_put();
    cluster.drop_filter = Box::new(|_| false);
    assert!(cluster.stored_item(2, &k).is_empty(), "n3 must have missed the write");
    assert_eq!(cluster.put(2, &overwrite_request(&k, 2, "b")).unwrap_put().versions, 1);
    assert_all_read(&mut cluster, &k, 3, &["b"]);
}

#[test]
fn concurrent_overwrites_at_different_coordinators_create_siblings() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.put(0, &overwrite_request(&k, 1, "old")).unwrap_put();
    let first = cluster.send_put(0, &overwrite_request(&k, 2, "mine"));
    let second = cluster.send_put(1, &overwrite_request(&k, 3, "yours"));
    cluster.finish(first).unwrap_put();
    cluster.wait_response(second).unwrap_put();
    assert_eq!(values(&cluster.get(2, &k, 3).unwrap_get()), ["mine", "yours"]);
    cluster.put(2, &overwrite_request(&k, 4, "both")).unwrap_put();
    assert_eq!(values(&cluster.get(0, &k, 3).unwrap_get()), ["both"]);
}

/// Two clients create the same cart concurrently, each after a get that found nothing. Both values must survive.
#[test]
fn puts_with_context_of_absent_item_become_siblings() {
    let mut cluster = three_nodes();
    let k = address("cart");
    let found = cluster.get(0, &k, 2).unwrap_get();
    assert!(found.versions.is_empty());
    assert!(!found.token.is_empty(), "a get of an absent item must return a context");
    cluster.put(0, &put_request(&k, 1, "bread", &found.token)).unwrap_put();
    cluster.put(1, &put_request(&k, 2, "milk", &found.token)).unwrap_put();
    assert_eq!(values(&cluster.get(2, &k, 3).unwrap_get()), ["bread", "milk"]);
}

/// The first attempt is acknowledged and then replaced. Its retry reaches an owner that never saw it and whose pre-read
/// finds the newer value. Overwriting that value would lose an acknowledged write.
#[test]
fn late_retry_at_owner_that_missed_first_attempt_keeps_newer_value() {
    let mut cluster = three_nodes().without_offers();
    let k = address("k");
    let first = overwrite_request(&k, 1, "first");
    cluster.drop_filter = Box::new(|packet| packet.to == 2 && packet.frame.kind() == Some(Kind::Merge));
    let response = cluster.put(0, &first).unwrap_put();
    cluster.drop_filter = Box::new(|_| false);
    cluster.put(0, &overwrite_request(&k, 2, "since")).unwrap_put();
    assert_eq!(cluster.stored_item(2, &k).versions().len(), 1, "n3 must have only the newer value");
    for at in [2, 1, 0] {
        assert_eq!(cluster.put(at, &first).unwrap_put().dot, response.dot, "n{} must recognize the retry", at + 1);
        assert_eq!(values(&cluster.get(at, &k, 3).unwrap_get()), ["since"]);
    }
}

/// A write reaches its second owner after the write that replaced it. That owner acknowledges it without storing a
/// version, and must still recognize a late retry.
#[test]
fn retry_is_recognized_by_owner_that_received_writes_out_of_order() {
    let mut cluster = three_nodes();
    let k = address("k");
    let first = overwrite_request(&k, 1, "first");
    let request_id = cluster.send_repeat(0, &first);
    // Run until n1 has finished its pre-read and sent its merge requests.
    while !cluster.network.iter().any(|packet| packet.frame.kind() == Some(Kind::Merge)) {
        let packet = cluster.network.pop_front().expect("the write must make progress");
        cluster.deliver(packet);
    }
    let late: Vec<_> = cluster.network.drain(..).collect();
    cluster.put(0, &overwrite_request(&k, 2, "since")).unwrap_put();
    for packet in late.into_iter().filter(|packet| packet.to == 1) {
        cluster.deliver(packet);
    }
    let response = cluster.finish(request_id).unwrap_put();
    // Isolate n1, the original coordinator.
    cluster.drop_filter = Box::new(|packet| packet.to == 0 || packet.from == 0);
    assert_eq!(cluster.put(2, &first).unwrap_put().dot, response.dot);
    assert_eq!(values(&cluster.get(1, &k, 2).unwrap_get()), ["since"]);
}

/// The first attempt reaches no other owner and is replaced. The second is acknowledged by owners that have only the
/// replacement. Without receipts, they would treat a third attempt as a new write and overwrite an acknowledged value.
#[test]
fn retry_is_recognized_by_owners_that_acked_already_replaced_write() {
    for (bug, visible) in [(None, "since"), (Some(InjectedBug::OmitReceipts), "first")] {
        let mut cluster = three_nodes().without_offers();
        cluster.inject_bug(bug);
        let k = address("k");
        let first = overwrite_request(&k, 1, "first");
        cluster.drop_filter = Box::new(|packet| packet.frame.kind() == Some(Kind::Merge));
        assert_eq!(cluster.put(0, &first).unwrap_failure().code, FailureCode::QuorumNotMet);
        cluster.drop_filter = Box::new(|packet| packet.frame.kind() == Some(Kind::Compare));
        cluster.put(0, &overwrite_request(&k, 2, "between")).unwrap_put();
        cluster.repeat(0, &first).unwrap_put();
        cluster.put(0, &overwrite_request(&k, 3, "since")).unwrap_put();
        cluster.drop_filter = Box::new(|packet| packet.to == 0 || packet.from == 0);
        cluster.put(1, &first).unwrap_put();
        assert_eq!(values(&cluster.get(2, &k, 2).unwrap_get()), [visible]);
    }
}

/// If an owner acknowledged the retry before the fsync, a power loss could make it forget the write ID.
#[test]
fn retry_of_replaced_write_is_acked_only_after_fsync() {
    let mut cluster = TestCluster::new(3, 3, Durability::Sync).without_offers();
    let k = address("k");
    let first = overwrite_request(&k, 1, "first");
    cluster.drop_filter = Box::new(|packet| packet.frame.kind() == Some(Kind::Merge));
    cluster.put(0, &first).unwrap_failure();
    cluster.drop_filter = Box::new(|packet| packet.frame.kind() == Some(Kind::Compare));
    cluster.put(0, &overwrite_request(&k, 2, "between")).unwrap_put();

    let retry = cluster.send_repeat(0, &first);
    let repeat = run_until_packet(&mut cluster, Kind::Merge, 1);
    cluster.network.clear();
    cluster.nodes[1].hold_fsync = true;
    cluster.deliver(repeat);
    assert!(cluster.network.is_empty(), "no acknowledgment may be sent before the fsync: {:?}", cluster.network);
    cluster.fsync(1);
    cluster.deliver_all();
    assert!(cluster.wait_response(retry).unwrap_put().stored.copies.iter().all(|copy| copy.fsynced));
}

/// Regression test. An LWW write reaches its second owner, loses to a later write there, and is acknowledged. That
/// owner used to treat the retry as a new write, which then won over all writes acknowledged since.
#[test]
fn retry_is_recognized_by_owner_where_lww_write_lost() {
    // Without a receipt, the recent-writes log of that owner still has the write.
    for bug in [None, Some(InjectedBug::OmitReceipts)] {
        let mut cluster = three_nodes();
        cluster.inject_bug(bug);
        let k = table_address("latest", "k");
        let first = overwrite_request(&k, 1, "first");
        let request_id = cluster.send_repeat(0, &first);
        let late = run_until_packet(&mut cluster, Kind::Merge, 1);
        cluster.network.clear();
        cluster.drop_filter = Box::new(|packet| packet.to == 0 || packet.from == 0);
        cluster.advance(Duration::from_millis(2));
        cluster.put(1, &overwrite_request(&k, 2, "raced")).unwrap_put();
        cluster.drop_filter = Box::new(|_| false);
        cluster.deliver(late);
        cluster.finish(request_id).unwrap_put();
        cluster.put(1, &overwrite_request(&k, 3, "since")).unwrap_put();
        cluster.drop_filter = Box::new(|packet| packet.to == 0 || packet.from == 0);
        cluster.put(2, &first).unwrap_put();
        assert_eq!(values(&cluster.get(2, &k, 2).unwrap_get()), ["since"]);
    }
}

/// One peer answers the pre-read before the repeat is acknowledged. The other answers with a later write, which lacks
/// the receipt because it has read nothing.
#[test]
fn attempt_with_a_stale_pre_read_does_not_replace_a_later_write() {
    for (bug, visible) in [(None, &["first", "since"][..]), (Some(InjectedBug::UseStalePreRead), &["first"])] {
        let mut cluster = TestCluster::new(5, 5, Durability::Os);
        for view in &mut cluster.views {
            let view = Arc::make_mut(view);
            view.read_quorum = 3;
            view.write_quorum = 3;
        }
        (0..5).for_each(|at| cluster.boot(at, false));
        cluster.deliver_all();
        cluster.inject_bug(bug);
        let k = address("k");
        let first = generated_overwrite(&cluster, &k, "first");
        let slow = cluster.send_put(0, &first);
        let [early, late] = <[Packet; 2]>::try_from(Vec::from(std::mem::take(&mut cluster.network))).unwrap();
        let early_peer = early.to;
        let late_peer = late.to;
        cluster.deliver(early);
        cluster.deliver_all();

        cluster.set_peer_up(early_peer, 0, false);
        cluster.set_peer_up(early_peer, late_peer, false);
        cluster.repeat(early_peer, &first).unwrap_put();
        cluster.drop_filter = Box::new(|packet| packet.frame.kind() == Some(Kind::Merge));
        let since = put_request(&k, 2, "since", &Bytes::new()).strict(1);
        cluster.put(late_peer, &since).unwrap_put();
        cluster.drop_filter = Box::new(|_| false);
        cluster.deliver(late);
        cluster.finish(slow).unwrap_put();
        assert_eq!(values(&cluster.get(0, &k, 5).unwrap_get()), visible);
    }
}

/// With R + W = N, a coordinator may write before it learns of the first attempt. It must not then report the first
/// attempt's dot as stored on replicas that lack it.
#[test]
fn late_pre_read_reply_does_not_misreport_stored_copies() {
    let mut cluster = three_nodes();
    cluster.nodes[0].disk.rejects_key_hints = true;
    for view in &mut cluster.views {
        Arc::make_mut(view).read_quorum = 1;
    }
    let k = table_address("latest", "k");
    (0..3).for_each(|at| cluster.boot(at, at == 2));
    cluster.put(0, &overwrite_request(&k, 1, "old").strict(3)).unwrap_put();
    let retried = overwrite_request(&k, 2, "new");
    cluster.drop_filter = Box::new(|packet| packet.from == 0);
    cluster.put(0, &retried).unwrap_failure();
    cluster.drop_filter = Box::new(|_| false);

    // n3 is unverified, so it sends a pre-read to one other owner and later hedges to the second.
    cluster.nodes[2].disk.slow = true;
    let request_id = cluster.send_put(2, &retried);
    while cluster.network.len() < 2 {
        cluster.advance(Duration::from_millis(5));
    }
    let requests: Vec<_> = cluster.network.drain(..).collect();
    assert!(requests.iter().all(|request| request.frame.kind() == Some(Kind::PreRead)), "{requests:?}");
    for packet in requests {
        cluster.deliver(packet);
    }
    cluster.network.make_contiguous().sort_by_key(|reply| reply.from == 0);
    cluster.deliver_all();
    cluster.nodes[2].disk.slow = false;
    cluster.complete_disk_reads(2);
    let response = cluster.finish(request_id).unwrap_put();
    assert_stored_as_reported(&cluster, &k, &response);
}

/// The coordinator receives the first attempt's header but not its value, so the copies that it replicates lack that
/// attempt.
#[test]
fn first_attempt_with_unfetchable_value_is_not_reported_as_stored() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.put(0, &overwrite_request(&k, 1, "old").strict(3)).unwrap_put();
    let retried = overwrite_request(&k, 2, &"x".repeat(9_000)).sloppy(0);
    cluster.drop_filter = Box::new(|packet| packet.from == 0);
    cluster.put(0, &retried).unwrap_failure();
    let is_value = |packet: &Packet| packet.frame.kind() == Some(Kind::ReadReply);
    cluster.drop_filter =
        Box::new(move |packet| packet.to == 2 || packet.from == 2 || packet.from == 0 && is_value(packet));
    let response = cluster.put(1, &retried).unwrap_put();
    assert_stored_as_reported(&cluster, &k, &response);
}

fn assert_stored_as_reported(cluster: &TestCluster, address: &Address, response: &PutReply) {
    for copy in &response.stored.copies {
        let at = cluster.views[0].layout.nodes().iter().position(|node| *node == copy.node).unwrap();
        assert!(
            cluster.stored_item(at, address).knows(response.dot),
            "n{} was reported as a replica but lacks {}",
            at + 1,
            response.dot
        );
    }
}

/// A write that waits only for its local read must set its timer in the future. Otherwise the shard would spin forever.
#[test]
fn write_waiting_for_local_read_does_not_busy_loop() {
    let mut cluster = three_nodes();
    for view in &mut cluster.views {
        Arc::make_mut(view).read_quorum = 1;
    }
    (0..3).for_each(|at| cluster.boot(at, false));
    cluster.nodes[0].disk.slow = true;
    let put = overwrite_request(&address("k"), 1, "v").sloppy(0);
    let request_id = cluster.send_put(0, &put);
    let now = cluster.now.instant;
    assert!(
        cluster.nodes[0].shard.as_mut().unwrap().dispatcher.requests.replicator.in_flight.next_timer().unwrap() > now
    );
    cluster.nodes[0].disk.slow = false;
    cluster.complete_disk_reads(0);
    cluster.finish(request_id).unwrap_put();
}

#[test]
fn sloppy_overwrite_without_read_quorum_replaces_only_readable_versions() {
    let KeyFixture { mut cluster, k, owners, .. } = five_nodes();
    cluster.put(owners[0], &overwrite_request(&k, 1, "seen").strict(3)).unwrap_put();
    let cut = owners[0];
    cluster.drop_filter = Box::new(move |packet| packet.to == cut || packet.from == cut);
    cluster.put(owners[1], &overwrite_request(&k, 2, "unseen")).unwrap_put();
    let (one, other) = (owners[1], owners[2]);
    cluster.crash(one);
    cluster.crash(other);
    cluster.drop_filter = Box::new(|_| false);
    let strict = cluster.put(owners[0], &overwrite_request(&k, 3, "strict")).unwrap_failure();
    assert_eq!(strict.code, FailureCode::QuorumNotMet);
    assert!(strict.stored.is_empty() && strict.message.contains("nothing was written"), "{strict}");
    let sloppy = generated_overwrite(&cluster, &k, "alone").sloppy(0);
    cluster.put(owners[0], &sloppy).unwrap_put();
    assert_eq!(cluster.stored_item(owners[0], &k).versions().len(), 1, "the local version must be replaced");
    cluster.boot(one, false);
    cluster.boot(other, false);
    assert_eq!(values(&cluster.get(one, &k, 3).unwrap_get()), ["alone", "unseen"]);
}

/// When owners stop responding although their links are up, a sloppy write waits for them for only part of its time
/// budget.
#[test]
fn sloppy_overwrite_stops_waiting_for_unresponsive_owners_before_deadline() {
    let KeyFixture { mut cluster, k, owners, .. } = five_nodes();
    cluster.budget_ms = 1_000;
    let (one, other) = (owners[1], owners[2]);
    cluster.drop_filter = Box::new(move |packet| [one, other].iter().any(|at| packet.to == *at || packet.from == *at));
    let put = overwrite_request(&k, 1, "v").sloppy(0);
    let stored = cluster.put(owners[0], &put).unwrap_put().stored;
    assert_eq!((stored.primaries(), stored.fallbacks()), (1, 1));
    let counters = counters(&cluster, owners[0]).clone();
    assert_eq!(counters.overwrites_without_read_quorum, 1);
}

/// Regression test. If owners had been slow before they stopped responding, a write waited half of its remaining time
/// for each in turn, which left no time for a fallback.
#[test]
fn sloppy_overwrite_leaves_time_for_fallbacks_of_slow_owners() {
    let KeyFixture { mut cluster, k, owners, .. } = five_nodes();
    cluster.budget_ms = 2_000;
    for id in 1..=3 {
        let request_id = cluster.send_put(owners[0], &put_request(&k, id, "slow", &Bytes::new()).strict(3));
        cluster.step(Duration::from_millis(300));
        cluster.wait_response(request_id).unwrap_put();
    }
    let (one, other) = (owners[1], owners[2]);
    cluster.drop_filter = Box::new(move |packet| [one, other].iter().any(|at| packet.to == *at || packet.from == *at));
    let put = overwrite_request(&k, 9, "v").sloppy(0);
    assert_eq!(cluster.put(owners[0], &put).unwrap_put().stored.fallbacks(), 1);
}

/// A pre-read does not need the value that is being replaced, so replicas send only the header of a large item.
#[test]
fn large_value_is_replaced_without_being_transferred() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.put(0, &overwrite_request(&k, 1, &"x".repeat(9_000)).strict(3)).unwrap_put();
    let request = cluster.send_put(0, &overwrite_request(&k, 2, "small"));
    let mut bytes = 0;
    while let Some(packet) = cluster.network.pop_front() {
        bytes += packet.frame.body.len();
        cluster.deliver(packet);
    }
    cluster.wait_response(request).unwrap_put();
    assert!(bytes < 2_000, "{bytes} bytes for a small write");
    assert_eq!(values(&cluster.get(1, &k, 3).unwrap_get()), ["small"]);
}
