//! What is told late, of a time that is over: lookups, copies and confirmations. A user would have lost an acknowledged
//! write, or seen a deleted value again.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::replica::ReadError;
use quorate_protocol::types::{Address, Durability, Strictness, WallTime, WriteId};
use quorate_protocol::version::{Context, Dot, checksum};
use quorate_protocol::wire::{Body, FailureCode, GetRequest, Kind, PutRequest, Want};

use super::anti_entropy::{clock, place};
use super::cluster::{Cluster, Disk, Flight, Told, address, put_of, table_address, values};
use super::hinted_handoff::{Place, five, quieten, sloppy, sloppy_get};
use super::known_bugs::turn_clocks;
use super::reaping::{caught, exchange_for_long};
use crate::Broken;

fn none() -> Bytes {
    Bytes::new()
}

fn delete_of(address: &Address, id: u128) -> PutRequest {
    let checksum = checksum(address, WriteId::new(id), true, b"");
    PutRequest { want: Want::DeleteSeen, checksum, value: none(), ..put_of(address, id, "", &none()) }
}

/// Answers the oldest lookup of a node with what its disk held at some time.
fn answer_lookup(cluster: &mut Cluster, at: usize, held: Result<Option<Bytes>, ReadError>) {
    let now = cluster.now;
    let node = &mut cluster.nodes[at];
    let (id, ..) = node.disk.pending.remove(0);
    node.shard.as_mut().unwrap().handle_read(now, id, held, &mut node.disk);
    cluster.turn(at);
}

/// Two writes wait for one lookup. The first needs another one, whose answer is of a time before the second write: the
/// second was acknowledged, and gone from all three nodes after the next exchange.
#[test]
fn lookup_that_is_late_does_not_overwrite_what_was_written_meanwhile() {
    let mut cluster = Cluster::new(3, 3, Durability::Os);
    let k = address("k");
    cluster.lose = Box::new(|flight| flight.to == 0 || flight.from == 0);
    cluster.put(1, &put_of(&k, 1, "old", &none())).put();
    let seen = cluster.get(1, &k, 2).got().token;
    cluster.lose = Box::new(|_| false);

    cluster.nodes[0].disk.slow = true;
    let over = cluster.ask_put(0, &put_of(&k, 2, "over the old one", &seen));
    let beside = cluster.ask_put(0, &put_of(&k, 3, "beside", &none()));
    answer_lookup(&mut cluster, 0, Ok(None));
    while !cluster.nodes[0].disk.pending.is_empty() {
        cluster.settle();
        answer_lookup(&mut cluster, 0, Ok(None));
    }
    cluster.nodes[0].disk.slow = false;
    cluster.settle();
    cluster.told_now(over).put();
    cluster.told_now(beside).put();
    quieten(&mut cluster);
    for at in 0..3 {
        assert_eq!(values(&cluster.get(at, &k, 2).got()), ["beside", "over the old one"], "at n{}", at + 1);
    }
}

/// A strict read hears an old copy, and the other one only after the delete that it must see was reaped everywhere:
/// nothing but the clocks remembers it by then.
#[test]
fn read_that_takes_long_does_not_show_what_was_deleted_before_it_began() {
    for broken in [None, Some(Broken::TrustEarlyCopies)] {
        let mut cluster = Cluster::new(3, 3, Durability::Os);
        cluster.break_rule(broken);
        let k = address("k");
        cluster.put(0, &PutRequest { w: 3, ..put_of(&k, 1, "deleted", &none()) }).put();
        cluster.lose = Box::new(|flight| flight.to == 2 || flight.from == 2);
        cluster.put(0, &delete_of(&k, 2)).put();
        assert_eq!(cluster.copy(2, &k).versions().len(), 1, "n3 missed the delete");

        cluster.budget_ms = 60_000;
        cluster.lose = Box::new(|_| false);
        let read = cluster.ask_get(2, &k, 2);
        let asked: Vec<Flight> =
            cluster.flights.drain(..).filter(|flight| flight.frame.kind() == Some(Kind::Read)).collect();
        let correlation = asked[0].frame.header.correlation;
        cluster.lose = Box::new(move |flight| flight.frame.header.correlation == correlation);
        quieten(&mut cluster);
        quieten(&mut cluster);
        assert!((0..3).all(|at| cluster.copy(at, &k).is_empty()), "it is reaped");

        cluster.lose = Box::new(|_| false);
        cluster.flights.extend(asked);
        cluster.settle();
        let is_absent = matches!(cluster.told_now(read), Told::Got(got) if got.versions.is_empty());
        assert_eq!(is_absent, broken.is_none(), "it was deleted before the read began");
    }
}

