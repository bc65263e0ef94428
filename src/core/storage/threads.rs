//! The handle of a background thread, and the locking of state that the storage threads share.

use std::sync::mpsc::{self, Receiver};
use std::thread::{self, JoinHandle};
use std::{fmt, io};

/// A function that tells a thread to return.
type StopSignal = Box<dyn FnOnce() + Send + Sync>;

/// A handle to a background thread. Dropping it stops the thread.
pub(crate) struct StorageThread(Option<(StopSignal, JoinHandle<()>)>);

impl StorageThread {
    /// Starts a thread that returns from `run` after `stop` has been called.
    pub(crate) fn spawn(
        name: &str,
        run: impl FnOnce() + Send + 'static,
        stop: impl FnOnce() + Send + Sync + 'static,
    ) -> io::Result<Self> {
        Ok(Self(Some((Box::new(stop), thread::Builder::new().name(name.to_owned()).spawn(run)?))))
    }

    /// Starts a thread that returns from `run` once the channel is disconnected.
    pub(crate) fn with_channel(name: &str, run: impl FnOnce(&Receiver<()>) + Send + 'static) -> io::Result<Self> {
        let (running, stopped) = mpsc::channel();
        Self::spawn(name, move || run(&stopped), move || drop(running))
    }

    /// Tells the thread to stop, wakes it if it is parked, and waits for it.
    pub(crate) fn stop(&mut self) {
        if let Some((stop, handle)) = self.0.take() {
            stop();
            handle.thread().unpark();
            handle.join().expect("storage thread panicked");
        }
    }
}

impl Drop for StorageThread {
    fn drop(&mut self) {
        self.stop();
    }
}

impl fmt::Debug for StorageThread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StorageThread")
    }
}
