//! The parameters and the result that `Query` and `Scan` share.
//!
//! `Limit` and the size of a page count the items that exist, before the filter and the projection. Nothing else ends
//! a page, because some applications take a short page for the last one. A page that outlasts its request fails,
//! unless it has too many live items for any retry to succeed: see [`PageBuilder::end_in_time`].

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_model::registers::Snapshot;
use quorate_protocol::register::Revision;
use quorate_protocol::types::{Address, Instant, WallTime};
use quorate_protocol::wire::GetReply;
use serde::Serialize;

use super::rows::{PageRows, Row, Scope};
use crate::capacity::{Capacity, ConsumedCapacity, ReturnConsumedCapacity};
use crate::envelope::{Envelope, Intent, Pending};
use crate::error::Violations;
use crate::expression::{Condition, KeyCondition, Parameters, Projection, WORK_BYTES_MAX};
use crate::items::{HeldItem, StoredItem};
use crate::key::{EncodedKey, KeyAttribute, KeySchema};
use crate::tables::{LeasedTable, TableName};
use crate::value::stored::{JsonImage, write_image};
use crate::value::{Image, Item};
use crate::{Error, Requester, Store};

/// The size at which a page ends, by AWS's formula. The item that reaches it is still included.
pub(super) const PAGE_BYTES: usize = 1024 * 1024;
/// The time for which a page leaves the thread to other requests, after each [`WORK_BYTES_MAX`] of its filter.
const FILTER_PAUSE: Duration = Duration::from_millis(1);
/// The time after which a page that gets its items one by one ends, if it has [`SLOW_PAGE_ITEMS`].
const SLOW_PAGE_TIME: Duration = Duration::from_secs(8);
/// The number of live items that shows a page to be slow for another reason than tombstones.
const SLOW_PAGE_ITEMS: usize = 1_000;
/// The largest stored item whose JSON is charged only after it is written. That can be 60 times as large.
const DIRECT_BYTES_MAX: usize = 16 * 1024;

/// The contents of a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Select {
    SpecificAttributes,
    Count,
    AllAttributes,
    AllProjectedAttributes,
}

impl Select {
    /// The order is that of AWS's error message.
    const CHOICES: [(&str, Self); 4] = [
        ("SPECIFIC_ATTRIBUTES", Self::SpecificAttributes),
        ("COUNT", Self::Count),
        ("ALL_ATTRIBUTES", Self::AllAttributes),
        ("ALL_PROJECTED_ATTRIBUTES", Self::AllProjectedAttributes),
    ];
}

/// The parameters of both operations, before their validation.
pub(super) struct PageParameters {
    pub(super) index_name: Option<String>,
    pub(super) select: Option<String>,
    pub(super) limit: Option<i64>,
    pub(super) consistent_read: Option<bool>,
    pub(super) return_consumed_capacity: Option<String>,
    pub(super) expressions: Parameters,
}

/// The response to a `Query` or a `Scan`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Page {
    /// The JSON of each item, which [`Self::to_json`] adds.
    #[serde(skip)]
    items: Option<Vec<Vec<u8>>>,
    count: usize,
    scanned_count: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) last_evaluated_key: Option<Item>,
    #[serde(skip_serializing_if = "Option::is_none")]
    consumed_capacity: Option<ConsumedCapacity>,
}

