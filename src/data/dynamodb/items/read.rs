//! `GetItem` and `BatchGetItem`. Each read is linearizable, so `ConsistentRead` changes only the reported capacity.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_protocol::access::AccessLevel;
use quorate_protocol::types::Address;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::require_distinct;
use crate::capacity::{Capacity, ConsumedCapacity, ReturnConsumedCapacity};
use crate::envelope::Envelope;
use crate::expression::{Names, Parameters, Projection, check_key_paths};
use crate::operations::Request;
use crate::tables::{LeasedTable, TableDefinition, TableName};
use crate::value::{Image, Item, UniqueMap, Value};
use crate::{Error, ResponseQuota, Session, Store};

/// Maximum number of keys in a batch, as at AWS.
const KEYS_MAX: usize = 100;
/// Maximum total size of the items that a batch reads, as at AWS.
const BATCH_BYTES_MAX: usize = 16 << 20;
/// Maximum size of the JSON of those items. Only many tiny values or control characters take twice their size.
const BATCH_JSON_BYTES_MAX: usize = 2 * BATCH_BYTES_MAX;
/// Maximum number of concurrent reads of a batch. Their replies take at most about 6 MiB.
const READS_MAX: usize = 16;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct GetItem {
    table_name: TableName,
    key: UniqueMap<String, Value>,
    attributes_to_get: Option<Vec<String>>,
    consistent_read: Option<bool>,
    expression_attribute_names: Option<Names>,
    projection_expression: Option<String>,
    return_consumed_capacity: Option<ReturnConsumedCapacity>,
}

impl Request for GetItem {
    /// The JSON document, into which the item is converted directly.
    type Response = Vec<u8>;

    const LEVEL: AccessLevel = AccessLevel::Read;

    fn encode(response: Vec<u8>) -> Vec<u8> {
        response
    }

    fn tables(&self) -> impl Iterator<Item = &TableName> {
        std::iter::once(&self.table_name)
    }

