//! Tests of I54 (offers are checked), in the order of the rules in `requests::offer`.

use quorate_protocol::formats::FormatLevel;
use quorate_protocol::types::limits::VECTOR_ENTRIES_WARN;
use quorate_protocol::version::CausalContext;
use quorate_protocol::wire::GetReply;

use super::updates::set_level;
use super::*;

const ONE_ROUND: [Kind; 4] = [Kind::Offer, Kind::Offer, Kind::MergeReply, Kind::MergeReply];

/// Delivers all frames, and returns the kinds of those that are not pings.
fn deliver_and_list(cluster: &mut TestCluster) -> Vec<Kind> {
    let mut kinds = Vec::new();
    while let Some(packet) = cluster.network.pop_front() {
        kinds.extend(packet.frame.kind().filter(|kind| !matches!(kind, Kind::Ping | Kind::Pong)));
        cluster.deliver(packet);
    }
    kinds
}

/// Runs a put that must succeed through n1, and returns the kinds of its frames.
fn frames_of(cluster: &mut TestCluster, put: &PutRequest) -> Vec<Kind> {
    let request = cluster.send_put(0, put);
    let kinds = deliver_and_list(cluster);
    cluster.wait_response(request).unwrap_put();
    kinds
}

/// Sends a put through n1, and takes its offers to n2 and n3 out of the network.
fn hold_offers(cluster: &mut TestCluster, put: &PutRequest) -> (u64, [Packet; 2]) {
    let request = cluster.send_put(0, put);
    let offers = [1, 2].map(|to| find_packet(cluster, Kind::Offer, to));
    cluster.network.clear();
    (request, offers)
}

/// Runs a put through n2 that n1 misses.
fn put_without_n1(cluster: &mut TestCluster, put: &PutRequest) {
    isolate(cluster, 0);
    cluster.put(1, put).unwrap_put();
    heal_network(cluster);
}

fn guess(cluster: &mut TestCluster, address: &Address) -> Option<GetReply> {
    let request = GetRequest { address: address.clone(), consistency: Consistency::strict(0) };
    let id = cluster.send_request(0, Kind::Guess, request.to_body().into());
    match cluster.responses.remove(&id).expect("a guess needs no other node") {
        Response::Other(Kind::Pong) => None,
        response => Some(response.unwrap_get()),
    }
}

fn update(cluster: &TestCluster, address: &Address, number: u64, token: &Bytes) -> PutRequest {
    let id = WriteId::generate(cluster.now.wall_time, number).as_u128();
    PutRequest { mode: WriteMode::Patch, changes_hash: Some(number), ..put_request(address, id, "updated", token) }
}

fn touch(address: &Address, id: u128) -> PutRequest {
    let expires_at = Expiry::relative(Duration::from_hours(1)).unwrap();
    PutRequest { mode: WriteMode::Touch, expires_at, ..put_request(address, id, "", &Bytes::new()) }
}

#[test]
fn i54_overwrites_and_deletes_take_one_round_and_keep_their_actor() {
    let mut cluster = three_synced_nodes(Durability::Os);
    // Items of one partition share the counter of their dots.
    let keys: Vec<_> = (0..20).map(|at| address(&format!("k{at}"))).collect();
    for round in 0..3 {
        let requests: Vec<_> =
            (1..).zip(&keys).map(|(id, k)| cluster.send_put(0, &overwrite_request(k, round * 100 + id, "v"))).collect();
        assert_eq!(deliver_and_list(&mut cluster).len(), keys.len() * ONE_ROUND.len());
        for request in requests {
            cluster.wait_response(request).unwrap_put();
        }
    }
    for k in &keys {
        assert_eq!(frames_of(&mut cluster, &blind_delete_request(k, 1_000)), ONE_ROUND);
        let item = cluster.stored_item(0, k);
        assert!(item.is_deleted() && item.context().len() == 1 && item.receipts().is_empty(), "{item:?}");
    }
    let latest = table_address("latest", "k");
    for id in [1_001, 1_002] {
        assert_eq!(frames_of(&mut cluster, &put_request(&latest, id, &id.to_string(), &Bytes::new())), ONE_ROUND);
    }
    assert_values(&mut cluster, &latest, &["1002"]);
    assert_converged(&cluster, &keys);
}

