//! The store of a test cluster: registers without Paxos, a virtual clock, tasks and faults.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use quorate_model::item_store::{Attempt, ItemStore, ScanStore, TimedItemStore};
use quorate_model::registers::test_util::evaluate;
use quorate_model::registers::{RegisterSession, RegisterStore, SpawningStore, WriteError};
use quorate_protocol::formats::{ClusterFormats, GatedFix};
use quorate_protocol::merkle::index_order;
use quorate_protocol::register::{Change, Condition, RegisterState};
use quorate_protocol::replica::{ItemKey, ScanOrder};
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::{Address, Hlc, Instant, PartitionId, WallTime, WriteId};
use quorate_protocol::version::Siblings;
use quorate_protocol::wire::{
    Failure, FailureCode, GetReply, GetRequest, ITEM_WAIT_MAX, PutReply, PutRequest, RangeReply, RangeRequest,
    ScanReply, ScanRequest, ScannedItem, UpdateReply, UpdateRequest, WaitRequest, WritePurpose,
};
use tokio::sync::oneshot;

/// The time that a request takes to reach the store, and that its reply takes to return.
pub(crate) const LATENCY: Duration = Duration::from_millis(1);
const ORDER: ScanOrder = ScanOrder { hash_seed: 7, partitions: 16 };
const START_MILLIS: u64 = 1_700_000_000_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestKind {
    Get,
    Range,
    Scan,
    /// A scan of the node's own copy.
    LocalScan,
    Wait,
    Write,
}

/// A request to the store, as hooks and the log see it.
#[derive(Debug, Clone)]
pub(crate) struct StoreRequest {
    pub(crate) node: usize,
    /// Whether the request counts toward a caller's quotas.
    pub(crate) is_for_caller: bool,
    pub(crate) kind: RequestKind,
    pub(crate) table: Bytes,
    /// The size of the value that a write stores, or 0.
    pub(crate) value_bytes: usize,
    pub(crate) purpose: WritePurpose,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The request fails without any effect.
    Fail(FailureCode),
    /// The request fails after this time, without any effect.
    TimeOut(Duration),
    /// The request takes this much longer to arrive.
    DelayRequest(Duration),
    /// The reply takes this much longer to return.
    DelayReply(Duration),
    /// The request is executed, but its outcome is unknown.
    LoseReply,
    /// The outcome of a write is unknown at once, and it is executed after this time.
    ApplyLate(Duration),
}

type Task = Pin<Box<dyn Future<Output = ()> + Send>>;
type Hook = Box<dyn FnMut(&StoreRequest) -> Option<Fault> + Send>;

#[derive(Default)]
pub(crate) struct State {
    pub(crate) items: BTreeMap<Address, Siblings>,
    /// Whether the owners seem to disagree: ranges leave every item to a get, and listings show all as deleted.
    pub(crate) are_owners_divided: bool,
    /// The item whose gets and writes fail.
    pub(crate) unreadable: Option<Address>,
    /// The nodes' local copies, if they have any to guess from.
    pub(crate) guesses: Option<BTreeMap<Address, Siblings>>,
    /// The format levels of the cluster.
    pub(crate) formats: ClusterFormats,
    /// Whether searches for empty partitions find any.
    pub(crate) finds_empty_partitions: bool,
    /// Whether a late write is dropped after its deadline. Most guarantees must hold without that.
    pub(crate) refuses_overdue_writes: bool,
    /// The time by which the clock that stamps revisions is behind those of the front ends.
    pub(crate) coordinator_lag_ms: u64,
    pub(super) now: Duration,
    pub(super) hook: Option<Hook>,
    pub(super) requests: Vec<StoreRequest>,
    timers: BTreeMap<Duration, Vec<oneshot::Sender<()>>>,
    tasks: Vec<Task>,
    random: u128,
}

fn read(item: &Siblings) -> GetReply {
    RegisterState::of(item, Hlc::ZERO).read()
}

impl State {
    pub(crate) fn get(&self, address: &Address) -> GetReply {
        read(self.items.get(address).unwrap_or(&Siblings::default()))
    }

    /// Stores a value without a request, as if it had been written a minute ago.
    pub(crate) fn put(&mut self, address: Address, value: impl Into<Bytes>) {
        self.change(address, Change::put(value));
    }

