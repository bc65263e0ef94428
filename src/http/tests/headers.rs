//! Request headers that change the meaning of a write.

use quorate_model::item_store::Attempt;
use quorate_protocol::types::WriteId;
use serde_json::json;

use super::TestServer;
use super::client::call;

const ID: &str = "000102030405060708090a0b0c0d0e0f";

/// The method, target and body of every kind of single write.
const WRITES: [(&str, &str, &str); 6] = [
    ("PUT", "/v1/kv/t/k", "x"),
    ("DELETE", "/v1/kv/t/k", ""),
    ("POST", "/v1/values/t/set", "x"),
    ("PUT", "/v1/record/t/record", "{}"),
    ("PATCH", "/v1/record/t/record", "{}"),
    ("PUT", "/v1/cell/t/row/f/c", "x"),
];

#[test]
fn only_a_write_with_a_supplied_id_is_a_repeat() {
    let server = TestServer::open();
    for (method, target, body) in WRITES {
        let reply = server.send(&call(method, target).body(body));
        let generated: WriteId = reply.assert_status(200).header("quorate-write-id").unwrap().parse().unwrap();
        assert!(generated.created_at().is_some(), "{method} {target}");
        assert_eq!(server.backend.last_attempt(), Attempt::First, "{method} {target}");
        server.send(&call(method, target).body(body).header("Quorate-Write-Id", ID)).assert_status(200);
        assert_eq!(server.backend.last_attempt(), Attempt::Repeat, "{method} {target}");
    }
    for (id, attempt) in [(None, Attempt::First), (Some(ID), Attempt::Repeat)] {
        let batch = json!([{"delete": {"table": "t", "key": "other", "write_id": id}}]);
        server.send(&call("POST", "/v1/batch").body(batch.to_string())).assert_status(200);
        assert_eq!(server.backend.last_attempt(), attempt);
    }
}
