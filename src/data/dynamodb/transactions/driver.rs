//! The task that writes the record of one attempt, and installs or removes its intents.
//!
//! The request only stores the intents. If its client disconnects, the task aborts the attempt at once, or finishes it
//! if it was told to commit. After the creation of the record, the task depends on none of the requester's quotas.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, join, select};
use futures_util::{StreamExt as _, stream};
use quorate_model::registers::{self, Snapshot, WriteError};
use quorate_protocol::register::{Change, Condition, Revision};
use quorate_protocol::types::{Address, Instant, backoff};
use quorate_protocol::wire::{Decision, FailureCode, UpdateRequest};
use tokio::sync::oneshot;

use super::record::{self, AttemptState, PENDING_TTL, Phase, TransactionRecord};
use super::{ActionPermit, CONCURRENCY_MAX};
use crate::envelope::Attempt;
use crate::items::Purpose;
use crate::tables::LeasedTable;
use crate::{Database, Error, ErrorKind, InjectedBug, Session, Store, store};

/// The time limit of one request to the store. Two fit into that of a transaction.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(4);
/// The delay before the first retry of a step: about the duration of one Paxos round.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(10);
/// The cap on that delay, which doubles with each retry.
const RETRY_DELAY_MAX: Duration = Duration::from_millis(500);
/// Maximum number of retries of one step. They take about 4 s if each fails at once.
const RETRIES_MAX: u32 = 12;

/// An item that may have an intent of the attempt.
pub(super) struct Target<S> {
    pub(super) table: LeasedTable<S>,
    pub(super) address: Address,
    /// The item with the intent, which saves a read.
    pub(super) intent: Option<Snapshot>,
}

/// The positions of the actions whose intents are stored, each with its [`Target::intent`].
pub(super) type StoredIntents = BTreeMap<usize, Option<Snapshot>>;

/// The end that a request asks for.
pub(super) enum Verdict {
    Commit(StoredIntents),
    Abort(StoredIntents),
    /// An abort while some intents may still be in flight.
    Abandon,
}

/// The result of [`begin`].
pub(super) enum Beginning {
    Open(OpenAttempt),
    /// An earlier request with the same token has committed, and all its intents are installed.
    Repeat,
}

/// An attempt whose record is pending. Dropping it aborts the attempt.
pub(super) struct OpenAttempt {
    verdict: oneshot::Sender<Verdict>,
    ended: oneshot::Receiver<Result<(), Error>>,
}

impl OpenAttempt {
    /// Commits the attempt and installs its intents. Only `InternalServerError` leaves the outcome open.
    pub(super) async fn commit<S: Store>(
        self,
        store: &S,
        intents: StoredIntents,
        deadline: Instant,
    ) -> Result<(), Error> {
        self.verdict.send(Verdict::Commit(intents)).unwrap_or_default();
        receive(store, self.ended, deadline).await.unwrap_or_else(|| Err(outcome_unknown()))
    }

    /// Frees the token and the items. The attempt never commits, even if that fails.
    pub(super) async fn abort<S: Store>(self, store: &S, verdict: Verdict, deadline: Instant) {
        self.verdict.send(verdict).unwrap_or_default();
        receive(store, self.ended, deadline).await;
    }
}

async fn receive<S: Store, T>(store: &S, receiver: oneshot::Receiver<T>, deadline: Instant) -> Option<T> {
    match select(receiver, pin!(store.sleep_until(deadline))).await {
        Either::Left((result, _)) => result.ok(),
        Either::Right(_) => None,
    }
}

fn not_applied(reason: &str) -> Error {
    Error::new(ErrorKind::ServiceUnavailable, format!("the transaction was not applied, because {reason}; retry"))
}

fn outcome_unknown() -> Error {
    let message = "the outcome of the transaction is unknown; repeat it with the same ClientRequestToken";
    Error::new(ErrorKind::InternalServerError, message)
}

/// Returns the error of an attempt that could not begin. An earlier request with its token may have committed.
fn not_begun(has_token: bool) -> Error {
    if has_token { outcome_unknown() } else { not_applied("its record could not be created in time") }
}

