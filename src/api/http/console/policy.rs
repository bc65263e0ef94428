//! The grants and the audit log. Tokens and access keys are never shown.

use quorate_model::item_store::{ItemsPage, read_page};
use quorate_model::json::format_time;
use quorate_pki::Role;
use quorate_protocol::access::AccessLevel;
use quorate_protocol::types::WallTime;
use quorate_protocol::wire::{Cursor, RangeRequest};
use quorate_report::audit::{AuditLine, AuditOutcome, OpenLines, first_address};
use quorate_report::cell::TableColumn;

use super::page::{Cell, Element, Page, Panel};
use super::query::Link;
use super::{DataRequest, PAGE_ROWS, uninitialized};
use crate::access::{ListenerKind, check_table};
use crate::error::ApiError;

/// Returns whether the request has an administrator certificate, or is the default principal of `quorate dev`.
pub(super) fn is_operator(request: &DataRequest) -> bool {
    match &request.state.kind {
        ListenerKind::Plain { default_principal, .. } => default_principal.as_ref() == Some(&request.principal),
        ListenerKind::Data => matches!(request.principal, Role::Admin(_)),
    }
}

pub(super) fn grants(request: &DataRequest) -> Result<Page, ApiError> {
    let metadata = request.state.monitor.metadata().ok_or_else(uninitialized)?;
    let grants = metadata.access().grants().filter(|(holder, ..)| {
        is_operator(request)
            || holder.is_wildcard()
            || matches!(&request.principal, Role::Client(name) if **name == *holder.as_str())
    });
    let rows = grants.map(|(holder, pattern, level)| {
        vec![Cell::data(holder.as_str()), Cell::data(pattern.to_string()), Cell::new(level).with_class("badge")]
    });
    let columns = ["PRINCIPAL", "RESOURCE", "LEVEL"].map(|header| TableColumn::text(header, 0));
    let mut elements = Element::paged_table(&columns, rows, &request.query, &Link::to("grants"))?;
    elements.push(Element::Command("quorate access grant NAME read table:TABLE".to_owned()));
    elements
        .push(Element::note("A resource is table:NAME, bucket:NAME, dynamodb:NAME or metrics. A name may end in *."));
    let subtitle = if is_operator(request) {
        "of all principals"
    } else {
        "that apply to you; an administrator certificate shows all"
    };
    Ok(Page::new("Grants", "Grants", subtitle, &[Panel::new("", elements)]))
}

pub(super) async fn audit(request: &DataRequest) -> Result<Page, ApiError> {
    let first = first_address(WallTime::default());
    if !is_operator(request) {
        check_table(&request.state, &request.client(), first.table(), AccessLevel::Read)?;
    }
    let mut range = RangeRequest { reverse: true, limit: PAGE_ROWS, ..RangeRequest::from(first) };
    if let Some(cursor) = request.query.parsed::<Cursor>("after")? {
        range = range.after(&cursor)?;
    }
    let mut elements =
        read_page(&request.store(), range).await.map_or_else(|error| vec![Element::error(error)], audit_elements);
    elements.push(Element::Command("quorate audit --since 7d".to_owned()));
    Ok(Page::new(
        "Audit",
        "Audit log",
        "administrative actions, newest first",
        &[Panel::new("", elements).with_class("log")],
    ))
}

fn audit_elements(page: ItemsPage) -> Vec<Element> {
    let mut open = OpenLines::default();
    let mut elements = Vec::new();
    for version in page.items.iter().rev().filter_map(|(_, item)| item.versions.first()) {
        match serde_json::from_slice(&version.value) {
            Ok(entry) => assert!(open.add(entry).is_none(), "a page has fewer entries than can stay open"),
            Err(error) => elements.push(Element::error(format!("cannot decode an audit entry: {error}"))),
        }
    }
    let columns =
        [("TIME", 0), ("PRINCIPAL", 0), ("ACTION", 0), ("TARGET", 0), ("OUTCOME", 0), ("SOURCE", 3), ("NODES", 3)];
    let rows = open.lines().rev().map(|AuditLine { time, nodes, event }| {
        let reason = event.reason.as_ref().map_or_default(|reason| format!(" ({reason})"));
        let class = if event.outcome == AuditOutcome::Ok { "badge good" } else { "badge bad" };
        vec![
            Cell::new(format_time(*time)),
            Cell::new(&event.principal),
            Cell::new(&event.action),
            Cell::data(&event.target),
            Cell::new(format!("{}{reason}", event.outcome.as_str())).with_class(class),
            Cell::new(&event.source),
            Cell::new(nodes.join(", ")),
        ]
    });
    elements.push(Element::table(&columns.map(|(header, priority)| TableColumn::text(header, priority)), rows));
    elements.extend(
        page.last_key.map(|last| Element::NextPage(Link::to("audit").with("after", Cursor::after(last).to_string()))),
    );
    elements
}
