//! Renders one screen of `top`: a cluster summary, a table with one row per node, and sparklines of recent samples.
//!
//! ```text
//!   NODE  STATE     GET/S  GET P50  GET P99  PUT/S  ..     REQUESTS/S          P99
//!   n1    alive     4.1k    0.3 ms   1.2 ms   1.0k        n1  __.:-=+*# 4.3k   n1  ..:..#. 4.1 ms
//! ```

use std::time::{Duration, SystemTime};

use quorate_protocol::types::plural;
use serde_json::{Value as Json, json};

use super::rates::{NodeRates, OperationRates};
use super::watch::{ClusterSamples, NodeSamples, SAMPLES_MAX};
use crate::output::{Colors, TextStyle};
use crate::text_table::{TableCell, TableColumn, TextTable, truncate};
use crate::{member_status, units};

/// The columns of the node table. A narrow terminal drops the columns with the highest numbers first.
const COLUMNS: [TableColumn; 13] = [
    TableColumn::text("NODE", 0),
    TableColumn::text("STATE", 0),
    TableColumn::number("GET/S", 1),
    TableColumn::number("GET P50", 6),
    TableColumn::number("GET P99", 2),
    TableColumn::number("PUT/S", 1),
    TableColumn::number("PUT P50", 6),
    TableColumn::number("PUT P99", 2),
    TableColumn::number("FAILED/S", 5),
    TableColumn::number("IN FLIGHT", 7),
    TableColumn::number("QUEUE", 8),
    TableColumn::number("HINTS", 4),
    TableColumn::number("REPAIR AGE", 3),
];

/// The minimum width of a sparkline in characters. With less space, sparklines are omitted.
const SPARK_WIDTH_MIN: usize = 10;
/// The minimum sparkline width for drawing the two charts side by side instead of stacked.
const SPARK_SIDE_BY_SIDE_MIN: usize = 25;
/// The width of the label after a sparkline, which shows its latest and maximum values.
const SPARK_LABEL_WIDTH: usize = 24;
/// The maximum width of the node name before a sparkline.
const SPARK_NAME_WIDTH: usize = 12;
/// The threshold at which a latency is shown in yellow. At ten times this value, it is shown in red.
const LATENCY_WARNING: Duration = Duration::from_millis(100);

/// The lower end of the logarithmic latency scale, in seconds.
const LATENCY_SCALE_MIN: f64 = 50e-6;

/// The character set with which sparklines are drawn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Glyphs {
    /// Unicode blocks of increasing height.
    Blocks,
    /// ASCII characters of increasing density, for terminals without Unicode.
    Ascii,
    /// Sparklines are disabled.
    None,
}

impl Glyphs {
    /// Selects Unicode blocks in a UTF-8 locale, and ASCII otherwise.
    pub(super) fn from_locale() -> Self {
        let set = ["LC_ALL", "LC_CTYPE", "LANG"].iter().filter_map(std::env::var_os).find(|value| !value.is_empty());
        let locale = set.map_or_default(|value| value.to_string_lossy().to_lowercase());
        if locale.contains("utf-8") || locale.contains("utf8") { Self::Blocks } else { Self::Ascii }
    }

    const fn steps(self) -> &'static [char] {
        match self {
            Self::Blocks => {
                &['\u{2581}', '\u{2582}', '\u{2583}', '\u{2584}', '\u{2585}', '\u{2586}', '\u{2587}', '\u{2588}']
            }
            Self::Ascii => &['_', '.', ':', '-', '=', '+', '*', '#'],
            Self::None => &[],
        }
    }
}

/// The title, metric, scale and number format of a sparkline chart.
struct SparklineSpec {
    title: &'static str,
    /// Extracts the plotted value from a sample, if it has one.
    value: fn(&NodeRates) -> Option<f64>,
    /// Maps a value and the chart's maximum to a height from 0 to 1. Latencies use a logarithmic scale, because one
    /// outlier would flatten a linear one.
    scale: fn(f64, f64) -> f64,
    format: fn(f64) -> String,
}

/// The settings for rendering one screen of `quorate top`.
#[derive(Debug, Clone, Copy)]
pub(super) struct TopFrame {
    /// The terminal width in columns, or `None` for no limit.
    pub(super) width: Option<usize>,
    pub(super) colors: Colors,
    pub(super) glyphs: Glyphs,
    /// The time between two samples.
    pub(super) interval: Duration,
}

impl TopFrame {
    /// Renders the screen as lines that fit the terminal width.
    pub(super) fn render(&self, cluster: &ClusterSamples) -> Vec<String> {
        let mut lines = vec![self.header(cluster), String::new()];
        let rows = cluster.nodes.iter().map(|node| node_row(cluster, node)).collect();
        lines.extend(TextTable::new(&COLUMNS, rows).render(self.width, self.colors).0);
        lines.extend(self.sparklines(&cluster.nodes));
        lines
    }

