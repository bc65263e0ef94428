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
//! | `family` | A metric with labels, or a histogram |
//!
//! Names use base units (`_seconds`, `_bytes`), and ratios of counters are left to queries. Every label has a bounded
//! set of values.

use quorate_shard::{CounterMetric, Counters};
use quorate_storage::ItemCacheStats;

use super::families::{by_verb, expired, failures, merge_histograms, purge_blockers, responses, round_trips, tables};
use super::samples::{MetricKind, Samples};
use super::snapshot::NodeStats;

/// The unit of a metric, as indicated by the suffix of its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetricUnit {
    /// Time, in seconds.
    Seconds,
    /// Memory, disk or traffic, in bytes.
    Bytes,
    /// A count or another dimensionless value.
    Count,
}

/// The function that extracts a metric's value from a stats snapshot.
#[derive(Debug, Clone, Copy)]
pub enum MetricSource {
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
    pub source: MetricSource,
}

impl Metric {
    /// Returns the metric's unit, based on the suffix of its name.
    #[must_use]
    pub fn unit(&self) -> MetricUnit {
        let name = self.name.trim_end_matches("_total");
        if name.ends_with("_seconds") {
            MetricUnit::Seconds
        } else if name.ends_with("_bytes") {
            MetricUnit::Bytes
        } else {
            MetricUnit::Count
        }
    }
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

use MetricKind::{Counter, Gauge, Histogram as Distribution};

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

const METRICS: &[Metric] = &[
    // Client requests and quorums.
    family("quorate_requests_total", Counter, &["operation"], "Client requests coordinated by this node.", |n, out| {
        out.push(&["get"], n.sum_counter(|c| c.gets) as f64);
        out.push(&["put"], n.sum_counter(|c| c.puts) as f64);
    }),
    family(
        "quorate_answers_total",
        Counter,
        &["operation", "outcome"],
        "Answers to requests that were coordinated or given up here: ok, or the code of the failure.",
        responses,
    ),
    family(
        "quorate_table_requests_total",
        Counter,
        &["table", "operation"],
        "Client requests by table: the first 32 tables of each shard by name, the rest as (other).",
        tables,
    ),
    family(
        "quorate_request_seconds",
        Distribution,
        &["operation"],
        "From a request to its answer at the coordinator, of requests that succeeded.",
        |n, out| by_verb(n, out, |verb| &verb.latency),
    ),
    family(
        "quorate_quorum_seconds",
        Distribution,
        &["operation"],
        "From asking the replicas to the R-th or W-th answer that made the quorum.",
        |n, out| by_verb(n, out, |verb| &verb.quorum_latency),
    ),
    family(
        "quorate_replica_round_trip_seconds",
        Distribution,
        &["peer"],
        "From asking another replica to its answer, by node; the 64th and later nodes share one.",
        round_trips,
    ),
    family(
        "quorate_read_versions",
        Distribution,
        &[],
        "Live versions that a read found: 0 is not found, 2 and more are siblings.",
        |n, out| out.push_histogram(&[], &merge_histograms(n.request_stats().map(|m| &m.versions))),
    ),
    gauge("quorate_in_flight", "Requests under way.", |n| n.sum(|s| s.in_flight) as f64),
    gauge("quorate_request_bytes", "Bytes of requests taken in and not answered.", |n| n.request_bytes as f64),
    counter("quorate_requests_refused_total", "Requests refused because too much is under way or unread.", |n| {
        n.rejected
    }),
    family(
        "quorate_requests_expired_total",
        Counter,
        &["operation"],
        "Requests whose time was over before they were begun.",
        expired,
    ),
    family(
        "quorate_replica_requests_total",
        Counter,
        &["operation"],
        "What other coordinators asked of this replica.",
        |n, out| {
            out.push(&["read"], n.sum_counter(|c| c.replica_reads) as f64);
            out.push(&["merge"], n.sum_counter(|c| c.replica_merges) as f64);
        },
    ),
    family("quorate_failures_total", Counter, &["code"], "Failures told to clients and peers.", failures),
    family(
        "quorate_ranges_total",
        Counter,
        &["outcome"],
        "Ranges coordinated: owners had the same, differed in some items, or too few answered.",
        |n, out| {
            out.push(&["alike"], n.sum_counter(|c| c.ranges_matching) as f64);
            out.push(&["differing"], n.sum_counter(|c| c.ranges_differing) as f64);
            out.push(&["failed"], n.sum_counter(|c| c.ranges_failed) as f64);
        },
    ),
    // Anti-entropy.
    gauge(
        "quorate_background_share",
        "Part of its usual pace that background work has where it has least: 1/16 to 1.",
        |n| n.shards.iter().map(|shard| shard.background_share).fold(1.0, f64::min),
    ),
    optional_gauge(
        "quorate_in_sync_age_seconds",
        "Time since everything here agreed with the other owners' copies; absent until it once did.",
        |n| n.in_sync_age().map(|age| age.as_secs_f64()),
    ),
    family("quorate_partition_in_sync_age_seconds", Gauge, &["partition"], "The same by partition.", |n, out| {
        for (partition, age) in n.shards.iter().flat_map(|shard| &shard.in_sync_ages) {
            if let Some(age) = age {
                out.push(&[&partition.to_string()], age.as_secs_f64());
            }
        }
    }),
    gauge(
        "quorate_partitions_never_in_sync",
        "Partitions that this process has not compared with all their other owners yet.",
        |n| n.shards.iter().flat_map(|shard| &shard.in_sync_ages).filter(|(_, age)| age.is_none()).count() as f64,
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
    optional_gauge("quorate_purge_epoch", "The purge epoch of this node.", |n| {
        Some(f64::from(n.status.purge.as_ref()?.status.state.epoch.as_u32()))
    }),
    family(
        "quorate_purge_blocked",
        Gauge,
        &["member", "reason"],
        "1 for each member that holds up the next purge epoch.",
        purge_blockers,
    ),
    // Hinted handoff.
    gauge("quorate_hints_pending", "Hints kept for other nodes.", |n| n.sum(|s| s.hints) as f64),
    gauge("quorate_hints_bytes", "Bytes of the hints kept for other nodes.", |n| n.sum(|s| s.hint_bytes) as f64),
    gauge("quorate_hints_oldest_seconds", "Age of the oldest hint, from when this process knew.", |n| {
        n.shards.iter().map(|shard| shard.oldest_hint).max().unwrap_or_default().as_secs_f64()
    }),
    family(
        "quorate_hints_astray_total",
        Counter,
        &["why"],
        "Hints that could not go home: damaged, and kept aside; or homeless, and given to the owners.",
        |n, out| {
            out.push(&["damaged"], n.sum_counter(|c| c.hints_corrupt) as f64);
            out.push(&["homeless"], n.sum_counter(|c| c.hints_redirected) as f64);
        },
    ),
    // Members and the layout.
    family(
        "quorate_members",
        Gauge,
        &["state"],
        "Members by what this node believes of them, itself included.",
        |n, out| {
            out.push(&["alive"], n.member_counts.alive as f64);
            out.push(&["suspect"], n.member_counts.suspect as f64);
            out.push(&["unreachable"], n.member_counts.unreachable as f64);
        },
    ),
    family("quorate_peer_connected", Gauge, &["peer"], "1 while all links to a member are up.", |n, out| {
        for peer in &n.status.peers {
            out.push(&[&peer.name], f64::from(u8::from(peer.connected)));
        }
    }),
    family(
        "quorate_probe_seconds",
        Distribution,
        &[],
        "From probing a member to its answer, direct, by a helper, or to another request.",
        |n, out| out.push_histogram(&[], &n.gossip.probe_times),
    ),
    counter("quorate_probes_total", "Members probed.", |n| n.gossip.probes),
    counter("quorate_probes_failed_total", "Probes that nobody answered.", |n| n.gossip.probes_failed),
    counter("quorate_suspicions_total", "Members suspected by this node.", |n| n.gossip.suspicions),
    counter("quorate_refutations_total", "Accusations of this node that it refuted.", |n| n.gossip.refutations),
    gauge(
        "quorate_clock_error_seconds",
        "How far this node's clock is ahead of most members', or behind them when negative.",
        |n| n.status.clock_error_ms as f64 / 1_000.0,
    ),
    gauge(
        "quorate_health_multiplier",
        "How much longer this node waits for probes because it finds itself slow: 1 is well.",
        |n| f64::from(n.gossip.health_now + 1),
    ),
    counter("quorate_gossip_sent_total", "Gossip datagrams sent.", |n| n.gossip.sent),
    counter("quorate_gossip_sent_bytes_total", "Bytes of gossip datagrams sent.", |n| n.gossip.sent_bytes),
    counter("quorate_gossip_garbage_total", "Gossip that made no sense.", |n| n.gossip.malformed),
    gauge("quorate_members_differing", "Members with another roster or layout than this node.", |n| {
        n.gossip.differing_now as f64
    }),
    gauge("quorate_member", "1 when the node belongs to a cluster.", |n| {
        f64::from(u8::from(n.status.cluster.is_some()))
    }),
    gauge("quorate_unverified", "1 when answers do not count toward R.", |n| f64::from(u8::from(n.status.unverified))),
    gauge("quorate_boot_generation", "Starts of this data directory.", |n| n.status.generation.as_u64() as f64),
    counter("quorate_life_renewals_total", "Marks by which members would know an older copy of this disk.", |n| {
        n.disk_epoch_updates
    }),
    gauge("quorate_partitions", "Partitions that this node holds.", |n| f64::from(n.status.partitions)),
    family("quorate_layout_info", Gauge, &["layout"], "The layout that this node goes by, as a label.", |n, out| {
        if let Some(layout) = n.status.layout {
            out.push(&[&layout.to_string()], 1.0);
        }
    }),
    optional_gauge("quorate_layout_number", "The number of the layout that this node goes by.", |n| {
        n.status.layout.map(|layout| f64::from(layout.number()))
    }),
    gauge("quorate_layouts_live", "1 once this node goes by a layout.", |n| n.layouts_live as f64),
    family(
        "quorate_partitions_moving",
        Gauge,
        &["part"],
        "Partitions on the move here, by what this node is to them.",
        |n, out| {
            for role in ["owner", "joining", "guest", "leaving"] {
                out.push(&[role], n.moves.iter().filter(|(of, _)| *of == role).count() as f64);
            }
        },
    ),
    family(
        "quorate_moves_waiting",
        Gauge,
        &["peer"],
        "Partitions whose move waits for a member, as far as this node sees.",
        |n, out| {
            for peer in &n.status.peers {
                let waiting = n.moves.iter().filter(|(_, waits_for)| waits_for.contains(&peer.name));
                out.push(&[&peer.name], waiting.count() as f64);
            }
        },
    ),
    // Shard event loops.
    family(
        "quorate_turn_seconds",
        Distribution,
        &[],
        "Turns of all shards, from the first input to the last output.",
        |n, out| {
            out.push_histogram(&[], &merge_histograms(n.shards.iter().map(|s| &s.turns.times)));
        },
    ),
    family("quorate_turn_inputs", Distribution, &[], "Inputs of a turn.", |n, out| {
        out.push_histogram(&[], &merge_histograms(n.shards.iter().map(|s| &s.turns.inputs)));
    }),
    family(
        "quorate_queue_inputs",
        Distribution,
        &[],
        "Inputs that waited when a shard came to take them.",
        |n, out| {
            out.push_histogram(&[], &merge_histograms(n.shards.iter().map(|s| &s.turns.queued)));
        },
    ),
    family("quorate_commit_seconds", Distribution, &[], "Commits to RocksDB, one a turn that writes.", |n, out| {
        out.push_histogram(&[], &merge_histograms(n.shards.iter().map(|s| &s.turns.commit_times)));
    }),
    family("quorate_commit_writes", Distribution, &[], "Records written by a commit.", |n, out| {
        out.push_histogram(&[], &merge_histograms(n.shards.iter().map(|s| &s.turns.commit_writes)));
    }),
    // Storage.
    family("quorate_fsync_seconds", Distribution, &[], "Fsyncs of the write-ahead log.", |n, out| {
        out.push_histogram(&[], &n.storage.fsync_times);
    }),
    family(
        "quorate_lookups_total",
        Counter,
        &["from"],
        "Lookups of own copies, answered from memory or sent to the disk.",
        |n, out| {
            out.push(&["memory"], n.sum_counter(|c| c.reads_ready) as f64);
            out.push(&["disk"], n.sum_counter(|c| c.reads_pending) as f64);
        },
    ),
    family(
        "quorate_partition_bytes",
        Gauge,
        &["partition"],
        "Bytes of a partition here: table files and memtables.",
        |n, out| {
            for (partition, bytes) in &n.storage.partitions {
                out.push(&[&partition.to_string()], *bytes as f64);
            }
        },
    ),
    gauge("quorate_table_files_bytes", "Bytes of all table files.", |n| n.storage.table_bytes as f64),
    gauge("quorate_memtables_bytes", "Bytes of all memtables.", |n| n.storage.memtable_bytes as f64),
    gauge("quorate_block_cache_bytes", "Bytes in the block cache.", |n| n.storage.cache_bytes as f64),
    gauge("quorate_block_cache_capacity_bytes", "Bytes that the block cache may have.", |n| {
        n.storage.cache_capacity_bytes as f64
    }),
    gauge("quorate_item_cache_bytes", "Bytes of the items that the shards keep in memory.", |n| {
        n.shards.iter().map(|shard| shard.item_cache.bytes).sum::<u64>() as f64
    }),
    gauge("quorate_item_cache_capacity_bytes", "Bytes that those items may take.", |n| {
        n.shards.iter().map(|shard| shard.item_cache.capacity_bytes).sum::<u64>() as f64
    }),
    family(
        "quorate_item_lookups_total",
        Counter,
        &["from"],
        "Lookups of items by the shards: found in the item cache, or looked for in RocksDB.",
        |n, out| {
            let sum = |of: fn(&ItemCacheStats) -> u64| n.shards.iter().map(|shard| of(&shard.item_cache)).sum::<u64>();
            out.push(&["memory"], sum(|items| items.hits) as f64);
            out.push(&["rocksdb"], sum(|items| items.misses) as f64);
        },
    ),
    gauge("quorate_compactions_running", "Compactions that run.", |n| n.storage.compactions as f64),
    gauge("quorate_flushes_running", "Flushes that run.", |n| n.storage.flushes as f64),
    gauge("quorate_compaction_pending_bytes", "Bytes that compactions still have to rewrite, estimated.", |n| {
        n.storage.compaction_pending_bytes as f64
    }),
    family(
        "quorate_write_stalls_total",
        Counter,
        &["kind"],
        "Times that RocksDB slowed down or stopped writes.",
        |n, out| {
            out.push(&["delay"], n.storage.write_delays as f64);
            out.push(&["stop"], n.storage.write_stops as f64);
        },
    ),
    gauge("quorate_writes_stopped", "1 while RocksDB takes no writes.", |n| {
        f64::from(u8::from(n.storage.writes_stopped))
    }),
    counter("quorate_background_errors_total", "Flushes and compactions that failed.", |n| n.storage.background_errors),
    gauge("quorate_log_files", "Live files of the write-ahead log.", |n| n.storage.log_files as f64),
    gauge("quorate_log_bytes", "Bytes of the write-ahead log.", |n| n.storage.log_bytes as f64),
    gauge("quorate_damaged_families", "Column families with a damaged block; a restart rebuilds them.", |n| {
        n.storage.corrupt as f64
    }),
    optional_gauge("quorate_disk_free_bytes", "Bytes that may still be written to the data directory.", |n| {
        n.storage.disk.map(|disk| disk.free_bytes as f64)
    }),
    optional_gauge("quorate_disk_size_bytes", "Bytes of the file system of the data directory.", |n| {
        n.storage.disk.map(|disk| disk.size_bytes as f64)
    }),
    gauge("quorate_disk_reserve_bytes", "Free bytes below which new values are refused.", |n| {
        n.status.disk_reserve as f64
    }),
    gauge("quorate_disk_full", "1 while new values are refused for want of room.", |n| {
        f64::from(u8::from(!matches!(&*n.status.disk_level, "" | "plenty")))
    }),
    // Connections.
    gauge("quorate_quic_connections", "Open QUIC sessions, of nodes and clients.", |n| n.quic.connections as f64),
    counter("quorate_quic_sent_bytes_total", "Bytes of UDP sent.", |n| n.quic.sent_bytes),
    counter("quorate_quic_received_bytes_total", "Bytes of UDP received.", |n| n.quic.received_bytes),
    counter("quorate_quic_sent_packets_total", "QUIC packets sent.", |n| n.quic.sent_packets),
    counter("quorate_quic_lost_packets_total", "QUIC packets taken for lost.", |n| n.quic.lost_packets),
    family(
        "quorate_quic_rtt_seconds",
        Gauge,
        &["peer"],
        "Smoothed round trip time of the control link to a member.",
        |n, out| {
            for (peer, rtt) in &n.quic.round_trips {
                out.push(&[peer], rtt.as_secs_f64());
            }
        },
    ),
    counter("quorate_sessions_total", "Handshakes that became a session.", |n| n.quic.sessions),
    counter("quorate_sessions_refused_total", "Connections that did not become a session.", |n| {
        n.quic.sessions_rejected
    }),
    counter(
        "quorate_handshakes_challenged_total",
        "First packets whose sender had to show that its address is its own, because many were being greeted.",
        |n| n.quic.handshakes_challenged,
    ),
    counter("quorate_frames_malformed_total", "Sessions ended by a malformed frame.", |n| n.quic.frames_malformed),
    counter("quorate_frames_not_allowed_total", "Frames that their sender may not ask.", |n| n.quic.frames_not_allowed),
    counter("quorate_frames_unsupported_total", "Frames of an unknown kind.", |n| n.quic.frames_unsupported),
    // The HTTP API.
    family(
        "quorate_http_requests_total",
        Counter,
        &["route", "status"],
        "HTTP requests by route and class of status.",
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
        "From the headers of an HTTP request to those of its answer.",
        |n, out| {
            for (route, stats) in &n.http.0 {
                out.push_histogram(&[route], &stats.times);
            }
        },
    ),
    // Objects.
    counter("quorate_object_received_bytes_total", "Bytes that came in at the S3 door.", |n| n.objects.received_bytes),
    counter("quorate_object_sent_bytes_total", "Bytes that left by the S3 door.", |n| n.objects.sent_bytes),
    gauge("quorate_object_transfer_bytes", "Memory that is set aside for transfers at the S3 door.", |n| {
        n.objects.transfer_bytes as f64
    }),
    counter("quorate_object_chunks_swept_total", "Chunks deleted because no object names them any more.", |n| {
        n.objects.gc_chunks
    }),
    counter("quorate_object_uploads_abandoned_total", "Uploads given up because nothing was heard of them.", |n| {
        n.objects.abandoned_uploads
    }),
    counter("quorate_object_sweeps_failed_total", "Buckets that could not be swept, or not whole.", |n| {
        n.objects.gc_failures
    }),
    // Process metrics, with the same names and meanings as in the official Prometheus clients.
    family("process_cpu_seconds_total", Counter, &[], "User and system CPU time of the process.", |n, out| {
        out.push(&[], n.process.cpu_seconds);
    }),
    gauge("process_resident_memory_bytes", "Memory of the process that is in use.", |n| {
        n.process.resident_bytes as f64
    }),
    gauge("process_open_fds", "Open file descriptors of the process.", |n| n.process.open_files as f64),
    gauge("process_max_fds", "How many of them there may be.", |n| n.process.open_files_max as f64),
    gauge("process_threads", "Threads of the process.", |n| n.process.threads as f64),
    gauge("process_start_time_seconds", "When the process was started, since 1970.", |n| n.process.start_time),
    family(
        "quorate_build_info",
        Gauge,
        &["version", "commit", "durability", "shards"],
        "What runs here, as labels.",
        |n, out| {
            let (status, commit) = (&n.status, n.commit);
            out.push(&[&status.version, commit, &status.durability, &status.shards.to_string()], 1.0);
        },
    ),
    counter("quorate_certificate_renewals_total", "Renewed certificate files that were taken.", |n| {
        n.certificate_renewals
    }),
    gauge("quorate_certificate_reload_failing", "1 while the certificate files cannot be used.", |n| {
        f64::from(u8::from(n.certificate_reload_failing))
    }),
    family(
        "quorate_certificate_not_after_seconds",
        Gauge,
        &["certificate"],
        "The last second of the node's certificate and of its authority's, since 1970.",
        |n, out| {
            for (certificate, at) in &n.certificates {
                out.push(&[certificate], *at as f64);
            }
        },
    ),
    optional_gauge("quorate_scrape_seconds", "How long the page before this one took.", |n| {
        n.last_scrape.map(|time| time.as_secs_f64())
    }),
];