/// A node confirms a copy, and comes back without its disk before the write has its quorum. Its client was told of
/// three copies, of which one was gone.
#[test]
fn copy_that_was_lost_before_its_write_had_a_quorum_is_not_counted() {
    for broken in [None, Some(Broken::CountGoneCopies)] {
        let Place { mut cluster, k, owners, fallbacks } = five();
        cluster.break_rule(broken);
        cluster.budget_ms = 10_000;
        let (lost, late, stand_in) = (owners[1], owners[2], fallbacks[0]);
        // No owner answers what is passed on to it, so a fallback stands in; and its write is late with one owner.
        cluster.lose = Box::new(move |flight| {
            let merge_to_lost = flight.frame.kind() == Some(Kind::Merge) && flight.to == lost;
            let asks = matches!(flight.frame.kind(), Some(Kind::Put | Kind::Merge));
            flight.frame.kind() == Some(Kind::Hint) || flight.from == stand_in && asks && !merge_to_lost
        });
        let written = cluster.ask_put(stand_in, &PutRequest { w: 3, ..sloppy(&k, 1, "v", &none()) });
        let mut merge = None;
        while merge.is_none() {
            let to_late = |flight: &&Flight| flight.to == late && flight.frame.kind() == Some(Kind::Merge);
            merge = cluster.flights.iter().find(to_late).cloned();
            cluster.settle();
            cluster.pass(Duration::from_millis(50));
        }
        assert_eq!(cluster.copy(lost, &k).versions().len(), 1, "one owner has confirmed it");

        cluster.swap_disk(lost, Disk::default());
        cluster.lose = Box::new(|flight| flight.frame.kind() == Some(Kind::Hint));
        cluster.deliver(merge.expect("the loop ends with one"));
        cluster.settle();
        if broken.is_some() {
            assert_eq!(cluster.told_now(written).put().stored.copies.len(), 3);
            continue;
        }
        let told = cluster.told_now(written).failed();
        assert_eq!(told.code, FailureCode::QuorumNotMet);
        assert!(told.message.contains("2 of 3"), "{told}");
    }
}

/// A delete without a context that two owners coordinated, the second having read what the first had written: the read
/// that met both threw the past away with them. A write that replaces what is seen would lose its value the same way.
#[test]
fn delete_that_two_owners_coordinated_one_after_the_other_has_one_name() {
    let mut cluster = Cluster::new(3, 3, Durability::Os);
    let k = address("k");
    cluster.put(0, &PutRequest { w: 3, ..put_of(&k, 1, "v", &none()) }).put();
    let delete = delete_of(&k, 2);
    // The first owner's tombstone reaches the third only, and the client hears nothing.
    cluster.lose = Box::new(|flight| flight.to == 1 || flight.frame.kind() == Some(Kind::MergeReply));
    assert_eq!(cluster.put(0, &delete).failed().code, FailureCode::QuorumNotMet);
    cluster.lose = Box::new(|flight| flight.from == 0 || flight.to == 0);
    let retried = cluster.put(1, &delete).put();
    cluster.lose = Box::new(|_| false);
    for at in 0..3 {
        let read = cluster.get(at, &k, 2).got();
        assert!(read.versions.is_empty());
        let seen = Context::from_token(&read.token, &k, &cluster.view[0].token_keys).expect("a read of a deleted item");
        assert!(seen.covers(retried.dot), "n{} shows the past of what it says is deleted", at + 1);
    }
    let dots = |at: usize| cluster.copy(at, &k).versions().iter().map(|version| version.dot).collect::<Vec<_>>();
    assert!((0..3).all(|at| dots(at) == [retried.dot]), "one write, one name");
}

