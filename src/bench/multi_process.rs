//! Several client processes that share the load of one run: one thread sends only so much.
//!
//! The first process starts the others, which are this program with a hidden subcommand, and talks with them in lines
//! of JSON over their standard input and output:
//!
//! ```text
//!   first                         another
//!     | -- assignment ------------> |  connects, prepares the keys that are its own
//!     | <------------- progress --- |
//!     | <---------------- ready --- |
//!     | -- go --------------------> |  all begin at once
//!     | <------------- progress --- |
//!     | <---------------- tally --- |  counts add up, latencies as counts too
//! ```
//!
//! Each draws from the same law with another part of the seed, has its part of rate and requests in flight, and writes
//! the keys that are its own ([`items`](crate::item_state)). A process that ends without a tally fails the run, with
//! what it said on standard error. One whose first process is gone ends by itself.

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
use crate::totals::RunTotals;
use crate::worker_share::WorkerShare;

/// What a process may say on standard error and have repeated.
const STDERR_BYTES_MAX: u64 = 16 * 1024;
/// What begins the run.
const GO: &str = "go";

/// How the other processes are started: this program, with its hidden subcommand.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WorkerCommand {
    /// The path of this program.
    pub program: PathBuf,
    /// Its arguments; those that find the cluster are among them.
    pub arguments: Vec<OsString>,
}

/// What another process is to do.
#[derive(Debug, Serialize, Deserialize)]
struct WorkerAssignment {
    settings: RunSettings,
    share: WorkerShare,
    preparation: Preparation,
}

/// What another process says.
#[derive(Debug, Serialize, Deserialize)]
enum WorkerMessage {
    Progress(RunProgress),
    Ready,
    Done(Box<RunTotals>),
}

/// Prepares and makes one run with as many processes as the settings say. With one, it is [`prepare`] and [`run`].
pub async fn run_multi_process(
    client: &Client,
    settings: &RunSettings,
    preparation: Preparation,
    worker_command: &WorkerCommand,
    monitored: &[MonitoredProcess],
    observer: &mut dyn RunObserver,
) -> Result<RunReport, LoadError> {
    settings.check()?;
    if settings.processes == 1 {
        let mut items = prepare(client, settings, preparation, observer).await?;
        return run(client, settings, &mut items, monitored, observer).await;
    }
    let mut workers = WorkerProcesses::start(settings, preparation, worker_command)?;
    let share = WorkerShare { index: 0, count: settings.processes };
    let mut aggregator = AggregatingObserver { observer, workers: &mut workers };
    let mut items = prepare_share(client, settings, share, preparation, &mut aggregator).await?;
    workers.wait_ready().await?;
    workers.send_go()?;
    let mut aggregator = AggregatingObserver { observer, workers: &mut workers };
    let mut totals =
        measure(client, settings, &mut items, LatencyDetail::Distributions, monitored, &mut aggregator).await?;
    for other in workers.collect_totals().await? {
        totals.merge(other);
    }
    Ok(totals.into_run(settings, MachineInfo::detect().cores))
}

/// What the hidden subcommand does: another process's part, as the first one says on standard input.
pub async fn run_worker(client: &Client) -> Result<(), LoadError> {
    let assignment = next_line().await?;
    let WorkerAssignment { settings, share, preparation } =
        serde_json::from_str(&assignment).map_err(|error| ipc_error("the assignment", error.into()))?;
    let mut sender = ProgressSender;
    let mut items = prepare_share(client, &settings, share, preparation, &mut sender).await?;
    send_message(&WorkerMessage::Ready)?;
    let line = next_line().await?;
    if line.trim_end() != GO {
        return Err(ipc_error("the word to begin", io::Error::other(format!("{line:?} instead of {GO:?}"))));
    }
    // The first process holds the other end until it ends.
    std::thread::spawn(|| {
        io::copy(&mut io::stdin().lock(), &mut io::sink()).unwrap_or_default();
        std::process::exit(1);
    });
    let totals = measure(client, &settings, &mut items, LatencyDetail::Distributions, &[], &mut sender).await?;
    send_message(&WorkerMessage::Done(Box::new(totals)))
}

/// A line of standard input; an empty one when the first process is gone.
async fn next_line() -> Result<String, LoadError> {
    let read = tokio::task::spawn_blocking(|| {
        let mut line = String::new();
        io::stdin().lock().read_line(&mut line).map(|_| line)
    });
    read.await.map_err(LoadError::panicked)?.map_err(|source| ipc_error("standard input", source))
}

/// One line on standard output.
fn send_message(message: &WorkerMessage) -> Result<(), LoadError> {
    let mut line = serde_json::to_string(message).map_err(|error| ipc_error("a message", error.into()))?;
    line.push('\n');
    let mut out = io::stdout().lock();
    out.write_all(line.as_bytes()).and_then(|()| out.flush()).map_err(|source| ipc_error("standard output", source))
}

fn ipc_error(what: &str, source: io::Error) -> LoadError {
    LoadError::Io { what: format!("{what} between the processes of the generator"), source }
}

/// Says how far it is.
struct ProgressSender;

