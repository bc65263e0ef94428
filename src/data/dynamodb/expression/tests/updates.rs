//! Update expressions.

use serde_json::json;

use super::{UPDATE, assert_refused, item, parse, schema};
use crate::expression::Update;

fn update(text: &str) -> Update {
    parse(UPDATE, text).unwrap_or_else(|error| panic!("{text}: {error}")).update.unwrap()
}

#[test]
fn every_action_reads_the_old_item() {
    for (text, old, new) in [
        ("SET a = b, b = a", json!({"a": 1, "b": 2}), json!({"a": 2, "b": 1})),
        ("remove a set b = a add c :1", json!({"a": 7}), json!({"b": 7, "c": 1})),
        ("SET a = a + :2, b = (:1 - a), c = (a) + a", json!({"a": 0.1}), json!({"a": 2.1, "b": 0.9, "c": 0.2})),
        ("SET a = if_not_exists(a, x), b = if_not_exists(b, :0) + :1", json!({"a": null}), json!({"a": null, "b": 1})),
        ("SET l = list_append(:list, l)", json!({"l": [1]}), json!({"l": ["x", 1]})),
        ("SET l = list_append(:none, if_not_exists(l, list_append(:list, k)))", json!({"k": [1]}), {
            json!({"k": [1], "l": ["x", 1]})
        }),
        ("SET #m.#dot = :1 REMOVE m.x, m.y, z", json!({"m": {"x": 1}}), json!({"m": {"a.b": 1}})),
        ("ADD a :2, m.x :1, s :bc", json!({"a": -2, "m": {}}), json!({"a": 0, "m": {"x": 1}, "s": {"SS": ["b", "c"]}})),
        ("ADD s :ns", json!({"s": {"NS": ["1", "2"]}}), json!({"s": {"NS": ["1", "2", "3"]}})),
        ("DELETE s :bc, x :bc", json!({"s": {"SS": ["a", "b"]}}), json!({"s": {"SS": ["a"]}})),
        ("DELETE s :bs", json!({"s": {"BS": ["Af8="]}}), json!({})),
    ] {
        assert_eq!(update(text).apply_to(&item(&old).into()), Ok(item(&new).into()), "{text}");
    }
}

#[test]
fn list_indexes_refer_to_the_old_list() {
    for (text, old, new) in [
        ("REMOVE l[0], l[1]", json!(["a", "b", "c"]), json!(["c"])),
        ("REMOVE l[2], l[7], l[0]", json!(["a", "b", "c"]), json!(["b"])),
        ("REMOVE l[0] SET l[1] = :1", json!(["a", "b", "c"]), json!([1, "c"])),
        ("SET l[10] = :2, l[9] = :1, l[0] = :0", json!(["a"]), json!([0, 1, 2])),
        ("SET l[5] = :1 REMOVE l[1] ADD l[2] :2", json!(["a"]), json!(["a", 2, 1])),
        ("REMOVE l[0], l[1][0] SET l[1][1] = l[0]", json!(["a", [1, 2]]), json!([["a"]])),
        ("DELETE l[0] :ab SET l[1] = :1", json!([{"SS": ["a"]}, "b"]), json!([1])),
    ] {
        assert_eq!(update(text).apply(&item(&json!({"l": old}))), Ok(item(&json!({"l": new}))), "{text}");
    }
}

#[test]
fn update_that_does_not_fit_the_item_is_refused() {
    let old = item(&json!({"s": "a", "l": [1], "m": {}, "ss": {"SS": ["a"]}, "huge": 1e100}));
    for (texts, expected) in [
        ("SET x.y = :1; SET s.y = :1; SET m[0] = :1; SET l.y = :1; SET l[1].y = :1", "is invalid for update"),
        ("REMOVE x.y; REMOVE s[0]; ADD x.y :1; DELETE x.y :ab", "is invalid for update"),
        ("SET a = x; SET a = x + :1; SET a = list_append(l, x)", "refers to an attribute that does not exist"),
        ("SET a = :1 - s; SET a = list_append(l, s); ADD s :1; ADD ss :ns; DELETE l :ab", "incorrect data type"),
        ("SET a = huge + :1; ADD huge :1", "38 significant digits"),
    ] {
        for text in texts.split(';') {
            assert_refused(update(text).apply(&old), expected, text);
        }
    }
}

