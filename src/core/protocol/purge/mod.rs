//! The purge horizon: the timestamp below which tombstones can be removed. `src/docs/internals/deletes.md` has the
//! guarantee.
//!
//! A tombstone may go once everything that it replaces is extinct, on every disk, in every hint and in every message
//! that could still be accepted. The cluster establishes that for all items at once, in numbered *purge epochs*. A
//! member that has the [`PurgeReport`]s of all members for its epoch enters the next one, and the others follow it.
//! There is no leader and no message per item.
//!
//! The shards enforce the first five of these rules, and [`PurgeTracker`] the rest:
//!
//! 1. **Floor.** A coordinator stamps every write at or above the *cut* of its epoch, and the cut rises with every
//!    epoch. A timestamp below the cut is therefore from an earlier epoch, whatever the clocks do.
//! 2. **Repair.** A member reports an epoch only after it has completed an exchange, within that epoch, with every
//!    other owner of each of its partitions, and has fsynced the result.
//! 3. **Drain.** It must also have no hint and no request from an earlier epoch.
//! 4. **Hint age.** A hint that is made from older data keeps the epoch of that data.
//! 5. **Frame fence.** A frame from before the receiver's previous epoch is rejected.
//! 6. **Disk fence.** So is a data directory, and its node stops.
//! 7. **Admission.** An empty or restored directory takes no part until it has learned the epoch.
//! 8. **Quiet period.** The horizon becomes the cut of the first of [`QUIET_EPOCHS`] consecutive epochs in which no
//!    member lost data, moved a partition or restarted.
//!
//! An epoch can end without the report of a node that is out and cannot serve. That node is then *excused*:
//!
//! 9. **One at a time.** All excused members but one are *written off*: they have missed [`WRITE_OFF_EPOCHS`].
//!    A member that has just lost its disk counts as that one.
//! 10. **Withdrawal.** A member enters no epoch that excuses it, and counts no report that does.
//! 11. **Disturbance.** The first epochs without a member are disturbed.
//! 12. **Reinstatement.** A member returns with its data only until it is written off, and then with an empty disk.
//! 13. **Witnesses.** Admission needs several members that do not excuse the node, and their knowledge spreads.
//!
//! Safety depends on the number of epochs and not on their duration, so a wrong clock can delay a purge but cannot
//! cause one. The design combines Scylla's `tombstone_gc = repair` with Cassandra's `check_data_resurrection`.

mod excused;
mod gossip;
mod tracker;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::excused::ExcusedMembers;
pub use self::gossip::{PurgeBlocker, PurgeGossip, PurgeReport};
#[cfg(feature = "fault-injection")]
pub use self::tracker::PurgeBug;
pub use self::tracker::{DiskOrigin, PurgeConfig, PurgeOutput, PurgeStatus, PurgeTracker, StaleDisk};
use crate::types::Hlc;

/// The number of consecutive purge epochs that must pass without a disturbance before older tombstones can be purged.
///
/// An exhaustive model of the rules needs 6 without disk faults, 8 with detected losses, 10 with one undetected loss
/// and 12 with both. With one less, it finds a deleted value that returns. To purge sooner, shorten the epochs.
pub const QUIET_EPOCHS: u32 = 12;

/// The number of consecutive purge epochs without a member's report after which its data is given up.
///
/// By then, the other copy of each write that it has acknowledged has reached all owners. Until the write-off, the
/// member may return with its data, so the horizon must not advance in this time or during that return.
pub const WRITE_OFF_EPOCHS: u32 = QUIET_EPOCHS - 4;

/// The number of a purge epoch: a cluster-wide period that ends when every member has repaired its partitions. A new
/// cluster starts in epoch 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct PurgeEpoch(u32);

impl PurgeEpoch {
    /// The placeholder for "no purge epoch", used by an empty data directory and in a client's frames.
    pub const NONE: Self = Self(0);
    /// The purge epoch in which a new cluster starts.
    pub const FIRST: Self = Self(1);
    /// An epoch that no cluster reaches.
    pub const MAX: Self = Self(u32::MAX);

    raw_conversions!(new, as_u32, u32);

    /// Returns whether a member in this purge epoch accepts data from epoch `label`, which may be at most one epoch
    /// older.
    #[must_use]
    pub fn accepts(self, label: Self) -> bool {
        label.plus(1) >= self
    }

    const fn plus(self, epochs: u32) -> Self {
        Self(self.0.saturating_add(epochs))
    }
}

impl fmt::Display for PurgeEpoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The purge state that a node passes to its shards: the current epoch, the cut and the purge horizon.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PurgeState {
    /// The node's current purge epoch.
    pub epoch: PurgeEpoch,
    /// The lowest timestamp that the node may give a write in the current purge epoch.
    pub cut: Hlc,
    /// The timestamp below which tombstones, receipts and version vector entries can be purged. Zero until the first
    /// [`QUIET_EPOCHS`] purge epochs have passed.
    pub horizon: Hlc,
}

/// A shard's progress in the current purge epoch, from which its node decides when to report the epoch as finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardProgress {
    /// The purge epoch that the shard is in.
    pub epoch: PurgeEpoch,
    /// The reason why the shard cannot finish its purge epoch yet, or `None` once it has.
    pub blocker: Option<PurgeBlocker>,
    /// The number of times that the shard has lost data or moved a partition since the process started.
    pub disturbances: u64,
}

#[cfg(test)]
mod tests;
