//! Tests of the store on real directories, including disk failures and corruption.

mod block_cache;
mod boot;
mod chunks;
mod compaction;
mod corruption;
mod durable;
mod feed;
mod flipped_bits;
mod item_cache;
mod model;
mod range;
mod reads;
mod wal_damage;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_protocol::formats::FormatLevel;
use quorate_protocol::merkle::ListedItem;
use quorate_protocol::replica::{Batch, DigestCodec, ItemKey, Lookup, Mutation, ReadId, Storage, log_entry_key};
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::{ActorId, Address, ClusterId, DiskId, Durability, Hlc, NodeId, PartitionId, WriteId};
use quorate_protocol::version::{Dot, Siblings, Version, VersionVector, WriteOrigin, checksum};

use crate::column_family::CfName;
use crate::{BootInfo, OpenError, ReadCompletion, ShardCallbacks, ShardHandle, ShardStorage, Store, StoreOptions};

const ZERO: PartitionId = PartitionId::new(0);

/// A callback invocation that a shard received.
#[derive(Debug, PartialEq, Eq)]
enum Event {
    Completed(ReadCompletion),
    Durable(u64),
    Failed(String),
}

/// Returns callbacks that send every event to one channel, and the channel's receiver.
fn callbacks() -> (ShardCallbacks, Receiver<Event>) {
    let (tx, rx) = mpsc::channel();
    let [completed, cached, durable, failed] = std::array::from_fn(|_| tx.clone());
    // Ignore send errors, because a test may drop the receiver early.
    let callbacks = ShardCallbacks {
        completed: Arc::new(move |completion| drop(completed.send(Event::Completed(completion)))),
        try_complete: Arc::new(move |completion| cached.send(Event::Completed(completion)).is_ok()),
        durable: Arc::new(move |sequence| drop(durable.send(Event::Durable(sequence)))),
        failed: Arc::new(move |message| drop(failed.send(Event::Failed(message.to_owned())))),
    };
    (callbacks, rx)
}

/// Waits for the next event, and panics after `DEADLINE`.
fn next_event(events: &Receiver<Event>) -> Event {
    events.recv_timeout(DEADLINE).expect("an event within the deadline")
}

