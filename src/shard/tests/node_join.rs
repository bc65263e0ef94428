//! Nodes that become owners: what they must have before they count, and what they must not bring along.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::replica::ItemKey;
use quorate_protocol::ring::{Charter, Seat, TableSettings};
use quorate_protocol::types::{Address, Durability, NodeId};
use quorate_protocol::version::ConflictPolicy;
use quorate_protocol::wire::{Kind, PutRequest};

use super::anti_entropy::{clock, place, rot, shard};
use super::cluster::{Cluster, address, put_of, table_address, values};
use super::hinted_handoff::{hints, quieten, sloppy};
use super::known_bugs::turn_clocks;
use super::reaping::{delete, delete_of};
use super::rebalance::{hear, owners, settle, three_of, want};
use crate::{Broken, Room, Space};

/// What it had no room for was taken for damage, and after 15 s for compared.
#[test]
fn node_whose_disk_is_full_does_not_take_a_partition_over() {
    let mut cluster = three_of(4);
    let k = address("k");
    cluster.put(0, &put_of(&k, 1, &"v".repeat(5_000), &Bytes::new())).put();
    cluster.nodes[3].shard.as_mut().unwrap().set_room(Room::Emergency, Space::default());
    want(&mut cluster, &[0, 1, 3]);
    (0..4).for_each(|_| quieten(&mut cluster));
    assert_eq!(owners(&cluster, 0, place(&cluster, &k).0), [0, 1, 2]);
    cluster.nodes[3].shard.as_mut().unwrap().set_room(Room::Plenty, Space::default());
    settle(&mut cluster);
    assert!(!cluster.copy(3, &k).is_empty());
}

/// How long it takes until nothing moves any more.
fn time_to_settle(cluster: &mut Cluster) -> Duration {
    let began = cluster.now.instant;
    settle(cluster);
    cluster.now.instant.since(began)
}

/// Seed 9310086076. Two damaged copies are never restored. Guest, newcomer and leaver each give them 15 s, and each
/// found out that these were over only when its back-off was, which had grown as long meanwhile.
#[test]
fn damage_holds_up_each_stage_of_a_move_no_longer_than_a_disk_is_waited_for() {
    let (mut cluster, k) = (three_of(4), address("k"));
    cluster.put(0, &put_of(&k, 1, "v", &Bytes::new())).put();
    quieten(&mut cluster);
    for at in 0..2 {
        rot(&mut cluster, at, &k);
        cluster.crash(at);
        cluster.boot(at, false);
    }
    want(&mut cluster, &[0, 1, 3]);
    let took = time_to_settle(&mut cluster);
    assert!((3 * 15..3 * 18).contains(&took.as_secs()), "{took:?}");
}

/// Seed 9310022851. An exchange with an owner in doubt does not count, and the next was up to 30 s later.
#[test]
fn move_goes_on_soon_after_the_doubt_of_an_owner_has_ended() {
    let mut cluster = three_of(4);
    cluster.lose = Box::new(|flight| (flight.from, flight.to) == (0, 1));
    cluster.crash(0);
    cluster.boot(0, true);
    want(&mut cluster, &[0, 1, 3]);
    quieten(&mut cluster);
    assert!(shard(&cluster, 0).is_unverified());
    cluster.lose = Box::new(|_| false);
    cluster.peer(0, 1, false);
    cluster.peer(0, 1, true);
    let took = time_to_settle(&mut cluster);
    assert!(took < Duration::from_secs(8), "{took:?}");
}

#[test]
fn pause_stops_the_copying_and_resume_goes_on_with_it() {
    let mut cluster = three_of(4);
    let keys: Vec<_> = (0..40).map(|at| address(&format!("k{at}"))).collect();
    for (id, key) in (1..).zip(&keys) {
        cluster.put(0, &put_of(key, id, "v", &Bytes::new())).put();
    }
    want(&mut cluster, &[0, 1, 3]);
    for (paused, filled) in [(true, 0), (false, 40)] {
        let layout = cluster.view[0].layout.with_pause(paused, "ann").unwrap();
        (0..4).for_each(|at| hear(&mut cluster, at, &layout));
        quieten(&mut cluster);
        assert_eq!(shard(&cluster, 3).counters().items_filled, filled);
    }
}

