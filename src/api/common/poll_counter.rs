//! Counts the polls of an API thread, from which the server's health check tells a hung thread from a busy one.
//!
//! A heartbeat alone would not do, because it waits behind the other tasks of an overloaded thread.

use std::cell::OnceCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::runtime::Runtime;

/// The interval at which the counter of an idle thread advances.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

thread_local! {
    static CURRENT: OnceCell<PollCounter> = const { OnceCell::new() };
}

/// A counter that advances for as long as one thread polls its tasks. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct PollCounter(Arc<AtomicU64>);

impl PollCounter {
    /// Returns the current count.
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Runs `future` and the tasks of the single-threaded `runtime` on this thread, and counts their polls.
    pub fn block_on<T>(self, runtime: &Runtime, future: impl Future<Output = T>) -> T {
        CURRENT.with(|current| current.set(self)).expect("a thread has one counter");
        let heartbeat = Box::pin(async {
            loop {
                tokio::time::sleep(HEARTBEAT_INTERVAL).await;
            }
        });
        runtime.block_on(async {
            tokio::select! {
                output = future => output,
                never = counted(heartbeat) => never,
            }
        })
    }
}

/// Adds each poll of `task` to the counter of the thread that runs it, if that has one.
pub(crate) fn counted<F: Future + ?Sized>(mut task: Pin<Box<F>>) -> impl Future<Output = F::Output> {
    poll_fn(move |cx| {
        CURRENT.with(|current| {
            if let Some(counter) = current.get() {
                counter.0.fetch_add(1, Ordering::Relaxed);
            }
        });
        task.as_mut().poll(cx)
    })
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;

    #[test]
    fn counter_advances_with_each_task_of_a_long_queue() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let counter = PollCounter::default();
        let (count_tx, counts) = std::sync::mpsc::channel();
        let spawn = |_| {
            let counter = counter.clone();
            let count_tx = count_tx.clone();
            crate::spawn(async move { count_tx.send(counter.get()).unwrap() })
        };
        counter.clone().block_on(&runtime, async { join_all((0..100).map(spawn)).await });
        assert!(counts.try_iter().is_sorted_by(|earlier, later| earlier < later));
    }
}
