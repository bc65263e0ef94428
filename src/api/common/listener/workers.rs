//! The worker threads, which serve the data requests of all listeners.
//!
//! Each worker has a single-threaded runtime, and a connection stays on one worker. A request therefore costs the same
//! however many workers there are, which is not true of a work-stealing runtime.

use std::io;
use std::num::NonZeroUsize;
use std::pin::Pin;
use std::sync::Arc;
use std::thread::JoinHandle;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use crate::poll_counter::{PollCounter, counted};

/// The owner of the worker threads. Dropping it cancels their tasks and waits for the threads to exit.
#[derive(Debug)]
pub struct WorkerThreads {
    workers: Workers,
    counters: Vec<PollCounter>,
    threads: Vec<(oneshot::Sender<()>, JoinHandle<()>)>,
}

/// A handle that runs tasks on the [`WorkerThreads`].
#[derive(Debug, Clone)]
pub struct Workers(Arc<[Arc<Handle>]>);

/// A worker that was chosen for one task. The reference count of its handle measures its load.
#[derive(Debug)]
pub struct Worker(Arc<Handle>);

impl WorkerThreads {
    /// Starts `count` threads.
    pub fn start(count: NonZeroUsize) -> io::Result<Self> {
        let mut handles = Vec::new();
        let mut threads = Vec::new();
        let counters: Vec<_> = (0..count.get()).map(|_| PollCounter::default()).collect();
        for (number, counter) in counters.iter().cloned().enumerate() {
            let runtime = Builder::new_current_thread().enable_all().build()?;
            handles.push(Arc::new(runtime.handle().clone()));
            let (stop_tx, stop_rx) = oneshot::channel();
            let builder = std::thread::Builder::new().name(format!("http-{number}"));
            threads.push((stop_tx, builder.spawn(move || counter.block_on(&runtime, stop_rx).unwrap_or_default())?));
        }
        Ok(Self { workers: Workers(handles.into()), counters, threads })
    }

    /// Returns the counter of each thread.
    #[must_use]
    pub fn poll_counters(&self) -> &[PollCounter] {
        &self.counters
    }

    /// Returns a handle to the threads.
    #[must_use]
    pub fn workers(&self) -> Workers {
        self.workers.clone()
    }
}

impl Drop for WorkerThreads {
    fn drop(&mut self) {
        for (stop_tx, thread) in self.threads.drain(..) {
            drop(stop_tx);
            // The runtime catches the panics of tasks.
            drop(thread.join());
        }
    }
}

impl Workers {
    /// Returns the worker with the fewest connections.
    #[must_use]
    pub fn least_loaded(&self) -> Worker {
        let handle = self.0.iter().min_by_key(|handle| Arc::strong_count(handle));
        Worker(handle.expect("there is at least one worker").clone())
    }
}

impl Worker {
    /// Returns the worker's runtime.
    #[must_use]
    pub fn runtime(&self) -> &Handle {
        &self.0
    }

    /// Runs `task` on the worker, and cancels it if the returned future is dropped. Returns `None` if the worker has
    /// stopped. A panic of the task continues in the caller.
    pub(super) async fn run<T: Send + 'static>(
        self,
        task: Pin<Box<impl Future<Output = T> + Send + ?Sized + 'static>>,
    ) -> Option<T> {
        let mut tasks = JoinSet::new();
        tasks.spawn_on(counted(task), &self.0);
        match tasks.join_next().await? {
            Ok(output) => Some(output),
            Err(error) => std::panic::resume_unwind(error.try_into_panic().ok()?),
        }
    }
}

/// A stream whose socket can move to another runtime.
pub(super) trait MovableStream {
    /// Registers the socket with the current runtime instead of the one that accepted it, and waits until that
    /// runtime knows it to be writable. Otherwise, hyper would discard its response to a malformed request.
    fn register_here(&mut self) -> impl Future<Output = io::Result<()>> + Send;
}

impl MovableStream for tokio::net::TcpStream {
    async fn register_here(&mut self) -> io::Result<()> {
        // A TLS stream lends its socket but does not give it up, so the socket is replaced with a duplicate.
        *self = Self::from_std(socket2::SockRef::from(&*self).try_clone()?.into())?;
        self.writable().await
    }
}

impl MovableStream for tokio::net::UnixStream {
    async fn register_here(&mut self) -> io::Result<()> {
        *self = Self::from_std(std::os::fd::AsFd::as_fd(self).try_clone_to_owned()?.into())?;
        self.writable().await
    }
}

impl MovableStream for tokio_rustls::server::TlsStream<tokio::net::TcpStream> {
    async fn register_here(&mut self) -> io::Result<()> {
        self.get_mut().0.register_here().await
    }
}
