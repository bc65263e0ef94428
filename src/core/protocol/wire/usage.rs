//! The messages with which a client asks an owner for the number and size of a partition's items.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::body::{Body, Sink};
use super::codec::{Reader, WireError};
use crate::merkle::{PartitionUsage, Usage};
use crate::ring::LayoutId;
use crate::types::PartitionId;

/// The time after which a node returns a [`TableListing`] with whatever it has.
pub const TABLE_LIST_TIMEOUT: core::time::Duration = core::time::Duration::from_secs(10);
/// The number of buckets in a [`TableListing`], and in the details of one node. Their entries take less than 1 MiB.
pub const LISTED_BUCKETS_MAX: usize = 10_000;

/// A request for the usage of one node's copy of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UsageRequest {
    /// The partition, which the node must own.
    pub partition: PartitionId,
}

impl Body for UsageRequest {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u16(self.partition.as_u16());
    }
}

impl UsageRequest {
    /// Decodes the request from a frame body.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        Reader::read_all(body, |reader| Ok(Self { partition: reader.partition()? }))
    }
}

/// The tables that have items and that a principal may read, in a
/// [`Kind::TableListReply`](super::Kind::TableListReply).
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TableListing {
    /// The native and the internal tables, in the order of their names.
    pub tables: Vec<ListedTable>,
    /// The tables of the DynamoDB API, with the figures of `DescribeTable`.
    pub dynamodb: Vec<ListedTable>,
    /// The buckets, whose items are their objects.
    pub buckets: Vec<ListedTable>,
    /// The items that are not attributed to a table.
    pub other: Usage,
    /// The number of partitions that no owner has reported.
    pub missing_partitions: u32,
    /// A sentence for each gap in the list.
    pub warnings: Vec<String>,
}

/// A table in a [`TableListing`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedTable {
    /// The name.
    pub name: String,
    /// The size, counting one replica. It is `None` until a DynamoDB table or a bucket has been counted.
    pub usage: Option<Usage>,
}

/// Decodes the body of a [`Kind::UsageReply`](super::Kind::UsageReply).
pub fn decode_usage_reply(body: &[u8]) -> Result<PartitionUsage, WireError> {
    PartitionUsage::from_record(body).ok_or(WireError::Control("usage"))
}

/// A shard's reply to the coordinator of a search for empty partitions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EmptyCopies {
    /// The number of shards of the node.
    pub shards: u16,
    /// The shard's verified copies that have no item of the table, and are not being moved.
    pub partitions: BTreeMap<ScanQuorum, Vec<PartitionId>>,
}

/// The owners that the scan of a partition needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ScanQuorum {
    /// The ID of the replica configuration that they must have.
    pub config: LayoutId,
    /// Their number.
    pub required: u8,
}
