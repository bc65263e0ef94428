//! `GetShardIterator` and `GetRecords`.

use quorate_protocol::access::AccessLevel;
use quorate_protocol::types::WallTime;
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value as Json, json};

use super::definition::StreamArn;
use super::describe::{check_shard_id, parse_limit};
use super::iterator::{LAST_PLACE, Position, ShardIterator};
use super::slot::{EventName, Slot, SlotEntry, StreamRecord};
use super::{StreamDefinition, StreamStatus, StreamViewType};
use crate::envelope::Cause;
use crate::error::Violations;
use crate::operations::Request;
use crate::tables::{LEASE_WAIT, TableName, catalog};
use crate::value::{Item, item_size, json_size};
use crate::{Error, ErrorKind, InjectedBug, ResponseQuota, Session, Store};

/// Maximum and default number of records in a reply, as at AWS.
const RECORDS_MAX: u16 = 1_000;
/// Maximum total `SizeBytes` of a reply, as at AWS.
const PAGE_BYTES_MAX: usize = 1 << 20;
/// The size of JSON beyond which a reply takes no further record. Only many tiny values reach it.
const PAGE_JSON_BYTES_MAX: usize = 8 << 20;
/// An upper bound on the JSON of a record apart from its keys and images.
const RECORD_JSON_BYTES: usize = 600;

fn trimmed() -> Error {
    Error::new(ErrorKind::TrimmedDataAccess, "The data you are trying to access has been trimmed.")
}

/// The order is that of AWS's error message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
enum ShardIteratorType {
    AfterSequenceNumber,
    Latest,
    AtSequenceNumber,
    TrimHorizon,
    AtTimestamp,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct GetShardIterator {
    stream_arn: StreamArn,
    shard_id: String,
    shard_iterator_type: ShardIteratorType,
    sequence_number: Option<String>,
}

impl GetShardIterator {
    fn validate(&self) -> Result<(), Error> {
        use ShardIteratorType::{AfterSequenceNumber, AtSequenceNumber};
        if self.shard_iterator_type == ShardIteratorType::AtTimestamp {
            // A log is not in the order of its records' times, so a search for a time could skip later records.
            return Err(Error::not_supported("The ShardIteratorType AT_TIMESTAMP"));
        }
        check_shard_id(&self.shard_id, "shardId")?;
        let mut violations = Violations::default();
        self.sequence_number.iter().for_each(|number| violations.check_text(number, "sequenceNumber", 21..=40));
        violations.finish()?;
        if matches!(self.shard_iterator_type, AfterSequenceNumber | AtSequenceNumber) != self.sequence_number.is_some()
        {
            return Err(Error::validation(
                "Must either specify (1) AT_SEQUENCE_NUMBER or AFTER_SEQUENCE_NUMBER and a SequenceNumber or (2) \
                 TRIM_HORIZON or LATEST and no SequenceNumber",
            ));
        }
        Ok(())
    }
}

impl Request for GetShardIterator {
    type Response = Json;
    const LEVEL: AccessLevel = AccessLevel::Read;

    fn tables(&self) -> impl Iterator<Item = &TableName> {
        std::iter::once(&self.stream_arn.table)
    }

