//! A shard's event counters.
//!
//! A counter with a metric name is exported directly, with its one-line doc comment as the help text. The others are
//! exported with labels by `server::metrics::catalog`, or are only read by the shard and by tests.

use std::collections::BTreeMap;

use quorate_protocol::wire::FailureCode;

/// The name, help text and accessor of a counter that is exported as a Prometheus metric.
pub type CounterMetric = (&'static str, &'static str, fn(&Counters) -> u64);

macro_rules! counters {
    ($(#[doc = $help:literal] $field:ident: $kind:ty $(=> $name:literal)?,)*) => {
        /// A shard's event counters, accumulated since the process started.
        #[derive(Debug, Clone, Default, PartialEq, Eq)]
        pub struct Counters {
            $(#[doc = $help] pub $field: $kind,)*
        }

        impl Counters {
            /// The counters that are exported directly as Prometheus metrics, without labels.
            pub const METRICS: &[CounterMetric] = &[$($(($name, $help, |counters| counters.$field),)?)*];
        }
    };
}

counters! {
    /// Number of reads coordinated.
    gets: u64,
    /// Number of writes coordinated.
    puts: u64,
    /// Number of local copies read on behalf of peers.
    replica_reads: u64,
    /// Number of merge requests handled for peers.
    replica_merges: u64,
    /// Number of reads that found differing replicas and wrote the merged result back before replying.
    write_backs: u64 => "quorate_write_backs_total",
    /// Number of writes without a causal context that proceeded without a quorum read of the old versions.
    overwrites_without_read_quorum: u64 => "quorate_overwrites_without_read_quorum_total",
    /// Number of writes without a causal context that replaced a concurrent one. A high rate indicates a hot key.
    concurrent_overwrites: u64 => "quorate_concurrent_overwrites_total",
    /// Number of offers that a peer accepted.
    offers_accepted: u64,
    /// Number of offers that both peers refused.
    offers_refused: u64,
    /// Number of offers that ended undecided.
    offers_undecided: u64,
    /// Number of rounds for linearizable items that another coordinator outbid.
    cas_refusals: u64 => "quorate_cas_refusals_total",
    /// Number of values replaced by a tombstone because their TTL expired.
    values_expired: u64 => "quorate_values_expired_total",
    /// Number of range reads for which the queried owners had identical items.
    ranges_matching: u64,
    /// Number of range reads that reread single items, which differed between replicas or were not durable.
    ranges_differing: u64,
    /// Number of range reads that failed because too few owners replied.
    ranges_failed: u64,
    /// Number of stored rows examined for range reads that this node coordinated.
    range_rows: u64 => "quorate_range_rows_total",
    /// Number of items returned by range reads, including those that needed an individual read.
    range_items: u64 => "quorate_range_items_total",
    /// Number of items in range reads that needed an individual quorum read.
    range_point_reads: u64,
    /// Number of reads that queried an additional replica because one was slow.
    hedges: u64 => "quorate_hedged_reads_total",
    /// Number of forwarded writes that were repeated at another owner because the first one was silent.
    hedged_writes: u64 => "quorate_hedged_writes_total",
    /// Number of requests to peers that were dropped because their link could not deliver them in time.
    late_frames_dropped: u64 => "quorate_late_frames_dropped_total",
    /// Number of writes whose coordinator first had to fetch versions that the client had already seen.
    fetches: u64,
    /// Number of read repairs sent to replicas that returned outdated data.
    read_repairs: u64 => "quorate_read_repairs_total",
    /// Number of replica reads that returned only the header of a large item, without its values.
    header_replies: u64,
    /// Number of values fetched from replicas that had returned only an item header.
    values_fetched: u64,
    /// Number of hints stored for other nodes.
    hints_stored: u64 => "quorate_hints_stored_total",
    /// Number of hints rejected for lack of space. A hint that was accepted is never dropped.
    hints_rejected: u64 => "quorate_hints_rejected_total",
    /// Number of hints delivered to their target node and fsynced there.
    hints_delivered: u64 => "quorate_hints_delivered_total",
    /// Number of hints quarantined because they were corrupt.
    hints_corrupt: u64,
    /// Number of hints redirected to the current owners because their target no longer owned the partition.
    hints_redirected: u64,
    /// Number of key hints stored: keys of items whose writes another owner missed.
    key_hints_stored: u64,
    /// Number of key hints whose item was delivered to the owner that had missed it.
    key_hints_delivered: u64 => "quorate_key_hints_delivered_total",
    /// Number of key hints that were not stored or not delivered, leaving any repair to anti-entropy.
    key_hints_dropped: u64 => "quorate_key_hints_dropped_total",
    /// Number of requests sent to a fallback node in place of an owner.
    fallback_requests: u64,
    /// Number of requests that this node coordinated as a fallback, without owning the item.
    fallback_coordinations: u64 => "quorate_fallback_coordinations_total",
    /// Number of anti-entropy exchanges started by this node.
    exchanges_started: u64 => "quorate_exchanges_started_total",
    /// Number of anti-entropy exchanges that failed or were canceled.
    exchanges_failed: u64 => "quorate_exchanges_failed_total",
    /// Number of anti-entropy exchanges postponed because hints or another exchange were repairing the replica.
    exchanges_deferred: u64,
    /// Number of items that anti-entropy found to differ between replicas.
    differences: u64 => "quorate_exchange_differences_total",
    /// Number of items fetched from other replicas by anti-entropy.
    exchange_items_fetched: u64,
    /// Number of items received in partition transfers.
    transfer_received_items: u64,
    /// Bytes of items received in partition transfers, during a rebalance or after a disk was replaced.
    transfer_received_bytes: u64 => "quorate_transfer_received_bytes_total",
    /// Number of items sent to other replicas by anti-entropy.
    exchange_items_sent: u64,
    /// Bytes of requests sent for anti-entropy exchanges and other background work.
    exchange_bytes: u64 => "quorate_exchange_bytes_total",
    /// Number of Merkle trees recovered from a checkpoint at startup.
    merkle_trees_loaded: u64 => "quorate_merkle_trees_loaded_total",
    /// Number of Merkle trees built by reading a partition because it had no usable checkpoint.
    merkle_trees_built: u64 => "quorate_merkle_trees_built_total",
    /// Number of scrubs that found a partition's data to match its Merkle tree.
    merkle_trees_scrubbed: u64 => "quorate_merkle_trees_scrubbed_total",
    /// Number of times that a scrub found that a partition's data had changed without a write.
    corruptions_detected: u64 => "quorate_corruptions_detected_total",
    /// Number of times that a partition lost an item or changed owners, which restarts the wait for purging.
    purge_disturbances: u64,
    /// Number of chunk files written.
    chunk_files_written: u64,
    /// Number of chunk files without a row that a scrub found. A crash leaves a few.
    chunk_files_orphaned: u64,
    /// Number of items found with a missing or corrupt chunk file.
    chunk_files_corrupt: u64 => "quorate_chunk_files_corrupt_total",
    /// Number of local reads that needed chunk files.
    chunk_file_reads: u64,
    /// Number of chunk writes that waited because the disk was busy with others.
    stagings_delayed: u64 => "quorate_chunk_writes_delayed_total",
    /// Number of corrupt items replaced with the copies of the other owners.
    corrupt_items_repaired: u64 => "quorate_corrupt_items_repaired_total",
    /// Number of tombstones removed because they were older than the cluster's purge horizon.
    tombstones_purged: u64 => "quorate_tombstones_purged_total",
    /// Number of frames from other members rejected because they were from an old purge epoch.
    frames_fenced: u64,
    /// Number of lost items that were replaced with their remaining copies, after an administrator accepted the loss.
    lossy_repairs: u64 => "quorate_lossy_repairs_total",
    /// Number of writes recognized as retries by their write ID.
    retries_recognized: u64 => "quorate_retries_recognized_total",
    /// Number of receipts evicted from an item with too many retried writes. Their late attempts are not recognized.
    receipts_evicted: u64 => "quorate_receipts_evicted_total",
    /// Number of client requests forwarded to a node that owns the item.
    forwarded_to_owner: u64 => "quorate_forwarded_to_owner_total",
    /// Number of local reads served from memory, such as uncommitted writes, memtables or the block cache.
    reads_ready: u64,
    /// Number of local reads that needed disk I/O.
    reads_pending: u64,
    /// Number of local reads that failed because of an I/O error or corruption.
    unreadable: u64 => "quorate_local_read_errors_total",
    /// Number of times that an item reached 16 siblings.
    sibling_warnings: u64 => "quorate_sibling_warnings_total",
    /// Number of times that an item's version vector reached 64 entries.
    version_vector_warnings: u64 => "quorate_version_vector_warnings_total",
    /// Number of entries appended to the feed logs.
    feed_entries_logged: u64,
    /// Number of feed log entries sent to watches.
    feed_entries_served: u64 => "quorate_feed_entries_served_total",
    /// Number of polls of this node's feed logs.
    feed_polls: u64 => "quorate_feed_polls_total",
    /// Number of polls whose position was no longer in the feed log.
    feed_polls_lost: u64,
    /// Number of feed log rows trimmed before their retention ended, for the size limit or a nearly full disk.
    feed_rows_trimmed_early: u64 => "quorate_feed_rows_trimmed_early_total",
    /// Number of requests rejected because their deadline passed before the shard started them, by request kind.
    expired: BTreeMap<&'static str, u64>,
    /// Number of errors returned to clients and peers, by error code.
    failures: BTreeMap<&'static str, u64>,
}

impl Counters {
    pub(crate) fn record_failure(&mut self, code: FailureCode) {
        *self.failures.entry(code.as_str()).or_default() += 1;
    }
}
