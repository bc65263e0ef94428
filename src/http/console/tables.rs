//! The list of tables, and the keys of one table.

use quorate_protocol::access::Resource;
use quorate_protocol::types::{TableOwner, plural};
use quorate_report::cell::{TableColumn, TextStyle};
use quorate_report::tables::{COLUMNS, conflicts_label, listed_tables, table_row};

use super::page::{Cell, Element, Page, Panel};
use super::query::Link;
use super::{DataRequest, PAGE_ROWS, READ_TIMEOUT, SCAN_TIMEOUT};
use crate::error::ApiError;
use crate::routes::keys::list_keys;
use crate::routes::tables::ClusterUsage;

pub(super) async fn list(request: &DataRequest) -> Result<Page, ApiError> {
    let ClusterUsage { tables: usage, other, missing } =
        ClusterUsage::fetch(&request.state, &request.client(), &request.view, READ_TIMEOUT, SCAN_TIMEOUT).await;
    let unnamed = other.live_items;
    let (backend, settings) = (&request.state.backend, request.view.tables());
    let mut tables = listed_tables(settings, &usage);
    tables.retain(|name, _| {
        TableOwner::of(name.as_bytes()) == TableOwner::Application
            && backend.may_read(&request.principal, Resource::Table(name.as_bytes()))
    });
    let rows = tables.iter().map(|(name, usage)| {
        let mut row = Cell::row(table_row(name, &settings.settings(name), *usage));
        row[0] = Cell::data(name).with_link(Link::to("table").with("table", name));
        row
    });
    let mut elements = Element::paged_table(&COLUMNS, rows, &request.query, &Link::to("tables"))?;
    elements.push(Element::note("The figures come from one replica of each partition, and can lag behind."));
    if missing > 0 {
        let text = format!("The list lacks the items of {} that no owner reported.", plural(missing, "partition"));
        elements.insert(0, Element::finding(TextStyle::Warn, &text));
    }
    if unnamed > 0 && backend.may_read(&request.principal, Resource::Everything) {
        let text = format!("The list lacks {}, because there are too many tables.", plural(unnamed, "item"));
        elements.insert(0, Element::finding(TextStyle::Warn, &text));
    }
    let panels = [Panel::new("", elements), Panel::new("Open an item", vec![Element::Lookup(String::new())])];
    Ok(Page::new("Tables", "Tables", &format!("{} that you may read", plural(tables.len(), "table")), &panels))
}

pub(super) async fn keys(request: &DataRequest) -> Result<Page, ApiError> {
    let (table, after) = (request.readable_table()?, request.query.parsed("after")?);
    let name = table.as_str();
    let mut elements = Vec::new();
    match list_keys(&request.state, &request.client(), &table, after, PAGE_ROWS, SCAN_TIMEOUT).await {
        Ok((keys, next)) => {
            let link = |page| Link::to(page).with("table", name);
            let rows = keys.iter().map(|key| vec![Cell::data(key).with_link(link("item").with("key", key))]);
            elements.push(Element::table(&[TableColumn::text("KEYS IN HASH ORDER", 0)], rows));
            elements.extend(next.map(|next| Element::NextPage(link("table").with("after", next.to_string()))));
        }
        Err(error) => elements.push(Element::error(error)),
    }
    elements.push(Element::Command(format!("quorate keys --table={name}")));
    let settings = request.view.settings(&table);
    let ttl = settings.ttl().map(|ttl| format!(", ttl {}", humantime::format_duration(ttl))).unwrap_or_default();
    let panels = [Panel::new("", vec![Element::Lookup(name.to_owned())]), Panel::new("", elements).with_class("keys")];
    let subtitle = format!("conflicts: {}{ttl}", conflicts_label(name, &settings));
    Ok(Page::new("Tables", name, &subtitle, &panels).with_parent("Tables", Link::to("tables")))
}
