//! Values: what is written, and whether what is read is what was written.
//!
//! Bytes come from a pool of random ones, for values of real programs do not compress to nothing. A plain value is a
//! slice of it and costs no copy. A marked one tells whose it is:
//!
//! ```text
//!   magic u32 | length u32 | key u64 | sequence u64 | check u64 | fill ..
//!   check: XXH3 of all before it; fill: bytes of the pool from a place that the check names
//! ```
//!
//! The pool is the same in every run, whatever its seed, so a value that an earlier run marked can be read.

use bytes::{BufMut, Bytes, BytesMut};
use quorate_protocol::types::limits::VALUE_BYTES_MAX;
use xxhash_rust::xxh3::xxh3_64;

use crate::rng::WorkloadRng;
use crate::settings::ValueSize;

pub use crate::settings::VALUE_TAG_BYTES;

/// "QBV1".
const MAGIC: u32 = 0x5142_5631;
/// The seed of the pool.
const POOL_SEED: u64 = 0x0051_756F_7261_7465;
/// Places from which a value may be cut: two values share their bytes once in 65,536.
const POOL_OFFSETS: usize = 65_536;
/// Bytes that are laid together: some hundred keys, tokens and short values for one allocation.
const ARENA_BYTES: usize = 64 * 1024;

/// What a marked value says it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ValueTag {
    pub(crate) key: u64,
    pub(crate) sequence: u64,
}

/// Makes values and judges them.
#[derive(Debug)]
pub(crate) struct ValueGenerator {
    pool: Bytes,
    size: ValueSize,
}

impl ValueGenerator {
    pub(crate) fn new(size: ValueSize) -> Self {
        // Whatever was written by a run with longer values can be checked too.
        let mut pool = vec![0; VALUE_BYTES_MAX.min(size.max().max(1 << 20)) + POOL_OFFSETS];
        WorkloadRng::new(POOL_SEED, 0).fill(&mut pool);
        Self { pool: pool.into(), size }
    }

    /// The size of the next value.
    pub(crate) fn sample_size(&self, rng: &mut WorkloadRng) -> usize {
        match self.size {
            ValueSize::Fixed(bytes) => bytes,
            ValueSize::Uniform { min, max } => rng.range_inclusive(min, max),
        }
    }

    /// A value that says nothing.
    pub(crate) fn plain(&self, size: usize, rng: &mut WorkloadRng) -> Bytes {
        let offset = rng.range_inclusive(0, POOL_OFFSETS - 1);
        self.pool.slice(offset..offset + size.min(self.pool.len() - POOL_OFFSETS))
    }

    /// A value that says whose it is, of at least [`VALUE_TAG_BYTES`].
    pub(crate) fn tagged(&self, tag: ValueTag, size: usize, arena: &mut Arena) -> Bytes {
        let size = size.max(VALUE_TAG_BYTES);
        arena.alloc(size, |out| {
            let start = out.len();
            out.put_u32(MAGIC);
            out.put_u32(u32::try_from(size).expect("values have at most 8 MiB"));
            out.put_u64(tag.key);
            out.put_u64(tag.sequence);
            let checksum = xxh3_64(out.get(start..).expect("that was just laid"));
            out.put_u64(checksum);
            out.put_slice(
                self.fill(checksum, size - VALUE_TAG_BYTES).expect("the pool was made for the longest value"),
            );
        })
    }

    /// Reads a marked value. None when it is none, or when a single byte differs.
    pub(crate) fn decode_tag(&self, value: &[u8]) -> Option<ValueTag> {
        let (tag, fill) = value.split_at_checked(VALUE_TAG_BYTES)?;
        let (header, checksum) = tag.split_at_checked(VALUE_TAG_BYTES - 8)?;
        let number = |from: usize, to: usize| {
            header.get(from..to)?.iter().try_fold(0_u64, |number, byte| Some(number << 8 | u64::from(*byte)))
        };
        let checksum = u64::from_be_bytes(checksum.try_into().ok()?);
        let length = usize::try_from(number(4, 8)?).ok()?;
        let is_valid = number(0, 4)? == u64::from(MAGIC)
            && length == value.len()
            && checksum == xxh3_64(header)
            && self.fill(checksum, fill.len())? == fill;
        let tag = ValueTag { key: number(8, 16)?, sequence: number(16, 24)? };
        is_valid.then_some(tag)
    }

