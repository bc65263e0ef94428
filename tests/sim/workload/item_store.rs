//! The [`ItemStore`] through which the production code of `quorate_model` runs against the simulated cluster.
//!
//! A task queues its requests in the store. Its workload polls the task, and sends the requests one at a time through a
//! session, so the checkers of items see them like any others. The session chooses timeouts and retries at other nodes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, Wake, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use quorate_model::feed::{FeedCluster, FeedStore};
use quorate_model::item_store::{Attempt, ItemStore, ScanStore, TimedItemStore};
use quorate_model::records::RecordError;
use quorate_model::registers::{RegisterSession, RegisterStore, SpawningStore, WriteError};
use quorate_model::row::CellError;
use quorate_model::scan::ScanError;
use quorate_model::snapshot::{PinStore, SnapshotReader};
use quorate_protocol::formats::{ClusterFormats, GatedFix};
use quorate_protocol::purge::PurgeEpoch;
use quorate_protocol::replica::ScanOrder;
use quorate_protocol::types::{Address, Expiry, ExpiryError, Instant, PartitionId, Strictness, WallTime, WriteId};
use quorate_protocol::version::ConflictPolicy;
use quorate_protocol::wire::{
    Body as _, ChangesReply, ChangesRequest, CursorError, Failure, FailureCode, GetReply, GetRequest, PinAction,
    PinAddress, PutReply, PutRequest, RangeReply, RangeRequest, ScanReply, ScanRequest, SnapshotRequest, UpdateReply,
    UpdateRequest, WaitRequest, WritePurpose,
};

use super::objects::ObjectFindings;
use super::registers::attempts::{self, RegisterRequest};
use super::requests;
use super::sessions::OperationKind;
use crate::cluster::SimCluster;
use crate::rng::SimRng;

/// The number of attempts of a read from a snapshot.
const PINNED_ATTEMPTS_MAX: u32 = 5;
/// The pause between two of them.
const PINNED_RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The error for a simulated request that failed or timed out.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("the simulated request failed with {0:?}")]
pub(crate) struct RequestFailed(pub(crate) FailureCode);

impl From<WriteError<Self>> for RequestFailed {
    fn from(error: WriteError<Self>) -> Self {
        let (WriteError::NotApplied(cause) | WriteError::OutcomeUnknown { cause, .. }) = error;
        cause
    }
}

impl From<RecordError> for RequestFailed {
    fn from(error: RecordError) -> Self {
        assert!(matches!(error, RecordError::Contended(_)), "a valid call was rejected: {error}");
        Self(FailureCode::TimedOut)
    }
}

macro_rules! impossible_errors {
    ($($error:ty),*) => {$(
        impl From<$error> for RequestFailed {
            fn from(error: $error) -> Self {
                unreachable!("a valid call was rejected: {error}")
            }
        }
    )*};
}

impossible_errors!(CellError, CursorError, ExpiryError, ScanError);

/// A request from a task to the simulated cluster.
#[derive(Debug)]
pub(crate) enum ItemRequest {
    Changes(ChangesRequest),
    EmptyPartitions(ScanRequest),
    Get(GetRequest),
    Guess(Address),
    Put(PutRequest, Attempt),
    Range(RangeRequest),
    Scan(ScanRequest),
    Snapshot(SnapshotRequest),
    Update(UpdateRequest, Attempt),
    Wait(WaitRequest),
}

impl ItemRequest {
    /// Converts a request that is for a linearizable table.
    pub(super) fn into_linearizable(self) -> RegisterRequest {
        match self {
            Self::Get(get) => RegisterRequest::Get(get.address),
            Self::Guess(address) => RegisterRequest::Guess(address),
            Self::EmptyPartitions(scan) => RegisterRequest::EmptyPartitions(scan),
            Self::Range(range) => RegisterRequest::Range(range),
            Self::Scan(scan) => RegisterRequest::Scan(scan),
            Self::Update(update, attempt) => RegisterRequest::Update(update, attempt),
            Self::Wait(wait) => RegisterRequest::Wait(wait),
            Self::Changes(_) => unreachable!("only watchers poll feed logs"),
            Self::Snapshot(_) => unreachable!("only backups use snapshots"),
            Self::Put(put, _) => unreachable!("a linearizable item is written with updates: {put:?}"),
        }
    }
}

