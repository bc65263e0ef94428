//! A background thread that loads a node until it is dropped.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::wait_for;

pub(crate) struct Flood {
    stop: Arc<AtomicBool>,
    count: Arc<AtomicUsize>,
    thread: Option<JoinHandle<()>>,
}

impl Flood {
    /// Calls `round` once per `interval`. It returns a number of packets or responses, which the flood adds up.
    pub(crate) fn start(interval: Duration, mut round: impl FnMut() -> usize + Send + 'static) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let count = Arc::new(AtomicUsize::new(0));
        let is_stopped = stop.clone();
        let total = count.clone();
        let thread = std::thread::spawn(move || {
            while !is_stopped.load(Ordering::Relaxed) {
                let started = Instant::now();
                total.fetch_add(round(), Ordering::Relaxed);
                // This sleep sets the send rate; it is not used for synchronization.
                std::thread::sleep(interval.saturating_sub(started.elapsed()));
            }
        });
        Self { stop, count, thread: Some(thread) }
    }

    /// Returns the sum of all rounds so far.
    pub(crate) fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    /// Stops the thread, and asserts that no round has panicked.
    pub(crate) fn stop(mut self) {
        self.stop.store(true, Ordering::Relaxed);
        assert!(self.thread.take().is_some_and(|thread| thread.join().is_ok()), "the flood thread panicked");
    }

    pub(crate) fn wait_for_count(&self, minimum: usize) {
        wait_for("the flood makes progress", || {
            let count = self.count();
            if count >= minimum { Ok(()) } else { Err(format!("{count} of {minimum}")) }
        });
    }
}

impl Drop for Flood {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(Err(_)) = self.thread.take().map(JoinHandle::join) {
            eprintln!("the flood thread panicked");
        }
    }
}

/// Sets the flag that stops scoped workers, even if the test panics.
pub(crate) struct StopOnDrop<'a>(pub(crate) &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
