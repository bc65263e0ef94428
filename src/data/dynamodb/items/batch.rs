//! `BatchWriteItem`.
//!
//! Widely used programs discard `UnprocessedItems`, so the node retries each write for as long as it can. Only those
//! that it cannot apply by then are returned, and only if others were applied, which an error would deny.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_model::registers::UpdateDeadlines;
use quorate_protocol::access::AccessLevel;
use quorate_protocol::types::{Address, backoff};
use serde::{Deserialize, Serialize, Serializer};

use super::collection::ItemCollectionMetrics;
use super::draft::{Action, ItemWrite, Written};
use super::options::{ReturnOptions, ReturnParameters};
use super::require_distinct;
use super::write::deadlines;
use crate::capacity::{Capacity, ConsumedCapacity, IndexCapacity};
use crate::operations::Request;
use crate::tables::{LeasedTable, TableName};
use crate::value::{Item, ItemParameter, UniqueMap, Value, json_size};
use crate::{Error, ErrorKind, Invocation, Requester, Session, Store};

/// Maximum number of writes in a batch, as at AWS.
const WRITES_MAX: usize = 25;
/// The delay before the first retry of a write: enough for the other writes of its batch to free their memory.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(20);
/// The cap on that delay, which doubles with each retry.
const RETRY_DELAY_MAX: Duration = Duration::from_millis(500);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct BatchWriteItem {
    request_items: UniqueMap<TableName, Vec<WriteRequest>>,
    return_consumed_capacity: Option<String>,
    return_item_collection_metrics: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct WriteRequest {
    put_request: Option<PutRequest>,
    delete_request: Option<DeleteRequest>,
    /// An extension for `quorate dynamodb import`, which would otherwise need one conditional `PutItem` per item.
    quorate_put_if_absent: Option<PutRequest>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct PutRequest {
    item: ItemParameter,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct DeleteRequest {
    key: UniqueMap<String, Value>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct BatchWriteResponse {
    unprocessed_items: BTreeMap<TableName, Vec<Unprocessed>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    consumed_capacity: Vec<ConsumedCapacity>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    item_collection_metrics: BTreeMap<TableName, Vec<ItemCollectionMetrics>>,
}

/// A write that was not applied, which is serialized as its `WriteRequest`.
struct Unprocessed(Arc<ItemWrite>);

impl Unprocessed {
    /// Returns the names of the request and of its parameter, and the item or key.
    fn parts(&self) -> (&'static str, &'static str, &Item) {
        match &self.0.action {
            Action::Put(item) => ("PutRequest", "Item", item),
            Action::PutIfAbsent(item) => ("QuoratePutIfAbsent", "Item", item),
            Action::Delete { key } => ("DeleteRequest", "Key", key),
            Action::Update { .. } | Action::Check { .. } | Action::Expire { .. } => {
                unreachable!("a batch has only puts and deletes")
            }
        }
    }
}

impl Serialize for Unprocessed {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (request, parameter, item) = self.parts();
        serializer.collect_map([(request, BTreeMap::from([(parameter, item)]))])
    }
}

type WritesByTable = BTreeMap<TableName, Vec<Arc<ItemWrite>>>;

/// A write that has passed all checks.
struct Element<'a, S> {
    name: &'a TableName,
    table: &'a LeasedTable<S>,
    address: Address,
    write: Arc<ItemWrite>,
}

impl WriteRequest {
    fn into_write(self, options: ReturnOptions) -> Result<Arc<ItemWrite>, Error> {
        let action = match (self.put_request, self.delete_request, self.quorate_put_if_absent) {
            (Some(put), None, None) => Action::Put(put.item.0.into()),
            (None, Some(delete), None) => Action::Delete { key: delete.key.0 },
            (None, None, Some(put)) => Action::PutIfAbsent(put.item.0.into()),
            _ => return Err(Error::validation("A WriteRequest must have exactly one of PutRequest and DeleteRequest")),
        };
        Ok(Arc::new(ItemWrite { action, condition: None, options }))
    }
}

impl BatchWriteItem {
    /// Makes the checks that need no table, and returns the writes of each table.
    fn validate(self) -> Result<(WritesByTable, ReturnOptions), Error> {
        let tables = self.request_items.0;
        if tables.is_empty() {
            return Err(Error::validation("The requestItems parameter is required for BatchWriteItem"));
        }
        if let Some((name, writes)) = tables.iter().find(|(_, writes)| !(1..=WRITES_MAX).contains(&writes.len())) {
            return Err(Error::validation(format!(
                "1 validation error detected: Value '{{{name}=[{} requests]}}' at 'requestItems' failed to satisfy \
                 constraint: Map value must satisfy constraint: [Member must have length less than or equal to \
                 {WRITES_MAX}, Member must have length greater than or equal to 1]",
                writes.len()
            )));
        }
        let returned = ReturnParameters {
            consumed_capacity: self.return_consumed_capacity,
            item_collection_metrics: self.return_item_collection_metrics,
            ..ReturnParameters::default()
        };
        let options = returned.parse()?;
        if tables.values().map(Vec::len).sum::<usize>() > WRITES_MAX {
            return Err(Error::validation("Too many items requested for the BatchWriteItem call"));
        }
        let mut by_table = BTreeMap::new();
        for (name, requests) in tables {
            let writes = requests.into_iter().map(|request| request.into_write(options));
            by_table.insert(name, writes.collect::<Result<_, _>>()?);
        }
        Ok((by_table, options))
    }
}

impl Request for BatchWriteItem {
    type Response = BatchWriteResponse;

    const LEVEL: AccessLevel = AccessLevel::Write;

    fn tables(&self) -> impl Iterator<Item = &TableName> {
        self.request_items.0.keys()
    }

    async fn run<S: Store>(self, session: &Session<'_, S>) -> Result<BatchWriteResponse, Error> {
        let (tables, options) = self.validate()?;
        let deadlines = deadlines(session.store.instant());
        let mut elements = Vec::new();
        let leases = session.tables(tables.keys().collect()).await?;
        for ((name, writes), table) in tables.iter().zip(&leases) {
            for write in writes {
                let address = write.action.address(table.definition())?;
                elements.push(Element { name, table, address, write: write.clone() });
            }
        }
        require_distinct(elements.iter().map(|element| &element.address))?;
        // A failure waits for all other writes too, so that none of them begins after the answer.
        let results = join_all(elements.iter().map(|element| write_with_retries(session, element, deadlines))).await;
        respond(session.requester, &elements, &results, options)
    }
}

async fn write_with_retries<S: Store>(
    session: &Session<'_, S>,
    element: &Element<'_, S>,
    deadlines: UpdateDeadlines,
) -> Result<Written, Error> {
    let Element { table, address, write, .. } = element;
    let mut retries = 0;
    loop {
        let error = match table.write_item(address, write, None, Some(session.requester), deadlines).await {
            Ok(written) => return Ok(written),
            Err(error) => error,
        };
        let retry_at = session.store.instant().after(backoff(RETRY_DELAY_MIN, retries, RETRY_DELAY_MAX));
        // These kinds mean that the write was not applied. If it may have been, a retry could overwrite a later write.
        if !matches!(error.kind, ErrorKind::Throttling | ErrorKind::ServiceUnavailable) || retry_at >= deadlines.apply {
            return Err(error);
        }
        session.store.sleep_until(retry_at).await;
        retries += 1;
    }
}

/// Returns the writes that have failed, or the error of the whole request.
fn unprocessed<S: Store>(
    requester: &dyn Requester,
    elements: &[Element<'_, S>],
    results: &[Result<Written, Error>],
) -> Result<BTreeMap<TableName, Vec<Unprocessed>>, Error> {
    let errors: Vec<_> = results.iter().filter_map(|result| result.as_ref().err()).collect();
    let mut unprocessed = BTreeMap::<_, Vec<_>>::new();
    let Some(&error) = errors.iter().find(|error| error.kind == ErrorKind::InternalServerError).or(errors.first())
    else {
        return Ok(unprocessed);
    };
    // Every kind but `InternalServerError` promises that the request had no effect. That holds if no write changed its
    // item, as when a client repeats a batch. The repeat must report the cause, or the client would go on forever.
    if !results.iter().flatten().any(|written| written.is_change) {
        return Err(error.clone());
    }
    for (element, _) in elements.iter().zip(results).filter(|(_, result)| result.is_err()) {
        unprocessed.entry(element.name.clone()).or_default().push(Unprocessed(element.write.clone()));
    }
    // A write that a repeat could not apply may still be applied by an earlier attempt, unless its refusal has left a
    // receipt.
    let is_repeat = requester.invocation().is_some_and(Invocation::is_repeat);
    let is_open = error.kind == ErrorKind::InternalServerError
        || is_repeat && errors.iter().any(|error| error.kind != ErrorKind::Validation);
    let bytes = unprocessed.values().flatten().map(|write| json_size(write.parts().2)).sum();
    if !is_open && requester.response_quota().is_none_or(|quota| quota.reserve(bytes).is_ok()) {
        return Ok(unprocessed);
    }
    let applied = results.len() - errors.len();
    let message = format!("only {applied} of {} writes are known to have been applied: {error}", results.len());
    Err(Error::new(ErrorKind::InternalServerError, message))
}

fn respond<S: Store>(
    requester: &dyn Requester,
    elements: &[Element<'_, S>],
    results: &[Result<Written, Error>],
    options: ReturnOptions,
) -> Result<BatchWriteResponse, Error> {
    let unprocessed_items = unprocessed(requester, elements, results)?;
    let mut capacities = BTreeMap::<_, (Capacity, IndexCapacity)>::new();
    let mut collections = BTreeMap::<_, Vec<_>>::new();
    for (element, result) in elements.iter().zip(results) {
        let Ok(written) = result else { continue };
        let (table, indexes) = capacities.entry(element.name).or_default();
        *table += written.capacity;
        *indexes += &written.index_capacity;
        if options.reports_collection {
            let reports = collections.entry(element.name.clone()).or_default();
            element.write.report_collection(element.table.definition(), reports);
        }
    }
    collections.retain(|_, reports| !reports.is_empty());
    let reports = capacities
        .into_iter()
        .filter_map(|(name, (table, indexes))| Some(table.report(name, options.capacity)?.with_indexes(&indexes)));
    Ok(BatchWriteResponse {
        unprocessed_items,
        consumed_capacity: reports.collect(),
        item_collection_metrics: collections,
    })
}
