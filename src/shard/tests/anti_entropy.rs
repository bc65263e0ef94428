//! Exchanges between shards: what was missed gets everywhere, who lost something counts again, rot is replaced.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::replica::{ItemKey, PartitionClock};
use quorate_protocol::ring::{KeyHash, partition_of};
use quorate_protocol::types::{Address, Durability, PartitionId};
use quorate_protocol::version::Dot;
use quorate_protocol::wire::{Body, Frame, Header, Kind, PutRequest, SettleRequest};

use super::cluster::{Packet, TestCluster, TestDisk, address, put_request, values};
use super::reaping::delete_request;
use crate::Shard;

/// Three nodes that all own everything, with trees and clocks that agree.
pub(super) fn three_nodes(durability: Durability) -> TestCluster {
    let mut cluster = TestCluster::new(3, 3, durability);
    run_exchanges(&mut cluster);
    cluster
}

/// Lets exchanges begin and end, several times over.
pub(super) fn run_exchanges(cluster: &mut TestCluster) {
    for _ in 0..160 {
        cluster.advance(Duration::from_millis(250));
        cluster.deliver_all();
    }
}

pub(super) fn shard(cluster: &TestCluster, at: usize) -> &Shard {
    cluster.nodes[at].shard.as_ref().unwrap()
}

pub(super) fn locate(cluster: &TestCluster, address: &Address) -> (PartitionId, Bytes) {
    let hash = KeyHash::of(address, 3);
    let partition = partition_of(hash, cluster.views[0].layout.partition_bits());
    (partition, ItemKey::new(address, hash).as_bytes().clone())
}

pub(super) fn put(cluster: &mut TestCluster, at: usize, address: &Address, id: u128, value: &str) -> Dot {
    cluster.put(at, &put_request(address, id, value, &Bytes::new())).unwrap_put().dot
}

pub(super) fn clock<'a>(cluster: &'a TestCluster, at: usize, address: &Address) -> &'a PartitionClock {
    shard(cluster, at).clock(locate(cluster, address).0).unwrap()
}

pub(super) fn assert_converged(cluster: &TestCluster, addresses: &[Address]) {
    for address in addresses {
        let items: Vec<_> = (0..3).map(|at| cluster.stored_item(at, address)).collect();
        assert!(items.windows(2).all(|pair| pair[0] == pair[1]), "{address:?} differs: {items:#?}");
        let partition = locate(cluster, address).0;
        let trees: Vec<_> = (0..3).map(|at| shard(cluster, at).tree(partition).unwrap()).collect();
        assert!(trees.windows(2).all(|pair| pair[0] == pair[1]), "the trees of {partition} differ");
        let clocks: Vec<_> = (0..3).map(|at| clock(cluster, at, address)).collect();
        assert!(clocks.windows(2).all(|pair| pair[0] == pair[1]), "the clocks of {partition} differ: {clocks:#?}");
    }
}

/// Loses every merge to a node.
pub(super) fn drop_merges_to(cluster: &mut TestCluster, node: usize) {
    cluster.drop_filter =
        Box::new(move |packet: &Packet| packet.to == node && packet.frame.kind() == Some(Kind::Merge));
}

pub(super) fn heal_network(cluster: &mut TestCluster) {
    cluster.drop_filter = Box::new(|_| false);
}

