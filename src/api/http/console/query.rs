//! The parameters of links and forms. Keys are not path segments, because browsers would resolve a key such as `..`.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;

use bytes::Bytes;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use quorate_protocol::types::excerpt;

use super::{ROOT, bad_input};
use crate::error::ApiError;
use crate::path;

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

/// The decoded fields of a query string or form. A missing field is empty.
pub(super) struct Query(BTreeMap<&'static str, Bytes>);

impl Query {
    /// Parses `application/x-www-form-urlencoded` text in which each of `names` occurs at most once.
    pub(super) fn parse(text: &str, names: &[&'static str]) -> Result<Self, ApiError> {
        let mut fields = BTreeMap::new();
        for field in text.split('&').filter(|field| !field.is_empty()) {
            let (name, value) = field.split_once('=').unwrap_or((field, ""));
            let Some(name) = names.iter().copied().find(|known| *known == name && !fields.contains_key(known)) else {
                return Err(bad_input(format!(
                    "unknown or repeated parameter {:?}; this page accepts {names:?}",
                    excerpt(name)
                )));
            };
            fields.insert(name, path::decode(&value.replace('+', " "), name)?);
        }
        Ok(Self(fields))
    }

    pub(super) fn bytes(&self, name: &str) -> Bytes {
        self.0.get(name).cloned().unwrap_or_default()
    }

    pub(super) fn text(&self, name: &str) -> Result<String, ApiError> {
        String::from_utf8(self.bytes(name).into()).map_err(|_| bad_input(format!("invalid {name}; use UTF-8")))
    }

    pub(super) fn parsed<T: FromStr<Err: Display>>(&self, name: &str) -> Result<Option<T>, ApiError> {
        let text = self.text(name)?;
        (!text.is_empty())
            .then(|| text.parse::<T>())
            .transpose()
            .map_err(|error| bad_input(format!("invalid {name}: {error}")))
    }
}

/// A link to a page of the console.
#[derive(Debug, Clone)]
pub(super) struct Link(String);

impl Link {
    pub(super) fn to(page: &str) -> Self {
        Self(format!("{ROOT}/{page}"))
    }

    /// Returns the link with another parameter, unless its value is empty.
    pub(super) fn with(&self, name: &str, value: impl AsRef<[u8]>) -> Self {
        let separator = if self.0.contains('?') { '&' } else { '?' };
        match value.as_ref() {
            [] => self.clone(),
            value => Self(format!("{self}{separator}{name}={}", percent_encode(value, RESERVED))),
        }
    }
}

impl Display for Link {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_carry_any_bytes_and_malformed_queries_are_rejected() {
        let key: Vec<u8> = (0..=255).collect();
        let link = Link::to("item").with("key", &key).to_string();
        assert_eq!(Query::parse(link.split_once('?').unwrap().1, &["key"]).unwrap().bytes("key"), key);
        assert!(["kye=1", "key=1&key=2", "key=%zz"].iter().all(|text| Query::parse(text, &["key"]).is_err()));
    }
}