/// A waker that records whether any task of a process was woken.
pub(super) struct WakeFlag(AtomicBool);

impl WakeFlag {
    /// Creates a flag that is set.
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self(AtomicBool::new(true)))
    }

    /// Clears the flag, and returns whether it was set.
    pub(super) fn take(&self) -> bool {
        self.0.swap(false, Ordering::Relaxed)
    }
}

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// The simulated cluster's response to a request from a task or a register client.
#[derive(Debug)]
pub(crate) enum ItemResponse {
    Changes(ChangesReply),
    EmptyPartitions(BTreeSet<PartitionId>),
    Get(GetReply),
    Guess(Option<GetReply>),
    Put(PutReply),
    Range(RangeReply),
    Scan(ScanReply),
    Snapshot(Bytes),
    Update(Result<UpdateReply, WriteError<RequestFailed>>),
    Waited,
    Failed(RequestFailed),
}

impl ItemResponse {
    fn into_error(self) -> RequestFailed {
        match self {
            Self::Failed(error) => error,
            other => unreachable!("a request of another kind was answered with {other:?}"),
        }
    }
}

/// The item store of one simulated client process.
#[derive(Clone)]
pub(crate) struct SimItemStore {
    state: Arc<Mutex<StoreState>>,
    registers: Arc<RegisterSession>,
    purpose: WritePurpose,
    /// The snapshot from which the store reads, if it does not read the live data.
    snapshot: Option<Arc<SnapshotReader>>,
}

/// The state that the tasks of a [`SimItemStore`] share with their workload.
pub(super) struct StoreState {
    /// The requests that have not been sent yet, with their IDs.
    pub(super) waiting: VecDeque<(u64, ItemRequest)>,
    responses: BTreeMap<u64, ItemResponse>,
    wakers: BTreeMap<u64, Waker>,
    last_id: u64,
    timers: BTreeMap<Instant, Vec<Waker>>,
    instant: Instant,
    wall_time: WallTime,
    rng: SimRng,
    /// The format levels that the store's process knows.
    pub(super) formats: ClusterFormats,
    /// Whether the store's record updates start from guesses.
    pub(super) guesses_records: bool,
    /// The order of listings, if the store's tasks list tables.
    pub(super) scan_order: Option<ScanOrder>,
    /// The properties of the cluster, if the store's tasks watch tables.
    pub(super) feed_cluster: Option<FeedCluster>,
    /// The result of [`FeedStore::write_time_max`].
    pub(super) write_time_max: Duration,
    /// The background tasks that have not been polled yet.
    pub(super) spawned: Vec<BoxFuture<'static, ()>>,
    /// The write ID that the application supplied, and may therefore have sent before.
    pub(super) supplied_id: Option<WriteId>,
    /// The purge epoch in which the current call began, if the age of its requests counts from there.
    pub(super) call_epoch: Option<PurgeEpoch>,
    pub(super) findings: ObjectFindings,
    /// The partitions that pins have lost without ending.
    pub(super) lost_partitions: Vec<PinAddress>,
}

/// The request of a task that a session has in flight.
#[derive(Debug)]
pub(crate) struct StoreRequest {
    store: SimItemStore,
    id: u64,
    pub(super) strictness: Strictness,
    pub(super) attempt: Attempt,
    pub(super) call_epoch: Option<PurgeEpoch>,
}

impl StoreRequest {
    /// Passes the response to the task.
    pub(super) fn complete(self, response: ItemResponse) {
        self.store.complete(self.id, response);
    }
}

impl SimItemStore {
    pub(super) fn new(seed: u64) -> Self {
        let state = StoreState {
            waiting: VecDeque::new(),
            responses: BTreeMap::new(),
            wakers: BTreeMap::new(),
            last_id: 0,
            timers: BTreeMap::new(),
            instant: Instant::default(),
            wall_time: WallTime::default(),
            rng: SimRng::new(seed, "names"),
            formats: ClusterFormats::default(),
            guesses_records: false,
            scan_order: None,
            feed_cluster: None,
            write_time_max: Duration::ZERO,
            spawned: Vec::new(),
            supplied_id: None,
            call_epoch: None,
            findings: ObjectFindings::default(),
            lost_partitions: Vec::new(),
        };
        Self {
            state: Arc::new(Mutex::new(state)),
            registers: Arc::default(),
            purpose: WritePurpose::Store,
            snapshot: None,
        }
    }

