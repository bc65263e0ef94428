//! An administrator's queries for traces and hot keys, which one node passes to all members.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_dynamodb::tables::{TableDefinition, list_definitions};
use quorate_http::MemberQuery;
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::{
    CHUNKS_TABLE, DYNAMODB_CATALOG_TABLE, OBJECTS_TABLE, PartitionId, TableName, VERSIONS_TABLE,
};
use quorate_protocol::view::View;
use quorate_protocol::wire::{
    Failure, Gathered, HotKeys, KeyLoad, Load, PartitionLoad, RequestTrace, TRACES_MAX, TraceQuery, decode_control,
};
use serde::de::DeserializeOwned;

use crate::requests::hot_keys::{add_up, is_noise};
use crate::status::handles::NodeHandles;
use crate::status::member_queries;

const KEYS_MAX: usize = 20;
/// The number of the busiest partitions in a reply, and also of the largest.
const PARTITIONS_MAX: usize = 5;
/// The share of a key's requests from which one of its items stands for it.
const DOMINANT_SHARE: f64 = 0.8;
const CATALOG_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn gather<T: DeserializeOwned>(
    node: &NodeHandles,
    view: &View,
    query: MemberQuery,
) -> Gathered<Vec<T>> {
    let members: Vec<_> = view.registry.counted_members(&view.layout).collect();
    let replies = join_all(members.iter().map(|member| member_queries::send(node, member.id, query.clone()))).await;
    let mut gathered = Gathered { result: Vec::new(), warnings: Vec::new() };
    for (member, reply) in members.iter().zip(replies) {
        match reply.and_then(|frame| decode_control(&frame.body, "reply").map_err(|error| error.to_string())) {
            Ok(reply) => gathered.result.push(reply),
            Err(error) => gathered.warnings.push(format!("the requests through {} are missing: {error}", member.name)),
        }
    }
    gathered
}

/// Returns the newest matches of each principal in turn, ordered from new to old.
pub(crate) async fn traces(node: &NodeHandles, query: TraceQuery) -> Result<Gathered<Vec<RequestTrace>>, Failure> {
    let view = node.cluster.require_view()?;
    let Gathered { result, warnings } = gather::<Vec<RequestTrace>>(node, &view, MemberQuery::Traces(query)).await;
    let mut traces = result.concat();
    traces.sort_by_key(|trace| Reverse(trace.time));
    let mut counts = BTreeMap::<_, u32>::new();
    traces.sort_by_cached_key(|trace| {
        *counts.entry((trace.principal.clone(), trace.is_error)).and_modify(|count| *count += 1).or_default()
    });
    traces.truncate(query.limit.min(TRACES_MAX).into());
    traces.sort_by_key(|trace| Reverse(trace.time));
    Ok(Gathered { result: traces, warnings })
}

/// Returns this node's samples, with the sizes of its partitions.
pub(crate) fn local_hot_keys(node: &NodeHandles) -> HotKeys {
    let mut report = node.requests.keys.report(node.local.clock.instant());
    let sized = |(partition, stored_bytes)| PartitionLoad {
        partition,
        load: Load::default(),
        stored_bytes,
        owners: Vec::new(),
    };
    report.partitions.extend(node.disks.storage_stats.snapshot().partitions.into_iter().map(sized));
    report
}

/// Returns the busiest keys and partitions of the cluster, by the names that their users know.
pub(crate) async fn hot_keys(node: &Arc<NodeHandles>) -> Result<Gathered<HotKeys>, Failure> {
    let view = node.cluster.require_view()?;
    let Gathered { result: reports, mut warnings } = gather::<HotKeys>(node, &view, MemberQuery::HotKeys).await;
    let mut all = HotKeys::default();
    for report in reports {
        all.window = all.window.max(report.window);
        all.keys.extend(report.keys);
        all.partitions.extend(report.partitions);
    }
    add_up(&mut all);
    let exists = |partition: PartitionId| u32::from(partition.as_u16()) < view.layout.parameters().partitions;
    all.keys.retain(|key| exists(key.partition));
    all.partitions.retain(|load| exists(load.partition));
    select_keys(&mut all);
    select_partitions(&mut all.partitions);
    let owners = |partition| view.layout.owners(partition).map(|node| view.roster.name_of(node)).collect();
    all.keys.iter_mut().for_each(|key| key.owners = owners(key.partition));
    all.partitions.iter_mut().for_each(|load| load.owners = owners(load.partition));
    let mut definitions = Vec::new();
    if all.keys.iter().any(|key| table_of(key).is_some_and(|table| table.dynamodb_id().is_some())) {
        match tokio::time::timeout(CATALOG_TIMEOUT, list_definitions(&node.backend.item_store())).await {
            Ok(Ok(listed)) => definitions = listed,
            _ => warnings.push("DynamoDB tables have internal names, because their catalog is unavailable".to_owned()),
        }
    }
    all.keys.iter_mut().for_each(|key| use_public_names(key, &definitions));
    Ok(Gathered { result: all, warnings })
}

