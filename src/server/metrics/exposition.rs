//! Renders the metrics in the Prometheus text format.
//!
//! The `prometheus` crate's registry of atomic counters is not used, because the values come from a snapshot of plain
//! integers. This module builds the crate's `MetricFamily` values directly and passes them to its encoder.

use prometheus::proto::{MetricFamily, MetricType};
use prometheus::{Encoder, TextEncoder};

use super::catalog::{Metric, MetricSource, catalog};
use super::samples::{MetricKind, Samples};
use super::snapshot::NodeStats;

/// Renders a stats snapshot in the Prometheus text format.
///
/// # Panics
///
/// Panics if a metric's samples do not match its declared type or labels, which the unit tests check.
pub(crate) fn render(stats: &NodeStats) -> String {
    let families: Vec<MetricFamily> = catalog().filter_map(|metric| family(&metric, stats)).collect();
    let mut text = Vec::new();
    let encoded = TextEncoder::new().encode(&families, &mut text);
    encoded.expect("encoding non-empty metric families into memory cannot fail");
    String::from_utf8(text).unwrap_or_default()
}

/// Collects the samples of one metric. Returns `None` if there are none, since reporting zero would be misleading.
fn family(metric: &Metric, stats: &NodeStats) -> Option<MetricFamily> {
    let mut samples = Samples::new(metric.kind, metric.labels);
    match metric.source {
        MetricSource::ShardCounter(read) => samples.push(&[], stats.sum_counter(read) as f64),
        MetricSource::Counter(read) => samples.push(&[], read(stats) as f64),
        MetricSource::Gauge(read) => samples.push(&[], read(stats)),
        MetricSource::OptionalGauge(read) => {
            if let Some(value) = read(stats) {
                samples.push(&[], value);
            }
        }
        MetricSource::Family(read) => read(stats, &mut samples),
    }
    if samples.is_empty() {
        return None;
    }
    let mut family = MetricFamily::default();
    family.set_name(metric.name.to_owned());
    family.set_help(metric.help.to_owned());
    family.set_field_type(match metric.kind {
        MetricKind::Counter => MetricType::COUNTER,
        MetricKind::Gauge => MetricType::GAUGE,
        MetricKind::Histogram => MetricType::HISTOGRAM,
        MetricKind::Summary => MetricType::SUMMARY,
    });
    family.set_metric(samples.into_vec());
    Some(family)
}
