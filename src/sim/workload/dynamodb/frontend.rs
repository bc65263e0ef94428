//! The DynamoDB API of one simulated node: the production code of `quorate_dynamodb`, without HTTP.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Wake as _, Waker};

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use quorate_dynamodb::sweeper::Sweeper;
use quorate_dynamodb::tables::TableName;
use quorate_dynamodb::{Database, Error, Operation, Requester, Session};
use quorate_model::item_store::ItemStore as _;
use quorate_protocol::access::AccessLevel;
use quorate_protocol::replica::ScanOrder;
use quorate_protocol::types::{Instant, PartitionId};
use quorate_shard::Now;

use super::client::Records;
use crate::bugs::SimBug;
use crate::cluster::SimCluster;
use crate::node::owners_of;
use crate::rng::SimRng;
use crate::workload::item_store::{SimItemStore, WakeFlag};

/// The factor by which the clock of a purger runs fast. A purge takes a minute, which is longer than the load.
const PURGER_SPEED: u64 = 10;

/// A request and its response. The client and the node each hold it until they close the connection.
pub(super) struct Connection {
    pub(super) operation: Operation,
    pub(super) body: Vec<u8>,
    pub(super) response: Cell<Option<Result<Vec<u8>, Error>>>,
}

impl Connection {
    /// Returns whether the other side has let go.
    pub(super) fn is_closed(self: &Rc<Self>) -> bool {
        Rc::strong_count(self) == 1
    }
}

/// A caller that has every grant.
struct Administrator;

impl Requester for Administrator {
    fn authorize(&self, _: &TableName, _: AccessLevel) -> Result<(), Error> {
        Ok(())
    }

    fn may_read(&self, _: &TableName) -> bool {
        true
    }

    fn endpoint(&self) -> &'static str {
        "localhost"
    }
}

/// The state and the tasks of the API in one process. They end with that process.
pub(super) struct Frontend {
    pub(super) incarnation: u32,
    /// The stores of the requests and of the purger, each with the speed of its monotonic clock.
    pub(super) stores: [(SimItemStore, u64); 2],
    database: Arc<Database>,
    calls: Vec<(Rc<Connection>, Call)>,
    tasks: Vec<LocalBoxFuture<'static, ()>>,
    is_woken: Arc<WakeFlag>,
}

type Call = LocalBoxFuture<'static, Result<Vec<u8>, Error>>;

impl Frontend {
    pub(super) fn new(sim: &SimCluster, index: u16, rng: &mut SimRng, records: Rc<RefCell<Records>>) -> Self {
        let node = &sim.nodes[usize::from(index)];
        let layout = &node.view.layout;
        let database = Database::new("us-east-1", "000000000000");
        if let Some(SimBug::DynamoDb(bug)) = sim.options.bug {
            database.inject_bug(bug);
        }
        let stores = [1, PURGER_SPEED].map(|speed| {
            let store = SimItemStore::new(rng.next_u64(), sim.options.n);
            store.state().scan_order = Some(ScanOrder::of(layout));
            (store, speed)
        });
        // Two nodes purge each table, as they do while they disagree on which owners are up.
        let is_turn = |partition: &PartitionId| owners_of(layout, *partition).iter().take(2).any(|it| *it == index);
        let tasks = vec![
            purge(database.clone(), stores[1].0.clone(), layout.partitions().filter(is_turn).collect(), records)
                .boxed_local(),
        ];
        Self { incarnation: node.incarnation, stores, database, calls: Vec::new(), tasks, is_woken: WakeFlag::new() }
    }

    pub(super) fn accept(&mut self, connection: Rc<Connection>) {
        let database = self.database.clone();
        let store = self.stores[0].0.clone();
        let operation = connection.operation;
        let body = connection.body.clone();
        let call = async move {
            let session =
                Session { database: &database, store: store.clone(), node_store: &store, requester: &Administrator };
            session.call(operation, &body).await
        };
        self.calls.push((connection, call.boxed_local()));
        self.is_woken.wake_by_ref();
    }

    /// Polls all tasks in a fixed order until none can continue.
    pub(super) fn poll(&mut self, now: Now) {
        for (store, speed) in &self.stores {
            store.set_time(Instant::from_nanos(now.instant.as_nanos() * speed), now.wall_time);
        }
        // The HTTP server cancels the request of a client that has left.
        self.calls.retain(|(connection, _)| !connection.is_closed());
        let waker = Waker::from(self.is_woken.clone());
        let mut context = Context::from_waker(&waker);
        loop {
            let spawned: Vec<_> =
                self.stores.iter().flat_map(|(store, _)| std::mem::take(&mut store.state().spawned)).collect();
            if !self.is_woken.take() && spawned.is_empty() {
                return;
            }
            self.tasks.extend(spawned.into_iter().map(|task| -> LocalBoxFuture<'static, ()> { task }));
            self.tasks.retain_mut(|task| task.poll_unpin(&mut context).is_pending());
            self.calls.retain_mut(|(connection, call)| {
                call.poll_unpin(&mut context).map(|response| connection.response.set(Some(response))).is_pending()
            });
        }
    }
}

/// Purges the deleted tables whose catalog items are in `partitions`, forever.
async fn purge(
    database: Arc<Database>,
    store: SimItemStore,
    partitions: Vec<PartitionId>,
    records: Rc<RefCell<Records>>,
) {
    let mut purger = Sweeper::new(database, store.clone());
    loop {
        store.sleep(Sweeper::<SimItemStore>::INTERVAL).await;
        let stats = purger.run_round(&|partition| partitions.contains(&partition)).await;
        records.borrow_mut().stats.purged_items += stats.purged_items;
    }
}
