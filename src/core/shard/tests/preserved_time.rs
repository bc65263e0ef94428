//! Tests for the puts of an import or a restore: their preserved write time, and their order among other writes.

use quorate_protocol::version::has_no_live_value;

use super::*;

/// Reads an item, and returns the put of a restore that began at `start`.
fn restoring_put(cluster: &mut TestCluster, address: &Address, start: WallTime) -> PutRequest {
    let token = cluster.get(0, address, 2).unwrap_get().token;
    put_request(address, WriteId::for_restore(start, 1).as_u128(), "restored", &token)
}

fn later(cluster: &mut TestCluster) -> WallTime {
    cluster.advance(Duration::from_millis(5));
    cluster.now.wall_time
}

/// n3 is cut off and acknowledges a write alone, so no read can show it to the restore.
#[test]
fn restoring_put_loses_the_join_to_a_write_that_it_has_missed() {
    for (bug, expected) in [(None, "live"), (Some(InjectedBug::StampRestoreAtArrival), "restored")] {
        let mut cluster = three_synced_nodes(Durability::Os);
        let k = table_address("latest", "k");
        cluster.inject_bug(bug);
        assert!(cluster.next_epoch());
        isolate(&mut cluster, 2);
        later(&mut cluster);
        let live = generated_overwrite(&cluster, &k, "live").sloppy(1);
        cluster.put(2, &live).unwrap_put();
        let start = later(&mut cluster);
        let restore = restoring_put(&mut cluster, &k, start);
        cluster.put(0, &restore).unwrap_put();
        heal_network(&mut cluster);
        run_exchanges(&mut cluster);
        assert_values(&mut cluster, &k, &[expected]);
    }
}

/// The restore's coordinator has missed the write, which came after the restore's read.
#[test]
fn restoring_put_is_refused_after_a_write_or_a_new_delete() {
    for bug in [None, Some(InjectedBug::RestoreOverLiveVersions)] {
        for table in ["t", "latest"] {
            let mut cluster = three_synced_nodes(Durability::Os);
            let [written, deleted] = ["written", "deleted"].map(|key| table_address(table, key));
            cluster.inject_bug(bug);
            let start = later(&mut cluster);
            delete(&mut cluster, 0, &deleted, WriteId::generate(start, 1).as_u128());
            let restores = [&written, &deleted].map(|k| restoring_put(&mut cluster, k, start));
            isolate(&mut cluster, 2);
            cluster.put(0, &generated_overwrite(&cluster, &written, "live")).unwrap_put();
            cluster.drop_filter = Box::new(|_| false);
            for restore in &restores {
                let response = cluster.put(2, restore);
                match bug {
                    None => assert_eq!(response.unwrap_failure().code, FailureCode::Conflict),
                    Some(_) => drop(response.unwrap_put()),
                }
            }
            assert_values(&mut cluster, &deleted, if bug.is_some() { &["restored"] } else { &[] });
        }
    }
}

#[test]
fn restoring_put_replaces_an_older_delete_and_is_retried_once() {
    for table in ["t", "latest"] {
        let mut cluster = three_synced_nodes(Durability::Os);
        let k = table_address(table, "k");
        delete(&mut cluster, 0, &k, 1);
        let start = later(&mut cluster);
        assert!(cluster.next_epoch());
        let restore = restoring_put(&mut cluster, &k, start);
        let arrival = cluster.now.wall_time;
        let dot = cluster.put(0, &restore).unwrap_put().dot;
        assert_eq!(cluster.repeat(1, &restore).unwrap_put().dot, dot);
        assert!(cluster.stored_item(0, &k).version(dot).unwrap().write_time().wall_time() >= arrival);
        cluster.purge();
        assert_values(&mut cluster, &k, &["restored"]);
        delete(&mut cluster, 1, &k, 2);
        drop(cluster.put(2, &restore));
        assert_values(&mut cluster, &k, &[]);
    }
}

#[test]
fn preserved_time_is_replicated_and_does_not_affect_the_timestamp() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let (k, now, time) = (address("k"), cluster.now.wall_time, Some(Hlc::from_bits(77)));
    let expires_at = Expiry::from_millis(now.as_millis() + 60_000).unwrap();
    let put = |unique| put_request(&k, WriteId::generate(now, unique).as_u128(), "v", &Bytes::new()).strict(3);
    cluster.put(0, &PutRequest { preserved_time: time, ..put(1) }).unwrap_put();
    cluster.put(0, &PutRequest { expires_at, ..put(2) }).unwrap_put();

    let versions = cluster.get(1, &k, 3).unwrap_get().versions;
    let found: Vec<_> =
        versions.iter().map(|version| (version.origin.preserved_time, version.lifetime.expires_at)).collect();
    assert_eq!(found, [(time, Expiry::NEVER), (None, expires_at)]);
    assert!(versions.iter().all(|version| version.hlc.wall_time() >= now));

    // This function walks the header without decoding it, and must step over the optional field.
    let record = cluster.stored_item(2, &k).to_record();
    assert!(!has_no_live_value(&record, now));
}

#[test]
fn preserved_time_in_the_future_is_rejected() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let future = cluster.now.wall_time.as_millis() + u64::try_from(HLC_AHEAD_MAX.as_millis()).unwrap() + 1_000;
    let preserved_time = Some(Hlc::ZERO.tick(WallTime::from_millis(future)));
    let put = PutRequest { preserved_time, ..put_request(&address("k"), 1, "v", &Bytes::new()) };
    let failure = cluster.put(0, &put).unwrap_failure();
    assert_eq!(failure.code, FailureCode::BadInput);
    assert!(failure.message.contains("in the future"), "{failure}");
}
