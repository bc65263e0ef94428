//! The JSON grammar that bucket policies and session policies share with AWS's policies.
//!
//! Errors are the reason for refusing the whole document, and name the part that is not supported.

use std::collections::BTreeSet;
use std::fmt;

use quorate_model::objects::{ListingCondition, ListingParameter};
use serde::de::{Deserialize, Deserializer, Error as _, MapAccess, SeqAccess, Visitor};
use serde_json::Value;

/// The start of a policy variable, such as `${aws:username}`.
pub const VARIABLE: &str = "${";

/// A supported operator of a condition on a listing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StringOperator {
    /// `StringEquals`.
    Equals,
    /// `StringLike`, whose values have wildcards.
    Like,
}

/// Parses a document, and passes each of its statements, which are objects, to `add`.
pub fn parse_statements(document: &str, mut add: impl FnMut(&Value) -> Result<(), String>) -> Result<(), String> {
    let invalid = |error| format!("invalid JSON: {error}");
    let root: Value = serde_json::from_str(document).map_err(invalid)?;
    check_keys(&root, &["Version", "Id", "Statement"])?;
    require(&root, "Version", |version| version.is_null() || version == "2012-10-17" || version == "2008-10-17")?;
    let statements = require(&root, "Statement", |all| elements(all).iter().all(Value::is_object))?;
    for (number, statement) in (1..).zip(elements(statements)) {
        add(statement).map_err(|reason| match statement["Sid"].as_str() {
            Some(id) if !id.is_empty() => format!("statement {number} ({id}): {reason}"),
            _ => format!("statement {number}: {reason}"),
        })?;
    }
    // `Value` keeps the last of two equal keys, but a person or another program may read the first.
    serde_json::from_str::<UniqueKeys>(document).map(drop).map_err(invalid)
}

/// Returns whether the `Principal` of a statement stands for all clients.
#[must_use]
pub fn is_anyone(principal: &Value) -> bool {
    principal == "*" || check_keys(principal, &["AWS"]).is_ok() && texts(&principal["AWS"]) == Some(vec!["*"])
}

/// Parses a `Condition` that restricts the parameters of a listing. `parse_value` converts or refuses each value.
pub fn parse_conditions(
    block: &Value,
    parse_value: impl Fn(&str, StringOperator) -> Option<String>,
) -> Result<Vec<ListingCondition>, String> {
    let mut conditions = Vec::new();
    if block.is_null() {
        return Ok(conditions);
    }
    for (name, keys) in block.as_object().ok_or_else(|| unsupported("Condition", block))? {
        let refusal = || format!("the Condition {name} {keys} is not supported");
        let operator = match name.as_str() {
            "StringEquals" => StringOperator::Equals,
            "StringLike" => StringOperator::Like,
            _ => return Err(refusal()),
        };
        for (key, values) in keys.as_object().filter(|keys| !keys.is_empty()).ok_or_else(refusal)? {
            let parameter = match key.to_ascii_lowercase().as_str() {
                "s3:prefix" => ListingParameter::Prefix,
                "s3:delimiter" => ListingParameter::Delimiter,
                _ => return Err(refusal()),
            };
            let values = elements(values).iter().map(|value| parse_value(value.as_str()?, operator));
            let values = values.collect::<Option<_>>().ok_or_else(refusal)?;
            conditions.push(ListingCondition { parameter, values, has_wildcards: operator == StringOperator::Like });
        }
    }
    Ok(conditions)
}

/// Checks that `object` is an object without keys other than `known`.
pub fn check_keys(object: &Value, known: &[&str]) -> Result<(), String> {
    let mut keys = object.as_object().ok_or("expected a JSON object")?.keys();
    keys.find(|key| !known.contains(&key.as_str())).map_or(Ok(()), |key| Err(format!("{key} is not supported")))
}

/// Returns a member of an object if it is supported. A missing member counts as null.
pub fn require<'a>(object: &'a Value, key: &str, is_supported: impl Fn(&Value) -> bool) -> Result<&'a Value, String> {
    let value = &object[key];
    if is_supported(value) { Ok(value) } else { Err(unsupported(key, value)) }
}

/// Returns the reason for refusing `value` as the member `key`.
#[must_use]
pub fn unsupported(key: &str, value: &Value) -> String {
    if value.is_null() { format!("{key} is missing") } else { format!("{key} {value} is not supported") }
}

/// Returns the elements of a list. Any other value, including an empty list, is its own single element.
#[must_use]
pub fn elements(value: &Value) -> &[Value] {
    value.as_array().filter(|list| !list.is_empty()).map_or(std::slice::from_ref(value), Vec::as_slice)
}

/// Returns the [`elements`] of a value if all of them are strings.
#[must_use]
pub fn texts(value: &Value) -> Option<Vec<&str>> {
    elements(value).iter().map(Value::as_str).collect()
}

/// A JSON value without nulls, in which no object repeats a key.
struct UniqueKeys;

impl<'de> Deserialize<'de> for UniqueKeys {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self)
    }
}

impl<'de> Visitor<'de> for UniqueKeys {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value other than null")
    }

    fn visit_str<E>(self, _: &str) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_bool<E>(self, _: bool) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_u64<E>(self, _: u64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_i64<E>(self, _: i64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self, A::Error> {
        while list.next_element::<Self>()?.is_some() {}
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Self, A::Error> {
        let mut keys = BTreeSet::new();
        while let Some((key, _)) = object.next_entry::<String, Self>()? {
            if let Some(key) = keys.replace(key) {
                return Err(A::Error::custom(format!("{key} is repeated")));
            }
        }
        Ok(self)
    }
}