/// What it agreed on as a guest, before or after the fsync, was taken for the last exchange of one that leaves (H9).
#[test]
fn guest_that_is_wanted_no_more_is_compared_anew_before_it_drops_its_copy() {
    for hold_fsync in [false, true] {
        let (mut cluster, k) = (Cluster::new(4, 3, Durability::Sync), address("k"));
        want(&mut cluster, &[0, 1, 2]);
        settle(&mut cluster);
        cluster.put(0, &put_of(&k, 1, "v", &Bytes::new())).put();
        let before = cluster.view[0].layout.clone();
        cluster.nodes[3].hold_fsync = hold_fsync;
        cluster.lose = Box::new(|flight| flight.frame.kind() == Some(Kind::Hold));
        want(&mut cluster, &[0, 1, 3]);
        quieten(&mut cluster);
        cluster.lose = Box::new(|flight| flight.from == 3);
        let undone = cluster.view[0].layout.back_to(&before, "ann").unwrap();
        (0..4).for_each(|at| hear(&mut cluster, at, &undone));
        cluster.nodes[3].hold_fsync = false;
        cluster.fsync(3);
        quieten(&mut cluster);
        assert!(!cluster.copy(3, &k).is_empty(), "fsync held: {hold_fsync}");
        cluster.lose = Box::new(|_| false);
        settle(&mut cluster);
        assert!(cluster.nodes[3].disk.partitions.is_empty());
    }
}

/// n4 copies what there is as a guest, and is compared with nobody.
fn copy_as_guest(cluster: &mut Cluster) {
    cluster.lose = Box::new(|flight| flight.from == 3 && flight.frame.kind() == Some(Kind::Compare));
    want(cluster, &[0, 1, 3]);
    quieten(cluster);
}

/// Nobody asks a guest what it has before something is reaped.
pub(super) fn reap_behind_guest(cluster: &mut Cluster, k: &Address) {
    copy_as_guest(cluster);
    delete(cluster, 0, k, 99);
    quieten(cluster);
    assert!((0..3).all(|at| cluster.copy(at, k).is_empty()) && !cluster.copy(3, k).is_dead());
}

/// n3 is in doubt for 35 s, or keeps a hint. After three rounds without an answer the guest was believed.
fn guest_drops_before_it_owns(keeps_hint: bool) {
    let (mut cluster, k) = (three_of(4), address("k"));
    let partition = place(&cluster, &k).0;
    cluster.put(0, &put_of(&k, 1, "deleted", &Bytes::new())).put();
    reap_behind_guest(&mut cluster, &k);
    cluster.crash(2);
    if keeps_hint {
        let hint = ItemKey::from_bytes(cluster.item_key(&k)).unwrap().hinted(NodeId::new(1), partition);
        let record = cluster.copy(3, &k).to_record();
        cluster.nodes[2].disk.items.insert((partition, hint.as_bytes().clone()), record);
        cluster.nodes[2].disk.holds_pages = true;
    }
    cluster.boot(2, !keeps_hint);
    for step in 0..400 {
        cluster.lose =
            Box::new(move |flight| step < 140 && flight.from == 2 && flight.frame.kind() == Some(Kind::Compare));
        cluster.pass(Duration::from_millis(250));
        cluster.settle();
        assert!(cluster.copy(3, &k).is_empty() || owners(&cluster, 3, partition) == [0, 1, 2]);
    }
    settle(&mut cluster);
    assert!((0..4).all(|at| cluster.copy(at, &k).is_empty()));
}

#[test]
fn guest_does_not_take_over_with_a_reaped_value_of_which_an_owner_was_unsure_for_long() {
    guest_drops_before_it_owns(false);
}

#[test]
fn guest_drops_a_reaped_value_though_an_owner_keeps_a_hint() {
    guest_drops_before_it_owns(true);
}