    async fn run<S: Store>(self, session: &Session<'_, S>) -> Result<Json, Error> {
        self.validate()?;
        let store = &session.store;
        let name = &self.stream_arn.table;
        let entry = catalog::read(store, name).await?;
        let (stream, _) = self.stream_arn.find(&entry)?;
        let shard = (0..stream.shards()).find(|shard| stream.shard_id(*shard) == self.shard_id).ok_or_else(|| {
            Error::new(ErrorKind::ResourceNotFound, "Requested resource not found: Shard does not exist")
        })?;
        if stream.status == StreamStatus::Enabling {
            // The iterator would otherwise miss a later write through a node that does not know the stream yet.
            let version = entry.table.as_ref().map_or(0, |table| table.version);
            let known = async {
                let mut table = session.table(name).await?;
                table.renew(version).await.map(|()| table.older_leases_end())
            };
            // The table may have been deleted, which leaves its stream readable.
            let end = Box::pin(known).await.unwrap_or_else(|_| store.instant().after(LEASE_WAIT));
            store.sleep_until(end).await;
        }
        let log = stream.log(name, shard);
        let end = if self.shard_iterator_type == ShardIteratorType::TrimHorizon {
            0
        } else {
            log.find_end(store).await?.next
        };
        let first = log.trim_point(store).await?;
        let mut position = Position::start_of(end.max(first));
        if let Some(number) = &self.sequence_number {
            let after = Position::from_sequence_number(number, shard);
            let after = after.filter(|after| after.slot < position.slot || *after == position);
            position = after.ok_or_else(|| {
                Error::validation(format!("Invalid SequenceNumber {number} for the shard {}", self.shard_id))
            })?;
            if self.shard_iterator_type == ShardIteratorType::AtSequenceNumber {
                position.place = position.place.saturating_sub(1);
            } else if position.place == LAST_PLACE {
                position = Position::start_of(position.slot + 1);
            }
            if position.slot < first {
                return Err(trimmed());
            }
        }
        Ok(json!({"ShardIterator": stream.iterator(name, shard, position, store.now())}))
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct GetRecords {
    shard_iterator: ShardIterator,
    limit: Option<i64>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct RecordsResponse {
    /// The records are kept as JSON, because a decoded item can take a hundred times its size.
    records: Vec<Box<RawValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    next_shard_iterator: Option<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct RecordJson<'a> {
    #[serde(rename = "eventID")]
    event_id: String,
    event_name: EventName,
    event_version: &'a str,
    event_source: &'a str,
    aws_region: &'a str,
    dynamodb: ChangeJson<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    user_identity: Option<Json>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ChangeJson<'a> {
    approximate_creation_date_time: u64,
    keys: &'a Item,
    #[serde(skip_serializing_if = "Option::is_none")]
    new_image: Option<&'a Item>,
    #[serde(skip_serializing_if = "Option::is_none")]
    old_image: Option<&'a Item>,
    sequence_number: String,
    size_bytes: usize,
    stream_view_type: StreamViewType,
}

/// The records of one reply.
struct RecordPage<'a> {
    region: &'a str,
    view: StreamViewType,
    shard: u8,
    limit: usize,
    quota: Option<&'a dyn ResponseQuota>,
    records: Vec<Box<RawValue>>,
    bytes: usize,
    json_bytes: usize,
    first_time: Option<WallTime>,
}

impl RecordPage<'_> {
    /// Adds the records after `position` that fit. Returns the position after them, or `None` at the end of the shard.
    fn fill(&mut self, slots: &[(u64, Slot)], mut position: Position) -> Result<Option<Position>, Error> {
        for (number, slot) in slots {
            if *slot == Slot::Seal {
                return Ok(None);
            }
            position.slot = *number;
            for (entry, place) in slot.entries().iter().zip(LAST_PLACE + 1 - slot.entries().len()..) {
                if place <= position.place {
                    continue;
                }
                let after = Position { place, ..position };
                if self.records.len() == self.limit || !self.add(entry, after)? {
                    return Ok(Some(position));
                }
                position = after;
            }
            position = Position::start_of(number + 1);
        }
        Ok(Some(position))
    }

    /// Adds a record if it fits. Fails only at the first, so that every reply advances as far as it can.
    fn add(&mut self, entry: &SlotEntry, after: Position) -> Result<bool, Error> {
        let is_first = self.records.is_empty();
        let record = match StreamRecord::decode(&entry.record) {
            Ok(record) => record,
            Err(_) if !is_first => return Ok(false),
            Err(error) => {
                let number = after.sequence_number(self.shard);
                let message = format!("{error}; to skip it, continue with AFTER_SEQUENCE_NUMBER {number}");
                return Err(Error::new(error.kind, message));
            }
        };
        let items = || record.old_image.iter().chain(&record.new_image).chain([&record.keys]);
        let size_bytes = items().map(item_size).sum();
        let json_bytes = self.json_bytes + RECORD_JSON_BYTES + items().map(json_size).sum::<usize>();
        if !is_first && (self.bytes + size_bytes > PAGE_BYTES_MAX || json_bytes > PAGE_JSON_BYTES_MAX) {
            return Ok(false);
        }
        if let Some(Err(error)) = self.quota.map(|quota| quota.reserve(json_bytes)) {
            return if is_first { Err(error) } else { Ok(false) };
        }
        let json = to_raw_value(&RecordJson {
            event_id: format!("{:032x}", entry.id),
            event_name: record.name,
            event_version: "1.1",
            event_source: "aws:dynamodb",
            aws_region: self.region,
            dynamodb: ChangeJson {
                approximate_creation_date_time: record.time.as_millis() / 1_000,
                keys: &record.keys,
                new_image: record.new_image.as_ref(),
                old_image: record.old_image.as_ref(),
                sequence_number: after.sequence_number(self.shard),
                size_bytes,
                stream_view_type: self.view,
            },
            user_identity: (record.cause == Cause::Ttl)
                .then(|| json!({"Type": "Service", "PrincipalId": "dynamodb.amazonaws.com"})),
        });
        let json = json.expect("a record has strings as keys");
        self.bytes += size_bytes;
        self.json_bytes += json.get().len();
        self.first_time.get_or_insert(record.time);
        self.records.push(json);
        Ok(true)
    }
}

impl<S: Store> Session<'_, S> {
    /// Returns the stream that an iterator names. Only those of deleted tables always need a read of the catalog.
    async fn stream_of(&self, iterator: &ShardIterator) -> Result<StreamDefinition, Error> {
        let is_named = |stream: &&StreamDefinition| stream.id.as_u128() == iterator.stream;
        let mut found = match self.table(&iterator.table).await {
            Ok(table) => table.definition().streams.iter().find(is_named).cloned(),
            Err(error) if error.kind == ErrorKind::ResourceNotFound => None,
            Err(error) => return Err(error),
        };
        if found.is_none() {
            let entry = catalog::read(&self.store, &iterator.table).await?;
            found = entry.streams().map(|(stream, _)| stream).find(is_named).cloned();
        }
        found.ok_or_else(|| Error::new(ErrorKind::ResourceNotFound, "Requested resource not found: Stream not found"))
    }
}

impl Request for GetRecords {
    type Response = RecordsResponse;
    const LEVEL: AccessLevel = AccessLevel::Read;

