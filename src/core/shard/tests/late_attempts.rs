//! Tests of the rules that keep an abandoned attempt from undoing later writes (see `requests::write_order`).

use quorate_protocol::types::limits::RECEIPTS_MAX;

use super::*;

/// A write ID without a time.
const RANDOM_ID: u128 = u128::MAX / 3;

/// Returns a new overwrite that a coordinator stores even if it is cut off. Its ID is later than all earlier ones.
fn lone_overwrite(cluster: &mut TestCluster, address: &Address, value: &str) -> PutRequest {
    cluster.advance(Duration::from_millis(5));
    generated_overwrite(cluster, address, value).sloppy(1)
}

fn patch(address: &Address, id: u128, value: &str, token: &Bytes) -> PutRequest {
    PutRequest { mode: WriteMode::Patch, ..put_request(address, id, value, token) }
}

fn converge(cluster: &mut TestCluster) {
    heal_network(cluster);
    run_exchanges(cluster);
}

/// n3 was frozen with the first attempt in its socket buffer, and resumes before its links do.
#[test]
fn unchecked_attempt_does_not_outrank_a_write_that_it_has_missed() {
    for bug in [None, Some(InjectedBug::StampUncheckedAtArrival)] {
        let mut cluster = three_synced_nodes(Durability::Os);
        let k = table_address("latest", "k");
        cluster.inject_bug(bug);
        isolate(&mut cluster, 2);
        let retried = lone_overwrite(&mut cluster, &k, "retried");
        cluster.repeat(0, &retried).unwrap_put();
        let later = lone_overwrite(&mut cluster, &k, "later");
        cluster.put(0, &later).unwrap_put();
        cluster.advance(Duration::from_millis(5));
        cluster.put(2, &retried).unwrap_put();
        converge(&mut cluster);
        assert_values(&mut cluster, &k, &[if bug.is_some() { "retried" } else { "later" }]);
    }
}

#[test]
fn unchecked_attempt_spares_a_newer_version_of_its_coordinator() {
    for (table, bug, expected) in [
        ("t", None, &["later", "retried"][..]),
        ("t", Some(InjectedBug::UncheckedFollowsAll), &["retried"]),
        ("latest", None, &["later"]),
        ("latest", Some(InjectedBug::StampAboveItem), &["retried"]),
    ] {
        let mut cluster = three_synced_nodes(Durability::Os);
        let k = table_address(table, "k");
        cluster.inject_bug(bug);
        isolate(&mut cluster, 2);
        let [older, retried] = ["older", "retried"].map(|value| lone_overwrite(&mut cluster, &k, value));
        let later = PutRequest { mode: WriteMode::Put, ..lone_overwrite(&mut cluster, &k, "later") };
        for put in [older, later, retried] {
            cluster.put(2, &put).unwrap_put();
        }
        converge(&mut cluster);
        assert_values(&mut cluster, &k, expected);
    }
}

#[test]
fn checked_attempt_is_stamped_at_arrival_whatever_the_clients_clock() {
    for bug in [None, Some(InjectedBug::StampCheckedWithIdTime)] {
        let mut cluster = three_synced_nodes(Durability::Os);
        let k = table_address("latest", "k");
        cluster.inject_bug(bug);
        let put = generated_overwrite(&cluster, &k, "v");
        cluster.advance(Duration::from_secs(1));
        let arrival = cluster.now.wall_time;
        cluster.put(0, &put).unwrap_put();
        assert_eq!(cluster.stored_item(0, &k).hlc().wall_time() == arrival, bug.is_none());
    }
}

/// A record update carries the attributes that it has read, with their timestamps. A replacement must outrank those.
#[test]
fn overwrite_is_stamped_above_a_found_version_that_an_update_replaces_first() {
    for bug in [None, Some(InjectedBug::StampBelowPreRead)] {
        let mut cluster = three_synced_nodes(Durability::Os).without_offers();
        let k = address("k");
        cluster.inject_bug(bug);
        // Writes within one millisecond move the timestamp ahead of the clock.
        let [.., read] = [1, 2, 3].map(|id| cluster.put(0, &overwrite_request(&k, id, "old")).unwrap_put());
        let found = cluster.stored_item(0, &k).hlc();
        let overwrite = cluster.send_put(0, &overwrite_request(&k, 4, "replacement"));
        for pre_read in std::mem::take(&mut cluster.network) {
            cluster.deliver(pre_read);
        }
        let replies = std::mem::take(&mut cluster.network);
        let update_id = WriteId::generate(cluster.now.wall_time, 5);
        cluster.put(0, &patch(&k, update_id.as_u128(), "update", &read.token)).unwrap_put();
        cluster.network.extend(replies);
        let dot = cluster.finish(overwrite).unwrap_put().dot;
        assert_values(&mut cluster, &k, &["replacement", "update"]);
        assert_eq!(cluster.stored_item(0, &k).version(dot).unwrap().hlc > found, bug.is_none());
    }
}

