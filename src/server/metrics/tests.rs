//! Tests of metric naming conventions and of the rendered page.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_dynamodb_http::{DynamoDbStats, OperationStats};
use quorate_frontend::{HttpStats, RouteStats};
use quorate_model::objects::{BucketName, BucketUsage};
use quorate_protocol::membership;
use quorate_protocol::ring::ReplicaRole;
use quorate_protocol::types::{Histogram, Instant, NodeId, PartitionId};
use quorate_protocol::wire::{NodeStatus, PeerStatus};
use quorate_report::findings::{FindingKind, Severity};
use quorate_s3::ObjectStats;
use quorate_shard::{Counters, MoveStatus, RequestStats};
use quorate_storage::StorageStats;
use quorate_transport::QuicStats;

use super::catalog::MetricSource;
use super::*;
use crate::peers::membership::MemberCounts;
use crate::requests::{OperationTotals, TableTotals};
use crate::state::shard_report::PeerLinkStats;
use crate::state::shard_report::ShardReport;

/// Every allowed label, with the bound on its values. Each value costs Prometheus one time series.
const LABELS: &[(&str, &str)] = &[
    ("operation", "get, put, read, merge; the DynamoDB operations"),
    ("outcome", "ok and the failure codes; the DynamoDB errors; four for transactions"),
    ("code", "the failure codes"),
    ("result", "six"),
    ("path", "peek, accept, prepare"),
    ("table", "the 64 busiest"),
    ("api", "dynamodb, s3"),
    ("peer", "the roster; 64 for histograms"),
    ("partition", "the partitions of this node"),
    ("state", "alive, suspect, unreachable"),
    ("role", "four"),
    ("source", "memory, rocksdb, disk"),
    ("kind", "delay, stop; the kinds of findings"),
    ("component", "five"),
    ("severity", "info, warning, critical"),
    ("route", "the HTTP routes and the S3 operations"),
    ("bucket", "32 per node"),
    ("quota", "1,024"),
    ("status", "1xx to 5xx"),
    ("certificate", "node, ca"),
    ("repository", "16"),
    ("version", "one"),
    ("commit", "one"),
    ("member", "the members"),
    ("reason", "the variants of PurgeBlocker"),
    ("durability", "one"),
    ("shards", "one"),
];

fn status() -> NodeStatus {
    let peer = PeerStatus {
        node: NodeId::new(2),
        name: "n2".to_owned(),
        address: ([127, 0, 0, 1], 1).into(),
        connected: true,
        error: None,
        liveness: "alive".to_owned(),
    };
    NodeStatus {
        version: "0".to_owned(),
        shards: 2,
        disk_level: "reserve".to_owned(),
        disk_free: 1_000,
        disk_reserve: 2_000,
        hints: 4,
        hint_bytes: 5_000,
        peers: vec![peer],
        ..NodeStatus::sample()
    }
}

fn shard() -> ShardReport {
    let mut counters = Counters { gets: 3, puts: 4, ..Counters::default() };
    counters.failures.insert("quorum_not_met", 2);
    counters.expired.insert("merge", 3);
    let mut request_stats = RequestStats::default();
    request_stats.gets.succeeded = 3;
    request_stats.gets.latency.record_time(Duration::from_millis(2));
    request_stats.puts.failed.insert("quorum_not_met", 2);
    let mut round_trips = Histogram::default();
    round_trips.record_time(Duration::from_micros(300));
    request_stats.round_trips = vec![Histogram::default(), round_trips];
    let partition = PartitionId::new(7);
    ShardReport {
        links: vec![PeerLinkStats {
            peer: quorate_protocol::view::PeerIndex::new(1),
            stats: quorate_protocol::latency::LinkStats::default(),
            queued_bytes: 0,
        }],
        slow_peers: vec![quorate_protocol::view::PeerIndex::new(1)],
        counters,
        request_stats,
        background_share: 0.25,
        in_sync: vec![(partition, Some(Instant::default()))],
        moves: vec![
            MoveStatus { partition, role: ReplicaRole::Learner, waits_for: vec![NodeId::new(2)], is_pinned: false },
            MoveStatus { partition, role: ReplicaRole::Owner, waits_for: Vec::new(), is_pinned: false },
        ],
        ..ShardReport::default()
    }
}

