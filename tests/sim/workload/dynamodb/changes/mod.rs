//! The scenarios of indexes, TTL and streams, all of which follow the changes of one table.
//!
//! An item has the unique value `n`, and may have the index key `g` and `h` and the TTL attribute `ttl`. All indexes
//! have that key. The writers compete for the newest items, so older ones stay as their last write has left them, and
//! no later write repairs them before a reader looks.

mod indexes;
pub(crate) mod options;
mod streams;
mod writers;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt as _;
use quorate_dynamodb::{ErrorKind, Operation};
use quorate_model::item_store::ItemStore as _;
use serde_json::{Value, json};

use self::indexes::KnownIndex;
use self::options::{ChangeOptions, Lifetime};
use self::streams::{Cursor, KnownStream};
use super::client::{Client, PARTITION_KEYS, Reply, create_table, key, number, parse_number};
use super::{Scenario, Task};
use crate::checkers::dynamodb::Period;
use crate::checkers::dynamodb_writes::{Contents, Image, WriteHistory};
use crate::checkers::violation::Checker;
use crate::cluster::SimCluster;
use crate::event::MS;

/// The name of the table.
const TABLE: &str = "changes";
/// The number of clients that do not write items.
const FIRST_WRITER: u16 = 8;
/// The number of clients that try to create the table, so that one stalled request does not hold up the load.
const CREATORS: u16 = 3;
/// The number of tries, a second apart, after which the final audit gives up on a step.
const AUDIT_TRIES_MAX: u32 = 60;

/// The scenario.
pub(super) struct Changes(Rc<RefCell<Records>>);

impl Changes {
    pub(super) fn new(options: &ChangeOptions) -> Self {
        let writes = WriteHistory { clock_error: options.clock_error_ms * MS, ..WriteHistory::default() };
        Self(Rc::new(RefCell::new(Records { writes, ..Records::default() })))
    }

    fn user(&self, client: Client) -> User {
        User { options: client.options.changes, client, records: self.0.clone() }
    }
}

impl Scenario for Changes {
    fn client(&self, index: u16, client: Client) -> Task {
        self.user(client).run(index).boxed_local()
    }

    fn audit(&self, client: Client) -> Task {
        let mut user = self.user(client);
        async move { _ = user.audit().await }.boxed_local()
    }

    fn check(&self, sim: &mut SimCluster) {
        if let Err(problem) = self.0.borrow().check_streams() {
            sim.report_violation(Checker::DynamoDbStreams, problem);
        }
    }
}

/// The state that all clients share.
#[derive(Default)]
struct Records {
    writes: WriteHistory,
    last_value: u64,
    /// Whether a response has shown that the table exists.
    is_created: bool,
    /// The indexes that were seen to be active, by name.
    indexes: BTreeMap<String, KnownIndex>,
    /// The streams, oldest first.
    streams: Vec<KnownStream>,
    /// The position of each consumer, by client.
    cursors: BTreeMap<u16, Cursor>,
}

impl Records {
    fn check_streams(&self) -> Result<(), String> {
        self.streams.iter().enumerate().try_for_each(|(index, stream)| {
            stream.history.check(&self.writes).map_err(|problem| format!("stream {index}: {problem}"))
        })
    }
}

/// One client of the scenario.
struct User {
    client: Client,
    options: ChangeOptions,
    records: Rc<RefCell<Records>>,
}

impl User {
    /// Plays the role of the client `index`.
    async fn run(mut self, index: u16) {
        if index < CREATORS {
            self.client.ensure_table(&self.table_request()).await;
            self.records.borrow_mut().is_created = true;
        }
        while !self.records.borrow().is_created {
            self.client.pause().await;
        }
        let has_indexes = self.options.indexes != Lifetime::Never;
        let has_streams = self.options.streams != Lifetime::Never;
        match index {
            0 if has_indexes => self.manage_indexes().await,
            1 => {
                while self.options.expiring > 0 && self.enable_ttl().await.is_none() {
                    self.client.pause().await;
                }
                self.manage_streams().await;
            }
            2 if self.options.verify_ms > 0 => loop {
                self.sleep_up_to(self.options.verify_ms).await;
                self.verify().await;
            },
            3 | 4 if has_indexes => self.read_indexes().await,
            5..FIRST_WRITER if has_streams => self.consume(index).await,
            FIRST_WRITER.. => self.write_items().await,
            _ => {}
        }
    }

