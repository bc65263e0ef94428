//! Atomic read-modify-write of a linearizable item.
//!
//! The calls for one item share a queue, which one task serves. The task takes all waiting calls, reads the item, runs
//! their functions in order, and writes the last value if the revision is unchanged. Otherwise it runs the functions
//! again on the value in the reply. No call joins a batch later, so a batch that changes nothing needs only its read.

use std::any::Any;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::register::{Change, Condition};
use quorate_protocol::types::{Address, Expiry, Instant};
use quorate_protocol::wire::{Decision, Failure, FailureCode};
use tokio::sync::{mpsc, oneshot};

use super::{RegisterStore, Snapshot, SpawningStore, WriteError, check_table, jitter, write};
use crate::expiry::{Ttl, request_expiry};

/// Maximum number of calls that wait for one item. It bounds the time for which a batch occupies its thread.
const QUEUE_MAX: usize = 16_384;
/// Maximum pause after a contended write, so that one slow write does not delay the next batch.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// The change that an update function asks for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Edit {
    /// Leave the item as it is.
    Keep,
    /// Replace the value and keep its expiry. If the item is absent, the value has the table's default TTL.
    Put(Bytes),
    /// Replace the value and its expiry.
    PutWithTtl(Bytes, Ttl),
    /// Remove the value.
    Delete,
}

/// The values of an item immediately before and after an update. `None` stands for an absent item.
///
/// There is no revision, because a later call that shared the write may already have replaced `new`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UpdateResult {
    /// The value that the last run of the function received.
    pub old: Option<Bytes>,
    /// The value that this run left.
    pub new: Option<Bytes>,
}

type UpdateFn = Box<dyn FnMut(Option<&Bytes>) -> Edit + Send>;
type PanicPayload = Box<dyn Any + Send>;
/// Each executor has its own queues, so that one that is idle or shuts down cannot strand the calls of another.
type QueueKey = (u64, Address);

/// The queues of the items that have updates in progress.
#[derive(Debug, Default)]
pub(super) struct UpdateQueues(Mutex<BTreeMap<QueueKey, mpsc::Sender<UpdateCall>>>);