#[test]
fn exchange_brings_what_each_side_missed_to_the_other() {
    let mut cluster = three_nodes(Durability::Os);
    let (a, b, both) = (address("a"), address("b"), address("both"));
    drop_merges_to(&mut cluster, 2);
    put(&mut cluster, 0, &a, 1, "1");
    put(&mut cluster, 1, &both, 2, "2");
    drop_merges_to(&mut cluster, 0);
    put(&mut cluster, 2, &b, 3, "3");
    put(&mut cluster, 2, &both, 4, "4");
    heal_network(&mut cluster);
    assert!(cluster.stored_item(2, &a).is_empty() && cluster.stored_item(0, &b).is_empty());
    run_exchanges(&mut cluster);
    assert_converged(&cluster, &[a, b, both.clone()]);
    assert_eq!(cluster.stored_item(0, &both).versions().len(), 2, "siblings of both sides");
    let counters: Vec<_> = (0..3).map(|at| shard(&cluster, at).counters().clone()).collect();
    assert!(counters.iter().map(|c| c.exchange_items_sent + c.exchange_items_fetched).sum::<u64>() >= 3);
    assert_eq!(counters.iter().map(|c| c.corruptions_detected + c.corrupt_items_repaired).sum::<u64>(), 0);
}

#[test]
fn equal_replicas_say_little_to_each_other() {
    let mut cluster = three_nodes(Durability::Os);
    put(&mut cluster, 0, &address("a"), 1, "1");
    run_exchanges(&mut cluster);
    let bytes = |cluster: &TestCluster| -> u64 { (0..3).map(|at| shard(cluster, at).counters().exchange_bytes).sum() };
    let begun =
        |cluster: &TestCluster| -> u64 { (0..3).map(|at| shard(cluster, at).counters().exchanges_started).sum() };
    let before = (bytes(&cluster), begun(&cluster));
    run_exchanges(&mut cluster);
    let (sent, compared) = (bytes(&cluster) - before.0, begun(&cluster) - before.1);
    assert!(compared >= 8 * 6, "every pair was compared in 40 s, not {compared} of 48");
    assert_eq!(sent / compared, 51, "a question of 32 + 19 bytes each");
}

#[test]
fn rule_4_a_lost_disk_counts_again_once_it_was_compared_with_all_other_owners() {
    let mut cluster = three_nodes(Durability::Os);
    let keys: Vec<Address> = (0..20).map(|at| address(&format!("k{at}"))).collect();
    for (id, key) in (1..).zip(&keys) {
        put(&mut cluster, 0, key, id, "v");
    }
    cluster.crash(2);
    cluster.crash(1);
    cluster.nodes[2].disk = TestDisk::default();
    cluster.boot(2, true);
    run_exchanges(&mut cluster);
    assert!(
        keys.iter().all(|key| cluster.stored_item(2, key) == cluster.stored_item(0, key)),
        "n1 has given all that it has"
    );
    assert!(shard(&cluster, 2).is_unverified(), "n2 may know more, and was not asked");
    assert_eq!(shard(&cluster, 2).partition_in_sync_since(locate(&cluster, &keys[0]).0), None);
    let failed = cluster.get(0, &keys[0], 2).unwrap_failure();
    assert!(failed.message.contains("unverified"), "{}", failed.message);
    cluster.boot(1, false);
    run_exchanges(&mut cluster);
    assert!(!shard(&cluster, 2).is_unverified());
    assert!(shard(&cluster, 2).partition_in_sync_since(locate(&cluster, &keys[0]).0).is_some());
    assert_converged(&cluster, &keys);
    cluster.crash(1);
    assert_eq!(values(&cluster.get(0, &keys[0], 2).unwrap_get()), ["v"], "with n3, which counts");
}

/// A power loss takes what is not fsynced from a node that nobody doubts any more, if it counts too early.
#[test]
fn rule_4_what_an_exchange_brought_is_fsynced_before_it_counts() {
    let mut cluster = three_nodes(Durability::Sync);
    let k = address("k");
    put(&mut cluster, 0, &k, 1, "v");
    cluster.crash(2);
    cluster.nodes[2].disk = TestDisk::bootstrapped(&cluster.views[2]);
    cluster.nodes[2].hold_fsync = true;
    cluster.boot(2, true);
    run_exchanges(&mut cluster);
    assert_eq!(cluster.stored_item(2, &k), cluster.stored_item(0, &k));
    assert!(shard(&cluster, 2).is_unverified(), "what it holds is not safe yet");
    cluster.nodes[2].hold_fsync = false;
    cluster.fsync(2);
    run_exchanges(&mut cluster);
    assert!(!shard(&cluster, 2).is_unverified());
}

