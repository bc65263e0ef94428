//! Writes without a context: what they replace, what stands beside them, and what their retries must leave alone.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::types::{Address, Durability, Strictness};
use quorate_protocol::wire::{FailureCode, Kind, PutReply, PutRequest, Want};

use super::cluster::{Cluster, Flight, address, put_of, table_address, values};
use super::hinted_handoff::{Place, five};
use super::reaping::until;
use crate::Broken;

fn none() -> Bytes {
    Bytes::new()
}

fn replace(address: &Address, id: u128, value: &str) -> PutRequest {
    PutRequest { want: Want::Replace, ..put_of(address, id, value, &none()) }
}

fn three() -> Cluster {
    Cluster::new(3, 3, Durability::Os)
}

#[test]
fn write_without_a_context_replaces_what_a_quorum_shows() {
    let mut cluster = three();
    let k = address("k");
    cluster.lose = Box::new(|flight| flight.to == 2 || flight.from == 2);
    cluster.put(0, &replace(&k, 1, "a")).put();
    cluster.lose = Box::new(|_| false);
    assert!(cluster.copy(2, &k).is_empty(), "n3 has not heard of it");
    assert_eq!(cluster.put(2, &replace(&k, 2, "b")).put().versions, 1);
    for at in 0..3 {
        assert_eq!(values(&cluster.get(at, &k, 3).got()), ["b"], "at n{}", at + 1);
    }
}

#[test]
fn two_writes_without_a_context_that_race_leave_two_siblings() {
    let mut cluster = three();
    let k = address("k");
    cluster.put(0, &replace(&k, 1, "old")).put();
    let first = cluster.ask_put(0, &replace(&k, 2, "mine"));
    let second = cluster.ask_put(1, &replace(&k, 3, "yours"));
    cluster.settle();
    cluster.told_now(first).put();
    cluster.told_now(second).put();
    assert_eq!(values(&cluster.get(2, &k, 3).got()), ["mine", "yours"]);
    cluster.put(2, &replace(&k, 4, "both")).put();
    assert_eq!(values(&cluster.get(0, &k, 3).got()), ["both"]);
}

/// Two clients make the same cart at once, each after a get that found nothing: neither loses what it put in.
#[test]
fn write_with_the_context_of_a_get_that_found_nothing_stands_beside_what_came_meanwhile() {
    let mut cluster = three();
    let k = address("cart");
    let found = cluster.get(0, &k, 2).got();
    assert!(found.versions.is_empty());
    assert!(!found.token.is_empty(), "nothing is something to have seen");
    cluster.put(0, &put_of(&k, 1, "bread", &found.token)).put();
    cluster.put(1, &put_of(&k, 2, "milk", &found.token)).put();
    assert_eq!(values(&cluster.get(2, &k, 3).got()), ["bread", "milk"]);
}

/// The first attempt is confirmed and replaced. Its retry comes to an owner that never saw it, and that reads what
/// replaced it: written over, an acknowledged value would be gone that nobody wanted to replace.
#[test]
fn late_retry_at_an_owner_that_never_saw_the_first_attempt_replaces_nothing_that_came_since() {
    let mut cluster = three();
    let k = address("k");
    let first = replace(&k, 1, "first");
    cluster.lose = Box::new(|flight| flight.to == 2 && flight.frame.kind() == Some(Kind::Merge));
    let told = cluster.put(0, &first).put();
    cluster.lose = Box::new(|_| false);
    cluster.put(0, &replace(&k, 2, "since")).put();
    assert_eq!(cluster.copy(2, &k).versions().len(), 1, "n3 has what came since, and never had the first");
    for at in [2, 1, 0] {
        assert_eq!(cluster.put(at, &first).put().dot, told.dot, "the retry is known at n{}", at + 1);
        assert_eq!(values(&cluster.get(at, &k, 3).got()), ["since"]);
    }
}

