//! `Query`: range reads over the sort keys of one partition key.

use std::ops::Range;

use bytes::Bytes;
use quorate_model::item_store::read_page;
use quorate_protocol::access::AccessLevel;
use quorate_protocol::types::limits::SORT_KEY_BYTES_MAX;
use quorate_protocol::types::{Consistency, end_of_prefix};
use quorate_protocol::wire::{RANGE_BYTES_MAX, RANGE_ITEMS_MAX, RangeRequest};
use serde::Deserialize;

use super::page::{PAGE_TIME, Page, PageBuilder, PageParameters, Select, encode_start_key};
use crate::capacity::ReturnConsumedCapacity;
use crate::expression::{ConditionalOperator, KeyCondition, LegacyCondition, Names, Parameters, SortCondition, Values};
use crate::key::{EncodedKey, KeySchema};
use crate::operations::Request;
use crate::tables::{LeasedTable, TableDefinition, TableName};
use crate::value::{Item, UniqueMap, Value};
use crate::{Error, ErrorKind, InjectedBug, Session, Store};

/// The size that a range read may have beyond the rest of the page. Records are larger than their items, and deleted
/// items have records too.
const RANGE_SPARE_BYTES: usize = 256 * 1024;

/// The parameters of `Query`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct Query {
    table_name: TableName,
    index_name: Option<String>,
    select: Option<Select>,
    limit: Option<i64>,
    consistent_read: Option<bool>,
    scan_index_forward: Option<bool>,
    exclusive_start_key: Option<UniqueMap<String, Value>>,
    return_consumed_capacity: Option<ReturnConsumedCapacity>,
    key_condition_expression: Option<String>,
    filter_expression: Option<String>,
    projection_expression: Option<String>,
    expression_attribute_names: Option<Names>,
    expression_attribute_values: Option<Values>,
    key_conditions: Option<UniqueMap<String, LegacyCondition>>,
    #[serde(rename = "QueryFilter")]
    legacy_filter: Option<UniqueMap<String, LegacyCondition>>,
    conditional_operator: Option<ConditionalOperator>,
    attributes_to_get: Option<Vec<String>>,
}

impl Request for Query {
    type Response = Page;

    const LEVEL: AccessLevel = AccessLevel::Read;

    fn tables(&self) -> impl Iterator<Item = &TableName> {
        std::iter::once(&self.table_name)
    }

    async fn run<S: Store>(self, session: &Session<'_, S>) -> Result<Page, Error> {
        if self.limit.is_some_and(|limit| limit < 1) {
            // AWS words this differently for a scan.
            return Err(Error::validation(
                "1 validation error detected: Value at 'Limit' failed to satisfy constraint: Member must have value \
                 greater than or equal to 1",
            ));
        }
        let mut page = PageBuilder::new(PageParameters {
            index_name: self.index_name,
            select: self.select,
            limit: self.limit,
            consistent_read: self.consistent_read,
            return_consumed_capacity: self.return_consumed_capacity,
            expressions: Parameters {
                names: self.expression_attribute_names,
                values: self.expression_attribute_values,
                key_condition_expression: self.key_condition_expression,
                filter_expression: self.filter_expression,
                projection_expression: self.projection_expression,
                key_conditions: self.key_conditions,
                query_filter: self.legacy_filter,
                conditional_operator: self.conditional_operator,
                attributes_to_get: self.attributes_to_get,
                ..Parameters::default()
            },
        })?;
        let missing = "Either the KeyConditions or KeyConditionExpression parameter must be specified in the request.";
        let condition = page.key_condition.take().ok_or_else(|| Error::validation(missing))?;
        let leased = session.table(&self.table_name).await?;
        let table = leased.definition().clone();
        page.check_index()?;
        let schema = &table.key_schema;
        let mut range = KeyRange::new(schema, condition)?;
        range.reverse = self.scan_index_forward == Some(false);
        if let Some(key) = self.exclusive_start_key {
            range.resume(schema, &key.0)?;
        }
        page.filter.as_ref().map(|filter| filter.check_query_filter(schema)).transpose()?;
        let last_key = fill(session, &leased, range, &mut page).await?;
        page.finish(&self.table_name, leased, last_key).await
    }
}

/// Adds the items of `range` to `page`. Returns the `LastEvaluatedKey`.
async fn fill<S: Store>(
    session: &Session<'_, S>,
    leased: &LeasedTable<S>,
    mut range: KeyRange,
    page: &mut PageBuilder,
) -> Result<Option<Item>, Error> {
    let store = &session.store;
    let table = leased.definition();
    let deadline = store.instant().after(PAGE_TIME);
    // Deleted items count toward the limit of a range read if they need a get, so every further read asks for more.
    let mut spare_items = 0;
    while let Some(request) = range.request(table, page.items_left().saturating_add(spare_items), page.bytes_left()) {
        let mut address = request.first.clone();
        let found = read_page(store, request).await.map_err(|error| Error::from_store::<S>(&error))?;
        if found.items.is_empty() && session.database.has_bug(InjectedBug::QueryEndsAtEmptyRange) {
            break;
        }
        for (sort, reply) in found.items {
            address.set_sort(sort).map_err(|_| invalid_sort_key())?;
            if let Some(item) = page.decode(leased, &address, reply).await?
                && let Some(key) = page.add(&table.key_schema, &item, session.requester)?
            {
                return Ok(Some(key));
            }
        }
        let Some(last) = found.last_key else { break };
        if store.instant() >= deadline {
            return range.key_at(table, &last).map(Some);
        }
        range.skip_through(last);
        spare_items = (2 * spare_items + 1).min(RANGE_ITEMS_MAX.into());
    }
    Ok(None)
}

