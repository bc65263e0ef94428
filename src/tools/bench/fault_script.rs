//! Scheduled faults in a local cluster during a benchmark run.
//!
//! ```text
//!   generator thread                 injector thread
//!     start(at) ------------------>  waits until at + 20 s, kills n2, records the time
//!     take_new_processes() <-------  the process of a restarted node
//! ```
//!
//! A separate thread kills and starts the nodes so that the load generator is never blocked.

use std::fmt;
use std::str::FromStr;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, SyncSender, channel, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::cluster::{LocalCluster, LocalClusterError, NodeAction, NodeState};
use crate::observer::MonitoredProcess;
use crate::report::FaultEvent;

/// The node at which a benchmark injects a fault and the time at which it does so, written as `n2@20s`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FaultTrigger {
    /// Name of the node that the fault affects.
    pub node: String,
    /// Time of the fault, relative to the start of the measurement.
    pub at: Duration,
}

/// An action, such as a kill or restart, scheduled for one node during a benchmark.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScriptedFault {
    /// The action to apply to the node.
    pub action: NodeAction,
    /// The target node and the time of the action.
    pub trigger: FaultTrigger,
}

/// An error in a benchmark's schedule of node faults. No process was started.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages explain the fields")]
pub enum ScriptError {
    /// The argument does not have the form `NODE@TIME`.
    #[error("{0:?} is not NODE@TIME, such as n2@20s or n1@1m30s")]
    InvalidFormat(String),
    /// The fault names a node that is not in the cluster.
    #[error("cannot {fault}: unknown node; the nodes are {known}")]
    UnknownNode { fault: ScriptedFault, known: String },
    /// The fault is scheduled at or after the end of the run.
    #[error("cannot {fault}: the run ends after {} s; increase --duration", duration.as_secs_f64())]
    AfterEnd { fault: ScriptedFault, duration: Duration },
    /// The action is impossible in the node's state at that time, such as restarting a running node.
    #[error("cannot {fault}: {state} at that time")]
    InvalidState { fault: ScriptedFault, state: &'static str },
}

impl FromStr for FaultTrigger {
    type Err = ScriptError;

    fn from_str(text: &str) -> Result<Self, ScriptError> {
        let invalid_format = || ScriptError::InvalidFormat(text.to_owned());
        let (node, at) = text.split_once('@').ok_or_else(invalid_format)?;
        let at = quorate_config::parse_duration(at).map_err(|_| invalid_format())?;
        if node.is_empty() { Err(invalid_format()) } else { Ok(Self { node: node.to_owned(), at }) }
    }
}

impl fmt::Display for ScriptedFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} at {} s", self.action.name(), self.trigger.node, self.trigger.at.as_secs_f64())
    }
}

/// A validated schedule of node faults for a benchmark, sorted by time.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct FaultScript(Vec<ScriptedFault>);

impl FaultScript {
    /// Sorts `faults` by time and validates them against the node names, the node states and the run's duration.
    pub fn new(mut faults: Vec<ScriptedFault>, nodes: &[&str], duration: Duration) -> Result<Self, ScriptError> {
        faults.sort_by_key(|fault| fault.trigger.at);
        let mut states = vec![NodeState::Running; nodes.len()];
        for fault in &faults {
            let fault = || fault.clone();
            let index = nodes.iter().position(|node| *node == fault().trigger.node);
            let state = index.and_then(|index| states.get_mut(index));
            let state = state.ok_or_else(|| ScriptError::UnknownNode { fault: fault(), known: nodes.join(", ") })?;
            if fault().trigger.at >= duration {
                return Err(ScriptError::AfterEnd { fault: fault(), duration });
            }
            *state =
                state.after(fault().action).map_err(|state| ScriptError::InvalidState { fault: fault(), state })?;
        }
        Ok(Self(faults))
    }
}

/// A background thread that applies scheduled faults to a local cluster.
///
/// Dropping the injector cancels the remaining faults and shuts down the cluster.
#[derive(Debug)]
pub struct FaultInjector {
    /// Sends the start time to the injector thread. Dropping the sender stops the thread.
    start_tx: Option<SyncSender<Instant>>,
    thread: Option<JoinHandle<ScriptResult>>,
    /// The server processes that restarts have created.
    new_processes: Receiver<MonitoredProcess>,
}

/// The cluster after a script, and the faults that were injected.
type ScriptResult = Result<(LocalCluster, Vec<FaultEvent>), LocalClusterError>;

impl FaultInjector {
    /// Moves `cluster` to a new thread, which runs `script` once [`Self::start`] is called.
    pub fn spawn(cluster: LocalCluster, script: FaultScript) -> std::io::Result<Self> {
        // The first message starts the script. A second message or a disconnect cancels it.
        let (start_tx, start_rx) = sync_channel(1);
        let (process_tx, new_processes) = channel();
        let thread = std::thread::Builder::new().name("fault-injector".to_owned());
        let thread = thread.spawn(move || run_script(cluster, script, &start_rx, &process_tx))?;
        Ok(Self { start_tx: Some(start_tx), thread: Some(thread), new_processes })
    }