fn select_keys(all: &mut HotKeys) {
    all.keys.retain(|key| !is_noise(key, all.window));
    // Writes that wait in one queue share their requests.
    let weight = |key: &KeyLoad| key.load.requests * f64::from(key.queue.max(1));
    all.keys.sort_by(|a, b| weight(b).total_cmp(&weight(a)));
    all.keys.truncate(2 * KEYS_MAX);
    let items: Vec<_> = all.keys.iter().filter(|key| key.sort.is_some()).map(|key| (key.hash, key.load)).collect();
    let is_one_item = |key: &KeyLoad| {
        items.iter().any(|(hash, load)| *hash == key.hash && load.requests >= DOMINANT_SHARE * key.load.requests)
    };
    all.keys.retain(|key| key.sort.is_some() || !is_one_item(key));
    all.keys.truncate(KEYS_MAX);
}

fn select_partitions(partitions: &mut Vec<PartitionLoad>) {
    partitions.sort_by(|a, b| b.load.requests.total_cmp(&a.load.requests));
    let busiest = partitions.iter().take(PARTITIONS_MAX).filter(|load| load.load.requests > 0.0).count();
    partitions[busiest..].sort_by_key(|load| Reverse(load.stored_bytes));
    partitions.truncate(busiest + PARTITIONS_MAX);
}

fn table_of(key: &KeyLoad) -> Option<TableName> {
    TableName::new(key.table.clone().into()).ok()
}

/// Rewrites the table and the keys of an entry as its API shows them, with the prefix that grants use.
fn use_public_names(key: &mut KeyLoad, definitions: &[TableDefinition]) {
    let Some(table) = table_of(key) else { return };
    let owner = definitions.iter().find(|definition| definition.storage_ids().any(|id| *id.storage() == table));
    if let Some(definition) = owner {
        let name = definition.name.as_str();
        if *definition.storage() == table {
            let schema = &definition.key_schema;
            key.table = format!("dynamodb:{name}");
            key.key = schema.partition.readable(&key.key);
            if let Some((sort, attribute)) = key.sort.as_mut().zip(schema.sort.as_ref()) {
                *sort = attribute.readable(sort);
            }
        } else if let Some(index) = definition.indexes.iter().find(|index| *index.id.storage() == table) {
            key.table = format!("dynamodb:{name} index {}", index.name);
            if let [attribute] = &index.partition[..] {
                key.key = attribute.readable(&key.key);
            }
        } else {
            key.table = format!("dynamodb:{name} stream");
        }
    } else if key.table == OBJECTS_TABLE {
        key.table = format!("bucket:{}", String::from_utf8_lossy(&key.key));
        key.key = key.sort.replace(Vec::new()).unwrap_or_else(|| b"(all objects)".to_vec());
    } else if key.table == VERSIONS_TABLE {
        key.table = format!("bucket:{}", String::from_utf8_lossy(&key.key));
        key.key = b"(noncurrent versions)".to_vec();
        key.sort = None;
    } else if key.table == DYNAMODB_CATALOG_TABLE {
        key.table = "(definitions of DynamoDB tables)".into();
    } else if key.table.starts_with("quorate.ddb.") {
        key.table = "(internal records of the DynamoDB API)".into();
    } else if key.table == CHUNKS_TABLE {
        key.table = "(chunks of objects)".into();
    } else if let Some(stripes) = table.stripes()
        && key.sort.is_none()
    {
        key.key = format!("(stripe {})", KeyHash::from_bits(key.hash).stripe(stripes)).into_bytes();
    }
}
