//! A total order of writes, for data models that must choose the later of two.

use bytes::Bytes;
use quorate_protocol::types::{Hlc, WallTime};
use quorate_protocol::version::{Dot, Version};

/// One sibling's value with its write time, unique ID and expiry, from which attribute maps and wide-column cells are
/// decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StampedValue<'a> {
    /// The timestamp and unique ID of the write that stored the value.
    pub stamp: WriteStamp,
    /// The time at which the value expires, if it has a TTL.
    pub expires_at: Option<WallTime>,
    /// The stored bytes.
    pub value: &'a Bytes,
    /// Whether an import restored the value.
    pub is_imported: bool,
}

impl<'a> From<&'a Version> for StampedValue<'a> {
    fn from(version: &'a Version) -> Self {
        Self {
            stamp: WriteStamp::from_version(version),
            expires_at: version.expires_at.time(),
            value: &version.value,
            is_imported: version.preserved_time.is_some(),
        }
    }
}

/// Combines a value with the timestamp and ID of its write. The value never expires.
impl<'a> From<(WriteStamp, &'a Bytes)> for StampedValue<'a> {
    fn from((stamp, value): (WriteStamp, &'a Bytes)) -> Self {
        Self { stamp, expires_at: None, value, is_imported: false }
    }
}

/// Orders the writes of an item for conflict resolution: by timestamp, and then by unique version ID, so that no two
/// writes tie.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriteStamp {
    /// The coordinator's timestamp, or the original one if the write was imported.
    pub hlc: Hlc,
    /// The write's unique identifier, which breaks ties between equal timestamps.
    pub dot: Dot,
}

impl WriteStamp {
    /// Returns the timestamp and unique ID of the write that created `version`.
    #[must_use]
    pub fn from_version(version: &Version) -> Self {
        Self { hlc: version.write_time(), dot: version.dot }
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
