//! Tests that every owner logs what it acknowledges, and what else a read could show.

use quorate_protocol::types::OBJECT_GC_TABLE;

use super::*;

#[test]
fn every_owner_logs_a_put_and_a_delete_but_not_the_purge() {
    let mut cluster = three_nodes();
    let k = address("k");
    let dots = [put(&mut cluster, 0, &k, 1, "v"), delete(&mut cluster, 1, &k, 2).dot];
    cluster.purge();
    for at in 0..3 {
        assert!(cluster.stored_item(at, &k).is_empty());
        assert_eq!(states(&mut cluster, at, LogStart::Beginning), dots.map(|dot| LoggedState::Dots(vec![dot])));
    }
}

/// Node 2 has the write from a transfer. It counts toward the retry's quorum as a replica, and as the coordinator.
#[test]
fn i33_owner_logs_a_retry_of_a_write_that_it_already_has() {
    for (bug, coordinator) in [(None, 0), (None, 2), (Some(InjectedBug::OnlyChangesLogged), 0)] {
        let mut cluster = three_nodes();
        let request = put_request(&address("k"), 1, "v", &Bytes::new());
        let dot = cluster.repeat(0, &request).unwrap_put().dot;
        cluster.swap_disk(2, TestDisk::bootstrapped(&cluster.views[2]));
        cluster.inject_bug(bug);
        let start = end(&mut cluster, 2);
        run_exchanges(&mut cluster);
        assert!(cluster.stored_item(2, &request.address).knows(dot));
        assert_eq!(states(&mut cluster, 2, start), [], "a transfer logs nothing");
        cluster.repeat(coordinator, &request).unwrap_put();
        assert_eq!(states(&mut cluster, 2, start) == [LoggedState::Dots(vec![dot])], bug.is_none());
    }
}

#[test]
fn acknowledgment_of_an_unchanged_copy_waits_for_the_fsync_of_its_row() {
    // The slow node is the coordinator, and then the only other replica.
    for slow in [0, 1] {
        let mut cluster = TestCluster::new(2, 2, Durability::Sync);
        let request = put_request(&address("k"), 1, "v", &Bytes::new());
        cluster.put(0, &request).unwrap_put();
        let start = end(&mut cluster, slow);
        let before = cluster.nodes[slow].disk.items.clone();
        cluster.nodes[slow].hold_fsync = true;
        let id = cluster.send_put(0, &request);
        cluster.deliver_all();
        assert_eq!(cluster.nodes[slow].disk.items, before);
        assert!(!cluster.responses.contains_key(&id));
        let logged_at = poll(&mut cluster, slow, start).now;
        cluster.advance(Duration::from_millis(20));
        let early = poll(&mut cluster, slow, start);
        assert_eq!((early.entries.len(), early.complete_until), (0, logged_at), "the row is not served either");
        cluster.fsync(slow);
        cluster.wait_response(id).unwrap_put();
        assert_eq!(states(&mut cluster, slow, start).len(), 1);
    }
}

#[test]
fn hint_delivered_an_hour_late_appears() {
    let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
    cluster.crash(owners[2]);
    let dot = cluster.put(owners[0], &sloppy_put(&k, 1, "v", &Bytes::new())).unwrap_put().dot;
    cluster.jump_time(HOUR);
    assert_eq!(hint_count(&cluster), 1);
    cluster.drop_filter = Box::new(|packet| packet.frame.kind() == Some(Kind::Compare));
    cluster.boot(owners[2], false);
    run_handoff(&mut cluster);
    assert_eq!(states(&mut cluster, owners[2], LogStart::Beginning), [LoggedState::Dots(vec![dot])]);
    assert!(fallbacks.iter().all(|at| counters(&cluster, *at).feed_entries_logged == 0));
}

#[test]
fn item_fetched_by_anti_entropy_is_logged() {
    let mut cluster = three_synced_nodes(Durability::Os);
    drop_merges_to(&mut cluster, 2);
    let dot = put(&mut cluster, 0, &address("k"), 1, "v");
    assert_eq!(states(&mut cluster, 2, LogStart::Beginning), []);
    run_exchanges(&mut cluster);
    assert_eq!(states(&mut cluster, 2, LogStart::Beginning), [LoggedState::Dots(vec![dot])]);
}

#[test]
fn repair_of_a_corrupt_copy_asks_for_a_read() {
    let mut cluster = three_nodes();
    let k = address("k");
    put(&mut cluster, 0, &k, 1, "value");
    let start = end(&mut cluster, 2);
    corrupt_record(&mut cluster, 2, &k);
    cluster.get(2, &k, 2).unwrap_get();
    assert_eq!(counters(&cluster, 2).corrupt_items_repaired, 1);
    assert!(states(&mut cluster, 2, start).contains(&LoggedState::Unknown));
}

#[test]
fn expiry_is_delivered() {
    let mut cluster = three_nodes();
    let expires_at = Expiry::after(HOUR, cluster.now.wall_time).unwrap();
    cluster.put(0, &PutRequest { expires_at, ..put_request(&address("k"), 1, "v", &Bytes::new()) }).unwrap_put();
    let starts = [0, 1, 2].map(|at| end(&mut cluster, at));
    cluster.jump_time(HOUR + 2 * HLC_AHEAD_MAX);
    for (at, start) in starts.into_iter().enumerate() {
        assert!(states(&mut cluster, at, start).contains(&LoggedState::Unknown), "node {at}");
    }
}

#[test]
fn internal_tables_are_neither_logged_nor_served() {
    let mut cluster = one_node();
    put(&mut cluster, 0, &table_address("quorate.audit", "k"), 1, "v");
    assert_eq!(counters(&cluster, 0).feed_entries_logged, 0);
    let table = TableName::new(OBJECT_GC_TABLE.into()).unwrap();
    let internal = ChangesRequest { table, ..request(&cluster, 0, LogStart::End) };
    assert_eq!(ask(&mut cluster, 0, &internal).unwrap_failure().code, FailureCode::BadInput);
}