    async fn run<S: Store>(self, session: &Session<'_, S>) -> Result<Vec<u8>, Error> {
        let projection =
            parse_projection(self.attributes_to_get, self.projection_expression, self.expression_attribute_names)?;
        let mut table = session.table(&self.table_name).await?;
        let address = address_of(table.definition(), &self.key.0)?;
        check_key_paths(table.definition(), projection.as_ref(), None)?;
        let mut check = LeaseCheck::default();
        let item = check.add(read_visible(&table, &address).await?);
        check.confirm(&mut table).await?;
        let capacity = Capacity::read(item.as_ref().map_or(0, Image::size), self.consistent_read.into());
        let mut json = Vec::with_capacity(64 + item.as_ref().map_or(0, |item| item.stored().len() * 5 / 4));
        json.push(b'{');
        if let Some(item) = item {
            json.extend_from_slice(br#""Item":"#);
            project(projection.as_ref(), item).write_json(&mut json);
            session.requester.response_quota().map_or(Ok(()), |quota| quota.reserve(json.len()))?;
        }
        if let Some(capacity) = capacity.report(&self.table_name, self.return_consumed_capacity) {
            json.extend((json.len() > 1).then_some(b','));
            json.extend_from_slice(br#""ConsumedCapacity":"#);
            serde_json::to_writer(&mut json, &capacity).expect("a capacity has only strings as keys");
        }
        json.push(b'}');
        Ok(json)
    }
}

pub(crate) fn parse_projection(
    attributes_to_get: Option<Vec<String>>,
    projection_expression: Option<String>,
    names: Option<Names>,
) -> Result<Option<Projection>, Error> {
    Ok(Parameters { names, projection_expression, attributes_to_get, ..Parameters::default() }.parse()?.projection)
}

fn project(projection: Option<&Projection>, item: Image) -> Image {
    match projection {
        Some(projection) => projection.apply_to(&item),
        None => item,
    }
}

pub(crate) fn address_of(table: &TableDefinition, key: &Item) -> Result<Address, Error> {
    Ok(table.key_schema.encode_key(key)?.address(table.storage()))
}

/// Reads an item, and the record of its intent if it has one.
async fn read_visible<S: Store>(table: &LeasedTable<S>, address: &Address) -> Result<Envelope, Error> {
    let item = table.get(address).await?;
    table.visible(address, item).await
}

/// The check that the items which a request has read belong to the leased definition of their table.
#[derive(Clone, Copy, Default)]
struct LeaseCheck {
    /// The highest version of the table's definition that an envelope has named.
    version: u64,
    has_absent_item: bool,
}

impl LeaseCheck {
    /// Returns the item in `envelope`. It counts only after [`Self::confirm`].
    fn add(&mut self, envelope: Envelope) -> Option<Image> {
        self.version = self.version.max(envelope.definition_version);
        self.has_absent_item |= envelope.content.image.is_none();
        envelope.into_image()
    }

    /// Checks the definition again if the items may not belong to it.
    async fn confirm<S: Store>(self, table: &mut LeasedTable<S>) -> Result<(), Error> {
        // After a slow read, an item may be absent only because its table was deleted and purged.
        if self.version > table.definition().version || self.has_absent_item {
            table.renew(self.version).await?;
        }
        Ok(())
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct BatchGetItem {
    request_items: UniqueMap<TableName, KeysAndAttributes>,
    return_consumed_capacity: Option<ReturnConsumedCapacity>,
}

/// The reads of a batch in one table. `UnprocessedKeys` has the same form, so that a client can send it as it is.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct KeysAndAttributes {
    keys: Vec<UniqueMap<String, Value>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    attributes_to_get: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    consistent_read: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expression_attribute_names: Option<Names>,
    #[serde(skip_serializing_if = "Option::is_none")]
    projection_expression: Option<String>,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct BatchGetResponse {
    /// The items are kept as JSON, because a decoded item can take a hundred times its size.
    responses: BTreeMap<TableName, Vec<Box<RawValue>>>,
    unprocessed_keys: BTreeMap<TableName, KeysAndAttributes>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    consumed_capacity: Vec<ConsumedCapacity>,
}

/// The progress of a batch in one table.
struct TableReads {
    name: TableName,
    request: KeysAndAttributes,
    projection: Option<Projection>,
    /// The number of keys that were read, which are the first ones.
    processed: usize,
    items: Vec<Box<RawValue>>,
    capacity: Capacity,
}

/// Makes the checks of a batch that need no table.
fn validate(tables: BTreeMap<TableName, KeysAndAttributes>) -> Result<Vec<TableReads>, Error> {
    let invalid_length = |path: &str, rule: &str| {
        Err(Error::validation(format!(
            "1 validation error detected: Value at '{path}' failed to satisfy constraint: Member must have \
             length {rule}"
        )))
    };
    if tables.is_empty() {
        return Err(Error::validation("The requestItems parameter is required for BatchGetItem"));
    }
    if let Some((name, request)) = tables.iter().find(|(_, request)| !(1..=KEYS_MAX).contains(&request.keys.len())) {
        let path = format!("RequestItems.{name}.member.Keys");
        return match request.keys.is_empty() {
            true => invalid_length(&path, "greater than or equal to 1"),
            false => invalid_length(&path, &format!("less than or equal to {KEYS_MAX}")),
        };
    }
    if tables.values().map(|request| request.keys.len()).sum::<usize>() > KEYS_MAX {
        return Err(Error::validation("Too many items requested for the BatchGetItem call"));
    }
    if tables.values().any(|request| request.attributes_to_get.is_some())
        && tables.values().any(|request| request.projection_expression.is_some())
    {
        // AWS refuses the two forms together even if they are for different tables.
        parse_projection(Some(Vec::new()), Some(String::new()), None)?;
    }
    let start = |(name, request): (TableName, KeysAndAttributes)| {
        let projection = parse_projection(
            request.attributes_to_get.clone(),
            request.projection_expression.clone(),
            request.expression_attribute_names.clone(),
        )?;
        Ok(TableReads { name, request, projection, processed: 0, items: Vec::new(), capacity: Capacity::default() })
    };
    tables.into_iter().map(start).collect()
}

/// The bytes that the response to a batch may still take. The first item always fits `items` and `json`, but `quota`
/// can refuse it.
struct ResponseBudget {
    items: usize,
    json: usize,
    quota: Option<Arc<dyn ResponseQuota>>,
}

impl ResponseBudget {
    /// Encodes `item` if it fits. Fails only if there is no memory for the first item, so that every response advances.
    fn encode(&mut self, item: &Image) -> Result<Option<Box<RawValue>>, Error> {
        let json = item.to_raw_value();
        let used = BATCH_JSON_BYTES_MAX - self.json;
        if let Some(Err(error)) = self.quota.as_ref().map(|quota| quota.reserve(used + json.get().len())) {
            return if used == 0 { Err(error) } else { Ok(None) };
        }
        let Some(left) = self.json.checked_sub(json.get().len()) else { return Ok(None) };
        self.json = left;
        Ok(Some(json))
    }
}

impl TableReads {
    /// Adds the result of the next key. Returns `false` instead if it exceeds the budget.
    fn add(&mut self, item: Option<Image>, budget: &mut ResponseBudget) -> Result<bool, Error> {
        let bytes = item.as_ref().map_or(0, Image::size);
        let Some(left) = budget.items.checked_sub(bytes) else { return Ok(false) };
        budget.items = left;
        if let Some(item) = item {
            let Some(json) = budget.encode(&project(self.projection.as_ref(), item))? else { return Ok(false) };
            self.items.push(json);
        }
        self.capacity += Capacity::read(bytes, self.request.consistent_read.into());
        self.processed += 1;
        Ok(true)
    }
}

fn respond(tables: Vec<TableReads>, mode: Option<ReturnConsumedCapacity>) -> BatchGetResponse {
    let mut response = BatchGetResponse::default();
    for TableReads { name, mut request, processed, items, capacity, .. } in tables {
        response.consumed_capacity.extend(capacity.report(&name, mode));
        request.keys.drain(..processed);
        if !request.keys.is_empty() {
            response.unprocessed_keys.insert(name.clone(), request);
        }
        response.responses.insert(name, items);
    }
    response
}

impl Request for BatchGetItem {
    type Response = BatchGetResponse;

    const LEVEL: AccessLevel = AccessLevel::Read;

    fn tables(&self) -> impl Iterator<Item = &TableName> {
        self.request_items.0.keys()
    }

    async fn run<S: Store>(self, session: &Session<'_, S>) -> Result<BatchGetResponse, Error> {
        let mut tables = validate(self.request_items.0)?;
        let mut leases = session.tables(tables.iter().map(|table| &table.name).collect()).await?;
        // The position of each key's table, and the key's address.
        let mut keys = Vec::new();
        for (position, table) in tables.iter().enumerate() {
            for key in &table.request.keys {
                keys.push((position, address_of(leases[position].definition(), &key.0)?));
            }
        }
        require_distinct(keys.iter().map(|(_, address)| address))?;

        let mut budget = ResponseBudget {
            items: BATCH_BYTES_MAX,
            json: BATCH_JSON_BYTES_MAX,
            quota: session.requester.response_quota(),
        };
        let mut checks = vec![LeaseCheck::default(); leases.len()];
        let mut reads = stream::iter(0..keys.len())
            .map(|index| read_visible(&leases[keys[index].0], &keys[index].1))
            .buffered(READS_MAX);
        for (position, _) in &keys {
            let envelope = reads.next().await.expect("each key has a read")?;
            let item = checks[*position].add(envelope);
            if !tables[*position].add(item, &mut budget)? {
                break;
            }
        }
        drop(reads);
        let checks: Vec<_> = checks.into_iter().zip(&mut leases).map(|(check, table)| check.confirm(table)).collect();
        stream::iter(checks).buffered(READS_MAX).try_collect::<()>().await?;
        Ok(respond(tables, self.return_consumed_capacity))
    }
}
