//! Tests of put, get and delete, including the headers and fields of their responses.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use proptest::prelude::*;
use quorate_frontend::fake_node::{ScriptedReply, node};
use quorate_protocol::types::{Address, Strictness};
use quorate_protocol::wire::{FailureCode, Frame, Header, Kind, StoredCopy, WriteMode};
use serde_json::json;

use super::TestServer;
use super::client::{TestResponse, call, delete, get, put};
use crate::path::parse_address;

#[test]
fn get_returns_the_written_value_and_a_context() {
    let server = TestServer::open();
    let written = server.send(&put("/v1/kv/users/ann", b"\x00\xffvalue"));
    let json = written.assert_status(200).json();
    let keys: Vec<&String> = json.as_object().unwrap().keys().collect();
    assert_eq!(keys, ["context", "dot", "stored", "versions", "write_id"]);
    assert_eq!(json["stored"], json!({"nodes": ["n1", "n2"], "primaries": 2, "fallbacks": 0, "fsynced": 1}));
    assert_eq!(json["versions"], 1);
    assert_eq!(json["dot"], "00000000000000ac:1");
    assert_eq!(json["context"], written.context());
    assert_eq!(json["write_id"], written.header("quorate-write-id").unwrap());
    let read = server.send(&get("/v1/kv/users/ann"));
    read.assert_status(200);
    assert_eq!(read.body, b"\x00\xffvalue");
    assert_eq!(read.header("content-type"), Some("application/octet-stream"));
    assert_eq!(read.header("quorate-versions"), Some("1"));
    assert_eq!(read.header("cache-control"), Some("no-store"));
    assert_eq!(read.header("x-content-type-options"), Some("nosniff"));
    server.send(&put("/v1/kv/users/ann", "new").header("Quorate-Context", read.context())).assert_status(200);
    assert_eq!(server.send(&get("/v1/kv/users/ann")).text(), "new");
}

#[test]
fn siblings_return_300_and_are_resolved_with_their_context() {
    let server = TestServer::open();
    server.send(&put("/v1/kv/t/k", "x")).assert_status(200);
    assert_eq!(server.backend.last_request().mode, Some(WriteMode::Replace));
    assert_eq!(server.send(&put("/v1/kv/t/k?sibling=true", "y")).assert_status(200).json()["versions"], 2);
    assert_eq!(server.backend.last_request().mode, Some(WriteMode::Put));
    let both = server.send(&get("/v1/kv/t/k"));
    let json = both.assert_status(300).json();
    assert_eq!(both.header("quorate-versions"), Some("2"));
    assert_eq!(both.header("content-type"), Some("application/json"));
    assert_eq!(json["context"], both.context());
    let read = |version: &serde_json::Value| STANDARD.decode(version["value"].as_str().unwrap()).unwrap();
    let versions = json["versions"].as_array().unwrap();
    assert_eq!(versions.iter().map(read).collect::<Vec<_>>(), [b"x", b"y"]);
    assert_eq!(versions[0]["dot"], "00000000000000ac:1");
    assert_eq!(versions[0]["written_at"], "2025-07-20T08:26:40.000Z");
    server.send(&put("/v1/kv/t/k", "z").header("Quorate-Context", both.context())).assert_status(200);
    assert_eq!(server.send(&get("/v1/kv/t/k")).assert_status(200).text(), "z");
}

#[test]
fn accept_json_returns_versions_with_status_200() {
    let server = TestServer::open();
    server.send(&put("/v1/kv/t/k", "x")).assert_status(200);
    for accept in ["application/json", "text/html, Application/JSON;q=0.9"] {
        let one = server.send(&get("/v1/kv/t/k").header("Accept", accept)).assert_status(200).json();
        assert_eq!(one["versions"][0]["value"], "eA==");
    }
    server.send(&put("/v1/kv/t/k?sibling=true", "y")).assert_status(200);
    let both = server.send(&get("/v1/kv/t/k").header("Accept", "application/json"));
    assert_eq!(both.assert_status(200).json()["versions"].as_array().unwrap().len(), 2);
    assert_eq!(server.send(&get("/v1/kv/t/k").header("Accept", "*/*")).status, 300);
}

