//! The write path, which every change of an item takes: `PutItem`, `UpdateItem`, `DeleteItem`, transactions and expiry.
//!
//! An item is a linearizable register, so it has no siblings. It has one value, an [`Envelope`] with the attributes and
//! any unfinished work, and a *revision* that every write changes.
//!
//! A request calls [`LeasedTable::write_item`], which adds its write to the queue of the item. One task serves that
//! queue, and takes the waiting writes as a *batch*. For each batch, [`commit`]:
//!
//! 1. Reads the item and [settles](super::settle) it, which finishes the work that earlier writers have left.
//! 2. Applies the writes to an [`ItemDraft`]. A retried request gets the answer in its [receipt](crate::receipts).
//! 3. Writes an entry to each index whose key changes.
//! 4. Stores the result if the revision is unchanged. That condition is what keeps a delayed write from taking effect
//!    after a later one, so an absent item is written by its revision too.
//! 5. [Settles the result](super::complete), under a table definition that is current after step 4. An acknowledged
//!    write is therefore in every index and in the stream.
//!
//! The first try skips the read and starts from a *guess*: this node's copy of the item, which may be stale or a
//! proposal that is not chosen. Only step 4 confirms a guess, and stores the event or the intent that rests on it. A
//! try that does not get that far answers nothing, and later tries never guess. A wrong guess can leave only entries
//! that no envelope names.
//!
//! If step 4 gets no answer, [`UpdateBatch::write`] asks the owners for the outcome until the request's deadline. If
//! that fails too, the client gets `InternalServerError`, and whichever node next settles the item does step 5. After
//! any other error, the write never takes effect.

use std::sync::{Arc, Weak};
use std::time::Duration;

use quorate_model::registers::{Snapshot, UpdateBatch, UpdateDeadlines, UpdateQueue, WriteError, join_queue};
use quorate_protocol::formats::GatedFix;
use quorate_protocol::register::{Condition, Revision};
use quorate_protocol::types::{Address, Instant};
use quorate_protocol::wire::{Failure, FailureCode};

use super::answer;
use super::complete::{WrittenItem, is_outdated};
use super::draft::{Action, ItemDraft, ItemQuota, ItemWrite, StoredWrite, Written};
use super::settle::{Purpose, StoredItem};
use crate::envelope::{Attempt, Cause, Content, Envelope, Event, Intent, Pending};
use crate::indexes::{IndexKind, IndexStatus};
use crate::receipts::{self, BatchReceipts, Invocation};
use crate::streams::StreamStatus;
use crate::tables::{LeasedTable, TableDefinition};
use crate::{Error, ErrorKind, InjectedBug, Receipts, Requester, ResponseQuota, Store, indexes};

/// The time limit of a request. The store of a [`Session`](crate::Session) enforces it too.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The age of a request from which its write is no longer applied. The rest of its time is for learning the outcome.
///
/// The purge of a deleted table begins later than this, so no write mistakes a purged item for an absent one.
const APPLY_TIMEOUT: Duration = Duration::from_secs(7);

/// The time after a change of a table by which no write under an older definition can be proposed any longer: I51 (late
/// writes are not proposed). A request begins before its lease ends. Beyond [`REQUEST_TIMEOUT`], this covers that
/// lease, the error of a forwarded deadline, and clocks at different rates.
pub(crate) const WRITE_WAIT: Duration = Duration::from_secs(12);

/// Returns the deadlines of the writes of a request that starts now. Call it before the request gets its lease, so that
/// the deadlines precede any purge of the table.
pub(crate) fn deadlines(now: Instant) -> UpdateDeadlines {
    UpdateDeadlines { apply: now.after(APPLY_TIMEOUT), resolve: now.after(REQUEST_TIMEOUT) }
}