impl UpdateQueues {
    pub(super) fn lock(&self) -> MutexGuard<'_, BTreeMap<QueueKey, mpsc::Sender<UpdateCall>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A call of [`update()`] that has no result yet.
pub(super) struct UpdateCall {
    function: UpdateFn,
    started: Instant,
    timeout: Duration,
    /// The result of the function's latest run, which counts only if the batch succeeds.
    tentative: UpdateResult,
    reply: oneshot::Sender<Result<Result<UpdateResult, WriteError<Failure>>, PanicPayload>>,
}

impl UpdateCall {
    fn finish(self, outcome: Result<(), WriteError<Failure>>) {
        self.reply.send(Ok(outcome.map(|()| self.tentative))).unwrap_or_default();
    }
}

/// Atomically changes a linearizable item as `function` decides from its value.
///
/// The function runs again whenever another writer came first, and only its last run counts. It must not block. It does
/// not run after `timeout` or after the future is dropped, but a write that was already sent may still be applied.
///
/// # Errors
/// Fails like [`write()`], and with [`WriteError::NotApplied`] if other writers came first until the timeout.
///
/// # Panics
/// Resumes a panic of `function`. The other calls for the item are not affected.
pub async fn update<S: SpawningStore>(
    store: &S,
    address: Address,
    timeout: Duration,
    function: impl FnMut(Option<&Bytes>) -> Edit + Send + 'static,
) -> Result<UpdateResult, WriteError<S::Error>> {
    check_table::<S>(&address)?;
    let (reply, result) = oneshot::channel();
    let tentative = UpdateResult::default();
    let started = store.instant();
    enqueue(store, address, UpdateCall { function: Box::new(function), started, timeout, tentative, reply });
    match result.await.expect("the task of a queue answers every call while its executor is running") {
        Ok(result) => result.map_err(|error| error.map(S::local_error)),
        Err(panic) => resume_unwind(panic),
    }
}

fn enqueue<S: SpawningStore>(store: &S, address: Address, call: UpdateCall) {
    let key = (store.executor_id(), address);
    let mut queues = store.session().updates.lock();
    if queues.get(&key).is_none_or(mpsc::Sender::is_closed) {
        let (sender, calls) = mpsc::channel(QUEUE_MAX);
        queues.insert(key.clone(), sender);
        store.spawn(serve_queue(store.clone(), key.clone(), calls));
    }
    let sent = queues[&key].try_send(call);
    drop(queues);
    if let Err(refused) = sent {
        let message = format!("{QUEUE_MAX} updates are already waiting for {:?}; retry later", key.1);
        refused.into_inner().finish(Err(WriteError::NotApplied(Failure::new(FailureCode::Overloaded, message))));
    }
}

/// Commits one batch after the other, and removes the queue once it is empty.
async fn serve_queue<S: SpawningStore>(store: S, key: QueueKey, mut calls: mpsc::Receiver<UpdateCall>) {
    loop {
        let batch = {
            let mut queues = store.session().updates.lock();
            if calls.is_empty() {
                queues.remove(&key);
                return;
            }
            std::iter::from_fn(|| calls.try_recv().ok()).collect()
        };
        let mut batches: Vec<Vec<_>> = vec![batch];
        while let Some(mut batch) = batches.pop() {
            match commit(&store, &key.1, &mut batch).await {
                Ok(pause) => {
                    for call in batch {
                        call.finish(Ok(()));
                    }
                    if let Some(pause) = pause {
                        store.sleep(pause).await;
                    }
                }
                // An invalid value, such as one that is too large, must fail only the call that produced it.
                Err(WriteError::NotApplied(error))
                    if batch.len() > 1
                        && S::failure_code(&error).is_none_or(|code| code == FailureCode::TooLarge)
                        && !S::is_unavailable(&error) =>
                {
                    let second_half = batch.split_off(batch.len() / 2);
                    batches.extend([second_half, batch]);
                }
                Err(error) => {
                    let error = error.map(|cause| {
                        Failure::new(S::failure_code(&cause).unwrap_or(FailureCode::NotApplied), cause.to_string())
                    });
                    for call in batch {
                        call.finish(Err(error.clone()));
                    }
                }
            }
        }
    }
}

/// Applies a batch with at most one successful write. Returns the pause that gives competing writers their turn.
async fn commit<S: RegisterStore>(
    store: &S,
    address: &Address,
    batch: &mut Vec<UpdateCall>,
) -> Result<Option<Duration>, WriteError<S::Error>> {
    let mut item = Snapshot::read(store, address).await.map_err(WriteError::NotApplied)?;
    while let Some(change) = run_functions(store, batch, item.value, item.expires_at) {
        let sent = store.instant();
        let Decision { current, contended, .. } =
            write(store, address.clone(), Condition::Revision(item.revision), change).await?;
        let Some(current) = current else {
            return Ok(contended.then(|| jitter(store, PAUSE_MAX.min(store.instant().since(sent) * 2))));
        };
        item = Snapshot::from_reply::<S>(current).map_err(WriteError::NotApplied)?;
    }
    Ok(None)
}

/// Runs the functions in order, and returns their combined change. Removes the calls that were dropped, have timed out
/// or panic, or whose TTL is invalid.
fn run_functions(
    store: &impl RegisterStore,
    batch: &mut Vec<UpdateCall>,
    mut value: Option<Bytes>,
    mut expires_at: Expiry,
) -> Option<Change> {
    let mut is_changed = false;
    for mut call in std::mem::take(batch).into_iter().filter(|call| !call.reply.is_closed()) {
        if store.instant().since(call.started) >= call.timeout {
            let message =
                format!("the update did not get its turn within {:?} and was not applied; retry", call.timeout);
            call.finish(Err(WriteError::NotApplied(Failure::new(FailureCode::NotApplied, message))));
            continue;
        }
        let old = value.clone();
        match catch_unwind(AssertUnwindSafe(|| (call.function)(old.as_ref()))) {
            Ok(Edit::Keep) => {}
            Ok(Edit::Put(new)) => (value, is_changed) = (Some(new), true),
            Ok(Edit::PutWithTtl(new, ttl)) => match request_expiry(Some(ttl), || store.now()) {
                Ok(requested) => (value, expires_at, is_changed) = (Some(new), requested, true),
                Err(error) => {
                    call.finish(Err(WriteError::NotApplied(error.into())));
                    continue;
                }
            },
            Ok(Edit::Delete) => (value, expires_at, is_changed) = (None, Expiry::NEVER, true),
            Err(panic) => {
                call.reply.send(Err(panic)).unwrap_or_default();
                continue;
            }
        }
        call.tentative = UpdateResult { old, new: value.clone() };
        batch.push(call);
    }
    is_changed.then(|| value.map_or(Change::Delete, |value| Change::Put { value, expires_at, preserved_time: None }))
}