fn node_stats() -> NodeStats {
    NodeStats {
        commit: "test",
        status: status(),
        now: Instant::default().after(Duration::from_secs(12)),
        shards: vec![Arc::new(shard()), Arc::new(shard())],
        tables: Vec::from([("carts", 4), ("", 0)].map(|(name, requests)| {
            let totals = OperationTotals { requests, ..Default::default() };
            TableTotals { api: "", name: name.to_owned(), operations: [totals; 2] }
        })),
        node_names: vec!["n1".to_owned(), "n2".to_owned()],
        gossip: membership::GossipCounters { suspicions: 2, ..Default::default() },
        member_counts: MemberCounts { alive: 2, suspect: 0, unreachable: 1 },
        rejected: 9,
        request_bytes: 10,
        storage: StorageStats { partitions: vec![(PartitionId::new(7), 900)], ..StorageStats::default() },
        disk_epoch_updates: 2,
        quic: QuicStats::default(),
        http: HttpStats(BTreeMap::from([(
            "/metrics",
            RouteStats { responses: [0, 5, 0, 0, 0], ..Default::default() },
        )])),
        watches: 11,
        watch_changes: 12,
        rejected_polls: 14,
        objects: ObjectStats { gc_chunks: 7, ..ObjectStats::default() },
        dynamodb: DynamoDbStats {
            operations: [("GetItem", OperationStats { outcomes: [("ok", 3)].into(), ..Default::default() })].into(),
            ..DynamoDbStats::default()
        },
        process: ProcessStats::default(),
        certificates: vec![("node", 1_800_000_000), ("ca", 2_000_000_000)],
        findings: vec![(FindingKind::NodeDown, Severity::Critical, 1)],
        access_denials: 1,
        quotas: Vec::new(),
        job_ages: [("object_gc", Duration::ZERO)].into(),
        audit: crate::audit::AuditStats::default(),
        dropped_log_lines: 0,
        panics: 0,
    }
}

#[test]
fn metric_names_are_unique_and_follow_prometheus_conventions() {
    let mut names = BTreeSet::new();
    for metric in catalog() {
        let name = metric.name;
        assert!(names.insert(name), "{name} is defined twice");
        assert!(name.starts_with("quorate_") || name.starts_with("process_"), "{name} has no prefix");
        assert!(name.chars().all(|c| c.is_ascii_lowercase() || c == '_'), "{name} has invalid characters");
        assert_eq!(
            metric.kind == MetricKind::Counter,
            name.ends_with("_total"),
            "{name}: a name must end with _total if and only if it is a counter"
        );
        for unit in ["ms", "us", "ns", "millis", "milliseconds", "minutes", "kib", "mib", "percent"] {
            assert!(name.split('_').all(|word| word != unit), "{name} is not in a base unit");
        }
        for suffix in ["_count", "_sum", "_bucket", "_info_total"] {
            assert!(!name.ends_with(suffix), "{name} has a reserved suffix");
        }
        assert!(
            metric.help.ends_with('.') && metric.help.len() > 10,
            "{name} needs a full sentence as help: {:?}",
            metric.help
        );
        assert!(
            matches!(metric.source, MetricSource::Family(_)) || metric.labels.is_empty(),
            "{name} has labels but is not a family"
        );
    }
}

#[test]
fn every_label_has_a_known_bound() {
    for metric in catalog() {
        for label in metric.labels {
            let known = LABELS.iter().any(|(name, _)| name == label);
            assert!(known, "{}: the label {label} is not in LABELS; how many values can it have?", metric.name);
        }
    }
}

