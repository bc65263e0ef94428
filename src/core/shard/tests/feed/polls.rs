//! Tests of long polls: waiting, limits, forwarding, and the closing of a log.

use quorate_protocol::replica::ReadError;

use super::*;
use crate::feed_polls::{POLLS_MAX, READS_MAX};

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn single_node_is_sole_owner_until_its_partitions_have_other_owners() {
    let mut cluster = three_nodes();
    let sole_owners = |cluster: &mut TestCluster| [0, 1].map(|at| poll(cluster, at, LogStart::End).is_sole_owner);
    assert_eq!(sole_owners(&mut cluster), [false, false]);
    rebalance_to(&mut cluster, &[0]);
    change_layout(&mut cluster, &[0, 1]);
    assert_eq!(sole_owners(&mut cluster), [true, false]);
    finish_rebalance(&mut cluster);
    assert_eq!(sole_owners(&mut cluster), [false, false]);
}

#[test]
fn filtered_feed_advances() {
    let mut cluster = one_node();
    let parked = park(&mut cluster, 0, "eu/");
    put(&mut cluster, 0, &table_address("t2", "eu/1"), 1_000, "v");
    let positions = fill(&mut cluster, 0..300);
    cluster.jump_time(9 * SECOND);
    assert!(cluster.responses.is_empty());
    cluster.jump_time(SECOND);
    let reply = take_reply(&mut cluster, parked);
    assert_eq!((reply.entries.len(), reply.position, reply.complete_until), (0, positions[299], reply.now));

    // A watch that is far behind advances by one bounded read at a time, without waiting.
    let behind = ChangesRequest { start: LogStart::Beginning, ..waiting_request(&mut cluster, 0, "eu/") };
    let id = send(&mut cluster, 0, &behind);
    let reply = take_reply(&mut cluster, id);
    assert!(reply.entries.is_empty() && positions[200..299].contains(&reply.position));
    assert!(reply.complete_until < reply.now);
}

#[test]
fn write_wakes_exactly_the_polls_whose_prefix_it_has() {
    let mut cluster = one_node();
    let prefixes = ["", "a", "a\0", "aa", "ab", "ab", "ab\0", "abb", "abc", "abc\0", "abcd", "b"];
    for (id, key) in [(1, "abc"), (2, "a\0b"), (3, "c")] {
        let polls = prefixes.map(|prefix| park(&mut cluster, 0, prefix));
        put(&mut cluster, 0, &address(key), id, "v");
        for (prefix, poll) in prefixes.into_iter().zip(polls) {
            assert_eq!(cluster.responses.contains_key(&poll), key.starts_with(prefix), "{prefix:?} of {key:?}");
            if key.starts_with(prefix) {
                assert_eq!(keys(&take_reply(&mut cluster, poll)), [key]);
            }
        }
        cluster.jump_time(10 * SECOND);
    }
    assert_eq!(shard(&cluster, 0).feed_stats(cluster.now).waiting_polls, 0);
}

#[test]
fn poll_is_answered_before_a_deadline_that_is_shorter_than_its_wait() {
    let mut cluster = one_node();
    let request = waiting_request(&mut cluster, 0, "");
    let id = cluster.send_request(0, Kind::Changes, request.to_body().into());
    cluster.advance(Duration::from_millis(u64::from(cluster.budget_ms) * 4 / 5));
    assert_eq!(take_reply(&mut cluster, id).status, LogStatus::Open);
}

#[test]
fn parked_polls_are_bounded_and_are_no_requests_in_flight() {
    let mut cluster = one_node();
    let request = waiting_request(&mut cluster, 0, "");
    let polls: Vec<_> = (0..POLLS_MAX).map(|_| send(&mut cluster, 0, &request)).collect();
    assert_eq!(ask(&mut cluster, 0, &request).unwrap_failure().code, FailureCode::Overloaded);
    assert_eq!(
        (shard(&cluster, 0).in_flight(), shard(&cluster, 0).feed_stats(cluster.now).waiting_polls),
        (0, POLLS_MAX)
    );
    put(&mut cluster, 0, &address("k"), 1, "v");
    assert!(cluster.responses.len() < POLLS_MAX / 8, "one turn answers only some");
    cluster.jump_time(Duration::ZERO);
    assert!(polls.into_iter().all(|id| keys(&take_reply(&mut cluster, id)) == ["k"]));
}

#[test]
fn disk_reads_are_queued_and_their_failures_lose_no_log() {
    let mut cluster = one_node();
    fill(&mut cluster, 0..2);
    cluster.restart(0);
    cluster.nodes[0].disk.hold_feed_reads = true;
    let request = request(&cluster, 0, LogStart::Beginning);
    let polls: Vec<_> = (0..READS_MAX + 2).map(|_| send(&mut cluster, 0, &request)).collect();
    let node = &mut cluster.nodes[0];
    assert_eq!(node.disk.feed_reads.len(), READS_MAX);
    let (id, _) = node.disk.feed_reads.remove(0);
    node.shard.as_mut().unwrap().handle_feed_rows(cluster.now, id, Err(ReadError("busy".into())), &mut node.disk);
    cluster.jump_time(2 * SECOND);
    assert!(polls.into_iter().all(|id| cluster.wait_response(id).unwrap_failure().code.is_retryable()));
    let id = send(&mut cluster, 0, &request);
    cluster.nodes[0].disk.hold_feed_reads = false;
    cluster.run_turn(0);
    assert_eq!(take_reply(&mut cluster, id).entries.len(), 2);
}

