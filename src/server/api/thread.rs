//! The thread that serves the HTTP and S3 APIs. It is separate from the control thread so that API load cannot delay
//! replies to the failure detector's probes.

use std::io;
use std::time::Duration;

use quorate_http::Listeners;
use tokio::sync::{oneshot, watch};

use super::backend::NodeBackend;
use crate::shard::driver::STOP_TIMEOUT;

/// Maximum time to wait for the HTTP thread to stop: slightly more than its own timeout for draining requests.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(STOP_TIMEOUT.as_secs() + 1);

/// A handle to the thread that serves the HTTP and S3 APIs.
#[derive(Debug)]
pub(crate) struct HttpThread {
    stop: watch::Sender<bool>,
    done_rx: oneshot::Receiver<()>,
}

impl HttpThread {
    /// Spawns the thread that serves `listeners`, samples process metrics and runs object GC.
    pub(crate) fn start(listeners: Listeners, backend: NodeBackend) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (stop, stopped) = watch::channel(false);
        let (done_tx, done_rx) = oneshot::channel::<()>();
        std::thread::Builder::new().name("http".to_owned()).spawn(move || {
            runtime.block_on(async {
                let sampler = backend.clone();
                tokio::spawn(async move { sampler.sample_process().await });
                let usage = backend.clone();
                tokio::spawn(async move { usage.run_bucket_usage().await });
                let gc = backend.clone();
                tokio::spawn(async move { gc.run_object_gc().await });
                match listeners.serve(backend, stopped).await {
                    Ok(aborted) => tracing::debug!(aborted, "the HTTP server stopped"),
                    Err(error) => tracing::error!(%error, "the HTTP server stopped unexpectedly"),
                }
            });
            drop(runtime);
            // Dropping the sender wakes `shutdown`. This also happens if the thread panics.
            drop(done_tx);
        })?;
        Ok(Self { stop, done_rx })
    }

    /// Closes the listeners and waits up to [`SHUTDOWN_TIMEOUT`] for requests in progress.
    pub(crate) async fn shutdown(self) {
        self.stop.send_replace(true);
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, self.done_rx).await.is_err() {
            tracing::warn!("timed out waiting for the HTTP server to stop; continuing the shutdown");
        }
    }
}
