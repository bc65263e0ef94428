//! Certificate timestamps and validity periods.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_protocol::access::IssueTime;
use rustls_pki_types::{CertificateDer, UnixTime};

use crate::identity::{IdentityError, parse_certificate};

/// A certificate timestamp in seconds since the Unix epoch, up to the end of the year 9999. Displayed as RFC 3339.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CertTime(u64);

impl CertTime {
    /// 9999-12-31T23:59:59Z, RFC 5280's "no expiry".
    pub const MAX: Self = Self(253_402_300_799);

    /// Returns the current wall-clock time.
    #[must_use]
    pub fn now() -> Self {
        Self::from_system_time(SystemTime::now())
    }

    /// Converts Unix seconds, clamping to the range from 1970 to [`CertTime::MAX`].
    #[must_use]
    pub fn from_unix(seconds: i64) -> Self {
        Self(u64::try_from(seconds).unwrap_or(0)).min(Self::MAX)
    }

    /// Converts a `SystemTime`, rounding down to seconds and clamping to the supported range.
    #[must_use]
    pub fn from_system_time(time: SystemTime) -> Self {
        Self(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()).min(Self::MAX)
    }

    /// Returns the seconds since the Unix epoch.
    #[must_use]
    pub const fn as_unix(self) -> u64 {
        self.0
    }

    /// Converts the timestamp to a `SystemTime`.
    #[must_use]
    pub fn to_system_time(self) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(self.0)
    }

    /// Adds `duration`, saturating at [`CertTime::MAX`].
    #[must_use]
    pub fn after(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(duration.as_secs())).min(Self::MAX)
    }

    /// Subtracts `duration`, saturating at the Unix epoch.
    #[must_use]
    pub const fn before(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(duration.as_secs()))
    }

    /// Returns the time from `now` until this time, or zero if this time has passed.
    #[must_use]
    pub const fn remaining(self, now: Self) -> Duration {
        Duration::from_secs(self.as_unix().saturating_sub(now.as_unix()))
    }

    /// Converts to the time type of rustls.
    pub(crate) fn to_unix_time(self) -> UnixTime {
        UnixTime::since_unix_epoch(Duration::from_secs(self.0))
    }
}

impl From<UnixTime> for CertTime {
    fn from(time: UnixTime) -> Self {
        Self(time.as_secs()).min(Self::MAX)
    }
}

impl fmt::Display for CertTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        humantime::format_rfc3339_seconds(self.to_system_time()).fmt(f)
    }
}

/// Converts a `SystemTime` to a time of issue, rounding down to microseconds.
#[must_use]
pub fn to_issue_time(time: SystemTime) -> IssueTime {
    u64::try_from(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros()).unwrap_or(u64::MAX).into()
}

/// Formats a time of issue as RFC 3339.
#[must_use]
pub fn format_issue_time(time: IssueTime) -> String {
    humantime::format_rfc3339_micros(UNIX_EPOCH + Duration::from_micros(time.as_micros())).to_string()
}

/// The validity period of a certificate. Both ends are inclusive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    /// The first second in which the certificate is valid.
    pub not_before: CertTime,
    /// The last second in which the certificate is valid.
    pub not_after: CertTime,
}

/// Time by which new certificates are backdated, so that a peer with a slow clock accepts them immediately.
pub const BACKDATE: Duration = Duration::from_secs(5 * 60);

impl Validity {
    /// Returns the period from five minutes before `now` until `lifetime` after `now`.
    #[must_use]
    pub fn starting(now: CertTime, lifetime: Duration) -> Self {
        Self { not_before: now.before(BACKDATE), not_after: now.after(lifetime) }
    }

    /// Extracts the validity period from a certificate.
    ///
    /// # Errors
    /// Returns [`IdentityError::Certificate`] if the certificate cannot be parsed.
    pub fn from_certificate(certificate: &CertificateDer<'_>) -> Result<Self, IdentityError> {
        let parsed = parse_certificate(certificate)?;
        let validity = parsed.validity();
        Ok(Self {
            not_before: CertTime::from_unix(validity.not_before.timestamp()),
            not_after: CertTime::from_unix(validity.not_after.timestamp()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cert_time_is_clamped_and_displayed_as_rfc_3339() {
        assert_eq!(CertTime::from_unix(-5).to_string(), "1970-01-01T00:00:00Z");
        assert_eq!(CertTime::from_unix(1_700_000_000).to_string(), "2023-11-14T22:13:20Z");
        assert_eq!(CertTime::from_unix(i64::MAX).to_string(), "9999-12-31T23:59:59Z");
    }

    #[test]
    fn validity_begins_five_minutes_early() {
        let now = CertTime::from_unix(1_000_000);
        let validity = Validity::starting(now, Duration::from_secs(60));
        assert_eq!(validity.not_before, CertTime::from_unix(999_700));
        assert_eq!(validity.not_after, CertTime::from_unix(1_000_060));
    }
}
