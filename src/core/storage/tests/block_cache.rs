//! Tests of lookups that miss the block cache.

use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
use rocksdb::properties::AGGREGATED_TABLE_PROPERTIES;

use super::*;
use crate::tuning::BLOB_BYTES_MIN;

/// Returns a store with a tiny block cache that has `rows` in its files.
fn reopened_with(path: &Path, rows: Vec<Mutation>) -> Store {
    let store = open(path, Durability::Os);
    commit_batch(&store, &batch(rows));
    store.close().unwrap();
    Store::open(StoreOptions { block_cache_bytes: 64 << 10, ..options(path, Durability::Os) }).unwrap()
}

#[test]
fn uncached_blob_is_read_by_the_pool_even_if_its_key_is_cached() {
    let temp_dir = tempfile::tempdir().unwrap();
    let (keys, value) = ([1, 2].map(|hash| item_key("t", hash, b"")), Bytes::from(random_bytes(1, BLOB_BYTES_MIN)));
    let store = reopened_with(temp_dir.path(), keys.iter().map(|key| put(0, key, &value)).collect());
    let (shard_handle, events) = shard_with_events(&store);
    let (mut storage, id) = (shard_handle.storage(), ReadId::new(1));
    for key in &keys {
        assert_eq!(storage.read(id, ZERO, key), Lookup::Pending);
        assert_eq!(next_event(&events), Event::Completed(ReadCompletion::Read { id, result: Ok(Some(value.clone())) }));
        assert_eq!(storage.read(id, ZERO, key), Lookup::Ready(Ok(Some(value.clone()))));
    }
}

#[test]
fn filters_larger_than_the_cache_are_reported_and_read_in_small_blocks() {
    let temp_dir = tempfile::tempdir().unwrap();
    let (key, value) = (|n: u64| item_key("t", 1, &random_bytes(n, 8)), |n| random_bytes(n, 128));
    let store = reopened_with(temp_dir.path(), (0..80_000).map(|n| put(0, &key(n), &value(n))).collect());
    let (db, handle) = (store.database.db(), store.database.cf_handle(CfName::Partition(ZERO)).unwrap());
    let properties = db.property_value_cf(&handle, AGGREGATED_TABLE_PROPERTIES).unwrap().unwrap();
    let sizes =
        properties.split("; ").filter(|field| field.starts_with("index block") || field.starts_with("filter block"));
    let exact: u64 = sizes.map(|field| field.rsplit('=').next().unwrap().parse::<u64>().unwrap()).sum();
    let stats = crate::sampling::sample(&store.database);
    assert!(exact > stats.cache_capacity_bytes, "{exact}");
    assert!(stats.filter_and_index_bytes.abs_diff(exact) < exact / 5, "{exact}, {stats:?}");

    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut context = PerfContext::default();
    for n in 0..200 {
        context.reset();
        assert_eq!(db.get_cf(&handle, key(n).as_bytes()).unwrap(), Some(value(n)));
        assert!(context.metric(PerfMetric::BlockReadByte) < 10_000, "{}", context.report(true));
    }
    // Pinning the filters would also avoid reads, but without a bound on memory.
    assert!(crate::sampling::sample(&store.database).cache_bytes < exact * 3 / 4);
}

/// Regression test: the hash buckets of 1,024 empty memtables exceeded the write buffers, and no limit covered the
/// other memory of partitions.
#[test]
fn many_partitions_fit_the_write_buffers_and_shrink_the_block_cache() {
    const CACHE_BYTES: u64 = 256 << 20;
    let temp_dir = tempfile::tempdir().unwrap();
    let defaults = options(temp_dir.path(), Durability::Os);
    let store = Store::open(StoreOptions { block_cache_bytes: 256 << 20, write_buffer_bytes: 64 << 20, ..defaults });
    let store = store.unwrap();
    let resized = |store: &Store| {
        store.database.resize_block_cache();
        crate::sampling::sample(&store.database)
    };
    assert_eq!(resized(&store).cache_capacity_bytes, CACHE_BYTES);

    let store = store.create_partitions(&(0..1_024).map(PartitionId::new).collect::<Vec<_>>()).unwrap();
    let rows = (0..1_024).map(|partition| put(partition, &item_key("t", 1, b""), &[1; 3_000])).collect();
    commit_batch(&store, &batch(rows));
    let stats = resized(&store);
    assert!(stats.memtable_bytes < 20 << 20, "{}", stats.memtable_bytes);
    assert!((CACHE_BYTES / 4..CACHE_BYTES / 2).contains(&stats.cache_capacity_bytes), "{}", stats.cache_capacity_bytes);

    store.database.drop_family(CfName::Partition(ZERO)).unwrap();
    assert!(resized(&store).cache_capacity_bytes > stats.cache_capacity_bytes);
}
