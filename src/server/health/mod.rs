//! The health check, whose one result feeds all probes, the systemd watchdog, the metrics and the findings.
//!
//! A thread that waits for no disk and no other thread samples progress counters. Work is *stalled* if it is pending
//! and its counter stands still. An overloaded node is slow but makes progress, so it stays healthy.
//!
//! A fault of an [essential](NodeComponent::is_essential) component makes the node unready. The node asks for a restart
//! only if it is stalled although its disks respond, as in a deadlock. A restart does not repair a disk, which all
//! nodes may share, and the next process would hang before it could report the cause.
//!
//! A *write stall*, in which RocksDB holds back writes until its flushes and compactions catch up, explains a stalled
//! write or thread. It causes no restart either, which would discard the running compaction.
//!
//! # Limitations
//!
//! The shards and the control thread are watched only once the node is a member.

mod disk_probe;

use std::fs::File;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_frontend::PollCounter;
use quorate_protocol::wire::{CopyRole, NodeComponent, NodeFault, NodeMoves};
use quorate_storage::chunk_dir_path;
use rustix::io::Errno;
use tokio::sync::oneshot;

use self::disk_probe::DiskProbe;
use crate::peers::Peers;
use crate::state::disks::Disks;
use crate::state::inbox::ShardInput;
use crate::state::inboxes::ShardInboxes;
use crate::state::local::LocalNode;

/// The interval between samples. Times are counted in samples, so a suspended process does not wake up unhealthy.
const TICK: Duration = Duration::from_millis(500);
/// The duration from which a stall is a fault. With the pause of a [`DiskProbe`], detection takes up to 11 seconds.
pub(crate) const STALL_MIN: Duration = Duration::from_secs(8);
/// The duration from which errors are a fault. It spans two tests of a [`DiskProbe`].
const FAILURE_MIN: Duration = Duration::from_secs(3);
/// The time after which a stalled thread needs a restart. A hung disk that explains the stall shows up earlier.
const THREAD_RESTART_AFTER: Duration = Duration::from_secs(8);
/// The same for a stalled operation of the database. It is long, because one bad sector can be the cause.
const DATABASE_RESTART_AFTER: Duration = Duration::from_mins(15);
/// The time for which a failed read of the database is reported, as for the chunk directory.
const READ_ERROR_AGE_MAX: Duration = Duration::from_mins(10);

/// The result of the health check.
#[derive(Debug, Clone, Default)]
pub(crate) struct HealthState {
    /// At most one fault per component, with causes before their effects.
    pub(crate) faults: Vec<NodeFault>,
    pub(crate) needs_restart: bool,
    /// The time for which the data disk has counted as hung or failing, which lets healing take the node out.
    pub(crate) disk_failed_for: Option<Duration>,
    /// The time since [`move_progress`] last changed.
    pub(crate) moves_idle_for: Duration,
}

impl HealthState {
    /// Returns the fault that makes the node unhealthy, if any.
    pub(crate) fn essential_fault(&self) -> Option<&NodeFault> {
        self.faults.iter().find(|fault| fault.component.is_essential())
    }

    pub(crate) fn has_fault(&self, component: NodeComponent) -> bool {
        self.faults.iter().any(|fault| fault.component == component)
    }

    fn add(&mut self, component: NodeComponent, description: String, duration: Duration) {
        if !self.has_fault(component) {
            self.faults.push(NodeFault { component, description, duration });
        }
    }

    /// Adds the fault of a disk that hangs or fails, as opposed to one that is slow.
    fn add_disk_failure(&mut self, component: NodeComponent, description: String, duration: Duration) {
        if component == NodeComponent::DataDisk {
            self.disk_failed_for = self.disk_failed_for.max(Some(duration.saturating_sub(STALL_MIN)));
        }
        self.add(component, description, duration);
    }

    /// Adds a write stall, unless a fault of the disk is its cause.
    fn add_write_stall(&mut self, duration: Duration) {
        if !self.has_fault(NodeComponent::DataDisk) {
            let description = "flushes or compactions are behind, and RocksDB has stalled writes".to_owned();
            self.add(NodeComponent::Compactions, description, duration);
        }
    }
}

/// The part of the health check that other threads access.
#[derive(Debug, Default)]
pub(crate) struct SharedHealth {
    state: Mutex<HealthState>,
    /// The number of iterations of the control thread's loop.
    pub(crate) control_turns: AtomicU64,
    /// The names and counters of the HTTP thread and its workers.
    http_threads: OnceLock<Vec<(String, PollCounter)>>,
}