#[test]
fn i54_p1_only_a_first_attempt_on_three_healthy_owners_is_offered() {
    let k = address("k");
    let overwrite = overwrite_request(&k, 2, "v");
    let is_offered = |prepare: &dyn Fn(&mut TestCluster), put: &PutRequest, send: fn(&mut _, _, &_) -> u64| {
        let mut cluster = three_nodes();
        cluster.put(0, &overwrite_request(&k, 1, "old")).unwrap_put();
        prepare(&mut cluster);
        let request = send(&mut cluster, 0, put);
        let kinds = deliver_and_list(&mut cluster);
        cluster.wait_response(request).unwrap_put();
        kinds.contains(&Kind::Offer)
    };
    let is_offered_after = |prepare: &dyn Fn(&mut TestCluster)| is_offered(prepare, &overwrite, TestCluster::send_put);
    assert!(is_offered_after(&|_| {}));
    assert!(!is_offered_after(&|cluster| set_level(cluster, FormatLevel::OLDEST)));
    assert!(!is_offered_after(&|cluster| cluster.crash(2)));
    assert!(!is_offered_after(&|cluster| {
        cluster.crash(0);
        cluster.boot(0, true);
    }));
    assert!(!is_offered_after(&|cluster| {
        cluster.unclean_start = true;
        cluster.restart(0);
    }));
    assert!(!is_offered_after(&|cluster| cluster.budget_ms = 100));
    assert!(!is_offered(&|_| {}, &overwrite, TestCluster::send_repeat));
    for put in [overwrite.clone().strict(1), overwrite.clone().strict(3), touch(&k, 2)] {
        assert!(!is_offered(&|_| {}, &put, TestCluster::send_put), "{put:?}");
    }
}

#[test]
fn i54_p2_peers_refuse_a_basis_that_lacks_a_dot_a_touch_or_a_receipt() {
    let k = address("k");
    let old = overwrite_request(&k, 1, "old");
    let missed: [&dyn Fn(&mut TestCluster) -> Response; 3] = [
        &|cluster| cluster.put(1, &overwrite_request(&k, 2, "missed")),
        &|cluster| cluster.put(1, &touch(&k, 2)),
        &|cluster| cluster.repeat(1, &old),
    ];
    for (miss, bug) in missed.into_iter().flat_map(|miss| [(miss, None), (miss, Some(InjectedBug::NoBasisCheck))]) {
        let mut cluster = three_synced_nodes(Durability::Os);
        cluster.put(0, &old).unwrap_put();
        isolate(&mut cluster, 0);
        miss(&mut cluster).unwrap_put();
        heal_network(&mut cluster);
        cluster.inject_bug(bug);
        let kinds = frames_of(&mut cluster, &overwrite_request(&k, 3, "new"));
        assert_eq!(kinds == ONE_ROUND, bug.is_some(), "{kinds:?}");
    }
}

#[test]
fn i54_p2_peer_that_is_behind_accepts_but_one_whose_copy_does_not_count_refuses() {
    for (is_unverified, is_unchecked) in [(false, false), (true, false), (false, true)] {
        let mut cluster = three_synced_nodes(Durability::Os);
        let k = address("k");
        cluster.put(0, &overwrite_request(&k, 1, "old")).unwrap_put();
        cluster.crash(1);
        cluster.put(0, &overwrite_request(&k, 2, "missed")).unwrap_put();
        cluster.unclean_start = is_unchecked;
        cluster.boot(1, is_unverified);
        cluster.network.clear();
        let (_, [offer, _]) = hold_offers(&mut cluster, &overwrite_request(&k, 3, "new"));
        cluster.deliver(offer);
        let is_stored = cluster.stored_item(1, &k).versions()[0].value == "new";
        assert_eq!(is_stored, !is_unverified && !is_unchecked);
    }
}

