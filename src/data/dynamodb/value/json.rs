//! The JSON form of values, such as `{"N": "1.5"}`, and of the maps in requests.
//!
//! The decoder counts depth and size as it reads, and stops at the first byte over a limit. It reports a violated rule
//! of the API with `Error::custom`, which [`decode_request`](super::decode_request) turns into a `ValidationException`.

use std::borrow::Cow;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display};
use std::marker::PhantomData;

use base64::Engine;
use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use quorate_protocol::types::excerpt;
use serde::de::{self, DeserializeSeed, MapAccess, SeqAccess, Unexpected, Visitor};
use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{CONTAINER_BYTES, DEPTH_MAX, ELEMENT_BYTES, ITEM_BYTES_MAX, Item, NAME_BYTES_MAX, Number, Value};
use crate::Error;

/// Maximum size of a value that is not part of an item. It is AWS's limit for all substitutions of a request.
const OPERAND_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Maximum number of elements that the error for a set with duplicates lists.
const LISTED_ELEMENTS_MAX: usize = 32;

/// The size of the quotes around a JSON string, and of the comma or colon after it.
const QUOTED_BYTES: usize = 3;

const TYPE_NAMES: &[&str] = &["S", "N", "B", "BOOL", "NULL", "L", "M", "SS", "NS", "BS"];

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut object = serializer.serialize_map(Some(1))?;
        object.serialize_key(self.type_name())?;
        match self {
            Self::String(text) => object.serialize_value(text),
            Self::Number(number) => object.serialize_value(number),
            Self::Binary(bytes) => object.serialize_value(&Base64(bytes)),
            Self::Bool(flag) => object.serialize_value(flag),
            Self::Null => object.serialize_value(&true),
            Self::List(list) => object.serialize_value(list),
            Self::Map(map) => object.serialize_value(map),
            Self::StringSet(set) => object.serialize_value(set),
            Self::NumberSet(set) => object.serialize_value(set),
            Self::BinarySet(set) => object.serialize_value(&set.iter().map(Base64).collect::<Vec<_>>()),
        }?;
        object.end()
    }
}

/// Returns an upper bound on the length of an item's JSON. It is much cheaper than encoding the item.
pub(crate) fn json_size(item: &Item) -> usize {
    "{},".len() + item.iter().map(|(name, value)| text_json_size(name) + value_json_size(value)).sum::<usize>()
}

fn value_json_size(value: &Value) -> usize {
    let number = |number: &Number| QUOTED_BYTES + number.text_size();
    let binary = |bytes: &Bytes| QUOTED_BYTES + bytes.len().div_ceil(3) * 4;
    r#"{"SS":[]},"#.len()
        + match value {
            Value::String(text) => text_json_size(text),
            Value::Number(value) => number(value),
            Value::Binary(bytes) => binary(bytes),
            Value::Bool(_) | Value::Null => "false".len(),
            Value::List(list) => list.iter().map(value_json_size).sum(),
            Value::Map(map) => json_size(map),
            Value::StringSet(set) => set.iter().map(|text| text_json_size(text)).sum(),
            Value::NumberSet(set) => set.iter().map(number).sum(),
            Value::BinarySet(set) => set.iter().map(binary).sum(),
        }
}

/// Appends a JSON string. Most need no escapes, which `serde_json` would look for one byte at a time.
pub(super) fn write_json_text(text: &str, output: &mut Vec<u8>) {
    if needs_escapes(text) {
        return serde_json::to_writer(output, text).expect("a vector takes any string");
    }
    output.push(b'"');
    output.extend_from_slice(text.as_bytes());
    output.push(b'"');
}

fn needs_escapes(text: &str) -> bool {
    // Without an early exit, the compiler checks many bytes per instruction.
    let is_escaped = |byte: u8| u8::from(byte < b' ') | u8::from(byte == b'"') | u8::from(byte == b'\\');
    text.bytes().fold(0, |found, byte| found | is_escaped(byte)) != 0
}

fn text_json_size(text: &str) -> usize {
    if !needs_escapes(text) {
        return QUOTED_BYTES + text.len();
    }
    // A control character can take the form `\u0000`.
    let escapes = text.bytes().map(|byte| 5 * usize::from(byte < b' ') + usize::from(byte == b'"' || byte == b'\\'));
    QUOTED_BYTES + text.len() + escapes.sum::<usize>()
}

impl Serialize for Number {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

struct Base64<'a>(&'a Bytes);

impl Serialize for Base64<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&Base64Display::new(self.0, &STANDARD))
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        ValueDecoder(Budget { size_left: &mut { OPERAND_BYTES_MAX }, levels_left: DEPTH_MAX }).deserialize(deserializer)
    }
}

