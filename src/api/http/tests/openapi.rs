//! Checks that the `OpenAPI` document is accurate: the responses in all HTTP tests must be documented, and every
//! documented parameter must be accepted.

use std::sync::LazyLock;

use serde_json::Value as Json;

use super::TestServer;
use super::client::{TestRequest, TestResponse, call};
use crate::openapi;

pub(super) static DOCUMENT: LazyLock<Json> = LazyLock::new(|| serde_json::from_str(openapi::document()).unwrap());

/// Returns the `OpenAPI` operation that matches a request, if any.
fn operation(call: &TestRequest) -> Option<&'static Json> {
    // The target can be an absolute URL.
    let path = call.target.trim_start_matches("http://localhost").split('?').next().unwrap_or_default();
    let matches_template = |template: &str| {
        let mut parts = path.split('/');
        let fits = template.split('/').all(|expected| parts.next().is_some_and(|part| segment_matches(expected, part)));
        fits && parts.next().is_none()
    };
    let (_, methods) =
        DOCUMENT["paths"].as_object().unwrap().iter().find(|(template, _)| matches_template(template))?;
    methods.get(call.method.to_ascii_lowercase())
}

fn segment_matches(expected: &str, part: &str) -> bool {
    // Only the sort key may be empty.
    expected == part || (expected.starts_with('{') && (!part.is_empty() || expected == "{sort}"))
}

pub(super) fn param_names<'a>(operation: &'a Json, location: &str) -> Vec<&'a str> {
    let parameters = operation["parameters"].as_array().unwrap().iter().filter(|parameter| parameter["in"] == location);
    parameters.map(|parameter| parameter["name"].as_str().unwrap()).collect()
}

/// Asserts that the `OpenAPI` document describes this response to this request.
#[track_caller]
pub(super) fn assert_documented(call: &TestRequest, reply: &TestResponse) {
    let Some(operation) = operation(call) else {
        assert!(reply.status >= 400, "{} {} is served and not described", call.method, call.target);
        return;
    };
    let status = reply.status.to_string();
    let documented = &operation["responses"][&status];
    let location = format!("openapi.rs, {} {}: {status}", call.method, call.target);
    assert!(documented.is_object(), "{location} is not described; {}", reply.text());
    let content = if reply.status >= 400 { &DOCUMENT["components"]["responses"]["Error"] } else { documented };
    if call.method != "HEAD" && reply.status != 304 {
        let kind = reply.header("content-type").unwrap_or_default().split(';').next().unwrap_or_default();
        assert!(content["content"][kind].is_object(), "{location} as {kind} is not described");
    }
    if reply.status >= 400 {
        if call.method != "HEAD" {
            let code = reply.json()["error"]["code"].as_str().unwrap().to_owned();
            let codes = documented["description"].as_str().unwrap();
            assert!(codes.split(", ").any(|known| known == code), "{location} {code:?} is not among {codes}");
        }
        return;
    }
    let ours = |headers: &[(String, String)]| {
        let names = headers.iter().map(|(name, _)| name.to_ascii_lowercase());
        names.filter(|name| name.starts_with("quorate-") || name == "etag").collect::<Vec<_>>()
    };
    for name in ours(&reply.headers) {
        assert!(documented["headers"][&name].is_object(), "{location} has the header {name}, which is not described");
    }
    for name in ours(&call.headers) {
        assert!(
            param_names(operation, "header").contains(&name.as_str()),
            "{location}: the header {name} is not described"
        );
    }
}

#[test]
fn every_documented_query_parameter_is_accepted() {
    let server = TestServer::open();
    let mut checked = 0;
    for (path, methods) in DOCUMENT["paths"].as_object().unwrap() {
        let path = path.replace("{table}", "t").replace("{key}", "k").replace("{sort}", "s");
        let path = path.replace("{family}", "f").replace("{column}", "c");
        for (method, operation) in methods.as_object().unwrap() {
            let method =
                ["GET", "PUT", "POST", "PATCH", "DELETE"].into_iter().find(|known| known.eq_ignore_ascii_case(method));
            let Some(method) = method else { continue };
            for name in param_names(operation, "query") {
                // A valid watch would be answered without end.
                let cursor = if path.starts_with("/v1/watch/") && name != "cursor" { "&cursor=" } else { "" };
                let reply = server.send(&call(method, format!("{path}?{name}=%01{cursor}")).body(""));
                // The invalid value may be rejected, but the name must be recognized.
                assert!(!reply.text().contains("unknown query"), "{method} {path} {name}: {}", reply.text());
                checked += 1;
            }
            let reply = server.send(&call(method, format!("{path}?no_such_name=1")).body(""));
            let takes_names = !param_names(operation, "query").is_empty();
            assert_eq!(reply.text().contains("unknown query"), takes_names, "{method} {path}: {}", reply.text());
        }
    }
    assert!(checked > 20, "found only {checked} parameters in the document");
}

#[test]
fn openapi_document_is_served_and_matches_the_routes() {
    let server = TestServer::open();
    let documented = server.send(&call("GET", "/v1/openapi.json")).assert_status(200).text();
    assert_eq!(documented, openapi::document());
    let nowhere = server.send(&call("GET", "/nowhere"));
    for path in DOCUMENT["paths"].as_object().unwrap().keys() {
        nowhere.assert_error(404, "no_such_path", &[path]);
    }
}