impl<S: Store> LeasedTable<S> {
    /// Applies `write` to the item at `address`. The write joins the queue of the item again if a transaction held the
    /// item, or if it is a delete that a full disk has refused.
    ///
    /// With the `attempt` of a transaction, the result is stored as an *intent*, which takes effect only if that
    /// transaction commits. Such a write never waits for another one, and fails with `TransactionConflict` instead.
    pub(crate) async fn write_item(
        &self,
        address: &Address,
        write: &Arc<ItemWrite>,
        attempt: Option<&Attempt>,
        requester: Option<&dyn Requester>,
        mut deadlines: UpdateDeadlines,
    ) -> Result<Written, Error> {
        let has_bug = |bug| self.has_bug(bug);
        let started = self.store.instant();
        let deadline = deadlines.resolve;
        if has_bug(InjectedBug::EvaluateAfterUnknownOutcome) || has_bug(InjectedBug::ReportUnknownAsUnavailable) {
            deadlines.resolve = Instant::default();
        }
        // The invocation identifies the retries of one request. A transaction has its token for that.
        let invocation = if attempt.is_none() { requester.and_then(Requester::invocation) } else { None };
        let is_delete = matches!(write.action, Action::Delete { .. });
        let mut leaves_receipt = invocation.is_some();
        let mut freeing_space: Option<Box<Self>> = None;
        loop {
            let table = freeing_space.as_deref().unwrap_or(self);
            let name = &self.definition().name;
            let quota = match write.action {
                Action::Expire { .. } => self.database.storage_quota(name),
                _ => requester.and_then(|requester| requester.storage_quota(name)),
            };
            let queued = QueuedWrite {
                write: Arc::downgrade(write),
                table: table.clone(),
                attempt: attempt.cloned(),
                quota: quota.map(|quota| ItemQuota::new(quota, address)),
                response: requester.and_then(Requester::response_quota),
                invocation,
                leaves_receipt,
                deadline,
            };
            let mut result = match join_queue(&table.store, address.clone(), deadlines, queued, serve_queue).await {
                Ok(result) => result,
                Err(WriteError::OutcomeUnknown { .. }) if has_bug(InjectedBug::EvaluateAfterUnknownOutcome) => continue,
                Err(WriteError::OutcomeUnknown { cause, .. }) if has_bug(InjectedBug::ReportUnknownAsUnavailable) => {
                    Err(Error::new(ErrorKind::ServiceUnavailable, cause.to_string()))
                }
                Err(WriteError::NotApplied(cause))
                    if is_delete && leaves_receipt && S::failure_code(&cause) == Some(FailureCode::DiskFull) =>
                {
                    // The delete may succeed without its receipt, which takes space.
                    self.database.stats.unprotected_writes.add(1);
                    leaves_receipt = false;
                    continue;
                }
                Err(error) => Err(Error::from_write::<S>(&error)),
            };
            if attempt.is_some() {
                return result;
            }
            leaves_receipt = invocation.is_some();
            if is_delete
                && let Err(error) = &mut result
                && error.kind == ErrorKind::InsufficientStorage
            {
                if freeing_space.is_none() {
                    // Use the disk reserve. Doing so from the start would keep deletes and puts from sharing a batch.
                    freeing_space = Some(Box::new(self.freeing_space()));
                    continue;
                }
                add_delete_remedies(&mut error.message, self.definition());
            }
            freeing_space = None;
            // The write waits outside the queue, in which the transaction may need its turn.
            if !self.wait_if_held(address, &result, started, deadlines.apply).await {
                return result;
            }
        }
    }
}

/// The result of a write, which counts only if its batch commits.
type PendingResult = Result<Written, Error>;

/// The writes that share one compare-and-set of their item.
type WriteBatch<'a, S> = UpdateBatch<'a, S, QueuedWrite<S>, PendingResult>;

/// Commits one batch after the other, until the queue of the item is empty.
async fn serve_queue<S: Store>(mut queue: UpdateQueue<S, QueuedWrite<S>, PendingResult>) {
    while let Some(mut batch) = queue.next_batch() {
        let committed = commit(&mut batch).await;
        batch.reply(committed).await;
    }
}

/// Takes a batch through the five steps. It starts again if another writer came first, or if a guess was not enough.
async fn commit<S: Store>(batch: &mut WriteBatch<'_, S>) -> Result<(), WriteError<S::Error>> {
    if let Some(guess) = guess_item(batch.oldest(), batch.address()).await {
        batch.start_from(guess);
    }
    // 1. Read the item, and finish the work that earlier writers have left in it.
    while let Some(stored) = batch.read().await? {
        let is_guess = stored.is_guess();
        let mut change = match settle_item(batch.oldest(), batch.address(), stored).await {
            Err(_) if is_guess => continue,
            settled => settled?,
        };

        // 2. Check the condition of each write and apply it, in memory.
        batch.apply(&mut change, can_follow, apply_write);
        if batch.is_empty() {
            // All requests have timed out or were dropped.
            break;
        }

        // 3. Write the index entries that the new item needs.
        let envelope = match write_entries(batch, &change).await {
            Ok(Some(envelope)) => envelope,
            // Without step 4, the results and the error rest on step 1 alone, so that must have been a read.
            _ if is_guess => continue,
            unwritten => return unwritten.map(drop),
        };

        // 4. Store the new item, unless another writer has changed the revision since step 1.
        let Some(revision) = store_item(batch, &change, &envelope).await? else {
            delete_unused_entries(&change, envelope);
            continue;
        };

        // 5. Publish the change to the stream, and delete the index entries of the old item.
        settle_result(&change, StoredItem { revision, envelope }).await;
        break;
    }
    Ok(())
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
    invocation: Option<Invocation>,
    /// Whether the write stores a receipt for its invocation.
    leaves_receipt: bool,
    /// The time by which the request must be answered, and after which its write is not proposed.
    deadline: Instant,
}

