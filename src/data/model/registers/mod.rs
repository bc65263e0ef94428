//! Writes to linearizable items, which are the items of tables whose names end in `.cas`.
//!
//! [`write()`] sends one conditional write, and always reports one of four results: applied, condition failed, not
//! applied or outcome unknown. Reads use [`ItemStore::get`], whose reply has the item's revision.
//! [`join_queue`], [`update()`] and [`Lock`] are built on these two.

mod callers;
mod contender;
mod lock;
mod outcome;
mod queue;
mod recent_deletes;
mod shared_gets;
#[cfg(feature = "test-util")]
pub mod test_util;
#[cfg(test)]
mod tests;
mod update;
mod wakeups;

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::formats::GatedFix;
use quorate_protocol::register::{Change, Condition, ReceiptKey, Revision};
use quorate_protocol::types::{Address, Consistency, Expiry, Hlc, Instant, WallTime, WriteId};
use quorate_protocol::wire::{
    Decision, Failure, FailureCode, GetReply, GetRequest, UpdateReply, UpdateRequest, WaitRequest, WritePurpose,
};

use self::callers::CallerPool;
pub use self::contender::{is_held_lock, is_lock_value};
pub use self::lock::{DEFAULT_LEASE, LEASE_RANGE, Lock, LockError, LockGuard};
pub use self::outcome::{describe_outcome, outcome_name};
use self::queue::UpdateQueues;
pub use self::queue::{UpdateBatch, UpdateDeadlines, UpdateQueue, join_queue};
pub use self::recent_deletes::RecentDeletes;
use self::shared_gets::SharedGets;
pub use self::shared_gets::share_get;
pub use self::update::{Edit, UpdateResult, update};
use crate::chunk_window::ChunkWindows;
use crate::expiry::kept_expiry;
use crate::item_store::{Attempt, ItemStore, QuorumOptions, TimedItemStore};
use crate::objects::{SharedUploads, WriteTurns};

/// Maximum number of write IDs that one write tries. The second is normally in range.
const WRITE_IDS_MAX: usize = 4;

/// An [`ItemStore`] that can also write linearizable items.
pub trait RegisterStore: ItemStore {
    /// Sends a write, and retries it under the same write ID until it has a reply or times out.
    ///
    /// An implementation tracks its attempts with [`OpenAttempts`], and decodes with [`UpdateReply::decode_for`].
    /// The time budget of an attempt must end by the [`UpdateRequest::deadline`].
    fn send_update(
        &self,
        request: &UpdateRequest,
        attempt: Attempt,
    ) -> impl Future<Output = Result<UpdateReply, WriteError<Self::Error>>> + Send;

    /// Reads a linearizable item that many concurrent requests need. A node implements this with [`share_get`]. By
    /// default, it is a plain get.
    fn get_shared(&self, address: Address) -> impl Future<Output = Result<GetReply, Self::Error>> + Send {
        self.get(QuorumOptions::MAJORITY.get(address))
    }

    /// Waits until an item may have changed, and returns `true`. Returns `false` if no owner has held the request, in
    /// which case the caller pauses by itself. Only nodes may send it, so that is the default.
    fn wait_for_change(&self, _request: &WaitRequest) -> impl Future<Output = bool> + Send {
        std::future::ready(false)
    }

    /// Returns the local copy of an item, which no quorum has confirmed. By default, there is none.
    fn guess(&self, _address: &Address) -> impl Future<Output = Option<GetReply>> + Send {
        std::future::ready(None)
    }

    /// Runs `cleanup`, on which the caller's result does not depend. A node only starts it, in a task of its own. By
    /// default, it runs to its end, because the process may be about to exit.
    fn run_cleanup(&self, cleanup: impl Future<Output = ()> + Send + 'static) -> impl Future<Output = ()> + Send {
        cleanup
    }

    /// Returns whether the cluster has enabled the formats of `fix`. By default, it has enabled none.
    fn enables(&self, _fix: GatedFix) -> bool {
        false
    }

    /// Returns the state that all clones of this store share.
    fn session(&self) -> &RegisterSession;

    /// Converts a failure that was detected before or between requests.
    fn local_error(failure: Failure) -> Self::Error;

