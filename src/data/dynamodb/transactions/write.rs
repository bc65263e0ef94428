//! The attempts of a `TransactWriteItems`, as far as they run in its request.
//!
//! A transaction first waits for its [turn](super::queues), so it competes only with those of other nodes. An attempt
//! takes the *contended* items one by one in the order of their addresses, and waits for each. It then stores the other
//! intents at once, without waiting. A transaction that waits thus holds only earlier items, so there are no deadlocks.
//! If an attempt fails only because other transactions hold some items, those are contended in the next one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_model::registers::UpdateDeadlines;
use quorate_protocol::access::Overhead;
use quorate_protocol::types::{Address, Instant};
use quorate_protocol::wire::WritePurpose;
use serde::Serialize;

use super::driver::{self, Beginning, StoredIntents, Target, Verdict};
use super::record::{self, Phase, TransactionRecord};
use super::request::{Token, WriteTransaction};
use super::response::{CancellationReason, CapacityKind, CapacitySums, TransactionCapacity, canceled};
use super::{ActionItem, ActionPermit, CONCURRENCY_MAX, TableSet, check_size, lease_tables, locate};
use crate::capacity::ReturnConsumedCapacity;
use crate::envelope::Attempt;
use crate::items::{Action, ItemCollectionMetrics, ItemWrite, ReturnOptions, Written, deadlines};
use crate::tables::{LeasedTable, TableDefinition, TableName};
use crate::value::Image;
use crate::{Error, ErrorKind, InjectedBug, ResponseQuota, Session, Store};

/// The age of a request from which it no longer waits for its turn. It must still have time for [`WAIT_TIMEOUT`].
const TURN_TIMEOUT: Duration = Duration::from_secs(4);
/// The time after its turn has come for which a request waits for the transactions of other nodes. The rest of the time
/// for which a record may be pending is for the other items and the commit.
const WAIT_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of actions up to which all count as contended after a conflict. More would take long one by one.
const SMALL_ACTIONS_MAX: usize = 8;
/// Maximum number of attempts of one request.
const ATTEMPTS_MAX: usize = 6;
/// Maximum size of an envelope that is kept to save the read before its intent is installed. It outlasts the memory
/// charge of its request, and the 4 MB of a transaction do not cover its old image.
const KEPT_BYTES_MAX: usize = 16 << 10;
/// The size of the record of an attempt that has ended, with its token.
const ENDED_RECORD_BYTES: u64 = 2 * Overhead::RECORD_BYTES as u64;

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct TransactWriteResponse {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    consumed_capacity: Vec<TransactionCapacity>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    item_collection_metrics: BTreeMap<TableName, Vec<ItemCollectionMetrics>>,
}

/// The results of the actions in one attempt.
struct ActionResults {
    written: Vec<Option<Written>>,
    failures: Vec<Option<CancellationReason>>,
    /// The total size of the items.
    bytes: usize,
    /// The size of the JSON of the items in `failures`.
    json_bytes: usize,
    quota: Option<Arc<dyn ResponseQuota>>,
}

impl ActionResults {
    fn new(count: usize, quota: Option<Arc<dyn ResponseQuota>>) -> Self {
        let written = (0..count).map(|_| None).collect();
        Self { written, failures: vec![None; count], bytes: 0, json_bytes: 0, quota }
    }

    /// Adds the result of an action. Fails if the other actions no longer matter.
    fn add(&mut self, position: usize, result: Result<Written, Error>) -> Result<(), Error> {
        match result {
            Ok(mut written) => {
                written
                    .intent
                    .take_if(|intent| intent.value.as_ref().is_some_and(|value| value.len() > KEPT_BYTES_MAX));
                self.bytes += written.bytes;
                self.written[position] = Some(written);
            }
            Err(error) => {
                if let Some(item) = &error.item {
                    self.bytes += item.size();
                    self.json_bytes += item.to_json().len();
                    self.quota.as_ref().map_or(Ok(()), |quota| quota.reserve(self.json_bytes))?;
                }
                self.failures[position] = Some(CancellationReason::of(&error).ok_or(error)?);
            }
        }
        check_size(self.bytes)
    }