/// An owner has not reaped a deleted item yet when a new value is written elsewhere, and the clocks were set back
/// since: in a last-writer-wins table the tombstone had the later stamp, and the acknowledged value was gone.
#[test]
fn value_written_over_a_reaped_delete_wins_wherever_the_tombstone_still_is() {
    let mut cluster = Cluster::new(3, 3, Durability::Os);
    let k = table_address("latest", "k");
    cluster.put(0, &PutRequest { w: 3, ..put_of(&k, 1, "deleted", &none()) }).put();
    cluster.put(0, &PutRequest { w: 3, ..delete_of(&k, 2) }).put();
    // n3 is not told that it is over, and does not ask.
    cluster.lose = Box::new(|flight| match flight.frame.kind() {
        Some(Kind::Reap) => flight.to == 2,
        Some(Kind::Confirm) => flight.from == 2,
        _ => false,
    });
    let mut minutes = 0;
    while !cluster.copy(0, &k).is_empty() {
        cluster.pass(Duration::from_secs(60));
        quieten(&mut cluster);
        minutes += 1;
        assert!(minutes < 30, "it is never reaped");
    }
    cluster.lose = Box::new(|flight| flight.to == 2 && flight.frame.kind() != Some(Kind::Merge));
    assert!(cluster.copy(2, &k).is_dead() && !cluster.copy(2, &k).is_empty());
    turn_clocks(&mut cluster, -4);
    cluster.put(0, &PutRequest { w: 3, ..put_of(&k, 3, "new", &none()) }).put();
    cluster.lose = Box::new(|_| false);
    for at in 0..3 {
        assert_eq!(values(&cluster.get(at, &k, 3).got()), ["new"], "at n{}", at + 1);
    }
}

/// One owner lost its disk, and the disk of the only other one that has the write fails for some seconds: compared with
/// that, the first counted again, and a read of it and of the third was told that there is nothing.
#[test]
fn replica_that_lost_its_disk_waits_for_what_another_cannot_read_for_a_moment() {
    let mut cluster = Cluster::new(3, 3, Durability::Os);
    let k = address("k");
    cluster.lose = Box::new(|flight| flight.to == 0 || flight.from == 0);
    cluster.put(1, &put_of(&k, 1, "v", &none())).put();
    cluster.crash(2);
    cluster.nodes[2].disk = Disk::default();
    let key = cluster.item_key(&k);
    cluster.nodes[1].disk.broken.push(key);
    cluster.lose = Box::new(|_| false);
    cluster.boot(2, true);
    for _ in 0..24 {
        cluster.pass(Duration::from_millis(500));
        cluster.settle();
    }
    assert_eq!(cluster.get(0, &k, 2).failed().code, FailureCode::QuorumNotMet, "nobody who counts can tell");
    cluster.nodes[1].disk.broken.clear();
    quieten(&mut cluster);
    quieten(&mut cluster);
    for at in 0..3 {
        assert_eq!(values(&cluster.get(at, &k, 2).got()), ["v"], "at n{}", at + 1);
    }
}

/// The first node of a client is busy, so the client asks the next one beside it, is told that its write is stored, and
/// writes or deletes again. Then the busy one gets to the first request, which it does not know yet: stamped with the
/// time of then, that write won over the later one for good, though all clocks agree. The same where the node was
/// stopped, and nobody can tell how long the request has lain in its socket.
#[test]
fn write_that_a_busy_node_finds_late_does_not_win_over_what_came_after_it() {
    for (deletes, stopped) in [(false, false), (true, false), (false, true), (true, true)] {
        let mut cluster = Cluster::new(3, 3, Durability::Os);
        let k = table_address("latest", "k");
        let first = put_of(&k, 1, "first", &none());
        let arrived = cluster.now.instant;
        let inbox = Rc::new(RefCell::new(Vec::new()));
        let waiting = inbox.clone();
        cluster.lose = Box::new(move |flight| {
            waiting.borrow_mut().extend((flight.to == 2).then(|| flight.clone()));
            flight.to == 2
        });
        let told = cluster.put(0, &first).put();
        cluster.pass(Duration::from_millis(20));
        let second = match deletes {
            true => PutRequest { token: told.token, want: Want::Delete, ..delete_of(&k, 2) },
            false => put_of(&k, 2, "second", &told.token),
        };
        cluster.put(0, &second).put();
        cluster.pass(Duration::from_millis(20));
        cluster.lose = Box::new(|_| false);
        let mut body = Vec::new();
        first.encode(&mut body);
        let arrived = if stopped { cluster.now.instant } else { arrived };
        cluster.late_request(2, arrived, Kind::Put, body);
        cluster.flights.extend(inbox.borrow_mut().drain(..));
        cluster.settle();
        quieten(&mut cluster);
        let expected: &[&str] = if deletes { &[] } else { &["second"] };
        for at in 0..3 {
            assert_eq!(values(&cluster.get(at, &k, 3).got()), expected, "at n{}, deletes: {deletes}", at + 1);
        }
    }
}

