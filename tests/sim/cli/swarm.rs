//! Runs many seeds in parallel until the range ends, the time limit expires or a signal arrives.
//!
//! A seed takes tens of milliseconds, so the first signal lets the running seeds finish. A second signal exits
//! immediately.

use std::io::{self, IsTerminal as _};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use std::{fmt, process, thread};

use anyhow::Context as _;
use indicatif::{ProgressBar, ProgressStyle};
use quorate_protocol::types::plural;
use quorate_sim::{Excuse, Model, OutageStage, Overrides, RunReport, SimStats, run as run_seed};
use tokio::signal::unix::{SignalKind, signal};

use crate::{COMMIT, output};

/// The interval between progress lines when standard error is not a terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// The interval at which the time limit is checked while no seed finishes.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The maximum number of failed seeds that the summary lists.
const FAILED_SEEDS_SHOWN_MAX: usize = 20;
/// The conventional exit code of a program that was interrupted by SIGINT.
const EXIT_INTERRUPTED: i32 = 130;

/// The seeds to simulate, with the thread count, time limit and option overrides.
pub(crate) struct SwarmPlan {
    pub(crate) seeds: Range<u64>,
    /// The number of seeds, or `None` for a soak run, which is unbounded and continues after failures.
    pub(crate) length: Option<u64>,
    pub(crate) threads: usize,
    pub(crate) limit: Option<Duration>,
    pub(crate) overrides: Overrides,
}

/// The aggregated results of simulating many seeds.
pub(crate) struct SwarmSummary {
    pub(crate) seeds: u64,
    /// The seeds for which a checker reported a violation.
    pub(crate) failed: Vec<u64>,
    stats: SimStats,
    start_time: Instant,
}

impl SwarmSummary {
    pub(crate) fn new() -> Self {
        Self { seeds: 0, failed: Vec::new(), stats: SimStats::default(), start_time: Instant::now() }
    }

    pub(crate) fn add(&mut self, report: &RunReport) {
        self.seeds += 1;
        self.stats.add(&report.stats);
        if report.violation.is_some() {
            self.failed.push(report.options.seed);
        }
    }

    /// Returns a one-line progress summary.
    fn progress(&self, newest: u64) -> String {
        let seconds = self.start_time.elapsed().as_secs_f64().max(0.001);
        let (seeds, events) = (self.seeds as f64 / seconds, self.stats.events as f64 / seconds);
        format!(
            "{} ({seeds:.1}/s), {} events ({events:.0}/s), {} failed, {seconds:.0} s, latest seed {newest}",
            plural(self.seeds, "seed"),
            self.stats.events,
            self.failed.len()
        )
    }
}

impl fmt::Display for SwarmSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (stats, seconds) = (&self.stats, self.start_time.elapsed().as_secs_f64().max(0.001));
        let rate = stats.events as f64 / seconds;
        let virtual_s = stats.virtual_ms / 1_000;
        writeln!(
            f,
            "{}, {} failed; {} events in {seconds:.1} s ({rate:.0}/s); {virtual_s} s of virtual time; commit {COMMIT}",
            plural(self.seeds, "seed"),
            self.failed.len(),
            stats.events
        )?;
        writeln!(
            f,
            "requests: reads {}, writes {} ({} hinted), scans {}, ranges {}, failed {}, timed out {}\ndata: items \
             {}, max versions {}, purged {} ({} under load), pruned {}, fenced disks {}, repaired nodes \
             {}\nnetwork: frames {}, gossip datagrams {}, marked unreachable {}",
            stats.gets,
            stats.puts,
            stats.hinted_writes,
            stats.scans,
            stats.ranges,
            stats.failures,
            stats.timeouts,
            stats.items,
            stats.versions_max,
            stats.purged,
            stats.purged_under_load,
            stats.pruned,
            stats.fenced_disks,
            stats.repaired_nodes,
            stats.frames,
            stats.datagrams,
            stats.unreachable_verdicts
        )?;
        let (runs, reads) = (stats.black_box_runs, stats.black_box_reads);
        writeln!(
            f,
            "black-box checker: seeds within the fault tolerance {runs} of {}, strict reads {reads}",
            self.seeds
        )?;
        writeln!(
            f,
            "linearizability checker: histories {} ({} cut short by faults beyond the tolerance), replies {}, \
             rewrites {}",
            stats.register_histories,
            stats.register_histories_cut_short,
            stats.register_replies,
            stats.register_rewrites
        )?;
        let calls = Model::ALL.map(|model| format!("{model:?} {}", stats.model_calls[model as usize])).join(", ");
        writeln!(
            f,
            "data model checkers: histories {} ({} cut short), calls: {calls}",
            stats.model_histories, stats.model_histories_cut_short
        )?;
        writeln!(f, "DynamoDB checkers: {:?}", stats.dynamodb)?;
        writeln!(f, "version checker: {:?}", stats.versions)?;
        writeln!(f, "change feed checker: {:?}", stats.feed)?;
        writeln!(f, "snapshot checkers: {:?}", stats.backups)?;
        writeln!(f, "sites: {:?}", stats.sites)?;
        let ends = OutageStage::ALL.map(|stage| format!("{stage:?} {}", stats.outage_ends[stage as usize])).join(", ");
        writeln!(
            f,
            "healing: deaths {} ({} with purging), withdrawals {}, discards {}, writes given up {}; returns: {ends}",
            stats.healed_deaths, stats.purges_without_dead, stats.withdrawals, stats.discards, stats.written_off_writes
        )?;
        writeln!(
            f,
            "control: departures {}, rejoins {} ({} misled), rejected seeds {}, hung disks healed {}, returns during \
             a majority loss {}, crashes by kind of write {:?}",
            stats.departures,
            stats.rejoins,
            stats.misled_rejoins,
            stats.rejected_seeds,
            stats.layouts_without_failed_disk,
            stats.returns_during_majority_loss,
            stats.crashes_at_writes
        )?;
        let excuses = Excuse::ALL.map(|excuse| format!("{excuse:?} {}", stats.excuses[excuse as usize])).join(", ");
        writeln!(f, "retries over HTTP: {}; excused results: {excuses}", stats.http_retries)?;
        for seed in self.failed.iter().take(FAILED_SEEDS_SHOWN_MAX) {
            writeln!(f, "failed: seed {seed}")?;
        }
        match self.failed.len().saturating_sub(FAILED_SEEDS_SHOWN_MAX) {
            0 => Ok(()),
            more => writeln!(f, "failed: {more} more, each printed above"),
        }
    }
}

