//! The clients that enable, disable and consume streams.

use quorate_dynamodb::{ErrorKind, Operation};
use serde_json::{Value, json};

use super::super::client::{Reply, parse_number};
use super::options::Lifetime;
use super::{FIRST_WRITER, User, parse_image};
use crate::checkers::dynamodb::NEVER;
use crate::checkers::dynamodb_streams::{Reading, Record, StreamHistory};
use crate::checkers::dynamodb_writes::Contents;
use crate::checkers::violation::Checker;
use crate::event::MS;

/// The time after which all nodes use a definition that `DescribeTable` has shown.
const LEASE_NS: u64 = 250 * MS;

/// A stream whose shards a client has learned.
pub(super) struct KnownStream {
    arn: String,
    shard_ids: Vec<Value>,
    pub(super) history: StreamHistory,
}

/// The position of a consumer.
#[derive(Clone)]
pub(super) struct Cursor {
    stream: usize,
    /// The index of the reading in the history of the stream.
    reading: usize,
    iterator: Value,
}

/// The place at which a consumer starts.
#[derive(Clone, Copy)]
enum Start {
    TrimHorizon,
    Latest,
    /// After a record that arrived at this time.
    After(u64, Record),
}

/// The result of one `GetRecords`.
#[derive(PartialEq, Eq)]
enum Page {
    Records,
    /// The consumer has caught up.
    Empty,
    /// The shard is closed, or the position was trimmed.
    Last,
    Failed,
}

pub(super) fn specification(is_enabled: bool) -> Value {
    match is_enabled {
        true => json!({"StreamEnabled": true, "StreamViewType": "NEW_AND_OLD_IMAGES"}),
        false => json!({"StreamEnabled": false}),
    }
}

impl User {
    /// Notes the table's streams, and enables and disables them forever if they are to change.
    pub(super) async fn manage_streams(&mut self) {
        while self.options.streams != Lifetime::Never {
            self.client.pause().await;
            let Some(is_enabled) = self.note_stream().await else { continue };
            if self.options.streams == Lifetime::Always {
                return;
            }
            self.sleep_up_to(if is_enabled { 4_000 } else { 300 }).await;
            if let Some(stream) = self.records.borrow_mut().streams.last_mut() {
                stream.history.disabled_at = stream.history.disabled_at.min(self.client.now());
            }
            // An earlier request with an unknown outcome may take effect first, and a table keeps only a few streams.
            let expected = [ErrorKind::Validation, ErrorKind::ResourceInUse, ErrorKind::LimitExceeded];
            let request = json!({"StreamSpecification": specification(!is_enabled)});
            let Some(response) = self.call(Operation::UpdateTable, request, &expected).await else { continue };
            self.client.stats().table_changes += 1;
            self.add_stream(&response["TableDescription"]["LatestStreamArn"], self.client.now()).await;
        }
    }

    /// Adds the table's stream to the known ones. Returns whether one is enabled.
    async fn note_stream(&mut self) -> Option<bool> {
        let table = self.describe_table().await?;
        let is_enabled = table["StreamSpecification"]["StreamEnabled"] == true;
        if is_enabled {
            let enabled_at = if self.options.streams == Lifetime::Always { 0 } else { self.client.now() + LEASE_NS };
            self.add_stream(&table["LatestStreamArn"], enabled_at).await?;
        }
        Some(is_enabled)
    }

    async fn add_stream(&mut self, arn: &Value, enabled_at: u64) -> Option<()> {
        let arn = arn.as_str()?.to_owned();
        if self.records.borrow().streams.iter().any(|stream| stream.arn == arn) {
            return Some(());
        }
        let reply = self.client.send(Operation::DescribeStream, &json!({"StreamArn": arn}), &[]).await;
        let Reply::Success(response) = reply else { return None };
        let shards = response["StreamDescription"]["Shards"].as_array().expect("a stream has shards");
        let shard_ids = shards.iter().map(|shard| shard["ShardId"].clone()).collect();
        let history = StreamHistory { shards: shards.len(), enabled_at, disabled_at: NEVER, readings: Vec::new() };
        self.records.borrow_mut().streams.push(KnownStream { arn, shard_ids, history });
        Some(())
    }

