//! The conditions, changes and outcomes of writes to a linearizable item.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use bytes::Bytes;

use crate::types::{Expiry, Hlc};

/// The number that identifies one state of a linearizable item. It serves as an `ETag` and as a fencing token.
///
/// Every applied write has a higher revision than the item had before, also across deletes. An absent item has a
/// revision too. Equal revisions prove that nothing was written in between. The converse holds only for present items:
/// the revision of an absent item also changes when tombstones are purged.
///
/// The text form is a decimal number, which may exceed the precision of a JSON number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Revision(u64);

/// A failure to parse a [`Revision`]. Holds the start of the input.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid revision {0:?}; use the decimal number that a read or a write of the item returned")]
pub struct RevisionError(String);

impl Revision {
    /// The highest floor that a write may request. It is the revision that a clock in the year 6429 would assign, and
    /// leaves room for 2^63 more writes.
    pub const FLOOR_MAX: Self = Self(u64::MAX / 2);

    raw_conversions!(new, as_u64, u64);

    /// Returns the 8 bytes that replies for a linearizable item carry in place of a context token.
    #[must_use]
    pub fn to_token(self) -> Bytes {
        Bytes::copy_from_slice(&self.0.to_be_bytes())
    }

    /// Decodes the result of [`Revision::to_token`]. Returns `None` for a context token, which is always longer.
    pub fn from_token(token: &[u8]) -> Option<Self> {
        token.try_into().ok().map(u64::from_be_bytes).map(Self)
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for Revision {
    type Err = RevisionError;

    fn from_str(text: &str) -> Result<Self, RevisionError> {
        match text.parse() {
            Ok(number) if !text.starts_with('+') => Ok(Self(number)),
            _ => Err(RevisionError(text.chars().take(32).collect())),
        }
    }
}

/// The state that an item must have for a write to apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Condition {
    /// Any state.
    #[default]
    None,
    /// The item has no value: it was never written, was deleted or has expired.
    Absent,
    /// The item has a value.
    Present,
    /// The item, whether present or absent, has exactly this revision.
    Revision(Revision),
}

/// The effect of a write whose [`Condition`] holds.
///
/// An expiry may be [`Expiry::relative`], and [`Expiry::NEVER`] selects the table's default TTL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Replace the value.
    Put {
        /// The new value.
        value: Bytes,
        /// The expiry of the new value.
        expires_at: Expiry,
        /// The time of the original write, for an import. It has no effect on the revision.
        preserved_time: Option<Hlc>,
    },
    /// Remove the value. The revision rises even if the item was absent.
    Delete,
    /// Add to a value that is a signed 64-bit integer in decimal. An absent item counts as 0.
    Add {
        /// The number to add.
        delta: i64,
        /// The range in which the sum must lie.
        bounds: RangeInclusive<i64>,
        /// The expiry of the counter if this write creates it. An existing counter keeps its expiry.
        expires_at: Expiry,
    },
    /// Settle an earlier write with the same write ID: return its outcome, or ensure that it never applies.
    Resolve,
}

impl Change {
    /// Creates a put with the table's default TTL.
    pub fn put(value: impl Into<Bytes>) -> Self {
        Self::Put { value: value.into(), expires_at: Expiry::NEVER, preserved_time: None }
    }

    /// Creates an addition with the table's default TTL that is bounded only by the range of an `i64`.
    #[must_use]
    pub const fn add(delta: i64) -> Self {
        Self::Add { delta, bounds: i64::MIN..=i64::MAX, expires_at: Expiry::NEVER }
    }

    /// Returns the value of a put.
    pub const fn value(&self) -> Option<&Bytes> {
        if let Self::Put { value, .. } = self { Some(value) } else { None }
    }
}

/// The final outcome of a write. Every attempt with the same write ID gets the same outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// The put or delete was applied.
    Applied,
    /// The addition was applied, with this sum.
    Added(i64),
    /// The condition did not hold.
    ConditionFailed,
    /// The addition was not applied, because the value is not a decimal integer.
    NotANumber,
    /// The addition was not applied, because the sum would be out of bounds.
    OutOfBounds,
    /// A [`Change::Resolve`] came first, so the write was not applied and never will be.
    Canceled,
}

impl Outcome {
    /// Returns whether the write changed the item.
    #[must_use]
    pub const fn is_applied(self) -> bool {
        matches!(self, Self::Applied | Self::Added(_))
    }

    /// Returns the wire and disk encoding: a tag and the sum.
    pub(crate) const fn to_parts(self) -> (u8, i64) {
        match self {
            Self::Applied => (1, 0),
            Self::Added(sum) => (2, sum),
            Self::ConditionFailed => (3, 0),
            Self::NotANumber => (4, 0),
            Self::OutOfBounds => (5, 0),
            Self::Canceled => (6, 0),
        }
    }

    pub(crate) const fn from_parts(tag: u8, sum: i64) -> Option<Self> {
        Some(match (tag, sum) {
            (1, 0) => Self::Applied,
            (2, _) => Self::Added(sum),
            (3, 0) => Self::ConditionFailed,
            (4, 0) => Self::NotANumber,
            (5, 0) => Self::OutOfBounds,
            (6, 0) => Self::Canceled,
            _ => return None,
        })
    }
}
