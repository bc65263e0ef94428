//! Tests of numbers, of the JSON and stored forms, and of the decoding of requests.

use std::collections::BTreeSet;

use bytes::Bytes;
use proptest::prelude::*;
use serde::Deserialize;
use serde_json::json;

use super::*;
use crate::envelope::Envelope;
use crate::key::KeyType;
use crate::{Error, ErrorKind};

/// Decodes an item from the JSON form of the API.
pub(crate) fn item(json: &serde_json::Value) -> Item {
    decode_request::<ItemParameter>(json.to_string().as_bytes()).unwrap().0
}

/// Generates numbers of the whole range, and many that share their magnitude and first digits.
pub(crate) fn numbers() -> impl Strategy<Value = Number> {
    let digits = prop_oneof![1..10_u128.pow(38), 0..1200_u128];
    (any::<bool>(), digits, prop_oneof![-129..=126, 0..2]).prop_map(|(is_negative, digits, exponent)| {
        let sign = if is_negative { "-" } else { "" };
        number(&format!("{sign}0.{digits}e{exponent}"))
    })
}

fn values() -> impl Strategy<Value = Value> {
    let text = || prop::collection::vec(any::<char>(), 0..4).prop_map(String::from_iter);
    let binary = || prop::collection::vec(any::<u8>(), 0..12).prop_map(Bytes::from);
    let leaves = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::Bool),
        text().prop_map(Value::String),
        numbers().prop_map(Value::Number),
        binary().prop_map(Value::Binary),
        prop::collection::btree_set(text(), 1..4).prop_map(Value::StringSet),
        prop::collection::btree_set(numbers(), 1..4).prop_map(Value::NumberSet),
        prop::collection::btree_set(binary(), 1..4).prop_map(Value::BinarySet),
    ];
    leaves.prop_recursive(3, 24, 4, move |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(Value::List),
            prop::collection::btree_map(text().prop_map(|name| name + "n"), inner, 0..4).prop_map(Value::Map),
        ]
    })
}

fn number(text: &str) -> Number {
    text.parse().unwrap()
}

fn envelope(value: Value) -> Envelope {
    Envelope::of_image(1, Item::from([("v".to_owned(), value)]))
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T, Error>, kind: ErrorKind, part: &str) {
    let error = result.unwrap_err();
    assert!(error.kind == kind && error.message.contains(part), "expected {kind:?} with {part:?}, got {error:?}");
    assert!(error.message.len() < 8192);
}

#[test]
fn numbers_are_normalized_and_sized_as_at_aws() {
    let zeros = "0".repeat(100_000);
    let cases = [
        ("-0.00", "0".to_owned(), 1),
        ("0E+200", "0".to_owned(), 1),
        ("+0042.", "42".to_owned(), 2),
        ("-42", "-42".to_owned(), 3),
        ("3.1400", "3.14".to_owned(), 3),
        ("1.5", "1.5".to_owned(), 3),
        (".15E+3", "150".to_owned(), 2),
        ("-1e-130", format!("-0.{}1", &zeros[..129]), 3),
        (&format!("{}e88", "9".repeat(38)), "9".repeat(38) + &zeros[..88], 20),
        (&format!("{zeros}7{zeros}e-100000"), "7".to_owned(), 2),
    ];
    for (text, normalized, size) in cases {
        assert_eq!((number(text).to_string(), number(text).size()), (normalized, size));
    }
    assert!(Number::from(1 << 53) < number("9007199254740993"));
}

#[test]
fn invalid_and_out_of_range_numbers_are_refused() {
    let malformed =
        ["", ".", "-", "+-1", "1e", "e1", "1.2.3", " 1", "1_0", "NaN", "0x1", "1e1.0", "1e99999999999999999999"];
    let cases = malformed.map(|text| (text.to_owned(), "cannot be converted")).into_iter().chain([
        ("x".repeat(100_000), "cannot be converted"),
        ("1".repeat(39), "38 significant digits"),
        ("1".repeat(100_000), "38 significant digits"),
        ("-1e126".to_owned(), "overflow"),
        (format!("100e{}", i64::MAX), "overflow"),
        ("0.9e-130".to_owned(), "underflow"),
        (format!("0.01e{}", i64::MIN), "underflow"),
    ]);
    for (text, part) in cases {
        assert_fails(text.parse::<Number>(), ErrorKind::Validation, part);
    }
}

