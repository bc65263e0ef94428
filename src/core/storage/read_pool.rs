//! The jobs of the read pool: the reads of the database that miss a shard's caches.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use quorate_protocol::merkle::ListedItem;
use quorate_protocol::replica::{
    DigestCodec, DigestKey, DigestRange, FeedRange, HintRange, ItemKey, ItemRange, KeyRange, PinnedRead, Placeholder,
    RangePage, ReadError, ReadId, ScanRange, ScrubRange,
};
use quorate_protocol::types::PartitionId;
use rocksdb::ReadOptions;

use crate::callbacks::{ReadCompletion, ShardCallbacks};
use crate::column_family::{CfName, family_of};
use crate::database::Database;
use crate::digest_index::{read_digest_page, read_scan_page, read_scrub_page};
use crate::feed::read_feed_page;
use crate::hints::read_hint_page;
use crate::job_pool::{Job, PoolLimits};
use crate::pin::Pin;
use crate::range::read_range_page;
use crate::scan::{missing_partition, read_item_page};

/// A disk read queued for the read pool, with the callback that receives its result.
#[derive(Debug)]
pub(crate) struct ReadJob {
    pub(crate) id: ReadId,
    pub(crate) task: ReadTask,
    pub(crate) callbacks: Arc<ShardCallbacks>,
}

/// The kind and parameters of a blocking disk read: a point lookup, a key scan or a page of rows.
#[derive(Debug)]
pub(crate) enum ReadTask {
    Read { partition: PartitionId, key: ItemKey },
    Scan(PartitionId, ScanRange),
    Digests(DigestRange),
    Scrub(ScrubRange),
    Hints(HintRange),
    Items(ItemRange),
    Range(KeyRange),
    Feed(FeedRange),
    Pinned(Arc<Pin>, PartitionId, PinnedRead),
}

impl ReadTask {
    /// Returns the column family that the task reads.
    pub(crate) fn family(&self) -> CfName {
        match self {
            Self::Read { partition, key } => family_of(*partition, key.as_bytes()),
            Self::Scan(partition, _)
            | Self::Pinned(_, partition, _)
            | Self::Digests(DigestRange { partition, .. })
            | Self::Scrub(ScrubRange { partition, .. })
            | Self::Items(ItemRange { partition, .. })
            | Self::Range(KeyRange { partition, .. }) => CfName::Partition(*partition),
            Self::Hints(_) => CfName::Hints,
            Self::Feed(_) => CfName::Feed,
        }
    }
}

/// Returns the limits of a read pool with up to `threads` threads, clamped to `1..=THREADS_MAX`.
pub(crate) fn limits(threads: usize) -> PoolLimits {
    PoolLimits { name: "read", threads: threads.clamp(1, THREADS_MAX), jobs_max: JOBS_MAX }
}

fn record_result(database: &Database, bytes: usize) {
    let recent = &database.stats.io.result_bytes;
    let previous = recent.load(Ordering::Relaxed);
    recent.store(bytes.max(previous - previous / THREADS_MAX), Ordering::Relaxed);
}

impl Job for ReadJob {
    type Context = Database;

    fn run(self, database: &Database) {
        let Self { id, task, callbacks } = self;
        let _running = database.stats.io.reads.start();
        let completion = match task {
            ReadTask::Read { partition, key } => {
                let result = lookup(database, partition, &key);
                record_result(database, result.iter().flatten().map(Bytes::len).sum());
                ReadCompletion::Read { id, result }
            }
            ReadTask::Range(range) => {
                let result = read_range_page(database, &range);
                record_result(database, result.as_ref().map_or(0, RangePage::bytes));
                ReadCompletion::Range { id, result }
            }
            ReadTask::Items(range) => ReadCompletion::Items { id, result: read_item_page(database, &range) },
            ReadTask::Hints(range) => ReadCompletion::Hints { id, result: read_hint_page(database, &range) },
            ReadTask::Feed(range) => ReadCompletion::Feed { id, result: read_feed_page(database, &range) },
            ReadTask::Digests(range) => ReadCompletion::Items { id, result: read_digest_page(database, &range) },
            ReadTask::Scrub(range) => ReadCompletion::Scrub { id, result: read_scrub_page(database, &range) },
            ReadTask::Scan(partition, range) => {
                ReadCompletion::Scan { id, result: read_scan_page(database, partition, &range, None) }
            }
            ReadTask::Pinned(pin, partition, PinnedRead::Scan(range)) => {
                ReadCompletion::Scan { id, result: pin.scan(partition, &range) }
            }
            ReadTask::Pinned(pin, partition, PinnedRead::Records(keys)) => {
                ReadCompletion::Items { id, result: pin.read(partition, &keys) }
            }
        };
        (callbacks.completed)(completion);
    }

