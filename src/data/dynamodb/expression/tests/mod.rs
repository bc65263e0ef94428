//! Tables of expressions with their results and errors.

mod conditions;
mod legacy;
mod limits;
mod updates;

use std::fmt::Debug;

use serde::de::DeserializeOwned;
use serde_json::{Value as Json, json};

use super::lexer::tokenize;
use super::{Expressions, Parameters};
use crate::Error;
use crate::key::{KeyAttribute, KeySchema, KeyType};
use crate::value::{Item, UniqueMap, Value};

const CONDITION: &str = "ConditionExpression";
const KEYS: &str = "KeyConditionExpression";
const PROJECTION: &str = "ProjectionExpression";
const UPDATE: &str = "UpdateExpression";

/// Converts plain JSON, in which only binary values and sets are written as in the API.
fn value(plain: &Json) -> Value {
    match plain {
        Json::Null => Value::Null,
        Json::Bool(flag) => Value::Bool(*flag),
        Json::Number(number) => Value::Number(number.to_string().parse().unwrap()),
        Json::String(text) => Value::String(text.clone()),
        Json::Array(list) => Value::List(list.iter().map(value).collect()),
        Json::Object(map) if ["B", "SS", "NS", "BS"].iter().any(|tag| map.contains_key(*tag)) => decode(plain),
        Json::Object(_) => Value::Map(item(plain)),
    }
}

fn item(plain: &Json) -> Item {
    plain.as_object().unwrap().iter().map(|(name, plain)| (name.clone(), value(plain))).collect()
}

fn decode<T: DeserializeOwned>(json: &Json) -> T {
    serde_json::from_str(&json.to_string()).unwrap()
}

fn parameters(request: &Json) -> Parameters {
    Parameters {
        names: decode(&request["ExpressionAttributeNames"]),
        values: request.get("ExpressionAttributeValues").map(|values| UniqueMap(item(values))),
        condition_expression: decode(&request[CONDITION]),
        filter_expression: decode(&request["FilterExpression"]),
        key_condition_expression: decode(&request[KEYS]),
        projection_expression: decode(&request[PROJECTION]),
        update_expression: decode(&request[UPDATE]),
        attributes_to_get: decode(&request["AttributesToGet"]),
        attribute_updates: decode(&request["AttributeUpdates"]),
        conditional_operator: decode(&request["ConditionalOperator"]),
        expected: decode(&request["Expected"]),
        key_conditions: decode(&request["KeyConditions"]),
        query_filter: decode(&request["QueryFilter"]),
        scan_filter: decode(&request["ScanFilter"]),
    }
}

/// Parses one expression, with those of a fixed set of substitutions that it uses.
fn parse(parameter: &str, text: &str) -> Result<Expressions, Error> {
    let names = json!({"#name": "name", "#dot": "a.b", "#m": "m"});
    let values = json!({
        ":0": 0, ":1": 1, ":2": 2, ":5": 5, ":big": 9_007_199_254_740_993_u64, ":true": true, ":null": null,
        ":a": "a", ":b": "b", ":he": "he", ":ell": "ell", ":empty": "", ":SS": "SS", ":list": ["x"], ":none": [],
        ":map": {"x": 1}, ":nested": {"tags": {"SS": ["b", "a"]}}, ":ab": {"SS": ["b", "a"]}, ":bc": {"SS": ["b", "c"]},
        ":ns": {"NS": ["2.0", "3"]}, ":bs": {"BS": ["Af8="]}, ":01ff": {"B": "Af8="}, ":ff05": {"B": "/wU="},
    });
    let tokens = tokenize(text);
    let mut request = json!({parameter: text});
    for (parameter, all) in [("ExpressionAttributeNames", names), ("ExpressionAttributeValues", values)] {
        for (placeholder, substitute) in all.as_object().unwrap() {
            if tokens.iter().any(|token| token.text == placeholder) {
                request[parameter][placeholder] = substitute.clone();
            }
        }
    }
    parameters(&request).parse()
}

fn schema() -> KeySchema {
    let attribute = |name: &str, kind| KeyAttribute { name: name.to_owned(), kind };
    KeySchema { partition: attribute("pk", KeyType::S), sort: Some(attribute("sk", KeyType::N)) }
}

#[track_caller]
fn assert_refused<T: Debug>(result: Result<T, Error>, expected: &str, case: impl Debug) {
    let Err(error) = result else { panic!("{case:?} was accepted") };
    assert_eq!(error.kind, crate::ErrorKind::Validation, "{case:?}");
    assert!(error.message.contains(expected), "{case:?}: {error}");
}

