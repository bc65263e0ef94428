//! `Query`: range reads over the sort keys of one partition key.

use std::ops::Range;

use quorate_protocol::access::AccessLevel;
use serde::Deserialize;

use super::index::IndexRead;
use super::page::{Page, PageBuilder, PageParameters, encode_start_key};
use super::range::{KeyRange, Position, read_range};
use crate::expression::{
    ConditionalOperator, LegacyCondition, Names, Parameters, SortCondition, Values, check_key_paths,
};
use crate::key::KeySchema;
use crate::operations::Request;
use crate::tables::{LeasedTable, TableName};
use crate::value::{UniqueMap, Value};
use crate::{Error, InjectedBug, Session, Store};

/// The parameters of `Query`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct Query {
    table_name: TableName,
    index_name: Option<String>,
    select: Option<String>,
    limit: Option<i64>,
    consistent_read: Option<bool>,
    scan_index_forward: Option<bool>,
    exclusive_start_key: Option<UniqueMap<String, Value>>,
    return_consumed_capacity: Option<String>,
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

    fn encode(page: Page) -> Vec<u8> {
        page.to_json()
    }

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
        check_key_paths(leased.definition(), page.projection.as_ref(), page.filter.as_ref())?;
        let start = self.exclusive_start_key.map(|key| key.0);
        if let Some(index) = page.index_name.take() {
            page.end_in_time(session.store.instant());
            let read = IndexRead::open(leased, session.requester, &index, page).await?;
            return read.query(&self.table_name, condition, self.scan_index_forward, start).await;
        }
        let schema = &leased.definition().key_schema;
        let (partition, sort) = condition.resolve(schema)?;
        let mut range = KeyRange::new(
            schema.encode_partition(&partition)?,
            sort_range(schema, sort.as_ref())?,
            self.scan_index_forward,
        );
        if let Some(key) = start {
            range.resume(encode_start_key(schema, &key)?)?;
            if schema.sort.is_none() {
                return Err(Error::validation("ExclusiveStartKey is invalid in a query of a table without a sort key"));
            }
        }
        page.filter.as_ref().map(|filter| filter.check_query_filter(&|name| schema.contains(name))).transpose()?;
        page.begin(range.scope(), schema.attributes(), session.store.earliest_time());
        fill(session, &leased, range, &mut page).await?;
        let has_sort_key = schema.sort.is_some();
        let mut page = page.finish(&self.table_name, leased, session.requester).await?;
        if !has_sort_key {
            // No item can follow, and a cursor would be refused.
            page.last_evaluated_key = None;
        }
        Ok(page)
    }
}

/// Adds the items of `range` to `page` until it is full.
async fn fill<S: Store>(
    session: &Session<'_, S>,
    leased: &LeasedTable<S>,
    mut range: KeyRange,
    page: &mut PageBuilder,
) -> Result<(), Error> {
    let table = leased.definition();
    while let Some(request) = range.request(table.storage(), page.items_left(), page.bytes_left()) {
        let found = read_range(&session.store, request).await?;
        if found.items.is_empty() && session.database.has_bug(InjectedBug::QueryEndsAtEmptyRange) {
            break;
        }
        if page.add_until_full(leased, found.items, session.requester).await? {
            break;
        }
        let Some(last) = found.last_key else { break };
        range.advance(last);
    }
    Ok(())
}

/// Returns the stored sort keys that `condition` selects.
fn sort_range(schema: &KeySchema, condition: Option<&SortCondition>) -> Result<Range<Position>, Error> {
    let at = |value| schema.encode_sort(value).map(Position::At);
    let after = |value| schema.encode_sort(value).map(|key| Position::after(&key));
    Ok(match condition {
        None => Position::START..Position::End,
        Some(SortCondition::Equal(value)) => at(value)?..after(value)?,
        Some(SortCondition::Less(value)) => Position::START..at(value)?,
        Some(SortCondition::LessOrEqual(value)) => Position::START..after(value)?,
        Some(SortCondition::Greater(value)) => after(value)?..Position::End,
        Some(SortCondition::GreaterOrEqual(value)) => at(value)?..Position::End,
        Some(SortCondition::Between(low, high)) => at(low)?..after(high)?,
        Some(SortCondition::BeginsWith(value)) => at(value)?..Position::after_prefix(&schema.encode_sort(value)?),
    })
}
