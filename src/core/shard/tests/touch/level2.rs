//! Tests of the touch of format level 2, and of what it leaves to level 3.

use std::sync::Arc;

use quorate_protocol::formats::{ClusterFormats, FormatLevel};

use super::*;
use crate::tests::overwrite::overwrite_request;

fn set_level(cluster: &mut TestCluster, level: FormatLevel) {
    for at in 0..3 {
        Arc::make_mut(&mut cluster.views[at]).formats = ClusterFormats::at(level);
        restart(cluster, at);
    }
}

fn level2_cluster() -> TestCluster {
    let mut cluster = three_nodes(Durability::Os);
    set_level(&mut cluster, FormatLevel::V2);
    cluster
}

#[test]
fn copies_have_no_touch_count_and_stay_one_value_at_level_3() {
    let mut cluster = level2_cluster();
    let k = address("k");
    let token = cluster.put(0, &put(&k, 1, "v", &Bytes::new())).unwrap_put().token;
    let counts = |cluster: &TestCluster| -> Vec<u64> {
        cluster.stored_item(0, &k).versions().iter().map(|version| version.lifetime.touch_count).collect()
    };
    cluster.send_put(0, &touch(&k, 2, MINUTE));
    cluster.send_put(1, &PutRequest { expires_at: Expiry::EXPLICIT_NEVER, ..touch(&k, 3, MINUTE) });
    cluster.deliver_all();
    assert_eq!(counts(&cluster), [0, 0]);
    assert_eq!(read(&mut cluster, &k).versions[0].lifetime.expires_at, Expiry::NEVER);

    set_level(&mut cluster, FormatLevel::V3);
    let prepare = PutRequest { expires_at: Expiry::NEVER, ..touch(&k, 4, MINUTE) };
    assert_eq!(cluster.put(0, &prepare).unwrap_failure().code, FailureCode::Conflict);
    assert_eq!(cluster.put(0, &touch(&k, 5, MINUTE)).unwrap_put().versions, 1);
    assert_eq!(counts(&cluster), [1, 1]);
    cluster.put(0, &delete(&k, 6, &token)).unwrap_put();
    assert_values(&mut cluster, &k, &[]);
}

#[test]
fn concurrent_delete_wins_in_a_last_writer_wins_table_or_after_the_preparation() {
    let mut cluster = level2_cluster();
    for (k, is_prepared) in [(table_address("latest", "k"), false), (address("k"), true)] {
        cluster.put(0, &put(&k, 1, "v", &Bytes::new())).unwrap_put();
        if is_prepared {
            let prepare = PutRequest { expires_at: Expiry::NEVER, ..touch(&k, 2, MINUTE) };
            cluster.put(0, &prepare).unwrap_put();
            assert_eq!(cluster.put(0, &prepare).unwrap_failure().code, FailureCode::Conflict);
        }
        cluster.advance(Duration::from_millis(5));
        let touched = cluster.send_put(1, &touch(&k, 3, MINUTE));
        let deleted = cluster.send_put(2, &delete(&k, 4, &Bytes::new()));
        cluster.wait_response(touched).unwrap_put();
        cluster.wait_response(deleted).unwrap_put();
        assert!(read(&mut cluster, &k).versions.is_empty(), "{k:?}");
    }
}

#[test]
fn record_update_drops_the_copy_of_a_concurrent_touch() {
    let mut cluster = level2_cluster();
    for (key, is_retried) in [("first", false), ("retried", true)] {
        let k = address(key);
        let old = put(&k, 1, "old", &Bytes::new());
        (if is_retried { cluster.repeat(0, &old) } else { cluster.put(0, &old) }).unwrap_put();
        cluster.advance(Duration::from_millis(5));
        let token = read(&mut cluster, &k).token;
        cluster.put(1, &PutRequest { expires_at: Expiry::NEVER, ..touch(&k, 2, MINUTE) }).unwrap_put();
        let update = PutRequest { mode: WriteMode::Patch, ..put(&k, timed_id(&cluster, 4), "new", &token) };
        for id in [cluster.send_put(1, &touch(&k, 3, MINUTE)), cluster.send_put(2, &update)] {
            cluster.wait_response(id).unwrap_put();
        }
        assert_eq!(values(&read(&mut cluster, &k)), ["new"], "{key}");
    }
}

/// n1 and n3 run two overwrites in opposite order, so that each closes the receipt of the other's last write.
#[test]
fn touched_value_survives_a_cycle_of_duplicates() {
    let mut cluster = level2_cluster();
    let k = address("k");
    cluster.drop_filter = Box::new(|_| true);
    let [a, b, earlier] = [(1, "a"), (2, "b"), (3, "earlier")].map(|(unique, value)| PutRequest {
        consistency: Consistency::sloppy(1),
        ..overwrite_request(&k, timed_id(&cluster, unique), value)
    });
    cluster.repeat(2, &b).unwrap_put();
    cluster.put(2, &a).unwrap_put();
    // One more write gives b the later timestamp.
    cluster.put(0, &earlier).unwrap_put();
    cluster.repeat(0, &a).unwrap_put();
    cluster.put(0, &b).unwrap_put();

    isolate(&mut cluster, 2);
    cluster.put(0, &PutRequest { consistency: Consistency::strict(2), ..touch(&k, 4, MINUTE) }).unwrap_put();
    heal_network(&mut cluster);
    run_exchanges(&mut cluster);
    assert_eq!(values(&read(&mut cluster, &k)), ["b"]);
}
