//! Tests that invalid input gets an error with the limit and the remedy, without reaching the node.

use quorate_frontend::fake_node;
use quorate_protocol::types::limits::{KEY_BYTES_MAX, SORT_KEY_BYTES_MAX, TABLE_BYTES_MAX};

use super::TestServer;
use super::client::{call, delete, get, put};

#[test]
fn invalid_item_path_is_rejected() {
    let server = TestServer::open();
    let long = |bytes: usize| "k".repeat(bytes);
    let cases = [
        ("/v1/kv".to_owned(), 400, "bad_input", "use /v1/kv/{table}/{key}"),
        ("/v1/kv/".to_owned(), 400, "bad_input", "use /v1/kv/{table}/{key}"),
        ("/v1/kv/t".to_owned(), 400, "bad_input", "no key"),
        ("/v1/kv/t/".to_owned(), 400, "bad_input", "the key is empty"),
        ("/v1/kv/t//s".to_owned(), 400, "bad_input", "the key is empty"),
        ("/v1/kv/t/k/".to_owned(), 400, "bad_input", "add the sort key, or omit the slash"),
        ("/v1/kv//k".to_owned(), 400, "bad_input", "the table name is empty"),
        ("/v1/kv/T/k".to_owned(), 400, "bad_input", "'T'; use a-z 0-9 . _ -"),
        ("/v1/kv/a%2Fb/k".to_owned(), 400, "bad_input", "'/'; use"),
        ("/v1/kv/t/k/s/x".to_owned(), 400, "bad_input", "%2F"),
        ("/v1/kv/t/%".to_owned(), 400, "bad_input", "key has invalid percent-encoding at \"%\""),
        ("/v1/kv/t/a%2".to_owned(), 400, "bad_input", "\"%2\""),
        ("/v1/kv/t/a%zz".to_owned(), 400, "bad_input", "\"%zz\""),
        ("/v1/kv/t/k/%+1".to_owned(), 400, "bad_input", "sort key has invalid percent-encoding"),
        ("/v1/kv/%g0/k".to_owned(), 400, "bad_input", "table has invalid percent-encoding"),
        (format!("/v1/kv/{}/k", long(TABLE_BYTES_MAX + 1)), 413, "too_large", "65 bytes; the limit is 64"),
        (format!("/v1/kv/t/{}", long(KEY_BYTES_MAX + 1)), 413, "too_large", "1025 bytes; the limit is 1024"),
        (format!("/v1/kv/t/k/{}", long(SORT_KEY_BYTES_MAX + 1)), 413, "too_large", "1025 bytes; the limit is 1024"),
    ];
    for (target, status, code, expected) in cases {
        for call in [get(&target), put(&target, "x"), delete(&target)] {
            server.send(&call).assert_error(status, code, &[expected]);
        }
    }
    assert_eq!(server.backend.request_count(), 0);
    let longest =
        format!("/v1/kv/{}/{}/{}", long(TABLE_BYTES_MAX), "%00".repeat(KEY_BYTES_MAX), long(SORT_KEY_BYTES_MAX));
    server.send(&put(longest, "x")).assert_status(200);
}

#[test]
fn invalid_query_parameters_are_rejected() {
    let server = TestServer::open();
    for (query, expected) in [
        ("x=1", &["unknown query parameter \"x\"", "accepts r, quorum and timeout_ms"][..]),
        ("w=1", &["unknown query parameter \"w\"", "a read accepts r"]),
        ("timeout=1", &["timeout_ms"]),
        ("r=1&r=1", &["duplicate query parameter r"]),
        ("quorum=strict&quorum=strict", &["duplicate query parameter quorum"]),
        ("r=0", &["r = 0", "at least 1"]),
        ("r=8", &["r = \"8\"", "at most 7"]),
        ("r=-1", &["out of range"]),
        ("r=", &["out of range"]),
        ("r", &["out of range"]),
        ("r=999", &["out of range"]),
        ("quorum=lax", &["\"lax\"", "strict or sloppy"]),
        ("timeout_ms=0", &["1 to 60000"]),
        ("timeout_ms=60001", &["1 to 60000"]),
        ("timeout_ms=1e3", &["1 to 60000"]),
        ("r=%3", &["invalid percent-encoding"]),
        ("r=%ff", &["not valid UTF-8"]),
    ] {
        server.send(&get(format!("/v1/kv/t/k?{query}"))).assert_bad_input(expected);
    }
    for query in ["r=1", "w=0", "w=8", "w=2&w=2"] {
        for call in [put(format!("/v1/kv/t/k?{query}"), "x"), delete(format!("/v1/kv/t/k?{query}"))] {
            server.send(&call).assert_bad_input(&["w"]);
        }
    }
    assert_eq!(server.backend.request_count(), 0);
}

