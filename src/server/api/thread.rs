//! The HTTP door's thread. Whatever is asked there, and however often: the control thread has its time for itself, and
//! goes on telling the other members that this node lives.

use std::io;
use std::time::Duration;

use quorate_http::Listeners;
use tokio::sync::{oneshot, watch};

use super::backend::NodeDoor;
use crate::shard::driver::STOP_WITHIN;

/// The door finishes its requests within a bound of its own; past this nobody waits for it.
const ENDED_WITHIN: Duration = Duration::from_secs(STOP_WITHIN.as_secs() + 1);

/// The thread, until it is told to end.
#[derive(Debug)]
pub(crate) struct DoorThread {
    stop: watch::Sender<bool>,
    ended: oneshot::Receiver<()>,
}

impl DoorThread {
    /// Serves the node to whoever comes to these listeners.
    pub(crate) fn start(listeners: Listeners, door: NodeDoor) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (stop, stopped) = watch::channel(false);
        let (tell, ended) = oneshot::channel::<()>();
        std::thread::Builder::new().name("http".to_owned()).spawn(move || {
            runtime.block_on(async {
                let sampled = door.clone();
                tokio::spawn(async move { sampled.sample_process().await });
                let swept = door.clone();
                tokio::spawn(async move { swept.sweep().await });
                match listeners.serve(door, stopped).await {
                    Ok(cut_off) => tracing::debug!(cut_off, "the HTTP door is closed"),
                    Err(error) => tracing::error!(%error, "the HTTP door has closed by itself"),
                }
            });
            drop(runtime);
            // Also where the thread panics: whoever waits hears that the sender is gone.
            drop(tell);
        })?;
        Ok(Self { stop, ended })
    }

    /// Closes the door, and waits for the end of what is under way.
    pub(crate) async fn end(self) {
        self.stop.send_replace(true);
        if tokio::time::timeout(ENDED_WITHIN, self.ended).await.is_err() {
            tracing::warn!("the HTTP door takes too long to close; the node ends without it");
        }
    }
}
