//! The storage part of the baseline: a node's RocksDB store, without any replication logic.
//!
//! A put on a replica reads the item and commits a batch with the item record, its digest index row and one change log
//! entry per affected partition. The batches are built before the measurement and replayed in a loop. All keys fit in
//! the memtables and block cache, so the result is a lower bound.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_protocol::merkle::ListedItem;
use quorate_protocol::replica::{Batch, ChangeLog, DigestCodec, ItemKey, Lookup, Mutation, ReadId, Storage as _};
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::{Durability, PartitionId, WallTime};
use quorate_protocol::version::Siblings;
use quorate_storage::{ShardCallbacks, ShardStorage, Store, StoreOptions};

use super::error::{BaselineError, check_not_stopped};
use super::frames::{SampleMessages, address};
use super::plan::{BaselineOp, BaselinePlan};
use crate::resource_usage::process_cpu_time;

/// The measured CPU cost of RocksDB reads and writes.
#[derive(Debug)]
pub(super) struct StorageCost {
    /// CPU time per read in microseconds.
    get_us: f64,
    /// The CPU time per read-modify-write for each RocksDB write batch size, as `(batch size, microseconds)`.
    put_us: Vec<(usize, f64)>,
}

/// Size of the block cache and of the write buffers, equal to a node's defaults.
const MEMORY_BYTES: usize = 256 << 20;
/// Number of RocksDB accesses that the storage benchmark performs between checks of the elapsed time.
const ACCESSES_PER_ROUND: usize = 256;

impl StorageCost {
    /// Returns the CPU time of one storage access for the operation and batch size, in microseconds.
    pub(super) fn cost_us(&self, operation: BaselineOp, batch: usize) -> f64 {
        match operation {
            BaselineOp::Get => self.get_us,
            BaselineOp::Put => self.put_us.iter().find(|(size, _)| *size == batch).map_or(0.0, |(_, cost)| *cost),
        }
    }
}

/// The partition and storage key of a benchmark item.
struct ItemLocation {
    partition: PartitionId,
    key: ItemKey,
}

/// A RocksDB write batch that the storage benchmark builds in advance, with the indexes of the items that it writes.
struct PreparedBatch {
    items: Vec<usize>,
    batch: Batch,
}

/// Fills a RocksDB store, then measures the CPU cost of reads and of read-modify-writes at each write batch size that
/// `plan` implies.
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
        // Disable the item cache so that the baseline measures RocksDB itself.
        item_cache_bytes: 0,
        write_buffer_bytes: MEMORY_BYTES,
        // Skip fsync: it costs waiting time rather than CPU, and concurrent writes share one.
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
    // Write every item before measuring.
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

/// Measures the CPU time per RocksDB access, in microseconds, by calling `work` repeatedly for `time` after a warmup of
/// `time / 2`. `work` returns the number of accesses that it made.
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

/// Reads one item, and fails if it is missing.
fn read_item(storage: &mut ShardStorage<'_>, location: &ItemLocation) -> Result<(), BaselineError> {
    match storage.read(ReadId::new(0), location.partition, &location.key) {
        Lookup::Ready(Ok(Some(record))) => {
            std::hint::black_box(record);
            Ok(())
        }
        // The read pool handles cache misses. Its CPU time is counted too.
        Lookup::Pending => Ok(()),
        Lookup::Ready(Ok(None)) => {
            Err(BaselineError::Read("RocksDB did not return an item that was just written".to_owned()))
        }
        Lookup::Ready(Err(error)) => Err(BaselineError::Read(error.to_string())),
    }
}

/// Returns the locations of all benchmark items, hashed evenly over the partitions.
fn item_locations(plan: &BaselinePlan) -> Result<Vec<ItemLocation>, BaselineError> {
    let location = |number: usize| {
        let address = address(number)?;
        let hash = KeyHash::of(&address, 1);
        let partition = u16::try_from(hash.to_bits() % u64::from(plan.partitions)).unwrap_or(0);
        Ok(ItemLocation { partition: PartitionId::new(partition), key: ItemKey::new(&address, hash) })
    };
    (0..plan.keys).map(location).collect()
}

/// Builds RocksDB write batches of `size` items each, which together write every benchmark item once.
fn prepare_batches(locations: &[ItemLocation], record: &Bytes, size: usize) -> Vec<PreparedBatch> {
    let item = Siblings::decode(record).expect("the sample record is valid");
    let new_log = || ChangeLog::load(&[], usize::MAX).expect("an empty log is valid");
    let mut logs = BTreeMap::new();
    let mut codec = DigestCodec::default();
    let numbered: Vec<usize> = (0..locations.len()).collect();
    let prepared = |indexes: &[usize]| {
        let mut batch = Batch::default();
        for location in indexes.iter().filter_map(|index| locations.get(*index)) {
            let (partition, key) = (location.partition, location.key.clone());
            let value = Some(record.clone());
            batch.mutations.push(Mutation { partition, key: key.as_bytes().clone(), value });
            batch.mutations.push(codec.encode(partition, &ListedItem::of(key.as_bytes().clone(), record)));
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
    fn batches_write_each_item_once_and_log_each_partition_once() {
        let plan = BaselinePlan { partitions: 4, keys: 100, ..BaselinePlan::default() };
        let locations = item_locations(&plan).unwrap();
        let batches = prepare_batches(&locations, &SampleMessages::new(10).unwrap().record, 30);
        assert_eq!(batches.iter().map(|prepared| prepared.items.len()).collect::<Vec<_>>(), [30, 30, 30, 10]);
        for prepared in &batches {
            let mut partitions: Vec<_> = prepared.batch.mutations.iter().map(|mutation| mutation.partition).collect();
            let items = prepared.items.len();
            partitions.drain(..2 * items);
            let logged = partitions.len();
            partitions.sort_unstable();
            partitions.dedup();
            assert!((1..=4).contains(&logged) && logged == partitions.len(), "one entry for each partition");
        }
    }
}