/// A read that failed was counted as a round in which the owners had spoken for the value (seed 9630015033).
#[test]
fn guest_does_not_take_over_with_a_reaped_value_that_it_could_not_read_for_a_while() {
    let (mut cluster, k) = (three_of(4), address("k"));
    let (partition, key) = (place(&cluster, &k).0, cluster.item_key(&k));
    cluster.put(0, &put_of(&k, 1, "deleted", &Bytes::new())).put();
    reap_behind_guest(&mut cluster, &k);
    for step in 0..500 {
        cluster.lose =
            Box::new(move |flight| step < 320 && flight.from == 3 && flight.frame.kind() == Some(Kind::Confirm));
        cluster.nodes[3].disk.broken = (80..320).contains(&step).then(|| key.clone()).into_iter().collect();
        cluster.pass(Duration::from_millis(250));
        cluster.settle();
        assert!(cluster.copy(3, &k).is_empty() || owners(&cluster, 3, partition) == [0, 1, 2], "at {step}");
    }
    settle(&mut cluster);
    assert!((0..4).all(|at| cluster.copy(at, &k).is_empty()));
}

/// Only the guest's log knew that a late retry was a twin. To the owners its reaped value had replaced that: they took
/// it for a write that their disks had lost (seed 9310095077).
#[test]
fn guest_that_knows_a_twin_does_not_bring_a_reaped_value_back() {
    let (mut cluster, k) = (three_of(4), address("k"));
    let retried = put_of(&k, 1, "retried", &Bytes::new());
    let first = cluster.put(0, &retried).put();
    cluster.put(1, &put_of(&k, 2, "deleted", &Bytes::new())).put();
    reap_behind_guest(&mut cluster, &k);
    turn_clocks(&mut cluster, 20);
    cluster.put(2, &put_of(&k, 3, "new", &first.token)).put();
    assert_ne!(cluster.put(2, &retried).put().dot, first.dot, "the owners have forgotten it");
    cluster.lose = Box::new(|_| false);
    settle(&mut cluster);
    let shown = values(&cluster.get(0, &k, 3).got());
    assert!(shown.contains(&"new".to_owned()) && !shown.contains(&"deleted".to_owned()), "{shown:?}");
}

/// The delete was reaped at once, and the guest's value won by its stamp (seed 9310035968).
#[test]
fn last_write_that_was_deleted_while_its_table_kept_siblings_does_not_beat_a_later_one() {
    let (mut cluster, k) = (three_of(4), table_address("latest", "k"));
    let turn_table = |cluster: &mut Cluster, conflicts| {
        let (view, settings) = (cluster.view[0].clone(), TableSettings { conflicts, ..TableSettings::default() });
        let tables = view.tables().change(k.table(), Some(settings), "ann", cluster.now.wall).unwrap();
        let charter = Charter::new(view.register.clone(), view.layout.clone()).unwrap().with_tables(tables);
        for at in 0..4 {
            cluster.view[at] = Arc::new(cluster.view[at].following(&charter));
            hear(cluster, at, &view.layout);
        }
    };
    cluster.put(0, &put_of(&k, 1, "deleted", &Bytes::new())).put();
    copy_as_guest(&mut cluster);
    turn_table(&mut cluster, ConflictPolicy::Siblings);
    delete(&mut cluster, 0, &k, 2);
    quieten(&mut cluster);
    turn_table(&mut cluster, ConflictPolicy::LastWriterWins);
    turn_clocks(&mut cluster, -4);
    cluster.put(1, &put_of(&k, 3, "new", &Bytes::new())).put();
    cluster.lose = Box::new(|_| false);
    settle(&mut cluster);
    assert_eq!(values(&cluster.get(0, &k, 3).got()), ["new"]);
}

#[test]
fn value_that_was_reaped_while_a_guest_copied_it_does_not_come_back_with_one_old_owner_away() {
    let mut cluster = three_of(4);
    let k = address("k");
    cluster.put(0, &put_of(&k, 1, "deleted", &Bytes::new())).put();
    reap_behind_guest(&mut cluster, &k);
    cluster.crash(2);
    cluster.lose = Box::new(|_| false);
    settle(&mut cluster);
    assert_eq!(owners(&cluster, 0, place(&cluster, &k).0), [0, 1, 3]);
    assert!((0..4).all(|at| cluster.copy(at, &k).is_empty()), "{:?}", cluster.copy(3, &k));
}