    /// Returns a store whose writes state `purpose`. A store that cannot state one stays as it is.
    #[must_use]
    fn with_purpose(&self, _purpose: WritePurpose) -> Self {
        self.clone()
    }

    /// Returns the purpose that writes state.
    fn purpose(&self) -> WritePurpose {
        WritePurpose::Store
    }

    /// Reserves memory for one more concurrent write of `bytes` until the guard is dropped. Returns `None` if memory is
    /// scarce, in which case the caller finishes its writes first. By default, there is no limit.
    fn try_reserve_write(&self, _bytes: usize) -> Option<impl Send> {
        Some(())
    }

    /// Identifies the client for which this store works, so that the clients of a node get equal turns at writing
    /// object chunks, and share no gets. By default, there is only one.
    fn client_id(&self) -> u64 {
        0
    }
}

/// A store whose owner runs the background tasks of [`join_queue`] and [`Lock`].
pub trait SpawningStore: RegisterStore + TimedItemStore {
    /// Starts `task` on the executor of the calling task, without polling it.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static);

    /// Identifies the executor of the calling task.
    fn executor_id(&self) -> u64;

    /// Reports that the caller has waited since `since` behind `ahead` other writers of an item in this process.
    fn report_queue_wait(&self, _address: &Address, _ahead: usize, _since: Instant) {}
}

/// The state that all users of linearizable items in one client or node share.
#[derive(Debug, Default)]
pub struct RegisterSession {
    callers: CallerPool,
    updates: UpdateQueues,
    pub(crate) shared_gets: SharedGets,
    pub(crate) chunk_windows: ChunkWindows,
    pub(crate) write_turns: WriteTurns,
    pub(crate) shared_uploads: SharedUploads,
}

/// A write to a linearizable item that got no [`Decision`].
#[derive(Debug, Clone, thiserror::Error)]
pub enum WriteError<E> {
    /// The write was not applied and never will be. It is safe to send it as a new write.
    #[error(transparent)]
    NotApplied(E),
    /// The write may have been applied or may still be, even after a read that does not show it. To find out, send it
    /// again with [`write_with_id`], or send [`Change::Resolve`] in the same way.
    #[error("the outcome of write {write_id} is unknown: {cause}")]
    OutcomeUnknown {
        /// The ID of the write.
        write_id: WriteId,
        /// The error of the last attempt.
        cause: E,
        /// Whether none of the attempts that were sent here can apply, so that only earlier uses of the ID are open.
        no_effect: bool,
    },
}

impl<E> WriteError<E> {
    /// Returns the error of the last attempt, for a write that is safe to repeat whatever its outcome.
    pub(crate) fn into_cause(self) -> E {
        let (Self::NotApplied(cause) | Self::OutcomeUnknown { cause, .. }) = self;
        cause
    }

    fn map<F>(self, convert: impl FnOnce(E) -> F) -> WriteError<F> {
        match self {
            Self::NotApplied(cause) => WriteError::NotApplied(convert(cause)),
            Self::OutcomeUnknown { write_id, cause, no_effect } => {
                WriteError::OutcomeUnknown { write_id, cause: convert(cause), no_effect }
            }
        }
    }
}

/// The value of a linearizable item at one revision.
#[derive(Debug, Clone)]
pub struct Snapshot {
    /// The value, or `None` if the item is absent.
    pub value: Option<Bytes>,
    /// The revision, which an absent item has too.
    pub revision: Revision,
    /// The expiry field of a write that keeps the expiry of `value`.
    expires_at: Expiry,
    /// The [`UpdateRequest::guessed_checksum`], if this is a guess.
    guessed_checksum: Option<u64>,
}

impl Snapshot {
    /// Describes a value that was written with the default TTL of its table.
    #[must_use]
    pub const fn new(value: Option<Bytes>, revision: Revision) -> Self {
        Self { value, revision, expires_at: Expiry::NEVER, guessed_checksum: None }
    }

    /// Reads a linearizable item.
    pub async fn read<S: RegisterStore>(store: &S, address: &Address) -> Result<Self, S::Error> {
        let request = GetRequest { address: address.clone(), consistency: Consistency::strict(0) };
        Self::from_reply::<S>(store.get(request).await?)
    }