/// Creates the pending `record` of an attempt on `targets`, unless its token is in use.
///
/// `aborted` is the ID of the request's previous attempt, whose record may have survived its abort.
pub(super) async fn begin<S: Store>(
    session: &Session<'_, S>,
    record: TransactionRecord,
    aborted: Option<u128>,
    targets: Vec<Target<S>>,
    permit: Arc<ActionPermit>,
    deadline: Instant,
) -> Result<Beginning, Error> {
    let has_token = record.digest.is_some();
    let store = session.node_store.with_timeout(STEP_TIMEOUT);
    let driver = Driver { database: session.database.clone(), store, record, aborted, deadline, _permit: permit };
    let (begun, beginning) = oneshot::channel();
    session.node_store.spawn(driver.run(session.store.with_timeout(STEP_TIMEOUT), targets, begun));
    receive(&session.store, beginning, deadline).await.unwrap_or_else(|| Err(not_begun(has_token)))
}

struct Driver<S> {
    database: Arc<Database>,
    store: S,
    record: TransactionRecord,
    aborted: Option<u128>,
    /// The end of the request, after which no step is tried again.
    deadline: Instant,
    _permit: Arc<ActionPermit>,
}

impl<S: Store> Driver<S> {
    async fn run(self, requester_store: S, targets: Vec<Target<S>>, begun: oneshot::Sender<Result<Beginning, Error>>) {
        let created = self.create(&requester_store).await;
        drop(requester_store);
        let revision = match created {
            Ok(Some(revision)) => revision,
            result => return begun.send(result.map(|_| Beginning::Repeat)).unwrap_or_default(),
        };
        let (verdict, decided) = oneshot::channel();
        let (answer, ended) = oneshot::channel();
        begun.send(Ok(Beginning::Open(OpenAttempt { verdict, ended }))).unwrap_or_default();
        match decided.await.unwrap_or(Verdict::Abandon) {
            Verdict::Commit(intents) => self.commit(revision, with_intents(targets, intents), answer).await,
            Verdict::Abort(intents) => {
                self.abort(revision, with_intents(targets, intents)).await;
                drop(answer);
            }
            Verdict::Abandon => {
                record::abort(&self.store, &self.record, revision).await;
                drop(answer);
                self.remove_intents(targets).await;
            }
        }
    }

    /// Creates the record and returns its revision, or returns `None` for the repeat of a committed transaction.
    async fn create(&self, requester_store: &S) -> Result<Option<Revision>, Error> {
        let address = self.record.address();
        // The second try follows the abort of an earlier attempt with the same token.
        for _ in 0..2 {
            // This condition saves a read. If the write applies late, it only makes the token busy until it expires.
            let change = self.record.change_to(&Phase::Pending);
            let stored = match self.write(requester_store, Condition::Absent, change).await {
                Ok(Decision { current: None, revision, .. }) => return Ok(Some(revision)),
                Ok(Decision { current: Some(current), .. }) => Snapshot::from_reply::<S>(current),
                // A full disk refuses the write before its condition is checked, and SDKs take that error as final.
                Err(WriteError::NotApplied(error)) if S::failure_code(&error) == Some(FailureCode::DiskFull) => {
                    let stored = Snapshot::read(requester_store, &address).await;
                    stored.and_then(|stored| if stored.value.is_some() { Ok(stored) } else { Err(error) })
                }
                Err(WriteError::NotApplied(error)) => Err(error),
                Err(WriteError::OutcomeUnknown { .. }) => break,
            };
            let stored = stored.map_err(|error| Error::from_store::<S>(&error))?;
            let Some(value) = stored.value else { continue };
            let earlier = TransactionRecord::decode(&address, &value)?;
            if self.aborted == Some(earlier.attempt.id) {
                record::abort(&self.store, &earlier, stored.revision).await;
                continue;
            }
            if earlier.phase == Phase::Pending
                && record::abort_if_overdue(&self.database, &self.store, &earlier, stored.revision).await
            {
                continue;
            }
            return self.repeat(&earlier, stored.revision).await.map(|()| None);
        }
        Err(not_begun(self.record.digest.is_some()))
    }

