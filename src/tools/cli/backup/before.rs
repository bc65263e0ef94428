//! The choice of a backup with `quorate backup restore --before`.

use std::collections::BTreeSet;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use quorate_backup::{BackupId, BackupManifest, Defects, Repository};
use quorate_protocol::types::WallTime;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::name::require_certain;
use super::no_backup;
use crate::exit_code::UsageError;
use crate::output::format_time;

const NANOS_PER_MILLI: i128 = 1_000_000;

/// A time in the past, as it is given on the command line.
#[derive(Debug, Clone, Copy)]
pub(super) enum PastTime {
    Absolute(OffsetDateTime),
    /// A time of the current day in its zone. Its own date is ignored.
    Today(OffsetDateTime),
    Age(Duration),
}

impl FromStr for PastTime {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if let Ok(age) = quorate_config::parse_duration(text) {
            return Ok(Self::Age(age));
        }
        let has_date = text.get(2..3) != Some(":");
        let mut full = if has_date { text.to_owned() } else { format!("2000-01-01T{text}") };
        // RFC 3339 requires the seconds.
        let minutes_end = "YYYY-MM-DDTHH:MM".len();
        if full.get(minutes_end..).is_some_and(|rest| !rest.starts_with(':')) {
            full.insert_str(minutes_end, ":00");
        }
        let time = OffsetDateTime::parse(&full, &Rfc3339).map_err(|_| {
            "expected a time with a zone, such as 14:05Z, 14:05:30+02:00 or 2027-01-04T14:05Z, or an age such as 20m"
        })?;
        Ok(if has_date { Self::Absolute(time) } else { Self::Today(time) })
    }
}

impl PastTime {
    /// Returns the time, or `None` if it cannot be represented.
    fn resolve(self, now: WallTime) -> Option<WallTime> {
        let now = OffsetDateTime::from_unix_timestamp_nanos(i128::from(now.as_millis()) * NANOS_PER_MILLI).ok()?;
        let time = match self {
            Self::Absolute(time) => time,
            Self::Today(time) => now.checked_to_offset(time.offset())?.replace_time(time.time()),
            Self::Age(age) => now.checked_sub(age.try_into().ok()?)?,
        };
        Some(WallTime::from_millis((time.unix_timestamp_nanos() / NANOS_PER_MILLI).try_into().ok()?))
    }

    /// Returns the backup with the latest recovery point before this time. `now` is the cluster's time.
    pub(super) async fn select_backup(self, repository: &Repository, now: WallTime) -> anyhow::Result<BackupId> {
        let invalid = |reason: &str| UsageError::for_argument("--before", &reason);
        let time = self.resolve(now).ok_or_else(|| invalid("the time is before 1970"))?;
        let shown = format_time(time);
        if time > now {
            let now = format_time(now);
            bail!(invalid(&format!("{shown} is after the cluster's time, {now}; for an earlier day, add the date")));
        }
        let mut defects = Defects::default();
        let mut backups = repository.backups(&mut defects).await?;
        backups.sort_by_key(|backup| (backup.recovery_point(), backup.id));
        let oldest = backups.first().map(BackupManifest::recovery_point);
        backups.retain(|backup| backup.recovery_point() < time);
        let clusters: BTreeSet<_> = backups.iter().map(|backup| &backup.cluster).collect();
        ensure!(
            clusters.len() <= 1,
            "the backups before {shown} are of {} clusters; pass an ID that `quorate backup list` shows",
            clusters.len()
        );
        let newest = backups.last().map(|backup| backup.id);
        // The time in an ID is the start of its backup, which precedes the recovery point.
        require_certain("--before", &defects, |id| Some(id) > newest && id.time() < time)?;
        let oldest = format_time(oldest.ok_or_else(|| no_backup(repository))?);
        newest.with_context(|| format!("no backup is from before {shown}; the oldest recovery point is {oldest}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_with_a_zone_and_ages_resolve_and_others_are_refused() {
        // January 2, 1970, at 23:00 UTC.
        let now = WallTime::from_millis(47 * 3_600_000);
        for (text, expected) in [
            ("20m", "1970-01-02T22:40:00.000Z"),
            ("14:05Z", "1970-01-02T14:05:00.000Z"),
            ("14:05:30-02:00", "1970-01-02T16:05:30.000Z"),
            ("00:30+02:00", "1970-01-02T22:30:00.000Z"),
            ("1970-01-01T14:05+01:00", "1970-01-01T13:05:00.000Z"),
            ("1970-01-01T14:05:01.5Z", "1970-01-01T14:05:01.500Z"),
        ] {
            assert_eq!(format_time(text.parse::<PastTime>().unwrap().resolve(now).unwrap()), expected, "{text}");
        }
        assert_eq!("3d".parse::<PastTime>().unwrap().resolve(now), None);
        for text in ["", "20", "14:05", "14:05:30", "25:00Z", "14:0\u{e9}Z", "1970-01-01", "1970-01-01T14:05:00"] {
            assert!(text.parse::<PastTime>().is_err(), "{text}");
        }
    }
}