/// Polls `condition` until it holds, and panics after `DEADLINE`.
fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    let end = Instant::now() + DEADLINE;
    while !condition() {
        assert!(Instant::now() < end, "timed out after {DEADLINE:?} waiting for: {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn options(path: &Path, durability: Durability) -> StoreOptions {
    StoreOptions {
        path: path.to_owned(),
        chunk_dir: None,
        accept_lost_chunks: false,
        supported_level: FormatLevel::LATEST,
        block_cache_bytes: 8 << 20,
        item_cache_bytes: 1 << 20,
        write_buffer_bytes: 16 << 20,
        durability,
        interval: Duration::from_millis(10),
        read_threads: 2,
        compaction_threads: 1,
        table_files_max: None,
    }
}

/// Opens a store with partitions 0 to 3.
pub(crate) fn open(path: &Path, durability: Durability) -> Store {
    let store = Store::open(options(path, durability)).unwrap();
    store.create_partitions(&[0, 1, 2, 3].map(PartitionId::new)).unwrap()
}

/// Opens a store with partitions 0 to 3 in a new directory, which must outlive it.
fn temp_store() -> (tempfile::TempDir, Store) {
    let temp_dir = tempfile::tempdir().unwrap();
    let store = open(temp_dir.path(), Durability::Os);
    (temp_dir, store)
}

fn shard_with_events(store: &Store) -> (ShardHandle, Receiver<Event>) {
    let (callbacks, events) = callbacks();
    (store.shard_handle(callbacks), events)
}

/// Commits `batch` through a shard that stops afterward.
fn commit_batch(store: &Store, batch: &Batch) {
    store.shard_handle(callbacks().0).storage().commit(batch).unwrap();
}

fn compact(store: &Store, name: CfName) {
    store.database.db().compact_range_cf(&store.database.cf_handle(name).unwrap(), None::<&[u8]>, None::<&[u8]>);
}

fn boot_store(store: &mut Store) -> BootInfo {
    let boot = store.start_boot(NodeId::new(1), ClusterId::new(2), DiskId::new(3)).unwrap();
    store.finish_boot().unwrap();
    boot
}

pub(crate) fn item_key(table: &str, hash: u64, sort: &[u8]) -> ItemKey {
    let (table, sort) = (Bytes::copy_from_slice(table.as_bytes()), Bytes::copy_from_slice(sort));
    let address = Address::new(table, Bytes::from_static(b"key"), sort).unwrap();
    ItemKey::new(&address, KeyHash::from_bits(hash))
}

/// Returns an item record with one version, identified by `write`, whose value has `bytes` bytes.
pub(crate) fn record_of(key: &ItemKey, write: u64, bytes: usize) -> Bytes {
    let (address, write_id) = (key.parts().unwrap().1, WriteId::new(write.into()));
    let value = Bytes::from(random_bytes(write, bytes));
    let origin = WriteOrigin::new(write_id, checksum(&address, write_id, false, &value));
    let version = Version::new(Dot::new(ActorId::new(1), write), Hlc::ZERO, origin, value);
    Siblings::from_parts(VersionVector::new(), vec![version]).unwrap().to_record()
}

fn put(partition: u16, key: &ItemKey, value: &[u8]) -> Mutation {
    let value = Some(Bytes::copy_from_slice(value));
    Mutation { partition: PartitionId::new(partition), key: key.as_bytes().clone(), value }
}

/// Returns a mutation that writes an entry of partition 0's recent-writes log, or trims it if `entry` is `None`.
fn log_mutation(sequence: u64, entry: Option<Vec<u8>>) -> Mutation {
    Mutation { partition: PartitionId::new(0), key: log_entry_key(sequence), value: entry.map(Bytes::from) }
}

fn batch(mutations: Vec<Mutation>) -> Batch {
    Batch { mutations, ..Batch::default() }
}

/// Returns a batch of item mutations with their digest index rows, as a shard writes it.
fn indexed_batch(items: Vec<Mutation>) -> Batch {
    let mut codec = DigestCodec::default();
    let with_row = |item: Mutation| {
        let listed = match &item.value {
            Some(record) => ListedItem::of(item.key.clone(), record),
            None => ListedItem::absent(item.key.clone()),
        };
        [codec.encode_outlined(item.partition, &listed, item.value.as_deref().unwrap_or_default()), item]
    };
    batch(items.into_iter().flat_map(with_row).collect())
}

/// Returns deterministic, incompressible bytes.
fn random_bytes(seed: u64, length: usize) -> Vec<u8> {
    let word = |n: u64| xxhash_rust::xxh3::xxh3_64_with_seed(&n.to_be_bytes(), seed).to_be_bytes();
    (0..).flat_map(word).take(length).collect()
}

/// Makes the next flushes fail, like a temporarily full disk, by creating directories at the paths of the next table
/// files. Returns those paths.
fn block_sst_files(temp_dir: &Path) -> Vec<PathBuf> {
    let database = temp_dir.join("rocksdb");
    let names = std::fs::read_dir(&database).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    // The number in the name of an info log is a timestamp.
    let numbered = names.filter(|name| !name.starts_with("LOG"));
    let number = |name: String| name.chars().filter(char::is_ascii_digit).collect::<String>().parse::<u64>().ok();
    let last = numbered.filter_map(number).max().unwrap();
    let tables: Vec<_> = (last + 1..last + 65).map(|number| database.join(format!("{number:06}.sst"))).collect();
    for table in &tables {
        std::fs::create_dir(table).unwrap();
    }
    tables
}

/// The timeout for all waits, far longer than any operation takes on a loaded machine.
const DEADLINE: Duration = Duration::from_secs(30);
