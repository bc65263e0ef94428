//! Tests of `POST /v1/batch`.

use quorate_frontend::fake_node::{ScriptedReply, VALUE_BYTES_MAX};
use serde_json::{Value, json};

use super::TestServer;
use super::client::{TestResponse, call, get, put};

fn batch(server: &TestServer, operations: &Value) -> TestResponse {
    server.send(&call("POST", "/v1/batch").body(operations.to_string()))
}

#[test]
fn batch_results_are_in_operation_order() {
    let server = TestServer::open();
    server.send(&put("/v1/kv/t/read", "x")).assert_status(200);
    server.send(&put("/v1/kv/t/gone", "y")).assert_status(200);
    let responses = batch(
        &server,
        &json!([
            {"get": {"table": "t", "key": "read", "r": 3, "quorum": "strict"}},
            {"put": {"table": "t", "key": "new", "sort_base64": "/wA=", "value": "eno=", "w": 1}},
            {"delete": {"table": "t", "key": "gone", "write_id": "000000000000000000000000000000ab"}},
            {"get": {"table": "t", "key_base64": "bm93aGVyZQ=="}},
        ]),
    );
    let json = responses.assert_status(200).json();
    assert_eq!(json[0]["versions"][0]["value"], "eA==");
    assert_eq!(json[1]["stored"]["primaries"], 1);
    assert_eq!(json[2]["write_id"], "000000000000000000000000000000ab");
    assert_eq!(json[3]["versions"], json!([]));
    assert!(
        json[3]["context"].as_str().is_some_and(|context| !context.is_empty()),
        "a missing item must also have a context"
    );
    assert_eq!(server.send(&get("/v1/kv/t/new/%FF%00")).assert_status(200).text(), "zz");
    server.send(&get("/v1/kv/t/gone")).assert_error(404, "not_found", &["deleted"]);

    // A context replaces the versions that were read, as in a single request.
    let context = &json[0]["context"];
    let put = json!([{"put": {"table": "t", "key": "read", "value": "", "context": context}}]);
    assert_eq!(batch(&server, &put).assert_status(200).json()[0]["versions"], 1);
    assert_eq!(server.send(&get("/v1/kv/t/read")).assert_status(200).text(), "");
}

#[test]
fn invalid_operation_fails_without_affecting_the_others() {
    let server = TestServer::open();
    let large = "eHh4".repeat(VALUE_BYTES_MAX / 3 + 1);
    let wrong = [
        (json!({"get": {"table": "t"}}), "bad_input", "key"),
        (json!({"get": {"table": "t", "key": "k", "value": "eA=="}}), "bad_input", "only to writes"),
        (json!({"get": {"table": "t", "key": "k", "key_base64": "eA=="}}), "bad_input", "omit one of them"),
        (json!({"get": {"table": "t", "key": "k", "r": 0}}), "bad_input", "at least 1 replica"),
        (json!({"put": {"table": "t", "key": "k"}}), "bad_input", "needs a value"),
        (json!({"put": {"table": "t", "key": "k", "value": "", "family": "f"}}), "bad_input", "family does not"),
        (json!({"touch": {"table": "t", "key": "k"}}), "bad_input", "needs ttl_ms or expires_at"),
        (json!({"touch": {"table": "t.cas", "key": "k", "if_present": true}}), "bad_input", "a condition does not"),
        (json!({"put_record": {"table": "t", "key": "k"}}), "bad_input", "needs attributes"),
        (json!({"update_record": {"table": "t", "key": "k", "context": "x"}}), "bad_input", "context does not"),
        (json!({"put_cell": {"table": "t", "key": "k", "family": "f", "value": ""}}), "bad_input", "and a column"),
        (json!({"put": {"table": "t", "key": "k", "value": "x"}}), "bad_input", "not valid base64"),
        (json!({"put": {"table": "t", "key": "k", "value": large}}), "too_large", "value_bytes_max"),
        (json!({"put": {"table": "t", "key": "k", "value": "", "context": ""}}), "bad_input", "context is empty"),
        (json!({"put": {"table": "t", "key": "k", "value": "", "write_id": "7"}}), "bad_input", "invalid write_id"),
        (json!({"delete": {"table": "t", "key": "k", "value": "eA=="}}), "bad_input", "cannot have a value"),
        (json!({"delete": {"table": "t", "key": "k", "sibling": true}}), "bad_input", "omit the sibling option"),
        (json!({"delete": {"table": "t", "key": "k", "ttl_ms": 1}}), "bad_input", "omit ttl_ms"),
        (json!({"put": {"table": "t", "key": "k", "value": "", "ttl_ms": 0}}), "bad_input", "greater than zero"),
    ];
    let mut operations: Vec<Value> = wrong.iter().map(|(operation, ..)| operation.clone()).collect();
    operations.push(json!({"put": {"table": "t", "key": "right", "value": "eA=="}}));
    let json = batch(&server, &Value::from(operations)).assert_status(200).json();
    for (json, (operation, code, expected)) in json.as_array().unwrap().iter().zip(&wrong) {
        let message = json["error"]["message"].as_str().unwrap_or_default();
        assert_eq!(json["error"]["code"], *code, "{operation}: {json}");
        assert!(message.contains(expected), "{operation}: {message}");
    }
    assert_eq!(server.send(&get("/v1/kv/t/right")).assert_status(200).text(), "x");
}

#[test]
fn malformed_batch_is_rejected_before_any_operation_runs() {
    let server = TestServer::open();
    let put = json!({"put": {"table": "t", "key": "k", "value": "eA=="}});
    let many = Value::from(vec![put.clone(); 101]);
    batch(&server, &many).assert_error(413, "too_large", &["more than 100 operations", "several"]);
    let unknown = json!([put, {"put": {"table": "t", "key": "k", "vaule": "eA=="}}]);
    batch(&server, &unknown).assert_bad_input(&["vaule", "no operation was executed", r#"{"get""#]);
    batch(&server, &json!([put, {"post": {}}])).assert_bad_input(&["post", "`get`, `put`"]);
    batch(&server, &put).assert_bad_input(&["a list of operations"]);
    let large = format!("[{}]", " ".repeat(8 << 20));
    server.send(&call("POST", "/v1/batch").body(large)).assert_error(413, "too_large", &["8388608", "several"]);
    server.send(&call("POST", "/v1/batch?r=2").body("[]")).assert_bad_input(&["timeout_ms"]);
    server.send(&get("/v1/batch")).assert_error(405, "no_such_method", &["POST"]);
    assert_eq!(server.backend.request_count(), 0);
    assert_eq!(batch(&server, &json!([])).assert_status(200).json(), json!([]));
}

#[test]
fn corrupt_version_fails_its_batch_operation() {
    let server = TestServer::open();
    server.send(&put("/v1/kv/t/k", "x")).assert_status(200);
    server.backend.script(ScriptedReply::Corrupt);
    let json = batch(&server, &json!([{"get": {"table": "t", "key": "k"}}])).assert_status(200).json();
    assert_eq!(json[0]["error"]["code"], "unreadable", "{json}");
}
