//! Writes without a context: what they replace, what stands beside them, and what their retries must leave alone.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::types::{Address, Durability, Strictness};
use quorate_protocol::wire::{FailureCode, Kind, PutReply, PutRequest, WriteMode};

use super::cluster::{Packet, TestCluster, address, put_request, table_address, values};
use super::hinted_handoff::{KeyFixture, five_nodes};
use super::purge::run_until_packet;
use crate::InjectedBug;

fn no_context() -> Bytes {
    Bytes::new()
}

fn overwrite_request(address: &Address, id: u128, value: &str) -> PutRequest {
    PutRequest { mode: WriteMode::Replace, ..put_request(address, id, value, &no_context()) }
}

fn three_nodes() -> TestCluster {
    TestCluster::new(3, 3, Durability::Os)
}

#[test]
fn write_without_a_context_replaces_what_a_quorum_shows() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.drop_filter = Box::new(|packet| packet.to == 2 || packet.from == 2);
    cluster.put(0, &overwrite_request(&k, 1, "a")).unwrap_put();
    cluster.drop_filter = Box::new(|_| false);
    assert!(cluster.stored_item(2, &k).is_empty(), "n3 has not heard of it");
    assert_eq!(cluster.put(2, &overwrite_request(&k, 2, "b")).unwrap_put().versions, 1);
    for at in 0..3 {
        assert_eq!(values(&cluster.get(at, &k, 3).unwrap_get()), ["b"], "at n{}", at + 1);
    }
}

#[test]
fn two_writes_without_a_context_that_race_leave_two_siblings() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.put(0, &overwrite_request(&k, 1, "old")).unwrap_put();
    let first = cluster.send_put(0, &overwrite_request(&k, 2, "mine"));
    let second = cluster.send_put(1, &overwrite_request(&k, 3, "yours"));
    cluster.deliver_all();
    cluster.wait_response(first).unwrap_put();
    cluster.wait_response(second).unwrap_put();
    assert_eq!(values(&cluster.get(2, &k, 3).unwrap_get()), ["mine", "yours"]);
    cluster.put(2, &overwrite_request(&k, 4, "both")).unwrap_put();
    assert_eq!(values(&cluster.get(0, &k, 3).unwrap_get()), ["both"]);
}

/// Two clients make the same cart at once, each after a get that found nothing: neither loses what it put in.
#[test]
fn write_with_the_context_of_a_get_that_found_nothing_stands_beside_what_came_meanwhile() {
    let mut cluster = three_nodes();
    let k = address("cart");
    let found = cluster.get(0, &k, 2).unwrap_get();
    assert!(found.versions.is_empty());
    assert!(!found.token.is_empty(), "nothing is something to have seen");
    cluster.put(0, &put_request(&k, 1, "bread", &found.token)).unwrap_put();
    cluster.put(1, &put_request(&k, 2, "milk", &found.token)).unwrap_put();
    assert_eq!(values(&cluster.get(2, &k, 3).unwrap_get()), ["bread", "milk"]);
}

/// The first attempt is confirmed and replaced. Its retry comes to an owner that never saw it, and that reads what
/// replaced it: written over, an acknowledged value would be gone that nobody wanted to replace.
#[test]
fn late_retry_at_an_owner_that_never_saw_the_first_attempt_replaces_nothing_that_came_since() {
    let mut cluster = three_nodes();
    let k = address("k");
    let first = overwrite_request(&k, 1, "first");
    cluster.drop_filter = Box::new(|packet| packet.to == 2 && packet.frame.kind() == Some(Kind::Merge));
    let response = cluster.put(0, &first).unwrap_put();
    cluster.drop_filter = Box::new(|_| false);
    cluster.put(0, &overwrite_request(&k, 2, "since")).unwrap_put();
    assert_eq!(cluster.stored_item(2, &k).versions().len(), 1, "n3 has what came since, and never had the first");
    for at in [2, 1, 0] {
        assert_eq!(cluster.put(at, &first).unwrap_put().dot, response.dot, "the retry is known at n{}", at + 1);
        assert_eq!(values(&cluster.get(at, &k, 3).unwrap_get()), ["since"]);
    }
}

