//! `quorate trace`: the cluster's slow and failed requests, and the steps of one request.

use std::fmt::Write as _;

use anyhow::bail;
use clap::Args;
use quorate_protocol::types::plural;
use quorate_protocol::wire::{Gathered, RequestTrace, TRACES_MAX, TraceFilter, TraceQuery};
use quorate_report::escape::escape_line;
use quorate_report::requests::{
    CAUSE_COLUMNS, NOT_FOUND, TRACE_COLUMNS, WaterfallRow, cause_rows, parse_id, slowest, trace_facts, trace_json,
    trace_row, waterfall,
};
use serde_json::{Value as Json, json};

use super::connection::Connector;
use super::exit_code::CommandOutcome;
use super::output::{self, Colors, TextStyle};
use super::text_table::{TableCell, TableColumn, TextTable};

/// The width of a waterfall's bars, in characters.
const BAR_WIDTH: usize = 40;

/// Show recent slow and failed requests, or the steps of one request.
///
/// Without an ID, lists the newest requests of all APIs that took over 100 ms, failed or were refused, sums up their
/// causes, and draws the slowest as a waterfall. Nodes keep a few thousand records in memory, including the latest 512
/// other requests of each principal over HTTP. Requires an administrator certificate.
#[derive(Debug, Args)]
pub(crate) struct TraceArgs {
    /// The ID from a response (x-amzn-RequestId, x-amz-request-id or Quorate-Request-Id) or from the log, or the ID of
    /// a W3C trace.
    #[arg(value_parser = parse_id, conflicts_with_all = ["slow", "failed", "limit"])]
    id: Option<TraceFilter>,
    /// List only slow requests.
    #[arg(long, conflicts_with = "failed")]
    slow: bool,
    /// List only requests that failed or were refused.
    #[arg(long)]
    failed: bool,
    /// Number of requests to list, at most 100.
    #[arg(long, value_name = "N", default_value_t = 20)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=TRACES_MAX.into()))]
    limit: u16,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Runs `quorate trace`.
pub(crate) fn run(args: &TraceArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let filter = match args.id {
        Some(id) => id,
        None if args.slow => TraceFilter::Slow,
        None if args.failed => TraceFilter::Failed,
        None => TraceFilter::SlowOrFailed,
    };
    let query = TraceQuery { filter, limit: if args.json { args.limit } else { TRACES_MAX } };
    let Gathered { result: traces, warnings } =
        connector.with_admin_client(async |client| Ok(client.traces(query).await?))?;
    for warning in &warnings {
        output::print_stderr(&format!("warning: {warning}"));
    }
    if args.id.is_some() && traces.is_empty() {
        bail!(NOT_FOUND);
    }
    if args.json {
        output::print_json(
            &json!({ "requests": traces.iter().map(trace_json).collect::<Json>(), "warnings": warnings }),
        )?;
    } else if args.id.is_some() {
        output::print(traces.iter().map(describe).collect::<Vec<_>>().join("\n").as_bytes())?;
    } else if traces.is_empty() {
        output::print(b"there is no recent request of this kind\n")?;
    } else {
        let listed = &traces[..traces.len().min(args.limit.into())];
        let mut text = TextTable::new(&TRACE_COLUMNS, listed.iter().map(trace_row).collect()).to_text();
        let heading = |text: &str| output::paint(TextStyle::Bold, text);
        let causes = TextTable::new(&CAUSE_COLUMNS, cause_rows(&traces)).render(None, Colors::for_stdout()).0;
        let title = format!("Causes of the latest {}:", plural(traces.len(), "request"));
        writeln!(text, "\n{}\n{}", heading(&title), causes.join("\n"))?;
        if let Some(slowest) = slowest(listed) {
            write!(text, "\n{}\n{}", heading("The slowest in the list:"), describe(slowest))?;
        }
        output::print(text.as_bytes())?;
    }
    Ok(CommandOutcome::Success)
}

/// Returns the facts and the waterfall of a request.
fn describe(trace: &RequestTrace) -> String {
    let mut text = String::new();
    for (name, value) in trace_facts(trace) {
        writeln!(text, "{name:<12}{}", escape_line(value.as_bytes())).unwrap_or_default();
    }
    let row = |row: WaterfallRow| {
        let style = if row.is_cause { TextStyle::Bad } else { TextStyle::Dim };
        let label = TableCell::new(format!("{}{}", "  ".repeat(row.depth), row.label));
        vec![label, TableCell::new(&row.duration), TableCell::styled(bar(&row), style)]
    };
    let columns = [TableColumn::text("STEP", 0), TableColumn::number("TOOK", 0), TableColumn::text("", 1)];
    format!("{text}\n{}", TextTable::new(&columns, waterfall(trace).into_iter().map(row).collect()).to_text())
}

/// Draws the interval of a step. That of a cause stands out without colors too.
fn bar(row: &WaterfallRow) -> String {
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the fractions are between 0 and 1")]
    let [start, end] = [row.start, row.start + row.length].map(|at| (at * BAR_WIDTH as f64).round() as usize);
    let start = start.min(BAR_WIDTH - 1);
    let length = end.saturating_sub(start).max(1);
    format!("|{:<BAR_WIDTH$}|", " ".repeat(start) + &if row.is_cause { "#" } else { "=" }.repeat(length))
}
