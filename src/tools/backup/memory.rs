//! Limits on the data that concurrent tasks hold in memory.

use std::hash::BuildHasher as _;

use quorate_protocol::types::Address;
use tokio::sync::{Semaphore, SemaphorePermit};
use xxhash_rust::xxh3::Xxh3DefaultBuilder;

/// The size of a budget. Data has up to three copies in memory while it is decoded or sent.
const BUDGET_BYTES: u32 = 32 << 20;

/// A number of bytes that tasks share. A task must not reserve from a budget of which it already holds a part.
pub(crate) struct MemoryBudget(Semaphore);

impl MemoryBudget {
    pub(crate) fn new() -> Self {
        Self(Semaphore::new(BUDGET_BYTES as usize))
    }

    /// Waits until `bytes` are free. A request that exceeds the budget gets all of it.
    pub(crate) async fn reserve(&self, bytes: u64) -> SemaphorePermit<'_> {
        let permits = u32::try_from(bytes).unwrap_or(u32::MAX).min(BUDGET_BYTES);
        self.0.acquire_many(permits).await.expect("the semaphore is never closed")
    }
}

/// Upper bounds of the sizes of any number of records, in 256 KiB. Each slot has the maximum of the addresses that hash
/// to it, so a few large records do not make all others count as large.
pub(crate) struct RecordSizes(Vec<u32>);

impl RecordSizes {
    pub(crate) fn new() -> Self {
        Self(vec![0; 1 << u16::BITS])
    }

    pub(crate) fn insert(&mut self, address: &Address, bytes: u32) {
        let slot = &mut self.0[Self::slot(address)];
        *slot = bytes.max(*slot);
    }

    pub(crate) fn upper_bound(&self, address: &Address) -> u64 {
        self.0[Self::slot(address)].into()
    }

    fn slot(address: &Address) -> usize {
        let [high, low, ..] = Xxh3DefaultBuilder::new().hash_one(address).to_be_bytes();
        u16::from_be_bytes([high, low]).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_record_raises_its_own_bound_and_few_others() {
        let address = |key: u32| Address::new("t".into(), key.to_string().into(), "".into()).unwrap();
        let mut sizes = RecordSizes::new();
        sizes.insert(&address(0), 1 << 24);
        (0..1000).for_each(|key| sizes.insert(&address(key), 100));
        assert_eq!(sizes.upper_bound(&address(0)), 1 << 24);
        assert!((0..1000).filter(|key| sizes.upper_bound(&address(*key)) == 100).count() > 990);
    }
}
