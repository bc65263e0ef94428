//! The targets for the DynamoDB API: expressions, the JSON of requests, and envelopes.

use std::cmp::Ordering;

use bytes::Bytes;
use quorate_dynamodb::envelope::Envelope;
use quorate_dynamodb::expression::{Expressions, Parameters, SortCondition};
use quorate_dynamodb::key::{KeyAttribute, KeySchema, KeyType};
use quorate_dynamodb::value::{DEPTH_MAX, ITEM_BYTES_MAX, Image, Item, ItemParameter, UniqueMap, Value};
use quorate_dynamodb::value::{decode_request, item_size};
use quorate_dynamodb::{Error, ErrorKind, Operation};
use serde_json::Value as Json;

use crate::split_once;

/// The separator between an expression and its item.
const SEPARATOR: &[u8] = b"\n--\n";
/// The item of an expression that comes without one.
const DEFAULT_ITEM: &[u8] = br#"{
    "pk": {"S": "a"}, "sk": {"N": "1"}, "n": {"N": "-0.5"}, "s": {"S": "abc"}, "b": {"B": "Af8F"}, "t": {"BOOL": true},
    "ss": {"SS": ["a", "b"]}, "ns": {"NS": ["1", "1e125"]}, "bs": {"BS": ["Af8F"]}, "z": {"NULL": true},
    "l": {"L": [{"N": "1"}, {"L": []}, {"M": {"s": {"S": "a"}}}]}, "m": {"M": {"n": {"N": "2"}, "m": {"M": {}}}}
}"#;
/// A depth that the decoder of requests must accept.
const JSON_DEPTH_ACCEPTED: usize = 2 * DEPTH_MAX;

/// Parses a text as each kind of expression, and evaluates it on an item.
///
/// `#x` stands for the name `x`, and `:x` for the value of the item's attribute `x`.
pub(crate) fn expression(input: &Bytes) {
    let (text, item) = split_once(input, SEPARATOR).unwrap_or((input, DEFAULT_ITEM));
    let Ok(text) = str::from_utf8(text) else { return };
    let Some(ItemParameter(item)) = client_result(decode_request(item)) else { return };
    check_condition(text, &item);
    check_key_condition(text, &item);
    check_projection(text, &item);
    check_update(text, &item);
}

/// Returns the result, after checking that an error blames the request.
fn client_result<T>(result: Result<T, Error>) -> Option<T> {
    let check = |error: &Error| {
        assert!(matches!(error.kind, ErrorKind::Validation | ErrorKind::Serialization), "{error:?}");
    };
    result.inspect_err(check).ok()
}