/// The change that one try of a batch makes to its item.
struct ItemChange<S> {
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
    /// The transaction of the batch's last write, if it is an intent. No write before an intent has changed the item.
    attempt: Option<Attempt>,
}

/// Returns the node's own copy of the item, if the batch of the `oldest` write can start from it instead of a read.
async fn guess_item<S: Store>(oldest: &QueuedWrite<S>, address: &Address) -> Option<Snapshot> {
    // A repeat usually finds its receipt, and writes nothing.
    let is_repeat = oldest.invocation.is_some_and(Invocation::is_repeat);
    if is_repeat || !may_guess(&oldest.table) {
        return None;
    }
    let guess = Snapshot::guess(&oldest.table.store, address).await?;
    if oldest.table.has_bug(InjectedBug::TrustGuess) {
        return Some(Snapshot::new(guess.value, guess.revision));
    }
    Some(guess)
}

/// Returns whether the writes of `table` may start from a guess. With an index, every reader must know that the basis
/// of an entry can be ahead of its item.
fn may_guess<S: Store>(table: &LeasedTable<S>) -> bool {
    table.definition().indexes.is_empty() || table.store.enables(GatedFix::GuessedEntries)
}

/// Step 1: settles the `stored` item with the lease of the `oldest` write, and starts a draft from the result.
async fn settle_item<S: Store>(
    oldest: &QueuedWrite<S>,
    address: &Address,
    stored: Snapshot,
) -> Result<ItemChange<S>, WriteError<S::Error>> {
    let mut change = ItemChange {
        table: oldest.table.clone(),
        address: address.clone(),
        basis: StoredItem { revision: stored.revision, envelope: Envelope::default() },
        is_guess: stored.is_guess(),
        draft: Ok(ItemDraft::new(Ok(None))),
        receipts: BatchReceipts::default(),
        deadline: oldest.deadline,
        attempt: None,
    };
    change.draft = start_draft(&mut change, &stored, oldest.invocation).await;
    if let Some(error) = change.draft.as_ref().err().and_then(queue_error::<S>) {
        return Err(error);
    }
    Ok(change)
}

/// Makes the settled item the basis of `change`, loads the receipts that `invocation` needs, and returns the draft.
async fn start_draft<S: Store>(
    change: &mut ItemChange<S>,
    stored: &Snapshot,
    invocation: Option<Invocation>,
) -> Result<ItemDraft, Error> {
    let ItemChange { table, address, basis, receipts, .. } = change;
    let item = match table.decode(address, stored) {
        Ok(item) => item,
        Err(error) => return table.renew(0).await.map(|()| ItemDraft::new(Err(error))),
    };
    let stored_image = item.envelope.content.image.clone();
    let purpose = if stored.is_guess() { Purpose::Guess } else { Purpose::Write };
    *basis = table.settle(address, item, purpose).await?;
    if basis.envelope.is_empty() {
        basis.envelope.receipts = receipts::find_archived(table, address, basis.revision).await?;
    }
    *receipts = BatchReceipts::new(&basis.envelope.receipts, table.store.now());
    if let Some(invocation) = invocation {
        receipts.load(table, address, invocation).await?;
    }
    let mut draft = ItemDraft::new(Ok(basis.envelope.content.image.clone()));
    // On a full disk, settling can apply a committed intent in memory only. The batch must then store the result,
    // because no write may be answered from an image that a backup would not find.
    if basis.revision == stored.revision && basis.envelope.content.image != stored_image {
        draft.mark_changed();
    }
    Ok(draft)
}

/// Returns whether `queued` can share a batch with the writes that have made `change`. If not, it starts the next one.
fn can_follow<S: Store>(queued: &QueuedWrite<S>, change: &mut ItemChange<S>) -> bool {
    let Ok(draft) = &change.draft else { return true };
    // An envelope has room for one intent or one event.
    let is_sealed = change.attempt.is_some() || queued.attempt.is_some() && draft.is_changed();
    if is_sealed || draft.is_full() || change.receipts.is_full() {
        return false;
    }
    queued.load_cached(change)
}

