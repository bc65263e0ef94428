//! `Scan`: a [`TableWalk`] over a whole table or one segment.
//!
//! Segment *i* of *n* is the *i*-th of *n* equal intervals of the key hash. An item's segment and its place in it thus
//! depend only on its key, and not on other items or on the nodes that own it.

use std::ops::RangeInclusive;

use quorate_protocol::access::AccessLevel;
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::{self, Address};
use serde::Deserialize;

use super::TableWalk;
use super::index::IndexRead;
use super::page::{Page, PageBuilder, PageParameters, encode_start_key, invalid_start_key};
use super::rows::Scope;
use crate::error::Violations;
use crate::expression::{ConditionalOperator, LegacyCondition, Names, Parameters, Values, check_key_paths};
use crate::operations::Request;
use crate::tables::{LeasedTable, TableName};
use crate::value::{UniqueMap, Value};
use crate::{Error, Session, Store};

/// Maximum value of `TotalSegments`.
const SEGMENTS_MAX: i64 = 1_000_000;

/// The parameters of `Scan`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct Scan {
    table_name: TableName,
    index_name: Option<String>,
    select: Option<String>,
    limit: Option<i64>,
    consistent_read: Option<bool>,
    segment: Option<i64>,
    total_segments: Option<i64>,
    exclusive_start_key: Option<UniqueMap<String, Value>>,
    return_consumed_capacity: Option<String>,
    filter_expression: Option<String>,
    projection_expression: Option<String>,
    expression_attribute_names: Option<Names>,
    expression_attribute_values: Option<Values>,
    #[serde(rename = "ScanFilter")]
    legacy_filter: Option<UniqueMap<String, LegacyCondition>>,
    conditional_operator: Option<ConditionalOperator>,
    attributes_to_get: Option<Vec<String>>,
}

impl Request for Scan {
    type Response = Page;

    const LEVEL: AccessLevel = AccessLevel::Read;

    fn encode(page: Page) -> Vec<u8> {
        page.to_json()
    }

    fn tables(&self) -> impl Iterator<Item = &TableName> {
        std::iter::once(&self.table_name)
    }

    async fn run<S: Store>(self, session: &Session<'_, S>) -> Result<Page, Error> {
        let mut page = PageBuilder::new(PageParameters {
            index_name: self.index_name,
            select: self.select,
            limit: self.limit,
            consistent_read: self.consistent_read,
            return_consumed_capacity: self.return_consumed_capacity,
            expressions: Parameters {
                names: self.expression_attribute_names,
                values: self.expression_attribute_values,
                filter_expression: self.filter_expression,
                projection_expression: self.projection_expression,
                scan_filter: self.legacy_filter,
                conditional_operator: self.conditional_operator,
                attributes_to_get: self.attributes_to_get,
                ..Parameters::default()
            },
        })?;
        page.end_in_time(session.store.instant());
        let segment = Segment::new(self.segment, self.total_segments)?;
        let leased = session.table(&self.table_name).await?;
        check_key_paths(leased.definition(), page.projection.as_ref(), page.filter.as_ref())?;
        let start = self.exclusive_start_key.map(|key| key.0);
        if let Some(index) = page.index_name.take() {
            let read = IndexRead::open(leased, session.requester, &index, page).await?;
            return read.scan(&self.table_name, segment, start).await;
        }
        let table = leased.definition();
        let start = start.map(|key| encode_start_key(&table.key_schema, &key)).transpose()?;
        let start = start.map(|key| key.address(table.storage()));
        let walk = segment.walk(&session.store, table.storage(), start.as_ref())?.expecting(page.items_left());
        page.begin(segment.scope(&session.store, start)?, table.key_schema.attributes(), session.store.earliest_time());
        fill(session, &leased, walk, &mut page).await?;
        page.finish(&self.table_name, leased, session.requester).await
    }
}

/// Adds the items of `walk` to `page` until it is full.
async fn fill<S: Store>(
    session: &Session<'_, S>,
    leased: &LeasedTable<S>,
    mut walk: TableWalk<S>,
    page: &mut PageBuilder,
) -> Result<(), Error> {
    while let Some(batch) = walk.next_batch().await? {
        if page.add_until_full(leased, batch, session.requester).await? {
            break;
        }
    }
    Ok(())
}

/// One of the parts of a parallel scan.
#[derive(Debug, Clone, Copy)]
pub(super) struct Segment {
    index: u64,
    total: u64,
}

impl Segment {
    fn new(index: Option<i64>, total: Option<i64>) -> Result<Self, Error> {
        let mut violations = Violations::default();
        violations.check_range(total.unwrap_or(1), "totalSegments", 1..=SEGMENTS_MAX);
        violations.check_range(index.unwrap_or(0), "segment", 0..=SEGMENTS_MAX - 1);
        violations.finish()?;
        let required = "parameter is required but was not present in the request when";
        Err(Error::validation(match (index.map(i64::unsigned_abs), total.map(i64::unsigned_abs)) {
            (None, None) => return Ok(Self { index: 0, total: 1 }),
            (Some(index), Some(total)) if index < total => return Ok(Self { index, total }),
            (Some(_), Some(_)) => {
                "The Segment parameter is zero-based and must be less than parameter TotalSegments".into()
            }
            (Some(_), None) => format!("The TotalSegments {required} Segment parameter is present"),
            (None, Some(_)) => format!("The Segment {required} parameter TotalSegments is present"),
        }))
    }

    /// Starts a walk over this segment of `table`, after `start` if it is given.
    pub(super) fn walk<S: Store>(
        self,
        store: &S,
        table: &types::TableName,
        start: Option<&Address>,
    ) -> Result<TableWalk<S>, Error> {
        let walk = TableWalk::new(store, table).within(&self.hashes());
        let Some(address) = start else { return Ok(walk) };
        let order = store.scan_order().map_err(|error| Error::from_store::<S>(&error))?;
        let hash = KeyHash::of(address, order.hash_seed);
        self.check_start(hash)?;
        Ok(walk.after(address, hash))
    }

    /// Returns the addresses that [`Self::walk`] visits.
    pub(super) fn scope<S: Store>(self, store: &S, after: Option<Address>) -> Result<Scope, Error> {
        let order = store.scan_order().map_err(|error| Error::from_store::<S>(&error))?;
        Ok(Scope::Scan { hash_seed: order.hash_seed, hashes: self.hashes(), after })
    }

    /// Returns the key hashes of the segment's items.
    fn hashes(self) -> RangeInclusive<u64> {
        let start = |index: u64| (u128::from(index) << 64) / u128::from(self.total);
        let hash = |value: u128| u64::try_from(value).expect("the index is below the total");
        hash(start(self.index))..=hash(start(self.index + 1) - 1)
    }

    /// Checks that the `ExclusiveStartKey` with this hash is in the segment.
    fn check_start(self, hash: KeyHash) -> Result<(), Error> {
        if self.hashes().contains(&hash.to_bits()) {
            return Ok(());
        }
        let Self { index, total } = self;
        Err(invalid_start_key(format_args!(
            "Invalid ExclusiveStartKey. Please use ExclusiveStartKey with correct Segment. TotalSegments: {total} \
             Segment: {index}"
        )))
    }
}
