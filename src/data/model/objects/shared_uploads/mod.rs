//! Shared uploads, which let the puts of one node and bucket do without upload records of their own.
//!
//! A *shared upload* is an upload record without a name, which reserves the IDs of up to 256 extents. A put takes one
//! of them from the node's [pool], and stores its own upload record as the [trailer] of its first chunk. The node
//! releases the shared upload once each of its puts has committed or written a GC record. Otherwise object GC abandons
//! it when it is idle, and [searches](search) its extents.
//!
//! These rules uphold I53 (shared uploads lose nothing):
//!
//! | Rule | Statement |
//! |---|---|
//! | U1 | A put reads the head before it sends its first chunk, and sends the others after the first is stored. |
//! | U2 | Before it commits on any later revision of the head, it checks that the shared upload still exists. |
//! | U3 | A node deletes a shared upload only if the extent of each put was committed or has a GC record. |
//! | U4 | Object GC writes a GC record, then deletes the shared upload, and only then reads the first chunks. |
//! | U5 | Object GC abandons each unreferenced extent that it finds like an upload, and so fences the head. |
//!
//! A chunk that the collector has seen was sent after its writer read the head. The fence therefore fails a commit on
//! that revision, and U2 fails any other. A put whose first chunk the collector has missed loses nothing.
//!
//! # Limitations
//!
//! - A put needs a declared size. A restore, and any other put of the Rust client, writes its own upload record.
//! - Deleting a bucket does not abort its puts at once. They fail when their bodies have arrived.

mod pool;
mod search;
pub(super) mod trailer;

use std::ops::RangeInclusive;

use quorate_protocol::formats::GatedFix;
use xxhash_rust::xxh3::xxh3_128_with_seed;

pub(super) use self::pool::SharedExtent;
pub(crate) use self::pool::SharedUploads;
use super::extent::{CHUNK_BYTES_U64, Extent};
use super::manifest::INLINE_BYTES_MAX;
use super::store::ObjectStore;
use crate::registers::RegisterStore;

/// The sizes of the bodies that use a shared upload. A smaller one is usually inline. A larger one would gain little,
/// and its chunks should not wait for the other puts before object GC can free them.
const BODY_BYTES: RangeInclusive<u64> = INLINE_BYTES_MAX as u64..=16 * CHUNK_BYTES_U64;

/// Returns the ID of an extent of the shared upload `upload`. This function is a part of the stored format.
fn extent_id(upload: u128, index: u32) -> u128 {
    xxh3_128_with_seed(&upload.to_be_bytes(), index.into())
}

impl<I: RegisterStore> ObjectStore<I> {
    /// Returns a store for a put whose sender has declared `size` bytes, or zero if it has not. Such a put may use a
    /// shared upload, and can then fail if its body is longer.
    ///
    /// The process must call [`Self::release_shared_uploads`] regularly, as [`ObjectJobs`](super::ObjectJobs) do.
    #[must_use]
    pub fn with_body_size(self, size: u64) -> Self {
        Self { body_size: Some(size), ..self }
    }

    /// Returns the number of chunks of the declared body, if its put may use a shared upload.
    pub(super) fn shared_chunks(&self) -> Option<u32> {
        let size = self.body_size.filter(|size| BODY_BYTES.contains(size))?;
        self.items.enables(GatedFix::ReservedExtents).then(|| Extent { id: 0, size }.chunks())
    }
}
