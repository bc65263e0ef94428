//! The names of backups.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, UNIX_EPOCH};

use quorate_protocol::types::WallTime;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::FileRef;
use super::codec::random_bytes;

/// The last second of the year 9999, after which the text form would not fit.
const SECONDS_MAX: u64 = 253_402_300_799;

/// The time in which the scrub advances by one slot.
const SLOT_MS: u64 = 5 * 60_000;
/// The number of slots among which the files are divided. They add up to a week.
const SCRUB_SLOTS: u32 = 2016;
/// The maximum number of slots that one backup reads. They add up to a day.
const SLOTS_PER_BACKUP_MAX: u32 = SCRUB_SLOTS / 7;

/// The ID of a backup, such as `20270104T020000Z-7f3a09c2`: its start time in UTC and a random suffix.
///
/// An ID is greater than those of all backups that had finished when it was chosen, even if a clock was wrong. The
/// suffix also holds the last slot that the backup scrubs.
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

    /// Adjusts the suffix so that the scrub slot follows that of `parent` by the time since that backup has started.
    ///
    /// The times in the IDs are not used, because they stay ahead once a clock was.
    pub(crate) fn with_slot_after(self, parent: Self, parent_started: WallTime, now: WallTime) -> Self {
        let elapsed = (now.as_millis() / SLOT_MS).saturating_sub(parent_started.as_millis() / SLOT_MS);
        let slots = u32::try_from(elapsed).unwrap_or(u32::MAX).clamp(1, SLOTS_PER_BACKUP_MAX);
        let slot = (parent.suffix % SCRUB_SLOTS + slots) % SCRUB_SLOTS;
        Self { suffix: self.suffix.min(u32::MAX - SCRUB_SLOTS) / SCRUB_SLOTS * SCRUB_SLOTS + slot, ..self }
    }

    /// Returns whether a reused file of `partition` is in one of the slots after that of `parent`, up to this backup's.
    pub(crate) fn scrubs(self, parent: Self, partition: usize, file: &FileRef) -> bool {
        let slots = u64::from(SCRUB_SLOTS);
        let after_parent = |slot: u64| (slot % slots + slots - u64::from(parent.suffix) % slots) % slots;
        let position = [file.backup.suffix.into(), partition as u64, file.number.into()].map(u64::to_le_bytes);
        (1..=after_parent(self.suffix.into())).contains(&after_parent(xxh3_64(position.as_flattened())))
    }

    /// Returns the start of the backup, rounded down to a second.
    #[must_use]
    pub const fn time(self) -> WallTime {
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
    use crate::repository::FileKind;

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
            let now = WallTime::from_millis(0);
            let id = BackupId::generate(now, Some(parent)).with_slot_after(parent, now, now);
            assert!(id > parent);
            assert_eq!(id.suffix % SCRUB_SLOTS, round % SCRUB_SLOTS);
            parent = id;
        }
    }

    #[test]
    fn scrub_follows_the_time_and_reads_each_file_once_per_cycle() {
        const FILES: usize = 1_000;
        let first: BackupId = "20270104T020304Z-07f3a9c2".parse().unwrap();
        let file = FileRef { backup: first, number: 0, kind: FileKind::Data, size: 0 };
        // The minutes between backups, the backups per cycle, and the limit of the files that one of them reads.
        let schedules = [(-60, 2016, 9), (5, 2016, 9), (60, 168, 20), (1440, 7, 200), (9999, 7, 200)];
        for (minutes, backups, files_max) in schedules {
            let time =
                |round: i64| WallTime::from_millis((1_u64 << 40).saturating_add_signed(round * minutes * 60_000));
            let mut reads = [0; FILES];
            let mut parent = first;
            for round in 0..backups {
                let now = time(round + 1);
                let id = BackupId::generate(now, Some(parent)).with_slot_after(parent, time(round), now);
                let due: Vec<_> = (0..FILES).filter(|partition| id.scrubs(parent, *partition, &file)).collect();
                assert!(due.len() <= files_max, "{} files after {minutes} minutes", due.len());
                for partition in due {
                    reads[partition] += 1;
                }
                parent = id;
            }
            assert_eq!(reads, [1; FILES], "{minutes} minutes");
        }
    }

    #[test]
    fn ids_ascend_when_the_clock_goes_back() {
        let first = BackupId::generate(WallTime::from_millis(9_000), None);
        assert_eq!(BackupId::generate(WallTime::from_millis(1_000), Some(first)).seconds, 10);
    }
}
