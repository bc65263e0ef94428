//! The page of one item: its siblings, the copy on each replica, and the other items of its key.
//!
//! Nodes do not store which data model wrote an item, so records, sets and rows are recognized by their encoding.

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_model::item_store::{ItemStore as _, ItemsPage, read_page};
use quorate_model::records::Attributes;
use quorate_model::scan::ScanItem;
use quorate_model::{row, set};
use quorate_protocol::replica::inspection::{
    FALLBACKS_QUERIED, InspectedReplica, Inspection, ReplicaContents, ReplicaReport,
};
use quorate_protocol::ring::{KeyHash, PreferenceList, Roster, partition_of};
use quorate_protocol::types::limits::VERSIONS_MAX;
use quorate_protocol::types::{Address, Consistency, TableName, WallTime};
use quorate_protocol::version::Version;
use quorate_protocol::wire::{Cursor, GetReply, GetRequest, InspectRequest, RangeRequest};
use quorate_report::cell::{TableColumn, TextStyle};
use quorate_report::inspection::{
    NODE_COLUMNS, VERSION_COLUMNS, acceptor_lines, ago, distinct_copies, format_dots, kind, replica_note, replica_row,
    version_row,
};
use quorate_report::units;

use super::page::{Cell, Element, Page, Panel, ValueCard};
use super::query::Link;
use super::ring::node_cell;
use super::text::{Preview, item_command, label};
use super::{DataRequest, PAGE_ROWS};
use crate::error::ApiError;
use crate::{MemberQuery, path};

/// The bytes shown of all siblings together. Escaping can multiply them by five.
pub(super) const PREVIEW_BYTES: usize = 16 * 1024;
/// Maximum number of versions listed for each distinct copy.
const COPY_VERSIONS_MAX: usize = 8;
/// The number of items per page of a listing. It is half that of keys, because an item has twice as many long links,
/// or shares its page with other panels.
pub(super) const ITEM_ROWS: u16 = PAGE_ROWS / 2;

/// Returns the link to the page of a key.
pub(super) fn item_link(table: &TableName, key: &Bytes) -> Link {
    Link::to("item").with("table", table.as_str()).with("key", key)
}

pub(super) async fn page(request: &DataRequest) -> Result<Page, ApiError> {
    let table = request.readable_table()?;
    let address = path::address(table.as_bytes().clone(), request.query.bytes("key"), request.query.bytes("sort"))?;
    let key_link = item_link(&table, address.key());
    // The copies are inspected first, because reading the item can repair them.
    let inspection = inspect(request, &address).await;
    let ((reply, mut values), items) = tokio::join!(read(request, &address), key_items(request, &address, &key_link));
    let items = items?;
    let now = request.state.backend.now();
    let title = match &reply {
        Some(reply) if reply.versions.len() > 1 => format!("{} siblings", reply.versions.len()),
        _ => "Value".to_owned(),
    };
    // The key of a set or a row has no item with an empty sort key. Only a quorum read can establish that.
    let is_collection = items.is_some()
        && values.is_empty()
        && reply.as_ref().is_some_and(|reply| reply.versions.is_empty())
        && distinct_copies(&inspection).is_empty();
    let mut panels = Vec::new();
    if !is_collection {
        values.extend(reply.iter().flat_map(|reply| value_elements(reply, &inspection, now)));
        values.push(Element::Command(item_command("get", &address)));
        panels.push(Panel::new(title, values));
        panels.push(Panel::new("Replicas", replica_elements(&request.view.roster, &address, &inspection, now)));
    }
    panels.extend(items);
    let has_sort = !address.sort().is_empty();
    let title = label(if has_sort { address.sort() } else { address.key() });
    let subtitle = format!("partition {}, hash {:016x}", inspection.partition, inspection.hash.to_bits());
    let page = Page::new("Tables", &title, &subtitle, &panels)
        .with_parent(table.as_str(), Link::to("table").with("table", table.as_str()));
    Ok(if has_sort { page.with_parent(address.key(), key_link) } else { page })
}