#[test]
fn put_without_context_replaces_and_sibling_misuse_is_rejected() {
    let server = TestServer::open();
    for value in ["a", "b"] {
        assert_eq!(server.send(&put("/v1/kv/t/greeting", value)).assert_status(200).json()["versions"], 1);
    }
    let read = server.send(&get("/v1/kv/t/greeting"));
    assert_eq!(read.assert_status(200).text(), "b");
    let both = put("/v1/kv/t/greeting?sibling=true", "c").header("Quorate-Context", read.context());
    server.send(&both).assert_bad_input(&["sibling=true", "with a context"]);
    server.send(&put("/v1/kv/t/greeting?sibling=1", "c")).assert_bad_input(&["true or false"]);
    server
        .send(&delete("/v1/kv/t/greeting?sibling=true"))
        .assert_bad_input(&["unknown query parameter", "a delete accepts"]);
    server
        .send(&get("/v1/kv/t/greeting?sibling=true"))
        .assert_bad_input(&["unknown query parameter", "a read accepts"]);
}

#[test]
fn value_with_ttl_reports_its_expiry() {
    let server = TestServer::open();
    server.send(&put("/v1/kv/t/k?ttl_ms=3600000", "x")).assert_status(200);
    let read = server.send(&get("/v1/kv/t/k"));
    let end = read.assert_status(200).header("quorate-expires").unwrap().to_owned();
    assert!(end.starts_with("20") && end.ends_with('Z'), "{end}");
    let json = server.send(&get("/v1/kv/t/k").header("Accept", "application/json")).assert_status(200).json();
    assert_eq!(json["versions"][0]["expires_at"], end.as_str());
    server.send(&put("/v1/kv/t/k", "y")).assert_status(200);
    assert_eq!(
        server.send(&get("/v1/kv/t/k")).assert_status(200).header("quorate-expires"),
        None,
        "a new value must not inherit the TTL"
    );
    for (ttl, expected) in
        [("1h", "3600000 for one hour"), ("0", "greater than zero"), ("400000000000", "limit of 3653 days")]
    {
        server.send(&put(format!("/v1/kv/t/k?ttl_ms={ttl}"), "z")).assert_bad_input(&[expected]);
    }
}

#[test]
fn missing_and_deleted_items_return_404_with_a_context() {
    let server = TestServer::open();
    let absent = server.send(&get("/v1/kv/t/k"));
    absent.assert_error(404, "not_found", &["does not exist"]);
    server.send(&get("/v1/kv/t/k").header("Accept", "application/json")).assert_error(404, "not_found", &[]);
    // Two clients create the item concurrently, each after reading that it is missing.
    for value in ["bread", "milk"] {
        server.send(&put("/v1/kv/t/k", value).header("Quorate-Context", absent.context())).assert_status(200);
    }
    assert_eq!(server.send(&get("/v1/kv/t/k")).assert_status(300).json()["versions"].as_array().unwrap().len(), 2);
    server.send(&put("/v1/kv/t/k", "x")).assert_status(200);
    let deleted = server.send(&delete("/v1/kv/t/k"));
    assert_eq!(deleted.assert_status(200).json()["versions"], 0);
    assert_eq!(server.backend.last_request().mode, Some(WriteMode::DeleteCurrent));
    let gone = server.send(&get("/v1/kv/t/k"));
    gone.assert_error(404, "not_found", &["deleted"]);
    server.send(&put("/v1/kv/t/k", "y").header("Quorate-Context", gone.context())).assert_status(200);
    assert_eq!(server.send(&get("/v1/kv/t/k")).assert_status(200).text(), "y");
}

