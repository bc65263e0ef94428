//! The expiry time of a value.
//!
//! A read hides a value from its expiry time on, by the clock of the coordinator. Each owner later turns the value into
//! a tombstone on its own (see `version::Siblings::expire`).

use core::time::Duration;

use super::WallTime;
use super::limits::{HLC_AHEAD_MAX, TTL_MAX};

/// From here on a moment does not fit into a record: the year 10889.
const MILLIS_END: u64 = 1 << 48;

/// Marks a TTL in milliseconds, as opposed to a point in time. Only requests may have it.
const RELATIVE: u64 = 1 << 63;

const _: () = assert!(TTL_MAX.as_millis() < MILLIS_END as u128 / 2);

/// The moment from which on a value is over; most values have none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Expiry(u64);

/// A time for which no value can be kept. Whose fault: the caller's. Nothing changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ExpiryError {
    /// Nothing can be read in no time.
    #[error("a value cannot live for no time at all; leave the ttl out, or delete the item")]
    Zero,
    /// Nobody plans for so long; most likely the unit is wrong.
    #[error(
        "a value can live for {limit} days at most, not for {0}; leave the ttl out to keep it for ever",
        limit = days(TTL_MAX)
    )]
    TooLong(u64),
    /// The value would never have been seen, and its writer would wonder why.
    #[error("the value was over {0} s ago by this node's clock; correct the writer's clock, or name a later time")]
    AlreadyExpired(u64),
}

impl Expiry {
    /// It lives until it is replaced or deleted.
    pub const NEVER: Self = Self(0);
    /// What a write names whose value is to have no end, where one that names none has that of its table. It is kept as
    /// [`Expiry::NEVER`].
    pub const EXPLICIT_NEVER: Self = Self(MILLIS_END - 1);

    /// The moment so many milliseconds after 1970; 0 for never. None beyond what a record can hold.
    #[must_use]
    pub const fn from_millis(millis: u64) -> Option<Self> {
        if millis < MILLIS_END { Some(Self(millis)) } else { None }
    }

    /// Milliseconds after 1970; 0 for never.
    #[must_use]
    pub const fn as_millis(self) -> u64 {
        self.0
    }

    /// The end of a value that is written now and lives for `ttl`.
    ///
    /// # Errors
    /// The time is none, or more than [`TTL_MAX`].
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

    /// The end of a value that is written now and lives until `end`.
    ///
    /// # Errors
    /// As for [`Expiry::validate`].
    pub fn until(end: WallTime, now: WallTime) -> Result<Self, ExpiryError> {
        let far = ExpiryError::TooLong(days(Duration::from_millis(end.as_millis().saturating_sub(now.as_millis()))));
        let expiry = Self::from_millis(end.as_millis()).ok_or(far)?;
        if end.as_millis() == 0 {
            Err(ExpiryError::AlreadyExpired(now.as_millis() / 1_000))
        } else {
            expiry.validate(now).map(|()| expiry)
        }
    }

    /// The moment, if there is one.
    #[must_use]
    pub const fn time(self) -> Option<WallTime> {
        if self.0 == 0 { None } else { Some(WallTime::from_millis(self.0)) }
    }

    /// Whether a value with this end is over.
    #[must_use]
    pub const fn is_expired(self, now: WallTime) -> bool {
        self.0 != 0 && self.0 <= now.as_millis()
    }

    /// Whether a client may give a value this end. Its clock and this node's may differ.
    ///
    /// # Errors
    /// It is more than [`TTL_MAX`] away, or was long ago.
    pub fn validate(self, now: WallTime) -> Result<(), ExpiryError> {
        let Some(time) = self.resolve(now).time().filter(|_| self != Self::EXPLICIT_NEVER) else { return Ok(()) };
        let ahead = Duration::from_millis(time.as_millis().saturating_sub(now.as_millis()));
        let behind = Duration::from_millis(now.as_millis().saturating_sub(time.as_millis()));
        if ahead > TTL_MAX + HLC_AHEAD_MAX {
            return Err(ExpiryError::TooLong(days(ahead)));
        }
        if behind > HLC_AHEAD_MAX { Err(ExpiryError::AlreadyExpired(behind.as_secs())) } else { Ok(()) }
    }
}

/// Days that have begun: one more than the limit is more than the limit.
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
    fn value_is_over_from_its_end_on_and_never_without_one() {
        let end = Expiry::after(Duration::from_secs(60), NOW).unwrap();
        let at = |millis| WallTime::from_millis(NOW.as_millis() + millis);
        assert_eq!([59_999, 60_000, 60_001].map(|millis| end.is_expired(at(millis))), [false, true, true]);
        assert!(!Expiry::NEVER.is_expired(WallTime::from_millis(u64::MAX)));
        assert_eq!((Expiry::NEVER.time(), end.time()), (None, Some(at(60_000))));
        assert_eq!(Expiry::after(Duration::from_nanos(1), NOW).unwrap().time(), Some(at(1)), "never becomes for ever");
    }

    #[test]
    fn times_that_nobody_means_are_refused_with_the_way_out() {
        assert_eq!(Expiry::after(Duration::ZERO, NOW), Err(ExpiryError::Zero));
        assert!(Expiry::after(TTL_MAX, NOW).unwrap().validate(NOW).is_ok());
        let long = Expiry::after(TTL_MAX + Duration::from_secs(1), NOW).unwrap_err().to_string();
        assert!(long.starts_with("a value can live for 3653 days at most, not for 3654;"), "{long}");
        let in_micros = Expiry::from_millis(NOW.as_millis() * 100).unwrap();
        assert!(matches!(in_micros.validate(NOW), Err(ExpiryError::TooLong(_))));
        let ago = |time: Duration| Expiry::from_millis(NOW.as_millis() - u64::try_from(time.as_millis()).unwrap());
        assert_eq!(ago(HLC_AHEAD_MAX).unwrap().validate(NOW), Ok(()), "clocks differ");
        assert_eq!(ago(Duration::from_secs(3_600)).unwrap().validate(NOW), Err(ExpiryError::AlreadyExpired(3_600)));
        assert_eq!(Expiry::from_millis(1 << 48), None);
        assert_eq!(Expiry::EXPLICIT_NEVER.validate(NOW), Ok(()));
    }
}
