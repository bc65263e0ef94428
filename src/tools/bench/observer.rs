//! Progress callbacks of a benchmark run, and the processes whose resource usage it measures.

use std::time::Instant;

use serde::{Deserialize, Serialize};

use crate::report::SecondStats;

/// A process whose CPU and memory usage a benchmark measures. The load generator is included automatically.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MonitoredProcess {
    /// The node's name. The report merges processes with the same name, such as a node before and after a restart.
    pub name: String,
    /// The process ID on this machine.
    pub pid: u32,
    /// Whether the process is a server rather than a load generator.
    pub is_server: bool,
}

/// A phase of a benchmark run, such as loading, warmup or measurement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum RunPhase {
    /// Every key is being written once to load the data set.
    Loading,
    /// Every key left by an earlier run is being read to obtain its causal context.
    Reading,
    /// The workload is running, but its results are discarded.
    Warmup,
    /// The workload is running and its results are recorded.
    Measuring,
    /// Every key is being read after the run and verified against the acknowledged writes.
    Checking,
}

/// A progress update from a benchmark run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunProgress {
    /// The current phase of the run.
    pub phase: RunPhase,
    /// Progress within the phase: elapsed seconds during warmup and measurement, otherwise completed keys.
    pub done: u64,
    /// Total number of seconds or keys in the phase.
    pub total: u64,
    /// Throughput and latency in the last complete second of a benchmark's warmup or measurement phase. Seconds are
    /// numbered from the start of the current phase.
    pub second: Option<SecondStats>,
}

/// A receiver of progress updates from a benchmark run.
///
/// The methods are called on the load generator's thread, so a slow implementation delays requests.
pub trait RunObserver {
    /// Called when the measurement starts. Faults are reported in seconds since this instant.
    fn on_start(&mut self, _at: Instant) {}

    /// Receives a progress update, about once per second.
    fn on_progress(&mut self, progress: &RunProgress);

    /// Returns the processes started since the previous call, such as restarted nodes. Polled every second.
    fn take_new_processes(&mut self) -> Vec<MonitoredProcess> {
        Vec::new()
    }
}

/// A benchmark observer that ignores all progress updates.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoopObserver;

impl RunObserver for NoopObserver {
    fn on_progress(&mut self, _progress: &RunProgress) {}
}
