//! The write path, which every change of an item takes: puts, updates, deletes, intents and expiries.
//!
//! A write joins the queue of its item ([`run_queued`]). For each batch of waiting writes, the queue:
//!
//! 1. Reads the item and [settles](super::settle) it. If step 4 is all that depends on the item, a guess will do.
//! 2. Applies the writes to an [`ItemDraft`], except those that have a [receipt](crate::receipts).
//! 3. Writes an entry to each index whose key changes.
//! 4. Stores the result if the revision is unchanged. That condition is what keeps a delayed write from taking effect
//!    after a later one, so an absent item is written by its revision too.
//! 5. [Settles the result](super::complete), under a definition that is current after step 4. An acknowledged write is
//!    therefore in every index and in the stream.
//!
//! Only `InternalServerError` leaves the outcome open. After any other error, the attempt never takes effect.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use quorate_model::registers::{Draft, DraftOutcome, QueuedUpdate, Snapshot, UpdateDeadlines, WriteError, run_queued};
use quorate_protocol::formats::FormatLevel;
use quorate_protocol::register::{Change, Condition};
use quorate_protocol::types::{Address, Instant};
use quorate_protocol::wire::{Failure, FailureCode};

use super::answer;
use super::complete::{WrittenItem, is_outdated};
use super::draft::{Action, ItemDraft, ItemQuota, ItemWrite, Written};
use super::settle::{Purpose, StoredItem};
use crate::envelope::{Attempt, Cause, Content, Envelope, Event, Intent, Pending};
use crate::indexes::{IndexKind, IndexStatus};
use crate::receipts::{self, BatchReceipts, Invocation};
use crate::streams::StreamStatus;
use crate::tables::{LeasedTable, TableDefinition};
use crate::value::Item;
use crate::{Error, ErrorKind, InjectedBug, Receipts, Requester, ResponseQuota, Store, indexes};

/// The time limit of a request. The store of a [`Session`](crate::Session) enforces it too.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The age of a request from which its write is no longer applied. The rest of its time is for learning the outcome.
///
/// The purge of a deleted table begins later than this, so no write mistakes a purged item for an absent one.
const APPLY_TIMEOUT: Duration = Duration::from_secs(7);

/// Returns the deadlines of the writes of a request that starts now. Call it before the request gets its lease, so that
/// the deadlines precede any purge of the table.
pub(crate) fn deadlines(now: Instant) -> UpdateDeadlines {
    UpdateDeadlines { apply: now.after(APPLY_TIMEOUT), resolve: now.after(REQUEST_TIMEOUT) }
}

/// An [`ItemWrite`] in the queue of its item.
struct QueuedWrite<S> {
    /// The write, which its request owns. If the client disconnects, the memory is freed together with its charge.
    write: Weak<ItemWrite>,
    table: LeasedTable<S>,
    /// The transaction for which the write is stored as an intent.
    attempt: Option<Attempt>,
    /// The storage quota of the table, if it has one.
    quota: Option<ItemQuota>,
    response: Option<Arc<dyn ResponseQuota>>,
    /// The level whose formats the write may produce.
    level: FormatLevel,
    invocation: Option<Invocation>,
    /// Whether the write stores a receipt for its invocation. That takes space, which a delete may not have.
    leaves_receipt: bool,
    /// The time by which the request must be answered.
    deadline: Instant,
}

/// The result of a write whose batch has not committed yet.
///
/// The item to return is kept in its stored form. Decoded, it can take a hundred times the memory that was charged.
struct PendingResult {
    result: Result<Written, Error>,
    returned: Option<Bytes>,
}

impl PendingResult {
    fn new(mut result: Result<Written, Error>) -> Self {
        let returned = returned_item(&mut result).take().map(answer::encode_attributes);
        Self { result, returned }
    }

    fn into_result(mut self) -> Result<Written, Error> {
        if let Some(bytes) = self.returned {
            *returned_item(&mut self.result) = Envelope::decode(&bytes)?.into_image();
        }
        self.result
    }
}

const fn returned_item(result: &mut Result<Written, Error>) -> &mut Option<Item> {
    match result {
        Ok(written) => &mut written.attributes,
        Err(error) => &mut error.item,
    }
}

