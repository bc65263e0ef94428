//! Benchmark runs with several client processes, for loads that one thread cannot generate.
//!
//! The parent starts each worker as a hidden subcommand of this executable. They exchange lines of JSON over the
//! worker's standard input and output:
//!
//! ```text
//!   parent                        worker
//!     | -- assignment ------------> |  connects and prepares its own keys
//!     | <------------- progress --- |
//!     | <---------------- ready --- |
//!     | -- go --------------------> |  all processes start together
//!     | <------------- progress --- |
//!     | <--------------- totals --- |  the parent sums counters and histograms
//! ```
//!
//! Each process samples the same distribution with its own random stream, takes its share of the rate and concurrency,
//! and writes only the keys that it owns ([`item_state`](crate::item_state)). If a worker exits without sending its
//! totals, the run fails with the worker's standard error. Workers exit when their parent does.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::PathBuf;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::thread::JoinHandle;
use std::time::Instant;

use quorate_client::Client;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::error::LoadError;
use crate::observer::{MonitoredProcess, RunObserver, RunProgress};
use crate::recorder::LatencyDetail;
use crate::report::{MachineInfo, RunReport};
use crate::run::{Preparation, measure, prepare, prepare_share, run};
use crate::settings::RunSettings;
use crate::store::{Endpoints, Store};
use crate::totals::RunTotals;
use crate::worker_share::WorkerShare;

/// Maximum number of bytes of a worker's standard error that are kept for error messages.
const STDERR_BYTES_MAX: u64 = 16 * 1024;
/// The line that the parent sends to the worker processes to start the run.
const GO: &str = "go";

/// The command line that starts an additional load generator process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WorkerCommand {
    /// Path of the `quorate` executable.
    pub program: PathBuf,
    /// Arguments of the worker process, including the options for connecting to the cluster.
    pub arguments: Vec<OsString>,
}

/// The benchmark settings and share of the load that the parent sends to a worker process.
#[derive(Debug, Serialize, Deserialize)]
struct WorkerAssignment {
    settings: RunSettings,
    share: WorkerShare,
    preparation: Preparation,
    /// The servers and credentials of an API over HTTP. They pass through the pipe, where no other user can see them.
    endpoints: Option<Endpoints>,
}

/// A message from a load generator worker process to its parent.
#[derive(Debug, Serialize, Deserialize)]
enum WorkerMessage {
    Progress(RunProgress),
    Ready,
    Done(Box<RunTotals>),
}

/// Prepares the keys and executes one run with `settings.processes` client processes.
///
/// With one process, this is equivalent to [`prepare`] followed by [`run`].
pub async fn run_multi_process(
    store: &Store,
    settings: &RunSettings,
    preparation: Preparation,
    worker_command: &WorkerCommand,
    monitored: &[MonitoredProcess],
    observer: &mut dyn RunObserver,
) -> Result<RunReport, LoadError> {
    settings.check()?;
    if settings.processes == 1 {
        let mut items = prepare(store, settings, preparation, observer).await?;
        return run(store, settings, &mut items, monitored, observer).await;
    }
    let mut workers = WorkerProcesses::start(settings, preparation, store.endpoints(), worker_command)?;
    let share = WorkerShare { index: 0, count: settings.processes };
    let mut aggregator = AggregatingObserver { observer, workers: &mut workers };
    let mut items = prepare_share(store, settings, share, preparation, &mut aggregator).await?;
    workers.wait_ready().await?;
    workers.send_go()?;
    let mut aggregator = AggregatingObserver { observer, workers: &mut workers };
    let mut totals =
        measure(store, settings, &mut items, LatencyDetail::Distributions, monitored, &mut aggregator).await?;
    for other in workers.collect_totals().await? {
        totals.merge(other);
    }
    Ok(totals.into_run(settings, MachineInfo::detect().cores))
}

/// Runs a worker process: reads its assignment from standard input, generates the load and reports to the parent.
///
/// `client` is needed only for the native API.
pub async fn run_worker(client: Option<&Client>) -> Result<(), LoadError> {
    let assignment = next_line().await?;
    let WorkerAssignment { settings, share, preparation, endpoints } =
        serde_json::from_str(&assignment).map_err(|error| ipc_error("the assignment", error.into()))?;
    let store = &match (endpoints, client) {
        (Some(endpoints), _) => Store::web(&endpoints)?,
        (None, Some(client)) => Store::native(client),
        (None, None) => return Err(ipc_error("the endpoints", io::ErrorKind::InvalidInput.into())),
    };
    let mut sender = ProgressSender;
    let mut items = prepare_share(store, &settings, share, preparation, &mut sender).await?;
    send_message(&WorkerMessage::Ready)?;
    let line = next_line().await?;
    if line.trim_end() != GO {
        return Err(ipc_error(
            "the start signal",
            io::Error::other(format!("expected the start signal {GO:?} from the parent process, got {line:?}")),
        ));
    }
    // Exit with the parent, which keeps the pipe open as long as it runs.
    std::thread::spawn(|| {
        io::copy(&mut io::stdin().lock(), &mut io::sink()).unwrap_or_default();
        std::process::exit(1);
    });
    let totals = measure(store, &settings, &mut items, LatencyDetail::Distributions, &[], &mut sender).await?;
    send_message(&WorkerMessage::Done(Box::new(totals)))
}