/// As above, but the second copy of the first attempt arrived after its successor: the owner that confirmed it had
/// nothing to store, and must know it all the same.
#[test]
fn late_retry_is_known_by_an_owner_that_got_the_first_attempt_after_its_successor() {
    let mut cluster = three_nodes();
    let k = address("k");
    let first = overwrite_request(&k, 1, "first");
    let asked = cluster.send_repeat(0, &first);
    // n1 has read and written; its copies for the others are under way.
    while !cluster.network.iter().any(|packet| packet.frame.kind() == Some(Kind::Merge)) {
        let packet = cluster.network.pop_front().expect("the write goes on");
        cluster.deliver(packet);
    }
    let late: Vec<_> = cluster.network.drain(..).collect();
    cluster.put(0, &overwrite_request(&k, 2, "since")).unwrap_put();
    for packet in late.into_iter().filter(|packet| packet.to == 1) {
        cluster.deliver(packet);
    }
    cluster.deliver_all();
    let response = cluster.wait_response(asked).unwrap_put();
    // n1, which coordinated it, is not asked.
    cluster.drop_filter = Box::new(|packet| packet.to == 0 || packet.from == 0);
    assert_eq!(cluster.put(2, &first).unwrap_put().dot, response.dot);
    assert_eq!(values(&cluster.get(1, &k, 2).unwrap_get()), ["since"]);
}

