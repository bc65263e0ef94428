//! The queue in which the read-modify-writes of one linearizable item wait, so that one writer per process competes.
//!
//! The first call of [`join_queue`] for an item starts the task that serves its queue. That task takes the waiting
//! calls as an [`UpdateBatch`]. It reads the item, applies the calls in order to a *draft*, which is its own working
//! copy, writes the result if the revision is unchanged, and replies. After a conflict, it applies the calls again to
//! the value that came with the conflict. [`update()`](super::update()) is a short example.
//!
//! * No call joins a batch later, so a batch that changes nothing needs only its read.
//! * The output of a call counts only if its batch commits, even if the call itself changed nothing.
//! * A call is applied again only when the previous write is known to have had no effect.
//! * A batch sends its requests through the store of its oldest call. If one is refused, the batch is halved until the
//!   refusal has a single cause. No call therefore fails because of the value, the quota or the deadline of another.

use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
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

/// The time limits of a queued update. Those of its single requests are up to its store.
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
        self.0.lock()
    }
}

/// A call of [`join_queue`] that has no result yet.
struct Call<S, U, T> {
    update: U,
    store: S,
    deadlines: UpdateDeadlines,
    /// The output of the latest run, which counts only if the batch commits.
    tentative: Option<T>,
    reply: oneshot::Sender<Result<CallResult<T>, PanicPayload>>,
}

/// The calls are boxed because a channel allocates room for 32 of them, and most queues only ever hold one.
type Calls<S, U, T> = Vec<Box<Call<S, U, T>>>;

impl<S, U, T> Call<S, U, T> {
    fn succeed(self) {
        let output = self.tentative.expect("every call of a committed batch was applied");
        self.reply.send(Ok(Ok(output))).unwrap_or_default();
    }

    fn fail(self, error: WriteError<Failure>) {
        self.reply.send(Ok(Err(error))).unwrap_or_default();
    }
}

/// Adds `update` to the queue of a linearizable item, and returns its output once its batch has committed.
///
/// If the item has no queue for this type of update, `serve` is spawned with a new one. It must take batches until
/// [`UpdateQueue::next_batch`] returns `None`.
///
/// The update is not applied to a draft after the future is dropped, but a write that was already sent may still take
/// effect. That is possible only until another write changes the item.
///
/// # Errors
/// Fails like [`write()`](super::write), and with [`WriteError::NotApplied`] if other writers came first until
/// the deadline.
///
/// # Panics
/// Resumes a panic of the update in [`UpdateBatch::apply`]. The other calls for the item are not affected.
pub async fn join_queue<S: SpawningStore, U: Send + 'static, T: Send + 'static, F>(
    store: &S,
    address: Address,
    deadlines: UpdateDeadlines,
    update: U,
    serve: impl FnOnce(UpdateQueue<S, U, T>) -> F,
) -> Result<T, WriteError<S::Error>>
where
    F: Future<Output = ()> + Send + 'static,
{
    check_table::<S>(&address)?;
    let (reply, result) = oneshot::channel();
    let since = store.instant();
    let call = Box::new(Call { update, store: store.clone(), deadlines, tentative: None, reply });
    let queued = enqueue(store, address, call, serve);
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
fn enqueue<S: SpawningStore, U: Send + 'static, T: Send + 'static, F: Future<Output = ()> + Send + 'static>(
    store: &S,
    address: Address,
    call: Box<Call<S, U, T>>,
    serve: impl FnOnce(UpdateQueue<S, U, T>) -> F,
) -> Option<(Address, usize)> {
    let mut position = None;
    let key = (store.executor_id(), TypeId::of::<mpsc::Sender<Box<Call<S, U, T>>>>(), address);
    let mut queues = store.session().updates.lock();
    let sender = queues.get(&key).and_then(|sender| sender.downcast_ref::<mpsc::Sender<Box<Call<S, U, T>>>>());
    let sent = if let Some(sender) = sender.filter(|sender| !sender.is_closed()) {
        let sent = sender.try_send(call);
        position = Some((key.2, QUEUE_MAX - sender.capacity()));
        drop(queues);
        sent
    } else {
        let (sender, waiting) = mpsc::channel(QUEUE_MAX);
        let sent = sender.try_send(call);
        queues.insert(key.clone(), Box::new(sender));
        drop(queues);
        store.spawn(serve(UpdateQueue { deferred: Vec::new(), waiting, key, store: store.clone() }));
        sent
    };
    if let Err(refused) = sent {
        let message = format!("{QUEUE_MAX} updates are already waiting for the item; retry later");
        refused.into_inner().fail(WriteError::NotApplied(Failure::new(FailureCode::Overloaded, message)));
    }
    position
}

