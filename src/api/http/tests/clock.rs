//! Tests of a node whose own clock is an hour ahead of the other members' clocks.

use quorate_frontend::fake_node::wall_clock;
use quorate_protocol::types::{WallTime, WriteId};
use serde_json::{Value, json};

use super::TestServer;
use super::client::{call, get, put};

fn open() -> (TestServer, WallTime) {
    let server = TestServer::open();
    let corrected = WallTime::from_millis(wall_clock().as_millis() - 3_600_000);
    server.backend.set_time(corrected);
    (server, corrected)
}

#[test]
fn write_ids_have_the_corrected_time() {
    let (server, corrected) = open();
    let time = |result: &Value| result["write_id"].as_str().unwrap().parse::<WriteId>().unwrap().created_at();
    for request in [
        put("/v1/kv/t/k", "x"),
        put("/v1/record/t/r", "{}"),
        put("/v1/cell/t/k/family/column", "x"),
        call("POST", "/v1/values/t/k").body("x"),
    ] {
        assert_eq!(time(&server.send(&request).assert_status(200).json()), Some(corrected));
    }
    let batch = json!([{"put": {"table": "t", "key": "k", "value": ""}}]);
    assert_eq!(time(&server.send(&call("POST", "/v1/batch").body(batch.to_string())).json()[0]), Some(corrected));
}

/// A cell from the future would stay the newest of its column until the other clocks catch up.
#[test]
fn cell_without_a_timestamp_gets_the_corrected_time() {
    let (server, corrected) = open();
    let cell = "/v1/cell/t/k/family/column?versions=2";
    server.send(&put(cell, "x")).assert_status(200);
    let micros = server.send(&get(cell)).json()["cells"][0]["time_micros"].as_u64().unwrap();
    assert_eq!(micros / 1_000, corrected.as_millis());
}
