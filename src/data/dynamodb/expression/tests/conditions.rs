//! Conditions, filters and key conditions.

use serde_json::json;

use super::{CONDITION, KEYS, assert_refused, item, parse, schema, value};
use crate::expression::SortCondition;
use crate::key::KeySchema;

/// Asserts the result of each condition in a list that is separated by semicolons.
fn assert_conditions(expected: bool, conditions: &str) {
    let subject = item(&json!({
        "n": 2, "two": 2, "s": "hello", "wide": "\u{1f600}", "t": true, "nil": null, "name": "a", "a.b": 1,
        "pow53": 9_007_199_254_740_992_u64, "bin": {"B": "Af8F"}, "bin02": {"B": "Ag=="}, "remove": 1,
        "ss": {"SS": ["a", "b"]}, "ns": {"NS": ["1", "2"]}, "bs": {"BS": ["Af8="]},
        "l": [1, {"x": 1}], "m": {"tags": {"SS": ["a", "b"]}},
    }));
    for text in conditions.split(';') {
        let condition = parse(CONDITION, text).unwrap_or_else(|error| panic!("{text}: {error}")).condition.unwrap();
        assert_eq!(condition.holds(&subject), expected, "{text}");
    }
}

#[test]
fn comparisons_are_exact_and_need_equal_types() {
    assert_conditions(
        true,
        "n = :2; :2 = n; n = two; n <> :1; n <> :a; n < :5; n <= :2; n > :1; n >= :2; s > :he; bin < :ff05; t = :true;
         nil = :null; #name = :a; #dot = :1; l[1].x = :1; l[1] = :map; remove = :1; :1 < :2; pow53 < :big;
         n BETWEEN :2 AND :2; n between :1 and :5; :2 BETWEEN n AND two; n IN (:a, :1, :1, :2); n in (absent, two)",
    );
    assert_conditions(
        false,
        "n = :a; n <> :2; n < :2; n > :2; n <= :1; n >= :5; n < :a; n >= :a; a.b = :1; l[2] = :1; l.x = :1;
         m[0] = :1; pow53 = :big; ss <= m.tags; n BETWEEN :0 AND :1; s BETWEEN :0 AND :5; n IN (:1, :a); ss IN (:a)",
    );
}

#[test]
fn missing_attributes_are_unequal_even_to_each_other() {
    assert_conditions(true, "x <> y; x <> :1; x <> :null; NOT x = y; size(x) <> :0");
    assert_conditions(false, "x = y; x <= y; x >= :0; x = :null; x IN (y); x BETWEEN y AND z; size(x) >= :0");
}

#[test]
fn nested_sets_compare_without_order() {
    assert_conditions(true, "ss = :ab; m = :nested; ss <> :bc");
}

#[test]
fn functions_apply_to_their_types_only() {
    assert_conditions(
        true,
        "attribute_exists(nil); attribute_exists (l[1].x); attribute_not_exists(l[2]); attribute_not_exists(s.x);
         attribute_type(ss, :SS); begins_with(s, :he); begins_with(s, :empty); begins_with(bin, :01ff);
         contains(s, :ell); contains(bin, :ff05); contains(ss, :a); contains(ns, n); contains(bs, :01ff);
         contains(l, :1); contains(l, :map); size(s) = :5; size(wide) = :2; size(bin02) = :1; size(l) = size(ss);
         size(m) = size(bs); size(ns) IN (:2); size(:he) = n",
    );
    assert_conditions(
        false,
        "attribute_exists(x); attribute_not_exists(nil); attribute_type(s, :SS); attribute_type(x, :SS);
         begins_with(s, :ell); begins_with(bin02, :01ff); begins_with(n, two); contains(s, :a); contains(ss, :ab);
         contains(bin02, :01ff); contains(m, :a); contains(ns, :a); contains(x, :a); size(n) >= :0; size(nil) >= :0",
    );
}

#[test]
fn not_binds_tighter_than_and_which_binds_tighter_than_or() {
    assert_conditions(
        true,
        "n = :2 OR n = :2 AND n = :1; n = :1 AND n = :1 OR n = :2; NOT n = :2 OR n = :2; NOT NOT n = :2; (n) = (:2);
         ((n) = :2); ((n = :2) AND (t = :true)); n BETWEEN :1 AND :2 AND t = :true; (size(s)) > :1",
    );
    assert_conditions(false, "(n = :2 OR n = :2) AND n = :1; NOT n = :1 AND n = :1; NOT (n = :2 OR n = :2)");
}

