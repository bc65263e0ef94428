//! Which of two writes is the later one, where a model has to choose.

use bytes::Bytes;
use quorate_protocol::types::{Hlc, WallTime};
use quorate_protocol::version::{Dot, Version};

/// What a write has left in an item, as a model reads it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StampedValue<'a> {
    /// Of the write.
    pub stamp: WriteStamp,
    /// When the value is over, if ever.
    pub expires_at: Option<WallTime>,
    /// What was written.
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

/// One that is never over.
impl<'a> From<(WriteStamp, &'a Bytes)> for StampedValue<'a> {
    fn from((stamp, value): (WriteStamp, &'a Bytes)) -> Self {
        Self { stamp, expires_at: None, value, is_imported: false }
    }
}

/// The write time and the dot of a write. No two writes of an item have the same stamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriteStamp {
    /// The coordinator's timestamp, or the original one if the write was imported.
    pub hlc: Hlc,
    /// Its name in the cluster.
    pub dot: Dot,
}

impl WriteStamp {
    /// Of the write that left this version.
    #[must_use]
    pub fn from_version(version: &Version) -> Self {
        Self { hlc: version.write_time(), dot: version.dot }
    }

    /// The stamp of a write that had seen others, the latest of which was `seen`. It is above that one, even where a
    /// clock was wrong.
    #[must_use]
    pub(crate) fn advance_past(self, seen: Hlc) -> Self {
        match seen {
            Hlc::ZERO => self,
            seen => Self { hlc: self.hlc.max(seen.tick(WallTime::from_millis(0))), ..self },
        }
    }
}