    /// Answers a request whose token has the record `earlier`.
    async fn repeat(&self, earlier: &TransactionRecord, revision: Revision) -> Result<(), Error> {
        if earlier.digest != self.record.digest {
            let message = "The request uses the ClientRequestToken of an earlier request, but has other parameters";
            return Err(Error::new(ErrorKind::IdempotentParameterMismatch, message));
        }
        match earlier.phase {
            Phase::Pending => {
                let message = "The transaction with the given request token is already in progress";
                Err(Error::new(ErrorKind::TransactionInProgress, message))
            }
            Phase::Committed(_) if !self.database.has_bug(InjectedBug::RepeatAnswersAtOnce) => {
                let finished = finish(&self.database, &self.store, earlier, revision, self.deadline);
                Box::pin(finished).await.map(drop).map_err(|error| not_installed(&error))
            }
            Phase::Committed(_) | Phase::Done => Ok(()),
        }
    }

    async fn commit(&self, pending: Revision, targets: Vec<Target<S>>, answer: oneshot::Sender<Result<(), Error>>) {
        let has_bug = |bug| self.database.has_bug(bug);
        let items = targets.iter().map(|target| (target.table.definition().name.clone(), target.address.clone()));
        let committed = Phase::Committed(items.collect());
        let change = match has_bug(InjectedBug::CommittedRecordExpires) {
            true => self.record.put(&committed, Some(PENDING_TTL)),
            false => self.record.change_to(&committed),
        };
        let result = match self.write(&self.store, Condition::Revision(pending), change).await {
            Ok(decision) if decision.outcome.is_applied() => Ok(decision.revision),
            Ok(_) => Err(not_applied("it could not commit in time")),
            Err(WriteError::NotApplied(error)) => Err(Error::from_store::<S>(&error)),
            // The intents must stay. The record either expires, or has committed and is found by the recovery.
            Err(WriteError::OutcomeUnknown { .. }) => return self.database.stats.transactions_unknown.add(1),
        };
        let revision = match result {
            Ok(revision) => revision,
            Err(error) => {
                self.abort(pending, targets).await;
                return answer.send(Err(error)).unwrap_or_default();
            }
        };
        self.database.stats.transactions_committed.add(1);
        if has_bug(InjectedBug::RecordRemovedEarly) {
            mark_done(&self.store, &self.record, revision).await;
        }
        let mut answer = Some(answer);
        if let Some(answer) = answer.take_if(|_| has_bug(InjectedBug::AnswerBeforeInstall)) {
            answer.send(Ok(())).unwrap_or_default();
        }
        let result = settle_all(targets, &self.record.attempt, AttemptState::Committed, self.deadline).await;
        if let Some(answer) = answer {
            answer.send(result.as_ref().copied().map_err(not_installed)).unwrap_or_default();
        }
        if result.is_ok() {
            mark_done(&self.store, &self.record, revision).await;
        }
    }

    /// Ends an attempt that can no longer commit, because only this task could send that write.
    async fn abort(&self, pending: Revision, targets: Vec<Target<S>>) {
        join(record::abort(&self.store, &self.record, pending), self.remove_intents(targets)).await;
    }

    async fn remove_intents(&self, targets: Vec<Target<S>>) {
        // An intent that stays has no effect, and the next writer of its item removes it.
        settle_all(targets, &self.record.attempt, AttemptState::Ended, Instant::default()).await.unwrap_or_default();
    }

    /// Writes the record through `store`. After an unknown outcome, learns that outcome or cancels the write.
    async fn write(&self, store: &S, condition: Condition, change: Change) -> Result<Decision, WriteError<S::Error>> {
        let result = registers::write(store, self.record.address(), condition, change).await;
        let Err(WriteError::OutcomeUnknown { write_id, .. }) = result else { return result };
        let request = UpdateRequest::new(self.record.address(), write_id, Condition::None, Change::Resolve);
        let mut retries = 0;
        while wait_for_retry(&self.store, &mut retries, self.deadline).await {
            if let Ok(decision) = Box::pin(registers::write_with_id(&self.store, &request)).await {
                return Ok(decision);
            }
        }
        result
    }
}

/// Returns the targets whose intents are stored.
fn with_intents<S>(targets: Vec<Target<S>>, mut intents: StoredIntents) -> Vec<Target<S>> {
    let targets = targets.into_iter().enumerate();
    targets.filter_map(|(position, target)| Some(Target { intent: intents.remove(&position)?, ..target })).collect()
}

