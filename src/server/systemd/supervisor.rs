//! Who supervises the node, and what it is told: systemd, over the socket of `Type=notify`.
//!
//! ```text
//!   start     STATUS=recovering the storage    EXTEND_TIMEOUT_USEC=.. while that moves
//!   serving   READY=1 STATUS=member, serves 64 partitions           WATCHDOG=1 while everything answers
//!   SIGHUP    RELOADING=1 MONOTONIC_USEC=..    then READY=1 STATUS=what was reloaded
//!   SIGTERM   STOPPING=1                       EXTEND_TIMEOUT_USEC=.. while the flush moves
//! ```
//!
//! One thread says all of it, so that it is said in order. Without `NOTIFY_SOCKET` there is no thread.

use std::env;
use std::ffi::OsString;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::cpu_progress::CpuProgress;
use super::health_check::HealthCheck;
use super::notify::{Notification, Notifier};
use super::watchdog::{Watchdog, WatchdogVerdict};
use crate::node::startup_phase::{NodePhase, PhaseReporter};

/// Between two requests for more time.
const EXTEND_INTERVAL: Duration = Duration::from_secs(5);
/// How much more each asks for: three of them may be late.
const EXTEND_BY: Duration = Duration::from_secs(20);
/// Rounds of the watchdog in its time: three in a row may fail before systemd acts.
const ROUNDS_PER_TIMEOUT: u32 = 4;

/// Something to tell.
#[derive(Debug)]
enum SupervisorEvent {
    Phase(NodePhase),
    /// The node runs, and is felt from now on.
    Ready(Box<HealthCheck>),
    Reloading,
    /// With what came of it.
    Reloaded(String),
    /// The node did not start, or ended by itself.
    Failed(String),
}

/// The thread that tells, if there is somebody to be told.
#[derive(Debug, Default)]
pub(crate) struct Supervisor {
    events: Option<Sender<SupervisorEvent>>,
    thread: Option<JoinHandle<()>>,
}

impl Supervisor {
    /// As the environment says: `NOTIFY_SOCKET`, `WATCHDOG_USEC` and `WATCHDOG_PID`.
    pub(crate) fn from_env() -> std::io::Result<Self> {
        let Some(address) = env::var_os("NOTIFY_SOCKET").filter(|address| !address.is_empty()) else {
            return Ok(Self::default());
        };
        let notifier = match Notifier::new(&address) {
            Ok(notifier) => notifier,
            Err(error) => {
                tracing::error!(%error, "no notifications");
                return Ok(Self::default());
            }
        };
        let watchdog = watchdog_timeout(env::var_os("WATCHDOG_USEC"), env::var_os("WATCHDOG_PID"), std::process::id());
        let (events, event_rx) = mpsc::channel();
        let worker = SupervisorWorker::new(notifier, watchdog);
        let thread = thread::Builder::new().name("supervision".to_owned()).spawn(move || worker.run(&event_rx))?;
        Ok(Self { events: Some(events), thread: Some(thread) })
    }

    /// Where the node says which phase it is in.
    pub(crate) fn phase_reporter(&self) -> PhaseReporter {
        match self.events.clone() {
            None => PhaseReporter::default(),
            // The thread ends only after the node.
            Some(events) => PhaseReporter::new(move |phase| drop(events.send(SupervisorEvent::Phase(phase)))),
        }
    }

    /// The node serves, or waits for its cluster.
    pub(crate) fn ready(&self, health_check: impl FnOnce() -> std::io::Result<HealthCheck>) -> std::io::Result<()> {
        if self.events.is_some() {
            self.send(SupervisorEvent::Ready(Box::new(health_check()?)));
        }
        Ok(())
    }

    /// SIGHUP has come.
    pub(crate) fn reloading(&self) {
        self.send(SupervisorEvent::Reloading);
    }

    /// The reload is over.
    pub(crate) fn reloaded(&self, report: String) {
        self.send(SupervisorEvent::Reloaded(report));
    }

    /// SIGTERM has come.
    pub(crate) fn stopping(&self) {
        self.send(SupervisorEvent::Phase(NodePhase::Stopping));
    }

    /// The node did not start, or ended by itself.
    pub(crate) fn failed(&self, reason: &dyn std::error::Error) {
        self.send(SupervisorEvent::Failed(reason.to_string()));
    }

    fn send(&self, event: SupervisorEvent) {
        if let Some(events) = &self.events {
            // The thread ends only after this.
            drop(events.send(event));
        }
    }

    /// Says the rest, and ends. The node has ended before, and with it its phases.
    pub(crate) fn shutdown(mut self) {
        drop(self.events.take());
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("the thread that talks to systemd has panicked");
        }
    }
}