#[test]
fn sums_are_exact_or_refused() {
    let nines = "9".repeat(38);
    for (left, right, sum) in
        [("0.1", "0.2", "0.3"), (&nines, "1", "1e38"), ("-1e38", &nines, "-1"), ("0", "1e125", "1e125")]
    {
        assert_eq!(number(left).checked_add(number(right)), Ok(number(sum)));
    }
    let refused = [
        ("1e38", "1", "38 significant"),
        ("3e38", &nines, "38 significant"),
        ("1e125", "-1e-130", "38 significant"),
        ("9e125", "1e125", "overflow"),
        ("1.1e-130", "-1e-130", "underflow"),
    ];
    for (left, right, part) in refused {
        assert_fails(number(left).checked_add(number(right)), ErrorKind::Validation, part);
    }
}

proptest! {
    #[test]
    fn arithmetic_and_order_agree_with_integers(
        left in any::<i64>(),
        right in prop_oneof![any::<i64>(), -9..9_i64],
        shift in 0..18_u32,
        exponent in -130..80,
    ) {
        let left = i128::from(left);
        let right = i128::from(right) * 10_i128.pow(shift);
        let scaled = |integer: i128| number(&format!("{integer}e{exponent}"));
        prop_assert_eq!(scaled(left).checked_add(scaled(right)), Ok(scaled(left + right)));
        prop_assert_eq!(scaled(left).checked_sub(scaled(right)), Ok(scaled(left - right)));
        prop_assert_eq!(scaled(left).cmp(&scaled(right)), left.cmp(&right));
    }

    #[test]
    fn values_survive_both_forms(value in values()) {
        prop_assert_eq!(decode_request::<Value>(&serde_json::to_vec_pretty(&value).unwrap()), Ok(value.clone()));
        let envelope = envelope(value);
        prop_assert_eq!(Envelope::decode(&envelope.encode()), Ok(envelope));
    }

    /// An [`Image`] is validated without being decoded, and must accept exactly what the decoder accepts.
    #[test]
    fn changed_image_is_refused_or_agrees_with_the_decoder(value in values(), place: prop::sample::Index, byte: u8) {
        let mut item = every_type();
        item.insert("v".to_owned(), value);
        let mut changed = Image::from(item).stored().to_vec();
        let place = place.index(changed.len());
        let truncated = Bytes::copy_from_slice(&changed[..place]);
        changed[place] = byte;
        for bytes in [truncated, changed.into()] {
            let image = Image::read(&mut stored::Reader::new(&bytes));
            let item = stored::Reader::new(&bytes).image();
            prop_assert_eq!(&image, &item.clone().map(Image::from));
            if let Some((image, item)) = image.zip(item) {
                prop_assert_eq!(image.size(), item_size(&item));
                prop_assert_eq!(image.to_json(), serde_json::to_vec(&item).unwrap());
                prop_assert_eq!(&*image, &item);
            }
        }
    }

    #[test]
    fn spliced_image_equals_the_encoding_of_the_changed_item(
        mut item in prop::collection::btree_map("[a-f]", values(), 0..6),
        changes in prop::collection::btree_map("[a-f]", prop::option::of(values()), 0..4),
    ) {
        let image = Image::from(item.clone()).undecoded();
        let old = image.select(|name| changes.contains_key(name));
        item.retain(|name, _| !changes.contains_key(name));
        let new: Item = changes.into_iter().filter_map(|(name, value)| Some((name, value?))).collect();
        item.extend(new.clone());
        let spliced = image.splice(&old, &new);
        prop_assert_eq!((spliced.size(), spliced), (item_size(&item), Image::from(item)));
    }

    #[test]
    fn direct_json_agrees_with_the_decoder_after_any_change(value in values(), place: prop::sample::Index, byte: u8) {
        let mut image = every_type();
        image.insert("\"\n".to_owned(), value);
        let names = ["n", "s"].map(str::to_owned).into();
        let intact = Envelope::of_image(7, image).encode();
        let mut changed = intact.to_vec();
        *place.get_mut(&mut changed) = byte;
        for bytes in [intact, changed.into()] {
            let expected = Envelope::decode(&bytes).ok().and_then(|envelope| {
                let image = envelope.content.image.filter(|image| image.contains_key("n") && image.contains_key("s"))?;
                let mut key = Vec::new();
                stored::write_image(&image.select(|name| name == "n" || name == "s"), &mut key);
                let json = serde_json::to_vec(&*image).unwrap();
                Some((envelope.definition_version, stored::JsonImage { json, key, bytes: item_size(&image) }))
            });
            prop_assert_eq!(Envelope::decode_to_json(&bytes, &names), expected);
        }
    }

    /// The decoder counts the size as it reads, and must agree with [`item_size`] to the byte.
    #[test]
    fn envelope_decoder_accepts_an_item_up_to_the_size_limit(value in values(), excess in 0..2_usize) {
        let mut image = Item::from([("v".to_owned(), value)]);
        let padding = Bytes::from(vec![0; ITEM_BYTES_MAX + excess - item_size(&image) - 1]);
        image.insert("p".to_owned(), Value::Binary(padding));
        let stored = Envelope::of_image(1, image).encode();
        prop_assert_eq!(Envelope::decode(&stored).is_ok(), excess == 0);
    }
}

