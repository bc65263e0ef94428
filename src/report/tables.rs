//! The list of tables with their settings and sizes.

use std::collections::BTreeMap;

use quorate_protocol::merkle::Usage;
use quorate_protocol::ring::{TableSettings, Tables};
use quorate_protocol::types::{TableName, TableOwner};

use crate::cell::{TableCell, TableColumn};
use crate::units;

/// The columns of [`table_row`].
pub const COLUMNS: [TableColumn; 6] = [
    TableColumn::text("TABLE", 0),
    TableColumn::text("CONFLICTS", 0),
    TableColumn::text("TTL", 0),
    TableColumn::number("VERSIONS", 2),
    TableColumn::number("ITEMS", 0),
    TableColumn::number("SIZE", 0),
];

/// Formats the settings and the size of a table.
#[must_use]
pub fn table_row(name: &str, settings: &TableSettings, usage: Usage) -> Vec<TableCell> {
    let ttl =
        settings.ttl().map_or_else(TableCell::none, |ttl| TableCell::new(humantime::format_duration(ttl).to_string()));
    let versions = settings.versions.map_or_else(TableCell::none, |versions| TableCell::new(versions.to_string()));
    let (items, size) = (TableCell::new(usage.live_items.to_string()), TableCell::new(units::bytes(usage.bytes)));
    vec![TableCell::new(name), TableCell::new(conflicts_label(name, settings)), ttl, versions, items, size]
}

/// Returns a table's conflict policy, or `linearizable` for a table that has no conflicts.
#[must_use]
pub fn conflicts_label(name: &str, settings: &TableSettings) -> &'static str {
    match TableName::new(name.to_owned().into()) {
        Ok(name) if name.is_linearizable() => "linearizable",
        _ => settings.conflicts.as_str(),
    }
}

/// Returns the tables that have settings or live items. A dropped table has only tombstones, and is left out.
#[must_use]
pub fn listed_tables<'a>(all: &'a Tables, usage: &'a BTreeMap<TableName, Usage>) -> BTreeMap<&'a str, Usage> {
    let mut listed: BTreeMap<_, _> = all.iter().map(|(name, ..)| (name, Usage::default())).collect();
    for (name, usage) in usage {
        if usage.live_items > 0 || listed.contains_key(name.as_str()) {
            listed.insert(name.as_str(), *usage);
        }
    }
    listed.retain(|name, _| TableOwner::of(name.as_bytes()) != TableOwner::Node);
    listed
}
