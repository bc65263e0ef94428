//! Reports the node's state to systemd for a `Type=notify` service.
//!
//! ```text
//!   start     STATUS=recovering the storage    EXTEND_TIMEOUT_USEC=.. while recovery makes progress
//!   serving   READY=1 STATUS=member, serving 64 partitions          WATCHDOG=1 unless the node needs a restart
//!   SIGHUP    RELOADING=1 MONOTONIC_USEC=..    then READY=1 STATUS=<reload summary>
//!   SIGTERM   STOPPING=1                       EXTEND_TIMEOUT_USEC=.. while the flush makes progress
//! ```
//!
//! A single thread sends all notifications to keep them in order. It is not started without `NOTIFY_SOCKET`.

use std::env;
use std::ffi::OsString;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::cpu_progress::CpuProgress;
use super::notify::{Notification, Notifier};
use crate::health::SharedHealth;
use crate::startup_phase::{NodePhase, PhaseReporter};

/// The interval between requests to extend systemd's start or stop timeout.
const EXTEND_INTERVAL: Duration = Duration::from_secs(5);
/// The duration of each timeout extension, long enough to tolerate three late requests.
const EXTEND_BY: Duration = Duration::from_secs(20);
/// The number of pings per watchdog timeout. Three in a row can be missing before systemd kills the process.
const ROUNDS_PER_TIMEOUT: u32 = 4;

/// A node lifecycle event to report to systemd.
#[derive(Debug)]
pub(crate) enum SupervisorEvent {
    Phase(NodePhase),
    /// The node has started, even if it is not a member yet, and the watchdog pings begin.
    Ready(Arc<SharedHealth>),
    /// A stop was requested before the node had started.
    StartCanceled,
    Reloading,
    /// A configuration reload finished with the given summary.
    Reloaded(String),
    /// The node failed to start or stopped with the given error.
    Failed(String),
}

/// A handle to the thread that notifies systemd. It does nothing if the process is not run by systemd.
#[derive(Debug, Default)]
pub(crate) struct Supervisor {
    events: Option<Sender<SupervisorEvent>>,
    thread: Option<JoinHandle<()>>,
}

impl Supervisor {
    /// Starts the notification thread as configured by `NOTIFY_SOCKET`, `WATCHDOG_USEC` and `WATCHDOG_PID`.
    pub(crate) fn from_env() -> std::io::Result<Self> {
        let Some(address) = env::var_os("NOTIFY_SOCKET").filter(|address| !address.is_empty()) else {
            return Ok(Self::default());
        };
        let notifier = match Notifier::new(&address) {
            Ok(notifier) => notifier,
            Err(error) => {
                tracing::error!(%error, "systemd notifications are disabled");
                return Ok(Self::default());
            }
        };
        let watchdog = watchdog_timeout(env::var_os("WATCHDOG_USEC"), env::var_os("WATCHDOG_PID"), std::process::id());
        let (events, event_rx) = mpsc::channel();
        let worker = SupervisorWorker::new(notifier, watchdog);
        let thread = thread::Builder::new().name("supervision".to_owned()).spawn(move || worker.run(&event_rx))?;
        Ok(Self { events: Some(events), thread: Some(thread) })
    }

    /// Returns a reporter that forwards the node's lifecycle phases to systemd.
    pub(crate) fn phase_reporter(&self) -> PhaseReporter {
        match self.events.clone() {
            None => PhaseReporter::default(),
            // The receiving thread outlives the node.
            Some(events) => PhaseReporter::new(move |phase| drop(events.send(SupervisorEvent::Phase(phase)))),
        }
    }

    /// Notifies systemd that the node is stopping before it has served.
    pub(crate) fn start_canceled(&self) {
        self.send(SupervisorEvent::StartCanceled);
        self.send(SupervisorEvent::Phase(NodePhase::Stopping));
    }

    pub(crate) fn send(&self, event: SupervisorEvent) {
        if let Some(events) = &self.events {
            // The receiving thread runs until this sender is dropped.
            drop(events.send(event));
        }
    }

    /// Sends the remaining notifications and joins the thread. The node must have stopped and dropped its phase
    /// reporter.
    pub(crate) fn shutdown(mut self) {
        drop(self.events.take());
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("the systemd notification thread panicked");
        }
    }
}

/// Returns the systemd watchdog timeout, or `None` if the watchdog is disabled or applies to another process.
fn watchdog_timeout(usec: Option<OsString>, pid: Option<OsString>, own_pid: u32) -> Option<Duration> {
    let number = |text: OsString| text.to_str().and_then(|text| text.parse::<u64>().ok());
    let is_for_us = pid.is_none_or(|pid| number(pid) == Some(u64::from(own_pid)));
    let usec = usec.and_then(number).filter(|usec| is_for_us && *usec > 0)?;
    Some(Duration::from_micros(usec))
}