impl Page {
    /// Returns the body of the response. A `RawValue` for each item would parse it again.
    pub(super) fn to_json(&self) -> Vec<u8> {
        let rest = serde_json::to_vec(self).expect("a page has only strings as keys");
        let Some(items) = &self.items else { return rest };
        let mut parts: Vec<&[u8]> = vec![br#"{"Items":["#];
        parts.extend(items.iter().flat_map(|item| [b",", item.as_slice()]).skip(1));
        parts.extend([b"],", &rest[1..]]);
        parts.concat()
    }
}

/// An item as a page shows it.
pub(super) struct VisibleItem {
    pub(super) image: Image,
    /// The revision that was read, unless the image also depends on a transaction.
    revision: Option<Revision>,
}

/// A page that is being filled.
pub(super) struct PageBuilder {
    pub(super) rows: PageRows,
    /// The names of the attributes of a `LastEvaluatedKey`.
    key_names: BTreeSet<String>,
    /// The [work](Condition::work) of the filter since the last pause.
    work: usize,
    /// The end of [`SLOW_PAGE_TIME`], if that applies.
    slow_at: Option<Instant>,
    /// The highest version of the table's definition that an envelope has named.
    definition_version: u64,
    pub(super) index_name: Option<String>,
    pub(super) select: Option<Select>,
    pub(super) consistent_read: Option<bool>,
    pub(super) return_consumed_capacity: Option<ReturnConsumedCapacity>,
    pub(super) projection: Option<Projection>,
    pub(super) filter: Option<Condition>,
    pub(super) key_condition: Option<KeyCondition>,
}

impl PageBuilder {
    /// Makes every check that needs no table, and starts an empty page.
    pub(super) fn new(parameters: PageParameters) -> Result<Self, Error> {
        let mut violations = Violations::default();
        let capacity = ReturnConsumedCapacity::parse(parameters.return_consumed_capacity.as_deref(), &mut violations);
        let select = violations.choose(parameters.select.as_deref(), "select", &Select::CHOICES);
        check_constraints(&parameters, &mut violations);
        violations.finish()?;
        check_select(select, &parameters)?;
        let expressions = parameters.expressions.parse()?;
        let limit = parameters.limit.and_then(|limit| limit.try_into().ok()).unwrap_or(usize::MAX);
        Ok(Self {
            rows: PageRows::new(limit),
            key_names: BTreeSet::new(),
            work: 0,
            slow_at: None,
            definition_version: 0,
            index_name: parameters.index_name,
            select,
            consistent_read: parameters.consistent_read,
            return_consumed_capacity: capacity,
            projection: expressions.projection,
            filter: expressions.condition,
            key_condition: expressions.key_condition,
        })
    }

    /// Lets a page with many items end shortly before its request times out. A megabyte can take 100,000 gets, which a
    /// retry would only repeat, so the table could otherwise never be read over a slow link.
    pub(super) fn end_in_time(&mut self, now: Instant) {
        self.slow_at = Some(now.after(SLOW_PAGE_TIME));
    }

    /// Sets the scope of the page and the attributes of its cursor, before the first read.
    pub(super) fn begin<'a>(&mut self, scope: Scope, keys: impl Iterator<Item = &'a KeyAttribute>, now: WallTime) {
        self.rows.begin(scope, now);
        self.key_names = keys.map(|key| key.name.clone()).collect();
    }

    /// Returns the number of items until the page reaches its `Limit`.
    pub(super) const fn items_left(&self) -> usize {
        self.rows.items_left()
    }

    /// Returns the number of bytes until the page reaches [`PAGE_BYTES`].
    pub(super) const fn bytes_left(&self) -> usize {
        PAGE_BYTES.saturating_sub(self.rows.bytes())
    }