#[test]
fn projection_keeps_the_structure_and_closes_gaps_in_lists() {
    let whole = item(&json!({"a.b": 1, "l": [0, {"x": 1, "y": 2, "z": 3}, 2], "m": {"x": 1, "y": {"z": 2}}, "s": "t"}));
    for (text, expected) in [
        ("s, #dot, absent", json!({"s": "t", "a.b": 1})),
        ("l[2], l[0], l[9]", json!({"l": [0, 2]})),
        ("l[1].z, l[1].x", json!({"l": [{"x": 1, "z": 3}]})),
        ("#m . y.z", json!({"m": {"y": {"z": 2}}})),
        ("m.absent, l[7], s.x, a.b", json!({})),
        ("m[0], l.x", json!({})),
    ] {
        assert_eq!(parse(PROJECTION, text).unwrap().projection.unwrap().apply(&whole), item(&expected), "{text}");
    }
}

#[test]
fn invalid_paths_get_the_errors_of_aws() {
    for (text, expected) in [
        ("", "Invalid ProjectionExpression: The expression can not be empty;"),
        ("  ", r#"Syntax error; token: "<EOF>", near: "  ""#),
        ("!!! a", r#"Invalid ProjectionExpression: Syntax error; token: "!", near: "!!""#),
        ("a,", r#"token: "<EOF>", near: ",""#),
        ("a b  c d", r#"token: "b", near: "a b  c""#),
        ("a-b", r#"token: "-", near: "a-b""#),
        ("_a", r#"token: "_", near: "_a""#),
        ("1a", r#"token: "1""#),
        ("a\u{20ac}b", "token: \"\u{20ac}\", near: \"a\u{20ac}b\""),
        ("l[00]", r#"token: "0", near: "00]""#),
        ("l[-1]", r#"token: "-""#),
        ("a.in", r#"token: "in""#),
        ("l[4294967296]", "List index is not within the allowable range; index: [4294967296]"),
        ("m.Name", "Attribute name is a reserved keyword; reserved keyword: Name"),
        ("#x", "name used in the document path is not defined; attribute name: #x"),
        ("a, b, a", "overlap with each other; must remove or rewrite one of these paths; path one: [a], path two: [a]"),
        ("m.x[1], #m", "path one: [m, x, [1]], path two: [m]"),
        ("m, m.x", "overlap with each other"),
        ("m.x, m[0]", "conflict with each other"),
        ("m[0].x, m.x", "conflict with each other"),
        // The order of the checks.
        ("name, a b", "Syntax error"),
        ("#x, name", "reserved keyword"),
        ("a, a, #x", "is not defined"),
    ] {
        assert_refused(parse(PROJECTION, text), expected, text);
    }
}

#[test]
fn substitutions_must_be_valid_and_used() {
    const NAMES: &str = "ExpressionAttributeNames";
    const VALUES: &str = "ExpressionAttributeValues";
    for (request, expected) in [
        (json!({NAMES: {"#a": "a"}}), "ExpressionAttributeNames can only be specified when using expressions"),
        (json!({VALUES: {":a": 1}, PROJECTION: "a"}), "ExpressionAttributeValues can only be specified when"),
        (json!({NAMES: {}, CONDITION: "a = b"}), "ExpressionAttributeNames must not be empty"),
        (json!({VALUES: {}, CONDITION: "a = b"}), "ExpressionAttributeValues must not be empty"),
        (json!({NAMES: {"#a#": "a"}, CONDITION: "a = b"}), r##"Names contains invalid key: Syntax error; key: "#a#""##),
        (json!({VALUES: {":": 1}, CONDITION: "a = b"}), r#"Values contains invalid key: Syntax error; key: ":""#),
        (json!({NAMES: {"#a": ""}, CONDITION: "#a = b"}), "invalid value: Empty attribute name for key #a"),
        (json!({NAMES: {"#a": "a", "#b": "b"}, PROJECTION: "a"}), "Names unused in expressions: keys: {#a, #b}"),
        (json!({VALUES: {":a": 1, ":b": 1}, UPDATE: "SET a = :a"}), "Values unused in expressions: keys: {:b}"),
        (json!({VALUES: {":a": 1}, "FilterExpression": "a = :b"}), "Invalid FilterExpression: An expression attribute"),
    ] {
        assert_refused(parameters(&request).parse(), expected, &request);
    }
    let shared = json!({NAMES: {"#a": "a"}, VALUES: {":a": 1}, UPDATE: "REMOVE #a", CONDITION: "b = :a"});
    parameters(&shared).parse().unwrap();
}
