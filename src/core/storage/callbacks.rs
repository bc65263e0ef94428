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

/// The result of an asynchronous storage operation: a read, a scan or the creation of a partition. `id` is the ID that
/// the shard assigned to the operation.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the comments of the variants describe the fields")]
pub enum ReadCompletion {
    /// The column family that the shard requested for a partition now exists.
    PartitionCreated(PartitionId),
    /// The outcome of a job on chunk files, and the time for which it ran.
    File { id: ReadId, outcome: FileOutcome, elapsed: Duration },
    /// The record of an item, or `None` if the item does not exist. An error never means that the item is absent.
    Read { id: ReadId, result: Result<Option<Bytes>, ReadError> },
    /// One page of a partition's items with their hashes.
    Items { id: ReadId, result: Result<ItemPage, ReadError> },
    /// The mismatches between one page of records and the digest index.
    Scrub { id: ReadId, result: Result<ScrubPage, ReadError> },
    /// One page of the items that share a key and are in the requested range of sort keys.
    Range { id: ReadId, result: Result<RangePage, ReadError> },
    /// One page of the writes stored for hinted handoff.
    Hints { id: ReadId, result: Result<HintPage, ReadError> },
    /// One page of a feed log.
    Feed { id: ReadId, result: Result<Vec<StoredFeedRow>, ReadError> },
    /// One page of item keys from a scan. It is empty only at the end of the range.
    Scan { id: ReadId, result: Result<ScanPage, ReadError> },
}