/// The client of a write that was replaced long ago repeats it, to a node that was no owner then.
#[test]
fn late_retry_at_a_new_owner_is_known_also_in_a_lww_table_and_after_a_delete() {
    let latest = table_address("latest", "k");
    for (k, left) in
        [(address("k"), &["second"][..]), (latest.clone(), &["second"]), (address("k"), &[]), (latest, &[])]
    {
        let mut cluster = three_of(4);
        let first = put_of(&k, 1, "first", &Bytes::new());
        let written = cluster.put(0, &first).put();
        let next = left.first().map_or(delete_of(&k, 2, &written.token), |value| put_of(&k, 2, value, &written.token));
        cluster.put(0, &next).put();
        want(&mut cluster, &[3, 1, 2]);
        settle(&mut cluster);
        assert_eq!(cluster.put(3, &first).put().dot, written.dot, "it is the same write of {k:?}");
        assert_eq!(values(&cluster.get(3, &k, 2).got()), left);
    }
}

/// Each side has half of every crew. Were that enough, each would settle a crew of its own.
#[test]
fn two_administrators_in_two_network_partitions_lose_nothing_with_two_and_with_four_copies() {
    for copies in [2_u8, 4] {
        let (nodes, k) = (2 * u16::from(copies), address("k"));
        let mut cluster = Cluster::new(nodes, copies, Durability::Os);
        want(&mut cluster, &(0..nodes / 2).collect::<Vec<_>>());
        settle(&mut cluster);
        cluster.put(0, &put_of(&k, 1, "v", &Bytes::new())).put();
        let all = 0..usize::from(nodes);
        let link = |cluster: &mut Cluster, up| {
            for (a, b) in all.clone().flat_map(|a| all.clone().map(move |b| (a, b))).filter(|(a, b)| a % 2 != b % 2) {
                cluster.peer(a, b, up);
            }
        };
        link(&mut cluster, false);
        let seat = |at: u16| Seat { node: NodeId::new(u128::from(at) + 1), zone: String::new(), weight: 1 };
        let of = |side| cluster.view[0].layout.next((side..nodes).step_by(2).map(seat).collect(), Vec::new(), "ann");
        let layouts = [of(0).unwrap(), of(1).unwrap()];
        all.clone().for_each(|at| hear(&mut cluster, at, &layouts[at % 2]));
        (0..4).for_each(|_| quieten(&mut cluster));
        let partition = place(&cluster, &k).0;
        assert_eq!(shard(&cluster, 0).holding(partition).settled(), shard(&cluster, 1).holding(partition).settled());
        link(&mut cluster, true);
        let newest = layouts.iter().max_by_key(|layout| layout.id()).unwrap();
        all.clone().for_each(|at| hear(&mut cluster, at, newest));
        settle(&mut cluster);
        all.for_each(|at| assert_eq!(values(&cluster.get(at, &k, 2).got()), ["v"], "asked at n{}", at + 1));
    }
}

