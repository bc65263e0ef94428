//! Tests of I13 (pruning needs proof).

use quorate_protocol::types::limits::VECTOR_ENTRIES_KEPT;

use super::purge::lose_record;
use super::*;

/// Overwrites an item `processes` times, restarting the coordinator before each write so that it uses a new actor.
/// Returns the first write's merge request to node 2.
fn written_by(cluster: &mut TestCluster, k: &Address, processes: usize) -> Packet {
    let mut first = None;
    for id in 0..processes {
        let at = id % 2;
        cluster.restart(at);
        let token = cluster.get(at, k, 2).unwrap_get().token;
        let request_id = cluster.send_put(at, &put_request(k, id as u128 + 1, &format!("v{id}"), &token));
        first.get_or_insert_with(|| find_packet(cluster, Kind::Merge, 2));
        cluster.finish(request_id).unwrap_put();
    }
    first.expect("at least one write is required")
}

#[test]
fn entries_below_the_horizon_are_pruned_by_all_owners() {
    let mut cluster = three_synced_nodes(Durability::Sync);
    let k = address("k");
    let processes = VECTOR_ENTRIES_KEPT + 4;
    let late = written_by(&mut cluster, &k, processes);
    let before = cluster.stored_item(0, &k);
    assert!(before.vector().len() > VECTOR_ENTRIES_KEPT);
    cluster.purge();
    for at in 0..3 {
        let after = cluster.stored_item(at, &k);
        assert!(after.vector().is_empty(), "{after:?}");
        assert_eq!(after.versions(), before.versions());
    }
    assert_converged(&cluster, std::slice::from_ref(&k));
    cluster.deliver(late);
    run_exchanges(&mut cluster);
    let newest = format!("v{}", processes - 1);
    for at in 0..3 {
        assert_eq!(
            values(&cluster.get(at, &k, 3).unwrap_get()),
            std::slice::from_ref(&newest),
            "a replaced write must not reappear as a sibling"
        );
    }
    assert!(counters(&cluster, 2).frames_fenced > 0);
    assert_converged(&cluster, &[k]);
}

/// A version vector entry for a replaced write can also cover an earlier sibling from the same actor. That sibling must
/// survive the pruning of the entry and must still be replaceable.
#[test]
fn i13_sibling_below_pruned_entry_stays_until_replaced() {
    let mut cluster = three_synced_nodes(Durability::Sync);
    let k = address("k");
    let request_id = cluster.send_put(0, &put_request(&k, 1_001, "spared", &Bytes::new()));
    let mut late = vec![find_packet(&cluster, Kind::Merge, 2)];
    let spared = cluster.finish(request_id).unwrap_put().dot;
    let mut token = Bytes::new();
    // Each write's context contains only the previous write.
    for id in 0..VECTOR_ENTRIES_KEPT + 4 {
        if id > 0 {
            cluster.restart(id % 2);
        }
        let request_id = cluster.send_put(id % 2, &put_request(&k, id as u128 + 1, &format!("v{id}"), &token));
        late.push(find_packet(&cluster, Kind::Merge, 2));
        cluster.deliver_all();
        token = cluster.wait_response(request_id).unwrap_put().token;
    }
    let before = cluster.stored_item(0, &k);
    assert!(before.vector().counter(spared.actor()) > spared.counter());
    assert!(before.versions().iter().any(|held| held.dot == spared));
    cluster.purge();
    for packet in &late {
        cluster.deliver(packet.clone());
    }
    run_exchanges(&mut cluster);
    for at in 0..3 {
        let after = cluster.stored_item(at, &k);
        assert!(after.vector().is_empty(), "{after:?}");
        assert_eq!(after.versions(), before.versions());
    }
    let token = cluster.get(1, &k, 3).unwrap_get().token;
    cluster.put(1, &put_request(&k, 1_002, "last", &token)).unwrap_put();
    run_exchanges(&mut cluster);
    for packet in late {
        cluster.deliver(packet);
    }
    run_exchanges(&mut cluster);
    assert_all_read(&mut cluster, &k, 3, &["last"]);
    assert_converged(&cluster, &[k]);
}

#[test]
fn i13_context_from_before_pruning_still_replaces_its_versions() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    written_by(&mut cluster, &k, VECTOR_ENTRIES_KEPT + 4);
    let token = cluster.get(0, &k, 2).unwrap_get().token;
    cluster.purge();
    assert!(cluster.stored_item(0, &k).vector().is_empty());
    let fetches = counters(&cluster, 0).fetches;
    cluster.put(0, &put_request(&k, 99, "new", &token)).unwrap_put();
    assert_eq!(counters(&cluster, 0).fetches, fetches, "the context is below the horizon");
    assert_eq!(values(&cluster.get(1, &k, 3).unwrap_get()), ["new"]);
    run_exchanges(&mut cluster);
    assert_converged(&cluster, &[k]);
}

#[test]
fn i13_nothing_is_pruned_while_an_owner_is_down() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    written_by(&mut cluster, &k, VECTOR_ENTRIES_KEPT + 4);
    let before = cluster.stored_item(0, &k);
    cluster.crash(2);
    assert!(!cluster.try_purge());
    assert_eq!(cluster.stored_item(0, &k), before);
    cluster.boot(2, false);
    cluster.purge();
    assert!(cluster.stored_item(0, &k).vector().is_empty());
    assert_converged(&cluster, &[k]);
}

/// The key is written in every epoch, so it is never idle for as long as the horizon lags.
#[test]
fn vector_of_a_busy_key_stays_bounded_across_restarts() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    let mut token = Bytes::new();
    for round in 0..3 {
        for step in 0..30 {
            if step < 10 {
                cluster.restart(0);
            } else {
                assert!(cluster.next_epoch());
            }
            token = cluster.put(0, &put_request(&k, round * 100 + step, "v", &token)).unwrap_put().token;
        }
        assert!((0..3).all(|at| cluster.stored_item(at, &k).vector().len() <= VECTOR_ENTRIES_KEPT));
    }
    assert_values(&mut cluster, &k, &["v"]);
}

/// The entries that cover the old values need the delete's timestamp, or they would be pruned immediately.
#[test]
fn delete_of_old_values_survives_pruning_on_a_coordinator_that_lacks_them() {
    for bug in [None, Some(InjectedBug::KeepContextStamps)] {
        let mut cluster = three_synced_nodes(Durability::Os);
        let k = address("k");
        for id in 0..=VECTOR_ENTRIES_KEPT {
            cluster.restart(0);
            put(&mut cluster, 0, &k, id as u128, "old");
        }
        cluster.purge();
        let token = cluster.get(0, &k, 2).unwrap_get().token;
        lose_record(&mut cluster, 0, &k);
        cluster.inject_bug(bug);
        cluster.drop_filter = Box::new(|_| true);
        let id = WriteId::generate(cluster.now.wall_time, 1).as_u128();
        cluster.put(0, &delete_request(&k, id, &token).strict(1)).unwrap_put();
        heal_network(&mut cluster);
        run_exchanges(&mut cluster);
        assert_eq!(cluster.get(1, &k, 3).unwrap_get().versions.is_empty(), bug.is_none());
    }
}