/// Cuts a stored record in two. Hands back what is left of it.
pub(super) fn corrupt_record(cluster: &mut TestCluster, at: usize, address: &Address) -> Bytes {
    let location = locate(cluster, address);
    let record = cluster.nodes[at].disk.items.get_mut(&location).unwrap();
    *record = record.slice(..record.len() / 2);
    record.clone()
}

#[test]
fn rotten_copy_is_replaced_and_kept_aside_and_its_actor_ends() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    let before = put(&mut cluster, 1, &k, 1, "v");
    let corrupt = corrupt_record(&mut cluster, 1, &k);
    assert_eq!(values(&cluster.get(1, &k, 2).unwrap_get()), ["v"], "the others have it");
    cluster.deliver_all();
    let (partition, key) = locate(&cluster, &k);
    let aside = ItemKey::from_bytes(key).unwrap().quarantine_key();
    assert_eq!(cluster.nodes[1].disk.items.get(&(partition, aside)), Some(&corrupt));
    assert_eq!(shard(&cluster, 1).counters().corrupt_items_repaired, 1);
    assert!(!clock(&cluster, 1, &k).covers(Dot::new(before.actor(), before.counter() + 1)));
    let after = put(&mut cluster, 1, &k, 2, "w");
    assert_ne!(after.actor(), before.actor(), "rule 1: what it minted may be gone with the record");
    run_exchanges(&mut cluster);
    assert_converged(&cluster, &[k]);
}

#[test]
fn rot_that_nobody_reads_is_found_by_verifying() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    put(&mut cluster, 1, &k, 1, "v");
    run_exchanges(&mut cluster);
    corrupt_record(&mut cluster, 1, &k);
    run_exchanges(&mut cluster);
    assert!(
        cluster.nodes[1].shard.as_ref().unwrap().counters().corruptions_detected == 0,
        "a tree kept in step cannot see it"
    );
    let now = cluster.now;
    cluster.nodes[1].shard.as_mut().unwrap().scrub(now);
    run_exchanges(&mut cluster);
    assert_eq!(shard(&cluster, 1).counters().corruptions_detected, 1);
    assert_converged(&cluster, &[k]);
}

/// Two answers of three owners may both lack what only the third confirmed.
#[test]
fn rule_5_a_rotten_copy_stays_while_an_owner_cannot_say_what_it_has() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    put(&mut cluster, 1, &k, 1, "v");
    cluster.crash(0);
    let corrupt = corrupt_record(&mut cluster, 1, &k);
    cluster.get(1, &k, 2).unwrap_failure();
    run_exchanges(&mut cluster);
    let location = locate(&cluster, &k);
    assert_eq!(cluster.nodes[1].disk.items.get(&location), Some(&corrupt), "n1 is away");
    // It comes back and doubts its own copies: its answer adds data, and is no proof that there is nothing else.
    cluster.boot(0, true);
    cluster.get(1, &k, 2).unwrap_failure();
    assert_eq!(cluster.nodes[1].disk.items.get(&location), Some(&corrupt), "n1 may have lost what it had");
    run_exchanges(&mut cluster);
    cluster.get(1, &k, 2).unwrap_get();
    run_exchanges(&mut cluster);
    assert_converged(&cluster, &[k]);
}