/// As above, but the second copy of the first attempt arrived after its successor: the owner that confirmed it had
/// nothing to store, and must know it all the same.
#[test]
fn late_retry_is_known_by_an_owner_that_got_the_first_attempt_after_its_successor() {
    let mut cluster = three();
    let k = address("k");
    let first = replace(&k, 1, "first");
    let asked = cluster.ask_put(0, &first);
    // n1 has read and written; its copies for the others are under way.
    while !cluster.flights.iter().any(|flight| flight.frame.kind() == Some(Kind::Merge)) {
        let flight = cluster.flights.pop_front().expect("the write goes on");
        cluster.deliver(flight);
    }
    let late: Vec<_> = cluster.flights.drain(..).collect();
    cluster.put(0, &replace(&k, 2, "since")).put();
    for flight in late.into_iter().filter(|flight| flight.to == 1) {
        cluster.deliver(flight);
    }
    cluster.settle();
    let told = cluster.told_now(asked).put();
    // n1, which coordinated it, is not asked.
    cluster.lose = Box::new(|flight| flight.to == 0 || flight.from == 0);
    assert_eq!(cluster.put(2, &first).put().dot, told.dot);
    assert_eq!(values(&cluster.get(1, &k, 2).got()), ["since"]);
}

/// The first attempt reaches no other owner and is replaced; the second is confirmed by copies that have only what
/// replaced it. They took a third one for a new write, over an acknowledged value that nobody wanted to replace.
#[test]
fn late_retry_is_known_by_owners_that_confirmed_the_write_when_it_was_replaced_already() {
    for (broken, shown) in [(None, "since"), (Some(Broken::ConfirmNameless), "first")] {
        let mut cluster = three();
        cluster.break_rule(broken);
        let k = address("k");
        let first = replace(&k, 1, "first");
        cluster.lose = Box::new(|flight| flight.frame.kind() == Some(Kind::Merge));
        assert_eq!(cluster.put(0, &first).failed().code, FailureCode::QuorumNotMet);
        cluster.lose = Box::new(|flight| flight.frame.kind() == Some(Kind::Compare));
        cluster.put(0, &replace(&k, 2, "between")).put();
        cluster.put(0, &first).put();
        cluster.put(0, &replace(&k, 3, "since")).put();
        cluster.lose = Box::new(|flight| flight.to == 0 || flight.from == 0);
        cluster.put(1, &first).put();
        assert_eq!(values(&cluster.get(2, &k, 2).got()), [shown]);
    }
}

/// Confirmed before it is fsynced, the write's id would go with the power of that owner.
#[test]
fn retry_of_a_replaced_write_is_confirmed_when_its_id_is_fsynced() {
    let mut cluster = Cluster::new(3, 3, Durability::Sync);
    let k = address("k");
    let first = replace(&k, 1, "first");
    cluster.lose = Box::new(|flight| flight.frame.kind() == Some(Kind::Merge));
    cluster.put(0, &first).failed();
    cluster.lose = Box::new(|flight| flight.frame.kind() == Some(Kind::Compare));
    cluster.put(0, &replace(&k, 2, "between")).put();

    let retry = cluster.ask_put(0, &first);
    let repeat = until(&mut cluster, Kind::Repeat, 1);
    cluster.flights.clear();
    cluster.nodes[1].hold_fsync = true;
    cluster.deliver(repeat);
    assert!(cluster.flights.is_empty(), "it is only committed: {:?}", cluster.flights);
    cluster.fsync(1);
    cluster.settle();
    assert!(cluster.told_now(retry).put().stored.copies.iter().all(|copy| copy.fsynced));
}

#[test]
fn retry_of_a_replaced_write_is_confirmed_by_owners_of_an_older_program() {
    let mut cluster = three();
    let k = address("k");
    let first = replace(&k, 1, "first");
    let told = cluster.put(0, &first).put();
    cluster.put(0, &replace(&k, 2, "since")).put();
    let retry = cluster.ask_put(0, &first);
    until(&mut cluster, Kind::Repeat, 1);
    // What a shard does not know it answers in one way.
    cluster.flights.iter_mut().for_each(|flight| flight.frame.header.kind = Kind::Status.as_u8());
    cluster.settle();
    assert_eq!(cluster.told_now(retry).put().dot, told.dot);
}