#[test]
fn invalid_conditions_get_the_errors_of_aws() {
    for (text, expected) in [
        ("a", r#"Invalid ConditionExpression: Syntax error; token: "<EOF>", near: "a""#),
        ("a AND b", r#"token: "AND", near: "a AND b""#),
        ("a == b", r#"token: "=", near: "== b""#),
        ("a = 1", r#"token: "1", near: "= 1""#),
        ("a = b = c", r#"token: "=", near: "b = c""#),
        ("a + b = c", r#"token: "+""#),
        ("a IN ()", r#"token: ")", near: "()""#),
        ("(a = b", r#"token: "<EOF>", near: "b""#),
        ("a = b)", r#"token: ")", near: "b)""#),
        ("((a = b))", "The expression has redundant parentheses;"),
        ("a = b AND ((c)) = d", "redundant parentheses"),
        ("Contains(a, b)", "Invalid function name; function: Contains"),
        ("size(a)", "not allowed to be used this way in an expression; function: size"),
        ("contains(a, b) = :true", "not allowed to be used this way in an expression; function: contains"),
        ("a = if_not_exists(b, c)", "not allowed in a condition expression; function: if_not_exists"),
        ("attribute_exists(a, b)", "operator or function: attribute_exists, number of operands: 2"),
        ("begins_with(a)", "operator or function: begins_with, number of operands: 1"),
        ("size(a, b) = c", "operator or function: size, number of operands: 2"),
        ("attribute_not_exists(:a)", "requires a document path; operator or function: attribute_not_exists"),
        ("attribute_type(a, :a)", "Invalid attribute type name found; type: a, valid types: {B,NULL,SS,"),
        ("attribute_type(a, :1)", "attribute_type, operand type: N"),
        ("attribute_type(a, b)", "attribute_type, operand type: {"),
        ("begins_with(a, :1)", "begins_with, operand type: N"),
        ("size(size(a)) = b", "size, operand type: N"),
        ("a <= :true", "operator or function: <=, operand type: BOOL"),
        ("a BETWEEN :null AND :1", "BETWEEN, operand type: NULL"),
        ("a BETWEEN :1 AND :a", "requires same data type for lower and upper bounds"),
        ("a BETWEEN :2 AND :1", "bound operand: AttributeValue: {N:2}, upper bound operand: AttributeValue: {N:1}"),
        ("contains(m.a, #m.a)", "must be distinct from the remaining operands"),
        ("a BETWEEN b AND a", "operator: BETWEEN, first operand: [a]"),
        ("a = a", "operator: =, first operand: [a]"),
        ("a = :x", "value used in expression is not defined; attribute value: :x"),
    ] {
        assert_refused(parse(CONDITION, text), expected, text);
    }
}

#[test]
fn query_filter_cannot_name_a_key_attribute() {
    let check = |text| {
        parse("FilterExpression", text).unwrap().condition.unwrap().check_query_filter(&|name| schema().contains(name))
    };
    check("m.sk = :1 AND attribute_exists(x)").unwrap();
    for text in
        ["a = b OR NOT :1 = sk", "size(sk) > :1", "a IN (b, sk.x)", "attribute_exists(sk)", "a BETWEEN b AND sk"]
    {
        assert_refused(check(text), "can only contain non-primary key attributes: Primary key attribute: sk", text);
    }
}

#[test]
fn key_condition_may_be_in_any_order() {
    let one = || value(&json!(1));
    for (text, expected) in [
        ("pk = :a", None),
        ("(sk = :1) AND (:a = pk)", Some(SortCondition::Equal(one()))),
        ("pk = :a AND sk < :1", Some(SortCondition::Less(one()))),
        ("pk = :a AND :1 < sk", Some(SortCondition::Greater(one()))),
        ("pk = :a AND :1 >= sk", Some(SortCondition::LessOrEqual(one()))),
        ("(pk = :a AND (sk >= :1))", Some(SortCondition::GreaterOrEqual(one()))),
        ("sk BETWEEN :1 AND :2 AND pk = :a", Some(SortCondition::Between(one(), value(&json!(2))))),
        ("pk = :a AND begins_with(sk, :b)", Some(SortCondition::BeginsWith(value(&json!("b"))))),
    ] {
        let resolved = parse(KEYS, text).unwrap().key_condition.unwrap().resolve(&schema());
        assert_eq!(resolved, Ok((value(&json!("a")), expected)), "{text}");
    }
}

#[test]
fn key_condition_must_select_one_range() {
    let resolve = |text, schema: &KeySchema| parse(KEYS, text)?.key_condition.unwrap().resolve(schema);
    for (text, expected) in [
        ("sk = :1", "Query condition missed key schema element: pk"),
        ("pk = :a AND x = :1", "Query condition missed key schema element: sk"),
        ("pk > :a", "Query key condition not supported"),
        ("pk = :a AND sk = :1 AND x = :1", "The number of query conditions (3) exceeds"),
        ("pk = :a AND sk > :1 AND sk < :2", "must only contain one condition per key"),
        ("pk = :a OR sk = :1", "Invalid operator used in KeyConditionExpression: OR"),
        ("NOT pk = :a", "KeyConditionExpression: NOT"),
        ("pk IN (:a)", "KeyConditionExpression: IN"),
        ("pk = :a AND sk <> :1", "KeyConditionExpression: <>"),
        ("pk = :a AND contains(sk, :a)", "KeyConditionExpression: contains"),
        ("pk = :a AND size(sk) = :1", "cannot contain nested operations"),
        ("pk.x = :a", "cannot have conditions on nested attributes"),
        ("pk = sk", "Multiple attribute names used in one condition"),
        (":a = :b", "No key attribute specified"),
        ("pk = :a AND begins_with(:a, sk)", "begins_with operator must have the key attribute as its first operand"),
    ] {
        assert_refused(resolve(text, &schema()), expected, text);
    }
    let without_sort_key = KeySchema { sort: None, ..schema() };
    assert_refused(resolve("pk = :a AND sk = :1", &without_sort_key), "defined in the schema (1)", "no sort key");
}
