//! The expiry of a version, and the touches that change it.
//!
//! A touch sets a new expiry without a new dot, so two copies of one version can differ. A join keeps the copy with the
//! later touch. [`Siblings::expire`] turns an expired value into a tombstone.
//!
//! An update copies the expiry that it has read to a new dot, which a concurrent touch does not know. So the item
//! keeps its [`LastTouch`], and applies it to every value that has kept an older expiry: I48 (updates keep touches).
//! Such a value is not turned into a tombstone while a touch can still be on its way to it.
//!
//! # Limitations
//!
//! A touch spares an expired value with a kept expiry only if it has read that value. The join cannot decide this by
//! the time of the last touch: an earlier touch may have extended the value, so the result would depend on the order.

#[cfg(feature = "fault-injection")]
use super::join_bug::{JoinBug, has_bug};
use super::{Dot, Siblings, Version};
use crate::types::{Expiry, Hlc, WallTime};

/// The time after an expiry for which a touch that has extended it may still be on its way, in milliseconds. It is the
/// default timeout of a request. A second touch must not confirm such an expiry, which would cancel the first.
const CONCURRENT_TOUCH_MS: u64 = 2_000;

/// The expiry of a version, with the timestamps that order its changes. By default, a version never expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Lifetime {
    /// The time from which the value is hidden from reads and may be turned into a tombstone.
    pub expires_at: Expiry,
    /// The timestamp of the touch that set `expires_at` or found it passed, or zero. Always zero in the reply to a
    /// client's read.
    ///
    /// Below format level 5, a touch adds one to it instead. Such counts are below all timestamps.
    pub touched_at: Hlc,
    /// The [start](super::CausalContext::lifetime_start) of the lifetime that the write has kept, if it has kept one.
    /// The item's last touch applies to the version unless it is older than this.
    pub kept_since: Option<Hlc>,
}

/// The latest touch of an item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LastTouch {
    /// The timestamp of the touch.
    pub stamp: Hlc,
    /// The expiry that the touch has set.
    pub expires_at: Expiry,
}

impl LastTouch {
    /// Returns the position of the touch among all touches, like [`Version::touch_rank`].
    pub(super) const fn rank(self) -> (Hlc, u64) {
        (self.stamp, self.expires_at.rank())
    }

    fn applies_to(self, version: &Version) -> bool {
        let Some(kept_since) = version.lifetime.kept_since else { return false };
        #[cfg(feature = "fault-injection")]
        if has_bug(JoinBug::IgnoreLastTouch) {
            return false;
        }
        #[cfg(feature = "fault-injection")]
        if has_bug(JoinBug::LastTouchUndoesPut) {
            return self.rank() > version.touch_rank();
        }
        self.stamp >= kept_since && self.rank() > version.touch_rank()
    }
}

impl Lifetime {
    /// Creates the lifetime of a version that has not been touched.
    #[must_use]
    pub const fn until(expires_at: Expiry) -> Self {
        Self { expires_at, touched_at: Hlc::ZERO, kept_since: None }
    }