    /// Returns a store without requests or tasks, whose process keeps the shared uploads and other state of this one.
    pub(super) fn for_next_task(&self, seed: u64) -> Self {
        Self { registers: self.registers.clone(), ..Self::new(seed) }
    }

    /// Returns a store that reads from a snapshot.
    pub(super) fn with_snapshot(&self, reader: Arc<SnapshotReader>) -> Self {
        Self { snapshot: Some(reader), ..self.clone() }
    }

    /// Sends a request about a snapshot, and returns the body of its reply.
    pub(super) async fn snapshot_request(&self, request: SnapshotRequest) -> Result<Bytes, RequestFailed> {
        match self.request(ItemRequest::Snapshot(request)).await {
            ItemResponse::Snapshot(body) => Ok(body),
            ItemResponse::Scan(page) => Ok(page.to_body()),
            other => Err(other.into_error()),
        }
    }

    /// Repeats a read from a snapshot a few times, unless the snapshot is lost.
    pub(super) async fn retry_pinned<T, F: Future<Output = Result<T, RequestFailed>>>(
        &self,
        read: impl Fn() -> F,
    ) -> Result<T, RequestFailed> {
        for _ in 1..PINNED_ATTEMPTS_MAX {
            match read().await {
                Err(RequestFailed(code)) if code != FailureCode::Conflict => {}
                result => return result,
            }
            self.sleep(PINNED_RETRY_PAUSE).await;
        }
        read().await
    }

    pub(super) fn state(&self) -> MutexGuard<'_, StoreState> {
        self.state.lock()
    }

    /// Passes the response to the task that has sent the request `id`.
    pub(super) fn complete(&self, id: u64, response: ItemResponse) {
        let mut state = self.state();
        state.responses.insert(id, response);
        if let Some(waker) = state.wakers.remove(&id) {
            waker.wake();
        }
    }

    /// Sets both clocks, and wakes the tasks whose sleep has ended.
    pub(super) fn set_time(&self, instant: Instant, wall_time: WallTime) {
        let mut state = self.state();
        state.instant = instant;
        state.wall_time = wall_time;
        while let Some(timer) = state.timers.first_entry().filter(|timer| *timer.key() <= instant) {
            timer.remove().into_iter().for_each(Waker::wake);
        }
    }

    /// Returns the earliest time at which a sleep ends.
    pub(super) fn next_timer(&self) -> Option<Instant> {
        self.state().timers.keys().next().copied()
    }

    /// Sends a request from [`StoreState::waiting`] through an idle session.
    pub(super) fn send(&self, sim: &mut SimCluster, session_idx: usize, id: u64, request: ItemRequest) {
        let (strictness, attempt) = match &request {
            ItemRequest::Get(get) => (get.consistency.strictness, Attempt::First),
            ItemRequest::Put(put, attempt) => (put.consistency.strictness, *attempt),
            ItemRequest::Range(range) => (range.consistency.strictness, Attempt::First),
            ItemRequest::Scan(_)
            | ItemRequest::Changes(_)
            | ItemRequest::Snapshot(_)
            | ItemRequest::Wait(_)
            | ItemRequest::Guess(_)
            | ItemRequest::EmptyPartitions(_) => (Strictness::Strict, Attempt::First),
            ItemRequest::Update(_, attempt) => (Strictness::Strict, *attempt),
        };
        let call_epoch = self.state().call_epoch;
        sim.workload.sessions[session_idx].store_request =
            Some(StoreRequest { store: self.clone(), id, strictness, attempt, call_epoch });
        let mut send = |request| attempts::send_for_session(sim, session_idx, request);
        let op_kind = match request {
            ItemRequest::Update(..)
            | ItemRequest::Scan(_)
            | ItemRequest::Changes(_)
            | ItemRequest::Snapshot(_)
            | ItemRequest::Wait(_)
            | ItemRequest::Guess(_)
            | ItemRequest::EmptyPartitions(_) => {
                return send(request.into_linearizable());
            }
            ItemRequest::Get(get) if get.address.table().is_linearizable() => {
                return send(RegisterRequest::Get(get.address));
            }
            ItemRequest::Range(range) if range.first.table().is_linearizable() => {
                return send(RegisterRequest::Range(range));
            }
            ItemRequest::Get(GetRequest { address, consistency }) => {
                OperationKind::Get { item: item_index(sim, &address), r: consistency.required }
            }
            ItemRequest::Put(put, _) => {
                let item = item_index(sim, &put.address);
                // The checkers need the expiry time in advance, so the simulated client resolves a TTL.
                let expires_at = match put.expires_at {
                    // No simulated table has a default TTL, so this is what the coordinator stores.
                    Expiry::EXPLICIT_NEVER => Expiry::NEVER,
                    other => other.resolve(WallTime::from_millis(sim.wall_clock())),
                };
                let mut write =
                    requests::new_write(sim, item, put.mode, put.write_id, put.token, put.value, expires_at);
                if let OperationKind::Put { keeps_expiry, changes_hash, .. } = &mut write {
                    *keeps_expiry = put.keeps_expiry;
                    *changes_hash = put.changes_hash;
                }
                write
            }
            // The checkers identify versions by their values.
            ItemRequest::Range(range) => requests::new_range(sim, RangeRequest { without_values: false, ..range }),
        };
        let node = requests::choose_node(sim, session_idx);
        requests::start_operation(sim, session_idx, op_kind, node);
    }

    async fn request(&self, request: ItemRequest) -> ItemResponse {
        let id = {
            let mut state = self.state();
            state.last_id += 1;
            let id = state.last_id;
            state.waiting.push_back((id, request));
            id
        };
        poll_fn(|context| {
            let mut state = self.state();
            if let Some(response) = state.responses.remove(&id) {
                return Poll::Ready(response);
            }
            state.wakers.insert(id, context.waker().clone());
            Poll::Pending
        })
        .await
    }
}