/// H13. Its first write lies in a hint for the first owner of before, where the second one does not look.
#[test]
fn second_write_of_a_stand_in_after_the_first_owner_changed_does_not_cover_its_first() {
    let mut cluster = three_of(7);
    let k = address("k");
    let alone = |cluster: &mut Cluster, id, value| {
        (0..6).for_each(|other| cluster.peer(6, other, false));
        let written = cluster.put(6, &PutRequest { w: 1, ..sloppy(&k, id, value, &Bytes::new()) }).put();
        (0..6).for_each(|other| cluster.peer(6, other, true));
        written
    };
    cluster.nodes[6].disk.holds_pages = true;
    cluster.get(6, &k, 2).got();
    let first = alone(&mut cluster, 1, "first");
    want(&mut cluster, &[3, 4, 5]);
    settle(&mut cluster);
    // Whoever reaps something of the partition tells every member who owns it.
    let mut beside = (0..99).map(|at| address(&format!("k{at}")));
    let beside = beside.find(|other| place(&cluster, other).0 == place(&cluster, &k).0).unwrap();
    let written = cluster.put(3, &put_of(&beside, 8, "v", &Bytes::new())).put();
    cluster.put(3, &delete_of(&beside, 9, &written.token)).put();
    quieten(&mut cluster);
    assert_eq!(owners(&cluster, 6, place(&cluster, &k).0), [3, 4, 5]);
    let second = alone(&mut cluster, 2, "second");
    assert_ne!(first.dot.actor(), second.dot.actor());
    cluster.put(3, &put_of(&k, 3, "third", &second.token)).put();
    cluster.nodes[6].disk.holds_pages = false;
    (0..2).for_each(|_| quieten(&mut cluster));
    assert_eq!(values(&cluster.get(3, &k, 2).got()), ["first", "third"]);
}

/// What a strict read shows while two crews own the item must be there when only the new one does.
#[test]
fn read_shows_nothing_that_it_could_store_with_the_old_crew_only() {
    for broken in [None, Some(Broken::StoreMergeOnOldCrewOnly)] {
        let mut cluster = three_of(6);
        let k = address("k");
        cluster.lose =
            Box::new(|flight| flight.to > 2 && matches!(flight.frame.kind(), Some(Kind::LogReply | Kind::Merge)));
        want(&mut cluster, &[3, 4, 5]);
        quieten(&mut cluster);
        assert_eq!(owners(&cluster, 0, place(&cluster, &k).0), [0, 1, 2, 3, 4, 5]);
        cluster.break_rule(broken);
        cluster.ask_put(0, &put_of(&k, 1, "v", &Bytes::new()));
        cluster.settle();
        let read = cluster.ask_get(0, &k, 2);
        cluster.settle();
        assert_eq!(cluster.told.remove(&read).map(|told| values(&told.got())).is_some(), broken.is_some());
    }
}

/// It gave nothing of an item that it had no room to join. And the move that was to relieve it waited for room.
#[test]
fn owner_whose_disk_is_full_gives_what_only_it_has() {
    let mut cluster = three_of(4);
    let (k, large) = (address("k"), "y".repeat(5_000));
    cluster.lose = Box::new(|flight| flight.from == 2 || flight.to == 2);
    cluster.put(2, &PutRequest { w: 1, ..put_of(&k, 1, "x", &Bytes::new()) }).put();
    cluster.put(0, &put_of(&k, 2, &large, &Bytes::new())).put();
    let disks: Vec<_> = cluster.nodes.iter().map(|node| node.disk.clone()).collect();
    for is_away in [true, false] {
        let mut cluster = three_of(4);
        (0..4).for_each(|at| cluster.crash(at));
        cluster.nodes.iter_mut().zip(&disks).for_each(|(node, disk)| node.disk = disk.clone());
        for at in [0, 1, 3] {
            cluster.boot(at, false);
        }
        want(&mut cluster, &[0, 1, 3]);
        if is_away {
            settle(&mut cluster);
            quieten(&mut cluster);
        }
        cluster.boot(2, false);
        cluster.nodes[2].shard.as_mut().unwrap().set_room(Room::Emergency, Space::default());
        settle(&mut cluster);
        assert_eq!(cluster.copy(3, &k).versions().len(), 2, "away: {is_away}");
    }
}

