//! The samples of one row of the catalogue, as the crate `prometheus` has them.

use prometheus::proto::{Bucket, Counter, Gauge, Histogram as HistogramSample, LabelPair, Metric as Sample};
use quorate_protocol::types::{Histogram, Scale};

/// What can be done with a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetricKind {
    /// It only grows: rates of it make sense.
    Counter,
    /// It goes up and down.
    Gauge,
    /// A distribution: quantiles of its rates make sense.
    Histogram,
}

impl MetricKind {
    /// As Prometheus has it.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
        }
    }
}

/// The samples of one row.
#[derive(Debug)]
pub struct Samples {
    kind: MetricKind,
    labels: &'static [&'static str],
    series: Vec<Sample>,
}

impl Samples {
    pub(super) fn new(kind: MetricKind, labels: &'static [&'static str]) -> Self {
        Self { kind, labels, series: Vec::new() }
    }

    /// A value, with the values of the row's labels in their order.
    ///
    /// # Panics
    /// When there are more or fewer of them than the row has labels.
    pub fn push(&mut self, labels: &[&str], value: f64) {
        let mut sample = self.labeled(labels);
        match self.kind {
            MetricKind::Counter => {
                let mut counter = Counter::default();
                counter.set_value(value);
                sample.set_counter(counter);
            }
            MetricKind::Gauge => {
                let mut gauge = Gauge::default();
                gauge.set_value(value);
                sample.set_gauge(gauge);
            }
            MetricKind::Histogram => unreachable!("a histogram is put as one"),
        }
        self.series.push(sample);
    }

    /// A distribution, with the values of the row's labels in their order.
    ///
    /// # Panics
    /// When there are more or fewer of them than the row has labels.
    pub fn push_histogram<S: Scale>(&mut self, labels: &[&str], histogram: &Histogram<S>) {
        assert!(self.kind == MetricKind::Histogram, "a row that is not a histogram's has values");
        let bucket = |(bound, count)| {
            let mut bucket = Bucket::default();
            bucket.set_upper_bound(bound);
            bucket.set_cumulative_count(count);
            bucket
        };
        let mut distribution = HistogramSample::default();
        distribution.set_bucket(histogram.cumulative().map(bucket).collect());
        distribution.set_sample_count(histogram.count());
        distribution.set_sample_sum(histogram.sum());
        let mut sample = self.labeled(labels);
        sample.set_histogram(distribution);
        self.series.push(sample);
    }

    fn labeled(&self, values: &[&str]) -> Sample {
        assert_eq!(values.len(), self.labels.len(), "a sample has a value for each label of its row");
        let pair = |(name, value): (&&str, &&str)| {
            let mut pair = LabelPair::default();
            pair.set_name((*name).to_owned());
            pair.set_value((*value).to_owned());
            pair
        };
        Sample::from_label(self.labels.iter().zip(values).map(pair).collect())
    }
    pub(super) fn is_empty(&self) -> bool {
        self.series.is_empty()
    }

    pub(super) fn into_vec(self) -> Vec<Sample> {
        self.series
    }
}