    /// Evaluates items of a table, in the order of the page, until it is full. Returns whether it is.
    pub(super) async fn add_until_full<S: Store>(
        &mut self,
        table: &LeasedTable<S>,
        items: Vec<(Address, GetReply)>,
        requester: &dyn Requester,
    ) -> Result<bool, Error> {
        table.read_intents(held_items(&items), &mut self.rows.intents).await?;
        for (address, reply) in items {
            if self.add_stored(table, &address, reply, requester).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Evaluates the item of a table that was read at `address`. Returns whether the page is then full.
    async fn add_stored<S: Store>(
        &mut self,
        table: &LeasedTable<S>,
        address: &Address,
        reply: GetReply,
        requester: &dyn Requester,
    ) -> Result<bool, Error> {
        let stored = Snapshot::from_reply::<S>(reply).map_err(|error| Error::from_store::<S>(&error))?;
        if self.rows.has_revision(address, stored.revision) {
            return Ok(self.rows.is_full());
        }
        if let Some(JsonImage { json, key, bytes }) = self.convert_directly(&stored) {
            self.end_if_slow(&table.store);
            if let Some(quota) = requester.response_quota() {
                quota.reserve(self.rows.json_bytes() + json.len())?;
            }
            let address = address.clone();
            let revision = Some(stored.revision);
            self.rows.insert(Row {
                address,
                revision,
                key,
                bytes,
                index_bytes: 0,
                passes_filter: true,
                json: Some(json),
            });
        } else if let Some(item) = self.resolve(table, address, table.decode(address, &stored)?).await? {
            self.add(address.clone(), &item, 0, requester)?;
        } else {
            self.rows.remove(address);
        }
        Ok(self.rows.is_full())
    }

    /// Converts an item that the page returns as it is stored. Returns `None` if the item must be decoded.
    fn convert_directly(&mut self, stored: &Snapshot) -> Option<JsonImage> {
        if self.filter.is_some() || self.projection.is_some() || self.select == Some(Select::Count) {
            return None;
        }
        let value = stored.value.as_ref().filter(|value| value.len() <= DIRECT_BYTES_MAX)?;
        let (definition_version, image) = Envelope::decode_to_json(value, &self.key_names)?;
        self.definition_version = self.definition_version.max(definition_version);
        Some(image)
    }

    fn end_if_slow(&mut self, store: &impl Store) {
        if self.rows.as_slice().len() >= SLOW_PAGE_ITEMS && self.slow_at.is_some_and(|at| store.instant() >= at) {
            self.rows.end_here();
        }
    }

    /// Returns the image that the page shows for `item`, if it exists.
    pub(super) async fn resolve<S: Store>(
        &mut self,
        table: &LeasedTable<S>,
        address: &Address,
        item: StoredItem,
    ) -> Result<Option<VisibleItem>, Error> {
        if self.work >= WORK_BYTES_MAX {
            self.work = 0;
            table.store.sleep(FILTER_PAUSE).await;
        }
        self.end_if_slow(&table.store);
        let has_intent = matches!(item.envelope.pending, Some(Pending::Intent(Intent { change: Some(_), .. })));
        let revision = (!has_intent).then_some(item.revision);
        let envelope = table.visible_with(address, item, &mut self.rows.intents).await?;
        self.definition_version = self.definition_version.max(envelope.definition_version);
        Ok(envelope.into_image().map(|image| VisibleItem { image, revision }))
    }

    /// Evaluates the item whose place in the page is `address`, and of which an index projects `index_bytes`.
    pub(super) fn add(
        &mut self,
        address: Address,
        item: &VisibleItem,
        index_bytes: usize,
        requester: &dyn Requester,
    ) -> Result<(), Error> {
        let image = &item.image;
        let passes_filter = self.filter.as_ref().is_none_or(|filter| filter.holds_for(image));
        let mut json = None;
        if passes_filter && self.select != Some(Select::Count) {
            let projected = self.projection.as_ref().map(|projection| projection.apply_to(image));
            let returned = json.insert(projected.as_ref().unwrap_or(image).to_json());
            if let Some(quota) = requester.response_quota() {
                quota.reserve(self.rows.json_bytes() + returned.len())?;
            }
        }
        let mut key = Vec::new();
        write_image(&image.select(|name| self.key_names.contains(name)), &mut key);
        let bytes = image.size();
        self.work += self.filter.as_ref().map_or(0, |filter| filter.work(bytes));
        self.rows.insert(Row { address, revision: item.revision, key, bytes, index_bytes, passes_filter, json });
        Ok(())
    }

    /// Renews the lease. Fails if the table has been deleted, because its purge may have removed items from the page.
    pub(super) async fn confirm<S: Store>(&self, table: &mut LeasedTable<S>) -> Result<(), Error> {
        table.renew(self.definition_version).await
    }

    /// Completes a page of a table.
    pub(super) async fn finish<S: Store>(
        mut self,
        name: &TableName,
        mut table: LeasedTable<S>,
        requester: &dyn Requester,
    ) -> Result<Page, Error> {
        while let Some(rereads) = self.rows.reread(&table, table.definition().storage()).await? {
            let held = rereads.iter().flat_map(|reread| held_items(&reread.items)).collect();
            table.read_intents(held, &mut self.rows.intents).await?;
            for reread in rereads {
                self.rows.remove_missing(&reread);
                let bytes =
                    reread.items.iter().flat_map(|(_, reply)| &reply.versions).map(|version| version.value.len()).sum();
                for (address, reply) in reread.items {
                    self.add_stored(&table, &address, reply, requester).await?;
                }
                release_reads(requester, bytes);
            }
        }
        self.confirm(&mut table).await?;
        let capacity = Capacity::read(self.rows.bytes(), self.consistent_read.into());
        let consumed_capacity = capacity.report(name, self.return_consumed_capacity);
        Ok(self.into_page(consumed_capacity))
    }

    /// Returns the page, which is the last one unless it is full.
    pub(super) fn into_page(self, consumed_capacity: Option<ConsumedCapacity>) -> Page {
        let last_evaluated_key = if self.rows.is_full() { self.rows.last_key() } else { None };
        let rows = self.rows.into_vec();
        let scanned_count = rows.len();
        let count = rows.iter().filter(|row| row.passes_filter).count();
        let items = (self.select != Some(Select::Count)).then(|| rows.into_iter().filter_map(|row| row.json).collect());
        Page { items, count, scanned_count, last_evaluated_key, consumed_capacity }
    }
}

/// Returns those of `items` that have an intent with a change.
fn held_items(items: &[(Address, GetReply)]) -> Vec<HeldItem> {
    items
        .iter()
        .filter_map(|(address, reply)| HeldItem::of(address, reply.revision()?, &reply.versions.last()?.value))
        .collect()
}

/// Ends the charge for stored items of `bytes` that a page has read and dropped.
pub(super) fn release_reads(requester: &dyn Requester, bytes: usize) {
    if let Some(quota) = requester.response_quota() {
        quota.release_reads(bytes);
    }
}

/// Encodes an `ExclusiveStartKey`.
pub(super) fn encode_start_key(schema: &KeySchema, key: &Item) -> Result<EncodedKey, Error> {
    schema.encode_key(key).map_err(invalid_start_key)
}

/// Creates the error for an `ExclusiveStartKey` that cannot come from an earlier page.
pub(super) fn invalid_start_key(detail: impl std::fmt::Display) -> Error {
    Error::validation(format!("The provided starting key is invalid: {detail}"))
}

/// Checks the parameters that have a range or a pattern.
fn check_constraints(parameters: &PageParameters, violations: &mut Violations) {
    if let Some(name) = &parameters.index_name {
        if !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte)) {
            violations.add(name, "indexName", "satisfy regular expression pattern: [a-zA-Z0-9_.-]+");
        }
        violations.check_length(name, "indexName", name.len(), 3..=255);
    }
    if let Some(limit) = parameters.limit {
        violations.check_range(limit, "limit", 1..=i64::MAX);
    }
}

