//! Tests of I16 (registers are linearizable), of the fast paths and of progress.

use super::*;

/// Returns the number of rounds that a node began with a `Peek`, an `Accept` and a `Prepare`.
pub(super) fn rounds(s: &Scenario, at: usize) -> [u64; 3] {
    let stats = &shard(&s.cluster, at).request_stats().registers;
    [stats.peek_rounds, stats.accept_rounds, stats.prepare_rounds]
}

/// Merges one node's record into another's, as anti-entropy does.
fn copy(s: &mut Scenario, from: usize, to: usize) {
    let header = shard(&s.cluster, from).env.request_header(Kind::Merge, 0, 0, locate(&s.cluster, &s.k).0);
    let frame = Frame::from_trusted(MergeRequest::encode_frame(header, &s.k, &s.stored(from)));
    s.cluster.deliver(Packet { from, to, frame });
}

/// Reads the item as a client of a range read does.
pub(super) fn read_by_range(s: &mut Scenario, at: usize, nodes: &[usize]) -> Option<i64> {
    let id = s.cluster.send_request(at, Kind::Range, RangeRequest::from(s.k.clone()).to_body().into());
    let Response::Range(mut page) = s.finish(id, nodes)? else { return None };
    number(page.items.pop()?.1.map(Response::Get).or_else(|| s.read(at, nodes)))
}

fn put_for_a_second(s: &mut Scenario) {
    let expires_at = Expiry::relative(Duration::from_secs(1)).unwrap();
    s.write(0, &ALL, Condition::None, Change::Put { value: "7".into(), expires_at, preserved_time: None });
}

#[test]
fn one_of_64_put_if_absent_wins_across_coordinators() {
    let mut s = Scenario::new(three_synced_nodes(Durability::Sync));
    let send = |client: usize| {
        let request = s.request(Condition::Absent, Change::put(client.to_string()));
        s.send(client % 3, &request)
    };
    let ids: Vec<u64> = (0..64).map(send).collect();
    let losers: Vec<_> = ids.into_iter().filter_map(|id| decision(s.finish(id, &ALL)).current).collect();
    let winner = s.get();
    assert_eq!(losers.len(), 63);
    assert!(losers.iter().all(|seen| seen.token == winner.token && seen.versions[0].value == winner.versions[0].value));
}

#[test]
fn read_of_an_absent_item_writes_nothing() {
    let mut s = Scenario::new(three_synced_nodes(Durability::Sync));
    let revision = s.get().revision().unwrap();
    assert_eq!(s.write(1, &ALL, Condition::Present, Change::Delete).outcome, Outcome::ConditionFailed);
    assert_nothing_stored(&s.cluster);
    assert_eq!(s.write(2, &ALL, Condition::Revision(revision), Change::put("v")).outcome, Outcome::Applied);
}

#[test]
fn third_write_takes_one_round_trip() {
    check(&[], ([1, 1, 2], [1, 0, 0]), |s| {
        let id = s.send_add(0, 1);
        let is_accept = |packet: &Packet| matches!(packet.frame.kind(), Some(Kind::Accept | Kind::Vote));
        assert_eq!(number(s.run(id, is_accept)), Some(2));
        assert_eq!([0, 1].map(|at| number(s.read(at, &ALL))), [Some(2); 2]);
        assert_eq!(read_by_range(s, 1, &ALL), Some(2));
        (rounds(s, 0), rounds(s, 1))
    });
}

#[test]
fn requests_that_wait_for_a_hot_item_share_one_round() {
    check(&[], [0, 2, 2], |s| {
        let ids: Vec<u64> = (0..300).map(|_| s.send_add(0, 1)).collect();
        assert!(ids.into_iter().map(|id| number(s.finish(id, &ALL)).unwrap()).eq(2..302));
        assert_eq!((shard(&s.cluster, 0).in_flight(), shard(&s.cluster, 0).bytes_in_flight()), (0, 0));
        rounds(s, 0)
    });
}

