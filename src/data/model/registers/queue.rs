//! The queue in which the read-modify-writes of one linearizable item wait, so that one writer per process competes.
//!
//! One task serves the queue. It takes the waiting calls as a batch, reads the item, applies the calls in order to a
//! [`Draft`], and writes the result if the revision is unchanged. Otherwise it applies them again to the value in the
//! reply. No call joins a batch later, so a batch that changes nothing needs only its read.
//!
//! * The output of a call counts only if its batch commits, even if the call itself changed nothing.
//! * A batch may start from a guess instead of a read. If it then has nothing to write, it starts again with a read.
//! * A call is applied again only when the previous write is known to have had no effect.
//! * A batch sends its requests through the store of its oldest call. If one is refused, the batch is halved until the
//!   refusal has a single cause. No call therefore fails because of the value, the quota or the deadline of another.

use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_protocol::register::{Change, Condition, Revision};
use quorate_protocol::types::{Address, Instant, WriteId, backoff};
use quorate_protocol::wire::{Decision, Failure, FailureCode, UpdateRequest};
use tokio::sync::{mpsc, oneshot};

use super::{Snapshot, SpawningStore, WriteError, check_table, jitter, write_adjusted, write_with_id};

/// Maximum number of calls that wait for one item.
const QUEUE_MAX: usize = 16_384;
/// Maximum number of calls in a batch. It bounds the time for which a batch occupies its thread.
const BATCH_MAX: usize = 1_024;
/// Maximum pause after a contended write, so that one slow write does not delay the next batch.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// The delay after the first failure to resolve a write: about the duration of one Paxos round.
const RESOLVE_DELAY_MIN: Duration = Duration::from_millis(10);
/// The cap on that delay, which doubles with each failure.
const RESOLVE_DELAY_MAX: Duration = Duration::from_millis(200);

/// A read-modify-write that can share its read and its write with others of the same type.
pub trait QueuedUpdate<S: SpawningStore>: Send + 'static {
    /// The working copy of the item.
    type Draft: Draft<S>;
    /// The result for the caller.
    type Output: Send + 'static;

    /// Returns a [`Snapshot::guess`] from which the batch starts. The draft of a guess must have no effect other than
    /// its write. It may fail or prepare nothing instead, and the queue then reads the item.
    fn guess(&mut self, _store: &S, _address: &Address) -> impl Future<Output = Option<Snapshot>> + Send {
        std::future::ready(None)
    }

    /// Creates the draft for a whole batch, of which this update is the oldest. Runs after each read of the item.
    fn load(
        &mut self,
        store: &S,
        address: &Address,
        stored: Snapshot,
    ) -> impl Future<Output = Result<Self::Draft, S::Error>> + Send;

    /// Returns whether the update can be applied after those in `draft`. If not, it starts the next batch.
    /// It may add to the draft what the update needs, but must not block.
    fn can_follow(&self, _draft: &mut Self::Draft) -> bool {
        true
    }

    /// Applies the update to the draft. Runs again whenever another writer came first, and must not block.
    fn apply(&mut self, store: &S, draft: &mut Self::Draft) -> Self::Output;

    /// Adjusts the output to the result of [`Draft::finish`], once the batch has committed.
    fn amend(&self, _output: &mut Self::Output, _draft: &Self::Draft) {}
}

/// An item with the changes that a batch has made so far.
pub trait Draft<S: SpawningStore>: Send {
    /// Returns the write that stores the changes if the item still has the revision that was read. Returns `None` if no
    /// call has made a change.
    fn prepare(&mut self) -> impl Future<Output = Result<Option<(Condition, Change)>, S::Error>> + Send;

    /// Runs after a write has been decided, and before the calls are answered or the item is written again.
    fn finish(&mut self, _outcome: DraftOutcome) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }
}

/// The outcome of the write of a [`Draft`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DraftOutcome {
    /// The write was applied, and gave the item this revision.
    Written(Revision),
    /// The write was not applied, and never will be.
    Conflict,
}

/// The time limits of a [`QueuedUpdate`]. Those of its single requests are up to its store.
#[derive(Debug, Clone, Copy)]
pub struct UpdateDeadlines {
    /// The time from which the update is no longer applied to a draft.
    pub apply: Instant,
    /// The time until which the queue tries to learn the outcome of a write that the store reports as unknown.
    pub resolve: Instant,
}