    fn header(&self, samples: &ClusterSamples) -> String {
        let responding = samples.responding();
        let all = samples.nodes.len();
        let sum = |select: fn(&NodeRates) -> f64| {
            samples.nodes.iter().filter_map(|node| node.rates.as_ref()).map(select).sum::<f64>()
        };
        let time = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
        let cluster: String = samples.id.to_string().chars().take(8).collect();
        let mut parts = vec![
            format!("{responding} of {} responding", plural(all, "node")),
            format!("{} gets/s", units::count(sum(|rates| rates.gets.started))),
            format!("{} puts/s", units::count(sum(|rates| rates.puts.started))),
            format!("{} failed/s", units::count(sum(NodeRates::failures))),
            format!("cluster {cluster}"),
            time,
        ];
        if self.glyphs != Glyphs::None {
            parts.insert(4, "q to quit".to_owned());
        }
        let mut line = String::new();
        for part in parts {
            let longer = if line.is_empty() { part } else { format!("{line}  {part}") };
            if self.width.is_some_and(|width| longer.len() > width) && !line.is_empty() {
                break;
            }
            line = longer;
        }
        let style = match all - responding {
            0 => TextStyle::Good,
            _ if responding == 0 => TextStyle::Bad,
            _ => TextStyle::Warn,
        };
        let line = truncate(&line, self.width.unwrap_or(usize::MAX));
        self.colors.paint(style, &line)
    }

    /// Renders the request rate and p99 charts, side by side if they fit. All nodes in a chart share one scale.
    fn sparklines(&self, nodes: &[NodeSamples]) -> Vec<String> {
        let Some(width) = self.width.filter(|_| self.glyphs != Glyphs::None) else { return Vec::new() };
        let name = nodes.iter().map(|node| node.member.label().len()).max().unwrap_or(0).min(SPARK_NAME_WIDTH);
        let margin = name + 2 + SPARK_LABEL_WIDTH;
        let available = |columns: usize| (width.saturating_sub(2 * (columns - 1)) / columns).saturating_sub(margin);
        let (columns, spark) = match (available(2), available(1)) {
            (two, _) if two >= SPARK_SIDE_BY_SIDE_MIN => (2, two),
            (_, one) if one >= SPARK_WIDTH_MIN => (1, one),
            _ => return Vec::new(),
        };
        let spark = spark.min(SAMPLES_MAX);
        let requests = SparklineSpec {
            title: "REQUESTS/S",
            value: |rates| Some(rates.requests()),
            scale: |value, max| value / max,
            format: units::count,
        };
        let p99 = SparklineSpec {
            title: "P99",
            value: |rates| rates.p99().map(|time| time.as_secs_f64()),
            scale: |value, max| (value / LATENCY_SCALE_MIN).ln().max(0.0) / (max / LATENCY_SCALE_MIN).ln(),
            format: |value| units::latency(Duration::from_secs_f64(value.max(0.0))),
        };
        let [left, right] = [requests, p99].map(|line| self.sparkline_column(&line, nodes, (name, spark)));
        let mut lines = vec![String::new()];
        match columns {
            2 => lines.extend(left.into_iter().zip(right).map(|(left, right)| format!("{left}  {right}"))),
            _ => lines.extend(left.into_iter().chain([String::new()]).chain(right)),
        }
        lines
    }

    /// Renders one chart: a title and one sparkline per node, all padded to the same width.
    fn sparkline_column(
        &self,
        spec: &SparklineSpec,
        nodes: &[NodeSamples],
        (name, spark): (usize, usize),
    ) -> Vec<String> {
        let samples = |node: &NodeSamples| {
            let skipped = node.history.len().saturating_sub(spark);
            let samples = node.history.iter().skip(skipped).map(|rates| rates.as_ref().and_then(spec.value));
            samples.collect::<Vec<_>>()
        };
        let all: Vec<Vec<Option<f64>>> = nodes.iter().map(samples).collect();
        let max = all.iter().flatten().flatten().copied().fold(0.0, f64::max);
        let width = name + 2 + spark + SPARK_LABEL_WIDTH;
        let span = self.interval * u32::try_from(spark).unwrap_or(u32::MAX);
        let title = format!("{}, last {}", spec.title, units::age(span));
        let mut lines = vec![self.colors.paint(TextStyle::Bold, &format!("{title:<width$}"))];
        for (node, samples) in nodes.iter().zip(&all) {
            let label = truncate(&node.member.label(), name);
            let scale = |value: f64| if max > 0.0 { (spec.scale)(value, max) } else { 0.0 };
            let drawn: String = samples.iter().map(|sample| self.glyph(sample.map(scale))).collect();
            let last = samples.last().copied().flatten().map_or_else(|| "-".to_owned(), spec.format);
            let node_max = samples.iter().flatten().copied().fold(0.0, f64::max);
            let stats = format!("  {last:>8} max {:>8}", (spec.format)(node_max));
            lines.push(format!("{label:<name$}  {drawn:>spark$}{stats:<SPARK_LABEL_WIDTH$}"));
        }
        lines
    }