/// The same of a delete without a context, where the copies for the late node are lost: it deleted what was written
/// after its client had been told that it is done.
#[test]
fn delete_without_a_context_that_a_node_finds_late_does_not_delete_what_came_after_it() {
    let mut cluster = Cluster::new(3, 3, Durability::Os);
    let k = address("k");
    cluster.put(0, &PutRequest { w: 3, ..put_of(&k, 1, "old", &none()) }).put();
    cluster.lose = Box::new(|flight| flight.to == 2);
    let delete = delete_of(&k, 2);
    let told = cluster.put(0, &delete).put();
    cluster.put(0, &put_of(&k, 3, "new", &told.token)).put();
    cluster.lose = Box::new(|_| false);
    cluster.ask_put(2, &delete);
    cluster.settle();
    quieten(&mut cluster);
    for at in 0..3 {
        assert_eq!(values(&cluster.get(at, &k, 3).got()), ["new"], "at n{}", at + 1);
    }
}

/// A node runs again on the disk that it had before an item was deleted and reaped. Its clock is as old, so it cannot
/// tell; and a read that was passed on to it may not be passed on again.
#[test]
fn rule_8_an_owner_on_an_old_disk_does_not_show_what_was_reaped_since() {
    let Place { mut cluster, k, owners, fallbacks } = five();
    cluster.put(owners[0], &put_of(&k, 1, "deleted", &none())).put();
    let old = cluster.nodes[owners[0]].disk.clone();
    cluster.put(owners[0], &delete_of(&k, 2)).put();
    quieten(&mut cluster);
    assert!((0..5).all(|at| cluster.copy(at, &k).is_empty()), "it is reaped");
    cluster.swap_disk(owners[0], old);
    let told = sloppy_get(&mut cluster, fallbacks[0], &k);
    assert_eq!(cluster.nodes[owners[0]].shard.as_ref().unwrap().counters().gets, 1, "it was asked");
    assert!(values(&told.got()).is_empty());
}

/// Two owners are back on old disks. The one passes a read on to the other, whose clock is as old as their copies.
#[test]
fn rule_8_two_owners_on_old_disks_do_not_show_what_was_reaped_since() {
    for broken in [None, Some(Broken::ShowUnjudged)] {
        let mut cluster = Cluster::new(5, 5, Durability::Os);
        let k = address("k");
        cluster.put(0, &PutRequest { w: 5, ..put_of(&k, 1, "deleted", &none()) }).put();
        let owners = cluster.owners(place(&cluster, &k).0);
        let old = [owners[0], owners[1]].map(usize::from).map(|at| (at, cluster.nodes[at].disk.clone()));
        cluster.put(0, &PutRequest { w: 5, ..delete_of(&k, 2) }).put();
        quieten(&mut cluster);
        assert!((0..5).all(|at| cluster.copy(at, &k).is_empty()), "it is reaped");
        let (asked, coordinator) = (old[0].0, old[1].0);
        for (at, disk) in old {
            cluster.swap_disk(at, disk);
        }
        cluster.break_rule(broken);
        let mut body = Vec::new();
        GetRequest { address: k, r: 3, strictness: Strictness::Sloppy }.encode(&mut body);
        let read = cluster.request(asked, Kind::Get, body);
        cluster.settle();
        assert_eq!(cluster.nodes[coordinator].shard.as_ref().unwrap().counters().gets, 1, "it was passed on");
        assert_eq!(values(&cluster.told_now(read).got()).is_empty(), broken.is_none());
    }
}

