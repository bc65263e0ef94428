//! A total order of writes, for data models that must choose the later of two.

use bytes::Bytes;
use quorate_protocol::types::{Hlc, WallTime};
use quorate_protocol::version::{Dot, Version};
use xxhash_rust::xxh3::xxh3_64;

/// One sibling's value with its write time, unique ID and expiry, from which attribute maps and wide-column cells are
/// decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StampedValue<'a> {
    /// The timestamp and unique ID of the write that stored the value.
    pub stamp: WriteStamp,
    /// The time at which the value expires, if it has a TTL.
    pub expires_at: Option<WallTime>,
    /// Whether a restore or an import has stored the value, with its original timestamp.
    pub is_restored: bool,
    /// The stored bytes.
    pub value: &'a Bytes,
}

impl<'a> From<&'a Version> for StampedValue<'a> {
    fn from(version: &'a Version) -> Self {
        Self {
            stamp: WriteStamp::new(version.write_time(), version.dot, &version.value),
            expires_at: version.lifetime.expires_at.time(),
            is_restored: version.origin.preserved_time.is_some(),
            value: &version.value,
        }
    }
}

/// Combines a value with the timestamp and ID of its write. The value never expires.
impl<'a> From<(WriteStamp, &'a Bytes)> for StampedValue<'a> {
    fn from((stamp, value): (WriteStamp, &'a Bytes)) -> Self {
        Self { stamp, expires_at: None, is_restored: false, value }
    }
}

/// Orders the writes of an item for conflict resolution: by timestamp, then by a hash of the value, and then by dot.
///
/// A restore keeps timestamps and values but assigns new dots, so the dot must not decide between different values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriteStamp {
    /// The version's timestamp, or the original one if the write was imported.
    pub hlc: Hlc,
    /// A hash of the written value, which breaks ties between equal timestamps.
    pub value_hash: u32,
    /// The write's unique identifier.
    pub dot: Dot,
}

impl WriteStamp {
    /// Returns the stamp of the write that stored `value`.
    #[must_use]
    pub fn new(hlc: Hlc, dot: Dot, value: &[u8]) -> Self {
        Self { hlc, value_hash: (xxh3_64(value) >> 32) as u32, dot }
    }

    /// Returns a copy whose write timestamp is later than `seen`, the latest timestamp that the writer had read. This
    /// preserves causal order even if a clock was wrong.
    #[must_use]
    pub(crate) fn advance_past(self, seen: Hlc) -> Self {
        match seen {
            Hlc::ZERO => self,
            seen => Self { hlc: self.hlc.max(seen.tick(WallTime::from_millis(0))), ..self },
        }
    }
}
