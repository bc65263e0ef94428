//! Collectors for metrics that have several samples or aggregate all shards.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use quorate_protocol::access::QuotaStatus;
use quorate_protocol::types::{Histogram, Scale, Seconds};
use quorate_protocol::wire::FailureCode;
use quorate_report::condition::PurgeCondition;
use quorate_shard::{PEERS_MAX, REQUEST_KIND_LABELS, Verb, VerbStats};

use super::samples::Samples;
use super::snapshot::NodeStats;
use crate::requests::{OperationTotals, TableTotals};
use crate::state::shard_report::PeerLinkStats;

/// The client operations that have their own `operation` label value.
const VERBS: [Verb; 2] = [Verb::Get, Verb::Put];
/// The label value for tables, buckets and peers beyond the cardinality limit. It is not a valid name.
const OTHER_LABEL: &str = "(other)";
/// The number of buckets that a node reports by name in one metric. A dashboard cannot show more.
const BUCKET_LABELS_MAX: usize = 32;

/// Merges per-shard histograms into one.
pub(super) fn merge_histograms<'a, S: Scale + 'a>(histograms: impl Iterator<Item = &'a Histogram<S>>) -> Histogram<S> {
    let mut sum = Histogram::default();
    histograms.for_each(|histogram| sum.merge(histogram));
    sum
}

/// Adds one histogram for gets and one for puts, each merged over all shards.
pub(super) fn by_verb(stats: &NodeStats, out: &mut Samples, select: fn(&VerbStats) -> &Histogram<Seconds>) {
    for verb in VERBS {
        out.push_histogram(
            &[verb.as_str()],
            &merge_histograms(stats.request_stats().map(|request_stats| select(request_stats.verb(verb)))),
        );
    }
}

/// Adds the response count of every operation and outcome. Zeros are included, so that Prometheus sees the first
/// failure as an increase instead of a new series.
pub(super) fn responses(stats: &NodeStats, out: &mut Samples) {
    for verb in VERBS {
        let succeeded: u64 = stats.request_stats().map(|request_stats| request_stats.verb(verb).succeeded).sum();
        out.push(&[verb.as_str(), "ok"], succeeded as f64);
        for code in FailureCode::ALL.map(FailureCode::as_str) {
            let failed: u64 =
                stats.request_stats().filter_map(|request_stats| request_stats.verb(verb).failed.get(code)).sum();
            out.push(&[verb.as_str(), code], failed as f64);
        }
    }
}

/// Adds the error count of every failure code, including zeros.
pub(super) fn failures(stats: &NodeStats, out: &mut Samples) {
    for code in FailureCode::ALL.map(FailureCode::as_str) {
        let failed: u64 = stats.shards.iter().filter_map(|shard| shard.counters.failures.get(code)).sum();
        out.push(&[code], failed as f64);
    }
}

/// Adds the number of expired requests of every kind, including zeros.
pub(super) fn expired(stats: &NodeStats, out: &mut Samples) {
    for kind in REQUEST_KIND_LABELS {
        let expired: u64 = stats.shards.iter().filter_map(|shard| shard.counters.expired.get(kind)).sum();
        out.push(&[kind], expired as f64);
    }
}

/// Adds a metric sample for each member that keeps the current purge epoch from ending.
pub(super) fn purge_blockers(stats: &NodeStats, out: &mut Samples) {
    for blocker in PurgeCondition::of(&stats.status).into_iter().flat_map(|purge| purge.blocked_by) {
        out.push(&[&blocker.node, blocker.reason], 1.0);
    }
}

/// Adds one total of the reads and of the writes of the busiest tables and buckets, and of the rest as [`OTHER_LABEL`].
pub(super) fn tables(stats: &NodeStats, out: &mut Samples, select: fn(&OperationTotals) -> f64) {
    for TableTotals { api, name, operations } in &stats.tables {
        let name = if name.is_empty() { OTHER_LABEL } else { name };
        let [table, bucket] = if *api == "s3" { ["", name] } else { [name, ""] };
        for (verb, totals) in VERBS.iter().zip(operations) {
            out.push(&[table, bucket, verb.as_str(), api], select(totals));
        }
    }
}

/// Adds the sizes of the largest buckets, and the sum of the rest under [`OTHER_LABEL`].
pub(super) fn bucket_bytes(stats: &NodeStats, out: &mut Samples) {
    let mut all: Vec<_> = stats.objects.usage.iter().map(|(bucket, usage)| (bucket, usage.bytes)).collect();
    all.sort_by_key(|(_, value)| Reverse(*value));
    for (bucket, value) in all.iter().take(BUCKET_LABELS_MAX) {
        out.push(&[bucket.as_str()], *value as f64);
    }
    out.push(&[OTHER_LABEL], all.iter().skip(BUCKET_LABELS_MAX).fold(0.0, |sum, (_, value)| sum + *value as f64));
}

/// Adds one measure of each quota for which it is known.
pub(super) fn quotas(stats: &NodeStats, out: &mut Samples, select: fn(&QuotaStatus) -> Option<u64>) {
    for (quota, value) in stats.quotas.iter().filter_map(|quota| Some((quota, select(quota)?))) {
        out.push(&[&quota.subject.to_string()], value as f64);
    }
}

/// Adds a round-trip time histogram for each peer that has at least one measurement.
pub(super) fn round_trips(stats: &NodeStats, out: &mut Samples) {
    for (index, name) in stats.node_names.iter().enumerate() {
        let sum =
            merge_histograms(stats.request_stats().filter_map(|request_stats| request_stats.round_trips.get(index)));
        let is_overflow = index + 1 == PEERS_MAX && stats.node_names.len() > PEERS_MAX;
        if sum.count() > 0 {
            out.push_histogram(&[if is_overflow { OTHER_LABEL } else { name }], &sum);
        }
    }
}

/// Adds the number of requests for linearizable items that had each result.
pub(super) fn cas_results(stats: &NodeStats, out: &mut Samples) {
    let mut sums = BTreeMap::<&str, u64>::new();
    for (result, count) in stats.request_stats().flat_map(|request_stats| request_stats.registers.results()) {
        *sums.entry(result).or_default() += count;
    }
    for (result, count) in sums {
        out.push(&[result], count as f64);
    }
}

/// Adds one sample per connected peer, in which `combine` merges the values of all shards.
pub(super) fn by_link(
    node: &NodeStats,
    out: &mut Samples,
    combine: fn(f64, f64) -> f64,
    value: fn(&PeerLinkStats) -> f64,
) {
    let mut peers = BTreeMap::new();
    for link in node.shards.iter().flat_map(|shard| &shard.links) {
        peers.entry(link.peer).and_modify(|total| *total = combine(*total, value(link))).or_insert(value(link));
    }
    for (peer, total) in peers {
        if let Some(name) = node.node_names.get(peer.as_index()) {
            out.push(&[name], total);
        }
    }
}
