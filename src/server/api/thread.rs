//! The HTTP door's thread. Whatever is asked there, and however often: the control thread has its time for itself, and
//! goes on telling the other members that this node lives.

use std::io;
use std::time::Duration;

use quorate_http::Listeners;
use tokio::sync::{oneshot, watch};

use super::backend::NodeBackend;
use crate::shard::driver::STOP_TIMEOUT;

/// The door finishes its requests within a bound of its own; past this nobody waits for it.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(STOP_TIMEOUT.as_secs() + 1);

/// The thread, until it is told to end.
#[derive(Debug)]
pub(crate) struct HttpThread {
    stop: watch::Sender<bool>,
    done_rx: oneshot::Receiver<()>,
}

impl HttpThread {
    /// Serves the node to whoever comes to these listeners.
    pub(crate) fn start(listeners: Listeners, backend: NodeBackend) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (stop, stopped) = watch::channel(false);
        let (done_tx, done_rx) = oneshot::channel::<()>();
        std::thread::Builder::new().name("http".to_owned()).spawn(move || {
            runtime.block_on(async {
                let sampler = backend.clone();
                tokio::spawn(async move { sampler.sample_process().await });
                let gc = backend.clone();
                tokio::spawn(async move { gc.run_object_gc().await });
                match listeners.serve(backend, stopped).await {
                    Ok(cut_off) => tracing::debug!(cut_off, "the HTTP door is closed"),
                    Err(error) => tracing::error!(%error, "the HTTP door has closed by itself"),
                }
            });
            drop(runtime);
            // Also where the thread panics: whoever waits hears that the sender is gone.
            drop(done_tx);
        })?;
        Ok(Self { stop, done_rx })
    }

    /// Closes the door, and waits for the end of what is under way.
    pub(crate) async fn shutdown(self) {
        self.stop.send_replace(true);
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, self.done_rx).await.is_err() {
            tracing::warn!("the HTTP door takes too long to close; the node ends without it");
        }
    }
}
