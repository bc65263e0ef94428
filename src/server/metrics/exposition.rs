//! The page of a scrape: the catalogue's rows, each with its samples, in the text format of the crate `prometheus`.
//!
//! The crate's own counters are atomics in a registry. Ours are plain numbers of other threads, copied before; so the
//! page is made of the crate's plain families, and its encoder writes them.

use prometheus::proto::{MetricFamily, MetricType};
use prometheus::{Encoder, TextEncoder};

use super::catalog::{Metric, Read, catalogue};
use super::samples::{Kind, Samples};
use super::snapshot::NodeNumbers;

/// The text of a scrape.
///
/// # Panics
/// When a row of the catalogue contradicts itself, which the test of this module would have found.
#[must_use]
pub fn render(numbers: &NodeNumbers) -> String {
    let families: Vec<MetricFamily> = catalogue().filter_map(|metric| family(&metric, numbers)).collect();
    let mut text = Vec::new();
    let encoded = TextEncoder::new().encode(&families, &mut text);
    encoded.expect("text is written to memory, and every family has a sample");
    String::from_utf8(text).unwrap_or_default()
}

/// A row with its samples; none while there is nothing to say: a zero would be a claim.
fn family(metric: &Metric, numbers: &NodeNumbers) -> Option<MetricFamily> {
    let mut samples = Samples::of(metric.kind, metric.labels);
    match metric.read {
        Read::Counted(read) => samples.put(&[], numbers.count(read) as f64),
        Read::Total(read) => samples.put(&[], read(numbers) as f64),
        Read::Value(read) => samples.put(&[], read(numbers)),
        Read::Known(read) => {
            if let Some(value) = read(numbers) {
                samples.put(&[], value);
            }
        }
        Read::Family(read) => read(numbers, &mut samples),
    }
    if samples.is_empty() {
        return None;
    }
    let mut family = MetricFamily::default();
    family.set_name(metric.name.to_owned());
    family.set_help(metric.help.to_owned());
    family.set_field_type(match metric.kind {
        Kind::Counter => MetricType::COUNTER,
        Kind::Gauge => MetricType::GAUGE,
        Kind::Histogram => MetricType::HISTOGRAM,
    });
    family.set_metric(samples.into_row());
    Some(family)
}
