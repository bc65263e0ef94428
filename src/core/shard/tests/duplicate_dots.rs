//! Tests of duplicate dots. A write gets two dots when its coordinator is unresponsive and another owner coordinates
//! the retry. Replacing either dot must replace both. Otherwise an overwritten value would reappear as a sibling, and a
//! deleted value would be resurrected.

use super::*;

/// Creates a write with two dots: n1 coordinates a first attempt that reaches no other node, and n2 coordinates the
/// retry. `n1_receives` selects whether the retry is replicated to n1.
fn write_duplicate_dots(k: &Address, n1_receives: bool) -> (TestCluster, PutReply) {
    let mut cluster = three_nodes();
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
    item.versions().iter().map(|version| version.origin.write_id.as_u128()).collect()
}

#[test]
fn put_over_one_duplicate_dot_replaces_the_other_on_coordinator() {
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
fn read_hides_and_removes_duplicate_of_replaced_dot() {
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

/// n1 has never seen the replaced dot and replicates its own dot as a sibling. The other owners recognize it as a
/// duplicate.
#[test]
fn merge_discards_late_duplicate_of_replaced_dot() {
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
fn anti_entropy_does_not_resurrect_deleted_value_through_duplicate_dot() {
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

/// The write's receipt is stored in the item record, so it survives a restart.
#[test]
fn restarted_owner_still_recognizes_duplicate_dot() {
    let k = address("k");
    let (mut cluster, old) = write_duplicate_dots(&k, false);
    cluster.put(1, &put_request(&k, 2, "new", &old.token)).unwrap_put();
    cluster.restart(1);
    heal_network(&mut cluster);
    assert_eq!(values(&cluster.get(1, &k, 3).unwrap_get()), ["new"]);
    assert_eq!(write_ids(&cluster.stored_item(0, &k)), [2]);
}

/// The replica stores both dots of a write, and the incoming copy has replaced only one of them.
#[test]
fn merge_that_replaces_one_duplicate_dot_replaces_both() {
    let k = address("k");
    let (mut cluster, old) = write_duplicate_dots(&k, true);
    cluster.put(1, &put_request(&k, 2, "new", &old.token)).unwrap_put();
    assert_eq!(write_ids(&cluster.stored_item(0, &k)), [2]);
}

/// The put's context covers a dot that the coordinator's copy no longer holds after the copies fetched from other
/// owners are merged into it.
#[test]
fn put_drops_local_duplicate_of_dot_replaced_elsewhere() {
    let k = address("k");
    let (mut cluster, old) = write_duplicate_dots(&k, true);
    isolate(&mut cluster, 0);
    let new = cluster.put(1, &put_request(&k, 2, "new", &old.token)).unwrap_put();
    assert_eq!(write_ids(&cluster.stored_item(0, &k)), [1, 1]);
    cluster.drop_filter = Box::new(|packet| packet.frame.kind() == Some(Kind::Merge));
    cluster.put(0, &put_request(&k, 3, "newer", &new.token)).unwrap_failure();
    assert_eq!(counters(&cluster, 0).fetches, 1);
    assert_eq!(write_ids(&cluster.stored_item(0, &k)), [3]);
}

/// In an LWW table, the version vector covers the duplicate dot with the lower timestamp. That must not cause the
/// winning dot to be removed as well.
#[test]
fn lww_table_keeps_winning_duplicate_dot() {
    let k = table_address("latest", "k");
    let mut cluster = three_nodes();
    let put = put_request(&k, 1, "v", &Bytes::new());
    isolate(&mut cluster, 0);
    cluster.put(0, &put.clone().sloppy(1)).unwrap_put();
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

/// The clusters are deterministic, so the two runs stand for two resumptions of one snapshot with memory.
#[test]
fn i1_resumed_process_repeats_no_dot_once_all_links_have_broken() {
    let next_dot = |bug, broken: &[usize], seed| {
        let mut cluster = three_nodes();
        cluster.inject_bug(bug);
        put(&mut cluster, 0, &address("k"), 1, "before the snapshot");
        for &peer in broken {
            cluster.set_peer_up(0, peer, false);
            cluster.shard_mut(0).reseed([seed; 32]);
            cluster.set_peer_up(0, peer, true);
        }
        put(&mut cluster, 0, &address("k"), 2, "after the snapshot")
    };
    let repeats = |bug, broken| next_dot(bug, broken, 1) == next_dot(bug, broken, 2);
    assert!(!repeats(None, &[1, 2]));
    assert!(repeats(Some(InjectedBug::KeepActorAfterIsolation), &[1, 2]));
    assert!(repeats(None, &[1, 1, 1]), "one link that flaps must not grow the version vectors");
}