/// Each executor has its own queues, so that one that is idle or shuts down cannot strand the calls of another. The
/// type is that of the queue's sender.
type QueueKey = (u64, TypeId, Address);
type Senders = BTreeMap<QueueKey, Box<dyn Any + Send>>;
type PanicPayload = Box<dyn Any + Send>;
type CallResult<T> = Result<T, WriteError<Failure>>;

/// The queues of the items that have updates in progress.
#[derive(Debug, Default)]
pub(super) struct UpdateQueues(Mutex<Senders>);

impl UpdateQueues {
    pub(super) fn lock(&self) -> MutexGuard<'_, Senders> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A call of [`run_queued`] that has no result yet.
struct Call<S: SpawningStore, U: QueuedUpdate<S>> {
    update: U,
    store: S,
    deadlines: UpdateDeadlines,
    /// The output of the latest run, which counts only if the batch commits.
    tentative: Option<U::Output>,
    reply: oneshot::Sender<Result<CallResult<U::Output>, PanicPayload>>,
}

/// The calls are boxed because a channel allocates room for 32 of them, and most queues only ever hold one.
type Batch<S, U> = Vec<Box<Call<S, U>>>;

impl<S: SpawningStore, U: QueuedUpdate<S>> Call<S, U> {
    fn succeed(self) {
        let output = self.tentative.expect("every call of a committed batch was applied");
        self.reply.send(Ok(Ok(output))).unwrap_or_default();
    }

