//! The page of a scrape: the catalogue's rows, each with its samples, in the text format of the crate `prometheus`.
//!
//! The crate's own counters are atomics in a registry. Ours are plain numbers of other threads, copied before; so the
//! page is made of the crate's plain families, and its encoder writes them.

use prometheus::proto::{MetricFamily, MetricType};
use prometheus::{Encoder, TextEncoder};

use super::catalog::{Metric, MetricSource, catalog};
use super::samples::{MetricKind, Samples};
use super::snapshot::NodeStats;

/// The text of a scrape.
///
/// # Panics
/// When a row of the catalogue contradicts itself, which the test of this module would have found.
#[must_use]
pub fn render(stats: &NodeStats) -> String {
    let families: Vec<MetricFamily> = catalog().filter_map(|metric| family(&metric, stats)).collect();
    let mut text = Vec::new();
    let encoded = TextEncoder::new().encode(&families, &mut text);
    encoded.expect("text is written to memory, and every family has a sample");
    String::from_utf8(text).unwrap_or_default()
}

/// A row with its samples; none while there is nothing to say: a zero would be a claim.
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
    });
    family.set_metric(samples.into_vec());
    Some(family)
}