    /// Returns a guess of a linearizable item, if the store has one.
    pub async fn guess<S: RegisterStore>(store: &S, address: &Address) -> Option<Self> {
        let reply = store.guess(address).await?;
        let checksum = reply.versions.first().map_or(0, |version| version.origin.checksum);
        Some(Self { guessed_checksum: Some(checksum), ..Self::from_reply::<S>(reply).ok()? })
    }

    /// Returns whether this is a guess, and thus possibly a state that the item has never had.
    #[must_use]
    pub const fn is_guess(&self) -> bool {
        self.guessed_checksum.is_some()
    }

    /// Converts the reply for a linearizable item.
    pub fn from_reply<S: RegisterStore>(mut reply: GetReply) -> Result<Self, S::Error> {
        let message = "a node returned a linearizable item without a revision; check the versions of the nodes";
        let revision =
            reply.revision().ok_or_else(|| S::local_error(Failure::new(FailureCode::Unsupported, message)))?;
        let expires_at = kept_expiry(reply.versions.iter().map(|version| version.lifetime.expires_at.time()));
        Ok(Self {
            value: reply.versions.pop().map(|version| version.value),
            revision,
            expires_at,
            guessed_checksum: None,
        })
    }
}

/// The attempts of one write that may have been applied or may still be.
#[derive(Debug, Clone, Copy)]
pub struct OpenAttempts {
    /// Whether the application supplied the write ID, and may have sent it before.
    is_supplied: bool,
    count: u32,
}

impl OpenAttempts {
    /// Starts tracking a write whose first attempt is of the given kind.
    #[must_use]
    pub fn new(first: Attempt) -> Self {
        Self { is_supplied: first == Attempt::Repeat, count: 0 }
    }

    /// Records that an attempt is being sent, and returns how it must be marked.
    pub const fn start(&mut self) -> Attempt {
        self.count += 1;
        if self.is_supplied || self.count > 1 { Attempt::Repeat } else { Attempt::First }
    }

    /// Records that a node replied to an attempt with `code`. An attempt without a valid reply stays open.
    pub const fn record_failure(&mut self, code: FailureCode) {
        if !code.may_have_applied() {
            self.count -= 1;
        }
    }

    /// Returns whether none of the attempts that were started here can apply.
    #[must_use]
    pub const fn is_empty(self) -> bool {
        self.count == 0
    }

    /// Returns whether any attempt can apply, including those that the application may have sent before.
    #[must_use]
    pub const fn may_apply(self) -> bool {
        self.is_supplied || self.count > 0
    }

    /// Classifies the error with which the write is given up. `code` is its failure code, if it has one.
    pub fn classify<E>(self, write_id: WriteId, code: Option<FailureCode>, cause: E) -> WriteError<E> {
        // A request that is invalid was invalid in earlier attempts too.
        let is_invalid = code.is_some_and(|code| !code.is_retryable());
        match self.count > 0 || self.is_supplied && !is_invalid {
            true => WriteError::OutcomeUnknown { write_id, cause, no_effect: self.is_empty() },
            false => WriteError::NotApplied(cause),
        }
    }
}

/// Applies `change` to a linearizable item if `condition` holds. A failed condition is a [`Decision`], not an error.
///
/// If the future is dropped, the write may still be applied.
///
/// # Errors
/// Fails if the table's name does not end in `.cas`, or if no majority of the item's owners decides in time.
pub async fn write<S: RegisterStore>(
    store: &S,
    address: Address,
    condition: Condition,
    change: Change,
) -> Result<Decision, WriteError<S::Error>> {
    write_above(store, address, condition, change, None).await
}

/// Like [`write()`], with an optional [`UpdateRequest::revision_floor`].
///
/// # Errors
/// See [`write()`].
pub async fn write_above<S: RegisterStore>(
    store: &S,
    address: Address,
    condition: Condition,
    change: Change,
    revision_floor: Option<Revision>,
) -> Result<Decision, WriteError<S::Error>> {
    write_adjusted(store, address, condition, change, |request| request.revision_floor = revision_floor).await
}