    /// Returns the sparkline character for a height from 0 to 1, or a space for a missing sample.
    fn glyph(&self, fraction: Option<f64>) -> char {
        let Some(fraction) = fraction else { return ' ' };
        // The lowest step is reserved for zero, so that any positive value is visible.
        let steps = self.glyphs.steps();
        let reached = |at: usize| fraction > 0.0 && (at <= 1 || fraction > at as f64 / steps.len() as f64);
        let highest = (1..steps.len()).rev().find(|at| reached(*at)).unwrap_or(0);
        steps.get(highest).copied().unwrap_or(' ')
    }
}

fn node_row(cluster: &ClusterSamples, node: &NodeSamples) -> Vec<TableCell> {
    let rate_cell = |select: &dyn Fn(&NodeRates) -> TableCell| node.rates.as_ref().map_or_else(TableCell::none, select);
    let mut cells = vec![TableCell::new(node.member.label()), cluster.state_of(node)];
    for operation in
        [(|rates: &NodeRates| &rates.gets) as fn(&NodeRates) -> &OperationRates, |rates: &NodeRates| &rates.puts]
    {
        cells.push(rate_cell(&|rates| TableCell::new(units::count(operation(rates).started))));
        cells.push(rate_cell(&|rates| latency_cell(operation(rates).p50)));
        cells.push(rate_cell(&|rates| latency_cell(operation(rates).p99)));
    }
    cells.push(rate_cell(&|rates| match rates.failures() {
        failed if failed > 0.0 => TableCell::styled(units::count(failed), TextStyle::Bad),
        _ => TableCell::new("0"),
    }));
    cells.push(rate_cell(&|rates| TableCell::new(rates.in_flight.to_string())));
    cells.push(rate_cell(&|rates| {
        rates.queued.map_or_else(TableCell::none, |inputs| TableCell::new(inputs.to_string()))
    }));
    cells.push(node.member.status_cell(member_status::hints_cell));
    cells.push(node.member.status_cell(member_status::repair_age_cell));
    cells
}

fn latency_cell(time: Option<Duration>) -> TableCell {
    match time {
        None => TableCell::none(),
        Some(time) if time >= LATENCY_WARNING * 10 => TableCell::styled(units::latency(time), TextStyle::Bad),
        Some(time) if time >= LATENCY_WARNING => TableCell::styled(units::latency(time), TextStyle::Warn),
        Some(time) => TableCell::new(units::latency(time)),
    }
}

/// Builds the output of `top --once --json`.
pub(super) fn to_json(cluster: &ClusterSamples, interval: Duration) -> Json {
    let millis = |time: Option<Duration>| time.map(|time| time.as_secs_f64() * 1e3);
    let operation = |rates: &OperationRates| {
        json!({
            "per_s": rates.started,
            "failed_per_s": rates.failed,
            "p50_ms": millis(rates.p50),
            "p99_ms": millis(rates.p99),
        })
    };
    let node = |node: &NodeSamples| {
        let rates = node.rates.as_ref();
        let status = node.member.status.as_ref();
        json!({
            "name": node.member.name,
            "node": node.member.node.map(|node| node.to_string()),
            "address": node.member.address.to_string(),
            "state": cluster.state_of(node).text,
            "error": status.err(),
            "gets": rates.map(|rates| operation(&rates.gets)),
            "puts": rates.map(|rates| operation(&rates.puts)),
            "in_flight": rates.map(|rates| rates.in_flight),
            "queued_p99": rates.and_then(|rates| rates.queued),
            "hints": status.ok().map(|status| status.hints),
            "hint_bytes": status.ok().map(|status| status.hint_bytes),
            "key_hints": status.ok().map(|status| status.key_hints),
            "repair_age_ms": status.ok().and_then(|status| status.repair_age_ms),
        })
    };
    json!({
        "cluster": cluster.id.to_string(),
        "interval_ms": u64::try_from(interval.as_millis()).unwrap_or(u64::MAX),
        "nodes": cluster.nodes.iter().map(node).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests;
