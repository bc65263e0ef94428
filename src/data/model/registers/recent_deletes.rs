//! Recognizes, by the revision of an absent item, that it was deleted during a restore.

use std::time::Duration;

use quorate_protocol::register::Revision;
use quorate_protocol::types::limits::HLC_AHEAD_MAX;
use quorate_protocol::types::{Hlc, WallTime};

/// The deletes of linearizable items from a given time on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecentDeletes {
    /// The time of the first delete that counts.
    pub since: WallTime,
    /// The cluster's `purge_after` setting.
    pub purge_after: Duration,
}

impl RecentDeletes {
    /// Returns whether an absent item with this revision has had such a delete.
    ///
    /// An item that was never written has the purge horizon as its revision, so a delete counts only for half of
    /// `purge_after`. A revision that is far in the future does not tell when the item was deleted.
    #[must_use]
    pub fn contains(self, revision: Revision, now: WallTime) -> bool {
        let deleted = Hlc::from_bits(revision.as_u64());
        deleted.wall_time() >= self.since
            && Hlc::at(now).ahead_of(deleted.wall_time()) < self.purge_after / 2
            && deleted.ahead_of(now) <= HLC_AHEAD_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_deletes_the_horizon_and_wrong_clocks_do_not_count() {
        let at = |minutes: u64| WallTime::from_millis(minutes * 60_000);
        let deletes = RecentDeletes { since: at(100), purge_after: Duration::from_secs(3_600) };
        for (deleted, now, expected) in [(99, 101, false), (100, 101, true), (110, 170, false), (200, 101, false)] {
            assert_eq!(deletes.contains(Revision::new(Hlc::at(at(deleted)).to_bits()), at(now)), expected);
        }
    }
}