/// Reads a line from standard input. Returns an empty string if the parent process has exited.
async fn next_line() -> Result<String, LoadError> {
    let read = tokio::task::spawn_blocking(|| {
        let mut line = String::new();
        io::stdin().lock().read_line(&mut line).map(|_| line)
    });
    read.await.map_err(LoadError::panicked)?.map_err(|source| ipc_error("a message on standard input", source))
}

/// Sends a message to the parent process as one line of JSON on standard output.
fn send_message(message: &WorkerMessage) -> Result<(), LoadError> {
    let mut line = serde_json::to_string(message).map_err(|error| ipc_error("a message", error.into()))?;
    line.push('\n');
    let mut out = io::stdout().lock();
    out.write_all(line.as_bytes())
        .and_then(|()| out.flush())
        .map_err(|source| ipc_error("a message on standard output", source))
}

fn ipc_error(description: &str, source: io::Error) -> LoadError {
    LoadError::Io { description: format!("failed to pass {description} between load generator processes"), source }
}

/// A benchmark observer that forwards the progress updates of a load generator child process to its parent.
struct ProgressSender;

impl RunObserver for ProgressSender {
    fn on_progress(&mut self, progress: &RunProgress) {
        if let Err(error) = send_message(&WorkerMessage::Progress(progress.clone())) {
            tracing::warn!(%error, "failed to report progress to the parent process");
        }
    }
}

/// The parent's handle to all load generator worker processes. Dropping it kills them.
struct WorkerProcesses {
    processes: Vec<WorkerProcess>,
    messages: UnboundedReceiver<(u16, Option<WorkerMessage>)>,
    progress: BTreeMap<u16, RunProgress>,
    ready: usize,
    totals: BTreeMap<u16, RunTotals>,
    /// Indexes of the workers that have closed their standard output.
    exited: Vec<u16>,
}

/// A child process that generates part of the benchmark load.
struct WorkerProcess {
    index: u16,
    child: Child,
    /// The worker's standard input. Closing it makes the worker exit.
    input: ChildStdin,
    stderr: Option<JoinHandle<String>>,
}

impl Drop for WorkerProcesses {
    fn drop(&mut self) {
        for process in &mut self.processes {
            // Ignore errors: the process may already have exited.
            process.child.kill().and_then(|()| process.child.wait()).map_or_default(drop);
        }
    }
}

impl WorkerProcesses {
    /// Starts `settings.processes - 1` worker processes and sends each its assignment.
    fn start(
        settings: &RunSettings,
        preparation: Preparation,
        endpoints: Option<&Endpoints>,
        worker_command: &WorkerCommand,
    ) -> Result<Self, LoadError> {
        let (tx, messages) = unbounded_channel();
        let mut workers = Self {
            processes: Vec::new(),
            messages,
            progress: BTreeMap::new(),
            ready: 0,
            totals: BTreeMap::new(),
            exited: Vec::new(),
        };
        for index in 1..settings.processes {
            let share = WorkerShare { index, count: settings.processes };
            let assignment =
                WorkerAssignment { settings: settings.clone(), share, preparation, endpoints: endpoints.cloned() };
            let process = WorkerProcess::start(index, worker_command, &assignment, tx.clone())?;
            workers.processes.push(process);
        }
        Ok(workers)
    }

    /// Waits until every worker has prepared its keys.
    async fn wait_ready(&mut self) -> Result<(), LoadError> {
        while self.ready < self.processes.len() {
            self.receive().await?;
        }
        Ok(())
    }

    /// Sends the start signal to every worker.
    fn send_go(&mut self) -> Result<(), LoadError> {
        for at in 0..self.processes.len() {
            let Some(process) = self.processes.get_mut(at) else { continue };
            let index = process.index;
            if writeln!(process.input, "{GO}").and_then(|()| process.input.flush()).is_err() {
                return Err(self.failure(index));
            }
        }
        Ok(())
    }

    /// Waits for the results of every worker.
    async fn collect_totals(&mut self) -> Result<Vec<RunTotals>, LoadError> {
        while self.totals.len() < self.processes.len() {
            self.receive().await?;
        }
        Ok(std::mem::take(&mut self.totals).into_values().collect())
    }

