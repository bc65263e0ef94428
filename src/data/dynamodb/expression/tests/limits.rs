//! The limits, each at its boundary, and the inputs that would exhaust the stack, the memory or the CPU.

use serde_json::{Map, Value as Json, json};

use super::{CONDITION, PROJECTION, UPDATE, assert_refused, item, parameters, parse};
use crate::value::{ITEM_BYTES_MAX, Item, Value};

fn repeat(part: &str, separator: &str, count: usize) -> String {
    (0..count).map(|index| part.replace('%', &index.to_string())).collect::<Vec<_>>().join(separator)
}

fn entries(count: usize, entry: &Json) -> Json {
    Json::Object((0..count).map(|index| (format!("a{index}"), entry.clone())).collect::<Map<_, _>>())
}

#[test]
fn each_limit_is_accepted_and_one_more_is_refused() {
    type Request = fn(usize) -> Json;
    let cases: [(usize, Request, &str); 15] = [
        (4096, |n| json!({PROJECTION: "a".repeat(n)}), "size has exceeded the maximum allowed size"),
        (300, |n| json!({UPDATE: format!("SET {}", repeat("a%=b+c", ",", n))}), "too many operators"),
        (300, |n| json!({CONDITION: "NOT ".repeat(n - 1) + "a = b"}), "too many operators; operator count: 301"),
        (100, |n| json!({CONDITION: format!("a IN ({})", repeat("b%", ",", n))}), "number of operands: 101"),
        (32, |n| json!({PROJECTION: repeat("a", ".", n)}), "too many nesting levels; nesting levels: 33"),
        (255, |n| named(&format!("#{}", "a".repeat(n - 1)), "a"), "key that is too long; size of key: 256"),
        (65_535, |n| named("#a", &"a".repeat(n)), "Attribute name is too large"),
        (
            2 << 20,
            |n| json!({CONDITION: "a = :v", "ExpressionAttributeValues": {":v": "a".repeat(n - 2)}}),
            "exceeds max size",
        ),
        (
            32,
            |n| {
                let values = json!({":v": "a".repeat(1 << 20)});
                json!({CONDITION: repeat("contains(:v, a%)", " OR ", n), "ExpressionAttributeValues": values})
            },
            "searches more than 32 MB",
        ),
        (300, |n| json!({"Expected": entries(n, &json!({"Exists": false}))}), "Expected with more than 300"),
        (300, |n| json!({"ScanFilter": entries(n, &json!({"ComparisonOperator": "NULL"}))}), "more than 300"),
        (4096, |n| json!({"AttributeUpdates": entries(n, &json!({"Action": "DELETE"}))}), "more than 4096"),
        (4096, |n| json!({"AttributesToGet": (0..n).map(|i| i.to_string()).collect::<Vec<_>>()}), "more than 4096"),
        (65_535, |n| json!({"AttributesToGet": ["a".repeat(n)]}), "Attribute name is too large"),
        (
            4096,
            |n| {
                let values = vec![json!({"N": "1"}); n];
                json!({"QueryFilter": {"a": {"ComparisonOperator": "IN", "AttributeValueList": values}}})
            },
            "QueryFilter with more than 4096 values",
        ),
    ];
    for (limit, request, expected) in cases {
        parameters(&request(limit)).parse().unwrap_or_else(|error| panic!("{expected}: {error}"));
        assert_refused(parameters(&request(limit + 1)).parse(), expected, limit);
    }
}

fn named(placeholder: &str, name: &str) -> Json {
    json!({PROJECTION: placeholder, "ExpressionAttributeNames": {placeholder: name}})
}

