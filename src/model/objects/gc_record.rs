//! GC records, and the rules that decide when the chunks of an upload may be deleted.
//!
//! ```text
//!   table                     key       sort key            value
//!   quorate.object-garbage    bucket    due u64 | upload    why the upload's chunks may be garbage
//! ```
//!
//! An acknowledged object keeps its chunks, even if delayed writes arrive later. An upload can become garbage in two
//! ways:
//!
//! - **Replaced.** Before a writer replaces or deletes a manifest, it writes a GC record for that manifest's upload. A
//!   quorum read returned the manifest, so once a quorum read no longer does, it has been replaced and cannot come
//!   back, by I8 (deletes are permanent). Its chunks are kept for a grace period, which reads in progress extend with
//!   a read lease. While the manifest is still visible, the replacing write may yet take effect, so the GC record is
//!   kept.
//! - **Abandoned.** The writer has disappeared, and it is unknown whether its manifest was written. The manifest could
//!   exist as a hint and later replace a good object with one that has no chunks. The collector therefore deletes the
//!   upload record first. That tombstone is purged only after every member has delivered its older hints, finished its
//!   older requests and repaired its partitions (`src/docs/deletes.md`). A *purged* upload record thus proves that no
//!   write is in flight, and a read from *all* owners then shows whether the manifest exists.
//!
//! A writer that was merely slow finds its upload record deleted after writing the manifest, and does not acknowledge
//! the object. The writer reads the upload record after writing the manifest, and the collector reads the manifest
//! after deleting the upload record, so at least one of them observes the other.

use bytes::Bytes;
use quorate_protocol::types::{Address, OBJECT_GC_TABLE, WallTime};
use serde::{Deserialize, Serialize};

use super::names::BucketName;
use super::record::{self, FormatError};

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

/// The delays that keep the garbage collector from deleting object data that may still be in use, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GcGracePeriods {
    /// The time for which the chunks of a replaced or deleted object are kept. A download has this long to notice the
    /// change and take a read lease.
    pub readers_ms: u64,
    /// The time for which a read lease keeps the chunks of a replaced or deleted object.
    pub read_lease_ms: u64,
    /// The equivalent of `readers_ms` for a multipart object. It far exceeds the two requests from a concurrent
    /// completion's last check of the upload to its write of the manifest, which makes the object visible again.
    pub completion_ms: u64,
    /// The inactivity after which a single-part upload is considered abandoned.
    pub idle_writer_ms: u64,
    /// The inactivity after which a multipart upload is considered abandoned. Clients may pause this long between
    /// parts.
    pub idle_multipart_ms: u64,
    /// The delay between abandoning an upload and first checking whether its chunks can be deleted. It exceeds the
    /// lifetime of any request.
    pub in_flight_ms: u64,
    /// The time for which the garbage collector waits for a pending overwrite of an object to become visible,
    /// rechecking periodically. After that, it assumes that the overwrite was lost. If the overwrite takes effect
    /// later, the old object's chunks leak.
    pub late_write_ms: u64,
    /// The minimum interval between two checks of whether an upload's chunks can be deleted.
    pub recheck_ms_min: u64,
    /// The maximum interval between two checks of whether an upload's chunks can be deleted.
    pub recheck_ms_max: u64,
}

impl GcGracePeriods {
    /// The grace periods used in production, where no request is in flight for more than a minute.
    pub const DEFAULT: Self = Self {
        readers_ms: 2 * MINUTE,
        read_lease_ms: 10 * MINUTE,
        completion_ms: 6 * MINUTE,
        idle_writer_ms: DAY,
        idle_multipart_ms: 7 * DAY,
        in_flight_ms: HOUR,
        late_write_ms: 30 * DAY,
        recheck_ms_min: HOUR,
        recheck_ms_max: DAY,
    };
}

/// The reason why the data of an object upload became a candidate for garbage collection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum GcCause {
    /// The object that the upload created was, or is about to be, replaced or deleted.
    Replaced,
    /// The upload was aborted, or its writer has been inactive for too long.
    Abandoned,
}

/// A stored marker that schedules the chunks of an upload for a garbage collection check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GcRecord {
    /// The name of the object that the upload was for.
    pub name: String,
    /// The upload's ID.
    pub upload: u128,
    /// The reason why the upload's chunks may be unreferenced.
    pub cause: GcCause,
    /// An upper bound on the number of chunks that the object upload wrote. Chunks that belong to the parts of a
    /// multipart upload are not included.
    pub chunks: u32,
    /// Whether the upload is a multipart upload.
    pub multipart: bool,
    /// The time at which the upload became a candidate for garbage collection, in milliseconds since the Unix epoch.
    pub created: u64,
}

