//! The clients that create, read, verify and delete indexes.

use std::time::Duration;

use futures_util::FutureExt as _;
use quorate_dynamodb::queries::TableWalk;
use quorate_dynamodb::sweeper::{Findings, verify};
use quorate_dynamodb::tables::read_definition;
use quorate_dynamodb::{ErrorKind, Operation};
use quorate_model::item_store::ItemStore as _;
use serde_json::{Value, json};

use super::super::client::{PARTITION_KEYS, Reply, key, number};
use super::super::frontend::Job;
use super::options::Lifetime;
use super::{TABLE, User};
use crate::checkers::dynamodb_writes::{Contents, Image};
use crate::checkers::violation::Checker;

/// The number of values of an index's partition key.
pub(super) const INDEX_PARTITIONS: u64 = 2;
/// The number of indexes at which the oldest is deleted.
const INDEXES_MAX: usize = 3;
/// The index that the table is created with.
const FIRST_INDEX: &str = "first";

/// An index that was seen to be active.
#[derive(Clone, Copy)]
pub(super) struct KnownIndex {
    /// The time from which every new write maintains the index, at the latest.
    complete_from: u64,
    /// Whether a request to delete the index was sent.
    pub(super) may_be_deleted: bool,
}

/// Adds an index to a `CreateTable` request.
pub(super) fn add_to_table(request: &mut Value) {
    request["GlobalSecondaryIndexes"] = json!([definition(FIRST_INDEX)]);
    request["AttributeDefinitions"].as_array_mut().expect("a table has a key").extend(attributes());
}

fn attributes() -> [Value; 2] {
    ["g", "h"].map(|name| json!({"AttributeName": name, "AttributeType": "N"}))
}

fn definition(name: &str) -> Value {
    json!({
        "IndexName": name,
        "KeySchema": [{"AttributeName": "g", "KeyType": "HASH"}, {"AttributeName": "h", "KeyType": "RANGE"}],
        "Projection": {"ProjectionType": "ALL"},
    })
}

impl User {
    /// Notes the table's indexes, and creates and deletes them forever if they are to change.
    pub(super) async fn manage_indexes(&mut self) {
        if let Some(start_ms) = self.options.late_index_ms {
            self.client.clock.sleep(Duration::from_millis(start_ms)).await;
        }
        for number in 0_u32.. {
            self.client.pause().await;
            let Ok(names) = self.active_indexes().await else { continue };
            if self.options.indexes == Lifetime::Always || self.options.late_index_ms.is_some() && !names.is_empty() {
                return;
            }
            let request = match &names[..] {
                [oldest, ..] if names.len() >= INDEXES_MAX => {
                    self.records
                        .borrow_mut()
                        .indexes
                        .entry(oldest.clone())
                        .and_modify(|index| index.may_be_deleted = true);
                    json!({"GlobalSecondaryIndexUpdates": [{"Delete": {"IndexName": oldest}}]})
                }
                _ => json!({
                    "AttributeDefinitions": attributes(),
                    "GlobalSecondaryIndexUpdates": [{"Create": definition(&format!("index-{number:05}"))}],
                }),
            };
            // An earlier request with an unknown outcome may take effect first.
            let expected = [ErrorKind::ResourceNotFound, ErrorKind::LimitExceeded];
            if self.call(Operation::UpdateTable, request, &expected).await.is_some() {
                self.client.stats().table_changes += 1;
            }
        }
    }

    /// Returns the names of all indexes, oldest first, if all are active.
    async fn active_indexes(&mut self) -> Result<Vec<String>, String> {
        let table = self.describe_table().await.ok_or("cannot describe the table")?;
        let mut names = Vec::new();
        for index in table["GlobalSecondaryIndexes"].as_array().into_iter().flatten() {
            let name = index["IndexName"].as_str().expect("an index has a name").to_owned();
            if index["IndexStatus"] != "ACTIVE" {
                return Err(format!("the index {name} is {}", index["IndexStatus"]));
            }
            let is_complete = name == FIRST_INDEX || self.options.late_index_ms.is_some();
            let complete_from = if is_complete { 0 } else { self.client.now() };
            let new = KnownIndex { complete_from, may_be_deleted: false };
            self.records.borrow_mut().indexes.entry(name.clone()).or_insert(new);
            names.push(name);
        }
        names.sort();
        Ok(names)
    }

    /// Queries and scans the indexes, and queries the table, forever.
    pub(super) async fn read_indexes(&mut self) {
        loop {
            self.sleep_up_to(self.options.think_ms).await;
            let age = self.client.rng.pick(&[0, 0, 1]);
            let Some(name) = self.records.borrow().indexes.keys().nth_back(age).cloned() else { continue };
            let partition = self.client.rng.chance(850_000).then(|| self.client.rng.below(INDEX_PARTITIONS));
            self.list_index(&name, partition).await;
            if self.options.transactions > 0 {
                let values = json!({":g": key(self.client.rng.index(PARTITION_KEYS))["p"]});
                let request = json!({"KeyConditionExpression": "p = :g", "ExpressionAttributeValues": values});
                _ = self.list(Operation::Query, request, &[]).await;
            }
        }
    }