/// The time in which systemd wants a ping from this process.
fn watchdog_timeout(usec: Option<OsString>, pid: Option<OsString>, own_pid: u32) -> Option<Duration> {
    let number = |text: OsString| text.to_str().and_then(|text| text.parse::<u64>().ok());
    let is_for_us = pid.is_none_or(|pid| number(pid) == Some(u64::from(own_pid)));
    let usec = usec.and_then(number).filter(|usec| is_for_us && *usec > 0)?;
    Some(Duration::from_micros(usec))
}

/// The thread's state.
struct SupervisorWorker {
    notifier: Notifier,
    started: Instant,
    phase: NodePhase,
    phase_started: Instant,
    /// As the requests for more time have seen it, and as the watchdog has: each looks at times of its own.
    extend_progress: CpuProgress,
    watchdog_progress: CpuProgress,
    /// Between two rounds; none without a watchdog.
    round_interval: Option<Duration>,
    health_check: Option<Box<HealthCheck>>,
    watchdog: Watchdog,
    unresponsive: bool,
    next_extension: Instant,
    next_round: Instant,
}

impl SupervisorWorker {
    fn new(notifier: Notifier, watchdog: Option<Duration>) -> Self {
        let now = Instant::now();
        Self {
            notifier,
            started: now,
            phase: NodePhase::ReadingCertificates,
            phase_started: now,
            extend_progress: CpuProgress::default(),
            watchdog_progress: CpuProgress::default(),
            round_interval: watchdog.map(|time| time / ROUNDS_PER_TIMEOUT),
            health_check: None,
            watchdog: Watchdog::default(),
            unresponsive: false,
            next_extension: now + EXTEND_INTERVAL,
            next_round: now,
        }
    }

    fn run(mut self, events: &Receiver<SupervisorEvent>) {
        loop {
            let round = self.round_interval.filter(|_| self.health_check.is_some()).map(|_| self.next_round);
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
                self.finish_round(now);
                self.start_round(now);
            }
        }
    }

    fn handle_event(&mut self, event: SupervisorEvent) {
        match event {
            SupervisorEvent::Phase(phase) => {
                (self.phase, self.phase_started) = (phase, Instant::now());
                let notification = match phase {
                    NodePhase::Stopping => {
                        // From here on threads end, and whoever does not answer may be right to.
                        self.health_check = None;
                        Notification::stopping().with_status(&phase)
                    }
                    _ => Notification::status(&phase),
                };
                self.notifier.send(&notification);
            }
            SupervisorEvent::Ready(health_check) => {
                self.notifier.send(&Notification::ready().with_status(&self.phase));
                self.health_check = Some(health_check);
                self.start_round(Instant::now());
            }
            SupervisorEvent::Reloading => self.notifier.send(&Notification::reloading().with_status(&"reloading")),
            SupervisorEvent::Reloaded(report) => self.notifier.send(&Notification::ready().with_status(&report)),
            SupervisorEvent::Failed(reason) => self.notifier.send(&Notification::status(&reason)),
        }
    }

    /// Asks for more time while a phase moves.
    fn extend_timeout(&mut self, now: Instant) {
        if self.phase.is_transient() && self.extend_progress.has_advanced() {
            let message = format!("{}, for {} s so far", self.phase, (now - self.phase_started).as_secs());
            self.notifier.send(&Notification::status(&message).with_extended_timeout(EXTEND_BY));
        }
    }

    fn start_round(&mut self, now: Instant) {
        let (Some(health_check), Some(round)) = (&mut self.health_check, self.round_interval) else { return };
        self.next_round = now + round;
        for component in self.watchdog.start_round(now - self.started, health_check.components()) {
            health_check.probe(component);
        }
    }

    fn finish_round(&mut self, now: Instant) {
        let Some(health_check) = &mut self.health_check else { return };
        for component in self.watchdog.pending() {
            if health_check.has_responded(component) {
                self.watchdog.record_response(component);
            }
        }
        let verdict = self.watchdog.finish_round(now - self.started);
        // Work that holds the control thread, such as creating partitions, shows itself by moving.
        if verdict == WatchdogVerdict::Healthy || self.phase.is_transient() && self.watchdog_progress.has_advanced() {
            let status = Notification::watchdog();
            self.notifier.send(&if self.unresponsive { status.with_status(&self.phase) } else { status });
            self.unresponsive = false;
            return;
        }
        tracing::error!(%verdict, phase = %self.phase, "no ping for the watchdog");
        self.notifier.send(&Notification::status(&verdict));
        self.unresponsive = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watchdog_is_for_the_process_that_it_names() {
        let time = |usec: &str, pid: Option<&str>| {
            let usec = Some(usec).filter(|usec| !usec.is_empty()).map(OsString::from);
            watchdog_timeout(usec, pid.map(OsString::from), 42)
        };
        assert_eq!(time("30000000", Some("42")), Some(Duration::from_secs(30)));
        assert_eq!(time("30000000", None), Some(Duration::from_secs(30)));
        assert_eq!(time("30000000", Some("41")), None, "another process's");
        assert_eq!(time("0", None), None);
        assert_eq!(time("", None), None);
        assert_eq!(time("soon", None), None);
    }
}