fn every_type() -> Item {
    item(&json!({
        "z": {"NULL": true}, "t": {"BOOL": true}, "s": {"S": "12345678"}, "n": {"N": "-12.3"}, "b": {"B": "/wA="},
        "l": {"L": [{"BOOL": false}, {"N": "0"}]}, "m": {"M": {"k": {"S": ""}}},
        "ss": {"SS": ["b", ""]}, "ns": {"NS": ["10", "9"]}, "bs": {"BS": ["AQ=="]},
    }))
}

#[test]
fn stored_form_matches_the_golden_bytes() {
    let golden: &[&[u8]] = &[
        b"\x01\xac\x02\x01\x0a",
        b"\x01b\x25\xff\x00",
        b"\x02bs\x1a\x01\x01",
        b"\x01l\x26\x01\x03\x02",
        b"\x01m\x17\x01k\x04",
        b"\x01n\x03\x01\x7c\xf2\xe0\xff",
        b"\x02ns\x29\x03\x82\x5b\x00\x03\x83\x0b\x00",
        b"\x01s\x84\x0112345678",
        b"\x02ss\x28\x00\x01b",
        b"\x01t\x02",
        b"\x01z\x00",
    ];
    let envelope = Envelope::of_image(300, every_type());
    assert_eq!(envelope.encode(), golden.concat());
    assert_eq!(Envelope::decode(&golden.concat().into()), Ok(envelope));
    assert_eq!(Envelope { definition_version: 0, ..Envelope::default() }.encode(), b"\x01\x00\x00"[..]);
}

#[test]
fn hostile_envelopes_are_refused() {
    let value = |bytes: &[u8]| [b"\x01\x01\x01\x01\x01v", bytes].concat();
    let nested = |levels: usize| value(&[vec![0x16; levels - 1], vec![0]].concat());
    assert!(Envelope::decode(&nested(DEPTH_MAX).into()).is_ok());
    let cases = [
        ("newer format", b"\x02\x01\x00".to_vec()),
        ("unknown section", b"\x01\x01\x02".to_vec()),
        ("overlong integer", b"\x01\x81\x00\x00".to_vec()),
        ("trailing byte", value(b"\x00\x00")),
        ("huge count", value(b"\xf6\xff\xff\xff\xff\xff\xff\xff\x7f")),
        ("empty set", value(b"\x08")),
        ("repeated element", value(b"\x28\x01a\x01a")),
        ("empty name", value(b"\x17\x00\x00")),
        ("unordered map", value(b"\x27\x01b\x00\x01a\x00")),
        ("39 digits", value(&[&b"\x03\x03\x82"[..], &[11; 20], b"\x00"].concat())),
        ("too deep", nested(DEPTH_MAX + 1)),
        ("far too deep", nested(2 << 20)),
    ];
    for (name, bytes) in cases {
        assert_eq!(Envelope::decode(&bytes.into()).unwrap_err().kind, ErrorKind::InternalServerError, "{name}");
    }
}

