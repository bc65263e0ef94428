//! The name, type, labels, help text and source of every metric.
//!
//! Plain shard counters are declared in [`Counters`] and exported automatically. All other metrics are rows of
//! `METRICS`:
//!
//! | Constructor | Use |
//! |---|---|
//! | `counter` | A value that only increases. Its name ends with `_total`. |
//! | `gauge` | A value that can increase and decrease |
//! | `optional_gauge` | A gauge that is absent while its value is unknown |
//! | `family` | A metric with labels, a histogram or a summary |
//!
//! Names use base units (`_seconds`, `_bytes`), and ratios of counters are left to queries. Every label has a bounded
//! set of values.

use quorate_protocol::wire::CopyRole;
use quorate_protocol::wire::NodeComponent;
use quorate_shard::{CounterMetric, Counters};

use super::families::{
    bucket_bytes, by_link, by_verb, cas_results, expired, failures, merge_histograms, purge_blockers, quotas,
    responses, round_trips, tables,
};
use super::samples::{MetricKind, Samples};
use super::snapshot::NodeStats;

/// The function that extracts a metric's value from a stats snapshot.
#[derive(Debug, Clone, Copy)]
pub(super) enum MetricSource {
    /// A per-shard counter, summed over all shards.
    ShardCounter(fn(&Counters) -> u64),
    /// A node-wide counter.
    Counter(fn(&NodeStats) -> u64),
    /// A gauge that always has a value.
    Gauge(fn(&NodeStats) -> f64),
    /// A gauge that is omitted while its value is unknown.
    OptionalGauge(fn(&NodeStats) -> Option<f64>),
    /// A labeled metric or histogram with any number of samples.
    Family(fn(&NodeStats, &mut Samples)),
}

/// The definition of one Prometheus metric.
#[derive(Debug, Clone, Copy)]
pub struct Metric {
    /// The unique metric name, including its unit suffix.
    pub name: &'static str,
    /// The Prometheus metric type.
    pub kind: MetricKind,
    /// The names of the metric's labels.
    pub labels: &'static [&'static str],
    /// The description in the metric's `# HELP` line.
    pub help: &'static str,
    /// The function that reads the metric's value.
    pub(super) source: MetricSource,
}

const fn counter(name: &'static str, help: &'static str, read: fn(&NodeStats) -> u64) -> Metric {
    Metric { name, kind: MetricKind::Counter, labels: &[], help, source: MetricSource::Counter(read) }
}

const fn gauge(name: &'static str, help: &'static str, read: fn(&NodeStats) -> f64) -> Metric {
    Metric { name, kind: MetricKind::Gauge, labels: &[], help, source: MetricSource::Gauge(read) }
}

const fn optional_gauge(name: &'static str, help: &'static str, read: fn(&NodeStats) -> Option<f64>) -> Metric {
    Metric { name, kind: MetricKind::Gauge, labels: &[], help, source: MetricSource::OptionalGauge(read) }
}

const fn family(
    name: &'static str,
    kind: MetricKind,
    labels: &'static [&'static str],
    help: &'static str,
    read: fn(&NodeStats, &mut Samples),
) -> Metric {
    Metric { name, kind, labels, help, source: MetricSource::Family(read) }
}

use MetricKind::{Counter, Gauge, Histogram as Distribution, Summary};

/// Returns the definitions of all metrics, in the order of the `/metrics` page.
pub fn catalog() -> impl Iterator<Item = Metric> {
    let shard_counter = |&(name, help, read): &CounterMetric| Metric {
        name,
        kind: Counter,
        labels: &[],
        help: help.trim(),
        source: MetricSource::ShardCounter(read),
    };
    METRICS.iter().copied().chain(Counters::METRICS.iter().map(shard_counter))
}

const TABLE_LABELS: &[&str] = &["table", "bucket", "operation", "api"];

