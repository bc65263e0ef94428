//! Requests for the items of linearizable tables.

use quorate_frontend::fake_node::{ScriptedReply, wall_clock};
use quorate_model::item_store::Attempt;
use quorate_protocol::register::{Change, Condition};
use quorate_protocol::wire::{FailureCode, UpdateRequest};
use serde_json::json;

use super::TestServer;
use super::client::{TestRequest, TestResponse, call, delete, get, put};
use crate::path::parse_address;
use crate::routes::kv::new_write_id;

const ITEM: &str = "/v1/kv/t.cas/k";

fn etag(response: &TestResponse) -> String {
    response.header("etag").unwrap().to_owned()
}

fn post(query: &str) -> TestRequest {
    call("POST", format!("{ITEM}?{query}"))
}

#[test]
fn preconditions_on_a_present_item_follow_rfc_9110() {
    let server = TestServer::open();
    // `@` stands for the current revision. Each case has the status of a read and of a write.
    for (headers, read, write) in [
        ("If-Match: *", 200, 200),
        (r#"If-Match: "@""#, 200, 200),
        (r#"If-Match: "1""#, 412, 412),
        (r#"If-Match: "0@""#, 412, 412),
        (r#"If-Match: W/"@""#, 412, 412),
        (r#"If-Match: "1" , "a,b",,"@""#, 200, 200),
        (r#"If-Match: "1"|If-Match: "@""#, 200, 200),
        ("If-None-Match: *", 304, 412),
        (r#"If-None-Match: "1", W/"@""#, 304, 412),
        (r#"If-None-Match: "1""#, 200, 200),
        (r#"If-Match: "@"|If-None-Match: *"#, 304, 412),
        (r#"If-Match: "1"|If-None-Match: *"#, 412, 412),
        ("If-Match: @", 400, 400),
        ("If-None-Match: ", 400, 400),
        (r#"If-Match: *, "@""#, 400, 400),
        (r#"If-Match: "@" "1""#, 400, 400),
        ("If-Unmodified-Since: Sun, 06 Nov 1994 08:49:37 GMT", 400, 400),
    ] {
        let before = etag(&server.send(&put(ITEM, "old")));
        let headers = headers.replace('@', before.trim_matches('"'));
        let status = |request: TestRequest| {
            let pairs = headers.split('|').map(|header| header.split_once(": ").unwrap());
            server.send(&pairs.fold(request, |request, (name, value)| request.header(name, value))).status
        };
        assert_eq!([get(ITEM), call("HEAD", ITEM), put(ITEM, "new")].map(status), [read, read, write], "{headers}");
        assert_eq!(etag(&server.send(&get(ITEM))) != before, write == 200, "{headers}");
    }
}

#[test]
fn etag_of_an_absent_item_matches_until_it_is_written() {
    let server = TestServer::open();
    let absent = server.send(&get(ITEM).header("If-Match", "*"));
    absent.assert_error(404, "not_found", &["does not exist"]);
    server.send(&delete(ITEM).header("If-Match", "*")).assert_status(412);
    let create = put(ITEM, "x").header("If-Match", etag(&absent));
    let (created, failed) = (server.send(&create), server.send(&create));
    let current = &failed.assert_error(412, "condition_failed", &[]).json()["error"]["current"];
    assert_eq!((etag(&failed), current["revision"].to_string()), (etag(&created), etag(&created)));
    assert_eq!((&current["revision"], &current["versions"][0]["value"]), (&created.json()["revision"], &json!("eA==")));
    server.send(&delete(ITEM).header("Quorate-Context", absent.context())).assert_status(412);
    server.send(&delete(ITEM).header("Quorate-Context", created.context())).assert_status(200);
    server.send(&create).assert_status(412);
    server.send(&put(ITEM, "x").header("If-None-Match", "*")).assert_status(200);
}

#[test]
fn list_of_tags_is_evaluated_again_after_a_concurrent_write() {
    let server = TestServer::open();
    for (change, status) in [(Change::put("other"), 200), (Change::Delete, 412)] {
        server.send(&put(ITEM, "old"));
        let other =
            UpdateRequest::new(parse_address(ITEM).unwrap(), new_write_id(wall_clock()), Condition::None, change);
        server.backend.script(ScriptedReply::Overtaken(other));
        server.send(&put(ITEM, "new").header("If-Match", "*").header("If-None-Match", "\"1\"")).assert_status(status);
    }
}

#[test]
fn addition_is_retried_and_applied_once() {
    let server = TestServer::open();
    server.backend.script(ScriptedReply::Lost);
    let added = server.send(&post("add=5")).json();
    assert_eq!((&added["sum"], server.backend.last_attempt()), (&json!(5), Attempt::Repeat));
    let resolved = server.send(&post(&format!("resolve={}", added["write_id"].as_str().unwrap()))).json();
    assert_eq!((&resolved["outcome"], &resolved["sum"]), (&json!("applied"), &json!(5)));
    server.backend.fail(FailureCode::NotApplied, "no majority", Vec::new());
    assert_eq!(server.send(&post("add=-1&min=4&max=4")).json()["sum"], 4);
    for query in ["add=-5&min=0", "add=1&max=4"] {
        assert_eq!(server.send(&post(query)).assert_status(412).json()["error"]["outcome"], "out_of_bounds");
    }
}

#[test]
fn failed_write_says_whether_it_may_apply() {
    let server = TestServer::open();
    let add = || post("add=1&timeout_ms=50");
    server.backend.fail(FailureCode::Overloaded, "busy", Vec::new());
    server.send(&add()).assert_error(429, "overloaded", &[]);

    server.backend.script(ScriptedReply::Unavailable(FailureCode::QuorumNotMet));
    server.send(&add().header("If-None-Match", "\"1\"")).assert_error(503, "not_applied", &[]);
    let unknown = server.send(&add());
    let id = unknown.assert_error(504, "outcome_unknown", &["resolve"]).header("quorate-write-id").unwrap();
    let repeat = add().header("Quorate-Write-Id", id);

    server.backend.script(ScriptedReply::Unavailable(FailureCode::NotApplied));
    assert_eq!(server.send(&add()).assert_error(503, "not_applied", &["no majority"]).header("quorate-write-id"), None);
    assert_eq!(server.send(&repeat).assert_error(504, "outcome_unknown", &[id]).json()["error"]["no_effect"], true);
    assert!(unknown.json()["error"]["no_effect"].is_null());

    server.backend.script(ScriptedReply::Lost);
    assert_eq!(server.send(&post(&format!("resolve={id}"))).assert_status(200).json()["outcome"], "canceled");
    assert_eq!(server.send(&repeat).assert_status(412).json()["error"]["outcome"], "canceled");
}

#[test]
fn options_that_would_have_no_effect_are_rejected() {
    let server = TestServer::open();
    let id = new_write_id(wall_clock()).to_string();
    for (request, expected) in [
        (get(format!("{ITEM}?r=2")), "quorums"),
        (get("/v1/range/t.cas/k?quorum=sloppy"), "sloppy"),
        (delete(format!("{ITEM}?w=2")), "quorums"),
        (put(format!("{ITEM}?sibling=true"), "x"), "siblings"),
        (get("/v1/values/t.cas/k"), "sets"),
        (get("/v1/record/t.cas/k"), "records"),
        (put("/v1/record/t.cas/k", "{}"), "records"),
        (get("/v1/row/t.cas/k"), "rows"),
        (call("POST", "/v1/kv/t/k?add=1"), ".cas"),
        (post("min=0"), "either"),
        (post("add=1.5"), "integer"),
        (post("add=1").body("2"), "body"),
        (post(&format!("add=1&resolve={id}")), "either"),
        (post(&format!("resolve={id}")).header("If-Match", "*"), "only timeout_ms"),
        (put(ITEM, "x").header("Quorate-Context", "AQE"), "not from a .cas table"),
        (put(ITEM, "x").header("If-Match", r#""1", "2""#).header("Quorate-Write-Id", &id), "cannot be combined"),
    ] {
        server.send(&request).assert_bad_input(&[expected]);
    }
    server.send(&get(format!("{ITEM}?quorum=strict"))).assert_status(404);
}

#[test]
fn batch_supports_conditions_additions_and_resolves() {
    let server = TestServer::open();
    let revision = server.send(&put(ITEM, "x")).json()["revision"].clone();
    let (id, code, invalid) = (new_write_id(wall_clock()).to_string(), "/error/code", || json!("bad_input"));
    for (name, mut fields, pointer, expected) in [
        ("get", json!({}), "/revision", revision.clone()),
        ("put", json!({"value": "", "if_absent": true}), "/error/current/revision", revision.clone()),
        ("add", json!({"delta": 1}), "/error/outcome", json!("not_a_number")),
        ("delete", json!({"if_revision": "1"}), code, json!("condition_failed")),
        ("delete", json!({"if_revision": revision}), "/versions", json!(0)),
        ("delete", json!({"if_present": true}), code, json!("condition_failed")),
        ("add", json!({"delta": i64::MAX - 1, "write_id": id}), "/sum", json!(i64::MAX - 1)),
        ("add", json!({"delta": 1, "max": 9}), "/error/outcome", json!("out_of_bounds")),
        ("resolve", json!({"write_id": id}), "/outcome", json!("applied")),
        ("resolve", json!({}), code, invalid()),
        ("get", json!({"r": 1}), code, invalid()),
        ("get", json!({"if_present": true}), code, invalid()),
        ("delete", json!({"min": 1}), code, invalid()),
        ("delete", json!({"if_absent": false}), code, invalid()),
        ("delete", json!({"table": "t", "if_present": true}), code, invalid()),
    ] {
        fields["key"] = "k".into();
        fields.as_object_mut().unwrap().entry("table").or_insert("t.cas".into());
        let results = server.send(&call("POST", "/v1/batch").body(json!([{name: fields}]).to_string())).json();
        assert_eq!(results[0].pointer(pointer), Some(&expected), "{name} {fields}: {results}");
    }
}

#[test]
fn late_touch_spares_a_value_that_followed_its_retry() {
    for was_present in [false, true] {
        let server = TestServer::open();
        let write_id = new_write_id(wall_clock()).to_string();
        let touch = |attempt: &str| {
            let request = call("PATCH", format!("{ITEM}?ttl_ms=3600000"));
            request.header("Quorate-Write-Id", write_id.as_str()).header("Quorate-Attempt", attempt)
        };
        if was_present {
            server.send(&put(ITEM, "old")).assert_status(200);
        }
        let status = if was_present { 200 } else { 404 };
        server.send(&touch("2")).assert_status(status);
        let written = etag(server.send(&put(ITEM, "new")).assert_status(200));
        server.send(&touch("1")).assert_status(status);
        assert_eq!(etag(&server.send(&get(ITEM))), written);
    }
}
