//! `quorate server`: one node until it is told to stop.

use std::time::Duration;

use tokio::runtime::Runtime;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::reload::ConfigReloader;
use super::{Node, NodeError, NodeOptions};
use crate::systemd::supervisor::Supervisor;

/// Between two looks whether a node has ended by itself.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Starts a node, calls `ready` when it runs, and returns after SIGTERM or Ctrl-C, or when the node ends by itself.
/// SIGHUP reloads; who started the process with a `NOTIFY_SOCKET` is told of all of it.
pub fn run(options: NodeOptions, mut reloader: ConfigReloader, ready: impl FnOnce(&Node)) -> Result<(), NodeError> {
    let supervisor = Supervisor::from_env()?;
    let options = NodeOptions { phase_reporter: supervisor.phase_reporter(), ..options };
    let result = run_supervised(options, &mut reloader, ready, &supervisor);
    if let Err(error) = &result {
        supervisor.failed(error);
    }
    supervisor.shutdown();
    result
}

fn run_supervised(
    options: NodeOptions,
    reloader: &mut ConfigReloader,
    ready: impl FnOnce(&Node),
    supervisor: &Supervisor,
) -> Result<(), NodeError> {
    let runtime = runtime()?;
    // From here on a SIGHUP does not end the process; one that comes during the start is carried out after it. SIGTERM
    // ends a start at once: nothing is acknowledged yet, and what it writes may be cut off anywhere.
    let mut hangup = listen(&runtime, SignalKind::hangup())?;
    let (data_dir, slow_requests) = (options.config.data_dir.clone(), options.config.log.slow_requests);
    let node = Node::start(options)?;
    let mut stop = StopSignals::listen(&runtime)?;
    let cert_reload = node.cert_reload();
    // It says itself what came of it: the files are read on a thread of their own.
    reloader.subscribe("certificates", &[], move |_| {
        cert_reload.trigger();
        Ok(None)
    });
    let (mut threshold, set_threshold) = (slow_requests, node.slow_log_setter());
    reloader.subscribe("slow requests", &["log.slow_requests"], move |config| {
        let wanted = config.log.slow_requests;
        if wanted == threshold {
            return Ok(None);
        }
        set_threshold(wanted);
        threshold = wanted;
        let describe = |time: Duration| format!("noted from {} on", humantime::format_duration(time));
        Ok(Some(wanted.map_or_else(|| "not noted any more".to_owned(), describe)))
    });
    ready(&node);
    supervisor.ready(|| node.health_check(&data_dir))?;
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
        supervisor.reloading();
        supervisor.reloaded(reloader.reload());
    }
    supervisor.stopping();
    node.stop();
    node.join()
}

/// Returns when a signal says to stop, or this does, which is asked five times a second.
pub(crate) fn wait_for_stop(should_stop: impl FnMut() -> bool) -> Result<(), NodeError> {
    let runtime = runtime()?;
    let mut stop = StopSignals::listen(&runtime)?;
    runtime.block_on(stop.wait(should_stop));
    Ok(())
}

/// SIGTERM and Ctrl-C. One that comes while nobody waits is there for the next who does.
struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl StopSignals {
    fn listen(runtime: &Runtime) -> std::io::Result<Self> {
        let terminate = listen(runtime, SignalKind::terminate())?;
        Ok(Self { terminate, interrupt: listen(runtime, SignalKind::interrupt())? })
    }

    async fn wait(&mut self, mut should_stop: impl FnMut() -> bool) {
        let mut ticker = tokio::time::interval(POLL_INTERVAL);
        loop {
            tokio::select! {
                _ = self.terminate.recv() => return,
                _ = self.interrupt.recv() => return,
                _ = ticker.tick() => {
                    if should_stop() {
                        return;
                    }
                }
            }
        }
    }
}

fn runtime() -> std::io::Result<Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

fn listen(runtime: &Runtime, kind: SignalKind) -> std::io::Result<Signal> {
    let _guard = runtime.enter();
    signal(kind)
}