impl SharedHealth {
    /// Adds the HTTP thread and its workers to the health check.
    pub(crate) fn watch_http_threads(&self, thread: PollCounter, workers: &[PollCounter]) {
        let workers =
            workers.iter().enumerate().map(|(number, counter)| (format!("HTTP worker {number}"), counter.clone()));
        let threads = workers.chain([("the HTTP thread".to_owned(), thread)]).collect();
        self.http_threads.set(threads).expect("a node starts its HTTP threads once");
    }

    pub(crate) fn state(&self) -> HealthState {
        self.state.lock().clone()
    }

    fn publish(&self, state: &HealthState) {
        let before = std::mem::replace(&mut *self.state.lock(), state.clone());
        for fault in state.faults.iter().filter(|fault| !before.has_fault(fault.component)) {
            tracing::error!(component = fault.component.as_str(), "the health check failed: {fault}");
        }
        for fault in before.faults.iter().filter(|fault| !state.has_fault(fault.component)) {
            tracing::info!(component = fault.component.as_str(), "the health check passes again");
        }
        if state.needs_restart && !before.needs_restart {
            tracing::error!("the node is stalled although its disks respond; failing /healthz and the watchdog");
        }
    }
}

/// The time for which a sampled counter has been unchanged, or a condition has held.
#[derive(Debug, Clone, Copy, Default)]
struct StallTimer {
    last: Option<u64>,
    elapsed: Duration,
}

impl StallTimer {
    /// Records a sample, which is `None` if no work is pending. Returns the duration of a stall that is a fault.
    fn sample(&mut self, progress: Option<u64>) -> Option<Duration> {
        let is_stalled = std::mem::replace(&mut self.last, progress) == progress && progress.is_some();
        self.elapsed = if is_stalled { self.elapsed + TICK } else { Duration::ZERO };
        (self.elapsed >= STALL_MIN).then_some(self.elapsed)
    }

    /// Records a sample of a condition, and returns the time for which it has held.
    fn time_while(&mut self, holds: bool) -> Duration {
        self.sample(holds.then_some(0));
        self.elapsed
    }
}

/// A disk with the timers of its probe.
struct WatchedDisk {
    component: NodeComponent,
    name: &'static str,
    probe: DiskProbe,
    stalled: StallTimer,
    failing: StallTimer,
}

/// The parts of the node that the health check samples.
pub(crate) struct HealthSources {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) inboxes: ShardInboxes,
    pub(crate) peers: Arc<Peers>,
    pub(crate) disks: Arc<Disks>,
    pub(crate) health: Arc<SharedHealth>,
    /// Returns the state of the partitions on this node.
    pub(crate) moves: Box<dyn Fn() -> NodeMoves + Send>,
}

/// The state of the thread that runs the health check.
#[derive(Default)]
pub(crate) struct HealthCheck {
    disks: Vec<WatchedDisk>,
    database: [StallTimer; 3],
    /// The time since RocksDB was last seen catching up.
    caught_up: StallTimer,
    /// The time for which the shards have admitted no writes.
    writes_paused: StallTimer,
    /// The time for which the data disk still counts as slow, because one of its tests has spanned two samples.
    slow_disk_for: Duration,
    shards: Vec<StallTimer>,
    control: StallTimer,
    http_threads: Vec<StallTimer>,
    descriptors: StallTimer,
    table_files: StallTimer,
    last_read_error: StallTimer,
    read_errors: StallTimer,
    thread_restart: StallTimer,
    database_restart: StallTimer,
    moves: StallTimer,
}