    /// Stores a tombstone like [`Self::put`].
    pub(crate) fn delete(&mut self, address: Address) {
        self.change(address, Change::Delete);
    }

    fn change(&mut self, address: Address, change: Change) {
        let time = WallTime::from_millis(self.wall_time().as_millis() - 60_000);
        let write_id = WriteId::of_caller(u64::try_from(self.random_id() >> 64).unwrap(), Hlc::at(time));
        let request = UpdateRequest::new(address, write_id, Condition::None, change);
        let item = self.items.entry(request.address.clone()).or_default();
        assert!(matches!(evaluate(item, &request, false, time), Ok(UpdateReply::Decided(_))));
    }

    fn wall_time(&self) -> WallTime {
        WallTime::from_millis(START_MILLIS + u64::try_from(self.now.as_millis()).unwrap())
    }

    fn coordinator_time(&self) -> WallTime {
        WallTime::from_millis(self.wall_time().as_millis() - self.coordinator_lag_ms)
    }

    fn random_id(&mut self) -> u128 {
        self.random = self.random.max(1).wrapping_mul(0x2360_ed05_1fc6_5da4_4385_df64_9fcc_f645).wrapping_add(1);
        self.random ^ (self.random >> 64)
    }

    fn write(&mut self, request: &UpdateRequest, attempt: Attempt) -> Result<UpdateReply, FailureCode> {
        if self.unreadable.as_ref() == Some(&request.address) {
            return Err(FailureCode::Unreadable);
        }
        let now = self.coordinator_time();
        evaluate(self.items.entry(request.address.clone()).or_default(), request, attempt == Attempt::Repeat, now)
    }

    fn range(&self, request: &RangeRequest) -> RangeReply {
        let first = &request.first;
        let in_key = self.items.iter().filter(|(at, _)| at.table() == first.table() && at.key() == first.key());
        let mut found: Vec<_> = in_key
            .map(|(address, item)| (address.sort().clone(), item))
            .filter(|(sort, _)| sort > first.sort() || sort == first.sort() && !request.after_first)
            .filter(|(sort, _)| request.until.is_empty() || *sort < request.until)
            .collect();
        if request.reverse {
            found.reverse();
        }
        let mut reply = RangeReply { end: true, last_sort_key: Bytes::new(), items: Vec::new() };
        let mut bytes = 0;
        for (examined, (sort, item)) in found.into_iter().enumerate() {
            // Deleted items count too, so that a page can be short or empty without being the last.
            if examined >= usize::from(request.limit) || bytes >= request.bytes as usize {
                reply.end = false;
                break;
            }
            reply.last_sort_key = sort.clone();
            let item = read(item);
            if self.are_owners_divided {
                reply.items.push((sort, None));
            } else if let Some(version) = item.versions.first() {
                bytes += version.value.len();
                reply.items.push((sort, Some(item)));
            }
        }
        reply
    }

    fn scan(&self, request: &ScanRequest) -> ScanReply {
        let is_listed =
            |at: &Address| *at.table().as_bytes() == request.table && ORDER.partition(at) == request.partition;
        let scanned = self.items.iter().filter(|(address, _)| is_listed(address)).map(|(address, item)| {
            let key = ItemKey::new(address, KeyHash::of(address, ORDER.hash_seed)).as_bytes().clone();
            let bytes = read(item).versions.first().map(|version| u32::try_from(version.value.len()).unwrap());
            ScannedItem {
                key,
                hash: read(item).versions.first().map(|version| version.origin.checksum),
                bytes: bytes.unwrap_or(0),
                live: bytes.is_some() && !self.are_owners_divided,
            }
        });
        let mut items: Vec<_> = scanned.filter(|item| index_order(&item.key) > index_order(&request.after)).collect();
        items.sort_by(|a, b| a.key.cmp(&b.key));
        let more = items.len() > usize::from(request.limit);
        items.truncate(request.limit.into());
        ScanReply { more, items }
    }
}

/// The state of a cluster. It is also the waker of all its tasks.
#[derive(Default)]
pub(super) struct Shared {
    state: Mutex<State>,
    is_woken: AtomicBool,
}

impl Wake for Shared {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Relaxed);
    }
}

impl Shared {
    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(super) async fn sleep(&self, duration: Duration) {
        if !duration.is_zero() {
            let (timer, fired) = oneshot::channel();
            let end = self.lock().now + duration;
            self.lock().timers.entry(end).or_default().push(timer);
            fired.await.unwrap();
        }
    }

