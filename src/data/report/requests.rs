//! The traces of requests and the hot keys, as rows, sentences and JSON.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_model::json::{format_time, to_json};
use quorate_protocol::wire::{HotKeys, KeyLoad, Load, PartitionLoad, RequestTrace, TraceFilter, TraceSpan};
use serde_json::{Value as Json, json};

use crate::cell::{TableCell, TableColumn, TextStyle};
use crate::escape::escape_bytes;
use crate::units;

/// The explanation of a request ID that no node knows.
pub const NOT_FOUND: &str = "no node has a record of this request; each keeps a few thousand, mostly of slow and \
    failed requests, until it restarts; the log may still have it";
/// The sentence that stands for an empty list of hot keys.
pub const NO_HOT_KEY: &str = "no key is requested often enough to stand out";

/// The time from which the steps of a request matter.
const SLOW: Duration = Duration::from_millis(100);
/// The number of rows in a summary of causes.
const CAUSES_MAX: usize = 8;

/// The columns of [`trace_row`].
pub const TRACE_COLUMNS: [TableColumn; 9] = [
    TableColumn::text("REQUEST", 0),
    TableColumn::text("TIME", 2),
    TableColumn::text("NODE", 0),
    TableColumn::text("PRINCIPAL", 3),
    TableColumn::text("OPERATION", 0),
    TableColumn::text("TABLE", 1),
    TableColumn::text("OUTCOME", 0),
    TableColumn::number("TOOK", 0),
    TableColumn::text("CAUSE", 0),
];
/// The columns of [`cause_rows`].
pub const CAUSE_COLUMNS: [TableColumn; 3] =
    [TableColumn::number("REQUESTS", 0), TableColumn::text("LATEST", 0), TableColumn::text("CAUSE", 0)];
/// The columns of [`key_row`].
pub const KEY_COLUMNS: [TableColumn; 8] = [
    TableColumn::text("TABLE", 0),
    TableColumn::text("KEY", 0),
    TableColumn::text("SORT KEY", 0),
    TableColumn::number("REQUESTS/S", 0),
    TableColumn::number("BYTES/S", 1),
    TableColumn::number("WRITE QUEUE", 0),
    TableColumn::number("PARTITION", 2),
    TableColumn::text("OWNERS", 1),
];
/// The columns of [`partition_row`].
pub const PARTITION_COLUMNS: [TableColumn; 5] = [
    TableColumn::number("PARTITION", 0),
    TableColumn::number("REQUESTS/S", 0),
    TableColumn::number("BYTES/S", 0),
    TableColumn::number("STORED", 0),
    TableColumn::text("OWNERS", 0),
];

/// Parses a request ID, the ID of a W3C trace, or a whole `traceparent`.
pub fn parse_id(text: &str) -> Result<TraceFilter, &'static str> {
    let text = text.trim();
    let trace_id = text.split('-').find(|part| part.len() == 32).and_then(|id| u128::from_str_radix(id, 16).ok());
    trace_id.map_or_else(|| text.parse().map(TraceFilter::Id), |id| Ok(TraceFilter::TraceId(id)))
}

/// Returns whether a request has failed without waiting for anything.
fn is_immediate_error(trace: &RequestTrace) -> bool {
    trace.is_error && trace.elapsed < SLOW
}

/// Returns the steps that a request has waited for, the longest first, or the reason why it was refused.
fn causes(trace: &RequestTrace) -> Vec<&str> {
    if is_immediate_error(trace) {
        return vec![if trace.reason.is_empty() { &trace.outcome } else { &trace.reason }];
    }
    trace.causes.iter().map(|(cause, _)| cause.as_str()).collect()
}

/// Formats a request in a list. [`cause_rows`] has the whole cause.
#[must_use]
pub fn trace_row(trace: &RequestTrace) -> Vec<TableCell> {
    let style = if trace.is_error { TextStyle::Bad } else { TextStyle::Good };
    let cause = causes(trace).join(", ");
    vec![
        TableCell::new(trace.id.to_string()),
        TableCell::new(short_time(trace)),
        TableCell::new(&trace.node),
        TableCell::new(&trace.principal),
        TableCell::new(&trace.operation),
        if trace.resource.is_empty() { TableCell::none() } else { TableCell::new(&trace.resource) },
        TableCell::styled(&trace.outcome, style),
        TableCell::new(units::latency(trace.elapsed)),
        TableCell::new(cause.split(';').next().and_then(|clause| clause.split(": ").next()).unwrap_or_default()),
    ]
}