    fn table_request(&self) -> Value {
        let mut request = create_table(TABLE);
        if self.options.indexes == Lifetime::Always {
            indexes::add_to_table(&mut request);
        }
        if self.options.streams == Lifetime::Always {
            request["StreamSpecification"] = streams::specification(true);
        }
        request
    }

    /// Waits for the background work, and compares the streams and the indexes with the table.
    async fn audit(&mut self) -> Option<()> {
        if !self.records.borrow().is_created {
            return None;
        }
        if self.options.expiring > 0 {
            self.retry(Checker::Termination, async |user| user.enable_ttl().await.ok_or("cannot enable TTL")).await?;
        }
        // Once the items that expire soon are gone, the table no longer changes.
        let table = self.retry(Checker::DynamoDbTtl, Self::read_final_table).await?;
        self.audit_streams(&table).await?;
        self.audit_indexes(&table).await
    }

    /// Repeats a step of the audit until it succeeds. Reports its last error if it never does.
    async fn retry<T, E: Into<String>>(
        &mut self,
        checker: Checker,
        step: impl AsyncFn(&mut Self) -> Result<T, E>,
    ) -> Option<T> {
        let mut problem = String::new();
        for _ in 0..AUDIT_TRIES_MAX {
            match step(self).await {
                Ok(result) => return Some(result),
                Err(error) => problem = error.into(),
            }
            self.client.clock.sleep(Duration::from_secs(1)).await;
        }
        self.client.report(checker, format!("long after all faults were healed: {problem}"));
        None
    }

    async fn enable_ttl(&mut self) -> Option<()> {
        let specification = json!({"Enabled": true, "AttributeName": "ttl"});
        let request = json!({"TableName": TABLE, "TimeToLiveSpecification": specification});
        // The request is invalid if an earlier one has taken effect.
        let reply = self.client.send(Operation::UpdateTimeToLive, &request, &[ErrorKind::Validation]).await;
        matches!(reply, Reply::Success(_) | Reply::Refused(ErrorKind::Validation, _)).then_some(())
    }

    async fn read_final_table(&mut self) -> Result<Contents, String> {
        let began = self.client.now();
        let items = self.list(Operation::Scan, json!({}), &[]).await.map_err(|_| "cannot scan the table")?;
        let table = Contents::from_iter(items);
        let count = self.records.borrow().writes.items.len();
        (0..count).for_each(|item| self.check_read(began, item, table.get(&item).copied()));
        let soon = self.client.now() + writers::SHORT_TTL_SECONDS_MAX * 1_000 * MS;
        match table.iter().find(|(_, image)| self.records.borrow().writes.may_expire(image, soon)) {
            Some((item, image)) => Err(format!("item {item} has not expired: {image:?}")),
            None => Ok(table),
        }
    }

    /// Reads all pages of a query or a scan, and checks each item that they show.
    async fn list(
        &mut self,
        operation: Operation,
        mut request: Value,
        expected: &[ErrorKind],
    ) -> Result<Vec<(usize, Image)>, Reply> {
        let mut shown = Vec::new();
        request["TableName"] = TABLE.into();
        loop {
            request["Limit"] = self.client.rng.pick(&[1, 3, 100, 100]).into();
            let began = self.client.now();
            let mut page = match self.client.send(operation, &request, expected).await {
                Reply::Success(page) => page,
                other => return Err(other),
            };
            let first = shown.len();
            for item in page["Items"].as_array().expect("a page lists its items") {
                let number = parse_number(&item["s"]);
                self.check_read(began, number, parse_image(item));
                shown.extend(parse_image(item).map(|image| (number, image)));
            }
            self.check_page(began, &request, &page["LastEvaluatedKey"], &shown[first..]);
            request["ExclusiveStartKey"] = page["LastEvaluatedKey"].take();
            if request["ExclusiveStartKey"].is_null() {
                self.client.stats().listings += 1;
                return Ok(shown);
            }
        }
    }

