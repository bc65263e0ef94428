//! The scenario of single items, batches and listings, and of tables that are deleted and created again.
//!
//! The only attribute of an item, apart from its key, is the number `n`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use futures_util::FutureExt as _;
use quorate_dynamodb::{ErrorKind, Operation};
use serde_json::{Value, json};

use super::client::{Client, PARTITION_KEYS, Reply, create_table, is_unprocessed, key, number, parse_number};
use super::{Scenario, Task};
use crate::checkers::dynamodb::{Effect, Found, ItemCall, ItemHistory, NEVER, Period, State, TableCall, TableHistory};
use crate::checkers::violation::Checker;
use crate::cluster::SimCluster;

/// The table that is never deleted.
const STABLE_TABLE: &str = "stable";
/// The number of items for which the clients compete. The first one is a counter, which is only added to.
const ACTIVE_ITEMS: usize = 3;
/// The number of failures to read a table after which the final audit reports a violation.
const AUDIT_FAILURES_MAX: u32 = 8;

/// The scenario.
#[derive(Default)]
pub(super) struct Items(Rc<RefCell<Records>>);

impl Scenario for Items {
    fn client(&self, index: u16, client: Client) -> Task {
        let uses_tables = index < client.options.table_clients;
        let user = User { client, records: self.0.clone() };
        if uses_tables { user.use_tables().boxed_local() } else { user.use_items().boxed_local() }
    }

    fn audit(&self, client: Client) -> Task {
        User { client, records: self.0.clone() }.audit().boxed_local()
    }

    fn check(&self, sim: &mut SimCluster) {
        let records = self.0.borrow();
        if let Some((index, item)) = records.items.iter().enumerate().find(|(_, item)| !item.is_linearizable()) {
            item.calls.iter().for_each(|call| sim.log(|| format!("{call:?}")));
            sim.report_violation(Checker::DynamoDbItems, format!("the history of item {index} is not linearizable"));
        }
        for (index, table) in records.tables.iter().enumerate() {
            if let (Err(problem), None) = (table.check(), &sim.violation) {
                table.calls.iter().enumerate().for_each(|(index, call)| sim.log(|| format!("call {index}: {call:?}")));
                sim.report_violation(Checker::DynamoDbTables, format!("table name {index}: {problem}"));
            }
        }
    }
}

/// The state that all clients share.
#[derive(Default)]
struct Records {
    /// The items of [`STABLE_TABLE`], by number.
    items: Vec<ItemHistory>,
    /// The other table names, by number. The last one is in use.
    tables: Vec<TableHistory>,
    /// The item in each of the [`ACTIVE_ITEMS`] places.
    active: BTreeMap<usize, usize>,
    /// The state of each item as a client has last seen it, for use in conditions.
    last_seen: BTreeMap<usize, State>,
    /// Whether a response has shown that [`STABLE_TABLE`] exists.
    is_created: bool,
    last_value: u64,
}

/// The items that a listing has shown, by number.
type Listing = BTreeMap<usize, State>;

/// One client of the scenario.
struct User {
    client: Client,
    records: Rc<RefCell<Records>>,
}

impl User {
    /// Reads and writes the items of [`STABLE_TABLE`] forever.
    async fn use_items(mut self) {
        self.client.ensure_table(&create_table(STABLE_TABLE)).await;
        self.records.borrow_mut().is_created = true;
        loop {
            match self.client.rng.below(16) {
                0 => _ = self.list_items().await,
                1 => self.batch_get().await,
                2 => self.batch_write().await,
                3..6 => self.get().await,
                _ => self.write().await,
            }
            self.client.pause().await;
        }
    }

    /// Creates, fills, lists and deletes tables forever.
    async fn use_tables(mut self) {
        loop {
            let table = {
                let tables = &mut self.records.borrow_mut().tables;
                if tables.last().is_none_or(TableHistory::is_full) {
                    tables.push(TableHistory::default());
                }
                tables.len() - 1
            };
            match self.client.rng.below(16) {
                0 => self.change_table(table, Operation::DeleteTable).await,
                1..5 => self.change_table(table, Operation::CreateTable).await,
                5..10 => _ = self.list_table(table).await,
                _ => self.put_new_item(table).await,
            }
            self.client.pause().await;
        }
    }