/// The first attempt reaches no other owner and is replaced; the second is confirmed by copies that have only what
/// replaced it. They took a third one for a new write, over an acknowledged value that nobody wanted to replace.
#[test]
fn late_retry_is_known_by_owners_that_confirmed_the_write_when_it_was_replaced_already() {
    for (broken, visible) in [(None, "since"), (Some(InjectedBug::OmitReceipts), "first")] {
        let mut cluster = three_nodes();
        cluster.inject_bug(broken);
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

/// Confirmed before it is fsynced, the write's id would go with the power of that owner.
#[test]
fn retry_of_a_replaced_write_is_confirmed_when_its_id_is_fsynced() {
    let mut cluster = TestCluster::new(3, 3, Durability::Sync);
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
    assert!(cluster.network.is_empty(), "it is only committed: {:?}", cluster.network);
    cluster.fsync(1);
    cluster.deliver_all();
    assert!(cluster.wait_response(retry).unwrap_put().stored.copies.iter().all(|copy| copy.fsynced));
}

/// The second copy of a last write meets a later one there, loses, and is confirmed. Its retry then was a new write to
/// that owner, and won over all that was acknowledged since.
#[test]
fn late_retry_is_known_by_an_owner_at_which_its_first_attempt_lost_to_a_later_write() {
    // Without a receipt, the change log of that owner still has the write.
    for broken in [None, Some(InjectedBug::OmitReceipts)] {
        let mut cluster = three_nodes();
        cluster.inject_bug(broken);
        let k = table_address("latest", "k");
        let first = overwrite_request(&k, 1, "first");
        let asked = cluster.send_repeat(0, &first);
        let late = run_until_packet(&mut cluster, Kind::Merge, 1);
        cluster.network.clear();
        cluster.drop_filter = Box::new(|packet| packet.to == 0 || packet.from == 0);
        cluster.advance(Duration::from_millis(2));
        cluster.put(1, &overwrite_request(&k, 2, "raced")).unwrap_put();
        cluster.drop_filter = Box::new(|_| false);
        cluster.deliver(late);
        cluster.deliver_all();
        cluster.wait_response(asked).unwrap_put();
        cluster.put(1, &overwrite_request(&k, 3, "since")).unwrap_put();
        cluster.drop_filter = Box::new(|packet| packet.to == 0 || packet.from == 0);
        cluster.put(2, &first).unwrap_put();
        assert_eq!(values(&cluster.get(2, &k, 2).unwrap_get()), ["since"]);
    }
}

/// An owner waits for the answer to its question, so its client asks another one, is told that the write is stored, and
/// writes again. Then the answer comes, which says that nobody knows the write: it became the last one a second time,
/// and the acknowledged one after it was gone.
#[test]
fn attempt_that_is_overtaken_by_another_one_does_not_win_over_what_came_after_that() {
    for (broken, visible) in [(None, "since"), (Some(InjectedBug::ConsultOnce), "first")] {
        let mut cluster = three_nodes();
        cluster.inject_bug(broken);
        let k = table_address("latest", "k");
        let first = overwrite_request(&k, 1, "first");
        let slow = cluster.send_put(2, &first);
        let request = cluster.network.pop_front().expect("it asks before it writes");
        cluster.deliver(request);
        let answers: Vec<Packet> = cluster.network.drain(..).collect();

        cluster.drop_filter = Box::new(|packet| packet.to == 2 && packet.frame.kind() == Some(Kind::Merge));
        let response = cluster.put(0, &first).unwrap_put();
        cluster.drop_filter = Box::new(|_| false);
        cluster.put(0, &put_request(&k, 2, "since", &response.token)).unwrap_put();
        cluster.network.extend(answers);
        cluster.deliver_all();
        assert_eq!(cluster.wait_response(slow).unwrap_put().dot == response.dot, broken.is_none());
        assert_eq!(values(&cluster.get(1, &k, 3).unwrap_get()), [visible]);
    }
}

/// The same among siblings: the answer is a head, and with its value comes all that was written since.
#[test]
fn attempt_that_is_overtaken_while_it_fetches_a_value_does_not_replace_what_came_after_that() {
    for (broken, visible) in [(None, "since"), (Some(InjectedBug::ConsultOnce), "first")] {
        let mut cluster = three_nodes();
        cluster.inject_bug(broken);
        let k = address("k");
        cluster.drop_filter = Box::new(|packet| packet.to == 2);
        cluster.put(0, &overwrite_request(&k, 1, &"large".repeat(100))).unwrap_put();
        cluster.drop_filter = Box::new(|_| false);
        let first = overwrite_request(&k, 2, "first");
        let slow = cluster.send_put(2, &first);
        let asked = cluster.network[0].to;
        let fetch = run_until_packet(&mut cluster, Kind::Read, asked);
        cluster.network.clear();

        cluster.drop_filter = Box::new(|packet| packet.to == 2);
        cluster.put(0, &first).unwrap_put();
        cluster.put(0, &overwrite_request(&k, 3, "since")).unwrap_put();
        cluster.drop_filter = Box::new(|_| false);
        cluster.deliver(fetch);
        cluster.deliver_all();
        cluster.wait_response(slow).unwrap_put();
        assert_eq!(values(&cluster.get(1, &k, 3).unwrap_get()), [visible]);
    }
}

/// With R + W = N an owner may write before it hears of the first attempt. What it hears then is no reason to say that
/// the copies which it sends have that write.
#[test]
fn late_news_of_the_first_attempt_does_not_confirm_copies_that_lack_it() {
    let mut cluster = three_nodes();
    for view in &mut cluster.views {
        Arc::make_mut(view).read_quorum = 1;
    }
    let k = table_address("latest", "k");
    (0..3).for_each(|at| cluster.boot(at, at == 2));
    cluster.put(0, &PutRequest { w: 3, ..overwrite_request(&k, 1, "old") }).unwrap_put();
    let retried = overwrite_request(&k, 2, "new");
    cluster.drop_filter = Box::new(|packet| packet.from == 0);
    cluster.put(0, &retried).unwrap_failure();
    cluster.drop_filter = Box::new(|_| false);

    // n3 believes its own copy of nothing, asks one of the others, and after a while the second.
    cluster.nodes[2].disk.slow = true;
    let asked = cluster.send_put(2, &retried);
    while cluster.network.len() < 2 {
        cluster.advance(Duration::from_millis(5));
    }
    let requests: Vec<_> = cluster.network.drain(..).collect();
    assert!(requests.iter().all(|request| request.frame.kind() == Some(Kind::PreRead)), "{requests:?}");
    for packet in requests {
        cluster.deliver(packet);
    }
    cluster.network.make_contiguous().sort_by_key(|answer| answer.from == 0);
    cluster.deliver_all();
    cluster.nodes[2].disk.slow = false;
    cluster.complete_disk_reads(2);
    cluster.deliver_all();
    let response = cluster.wait_response(asked).unwrap_put();
    assert_stored_as_reported(&cluster, &k, &response);
}

/// The head of the first attempt comes, and its value does not: no copy that is sent has it.
#[test]
fn first_attempt_whose_value_does_not_come_is_not_confirmed() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.put(0, &PutRequest { w: 3, ..overwrite_request(&k, 1, "old") }).unwrap_put();
    let retried = PutRequest { strictness: Strictness::Sloppy, ..overwrite_request(&k, 2, &"x".repeat(9_000)) };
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
        assert!(cluster.stored_item(at, address).knows(response.dot), "n{} was said to have {}", at + 1, response.dot);
    }
}