async fn inspect(request: &DataRequest, address: &Address) -> Inspection {
    let layout = &request.view.layout;
    let roster = &request.view.roster;
    let hash = KeyHash::of(address, layout.parameters().hash_seed);
    let partition = partition_of(hash, layout.partition_bits());
    let PreferenceList { primaries, mut fallbacks } = PreferenceList::of(layout, partition);
    let rest = fallbacks.split_off(fallbacks.len().min(FALLBACKS_QUERIED));
    let queries = primaries.into_iter().chain(fallbacks).map(|node| async move {
        let query = MemberQuery::Inspect(InspectRequest { address: address.clone() });
        let report = request.state.monitor.query_member(node, query).await.and_then(ReplicaReport::decode);
        InspectedReplica { node, name: roster.name_of(node), primary: layout.is_owner(partition, node), report }
    });
    let replicas = join_all(queries).await;
    Inspection { hash, partition, replicas, not_queried: rest.into_iter().map(|node| roster.name_of(node)).collect() }
}

/// Reads an item with the default quorum or else from one replica. Returns notices about what failed.
async fn read(request: &DataRequest, address: &Address) -> (Option<GetReply>, Vec<Element>) {
    let store = request.store();
    let get = |r| GetRequest { address: address.clone(), consistency: Consistency::strict(r) };
    let error = match store.get(get(0)).await {
        Ok(reply) => return (Some(reply), Vec::new()),
        Err(error) => Element::error(error),
    };
    // One copy of a linearizable item may hold a proposal that was never chosen.
    if !address.table().is_linearizable()
        && let Ok(reply) = store.get(get(1)).await
    {
        let warning = Element::finding(TextStyle::Warn, "This is the copy of a single replica. It may be outdated.");
        return (Some(reply), vec![error, warning]);
    }
    (None, vec![error])
}

fn value_elements(reply: &GetReply, inspection: &Inspection, now: WallTime) -> Vec<Element> {
    let versions = &reply.versions;
    if versions.is_empty() {
        return vec![Element::note("This item has no value: it was never written, was deleted, or has expired.")];
    }
    let limit = PREVIEW_BYTES / versions.len().min(VERSIONS_MAX);
    let card = |version: &Version| {
        let holders = inspection.replicas.iter().filter(|replica| {
            let Ok(ReplicaReport { contents: ReplicaContents::Item(item, _), .. }) = &replica.report else {
                return false;
            };
            item.versions().iter().any(|stored| stored.dot == version.dot)
        });
        let holders: Vec<_> = holders.map(|replica| replica.name.as_str()).collect();
        let holders = if holders.is_empty() { String::new() } else { format!(", on {}", holders.join(", ")) };
        let size = units::bytes(version.value.len() as u64);
        let age = ago(version.write_time().wall_time(), now);
        ValueCard {
            title: reply.revision().map_or_else(|| version.dot.to_string(), |revision| format!("revision {revision}")),
            detail: format!("{size} {}, written {age}{holders}", kind(version, now)),
            preview: record_preview(std::slice::from_ref(version), &[], limit)
                .unwrap_or_else(|| Preview::new(&version.value, limit)),
        }
    };
    let mut cards: Vec<_> = versions.iter().take(VERSIONS_MAX).map(card).collect();
    let mut elements = Vec::new();
    if versions.len() > VERSIONS_MAX {
        elements.push(Element::note(&format!("Only the first {VERSIONS_MAX} are shown.")));
    }
    if versions.len() > 1 {
        elements
            .push(Element::note("These versions were written concurrently. A write that has read them replaces them."));
        let title = "merged".to_owned();
        let detail = "the record that clients read".to_owned();
        cards.extend(record_preview(versions, &reply.token, limit).map(|preview| ValueCard { title, detail, preview }));
    }
    elements.push(Element::Values(cards));
    elements
}

/// Returns the merged attributes as JSON, or `None` if a version is not a record.
fn record_json(versions: &[Version], token: &[u8]) -> Option<Bytes> {
    Some(serde_json::to_vec(&Attributes::read_item(versions, token).ok()?.unwrap_or_default()).ok()?.into())
}

fn record_preview(versions: &[Version], token: &[u8], limit: usize) -> Option<Preview> {
    Some(Preview { format: "record", ..Preview::new(&record_json(versions, token)?, limit) })
}

