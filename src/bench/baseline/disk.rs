//! RocksDB alone: the store that a node has, with the accesses that operations make and nothing around them.
//!
//! A put at a replica reads the item, and its turn's batch has the item's record and, for each partition that the turn
//! touched, an entry of the change log. Turns are laid out before the clock starts, and gone through in a circle. The
//! keys fit into memtables and block cache; that is what a floor is.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_protocol::replica::{Batch, ChangeLog, ItemKey, Lookup, Mutation, ReadId, Storage as _};
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::{Durability, PartitionId, WallTime};
use quorate_protocol::version::Siblings;
use quorate_storage::{ShardCallbacks, ShardStorage, Store, StoreOptions};

use super::error::{BaselineError, check_not_stopped};
use super::frames::{SampleMessages, address};
use super::plan::{BaselineOp, BaselinePlan};
use crate::resource_usage::process_cpu_time;

/// What accesses cost.
#[derive(Debug)]
pub(super) struct StorageCost {
    /// A read, microseconds.
    get_us: f64,
    /// A read-modify-write, microseconds, by the size of the batch.
    put_us: Vec<(usize, f64)>,
}

/// A node's memory for blocks and for writes, as its configuration has them by default.
const MEMORY_BYTES: usize = 256 << 20;
/// Accesses between two looks at the clock.
const ACCESSES_PER_ROUND: usize = 256;

impl StorageCost {
    /// One access of an operation, microseconds.
    pub(super) fn cost_us(&self, operation: BaselineOp, batch: usize) -> f64 {
        match operation {
            BaselineOp::Get => self.get_us,
            BaselineOp::Put => self.put_us.iter().find(|(size, _)| *size == batch).map_or(0.0, |(_, cost)| *cost),
        }
    }
}

/// An item's place.
struct ItemLocation {
    partition: PartitionId,
    key: ItemKey,
}

/// A turn: its items, and what it writes.
struct PreparedBatch {
    items: Vec<usize>,
    batch: Batch,
}

/// Fills a store and measures reads, and read-modify-writes in batches of each size that the plan leads to.
pub(super) fn measure(
    plan: &BaselinePlan,
    messages: &SampleMessages,
    path: &Path,
    stop: &AtomicBool,
) -> Result<StorageCost, BaselineError> {
    let partitions: Vec<PartitionId> = (0..plan.partitions).map(PartitionId::new).collect();
    let options = StoreOptions {
        path: path.to_owned(),
        block_cache_bytes: MEMORY_BYTES,
        // A node finds recent items in front of RocksDB; the floor is RocksDB's.
        item_cache_bytes: 0,
        write_buffer_bytes: MEMORY_BYTES,
        // No fsync: its cost is waiting, not CPU, and all writes of a moment share one.
        durability: Durability::Os,
        interval: Duration::from_millis(100),
        read_threads: 1,
        table_files_max: None,
    };
    let store = Store::open(options)?.create_partitions(&partitions)?;
    let callbacks = ShardCallbacks { completed: Arc::new(drop), durable: Arc::new(drop), failed: Arc::new(|_| ()) };
    let handle = store.shard_handle(callbacks);
    let mut storage = handle.storage();
    let locations = item_locations(plan)?;
    // Every item is there before anything is measured.
    for prepared in prepare_batches(&locations, &messages.record, ACCESSES_PER_ROUND) {
        storage.commit(&prepared.batch)?;
    }
    let mut sizes: Vec<usize> = plan.in_flight.iter().map(|count| count.div_ceil(plan.nodes)).collect();
    sizes.sort_unstable();
    sizes.dedup();
    let mut put_us = Vec::new();
    for size in sizes {
        check_not_stopped(stop)?;
        let batches = prepare_batches(&locations, &messages.record, size);
        let cost = cost_us(plan.time, |at| {
            let Some(prepared) = batches.get(at % batches.len().max(1)) else { return Ok(0) };
            for location in prepared.items.iter().filter_map(|location| locations.get(*location)) {
                read_item(&mut storage, location)?;
            }
            storage.commit(&prepared.batch)?;
            Ok(prepared.items.len())
        })?;
        put_us.push((size, cost));
    }
    let get_us = cost_us(plan.time, |at| {
        let from = at * ACCESSES_PER_ROUND;
        for index in from..from + ACCESSES_PER_ROUND {
            if let Some(location) = locations.get(index % locations.len()) {
                read_item(&mut storage, location)?;
            }
        }
        Ok(ACCESSES_PER_ROUND)
    })?;
    Ok(StorageCost { get_us, put_us })
}