    /// Lists every table.
    async fn audit(mut self) {
        let tables = self.records.borrow().tables.len();
        let stable = self.records.borrow().is_created.then_some(None);
        for table in stable.into_iter().chain((0..tables).map(Some)) {
            let mut failures = 0;
            while !(if let Some(table) = table { self.list_table(table).await } else { self.list_items().await }) {
                failures += 1;
                if failures == AUDIT_FAILURES_MAX {
                    return self
                        .client
                        .report(Checker::Termination, "cannot list a table although all faults are healed");
                }
                self.client.pause().await;
            }
        }
    }

    async fn get(&mut self) {
        let place = self.client.rng.index(ACTIVE_ITEMS);
        let item = self.active_item(place);
        let began = self.client.now();
        let request = json!({"TableName": STABLE_TABLE, "Key": key(item)});
        if let Reply::Success(response) = self.send(Operation::GetItem, request).await {
            self.record_read(item, began, state(&response["Item"]));
        }
    }

    async fn batch_get(&mut self) {
        let items: Vec<_> = (0..ACTIVE_ITEMS).map(|place| self.active_item(place)).collect();
        let keys: Vec<_> = items.iter().copied().map(key).collect();
        let began = self.client.now();
        let request = json!({"RequestItems": {STABLE_TABLE: {"Keys": keys}}});
        let Reply::Success(response) = self.send(Operation::BatchGetItem, request).await else { return };
        let found: Listing = parse_items(&response["Responses"][STABLE_TABLE]).collect();
        for item in items {
            self.record_read(item, began, found.get(&item).copied().flatten());
        }
    }

    /// Sends a `PutItem`, `UpdateItem` or `DeleteItem`, with or without a condition.
    async fn write(&mut self) {
        let place = self.client.rng.index(ACTIVE_ITEMS);
        let item = self.active_item(place);
        let effect = if place == 0 || self.client.rng.chance(300_000) {
            Effect::Add(self.client.rng.between(1, 999))
        } else {
            self.new_state()
        };
        let (operation, mut request) = match effect {
            Effect::Add(delta) => {
                let values = json!({":delta": number(delta)});
                let update =
                    json!({"Key": key(item), "UpdateExpression": "ADD n :delta", "ExpressionAttributeValues": values});
                (Operation::UpdateItem, update)
            }
            Effect::Set(Some(value)) => (Operation::PutItem, json!({"Item": image(item, value)})),
            _ => (Operation::DeleteItem, json!({"Key": key(item)})),
        };
        request["TableName"] = STABLE_TABLE.into();
        request["ReturnValues"] = "ALL_OLD".into();
        request["ReturnValuesOnConditionCheckFailure"] = "ALL_OLD".into();
        let last_seen = self.records.borrow().last_seen.get(&item).copied().flatten();
        let expected = (place > 0 && self.client.rng.chance(500_000)).then_some(last_seen);
        match expected {
            Some(Some(value)) => {
                request["ConditionExpression"] = "n = :expected".into();
                request["ExpressionAttributeValues"][":expected"] = number(value);
            }
            Some(None) => request["ConditionExpression"] = "attribute_not_exists(p)".into(),
            None => {}
        }
        let call = self.begin_write(item, expected.map_or(Found::Any, Found::Exactly), effect);
        let reply = self.client.send_write(operation, &request, &[ErrorKind::ConditionalCheckFailed]).await;
        let found = match &reply {
            Reply::Success(response) => Some((state(&response["Attributes"]), true)),
            Reply::Refused(ErrorKind::ConditionalCheckFailed, error) => Some((state(&error["Item"]), false)),
            _ => None,
        };
        self.end_write(item, call, &reply);
        let Some((found, is_applied)) = found else { return };
        if expected.is_none_or(|expected| expected == found) != is_applied {
            self.client.report(
                Checker::DynamoDbItems,
                format!("item {item}: a write expects {expected:?} and finds {found:?}"),
            );
        }
        let mut records = self.records.borrow_mut();
        let call = &mut records.items[item].calls[call];
        call.found = Found::Exactly(found);
        let after = call.effect.apply(found);
        records.last_seen.insert(item, after);
    }