#[test]
fn shutdown_fails_parked_and_forwarded_polls_at_once() {
    let mut cluster = three_nodes();
    let remote = waiting_request(&mut cluster, 1, "");
    let polls = [park(&mut cluster, 0, ""), send(&mut cluster, 0, &remote)];
    let through_peer = waiting_request(&mut cluster, 0, "");
    let through_peer = send(&mut cluster, 2, &through_peer);
    cluster.deliver_all();
    cluster.shard_mut(0).start_shutdown();
    cluster.run_turn(0);
    cluster.deliver_all();
    assert!(
        polls.iter().all(|id| cluster.responses.remove(id).unwrap().unwrap_failure().code == FailureCode::Stopping)
    );
    let code = cluster.responses.remove(&through_peer).unwrap().unwrap_failure().code;
    assert!(code.is_retryable() && code != FailureCode::Stopping, "node 2 is not stopping");
}

#[test]
fn forwarded_poll_waits_without_making_its_node_look_slow() {
    let mut cluster = three_nodes();
    let request = waiting_request(&mut cluster, 1, "");
    let id = send(&mut cluster, 0, &request);
    let peer = cluster.views[1].my_index();
    let delay = |cluster: &TestCluster| shard(cluster, 0).env.peers.fallback_delay(peer, 4, cluster.now.instant);
    let before = delay(&cluster);
    cluster.deliver_all();
    cluster.jump_time(9 * SECOND);
    assert!(cluster.responses.is_empty() && delay(&cluster) == before);
    put(&mut cluster, 2, &address("k"), 1, "v");
    let reply = take_reply(&mut cluster, id);
    assert_eq!((keys(&reply), LogStart::After(reply.position)), (vec!["k"], end(&mut cluster, 1)));
    assert_eq!((delay(&cluster), shard(&cluster, 0).slow_peers(cluster.now).count()), (before, 0));
}

#[test]
fn poll_of_an_unreachable_log_fails_at_once_and_may_be_retried() {
    let mut cluster = three_nodes();
    let requests = [0, 1, 2].map(|at| waiting_request(&mut cluster, at, ""));
    let in_flight = [1, 2].map(|at| send(&mut cluster, 0, &requests[at]));
    let invalid = [
        ChangesRequest { shard: 1, ..requests[0].clone() },
        ChangesRequest { shard: u16::MAX, ..requests[1].clone() },
        ChangesRequest { node: NodeId::new(99), ..requests[0].clone() },
    ];
    let invalid = invalid.map(|request| send(&mut cluster, 0, &request));
    cluster.deliver_all();
    assert_eq!(cluster.responses.len(), invalid.len());
    cluster.crash(1);
    mark_removed(&mut cluster, &[2], &Removal { by: RemovedBy::Itself, accept_loss: false });
    let later = [1, 2].map(|at| send(&mut cluster, 0, &requests[at]));
    for id in invalid.into_iter().chain(in_flight).chain(later) {
        assert!(cluster.responses.remove(&id).unwrap().unwrap_failure().code.is_retryable());
    }
    assert!(shard(&cluster, 0).counters().failures.is_empty(), "no request of an application has failed");
}

#[test]
fn change_of_members_ends_the_wait() {
    let mut cluster = three_nodes();
    assert_eq!(poll(&mut cluster, 0, LogStart::End).members, None);
    let parked = park(&mut cluster, 0, "");
    mark_removed(&mut cluster, &[2], &Removal { by: RemovedBy::Itself, accept_loss: false });
    assert_eq!(take_reply(&mut cluster, parked).members.unwrap().removed, [cluster.views[2].me].into());
}

#[test]
fn closed_log_has_readers_until_they_reach_its_end() {
    let mut cluster = one_node();
    let has_readers = |cluster: &TestCluster| shard(cluster, 0).has_feed_readers(cluster.now);
    assert!(!has_readers(&cluster));
    fill(&mut cluster, 0..100);
    let parked = park(&mut cluster, 0, "");
    cluster.jump_time(9 * SECOND);
    assert!(has_readers(&cluster));
    let node = &mut cluster.nodes[0];
    node.shard.as_mut().unwrap().close_feed(cluster.now, &mut node.disk);
    cluster.run_turn(0);
    assert_eq!(take_reply(&mut cluster, parked).status, LogStatus::Closed);
    let again = waiting_request(&mut cluster, 0, "");
    assert!(matches!(ask(&mut cluster, 0, &again), Response::Changes(reply) if reply.status == LogStatus::Closed));
    assert!(!has_readers(&cluster));

    let first = poll(&mut cluster, 0, LogStart::Beginning);
    assert!(first.status == LogStatus::Open && has_readers(&cluster));
    let last = poll(&mut cluster, 0, LogStart::After(first.position));
    assert_eq!((last.status, first.entries.len() + last.entries.len()), (LogStatus::Closed, 100));
    cluster.jump_time(5 * SECOND);
    assert!(!has_readers(&cluster));
}
