//! The names of backups.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, UNIX_EPOCH};

use quorate_protocol::types::WallTime;
use serde::{Deserialize, Serialize};

use super::FileRef;
use super::codec::random_bytes;

/// The last second of the year 9999, after which the text form would not fit.
const SECONDS_MAX: u64 = 253_402_300_799;

/// The number of consecutive backups that together read every reused file again.
const SCRUB_SLOTS: u32 = 7;

/// The ID of a backup, such as `20270104T020000Z-7f3a09c2`: its start time in UTC and a random suffix.
///
/// An ID is greater than those of all backups that had finished when it was chosen, even if a clock was wrong. The
/// suffix also holds the backup's scrub slot, because the manifest cannot get a field that Quorate 0.2 would reject.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BackupId {
    seconds: u64,
    suffix: u32,
}

impl BackupId {
    pub(crate) fn generate(now: WallTime, above: Option<Self>) -> Self {
        let seconds = (now.as_millis() / 1000).max(above.map_or(0, |id| id.seconds + 1));
        let suffix = match above {
            // Only the suffix can still rise. The gap leaves room for `with_slot_after`.
            Some(above) if seconds > SECONDS_MAX => {
                above.suffix.saturating_add(SCRUB_SLOTS + u32::from(u16::from_be_bytes(random_bytes())))
            }
            _ => u32::from_be_bytes(random_bytes()),
        };
        Self { seconds: seconds.min(SECONDS_MAX), suffix }
    }

    /// Adjusts the suffix so that the scrub slot follows that of `parent`.
    pub(crate) fn with_slot_after(self, parent: Option<Self>) -> Self {
        let slot = parent.map_or(0, |parent| (parent.suffix % SCRUB_SLOTS + 1) % SCRUB_SLOTS);
        Self { suffix: self.suffix.min(u32::MAX - SCRUB_SLOTS) / SCRUB_SLOTS * SCRUB_SLOTS + slot, ..self }
    }

    /// Returns whether this backup reads a reused file of `partition` again. Consecutive files take turns.
    pub(crate) fn scrubs(self, partition: usize, file: &FileRef) -> bool {
        let position = u64::from(file.backup.suffix) + partition as u64 + u64::from(file.number);
        position % u64::from(SCRUB_SLOTS) == u64::from(self.suffix % SCRUB_SLOTS)
    }

    pub(crate) const fn time(self) -> WallTime {
        WallTime::from_millis(self.seconds.saturating_mul(1000))
    }
}

impl fmt::Display for BackupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(self.seconds.min(SECONDS_MAX)));
        write!(f, "{}-{:08x}", time.to_string().replace(['-', ':'], ""), self.suffix)
    }
}

impl FromStr for BackupId {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let (time, suffix) = text.split_once('-')?;
            let [year, month, day_and_hour, minute, second] =
                [0..4, 4..6, 6..11, 11..13, 13..16].map(|at| time.get(at));
            let time = format!("{}-{}-{}:{}:{}", year?, month?, day_and_hour?, minute?, second?);
            let seconds = humantime::parse_rfc3339(&time).ok()?.duration_since(UNIX_EPOCH).ok()?.as_secs();
            Some(Self { seconds, suffix: u32::from_str_radix(suffix, 16).ok()? })
        };
        let id = parse().filter(|id| id.to_string() == text);
        id.ok_or_else(|| "not a backup ID; use one that `quorate backup list` shows".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_canonical_text_parses() {
        let text = "20270104T020304Z-07f3a9c2";
        assert_eq!(text.parse::<BackupId>().unwrap().to_string(), text);
        for other in ["", "-", "20270104T020304Z-7f3a9c2", "20271304T020304Z-07f3a9c2", "202\u{e9}104T020304Z-07f3a9c2"]
        {
            assert!(other.parse::<BackupId>().is_err(), "{other}");
        }
    }

    #[test]
    fn ids_ascend_in_the_last_second_and_take_the_slots_in_turn() {
        let mut parent: BackupId = "99991231T235959Z-00000000".parse().unwrap();
        for round in 1..100 {
            let id = BackupId::generate(WallTime::from_millis(0), Some(parent)).with_slot_after(Some(parent));
            assert!(id > parent);
            assert_eq!(id.suffix % SCRUB_SLOTS, round % SCRUB_SLOTS);
            parent = id;
        }
    }

    #[test]
    fn ids_ascend_when_the_clock_goes_back() {
        let first = BackupId::generate(WallTime::from_millis(9_000), None);
        assert_eq!(BackupId::generate(WallTime::from_millis(1_000), Some(first)).seconds, 10);
    }
}
