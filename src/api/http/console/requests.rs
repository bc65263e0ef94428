//! The slow and failed requests, the waterfall of one request, and the hot keys. All are for administrators.

use quorate_protocol::wire::{FailureCode, Gathered, RequestTrace, TraceFilter, TraceQuery};
use quorate_report::cell::TextStyle;
use quorate_report::requests::{
    CAUSE_COLUMNS, KEY_COLUMNS, NO_HOT_KEY, NOT_FOUND, PARTITION_COLUMNS, TRACE_COLUMNS, cause_rows, key_row, parse_id,
    partition_row, slowest, trace_facts, trace_row, waterfall,
};

use super::page::{Cell, Element, Page, Panel};
use super::policy::is_operator;
use super::query::Link;
use super::{DataRequest, PAGE_ROWS, bad_input};
use crate::error::{ApiError, ErrorCode};

fn require_operator(request: &DataRequest) -> Result<(), ApiError> {
    let text = "traces and keys are for administrators; open the console over TLS with an administrator certificate";
    if is_operator(request) { Ok(()) } else { Err(ApiError::failed(FailureCode::NotAllowed, text)) }
}

fn warning_panel(warnings: &[String]) -> Panel {
    Panel::new("", warnings.iter().map(Element::error).collect())
}

pub(super) async fn traces(request: &DataRequest) -> Result<Page, ApiError> {
    require_operator(request)?;
    let id = request.query.text("id")?;
    let filter = if id.is_empty() { TraceFilter::SlowOrFailed } else { parse_id(&id).map_err(bad_input)? };
    let Gathered { result: traces, warnings } =
        request.state.monitor.traces(TraceQuery { filter, limit: PAGE_ROWS }).await?;
    let mut panels = vec![warning_panel(&warnings)];
    if !id.is_empty() {
        if traces.is_empty() {
            return Err(ApiError::new(ErrorCode::NotFound, NOT_FOUND));
        }
        panels.extend(traces.iter().map(|trace| trace_panel("", trace)));
        return Ok(Page::new("Requests", id.trim(), "", &panels).with_parent("Requests", Link::to("requests")));
    }
    let rows = traces.iter().map(|trace| {
        let mut row = Cell::row(trace_row(trace));
        let id = trace.id.to_string();
        row[0] = Cell::data(&id).with_link(Link::to("requests").with("id", &id));
        row
    });
    if !traces.is_empty() {
        let causes = Element::table(&CAUSE_COLUMNS, cause_rows(&traces).into_iter().map(Cell::row));
        panels.push(Panel::new("Causes", vec![causes]));
        panels.extend(slowest(&traces).map(|trace| trace_panel("The slowest", trace)));
    }
    let list = Element::table(&TRACE_COLUMNS, rows);
    panels.push(Panel::new("", vec![Element::RequestLookup, list, Element::Command("quorate trace".to_owned())]));
    Ok(Page::new("Requests", "Requests", "that recently were slow, failed or were refused", &panels))
}

fn trace_panel(title: &str, trace: &RequestTrace) -> Panel {
    let facts = trace_facts(trace).into_iter().map(|(name, value)| (name.to_owned(), Cell::new(value))).collect();
    let command = Element::Command(format!("quorate trace {}", trace.id));
    Panel::new(title, vec![Element::Facts(facts), Element::Waterfall(waterfall(trace)), command])
}

pub(super) async fn hot_keys(request: &DataRequest) -> Result<Page, ApiError> {
    require_operator(request)?;
    let Gathered { result: hot, warnings } = request.state.monitor.hot_keys().await?;
    let rows = hot.keys.iter().map(|key| {
        let mut row = Cell::row(key_row(key));
        row[1] = Cell::data(&key.key);
        row
    });
    let keys = match hot.window.as_secs() {
        _ if !hot.keys.is_empty() => Element::table(&KEY_COLUMNS, rows),
        0 => Element::note("The nodes have started to sample requests. This page refreshes itself."),
        _ => Element::finding(TextStyle::Good, NO_HOT_KEY),
    };
    let partitions = Element::table(&PARTITION_COLUMNS, hot.partitions.iter().map(partition_row).map(Cell::row));
    let panels = [
        warning_panel(&warnings),
        Panel::new("", vec![keys, Element::Command("quorate top --keys".to_owned())]),
        Panel::new("Busiest and largest partitions", vec![partitions]),
    ];
    let subtitle = format!("of the last {} s, estimated from 1 in 16 requests", hot.window.as_secs());
    Ok(Page::new("Hot keys", "Hot keys", &subtitle, &panels))
}
