//! Execution of one benchmark run: prepares the keys, generates the load and produces a [`RunReport`].
//!
//! ```text
//!   prepare: load or read all keys --> SharedItemState
//!   run:     start workers | warmup | measurement, between two CPU samples | await replies | final verification
//! ```
//!
//! A request counts if its *intended* send time is within the measurement, regardless of when it completes. A stall at
//! the end therefore affects the latencies like one in the middle. Throughput is the number of these requests divided
//! by the duration of the measurement.

use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

use tokio::task::{JoinSet, LocalSet};

use crate::background_load;
use crate::contexts::CONTEXTS_MAX;
use crate::error::LoadError;
use crate::item_state::{ItemState, SharedItemState};
use crate::key_scan::{KeyScan, PROGRESS_INTERVAL};
use crate::keys::KeySampler;
use crate::observer::{MonitoredProcess, RunObserver, RunPhase, RunProgress};
use crate::recorder::{LatencyDetail, LoopKind, Recorder};
use crate::report::{MachineInfo, ProcessStats, RunReport};
use crate::resource_usage::UsageTracker;
use crate::rng::WorkloadRng;
use crate::schedule::{Arrivals, Scheduler};
use crate::settings::RunSettings;
use crate::store::Store;
use crate::timer::{PreciseTimer, WAKE_INTERVAL_MIN};
use crate::totals::RunTotals;
use crate::values::ValueGenerator;
use crate::worker::{OpGenerator, WorkerContext, WriteCounters};
use crate::worker_share::WorkerShare;

/// The process name of the load generator in benchmark reports.
pub const CLIENT_PROCESS_NAME: &str = "client";

/// The way a benchmark prepares its keys: by writing them, or by reusing those of an earlier run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Preparation {
    /// Every key is written before the run.
    Load,
    /// The keys of an earlier run are reused. Each is read once to obtain its causal context.
    Keep,
}

/// A selector that gives each part of a benchmark its own random number sequence from the same seed: operations, send
/// times, initial loading or values.
#[derive(Debug, Clone, Copy)]
enum RngStream {
    Operations,
    Arrivals,
    Loading,
    Values,
}

/// Loads all benchmark keys, or reads the contexts of existing keys.
///
/// The returned state can be reused by consecutive runs with the same table, key count, items per key and `verify`
/// setting. Must be awaited on the client's `current_thread` runtime.
pub async fn prepare(
    store: &Store,
    settings: &RunSettings,
    preparation: Preparation,
    observer: &mut dyn RunObserver,
) -> Result<SharedItemState, LoadError> {
    prepare_share(store, settings, WorkerShare::ALL, preparation, observer).await
}

/// Executes one benchmark run in this process. See [`multi_process`](crate::multi_process) for several processes.
///
/// Must be awaited on the client's `current_thread` runtime, which must be otherwise idle.
pub async fn run(
    store: &Store,
    settings: &RunSettings,
    items: &mut SharedItemState,
    monitored: &[MonitoredProcess],
    observer: &mut dyn RunObserver,
) -> Result<RunReport, LoadError> {
    let totals = measure(store, settings, items, LatencyDetail::Percentiles, monitored, observer).await?;
    Ok(totals.into_run(settings, MachineInfo::detect().cores))
}

/// Prepares the benchmark keys assigned to one load generator process, by writing them or by reading their causal
/// contexts.
pub(crate) async fn prepare_share(
    store: &Store,
    settings: &RunSettings,
    share: WorkerShare,
    preparation: Preparation,
    observer: &mut dyn RunObserver,
) -> Result<SharedItemState, LoadError> {
    settings.check()?;
    let items = SharedItemState(Rc::new(RefCell::new(ItemState::new(settings, share)?)));
    let scan = new_key_scan(store, settings, &items);
    let work = async {
        match preparation {
            Preparation::Load => scan.load(observer).await?,
            Preparation::Keep => scan.adopt(observer).await?,
        }
        scan.find_inserted().await
    };
    LocalSet::new().run_until(work).await?;
    Ok(items)
}

fn new_key_scan(store: &Store, settings: &RunSettings, items: &SharedItemState) -> Rc<KeyScan> {
    Rc::new(KeyScan {
        store: store.clone(),
        timeout: settings.timeout,
        items: items.0.clone(),
        values: ValueGenerator::new(settings.value),
        rng: RefCell::new(stream_rng(settings, items.0.borrow().share, RngStream::Loading)),
    })
}

