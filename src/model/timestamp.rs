//! Which of two writes is the later one, where a model has to choose.

use bytes::Bytes;
use quorate_protocol::types::{Hlc, WallTime};
use quorate_protocol::version::{Dot, Version};

/// What a write has left in an item, as a model reads it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry<'a> {
    /// Of the write.
    pub stamp: Stamp,
    /// When the value is over, if ever.
    pub expires_at: Option<WallTime>,
    /// What was written.
    pub value: &'a Bytes,
}

impl<'a> From<&'a Version> for Entry<'a> {
    fn from(version: &'a Version) -> Self {
        Self { stamp: Stamp::of(version), expires_at: version.expires_at.moment(), value: &version.value }
    }
}

/// One that is never over.
impl<'a> From<(Stamp, &'a Bytes)> for Entry<'a> {
    fn from((stamp, value): (Stamp, &'a Bytes)) -> Self {
        Self { stamp, expires_at: None, value }
    }
}

/// When a write was coordinated, and its name: no two writes have the same, and nobody's client made it up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Stamp {
    /// By its coordinator's clock, above everything that the coordinator knew of the item.
    pub hlc: Hlc,
    /// Its name in the cluster.
    pub dot: Dot,
}

impl Stamp {
    /// Of the write that left this version.
    #[must_use]
    pub const fn of(version: &Version) -> Self {
        Self { hlc: version.hlc, dot: version.dot }
    }

    /// The stamp of a write that had seen others, the latest of which was `seen`. It is above that one, even where a
    /// clock was wrong.
    #[must_use]
    pub(crate) fn above(self, seen: Hlc) -> Self {
        match seen {
            Hlc::ZERO => self,
            seen => Self { hlc: self.hlc.max(seen.tick(WallTime::from_millis(0))), ..self },
        }
    }
}