fn not_installed(cause: &Error) -> Error {
    let message = format!("the transaction has committed, but may not be in all backups, indexes and streams: {cause}");
    Error::new(ErrorKind::InternalServerError, message)
}

/// Waits before the next retry of a step. Returns `false` instead if there is none.
async fn wait_for_retry<S: Store>(store: &S, retries: &mut u32, deadline: Instant) -> bool {
    let retry_at = store.instant().after(backoff(RETRY_DELAY_MIN, *retries, RETRY_DELAY_MAX));
    *retries += 1;
    let has_retry = *retries <= RETRIES_MAX && retry_at < deadline;
    if has_retry {
        store.sleep_until(retry_at).await;
    }
    has_retry
}

/// Installs the intents of a record that was committed at `revision`. Returns whether this call marked it as done.
pub(super) async fn finish<S: Store>(
    database: &Arc<Database>,
    store: &S,
    record: &TransactionRecord,
    revision: Revision,
    deadline: Instant,
) -> Result<bool, Error> {
    let Phase::Committed(items) = &record.phase else { return Ok(false) };
    let names: BTreeSet<_> = items.iter().map(|(name, _)| name.clone()).collect();
    let reads: Vec<_> = names.iter().map(|name| LeasedTable::open(database, store, store, name)).collect();
    let leases: Vec<_> = stream::iter(reads).buffered(CONCURRENCY_MAX).collect().await;
    let tables: BTreeMap<_, _> = names.into_iter().zip(leases).collect();
    let mut targets = Vec::new();
    for (name, address) in items {
        match &tables[name] {
            Ok(table) if table.definition().storage() == address.table() => {
                targets.push(Target { table: table.clone(), address: address.clone(), intent: None });
            }
            Err(error) if error.kind != ErrorKind::ResourceNotFound => return Err(error.clone()),
            // The table was deleted with its intents.
            _ => {}
        }
    }
    settle_all(targets, &record.attempt, AttemptState::Committed, deadline).await?;
    Ok(mark_done(store, record, revision).await)
}

/// Ends a committed record whose intents are installed, and returns whether it did. If not, the recovery will.
async fn mark_done<S: Store>(store: &S, record: &TransactionRecord, revision: Revision) -> bool {
    let change = record.change_to(&Phase::Done);
    store::write(store, &record.address(), Condition::Revision(revision), change).await.unwrap_or(false)
}

/// Installs or removes the intents of `attempt`. The failure of one does not stop the others.
async fn settle_all<S: Store>(
    targets: Vec<Target<S>>,
    attempt: &Attempt,
    state: AttemptState,
    deadline: Instant,
) -> Result<(), Error> {
    let purpose = Purpose::Finish(attempt, state);
    let steps: Vec<_> = targets.into_iter().map(|target| target.settle(purpose, deadline)).collect();
    let results: Vec<_> = stream::iter(steps).buffer_unordered(CONCURRENCY_MAX).collect().await;
    results.into_iter().collect()
}

impl<S: Store> Target<S> {
    async fn settle(mut self, purpose: Purpose<'_>, deadline: Instant) -> Result<(), Error> {
        let mut retries = 0;
        loop {
            let Err(error) = self.try_settle(purpose).await else { return Ok(()) };
            match error.kind {
                // Another transaction has settled the item and now holds it, or the table was deleted.
                ErrorKind::TransactionConflict | ErrorKind::ResourceNotFound => return Ok(()),
                ErrorKind::InsufficientStorage => return Err(error),
                _ if !wait_for_retry(&self.table.store, &mut retries, deadline).await => return Err(error),
                _ => {}
            }
        }
    }

    async fn try_settle(&mut self, purpose: Purpose<'_>) -> Result<(), Error> {
        let Self { table, address, intent } = self;
        let stored = match intent.take() {
            Some(stored) => stored,
            None => store::read(&table.store, address).await?,
        };
        // No reader can see an intent in an envelope that cannot be decoded, and only a delete can replace that.
        let Ok(item) = table.decode(address, &stored) else { return Ok(()) };
        table.settle(address, item, purpose).await.map(drop)
    }
}
