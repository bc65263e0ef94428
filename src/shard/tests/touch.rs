//! Tests of touches, which change only the expiry of an item (see `requests::touch`).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::formats::{ClusterFormats, FormatLevel};
use quorate_protocol::types::{Address, Consistency, Durability, Expiry};
use quorate_protocol::version::checksum;
use quorate_protocol::wire::{FailureCode, GetReply, PutRequest, WriteMode};

use super::anti_entropy::{heal_network, three_nodes};
use super::cluster::{TestCluster, address, put_request, table_address, values};
use super::purge::isolate;

const MINUTE: Duration = Duration::from_secs(60);

fn put(address: &Address, id: u128, value: &str, token: &Bytes) -> PutRequest {
    PutRequest { consistency: Consistency::strict(3), ..put_request(address, id, value, token) }
}

fn delete(address: &Address, id: u128, token: &Bytes) -> PutRequest {
    let request = put(address, id, "", token);
    let mode = if token.is_empty() { WriteMode::DeleteCurrent } else { WriteMode::Delete };
    PutRequest { mode, checksum: checksum(address, request.write_id, true, &[]), ..request }
}

fn touch(address: &Address, id: u128, ttl: Duration) -> PutRequest {
    let expires_at = Expiry::relative(ttl).unwrap();
    PutRequest { mode: WriteMode::Touch, expires_at, ..put(address, id, "", &Bytes::new()) }
}

fn read(cluster: &mut TestCluster, address: &Address) -> GetReply {
    cluster.get(0, address, 3).unwrap_get()
}

#[test]
fn touch_keeps_all_siblings_and_their_write_times() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    for (id, value) in [(1, "a"), (2, "a"), (3, "b")] {
        cluster.put(0, &put(&k, id, value, &Bytes::new())).unwrap_put();
    }
    let writes = |reply: GetReply| {
        let mut writes: Vec<_> = reply.versions.into_iter().map(|it| (it.write_time(), it.value)).collect();
        writes.sort();
        writes
    };
    let before = writes(read(&mut cluster, &k));
    assert_eq!(cluster.put(1, &touch(&k, 4, MINUTE)).unwrap_put().versions, 3);
    assert_eq!(writes(read(&mut cluster, &k)), before);
    cluster.jump_time(MINUTE);
    assert!(read(&mut cluster, &k).versions.is_empty());
    assert_eq!(cluster.put(1, &touch(&k, 5, MINUTE)).unwrap_failure().code, FailureCode::Conflict);
}

#[test]
fn context_from_before_touches_still_replaces_the_value() {
    let mut cluster = three_nodes(Durability::Os);
    for (key, expected) in [("put", &["new"][..]), ("delete", &[])] {
        let k = address(key);
        cluster.put(0, &put(&k, 1, "old", &Bytes::new())).unwrap_put();
        cluster.put(1, &touch(&k, 2, MINUTE)).unwrap_put();
        let token = read(&mut cluster, &k).token;
        cluster.put(2, &touch(&k, 3, MINUTE)).unwrap_put();
        assert_eq!(cluster.stored_item(0, &k).receipts().entries().len(), 1);
        let write = if key == "put" { put(&k, 4, "new", &token) } else { delete(&k, 4, &token) };
        cluster.put(0, &write).unwrap_put();
        assert_eq!(values(&read(&mut cluster, &k)), expected);
    }
}

#[test]
fn concurrent_touches_leave_one_value() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    cluster.put(0, &put(&k, 1, "v", &Bytes::new())).unwrap_put();
    let sent = [(0, 2), (1, 3), (2, 4)].map(|(at, id)| cluster.send_put(at, &touch(&k, id, MINUTE)));
    for id in sent {
        cluster.wait_response(id).unwrap_put();
    }
    assert_eq!(values(&read(&mut cluster, &k)), ["v"]);
}

#[test]
fn coordinator_that_missed_a_delete_does_not_bring_the_value_back() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    cluster.put(0, &put(&k, 1, "v", &Bytes::new())).unwrap_put();
    isolate(&mut cluster, 2);
    cluster.put(0, &PutRequest { consistency: Consistency::strict(2), ..delete(&k, 2, &Bytes::new()) }).unwrap_put();
    heal_network(&mut cluster);
    assert_eq!(cluster.put(2, &touch(&k, 3, MINUTE)).unwrap_failure().code, FailureCode::Conflict);
    assert!(read(&mut cluster, &k).versions.is_empty());
}

#[test]
fn concurrent_delete_wins_in_a_last_writer_wins_table_or_after_the_preparation() {
    let mut cluster = three_nodes(Durability::Os);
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
fn late_attempt_does_not_undo_a_later_touch() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    cluster.put(0, &put(&k, 1, "v", &Bytes::new())).unwrap_put();
    cluster.repeat(0, &touch(&k, 2, MINUTE)).unwrap_put();
    cluster.put(1, &PutRequest { expires_at: Expiry::EXPLICIT_NEVER, ..touch(&k, 3, MINUTE) }).unwrap_put();
    cluster.put(2, &touch(&k, 2, MINUTE)).unwrap_put();
    assert_eq!(read(&mut cluster, &k).versions[0].expires_at, Expiry::NEVER);
}

#[test]
fn touch_that_is_malformed_or_below_format_level_2_is_rejected() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    let sloppy = PutRequest { consistency: Consistency::sloppy(2), ..touch(&k, 1, MINUTE) };
    assert_eq!(cluster.put(0, &sloppy).unwrap_failure().code, FailureCode::BadInput);
    cluster.crash(0);
    Arc::make_mut(&mut cluster.views[0]).formats = ClusterFormats::at(FormatLevel::V1);
    cluster.boot(0, false);
    assert_eq!(cluster.put(0, &touch(&k, 2, MINUTE)).unwrap_failure().code, FailureCode::Unsupported);
}
