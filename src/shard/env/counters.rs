//! What a shard counts. A count with a name is a metric as it stands, and its sentence is that metric's help; those
//! without one are put under labels by `server::metrics::catalog`, or are for tests.

use std::collections::BTreeMap;

use quorate_protocol::wire::FailureCode;

/// The name of a metric, its sentence, and where its value is.
pub type CounterMetric = (&'static str, &'static str, fn(&Counters) -> u64);

macro_rules! counters {
    ($(#[doc = $help:literal] $field:ident: $kind:ty $(=> $name:literal)?,)*) => {
        /// Counts since the start of the process.
        #[derive(Debug, Clone, Default, PartialEq, Eq)]
        pub struct Counters {
            $(#[doc = $help] pub $field: $kind,)*
        }

        impl Counters {
            /// Those that have a name.
            pub const METRICS: &[CounterMetric] = &[$($(($name, $help, |counters| counters.$field),)?)*];
        }
    };
}

counters! {
    /// Reads coordinated.
    gets: u64,
    /// Writes coordinated.
    puts: u64,
    /// Copies read for peers.
    replica_reads: u64,
    /// Items joined for peers.
    replica_merges: u64,
    /// Reads whose answers differed and were stored first.
    write_backs: u64 => "quorate_write_backs_total",
    /// Writes without a context for which no quorum said what they replace.
    overwrites_without_read_quorum: u64 => "quorate_unread_replaces_total",
    /// Values written that are over some time.
    expiring_writes: u64 => "quorate_expiring_writes_total",
    /// Number of values replaced by a tombstone because their TTL expired.
    values_expired: u64 => "quorate_values_expired_total",
    /// Ranges whose owners had the same.
    ranges_matching: u64,
    /// Ranges with items that owners differ in, or that are not safe yet: those are read by themselves.
    ranges_differing: u64,
    /// Ranges for which too few owners answered.
    ranges_failed: u64,
    /// Rows looked at for the ranges coordinated here.
    range_rows: u64 => "quorate_range_rows_total",
    /// Rows looked at to tell peers whether they are alike.
    range_peer_rows: u64 => "quorate_range_peer_rows_total",
    /// Items that ranges showed, or had asked for.
    range_items: u64 => "quorate_range_items_total",
    /// Items of ranges that had to be read by themselves.
    range_point_reads: u64 => "quorate_range_asks_total",
    /// Reads that asked one more replica because one was slow.
    hedges: u64 => "quorate_hedges_total",
    /// Writes that fetched what their context had seen.
    fetches: u64 => "quorate_fetches_total",
    /// Replicas that a read found behind and sent the merge.
    read_repairs: u64 => "quorate_read_repairs_total",
    /// Heads sent to other coordinators in place of large copies.
    header_replies: u64 => "quorate_heads_sent_total",
    /// Values fetched by the dots that heads named.
    values_fetched: u64 => "quorate_values_fetched_total",
    /// Hints that other nodes asked this one to keep.
    hint_requests: u64 => "quorate_hints_asked_total",
    /// Hints taken in for other nodes.
    hints_stored: u64 => "quorate_hints_stored_total",
    /// Hints not taken in for want of room; one that was taken in is never dropped.
    hints_rejected: u64 => "quorate_hints_refused_total",
    /// Hints that their home nodes have fsynced.
    hints_delivered: u64 => "quorate_hints_delivered_total",
    /// Hints whose records were damaged, kept aside here.
    hints_corrupt: u64,
    /// Hints whose home is no member, joined into what owners have or get.
    hints_redirected: u64,
    /// Fallbacks asked to stand in for an owner.
    fallback_requests: u64 => "quorate_stand_ins_total",
    /// Requests coordinated without owning the item.
    fallback_coordinations: u64 => "quorate_stood_in_total",
    /// Exchanges begun here.
    exchanges_started: u64 => "quorate_exchanges_begun_total",
    /// Exchanges that left both sides equal.
    exchanges_completed: u64 => "quorate_exchanges_completed_total",
    /// Exchanges that were broken off.
    exchanges_failed: u64 => "quorate_exchanges_failed_total",
    /// Items that exchanges found to differ.
    differences: u64 => "quorate_exchange_differences_total",
    /// Pages of items that were the same on both sides.
    pages_matched: u64 => "quorate_exchange_pages_matched_total",
    /// Items fetched by exchanges.
    exchange_items_fetched: u64 => "quorate_exchange_items_fetched_total",
    /// Items that came in pages, for partitions of which nothing was here.
    transfer_received_items: u64,
    /// Bytes of items that came in pages, for partitions of which nothing was here: they move, or a disk was lost.
    transfer_received_bytes: u64 => "quorate_filled_bytes_total",
    /// Items given by exchanges.
    exchange_items_sent: u64 => "quorate_exchange_items_given_total",
    /// Bytes sent by exchanges begun here.
    exchange_bytes: u64 => "quorate_exchange_bytes_total",
    /// Hash trees left by the process before.
    merkle_trees_loaded: u64 => "quorate_trees_taken_total",
    /// Hash trees built because there was none.
    merkle_trees_built: u64 => "quorate_trees_built_total",
    /// Hash trees found to be those of the disk.
    merkle_trees_scrubbed: u64 => "quorate_trees_verified_total",
    /// Partitions found to have changed without a write.
    corruptions_detected: u64 => "quorate_rot_found_total",
    /// Number of times that a partition lost a record or changed owners, which restarts the wait for the purge horizon.
    purge_disturbances: u64 => "quorate_purge_disturbances_total",
    /// Damaged copies replaced by the other owners'.
    corrupt_items_repaired: u64 => "quorate_copies_restored_total",
    /// Number of tombstones removed because the purge horizon passed them.
    tombstones_purged: u64 => "quorate_tombstones_purged_total",
    /// Number of version vector entries removed because the purge horizon passed them.
    vector_entries_pruned: u64 => "quorate_vector_entries_pruned_total",
    /// Number of frames from other members rejected because they were from an old purge epoch.
    frames_fenced: u64 => "quorate_frames_fenced_total",
    /// Number of items repaired although W or more copies were corrupt, so that an acknowledged write may be lost.
    lossy_repairs: u64 => "quorate_lossy_repairs_total",
    /// Writes whose id was known already.
    retries_recognized: u64 => "quorate_retries_recognised_total",
    /// Peers that were told who owns a partition, because they went by others.
    replica_configs_sent: u64,
    /// Requests passed on to an owner.
    forwarded_to_owner: u64 => "quorate_relayed_total",
    /// Requests passed on to another shard.
    forwarded_to_shard: u64 => "quorate_forwarded_total",
    /// Lookups of own copies that memory answered: the turn's own writes, RocksDB's memtables or its block cache.
    reads_ready: u64,
    /// Lookups that had to go to the disk.
    reads_pending: u64,
    /// Own copies that could not be read.
    unreadable: u64 => "quorate_unreadable_total",
    /// Items that reached 16 versions.
    versions_warned: u64 => "quorate_versions_warned_total",
    /// Items whose vector reached 64 entries.
    vector_warned: u64 => "quorate_vector_warned_total",
    /// Late, duplicated or unasked answers.
    responses_ignored: u64 => "quorate_answers_ignored_total",
    /// Requests whose time was over before this shard got to them, by kind: not served, and answered so.
    expired: BTreeMap<&'static str, u64>,
    /// Failures told to clients and peers, by code.
    failures: BTreeMap<&'static str, u64>,
}

impl Counters {
    pub(crate) fn record_failure(&mut self, code: FailureCode) {
        *self.failures.entry(code.as_str()).or_default() += 1;
    }
}
