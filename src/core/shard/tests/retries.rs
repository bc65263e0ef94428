//! Tests of I3 (retries are idempotent) for attempts that arrive after the recent-writes logs have forgotten their
//! write.

use quorate_protocol::types::limits::RECEIPTS_MAX;

use super::purge::is_resurrected;
use super::*;

/// Empties all recent-writes logs, as a burst of writes to other items would.
pub(super) fn clear_recent_writes(cluster: &mut TestCluster) {
    for at in 0..cluster.nodes.len() {
        cluster.nodes[at].disk.items.retain(|(_, key), _| key[0] != KeyKind::LogEntry as u8);
        cluster.restart(at);
    }
}

/// Waits for the next forwarded put and takes it off the network.
pub(super) fn intercept_put(cluster: &mut TestCluster) -> Packet {
    for _ in 0..50 {
        if let Some(at) = cluster.network.iter().position(|packet| packet.frame.kind() == Some(Kind::Put)) {
            return cluster.network.remove(at).unwrap();
        }
        cluster.advance(Duration::from_millis(10));
    }
    panic!("no put was forwarded");
}

/// A node forwards a put to two owners in turn. The owner of attempt number `paused` resumes after the next write.
fn check_paused_attempt(paused: usize, bug: InjectedBug) {
    for bug in [None, Some(bug)] {
        let KeyFixture { mut cluster, k, fallbacks, .. } = five_nodes();
        cluster.inject_bug(bug);
        let request = cluster.send_put(fallbacks[0], &overwrite_request(&k, 1, "v1"));
        let attempts = [intercept_put(&mut cluster), intercept_put(&mut cluster)];
        let running = attempts[1 - paused].clone();
        isolate(&mut cluster, attempts[paused].to);
        cluster.deliver(running.clone());
        cluster.wait_response(request).unwrap_put();
        cluster.put(running.to, &overwrite_request(&k, 2, "v2")).unwrap_put();
        clear_recent_writes(&mut cluster);
        heal_network(&mut cluster);
        cluster.deliver(attempts[paused].clone());
        cluster.deliver_all();
        assert_values(&mut cluster, &k, &[if bug.is_some() { "v1" } else { "v2" }]);
    }
}

#[test]
fn paused_first_attempt_does_not_overwrite_a_later_write() {
    check_paused_attempt(0, InjectedBug::OmitReceipts);
}

#[test]
fn paused_repeat_does_not_overwrite_a_later_write() {
    check_paused_attempt(1, InjectedBug::AcceptFirstAttemptReply);
}

#[test]
fn stranded_first_attempt_does_not_return_after_a_delete() {
    for bug in [None, Some(InjectedBug::OmitReceipts)] {
        let mut cluster = three_synced_nodes(Durability::Os);
        let k = address("k");
        cluster.inject_bug(bug);
        let put = put_request(&k, 1, "v", &Bytes::new());
        isolate(&mut cluster, 2);
        cluster.put(2, &put).unwrap_failure();
        cluster.repeat(0, &put).unwrap_put();
        delete(&mut cluster, 0, &k, 2);
        clear_recent_writes(&mut cluster);
        assert!(!cluster.try_purge());
        assert_eq!(is_resurrected(&mut cluster, &k), bug.is_some());
    }
}

/// The first attempt exists only in a frame, because its coordinator has lost its disk.
#[test]
fn attempt_that_no_owner_has_seen_does_not_undo_a_delete() {
    for purges in [false, true] {
        let mut cluster = three_synced_nodes(Durability::Os);
        let k = address("k");
        let (put, disk) = (put_request(&k, 1, "v", &Bytes::new()), cluster.nodes[2].disk.clone());
        cluster.send_put(2, &put);
        let late = std::mem::take(&mut cluster.network);
        cluster.swap_disk(2, disk);
        cluster.repeat(0, &put).unwrap_put();
        delete(&mut cluster, 0, &k, 2);
        if purges {
            cluster.purge();
            assert_nothing_stored(&cluster);
        }
        cluster.network.extend(late);
        assert!(!is_resurrected(&mut cluster, &k));
    }
}

#[test]
fn late_retry_does_not_overwrite_a_newer_value() {
    for table in ["t", "latest"] {
        for bug in [None, Some(InjectedBug::OmitReceipts)] {
            let mut cluster = three_synced_nodes(Durability::Os);
            let k = table_address(table, "k");
            cluster.inject_bug(bug);
            // The value is large, so the pre-read gets the receipt in a header.
            let newer = "v2".repeat(1_000);
            isolate(&mut cluster, 2);
            cluster.repeat(0, &overwrite_request(&k, 1, "v1")).unwrap_put();
            cluster.put(0, &overwrite_request(&k, 2, &newer)).unwrap_put();
            clear_recent_writes(&mut cluster);
            heal_network(&mut cluster);
            cluster.repeat(2, &overwrite_request(&k, 1, "v1")).unwrap_put();
            assert_values(&mut cluster, &k, &[if bug.is_some() { "v1" } else { &newer }]);
        }
    }
}

