//! The names of backups.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, UNIX_EPOCH};

use quorate_protocol::types::WallTime;
use serde::{Deserialize, Serialize};

use super::codec::random_bytes;

/// The last second of the year 9999, after which the text form would not fit.
const SECONDS_MAX: u64 = 253_402_300_799;

/// The ID of a backup, such as `20270104T020000Z-7f3a09c2`: its start time in UTC and a random suffix.
///
/// An ID is greater than those of all backups that had finished when it was chosen, even if a clock was wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BackupId {
    seconds: u64,
    suffix: u32,
}

impl BackupId {
    pub(crate) fn generate(now: WallTime, above: Option<Self>) -> Self {
        let seconds = (now.as_millis() / 1000).max(above.map_or(0, |id| id.seconds + 1));
        Self { seconds: seconds.min(SECONDS_MAX), suffix: u32::from_be_bytes(random_bytes()) }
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
    fn ids_ascend_when_the_clock_goes_back() {
        let first = BackupId::generate(WallTime::from_millis(9_000), None);
        assert_eq!(BackupId::generate(WallTime::from_millis(1_000), Some(first)).seconds, 10);
    }
}