/// The receiving end of the queue of one item, whose updates have the type `U` and outputs of the type `T`.
pub struct UpdateQueue<S, U, T> {
    /// The parts of a batch that was split, with the oldest calls last.
    deferred: Vec<Calls<S, U, T>>,
    waiting: mpsc::Receiver<Box<Call<S, U, T>>>,
    key: QueueKey,
    /// The store of the oldest call in the current batch.
    store: S,
}

impl<S: SpawningStore, U, T> UpdateQueue<S, U, T> {
    /// Takes the oldest calls. If none is waiting, removes the queue and returns `None`.
    pub fn next_batch(&mut self) -> Option<UpdateBatch<'_, S, U, T>> {
        let calls = if let Some(calls) = self.deferred.pop() {
            calls
        } else {
            let mut queues = self.store.session().updates.lock();
            if self.waiting.is_empty() {
                queues.remove(&self.key);
                return None;
            }
            std::iter::from_fn(|| self.waiting.try_recv().ok()).take(BATCH_MAX).collect()
        };
        Some(UpdateBatch { queue: self, calls, known: None, guessed_checksum: None, pause: None })
    }
}

/// The calls that share one read and at most one successful write of their item.
pub struct UpdateBatch<'a, S: SpawningStore, U, T> {
    queue: &'a mut UpdateQueue<S, U, T>,
    calls: Calls<S, U, T>,
    /// The item from a guess or from a conflict, which replaces the next read.
    known: Option<Result<Snapshot, S::Error>>,
    /// The checksum that the next write must find, if the latest read returned a guess.
    guessed_checksum: Option<u64>,
    /// The pause after the replies, which gives competing writers their turn.
    pause: Option<Duration>,
}