/// Step 2: applies one write to the draft. Its result counts only if the batch commits.
fn apply_write<S: Store>(queued: &mut QueuedWrite<S>, _: &S, change: &mut ItemChange<S>) -> PendingResult {
    // Step 1 has loaded the receipts of the oldest write. If that has timed out since, the next one may lack its own.
    let is_loaded = queued.load_cached(change);
    let output = match (&mut change.draft, queued.write.upgrade()) {
        (Err(error), _) => Err(error.clone()),
        (Ok(draft), Some(write)) if is_loaded => queued.apply_once(&write, &change.table, draft, &mut change.receipts),
        _ => Err(Error::new(ErrorKind::ServiceUnavailable, "the write lost its turn; retry")),
    };
    if output.is_ok() {
        change.attempt.clone_from(&queued.attempt);
    }
    output
}

impl<S: Store> QueuedWrite<S> {
    /// Returns whether `change` has the archived receipts that this write needs, or can take them from the cache.
    fn load_cached(&self, change: &mut ItemChange<S>) -> bool {
        let ItemChange { table, address, receipts, .. } = change;
        self.invocation.is_none_or(|invocation| receipts.load_cached(&table.database, address, invocation))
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
        if let Some(answer) = self.invocation.and_then(|invocation| receipts.find(invocation)) {
            table.database.stats.replayed_writes.add(1);
            draft.count_replay();
            let image = draft.image();
            return answer.and_then(|answer| answer::replay(write, &answer, image.as_ref(), response));
        }
        if let Some(invocation) = self.invocation {
            receipts.admit(&table.database, invocation)?;
        }
        let old = self.quota.as_ref().and_then(|_| draft.image());
        let output = draft.apply(write, table.definition(), self.quota.as_mut(), response);
        let is_change = matches!(output, Ok(Written { is_change: true, .. }));
        let mut receipt = None;
        if self.leaves_receipt
            && let Some(invocation) = self.invocation
            && (is_change || invocation.is_repeat() && !table.has_bug(InjectedBug::RepeatWithoutReceipt))
        {
            receipt = answer::encode(write, &output, self.quota.as_ref()).map(|answer| (invocation, answer));
        }
        let is_intent = self.attempt.is_some() && output.is_ok();
        if let Some(quota) = &mut self.quota
            && (is_change || is_intent || receipt.is_some())
        {
            if !is_change {
                // Without its receipt, the repeat must not get a final answer.
                quota.require_room()?;
            }
            let new = draft.image();
            let stored = StoredWrite { old: old.as_ref(), new: new.as_ref(), is_intent };
            let receipt_bytes = receipt.as_ref().map_or(0, |(_, answer)| receipts::stored_bytes(answer));
            quota.add_overhead(table.definition(), &stored, receipt_bytes);
        }
        if let Some((invocation, answer)) = receipt {
            receipts.add(invocation, &answer);
        }
        output
    }
}

/// Step 3: writes the index entries of the draft, and returns the envelope that names them. Returns `None` if there is
/// nothing to store, or if a failure has become the result of every write.
async fn write_entries<S: Store>(
    batch: &mut WriteBatch<'_, S>,
    change: &ItemChange<S>,
) -> Result<Option<Envelope>, WriteError<S::Error>> {
    new_envelope(change).await.or_else(|error| {
        for (_, output) in batch.outputs_mut() {
            *output = Err(error.clone());
        }
        queue_error::<S>(&error).map_or(Ok(None), Err)
    })
}

/// Builds the envelope with the draft, its event or intent, and the receipts. Writes what the envelope refers to.
async fn new_envelope<S: Store>(change: &ItemChange<S>) -> Result<Option<Envelope>, Error> {
    let ItemChange { table, address, basis, draft: Ok(draft), receipts, .. } = change else { return Ok(None) };
    // Step 1 may have renewed the definition. Archived receipts would stay even if the guess turned out to be wrong.
    if change.is_guess && (!may_guess(table) || receipts.are_due(draft.image().is_none())) {
        return Ok(None);
    }
    let new = match draft.image() {
        _ if !draft.is_changed() => None,
        image if table.definition().indexes.is_empty() => Some(Content { image, entries: Vec::new() }),
        image => Some(Box::pin(indexes::add_entries(table, address, basis, image)).await?),
    };
    let old = &basis.envelope.content;
    let (content, pending) = match (change.attempt.clone(), new, draft.steps().split_first()) {
        (Some(attempt), new, _) => (old.clone(), Some(Pending::Intent(Intent { attempt, change: new }))),
        (None, Some(new), Some((first, later))) => {
            let event = table.event_for(address, old, first.cause).await?;
            (new, event.map(|event| Pending::Event(Event { steps: later.to_vec(), ..event })))
        }
        (None, Some(new), None) => (new, None),
        (None, None, _) if receipts.is_changed() => (old.clone(), None),
        (None, None, _) => return Ok(None),
    };
    let definition_version = table.definition().version;
    let mut envelope = Envelope { definition_version, content, pending, receipts: Receipts::default() };
    envelope.receipts = receipts.merge(table, address, basis.revision, envelope.is_vacant()).await?;
    Ok(Some(envelope))
}

