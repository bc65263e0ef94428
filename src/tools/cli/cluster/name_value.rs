//! Parsing of `NAME=VALUE` arguments.

use std::str::FromStr;

/// A `NAME=VALUE` command-line argument that assigns a value to a node or table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NameValue<T> {
    pub(crate) name: String,
    pub(crate) value: T,
}

impl<T: FromStr<Err: ToString>> FromStr for NameValue<T> {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
        let value = value.parse().map_err(|error: T::Err| format!("{value:?}: {}", error.to_string()))?;
        Ok(Self { name: name.to_owned(), value })
    }
}

pub(super) fn last_value<'a, T>(pairs: &'a [NameValue<T>], name: &str) -> Option<&'a T> {
    pairs.iter().rev().find(|pairs| pairs.name == name).map(|pairs| &pairs.value)
}

/// Parses `NAME=ZONE`. Plans and findings show the zone within their lines.
pub(super) fn parse_zone(text: &str) -> Result<NameValue<String>, String> {
    if text.contains(char::is_control) {
        return Err("a zone cannot contain a line break or another control character".to_owned());
    }
    text.parse()
}