/// Repeats a piece of work for half the time, and then for all of it: CPU of one access, microseconds.
fn cost_us(time: Duration, mut work: impl FnMut(usize) -> Result<usize, BaselineError>) -> Result<f64, BaselineError> {
    let mut at = 0;
    let mut run_for = |time: Duration| -> Result<f64, BaselineError> {
        let (started_at, used) = (Instant::now(), process_cpu_time());
        let mut accesses = 0;
        while started_at.elapsed() < time {
            accesses += work(at)?;
            at += 1;
        }
        let used = process_cpu_time().saturating_sub(used);
        Ok(used.as_secs_f64() * 1e6 / (accesses as f64).max(1.0))
    };
    run_for(time / 2)?;
    run_for(time)
}

/// Reads one item; it must be there.
fn read_item(storage: &mut ShardStorage<'_>, location: &ItemLocation) -> Result<(), BaselineError> {
    match storage.read(ReadId::new(0), location.partition, &location.key) {
        Lookup::Ready(Ok(Some(record))) => {
            std::hint::black_box(record);
            Ok(())
        }
        // A miss of the cache is read by another thread, whose CPU counts as well.
        Lookup::Pending => Ok(()),
        Lookup::Ready(Ok(None)) => Err(BaselineError::Read("an item is gone".to_owned())),
        Lookup::Ready(Err(error)) => Err(BaselineError::Read(error.to_string())),
    }
}

/// All items, each in its partition: spread evenly, as hashes spread them.
fn item_locations(plan: &BaselinePlan) -> Result<Vec<ItemLocation>, BaselineError> {
    let location = |number: usize| {
        let address = address(number)?;
        let hash = KeyHash::of(&address, 1);
        let partition = u16::try_from(hash.to_bits() % u64::from(plan.partitions)).unwrap_or(0);
        Ok(ItemLocation { partition: PartitionId::new(partition), key: ItemKey::new(&address, hash) })
    };
    (0..plan.keys).map(location).collect()
}

/// The turns that write every item once, so many at a time.
fn prepare_batches(locations: &[ItemLocation], record: &Bytes, size: usize) -> Vec<PreparedBatch> {
    let item = Siblings::decode(record).expect("the sample record is valid");
    let new_log = || ChangeLog::load(&[], usize::MAX).expect("an empty log is valid");
    let mut logs = BTreeMap::new();
    let numbered: Vec<usize> = (0..locations.len()).collect();
    let prepared = |indexes: &[usize]| {
        let mut batch = Batch::default();
        for location in indexes.iter().filter_map(|index| locations.get(*index)) {
            let (partition, key) = (location.partition, location.key.clone());
            let value = Some(record.clone());
            batch.mutations.push(Mutation { partition, key: key.as_bytes().clone(), value });
            let log = logs.entry(partition).or_insert_with(new_log);
            item.versions().iter().for_each(|version| log.record(&key, version));
        }
        for (partition, log) in &mut logs {
            log.flush_into(*partition, WallTime::from_millis(1), &mut batch);
        }
        PreparedBatch { items: indexes.to_vec(), batch }
    };
    numbered.chunks(size.max(1)).map(prepared).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn turns_write_every_item_once_and_log_each_partition_once() {
        let plan = BaselinePlan { partitions: 4, keys: 100, ..BaselinePlan::default() };
        let locations = item_locations(&plan).unwrap();
        let batches = prepare_batches(&locations, &SampleMessages::new(10).unwrap().record, 30);
        assert_eq!(batches.iter().map(|prepared| prepared.items.len()).collect::<Vec<_>>(), [30, 30, 30, 10]);
        for prepared in &batches {
            let mut partitions: Vec<_> = prepared.batch.mutations.iter().map(|mutation| mutation.partition).collect();
            let items = prepared.items.len();
            partitions.drain(..items);
            let logged = partitions.len();
            partitions.sort_unstable();
            partitions.dedup();
            assert!((1..=4).contains(&logged) && logged == partitions.len(), "one entry for each partition");
        }
    }
}
