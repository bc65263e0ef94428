//! Human-readable sizes and durations, such as `"4 MiB"` and `"500ms"`.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::de::{self, Deserialize, Deserializer, Visitor};

/// The binary size units, largest first. Decimal units such as `MB` are rejected because they are ambiguous.
const UNITS: [(&str, u64); 5] = [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("B", 1)];

/// The longest duration, about 1,000 years. Adding it to any clock cannot overflow.
const DURATION_MAX: Duration = Duration::from_secs(1_000 * 366 * 86_400);
/// A limit on the sum of the numbers in a duration of several parts. Even as years, they fit into a [`Duration`].
const DURATION_PARTS_MAX: u64 = 100_000_000_000;

/// An error in parsing a duration such as `"1h 30m"`.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum DurationError {
    /// The text is not a sequence of numbers with units.
    #[error(transparent)]
    InvalidFormat(#[from] humantime::DurationError),
    /// The duration is too long for any purpose.
    #[error("the duration is over 1,000 years")]
    OutOfRange,
}

/// Parses a duration from a file or an argument.
///
/// # Errors
/// Fails if the text is invalid, or the duration is over 1,000 years.
pub fn parse_duration(text: &str) -> Result<Duration, DurationError> {
    // humantime ignores spaces inside a number, and panics if the parts add up to exactly 2^64 seconds.
    let compact: String = text.split_whitespace().collect();
    let numbers: Vec<u64> =
        compact.split(|c: char| !c.is_ascii_digit()).filter_map(|digits| digits.parse().ok()).collect();
    if numbers.len() > 1 && numbers.into_iter().fold(0, u64::saturating_add) > DURATION_PARTS_MAX {
        return Err(humantime::DurationError::NumberOverflow.into());
    }
    let duration = humantime::parse_duration(text)?;
    if duration > DURATION_MAX { Err(DurationError::OutOfRange) } else { Ok(duration) }
}

/// A size in bytes, configured as an integer or as a string such as `"4 MiB"`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ByteSize(u64);

/// An error in parsing a size such as `"4 MiB"`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ByteSizeError {
    /// The size has no integer part or has an unknown unit.
    #[error("invalid size; expected an integer with an optional unit (B, KiB, MiB, GiB or TiB), such as \"4 MiB\"")]
    InvalidFormat,
    /// The size is negative or does not fit in 64 bits.
    #[error("size must be between 0 and 16777215 TiB")]
    OutOfRange,
}

impl ByteSize {
    /// Creates a size from a number of bytes.
    #[must_use]
    pub const fn new(bytes: u64) -> Self {
        Self(bytes)
    }

    /// Returns the size in bytes.
    #[must_use]
    pub const fn as_bytes(self) -> u64 {
        self.0
    }
}

/// Formats the size in the largest unit that divides it evenly, such as `4 MiB` or `1500 B`.
impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fits = |(_, size): &&(&str, u64)| self.0 != 0 && self.0.is_multiple_of(*size);
        match UNITS.iter().find(fits) {
            Some((unit, size)) => write!(f, "{} {unit}", self.0 / size),
            None => f.write_str("0 B"),
        }
    }
}

impl FromStr for ByteSize {
    type Err = ByteSizeError;

    fn from_str(text: &str) -> Result<Self, ByteSizeError> {
        let text = text.trim();
        let end = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
        let (number, unit) = text.split_at(end);
        let unit = match unit.trim() {
            "" => "B",
            unit => unit,
        };
        let size =
            UNITS.iter().find(|(name, _)| *name == unit).map(|(_, size)| *size).ok_or(ByteSizeError::InvalidFormat)?;
        if number.is_empty() {
            return Err(ByteSizeError::InvalidFormat);
        }
        let number: u64 = number.parse().map_err(|_| ByteSizeError::OutOfRange)?;
        number.checked_mul(size).map(Self).ok_or(ByteSizeError::OutOfRange)
    }
}

impl<'de> Deserialize<'de> for ByteSize {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        /// The serde parser for a size given as an integer or a string.
        struct ByteSizeVisitor;

        impl Visitor<'_> for ByteSizeVisitor {
            type Value = ByteSize;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a number of bytes or a string such as \"4 MiB\"")
            }

            fn visit_i64<E: de::Error>(self, value: i64) -> Result<ByteSize, E> {
                u64::try_from(value).map(ByteSize).map_err(|_| E::custom(ByteSizeError::OutOfRange))
            }

            fn visit_u64<E: de::Error>(self, value: u64) -> Result<ByteSize, E> {
                Ok(ByteSize(value))
            }

            fn visit_str<E: de::Error>(self, value: &str) -> Result<ByteSize, E> {
                value.parse().map_err(E::custom)
            }
        }

        deserializer.deserialize_any(ByteSizeVisitor)
    }
}

/// A duration that is configured as a string such as `"500ms"` or `"1m 30s"`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ConfigDuration(pub(crate) Duration);

impl<'de> Deserialize<'de> for ConfigDuration {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        /// The serde parser for a duration given as a string.
        struct DurationVisitor;

        impl Visitor<'_> for DurationVisitor {
            type Value = ConfigDuration;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a quoted duration, such as \"500ms\" or \"2s\"")
            }

            fn visit_str<E: de::Error>(self, value: &str) -> Result<ConfigDuration, E> {
                let parsed = parse_duration(value);
                parsed
                    .map(ConfigDuration)
                    .map_err(|e| E::custom(format!("{e}; use a duration such as \"500ms\" or \"2s\"")))
            }
        }

        deserializer.deserialize_any(DurationVisitor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: these made commands panic, in the parser or when they were added to a clock.
    #[test]
    fn absurd_durations_are_refused() {
        for text in ["18446744073709551615s 1000ms", "1844674407 3709551615s 1000ms", "500000000000y"] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
        assert_eq!(parse_duration("1h 30m"), Ok(Duration::from_secs(5_400)));
        assert_eq!(parse_duration("315360000000ms"), parse_duration("3650d"));
    }

    #[test]
    fn byte_sizes_parse_with_and_without_unit() {
        for (text, bytes) in [("4 MiB", 4 << 20), ("1GiB", 1 << 30), ("512", 512), (" 2 KiB ", 2048), ("7 B", 7)] {
            assert_eq!(text.parse(), Ok(ByteSize::new(bytes)), "{text}");
        }
    }

    #[test]
    fn byte_sizes_reject_decimal_units_fractions_signs_and_overflow() {
        for text in ["4 MB", "1.5 MiB", "-1", "", "MiB", "4 mib"] {
            assert_eq!(text.parse::<ByteSize>(), Err(ByteSizeError::InvalidFormat), "{text}");
        }
        for text in ["18446744073709551616", "17179869184 GiB"] {
            assert_eq!(text.parse::<ByteSize>(), Err(ByteSizeError::OutOfRange), "{text}");
        }
    }

    #[test]
    fn byte_sizes_print_in_the_largest_unit_that_divides_them() {
        for text in ["4 MiB", "1 GiB", "1500 B", "0 B", "3 KiB"] {
            assert_eq!(text.parse::<ByteSize>().unwrap().to_string(), text);
        }
    }
}