impl<S: SpawningStore, U, T> UpdateBatch<'_, S, U, T> {
    /// Returns the address of the item.
    #[must_use]
    pub const fn address(&self) -> &Address {
        &self.queue.key.2
    }

    /// Returns whether no call is left, in which case nothing may be written.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    /// Returns the update of the oldest call. The batch must not be empty.
    #[must_use]
    pub fn oldest(&self) -> &U {
        &self.calls[0].update
    }

    /// Makes the next read return a [`Snapshot::guess`]. Only a successful write confirms a guess, so its draft must
    /// have no other effect. If that draft fails or has nothing to write, the caller must read again.
    pub fn start_from(&mut self, guess: Snapshot) {
        self.known = Some(Ok(guess));
    }

    /// Returns the item, or `None` if all calls have expired. After a guess or a conflict, this takes no request.
    pub async fn read(&mut self) -> Result<Option<Snapshot>, WriteError<S::Error>> {
        self.remove_expired();
        let Some(oldest) = self.calls.first() else { return Ok(None) };
        self.queue.store.clone_from(&oldest.store);
        let stored = match self.known.take() {
            Some(stored) => stored,
            None => Snapshot::read(&self.queue.store, &self.queue.key.2).await,
        };
        let stored = stored.map_err(WriteError::NotApplied)?;
        self.guessed_checksum = stored.guessed_checksum;
        Ok(Some(stored))
    }

    /// Applies the calls to `draft` in order, and keeps their outputs. Calls that have expired or panic are removed.
    ///
    /// The first call that cannot follow those before it starts the next batch. Neither function may block.
    pub fn apply<D>(
        &mut self,
        draft: &mut D,
        can_follow: impl Fn(&U, &mut D) -> bool,
        apply: impl Fn(&mut U, &S, &mut D) -> T,
    ) {
        self.remove_expired();
        // The write has the purpose of the oldest call, with which others must not get into the disk reserve.
        let Some(purpose) = self.calls.first().map(|call| call.store.purpose()) else { return };
        let mut calls = std::mem::take(&mut self.calls).into_iter().peekable();
        while let Some(mut call) =
            calls.next_if(|call| self.is_empty() || call.store.purpose() == purpose && can_follow(&call.update, draft))
        {
            match catch_unwind(AssertUnwindSafe(|| apply(&mut call.update, &call.store, draft))) {
                Ok(output) => {
                    call.tentative = Some(output);
                    self.calls.push(call);
                }
                Err(panic) => call.reply.send(Err(panic)).unwrap_or_default(),
            }
        }
        if calls.peek().is_some() {
            self.queue.deferred.push(calls.collect());
        }
        if let Some(oldest) = self.calls.first() {
            self.queue.store.clone_from(&oldest.store);
        }
    }

    /// Returns each update with its output from the latest [`Self::apply`].
    pub fn outputs_mut(&mut self) -> impl Iterator<Item = (&U, &mut T)> {
        self.calls.iter_mut().filter_map(|call| Some((&call.update, call.tentative.as_mut()?)))
    }

    /// Writes the item, and returns its new revision. Returns `None` after a conflict: the write was not applied and
    /// never will be. An unknown outcome is resolved first, for as long as the deadlines of the calls allow.
    ///
    /// The write is not proposed after `deadline`.
    pub async fn write(
        &mut self,
        condition: Condition,
        change: Change,
        deadline: Option<Instant>,
    ) -> Result<Option<Revision>, WriteError<S::Error>> {
        let store = &self.queue.store;
        let address = &self.queue.key.2;
        let checksum = self.guessed_checksum;
        let sent = store.instant();
        let write = write_adjusted(store, address.clone(), condition, change, |request| {
            request.guessed_checksum = checksum;
            request.deadline = deadline;
        });
        let Decision { current, contended, revision, .. } = match write.await {
            Err(error @ WriteError::OutcomeUnknown { write_id, .. }) => {
                // Boxed, so that the task of every queue is not as large as this rare step.
                Box::pin(resolve(address, &mut self.calls, write_id, error)).await?
            }
            decided => decided?,
        };
        if let Some(current) = current {
            self.known = Some(Snapshot::from_reply::<S>(current));
            return Ok(None);
        }
        self.pause = contended.then(|| jitter(store, PAUSE_MAX.min(store.instant().since(sent) * 2)));
        Ok(Some(revision))
    }

    /// Answers the calls with their outputs if the batch has committed, and otherwise with the error. Calls that may
    /// not be the cause of the error return to the queue instead.
    pub async fn reply(self, committed: Result<(), WriteError<S::Error>>) {
        let Self { queue, mut calls, pause, .. } = self;
        match committed {
            Ok(()) => {
                for call in calls {
                    call.succeed();
                }
                if let Some(pause) = pause {
                    queue.store.sleep(pause).await;
                }
            }
            Err(WriteError::NotApplied(error)) if calls.len() > 1 && is_refusal::<S>(&error) => {
                let second_half = calls.split_off(calls.len() / 2);
                queue.deferred.extend([second_half, calls]);
            }
            Err(error) => {
                let error = error.map(|cause| to_failure::<S>(&cause));
                // A request that ran out of the time of the oldest call says nothing about the calls that have more.
                let now = queue.store.instant();
                let is_timeout = matches!(error, WriteError::NotApplied(_))
                    && calls.first().is_some_and(|call| call.deadlines.apply <= now);
                for call in calls.extract_if(.., |call| !is_timeout || call.deadlines.apply <= now) {
                    call.fail(error.clone());
                }
                if !calls.is_empty() {
                    queue.deferred.push(calls);
                }
            }
        }
    }

    /// Removes the calls that were dropped or have timed out. None is part of a write that can still be applied.
    fn remove_expired(&mut self) {
        let now = self.queue.store.instant();
        for call in self.calls.extract_if(.., |call| call.reply.is_closed() || call.deadlines.apply <= now) {
            let message = "the update did not get its turn in time and was not applied; retry";
            call.fail(WriteError::NotApplied(Failure::new(FailureCode::NotApplied, message)));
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

/// Learns the outcome of a write, and cancels it if it has none yet. Each call gets `unknown` at its own deadline.
async fn resolve<S: SpawningStore, U, T>(
    address: &Address,
    batch: &mut Calls<S, U, T>,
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
