//! The API's own description is true: every answer that any test of the door gets is held against it, and every name
//! that it has is one that the door knows.

use std::sync::LazyLock;

use serde_json::Value as Json;

use super::Served;
use super::client::{Call, Reply, call};
use crate::openapi;

static PAGE: LazyLock<Json> = LazyLock::new(|| serde_json::from_str(openapi::page()).unwrap());

/// The operation that a call is one of; none for what is described nowhere.
fn operation(call: &Call) -> Option<&'static Json> {
    // A target may be a whole address.
    let path = call.target.trim_start_matches("http://localhost").split('?').next().unwrap_or_default();
    let is_of = |template: &str| {
        let mut parts = path.split('/');
        let fits = template.split('/').all(|expected| parts.next().is_some_and(|part| fits(expected, part)));
        fits && parts.next().is_none()
    };
    let (_, methods) = PAGE["paths"].as_object().unwrap().iter().find(|(template, _)| is_of(template))?;
    methods.get(call.method.to_ascii_lowercase())
}

fn fits(expected: &str, part: &str) -> bool {
    // An empty sort key is one.
    expected == part || (expected.starts_with('{') && (!part.is_empty() || expected == "{sort}"))
}

fn names<'a>(operation: &'a Json, place: &str) -> Vec<&'a str> {
    let parameters = operation["parameters"].as_array().unwrap().iter().filter(|parameter| parameter["in"] == place);
    parameters.map(|parameter| parameter["name"].as_str().unwrap()).collect()
}

/// Fails when an answer is none that the description has for this call.
#[track_caller]
pub(super) fn holds(call: &Call, reply: &Reply) {
    let Some(operation) = operation(call) else {
        assert!(reply.status >= 400, "{} {} is served and not described", call.method, call.target);
        return;
    };
    let status = reply.status.to_string();
    let told = &operation["responses"][&status];
    let place = format!("openapi.rs, {} {}: {status}", call.method, call.target);
    assert!(told.is_object(), "{place} is not described; {}", reply.text());
    let content = if reply.status >= 400 { &PAGE["components"]["responses"]["Refusal"] } else { told };
    if call.method != "HEAD" {
        let kind = reply.header("content-type").unwrap_or_default().split(';').next().unwrap_or_default();
        assert!(content["content"][kind].is_object(), "{place} as {kind} is not described");
    }
    if reply.status >= 400 {
        if call.method != "HEAD" {
            let code = reply.json()["error"]["code"].as_str().unwrap().to_owned();
            let codes = told["description"].as_str().unwrap();
            assert!(codes.split(", ").any(|known| known == code), "{place} {code:?} is not among {codes}");
        }
        return;
    }
    let ours = |headers: &[(String, String)]| {
        let names = headers.iter().map(|(name, _)| name.to_ascii_lowercase());
        names.filter(|name| name.starts_with("quorate-")).collect::<Vec<_>>()
    };
    for name in ours(&reply.headers) {
        assert!(told["headers"][&name].is_object(), "{place} has the header {name}, which is not described");
    }
    for name in ours(&call.headers) {
        assert!(names(operation, "header").contains(&name.as_str()), "{place}: the header {name} is not described");
    }
}

#[test]
fn every_name_that_is_described_is_known() {
    let served = Served::open();
    let mut asked = 0;
    for (path, methods) in PAGE["paths"].as_object().unwrap() {
        let path = path.replace("{table}", "t").replace("{key}", "k").replace("{sort}", "s");
        let path = path.replace("{family}", "f").replace("{column}", "c");
        for (method, operation) in methods.as_object().unwrap() {
            let method =
                ["GET", "PUT", "POST", "PATCH", "DELETE"].into_iter().find(|known| known.eq_ignore_ascii_case(method));
            let Some(method) = method else { continue };
            for name in names(operation, "query") {
                let reply = served.ask(&call(method, format!("{path}?{name}=%01")).body(""));
                // A value that makes no sense is refused, but not as a name that nobody knows.
                assert!(!reply.text().contains("unknown name"), "{method} {path} {name}: {}", reply.text());
                asked += 1;
            }
            let reply = served.ask(&call(method, format!("{path}?no_such_name=1")).body(""));
            let takes_names = !names(operation, "query").is_empty();
            assert_eq!(reply.text().contains("unknown name"), takes_names, "{method} {path}: {}", reply.text());
        }
    }
    assert!(asked > 20, "the description was not understood: {asked} names");
}

#[test]
fn description_is_served_and_names_every_route() {
    let served = Served::open();
    let told = served.ask(&call("GET", "/v1/openapi.json")).is(200).text();
    assert_eq!(told, openapi::page());
    let nowhere = served.ask(&call("GET", "/nowhere"));
    for path in PAGE["paths"].as_object().unwrap().keys() {
        nowhere.refuses(404, "no_such_path", &[path]);
    }
}
