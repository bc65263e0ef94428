//! The tables of the DynamoDB API, and their items.
//!
//! The pages call the operations of that API as the viewer, so they show exactly what an SDK with the same grants gets.
//! The page of a table adds the state of the sweeper, which no operation returns.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_dynamodb::indexes::{IndexDefinition, IndexKind, IndexProjection, IndexStatus};
use quorate_dynamodb::key::KeyAttribute;
use quorate_dynamodb::sweeper::{SweepStatus, read_status};
use quorate_dynamodb::tables::{TableDefinition, TableName, read_definition};
use quorate_dynamodb::{Database, Error, ErrorKind, Operation, Requester, Session};
use quorate_frontend::NodeItemStore;
use quorate_model::json::format_time;
use quorate_protocol::access::{AccessLevel, Resource};
use quorate_protocol::types::{WallTime, plural};
use quorate_protocol::wire::FailureCode;
use quorate_report::cell::TableColumn;
use quorate_report::units;
use serde_json::{Value as Json, json};

use super::item::PREVIEW_BYTES;
use super::page::{Cell, Element, Page, Panel, ValueCard};
use super::query::Link;
use super::text::{Preview, label};
use super::{DataRequest, PAGE_ROWS, READ_TIMEOUT, SCAN_TIMEOUT, bad_input};
use crate::error::{ApiError, ErrorCode};

const SECTION: &str = "DynamoDB";
/// The number of items per page. Keys can be three times as long as native ones, and each is in a link.
const PAGE_ITEMS: u16 = 25;
/// The query parameters that give the key of an item.
const KEY: [&str; 2] = ["key", "sort"];

/// The table definitions that the console has cached.
#[derive(Debug, Default)]
pub(super) struct ConsoleDatabase(Arc<Database>);

impl Requester for DataRequest {
    fn authorize(&self, table: &TableName, level: AccessLevel) -> Result<(), Error> {
        let result = self.state.backend.authorize(&self.principal, Resource::DynamoDb(table.as_str()), level);
        result.map_err(|failure| Error::new(failure.code.into(), failure.message))
    }

    fn may_read(&self, table: &TableName) -> bool {
        self.state.backend.may_read(&self.principal, Resource::DynamoDb(table.as_str()))
    }

    fn principal(&self) -> String {
        self.principal.to_string()
    }

    fn endpoint(&self) -> &'static str {
        ""
    }
}

async fn call(request: &DataRequest, operation: Operation, body: Json) -> Result<Json, Error> {
    let state = &request.state;
    let is_listing = matches!(operation, Operation::ListTables | Operation::Scan);
    let store =
        state.store(&request.client(), if is_listing { SCAN_TIMEOUT } else { READ_TIMEOUT }).with_shared_timeout();
    let session = Session {
        database: &state.console.dynamodb.0,
        store: store.with_accounting(state.reply_charges()),
        node_store: &NodeItemStore::for_node(state.shards.clone()),
        requester: request,
    };
    let call = state.monitor.start_dynamodb(&session, operation.decode(body.to_string().as_bytes())?);
    let response = call.await?;
    serde_json::from_slice(&response).map_err(|error| Error::new(ErrorKind::InternalServerError, error.to_string()))
}

/// Turns a failure of the cluster into a notice, and an error of the viewer into that of the page.
fn notice(error: Error) -> Result<Vec<Element>, ApiError> {
    match error.kind {
        ErrorKind::AccessDenied => Err(ApiError::failed(FailureCode::NotAllowed, error.message)),
        ErrorKind::ResourceNotFound => Err(ApiError::new(ErrorCode::NotFound, error.message)),
        ErrorKind::Validation | ErrorKind::Serialization => Err(bad_input(error)),
        _ => Ok(vec![Element::error(error)]),
    }
}

fn text(value: &Json) -> &str {
    value.as_str().unwrap_or_default()
}

fn elements(value: &Json) -> &[Json] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns the type and the content of an attribute value.
fn typed(value: &Json) -> (&str, &Json) {
    value.as_object().and_then(|object| object.iter().next()).map_or(("", value), |(kind, content)| (kind, content))
}

/// Formats an attribute value without its types. A set is in double angle brackets, as in `PartiQL`.
fn untyped(value: &Json) -> String {
    let join = |parts: Vec<String>| parts.join(", ");
    match typed(value) {
        ("N", number) => text(number).to_owned(),
        ("NULL", _) => "null".to_owned(),
        ("NS", set) => format!("<<{}>>", join(elements(set).iter().map(|element| text(element).to_owned()).collect())),
        ("SS" | "BS", set) => format!("<<{}>>", join(elements(set).iter().map(Json::to_string).collect())),
        ("L", list) => format!("[{}]", join(elements(list).iter().map(untyped).collect())),
        ("M", map) => format!("{{{}}}", untyped_members(map, |_| true)),
        (_, content) => content.to_string(),
    }
}

