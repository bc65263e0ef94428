//! Pieces: runs of bytes that were written together, each in chunks of 1 MiB.
//!
//! ```text
//!   piece 7, 2.5 MiB      chunk 7/0   1 MiB     chunk 7/1   1 MiB     chunk 7/2   0.5 MiB
//! ```
//!
//! A chunk is an item whose key is the piece's random number and its own place in it, so the chunks of one piece lie
//! all over the ring. It is written once and never changed: who writes the same bytes again draws another number. So a
//! reader who goes from manifest to chunks cannot meet the bytes of another object.

use std::ops::Range;

use bytes::Bytes;
use quorate_protocol::types::Address;
use quorate_protocol::types::limits::VALUE_BYTES_MAX_DEFAULT;
use serde::{Deserialize, Serialize};

/// Bytes of every chunk of a piece but the last: what nodes take unless they are told to take less.
pub const CHUNK_BYTES: usize = VALUE_BYTES_MAX_DEFAULT;
/// The same as a length of something long.
pub(super) const CHUNK_BYTES_U64: u64 = CHUNK_BYTES as u64;
/// Largest object, bytes: 5 TiB, as at Amazon.
pub const OBJECT_BYTES_MAX: u64 = 5 << 40;
/// The table of the chunks.
pub(super) const CHUNKS_TABLE: &str = "quorate.object-chunks";

/// The number of any chunk is a u32.
const _: () = assert!(OBJECT_BYTES_MAX / CHUNK_BYTES_U64 <= u32::MAX as u64);

/// A run of bytes in chunks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    /// Its random number.
    pub id: u128,
    /// The size of the piece, bytes.
    pub size: u64,
}

/// Some bytes of one chunk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ChunkSlice {
    pub(super) extent: u128,
    pub(super) number: u32,
    /// Which of the chunk's bytes.
    pub(super) bytes: Range<usize>,
    /// How many the chunk has.
    pub(super) chunk_len: usize,
}

impl Extent {
    /// How many chunks it has.
    #[must_use]
    pub fn chunks(&self) -> u32 {
        u32::try_from(self.size.div_ceil(CHUNK_BYTES_U64)).unwrap_or(u32::MAX)
    }

    /// The slices of chunks that these bytes of the piece lie in.
    fn slices(self, range: Range<u64>) -> impl Iterator<Item = ChunkSlice> {
        let (first, end) = (range.start / CHUNK_BYTES_U64, range.end.div_ceil(CHUNK_BYTES_U64));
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

/// The slices of chunks that these bytes of an object lie in, in order. Nothing is laid out before it is asked for: an
/// object may have five million chunks.
pub(super) fn slices(extents: Vec<Extent>, range: Range<u64>) -> impl Iterator<Item = ChunkSlice> + Send {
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

/// Where a chunk lies.
pub(super) fn chunk_address(extent: u128, number: u32) -> Address {
    let key = [extent.to_be_bytes().as_slice(), number.to_be_bytes().as_slice()].concat();
    Address::new(CHUNKS_TABLE.into(), key.into(), Bytes::new()).expect("a key of 20 bytes is none too long")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Against the object written out, one number for each byte's place: any range of any pieces is found whole, in
        /// order, and nothing else is.
        #[test]
        fn slices_are_the_range(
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
            let (one, other) = (offset(bounds.0), offset(bounds.1));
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