/// n1 has only the write that replaced the first attempt, and the peers have that attempt only in their logs.
#[test]
fn i54_p2_peers_refuse_a_write_id_that_they_have_logged() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    let first = overwrite_request(&k, 1, "first");
    put_without_n1(&mut cluster, &first);
    cluster.put(1, &overwrite_request(&k, 2, "later")).unwrap_put();
    cluster.put(0, &first).unwrap_put();
    assert_eq!(counters(&cluster, 0).offers_refused, 1);
    assert_values(&mut cluster, &k, &["later"]);
}

#[test]
fn i54_p3_coordinator_stores_after_the_first_acknowledgment_and_replies_after_two_fsyncs() {
    for bug in [None, Some(InjectedBug::StoreAtOnce)] {
        let mut cluster = three_synced_nodes(Durability::Sync);
        cluster.inject_bug(bug);
        cluster.nodes[0].hold_fsync = true;
        let k = address("k");
        let (request, [offer, _]) = hold_offers(&mut cluster, &overwrite_request(&k, 1, "v"));
        assert_eq!(cluster.stored_item(0, &k).is_empty(), bug.is_none());
        cluster.deliver(offer);
        cluster.deliver_all();
        assert_eq!(cluster.stored_item(0, &k), cluster.stored_item(1, &k));
        assert!(!cluster.responses.contains_key(&request));
        cluster.fsync(0);
        assert_eq!(cluster.responses.remove(&request).unwrap().unwrap_put().stored.fsynced(), 2);
    }
}

#[test]
fn i54_p3_peer_that_refuses_gets_a_merge_before_or_after_the_other_accepts() {
    for ahead in [1, 2] {
        let mut cluster = three_synced_nodes(Durability::Os);
        let k = address("k");
        isolate(&mut cluster, ahead);
        cluster.put(ahead, &put_request(&k, 1, "lone", &Bytes::new()).strict(1)).unwrap_put();
        heal_network(&mut cluster);
        let kinds = frames_of(&mut cluster, &overwrite_request(&k, 2, "new"));
        assert!(kinds.ends_with(&[Kind::Merge, Kind::MergeReply]), "{kinds:?}");
        assert_eq!(cluster.stored_item(ahead, &k).versions().len(), 2);
    }
}

#[test]
fn i54_p3_refused_offer_takes_two_rounds_and_leaves_no_receipt() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    cluster.put(0, &overwrite_request(&k, 1, "old")).unwrap_put();
    put_without_n1(&mut cluster, &overwrite_request(&k, 2, "missed"));
    let kinds = frames_of(&mut cluster, &overwrite_request(&k, 3, "new"));
    let expected = [Kind::Offer, Kind::PreReadReply, Kind::Merge, Kind::MergeReply].map(|kind| [kind; 2]);
    assert_eq!(kinds, expected.concat());
    assert_values(&mut cluster, &k, &["new"]);
    let item = cluster.stored_item(0, &k);
    assert!(item.receipts().is_empty() && item.context().len() == 2, "{item:?}");
    assert_eq!(frames_of(&mut cluster, &overwrite_request(&k, 4, "next")), ONE_ROUND);
}

#[test]
fn i54_p4_other_puts_of_the_item_wait_for_the_offer() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.put(0, &overwrite_request(&k, 1, "old")).unwrap_put();
    let (offered, offers) = hold_offers(&mut cluster, &overwrite_request(&k, 2, "offered"));
    let sibling = cluster.send_put(0, &put_request(&k, 3, "sibling", &Bytes::new()));
    assert!(cluster.network.is_empty() && guess(&mut cluster, &k).is_none());
    cluster.network.extend(offers);
    let first = cluster.finish(offered).unwrap_put().dot;
    let second = cluster.finish(sibling).unwrap_put().dot;
    assert_eq!(first.actor(), second.actor());
    assert_values(&mut cluster, &k, &["offered", "sibling"]);
}