    /// Returns whether a touch has set the expiry.
    #[must_use]
    pub fn is_touched(&self) -> bool {
        self.touched_at > Hlc::ZERO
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
    pub const fn touch_rank(&self) -> (Hlc, u64) {
        (self.lifetime.touched_at, self.lifetime.expires_at.rank())
    }

    /// Returns the timestamp of the put or touch that has set the expiry.
    pub(super) fn lifetime_start(&self) -> Hlc {
        self.lifetime.kept_since.unwrap_or(self.hlc).max(self.lifetime.touched_at)
    }

    /// Returns whether the value has kept an expiry time that a touch may have changed without knowing the value.
    pub(super) fn may_lack_touch(&self) -> bool {
        #[cfg(feature = "fault-injection")]
        if has_bug(JoinBug::ExpireKeptValue) {
            return false;
        }
        self.lifetime.kept_since.is_some() && self.lifetime.expires_at != Expiry::NEVER
    }

    /// Returns whether a join prefers this copy of a version to `other`, which has the same dot. At equal ranks,
    /// an expiry tombstone wins over the value, and a copy whose `kept_since` was purged wins over one that has it.
    pub(super) fn supersedes(&self, other: &Self) -> bool {
        #[cfg(feature = "fault-injection")]
        if has_bug(JoinBug::TombstoneAlwaysWins) && self.tombstone != other.tombstone {
            return self.tombstone;
        }
        #[cfg(feature = "fault-injection")]
        if has_bug(JoinBug::LatestExpiryWins) && self.lifetime.expires_at != other.lifetime.expires_at {
            return self.lifetime.expires_at.rank() > other.lifetime.expires_at.rank();
        }
        let rank = |copy: &Self| (copy.touch_rank(), copy.tombstone, copy.lifetime.kept_since.is_none());
        rank(self) > rank(other)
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
    /// Returns the item's latest touch, until it is purged.
    #[must_use]
    pub fn last_touch(&self) -> Option<LastTouch> {
        self.last_touch.as_deref().copied()
    }

    /// Returns whether a join with `other` would leave the last touch unchanged.
    pub(super) fn has_last_touch_of(&self, other: &Self) -> bool {
        #[cfg(feature = "fault-injection")]
        if has_bug(JoinBug::KnownDotHidesTouch) {
            return true;
        }
        other.last_touch().map(LastTouch::rank) <= self.last_touch().map(LastTouch::rank)
    }

    /// Sets the expiry of all versions that are live at `now`, including those that reads hide. Returns the dot of the
    /// last one, or `None` if there is none.
    ///
    /// The touch is stamped at `arrival`, or above the puts and touches that the item knows if that is later.
    pub fn touch(&mut self, now: WallTime, arrival: WallTime, expires_at: Expiry) -> Option<Dot> {
        let stamp = self.lifetime_start()?.max(self.last_touch().map_or(Hlc::ZERO, |last| last.stamp)).tick(arrival);
        if !self.versions.iter().any(|version| version.is_live(now)) {
            return None;
        }
        self.confirm_expired(now, stamp);
        let dot = self.set_expiry(now, expires_at, |_| stamp)?;
        self.add_touch(Some(LastTouch { stamp, expires_at }));
        Some(dot)
    }

    /// Gives the expired values that have kept their expiry a rank above the touch `stamp`, which would revive them.
    fn confirm_expired(&mut self, now: WallTime, stamp: Hlc) {
        #[cfg(feature = "fault-injection")]
        if has_bug(JoinBug::TouchRevivesExpired) {
            return;
        }
        let cutoff = WallTime::from_millis(now.as_millis().saturating_sub(CONCURRENT_TOUCH_MS));
        let is_expired = |version: &&mut Version| version.lifetime.kept_since.is_some() && !version.is_live(cutoff);
        for version in self.versions.iter_mut().filter(is_expired) {
            version.lifetime.touched_at = stamp.tick(WallTime::default());
        }
    }

    /// Like [`Self::touch`], in the format of level 4: counts the touches of each version, and leaves no last touch.
    pub fn touch_by_count(&mut self, now: WallTime, expires_at: Expiry) -> Option<Dot> {
        self.set_expiry(now, expires_at, |count| count.tick(WallTime::default()))
    }

    fn set_expiry(&mut self, now: WallTime, expires_at: Expiry, next_stamp: impl Fn(Hlc) -> Hlc) -> Option<Dot> {
        let mut last = None;
        for version in self.versions.iter_mut().filter(|version| version.is_live(now)) {
            version.lifetime.expires_at = expires_at;
            version.lifetime.touched_at = next_stamp(version.lifetime.touched_at);
            last = Some(version.dot);
        }
        last
    }

    /// Keeps the later of `touch` and the last touch, and applies it to the values that have kept an older expiry.
    pub(super) fn add_touch(&mut self, touch: Option<LastTouch>) {
        if touch.map(LastTouch::rank) > self.last_touch().map(LastTouch::rank) {
            self.last_touch = touch.map(Box::new);
        }
        let Some(last) = self.last_touch() else { return };
        for version in self.versions.iter_mut().filter(|version| last.applies_to(version)) {
            version.lifetime.expires_at = last.expires_at;
            version.lifetime.touched_at = last.stamp;
        }
    }

    /// Returns the lowest timestamp of a touch that may change the expiry that a read of the item returns. Returns
    /// `None` if the item has only deletes.
    pub(super) fn lifetime_start(&self) -> Option<Hlc> {
        // An expired value counts, so that the result does not depend on whether it has become a tombstone yet.
        let is_delete = |version: &Version| version.tombstone && version.lifetime.expires_at == Expiry::NEVER;
        let values = || self.versions.iter().filter(|version| !is_delete(version));
        let start = values().map(Version::lifetime_start).max()?;
        // A put that followed or overlapped the last touch can have an earlier timestamp. Its expiry then counts if the
        // touch has changed no value, or if it outlives those that the touch has changed.
        let superseded = self.last_touch().filter(|last| {
            values().all(|value| value.touch_rank() != last.rank())
                || values().any(|value| value.lifetime.expires_at.rank() > last.expires_at.rank())
        });
        Some(superseded.map_or(start, |last| start.max(last.stamp.tick(WallTime::default()))))
    }
}