    fn codes(&self) -> impl Iterator<Item = &'static str> {
        self.failures.iter().flatten().map(|failure| failure.code)
    }

    fn has_failed(&self) -> bool {
        self.codes().next().is_some()
    }

    fn take_intents(&mut self) -> StoredIntents {
        let written = self.written.iter_mut().enumerate();
        written.filter_map(|(position, written)| Some((position, written.as_mut()?.intent.take()))).collect()
    }

    /// Returns the error of an attempt that has failed.
    fn into_error(self) -> Error {
        // SDKs retry `ThrottlingException`, but not a cancellation.
        let is_throttled = self.codes().all(|code| code == CancellationReason::THROTTLING);
        match self.failures.iter().flatten().find_map(|failure| failure.message.as_ref()) {
            Some(message) if is_throttled => Error::new(ErrorKind::Throttling, message),
            _ => canceled(self.failures),
        }
    }
}

/// The end of an attempt that did not fail the request.
enum AttemptOutcome {
    Committed(ActionResults),
    Repeat,
    /// Another attempt may succeed. If there is none, this is the answer.
    Retry(Error),
}

/// A request whose actions have passed all checks that need no item.
struct Transaction<'a, S> {
    session: &'a Session<'a, S>,
    tables: TableSet<S>,
    items: Vec<ActionItem>,
    writes: Vec<Arc<ItemWrite>>,
    token: Option<Token>,
    options: ReturnOptions,
    /// The positions of the contended actions, in the order of their addresses.
    contended: Vec<usize>,
    /// The ID of the latest attempt.
    attempt_id: Option<u128>,
    permit: Arc<ActionPermit>,
    started: Instant,
    deadlines: UpdateDeadlines,
    wait_end: Instant,
}

pub(super) async fn run<S: Store>(
    session: &Session<'_, S>,
    request: WriteTransaction,
) -> Result<TransactWriteResponse, Error> {
    let changes = || request.writes.iter().filter(|write| !matches!(write.action, Action::Check { .. }));
    let only_deletes =
        changes().next().is_some() && changes().all(|write| matches!(write.action, Action::Delete { .. }));
    let purpose = if only_deletes { WritePurpose::FreeSpace } else { WritePurpose::Store };
    let node_store = &session.node_store.with_purpose(purpose);
    let session = &Session { store: session.store.with_purpose(purpose), node_store, ..*session };
    let result = run_attempts(session, request).await;
    if let Err(Error { kind: ErrorKind::TransactionCanceled, reasons, .. }) = &result {
        let stats = &session.database.stats;
        match reasons.iter().any(|reason| reason.code == CancellationReason::CONFLICT) {
            true => stats.transactions_conflicted.add(1),
            false => stats.transactions_canceled.add(1),
        }
    }
    result
}

async fn run_attempts<S: Store>(
    session: &Session<'_, S>,
    request: WriteTransaction,
) -> Result<TransactWriteResponse, Error> {
    let WriteTransaction { tables, writes, token, options } = request;
    let started = session.store.instant();
    let (tables, positions) = lease_tables(session, tables).await?;
    let locate_by = |address: fn(&Action, &TableDefinition) -> Result<Address, Error>| {
        let actions = writes.iter().zip(&positions);
        let addresses = actions.map(|(write, table)| address(&write.action, tables.leases[*table].definition()));
        locate(positions.clone(), addresses.collect())
    };
    let items = match (locate_by(Action::address), &token) {
        // An index that rejects a put may be newer than the token's transaction, whose record then gives the answer.
        (Err(error), Some(token)) => match locate_by(Action::primary_address) {
            Ok(items) if Box::pin(record::exists(&session.store, &token.key)).await? => items,
            _ => return Err(error),
        },
        (items, _) => items?,
    };
    let shared = &session.database.transactions;
    let permit = Arc::new(shared.admit(session.requester.principal(), items.len())?);
    let addresses = items.iter().map(|item| item.address.clone()).collect();
    let entry = shared.queues.take(&session.store, addresses, started.after(TURN_TIMEOUT)).await?;
    let mut transaction = Transaction {
        session,
        tables,
        items,
        writes,
        token,
        options,
        contended: Vec::new(),
        attempt_id: None,
        permit,
        started,
        deadlines: deadlines(started),
        wait_end: session.store.instant().after(WAIT_TIMEOUT),
    };
    // Other nodes probably want the items too, and an attempt that does not wait for them would be wasted.
    if entry.has_waited {
        transaction.add_contended(|_| false);
    }
    let mut attempts = 0;
    loop {
        attempts += 1;
        match transaction.attempt().await? {
            AttemptOutcome::Committed(results) => return Ok(transaction.respond(&results)),
            AttemptOutcome::Repeat => return Box::pin(transaction.respond_to_repeat()).await,
            AttemptOutcome::Retry(error) if attempts == ATTEMPTS_MAX => return Err(error),
            AttemptOutcome::Retry(_) => {}
        }
    }
}

