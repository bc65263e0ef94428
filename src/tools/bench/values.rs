//! Generation and validation of benchmark values.
//!
//! Values come from a pool of random bytes, because real data is not perfectly compressible. A plain value is a
//! zero-copy slice of the pool. A tagged value identifies the write that produced it:
//!
//! ```text
//!   magic u32 | length u32 | key u64 | sequence u64 | checksum u64 | fill ..
//!   checksum: XXH3 of the preceding fields; fill: pool bytes from an offset derived from the checksum
//! ```
//!
//! The pool does not depend on the run's seed, so a run can validate the values of an earlier run.

use bytes::{BufMut, Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_64;

use crate::rng::WorkloadRng;
use crate::settings::ValueSize;

pub use crate::settings::VALUE_TAG_BYTES;

/// The magic number at the start of every benchmark value written with `--verify`: "QBV1" in ASCII.
const MAGIC: u32 = 0x5142_5631;
/// The fixed seed of the random bytes from which all benchmark values are taken.
const POOL_SEED: u64 = 0x0051_756F_7261_7465;
/// Number of offsets at which a benchmark value can start in the shared buffer of random bytes. Two values have the
/// same bytes with probability 1/65,536.
const POOL_OFFSETS: usize = 65_536;
/// Size of an arena block, which holds hundreds of keys, tokens and short values in one allocation.
const ARENA_BYTES: usize = 64 * 1024;

/// The key number and write sequence number embedded in a benchmark value for verification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ValueTag {
    pub(crate) key: u64,
    pub(crate) sequence: u64,
}

/// A generator of the values that a benchmark writes. It can embed a key number and write sequence number in a value,
/// and validate such a value when it is read back.
#[derive(Debug)]
pub(crate) struct ValueGenerator {
    pool: Bytes,
    size: ValueSize,
}

impl ValueGenerator {
    pub(crate) fn new(size: ValueSize) -> Self {
        // Use at least 1 MiB, so that larger values from earlier runs can be validated too.
        let mut pool = vec![0; size.max().max(1 << 20) + POOL_OFFSETS];
        WorkloadRng::new(POOL_SEED, 0).fill(&mut pool);
        Self { pool: pool.into(), size }
    }

    /// Samples the size of the next value in bytes.
    pub(crate) fn sample_size(&self, rng: &mut WorkloadRng) -> usize {
        match self.size {
            ValueSize::Fixed(bytes) => bytes,
            ValueSize::Uniform { min, max } => rng.range_inclusive(min, max),
        }
    }

    /// Returns a benchmark value of `size` random bytes, without a header for verification.
    pub(crate) fn plain(&self, size: usize, rng: &mut WorkloadRng) -> Bytes {
        let offset = rng.range_inclusive(0, POOL_OFFSETS - 1);
        self.pool.slice(offset..offset + size.min(self.pool.len() - POOL_OFFSETS))
    }

    /// Returns a benchmark value that embeds the key number and write sequence number in `tag`, so that reads can be
    /// verified. Its size is at least [`VALUE_TAG_BYTES`].
    pub(crate) fn tagged(&self, tag: ValueTag, size: usize, arena: &mut Arena) -> Bytes {
        let size = size.max(VALUE_TAG_BYTES);
        arena.alloc(size, |out| {
            let start = out.len();
            out.put_u32(MAGIC);
            out.put_u32(u32::try_from(size).expect("values have at most 8 MiB"));
            out.put_u64(tag.key);
            out.put_u64(tag.sequence);
            let checksum = xxh3_64(out.get(start..).expect("the header was just written"));
            out.put_u64(checksum);
            out.put_slice(
                self.fill(checksum, size - VALUE_TAG_BYTES).expect("the pool is large enough for the largest value"),
            );
        })
    }

    /// Returns the key number and write sequence number embedded in a benchmark value, or `None` if they are missing or
    /// any byte of the value is corrupt.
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

/// A bump allocator for small, short-lived request buffers. Each buffer keeps its entire block alive.
#[derive(Debug, Default)]
pub(crate) struct Arena(BytesMut);

impl Arena {
    /// Allocates a buffer of at most `bytes` bytes and fills it by calling `write`.
    pub(crate) fn alloc(&mut self, bytes: usize, write: impl FnOnce(&mut BytesMut)) -> Bytes {
        if self.0.capacity() < bytes {
            // Abandon the rest of the old block. It is freed when its last buffer is dropped.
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
    fn tagged_value_decodes_only_if_unmodified() {
        let values = ValueGenerator::new(ValueSize::Uniform { min: 32, max: 5000 });
        let mut arena = Arena::default();
        for (size, sequence) in [(32, 0), (33, 1), (1024, 77), (5000, u64::MAX)] {
            let tag = ValueTag { key: 9, sequence };
            let value = values.tagged(tag, size, &mut arena);
            assert_eq!(value.len(), size);
            assert_eq!(values.decode_tag(&value), Some(tag));
            for at in 0..size {
                let mut bad = value.to_vec();
                bad[at] ^= 1;
                assert_eq!(values.decode_tag(&bad), None, "corruption of byte {at} of {size} was not detected");
            }
            assert_eq!(values.decode_tag(&value[..size - 1]), None);
            assert_eq!(values.decode_tag(&[&value[..], b"x"].concat()), None);
        }
        assert_eq!(values.decode_tag(b"foreign"), None);
        assert_eq!(values.decode_tag(&[7; 100]), None);
    }

    #[test]
    fn tags_decode_across_generators_with_different_sizes() {
        let long = ValueGenerator::new(ValueSize::Fixed(2 << 20));
        let short = ValueGenerator::new(ValueSize::Fixed(32));
        let tag = ValueTag { key: 1, sequence: 2 };
        let value = short.tagged(tag, 32, &mut Arena::default());
        assert_eq!(long.decode_tag(&value), Some(tag));
        let value = long.tagged(tag, 1 << 20, &mut Arena::default());
        assert_eq!(short.decode_tag(&value), Some(tag));
    }

    #[test]
    fn plain_value_sizes_are_uniformly_distributed() {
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
    fn arena_buffers_do_not_overlap() {
        let mut arena = Arena::default();
        let pieces: Vec<Bytes> =
            (0..20_000_u32).map(|n| arena.alloc(16, |out| out.put_slice(&n.to_be_bytes()))).collect();
        assert!(pieces.iter().zip(0..).all(|(piece, n)| piece[..] == u32::to_be_bytes(n)));
        assert_eq!(arena.alloc(200_000, |out| out.put_bytes(1, 200_000)).len(), 200_000);
    }
}
