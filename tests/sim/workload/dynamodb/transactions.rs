//! The scenario of transactions, together with single reads and writes, queries and backups of the same items.
//!
//! A group has two items in each of two tables. The only attribute of an item, apart from its key, is the number `n`.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::try_join_all;
use quorate_dynamodb::envelope::Envelope;
use quorate_dynamodb::queries::TableWalk;
use quorate_dynamodb::tables::{TableDefinition, TableName, read_definition};
use quorate_dynamodb::value::ItemParameter;
use quorate_dynamodb::{Error, ErrorKind, Operation};
use quorate_model::item_store::ItemStore as _;
use quorate_model::registers::Snapshot;
use quorate_protocol::types::{self, DYNAMODB_TRANSACTIONS_TABLE, Expiry};
use serde_json::{Value, json};

use super::client::{Client, Reply, create_table, key, number};
use super::items::{image, state};
use super::{Scenario, Task};
use crate::checkers::dynamodb::{Effect, NEVER, Period, State};
use crate::checkers::dynamodb_transactions::{Access, GROUP_ITEMS, GroupCall, GroupHistory, Status};
use crate::checkers::violation::Checker;
use crate::cluster::SimCluster;
use crate::workload::item_store::SimItemStore;

const TABLES: [&str; 2] = ["left", "right"];
/// The number of times that a client sends a transaction whose outcome it does not learn.
const SENDS_MAX: u32 = 6;
/// The number of failures of one step after which the final audit reports a violation.
const AUDIT_FAILURES_MAX: u32 = 30;
/// The pause after such a failure.
const AUDIT_PAUSE: Duration = Duration::from_secs(1);

/// The scenario.
#[derive(Default)]
pub(super) struct Transactions(Rc<RefCell<Records>>);

impl Scenario for Transactions {
    fn client(&self, index: u16, client: Client) -> Task {
        User { client, records: self.0.clone() }.run(index).boxed_local()
    }

    fn audit(&self, client: Client) -> Task {
        User { client, records: self.0.clone() }.audit().boxed_local()
    }

    fn check(&self, sim: &mut SimCluster) {
        for (index, group) in self.0.borrow().groups.iter().enumerate() {
            if group.is_serializable(&[Status::Acknowledged, Status::Unknown, Status::Copied]) {
                continue;
            }
            group.calls.iter().for_each(|call| sim.log(|| format!("{call:?}")));
            let (checker, problem) = match group.is_serializable(&[Status::Acknowledged, Status::Unknown]) {
                true => (Checker::DynamoDbBackups, "has a copy that lacks an acknowledged write, or was never written"),
                false => (Checker::DynamoDbTransactions, "is not strictly serializable"),
            };
            return sim.report_violation(checker, format!("the history of group {index} {problem}"));
        }
    }
}

/// The state that all clients share.
#[derive(Default)]
struct Records {
    /// The groups, by number. The last one is in use. There are none until the tables exist.
    groups: Vec<GroupHistory>,
    /// The state of each item of the last group as a client has last seen it, for use in conditions.
    last_seen: [State; GROUP_ITEMS],
    last_value: u64,
    /// The definitions of [`TABLES`], once a backup has read them.
    definitions: Vec<TableDefinition>,
}

/// One client of the scenario.
struct User {
    client: Client,
    records: Rc<RefCell<Records>>,
}

impl User {
    async fn run(mut self, index: u16) {
        for table in TABLES {
            self.client.ensure_table(&create_table(table)).await;
        }
        loop {
            let group = self.active_group();
            let places = self.pick_places();
            match self.client.rng.below(16) {
                // Only a reader that keeps at one item notices that it has gone back for a moment.
                _ if index < self.client.options.readers => {
                    for _ in 0..4 {
                        self.read_item(group, places[0]).await;
                    }
                }
                0..3 => _ = self.read_snapshot(group, &places).await,
                3..5 => self.read_item(group, places[0]).await,
                5..8 => self.write_item(group, places[0]).await,
                _ => self.transact(group, &places).await,
            }
            self.client.pause().await;
        }
    }

    /// Waits for the sweepers to finish all committed transactions, and then reads, writes and copies every group.
    async fn audit(mut self) {
        let places: Vec<_> = (0..GROUP_ITEMS).collect();
        let accesses: Vec<_> =
            (0..GROUP_ITEMS).map(|place| Access { place, found: None, effect: Effect::Add(1) }).collect();
        let groups = self.records.borrow().groups.len();
        let step = async |user: &mut Self| {
            let reply = user.client.run(Box::new(|_, store| count_lasting_records(store).boxed_local())).await;
            matches!(reply, Reply::Success(count) if count == 0)
        };
        self.insist("the record of a committed transaction is left", step).await;
        for group in 0..groups {
            self.insist("an item cannot be read", async |user| user.read_snapshot(group, &places).await).await;
            let step = async |user: &mut Self| {
                matches!(user.send_transaction(group, &accesses, None).await, Reply::Success(_))
            };
            self.insist("an item cannot be written", step).await;
            self.insist("an item cannot be copied", async |user| user.back_up(group).await).await;
        }
    }

