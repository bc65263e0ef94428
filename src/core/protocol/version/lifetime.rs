//! The expiry of a version, and the touches that change it.
//!
//! A touch sets a new expiry without a new dot, so two copies of one version can differ. Each touch increments a count,
//! and a join keeps the copy with the higher count. [`Siblings::expire`] turns an expired value into a tombstone.

#[cfg(feature = "fault-injection")]
use super::join_bug::{JoinBug, has_bug};
use super::{Dot, Siblings, Version};
use crate::types::{Expiry, WallTime};

/// The expiry of a version, with the count that orders its changes. By default, a version never expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Lifetime {
    /// The time from which the value is hidden from reads and may be turned into a tombstone.
    pub expires_at: Expiry,
    /// The number of successive touches that led to `expires_at`. Always 0 in the reply to a client's read.
    pub touch_count: u64,
}

impl Lifetime {
    /// Creates the lifetime of a version that has not been touched.
    #[must_use]
    pub const fn until(expires_at: Expiry) -> Self {
        Self { expires_at, touch_count: 0 }
    }
}

impl Version {
    /// Returns whether the version is visible to reads: neither a tombstone nor expired.
    #[must_use]
    pub const fn is_live(&self, now: WallTime) -> bool {
        !self.tombstone && !self.lifetime.expires_at.is_expired(now)
    }

    /// Returns the rank of this copy's expiry among the copies of the version. The highest rank wins.
    #[must_use]
    pub const fn touch_rank(&self) -> (u64, u64) {
        (self.lifetime.touch_count, self.lifetime.expires_at.rank())
    }

    /// Returns whether a join prefers this copy of a version to `other`, which has the same dot. At equal ranks,
    /// an expiry tombstone wins over the value.
    pub(super) fn supersedes(&self, other: &Self) -> bool {
        #[cfg(feature = "fault-injection")]
        if has_bug(JoinBug::TombstoneAlwaysWins) && self.tombstone != other.tombstone {
            return self.tombstone;
        }
        #[cfg(feature = "fault-injection")]
        if has_bug(JoinBug::LatestExpiryWins) && self.lifetime.expires_at != other.lifetime.expires_at {
            return self.lifetime.expires_at.rank() > other.lifetime.expires_at.rank();
        }
        (self.touch_rank(), self.tombstone) > (other.touch_rank(), other.tombstone)
    }

    /// Returns whether a join with `other`, which has the same dot, would leave this copy of the version unchanged.
    pub(super) fn has_expiry_changes_of(&self, other: &Self) -> bool {
        #[cfg(feature = "fault-injection")]
        if has_bug(JoinBug::KnownDotHidesTouch) {
            return self.tombstone || !other.tombstone;
        }
        !other.supersedes(self)
    }
}

impl Siblings {
    /// Sets the expiry of all versions that are live at `now`, including those that reads hide. Returns the dot of the
    /// last one, or `None` if there is none.
    pub fn touch(&mut self, now: WallTime, expires_at: Expiry) -> Option<Dot> {
        let mut last = None;
        for version in self.versions.iter_mut().filter(|version| version.is_live(now)) {
            version.lifetime.expires_at = expires_at;
            version.lifetime.touch_count = version.lifetime.touch_count.saturating_add(1);
            last = Some(version.dot);
        }
        last
    }
}