/// The second copy of a last write meets a later one there, loses, and is confirmed. Its retry then was a new write to
/// that owner, and won over all that was acknowledged since.
#[test]
fn late_retry_is_known_by_an_owner_at_which_its_first_attempt_lost_to_a_later_write() {
    for (broken, shown) in [(None, "since"), (Some(Broken::ConfirmNameless), "first")] {
        let mut cluster = three();
        cluster.break_rule(broken);
        let k = table_address("latest", "k");
        let first = replace(&k, 1, "first");
        let asked = cluster.ask_put(0, &first);
        let late = until(&mut cluster, Kind::Merge, 1);
        cluster.flights.clear();
        cluster.lose = Box::new(|flight| flight.to == 0 || flight.from == 0);
        cluster.pass(Duration::from_millis(2));
        cluster.put(1, &replace(&k, 2, "raced")).put();
        cluster.lose = Box::new(|_| false);
        cluster.deliver(late);
        cluster.settle();
        cluster.told_now(asked).put();
        cluster.put(1, &replace(&k, 3, "since")).put();
        cluster.lose = Box::new(|flight| flight.to == 0 || flight.from == 0);
        cluster.put(2, &first).put();
        assert_eq!(values(&cluster.get(2, &k, 2).got()), [shown]);
    }
}

/// An owner waits for the answer to its question, so its client asks another one, is told that the write is stored, and
/// writes again. Then the answer comes, which says that nobody knows the write: it became the last one a second time,
/// and the acknowledged one after it was gone.
#[test]
fn attempt_that_is_overtaken_by_another_one_does_not_win_over_what_came_after_that() {
    for (broken, shown) in [(None, "since"), (Some(Broken::ConsultOnce), "first")] {
        let mut cluster = three();
        cluster.break_rule(broken);
        let k = table_address("latest", "k");
        let first = replace(&k, 1, "first");
        let slow = cluster.ask_put(2, &first);
        let question = cluster.flights.pop_front().expect("it asks before it writes");
        cluster.deliver(question);
        let answers: Vec<Flight> = cluster.flights.drain(..).collect();

        cluster.lose = Box::new(|flight| flight.to == 2 && flight.frame.kind() == Some(Kind::Merge));
        let told = cluster.put(0, &first).put();
        cluster.lose = Box::new(|_| false);
        cluster.put(0, &put_of(&k, 2, "since", &told.token)).put();
        cluster.flights.extend(answers);
        cluster.settle();
        assert_eq!(cluster.told_now(slow).put().dot == told.dot, broken.is_none());
        assert_eq!(values(&cluster.get(1, &k, 3).got()), [shown]);
    }
}

/// The same among siblings: the answer is a head, and with its value comes all that was written since.
#[test]
fn attempt_that_is_overtaken_while_it_fetches_a_value_does_not_replace_what_came_after_that() {
    for (broken, shown) in [(None, "since"), (Some(Broken::ConsultOnce), "first")] {
        let mut cluster = three();
        cluster.break_rule(broken);
        let k = address("k");
        cluster.lose = Box::new(|flight| flight.to == 2);
        cluster.put(0, &replace(&k, 1, &"large".repeat(100))).put();
        cluster.lose = Box::new(|_| false);
        let first = replace(&k, 2, "first");
        let slow = cluster.ask_put(2, &first);
        let asked = cluster.flights[0].to;
        let fetch = until(&mut cluster, Kind::Read, asked);
        cluster.flights.clear();

        cluster.lose = Box::new(|flight| flight.to == 2);
        cluster.put(0, &first).put();
        cluster.put(0, &replace(&k, 3, "since")).put();
        cluster.lose = Box::new(|_| false);
        cluster.deliver(fetch);
        cluster.settle();
        cluster.told_now(slow).put();
        assert_eq!(values(&cluster.get(1, &k, 3).got()), [shown]);
    }
}

