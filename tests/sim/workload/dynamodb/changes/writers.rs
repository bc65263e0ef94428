//! The clients that write items, alone, in batches and in transactions.

use quorate_dynamodb::{ErrorKind, Operation};
use serde_json::{Value, json};

use super::super::client::{Reply, UNSETTLED, is_unprocessed, key, number};
use super::indexes::INDEX_PARTITIONS;
use super::{TABLE, User, encode_image, parse_image};
use crate::checkers::dynamodb::{NEVER, Period};
use crate::checkers::dynamodb_writes::{Image, Outcome, Write};
use crate::checkers::violation::Checker;
use crate::event::MS;
use crate::node::WALL_START_MS;

/// The longest TTL of an item that expires during the run.
pub(super) const SHORT_TTL_SECONDS_MAX: u64 = 2;
/// The TTL of an item that only a wrong clock shows as expired.
const LONG_TTL_SECONDS: u64 = 1_800;

/// A write that was recorded and is about to be sent.
#[derive(Clone, Copy)]
struct OpenWrite {
    item: usize,
    /// The index among the writes of the item.
    index: usize,
    image: Option<Image>,
}

impl OpenWrite {
    /// Returns the parameters that all operations have for this write.
    fn parameters(self) -> Value {
        match &self.image {
            Some(image) => json!({"Item": encode_image(self.item, image)}),
            None => json!({"Key": key(self.item)}),
        }
    }
}

impl User {
    /// Writes items forever.
    pub(super) async fn write_items(&mut self) {
        loop {
            if self.client.rng.chance(self.options.transactions) {
                self.write_several(Operation::TransactWriteItems).await;
            } else {
                match self.client.rng.below(8) {
                    0 => self.write_several(Operation::BatchWriteItem).await,
                    1 | 2 => self.repeat_put().await,
                    _ => self.write_one().await,
                }
            }
            self.sleep_up_to(self.options.think_ms).await;
        }
    }

    async fn write_one(&mut self) {
        let item = self.choose_item();
        let write = self.begin_write(item);
        let mut request = write.parameters();
        request["TableName"] = TABLE.into();
        request["ReturnValues"] = "ALL_OLD".into();
        let operation = if write.image.is_some() { Operation::PutItem } else { Operation::DeleteItem };
        let began = self.client.now();
        let reply = self.client.send_write(operation, &request, &[ErrorKind::TransactionConflict]).await;
        self.end_write(write, &reply);
        if let Reply::Success(response) = reply {
            let old = parse_image(&response["Attributes"]);
            self.check_read(began, item, old);
            let removed = old.filter(|_| write.image.is_none()).map(|old| old.value);
            self.records.borrow_mut().writes.items[item][write.index].removed = removed;
        }
    }

    async fn write_several(&mut self, operation: Operation) {
        let mut items = vec![self.choose_item(), self.choose_item()];
        items.dedup();
        let writes: Vec<_> = items.into_iter().map(|item| self.begin_write(item)).collect();
        let is_batch = operation == Operation::BatchWriteItem;
        // A page tells by the clocks which rows may have been written during it.
        let has_good_clocks = self.options.wrong_clock_ms == 0 && self.options.clock_error_ms < 1_000;
        if let (false, true, [left, right]) = (is_batch, has_good_clocks, &writes[..]) {
            self.records.borrow_mut().writes.transactions.push([left, right].map(|write| (write.item, write.index)));
        }
        let element = |write: &OpenWrite| {
            let kind = if write.image.is_some() { "Put" } else { "Delete" };
            let mut parameters = write.parameters();
            if is_batch {
                return json!({format!("{kind}Request"): parameters});
            }
            parameters["TableName"] = TABLE.into();
            json!({kind: parameters})
        };
        let elements: Vec<_> = writes.iter().map(element).collect();
        let request =
            if is_batch { json!({"RequestItems": {TABLE: elements}}) } else { json!({"TransactItems": elements}) };
        let expected = [ErrorKind::TransactionConflict, ErrorKind::TransactionCanceled];
        let reply = self.client.send(operation, &request, &expected).await;
        let refused = Reply::Refused(ErrorKind::Throttling, Value::Null);
        for write in writes {
            self.end_write(write, if is_unprocessed(&reply, TABLE, write.item) { &refused } else { &reply });
        }
    }

