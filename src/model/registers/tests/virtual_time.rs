//! A paused clock that jumps to the next timer whenever all tasks are idle.
//!
//! Tokio's own needs its `test-util` feature, which Cargo would unify into the binary under test. Every crate that
//! depends on tokio would then be compiled twice.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

thread_local! {
    static NOW: Cell<Instant> = Cell::new(Instant::now());
    static TIMERS: RefCell<BTreeMap<Instant, Vec<oneshot::Sender<()>>>> = RefCell::default();
}

pub(crate) fn now() -> Instant {
    NOW.get()
}

pub(crate) async fn sleep_until(end: Instant) {
    if now() < end {
        let (timer, fired) = oneshot::channel();
        TIMERS.with_borrow_mut(|timers| timers.entry(end).or_default().push(timer));
        fired.await.unwrap();
    }
}

pub(super) async fn sleep_ms(millis: u64) {
    sleep_until(now() + Duration::from_millis(millis)).await;
}

/// Runs `test` to completion. Panics if that takes ten virtual minutes.
pub(super) fn run<T: Send + 'static>(test: impl Future<Output = T> + Send + 'static) -> T {
    let advance = || {
        while let Some((end, timers)) = TIMERS.with_borrow_mut(BTreeMap::pop_first) {
            if timers.into_iter().filter_map(|timer| timer.send(()).ok()).count() > 0 {
                return NOW.set(end);
            }
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread().on_thread_park(advance).build().unwrap();
    // The runtime parks even if the future of `block_on` is ready, so the test must be a task.
    let task = runtime.spawn(async {
        tokio::select! {
            biased;
            () = sleep_ms(600_000) => panic!("the test is stuck"),
            result = test => result,
        }
    });
    runtime.block_on(task).unwrap()
}