impl fmt::Debug for SimItemStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimItemStore").finish_non_exhaustive()
    }
}

impl ItemStore for SimItemStore {
    type Error = RequestFailed;

    async fn get(&self, request: GetRequest) -> Result<GetReply, RequestFailed> {
        if let Some(reader) = &self.snapshot {
            return self.retry_pinned(|| reader.get(self, request.clone())).await;
        }
        match self.request(ItemRequest::Get(request)).await {
            ItemResponse::Get(reply) => Ok(reply),
            other => Err(other.into_error()),
        }
    }

    async fn put(&self, request: PutRequest) -> Result<PutReply, RequestFailed> {
        let is_supplied = self.state().supplied_id == Some(request.write_id);
        self.put_attempt(request, if is_supplied { Attempt::Repeat } else { Attempt::First }).await
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeReply, RequestFailed> {
        if let Some(reader) = &self.snapshot {
            return self.retry_pinned(|| reader.range(self, request.clone())).await;
        }
        match self.request(ItemRequest::Range(request)).await {
            ItemResponse::Range(page) => Ok(page),
            other => Err(other.into_error()),
        }
    }

    fn report_undecodable(&self, address: &Address, error: &dyn std::error::Error) {
        unreachable!("a data model cannot decode its own item at {address:?}: {error}");
    }

    fn now(&self) -> WallTime {
        self.state().wall_time
    }

    fn instant(&self) -> Instant {
        self.state().instant
    }

    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + Send {
        let end = self.instant().after(duration);
        poll_fn(move |context| {
            let mut state = self.state();
            if end <= state.instant {
                return Poll::Ready(());
            }
            state.timers.entry(end).or_default().push(context.waker().clone());
            Poll::Pending
        })
    }

    fn random_id(&self) -> u128 {
        let mut state = self.state();
        u128::from(state.rng.next_u64()) << 64 | u128::from(state.rng.next_u64())
    }
}

impl TimedItemStore for SimItemStore {
    /// Ignores the timeout, as a process does that is suspended while its reply arrives. The session has its own.
    fn with_timeout(&self, _: Duration) -> Self {
        self.clone()
    }

    async fn put_attempt(&self, request: PutRequest, attempt: Attempt) -> Result<PutReply, RequestFailed> {
        match self.request(ItemRequest::Put(request, attempt)).await {
            ItemResponse::Put(reply) => Ok(reply),
            other => Err(other.into_error()),
        }
    }

    async fn guess_ordinary(&self, address: &Address) -> Option<GetReply> {
        if !self.state().guesses_records {
            return None;
        }
        self.guess(address).await
    }