#[test]
fn id_from_a_fast_clock_is_capped_by_the_arrival() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    let arrival = cluster.now.wall_time;
    let id = WriteId::generate(WallTime::from_millis(arrival.as_millis() + 60_000), 1);
    cluster.put(0, &put_request(&k, id.as_u128(), "v", &Bytes::new())).unwrap_put();
    assert_eq!(cluster.stored_item(0, &k).hlc().wall_time(), arrival);
}

#[test]
fn coordinator_that_is_cut_off_stores_nothing() {
    let k = address("k");
    for bug in [None, Some(InjectedBug::WriteAlone)] {
        for put in [overwrite_request(&k, 1, "v"), patch(&k, 1, "v", &Bytes::new())] {
            for knows_it in [false, true] {
                let mut cluster = three_synced_nodes(Durability::Os).without_offers();
                cluster.inject_bug(bug);
                isolate(&mut cluster, 2);
                (0..2).for_each(|peer| cluster.set_peer_up(2, peer, !knows_it));
                let put = put.clone().sloppy(0);
                let failure = cluster.put(2, &put).unwrap_failure();
                assert_eq!(failure.code, FailureCode::QuorumNotMet);
                assert_eq!(
                    failure.message.contains("(n1, n2 did not); nothing was written"),
                    bug.is_none(),
                    "{failure}"
                );
                assert_eq!(cluster.stored_item(2, &k).is_empty(), bug.is_none());
            }
        }
    }
}

#[test]
fn attempt_without_a_time_needs_a_quorum_to_replace_or_outrank() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    let lone = |put: PutRequest| put.sloppy(1);
    cluster.send_put(0, &put_request(&k, RANDOM_ID, "old", &Bytes::new()));
    assert_eq!(cluster.network[0].frame.kind(), Some(Kind::PreRead));
    cluster.deliver_all();
    isolate(&mut cluster, 2);
    let lww_put = overwrite_request(&table_address("latest", "k"), RANDOM_ID, "v");
    for put in [lww_put, patch(&k, RANDOM_ID + 1, "v", &Bytes::new())] {
        let failure = cluster.put(2, &lone(put)).unwrap_failure();
        assert!(failure.message.contains("does not begin with the current time"), "{failure}");
    }
    cluster.put(2, &lone(overwrite_request(&k, RANDOM_ID + 2, "new"))).unwrap_put();
    converge(&mut cluster);
    assert_values(&mut cluster, &k, &["new", "old"]);
}

/// Stamped at the cut, the late replacement of a record would outrank the updates that followed its acknowledgment.
#[test]
fn unchecked_overwrite_from_before_the_cut_fails() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    let generated = lone_overwrite(&mut cluster, &k, "late");
    let uuid = WriteId::new(generated.write_id.as_u128() >> 80 << 80);
    let supplied = overwrite_request(&k, uuid.as_u128(), "late").sloppy(1);
    assert!(cluster.next_epoch());
    isolate(&mut cluster, 2);
    for late in [generated, supplied] {
        let failure = cluster.put(2, &late).unwrap_failure();
        assert!(failure.message.contains("does not begin with the current time"), "{failure}");
    }
}

/// One owner is down and another is slow, so the coordinator also asks a fallback, which has a hint.
#[test]
fn hint_does_not_end_the_pre_read_of_a_blind_delete() {
    let KeyFixture { mut cluster, k, owners, .. } = five_nodes();
    cluster.crash(owners[2]);
    cluster.put(owners[0], &sloppy_put(&k, 1, "v", &Bytes::new())).unwrap_put();
    let request = cluster.send_repeat(owners[0], &blind_delete_request(&k, RANDOM_ID).sloppy(0));
    let slow = cluster.network.pop_front().unwrap();
    assert_eq!((slow.to, slow.frame.kind()), (owners[1], Some(Kind::PreRead)));
    while !cluster.network.iter().any(|packet| packet.frame.kind() == Some(Kind::Read)) {
        assert!(cluster.responses.is_empty(), "the coordinator must ask a fallback");
        cluster.advance(Duration::from_millis(1));
    }
    cluster.deliver_all();
    cluster.deliver(slow);
    assert_eq!(cluster.finish(request).unwrap_put().versions, 0);
}