/// The `Item` parameter of a request. Decoding fails as soon as the item exceeds [`ITEM_BYTES_MAX`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ItemParameter(pub Item);

impl<'de> Deserialize<'de> for ItemParameter {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let budget = Budget { size_left: &mut { ITEM_BYTES_MAX }, levels_left: DEPTH_MAX };
        MapDecoder { budget, entry_bytes: 0 }.deserialize(deserializer).map(Self)
    }
}

/// The size and the depth that a value may still have.
struct Budget<'a> {
    size_left: &'a mut usize,
    levels_left: usize,
}

impl Budget<'_> {
    fn charge<E: de::Error>(&mut self, size: usize) -> Result<(), E> {
        let left = self.size_left.checked_sub(size);
        *self.size_left = left.ok_or_else(|| E::custom("Item size has exceeded the maximum allowed size"))?;
        Ok(())
    }

    fn reborrow(&mut self) -> Budget<'_> {
        Budget { size_left: self.size_left, levels_left: self.levels_left }
    }
}

fn invalid<E: de::Error>(detail: impl Display) -> E {
    E::custom(Error::invalid_parameter(detail))
}

/// A string that is borrowed from the request unless it has escapes.
#[derive(Deserialize)]
#[serde(transparent)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

/// A type that is written as a JSON string, and that a set can hold.
trait Scalar: Ord + Sized {
    /// AWS's message for an empty set, including its grammatical errors.
    const EMPTY_SET: &str;

    /// Parses `text`, and charges the size of the result.
    fn parse<E: de::Error>(text: Cow<'_, str>, budget: &mut Budget<'_>) -> Result<Self, E>;
}

impl Scalar for String {
    const EMPTY_SET: &str = "An string set  may not be empty";

    fn parse<E: de::Error>(text: Cow<'_, str>, budget: &mut Budget<'_>) -> Result<Self, E> {
        budget.charge(text.len()).map(|()| text.into_owned())
    }
}

impl Scalar for Number {
    const EMPTY_SET: &str = "An number set  may not be empty";

    fn parse<E: de::Error>(text: Cow<'_, str>, budget: &mut Budget<'_>) -> Result<Self, E> {
        let number = text.parse::<Self>().map_err(E::custom)?;
        budget.charge(number.size()).map(|()| number)
    }
}

impl Scalar for Bytes {
    const EMPTY_SET: &str = "Binary sets should not be empty";

    fn parse<E: de::Error>(text: Cow<'_, str>, budget: &mut Budget<'_>) -> Result<Self, E> {
        budget.charge::<E>(text.trim_end_matches('=').len() * 3 / 4)?;
        let bytes = STANDARD.decode(text.as_bytes());
        bytes.map(Self::from).map_err(|_| E::invalid_value(Unexpected::Str(&text), &"padded base64"))
    }
}

/// Decodes an object with one type descriptor.
struct ValueDecoder<'a>(Budget<'a>);

impl<'de> DeserializeSeed<'de> for ValueDecoder<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(mut self, deserializer: D) -> Result<Value, D::Error> {
        self.0.levels_left = self.0.levels_left.checked_sub(1).ok_or_else(|| {
            <D::Error as de::Error>::custom(
                "Nesting Levels have exceeded supported limits: Attributes in the item have nested levels beyond \
                 supported limit",
            )
        })?;
        deserializer.deserialize_struct("AttributeValue", TYPE_NAMES, self)
    }
}

impl<'de> Visitor<'de> for ValueDecoder<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an AttributeValue")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Value, A::Error> {
        let not_one_type = |fault: &str| -> A::Error {
            de::Error::custom(format_args!(
                "Supplied AttributeValue {fault}, must contain exactly one of the supported datatypes"
            ))
        };
        let Self(mut budget) = self;
        let Text(descriptor) = object.next_key()?.ok_or_else(|| not_one_type("is empty"))?;
        let value = match &*descriptor {
            "S" => Scalar::parse(object.next_value::<Text<'_>>()?.0, &mut budget).map(Value::String),
            "N" => Scalar::parse(object.next_value::<Text<'_>>()?.0, &mut budget).map(Value::Number),
            "B" => Scalar::parse(object.next_value::<Text<'_>>()?.0, &mut budget).map(Value::Binary),
            "BOOL" => budget.charge(1).and_then(|()| object.next_value()).map(Value::Bool),
            "NULL" if object.next_value::<bool>()? => budget.charge(1).map(|()| Value::Null),
            "NULL" => Err(invalid("Null attribute value types must have the value of true")),
            "L" => budget.charge(CONTAINER_BYTES).and_then(|()| object.next_value_seed(ListDecoder(budget))),
            "M" => {
                budget.charge::<A::Error>(CONTAINER_BYTES)?;
                object.next_value_seed(MapDecoder { budget, entry_bytes: ELEMENT_BYTES }).map(Value::Map)
            }
            "SS" => object.next_value_seed(SetDecoder(budget, PhantomData)).map(Value::StringSet),
            "NS" => object.next_value_seed(SetDecoder(budget, PhantomData)).map(Value::NumberSet),
            "BS" => object.next_value_seed(SetDecoder(budget, PhantomData)).map(Value::BinarySet),
            unknown => Err(de::Error::unknown_field(unknown, TYPE_NAMES)),
        }?;
        match object.next_key::<Text<'_>>()? {
            None => Ok(value),
            Some(_) => Err(not_one_type("has more than one datatypes set")),
        }
    }
}