/// After an item was reaped, n2 has its tombstone again and n1 an old disk with its value. Those two are cut off from
/// each other, so n1 takes the clock of n3, which covers the tombstone's dot.
fn bring_back_old_disk(cluster: &mut Cluster, k: &Address, old: Disk, (last, tombstone): (Dot, Bytes)) {
    assert!((0..3).all(|at| cluster.copy(at, k).is_empty()), "it is reaped");

    let place = place(cluster, k);
    cluster.crash(1);
    cluster.nodes[1].disk.items.insert(place, tombstone);
    cluster.boot(1, false);
    cluster.swap_disk(0, old);
    cluster.lose = Box::new(|flight| flight.from + flight.to == 1);
    quieten(cluster);
    assert!(clock(cluster, 0, k).covers(last) && !cluster.copy(0, k).is_dead(), "it has the clock of n3");
}

/// An owner on an old disk has a last write, and the clock of one that has reaped its tombstone. A third has that
/// still.
#[test]
fn rule_8_a_last_write_on_an_old_disk_gives_way_to_a_tombstone_that_a_borrowed_clock_covers() {
    let mut cluster = Cluster::new(3, 3, Durability::Os);
    let k = table_address("latest", "k");
    cluster.put(0, &put_of(&k, 1, "deleted", &none())).put();
    quieten(&mut cluster);
    let old = cluster.nodes[0].disk.clone();
    let last = cluster.put(1, &delete_of(&k, 2)).put().dot;
    let tombstone = cluster.nodes[1].disk.items[&place(&cluster, &k)].clone();
    cluster.now.wall = WallTime::from_millis(cluster.now.wall.as_millis() + 3_600_000);
    exchange_for_long(&mut cluster);
    bring_back_old_disk(&mut cluster, &k, old, (last, tombstone));
    // No round of reaping comes to its aid.
    cluster.lose = Box::new(|flight| flight.frame.kind() == Some(Kind::Confirm));
    exchange_for_long(&mut cluster);
    assert!(cluster.copy(0, &k).is_dead(), "{:?}", cluster.copy(0, &k));
    cluster.lose = Box::new(|_| false);
    exchange_for_long(&mut cluster);
    assert!((0..3).all(|at| cluster.copy(at, &k).is_empty()), "it is reaped again");
}

/// An owner on an old disk has another one's clock, and still the value that was deleted and reaped. A tombstone that
/// not everybody has reaped yet is obsolete by that clock; but it was not that value that replaced it, and whoever
/// heard so would take the value back.
#[test]
fn rule_8_a_value_on_an_old_disk_replaces_no_tombstone_that_a_borrowed_clock_covers() {
    let mut cluster = Cluster::new(3, 3, Durability::Os);
    let k = address("k");
    cluster.put(0, &put_of(&k, 1, "deleted", &none())).put();
    quieten(&mut cluster);
    let old = cluster.nodes[0].disk.clone();
    cluster.put(0, &delete_of(&k, 2)).put();
    quieten(&mut cluster);
    cluster.put(1, &put_of(&k, 3, "later", &none())).put();
    let last = cluster.put(1, &delete_of(&k, 4)).put().dot;
    let tombstone = cluster.nodes[1].disk.items[&place(&cluster, &k)].clone();
    quieten(&mut cluster);
    bring_back_old_disk(&mut cluster, &k, old, (last, tombstone));
    // It compares itself with n2 before n2 does, and before either asks whether the item may go.
    cluster.lose = Box::new(|Flight { from, frame, .. }| match frame.kind() {
        Some(Kind::Compare) => *from != 0,
        kind => kind == Some(Kind::Confirm),
    });
    quieten(&mut cluster);
    cluster.lose = Box::new(|_| false);
    quieten(&mut cluster);
    assert!((0..3).all(|at| cluster.copy(at, &k).is_dead()), "{:?}", cluster.copy(1, &k));
}