/// One try of a batch, from its read to its write.
struct WriteBatch<S> {
    table: LeasedTable<S>,
    address: Address,
    /// The settled item.
    basis: StoredItem,
    /// Whether `basis` is a guess, which only a successful write confirms.
    is_guess: bool,
    /// The changes, or the error with which all writes of the batch fail.
    draft: Result<ItemDraft, Error>,
    receipts: BatchReceipts,
    /// The time by which the oldest write must be answered.
    deadline: Instant,
    /// The transaction of the batch's only write, if it is an intent.
    attempt: Option<Attempt>,
    /// The envelope that was sent.
    sent: Option<Envelope>,
    /// The item with the intent, once that is stored.
    stored_intent: Option<Snapshot>,
}

/// Separates the errors that the queue handles, because they may depend on the quota or the deadline of one write.
fn queue_error<S: Store>(error: &Error) -> Option<S::Error> {
    let code = match error.kind {
        ErrorKind::Throttling => FailureCode::Overloaded,
        ErrorKind::InsufficientStorage => FailureCode::DiskFull,
        ErrorKind::ServiceUnavailable => FailureCode::NotApplied,
        _ => return None,
    };
    Some(S::local_error(Failure::new(code, error.message.clone())))
}

/// Returns whether a write to `table` involves more than its item.
fn has_derived_data(table: &TableDefinition) -> bool {
    !table.indexes.is_empty() || table.streams.iter().any(|stream| stream.status != StreamStatus::Disabled)
}

/// Extends the `message` of a delete that a full disk has refused, with the reasons why it may need space in `table`.
fn add_delete_remedies(message: &mut String, table: &TableDefinition) {
    if table.open_stream().is_some() {
        message.push_str("; a delete needs space for its stream record, so disable the stream with UpdateTable first");
    } else if table.streams.iter().any(|stream| stream.status == StreamStatus::Disabling) {
        message.push_str("; the item's last change needs space in the stream, so retry once that has ended");
    }
    // A local index is backfilled only after a restore, and cannot be deleted.
    for index in table.indexes.iter().filter(|it| it.kind == IndexKind::Global && it.status == IndexStatus::Creating) {
        message.extend(["; the item may need space in the new index ", &index.name, ", so delete that index first"]);
    }
}

impl<S: Store> QueuedWrite<S> {
    /// Settles the item, and returns it with the receipts that this write needs.
    async fn settle(
        &self,
        table: &mut LeasedTable<S>,
        address: &Address,
        item: StoredItem,
        purpose: Purpose<'_>,
    ) -> Result<(StoredItem, BatchReceipts), Error> {
        let mut item = table.settle(address, item, purpose).await?;
        if item.envelope.is_empty() {
            item.envelope.receipts = receipts::find_archived(table, address, item.revision).await?;
        }
        let mut receipts = BatchReceipts::new(&item.envelope.receipts, table.store.now());
        if let Some(invocation) = self.invocation {
            receipts.load(table, address, invocation).await?;
        }
        Ok((item, receipts))
    }

    /// Returns whether `batch` has the archived receipts that this write needs, or can take them from the cache.
    fn load_cached(&self, batch: &mut WriteBatch<S>) -> bool {
        self.invocation.is_none_or(|it| batch.receipts.load_cached(&batch.table.database, &batch.address, it))
    }

    /// Applies the write and adds its receipt, or answers it from the receipt of another attempt.
    fn apply_once(
        &mut self,
        write: &ItemWrite,
        table: &LeasedTable<S>,
        draft: &mut ItemDraft,
        receipts: &mut BatchReceipts,
    ) -> PendingResult {
        let response = self.response.as_deref();
        if let Some(answer) = self.invocation.and_then(|invocation| receipts.find(&table.database, invocation)) {
            table.database.stats.replayed_writes.add(1);
            draft.count_replay();
            let image = draft.image();
            return PendingResult::new(answer.and_then(|it| answer::replay(write, &it, image.as_deref(), response)));
        }
        let output = PendingResult::new(draft.apply(write, table.definition(), self.quota.as_mut(), response));
        let is_change = matches!(output.result, Ok(Written { is_change: true, .. }));
        if self.leaves_receipt
            && let Some(invocation) = self.invocation
            && (is_change || invocation.is_repeat() && !table.has_bug(InjectedBug::RepeatWithoutReceipt))
            && let Some(answer) = answer::encode(write, &output.result, output.returned.as_ref(), self.quota.as_ref())
        {
            receipts.add(invocation, &answer);
        }
        output
    }
}

