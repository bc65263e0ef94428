//! `quorate server`: runs one node and handles signals.

use std::time::Duration;

use tokio::runtime::Runtime;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::reload::ConfigReloader;
use super::{Node, NodeError, NodeOptions};
use crate::audit::Action;
use crate::startup_phase::NodePhase;
use crate::systemd::supervisor::{Supervisor, SupervisorEvent};

/// The interval at which the main thread checks whether the node has stopped.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A wait that is long enough for the runtime to poll for the signals that have already arrived.
const PENDING_SIGNAL_WAIT: Duration = Duration::from_millis(2);

/// The signal handlers of `quorate server`. A signal that arrives during startup takes effect afterward.
#[derive(Debug)]
pub struct Signals {
    runtime: Runtime,
    stop: StopSignals,
    hangup: Signal,
}

impl Signals {
    /// Installs the handlers.
    pub fn install() -> std::io::Result<Self> {
        let runtime = runtime()?;
        let hangup = listen(&runtime, SignalKind::hangup())?;
        let stop = StopSignals::listen(&runtime)?;
        // Log rotation scripts send the first two, and a log file at its size limit raises the third. A handler stays
        // installed without its listener.
        let file_size = SignalKind::from_raw(rustix::process::Signal::XFSZ.as_raw());
        for ignored in [SignalKind::user_defined1(), SignalKind::user_defined2(), file_size] {
            drop(listen(&runtime, ignored)?);
        }
        Ok(Self { runtime, stop, hangup })
    }

    /// Waits up to `timeout` for SIGTERM or Ctrl-C, and returns whether one has arrived.
    pub fn wait_for_stop(&mut self, timeout: Duration) -> bool {
        self.runtime.block_on(async { tokio::time::timeout(timeout, self.stop.wait(|| false)).await.is_ok() })
    }
}

/// Runs a node until SIGTERM or Ctrl-C, or until it fails or leaves the cluster. Calls `ready` after startup.
///
/// SIGHUP reloads the configuration. If `NOTIFY_SOCKET` is set, state changes are reported to systemd.
pub fn run(
    options: NodeOptions,
    mut signals: Signals,
    mut reloader: ConfigReloader,
    ready: impl FnOnce(&Node),
) -> Result<(), NodeError> {
    let supervisor = Supervisor::from_env()?;
    let options = NodeOptions { phase_reporter: supervisor.phase_reporter(), ..options };
    let result = match run_supervised(options, &mut signals, &mut reloader, ready, &supervisor) {
        // The caller would start the node again.
        Err(NodeError::WrittenOff) if signals.stop.has_arrived => Ok(()),
        result => result,
    };
    if let Err(error) = &result {
        supervisor.send(SupervisorEvent::Failed(error.to_string()));
    }
    supervisor.shutdown();
    result
}

/// Reports to systemd that a signal has stopped the process before it called [`run`].
pub fn cancel_start() -> Result<(), NodeError> {
    let supervisor = Supervisor::from_env()?;
    supervisor.start_canceled();
    supervisor.shutdown();
    Ok(())
}

fn run_supervised(
    options: NodeOptions,
    signals: &mut Signals,
    reloader: &mut ConfigReloader,
    ready: impl FnOnce(&Node),
    supervisor: &Supervisor,
) -> Result<(), NodeError> {
    let slow_requests = options.config.log.slow_requests;
    let drain_time = options.config.drain_time;
    let node = Node::start(options)?;
    if signals.wait_for_stop(PENDING_SIGNAL_WAIT) {
        supervisor.start_canceled();
        node.stop();
        return node.join();
    }
    let Signals { runtime, stop, hangup } = signals;
    let cert_reload = node.handles.certificates.reload.clone();
    // The certificate reloader runs asynchronously and logs its own result.
    reloader.subscribe("certificates", &[], move |_| {
        cert_reload.trigger();
        Ok(None)
    });
    let mut threshold = slow_requests;
    let requests = node.handles.requests.clone();
    reloader.subscribe("slow requests", &["log.slow_requests"], move |config| {
        let wanted = config.log.slow_requests;
        if wanted == threshold {
            return Ok(None);
        }
        requests.set_slow_threshold(wanted);
        threshold = wanted;
        let describe = |time: Duration| format!("threshold set to {}", humantime::format_duration(time));
        Ok(Some(wanted.map_or_else(|| "logging disabled".to_owned(), describe)))
    });
    ready(&node);
    supervisor.send(SupervisorEvent::Ready(node.handles.health.clone()));
    loop {
        let reload = runtime.block_on(async {
            tokio::select! {
                () = stop.wait(|| node.is_finished()) => false,
                _ = hangup.recv() => true,
            }
        });
        if !reload {
            break;
        }
        supervisor.send(SupervisorEvent::Reloading);
        let audit =
            |change: &str, outcome| node.handles.auditor.record_local(Action::new("config.reload", change), outcome);
        supervisor.send(SupervisorEvent::Reloaded(reloader.reload(audit)));
    }
    if !stop.has_arrived {
        return node.join();
    }
    supervisor.send(SupervisorEvent::Phase(NodePhase::Stopping));
    node.handles.readiness.start_drain();
    // A second signal ends the drain early.
    runtime.block_on(async { tokio::time::timeout(drain_time, stop.wait(|| node.is_finished())).await.unwrap_or(()) });
    node.stop();
    node.join()
}

/// Blocks until SIGTERM or Ctrl-C, or until `should_stop` returns `true`. It is polled every [`POLL_INTERVAL`].
///
/// Calls `ready` once a signal can no longer kill the process.
pub(crate) fn wait_for_stop(ready: impl FnOnce(), should_stop: impl FnMut() -> bool) -> Result<(), NodeError> {
    let runtime = runtime()?;
    let mut stop = StopSignals::listen(&runtime)?;
    ready();
    runtime.block_on(stop.wait(should_stop));
    Ok(())
}

/// Listeners for SIGTERM and SIGINT. A signal that arrives between waits is kept for the next wait.
#[derive(Debug)]
struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
    /// Whether a wait has ended because of a signal.
    has_arrived: bool,
}

impl StopSignals {
    fn listen(runtime: &Runtime) -> std::io::Result<Self> {
        let terminate = listen(runtime, SignalKind::terminate())?;
        Ok(Self { terminate, interrupt: listen(runtime, SignalKind::interrupt())?, has_arrived: false })
    }

    async fn wait(&mut self, mut should_stop: impl FnMut() -> bool) {
        let mut ticker = tokio::time::interval(POLL_INTERVAL);
        loop {
            tokio::select! {
                _ = self.terminate.recv() => break,
                _ = self.interrupt.recv() => break,
                _ = ticker.tick() => {
                    if should_stop() {
                        return;
                    }
                }
            }
        }
        self.has_arrived = true;
    }
}

pub(super) fn runtime() -> std::io::Result<Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

fn listen(runtime: &Runtime, kind: SignalKind) -> std::io::Result<Signal> {
    let _guard = runtime.enter();
    signal(kind)
}