    /// Repeats the last put of an item, preferably one whose outcome is unknown.
    ///
    /// The condition keeps the request from changing anything. Its success acknowledges the original put.
    async fn repeat_put(&mut self) {
        let last_puts = |wanted| -> Vec<_> {
            let records = self.records.borrow();
            let last_put = |(item, writes): (usize, &Vec<Write>)| {
                let last = writes.last().filter(|last| last.outcome == wanted && last.image.is_some())?;
                Some(OpenWrite { item, index: writes.len() - 1, image: last.image })
            };
            records.writes.items.iter().enumerate().filter_map(last_put).collect()
        };
        let mut candidates = last_puts(Outcome::Unknown);
        candidates.extend(last_puts(Outcome::Acknowledged).pop());
        let chosen = self.client.rng.index(candidates.len().max(1));
        let Some(write @ OpenWrite { image: Some(image), .. }) = candidates.get(chosen).copied() else { return };
        let mut request = write.parameters();
        request["ConditionExpression"] = "n = :n".into();
        request["ExpressionAttributeValues"] = json!({":n": number(image.value)});
        let expected = [ErrorKind::ConditionalCheckFailed, ErrorKind::TransactionConflict];
        if let Some(response) = self.call(Operation::PutItem, request, &expected).await {
            self.end_write(write, &Reply::Success(response));
        }
    }

    /// Returns one of the newest items, or a new one.
    fn choose_item(&mut self) -> usize {
        let items = &mut self.records.borrow_mut().writes.items;
        if items.len() < self.options.active_items || self.client.rng.chance(self.options.new_items) {
            items.push(Vec::new());
            return items.len() - 1;
        }
        items.len() - 1 - self.client.rng.index(self.options.active_items)
    }

    /// Records a delete, or a put of a new value, with an unknown outcome.
    fn begin_write(&mut self, item: usize) -> OpenWrite {
        let began = self.client.now();
        let rng = &mut self.client.rng;
        let records = &mut *self.records.borrow_mut();
        let writes = &mut records.writes.items[item];
        records.last_value += 1;
        let index_key = match writes.last().and_then(|last| last.image) {
            Some(last) if rng.chance(self.options.same_keys) => last.index_key,
            _ => rng.chance(850_000).then(|| (rng.below(INDEX_PARTITIONS), u64::from(rng.chance(200_000)))),
        };
        let ttl = if rng.chance(250_000) { LONG_TTL_SECONDS } else { rng.between(0, SHORT_TTL_SECONDS_MAX) };
        let now = (WALL_START_MS.cast_unsigned() + began / MS) / 1_000;
        let expires_at = rng.chance(self.options.expiring).then_some(now + ttl);
        let is_delete = !writes.is_empty() && rng.chance(self.options.deletes);
        let image = (!is_delete).then_some(Image { value: records.last_value, index_key, expires_at });
        writes.push(Write { period: Period { began, ended: NEVER }, image, removed: None, outcome: Outcome::Unknown });
        OpenWrite { item, index: writes.len() - 1, image }
    }

    /// Records the response to a write or to its repetition, in whichever order they arrive.
    fn end_write(&self, open: OpenWrite, reply: &Reply) {
        let write = &mut self.records.borrow_mut().writes.items[open.item][open.index];
        match (write.outcome, reply) {
            // I30 and I31 promise of such a write only what they do of one whose outcome is unknown.
            (Outcome::Unknown, Reply::Success(response)) if response[UNSETTLED] == true => {
                write.period.ended = self.client.now();
            }
            (Outcome::Unknown, Reply::Success(_)) => {
                self.client.stats().writes += 1;
                write.outcome = Outcome::Acknowledged;
                write.period.ended = self.client.now();
            }
            (Outcome::Unknown, Reply::Refused(..)) => {
                self.client.stats().refused_writes += 1;
                write.outcome = Outcome::Refused;
                write.period.ended = self.client.now();
            }
            (Outcome::Unknown, Reply::Unknown(ended)) => {
                self.client.stats().unknown_writes += 1;
                write.period.ended = *ended;
            }
            (Outcome::Acknowledged, Reply::Refused(..)) | (Outcome::Refused, Reply::Success(_)) => {
                self.client.report(Checker::DynamoDbItems, format!("{write:?} is refused, but has taken effect"));
            }
            _ => {}
        }
    }
}