#[test]
fn rendered_metrics_sum_all_shards() {
    let text = render(&node_stats());
    for line in [
        "quorate_requests_total{operation=\"get\"} 6",
        "quorate_requests_total{operation=\"put\"} 8",
        "quorate_failures_total{code=\"quorum_not_met\"} 4",
        "quorate_responses_total{operation=\"get\",outcome=\"ok\"} 6",
        "quorate_responses_total{operation=\"put\",outcome=\"quorum_not_met\"} 4",
        "quorate_responses_total{operation=\"put\",outcome=\"timed_out\"} 0",
        "quorate_table_requests_total{table=\"carts\",operation=\"put\"} 4",
        "quorate_table_requests_total{table=\"(other)\",operation=\"put\"} 0",
        "quorate_request_seconds_bucket{operation=\"get\",le=\"0.001\"} 0",
        "quorate_request_seconds_bucket{operation=\"get\",le=\"0.0025\"} 2",
        "quorate_request_seconds_bucket{operation=\"get\",le=\"+Inf\"} 2",
        "quorate_request_seconds_count{operation=\"get\"} 2",
        "quorate_replica_round_trip_seconds_count{peer=\"n2\"} 2",
        "quorate_partition_repair_age_seconds{partition=\"p0007\"} 12",
        "quorate_partition_bytes{partition=\"p0007\"} 900",
        "quorate_partitions_moving{role=\"learner\"} 2",
        "quorate_partitions_moving{role=\"leaving\"} 0",
        "quorate_moves_waiting{peer=\"n2\"} 2",
        "quorate_members{state=\"unreachable\"} 1",
        "quorate_http_requests_total{route=\"/metrics\",status=\"2xx\"} 5",
        "quorate_certificate_not_after_seconds{certificate=\"ca\"} 2000000000",
        "quorate_peer_slow{peer=\"n2\"} 1",
        "quorate_peer_connected{peer=\"n2\"} 1",
        "quorate_object_gc_chunks_total 7",
        "quorate_dynamodb_transactions_total{outcome=\"conflict\"} 0",
        "quorate_dynamodb_stream_lag_seconds_count 0",
        "quorate_http_watches 11",
        "quorate_http_watch_changes_total 12",
        "quorate_feed_polls_rejected_total 14",
        "quorate_requests_expired_total{operation=\"merge\"} 6",
        "quorate_requests_rejected_total 9",
        "quorate_requests_in_flight_bytes 10",
        "quorate_background_rate_ratio 0.25",
        "quorate_disk_reserve_bytes 2000",
        "quorate_disk_full 1",
        "quorate_repair_age_seconds 12",
        "quorate_partitions_unrepaired 0",
    ] {
        assert!(text.lines().any(|found| found == line), "{line} is missing in:\n{text}");
    }
    assert!(!text.contains("peer=\"n1\""), "a node must not list itself as a peer:\n{text}");
}

#[test]
fn ages_keep_growing_without_new_reports() {
    let mut stats = node_stats();
    assert_eq!(stats.in_sync_age(), Some(Duration::from_secs(12)));
    assert_eq!(stats.oldest_hint(), Duration::ZERO, "the age must stay zero without hints");
    stats.shards[0] = Arc::new(ShardReport { hints: 1, oldest_hint: Duration::from_secs(9), ..shard() });
    assert_eq!(stats.oldest_hint(), Duration::from_secs(21));
}

#[test]
fn unknown_values_are_omitted_instead_of_zero() {
    let mut unknown = node_stats();
    Arc::make_mut(&mut unknown.shards[0]).in_sync[0].1 = None;
    let text = render(&unknown);
    assert!(!text.contains("\nquorate_repair_age_seconds "), "{text}");
    assert!(text.contains("\nquorate_partitions_unrepaired 1\n"), "{text}");
    assert!(!text.contains("quorate_backup_last_") && !text.contains("quorate_backup_repositories"), "{text}");
    assert!(!text.contains("quorate_disk_free_bytes"), "{text}");
}

#[test]
fn every_rendered_metric_has_a_help_line() {
    let text = render(&node_stats());
    for line in text.lines().filter(|line| line.starts_with("# TYPE ")) {
        let name = line.split(' ').nth(2).unwrap();
        assert!(text.contains(&format!("# HELP {name} ")), "{name} has no help");
    }
}

#[test]
fn only_the_largest_buckets_have_their_own_series() {
    let mut stats = node_stats();
    let bucket = |n| (BucketName::new(&format!("bucket-{n}")).unwrap(), BucketUsage { objects: 1, bytes: n });
    stats.objects.usage = (1..=36).map(bucket).collect();
    let text = render(&stats);
    assert_eq!(text.matches("\nquorate_bucket_bytes{").count(), 33);
    assert!(text.contains("\nquorate_bucket_bytes{bucket=\"(other)\"} 10\n"), "{text}");
}