    /// Checks the items of the page that answers `request`, and that ends at the key `last`.
    fn check_page(&self, began: u64, request: &Value, last: &Value, shown: &[(usize, Image)]) {
        let records = self.records.borrow();
        let index = request["IndexName"].as_str();
        let (checker, sort_name) =
            if index.is_some() { (Checker::DynamoDbIndexes, "h") } else { (Checker::DynamoDbItems, "s") };
        let mut bounds = [&request["ExclusiveStartKey"], last]
            .map(|key| (!key.is_null()).then(|| parse_number::<u64>(&key[sort_name])));
        if request["ScanIndexForward"] == false {
            bounds.reverse();
        }
        let operand = request["ExpressionAttributeValues"].get(":g");
        // The order of a scan is unknown.
        if operand.is_none() && bounds != [None; 2] || index.is_some_and(|name| records.indexes[name].may_be_deleted) {
            return;
        }
        let place = |item: usize, image: &Image| {
            let (partition, sort) =
                if index.is_some() { image.index_key? } else { ((item % PARTITION_KEYS) as u64, item as u64) };
            let value = if index.is_some() { number(partition) } else { key(item)["p"].take() };
            let is_within = bounds[0].is_none_or(|low| low < sort) && bounds[1].is_none_or(|high| sort < high);
            (is_within && operand.is_none_or(|operand| *operand == value)).then_some((partition, sort))
        };
        if let Err(problem) = records.writes.check_page(self.period_from(began), place, shown) {
            self.client.report(checker, format!("{request}: {problem}"));
        }
    }

    /// Checks the state of an item in the response to a request that began at `began`.
    fn check_read(&self, began: u64, item: usize, shown: Option<Image>) {
        if let Err(problem) = self.records.borrow().writes.check_read(self.period_from(began), item, shown) {
            let checker = match shown {
                None if self.options.expiring > 0 => Checker::DynamoDbTtl,
                _ if self.options.indexes != Lifetime::Never => Checker::DynamoDbIndexes,
                _ => Checker::DynamoDbItems,
            };
            self.client.report(checker, problem);
        }
    }

    /// Sends a request that names the table, and returns its response if it has succeeded.
    async fn call(&mut self, operation: Operation, mut request: Value, expected: &[ErrorKind]) -> Option<Value> {
        request["TableName"] = TABLE.into();
        let Reply::Success(response) = self.client.send(operation, &request, expected).await else { return None };
        Some(response)
    }

    async fn describe_table(&mut self) -> Option<Value> {
        Some(self.call(Operation::DescribeTable, json!({}), &[]).await?["Table"].take())
    }

    async fn sleep_up_to(&mut self, ms: u64) {
        self.client.clock.sleep(Duration::from_millis(self.client.rng.between(0, ms))).await;
        self.client.pause().await;
    }

    fn period_from(&self, began: u64) -> Period {
        Period { began, ended: self.client.now() }
    }
}

/// Returns the JSON of an item. If the image has no TTL, the attribute is absent or malformed.
fn encode_image(item: usize, image: &Image) -> Value {
    let mut json = key(item);
    json["n"] = number(image.value);
    if let Some((partition, sort)) = image.index_key {
        json["g"] = number(partition);
        json["h"] = number(sort);
    }
    match (image.expires_at, image.value % 4) {
        (Some(seconds), _) => json["ttl"] = number(seconds),
        (None, 0) => json["ttl"] = json!({"S": "1699999999"}),
        // This time is more than five years past.
        (None, 1) => json["ttl"] = number(0),
        (None, _) => {}
    }
    json
}

/// Returns the image of an item in a response, which is null if the item is absent.
fn parse_image(item: &Value) -> Option<Image> {
    let attribute = |name: &str| item[name].get("N").map(|_| parse_number::<u64>(&item[name]));
    (!item.is_null()).then(|| Image {
        value: parse_number(&item["n"]),
        index_key: attribute("g").zip(attribute("h")),
        expires_at: attribute("ttl").filter(|seconds| *seconds > 0),
    })
}
