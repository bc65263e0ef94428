//! Tests of record reads and updates, and of invalid record and row requests.

use quorate_frontend::fake_node::ScriptedReply;
use quorate_protocol::types::Strictness;
use quorate_protocol::wire::{FailureCode, WriteMode};
use serde_json::json;

use super::TestServer;
use super::client::{TestRequest, call, get, put};

const CART: &str = "/v1/record/carts/ann";

fn patch(body: &serde_json::Value) -> TestRequest {
    call("PATCH", CART).body(body.to_string())
}

#[test]
fn patch_updates_attributes_and_put_replaces_them() {
    let server = TestServer::open();
    server.send(&get(CART)).assert_error(404, "not_found", &[]);
    server.send(&patch(&json!({"set": {"bread": "2", "photo": 1}, "remove": ["never"]}))).assert_status(200);
    let json = server.send(&patch(&json!({"set": {"milk": "1 l"}, "remove": ["photo"]}))).assert_status(200).json();
    assert_eq!(json["versions"], 1);
    assert_eq!(server.send(&get(CART)).assert_status(200).json(), json!({"attributes": {"bread": "2", "milk": "1 l"}}));
    server.send(&put(CART, r#"{"photo": null}"#)).assert_status(200);
    assert_eq!(server.backend.last_request().mode, Some(WriteMode::Replace));
    assert_eq!(server.send(&get(CART)).assert_status(200).json(), json!({"attributes": {"photo": null}}));
    // A record is deleted like any other item.
    server.send(&call("DELETE", "/v1/kv/carts/ann")).assert_status(200);
    server.send(&get(CART)).assert_error(404, "not_found", &[]);
}

#[test]
fn record_or_cell_whose_id_has_no_time_is_written_strictly() {
    let server = TestServer::open();
    for path in [CART, "/v1/cell/t/k/family/column"] {
        server.send(&put(path, "{}")).assert_status(200);
        assert_eq!(server.backend.last_request().strictness, Strictness::Sloppy);
        server.send(&put(path, "{}").header("Quorate-Write-Id", "55555555555555555555555555555555")).assert_status(200);
        assert_eq!(server.backend.last_request().strictness, Strictness::Strict);
    }
}

#[test]
fn any_json_value_survives_later_updates_unchanged() {
    let server = TestServer::open();
    let attributes = r#"{"a":123456789012345678901234567890.10,"b":null,"c":{"z":[true,1e999],"base64":"%"}}"#;
    server.send(&call("PATCH", CART).body(format!(r#"{{"set":{attributes}}}"#))).assert_status(200);
    server.send(&patch(&json!({"remove": ["d"]}))).assert_status(200);
    assert_eq!(server.send(&get(CART)).assert_status(200).text().trim(), format!(r#"{{"attributes":{attributes}}}"#));
}

#[test]
fn sloppy_update_writes_a_sibling_when_its_read_fails() {
    let server = TestServer::open();
    server.send(&patch(&json!({"set": {"bread": "2", "milk": "1 l"}}))).assert_status(200);
    server.backend.fail(FailureCode::QuorumNotMet, "the owners are unreachable", Vec::new());
    assert_eq!(
        server.send(&patch(&json!({"set": {"bread": "3"}, "remove": ["milk"]}))).assert_status(200).json()["versions"],
        2
    );
    assert_eq!(server.send(&get(CART)).assert_status(200).json(), json!({"attributes": {"bread": "3"}}));
    server.backend.fail(FailureCode::QuorumNotMet, "the owners are unreachable", Vec::new());
    let strict = call("PATCH", format!("{CART}?quorum=strict")).body("{}");
    // A strict update reads again instead, and so merges the siblings.
    assert_eq!(server.send(&strict).assert_status(200).json()["versions"], 1);
    server.backend.fail(FailureCode::Unreadable, "the disk is failing", Vec::new());
    server.send(&strict).assert_error(503, "unreadable", &["the disk is failing"]);
}

#[test]
fn update_reads_again_if_a_strict_table_refuses_its_sibling() {
    let server = TestServer::open();
    server.send(&patch(&json!({"set": {"bread": "2"}}))).assert_status(200);
    server.backend.script(ScriptedReply::FailTwice(FailureCode::QuorumNotMet, FailureCode::Conflict));
    assert_eq!(server.send(&patch(&json!({"set": {"bread": "3"}}))).assert_status(200).json()["versions"], 1);
    // Owners that are full still answer reads, and the write must continue without them.
    assert_eq!(server.backend.last_request().strictness, Strictness::Sloppy);
}

#[test]
fn rejection_after_an_unconfirmed_attempt_is_not_reported_as_definite() {
    let server = TestServer::open();
    server.backend.script(ScriptedReply::FailThen(FailureCode::QuorumNotMet, FailureCode::TooLarge));
    server.send(&put(CART, "{}")).assert_error(503, "quorum_not_met", &["first failure"]);
}

#[test]
fn invalid_body_or_plain_item_is_rejected_without_a_write() {
    let server = TestServer::open();
    for (body, expected) in [
        ("", "not a JSON object"),
        ("[]", "not a JSON object"),
        (r#"{"age": 7}"#, "unknown field `age`"),
        (r#"{"set": {"a": NaN}}"#, "invalid record update"),
        (r#"{"set": {"a": "\ud800"}}"#, "not valid JSON"),
        (r#"{"set": {"a": 1}, "remove": ["a"]}"#, "both set and remove"),
        (r#"{"set": {"": "7"}}"#, "invalid attribute name of 0 bytes"),
    ] {
        server.send(&call("PATCH", CART).body(body)).assert_bad_input(&[expected]);
    }
    server.send(&put(CART, "[]")).assert_bad_input(&["not a JSON object of attributes"]);
    let deep = format!(r#"{{"a": {}{}}}"#, "[".repeat(33), "]".repeat(33));
    server.send(&call("PUT", CART).body(deep)).assert_error(413, "too_large", &["more than 32 levels"]);
    server.send(&get(CART)).assert_error(404, "not_found", &[]);
    server.send(&put("/v1/kv/carts/ann", "plain")).assert_status(200);
    for call in [get(CART), patch(&json!({"set": {"bread": "2"}}))] {
        server.send(&call).assert_error(409, "conflict", &["the item is not a record", "an ordinary get"]);
    }
    assert_eq!(server.send(&get("/v1/kv/carts/ann")).assert_status(200).text(), "plain");
    server.send(&patch(&json!({})).header("Quorate-Context", "AQF5")).assert_bad_input(&["omit Quorate-Context"]);
    server.send(&call("POST", CART).body("{}")).assert_error(405, "no_such_method", &["PATCH"]);
}

#[test]
fn record_update_keeps_the_expiry_unless_it_gives_one() {
    let server = TestServer::open();
    let ends = || {
        let read = server.send(&get(CART)).assert_status(200).json()["expires_at"].as_str().map(str::to_owned);
        let of_item =
            server.send(&get("/v1/kv/carts/ann")).assert_status(200).header("quorate-expires").map(str::to_owned);
        assert_eq!(read, of_item);
        read
    };
    server.send(&call("PATCH", format!("{CART}?ttl_ms=3600000")).body("{}")).assert_status(200);
    let first = ends();
    assert!(first.is_some());
    server.send(&patch(&json!({"set": {"bread": "3"}}))).assert_status(200);
    assert_eq!(ends(), first);
    server.send(&call("PUT", CART).body("{}")).assert_status(200);
    assert_eq!(ends(), None, "a replacement inherits no expiry");
    let end = first.unwrap();
    server.send(&call("PATCH", format!("{CART}?expires_at={end}")).body("{}")).assert_status(200);
    assert_eq!(ends(), Some(end));
    let both = call("PATCH", format!("{CART}?expires_at=never&ttl_ms=1")).body("{}");
    server.send(&both).assert_bad_input(&["omit one of them"]);
    server.send(&call("PATCH", format!("{CART}?ttl_ms=0")).body("{}")).assert_bad_input(&["greater than zero"]);
}

#[test]
fn invalid_row_and_cell_paths_are_rejected() {
    let server = TestServer::open();
    for path in ["/v1/cell/t/k/f", "/v1/cell/t/k/f/c/d", "/v1/row/t/k/f/c", "/v1/row/t"] {
        server.send(&get(path)).assert_bad_input(&["invalid row or cell path", "/{family}/{column}"]);
    }
    server.send(&get("/v1/row/t/k?columns=a")).assert_bad_input(&["requires a family"]);
}