/// With R + W = N an owner may write before it hears of the first attempt. What it hears then is no reason to say that
/// the copies which it sends have that write.
#[test]
fn late_news_of_the_first_attempt_does_not_confirm_copies_that_lack_it() {
    let mut cluster = three();
    for view in &mut cluster.view {
        Arc::make_mut(view).read_quorum = 1;
    }
    let k = table_address("latest", "k");
    (0..3).for_each(|at| cluster.boot(at, at == 2));
    cluster.put(0, &PutRequest { w: 3, ..replace(&k, 1, "old") }).put();
    let retried = replace(&k, 2, "new");
    cluster.lose = Box::new(|flight| flight.from == 0);
    cluster.put(0, &retried).failed();
    cluster.lose = Box::new(|_| false);

    // n3 believes its own copy of nothing, asks one of the others, and after a while the second.
    cluster.nodes[2].disk.slow = true;
    let asked = cluster.ask_put(2, &retried);
    while cluster.flights.len() < 2 {
        cluster.pass(Duration::from_millis(5));
    }
    let questions: Vec<_> = cluster.flights.drain(..).collect();
    assert!(questions.iter().all(|question| question.frame.kind() == Some(Kind::Consult)), "{questions:?}");
    for flight in questions {
        cluster.deliver(flight);
    }
    cluster.flights.make_contiguous().sort_by_key(|answer| answer.from == 0);
    cluster.settle();
    cluster.nodes[2].disk.slow = false;
    cluster.disk_answers(2);
    cluster.settle();
    let told = cluster.told_now(asked).put();
    is_where_it_is_said_to_be(&cluster, &k, &told);
}

/// The head of the first attempt comes, and its value does not: no copy that is sent has it.
#[test]
fn first_attempt_whose_value_does_not_come_is_not_confirmed() {
    let mut cluster = three();
    let k = address("k");
    cluster.put(0, &PutRequest { w: 3, ..replace(&k, 1, "old") }).put();
    let retried = PutRequest { strictness: Strictness::Sloppy, ..replace(&k, 2, &"x".repeat(9_000)) };
    cluster.lose = Box::new(|flight| flight.from == 0);
    cluster.put(0, &retried).failed();
    let is_value = |flight: &Flight| flight.frame.kind() == Some(Kind::ReadReply);
    cluster.lose = Box::new(move |flight| flight.to == 2 || flight.from == 2 || flight.from == 0 && is_value(flight));
    let told = cluster.put(1, &retried).put();
    is_where_it_is_said_to_be(&cluster, &k, &told);
}

fn is_where_it_is_said_to_be(cluster: &Cluster, address: &Address, told: &PutReply) {
    for copy in &told.stored.copies {
        let at = cluster.view[0].layout.nodes().iter().position(|node| *node == copy.node).unwrap();
        assert!(cluster.copy(at, address).knows(told.dot), "n{} was said to have {}", at + 1, told.dot);
    }
}

/// While its own disk is slow and nobody else is asked, a write must wait for a time to come: the shard would turn on
/// the spot for ever.
#[test]
fn write_that_waits_for_its_own_disk_lets_time_pass() {
    let mut cluster = three();
    for view in &mut cluster.view {
        Arc::make_mut(view).read_quorum = 1;
    }
    (0..3).for_each(|at| cluster.boot(at, false));
    cluster.nodes[0].disk.slow = true;
    let put = PutRequest { strictness: Strictness::Sloppy, ..replace(&address("k"), 1, "v") };
    let asked = cluster.ask_put(0, &put);
    let now = cluster.now.instant;
    assert!(cluster.nodes[0].shard.as_mut().unwrap().machines.requests.ledger.operations.next_timer().unwrap() > now);
    cluster.nodes[0].disk.slow = false;
    cluster.disk_answers(0);
    cluster.settle();
    cluster.told_now(asked).put();
}

