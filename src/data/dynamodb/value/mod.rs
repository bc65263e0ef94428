//! Attribute values, exact numbers, and their JSON and stored forms.
//!
//! Both decoders validate what they read, so a decoded [`Value`] is within the limits of depth and size. Maps and sets
//! are ordered, which gives every value exactly one stored form and makes `==` the equality of the API.

mod image;
mod json;
mod number;
mod request;
pub(crate) mod stored;
#[cfg(test)]
pub(crate) mod tests;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
pub use image::Image;
pub(crate) use json::json_size;
pub use json::{ItemParameter, UniqueMap};
pub use number::Number;
pub use request::decode_request;
pub(crate) use request::decode_write_request;

/// Maximum size of an item in bytes, by AWS's formula.
pub const ITEM_BYTES_MAX: usize = 400 * 1024;
/// Maximum number of levels of a value or a document path.
pub const DEPTH_MAX: usize = 32;
/// Maximum length in bytes of the name of an attribute or of an entry in a map. A name is never empty.
pub(crate) const NAME_BYTES_MAX: usize = 65_535;

/// The size of an empty list or map.
const CONTAINER_BYTES: usize = 3;
/// The size that each element of a list or a map has in addition to its name and value.
const ELEMENT_BYTES: usize = 1;

/// The attributes of an item, by name.
pub type Item = BTreeMap<String, Value>;

/// The value of an attribute. Its serde form is that of the API, and decoding validates it. Sets are never empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    /// Type `S`.
    String(String),
    /// Type `N`.
    Number(Number),
    /// Type `B`.
    Binary(Bytes),
    /// Type `BOOL`.
    Bool(bool),
    /// Type `NULL`.
    Null,
    /// Type `L`.
    List(Vec<Value>),
    /// Type `M`.
    Map(Item),
    /// Type `SS`.
    StringSet(BTreeSet<String>),
    /// Type `NS`.
    NumberSet(BTreeSet<Number>),
    /// Type `BS`.
    BinarySet(BTreeSet<Bytes>),
}

impl Value {
    /// Returns the descriptor of the type in the API, such as `S` or `BOOL`.
    #[must_use]
    pub const fn type_name(&self) -> &'static str {
        match self {
            Self::String(_) => "S",
            Self::Number(_) => "N",
            Self::Binary(_) => "B",
            Self::Bool(_) => "BOOL",
            Self::Null => "NULL",
            Self::List(_) => "L",
            Self::Map(_) => "M",
            Self::StringSet(_) => "SS",
            Self::NumberSet(_) => "NS",
            Self::BinarySet(_) => "BS",
        }
    }

    /// Returns the size in bytes by AWS's formula.
    #[must_use]
    pub fn size(&self) -> usize {
        self.own_size()
            + match self {
                Self::List(list) => list.iter().map(|element| ELEMENT_BYTES + element.size()).sum(),
                Self::Map(map) => map.len() * ELEMENT_BYTES + item_size(map),
                _ => 0,
            }
    }

    /// Returns the size without the elements of a list or a map.
    fn own_size(&self) -> usize {
        match self {
            Self::String(text) => text.len(),
            Self::Number(number) => number.size(),
            Self::Binary(bytes) => bytes.len(),
            Self::Bool(_) | Self::Null => 1,
            Self::List(_) | Self::Map(_) => CONTAINER_BYTES,
            Self::StringSet(set) => set.iter().map(String::len).sum(),
            Self::NumberSet(set) => set.iter().copied().map(Number::size).sum(),
            Self::BinarySet(set) => set.iter().map(Bytes::len).sum(),
        }
    }

    /// Returns the number of levels, which is 1 unless the value is a list or a map with elements.
    #[must_use]
    pub fn depth(&self) -> usize {
        let deepest = match self {
            Self::List(list) => list.iter().map(Self::depth).max(),
            Self::Map(map) => map.values().map(Self::depth).max(),
            _ => None,
        };
        1 + deepest.unwrap_or(0)
    }

    /// Orders two strings, two numbers or two binary values. Returns `None` for any other pair.
    #[must_use]
    pub fn compare(&self, other: &Self) -> Option<Ordering> {
        match (self, other) {
            (Self::String(left), Self::String(right)) => Some(left.cmp(right)),
            (Self::Number(left), Self::Number(right)) => Some(left.cmp(right)),
            (Self::Binary(left), Self::Binary(right)) => Some(left.cmp(right)),
            _ => None,
        }
    }
}

/// Returns the size of an item in bytes by AWS's formula.
#[must_use]
pub fn item_size(item: &Item) -> usize {
    item.iter().map(|(name, value)| name.len() + value.size()).sum()
}
