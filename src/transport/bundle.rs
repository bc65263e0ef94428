//! Several futures of one type in one task, each polled only when it was awakened itself.
//!
//! A session has a reader and a writer for each lane, and they come and go. As tasks of their own they would need
//! `spawn` on one kind of runtime and `spawn_local` on the other; polled all together at every wake, each wake would
//! lock the connection eight times. So every part gets a waker of its own, which notes the part and passes on the wake.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

/// The parts that are not finished.
pub(crate) struct FutureSet<F> {
    entries: Vec<FutureEntry<F>>,
    /// The task that polls the bundle, once it has.
    task: Option<Waker>,
}

struct FutureEntry<F> {
    future: Pin<Box<F>>,
    wake_flag: Arc<WakeFlag>,
    waker: Waker,
}

/// A part's waker.
struct WakeFlag {
    woken: AtomicBool,
    task: Waker,
}

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.woken.swap(true, Ordering::AcqRel) {
            self.task.wake_by_ref();
        }
    }
}

impl<F: Future> FutureSet<F> {
    pub(crate) const fn new() -> Self {
        Self { entries: Vec::new(), task: None }
    }

    /// Adds a part; it is polled for the first time when the bundle is polled next.
    pub(crate) fn push(&mut self, future: F) {
        let task = self.task.clone().unwrap_or_else(|| Waker::noop().clone());
        self.entries.push(FutureEntry::new(Box::pin(future), task));
    }

    /// What the next part to finish returns. An empty bundle never finishes.
    pub(crate) async fn next(&mut self) -> F::Output {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<F::Output> {
        self.register_waker(cx.waker());
        for index in 0..self.entries.len() {
            let Some(entry) = self.entries.get_mut(index) else { break };
            if !entry.wake_flag.woken.swap(false, Ordering::AcqRel) {
                continue;
            }
            let polled = entry.future.as_mut().poll(&mut Context::from_waker(&entry.waker));
            if let Poll::Ready(output) = polled {
                // Whoever awaits `next` calls it again; the parts behind this one have kept their rung bells.
                self.entries.swap_remove(index);
                return Poll::Ready(output);
            }
        }
        Poll::Pending
    }

    /// Makes the bells wake the task that polls now. A task's waker stays the same, so this happens once.
    fn register_waker(&mut self, task: &Waker) {
        if self.task.as_ref().is_some_and(|current| current.will_wake(task)) {
            return;
        }
        self.task = Some(task.clone());
        for entry in &mut self.entries {
            let wake_flag = Arc::new(WakeFlag { woken: AtomicBool::new(true), task: task.clone() });
            entry.waker = Waker::from(wake_flag.clone());
            entry.wake_flag = wake_flag;
        }
    }
}

impl<F: Future> FutureEntry<F> {
    fn new(future: Pin<Box<F>>, task: Waker) -> Self {
        // Rung from the start: that is its first poll.
        let wake_flag = Arc::new(WakeFlag { woken: AtomicBool::new(true), task });
        Self { future, waker: Waker::from(wake_flag.clone()), wake_flag }
    }
}
