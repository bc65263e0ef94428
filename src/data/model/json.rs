//! JSON representation of bytes and times. Valid UTF-8 becomes a string, other bytes become `{"base64": "/wA="}`, and
//! times use RFC 3339.

use std::time::{Duration, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate_protocol::types::WallTime;
use serde_json::{Value, json};

/// The last millisecond of the year 9999, the latest time with a four-digit year.
const MILLIS_MAX: u64 = 253_402_300_799_999;

/// Encodes bytes as a JSON string if they are valid UTF-8, and as `{"base64": ".."}` otherwise.
#[must_use]
pub fn to_json(bytes: &[u8]) -> Value {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.into(),
        Err(_) => json!({ "base64": STANDARD.encode(bytes) }),
    }
}

/// Formats a time as RFC 3339 in UTC, such as `2026-11-25T10:00:04.000Z`.
#[must_use]
pub fn format_time(at: WallTime) -> String {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(at.as_millis().min(MILLIS_MAX))).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_invalid_utf8_is_encoded_as_base64() {
        assert_eq!(to_json("gr\u{fc}n".as_bytes()), "gr\u{fc}n");
        assert_eq!(to_json(b"\xff\x00"), json!({"base64": "/wA="}));
    }

    /// Timestamps come from peers and can have any value.
    #[test]
    fn times_after_year_9999_are_clamped() {
        assert_eq!(format_time(WallTime::from_millis(1_753_000_000_123)), "2025-07-20T08:26:40.123Z");
        assert_eq!(format_time(WallTime::from_millis(MILLIS_MAX)), "9999-12-31T23:59:59.999Z");
        assert_eq!(format_time(WallTime::from_millis(u64::MAX)), "9999-12-31T23:59:59.999Z");
    }
}