#[test]
fn delete_with_context_removes_only_covered_versions() {
    let server = TestServer::open();
    let first = server.send(&put("/v1/kv/t/k", "x"));
    server.send(&put("/v1/kv/t/k?sibling=true", "y")).assert_status(200);
    server.send(&delete("/v1/kv/t/k").header("Quorate-Context", first.context())).assert_status(200);
    assert_eq!(server.backend.last_request().mode, Some(WriteMode::Delete));
    assert_eq!(server.send(&get("/v1/kv/t/k")).assert_status(200).text(), "y", "the unseen version stays");
}

#[test]
fn head_is_get_without_the_body() {
    let server = TestServer::open();
    server.send(&put("/v1/kv/t/k", "12345")).assert_status(200);
    let head = server.send(&call("HEAD", "/v1/kv/t/k"));
    head.assert_status(200);
    assert_eq!((head.header("content-length"), head.body.len()), (Some("5"), 0));
    assert_eq!(head.context(), server.send(&get("/v1/kv/t/k")).context());
    let absent = server.send(&call("HEAD", "/v1/kv/t/other"));
    assert_eq!((absent.status, absent.body.len()), (404, 0));
}

#[test]
fn query_parameters_are_passed_to_the_node() {
    let server = TestServer::open();
    server.send(&put("/v1/kv/t/k?w=3&quorum=strict&timeout_ms=500", "x")).assert_status(200);
    let request = server.backend.last_request();
    assert_eq!((request.quorum, request.strictness), (3, Strictness::Strict));
    assert_eq!(request.timeout.as_millis(), 500);
    server.send(&get("/v1/kv/t/k?quorum=%73loppy&&r=1&")).assert_status(200);
    let request = server.backend.last_request();
    assert_eq!((request.quorum, request.strictness), (1, Strictness::Sloppy));
    assert_eq!(request.timeout, super::REQUEST_TIMEOUT);
    server.send(&get("/v1/kv/t/k")).assert_status(200);
    assert_eq!(server.backend.last_request().quorum, 0);
    server.send(&put("/v1/kv/t/k?w=5", "x")).assert_bad_input(&["w = 5", "n = 3"]);
}

#[test]
fn write_responses_include_the_supplied_or_generated_write_id() {
    let server = TestServer::open();
    let id = "000102030405060708090a0b0c0d0e0f";
    let supplied = server.send(&put("/v1/kv/t/k", "x").header("Quorate-Write-Id", id));
    assert_eq!(supplied.assert_status(200).json()["write_id"], id);
    assert_eq!(supplied.header("quorate-write-id"), Some(id));
    let write_id_of = |reply: &TestResponse| reply.header("quorate-write-id").unwrap().to_owned();
    let (one, two) = (server.send(&put("/v1/kv/t/k", "x")), server.send(&delete("/v1/kv/t/k")));
    assert_ne!(write_id_of(&one), write_id_of(&two));
    assert_eq!(write_id_of(&one).len(), 32);
    server.backend.fail(FailureCode::TimedOut, "too slow", vec![]);
    let failed = server.send(&put("/v1/kv/t/k", "x"));
    assert_eq!(failed.assert_error(504, "timed_out", &[]).json()["error"]["write_id"], write_id_of(&failed));
    let rejected = server.send(&put("/v1/kv/t/k?w=0", "x").header("Quorate-Write-Id", id));
    assert_eq!(rejected.assert_bad_input(&[]).json()["error"]["write_id"], id);
}

#[test]
fn failure_codes_map_to_http_statuses() {
    use FailureCode::*;
    let server = TestServer::open();
    for (code, status, retryable) in [
        (BadInput, 400, false),
        (TooLarge, 413, false),
        (NotAllowed, 403, false),
        (Overloaded, 429, true),
        (QuorumNotMet, 503, true),
        (TimedOut, 504, true),
        (Stale, 503, true),
        (Uninitialized, 503, true),
        (Unreadable, 503, true),
        (Stopping, 503, true),
        (Unsupported, 400, false),
        (Conflict, 409, false),
    ] {
        server.backend.fail(code, "the reason", vec![]);
        // Bypass the OpenAPI check, because some of these codes are not documented for reads.
        let reply = get("/v1/kv/t/k").send_to(server.address);
        reply.assert_error(status, code.as_str(), &["the reason"]);
        assert_eq!(reply.json()["error"]["retryable"], retryable);
        assert_eq!(reply.header("retry-after").is_some(), code == Overloaded);
        assert!(reply.json()["error"].get("stored").is_none());
    }
}