    /// Queries one partition of an index, or scans all of it.
    async fn list_index(&mut self, name: &str, partition: Option<u64>) -> Option<Vec<(usize, Image)>> {
        let is_backward = partition.is_some() && self.client.rng.chance(300_000);
        let mut request = json!({"IndexName": name});
        if let Some(partition) = partition {
            request["KeyConditionExpression"] = "g = :g".into();
            request["ExpressionAttributeValues"] = json!({":g": number(partition)});
            request["ScanIndexForward"] = (!is_backward).into();
        }
        let operation = if partition.is_some() { Operation::Query } else { Operation::Scan };
        let began = self.client.now();
        let result = self.list(operation, request, &[ErrorKind::Validation]).await;
        let records = self.records.borrow();
        // The writes on nodes that know of the deletion no longer maintain the index.
        let is_maintained = !records.indexes[name].may_be_deleted;
        let (shown, verdict) = match result {
            Ok(mut shown) => {
                if is_backward {
                    shown.reverse();
                }
                self.client.stats().index_listings += 1;
                let verdict = records.writes.check_index_listing(self.period_from(began), partition, &shown);
                (Some(shown), verdict)
            }
            Err(Reply::Refused(ErrorKind::Validation, error)) => (None, Err(format!("was active, but: {error}"))),
            Err(_) => return None,
        };
        if let (Err(problem), true) = (verdict, is_maintained) {
            self.client.report(Checker::DynamoDbIndexes, format!("index {name}: {problem}"));
        }
        shown
    }

    /// Runs a verify pass on a random node. Returns whether it has found nothing to repair.
    pub(super) async fn verify(&mut self) -> bool {
        let job: Job = Box::new(|_, store| {
            async move {
                let Findings { missing_entries, dead_entries, undecodable_items, unchecked } =
                    verify(&store, &TABLE.parse()?, &mut |_| {}).await?.findings;
                Ok(json!({"missing": missing_entries, "dead": dead_entries, "failed": undecodable_items + unchecked}))
            }
            .boxed_local()
        });
        let Reply::Success(findings) = self.client.run(job).await else { return false };
        self.client.stats().dead_entries += findings["dead"].as_u64().unwrap_or_default();
        // Only a backfill can miss a write, and the pass would hide any other loss of an entry.
        if findings["missing"] != 0 && self.options.indexes == Lifetime::Always {
            self.client.report(Checker::DynamoDbIndexes, format!("a verify pass finds {findings}"));
        }
        findings == json!({"missing": 0, "dead": 0, "failed": 0})
    }

    /// Runs a verify pass, and checks that it finds nothing and that each index stores exactly `expected` entries.
    async fn check_entries(&mut self, expected: usize) -> Result<(), String> {
        let job: Job = Box::new(|_, store| {
            async move {
                let mut counts = Vec::new();
                for index in read_definition(&store, &TABLE.parse()?).await?.expect("the table exists").indexes {
                    let mut walk = TableWalk::new(&store, index.id.storage());
                    let mut count = 0;
                    while let Some(entries) = walk.next_batch().await? {
                        count += entries.len();
                    }
                    counts.push(count);
                }
                Ok(counts.into())
            }
            .boxed_local()
        });
        if !self.verify().await {
            return Err("a verify pass fails or repairs something".to_owned());
        }
        match self.client.run(job).await {
            Reply::Success(Value::Array(counts)) if counts.iter().all(|count| *count == expected) => Ok(()),
            counts => Err(format!("{expected} items have an index key, but the numbers of entries are {counts:?}")),
        }
    }

    /// Compares each index with `table`, before and after it was verified.
    pub(super) async fn audit_indexes(&mut self, table: &Contents) -> Option<()> {
        let names = self.retry(Checker::Termination, Self::active_indexes).await?;
        // No request to delete an index is in flight any more.
        self.records.borrow_mut().indexes.values_mut().for_each(|index| index.may_be_deleted = false);
        for name in &names {
            let complete_from = self.records.borrow().indexes[name].complete_from;
            self.compare_index(name, table, complete_from).await?;
        }
        if !names.is_empty() {
            let expected = table.values().filter(|image| image.index_key.is_some()).count();
            self.retry(Checker::DynamoDbIndexes, async |user| user.check_entries(expected).await).await?;
        }
        for name in &names {
            self.compare_index(name, table, 0).await?;
        }
        Some(())
    }

    async fn compare_index(&mut self, name: &str, table: &Contents, complete_from: u64) -> Option<()> {
        let scan = async |user: &mut Self| user.list_index(name, None).await.ok_or("cannot scan an index");
        let index = Contents::from_iter(self.retry(Checker::Termination, scan).await?);
        let verdict = self.records.borrow().writes.check_index_equals(&index, table, complete_from);
        verdict.map_err(|problem| self.client.report(Checker::DynamoDbIndexes, format!("index {name}: {problem}"))).ok()
    }
}