#[test]
fn i54_p5_repeat_finds_an_offer_whose_acknowledgments_are_lost() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.put(0, &overwrite_request(&k, 1, "old")).unwrap_put();
    let (request, offers) = hold_offers(&mut cluster, &overwrite_request(&k, 2, "new"));
    for offer in offers {
        cluster.deliver(offer);
    }
    cluster.network.clear();
    let offered = cluster.stored_item(1, &k).versions()[0].dot;
    assert_eq!(cluster.wait_response(request).unwrap_put().dot, offered);
    assert_eq!(cluster.stored_item(0, &k).receipts().entries().len(), 1);
    // Offers pause, and then resume with the same actor.
    assert!(frames_of(&mut cluster, &overwrite_request(&k, 3, "paused")).contains(&Kind::PreRead));
    cluster.step(Duration::from_secs(1));
    assert_eq!(frames_of(&mut cluster, &overwrite_request(&k, 4, "resumed")), ONE_ROUND);
    assert_eq!(cluster.stored_item(0, &k).context().len(), 1);
}

#[test]
fn i54_p5_late_offer_is_not_covered_by_a_later_dot_and_does_not_undo_a_delete() {
    for bug in [None, Some(InjectedBug::KeepActorAfterOffer)] {
        let mut cluster = three_synced_nodes(Durability::Os);
        cluster.inject_bug(bug);
        let k = address("k");
        let old = cluster.put(0, &overwrite_request(&k, 1, "old")).unwrap_put().dot;
        let (request, [_, late]) = hold_offers(&mut cluster, &overwrite_request(&k, 2, "new"));
        isolate(&mut cluster, 2);
        let repeated = cluster.wait_response(request).unwrap_put().dot;
        assert_eq!(repeated.actor() == old.actor(), bug.is_some());
        cluster.put(0, &blind_delete_request(&k, 3)).unwrap_put();
        heal_network(&mut cluster);
        cluster.deliver(late);
        assert_eq!(cluster.stored_item(2, &k).versions()[0].value, "new");
        assert_all_read(&mut cluster, &k, 3, &[]);
    }
}

/// A dot of the coordinator that its copy lacks is otherwise the sign of a lost record, and replaces the actors of the
/// whole partition.
#[test]
fn i54_p5_abandoned_dot_that_returns_changes_no_actor() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    cluster.put(0, &overwrite_request(&k, 1, "old")).unwrap_put();
    let (request, [_, late]) = hold_offers(&mut cluster, &overwrite_request(&k, 2, "new"));
    isolate(&mut cluster, 2);
    let repeated = cluster.wait_response(request).unwrap_put().dot;
    heal_network(&mut cluster);
    cluster.deliver(late);
    let abandoned = cluster.stored_item(2, &k).versions()[0].dot;
    assert!(!cluster.stored_item(0, &k).knows(abandoned));
    run_exchanges(&mut cluster);
    assert!(cluster.stored_item(0, &k).knows(abandoned));
    let next = cluster.put(0, &overwrite_request(&k, 3, "next")).unwrap_put().dot;
    assert_eq!(next.actor(), repeated.actor());
}

/// Every undecided offer gives its item a new actor.
#[test]
fn i54_p5_item_with_a_long_version_vector_is_not_offered() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.drop_filter = Box::new(|packet| packet.frame.kind() == Some(Kind::Offer));
    for id in 1..=VECTOR_ENTRIES_WARN as u128 {
        cluster.put(0, &overwrite_request(&k, id, "v")).unwrap_put();
        // Offers pause for this long.
        cluster.step(Duration::from_secs(1));
    }
    // The actor of the last undecided offer's repeat enters the vector with the next write.
    assert_eq!(cluster.stored_item(0, &k).vector().len(), VECTOR_ENTRIES_WARN / 2 + 1);
    heal_network(&mut cluster);
    assert!(guess(&mut cluster, &k).is_none());
    assert_eq!(frames_of(&mut cluster, &overwrite_request(&address("other"), 1_000, "v")), ONE_ROUND);
}

/// The basis lacks a write, so a restart that merged the offered record would leave that write as a sibling.
#[test]
fn i54_p5_restart_does_not_store_the_unchecked_record() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    put_without_n1(&mut cluster, &overwrite_request(&k, 1, "missed"));
    let (request, _) = hold_offers(&mut cluster, &overwrite_request(&k, 2, "new"));
    let partition = locate(&cluster, &k).0;
    let now = cluster.now;
    let node = &mut cluster.nodes[0];
    node.shard.as_mut().unwrap().with_context(now, &mut node.disk, |_, cx| {
        cx.notify(crate::local::ShardEvent::PeerConfigUpdated(partition));
    });
    cluster.run_turn(0);
    assert!(cluster.stored_item(0, &k).is_empty());
    cluster.finish(request).unwrap_put();
    assert_values(&mut cluster, &k, &["new"]);
}

