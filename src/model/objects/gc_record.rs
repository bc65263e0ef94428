//! What is no longer named, and when its chunks may go.
//!
//! ```text
//!   quorate.object-garbage    bucket    due u64 | upload    why the chunks of an upload may be garbage
//! ```
//!
//! An acknowledged object keeps its chunks, whatever surfaces late. There are two ways to become garbage:
//!
//! - **Replaced.** Whoever puts a manifest in the place of another, or deletes it, notes the other's upload first. That
//!   manifest was read by a quorum. Once a quorum does not show it any more it was replaced, and a write that was
//!   replaced never returns (I8). Its chunks stay an hour longer, for readers under way. As long as it is shown,
//!   the write that was to replace it may still surface, and the note stays.
//! - **Abandoned.** A writer is gone, and nobody knows whether its manifest was written. It may lie as a hint on some
//!   node, and would replace a good object by one without chunks. So first the upload's record is deleted. Its
//!   tombstone is purged only after every member has delivered its older hints, finished its older requests and
//!   repaired its partitions (`src/docs/deletes.md`). So a record of which there is *no trace* proves that nothing is
//!   on its way, and then a read of *all* owners tells whether the manifest is there.
//!
//! A writer that was only slow finds its record gone after its manifest is written, and does not acknowledge it. It
//! reads the record after the manifest, and the sweeper the manifest after the record: one of them sees the other.

use bytes::Bytes;
use quorate_protocol::types::{Address, WallTime};
use serde::{Deserialize, Serialize};

use super::names::BucketName;
use super::record::{self, FormatError};

/// The table of the notes.
const GC_TABLE: &str = "quorate.object-garbage";

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

/// How long things are left alone, milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GcGracePeriods {
    /// Chunks that nobody names any more: a download that takes longer, of an object that was replaced meanwhile, has
    /// to begin again.
    pub readers_ms: u64,
    /// A writer that says nothing: then it is gone.
    pub idle_writer_ms: u64,
    /// An upload in parts, which may rest between them: whoever began it goes on within this time.
    pub idle_multipart_ms: u64,
    /// Chunks of an upload whose record was ended, before the first look at them: longer than any request is on its
    /// way.
    pub in_flight_ms: u64,
    /// A note about an object that is still there: a write that was to replace it and did not surface in this time
    /// never will. If it does, some chunks stay that nobody needs.
    pub late_write_ms: u64,
    /// Between two looks at a note, at least.
    pub recheck_ms_min: u64,
    /// The longest time between two looks.
    pub recheck_ms_max: u64,
}

impl GcGracePeriods {
    /// What a cluster goes by. No request is on its way for longer than a minute.
    pub const DEFAULT: Self = Self {
        readers_ms: HOUR,
        idle_writer_ms: DAY,
        idle_multipart_ms: 7 * DAY,
        in_flight_ms: HOUR,
        late_write_ms: 30 * DAY,
        recheck_ms_min: HOUR,
        recheck_ms_max: DAY,
    };
}

/// Why an upload's chunks may be garbage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum GcCause {
    /// Its manifest was, or is about to be, replaced or deleted.
    Replaced,
    /// Its writer is gone.
    Abandoned,
}

/// A note that the chunks of an upload may be garbage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GcRecord {
    /// The object that they belong to, or were to.
    pub name: String,
    /// The upload.
    pub upload: u128,
    /// Why its chunks may be named by nobody.
    pub cause: GcCause,
    /// Chunks that may exist of the upload's own piece.
    pub chunks: u32,
    /// It came in parts.
    pub multipart: bool,
    /// When this was noted, milliseconds since 1970.
    pub created: u64,
}

/// What is found of an upload in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UploadState {
    /// A manifest names it.
    Referenced,
    /// Its record is there: its writer is, too.
    InProgress,
    /// Its record was deleted, and not everybody has forgotten it.
    Tombstoned,
    /// Nothing. Of an abandoned one, all owners say so, and no older hint is left anywhere.
    Gone,
}

/// What is to be done with a note.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GcAction {
    /// The chunks go, and then the note.
    Collect,
    /// The chunks stay, and the note goes.
    Keep,
    /// Look again then.
    Wait(WallTime),
}

impl GcRecord {
    /// What follows from a look at the cluster.
    #[must_use]
    pub fn decide(&self, state: UploadState, now: WallTime, grace: &GcGracePeriods) -> GcAction {
        let age = now.as_millis().saturating_sub(self.created);
        // Each look later than the one before it: as long again as it took so far.
        let delay = age.clamp(grace.recheck_ms_min, grace.recheck_ms_max);
        let later = || GcAction::Wait(WallTime::from_millis(now.as_millis().saturating_add(delay)));
        match (self.cause, state) {
            (_, UploadState::Gone) => GcAction::Collect,
            (GcCause::Replaced, UploadState::Referenced) if age < grace.late_write_ms => later(),
            (_, UploadState::Referenced | UploadState::InProgress) => GcAction::Keep,
            (_, UploadState::Tombstoned) => later(),
        }
    }

    /// When it is looked at first.
    #[must_use]
    pub const fn first_due(&self, grace: &GcGracePeriods) -> WallTime {
        WallTime::from_millis(self.created.saturating_add(match self.cause {
            GcCause::Replaced => grace.readers_ms,
            GcCause::Abandoned => grace.in_flight_ms,
        }))
    }

    pub(super) fn encode(&self) -> Bytes {
        record::encode(self)
    }

    pub(super) fn decode(value: &[u8]) -> Result<Self, FormatError> {
        record::decode("note of garbage", value)
    }
}

/// Where a note lies that is due then.
pub(super) fn gc_record_address(bucket: &BucketName, due: WallTime, upload: u128) -> Address {
    let sort = [due.as_millis().to_be_bytes().as_slice(), upload.to_be_bytes().as_slice()].concat();
    Address::new(GC_TABLE.into(), bucket.to_key(), sort.into()).expect("a sort key of 24 bytes")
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
    fn chunks_go_only_where_there_is_no_trace_however_old_the_note_is() {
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
    fn note_of_an_object_that_is_still_there_waits_for_the_write_that_replaces_it() {
        let decide = |at| {
            gc_record(GcCause::Replaced).decide(
                UploadState::Referenced,
                WallTime::from_millis(at),
                &GcGracePeriods::DEFAULT,
            )
        };
        assert_eq!(decide(DAY + 2 * HOUR), GcAction::Wait(WallTime::from_millis(DAY + 4 * HOUR)));
        assert_eq!(decide(DAY + GcGracePeriods::DEFAULT.late_write_ms), GcAction::Keep);
        // A clock that was put back.
        assert_eq!(decide(0), GcAction::Wait(WallTime::from_millis(HOUR)));
    }
}
