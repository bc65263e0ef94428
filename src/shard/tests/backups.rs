//! Rule 8, with old disks: what was deleted and reaped since they were copied stays gone.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::replica::ItemKey;
use quorate_protocol::types::{Address, Durability, Strictness, WallTime};
use quorate_protocol::wire::{Body, GetRequest, Kind, PutRequest};

use super::anti_entropy::{assert_equal, exchange, place, put, shard, three};
use super::cluster::{Cluster, Disk, Told, address, put_of, table_address};
use super::reaping::{counters, delete, exchange_for_long, is_stored};

#[test]
fn rule_8_an_old_backup_does_not_bring_back_what_was_deleted_and_reaped() {
    let mut cluster = three(Durability::Os);
    let k = address("k");
    put(&mut cluster, 0, &k, 1, "v");
    let backup = cluster.nodes[2].disk.clone();
    delete(&mut cluster, 0, &k, 2);
    exchange(&mut cluster);
    cluster.swap_disk(2, backup);
    assert!(is_stored(&cluster, 2, &k));
    for at in 0..3 {
        assert!(cluster.get(at, &k, 2).got().versions.is_empty(), "n{} shows what was deleted", at + 1);
    }
    exchange(&mut cluster);
    assert!(!is_stored(&cluster, 2, &k));
    assert_eq!(counters(&cluster, 2).dropped_obsolete, 1);
    assert!(!shard(&cluster, 2).is_unverified());
    assert_equal(&cluster, &[k]);
}

/// Lets time pass, and says when a read at a node showed something meanwhile.
fn shown_for(cluster: &mut Cluster, at: usize, address: &Address, steps: u64) -> Vec<Duration> {
    let mut shown = Vec::new();
    for step in 0..steps {
        cluster.pass(Duration::from_millis(50));
        cluster.settle();
        let mut body = Vec::new();
        GetRequest { address: address.clone(), r: 2, strictness: Strictness::Sloppy }.encode(&mut body);
        let asked = cluster.request(at, Kind::Get, body);
        cluster.settle();
        if let Told::Got(reply) = cluster.told_now(asked)
            && !reply.versions.is_empty()
        {
            shown.push(Duration::from_millis(50) * u32::try_from(step).unwrap());
        }
    }
    shown
}

/// A value that was deleted and reaped, and the disks of the last nodes as they were before.
fn deleted_and_reaped(backups: usize) -> (Cluster, Address, Vec<Disk>) {
    let mut cluster = three(Durability::Os);
    let k = address("k");
    cluster.put(0, &PutRequest { w: 3, ..put_of(&k, 1, "deleted", &Bytes::new()) }).put();
    let backups = cluster.nodes[3 - backups..].iter().map(|node| node.disk.clone()).collect();
    delete(&mut cluster, 0, &k, 2);
    exchange(&mut cluster);
    exchange(&mut cluster);
    assert!((0..3).all(|at| !is_stored(&cluster, at, &k)));
    (cluster, k, backups)
}

/// The owner that is away cannot be asked about what the old disk has. Three such rounds were taken for an answer, and
/// when it came back the old disk was believed for a while.
#[test]
fn rule_8_an_old_backup_is_not_believed_because_an_owner_was_away() {
    let (mut cluster, k, mut backups) = deleted_and_reaped(1);
    cluster.crash(2);
    cluster.crash(1);
    cluster.nodes[2].disk = backups.remove(0);
    cluster.boot(2, true);
    exchange(&mut cluster);
    cluster.boot(1, false);
    let shown = shown_for(&mut cluster, 2, &k, 400);
    assert!(shown.is_empty(), "what was deleted is shown {} times, first after {:?}", shown.len(), shown[0]);
    assert!(!shard(&cluster, 2).is_unverified());
}

/// Many tombstones wait to be reaped: what others refused of the old disk found no room among them, and nobody
/// remembered that it was refused.
#[test]
fn rule_8_an_old_backup_is_not_believed_because_there_is_much_to_reap() {
    let (mut cluster, k, mut backups) = deleted_and_reaped(1);
    cluster.swap_disk(2, backups.remove(0));
    let partition = place(&cluster, &k).0;
    let elsewhere = (0..100).map(|at| place(&cluster, &address(&format!("x{at}"))).0).find(|other| *other != partition);
    let elsewhere = elsewhere.expect("there are eight partitions");
    let tombstones: Vec<ItemKey> = (0..16_384)
        .map(|at| ItemKey::from_bytes(place(&cluster, &address(&format!("t{at}"))).1).expect("an item key"))
        .collect();
    for round in 0..15 {
        let now = cluster.now.instant;
        let queue = &mut cluster.nodes[2].shard.as_mut().unwrap().held.reapable;
        for key in &tombstones {
            queue.note(now, elsewhere, key, 0);
        }
        let shown = shown_for(&mut cluster, 2, &k, 40);
        assert!(shown.is_empty(), "what was deleted is shown {} times in round {round}", shown.len());
    }
    assert!(!shard(&cluster, 2).is_unverified());
}

/// Each of the two was no witness for the other, so neither dropped what the third knows to be deleted; and after a
/// while both were believed.
#[test]
fn rule_8_two_old_backups_do_not_bring_back_what_the_third_owner_knows_to_be_deleted() {
    let (mut cluster, k, backups) = deleted_and_reaped(2);
    for (at, backup) in [1, 2].into_iter().zip(backups) {
        cluster.crash(at);
        cluster.nodes[at].disk = backup;
    }
    cluster.boot(1, true);
    cluster.boot(2, true);
    exchange_for_long(&mut cluster);
    for at in 0..3 {
        assert!(cluster.get(at, &k, 2).got().versions.is_empty(), "n{} shows what was deleted", at + 1);
        assert!(!shard(&cluster, at).is_unverified());
    }
    assert_equal(&cluster, &[k]);
}

/// A backup that holds a tombstone is no reason to keep it.
#[test]
fn rule_8_an_old_backup_with_the_tombstone_is_reaped_again() {
    let mut cluster = three(Durability::Os);
    let k = address("k");
    put(&mut cluster, 0, &k, 1, "v");
    delete(&mut cluster, 0, &k, 2);
    let backup = cluster.nodes[2].disk.clone();
    exchange(&mut cluster);
    cluster.swap_disk(2, backup);
    exchange(&mut cluster);
    assert!((0..3).all(|at| !is_stored(&cluster, at, &k)));
    assert_equal(&cluster, &[k]);
}

/// The clocks were ahead when a last write was deleted and reaped, and were set right since. An old disk with that
/// tombstone waited until they were there again before it asked anybody: nobody believed it, and no move ended.
#[test]
fn rule_8_an_old_tombstone_of_a_clock_that_was_ahead_is_dropped_at_once() {
    let mut cluster = three(Durability::Os);
    let k = table_address("latest", "k");
    put(&mut cluster, 0, &k, 1, "v");
    delete(&mut cluster, 0, &k, 2);
    let backup = cluster.nodes[2].disk.clone();
    cluster.now.wall = WallTime::from_millis(cluster.now.wall.as_millis() + 3_600_000);
    exchange_for_long(&mut cluster);
    assert!((0..3).all(|at| !is_stored(&cluster, at, &k)));
    cluster.now.wall = WallTime::from_millis(cluster.now.wall.as_millis() - 3_600_000);
    cluster.swap_disk(2, backup);
    exchange(&mut cluster);
    assert!(!is_stored(&cluster, 2, &k) && !shard(&cluster, 2).is_unverified());
    assert_eq!(counters(&cluster, 2).dropped_obsolete, 1);
}