const METRICS: &[Metric] = &[
    // Client requests and quorums.
    family(
        "quorate_requests_total",
        Counter,
        &["operation"],
        "Number of client requests coordinated by this node.",
        |n, out| {
            out.push(&["get"], n.sum_counter(|c| c.gets) as f64);
            out.push(&["put"], n.sum_counter(|c| c.puts) as f64);
        },
    ),
    family(
        "quorate_responses_total",
        Counter,
        &["operation", "outcome"],
        "Number of responses to client requests that this node coordinated or failed, by outcome: ok or the error \
         code.",
        responses,
    ),
    family(
        "quorate_table_requests_total",
        Counter,
        TABLE_LABELS,
        "Number of users' requests that this node received through any API, by table or bucket. The 64 busiest have \
         their names, and the rest count as (other). Only DynamoDB tables and buckets have the label api.",
        |n, out| tables(n, out, |totals| totals.requests as f64),
    ),
    family(
        "quorate_table_errors_total",
        Counter,
        TABLE_LABELS,
        "Number of those requests that failed or were refused.",
        |n, out| tables(n, out, |totals| totals.errors as f64),
    ),
    family(
        "quorate_table_bytes_total",
        Counter,
        TABLE_LABELS,
        "Size of those requests and of their responses.",
        |n, out| tables(n, out, |totals| totals.bytes as f64),
    ),
    family(
        "quorate_table_request_seconds_total",
        Counter,
        TABLE_LABELS,
        "Sum of the latencies of those requests.",
        |n, out| tables(n, out, |totals| totals.time.as_secs_f64()),
    ),
    family(
        "quorate_request_seconds",
        Distribution,
        &["operation"],
        "Latency of successful client requests, measured at the coordinator.",
        |n, out| by_verb(n, out, |verb| &verb.latency),
    ),
    family(
        "quorate_quorum_seconds",
        Distribution,
        &["operation"],
        "Time from sending a request to the replicas until a quorum has replied: for a get, a put, or a page of a \
         range or a scan. Each vote on a linearizable item counts as a get or a put.",
        |n, out| {
            by_verb(n, out, |verb| &verb.quorum_latency);
            out.push_histogram(&["page"], &merge_histograms(n.request_stats().map(|stats| &stats.page_quorum_latency)));
        },
    ),
    family(
        "quorate_replica_round_trip_seconds",
        Distribution,
        &["peer"],
        "Round-trip time of replica requests, by peer. In clusters of over 64 nodes, the 64th and later ones count \
         as (other).",
        round_trips,
    ),
    family(
        "quorate_read_versions",
        Distribution,
        &[],
        "Number of live versions per read: 0 means not found, and 2 or more are siblings.",
        |n, out| out.push_histogram(&[], &merge_histograms(n.request_stats().map(|m| &m.versions))),
    ),
    gauge("quorate_requests_in_flight", "Number of requests in flight.", |n| n.sum(|s| s.in_flight as u64) as f64),
    gauge("quorate_requests_in_flight_bytes", "Total size of the requests in flight.", |n| n.request_bytes as f64),
    counter("quorate_requests_rejected_total", "Number of requests rejected because of overload.", |n| n.rejected),
    family(
        "quorate_requests_expired_total",
        Counter,
        &["operation"],
        "Number of requests whose deadline passed before processing started.",
        expired,
    ),
    family(
        "quorate_replica_requests_total",
        Counter,
        &["operation"],
        "Number of requests that this replica received from other coordinators.",
        |n, out| {
            out.push(&["read"], n.sum_counter(|c| c.replica_reads) as f64);
            out.push(&["merge"], n.sum_counter(|c| c.replica_merges) as f64);
        },
    ),
    family("quorate_failures_total", Counter, &["code"], "Number of errors returned to clients and peers.", failures),
    family(
        "quorate_ranges_total",
        Counter,
        &["outcome"],
        "Number of range reads coordinated, by whether the replicas matched, differed or failed to form a quorum.",
        |n, out| {
            out.push(&["matching"], n.sum_counter(|c| c.ranges_matching) as f64);
            out.push(&["differing"], n.sum_counter(|c| c.ranges_differing) as f64);
            out.push(&["failed"], n.sum_counter(|c| c.ranges_failed) as f64);
        },
    ),
    // Anti-entropy.
    gauge(
        "quorate_background_rate_ratio",
        "Rate of background work on the most throttled shard, as a fraction of the normal rate (1/16 to 1).",
        |n| n.shards.iter().map(|shard| shard.background_share).fold(1.0, f64::min),
    ),
    optional_gauge(
        "quorate_repair_age_seconds",
        "Longest time since anti-entropy repaired any local partition. Absent until all have been repaired once.",
        |n| n.in_sync_age().map(|age| age.as_secs_f64()),
    ),
    family(
        "quorate_partition_repair_age_seconds",
        Gauge,
        &["partition"],
        "Time since anti-entropy last brought the partition in sync with all its other replicas.",
        |n, out| {
            for (partition, age) in n.in_sync_ages() {
                if let Some(age) = age {
                    out.push(&[&partition.to_string()], age.as_secs_f64());
                }
            }
        },
    ),
    gauge(
        "quorate_partitions_unrepaired",
        "Number of partitions that anti-entropy has not compared with all other replicas since the process started.",
        |n| n.in_sync_ages().filter(|(_, age)| age.is_none()).count() as f64,
    ),
    // The purge horizon.
    optional_gauge(
        "quorate_purge_horizon_age_seconds",
        "Age of the purge horizon, or the uptime of this process until the cluster has a horizon.",
        |n| Some(n.status.purge.as_ref()?.horizon_age.map_or(n.status.uptime_s as f64, |age| age.as_secs_f64())),
    ),
    optional_gauge("quorate_purge_after_seconds", "The purge_after setting: the normal age of the horizon.", |n| {
        Some(n.status.purge.as_ref()?.purge_after.as_secs_f64())
    }),
    family(
        "quorate_purge_blocked",
        Gauge,
        &["member", "reason"],
        "1 for each member that blocks the next purge epoch, and with it the removal of tombstones.",
        purge_blockers,
    ),
    // Hinted handoff.
    family(
        "quorate_hints_pending",
        Gauge,
        &["kind"],
        "Number of hints awaiting handoff: record (a fallback's copy) or key (names an item that this node owns).",
        |n, out| {
            out.push(&["record"], n.sum(|s| s.hints) as f64);
            out.push(&["key"], n.sum(|s| s.key_hints) as f64);
        },
    ),
    gauge("quorate_hints_bytes", "Total size of the hints awaiting handoff.", |n| n.sum(|s| s.hint_bytes) as f64),
    gauge("quorate_scrub_oldest_seconds", "Longest time for which a local partition has not been scrubbed.", |n| {
        n.shards.iter().map(|shard| shard.oldest_scrub).max().unwrap_or_default().as_secs_f64()
    }),
    family(
        "quorate_snapshot_hold_seconds",
        Distribution,
        &[],
        "Time for which a shard paused for a snapshot.",
        |n, out| out.push_histogram(&[], &merge_histograms(n.request_stats().map(|stats| &stats.hold_times))),
    ),
    gauge("quorate_snapshot_pins", "Number of pins that the shards keep for backups.", |n| {
        n.sum(|s| s.pins.pins) as f64
    }),
    gauge("quorate_snapshot_postponed_files", "Number of chunk files that are kept only for pins.", |n| {
        n.sum(|s| s.pins.postponed_files) as f64
    }),
    gauge("quorate_hints_oldest_seconds", "Age of the oldest pending hint, at most the process uptime.", |n| {
        n.oldest_hint().as_secs_f64()
    }),
    family(
        "quorate_hints_orphaned_total",
        Counter,
        &["reason"],
        "Number of undeliverable hints: corrupt (quarantined) or redirected (sent to the partition's current owners).",
        |n, out| {
            out.push(&["corrupt"], n.sum_counter(|c| c.hints_corrupt) as f64);
            out.push(&["redirected"], n.sum_counter(|c| c.hints_redirected) as f64);
        },
    ),
    // The change feed.
    optional_gauge("quorate_feed_log_age_seconds", "Time that the shortest feed log reaches back.", |n| {
        Some(n.status.health.feed?.retained.as_secs_f64())
    }),
    optional_gauge("quorate_feed_retention_seconds", "The feed.retention setting: the normal age of a log.", |n| {
        Some(n.status.health.feed?.retention.as_secs_f64())
    }),
    gauge("quorate_feed_polls_waiting", "Number of polls that wait for this node's feed logs.", |n| {
        n.sum(|s| s.feed.waiting_polls as u64) as f64
    }),
    counter("quorate_feed_polls_rejected_total", "Number of polls rejected because their sender has too many.", |n| {
        n.rejected_polls
    }),
    gauge("quorate_http_watches", "Number of open watches over HTTP.", |n| n.watches as f64),
    counter("quorate_http_watch_changes_total", "Number of changes sent by watches over HTTP.", |n| n.watch_changes),
    // Members and the layout.
    family(
        "quorate_members",
        Gauge,
        &["state"],
        "Number of members by state, according to this node's failure detector. Includes this node.",
        |n, out| {
            out.push(&["alive"], n.member_counts.alive as f64);
            out.push(&["suspect"], n.member_counts.suspect as f64);
            out.push(&["unreachable"], n.member_counts.unreachable as f64);
        },
    ),
    family("quorate_peer_connected", Gauge, &["peer"], "1 if all links to the member are up.", |n, out| {
        for peer in &n.status.peers {
            out.push(&[&peer.name], f64::from(peer.connected));
        }
    }),
    family(
        "quorate_peer_slow",
        Gauge,
        &["peer"],
        "1 if a shard avoids the member because it replies much later than the others.",
        |n, out| {
            for peer in &n.status.peers {
                let mut slow = n.shards.iter().flat_map(|shard| &shard.slow_peers);
                let is_slow = slow.any(|index| n.node_names.get(index.as_index()) == Some(&peer.name));
                out.push(&[&peer.name], f64::from(is_slow));
            }
        },
    ),
    family(
        "quorate_link_min_rtt_seconds",
        Gauge,
        &["peer"],
        "Minimum round-trip time of the data links to the member, which determines its distance.",
        |n, out| by_link(n, out, f64::min, |link| link.stats.min_rtt.as_secs_f64()),
    ),
    family(
        "quorate_link_rate_bytes",
        Gauge,
        &["peer"],
        "Bytes per second that the fastest data link to the member delivers when it has a backlog, or 0 if unknown.",
        |n, out| by_link(n, out, f64::max, |link| link.stats.bytes_per_second as f64),
    ),
    family(
        "quorate_link_queued_bytes",
        Gauge,
        &["peer"],
        "Size of the large requests that wait for the links to the member.",
        |n, out| by_link(n, out, |one, other| one + other, |link| link.queued_bytes as f64),
    ),
    counter("quorate_probes_failed_total", "Number of failure detector probes without a reply.", |n| {
        n.gossip.probes_failed
    }),
    counter("quorate_suspicions_total", "Number of times this node suspected a member of failure.", |n| {
        n.gossip.suspicions
    }),
    gauge(
        "quorate_clock_skew_seconds",
        "Offset of this node's clock from most members' clocks. Positive means ahead.",
        |n| n.status.clock_skew_ms as f64 / 1_000.0,
    ),
    gauge(
        "quorate_health_multiplier",
        "Factor by which this node extends probe timeouts because it is slow itself (Lifeguard). 1 is healthy.",
        |n| f64::from(n.gossip.health_now + 1),
    ),
    counter("quorate_gossip_malformed_total", "Number of malformed gossip messages received.", |n| n.gossip.malformed),
    gauge("quorate_member", "1 if the node belongs to a cluster.", |n| f64::from(n.status.cluster.is_some())),
    gauge("quorate_unverified", "1 if this node may have lost writes and does not count toward read quorums.", |n| {
        f64::from(n.status.unverified)
    }),
    family(
        "quorate_cas_operations_total",
        Counter,
        &["result"],
        "Number of attempts of requests for linearizable items that this node coordinated, by result.",
        cas_results,
    ),
    family(
        "quorate_cas_rounds_total",
        Counter,
        &["path"],
        "Number of Paxos rounds, by their first message. Only those that prepare take two round trips.",
        |n, out| {
            out.push(&["peek"], n.sum(|s| s.request_stats.registers.peek_rounds) as f64);
            out.push(&["accept"], n.sum(|s| s.request_stats.registers.accept_rounds) as f64);
            out.push(&["prepare"], n.sum(|s| s.request_stats.registers.prepare_rounds) as f64);
        },
    ),
    family(
        "quorate_cas_seconds",
        Distribution,
        &[],
        "Latency of decided requests for linearizable items.",
        |n, out| out.push_histogram(&[], &merge_histograms(n.request_stats().map(|s| &s.registers.latency))),
    ),
    gauge(
        "quorate_cas_partitions_without_vote",
        "Number of partitions in which this node cannot vote on linearizable items because it may have lost votes.",
        |n| n.sum(|s| s.partitions_without_vote as u64) as f64,
    ),
    gauge(
        "quorate_majority_loss_partitions",
        "Number of this node's partitions in which a majority of the owners lost data, until that is accepted.",
        |n| f64::from(n.status.majority_loss_partitions),
    ),
    gauge("quorate_lost_items", "Number of this node's items that have too few readable copies for a repair.", |n| {
        n.status.health.replicas.lost_items as f64
    }),
    gauge("quorate_lost_partitions", "Number of this node's partitions with lost items that cannot be named.", |n| {
        n.status.health.replicas.lost_partitions.len() as f64
    }),
    counter(
        "quorate_disk_epoch_updates_total",
        "Number of disk epoch updates, which let peers detect a rollback of this node's data directory.",
        |n| n.disk_epoch_updates,
    ),
    gauge("quorate_partitions", "Number of partitions stored on this node.", |n| f64::from(n.status.partitions)),
    optional_gauge("quorate_layout_number", "Version number of this node's current layout; 7.2 is 7.0002.", |n| {
        n.status.layout.map(|layout| f64::from(layout.major()) + f64::from(layout.minor()) / 10_000.0)
    }),
    family(
        "quorate_partitions_moving",
        Gauge,
        &["role"],
        "Number of partitions being rebalanced, by this node's replica role.",
        |n, out| {
            for role in [CopyRole::Owner, CopyRole::Joining, CopyRole::Learner, CopyRole::Leaving] {
                let moves = n.moves().filter(|movement| CopyRole::from(movement.role) == role);
                out.push(&[role.as_str()], moves.count() as f64);
            }
        },
    ),
    family(
        "quorate_moves_waiting",
        Gauge,
        &["peer"],
        "Number of partition moves on this node that are waiting for the given member.",
        |n, out| {
            for peer in &n.status.peers {
                let waiting = n.moves().filter(|movement| movement.waits_for.contains(&peer.node));
                out.push(&[&peer.name], waiting.count() as f64);
            }
        },
    ),
    // Shard event loops.
    family(
        "quorate_turn_seconds",
        Distribution,
        &[],
        "Duration of one iteration (turn) of a shard's event loop, from the first input to the last output.",
        |n, out| out.push_histogram(&[], &merge_histograms(n.shards.iter().map(|s| &s.turns.times))),
    ),
    family(
        "quorate_queue_inputs",
        Distribution,
        &[],
        "Number of inputs in a shard's queue each time that the shard drains it.",
        |n, out| out.push_histogram(&[], &merge_histograms(n.shards.iter().map(|s| &s.turns.queued))),
    ),
    family("quorate_commit_seconds", Distribution, &[], "Latency of RocksDB write batch commits.", |n, out| {
        out.push_histogram(&[], &merge_histograms(n.shards.iter().map(|s| &s.turns.commit_times)));
    }),
    // Storage.
    family("quorate_fsync_seconds", Distribution, &[], "Latency of write-ahead log fsyncs.", |n, out| {
        out.push_histogram(&[], &n.storage.fsync_times);
    }),
    family(
        "quorate_lookups_total",
        Counter,
        &["source"],
        "Number of local item reads, by whether they were served from memory or needed the disk.",
        |n, out| {
            out.push(&["memory"], n.sum_counter(|c| c.reads_ready) as f64);
            out.push(&["disk"], n.sum_counter(|c| c.reads_pending) as f64);
        },
    ),
    family(
        "quorate_partition_bytes",
        Gauge,
        &["partition"],
        "Size of the partition on this node, including SST files, blob files, chunk files and memtables.",
        |n, out| {
            for (partition, bytes) in &n.storage.partitions {
                out.push(&[&partition.to_string()], *bytes as f64);
            }
        },
    ),
    gauge("quorate_sst_bytes", "Total size of all SST files.", |n| n.storage.table_bytes as f64),
    gauge("quorate_blob_bytes", "Total size of all blob files.", |n| n.storage.blob_bytes as f64),
    gauge(
        "quorate_filter_and_index_bytes",
        "Estimated size of the SST filters and indexes that lookups need in the block cache.",
        |n| n.storage.filter_and_index_bytes as f64,
    ),
    gauge("quorate_memtables_bytes", "Total size of all memtables.", |n| n.storage.memtable_bytes as f64),
    gauge("quorate_block_cache_bytes", "Memory used by the RocksDB block cache.", |n| n.storage.cache_bytes as f64),
    gauge("quorate_block_cache_capacity_bytes", "Capacity of the RocksDB block cache.", |n| {
        n.storage.cache_capacity_bytes as f64
    }),
    gauge("quorate_item_cache_bytes", "Memory used by the item caches of all shards.", |n| {
        n.sum(|s| s.item_cache.bytes) as f64
    }),
    family(
        "quorate_item_lookups_total",
        Counter,
        &["source"],
        "Number of item cache lookups, by source: memory (hit) or rocksdb (miss).",
        |n, out| {
            out.push(&["memory"], n.sum(|s| s.item_cache.hits) as f64);
            out.push(&["rocksdb"], n.sum(|s| s.item_cache.misses) as f64);
        },
    ),
    gauge("quorate_compaction_pending_bytes", "Estimated bytes that compaction still has to rewrite.", |n| {
        n.storage.compaction_pending_bytes as f64
    }),
    family(
        "quorate_write_stalls_total",
        Counter,
        &["kind"],
        "Number of times RocksDB delayed or stopped writes.",
        |n, out| {
            out.push(&["delay"], n.storage.write_delays as f64);
            out.push(&["stop"], n.storage.write_stops as f64);
        },
    ),
    gauge("quorate_writes_stopped", "1 if RocksDB has stopped accepting writes, or is about to.", |n| {
        f64::from(n.storage.writes_stopped)
    }),
    counter("quorate_background_errors_total", "Number of failed flushes and compactions.", |n| {
        n.storage.background_errors
    }),
    gauge("quorate_wal_bytes", "Total size of the write-ahead log.", |n| n.storage.log_bytes as f64),
    gauge(
        "quorate_corrupt_column_families",
        "Number of column families with a corrupt block that has not been removed yet.",
        |n| n.storage.corrupt as f64,
    ),
    gauge("quorate_quarantine_bytes", "Total size of the files that were set aside in `quarantine/`.", |n| {
        n.storage.quarantine_bytes as f64
    }),
    gauge("quorate_live_bytes", "Uncompressed size of the current item records.", |n| n.status.live_bytes as f64),
    gauge("quorate_obsolete_bytes", "Estimated size of the replaced records that compaction would free.", |n| {
        n.status.obsolete_bytes as f64
    }),
    optional_gauge("quorate_disk_free_bytes", "Available space on the data directory's file system.", |n| {
        n.storage.disk.map(|disk| disk.free_bytes as f64)
    }),
    optional_gauge("quorate_disk_size_bytes", "Size of the data directory's file system.", |n| {
        n.storage.disk.map(|disk| disk.size_bytes as f64)
    }),
    gauge("quorate_disk_reserve_bytes", "Free disk space below which new values are rejected.", |n| {
        n.status.disk_reserve as f64
    }),
    gauge("quorate_disk_full", "1 if new values are rejected because disk space is low.", |n| {
        f64::from(!matches!(&*n.status.disk_level, "" | "normal"))
    }),
    // Chunk files.
    gauge("quorate_chunk_files", "Number of chunk files.", |n| n.storage.chunks.files as f64),
    gauge("quorate_chunk_file_bytes", "Total size of all chunk files.", |n| n.storage.chunks.bytes as f64),
    family("quorate_chunk_write_seconds", Distribution, &[], "Time to write and fsync a chunk file.", |n, out| {
        out.push_histogram(&[], &n.storage.chunks.write_times);
    }),
    counter("quorate_chunk_io_errors_total", "Number of I/O errors in the chunk directory.", |n| {
        n.storage.chunks.io_errors
    }),
    optional_gauge("quorate_chunk_dir_free_bytes", "Available space on the chunk directory's file system.", |n| {
        Some(n.status.health.chunks.as_ref()?.free as f64)
    }),
    optional_gauge("quorate_chunk_dir_size_bytes", "Usable size of the chunk directory's file system.", |n| {
        n.status.health.chunks.as_ref().map(|chunks| chunks.used.saturating_add(chunks.free) as f64)
    }),
    optional_gauge("quorate_chunk_dir_free_inodes", "Free inodes on the chunk directory's file system.", |n| {
        Some(n.status.health.chunks.as_ref()?.inodes?.free as f64)
    }),
    optional_gauge("quorate_chunk_dir_inodes", "Number of inodes of the chunk directory's file system.", |n| {
        Some(n.status.health.chunks.as_ref()?.inodes?.total as f64)
    }),
    optional_gauge("quorate_chunk_dir_full", "1 if new chunks are rejected for lack of space or inodes.", |n| {
        Some(f64::from(n.status.health.chunks.as_ref()?.is_full))
    }),
    // Connections.
    gauge("quorate_quic_connections", "Number of open QUIC sessions with nodes and clients.", |n| {
        n.quic.connections as f64
    }),
    counter("quorate_quic_sent_bytes_total", "UDP bytes sent over QUIC.", |n| n.quic.sent_bytes),
    counter("quorate_quic_received_bytes_total", "UDP bytes received over QUIC.", |n| n.quic.received_bytes),
    counter("quorate_quic_sent_packets_total", "Number of QUIC packets sent.", |n| n.quic.sent_packets),
    counter("quorate_quic_lost_packets_total", "Number of QUIC packets declared lost.", |n| n.quic.lost_packets),
    counter("quorate_sessions_total", "Number of QUIC sessions established.", |n| n.quic.sessions),
    counter(
        "quorate_sessions_rejected_total",
        "Number of connections that failed or were rejected in the handshake.",
        |n| n.quic.sessions_rejected,
    ),
    counter(
        "quorate_handshakes_challenged_total",
        "Number of QUIC Retry packets sent to validate peer addresses during a surge of handshakes.",
        |n| n.quic.handshakes_challenged,
    ),
    counter("quorate_frames_malformed_total", "Number of sessions closed because of a malformed frame.", |n| {
        n.quic.frames_malformed
    }),
    counter("quorate_frames_not_allowed_total", "Number of frames rejected as unauthorized.", |n| {
        n.quic.frames_not_allowed
    }),
    counter("quorate_frames_unsupported_total", "Number of received frames of an unknown kind.", |n| {
        n.quic.frames_unsupported
    }),
    // The HTTP API.
    family(
        "quorate_http_requests_total",
        Counter,
        &["route", "status"],
        "Number of HTTP requests, by route and status class.",
        |n, out| {
            for (route, stats) in &n.http.0 {
                for (class, count) in ["1xx", "2xx", "3xx", "4xx", "5xx"].iter().zip(stats.responses) {
                    out.push(&[route, class], count as f64);
                }
            }
        },
    ),
    family(
        "quorate_http_request_seconds",
        Distribution,
        &["route"],
        "HTTP latency, from the request headers to the response headers.",
        |n, out| {
            for (route, stats) in &n.http.0 {
                out.push_histogram(&[route], &stats.times);
            }
        },
    ),
    // The DynamoDB API.
    family(
        "quorate_dynamodb_requests_total",
        Counter,
        &["operation", "outcome"],
        "Number of DynamoDB requests, by operation and outcome: ok, disconnected, or the name of the error.",
        |n, out| {
            for (operation, stats) in &n.dynamodb.operations {
                for (outcome, count) in &stats.outcomes {
                    out.push(&[operation, outcome], *count as f64);
                }
            }
        },
    ),
    family(
        "quorate_dynamodb_request_seconds",
        Distribution,
        &["operation"],
        "DynamoDB latency, from the request headers to the response.",
        |n, out| {
            for (operation, stats) in &n.dynamodb.operations {
                out.push_histogram(&[operation], &stats.times);
            }
        },
    ),
    counter("quorate_dynamodb_server_errors_total", "Number of DynamoDB responses with status 500 or 503.", |n| {
        n.dynamodb.server_errors
    }),
    gauge("quorate_dynamodb_memory_bytes", "Memory reserved for DynamoDB requests and their responses.", |n| {
        n.dynamodb.memory_bytes as f64
    }),
    counter("quorate_dynamodb_purged_items_total", "Number of items removed from deleted DynamoDB tables.", |n| {
        n.dynamodb.purged_items
    }),
    gauge(
        "quorate_dynamodb_backfills_pending",
        "Number of DynamoDB indexes that this node has yet to backfill.",
        |n| n.dynamodb.database.backfills_pending.get() as f64,
    ),
    counter(
        "quorate_dynamodb_backfilled_items_total",
        "Number of items that backfills of DynamoDB indexes have passed.",
        |n| n.dynamodb.database.backfilled_items.get(),
    ),
    gauge(
        "quorate_dynamodb_sweep_age_seconds",
        "Longest time since a complete pass over one of this node's DynamoDB tables with a TTL or a stream.",
        |n| n.dynamodb.database.sweep_age_millis.get() as f64 / 1e3,
    ),
    counter(
        "quorate_dynamodb_sweep_failures_total",
        "Number of steps of the DynamoDB sweeper that failed and had to be repeated.",
        |n| n.dynamodb.database.sweep_failures.get(),
    ),
    counter(
        "quorate_dynamodb_expired_items_total",
        "Number of DynamoDB items deleted because their TTL had passed.",
        |n| n.dynamodb.database.expired_items.get(),
    ),
    counter(
        "quorate_dynamodb_index_entries_repaired_total",
        "Number of missing entries of DynamoDB indexes that were written again.",
        |n| n.dynamodb.database.index_entries_repaired.get(),
    ),
    family(
        "quorate_dynamodb_irregular_writes_total",
        Counter,
        &["kind"],
        "Number of DynamoDB writes that were replayed for a retry, unprotected against one, or acknowledged unsettled.",
        |n, out| {
            let stats = &n.dynamodb.database;
            out.push(&["replayed"], stats.replayed_writes.get() as f64);
            out.push(&["unprotected"], stats.unprotected_writes.get() as f64);
            out.push(&["unsettled"], stats.unsettled_writes.get() as f64);
        },
    ),
    family(
        "quorate_dynamodb_transactions_total",
        Counter,
        &["outcome"],
        "Number of DynamoDB transactions, by outcome: committed, conflict, canceled or unknown.",
        |n, out| {
            let stats = &n.dynamodb.database;
            out.push(&["committed"], stats.transactions_committed.get() as f64);
            out.push(&["conflict"], stats.transactions_conflicted.get() as f64);
            out.push(&["canceled"], stats.transactions_canceled.get() as f64);
            out.push(&["unknown"], stats.transactions_unknown.get() as f64);
        },
    ),
    counter(
        "quorate_dynamodb_stream_cuts_total",
        "Number of times that a DynamoDB stream lost records early, because it was too large or its disks were full.",
        |n| n.dynamodb.database.stream_cuts.get(),
    ),
    family(
        "quorate_dynamodb_stream_lag_seconds",
        Summary,
        &[],
        "Age of the first record in each reply to GetRecords that has records.",
        |n, out| {
            let stats = &n.dynamodb.database;
            out.push_summary(stats.stream_reads.get(), stats.stream_lag_millis.get() as f64 / 1e3);
        },
    ),
    // Objects.
    counter("quorate_object_received_bytes_total", "Body bytes received by the S3 API.", |n| n.objects.received_bytes),
    counter("quorate_object_sent_bytes_total", "Body bytes sent by the S3 API.", |n| n.objects.sent_bytes),
    gauge("quorate_object_transfer_bytes", "Memory reserved for S3 transfers in progress.", |n| {
        n.objects.transfer_bytes as f64
    }),
    counter("quorate_object_gc_chunks_total", "Number of unreferenced chunks deleted by object GC.", |n| {
        n.objects.gc_chunks
    }),
    counter("quorate_object_expirations_total", "Number of objects deleted by lifecycle rules.", |n| n.objects.expired),
    counter(
        "quorate_object_uploads_abandoned_total",
        "Number of uploads aborted by object GC or lifecycle rules.",
        |n| n.objects.abandoned_uploads,
    ),
    counter(
        "quorate_object_gc_failures_total",
        "Number of times object GC or a lifecycle pass failed to list or clean up a bucket.",
        |n| n.objects.gc_failures,
    ),
    counter(
        "quorate_object_undecodable_records_total",
        "Number of times a manifest or another record of the object store was skipped because it cannot be decoded.",
        |n| n.objects.undecodable,
    ),
    family(
        "quorate_bucket_bytes",
        Gauge,
        &["bucket"],
        "Approximate total size of the objects in each bucket of which this node is the first live owner.",
        bucket_bytes,
    ),
    family(
        "quorate_job_last_success_age_seconds",
        Gauge,
        &["kind"],
        "Longest time since a background job of this kind last succeeded on this node, less its scheduled pause.",
        |n, out| n.job_ages.iter().for_each(|(kind, age)| out.push(&[*kind], age.as_secs_f64())),
    ),
    family(
        "quorate_quota_limit",
        Gauge,
        &["quota"],
        "Quota of a table or bucket in bytes, or of a principal in requests per second.",
        |n, out| quotas(n, out, |quota| Some(quota.limit)),
    ),
    family(
        "quorate_quota_usage",
        Gauge,
        &["quota"],
        "Usage of the quota in the whole cluster, in the unit of its limit. A rate includes refused requests.",
        |n, out| quotas(n, out, |quota| quota.usage),
    ),
    family(
        "quorate_quota_rejections_total",
        Counter,
        &["quota"],
        "Number of requests that this node refused because they exceeded the quota.",
        |n, out| quotas(n, out, |quota| Some(quota.rejections)),
    ),
    // Process metrics, with the same names and meanings as in the official Prometheus clients.
    family("process_cpu_seconds_total", Counter, &[], "User and system CPU time of the process.", |n, out| {
        out.push(&[], n.process.cpu_seconds);
    }),
    gauge("process_resident_memory_bytes", "Resident memory size of the process.", |n| n.process.resident_bytes as f64),
    gauge("process_open_fds", "Number of open file descriptors.", |n| n.process.open_files as f64),
    gauge("process_max_fds", "Maximum number of open file descriptors.", |n| n.process.open_files_max as f64),
    gauge("process_threads", "Number of threads in the process.", |n| n.process.threads as f64),
    gauge("process_start_time_seconds", "Start time of the process, as a Unix timestamp.", |n| n.process.start_time),
    family(
        "quorate_build_info",
        Gauge,
        &["version", "commit", "durability", "shards"],
        "Always 1. The labels give the version, commit, durability mode and number of shards.",
        |n, out| {
            let status = &n.status;
            let commit = n.commit;
            out.push(&[&status.version, commit, &status.durability, &status.shards.to_string()], 1.0);
        },
    ),
    counter("quorate_access_denied_total", "Number of requests denied for a missing grant, token or key.", |n| {
        n.access_denials
    }),
    family(
        "quorate_component_failing",
        Gauge,
        &["component"],
        "1 if the component fails its health check.",
        |n, out| {
            for component in NodeComponent::ALL {
                let is_failing = n.status.health.faults.iter().any(|fault| fault.component == component);
                out.push(&[component.as_str()], f64::from(is_failing));
            }
        },
    ),
    family(
        "quorate_findings",
        Gauge,
        &["kind", "severity"],
        "Number of the cluster's findings, as in `quorate status`. Every member reports all of them.",
        |n, out| {
            for (kind, severity, count) in &n.findings {
                out.push(&[kind.as_str(), severity.as_str()], f64::from(*count));
            }
        },
    ),
    optional_gauge("quorate_backup_interval_seconds", "Time between two scheduled backups.", |n| {
        Some(n.status.backup_interval()?.as_secs_f64())
    }),
    optional_gauge("quorate_backup_repositories", "Number of repositories with a verified backup.", |n| {
        n.status.backups.as_ref().map(|backups| backups.len() as f64)
    }),
    family(
        "quorate_backup_last_success_timestamp_seconds",
        Gauge,
        &["repository"],
        "Instant or else start of the last verified backup, as a Unix timestamp. 0 if it was found to be corrupt.",
        |n, out| {
            for backup in n.status.backups.iter().flatten() {
                let started = if backup.quality.is_corrupt { 0 } else { backup.started.as_millis() / 1_000 };
                out.push(&[&backup.repository], started as f64);
            }
        },
    ),
    gauge("quorate_audit_entries_queued", "Audit entries waiting to be written to the audit table.", |n| {
        n.audit.queued as f64
    }),
    counter("quorate_audit_entries_dropped_total", "Audit entries that were logged but could not be stored.", |n| {
        n.audit.dropped
    }),
    counter("quorate_audit_refusals_suppressed_total", "Refused attempts over the audit log's rate limit.", |n| {
        n.audit.suppressed
    }),
    counter("quorate_log_lines_dropped_total", "Log lines dropped because the log was blocked or failed.", |n| {
        n.dropped_log_lines
    }),
    counter("quorate_panics_total", "Panics of requests and background jobs that the process survived.", |n| n.panics),
    family(
        "quorate_certificate_not_after_seconds",
        Gauge,
        &["certificate"],
        "Expiry time of the node or CA certificate, as a Unix timestamp.",
        |n, out| {
            for (certificate, at) in &n.certificates {
                out.push(&[certificate], *at as f64);
            }
        },
    ),
];