/// The cut of a new cluster is zero, so it does not rule out a random ID that reads as a time long ago.
#[test]
fn id_older_than_a_day_has_no_time() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let put = lone_overwrite(&mut cluster, &table_address("latest", "k"), "v");
    cluster.jump_time(Duration::from_secs(25 * 3_600));
    isolate(&mut cluster, 2);
    let failure = cluster.put(2, &put).unwrap_failure();
    assert!(failure.message.contains("does not begin with the current time"), "{failure}");
}

#[test]
fn delete_drops_a_stranded_update_with_other_bytes() {
    for bug in [None, Some(InjectedBug::KeepReceiptsOpen)] {
        let mut cluster = three_synced_nodes(Durability::Os);
        let k = address("k");
        cluster.inject_bug(bug);
        let absent = cluster.get(2, &k, 2).unwrap_get().token;
        isolate(&mut cluster, 2);
        cluster.put(2, &patch(&k, 1, "first attempt", &absent)).unwrap_failure();
        cluster.repeat(0, &patch(&k, 1, "second attempt", &absent)).unwrap_put();
        delete(&mut cluster, 0, &k, 2);
        converge(&mut cluster);
        assert_values(&mut cluster, &k, if bug.is_some() { &["first attempt"] } else { &[] });
    }
}

/// The stranded attempt has read and replaced another client's change, which the acknowledged attempt has missed.
#[test]
fn update_keeps_a_duplicate_that_holds_another_change() {
    for bug in [None, Some(InjectedBug::PatchClosesReceipts)] {
        let mut cluster = three_synced_nodes(Durability::Os);
        let k = address("k");
        cluster.inject_bug(bug);
        let absent = cluster.get(2, &k, 2).unwrap_get().token;
        isolate(&mut cluster, 2);
        let other = patch(&k, 1, "other", &absent).sloppy(1);
        let other = cluster.put(2, &other).unwrap_put().token;
        cluster.put(2, &patch(&k, 2, "other+retried", &other)).unwrap_failure();
        let retried = cluster.repeat(0, &patch(&k, 2, "retried", &absent)).unwrap_put().token;
        cluster.put(0, &patch(&k, 3, "retried+next", &retried)).unwrap_put();
        converge(&mut cluster);
        assert_values(&mut cluster, &k, &["other+retried", "retried+next"][usize::from(bug.is_some())..]);
    }
}

/// A late attempt has read a later write, whose record has the receipt, and its coordinator is then cut off.
#[test]
fn update_fails_if_its_coordinator_cannot_fetch_what_it_has_read() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    isolate(&mut cluster, 2);
    let retried = cluster.repeat(0, &patch(&k, 1, "retried", &Bytes::new())).unwrap_put().token;
    let later = cluster.put(0, &patch(&k, 2, "later", &retried)).unwrap_put().token;
    cluster.put(2, &patch(&k, 1, "retried again", &later)).unwrap_failure();
    converge(&mut cluster);
    assert_values(&mut cluster, &k, &["later"]);
}

/// Two coordinators run the same two overwrites in opposite order, and the replaced attempt of each has the receipt.
#[test]
fn overwrites_whose_attempts_replace_each_other_are_not_all_lost() {
    for bug in [None, Some(InjectedBug::DropEveryDuplicate)] {
        let mut cluster = three_synced_nodes(Durability::Os);
        let k = address("k");
        cluster.inject_bug(bug);
        cluster.drop_filter = Box::new(|_| true);
        let [a, b] = [(1, "a"), (2, "b")].map(|(unique, value)| {
            let id = WriteId::generate(cluster.now.wall_time, unique).as_u128();
            overwrite_request(&k, id, value).sloppy(1)
        });
        for (at, repeat, first) in [(0, &a, &b), (2, &b, &a)] {
            cluster.repeat(at, repeat).unwrap_put();
            cluster.put(at, first).unwrap_put();
        }
        converge(&mut cluster);
        assert_values(&mut cluster, &k, if bug.is_some() { &[] } else { &["a", "b"] });
    }
}

/// Each coordinator closes the receipt of a write that the other executes last. n1 does so with a wrong clock.
#[test]
fn delete_after_a_wrong_clock_survives_a_cycle_of_duplicates() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    cluster.drop_filter = Box::new(|_| true);
    let delete_id = WriteId::generate(cluster.now.wall_time, 1).as_u128();
    let delete = |token: &Bytes| delete_request(&k, delete_id, token).sloppy(1);
    let retried = lone_overwrite(&mut cluster, &k, "retried");
    cluster.repeat(2, &delete(&Bytes::new())).unwrap_put();
    cluster.put(2, &retried).unwrap_put();

    cluster.repeat(0, &retried).unwrap_put();
    let present = cluster.now.wall_time;
    cluster.now.wall_time = WallTime::from_millis(present.as_millis() + 3_600_000);
    cluster.sample_clocks(0);
    let future = lone_overwrite(&mut cluster, &k, "future");
    let token = cluster.put(0, &future).unwrap_put().token;
    cluster.now.wall_time = present;
    cluster.sample_clocks(0);
    let dot = cluster.put(0, &delete(&token)).unwrap_put().dot;

    converge(&mut cluster);
    assert!((0..3).all(|at| cluster.stored_item(at, &k).version(dot).is_some()));
}