fn untyped_members(map: &Json, is_shown: impl Fn(&str) -> bool) -> String {
    let members = map.as_object().into_iter().flatten().filter(|(name, _)| is_shown(name));
    members.map(|(name, value)| format!("{name}: {}", untyped(value))).collect::<Vec<_>>().join(", ")
}

/// The reply to `DescribeTable`.
struct Description(Json);

impl Description {
    async fn read(request: &DataRequest, name: &str) -> Result<Self, Error> {
        let name: TableName = name.parse()?;
        Ok(Self(call(request, Operation::DescribeTable, json!({"TableName": name})).await?["Table"].take()))
    }

    /// Returns the name and the type of the partition key, and of the sort key if there is one.
    fn keys(&self) -> impl Iterator<Item = (&str, &str)> {
        elements(&self.0["KeySchema"]).iter().filter_map(|key| {
            let name = &key["AttributeName"];
            let definition = elements(&self.0["AttributeDefinitions"])
                .iter()
                .find(|definition| definition["AttributeName"] == *name)?;
            Some((text(name), text(&definition["AttributeType"])))
        })
    }

    fn key_labels(&self) -> Vec<String> {
        self.keys().map(|(name, kind)| format!("{} ({kind})", label(name.as_bytes()))).collect()
    }

    /// Returns the values of the key of `item`, as a form accepts them.
    fn key_texts<'a>(&'a self, item: &'a Json) -> impl Iterator<Item = &'a str> {
        self.keys().map(|(name, kind)| text(&item[name][kind]))
    }

    fn item_link(&self, item: &Json) -> Link {
        let link = Link::to("dynamodb-item").with("table", text(&self.0["TableName"]));
        self.key_texts(item).zip(KEY).fold(link, |link, (value, parameter)| link.with(parameter, value))
    }

    /// Returns the key that the query names.
    fn parse_key(&self, request: &DataRequest) -> Result<Json, ApiError> {
        let mut key = json!({});
        for ((name, kind), parameter) in self.keys().zip(KEY) {
            key[name][kind] = request.query.text(parameter)?.into();
        }
        Ok(key)
    }

    fn created(&self) -> Cell {
        let seconds = self.0["CreationDateTime"].as_u64().unwrap_or_default();
        Cell::new(format_time(WallTime::from_millis(seconds.saturating_mul(1_000))))
    }

    fn serves_items(&self) -> bool {
        self.0["TableStatus"] != "CREATING"
    }

    fn status(&self) -> Cell {
        let is_backfilling =
            elements(&self.0["GlobalSecondaryIndexes"]).iter().any(|index| index["Backfilling"] == true);
        match text(&self.0["TableStatus"]) {
            "ACTIVE" if !is_backfilling => Cell::new("active"),
            "CREATING" => Cell::new("being restored").with_class("warn"),
            _ => Cell::new("backfilling an index").with_class("warn"),
        }
    }

    fn stream(&self) -> Cell {
        let stream = &self.0["StreamSpecification"];
        Cell::new(match stream["StreamEnabled"] == true {
            true => format!("{}, since {}", text(&stream["StreamViewType"]), text(&self.0["LatestStreamLabel"])),
            false => "off".to_owned(),
        })
    }

    fn panel(&self) -> Panel {
        let table = &self.0;
        let throughput = &table["ProvisionedThroughput"];
        let billing = match table["BillingModeSummary"]["BillingMode"] == "PAY_PER_REQUEST" {
            true => "on demand".to_owned(),
            false => {
                format!("{} read, {} write units", throughput["ReadCapacityUnits"], throughput["WriteCapacityUnits"])
            }
        };
        let keys = ["Partition key", "Sort key"].into_iter().zip(self.key_labels().into_iter().map(Cell::new));
        let others = [
            ("Status", self.status()),
            ("Created", self.created()),
            ("Stream", self.stream()),
            ("Deletion protection", Cell::new(if table["DeletionProtectionEnabled"] == true { "on" } else { "off" })),
            ("Capacity (not enforced)", Cell::new(billing)),
            ("ID", Cell::data(text(&table["TableId"]))),
        ];
        let facts = keys.chain(others).map(|(name, value)| (name.to_owned(), value)).collect();
        Panel::new("Definition", vec![Element::Facts(facts)])
    }
}

fn table_link(name: &str) -> Link {
    Link::to("dynamodb-table").with("table", name)
}