    fn fail(self, error: WriteError<Failure>) {
        self.reply.send(Ok(Err(error))).unwrap_or_default();
    }
}

/// Atomically applies `update` to a linearizable item.
///
/// The update is not applied to a draft after the future is dropped, but a write that was already sent may still take
/// effect. That is possible only until another write changes the item.
///
/// # Errors
/// Fails like [`write()`](super::write), and with [`WriteError::NotApplied`] if other writers came first until
/// the deadline.
///
/// # Panics
/// Resumes a panic of [`QueuedUpdate::apply`]. The other calls for the item are not affected.
pub async fn run_queued<S: SpawningStore, U: QueuedUpdate<S>>(
    store: &S,
    address: Address,
    deadlines: UpdateDeadlines,
    update: U,
) -> Result<U::Output, WriteError<S::Error>> {
    check_table::<S>(&address)?;
    let (reply, result) = oneshot::channel();
    let since = store.instant();
    let call = Box::new(Call { update, store: store.clone(), deadlines, tentative: None, reply });
    let queued = enqueue(store, address, call);
    let result = result.await;
    if let Some((address, ahead)) = queued {
        store.report_queue_wait(&address, ahead, since);
    }
    let result = match result {
        Ok(Ok(result)) => result,
        Ok(Err(panic)) => resume_unwind(panic),
        // The executor is shutting down. No node can resolve this ID, which is the truth about the write.
        Err(_) => Err(WriteError::OutcomeUnknown {
            write_id: WriteId::new(0),
            cause: Failure::new(FailureCode::OutcomeUnknown, "the task that writes the item has stopped"),
            no_effect: false,
        }),
    };
    result.map_err(|error| error.map(S::local_error))
}

/// Returns the address and the number of calls ahead, unless the call starts a queue. The running batch counts as one.
fn enqueue<S: SpawningStore, U: QueuedUpdate<S>>(
    store: &S,
    address: Address,
    call: Box<Call<S, U>>,
) -> Option<(Address, usize)> {
    let mut position = None;
    let key = (store.executor_id(), TypeId::of::<mpsc::Sender<Box<Call<S, U>>>>(), address);
    let mut queues = store.session().updates.lock();
    let sender = queues.get(&key).and_then(|sender| sender.downcast_ref::<mpsc::Sender<Box<Call<S, U>>>>());
    let sent = if let Some(sender) = sender.filter(|sender| !sender.is_closed()) {
        let sent = sender.try_send(call);
        position = Some((key.2, QUEUE_MAX - sender.capacity()));
        drop(queues);
        sent
    } else {
        let (sender, calls) = mpsc::channel(QUEUE_MAX);
        let sent = sender.try_send(call);
        queues.insert(key.clone(), Box::new(sender));
        drop(queues);
        store.spawn(serve_queue(store.clone(), key, calls));
        sent
    };
    if let Err(refused) = sent {
        let message = format!("{QUEUE_MAX} updates are already waiting for the item; retry later");
        refused.into_inner().fail(WriteError::NotApplied(Failure::new(FailureCode::Overloaded, message)));
    }
    position
}

/// Commits one batch after the other, and removes the queue once it is empty.
async fn serve_queue<S: SpawningStore, U: QueuedUpdate<S>>(
    mut store: S,
    key: QueueKey,
    mut calls: mpsc::Receiver<Box<Call<S, U>>>,
) {
    // The parts of a batch that was split, with the oldest calls last.
    let mut parts: Vec<Batch<S, U>> = Vec::new();
    loop {
        let mut batch = if let Some(part) = parts.pop() {
            part
        } else {
            let mut queues = store.session().updates.lock();
            if calls.is_empty() {
                queues.remove(&key);
                return;
            }
            std::iter::from_fn(|| calls.try_recv().ok()).take(BATCH_MAX).collect()
        };
        match commit(&mut store, &key.2, &mut batch, &mut parts).await {
            Ok(pause) => {
                for call in batch {
                    call.succeed();
                }
                if let Some(pause) = pause {
                    store.sleep(pause).await;
                }
            }
            Err(WriteError::NotApplied(error)) if batch.len() > 1 && is_refusal::<S>(&error) => {
                let second_half = batch.split_off(batch.len() / 2);
                parts.extend([second_half, batch]);
            }
            Err(error) => {
                let error = error.map(|cause| to_failure::<S>(&cause));
                // A request that ran out of the time of the oldest call says nothing about the calls that have more.
                let now = store.instant();
                let is_timeout = matches!(error, WriteError::NotApplied(_))
                    && batch.first().is_some_and(|call| call.deadlines.apply <= now);
                for call in batch.extract_if(.., |call| !is_timeout || call.deadlines.apply <= now) {
                    call.fail(error.clone());
                }
                parts.push(batch);
            }
        }
    }
}

/// Returns whether `error` may be due to the value or the sender of a request, so that another one could succeed.
fn is_refusal<S: SpawningStore>(error: &S::Error) -> bool {
    use FailureCode::{DiskFull, NotAllowed, Overloaded, TooLarge};
    match S::failure_code(error) {
        Some(code) => matches!(code, TooLarge | DiskFull | Overloaded | NotAllowed),
        None => !S::is_unavailable(error),
    }
}

fn to_failure<S: SpawningStore>(error: &S::Error) -> Failure {
    Failure::new(S::failure_code(error).unwrap_or(FailureCode::NotApplied), error.to_string())
}

/// Applies a batch with at most one successful write. Returns the pause that gives competing writers their turn.
///
/// Sets `store` to that of the oldest call, and moves the calls for which the draft has no room to `deferred`.
async fn commit<S: SpawningStore, U: QueuedUpdate<S>>(
    store: &mut S,
    address: &Address,
    batch: &mut Batch<S, U>,
    deferred: &mut Vec<Batch<S, U>>,
) -> Result<Option<Duration>, WriteError<S::Error>> {
    let Some(oldest) = batch.first_mut() else { return Ok(None) };
    let mut known = oldest.update.guess(&oldest.store, address).await.map(Ok);
    loop {
        remove_expired(batch, store.instant());
        let Some(oldest) = batch.first_mut() else { return Ok(None) };
        store.clone_from(&oldest.store);
        let stored = match known.take() {
            Some(stored) => stored,
            None => Snapshot::read(store, address).await,
        };
        let stored = stored.map_err(WriteError::NotApplied)?;
        let guessed_checksum = stored.guessed_checksum;
        let mut draft = match oldest.update.load(store, address, stored).await {
            Err(_) if guessed_checksum.is_some() => continue,
            loaded => loaded.map_err(WriteError::NotApplied)?,
        };

        remove_expired(batch, store.instant());
        deferred.extend(apply_calls(batch, &mut draft));
        let Some(oldest) = batch.first() else { return Ok(None) };
        store.clone_from(&oldest.store);
        let Some((condition, change)) = draft.prepare().await.map_err(WriteError::NotApplied)? else {
            if guessed_checksum.is_some() {
                continue;
            }
            amend_outputs(batch, &draft);
            return Ok(None);
        };

        let sent = store.instant();
        let write =
            write_adjusted(store, address.clone(), condition, change, |it| it.guessed_checksum = guessed_checksum);
        let Decision { current, contended, revision, .. } = match write.await {
            Err(error @ WriteError::OutcomeUnknown { write_id, .. }) => {
                // Boxed, so that the task of every queue is not as large as this rare step.
                Box::pin(resolve(address, batch, write_id, error)).await?
            }
            decided => decided?,
        };
        if current.is_none() {
            let pause = contended.then(|| jitter(store, PAUSE_MAX.min(store.instant().since(sent) * 2)));
            draft.finish(DraftOutcome::Written(revision)).await;
            amend_outputs(batch, &draft);
            return Ok(pause);
        }
        draft.finish(DraftOutcome::Conflict).await;
        known = current.map(Snapshot::from_reply::<S>);
    }
}

fn amend_outputs<S: SpawningStore, U: QueuedUpdate<S>>(batch: &mut Batch<S, U>, draft: &U::Draft) {
    for call in batch {
        call.update.amend(call.tentative.as_mut().expect("every call of a committed batch was applied"), draft);
    }
}

/// Removes the calls that were dropped or have timed out. None of them is part of a write that can still be applied.
fn remove_expired<S: SpawningStore, U: QueuedUpdate<S>>(batch: &mut Batch<S, U>, now: Instant) {
    for call in batch.extract_if(.., |call| call.reply.is_closed() || call.deadlines.apply <= now) {
        let message = "the update did not get its turn in time and was not applied; retry";
        call.fail(WriteError::NotApplied(Failure::new(FailureCode::NotApplied, message)));
    }
}

/// Applies the calls in order, and removes those that panic. Returns the calls that must wait for the next batch.
fn apply_calls<S: SpawningStore, U: QueuedUpdate<S>>(
    batch: &mut Batch<S, U>,
    draft: &mut U::Draft,
) -> Option<Batch<S, U>> {
    let mut calls = std::mem::take(batch).into_iter().peekable();
    // The write has the purpose of the oldest call, with which others must not get into the disk reserve.
    let purpose = calls.peek()?.store.purpose();
    while let Some(mut call) =
        calls.next_if(|call| batch.is_empty() || call.store.purpose() == purpose && call.update.can_follow(draft))
    {
        match catch_unwind(AssertUnwindSafe(|| call.update.apply(&call.store, draft))) {
            Ok(output) => {
                call.tentative = Some(output);
                batch.push(call);
            }
            Err(panic) => call.reply.send(Err(panic)).unwrap_or_default(),
        }
    }
    calls.peek().is_some().then(|| calls.collect())
}

/// Learns the outcome of a write, and cancels it if it has none yet. Each call gets `unknown` at its own deadline.
async fn resolve<S: SpawningStore, U: QueuedUpdate<S>>(
    address: &Address,
    batch: &mut Batch<S, U>,
    write_id: WriteId,
    unknown: WriteError<S::Error>,
) -> Result<Decision, WriteError<S::Error>> {
    let request = UpdateRequest::new(address.clone(), write_id, Condition::None, Change::Resolve);
    let failure = unknown.map(|cause| to_failure::<S>(&cause));
    let mut failures = 0;
    while let Some(now) = batch.first().map(|call| call.store.instant()) {
        for call in batch.extract_if(.., |call| call.reply.is_closed() || call.deadlines.resolve <= now) {
            call.fail(failure.clone());
        }
        let Some(deadline) = batch.iter().map(|call| call.deadlines.resolve).min() else { break };
        // The stores take turns, because the node may be refusing the requests of one.
        let store = batch[failures as usize % batch.len()].store.with_timeout(deadline.since(now));
        match write_with_id(&store, &request).await.map_err(WriteError::into_cause) {
            Ok(decision) => return Ok(decision),
            // The item no longer has the receipts of that time.
            Err(cause) if S::failure_code(&cause) == Some(FailureCode::OutcomeUnknown) => break,
            Err(_) => {}
        }
        let delay = backoff(RESOLVE_DELAY_MIN, failures, RESOLVE_DELAY_MAX);
        store.sleep_until(deadline.min(store.instant().after(delay))).await;
        failures += 1;
    }
    Err(failure.map(S::local_error))
}
