//! Batches: many operations in one request, each with its own answer.

use serde_json::{Value, json};

use super::Served;
use super::client::{Reply, call, get, put};
use super::fake_node::{Script, VALUE_BYTES_MAX};

fn batch(served: &Served, operations: &Value) -> Reply {
    served.ask(&call("POST", "/v1/batch").body(operations.to_string()))
}

#[test]
fn reads_writes_and_deletes_are_answered_in_their_order() {
    let served = Served::open();
    served.ask(&put("/v1/kv/t/read", "x")).is(200);
    served.ask(&put("/v1/kv/t/gone", "y")).is(200);
    let answers = batch(
        &served,
        &json!([
            {"get": {"table": "t", "key": "read", "r": 3, "quorum": "strict"}},
            {"put": {"table": "t", "key": "new", "sort_base64": "/wA=", "value": "eno=", "w": 1}},
            {"delete": {"table": "t", "key": "gone", "write_id": "000000000000000000000000000000ab"}},
            {"get": {"table": "t", "key_base64": "bm93aGVyZQ=="}},
        ]),
    );
    let told = answers.is(200).json();
    assert_eq!(told[0]["versions"][0]["value"], "eA==");
    assert_eq!(told[1]["stored"]["primaries"], 1);
    assert_eq!(told[2]["write_id"], "000000000000000000000000000000ab");
    assert_eq!(told[3]["versions"], json!([]));
    assert!(
        told[3]["context"].as_str().is_some_and(|context| !context.is_empty()),
        "nothing is something to have seen"
    );
    assert_eq!(served.ask(&get("/v1/kv/t/new/%FF%00")).is(200).text(), "zz");
    served.ask(&get("/v1/kv/t/gone")).refuses(404, "not_found", &["deleted"]);

    // What was read is replaced, as by a single request.
    let context = &told[0]["context"];
    let put = json!([{"put": {"table": "t", "key": "read", "value": "", "context": context}}]);
    assert_eq!(batch(&served, &put).is(200).json()[0]["versions"], 1);
    assert_eq!(served.ask(&get("/v1/kv/t/read")).is(200).text(), "");
}

/// Nobody's mistake costs the others their answer.
#[test]
fn operation_that_is_refused_says_why_and_the_others_are_done() {
    let served = Served::open();
    let large = "eHh4".repeat(VALUE_BYTES_MAX / 3 + 1);
    let wrong = [
        (json!({"get": {"table": "t"}}), "bad_input", "key"),
        (json!({"get": {"table": "t", "key": "k", "value": "eA=="}}), "bad_input", "for writes"),
        (json!({"get": {"table": "t", "key": "k", "key_base64": "eA=="}}), "bad_input", "leave out one of them"),
        (json!({"get": {"table": "t", "key": "k", "r": 0}}), "bad_input", "at least 1 replica"),
        (json!({"put": {"table": "t", "key": "k"}}), "bad_input", "needs a value"),
        (json!({"put": {"table": "t", "key": "k", "value": "x"}}), "bad_input", "no base64"),
        (json!({"put": {"table": "t", "key": "k", "value": large}}), "too_large", "value_bytes_max"),
        (json!({"put": {"table": "t", "key": "k", "value": "", "context": ""}}), "bad_input", "context is empty"),
        (json!({"put": {"table": "t", "key": "k", "value": "", "write_id": "7"}}), "bad_input", "write_id is wrong"),
        (json!({"delete": {"table": "t", "key": "k", "value": "eA=="}}), "bad_input", "has no value"),
        (json!({"delete": {"table": "t", "key": "k", "beside": true}}), "bad_input", "leave beside out"),
        (json!({"delete": {"table": "t", "key": "k", "ttl_ms": 1}}), "bad_input", "leave ttl_ms out"),
        (json!({"put": {"table": "t", "key": "k", "value": "", "ttl_ms": 0}}), "bad_input", "no time at all"),
    ];
    let mut operations: Vec<Value> = wrong.iter().map(|(operation, ..)| operation.clone()).collect();
    operations.push(json!({"put": {"table": "t", "key": "right", "value": "eA=="}}));
    let told = batch(&served, &Value::from(operations)).is(200).json();
    for (told, (operation, code, says)) in told.as_array().unwrap().iter().zip(&wrong) {
        let message = told["error"]["message"].as_str().unwrap_or_default();
        assert_eq!(told["error"]["code"], *code, "{operation}: {told}");
        assert!(message.contains(says), "{operation}: {message}");
    }
    assert_eq!(served.ask(&get("/v1/kv/t/right")).is(200).text(), "x");
}

#[test]
fn batch_that_is_none_is_refused_before_anything_is_done() {
    let served = Served::open();
    let put = json!({"put": {"table": "t", "key": "k", "value": "eA=="}});
    let many = Value::from(vec![put.clone(); 101]);
    batch(&served, &many).refuses(413, "too_large", &["more than 100 operations", "several"]);
    let unknown = json!([put, {"put": {"table": "t", "key": "k", "vaule": "eA=="}}]);
    batch(&served, &unknown).refuses(400, "bad_input", &["vaule", "nothing of it was done", r#"{"get""#]);
    batch(&served, &json!([put, {"post": {}}])).refuses(400, "bad_input", &["post", "`get`, `put`"]);
    batch(&served, &put).refuses(400, "bad_input", &["a list of operations"]);
    let large = format!("[{}]", " ".repeat(8 << 20));
    served.ask(&call("POST", "/v1/batch").body(large)).refuses(413, "too_large", &["8388608", "several"]);
    served.ask(&call("POST", "/v1/batch?r=2").body("[]")).refuses(400, "bad_input", &["timeout_ms"]);
    served.ask(&get("/v1/batch")).refuses(405, "no_such_method", &["POST"]);
    assert_eq!(served.door.asked_count(), 0);
    assert_eq!(batch(&served, &json!([])).is(200).json(), json!([]));
}

#[test]
fn damaged_version_is_an_error_of_its_operation() {
    let served = Served::open();
    served.ask(&put("/v1/kv/t/k", "x")).is(200);
    served.door.script(Script::Damage);
    let told = batch(&served, &json!([{"get": {"table": "t", "key": "k"}}])).is(200).json();
    assert_eq!(told[0]["error"]["code"], "unreadable", "{told}");
}
