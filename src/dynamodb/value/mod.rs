//! Attribute values, exact numbers, and their JSON and stored forms.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::Error;

/// Maximum size of an item in bytes, by AWS's formula.
pub const ITEM_BYTES_MAX: usize = 400 * 1024;
/// Maximum number of levels of a value or a document path.
pub const DEPTH_MAX: usize = 32;

/// The attributes of an item, by name.
pub type Item = BTreeMap<String, Value>;

/// The value of an attribute. Its serde form is that of the API, and decoding validates it. Sets are never empty.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub enum Value {
    String(String),
    Number(Number),
    Binary(#[serde(skip)] Bytes),
    Bool(bool),
    Null,
    List(Vec<Value>),
    Map(Item),
    StringSet(BTreeSet<String>),
    NumberSet(BTreeSet<Number>),
    BinarySet(#[serde(skip)] BTreeSet<Bytes>),
}

#[allow(missing_docs)]
impl Value {
    /// Returns the descriptor of the type in the API, such as `S` or `BOOL`.
    pub fn type_name(&self) -> &'static str {
        todo!()
    }
    /// Returns the size in bytes by AWS's formula.
    pub fn size(&self) -> usize {
        todo!()
    }
    /// Returns the number of levels, which is 1 unless the value is a list or a map with elements.
    pub fn depth(&self) -> usize {
        todo!()
    }
    /// Orders two strings, two numbers or two binary values. Returns `None` for any other pair.
    pub fn compare(&self, _other: &Self) -> Option<Ordering> {
        todo!()
    }
}

/// Returns the size of an item in bytes by AWS's formula.
pub fn item_size(_item: &Item) -> usize {
    todo!()
}

/// An exact decimal number of up to 38 digits. Also: numeric `Ord`, `FromStr<Err = Error>`, `Display`, `From<u64>`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Number(u128);

#[allow(missing_docs)]
impl Number {
    pub fn checked_add(self, _other: Self) -> Result<Self, Error> {
        todo!()
    }
    pub fn checked_sub(self, _other: Self) -> Result<Self, Error> {
        todo!()
    }
}

/// A JSON object whose keys are unique, for all maps in requests (`Key`, `Item`, `RequestItems`, ..).
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(bound = "K: Ord + Deserialize<'de>, V: Deserialize<'de>")]
pub struct UniqueMap<K, V>(pub BTreeMap<K, V>);

/// Decodes the body of a request. Errors have AWS's types: `Serialization` or `Validation`.
pub fn decode_request<T: serde::de::DeserializeOwned>(_body: &[u8]) -> Result<T, Error> {
    todo!()
}