    /// Starts the fault script. Fault times are relative to `at`, the start of the measurement.
    pub fn start(&self, at: Instant) {
        if let Some(start_tx) = &self.start_tx {
            // If the thread has already exited, joining it returns the error.
            start_tx.try_send(at).unwrap_or_default();
        }
    }

    /// Returns the server processes started since the previous call.
    #[must_use]
    pub fn take_new_processes(&self) -> Vec<MonitoredProcess> {
        self.new_processes.try_iter().collect()
    }

    /// Cancels the remaining faults, and returns the cluster and the faults that were injected.
    pub fn finish(mut self) -> ScriptResult {
        self.join().unwrap_or_else(|| Err(LocalClusterError::Internal("the fault injector thread panicked".to_owned())))
    }

    /// Stops the thread. Returns `None` if it has panicked or was joined before.
    fn join(&mut self) -> Option<ScriptResult> {
        drop(self.start_tx.take());
        self.thread.take()?.join().ok()
    }
}

impl Drop for FaultInjector {
    fn drop(&mut self) {
        // Dropping the returned cluster kills its processes and removes its files.
        drop(self.join());
    }
}

/// Applies each fault at its scheduled time, until the script ends or is canceled.
fn run_script(
    mut cluster: LocalCluster,
    script: FaultScript,
    start_rx: &Receiver<Instant>,
    process_tx: &Sender<MonitoredProcess>,
) -> ScriptResult {
    let mut events = Vec::new();
    let Ok(started_at) = start_rx.recv() else { return Ok((cluster, events)) };
    for ScriptedFault { action, trigger } in script.0 {
        let left = (started_at + trigger.at).saturating_duration_since(Instant::now());
        if start_rx.recv_timeout(left) != Err(RecvTimeoutError::Timeout) {
            // The run ended before this fault was due.
            break;
        }
        if let Some(process) = cluster.apply(&trigger.node, action)? {
            process_tx.send(process).expect("the injector outlives its thread");
        }
        // Take the timestamp afterward, because a process needs a moment to exit.
        let at = started_at.elapsed().as_secs_f64();
        events.push(FaultEvent { at, description: format!("{} {}", action.name(), trigger.node) });
    }
    Ok((cluster, events))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scripted_fault(action: NodeAction, trigger: &str) -> ScriptedFault {
        ScriptedFault { action, trigger: trigger.parse().unwrap() }
    }

    #[test]
    fn trigger_parses_node_and_time() {
        assert_eq!("n2@20s".parse(), Ok(FaultTrigger { node: "n2".to_owned(), at: Duration::from_secs(20) }));
        assert_eq!("n1@1m30s".parse(), Ok(FaultTrigger { node: "n1".to_owned(), at: Duration::from_secs(90) }));
        for text in ["", "n2", "@3s", "n2@", "n2@x", "n2@3"] {
            assert_eq!(text.parse::<FaultTrigger>(), Err(ScriptError::InvalidFormat(text.to_owned())));
        }
    }

    #[test]
    fn script_is_sorted_and_impossible_faults_are_rejected() {
        let nodes = ["n1", "n2", "n3"];
        let minute = Duration::from_secs(60);
        let script = |faults: &[(NodeAction, &str)]| {
            let faults = faults.iter().map(|(action, trigger)| scripted_fault(*action, trigger)).collect();
            FaultScript::new(faults, &nodes, minute).map_err(|error| error.to_string())
        };
        let sorted =
            script(&[(NodeAction::Restart, "n2@40s"), (NodeAction::Kill, "n2@20s"), (NodeAction::Stop, "n3@10s")])
                .unwrap();
        let order: Vec<String> = sorted.0.iter().map(ToString::to_string).collect();
        assert_eq!(order, ["stop n3 at 10 s", "kill n2 at 20 s", "restart n2 at 40 s"]);
        for (faults, error) in [
            (&[(NodeAction::Kill, "n9@1s")][..], "cannot kill n9 at 1 s: unknown node; the nodes are n1, n2, n3"),
            (&[(NodeAction::Kill, "n1@60s")], "cannot kill n1 at 60 s: the run ends after 60 s; increase --duration"),
            (&[(NodeAction::Restart, "n1@5s")], "cannot restart n1 at 5 s: the node is already running at that time"),
            (
                &[(NodeAction::Kill, "n1@5s"), (NodeAction::Stop, "n1@6s")],
                "cannot stop n1 at 6 s: the node is not running at that time",
            ),
            (&[(NodeAction::Continue, "n1@5s")], "cannot cont n1 at 5 s: the node is not stopped at that time"),
            (
                &[(NodeAction::Stop, "n1@5s"), (NodeAction::Stop, "n1@6s")],
                "cannot stop n1 at 6 s: the node is already stopped at that time",
            ),
        ] {
            assert_eq!(script(faults).unwrap_err(), error);
        }
        assert!(
            script(&[(NodeAction::Stop, "n1@5s"), (NodeAction::Kill, "n1@6s"), (NodeAction::Restart, "n1@7s")]).is_ok()
        );
    }
}