/// Step 4: stores `envelope` and returns its revision. Returns `None` if the item has changed since step 1.
async fn store_item<S: Store>(
    batch: &mut WriteBatch<'_, S>,
    change: &ItemChange<S>,
    envelope: &Envelope,
) -> Result<Option<Revision>, WriteError<S::Error>> {
    let ItemChange { table, basis, attempt, .. } = change;
    let condition = if table.has_bug(InjectedBug::WriteWithoutRevision) {
        Condition::None
    } else if table.has_bug(InjectedBug::AbsentHasNoRevision) && basis.envelope.is_empty() {
        Condition::Absent
    } else {
        Condition::Revision(basis.revision)
    };
    let write = table.change_to(envelope).await;
    let intent = if attempt.is_some() { write.value().cloned() } else { None };
    // Every request of the batch began before step 1 checked the lease.
    let mut deadline = Some(batch.oldest().deadline);
    if table.has_bug(InjectedBug::WriteWithoutDeadline) {
        deadline = None;
    }
    let Some(revision) = batch.write(condition, write, deadline).await? else { return Ok(None) };
    for (queued, output) in batch.outputs_mut() {
        if queued.attempt.is_some()
            && let Ok(written) = output
        {
            written.intent = Some(Snapshot::new(intent.clone(), revision));
        }
    }
    Ok(Some(revision))
}

/// Deletes the index entries that step 3 wrote for an `envelope` that will never be stored.
fn delete_unused_entries<S: Store>(change: &ItemChange<S>, envelope: Envelope) {
    let new = if let Some(Pending::Intent(intent)) = envelope.pending { intent.change } else { Some(envelope.content) };
    indexes::delete_entries(&change.table, &change.address, &new.unwrap_or_default(), &change.basis.envelope.content);
}

/// Step 5: brings the indexes and the stream up to date with the `item` that step 4 stored. This cannot fail a write.
async fn settle_result<S: Store>(change: &ItemChange<S>, item: StoredItem) {
    // The transaction checks the definition itself, once it has all of its intents.
    if change.attempt.is_some() {
        return;
    }
    let ItemChange { table, address, basis, .. } = change;
    let old = &basis.envelope.content;
    indexes::summarize(table, address, item.revision, &item.envelope);
    indexes::delete_entries(table, address, old, &item.envelope.content);
    if item.envelope.is_transient() || is_outdated(table) {
        let cause = change.draft.as_ref().map_or(Cause::User, ItemDraft::cause);
        let written = WrittenItem { table: table.clone(), address: address.clone(), item, old: old.clone(), cause };
        Box::pin(written.complete(change.deadline)).await;
    }
}

/// Separates the errors that the queue handles, because they may depend on the quota or the deadline of one write.
fn queue_error<S: Store>(error: &Error) -> Option<WriteError<S::Error>> {
    let code = match error.kind {
        ErrorKind::Throttling => FailureCode::Overloaded,
        ErrorKind::InsufficientStorage => FailureCode::DiskFull,
        ErrorKind::ServiceUnavailable => FailureCode::NotApplied,
        _ => return None,
    };
    Some(WriteError::NotApplied(S::local_error(Failure::new(code, error.message.clone()))))
}

/// Extends the `message` of a delete that a full disk has refused, with the reasons why it may need space in `table`.
fn add_delete_remedies(message: &mut String, table: &TableDefinition) {
    if table.open_stream().is_some() {
        message.push_str("; a delete needs space for its stream record, so disable the stream with UpdateTable first");
    } else if table.streams.iter().any(|stream| stream.status == StreamStatus::Disabling) {
        message.push_str("; the item's last change needs space in the stream, so retry once that has ended");
    }
    // A local index is backfilled only after a restore, and cannot be deleted.
    for index in
        table.indexes.iter().filter(|index| index.kind == IndexKind::Global && index.status == IndexStatus::Creating)
    {
        message.extend(["; the item may need space in the new index ", &index.name, ", so delete that index first"]);
    }
}
