//! The legacy parameters.

use serde_json::{Value as Json, json};

use super::{assert_refused, item, parameters, schema, value};
use crate::expression::SortCondition;

fn condition(operator: &str, values: &Json) -> Json {
    let values: Vec<_> = values.as_array().unwrap().iter().map(value).collect();
    json!({"ComparisonOperator": operator, "AttributeValueList": values})
}

fn holds(request: &Json) -> bool {
    let subject = item(&json!({"n": 2, "a.b": "hello", "l": [true]}));
    parameters(request).parse().unwrap().condition.unwrap().holds(&subject)
}

#[test]
fn operators_mean_the_same_in_every_parameter() {
    for (attribute, operator, matching, other) in [
        ("l", "EQ", json!([[true]]), json!([[]])),
        ("n", "NE", json!(["2"]), json!([2])),
        ("n", "LT", json!([3]), json!([2])),
        ("n", "LE", json!([2]), json!([1])),
        ("n", "GT", json!([1]), json!([2])),
        ("n", "GE", json!([2]), json!([3])),
        ("n", "IN", json!([1, 2]), json!([1, 3])),
        ("n", "BETWEEN", json!([1, 2]), json!([3, 4])),
        ("a.b", "BEGINS_WITH", json!(["he"]), json!(["ell"])),
        ("l", "CONTAINS", json!([true]), json!([false])),
        ("a.b", "NOT_CONTAINS", json!(["x"]), json!(["ell"])),
    ] {
        for parameter in ["Expected", "QueryFilter", "ScanFilter"] {
            assert!(holds(&json!({parameter: {attribute: condition(operator, &matching)}})), "{operator}");
            assert!(!holds(&json!({parameter: {attribute: condition(operator, &other)}})), "{operator}");
            let when_missing = holds(&json!({parameter: {"missing": condition(operator, &matching)}}));
            assert_eq!(when_missing, operator == "NE", "{operator}");
        }
    }
}

#[test]
fn expected_has_short_forms_and_a_conditional_operator() {
    let two = json!({"N": "2"});
    for (expected, operator, result) in [
        (json!({"n": {"Value": two}, "x": {"Exists": false}}), json!(null), true),
        (json!({"n": {"Value": two, "Exists": true}, "l": {"Exists": false}}), json!("AND"), false),
        (json!({"n": {"Value": two, "ComparisonOperator": "GE"}, "l": {"Exists": false}}), json!("OR"), true),
        (json!({"n": {"ComparisonOperator": "NULL"}, "x": {"ComparisonOperator": "NOT_NULL"}}), json!("OR"), false),
    ] {
        assert_eq!(holds(&json!({"Expected": expected, "ConditionalOperator": operator})), result, "{expected}");
    }
}

#[test]
fn attribute_updates_put_add_and_delete() {
    let action = |action: &str, plain: Json| json!({"Action": action, "Value": value(&plain)});
    let request = json!({"AttributeUpdates": {
        "a.b": {"Value": {"N": "1"}},
        "gone": {"Action": "DELETE"},
        "n": action("ADD", json!(2)),
        "l": action("ADD", json!([2])),
        "s": action("DELETE", json!({"SS": ["a"]})),
    }});
    let update = parameters(&request).parse().unwrap().update.unwrap();
    let new = update.apply(&item(&json!({"gone": 1, "n": 1, "l": [1], "s": {"SS": ["a", "b"]}})));
    assert_eq!(new, Ok(item(&json!({"a.b": 1, "n": 3, "l": [1, 2], "s": {"SS": ["b"]}}))));
    assert_refused(update.apply(&item(&json!({"l": 1}))), "Type mismatch for attribute to update", "a number");
}

#[test]
fn key_conditions_may_accompany_a_filter_expression() {
    let keys = json!({"pk": condition("EQ", &json!(["a"])), "sk": condition("LT", &json!([1]))});
    let parsed = parameters(&json!({"KeyConditions": keys, "FilterExpression": "a = b"})).parse().unwrap();
    assert!(parsed.condition.is_some());
    let expected = (value(&json!("a")), Some(SortCondition::Less(value(&json!(1)))));
    assert_eq!(parsed.key_condition.unwrap().resolve(&schema()), Ok(expected));
}