/// A set of one empty string has size 0 by AWS's formula, so it has the most overhead.
#[test]
fn two_images_of_the_worst_shapes_fit_in_two_mebibytes() {
    let set = Value::StringSet(BTreeSet::from([String::new()]));
    let list = Item::from([("v".to_owned(), Value::List(vec![set.clone(); ITEM_BYTES_MAX - 4]))]);
    let pairs = (0..128).flat_map(|first| (0..128).map(move |second| String::from_utf8(vec![first, second]).unwrap()));
    let mut short_names: Item = pairs.map(|name| (name, set.clone())).collect();
    short_names.insert("v".to_owned(), Value::List(vec![set; ITEM_BYTES_MAX - 4 - 2 * 128 * 128]));
    for image in [list, short_names] {
        assert_eq!(item_size(&image), ITEM_BYTES_MAX);
        let stored = Envelope::of_image(u64::MAX, image).encode();
        assert!(2 * stored.len() < 1700 * 1024, "{}", stored.len());
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
#[expect(dead_code, reason = "only decoding is tested")]
struct Sample {
    name: String,
    limit: Option<i64>,
    kinds: Option<Vec<KeyType>>,
    item: Option<ItemParameter>,
    expression_attribute_values: Option<UniqueMap<String, Value>>,
    anything: Option<serde::de::IgnoredAny>,
}

fn decode(members: &str) -> Result<Sample, Error> {
    decode_request(format!(r#"{{"Name": "n", {members}}}"#).as_bytes())
}

#[test]
fn json_decoder_accepts_an_item_up_to_the_size_limit() {
    let mut image = every_type();
    assert_eq!(item_size(&image), 13 + 1 + 1 + 8 + 4 + 2 + 7 + 5 + 1 + 4 + 1);
    let padding = ITEM_BYTES_MAX - item_size(&image) - 1;
    let mut decode_padded = |padding: usize| {
        image.insert("p".to_owned(), Value::String("p".repeat(padding)));
        decode_request::<ItemParameter>(&serde_json::to_vec(&image).unwrap())
    };
    assert!(decode_padded(padding).is_ok());
    assert_fails(decode_padded(padding + 1), ErrorKind::Validation, "Item size has exceeded");
}

#[test]
fn invalid_values_get_the_messages_of_aws() {
    let nested = |levels: usize| r#"{"L":["#.repeat(levels - 1) + r#"{"M":{}}"# + &"]}".repeat(levels - 1);
    let decode_value = |value: &str| decode(&format!(r#""Item": {{"a": {value}}}"#));
    assert_eq!(decode_value(&nested(DEPTH_MAX)).unwrap().item.unwrap().0["a"].depth(), DEPTH_MAX);
    assert!(decode_value(r#"{"N": null, "S": "", "B": null}"#).is_ok());
    let cases = [
        ("{}", "Supplied AttributeValue is empty"),
        (r#"{"S": null}"#, "Supplied AttributeValue is empty"),
        (r#"{"S": "a", "N": "1"}"#, "more than one datatypes"),
        (r#"{"X": "a"}"#, "The parameter X at 'item.a.member' is not supported"),
        (r#"{"NULL": false}"#, "must have the value of true"),
        (r#"{"SS": []}"#, "An string set  may not be empty"),
        (r#"{"BS": []}"#, "Binary sets should not be empty"),
        (r#"{"SS": ["a", "a", "b"]}"#, "Input collection [a, a, b] contains duplicates."),
        (r#"{"NS": ["1", "1.0"]}"#, "contains duplicates"),
        (r#"{"M": {"": {"S": "a"}}}"#, "Empty attribute name"),
        (r#"{"M": {"k": {"S": "a"}, "\u006b": {"S": "b"}}}"#, "The key k appears more than once"),
        (&nested(DEPTH_MAX + 1), "Nesting Levels have exceeded"),
        (&nested(100_000), "Nesting Levels have exceeded"),
        // The decoder stops before it reaches the syntax error.
        (&format!(r#"{{"L": [{{"S": "{}"}}, !"#, "a".repeat(ITEM_BYTES_MAX)), "Item size has exceeded"),
    ];
    for (value, part) in cases {
        assert_fails(decode_value(value), ErrorKind::Validation, part);
    }
    for value in [r#"{"B": "a"}"#, r#"{"BS": ["!!!!"]}"#, r#"{"N": 1}"#, r#"{"L": {}}"#, r#""a""#, r#"["S", "a"]"#] {
        assert_fails(decode_value(value), ErrorKind::Serialization, "at 'item.a.member");
    }
}

#[test]
fn invalid_parameters_are_named() {
    let cases = [
        (r#""Color": 1"#, "The parameter Color is not supported"),
        (r#""Name": "m""#, "The key Name appears more than once"),
        (r#""Kinds": ["S", null]"#, "Value null at 'kinds.2.member'"),
        (r#""Kinds": ["X"]"#, "Member must satisfy enum value set: [B, N, S]"),
        (r#""ExpressionAttributeValues": {":a": {"S": ""}, ":a": {"S": ""}}"#, "The key :a appears"),
        (r#""ExpressionAttributeValues": {":a": {"N": "x"}}"#, "numeric value: x for key :a"),
    ];
    for (members, part) in cases {
        assert_fails(decode(members), ErrorKind::Validation, part);
    }
    for body in ["{}", r#"{"Name": null}"#] {
        assert_eq!(decode_request::<Sample>(body.as_bytes()).unwrap_err(), Error::missing("name"));
    }
}

#[test]
fn malformed_bodies_are_serialization_errors() {
    let bodies: [&[u8]; 9] = [
        b"",
        b"null",
        br#"["n", 1, null, null, null, null]"#,
        br#"{"Name": "n"} x"#,
        br#"{"Name": "n"]"#,
        br#"{"Name": "n"#,
        br#"{"Name": "\ud800"}"#,
        b"{\"Name\": \"\xff\"}",
        b"{\"Name\": \"\n\"}",
    ];
    for body in bodies {
        assert_fails(decode_request::<Sample>(body), ErrorKind::Serialization, "");
    }
    let deep = format!(r#""Anything": {}"#, "[".repeat(16 << 20));
    let members = [
        "",
        r#""Limit": "1""#,
        r#""Limit": 1.5"#,
        r#""Limit": 01"#,
        r#""Kinds": ["S",]"#,
        r#""Kinds": [{"S": null}]"#,
        &deep,
    ];
    for members in members {
        assert_fails(decode(members), ErrorKind::Serialization, "");
    }
}

#[test]
fn request_of_many_tiny_maps_is_refused_at_the_memory_limit() {
    let maps = r#"{"":0},"#.repeat(400_000);
    assert_fails(decode(&format!(r#""Anything": [{maps} 0]"#)), ErrorKind::Validation, "too many nested values");
}

#[test]
fn json_size_is_a_close_upper_bound() {
    for value in [
        json!({"S": "\u{1}\"\\\u{e9}".repeat(100)}),
        json!({"B": "AAAA".repeat(100)}),
        json!({"NS": ["-1e125", "-1e-130", "0", "-1.5"]}),
        json!({"L": vec![json!({"BOOL": false}); 100]}),
        json!({"L": vec![json!({"M": {"\u{1}": {"SS": ["", "a"]}, "b": {"BS": ["", "AA=="]}}}); 100]}),
    ] {
        let item = item(&json!({"a": value}));
        let length = serde_json::to_vec(&item).unwrap().len();
        assert!((length..length * 3 / 2).contains(&json_size(&item)), "{value}");
    }
}

#[test]
fn full_batch_of_nested_documents_is_within_the_memory_limit() {
    let place = r#"{"M":{"city":{"S":"Copenhagen"},"postcode":{"S":"1050"},"street":{"S":"Kongens Nytorv"}}}"#;
    let order = format!(r#"{{"M":{{"customer":{{"S":"Alice Andersen"}},"quantity":{{"N":"3"}},"address":{place}}}}}"#);
    let item = format!(r#"{{"orders":{{"L":[{}]}}}}"#, vec![order; 3_900].join(","));
    let body = format!("[{}]", vec![item; 25].join(","));
    assert!(body.len() < 16 << 20);
    let items: Vec<ItemParameter> = decode_request(body.as_bytes()).unwrap();
    assert!(item_size(&items[0].0) > 350_000);
}