#[test]
fn malformed_write_id_is_rejected() {
    let server = TestServer::open();
    for id in ["", "12", "000102030405060708090a0b0c0d0e0g", "000102030405060708090a0b0c0d0e0f0"] {
        let reply = server.send(&put("/v1/kv/t/k", "x").header("Quorate-Write-Id", id));
        reply.assert_bad_input(&["Quorate-Write-Id", "32 hexadecimal digits"]);
    }
    let twice = put("/v1/kv/t/k", "x").header("Quorate-Write-Id", "0").header("Quorate-Write-Id", "0");
    server.send(&twice).assert_bad_input(&["more than once"]);
    assert_eq!(server.backend.request_count(), 0);
}

#[test]
fn malformed_forged_or_foreign_context_is_rejected() {
    let server = TestServer::open();
    let context = server.send(&put("/v1/kv/t/k", "x")).context();
    let other = server.send(&put("/v1/kv/t/other", "x")).context();
    let changed = |at: usize, character: &str| {
        let mut text = context.clone();
        text.replace_range(at..=at, if &text[at..=at] == character { "B" } else { character });
        text
    };
    let cut = &context[..context.len() - 4];
    for (text, expected) in [
        ("", "empty"),
        ("!!!", "not base64url"),
        ("a b", "not base64url"),
        ("AQE", "invalid length"),
        (cut, "context"),
        (&changed(20, "A"), "forged or corrupt"),
        (&changed(0, "B"), "format"),
        (&other, "belongs to another"),
        (&"A".repeat(135_000), "invalid length"),
    ] {
        for call in [put("/v1/kv/t/k", "y"), delete("/v1/kv/t/k")] {
            let reply = server.send(&call.header("Quorate-Context", text));
            reply.assert_bad_input(&[expected]);
        }
    }
    let twice = put("/v1/kv/t/k", "y").header("Quorate-Context", &context).header("Quorate-Context", &context);
    server.send(&twice).assert_bad_input(&["more than once"]);
    assert_eq!(server.send(&get("/v1/kv/t/k")).text(), "x", "nothing changed");
}

#[test]
fn oversized_value_is_rejected_with_or_without_content_length() {
    let server = TestServer::open();
    let limit = fake_node::VALUE_BYTES_MAX;
    let expected: &[&str] = &["limit is 65536", "value_bytes_max"];
    server.send(&put("/v1/kv/t/k", vec![7; limit])).assert_status(200);
    server.send(&put("/v1/kv/t/k", vec![7; limit + 1])).assert_error(413, "too_large", expected);
    server.send(&put("/v1/kv/t/k", vec![7; 4 << 20])).assert_error(413, "too_large", expected);
    let announced = call("PUT", "/v1/kv/t/k").header("Content-Length", "18446744073709551000");
    server.send(&announced).assert_error(413, "too_large", expected);
    let expecting = call("PUT", "/v1/kv/t/k").header("Content-Length", "99999999").header("Expect", "100-continue");
    server.send(&expecting).assert_error(413, "too_large", expected);
    let mut chunks = Vec::new();
    for _ in 0..40 {
        chunks.extend_from_slice(b"10000\r\n");
        chunks.resize(chunks.len() + 0x10000, 7);
        chunks.extend_from_slice(b"\r\n");
    }
    let chunked = call("PUT", "/v1/kv/t/k").header("Transfer-Encoding", "chunked");
    server.send(&chunked.body(chunks)).assert_error(413, "too_large", expected);
    assert_eq!(server.backend.request_count(), 1);
}

#[test]
fn malformed_unexpected_or_partial_body_is_rejected() {
    let server = TestServer::open();
    let chunked = call("PUT", "/v1/kv/t/k").header("Transfer-Encoding", "chunked");
    server.send(&chunked.body("zz\r\n")).assert_bad_input(&["encoding is invalid", "nothing was written"]);
    server.send(&delete("/v1/kv/t/k").body("x")).assert_bad_input(&["a delete cannot have a body"]);
    let part = put("/v1/kv/t/k", "x").header("Content-Range", "bytes 0-0/2");
    server.send(&part).assert_bad_input(&["partial writes are not supported"]);
    assert_eq!(server.backend.request_count(), 0);
}