    fn failure_code(error: &RequestFailed) -> Option<FailureCode> {
        Some(error.0)
    }

    fn is_unavailable(error: &RequestFailed) -> bool {
        error.0.is_retryable()
    }
}

impl ScanStore for SimItemStore {
    fn scan_order(&self) -> Result<ScanOrder, RequestFailed> {
        self.state().scan_order.ok_or(RequestFailed(FailureCode::Uninitialized))
    }

    async fn empty_partitions(&self, request: ScanRequest) -> BTreeSet<PartitionId> {
        if self.snapshot.is_some() {
            return BTreeSet::new();
        }
        match self.request(ItemRequest::EmptyPartitions(request)).await {
            ItemResponse::EmptyPartitions(partitions) => partitions,
            _ => BTreeSet::new(),
        }
    }

    async fn scan(&self, request: ScanRequest) -> Result<ScanReply, RequestFailed> {
        if let Some(reader) = &self.snapshot {
            return self.retry_pinned(|| reader.scan(self, request.clone())).await;
        }
        match self.request(ItemRequest::Scan(request)).await {
            ItemResponse::Scan(page) => Ok(page),
            other => Err(other.into_error()),
        }
    }
}

impl PinStore for SimItemStore {
    async fn use_pin(&self, pin: PinAddress, action: PinAction) -> Result<Bytes, RequestFailed> {
        let is_read = matches!(action, PinAction::Scan { .. } | PinAction::Read(_));
        let result = self.snapshot_request(SnapshotRequest::Pin { pin, action }).await;
        // The same error reports that the pin has ended, and that it has lost only this partition.
        if is_read
            && matches!(result, Err(RequestFailed(FailureCode::Conflict)))
            && self.snapshot_request(SnapshotRequest::Pin { pin, action: PinAction::Renew }).await.is_ok()
        {
            self.state().lost_partitions.push(pin);
        }
        result
    }
}

impl FeedStore for SimItemStore {
    fn feed_cluster(&self) -> Result<FeedCluster, RequestFailed> {
        self.state().feed_cluster.clone().ok_or(RequestFailed(FailureCode::Uninitialized))
    }

    async fn changes(&self, request: ChangesRequest) -> Result<ChangesReply, RequestFailed> {
        match self.request(ItemRequest::Changes(request)).await {
            ItemResponse::Changes(reply) => Ok(reply),
            other => Err(other.into_error()),
        }
    }

    fn write_time_max(&self) -> Duration {
        self.state().write_time_max
    }
}

impl SpawningStore for SimItemStore {
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.state().spawned.push(Box::pin(task));
    }

    fn executor_id(&self) -> u64 {
        0
    }
}

impl RegisterStore for SimItemStore {
    async fn send_update(
        &self,
        request: &UpdateRequest,
        attempt: Attempt,
    ) -> Result<UpdateReply, WriteError<RequestFailed>> {
        match self.request(ItemRequest::Update(request.clone(), attempt)).await {
            ItemResponse::Update(result) => result,
            other => unreachable!("an update was answered with {other:?}"),
        }
    }

    fn enables(&self, fix: GatedFix) -> bool {
        self.state().formats.enables(fix)
    }

    async fn guess(&self, address: &Address) -> Option<GetReply> {
        let ItemResponse::Guess(guess) = self.request(ItemRequest::Guess(address.clone())).await else { return None };
        guess
    }

    async fn wait_for_change(&self, request: &WaitRequest) -> bool {
        matches!(self.request(ItemRequest::Wait(request.clone())).await, ItemResponse::Waited)
    }

    async fn run_cleanup(&self, cleanup: impl Future<Output = ()> + Send + 'static) {
        self.spawn(cleanup);
    }

    fn session(&self) -> &RegisterSession {
        &self.registers
    }

    fn with_purpose(&self, purpose: WritePurpose) -> Self {
        Self { purpose, ..self.clone() }
    }

    fn purpose(&self) -> WritePurpose {
        self.purpose
    }

    fn local_error(failure: Failure) -> RequestFailed {
        RequestFailed(failure.code)
    }
}

/// Returns the oracle's index of an item of a data model.
pub(super) fn item_index(sim: &mut SimCluster, address: &Address) -> usize {
    sim.oracle.get_or_insert_item(address, sim.newest_metadata.layout(), ConflictPolicy::Siblings)
}