/// Two clients add in a closed loop through different owners. Each frame takes a millisecond.
#[test]
fn two_coordinators_both_make_progress() {
    let mut s = Scenario::new(three_synced_nodes(Durability::Sync));
    let (mut ids, mut counts) = ([0, 1].map(|at| s.send_add(at, 1)), [0; 2]);
    for _ in 0..2_000 {
        for packet in std::mem::take(&mut s.cluster.network) {
            s.cluster.deliver(packet);
        }
        s.cluster.advance(Duration::from_millis(1));
        for at in 0..2 {
            if let Some(response) = s.cluster.responses.remove(&ids[at]) {
                assert!(number(Some(response)).is_some());
                (ids[at], counts[at]) = (s.send_add(at, 1), counts[at] + 1);
            }
        }
    }
    assert!(counts.iter().all(|count| *count > 100), "{counts:?}");
    let last = ids.map(|id| number(s.finish(id, &ALL))).into_iter().max().flatten();
    assert_eq!(last, Some(counts[0] + counts[1] + 2));
}

#[test]
fn unrouted_requests_go_to_the_first_owner_that_is_up() {
    let mut s = Scenario::new(three_synced_nodes(Durability::Sync));
    let owners = ranked_owners(&s.cluster, &s.k);
    for first in 0..2 {
        for &at in &owners[first..] {
            let body = s.request(Condition::None, Change::add(1)).to_body();
            let id = s.cluster.send_with_header(at, Kind::Update, body.into(), Header::as_unrouted);
            assert!(number(s.finish(id, &ALL)).is_some());
        }
        assert_eq!(rounds(&s, owners[first]), [0, 1, 2 - first as u64]);
        s.cluster.crash(owners[first]);
    }
}

/// Sends a read as the APIs of node `at` do.
fn send_unrouted_read(s: &mut Scenario, at: usize) -> u64 {
    let body = GetRequest { address: s.k.clone(), consistency: Consistency::strict(0) }.to_body();
    s.cluster.send_with_header(at, Kind::Get, body.into(), Header::as_unrouted)
}

/// Returns three owners of a counter that the first one has set to 2, in their order.
fn counter_at_first_owner(bug: Option<InjectedBug>) -> (Scenario, Vec<usize>) {
    let mut s = Scenario::new(three_synced_nodes(Durability::Os));
    s.cluster.inject_bug(bug);
    let owners = ranked_owners(&s.cluster, &s.k);
    assert_eq!([(); 2].map(|()| s.add(owners[0], &ALL)), [Some(1), Some(2)]);
    (s, owners)
}

#[test]
fn later_owner_confirms_a_read_and_leaves_the_ballot() {
    let (mut s, owners) = counter_at_first_owner(None);
    let id = send_unrouted_read(&mut s, owners[2]);
    let is_peek = |packet: &Packet| matches!(packet.frame.kind(), Some(Kind::Peek | Kind::Vote));
    assert_eq!(number(s.run(id, is_peek)), Some(2));
    assert_eq!(s.add(owners[0], &ALL), Some(3));
    assert_eq!([rounds(&s, owners[0]), rounds(&s, owners[2])], [[0, 1, 2], [1, 0, 0]]);
}

#[test]
fn i16_later_owner_with_a_stale_copy_forwards_the_read() {
    for (bug, expected) in [(None, 3), (Some(InjectedBug::ReaderTrustsOwnCopy), 2)] {
        let (mut s, owners) = counter_at_first_owner(bug);
        assert_eq!(s.add(owners[0], &owners[..2]), Some(3));
        s.cluster.network.clear();
        let id = send_unrouted_read(&mut s, owners[2]);
        assert_eq!(number(s.finish(id, &ALL)), Some(expected));
        assert_eq!(rounds(&s, owners[2]), [1, 0, 0]);
    }
}

#[test]
fn later_owner_forwards_the_read_of_an_uncached_item() {
    let (mut s, owners) = counter_at_first_owner(None);
    s.cluster.nodes[owners[2]].disk.slow = true;
    let id = send_unrouted_read(&mut s, owners[2]);
    assert_eq!(number(s.finish(id, &ALL)), Some(2));
    assert_eq!(rounds(&s, owners[2]), [0; 3]);
}

