//! Sets of Merkle leaves.

use super::tree::{LEAF_BITS, LEAVES};

/// A set of the leaves of one Merkle tree, stored as a bitmap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeafSet(pub(crate) Box<[u64; LEAVES / 64]>);

impl Default for LeafSet {
    fn default() -> Self {
        Self(Box::new([0; LEAVES / 64]))
    }
}

impl LeafSet {
    /// Returns the smallest key hash, starting at `hash`, that is in the same partition and in one of these leaves.
    #[must_use]
    pub fn next_hash(&self, hash: u64, partition_bits: u32) -> Option<u64> {
        let width = (u64::BITS - LEAF_BITS).saturating_sub(partition_bits);
        let leaf = usize::try_from((hash >> width) % LEAVES as u64).ok()?;
        let contains = |leaf: usize| self.0.get(leaf / 64).is_some_and(|word| word >> (leaf % 64) & 1 == 1);
        let skipped = (leaf..LEAVES).position(contains)?;
        Some(hash.max(((hash >> width) + skipped as u64) << width))
    }
}

impl FromIterator<u16> for LeafSet {
    fn from_iter<I: IntoIterator<Item = u16>>(leaves: I) -> Self {
        let mut set = Self::default();
        for leaf in leaves {
            *set.0.get_mut(usize::from(leaf / 64)).expect("a tree has 4,096 leaves") |= 1 << (leaf % 64);
        }
        set
    }
}
