//! Deterministic tests of updates and locks, on one in-memory register with delayed and lost messages.

mod lock;
mod update;
mod wakeups;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use quorate_protocol::register::{Evaluation, ProposalId, RegisterClock, RegisterState};
use quorate_protocol::types::{Expiry, Hlc, Instant, WallTime};
use quorate_protocol::version::Siblings;
use quorate_protocol::wire::{PutReply, PutRequest, RangeReply, RangeRequest};
use tokio::sync::{oneshot, watch};
use xxhash_rust::xxh3::xxh3_128;

use super::*;

const VALUE_MAX: usize = 64 * 1024;

thread_local! {
    static NOW: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    static TIMERS: RefCell<BTreeMap<Duration, Vec<oneshot::Sender<()>>>> = RefCell::default();
}

fn now() -> Duration {
    NOW.get()
}

async fn sleep(duration: Duration) {
    if !duration.is_zero() {
        let (timer, fired) = oneshot::channel();
        TIMERS.with_borrow_mut(|timers| timers.entry(now() + duration).or_default().push(timer));
        fired.await.unwrap();
    }
}

async fn sleep_ms(millis: u64) {
    sleep(Duration::from_millis(millis)).await;
}

/// Runs `test`, and jumps to the next timer whenever all tasks are idle. Panics after ten virtual minutes.
///
/// Tokio's own paused clock needs its `test-util` feature, with which every dependent crate would be compiled twice.
fn run<T: Send + 'static>(test: impl Future<Output = T> + Send + 'static) -> T {
    let advance = || {
        while let Some((end, timers)) = TIMERS.with_borrow_mut(BTreeMap::pop_first) {
            if timers.into_iter().filter_map(|timer| timer.send(()).ok()).count() > 0 {
                return NOW.set(end);
            }
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread().on_thread_park(advance).build().unwrap();
    // The runtime parks even if the future of `block_on` is ready, so the test must be a task.
    let task = runtime.spawn(async {
        tokio::select! {
            biased;
            () = sleep_ms(600_000) => panic!("the test is stuck"),
            result = test => result,
        }
    });
    runtime.block_on(task).unwrap()
}

fn address() -> Address {
    Address::new("test.cas".into(), "key".into(), Bytes::new()).unwrap()
}

struct Server {
    state: RegisterState,
    started: Duration,
    random: u64,
    applied: usize,
    /// Whether a condition has failed since the last applied write.
    contended: bool,
    /// The write that [`Fault::DelayRequest`] has held back.
    delayed: Option<UpdateRequest>,
    /// The revision after each evaluated write, as in the feed log of an owner.
    log: Vec<Revision>,
    log_grew: watch::Sender<()>,
}

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    LoseReply,
    DelayRequest,
}

#[derive(Default, Clone, Copy)]
struct Link {
    reply_ms: u64,
    is_down: bool,
    next_write: Option<Fault>,
    clock_ahead_ms: u64,
    /// The faults of the feed logs of the three owners.
    feed_faults: [Option<wakeups::FeedFault>; 3],
    /// The number of reads, writes and long polls sent so far.
    requests: usize,
}

/// A client with its own session and its own link to the register.
#[derive(Clone)]
struct TestStore {
    server: Arc<Mutex<Server>>,
    link: Arc<Mutex<Link>>,
    session: Arc<RegisterSession>,
}

impl Server {
    fn now(&self) -> WallTime {
        WallTime::from_millis(1_000_000_000 + u64::try_from(now().saturating_sub(self.started).as_millis()).unwrap())
    }

    fn apply(&mut self, request: &UpdateRequest) -> UpdateReply {
        let (now, receipt_window) = (self.now(), Duration::from_secs(300));
        let default_expiry = Expiry::relative(Duration::from_secs(3_600)).unwrap().resolve(now);
        let clock = RegisterClock { default_expiry, ..RegisterClock::at(now, receipt_window) };
        let Evaluation::Executed(receipt) = self.state.apply(request, false, &clock) else { panic!("{request:?}") };
        let is_applied = receipt.outcome.is_applied();
        self.applied += usize::from(is_applied);
        self.log.push(self.state.revision());
        self.log_grew.send_replace(());
        UpdateReply::Decided(Decision {
            outcome: receipt.outcome,
            revision: receipt.revision,
            write_id: receipt.write_id,
            dot: ProposalId::NONE.dot(),
            replayed: false,
            contended: std::mem::replace(&mut self.contended, !is_applied),
            voters: Vec::new(),
            current: (!is_applied).then(|| self.state.read()),
        })
    }
}

impl TestStore {
    fn new() -> Self {
        let state = RegisterState::of(&Siblings::default(), Hlc::ZERO);
        let server = Server {
            state,
            started: now(),
            random: 0,
            applied: 0,
            contended: false,
            delayed: None,
            log: Vec::new(),
            log_grew: watch::Sender::new(()),
        };
        Self { server: Arc::new(Mutex::new(server)), link: Arc::default(), session: Arc::default() }
    }

    fn other_client(&self) -> Self {
        Self { server: self.server.clone(), link: Arc::default(), session: Arc::default() }
    }

    fn server(&self) -> MutexGuard<'_, Server> {
        self.server.lock().unwrap()
    }

    fn link(&self) -> MutexGuard<'_, Link> {
        self.link.lock().unwrap()
    }

    fn value(&self) -> Option<Bytes> {
        self.server().state.read().versions.pop().map(|version| version.value)
    }

    /// Runs `handle` on the server after 1 ms, and returns its result after the link's delay.
    async fn call<T>(&self, handle: impl FnOnce(&mut Server) -> T) -> Result<T, Failure> {
        self.link().requests += 1;
        sleep_ms(1).await;
        let link = *self.link();
        if link.is_down {
            return Err(Failure::new(FailureCode::QuorumNotMet, "the link is down"));
        }
        let reply = handle(&mut self.server());
        sleep_ms(link.reply_ms).await;
        Ok(reply)
    }
}