/// Regression test: during a rolling restart, a healthy node told its client that it was shutting down.
#[test]
fn forwarded_read_outlives_one_of_the_two_owners_that_have_it() {
    for (lost, is_graceful) in [(0, true), (1, true), (0, false), (1, false)] {
        let mut s = Scenario::new(three_synced_nodes(Durability::Os));
        let owners = ranked_owners(&s.cluster, &s.k);
        s.cluster.nodes[owners[2]].disk.slow = true;
        let id = send_unrouted_read(&mut s, owners[2]);
        s.cluster.nodes[owners[2]].disk.slow = false;
        // The first owner times out, so the second one also gets the request.
        s.cluster.advance(Duration::from_secs(4));
        match is_graceful {
            true => s.cluster.nodes[owners[lost]].shard.as_mut().unwrap().start_shutdown(),
            false => s.cluster.crash(owners[lost]),
        }
        s.deliver(id, &[Kind::Get, Kind::Error], &[owners[lost], owners[2]]);
        assert_eq!(number(s.finish(id, &ALL)), Some(0));
    }
}

/// The first owner has lost the request with its connection, so there is no reason to wait for it.
#[test]
fn forwarded_read_that_no_owner_can_answer_fails_without_blaming_the_forwarder() {
    let mut s = Scenario::new(three_synced_nodes(Durability::Os));
    let owners = ranked_owners(&s.cluster, &s.k);
    s.cluster.nodes[owners[2]].disk.slow = true;
    let id = send_unrouted_read(&mut s, owners[2]);
    s.cluster.advance(Duration::from_secs(4));
    s.cluster.set_peer_up(owners[2], owners[0], false);
    s.cluster.set_peer_up(owners[2], owners[0], true);
    s.cluster.nodes[owners[1]].shard.as_mut().unwrap().start_shutdown();
    assert_eq!(s.finish(id, &[owners[1], owners[2]]).unwrap().unwrap_failure().code, FailureCode::QuorumNotMet);
}

#[test]
fn each_kind_of_table_refuses_the_other_kind_of_write() {
    let mut s = Scenario::new(three_synced_nodes(Durability::Os));
    let plain = s.cluster.put(0, &put_request(&s.k, 1, "v", &Bytes::new()));
    s.k = address("k");
    let id = s.send_add(0, 1);
    for failure in [plain, s.cluster.wait_response(id)].map(Response::unwrap_failure) {
        assert!(failure.code == FailureCode::BadInput && failure.message.contains(".cas"), "{failure}");
    }
    assert_nothing_stored(&s.cluster);
}

#[test]
fn i16_outbid_proposal_is_evaluated_again() {
    check(&[InjectedBug::AcceptBelowPromise], Some(12), |s| {
        let delayed = s.send_add(0, 10);
        assert_eq!(s.add(1, &[1, 2]), Some(2));
        number(s.finish(delayed, &[0, 2]))
    });
}

#[test]
fn i16_stale_coordinator_builds_on_the_chosen_value() {
    check(&[InjectedBug::KeepOwnBase, InjectedBug::ReuseForeignBallot], Some(3), |s| {
        s.add(0, &[0, 1]);
        s.add(2, &[1, 2])
    });
}

#[test]
fn i16_condition_does_not_fail_on_a_stale_copy() {
    check(&[InjectedBug::FailOnOwnCopy], Outcome::Applied, |s| {
        let revision = s.write(0, &[0, 1], Condition::None, Change::add(1)).revision;
        s.write(2, &[1, 2], Condition::Revision(revision), Change::Delete).outcome
    });
}

/// Nodes 0 and 2 hold the same proposal, but node 2 has promised to reject it. A read may show it only by choosing it.
#[test]
fn copied_proposal_below_a_promise_is_not_read() {
    check(&[InjectedBug::ReadIgnoresPromise, InjectedBug::RangeIgnoresPromise], (Some(11), Some(111)), |s| {
        s.lose_add(0, 10, &[]);
        let rival = s.send_add(1, 100);
        s.deliver(rival, &[Kind::Prepare, Kind::Vote], &[1, 2]);
        copy(s, 0, 2);
        copy(s, 2, 0);
        (read_by_range(s, 0, &[0, 2]), number(s.finish(rival, &[1, 2])))
    });
}

#[test]
fn i16_read_does_not_join_a_round_that_began_earlier() {
    check(&[InjectedBug::JoinRunningRound], Some(2), |s| {
        let earlier = s.cluster.send_get(0, &s.k, 0);
        s.deliver(earlier, &[Kind::Peek], &ALL);
        s.add(1, &[1, 2]);
        number(s.read(0, &ALL))
    });
}

