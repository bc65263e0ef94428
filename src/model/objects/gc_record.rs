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
//!   replaced never returns (rule 8). Its chunks stay an hour longer, for readers under way. As long as it is shown,
//!   the write that was to replace it may still surface, and the note stays.
//! - **Abandoned.** A writer is gone, and nobody knows whether its manifest was written. It may lie as a hint on some
//!   node, and would replace a good object by one without chunks. So first the upload's record is deleted. It lies in
//!   the partition of the manifest, and its tombstone is reaped only when all owners hold it and every member has said
//!   that it keeps no older hint for that partition. So a record of which there is *no trace* proves that nothing is on
//!   its way, and then a read of *all* owners tells whether the manifest is there.
//!
//! A writer that was only slow finds its record gone after its manifest is written, and does not acknowledge it. It
//! reads the record after the manifest, and the sweeper the manifest after the record: one of them sees the other.

use bytes::Bytes;
use quorate_protocol::types::{Address, WallTime};
use serde::{Deserialize, Serialize};

use super::names::BucketName;
use super::record::{self, FormatError};

/// The table of the notes.
const GARBAGE: &str = "quorate.object-garbage";

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

/// How long things are left alone, milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Patience {
    /// Chunks that nobody names any more: a download that takes longer, of an object that was replaced meanwhile, has
    /// to begin again.
    pub readers_ms: u64,
    /// A writer that says nothing: then it is gone.
    pub silent_ms: u64,
    /// An upload in parts, which may rest between them: whoever began it goes on within this time.
    pub resting_ms: u64,
    /// Chunks of an upload whose record was ended, before the first look at them: longer than any request is on its
    /// way.
    pub settled_ms: u64,
    /// A note about an object that is still there: a write that was to replace it and did not surface in this time
    /// never will. If it does, some chunks stay that nobody needs.
    pub surfaced_ms: u64,
    /// Between two looks at a note, at least.
    pub look_ms_min: u64,
    /// The longest time between two looks.
    pub look_ms_max: u64,
}

impl Patience {
    /// What a cluster goes by. No request is on its way for longer than a minute.
    pub const USUAL: Self = Self {
        readers_ms: HOUR,
        silent_ms: DAY,
        resting_ms: 7 * DAY,
        settled_ms: HOUR,
        surfaced_ms: 30 * DAY,
        look_ms_min: HOUR,
        look_ms_max: DAY,
    };
}

/// Why an upload's chunks may be garbage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// Its manifest was, or is about to be, replaced or deleted.
    Replaced,
    /// Its writer is gone.
    Abandoned,
}

/// A note that the chunks of an upload may be garbage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Garbage {
    /// The object that they belong to, or were to.
    pub name: String,
    /// The upload.
    pub upload: u128,
    /// Why its chunks may be named by nobody.
    pub cause: Cause,
    /// Chunks that may exist of the upload's own piece.
    pub chunks: u32,
    /// It came in parts.
    pub in_parts: bool,
    /// When this was noted, milliseconds since 1970.
    pub since: u64,
}

/// What is found of an upload in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trace {
    /// A manifest names it.
    Named,
    /// Its record is there: its writer is, too.
    UnderWay,
    /// Its record was deleted, and not everybody has forgotten it.
    Ending,
    /// Nothing. Of an abandoned one, all owners say so, and no older hint is left anywhere.
    None,
}

/// What is to be done with a note.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The chunks go, and then the note.
    Collect,
    /// The chunks stay, and the note goes.
    Spare,
    /// Look again then.
    Wait(WallTime),
}

impl Garbage {
    /// What follows from a look at the cluster.
    #[must_use]
    pub fn judge(&self, trace: Trace, now: WallTime, patience: &Patience) -> Verdict {
        let age = now.as_millis().saturating_sub(self.since);
        // Each look later than the one before it: as long again as it took so far.
        let pause = age.clamp(patience.look_ms_min, patience.look_ms_max);
        let later = || Verdict::Wait(WallTime::from_millis(now.as_millis().saturating_add(pause)));
        match (self.cause, trace) {
            (_, Trace::None) => Verdict::Collect,
            (Cause::Replaced, Trace::Named) if age < patience.surfaced_ms => later(),
            (_, Trace::Named | Trace::UnderWay) => Verdict::Spare,
            (_, Trace::Ending) => later(),
        }
    }

    /// When it is looked at first.
    #[must_use]
    pub const fn first_due(&self, patience: &Patience) -> WallTime {
        WallTime::from_millis(self.since.saturating_add(match self.cause {
            Cause::Replaced => patience.readers_ms,
            Cause::Abandoned => patience.settled_ms,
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
pub(super) fn garbage_at(bucket: &BucketName, due: WallTime, upload: u128) -> Address {
    let sort = [due.as_millis().to_be_bytes().as_slice(), upload.to_be_bytes().as_slice()].concat();
    Address::new(GARBAGE.into(), bucket.to_key(), sort.into()).expect("a sort key of 24 bytes")
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRACES: [Trace; 4] = [Trace::Named, Trace::UnderWay, Trace::Ending, Trace::None];

    fn note(cause: Cause) -> Garbage {
        Garbage { name: "a".to_owned(), upload: 7, cause, chunks: 1, in_parts: false, since: DAY }
    }

    #[test]
    fn chunks_go_only_where_there_is_no_trace_however_old_the_note_is() {
        for cause in [Cause::Replaced, Cause::Abandoned] {
            for (trace, age) in TRACES.into_iter().flat_map(|trace| [0, HOUR, 1000 * DAY].map(|age| (trace, age))) {
                let verdict = note(cause).judge(trace, WallTime::from_millis(DAY + age), &Patience::USUAL);
                assert_eq!(verdict == Verdict::Collect, trace == Trace::None, "{cause:?} {trace:?} {age}");
                if let Verdict::Wait(until) = verdict {
                    assert!(until.as_millis() >= DAY + age + HOUR, "no busy loop");
                }
            }
        }
    }

    #[test]
    fn note_of_an_object_that_is_still_there_waits_for_the_write_that_replaces_it() {
        let judge = |at| note(Cause::Replaced).judge(Trace::Named, WallTime::from_millis(at), &Patience::USUAL);
        assert_eq!(judge(DAY + 2 * HOUR), Verdict::Wait(WallTime::from_millis(DAY + 4 * HOUR)));
        assert_eq!(judge(DAY + Patience::USUAL.surfaced_ms), Verdict::Spare);
        // A clock that was put back.
        assert_eq!(judge(0), Verdict::Wait(WallTime::from_millis(HOUR)));
    }
}