    /// Receives and handles one worker message. Fails if a worker has exited without sending its totals.
    async fn receive(&mut self) -> Result<(), LoadError> {
        let exited_early =
            |workers: &Self| workers.exited.iter().copied().find(|index| !workers.totals.contains_key(index));
        if exited_early(self).is_none() {
            match self.messages.recv().await {
                Some((index, message)) => self.handle_message(index, message),
                None => return Err(ipc_error("messages", io::ErrorKind::BrokenPipe.into())),
            }
        }
        exited_early(self).map_or(Ok(()), |index| Err(self.failure(index)))
    }

    /// Handles a message from the worker `index`. `None` means that the worker's output has ended.
    fn handle_message(&mut self, index: u16, message: Option<WorkerMessage>) {
        match message {
            Some(WorkerMessage::Progress(progress)) => {
                self.progress.insert(index, progress);
            }
            Some(WorkerMessage::Ready) => self.ready += 1,
            Some(WorkerMessage::Done(totals)) => {
                self.totals.insert(index, *totals);
            }
            None => self.exited.push(index),
        }
    }

    /// Handles all pending worker messages without waiting.
    fn drain(&mut self) {
        while let Ok((index, message)) = self.messages.try_recv() {
            self.handle_message(index, message);
        }
    }

    /// Waits for a failed worker to exit, and returns an error with its exit status and standard error.
    fn failure(&mut self, index: u16) -> LoadError {
        let Some(process) = self.processes.iter_mut().find(|process| process.index == index) else {
            return ipc_error("messages", io::ErrorKind::BrokenPipe.into());
        };
        // The worker has closed a pipe, so it has exited or is about to.
        let description = match process.child.wait() {
            Ok(status) => format!("exited early ({status})"),
            Err(error) => format!("failed with an unknown exit status ({error})"),
        };
        let stderr = process.stderr.take().and_then(|reading| reading.join().ok()).unwrap_or_default();
        LoadError::Process { index, description, stderr }
    }
}

impl WorkerProcess {
    fn start(
        index: u16,
        worker_command: &WorkerCommand,
        assignment: &WorkerAssignment,
        messages: UnboundedSender<(u16, Option<WorkerMessage>)>,
    ) -> Result<Self, LoadError> {
        let failed = |source| LoadError::Io { description: format!("failed to start client process {index}"), source };
        let mut command = Command::new(&worker_command.program);
        command.args(&worker_command.arguments);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().map_err(failed)?;
        let pipes = (child.stdin.take(), child.stdout.take(), child.stderr.take());
        let (Some(mut input), Some(output), Some(stderr)) = pipes else {
            return Err(failed(io::ErrorKind::BrokenPipe.into()));
        };
        std::thread::spawn(move || {
            for line in BufReader::new(output).lines() {
                let Some(message) = line.ok().and_then(|line| serde_json::from_str(&line).ok()) else { break };
                if messages.send((index, Some(message))).is_err() {
                    return;
                }
            }
            // The receiver may already have been dropped.
            messages.send((index, None)).unwrap_or_default();
        });
        let stderr = std::thread::spawn(move || {
            let mut captured = Vec::new();
            let mut stderr = stderr;
            // Drain the excess too, so that the worker never blocks on a full pipe.
            let read = stderr.by_ref().take(STDERR_BYTES_MAX).read_to_end(&mut captured);
            read.and_then(|_| io::copy(&mut stderr, &mut io::sink())).map_or_default(drop);
            String::from_utf8_lossy(&captured).into_owned()
        });
        let assignment =
            serde_json::to_string(assignment).map_err(|error| ipc_error("the assignment", error.into()))?;
        // If the worker has already exited, `receive` notices its closed output and reports its stderr.
        writeln!(input, "{assignment}").and_then(|()| input.flush()).unwrap_or_default();
        Ok(Self { index, child, input, stderr: Some(stderr) })
    }
}

/// A benchmark observer that combines the progress updates of all load generator processes and forwards the totals to
/// another observer.
struct AggregatingObserver<'a> {
    observer: &'a mut dyn RunObserver,
    workers: &'a mut WorkerProcesses,
}

impl RunObserver for AggregatingObserver<'_> {
    fn on_start(&mut self, at: Instant) {
        self.observer.on_start(at);
    }

    /// Adds up the key and operation counts of all load generator processes. Live latency percentiles cover only the
    /// parent process; the final report covers all processes.
    fn on_progress(&mut self, progress: &RunProgress) {
        self.workers.drain();
        let mut sum = progress.clone();
        for other in self.workers.progress.values().filter(|other| other.phase == progress.phase) {
            match (&mut sum.second, &other.second) {
                (Some(second), Some(other)) => {
                    second.operations += other.operations;
                    second.errors += other.errors;
                }
                (None, None) => {
                    sum.done += other.done;
                    sum.total += other.total;
                }
                (Some(_), None) | (None, Some(_)) => {}
            }
        }
        self.observer.on_progress(&sum);
    }

    fn take_new_processes(&mut self) -> Vec<MonitoredProcess> {
        self.observer.take_new_processes()
    }
}

#[cfg(test)]
mod tests;