/// Returns the most frequent causes among `traces`, which start with the newest. A request can have several.
#[must_use]
pub fn cause_rows(traces: &[RequestTrace]) -> Vec<Vec<TableCell>> {
    let mut counts = BTreeMap::<String, (usize, &RequestTrace, &str)>::new();
    for trace in traces {
        for cause in causes(trace) {
            // Messages differ in their figures. The names of nodes are in the other causes.
            let is_message = is_immediate_error(trace);
            let kind = cause.replace(|c: char| is_message && (c.is_ascii_digit() || c == '.'), "");
            counts.entry(kind).or_insert((0, trace, cause)).0 += 1;
        }
    }
    let mut counts: Vec<_> = counts.into_values().collect();
    counts.sort_by_key(|(count, ..)| std::cmp::Reverse(*count));
    let rows = counts.into_iter().take(CAUSES_MAX);
    rows.map(|(count, latest, cause)| [&count.to_string(), &short_time(latest), cause].map(TableCell::new).into())
        .collect()
}

/// Returns the request whose steps are worth showing with a list, if any was slow.
#[must_use]
pub fn slowest(traces: &[RequestTrace]) -> Option<&RequestTrace> {
    traces.iter().filter(|trace| trace.elapsed >= SLOW).max_by_key(|trace| trace.elapsed)
}

fn short_time(trace: &RequestTrace) -> String {
    format_time(trace.time).get(5..19).unwrap_or_default().replace('T', " ")
}

/// Returns the facts about one request, each with its name.
#[must_use]
pub fn trace_facts(trace: &RequestTrace) -> Vec<(&'static str, String)> {
    let RequestTrace { id, node, api, principal, operation, resource, outcome, reason, .. } = trace;
    let causes = trace.causes.iter().map(|(cause, time)| format!("{cause} ({})", units::latency(*time)));
    let sizes = format!("{} in, {} out", units::bytes(trace.bytes_in), units::bytes(trace.bytes_out));
    let key = trace.key.map(|(hash, partition)| format!("hash {hash:016x} in partition {partition}"));
    let mut facts = vec![
        ("request", format!("{id} at {} through {node}", format_time(trace.time))),
        ("operation", format!("{operation} ({api}) by {principal}")),
        (if api == "s3" { "bucket" } else { "table" }, resource.clone()),
        ("key", key.unwrap_or_default()),
        ("outcome", format!("{outcome} after {}; {sizes}", units::latency(trace.elapsed))),
        ("reason", reason.clone()),
        ("waited for", if is_immediate_error(trace) { String::new() } else { causes.collect::<Vec<_>>().join(", ") }),
        ("traceparent", trace.traceparent.clone().unwrap_or_default()),
        ("not shown", if trace.omitted > 0 { format!("{} more steps", trace.omitted) } else { String::new() }),
    ];
    facts.retain(|(_, text)| !text.is_empty());
    facts
}

/// A row of a waterfall.
#[derive(Debug, Clone)]
pub struct WaterfallRow {
    /// The level of nesting. The whole request has 0.
    pub depth: usize,
    /// The name of the step.
    pub label: String,
    /// The duration, marked if the step had not ended.
    pub duration: String,
    /// The start of the bar, as a fraction of the request.
    pub start: f64,
    /// The length of the bar, likewise.
    pub length: f64,
    /// Whether the step is one of the causes, and took a good part of the time.
    pub is_cause: bool,
}

/// Returns the request and its steps as bars.
#[must_use]
pub fn waterfall(trace: &RequestTrace) -> Vec<WaterfallRow> {
    let fraction = |time: Duration| (time.as_secs_f64() / trace.elapsed.as_secs_f64().max(1e-9)).min(1.0);
    let row = |depth: usize, span: &TraceSpan| WaterfallRow {
        depth,
        label: span.label.clone(),
        duration: format!("{}{}", if span.is_unfinished { "over " } else { "" }, units::latency(span.duration)),
        start: fraction(span.start),
        length: fraction(span.duration).min(1.0 - fraction(span.start)),
        is_cause: fraction(span.duration) > 0.1 && trace.causes.iter().any(|(cause, _)| *cause == span.label),
    };
    let label = trace.operation.clone();
    let whole = TraceSpan { depth: 0, label, start: Duration::ZERO, duration: trace.elapsed, is_unfinished: false };
    std::iter::once(row(0, &whole))
        .chain(trace.spans.iter().map(|span| row(usize::from(span.depth) + 1, span)))
        .collect()
}