fn stream_rng(settings: &RunSettings, share: WorkerShare, stream: RngStream) -> WorkloadRng {
    WorkloadRng::new(settings.seed, u64::from(share.index) * 4 + stream as u64)
}

/// Generates this process's part of the load in a benchmark run, and returns the raw measurements.
///
/// The future is boxed, so that it is compiled in this crate instead of the less optimized command line.
pub(crate) fn measure<'a>(
    store: &'a Store,
    settings: &'a RunSettings,
    items: &'a mut SharedItemState,
    detail: LatencyDetail,
    monitored: &'a [MonitoredProcess],
    observer: &'a mut dyn RunObserver,
) -> Pin<Box<dyn Future<Output = Result<RunTotals, LoadError>> + 'a>> {
    Box::pin(async move {
        settings.check()?;
        items.0.borrow().check(settings)?;
        if let Some(verifier) = items.0.borrow_mut().verifier_mut() {
            verifier.take_results();
        }
        LocalSet::new().run_until(measure_local(store, settings, items, detail, monitored, observer)).await
    })
}

async fn measure_local(
    store: &Store,
    settings: &RunSettings,
    items: &SharedItemState,
    detail: LatencyDetail,
    monitored: &[MonitoredProcess],
    observer: &mut dyn RunObserver,
) -> Result<RunTotals, LoadError> {
    let share = items.0.borrow().share;
    let times = RunTimes::from_now(settings);
    let cx = Rc::new(new_worker_context(store, settings, items, detail, times));
    let mut workers = JoinSet::new();
    for worker in 0..share.portion_of(settings.in_flight) {
        let cx = cx.clone();
        workers.spawn_local(async move {
            cx.run_worker(worker).await;
            Ok(())
        });
    }
    let send_timer = settings.pace.rate().map(|_| PreciseTimer::new()).transpose().map_err(timer_error)?;
    if let Some(send_timer) = send_timer {
        let cx = cx.clone();
        workers.spawn_local(async move { run_timer(&cx, &send_timer, times.until).await.map_err(timer_error) });
    }
    if !settings.warmup.is_zero() {
        observe_phase(&cx, RunPhase::Warmup, times.started_at, settings.warmup, None, observer).await?;
    }
    observer.on_start(times.measured_from);
    let busy = background_load::busy_us();
    let usage = Some(blocking(usage_sampler(monitored, share)).await?);
    let usage =
        observe_phase(&cx, RunPhase::Measuring, times.measured_from, settings.duration, usage, observer).await?;
    let (processes, warnings) = match usage {
        Some(usage) => blocking(move || usage.finish()).await?,
        None => <(Vec<ProcessStats>, Vec<String>)>::default(),
    };
    let busy_us = background_load::busy_us().zip(busy).map(|(after, before)| after.saturating_sub(before));
    while let Some(joined) = workers.join_next().await {
        // Return immediately if the timer task failed, because nothing would wake the workers.
        joined.map_err(LoadError::panicked)??;
    }
    let cx = Rc::into_inner(cx).expect("all worker tasks have finished");
    let mut totals = RunTotals { busy_us, ..collect_totals(cx, processes, warnings) };
    let needs_contexts =
        settings.mix.has_writes() && !settings.blind && !settings.replace && settings.api.has_contexts();
    if needs_contexts && !items.0.borrow().caches_all_contexts() {
        totals.warnings.push(format!(
            "only {CONTEXTS_MAX} of {} keys fit in the context cache; writes to uncached keys read first",
            settings.key_count
        ));
    }
    if settings.verify {
        totals.counters.unreadable = new_key_scan(store, settings, items).verify(observer).await?;
        let results = items.0.borrow_mut().verifier_mut().map(crate::verify::Verifier::take_results);
        let (verification, violations) = results.expect("a verified run has a verifier");
        (totals.verification, totals.violations) = (Some(verification), violations);
    }
    Ok(totals)
}

/// The instants at which a benchmark's warmup starts and its measurement starts and ends.
#[derive(Debug, Clone, Copy)]
struct RunTimes {
    started_at: Instant,
    measured_from: Instant,
    until: Instant,
}

impl RunTimes {
    fn from_now(settings: &RunSettings) -> Self {
        let started_at = Instant::now();
        let measured_from = started_at + settings.warmup;
        Self { started_at, measured_from, until: measured_from + settings.duration }
    }
}