#[test]
fn attributes_to_get_are_names_and_not_paths() {
    let projection = parameters(&json!({"AttributesToGet": ["a.b", "x"]})).parse().unwrap().projection.unwrap();
    assert_eq!(projection.apply(&item(&json!({"a": {"b": 1}, "a.b": 2}))), item(&json!({"a.b": 2})));
}

#[test]
fn invalid_legacy_parameters_get_the_errors_of_aws() {
    let filter = |operator, values: Json| json!({"ScanFilter": {"a": condition(operator, &values)}});
    let expected = |entry: Json| json!({"Expected": {"a": entry}});
    let update = |entry: Json| json!({"AttributeUpdates": {"a": entry}});
    let one = json!({"N": "1"});
    for (request, message) in [
        (filter("eq", json!([1])), "'eq' at 'scanFilter.a.member.comparisonOperator' failed"),
        (filter("NULL", json!([1])), "Invalid number of argument(s) for the NULL ComparisonOperator"),
        (filter("IN", json!([])), "Invalid number of argument(s) for the IN"),
        (filter("IN", json!([1, "a"])), "must be of same type"),
        (filter("LT", json!([true])), "ComparisonOperator LT is not valid for BOOL AttributeValue type"),
        (filter("BEGINS_WITH", json!([1])), "is not valid for N"),
        (filter("CONTAINS", json!([[1]])), "is not valid for L"),
        (filter("BETWEEN", json!([2, 1])), "the lower bound is greater than the upper bound"),
        (json!({"ScanFilter": {"a": {}}}), "Value null at 'scanFilter.a.member.comparisonOperator'"),
        (expected(json!({})), "Value must be provided when Exists is null for Attribute: a"),
        (expected(json!({"Exists": true})), "Value must be provided when Exists is true"),
        (expected(json!({"Exists": false, "Value": one})), "Value cannot be used when Exists is false"),
        (expected(json!({"Exists": true, "ComparisonOperator": "NULL"})), "Exists and ComparisonOperator cannot"),
        (expected(json!({"Value": one, "AttributeValueList": [one]})), "Value and AttributeValueList cannot"),
        (expected(json!({"AttributeValueList": [one]})), "can only be used with a ComparisonOperator"),
        (expected(json!({"ComparisonOperator": "EQ"})), "must be used with ComparisonOperator: EQ for Attribute: a"),
        (update(json!({})), "Only DELETE action is allowed when no attribute value is specified"),
        (update(json!({"Action": "ADD", "Value": {"S": "a"}})), "ADD action is not supported for the type S"),
        (update(json!({"Action": "DELETE", "Value": one})), "DELETE action with value is not supported for the type N"),
        (json!({"AttributesToGet": []}), "Member must have length greater than or equal to 1"),
        (json!({"AttributesToGet": ["a", "a"]}), "Duplicate value in attribute name: a"),
        (json!({"AttributesToGet": [""]}), "Empty attribute name"),
        (json!({"KeyConditions": {}}), "Conditions can be of length 1 or 2 only"),
        (json!({"KeyConditions": {"pk": condition("NE", &json!([1]))}}), "not an indexable operation"),
        (json!({"ConditionalOperator": "OR"}), "cannot be used without Filter or Expected"),
        (json!({"ConditionalOperator": "OR", "Expected": {"a": {"Exists": false}}}), "has two or more elements"),
        (
            json!({"Expected": {}, "UpdateExpression": "REMOVE a"}),
            "Non-expression parameters: {Expected} Expression parameters: {UpdateExpression}",
        ),
        (json!({"KeyConditions": {}, "KeyConditionExpression": "a = b"}), "Can not use both"),
        (json!({"AttributesToGet": ["a"], "FilterExpression": "a = b"}), "Can not use both"),
    ] {
        assert_refused(parameters(&request).parse(), message, &request);
    }
}
