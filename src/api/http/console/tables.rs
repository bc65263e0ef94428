//! The list of tables, and the keys or items of one table.

use bytes::Bytes;
use quorate_model::scan::{ScanPage, TableScan};
use quorate_protocol::access::Resource;
use quorate_protocol::replica::KeysCursor;
use quorate_protocol::types::plural;
use quorate_protocol::wire::Failure;
use quorate_report::cell::{TableColumn, TextStyle};
use quorate_report::escape::escape_bytes;
use quorate_report::tables::{APPLICATION_TABLES, COLUMNS, conflicts_label, listed_tables, order_label, table_row};

use super::item::{ITEM_ROWS, item_link, item_rows};
use super::page::{Cell, Element, Page, Panel, ScanForm};
use super::query::Link;
use super::text::scan_command;
use super::{DataRequest, PAGE_ROWS, READ_TIMEOUT, SCAN_TIMEOUT, bad_input};
use crate::error::ApiError;

pub(super) async fn list(request: &DataRequest) -> Result<Page, ApiError> {
    let listing = request.state.table_lister(&request.principal, READ_TIMEOUT, SCAN_TIMEOUT).native().await?;
    let settings = request.view.tables();
    let mut tables = listed_tables(settings, &listing, APPLICATION_TABLES);
    tables.retain(|name, _| request.state.backend.may_read(&request.principal, Resource::Table(name.as_bytes())));
    let rows = tables.iter().map(|(name, usage)| {
        let mut row = Cell::row(table_row(settings, request.view.table_defaults, name, *usage));
        row[0] = Cell::data(name).with_link(Link::to("table").with("table", name));
        row
    });
    let mut elements = Element::paged_table(&COLUMNS, rows, &request.query, &Link::to("tables"))?;
    elements.push(Element::note("The figures come from one replica of each partition, and can lag behind."));
    elements.push(Element::note("DynamoDB tables and buckets have their own pages in the menu."));
    elements.splice(..0, listing.warnings.iter().map(|warning| Element::finding(TextStyle::Warn, warning)));
    let panels = [Panel::new("", elements), Panel::new("Open an item", vec![Element::Lookup(String::new())])];
    Ok(Page::new("Tables", "Tables", &format!("{} that you may read", plural(tables.len(), "table")), &panels))
}

/// Shows one page of the keys of a table, or of its items with their values.
pub(super) async fn browse(request: &DataRequest) -> Result<Page, ApiError> {
    let table = request.readable_table()?;
    let name = table.as_str();
    let shows_values = match request.query.text("show")?.as_str() {
        "" | "keys" => false,
        "values" => true,
        _ => return Err(bad_input("invalid show; use keys or values")),
    };
    // A form also sends its empty fields.
    let bound = |name| Some(request.query.bytes(name)).filter(|bound: &Bytes| !bound.is_empty());
    let scan = TableScan {
        prefix: request.query.bytes("prefix"),
        from: bound("from"),
        until: bound("until"),
        after: request.query.parsed("after")?,
        limit: if shows_values { ITEM_ROWS } else { PAGE_ROWS },
        time_limit: Some(SCAN_TIMEOUT),
        ..TableScan::new(table.clone())
    };
    let is_ordered = table.stripes().is_some();
    let fields = [("prefix", "Prefix"), ("from", "From"), ("until", "Until (exclusive)")];
    let fields = fields.into_iter().filter(|(name, _)| is_ordered || *name == "prefix");
    let fields = fields.map(|(name, label)| (name, label, escape_bytes(&request.query.bytes(name)))).collect();
    let mut elements = vec![Element::Scan(ScanForm { table: name.to_owned(), fields, shows_values })];
    match if shows_values { items(request, &scan).await } else { keys(request, &scan).await } {
        Ok((entries, next)) => {
            let names = ["table", "prefix", "from", "until", "show"];
            let link = names.iter().fold(Link::to("table"), |link, name| link.with(name, request.query.bytes(name)));
            elements.push(entries);
            elements.extend(next.map(|next| Element::NextPage(link.with("after", next.to_string()))));
        }
        Err(error) => elements.push(Element::error(error)),
    }
    if !is_ordered {
        elements.push(Element::note(
            "A prefix scans all keys of this table. For sorted keys and ranges of them, create an ordered table, whose \
             name ends like that of pages~16.",
        ));
    }
    elements.push(Element::Command(scan_command(if shows_values { "scan" } else { "keys" }, &scan)));
    let settings = request.view.settings(&table);
    let ttl = settings.ttl().map_or_default(|ttl| format!(", ttl {}", humantime::format_duration(ttl)));
    let panels = [
        Panel::new("", vec![Element::Lookup(name.to_owned())]),
        Panel::new("", elements).with_class(if shows_values { "" } else { "keys" }),
    ];
    let quorum = if request.view.is_strict(&table) { ", quorum: strict" } else { "" };
    let subtitle =
        format!("order: {}, conflicts: {}{quorum}{ttl}", order_label(name), conflicts_label(name, &settings));
    Ok(Page::new("Tables", name, &subtitle, &panels).with_parent("Tables", Link::to("tables")))
}

async fn keys(request: &DataRequest, scan: &TableScan) -> Result<(Element, Option<KeysCursor>), Failure> {
    let ScanPage { entries, next } = scan.keys(&request.scan_store()).await?;
    let rows = entries.iter().map(|key| vec![Cell::data(key).with_link(item_link(&scan.table, key))]);
    let header = if scan.table.stripes().is_some() { "KEYS IN BYTE ORDER" } else { "KEYS IN HASH ORDER" };
    Ok((Element::table(&[TableColumn::text(header, 0)], rows), next))
}

async fn items(request: &DataRequest, scan: &TableScan) -> Result<(Element, Option<KeysCursor>), Failure> {
    let ScanPage { entries, next } = scan.items(&request.scan_store()).await?;
    let (_, mut columns, mut rows) = item_rows(&entries);
    columns.insert(0, TableColumn::text("KEY", 0));
    for (row, entry) in rows.iter_mut().zip(&entries) {
        let key = entry.address.key();
        row.insert(0, Cell::data(key).with_link(item_link(&scan.table, key)));
    }
    Ok((Element::table(&columns, rows), next))
}
