//! Hashing of keys to ring positions and partitions.

use xxhash_rust::xxh3::Xxh3;

use crate::types::{Address, PartitionId};

/// A key's position in the 64-bit hash ring. The sort key is not hashed, so all items of one key share a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyHash(u64);

impl KeyHash {
    /// Computes `xxh3_64(table length u16 | table | key)` with the cluster's seed.
    ///
    /// The length distinguishes ("ab", "c") from ("a", "bc"). The seed prevents an outsider from choosing keys that all
    /// fall into one partition.
    #[must_use]
    pub fn of(address: &Address, seed: u64) -> Self {
        let table = address.table().as_bytes();
        let mut hash = Xxh3::with_seed(seed);
        hash.update(&u16::try_from(table.len()).unwrap_or(u16::MAX).to_be_bytes());
        hash.update(table);
        hash.update(address.key());
        Self(hash.digest())
    }

    /// Creates a key hash from its raw value.
    #[must_use]
    pub const fn from_bits(bits: u64) -> Self {
        Self(bits)
    }

    /// Returns the raw value of the hash.
    #[must_use]
    pub const fn to_bits(self) -> u64 {
        self.0
    }
}

/// Returns the partition of `hash` in a ring of `1 << bits` equal partitions, which is given by the top `bits` bits.
#[must_use]
pub fn partition_of(hash: KeyHash, bits: u32) -> PartitionId {
    let top = hash.0.checked_shr(64 - bits).unwrap_or(0);
    PartitionId::new(u16::try_from(top).unwrap_or(u16::MAX))
}
