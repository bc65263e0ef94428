//! Spawning of tasks behind a trait object.

use futures_util::future::BoxFuture;
use tokio::task::JoinHandle;

/// Starts `task` on the current runtime, like [`tokio::spawn`] but with one more allocation.
///
/// Tokio compiles its task harness for each type of future and each of its schedulers. These tasks all share one type.
pub fn spawn(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    spawn_boxed(Box::pin(task))
}

fn spawn_boxed(task: BoxFuture<'static, ()>) -> JoinHandle<()> {
    tokio::spawn(task)
}
