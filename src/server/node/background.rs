//! All background work of a node: each task, its thread, and what happens if it ends.
//!
//! The tasks of a request, of a connection and of a listener (its accept loop and the renewal of its certificate) are
//! not background work. They start and end with their owner.

use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use quorate_frontend::{spawn_permanent, spawn_restarting, spawn_transient};

use crate::api::thread::FrontEnds;
use crate::certificates::reload::CertReloader;
use crate::cluster::context::ControlContext;
use crate::cluster::{clock_skew, gossip, seeds};
use crate::control::{findings, rejoin, reserved_names};
use crate::health::{HealthCheck, HealthSources};
use crate::metrics::{activity, performance};
use crate::state::disk_space::watch_disk;
use crate::status::handles::NodeHandles;
use crate::{audit, quota};

/// The thread on which a task runs.
#[derive(Clone, Copy)]
enum Thread {
    Control,
    Http,
    /// The HTTP worker with the least load, for a task that could delay gossip or health checks.
    Worker,
}

/// A background task, with its supervision.
enum Task {
    /// A task that the node always needs. The process ends if it returns or panics.
    Permanent(BoxFuture<'static, ()>),
    /// A task that may return. The process ends if it panics.
    Transient(BoxFuture<'static, ()>),
    /// A permanent task that interprets clients' data, and starts again after a panic.
    Restarting(Box<dyn FnMut() -> BoxFuture<'static, ()> + Send>),
}

/// The means to start the background tasks. It must be used on the control thread.
pub(super) struct Background {
    handles: Arc<NodeHandles>,
    cx: ControlContext,
    front_ends: FrontEnds,
}

impl Background {
    pub(super) const fn new(handles: Arc<NodeHandles>, cx: ControlContext, front_ends: FrontEnds) -> Self {
        Self { handles, cx, front_ends }
    }

    /// Starts the tasks that may run before the shards do. Those that need a cluster wait for one.
    pub(super) fn start(&self, reloader: CertReloader) {
        let Self { handles, cx, front_ends } = self;
        self.spawn(Thread::Control, Task::Permanent(gossip::run(cx.clone()).boxed()));
        self.spawn(Thread::Control, Task::Permanent(clock_skew::run(cx.clone()).boxed()));
        self.spawn(Thread::Control, Task::Permanent(cx.accept_policy.rejections.clone().run().boxed()));

        let name = handles.local.config.name.clone();
        let task = reloader.run(handles.certificates.clone(), handles.auditor.clone(), name);
        self.spawn(Thread::Control, Task::Permanent(task.boxed()));

        let node = handles.clone();
        let task =
            async move { audit::writer::run(&node.auditor, node.backend.item_store_when_connected().await).await };
        self.spawn(Thread::Control, Task::Permanent(task.boxed()));

        let store = handles.backend.item_store();
        let task = quota::run(handles.quotas.clone(), handles.cluster.clone(), handles.peers.clone(), store);
        self.spawn(Thread::Control, Task::Permanent(task.boxed()));

        let task = activity::run(handles.measurements.clone(), handles.inboxes.clone(), handles.local.clock);
        self.spawn(Thread::Control, Task::Permanent(task.boxed()));

        let storage = handles.disks.storage_stats.clone();
        let task = performance::run(handles.measurements.clone(), storage, cx.accept_policy.stats.clone());
        self.spawn(Thread::Control, Task::Permanent(task.boxed()));

        let measurements = handles.measurements.clone();
        self.spawn(Thread::Http, Task::Permanent(async move { measurements.process.run().await }.boxed()));

        let task =
            self.restarting(
                |node, _| async move { node.backups.run(node.backend.item_store_when_connected().await).await },
            );
        self.spawn(Thread::Control, task);

        let task = self.restarting(|node, _| {
            quota::run_measurements(node.backend.clone(), node.quotas.clone(), node.backend.item_store())
        });
        self.spawn(Thread::Worker, task);

        self.spawn(Thread::Worker, self.restarting(|node, cx| reserved_names::run(cx, node.backend.clone())));
        self.spawn(Thread::Worker, self.restarting(findings::run));

        let dynamodb = front_ends.dynamodb.clone();
        self.spawn(Thread::Worker, self.restarting(move |_, _| dynamodb.clone().run_sweeper()));

        let s3 = front_ends.s3.clone();
        self.spawn(Thread::Worker, self.restarting(move |_, _| s3.clone().run_jobs()));
    }

    /// Starts the tasks that must wait until a member has loaded its cluster from the store and started its shards.
    pub(super) fn start_after_resume(&self) {
        let Self { handles, cx, .. } = self;
        self.spawn(Thread::Control, Task::Transient(rejoin::run(cx.clone(), handles.readiness.clone()).boxed()));

        let former = seeds::former_addresses(&handles.cluster);
        self.spawn(Thread::Control, Task::Permanent(seeds::search(cx.clone(), former).boxed()));
        self.spawn(Thread::Control, Task::Permanent(seeds::send_addresses(cx.clone()).boxed()));

        let disks = handles.disks.clone();
        self.spawn(Thread::Control, Task::Permanent(watch_disk(move || disks.poll_disk_space()).boxed()));

        let disks = handles.disks.clone();
        self.spawn(Thread::Control, Task::Permanent(watch_disk(move || disks.poll_chunk_space()).boxed()));
    }

    fn restarting<F: Future<Output = ()> + Send + 'static>(
        &self,
        start: impl Fn(Arc<NodeHandles>, ControlContext) -> F + Send + 'static,
    ) -> Task {
        let handles = self.handles.clone();
        let cx = self.cx.clone();
        Task::Restarting(Box::new(move || start(handles.clone(), cx.clone()).boxed()))
    }

    /// Starts a task. If it is lost, the log names the line of the caller.
    #[track_caller]
    fn spawn(&self, thread: Thread, task: Task) {
        let runtime = match thread {
            Thread::Control => tokio::runtime::Handle::current(),
            Thread::Http => self.front_ends.http_thread.clone(),
            Thread::Worker => self.front_ends.workers.least_loaded().runtime().clone(),
        };
        let _guard = runtime.enter();
        match task {
            Task::Permanent(task) => drop(spawn_permanent(task)),
            Task::Transient(task) => spawn_transient(task),
            Task::Restarting(start) => spawn_restarting(start),
        }
    }
}

/// Starts the health check, which runs until the returned sender is dropped. It has a thread of its own, because it
/// must notice a stall of any runtime.
pub(super) fn start_health_check(handles: &Arc<NodeHandles>) -> std::io::Result<std::sync::mpsc::Sender<()>> {
    let node = handles.clone();
    HealthCheck::start(HealthSources {
        local: handles.local.clone(),
        inboxes: handles.inboxes.clone(),
        peers: handles.peers.clone(),
        disks: handles.disks.clone(),
        health: handles.health.clone(),
        moves: Box::new(move || node.moves()),
    })
}