impl ItemStore for TestStore {
    type Error = Failure;

    async fn get(&self, _: GetRequest) -> Result<GetReply, Failure> {
        self.call(|server| server.state.read()).await
    }

    async fn put(&self, _: PutRequest) -> Result<PutReply, Failure> {
        unreachable!("registers are written with updates")
    }

    async fn range(&self, _: RangeRequest) -> Result<RangeReply, Failure> {
        unreachable!("registers are read with gets")
    }

    fn now(&self) -> WallTime {
        WallTime::from_millis(self.server().now().as_millis() + self.link().clock_ahead_ms)
    }

    fn instant(&self) -> Instant {
        Instant::default().after(now())
    }

    async fn sleep(&self, duration: Duration) {
        sleep(duration).await;
    }

    fn random_id(&self) -> u128 {
        let mut server = self.server();
        server.random += 1;
        xxh3_128(&server.random.to_be_bytes())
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
    async fn send_update(&self, request: &UpdateRequest, _: Attempt) -> Result<UpdateReply, WriteError<Failure>> {
        if request.change.value().is_some_and(|value| value.len() > VALUE_MAX) {
            return Err(WriteError::NotApplied(Failure::new(FailureCode::TooLarge, "the value is too large")));
        }
        let fault = self.link().next_write.take();
        if fault == Some(Fault::DelayRequest) {
            self.server().delayed = Some(request.clone());
        } else {
            let reply = self.call(|server| server.apply(request)).await;
            if fault.is_none() {
                return reply.map_err(WriteError::NotApplied);
            }
        }
        let cause = Failure::new(FailureCode::TimedOut, "no reply");
        Err(WriteError::OutcomeUnknown { write_id: request.write_id, cause, no_effect: false })
    }

    fn session(&self) -> &RegisterSession {
        &self.session
    }

    fn local_error(failure: Failure) -> Failure {
        failure
    }
}

impl SpawningStore for TestStore {
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(task);
    }

    fn executor_id(&self) -> u64 {
        0
    }
}