#[test]
fn unsupported_method_returns_405() {
    let server = TestServer::open();
    for method in ["OPTIONS", "BREW"] {
        let reply = server.send(&call(method, "/v1/kv/t/k"));
        reply.assert_error(405, "no_such_method", &["PUT"]);
        assert_eq!(reply.header("allow"), Some("GET, HEAD, PUT, DELETE, POST, PATCH"));
        assert_eq!(reply.header("access-control-allow-origin"), None);
    }
    for location in ["/healthz", "/readyz", "/metrics", "/v1/cluster/status"] {
        for method in ["PUT", "POST", "DELETE", "OPTIONS"] {
            let reply = server.send(&call(method, location));
            reply.assert_error(405, "no_such_method", &["GET"]);
            assert_eq!(reply.header("allow"), Some("GET, HEAD"));
        }
    }
}

#[test]
fn server_survives_input_that_is_not_http() {
    let server = TestServer::open();
    for rubbish in [&b"\x16\x03\x01\x02\x00\x01\x00"[..], b"GET\r\n\r\n", b"\r\n\r\n\r\n", b"GET / HTTP/9.9\r\n\r\n"] {
        use std::io::{Read, Write};
        let mut stream = super::client::connect(server.address);
        stream.write_all(rubbish).unwrap();
        stream.shutdown(std::net::Shutdown::Write).unwrap();
        let mut response = Vec::new();
        drop(stream.read_to_end(&mut response));
        assert!(
            response.is_empty() || response.starts_with(b"HTTP/1.1 400"),
            "{:?}",
            String::from_utf8_lossy(&response)
        );
    }
    server.send(&get("/healthz")).assert_status(200);
}

/// Regression test: the error for an unknown field of a batch repeated its whole name.
#[test]
fn error_quotes_a_bounded_part_of_its_input_and_keeps_the_remedy() {
    let server = TestServer::open();
    let huge = "x".repeat(100_000);
    let long = &huge[..8_000];
    let batch = |operation: String| call("POST", "/v1/batch").body(format!("[{operation}]"));
    for (request, cause, remedy) in [
        (batch(format!(r#"{{"{huge}": 1}}"#)), "unknown variant", "send a list"),
        (batch(format!(r#"{{"get": {{"{huge}": 1}}}}"#)), "unknown field", "expected one of `table`"),
        (batch(format!(r#"{{"get": {{"r": "{huge}"}}}}"#)), "invalid type", "send a list"),
        (batch(format!(r#"{{"get": {{"table": "t", "key": "k", "quorum": "{huge}"}}}}"#)), "quorum", "use strict"),
        (call("PATCH", "/v1/record/t/k").body(format!(r#"{{"{huge}": 1}}"#)), "unknown field", "expected `set`"),
        (get(format!("/v1/range/t/k/{long}")), "invalid path", "use exactly"),
        (get(format!("/v1/row/t/k/f/{long}")), "invalid row", "use /v1/row"),
        (get(format!("/v1/keys/t/{long}")), "the path", "too many segments"),
    ] {
        let text = server.send(&request).text();
        assert!(text.len() < 1_500 && text.contains(cause) && text.contains(remedy), "{cause}: {text}");
    }
    for page in ["node?name=", "table?table=t&after=", "bucket?bucket=", "tables?"] {
        let response = get(format!("/console/{page}{long}")).send_to(server.address);
        assert!(response.status >= 400 && !response.text().contains(&long[..1_000]), "{page}");
    }
}

/// Regression test: each of these requests deleted or replaced more than it named.
#[test]
fn restriction_that_a_write_cannot_honor_is_refused() {
    let server = TestServer::open();
    server.send(&put("/v1/cell/t/k/f/c", "old")).assert_status(200);
    let before = server.backend.items();
    for path in ["/v1/range/t/k", "/v1/row/t/k", "/v1/cell/t/k/f/c", "/v1/tables/t"] {
        server.send(&delete(path).body(r#"{"prefix": "a"}"#)).assert_bad_input(&["a delete cannot have a body"]);
    }
    for request in [put("/v1/cell/t/k/f/c", "a"), put("/v1/record/t/k", "{}"), call("POST", "/v1/values/t/k").body("a")]
    {
        server.send(&request.header("Content-Range", "bytes 1-1/3")).assert_bad_input(&["omit Content-Range"]);
    }
    let batch =
        call("POST", "/v1/batch").body(r#"[{"put": {"table": "t", "key": "k", "value": "", "context": null}}]"#);
    server.send(&batch).assert_bad_input(&["context or condition cannot be null"]);
    let batch = call("POST", "/v1/batch").body(r#"[{"delete": {"table": "t", "key": "k", "sort": null}}]"#);
    server.send(&batch).assert_bad_input(&["sort key"]);
    server.send(&put("/v1/kv/t/k", "a").header("Content-Encoding", "gzip")).assert_bad_input(&["Content-Encoding"]);
    assert!(server.backend.items() == before);
}