#[test]
fn quorum_failure_lists_the_stored_copies() {
    let server = TestServer::open();
    let copy = |number, primary| StoredCopy { node: node(number), primary, fsynced: false };
    server.backend.fail(FailureCode::QuorumNotMet, "1 of 2", vec![copy(2, true), copy(77, false)]);
    let reply = server.send(&put("/v1/kv/t/k", "x"));
    let stored = &reply.assert_error(503, "quorum_not_met", &["1 of 2"]).json()["error"]["stored"];
    let nodes = json!(["n2", node(77).to_string()]);
    assert_eq!(stored, &json!({"nodes": nodes, "primaries": 1, "fallbacks": 1, "fsynced": 0}));
}

#[test]
fn retryable_failures_are_left_to_the_client() {
    let server = TestServer::open();
    for request in [get("/v1/kv/t/k"), get("/v1/values/t/k"), put("/v1/kv/t/k", "x"), put("/v1/kv/t.cas/k", "x")] {
        server.backend.fail(FailureCode::Overloaded, "once", Vec::new());
        server.send(&request).assert_error(429, "overloaded", &["once"]);
    }
}

#[test]
fn tables_of_the_object_store_cannot_be_written() {
    let server = TestServer::open();
    for path in ["/v1/kv/quorate.object-chunks/k", "/v1/kv/quorate.objects.cas/k"] {
        server.send(&put(path, "x")).assert_bad_input(&["reserved for object storage"]);
    }
    assert_eq!(server.backend.submitted(), 0);
}

#[test]
fn corrupt_version_is_not_returned() {
    let server = TestServer::open();
    server.send(&put("/v1/kv/t/k", "precious")).assert_status(200);
    for accept in ["*/*", "application/json"] {
        server.backend.script(ScriptedReply::Corrupt);
        let reply = server.send(&get("/v1/kv/t/k").header("Accept", accept));
        reply.assert_error(503, "unreadable", &["checksum", "was corrupted"]);
        assert_eq!(reply.header("quorate-context"), None);
    }
    assert_eq!(server.send(&get("/v1/kv/t/k")).assert_status(200).text(), "precious");
}

#[test]
fn malformed_node_reply_returns_500_and_no_reply_504() {
    let server = TestServer::open();
    let layout = quorate_protocol::ring::LayoutId::default();
    for (kind, body) in [(Kind::Pong, &b""[..]), (Kind::GetReply, b"\x00"), (Kind::Error, b"\xff")] {
        server.backend.script(ScriptedReply::Reply(Ok(Frame::new(Header::new(kind, 0, 0, layout), body.into()))));
        server.send(&get("/v1/kv/t/k")).assert_error(500, "internal", &["report this"]);
    }
    server.backend.script(ScriptedReply::Hang);
    server.send(&put("/v1/kv/t/k?timeout_ms=1", "x")).assert_error(504, "timed_out", &["1 ms", "same write ID"]);
}

#[test]
fn keep_alive_connection_serves_consecutive_requests() {
    let server = TestServer::open();
    let agent: ureq::Agent = ureq::Agent::config_builder().http_status_as_error(false).build().into();
    let url = format!("http://{}/v1/kv/t/k", server.address);
    for value in ["a", "b", "c"] {
        let seen = agent.get(&url).call().unwrap();
        let context = seen.headers().get("quorate-context").map(|context| context.to_str().unwrap().to_owned());
        let put = agent.put(&url);
        let put = if let Some(context) = context { put.header("Quorate-Context", context) } else { put };
        assert_eq!(put.send(value).unwrap().status(), 200);
        assert_eq!(agent.get(&url).call().unwrap().body_mut().read_to_string().unwrap(), value);
    }
}

