//! Hints that cannot go home: what they hold is not lost, and what was deleted goes all the same.

use bytes::Bytes;
use quorate_protocol::replica::{ItemKey, KeyKind};
use quorate_protocol::types::{Address, NodeId};
use quorate_protocol::wire::{Body, Frame, Header, HoldRequest, Kind, PutRequest};

use super::anti_entropy::{exchange, place, shard};
use super::cluster::{Cluster, Flight, values};
use super::hinted_handoff::{Place, five, hints, quieten, sloppy};
use super::reaping::{counters, delete_of};
use super::rebalance::{hear, settle, three_of, want};
use crate::Why;

/// What a disk does to a record: all hints of a node have a flipped bit. How many there are.
fn rot_hints(cluster: &mut Cluster, at: usize) -> usize {
    let mut rotten = 0;
    for ((_, key), record) in &mut cluster.nodes[at].disk.items {
        if key.first() == Some(&(KeyKind::Hint as u8)) {
            let mut bytes = record.to_vec();
            *bytes.last_mut().unwrap() ^= 1;
            *record = bytes.into();
            rotten += 1;
        }
    }
    rotten
}

/// Damaged hints that a node has kept aside.
fn aside(cluster: &Cluster, at: usize) -> usize {
    let lost = KeyKind::LostHint as u8;
    cluster.nodes[at].disk.items.keys().filter(|(_, key)| key.first() == Some(&lost)).count()
}

fn is_gone(cluster: &Cluster, owners: &[usize], address: &Address) -> bool {
    let key = cluster.item_key(address);
    owners.iter().all(|at| cluster.nodes[*at].disk.items.keys().all(|(_, stored)| *stored != key))
}

fn delete(cluster: &mut Cluster, at: usize, address: &Address, id: u128) {
    let seen = cluster.get(at, address, 2).got().token;
    cluster.put(at, &delete_of(address, id, &seen)).put();
}

/// The tombstones of its partition stayed on all disks for ever.
#[test]
fn rule_8_a_rotten_hint_is_kept_aside_and_tombstones_are_reaped_without_it() {
    let Place { mut cluster, k, owners, fallbacks } = five();
    cluster.crash(owners[2]);
    cluster.put(owners[0], &sloppy(&k, 1, "old", &Bytes::new())).put();
    let keeper = fallbacks[0];
    assert_eq!(rot_hints(&mut cluster, keeper), 1);
    cluster.boot(owners[2], false);
    (0..2).for_each(|_| exchange(&mut cluster));
    assert_eq!(values(&cluster.get(owners[2], &k, 3).got()), ["old"], "its home has it from the other owners");
    assert_eq!((hints(&cluster), aside(&cluster, keeper)), (0, 1));
    assert_eq!(counters(&cluster, keeper).hints_damaged, 1);
    let told = cluster.nodes[keeper].shard.as_mut().unwrap().take_strays();
    let home = cluster.view[0].layout.nodes()[owners[2]];
    assert_eq!(told.iter().map(|stray| (stray.home, stray.why)).collect::<Vec<_>>(), [(home, Why::Damaged)]);

    delete(&mut cluster, owners[0], &k, 2);
    (0..3).for_each(|_| exchange(&mut cluster));
    assert!(is_gone(&cluster, &owners, &k));
    assert_eq!(shard(&cluster, keeper).hint_stock(), (0, 0));
    // Its keeper starts again, and it is still not counted.
    cluster.crash(keeper);
    cluster.boot(keeper, false);
    assert_eq!(shard(&cluster, keeper).hint_stock().0, 0);
}

