//! A write that two owners coordinated, because the first was silent, is replaced under both its dots or not at all.
//! What a user would see otherwise: a value that was written over stands beside the new one, and a deleted one is back.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::types::{ActorId, Address, Durability, Expiry, Hlc, WriteId};
use quorate_protocol::version::{CausalContext, ConflictPolicy, Dot, Siblings, Version};
use quorate_protocol::wire::{Kind, PutReply};

use super::anti_entropy::heal_network;
use super::cluster::{TestCluster, address, put_request, table_address, values};
use super::hinted_handoff::run_handoff;
use super::purge::{delete_request, isolate};

/// n1 coordinates a write that gets no further, and n2 its retry: which of them n1 learns of is the caller's choice.
fn write_duplicate_dots(k: &Address, n1_receives: bool) -> (TestCluster, PutReply) {
    let mut cluster = TestCluster::new(3, 3, Durability::Os);
    let put = put_request(k, 1, "old", &Bytes::new());
    isolate(&mut cluster, 0);
    cluster.put(0, &put).unwrap_failure();
    if n1_receives {
        cluster.drop_filter = Box::new(|packet| packet.from == 0);
    }
    let retried = cluster.repeat(1, &put).unwrap_put();
    let of = |cluster: &TestCluster, node| cluster.stored_item(node, k).versions().len();
    assert_eq!((of(&cluster, 0), of(&cluster, 1)), (1 + usize::from(n1_receives), 1));
    (cluster, retried)
}

fn write_ids(item: &Siblings) -> Vec<u128> {
    item.versions().iter().map(|version| version.write_id.as_u128()).collect()
}

#[test]
fn put_over_one_twin_replaces_the_other_that_its_coordinator_holds() {
    let k = address("k");
    let (mut cluster, old) = write_duplicate_dots(&k, true);
    heal_network(&mut cluster);
    cluster.put(0, &put_request(&k, 2, "new", &old.token)).unwrap_put();
    for at in 0..3 {
        assert_eq!(write_ids(&cluster.stored_item(at, &k)), [2], "n{}", at + 1);
    }
    assert_eq!(values(&cluster.get(2, &k, 3).unwrap_get()), ["new"]);
}

#[test]
fn twin_that_a_read_finds_late_is_neither_shown_nor_kept() {
    let k = address("k");
    let (mut cluster, old) = write_duplicate_dots(&k, false);
    cluster.put(1, &put_request(&k, 2, "new", &old.token)).unwrap_put();
    heal_network(&mut cluster);
    assert_eq!(write_ids(&cluster.stored_item(0, &k)), [1]);
    assert_eq!(values(&cluster.get(1, &k, 3).unwrap_get()), ["new"]);
    for at in 0..3 {
        assert_eq!(write_ids(&cluster.stored_item(at, &k)), [2], "n{}", at + 1);
    }
}

/// n1 has never heard of the dot that was replaced, and passes its own on as a sibling. The others know better.
#[test]
fn twin_that_comes_late_by_a_merge_is_retired() {
    let k = address("k");
    let (mut cluster, old) = write_duplicate_dots(&k, false);
    cluster.put(1, &put_request(&k, 2, "new", &old.token)).unwrap_put();
    heal_network(&mut cluster);
    cluster.get(0, &k, 3).unwrap_get();
    for at in 1..3 {
        assert_eq!(write_ids(&cluster.stored_item(at, &k)), [2], "n{}", at + 1);
    }
    assert_eq!(values(&cluster.get(1, &k, 3).unwrap_get()), ["new"]);
    assert_eq!(values(&cluster.get(0, &k, 3).unwrap_get()), ["new"]);
}

#[test]
fn exchanges_do_not_bring_a_deleted_value_back_under_its_other_dot() {
    let k = address("k");
    let (mut cluster, old) = write_duplicate_dots(&k, false);
    cluster.put(1, &delete_request(&k, 2, &old.token)).unwrap_put();
    heal_network(&mut cluster);
    run_handoff(&mut cluster);
    for at in 0..3 {
        assert_eq!(cluster.stored_item(at, &k), cluster.stored_item(1, &k), "n{}", at + 1);
        assert!(cluster.stored_item(at, &k).is_deleted(), "n{}", at + 1);
    }
    assert!(cluster.get(0, &k, 3).unwrap_get().versions.is_empty());
}