fn invalid_sort_key() -> Error {
    Error::new(ErrorKind::InternalServerError, "failed to decode a stored sort key")
}

/// A place in the order of stored sort keys.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Position {
    At(Bytes),
    /// The place after the greatest possible key.
    End,
}

impl Position {
    const START: Self = Self::At(Bytes::new());

    /// Returns the place of the next possible key after `key`.
    fn after(key: &[u8]) -> Self {
        if key.len() < SORT_KEY_BYTES_MAX { Self::At([key, &[0]].concat().into()) } else { Self::after_prefix(key) }
    }

    /// Returns the place after all keys that start with `prefix`.
    fn after_prefix(prefix: &[u8]) -> Self {
        Some(end_of_prefix(prefix)).filter(|end| !end.is_empty()).map_or(Self::End, Self::At)
    }
}

/// The keys that a query has yet to read.
#[derive(Debug)]
struct KeyRange {
    partition_value: Value,
    partition: Bytes,
    sort: Range<Position>,
    reverse: bool,
}

impl KeyRange {
    fn new(schema: &KeySchema, condition: KeyCondition) -> Result<Self, Error> {
        let (partition_value, sort) = condition.resolve(schema)?;
        let partition = schema.encode_partition(&partition_value)?;
        let at = |value| schema.encode_sort(value).map(Position::At);
        let after = |value| schema.encode_sort(value).map(|key| Position::after(&key));
        let sort = match &sort {
            None => Position::START..Position::End,
            Some(SortCondition::Equal(value)) => at(value)?..after(value)?,
            Some(SortCondition::Less(value)) => Position::START..at(value)?,
            Some(SortCondition::LessOrEqual(value)) => Position::START..after(value)?,
            Some(SortCondition::Greater(value)) => after(value)?..Position::End,
            Some(SortCondition::GreaterOrEqual(value)) => at(value)?..Position::End,
            Some(SortCondition::Between(low, high)) => at(low)?..after(high)?,
            Some(SortCondition::BeginsWith(value)) => at(value)?..Position::after_prefix(&schema.encode_sort(value)?),
        };
        Ok(Self { partition_value, partition, sort, reverse: false })
    }

    /// Continues after an `ExclusiveStartKey`, which must be in the range.
    fn resume(&mut self, schema: &KeySchema, key: &Item) -> Result<(), Error> {
        let EncodedKey { partition, sort } = encode_start_key(schema, key)?;
        if !self.sort.contains(&Position::At(sort.clone())) {
            return Err(Error::validation("The provided starting key does not match the range key predicate"));
        }
        if partition != self.partition {
            let message = "The provided starting key is outside query boundaries based on provided conditions";
            return Err(Error::validation(message));
        }
        self.skip_through(sort);
        Ok(())
    }

    /// Removes `sort` and the keys that precede it in the direction of the query.
    fn skip_through(&mut self, sort: Bytes) {
        match self.reverse {
            true => self.sort.end = Position::At(sort),
            false => self.sort.start = Position::after(&sort),
        }
    }

    /// Returns the request for about that many items and bytes, or `None` if the range is empty.
    fn request(&self, table: &TableDefinition, items: usize, bytes: usize) -> Option<RangeRequest> {
        let (first, until) = match (&self.sort.start, &self.sort.end) {
            (Position::At(first), Position::End) => (first, Bytes::new()),
            (Position::At(first), Position::At(until)) if first < until => (first, until.clone()),
            _ => return None,
        };
        let first = EncodedKey { partition: self.partition.clone(), sort: first.clone() };
        Some(RangeRequest {
            until,
            reverse: self.reverse,
            limit: u16::try_from(items).unwrap_or(u16::MAX).min(RANGE_ITEMS_MAX),
            bytes: u32::try_from(bytes + RANGE_SPARE_BYTES).unwrap_or(RANGE_BYTES_MAX),
            consistency: Consistency::strict(0),
            ..RangeRequest::from(first.address(table.storage()))
        })
    }

    /// Returns the primary key with the stored sort key `sort`, whose item may be deleted.
    fn key_at(self, table: &TableDefinition, sort: &Bytes) -> Result<Item, Error> {
        let schema = &table.key_schema;
        let mut key = Item::from([(schema.partition.name.clone(), self.partition_value)]);
        if let Some(attribute) = &schema.sort {
            key.insert(attribute.name.clone(), attribute.decode(sort).ok_or_else(invalid_sort_key)?);
        }
        Ok(key)
    }
}
