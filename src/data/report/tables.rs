//! The list of tables with their settings and sizes.

use std::collections::BTreeMap;

use quorate_model::json::format_time;
use quorate_protocol::merkle::Usage;
use quorate_protocol::ring::{TableSettings, Tables};
use quorate_protocol::settings::TableDefaults;
use quorate_protocol::types::{Strictness, TableName, TableOwner, plural};
use quorate_protocol::wire::{ListedTable, NodeDetails, TableListing};
use schemars::JsonSchema;
use serde::Serialize;

use crate::cell::{TableCell, TableColumn};
use crate::units;

/// The columns of [`table_row`].
pub const COLUMNS: [TableColumn; 8] = [
    TableColumn::text("TABLE", 0),
    TableColumn::text("ORDER", 1),
    TableColumn::text("CONFLICTS", 0),
    TableColumn::text("QUORUM", 0),
    TableColumn::text("TTL", 0),
    TableColumn::number("VERSIONS", 2),
    TableColumn::number("ITEMS", 0),
    TableColumn::number("SIZE", 0),
];

/// Formats the settings and the size of a table.
#[must_use]
pub fn table_row(all: &Tables, defaults: TableDefaults, name: &str, usage: Usage) -> Vec<TableCell> {
    let settings = &all.settings(name);
    let quorum = TableCell::new(quorum_label(all, defaults, name));
    let ttl =
        settings.ttl().map_or_else(TableCell::none, |ttl| TableCell::new(humantime::format_duration(ttl).to_string()));
    let versions = settings.versions.map_or_else(TableCell::none, |versions| TableCell::new(versions.to_string()));
    let items = TableCell::new(usage.live_items.to_string());
    let size = TableCell::new(units::bytes(usage.bytes));
    let order = TableCell::new(order_label(name));
    vec![
        TableCell::new(name),
        order,
        TableCell::new(conflicts_label(name, settings)),
        quorum,
        ttl,
        versions,
        items,
        size,
    ]
}

/// Formats a table of the DynamoDB API, by the name that its grants have.
#[must_use]
pub fn dynamodb_row(table: &ListedTable) -> Vec<TableCell> {
    model_row(&format!("dynamodb:{}", table.name), "hash", table.usage)
}

/// Formats a bucket, by the name that its grants have.
#[must_use]
pub fn bucket_row(bucket: &ListedTable) -> Vec<TableCell> {
    model_row(&format!("bucket:{}", bucket.name), "key", bucket.usage)
}

fn model_row(name: &str, order: &str, usage: Option<Usage>) -> Vec<TableCell> {
    let mut row = Vec::from([name, order, "linearizable", Strictness::Strict.as_str()].map(TableCell::new));
    row.resize_with(COLUMNS.len() - 2, TableCell::none);
    row.extend(usage_cells(usage));
    row
}

/// Formats the number of items and their size, which are unknown until they have been counted.
#[must_use]
pub fn usage_cells(usage: Option<Usage>) -> [TableCell; 2] {
    let figures = usage.map(|usage| [usage.live_items.to_string(), units::bytes(usage.bytes)]);
    figures.map_or_else(|| [TableCell::none(), TableCell::none()], |figures| figures.map(TableCell::new))
}

/// Returns the latest measurement of a bucket, which only the first owner of its manifests has in its details.
pub fn bucket_usage<'a>(details: impl IntoIterator<Item = &'a NodeDetails>, bucket: &str) -> Option<Usage> {
    details.into_iter().find_map(|node| node.buckets.get(bucket).copied())
}

/// Returns the quorum that applies to a table. Linearizable tables and those of the data models count only owners.
fn quorum_label(all: &Tables, defaults: TableDefaults, name: &str) -> &'static str {
    let table = TableName::new(name.to_owned().into()).ok();
    table.and_then(|table| defaults.quorum(all, &table)).unwrap_or(Strictness::Strict).as_str()
}

/// Returns the order of a table's keys: `hash`, or for example `key (16 stripes)`.
#[must_use]
pub fn order_label(name: &str) -> String {
    stripes(name).map_or_else(|| "hash".to_owned(), |stripes| format!("key ({})", plural(stripes, "stripe")))
}

fn stripes(name: &str) -> Option<u16> {
    TableName::new(name.to_owned().into()).ok()?.stripes()
}