impl<S: Store> QueuedUpdate<S> for QueuedWrite<S> {
    type Draft = WriteBatch<S>;
    type Output = PendingResult;

    async fn guess(&mut self, store: &S, address: &Address) -> Option<Snapshot> {
        // A repeat usually finds its receipt, and writes nothing.
        let is_repeat = self.invocation.is_some_and(Invocation::is_repeat);
        if is_repeat || self.attempt.is_some() || has_derived_data(self.table.definition()) {
            return None;
        }
        let guess = Snapshot::guess(store, address).await?;
        if self.table.has_bug(InjectedBug::TrustGuess) {
            return Some(Snapshot::new(guess.value, guess.revision));
        }
        Some(guess)
    }

    async fn load(&mut self, _: &S, address: &Address, stored: Snapshot) -> Result<WriteBatch<S>, S::Error> {
        let mut table = self.table.clone();
        let mut basis = StoredItem { revision: stored.revision, envelope: Envelope::default() };
        let mut receipts = BatchReceipts::default();
        let draft = match table.decode(address, &stored) {
            Ok(item) => {
                let stored_image = item.envelope.content.image.clone();
                let purpose = if stored.is_guess() { Purpose::Guess } else { Purpose::Write };
                self.settle(&mut table, address, item, purpose).await.map(|settled| {
                    (basis, receipts) = settled;
                    let mut draft = ItemDraft::new(Ok(basis.envelope.content.image.clone()));
                    // A full disk has left an intent uninstalled. No write may be answered from an image that a backup
                    // would not find.
                    if basis.revision == stored.revision && basis.envelope.content.image != stored_image {
                        draft.mark_changed();
                    }
                    draft
                })
            }
            Err(error) => table.renew(0).await.map(|()| ItemDraft::new(Err(error))),
        };
        if let Some(error) = draft.as_ref().err().and_then(queue_error::<S>) {
            return Err(error);
        }
        Ok(WriteBatch {
            table,
            address: address.clone(),
            basis,
            is_guess: stored.is_guess(),
            draft,
            receipts,
            deadline: self.deadline,
            attempt: None,
            sent: None,
            stored_intent: None,
        })
    }

    fn can_follow(&self, batch: &mut WriteBatch<S>) -> bool {
        let Ok(draft) = &batch.draft else { return true };
        // An envelope has room for one intent or one event. Below level 3, that event has only one change.
        let is_sealed =
            self.attempt.is_some() && draft.is_changed() || self.level < FormatLevel::V3 && !draft.steps().is_empty();
        if is_sealed || batch.attempt.is_some() || draft.is_full() || batch.receipts.is_full() {
            return false;
        }
        self.load_cached(batch)
    }

    fn apply(&mut self, _: &S, batch: &mut WriteBatch<S>) -> PendingResult {
        // The queue can drop the write for which it has loaded the batch, and then starts with the next one.
        let is_loaded = self.load_cached(batch);
        let output = match (&mut batch.draft, self.write.upgrade()) {
            (Err(error), _) => PendingResult::new(Err(error.clone())),
            (Ok(draft), Some(write)) if is_loaded => self.apply_once(&write, &batch.table, draft, &mut batch.receipts),
            _ => PendingResult::new(Err(Error::new(ErrorKind::ServiceUnavailable, "the write lost its turn; retry"))),
        };
        if output.result.is_ok() {
            batch.attempt.clone_from(&self.attempt);
        }
        output
    }

    fn amend(&self, output: &mut PendingResult, batch: &WriteBatch<S>) {
        match (&batch.draft, &mut output.result) {
            (Err(error), _) => *output = PendingResult::new(Err(error.clone())),
            (Ok(_), Ok(written)) if self.attempt.is_some() => written.intent.clone_from(&batch.stored_intent),
            _ => {}
        }
    }
}