fn replica_elements(roster: &Roster, address: &Address, inspection: &Inspection, now: WallTime) -> Vec<Element> {
    let merged = inspection.join();
    let rows = inspection.replicas.iter().map(|replica| {
        let mut row = Cell::row(replica_row(replica, &merged, now));
        row[0] = node_cell(roster, replica.node);
        row[2] = row[2].clone().with_class("badge");
        row
    });
    let mut elements = vec![Element::table(&NODE_COLUMNS, rows)];
    elements
        .extend(inspection.replicas.iter().filter_map(|replica| replica_note(replica, &merged)).map(Element::error));
    for (names, item, lengths) in distinct_copies(inspection) {
        elements.push(Element::finding(TextStyle::Bold, &format!("The copy on {}", names.join(", "))));
        let rows =
            item.versions().iter().zip(lengths).map(|(version, bytes)| Cell::row(version_row(version, *bytes, now)));
        elements.push(Element::table(&VERSION_COLUMNS, rows.take(COPY_VERSIONS_MAX)));
        if lengths.len() > COPY_VERSIONS_MAX {
            elements.push(Element::note(&format!("and {} more", lengths.len() - COPY_VERSIONS_MAX)));
        }
        elements.extend(acceptor_lines(item).iter().map(|line| Element::note(line)));
        let vector: Vec<_> = item.vector().iter().collect();
        if !vector.is_empty() {
            elements.push(Element::note(&format!("version vector: {}", format_dots(&vector))));
        }
    }
    elements.push(Element::Command(item_command("key inspect", address)));
    elements
}

/// Lists the items under the key that have a sort key, unless the page is about one of them.
async fn key_items(request: &DataRequest, address: &Address, link: &Link) -> Result<Option<Panel>, ApiError> {
    if !address.sort().is_empty() {
        return Ok(None);
    }
    let mut range = RangeRequest { after_first: true, limit: ITEM_ROWS, ..RangeRequest::from(address.clone()) };
    if let Some(cursor) = request.query.parsed::<Cursor>("after")? {
        range = range.after(&cursor)?;
    }
    Ok(match read_page(&request.store(), range).await {
        Ok(ItemsPage { items, last_key: None, .. }) if items.is_empty() => None,
        Ok(ItemsPage { items, last_key, .. }) => {
            let with_address = |(sort, item)| {
                let address = path::address(address.table().as_bytes().clone(), address.key().clone(), sort)?;
                Ok(ScanItem { address, item })
            };
            let items = items.into_iter().map(with_address).collect::<Result<Vec<_>, ApiError>>()?;
            let (title, columns, rows) = item_rows(&items);
            let table = Element::table(&columns, rows);
            let next = last_key.map(|last| Element::NextPage(link.with("after", Cursor::after(last).to_string())));
            Some(Panel::new(title, [table].into_iter().chain(next).collect()))
        }
        Err(error) => Some(Panel::new("Items of this key", vec![Element::error(error)])),
    })
}

/// Returns a title, columns and one row per item, which show the items as a set, as a row or by sort key.
pub(super) fn item_rows(items: &[ScanItem]) -> (&'static str, Vec<TableColumn>, Vec<Vec<Cell>>) {
    let column = |header| TableColumn::text(header, 0);
    let linked = |text: &Bytes, address: &Address| {
        Cell::data(text).with_link(item_link(address.table(), address.key()).with("sort", address.sort()))
    };
    let values = items.iter().map(|ScanItem { address, item }| {
        Some(vec![linked(&set::decode_value(address.sort(), &item.versions.first()?.value)?, address)])
    });
    if let Some(rows) = values.collect::<Option<Vec<_>>>().filter(|rows| !rows.is_empty()) {
        return ("Set", vec![column("VALUE")], rows);
    }
    let cells = items.iter().map(|ScanItem { address, item }| {
        let to_row = |cell: row::Cell| {
            vec![
                Cell::new(cell.column.family),
                linked(&cell.column.name, address),
                Cell::data(cell.value),
                Cell::new(cell.time),
            ]
        };
        let rows: Vec<_> = row::Cell::read(address.sort(), &item.versions).into_iter().map(to_row).collect();
        (!rows.is_empty()).then_some(rows)
    });
    if let Some(rows) = cells.collect::<Option<Vec<_>>>().filter(|rows| !rows.is_empty()) {
        return (
            "Row",
            vec![column("FAMILY"), column("COLUMN"), column("VALUE"), TableColumn::number("TIME", 2)],
            rows.into_iter().flatten().collect(),
        );
    }
    let rows = items.iter().map(|ScanItem { address, item }| {
        let value = match (record_json(&item.versions, &item.token), item.versions.as_slice()) {
            (Some(json), _) => Cell::data(json),
            (None, [version]) => Cell::data(&version.value),
            (None, siblings) => Cell::new(format!("{} siblings", siblings.len())).with_class("badge warn"),
        };
        let sort = address.sort();
        vec![if sort.is_empty() { Cell::new("") } else { linked(sort, address) }, value]
    });
    ("Items of this key", vec![column("SORT KEY"), column("VALUE")], rows.collect())
}