    /// Polls every task once, and moves the clock to the next timer if nothing was woken.
    pub(super) fn poll_tasks(&self, cx: &mut Context<'_>) {
        let mut tasks = std::mem::take(&mut self.lock().tasks);
        tasks.retain_mut(|task| task.as_mut().poll(cx).is_pending());
        let mut state = self.lock();
        state.tasks.splice(..0, tasks);
        while !self.is_woken.swap(false, Ordering::Relaxed) {
            let (end, timers) = state.timers.pop_first().expect("the test is deadlocked");
            if timers.into_iter().filter_map(|timer| timer.send(()).ok()).count() > 0 {
                state.now = end;
            }
        }
    }

    pub(super) fn drop_tasks(&self) {
        let tasks = std::mem::take(&mut self.lock().tasks);
        drop(tasks);
    }
}

/// One node's access to the items of a test cluster.
#[derive(Clone)]
pub(crate) struct TestStore {
    shared: Arc<Shared>,
    session: Arc<RegisterSession>,
    node: usize,
    is_for_caller: bool,
    purpose: WritePurpose,
}

fn no_reply() -> Failure {
    Failure::new(FailureCode::TimedOut, "no reply")
}

impl TestStore {
    pub(super) fn new(shared: &Arc<Shared>, node: usize) -> Self {
        Self {
            shared: shared.clone(),
            session: Arc::default(),
            node,
            is_for_caller: false,
            purpose: WritePurpose::Store,
        }
    }

    pub(super) fn for_caller(&self) -> Self {
        Self { is_for_caller: true, ..self.clone() }
    }

    /// Logs a request, and returns the fault that the hook chooses for it.
    fn begin(&self, kind: RequestKind, table: &Bytes, value_bytes: usize) -> Option<Fault> {
        let request = StoreRequest {
            node: self.node,
            is_for_caller: self.is_for_caller,
            kind,
            table: table.clone(),
            value_bytes,
            purpose: self.purpose,
        };
        let mut state = self.shared.lock();
        let fault = state.hook.as_mut().and_then(|hook| hook(&request));
        state.requests.push(request);
        fault
    }

    async fn execute<T>(&self, fault: Option<Fault>, handle: impl FnOnce(&mut State) -> T) -> Result<T, Failure> {
        self.sleep(LATENCY).await;
        match fault {
            Some(Fault::Fail(code)) => return Err(Failure::new(code, "injected failure")),
            Some(Fault::TimeOut(delay)) => {
                self.sleep(delay).await;
                return Err(no_reply());
            }
            Some(Fault::DelayRequest(delay)) => self.sleep(delay).await,
            _ => {}
        }
        let reply = handle(&mut self.shared.lock());
        self.sleep(LATENCY).await;
        match fault {
            Some(Fault::LoseReply | Fault::ApplyLate(_)) => return Err(no_reply()),
            Some(Fault::DelayReply(delay)) => self.sleep(delay).await,
            _ => {}
        }
        Ok(reply)
    }
}

impl ItemStore for TestStore {
    type Error = Failure;

    async fn get(&self, request: GetRequest) -> Result<GetReply, Failure> {
        let fault = self.begin(RequestKind::Get, request.address.table().as_bytes(), 0);
        let is_unreadable = self.shared.lock().unreadable.as_ref() == Some(&request.address);
        let fault = if is_unreadable { Some(Fault::Fail(FailureCode::Unreadable)) } else { fault };
        self.execute(fault, |state| state.get(&request.address)).await
    }

    async fn put(&self, _: PutRequest) -> Result<PutReply, Failure> {
        unreachable!("registers are written with updates")
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeReply, Failure> {
        let fault = self.begin(RequestKind::Range, request.first.table().as_bytes(), 0);
        self.execute(fault, |state| state.range(&request)).await
    }

    fn now(&self) -> WallTime {
        self.shared.lock().wall_time()
    }

    fn earliest_time(&self) -> WallTime {
        self.shared.lock().coordinator_time()
    }

    fn instant(&self) -> Instant {
        Instant::default().after(self.shared.lock().now)
    }

    async fn sleep(&self, duration: Duration) {
        self.shared.sleep(duration).await;
    }

    fn random_id(&self) -> u128 {
        self.shared.lock().random_id()
    }
}

impl ScanStore for TestStore {
    fn scan_order(&self) -> Result<ScanOrder, Failure> {
        Ok(ORDER)
    }