impl<S: Store> Draft<S> for WriteBatch<S> {
    async fn prepare(&mut self) -> Result<Option<(Condition, Change)>, S::Error> {
        let envelope = match self.new_envelope().await {
            Ok(Some(envelope)) => envelope,
            Ok(None) => return Ok(None),
            Err(error) => {
                let queue_error = queue_error::<S>(&error);
                self.draft = Err(error);
                return queue_error.map_or(Ok(None), Err);
            }
        };
        let condition = if self.table.has_bug(InjectedBug::WriteWithoutRevision) {
            Condition::None
        } else if self.table.has_bug(InjectedBug::AbsentHasNoRevision) && self.basis.envelope.is_empty() {
            Condition::Absent
        } else {
            Condition::Revision(self.basis.revision)
        };
        let change = self.table.change_to(&envelope).await;
        if self.attempt.is_some() {
            self.stored_intent = Some(Snapshot::new(change.value().cloned(), self.basis.revision));
        }
        self.sent = Some(envelope);
        Ok(Some((condition, change)))
    }

    async fn finish(&mut self, outcome: DraftOutcome) {
        let old = &self.basis.envelope.content;
        match (outcome, self.sent.take(), &mut self.stored_intent) {
            (DraftOutcome::Written(revision), _, Some(intent)) => {
                // The transaction checks the definition itself, once it has all of its intents.
                intent.revision = revision;
            }
            (DraftOutcome::Written(revision), Some(envelope), None) => {
                indexes::summarize(&self.table, &self.address, revision, &envelope);
                indexes::delete_entries(&self.table, &self.address, old, &envelope.content);
                if envelope.is_transient() || is_outdated(&self.table) {
                    let written = WrittenItem {
                        table: self.table.clone(),
                        address: self.address.clone(),
                        item: StoredItem { revision, envelope },
                        old: old.clone(),
                        cause: self.draft.as_ref().map_or(Cause::User, ItemDraft::cause),
                    };
                    Box::pin(written.complete(self.deadline)).await;
                }
            }
            (DraftOutcome::Conflict, Some(Envelope { content, pending, .. }), _) => {
                let new = if let Some(Pending::Intent(intent)) = pending { intent.change } else { Some(content) };
                indexes::delete_entries(&self.table, &self.address, &new.unwrap_or_default(), old);
            }
            // The item was settled under a definition that was current after its read.
            _ => {}
        }
    }
}

impl<S: Store> WriteBatch<S> {
    /// Writes the index entries of the batch's result, and returns the envelope to store, if any.
    async fn new_envelope(&self) -> Result<Option<Envelope>, Error> {
        let Self { table, address, basis, draft: Ok(draft), .. } = self else { return Ok(None) };
        // Entries and archived receipts would stay even if the guess turned out to be wrong.
        if self.is_guess && (has_derived_data(table.definition()) || self.receipts.are_due(draft.image().is_none())) {
            return Ok(None);
        }
        let change = match draft.image() {
            _ if !draft.is_changed() => None,
            image if table.definition().indexes.is_empty() => Some(Content { image, entries: Vec::new() }),
            image => Some(Box::pin(indexes::add_entries(table, address, basis, image)).await?),
        };
        let old = &basis.envelope.content;
        let (content, pending) = match (self.attempt.clone(), change, draft.steps().split_first()) {
            (Some(attempt), change, _) => (old.clone(), Some(Pending::Intent(Intent { attempt, change }))),
            (None, Some(new), Some((first, later))) => {
                let event = table.event_for(address, old, first.cause).await?;
                (new, event.map(|event| Pending::Event(Event { steps: later.to_vec(), ..event })))
            }
            (None, Some(new), None) => (new, None),
            (None, None, _) if self.receipts.is_changed() => (old.clone(), None),
            (None, None, _) => return Ok(None),
        };
        let definition_version = table.definition().version;
        let mut envelope = Envelope { definition_version, content, pending, receipts: Receipts::default() };
        envelope.receipts = self.receipts.merge(table, address, basis.revision, envelope.is_vacant()).await?;
        Ok(Some(envelope))
    }
}

