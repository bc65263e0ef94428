//! What other threads tell a shard about its disk.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::replica::{HintPage, ItemPage, RangePage, ReadError, ReadId, ScanPage};
use quorate_protocol::types::PartitionId;

/// How a shard hears of what other threads did for it. They run on those threads and must only pass the news on: a
/// callback that waits holds up the reads or the fsyncs of all shards.
#[derive(Clone)]
pub struct ShardCallbacks {
    /// A read that was pending, or a scan, is done.
    pub completed: Arc<dyn Fn(ReadCompletion) + Send + Sync>,
    /// Every commit up to this sequence number is on the disk. Numbers rise from call to call.
    pub durable: Arc<dyn Fn(u64) + Send + Sync>,
    /// The disk failed, for this reason. Called once; nothing becomes durable after it.
    pub failed: Arc<dyn Fn(&str) + Send + Sync>,
}

impl fmt::Debug for ShardCallbacks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ShardCallbacks")
    }
}

/// What became of a read that was `Pending`, of a scan, or of a place for a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadCompletion {
    /// There is an empty place for a partition that was asked for.
    PartitionCreated(PartitionId),
    /// A lookup: the item's record, `None` when there is none, or an error, which is never "none".
    Read {
        /// The shard's name for it.
        id: ReadId,
        /// What was found.
        result: Result<Option<Bytes>, ReadError>,
    },
    /// A page of items with their hashes.
    Items {
        /// The shard's name for it.
        id: ReadId,
        /// What was found.
        result: Result<ItemPage, ReadError>,
    },
    /// A page of the items of one key.
    Range {
        /// The shard's name for it.
        id: ReadId,
        /// What was found.
        result: Result<RangePage, ReadError>,
    },
    /// A page of hints.
    Hints {
        /// The shard's name for it.
        id: ReadId,
        /// What was found.
        result: Result<HintPage, ReadError>,
    },
    /// A scan: a page that is empty only at the end of its range.
    Scan {
        /// The shard's name for it.
        id: ReadId,
        /// What was found.
        result: Result<ScanPage, ReadError>,
    },
}
