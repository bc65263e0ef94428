//! Request headers that change the meaning of a write.

use quorate_frontend::fake_node::wall_clock;
use quorate_model::item_store::Attempt;
use quorate_protocol::types::WriteId;
use quorate_protocol::wire::FailureCode;
use serde_json::json;

use super::client::call;
use super::{TestServer, open_config};
use crate::ListenerConfig;
use crate::routes::kv::new_write_id;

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

#[test]
fn only_attempt_1_of_a_supplied_id_is_a_first_attempt() {
    let server = TestServer::open();
    for (number, attempt) in [("1", Attempt::First), ("2", Attempt::Repeat)] {
        let id = new_write_id(wall_clock()).to_string();
        for (method, target, body) in WRITES.into_iter().chain([("PUT", "/v1/kv/t.cas/k", "x")]) {
            let request = call(method, target).body(body).header("Quorate-Write-Id", &id);
            server.send(&request.header("Quorate-Attempt", number)).assert_status(200);
            assert_eq!(server.backend.last_attempt(), attempt, "{method} {target}");
        }
        for (field, expected) in [(None, attempt), (Some(1), Attempt::First), (Some(2), Attempt::Repeat)] {
            let batch = json!([{"delete": {"table": "t", "key": "other", "write_id": id, "attempt": field}}]);
            let request = call("POST", "/v1/batch").body(batch.to_string()).header("Quorate-Attempt", number);
            server.send(&request).assert_status(200);
            assert_eq!(server.backend.last_attempt(), expected, "{number} {field:?}");
        }
    }
}

#[test]
fn attempt_without_a_number_or_a_write_id_is_rejected() {
    let server = TestServer::open();
    for (method, target, body) in WRITES {
        let request = |number| call(method, target).body(body).header("Quorate-Attempt", number);
        server.send(&request("1")).assert_bad_input(&["Quorate-Write-Id"]);
        for number in ["0", "first"] {
            server.send(&request(number).header("Quorate-Write-Id", ID)).assert_bad_input(&["1 to"]);
        }
    }
    let batch = json!([{"delete": {"table": "t", "key": "k", "attempt": 1}}]);
    assert_eq!(server.send(&call("POST", "/v1/batch").body(batch.to_string())).json()[0]["error"]["code"], "bad_input");
    assert_eq!(server.backend.request_count(), 0);
}

/// The client's retries have the old ID, so they would not recognize a write under another one.
#[test]
fn record_update_keeps_the_supplied_id_of_a_first_attempt() {
    let server = TestServer::open();
    server.backend.fail(FailureCode::OutcomeUnknown, "too old", Vec::new());
    let request = call("PUT", "/v1/record/t/record").body("{}").header("Quorate-Write-Id", ID);
    server.send(&request.header("Quorate-Attempt", "1")).assert_error(504, "outcome_unknown", &[]);
}

#[test]
fn first_attempt_from_a_wrong_clock_gets_a_write_id_that_works() {
    let server = TestServer::open();
    let add = |id: &str, number| {
        call("POST", "/v1/kv/t.cas/k?add=1").header("Quorate-Write-Id", id).header("Quorate-Attempt", number)
    };
    let refused = server.send(&add(ID, "1")).assert_error(409, "write_id_out_of_range", &["attempt 2"]).json();
    let next = refused["error"]["next_write_id"].as_str().unwrap();
    assert_eq!(server.send(&add(next, "2")).assert_status(200).json()["sum"], 1);
}

#[test]
fn request_with_a_precondition_is_rejected_and_not_executed() {
    let server = TestServer::open();
    let others = [("GET", "/v1/kv/t/k", ""), ("DELETE", "/v1/row/t/row", ""), ("POST", "/v1/batch", "[]")];
    for (method, target, body) in WRITES.into_iter().chain(others) {
        for name in ["If-Match", "If-None-Match", "If-Modified-Since", "If-Unmodified-Since", "If-Range", "If"] {
            let reply = server.send(&call(method, target).body(body).header(name, "*"));
            reply.assert_error(400, "unsupported", &["conditional requests", ".cas", &name.to_lowercase()]);
        }
    }
    assert_eq!(server.backend.request_count(), 0);
    server.send(&call("GET", "/healthz").header("If-None-Match", "*")).assert_status(200);
}

#[test]
fn context_or_write_id_that_a_route_cannot_use_is_rejected() {
    let server = TestServer::open();
    for (method, target, name) in [
        ("POST", "/v1/values/t/set", "Quorate-Context"),
        ("PUT", "/v1/cell/t/row/f/c", "Quorate-Context"),
        ("POST", "/v1/batch", "quorate-context"),
        ("POST", "/v1/batch", "quorate-write-id"),
        ("DELETE", "/v1/row/t/row", "Quorate-Write-Id"),
    ] {
        server.send(&call(method, target).body("[]").header(name, ID)).assert_bad_input(&[name]);
    }
    assert_eq!(server.backend.request_count(), 0);
}

/// Regression test: a foreign page could tell from the load event of a prefetch link whether a key exists.
#[test]
fn open_listener_rejects_browsers_at_addresses_without_fetch_metadata() {
    let open = TestServer::with(&ListenerConfig { hosts: vec!["devbox".to_owned()], ..open_config() });
    let closed = TestServer::with(&ListenerConfig { default_principal: None, ..open_config() });
    let request = |path, host, agent| call("GET", path).header("Host", host).header("User-Agent", agent);
    for host in ["0.0.0.0:7480", "[::ffff:7f00:1]:7480", "[::]", "192.168.1.7", "devbox"] {
        open.send(&request("/v1/kv/t/k", host, "Mozilla/5.0")).assert_error(403, "not_allowed", &["localhost"]);
        open.send(&request("/v1/kv/t/k", host, "curl/8.5.0")).assert_status(404);
    }
    // PowerShell also calls itself Mozilla.
    for host in ["localhost:7480", "127.0.0.2", "[::1]:7480"] {
        open.send(&request("/v1/kv/t/k", host, "Mozilla/5.0")).assert_status(404);
    }
    closed.send(&request("/healthz", "192.168.1.7", "Mozilla/5.0")).assert_status(200);
}

#[test]
fn first_attempt_whose_id_is_too_old_is_offered_a_new_one() {
    for (method, target) in [("PUT", "/v1/kv/t/k"), ("PATCH", "/v1/kv/t/k?ttl_ms=1000")] {
        let server = TestServer::open();
        server.backend.fail(FailureCode::NotApplied, "the ID is too old", Vec::new());
        let request = call(method, target).header("Quorate-Write-Id", ID).header("Quorate-Attempt", "1");
        let refused = server.send(&request).assert_error(409, "write_id_out_of_range", &["too old"]).json();
        assert!(refused["error"]["next_write_id"].is_string(), "{refused}");
    }
}