/// Rule 1: the names that were minted over a hint are gone with it, and must not be given to other writes.
#[test]
fn rule_1_a_stand_in_whose_hint_rotted_does_not_repeat_its_dots() {
    let Place { mut cluster, k, owners, fallbacks } = five();
    for at in &owners {
        cluster.crash(*at);
    }
    let first = cluster.put(fallbacks[0], &sloppy(&k, 1, "first", &Bytes::new())).put();
    rot_hints(&mut cluster, fallbacks[0]);
    // Whoever meets the damage is refused, or passed on; the next one finds an empty place.
    let second = (0..3).find_map(|_| match cluster.put(fallbacks[0], &sloppy(&k, 2, "second", &Bytes::new())) {
        super::cluster::Told::Put(reply) => Some(reply),
        _ => None,
    });
    assert_ne!(first.dot.actor(), second.expect("it stands in again").dot.actor());
    for at in &owners {
        cluster.boot(*at, false);
    }
    (0..3).for_each(|_| exchange(&mut cluster));
    assert_eq!(values(&cluster.get(owners[0], &k, 3).got()), ["first", "second"], "the other stand-in has the first");
}

/// Its home owned nothing there when it was looked for, and again when it was found: it was given to itself, and then
/// removed (seed 4100001763).
#[test]
fn hint_whose_home_owns_its_partition_again_is_kept() {
    let Place { mut cluster, k, owners, fallbacks } = five();
    let (away, keeper) = (owners[2], fallbacks[0]);
    cluster.crash(away);
    cluster.put(owners[0], &sloppy(&k, 1, "kept", &Bytes::new())).put();
    assert_eq!(hints(&cluster), 1);
    cluster.lose =
        Box::new(move |flight| flight.frame.kind() == Some(Kind::Merge) && (flight.from, flight.to) == (keeper, away));
    cluster.boot(away, false);
    let first = cluster.view[0].layout.clone();
    let others: Vec<u16> = (0..5).filter(|at| usize::from(*at) != away).collect();
    // The page of strays is asked for, and takes its time.
    cluster.nodes[keeper].disk.holds_pages = true;
    want(&mut cluster, &others);
    settle(&mut cluster);
    let back = cluster.view[0].layout.back_to(&first, "ann").unwrap();
    (0..5).for_each(|at| hear(&mut cluster, at, &back));
    settle(&mut cluster);
    assert!(cluster.owners(place(&cluster, &k).0).contains(&u16::try_from(away).unwrap()));
    cluster.nodes[keeper].disk.holds_pages = false;
    cluster.turn(keeper);
    assert_eq!(hints(&cluster), 1, "it waits for its home");
}

/// While the page was on its way the home owned the partition for a while, and a second write was joined to the hint.
#[test]
fn old_page_of_strays_does_not_remove_a_newer_hint() {
    let Place { mut cluster, k, owners, fallbacks } = five();
    let (home, keeper, partition) = (owners[2], fallbacks[0], place(&cluster, &k).0);
    let move_to = |cluster: &mut Cluster, third: usize| {
        let mut nodes = [owners[0], owners[1], third].map(|at| u16::try_from(at).unwrap());
        nodes.sort_unstable();
        want(cluster, &nodes);
        settle(cluster);
        let holding = shard(cluster, owners[0]).holding(partition).clone();
        let header = Header::new(Kind::Hold, 1, 1_000, holding.name());
        let request = HoldRequest { partition, from: cluster.view[owners[0]].me, claim: None, holding };
        cluster.deliver(Flight { from: owners[0], to: keeper, frame: Frame::new(header, request.to_body()) });
        quieten(cluster);
    };
    let write = |cluster: &mut Cluster, id| {
        for at in [home, fallbacks[1]] {
            cluster.crash(at);
        }
        cluster.put(owners[0], &PutRequest { w: 3, ..sloppy(&k, id, "v", &Bytes::new()) }).put();
        for at in [home, fallbacks[1]] {
            cluster.boot(at, false);
        }
    };
    cluster.nodes[keeper].disk.holds_pages = true;
    write(&mut cluster, 1);
    move_to(&mut cluster, fallbacks[1]);
    let (id, range) = cluster.nodes[keeper].disk.pages.pop().unwrap();
    let page = cluster.nodes[keeper].disk.page(&range);
    move_to(&mut cluster, home);
    write(&mut cluster, 2);
    move_to(&mut cluster, fallbacks[1]);
    let (now, node) = (cluster.now, &mut cluster.nodes[keeper]);
    let newer = node.disk.hints().remove(0);
    node.shard.as_mut().unwrap().handle_hints(now, id, Ok(page), &mut node.disk);
    cluster.turn(keeper);
    assert!(cluster.nodes[keeper].disk.hints().contains(&newer));
    cluster.nodes[keeper].disk.holds_pages = false;
    (0..2).for_each(|_| quieten(&mut cluster));
    assert_eq!((hints(&cluster), shard(&cluster, keeper).hint_stock()), (0, (0, 0)));
}