impl HealthCheck {
    /// Starts the health check, which runs until the returned sender is dropped.
    pub(crate) fn start(sources: HealthSources) -> io::Result<mpsc::Sender<()>> {
        let config = &sources.local.config;
        let mut directories = vec![(NodeComponent::DataDisk, "the data disk", config.data_dir.clone())];
        if config.storage.chunk_dir.is_some() || sources.disks.chunk_file_system.is_some() {
            let path = chunk_dir_path(&config.data_dir, config.storage.chunk_dir.as_deref());
            directories.push((NodeComponent::ChunkDisk, "the chunk disk", path));
        }
        let timer = StallTimer::default();
        let mut check = Self { shards: vec![timer; sources.inboxes.len()], ..Self::default() };
        for (component, name, path) in directories {
            let probe = DiskProbe::start(&path)?;
            check.disks.push(WatchedDisk { component, name, probe, stalled: timer, failing: timer });
        }
        let (stop, stopped) = mpsc::channel();
        std::thread::Builder::new().name("health".to_owned()).spawn(move || {
            while stopped.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout) {
                sources.health.publish(&check.sample(&sources));
            }
        })?;
        Ok(stop)
    }

    fn sample(&mut self, sources: &HealthSources) -> HealthState {
        let mut state = HealthState::default();
        self.check_descriptors(&mut state);
        self.check_disks(&mut state);
        self.check_table_files(sources, &mut state);
        let is_host_healthy = state.faults.is_empty();
        self.check_storage(sources, &mut state);
        if let Some((thread, time)) = self.stalled_thread(sources) {
            self.explain_stall(&thread, time, &mut state);
        }
        let is_stalled = |component| is_host_healthy && state.has_fault(component);
        let threads = self.thread_restart.time_while(is_stalled(NodeComponent::Threads));
        let database = self.database_restart.time_while(is_stalled(NodeComponent::DataDisk));
        state.needs_restart = threads >= THREAD_RESTART_AFTER || database >= DATABASE_RESTART_AFTER;
        self.moves.sample(Some(move_progress(sources)));
        state.moves_idle_for = self.moves.elapsed;
        state
    }

    fn check_descriptors(&mut self, state: &mut HealthState) {
        let time = self.descriptors.time_while(File::open("/dev/null").is_err_and(|error| is_fd_exhaustion(&error)));
        if time >= FAILURE_MIN {
            state.add(NodeComponent::Descriptors, "no file descriptor has been available".to_owned(), time);
        }
    }

    fn check_disks(&mut self, state: &mut HealthState) {
        self.slow_disk_for = self.slow_disk_for.saturating_sub(TICK);
        for WatchedDisk { component, name, probe, stalled, failing } in &mut self.disks {
            let probe = probe.state();
            if let Some(time) = stalled.sample(probe.running) {
                state.add_disk_failure(*component, format!("{name} has not responded"), time);
            }
            if *component == NodeComponent::DataDisk && stalled.elapsed >= TICK {
                self.slow_disk_for = STALL_MIN;
            }
            let time = failing.time_while(probe.error.is_some());
            if let Some(error) = probe.error
                && time >= FAILURE_MIN
            {
                state.add_disk_failure(*component, format!("{name} has failed with \"{error}\""), time);
            }
        }
    }

    /// Checks for a disk that takes the probe's new data, but cannot read old data.
    fn check_table_files(&mut self, sources: &HealthSources, state: &mut HealthState) {
        let time =
            self.table_files.time_while(sources.disks.storage_stats.io.are_tables_unreadable.load(Ordering::Relaxed));
        if time >= FAILURE_MIN {
            let description = "the data disk has failed to read most table files".to_owned();
            state.add_disk_failure(NodeComponent::DataDisk, description, time);
        }
    }

    /// Checks the store's own operations, which can hang in one file or sector while the probes succeed.
    fn check_storage(&mut self, sources: &HealthSources, state: &mut HealthState) {
        let io = &sources.disks.storage_stats.io;
        self.caught_up.time_while(!io.is_catching_up.load(Ordering::Relaxed));
        let is_write_stall = self.is_write_stall();
        let kinds =
            [("an fsync", &io.fsyncs, false), ("a read", &io.reads, false), ("a write", &io.writes, is_write_stall)];
        for ((operation, progress, is_held_back), timer) in kinds.into_iter().zip(&mut self.database) {
            let Some(time) = timer.sample(progress.finished_if_busy()) else { continue };
            let description = format!("the data disk has not responded to {operation}");
            if is_held_back {
                state.add_write_stall(time);
            } else if self.slow_disk_for.is_zero() {
                state.add_disk_failure(NodeComponent::DataDisk, description, time);
            } else {
                // One operation can span many slow fsyncs, so only the probe shows whether the disk hangs.
                state.add(NodeComponent::DataDisk, description, time);
            }
        }
        let time = self.writes_paused.time_while(io.write_limit() == Some(0));
        if time >= STALL_MIN {
            state.add_write_stall(time);
        }
        let time = sources.disks.storage_stats.chunks().stalled_for;
        if time >= STALL_MIN {
            state.add(NodeComponent::ChunkDisk, "the chunk disk has not responded".to_owned(), time);
        }
        let errors = io.read_errors.load(Ordering::Relaxed);
        self.last_read_error.sample(Some(errors));
        let is_recent = errors > 0 && self.last_read_error.elapsed < READ_ERROR_AGE_MAX;
        let time = self.read_errors.time_while(is_recent);
        if is_recent {
            state.add(NodeComponent::DatabaseReads, "the data disk has had read errors".to_owned(), time);
        }
    }

    /// Returns whether RocksDB is catching up. This bridges the pause between two of its jobs.
    fn is_write_stall(&self) -> bool {
        self.caught_up.elapsed < FAILURE_MIN
    }

    /// Samples all threads, and returns one that is stalled. Of several, it is the one for which the others may wait.
    fn stalled_thread(&mut self, sources: &HealthSources) -> Option<(String, Duration)> {
        let mut stalled = None;
        let http_threads = sources.health.http_threads.get().map_or(&[][..], Vec::as_slice);
        self.http_threads.resize(http_threads.len(), StallTimer::default());
        for ((name, polls), timer) in http_threads.iter().zip(&mut self.http_threads) {
            if let Some(time) = timer.sample(Some(polls.get())) {
                stalled = Some((name.clone(), time));
            }
        }
        if sources.peers.gossip().is_none() {
            return stalled;
        }
        if let Some(time) = self.control.sample(Some(sources.health.control_turns.load(Ordering::Relaxed))) {
            stalled = Some(("the control thread".to_owned(), time));
        }
        for (number, (inbox, timer)) in sources.inboxes.iter().zip(&mut self.shards).enumerate() {
            if let Some(time) = timer.sample(Some(inbox.status_cache().turns.load(Ordering::Relaxed))) {
                stalled = Some((format!("shard {number}"), time));
            }
            // The shard may only be idle. It gets one input, so that none pile up behind a stall.
            if timer.elapsed == TICK {
                inbox.push(ShardInput::Report(oneshot::channel().0));
            }
        }
        stalled
    }

    /// Adds the fault that has stalled `thread` for `time`.
    fn explain_stall(&self, thread: &str, time: Duration, state: &mut HealthState) {
        // An idle thread's timer starts before the thread blocks, so a shorter stall of the database explains it too.
        let waits_for_disk = state.has_fault(NodeComponent::DataDisk)
            || self.database.iter().any(|operation| operation.elapsed >= STALL_MIN / 2);
        if self.is_write_stall() {
            // A shard can wait behind many delayed writes, none of which takes long enough for a fault.
            state.add_write_stall(time);
        } else if !waits_for_disk && !self.slow_disk_for.is_zero() {
            // One turn can wait for many fsyncs, none of which takes long enough for a fault.
            state.add(NodeComponent::DataDisk, format!("the data disk is slow, and has held up {thread}"), time);
        } else if !waits_for_disk {
            state.add(NodeComponent::Threads, format!("{thread} has not responded"), time);
        }
    }
}