#[test]
fn chunked_body_is_reassembled() {
    let server = TestServer::open();
    let chunked = call("PUT", "/v1/kv/t/k").header("Transfer-Encoding", "chunked");
    server.send(&chunked.body("3\r\nabc\r\n1\r\nd\r\n4\r\nefgh\r\n0\r\nTrailer: x\r\n\r\n")).assert_status(200);
    assert_eq!(server.send(&get("/v1/kv/t/k")).text(), "abcdefgh");
}

#[test]
fn empty_value_round_trips() {
    let server = TestServer::open();
    server.send(&put("/v1/kv/t/k", "")).assert_status(200);
    let read = server.send(&get("/v1/kv/t/k"));
    assert_eq!((read.assert_status(200).text().as_str(), read.header("content-length")), ("", Some("0")));
}

#[test]
fn keys_with_special_characters_round_trip() {
    let server = TestServer::open();
    let named = |key: &'static [u8], sort: &'static [u8]| Address::new("t".into(), key.into(), sort.into()).unwrap();
    for (target, address) in [
        ("/v1/kv/t/a%2Fb", named(b"a/b", b"")),
        ("/v1/kv/t/a/b", named(b"a", b"b")),
        ("/v1/kv/t/%00%fF/%25", named(b"\x00\xff", b"%")),
        ("/v1/kv/t/a+b%20c", named(b"a+b c", b"")),
        ("/v1/kv/t/../x", named(b"..", b"x")),
        ("/v1/kv/%74/%2e%2e", named(b"..", b"")),
    ] {
        server.send(&put(target, target)).assert_status(200);
        assert_eq!(server.backend.value(&address).as_deref(), Some(target.as_bytes()), "{target}");
        assert_eq!(server.send(&get(target)).assert_status(200).text(), target);
    }
}

/// Percent-encodes a path segment. With `all`, also encodes unreserved characters.
fn encoded(bytes: &[u8], all: bool) -> String {
    let fine = |b: u8| !all && (b.is_ascii_alphanumeric() || b"-._~".contains(&b));
    bytes.iter().map(|b| if fine(*b) { char::from(*b).to_string() } else { format!("%{b:02x}") }).collect()
}

proptest! {
    /// Every key and sort key can be encoded as a path that parses back to the same address.
    #[test]
    fn any_address_round_trips_through_its_path(
        table in "[a-z0-9._-]{1,64}",
        key in prop::collection::vec(any::<u8>(), 1..1025),
        sort in prop::collection::vec(any::<u8>(), 0..1025),
        all in any::<bool>(),
    ) {
        let address = Address::new(table.clone().into(), key.clone().into(), sort.clone().into()).unwrap();
        let mut parts = vec!["/v1/kv".to_owned(), encoded(table.as_bytes(), all), encoded(&key, all)];
        if !sort.is_empty() {
            parts.push(encoded(&sort, all));
        }
        let path = parts.join("/");
        prop_assert!(path.parse::<axum::http::Uri>().is_ok(), "{}", path);
        prop_assert_eq!(parse_address(&path).unwrap(), address);
    }

    /// No path causes a panic, and an accepted path still names the same address after re-encoding.
    #[test]
    fn arbitrary_path_parses_consistently_or_is_rejected(rest in "[a-z%/0-9fF.+]{0,40}") {
        if let Ok(address) = parse_address(&format!("/v1/kv/{rest}")) {
            let again = format!(
                "/v1/kv/{}/{}/{}",
                address.table().as_str(),
                encoded(address.key(), false),
                encoded(address.sort(), false)
            );
            prop_assert_eq!(parse_address(again.trim_end_matches('/')).unwrap(), address);
        }
    }
}
