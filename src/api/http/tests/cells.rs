//! The timestamps of cells in a column that keeps several versions.

use quorate_frontend::fake_node::wall_clock;
use quorate_protocol::types::{WallTime, WriteId};

use super::TestServer;
use super::client::{TestResponse, call, get, put};

const COLUMN: &str = "/v1/cell/t/k/family/column?versions=3";

/// Returns a write ID from a clock that is `seconds` ahead.
fn write_id(seconds: i64) -> WriteId {
    WriteId::generate(WallTime::from_millis(wall_clock().as_millis().saturating_add_signed(seconds * 1_000)), 7_042)
}

fn send(server: &TestServer, value: &'static str, write_id: WriteId, attempt: &str) -> TestResponse {
    server.send(&put(COLUMN, value).header("Quorate-Write-Id", write_id.to_string()).header("Quorate-Attempt", attempt))
}

/// Returns the values, newest first.
fn values(server: &TestServer) -> Vec<String> {
    let page = server.send(&get(COLUMN)).json();
    page["cells"].as_array().unwrap().iter().map(|cell| cell["value"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn repeat_keeps_the_time_of_its_id_behind_newer_cells() {
    let server = TestServer::open();
    let id = write_id(-60);
    server.send(&put(COLUMN, "later")).assert_status(200);
    send(&server, "retried", id, "2").assert_status(200);
    assert_eq!(values(&server), ["later", "retried"]);
    assert_eq!(server.send(&get(COLUMN)).json()["cells"][1]["time_micros"], id.time().as_millis() * 1_000 + 42);
}

#[test]
fn first_attempt_behind_the_newest_cell_starts_again_with_a_later_id() {
    let server = TestServer::open();
    send(&server, "fast clock", write_id(60), "1").assert_status(200);
    let refused = send(&server, "client", write_id(0), "1");
    let error = refused.assert_error(409, "write_id_out_of_range", &["must exceed"]).json();
    assert_eq!(values(&server), ["fast clock"]);
    send(&server, "client", error["error"]["next_write_id"].as_str().unwrap().parse().unwrap(), "2").assert_status(200);

    // The node starts again by itself, and reports the ID under which a retry is recognized.
    let written = server.send(&put(COLUMN, "node")).assert_status(200).json();
    send(&server, "node", written["write_id"].as_str().unwrap().parse().unwrap(), "2").assert_status(200);
    assert_eq!(values(&server), ["node", "client", "fast clock"]);
}

#[test]
fn late_attempt_trims_no_cell_that_was_written_after_it() {
    let server = TestServer::open();
    let id = write_id(-60);
    send(&server, "retried", id, "2").assert_status(200);
    let more_versions = COLUMN.replace("versions=3", "versions=9");
    for value in ["a", "b", "c", "d"] {
        server.send(&put(&more_versions, value)).assert_status(200);
    }
    send(&server, "retried", id, "3").assert_status(200);
    assert_eq!(server.send(&get(&more_versions)).json()["cells"].as_array().unwrap().len(), 5);
}

#[test]
fn new_cell_follows_a_timestamp_in_the_far_future() {
    let server = TestServer::open();
    server.send(&put(format!("{COLUMN}&time=2200-01-01T00:00:00Z"), "future")).assert_status(200);
    server.send(&put(COLUMN, "node")).assert_status(200);
    send(&server, "no time", WriteId::new(u128::MAX), "1").assert_status(200);
    assert_eq!(values(&server), ["no time", "node", "future"]);
}

#[test]
fn cells_with_one_microsecond_are_all_kept_and_trimmed_together() {
    let server = TestServer::open();
    let id = write_id(-60);
    let same_time = WriteId::of_caller(id.caller() + 1_000, id.sequence());
    send(&server, "one", id, "2").assert_status(200);
    send(&server, "other", same_time, "2").assert_status(200);
    assert_eq!(values(&server), ["other", "one"]);

    let stored = || server.send(&get(COLUMN.replace("versions=3", "versions=9"))).json()["cells"].clone();
    for (value, count) in [("a", 3), ("b", 4), ("c", 3)] {
        server.send(&put(COLUMN, value)).assert_status(200);
        assert_eq!(stored().as_array().unwrap().len(), count, "after {value}");
    }
    assert_eq!(values(&server), ["c", "b", "a"]);
}

#[test]
fn supplied_timestamp_replaces_all_its_cells_and_a_delete_counts_each() {
    let server = TestServer::open();
    for id in [write_id(-60), write_id(-30)] {
        send(&server, "one", id, "2").assert_status(200);
        send(&server, "other", WriteId::of_caller(id.caller() + 1_000, id.sequence()), "2").assert_status(200);
    }
    let newest = server.send(&get(COLUMN)).json()["cells"][0]["time_micros"].clone();
    server.send(&put(format!("{COLUMN}&time={newest}"), "corrected")).assert_status(200);
    assert_eq!(values(&server), ["corrected", "other", "one"]);
    assert_eq!(server.send(&call("DELETE", "/v1/row/t/k")).json()["deleted"], 3);
}