    async fn batch_write(&mut self) {
        let mut calls = Vec::new();
        let mut writes = Vec::new();
        for place in 1..ACTIVE_ITEMS {
            let item = self.active_item(place);
            let effect = self.new_state();
            calls.push((item, self.begin_write(item, Found::Any, effect)));
            writes.push(match effect {
                Effect::Set(Some(value)) => json!({"PutRequest": {"Item": image(item, value)}}),
                _ => json!({"DeleteRequest": {"Key": key(item)}}),
            });
        }
        let reply = self.send(Operation::BatchWriteItem, json!({"RequestItems": {STABLE_TABLE: writes}})).await;
        let refused = Reply::Refused(ErrorKind::Throttling, Value::Null);
        for (item, call) in calls {
            self.end_write(item, call, if is_unprocessed(&reply, STABLE_TABLE, item) { &refused } else { &reply });
        }
    }

    /// Lists [`STABLE_TABLE`], which reads all of its items. Returns whether that has succeeded.
    async fn list_items(&mut self) -> bool {
        let began = self.client.now();
        let Some(Some(listing)) = self.list(STABLE_TABLE).await else { return false };
        let items = self.records.borrow().items.len();
        (0..items).for_each(|item| self.record_read(item, began, listing.get(&item).copied().flatten()));
        true
    }

    async fn list_table(&mut self, table: usize) -> bool {
        let began = self.client.now();
        let Some(listing) = self.list(&table_name(table)).await else { return false };
        let call = TableCall::List(listing.map(|listing| listing.into_keys().collect()));
        self.records.borrow_mut().tables[table].calls.push((Period { began, ended: self.client.now() }, call));
        true
    }

    /// Reads a whole table with queries or with the segments of a scan. The inner `None` means that it was not found.
    async fn list(&mut self, table: &str) -> Option<Option<Listing>> {
        let (operation, parts) = match self.client.rng.chance(500_000) {
            true => (Operation::Query, PARTITION_KEYS),
            false => (Operation::Scan, self.client.rng.pick(&[1, 1, 3])),
        };
        let began = self.client.now();
        let mut listing = Listing::new();
        for part in 0..parts {
            let mut request = match operation {
                Operation::Scan => json!({"Segment": part, "TotalSegments": parts}),
                _ => json!({
                    "KeyConditionExpression": "p = :p",
                    "ExpressionAttributeValues": {":p": key(part)["p"]},
                    "ScanIndexForward": self.client.rng.chance(500_000),
                }),
            };
            request["TableName"] = table.into();
            loop {
                request["Limit"] = self.client.rng.pick(&[1, 4, 100]).into();
                let mut page = match self.send(operation, request.clone()).await {
                    Reply::Success(page) => page,
                    Reply::Refused(ErrorKind::ResourceNotFound, _) => return Some(None),
                    // A table that is created again has another ID, so the start key may be in another segment.
                    Reply::Refused(ErrorKind::Validation, error) if !self.was_created_since(table, began) => {
                        self.client.report(Checker::DynamoDbTables, format!("{request} fails with {error}"));
                        return None;
                    }
                    _ => return None,
                };
                for (item, state) in parse_items(&page["Items"]) {
                    if listing.insert(item, state).is_some() {
                        self.client
                            .report(Checker::DynamoDbItems, format!("a listing of {table} shows item {item} twice"));
                    }
                }
                request["ExclusiveStartKey"] = page["LastEvaluatedKey"].take();
                if request["ExclusiveStartKey"].is_null() {
                    break;
                }
            }
        }
        self.client.stats().listings += 1;
        Some(Some(listing))
    }

    fn was_created_since(&self, name: &str, time: u64) -> bool {
        let records = self.records.borrow();
        let tables = records.tables.iter().enumerate().filter(|(table, _)| table_name(*table) == name);
        let mut calls = tables.flat_map(|(_, table)| &table.calls);
        calls.any(|(period, call)| matches!(call, TableCall::Create(_)) && period.ended >= time)
    }

    async fn change_table(&mut self, table: usize, operation: Operation) {
        let name = table_name(table);
        let (request, call): (_, fn(_) -> _) = match operation {
            Operation::CreateTable => (create_table(&name), TableCall::Create),
            _ => (json!({"TableName": name}), TableCall::Delete),
        };
        let index = self.begin_table_call(table, call(None));
        let reply = self.send(operation, request).await;
        self.end_table_call(table, index, reply, |response| {
            self.client.stats().table_changes += 1;
            call(Some(response["TableDescription"]["TableId"].as_str().expect("a table has an ID").to_owned()))
        });
    }