/// The full one stays an owner. Its clock must not cover what it had no room for, and who leaves must keep that.
#[test]
fn newcomer_takes_the_clock_of_a_full_owner_and_does_not_give_it_its_own() {
    let (mut cluster, k) = (three_of(4), address("k"));
    cluster.nodes[1].shard.as_mut().unwrap().set_room(Room::Emergency, Space::default());
    let large = cluster.put(0, &put_of(&k, 1, &"v".repeat(5_000), &Bytes::new())).put();
    let partition = place(&cluster, &k).0;
    cluster.lose = Box::new(|flight| flight.from == 1 && flight.frame.kind() == Some(Kind::Settled));
    want(&mut cluster, &[0, 1, 3]);
    (0..2).for_each(|_| quieten(&mut cluster));
    assert_eq!(owners(&cluster, 0, partition), [0, 1, 2], "not without its clock");
    cluster.lose = Box::new(|_| false);
    (0..3).for_each(|_| quieten(&mut cluster));
    assert_eq!(owners(&cluster, 0, partition), [0, 1, 3]);
    assert!(!clock(&cluster, 1, &k).covers(large.dot) && !cluster.copy(2, &k).is_empty());
    cluster.nodes[1].shard.as_mut().unwrap().set_room(Room::Plenty, Space::default());
    settle(&mut cluster);
    assert_eq!(cluster.copy(1, &k), cluster.copy(0, &k));
}

/// Its disk is from before the move. That it is to own the partition it hears from one who missed the end.
#[test]
fn rule_4_an_owner_that_never_caught_up_is_in_doubt_also_when_it_hears_of_the_move_step_by_step() {
    let mut cluster = three_of(4);
    let (k, backup) = (address("k"), cluster.nodes[3].disk.clone());
    let partition = place(&cluster, &k).0;
    cluster.lose = Box::new(|flight| flight.frame.kind() == Some(Kind::Log));
    want(&mut cluster, &[0, 1, 3]);
    quieten(&mut cluster);
    cluster.crash(2);
    cluster.lose = Box::new(|_| false);
    settle(&mut cluster);
    cluster.put(0, &put_of(&k, 1, "v", &Bytes::new())).put();
    cluster.crash(3);
    cluster.nodes[3].disk = backup;
    cluster.lose = Box::new(|flight| (flight.from < 2) != (flight.to < 2));
    (2..4).for_each(|at| cluster.boot(at, false));
    quieten(&mut cluster);
    assert_eq!(owners(&cluster, 3, partition), [0, 1, 2, 3]);
    cluster.lose = Box::new(|flight| matches!(flight.frame.kind(), Some(Kind::CompareReply | Kind::PageReply)));
    (0..2).for_each(|_| quieten(&mut cluster));
    assert_eq!(owners(&cluster, 3, partition), [0, 1, 3]);
    assert!(cluster.copy(3, &k).is_empty() && shard(&cluster, 3).is_unverified());
    cluster.lose = Box::new(|_| false);
    (0..2).for_each(|_| quieten(&mut cluster));
    assert!(!cluster.copy(3, &k).is_empty() && !shard(&cluster, 3).is_unverified());
}

/// It was taken out of the account by its delivery and by its adoption, and another hint was forgotten for it.
#[test]
fn hint_on_its_way_to_one_that_ceases_to_be_an_owner_is_counted_once() {
    let mut cluster = three_of(4);
    let k = address("k");
    cluster.crash(2);
    cluster.put(0, &PutRequest { w: 3, ..sloppy(&k, 1, "v", &Bytes::new()) }).put();
    cluster.boot(2, false);
    cluster.pass(Duration::from_millis(1));
    let mut delivered = None;
    while let Some(flight) = cluster.flights.pop_front() {
        match flight.to == 3 && flight.frame.kind() == Some(Kind::MergeReply) {
            true => delivered = Some(flight),
            false => cluster.deliver(flight),
        }
    }
    cluster.nodes[3].disk.holds_pages = true;
    want(&mut cluster, &[0, 1, 3]);
    while owners(&cluster, 3, place(&cluster, &k).0) != [0, 1, 3] {
        cluster.pass(Duration::from_millis(50));
        cluster.settle();
    }
    cluster.deliver(delivered.unwrap());
    assert_eq!((hints(&cluster), shard(&cluster, 3).hint_stock().0), (1, 1), "it is being adopted");
    cluster.nodes[3].disk.holds_pages = false;
    quieten(&mut cluster);
    assert_eq!((hints(&cluster), shard(&cluster, 3).hint_stock().0), (0, 0));
}
