//! JSON representation of bytes and times. Valid UTF-8 becomes a string, other bytes become `{"base64": "/wA="}`, and
//! times use RFC 3339.

use std::time::{Duration, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use quorate_protocol::types::WallTime;
use serde_json::{Value, json};

/// The last millisecond of the year 9999, the latest time with a four-digit year.
const MILLIS_MAX: u64 = 253_402_300_799_999;

/// The JSON key that marks a value as base64-encoded.
const BASE64: &str = "base64";

/// The error for a JSON value that is neither a string nor a valid `{"base64": ".."}` object.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0} is neither a string nor {{\"base64\": \"..\"}}; write numbers and other values as strings, such as \"7\"")]
pub struct JsonBytesError(String);

/// Encodes bytes as a JSON string if they are valid UTF-8, and as `{"base64": ".."}` otherwise.
#[must_use]
pub fn to_json(bytes: &[u8]) -> Value {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.into(),
        Err(_) => json!({ BASE64: STANDARD.encode(bytes) }),
    }
}

/// Formats a time as RFC 3339 in UTC, such as `2026-11-25T10:00:04.000Z`.
#[must_use]
pub fn format_time(at: WallTime) -> String {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(at.as_millis().min(MILLIS_MAX))).to_string()
}

/// Decodes bytes from a JSON string or a `{"base64": ".."}` object. Fails for any other value.
pub fn from_json(value: &Value) -> Result<Bytes, JsonBytesError> {
    let decoded = match value {
        Value::String(text) => Some(Bytes::copy_from_slice(text.as_bytes())),
        Value::Object(fields) if fields.len() == 1 => {
            let text = fields.get(BASE64).and_then(Value::as_str);
            text.and_then(|text| STANDARD.decode(text).ok()).map(Bytes::from)
        }
        _ => None,
    };
    decoded.ok_or_else(|| JsonBytesError(value.to_string().chars().take(64).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_round_trip_and_other_json_is_rejected() {
        for bytes in [&b""[..], b"text", "gr\u{fc}n".as_bytes(), b"\xff\x00"] {
            assert_eq!(from_json(&to_json(bytes)).unwrap(), bytes);
        }
        assert_eq!(to_json(b"\xff\x00"), json!({"base64": "/wA="}));
        for invalid in [json!(7), json!(null), json!(["a"]), json!({"base64": "%"}), json!({"base64": "", "x": ""})] {
            let error = from_json(&invalid).unwrap_err().to_string();
            assert!(error.contains("neither a string nor"), "{error}");
        }
    }

    /// Timestamps come from peers and can have any value.
    #[test]
    fn times_after_year_9999_are_clamped() {
        assert_eq!(format_time(WallTime::from_millis(1_753_000_000_123)), "2025-07-20T08:26:40.123Z");
        assert_eq!(format_time(WallTime::from_millis(MILLIS_MAX)), "9999-12-31T23:59:59.999Z");
        assert_eq!(format_time(WallTime::from_millis(u64::MAX)), "9999-12-31T23:59:59.999Z");
    }
}
