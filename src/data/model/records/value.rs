//! The JSON values of record attributes.

use std::sync::Arc;

use serde::ser::Error as _;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;
use serde_json::value::RawValue;

/// The maximum nesting of arrays and objects in an attribute, as in `DynamoDB`. It keeps responses within the recursion
/// limits of common JSON parsers.
pub const DEPTH_MAX: usize = 32;

/// The reason why a value cannot be a record attribute.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AttributeValueError {
    /// The value is not JSON, or has a string that is not valid Unicode.
    #[error("the value is not valid JSON: {0}")]
    InvalidJson(String),
    /// The value is nested too deeply.
    #[error("the value has more than {DEPTH_MAX} levels of arrays and objects; flatten it, or store it as a string")]
    TooDeep,
}

impl From<serde_json::Error> for AttributeValueError {
    fn from(error: serde_json::Error) -> Self {
        Self::InvalidJson(error.to_string())
    }
}

/// The value of a record attribute: any JSON value, including `null`.
///
/// The value is kept as text, so numbers keep all their digits and objects keep the order of their members. Comparisons
/// also use the text: `1` and `1.0` differ. Strings, integers and booleans convert with [`From`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct AttributeValue(Arc<str>);

impl AttributeValue {
    /// Serializes `value` with `serde_json`, which turns NaN and infinite floats into `null`.
    pub fn new(value: &impl Serialize) -> Result<Self, AttributeValueError> {
        Self::from_json(&serde_json::to_string(value)?)
    }

    /// Parses JSON text, dropping whitespace and unnecessary escapes.
    pub fn from_json(json: &str) -> Result<Self, AttributeValueError> {
        // `RawValue` checks the syntax without recursion, and does not convert numbers.
        let mut rest = serde_json::from_str::<&RawValue>(json)?.get();
        // A scalar without escapes has only one spelling.
        if !rest.starts_with(['[', '{']) && !rest.contains('\\') {
            return Ok(Self(rest.into()));
        }
        let mut compact = String::with_capacity(rest.len());
        let mut depth = 0;
        while let Some(next) = rest.chars().next() {
            match next {
                '[' | '{' if depth == DEPTH_MAX => return Err(AttributeValueError::TooDeep),
                '[' | '{' => depth += 1,
                ']' | '}' => depth -= 1,
                // `RawValue` accepts unpaired surrogates, which decoding the string rejects.
                '"' => {
                    let mut strings = serde_json::Deserializer::from_str(rest).into_iter::<String>();
                    let text = strings.next().expect("the input is not empty")?;
                    compact.push_str(&serde_json::to_string(&text)?);
                    rest = &rest[strings.byte_offset()..];
                    continue;
                }
                _ => {}
            }
            if !next.is_ascii_whitespace() {
                compact.push(next);
            }
            rest = &rest[next.len_utf8()..];
        }
        Ok(Self(compact.into()))
    }

    /// Returns the value as compact JSON text.
    #[must_use]
    pub fn as_json(&self) -> &str {
        &self.0
    }

    /// Deserializes the value as a `T`.
    pub fn parse<'a, T: Deserialize<'a>>(&'a self) -> serde_json::Result<T> {
        serde_json::from_str(&self.0)
    }
}

/// Writes the JSON text unchanged. Only the serializers of `serde_json` support this.
impl Serialize for AttributeValue {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.parse::<&RawValue>().map_err(S::Error::custom)?.serialize(serializer)
    }
}

macro_rules! from_scalars {
    ($($scalar:ty),*) => {$(
        impl From<$scalar> for AttributeValue {
            fn from(value: $scalar) -> Self {
                Self(Value::from(value).to_string().into())
            }
        }
    )*};
}

from_scalars!(&str, String, bool, i32, i64, u32, u64, usize);