/// Tells the garbage collector whether the chunks of an object upload may still be needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UploadState {
    /// A stored object references the upload's chunks.
    Referenced,
    /// The upload is still listed as in progress, so its writer may be active.
    InProgress,
    /// The upload's in-progress marker was deleted, but its tombstone has not been purged yet, so a delayed write could
    /// still create the object.
    Tombstoned,
    /// No object references the upload's chunks, so they can be deleted. For an abandoned upload, this state also
    /// requires that all replicas agree and that no older write awaits hinted handoff.
    Gone,
}

/// The garbage collector's decision about an upload whose chunks are marked as possible garbage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GcAction {
    /// Delete the upload's chunks, and then remove the upload from the garbage collection queue.
    Collect,
    /// Keep the upload's chunks, and remove the upload from the garbage collection queue.
    Keep,
    /// Check again at the given time whether the upload's chunks can be deleted.
    Wait(WallTime),
}

impl GcRecord {
    /// Decides whether to delete the upload's chunks, keep them or check again later, given its observed `state`.
    #[must_use]
    pub fn decide(&self, state: UploadState, now: WallTime, grace: &GcGracePeriods) -> GcAction {
        let age = now.as_millis().saturating_sub(self.created);
        // Back off exponentially: the delay equals the record's age.
        let delay = age.clamp(grace.recheck_ms_min, grace.recheck_ms_max);
        let later = || GcAction::Wait(WallTime::from_millis(now.as_millis().saturating_add(delay)));
        match (self.cause, state) {
            (_, UploadState::Gone) => GcAction::Collect,
            (GcCause::Replaced, UploadState::Referenced) if age < grace.late_write_ms => later(),
            (_, UploadState::Referenced | UploadState::InProgress) => GcAction::Keep,
            (_, UploadState::Tombstoned) => later(),
        }
    }

    /// Returns the time at which the garbage collector should first check whether the upload's chunks can be deleted.
    #[must_use]
    pub const fn first_due(&self, grace: &GcGracePeriods) -> WallTime {
        WallTime::from_millis(self.created.saturating_add(match self.cause {
            GcCause::Replaced if self.multipart => grace.completion_ms,
            GcCause::Replaced => grace.readers_ms,
            GcCause::Abandoned => grace.in_flight_ms,
        }))
    }

    pub(super) fn encode(&self) -> Bytes {
        record::encode(self)
    }

    pub(super) fn decode(value: &[u8]) -> Result<Self, FormatError> {
        record::decode("GC record", value)
    }
}

/// Returns the address of the item that schedules a garbage collection check of `upload` for the time `due`.
pub(super) fn gc_record_address(bucket: &BucketName, due: WallTime, upload: u128) -> Address {
    let sort = [due.as_millis().to_be_bytes().as_slice(), upload.to_be_bytes().as_slice()].concat();
    Address::new(OBJECT_GC_TABLE.into(), bucket.to_key(), sort.into()).expect("a 24-byte sort key is within the limit")
}

#[cfg(test)]
mod tests {
    use super::*;

    const STATES: [UploadState; 4] =
        [UploadState::Referenced, UploadState::InProgress, UploadState::Tombstoned, UploadState::Gone];

    fn gc_record(cause: GcCause) -> GcRecord {
        GcRecord { name: "a".to_owned(), upload: 7, cause, chunks: 1, multipart: false, created: DAY }
    }

    #[test]
    fn only_gone_uploads_are_collected_regardless_of_age() {
        for cause in [GcCause::Replaced, GcCause::Abandoned] {
            for (state, age) in STATES.into_iter().flat_map(|state| [0, HOUR, 1000 * DAY].map(|age| (state, age))) {
                let action = gc_record(cause).decide(state, WallTime::from_millis(DAY + age), &GcGracePeriods::DEFAULT);
                assert_eq!(action == GcAction::Collect, state == UploadState::Gone, "{cause:?} {state:?} {age}");
                if let GcAction::Wait(until) = action {
                    assert!(until.as_millis() >= DAY + age + HOUR, "no busy loop");
                }
            }
        }
    }

    #[test]
    fn record_of_a_visible_object_waits_for_the_replacing_write() {
        let decide = |at| {
            gc_record(GcCause::Replaced).decide(
                UploadState::Referenced,
                WallTime::from_millis(at),
                &GcGracePeriods::DEFAULT,
            )
        };
        assert_eq!(decide(DAY + 2 * HOUR), GcAction::Wait(WallTime::from_millis(DAY + 4 * HOUR)));
        assert_eq!(decide(DAY + GcGracePeriods::DEFAULT.late_write_ms), GcAction::Keep);
        // The clock was set back.
        assert_eq!(decide(0), GcAction::Wait(WallTime::from_millis(HOUR)));
    }
}
