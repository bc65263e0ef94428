//! Callbacks through which the storage threads notify a shard.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::replica::{
    FileOutcome, HintPage, ItemPage, RangePage, ReadError, ReadId, ScanPage, ScrubPage, StoredFeedRow,
};
use quorate_protocol::types::PartitionId;

/// The callbacks that notify a shard of completed reads, completed fsyncs and disk failure.
///
/// They run on the storage threads and must not block, because that would delay the reads or fsyncs of all shards.
#[derive(Clone)]
pub struct ShardCallbacks {
    /// Called when a pending read, a scan or the creation of a partition completes.
    pub completed: Arc<dyn Fn(ReadCompletion) + Send + Sync>,
    /// Like `completed`, but called on the shard's own thread, which it must not block. Returns `false` if the shard
    /// has no room for the result. The read pool then repeats the read.
    pub try_complete: Arc<dyn Fn(ReadCompletion) -> bool + Send + Sync>,
    /// Called when all commits up to the given sequence number are fsynced. The numbers increase with each call.
    pub durable: Arc<dyn Fn(u64) + Send + Sync>,
    /// Called once, with the reason, when the disk fails. Nothing becomes durable afterward.
    pub failed: Arc<dyn Fn(&str) + Send + Sync>,
}

impl fmt::Debug for ShardCallbacks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ShardCallbacks")
    }
}

/// The result of an asynchronous storage operation: a read, a scan or the creation of a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadCompletion {
    /// The column family that the shard requested for a partition now exists.
    PartitionCreated(PartitionId),
    /// The result of a job on chunk files.
    File {
        /// The ID that the shard assigned to the job.
        id: ReadId,
        /// The result.
        outcome: FileOutcome,
        /// The time for which the job ran.
        elapsed: Duration,
    },
    /// The result of a point lookup.
    Read {
        /// The ID that the shard assigned to the read.
        id: ReadId,
        /// The item record, or `None` if the item does not exist. An error never means that the item is absent.
        result: Result<Option<Bytes>, ReadError>,
    },
    /// The result of listing one page of a partition's items with their hashes.
    Items {
        /// The ID that the shard assigned to the read.
        id: ReadId,
        /// The page of items, or the read error.
        result: Result<ItemPage, ReadError>,
    },
    /// The result of comparing one page of records with the digest index.
    Scrub {
        /// The ID that the shard assigned to the read.
        id: ReadId,
        /// The mismatches in the page, or the read error.
        result: Result<ScrubPage, ReadError>,
    },
    /// The result of a range read: one page of the items that share a key.
    Range {
        /// The ID that the shard assigned to the read.
        id: ReadId,
        /// One page of the items in the requested sort-key range, or the read error.
        result: Result<RangePage, ReadError>,
    },
    /// The result of listing one page of the writes stored for hinted handoff.
    Hints {
        /// The ID that the shard assigned to the read.
        id: ReadId,
        /// The page of hints, or the read error.
        result: Result<HintPage, ReadError>,
    },
    /// The result of reading one page of a feed log.
    Feed {
        /// The ID that the shard assigned to the read.
        id: ReadId,
        /// The rows, or the read error.
        result: Result<Vec<StoredFeedRow>, ReadError>,
    },
    /// A page of item keys from a scan. It is empty only at the end of the range.
    Scan {
        /// The ID that the shard assigned to the scan.
        id: ReadId,
        /// The page of keys, or the read error.
        result: Result<ScanPage, ReadError>,
    },
}