#[test]
fn i16_round_needs_a_majority_of_the_pending_replica_set() {
    check_with_nodes(4, &[InjectedBug::VoteCurrentSetOnly], (Some(2), None), |s| {
        s.cluster.drop_filter = joint_phase_exchanges(&s.cluster);
        change_layout(&mut s.cluster, &[0, 1, 3]);
        run_exchanges(&mut s.cluster);
        (s.add(3, &ALL), s.add(0, &[0, 2]))
    });
}

#[test]
fn expired_value_stays_gone_for_a_slow_clock() {
    check(&[InjectedBug::ExpireWithoutWrite], [Some(7), Some(0), Some(0)], |s| {
        put_for_a_second(s);
        let written = s.cluster.now.wall_time.as_millis();
        [(0, 0), (1, 2_000), (2, 0)].map(|(at, ahead)| {
            s.cluster.now.wall_time = WallTime::from_millis(written + ahead);
            s.cluster.sample_clocks(at);
            read_by_range(s, at, &ALL).or(Some(0))
        })
    });
}

#[test]
fn expired_value_is_removed_without_a_request() {
    let mut s = Scenario::new(three_synced_nodes(Durability::Sync));
    put_for_a_second(&mut s);
    s.cluster.jump_time(Duration::from_secs(400));
    (0..3).for_each(|at| s.cluster.sample_clocks(at));
    run_exchanges(&mut s.cluster);
    s.cluster.purge();
    assert_nothing_stored(&s.cluster);
}

#[test]
fn reads_of_a_large_value_are_spread_over_rounds() {
    check(&[], 4, |s| {
        s.write(0, &ALL, Condition::None, Change::put(vec![b'0'; 10_000]));
        let ids: Vec<u64> = (0..1_000).map(|_| s.cluster.send_get(0, &s.k, 0)).collect();
        assert!(ids.into_iter().all(|id| matches!(s.finish(id, &ALL), Some(Response::Get(_)))));
        rounds(s, 0)[0]
    });
}

#[test]
fn ballot_is_not_reused_after_its_record_was_silently_lost() {
    check(&[], Some(3), |s| {
        s.add(0, &[0, 1]);
        let location = locate(&s.cluster, &s.k);
        s.cluster.nodes[0].disk.items.remove(&location);
        copy(s, 2, 0);
        s.add(0, &[0, 1])
    });
}

#[test]
fn round_does_not_outlive_its_purge_epoch() {
    check(&[], [0, 2, 2], |s| {
        s.cluster.budget_ms = 60_000;
        s.cluster.drop_filter = Box::new(|packet| packet.frame.kind() == Some(Kind::Vote));
        s.send_add(0, 1);
        assert!(s.cluster.next_epoch());
        // The new round finds the receipt of the first one, and proposes the same state again.
        rounds(s, 0)
    });
}

/// Each `Prepare` and `Peek` waited for the hedge timer before it replaced the own vote with that of a third owner.
#[test]
fn coordinator_asks_all_owners_at_once_only_while_its_own_vote_is_late() {
    let mut s = Scenario::new(three_synced_nodes(Durability::Sync));
    let mut prepares_at_once = |key: &str, is_disk_slow: bool| {
        s.cluster.fsync(0);
        s.cluster.nodes[0].hold_fsync = is_disk_slow;
        s.k = table_address("t.cas", key);
        let id = s.send_add(0, 1);
        let count = s.cluster.network.iter().filter(|packet| packet.frame.kind() == Some(Kind::Prepare)).count();
        assert_eq!(number(s.finish(id, &ALL)), Some(1));
        count
    };
    assert_eq!([("a", true), ("b", true)].map(|(key, is_slow)| prepares_at_once(key, is_slow)), [1, 2]);
    prepares_at_once("c", false);
    assert_eq!(prepares_at_once("d", false), 1);
}

#[test]
fn range_does_not_wait_for_the_fsync_of_one_slow_owner() {
    for slow in [1, 2] {
        let mut s = Scenario::new(three_synced_nodes(Durability::Sync));
        s.cluster.nodes[slow].hold_fsync = true;
        assert_eq!(s.add(0, &ALL), Some(1));
        let started = s.cluster.now.instant;
        assert_eq!(read_by_range(&mut s, 0, &ALL), Some(1));
        assert!(s.cluster.now.instant.since(started) <= Duration::from_millis(30), "node {slow} is slow");
    }
}