impl<S: Store> LeasedTable<S> {
    /// Applies `write` to the item at `address`. Waits for a transaction that holds the item.
    pub(crate) async fn write_item(
        &self,
        address: &Address,
        write: &Arc<ItemWrite>,
        requester: Option<&dyn Requester>,
        deadlines: UpdateDeadlines,
    ) -> Result<Written, Error> {
        let started = self.store.instant();
        loop {
            let mut result = self.enqueue(address, write, None, requester, deadlines).await;
            // Stating the purpose from the start would keep deletes and puts from sharing a batch.
            if matches!(write.action, Action::Delete { .. })
                && matches!(&result, Err(error) if error.kind == ErrorKind::InsufficientStorage)
            {
                result = Box::pin(self.freeing_space().enqueue(address, write, None, requester, deadlines)).await;
            }
            if let Err(error) = &mut result
                && error.kind == ErrorKind::InsufficientStorage
                && matches!(write.action, Action::Delete { .. })
            {
                add_delete_remedies(&mut error.message, self.definition());
            }
            // The write waits outside the queue, in which the transaction may need its turn.
            if !self.wait_if_held(address, &result, started, deadlines.apply).await {
                return result;
            }
        }
    }

    /// Stores the result of `write` as an intent of `attempt`, which [`Written::intent`] returns.
    ///
    /// Fails with `TransactionConflict` if another transaction holds the item.
    pub(crate) async fn write_intent(
        &self,
        address: &Address,
        write: &Arc<ItemWrite>,
        attempt: &Attempt,
        requester: &dyn Requester,
        deadlines: UpdateDeadlines,
    ) -> Result<Written, Error> {
        self.enqueue(address, write, Some(attempt), Some(requester), deadlines).await
    }

    async fn enqueue(
        &self,
        address: &Address,
        write: &Arc<ItemWrite>,
        attempt: Option<&Attempt>,
        requester: Option<&dyn Requester>,
        mut deadlines: UpdateDeadlines,
    ) -> Result<Written, Error> {
        let has_bug = |bug| self.has_bug(bug);
        let deadline = deadlines.resolve;
        let level = self.store.format_level();
        // A transaction is recognized by its token instead.
        let is_recognized = level >= FormatLevel::V3 && attempt.is_none();
        let invocation = if is_recognized { requester.and_then(Requester::invocation) } else { None };
        let mut leaves_receipt = invocation.is_some();
        if has_bug(InjectedBug::EvaluateAfterUnknownOutcome) || has_bug(InjectedBug::ReportUnknownAsUnavailable) {
            deadlines.resolve = Instant::default();
        }
        loop {
            let quota = requester.and_then(|requester| requester.storage_quota(&self.definition().name));
            let queued = QueuedWrite {
                write: Arc::downgrade(write),
                table: self.clone(),
                attempt: attempt.cloned(),
                quota: quota.map(|quota| ItemQuota::new(quota, address)),
                response: requester.and_then(Requester::response_quota),
                level,
                invocation,
                leaves_receipt,
                deadline,
            };
            match run_queued(&self.store, address.clone(), deadlines, queued).await {
                Ok(pending) => return pending.into_result(),
                Err(WriteError::OutcomeUnknown { .. }) if has_bug(InjectedBug::EvaluateAfterUnknownOutcome) => {}
                Err(WriteError::OutcomeUnknown { cause, .. }) if has_bug(InjectedBug::ReportUnknownAsUnavailable) => {
                    return Err(Error::new(ErrorKind::ServiceUnavailable, cause.to_string()));
                }
                Err(WriteError::NotApplied(cause))
                    if leaves_receipt
                        && matches!(write.action, Action::Delete { .. })
                        && S::failure_code(&cause) == Some(FailureCode::DiskFull) =>
                {
                    self.database.stats.unprotected_writes.add(1);
                    leaves_receipt = false;
                }
                Err(error) => return Err(Error::from_write::<S>(&error)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::capacity::{Capacity, IndexCapacity};
    use crate::value::Value;

    #[test]
    fn pending_result_holds_no_decoded_item() {
        let item = Some(Item::from([("a".to_owned(), Value::List(vec![Value::Null]))]));
        let failed = Error { item: item.clone(), ..Error::new(ErrorKind::ConditionalCheckFailed, "failed") };
        let written = Written {
            attributes: item.clone(),
            capacity: Capacity::default(),
            index_capacity: IndexCapacity::default(),
            bytes: 0,
            is_change: true,
            intent: None,
        };
        for result in [Ok(written), Err(failed)] {
            let mut pending = PendingResult::new(result);
            assert_eq!(*returned_item(&mut pending.result), None);
            assert_eq!(*returned_item(&mut pending.into_result()), item);
        }
    }
}