    fn fill(&self, checksum: u64, bytes: usize) -> Option<&[u8]> {
        let offset = usize::try_from(checksum).unwrap_or(usize::MAX) % POOL_OFFSETS;
        self.pool.get(offset..offset.checked_add(bytes)?)
    }
}

/// Where small pieces of requests are laid, many for one allocation. A piece keeps its neighbours' memory, so it is for
/// what goes soon.
#[derive(Debug, Default)]
pub(crate) struct Arena(BytesMut);

impl Arena {
    /// Lays a piece of at most so many bytes.
    pub(crate) fn alloc(&mut self, bytes: usize, write: impl FnOnce(&mut BytesMut)) -> Bytes {
        if self.0.capacity() < bytes {
            // What is left of the old one is given up; pieces that are in use keep it.
            self.0 = BytesMut::with_capacity(ARENA_BYTES.max(bytes));
        }
        write(&mut self.0);
        self.0.split().freeze()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marked_values_are_told_from_all_others() {
        let (values, mut arena) = (ValueGenerator::new(ValueSize::Uniform { min: 32, max: 5000 }), Arena::default());
        for (size, sequence) in [(32, 0), (33, 1), (1024, 77), (5000, u64::MAX)] {
            let tag = ValueTag { key: 9, sequence };
            let value = values.tagged(tag, size, &mut arena);
            assert_eq!(value.len(), size);
            assert_eq!(values.decode_tag(&value), Some(tag));
            for at in 0..size {
                let mut bad = value.to_vec();
                bad[at] ^= 1;
                assert_eq!(values.decode_tag(&bad), None, "byte {at} of {size} was changed and nobody saw it");
            }
            assert_eq!(values.decode_tag(&value[..size - 1]), None);
            assert_eq!(values.decode_tag(&[&value[..], b"x"].concat()), None);
        }
        assert_eq!(values.decode_tag(b"foreign"), None);
        assert_eq!(values.decode_tag(&[7; 100]), None);
    }

    #[test]
    fn any_run_reads_the_marks_of_any_other() {
        let (long, short) = (ValueGenerator::new(ValueSize::Fixed(2 << 20)), ValueGenerator::new(ValueSize::Fixed(32)));
        let tag = ValueTag { key: 1, sequence: 2 };
        let value = short.tagged(tag, 32, &mut Arena::default());
        assert_eq!(long.decode_tag(&value), Some(tag));
        let value = long.tagged(tag, 1 << 20, &mut Arena::default());
        assert_eq!(short.decode_tag(&value), Some(tag));
    }

    #[test]
    fn plain_values_have_the_sizes_of_their_law() {
        let values = ValueGenerator::new(ValueSize::Uniform { min: 10, max: 13 });
        let mut rng = WorkloadRng::new(5, 5);
        let mut found = [0_u32; 4];
        for _ in 0..4000 {
            let size = values.sample_size(&mut rng);
            assert_eq!(values.plain(size, &mut rng).len(), size);
            found[size - 10] += 1;
        }
        assert!(found.iter().all(|count| (850..1150).contains(count)), "{found:?}");
    }

    #[test]
    fn arena_keeps_pieces_apart() {
        let mut arena = Arena::default();
        let pieces: Vec<Bytes> =
            (0..20_000_u32).map(|n| arena.alloc(16, |out| out.put_slice(&n.to_be_bytes()))).collect();
        assert!(pieces.iter().zip(0..).all(|(piece, n)| piece[..] == u32::to_be_bytes(n)));
        assert_eq!(arena.alloc(200_000, |out| out.put_bytes(1, 200_000)).len(), 200_000);
    }
}
