//! I8, with old disks: what was deleted and reaped since they were copied stays gone.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::replica::ItemKey;
use quorate_protocol::types::{Address, Durability, Strictness, WallTime};
use quorate_protocol::wire::{Body, GetRequest, Kind, PutRequest};

use super::anti_entropy::{assert_converged, locate, put, run_exchanges, shard, three_nodes};
use super::cluster::{Response, TestCluster, TestDisk, address, put_request, table_address};
use super::reaping::{counters, delete, is_stored, run_exchanges_long};

#[test]
fn rule_8_an_old_backup_does_not_bring_back_what_was_deleted_and_reaped() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    put(&mut cluster, 0, &k, 1, "v");
    let backup = cluster.nodes[2].disk.clone();
    delete(&mut cluster, 0, &k, 2);
    run_exchanges(&mut cluster);
    cluster.swap_disk(2, backup);
    assert!(is_stored(&cluster, 2, &k));
    for at in 0..3 {
        assert!(cluster.get(at, &k, 2).unwrap_get().versions.is_empty(), "n{} shows what was deleted", at + 1);
    }
    run_exchanges(&mut cluster);
    assert!(!is_stored(&cluster, 2, &k));
    assert_eq!(counters(&cluster, 2).dropped_obsolete, 1);
    assert!(!shard(&cluster, 2).is_unverified());
    assert_converged(&cluster, &[k]);
}

/// Lets time pass, and says when a read at a node showed something meanwhile.
fn times_visible(cluster: &mut TestCluster, at: usize, address: &Address, steps: u64) -> Vec<Duration> {
    let mut visible = Vec::new();
    for step in 0..steps {
        cluster.advance(Duration::from_millis(50));
        cluster.deliver_all();
        let mut body = Vec::new();
        GetRequest { address: address.clone(), r: 2, strictness: Strictness::Sloppy }.encode(&mut body);
        let request_id = cluster.send_request(at, Kind::Get, body);
        cluster.deliver_all();
        if let Response::Get(reply) = cluster.wait_response(request_id)
            && !reply.versions.is_empty()
        {
            visible.push(Duration::from_millis(50) * u32::try_from(step).unwrap());
        }
    }
    visible
}

/// A value that was deleted and reaped, and the disks of the last nodes as they were before.
fn deleted_and_reaped(backups: usize) -> (TestCluster, Address, Vec<TestDisk>) {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    cluster.put(0, &PutRequest { w: 3, ..put_request(&k, 1, "deleted", &Bytes::new()) }).unwrap_put();
    let backups = cluster.nodes[3 - backups..].iter().map(|node| node.disk.clone()).collect();
    delete(&mut cluster, 0, &k, 2);
    run_exchanges(&mut cluster);
    run_exchanges(&mut cluster);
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
    run_exchanges(&mut cluster);
    cluster.boot(1, false);
    let visible = times_visible(&mut cluster, 2, &k, 400);
    assert!(visible.is_empty(), "what was deleted is shown {} times, first after {:?}", visible.len(), visible[0]);
    assert!(!shard(&cluster, 2).is_unverified());
}

/// Many tombstones wait to be reaped: what others refused of the old disk found no room among them, and nobody
/// remembered that it was refused.
#[test]
fn rule_8_an_old_backup_is_not_believed_because_there_is_much_to_reap() {
    let (mut cluster, k, mut backups) = deleted_and_reaped(1);
    cluster.swap_disk(2, backups.remove(0));
    let partition = locate(&cluster, &k).0;
    let elsewhere =
        (0..100).map(|at| locate(&cluster, &address(&format!("x{at}"))).0).find(|other| *other != partition);
    let elsewhere = elsewhere.expect("there are eight partitions");
    let tombstones: Vec<ItemKey> = (0..16_384)
        .map(|at| ItemKey::from_bytes(locate(&cluster, &address(&format!("t{at}"))).1).expect("an item key"))
        .collect();
    for round in 0..15 {
        let now = cluster.now.instant;
        let queue = &mut cluster.nodes[2].shard.as_mut().unwrap().local.reapable;
        for key in &tombstones {
            queue.note(now, elsewhere, key, 0);
        }
        let visible = times_visible(&mut cluster, 2, &k, 40);
        assert!(visible.is_empty(), "what was deleted is shown {} times in round {round}", visible.len());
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
    run_exchanges_long(&mut cluster);
    for at in 0..3 {
        assert!(cluster.get(at, &k, 2).unwrap_get().versions.is_empty(), "n{} shows what was deleted", at + 1);
        assert!(!shard(&cluster, at).is_unverified());
    }
    assert_converged(&cluster, &[k]);
}

/// A backup that holds a tombstone is no reason to keep it.
#[test]
fn rule_8_an_old_backup_with_the_tombstone_is_reaped_again() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    put(&mut cluster, 0, &k, 1, "v");
    delete(&mut cluster, 0, &k, 2);
    let backup = cluster.nodes[2].disk.clone();
    run_exchanges(&mut cluster);
    cluster.swap_disk(2, backup);
    run_exchanges(&mut cluster);
    assert!((0..3).all(|at| !is_stored(&cluster, at, &k)));
    assert_converged(&cluster, &[k]);
}

/// The clocks were ahead when a last write was deleted and reaped, and were set right since. An old disk with that
/// tombstone waited until they were there again before it asked anybody: nobody believed it, and no move ended.
#[test]
fn rule_8_an_old_tombstone_of_a_clock_that_was_ahead_is_dropped_at_once() {
    let mut cluster = three_nodes(Durability::Os);
    let k = table_address("latest", "k");
    put(&mut cluster, 0, &k, 1, "v");
    delete(&mut cluster, 0, &k, 2);
    let backup = cluster.nodes[2].disk.clone();
    cluster.now.wall_time = WallTime::from_millis(cluster.now.wall_time.as_millis() + 3_600_000);
    run_exchanges_long(&mut cluster);
    assert!((0..3).all(|at| !is_stored(&cluster, at, &k)));
    cluster.now.wall_time = WallTime::from_millis(cluster.now.wall_time.as_millis() - 3_600_000);
    cluster.swap_disk(2, backup);
    run_exchanges(&mut cluster);
    assert!(!is_stored(&cluster, 2, &k) && !shard(&cluster, 2).is_unverified());
    assert_eq!(counters(&cluster, 2).dropped_obsolete, 1);
}