/// Threads have 2 MiB of stack. Half of that is left for the callers, even in a debug build.
#[test]
#[expect(clippy::disallowed_types, reason = "only a new thread has a stack of a known size")]
fn deepest_expressions_need_less_than_1_mib_of_stack() {
    let nest = |open: &str, core: &str, close: &str, depth| open.repeat(depth) + core + &close.repeat(depth);
    let run = move || {
        let subject = item(&json!({"a": [], "b": []}));
        for text in [nest("(NOT", "(a<>b)", ")", 299), nest("(", "a=b", " OR a=b)", 149)] {
            assert!(parse(CONDITION, &text).unwrap().condition.unwrap().holds(&subject));
        }
        let value = nest("list_append(if_not_exists(x,", "a", "),b)", 127);
        let update = parse(UPDATE, &format!("SET a={value}")).unwrap().update;
        assert_eq!(update.unwrap().apply(&subject), Ok(subject));
        for (parameter, text, expected) in [
            (CONDITION, "(".repeat(4096), "Syntax error"),
            (CONDITION, nest("(", "a=b", ")", 2046), "redundant parentheses"),
            (CONDITION, nest("(", "a=b", ")a", 1364), "too many operators"),
            (CONDITION, nest("(f(", "a", "))", 800) + "=a", "too many operators"),
            (CONDITION, nest("(", &nest("f(", "a", ")", 300), ")a", 300), "Syntax error"),
            (CONDITION, "NOT ".repeat(1024), "too many operators"),
            (CONDITION, "f(".repeat(2048), "too many operators"),
            (UPDATE, format!("SET a={}", nest("(f(", "a", "))", 800)), "too many operators"),
        ] {
            assert_refused(parse(parameter, &text), expected, &text[..20]);
        }
    };
    std::thread::Builder::new().stack_size(1 << 20).spawn(run).unwrap().join().unwrap();
}

fn apply(text: &str, value: &Json, old: &Item) -> Result<Item, crate::Error> {
    let request = json!({UPDATE: text, "ExpressionAttributeValues": {":v": value}});
    parameters(&request).parse().unwrap().update.unwrap().apply(old)
}

/// The last action would fail for another reason, so the error shows that the update stopped before it.
#[test]
fn oversized_result_is_refused_while_it_is_built() {
    let large = "a".repeat(ITEM_BYTES_MAX - 100);
    let old = item(&json!({"l": [large]}));
    for (text, value) in [
        (format!("SET {}, z=absent", repeat("a%=:v", ",", 460)), json!(large)),
        (format!("SET {}, y=:v, z=absent", repeat("a%=l", ",", 500)), json!(1)),
        (format!("SET a={}:v{}, z=absent", "list_append(l,if_not_exists(x,".repeat(99), "))".repeat(99)), json!([])),
        (format!("ADD {} SET z=absent", repeat("a% :v", ",", 460)), json!({"SS": [large]})),
    ] {
        assert_refused(apply(&text, &value, &old), "Item size to update has exceeded", &text[..20]);
    }
}

#[test]
fn result_may_reach_the_limits_of_size_and_depth() {
    let old = item(&json!({"l": [], "m": {}}));
    // The old item has 8 bytes, and the new element one more than its string.
    let append = |bytes| apply("SET l = list_append(l, :v)", &json!(["a".repeat(bytes)]), &old);
    append(ITEM_BYTES_MAX - 9).unwrap();
    assert_refused(append(ITEM_BYTES_MAX - 8), "Item size to update has exceeded", "size");
    let deep = (1..32).fold(json!(1), |inner, _| json!([inner]));
    apply("SET a = :v", &deep, &old).unwrap();
    assert_refused(apply("SET m.a = :v", &deep, &old), "Nesting Levels have exceeded", "depth");
}

/// A search that compares the part at every offset would take 10^12 steps, and exceed the time limit of a test.
#[test]
fn contains_takes_linear_time_on_binary_values() {
    let mut part = vec![0; 1 << 20];
    part.push(1);
    let subject = Item::from([
        ("a".to_owned(), Value::Binary(vec![0; 2 << 20].into())),
        ("b".to_owned(), Value::Binary(part.into())),
    ]);
    assert!(!parse(CONDITION, "contains(a, b)").unwrap().condition.unwrap().holds(&subject));
}