pub(super) async fn list(request: &DataRequest) -> Result<Page, ApiError> {
    let after = Some(request.query.text("after")?).filter(|name| !name.is_empty());
    let body = json!({"Limit": PAGE_ROWS, "ExclusiveStartTableName": after});
    let listed = match call(request, Operation::ListTables, body).await {
        Ok(page) => list_elements(request, &page).await,
        Err(error) => notice(error)?,
    };
    Ok(Page::new(SECTION, "DynamoDB tables", "the tables that you may read", &[Panel::new("", listed)]))
}

async fn list_elements(request: &DataRequest, page: &Json) -> Vec<Element> {
    let names = || elements(&page["TableNames"]).iter().map(text);
    let reads: Vec<_> = names().map(|name| Description::read(request, name)).collect();
    let tables = join_all(reads).await;
    let rows = names().zip(tables).map(|(name, table)| {
        let name = Cell::data(name).with_link(table_link(name));
        match table {
            Ok(table) => vec![name, Cell::new(table.key_labels().join(", ")), table.status(), table.created()],
            Err(error) => vec![name, Cell::new(""), Cell::new(error.kind.name()).with_class("bad"), Cell::new("")],
        }
    });
    let columns = [
        TableColumn::text("TABLE", 0),
        TableColumn::text("PRIMARY KEY", 1),
        TableColumn::text("STATUS", 0),
        TableColumn::number("CREATED", 2),
    ];
    let next = page["LastEvaluatedTableName"].as_str().map(|last| Link::to("dynamodb").with("after", last));
    [Element::table(&columns, rows)].into_iter().chain(next.map(Element::NextPage)).collect()
}

pub(super) async fn table(request: &DataRequest) -> Result<Page, ApiError> {
    let name = request.query.text("table")?;
    let panels = match Description::read(request, &name).await {
        Ok(table) if table.serves_items() => {
            let mut panels = vec![
                Panel::new("Items in hash order", scan(request, &name, &table).await?),
                Panel::new("Open an item", vec![Element::KeyLookup(name.clone(), lookup_fields(&table))]),
                table.panel(),
            ];
            let swept = sweeper_panels(request, &name).await;
            panels.extend(swept.unwrap_or_else(|error| vec![Panel::new("Sweeper", vec![Element::error(error)])]));
            panels
        }
        Ok(table) => vec![table.panel()],
        Err(error) => vec![Panel::new("", notice(error)?)],
    };
    Ok(Page::new(SECTION, &name, "", &panels).with_parent(SECTION, Link::to("dynamodb")))
}

/// Returns the panels for the TTL, the counts and the indexes of a table that the viewer may read.
async fn sweeper_panels(request: &DataRequest, name: &str) -> Result<Vec<Panel>, Error> {
    let store = request.state.store(&request.client(), READ_TIMEOUT).with_shared_timeout();
    let Some(table) = read_definition(&store, &name.parse()?).await? else { return Ok(Vec::new()) };
    let status = read_status(&store, &table).await?;
    let facts = sweeper_facts(&table, &status, request.state.backend.now());
    let mut panels = vec![Panel::new("Sweeper", vec![Element::Facts(facts)])];
    if !table.indexes.is_empty() {
        let columns = [
            TableColumn::text("INDEX", 0),
            TableColumn::text("KIND", 2),
            TableColumn::text("PARTITION KEY", 1),
            TableColumn::text("SORT KEY", 1),
            TableColumn::text("PROJECTION", 2),
            TableColumn::text("STATUS", 0),
            TableColumn::number("ITEMS", 2),
        ];
        let rows = table.indexes.iter().map(|index| index_row(index, &status));
        panels.push(Panel::new("Indexes", vec![Element::table(&columns, rows)]));
    }
    Ok(panels)
}

fn sweeper_facts(table: &TableDefinition, status: &SweepStatus, now: WallTime) -> Vec<(String, Cell)> {
    let age = |end: WallTime| units::age(Duration::from_millis(now.as_millis().saturating_sub(end.as_millis())));
    let counts = status.counts(&table.id);
    let size = format!("{}, {}", plural(counts.items, "item"), units::bytes(counts.bytes));
    let facts = [
        ("TTL attribute", table.ttl_attribute.as_deref().map_or_else(|| Cell::new("none"), Cell::data)),
        ("Last recorded pass", Cell::new(status.last_pass.map_or("none yet".to_owned(), |end| age(end) + " ago"))),
        ("Last count", Cell::new(if status.is_counted(&table.id) { &size } else { "none yet" })),
    ];
    facts.map(|(name, value)| (name.to_owned(), value)).into()
}