    /// The memory plan allows for a result of 1 MiB in each thread.
    fn weight(database: &Database) -> usize {
        (database.stats.io.result_bytes.load(Ordering::Relaxed) >> 20).max(1)
    }

    fn is_bulk(&self) -> bool {
        !matches!(self.task, ReadTask::Read { .. } | ReadTask::Range(_) | ReadTask::Feed(_))
    }

    fn reject(self, error: ReadError) {
        let id = self.id;
        let completion = match self.task {
            ReadTask::Read { .. } => ReadCompletion::Read { id, result: Err(error) },
            ReadTask::Scrub(_) => ReadCompletion::Scrub { id, result: Err(error) },
            ReadTask::Scan(..) | ReadTask::Pinned(.., PinnedRead::Scan(_)) => {
                ReadCompletion::Scan { id, result: Err(error) }
            }
            ReadTask::Hints(_) => ReadCompletion::Hints { id, result: Err(error) },
            ReadTask::Items(_) | ReadTask::Digests(_) | ReadTask::Pinned(.., PinnedRead::Records(_)) => {
                ReadCompletion::Items { id, result: Err(error) }
            }
            ReadTask::Feed(_) => ReadCompletion::Feed { id, result: Err(error) },
            ReadTask::Range(_) => ReadCompletion::Range { id, result: Err(error) },
        };
        (self.callbacks.completed)(completion);
    }
}

/// Reads the record of an item or hint. A corrupt item reads as a [`Placeholder`]. May block on the disk.
pub(crate) fn lookup(database: &Database, partition: PartitionId, key: &ItemKey) -> Result<Option<Bytes>, ReadError> {
    lookup_with(database, partition, key, &ReadOptions::default())
}

/// Like [`lookup`], with options such as a snapshot.
pub(crate) fn lookup_with(
    database: &Database,
    partition: PartitionId,
    key: &ItemKey,
    options: &ReadOptions,
) -> Result<Option<Bytes>, ReadError> {
    let name = family_of(partition, key.as_bytes());
    let handle = database.cf_handle(name).ok_or_else(|| missing_partition(partition))?;
    match database.db().get_pinned_cf_opt(&handle, key.as_bytes(), options) {
        Ok(found) => return Ok(found.map(|value| Bytes::copy_from_slice(&value))),
        Err(error) if database.detect_damage(name, &error) && key.parts().is_some() => {}
        Err(error) => return Err(ReadError(error.into_string())),
    }
    let mut codec = DigestCodec::default();
    let row_key = codec.encode(partition, &ListedItem::absent(key.as_bytes().clone())).key;
    let hash = match database.db().get_pinned_cf_opt(&handle, &row_key, options) {
        // The index has a row for every record (I14).
        Ok(None) => return Ok(None),
        Ok(Some(row)) => DigestKey::parse(&row_key).map(|row_key| codec.decode(row_key, &row).hash),
        Err(error) if database.detect_damage(name, &error) => None,
        Err(error) => return Err(ReadError(error.into_string())),
    };
    Ok(Some(Placeholder { hash, survivors: None }.encode(key.as_bytes())))
}

/// Maximum number of queued reads. It exceeds what the fair queues of several nodes let one client start. With four
/// threads and 0.1 ms per read, the last one waits for 0.4 s.
pub(crate) const JOBS_MAX: usize = 16_384;
/// Maximum number of read threads. More would not increase a disk's throughput.
const THREADS_MAX: usize = 64;
