//! Hashing of keys to ring positions and partitions.

use xxhash_rust::xxh3::{Xxh3, xxh3_64_with_seed};

use crate::types::{Address, PartitionId};

/// A key's position in the 64-bit hash ring. The sort key is not hashed, so all items of one key share a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyHash(u64);

impl KeyHash {
    /// Computes `xxh3_64(table length u16 | table | key)` with the cluster's seed.
    ///
    /// The length distinguishes ("ab", "c") from ("a", "bc"). The seed prevents an outsider from choosing keys that all
    /// fall into one partition.
    ///
    /// In an ordered table, the key only selects a stripe, and all keys of a stripe have the same hash. Its top bits
    /// are the number of the stripe, so the stripes spread evenly over any number of partitions. A key of one byte
    /// selects the stripe with that number, so that a request can address a stripe like an item.
    #[must_use]
    pub fn of(address: &Address, seed: u64) -> Self {
        let table = address.table().as_bytes();
        if let Some(stripes) = address.table().stripes() {
            let stripe = match address.key().as_ref() {
                [byte] => u64::from(*byte),
                key => xxh3_64_with_seed(key, seed),
            } % u64::from(stripes);
            // The other bits are random. Evenly spaced partitions would all belong to the same shard.
            let rest = xxh3_64_with_seed(table, seed ^ stripe) & !u64::from(stripes - 1);
            return Self((rest | stripe).rotate_right(stripes.ilog2()));
        }
        let mut hash = Xxh3::with_seed(seed);
        hash.update(&u16::try_from(table.len()).unwrap_or(u16::MAX).to_be_bytes());
        hash.update(table);
        hash.update(address.key());
        Self(hash.digest())
    }

    /// Returns the number of the stripe that has this hash, in a table with this many `stripes`.
    #[must_use]
    pub fn stripe(self, stripes: u16) -> u64 {
        self.0.rotate_left(stripes.ilog2()) & u64::from(stripes - 1)
    }

    raw_conversions!(from_bits, to_bits, u64);
}

/// Returns the partition of `hash` in a ring of `1 << bits` equal partitions, which is given by the top `bits` bits.
#[must_use]
pub fn partition_of(hash: KeyHash, bits: u32) -> PartitionId {
    let top = hash.0.checked_shr(64 - bits).unwrap_or(0);
    PartitionId::new(u16::try_from(top).unwrap_or(u16::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::TableName;

    #[test]
    fn stripes_spread_evenly_over_any_number_of_partitions() {
        for (stripes, bits) in (0..=8).flat_map(|exponent| (0..=16).map(move |bits| (1_u16 << exponent, bits))) {
            let table = TableName::new(format!("t~{stripes}").into()).unwrap();
            let partitions: Vec<_> =
                table.stripe_addresses().map(|address| partition_of(KeyHash::of(&address, 7), bits)).collect();
            let share = (usize::from(stripes) >> bits).max(1);
            assert!(partitions.is_sorted() && partitions.len() == usize::from(stripes));
            assert!(partitions.chunk_by(PartialEq::eq).all(|same| same.len() == share), "{stripes} in 2^{bits}");
        }
    }

    /// The hashes are a stable format.
    #[test]
    fn sequential_keys_spread_over_the_hashes_of_the_stripes() {
        let table = TableName::new("pages~4".into()).unwrap();
        let hashes: Vec<_> = table.stripe_addresses().map(|address| KeyHash::of(&address, 7)).collect();
        let mut counts = [0; 4];
        for number in 0..4_000 {
            let address = Address::new("pages~4".into(), format!("{number:05}").into(), "s".into()).unwrap();
            counts[hashes.binary_search(&KeyHash::of(&address, 7)).unwrap()] += 1;
        }
        assert_eq!((hashes[1].to_bits(), counts), (0x57f1_3a24_7dc3_bef7, [1_026, 1_017, 972, 985]));
    }
}