/// Checks `Select` against the other parameters.
fn check_select(select: Option<Select>, parameters: &PageParameters) -> Result<(), Error> {
    let legacy = parameters.expressions.attributes_to_get.as_ref().map(|_| "AttributesToGet");
    let projection = parameters.expressions.projection_expression.as_ref().map(|_| "ProjectionExpression");
    let conflict = |name, choice| format!("Cannot specify the {name} when choosing to get {choice}");
    let message = match (select, legacy.or(projection)) {
        (Some(Select::Count), Some(name)) => conflict(name, "only the Count"),
        (Some(Select::AllAttributes), Some(name)) => conflict(name, "ALL_ATTRIBUTES"),
        (Some(Select::AllProjectedAttributes), Some(name)) => conflict(name, "ALL_PROJECTED_ATTRIBUTES"),
        (Some(Select::AllProjectedAttributes), None) if parameters.index_name.is_none() => {
            "ALL_PROJECTED_ATTRIBUTES can be used only when Querying using an IndexName".to_owned()
        }
        (Some(Select::SpecificAttributes), None) => {
            "Must specify the AttributesToGet or ProjectionExpression when choosing to get SPECIFIC_ATTRIBUTES"
                .to_owned()
        }
        _ => return Ok(()),
    };
    Err(Error::validation(format!("1 validation error detected: {message}")))
}
