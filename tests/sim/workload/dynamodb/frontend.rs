//! The DynamoDB API of one simulated node: the production code of `quorate_dynamodb`, without HTTP.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Wake as _, Waker};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use parking_lot::Mutex;
use quorate_dynamodb::sweeper::Sweeper;
use quorate_dynamodb::tables::TableName;
use quorate_dynamodb::{Database, Error, Invocation, Requester};
use quorate_model::item_store::ItemStore as _;
use quorate_protocol::access::AccessLevel;
use quorate_protocol::replica::ScanOrder;
use quorate_protocol::types::WallTime;
use quorate_protocol::view::View;
use serde_json::Value;

use super::Task;
use super::client::Shared;
use crate::bugs::SimBug;
use crate::cluster::{RunPhase, SimCluster};
use crate::node::SimNode;
use crate::rng::SimRng;
use crate::workload::item_store::{SimItemStore, WakeFlag};

/// The work that a client asks of a node.
pub(super) type Job = Box<dyn FnOnce(Arc<Database>, SimItemStore) -> Call>;

type Call = LocalBoxFuture<'static, Result<Value, Error>>;

/// A request and its response. The client and the node each hold it until they close the connection.
#[derive(Default)]
pub(super) struct Connection {
    pub(super) job: Cell<Option<Job>>,
    pub(super) response: Cell<Option<Result<Value, Error>>>,
    /// Whether the connection broke while the node kept running.
    pub(super) is_canceled: Cell<bool>,
}

impl Connection {
    /// Returns whether the other side has let go.
    pub(super) fn is_closed(self: &Rc<Self>) -> bool {
        Rc::strong_count(self) == 1
    }
}

/// A caller that has every grant, with the invocation of its request.
pub(crate) struct Administrator(pub(crate) Option<Invocation>);

impl Requester for Administrator {
    fn authorize(&self, _: &TableName, _: AccessLevel) -> Result<(), Error> {
        Ok(())
    }

    fn may_read(&self, _: &TableName) -> bool {
        true
    }

    fn principal(&self) -> String {
        "administrator".to_owned()
    }

    fn endpoint(&self) -> &'static str {
        "localhost"
    }

    fn invocation(&self) -> Option<Invocation> {
        self.0
    }
}

/// The state and the tasks of the API in one process. They end with that process.
pub(super) struct Frontend {
    pub(super) incarnation: u32,
    pub(super) store: SimItemStore,
    database: Arc<Database>,
    /// The milliseconds by which the wall clock of `store` is ahead of the node's.
    clock_error_ms: u64,
    /// The node's view of the cluster.
    view: Arc<Mutex<Arc<View>>>,
    calls: Vec<(Rc<Connection>, Call)>,
    tasks: Vec<Task>,
    is_woken: Arc<WakeFlag>,
}

impl Frontend {
    pub(super) fn new(sim: &SimCluster, index: u16, rng: &mut SimRng, shared: Rc<RefCell<Shared>>) -> Self {
        let node = &sim.nodes[usize::from(index)];
        let database = Database::new("us-east-1", "000000000000");
        if let Some(SimBug::DynamoDb(bug)) = sim.options.bug {
            database.inject_bug(bug);
        }
        let store = SimItemStore::new(rng.next_u64());
        store.state().scan_order = Some(ScanOrder::of(&node.view.layout));
        let view = Arc::new(Mutex::new(node.view.clone()));
        let options = &sim.options.load.dynamodb;
        if options.changes.shards > 0 {
            database.set_stream_limits(Duration::from_millis(options.changes.retention_ms), options.changes.shards);
        }
        if let Some(bytes_max) = options.changes.stream_bytes_max {
            database.stream_sizes.set_limit(move |_| bytes_max);
        }
        let interval = Duration::from_millis(options.sweep_ms);
        let clock_error_ms = if index == 0 && sim.phase == RunPhase::Load { options.changes.wrong_clock_ms } else { 0 };
        let clock = store.clone();
        // The server corrects a wrong clock by those of the other members.
        let agreed_time = move || Some(WallTime::from_millis(clock.now().as_millis() - clock_error_ms));
        let sweeper = Sweeper::new(database.clone(), &store).with_speed(options.sweep_speed).with_clock(agreed_time);
        let sweeper = if options.changes.late_index_ms.is_some() { sweeper } else { sweeper.without_write_wait() };
        let latest = view.clone();
        // Two nodes sweep each table, as they do while they disagree on which owners are up.
        let sweeper = sweeper.with_rank(move |owners| {
            let rank = owners.rank(&latest.lock(), |_| true)?;
            (rank < 2).then_some(0)
        });
        let tasks = vec![sweep(sweeper, store.clone(), interval, shared).boxed_local()];
        let is_woken = WakeFlag::new();
        Self {
            incarnation: node.incarnation,
            store,
            database,
            clock_error_ms,
            view,
            calls: Vec::new(),
            tasks,
            is_woken,
        }
    }

    pub(super) fn accept(&mut self, connection: Rc<Connection>) {
        let job = connection.job.take().expect("a connection is accepted once");
        self.calls.push((connection, job(self.database.clone(), self.store.clone())));
        self.is_woken.wake_by_ref();
    }

    /// Breaks a random connection, which cancels its request.
    pub(super) fn cancel_request(&mut self, rng: &mut SimRng) {
        if !self.calls.is_empty() {
            self.calls.remove(rng.index(self.calls.len())).0.is_canceled.set(true);
        }
    }

    /// Polls all tasks in a fixed order until none can continue.
    pub(super) fn poll(&mut self, node: &SimNode, now: u64) {
        let clocks = node.clocks(now);
        self.store.set_time(clocks.instant, WallTime::from_millis(clocks.wall_time.as_millis() + self.clock_error_ms));
        self.view.lock().clone_from(&node.view);
        self.store.state().formats = node.view.formats;
        // The HTTP server cancels the request of a client that has left.
        self.calls.retain(|(connection, _)| !connection.is_closed());
        let waker = Waker::from(self.is_woken.clone());
        let mut context = Context::from_waker(&waker);
        loop {
            let spawned = std::mem::take(&mut self.store.state().spawned);
            if !self.is_woken.take() && spawned.is_empty() {
                return;
            }
            self.tasks.extend(spawned.into_iter().map(|task| -> Task { task }));
            self.tasks.retain_mut(|task| task.poll_unpin(&mut context).is_pending());
            self.calls.retain_mut(|(connection, call)| {
                call.poll_unpin(&mut context).map(|response| connection.response.set(Some(response))).is_pending()
            });
        }
    }
}

/// Runs the sweeper of a node forever. Only the pauses between its rounds are shorter than in the server.
async fn sweep(
    mut sweeper: Sweeper<SimItemStore>,
    store: SimItemStore,
    interval: Duration,
    shared: Rc<RefCell<Shared>>,
) {
    loop {
        store.sleep(interval).await;
        let stats = sweeper.run_round().await;
        shared.borrow_mut().stats.purged_items += stats.purged_items;
    }
}
