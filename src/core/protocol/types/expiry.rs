//! The expiry time of a value.
//!
//! A read hides a value from its expiry time on, by the clock of the coordinator. Each owner later turns the value into
//! a tombstone on its own (see `version::Siblings::expire`).

use core::time::Duration;

use super::WallTime;
use super::limits::{HLC_AHEAD_MAX, TTL_MAX};

/// The first Unix time in milliseconds that does not fit in an item record (in the year 10889).
const MILLIS_END: u64 = 1 << 48;

/// The flag bit that marks an encoded expiry as a TTL in milliseconds, as opposed to a point in time. Only requests may
/// have it.
const RELATIVE: u64 = 1 << 63;

const _: () = assert!(TTL_MAX.as_millis() < MILLIS_END as u128 / 2);

/// The time at which a value's TTL ends, or "never".
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Expiry(u64);

/// The current time for the purposes of TTLs. Its two readings differ while a node cannot tell which clock is right.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TtlClock {
    /// The time from which a new TTL counts. One wrong clock cannot make it early.
    pub start: WallTime,
    /// The time with which expiry times are compared. One wrong clock cannot advance it.
    pub end: WallTime,
}

impl TtlClock {
    /// Returns the readings of a single clock that shows `now`.
    #[must_use]
    pub const fn at(now: WallTime) -> Self {
        Self { start: now, end: now }
    }
}

/// An invalid TTL or expiry time in a request. Nothing was changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ExpiryError {
    /// The TTL is zero.
    #[error("the TTL must be greater than zero; omit the TTL or delete the item")]
    Zero,
    /// The TTL exceeds [`TTL_MAX`], probably because of a wrong unit. Holds the TTL in days.
    #[error(
        "a TTL of {0} days exceeds the limit of {limit} days; omit the TTL to keep the value forever",
        limit = days(TTL_MAX)
    )]
    TooLong(u64),
    /// The expiry time is this many seconds in the past, so the value would never be visible.
    #[error("the expiry time is {0} s in the past by this node's clock; fix the client's clock or use a later time")]
    AlreadyExpired(u64),
}

impl Expiry {
    /// No expiry: the value remains until it is replaced or deleted.
    pub const NEVER: Self = Self(0);
    /// An explicit request for no expiry, which overrides the table's default TTL. It is stored as [`Expiry::NEVER`].
    pub const EXPLICIT_NEVER: Self = Self(MILLIS_END - 1);

    /// Creates an expiry from Unix milliseconds, where 0 means never. Returns `None` if the time does not fit in an
    /// item record.
    #[must_use]
    pub const fn from_millis(millis: u64) -> Option<Self> {
        if millis < MILLIS_END { Some(Self(millis)) } else { None }
    }

    /// Returns the expiry time in Unix milliseconds, or 0 for never.
    #[must_use]
    pub const fn as_millis(self) -> u64 {
        self.0
    }

    /// Returns the expiry time `ttl` after `now`.
    ///
    /// # Errors
    /// Fails if `ttl` is zero or exceeds [`TTL_MAX`].
    pub fn after(ttl: Duration, now: WallTime) -> Result<Self, ExpiryError> {
        Ok(Self::relative(ttl)?.resolve(now))
    }