/// Returns a trace for `--json`.
#[must_use]
pub fn trace_json(trace: &RequestTrace) -> Json {
    let millis = |time: Duration| (time.as_secs_f64() * 1e6).round() / 1e3;
    let span = |span: &TraceSpan| {
        json!({
            "step": span.label, "depth": span.depth, "start_ms": millis(span.start),
            "duration_ms": millis(span.duration), "unfinished": span.is_unfinished,
        })
    };
    let causes = trace.causes.iter().map(|(cause, time)| json!({ "step": cause, "duration_ms": millis(*time) }));
    json!({
        "request": trace.id.to_string(), "time": format_time(trace.time), "node": trace.node, "api": trace.api,
        "principal": trace.principal, "operation": trace.operation, "resource": trace.resource,
        "outcome": trace.outcome, "reason": trace.reason, "elapsed_ms": millis(trace.elapsed),
        "bytes_in": trace.bytes_in, "bytes_out": trace.bytes_out, "traceparent": trace.traceparent,
        "hash": trace.key.map(|(hash, _)| format!("{hash:016x}")),
        "partition": trace.key.map(|(_, partition)| partition.as_u16()),
        "waited_for": causes.collect::<Json>(), "steps": trace.spans.iter().map(span).collect::<Json>(),
        "omitted_steps": trace.omitted,
    })
}

fn load_cells(load: Load) -> [TableCell; 2] {
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
    let bytes = load.bytes as u64;
    [TableCell::new(units::count(load.requests)), TableCell::new(units::bytes(bytes))]
}

/// Formats a hot key.
#[must_use]
pub fn key_row(key: &KeyLoad) -> Vec<TableCell> {
    let sort = match key.sort.as_deref() {
        None => TableCell::styled("(all)", TextStyle::Dim),
        Some([]) => TableCell::none(),
        Some(sort) => TableCell::new(escape_bytes(sort)),
    };
    let [requests, bytes] = load_cells(key.load);
    let queue = if key.queue > 0 { TableCell::new(key.queue.to_string()) } else { TableCell::none() };
    let partition = TableCell::new(key.partition.to_string());
    let owners = TableCell::new(key.owners.join(", "));
    let name = TableCell::new(escape_bytes(&key.key));
    vec![TableCell::new(&key.table), name, sort, requests, bytes, queue, partition, owners]
}

/// Formats a busy or a large partition.
#[must_use]
pub fn partition_row(partition: &PartitionLoad) -> Vec<TableCell> {
    let [requests, bytes] = load_cells(partition.load);
    let stored = TableCell::new(units::bytes(partition.stored_bytes));
    let owners = TableCell::new(partition.owners.join(", "));
    vec![TableCell::new(partition.partition.to_string()), requests, bytes, stored, owners]
}

/// Returns the hot keys for `--json`.
#[must_use]
pub fn hot_keys_json(hot: &HotKeys) -> Json {
    let key = |key: &KeyLoad| {
        json!({
            "table": key.table, "key": to_json(&key.key), "sort": key.sort.as_deref().map(to_json),
            "hash": format!("{:016x}", key.hash), "partition": key.partition.as_u16(), "owners": key.owners,
            "requests_per_second": key.load.requests, "bytes_per_second": key.load.bytes, "write_queue": key.queue,
        })
    };
    let partition = |load: &PartitionLoad| {
        json!({
            "partition": load.partition.as_u16(), "owners": load.owners, "stored_bytes": load.stored_bytes,
            "requests_per_second": load.load.requests, "bytes_per_second": load.load.bytes,
        })
    };
    json!({
        "window_seconds": hot.window.as_secs_f64(), "keys": hot.keys.iter().map(key).collect::<Json>(),
        "partitions": hot.partitions.iter().map(partition).collect::<Json>(),
    })
}
