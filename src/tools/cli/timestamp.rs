//! Parsing of the points in time that arguments and imported files contain.

use std::time::Duration;

use chrono::{DateTime, Datelike as _};
use quorate_protocol::types::WallTime;

/// The error for text that is not an ISO 8601 time from 1970 to 9999. A time without a zone would be ambiguous.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("use a time from 1970 to 9999 with a zone, such as 2030-01-31T12:00:00Z or 2030-01-31T13:00:00+01:00")]
pub(super) struct InvalidTime;

/// The forms of a time. `%#z` is `Z`, or an offset whose colon and minutes are optional, as PostgreSQL writes it.
const FORMATS: [&str; 4] = ["%FT%T%.f%#z", "%F %T%.f%#z", "%FT%R%#z", "%F %R%#z"];

/// Parses an ISO 8601 time with a zone, and returns the time since the Unix epoch.
pub(super) fn parse(text: &str) -> Result<Duration, InvalidTime> {
    match FORMATS.iter().find_map(|format| DateTime::parse_from_str(text, format).ok()).map(|time| time.to_utc()) {
        Some(time) if time.year() <= 9999 => (time - DateTime::UNIX_EPOCH).to_std().map_err(|_| InvalidTime),
        _ => Err(InvalidTime),
    }
}

/// Like [`parse`], in whole milliseconds.
pub(super) fn parse_wall_time(text: &str) -> Result<WallTime, InvalidTime> {
    u64::try_from(parse(text)?.as_millis()).map(WallTime::from_millis).map_err(|_| InvalidTime)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_are_subtracted_and_times_without_a_zone_are_refused() {
        for text in ["1970-01-01T01:00:00.5Z", "1970-01-01 02:30:00.500+01:30", "1969-12-31T23:00:00.5-0200"] {
            assert_eq!(parse(text), Ok(Duration::from_millis(3_600_500)), "{text}");
        }
        for text in ["1970-01-01 01:00:00+00", "1970-01-01T02:00+01:00", "1970-01-01 01:00Z"] {
            assert_eq!(parse(text), Ok(Duration::from_hours(1)), "{text}");
        }
        for text in ["2030-01-31T12:00:00", "2030-01-31", "1970-01-01T00:00:00+01:00", "+12030-01-31T12:00:00Z"] {
            assert_eq!(parse(text), Err(InvalidTime), "{text}");
        }
    }
}