    async fn put_new_item(&mut self, table: usize) {
        let index = self.begin_table_call(table, TableCall::Put { is_acknowledged: false });
        let reply =
            self.send(Operation::PutItem, json!({"TableName": table_name(table), "Item": image(index, 0)})).await;
        self.end_table_call(table, index, reply, |_| TableCall::Put { is_acknowledged: true });
    }

    fn begin_table_call(&self, table: usize, call: TableCall) -> usize {
        let calls = &mut self.records.borrow_mut().tables[table].calls;
        calls.push((Period { began: self.client.now(), ended: NEVER }, call));
        calls.len() - 1
    }

    fn end_table_call(&self, table: usize, index: usize, reply: Reply, success: impl FnOnce(Value) -> TableCall) {
        let (ended, result) = match reply {
            Reply::Success(response) => (self.client.now(), Some(success(response))),
            Reply::Refused(..) => (self.client.now(), Some(TableCall::Refused)),
            Reply::Unknown(ended) => (ended, None),
        };
        let (period, call) = &mut self.records.borrow_mut().tables[table].calls[index];
        period.ended = ended;
        if let Some(result) = result {
            *call = result;
        }
    }

    /// Returns the item in `place`, and replaces it first if its history is full.
    fn active_item(&self, place: usize) -> usize {
        let records = &mut *self.records.borrow_mut();
        if records.active.get(&place).is_none_or(|item| records.items[*item].is_full()) {
            records.active.insert(place, records.items.len());
            records.items.push(ItemHistory::default());
        }
        records.active[&place]
    }

    /// Returns a delete, or a put of a value that no other write can produce.
    fn new_state(&mut self) -> Effect {
        let mut records = self.records.borrow_mut();
        records.last_value += 1_000_000;
        Effect::Set(self.client.rng.chance(600_000).then_some(records.last_value))
    }

    /// Records a write whose outcome is not yet known, and returns the index of its call.
    fn begin_write(&self, item: usize, found: Found, effect: Effect) -> usize {
        let calls = &mut self.records.borrow_mut().items[item].calls;
        calls.push(ItemCall {
            period: Period { began: self.client.now(), ended: NEVER },
            found,
            effect,
            is_acknowledged: false,
        });
        calls.len() - 1
    }

    fn end_write(&self, item: usize, call: usize, reply: &Reply) {
        let records = &mut *self.records.borrow_mut();
        let call = &mut records.items[item].calls[call];
        call.period.ended = if let Reply::Unknown(ended) = reply { *ended } else { self.client.now() };
        call.is_acknowledged = !matches!(reply, Reply::Unknown(_));
        match reply {
            Reply::Success(_) => self.client.stats().writes += 1,
            Reply::Unknown(_) => self.client.stats().unknown_writes += 1,
            Reply::Refused(..) => {
                self.client.stats().refused_writes += 1;
                call.found = Found::Any;
                call.effect = Effect::None;
            }
        }
    }

    fn record_read(&self, item: usize, began: u64, state: State) {
        let mut records = self.records.borrow_mut();
        records.items[item].record_read(Period { began, ended: self.client.now() }, state);
        records.last_seen.insert(item, state);
    }

    async fn send(&mut self, operation: Operation, request: Value) -> Reply {
        let expected: &[_] = match operation {
            Operation::CreateTable => &[ErrorKind::ResourceInUse, ErrorKind::LimitExceeded],
            _ if request.to_string().contains(STABLE_TABLE) => &[ErrorKind::ConditionalCheckFailed],
            Operation::Scan if request["TotalSegments"] != 1 && !request["ExclusiveStartKey"].is_null() => {
                &[ErrorKind::ResourceNotFound, ErrorKind::Validation]
            }
            _ => &[ErrorKind::ResourceNotFound],
        };
        self.client.send(operation, &request, expected).await
    }
}

fn table_name(table: usize) -> String {
    format!("table-{table}")
}

pub(super) fn image(item: usize, value: u64) -> Value {
    let mut image = key(item);
    image["n"] = number(value);
    image
}

/// Returns the state of an item in a response, which is null if the item is absent.
pub(super) fn state(item: &Value) -> State {
    (!item.is_null()).then(|| parse_number(&item["n"]))
}

pub(super) fn parse_items(items: &Value) -> impl Iterator<Item = (usize, State)> {
    items.as_array().expect("a response lists its items").iter().map(|item| (parse_number(&item["s"]), state(item)))
}