#[test]
fn i54_p5_acknowledgment_in_a_later_purge_epoch_leads_to_a_repeat() {
    let mut cluster = three_nodes();
    let k = address("k");
    let (request, offers) = hold_offers(&mut cluster, &overwrite_request(&k, 1, "v"));
    let purge = &mut cluster.shard_mut(0).env.purge;
    purge.epoch = quorate_protocol::purge::PurgeEpoch::new(purge.epoch.as_u32() + 1);
    cluster.network.extend(offers);
    cluster.finish(request).unwrap_put();
    assert_eq!(counters(&cluster, 0).offers_undecided, 1);
    assert_values(&mut cluster, &k, &["v"]);
}

#[test]
fn i54_p5_error_after_an_undecided_offer_does_not_rule_the_write_out() {
    let mut cluster = three_nodes();
    let k = address("k");
    let (request, _) = hold_offers(&mut cluster, &overwrite_request(&k, 1, "v"));
    cluster.crash_all(&[1, 2]);
    let failure = cluster.wait_response(request).unwrap_failure();
    assert!(failure.code.may_have_applied() && failure.message.contains("may still take effect"), "{failure}");
    assert!(cluster.stored_item(0, &k).is_empty());
}

#[test]
fn i54_update_of_a_guess_takes_one_round() {
    for k in [address("k"), table_address("latest", "k")] {
        let mut cluster = three_nodes();
        for number in 1..4 {
            let token = guess(&mut cluster, &k).unwrap().token;
            let put = update(&cluster, &k, number, &token);
            let request = cluster.send_put(0, &put);
            assert_eq!(deliver_and_list(&mut cluster), ONE_ROUND);
            let reply = cluster.wait_response(request).unwrap_put();
            assert!(!CausalContext::from_unverified_token(&reply.token).unwrap().is_guess);
        }
        assert_values(&mut cluster, &k, &["updated"]);
    }
}

#[test]
fn i54_update_of_an_outdated_guess_is_not_applied_and_counts_as_no_failure() {
    let k = address("k");
    for change in [overwrite_request(&k, 2, "newer"), touch(&k, 2)] {
        for (is_missed, bug) in [(false, None), (true, None), (true, Some(InjectedBug::UpdateFromLocalCopy))] {
            let mut cluster = three_synced_nodes(Durability::Os);
            cluster.inject_bug(bug);
            cluster.put(0, &overwrite_request(&k, 1, "old")).unwrap_put();
            let token = guess(&mut cluster, &k).unwrap().token;
            if is_missed {
                isolate(&mut cluster, 0);
            }
            cluster.put(1, &change).unwrap_put();
            heal_network(&mut cluster);
            let put = update(&cluster, &k, 3, &token);
            let response = cluster.put(0, &put);
            let is_stored = (0..3).any(|at| cluster.stored_item(at, &k).versions_of(put.write_id).count() > 0);
            assert_eq!(is_stored, bug.is_some());
            if bug.is_none() {
                assert_eq!(response.unwrap_failure().code, FailureCode::NotApplied);
                assert!(counters(&cluster, 0).failures.is_empty());
            }
        }
    }
}

#[test]
fn i54_undecided_or_repeated_update_of_a_guess_may_have_been_applied() {
    let mut cluster = three_nodes();
    let k = address("k");
    let token = guess(&mut cluster, &k).unwrap().token;
    let put = update(&cluster, &k, 1, &token);
    let (request, _) = hold_offers(&mut cluster, &put);
    assert_eq!(cluster.wait_response(request).unwrap_failure().code, FailureCode::QuorumNotMet);
    assert_eq!(cluster.repeat(1, &put).unwrap_failure().code, FailureCode::QuorumNotMet);
    assert_nothing_stored(&cluster);
}