/// Each waited for the other's copy, and each question for it made the other one ask again: for ever.
#[test]
fn two_rotten_copies_of_one_item_are_restored_where_a_write_has_three() {
    for write_quorum in [2, 3] {
        let mut cluster = TestCluster::new(5, 5, Durability::Os);
        for at in 0..5 {
            cluster.crash(at);
            Arc::make_mut(&mut cluster.views[at]).write_quorum = write_quorum;
            cluster.boot(at, false);
        }
        let k = address("k");
        put(&mut cluster, 0, &k, 1, "v");
        corrupt_record(&mut cluster, 0, &k);
        corrupt_record(&mut cluster, 1, &k);
        cluster.get(0, &k, 3).unwrap_get();
        cluster.send_inspect(0, &k);
        assert!(cluster.network.is_empty(), "a look at it has the other one asked again at once");
        let restored = [0, 1].map(|at| shard(&cluster, at).counters().corrupt_items_repaired);
        // Two copies may be all that a write has, and the other one may be unreadable for a moment only.
        assert_eq!(restored, [u64::from(write_quorum == 3); 2]);
    }
}

/// I3 and I7: the log outlives the record. A write that went with a damaged copy, and that nobody else has, is
/// not known by its retry: the copies that would be confirmed do not have it.
#[test]
fn rule_7_a_retry_of_a_write_that_went_with_a_damaged_copy_is_stored_anew() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    put(&mut cluster, 0, &k, 1, "v");
    let lost = put_request(&k, 2, "w", &Bytes::new());
    cluster.drop_filter = Box::new(|packet: &Packet| packet.from == 1 || packet.to == 1);
    cluster.put(1, &lost).unwrap_failure();
    assert_eq!(cluster.stored_item(1, &k).versions().len(), 2, "it is stored with its coordinator alone");
    corrupt_record(&mut cluster, 1, &k);
    heal_network(&mut cluster);
    assert_eq!(values(&cluster.get(1, &k, 2).unwrap_get()), ["v"]);
    cluster.deliver_all();
    assert_eq!(shard(&cluster, 1).counters().corrupt_items_repaired, 1);
    let dot = cluster.put(1, &lost).unwrap_put().dot;
    cluster.deliver_all();
    assert!((0..3).all(|at| cluster.stored_item(at, &k).knows(dot)), "who confirms it has it");
    assert_eq!(values(&cluster.get(2, &k, 3).unwrap_get()).len(), 2);
    run_exchanges(&mut cluster);
    assert_converged(&cluster, &[k]);
}

/// A disk has an item as it was before its last write. Its clock knows that write, so the node called it obsolete
/// wherever it met it, and all owners dropped the acknowledged value.
#[test]
fn write_that_one_disk_has_lost_is_not_taken_from_the_others() {
    for verifies in [false, true] {
        let mut cluster = three_nodes(Durability::Os);
        let k = address("k");
        let first = cluster.put(0, &PutRequest { w: 3, ..put_request(&k, 1, "v1", &Bytes::new()) }).unwrap_put();
        let location = locate(&cluster, &k);
        let before = cluster.nodes[2].disk.items[&location].clone();
        cluster.put(0, &PutRequest { w: 3, ..put_request(&k, 2, "v2", &first.token) }).unwrap_put();
        run_exchanges(&mut cluster);
        cluster.nodes[2].disk.items.insert(location, before);
        if verifies {
            let now = cluster.now;
            cluster.nodes[2].shard.as_mut().unwrap().scrub(now);
            run_exchanges(&mut cluster);
        }
        for at in [2, 0, 1] {
            assert_eq!(values(&cluster.get(at, &k, 3).unwrap_get()), ["v2"], "at n{}, verifies: {verifies}", at + 1);
        }
        run_exchanges(&mut cluster);
        assert_converged(&cluster, &[k]);
    }
}

/// Two of three owners have a write, and the disk of one loses it without a word. Compared with the owner that missed
/// it, both seemed to agree that there is nothing, and made the last holder drop it.
#[test]
fn write_that_one_disk_has_lost_is_not_called_obsolete_by_an_owner_that_missed_it() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    cluster.drop_filter = Box::new(|packet| packet.to == 1 || packet.from == 1);
    put(&mut cluster, 0, &k, 1, "v");
    let location = locate(&cluster, &k);
    assert!(cluster.nodes[2].disk.items.remove(&location).is_some());
    cluster.drop_filter = Box::new(|packet| packet.to == 0 || packet.from == 0);
    run_exchanges(&mut cluster);
    heal_network(&mut cluster);
    run_exchanges(&mut cluster);
    run_exchanges(&mut cluster);
    assert_eq!(values(&cluster.get(0, &k, 3).unwrap_get()), ["v"]);
}