    /// Repeats a step of the audit until it succeeds, or reports `problem`.
    async fn insist(&mut self, problem: &str, mut step: impl AsyncFnMut(&mut Self) -> bool) {
        for _ in 0..AUDIT_FAILURES_MAX {
            if step(self).await {
                return;
            }
            self.client.clock.sleep(AUDIT_PAUSE).await;
        }
        self.client.report(Checker::Termination, format!("{problem} although all faults are healed"));
    }

    /// Sends a `TransactGetItems`, and returns whether it has succeeded.
    async fn read_snapshot(&mut self, group: usize, places: &[usize]) -> bool {
        let gets: Vec<_> = places.iter().map(|place| json!({"Get": item_request(group, *place)})).collect();
        let request = json!({"TransactItems": gets});
        let began = self.client.now();
        let reply = self.client.send(Operation::TransactGetItems, &request, &[ErrorKind::TransactionCanceled]).await;
        let Reply::Success(response) = reply else { return false };
        let read = |(at, place): (usize, &usize)| Access::read(*place, state(&response["Responses"][at]["Item"]));
        self.record_read(group, began, places.iter().enumerate().map(read).collect(), Status::Acknowledged);
        self.client.stats().snapshots += 1;
        true
    }

    /// Reads one item with `GetItem` or `Query`.
    async fn read_item(&mut self, group: usize, place: usize) {
        let get = item_request(group, place);
        let query = json!({
            "TableName": get["TableName"],
            "KeyConditionExpression": "p = :p AND s BETWEEN :s AND :s",
            "ExpressionAttributeValues": {":p": get["Key"]["p"], ":s": get["Key"]["s"]},
        });
        let (operation, request, path) = match self.client.rng.chance(300_000) {
            true => (Operation::Query, query, "/Items/0"),
            false => (Operation::GetItem, get, "/Item"),
        };
        let began = self.client.now();
        if let Reply::Success(response) = self.client.send(operation, &request, &[]).await {
            let found = response.pointer(path).and_then(state);
            self.record_read(group, began, vec![Access::read(place, found)], Status::Acknowledged);
        }
    }

    /// Copies the items of a group, and returns whether that has succeeded.
    async fn back_up(&mut self, group: usize) -> bool {
        let began = self.client.now();
        let records = self.records.clone();
        let job = Box::new(move |_, store| copy_images(store, records, group).boxed_local());
        let Reply::Success(images) = self.client.run(job).await else { return false };
        for place in 0..GROUP_ITEMS {
            self.record_read(group, began, vec![Access::read(place, state(&images[place]))], Status::Copied);
        }
        self.client.stats().backups += 1;
        true
    }

    /// Sends a `PutItem`, `UpdateItem` or `DeleteItem`.
    async fn write_item(&mut self, group: usize, place: usize) {
        let access = self.new_access(place, 0);
        let (kind, mut request) = action(group, access);
        request["ReturnValues"] = "ALL_OLD".into();
        let operation = match kind {
            "Put" => Operation::PutItem,
            "Update" => Operation::UpdateItem,
            _ => Operation::DeleteItem,
        };
        let call = self.begin_write(group, &[access], None);
        let expected = [ErrorKind::ConditionalCheckFailed, ErrorKind::TransactionConflict];
        let reply = self.client.send(operation, &request, &expected).await;
        match &reply {
            Reply::Success(response) => {
                let found = Some(state(&response["Attributes"]));
                self.records.borrow_mut().groups[group].calls[call].accesses[0].found = found;
                if access.found.is_some() && access.found != found {
                    self.client.report(Checker::DynamoDbTransactions, format!("{request} succeeds with {response}"));
                }
                self.client.stats().writes += 1;
            }
            Reply::Refused(ErrorKind::ConditionalCheckFailed, error) => self.record_failure(group, call, access, error),
            _ => {}
        }
        self.end_write(group, call, &reply);
    }