    /// Returns the expiry for a request whose value lives for `ttl`. The coordinator turns it into a time with
    /// [`Expiry::resolve`], so the clocks of the client and of a forwarding node do not matter.
    ///
    /// # Errors
    /// Fails if `ttl` is zero or more than [`TTL_MAX`].
    pub fn relative(ttl: Duration) -> Result<Self, ExpiryError> {
        if ttl.is_zero() {
            return Err(ExpiryError::Zero);
        }
        if ttl > TTL_MAX {
            return Err(ExpiryError::TooLong(days(ttl)));
        }
        let ttl = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX).max(1);
        Ok(Self(RELATIVE | ttl))
    }

    /// Decodes the expiry of a request, which may be relative.
    pub(crate) fn from_request(bits: u64) -> Option<Self> {
        match bits.checked_sub(RELATIVE) {
            Some(ttl) => Self::relative(Duration::from_millis(ttl)).ok(),
            None => Self::from_millis(bits),
        }
    }

    /// Returns the expiry time of a value that is written at `now`. Only a relative expiry depends on `now`.
    #[must_use]
    pub fn resolve(self, now: WallTime) -> Self {
        self.0.checked_sub(RELATIVE).map_or(self, |ttl| Self(now.as_millis().saturating_add(ttl).min(MILLIS_END - 2)))
    }

    /// Creates an expiry at the absolute time `end`.
    ///
    /// # Errors
    /// Fails under the same conditions as [`Expiry::validate`].
    pub fn until(end: WallTime, now: WallTime) -> Result<Self, ExpiryError> {
        let far = ExpiryError::TooLong(days(Duration::from_millis(end.as_millis().saturating_sub(now.as_millis()))));
        let expiry = Self::from_millis(end.as_millis()).ok_or(far)?;
        if end.as_millis() == 0 {
            Err(ExpiryError::AlreadyExpired(now.as_millis() / 1_000))
        } else {
            expiry.validate(now).map(|()| expiry)
        }
    }

    /// Returns the expiry time, or `None` if the value never expires.
    #[must_use]
    pub const fn time(self) -> Option<WallTime> {
        if self.0 == 0 { None } else { Some(WallTime::from_millis(self.0)) }
    }

    /// Returns a key that orders stored expiries by time, with "never" last.
    #[must_use]
    pub const fn rank(self) -> u64 {
        if self.0 == 0 { u64::MAX } else { self.0 }
    }

    /// Returns this stored expiry, or one at `floor` if that is later.
    #[must_use]
    pub fn at_least(self, floor: WallTime) -> Self {
        if self.is_expired(floor) { Self(floor.as_millis().min(MILLIS_END - 2)) } else { self }
    }

    /// Returns whether the expiry time has been reached at `now`.
    #[must_use]
    pub const fn is_expired(self, now: WallTime) -> bool {
        self.0 != 0 && self.0 <= now.as_millis()
    }

    /// Validates an expiry supplied by a client, allowing for clock skew of up to [`HLC_AHEAD_MAX`].
    ///
    /// # Errors
    /// Fails if the time is in the past or more than [`TTL_MAX`] in the future.
    pub fn validate(self, now: WallTime) -> Result<(), ExpiryError> {
        if self == Self::EXPLICIT_NEVER {
            return Ok(());
        }
        let Some(time) = self.resolve(now).time() else { return Ok(()) };
        let ahead = Duration::from_millis(time.as_millis().saturating_sub(now.as_millis()));
        let behind = Duration::from_millis(now.as_millis().saturating_sub(time.as_millis()));
        if ahead > TTL_MAX + HLC_AHEAD_MAX {
            return Err(ExpiryError::TooLong(days(ahead)));
        }
        if behind > HLC_AHEAD_MAX { Err(ExpiryError::AlreadyExpired(behind.as_secs())) } else { Ok(()) }
    }
}

/// Converts a duration to days, rounding up so that a TTL just over the limit is not reported as equal to it.
const fn days(time: Duration) -> u64 {
    time.as_secs().div_ceil(24 * 3_600)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: WallTime = WallTime::from_millis(1_800_000_000_000);

    #[test]
    fn relative_expiry_is_valid_in_requests_only() {
        let ttl = Expiry::relative(TTL_MAX).unwrap();
        assert_eq!((Expiry::from_request(ttl.0), Expiry::from_millis(ttl.0)), (Some(ttl), None));
        assert_eq!(ttl.validate(NOW), Ok(()));
        assert_eq!([RELATIVE, ttl.0 + 1, MILLIS_END].map(Expiry::from_request), [None; 3]);
    }

    #[test]
    fn value_expires_exactly_at_its_expiry_time() {
        let end = Expiry::after(Duration::from_secs(60), NOW).unwrap();
        let at = |millis| WallTime::from_millis(NOW.as_millis() + millis);
        assert_eq!([59_999, 60_000, 60_001].map(|millis| end.is_expired(at(millis))), [false, true, true]);
        assert!(!Expiry::NEVER.is_expired(WallTime::from_millis(u64::MAX)));
        assert_eq!((Expiry::NEVER.time(), end.time()), (None, Some(at(60_000))));
        assert_eq!(Expiry::after(Duration::from_nanos(1), NOW).unwrap().time(), Some(at(1)), "rounds up to 1 ms");
    }

    #[test]
    fn zero_excessive_and_past_expiry_times_are_rejected() {
        assert_eq!(Expiry::after(Duration::ZERO, NOW), Err(ExpiryError::Zero));
        assert!(Expiry::after(TTL_MAX, NOW).unwrap().validate(NOW).is_ok());
        let long = Expiry::after(TTL_MAX + Duration::from_secs(1), NOW).unwrap_err().to_string();
        assert!(long.starts_with("a TTL of 3654 days exceeds the limit of 3653 days;"), "{long}");
        let in_micros = Expiry::from_millis(NOW.as_millis() * 100).unwrap();
        assert!(matches!(in_micros.validate(NOW), Err(ExpiryError::TooLong(_))));
        let ago = |time: Duration| Expiry::from_millis(NOW.as_millis() - u64::try_from(time.as_millis()).unwrap());
        assert_eq!(ago(HLC_AHEAD_MAX).unwrap().validate(NOW), Ok(()), "clock skew is tolerated");
        assert_eq!(ago(Duration::from_secs(3_600)).unwrap().validate(NOW), Err(ExpiryError::AlreadyExpired(3_600)));
        assert_eq!(Expiry::from_millis(1 << 48), None);
        assert_eq!(Expiry::EXPLICIT_NEVER.validate(NOW), Ok(()));
    }
}