    /// Reads shards forever. The last consumer is slow and often moves elsewhere; the others each follow one shard.
    pub(super) async fn consume(&mut self, consumer: u16) {
        let is_slow = consumer + 1 == FIRST_WRITER;
        loop {
            self.sleep_up_to(if is_slow { 500 } else { 0 }).await;
            let cursor = self.records.borrow().cursors.get(&consumer).cloned();
            let next = match cursor {
                Some(mut cursor) if !(is_slow && self.client.rng.chance(200_000)) => {
                    (self.read_page(&mut cursor).await != Page::Last).then_some(cursor)
                }
                _ => self.choose_cursor((!is_slow).then_some(consumer)).await,
            };
            let cursors = &mut self.records.borrow_mut().cursors;
            cursors.remove(&consumer);
            cursors.extend(next.map(|cursor| (consumer, cursor)));
        }
    }

    /// Starts a reading of the newest stream: in the shard of `follower`, or else anywhere.
    async fn choose_cursor(&mut self, follower: Option<u16>) -> Option<Cursor> {
        let (stream, shard, start) = {
            let rng = &mut self.client.rng;
            let streams = &self.records.borrow().streams;
            let history = &streams.last()?.history;
            let shard = follower.map_or_else(|| rng.index(history.shards), usize::from) % history.shards;
            let readings = history.readings.iter().filter(|reading| reading.shard == shard);
            let seen: Vec<_> = readings.flat_map(|reading| &reading.records).collect();
            let start = match (follower, rng.below(4), seen.get(rng.index(seen.len().max(1)))) {
                (None, 0, _) => Start::Latest,
                (None, 1 | 2, Some((arrival, record))) => Start::After(*arrival, *record),
                _ => Start::TrimHorizon,
            };
            (streams.len() - 1, shard, start)
        };
        self.open_cursor(stream, shard, start).await
    }

    async fn open_cursor(&mut self, stream: usize, shard: usize, start: Start) -> Option<Cursor> {
        let mut request = {
            let stream = &self.records.borrow().streams[stream];
            json!({"StreamArn": stream.arn, "ShardId": stream.shard_ids[shard]})
        };
        let mut reading = Reading { shard, complete_from: NEVER, records: Vec::new(), ends: Vec::new() };
        request["ShardIteratorType"] = match start {
            Start::TrimHorizon => "TRIM_HORIZON",
            Start::Latest => "LATEST",
            Start::After(arrival, record) => {
                request["SequenceNumber"] = format!("{:021}", record.sequence).into();
                reading.records.push((arrival, record));
                "AFTER_SEQUENCE_NUMBER"
            }
        }
        .into();
        let reply = self.client.send(Operation::GetShardIterator, &request, &self.consumer_errors()).await;
        let Reply::Success(mut response) = reply else { return None };
        reading.complete_from = match start {
            Start::TrimHorizon if self.options.is_trimmed() => NEVER,
            Start::TrimHorizon => 0,
            Start::Latest => self.client.now(),
            Start::After(arrival, _) => arrival,
        };
        let readings = &mut self.records.borrow_mut().streams[stream].history.readings;
        readings.push(reading);
        Some(Cursor { stream, reading: readings.len() - 1, iterator: response["ShardIterator"].take() })
    }

    /// Returns the errors that the options allow a consumer to get.
    fn consumer_errors(&self) -> Vec<ErrorKind> {
        let errors = [
            (ErrorKind::TrimmedDataAccess, self.options.is_trimmed()),
            (ErrorKind::ResourceNotFound, self.options.streams == Lifetime::Changing),
            (ErrorKind::ExpiredIterator, self.options.wrong_clock_ms > 0),
        ];
        errors.into_iter().filter_map(|(kind, is_possible)| is_possible.then_some(kind)).collect()
    }