struct ListDecoder<'a>(Budget<'a>);

impl<'de> DeserializeSeed<'de> for ListDecoder<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_seq(self)
    }
}

impl<'de> Visitor<'de> for ListDecoder<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of AttributeValues")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut array: A) -> Result<Value, A::Error> {
        let mut list = Vec::new();
        while let Some(element) = array.next_element_seed(ValueDecoder(self.0.reborrow()))? {
            self.0.charge::<A::Error>(ELEMENT_BYTES)?;
            list.push(element);
        }
        Ok(Value::List(list))
    }
}

/// Decodes an item or a map.
struct MapDecoder<'a> {
    budget: Budget<'a>,
    /// The size of an entry without its name and value.
    entry_bytes: usize,
}

impl<'de> DeserializeSeed<'de> for MapDecoder<'_> {
    type Value = Item;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Item, D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for MapDecoder<'_> {
    type Value = Item;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map of AttributeValues")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut object: A) -> Result<Item, A::Error> {
        let mut map = Item::new();
        while let Some(Text(name)) = object.next_key()? {
            if name.is_empty() {
                return Err(invalid("Empty attribute name"));
            }
            if name.len() > NAME_BYTES_MAX {
                return Err(invalid("Attribute name is too large, must be less than 65536 bytes"));
            }
            self.budget.charge::<A::Error>(name.len() + self.entry_bytes)?;
            match map.entry(name.into_owned()) {
                Entry::Vacant(entry) => entry.insert(object.next_value_seed(ValueDecoder(self.budget.reborrow()))?),
                Entry::Occupied(entry) => return Err(duplicate_key(entry.key())),
            };
        }
        Ok(map)
    }
}

struct SetDecoder<'a, T>(Budget<'a>, PhantomData<T>);

impl<'de, T: Scalar> DeserializeSeed<'de> for SetDecoder<'_, T> {
    type Value = BTreeSet<T>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_seq(self)
    }
}

impl<'de, T: Scalar> Visitor<'de> for SetDecoder<'_, T> {
    type Value = BTreeSet<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of strings")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut array: A) -> Result<Self::Value, A::Error> {
        let mut set = BTreeSet::new();
        let mut listed = Vec::new();
        let mut has_duplicates = false;
        while let Some(Text(text)) = array.next_element()? {
            has_duplicates |= !set.insert(T::parse::<A::Error>(Cow::Borrowed(&text), &mut self.0)?);
            if listed.len() < LISTED_ELEMENTS_MAX {
                listed.push(text);
            }
        }
        if has_duplicates {
            let listed = excerpt(listed.join(", "));
            return Err(invalid(format_args!("Input collection [{listed}] contains duplicates.")));
        }
        if set.is_empty() { Err(invalid(T::EMPTY_SET)) } else { Ok(set) }
    }
}

/// A JSON object whose keys are unique, for the maps in requests (`Key`, `RequestItems`, ..).
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct UniqueMap<K, V>(pub BTreeMap<K, V>);

impl<K, V> Default for UniqueMap<K, V> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<'de, K: Ord + Display + Deserialize<'de>, V: Deserialize<'de>> Deserialize<'de> for UniqueMap<K, V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(UniqueMapDecoder(BTreeMap::new()))
    }
}

struct UniqueMapDecoder<K, V>(BTreeMap<K, V>);

impl<'de, K: Ord + Display + Deserialize<'de>, V: Deserialize<'de>> Visitor<'de> for UniqueMapDecoder<K, V> {
    type Value = UniqueMap<K, V>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut object: A) -> Result<Self::Value, A::Error> {
        while let Some(key) = object.next_key()? {
            match self.0.entry(key) {
                Entry::Vacant(entry) => entry.insert(object.next_value()?),
                Entry::Occupied(entry) => return Err(duplicate_key(entry.key())),
            };
        }
        Ok(UniqueMap(self.0))
    }
}

/// Refuses a repeated key, because JSON parsers disagree on which of its values counts.
pub(super) fn duplicate_key<E: de::Error>(key: &dyn Display) -> E {
    invalid(format_args!("The key {} appears more than once in a JSON object", excerpt(key)))
}