    async fn empty_partitions(&self, request: ScanRequest) -> BTreeSet<PartitionId> {
        let state = self.shared.lock();
        if !state.finds_empty_partitions {
            return BTreeSet::new();
        }
        let items = state.items.keys().filter(|address| *address.table().as_bytes() == request.table);
        let used: BTreeSet<_> = items.map(|address| ORDER.partition(address)).collect();
        let all = (0..).take(ORDER.partitions as usize).map(PartitionId::new);
        all.filter(|partition| !used.contains(partition)).collect()
    }

    async fn scan(&self, request: ScanRequest) -> Result<ScanReply, Failure> {
        let kind = if request.use_quorum { RequestKind::Scan } else { RequestKind::LocalScan };
        let fault = self.begin(kind, &request.table, 0);
        self.execute(fault, |state| state.scan(&request)).await
    }
}

impl TimedItemStore for TestStore {
    /// Ignores the timeout, as a process does that is paused while its reply arrives.
    fn with_timeout(&self, _: Duration) -> Self {
        self.clone()
    }

    async fn put_attempt(&self, request: PutRequest, _: Attempt) -> Result<PutReply, Failure> {
        self.put(request).await
    }

    fn failure_code(error: &Failure) -> Option<FailureCode> {
        Some(error.code)
    }

    fn is_unavailable(error: &Failure) -> bool {
        error.code.is_retryable()
    }
}

impl RegisterStore for TestStore {
    async fn send_update(&self, request: &UpdateRequest, attempt: Attempt) -> Result<UpdateReply, WriteError<Failure>> {
        let value_bytes = request.change.value().map_or(0, Bytes::len);
        let fault = self.begin(RequestKind::Write, request.address.table().as_bytes(), value_bytes);
        let result = if let Some(Fault::ApplyLate(delay)) = fault {
            let store = self.clone();
            let late = request.clone();
            self.spawn(async move {
                store.sleep(delay).await;
                let is_overdue = late.deadline.is_some_and(|deadline| deadline <= store.instant());
                let mut state = store.shared.lock();
                if !(is_overdue && state.refuses_overdue_writes) {
                    drop(state.write(&late, attempt));
                }
            });
            Err(no_reply())
        } else {
            let reply = self.execute(fault, |state| state.write(request, attempt)).await;
            reply.and_then(|reply| reply.map_err(|code| Failure::new(code, "the register refused the write")))
        };
        result.map_err(|cause| match attempt == Attempt::Repeat || cause.code.may_have_applied() {
            true => {
                let no_effect = !cause.code.may_have_applied();
                WriteError::OutcomeUnknown { write_id: request.write_id, cause, no_effect }
            }
            false => WriteError::NotApplied(cause),
        })
    }

    fn enables(&self, fix: GatedFix) -> bool {
        self.shared.lock().formats.enables(fix)
    }

    async fn guess(&self, address: &Address) -> Option<GetReply> {
        Some(read(self.shared.lock().guesses.as_ref()?.get(address).unwrap_or(&Siblings::default())))
    }

    /// Answers all waits for an item at once, whatever their ages.
    async fn wait_for_change(&self, request: &WaitRequest) -> bool {
        let fault = self.begin(RequestKind::Wait, request.address.table().as_bytes(), 0);
        let end = self.instant().after(ITEM_WAIT_MAX);
        let is_unchanged = || self.shared.lock().get(&request.address).revision() == Some(request.revision);
        while fault.is_none_or(|fault| !matches!(fault, Fault::Fail(_))) && is_unchanged() && self.instant() < end {
            self.sleep(LATENCY).await;
        }
        self.execute(fault, |_| ()).await.is_ok()
    }

    fn session(&self) -> &RegisterSession {
        &self.session
    }

    fn with_purpose(&self, purpose: WritePurpose) -> Self {
        Self { purpose, ..self.clone() }
    }

    fn purpose(&self) -> WritePurpose {
        self.purpose
    }

    fn local_error(failure: Failure) -> Failure {
        failure
    }
}

impl SpawningStore for TestStore {
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.shared.lock().tasks.push(Box::pin(task));
        self.shared.is_woken.store(true, Ordering::Relaxed);
    }

    fn executor_id(&self) -> u64 {
        0
    }
}