/// Iterates over the words that follow `prefix` in `text`.
fn placeholders(text: &str, prefix: char) -> impl Iterator<Item = &str> {
    text.split(prefix).skip(1).filter_map(|rest| rest.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').next())
}

/// Parses `text` as the parameter that `field` selects.
fn parse(text: &str, item: &Item, field: fn(&mut Parameters) -> &mut Option<String>) -> Option<Expressions> {
    let mut parameters = Parameters::default();
    *field(&mut parameters) = Some(text.to_owned());
    for name in placeholders(text, '#') {
        parameters.names.get_or_insert_default().0.insert(format!("#{name}"), name.to_owned());
    }
    for (name, value) in placeholders(text, ':').filter_map(|name| item.get_key_value(name)) {
        let UniqueMap(values) = parameters.values.get_or_insert_with(|| UniqueMap(Item::new()));
        values.entry(format!(":{name}")).or_insert_with(|| value.clone());
    }
    client_result(parameters.parse())
}

fn evaluate(text: &str, item: &Item) -> Option<bool> {
    let condition = parse(text, item, |parameters| &mut parameters.condition_expression)?.condition?;
    assert_eq!(condition.holds_for(&item.clone().into()), condition.holds(item));
    Some(condition.holds(item))
}

/// Checks that a condition keeps its meaning as a part of a larger one, unless that exceeds a limit.
fn check_condition(text: &str, item: &Item) {
    let Some(result) = evaluate(text, item) else { return };
    assert_ne!(evaluate(&format!("NOT ({text})"), item), Some(result));
    assert_ne!(evaluate(&format!("{text} OR {text}"), item), Some(!result));
    assert_ne!(evaluate(&format!("{text} OR attribute_exists(x) OR attribute_not_exists(x)"), item), Some(false));
}

/// Checks that a key condition selects the item exactly if the same text holds as a condition.
fn check_key_condition(text: &str, item: &Item) {
    let Some(keys) = parse(text, item, |parameters| &mut parameters.key_condition_expression)
        .and_then(|parsed| parsed.key_condition)
    else {
        return;
    };
    let attribute = |name: &str| KeyAttribute { name: name.to_owned(), kind: KeyType::S };
    let schema = KeySchema { partition: attribute("pk"), sort: Some(attribute("sk")) };
    let Some((partition, sort)) = client_result(keys.resolve(&schema)) else { return };
    let key = item.get("sk");
    let is = |test: fn(Ordering) -> bool, bound: &Value| key.and_then(|key| key.compare(bound)).is_some_and(test);
    let is_in_range = sort.is_none_or(|sort| match sort {
        SortCondition::Equal(value) => key == Some(&value),
        SortCondition::Less(bound) => is(Ordering::is_lt, &bound),
        SortCondition::LessOrEqual(bound) => is(Ordering::is_le, &bound),
        SortCondition::Greater(bound) => is(Ordering::is_gt, &bound),
        SortCondition::GreaterOrEqual(bound) => is(Ordering::is_ge, &bound),
        SortCondition::Between(low, high) => is(Ordering::is_ge, &low) && is(Ordering::is_le, &high),
        SortCondition::BeginsWith(prefix) => match (key, prefix) {
            (Some(Value::String(key)), Value::String(prefix)) => key.starts_with(&prefix),
            (Some(Value::Binary(key)), Value::Binary(prefix)) => key.starts_with(&prefix),
            _ => false,
        },
    });
    assert_eq!(evaluate(text, item), Some(item.get("pk") == Some(&partition) && is_in_range));
}

/// Checks that a projection is a part of the item, and is empty exactly if none of its paths exists.
fn check_projection(text: &str, item: &Item) {
    let Some(projection) =
        parse(text, item, |parameters| &mut parameters.projection_expression).and_then(|parsed| parsed.projection)
    else {
        return;
    };
    let projected = projection.apply(item);
    assert_eq!(projection.apply_to(&item.clone().into()), projected.clone().into());
    assert!(is_part_of_map(&projected, item), "{projected:?}");
    let any_exists = text.split(',').map(|path| format!("attribute_exists({path})")).collect::<Vec<_>>().join(" OR ");
    assert_ne!(evaluate(&any_exists, item), Some(projected.is_empty()));
}

fn is_part_of_map(part: &Item, whole: &Item) -> bool {
    part.iter().all(|(name, part)| whole.get(name).is_some_and(|whole| is_part(part, whole)))
}

fn is_part(part: &Value, whole: &Value) -> bool {
    match (part, whole) {
        (Value::Map(part), Value::Map(whole)) => is_part_of_map(part, whole),
        (Value::List(part), Value::List(whole)) => {
            let mut rest = whole.iter();
            part.iter().all(|part| rest.any(|whole| is_part(part, whole)))
        }
        _ => part == whole,
    }
}

/// Checks that an update gives an item that can be stored, and changes only attributes that it reports. Splicing the
/// stored bytes must give the same result.
fn check_update(text: &str, old: &Item) {
    let Some(update) =
        parse(text, old, |parameters| &mut parameters.update_expression).and_then(|parsed| parsed.update)
    else {
        return;
    };
    let spliced = update.apply_to(&old.clone().into()).map(|image| (image.size(), image));
    assert_eq!(spliced, update.apply(old).map(|new| (item_size(&new), new.into())));
    let Some(new) = client_result(update.apply(old)) else { return };
    let updated_old = update.updated(old);
    let updated_new = update.updated(&new);
    assert!(is_part_of_map(&updated_old, old) && is_part_of_map(&updated_new, &new));
    for name in old.keys().chain(new.keys()).filter(|name| old.get(*name) != new.get(*name)) {
        assert!(text.contains(name), "{name} has changed");
        // An element that is set beyond the end of a list is not reported.
        assert!(updated_old.contains_key(name) || updated_new.contains_key(name) || text.contains('['), "{name}");
    }
    drop((updated_old, updated_new));
    check_round_trips(new);
}

/// Decodes a body as the request of every operation and as an item, and compares the decoder with `serde_json`.
pub(crate) fn request(body: &Bytes) {
    let reference = serde_json::from_slice::<Json>(body).ok().map(|json| (json.to_string(), is_plain(&json, 0)));
    match (client_result(decode_request::<Json>(body)), &reference) {
        (Some(json), reference) => assert_eq!(Some(&json.to_string()), reference.as_ref().map(|(text, _)| text)),
        // `serde_json` forgets the first value of a repeated key, so only a document in its own form is known.
        (None, Some((text, is_plain))) => assert!(!is_plain || text.as_bytes() != body, "valid JSON was refused"),
        (None, None) => {}
    }
    for operation in Operation::ALL {
        let is_accepted = client_result(operation.decode(body)).is_some();
        assert!(!is_accepted || reference.is_some(), "{operation:?} accepted invalid JSON");
    }
    if let Some(ItemParameter(item)) = client_result(decode_request(body)) {
        assert!(reference.is_some(), "invalid JSON was accepted as an item");
        check_round_trips(item);
    }
}

/// Returns whether a document has only integers, and is shallow and narrow enough to be within every limit.
fn is_plain(json: &Json, depth: usize) -> bool {
    let all_plain = |children: Vec<&Json>| {
        depth < JSON_DEPTH_ACCEPTED && children.len() <= 100 && children.iter().all(|child| is_plain(child, depth + 1))
    };
    match json {
        Json::Number(number) => number.is_i64(),
        Json::Array(array) => all_plain(array.iter().collect()),
        Json::Object(object) => all_plain(object.values().collect()),
        _ => true,
    }
}

/// Decodes an envelope, which has exactly one encoding.
pub(crate) fn envelope(input: &Bytes) {
    let Ok(envelope) = Envelope::decode(input) else { return };
    assert_eq!(envelope.encode(), input);
    if let Some(image) = envelope.into_image() {
        let item = Item::from(image.clone());
        assert_eq!((image.size(), &image), (item_size(&item), &Image::from(item.clone())));
        assert_eq!(serde_json::to_vec(&image).ok(), serde_json::to_vec(&item).ok());
        check_round_trips(item);
    }
}

/// Checks that an item is within the limits, and is the same after it was sent as JSON or stored.
fn check_round_trips(item: Item) {
    assert!(item_size(&item) <= ITEM_BYTES_MAX && item.values().all(|value| value.depth() <= DEPTH_MAX));
    let json = serde_json::to_vec(&item).expect("an item has only strings as keys");
    assert_eq!(decode_request::<ItemParameter>(&json).as_ref().map(|decoded| &decoded.0), Ok(&item));
    let envelope = Envelope::of_image(1, item);
    assert_eq!(Envelope::decode(&envelope.encode()), Ok(envelope));
}
