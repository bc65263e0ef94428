//! Bytes in JSON: text as it is, and what is none as `{"base64": "/wA="}`. Times as people read them.

use std::time::{Duration, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use quorate_protocol::types::WallTime;
use serde_json::{Value, json};

/// The last millisecond of the year 9999: what stands in four digits.
const MILLIS_MAX: u64 = 253_402_300_799_999;

/// The name that says that the text beside it is base64.
const BASE64: &str = "base64";

/// What JSON does not stand for. Whose fault: the caller's. Nothing was done.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0} is neither text nor {{\"base64\": \"..\"}}; write numbers and all else as text, such as \"7\"")]
pub struct JsonBytesError(String);

/// Bytes as JSON.
#[must_use]
pub fn to_json(bytes: &[u8]) -> Value {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.into(),
        Err(_) => json!({ BASE64: STANDARD.encode(bytes) }),
    }
}

/// A moment in UTC, such as `2026-11-25T10:00:04.000Z`.
#[must_use]
pub fn format_time(at: WallTime) -> String {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(at.as_millis().min(MILLIS_MAX))).to_string()
}

/// The bytes that a JSON value stands for.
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
    fn bytes_come_back_from_their_json_and_nothing_else_is_taken_for_them() {
        for bytes in [&b""[..], b"text", "gr\u{fc}n".as_bytes(), b"\xff\x00"] {
            assert_eq!(from_json(&to_json(bytes)).unwrap(), bytes);
        }
        assert_eq!(to_json(b"\xff\x00"), json!({"base64": "/wA="}));
        for invalid in [json!(7), json!(null), json!(["a"]), json!({"base64": "%"}), json!({"base64": "", "x": ""})] {
            let error = from_json(&invalid).unwrap_err().to_string();
            assert!(error.contains("neither text nor"), "{error}");
        }
    }

    /// A stamp is a peer's word, and may be anything.
    #[test]
    fn times_beyond_the_calendar_are_shown_as_its_end() {
        assert_eq!(format_time(WallTime::from_millis(1_753_000_000_123)), "2025-07-20T08:26:40.123Z");
        assert_eq!(format_time(WallTime::from_millis(MILLIS_MAX)), "9999-12-31T23:59:59.999Z");
        assert_eq!(format_time(WallTime::from_millis(u64::MAX)), "9999-12-31T23:59:59.999Z");
    }
}