/// The receipt outlives the process.
#[test]
fn owner_that_was_started_again_still_knows_a_twin() {
    let k = address("k");
    let (mut cluster, old) = write_duplicate_dots(&k, false);
    cluster.put(1, &put_request(&k, 2, "new", &old.token)).unwrap_put();
    cluster.crash(1);
    cluster.boot(1, false);
    heal_network(&mut cluster);
    assert_eq!(values(&cluster.get(1, &k, 3).unwrap_get()), ["new"]);
    assert_eq!(write_ids(&cluster.stored_item(0, &k)), [2]);
}

/// The other way round: the twins are here, and what comes has replaced one of them.
#[test]
fn merge_that_replaces_one_of_two_twins_replaces_both() {
    let k = address("k");
    let (mut cluster, old) = write_duplicate_dots(&k, true);
    cluster.put(1, &put_request(&k, 2, "new", &old.token)).unwrap_put();
    assert_eq!(write_ids(&cluster.stored_item(0, &k)), [2]);
}

/// The context names a dot that the copy does not hold any more, once what was read elsewhere is joined to it.
#[test]
fn put_over_a_twin_that_was_replaced_elsewhere_drops_the_one_that_is_here() {
    let k = address("k");
    let (mut cluster, old) = write_duplicate_dots(&k, true);
    isolate(&mut cluster, 0);
    let new = cluster.put(1, &put_request(&k, 2, "new", &old.token)).unwrap_put();
    assert_eq!(write_ids(&cluster.stored_item(0, &k)), [1, 1]);
    cluster.drop_filter = Box::new(|packet| packet.frame.kind() == Some(Kind::Merge));
    cluster.put(0, &put_request(&k, 3, "newer", &new.token)).unwrap_failure();
    assert_eq!(cluster.nodes[0].shard.as_ref().unwrap().counters().fetches, 1);
    assert_eq!(write_ids(&cluster.stored_item(0, &k)), [3]);
}

/// There the past covers what lost by its stamp, and the winner must not follow its loser.
#[test]
fn last_writer_wins_table_keeps_the_twin_that_won() {
    let k = table_address("latest", "k");
    let mut cluster = TestCluster::new(3, 3, Durability::Os);
    let put = put_request(&k, 1, "v", &Bytes::new());
    isolate(&mut cluster, 0);
    cluster.put(0, &put).unwrap_failure();
    cluster.advance(Duration::from_millis(5));
    let retried = cluster.repeat(1, &put).unwrap_put();
    heal_network(&mut cluster);
    run_handoff(&mut cluster);
    for at in 0..3 {
        assert_eq!(values(&cluster.get(at, &k, 3).unwrap_get()), ["v"], "n{}", at + 1);
        let copy = cluster.stored_item(at, &k);
        assert_eq!(copy.versions().iter().map(|version| version.dot).collect::<Vec<_>>(), [retried.dot]);
    }
}

/// A table had other rules for a while, and a write that three owners coordinated in turn has a dot by each of them.
/// Who replaces the two that its client has seen replaces the third (seed 5600000152).
#[test]
fn put_over_two_twins_replaces_the_one_that_was_written_as_a_last_write() {
    let first = ConflictPolicy::Siblings;
    let version = |actor: u64, write_id: u128, turned: bool| Version {
        dot: Dot::new(ActorId::new(actor), 1),
        hlc: Hlc::from_bits(1),
        write_id: WriteId::new(write_id),
        tombstone: false,
        expires_at: Expiry::NEVER,
        context_hash: 0,
        policy_flipped: turned,
        preserved_time: None,
        checksum: 7,
        value: Bytes::new(),
    };
    let mut item = Siblings::default();
    for duplicate in [version(1, 1, false), version(2, 1, false), version(3, 1, true)] {
        item.put(&CausalContext::default(), duplicate, first);
    }
    assert_eq!(write_ids(&item), [1, 1, 1]);
    let seen = CausalContext::of(&item.select(&[version(1, 1, false).dot, version(2, 1, false).dot]));
    item.put(&seen, version(4, 2, false), first);
    assert_eq!(write_ids(&item), [2]);
}
