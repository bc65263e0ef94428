//! Records: what is changed, what is kept, and what is said of a body that makes no sense.

use quorate_protocol::wire::{FailureCode, Want};
use serde_json::json;

use super::Served;
use super::client::{Call, call, get, put};

const CART: &str = "/v1/record/carts/ann";

fn patch(body: &serde_json::Value) -> Call {
    call("PATCH", CART).body(body.to_string())
}

#[test]
fn attributes_are_changed_one_by_one_or_all_at_once() {
    let served = Served::open();
    served.ask(&get(CART)).refuses(404, "not_found", &[]);
    served.ask(&patch(&json!({"bread": "2", "photo": {"base64": "/wA="}, "never": null}))).is(200);
    let told = served.ask(&patch(&json!({"milk": "1 l", "photo": null}))).is(200).json();
    assert_eq!(told["versions"], 1);
    assert_eq!(served.ask(&get(CART)).is(200).json(), json!({"attributes": {"bread": "2", "milk": "1 l"}}));
    served.ask(&put(CART, r#"{"photo": {"base64": "/wA="}}"#)).is(200);
    assert_eq!(served.door.asked().want, Some(Want::Replace));
    assert_eq!(served.ask(&get(CART)).is(200).json(), json!({"attributes": {"photo": {"base64": "/wA="}}}));
    // It is an item like any other.
    served.ask(&call("DELETE", "/v1/kv/carts/ann")).is(200);
    served.ask(&get(CART)).refuses(404, "not_found", &[]);
}

#[test]
fn change_is_written_beside_what_nobody_could_read() {
    let served = Served::open();
    served.ask(&patch(&json!({"bread": "2", "milk": "1 l"}))).is(200);
    served.door.fail(FailureCode::QuorumNotMet, "the owners are away", Vec::new());
    assert_eq!(served.ask(&patch(&json!({"bread": "3", "milk": null}))).is(200).json()["versions"], 2);
    assert_eq!(served.ask(&get(CART)).is(200).json(), json!({"attributes": {"bread": "3"}}));
    served.door.fail(FailureCode::QuorumNotMet, "the owners are away", Vec::new());
    let strict = call("PATCH", format!("{CART}?quorum=strict")).body("{}");
    served.ask(&strict).refuses(503, "quorum_not_met", &["the owners are away"]);
}

#[test]
fn what_is_no_record_is_refused_and_left_alone() {
    let served = Served::open();
    for (body, words) in [
        ("", "the body is no object of attributes"),
        ("[]", "the body is no object of attributes"),
        (r#"{"age": 7}"#, "write numbers and all else as text"),
        (r#"{"": "7"}"#, "the name of an attribute has 0 bytes"),
    ] {
        served.ask(&call("PATCH", CART).body(body)).refuses(400, "bad_input", &[words]);
    }
    served.ask(&put(CART, r#"{"age": null}"#)).refuses(400, "bad_input", &["null is neither text nor"]);
    served.ask(&put("/v1/kv/carts/ann", "plain")).is(200);
    for call in [get(CART), patch(&json!({"bread": "2"}))] {
        served.ask(&call).refuses(409, "conflict", &["the item is no record", "an ordinary get"]);
    }
    assert_eq!(served.ask(&get("/v1/kv/carts/ann")).is(200).text(), "plain");
    served.ask(&patch(&json!({})).header("Quorate-Context", "AQF5")).refuses(400, "bad_input", &["leave out"]);
    served.ask(&call("POST", CART).body("{}")).refuses(405, "no_such_method", &["PATCH"]);
}

#[test]
fn record_lives_as_long_as_its_last_change_says() {
    let served = Served::open();
    let ends = || {
        let shown = served.ask(&get(CART)).is(200).json()["expires_at"].as_str().map(str::to_owned);
        let of_item = served.ask(&get("/v1/kv/carts/ann")).is(200).header("quorate-expires").map(str::to_owned);
        assert_eq!(shown, of_item);
        shown.is_some()
    };
    served.ask(&call("PATCH", format!("{CART}?ttl_ms=3600000")).body(r#"{"bread": "2"}"#)).is(200);
    assert!(ends());
    served.ask(&patch(&json!({"bread": "3"}))).is(200);
    assert!(!ends(), "a change that names no time gives none");
    served.ask(&call("PATCH", format!("{CART}?ttl_ms=0")).body("{}")).refuses(400, "bad_input", &["no time at all"]);
}

#[test]
fn path_of_a_cell_names_its_column() {
    let served = Served::open();
    for path in ["/v1/cell/t/k/f", "/v1/cell/t/k/f/c/d", "/v1/row/t/k/f/c", "/v1/row/t"] {
        served.ask(&get(path)).refuses(400, "bad_input", &["neither a row nor a cell", "/{family}/{column}"]);
    }
    served.ask(&get("/v1/row/t/k?columns=a")).refuses(400, "bad_input", &["belong to a family"]);
}
