//! Extents: runs of bytes that were written together and are stored in chunks of 1 MiB.
//!
//! ```text
//!   extent 7, 2.5 MiB      chunk 7/0   1 MiB     chunk 7/1   1 MiB     chunk 7/2   0.5 MiB
//! ```
//!
//! A chunk is an item whose key is the extent's random ID and the chunk's index, so the chunks of an extent are spread
//! over the ring. Chunks are immutable: uploading the same bytes again uses a new ID. A reader that follows a manifest
//! therefore never finds the bytes of another object.

use std::ops::Range;

use bytes::Bytes;
use quorate_protocol::types::limits::VALUE_BYTES_MAX_DEFAULT;
use quorate_protocol::types::{Address, CHUNKS_TABLE};
use serde::{Deserialize, Serialize};

/// The size in bytes of the chunks into which an object or uploaded part is split; only the last may be shorter. It
/// equals the nodes' default value size limit.
pub const CHUNK_BYTES: usize = VALUE_BYTES_MAX_DEFAULT;
/// [`CHUNK_BYTES`] as a `u64`, for calculations with object offsets.
pub(super) const CHUNK_BYTES_U64: u64 = CHUNK_BYTES as u64;
/// The maximum object size in bytes: 5 TiB, as in Amazon S3.
pub const OBJECT_BYTES_MAX: u64 = 5 << 40;

/// Every chunk index must fit in a `u32`.
const _: () = assert!(OBJECT_BYTES_MAX / CHUNK_BYTES_U64 <= u32::MAX as u64);

/// Locates a contiguous range of an object's bytes, which is stored as consecutively numbered chunks under one ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    /// The random ID of this sequence of object chunks. The key of each chunk starts with it.
    pub id: u128,
    /// The total size in bytes of this sequence of object chunks.
    pub size: u64,
}

/// The part of one stored chunk that is needed to read a byte range of an object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChunkSlice {
    pub(super) extent: u128,
    pub(super) number: u32,
    /// The byte range, relative to the start of the chunk.
    pub(super) bytes: Range<usize>,
    /// The expected length of the entire chunk in bytes.
    pub(super) chunk_len: usize,
}

impl ChunkSlice {
    /// Returns the number of bytes in the slice.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.bytes.len() as u64
    }

    /// Returns the size of the entire chunk, which stays in memory as long as the bytes of the slice.
    #[must_use]
    pub const fn chunk_len(&self) -> usize {
        self.chunk_len
    }
}

impl Extent {
    /// Returns the number of chunks into which the data of this object or uploaded part is split.
    #[must_use]
    pub fn chunks(&self) -> u32 {
        u32::try_from(self.size.div_ceil(CHUNK_BYTES_U64)).unwrap_or(u32::MAX)
    }

    /// Maps a byte range of this sequence of chunks to the individual chunks and the bytes to read from each.
    fn slices(self, range: Range<u64>) -> impl Iterator<Item = ChunkSlice> {
        let first = range.start / CHUNK_BYTES_U64;
        let end = range.end.div_ceil(CHUNK_BYTES_U64);
        let within = move |offset: u64, chunk: u64| {
            usize::try_from(
                offset.clamp(chunk * CHUNK_BYTES_U64, (chunk + 1) * CHUNK_BYTES_U64) - chunk * CHUNK_BYTES_U64,
            )
            .unwrap_or(CHUNK_BYTES)
        };
        let chunks = if range.is_empty() { 0..0 } else { first..end };
        chunks.map(move |chunk| ChunkSlice {
            extent: self.id,
            number: u32::try_from(chunk).unwrap_or(u32::MAX),
            bytes: within(range.start, chunk)..within(range.end, chunk),
            chunk_len: within(self.size, chunk),
        })
    }
}

/// Returns the chunk slices that cover a byte range of an object, in order. The iterator is lazy because an object can
/// have five million chunks.
pub(super) fn slices(
    extents: impl IntoIterator<Item = Extent, IntoIter: Send>,
    range: Range<u64>,
) -> impl Iterator<Item = ChunkSlice> + Send {
    let with_offsets = extents.into_iter().scan(0_u64, |end, extent| {
        let start = *end;
        *end = start.saturating_add(extent.size);
        Some((start, extent))
    });
    with_offsets.flat_map(move |(start, extent)| {
        let within = |offset: u64| offset.saturating_sub(start).min(extent.size);
        extent.slices(within(range.start)..within(range.end))
    })
}

/// Returns the address of the item that stores chunk `number` of an object or uploaded part.
pub(super) fn chunk_address(extent: u128, number: u32) -> Address {
    let key = [extent.to_be_bytes().as_slice(), number.to_be_bytes().as_slice()].concat();
    Address::new(CHUNKS_TABLE.into(), key.into(), Bytes::new()).expect("a 20-byte key is within the limit")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// For any extents and any range, the slices are contiguous, in order and within their chunks.
        #[test]
        fn slices_cover_exactly_the_requested_range(
            sizes in prop::collection::vec(
                prop_oneof![
                0..3_u64,
                CHUNK_BYTES_U64 - 1..=CHUNK_BYTES_U64 + 1,
                2 * CHUNK_BYTES_U64..=2 * CHUNK_BYTES_U64 + 1,
            ],
                0..5,
            ),
            bounds in any::<(prop::sample::Index, prop::sample::Index)>(),
        ) {
            let total: u64 = sizes.iter().sum();
            let offset = |index: prop::sample::Index| index.index(usize::try_from(total).unwrap() + 1) as u64;
            let one = offset(bounds.0);
            let other = offset(bounds.1);
            let range = one.min(other)..one.max(other);
            let extents: Vec<Extent> = (0..).zip(&sizes).map(|(id, size)| Extent { id, size: *size }).collect();
            let mut next = range.start;
            for slice in slices(extents.clone(), range.clone()) {
                let index = usize::try_from(slice.extent).unwrap();
                let start: u64 = sizes[..index].iter().sum::<u64>() + u64::from(slice.number) * CHUNK_BYTES_U64;
                prop_assert_eq!(start + slice.bytes.start as u64, next);
                prop_assert!(!slice.bytes.is_empty() && slice.bytes.end <= slice.chunk_len);
                prop_assert!(slice.chunk_len <= CHUNK_BYTES);
                prop_assert!(slice.number < extents[index].chunks());
                next = start + slice.bytes.end as u64;
            }
            prop_assert_eq!(next, range.end.max(range.start));
        }
    }
}