/// Next to a sibling, the context that a put returns covers only the new version, and not the dot of the receipt.
#[test]
fn put_takes_over_the_receipts_that_its_predecessor_closed() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "sibling", &Bytes::new())).unwrap_put();
    let mut token = cluster.repeat(0, &put_request(&k, 2, "retried", &Bytes::new())).unwrap_put().token;
    for id in 3..6 {
        let reply = cluster.put(0, &put_request(&k, id, "next", &token)).unwrap_put();
        let item = cluster.stored_item(0, &k);
        assert_eq!(item.receipts().entries()[0].covered_at, Some(item.version(reply.dot).unwrap().hlc), "put {id}");
        token = reply.token;
    }
}

/// Returns a `UUIDv7` from a clock that is `lag` behind.
fn uuid(cluster: &TestCluster, lag: Duration) -> u128 {
    (u128::from(cluster.now.wall_time.as_millis()) - lag.as_millis()) << 80 | 7 << 76 | 1 << 63
}

#[test]
fn i3_uuid_whose_receipt_is_gone_does_not_undo_a_delete() {
    for (purges, bug) in
        [false, true].into_iter().flat_map(|purges| [(purges, None), (purges, Some(InjectedBug::ApplyForgottenUuid))])
    {
        let mut cluster = three_synced_nodes(Durability::Os);
        let k = address("k");
        let retried = overwrite_request(&k, uuid(&cluster, Duration::ZERO), "retried");
        cluster.repeat(0, &retried).unwrap_put();
        for _ in 0..if purges { 1 } else { RECEIPTS_MAX } {
            cluster.advance(Duration::from_millis(1));
            cluster.repeat(0, &blind_delete_request(&k, uuid(&cluster, Duration::ZERO))).unwrap_put();
        }
        if purges {
            cluster.jump_time(2 * HLC_AHEAD_MAX);
            cluster.purge();
        }
        super::retries::clear_recent_writes(&mut cluster);
        cluster.inject_bug(bug);
        let response = cluster.put(1, &retried);
        assert_values(&mut cluster, &k, if bug.is_some() { &["retried"] } else { &[] });
        if bug.is_none() {
            assert_eq!(response.unwrap_failure().code, FailureCode::NotApplied);
        }
    }
}

#[test]
fn uuid_from_before_the_horizon_is_accepted_or_can_be_replaced_at_any_node() {
    let KeyFixture { mut cluster, k, .. } = five_nodes();
    cluster.purge();
    let minutes = Duration::from_mins(4);
    assert!(WriteId::new(uuid(&cluster, minutes)).sequence() < cluster.purge_state().horizon);
    cluster.repeat(0, &overwrite_request(&k, uuid(&cluster, minutes), "v")).unwrap_put();
    let slow = overwrite_request(&k, uuid(&cluster, Duration::from_hours(2)), "slow");
    for at in 0..5 {
        assert_eq!(cluster.put(at, &slow).unwrap_failure().code, FailureCode::NotApplied);
    }
    // A caller's own ID counts as a repeat, and may be that of an old event.
    cluster.repeat(0, &slow).unwrap_put();
}

/// The clock of n3 is two minutes ahead, and its link fails between its pre-read and the replication of the attempt.
#[test]
fn i3_delayed_attempt_of_a_fast_node_does_not_outrank_a_later_write() {
    for bug in [None, Some(InjectedBug::StampByOwnClock)] {
        let mut cluster = three_synced_nodes(Durability::Os).without_offers();
        let k = table_address("latest", "k");
        cluster.inject_bug(bug);
        let retried = generated_overwrite(&cluster, &k, "retried");
        shift_clocks(&mut cluster, 2);
        cluster.set_peer_clocks(2, &[-120_000; 2]);
        cluster.drop_filter = Box::new(|packet| packet.frame.kind() == Some(Kind::Merge));
        cluster.send_put(2, &retried);
        cluster.deliver_all();
        shift_clocks(&mut cluster, -2);
        isolate(&mut cluster, 2);
        cluster.repeat(0, &retried).unwrap_put();
        let later = lone_overwrite(&mut cluster, &k, "later");
        cluster.put(0, &later).unwrap_put();
        converge(&mut cluster);
        assert_values(&mut cluster, &k, &[if bug.is_some() { "retried" } else { "later" }]);
    }
}
