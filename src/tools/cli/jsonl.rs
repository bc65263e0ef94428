//! The line format of imports and exports: one JSON object per version of an item.
//!
//! ```json
//! {"table":"default","key":"alice","value":"bread"}
//! {"table":"t","key_base64":"/wA=","sort":"2024","value":"a","context":"AQE..","dot":"00..:1","written_at":"2024-.."}
//! {"table":"sessions","key":"5f1c","value":"alice","expires_at":"2026-11-25T09:00:00.000Z"}
//! {"table":"sessions","key":"root","value":"carol","expires_at":null}
//! ```
//!
//! - `table` and `sort` are optional. `key`, `sort` and `value` each have a `_base64` variant for data that is not
//!   UTF-8.
//! - Siblings are consecutive lines with the same `context`, and an import restores them as siblings. `dot` is only
//!   informative, and so is the `revision` that `quorate range` prints.
//! - An import preserves the write time, which consists of `written_at` and `write_counter`. The counter orders the
//!   writes of one millisecond and defaults to 0.
//! - `expires_at` is the expiry time. Null means that the value never expires. The TTL of the destination table applies
//!   only if the field is omitted.

pub(super) mod envelope;

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use quorate_client::{Revision, Versions};
use quorate_pki::text;
use quorate_protocol::types::limits::VALUE_BYTES_MAX;
use quorate_protocol::types::{Address, Hlc, TableName, WallTime};
use serde::{Deserialize, Deserializer, Serialize};

use super::address::from_base64;
use super::{output, timestamp};

/// The unvalidated JSON fields of one line of an import or export.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawLine<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    table: TextField<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: TextField<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: TextField<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sort: TextField<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sort_base64: TextField<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: TextField<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: TextField<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    context: TextField<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    dot: TextField<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: TextField<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    written_at: TextField<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    write_counter: Option<u16>,
    #[serde(default, skip_serializing_if = "RawExpiry::is_unspecified", deserialize_with = "deserialize_expiry")]
    expires_at: RawExpiry,
}

/// The unparsed `expires_at` JSON field of an imported or exported value. It distinguishes a missing field, which
/// selects the table's TTL, from null, which means no expiry.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
#[serde(untagged)]
enum RawExpiry {
    /// The JSON line has no `expires_at` field.
    #[default]
    #[serde(skip)]
    Unspecified,
    /// The `expires_at` field is null, so the value never expires.
    Never,
    At(String),
}

impl RawExpiry {
    fn is_unspecified(&self) -> bool {
        *self == Self::Unspecified
    }
}

fn deserialize_expiry<'de, D: Deserializer<'de>>(deserializer: D) -> Result<RawExpiry, D::Error> {
    Ok(Option::deserialize(deserializer)?.map_or(RawExpiry::Never, RawExpiry::At))
}

/// The choice of when an imported value expires: after the table's default TTL, never, or at a given time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ImportExpiry {
    /// The default TTL of the table applies.
    TableDefault,
    Never,
    At(WallTime),
}

/// An optional JSON string field that an export can borrow instead of copying.
type TextField<'a> = Option<Cow<'a, str>>;

/// A parsed and validated line of an import file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ItemLine {
    pub(super) address: Address,
    pub(super) value: Bytes,
    /// The exported causal context token. Consecutive lines of the same item with the same token are imported as
    /// siblings.
    pub(super) context: Option<String>,
    pub(super) expiry: ImportExpiry,
    pub(super) write_time: Option<Hlc>,
}

impl ItemLine {
    /// Parses one JSON line of an import file, using `table` if the line names no table. The error is a human-readable
    /// reason.
    pub(super) fn parse(line: &[u8], table: &TableName) -> Result<Self, String> {
        let line = text::decode(line).map_err(|error| error.to_string())?;
        let raw: RawLine = serde_json::from_str(&line).map_err(|error| {
            // Each line is parsed separately, so the parser's line number is always 1.
            let reason = error.to_string().replace("line 1 column", "column");
            if error.is_data() { reason } else { format!("{reason}; write one JSON object per line, and no array") }
        })?;
        let key = decode_field("key", raw.key, raw.key_base64)?.ok_or("missing field \"key\" or \"key_base64\"")?;
        let sort = decode_field("sort", raw.sort, raw.sort_base64)?.unwrap_or_default();
        let value =
            decode_field("value", raw.value, raw.value_base64)?.ok_or("missing field \"value\" or \"value_base64\"")?;
        if value.len() > VALUE_BYTES_MAX {
            return Err(format!("the value has {} bytes; the limit is {VALUE_BYTES_MAX}", value.len()));
        }
        let table = raw.table.map_or_else(|| table.as_bytes().clone(), |name| name.into_owned().into());
        let address = Address::new(table, key, sort).map_err(|error| error.to_string())?;
        let expiry = match raw.expires_at {
            RawExpiry::Unspecified => ImportExpiry::TableDefault,
            RawExpiry::Never => ImportExpiry::Never,
            RawExpiry::At(text) => ImportExpiry::At(parse_time("expires_at", &text)?),
        };
        let write_time = match (raw.written_at, raw.write_counter) {
            (Some(text), counter) => Some(parse_write_time(&text, counter.unwrap_or(0))?),
            (None, Some(_)) => return Err("\"write_counter\" requires \"written_at\"".to_owned()),
            (None, None) => None,
        };
        Ok(Self { address, value, context: raw.context.map(Cow::into_owned), expiry, write_time })
    }