    /// Sends a new transaction or repeats the latest one, retries it as an SDK does, and sometimes starts a backup.
    async fn transact(&mut self, group: usize, places: &[usize]) {
        let new: Vec<_> = places.iter().map(|place| self.new_access(*place, 250_000)).collect();
        let latest = self.records.borrow().groups[group].calls.iter().rfind(|call| call.token.is_some()).cloned();
        let (accesses, token) = match (self.client.rng.below(10), latest) {
            _ if !self.client.options.uses_tokens => (new, None),
            (0..2, Some(latest)) => (latest.accesses, latest.token),
            (2, Some(latest)) => (new, latest.token),
            (3..5, _) => (new, None),
            _ => (new, Some(self.client.rng.next_u64())),
        };
        for _ in 0..SENDS_MAX {
            match self.send_transaction(group, &accesses, token).await {
                Reply::Success(_) if self.client.rng.chance(500_000) => {
                    self.back_up(group).await;
                    return;
                }
                Reply::Unknown(_) | Reply::Refused(ErrorKind::TransactionInProgress, _)
                    if token.is_some() && self.client.rng.chance(800_000) =>
                {
                    self.client.pause().await;
                }
                _ => return,
            }
        }
    }

    /// Sends one `TransactWriteItems`.
    async fn send_transaction(&mut self, group: usize, accesses: &[Access], token: Option<u64>) -> Reply {
        let actions = accesses.iter().map(|access| action(group, *access)).map(|(kind, action)| json!({kind: action}));
        let request = json!({
            "TransactItems": actions.collect::<Vec<_>>(),
            "ClientRequestToken": token.map(|token| token.to_string()),
        });
        let call = self.begin_write(group, accesses, token);
        let expected =
            [ErrorKind::TransactionCanceled, ErrorKind::TransactionInProgress, ErrorKind::IdempotentParameterMismatch];
        let reply = self.client.send(Operation::TransactWriteItems, &request, &expected).await;
        let has_token = |other: &&GroupCall| token.is_some() && other.token == token;
        let senders: Vec<_> = self.records.borrow().groups[group].calls.iter().filter(has_token).cloned().collect();
        let is_explained = match &reply {
            Reply::Refused(ErrorKind::TransactionCanceled, error) => {
                let reasons = error["CancellationReasons"].as_array().map_or(&[][..], Vec::as_slice);
                for (access, reason) in accesses.iter().zip(reasons) {
                    if reason["Code"] == "ConditionalCheckFailed" {
                        self.record_failure(group, call, *access, reason);
                    }
                }
                self.client.stats().canceled_transactions += 1;
                reasons.len() == accesses.len() && reasons.iter().any(|reason| reason["Code"] != "None")
            }
            Reply::Refused(ErrorKind::TransactionInProgress, _) => senders.len() > 1,
            Reply::Refused(ErrorKind::IdempotentParameterMismatch, _) => {
                senders.iter().any(|sender| sender.accesses != accesses)
            }
            Reply::Refused(..) => true,
            Reply::Unknown(_) => {
                self.client.stats().unknown_transactions += 1;
                true
            }
            Reply::Success(_) => {
                let mut stats = self.client.stats();
                stats.transactions += 1;
                stats.repeated_transactions += u64::from(senders.len() > 1);
                true
            }
        };
        if !is_explained {
            self.client.report(Checker::DynamoDbTransactions, format!("{request} fails with {reply:?}"));
        }
        self.end_write(group, call, &reply);
        reply
    }

    /// Returns the last group, and adds one first if that is full.
    fn active_group(&self) -> usize {
        let mut records = self.records.borrow_mut();
        if records.groups.last().is_none_or(GroupHistory::is_full) {
            records.groups.push(GroupHistory::default());
            records.last_seen = Default::default();
        }
        records.groups.len() - 1
    }

    /// Returns some distinct places, in random order.
    fn pick_places(&mut self) -> Vec<usize> {
        let mut places: Vec<_> = (0..GROUP_ITEMS).collect();
        let rng = &mut self.client.rng;
        (0..rng.pick(&[1, 2, 2, 2, 3, 4])).map(|_| places.swap_remove(rng.index(places.len()))).collect()
    }

    /// Returns a random write, or a `ConditionCheck` with the probability `checks`.
    fn new_access(&mut self, place: usize, checks: u32) -> Access {
        let mut records = self.records.borrow_mut();
        let rng = &mut self.client.rng;
        // No sum of additions equals the value of another put.
        records.last_value += 1_000_000;
        let effect = match rng.below(6) {
            _ if rng.chance(checks) => Effect::None,
            0 => Effect::Set(None),
            1 | 2 => Effect::Set(Some(records.last_value)),
            _ => Effect::Add(rng.between(1, 999)),
        };
        let found = (effect == Effect::None || rng.chance(200_000)).then_some(records.last_seen[place]);
        Access { place, found, effect }
    }

    /// Records a write whose outcome is not yet known, and returns the index of its call.
    fn begin_write(&self, group: usize, accesses: &[Access], token: Option<u64>) -> usize {
        let calls = &mut self.records.borrow_mut().groups[group].calls;
        let period = Period { began: self.client.now(), ended: NEVER };
        calls.push(GroupCall { period, accesses: accesses.to_vec(), token, status: Status::Unknown });
        calls.len() - 1
    }