#[test]
fn lookup_that_fails_is_no_rot() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    put(&mut cluster, 1, &k, 1, "v");
    let key = cluster.item_key(&k);
    cluster.nodes[1].disk.failing_keys.push(key);
    cluster.get(1, &k, 2).unwrap_get();
    run_exchanges(&mut cluster);
    cluster.nodes[1].disk.failing_keys.clear();
    run_exchanges(&mut cluster);
    assert_eq!(shard(&cluster, 1).counters().corrupt_items_repaired, 0);
    assert_converged(&cluster, &[k]);
}

#[test]
fn clocks_are_joined_only_when_every_item_was_confirmed() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    let to_n3 = |packet: &Packet| {
        packet.to == 2 && matches!(packet.frame.kind(), Some(Kind::Merge | Kind::ReadReply | Kind::KeysReply))
    };
    cluster.drop_filter = Box::new(to_n3);
    let dot = put(&mut cluster, 0, &k, 1, "v");
    run_exchanges(&mut cluster);
    assert!(clock(&cluster, 0, &k).covers(dot) && clock(&cluster, 1, &k).covers(dot));
    assert!(!clock(&cluster, 2, &k).covers(dot), "rule 8 would refuse the write for ever");
    assert!((0..3).map(|at| shard(&cluster, at).counters().exchanges_failed).sum::<u64>() > 0);
    heal_network(&mut cluster);
    run_exchanges(&mut cluster);
    assert_converged(&cluster, &[k]);
    assert!((0..3).map(|at| shard(&cluster, at).counters().clocks_joined).sum::<u64>() == 0, "the items brought it");
}

/// Of three writes, each over the one before, n3 has the last alone: these are the dots of the first and of the last.
fn gap_at_n3() -> (TestCluster, Address, [Dot; 2]) {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    drop_merges_to(&mut cluster, 2);
    let first = cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    let second = cluster.put(0, &put_request(&k, 2, "w", &first.token)).unwrap_put();
    heal_network(&mut cluster);
    let third = cluster.put(0, &put_request(&k, 3, "x", &second.token)).unwrap_put();
    (cluster, k, [first.dot, third.dot])
}

#[test]
fn clocks_close_the_gaps_that_items_cannot_close() {
    let (mut cluster, k, [first, third]) = gap_at_n3();
    assert!(!clock(&cluster, 2, &k).covers(first), "it never saw the first, nor its name in a vector");
    run_exchanges(&mut cluster);
    assert!(clock(&cluster, 2, &k).covers(first) && clock(&cluster, 2, &k).covers(third));
    assert_converged(&cluster, &[k]);
    assert!(shard(&cluster, 2).counters().clocks_joined > 0);
    let kept = clock(&cluster, 2, &address("k")).clone();
    cluster.crash(2);
    cluster.boot(2, false);
    assert_eq!(*clock(&cluster, 2, &address("k")), kept, "it is on the disk");
}

