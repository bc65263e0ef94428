//! Counters of S3 traffic and object garbage collection.

use std::collections::BTreeMap;

use quorate_model::objects::{BucketName, BucketUsage};

/// A snapshot of the counters for S3 traffic and object garbage collection.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "the metrics catalog of `quorate-server` describes each field")]
pub struct ObjectStats {
    pub received_bytes: u64,
    pub sent_bytes: u64,
    pub transfer_bytes: u64,
    pub gc_chunks: u64,
    pub abandoned_uploads: u64,
    pub expired: u64,
    pub gc_failures: u64,
    pub undecodable: u64,
    pub usage: BTreeMap<BucketName, BucketUsage>,
}
