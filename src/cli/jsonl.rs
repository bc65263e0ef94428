//! One line of an import or export: a version of an item as JSON.
//!
//! ```json
//! {"table":"default","key":"alice","value":"bread"}
//! {"table":"t","key_base64":"/wA=","sort":"2024","value":"a","context":"AQE..","dot":"00..:1","written_at":"2024-.."}
//! {"table":"sessions","key":"5f1c","value":"alice","expires_at":"2026-11-25T09:00:00.000Z"}
//! {"table":"sessions","key":"root","value":"carol","expires_at":null}
//! ```
//!
//! `table` and `sort` may be left out, and each of `key`, `sort` and `value` has a twin in base64 for what is not
//! UTF-8. An item with siblings is one line for each, next to each other, with the same `context`; that is how an
//! import knows to put them back side by side. `dot` and `written_at` are for people, and ignored on the way in.
//! `expires_at` is when the value is over; with null it never is, whatever the table says to which it is imported. Only
//! a line that leaves it out, as people write them, has that table's time.

use std::borrow::Cow;
use std::time::UNIX_EPOCH;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use quorate_client::Versions;
use quorate_protocol::types::limits::VALUE_BYTES_MAX;
use quorate_protocol::types::{Address, TableName, WallTime};
use serde::{Deserialize, Deserializer, Serialize};

use super::address::from_base64;
use super::output;

/// The fields as they stand in a file.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Raw<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    table: Text<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Text<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Text<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sort: Text<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sort_base64: Text<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Text<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Text<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    context: Text<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    dot: Text<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    written_at: Text<'a>,
    #[serde(default, skip_serializing_if = "EndText::is_unsaid", deserialize_with = "said")]
    expires_at: EndText,
}

/// When a value is over, as it stands in a file.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
#[serde(untagged)]
enum EndText {
    /// Nothing stands there.
    #[default]
    #[serde(skip)]
    Unsaid,
    /// Null.
    Never,
    At(String),
}

impl EndText {
    fn is_unsaid(&self) -> bool {
        *self == Self::Unsaid
    }
}

fn said<'de, D: Deserializer<'de>>(from: D) -> Result<EndText, D::Error> {
    Ok(Option::deserialize(from)?.map_or(EndText::Never, EndText::At))
}

/// When a value is over that is imported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    /// As its table says.
    OfTable,
    Never,
    At(WallTime),
}

/// A field, if it is there. What is written is not copied for it.
type Text<'a> = Option<Cow<'a, str>>;

/// A line, within all limits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Line {
    pub(super) address: Address,
    pub(super) value: Bytes,
    /// What siblings have in common.
    pub(super) context: Option<String>,
    pub(super) end: End,
}

impl Line {
    /// Reads a line; `table` is for lines that name none. The error is a reason for people.
    pub(super) fn parse(text: &[u8], table: &TableName) -> Result<Self, String> {
        let raw: Raw = serde_json::from_slice(text).map_err(|error| {
            // It is one line of its own to the parser.
            error.to_string().replace("line 1 column", "column")
        })?;
        let key = one_of("key", raw.key, raw.key_base64)?.ok_or("there is no \"key\" or \"key_base64\"")?;
        let sort = one_of("sort", raw.sort, raw.sort_base64)?.unwrap_or_default();
        let value = one_of("value", raw.value, raw.value_base64)?.ok_or("there is no \"value\" or \"value_base64\"")?;
        if value.len() > VALUE_BYTES_MAX {
            return Err(format!("the value has {} bytes; the limit is {VALUE_BYTES_MAX}", value.len()));
        }
        let table = raw.table.map_or_else(|| table.as_bytes().clone(), |name| name.into_owned().into());
        let address = Address::new(table, key, sort).map_err(|error| error.to_string())?;
        let end = match raw.expires_at {
            EndText::Unsaid => End::OfTable,
            EndText::Never => End::Never,
            EndText::At(text) => End::At(moment(&text)?),
        };
        Ok(Self { address, value, context: raw.context.map(Cow::into_owned), end })
    }

    /// Whether the two are siblings of one item.
    pub(super) fn is_sibling_of(&self, other: &Self) -> bool {
        self.context.is_some() && self.context == other.context && self.address == other.address
    }
}

/// A time as `export` writes it.
fn moment(text: &str) -> Result<WallTime, String> {
    let wrong = || format!("\"expires_at\" is no time: {text:?}; write it as 2026-11-25T09:00:00Z");
    let at = humantime::parse_rfc3339(text).map_err(|_| wrong())?;
    let since = at.duration_since(UNIX_EPOCH).map_err(|_| wrong())?;
    u64::try_from(since.as_millis()).map(WallTime::from_millis).map_err(|_| wrong())
}

/// A field or its twin in base64.
fn one_of(name: &str, text: Text<'_>, base64: Text<'_>) -> Result<Option<Bytes>, String> {
    match (text, base64) {
        (Some(_), Some(_)) => Err(format!("there are both \"{name}\" and \"{name}_base64\"; keep one")),
        (Some(text), None) => Ok(Some(text.into_owned().into())),
        (None, Some(text)) => from_base64(&text).map(Some).ok_or_else(|| format!("\"{name}_base64\" is not base64")),
        (None, None) => Ok(None),
    }
}

/// The lines of an item, one for each version, each with its newline.
pub(super) fn lines_of(address: &Address, read: &Versions) -> Result<String, serde_json::Error> {
    let mut out = String::new();
    let has_siblings = read.values.len() > 1;
    // An import stamps them anew, one after the other, and records, cells and objects go by the latest.
    let mut values: Vec<_> = read.values.iter().collect();
    values.sort_by_key(|value| (value.hlc, value.dot));
    for value in values {
        let mut raw = Raw { table: Some(address.table().as_str().into()), ..Raw::default() };
        (raw.key, raw.key_base64) = as_text(address.key());
        if !address.sort().is_empty() {
            (raw.sort, raw.sort_base64) = as_text(address.sort());
        }
        (raw.value, raw.value_base64) = as_text(&value.bytes);
        raw.expires_at = value.expires_at.map_or(EndText::Never, |end| EndText::At(output::time(end)));
        if has_siblings {
            raw.context = Some(read.context.to_string().into());
            raw.dot = Some(value.dot.to_string().into());
            raw.written_at = Some(output::time(value.written_at).into());
        }
        out.push_str(&serde_json::to_string(&raw)?);
        out.push('\n');
    }
    Ok(out)
}

/// Text, or base64 of what is none.
fn as_text(bytes: &[u8]) -> (Text<'_>, Text<'_>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text.into()), None),
        Err(_) => (None, Some(STANDARD.encode(bytes).into())),
    }
}

#[cfg(test)]
mod tests;