/// The clock that another owner sends after an exchange covers what both had then. What this one has lost since is in
/// it, and would be refused as obsolete wherever it comes from.
#[test]
fn rule_8_a_clock_is_not_taken_when_a_record_was_lost_since_it_was_asked_for() {
    let (mut cluster, k, [first, _]) = gap_at_n3();
    // Nobody gives it a clock that it has not asked for.
    cluster.drop_filter = Box::new(|packet| packet.to == 2 && packet.frame.kind() == Some(Kind::Settle));
    let is_clock = |packet: &Packet| packet.to == 2 && packet.frame.kind() == Some(Kind::Settled);
    let mut late = None;
    for _ in 0..1_000 {
        cluster.advance(Duration::from_millis(50));
        while let Some(packet) = cluster.network.pop_front() {
            match is_clock(&packet) {
                true => late = Some(packet),
                false => cluster.deliver(packet),
            }
        }
        if late.is_some() {
            break;
        }
    }
    cluster.drop_filter = Box::new(is_clock);
    corrupt_record(&mut cluster, 2, &k);
    cluster.get(2, &k, 2).unwrap_get();
    assert_eq!(shard(&cluster, 2).counters().corrupt_items_repaired, 1);
    heal_network(&mut cluster);
    cluster.deliver(late.unwrap());
    assert!(!clock(&cluster, 2, &k).covers(first), "only the clocks of before had it");
    run_exchanges(&mut cluster);
    assert!(clock(&cluster, 2, &k).covers(first));
    assert_converged(&cluster, &[k]);
}

#[test]
fn settlement_with_another_life_is_refused() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    let dot = put(&mut cluster, 0, &k, 1, "v");
    let (partition, _) = locate(&cluster, &k);
    let mut theirs = PartitionClock::default();
    theirs.add(Dot::new(dot.actor(), 77));
    let request = SettleRequest { partition, epoch: 5, clock: theirs.to_record(0) };
    let mut body = Vec::new();
    request.encode(&mut body);
    let header = Header::new(Kind::Settle, 9, 100, cluster.views[0].layout.id());
    cluster.deliver(Packet { from: 0, to: 1, frame: Frame::new(header, body.into()) });
    let answer = cluster.network.pop_back().unwrap();
    assert_eq!((answer.from, answer.frame.kind()), (1, Some(Kind::Error)));
    assert!(!clock(&cluster, 1, &k).covers(Dot::new(dot.actor(), 77)));
}

/// Each step of an exchange may lead to the next at once: thousands of them must not be thousands of stack frames.
#[test]
fn exchange_of_many_damaged_items_ends() {
    let mut cluster = three_nodes(Durability::Os);
    for at in 0..4_000 {
        // All of them in one leaf.
        let sort = Bytes::from(format!("{at}"));
        let wide = Address::new(Bytes::from_static(b"t"), Bytes::from_static(b"wide"), sort).unwrap();
        let location = locate(&cluster, &wide);
        cluster.nodes[0].disk.items.insert(location, Bytes::from_static(b"no record"));
    }
    let now = cluster.now;
    cluster.nodes[0].shard.as_mut().unwrap().scrub(now);
    cluster.crash(2);
    for _ in 0..60 {
        cluster.advance(Duration::from_millis(250));
        cluster.deliver_all();
    }
    assert!(shard(&cluster, 0).counters().unreadable > 2_000);
}

/// An owner that lost its clock takes whatever comes late, also what was deleted and reaped long ago: without the
/// others' clocks nothing tells it. So it is not believed before it has them, equal as the copies may be.
#[test]
fn rule_4_an_owner_that_lost_its_clock_counts_when_it_has_those_of_the_others() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    put(&mut cluster, 0, &k, 1, "v");
    let token = cluster.get(0, &k, 2).unwrap_get().token;
    cluster.put(0, &delete_request(&k, 2, &token)).unwrap_put();
    run_exchanges(&mut cluster);
    assert!((0..3).all(|at| cluster.stored_item(at, &k).is_empty()), "it is reaped: only clocks know of it");
    cluster.crash(2);
    cluster.nodes[2].disk = TestDisk::default();
    cluster.drop_filter = Box::new(|packet| packet.frame.kind() == Some(Kind::Settle));
    cluster.boot(2, true);
    run_exchanges(&mut cluster);
    assert!(shard(&cluster, 2).is_unverified());
    heal_network(&mut cluster);
    run_exchanges(&mut cluster);
    assert!(!shard(&cluster, 2).is_unverified());
}
