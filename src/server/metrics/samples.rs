//! Builds the samples of one metric in the types of the `prometheus` crate.

use prometheus::proto::{Bucket, Counter, Gauge, Histogram as HistogramSample, LabelPair, Metric as Sample, Summary};
use quorate_protocol::types::{Histogram, Scale};
use quorate_report::escape::escape_output;

/// The type of a Prometheus metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetricKind {
    /// A value that only increases.
    Counter,
    /// A value that can increase and decrease.
    Gauge,
    /// A distribution of observations over buckets.
    Histogram,
    /// The number and the sum of observations, without quantiles.
    Summary,
}

impl MetricKind {
    /// Returns the name of the type as written in a Prometheus `# TYPE` line.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
            Self::Summary => "summary",
        }
    }
}

/// A collector for the labeled samples of one metric.
#[derive(Debug)]
pub(super) struct Samples {
    kind: MetricKind,
    labels: &'static [&'static str],
    series: Vec<Sample>,
}

impl Samples {
    pub(super) fn new(kind: MetricKind, labels: &'static [&'static str]) -> Self {
        Self { kind, labels, series: Vec::new() }
    }

    /// Adds a counter or gauge sample. `labels` has the label values in the order that the metric declares.
    ///
    /// # Panics
    ///
    /// Panics if the metric has another type or the number of labels is wrong.
    pub(super) fn push(&mut self, labels: &[&str], value: f64) {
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
            MetricKind::Histogram | MetricKind::Summary => unreachable!("histograms and summaries have no one value"),
        }
        self.series.push(sample);
    }

    /// Adds a histogram sample. `labels` has the label values in the order that the metric declares.
    ///
    /// # Panics
    ///
    /// Panics if the metric is not a histogram or the number of labels is wrong.
    pub(super) fn push_histogram<S: Scale>(&mut self, labels: &[&str], histogram: &Histogram<S>) {
        assert!(self.kind == MetricKind::Histogram, "push_histogram requires a histogram metric");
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

    /// Adds the sample of a summary without labels.
    pub(super) fn push_summary(&mut self, count: u64, sum: f64) {
        assert!(self.kind == MetricKind::Summary, "push_summary requires a summary metric");
        let mut summary = Summary::default();
        summary.set_sample_count(count);
        summary.set_sample_sum(sum);
        let mut sample = self.labeled(&[]);
        sample.set_summary(summary);
        self.series.push(sample);
    }

    fn labeled(&self, values: &[&str]) -> Sample {
        assert_eq!(values.len(), self.labels.len(), "a sample needs one value per label");
        let pair = |(name, value): (&&str, &&str)| {
            let mut pair = LabelPair::default();
            pair.set_name((*name).to_owned());
            pair.set_value(escape_output(value.as_bytes()));
            pair
        };
        // To Prometheus, an empty label is an absent one.
        let labels = self.labels.iter().zip(values).filter(|(_, value)| !value.is_empty());
        Sample::from_label(labels.map(pair).collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.series.is_empty()
    }

    pub(super) fn into_vec(self) -> Vec<Sample> {
        self.series
    }
}