    fn end_write(&self, group: usize, call: usize, reply: &Reply) {
        let Records { groups, last_seen, .. } = &mut *self.records.borrow_mut();
        let is_active = group + 1 == groups.len();
        let call = &mut groups[group].calls[call];
        call.period.ended = self.client.now();
        call.status = match reply {
            Reply::Success(_) => Status::Acknowledged,
            Reply::Refused(..) => Status::Refused,
            Reply::Unknown(_) => Status::Unknown,
        };
        if is_active && call.status == Status::Acknowledged {
            for Access { place, found, effect } in &call.accesses {
                last_seen[*place] = effect.apply(found.unwrap_or(last_seen[*place]));
            }
        }
    }

    /// Records the item on which the condition of `access` has failed as a read.
    fn record_failure(&self, group: usize, call: usize, access: Access, error: &Value) {
        let found = state(&error["Item"]);
        if access.found.is_none_or(|expected| expected == found) {
            self.client.report(Checker::DynamoDbTransactions, format!("{access:?} fails with {error}"));
        }
        let began = self.records.borrow().groups[group].calls[call].period.began;
        self.record_read(group, began, vec![Access::read(access.place, found)], Status::Acknowledged);
    }

    fn record_read(&self, group: usize, began: u64, accesses: Vec<Access>, status: Status) {
        let mut records = self.records.borrow_mut();
        if group + 1 == records.groups.len() {
            for access in &accesses {
                records.last_seen[access.place] = access.found.flatten();
            }
        }
        let period = Period { began, ended: self.client.now() };
        records.groups[group].calls.push(GroupCall { period, accesses, token: None, status });
    }
}

/// Returns the table and the key of an item.
fn item_request(group: usize, place: usize) -> Value {
    json!({"TableName": TABLES[place / 2], "Key": key(group * GROUP_ITEMS + place)})
}

/// Returns the kind and the parameters of an action of `TransactWriteItems`.
fn action(group: usize, Access { place, found, effect }: Access) -> (&'static str, Value) {
    let mut request = item_request(group, place);
    let kind = match effect {
        Effect::None => "ConditionCheck",
        Effect::Set(None) => "Delete",
        Effect::Set(Some(value)) => {
            request = json!({"TableName": request["TableName"], "Item": image(group * GROUP_ITEMS + place, value)});
            "Put"
        }
        Effect::Add(delta) => {
            request["UpdateExpression"] = "ADD n :delta".into();
            request["ExpressionAttributeValues"][":delta"] = number(delta);
            "Update"
        }
    };
    request["ReturnValuesOnConditionCheckFailure"] = "ALL_OLD".into();
    match found {
        Some(Some(value)) => {
            request["ConditionExpression"] = "n = :expected".into();
            request["ExpressionAttributeValues"][":expected"] = number(value);
        }
        Some(None) => request["ConditionExpression"] = "attribute_not_exists(p)".into(),
        None => {}
    }
    (kind, request)
}

/// Returns the stored images of a group's items. Like a backup, it ignores their intents.
async fn copy_images(store: SimItemStore, records: Rc<RefCell<Records>>, group: usize) -> Result<Value, Error> {
    if records.borrow().definitions.is_empty() {
        let names: [TableName; 2] = serde_json::from_value(json!(TABLES)).expect("the names are valid");
        let definitions = try_join_all(names.iter().map(|name| read_definition(&store, name))).await?;
        records.borrow_mut().definitions =
            definitions.into_iter().map(|definition| definition.expect("it was created")).collect();
    }
    let copy = async |place: usize| {
        let table = records.borrow().definitions[place / 2].clone();
        let ItemParameter(key) = serde_json::from_value(key(group * GROUP_ITEMS + place)).expect("the key is valid");
        let address = table.key_schema.encode_key(&key)?.address(table.storage());
        let stored = Snapshot::read(&store, &address).await;
        let stored = stored.map_err(|error| Error::new(ErrorKind::ServiceUnavailable, error.to_string()))?;
        let envelope = stored.value.as_ref().map(Envelope::decode).transpose()?.unwrap_or_default();
        Ok::<_, Error>(json!(envelope.content.image.as_deref()))
    };
    Ok(try_join_all((0..GROUP_ITEMS).map(copy)).await?.into())
}

/// Counts the records that never expire, which are those of committed transactions that are not finished.
async fn count_lasting_records(store: SimItemStore) -> Result<Value, Error> {
    let table = types::TableName::new(DYNAMODB_TRANSACTIONS_TABLE.into()).expect("the name is valid");
    let mut walk = TableWalk::new(&store, &table);
    let mut count = 0;
    while let Some(records) = walk.next_batch().await? {
        let versions = records.iter().flat_map(|(_, record)| &record.versions);
        count += versions.filter(|version| version.lifetime.expires_at == Expiry::NEVER).count();
    }
    Ok(count.into())
}
