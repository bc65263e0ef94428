//! An argument that says something of one node or table.

use std::str::FromStr;

/// `NAME=VALUE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Named<T> {
    pub(super) name: String,
    pub(super) value: T,
}

impl<T: FromStr<Err: ToString>> FromStr for Named<T> {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, value) = text.split_once('=').ok_or("write NAME=VALUE")?;
        let value = value.parse().map_err(|error: T::Err| format!("{value:?}: {}", error.to_string()))?;
        Ok(Self { name: name.to_owned(), value })
    }
}

pub(super) fn last<'a, T>(named: &'a [Named<T>], name: &str) -> Option<&'a T> {
    named.iter().rev().find(|named| named.name == name).map(|named| &named.value)
}