/// Returns whether a write has the same effect on the indexes and the stream under both definitions.
fn is_equivalent(old: &TableDefinition, new: &TableDefinition) -> bool {
    let stream = |table: &TableDefinition| table.open_stream().map(|stream| stream.id.as_u128());
    stream(old) == stream(new)
        && old.indexes.iter().map(|index| &index.id).eq(new.indexes.iter().map(|index| &index.id))
}

/// Renews a lease, and returns whether the intents that were stored under it are still valid.
async fn confirm<S: Store>(table: &mut LeasedTable<S>) -> Result<bool, Error> {
    let old = table.definition().clone();
    table.renew(0).await?;
    Ok(is_equivalent(&old, table.definition()))
}

impl<S: Store> Transaction<'_, S> {
    async fn attempt(&mut self) -> Result<AttemptOutcome, Error> {
        let store = &self.session.store;
        let deadline = self.deadlines.resolve;
        self.admit_record().await?;
        let id = store.random_id();
        let aborted = self.attempt_id.replace(id);
        let key =
            self.token.as_ref().map_or_else(|| Bytes::copy_from_slice(&id.to_be_bytes()), |token| token.key.clone());
        let attempt = Attempt { record: key, id };
        let digest = self.token.as_ref().map(|token| token.digest);
        let record = TransactionRecord { attempt: attempt.clone(), digest, phase: Phase::Pending };
        let target = |item: &ActionItem| Target {
            table: self.tables.leases[item.table].for_node(),
            address: item.address.clone(),
            intent: None,
        };
        let targets = self.items.iter().map(target).collect();
        let beginning = driver::begin(self.session, record, aborted, targets, self.permit.clone(), deadline).await?;
        let Beginning::Open(open) = beginning else {
            return Ok(AttemptOutcome::Repeat);
        };
        let mut results = match self.store_intents(&attempt).await {
            Ok(results) => results,
            Err(error) => {
                open.abort(store, Verdict::Abandon, deadline).await;
                return Err(error);
            }
        };
        let intents = results.take_intents();
        let outcome = match results.has_failed() {
            true => self.after_failure(results),
            false => match self.confirm_tables().await {
                Ok(true) => {
                    open.commit(store, intents, deadline).await?;
                    return Ok(AttemptOutcome::Committed(results));
                }
                Ok(false) => {
                    let message = "the tables of the transaction are being changed by too many requests; retry";
                    Ok(AttemptOutcome::Retry(Error::new(ErrorKind::Throttling, message)))
                }
                Err(error) => Err(error),
            },
        };
        open.abort(store, Verdict::Abort(intents), deadline).await;
        outcome
    }

    /// Counts the record of an attempt toward the overhead of each table that has a storage quota.
    async fn admit_record(&self) -> Result<(), Error> {
        let Session { requester, store, .. } = self.session;
        for table in &self.tables.leases {
            let Some(quota) = requester.storage_quota(&table.definition().name) else { continue };
            match (quota.require_room(), &self.token) {
                (Ok(()), _) => quota.add_overhead(Overhead::Tombstones, ENDED_RECORD_BYTES),
                // A repeat gets its answer from the existing record.
                (Err(_), Some(token)) if Box::pin(record::exists(store, &token.key)).await? => {}
                (Err(error), _) => return Err(error),
            }
        }
        Ok(())
    }

    async fn confirm_tables(&mut self) -> Result<bool, Error> {
        let checks: Vec<_> = self.tables.leases.iter_mut().map(confirm).collect();
        let checks: Vec<_> = stream::iter(checks).buffer_unordered(CONCURRENCY_MAX).try_collect().await?;
        Ok(!checks.contains(&false))
    }

    /// Decides whether another attempt follows one in which actions have failed.
    fn after_failure(&mut self, results: ActionResults) -> Result<AttemptOutcome, Error> {
        let has_only_conflicts = results.codes().all(|code| code == CancellationReason::CONFLICT);
        if !has_only_conflicts || self.session.store.instant() >= self.wait_end {
            return Err(results.into_error());
        }
        self.add_contended(|position| results.failures[position].is_some());
        Ok(AttemptOutcome::Retry(results.into_error()))
    }

    /// Marks the actions that have met a conflict as contended, or all actions of a small transaction.
    fn add_contended(&mut self, has_conflict: impl Fn(usize) -> bool) {
        let is_small = self.items.len() <= SMALL_ACTIONS_MAX;
        self.contended.extend((0..self.items.len()).filter(|position| is_small || has_conflict(*position)));
        self.contended.sort_unstable_by_key(|position| &self.items[*position].address);
        self.contended.dedup();
    }

    /// Evaluates every action, also after one has failed, so that each has its cancellation reason.
    async fn store_intents(&self, attempt: &Attempt) -> Result<ActionResults, Error> {
        let mut results = ActionResults::new(self.items.len(), self.session.requester.response_quota());
        for &position in &self.contended {
            let ActionItem { table, address } = &self.items[position];
            let table = &self.tables.leases[*table];
            loop {
                let (_, result) = self.store_intent(position, attempt).await;
                if results.has_failed() || !table.wait_if_held(address, &result, self.started, self.wait_end).await {
                    results.add(position, result)?;
                    break;
                }
            }
        }
        let others = (0..self.items.len()).filter(|position| !self.contended.contains(position));
        let others: Vec<_> = others.map(|position| self.store_intent(position, attempt)).collect();
        let mut others = stream::iter(others).buffer_unordered(CONCURRENCY_MAX);
        while let Some((position, result)) = others.next().await {
            results.add(position, result)?;
        }
        Ok(results)
    }

    async fn store_intent(&self, position: usize, attempt: &Attempt) -> (usize, Result<Written, Error>) {
        let ActionItem { table, address } = &self.items[position];
        let table = &self.tables.leases[*table];
        let write = &self.writes[position];
        let requester = self.session.requester;
        if table.has_bug(InjectedBug::CheckWithoutIntent) && matches!(write.action, Action::Check { .. }) {
            return (position, Box::pin(table.write_item(address, write, None, Some(requester), self.deadlines)).await);
        }
        (position, table.write_item(address, write, Some(attempt), Some(requester), self.deadlines).await)
    }

    fn respond(&self, results: &ActionResults) -> TransactWriteResponse {
        let mut sums = CapacitySums::new(&self.tables.names);
        let mut collections = BTreeMap::<_, Vec<_>>::new();
        for ((item, write), written) in self.items.iter().zip(&self.writes).zip(results.written.iter().flatten()) {
            sums.add_write(item.table, written);
            if self.options.reports_collection && !matches!(write.action, Action::Check { .. }) {
                let reports = collections.entry(self.tables.names[item.table].clone()).or_default();
                write.report_collection(self.tables.leases[item.table].definition(), reports);
            }
        }
        collections.retain(|_, reports| !reports.is_empty());
        let consumed_capacity = sums.report(&self.tables.names, CapacityKind::Write, self.options.capacity);
        TransactWriteResponse { consumed_capacity, item_collection_metrics: collections }
    }

    /// Reports the capacity for reading the items, as AWS does.
    async fn respond_to_repeat(&self) -> Result<TransactWriteResponse, Error> {
        let mode = self.options.capacity.filter(|mode| *mode != ReturnConsumedCapacity::None);
        let reads: Vec<_> = self.items.iter().filter(|_| mode.is_some()).map(|item| self.read_size(item)).collect();
        let sizes: Vec<_> = stream::iter(reads).buffered(CONCURRENCY_MAX).try_collect().await?;
        let mut sums = CapacitySums::new(&self.tables.names);
        for (item, bytes) in self.items.iter().zip(sizes) {
            sums.add_read(item.table, bytes);
        }
        let consumed_capacity = sums.report(&self.tables.names, CapacityKind::Read, mode);
        Ok(TransactWriteResponse { consumed_capacity, item_collection_metrics: BTreeMap::new() })
    }

    async fn read_size(&self, item: &ActionItem) -> Result<usize, Error> {
        let stored = self.tables.leases[item.table].get(&item.address).await?;
        Ok(stored.envelope.content.image.as_ref().map_or(0, Image::size))
    }
}