#[test]
fn invalid_updates_get_the_errors_of_aws() {
    for (text, expected) in [
        ("INVALID SYNTAX HERE", r#"Invalid UpdateExpression: Syntax error; token: "INVALID", near: "INVALID SYNTAX""#),
        ("SET a = :1,", r#"token: "<EOF>", near: ",""#),
        ("SET a = b + c + d", r#"token: "+", near: "c + d""#),
        ("SET a = if_not_exists(a, b + c)", r#"token: "+""#),
        ("SET :a = b", r#"token: ":a""#),
        ("ADD a b", r#"token: "b", near: "a b""#),
        ("SET a = ((b))", "redundant parentheses"),
        ("SET a = b REMOVE c set d = e", r#"The "SET" section can only be used once in an update expression;"#),
        ("SET m.x = :1 REMOVE m", "overlap with each other"),
        ("ADD a :ab DELETE a :bc", "path one: [a], path two: [a]"),
        ("SET m.x = :1, m[0] = :1", "conflict with each other"),
        ("SET a = b + :a", "operator or function: +, operand type: S"),
        ("SET a = list_append(b, c) - d", "operator or function: -, operand type: L"),
        ("SET a = list_append(a, :1)", "operator or function: list_append, operand type: N"),
        ("SET a = list_append(a, list_append(b, c))", "to be used this way in an expression; function: list_append"),
        ("SET a = list_append(a)", "list_append, number of operands: 1"),
        ("SET a = if_not_exists(:1, a)", "requires a document path; operator or function: if_not_exists"),
        ("SET a = if_not_exists(m, #m)", "operator: if_not_exists, first operand: [m]"),
        ("SET a = LIST_APPEND(a, b)", "Invalid function name; function: LIST_APPEND"),
        ("SET a = size(b)", "not allowed in an update expression; function: size"),
        ("ADD a :list", "operator: ADD, operand type: LIST"),
        ("DELETE a :1", "operator: DELETE, operand type: NUMBER"),
    ] {
        assert_refused(parse(UPDATE, text), expected, text);
    }
}

#[test]
fn key_attributes_can_be_read_but_not_updated() {
    update("SET m.sk = pk").check_key(&schema()).unwrap();
    for text in ["SET a = :1, sk = :1", "REMOVE sk", "ADD sk.x :1"] {
        assert_refused(update(text).check_key(&schema()), "Cannot update attribute sk. This attribute is part", text);
    }
}

#[test]
fn update_creates_an_item_unless_it_only_takes_away() {
    for (text, expected) in [("ADD a :1", true), ("REMOVE a SET b = :1", true), ("REMOVE a DELETE b :ab", false)] {
        assert_eq!(update(text).creates_item(), expected, "{text}");
    }
}

#[test]
fn updated_values_are_only_those_at_the_nested_paths() {
    let old = item(&json!({"m": {"x": "a", "l": [7, 8, 9]}, "other": 1}));
    for (text, updated_old, updated_new) in [
        ("SET m.x = :1, m.y = :2", json!({"m": {"x": "a"}}), json!({"m": {"x": 1, "y": 2}})),
        ("SET m.l[1] = :1", json!({"m": {"l": [8]}}), json!({"m": {"l": [1]}})),
        ("SET m.l[100] = :1", json!({}), json!({})),
        ("REMOVE m.x", json!({"m": {"x": "a"}}), json!({})),
        ("REMOVE m.l[1]", json!({"m": {"l": [8]}}), json!({"m": {"l": [9]}})),
    ] {
        let update = update(text);
        assert_eq!(update.updated(&old), item(&updated_old), "{text}");
        assert_eq!(update.updated(&update.apply(&old).unwrap()), item(&updated_new), "{text}");
    }
}