/// Returns a table's conflict policy, or `linearizable` for a table that has no conflicts.
#[must_use]
pub fn conflicts_label(name: &str, settings: &TableSettings) -> &'static str {
    match TableName::new(name.to_owned().into()) {
        Ok(name) if name.is_linearizable() => "linearizable",
        _ => settings.conflicts.as_str(),
    }
}

/// Returns the tables that have settings or live items, and that are written by one of `owners`. A dropped table has
/// only tombstones, and is left out.
#[must_use]
pub fn listed_tables<'a>(
    all: &'a Tables,
    listing: &'a TableListing,
    owners: &[TableOwner],
) -> BTreeMap<&'a str, Usage> {
    let mut listed: BTreeMap<_, _> = all.iter().map(|(name, ..)| (name, Usage::default())).collect();
    for ListedTable { name, usage } in &listing.tables {
        if let Some(usage) = usage.filter(|usage| usage.live_items > 0 || listed.contains_key(name.as_str())) {
            listed.insert(name.as_str(), usage);
        }
    }
    listed.retain(|name, _| owners.contains(&TableOwner::of(name.as_bytes())));
    listed
}

/// The argument of [`listed_tables`] for the tables of applications.
pub const APPLICATION_TABLES: &[TableOwner] = &[TableOwner::Application];
/// The argument of [`listed_tables`] that adds the internal tables of the data models.
pub const ALL_TABLES: &[TableOwner] =
    &[TableOwner::Application, TableOwner::ObjectStore, TableOwner::DynamoDb, TableOwner::Unknown];

/// The settings of a table, and their last change.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "TableSettings")]
pub struct SettingsJson {
    /// `siblings`, `lww`, or `linearizable` for a .cas table.
    conflicts: &'static str,
    /// `strict` if every request is strict, by the table's setting or the cluster's default. Otherwise `sloppy`.
    quorum: &'static str,
    /// The number of stripes of an ordered table, which is part of its name. Null if the keys are in hash order.
    stripes: Option<u16>,
    /// The default time to live in milliseconds.
    ttl_ms: Option<u64>,
    /// The default number of versions per column of a row.
    versions: Option<u16>,
    /// The time of the last change, or null if the settings were never changed.
    changed_at: Option<String>,
    changed_by: Option<String>,
}

impl SettingsJson {
    /// Describes the table `name`, which need not have settings.
    #[must_use]
    pub fn new(all: &Tables, defaults: TableDefaults, name: &str) -> Self {
        let settings = all.settings(name);
        let change = all.entry(name).filter(|entry| entry.settings.is_some() && !entry.author.is_empty());
        Self {
            conflicts: conflicts_label(name, &settings),
            quorum: quorum_label(all, defaults, name),
            stripes: stripes(name),
            ttl_ms: settings.ttl_ms,
            versions: settings.versions,
            changed_at: change.map(|entry| format_time(entry.stamp.wall_time())),
            changed_by: change.map(|entry| entry.author.clone()),
        }
    }
}

/// The settings and the approximate size of a table, counting one replica.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Table")]
struct TableJson {
    #[serde(flatten)]
    settings: SettingsJson,
    items: u64,
    deleted_items: u64,
    bytes: u64,
}

/// The items that are not attributed to a table, because there are too many tables.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "OtherTables")]
struct OtherTablesJson {
    items: u64,
    bytes: u64,
}

/// The tables that have items or settings.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "TableList")]
pub struct TableListJson {
    tables: BTreeMap<String, TableJson>,
    other: OtherTablesJson,
    /// The number of partitions whose items are not included, because no owner reported them.
    missing_partitions: u32,
}

impl TableListJson {
    /// Describes the result of [`listed_tables`].
    #[must_use]
    pub fn new(
        all: &Tables,
        defaults: TableDefaults,
        listed: BTreeMap<&str, Usage>,
        TableListing { other, missing_partitions, .. }: &TableListing,
    ) -> Self {
        let table = |(name, usage): (&str, Usage)| {
            let settings = SettingsJson::new(all, defaults, name);
            let deleted_items = usage.items.saturating_sub(usage.live_items);
            (name.to_owned(), TableJson { settings, items: usage.live_items, deleted_items, bytes: usage.bytes })
        };
        let other = OtherTablesJson { items: other.live_items, bytes: other.bytes };
        Self { tables: listed.into_iter().map(table).collect(), other, missing_partitions: *missing_partitions }
    }
}