/// A hint for a node that no roster knows, such as one of a directory that was copied: it blocked all reaping of the
/// cluster, and its write was lost.
#[test]
fn rule_8_a_hint_whose_home_is_no_member_goes_to_the_owners() {
    for with_owner in [false, true] {
        let Place { mut cluster, k, owners, fallbacks } = five();
        for at in &owners {
            cluster.crash(*at);
        }
        cluster.put(fallbacks[0], &sloppy(&k, 1, "kept", &Bytes::new())).put();
        let (key, record) = cluster.nodes[fallbacks[0]].disk.hints().remove(0);
        let (_, partition, item) = key.hint_parts().unwrap();
        for at in &fallbacks {
            cluster.crash(*at);
        }
        for node in &mut cluster.nodes {
            node.disk.items.retain(|(_, key), _| ItemKey::from_hint_bytes(key.clone()).is_none());
        }
        let keeper = if with_owner { owners[1] } else { fallbacks[0] };
        let stray = item.hinted(NodeId::new(999), partition).as_bytes().clone();
        cluster.nodes[keeper].disk.items.insert((partition, stray), record);
        (0..5).for_each(|at| cluster.boot(at, false));
        (0..3).for_each(|_| exchange(&mut cluster));
        assert_eq!(hints(&cluster), 0);
        assert_eq!(counters(&cluster, keeper).hints_adopted, 1);
        assert_eq!(values(&cluster.get(owners[0], &k, 3).got()), ["kept"]);
        delete(&mut cluster, owners[0], &k, 2);
        (0..3).for_each(|_| exchange(&mut cluster));
        assert!(is_gone(&cluster, &owners, &k), "with an owner: {with_owner}");
    }
}

/// That the record of an upload is reaped proves to the collector of objects that no manifest is on its way.
#[test]
fn record_of_an_upload_is_not_reaped_while_a_hint_waits_for_an_item_beside_it() {
    let mut cluster = three_of(4);
    let at = |sort: &'static str| Address::new("quorate.objects".into(), "bucket".into(), sort.into()).unwrap();
    let put = |cluster: &mut Cluster, put: PutRequest| {
        let id = cluster.request_of(0, Kind::Put, put.to_body().into(), Header::as_by_model);
        cluster.told_now(id).put()
    };
    cluster.crash(2);
    put(&mut cluster, PutRequest { w: 3, ..sloppy(&at("manifest"), 1, "v", &Bytes::new()) });
    cluster.lose = Box::new(|flight| flight.from == 3 && flight.frame.kind() == Some(Kind::Merge));
    cluster.boot(2, false);
    let record = put(&mut cluster, sloppy(&at("record"), 2, "v", &Bytes::new()));
    put(&mut cluster, delete_of(&at("record"), 3, &record.token));
    quieten(&mut cluster);
    assert!(!cluster.copy(0, &at("record")).is_empty());
    cluster.lose = Box::new(|_| false);
    (0..4).for_each(|_| quieten(&mut cluster));
    assert!(cluster.copy(0, &at("record")).is_empty());
}
