//! GC records, and the rules that decide when the chunks of an upload may be deleted.
//!
//! ```text
//!   table                     key       sort key            value
//!   quorate.object-garbage    bucket    due u64 | ID        why the upload's chunks may be garbage
//! ```
//!
//! A visible object keeps its chunks, however long a writer stalls or a write is delayed. A writer reads the manifest's
//! revision, then checks that its upload record exists, and then writes on the condition of that revision. So **once an
//! upload record is deleted and the manifest's revision has changed after that, the upload can never be committed.**
//!
//! An upload can become garbage in two ways:
//!
//! - **Replaced.** Before a writer replaces or deletes a manifest, it writes a GC record for that manifest's upload.
//!   The upload cannot come back: a single-part upload has one writer, which commits once, and the record of a
//!   multipart upload is deleted before its manifest is replaced. If the collector finds the manifest unchanged, it
//!   bumps the revision before it drops the GC record. A delayed writer then starts again, with a new GC record.
//! - **Abandoned.** The upload was aborted or its writer has disappeared, and its manifest may be in flight. The
//!   collector sees that the upload record is deleted, and then bumps the manifest's revision. After that, the manifest
//!   either references the upload or never will.
//!
//! A completion also ends its multipart upload as abandoned. If the manifest references such an upload, no other part
//! list can ever be committed, so the collector deletes the attempts that this one omits. If it does not, but the
//! upload has a part list, the object may just have been replaced, and the collector treats it so.
//!
//! In a [versioned](super::Versioning) object, "the manifest" is that of any version, and only a delete by ID replaces
//! one. The collector bumps the revision of the head, because every change of a version is a write of the head.
//!
//! A put under a shared upload has no upload record of its own. `shared_uploads` explains why the same fence stops it.
//!
//! Clocks only decide how long downloads and idle uploads may take.
//!
//! # Limitations
//!
//! A chunk that arrives after its upload was collected for the last time is never deleted.

use bytes::Bytes;
use quorate_protocol::types::{Address, OBJECT_GC_TABLE, WallTime};
use serde::{Deserialize, Serialize};

use super::names::BucketName;
use super::record::{self, FormatError};
use super::versions::VersionId;
use super::write::RESERVED_MAX;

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
    /// The inactivity after which a single-part upload is considered abandoned.
    pub idle_writer_ms: u64,
    /// The inactivity after which a multipart upload is considered abandoned. Clients may pause this long between
    /// parts.
    pub idle_multipart_ms: u64,
    /// The time after abandoning an upload in which its chunks can still arrive. The collector deletes the chunks after
    /// `readers_ms`, because they may be filling the disks, and once more after this time.
    pub in_flight_ms: u64,
    /// The interval between passes that scan all uploads and GC records of a bucket.
    pub full_pass_ms: u64,
}

impl GcGracePeriods {
    /// The grace periods used in production, where no request is in flight for more than a minute.
    pub const DEFAULT: Self = Self {
        readers_ms: 2 * MINUTE,
        read_lease_ms: 10 * MINUTE,
        idle_writer_ms: DAY,
        idle_multipart_ms: 7 * DAY,
        in_flight_ms: HOUR,
        full_pass_ms: HOUR,
    };
}

/// The reason why the data of an object upload became a candidate for garbage collection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum GcCause {
    /// The object that the upload created was, or is about to be, replaced or deleted. This includes a put that
    /// lost to another writer and never wrote its manifest.
    Replaced,
    /// The upload was aborted, or its writer has been inactive for too long. A completed multipart upload has this
    /// cause too, for the parts that it has omitted.
    Abandoned,
}

/// The versions among which object GC looks for a reference to an upload. An object can have millions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum VersionSearch {
    /// The version with this ID.
    Only(VersionId),
    /// Those from this [`Upload::version_floor`](super::Upload::version_floor) on, and the version `null`.
    Since(VersionId),
}

/// A stored marker that schedules the chunks of an upload for a garbage collection check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GcRecord {
    /// The name of the object that the upload was for. It is empty for a shared upload, whose `chunks` count extents.
    pub name: String,
    /// The upload's ID.
    pub upload: u128,
    /// The versions that can reference the upload.
    pub versions: VersionSearch,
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

impl GcRecord {
    /// Returns the time at which the garbage collector should first check whether the upload's chunks can be deleted.
    #[must_use]
    pub const fn first_due(&self, grace: &GcGracePeriods) -> WallTime {
        WallTime::from_millis(self.created.saturating_add(match self.cause {
            GcCause::Abandoned if grace.in_flight_ms < grace.readers_ms => grace.in_flight_ms,
            GcCause::Replaced | GcCause::Abandoned => grace.readers_ms,
        }))
    }

    /// Returns the time after which no more chunks of an abandoned upload arrive.
    pub(super) const fn last_due(&self, grace: &GcGracePeriods) -> WallTime {
        WallTime::from_millis(self.created.saturating_add(grace.in_flight_ms))
    }

    pub(super) fn encode(&self) -> Bytes {
        record::encode(self)
    }

    pub(super) fn decode(value: &[u8]) -> Result<Self, FormatError> {
        let what = "GC record";
        let record: Self = record::decode(what, value, record::SMALL_RECORD_BYTES_MAX)?;
        if record.chunks <= RESERVED_MAX { Ok(record) } else { Err(FormatError::Malformed { what }) }
    }
}

/// Returns the address of a GC record that is due at `due`. Each record has its own random `id`.
pub(super) fn gc_record_address(bucket: &BucketName, due: WallTime, id: u128) -> Address {
    let sort = [due.as_millis().to_be_bytes().as_slice(), id.to_be_bytes().as_slice()].concat();
    Address::new(OBJECT_GC_TABLE.into(), bucket.to_key(), sort.into()).expect("a 24-byte sort key is within the limit")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::upload::PartRecord;

    /// The collector would send four billion deletes, and collect nothing else in the meantime.
    #[test]
    fn records_with_more_chunks_than_any_object_are_malformed() {
        for (chunks, is_valid) in [(RESERVED_MAX, true), (u32::MAX, false)] {
            let name = "x".repeat(1024);
            let cause = GcCause::Replaced;
            let versions = VersionSearch::Only(VersionId::NULL);
            let record =
                GcRecord { name, upload: u128::MAX, versions, cause, chunks, multipart: true, created: u64::MAX };
            assert_eq!(GcRecord::decode(&record.encode()).is_ok(), is_valid);
            let part = PartRecord { reserved: chunks, touched: 0, completed: None, checksums: [].into() };
            assert_eq!(PartRecord::decode(&part.encode()).is_ok(), is_valid);
        }
    }
}