/// A late retry hears of a delete that is reaped before the retry goes on. It left a past without versions with every
/// owner, over which a last-writer-wins table took back what had been deleted.
#[test]
fn retry_that_heard_of_what_was_reaped_since_leaves_nothing_behind() {
    let mut cluster = Cluster::new(3, 3, Durability::Os);
    let k = table_address("latest", "k");
    let first = PutRequest { w: 3, ..put_of(&k, 1, "deleted", &none()) };
    cluster.put(0, &first).put();
    cluster.put(0, &PutRequest { w: 3, ..delete_of(&k, 2) }).put();

    cluster.budget_ms = 60_000;
    let retry = cluster.ask_put(2, &first);
    let is_answer = |flight: &Flight| flight.frame.kind() == Some(Kind::Consulted);
    while !cluster.flights.iter().any(is_answer) {
        let asked = cluster.flights.pop_front().expect("it asks before it writes");
        cluster.deliver(asked);
    }
    let answers: Vec<Flight> = cluster.flights.drain(..).collect();
    let correlation = answers[0].frame.header.correlation;
    cluster.lose = Box::new(move |flight| flight.frame.header.correlation == correlation);
    // There the last stamp wins, so nothing is reaped before all clocks have passed it.
    turn_clocks(&mut cluster, 11);
    quieten(&mut cluster);
    quieten(&mut cluster);
    assert!((0..3).all(|at| cluster.copy(at, &k).is_empty()), "it is reaped");

    cluster.lose = Box::new(|_| false);
    cluster.flights.extend(answers);
    cluster.settle();
    cluster.told_now(retry).put();
    assert!((0..3).all(|at| cluster.copy(at, &k).is_empty()), "{:?}", cluster.copy(0, &k));
}

/// An owner that has lost a value calls it obsolete, and is given it back whatever its clock says. When that word came
/// late the value was given back all the same, after it had been deleted and reaped.
#[test]
fn rule_8_a_value_that_was_deleted_meanwhile_is_not_given_back_to_who_has_lost_it() {
    for is_deleted in [false, true] {
        let mut cluster = Cluster::new(3, 3, Durability::Os);
        let k = address("k");
        cluster.put(0, &PutRequest { w: 3, ..put_of(&k, 1, "v", &none()) }).put();
        quieten(&mut cluster);
        cluster.crash(2);
        let lost = place(&cluster, &k);
        cluster.nodes[2].disk.items.remove(&lost);
        cluster.boot(2, false);
        let late = Rc::new(RefCell::new(Vec::new()));
        let caught = late.clone();
        cluster.lose = Box::new(move |flight| {
            let is_late = flight.from == 2 && flight.frame.kind() == Some(Kind::ConfirmReply);
            caught.borrow_mut().extend(is_late.then(|| flight.clone()));
            is_late
        });
        for _ in 0..1_000 {
            if late.borrow().is_empty() {
                cluster.pass(Duration::from_millis(100));
                cluster.settle();
            }
        }
        let late = late.borrow_mut().pop().expect("n3 is asked about what it has refused");
        if is_deleted {
            cluster.put(0, &PutRequest { w: 3, ..delete_of(&k, 2) }).put();
        }
        cluster.lose = Box::new(|_| false);
        cluster.deliver(late);
        cluster.settle();
        assert_eq!(cluster.nodes[2].shard.as_ref().unwrap().counters().taken_back, u64::from(!is_deleted));
    }
}

/// A hint comes after its keeper has said that it has none, and the delete is reaped. An owner that cannot read its
/// own copy hears the hint beside another owner's nothing, or beside another hint.
#[test]
fn rule_8_an_owner_that_cannot_read_its_copy_does_not_show_a_hint_of_what_was_reaped() {
    for (away, broken) in [(1, None), (2, None), (1, Some(Broken::ShowBesideUnreadable))] {
        let Place { mut cluster, k, owners, fallbacks } = five();
        cluster.crash(owners[2]);
        let written = cluster.ask_put(owners[0], &sloppy(&k, 1, "deleted", &none()));
        let late = caught(&cluster, Kind::Hint, fallbacks[0]);
        cluster.settle();
        cluster.told_now(written).put();
        cluster.boot(owners[2], false);
        quieten(&mut cluster);
        cluster.put(owners[0], &delete_of(&k, 2)).put();
        quieten(&mut cluster);
        assert!((0..5).all(|at| cluster.copy(at, &k).is_empty()), "it is reaped");

        owners[3 - away..].iter().for_each(|at| cluster.crash(*at));
        for to in fallbacks {
            cluster.deliver(Flight { to, ..late.clone() });
        }
        let key = cluster.item_key(&k);
        cluster.nodes[owners[0]].disk.broken.push(key);
        cluster.break_rule(broken);
        let told = sloppy_get(&mut cluster, owners[0], &k);
        match broken {
            None => assert_eq!(told.failed().code, FailureCode::Unreadable, "{away} away"),
            Some(_) => assert_eq!(values(&told.got()), ["deleted"]),
        }
    }
}