fn new_worker_context(
    store: &Store,
    settings: &RunSettings,
    items: &SharedItemState,
    detail: LatencyDetail,
    times: RunTimes,
) -> WorkerContext {
    let share = items.0.borrow().share;
    let readable = items.0.borrow().readable_count();
    let pace = settings.pace.split(share.count);
    let phase = f64::from(share.index) / f64::from(share.count.max(1));
    let arrivals = Arrivals::new(pace, phase, stream_rng(settings, share, RngStream::Arrivals));
    let kind = if arrivals.is_some() { LoopKind::Open } else { LoopKind::Closed };
    let offered = pace.rate().unwrap_or_default();
    let seconds = settings.duration.as_secs();
    WorkerContext {
        store: store.clone(),
        timeout: settings.timeout,
        is_blind: settings.blind,
        overwrites: settings.replace || !settings.api.has_contexts(),
        scheduler: Scheduler::new(arrivals, offered, times.started_at, times.measured_from, times.until),
        items: items.0.clone(),
        values: ValueGenerator::new(settings.value),
        generator: RefCell::new(OpGenerator {
            rng: stream_rng(settings, share, RngStream::Operations),
            value_rng: stream_rng(settings, share, RngStream::Values),
            mix: settings.mix,
            sampler: KeySampler::new(settings.keys, readable),
        }),
        recorder: RefCell::new(Recorder::new(kind, detail, times.started_at, times.measured_from, seconds)),
        counters: RefCell::new(WriteCounters::default()),
    }
}

/// Wakes a worker whenever an open-loop request is due, until the run ends.
async fn run_timer(cx: &WorkerContext, timer: &PreciseTimer, until: Instant) -> std::io::Result<()> {
    loop {
        let now = Instant::now();
        if cx.scheduler.wake(now) {
            return Ok(());
        }
        timer.sleep_until(cx.scheduler.next_deadline().max(now + WAKE_INTERVAL_MIN).min(until)).await?;
    }
}

/// Reports progress and samples resource usage every second until the benchmark's warmup or measurement phase ends.
async fn observe_phase(
    cx: &Rc<WorkerContext>,
    phase: RunPhase,
    started_at: Instant,
    length: Duration,
    mut usage: Option<UsageTracker>,
    observer: &mut dyn RunObserver,
) -> Result<Option<UsageTracker>, LoadError> {
    let until = started_at + length;
    let mut next = started_at + PROGRESS_INTERVAL;
    loop {
        tokio::time::sleep_until(next.min(until).into()).await;
        let now = Instant::now();
        let second = cx.recorder.borrow_mut().last_second(phase == RunPhase::Measuring, now);
        let done = now.saturating_duration_since(started_at).as_secs().min(length.as_secs());
        observer.on_progress(&RunProgress { phase, done, total: length.as_secs(), second: Some(second) });
        if let Some(mut tracker) = usage.take() {
            tracker.add(observer.take_new_processes());
            usage = Some(blocking(move || tracker.refresh()).await?);
        }
        if now >= until {
            return Ok(usage);
        }
        next += PROGRESS_INTERVAL;
    }
}

/// Returns a closure that starts tracking the resource usage of the servers and of this process.
fn usage_sampler(monitored: &[MonitoredProcess], share: WorkerShare) -> impl FnOnce() -> UsageTracker + Send + use<> {
    let name =
        if share.count > 1 { format!("{CLIENT_PROCESS_NAME} {}", share.index) } else { CLIENT_PROCESS_NAME.to_owned() };
    let mut monitored = monitored.to_vec();
    // This process is already listed if it also hosts the servers, as in tests.
    let own = std::process::id();
    if !monitored.iter().any(|monitored| monitored.pid == own) {
        monitored.push(MonitoredProcess { name, pid: own, is_server: false });
    }
    move || UsageTracker::start(&monitored)
}

/// Runs `work` on the blocking pool. Reading hundreds of `/proc` files inline would delay replies by a millisecond.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, LoadError> {
    tokio::task::spawn_blocking(work).await.map_err(LoadError::panicked)
}

fn collect_totals(cx: WorkerContext, processes: Vec<ProcessStats>, warnings: Vec<String>) -> RunTotals {
    let WorkerContext { recorder, scheduler, counters, .. } = cx;
    let recorder = recorder.into_inner();
    let versions = recorder.versions;
    let (operations, seconds, distributions) = recorder.finish();
    RunTotals {
        operations,
        seconds,
        distributions,
        versions,
        schedule: scheduler.finish(),
        processes,
        counters: counters.into_inner(),
        warnings,
        ..RunTotals::default()
    }
}

fn timer_error(source: std::io::Error) -> LoadError {
    LoadError::Io { description: "the timer that schedules open-loop requests failed".to_owned(), source }
}