#[test]
fn write_without_a_read_quorum_replaces_what_it_can_read_and_stands_beside_the_rest() {
    let Place { mut cluster, k, owners, .. } = five();
    let sloppy = |id, value| PutRequest { strictness: Strictness::Sloppy, ..replace(&k, id, value) };
    cluster.put(owners[0], &PutRequest { w: 3, ..replace(&k, 1, "seen") }).put();
    let cut = owners[0];
    cluster.lose = Box::new(move |flight| flight.to == cut || flight.from == cut);
    cluster.put(owners[1], &replace(&k, 2, "unseen")).put();
    let (one, other) = (owners[1], owners[2]);
    cluster.crash(one);
    cluster.crash(other);
    cluster.lose = Box::new(|_| false);
    let strict = cluster.put(owners[0], &replace(&k, 3, "strict")).failed();
    assert_eq!(strict.code, FailureCode::QuorumNotMet);
    assert_eq!(strict.stored.iter().filter(|copy| copy.primary).count(), 1, "as it would be with a context: {strict}");
    cluster.put(owners[0], &sloppy(4, "alone")).put();
    assert_eq!(cluster.copy(owners[0], &k).versions().len(), 1, "in place of what it could read");
    cluster.boot(one, false);
    cluster.boot(other, false);
    assert_eq!(values(&cluster.get(one, &k, 3).got()), ["alone", "unseen"]);
}

/// Owners that are cut off without a word: the write waits for them for a while, and not until its time is over.
#[test]
fn sloppy_write_does_not_wait_for_silent_owners_until_its_time_is_over() {
    let Place { mut cluster, k, owners, .. } = five();
    cluster.budget_ms = 400;
    let (one, other) = (owners[1], owners[2]);
    cluster.lose = Box::new(move |flight| [one, other].iter().any(|at| flight.to == *at || flight.from == *at));
    let put = PutRequest { strictness: Strictness::Sloppy, ..replace(&k, 1, "v") };
    let stored = cluster.put(owners[0], &put).put().stored;
    assert_eq!((stored.primaries(), stored.fallbacks()), (1, 1));
    let counters = cluster.nodes[owners[0]].shard.as_ref().unwrap().counters().clone();
    assert_eq!(counters.unread_replaces, 1);
}

/// Owners that were slow already before they fell silent: the write waited for one after the other, each time for half
/// of what was left, until there was no time for a stand-in.
#[test]
fn sloppy_write_leaves_time_for_stand_ins_of_owners_that_were_slow_before() {
    let Place { mut cluster, k, owners, .. } = five();
    cluster.budget_ms = 1_000;
    for id in 1..=3 {
        let asked = cluster.ask_put(owners[0], &PutRequest { w: 3, ..put_of(&k, id, "slow", &none()) });
        cluster.pass(Duration::from_millis(300));
        cluster.settle();
        cluster.told_now(asked).put();
    }
    let (one, other) = (owners[1], owners[2]);
    cluster.lose = Box::new(move |flight| [one, other].iter().any(|at| flight.to == *at || flight.from == *at));
    let put = PutRequest { strictness: Strictness::Sloppy, ..replace(&k, 9, "v") };
    assert_eq!(cluster.put(owners[0], &put).put().stored.fallbacks(), 1);
}

/// What is replaced is not moved to be replaced: the others send heads of a large item.
#[test]
fn large_value_is_replaced_without_being_sent_around() {
    let mut cluster = three();
    let k = address("k");
    cluster.put(0, &PutRequest { w: 3, ..replace(&k, 1, &"x".repeat(9_000)) }).put();
    let request = cluster.ask_put(0, &replace(&k, 2, "small"));
    let mut bytes = 0;
    while let Some(flight) = cluster.flights.pop_front() {
        bytes += flight.frame.body.len();
        cluster.deliver(flight);
    }
    cluster.told_now(request).put();
    assert!(bytes < 2_000, "{bytes} bytes for a small write");
    assert_eq!(values(&cluster.get(1, &k, 3).got()), ["small"]);
}