/// Returns a number that changes with the layout, and whenever a move or a transfer on this node advances.
fn move_progress(sources: &HealthSources) -> u64 {
    let mut hasher = DefaultHasher::new();
    let moves = (sources.moves)();
    moves.layout.hash(&mut hasher);
    sources.inboxes.cached_reports().for_each(|(_, report)| report.counters.transfer_received_items.hash(&mut hasher));
    for copy in moves.copies.iter().filter(|copy| copy.is_moving) {
        // A learner also grows by exchanges. Any other copy grows by the writes of clients.
        (copy.partition, copy.role, (copy.role == CopyRole::Learner).then_some(copy.bytes)).hash(&mut hasher);
    }
    hasher.finish()
}

fn is_fd_exhaustion(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: a repair on a disk with slow fsyncs looked like a deadlock, and the node asked for a restart.
    #[test]
    fn stalled_thread_is_blamed_on_the_disk_only_while_that_is_slow() {
        for (slow_disk_for, component) in [(TICK, NodeComponent::DataDisk), (Duration::ZERO, NodeComponent::Threads)] {
            let mut check = HealthCheck { slow_disk_for, ..HealthCheck::default() };
            check.caught_up.elapsed = STALL_MIN;
            let mut state = HealthState::default();
            check.explain_stall("the control thread", STALL_MIN, &mut state);
            assert_eq!(state.faults.iter().map(|fault| fault.component).collect::<Vec<_>>(), [component]);
            assert_eq!(state.disk_failed_for, None, "a slow disk must not take the node out");
        }
    }

    #[test]
    fn only_pending_work_without_any_progress_is_a_stall() {
        let stalls = |progress: fn(u64) -> Option<u64>| {
            let mut timer = StallTimer::default();
            (0..100).filter_map(|tick| timer.sample(progress(tick))).count()
        };
        assert_eq!(stalls(|_| None), 0, "idle");
        assert_eq!(stalls(|tick| Some(tick / 15)), 0, "overloaded");
        assert_eq!(stalls(|tick| Some(tick.max(16))), 1, "hung, and then recovered");
    }
}