/// While its own disk is slow and nobody else is asked, a write must wait for a time to come: the shard would turn on
/// the spot for ever.
#[test]
fn write_that_waits_for_its_own_disk_lets_time_pass() {
    let mut cluster = three_nodes();
    for view in &mut cluster.views {
        Arc::make_mut(view).read_quorum = 1;
    }
    (0..3).for_each(|at| cluster.boot(at, false));
    cluster.nodes[0].disk.slow = true;
    let put = PutRequest { strictness: Strictness::Sloppy, ..overwrite_request(&address("k"), 1, "v") };
    let asked = cluster.send_put(0, &put);
    let now = cluster.now.instant;
    assert!(
        cluster.nodes[0].shard.as_mut().unwrap().dispatcher.requests.replicator.in_flight.next_timer().unwrap() > now
    );
    cluster.nodes[0].disk.slow = false;
    cluster.complete_disk_reads(0);
    cluster.deliver_all();
    cluster.wait_response(asked).unwrap_put();
}

#[test]
fn write_without_a_read_quorum_replaces_what_it_can_read_and_stands_beside_the_rest() {
    let KeyFixture { mut cluster, k, owners, .. } = five_nodes();
    let sloppy = |id, value| PutRequest { strictness: Strictness::Sloppy, ..overwrite_request(&k, id, value) };
    cluster.put(owners[0], &PutRequest { w: 3, ..overwrite_request(&k, 1, "seen") }).unwrap_put();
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
    cluster.put(owners[0], &sloppy(4, "alone")).unwrap_put();
    assert_eq!(cluster.stored_item(owners[0], &k).versions().len(), 1, "in place of what it could read");
    cluster.boot(one, false);
    cluster.boot(other, false);
    assert_eq!(values(&cluster.get(one, &k, 3).unwrap_get()), ["alone", "unseen"]);
}

/// Owners that are cut off without a word: the write waits for them for a while, and not until its time is over.
#[test]
fn sloppy_write_does_not_wait_for_silent_owners_until_its_time_is_over() {
    let KeyFixture { mut cluster, k, owners, .. } = five_nodes();
    cluster.budget_ms = 400;
    let (one, other) = (owners[1], owners[2]);
    cluster.drop_filter = Box::new(move |packet| [one, other].iter().any(|at| packet.to == *at || packet.from == *at));
    let put = PutRequest { strictness: Strictness::Sloppy, ..overwrite_request(&k, 1, "v") };
    let stored = cluster.put(owners[0], &put).unwrap_put().stored;
    assert_eq!((stored.primaries(), stored.fallbacks()), (1, 1));
    let counters = cluster.nodes[owners[0]].shard.as_ref().unwrap().counters().clone();
    assert_eq!(counters.overwrites_without_read_quorum, 1);
}

/// Owners that were slow already before they fell silent: the write waited for one after the other, each time for half
/// of what was left, until there was no time for a stand-in.
#[test]
fn sloppy_write_leaves_time_for_stand_ins_of_owners_that_were_slow_before() {
    let KeyFixture { mut cluster, k, owners, .. } = five_nodes();
    cluster.budget_ms = 1_000;
    for id in 1..=3 {
        let asked = cluster.send_put(owners[0], &PutRequest { w: 3, ..put_request(&k, id, "slow", &no_context()) });
        cluster.advance(Duration::from_millis(300));
        cluster.deliver_all();
        cluster.wait_response(asked).unwrap_put();
    }
    let (one, other) = (owners[1], owners[2]);
    cluster.drop_filter = Box::new(move |packet| [one, other].iter().any(|at| packet.to == *at || packet.from == *at));
    let put = PutRequest { strictness: Strictness::Sloppy, ..overwrite_request(&k, 9, "v") };
    assert_eq!(cluster.put(owners[0], &put).unwrap_put().stored.fallbacks(), 1);
}

/// What is replaced is not moved to be replaced: the others send heads of a large item.
#[test]
fn large_value_is_replaced_without_being_sent_around() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.put(0, &PutRequest { w: 3, ..overwrite_request(&k, 1, &"x".repeat(9_000)) }).unwrap_put();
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