    fn tables(&self) -> impl Iterator<Item = &TableName> {
        std::iter::once(&self.shard_iterator.table)
    }

    async fn run<S: Store>(self, session: &Session<'_, S>) -> Result<RecordsResponse, Error> {
        let Session { database, store, .. } = session;
        let limit = parse_limit(self.limit, RECORDS_MAX)?;
        let name = &self.shard_iterator.table;
        let stream = session.stream_of(&self.shard_iterator).await?;
        let (shard, position) = self.shard_iterator.verify(&stream, store.now())?;
        let log = stream.log(name, shard);
        // The first slot may have no record left, and the second may be empty.
        let mut found = log.read(store, position.slot, (limit + 2).min(RECORDS_MAX)).await?;
        let is_checked = !database.has_bug(InjectedBug::ReaderIgnoresTrimPoint);
        if is_checked && position.slot < log.trim_point(store).await? {
            return Err(trimmed());
        }
        if !database.has_bug(InjectedBug::ReaderSkipsGap) {
            found.cut_at_gap(position.slot);
        }
        let quota = session.requester.response_quota();
        let mut page = RecordPage {
            region: database.region(),
            view: stream.view,
            shard,
            limit: limit.into(),
            quota: quota.as_deref(),
            records: Vec::new(),
            bytes: 0,
            json_bytes: 0,
            first_time: None,
        };
        let next = page.fill(&found.slots, position)?;
        let now = store.now();
        if let Some(time) = page.first_time {
            database.stats.stream_reads.add(1);
            database.stats.stream_lag_millis.add(now.as_millis().saturating_sub(time.as_millis()));
        }
        let next_shard_iterator = next.map(|next| stream.iterator(name, shard, next, now));
        Ok(RecordsResponse { records: page.records, next_shard_iterator })
    }
}