    /// Returns whether two lines of an import file hold concurrent versions (siblings) of the same item.
    pub(super) fn is_sibling_of(&self, other: &Self) -> bool {
        self.context.is_some() && self.context == other.context && self.address == other.address
    }
}

fn parse_write_time(text: &str, counter: u16) -> Result<Hlc, String> {
    match Hlc::from_bits(Hlc::at(parse_time("written_at", text)?).to_bits() | u64::from(counter)) {
        Hlc::ZERO => Err("\"written_at\" must be after 1970-01-01T00:00:00Z; correct it or omit it".to_owned()),
        time => Ok(time),
    }
}

/// Parses the RFC 3339 timestamp in the field `name`.
fn parse_time(name: &str, text: &str) -> Result<WallTime, String> {
    timestamp::parse_wall_time(text).map_err(|error| format!("invalid time {text:?} in \"{name}\"; {error}"))
}

/// Returns the bytes of a text field or of its `_base64` variant. Fails if both are present.
fn decode_field(name: &str, text: TextField<'_>, base64: TextField<'_>) -> Result<Option<Bytes>, String> {
    match (text, base64) {
        (Some(_), Some(_)) => Err(format!("cannot use both \"{name}\" and \"{name}_base64\"; remove one")),
        (Some(text), None) => Ok(Some(text.into_owned().into())),
        (None, Some(text)) => {
            from_base64(&text).map(Some).ok_or_else(|| format!("\"{name}_base64\" is not valid base64"))
        }
        (None, None) => Ok(None),
    }
}

/// Encodes an item as one newline-terminated JSON line per version.
pub(super) fn encode_lines(address: &Address, read: &Versions) -> Result<String, serde_json::Error> {
    encode_lines_with_revision(address, read, None)
}

/// Like [`encode_lines`], but with the item's revision. An export omits it, because an import cannot restore it.
pub(super) fn encode_lines_with_revision(
    address: &Address,
    read: &Versions,
    revision: Option<Revision>,
) -> Result<String, serde_json::Error> {
    let mut out = String::new();
    let has_siblings = read.values.len() > 1;
    let mut values: Vec<_> = read.values.iter().collect();
    values.sort_by_key(|value| (value.hlc, value.dot));
    let mut write_time = Hlc::ZERO;
    for value in values {
        // The data models break ties by dot, and an import assigns new dots. Distinct times keep the order.
        write_time = value.hlc.max(write_time.tick(WallTime::default()));
        let mut raw = RawLine { table: Some(address.table().as_str().into()), ..RawLine::default() };
        (raw.key, raw.key_base64) = encode_field(address.key());
        if !address.sort().is_empty() {
            (raw.sort, raw.sort_base64) = encode_field(address.sort());
        }
        (raw.value, raw.value_base64) = encode_field(&value.bytes);
        raw.expires_at = value.expires_at.map_or(RawExpiry::Never, |expiry| RawExpiry::At(output::format_time(expiry)));
        raw.revision = revision.map(|revision| revision.to_string().into());
        if has_siblings {
            raw.context = Some(read.context.to_string().into());
            raw.dot = Some(value.dot.to_string().into());
        }
        raw.written_at = Some(output::format_time(write_time.wall_time()).into());
        let [.., high, low] = write_time.to_bits().to_be_bytes();
        raw.write_counter = Some(u16::from_be_bytes([high, low])).filter(|counter| *counter > 0);
        out.push_str(&serde_json::to_string(&raw)?);
        out.push('\n');
    }
    Ok(out)
}

/// Encodes bytes for a JSON export. Returns `(text, base64)` with exactly one element set: `text` if the bytes are
/// valid UTF-8, and `base64` otherwise.
fn encode_field(bytes: &[u8]) -> (TextField<'_>, TextField<'_>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text.into()), None),
        Err(_) => (None, Some(STANDARD.encode(bytes).into())),
    }
}

#[cfg(test)]
mod tests;