impl RunObserver for ProgressSender {
    fn on_progress(&mut self, progress: &RunProgress) {
        if let Err(error) = send_message(&WorkerMessage::Progress(progress.clone())) {
            tracing::warn!(%error, "nobody hears how far this process is");
        }
    }
}

/// The other processes, as the first one has them. They end with it.
struct WorkerProcesses {
    processes: Vec<WorkerProcess>,
    messages: UnboundedReceiver<(u16, Option<WorkerMessage>)>,
    progress: BTreeMap<u16, RunProgress>,
    ready: usize,
    totals: BTreeMap<u16, RunTotals>,
    /// Processes that have closed their output.
    exited: Vec<u16>,
}

struct WorkerProcess {
    index: u16,
    child: Child,
    /// Closed when the process is to end.
    input: ChildStdin,
    stderr: Option<JoinHandle<String>>,
}

impl Drop for WorkerProcesses {
    fn drop(&mut self) {
        for process in &mut self.processes {
            // One that has ended cannot be killed, and need not.
            process.child.kill().and_then(|()| process.child.wait()).map(drop).unwrap_or_default();
        }
    }
}

impl WorkerProcesses {
    /// Starts all but the first, each with its assignment.
    fn start(
        settings: &RunSettings,
        preparation: Preparation,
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
            let assignment = WorkerAssignment { settings: settings.clone(), share, preparation };
            let process = WorkerProcess::start(index, worker_command, &assignment, tx.clone())?;
            workers.processes.push(process);
        }
        Ok(workers)
    }

    /// Waits until all are prepared.
    async fn wait_ready(&mut self) -> Result<(), LoadError> {
        while self.ready < self.processes.len() {
            self.receive().await?;
        }
        Ok(())
    }

    /// Lets all begin.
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

    /// Waits for what all have counted.
    async fn collect_totals(&mut self) -> Result<Vec<RunTotals>, LoadError> {
        while self.totals.len() < self.processes.len() {
            self.receive().await?;
        }
        Ok(std::mem::take(&mut self.totals).into_values().collect())
    }

    /// Waits for the next word. A process that ends without a tally is the end of the run.
    async fn receive(&mut self) -> Result<(), LoadError> {
        let exited_early =
            |workers: &Self| workers.exited.iter().copied().find(|index| !workers.totals.contains_key(index));
        if exited_early(self).is_none() {
            match self.messages.recv().await {
                Some((index, message)) => self.handle_message(index, message),
                None => return Err(ipc_error("all words", io::ErrorKind::BrokenPipe.into())),
            }
        }
        exited_early(self).map_or(Ok(()), |index| Err(self.failure(index)))
    }

    /// None is the end.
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

    /// What has come meanwhile, without waiting.
    fn drain(&mut self) {
        while let Ok((index, message)) = self.messages.try_recv() {
            self.handle_message(index, message);
        }
    }

    /// Why a process did not do its part: how it ended, and what it said.
    fn failure(&mut self, index: u16) -> LoadError {
        let Some(process) = self.processes.iter_mut().find(|process| process.index == index) else {
            return ipc_error("all words", io::ErrorKind::BrokenPipe.into());
        };
        // It has closed its output, or its input, so it has ended or is about to.
        let what = match process.child.wait() {
            Ok(status) => format!("ended early ({status})"),
            Err(error) => format!("is lost ({error})"),
        };
        let stderr = process.stderr.take().and_then(|reading| reading.join().ok()).unwrap_or_default();
        LoadError::Process { index, what, stderr }
    }
}

impl WorkerProcess {
    fn start(
        index: u16,
        worker_command: &WorkerCommand,
        assignment: &WorkerAssignment,
        messages: UnboundedSender<(u16, Option<WorkerMessage>)>,
    ) -> Result<Self, LoadError> {
        let failed = |source| LoadError::Io { what: format!("client process {index} does not start"), source };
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
            // Nobody may be left to hear it.
            messages.send((index, None)).unwrap_or_default();
        });
        let stderr = std::thread::spawn(move || {
            let (mut captured, mut stderr) = (Vec::new(), stderr);
            // What is too much is read all the same, so that the process never waits for us.
            let read = stderr.by_ref().take(STDERR_BYTES_MAX).read_to_end(&mut captured);
            read.and_then(|_| io::copy(&mut stderr, &mut io::sink())).map(drop).unwrap_or_default();
            String::from_utf8_lossy(&captured).into_owned()
        });
        let assignment =
            serde_json::to_string(assignment).map_err(|error| ipc_error("the assignment", error.into()))?;
        // One that has ended already is found by its silence, with its words.
        writeln!(input, "{assignment}").and_then(|()| input.flush()).unwrap_or_default();
        Ok(Self { index, child, input, stderr: Some(stderr) })
    }
}

/// Looks on for all processes at once.
struct AggregatingObserver<'a> {
    observer: &'a mut dyn RunObserver,
    workers: &'a mut WorkerProcesses,
}

impl RunObserver for AggregatingObserver<'_> {
    fn on_start(&mut self, at: Instant) {
        self.observer.on_start(at);
    }

    /// Keys and operations add up. The percentiles of a second are those of the first process: of all together they are
    /// in the report.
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
