//! Spawning of tasks behind a trait object, and their supervision. "Permanent" and "transient" are Erlang's terms.

use std::panic::{AssertUnwindSafe, Location, panic_any};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::task::JoinHandle;

use crate::poll_counter::counted;

/// The delay before a task starts again, which keeps a repeated panic from flooding the log.
const RESTART_DELAY: Duration = Duration::from_secs(10);

/// The panic payload that makes a node's panic hook end the process.
#[derive(Debug, thiserror::Error)]
#[error("the task that was started at {0} has ended")]
pub struct LostTask(&'static Location<'static>);

impl LostTask {
    #[expect(clippy::panic, reason = "only the panic hook can flush the log and end the process")]
    fn report(self) {
        panic_any(self);
    }
}

/// Starts `task` on the current runtime, like [`tokio::spawn`] but with one more allocation.
///
/// Tokio compiles its task harness for each type of future and each of its schedulers. These tasks all share one type.
pub fn spawn(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    spawn_boxed(Box::pin(task))
}

/// Starts a task that the node always needs. The process ends if it returns or panics, but not if it is canceled.
#[track_caller]
pub fn spawn_permanent(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    let lost = LostTask(Location::caller());
    let task = catch_panic(Box::pin(task));
    spawn(async move {
        drop(task.await);
        lost.report();
    })
}

/// Starts a task that the node needs until it returns. The process ends if it panics.
#[track_caller]
pub fn spawn_transient(task: impl Future<Output = ()> + Send + 'static) {
    let lost = LostTask(Location::caller());
    let task = catch_panic(Box::pin(task));
    spawn(async move {
        if task.await.is_err() {
            lost.report();
        }
    });
}

/// Starts a permanent task that interprets clients' data, and starts it again after a panic. Otherwise, one stored
/// value could stop every node in turn, and again after each restart.
#[track_caller]
pub fn spawn_restarting<F: Future<Output = ()> + Send + 'static>(mut start: impl FnMut() -> F + Send + 'static) {
    spawn_permanent(async move {
        while catch_panic(Box::pin(start())).await.is_err() {
            tokio::time::sleep(RESTART_DELAY).await;
        }
    });
}

async fn catch_panic(task: BoxFuture<'static, ()>) -> std::thread::Result<()> {
    AssertUnwindSafe(task).catch_unwind().await
}

fn spawn_boxed(task: BoxFuture<'static, ()>) -> JoinHandle<()> {
    tokio::spawn(counted(task))
}