/// Runs the seeds of `plan` and prints each failure as it occurs. A bounded range stops at the first failure.
pub(crate) fn run(plan: &SwarmPlan) -> anyhow::Result<SwarmSummary> {
    let stop = Arc::new(AtomicBool::new(false));
    install_signal_handlers(&stop)?;
    let bar = progress_bar(plan.length);
    let mut summary = SwarmSummary::new();
    let next = AtomicU64::new(plan.seeds.start);
    let (report_tx, reports) = mpsc::channel();
    let outcome = thread::scope(|scope| {
        for _ in 0..plan.threads {
            let report_tx = report_tx.clone();
            let (stop, next) = (&stop, &next);
            scope.spawn(move || run_worker(plan, stop, next, &report_tx));
        }
        drop(report_tx);
        let outcome = collect_reports(plan, &stop, &reports, &bar, &mut summary);
        stop.store(true, Ordering::Relaxed);
        outcome
    });
    bar.finish_and_clear();
    outcome.map(|()| summary)
}

fn run_worker(plan: &SwarmPlan, stop: &AtomicBool, next: &AtomicU64, report_tx: &mpsc::Sender<RunReport>) {
    while !stop.load(Ordering::Relaxed) {
        let seed = next.fetch_add(1, Ordering::Relaxed);
        if seed >= plan.seeds.end || report_tx.send(run_seed(seed, &plan.overrides)).is_err() {
            break;
        }
    }
}

/// Collects run reports and shows progress until all worker threads have exited.
fn collect_reports(
    plan: &SwarmPlan,
    stop: &AtomicBool,
    reports: &mpsc::Receiver<RunReport>,
    bar: &ProgressBar,
    summary: &mut SwarmSummary,
) -> anyhow::Result<()> {
    let mut last_progress = Instant::now();
    let mut newest = plan.seeds.start;
    loop {
        match reports.recv_timeout(POLL_INTERVAL) {
            Ok(report) => {
                newest = newest.max(report.options.seed);
                summary.add(&report);
                bar.inc(1);
                if report.violation.is_some() {
                    bar.suspend(|| output::print(report.format_failure(COMMIT).as_bytes()))?;
                    if plan.length.is_some() {
                        stop.store(true, Ordering::Relaxed);
                    }
                }
            }
            Err(mpsc::RecvTimeoutError::Timeout) => {}
            Err(mpsc::RecvTimeoutError::Disconnected) => return Ok(()),
        }
        if plan.limit.is_some_and(|limit| summary.start_time.elapsed() >= limit) {
            stop.store(true, Ordering::Relaxed);
        }
        bar.set_message(summary.progress(newest));
        if !io::stderr().is_terminal() && last_progress.elapsed() >= PROGRESS_INTERVAL {
            last_progress = Instant::now();
            output::note(&summary.progress(newest));
        }
    }
}

/// Sets `stop` on the first SIGINT or SIGTERM, and exits the process if a signal arrives when `stop` is already set.
fn install_signal_handlers(stop: &Arc<AtomicBool>) -> anyhow::Result<()> {
    let stop = Arc::clone(stop);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build();
    let runtime = runtime.context("failed to start the signal handler's runtime")?;
    let guard = runtime.enter();
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    drop(guard);
    thread::spawn(move || {
        runtime.block_on(async {
            loop {
                tokio::select! {
                    _ = interrupt.recv() => {}
                    _ = terminate.recv() => {}
                }
                if stop.swap(true, Ordering::Relaxed) {
                    process::exit(EXIT_INTERRUPTED);
                }
                output::note("waiting for the running seeds to finish; press Ctrl-C again to exit immediately");
            }
        });
    });
    Ok(())
}

fn progress_bar(length: Option<u64>) -> ProgressBar {
    if !io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let (bar, template) = match length {
        Some(length) => (ProgressBar::new(length), "{bar:20} {pos}/{len}  {msg}"),
        None => (ProgressBar::new_spinner(), "{spinner} {msg}"),
    };
    bar.with_style(ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar()))
}