/// The state of the thread that sends systemd notifications and runs the watchdog.
struct SupervisorWorker {
    notifier: Notifier,
    phase: NodePhase,
    phase_started: Instant,
    /// Tracks CPU usage as evidence that a slow startup or shutdown is progressing, so that systemd's timeout should be
    /// extended.
    extend_progress: CpuProgress,
    /// The interval between pings, or `None` if the watchdog is disabled.
    round_interval: Option<Duration>,
    health: Option<Arc<SharedHealth>>,
    is_unhealthy: bool,
    next_extension: Instant,
    next_round: Instant,
}

impl SupervisorWorker {
    fn new(notifier: Notifier, watchdog: Option<Duration>) -> Self {
        let now = Instant::now();
        Self {
            notifier,
            phase: NodePhase::ReadingCertificates,
            phase_started: now,
            extend_progress: CpuProgress::default(),
            round_interval: watchdog.map(|time| time / ROUNDS_PER_TIMEOUT),
            health: None,
            is_unhealthy: false,
            next_extension: now + EXTEND_INTERVAL,
            next_round: now,
        }
    }

    fn run(mut self, events: &Receiver<SupervisorEvent>) {
        loop {
            let round = self.round_interval.filter(|_| self.health.is_some()).map(|_| self.next_round);
            let due = round.into_iter().fold(self.next_extension, Instant::min);
            match events.recv_timeout(due.saturating_duration_since(Instant::now())) {
                Ok(event) => self.handle_event(event),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            let now = Instant::now();
            if now >= self.next_extension {
                self.next_extension = now + EXTEND_INTERVAL;
                self.extend_timeout(now);
            }
            if round.is_some() && now >= self.next_round {
                self.report_health(now);
            }
        }
    }

    fn handle_event(&mut self, event: SupervisorEvent) {
        match event {
            SupervisorEvent::Phase(phase) => {
                (self.phase, self.phase_started) = (phase, Instant::now());
                let notification = match phase {
                    NodePhase::Stopping => {
                        // The stop timeout takes the place of the watchdog.
                        self.health = None;
                        Notification::stopping().with_status(&phase)
                    }
                    _ => Notification::status(&phase),
                };
                self.notifier.send(&notification);
            }
            SupervisorEvent::Ready(health) => {
                self.notifier.send(&Notification::ready().with_status(&self.phase));
                self.health = Some(health);
            }
            // systemd takes an exit before `READY=1` for a failure, and would start the node again.
            SupervisorEvent::StartCanceled => self.notifier.send(&Notification::ready()),
            SupervisorEvent::Reloading => self.notifier.send(&Notification::reloading().with_status(&"reloading")),
            SupervisorEvent::Reloaded(report) => self.notifier.send(&Notification::ready().with_status(&report)),
            SupervisorEvent::Failed(reason) => self.notifier.send(&Notification::status(&reason)),
        }
    }

    /// Extends systemd's timeout if a startup or shutdown phase is making progress.
    fn extend_timeout(&mut self, now: Instant) {
        if self.phase.is_transient() && self.extend_progress.has_advanced() {
            let message = format!("{}, for {} s so far", self.phase, (now - self.phase_started).as_secs());
            self.notifier.send(&Notification::status(&message).with_extended_timeout(EXTEND_BY));
        }
    }

    /// Pings the watchdog unless the node needs a restart, and shows any fault in `systemctl status`.
    fn report_health(&mut self, now: Instant) {
        let (Some(health), Some(round)) = (&self.health, self.round_interval) else { return };
        self.next_round = now + round;
        let state = health.state();
        let fault = state.essential_fault().map(|fault| format!("unhealthy: {fault}"));
        let was_unhealthy = std::mem::replace(&mut self.is_unhealthy, fault.is_some());
        self.notifier.send(&match fault {
            Some(fault) if state.needs_restart => Notification::status(&fault),
            Some(fault) => Notification::watchdog().with_status(&fault),
            None if was_unhealthy => Notification::watchdog().with_status(&self.phase),
            None => Notification::watchdog(),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watchdog_requires_a_valid_timeout_and_matching_pid() {
        let time = |usec: &str, pid: Option<&str>| {
            let usec = Some(usec).filter(|usec| !usec.is_empty()).map(OsString::from);
            watchdog_timeout(usec, pid.map(OsString::from), 42)
        };
        assert_eq!(time("30000000", Some("42")), Some(Duration::from_secs(30)));
        assert_eq!(time("30000000", None), Some(Duration::from_secs(30)));
        assert_eq!(time("30000000", Some("41")), None, "WATCHDOG_PID names another process");
        assert_eq!(time("0", None), None);
        assert_eq!(time("", None), None);
        assert_eq!(time("soon", None), None);
    }
}
