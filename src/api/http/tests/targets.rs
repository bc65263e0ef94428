//! Escaped paths, and requests whose path or query a proxy has rewritten.

use super::TestServer;
use super::client::{call, get, put};

#[test]
fn escaped_path_names_the_same_item_as_the_percent_encoded_one() {
    let server = TestServer::open();
    for (escaped, encoded) in [
        ("..~2Froles~2Feve", "..%2Froles%2Feve"),
        ("~2E~2E/a~7E", "%2E%2E/a~"),
        ("%FF%20~00~25~3B~3F~23~5C", "%FF%20%00%25%3B%3F%23%5C"),
        ("b%7E2F", "b%2F"),
    ] {
        server.send(&put(format!("/v1/kv/t/{escaped}?w=2&escaped=true"), escaped)).assert_status(200);
        assert_eq!(server.send(&get(format!("/v1/kv/t/{encoded}"))).assert_status(200).text(), escaped);
    }
    server.send(&get("/v1/kv/t/b~2F")).assert_status(404);
}

/// A second spelling would get around the rule of a proxy for the first.
#[test]
fn address_has_no_other_escaped_form() {
    let server = TestServer::open();
    for path in
        ["t/admin", "t/~61dmin", "t/~61dmin/~2F", "t/~7Eann", "t/a~2f", "t/a%2F", "t/a~2Eb/~2F", "t/~2F~", "~74/~2F"]
    {
        server.send(&put(format!("/v1/kv/{path}?escaped=true"), "x")).assert_bad_input(&[]);
    }
    assert_eq!(server.backend.request_count(), 0);
}

#[test]
fn request_that_differs_from_its_target_header_is_refused() {
    let server = TestServer::open();
    for (sent, received) in [
        ("/v1/kv/carts/..%2Froles%2Feve", "/v1/kv/roles/eve"),
        ("/v1/kv/t/a%2Fb", "/v1/kv/t/a/b"),
        ("/v1/kv/t//b", "/v1/kv/t/b"),
        ("/v1/kv/t/a%2541", "/v1/kv/t/a%41"),
        ("/v1/kv/t/a;b", "/v1/kv/t/a"),
        ("/v1/kv/t/a%3Fquorum=strict", "/v1/kv/t/a?quorum=strict"),
        ("/v1/kv/t/a~2F?escaped=true", "/v1/kv/t/a~2F"),
        ("/v1/kv/t/a", "/v1/kv/t/a?quorum=strict"),
    ] {
        for method in ["GET", "PUT", "DELETE"] {
            let reply = server.send(&call(method, received).header("Quorate-Target", sent));
            reply.assert_error(400, "target_rewritten", &[sent, received]);
        }
    }
    for received in ["/healthz", "/console"] {
        let reply = server.send(&get(received).header("Quorate-Target", "/v1/kv/t/k"));
        reply.assert_error(400, "target_rewritten", &[]);
    }
    assert_eq!(server.backend.request_count(), 0);
    let same = put("/v1/kv/t/a:b?w=2&quorum=strict", "x").header("Quorate-Target", "/v1/kv/t/a%3ab?quorum=strict&w=2");
    server.send(&same).assert_status(200);
}
