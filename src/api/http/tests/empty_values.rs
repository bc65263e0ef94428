//! Sends every parameter and header of every operation with an empty value, as a script with an unset variable does.
//!
//! The options come from the `OpenAPI` document. A new one fails the test until it has a row here.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};

use serde_json::json;

use self::Outcome::{Absent, MatchesNothing, Refused};
use super::TestServer;
use super::client::{TestRequest, call, connect, put};
use super::openapi::{DOCUMENT, param_names};

/// The effect of an empty value.
#[derive(Debug, Clone, Copy)]
enum Outcome {
    /// The request gets status 400.
    Refused,
    /// The value is a prefix or a lower bound of everything, so the read returns what it returns without it.
    Absent,
    /// The value is an upper bound or a name like any other, and selects none of the items.
    MatchesNothing,
}

/// The start of a path, an outcome, and the names of its parameters and headers. The first row that matches applies.
const OUTCOMES: [(&str, Outcome, &str); 4] = [
    ("/v1/range/", Refused, "until"),
    ("/", MatchesNothing, "column until"),
    ("/", Absent, "columns from prefix"),
    (
        "/",
        Refused,
        "add after cursor discard_siblings escaped expires_at family if-match if-none-match last-event-id limit \
         low_priority max min quorate-attempt quorate-context quorate-keep-expiry quorate-target quorate-write-id \
         quorum r remove resolve reverse sibling snapshot time timeout_ms ttl_ms values versions w",
    ),
];

/// Returns a valid request, to which the option `name` can be added.
fn request(method: &'static str, template: &str, name: &str) -> TestRequest {
    let route = template.split('/').nth(2).unwrap_or_default();
    let is_linearizable = route == "kv" && (method == "POST" || name.starts_with("if-"));
    let table = match route {
        _ if is_linearizable => "items.cas",
        "row" | "rows" | "cell" => "cell~1",
        "record" => "record",
        "values" => "values",
        _ => "items~1",
    };
    let path = template.replace("{table}", table).replace("{key}", "k").replace("{sort}", "s");
    let path = path.replace("{family}", "f").replace("{column}", "c");
    let query = match (method, route, name) {
        ("POST", "kv", "add" | "resolve") | ("PATCH", "kv", "ttl_ms" | "expires_at") => "",
        ("POST", "kv", _) => "add=1",
        ("PATCH", "kv", _) => "ttl_ms=60000",
        (_, "rows", "column" | "columns") => "family=f",
        _ => "",
    };
    let request = call(method, format!("{path}?{query}"));
    match (method, route) {
        (_, "batch") => request.body(r#"[{"delete": {"table": "items~1", "key": "k"}}]"#),
        ("PUT", _) | ("PATCH", "record" | "tables") | ("POST", "values") => request.body("{}"),
        _ => request,
    }
}

#[test]
fn every_empty_option_is_refused_or_selects_no_more() {
    let server = TestServer::open();
    for path in ["kv/items~1/k", "kv/items~1/k/s", "kv/items.cas/k", "kv/items.cas/k/s", "cell/cell~1/k/f/c"] {
        server.send(&put(format!("/v1/{path}"), "1")).assert_status(200);
    }
    for request in [put("/v1/record/record/k", "{}"), put("/v1/record/record/k/s", "{}")] {
        server.send(&request).assert_status(200);
    }
    let before = server.backend.items();
    let mut unused: BTreeSet<_> = OUTCOMES.iter().flat_map(|(.., names)| names.split(' ')).collect();
    for (template, methods) in DOCUMENT["paths"].as_object().unwrap() {
        for method in ["GET", "HEAD", "PUT", "POST", "PATCH", "DELETE"] {
            let Some(operation) = methods.get(method.to_ascii_lowercase()) else { continue };
            let headers = param_names(operation, "header");
            for name in param_names(operation, "query").into_iter().chain(headers.clone()) {
                let row = OUTCOMES
                    .iter()
                    .find(|(start, _, names)| template.starts_with(start) && names.split(' ').any(|row| row == name));
                let (_, outcome, _) =
                    row.unwrap_or_else(|| panic!("{name} has no row; decide what its empty value means"));
                unused.remove(name);
                let mut plain = request(method, template, name);
                if name == "quorate-attempt" && headers.contains(&"quorate-write-id") {
                    plain = plain.header("quorate-write-id", "0".repeat(31) + "1");
                }
                let mut empty = plain.clone();
                match headers.contains(&name) {
                    true => empty = empty.header(name, ""),
                    false => empty.target = format!("{}&{name}=", empty.target),
                }
                assert_outcome(&server, *outcome, &plain, &empty);
                assert!(server.backend.items() == before, "{empty:?} has changed an item");
            }
        }
    }
    assert!(unused.is_empty(), "no operation has {unused:?}");
}

fn assert_outcome(server: &TestServer, outcome: Outcome, plain: &TestRequest, empty: &TestRequest) {
    let status = if matches!(outcome, Refused) { 400 } else { 200 };
    // A valid watch has no end, so only its status is read.
    if empty.target.starts_with("/v1/watch/") {
        let mut stream = connect(server.address);
        let mut line = [0; 12];
        stream.write_all(&empty.to_bytes()).and_then(|()| stream.read_exact(&mut line)).unwrap();
        assert_eq!(line, format!("HTTP/1.1 {status}").as_bytes(), "{empty:?}");
        return;
    }
    let response = server.send(empty);
    assert_eq!(response.status, status, "{empty:?}: {}", response.text());
    match outcome {
        Absent => assert_eq!(response.text(), server.send(plain).text(), "{empty:?}"),
        MatchesNothing if empty.method == "GET" => {
            let page = response.json();
            assert!(page.as_object().unwrap().values().all(|field| field.is_null() || *field == json!([])), "{page}");
        }
        MatchesNothing | Refused => {}
    }
}

#[test]
fn empty_field_of_a_batch_operation_is_refused() {
    let server = TestServer::open();
    for name in ["table", "key", "context", "write_id", "quorum", "expires_at", "if_revision"] {
        let mut fields = json!({"table": "items.cas", "key": "k", "value": "eA=="});
        fields[name] = "".into();
        let results = server.send(&call("POST", "/v1/batch").body(json!([{"put": fields}]).to_string())).json();
        assert_eq!(results[0]["error"]["code"], "bad_input", "{name}: {results}");
    }
    assert!(server.backend.items().is_empty());
}