/// The receipt's dot loses to the other attempt, which must not be dropped as a duplicate of a replaced write.
#[test]
fn lww_write_survives_when_its_first_attempt_has_the_higher_timestamp() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = table_address("latest", "k");
    let fast_clock = WallTime::from_millis(cluster.now.wall_time.as_millis() + 1_000);
    let put = sloppy_put(&k, WriteId::generate(fast_clock, 1).as_u128(), "v", &Bytes::new());
    isolate(&mut cluster, 2);
    let repeat = cluster.repeat(0, &put).unwrap_put();
    cluster.advance(Duration::from_millis(5));
    cluster.put(2, &put.sloppy(1)).unwrap_put();
    heal_network(&mut cluster);
    run_exchanges(&mut cluster);
    assert!(cluster.stored_item(0, &k).has_replaced(repeat.dot));
    assert_values(&mut cluster, &k, &["v"]);
}

#[test]
fn retried_patch_is_recognized_although_its_value_and_context_differ() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    let patch = |value, context: &Bytes| {
        let mut request = sloppy_put(&k, 1, value, context);
        request.mode = WriteMode::Patch;
        request
    };
    let absent = cluster.get(0, &k, 2).unwrap_get();
    let first = cluster.repeat(0, &patch("v1", &absent.token)).unwrap_put();
    let newer = cluster.put(0, &overwrite_request(&k, 2, "v2")).unwrap_put();
    clear_recent_writes(&mut cluster);
    assert_eq!(cluster.repeat(1, &patch("v2 and v1", &newer.token)).unwrap_put().dot, first.dot);
    assert_values(&mut cluster, &k, &["v2"]);
}

#[test]
fn receipt_rejects_the_reuse_of_its_id_until_it_is_purged() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    cluster.repeat(0, &overwrite_request(&k, 1, "v1")).unwrap_put();
    cluster.put(0, &overwrite_request(&k, 2, "v2")).unwrap_put();
    clear_recent_writes(&mut cluster);
    assert_eq!(cluster.repeat(1, &overwrite_request(&k, 1, "other")).unwrap_failure().code, FailureCode::Conflict);
    cluster.purge();
    assert!((0..3).all(|at| cluster.stored_item(at, &k).receipts().is_empty()));
    assert_values(&mut cluster, &k, &["v2"]);
}

/// The reply to the first attempt is lost, and another client deletes the value before the retry.
#[test]
fn recent_writes_log_recognizes_a_deleted_first_attempt_that_left_no_receipt() {
    for (at, bug) in [(0, None), (2, None), (2, Some(InjectedBug::OmitEarlierAttempts))] {
        let mut cluster = three_synced_nodes(Durability::Os);
        let k = address("k");
        cluster.inject_bug(bug);
        let put = put_request(&k, 1, "v", &Bytes::new());
        isolate(&mut cluster, 2);
        let first = cluster.put(0, &put).unwrap_put();
        delete(&mut cluster, 1, &k, 2);
        assert!(cluster.stored_item(0, &k).receipts().is_empty());
        heal_network(&mut cluster);
        assert_eq!(cluster.repeat(at, &put).unwrap_put().dot == first.dot, bug.is_none());
        assert_eq!(is_resurrected(&mut cluster, &k), bug.is_some());
    }
}

#[test]
fn attempt_with_an_evicted_generated_id_fails_with_outcome_unknown() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    let generate = |cluster: &TestCluster, value| {
        overwrite_request(&k, WriteId::generate(cluster.now.wall_time, 7).as_u128(), value)
    };
    let evicted = generate(&cluster, "evicted");
    cluster.repeat(0, &evicted).unwrap_put();
    for _ in 0..RECEIPTS_MAX {
        cluster.advance(Duration::from_millis(1));
        cluster.repeat(0, &generate(&cluster, "newer")).unwrap_put();
    }
    clear_recent_writes(&mut cluster);
    assert_eq!(cluster.put(1, &evicted).unwrap_failure().code, FailureCode::OutcomeUnknown);
    assert_eq!(cluster.repeat(1, &evicted).unwrap_failure().code, FailureCode::OutcomeUnknown);
    assert_values(&mut cluster, &k, &["newer"]);
    cluster.repeat(1, &overwrite_request(&k, 1, "a caller's ID has no order")).unwrap_put();
}

#[test]
fn evicted_id_from_a_fast_clock_does_not_lock_out_other_clients() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    let ahead = WallTime::from_millis(cluster.now.wall_time.as_millis() + 240_000);
    cluster.repeat(0, &overwrite_request(&k, WriteId::generate(ahead, 7).as_u128(), "fast")).unwrap_put();
    for _ in 0..=RECEIPTS_MAX {
        cluster.advance(Duration::from_millis(1));
        cluster
            .repeat(0, &overwrite_request(&k, WriteId::generate(cluster.now.wall_time, 7).as_u128(), "v"))
            .unwrap_put();
    }
}