fn index_row(index: &IndexDefinition, status: &SweepStatus) -> Vec<Cell> {
    let keys = |keys: &[KeyAttribute]| {
        let labels: Vec<_> = keys.iter().map(|key| format!("{} ({})", label(key.name.as_bytes()), key.kind)).collect();
        Cell::new(labels.join(", "))
    };
    let projection = match &index.projection {
        IndexProjection::All => Cell::new("all"),
        IndexProjection::KeysOnly => Cell::new("keys only"),
        IndexProjection::Include(names) => Cell::data(names.join(", ")),
    };
    let state = match (index.status, status.backfill) {
        (IndexStatus::Active, _) => Cell::new("active"),
        (IndexStatus::Creating, None) => Cell::new("backfilling").with_class("warn"),
        (IndexStatus::Creating, Some(done)) => {
            Cell::new(format!("backfilling: {}%, {}", done.percent, plural(done.items, "item"))).with_class("warn")
        }
    };
    vec![
        Cell::data(&index.name),
        Cell::new(if index.kind == IndexKind::Global { "global" } else { "local" }),
        keys(&index.partition),
        keys(&index.sort),
        projection,
        state,
        if status.is_counted(&index.id) { Cell::new(status.counts(&index.id).items) } else { Cell::new("-") },
    ]
}

/// Returns the query parameter and the label of each key attribute.
fn lookup_fields(table: &Description) -> Vec<(&'static str, String)> {
    KEY.into_iter().zip(table.key_labels().iter().map(|label| label.replace(" (B)", " (B, in base64)"))).collect()
}

async fn scan(request: &DataRequest, name: &str, table: &Description) -> Result<Vec<Element>, ApiError> {
    let start: Option<Json> = request.query.parsed("after")?;
    let body = json!({"TableName": name, "Limit": PAGE_ITEMS, "ExclusiveStartKey": start});
    let page = match call(request, Operation::Scan, body).await {
        Ok(page) => page,
        Err(error) => return notice(error),
    };
    let rows = elements(&page["Items"]).iter().map(|item| {
        let mut row: Vec<_> = table.key_texts(item).map(Cell::data).collect();

        let linked = row.pop().map(|cell| cell.with_link(table.item_link(item)));
        row.extend(linked);
        row.push(Cell::data(untyped_members(item, |member| table.keys().all(|(key, _)| key != member))));
        row
    });
    let key_columns = ["PARTITION KEY", "SORT KEY"].into_iter().take(table.keys().count());
    let columns: Vec<_> =
        key_columns.map(|header| TableColumn::text(header, 0)).chain([TableColumn::text("ATTRIBUTES", 1)]).collect();
    let next = page.get("LastEvaluatedKey").map(|last| table_link(name).with("after", last.to_string()));
    Ok([Element::table(&columns, rows)].into_iter().chain(next.map(Element::NextPage)).collect())
}

pub(super) async fn item(request: &DataRequest) -> Result<Page, ApiError> {
    let name = request.query.text("table")?;
    let reply = match Description::read(request, &name).await {
        Ok(table) => {
            let body = json!({"TableName": name, "Key": table.parse_key(request)?});
            call(request, Operation::GetItem, body).await
        }
        Err(error) => Err(error),
    };
    let panels = match reply {
        Ok(reply) => reply.get("Item").map_or_else(
            || vec![Panel::new("", vec![Element::note("The table has no item with this key.")])],
            item_panels,
        ),
        Err(error) => vec![Panel::new("", notice(error)?)],
    };
    let key = KEY.map(|parameter| label(&request.query.bytes(parameter)));
    let title = key.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(" / ");
    let page = Page::new(SECTION, &title, "", &panels).with_parent(SECTION, Link::to("dynamodb"));
    Ok(page.with_parent(&name, table_link(&name)))
}

fn item_panels(item: &Json) -> Vec<Panel> {
    let attributes = || item.as_object().into_iter().flatten();
    let rows = attributes()
        .take(PAGE_ROWS.into())
        .map(|(name, value)| vec![Cell::data(name), Cell::new(typed(value).0), Cell::data(untyped(value))]);
    let columns = ["NAME", "TYPE", "VALUE"].map(|header| TableColumn::text(header, 0));
    let mut listed = vec![Element::table(&columns, rows)];
    if let rest @ 1.. = attributes().count().saturating_sub(PAGE_ROWS.into()) {
        listed.push(Element::note(&format!("The item has {}.", plural(rest, "more attribute"))));
    }
    let card = ValueCard {
        title: "Item".to_owned(),
        detail: "as GetItem returns it".to_owned(),
        preview: Preview::new(item.to_string().as_bytes(), PREVIEW_BYTES),
    };
    vec![Panel::new("Attributes", listed), Panel::new("", vec![Element::Values(vec![card])])]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sets_are_shown_differently_from_lists() {
        let value = json!({"L": [{"S": "a"}, {"SS": ["a", "b"]}, {"NS": ["1", "2"]}]});
        assert_eq!(untyped(&value), r#"["a", <<"a", "b">>, <<1, 2>>]"#);
    }
}
