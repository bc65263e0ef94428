//! `ListStreams` and `DescribeStream`.

use std::collections::BTreeSet;
use std::slice;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_protocol::access::AccessLevel;
use serde::Deserialize;
use serde_json::{Value as Json, json};

use super::StreamDefinition;
use super::definition::StreamArn;
use super::iterator::Position;
use super::log::{TrimPoint, first_slot, read_state};
use crate::error::Violations;
use crate::operations::Request;
use crate::tables::{TableName, catalog, key_schema};
use crate::{Error, Session, Store};

/// Maximum and default number of streams or shards in a reply, as at AWS.
const PAGE_MAX: u16 = 100;

/// Validates the parameter `Limit`, whose default is `max`.
pub(super) fn parse_limit(limit: Option<i64>, max: u16) -> Result<u16, Error> {
    let mut violations = Violations::default();
    violations.check_range(limit.unwrap_or(1), "limit", 1..=max.into());
    violations.finish().map(|()| limit.and_then(|limit| limit.try_into().ok()).unwrap_or(max))
}

pub(super) fn check_shard_id(id: &str, path: &str) -> Result<(), Error> {
    let mut violations = Violations::default();
    violations.check_text(id, path, 28..=65);
    violations.finish()
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct ListStreams {
    table_name: Option<TableName>,
    limit: Option<i64>,
    exclusive_start_stream_arn: Option<StreamArn>,
}

impl Request for ListStreams {
    type Response = Json;
    const LEVEL: AccessLevel = AccessLevel::Read;

    fn tables(&self) -> impl Iterator<Item = &TableName> {
        self.table_name.iter()
    }

    async fn run<S: Store>(self, session: &Session<'_, S>) -> Result<Json, Error> {
        let Session { database, store, requester, .. } = session;
        let limit = usize::from(parse_limit(self.limit, PAGE_MAX)?);
        let start = self.exclusive_start_stream_arn.as_ref();
        let is_named = self.table_name.is_some();
        let mut names = match self.table_name {
            Some(name) => BTreeSet::from([name.without_arn()]),
            None => catalog::list_names(store, requester.response_quota().as_deref()).await?,
        };
        names.retain(|name| requester.may_read(name) && start.is_none_or(|start| *name >= start.table));
        let reads = stream::iter(names).map(|name| async move {
            let entry =
                if is_named { catalog::read(store, &name).await } else { catalog::read_listed(store, &name).await };
            entry.map(|entry| (name, entry))
        });
        let mut entries = reads.buffered(catalog::READS_MAX);
        let mut page: Vec<Json> = Vec::new();
        while let Some((name, entry)) = entries.try_next().await? {
            let mut streams: Vec<_> = entry.streams().map(|(stream, _)| (stream.label(), stream)).collect();
            if is_named && entry.table.is_none() && streams.is_empty() {
                return Err(catalog::not_found(&name));
            }
            streams.retain(|(label, _)| start.is_none_or(|start| name > start.table || *label > start.label));
            streams.sort_by(|a, b| a.0.cmp(&b.0));
            for (label, stream) in streams {
                if let Some(last) = page.get(limit - 1) {
                    return Ok(json!({"Streams": page, "LastEvaluatedStreamArn": last["StreamArn"]}));
                }
                page.push(json!({"StreamArn": stream.arn(database, &name), "StreamLabel": label, "TableName": name}));
            }
        }
        Ok(json!({"Streams": page}))
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
enum ShardFilterType {
    ChildShards,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct ShardFilter {
    r#type: Option<ShardFilterType>,
    shard_id: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct DescribeStream {
    stream_arn: StreamArn,
    limit: Option<i64>,
    exclusive_start_shard_id: Option<String>,
    shard_filter: Option<ShardFilter>,
}

fn describe_shard(stream: &StreamDefinition, shard: u8, trim_points: &[TrimPoint]) -> Json {
    let first = first_slot(trim_points, shard);
    let mut range = json!({"StartingSequenceNumber": Position::start_of(first).sequence_number(shard)});
    if let Some(seal) = stream.seals.get(usize::from(shard)) {
        range["EndingSequenceNumber"] = Position::start_of(*seal).sequence_number(shard).into();
    }
    json!({"ShardId": stream.shard_id(shard), "SequenceNumberRange": range})
}

impl Request for DescribeStream {
    type Response = Json;
    const LEVEL: AccessLevel = AccessLevel::Read;

    fn tables(&self) -> impl Iterator<Item = &TableName> {
        std::iter::once(&self.stream_arn.table)
    }

    async fn run<S: Store>(self, session: &Session<'_, S>) -> Result<Json, Error> {
        let limit = usize::from(parse_limit(self.limit, PAGE_MAX)?);
        let start = self.exclusive_start_shard_id;
        start.iter().try_for_each(|id| check_shard_id(id, "exclusiveStartShardId"))?;
        match &self.shard_filter {
            Some(ShardFilter { r#type: Some(ShardFilterType::ChildShards), shard_id: Some(id) }) => {
                check_shard_id(id, "shardFilter.shardId")?;
            }
            Some(_) => return Err(Error::invalid_parameter("ShardFilter must have a Type and a ShardId")),
            None => {}
        }
        let name = self.stream_arn.table.without_arn();
        let entry = catalog::read(&session.store, &name).await?;
        let (stream, keys) = self.stream_arn.find(&entry)?;
        let (points, _) = read_state::<Vec<TrimPoint>, S>(&session.store, &stream.trim_points_address(&name)).await?;
        // Shards are never split, so none has children.
        let count = if self.shard_filter.is_some() { 0 } else { stream.shards() };
        let mut listed = (0..count).filter(|shard| Some(stream.shard_id(*shard)) > start);
        let shards: Vec<_> = listed.by_ref().take(limit).map(|shard| describe_shard(stream, shard, &points)).collect();
        let mut description = json!({
            "StreamArn": stream.arn(session.database, &name),
            "StreamLabel": stream.label(),
            "StreamStatus": stream.status,
            "StreamViewType": stream.view,
            "CreationRequestDateTime": stream.created_at.as_millis() / 1_000,
            "TableName": name,
            "KeySchema": key_schema::describe(slice::from_ref(&keys.partition), keys.sort.as_slice()),
            "Shards": shards,
        });
        if let Some(last) = listed.next().and(shards.last()) {
            description["LastEvaluatedShardId"] = last["ShardId"].clone();
        }
        Ok(json!({"StreamDescription": description}))
    }
}