/// Like [`write()`], but lets `adjust` set the optional fields of the request.
pub(crate) async fn write_adjusted<S: RegisterStore>(
    store: &S,
    address: Address,
    condition: Condition,
    change: Change,
    adjust: impl FnOnce(&mut UpdateRequest),
) -> Result<Decision, WriteError<S::Error>> {
    check_table::<S>(&address)?;
    let callers = &store.session().callers;
    let write_id = callers.take(&address, store.now(), || store.new_write_id().caller());
    let mut request = UpdateRequest::new(address, write_id, condition, change);
    adjust(&mut request);
    request.purpose = store.purpose();
    // After an error, the caller is not used again. Its next write would replace the receipt of this one.
    let decision = write_in_range(store, &mut request, None).await?;
    callers.put_back(&request.address, request.write_id);
    Ok(decision)
}

/// Sends a write whose ID has never been sent, and gives it another ID if its sequence number is out of range.
///
/// After `renumber_until`, the write fails instead, because the item may have evicted the receipt of another attempt.
pub(crate) async fn write_in_range<S: RegisterStore>(
    store: &S,
    request: &mut UpdateRequest,
    renumber_until: Option<WallTime>,
) -> Result<Decision, WriteError<S::Error>> {
    for _ in 0..WRITE_IDS_MAX {
        match store.send_update(request, Attempt::First).await? {
            UpdateReply::Decided(decision) => return Ok(decision),
            UpdateReply::Renumber(_) if renumber_until.is_some_and(|until| store.now() > until) => {
                let message = "the request is too old, or the item has had too many writes, to rule out a duplicate; \
                               retry the request, and check the client's clock if this recurs";
                return Err(WriteError::NotApplied(S::local_error(Failure::new(FailureCode::NotApplied, message))));
            }
            UpdateReply::Renumber(sequence) => {
                request.write_id = match request.receipt_key {
                    // Concurrent attempts of one caller are offered the same number, but need different IDs.
                    ReceiptKey::Caller => WriteId::of_caller(request.write_id.caller(), spread(store, sequence)),
                    ReceiptKey::WriteId => {
                        store.session().callers.adjust_clock(store.now(), sequence);
                        WriteId::of_caller(store.new_write_id().caller(), sequence)
                    }
                };
                request.checksum = request.expected_checksum();
            }
        }
    }
    let message = format!("{WRITE_IDS_MAX} write IDs in a row were out of range; check the clocks of the nodes");
    Err(WriteError::NotApplied(S::local_error(Failure::new(FailureCode::NotApplied, message))))
}

/// Returns a random sequence number in the millisecond that starts at `sequence`.
pub(crate) fn spread(store: &impl RegisterStore, sequence: Hlc) -> Hlc {
    let [high, low, ..] = store.random_id().to_le_bytes();
    Hlc::from_bits(sequence.to_bits().saturating_add(u16::from_be_bytes([high, low]).into()))
}

/// Like [`write()`], but with a write ID that may have been sent before. See [`WriteId::of_caller`] for its form.
///
/// # Errors
/// Fails like [`write()`]. The outcome is also unknown if the ID is older than the receipts that the item has kept.
pub async fn write_with_id<S: RegisterStore>(
    store: &S,
    request: &UpdateRequest,
) -> Result<Decision, WriteError<S::Error>> {
    check_table::<S>(&request.address)?;
    match store.send_update(request, Attempt::Repeat).await? {
        UpdateReply::Decided(decision) => Ok(decision),
        UpdateReply::Renumber(_) => {
            let failure = Failure::new(FailureCode::OutcomeUnknown, "a node treated a repeat as a first attempt");
            let cause = S::local_error(failure);
            Err(WriteError::OutcomeUnknown { write_id: request.write_id, cause, no_effect: false })
        }
    }
}

fn check_table<S: RegisterStore>(address: &Address) -> Result<(), WriteError<S::Error>> {
    let checked = address.table().require_linearizable();
    checked
        .map_err(|error| WriteError::NotApplied(S::local_error(Failure::new(FailureCode::BadInput, error.to_string()))))
}

/// Returns a random duration below `limit`.
fn jitter(store: &impl ItemStore, limit: Duration) -> Duration {
    limit / 256 * u32::from(store.random_id().to_le_bytes()[0])
}