    async fn read_page(&mut self, cursor: &mut Cursor) -> Page {
        let request = json!({"ShardIterator": cursor.iterator, "Limit": self.client.rng.pick(&[1, 3, 100, 100])});
        let began = self.client.now();
        let mut page = match self.client.send(Operation::GetRecords, &request, &self.consumer_errors()).await {
            Reply::Success(page) => page,
            Reply::Refused(ErrorKind::TrimmedDataAccess | ErrorKind::ResourceNotFound, _) => {
                self.client.stats().trimmed_reads += 1;
                return Page::Last;
            }
            _ => return Page::Failed,
        };
        let now = self.client.now();
        let reading = &mut self.records.borrow_mut().streams[cursor.stream].history.readings[cursor.reading];
        let records = page["Records"].as_array().expect("a page lists its records");
        let is_empty = records.is_empty();
        reading.records.extend(records.iter().map(|record| (now, self.parse_record(record))));
        reading.complete_from = reading.complete_from.min(now);
        cursor.iterator = page["NextShardIterator"].take();
        let count = reading.records.len();
        reading.ends.extend(is_empty.then_some((began, count)));
        reading.ends.extend(cursor.iterator.is_null().then_some((NEVER, count)));
        match (cursor.iterator.is_null(), is_empty) {
            (true, _) => Page::Last,
            (false, true) => Page::Empty,
            (false, false) => Page::Records,
        }
    }

    fn parse_record(&self, json: &Value) -> Record {
        let change = &json["dynamodb"];
        let record = Record {
            sequence: change["SequenceNumber"].as_str().and_then(|text| text.parse().ok()).expect("a number"),
            item: parse_number(&change["Keys"]["s"]),
            old: parse_image(&change["OldImage"]),
            new: parse_image(&change["NewImage"]),
            is_expiry: json["userIdentity"]["PrincipalId"] == "dynamodb.amazonaws.com",
        };
        let name = match (record.old, record.new) {
            (None, _) => "INSERT",
            (_, None) => "REMOVE",
            _ => "MODIFY",
        };
        if json["eventName"] != name {
            self.client.report(Checker::DynamoDbStreams, format!("a record is not named {name}: {json}"));
        }
        let mut stats = self.client.stats();
        stats.stream_records += 1;
        stats.expiry_records += u64::from(record.is_expiry);
        record
    }

    /// Lets all consumers catch up, and compares a replay of the enabled stream with `table`.
    pub(super) async fn audit_streams(&mut self, table: &Contents) -> Option<()> {
        let describe = async |user: &mut Self| user.note_stream().await.ok_or("cannot describe the stream");
        let is_enabled = self.retry(Checker::Termination, describe).await?;
        let cursors = std::mem::take(&mut self.records.borrow_mut().cursors);
        for mut cursor in cursors.into_values() {
            while self.read_page(&mut cursor).await == Page::Records {}
        }
        // No repetition of the replay can undo such a violation.
        self.records
            .borrow()
            .check_streams()
            .map_err(|problem| self.client.report(Checker::DynamoDbStreams, problem))
            .ok()?;
        // The record of a write that was never acknowledged may have to wait for the sweeper.
        if is_enabled {
            self.retry(Checker::DynamoDbStreams, async |user| user.replay(table).await).await?;
        }
        Some(())
    }

    async fn replay(&mut self, table: &Contents) -> Result<(), String> {
        let stream = self.records.borrow().streams.len() - 1;
        let shards = self.records.borrow().streams[stream].history.shards;
        let mut readings = Vec::new();
        for shard in 0..shards {
            let mut cursor =
                self.open_cursor(stream, shard, Start::TrimHorizon).await.ok_or("cannot get an iterator")?;
            loop {
                match self.read_page(&mut cursor).await {
                    Page::Records => {}
                    Page::Empty => break readings.push(cursor.reading),
                    Page::Last | Page::Failed => return Err(format!("cannot read shard {shard} to its end")),
                }
            }
        }
        self.records.borrow().streams[stream].history.check_replay(&readings, table)
    }
}
