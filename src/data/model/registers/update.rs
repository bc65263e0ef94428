//! Atomic read-modify-write of a linearizable item by a function of its value. The calls for one item share a queue.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::register::{Change, Condition};
use quorate_protocol::types::{Address, Expiry};
use quorate_protocol::wire::Failure;

use super::{Snapshot, SpawningStore, UpdateBatch, UpdateDeadlines, UpdateQueue, WriteError, join_queue};
use crate::expiry::{Ttl, request_expiry};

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

/// Atomically changes a linearizable item as `function` decides from its value.
///
/// The function runs again whenever another writer came first, and only its last run counts. It must not block. It does
/// not run after `timeout` or after the future is dropped, but a write that was already sent may still be applied.
///
/// # Errors
/// Fails like [`write()`](super::write), and with [`WriteError::NotApplied`] if other writers came first until the
/// timeout.
///
/// # Panics
/// Resumes a panic of `function`. The other calls for the item are not affected.
pub async fn update<S: SpawningStore>(
    store: &S,
    address: Address,
    timeout: Duration,
    function: impl FnMut(Option<&Bytes>) -> Edit + Send + 'static,
) -> Result<UpdateResult, WriteError<S::Error>> {
    let now = store.instant();
    // The caller gets the ID of a write whose outcome is unknown, and decides whether to resolve it.
    let deadlines = UpdateDeadlines { apply: now.after(timeout), resolve: now };
    let function: UpdateFn = Box::new(function);
    let result = join_queue(store, address, deadlines, function, serve_queue).await?;
    result.map_err(|failure| WriteError::NotApplied(S::local_error(failure)))
}

type UpdateFn = Box<dyn FnMut(Option<&Bytes>) -> Edit + Send>;
/// The result of one run of an [`UpdateFn`], which fails if the TTL is invalid.
type Output = Result<UpdateResult, Failure>;

async fn serve_queue<S: SpawningStore>(mut queue: UpdateQueue<S, UpdateFn, Output>) {
    while let Some(mut batch) = queue.next_batch() {
        let committed = commit(&mut batch).await;
        batch.reply(committed).await;
    }
}

async fn commit<S: SpawningStore>(
    batch: &mut UpdateBatch<'_, S, UpdateFn, Output>,
) -> Result<(), WriteError<S::Error>> {
    while let Some(item) = batch.read().await? {
        let mut draft = ValueDraft { item, is_changed: false };
        batch.apply(&mut draft, |_, _| true, apply);
        if !draft.is_changed {
            break;
        }
        let Snapshot { value, revision, expires_at, .. } = draft.item;
        let change = value.map_or(Change::Delete, |value| Change::Put { value, expires_at, preserved_time: None });
        if batch.write(Condition::Revision(revision), change, None).await?.is_some() {
            break;
        }
    }
    Ok(())
}

struct ValueDraft {
    item: Snapshot,
    is_changed: bool,
}

fn apply<S: SpawningStore>(function: &mut UpdateFn, store: &S, draft: &mut ValueDraft) -> Output {
    let item = &mut draft.item;
    let old = item.value.clone();
    (item.value, item.expires_at) = match function(old.as_ref()) {
        Edit::Keep => return Ok(UpdateResult { new: old.clone(), old }),
        Edit::Put(new) => (Some(new), item.expires_at),
        Edit::PutWithTtl(new, ttl) => (Some(new), request_expiry(Some(ttl), || store.now())?),
        Edit::Delete => (None, Expiry::NEVER),
    };
    draft.is_changed = true;
    Ok(UpdateResult { old, new: item.value.clone() })
}
